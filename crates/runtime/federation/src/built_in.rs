//! Keeps the built-in objects in the catalog, so that they are listed and explained like any other.
//!
//! Metrics and the defaults for applications can be changed, and come back with their first values
//! when they are deleted. The objects of roles only show the rules that are in the program.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_access::rbac::{self, Role};
use krake_access::roles;
use krake_consensus::{Expect, Operation};
use krake_model::metric::{PlacementDefaultsSpec, built_in};
use krake_model::{Genesis, GroupId, Viewed as _};
use krake_node_catalog::catalog::put;
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{self, ALL, Queue, Reconciler, Requeue};
use krake_node_catalog::kinds::access::CLUSTER_ROLES;
use krake_node_catalog::kinds::{DEFAULTS_NAME, GROUP, METRICS, PLACEMENT_DEFAULTS, VERSION};
use krake_node_catalog::records;
use serde::Serialize;
use serde_json::{Value, json};

use crate::federation::Federation;
use crate::federation::metrics::founded_defaults;

/// The time between two checks without a cause.
const PAUSE: Duration = Duration::from_secs(10);
/// The most objects of one command.
const OBJECTS_MAX: usize = 100;

struct BuiltIn {
    federation: Federation,
    queue: Queue<&'static str>,
}

/// Writes the objects that are missing whenever this node leads the meta group.
pub fn start(federation: &Federation) {
    let built_in = BuiltIn {
        federation: federation.clone(),
        queue: Queue::default(),
    };
    controller::start(&federation.catalog, &Arc::new(built_in));
}

impl Reconciler for BuiltIn {
    type Key = &'static str;
    const NAME: &str = "built-in";
    const PREFIXES: &[&str] = &[METRICS, PLACEMENT_DEFAULTS, CLUSTER_ROLES, "nodes/"];
    const RESYNC: Option<Duration> = Some(PAUSE);

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        self.queue.add(ALL);
    }

    fn elected(&self, groups: &[GroupId]) {
        self.resync(groups);
    }

    async fn reconcile(&self, _: &Self::Key) -> anyhow::Result<Requeue> {
        let (federation, catalog) = (&self.federation, &self.federation.catalog);
        if !catalog.leads(GroupId::META) {
            return Ok(Requeue::default());
        }
        let missing = missing(federation).into_iter().chain(roles(federation));
        let missing: Vec<Operation> = missing.take(OBJECTS_MAX).collect();
        if !missing.is_empty() {
            catalog.propose(GroupId::META, missing).await?;
        }
        Ok(Requeue::default())
    }
}

fn missing(federation: &Federation) -> Vec<Operation> {
    let catalog = &federation.catalog;
    let defaults = founded_defaults(&federation.catalog, &federation.genesis);
    let objects = objects(&federation.genesis, &defaults).into_iter();
    let missing = objects.filter(|(key, _)| catalog.get(GroupId::META, key).is_none());
    let puts = missing.map(|(key, object)| put(key, records::write(&object), Expect::Absent));
    puts.collect()
}

/// Writes the records in which a new federation differs from what its founding record says.
pub fn at_founding(genesis: &Genesis) -> impl Iterator<Item = Operation> {
    let defaults = PlacementDefaultsSpec::founding();
    let key = records::FOUNDING_DEFAULTS.to_owned();
    objects(genesis, &defaults)
        .into_iter()
        .filter_map(|(key, mut object)| {
            matches!(object.view().try_name(), Some("carbon" | "price")).then(|| {
                object["spec"]["maxAge"] = krake_model::metric::FOUNDING_MAX_AGE.into();
                put(key, records::write(&object), Expect::Absent)
            })
        })
        .chain([put(key, records::write(&defaults), Expect::Absent)])
}

fn metadata(name: &str) -> Value {
    json!({
        "name": name,
        "uid": uuid::Uuid::new_v4(),
        "creationTimestamp": now().to_seconds_string(),
        "generation": 1,
    })
}

/// Writes the roles that are missing or have other rules, and removes those of sites that have
/// left.
fn roles(federation: &Federation) -> Vec<Operation> {
    let catalog = &federation.catalog;
    let sites = catalog.members().into_iter();
    let of_sites = sites.map(|member| roles::of_site(&member.site.name));
    let mut wanted: BTreeSet<String> = roles::names().map(str::to_owned).chain(of_sites).collect();
    let mut operations = Vec::new();
    for (key, stored, _) in catalog.read_all(&records::objects(CLUSTER_ROLES, "").view::<Role>()) {
        let (_, name) = records::object_names(&key);
        match roles::built_in(&name) {
            Some(_) if !wanted.contains(&name) => operations.push(Operation::Delete {
                key,
                expect: Expect::Any,
            }),
            Some(rules) if rules == stored.rules => drop(wanted.remove(&name)),
            _ => {}
        }
    }
    operations.extend(wanted.iter().map(|name| {
        let role = json!({"apiVersion": format!("{}/v1", rbac::GROUP), "kind": "ClusterRole",
            "metadata": metadata(name), "rules": roles::built_in(name)});
        put(
            records::object_key(CLUSTER_ROLES, "", name),
            records::write(&role),
            Expect::Any,
        )
    }));
    operations
}

/// The built-in objects of a federation with their keys.
fn objects(genesis: &Genesis, defaults: &PlacementDefaultsSpec) -> Vec<(String, Value)> {
    let object = |plural: &str, kind: &str, name: &str, spec: &dyn Fn() -> Value| {
        let metadata = metadata(name);
        let version = format!("{GROUP}/{VERSION}");
        let object =
            json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec()});
        (records::object_key(plural, "", name), object)
    };
    let metrics = built_in(&genesis.metrics);
    let metrics = metrics.iter();
    let metrics = metrics.map(|(name, spec)| object(METRICS, "Metric", name, &|| as_json(spec)));
    let defaults = object(
        PLACEMENT_DEFAULTS,
        "PlacementDefaults",
        DEFAULTS_NAME,
        &|| as_json(defaults),
    );
    metrics.chain([defaults]).collect()
}

fn as_json(spec: &impl Serialize) -> Value {
    json!(spec)
}
