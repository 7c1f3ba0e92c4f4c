//! Checks and completes the plain objects that clients write, and the Application that runs them.

use krake_kube_api::{ApiError, Cause, Hold, Kind};
use krake_model::ApplicationSpec;
use krake_model::ids::is_dns_label;
use krake_model::plain::{APP, app_of};
use krake_plain::{bundle, derived, is_composed, is_deleted};
use krake_spec::{Defaults, resolve};
use krake_workload::data::CLAIM;
use krake_workload::{custom, hosts, shipped, title};
use serde_json::{Value, json};

use super::{limits, stored};
use crate::admission::{contents, full_names, jobs, traffic};
use crate::catalog::Catalog;
use crate::federation::Federation;
use crate::kinds::manifests_of;
use crate::quota::Quotas;
use crate::store::account;
use crate::store::derived::origin;
use crate::{level, records};

/// The annotations that only the federation writes.
const OURS: [&str; 3] = [shipped::ASSIGNED, shipped::REFUSED, shipped::REVISION];

fn names(object: &Value) -> (&str, &str) {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    (text("namespace"), text("name"))
}

/// Refuses a write to an object that an ordinary Application has.
pub(crate) fn check_not_derived(
    catalog: &Catalog,
    kind: &Kind,
    object: &Value,
) -> Result<(), ApiError> {
    let (namespace, name) = names(object);
    origin(catalog, kind, namespace, name).map_or(Ok(()), |app| {
        let text = format!(
            "{}/{name} belongs to the Application {app}: change that one (kubectl edit application {app} -n {namespace}), or use another name",
            kind.kind
        );
        Err(ApiError::forbidden(text).about(&kind.group, &kind.plural, name))
    })
}

/// Checks that a namespace can get another plain object.
fn check_namespace(catalog: &Catalog, namespace: &str) -> Result<(), ApiError> {
    let why = if !level::Feature::PlainObjects.is_allowed(catalog) {
        format!("a plain object {}", level::Feature::PlainObjects.needs())
    } else if !is_dns_label(namespace) {
        format!("{namespace:?} cannot be the name of a namespace")
    } else if stored::is_ending(catalog, namespace) {
        format!("the namespace {namespace} is being deleted: wait until it is gone")
    } else if stored::outline(catalog, namespace).is_some_and(|app| !is_composed(&app)) {
        format!(
            "plain objects need the name {APP} for their Application, and another one in {namespace} has it: rename that one, or use another namespace"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::forbidden(why))
}

fn keep_annotations(old: Option<&Value>, object: &mut Value) {
    for key in OURS {
        if let Some(kept) = old.and_then(|old| old["metadata"]["annotations"].get(key)) {
            object["metadata"]["annotations"][key] = kept.clone();
        } else if let Some(Value::Object(all)) = object.pointer_mut("/metadata/annotations") {
            all.remove(key);
        }
    }
}

/// The errors that an object would add to the spec of its Application. The owner would then change
/// nothing in the whole namespace.
fn conflicts(
    federation: &Federation,
    (defaults, mut spec): (&Defaults, ApplicationSpec),
    old: Option<&Value>,
    object: &Value,
) -> Vec<Cause> {
    let namespace = names(object).0;
    let mut errors = |object: Option<&Value>| {
        spec.source.manifests = bundle::of(object, &[]);
        resolve(&spec, namespace, &federation.definitions(), defaults).2
    };
    let (known, all) = (errors(old), errors(Some(object)));
    let new = all.into_iter().filter(|error| !known.contains(error));
    new.map(|error| about_object(Cause::new(error.path, error.message)))
        .collect()
}

/// Turns an error in an Application with one manifest into an error in that object.
fn about_object(cause: Cause) -> Cause {
    let (path, why) = (cause.field, cause.message);
    match path.strip_prefix("spec.source.manifests[0]") {
        Some(field) => Cause::new(field.strip_prefix('.').unwrap_or("metadata"), why),
        None => Cause::new(
            "spec",
            format!("does not suit {path} of the Application {APP}: {why}"),
        ),
    }
}

/// Checks and completes a plain object. `old` is the object that it replaces.
pub(crate) async fn admit(
    (federation, defaults, quotas): (&Federation, &Defaults, &Quotas),
    kind: &Kind,
    old: Option<&Value>,
    object: &mut Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let catalog = &federation.catalog;
    let is_built_in = custom::group_of(object).is_none();
    if is_built_in {
        check_not_derived(catalog, kind, object)?;
    }
    if old.is_none_or(account::is_implied) {
        check_namespace(catalog, names(object).0)?;
    }
    if is_built_in {
        krake_kube_kinds::admit(kind, old, object)?;
    }
    keep_annotations(old, object);
    let (namespace, name) = names(object);
    let settings = stored::settings(catalog, namespace);
    let [before, after] = [old, Some(&*object)].map(|one| {
        let mut application = json!({"spec": settings});
        application["spec"]["source"]["manifests"] = Value::from_iter(one.cloned());
        application
    });
    let mut causes = conflicts(federation, (defaults, settings), old, object);
    causes.extend(
        contents::new_faults(&before, &after)
            .into_iter()
            .chain(traffic::early_offer(federation, &before, &after))
            .chain(jobs::new_fault(catalog, &before, &after))
            .map(about_object),
    );
    if !causes.is_empty() {
        return Err(ApiError::invalid(&kind.group, &kind.kind, name, causes));
    }
    limits::check(
        (catalog, quotas),
        kind,
        (namespace, name),
        (object, &after["spec"]),
    )
    .await?;
    if hosts::is_routing(&kind.kind) {
        let invalid =
            |cause| ApiError::invalid(&kind.group, &kind.kind, name, vec![about_object(cause)]);
        traffic::claim(federation, namespace, (&before, &after), dry_run, invalid).await?;
    }
    Ok(())
}

/// Warnings about a plain object that was written.
pub(crate) fn warnings(federation: &Federation, object: &Value) -> Vec<Cause> {
    if !bundle::is_sent(object) {
        return Vec::new();
    }
    let namespace = names(object).0;
    let lacking = || {
        let settings = stored::settings(&federation.catalog, namespace);
        full_names::expected(federation, &app_of(namespace), &settings)
    };
    let found = full_names::warnings(federation, namespace, std::slice::from_ref(object), lacking);
    let about = |text| Cause::new("spec", format!("{}: {text}", title(object)));
    found.into_iter().map(about).collect()
}

/// What the deletion of a plain object waits for. As in a cluster, most objects go at once, so that
/// a client can create them again.
pub(crate) fn hold(object: &Value, options: &Value) -> Result<Hold, ApiError> {
    let policy = &options["propagationPolicy"];
    let has_pods =
        krake_workload::pods::spec_in(object).is_some() || custom::group_of(object).is_some();
    if has_pods && (policy == "Orphan" || options["orphanDependents"] == true) {
        return Err(ApiError::forbidden(
            "an object cannot be deleted without its pods at the sites: leave `--cascade=orphan` out",
        ));
    }
    let kind = custom::qualified_kind(object);
    let waits = kind == CLAIM || kind == "Pod" || policy == "Foreground";
    // An implied account cannot be removed from the catalog, so its deletion has to be a write.
    let waits = waits || account::is_implied(object);
    let finalizer = (waits && bundle::is_sent(object)).then(|| shipped::FINALIZER.to_owned());
    Ok(Hold {
        finalizers: Vec::from_iter(finalizer),
        ..Hold::default()
    })
}

/// Keeps the composer's manifests in the Application of plain objects, and other Applications away
/// from the names of plain objects.
pub(crate) fn application(
    catalog: &Catalog,
    old: Option<&Value>,
    object: &mut Value,
) -> Result<(), Cause> {
    let (namespace, name) = names(object);
    let refuse = |field: &str, why: String| Err(Cause::new(field, why));
    if old.is_some_and(|old| is_composed(old) != is_composed(object)) {
        let why = "cannot be added or removed: create another Application";
        return refuse("spec.source.namespace", why.to_owned());
    }
    if is_composed(object) {
        let (given, kept) = (manifests_of(object), old.map_or(&[][..], manifests_of));
        if name != APP {
            return refuse(
                "metadata.name",
                format!("must be `{APP}` with spec.source.namespace"),
            );
        }
        if !given.is_empty() && given != kept {
            let why = "are the plain objects of the namespace: change those with kubectl or Helm, and leave this field out";
            return refuse("spec.source.manifests", why.to_owned());
        }
        object["spec"]["source"]["manifests"] = kept.into();
        return Ok(());
    }
    if old.is_none() && name == APP && stored::example(catalog, namespace).is_some() {
        let why = "is the name of the Application that runs this namespace's plain objects: use another one";
        return refuse("metadata.name", why.to_owned());
    }
    if old.is_some_and(|old| manifests_of(old) == manifests_of(object)) {
        return Ok(());
    }
    let group = catalog.group_of(&app_of(namespace));
    let taken = derived::manifests(object).find(|(kind, name, _)| {
        let key = records::object_key(kind.plural, namespace, name);
        catalog.host.get(group, &key).is_some()
    });
    taken.map_or(Ok(()), |(_, _, manifest)| {
        let why = format!(
            "{} is a plain object of this namespace: delete it first, or use another name",
            title(manifest)
        );
        refuse("spec.source.manifests", why)
    })
}

/// Refuses to delete an Application that still has plain objects to run.
pub(crate) fn check_deletion(catalog: &Catalog, application: &Value) -> Result<(), ApiError> {
    let namespace = names(application).0;
    let is_needed = is_composed(application) && !is_deleted(application);
    match is_needed
        .then(|| stored::example(catalog, namespace))
        .flatten()
    {
        Some(example) => Err(ApiError::forbidden(format!(
            "the Application {APP} runs the plain objects of {namespace}, such as {example}: delete those, or the namespace"
        ))),
        None => Ok(()),
    }
}
