//! What the Jobs of an assigned copy ask of the site's queue.

use std::cmp::Reverse;

use krake_driver::{Observed, OpenRun, TimedJob};
use krake_model::Timestamp;
use krake_placement::queue::Rank;
use krake_workload::jobs::peers::takes_turns;
use krake_workload::jobs::{JobKind, JobSettings, JobView};
use krake_workload::title;
use serde_json::{Value, json};

use super::Turns;
use super::rollouts::has_duration;
use krake_model::application::Assignment;

/// How a Job gets its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Way {
    /// At once, because its capacity is reserved or it has precedence.
    Free,
    /// It is the run of a CronJob that is counted in advance, so only the power limit holds it.
    Counted,
    /// Through the queue.
    Queue,
    /// Through the quota and the queue, because the CronJob with this title has so many other runs.
    Beside(String, u64),
}

/// A Job that wants to start, or wants more pods.
#[derive(Clone, Debug)]
pub struct Wish {
    /// Its label.
    pub name: String,
    /// Its manifest. That of a run is made from its CronJob.
    pub job: Value,
    /// How it gets its pods.
    pub way: Way,
    /// The pods that it has had its turn for.
    pub has: u64,
    /// The pods that it can use.
    pub wants: u64,
    /// Whether it may start with fewer.
    pub takes_turns: bool,
    /// Whether it is a run that has started by itself, and is stopped unless it has its turn now.
    pub is_intruding: bool,
    /// Whether it got no pod in its last turn. It then takes only what no other Job needs.
    pub is_sent_back: bool,
    /// Its place in its namespace.
    pub rank: Rank,
}

impl Wish {
    fn new(name: &str, job: Value, way: Way, created: Timestamp) -> Self {
        let priority = JobSettings::of(&job).priority().unwrap_or(0);
        Self {
            name: name.to_owned(),
            way,
            has: 0,
            wants: JobView::in_queue(&job).map_or(0, JobView::width),
            takes_turns: false,
            is_intruding: false,
            is_sent_back: false,
            rank: Rank {
                is_lost: false,
                priority,
                created,
            },
            job,
        }
    }
}

/// The Job that a CronJob has created under this name.
fn run_of(cron: &Value, name: &str) -> Value {
    json!({"apiVersion": "batch/v1", "kind": "Job", "spec": cron["spec"]["jobTemplate"]["spec"],
        "metadata": {"name": name, "annotations": cron["metadata"]["annotations"],
            "labels": cron["spec"]["jobTemplate"]["metadata"]["labels"]}})
}

/// Whether a run has begun by itself beside an older one of its CronJob.
fn intrudes(run: &OpenRun, all: &[OpenRun]) -> bool {
    let mut others = all
        .iter()
        .filter(|other| other.component == run.component && other.name != run.name);
    !run.is_admitted && others.any(|other| (other.created, &other.name) < (run.created, &run.name))
}

impl Turns {
    /// The wishes of a copy, in their order. `due` are the Jobs that wait and whose hour has come.
    /// Runs that overlap are queued only if they were created after `since`.
    pub fn wishes(
        &self,
        assignment: &Assignment,
        observed: &Observed,
        due: &[(TimedJob, Value)],
        since: Option<Timestamp>,
    ) -> Vec<Wish> {
        let (all, held) = (&assignment.manifests, self.held(assignment));
        let is_new = |run: &OpenRun| since.is_some_and(|since| run.created >= since);
        let (intruding, running): (Vec<_>, Vec<_>) = observed
            .runs
            .iter()
            .partition(|run| is_new(run) && intrudes(run, &observed.runs));
        let mut running = Vec::from_iter(running.into_iter().map(|run| &*run.component));
        let mut wishes = Vec::new();
        let runs = intruding.into_iter().filter_map(|run| {
            Some((
                &run.name,
                &run.component,
                run.created,
                all.iter().find(|one| title(one) == run.component)?,
                true,
            ))
        });
        let due = due
            .iter()
            .map(|(job, manifest)| (&job.name, &job.component, job.created, manifest, false));
        for (name, component, created, manifest, is_intruding) in due.chain(runs) {
            if !JobKind::CronJob.is(manifest) {
                let way = if held.contains(component) {
                    Way::Queue
                } else {
                    Way::Free
                };
                let mut wish = Wish::new(name, manifest.clone(), way, created);
                wish.takes_turns = takes_turns(manifest, all);
                if wish.way == Way::Free {
                    wish.wants = self.first_width(manifest, all).unwrap_or(wish.wants);
                }
                wishes.push(wish);
                continue;
            }
            let way = match running.iter().filter(|one| **one == component).count() as u64 {
                others @ 1.. if since.is_some() => Way::Beside(component.clone(), others),
                _ if has_duration(manifest) || JobSettings::of(manifest).timing().is_some() => {
                    Way::Counted
                }
                _ => Way::Free,
            };
            running.push(component);
            wishes.push(Wish {
                is_intruding,
                ..Wish::new(name, run_of(manifest, name), way, created)
            });
        }
        for wish in &mut wishes {
            // A Job that was created since then only has the same name.
            if let Some(&(at, true)) = self.sent_back.get(&wish.name)
                && wish.rank.created < at
            {
                (wish.rank.priority, wish.rank.created) = (i64::MIN, at);
                wish.is_sent_back = true;
            }
        }
        for manifest in all
            .iter()
            .filter(|one| self.pods(one) > 0 && self.first_width(one, all).is_some())
        {
            let (width, name) = (
                self.widths[&title(manifest)],
                JobView::job(manifest).map(JobView::label),
            );
            let wish = Wish::new(
                &name.unwrap_or_default(),
                manifest.clone(),
                Way::Queue,
                Timestamp::default(),
            );
            let wants = wish.wants.min(width.useful);
            wishes.extend((width.now < wants).then_some(Wish {
                has: width.now,
                wants,
                takes_turns: true,
                ..wish
            }));
        }
        wishes.sort_by_key(|wish| (Reverse(wish.rank.priority), wish.rank.created));
        // A cluster gives whole seconds, and the queue would order equal times by chance.
        for equal in wishes.chunk_by_mut(|one, other| one.rank == other.rank) {
            for (wish, later) in equal.iter_mut().zip(0..1000) {
                wish.rank.created = wish.rank.created.plus_millis(later);
            }
        }
        wishes
    }
}

#[cfg(test)]
mod tests {
    use krake_model::application::CopyRole;
    use krake_model::jobs::JobState;

    use super::*;
    use crate::testing::{ready, records, run};

    #[test]
    fn a_run_that_is_suspended_for_kueue_wants_its_pods() {
        let cron = json!({"spec": {"jobTemplate": {"metadata": {"labels": {krake_workload::jobs::QUEUE_NAME: "lab"}},
            "spec": {"suspend": true, "parallelism": 2, "template": {"spec": {}}}}}});
        let wish = Wish::new("a", run_of(&cron, "a"), Way::Free, Timestamp::default());
        assert_eq!(wish.wants, 2);
    }

    #[test]
    fn one_run_of_a_cron_job_is_counted_and_each_further_one_needs_its_turn() {
        let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "c"},
            "spec": {"jobTemplate": {"spec": {"template": {"spec": {}}}}}});
        let assignment = run(
            &records(CopyRole::Active, std::slice::from_ref(&cron)),
            None,
        )
        .assignment;
        let open = |at: i64, is_admitted| OpenRun {
            name: at.to_string(),
            component: title(&cron),
            created: Timestamp::from_millis(at),
            is_admitted,
        };
        let waiting = TimedJob {
            name: "0".into(),
            component: title(&cron),
            state: JobState::Waiting,
            created: Timestamp::default(),
            measured: None,
            is_paused: false,
            started: None,
        };
        let ways = |runs: &[OpenRun], due: &[(TimedJob, Value)], since: i64| {
            let observed = Observed {
                runs: runs.to_vec(),
                ..ready()
            };
            let all = Turns::default().wishes(
                &assignment,
                &observed,
                due,
                Some(Timestamp::from_millis(since)),
            );
            Vec::from_iter(
                all.into_iter()
                    .map(|wish| (wish.name, wish.way, wish.is_intruding)),
            )
        };
        let (beside, due) = (Way::Beside(title(&cron), 1), [(waiting, cron.clone())]);
        assert_eq!(ways(&[open(1, false)], &[], 0), []);
        assert_eq!(
            ways(&[open(1, false), open(2, false)], &[], 0),
            [("2".into(), beside.clone(), true)]
        );
        assert_eq!(
            ways(&[open(1, false), open(2, false)], &[], 3),
            [],
            "runs from before the upgrade stay"
        );
        assert_eq!(ways(&[], &due, 0), [("0".into(), Way::Free, false)]);
        assert_eq!(
            ways(&[open(1, false)], &due, 0),
            [("0".into(), beside, false)]
        );
    }
}
