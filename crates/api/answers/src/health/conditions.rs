//! What each condition means for health. The matches have no wildcard, so that a new type or reason
//! does not compile without a rule.

use krake_model::application::{Condition, CopyRole};
use krake_model::cause::WarningKind;
use krake_model::command::Action;
use krake_model::condition::{ConditionType, Reason};
use krake_model::jobs::title_of;
use krake_model::plain::app_of_job;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::data::Claims;
use krake_workload::jobs::Progress;
use krake_workload::jobs::{JobKind, Trouble, comes_to_rest};
use krake_workload::pods::pods_of;
use krake_workload::{data, digest, list, needs, outage, title};
use serde::Deserialize as _;

use super::HealthState;
use super::HealthState::{Degraded, Down, Healthy};
use super::Rules;
use crate::doctor::{Severity, of_data, of_transfers};
use crate::failures::logs_command;

const HAS_NO_SITE: &str = "has no site";
const VIOLATES: &str = "violates a constraint";
/// Precedes the label of a failed Job among the other Jobs in a namespace's summary.
const FAILED: &str = "failed:";

pub(super) fn changed(condition: &Condition) -> Option<Timestamp> {
    Timestamp::deserialize(serde_json::Value::from(&*condition.last_transition_time)).ok()
}

impl Rules<'_> {
    /// Applies all rules.
    pub(super) fn run(&mut self, is_current: bool) {
        let (app, status) = (self.app, self.status);
        let has_started = ConditionType::StartedWithoutData.of(app).is_some();
        self.found
            .extend(of_data(app).map(|one| (if has_started { Degraded } else { Down }, one)));
        let ready = status.condition(&ConditionType::Ready);
        if app.view().is_deleted() {
            return self.deletion(ready.map_or("", |one| &one.message));
        }
        if let Some(data) = &status.excluded_data {
            let met = status.condition(&ConditionType::PolicyMet);
            let items = format!(": {}", data.items.join("; "));
            let what = ("has data at excluded sites", &*items);
            // A copy that runs at such a site matters more.
            let is_all = met.is_none_or(|met| met.reason == Reason::DataAtExcludedSite);
            let finding = self.report(Degraded, what, data.remedy(), met.and_then(changed));
            if !is_all {
                finding.severity = Severity::Minor;
            }
        }
        if let Some(why) = self.suspension() {
            let help = format!(
                "an administrator ends that with `krakectl namespace resume {}`",
                self.key.namespace
            );
            self.report(Down, ("is stopped", &format!(": {why}")), help, None)
                .severity = Severity::Minor;
            return;
        }
        self.jobs_elsewhere();
        self.barred_jobs();
        self.failed_jobs();
        let is_empty = self.app.app_view().is_composed()
            && self.manifests.is_empty()
            && !status.conditions.is_empty();
        let rests =
            is_empty || self.batch.is_some_and(Progress::has_ended) && !self.has_open_hook();
        if !rests || self.holds_after_crash() {
            (self.found).extend(of_transfers(app).into_iter().map(|one| (Degraded, one)));
        }
        if rests {
            return;
        }
        self.stage();
        if self.silence() {
            return;
        }
        status.conditions.iter().for_each(|one| self.condition(one));
        self.clients();
        self.warnings();
        if ready.is_none() {
            let created = Timestamp::deserialize(&app["metadata"]["creationTimestamp"]);
            self.pods("waiting for a decision", created.ok());
        } else if !is_current {
            self.progresses("no site has the newest spec yet");
        }
    }

    fn has_open_hook(&self) -> bool {
        self.status.unready.iter().any(|one| one.digest.is_none())
    }

    fn condition(&mut self, one: &Condition) {
        use ConditionType::*;
        let (holds, since) = (one.status == "True", changed(one));
        let why = self.key.command(Action::WhyInDetail);
        let (what, help) = match (&one.kind, holds) {
            (Ready, _) => return self.readiness(one),
            // `run` reports this from `status.excludedData`.
            (PolicyMet, false) if one.reason == Reason::DataAtExcludedSite && self.status.excluded_data.is_some() => return,
            (PolicyMet, false) if needs::has_data(self.app) && !data::follows(self.app) && self.status.sites.is_none() => (
                VIOLATES,
                format!("{} moves it with its volumes; or change the constraint", self.key.command(Action::Set("--copy-data"))),
            ),
            (PolicyMet, false) => (VIOLATES, format!("let it move, or change the constraint; {why} has the reason of each site")),
            (WishesMet, false) if self.lacks_sites() && (self.status.is_ready() || self.is_late(since)) => (
                "runs at fewer sites than requested",
                format!("lower the number of sites, or relax the constraints; {why} has the reason of each site"),
            ),
            // `Ready` has another reason while a Job of the earlier revision runs.
            (Synced, false) if one.reason == Reason::RolledBack => (
                "has been rolled back",
                format!("the earlier revision runs; apply a corrected one, or keep it with {}", self.undo()),
            ),
            (JobsFailing, true) => ("has a CronJob that fails", format!("{} shows its output", self.key.command(Action::Logs))),
            (Stalled, true) if self.found.iter().all(|(_, known)| !known.problem.contains(&one.message)) => (
                "runs without an object",
                "correct or delete the object, or ask the site's operator to admit it".to_owned(),
            ),
            // A new name waits for its first certificate, and answers HTTP meanwhile.
            (Https, false) if !self.needs_https() && !self.is_late(since) => return self.progresses(&one.message),
            (Https, false) => (
                "lacks a certificate",
                "see docs/operate/https.md, or expose it with --https=false --redirect=false".to_owned(),
            ),
            (NeighboursReachable, false) if one.reason == Reason::CallExcluded => (
                "cannot reach a Service that it names",
                "see docs/reference/networking.md#calls-and-constraints".to_owned(),
            ),
            // Any text that looks like a host counts, also that of a Service which only a site has.
            (NeighboursReachable, false) if !self.status.is_ready() && self.found.iter().any(|(state, _)| state.is_trouble()) => ("cannot reach a Service that it names", "see docs/networking.md".to_owned()),
            (PolicyMet | Https, true) | (JobsFailing, false) | (WishesMet | Stalled | NeighboursReachable, _)
            // `Ready` repeats these.
            | (Placed | Synced | Available, _)
            // `clients` judges this.
            | (Exposed, _)
            // `of_data` and `of_transfers` judge these.
            | (StartedWithoutData | DataMoved | StandbyCurrent, _)
            // These record what its user has allowed.
            | (VolumesKept | StartedFromStandby | StartedFromKeptVolumes, _)
            // A caller that is affected has `NeighboursReachable`.
            | (ServicesOffered, _)
            // Only a later version knows which status is the good one.
            | (Unknown(_), _) => return,
        };
        self.report(Degraded, (what, &format!(": {}", one.message)), help, since);
    }

    fn readiness(&mut self, ready: &Condition) {
        use Reason::*;
        let (message, since) = (&ready.message, changed(ready));
        match ready.reason {
            Running | Completed if ready.status == "True" => {}
            Moving | Deleting | NoWorkload => self.progresses(message),
            Unplaceable => self.without_site(message, since),
            Refused => {
                let help = "correct the workload, or ask the site's operator to admit it".to_owned();
                self.report(Down, ("is down", &format!(": {message}")), help, since);
            }
            Running | Completed | Pending | Progressing | Reason::Degraded | Failed | Lost | NotApplied | RollingOut | RolledBack | Paused | Unknown(_)
            // Only other conditions have these.
            | Placed | NoSuitableSite | WaitsForData | SiteLost | Applied | ConstraintsHold | ConstraintsBroken | DataAtExcludedSite
            | WishesMet | WishesBroken | Available | NoCopyReady | NewVolumes | DataLooksLost | Copied | Copying
            | DowntimeTooLong | CopyFailed | Refreshed | NoStandby | FirstCopy | RefreshFailed | Aging | TooOld
            | StandbyUsed | OlderData | RunFailed | Published | NotPublished | Unproven | NoGateway | Certified | NoCertificate | Withheld
            | Reachable | Unreachable | CallExcluded | NoLiveCopy => self.pods(message, since),
        }
    }

    fn without_site(&mut self, message: &str, since: Option<Timestamp>) {
        let why = self.key.command(Action::WhyInDetail);
        let help = |advice: &str| format!("{advice}; {why} has the reason of each site");
        let smaller = help(match Claims::of(self.manifests) == Claims::default() {
            true => "lower its requests, or relax its constraints",
            false => {
                "if the site of its volumes is down, wait for it; otherwise lower its requests, or relax its constraints"
            }
        });
        let has_pods = |one| pods_of(one).is_ok_and(|pods| pods.is_some_and(|pods| pods.count > 0));
        let has_none = (HAS_NO_SITE, &*format!(": {message}"));
        if self.status.no_site_admits {
            self.report(
                Degraded,
                has_none,
                help("correct its Jobs, or relax its constraints"),
                since,
            );
        } else if self.batch.is_some() {
            self.progresses(message);
        } else if self.is_down() {
            // It waits for its data, which is reported already.
        } else if outage::is_service(self.manifests) {
            self.report(
                Down,
                (&format!("is down, because it {HAS_NO_SITE}"), has_none.1),
                smaller,
                since,
            );
        } else if self.manifests.iter().any(has_pods) || self.is_late(since) {
            self.report(Degraded, has_none, smaller, since);
        } else {
            self.progresses(message);
        }
    }

    fn lacks_sites(&self) -> bool {
        let wanted = self
            .status
            .sites
            .as_ref()
            .and_then(|text| text.split_once('/')?.1.parse().ok());
        let active = self
            .status
            .copies
            .iter()
            .filter(|one| one.role == CopyRole::Active);
        (1..wanted.unwrap_or(0)).contains(&active.count())
    }

    fn needs_https(&self) -> bool {
        let mut entries = list(&self.app["spec"], "expose").iter();
        entries.any(|one| one["redirect"] == true || one["https"] == true)
    }

    fn warnings(&mut self) {
        let mut all = self
            .status
            .copies
            .iter()
            .flat_map(|copy| copy.known_warnings());
        let lack = all.find(|one| match one.kind {
            WarningKind::RoleRefused => true,
            WarningKind::JobsFailing | WarningKind::NotChecked | WarningKind::Other => false,
        });
        if let Some(one) = lack {
            let help = "remove the Role, or ask the site's operator to allow it: see docs/kubectl.md#roles";
            self.report(
                Degraded,
                ("lacks permissions", &format!(": {}", one.message)),
                help.to_owned(),
                None,
            );
        }
    }

    /// Judges the worst of the open Jobs that are placed by themselves.
    fn jobs_elsewhere(&mut self) {
        let Some((trouble, job, others)) = Trouble::of_summary(self.app) else {
            return;
        };
        let (namespace, app) = (
            self.key.namespace.clone(),
            app_of_job(&self.key.namespace, job),
        );
        let help = format!("{} has the reason", app.command(Action::Why));
        let (state, what, repeats) = match trouble {
            Trouble::Lost => (
                HealthState::Unknown,
                "has a Job at a silent site",
                "is in an unknown state",
            ),
            Trouble::Barred => (Degraded, "has a Job that no site can run", HAS_NO_SITE),
            Trouble::Violates => (Degraded, "has a Job that violates a constraint", VIOLATES),
            Trouble::Stuck => (
                Degraded,
                "has a Job whose containers do not run",
                "is not ready",
            ),
            Trouble::Failed => return,
        };
        let others = others.into_iter().filter(|word| !word.starts_with(FAILED));
        let labels = [job].into_iter().chain(others).map(str::to_owned);
        let finding = self.report(state, (what, &format!(": {}", title_of(job))), help, None);
        finding.name_jobs(&namespace, labels.collect());
        finding.repeats = Some((namespace, repeats.to_owned()));
        finding.is_symptom = trouble == Trouble::Lost;
    }

    fn barred_jobs(&mut self) {
        let barred = self.status.jobs.iter().filter(|job| job.barred);
        let Some(job) = barred.clone().next() else {
            return;
        };
        let (namespace, is_plain) = (
            self.key.namespace.clone(),
            self.app.app_view().is_composed(),
        );
        let why = match is_plain {
            true => app_of_job(&namespace, &job.name).command(Action::Why),
            false => self.key.command(Action::WhyInDetail),
        };
        let help = format!("{why} says where it would fit; or correct the Job");
        let detail = format!(": {}", job.sentence());
        let finding = self.report(
            Degraded,
            ("has a Job that cannot start", &detail),
            help,
            None,
        );
        finding.name_jobs(&namespace, barred.map(|job| job.name.clone()).collect());
        finding.job.take_if(|_| !is_plain);
    }

    /// The labels of the failed Jobs: those that are placed by themselves, and those of the
    /// manifests.
    fn failed_labels(&self) -> Vec<String> {
        let mut labels = Vec::new();
        if let Some((trouble, job, others)) = Trouble::of_summary(self.app) {
            let others = others.iter().filter_map(|word| word.strip_prefix(FAILED));
            let first = (trouble == Trouble::Failed).then_some(job);
            labels.extend(first.into_iter().chain(others).map(str::to_owned));
        }
        let failed = &self.status.failed_jobs;
        let own = self.manifests.iter();
        let own = own.filter(|job| !failed.is_empty() && failed.contains(&digest(job)));
        // A Pod of an Application is no plain Job, and neither is the work of an unknown operator.
        labels.extend(own.filter_map(|job| match JobKind::of(job) {
            Some(kind) => Some(kind.label(job.view().name())),
            None => (!self.app.app_view().is_composed()).then(|| title(job)),
        }));
        labels
    }

    /// A failed Job is always a finding. A plain one says nothing about the services beside it.
    fn failed_jobs(&mut self) {
        // The namespace of a Job that is placed by itself reports it, also after its Application
        // has gone.
        if self.key.is_job() {
            return;
        }
        let (labels, namespace) = (self.failed_labels(), self.key.namespace.clone());
        let Some(first) = labels.first() else {
            return;
        };
        let (job, is_plain) = (
            app_of_job(&namespace, first),
            self.app.app_view().is_composed(),
        );
        let (logs, remedy) = match is_plain {
            true => (logs_command(&job), "create the Job again"),
            false => (
                self.key.command(Action::Logs),
                "change the Job to run it again",
            ),
        };
        let state = match is_plain && !self.manifests.iter().all(comes_to_rest) {
            true => Healthy,
            false => Degraded,
        };
        let help = format!("{logs} shows its output; {remedy}, or delete it");
        let detail = match first.contains('/') {
            true => format!(": {first}"),
            false => format!(": {}", title_of(first)),
        };
        let finding = self.report(state, ("has a failed Job", &detail), help, None);
        finding.failed_job = Some(job);
        if is_plain {
            finding.name_jobs(&namespace, labels);
        }
    }

    fn deletion(&mut self, message: &str) {
        let since = Timestamp::deserialize(&self.app["metadata"]["deletionTimestamp"]).ok();
        if self.is_late(since) {
            let help = format!(
                "{} shows its copies and events",
                self.key.command(Action::Describe)
            );
            self.report(
                Degraded,
                ("is not deleted yet", &format!(": {message}")),
                help,
                since,
            )
            .severity = Severity::Minor;
        }
        self.progresses(message);
    }
}
