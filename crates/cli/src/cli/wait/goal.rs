//! Which object a command waits for, and for which state.

use std::str::FromStr;

use krake_model::command::KIND_WORDS;
use krake_model::condition::ConditionType;
use krake_model::{AppKey, Viewed as _};
use serde_json::Value;

use crate::cli::exit::Exit;
use crate::cli::format::{Format, expectation};
use crate::cli::report::{Report, closest};
use crate::cli::session::Session;
use crate::client::Resource;

/// The state to wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// The condition `Ready` is true for the newest spec.
    Ready,
    /// The newest spec runs at a site that its policy allows, and no move is in progress. It is an
    /// immediate error if no site fits.
    Running,
    /// Like `Running`, for a change that a plan has found this many sites for. The status may
    /// still show the sites and the constraints from before.
    Planned(usize),
    /// The application is ready at this site, and has no other copy that runs.
    At(String),
    /// The object exists.
    Created,
    /// The object is gone.
    Deleted,
    /// A condition has the given status.
    Condition {
        /// Type of the condition.
        name: String,
        /// The expected status.
        status: String,
    },
    /// `status.phase` is this.
    Phase(String),
    /// A template prints the given value or, if there is none, anything at all.
    Prints {
        /// The template.
        template: Format,
        /// The expected output.
        value: Option<String>,
    },
}

impl FromStr for Goal {
    type Err = Report;

    fn from_str(text: &str) -> Result<Self, Report> {
        let lower = text.to_lowercase();
        let condition = |name: &str, status: &str| Self::Condition {
            name: name.to_owned(),
            status: status.to_owned(),
        };
        match (lower.as_str(), text.split_once('=')) {
            ("ready" | "running", _) => Ok(Self::Ready),
            ("delete" | "deleted", _) => Ok(Self::Deleted),
            ("create" | "created", _) => Ok(Self::Created),
            ("placed", _) => Ok(condition(ConditionType::Placed.as_str(), "True")),
            (_, Some(("condition", rest))) if !rest.is_empty() => {
                let (name, status) = rest.split_once('=').unwrap_or((rest, "True"));
                Ok(condition(name, status))
            }
            (_, Some(("phase" | "state", phase))) if !phase.is_empty() => {
                Ok(Self::Phase(phase.to_owned()))
            }
            (_, Some(("jsonpath", rest))) => match expectation(rest) {
                Ok((template, value)) => Ok(Self::Prints { template, value }),
                Err(problem) => {
                    let message = format!("--for={text} cannot be read: {problem}");
                    Err(Report::new(Exit::Usage, "usage", message))
                }
            },
            _ => {
                let known = [
                    "ready",
                    "placed",
                    "created",
                    "deleted",
                    "condition=",
                    "phase=",
                    "jsonpath=",
                ];
                let report = Report::new(
                    Exit::Usage,
                    "usage",
                    format!("--for={text} is not a state to wait for"),
                );
                Err(match closest(&lower, known.into_iter()) {
                    Some(close) => report.help(format!("did you mean --for={close}?")),
                    None => report.help(
                        "states: ready, placed, created, deleted, condition=NAME[=STATUS], phase=PHASE, jsonpath={.PATH}[=VALUE]",
                    ),
                })
            }
        }
    }
}

/// One object that is waited for.
#[derive(Debug, Clone)]
pub struct Target {
    /// Its kind.
    pub resource: Resource,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// UID of the object, if known: a later object of the same name is a different one. When
    /// waiting for a deletion, it is known once the deletion was accepted.
    pub uid: Option<String>,
}

/// The namespace and the name in NAME, app/NAME or NAMESPACE/NAME.
pub fn split_name(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((kind, name)) if KIND_WORDS.contains(&kind) => (None, name),
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    }
}

impl Target {
    /// The application that a command line names, as `NAME`, `NAMESPACE/NAME` or `app/NAME`.
    pub fn application(session: &Session, text: &str) -> Self {
        let (namespace, name) = split_name(text);
        let namespace = namespace.unwrap_or(&session.namespace);
        Self {
            resource: Resource::applications(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: None,
        }
    }

    /// Its namespace and name.
    pub fn key(&self) -> AppKey {
        AppKey::new(&self.namespace, &self.name)
    }

    /// Its path in the API.
    pub fn path(&self) -> String {
        self.resource.object(&self.namespace, &self.name)
    }

    /// Its name for people.
    pub fn title(&self) -> String {
        self.resource.title(&self.name)
    }

    /// Remembers which object is being deleted, if another client has deleted it.
    pub(super) fn note(&mut self, goal: &Goal, object: &Value) {
        if *goal == Goal::Deleted && self.uid.is_none() && object.view().is_deleted() {
            self.uid = Some(object.view().uid().to_owned());
        }
    }
}
