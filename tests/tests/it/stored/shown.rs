//! Reads the state that must be the same after another version has opened the data.

use krake_catalog_client::protocol::Freshness;
use krake_catalog_client::{CatalogPool, Endpoint};
use krake_model::GroupId;
use krake_tests::apps::node;
use krake_tests::{Site, Testnet, succeeded};
use krake_workload::list;
use serde_json::{Value, json};

use super::{PLAIN, SHARDS, SOON, batches, jobs, sealed, standby, work};

/// Reads a part of the state. `None` while the federation does not answer.
type Reader = fn(&Testnet) -> Option<Value>;

/// The parts that earlier versions lack, by their keys in the stored file.
pub(super) const FEATURES: [(&str, Reader); 9] = [
    ("batches", batches::shown),
    ("custom", custom_kind),
    ("defaults", defaults),
    ("https", https_hosts),
    ("jobs", jobs::shown),
    ("pods", pods),
    ("sealed", sealed::shown),
    ("standby", standby::shown),
    ("work", work::shown),
];

/// Applications, placements and events. The sealed namespace is left out, because the test changes
/// it. So is that of the paused Job, whose site was away when the federation was stored.
pub(super) fn catalog(site: &Site) -> Option<Value> {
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
    let all = |plural: &str| {
        let items = site.get(&[plural, "-A"])?["items"].as_array()?.clone();
        let is_ordinary = |item: &Value| {
            let namespace = &item["metadata"]["namespace"];
            namespace != sealed::NAMESPACE && namespace != work::NIGHT.0
        };
        Some(items.into_iter().filter(is_ordinary))
    };
    let apps = all("applications")?.map(|app| {
        json!({"metadata": only(&app["metadata"], &named), "spec": app["spec"],
            "phase": app["status"]["phase"], "copies": copies(&app)})
    });
    let placements = all("placements")?.map(|placement| {
        json!({"name": placement["metadata"]["name"], "copies": copies(&placement),
            "history": placement["status"]["history"]})
    });
    let events = all("events")?.map(|event| only(&event, &["involvedObject", "reason", "message"]));
    Some(json!({
        "apps": apps.collect::<Vec<_>>(),
        "placements": placements.collect::<Vec<_>>(),
        "events": events.collect::<Vec<_>>(),
    }))
}

/// The uids of the objects that run at the sites: they must not be made anew.
pub(super) fn objects(net: &Testnet) -> Option<Value> {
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

/// The uids of the running pods of services, and of Jobs: they must not be made anew. Movers are
/// left out. So are the exclusive application and the paused Job, whose lease and pause have ended
/// since they were stored.
pub(super) fn pods(net: &Testnet) -> Option<Value> {
    let (mut services, mut jobs) = (Vec::new(), Vec::new());
    for site in net.sites() {
        for pod in list(&site.cluster_get(&["pods", "-A"])?, "items") {
            let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
            let is_left_out = metadata["labels"]["krake.dev/transfer"].is_string()
                || metadata["namespace"] == work::NIGHT.0
                || spec.to_string().contains("KRAKE_EPOCH");
            if pod["status"]["phase"] == "Running" && !is_left_out {
                let ends = spec["restartPolicy"] == "Never";
                let own = if ends { &mut jobs } else { &mut services };
                own.push(json!([site.name, metadata["name"], metadata["uid"]]));
            }
        }
    }
    Some(json!({"services": services, "jobs": jobs}))
}

/// Users, their permissions, quotas and metrics.
pub(super) fn settings(net: &Testnet) -> Value {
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

/// Plain objects, kept volumes, revisions, and the savings of a period.
pub(super) fn further(net: &Testnet, period: &str) -> Option<Value> {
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

pub(super) async fn pool(net: &Testnet) -> CatalogPool {
    let nodes = net.sites().iter().map(Site::catalog_endpoint);
    CatalogPool::connect(nodes.collect::<Vec<Endpoint>>())
        .await
        .unwrap()
}

/// The programs' records in all shards, with their revisions.
pub(super) async fn records(net: &Testnet) -> Value {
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

/// The definition of a custom kind, and its object at the node and in the cluster.
fn custom_kind(net: &Testnet) -> Option<Value> {
    let node = node(net);
    let definition = node.get(&["customresourcedefinitions", "levers.example.org"])?;
    let outline = |list: Value| {
        let one = list["items"].get(0)?;
        Some(json!([
            one["metadata"]["uid"],
            one["spec"],
            one.get("status")?
        ]))
    };
    Some(json!({
        "definition": [definition["metadata"]["uid"], definition["spec"]],
        "object": outline(node.get(&["levers", "-A"])?)?,
        "copy": outline(node.cluster_get(&["levers", "-A"])?)?,
    }))
}

fn defaults(net: &Testnet) -> Option<Value> {
    Some(node(net).get(&["placementdefaults", "default"])?["spec"].take())
}

/// The names under which the gateways serve HTTPS. Their ports differ in each run.
fn https_hosts(net: &Testnet) -> Option<Value> {
    let app = node(net).get(&["applications", "public"])?;
    let addresses = app["status"]["addresses"].as_array()?.iter();
    let hosts =
        addresses.filter_map(|one| one.as_str()?.strip_prefix("https://")?.split(':').next());
    let hosts = Vec::from_iter(hosts);
    (!hosts.is_empty()).then(|| hosts.into())
}
