//! The one definition of an application's health. Every table, command, page and metric uses it.

mod clients;
mod conditions;
mod pods;
mod stages;
#[cfg(test)]
mod tests;
mod view;

use std::time::Duration;

use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::cause::Cause;
use krake_model::command::Action;
use krake_model::condition::{ConditionType, Reason};
use krake_model::jobs::title_of;
use krake_model::{AppKey, Timestamp, Viewed as _};
use krake_workload::jobs::Progress;
use krake_workload::jobs::parts::array_key;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::view::View;
use crate::doctor::{Finding, Severity, name_of};

/// How well an application works. The worst state comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum HealthState {
    /// Its sites are silent, or its shard has no quorum.
    Unknown,
    /// It should serve, and does not.
    Down,
    /// It lacks something that its user has asked for.
    Degraded,
    /// It starts, changes or moves, and is not late.
    Progressing,
    /// It does what its user has asked for.
    Healthy,
}

impl HealthState {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Unknown,
        Self::Down,
        Self::Degraded,
        Self::Progressing,
        Self::Healthy,
    ];

    /// The word for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Degraded => "degraded",
            Self::Progressing => "progressing",
            Self::Healthy => "healthy",
        }
    }

    /// Whether a person should look at it.
    pub fn is_trouble(self) -> bool {
        self <= Self::Degraded
    }
}

/// The health of an application: `status.health`, which the answering node adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// How well it works.
    pub state: HealthState,
    /// Its phase for people. Jobs have their own words, and a silent application is not `Running`.
    pub phase: String,
    /// Why it is not healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The next step for its user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The result of [`of`].
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The summary, with the worst problem.
    pub health: Health,
    /// All problems, the worst first.
    pub findings: Vec<Finding>,
    /// When the result may change without a change of the application or the view.
    pub expires: Option<Timestamp>,
}

/// Whether the Pods of an Application have succeeded. Only its owner knows that.
fn has_completed(manifests: &[Value], status: &ApplicationStatus) -> bool {
    let ready = status.condition(&ConditionType::Ready);
    ready.is_some_and(|ready| ready.reason == Reason::Completed)
        && !manifests.iter().all(krake_workload::jobs::comes_to_rest)
}

/// The inputs of the rules, and their results so far.
struct Rules<'a> {
    key: AppKey,
    app: &'a Value,
    manifests: &'a [Value],
    status: &'a ApplicationStatus,
    view: &'a View,
    timeout: Duration,
    /// Set if it runs only Jobs.
    batch: Option<Progress>,
    /// A problem with the state `Healthy` is a finding that says nothing about the application.
    found: Vec<(HealthState, Finding)>,
    expires: Option<Timestamp>,
}

impl Rules<'_> {
    /// Whether `readyTimeout` has passed since a time.
    fn is_late(&mut self, since: Option<Timestamp>) -> bool {
        self.has_lasted(since, self.timeout)
    }

    fn has_lasted(&mut self, since: Option<Timestamp>, time: Duration) -> bool {
        let Some(due) = since.map(|at| at.plus_millis(time.as_millis() as i64)) else {
            return false;
        };
        if due > self.view.now {
            self.expires = Some(self.expires.map_or(due, |other| other.min(due)));
        }
        due <= self.view.now
    }

    /// Notes a problem. `what` follows the application's name, and `detail` differs from Job to
    /// Job.
    fn report(
        &mut self,
        state: HealthState,
        (what, detail): (&str, &str),
        help: String,
        since: Option<Timestamp>,
    ) -> &mut Finding {
        let mut finding = match self.key.job_subject() {
            Some(job) => {
                let namespace = &self.key.namespace;
                // The site's messages name a part, and the key its array.
                let [own, shown] = [&self.app.app_view().key(), &self.key]
                    .map(|key| title_of(&key.job().unwrap_or_default()));
                let detail = detail.replace(&own, &shown);
                let mut finding = Finding::new(format!("{job} {what}{detail}"), help);
                finding.name_jobs(namespace, Vec::from_iter(self.key.job()));
                finding.batch = Some((namespace.clone(), what.to_owned()));
                finding
            }
            None => {
                Finding::new(format!("{} {what}{detail}", self.key), help).of(&self.key.to_string())
            }
        };
        finding.since = since;
        if state == HealthState::Down {
            finding.severity = Severity::Critical;
        }
        let at = self.found.len();
        self.found.push((state, finding));
        &mut self.found[at].1
    }

    fn progresses(&mut self, message: &str) {
        self.found
            .push((HealthState::Progressing, Finding::new(message, "")));
    }

    fn is_down(&self) -> bool {
        (self.found.iter()).any(|(state, _)| *state == HealthState::Down)
    }

    /// The command that goes back to an earlier revision. Plain objects have their own history.
    fn undo(&self) -> String {
        match self.app.app_view().is_composed() {
            true => format!(
                "`helm rollback RELEASE -n {0}` or `kubectl rollout undo KIND/NAME -n {0}`",
                self.key.namespace
            ),
            false => self.key.command(Action::Undo),
        }
    }

    /// What a site says about the suspension of its namespace.
    fn suspension(&self) -> Option<String> {
        let mut copies = self.status.copies.iter();
        copies
            .find(|copy| copy.cause == Some(Cause::Suspended))?
            .message
            .clone()
    }

    fn phase(&self, state: HealthState) -> String {
        let ready = self.status.condition(&ConditionType::Ready);
        match (self.status.phase.unwrap_or(AppPhase::Pending), self.batch) {
            (AppPhase::Lost, _) if state == HealthState::Unknown => "Lost".to_owned(),
            _ if state == HealthState::Unknown => "Unknown".to_owned(),
            _ if ready.is_some_and(|one| one.reason == Reason::Refused) => "Refused".to_owned(),
            (phase @ (AppPhase::Deleting | AppPhase::Failed), _) => phase.to_string(),
            _ if self.suspension().is_some() => "Suspended".to_owned(),
            (_, Some(progress)) => format!("{progress:?}"),
            _ if self.manifests.is_empty()
                && !self.status.copies.is_empty()
                && self.app.app_view().is_composed() =>
            {
                "Empty".to_owned()
            }
            // Only a Job beside the service is not done.
            (AppPhase::Progressing | AppPhase::Degraded, None) if state == HealthState::Healthy => {
                let is_moving = self.status.transfer.is_some();
                if is_moving { "Moving" } else { "Running" }.to_owned()
            }
            (phase, None) => phase.to_string(),
        }
    }
}

/// Judges an Application by its status, and by a node's view of the federation.
pub fn of(app: &Value, view: &View) -> Assessment {
    let status = &ApplicationStatus::deserialize(&app["status"]).unwrap_or_default();
    let manifests = app.manifests();
    let is_current = status.observed_generation >= app.view().generation();
    let mut rules = Rules {
        key: array_key(app)
            .or_else(|| name_of(app))
            .unwrap_or_else(|| AppKey::new("NAMESPACE", "NAME")),
        timeout: krake_spec::ready_timeout(&app["spec"], view.ready_timeout),
        batch: Progress::of_all(manifests, status, is_current)
            .or_else(|| Progress::of_summary(app))
            .or_else(|| {
                (is_current && has_completed(manifests, status)).then_some(Progress::Succeeded)
            }),
        found: Vec::new(),
        expires: None,
        app,
        manifests,
        status,
        view,
    };
    rules.run(is_current);
    rules
        .found
        .sort_by_key(|(state, one)| (*state, one.severity));
    let worst = (rules.found.first()).filter(|(state, _)| *state != HealthState::Healthy);
    let state = worst.map_or(HealthState::Healthy, |(state, _)| *state);
    let health = Health {
        state,
        phase: rules.phase(state),
        cause: worst.map(|(_, one)| one.problem.clone()),
        next: worst
            .filter(|_| state.is_trouble())
            .map(|(_, one)| one.help.clone()),
    };
    let troubles = rules
        .found
        .into_iter()
        .filter(|(state, _)| *state != HealthState::Progressing);
    Assessment {
        health,
        findings: troubles.map(|(_, one)| one).collect(),
        expires: rules.expires,
    }
}

/// The health that a node has added to an Application, or else that of its status.
pub fn shown(app: &Value, now: Timestamp) -> Health {
    Health::deserialize(&app["status"]["health"]).unwrap_or_else(|_| of(app, &View::at(now)).health)
}
