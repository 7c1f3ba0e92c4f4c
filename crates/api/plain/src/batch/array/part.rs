//! The plain Job that runs some indexes of an array.

use krake_model::Viewed as _;
use krake_model::keys::{PART, PREEMPTIBLE, PRIORITY, REQUIRE, SITE, SITES};
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::{JobEnd, JobView};
use krake_workload::shipped::has_ended;
use serde_json::{Value, json};

use super::{finished, is_stopped, status};
use crate::batch::Placed;
use crate::reflect::{annotate, is_invalid};
use crate::shown::JOB_NAMES;

/// The fields that count for the array as a whole.
const OF_ARRAY: [&str; 5] = [
    "activeDeadlineSeconds",
    "maxFailedIndexes",
    "successPolicy",
    "suspend",
    "ttlSecondsAfterFinished",
];
/// The annotations that follow those of the array.
const INHERITED: [&str; 3] = [PREEMPTIBLE, PRIORITY, REQUIRE];
/// How the labels and annotations begin that a new part does not copy from its array.
const NOT_COPIED: [&str; 2] = ["krake.dev/", "kubectl.kubernetes.io/"];
/// The letters of an array's UID in the names of its parts. They keep these from users' names.
const TAG_LETTERS: usize = 4;
/// The letters with which the UID of a part begins like that of its array.
const UID_LETTERS: usize = 24;

/// What the UIDs of an array and its parts have in common.
pub fn uid_prefix(uid: &str) -> &str {
    uid.get(..UID_LETTERS).unwrap_or(uid)
}

/// Whether the host names of all pods of all parts are DNS labels. An index may need several parts.
pub(super) fn has_short_name(job: &Value) -> bool {
    let digits = Indexes::all(job).len().to_string().len();
    job.view().name().len() + 1 + TAG_LETTERS + (digits + 1) + 1 + digits <= 63
}

/// A new part with these indexes, and so many pods at once.
pub(super) fn new(job: &Value, number: u64, own: &Indexes, pods: u64) -> Value {
    let (array, mut spec) = (job.view(), job["spec"].clone());
    let uid = format!("{}{number:012x}", uid_prefix(array.uid()));
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|key, _| !OF_ARRAY.contains(&&**key));
    }
    let labels = &mut spec["template"]["metadata"]["labels"];
    labels[PART] = uid.as_str().into();
    for key in JOB_NAMES
        .into_iter()
        .filter(|_| job["spec"]["manualSelector"] != true)
    {
        labels[key] = array.name().into();
    }
    // The cluster would give the pods the name of the part.
    (spec["manualSelector"], spec["selector"]) = (true.into(), json!({"matchLabels": {PART: uid}}));
    (spec["parallelism"], spec["suspend"]) = (pods.into(), false.into());
    let others = &Indexes::all(job) - own;
    let mut part = json!({"apiVersion": job["apiVersion"], "kind": job["kind"], "spec": spec,
        // It keeps the array's age in the queues.
        "metadata": {"creationTimestamp": job["metadata"]["creationTimestamp"], "generation": 1,
            "name": format!("{}-{:.TAG_LETTERS$}{number}", array.name(), array.uid()),
            "namespace": array.namespace(), "uid": uid,
            "labels": {PART: uid}, "annotations": {PART: own.to_string()}},
        "status": {"completedIndexes": others.to_string(), "succeeded": others.len()}});
    // The policies of a site may ask for these.
    for field in ["labels", "annotations"] {
        let all = job["metadata"][field].as_object().into_iter().flatten();
        for (key, value) in all.filter(|(key, _)| !NOT_COPIED.iter().any(|it| key.starts_with(it)))
        {
            part["metadata"][field][key] = value.clone();
        }
    }
    inherit(&mut part, job);
    Placed::Alone.note(&mut part);
    part
}

fn inherit(part: &mut Value, job: &Value) {
    for key in INHERITED {
        annotate(part, key, job.view().annotation(key).map(str::to_owned));
    }
}

/// A stored part, and what its Application says.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    object: &'a Value,
    pub(super) own: Indexes,
    /// Whether it has a site.
    pub is_placed: bool,
    /// Whether no site can run it.
    pub is_barred: bool,
    /// Whether its site is lost, and it does not fail over.
    pub waits_for_site: bool,
}

impl<'a> Part<'a> {
    /// Reads a stored Job. `None` unless it is a part of this array.
    pub fn of(object: &'a Value, array: &Value) -> Option<Self> {
        let own = object.view().annotation(PART)?;
        (uid_prefix(object.view().uid()) == uid_prefix(array.view().uid())).then(|| Self {
            object,
            own: Indexes::read(own),
            is_placed: false,
            is_barred: false,
            waits_for_site: false,
        })
    }

    /// Its name.
    pub fn name(&self) -> &'a str {
        self.object.view().name()
    }

    pub(super) fn number(&self) -> &'a str {
        self.object.view().uid()
    }

    pub(super) fn site(&self) -> Option<&'a str> {
        self.object.view().annotation(SITE)
    }

    /// The sites that keep pods of it.
    pub(super) fn sites(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let earlier = self.object.view().annotation(SITES).into_iter();
        earlier.flat_map(|all| all.split(',')).chain(self.site())
    }

    /// A number in its status.
    pub(super) fn count(&self, field: &str) -> u64 {
        self.object["status"][field].as_u64().unwrap_or(0)
    }

    pub(super) fn is_over(&self) -> bool {
        // Its indexes must not wait for its site when they may run again.
        let is_stopped = self.is_suspended() && (!self.is_placed || is_stopped(self.object));
        has_ended(self.object) || self.object.view().is_deleted() || is_stopped
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.object["spec"]["suspend"] == true
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_barred || is_invalid(self.object)
    }

    /// Those of its own indexes that have succeeded.
    pub(super) fn completed(&self) -> Indexes {
        match JobView::job(self.object).and_then(JobView::end) {
            Some(JobEnd::Succeeded) => self.own.clone(),
            _ => &finished(self.object)[0] & &self.own,
        }
    }

    /// Those that have failed permanently.
    pub(super) fn failed(&self) -> Indexes {
        &finished(self.object)[1] & &self.own
    }

    /// Its condition `Failed`, if that ends the array too. One without a reason was lost with its
    /// site, so the indexes run again.
    pub(super) fn fatal(&self) -> Option<&'a Value> {
        let mut all = self.object.view().conditions().iter();
        let failed = all.find(|one| one["type"] == "Failed" && one["status"] == "True")?;
        let reason = failed["reason"].as_str();
        reason
            .is_some_and(|it| it != status::FAILED_INDEXES)
            .then_some(failed)
    }

    /// Its pods at once, unless it is suspended.
    fn width(&self) -> u64 {
        self.object["spec"]["parallelism"]
            .as_u64()
            .unwrap_or(1)
            .max(1)
    }

    /// The pods that it can use.
    pub(super) fn pods(&self) -> u64 {
        let left = self.own.len() - (&self.completed() | &self.failed()).len();
        self.width().min(left)
    }

    /// The milliseconds for which each of its indexes has run, if it has succeeded.
    pub(super) fn millis_of_index(&self) -> Option<u64> {
        let [start, end] = ["startTime", "completionTime"].map(|at| status::time(self.object, at));
        let rounds = self.own.len().div_ceil(self.width());
        // These times have whole seconds.
        end?.millis_since(start?).max(1000).checked_div(rounds)
    }

    /// The same part with at most so many pods and the array's annotations, if that is a change.
    pub(super) fn following(&self, job: &Value, pods: u64, is_suspended: bool) -> Option<Value> {
        let mut part = self.object.clone();
        inherit(&mut part, job);
        // A part whose indexes have all ended needs no pod to end itself.
        if is_suspended || pods == 0 && self.pods() > 0 {
            part["spec"]["suspend"] = true.into();
        }
        if (1..self.pods()).contains(&pods) {
            part["spec"]["parallelism"] = pods.into();
        }
        if part["spec"] != self.object["spec"] {
            crate::raise_generation(&mut part);
        }
        (part != *self.object).then_some(part)
    }
}
