//! What a copy takes over from the copies before it, and what it leaves to the others for now.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::Observed;
use krake_model::NodeId;
use krake_model::assignment::{Assigned, CopyReport, ReportedState};
use krake_model::controllers::{HeldRollout, Schedule, SingletonStage};
use krake_model::keys::RUN_ONCE;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::operated::is_schedule;
use krake_workload::moving::allows_overlap;
use krake_workload::title;
use krake_workload::variant::source_digest;
use serde_json::Value;

use crate::orders::Run;

/// The part of an order that makes a copy continue the others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Continuation {
    /// The titles of the objects that must not run here now. `None` outside a move.
    pub parked: Option<BTreeSet<String>>,
    /// The pods of its held rollouts.
    pub rollouts: BTreeMap<String, HeldRollout>,
    /// How far its CronJobs are.
    pub schedules: BTreeMap<String, Schedule>,
}

impl Continuation {
    /// For the copy at `node`, which has these manifests.
    pub(crate) fn of(assign: &Assigned, node: NodeId, manifests: &[Value]) -> Self {
        let parked = assign.singletons.as_deref().map(|singletons| {
            let stage = match singletons.at == node {
                true => singletons.stage,
                false => SingletonStage::Stopped,
            };
            let is_parked = |manifest: &&Value| match JobKind::CronJob.is(manifest) {
                true => {
                    stage != SingletonStage::Running
                        || singletons.runs.contains(&title(manifest)) && !allows_overlap(manifest)
                }
                false => {
                    is_schedule(manifest)
                        || stage == SingletonStage::Stopped
                            && singletons.workloads.contains(&title(manifest))
                }
            };
            manifests.iter().filter(is_parked).map(title).collect()
        });
        Self {
            parked,
            rollouts: assign.carry_over.rollouts.clone(),
            schedules: assign.carry_over.schedules.clone(),
        }
    }

    /// Whether an object must not run here now.
    pub fn parks(&self, title: &str) -> bool {
        self.parked.iter().any(|parked| parked.contains(title))
    }

    /// Whether the owner waits for a change that no watch of the backend announces.
    pub fn is_awaited(&self, report: &CopyReport) -> bool {
        let mut runs = report
            .schedules
            .iter()
            .filter(|(_, schedule)| schedule.is_running);
        self.parked.is_some() && !report.is_parked || runs.any(|(title, _)| self.parks(title))
    }
}

impl Run {
    /// Adds to a report how far the copy has parked its objects.
    pub fn report_parked(&self, observed: Option<&Observed>, report: &mut CopyReport) {
        let both = self.continuation.parked.as_ref().zip(observed);
        report.is_parked = both.is_some_and(|(parked, found)| parked.is_subset(&found.parked));
        report.awaits_hooks = both.is_some_and(|(_, found)| found.awaits_hooks);
    }

    /// Adds to the report of a copy that is as assigned what the next copy has to know of its
    /// rollouts. `seal` encrypts a template if the namespace is sealed.
    pub fn report_rollouts(
        &self,
        observed: &Observed,
        seal: impl Fn(&str, &Value) -> Value,
        report: &mut CopyReport,
    ) {
        for (name, rollout) in &observed.rollouts {
            let mut manifests = self.assignment.manifests.iter();
            let manifest = manifests.find(|manifest| title(manifest) == *name);
            let templates = rollout.templates.iter();
            let rollout = HeldRollout {
                manifest: manifest.map(source_digest).unwrap_or_default(),
                templates: templates.map(|template| seal(name, template)).collect(),
                ..rollout.clone()
            };
            report.rollouts.insert(name.clone(), rollout);
        }
    }

    /// Names the Jobs that a copy lacks while it is not ready, because its pods may need them.
    pub fn report_left_out(&self, report: &mut CopyReport) {
        let states = [ReportedState::Progressing, ReportedState::Degraded];
        if !states.contains(&report.state) || report.works {
            return;
        }
        let manifests = &self.assignment.manifests;
        let lacks = |job: &&String| manifests.iter().all(|manifest| title(manifest) != **job);
        let names = Vec::from_iter(self.told.left_out.keys().filter(lacks).map(String::as_str));
        if let Some(message) = report.message.as_mut().filter(|_| !names.is_empty()) {
            let names = names.join(", ");
            *message += &format!("; it leaves out {names}, which ended at an earlier site");
            if !report.has_data {
                *message += &format!(" (with `{RUN_ONCE}: \"false\"`, a Job runs at each site)");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;
    use krake_model::controllers::Singletons;
    use serde_json::json;

    use super::*;
    use crate::testing::{UID, app};

    #[test]
    fn only_one_copy_runs_the_singletons_and_a_run_elsewhere_holds_its_cron_job_back() {
        let [own, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 32]));
        let manifests = [
            ("apps/v1", "StatefulSet", "db", "Allow"),
            ("apps/v1", "Deployment", "web", "Allow"),
            ("batch/v1", "CronJob", "any", "Allow"),
            ("batch/v1", "CronJob", "one", "Forbid"),
        ]
        .map(|(version, kind, name, policy)| {
            json!({"apiVersion": version, "kind": kind, "metadata": {"name": name},
                "spec": {"concurrencyPolicy": policy}})
        });
        let (crons, all) = (
            "CronJob/any CronJob/one",
            "CronJob/any CronJob/one StatefulSet/db",
        );
        for (at, stage, runs, parked) in [
            (own, SingletonStage::Running, "", ""),
            (own, SingletonStage::Running, crons, "CronJob/one"),
            (own, SingletonStage::Suspended, "", crons),
            (own, SingletonStage::Stopped, "", all),
            (other, SingletonStage::Running, "", all),
        ] {
            let titles = |text: &str| text.split_whitespace().map(str::to_owned).collect();
            let mut assign = Assigned::empty(UID, app(), 1);
            assign.singletons = Some(Box::new(Singletons {
                at,
                stage,
                since: Timestamp::default(),
                workloads: titles("StatefulSet/db"),
                down: BTreeSet::new(),
                runs: titles(runs),
            }));
            let found = Continuation::of(&assign, own, &manifests).parked;
            assert_eq!(found, Some(titles(parked)), "{stage:?}");
        }
    }
}
