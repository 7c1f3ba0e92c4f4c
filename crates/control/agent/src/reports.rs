//! What a site tells the owner about a copy.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Observed, Phase};
use krake_model::NodeId;
use krake_model::application::Assignment;
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::cause::Cause;
use krake_model::continuity::{Unready, UnreadyState};
use krake_workload::data::Claims;
use krake_workload::jobs::may_end;
use krake_workload::variant::source_digest;
use krake_workload::{digest, title};
use serde_json::json;

use crate::replicas;

/// Builds the reports about one assignment.
#[derive(Clone, Copy, Debug)]
pub struct Reports<'a> {
    /// The site's node.
    pub node: NodeId,
    /// The assignment.
    pub assignment: &'a Assignment,
}

/// The pods of each CronJob whose runs overlap. Quotas count them like those of a DaemonSet.
fn overlapping(observed: &Observed) -> impl Iterator<Item = (String, u32)> {
    let overlaps = |title: &String| {
        observed
            .runs
            .iter()
            .filter(|run| run.component == *title)
            .count()
            > 1
    };
    let all = observed
        .widths
        .iter()
        .filter(move |(title, _)| overlaps(title));
    all.map(|(title, width)| (title.clone(), u32::try_from(width.now).unwrap_or(u32::MAX)))
}

impl Reports<'_> {
    /// A report that has only a state, and the reason for it.
    pub fn state(self, state: ReportedState, message: Option<String>) -> CopyReport {
        let Assignment {
            uid,
            app,
            backend,
            epoch,
            ..
        } = self.assignment;
        CopyReport {
            cause: message.is_some().then_some(Cause::Other),
            message,
            ..CopyReport::new(*uid, app.clone(), (self.node, backend), *epoch, state)
        }
    }

    /// The copy as its backend observes it.
    pub fn observed(self, observed: &Observed) -> CopyReport {
        let state = match observed.phase {
            Phase::Progressing => ReportedState::Progressing,
            Phase::Ready => ReportedState::Ready,
            Phase::Degraded => ReportedState::Degraded,
        };
        CopyReport {
            ready: observed.ready,
            wanted: observed.wanted,
            namespace: Some(observed.namespace.clone()),
            services: observed.services.clone(),
            retry_elsewhere: observed.homeless,
            has_data: observed.has_data,
            works: observed.works && state == ReportedState::Progressing,
            replicas: replicas::scaled(&self.assignment.manifests, &observed.replicas),
            daemons: observed
                .replicas
                .iter()
                .filter(|(title, _)| title.starts_with("DaemonSet/"))
                .map(|(title, pods)| (title.clone(), *pods))
                .chain(overlapping(observed))
                .collect(),
            claims: observed.claims.clone(),
            volumes: self.volumes(observed),
            completed: observed
                .completed
                .iter()
                .map(|job| self.source_of(job))
                .collect(),
            ended: (observed.ended.iter().map(|digest| self.source_of(digest))).collect(),
            schedules: observed.schedules.clone(),
            objects: observed.objects.clone(),
            unready: self.unready(observed),
            cause: observed.message.is_some().then_some(observed.cause),
            warnings: observed.warnings.clone(),
            ..self.state(state, observed.message.clone())
        }
    }

    /// The copy while its namespace is suspended. What a later copy would continue stays as in the
    /// `last` report.
    pub fn suspended(
        self,
        observed: Option<&Observed>,
        last: Option<CopyReport>,
        why: String,
    ) -> CopyReport {
        let bare = self.state(ReportedState::Progressing, Some(why));
        let now = observed.map_or_else(|| bare.clone(), |observed| self.observed(observed));
        let last = last.unwrap_or_else(|| bare.clone());
        CopyReport {
            cause: Some(Cause::Suspended),
            ready: now.ready,
            namespace: now.namespace,
            has_data: now.has_data,
            claims: now.claims,
            volumes: now.volumes,
            completed: now.completed,
            ended: now.ended,
            schedules: now.schedules,
            objects: now.objects,
            wanted: last.wanted.max(now.wanted),
            replicas: last.replicas,
            rollouts: last.rollouts,
            origin: last.origin,
            jobs: last.jobs,
            ..bare
        }
    }

    /// The objects that are not ready, with what the manifests say about their pods.
    fn unready(self, observed: &Observed) -> Vec<Unready> {
        let manifests = &self.assignment.manifests;
        let mut all = observed.unready.clone();
        for one in all
            .iter_mut()
            .filter(|one| one.state != UnreadyState::Running)
        {
            let Some(manifest) = manifests.iter().find(|it| title(it) == one.name) else {
                continue;
            };
            one.digest = (one.state == UnreadyState::Failed).then(|| source_digest(manifest));
            one.mounts = Claims::of(std::slice::from_ref(manifest)).has_data();
            let labels = &manifest["spec"]["template"]["metadata"]["labels"];
            let services = manifests.iter().filter(|it| it["kind"] == "Service");
            one.serves = services
                .filter_map(|service| service["spec"]["selector"].as_object())
                .any(|selector| selector.iter().all(|(key, value)| labels[key] == *value));
        }
        all
    }

    /// The ids of the volumes. A claim of the same name in another cluster has another volume.
    fn volumes(self, observed: &Observed) -> BTreeMap<String, String> {
        let Some(cluster) = &self.assignment.cluster else {
            return BTreeMap::new();
        };
        let id = |claim: &String| (claim.clone(), digest(&json!([cluster, claim])));
        observed.claims.iter().map(id).collect()
    }

    /// The digest that an applied manifest has in the application.
    fn source_of(self, applied: &str) -> String {
        let mut jobs = self
            .assignment
            .manifests
            .iter()
            .filter(|manifest| may_end(manifest));
        let job = jobs.find(|manifest| digest(manifest) == applied);
        job.map_or_else(|| applied.to_owned(), source_digest)
    }

    /// The site cannot run the assignment. `before` is what runs instead.
    pub fn failed(
        self,
        before: Option<&Observed>,
        why: String,
        retry_elsewhere: bool,
    ) -> CopyReport {
        let (state, message) = (ReportedState::Failed, Some(why));
        let mut known =
            before.map_or_else(|| self.state(state, None), |before| self.observed(before));
        known.unready.extend(known.has_data.then(|| Unready {
            name: "the newest revision".to_owned(),
            state: UnreadyState::Refused,
            is_outdated: true,
            ..Unready::default()
        }));
        CopyReport {
            state,
            message,
            cause: Some(Cause::Other),
            retry_elsewhere,
            works: false,
            ..known
        }
    }

    /// The backend has refused an apply. `before` is the copy until then.
    pub fn not_applied(self, before: Option<&Observed>, error: &BackendError) -> CopyReport {
        let mut why = error.message.clone();
        if error.code.is_temporary() {
            // Even a temporary error may last, for example a namespace that cannot be deleted.
            return CopyReport {
                state: ReportedState::Progressing,
                unready: before
                    .map(|before| self.unready(before))
                    .unwrap_or_default(),
                ..self.failed(before, why, true)
            };
        }
        if before.is_some_and(|before| before.ready > 0) {
            why.push_str("; what was applied before keeps running");
        }
        self.failed(before, why, error.code.elsewhere())
    }
}
