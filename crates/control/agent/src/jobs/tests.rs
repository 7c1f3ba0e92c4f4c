use std::sync::Arc;

use krake_model::application::CopyRole;
use krake_model::forecast::Forecast;
use krake_spec::outlook::Outlook;
use serde_json::{Value, json};

use super::*;
use crate::testing::{records, run, target};

const HOUR: i64 = 3_600_000;

fn hour(number: i64) -> Timestamp {
    Timestamp::from_millis(number * HOUR)
}

fn manifest(kind: &str, schedule: &str) -> Value {
    json!({"apiVersion": "batch/v1", "kind": kind, "spec": {"schedule": schedule},
        "metadata": {"name": "a", "annotations": {"krake.dev/finish-within": "12h"}}})
}

fn held(kind: &str) -> TimedJob {
    TimedJob {
        name: "a".to_owned(),
        component: format!("{kind}/a"),
        state: JobState::Waiting,
        created: hour(0),
        measured: None,
        is_paused: false,
        started: None,
    }
}

/// Plans at a site that gets cleaner with every hour. Returns the number of due Jobs, and all.
fn plan(manifest: Value, job: TimedJob, orders: &JobWindows, now: i64) -> (usize, Vec<JobStatus>) {
    plan_beside(false, (manifest, job), orders, now)
}

fn plan_beside(
    has_queue: bool,
    (manifest, job): (Value, TimedJob),
    orders: &JobWindows,
    now: i64,
) -> (usize, Vec<JobStatus>) {
    let mut outlook = Outlook::default();
    let forecast = Forecast {
        start: hour(now),
        hour_millis: HOUR as u32,
        values: (1..24).map(|at| 500.0 - 20.0 * at as f32).collect(),
        published: 23,
    };
    outlook.forecasts.insert("carbon".to_owned(), forecast);
    let site = SiteState {
        metrics: [("carbon".to_owned(), 500.0)].into(),
        outlook: Arc::new(outlook),
        ..SiteState::unreported(target())
    };
    let planner = Planner {
        assignment: &run(&records(CopyRole::Active, &[manifest]), None).assignment,
        orders,
        site: &site,
        weights: &[("carbon".to_owned(), 1.0)].into(),
        definitions: &Definitions::default(),
        has_queue,
        now: hour(now),
    };
    let (due, all) = planner.plan_all(&[job], |_| false, |_, _| true);
    (due.len(), all)
}

#[test]
fn a_run_ends_before_the_next_one_with_the_duration_of_the_last_ones() {
    let job = TimedJob {
        measured: Some(Duration::from_secs(3 * 3600)),
        ..held("CronJob")
    };
    let cron = manifest("CronJob", "0 */6 * * *");
    let (due, all) = plan(cron, job, &JobWindows::default(), 0);
    assert_eq!((due, all[0].deadline), (0, hour(6)));
    assert!((hour(2)..hour(3)).contains(&all[0].start), "{all:?}");
}

#[test]
fn a_job_starts_at_the_end_of_its_first_window_and_says_if_that_is_too_late() {
    let submission = Submission {
        digest: String::new(),
        at: hour(0),
        chosen: None,
    };
    let orders = JobWindows {
        submissions: [("a".to_owned(), submission)].into(),
        ..JobWindows::default()
    };
    for (now, expected) in [(10, (0, false)), (11, (1, false)), (12, (1, true))] {
        // The Job was created again at another site.
        let job = TimedJob {
            created: hour(now),
            ..held("Job")
        };
        let (due, all) = plan(manifest("Job", ""), job, &orders, now);
        assert_eq!((due, all[0].late), expected, "at {now}");
    }
}

#[test]
fn a_run_starts_at_its_users_word_or_without_a_window_but_not_while_suspended() {
    let (cron, usual) = (manifest("CronJob", "@daily"), JobWindows::default());
    let urged = JobWindows {
        start_now: "true".to_owned(),
        ..JobWindows::default()
    };
    let mut bare = cron.clone();
    bare["metadata"]["annotations"] = Value::Null;
    let mut suspended = manifest("Job", "");
    suspended["spec"]["suspend"] = true.into();
    assert_eq!(plan(suspended, held("Job"), &urged, 0).0, 0);
    for (manifest, orders, is_paused, expected) in [
        (&cron, &usual, false, 0),
        (&cron, &urged, false, 1),
        (&cron, &urged, true, 0),
        (&bare, &usual, false, 1),
        (&manifest("CronJob", "never"), &usual, false, 1),
    ] {
        let job = TimedJob {
            is_paused,
            ..held("CronJob")
        };
        let (due, all) = plan(manifest.clone(), job, orders, 0);
        assert_eq!(due, expected, "{manifest} {orders:?}");
        assert!(all.iter().all(|job| !job.late));
    }
}

#[test]
fn a_queue_or_its_user_keeps_a_resumable_job_from_pausing_and_ends_its_pause() {
    let mut manifest = manifest("Job", "");
    manifest["metadata"]["annotations"]["krake.dev/duration"] = "4h".into();
    manifest["metadata"]["annotations"]["krake.dev/resumable"] = "true".into();
    let usual = JobWindows::default();
    let urged = JobWindows {
        start_now: "true".to_owned(),
        ..JobWindows::default()
    };
    let look = |last: &JobStatus, has_queue, orders, now| {
        let job = TimedJob {
            state: last.state,
            started: Some(last.clone()),
            ..held("Job")
        };
        let (due, mut all) = plan_beside(has_queue, (manifest.clone(), job), orders, now);
        (due, all.remove(0))
    };
    let running = plan(manifest.clone(), held("Job"), &urged, 0).1.remove(0);
    let (due, paused) = look(&running, false, &usual, 1);
    assert_eq!(
        (due, paused.state, paused.pauses),
        (1, JobState::Waiting, 1)
    );
    assert_eq!(paused.hours[0], (hour(0), hour(1)));
    assert_eq!(look(&paused, false, &usual, 2).0, 0);
    for (has_queue, orders) in [(true, &usual), (false, &urged)] {
        let new = (manifest.clone(), held("Job"));
        assert_eq!(plan_beside(has_queue, new, orders, 0).0, 1);
        assert_eq!(look(&running, has_queue, orders, 1).0, 0);
        let (due, resumed) = look(&paused, has_queue, orders, 2);
        assert_eq!(
            (due, resumed.state, resumed.start),
            (1, JobState::Started, hour(2))
        );
        assert_eq!((resumed.delay(), resumed.late), (HOUR as u64, false));
    }
    assert!(look(&paused, false, &usual, 9).1.late);
}

#[test]
fn the_limit_admits_jobs_by_priority_and_age_and_the_others_keep_their_status() {
    let all = [("old", 0, "0"), ("new", 1, "0"), ("urgent", 2, "5")];
    let manifests = all.map(|(name, _, priority)| {
        json!({"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": name, "annotations": {"krake.dev/priority": priority}}})
    });
    let jobs = all.map(|(name, created, _)| TimedJob {
        name: name.to_owned(),
        component: format!("Job/{name}"),
        created: hour(created),
        ..held("Job")
    });
    let plan = |now, places, is_moving| {
        let planner = Planner {
            assignment: &run(&records(CopyRole::Active, &manifests), None).assignment,
            orders: &JobWindows::default(),
            site: &SiteState::unreported(target()),
            weights: &BTreeMap::new(),
            definitions: &Definitions::default(),
            has_queue: false,
            now: hour(now),
        };
        let mut places = 0..places;
        planner.plan_all(&jobs, |_| is_moving, |_, _| places.next().is_some())
    };
    let (due, all) = plan(3, 2, false);
    let due = Vec::from_iter(due.iter().map(|job| job.name.as_str()));
    assert_eq!(due, ["urgent", "old"]);
    assert_eq!((all[0].name.as_str(), all[0].held), ("new", true));
    assert_eq!(plan(3, 0, false), plan(4, 0, false));
    for (places, held) in [(0, 3), (3, 0)] {
        let (due, all) = plan(3, places, true);
        assert!(due.is_empty(), "a move lets no Job start");
        assert_eq!(all.iter().filter(|job| job.held).count(), held);
    }
}
