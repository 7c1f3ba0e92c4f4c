//! The health of an application that is not ready, by its copies and their workloads.

use krake_model::Timestamp;
use krake_model::application::{AppPhase, CopyRole, CopyState, CopyStatus};
use krake_model::cause::Cause;
use krake_model::command::Action;
use krake_model::condition::ConditionType;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::jobs::JobState;
use krake_model::jobs::title_of;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::outage::{self, is_operated};
use krake_workload::pods::pods_of;
use krake_workload::{digest, title};
use serde_json::Value;

use super::HealthState::{Degraded, Down, Unknown};
use super::Rules;
use crate::doctor::Severity;

fn crashes(copy: &CopyStatus) -> bool {
    copy.state != CopyState::Ready && copy.known_cause().is_some_and(Cause::is_of_container)
}

impl<'a> Rules<'a> {
    /// Whether an entry is a Job that may take any time. A hook that cannot start blocks an upgrade.
    fn may_take_long(&self, one: &Unready) -> bool {
        let is_in_queue = |job: &Value| {
            JobView::job(job).is_some_and(JobView::is_queued) && title(job) == one.name
        };
        one.state == UnreadyState::Running && (one.ready > 0 || !one.withholds())
            || one.digest.is_some()
            || self
                .status
                .jobs
                .iter()
                .any(|job| job.held && title_of(&job.name) == one.name)
            || one.state == UnreadyState::Starting && self.manifests.iter().any(is_in_queue)
    }

    /// Whether its standby is held because of a crash. That hold begins a new epoch, in which the
    /// copy counts as starting.
    pub(super) fn holds_after_crash(&self) -> bool {
        (self.status.standby.as_ref()).is_some_and(|one| one.has_crashed)
    }

    /// The copies that should run: those at live sites, and those whose state is unknown.
    pub(super) fn copies(&self) -> (Vec<&'a CopyStatus>, Vec<&'a CopyStatus>) {
        let all = self
            .status
            .copies
            .iter()
            .filter(|one| one.role != CopyRole::Deleting);
        all.partition(|one| one.state != CopyState::Unknown && !self.view.is_silent(one))
    }

    /// Reports silent sites and a lost quorum. Returns whether nothing else is known.
    pub(super) fn silence(&mut self) -> bool {
        let (live, mut silent) = self.copies();
        silent.retain(|one| one.role == CopyRole::Active || live.is_empty());
        let lost = self
            .status
            .condition(&ConditionType::Ready)
            .filter(|_| self.status.phase == Some(AppPhase::Lost));
        let subject = |one: &CopyStatus| match self.view.has_silent_cluster(one) {
            true => format!("the cluster of {}", one.site),
            false => one.site.clone(),
        };
        let unknown = |why: &str| {
            (
                Unknown,
                "is in an unknown state".to_owned(),
                format!(": {why}"),
            )
        };
        let (state, what, detail) = match (silent.first(), lost) {
            _ if self.view.is_paused => unknown("the federation waits for an upgrade"),
            _ if !self.view.is_current(&self.key) => unknown("its shard has no quorum"),
            (None, _) => return false,
            (Some(one), _) if !live.is_empty() => {
                let what = format!("has a copy at {}, which is silent", subject(one));
                (Degraded, what, String::new())
            }
            (Some(_), Some(lost)) => unknown(&lost.message),
            (Some(one), None) => unknown(&format!("{} is silent", subject(one))),
        };
        let help =
            "`krakectl doctor` says which sites are silent, and how to bring them back".to_owned();
        let finding = self.report(state, (&what, &detail), help, None);
        finding.is_symptom = true;
        finding.sites = silent.iter().map(|one| one.site.clone()).collect();
        finding.severity = lost.map_or(Severity::Minor, |_| Severity::Critical);
        state == Unknown
    }

    /// Since when a Service or the whole application has had no ready pod, and for lack of which
    /// workload. `since` is the time at which it stopped being ready.
    fn outage(
        &self,
        live: &[&CopyStatus],
        since: Option<Timestamp>,
    ) -> Option<(Option<Timestamp>, &'a str)> {
        let status = self.status;
        // The ready pods of a copy include the Jobs that have ended.
        let stands_in = |one: &&CopyStatus| {
            one.state == CopyState::Ready
                || one.role == CopyRole::Outgoing
                    && one.ready_pods() as usize > status.completed_jobs.len()
        };
        if live.iter().any(stands_in) {
            return None;
        }
        let entry = |one: &Value| {
            let name = title(one);
            status
                .unready
                .iter()
                .find(|one| one.name == name && one.ready == 0)
        };
        let lasting = self
            .manifests
            .iter()
            .filter(|one| outage::lasting_pods(one).is_some());
        let wanted: u64 = lasting
            .filter_map(|one| Some(pods_of(one).ok()??.count))
            .sum();
        let mut operated = self.manifests.iter().filter(|one| is_operated(one));
        let operated = operated
            .clone()
            .next()
            .filter(|_| wanted == 0 && operated.all(|one| entry(one).is_some()));
        if let Some(one) = outage::cause(self.manifests, |one| entry(one).is_some())
            .or(operated)
            .and_then(entry)
        {
            return Some((one.since.or(since), &one.name));
        }
        // A copy that has not reported on a new spec yet may well serve.
        let unreported = live.iter().filter(|one| one.state == CopyState::Pending);
        let since = unreported.map(|one| one.since).max().max(since);
        let is_wanted = outage::is_service(self.manifests)
            || status.phase == Some(AppPhase::Failed)
            || self.manifests.is_empty();
        // In a status without the list of objects, only the numbers tell that the ready ones are
        // Jobs.
        let jobs = status.completed_jobs.len() as u64;
        let only_jobs = format!("{jobs}/{}", jobs + wanted);
        (is_wanted
            && live.iter().all(|one| {
                one.ready_pods() == 0 || status.unready.is_empty() && one.ready == only_jobs
            }))
        .then_some((since, ""))
    }

    /// Whether the copies are unready only because of Jobs, which may take any time.
    fn awaits_jobs(&self) -> bool {
        match &self.status.unready[..] {
            // The site has not listed the objects yet.
            [] => {
                self.status.phase != Some(AppPhase::Degraded)
                    && self.manifests.iter().any(|one| {
                        JobKind::Job.is(one) && !self.status.completed_jobs.contains(&digest(one))
                    })
            }
            all => all.iter().all(|one| self.may_take_long(one)),
        }
    }

    /// The next step for a copy that is not ready.
    fn next_step(&self, copy: Option<&CopyStatus>) -> String {
        let [describe, logs] = [Action::Describe, Action::Logs].map(|it| self.key.command(it));
        let is_applied = |one: &CopyStatus| {
            one.namespace.is_some() && !matches!(one.state, CopyState::Failed | CopyState::Pending)
        };
        if !copy.is_some_and(is_applied) {
            return format!("fix the cause that the message names; {describe} shows its events");
        }
        let check = format!(
            "{logs} shows its output; check its image, command, readiness probe and requests"
        );
        let mut step = match self.app["metadata"]["generation"] == 1 {
            true => check,
            false => format!(
                "{check}, or go back with {}, unless this revision has converted its data",
                self.undo()
            ),
        };
        let held = self
            .status
            .standby
            .as_ref()
            .filter(|one| !one.holds.is_empty() && !one.is_unproven);
        if let Some(at) = held.and_then(|one| one.captured_at) {
            step += &format!(
                ". If its data is damaged, {} restores that of {}",
                self.key.command(Action::UseStandby),
                at.to_seconds_string()
            );
        }
        step
    }

    /// Judges an application whose condition `Ready` has been false, with this message.
    pub(super) fn pods(&mut self, message: &str, since: Option<Timestamp>) {
        let (status, (live, _)) = (self.status, self.copies());
        let unready = live
            .iter()
            .filter(|one| one.state != CopyState::Ready && one.role == CopyRole::Active);
        let worst = unready.max_by_key(|one| {
            (
                one.state == CopyState::Failed,
                crashes(one),
                one.state == CopyState::Degraded,
            )
        });
        let (state, has_crashed) = (
            worst.map(|one| one.state),
            worst.is_some_and(|one| crashes(one)),
        );
        let detail = match worst.and_then(|one| Some((&one.site, one.message.as_ref()?))) {
            Some((site, message)) => format!(" at {site}: {message}"),
            None => format!(": {message}"),
        };
        let help = self.next_step(worst.copied());
        let [has_failed, has_broken] =
            [CopyState::Failed, CopyState::Degraded].map(|one| state == Some(one));
        let outage = self.outage(&live, since);
        // A crash loop is ready for moments, so it may never be late.
        if let Some((since, name)) = outage
            && (has_failed
                || has_broken && has_crashed
                || self.holds_after_crash()
                || self.is_late(since))
        {
            let more = if name.split('/').all(|part| detail.contains(part)) {
                String::new()
            } else {
                format!("; {name} has no ready pod")
            };
            if !self.is_down() {
                self.report(Down, ("is down", &format!("{detail}{more}")), help, since)
                    .sites
                    .extend(worst.map(|one| one.site.clone()));
            }
            return;
        }
        let awaits_jobs = self.awaits_jobs();
        let workloads = status.unready.iter().filter(|one| !self.may_take_long(one));
        // One more pod of an autoscaler, or one that is replaced, gets its time to start.
        let is_stuck = workloads
            .clone()
            .any(|one| one.state != UnreadyState::Starting);
        let has_broken = has_broken && (is_stuck || outage.is_some() || status.unready.is_empty());
        let since = workloads
            .filter_map(|one| one.since)
            .min()
            .or(worst.map(|one| one.since));
        let is_named = awaits_jobs && !status.failed_jobs.is_empty();
        let waits_for_hour = |name: &str| {
            (status.jobs.iter())
                .any(|job| job.state == JobState::Waiting && name.ends_with(&job.name))
        };
        let is_suspended = |name: &str| {
            let mut named = self.manifests.iter().filter(|one| title(one) == name);
            // Operators' kinds often have the same field.
            named.any(|object| match JobView::of(object) {
                Some(job) => job.is_suspended_by_user(),
                None => object["spec"]["suspend"] == true,
            })
        };
        let is_as_planned = match &status.unready[..] {
            [] => {
                self.batch.is_some() && status.jobs.iter().any(|job| job.state == JobState::Waiting)
            }
            all => {
                all.iter().all(|one| {
                    one.state == UnreadyState::Running && one.ready > 0 && !one.withholds()
                        || waits_for_hour(&one.name)
                        || is_suspended(&one.name)
                }) && state != Some(CopyState::Pending)
                    && status.rollout.is_none()
            }
        };
        if has_failed
            || has_crashed && !is_named
            || !awaits_jobs && (has_broken || self.is_late(since))
        {
            self.report(Degraded, ("is not ready", &detail), help, since)
                .sites
                .extend(worst.map(|one| one.site.clone()));
        } else if !is_as_planned || outage.is_some() {
            self.progresses(message);
        }
    }
}
