//! What the owner knows about Jobs that run in turn.

use krake_model::assignment::CopyReport;
use krake_model::continuity::UnreadyState;
use krake_model::decision::Target;
use krake_model::legacy::{self, Marker};
use krake_placement::decide::{Problem, take_turns};

use crate::{Memory, StoredApp};

impl Memory {
    /// Notes a refusal by a site that could never take a whole Job of this generation. Returns
    /// whether that is new. The site may then be asked for fewer pods at once.
    pub fn is_newly_too_small(&mut self, target: &Target, generation: i64, reason: &str) -> bool {
        legacy::read(reason) == Some(Marker::TooWide) && self.note_too_small(target, generation)
    }

    /// The same for a site whose queue says that the application would never fit.
    pub(crate) fn note_too_small(&mut self, target: &Target, generation: i64) -> bool {
        let known = self.too_small(generation);
        let is_new = !known.contains(target);
        if is_new {
            let all = [known, std::slice::from_ref(target)].concat();
            self.backoff.unfit.get_or_insert_default().too_small = (generation, all);
            self.decide_now();
        }
        is_new
    }

    fn too_small(&self, generation: i64) -> &[Target] {
        let known = self.backoff.unfit.as_deref().map(|one| &one.too_small);
        known
            .filter(|one| one.0 == generation)
            .map_or(&[], |one| &one.1)
    }
}

/// Lowers the needs in a problem to what has to be free at once.
pub(crate) fn narrow(memory: &Memory, problem: &mut Problem) {
    let passing = |target: &Target| crate::queue::passing_refusal(memory, target);
    take_turns(problem, passing, memory.too_small(problem.generation));
}

/// Whether a copy lacks only pods of Jobs for which no capacity was reserved.
pub(crate) fn waits_as_planned(app: &StoredApp, report: &CopyReport) -> bool {
    let reserved = app.decision.as_ref().map(|one| one.needs.pods);
    reserved.is_some_and(|pods| pods < app.needs.resources.pods)
        && !report.unready.is_empty()
        && (report.unready.iter()).all(|one| one.state == UnreadyState::Running)
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;
    use krake_model::continuity::Unready;
    use krake_model::legacy::TOO_WIDE;
    use serde_json::{Value, json};

    use super::*;
    use crate::Step;
    use crate::plan::plan;
    use crate::testing::Play;

    /// Jobs with so many pods of 100m. The better site has 400m, and the other one 800m.
    fn sweep(widths: &[u64], placement: &Value) -> Play {
        let container =
            json!({"name": "c", "image": "c", "resources": {"requests": {"cpu": "100m"}}});
        let jobs = Vec::from_iter(widths.iter().zip(0..).map(|(pods, number)| {
            json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": format!("j{number}")},
                "spec": {"parallelism": pods, "template": {"spec": {"containers": [container]}}}})
        }));
        let mut spec = json!({"source": {"manifests": jobs}, "placement": placement});
        spec["placement"]["weights"] = json!({"carbon": 1.0});
        let mut play = Play::with(&[20.0, 300.0], spec);
        for (site, millis) in play.world.sites.iter_mut().zip([400, 800]) {
            site.free.cpu_millis = millis;
            site.total = site.free;
        }
        play
    }

    fn outcome(play: &mut Play) -> String {
        play.settle();
        let needs = play.app.decision.as_ref().unwrap().needs;
        format!("{} {}", needs.pods, play.copies())
    }

    #[test]
    fn only_a_job_that_no_allowed_site_could_take_whole_is_narrowed() {
        let anywhere = json!({});
        for (widths, placement, expected) in [
            (&[1; 6][..], &anywhere, "6 site2:active"),
            (&[1; 30], &anywhere, "1 site1:active"),
            (&[6, 6], &anywhere, "6 site2:active"),
            (&[9], &anywhere, "1 site1:active"),
            (&[6], &json!({"pin": {"site": "site1"}}), "1 site1:active"),
        ] {
            let found = outcome(&mut sweep(widths, placement));
            assert_eq!(found, expected, "{widths:?} {placement}");
        }
        let mut busy = sweep(&[6], &anywhere);
        busy.world.sites[1].free.cpu_millis = 500;
        assert_eq!(outcome(&mut busy), "6 ");
        busy.world.sites[1].cordoned = true;
        busy.memory.decide_now();
        assert_eq!(outcome(&mut busy), "1 site1:active");
    }

    #[test]
    fn a_site_tells_that_its_machines_take_less_than_their_sum() {
        for (why, expected) in [(TOO_WIDE, "1 site1:active"), ("full", "8 ")] {
            let mut play = sweep(&[8], &json!({}));
            let Step::Reserve(target, _) = plan(&play.app, &mut play.memory, &play.world) else {
                panic!("it does not ask for capacity");
            };
            (play.memory).refuse(target, play.app.generation, why.to_owned(), play.world.now);
            assert_eq!(outcome(&mut play), expected);
        }
    }

    #[test]
    fn pods_that_wait_their_turn_are_no_reason_to_leave() {
        let mut play = sweep(&[9], &json!({}));
        play.settle();
        let report = play.report(1, ReportedState::Progressing);
        (report.ready, report.retry_elsewhere) = (1, true);
        report.unready = vec![Unready {
            name: "Job/j0".to_owned(),
            state: UnreadyState::Running,
            ready: 1,
            ..Unready::default()
        }];
        play.settle();
        play.pass(61_000);
        assert_eq!(outcome(&mut play), "1 site1:active");
    }
}
