//! Checks and completes the plain objects that clients write, and the Application that runs them.

use krake_kube_api::managed::BEFORE_FIRST_APPLY;
use krake_kube_api::{ApiError, Cause, Kind};
use krake_model::ids::is_dns_label;
use krake_model::jobs::{JobKind, title_of};
use krake_model::keys::ARRAY;
use krake_model::keys::{ASSIGNED, PLACED, REFUSED, SITE};
use krake_model::keys::{PART, RUN_TIME, SITES};
use krake_model::plain::{APP, app_of};
use krake_model::{AppKey, ApplicationSpec, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::resource;
use krake_node_catalog::level;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_plain::batch::choice;
use krake_plain::batch::{Placed, Tie};
use krake_plain::{bundle, derived};
use krake_spec::{Defaults, resolve};
use krake_workload::jobs::has_end;
use krake_workload::jobs::is_lasting_pod;
use krake_workload::{shipped, title};
use serde_json::{Value, json};

use super::{Checks, Class, Write};
use crate::admission::{contents, full_names, jobs};
use crate::store::account;
use crate::store::derived::origin;
use crate::stored;

/// The annotations that only the federation writes.
const OURS: [&str; 3] = [ASSIGNED, REFUSED, shipped::REVISION];

pub(super) fn names(object: &Value) -> (&str, &str) {
    (object.view().namespace(), object.view().name())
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
    let why = if !is_dns_label(namespace) {
        format!("{namespace:?} cannot be the name of a namespace")
    } else if stored::is_ending(catalog, namespace) {
        format!("the namespace {namespace} is being deleted: wait until it is gone")
    } else if stored::outline(catalog, namespace).is_some_and(|app| !app.app_view().is_composed()) {
        format!(
            "plain objects need the name {APP} for their Application, and another one in {namespace} has it: rename that one, or use another namespace"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::forbidden(why))
}

fn keep_annotations(keys: &[&str], old: Option<&Value>, object: &mut Value) {
    for &key in keys {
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
    defaults: &Defaults,
    mut spec: ApplicationSpec,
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
pub(super) fn about_object(cause: Cause) -> Cause {
    let (path, why) = (cause.field, cause.message);
    match path.strip_prefix("spec.source.manifests[0]") {
        Some(field) => Cause::new(field.strip_prefix('.').unwrap_or("metadata"), why),
        None => Cause::new(
            "spec",
            format!("does not suit {path} of the Application {APP}: {why}"),
        ),
    }
}

/// Gives a Pod the grace period of a cluster, which clients read without a check. A stored Pod
/// without one stays as it is, because another manifest would run again.
fn default_grace(old: Option<&Value>, pod: &mut Value) {
    const FIELD: &str = "terminationGracePeriodSeconds";
    if old.is_none_or(|old| !old["spec"][FIELD].is_null())
        && let Some(Value::Object(spec)) = pod.get_mut("spec")
    {
        spec.entry(FIELD).or_insert(30.into());
    }
}

/// Checks and completes a plain object.
pub(super) fn schema(catalog: &Catalog, write: &mut Write<'_>) -> Result<(), ApiError> {
    if write.class() == Class::Plain {
        check_not_derived(catalog, write.kind, write.object)?;
    }
    if write.old.is_none_or(account::is_implied) {
        check_namespace(catalog, write.namespace())?;
    }
    if write.is_job() && write.old.is_none() {
        krake_plain::shown::new_job(write.object);
    } else if write.old.is_none() && write.object.view().kind() == ("", "Pod") {
        krake_plain::shown::new_pod(write.object);
    } else if write.object.view().kind() == ("", "Service")
        && let Err(why) = krake_plain::shown::service(write.object)
    {
        write.refuse(vec![Cause::new("spec.selector", why)])?;
    }
    if write.class() == Class::Plain {
        krake_kube_kinds::admit(write.kind, write.old, write.object)?;
    }
    if write.class() == Class::Plain && write.kind.kind == "Pod" {
        default_grace(write.old, write.object);
    }
    keep_annotations(&OURS, write.old, write.object);
    if write.has_end() {
        keep_annotations(
            &[ARRAY, PART, PLACED, RUN_TIME, SITE, SITES],
            write.old,
            write.object,
        );
    }
    if write.is_job() {
        let is_part = krake_workload::jobs::parts::is_part(write.object);
        // The Job that its client has read may have had another site.
        if let Some(Value::Object(labels)) = write.object.pointer_mut("/metadata/labels") {
            labels.remove(SITE);
            // Lists leave out the Jobs with this label.
            labels.retain(|key, _| is_part || key != PART);
        }
    }
    Ok(())
}

/// The old and the new object, each as the only manifest of an Application with these settings.
pub(super) fn as_applications(settings: &ApplicationSpec, write: &Write<'_>) -> [Value; 2] {
    [write.old, Some(&*write.object)].map(|one| {
        let mut application = json!({"spec": settings});
        application["spec"]["source"]["manifests"] = Value::from_iter(one.cloned());
        application
    })
}

impl Write<'_> {
    pub(super) fn is_job(&self) -> bool {
        self.class() == Class::Plain && self.kind.kind == "Job"
    }

    /// Whether it is a plain object of a kind that runs once.
    pub(super) fn has_end(&self) -> bool {
        matches!(self.class(), Class::Plain | Class::Custom) && has_end(self.object)
    }
}

impl Checks {
    /// Notes in a new Job whether it must stay with its namespace.
    pub(super) fn note_job(&self, write: &mut Write<'_>) {
        let (catalog, seals) = (self.catalog(), &self.federation.seals);
        if !write.has_end() || write.old.is_some() {
            return;
        }
        let is_sealed = seals.holders(catalog, write.namespace()).is_some();
        let is_known = level::is_newest(catalog)
            || JobKind::of(write.object)
                .is_none_or(|kind| write.object["apiVersion"] == kind.api_version());
        if is_known && !is_lasting_pod(write.object) {
            let sealed = is_sealed.then(|| Placed::Stays(Tie::Sealed, String::new()));
            sealed
                .unwrap_or_else(|| choice::first(write.object))
                .note(write.object);
            // An adoption applies the result of a dry run to a Job that has another selector.
            if write.is_job() && !is_sealed && write.mode == super::Mode::Store {
                krake_plain::reflect::show_selector(write.object);
            }
        }
    }

    /// Checks a plain object as a manifest of its Application.
    pub(super) fn plain_contents(&self, write: &Write<'_>) -> Result<(), ApiError> {
        let (federation, catalog) = (&self.federation, self.catalog());
        let settings = stored::settings(catalog, write.namespace());
        let [before, after] = &as_applications(&settings, write);
        let mut faults = contents::new_faults(before, after);
        faults.extend(jobs::new_fault(before, after));
        let mut causes = conflicts(
            federation,
            &self.defaults,
            settings,
            write.old,
            write.object,
        );
        causes.extend(faults.into_iter().map(about_object));
        causes.extend(jobs::wrong_constraint(federation, write.old, write.object));
        write.refuse(causes)?;
        match write.old.is_none() && resource(write.kind) == "secrets" {
            true => self.release(write.object),
            false => Ok(()),
        }
    }
}

/// Warnings about a plain object that was written.
pub fn warnings(federation: &Federation, object: &Value) -> Vec<Cause> {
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

/// Keeps the composer's manifests in the Application of plain objects, and other Applications away
/// from the names of plain objects.
pub(crate) fn application(
    catalog: &Catalog,
    old: Option<&Value>,
    object: &mut Value,
) -> Result<(), Cause> {
    let (namespace, name) = names(object);
    let refuse = |field: &str, why: String| Err(Cause::new(field, why));
    if old.is_some_and(|old| old.app_view().is_composed() != object.app_view().is_composed()) {
        let why = "cannot be added or removed: create another Application";
        return refuse("spec.source.namespace", why.to_owned());
    }
    if let Some(job) = AppKey::new(namespace, name).job().filter(|_| old.is_some()) {
        let why = format!(
            "follows {} and the policy of the Application {APP}: change one of these",
            title_of(&job)
        );
        return match old.is_some_and(|old| old["spec"] == object["spec"]) {
            true => Ok(()),
            false => refuse("spec", why),
        };
    }
    if object.app_view().is_composed() {
        let (given, kept) = (
            object.manifests(),
            old.map_or(&[][..], |old| old.manifests()),
        );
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
        // A node may have created it a moment before. Flux would take that manager for drift.
        if let Some(Value::Array(managers)) = object.pointer_mut("/metadata/managedFields") {
            managers.retain(|one| one["manager"] != BEFORE_FIRST_APPLY);
        }
        return Ok(());
    }
    if old.is_none() && name == APP && stored::example(catalog, namespace).is_some() {
        let why = "is the name of the Application that runs this namespace's plain objects: use another one";
        return refuse("metadata.name", why.to_owned());
    }
    if old.is_some_and(|old| old.manifests() == object.manifests()) {
        return Ok(());
    }
    let group = catalog.group_of(&app_of(namespace));
    let taken = derived::manifests(object).find(|(kind, name, _)| {
        let key = records::object_key(kind.plural, namespace, name);
        catalog.get(group, &key).is_some()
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
    let (namespace, name) = names(application);
    let is_needed = application.app_view().is_composed() && !application.view().is_deleted();
    if let Some(job) = AppKey::new(namespace, name).job().filter(|_| is_needed) {
        let (kind, job) = JobKind::split(&job);
        return Err(ApiError::forbidden(format!(
            "this Application runs a plain {}, and goes with it: kubectl delete {} {job} -n {namespace}",
            kind.name(),
            kind.name().to_lowercase()
        )));
    }
    match is_needed
        .then(|| stored::example(catalog, namespace))
        .flatten()
    {
        Some(example) => Err(ApiError::forbidden(format!(
            "the Application {APP} runs the plain objects of {namespace}, such as {example}: delete those, or the namespace. To drop only its policy, leave nothing but `source` in its spec"
        ))),
        None => Ok(()),
    }
}
