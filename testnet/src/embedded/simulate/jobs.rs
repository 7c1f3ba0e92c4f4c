//! `Job`: runs pods until enough of them have succeeded.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::super::object::{
    Key, annotation, is_dying, is_true, name, namespace, next_condition, number, text, uid,
};
use super::super::view::View;
use super::pods::RUN_FOR_ANNOTATION;
use super::sets::{counts, create, pod_key};
use super::{Clock, Outcome, Write, pod_of, pods, with_status};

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
    let (succeeded, failed) = (count("Succeeded"), count("Failed"));
    let active: Vec<&&Arc<Value>> = pods
        .iter()
        .filter(|pod| !is_dying(pod) && !pods::is_finished(pod))
        .collect();
    let parallel = number(job, "/spec/parallelism").unwrap_or(1).max(0);
    let left = match number(job, "/spec/completions") {
        Some(wanted) => wanted - succeeded,
        // Without `completions`, no pod starts after the first success, and the others finish.
        None if succeeded > 0 => active.len() as i64,
        None => i64::MAX,
    };
    let limit = number(job, "/spec/backoffLimit").unwrap_or(6);
    let suspended = job["spec"]["suspend"].as_bool() == Some(true);
    let done = left <= 0;
    let broken = failed > limit;
    let deadline = deadline(job, clock).filter(|_| !suspended);
    let late = deadline.is_some_and(|deadline| clock.now >= deadline);
    let mut writes = Vec::new();
    let running = if done || broken || late || suspended {
        writes.extend(active.iter().map(|pod| Write::delete(&pod_key(pod), pod)));
        0
    } else {
        let target = parallel.min(left);
        let surplus = active.iter().skip(usize::try_from(target).unwrap_or(0));
        writes.extend(surplus.map(|pod| Write::delete(&pod_key(pod), pod)));
        let missing = (target - active.len() as i64).max(0);
        if view.is_open(namespace(job)) {
            let pod = new_pod(job);
            writes.extend((0..missing).filter_map(|_| create(view, job, pod.clone())));
        }
        active.len() as i64
    };
    let ready = active.iter().filter(|pod| is_true(pod, "Ready")).count() as i64;
    let mut status = counts(&[
        ("active", running),
        ("ready", ready.min(running)),
        ("succeeded", succeeded),
        ("failed", failed),
    ]);
    let started = text(job, "/status/startTime");
    if !suspended {
        status["startTime"] = if started.is_empty() {
            &clock.text
        } else {
            started
        }
        .into();
    }
    let condition = |kind: &str, reason: &str, message: &str| {
        json!([next_condition(
            job,
            kind,
            true,
            reason,
            message,
            &clock.text
        )])
    };
    if done {
        status["completionTime"] = clock.text.clone().into();
        status["conditions"] = condition(
            "Complete",
            "CompletionsReached",
            "Reached expected number of succeeded pods",
        );
    } else if broken {
        status["conditions"] = condition(
            "Failed",
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        );
    } else if late {
        let message = "Job was active longer than specified deadline";
        status["conditions"] = condition("Failed", "DeadlineExceeded", message);
    } else if suspended {
        status["conditions"] = condition("Suspended", "JobSuspended", "Job suspended");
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

fn new_pod(job: &Value) -> Value {
    let template = job.pointer("/spec/template").cloned().unwrap_or_default();
    let labels = [
        ("batch.kubernetes.io/job-name", name(job)),
        ("batch.kubernetes.io/controller-uid", uid(job)),
        ("job-name", name(job)),
    ];
    let mut pod = pod_of(job, &template, &labels);
    pod["metadata"]["generateName"] = format!("{}-", name(job)).into();
    if let Some(time) =
        annotation(&template, RUN_FOR_ANNOTATION).or(annotation(job, RUN_FOR_ANNOTATION))
    {
        pod["metadata"]["annotations"][RUN_FOR_ANNOTATION] = time.into();
    }
    pod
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
    use super::super::pods::FAIL_ANNOTATION;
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
}
