//! `set`, `site drain` and `leave` say what they cost.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, kept, node, runs_only_at, until};
use krake_tests::jobs::job;
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::json;

const SOON: Duration = Duration::from_secs(60);

fn has_all(said: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| said.contains(part)), "{said}");
}

#[test]
fn the_claim_of_an_uninstalled_database_holds_its_namespace_and_is_named() {
    let net = &Testnet::small(&["--sites=2"]);
    let claim = json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let mut set = app("db", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    (set["kind"], set["spec"]["volumeClaimTemplates"]) = (json!("StatefulSet"), json!([claim]));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "password"}});
    for object in [&secret, &set] {
        succeeded(&node(net).apply(object));
    }
    until(net, "objects", "has its claim", |app| {
        app["status"]["claims"] == json!(["data-db-0"])
    });
    runs_only_at(net, "objects", "stockholm");
    let said = succeeded(&ctl(net, "site drain stockholm --dry-run"));
    has_all(&said, &["(data-db-0) stay at stockholm as the only copy"]);

    node(net).delete(&["statefulsets", "db"]);
    kept(net, "objects.stockholm.data-db-0");
    for flag in ["--dry-run", "--wait"] {
        let said = succeeded(&ctl(net, &format!("set --require country=FR {flag}")));
        has_all(&said, &["warning: stockholm stays", "data-db-0"]);
        assert_eq!(
            said.contains("stockholm keeps the Secrets"),
            flag == "--wait"
        );
    }
    let named = ["default/data-db-0", "only copy"];
    has_all(&succeeded(&ctl(net, "site drain stockholm")), &named);
    refused(
        &net.site("stockholm").node(&["leave", "--force"], SOON),
        &named,
    );

    // Helm creates a chart's Deployments before its StatefulSets.
    succeeded(&ctl(net, "site uncordon stockholm"));
    let web = app("web", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    succeeded(&node(net).apply(&web));
    wait_for("the Deployment starts beside the claim", SOON, || {
        let found = ["deployments", "web", "-n", "krake-default"];
        net.site("stockholm").cluster_get(&found)
    });
    succeeded(&node(net).apply(&set));
    until(net, "objects", "has its claim again", |app| {
        app["status"]["claims"] == json!(["data-db-0"])
    });
    runs_only_at(net, "objects", "stockholm");
}

#[test]
fn a_drain_plan_has_the_refusal_of_the_next_site_and_the_need_for_a_vote() {
    let net = &Testnet::small(&["--sites=3"]);
    // No report has the labels of Kubernetes nodes.
    let stockholm = net.site("stockholm");
    let nodes: serde_json::Value =
        serde_json::from_slice(&stockholm.cluster_raw("/api/v1/nodes").stdout).unwrap();
    let name = nodes["items"][0]["metadata"]["name"].as_str().unwrap();
    let label = json!({"metadata": {"labels": {"disk": "fast"}}});
    let path = format!("/api/v1/nodes/{name}");
    succeeded(&stockholm.cluster_request(http::Method::PATCH, &path, Some(&label)));
    let mut picky = app("picky", "10m", "carbon");
    picky["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["nodeSelector"] =
        json!({"disk": "fast"});
    for (name, application) in [("picky", picky), ("web", app("web", "10m", "carbon"))] {
        succeeded(&node(net).apply(&application));
        runs_only_at(net, name, "stockholm");
    }
    let plan = || ctl(net, "site drain stockholm --dry-run");
    wait_for("the plan has the answers of the sites", SOON, || {
        let said = succeeded(&plan());
        has_all(&said, &["default/web: it moves to paris"]);
        assert!(!said.contains("needs its vote"), "{said}");
        said.contains("until another site fits (default/picky)")
            .then_some(())
    });

    net.run(&["chaos", "kill", "paris"]);
    wait_for("the plan names the vote", SOON, || {
        let said = String::from_utf8(plan().stderr).ok()?;
        said.contains("needs its vote, because of the loss of paris")
            .then_some(())
    });
}

#[test]
fn the_last_public_gateway_is_named_and_needs_no_confirmation() {
    let net = &Testnet::small(&["--sites=2", "--gateways"]);
    let warning = "no client reaches a published name without this site";
    let drain = || succeeded(&ctl(net, "site drain stockholm --dry-run"));
    let other = net.sites().iter().find(|one| one.name != "stockholm");
    let other = other.unwrap();
    wait_for("both gateways are known", SOON, || {
        let said = succeeded(&ctl(
            net,
            &format!("site drain stockholm {} --dry-run", other.name),
        ));
        (said.matches(warning).count() == 2).then_some(())
    });
    assert!(!drain().contains(warning));
    net.kill_gateway(&other.name);
    wait_for("the drain warns", SOON, || {
        drain().contains(warning).then_some(())
    });
    let said = net.site("stockholm").node(&["leave", "--no-wait"], SOON);
    has_all(&succeeded(&said), &[warning]);
}

#[test]
fn a_constraint_names_the_jobs_that_start_over_and_waits_for_them() {
    let net = &Testnet::small(&["--sites=2"]);
    let long = job("default", "train", 100, Duration::from_secs(3600));
    succeeded(&node(net).apply(&long));
    let is_at = |site: &str| {
        let found = net
            .site(site)
            .cluster_get(&["jobs", "train", "-n", "krake-default"]);
        found.is_some()
    };
    wait_for("the Job runs", SOON, || is_at("stockholm").then_some(()));
    let told = ["1 running Job stops at stockholm, and starts over at dresden: train"];
    has_all(
        &succeeded(&ctl(net, "set --require country=DE --dry-run")),
        &told,
    );
    assert_eq!(
        ctl(net, "set --require country=DK --wait").status.code(),
        Some(8)
    );
    has_all(
        &succeeded(&ctl(net, "set --require country=DE --wait")),
        &told,
    );
    assert!(!is_at("stockholm"));
    let said = succeeded(&ctl(net, "set --unset require"));
    assert!(!said.contains("starts over"), "{said}");
    succeeded(&ctl(net, "site drain dresden --empty"));
    assert!(!is_at("dresden"));
}
