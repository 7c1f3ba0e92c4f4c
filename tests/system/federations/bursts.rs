//! Many applications at once: a slow site is not taken for a full one, and a status costs little.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, deploy, node, runs_at, runs_only_at, site_of};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);
const PLACEMENTS: &str = "/apis/krake.dev/v1/namespaces/default/placements";

fn items(net: &Testnet, plural: &str) -> Vec<Value> {
    let list = node(net).get(&[plural]).unwrap();
    list["items"].as_array().unwrap().clone()
}

#[test]
fn a_burst_waits_for_a_slow_site_and_delays_no_other_application() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    net.freeze_cluster("stockholm");
    let all = Vec::from_iter((0..70).map(|number| app(&format!("a{number}"), "10m", "carbon")));
    let mut french = app("french", "10m", "carbon");
    french["spec"]["placement"]["require"] = json!(["country = FR"]);
    let all = [all, vec![french]].concat();
    succeeded(&ctl_with(
        net,
        "apply",
        &json!({"apiVersion": "v1", "kind": "List", "items": all}),
    ));
    runs_at(net, "french", "paris");
    wait_for("an application says that it waits", SOON, || {
        let apps = json!(items(net, "applications")).to_string();
        apps.contains("waiting for stockholm, which is the best site but busy")
            .then_some(())
    });
    net.thaw_cluster("stockholm");
    let placements = wait_for("all run", SOON, || {
        let mut placements = items(net, "placements");
        placements.retain(|one| one["status"]["copies"][0]["state"] == "Ready");
        (placements.len() == all.len()).then_some(placements)
    });
    for one in placements
        .iter()
        .filter(|one| one["metadata"]["name"] != "french")
    {
        assert_eq!(
            one["status"]["decision"]["chosen"]["site"], "stockholm",
            "{one}"
        );
        assert_eq!(one["status"]["history"], json!([]), "{one}");
    }
}

#[test]
fn gets_lists_and_watches_show_a_placement_with_the_copies_of_its_application() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let raw = |query: String| {
        let answer = node(net).raw(&format!("{PLACEMENTS}?{query}"));
        succeeded(&answer);
        String::from_utf8(answer.stdout).unwrap()
    };
    let version = |object: &Value| {
        object["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let begun = version(&node(net).get(&["placements"]).unwrap());
    let last_event = |kind: &str, since: &str| {
        wait_for("the last event", SOON, || {
            let events = raw(format!("watch=1&timeoutSeconds=2&resourceVersion={since}"));
            let last: Value = serde_json::from_str(events.lines().last()?).unwrap();
            (last["type"] == kind).then(|| last["object"].clone())
        })
    };
    let agree_at = |site: &str| {
        let copies = runs_only_at(net, "shop", site)["status"]["copies"].take();
        let placement = node(net).get(&["placements", "shop"]).unwrap();
        assert_eq!(placement["status"]["copies"], copies);
        assert_eq!(items(net, "placements")[0], placement);
        assert_eq!(last_event("MODIFIED", &begun), placement);
        let why: Value = serde_json::from_slice(&ctl(net, "why shop -o json").stdout).unwrap();
        assert_eq!(why["copies"], copies);
        placement
    };
    deploy(net, &app("shop", "10m", "carbon"), "stockholm");
    let first = agree_at("stockholm");
    net.run(&["chaos", "metric", "stockholm", "carbon=900"]);
    let second = agree_at("paris");
    let past = raw(format!(
        "resourceVersionMatch=Exact&resourceVersion={}",
        version(&first)
    ));
    assert_eq!(
        serde_json::from_str::<Value>(&past).unwrap()["items"][0],
        first
    );
    net.run(&["chaos", "kill", &node(net).name]);
    net.run(&["chaos", "restart", &node(net).name]);
    assert_eq!(
        agree_at("paris")["status"]["decision"],
        second["status"]["decision"]
    );
    succeeded(&ctl(net, "delete app shop"));
    assert_eq!(
        last_event("DELETED", &version(&second))["metadata"]["name"],
        "shop"
    );
}

#[test]
fn a_running_job_counts_once() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    for (name, free) in [("first", "28.0"), ("second", "8.0")] {
        let mut batch = app(name, "1", "carbon");
        let job = &mut batch["spec"]["source"]["manifests"][0];
        let mut template = job["spec"]["template"].take();
        template["metadata"]["annotations"] = json!({"testnet.krake.dev/run-for": "1h"});
        template["spec"]["restartPolicy"] = "Never".into();
        *job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
            "spec": {"parallelism": 20, "completions": 20, "template": template}});
        succeeded(&ctl_with(net, "apply", &batch));
        assert_eq!(
            wait_for("a site", SOON, || site_of(node(net), name)),
            "stockholm"
        );
        // A reservation that waited for the Job's end would last 30 s.
        wait_for(
            "the report has the pods, and no reservation",
            SOON / 4,
            || {
                let row = succeeded(&ctl(net, "get site stockholm --no-headers"));
                let site = node(net).get(&["sites", "stockholm"])?;
                let reserved = &site["status"]["backends"]["default"]["reservedCpu"];
                (row.split_whitespace().any(|cell| cell == free) && *reserved == "0.0")
                    .then_some(())
            },
        );
    }
}
