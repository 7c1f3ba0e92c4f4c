//! Decides when an object is ready, from its status alone.
//!
//! The rules are those of kstatus (`sigs.k8s.io/cli-utils`), which Flux, Argo CD and `kpt` use.
//! They differ where a copy of an application would be removed too early, or where waiting is
//! useless:
//!
//! | what | kstatus | here |
//! |---|---|---|
//! | a Job that runs | ready | not ready, but it counts as working |
//! | a Pod that failed | ready | broken |
//! | a claim without a volume | not ready | ready: its first pod says what is missing |
//! | a paused Deployment | not ready | ready, if enough pods of any version are available |

use krake_model::Viewed as _;
use krake_workload::jobs::{JobEnd, JobKind, JobView};
use serde_json::Value;

use crate::{kubevirt, openshift};

/// The health of an object, according to its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) ready: u32,
    pub(crate) wanted: u32,
    /// Whether waiting will not make the object ready.
    pub(crate) broken: bool,
    /// Whether the cluster refuses to create its pods, because of a quota or a policy.
    pub(crate) refused: bool,
    pub(crate) message: Option<String>,
}

impl Health {
    pub(crate) const fn done() -> Self {
        Self {
            ready: 1,
            wanted: 1,
            broken: false,
            refused: false,
            message: None,
        }
    }

    pub(crate) fn waiting(message: impl Into<String>) -> Self {
        Self {
            ready: 0,
            wanted: 1,
            broken: false,
            refused: false,
            message: Some(message.into()),
        }
    }

    pub(crate) const fn is_ready(&self) -> bool {
        self.ready >= self.wanted && self.message.is_none()
    }
}

fn number(object: &Value, pointer: &str) -> Option<u64> {
    object.pointer(pointer).and_then(Value::as_u64)
}

fn status_of<'a>(condition: &'a Value, field: &str) -> &'a str {
    condition.get(field).and_then(Value::as_str).unwrap_or("")
}

/// Whether objects of a kind run to completion, and not again.
pub(crate) fn runs_once(api: &str, kind: &str) -> bool {
    JobKind::named(api, kind).is_some_and(|kind| kind != JobKind::CronJob)
}

/// Whether a pod has completed. One with `restartPolicy: Always` never completes: it was only
/// stopped, such as by a drain.
fn has_succeeded(pod: &Value) -> bool {
    let policy = pod["spec"]["restartPolicy"].as_str();
    let phase = pod["status"]["phase"].as_str();
    let is_to_end = policy.is_some_and(|policy| policy != "Always");
    phase == Some("Succeeded") && is_to_end
}

/// Whether the controller of a kind reports refused pods only in events.
pub(crate) fn tells_in_events(api: &str, kind: &str) -> bool {
    matches!(
        (api, kind),
        ("apps/v1", "StatefulSet" | "DaemonSet") | ("batch/v1", "Job")
    )
}

/// Whether an object of such a kind should have pods and has none.
pub(crate) fn lacks_pods(kind: &str, object: &Value) -> bool {
    let has = |pointer| number(object, pointer).is_some_and(|pods| pods > 0);
    match kind {
        "StatefulSet" => wanted_replicas(object) > 0 && !has("/status/replicas"),
        "DaemonSet" => {
            has("/status/desiredNumberScheduled") && !has("/status/currentNumberScheduled")
        }
        _ => {
            let is_over = JobEnd::in_status(&object["status"]).is_some()
                || object
                    .view()
                    .condition("Suspended")
                    .is_some_and(|c| status_of(c, "status") == "True");
            !is_over && number(object, "/spec/parallelism") != Some(0) && !has("/status/active")
        }
    }
}

/// How an object that runs once has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// It has completed.
    Good,
    /// It has failed, and the cluster removes it.
    Bad,
}

/// How an object that runs once has ended, if it must not run again after it is removed.
pub(crate) fn end_of(object: &Value) -> Option<End> {
    let of_operator = JobView::of(object).filter(|job| job.kind.is_custom());
    let end = of_operator.map_or_else(|| JobEnd::in_status(&object["status"]), JobView::end);
    if end == Some(JobEnd::Succeeded) || has_succeeded(object) {
        return Some(End::Good);
    }
    let ttl = of_operator
        .and_then(JobView::ttl_field)
        .unwrap_or("/spec/ttlSecondsAfterFinished");
    let goes = object.pointer(ttl).is_some();
    (goes && end.is_some()).then_some(End::Bad)
}

/// Judges the health of an object. `api` is its `apiVersion`.
pub(crate) fn judge(api: &str, kind: &str, object: &Value) -> Health {
    let has_run = runs_once(api, kind) && end_of(object) == Some(End::Good);
    if is_going(object) && !has_run {
        return Health::waiting("it is being deleted");
    }
    if let Some(health) = told(object) {
        return health;
    }
    if let Some(view) =
        JobView::at_site(api, kind, object).filter(|job| job.kind != JobKind::CronJob)
    {
        return job(view);
    }
    let group = api.split_once('/').map_or("", |(group, _)| group);
    match (group, kind) {
        ("apps", "Deployment") => deployment(object),
        ("apps", "StatefulSet") => stateful_set(object),
        ("apps", "ReplicaSet") | ("", "ReplicationController") => {
            let (ready, wanted) = (up(object), wanted_replicas(object));
            let current = observed(object) && total_replicas(object) <= wanted;
            unless_refused(object, counted(ready, wanted, current, "pods"))
        }
        ("apps", "DaemonSet") => daemon_set(object),

        ("", "Pod") => pod(object),
        ("", "PersistentVolumeClaim") => {
            match object["status"]["phase"].as_str() {
                Some("Bound") => Health::done(),
                // The claim waits for its first pod, whose status says the rest.
                Some("Pending") | None => Health::done(),
                Some(phase) => Health::waiting(format!("the claim is {phase}")),
            }
        }
        ("apiextensions.k8s.io", "CustomResourceDefinition") => definition(object),
        ("kubevirt.io", "VirtualMachine") => kubevirt::health(object),
        (openshift::ROUTES, "Route") => openshift::health(object),
        _ => custom(object),
    }
}

/// Whether the object is being deleted. It still exists because it waits for its pods or a
/// finalizer.
fn is_going(object: &Value) -> bool {
    object.view().is_deleted()
}

/// What the two conditions say that controllers of all kinds may use, such as those of Flux.
fn told(object: &Value) -> Option<Health> {
    let holds = |kind| {
        object
            .view()
            .condition(kind)
            .filter(|found| status_of(found, "status") == "True")
    };
    if let Some(stalled) = holds("Stalled") {
        return Some(Health {
            broken: true,
            ..Health::waiting(message_of(stalled, "its controller cannot continue"))
        });
    }
    let reconciling = holds("Reconciling")?;
    let message = message_of(reconciling, "its controller is working on it");
    Some(Health::waiting(message))
}

fn message_of<'a>(condition: &'a Value, otherwise: &'a str) -> &'a str {
    match status_of(condition, "message") {
        "" => otherwise,
        message => message,
    }
}

fn definition(object: &Value) -> Health {
    let says = |kind: &str, status: &str| {
        object
            .view()
            .condition(kind)
            .filter(|found| status_of(found, "status") == status)
    };
    if let Some(refused) = says("NamesAccepted", "False") {
        let why = message_of(refused, "the cluster does not accept its names");
        return Health {
            broken: true,
            ..Health::waiting(why)
        };
    }
    match says("Established", "True") {
        Some(_) => Health::done(),
        None => Health::waiting("the definition is not established yet"),
    }
}

fn observed(object: &Value) -> bool {
    object["status"]["observedGeneration"].as_i64().unwrap_or(0)
        >= object.view().generation().unwrap_or(0)
}

fn counted(ready: u64, wanted: u64, current: bool, what: &str) -> Health {
    let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    let complete = current && ready >= wanted;
    Health {
        ready: small(ready.min(wanted)),
        wanted: small(wanted),
        broken: false,
        refused: false,
        message: (!complete).then(|| {
            if ready >= wanted {
                "the newest version is being rolled out".to_owned()
            } else {
                format!("{ready} of {wanted} {what} are ready")
            }
        }),
    }
}

fn deployment(object: &Value) -> Health {
    let wanted = number(object, "/spec/replicas").unwrap_or(1);
    let updated = number(object, "/status/updatedReplicas").unwrap_or(0);
    let total = total_replicas(object);
    let available = number(object, "/status/availableReplicas").unwrap_or(0);
    if object.pointer("/spec/paused") == Some(&Value::Bool(true)) {
        // Its user has stopped the rollout, and nothing more comes.
        let mut health = counted(available, wanted, observed(object), "pods");
        if total == 0 && wanted > 0 {
            let why = "it is paused and has no pods; `kubectl rollout resume` creates them";
            health.message = Some(why.to_owned());
        }
        return unless_refused(object, health);
    }
    let current = observed(object) && updated >= wanted && total <= wanted.min(updated);
    let mut health = counted(available, wanted, current, "pods");
    if let Some(progressing) = object.view().condition("Progressing")
        && status_of(progressing, "reason") == "ProgressDeadlineExceeded"
    {
        health.broken = true;
        health.message = Some(status_of(progressing, "message").to_owned());
    }
    unless_refused(object, health)
}

/// Adds the controller's message if the cluster refuses more pods.
fn unless_refused(object: &Value, mut health: Health) -> Health {
    if let Some(failure) = object.view().condition("ReplicaFailure")
        && status_of(failure, "status") == "True"
    {
        health.refused = true;
        health.message = Some(status_of(failure, "message").to_owned());
    }
    health
}

fn wanted_replicas(object: &Value) -> u64 {
    number(object, "/spec/replicas").unwrap_or(1)
}

/// The number of pods that exist, of all versions.
fn total_replicas(object: &Value) -> u64 {
    number(object, "/status/replicas").unwrap_or(0)
}

/// The number of pods that have been ready for `minReadySeconds`.
fn up(object: &Value) -> u64 {
    let waits = number(object, "/spec/minReadySeconds").is_some_and(|seconds| seconds > 0);
    let pods = match waits {
        true => "/status/availableReplicas",
        false => "/status/readyReplicas",
    };
    number(object, pods).unwrap_or(0)
}

/// The number of pods that an object should have. `None` for kinds that nothing scales.
pub(crate) fn replicas(api: &str, kind: &str, object: &Value) -> Option<u32> {
    if (api, kind) == ("apps/v1", "DaemonSet") {
        return number(object, "/status/desiredNumberScheduled")?
            .try_into()
            .ok();
    }
    let kinds = ["Deployment", "StatefulSet", "ReplicaSet"];
    let is_scaled = api == "apps/v1" && kinds.contains(&kind);
    is_scaled.then(|| u32::try_from(wanted_replicas(object)).unwrap_or(u32::MAX))
}

/// Whether pods get the newest version only when they are deleted by hand.
fn updates_on_delete(object: &Value) -> bool {
    let strategy = object.pointer("/spec/updateStrategy/type");
    strategy.and_then(Value::as_str) == Some("OnDelete")
}

fn stateful_set(object: &Value) -> Health {
    let wanted = wanted_replicas(object);
    // Pods with a number below the partition keep the previous version.
    let partition = number(object, "/spec/updateStrategy/rollingUpdate/partition").unwrap_or(0);
    let to_update = wanted.saturating_sub(partition);
    let updated = number(object, "/status/updatedReplicas").unwrap_or(0);
    let is_updated = updates_on_delete(object) || updated >= to_update;
    let current = observed(object) && is_updated && total_replicas(object) <= wanted;
    counted(up(object), wanted, current, "pods")
}

fn daemon_set(object: &Value) -> Health {
    let wanted = number(object, "/status/desiredNumberScheduled").unwrap_or(0);
    let ready = number(object, "/status/numberAvailable").unwrap_or(0);
    let updated = number(object, "/status/updatedNumberScheduled").unwrap_or(0);
    let is_updated = updates_on_delete(object) || updated >= wanted;
    counted(ready, wanted, observed(object) && is_updated, "pods")
}

fn job(job: JobView<'_>) -> Health {
    if let Some(JobEnd::Failed(why)) = job.end() {
        return Health {
            broken: true,
            ..Health::waiting(format!("the job failed: {}", why.unwrap_or_default()))
        };
    }
    if job.suspension().is_some() {
        if job.is_queued() {
            return Health::waiting("the job waits in the queue of the site's Kueue");
        }
        // It has no pods, and gets none until its user wants them.
        return Health {
            ready: 0,
            wanted: 0,
            ..Health::done()
        };
    }
    match job.end() {
        Some(_) => Health::done(),
        None => Health {
            // A running job is not complete, but it counts as working.
            ready: u32::from(job.is_at_work()),
            ..Health::waiting("the job has not completed yet")
        },
    }
}

fn pod(object: &Value) -> Health {
    let phase = object["status"]["phase"].as_str().unwrap_or("Pending");
    let ready = object
        .view()
        .condition("Ready")
        .is_some_and(|c| status_of(c, "status") == "True");
    match phase {
        "Succeeded" if has_succeeded(object) => Health::done(),
        "Failed" => Health {
            broken: true,
            ..Health::waiting("the pod failed")
        },
        _ if ready => Health::done(),
        "Running" if is_crashing(object) => Health {
            broken: true,
            ..Health::waiting("a container of the pod crashes again and again")
        },
        other => Health::waiting(format!("the pod is {other}, not ready")),
    }
}

fn is_crashing(pod: &Value) -> bool {
    let containers = pod.pointer("/status/containerStatuses");
    let mut containers = containers.and_then(Value::as_array).into_iter().flatten();
    containers.any(|one| {
        let why = one["state"]["waiting"]["reason"].as_str();
        why == Some("CrashLoopBackOff")
    })
}

/// Judges all other kinds.
///
/// An object is ready when it exists, unless its controller has not seen its newest version, or
/// says otherwise in a `Ready` condition. Without that condition, `status.phase` may say "not yet".
fn custom(object: &Value) -> Health {
    let ready = object.view().condition("Ready");
    let generation = object.view().generation().unwrap_or(0);
    let told = [object.get("status"), ready].into_iter().flatten();
    let mut seen = told.filter_map(|told| told["observedGeneration"].as_i64());
    if seen.any(|seen| seen < generation) {
        return Health::waiting("its controller has not seen the newest version yet");
    }
    match ready {
        Some(ready) if status_of(ready, "status") != "True" => {
            Health::waiting(message_of(ready, "it is not ready yet"))
        }
        Some(_) => Health::done(),
        None => match object["status"]["phase"]
            .as_str()
            .filter(|phase| is_not_yet(phase))
        {
            Some(phase) => Health::waiting(format!("its phase is {phase}")),
            None => Health::done(),
        },
    }
}

/// Whether a word of a phase says that the object does not work. Operators invent their phases, so
/// an unknown one counts as ready.
fn is_not_yet(phase: &str) -> bool {
    const STEMS: [&str; 22] = [
        "bootstrap",
        "creating",
        "deploying",
        "error",
        "fail",
        "init",
        "installing",
        "not",
        "pending",
        "preparing",
        "progress",
        "provisioning",
        "reconciling",
        "recovering",
        "restoring",
        "setting",
        "starting",
        "unhealthy",
        "unready",
        "updating",
        "upgrading",
        "waiting",
    ];
    let phase = phase.to_lowercase();
    let mut words = phase.split(|letter: char| !letter.is_alphabetic());
    let is_done = |word: &str| word.starts_with("initiali") && word.ends_with("ed");
    words.any(|word| !is_done(word) && STEMS.iter().any(|stem| word.starts_with(stem)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deployment_is_ready_when_the_newest_version_is_available() {
        let mut object = json!({"metadata": {"generation": 2}, "spec": {"replicas": 2}, "status": {
            "observedGeneration": 1, "replicas": 2, "updatedReplicas": 2, "availableReplicas": 2}});
        assert!(!judge("apps/v1", "Deployment", &object).is_ready());
        object["status"]["observedGeneration"] = json!(2);
        assert!(judge("apps/v1", "Deployment", &object).is_ready());
        object["status"]["availableReplicas"] = json!(1);
        let health = judge("apps/v1", "Deployment", &object);
        assert_eq!((health.ready, health.wanted), (1, 2));
        object["status"]["conditions"] = json!([{"type": "Progressing", "reason": "ProgressDeadlineExceeded", "message": "too late"}]);
        assert!(judge("apps/v1", "Deployment", &object).broken);
        object["status"]["conditions"] =
            json!([{"type": "ReplicaFailure", "status": "True", "message": "exceeded quota"}]);
        for kind in ["Deployment", "ReplicaSet"] {
            assert!(judge("apps/v1", kind, &object).refused, "{kind}");
        }
    }

    #[test]
    fn an_object_lacks_pods_while_it_wants_some_and_has_none() {
        let condition = |kind: &str| json!({"conditions": [{"type": kind, "status": "True"}]});
        let daemons = |wanted: u32, there: u32| json!({"desiredNumberScheduled": wanted, "currentNumberScheduled": there});
        let one = json!({});
        for (kind, spec, status, lacks) in [
            ("StatefulSet", &one, json!({"replicas": 0}), true),
            ("StatefulSet", &one, json!({"replicas": 1}), false),
            ("StatefulSet", &json!({"replicas": 0}), json!({}), false),
            ("DaemonSet", &one, daemons(3, 0), true),
            ("DaemonSet", &one, daemons(3, 1), false),
            ("DaemonSet", &one, daemons(0, 0), false),
            ("Job", &one, json!({"ready": 0}), true),
            ("Job", &one, json!({"active": 1}), false),
            ("Job", &one, condition("Complete"), false),
            ("Job", &one, condition("Suspended"), false),
            ("Job", &json!({"parallelism": 0}), json!({}), false),
        ] {
            let object = json!({"spec": spec, "status": status});
            assert_eq!(lacks_pods(kind, &object), lacks, "{kind} {object}");
        }
    }

    #[test]
    fn a_phase_that_says_not_yet_is_not_ready() {
        for (phases, is_ready) in [
            (
                ["Creating", "Setting up primary", "NotReady", "Failed"],
                false,
            ),
            (
                [
                    "Running",
                    "Cluster in healthy state",
                    "Initialized",
                    "Purple",
                ],
                true,
            ),
        ] {
            for phase in phases {
                let health = judge(
                    "example.org/v1",
                    "Database",
                    &json!({"status": {"phase": phase}}),
                );
                assert_eq!(health.is_ready(), is_ready, "{phase}");
            }
        }
    }

    #[test]
    fn what_has_no_status_is_ready_when_it_is_there() {
        assert!(judge("v1", "ConfigMap", &json!({})).is_ready());
        assert!(judge("example.org/v1", "Widget", &json!({})).is_ready());
        let waiting = json!({"status": {"conditions": [{"type": "Ready", "status": "False", "message": "soon"}]}});
        assert_eq!(
            judge("example.org/v1", "Widget", &waiting).message.unwrap(),
            "soon"
        );
    }

    #[test]
    fn what_a_controller_has_not_seen_is_not_ready() {
        for (status, is_ready) in [
            (json!({"observedGeneration": 1}), false),
            (json!({"observedGeneration": 2}), true),
            (
                json!({"conditions": [{"type": "Ready", "status": "True", "observedGeneration": 1}]}),
                false,
            ),
            (
                json!({"conditions": [{"type": "Ready", "status": "True"}]}),
                true,
            ),
        ] {
            let object = json!({"metadata": {"generation": 2}, "status": status});
            let health = judge("example.org/v1", "Widget", &object);
            assert_eq!(health.is_ready(), is_ready, "{object}");
        }
    }

    #[test]
    fn pods_that_are_not_to_be_updated_are_not_waited_for() {
        let status = |updated: u32| {
            json!({"observedGeneration": 2, "readyReplicas": 3, "updatedReplicas": updated,
                "desiredNumberScheduled": 3, "numberAvailable": 3, "updatedNumberScheduled": updated})
        };
        let in_part = json!({"rollingUpdate": {"partition": 2}});
        let by_hand = json!({"type": "OnDelete"});
        for (kind, strategy, updated, is_ready) in [
            ("StatefulSet", json!({}), 1, false),
            ("StatefulSet", in_part.clone(), 1, true),
            ("StatefulSet", in_part, 0, false),
            ("StatefulSet", by_hand.clone(), 0, true),
            ("DaemonSet", json!({}), 0, false),
            ("DaemonSet", by_hand, 0, true),
        ] {
            let object = json!({"metadata": {"generation": 2},
                "spec": {"replicas": 3, "updateStrategy": strategy}, "status": status(updated)});
            let health = judge("apps/v1", kind, &object);
            assert_eq!(health.is_ready(), is_ready, "{kind} {object}");
        }
    }

    /// Whether objects are ready, as kstatus says in its own tests.
    #[test]
    fn objects_are_ready_when_kstatus_says_so() {
        let counts = |spec: Value, status: Value| json!({"metadata": {"generation": 1}, "spec": spec, "status": status});
        let says = |kind: &str, status: &str| json!({"conditions": [{"type": kind, "status": status, "message": "why"}]});
        let two = json!({"replicas": 2});
        let sets = |total: u32, ready: u32| {
            json!({"observedGeneration": 1, "replicas": total, "readyReplicas": ready,
                "updatedReplicas": total, "availableReplicas": ready})
        };
        let daemons = |ready: u32, available: u32| {
            json!({"observedGeneration": 1, "desiredNumberScheduled": 2, "updatedNumberScheduled": 2,
                "numberReady": ready, "numberAvailable": available})
        };
        let slow = json!({"replicas": 2, "minReadySeconds": 30});
        let young = json!({"observedGeneration": 1, "replicas": 2, "readyReplicas": 2,
            "updatedReplicas": 2, "availableReplicas": 0});
        let paused = json!({"replicas": 2, "paused": true});
        let (apps, batch) = ("apps/v1", "batch/v1");
        for (api, kind, spec, status, is_ready) in [
            (apps, "Deployment", &two, sets(2, 2), true),
            (apps, "Deployment", &two, sets(2, 1), false),
            (apps, "Deployment", &two, sets(3, 3), false),
            (apps, "Deployment", &paused, sets(0, 0), false),
            (apps, "Deployment", &paused, sets(2, 2), true),
            (apps, "Deployment", &paused, sets(2, 1), false),
            (apps, "StatefulSet", &two, sets(2, 2), true),
            (apps, "StatefulSet", &two, sets(3, 3), false),
            (apps, "StatefulSet", &slow, young.clone(), false),
            (apps, "ReplicaSet", &slow, young, false),
            (apps, "DaemonSet", &json!({}), daemons(2, 2), true),
            (apps, "DaemonSet", &slow, daemons(2, 1), false),
            (batch, "Job", &json!({"suspend": true}), json!({}), true),
            (batch, "Job", &json!({}), json!({}), false),
            (batch, "Job", &json!({}), says("Complete", "True"), true),
            (apps, "Deployment", &two, says("Stalled", "True"), false),
            (
                "example.org/v1",
                "Release",
                &two,
                says("Stalled", "False"),
                true,
            ),
            (
                "example.org/v1",
                "Release",
                &two,
                says("Reconciling", "True"),
                false,
            ),
            (
                "apiextensions.k8s.io/v1",
                "CustomResourceDefinition",
                &two,
                says("Established", "True"),
                true,
            ),
            (
                "apiextensions.k8s.io/v1",
                "CustomResourceDefinition",
                &two,
                says("NamesAccepted", "False"),
                false,
            ),
        ] {
            let mut object = counts(spec.clone(), status);
            let health = judge(api, kind, &object);
            assert_eq!(health.is_ready(), is_ready, "{kind} {object}");
            let has_run = kind == "Job" && object["status"]["conditions"].is_array();
            object["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
            assert_eq!(judge(api, kind, &object).is_ready(), has_run, "{kind} goes");
        }
        for kind in ["Stalled", "NamesAccepted"] {
            let status = if kind == "Stalled" { "True" } else { "False" };
            let object = json!({"status": says(kind, status)});
            let health = judge(
                "apiextensions.k8s.io/v1",
                "CustomResourceDefinition",
                &object,
            );
            assert_eq!(
                (health.broken, health.message.as_deref()),
                (true, Some("why"))
            );
        }
        let crashing = json!({"status": {"phase": "Running",
            "containerStatuses": [{"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}});
        assert!(judge("v1", "Pod", &crashing).broken);
    }

    #[test]
    fn jobs_and_pods_can_fail() {
        let failed = json!({"status": {"conditions": [{"type": "Failed", "status": "True", "message": "no"}]}});
        assert!(judge("batch/v1", "Job", &failed).broken);
        // A user who deletes a failed job wants it to run again. A cluster that removes one does
        // not.
        assert_eq!(end_of(&failed), None);
        let mut goes = failed;
        goes["spec"] = json!({"ttlSecondsAfterFinished": 100});
        assert_eq!(end_of(&goes), Some(End::Bad));
        let runs = judge("batch/v1", "Job", &json!({"status": {"ready": 2}}));
        assert!(!runs.is_ready() && runs.ready == 1);
        assert!(judge("v1", "Pod", &json!({"status": {"phase": "Failed"}})).broken);
        assert!(!judge("v1", "Pod", &json!({})).is_ready());
        for (policy, end) in [("Always", None), ("Never", Some(End::Good))] {
            let pod = json!({"spec": {"restartPolicy": policy}, "status": {"phase": "Succeeded"}});
            assert_eq!(end_of(&pod), end);
            assert_eq!(judge("v1", "Pod", &pod).is_ready(), end.is_some());
        }
    }

    #[test]
    fn a_job_that_its_queue_has_not_admitted_is_not_done() {
        let queued = json!({"metadata": {"labels": {krake_workload::jobs::QUEUE_NAME: "lab"}}, "spec": {"suspend": true}});
        assert!(!judge("batch/v1", "Job", &queued).is_ready());
    }
}
