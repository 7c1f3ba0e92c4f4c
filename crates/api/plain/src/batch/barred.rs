//! Jobs that no site can run give their quota to the others of their namespace.
//!
//! Only a Job with an Application learns that a site can run it again, and an Application needs
//! quota. So such Jobs go behind all others, and take turns among themselves.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;

use super::dispatch::{Child, Job};

/// For how many milliseconds such Jobs keep their quota while only others like them wait for it.
const TURN_MS: u64 = 20_000;

/// The Jobs of a namespace that no site could run at their last attempt.
#[derive(Debug, Default)]
pub struct Barred {
    /// By UID: the class, and when the Job has last given up its quota.
    jobs: BTreeMap<String, (String, Timestamp)>,
    classes: BTreeSet<String>,
}

impl Barred {
    /// Notes the verdicts of the sites. A Job that has changed its class has a new chance.
    pub fn note(&mut self, jobs: &BTreeMap<&str, &Job>, children: &BTreeMap<&str, &Child>) {
        let barred = jobs.iter().filter_map(|(name, job)| {
            let known = self.jobs.get(&job.uid).filter(|it| it.0 == job.class);
            let child = children.get(name).filter(|child| child.job == job.uid);
            let child = child.filter(|child| !child.is_deleted);
            let is_barred = child.map_or(known.is_some(), |child| child.is_barred);
            let yielded = known.map_or_else(Timestamp::default, |it| it.1);
            (is_barred && !job.is_over).then(|| (job.uid.clone(), (job.class.clone(), yielded)))
        });
        self.jobs = barred.collect();
        self.classes = self.jobs.values().map(|it| it.0.clone()).collect();
    }

    /// Whether there is no such Job.
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Whether this is such a Job.
    pub fn has(&self, job: &Job) -> bool {
        self.jobs.contains_key(&job.uid)
    }

    /// `None` for a Job that goes first. Those that resemble a barred one follow in this order.
    pub fn rank(&self, job: &Job) -> Option<Option<Timestamp>> {
        let own = self.jobs.get(&job.uid).map(|it| it.1);
        self.classes.contains(&job.class).then_some(own)
    }

    /// Whether they keep their quota although this Job waits for it.
    pub fn keep_from(&self, job: &Job, now: Timestamp) -> bool {
        let is_recent = |(_, at): &(String, Timestamp)| now.millis_since(*at) < TURN_MS;
        self.rank(job).is_some() && self.jobs.values().any(is_recent)
    }

    /// Notes that a Job has given up its quota.
    pub fn note_yield(&mut self, job: &Job, now: Timestamp) {
        self.jobs.insert(job.uid.clone(), (job.class.clone(), now));
    }
}
