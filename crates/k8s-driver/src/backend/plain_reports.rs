//! What the driver observes of plain objects.

use std::time::Instant;

use krake_driver::Observed;
use krake_model::Viewed as _;
use krake_model::assignment::ObjectReport;
use krake_workload::custom::qualified;
use krake_workload::list;
use krake_workload::shipped::origin;
use serde_json::{Map, Value, json};

use super::jobs::schedules::inherited;
use super::plain::Setback;
use super::sharing::is_borrowed;
use super::{Inner, Known};
use crate::ledger::ObjectRef;
use crate::readiness::Health;

/// The largest status that is reported whole, in bytes.
const STATUS_BYTES_MAX: usize = 16 * 1024;
/// The longest refusal, in bytes. A cluster may quote a whole object in it.
const REFUSAL_BYTES_MAX: usize = 1024;

/// What a site reports about the objects of one kind, beside their status.
struct Reported {
    /// Whether the kind's controller says which generation it has seen.
    has_observed_generation: bool,
    /// The fields of the spec that the cluster may set.
    assigned: &'static [&'static str],
}

/// What is reported for a kind of plain objects. A test requires an answer for each kind.
fn reported(kind: &str) -> Option<Reported> {
    let (has_observed_generation, assigned): (_, &[_]) = match kind {
        "Deployment" | "StatefulSet" => (true, &["replicas"]),
        "DaemonSet" | "PodDisruptionBudget" => (true, &[]),
        "Service" => (false, &["clusterIP", "clusterIPs"]),
        "PersistentVolumeClaim" => (false, &["volumeName"]),
        "ConfigMap"
        | "CronJob"
        | "HorizontalPodAutoscaler"
        | "Ingress"
        | "Job"
        | "NetworkPolicy"
        | "Pod"
        | "Secret"
        | "ServiceAccount" => (false, &[]),
        _ => return None,
    };
    Some(Reported {
        has_observed_generation,
        assigned,
    })
}

/// The values that a spec has for these fields.
fn assigned(kind: &str, keys: &[&str], spec: &Value) -> Value {
    if keys.is_empty() {
        return Value::Null;
    }
    let field = |key: &&str| Some(((*key).to_owned(), spec.get(key)?.clone()));
    let mut fields: Map<String, Value> = keys.iter().filter_map(field).collect();
    if kind == "Service" {
        fields.insert("ports".to_owned(), json!(list(spec, "ports")));
    }
    fields.into()
}

fn report_of(kind: &str, found: &Value) -> Option<ObjectReport> {
    let (uid, generation) = origin(found)?;
    let mut status = found["status"].clone();
    let is_large = status.to_string().len() > STATUS_BYTES_MAX;
    if let Some(fields) = status.as_object_mut() {
        // Metrics change all the time, and do not belong in the catalog.
        fields.remove("currentMetrics");
        if inherited(found).is_some_and(|schedule| !schedule.has_run) {
            fields.remove("lastScheduleTime");
        }
        fields.retain(|key, value| {
            !is_large || key == "conditions" || value.to_string().len() < REFUSAL_BYTES_MAX
        });
    }
    let reported = reported(kind);
    let mut seen = status["observedGeneration"].as_i64();
    if reported.is_none() {
        // An operator may say it only in a condition, or not at all.
        let mut conditions = list(&status, "conditions").iter();
        let ready = conditions.find(|condition| condition["type"] == "Ready");
        seen = seen.or(ready.and_then(|ready| ready["observedGeneration"].as_i64()));
    }
    let reported = reported.unwrap_or(Reported {
        has_observed_generation: seen.is_some(),
        assigned: &[],
    });
    Some(ObjectReport {
        uid: uid.to_owned(),
        generation,
        is_behind: reported.has_observed_generation && seen < found.view().generation(),
        spec: assigned(kind, reported.assigned, &found["spec"]),
        status,
        refusal: None,
    })
}

impl Known {
    /// Whether an object counts for the state of the copy. A plain one does not while it is being
    /// removed, or while it is left out as refused and no earlier version `exists`. One that a Job
    /// only uses counts until it is applied.
    pub(super) fn counts(&self, object: &ObjectRef, exists: bool) -> bool {
        if is_borrowed(&self.ledger.app, object) {
            return self
                .plain
                .as_ref()
                .is_some_and(|plain| plain.setbacks.contains_key(object));
        }
        self.plain.as_ref().is_none_or(|plain| {
            let is_left_out = plain.setbacks.get(object).is_some_and(Setback::is_left_out);
            !plain.going.contains(object) && (exists || !is_left_out)
        })
    }

    /// The health of a plain object that is not applied or has ended. A failed Job is its user's
    /// concern, and no reason to move the others.
    pub(super) fn plain_health(&self, object: &ObjectRef) -> Option<Health> {
        let setback = self.plain.as_ref()?.setbacks.get(object);
        match setback.filter(|setback| !setback.is_left_out()) {
            Some(setback) => Some(Health::waiting(&setback.error.message)),
            None => self.ledger.has_failed(object).then(Health::done),
        }
    }
}

impl Inner {
    /// Adds the plain objects to the observation of their application.
    pub(super) fn observe_plain(&self, known: &Known, observed: &mut Observed) {
        let ledger = &known.ledger;
        let kind = |object: &ObjectRef| qualified(&object.api_version, &object.kind);
        let title = |object: &ObjectRef| format!("{}/{}", kind(object), object.name);
        let find = |object: &ObjectRef| self.cache.get(ledger.uid, object, &ledger.namespace);
        let reports = ledger.objects.iter().filter_map(|object| {
            let found = find(object)?;
            Some((title(object), report_of(&kind(object), &found)?))
        });
        observed.objects = reports.collect();
        let Some(plain) = &known.plain else {
            return;
        };
        for (object, setback) in plain.setbacks.iter().filter(|(_, one)| one.is_refusal()) {
            let report = observed.objects.entry(title(object)).or_default();
            if report.uid != setback.uid {
                *report = ObjectReport::default();
                report.uid.clone_from(&setback.uid);
            }
            let why = &setback.error.message;
            let why = &why[..why.floor_char_boundary(REFUSAL_BYTES_MAX)];
            report.refusal = Some(why.to_owned());
            observed.message.get_or_insert_with(|| why.to_owned());
        }

        let failed = ledger.failed.iter().map(|(_, digest)| digest.clone());
        observed.completed.extend(failed);
        observed.continues |= plain.due.is_some_and(|due| due <= Instant::now())
            || plain.going.iter().any(|object| find(object).is_none());
    }
}

#[cfg(test)]
mod tests {
    use krake_model::plain::KINDS;

    use super::*;

    #[test]
    fn every_plain_kind_says_what_its_site_reports() {
        for kind in KINDS
            .iter()
            .filter(|kind| kind.is_written && kind.kind != krake_model::plain::TEMPLATE)
        {
            let name = kind.kind;
            assert!(reported(name).is_some(), "add {name} to `reported`");
        }
    }
}
