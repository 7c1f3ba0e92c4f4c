//! The watts that running Jobs keep while they lack pods: between two pods, and during a backoff.
//! The cluster creates the next pods without asking the site.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use krake_driver::{Observed, PodTime};
use krake_model::AppUid;
use krake_model::application::Assignment;
use krake_savings::{Size, Watts};
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::title;

use super::{Levers, Power, id_of};
use crate::agent::CopyKey;

/// A running Job, JobSet or run of a CronJob.
struct Hold {
    kind: JobKind,
    name: String,
    /// What it draws with all pods that it may have at once.
    watts: f64,
    /// Whether it has had a pod. One that can create none must not block the site.
    has_begun: bool,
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
        self.has_begun |= has_pod;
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
            holds
                .values_mut()
                .for_each(|hold| hold.note(self.pods.get(key)));
        }
    }

    fn replace(&mut self, key: CopyKey, mut holds: BTreeMap<AppUid, Hold>) {
        let before = self.holds.remove(&key).unwrap_or_default();
        for (id, hold) in &mut holds {
            hold.has_begun = before.get(id).is_some_and(|one| one.has_begun);
            hold.note(self.pods.get(&key));
        }
        self.holds
            .extend((!holds.is_empty()).then_some((key, holds)));
    }
}

fn holds_of(
    assignment: &Assignment,
    observed: &Observed,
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
        let mut hold = |label: &str, name: &str, watts: f64| {
            let hold = Hold {
                kind: job.kind,
                name: name.to_owned(),
                watts,
                has_begun: false,
            };
            holds.insert(id_of(assignment.uid, label), hold);
        };
        if job.kind == JobKind::CronJob {
            let watts = levers.watts_of(from_ref(manifest), None);
            let runs = observed.runs.iter().filter(|run| run.component == title);
            runs.for_each(|run| hold(&run.name, &run.name, watts));
        } else if matches!(job.kind, JobKind::Job | JobKind::JobSet) {
            let pods = narrowed(manifest, width.now.min(width.useful));
            hold(&job.label(), job.name(), levers.watts_of(&[pods], None));
        }
    }
    holds
}

impl Power {
    /// Notes which Jobs of a copy run, and how many pods they may have.
    pub(crate) fn note_widths(&self, assignment: &Assignment, observed: Option<&Observed>) {
        let levers = self.levers.lock().clone();
        let observed = observed.filter(|_| levers.may_limit);
        let holds = observed.map(|observed| holds_of(assignment, observed, &levers));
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
            let begun = holds.iter().filter(|(_, hold)| hold.has_begun);
            let jobs =
                begun.map(|(id, hold)| hold.watts.min(*before.get(id).unwrap_or(&hold.watts)));
            let others = held.pods.get(key).map(|pods| pods.others);
            (key.0, jobs.chain(others).sum())
        });
        all.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_begins_with_the_first_own_pod_and_outlasts_it() {
        let pods = Pods {
            jobs: ["a-b", "a.c", "a-workers-0"].map(String::from).into(),
            others: 0.0,
        };
        let has_begun = |kind, name: &str| {
            let mut hold = Hold {
                kind,
                name: name.to_owned(),
                watts: 1.0,
                has_begun: false,
            };
            hold.note(Some(&pods));
            hold.note(None);
            hold.has_begun
        };
        assert!(has_begun(JobKind::Job, "a-b") && has_begun(JobKind::JobSet, "a"));
        assert!(!has_begun(JobKind::Job, "a") && !has_begun(JobKind::JobSet, "a-work"));
    }
}
