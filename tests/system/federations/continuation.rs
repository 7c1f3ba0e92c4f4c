//! A new copy continues the old one, also after a failover and in a sealed namespace.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use itertools::Itertools as _;
use krake_model::keys::RUN_ONCE;
use krake_model::{Timestamp, Viewed as _};
use krake_tests::apps::{add_manifest, app, ctl, deploy, node, runs_only_at, says};
use krake_tests::jobs::{Runs, job, pod, template, tied};
use krake_tests::sealed::{User, holders};
use krake_tests::{Site, Testnet, custom, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

use crate::batches::{LONG, SHORT, SOON, at, prints, until};

fn workload(kind: &str, name: &str, version: u64, mut spec: Value) -> Value {
    spec["replicas"] = 3.into();
    spec["selector"] = json!({"matchLabels": {"work": name}});
    spec["template"] = template("default", name, 10);
    spec["template"]["spec"]["containers"][0]["image"] = format!("{name}:{version}").into();
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Waits until the pods in a site's cluster have these images, in the order of their names.
fn runs_images(site: &Site, images: &str) {
    until(&format!("{} runs {images}", site.name), || {
        let pods = site.cluster_get(&["pods", "-A"]).unwrap_or_default();
        let pods = list(&pods, "items")
            .iter()
            .sorted_by_key(|pod| pod.view().name());
        let mut found = pods.filter_map(|pod| pod["spec"]["containers"][0]["image"].as_str());
        found.join(" ") == images
    });
}

#[test]
fn held_rollouts_of_a_sealed_namespace_keep_their_versions_in_a_failover() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let user = User::at(node(net));
    let sites = holders(net, &["dresden", "stockholm"]);
    succeeded(&user.ctl(&format!("seal vault --to {sites}")));
    user.kubeconfig("vault");
    let write = |version: u64, is_held: bool| {
        let partition = json!({"rollingUpdate": {"partition": 2 * u64::from(is_held)}});
        for (plural, object) in [
            (
                "statefulsets",
                workload(
                    "StatefulSet",
                    "db",
                    version,
                    json!({"updateStrategy": partition}),
                ),
            ),
            (
                "deployments",
                workload("Deployment", "web", version, json!({"paused": is_held})),
            ),
        ] {
            let all = format!("/apis/apps/v1/namespaces/vault/{plural}");
            let (method, path) = match is_held {
                true => (http::Method::PUT, format!("{all}/{}", object.view().name())),
                false => (http::Method::POST, all),
            };
            succeeded(&user.request(method, &path, Some(&object)));
        }
    };
    write(1, false);
    runs_images(net.site("stockholm"), "db:1 db:1 db:1 web:1 web:1 web:1");
    write(2, true);
    let held = "db:1 db:1 db:2 web:1 web:1 web:1";
    runs_images(net.site("stockholm"), held);
    net.run(&["chaos", "metric", "stockholm", "carbon=900"]);
    prints(net, "why vault/objects", "Deployment/web holds a rollout");
    net.run(&["chaos", "kill", "stockholm"]);
    runs_images(net.site("dresden"), held);
    until("the copy is ready", || {
        let app = node(net).get(&["applications", "objects", "-n", "vault"]);
        app.is_some_and(|app| app["status"]["phase"] == "Running")
    });
    runs_images(net.site("dresden"), held);
}

/// Acts as the operator of a custom object: runs one pod for it, and then calls it complete.
fn operate(site: &Site, runs: &Runs, kind: &str) {
    let plural = kind.to_lowercase() + "s";
    let object = wait_for("the site has the object", SOON, || {
        at(site, &plural, "main")
    });
    let mut worker = pod("krake-default", &plural, 10, SHORT);
    worker["metadata"]["ownerReferences"] = json!([{"apiVersion": "example.org/v1",
        "kind": kind, "name": "main", "uid": object.view().uid()}]);
    succeeded(&site.apply_in_cluster(&worker));
    runs.until(1, SOON, |run| run.name == plural && run.has_succeeded);
    let status = json!({"apiVersion": "example.org/v1", "kind": kind, "metadata": {"name": "main"},
        "status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    let path = format!("/apis/example.org/v1/namespaces/krake-default/{plural}/main/status");
    site.cluster_put(&path, &status);
}

#[test]
fn a_move_for_a_score_leaves_out_the_work_that_has_ended() {
    let net = &Testnet::small(&["--sites=2", "--no-gateways", "--set=defaults.overlap=1s"]);
    let (runs, first) = (Runs::record(net), net.site("stockholm"));
    for (site, kind) in net.sites().iter().cartesian_product(["Lever", "Gauge"]) {
        site.install_kind(kind);
    }
    let mut shop = app("shop", "10m", "carbon");
    let mut prepare = job("default", "prepare", 10, SHORT);
    prepare["metadata"]["annotations"][RUN_ONCE] = "false".into();
    let lever = custom::object("Lever", "default", 1);
    for manifest in [job("default", "seed", 10, SHORT), prepare, lever] {
        add_manifest(&mut shop, manifest);
    }
    shop["spec"]["placement"]["pin"] = json!({"site": "stockholm"});
    deploy(net, &shop, "stockholm");
    succeeded(&ctl(net, "set --weight carbon=1"));
    succeeded(&node(net).apply(&custom::definition("Gauge")));
    let web = &app("web", "10m", "carbon")["spec"]["source"]["manifests"][0];
    succeeded(&node(net).apply(web));
    let gauge = custom::object("Gauge", "default", 1);
    until("the node serves the kind", || {
        node(net).apply(&gauge).status.success()
    });
    operate(first, &runs, "Lever");
    operate(first, &runs, "Gauge");

    succeeded(&ctl(net, "move shop --auto"));
    net.run(&["chaos", "metric", "stockholm", "carbon=900"]);
    for (name, plural) in [("shop", "levers"), ("objects", "gauges")] {
        runs_only_at(net, name, "dresden");
        assert_eq!(at(net.site("dresden"), plural, "main"), None);
    }
    assert!(
        node(net)
            .get(&["gauges", "main"])
            .unwrap()
            .view()
            .holds("Complete")
    );
    // A site has applied a change of a label when it has the ConfigMap that came with it.
    let marker = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "marker"}});
    let mut gauge = gauge;
    gauge["metadata"]["labels"] = json!({"team": "other"});
    for manifest in shop["spec"]["source"]["manifests"].as_array_mut().unwrap() {
        if manifest.view().name() == "seed" || manifest["kind"] == "Lever" {
            manifest["metadata"]["labels"]["team"] = "other".into();
        }
    }
    let mut own = marker.clone();
    own["metadata"]["name"] = "own".into();
    add_manifest(&mut shop, own);
    shop["spec"]["placement"]["pin"] = json!({"site": "dresden"});
    for object in [&gauge, &marker, &shop] {
        succeeded(&node(net).apply(object));
    }
    let second = net.site("dresden");
    for (name, marker) in [("shop", "own"), ("objects", "marker")] {
        until(marker, || at(second, "configmaps", marker).is_some());
        runs_only_at(net, name, "dresden");
    }
    for (plural, name) in [("levers", "main"), ("gauges", "main"), ("jobs", "seed")] {
        assert_eq!(at(second, plural, name), None);
    }
    let later = runs.all().into_iter().filter(|run| run.site == "dresden");
    let jobs = later.filter(|run| run.has_succeeded).map(|run| run.name);
    assert_eq!(jobs.collect_vec(), ["prepare"]);
}

#[test]
fn a_job_for_each_site_runs_again_in_a_copy_that_was_being_removed() {
    let net = &Testnet::small(&["--sites=2", "--no-gateways", "--set=defaults.overlap=1s"]);
    let (runs, first) = (Runs::record(net), net.site("stockholm"));
    let mut shop = app("shop", "10m", "carbon");
    let mut prepare = job("default", "prepare", 10, SHORT);
    prepare["metadata"]["annotations"][RUN_ONCE] = "false".into();
    add_manifest(&mut shop, prepare);
    add_manifest(&mut shop, brake());
    deploy(net, &shop, "stockholm");
    succeeded(&ctl(net, "move shop --to dresden"));
    until("the old copy has lost its Job", || {
        at(first, "jobs", "prepare").is_none()
    });
    succeeded(&ctl(net, "move shop --to stockholm"));
    runs.until(2, SOON, |run| {
        run.name == "prepare" && run.site == "stockholm"
    });
}

#[test]
fn a_failover_makes_up_for_the_run_that_fell_into_it() {
    const PERIOD: u64 = 14;
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let run = json!({"spec": job("default", "bill", 10, SHORT)["spec"]});
    succeeded(&node(net).apply(&json!({"apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "bill"}, "spec": {"schedule": format!("@every {PERIOD}s"), "jobTemplate": run}})));
    says(net, "objects", "\"hasRun\":true");
    // The time of a site's first run, and that at which the site got the CronJob.
    let first_run = |site: &Site| {
        let jobs = site.cluster_get(&["jobs", "-A"])?;
        let due = |job: &Value| job.view().name().strip_prefix("bill-")?.parse::<u64>().ok();
        let created = at(site, "cronjobs", "bill")?.view().created()?;
        Some((
            list(&jobs, "items").iter().filter_map(due).min()?,
            created.as_millis() as u64 / 1000,
        ))
    };
    let (old, _) = first_run(net.site("stockholm")).unwrap();
    net.run(&["chaos", "kill", "stockholm"]);
    let (new, created) = wait_for("another site has a run", SOON, || {
        ["dresden", "paris"]
            .iter()
            .find_map(|site| first_run(net.site(site)))
    });
    assert!(old < new && new < created + PERIOD, "{old} {new} {created}");
    assert_eq!((new - old) % PERIOD, 0);
}

/// A ConfigMap that keeps the old copy of a move from going.
fn brake() -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "brake", "finalizers": ["example.org/slow"]}})
}

/// Waits until the site deletes that ConfigMap. The result lets it go.
fn braked(site: &Site) -> impl FnOnce() {
    let mut brake = wait_for("the old copy is being removed", SOON, || {
        at(site, "configmaps", "brake").filter(|brake| brake.view().is_deleted())
    });
    move || {
        brake["metadata"]["finalizers"] = json!([]);
        brake["metadata"]["resourceVersion"].take();
        let path = "/api/v1/namespaces/krake-default/configmaps/brake";
        succeeded(&site.cluster_request(http::Method::PUT, path, Some(&brake)));
    }
}

#[test]
fn each_time_of_a_cron_job_runs_once_after_a_move_has_stopped_it_for_several_periods() {
    const PERIOD: i64 = 8;
    let net = &Testnet::small(&["--sites=2", "--no-gateways"]);
    let mut shop = app("shop", "10m", "carbon");
    shop["spec"]["migration"]["strategy"] = "recreate".into();
    add_manifest(&mut shop, brake());
    for policy in ["Allow", "Forbid"] {
        let name = policy.to_lowercase();
        let run = json!({"spec": job("default", &name, 10, SHORT / 2)["spec"]});
        let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name},
            "spec": {"schedule": format!("@every {PERIOD}s"), "concurrencyPolicy": policy,
                "successfulJobsHistoryLimit": 100, "jobTemplate": run}});
        add_manifest(&mut shop, cron);
    }
    deploy(net, &shop, "stockholm");
    says(net, "shop", "\"hasRun\":true");
    succeeded(&ctl(net, "move shop --to dresden"));
    let release = braked(net.site("stockholm"));
    let stopped = node(net).get(&["applications", "shop"]).unwrap();
    let last = |name: &str| {
        let until = &stopped["status"]["schedules"][format!("CronJob/{name}")]["until"];
        serde_json::from_value::<Timestamp>(until.clone())
            .unwrap()
            .as_millis()
            / 1000
    };
    until("three times have passed", || {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        now > last("allow").max(last("forbid")) + 3 * PERIOD
    });
    release();
    let second = net.site("dresden");
    for name in ["allow", "forbid"] {
        let times = wait_for("the schedule has caught up", SOON, || {
            let cron = at(second, "cronjobs", name)?;
            let jobs = second.cluster_get(&["jobs", "-A"])?;
            let due = |job: &Value| {
                job.view().name().strip_prefix(name)?[1..]
                    .parse::<i64>()
                    .ok()
            };
            let times = list(&jobs, "items").iter().filter_map(due).sorted();
            (cron["spec"]["suspend"] != true && times.len() >= 3).then(|| times.collect_vec())
        });
        let expected = [1, 2, 3].map(|count| last(name) + count * PERIOD);
        assert_eq!(times[..3], expected, "{name}");
    }
}

#[test]
fn the_schedule_of_an_operator_exists_in_one_copy_at_a_time() {
    let net = &Testnet::small(&["--sites=2", "--no-gateways", "--set=defaults.overlap=1s"]);
    let [first, second] = ["stockholm", "dresden"].map(|name| net.site(name));
    first.install_kind("CronLever");
    second.install_kind("CronLever");
    let mut shop = app("shop", "10m", "carbon");
    add_manifest(&mut shop, brake());
    add_manifest(&mut shop, custom::object("CronLever", "default", 1));
    shop["spec"]["placement"]["pin"] = json!({"site": "stockholm"});
    deploy(net, &shop, "stockholm");
    until("dresden serves the kind", || {
        ctl(net, "move shop --to dresden").status.success()
    });
    let release = braked(first);
    assert_eq!(at(second, "cronlevers", "main"), None);
    release();
    runs_only_at(net, "shop", "dresden");
    until("the new copy has the schedule", || {
        at(second, "cronlevers", "main").is_some()
    });
}

#[test]
fn work_outlasts_the_crash_of_its_node_while_the_service_beside_it_fails_over() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let runs = Runs::record(net);
    let web = &app("web", "10m", "carbon")["spec"]["source"]["manifests"][0];
    let mut alone = job("default", "alone", 10, LONG);
    alone["spec"]["backoffLimit"] = 0.into();
    for object in [web, &alone, &tied(pod("default", "beside", 10, LONG))] {
        succeeded(&node(net).apply(object));
    }
    runs.until(2, SOON, |run| run.site == "stockholm");
    for name in ["objects", "job_alone"] {
        says(net, name, "\"started\"");
    }
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    says(net, "job_alone", "its work waits");
    says(net, "objects", "may still run Pod/beside");
    until("the service runs elsewhere", || {
        let web = |site: &&str| at(net.site(site), "deployments", "web");
        ["dresden", "paris"]
            .iter()
            .filter_map(web)
            .any(|web| web["status"]["readyReplicas"] == 1)
    });
    net.run(&["chaos", "restart", "stockholm"]);
    until("the namespace is back with its Pod", || {
        let app = node(net)
            .get(&["applications", "objects"])
            .unwrap_or_default();
        matches!(list(&app["status"], "copies"), [copy] if copy["site"] == "stockholm")
    });
    let all = runs.all();
    assert!(
        all.len() == 2 && all.iter().all(|run| run.end.is_none()),
        "{all:?}"
    );
    assert_eq!(
        node(net).get(&["pods", "beside"]).unwrap()["status"]["phase"],
        "Running"
    );
}
