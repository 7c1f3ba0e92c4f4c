//! `Job`: runs pods until enough of them have succeeded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::skipping::Finished;
use serde_json::{Value, json};

use super::super::object::{
    Key, annotation, is_dying, is_true, list, name, namespace, next_condition, number, text, uid,
};
use super::super::view::View;
use super::pods::{FAIL_ANNOTATION, RUN_FOR_ANNOTATION};
use super::sets::{counts, create, pod_key};
use super::{Clock, Outcome, Write, pod_of, pods, with_status};

/// Annotation with the indexes whose pods fail.
const FAIL_INDEXES_ANNOTATION: &str = "testnet.krake.dev/fail-indexes";
/// The label and the annotation with a pod's index.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

fn index_of(pod: &Value) -> Option<u64> {
    annotation(pod, INDEX)?.parse().ok()
}

fn set_of(indexes: impl Iterator<Item = u64>) -> Indexes {
    indexes.map(|index| index..index + 1).collect()
}

/// The indexes that get no further pod: those of the status, and those that the pods add.
fn finished(job: &Value, pods: &[&Arc<Value>]) -> Finished {
    let in_phase = |phase: &'static str| {
        let pods = pods
            .iter()
            .filter(move |pod| pod["status"]["phase"] == phase);
        pods.filter_map(|pod| index_of(pod))
    };
    let mut failures = BTreeMap::<u64, u64>::new();
    in_phase("Failed").for_each(|index| *failures.entry(index).or_default() += 1);
    let limit = job["spec"]["backoffLimitPerIndex"].as_u64();
    failures.retain(|_, count| limit.is_some_and(|limit| *count > limit));
    let of_pods = Finished {
        completed: set_of(in_phase("Succeeded")),
        failed: set_of(failures.into_keys()),
    };
    of_pods.with(job)
}

/// Whether these indexes meet a rule of the Job's `successPolicy`.
fn meets_policy(job: &Value, completed: &Indexes) -> bool {
    list(job, "/spec/successPolicy/rules").iter().any(|rule| {
        let named = rule.get("succeededIndexes");
        let named = named.map_or_else(|| Indexes::all(job), Indexes::of);
        (&named & completed).len() >= rule["succeededCount"].as_u64().unwrap_or(named.len())
    })
}

/// The condition that ends a Job now, with its reason and its message.
fn end_of(
    job: &Value,
    finished: &Finished,
    (left, failed, is_late): (i64, i64, bool),
) -> Option<[&'static str; 3]> {
    let per_index = number(job, "/spec/backoffLimitPerIndex");
    let limit = number(job, "/spec/backoffLimit").unwrap_or(per_index.map_or(6, |_| i64::MAX));
    let most = job["spec"]["maxFailedIndexes"].as_u64().unwrap_or(u64::MAX);
    Some(
        if left <= 0 && finished.failed.is_empty() && !meets_policy(job, &finished.completed) {
            [
                "Complete",
                "CompletionsReached",
                "Reached expected number of succeeded pods",
            ]
        } else if failed > limit {
            [
                "Failed",
                "BackoffLimitExceeded",
                "Job has reached the specified backoff limit",
            ]
        } else if is_late {
            [
                "Failed",
                "DeadlineExceeded",
                "Job was active longer than specified deadline",
            ]
        } else if finished.failed.len() > most {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            ["Failed", "MaxFailedIndexesExceeded", message]
        } else if left <= 0 && !finished.failed.is_empty() {
            ["Failed", "FailedIndexes", "Job has failed indexes"]
        } else if meets_policy(job, &finished.completed) {
            ["Complete", "SuccessPolicy", "Matched rules"]
        } else {
            return None;
        },
    )
}

/// One step of a `Job`.
pub(crate) fn step(view: &View, key: &Key, job: &Arc<Value>, clock: &Clock) -> Outcome {
    if is_true(job, "Complete") || is_true(job, "Failed") {
        return expire(key, job, clock);
    }
    let pods = view.controlled(job, "pods");
    let count = |phase: &str| {
        pods.iter()
            .filter(|pod| text(pod, "/status/phase") == phase)
            .count() as i64
    };
    let (is_indexed, finished) = (
        job["spec"]["completionMode"] == "Indexed",
        finished(job, &pods),
    );
    let succeeded = match is_indexed {
        true => finished.completed.len() as i64,
        false => count("Succeeded"),
    };
    let open = pods.iter().copied().filter(|pod| !pods::is_finished(pod));
    let (dying, mut active): (Vec<_>, Vec<_>) = open.partition(|pod| is_dying(pod));
    let left = match number(job, "/spec/completions") {
        Some(wanted) => wanted - succeeded - finished.failed.len() as i64,
        // Without `completions`, no pod starts after the first success, and the others finish.
        None if succeeded > 0 => active.len() as i64,
        None => i64::MAX,
    };
    let suspended = job["spec"]["suspend"].as_bool() == Some(true);
    let deadline = deadline(job, clock).filter(|_| !suspended);
    let late = deadline.is_some_and(|deadline| clock.now >= deadline);
    let end = end_of(job, &finished, (left, count("Failed"), late));
    let target = match end.is_some() || suspended {
        true => 0,
        false => number(job, "/spec/parallelism").unwrap_or(1).min(left),
    };
    let target = usize::try_from(target).unwrap_or(0);
    let unfinished = &(&Indexes::all(job) - &finished.completed) - &finished.failed;
    let is_needless = |pod: &mut &Arc<Value>| {
        is_indexed && index_of(pod).is_none_or(|index| !unfinished.contains(index))
    };
    let mut surplus = Vec::from_iter(active.extract_if(.., is_needless));
    surplus.extend(active.drain(target.min(active.len())..));
    let mut writes = Vec::from_iter(surplus.iter().map(|pod| Write::delete(&pod_key(pod), pod)));
    if view.is_open(namespace(job)) {
        let free = &unfinished - &set_of(active.iter().filter_map(|pod| index_of(pod)));
        let mut free = free.iter();
        let new = (active.len()..target).map(|_| new_pod(job, free.next()));
        writes.extend(new.filter_map(|pod| create(view, job, pod)));
    }
    let ready = active.iter().filter(|pod| is_true(pod, "Ready")).count();
    let terminating = end.map_or(dying.len() + surplus.len(), |_| 0);
    let mut status = counts(&[
        ("active", active.len() as i64),
        ("ready", ready as i64),
        ("terminating", terminating as i64),
        ("succeeded", succeeded),
        ("failed", count("Failed")),
    ]);
    finished.write(&mut status);
    let started = text(job, "/status/startTime");
    if !suspended {
        status["startTime"] = if started.is_empty() {
            &clock.text
        } else {
            started
        }
        .into();
    }
    let suspension = suspended.then_some(["Suspended", "JobSuspended", "Job suspended"]);
    if let Some([kind, reason, message]) = end.or(suspension) {
        let condition = next_condition(job, kind, true, reason, message, &clock.text);
        status["conditions"] = json!([condition]);
        if kind == "Complete" {
            status["completionTime"] = clock.text.clone().into();
        }
    }
    let mut outcome = with_status(key, job, status);
    outcome.writes.extend(writes);
    outcome.wake = deadline;
    outcome
}

/// The time at which a Job that has started fails, if it has `activeDeadlineSeconds`.
fn deadline(job: &Value, clock: &Clock) -> Option<jiff::Timestamp> {
    let seconds = u64::try_from(number(job, "/spec/activeDeadlineSeconds")?).ok()?;
    let started = text(job, "/status/startTime").parse().ok()?;
    Some(clock.after(started, Duration::from_secs(seconds)))
}

fn new_pod(job: &Value, index: Option<u64>) -> Value {
    let template = job.pointer("/spec/template").cloned().unwrap_or_default();
    let labels = [
        ("batch.kubernetes.io/job-name", name(job)),
        ("batch.kubernetes.io/controller-uid", uid(job)),
        ("job-name", name(job)),
    ];
    let is_manual = job["spec"]["manualSelector"] == true;
    let mut pod = pod_of(job, &template, if is_manual { &[] } else { &labels });
    pod["metadata"]["generateName"] = format!("{}-", name(job)).into();
    if let Some(time) =
        annotation(&template, RUN_FOR_ANNOTATION).or(annotation(job, RUN_FOR_ANNOTATION))
    {
        pod["metadata"]["annotations"][RUN_FOR_ANNOTATION] = time.into();
    }
    if let Some(index) = index {
        give_index(&mut pod, job, index);
    }
    pod
}

fn give_index(pod: &mut Value, job: &Value, index: u64) {
    let failing =
        annotation(pod, FAIL_INDEXES_ANNOTATION).or(annotation(job, FAIL_INDEXES_ANNOTATION));
    if Indexes::read(failing.unwrap_or_default()).contains(index) {
        pod["metadata"]["annotations"][FAIL_ANNOTATION] = "Error".into();
    }
    let host = format!("{}-{index}", name(job));
    pod["metadata"]["generateName"] = format!("{host}-").into();
    pod["spec"]["hostname"] = host.into();
    for part in ["labels", "annotations"] {
        pod["metadata"][part][INDEX] = index.to_string().into();
    }
    let variable = json!({"name": "JOB_COMPLETION_INDEX", "valueFrom":
        {"fieldRef": {"apiVersion": "v1", "fieldPath": format!("metadata.labels['{INDEX}']")}}});
    for part in ["/spec/initContainers", "/spec/containers"] {
        let containers = pod.pointer_mut(part).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let env = list(container, "/env");
            if env.iter().all(|own| own["name"] != variable["name"]) {
                container["env"] = [env, std::slice::from_ref(&variable)].concat().into();
            }
        }
    }
}

/// Deletes a finished job after its TTL.
fn expire(key: &Key, job: &Arc<Value>, clock: &Clock) -> Outcome {
    let Some(seconds) = number(job, "/spec/ttlSecondsAfterFinished") else {
        return Outcome::default();
    };
    let finished = ["Complete", "Failed"]
        .into_iter()
        .find_map(|kind| super::super::object::condition(job, kind))
        .and_then(|condition| text(condition, "/lastTransitionTime").parse().ok())
        .unwrap_or(clock.now);
    let over = clock.after(
        finished,
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0)),
    );
    if clock.now >= over {
        return Outcome::write(Write::delete(key, job));
    }
    let mut outcome = Outcome::default();
    outcome.wake_at(over);
    outcome
}

#[cfg(test)]
mod tests {
    use super::super::tests::{World, template};
    use super::*;

    fn job(annotations: Value, more: Value) -> Value {
        let mut template = template("job", annotations, "100m");
        template["spec"]["restartPolicy"] = "Never".into();
        let mut spec = json!({"template": template, "backoffLimit": 2});
        for (key, value) in more.as_object().unwrap() {
            spec[key] = value.clone();
        }
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "job", "namespace": "default"}, "spec": spec})
    }

    #[test]
    fn a_job_completes_with_as_many_pods_as_it_wants() {
        let mut world = World::new("8", 20);
        let key = world.create(
            "batch",
            "jobs",
            job(json!({}), json!({"completions": 3, "parallelism": 2})),
        );
        world.run(Duration::from_secs(10), &mut |world| {
            let running = world
                .pods()
                .iter()
                .filter(|pod| !pods::is_finished(pod))
                .count();
            assert!(running <= 2);
        });
        let job = world.object(&key);
        assert!(is_true(job, "Complete"), "{job}");
        assert_eq!(job["status"]["succeeded"], 3);
    }

    #[test]
    fn a_job_that_fails_too_often_says_so() {
        let mut world = World::new("8", 20);
        let key = world.create(
            "batch",
            "jobs",
            job(json!({FAIL_ANNOTATION: "Error"}), json!({})),
        );
        world.run_quietly();
        let job = world.object(&key);
        assert!(is_true(job, "Failed"), "{job}");
        assert_eq!(job["status"]["failed"], 3);
    }

    #[test]
    fn a_finished_job_goes_after_its_time() {
        let mut world = World::new("8", 20);
        let key = world.create(
            "batch",
            "jobs",
            job(json!({}), json!({"ttlSecondsAfterFinished": 5})),
        );
        world.run(Duration::from_secs(2), &mut |_| {});
        assert!(is_true(world.object(&key), "Complete"));
        world.run_quietly();
        assert!(world.view.get(&key).is_none());
    }

    /// Runs a Job with pods of 20 s in a cluster for three pods. Returns the seconds until its
    /// end, the most pods that ran at once, and the reason of its end.
    fn timed(annotations: Value, more: Value) -> String {
        let mut world = World::new("300m", 20);
        let mut job = job(annotations, more);
        job["metadata"]["annotations"][RUN_FOR_ANNOTATION] = "20s".into();
        let (key, start, mut most) = (world.create("batch", "jobs", job), world.now, 0);
        world.run(Duration::from_secs(600), &mut |world| {
            most = most.max(world.ready_pods());
        });
        assert_eq!(world.view.used("t-1").cpu_millis, 0);
        let reason = text(world.object(&key), "/status/conditions/0/reason");
        let seconds = world.now.duration_since(start).as_secs();
        format!("{seconds}s {most} {reason}")
    }

    #[test]
    fn pods_run_for_their_time_and_then_free_their_capacity() {
        let with = |more| timed(json!({}), more);
        assert_eq!(with(json!({})), "20s 1 CompletionsReached");
        assert_eq!(
            with(json!({"completions": 5, "parallelism": 2})),
            "60s 2 CompletionsReached"
        );
        assert_eq!(with(json!({"parallelism": 4})), "40s 3 CompletionsReached");
        assert_eq!(
            with(json!({"activeDeadlineSeconds": 7})),
            "7s 1 DeadlineExceeded"
        );
    }

    #[test]
    fn a_template_overrides_the_run_time_and_can_fail_after_it() {
        let annotations = json!({RUN_FOR_ANNOTATION: "5s", FAIL_ANNOTATION: "Error"});
        assert_eq!(timed(annotations, json!({})), "15s 1 BackoffLimitExceeded");
    }

    #[test]
    fn a_suspended_job_has_no_pods_and_a_resumed_one_tells_when_each_ran() {
        let mut world = World::new("100m", 20);
        let spec = json!({"parallelism": 2, "completions": 2, "suspend": true});
        let key = world.create(
            "batch",
            "jobs",
            job(json!({RUN_FOR_ANNOTATION: "20s"}), spec),
        );
        world.run_quietly();
        assert!(world.pods().is_empty() && is_true(world.object(&key), "Suspended"));
        world.edit(&key, |job| job["spec"]["suspend"] = false.into());
        let resumed = world.now.as_second();
        world.run(Duration::from_secs(600), &mut |_| {});
        let mut times = Vec::from_iter(world.pods().iter().map(|pod| {
            let ended = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
            ["/startedAt", "/finishedAt"].map(|at| {
                text(ended, at)
                    .parse::<jiff::Timestamp>()
                    .unwrap()
                    .as_second()
                    - resumed
            })
        }));
        times.sort_unstable();
        assert_eq!(times, [[0, 20], [20, 40]]);
    }

    /// Runs six indexes, of which the status has some from the start. Returns the reason of the end,
    /// the completed indexes, the failed ones, and the index of each pod.
    fn indexed(skipped: &str, failing: &str, mut more: Value) -> String {
        let mut world = World::new("8", 20);
        (more["completionMode"], more["completions"]) = ("Indexed".into(), 6.into());
        (more["suspend"], more["backoffLimit"]) = (true.into(), 4.into());
        let job = job(json!({FAIL_INDEXES_ANNOTATION: failing}), more);
        let key = world.create("batch", "jobs", job);
        world.edit(&key, |job| {
            job["status"]["completedIndexes"] = skipped.into()
        });
        world.run_quietly();
        world.edit(&key, |job| job["spec"]["suspend"] = false.into());
        world.run_quietly();
        let mut pods = Vec::from_iter(world.pods().iter().map(|pod| {
            let index = index_of(pod).unwrap();
            assert!(name(pod).starts_with(&format!("job-{index}-")), "{pod}");
            index
        }));
        pods.sort_unstable();
        let status = &world.object(&key)["status"];
        let [reason, completed, failed] = [
            "/conditions/0/reason",
            "/completedIndexes",
            "/failedIndexes",
        ]
        .map(|at| text(status, at));
        format!("{reason} {completed}/{failed} {pods:?}")
    }

    #[test]
    fn an_indexed_job_runs_the_indexes_that_its_status_lacks_until_a_policy_ends_it() {
        let policy = json!({"rules": [{"succeededIndexes": "1-4", "succeededCount": 2}]});
        let runs = [
            indexed("0,2-4", "", json!({"parallelism": 4})),
            indexed("", "1", json!({})),
            indexed("4", "1,3", json!({"backoffLimitPerIndex": 1})),
            indexed(
                "",
                "1,3",
                json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 1}),
            ),
            indexed("", "", json!({"successPolicy": policy})),
        ];
        let expected = [
            "CompletionsReached 0-5/ [1, 5]",
            "BackoffLimitExceeded 0/ [0, 1, 1, 1, 1, 1]",
            "FailedIndexes 0,2,4,5/1,3 [0, 1, 1, 2, 3, 3, 5]",
            "MaxFailedIndexesExceeded 0,2/1,3 [0, 1, 2, 3]",
            "SuccessPolicy 0-2/ [0, 1, 2]",
        ];
        assert_eq!(runs, expected);
    }
}
