//! How far the Jobs of an application are, by its status.

use krake_model::Viewed as _;
use krake_model::application::{AppPhase, ApplicationStatus, CopyRole, CopyState};
use krake_model::jobs::JobState;
use krake_model::keys::SUMMARY;
use serde_json::Value;

use super::JobKind;
use super::comes_to_rest;
use super::{JobEnd, JobOutline, JobView};
use crate::shipped::is_shipped;
use crate::title;

/// The state of a Job. Of several Jobs, the first state in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    /// A pod of it runs.
    Running,
    /// It waits for a site, for capacity or for its hour.
    Waiting,
    /// It has failed permanently.
    Failed,
    /// Its user has suspended it.
    Suspended,
    /// It has completed.
    Succeeded,
}

/// The stored word of each state.
const WORDS: [(Progress, &str); 5] = [
    (Progress::Running, "Running"),
    (Progress::Waiting, "Waiting"),
    (Progress::Failed, "Failed"),
    (Progress::Suspended, "Suspended"),
    (Progress::Succeeded, "Succeeded"),
];

impl Progress {
    /// The state of one Job. `is_current`: the status is about the spec that has this manifest.
    pub fn of(manifest: &Value, status: &ApplicationStatus, is_current: bool) -> Self {
        let (Some(job), name) = (JobOutline::of(manifest), title(manifest)) else {
            return Self::Waiting;
        };
        let open = status.unready.iter().find(|one| one.name == name);
        let timed = status.jobs.iter().find(|one| one.name == job.name);
        let mut active = status
            .copies
            .iter()
            .filter(|one| one.role == CopyRole::Active);
        match (open, timed.map(|one| one.state), status.phase) {
            _ if status.failed_jobs.contains(&job.digest) => Self::Failed,
            (None, ..) if status.completed_jobs.contains(&job.digest) => Self::Succeeded,
            _ if job.is_suspended => Self::Suspended,
            (_, Some(JobState::Waiting), _) | (.., Some(AppPhase::Lost)) => Self::Waiting,
            (_, Some(JobState::Started), _) => Self::Running,
            (Some(open), ..) if open.ready > 0 => Self::Running,
            _ if !is_current || open.is_some() => Self::Waiting,

            (.., Some(AppPhase::Degraded))
                if job.is_hook
                    && active.clone().any(|one| {
                        (one.message.as_ref())
                            .is_some_and(|text| krake_model::legacy::blames(text, &name))
                    }) =>
            {
                Self::Failed
            }
            _ if job.is_hook => Self::Waiting,
            // A stored status may lack the lists of Jobs.
            (.., Some(AppPhase::Running)) if status.is_ready() => Self::Succeeded,
            _ if status.unready.is_empty()
                && active
                    .any(|one| one.state == CopyState::Progressing && one.ready_pods() > 0) =>
            {
                Self::Running
            }
            _ => Self::Waiting,
        }
    }

    /// The state of an application that runs only Jobs.
    pub fn of_all(
        manifests: &[Value],
        status: &ApplicationStatus,
        is_current: bool,
    ) -> Option<Self> {
        manifests.iter().all(comes_to_rest).then_some(())?;
        let jobs = manifests.iter().filter(|manifest| {
            JobView::job(manifest)
                .is_some_and(|job| !job.settings().is_hook() || is_shipped(manifest))
        });
        jobs.map(|job| Self::of(job, status, is_current)).min()
    }

    /// The state of a plain Job, by its own status.
    pub fn of_plain(job: &Value) -> Self {
        let job = JobView::of(job).unwrap_or_else(|| JobView::live(JobKind::Job, job));
        match job.end() {
            Some(JobEnd::Failed(_)) => Self::Failed,
            Some(JobEnd::Succeeded) => Self::Succeeded,
            None if job.is_suspended_by_user() => Self::Suspended,
            None if job.is_at_work() => Self::Running,
            None => Self::Waiting,
        }
    }

    /// Reads the annotation [`SUMMARY`] of an Application that has nothing else to run.
    pub fn of_summary(application: &Value) -> Option<Self> {
        let text = application.view().annotation(SUMMARY);
        let word = text
            .filter(|_| application.manifests().is_empty())?
            .split(' ')
            .next()?;
        Some(WORDS.into_iter().find(|(_, known)| *known == word)?.0)
    }

    /// Its word in that annotation.
    pub fn word(self) -> &'static str {
        let found = WORDS.into_iter().find(|(progress, _)| *progress == self);
        found.map_or("", |(_, word)| word)
    }

    /// Whether no pod will run any more.
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Failed | Self::Succeeded)
    }
}

/// What is wrong with a Job that is placed by itself. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trouble {
    /// It waits for a silent site.
    Lost,
    /// No site can run it.
    Barred,
    /// It runs at a site that its constraints exclude.
    Violates,
    /// Its containers crash, or cannot start.
    Stuck,
    /// It has failed permanently.
    Failed,
}

/// What follows the Job's label in the annotation [`SUMMARY`].
const TROUBLES: [(Trouble, &str); 5] = [
    (Trouble::Lost, "lost"),
    (Trouble::Barred, "barred"),
    (Trouble::Violates, "violates"),
    (Trouble::Stuck, "stuck"),
    (Trouble::Failed, ""),
];

impl Trouble {
    /// The worst trouble among the Jobs of a namespace, with the label of that Job, and those of
    /// some other Jobs that have it.
    pub fn of_summary(application: &Value) -> Option<(Self, &str, Vec<&str>)> {
        let mut words = application.view().annotation(SUMMARY)?.split(' ').skip(1);
        let (job, word) = (words.next()?, words.next().unwrap_or_default());
        let found = TROUBLES.into_iter().find(|(_, known)| *known == word);
        Some((
            found.map_or(Self::Stuck, |(trouble, _)| trouble),
            job,
            words.collect(),
        ))
    }

    /// Its part of that annotation.
    pub fn of_job(self, job: &str) -> String {
        format!(" {job} {}", TROUBLES[self as usize].1)
            .trim_end()
            .to_owned()
    }
}
