//! Creates, changes and deletes objects.

mod checks;
mod delete;
mod patch;
mod races;
pub(crate) mod scale;
mod shown;

use std::sync::Arc;

use serde_json::{Map, Value, json};

pub(crate) use self::checks::ambiguous;
use self::checks::{
    check_fields, check_type, check_types, drop_nulls, fill_defaults, malformed_patch,
    name_in_place, patched_type, validate,
};
pub(crate) use self::delete::delete;
pub use self::delete::{finalizers, marked};
use self::patch::patched;
use self::races::Races;
pub use self::shown::take_back;
use crate::error::{ApiError, Cause};
use crate::json::{DEPTH_MAX, depth, fields_except, too_deep};
use crate::kinds::Kind;
use crate::managed::{self, Writer};
use crate::metadata::{self as object_metadata, Empty};
use crate::schema;
use crate::service::query::Query;
use crate::service::{Service, Target};
use crate::store::{Freshness, revision_of};
use crate::table;

/// How many generated names are tried, as by kube-apiserver. Among some thousand objects with one
/// prefix, two may well get the same name.
const NAMES_TRIED: usize = 8;

/// How an object should change.
pub(crate) enum Change {
    Replace(Value),
    Merge(Value),
    Strategic(Value),
    Json(Value),
    Apply(Value),
}

/// The result of a change.
pub(crate) struct Done {
    pub(crate) object: Arc<Value>,
    pub(crate) created: bool,
    /// Whether the store accepted a write. Then the change was based on the newest version.
    written: bool,
    /// The revision at which the object was removed, if the change removed its last finalizer.
    pub(crate) gone: Option<u64>,
    pub(crate) warnings: Vec<Cause>,
}

fn metadata(object: &mut Value) -> &mut Map<String, Value> {
    if !object.get("metadata").is_some_and(Value::is_object) {
        object["metadata"] = json!({});
    }
    match &mut object["metadata"] {
        Value::Object(map) => map,
        _ => unreachable!("just set to an object"),
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> Option<&'a str> {
    object.pointer(pointer).and_then(Value::as_str)
}

/// Refuses an object that is nested too deeply to be read again.
fn check_depth(object: &Value) -> Result<(), ApiError> {
    if depth(object) > DEPTH_MAX {
        return Err(too_deep());
    }
    Ok(())
}

fn now() -> String {
    table::whole_seconds(jiff::Timestamp::now())
}

/// Creates an object. If its name was generated and is taken, begins again with another name:
/// admission may have copied the name into other fields.
pub(crate) async fn create(
    service: &Service,
    target: &Target,
    query: &Query,
    mut object: Value,
    writer: &Writer,
) -> Result<(Arc<Value>, Vec<Cause>), ApiError> {
    let is_named = text(&object, "/metadata/name").is_some_and(|name| !name.is_empty());
    let prefix = text(&object, "/metadata/generateName").filter(|_| !is_named);
    if let Some(prefix) = prefix.map(ToOwned::to_owned) {
        for tried in 1.. {
            let name = object_metadata::generate_name(&prefix);
            metadata(&mut object).insert("name".to_owned(), name.into());
            match Box::pin(create_named(service, target, query, object.clone(), writer)).await {
                Err(error) if error.reason == "AlreadyExists" && tried < NAMES_TRIED => {}
                result => return result,
            }
        }
    }
    create_named(service, target, query, object, writer).await
}

async fn create_named(
    service: &Service,
    target: &Target,
    query: &Query,
    mut object: Value,
    writer: &Writer,
) -> Result<(Arc<Value>, Vec<Cause>), ApiError> {
    check_type(&target.kind, &object)?;
    drop_nulls(target.kind.schema.as_ref(), &mut object);
    let (mut object, warnings) = prepare_new(service, target, query, object).await?;
    managed::record_update(target.kind.schema.as_ref(), None, &mut object, writer);
    check_depth(&object)?;
    if query.dry_run() {
        let name = text(&object, "/metadata/name").unwrap_or_default();
        let namespace = target.namespace.as_deref();
        let found = service
            .store
            .get(&target.kind, namespace, name, Freshness::Latest)
            .await;
        return match found {
            Ok(_) => Err(ApiError::already_exists(
                &target.kind.group,
                &target.kind.plural,
                name,
            )),
            Err(error) if error.code == 404 => Ok((Arc::new(object), warnings)),
            Err(error) => Err(error),
        };
    }
    let stored = service.store.create(&target.kind, object).await?;
    Ok((stored, warnings))
}

/// Checks an object that asks something and is not stored.
pub(crate) fn question(
    service: &Service,
    target: &Target,
    query: &Query,
    mut object: Value,
) -> Result<(Value, Vec<Cause>), ApiError> {
    let (kind, schema) = (&target.kind, target.kind.schema.as_ref());
    check_type(kind, &object)?;
    drop_nulls(schema, &mut object);
    let warnings = check_fields(service, query, kind, schema, &mut object, Empty::Dropped)?;
    name_in_place(target, &mut object)?;
    check_types(target, &object)?;
    check_depth(&object)?;
    Ok((object, warnings))
}

async fn prepare_new(
    service: &Service,
    target: &Target,
    query: &Query,
    mut object: Value,
) -> Result<(Value, Vec<Cause>), ApiError> {
    let kind = &target.kind;
    let schema = kind.schema.as_ref();
    let warnings = check_fields(service, query, kind, schema, &mut object, Empty::Dropped)?;
    fill_defaults(schema, &mut object, "")?;
    name_in_place(target, &mut object)?;
    if kind.status
        && let Some(map) = object.as_object_mut()
    {
        map.remove("status");
    }
    let map = metadata(&mut object);
    for field in [
        "managedFields",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
    ] {
        map.remove(field);
    }
    map.insert("uid".to_owned(), uuid::Uuid::new_v4().to_string().into());
    map.insert("creationTimestamp".to_owned(), now().into());
    map.insert("generation".to_owned(), 1.into());
    validate(kind, schema, &object, Vec::new())?;
    if text(&object, "/metadata/resourceVersion").is_some_and(|rv| !rv.is_empty()) {
        return Err(ApiError::bad_request(
            "resourceVersion should not be set on objects to be created",
        ));
    }
    service
        .admission
        .admit(kind, None, &mut object, "", query.dry_run())
        .await?;
    Ok((object, warnings))
}

/// Whether a client sends an object back with the stored content. If that content changes in the
/// meantime, the client's revision is outdated, and the write fails.
async fn is_sent_back(service: &Service, target: &Target, change: &Change) -> bool {
    let Change::Replace(object) = change else {
        return false;
    };
    let name = target.name.as_deref().unwrap_or_default();
    let get = |freshness| {
        let namespace = target.namespace.as_deref();
        service.store.get(&target.kind, namespace, name, freshness)
    };
    let mut old = get(Freshness::Any).await;
    // The object may have been written a moment ago, and may not have reached this server yet.
    if revision_of(object) > old.as_deref().map_or(0, revision_of) {
        old = get(Freshness::Latest).await;
    }
    old.is_ok_and(|old| {
        revision_of(object) == revision_of(&old) && is_same(target, change, object, &old)
    })
}

/// Checks what the client sent. Returns warnings about unknown fields. If `known`, the content is
/// already stored and only the metadata is checked.
fn prepare(
    service: &Service,
    target: &Target,
    query: &Query,
    change: Change,
    known: bool,
) -> Result<(Change, Vec<Cause>), ApiError> {
    let kind = &target.kind;
    let schema = kind.schema.as_ref().filter(|_| !known);
    match change {
        Change::Replace(mut object) => {
            check_type(kind, &object)?;
            let warnings = check_fields(service, query, kind, schema, &mut object, Empty::Dropped)?;
            drop_nulls(schema, &mut object);
            name_in_place(target, &mut object)?;
            Ok((Change::Replace(object), warnings))
        }
        Change::Apply(mut object) => {
            // An invalid type means that the request is wrong, not the object, so the answer is 400
            // and not 422.
            check_type(kind, &object).map_err(|error| ApiError::bad_request(error.message))?;
            if object.pointer("/metadata/managedFields").is_some() {
                return Err(ApiError::bad_request("metadata.managedFields must be nil"));
            }
            let warnings = check_fields(service, query, kind, schema, &mut object, Empty::Kept)?;
            // Its name is checked later, in the merged object.
            check_types(target, &object)?;
            if let Some(error) = schema.and_then(|schema| schema::repeated(schema, &object, "")) {
                let message = format!("failed to create typed patch object: {error}");
                return Err(ApiError::internal(message));
            }
            keep_own_part(kind, &target.subresource, &mut object);
            Ok((Change::Apply(object), warnings))
        }
        other => Ok((other, Vec::new())),
    }
}

/// Changes an object. Also returns the version before.
pub(crate) async fn change(
    service: &Service,
    target: &Target,
    query: &Query,
    mut change: Change,
    writer: &Writer,
) -> Result<(Done, Option<Arc<Value>>), ApiError> {
    let name = target.name.as_deref().unwrap_or_default();
    // A write is a compare-and-swap, so it may start from a version that is not confirmed to be the
    // newest. If the store accepts the write, it was. Any other result is computed again from the
    // newest version.
    let mut freshness = if query.dry_run() {
        Freshness::Latest
    } else {
        Freshness::Any
    };
    let is_apply = matches!(change, Change::Apply(_));
    if is_apply && !target.subresource.is_empty() {
        // An apply can create an object, but not its status.
        let namespace = target.namespace.as_deref();
        service
            .store
            .get(&target.kind, namespace, name, Freshness::Latest)
            .await?;
    }
    shown::without_shown(service, target, &mut change).await;
    let known = is_sent_back(service, target, &change).await;
    let (change, warnings) = match prepare(service, target, query, change, known) {
        Ok(prepared) => prepared,
        Err(error) => {
            if error.code == 422 && !is_apply {
                // A missing object is reported before an invalid one.
                let namespace = target.namespace.as_deref();
                service
                    .store
                    .get(&target.kind, namespace, name, Freshness::Latest)
                    .await?;
            }
            return Err(error);
        }
    };
    let mut races = Races::begin();
    let mut tried = None;
    loop {
        let namespace = target.namespace.as_deref();
        let found = service
            .store
            .get(&target.kind, namespace, name, freshness)
            .await;
        let before = found.as_ref().ok().cloned();
        let met = before.as_deref().map(revision_of);
        let result = match found {
            Ok(old) => update(service, target, query, &change, writer, &old).await,
            Err(error) if error.code == 404 => {
                if let Change::Apply(object) = &change
                    && target.subresource.is_empty()
                {
                    apply_new(service, target, query, object, writer).await
                } else {
                    Err(error)
                }
            }
            // This server cannot read its copy. Nothing was tried yet, so read the newest version.
            Err(_) if freshness == Freshness::Any => {
                freshness = Freshness::Latest;
                continue;
            }
            Err(error) => Err(error),
        };
        if freshness == Freshness::Any {
            freshness = Freshness::Latest;
            let settled = match &result {
                Ok(done) => done.written,
                // The write may or may not have taken effect. The client has to find out.
                Err(error) => error.code >= 500,
            };
            if !settled {
                continue;
            }
        }
        let pinned = match &change {
            Change::Replace(object)
            | Change::Merge(object)
            | Change::Strategic(object)
            | Change::Apply(object) => {
                text(object, "/metadata/resourceVersion").is_some_and(|rv| !rv.is_empty())
            }
            Change::Json(_) => false,
        };
        let is_conflict = result.as_ref().is_err_and(|error| {
            matches!(error.reason, "Conflict" | "AlreadyExists") && error.causes.is_empty()
        });
        // An apply creates an object that another client has removed in the meantime.
        let is_gone = is_apply
            && target.subresource.is_empty()
            && met.is_some()
            && result.as_ref().is_err_and(|error| error.code == 404);
        // If the stored version is still the same, no other client was faster: the change itself
        // conflicts with it.
        let was_late = (is_conflict || is_gone) && !pinned && tried.replace(met) != Some(met);
        if !(was_late && races.lost().await) {
            return result.map(|mut done| {
                done.warnings.extend(warnings);
                (done, before)
            });
        }
    }
}

async fn apply_new(
    service: &Service,
    target: &Target,
    query: &Query,
    object: &Value,
    writer: &Writer,
) -> Result<Done, ApiError> {
    if text(object, "/metadata/uid").is_some() {
        // The client means an object that existed before.
        let name = target.name.as_deref().unwrap_or_default();
        return Err(crate::store::modified(&target.kind, name));
    }
    let mut new = object.clone();
    metadata(&mut new).remove("resourceVersion");
    let (mut prepared, _) = prepare_new(service, target, query, new).await?;
    // The client only owns fields that it sent, not those that were added here.
    let mut owned = managed::apply(target.kind.schema.as_ref(), None, object, writer, true)?;
    if let Some(fields) = metadata(&mut owned).remove("managedFields") {
        metadata(&mut prepared).insert("managedFields".to_owned(), fields);
    }
    check_depth(&prepared)?;
    let written = !query.dry_run();
    let object = if written {
        service.store.create(&target.kind, prepared).await?
    } else {
        Arc::new(prepared)
    };
    Ok(Done {
        object,
        created: true,
        written,
        gone: None,
        warnings: Vec::new(),
    })
}

/// Removes the part that belongs to the other subresource, so that this apply does not own it.
fn keep_own_part(kind: &Kind, subresource: &str, object: &mut Value) {
    if let Some(map) = object.as_object_mut() {
        if subresource == "status" {
            map.retain(|key, _| {
                matches!(key.as_str(), "apiVersion" | "kind" | "metadata" | "status")
            });
            let names = ["name", "namespace", "uid", "resourceVersion"];
            metadata(object).retain(|key, _| names.contains(&key.as_str()));
        } else if kind.status {
            map.remove("status");
        }
    }
}

/// Restores fields that identify the object or are set by the server.
fn restore_identity(mut object: Value, old: &Value) -> Value {
    let map = metadata(&mut object);
    for field in [
        "uid",
        "creationTimestamp",
        "generation",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "name",
        "namespace",
        "selfLink",
    ] {
        match old.pointer(&format!("/metadata/{field}")) {
            Some(value) => map.insert(field.to_owned(), value.clone()),
            None => map.remove(field),
        };
    }
    object
}

async fn update(
    service: &Service,
    target: &Target,
    query: &Query,
    change: &Change,
    writer: &Writer,
    old: &Arc<Value>,
) -> Result<Done, ApiError> {
    let kind = &target.kind;
    let mut change_warnings = Vec::new();
    let shown = |old: &Value| target.hidden(old);
    let mut object = patched(kind.schema.as_ref(), change, old, shown, writer, query)?;
    check_type(kind, &object).map_err(|error| match change {
        Change::Merge(_) | Change::Json(_) | Change::Strategic(_) => {
            patched_type(kind, &object).unwrap_or_else(|| malformed_patch(error))
        }
        Change::Replace(_) | Change::Apply(_) => error,
    })?;
    let schema = kind.schema.as_ref();
    let schema = schema.filter(|_| !is_same(target, change, &object, old));
    match change {
        Change::Replace(_) => {}
        // The applied object was checked before. The merged one may have new empty fields.
        Change::Apply(_) => {
            object_metadata::clean(&mut object, "", Empty::Dropped)?;
        }
        Change::Merge(_) | Change::Json(_) | Change::Strategic(_) => {
            change_warnings =
                check_fields(service, query, kind, schema, &mut object, Empty::Dropped)
                    .map_err(malformed_patch)?;
            drop_nulls(schema, &mut object);
        }
    }
    // Fill in defaults after the patch. A field that an apply leaves out keeps its value, and
    // defaults have no owner.
    fill_defaults(schema, &mut object, &target.subresource).map_err(|error| match change {
        Change::Replace(_) | Change::Apply(_) => error,
        _ => malformed_patch(error),
    })?;
    name_in_place(target, &mut object)?;
    check_preconditions(target, change, old, &object)?;
    let changes = if target.subresource.is_empty() {
        object_metadata::check_change(old, &object)
    } else {
        Vec::new()
    };
    object = restore_identity(object, old);
    separate_status(kind, &target.subresource, old, &mut object);
    if !matches!(change, Change::Apply(_)) {
        let given = object.pointer("/metadata/managedFields").cloned();
        let entries = match given {
            // The client removes all ownership.
            Some(given) if given == json!([{}]) => None,
            Some(given) if target.subresource.is_empty() => Some(given),
            _ => old.pointer("/metadata/managedFields").cloned(),
        };
        match entries {
            Some(entries) => metadata(&mut object).insert("managedFields".to_owned(), entries),
            None => metadata(&mut object).remove("managedFields"),
        };
    }
    validate(kind, schema, &object, changes)?;
    service
        .admission
        .admit(
            kind,
            Some(old),
            &mut object,
            &target.subresource,
            query.dry_run(),
        )
        .await?;
    if content(kind, &object).ne(content(kind, old)) {
        let generation = old
            .pointer("/metadata/generation")
            .and_then(Value::as_i64)
            .unwrap_or(1);
        metadata(&mut object).insert("generation".to_owned(), (generation + 1).into());
    }
    if !matches!(change, Change::Apply(_)) {
        managed::record_update(kind.schema.as_ref(), Some(old), &mut object, writer);
    }
    finish(service, target, query, old, object, change_warnings).await
}

/// Checks that the UID and the revision that the client has named are those of the stored object.
fn check_preconditions(
    target: &Target,
    change: &Change,
    old: &Value,
    object: &Value,
) -> Result<(), ApiError> {
    let kind = &target.kind;
    let expected = revision_of(old);
    if let Some(uid) = text(object, "/metadata/uid").filter(|uid| !uid.is_empty())
        && Some(uid) != text(old, "/metadata/uid")
        && matches!(change, Change::Replace(_))
    {
        let name = target.name.as_deref().unwrap_or_default();
        let message = format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
            text(old, "/metadata/uid").unwrap_or_default()
        );
        return Err(ApiError::conflict(message).about(&kind.group, &kind.plural, name));
    }
    let given = text(object, "/metadata/resourceVersion").unwrap_or_default();
    if given.is_empty() && kind.is_custom() {
        let cause = Cause::new(
            "metadata.resourceVersion".to_owned(),
            "must be specified for an update".to_owned(),
        );
        let name = target.name.as_deref().unwrap_or_default();
        return Err(ApiError::invalid(
            &kind.group,
            &kind.plural,
            name,
            vec![cause],
        ));
    }
    if !given.is_empty() && given != expected.to_string() {
        return Err(crate::store::modified(
            kind,
            target.name.as_deref().unwrap_or_default(),
        ));
    }
    Ok(())
}

async fn finish(
    service: &Service,
    target: &Target,
    query: &Query,
    old: &Arc<Value>,
    object: Value,
    warnings: Vec<Cause>,
) -> Result<Done, ApiError> {
    let done = |object: Arc<Value>, written| Done {
        object,
        created: false,
        written,
        gone: None,
        warnings: warnings.clone(),
    };
    // Writing the same content again is not a change.
    if managed::is_same_but_for_times(&object, old) {
        return Ok(done(Arc::clone(old), false));
    }
    check_depth(&object)?;
    if query.dry_run() {
        return Ok(done(Arc::new(object), false));
    }
    let expected = revision_of(old);
    let deleting = text(&object, "/metadata/deletionTimestamp").is_some();
    let grace = object.pointer("/metadata/deletionGracePeriodSeconds");
    let graceful = grace.and_then(Value::as_u64).unwrap_or(0) > 0;
    if deleting && !graceful && finalizers(&object).is_empty() {
        let name = target.name.as_deref().unwrap_or_default();
        let removed =
            service
                .store
                .remove(&target.kind, target.namespace.as_deref(), name, expected);
        let gone = Some(removed.await?);
        return Ok(Done {
            gone,
            ..done(Arc::new(object), true)
        });
    }
    let object = service.store.update(&target.kind, object, expected).await?;
    Ok(done(object, true))
}

/// Separates the status from the rest: a write to the object keeps the old status, and a write to
/// the status keeps everything else.
fn separate_status(kind: &Kind, subresource: &str, old: &Value, object: &mut Value) {
    if subresource == "status" {
        let status = object
            .get("status")
            .filter(|status| !status.is_null())
            .cloned();
        let entries = object.pointer("/metadata/managedFields").cloned();
        *object = old.clone();
        if let Some(entries) = entries {
            metadata(object).insert("managedFields".to_owned(), entries);
        }
        set_or_remove(object, "status", status);
    } else if kind.status {
        set_or_remove(object, "status", old.get("status").cloned());
    }
}

fn set_or_remove(object: &mut Value, key: &str, value: Option<Value>) {
    if let Some(map) = object.as_object_mut() {
        match value {
            Some(value) => map.insert(key.to_owned(), value),
            None => map.remove(key),
        };
    }
}

/// Whether a change leaves everything except metadata as it was. Then the content is not checked
/// again, because another version of Krake may have accepted it.
fn is_same(target: &Target, change: &Change, object: &Value, old: &Value) -> bool {
    let kind = &target.kind;
    match change {
        // The status is ignored in such a request.
        Change::Replace(_) if target.subresource.is_empty() => {
            content(kind, object).eq(content(kind, old))
        }
        _ => fields_except(object, &["metadata"]).eq(fields_except(old, &["metadata"])),
    }
}

/// The fields whose change creates a new generation: all except metadata and a status that is
/// written separately.
fn content<'a>(kind: &Kind, object: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
    let others: &[&str] = if kind.status {
        &["metadata", "status"]
    } else {
        &["metadata"]
    };
    fields_except(object, others)
}
