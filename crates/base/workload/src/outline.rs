//! What an owner has to know of manifests. It is much smaller than they are.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::data::Claims;
use crate::jobs::{JOB, JobOutline, Schedule, is_not_repeated};
use crate::needs::kind_of;
use crate::{digest, full_names, history, pods};

/// The facts about one revision of an application's manifests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outline {
    /// The digest of the revision.
    pub digest: String,
    /// The longest time that a pod gets to stop.
    pub grace: Duration,
    /// The Services whose ports are reached from outside the cluster.
    pub exposed: BTreeSet<String>,
    /// Where its data is.
    pub claims: Claims,
    /// Digests of the Jobs that must not run again at another site.
    pub run_once: BTreeSet<String>,
    /// Its Jobs.
    pub jobs: Vec<JobOutline>,
    /// Its CronJobs, if all of them may wait and nothing else of it runs.
    pub schedules: Vec<Schedule>,
    /// The namespaces in its [`full_names`].
    pub named_namespaces: BTreeSet<String>,
}

impl Outline {
    /// Reads manifests.
    pub fn of(manifests: &[Value]) -> Self {
        let exposed = manifests.iter().filter(|manifest| {
            let kind = manifest["spec"]["type"].as_str();
            manifest["kind"] == "Service" && matches!(kind, Some("LoadBalancer" | "NodePort"))
        });
        let exposed = exposed.filter_map(|service| service["metadata"]["name"].as_str());
        let full_names = full_names::find(manifests, |_, _| false).into_iter();
        let jobs = manifests.iter().filter(|one| kind_of(one) == JOB);
        Self {
            jobs: jobs.map(JobOutline::of).collect(),
            schedules: Schedule::of_all(manifests).unwrap_or_default(),
            named_namespaces: full_names.map(|name| name.namespace).collect(),
            digest: history::digest_of(manifests),
            grace: pods::grace(manifests),
            exposed: exposed.map(str::to_owned).collect(),
            claims: Claims::of(manifests),
            run_once: manifests
                .iter()
                .filter(|one| is_not_repeated(one))
                .map(digest)
                .collect(),
        }
    }
}
