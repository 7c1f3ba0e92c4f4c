use krake_model::assignment::ReportedState;
use krake_model::continuity::{Unready, UnreadyState};
use krake_placement::queue::Call;
use serde_json::json;

use crate::testing::{HOLD, Play, condition, node};

/// A Job that runs at the first of two sites. Its namespace allows moves.
fn running(name: &str, preemptible: &str) -> Play {
    let annotations = json!({"krake.dev/preemptible": preemptible, "krake.dev/object": "1"});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "sum", "annotations": annotations}});
    let source = json!({"manifests": [job]});
    let spec = json!({"source": source, "migration": {"enabled": true}});
    let mut play = Play::named(name, &[20.0, 300.0], spec);
    play.settle();
    let report = play.report(1, ReportedState::Progressing);
    (report.works, report.namespace) = (true, Some("default".to_owned()));
    report.unready = vec![Unready {
        name: "Job/sum".to_owned(),
        state: UnreadyState::Running,
        ready: 1,
        ..Unready::default()
    }];
    play.show();
    assert_eq!(play.copies(), "site1:active");
    play
}

fn complete(play: &mut Play) {
    let digest = play.app.outline.jobs[0].digest.clone();
    play.report(1, ReportedState::Ready).completed = [digest].into();
}

fn preempt(play: &mut Play) {
    let call = Call::Preempted(play.app.epoch().unwrap());
    play.memory.called(node(1), &call, play.world.now);
    play.show();
}

#[test]
fn a_job_stays_when_another_site_is_better_and_gets_a_new_spec_in_place() {
    let mut play = running("job_sum", "false");
    play.world.sites[0].metrics = [("carbon".to_owned(), 900.0)].into();
    for _ in 0..3 {
        play.pass(2 * HOLD);
        play.settle();
    }
    play.app.generation += 1;
    play.settle();
    assert!(play.app.is_newest());
    assert_eq!((&*play.copies(), play.asked.len()), ("site1:active", 1));
}

#[test]
fn a_job_with_a_running_pod_outlasts_the_ready_timeout() {
    let mut play = running("job_sum", "false");
    play.app.status.last_ready = None;
    play.memory.copies.last_ready = None;
    let report = play.reported(1);
    (report.works, report.retry_elsewhere) = (false, true);
    for _ in 0..3 {
        play.pass(100_000);
        play.settle();
    }
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_job_starts_again_after_the_loss_or_drain_of_its_site() {
    let mut play = running("job_sum", "false");
    play.world.lost.insert(node(1));
    play.settle();
    assert_eq!(play.copies(), "site1:deleting site2:active");

    let mut play = running("job_sum", "false");
    play.world.sites[0].draining = true;
    play.pass(0);
    play.settle();
    assert_eq!(play.copies(), "site1:deleting");
    play.report(1, ReportedState::Gone);
    play.settle();
    assert_eq!(play.copies(), "site2:active");
}

#[test]
fn a_job_whose_end_is_known_never_runs_again() {
    let mut play = running("job_sum", "true");
    complete(&mut play);
    preempt(&mut play);
    play.memory = Default::default();
    play.world.lost.insert(node(1));
    play.app.generation += 1;
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn a_preempted_job_waits_again_when_its_pods_have_gone() {
    let mut play = running("job_sum", "true");
    let stale = Call::Preempted(play.app.epoch().unwrap());
    preempt(&mut play);
    assert_eq!(play.copies(), "site1:deleting");
    let [.., message] = condition(&play.app.status, "Ready").unwrap();
    assert_eq!(message, "it waits again when its pods at site1 have ended");
    play.report(1, ReportedState::Gone);
    play.settle();
    play.memory.called(node(1), &stale, play.world.now);
    play.settle();
    assert_eq!(play.copies(), "site1:active");
}

#[test]
fn no_other_job_is_preempted() {
    for mut play in [running("job_sum", "false"), running("sum", "true")] {
        preempt(&mut play);
        assert_eq!(play.copies(), "site1:active");
    }
}
