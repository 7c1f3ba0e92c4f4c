//! The kinds of work that ends, and the Jobs that wait at a site: when they start, and how a user
//! starts them at once.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Timestamp;
use crate::legacy::{self, Marker};

/// The most Jobs that a report or a status lists. Those that start first are listed.
pub const LISTED_MAX: usize = 50;

/// A kind of work that ends. In code and in messages, each of them is a Job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Kubernetes' Job.
    Job,
    /// It creates a Job for each run.
    CronJob,
    /// A Pod that does not always restart.
    Pod,
    /// Several Jobs that start together.
    JobSet,
    /// A Ray cluster with one task.
    RayJob,
    /// A training of Kubeflow.
    PyTorchJob,
}

impl JobKind {
    /// The kinds that run once. Their plain objects can be placed by themselves.
    pub const ONCE: [Self; 5] = [
        Self::Job,
        Self::Pod,
        Self::JobSet,
        Self::RayJob,
        Self::PyTorchJob,
    ];

    const fn names(self) -> [&'static str; 3] {
        match self {
            Self::Job => ["batch/v1", "Job", "jobs"],
            Self::CronJob => ["batch/v1", "CronJob", "cronjobs"],
            Self::Pod => ["v1", "Pod", "pods"],
            Self::JobSet => [
                "jobset.x-k8s.io/v1alpha2",
                "JobSet",
                "jobsets.jobset.x-k8s.io",
            ],
            Self::RayJob => ["ray.io/v1", "RayJob", "rayjobs.ray.io"],
            Self::PyTorchJob => ["kubeflow.org/v1", "PyTorchJob", "pytorchjobs.kubeflow.org"],
        }
    }

    /// The kind with this name, in any version of its group. Other API groups have kinds that are
    /// called `Job`, too.
    pub fn named(api_version: &str, name: &str) -> Option<Self> {
        fn group(api_version: &str) -> &str {
            api_version.split_once('/').map_or("", |(group, _)| group)
        }
        let mut all = Self::ONCE.into_iter().chain([Self::CronJob]);
        all.find(|kind| kind.name() == name && group(kind.api_version()) == group(api_version))
    }

    /// The kind of an object.
    pub fn of(object: &Value) -> Option<Self> {
        Self::named(object["apiVersion"].as_str()?, object["kind"].as_str()?)
    }

    /// The kind that runs once and has this name or plural, in any case and with any group.
    pub fn of_word(word: &str) -> Option<Self> {
        let word = word.split('.').next()?;
        let word = word.strip_suffix('s').unwrap_or(word);
        Self::ONCE
            .into_iter()
            .find(|kind| kind.name().eq_ignore_ascii_case(word))
    }

    /// Its usual `apiVersion`.
    pub const fn api_version(self) -> &'static str {
        self.names()[0]
    }

    /// Its name, such as `Job`.
    pub const fn name(self) -> &'static str {
        self.names()[1]
    }

    /// Its name in keys and roles.
    pub const fn plural(self) -> &'static str {
        self.names()[2]
    }

    /// Whether an operator runs it.
    pub const fn is_custom(self) -> bool {
        !matches!(self, Self::Job | Self::CronJob | Self::Pod)
    }

    /// Whether an object is of this kind.
    pub fn is(self, object: &Value) -> bool {
        Self::of(object) == Some(self)
    }

    /// The title of an object of this kind, such as `Job/train`.
    pub fn title(self, name: &str) -> String {
        format!("{}/{name}", self.name())
    }

    /// The name in a title, if that is of this kind.
    pub fn name_in(self, title: &str) -> Option<&str> {
        title.strip_prefix(self.name())?.strip_prefix('/')
    }

    /// What statuses and answers call an object: the name of a Job, and the title of any other kind.
    pub fn label(self, name: &str) -> String {
        match self {
            Self::Job => name.to_owned(),
            _ => self.title(name),
        }
    }

    /// The kind and the name in a [label](Self::label).
    pub fn split(label: &str) -> (Self, &str) {
        let found = Self::ONCE
            .into_iter()
            .find_map(|kind| Some((kind, kind.name_in(label)?)));
        found.unwrap_or((Self::Job, label))
    }
}

/// Whether this is the status of a RayJob that KubeRay calls `Complete`, although its task was
/// stopped or has failed.
pub fn is_aborted(status: &Value) -> bool {
    status["jobDeploymentStatus"] == "Complete"
        && matches!(status["jobStatus"].as_str(), Some("STOPPED" | "FAILED"))
}

/// The title for a [label](JobKind::label).
pub fn title_of(label: &str) -> String {
    let (kind, name) = JobKind::split(label);
    kind.title(name)
}

/// How far a Job is that may wait.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum JobState {
    /// It has not started.
    Waiting,
    /// It has started, and has not ended.
    Started,
    /// It has succeeded or failed.
    Ended,
}

/// How far an Indexed Job is, in numbers of indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArrayProgress {
    /// All its indexes.
    pub total: u64,
    /// Those that have succeeded.
    pub done: u64,
    /// Those that have failed permanently.
    pub failed: u64,
    /// Those that run now.
    pub running: u64,
    /// The sites that run some, or have run some.
    pub sites: Vec<ArraySite>,
    /// When it ends at its present rate.
    pub ends: Option<Timestamp>,
}

/// The indexes of an Indexed Job at one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArraySite {
    /// The name of the site.
    pub site: String,
    /// Those that run now.
    pub running: u64,
    /// Those that have succeeded.
    pub done: u64,
}

/// A Job that may wait, or such a run of a CronJob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct JobStatus {
    /// The name of the Job. Work of another kind has that kind before it, as in `Pod/train`.
    pub name: String,
    /// The site where it runs, or is planned to run.
    pub site: String,
    /// How far it is.
    pub state: JobState,
    /// The beginning of its window.
    pub submitted: Timestamp,
    /// When it has started, or is planned to start. After a pause, this is about its new run.
    pub start: Timestamp,
    /// When it has to be finished. Equals `submitted` for a Job that has no window.
    pub deadline: Timestamp,
    /// Whether it has started too late to finish by then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// What the waiting is expected to save, such as `57% carbon (180 instead of 420 g/kWh)`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saves: Vec<String>,
    /// Whether that rests on a site's guess, and not on a published forecast.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guessed: bool,
    /// Whether it is due, and its site holds it back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Why the site holds it back. Absent for a power limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Whether it could never start at this site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub barred: bool,
    /// Whether its quota leaves it out, because it was barred. It needs that quota again to start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uncounted: bool,
    /// The past and the planned runs of a resumable Job, each with its beginning and its end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<Vec<Timestamp>>")]
    pub hours: Vec<(Timestamp, Timestamp)>,
    /// How often it has paused for better hours. It has a pause now if it is also `Waiting`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub pauses: u32,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl JobStatus {
    /// The runs that have ended before its `start`.
    pub fn earlier_runs(&self) -> impl Iterator<Item = (Timestamp, Timestamp)> {
        self.hours.iter().copied().filter(|run| run.0 < self.start)
    }

    /// For how many milliseconds the run that begins at `start` is later than without any waiting.
    pub fn delay(&self) -> u64 {
        let ran = self.earlier_runs().map(|(from, to)| to.millis_since(from));
        (self.start.millis_since(self.submitted)).saturating_sub(ran.sum())
    }

    /// Lists the runs of a resumable Job. A day is named only when it changes.
    pub fn timetable(&self) -> Option<String> {
        let mut last = String::new();
        let mut shown = |time: Timestamp| {
            let text = time.to_seconds_string();
            let (day, clock) = text.split_once('T').unwrap_or_default();
            let is_same = std::mem::replace(&mut last, day.to_owned()) == day;
            if is_same { clock } else { &text }.to_owned()
        };
        let runs = (self.hours.iter()).map(|run| format!("{} to {}", shown(run.0), shown(run.1)));
        Some(Vec::from_iter(runs).join(", ")).filter(|text| !text.is_empty())
    }

    /// Tells it from an earlier Job of the same name.
    pub fn id(&self) -> String {
        format!("{}@{}", self.name, self.submitted.to_seconds_string())
    }

    /// Whether this value of [`crate::keys::START_NOW`] means it.
    pub fn is_named_in(&self, start_now: &str) -> bool {
        start_now == "true" || start_now.split(',').any(|id| id.trim() == self.id())
    }

    /// Says when and where it starts, and what that saves.
    pub fn sentence(&self) -> String {
        let Self { name, site, .. } = self;
        let [start, deadline] = [self.start, self.deadline].map(Timestamp::to_seconds_string);
        let title = title_of(name);
        match (self.held, &self.cause) {
            (false, _) => {}
            (true, None) => {
                return format!("{title} waits at {site} until the power limit there allows it");
            }
            (true, Some(cause)) if self.barred => {
                return format!("{title} cannot start at {site}: {cause}");
            }
            (true, Some(cause)) => return format!("{title} waits at {site} for {cause}"),
        }
        let verb = match self.state {
            JobState::Waiting if self.pauses > 0 => "has a pause, and resumes",
            JobState::Waiting => "starts",
            JobState::Started | JobState::Ended if self.pauses > 0 => "resumed",
            JobState::Started | JobState::Ended => "started",
        };
        let end = match self.late {
            true => "too late to finish by",
            false => "to finish by",
        };
        let mut text = format!("{title} {verb} at {site} at {start}");
        if self.deadline > self.submitted {
            text = format!("{text}, {end} {deadline}");
        }
        let basis = match self.guessed {
            true => "a guess",
            false => "the forecast",
        };
        match self.saves.is_empty() {
            true => text,
            false => format!(
                "{text}; by {basis}, that {}",
                benefits(self.saves.iter().map(String::as_str))
            ),
        }
    }
}

/// Entries of [`JobStatus::saves`] with their verbs: `saves 57% carbon and gets 20% more erf`.
pub fn benefits<'a>(entries: impl Iterator<Item = &'a str>) -> String {
    let is_gain = |entry: &&str| legacy::read(entry) == Some(Marker::Gain);
    let (gains, savings): (Vec<&str>, Vec<&str>) = entries.partition(is_gain);
    let clauses = [("saves", savings), ("gets", gains)]
        .into_iter()
        .filter(|(_, entries)| !entries.is_empty())
        .map(|(verb, entries)| format!("{verb} {}", entries.join(", ")));
    Vec::from_iter(clauses).join(" and ")
}

/// The window of a Job, as its assignment passes it on from site to site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Submission {
    /// The digest of the Job's manifest.
    pub digest: String,
    /// The beginning of the window.
    pub at: Timestamp,
    /// The start that the owner has chosen together with the site. The Job waits no longer there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<JobStatus>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const STORED: &str = r#"{"digest":"d","at":"1970-01-01T00:00:00.000Z","chosen":{"name":"train","site":"oslo","state":"Waiting","submitted":"1970-01-01T00:00:00.000Z","start":"1970-01-01T03:00:00.000Z","deadline":"1970-01-02T00:00:00.000Z","late":true,"saves":["50% carbon"],"guessed":true}}"#;

    fn job() -> JobStatus {
        let submission: Submission = serde_json::from_str(STORED).unwrap();
        assert_eq!(serde_json::to_string(&submission).unwrap(), STORED);
        submission.chosen.unwrap()
    }

    #[test]
    fn a_stored_job_says_when_it_starts_and_what_that_saves() {
        let job = JobStatus {
            late: false,
            ..job()
        };
        assert_eq!(
            job.sentence(),
            "Job/train starts at oslo at 1970-01-01T03:00:00Z, to finish by 1970-01-02T00:00:00Z; by a guess, that saves 50% carbon"
        );
    }

    #[test]
    fn a_job_that_is_held_promises_no_start() {
        let mut job = json!(job());
        job["held"] = true.into();
        assert_eq!(
            JobStatus::deserialize(job).unwrap().sentence(),
            "Job/train waits at oslo until the power limit there allows it"
        );
    }

    #[test]
    fn a_paused_job_names_its_runs_and_only_its_idle_time_is_a_delay() {
        let at = |hour: i64| Timestamp::from_millis(hour * 3_600_000);
        let job = JobStatus {
            hours: vec![(at(1), at(2)), (at(3), at(25))],
            pauses: 1,
            ..job()
        };
        assert!(
            job.sentence()
                .starts_with("Job/train has a pause, and resumes at oslo")
        );
        assert_eq!(
            job.timetable().unwrap(),
            "1970-01-01T01:00:00Z to 02:00:00Z, 03:00:00Z to 1970-01-02T01:00:00Z"
        );
        assert_eq!(job.delay(), 2 * 3_600_000);
    }

    #[test]
    fn a_higher_value_is_no_saving() {
        let text = benefits(["300% more erf", "50% carbon", "9% price"].into_iter());
        assert_eq!(text, "saves 50% carbon, 9% price and gets 300% more erf");
    }

    #[test]
    fn a_request_to_start_does_not_count_for_a_later_job_of_that_name() {
        let mut job = job();
        let request = format!("other@x,{}", job.id());
        assert!(job.is_named_in(&request) && !job.is_named_in(""));
        job.submitted = job.start;
        assert!(!job.is_named_in(&request) && job.is_named_in("true"));
    }
}
