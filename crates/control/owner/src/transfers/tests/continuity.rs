//! Jobs, revisions and broken objects during a move with data.

use krake_model::continuity::UnreadyState::{Failed, Running, Starting, Stuck};
use krake_model::continuity::{Unready, UnreadyState};

use super::*;

/// An application with the Job `seed`, and the hook `migrate`.
fn with_jobs(mut spec: Value) -> Play {
    let job = |metadata| json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"template": {"spec": {"containers": []}}}});
    let hook = json!({"name": "migrate", "annotations": {"helm.sh/hook": "pre-upgrade"}});
    spec["source"] =
        json!({"manifests": [volume()["manifests"][0], job(json!({"name": "seed"})), job(hook)]});
    database(spec)
}

fn unready(name: &str, state: UnreadyState) -> Unready {
    Unready {
        name: name.to_owned(),
        state,
        ..Unready::default()
    }
}

impl Play {
    fn lacks(&mut self, site: u8, unready: &[Unready]) {
        let report = self.report(site, ReportedState::Degraded);
        (report.namespace, report.has_data) = (Some("shop".to_owned()), true);
        (report.claims, report.unready) = (["data".to_owned()].into(), unready.to_vec());
        self.show();
    }

    fn revise(&mut self, digest: &str) {
        self.app.generation += 1;
        digest.clone_into(&mut self.app.outline.digest);
        self.show();
    }

    fn fallback(&self) -> Option<(&str, bool)> {
        crate::revisions::fallback(&self.app).map(|one| (&*one.revision, one.is_untried))
    }

    fn left_out(&self) -> Vec<&str> {
        let (runs, past) = (self.app.outline.runs.iter(), self.app.carry_over().unwrap());
        runs.filter(|run| past.completed.contains(&run.digest))
            .map(|run| &*run.title)
            .collect()
    }

    fn end_jobs(&mut self) {
        self.reported(1).completed = self
            .app
            .outline
            .runs
            .iter()
            .map(|run| run.digest.clone())
            .collect();
        self.show();
    }
}

#[test]
fn a_job_that_has_ended_runs_again_only_on_empty_volumes() {
    for has_failed in [false, true] {
        let mut play = with_jobs(json!({}));
        match has_failed {
            true => play.lacks(
                1,
                &[Unready {
                    digest: Some(play.app.outline.runs[0].digest.clone()),
                    ..unready("Job/seed", Failed)
                }],
            ),
            false => play.end_jobs(),
        }
        play.ask("site2", "copy");
        play.reach_last_pass();
        play.movers(|_| ());
        play.runs_at(2);
        play.runs_at(2);
        assert_eq!(play.left_out(), ["Job/seed"]);
        assert_eq!(
            play.says("Ready")
                .contains("Job/seed failed before the move"),
            has_failed
        );
        let mut removed = play.app.clone();
        removed.outline = Default::default();
        assert_eq!(crate::continuity::failed_jobs(&removed).count(), 0);
        play.ask("site3", "empty");
        assert!(play.left_out().is_empty());
    }
}

#[test]
fn a_job_stays_ended_if_a_user_takes_back_the_word_for_empty_volumes() {
    let mut play = with_jobs(json!({}));
    play.end_jobs();
    play.ask("site2", "copy");
    play.reach_last_pass();
    play.movers(|_| ());
    play.ask("site2", "empty");
    assert!(play.left_out().is_empty());
    play.app.generation += 1;
    play.app.policy.pin = None;
    play.show();
    assert_eq!(play.left_out(), ["Job/seed"]);
}

#[test]
fn a_copy_that_stays_after_a_failed_start_elsewhere_keeps_its_revision() {
    let mut play = with_jobs(json!({}));
    let ready = play.app.status.last_ready.as_ref().unwrap();
    let mut earlier =
        crate::RevisionSummary::earlier(1, &Default::default(), false, &Default::default());
    earlier.outline.digest.clone_from(&ready.revision);
    play.app.earlier = Some(earlier.into());
    play.lacks(1, &[unready("Deployment/worker", Stuck)]);
    play.revise("newer");
    play.lacks(1, &[unready("Deployment/worker", Stuck)]);
    play.ask("site2", "empty");
    assert_eq!(play.copies(), "site1:outgoing site2:active");
    assert!(play.fallback().is_some());
    play.report(2, ReportedState::Failed);
    play.show();
    assert!(play.copies().starts_with("site1:active"));
    assert_eq!(play.fallback(), None);
}

#[test]
fn the_stop_waits_for_a_job_and_the_move_fails_at_the_stated_time() {
    let mut play = with_jobs(json!({}));
    play.lacks(1, &[unready("Job/migrate", Running)]);
    play.ask("site2", "copy");
    (0..3).for_each(|_| play.movers(|_| ()));
    let until = play.transfers()[0].holds_until.unwrap();
    let said = play.says("DataMoved");
    assert!(
        said.contains("waits for Job/migrate") && said.ends_with(&until.to_seconds_string()),
        "{said}"
    );
    // Its hooks would be new runs.
    play.revise("newer");
    assert!(play.fallback().is_some_and(|(_, is_untried)| is_untried));
    play.pass(until.millis_since(play.world.now()) as i64 + 1);
    play.movers(|_| ());
    assert_eq!((play.stage(), &*play.copies()), (None, "site1:active"));
    assert!(
        play.says("DataMoved")
            .contains("Job/migrate did not end within 300 s")
    );
    play.runs_at(1);
    assert_eq!(play.fallback(), None);
}

#[test]
fn the_revision_that_ran_starts_again_and_only_what_was_ready_has_to_be() {
    let worker = Unready {
        is_outdated: true,
        ready: 1,
        ..unready("Deployment/worker", Stuck)
    };
    for (lacking, returns) in [("Deployment/worker", false), ("StatefulSet/store", true)] {
        let mut play = database(json!({}));
        play.revise("second");
        play.lacks(1, std::slice::from_ref(&worker));
        play.ask("site2", "copy");
        play.reach_last_pass();
        play.revise("third");
        play.movers(|_| ());
        assert_eq!(play.fallback(), Some(("second", true)));
        play.lacks(2, &[unready(lacking, Stuck)]);
        play.pass(play.app.policy.ready_timeout.as_millis() as i64 + 1);
        play.lacks(2, &[unready(lacking, Stuck)]);
        assert_eq!(play.stage().is_some(), returns);
        assert!(returns || play.fallback().is_none() && play.app.status.unready[0].is_excused);
    }
}

#[test]
fn a_revision_whose_first_hook_has_failed_has_not_run() {
    let mut play = database(json!({}));
    play.revise("second");
    play.runs_at(1);
    // A stored assignment may name no revision.
    play.app.assign.as_mut().unwrap().0.carry_over.lineage = None;
    play.revise("third");
    play.lacks(
        1,
        &[Unready {
            is_outdated: true,
            ..unready("a hook", Failed)
        }],
    );
    play.ask("site2", "copy");
    play.reach_last_pass();
    play.movers(|_| ());
    assert_eq!(play.fallback(), Some(("second", false)));
}

#[test]
fn a_move_does_not_end_old_pods_that_serve_in_place_of_broken_ones() {
    let mut play = database(json!({}));
    play.lacks(
        1,
        &[Unready {
            is_outdated: true,
            serves: true,
            ..unready("Deployment/web", Starting)
        }],
    );
    play.ask("site2", "copy");
    (0..2).for_each(|_| play.movers(|_| ()));
    assert!(
        play.says("DataMoved")
            .contains("for Deployment/web to become ready")
    );
    play.pass(play.app.policy.ready_timeout.as_millis() as i64 + 1);
    play.movers(|_| ());
    assert_eq!((play.stage(), &*play.copies()), (None, "site1:active"));
    assert!(
        play.says("DataMoved")
            .contains("pods of an earlier revision")
    );
}

#[test]
fn a_start_from_the_standby_waits_for_no_job_and_names_what_came_later() {
    let mut play = with_jobs(json!({"standby": {}}));
    let captured_at = Some(play.world.now());
    play.movers(|_| ());
    play.pass(5000);
    play.app.written = [(1, -9000), (2, 0)]
        .map(|(number, at)| {
            (
                format!("revision {number}"),
                play.world.now().plus_millis(at),
            )
        })
        .into();
    play.lacks(1, &[unready("CronJob/vacuum", Running)]);
    play.end_jobs();
    play.memory = crate::Memory::default();
    play.ask("site3", "standby");
    play.report(1, ReportedState::Deleting).message = Some("pod `db-0` is stuck".to_owned());
    play.show();
    assert!(play.says("DataMoved").ends_with("pod `db-0` is stuck"));
    play.report(1, ReportedState::Gone);
    play.show();
    play.movers(|report| report.captured_at = captured_at);
    let said = play.says("StartedFromStandby");
    assert!(
        said.ends_with("again: CronJob/vacuum, Job/migrate, Job/seed, revision 2"),
        "{said}"
    );
    assert_eq!(play.left_out(), ["Job/seed"]);
}

#[test]
fn a_change_of_the_policy_does_not_show_a_database_as_starting() {
    let mut play = database(json!({}));
    play.app.generation += 1;
    for _ in 0..2 {
        play.show();
        assert_eq!(play.app.status.copies[0].ready, "1/1");
        assert!(play.says("Ready").starts_with("False NotApplied"));
    }
    play.runs_at(1);
    assert!(play.says("Ready").starts_with("True"));
}
