//! Plain Jobs that are placed by themselves.
//!
//! Pods that do not always restart, and the Jobs of operators, count as Jobs here.
//!
//! A new Job gets a note that says where it runs. The note is written once, and clients do not see
//! it. A Job without one is older than its level, or adopted, and runs with its namespace.
//!
//! - [`choice`]: whether a Job stays with its namespace
//! - [`uses`]: the objects that a Job needs at its site
//! - [`dispatch`]: which Jobs have an Application now
//! - [`child`]: that Application
//! - [`barred`]: the quota of Jobs that no site can run
//! - [`array`](mod@array): the parts of an Indexed Job
//! - [`width`]: how many pods a quota leaves to a Job

pub mod array;
pub mod barred;
pub mod child;
pub mod choice;
pub mod dispatch;
#[cfg(test)]
mod tests;
pub mod uses;
pub mod width;

use std::fmt;

use krake_model::Viewed as _;
use krake_model::keys::PLACED;
use serde_json::Value;

/// The most Jobs of a namespace, finished ones included.
pub const JOBS_MAX: usize = 10_000;
/// The most bytes that the catalog stores of them.
pub const JOBS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The most bytes of a Job and the objects that it uses. Its Application has a copy of them.
pub const USED_BYTES_MAX: usize = 128 * 1024;

macro_rules! ties {
    ($($tie:ident = $code:literal: $text:literal,)*) => {
        /// Why a Job stays with its namespace.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Tie {
            $(#[doc = $text] $tie,)*
        }

        /// Each tie with its code in the note, and its explanation. `{}` stands for the subject.
        const TIES: &[(Tie, &str, &str)] = &[$((Tie::$tie, $code, $text),)*];
    };
}

ties! {
    Annotation = "annotation": "it has the annotation {}",
    Hook = "hook": "it is a hook of Helm",
    CronJob = "cron": "it is a run of a CronJob",
    Claim = "claim": "it mounts the claim {}",
    Storage = "storage": "its volume {} exists only at one site",
    Node = "node": "it names a Kubernetes node",
    Missing = "missing": "it uses {}, which was no plain object when the Job was created",
    Large = "large": "it has more than {} KiB with the objects that it uses",
    Selected = "selected": "{} selects its pods",
    Role = "role": "its ServiceAccount has permissions through {}",
    Isolated = "isolated": "{} selects its pods",
    Operated = "operated": "it may call Services that an operator creates for {}",
    Policy = "policy": "the policy of the namespace has {}",
    Services = "services": "the namespace has Services, and the Job can start at their site",
    Pods = "pods": "the namespace has running pods, and it can start at their site",
    Stdin = "stdin": "a user attaches to it",
    Cluster = "cluster": "it selects a Ray cluster",
    Sealed = "sealed": "that is sealed",
    Unreachable = "unreachable": "the Services of the namespace resolve at no other site",
}

/// The note of a Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placed {
    /// The rest of its file may still arrive.
    Undecided,
    /// It gets an Application of its own.
    Alone,
    /// Its [parts](mod@array) are placed by themselves.
    Split,
    /// It runs with its namespace. The text is the subject of the tie, or empty.
    Stays(Tie, String),
}

impl Placed {
    /// Reads the text of a note. An unknown one counts as absent.
    pub fn read(note: &str) -> Option<Self> {
        match note.split_once(' ').unwrap_or((note, "")) {
            ("undecided", _) => Some(Self::Undecided),
            ("alone", _) => Some(Self::Alone),
            ("split", _) => Some(Self::Split),
            (code, subject) => {
                let (tie, ..) = TIES.iter().find(|tie| tie.1 == code)?;
                Some(Self::Stays(*tie, subject.to_owned()))
            }
        }
    }

    /// The note of a stored object.
    pub fn of(object: &Value) -> Option<Self> {
        Self::read(object.view().annotation(PLACED)?)
    }

    /// Writes the note into a Job.
    pub fn note(&self, job: &mut Value) {
        job["metadata"]["annotations"][PLACED] = self.to_string().into();
    }

    /// Whether the Job is no part of its namespace's Application.
    pub const fn is_apart(&self) -> bool {
        !matches!(self, Self::Stays(..))
    }

    /// The choice in a sentence.
    pub fn explain(&self) -> String {
        match self {
            Self::Undecided => "not yet; more objects of the namespace may still arrive".to_owned(),
            Self::Alone => "by itself, because nothing ties it to its namespace's site".to_owned(),
            Self::Split => {
                "in parts, each by itself, because its indexes do not need each other".to_owned()
            }
            Self::Stays(tie, subject) => {
                let text = TIES
                    .iter()
                    .find(|one| one.0 == *tie)
                    .map_or("", |one| one.2);
                format!(
                    "with its namespace, because {}",
                    text.replace("{}", subject)
                )
            }
        }
    }
}

impl fmt::Display for Placed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undecided => f.write_str("undecided"),
            Self::Alone => f.write_str("alone"),
            Self::Split => f.write_str("split"),
            Self::Stays(tie, subject) => {
                let code = TIES
                    .iter()
                    .find(|one| one.0 == *tie)
                    .map_or("", |one| one.1);
                f.write_str(format!("{code} {subject}").trim_end())
            }
        }
    }
}

/// Whether a stored object is a Job that is no part of its namespace's Application.
pub fn is_apart(object: &Value) -> bool {
    Placed::of(object).is_some_and(|placed| placed.is_apart())
}
