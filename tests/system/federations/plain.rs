//! Plain objects run at a site without an Application of their user, and show its status.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, node, runs_only_at, says};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

fn in_cluster(net: &Testnet, site: &str, plural: &str, name: &str) -> Option<Value> {
    net.site(site)
        .cluster_get(&[plural, name, "-n", "krake-default"])
}

#[test]
fn plain_objects_are_placed_together_move_and_go_with_their_volume() {
    let net = Testnet::small(&["--sites", "3"]);
    let node = node(&net);
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}});
    succeeded(&node.apply(&settings));
    says(&net, "objects", "no site is chosen yet");

    succeeded(&node.apply(&app("web", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    runs_only_at(&net, "objects", "stockholm");
    node.watch(
        &["deployments", "web"],
        "the Deployment shows its pod",
        SOON,
        |web| (web["status"]["readyReplicas"] == 1).then_some(()),
    );

    succeeded(&ctl(&net, "move objects --to paris"));
    runs_only_at(&net, "objects", "paris");
    assert!(in_cluster(&net, "paris", "configmaps", "web").is_some());

    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let volume = || in_cluster(&net, "paris", "persistentvolumeclaims", "data");
    succeeded(&node.apply(&claim));
    wait_for("the site has the claim", SOON, volume);
    node.delete(&["persistentvolumeclaims", "data"]);
    wait_for("the volume is deleted", SOON, || {
        volume().is_none().then_some(())
    });

    node.delete(&["configmaps", "web"]);
    node.delete(&["deployments", "web"]);
    wait_for("the site has removed the Deployment", SOON, || {
        in_cluster(&net, "paris", "deployments", "web")
            .is_none()
            .then_some(())
    });
}

#[test]
fn a_stateful_set_that_is_created_again_gets_its_kept_volume() {
    let net = Testnet::small(&["--sites", "1"]);
    let node = &net.sites()[0];
    let mut set = app("db", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    set["kind"] = "StatefulSet".into();
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}]);
    let start = || {
        succeeded(&node.apply(&set));
        wait_for("the StatefulSet is ready", SOON, || {
            (node.get(&["statefulsets", "db"])?["status"]["readyReplicas"] == 1).then_some(())
        });
        let claim = in_cluster(&net, &node.name, "persistentvolumeclaims", "data-db-0");
        claim.unwrap()["metadata"]["uid"].take()
    };
    let count = |plural: &str, count: usize| {
        wait_for(&format!("there are {count} {plural}"), SOON, || {
            (node.get(&[plural])?["items"].as_array()?.len() == count).then_some(())
        });
    };
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "db"}});
    succeeded(&node.apply(&settings));
    let first = start();
    node.delete(&["statefulsets", "db"]);
    count("volumes", 1);
    node.delete(&["configmaps", "db"]);
    count("applications", 0);
    assert_eq!(start(), first);
}

#[test]
fn a_policy_that_is_applied_after_its_objects_has_one_manager() {
    let net = Testnet::small(&["--sites", "1"]);
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}});
    succeeded(&node(&net).apply(&settings));
    says(&net, "objects", "no site is chosen yet");
    let policy = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "placement": {"require": ["country = DE"]}}});
    succeeded(&node(&net).apply(&policy));
    let stored = says(&net, "objects", r#""Placed""#);
    let managers = stored["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(managers.len(), 1, "{managers:?}");
    succeeded(&ctl(&net, "doctor"));
}

#[test]
fn set_waits_for_a_workload_that_was_just_installed_and_for_all_its_sites() {
    let net = Testnet::small(&["--sites", "3", "--set", "defaults.overlap=1s"]);
    succeeded(&ctl(&net, "set --require country=DE"));
    succeeded(&node(&net).apply(&app("web", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    assert_eq!(ctl(&net, "set --sites 2 --wait").status.code(), Some(8));

    let set = net.krakectl(&["set", "--require", "country in (DE, FR)", "--wait"]);
    succeeded(&set);
    assert!(!String::from_utf8(set.stderr).unwrap().contains("warning"));
    let stored = node(&net).get(&["applications", "objects"]).unwrap();
    assert_eq!(stored["status"]["sites"], "2/2");
}

#[test]
fn divided_pods_keep_their_budget_and_finish_a_rollout_while_a_site_is_lost() {
    let net = Testnet::small(&["--sites", "3"]);
    let node = node(&net);
    let policy = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "placement": {"sites": 3, "replicas": "divide"}}});
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "web"},
        "spec": {"minAvailable": 5, "selector": {"matchLabels": {"app": "web"}}}});
    let mut web = app("web", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    web["spec"]["replicas"] = 6.into();
    for object in [&policy, &budget, &web] {
        succeeded(&node.apply(object));
    }
    let each_site_keeps = |sites: &[&str], pods: u64| {
        for site in sites {
            wait_for(&format!("{site} must keep {pods} pods"), SOON, || {
                let budget = in_cluster(&net, site, "poddisruptionbudgets", "web")?;
                (budget["spec"]["minAvailable"] == pods).then_some(())
            });
        }
    };
    each_site_keeps(&["dresden", "paris", "stockholm"], 1);

    net.run(&["chaos", "kill", "stockholm"]);
    each_site_keeps(&["dresden", "paris"], 2);
    web["spec"]["template"]["spec"]["containers"][0]["image"] = "nginx:2".into();
    succeeded(&node.apply(&web));
    node.watch(&["deployments", "web"], "the rollout ends", SOON, |web| {
        let status = &web["status"];
        let counters = [
            "replicas",
            "updatedReplicas",
            "readyReplicas",
            "availableReplicas",
        ];
        let is_observed = status["observedGeneration"] == web["metadata"]["generation"];
        (is_observed && counters.iter().all(|key| status[key] == 6)).then_some(())
    });
}
