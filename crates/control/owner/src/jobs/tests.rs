use std::collections::BTreeSet;
use std::sync::Arc;

use krake_model::assignment::ReportedState;
use krake_model::forecast::Forecast;
use krake_spec::outlook::Outlook;
use serde_json::{Value, json};

use super::*;
use crate::testing::Play;
use crate::{Next, coordinate};

const HOUR: i64 = 3_600_000;

fn job(name: &str, annotations: &Value) -> Value {
    json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": name, "annotations": annotations}})
}

fn timed() -> Value {
    let times = json!({"krake.dev/finish-within": "8h", "krake.dev/duration": "1h"});
    job("train", &times)
}

/// Two sites, of which the dirtier one becomes the cleanest in the third hour.
fn play(mut spec: Value, manifests: &[Value]) -> Play {
    spec["source"] = json!({"manifests": manifests});
    let mut play = Play::with(&[200.0, 400.0], spec);
    play.app.created = play.world.now();
    for site in &mut play.world.sites {
        site.kinds = BTreeSet::from([JOB.to_owned()]).into();
    }
    let mut outlook = Outlook::default();
    let forecast = Forecast {
        start: play.app.created,
        hour_millis: HOUR as u32,
        values: vec![400.0, 400.0, 50.0, 400.0],
        published: 4,
    };
    outlook.forecasts.insert("carbon".to_owned(), forecast);
    play.world.sites[1].outlook = Arc::new(outlook);
    play.show();
    play
}

fn pass_until(play: &mut Play, time: Timestamp) {
    play.pass(time.millis_since(play.world.now()) as i64);
    play.show();
}

#[test]
fn an_application_of_jobs_waits_and_then_starts_at_the_site_of_the_best_hour() {
    let mut play = play(json!({}), &[timed()]);
    let plan = play.app.status.jobs[0].clone();
    assert_eq!(play.app.status.phase, Some(AppPhase::Pending));
    assert_eq!((&*plan.site, play.asked.len()), ("site2", 0));
    assert_eq!(plan.start.millis_since(play.app.created) as i64 / HOUR, 3);
    assert_eq!(plan.saves, ["75% carbon (50 instead of 200 g/kWh)"]);
    pass_until(&mut play, plan.start);
    assert_eq!(play.copies(), "site2:active");
    let submission = &play.app.carry_over().unwrap().jobs["train"];
    assert_eq!(submission.at, play.app.created);
    assert_eq!(submission.chosen.as_ref().unwrap().saves, plan.saves);
}

#[test]
fn a_resumable_job_gets_the_site_whose_hours_are_best_with_a_pause() {
    let times = json!({"krake.dev/finish-within": "8h", "krake.dev/duration": "70m",
        "krake.dev/resumable": "true"});
    let mut play = play(json!({}), &[job("train", &times)]);
    let outlook = Arc::make_mut(&mut play.world.sites[1].outlook);
    outlook.forecasts.get_mut("carbon").unwrap().values = vec![50.0, 900.0, 50.0, 900.0];
    play.memory = Memory::default();
    play.show();
    let plan = play.app.status.jobs[0].clone();
    assert_eq!((&*plan.site, plan.hours.len()), ("site2", 2), "{plan:?}");
    pass_until(&mut play, plan.start);
    assert_eq!(play.copies(), "site2:active");
}

#[test]
fn a_new_owner_without_the_forecast_keeps_the_plan_and_starts_in_time() {
    let mut play = play(json!({}), &[timed()]);
    let shown = play.app.status.jobs.clone();
    (play.memory, play.world.sites[1].outlook) = Default::default();
    play.show();
    assert_eq!(play.app.status.jobs, shown);
    pass_until(&mut play, shown[0].start);
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_user_or_a_low_level_ends_the_waiting() {
    let ends: [fn(&mut StoredApp); 2] = [
        |app| app.start_now = app.status.jobs[0].id(),
        |app| app.may_wait = false,
    ];
    for end in ends {
        let mut play = play(json!({}), &[timed()]);
        end(&mut play.app);
        play.show();
        assert_eq!(play.copies(), "site1:active");
    }
}

#[test]
fn a_hook_or_an_urgent_job_leaves_the_waiting_to_the_site_and_a_failover_keeps_the_window() {
    for annotations in [json!({}), json!({"helm.sh/hook": "pre-install"})] {
        let mut play = play(json!({}), &[timed(), job("other", &annotations)]);
        assert_eq!(play.copies(), "site1:active");
        let windows = play.app.carry_over().unwrap().jobs.clone();
        assert_eq!((windows.len(), &windows["train"].chosen), (1, &None));
        play.world.lost.insert(crate::testing::node(1));
        play.pass(HOUR);
        play.show();
        assert!(play.copies().contains("site2:active"));
        assert_eq!(play.app.carry_over().unwrap().jobs, windows);
    }
}

#[test]
fn an_application_expires_only_after_its_jobs_have_succeeded() {
    let manifest = job("train", &json!({}));
    let spec = json!({"ttlAfterFinished": "1h"});
    let mut play = play(spec, std::slice::from_ref(&manifest));
    let expires_after = |play: &mut Play, millis| {
        play.show();
        play.pass(millis);
        let next = coordinate(&play.app, None, &mut play.memory, &play.world).1;
        matches!(next, Next::Expire)
    };
    // A Job that its user has suspended is ready, too.
    play.report(1, ReportedState::Ready).namespace = Some("krake-default".to_owned());
    assert!(!expires_after(&mut play, 2 * HOUR));
    play.reported(1).completed = [krake_workload::digest(&manifest)].into();
    assert!(!expires_after(&mut play, HOUR - 1));
    play.memory = Memory::default();
    assert!(expires_after(&mut play, 1));
}

#[test]
fn a_late_start_is_one_warning() {
    let before = play(json!({}), &[timed()]).app.status;
    let mut after = before.clone();
    (after.jobs[0].state, after.jobs[0].late) = (JobState::Started, true);
    let [event] = &events(&before, &after)[..] else {
        panic!("it is not one event");
    };
    assert_eq!(
        (event.reason.kind(), event.reason.as_str()),
        ("Warning", "JobStartedLate")
    );
    let mut ended = after.clone();
    ended.jobs[0].state = JobState::Ended;
    assert_eq!(events(&after, &ended), []);
}
