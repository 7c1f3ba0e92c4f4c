//! Brings what sites report back into the plain objects of a namespace.
//!
//! [`reflect`] does what the controllers of a cluster do for their objects: it makes the status,
//! shows the values that a site has assigned, keeps the history of rollouts, and lets deleted
//! objects go. It never raises a generation, and a second call changes nothing.

mod assigned;
mod attempts;
mod budgets;
mod copies;
#[cfg(test)]
mod custom_tests;
mod deletion;
mod ends;
mod ingresses;
mod invalid;
mod jobs;
mod refusals;
mod rollouts;
mod status;
#[cfg(test)]
mod tests;
mod warnings;

use krake_model::command::Action;
use krake_model::condition::EventReason;
use krake_model::decision::Candidate;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::custom;
use krake_workload::shipped::has_ended;
use serde_json::Value;

use crate::batch::Placed;

pub use self::assigned::show_selector;
pub use self::attempts::{is_overdue, keep_deadline};
pub use self::copies::{SiteCopy, Standing};
pub use self::ends::NODE_LOST;
pub use self::invalid::is_invalid;
pub use self::rollouts::HASH;
pub(crate) use self::rollouts::revision_of;
pub(crate) use self::status::put_condition;
pub use self::warnings::Warning;

/// What is known of a namespace.
#[derive(Clone, Copy, Debug, Default)]
pub struct Namespace<'a> {
    /// Its plain objects, as they are stored.
    pub objects: &'a [Value],
    /// The manifests of their Application.
    pub manifests: &'a [Value],
    /// The entries of its `spec.expose`.
    pub exposed: &'a [Value],
    /// Its public names.
    pub addresses: &'a [String],
    /// The copies of that Application.
    pub copies: &'a [SiteCopy<'a>],
    /// The sites, if the owner has found none for these manifests.
    pub unsuitable: &'a [Candidate],
    /// For the kinds of refused custom objects, as `group/version/Kind`: each site that serves one.
    pub serving: &'a [(String, String)],
    /// Whether each site runs all Jobs.
    pub repeats_jobs: bool,
    /// The digests of the Jobs and Pods whose end the owner has recorded.
    pub ended: &'a [String],
    /// The sites in the owner's decision about these manifests.
    pub candidates: &'a [Candidate],
    /// The digests of the Jobs that have failed.
    pub failed: &'a [String],
}

/// The command that explains the placement of a plain object's namespace.
fn why_command(object: &Value) -> String {
    let namespace = object.view().try_namespace();
    let app = krake_model::AppKey::new(namespace.unwrap_or("NAMESPACE"), krake_model::plain::APP);
    app.command(Action::Why)
}

/// The changes to the objects of a namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Objects to write. New ones have no UID yet.
    pub written: Vec<Value>,
    /// Objects to remove.
    pub removed: Vec<Value>,
    /// The refusals and preemptions that have just happened.
    pub events: Vec<Warning>,
    /// All problems that only an event shows, also those that were returned before.
    pub warnings: Vec<Warning>,
    /// When something is due without another report.
    pub again: Option<Timestamp>,
}

/// Compares the stored plain objects of a namespace with their copies.
pub fn reflect(namespace: Namespace<'_>, now: Timestamp) -> Changes {
    let (objects, copies) = (namespace.objects, namespace.copies);
    let mut changes = Changes {
        warnings: warnings::of(namespace),
        ..Changes::default()
    };
    let (derived, own): (Vec<&Value>, Vec<&Value>) = objects
        .iter()
        .partition(|object| matches!(kind(object), "ReplicaSet" | "ControllerRevision"));
    let is_of = |one: &Value, owner: &Value| one.view().is_owned_by(owner);
    for &stored in &own {
        let mut object = stored.clone();
        if deletion::release(&mut object, namespace) {
            changes.removed.push(object);
            continue;
        }
        // The status of an array comes from its parts.
        let is_split = Placed::of(stored) == Some(Placed::Split);
        if let Some(seen) = copies::seen(stored, copies).filter(|_| !is_split) {
            assigned::show(&mut object, &seen, objects);
            status::show(&mut object, &seen, now);
            if kind(stored) == "Ingress" {
                ingresses::show(&mut object, &seen, namespace);
            }
            ends::show(&mut object, stored, &seen, namespace, now);
            if kind(stored) == "Job" {
                jobs::show_absent(&mut object, &seen, now);
            }
            if kind(stored) == "Job" || Placed::of(stored).is_some() {
                jobs::show_site(&mut object, stored, namespace);
                invalid::fail(&mut object, namespace, now);
            }
            let refusal = refusals::show(&mut object, namespace, now);
            let preemption = jobs::preemption(stored, &object, namespace);
            for (reason, message) in [
                (EventReason::Refused, refusal),
                (EventReason::Preempted, preemption),
            ] {
                changes.events.extend(message.map(|message| Warning {
                    object: object.clone(),
                    reason,
                    message,
                }));
            }
        }
        if kind(stored) == "Job" {
            attempts::keep_indexes(&mut object, stored, namespace);
            attempts::note_site(&mut object);
            let due = keep_deadline(&mut object, now);
            changes.again = changes.again.into_iter().chain(due).min();
        }
        if kind(stored) == "PodDisruptionBudget" && copies.is_empty() {
            budgets::show_without_pods(&mut object, now);
        }
        let history = derived.iter().copied().filter(|one| is_of(one, stored));
        rollouts::keep(&mut object, history.collect(), &mut changes);
        let end = deletion::end_of_life(&object);
        if end.is_some_and(|end| end <= now) && has_ended(stored) {
            changes.removed.push(object);
            continue;
        }
        let again = end.into_iter().chain(refusals::next_look(&object, now));
        changes.again = changes.again.into_iter().chain(again).min();
        if object != *stored {
            changes.written.push(object);
        }
    }
    let orphans = derived
        .into_iter()
        .filter(|one| !own.iter().any(|owner| is_of(one, owner)));
    changes.removed.extend(orphans.cloned());
    changes
}

/// What [`kind`] calls all custom kinds. One of them may have the name of a built-in kind.
const CUSTOM: &str = "custom";

fn kind(object: &Value) -> &str {
    match custom::group_of(object) {
        Some(_) => CUSTOM,
        None => object["kind"].as_str().unwrap_or_default(),
    }
}

/// Sets or removes an annotation.
pub fn annotate(object: &mut Value, key: &str, text: Option<String>) {
    let metadata = &mut object["metadata"];
    if let Some(text) = text {
        metadata["annotations"][key] = text.into();
    } else if let Some(Value::Object(all)) = metadata.get_mut("annotations")
        && all.remove(key).is_some()
        && all.is_empty()
    {
        remove(metadata, "annotations");
    }
}

fn remove(object: &mut Value, key: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(key);
    }
}
