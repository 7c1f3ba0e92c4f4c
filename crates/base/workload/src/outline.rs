//! What an owner has to know of manifests. It is much smaller than they are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_model::Viewed as _;
use serde_json::{Value, json};

use crate::data::Claims;
use crate::hooks::{Chart, HOOK};
use crate::jobs::parts::is_part;
use crate::jobs::{JobOutline, Schedule, has_end, is_lasting_pod, is_not_repeated};
use crate::jobs::{is_repeated, may_end};
use crate::moving::Moving;
use crate::shipped::{is_refused, is_shipped, origin};
use crate::{custom, outage};
use crate::{digest, full_names, history, pods, title};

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
    /// The other Jobs and Pods that run again only on empty volumes: their titles by their digests.
    pub set_up: BTreeMap<String, String>,
    /// The same for its custom objects of unknown kinds, which never run again after an end.
    pub operated: BTreeMap<String, String>,
    /// By the digests in these two: the digests of their objects without labels and annotations.
    pub specs: BTreeMap<String, String>,
    /// Whether it is a part of an array.
    pub is_part: bool,
    /// What else decides about its moves.
    pub moving: Moving,
    /// Its Jobs and Pods, if it has data.
    pub runs: Vec<RunOutline>,
    /// Its Jobs.
    pub jobs: Vec<JobOutline>,
    /// The plain objects that its sites refuse, as their reports name them.
    pub refused: Vec<String>,
    /// The one of these without which it is down.
    pub refused_workload: Option<String>,
    /// Its CronJobs, if all of them may wait and nothing else of it runs.
    pub schedules: Vec<Schedule>,
    /// The namespaces in its [`full_names`].
    pub named_namespaces: BTreeSet<String>,
}

/// A Job or a Pod among the manifests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOutline {
    /// Its kind and name, such as `Job/seed`.
    pub title: String,
    /// The digest of its manifest.
    pub digest: String,
    /// Whether the site runs it as a hook, and so again for each revision.
    pub is_hook: bool,
}

fn runs_of(manifests: &[Value]) -> Vec<RunOutline> {
    let chart = Chart::of(manifests);
    let runs = chart.all().filter(|one| has_end(one));
    runs.map(|one| RunOutline {
        title: title(one),
        digest: digest(one),
        is_hook: chart.hooks.contains(&one),
    })
    .collect()
}

/// A plain object that is deleted and created again is another one.
fn spec_digest(manifest: &Value) -> String {
    let uid = origin(manifest).map(|(uid, _)| uid);
    let mut bare = manifest.clone();
    bare["metadata"] = json!([manifest.view().name(), uid]);
    digest(&bare)
}

impl Outline {
    /// Reads manifests.
    pub fn of(manifests: &[Value]) -> Self {
        let exposed = manifests.iter().filter(|manifest| {
            let kind = manifest["spec"]["type"].as_str();
            manifest["kind"] == "Service" && matches!(kind, Some("LoadBalancer" | "NodePort"))
        });
        let exposed = exposed.filter_map(|service| service.view().try_name());
        let full_names = full_names::find(manifests, |_, _| false).into_iter();
        let jobs = manifests.iter().filter_map(JobOutline::of);
        let claims = Claims::of(manifests);
        let refused = manifests.iter().filter(|one| is_refused(one));
        let mut with_pods = manifests.iter().filter(|one| pods::spec_in(one).is_some());
        let only = with_pods
            .clone()
            .next()
            .filter(|_| with_pods.all(is_refused));
        let qualified =
            |one: &Value| format!("{}/{}", custom::qualified_kind(one), one.view().name());
        let once = manifests.iter().filter(|manifest| {
            may_end(manifest)
                && !(is_repeated(manifest) || is_not_repeated(manifest) || is_lasting_pod(manifest))
                && (is_shipped(manifest) || !manifest.view().has(HOOK))
        });
        let once = Vec::from_iter(once.map(|manifest| (digest(manifest), manifest)));
        let titles = |is_known: bool| {
            let meant = once.iter().filter(|(_, work)| has_end(work) == is_known);
            meant.map(|(id, work)| (id.clone(), title(work))).collect()
        };
        Self {
            set_up: titles(true),
            operated: titles(false),
            specs: (once
                .iter()
                .map(|(id, work)| (id.clone(), spec_digest(work))))
            .collect(),
            is_part: manifests.iter().any(is_part),
            moving: Moving::of(manifests),
            runs: runs_of(if claims.has_data() { manifests } else { &[] }),
            refused: refused.map(qualified).collect(),
            refused_workload: outage::cause(manifests, is_refused).or(only).map(qualified),
            jobs: jobs.collect(),
            schedules: Schedule::of_all(manifests).unwrap_or_default(),
            named_namespaces: full_names.map(|name| name.namespace).collect(),
            digest: history::digest_of(manifests),
            grace: pods::grace(manifests),
            exposed: exposed.map(str::to_owned).collect(),
            claims,
            run_once: manifests
                .iter()
                .filter(|one| is_not_repeated(one))
                .map(digest)
                .collect(),
        }
    }
}
