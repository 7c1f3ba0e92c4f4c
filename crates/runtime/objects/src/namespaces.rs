//! The Namespace objects of the federation.
//!
//! A namespace needs no object before an application can use it. The leader of the meta group adds
//! one for each namespace with applications, so that programs like k9s find it. It removes such an
//! object when the namespace has had no application for a while. An object that a client has
//! written stays until a client deletes it. A deleted one stays until its plain objects are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_consensus::{Expect, Operation, ProposeError};
use krake_model::keys::{FINALIZER, REQUIRE};
use krake_model::kinds::{Storage, stored_as};
use krake_model::plain::app_of;
use krake_model::{GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::access::{LIMIT_RANGES, QUOTAS, ROLE_BINDINGS, ROLES};
use krake_node_catalog::records;
use serde_json::{Value, json};
use tracing::debug;

use crate::admission::namespaces::{DEFAULT, complete, takes_quotas};
use crate::stored;

/// How often the leader looks for new namespaces.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a look is at least this many times as long as the look took.
const DUTY: u32 = 10;
/// How long a namespace has no application before its object is removed. Applications that are
/// deleted and created again find it unchanged.
const UNUSED_TIME: Duration = Duration::from_secs(600);
/// How many objects one command adds or removes.
const OBJECTS_MAX: usize = 100;

const APPLICATIONS: &str = "applications/";

/// A namespace that has an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Known {
    /// The revision of the object.
    revision: Revision,
    /// Whether a client has written the object.
    is_written: bool,
}

/// Checks that a namespace has nothing but rights and quotas.
pub fn may_seal(catalog: &Catalog, namespace: &str) -> Result<(), String> {
    let one = |plural| one_in(catalog, plural, namespace).map(|name| format!("{plural}/{name}"));
    let content = stored::example(catalog, namespace)
        .or_else(|| one("applications"))
        .or_else(|| one(krake_node_catalog::volumes::PLURAL))
        .or_else(|| {
            krake_node_catalog::frozen::of(catalog, namespace).map(|_| "an adoption".to_owned())
        });
    match content {
        _ if namespace == DEFAULT => {
            Err("all users share the namespace default: choose another name".to_owned())
        }
        Some(what) => Err(format!(
            "only an empty namespace can be sealed, and {namespace} has {what}: choose a new name"
        )),
        None => Ok(()),
    }
}

/// The name of an application or a volume in a namespace, if there is one.
pub fn one_in(catalog: &Catalog, plural: &str, namespace: &str) -> Option<String> {
    let prefix = format!("{plural}/{namespace}/");
    let groups = catalog.shard_groups().into_iter();
    let mut keys = groups.filter_map(|group| catalog.next_key(group, &prefix, None));
    keys.next().map(|key| records::object_names(&key).1)
}

/// All namespaces with applications, volumes, accounts, roles or quotas. This looks at one object
/// of each kind, not at all of them.
fn used(catalog: &Catalog) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let accounts = records::kind_prefix(crate::store::account::PLURAL);
    let shards = catalog.shard_groups().into_iter();
    let shards = shards.flat_map(|group| {
        [APPLICATIONS, records::VOLUMES, &accounts].map(|prefix| (group, prefix.to_owned()))
    });
    let rights = stored_as(Storage::Rights).map(|plural| (GroupId::META, format!("{plural}/")));
    for (group, prefix) in shards.chain(rights) {
        found.extend(catalog.namespaces_under(group, &prefix));
    }
    found
}

fn known(catalog: &Catalog) -> BTreeMap<String, Known> {
    let all = catalog.read_all(&records::objects("namespaces", ""));
    let all = all.into_iter().map(|(key, object, entry)| {
        let fields = object.pointer("/metadata/managedFields");
        let known = Known {
            revision: entry.modified,
            // The API notes each client that writes an object. The leader of the meta group does
            // not write through the API. A client can clear that note, but not the constraints.
            is_written: fields.is_some()
                || object.view().is_deleted()
                || object.view().has(REQUIRE),
        };
        (records::object_names(&key).1, known)
    });
    all.collect()
}

/// The objects that are missing, and those that can go. `unused` has the namespaces without
/// applications, and since when.
fn differences(
    used: &BTreeSet<String>,
    known: &BTreeMap<String, Known>,
    unused: &mut BTreeMap<String, Instant>,
    now: Instant,
) -> (Vec<String>, Vec<(String, Revision)>) {
    let is_used = |name: &String| name == DEFAULT || used.contains(name);
    let wanted = used.iter().map(String::as_str).chain([DEFAULT]);
    let missing: BTreeSet<&str> = wanted.filter(|name| !known.contains_key(*name)).collect();
    let idle = known
        .iter()
        .filter(|(name, known)| !known.is_written && !is_used(name));
    let idle: BTreeMap<&String, Revision> =
        idle.map(|(name, known)| (name, known.revision)).collect();
    unused.retain(|name, _| idle.contains_key(name));
    let mut gone = Vec::new();
    for (name, revision) in idle {
        let since = *unused.entry(name.clone()).or_insert(now);
        if now.duration_since(since) >= UNUSED_TIME {
            gone.push((name.clone(), revision));
        }
    }
    (missing.into_iter().map(ToOwned::to_owned).collect(), gone)
}

fn object(name: &str) -> Value {
    let mut object = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {
            "name": name,
            "uid": uuid::Uuid::new_v4(),
            "creationTimestamp": now().to_seconds_string(),
            "generation": 1,
        },
    });
    complete(&mut object);
    object
}

/// The conditions of a deleted namespace that still has plain objects, such as `example`.
fn conditions(namespace: &Value, example: Option<&str>) -> Value {
    let since = &namespace["metadata"]["deletionTimestamp"];
    let remaining = match example {
        Some(example) => format!("{example} waits for its site, for pods or for a finalizer"),
        None => "its sites are removing their copies".to_owned(),
    };
    json!([
        {"type": "NamespaceDeletionContentFailure", "status": "False", "reason": "ContentDeleted",
            "message": "the objects are being deleted, those with pods first",
            "lastTransitionTime": since},
        {"type": "NamespaceContentRemaining", "status": "True", "reason": "SomeResourcesRemain",
            "message": remaining, "lastTransitionTime": since},
    ])
}

/// Removes the deleted namespaces whose plain objects are gone, with their roles, bindings and
/// quotas. The others say what they wait for.
async fn release(catalog: &Catalog) -> anyhow::Result<()> {
    for (key, mut object, entry) in catalog.read_all(&records::objects("namespaces", "")) {
        let name = records::object_names(&key).1;
        if !object.view().is_deleted() || !object.view().has_finalizer(FINALIZER) {
            continue;
        }
        let group = catalog.group_of(&app_of(&name));
        catalog.catch_up_within(&[group], INTERVAL).await?;
        let unchanged = Expect::Revision(entry.modified);
        if stored::has_any(catalog, &name) {
            let conditions = conditions(&object, stored::example(catalog, &name).as_deref());
            if object["status"]["conditions"] != conditions {
                object["status"]["conditions"] = conditions;
                let command = vec![put(key, records::write(&object), unchanged)];
                catalog.propose(GroupId::META, command).await?;
            }
            continue;
        }
        complete(&mut object);
        let quotas = takes_quotas(catalog, &name).then_some([QUOTAS, LIMIT_RANGES]);
        let plurals = [ROLES, ROLE_BINDINGS]
            .into_iter()
            .chain(quotas.into_iter().flatten());
        let rights = plurals.flat_map(|plural| {
            catalog.list(GroupId::META, &records::object_key(plural, &name, ""))
        });
        let delete = |key, expect| Operation::Delete { key, expect };
        let mut operations = Vec::from_iter(rights.map(|(key, _)| delete(key, Expect::Any)));
        if let Some(finalizers) = object["metadata"]["finalizers"].as_array_mut() {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }
        // Exported namespaces have the finalizer of a cluster, whose work is done now.
        if let Some(Value::Array(all)) = object.pointer_mut("/spec/finalizers") {
            all.retain(|finalizer| finalizer != "kubernetes");
        }
        operations.push(match krake_kube_api::finalizers(&object).is_empty() {
            true => delete(key, unchanged),
            false => put(key, records::write(&object), unchanged),
        });
        catalog.propose(GroupId::META, operations).await?;
    }
    Ok(())
}

/// Adds and removes objects once. Another writer may be faster: the next look sees the result.
async fn look(
    catalog: &Catalog,
    unused: &mut BTreeMap<String, Instant>,
) -> Result<(), ProposeError> {
    let (missing, gone) = differences(&used(catalog), &known(catalog), unused, Instant::now());
    let added = missing.iter().take(OBJECTS_MAX).map(|name| {
        let key = records::object_key("namespaces", "", name);
        put(key, records::write(&object(name)), Expect::Absent)
    });
    let removed = gone.into_iter().take(OBJECTS_MAX);
    let removed = removed.map(|(name, revision)| Operation::Delete {
        key: records::object_key("namespaces", "", &name),
        expect: Expect::Revision(revision),
    });
    let operations: Vec<Operation> = added.chain(removed).collect();
    if !operations.is_empty() {
        catalog.submit(GroupId::META, operations).await?;
    }
    Ok(())
}

/// Keeps the objects in line with the applications while this node leads the meta group. Runs until
/// the program ends.
pub async fn keep(catalog: Catalog) {
    let mut unused = BTreeMap::new();
    loop {
        let begun = Instant::now();
        if !catalog.leads(GroupId::META) {
            unused.clear();
        } else if let Err(error) = look(&catalog, &mut unused).await {
            debug!(%error, "the objects of the namespaces could not be written");
        } else if let Err(error) = release(&catalog).await {
            debug!(%error, "a deleted namespace is removed later");
        }
        tokio::time::sleep(INTERVAL.max(begun.elapsed() * DUTY)).await;
    }
}

#[cfg(test)]
mod tests {
    use krake_fixtures::alone;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_namespace_without_applications_is_kept_for_a_while_or_if_a_client_wrote_it() {
        let revision = Revision::from_number(7);
        let known = |is_written| Known {
            revision,
            is_written,
        };
        let known = BTreeMap::from([
            ("default".to_owned(), known(false)),
            ("made".to_owned(), known(true)),
            ("old".to_owned(), known(false)),
        ]);
        let (mut unused, begin) = (BTreeMap::new(), Instant::now());
        let mut look = |used: &[&str], minutes: u32| {
            let used = used.iter().map(|name| (*name).to_owned()).collect();
            differences(&used, &known, &mut unused, begin + MINUTE * minutes)
        };
        assert_eq!(look(&["new"], 0), (vec!["new".to_owned()], vec![]));
        assert_eq!(look(&[], 9).1, []);
        assert_eq!(look(&["old"], 9).1, []);
        assert_eq!(look(&[], 10).1, []);
        assert_eq!(look(&[], 20), (vec![], vec![("old".to_owned(), revision)]));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_namespace_with_applications_gets_an_object() {
        let directory = tempfile::tempdir().unwrap();
        let catalog = alone(directory.path()).await.catalog;
        for app in ["a/x", "a/y", "a-b/x", "a0/x", "b/x"] {
            let (namespace, name) = app.split_once('/').unwrap();
            let group = catalog.group_of(&krake_model::AppKey::new(namespace, name));
            let key = format!("{APPLICATIONS}{app}");
            let command = vec![put(key, "{}".into(), Expect::Absent)];
            catalog.propose(group, command).await.unwrap();
        }
        assert_eq!(one_in(&catalog, "applications", "b").as_deref(), Some("x"));
        assert_eq!(one_in(&catalog, "applications", "c"), None);
        let mut unused = BTreeMap::new();
        look(&catalog, &mut unused).await.unwrap();
        let names: Vec<String> = known(&catalog).into_keys().collect();
        assert_eq!(names, ["a", "a-b", "a0", "b", "default"]);
        let before = catalog.revision(GroupId::META);
        look(&catalog, &mut unused).await.unwrap();
        assert_eq!(catalog.revision(GroupId::META), before);
    }
}
