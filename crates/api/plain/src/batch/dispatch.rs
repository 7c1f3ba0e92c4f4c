//! Which Jobs of a namespace have an Application now.
//!
//! A Job has one from shortly before its start until its end is recorded. Sites order the
//! Applications that wait, so they need only the first few of each size and priority.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use krake_model::Viewed as _;
use krake_model::application::{ApplicationStatus, CopyRole, CopyState};
use krake_model::condition::{ConditionType, Reason};
use krake_model::keys::REQUIRE;
use krake_model::keys::{DURATION, FINISH_WITHIN};
use krake_workload::digest;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::{JobSettings, Progress};
use krake_workload::jobs::{JobView, Trouble, lingers};
use krake_workload::pods::{Pods, all_pods};
use krake_workload::shipped::{has_ended, origin};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::barred::Barred;
use super::{Placed, array, width};

/// The Applications without a site that each class of Jobs has.
pub const WAITING_OF_CLASS: usize = 16;
/// The Applications without a site that a namespace has. The first of each class may double that.
const WAITING_MAX: usize = 128;
/// From this number of Applications that no site can run, their classes get no more.
const BARRED_MAX: usize = 32;
/// The most failed Jobs that a summary names. Each costs a write of the namespace's Application.
const FAILED_MAX: usize = 20;
/// The fields of a container that have no effect on where it fits.
const OF_TASK: [&str; 8] = [
    "args",
    "command",
    "env",
    "envFrom",
    "image",
    "name",
    "volumeMounts",
    "workingDir",
];

/// What the dispatch knows of a Job that is placed by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Its UID.
    pub uid: String,
    /// Its place in the order of its namespace. Lower ones start first.
    pub turn: (Reverse<i64>, u64),
    /// The same for all Jobs that fit the same sites, and have the same priority and window.
    pub class: String,
    /// Its state.
    pub progress: Progress,
    /// Whether it has ended, or is being deleted.
    pub is_over: bool,
    /// Whether it has ended, and keeps its Application because its pods outlast that.
    pub lingers: bool,
    /// The pods that it asks for.
    pub width: u64,
    /// What it has to do with arrays.
    pub role: Role,
}

/// What a Job has to do with [arrays](mod@super::array).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Nothing.
    Single,
    /// It is an Indexed Job that runs at one site.
    Whole,
    /// It is one that its site stops, so that it can be split.
    Stopping,
    /// Its parts run in its place, so it gets no Application.
    Split,
    /// It is such a part.
    Part,
}

impl Job {
    /// Reads a stored Job. Later Jobs have a higher number in `created`.
    pub fn of(job: &Value, created: u64) -> Self {
        let priority = JobSettings::of(job).priority();
        let shape = |pods: Pods<'_>| {
            let mut pod = pods.template["spec"]
                .as_object()
                .cloned()
                .unwrap_or_default();
            pod.retain(|key, _| !["hostname", "volumes"].contains(&key.as_str()));
            let lists = pod.values_mut().filter_map(Value::as_array_mut);
            for container in lists.flatten().filter_map(Value::as_object_mut) {
                container.retain(|key, _| !OF_TASK.contains(&key.as_str()));
            }
            json!([pod, pods.count])
        };
        let pods = Vec::from_iter(all_pods(job).unwrap_or_default().into_iter().map(shape));
        let terms = [FINISH_WITHIN, DURATION, REQUIRE].map(|key| job.view().annotation(key));
        Self {
            uid: job.view().uid().to_owned(),
            turn: (Reverse(priority.unwrap_or(0)), created),
            class: digest(&json!([job["kind"], pods, priority, terms])),
            lingers: lingers(job) && !job.view().is_deleted(),
            width: width::of(job),
            is_over: has_ended(job) || job.view().is_deleted(),
            progress: Progress::of_plain(job),
            role: match Placed::of(job) {
                Some(Placed::Split) => Role::Split,
                _ if array::is_part(job) => Role::Part,
                _ if array::is_stopping(job) => Role::Stopping,
                _ if array::is_array(job) => Role::Whole,
                _ => Role::Single,
            },
        }
    }
}

/// What the dispatch knows of the Application of a Job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Child {
    /// The UID of its Job.
    pub job: String,
    /// Whether it is being deleted.
    pub is_deleted: bool,
    /// Whether it has a site.
    pub is_placed: bool,
    /// Whether its status names a copy.
    pub shows_copy: bool,
    /// Whether its owner has found no site with capacity for it.
    pub is_turned_down: bool,
    /// Whether no site can ever run it.
    pub is_barred: bool,
    /// Its site.
    pub site: Option<String>,
    /// The pods that its quota has left it.
    pub width: u64,
    /// What is wrong at its site.
    pub trouble: Option<Trouble>,
}

fn trouble_at_site(status: &Value) -> Option<Trouble> {
    let status = ApplicationStatus::deserialize(status).ok()?;
    let copy = status
        .copies
        .iter()
        .find(|copy| copy.role == CopyRole::Active)?;
    let violates = status
        .condition(&ConditionType::PolicyMet)
        .is_some_and(|met| met.status == "False" && met.reason != Reason::DataAtExcludedSite);
    match copy.state {
        CopyState::Unknown => Some(Trouble::Lost),
        CopyState::Ready => None,
        _ if violates => Some(Trouble::Violates),
        _ => copy
            .known_cause()
            .filter(|cause| cause.is_of_container())
            .map(|_| Trouble::Stuck),
    }
}

impl Child {
    /// Reads a stored Application.
    pub fn of(application: &Value) -> Self {
        let job = application
            .manifests()
            .iter()
            .find(|one| JobView::job(one).is_some());
        let status = &application["status"];
        Self {
            job: job.and_then(origin).unwrap_or_default().0.to_owned(),
            is_deleted: application.view().is_deleted(),
            is_placed: application.app_view().active().next().is_some(),
            shows_copy: application.app_view().active().next().is_some(),
            is_turned_down: application
                .view()
                .conditions()
                .iter()
                .any(|one| one["reason"] == Reason::Unplaceable),
            is_barred: status["noSiteAdmits"] == true,

            site: application
                .app_view()
                .active()
                .next()
                .map(|copy| copy.site().to_owned()),
            width: job.map_or(0, width::of),
            trouble: trouble_at_site(status),
        }
    }
}

/// The Jobs whose Applications change, by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan<'a> {
    /// Those that get one, in their order.
    pub created: Vec<&'a str>,
    /// Those that keep it.
    pub kept: Vec<&'a str>,
    /// Those that lose it.
    pub deleted: Vec<&'a str>,
}

/// The value of the annotation [`krake_model::keys::SUMMARY`] for these Jobs. With `names_failed`,
/// failed Jobs follow the worst one, as `failed:LABEL`. The last release would misread these words.
pub fn summary(
    jobs: &BTreeMap<&str, &Job>,
    children: &BTreeMap<&str, &Child>,
    barred: &Barred,
    names_failed: bool,
) -> Option<String> {
    let whole = jobs.values().filter(|job| job.role != Role::Part);
    let progress = whole.map(|job| job.progress).min()?;
    let troubled = jobs.iter().filter_map(|(name, job)| {
        let trouble = match job.progress {
            Progress::Failed if job.role != Role::Part => Trouble::Failed,
            _ if job.is_over => return None,
            Progress::Waiting if barred.has(job) => Trouble::Barred,
            _ => children.get(name)?.trouble?,
        };
        let array = array::array_of(name).filter(|_| job.role == Role::Part);
        Some((trouble, job.turn, array.unwrap_or(name)))
    });
    let mut text = progress.word().to_owned();
    if let Some((worst, _, first)) = troubled.clone().min() {
        text += &worst.of_job(first);
        let failed = troubled.clone().filter(|(trouble, _, name)| {
            names_failed && *trouble == Trouble::Failed && *name != first
        });
        let mut failed = Vec::from_iter(failed);
        failed.sort_unstable();
        // Not each Job that no site can run has an Application that says so.
        let others = troubled.filter(|(trouble, _, name)| {
            (*trouble, worst) == (Trouble::Barred, Trouble::Barred) && *name != first
        });
        let others = BTreeSet::from_iter(others.map(|(.., name)| name));
        text.extend(
            others
                .into_iter()
                .take(BARRED_MAX)
                .flat_map(|name| [" ", name]),
        );
        if worst == Trouble::Failed && !failed.is_empty() {
            // The word of this trouble is empty.
            text.push(' ');
        }
        let failed = failed.into_iter().take(FAILED_MAX);
        text.extend(failed.flat_map(|(.., name)| [" failed:", name]));
    }
    Some(text)
}

/// The site with the most of a namespace's Pods that are placed by themselves.
pub fn site_of_pods<'a>(children: &BTreeMap<&str, &'a Child>) -> Option<&'a str> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (_, pod) in children
        .iter()
        .filter(|(name, pod)| JobKind::Pod.name_in(name).is_some() && !pod.is_deleted)
    {
        pod.site
            .iter()
            .for_each(|site| *counts.entry(site).or_default() += 1);
    }
    counts
        .into_iter()
        .max_by_key(|(_, count)| *count)
        .map(|(site, _)| site)
}

/// Compares the Jobs of a namespace with their Applications. Both are listed by the Job's label.
/// Each class has at most `window` Applications without a site.
pub fn plan<'a>(
    jobs: &BTreeMap<&'a str, &Job>,
    children: &BTreeMap<&'a str, &Child>,
    window: usize,
) -> Plan<'a> {
    let mut plan = Plan::default();
    let (mut waiting, mut barred) = (
        BTreeMap::<&str, usize>::new(),
        BTreeMap::<&str, usize>::new(),
    );
    for (name, child) in children.iter().filter(|(_, child)| !child.is_deleted) {
        let job = jobs.get(name).filter(|job| {
            job.uid == child.job && job.role != Role::Split && (!job.is_over || job.lingers)
        });
        match job.filter(|job| child.is_placed || job.progress != Progress::Suspended) {
            None => {
                plan.deleted.push(name);
                continue;
            }
            Some(_) if child.is_placed => {}
            Some(job) if child.is_barred => *barred.entry(&job.class).or_default() += 1,
            Some(job) => *waiting.entry(&job.class).or_default() += 1,
        }
        plan.kept.push(name);
    }
    let has_barred_enough = barred.values().sum::<usize>() >= BARRED_MAX;
    let count: usize = waiting.values().sum();
    let mut next = Vec::from_iter(jobs.iter().filter(|(name, job)| {
        let is_hopeless = has_barred_enough && barred.contains_key(&*job.class);
        !(job.is_over
            || job.role == Role::Split
            || job.progress == Progress::Suspended
            || is_hopeless
            || children.contains_key(*name))
    }));
    next.sort_unstable_by_key(|(_, job)| job.turn);
    let mut ranked = Vec::new();
    for (name, job) in next {
        let class = waiting.entry(&job.class).or_default();
        if *class < window {
            ranked.push((*class, job.turn, *name));
            *class += 1;
        }
    }
    // Each class gets its first Application before any gets its second.
    ranked.sort_unstable();
    let firsts = ranked.partition_point(|(rank, ..)| *rank == 0);
    let [left, left_for_firsts] = [1, 2].map(|times| (times * WAITING_MAX).saturating_sub(count));
    ranked.truncate(left.max(firsts.min(left_for_firsts)));
    ranked.sort_unstable_by_key(|(_, turn, _)| *turn);
    plan.created = ranked.into_iter().map(|(.., name)| name).collect();
    plan
}
