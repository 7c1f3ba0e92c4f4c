//! The watts that running Jobs keep while they lack pods: before the first one, between two, and
//! during a backoff. The cluster creates the next pods without asking the site.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use krake_driver::{Observed, PodTime};
use krake_model::application::Assignment;
use krake_model::{AppUid, Timestamp};
use krake_node_catalog::clock::now;
use krake_savings::{Size, Watts};
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::title;

use super::{Levers, Power, id_of, total};
use crate::agent::CopyKey;
use crate::agent::capacity::COUNTED_WITHIN_MS;

/// Whether a Job keeps its watts. One that gets no pod must not block the site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// It keeps them until this time, unless it gets a pod.
    Until(Timestamp),
    /// It has had a pod, or the site cannot suspend it.
    Kept,
    /// Others may take them.
    Lapsed,
}

/// A running Job, JobSet or run of a CronJob.
struct Hold {
    kind: JobKind,
    name: String,
    /// What it draws with all pods that it may have at once.
    watts: f64,
    claim: Claim,
    /// Whether it would wait for the limit if it were suspended. A hook, for example, would not.
    obeys_limit: bool,
}

/// The pods of a copy.
#[derive(Default)]
struct Pods {
    /// The names of the Jobs with pods that run, or have just ended.
    jobs: BTreeSet<String>,
    /// What the pods without a Job draw.
    others: f64,
}

/// The holds and the pods of each copy.
#[derive(Default)]
pub(super) struct Held {
    /// By the identities of their tickets.
    holds: BTreeMap<CopyKey, BTreeMap<AppUid, Hold>>,
    pods: BTreeMap<CopyKey, Pods>,
}

impl Hold {
    fn note(&mut self, pods: Option<&Pods>) {
        let is_own =
            |rest: &str| rest.is_empty() || self.kind == JobKind::JobSet && rest.starts_with('-');
        let jobs = pods
            .into_iter()
            .flat_map(|pods| pods.jobs.range(self.name.clone()..));
        let has_pod = jobs
            .map_while(|job| job.strip_prefix(&self.name))
            .any(is_own);
        if has_pod {
            self.claim = Claim::Kept;
        }
    }

    /// Only the pods that were read `now` can show that it has none.
    fn expire(&mut self, now: Timestamp) {
        if matches!(self.claim, Claim::Until(end) if end <= now) {
            self.claim = Claim::Lapsed;
        }
    }
}

impl Held {
    /// Takes the pods of a backend.
    pub(super) fn note_pods(&mut self, backend: &str, pods: &[PodTime], watts: &Watts) {
        self.pods.retain(|(_, at), _| at != backend);
        for (uid, pod) in pods.iter().filter_map(|pod| Some((pod.uid?, pod))) {
            let own = self.pods.entry((uid, backend.to_owned())).or_default();
            own.jobs.extend(pod.job.clone());
            if pod.job.is_none() && pod.to.is_none() {
                own.others += watts.watts(&Size::of_pod(&pod.requests, &pod.devices, &pod.models));
            }
        }
        for (key, holds) in &mut self.holds {
            for hold in holds.values_mut().filter(|_| key.1 == backend) {
                hold.note(self.pods.get(key));
                hold.expire(now());
            }
        }
    }

    fn replace(&mut self, key: CopyKey, mut holds: BTreeMap<AppUid, Hold>) {
        let before = self.holds.remove(&key).unwrap_or_default();
        for (id, hold) in &mut holds {
            hold.claim = before.get(id).map_or(hold.claim, |one| one.claim);
            hold.note(self.pods.get(&key));
        }
        self.holds
            .extend((!holds.is_empty()).then_some((key, holds)));
    }
}

fn holds_of(
    assignment: &Assignment,
    observed: &Observed,
    queued: &BTreeSet<String>,
    levers: &Levers,
) -> BTreeMap<AppUid, Hold> {
    let mut holds = BTreeMap::new();
    for manifest in &assignment.manifests {
        let (Some(job), title) = (JobView::of(manifest), title(manifest)) else {
            continue;
        };
        let Some(width) = observed.widths.get(&title).filter(|width| width.now > 0) else {
            continue;
        };
        let claim = match job.is_suspendable() {
            true => Claim::Until(now().plus_millis(COUNTED_WITHIN_MS)),
            false => Claim::Kept,
        };
        let mut hold = |label: &str, name: &str, watts: f64, obeys_limit: bool| {
            let hold = Hold {
                kind: job.kind,
                name: name.to_owned(),
                watts,
                claim,
                obeys_limit,
            };
            holds.insert(id_of(assignment.uid, label), hold);
        };
        if job.kind == JobKind::CronJob {
            let watts = levers.watts_of(from_ref(manifest), None);
            let runs = observed.runs.iter().filter(|run| run.component == title);
            runs.for_each(|run| hold(&run.name, &run.name, watts, run.is_admitted));
        } else if matches!(job.kind, JobKind::Job | JobKind::JobSet) {
            let pods = narrowed(manifest, width.now.min(width.useful));
            let watts = levers.watts_of(&[pods], None);
            hold(&job.label(), job.name(), watts, queued.contains(&title));
        }
    }
    holds
}

impl Power {
    /// Notes which Jobs of a copy run, and how many pods they may have. `queued` gives the titles of
    /// those that resume only through the queue.
    pub(crate) fn note_widths(
        &self,
        assignment: &Assignment,
        observed: Option<&Observed>,
        queued: impl Fn() -> BTreeSet<String>,
    ) {
        let levers = self.levers.lock().clone();
        let observed = observed.filter(|_| levers.may_limit);
        let holds = observed.map(|observed| holds_of(assignment, observed, &queued(), &levers));
        let key = (assignment.uid, assignment.backend.clone());
        self.held.lock().replace(key, holds.unwrap_or_default());
    }

    /// Forgets the running Jobs of a copy.
    pub(crate) fn forget_widths(&self, key: &CopyKey) {
        self.held.lock().holds.remove(key);
    }

    /// What each copy with running Jobs draws when these have all their pods. A Job whose further
    /// pods count as a promise has only its watts `before` that.
    pub(super) fn with_all_pods(&self, before: &BTreeMap<AppUid, f64>) -> Vec<(AppUid, f64)> {
        let (held, ledger) = (self.held.lock(), &self.context.ledger);
        let assigned = held
            .holds
            .iter()
            .filter(|((uid, backend), _)| ledger.runs(uid, backend));
        let all = assigned.map(|(key, holds)| {
            let kept = holds.iter().filter(|(_, hold)| hold.claim != Claim::Lapsed);
            let jobs =
                kept.map(|(id, hold)| hold.watts.min(*before.get(id).unwrap_or(&hold.watts)));
            let others = held.pods.get(key).map(|pods| pods.others);
            (key.0, jobs.chain(others).sum())
        });
        all.collect()
    }

    /// The Jobs that have got no pod, and whose watts others have taken. They would exceed the limit
    /// if they got one after all.
    pub(crate) fn displaced(&self, limit: f64) -> Vec<(CopyKey, String)> {
        let mut lapsed = Vec::new();
        for (key, holds) in &self.held.lock().holds {
            let holds = holds.values();
            let holds = holds.filter(|hold| hold.claim == Claim::Lapsed && hold.obeys_limit);
            lapsed.extend(holds.map(|hold| (hold.watts, (key.clone(), hold.name.clone()))));
        }
        if !lapsed.is_empty() {
            let mut left = limit - total(&self.draws(None));
            lapsed.retain(|(watts, _)| {
                let fits = *watts <= left;
                left -= if fits { *watts } else { 0.0 };
                !fits
            });
        }
        Vec::from_iter(lapsed.into_iter().map(|(_, job)| job))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_lapses_unless_the_job_has_had_an_own_pod() {
        let pods = Pods {
            jobs: ["a-b", "a.c", "a-workers-0"].map(String::from).into(),
            others: 0.0,
        };
        let is_kept = |kind, name: &str| {
            let mut hold = Hold {
                kind,
                name: name.to_owned(),
                watts: 1.0,
                claim: Claim::Until(Timestamp::from_millis(2)),
                obeys_limit: true,
            };
            hold.expire(Timestamp::from_millis(1));
            assert_ne!(hold.claim, Claim::Lapsed);
            hold.note(Some(&pods));
            hold.note(None);
            hold.expire(Timestamp::from_millis(2));
            hold.claim != Claim::Lapsed
        };
        assert!(is_kept(JobKind::Job, "a-b") && is_kept(JobKind::JobSet, "a"));
        assert!(!is_kept(JobKind::Job, "a") && !is_kept(JobKind::JobSet, "a-work"));
    }
}
