//! Volume objects: the kept volumes of all sites, as users see them.
//!
//! The site that keeps a volume writes its object, in the shard of its application. A user who
//! deletes the object tells the site to delete the volume.

use krake_agent::volumes::{Published, left_by};
use krake_consensus::{Entry, Expect, Operation, ProposeError};
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::condition::EventReason;
use krake_model::decision::Target;
use krake_model::keys::{ANNOUNCED, APP_LABEL, SITE_LABEL, VOLUME_FINALIZER};
use krake_model::volume::{KeptReason, VolumeSpec};
use krake_model::{AppKey, plain};
use krake_owner::status::EventDraft;
use krake_workload::data::Claims;
use serde_json::{Value, json};

use crate::catalog::{Catalog, as_read, put};
use crate::clock::now;
use crate::kinds::event;
use crate::records::{self, Key, Prefix};

/// The plural of the kind Volume.
pub const PLURAL: &str = "volumes";

fn read(object: &Value) -> Option<Published> {
    let metadata = &object["metadata"];
    Some(Published {
        spec: serde_json::from_value(object["spec"].clone()).ok()?,
        is_deleted: metadata.get("deletionTimestamp").is_some(),
        announced: serde_json::from_value(metadata["annotations"][ANNOUNCED].clone()).ok(),
    })
}

/// The objects under a prefix of keys.
pub fn under(catalog: &Catalog, prefix: &Prefix<Value>) -> Vec<Published> {
    let objects = catalog.read_all(prefix).into_iter();
    objects.filter_map(|(_, object, _)| read(&object)).collect()
}

/// The objects of all sites.
pub fn all(catalog: &Catalog) -> Vec<Published> {
    under(catalog, &records::objects(PLURAL, ""))
}

/// The objects of the applications that have, or had, a name.
pub fn of_app(catalog: &Catalog, app: &AppKey) -> Vec<Published> {
    let own = records::object(PLURAL, &app.namespace, &app.name);
    under(catalog, &own.as_prefix().join("."))
}

/// The volumes that an application can use, because their user has not deleted them.
pub fn usable(catalog: &Catalog, app: &AppKey) -> Vec<VolumeSpec> {
    let objects = of_app(catalog, app).into_iter();
    objects
        .filter(|one| !one.is_deleted && !is_unowned(&one.spec))
        .map(|one| one.spec)
        .collect()
}

/// The volumes of an application that its user has deleted, and that their sites still have.
pub fn discarded(catalog: &Catalog, app: &AppKey) -> Vec<VolumeSpec> {
    let objects = of_app(catalog, app).into_iter();
    let deleted = objects.filter(|object| object.is_deleted && !is_unowned(&object.spec));
    deleted.map(|object| object.spec).collect()
}

/// The backend at which a deleted application has left one of these claims, until its site has
/// confirmed the deletion. Call it before [`usable`]: the site lists its volumes first.
pub fn unlisted(catalog: &Catalog, app: &AppKey, wanted: &Claims) -> Option<Target> {
    if *wanted == Claims::default() || catalog.entry(&records::assign_key(app)).is_some() {
        return None;
    }
    let all = catalog.read_all(&records::tombstones().within(catalog.group_of(app)));
    let left = all.into_iter().filter_map(|(_, tombstone, _)| {
        let (at, claims) = tombstone.data.filter(|_| tombstone.app == *app)?;
        // The manifests do not tell the names of disks, or of the claims of operators.
        let has_unnamed = !(wanted.machines.is_empty() && wanted.custom.is_empty());
        let is_wanted = claims
            .iter()
            .any(|claim| has_unnamed || wanted.creates(claim, ""));
        (is_wanted && tombstone.targets.contains(&at)).then_some((tombstone.deleted_at, at))
    });
    let (deleted_at, at) = left.max()?;
    let is_newer = |one: &VolumeSpec| {
        let keeping = &one.volume.keeping;
        one.target != at && keeping.reason == KeptReason::Deleted && keeping.since > deleted_at
    };
    (!usable(catalog, app).iter().any(is_newer)).then_some(at)
}

/// Whether an object stands for a claim that belongs to no application.
pub fn is_unowned(spec: &VolumeSpec) -> bool {
    spec.volume.keeping.reason == KeptReason::Unowned
}

/// The claims in a namespace that belong to no application.
pub fn unowned(catalog: &Catalog, namespace: &str) -> Vec<VolumeSpec> {
    let objects = of_app(catalog, &AppKey::new(namespace, plain::APP)).into_iter();
    objects.map(|one| one.spec).filter(is_unowned).collect()
}

/// The volumes that sites keep for the applications of a namespace.
pub fn kept_in(catalog: &Catalog, namespace: &str) -> impl Iterator<Item = VolumeSpec> + Clone {
    let all = under(catalog, &records::objects(PLURAL, namespace)).into_iter();
    all.map(|one| one.spec).filter(|spec| !is_unowned(spec))
}

/// The assignment of the application whose standby is this volume, which a move has left.
fn standby_of(catalog: &Catalog, VolumeSpec { target, volume }: &VolumeSpec) -> Option<Assigned> {
    let (assign, _) = catalog.read(&records::assign_key(&volume.keeping.app))?;
    left_by(&assign, target.node, volume)?
        .is_standby
        .then_some(assign)
}

/// Why the object of a volume cannot be deleted.
pub fn protection(catalog: &Catalog, object: &Value) -> Option<String> {
    let spec = read(object)?.spec;
    let VolumeSpec { target, volume } = &spec;
    if is_unowned(&spec) && !volume.keeping.source.is_empty() {
        return Some(format!(
            "the claim {} at {target} is in an adopted namespace, so Krake does not delete it: delete it in that cluster",
            volume.location
        ));
    }
    let transfers = standby_of(catalog, &spec)?.transfers.into_iter();
    transfers
        .filter_map(|one| one.alarm)
        .find(|alarm| !alarm.is_accepted)?;
    let app = &volume.keeping.app;
    let [restore, confirm] = [Action::UseStandby, Action::Confirm].map(|one| app.command(one));
    Some(format!(
        "this volume is the standby of {app}, and may have the only copy of its data. First restore it with {restore}, or give it up with {confirm}"
    ))
}

/// The key of the object of a volume, and what is stored there.
fn stored(catalog: &Catalog, spec: &VolumeSpec) -> (Key<Value>, Option<(Value, Entry)>) {
    let app = &spec.volume.keeping.app;
    let key = records::object(PLURAL, &app.namespace, &spec.name());
    let found = catalog.read(&key);
    (key, found)
}

fn is_of(object: &Value, spec: &VolumeSpec) -> bool {
    read(object).is_some_and(|known| known.spec.volume.is(&spec.volume))
}

/// The name and the key of the event that announces the end of a volume.
fn event_of(spec: &VolumeSpec) -> (String, String) {
    let (app, hash) = (
        &spec.volume.keeping.app,
        blake3::hash(spec.volume.id.as_bytes()),
    );
    let name = format!("{}.{:.16}", app.name, hash.to_hex());
    let key = records::object_key("events", &app.namespace, &name);
    (name, key)
}

fn delete_event(spec: &VolumeSpec) -> Operation {
    Operation::Delete {
        key: event_of(spec).1,
        expect: Expect::Any,
    }
}

async fn propose(
    catalog: &Catalog,
    app: &AppKey,
    operations: Vec<Operation>,
) -> Result<(), ProposeError> {
    let proposed = catalog.propose(catalog.group_of(app), operations);
    proposed.await.map(drop)
}

/// Writes the object of a volume. With `announces`, an event names the end of the volume.
///
/// # Errors
/// When the catalog does not accept the write.
pub async fn publish(
    catalog: &Catalog,
    spec: &VolumeSpec,
    announces: bool,
) -> Result<(), ProposeError> {
    let (keeping, (key, found)) = (&spec.volume.keeping, stored(catalog, spec));
    let expect = as_read(found.as_ref().map(|(_, entry)| entry));
    let known = found
        .map(|(object, _)| object)
        .filter(|object| is_of(object, spec));
    let mut object = known.unwrap_or_else(|| {
        json!({"apiVersion": "krake.dev/v1", "kind": "Volume", "metadata": {
            "name": spec.name(),
            "namespace": keeping.app.namespace,
            "uid": uuid::Uuid::new_v4(),
            "creationTimestamp": keeping.since.to_seconds_string(),
            "labels": {APP_LABEL: keeping.app.name, SITE_LABEL: spec.target.site},
            "finalizers": [VOLUME_FINALIZER],
        }})
    });
    let mut operations = Vec::new();
    // An announcement is about one end. Another end needs its own.
    if object["spec"]["until"] != json!(keeping.until)
        && let Some(annotations) = object.pointer_mut("/metadata/annotations")
        && (annotations.as_object_mut()).is_some_and(|all| all.remove(ANNOUNCED).is_some())
    {
        operations.push(delete_event(spec));
    }
    object["spec"] = json!(spec);
    if let Some(until) = keeping.until.filter(|_| announces) {
        object["metadata"]["annotations"][ANNOUNCED] = json!(now());
        let message = format!(
            "{} deletes the kept volume {} ({}) at {} or soon after; copy what you still need of it",
            spec.target.site,
            spec.name(),
            spec.volume.size,
            until.to_seconds_string()
        );
        let (draft, (name, key)) = (
            EventDraft {
                reason: EventReason::VolumeExpiring,
                message,
            },
            event_of(spec),
        );
        operations.push(put(
            key,
            records::write(&event(&keeping.app, keeping.uid, &draft, &name)),
            Expect::Any,
        ));
    }
    operations.push(key.put(&object, expect));
    propose(catalog, &keeping.app, operations).await
}

/// Marks the object of a volume as deleted, because its user has deleted the claim with this UID.
/// Its site then withdraws it as soon as the claim is gone.
///
/// # Errors
/// When the catalog does not accept the write.
pub async fn note_deletion(
    catalog: &Catalog,
    namespace: &str,
    id: &str,
) -> Result<(), ProposeError> {
    let mut all = under(catalog, &records::objects(PLURAL, namespace)).into_iter();
    let Some(Published { spec, .. }) = all.find(|one| one.spec.volume.id == id && !one.is_deleted)
    else {
        return Ok(());
    };
    let (key, found) = stored(catalog, &spec);
    let Some((mut object, entry)) = found.filter(|(object, _)| is_of(object, &spec)) else {
        return Ok(());
    };
    object["metadata"]["deletionTimestamp"] = now().to_seconds_string().into();
    let marked = key.put(&object, Expect::Revision(entry.modified));
    propose(catalog, &spec.volume.keeping.app, vec![marked]).await
}

/// Deletes the object of a volume.
///
/// # Errors
/// When the catalog does not accept the write.
pub async fn withdraw(catalog: &Catalog, spec: &VolumeSpec) -> Result<(), ProposeError> {
    let (app, (key, found)) = (&spec.volume.keeping.app, stored(catalog, spec));
    let Some((_, entry)) = found.filter(|(object, _)| is_of(object, spec)) else {
        return Ok(());
    };
    let mut operations = vec![key.delete(Expect::Revision(entry.modified))];
    if catalog.entry(&records::app_key(app)).is_none() {
        // No owner is left that would delete it.
        operations.push(delete_event(spec));
    }
    propose(catalog, app, operations).await
}
