//! A site's operator gives a running namespace to the federation, and takes one back.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::process::Output;
use std::time::Duration;

use krake_tests::apps::{app, ctl, node, runs_only_at, says, serving_at};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
/// The site with the namespaces. The federation would choose another one.
const SITE: &str = "paris";
const KINDS: [&str; 8] = [
    "configmaps",
    "deployments",
    "jobs",
    "persistentvolumeclaims",
    "pods",
    "rolebindings",
    "services",
    "statefulsets",
];

fn operator(site: &Site, line: &str) -> Output {
    site.node(&Vec::from_iter(line.split(' ')), SOON)
}

fn object(api_version: &str, kind: &str, (namespace, name): (&str, &str), rest: Value) -> Value {
    let mut object = rest;
    (object["apiVersion"], object["kind"]) = (api_version.into(), kind.into());
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = name.into();
    object
}

fn workload(kind: &str, namespace: &str, name: &str) -> Value {
    let deployment = app(name, "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    object("apps/v1", kind, (namespace, name), deployment)
}

fn items(list: Option<Value>) -> Vec<Value> {
    list.unwrap()["items"].as_array().unwrap().clone()
}

fn in_cluster(site: &Site, namespace: &str) -> Vec<(String, Value)> {
    let of_kind = |plural| {
        let named = |one: Value| (format!("{plural}/{}", one["metadata"]["name"]), one);
        let all = items(site.cluster_get(&[plural, "-n", namespace]));
        Vec::from_iter(all.into_iter().map(named))
    };
    KINDS.into_iter().flat_map(of_kind).collect()
}

/// The UIDs and addresses of all objects but Krake's ledgers.
fn identities(site: &Site, namespace: &str) -> BTreeMap<String, Value> {
    let mut all = in_cluster(site, namespace);
    all.retain(|(name, one)| {
        !name.contains("krake-app-") && one["metadata"]["deletionTimestamp"].is_null()
    });
    let identity = |one: &Value| json!([one["metadata"]["uid"], one["spec"]["clusterIP"]]);
    let all = all.into_iter();
    all.map(|(name, one)| (name, identity(&one))).collect()
}

fn assert_unmarked(site: &Site, namespace: &str) {
    let own = site.cluster_get(&["namespaces", namespace]).unwrap();
    let all = in_cluster(site, namespace).into_iter();
    for (name, one) in all.chain([(namespace.to_owned(), own)]) {
        let marks = json!([one["metadata"]["labels"], one["metadata"]["annotations"]]);
        assert!(!marks.to_string().contains("krake.dev/"), "{name}: {marks}");
    }
}

fn create(site: &Site, namespace: &str, objects: &[Value], pods: usize) {
    let own = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
    for object in [own].iter().chain(objects) {
        succeeded(&site.apply_in_cluster(object));
    }
    wait_for("the pods have started", SOON, || {
        let all = items(site.cluster_get(&["pods", "-n", namespace]));
        let has_started = |pod: &Value| {
            let ends = pod["spec"]["restartPolicy"] == "Never";
            pod["status"]["phase"] == if ends { "Succeeded" } else { "Running" }
        };
        (all.len() == pods && all.iter().all(has_started)).then_some(())
    });
}

fn binding(name: &str, subject: &Value) -> Value {
    let rest = json!({"subjects": [subject],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}});
    object(
        "rbac.authorization.k8s.io/v1",
        "RoleBinding",
        ("shop", name),
        rest,
    )
}

fn settings(data: &Value) -> Value {
    object("v1", "ConfigMap", ("shop", "web"), json!({"data": data}))
}

fn shop() -> Vec<Value> {
    let storage =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let mut set = workload("StatefulSet", "shop", "db");
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": storage}]);
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "tool"}]});
    let job = json!({"spec": {"ttlSecondsAfterFinished": 3600, "template": {"spec": pod}}});
    let service = json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    vec![
        set,
        workload("Deployment", "shop", "web"),
        settings(&json!({"a": "1", "b": "1"})),
        object("batch/v1", "Job", ("shop", "migrate"), job),
        object("v1", "Service", ("shop", "web"), service),
        object(
            "v1",
            "Secret",
            ("shop", "db"),
            json!({"data": {"key": "a2V5"}}),
        ),
        object(
            "v1",
            "PersistentVolumeClaim",
            ("shop", "files"),
            json!({"spec": storage}),
        ),
        binding(
            "pods",
            &json!({"kind": "ServiceAccount", "name": "default", "namespace": "shop"}),
        ),
        binding("people", &json!({"kind": "User", "name": "mallory"})),
    ]
}

fn nothing_changes_before_the_operator_agrees(net: &Testnet) {
    let site = net.site(SITE);
    let path = "/apis/apps/v1/namespaces/shop/replicasets/bare";
    let mut bare = workload("ReplicaSet", "shop", "bare");
    bare["spec"]["replicas"] = 0.into();
    site.cluster_put(path, &bare);
    let says = ["nothing was changed", "ReplicaSet/bare", "krake.dev/stay"];
    refused(&operator(site, "adopt shop --yes"), &says);
    bare["metadata"]["labels"] = json!({"krake.dev/stay": "true"});
    site.cluster_put(path, &bare);

    let plan = succeeded(&operator(site, "adopt shop --dry-run"));
    for says in [
        "StatefulSet: db",
        "stay with the site: ReplicaSet/bare, RoleBinding/people",
        "All sites of the federation will store its Secrets",
    ] {
        assert!(plan.contains(says), "{plan}");
    }
    refused(&operator(site, "adopt shop"), &["--yes"]);
    refused(&operator(site, "adopt shpo --yes"), &["no cluster"]);
    refused(&operator(site, "adopt kube-system --yes"), &["belongs to"]);
    refused(
        &operator(site, "release shop --yes"),
        &["runs no namespace"],
    );
    refused(&site.raw("/v1/adoptions/shop"), &[]);
    assert_unmarked(site, "shop");
    assert!(items(node(net).get(&["configmaps", "-n", "shop"])).is_empty());
}

fn an_adopted_namespace_is_pinned_and_loses_dropped_fields(net: &Testnet) {
    let (site, node) = (net.site(SITE), node(net));
    succeeded(&operator(site, "adopt shop --yes"));
    assert!(succeeded(&operator(site, "adopt shop")).contains("adopted already"));
    let application = node.watch(
        &["applications", "objects", "-n", "shop"],
        "the namespace runs",
        SOON,
        |found| (found["status"]["phase"] == "Running").then_some(found),
    );
    assert_eq!(application["spec"]["placement"]["pin"]["site"], SITE);
    assert_eq!(application["spec"]["failover"]["mode"], "never");
    assert!(succeeded(&ctl(net, "why objects -n shop")).contains("pinned"));
    assert_eq!(node.get(&["rolebindings", "people", "-n", "shop"]), None);
    let own = site.cluster_get(&["namespaces", "shop"]).unwrap();
    assert!(
        !own["metadata"]["labels"]
            .to_string()
            .contains("pod-security")
    );

    succeeded(&node.apply(&settings(&json!({"a": "2", "c": "2"}))));
    wait_for("the site drops the key", SOON, || {
        let found = site.cluster_get(&["configmaps", "web", "-n", "shop"])?;
        (found["data"] == json!({"a": "2", "c": "2"})).then_some(())
    });
    node.delete(&["persistentvolumeclaims", "files", "-n", "shop"]);
    let volumes = wait_for("the deleted claim is kept", SOON, || {
        Some(items(node.get(&["volumes", "-n", "shop"]))).filter(|all| !all.is_empty())
    });
    assert_eq!(volumes[0]["spec"].get("until"), None);
}

#[test]
fn a_namespace_is_adopted_changed_and_released_with_the_same_objects() {
    let net = Testnet::up(&["--sites", "3"]);
    let site = net.site(SITE);
    create(site, "shop", &shop(), 3);
    let before = identities(site, "shop");
    nothing_changes_before_the_operator_agrees(&net);
    an_adopted_namespace_is_pinned_and_loses_dropped_fields(&net);
    assert_eq!(identities(site, "shop"), before);

    refused(
        &operator(node(&net), "release shop --yes"),
        &["runs at paris"],
    );
    refused(&operator(site, "release shop"), &["--yes"]);
    succeeded(&operator(site, "release shop --yes"));
    assert_eq!(identities(site, "shop"), before);
    assert_unmarked(site, "shop");
    for plural in KINDS.iter().chain(&["applications", "secrets", "volumes"]) {
        wait_for(&format!("the federation has no {plural}"), SOON, || {
            (items(node(&net).get(&[plural, "-n", "shop"])).is_empty()).then_some(())
        });
    }
    let audit = succeeded(&ctl(&net, "audit"));
    assert_eq!(audit.matches("/v1/adoptions/shop").count(), 2, "{audit}");

    // The user's tool owns its fields again.
    succeeded(&site.apply_in_cluster(&settings(&json!({"a": "3"}))));
    let found = |plural, name| site.cluster_get(&[plural, name, "-n", "shop"]).unwrap();
    assert_eq!(found("configmaps", "web")["data"], json!({"a": "3"}));
    assert_eq!(
        found("jobs", "migrate")["spec"]["ttlSecondsAfterFinished"],
        3600
    );
}

#[test]
fn a_killed_node_and_a_lost_majority_leave_nothing_half_done() {
    /// So many objects take several commands, and time.
    const MANY: usize = 120;
    let net = Testnet::up(&["--sites", "3"]);
    let (site, node) = (net.site(SITE), node(&net));
    let map = |number| object("v1", "ConfigMap", ("big", &format!("c{number}")), json!({}));
    let mut objects = Vec::from_iter((0..MANY).map(map));
    objects.push(workload("Deployment", "big", "web"));
    create(site, "big", &objects, 1);
    let before = identities(site, "big");
    let stored = |at: &Site| {
        Some(
            at.get(&["configmaps", "-n", "big"])?["items"]
                .as_array()?
                .len(),
        )
    };
    let repeat = |line: &str| {
        wait_for(line, SOON, || {
            operator(site, line).status.success().then_some(())
        });
    };

    std::thread::scope(|scope| {
        scope.spawn(|| operator(site, "adopt big --yes --no-wait"));
        wait_for("the first objects are stored", SOON, || {
            stored(node).filter(|count| *count > 0)
        });
        net.run(&["chaos", "kill", SITE, "--node-only"]);
    });
    net.run(&["chaos", "restart", SITE]);
    repeat("adopt big --yes");
    assert_eq!(stored(site), Some(MANY));
    assert_eq!(identities(site, "big"), before);

    succeeded(&operator(site, "release big --yes --no-wait"));
    for name in [SITE, "stockholm"] {
        net.run(&["chaos", "kill", name, "--node-only"]);
    }
    for name in [SITE, "stockholm"] {
        net.run(&["chaos", "restart", name]);
    }
    repeat("release big --yes");
    assert_eq!(stored(site), Some(0));

    // The restarted site has looked at all of its copies when it runs another one.
    net.run(&["chaos", "kill", SITE, "--node-only"]);
    net.run(&["chaos", "restart", SITE]);
    succeeded(&node.apply(&serving_at(app("later", "10m", "carbon"), SITE)));
    runs_only_at(&net, "later", SITE);
    assert_eq!(identities(site, "big"), before);
    assert_unmarked(site, "big");
    for other in ["dresden", "stockholm"] {
        let pods = net.site(other).cluster_get(&["deployments", "-A"]);
        assert!(items(pods).is_empty());
    }
}

#[test]
fn a_namespace_that_was_never_adopted_is_released_when_it_rests_at_one_site() {
    let net = Testnet::up(&["--sites", "3", "--gateways"]);
    let (site, node) = (net.site(SITE), node(&net));
    let mut db = serving_at(app("db", "10m", "carbon"), "stockholm");
    db["spec"]["migration"] = json!({"overlap": "1h"});
    db["spec"]["expose"] = json!([{"service": "db"}]);
    succeeded(&node.apply(&db));
    succeeded(&node.apply(&serving_at(app("front", "10m", "carbon"), "dresden")));
    runs_only_at(&net, "db", "stockholm");
    db["spec"]["placement"]["pin"]["site"] = SITE.into();
    succeeded(&node.apply(&db));
    wait_for("a move prevents the release", SOON, || {
        let said = operator(site, "release default --dry-run").stderr;
        String::from_utf8(said)
            .ok()?
            .contains("db is moving")
            .then_some(())
    });
    db["spec"]["migration"]["overlap"] = "0s".into();
    succeeded(&node.apply(&db));
    runs_only_at(&net, "db", SITE);

    let mut wide = app("wide", "10m", "carbon");
    wide["spec"]["placement"]["sites"] = 3.into();
    succeeded(&node.apply(&wide));
    says(&net, "wide", "3/3");
    refused(&operator(site, "release default --yes"), &["several sites"]);
    node.delete(&["applications", "wide"]);

    let pods = || items(site.cluster_get(&["pods", "-n", "krake-default", "-l", "app=db"]));
    let before = pods();
    let plan = succeeded(&operator(site, "release default --yes"));
    for says in [
        "addresses end: db.default.localhost",
        "Service db.default at dresden",
        "Service front.default at paris",
        "stay in the federation: front",
    ] {
        assert!(plan.contains(says), "{plan}");
    }
    for (at, mirror) in [("dresden", "db"), (SITE, "front")] {
        wait_for("the mirror ends", SOON, || {
            let found = net
                .site(at)
                .cluster_get(&["services", mirror, "-n", "krake-default"]);
            found.is_none().then_some(())
        });
    }
    assert_eq!(node.get(&["applications", "db"]), None);
    runs_only_at(&net, "front", "dresden");
    assert_eq!(pods(), before);
    assert_unmarked(site, "krake-default");
}
