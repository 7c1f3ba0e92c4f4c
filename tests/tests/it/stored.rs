//! Today's nodes open the data of earlier versions.
//!
//! `tests/stored/` has a federation of three sites for each such version. Another one is made with
//! the programs of its commit:
//!
//! ```sh
//! KRAKE_STORE=/path/to/target/debug:tests/stored/0.5.0.tar.xz \
//!     cargo test -p krake-tests --test it stored -- --ignored
//! ```
//!
//! That directory needs `krake-node` of the version, and a `krake-testnet` and a `krakectl`.
//!
//! The file also has everything that these programs showed before they were stopped.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use krake_catalog_client::protocol::{self, Freshness};
use krake_catalog_client::{CatalogPool, Endpoint};
use krake_consensus::{Command, Expect, Operation};
use krake_model::{GroupId, Timestamp};
use krake_testnet::state::Directory;
use krake_tests::apps::{ctl_with, kept, ready_at, serving};
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const SHARDS: u16 = 2;
/// Ports above the system's range for outgoing connections, so that no other test uses them. The
/// stored nodes try their old addresses, too.
const PORTS: std::ops::Range<u16> = 65_501..65_510;
/// The size of a log after which a group makes a snapshot is 8 MiB. This many values are larger.
const VALUES: usize = 160;
const VALUE_BYTES: usize = 60_000;
/// So many entries before a snapshot stay in the log. The large values must not be among them.
const KEPT: usize = 250;

/// The namespace with plain objects.
const PLAIN: &str = "plain";

/// What the old programs showed, in the testnet's directory.
const SHOWN: &str = "shown.json";

fn app(name: &str, site: &str, objects: &[Value]) -> Value {
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default", "labels": {"is": name}},
        "spec": {
            "placement": {"require": [format!("site is {site}")], "weights": {"carbon": 0.7, "price": 0.3}},
            "migration": {"strategy": "recreate"},
            "failover": {"detectAfter": "5s", "mode": "never"},
            "source": {"manifests": objects},
        },
    })
}

fn template(restart: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"restartPolicy": restart, "containers": [
        {"name": "web", "image": "nginx:1.29", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}]}})
}

fn settings(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"colour": "green"}})
}

/// Applications of different kinds. `leaves` is deleted while its site is away, and `moves` moves.
fn apps() -> Vec<Value> {
    let selector = json!({"matchLabels": {"app": "web"}});
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": 2, "selector": selector, "template": template("Always")}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    let database = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {"serviceName": "db", "selector": selector, "template": template("Always"),
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"},
        "spec": {"template": template("Never")}});
    vec![
        app("web", "dresden", &[settings("web"), web, service]),
        app("keeps", "stockholm", &[database]),
        app("once", "dresden", &[job]),
        app("moves", "dresden", &[settings("moves")]),
        app("leaves", "paris", &[settings("leaves")]),
        app("waits", "nowhere", &[settings("waits")]),
    ]
}

/// Everything that must be the same after another version has opened the data.
fn shown(site: &Site) -> Option<Value> {
    let only = |object: &Value, fields: &[&str]| -> Value {
        let fields = fields
            .iter()
            .map(|field| ((*field).to_owned(), object[*field].clone()));
        fields.collect()
    };
    let copies = |object: &Value| -> Value {
        let fields = ["site", "role", "state", "ready", "namespace", "epoch"];
        let copies = object["status"]["copies"].as_array().into_iter().flatten();
        copies.map(|copy| only(copy, &fields)).collect()
    };
    let named = [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "generation",
        "labels",
    ];
    let apps = site.get(&["applications", "-A"])?;
    let apps = apps["items"].as_array()?.iter().map(|app| {
        json!({"metadata": only(&app["metadata"], &named), "spec": app["spec"],
            "phase": app["status"]["phase"], "copies": copies(app)})
    });
    let placements = site.get(&["placements", "-A"])?;
    let placements = placements["items"].as_array()?.iter().map(|placement| {
        json!({"name": placement["metadata"]["name"], "copies": copies(placement),
            "history": placement["status"]["history"]})
    });
    let events = site.get(&["events", "-A"])?;
    let events = events["items"].as_array()?.iter();
    let events = events.map(|event| only(event, &["involvedObject", "reason", "message"]));
    Some(json!({
        "apps": apps.collect::<Vec<_>>(),
        "placements": placements.collect::<Vec<_>>(),
        "events": events.collect::<Vec<_>>(),
    }))
}

/// The uids of the objects that run at the sites: they must not be made anew.
fn objects(net: &Testnet) -> Option<Value> {
    let kinds = ["Deployment", "StatefulSet", "Job", "Service", "ConfigMap"];
    let mut found = Vec::new();
    for (site, kind) in itertools::iproduct!(net.sites(), kinds) {
        let plural = kind.to_lowercase() + "s";
        let objects = site.cluster_get(&["-A", "-l", "krake.dev/app-uid", &plural])?;
        let objects = objects["items"].as_array()?.iter();
        found.extend(objects.map(|object| {
            json!([
                site.name,
                kind,
                object["metadata"]["namespace"],
                object["metadata"]["name"],
                object["metadata"]["uid"]
            ])
        }));
    }
    found.sort_by_key(Value::to_string);
    Some(found.into())
}

/// Users, their rights, quotas and metrics.
fn settings_of_federation(net: &Testnet) -> Value {
    let kinds = "users,roles,rolebindings,resourcequotas,metrics";
    let listed = net.krakectl(&["get", kinds, "-A", "-o", "json"]);
    succeeded(&listed);
    let mut list: Value = serde_json::from_slice(&listed.stdout).unwrap();
    for item in list["items"].as_array_mut().unwrap() {
        item["status"].take();
        item["metadata"] = json!([item["metadata"]["name"], item["metadata"]["uid"]]);
    }
    list["items"].take()
}

/// Adds a user, a role, a quota, a metric, and an application with a lease.
fn add_settings_and_a_lease(net: &Testnet) {
    succeeded(&net.krakectl(&["user", "create", "anna", "--role", "edit", "-n", "default"]));
    let mut exclusive = apps().swap_remove(0);
    exclusive["metadata"]["name"] = "exclusive".into();
    exclusive["spec"]["placement"]["require"] = json!(["site is stockholm"]);
    exclusive["spec"]["failover"] = json!({"mode": "exclusive", "detectAfter": "5m"});
    let items = json!([
        {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "peek"},
            "rules": [{"apiGroups": ["krake.dev"], "resources": ["applications"], "verbs": ["get"]}]},
        {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "most"},
            "spec": {"hard": {"requests.cpu": "8"}}},
        {"apiVersion": "krake.dev/v1", "kind": "Metric", "metadata": {"name": "heat_demand"},
            "spec": {"unit": "MW", "min": 0, "max": 5, "direction": "higherIsBetter"}},
        exclusive,
    ]);
    for item in items.as_array().unwrap() {
        succeeded(&net.sites()[0].kubectl_apply(item));
    }
}

/// Adds plain objects, an application at two sites with an override and two revisions, and a volume
/// that is kept without an end.
fn add_objects_slots_and_a_volume(net: &Testnet) {
    let first = &net.sites()[0];
    let plain = serving(krake_tests::apps::app("blog", "100m", "carbon"));
    let plain = plain["spec"]["source"]["manifests"].as_array().unwrap();
    for mut object in plain.iter().cloned().chain([settings("blog")]) {
        object["metadata"]["namespace"] = PLAIN.into();
        succeeded(&first.apply(&object));
    }
    let mut shop = serving(krake_tests::apps::app("shop", "100m", "carbon"));
    let patch = json!({"kind": "Deployment", "metadata": {"labels": {"in": "sweden"}}});
    let spec = &mut shop["spec"];
    spec["placement"] = json!({"sites": 2, "require": ["site != paris"]});
    spec["overrides"] = json!([{"where": ["country = SE"], "patch": patch}]);
    spec["rollout"] = json!({"readyFor": "1s"});
    for version in ["1", "2"] {
        shop["spec"]["source"]["manifests"][0]["metadata"]["labels"] = json!({"version": version});
        succeeded(&ctl_with(net, "apply --wait", &shop));
    }
    ready_at(net, "shop", &["dresden", "stockholm"]);
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "pages", "annotations": {"helm.sh/resource-policy": "keep"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    for objects in [&[settings("wiki"), claim][..], &[settings("wiki")]] {
        succeeded(&ctl_with(
            net,
            "apply --wait",
            &app("wiki", "dresden", objects),
        ));
    }
    kept(net, "wiki.dresden.pages");
}

/// Waits until the sites have accounted some hours, and returns the query for their report. Hours
/// then get their real length again, so that no record expires during a test.
fn account(net: &mut Testnet, since: Timestamp) -> String {
    let until = now();
    wait_for("the period is accounted", SOON, || {
        let later = net.sites()[0].raw(&format!("/v1/report?since={until}"));
        let later: Value = serde_json::from_slice(&later.stdout).ok()?;
        (later["series"].as_array()?.len() > 5).then_some(())
    });
    let directory = Directory::new(net.directory()).unwrap();
    directory
        .update(|state| Ok(state.settings.remove("testnet.hour")))
        .unwrap();
    net.start_again(&[]);
    format!("since={since}&until={until}")
}

fn now() -> Timestamp {
    let passed = std::time::UNIX_EPOCH.elapsed().unwrap();
    Timestamp::from_millis(passed.as_millis().try_into().unwrap())
}

/// What [`add_objects_slots_and_a_volume`] has added, and the savings of a period.
fn further(net: &Testnet, period: &str) -> Option<Value> {
    let first = &net.sites()[0];
    let read = |path: &str| serde_json::from_slice::<Value>(&first.raw(path).stdout).ok();
    let outline = |list: Value| -> Option<Value> {
        let items = list["items"].as_array()?.iter();
        let outline = |one: &Value| json!([one["metadata"]["uid"], one["spec"], one["data"]]);
        Some(items.map(outline).collect())
    };
    let plain = ["deployments", "services", "configmaps"]
        .map(|kind| outline(first.get(&[kind, "-n", PLAIN])?));
    let claim = first.cluster_get(&["persistentvolumeclaims", "pages", "-n", "krake-default"])?;
    let report = read(&format!("/v1/report?{period}"))?;
    Some(json!({
        "plain": plain,
        "volumes": outline(first.get(&["volumes", "-A"])?)?,
        "claim": claim["metadata"]["uid"],
        "revisions": read("/v1/revisions/default/shop")?,
        "savings": report["total"]["actual"],
    }))
}

async fn pool(net: &Testnet) -> CatalogPool {
    let nodes = net.sites().iter().map(Site::catalog_endpoint);
    CatalogPool::connect(nodes.collect::<Vec<Endpoint>>())
        .await
        .unwrap()
}

async fn put(pool: &CatalogPool, key: &str, value: Bytes) {
    let group = pool.group_of(key).unwrap();
    let put = Operation::Put {
        key: key.to_owned(),
        value,
        expect: Expect::Any,
    };
    pool.write(group, &Command::new(vec![put]), SOON)
        .await
        .unwrap();
}

/// The programs' records in all shards, with their revisions.
async fn records(net: &Testnet) -> Value {
    let pool = pool(net).await;
    let mut found = Vec::new();
    for shard in 0..SHARDS {
        let list = pool.list(
            GroupId::of_shard(shard),
            "kv/",
            Freshness::Linearizable,
            SOON,
        );
        for (key, entry) in list.await.unwrap().entries {
            found.push(json!([
                key,
                entry.value.to_vec(),
                entry.modified.to_string()
            ]));
        }
    }
    found.into()
}

/// Writes records to every shard, and so much else that each of them makes a snapshot.
async fn fill(net: &Testnet) {
    let pool = pool(net).await;
    for number in 0..6 {
        let value = format!("value {number}");
        put(&pool, &format!("kv/stored/record-{number}"), value.into()).await;
    }
    for shard in 0..SHARDS {
        let mut keys = (0..).map(|number| format!("kv/filling/{number}"));
        let group = Some(GroupId::of_shard(shard));
        let key = keys
            .find(|key| protocol::group_of(key, SHARDS) == group)
            .unwrap();
        for _ in 0..VALUES {
            put(&pool, &key, vec![0; VALUE_BYTES].into()).await;
        }
        for _ in 0..KEPT {
            put(&pool, &key, Bytes::from_static(b"small")).await;
        }
    }
}

fn phase(site: &Site, name: &str) -> Option<String> {
    let app = site.get(&["applications", name])?;
    Some(app["status"]["phase"].as_str()?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "makes a stored federation with the programs of another version"]
async fn make() {
    let wanted = std::env::var("KRAKE_STORE").expect("KRAKE_STORE=DIRECTORY-OF-PROGRAMS:FILE");
    let (programs, file) = wanted.split_once(':').unwrap();
    let shards = SHARDS.to_string();
    let arguments = format!("--sites 3 --shards {shards} --no-gateways --set testnet.hour=2s");
    let mut net = Testnet::up_from(Path::new(programs), &Vec::from_iter(arguments.split(' ')));
    let begun = now();
    net.start_again(&PORTS.collect::<Vec<_>>());
    let first = net.sites()[0].clone();
    for app in apps() {
        succeeded(&first.apply(&app));
    }
    add_settings_and_a_lease(&net);
    add_objects_slots_and_a_volume(&net);
    for app in ["web", "keeps", "once", "moves", "leaves", "exclusive"] {
        wait_for(app, SOON, || {
            (phase(&first, app)? == "Running").then_some(())
        });
    }
    succeeded(&first.apply(&app("moves", "stockholm", &[settings("moves")])));
    fill(&net).await;
    wait_for("it has moved", SOON, || {
        let app = first.get(&["applications", "moves"])?;
        let copies = app["status"]["copies"].as_array()?;
        (copies.len() == 1 && copies[0]["site"] == "stockholm" && copies[0]["state"] == "Ready")
            .then_some(())
    });
    let period = account(&mut net, begun);
    let mut objects = objects(&net).unwrap();
    objects
        .as_array_mut()
        .unwrap()
        .retain(|object| object[0] != "paris");
    net.run(&["chaos", "kill", "paris"]);
    first.delete(&["applications", "leaves"]);
    let shown = wait_for("rest", SOON, || {
        let seen = shown(&first)?;
        std::thread::sleep(Duration::from_secs(5));
        (shown(&first)? == seen).then_some(seen)
    });
    let all = json!({"catalog": shown, "objects": objects, "records": records(&net).await,
        "settings": settings_of_federation(&net), "period": period, "further": further(&net, &period).unwrap()});
    assert!(all["further"]["savings"]["energyKwh"].as_f64() > Some(0.0));
    let path = net.directory().join(SHOWN);
    std::fs::write(path, serde_json::to_vec_pretty(&all).unwrap()).unwrap();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    net.store(&directory.join(file));
}

async fn is_as_stored(net: &Testnet, stored: &Value) {
    for site in net.sites() {
        let mut now = Value::Null;
        let same = wait_for_or_tell(|| {
            now = shown(site).unwrap_or_default();
            now == stored["catalog"]
        });
        assert!(
            same,
            "{} shows {now:#}\ninstead of {:#}",
            site.name, stored["catalog"]
        );
    }
    assert_eq!(records(net).await, stored["records"]);
    // Version 0.1.0 has none.
    if let Some(settings) = stored.get("settings") {
        assert_eq!(settings_of_federation(net), *settings);
    }
    // Versions before 0.5.0 have none of this.
    if let Some(period) = stored["period"].as_str() {
        let mut now = Value::Null;
        let same = wait_for_or_tell(|| {
            now = further(net, period).unwrap_or_default();
            now == stored["further"]
        });
        assert!(same, "it has {now:#}\ninstead of {:#}", stored["further"]);
    }
    // The copy of the deleted application is removed at the site that was away.
    let mut now = Value::Null;
    let same = wait_for_or_tell(|| {
        now = objects(net).unwrap_or_default();
        now == stored["objects"]
    });
    assert!(
        same,
        "the sites have {now:#}\ninstead of {:#}",
        stored["objects"]
    );
}

/// Whether `look` returns `true` soon.
fn wait_for_or_tell(mut look: impl FnMut() -> bool) -> bool {
    let begun = std::time::Instant::now();
    while !look() {
        if begun.elapsed() > SOON {
            return false;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_earlier_versions_opens_whole() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored");
    let mut count = 0;
    for file in std::fs::read_dir(files).unwrap() {
        let mut net = Testnet::up_stored(&file.unwrap().path());
        let stored = std::fs::read(net.directory().join(SHOWN)).unwrap();
        let stored: Value = serde_json::from_slice(&stored).unwrap();
        is_as_stored(&net, &stored).await;
        net.start_again(&[]);
        is_as_stored(&net, &stored).await;
        count += 1;
    }
    assert!(count > 0, "there is no stored data");
}
