//! A namespace calls the Service and the pods of another one, in a testnet with simulated pods.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::net::SocketAddr;
use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, node, runs_only_at, says, serving, serving_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

use crate::gateways::page;

const SOON: Duration = Duration::from_secs(120);
const ADVICE: &str = "add default to its annotation krake.dev/offer-to";

/// A StatefulSet and its headless Service `db`, as plain objects of the namespace `shop`.
fn database(replicas: u32, callers: &str) -> [Value; 2] {
    let manifests = serving(app("db", "1m", "carbon"))["spec"]["source"]["manifests"].take();
    let [mut set, mut service]: [Value; 2] = serde_json::from_value(manifests).unwrap();
    set["kind"] = "StatefulSet".into();
    set["spec"]["serviceName"] = "db".into();
    set["spec"]["replicas"] = replicas.into();
    service["spec"]["clusterIP"] = "None".into();
    service["metadata"]["annotations"] = json!({"krake.dev/offer-to": callers});
    [set, service].map(|mut object| {
        object["metadata"]["namespace"] = "shop".into();
        object
    })
}

fn in_shop(net: &Testnet, site: &str, arguments: &[&str]) -> Option<Value> {
    net.site(site)
        .cluster_get(&[arguments, &["-n", "shop"]].concat())
}

/// Follows the name of a pod as DNS and kube-proxy would, up to the port of the site's gateway.
fn resolve(net: &Testnet, site: &str, pod: &str) -> Option<SocketAddr> {
    let slice = in_shop(net, site, &["endpointslices", "db-krake"])?;
    let mut endpoints = slice["endpoints"].as_array()?.iter();
    let named = endpoints.find(|one| one["hostname"] == pod && one["conditions"]["ready"] == true);
    let (address, services) = (&named?["addresses"][0], in_shop(net, site, &["services"])?);
    let mut services = services["items"].as_array()?.iter();
    let relay = services.find(|one| one["spec"]["clusterIP"] == *address)?;
    let name = format!("{}-krake", relay["metadata"]["name"].as_str()?);
    let slice = in_shop(net, site, &["endpointslices", &name])?;
    let address = slice["endpoints"][0]["addresses"][0].as_str()?;
    format!("{address}:{}", slice["ports"][0]["port"])
        .parse()
        .ok()
}

/// Waits until the names of both pods at `site` lead to those at `there`. Returns their addresses.
fn pods_answer(net: &Testnet, site: &str, there: &str) -> [(&'static str, SocketAddr); 2] {
    ["db-0", "db-1"].map(|pod| {
        let text = format!("pod {pod} at site {there}, port 8080");
        wait_for(&format!("{site} reaches {text}"), SOON, || {
            let at = resolve(net, site, pod)?;
            page(at, "db").contains(&text).then_some((pod, at))
        })
    })
}

fn move_database(net: &Testnet, site: &str) {
    succeeded(&ctl(net, &format!("move objects -n shop --to {site}")));
    node(net).watch(
        &["applications", "objects", "-n", "shop"],
        &format!("it runs only at {site}"),
        SOON,
        |app| {
            let is_there =
                matches!(&app["status"]["copies"].as_array()?[..], [copy] if copy["site"] == site);
            (is_there && app["status"]["phase"] == "Running").then_some(())
        },
    );
}

fn a_caller_without_an_offer_is_told_what_to_write(net: &Testnet) {
    let mut front = serving_at(app("front", "1m", "carbon"), "dresden");
    front["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["containers"][0]["env"] =
        json!([{"name": "DB", "value": "db-1.db.shop.svc.cluster.local:8080"}]);
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "settings"}, "data": {"DB_HOST": "db.shop"}});
    for line in ["plan", "apply"] {
        let said = succeeded(&ctl_with(net, line, &front));
        assert!(said.contains(ADVICE), "{line}: {said}");
    }
    let client = app("client", "1m", "carbon")["spec"]["source"]["manifests"][0].take();
    for object in [settings, client] {
        succeeded(&node(net).apply(&object));
    }
    says(net, "front", ADVICE);
    says(net, "objects", ADVICE);
    node(net).delete(&["configmaps", "settings"]);
    node(net).delete(&["deployments", "client"]);
    let [_, service] = database(2, "*");
    let why = ["krake.dev/offer-to", "not the name of a namespace"];
    refused(&node(net).apply(&service), &why);
    let mut large = app("large", "1m", "carbon");
    large["metadata"]["namespace"] = "shop".into();
    large["spec"]["source"]["manifests"] = json!(database(17, ""));
    let said = succeeded(&ctl_with(net, "plan", &large));
    assert!(said.contains("only the first 16 pods"), "{said}");
}

#[test]
fn an_offered_service_and_its_pods_follow_both_namespaces() {
    // The test is no pod, and has to pass for one.
    let options = "--sites 3 --gateways --set gateway.trust_all_pods=true";
    let net = &Testnet::small(&Vec::from_iter(options.split(' ')));
    a_caller_without_an_offer_is_told_what_to_write(net);

    for object in database(2, "reports, default") {
        succeeded(&node(net).apply(&object));
    }
    says(net, "front", "it can reach db.shop");
    move_database(net, "stockholm");
    let pods = pods_answer(net, "dresden", "stockholm");
    let uid = || in_shop(net, "dresden", &["services", "db"]).unwrap()["metadata"]["uid"].take();
    let (first, ask) = (uid(), || {
        let mut pages = pods.iter().map(|(pod, at)| (pod, page(*at, "db")));
        let wrong = pages.find(|(pod, page)| !page.contains(&format!("pod {pod} at")));
        wrong.map_or(Ok(()), |(pod, page)| Err(format!("{pod}: {page}")))
    });
    // The pods stop before they start elsewhere, and then answer at the same addresses.
    move_database(net, "dresden");
    wait_for("the pods answer again", SOON, || ask().ok());
    wait_for("the pods here have the names", SOON, || {
        resolve(net, "dresden", "db-0").is_none().then_some(())
    });
    succeeded(&ctl(net, "move objects -n shop --to paris"));
    pods_answer(net, "dresden", "paris");
    wait_for("the pods answer again", SOON, || ask().ok());
    assert_eq!(uid(), first);

    succeeded(&ctl(net, "move front --to stockholm"));
    runs_only_at(net, "front", "stockholm");
    assert!(resolve(net, "stockholm", "db-1").is_some());
    pods_answer(net, "stockholm", "paris");

    let [_, withdrawn] = database(2, "reports");
    succeeded(&node(net).apply(&withdrawn));
    says(net, "front", ADVICE);
    wait_for("the site has removed the namespace", SOON, || {
        let namespace = net.site("stockholm").cluster_get(&["namespaces", "shop"]);
        namespace.is_none().then_some(())
    });
}
