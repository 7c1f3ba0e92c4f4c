//! Where applications go and stay on real Kubernetes, whose scheduler has the last word.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, deploy, node, runs_at};
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const LATER: Duration = Duration::from_secs(180);
/// Where the objects of the namespace `default` are in a cluster.
const NAMESPACE: &str = "--namespace=krake-default";

fn pod_of(app: &mut Value) -> &mut Value {
    &mut app["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]
}

fn delete(net: &Testnet, name: &str) {
    succeeded(&node(net).kubectl(&["delete", "application", name, "--timeout=60s"]));
}

fn deployment(site: &Site, name: &str) -> Option<Value> {
    site.cluster_get(&["-n", "krake-default", "deployments", name])
}

/// Does what the controller of a load balancer does.
fn give_address(site: &Site, name: &str, ip: &str) {
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}}).to_string();
    let patch = ["patch", "service", name, "--subresource=status"];
    succeeded(&site.cluster(&[&patch[..], &[NAMESPACE, "--type=merge", "-p", &status]].concat()));
}

/// Returns the identity of its Deployment.
fn only_the_worst_site_has_the_machine(net: &Testnet) -> Value {
    let worst = net.site("dresden");
    succeeded(&worst.cluster(&["label", "node", "dresden-1", "disk=fast"]));
    let mut app = app("model", "100m", "carbon");
    pod_of(&mut app)["nodeSelector"] = json!({"disk": "fast"});
    app["spec"]["migration"] = json!({"strategy": "recreate"});
    deploy(net, &app, "dresden");
    deployment(worst, "model").unwrap()["metadata"]["uid"].clone()
}

fn a_node_restarts_while_an_application_changes(net: &Testnet) {
    let site = net.site("stockholm");
    let mut app = app("blog", "100m", "carbon");
    // A busy machine may take long for the restart.
    app["spec"]["failover"] = json!({"detectAfter": "2m"});
    deploy(net, &app, "stockholm");
    let before = deployment(site, "blog").unwrap();
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    pod_of(&mut app)["containers"][0]["image"] = "nginx:1.29".into();
    wait_for("the change is accepted", SOON, || {
        node(net).kubectl_apply(&app).status.success().then_some(())
    });
    net.run(&["chaos", "restart", "stockholm"]);
    let after = wait_for("the change arrives", SOON, || {
        deployment(site, "blog").filter(|now| now["spec"] != before["spec"])
    });
    assert_eq!(after["metadata"]["uid"], before["metadata"]["uid"]);
    runs_at(net, "blog", "stockholm");
    delete(net, "blog");
}

fn a_move_keeps_the_pods_and_an_address(net: &Testnet) {
    let (old, new) = (net.site("stockholm"), net.site("paris"));
    let mut app = app("api", "100m", "carbon");
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "api"});
    let manifests = app["spec"]["source"]["manifests"].as_array_mut().unwrap();
    manifests.extend([
        json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "api"}, "spec": {"scaleTargetRef": target, "maxReplicas": 10}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "api"},
            "spec": {"type": "LoadBalancer", "loadBalancerClass": "example.org/own",
                "selector": {"app": "api"}, "ports": [{"port": 80}]}}),
    ]);
    deploy(net, &app, "stockholm");
    give_address(old, "api", "192.0.2.1");
    succeeded(&old.cluster(&["scale", NAMESPACE, "deployment/api", "--replicas=8"]));
    let has_eight =
        |site| deployment(site, "api").filter(|one| one["status"]["readyReplicas"] == 8);
    wait_for("eight pods run", SOON, || has_eight(old));

    net.run(&["chaos", "metric", "stockholm", "carbon=900"]);
    wait_for("eight pods run at the new site", LATER, || has_eight(new));
    wait_for("the new copy is known to be ready", SOON, || {
        let app = node(net).get(&["applications", "api"])?;
        let mut copies = app["status"]["copies"].as_array()?.iter();
        let is_ready = copies.any(|copy| copy["site"] == "paris" && copy["state"] == "Ready");
        is_ready.then_some(())
    });
    assert!(has_eight(old).is_some(), "the new copy has no address yet");
    give_address(new, "api", "192.0.2.2");
    runs_at(net, "api", "paris");
    wait_for("the old copy is gone", SOON, || {
        deployment(old, "api").is_none().then_some(())
    });
    delete(net, "api");
}

/// Each site keeps one machine, with room for one of two large applications. The first has the site
/// where the second would gain much more, and would lose even more at the only site with room.
fn two_applications_swap_their_places(net: &Testnet) {
    for (site, carbon, price) in [
        ("stockholm", 20.0, 0.07),
        ("paris", 500.0, 0.08),
        ("dresden", 1000.0, 0.45),
    ] {
        let metrics = [format!("carbon={carbon}"), format!("price={price}")];
        net.run(&["chaos", "metric", site, &metrics[0], &metrics[1]]);
        for node in net.sites() {
            wait_for("each node knows the metrics", SOON, || {
                let metrics = &node.get(&["sites", site])?["status"]["metrics"];
                (metrics["carbon"] == carbon && metrics["price"] == price).then_some(())
            });
        }
        let others = format!("kubernetes.io/hostname!={site}-1");
        succeeded(&net.site(site).cluster(&["cordon", "--selector", &others]));
    }
    deploy(net, &app("cheap", "8", "price"), "stockholm");
    deploy(net, &app("green", "8", "carbon"), "paris");
    runs_at(net, "green", "stockholm");
    runs_at(net, "cheap", "paris");
    let placement = node(net).get(&["placements", "cheap"]).unwrap();
    let reason = placement["status"]["decision"]["reason"].as_str().unwrap();
    assert!(reason.contains("that default/green has left"), "{reason}");
    for name in ["cheap", "green"] {
        delete(net, name);
    }
}

fn only_the_cluster_of_a_site_dies(net: &Testnet) {
    let mut app = app("shop", "100m", "carbon");
    deploy(net, &app, "stockholm");
    // Waiting for this would take longer than the test does.
    app["spec"]["placement"]["reschedule"] = json!({"holdFor": "1h"});
    deploy(net, &app, "stockholm");
    net.run(&["chaos", "kill", "stockholm", "--cluster-only"]);
    runs_at(net, "shop", "paris");
}

#[test]
fn applications_go_only_where_they_fit_and_lose_nothing_on_the_way() {
    let net = Testnet::up(&["--kube", "real", "--sites", "3"]);
    let model = only_the_worst_site_has_the_machine(&net);
    a_node_restarts_while_an_application_changes(&net);
    a_move_keeps_the_pods_and_an_address(&net);
    two_applications_swap_their_places(&net);
    only_the_cluster_of_a_site_dies(&net);
    let now = deployment(net.site("dresden"), "model").unwrap();
    let why = "other sites were greener all the time, but none has its machine";
    assert_eq!(now["metadata"]["uid"], model, "{why}");
}
