//! The Application of a Job that is placed by itself.

use std::collections::BTreeMap;

use krake_model::AppView;
use krake_model::Viewed as _;
use krake_model::keys::OFFER;
use krake_model::keys::{GENERATION, JOB_LABEL, REFUSED, START_NOW};
use krake_model::plain::app_of_job;
use krake_workload::jobs::peers::selects;
use krake_workload::jobs::{JobKind, JobSettings};
use krake_workload::shipped::manifest_of;
use krake_workload::{list, title};
use serde_json::{Value, json};

use super::{array, uses};
use crate::bundle;

/// The fields of a policy that are about several sites or about volumes.
const NOT_INHERITED: [(&str, &[&str]); 3] = [
    (
        "/placement",
        &["sites", "replicas", "spread", "volumes", "jobs"],
    ),
    ("/placement/pin", &["volumes"]),
    ("/migration", &["data", "maxDowntime", "copyAfterStop"]),
];

/// What the Applications of a namespace's Jobs have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inheritance {
    /// The spec of the namespace's Application, without its source.
    spec: Value,
    /// Whether that Application says that no Job waits for a better hour.
    starts_now: bool,
    /// The site of its Services, if it has some and runs.
    pub home: Option<String>,
    /// The site of that Application, if it runs.
    pub site: Option<String>,
    /// The sites at which the Services that Jobs may call resolve, unless that is all sites.
    pub resolving: Option<Vec<String>>,
}

/// The site of an Application's active copy, and whether that site answers.
pub fn active_site(application: &Value) -> Option<(&str, bool)> {
    let active = application.app_view().active().next()?;
    Some((active.site(), !active.is_silent()))
}

impl Inheritance {
    /// Reads the Application of the namespace, which may be null.
    pub fn of(application: &Value) -> Self {
        let mut spec = json!({});
        for key in ["placement", "migration", "failover"] {
            if let Some(part) = application["spec"].get(key) {
                spec[key] = part.clone();
            }
        }
        for (pointer, fields) in NOT_INHERITED {
            if let Some(Value::Object(part)) = spec.pointer_mut(pointer) {
                part.retain(|key, _| !fields.contains(&key.as_str()));
            }
        }
        // The namespace got this mode after the Job was created. Without a failover, the Job does
        // not run twice either.
        if AppView::of_spec(&spec).is_exclusive() {
            spec["failover"]["mode"] = "never".into();
        }
        let has_services = application
            .manifests()
            .iter()
            .any(|one| one["kind"] == "Service");
        let home = active_site(application).filter(|_| has_services);
        Self {
            spec,
            starts_now: application.view().is_marked(START_NOW),
            home: home.map(|(site, _)| site.to_owned()),
            site: active_site(application).map(|(site, _)| site.to_owned()),
            resolving: None,
        }
    }

    /// Whether a Job starts again after the loss of its site.
    pub fn fails_over(&self) -> bool {
        self.spec["failover"]["mode"] != "never"
    }

    /// Whether no Job waits for a better hour.
    pub const fn starts_now(&self) -> bool {
        self.starts_now
    }

    /// The spec of a Job's Application, without its source.
    pub fn spec(&self, job: &Value, old: Option<&Value>) -> Value {
        let mut spec = self.spec.clone();
        let mut put_first = |field: &str, first: String| {
            let others = list(&spec["placement"], field)
                .iter()
                .filter(|one| **one != first);
            let others = Vec::from_iter(others.cloned());
            spec["placement"][field] = [vec![first.into()], others].concat().into();
        };
        // A Pod keeps the preference for its peers that it got at first.
        let first = old.and_then(|old| old["spec"]["placement"]["home"][0].as_str());
        let first = first.or(self.site.as_deref().filter(|_| old.is_none()));
        if let Some(home) = self
            .home
            .as_deref()
            .or(first.filter(|_| JobKind::Pod.is(job)))
        {
            put_first("home", home.to_owned());
        }
        for constraint in JobSettings::of(job).require() {
            put_first("require", constraint.to_owned());
        }
        if let Some(sites) = &self.resolving {
            // A change in the Services is no reason to start a running Job again.
            let running = old.and_then(active_site).filter(|(_, answers)| *answers);
            let own = running
                .map(|(site, _)| site.to_owned())
                .filter(|own| !sites.contains(own));
            let sites = Vec::from_iter(sites.iter().cloned().chain(own));
            put_first("require", format!("site in ({})", sites.join(", ")));
        }
        // Neither is a move of the namespace.
        if let Some(old) = old.filter(|old| active_site(old).is_some_and(|(_, answers)| answers)) {
            match old["spec"]["placement"].get("pin") {
                Some(pin) => spec["placement"]["pin"] = pin.clone(),
                None => drop(
                    spec.get_mut("placement")
                        .and_then(|it| it.as_object_mut()?.remove("pin")),
                ),
            }
        }
        spec
    }
}

/// The objects of a namespace that Jobs may share, by `Kind/name`, as manifests.
#[derive(Debug, Default)]
pub struct Shared(BTreeMap<String, Value>);

/// An object that is refused somewhere may suit the site of this Job.
fn unrefused(object: &Value) -> Value {
    let mut manifest = manifest_of(object);
    if let Some(all) = manifest["metadata"]["annotations"].as_object_mut() {
        all.remove(REFUSED);
    }
    manifest
}

impl Shared {
    /// Takes stored objects with their revisions. A site that gets an object with several Jobs keeps
    /// the version with the highest revision.
    pub fn new<'a>(objects: impl IntoIterator<Item = (&'a Value, u64)>) -> Self {
        let sent = objects.into_iter().filter(|(one, _)| bundle::is_sent(one));
        let manifest = |(object, revision): (&Value, u64)| {
            let mut manifest = unrefused(object);
            manifest["metadata"]["annotations"][GENERATION] = revision.to_string().into();
            if object["kind"] == "Service" {
                // Several sites may have it, and each only for its own pods.
                manifest["metadata"]["annotations"][OFFER] = "false".into();
            }
            (title(object), manifest)
        };
        Self(sent.map(manifest).collect())
    }

    /// What a Job uses, the Services that select it, and the NetworkPolicies that came after it.
    fn of<'a>(&'a self, job: &'a Value) -> impl Iterator<Item = &'a Value> {
        let used = uses::of(job, |name| self.0.get(name));
        let all = self.0.iter();
        all.filter(move |(name, one)| {
            used.contains_key(*name) || one["kind"] == "NetworkPolicy" || selects(one, job)
        })
        .map(|(_, one)| one)
    }
}

/// The Application that a Job should have. `old` is the one that it has. A new one lacks its UID and
/// its finalizer.
pub fn application(
    job: &Value,
    old: Option<&Value>,
    (inherited, shared): (&Inheritance, &Shared),
) -> Value {
    let metadata = &job["metadata"];
    let text = |field: &str| metadata[field].as_str().unwrap_or_default();
    let kind = JobKind::of(job).unwrap_or(JobKind::Job);
    let app = app_of_job(text("namespace"), &kind.label(text("name")));
    // Its age in the queues and its window begin with the Job.
    let mut new = old.cloned().unwrap_or_else(|| {
        json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": app.name, "namespace": app.namespace, "generation": 0,
                "labels": {JOB_LABEL: "true"}, "creationTimestamp": metadata["creationTimestamp"]}})
    });
    let mut spec = inherited.spec(job, old);
    let mut own = unrefused(job);
    if array::is_stopping(job) {
        own["spec"]["suspend"] = true.into();
    }
    let manifests = Vec::from_iter(shared.of(job).cloned().chain([own]));
    spec["source"] = json!({"namespace": {}, "manifests": manifests});
    if spec != new["spec"] {
        new["spec"] = spec;
        crate::raise_generation(&mut new);
    }
    if inherited.starts_now {
        new["metadata"]["annotations"][START_NOW] = "true".into();
    }
    new
}
