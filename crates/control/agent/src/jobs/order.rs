//! Decides for each Job and CronJob of a copy whether it runs, and with how many pods.

use std::collections::BTreeMap;

use krake_driver::{Hold, JobOrder};
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::title;

use super::Turns;
use super::rollouts::has_timed_runs;
use crate::orders::Run;

/// What a site asks of the Jobs of one copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits<'a> {
    /// Whether the site may get a power limit. No apply follows when one appears.
    pub may_limit: bool,
    /// Set if its Jobs start one by one, through the site's queue.
    pub turns: Option<&'a Turns>,
}

impl Limits<'_> {
    /// The orders for a copy, by the titles of its Jobs and CronJobs.
    pub fn orders(&self, run: &Run) -> BTreeMap<String, JobOrder> {
        let (manifests, held) = (
            &run.assignment.manifests,
            self.turns.map(|turns| turns.held(&run.assignment)),
        );
        let held = held.unwrap_or_default();
        let all = manifests.iter().filter_map(|manifest| {
            let (job, title) = (
                JobView::in_queue(manifest).or(JobView::of(manifest))?,
                title(manifest),
            );
            let hold = if held.contains(&title) {
                Some(Hold::Turn)
            } else if job.suspension().is_some() {
                // The node would resume a Job that it holds.
                None
            } else if self.may_limit && has_timed_runs(manifest) {
                Some(Hold::Turn)
            } else {
                job.settings().timing().map(|_| Hold::Hour)
            };
            let order = JobOrder {
                width: self
                    .turns
                    .and_then(|turns| turns.first_width(manifest, manifests)),
                hold,
                is_paused: job.kind == JobKind::CronJob && run.holds_runs,
            };
            Some((title, order))
        });
        all.collect()
    }
}

#[cfg(test)]
mod tests {
    use krake_model::application::CopyRole;
    use krake_model::keys::{DURATION, FINISH_WITHIN, OBJECT};
    use krake_model::plain::APP;
    use krake_workload::hooks::HOOK;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{records, run};

    fn order(limits: Limits<'_>, is_moving: bool, manifest: &Value) -> JobOrder {
        let manifests = std::slice::from_ref(manifest);
        let mut run = run(&records(CopyRole::Active, manifests), None);
        (run.holds_runs, run.assignment.app.name) = (is_moving, APP.to_owned());
        limits.orders(&run)[&title(manifest)]
    }

    fn manifest(kind: &str, key: &str, spec: &Value) -> Value {
        let mut job = json!({"apiVersion": "batch/v1", "kind": kind, "spec": spec,
            "metadata": {"name": "a", "annotations": {OBJECT: "a", key: "1h"}}});
        if kind == "CronJob" {
            job["spec"] = json!({"jobTemplate": {"spec": spec}});
        }
        job
    }

    #[test]
    fn the_queue_comes_before_the_hour_and_a_move_also_pauses_a_cron_job() {
        let turns = Turns::default();
        let hours = Limits::default();
        let power = Limits {
            may_limit: true,
            turns: Some(&turns),
        };
        for (kind, key, limits, is_moving, hold) in [
            ("Job", "none", hours, true, None),
            ("Job", FINISH_WITHIN, hours, true, Some(Hold::Hour)),
            ("Job", FINISH_WITHIN, power, false, Some(Hold::Turn)),
            ("Job", HOOK, power, false, None),
            ("CronJob", "none", power, false, None),
            ("CronJob", FINISH_WITHIN, power, false, Some(Hold::Hour)),
            ("CronJob", DURATION, hours, false, None),
            ("CronJob", DURATION, power, false, Some(Hold::Turn)),
            ("CronJob", DURATION, power, true, Some(Hold::Turn)),
        ] {
            let of = |spec| order(limits, is_moving, &manifest(kind, key, &spec));
            assert_eq!(of(json!({})).hold, hold, "{kind} {key}");
            assert_eq!(of(json!({})).is_paused, is_moving && kind == "CronJob");
            // The node must not become the one that resumes it.
            assert_eq!(of(json!({"suspend": true})).hold, None, "{kind} {key}");
        }
    }

    #[test]
    fn only_a_job_whose_pods_can_take_turns_is_narrowed() {
        let turns = Turns::default();
        let limits = Limits {
            turns: Some(&turns),
            ..Limits::default()
        };
        for (kind, subdomain, width) in [
            ("Job", "", Some(1)),
            ("Job", "peers", None),
            ("CronJob", "", None),
        ] {
            let spec = json!({"parallelism": 8, "completions": 9, "template": {"spec": {"subdomain": subdomain}}});
            let job = manifest(kind, "none", &spec);
            assert_eq!(order(limits, false, &job).width, width);
        }
    }
}
