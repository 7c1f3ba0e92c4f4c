//! Moves of real containers cost no request, no data and no working version.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_tests::apps::{ctl, ctl_with, kept, node, runs_only_at, says, until};
use krake_tests::{Testnet, curl, refused, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::pods::{app, in_pod};
use crate::web::{BEST, HOME, NEXT, WEB, archive};

const SOON: Duration = Duration::from_secs(120);
const DRAINS: usize = 10;

/// Asks the first address in the status.
fn follow_the_status(net: &Testnet) -> Result<(), String> {
    let app = node(net).get(&["applications", "web"]).unwrap();
    let mut copies = app["status"]["copies"].as_array().unwrap().iter();
    let address = copies
        .find_map(|copy| copy["services"]["web"][0].as_str())
        .unwrap_or("none.invalid");
    let mut client = net.command(&["exec", "--"]);
    client
        .arg(curl())
        .args(["--fail", "--max-time", "5", &format!("http://{address}")]);
    let has_answered = run_within(&mut client, SOON).status.success();
    has_answered
        .then_some(())
        .ok_or_else(|| app["status"].to_string())
}

fn a_client_that_follows_the_status_loses_no_request(net: &Testnet) {
    succeeded(&net.krakectl(&["apply", "--name", "web", "--wait", "-f", WEB]));
    says(net, "web", "30080");
    wait_for("its Service answers", SOON, || {
        crate::web::page_at(net, None, BEST)
    });
    while_asking(
        || follow_the_status(net),
        || {
            for _ in 0..DRAINS {
                let app = node(net).get(&["applications", "web"]).unwrap();
                let mut copies = app["status"]["copies"].as_array().unwrap().iter();
                let site = copies.find(|copy| copy["role"] == "active").unwrap()["site"]
                    .as_str()
                    .unwrap();
                succeeded(&ctl(net, &format!("site drain {site}")));
                succeeded(&ctl(net, &format!("site uncordon {site}")));
            }
        },
    );
    succeeded(&ctl(net, "delete app web"));
}

fn a_move_is_called_off_if_the_new_copy_dies(net: &Testnet) {
    let script = format!("[ $NODE = {BEST} ] && exec sleep inf; sleep 4; exit 1");
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", script],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]});
    let mut fragile = app("fragile", "Deployment", &container);
    fragile["spec"]["migration"] = json!({"overlap": "30s"});
    succeeded(&ctl_with(net, "apply --wait", &fragile));
    let pods = || {
        net.site(BEST)
            .cluster_get(&["pods", "-n", "krake-default", "-l", "app=fragile"])
            .unwrap()["items"][0]["metadata"]
            .take()
    };
    let before = pods();
    succeeded(&ctl(net, &format!("move fragile --to {NEXT}")));
    wait_for("the move is called off", SOON, || {
        succeeded(&ctl(net, "describe app fragile"))
            .contains("MoveCalledOff")
            .then_some(())
    });
    runs_only_at(net, "fragile", BEST);
    assert_eq!(pods(), before);
    succeeded(&ctl(net, "delete app fragile"));
}

fn a_copy_without_its_image_is_tried_elsewhere(net: &Testnet) {
    let image = "example.org/rare:1";
    succeeded(
        &net.command(&["import", &archive(net, image), "--site", NEXT])
            .output()
            .unwrap(),
    );
    for (name, image) in [("rare", image), ("typo", "example.org/rae:1")] {
        let mut app = app(
            name,
            "Deployment",
            &json!({"name": "main", "image": image, "command": ["sleep", "inf"]}),
        );
        // On a busy machine, a pod that has its image can need more than 10 s.
        app["spec"]["migration"] = json!({"readyTimeout": "30s"});
        succeeded(&ctl_with(net, "apply", &app));
    }
    runs_only_at(net, "rare", NEXT);
    let typo = says(net, "typo", "the fault is probably in this version");
    assert!(!typo["status"].to_string().contains(HOME), "{typo}");
}

/// A StatefulSet that adds a line with the name of its machine to a file at each start.
fn diary() -> Value {
    let container = json!({"name": "main", "image": IMAGE,
        "command": ["sh", "-c", "echo $NODE >>/data/starts; sleep inf"],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut app = app("diary", "StatefulSet", &container);
    app["spec"]["migration"] = json!({"overlap": "1s"});
    let set = &mut app["spec"]["source"]["manifests"][0]["spec"];
    set["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    set["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}]);
    app
}

fn a_statefulset_returns_to_its_older_data_only_at_the_word_of_its_user(net: &Testnet) {
    let read = || in_pod(net.site(BEST), "diary-0", &["cat", "/data/starts"]);
    let go = |site: &str, flag: &str| {
        succeeded(&ctl(
            net,
            &format!("move diary --to {site} {flag} --wait --timeout 2m"),
        ))
    };
    succeeded(&ctl_with(net, "apply --wait", &diary()));
    in_pod(
        net.site(BEST),
        "diary-0",
        &["sh", "-c", "echo first >>/data/starts"],
    );
    until(net, "diary", "has a claim", |app| {
        app["status"]["claims"][0] == "data-diary-0"
    });
    refused(
        &ctl(net, &format!("move diary --to {NEXT}")),
        &["--abandon-data"],
    );
    go(NEXT, "--abandon-data");
    let first = kept(net, &format!("diary.{BEST}.data-diary-0"));
    go(BEST, "--abandon-data");
    assert!(!read().contains("first"));
    let aside = format!(
        "diary.{BEST}.data-diary-0-kept-{:.8}",
        first["id"].as_str().unwrap()
    );
    kept(net, &aside);

    go(NEXT, "--use-kept-volumes");
    succeeded(&ctl(
        net,
        &format!("delete volume diary.{BEST}.data-diary-0 --wait"),
    ));
    go(BEST, "--use-kept-volumes");
    assert!(read().contains(&format!("{BEST}\nfirst\n{BEST}\n")));
}

#[test]
fn a_move_costs_no_request_no_data_and_no_working_version() {
    let net = Testnet::up(&[
        "--kube",
        "containers",
        "--sites",
        "3",
        "--set",
        "defaults.hold_for=1h",
    ]);
    a_client_that_follows_the_status_loses_no_request(&net);
    a_move_is_called_off_if_the_new_copy_dies(&net);
    a_copy_without_its_image_is_tried_elsewhere(&net);
    a_statefulset_returns_to_its_older_data_only_at_the_word_of_its_user(&net);
}
