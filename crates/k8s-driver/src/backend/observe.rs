//! The state of an application, derived from what the watches show of its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use krake_driver::{Observed, Phase};
use krake_model::Viewed as _;
use krake_model::cause::Cause;
use krake_model::keys::STEP;
use krake_workload::data::{CLAIM, is_numbered, mounted_by, templates_of};
use krake_workload::is_custom;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::pods::spec_in;
use krake_workload::shipped::{has_ended_as, is_shipped};
use serde_json::Value;
use tokio::sync::mpsc;

use super::claims::{STATEFUL_SET, may_have_claims};
use super::fingerprint::fingerprint;
use super::jobs::waiting;
use super::machines::missing;
use super::{Inner, Known, STATUS_TIME, hooks};
use crate::cache::Noticed;
use crate::capacity::Changed;
use crate::ledger::{Ledger, ObjectRef, Progress};
use crate::readiness::{self, End, Health};
use crate::services::{self, ADDRESSES_MAX, SERVICES_MAX};
use crate::{kubevirt, openshift};

/// Kinds whose readiness is that of their pods.
const WITH_PODS: [&str; 7] = [
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ReplicaSet",
    "Pod",
    "Job",
    "VirtualMachine",
];

/// The state of a release that is not done.
struct Hook {
    health: Health,
    /// The kind of trouble that the message of `health` describes.
    cause: Cause,
    /// Whether another apply would get further.
    continues: bool,
}

/// Kind and name of an object, and the number of pods that it should have.
fn replicas_of(object: &ObjectRef, found: &Value) -> Option<(String, u32)> {
    let pods = readiness::replicas(&object.api_version, &object.kind, found)?;
    Some((object.title(), pods))
}

/// A message about an object. That of a refusal names the object already.
fn about(object: &ObjectRef, parts: [Option<String>; 2]) -> String {
    let (text, start) = (
        Vec::from_iter(parts.into_iter().flatten()).join(": "),
        format!("{object}: "),
    );
    format!("{start}{}", text.strip_prefix(&start).unwrap_or(&text))
}

impl Known {
    /// Whether another client has changed an object after it was applied.
    pub(super) fn has_changed(&self, object: &ObjectRef, value: &Value) -> bool {
        let applied = self.applied.get(object);
        let is_later = applied.is_some_and(|applied| applied.is_before(&fingerprint(value)));
        is_later && !value.view().is_deleted()
    }

    /// Handles the removal of an object whose last content was `last`. Another client removed it,
    /// unless it was an earlier object of that name.
    fn take_removal(&mut self, object: &ObjectRef, last: &Value) {
        let applied = self.applied.get(object);
        let is_it = applied.is_some_and(|applied| applied.uid == last.view().uid());
        let has_ended = self.ledger.has_finished(object) || self.ledger.has_failed(object);
        let starts_once = object.job(last).is_some_and(JobView::starts_once);
        match self.manifests.get(object).cloned() {
            _ if !is_it || has_ended => {}
            Some(digest) if starts_once => self.note_lost(object, digest),
            _ => self.drifted = true,
        }
    }

    /// Records an object that runs once, if it has ended.
    pub(super) fn look_whether_run(&mut self, object: &ObjectRef, value: &Value) {
        let runs_once = readiness::runs_once(&object.api_version, &object.kind);
        // The watch may still show the previous version.
        let applied = self.applied.get(object);
        let is_old = applied.is_some_and(|applied| fingerprint(value).is_before(applied));
        let has_ended = is_shipped(value) && has_ended_as(&object.kind, value);
        let end = readiness::end_of(value).or(has_ended.then_some(End::Bad));
        let end = end.filter(|_| runs_once && !is_old);
        let (Some(end), Some(digest)) = (end, self.manifests.get(object)) else {
            return;
        };
        let ledger = &mut self.ledger;
        let (noted, other) = match end {
            End::Good => (&mut ledger.finished, &mut ledger.failed),
            End::Bad => (&mut ledger.failed, &mut ledger.finished),
        };
        let ended = (object.clone(), digest.clone());
        if !noted.contains(&ended) {
            for list in [&mut *noted, other] {
                list.retain(|(noted, _)| noted != object);
            }
            noted.push(ended);
            self.has_run = true;
            self.noted = false;
        }
    }
}

/// Announces a change of each application whose pods or claims may have changed.
pub(super) async fn notice_trouble(inner: Weak<Inner>, mut changes: mpsc::Receiver<Changed>) {
    while let Some((changed, inner)) = changes.recv().await.zip(inner.upgrade()) {
        if matches!(changed, Changed::KeptClaim) {
            inner.claims_changed.notify_one();
        }
        for Known { ledger, .. } in inner.known.lock().values() {
            if matches!(&changed, Changed::Claim(namespace) if *namespace == ledger.namespace) {
                inner.claims_changed.notify_one();
            }
            let is_concerned = |object: &ObjectRef| match &changed {
                Changed::Pod(pod) => pod.is_of(&ledger.namespace, &object.kind, &object.name),
                Changed::Claim(namespace) => {
                    *namespace == ledger.namespace && may_have_claims(object)
                }
                Changed::KeptClaim => false,
            };
            if ledger.objects.iter().any(is_concerned) {
                // An error only means that there is no receiver.
                let _ = inner.changes.send(ledger.uid);
            }
        }
    }
}

impl Inner {
    pub(super) fn on_noticed(&self, noticed: &Noticed) {
        let mut known = self.known.lock();
        let Some(entry) = known.get_mut(&noticed.uid) else {
            return;
        };
        // Cluster-scoped objects have no namespace.
        let is_elsewhere =
            !noticed.namespace.is_empty() && entry.ledger.namespace != noticed.namespace;
        if entry.deleting_since.is_some() || is_elsewhere {
            return;
        }
        let release = entry.ledger.release.as_ref();
        if release.is_some_and(|release| release.has_created(&noticed.value))
            && hooks::outcome(&noticed.object, &noticed.value).is_some()
        {
            entry.ended_hook = Some(Arc::clone(&noticed.value));
        }
        if entry.applying {
            // Whether this was the applied object is only known after the apply.
            if noticed.is_gone && entry.ledger.objects.contains(&noticed.object) {
                let gone = (noticed.object.clone(), Arc::clone(&noticed.value));
                entry.gone.push(gone);
            }
            return;
        }
        if !entry.applied.contains_key(&noticed.object) {
            let is_ledger = noticed.object.name == Ledger::name(noticed.uid);
            entry.drifted |= is_ledger && noticed.is_gone;
            return;
        }
        if noticed.is_gone {
            entry.take_removal(&noticed.object, &noticed.value);
        } else {
            entry.drifted |= entry.has_changed(&noticed.object, &noticed.value);
            // Look now: the object may be gone before the next observation.
            entry.look_whether_run(&noticed.object, &noticed.value);
        }
    }

    /// Handles changes that others made during an apply that has just ended.
    pub(super) fn look_back(&self, entry: &mut Known) {
        entry.drifted = false;
        for (object, last) in std::mem::take(&mut entry.gone) {
            entry.look_whether_run(&object, &last);
            entry.take_removal(&object, &last);
        }
        let (uid, namespace) = (entry.ledger.uid, entry.ledger.namespace.as_str());
        let changed = entry.applied.keys().any(|object| {
            let value = self.cache.find(uid, object, namespace);
            value.is_some_and(|value| entry.has_changed(object, &value))
        });
        entry.drifted |= changed;
    }

    /// Records, in memory, objects that run once and have ended, and those that have data.
    pub(super) fn note_finished(&self, known: &mut Known) {
        if known.applying || known.deleting_since.is_some() {
            return;
        }
        self.note_data(known);
        let (uid, namespace) = (known.ledger.uid, known.ledger.namespace.clone());
        let objects: Vec<ObjectRef> = known.manifests.keys().cloned().collect();
        for object in objects {
            if let Some(value) = self.cache.get(uid, &object, &namespace) {
                known.look_whether_run(&object, &value);
            }
        }
    }

    /// Whether an object is so new that its controller may not have written a status yet. If it
    /// counted as ready, the copy that it replaces would be deleted too early.
    fn is_unseen(&self, known: &Known, object: &ObjectRef, value: &Value) -> bool {
        let is_new = known.begun_at.is_some_and(|at| at.elapsed() < STATUS_TIME);
        is_new
            && value.get("status").is_none()
            && is_custom(&object.api_version)
            && self.cluster.has_status(&object.api_version, &object.kind)
    }

    /// The health of an object that the watch shows as `found`.
    fn health_of(&self, known: &Known, object: &ObjectRef, found: Option<Arc<Value>>) -> Health {
        let (api, kind) = (&object.api_version, &object.kind);
        let ledger = &known.ledger;
        if let Some(health) =
            (self.parked_health(ledger.uid, object)).or(known.plain_health(object))
        {
            return health;
        }
        // A copy that is ready gets its CronJobs late in a move, and stays ready.
        if object.has_kind(JobKind::CronJob) && known.applied.contains_key(object) {
            return Health::done();
        }
        let unobserved = || Health::waiting("it is not observed yet");
        let Some(value) = found else {
            return if ledger.has_finished(object) {
                Health::done()
            } else if ledger.has_failed(object) {
                let why = "it failed and was removed by the cluster (ttlSecondsAfterFinished) or with an earlier copy; change it to run it again";
                let broken = true;
                let health = Health::waiting(why);
                Health { broken, ..health }
            } else if ledger.with_data.contains(object) && self.cache.is_synced(api, kind) {
                Health {
                    broken: true,
                    ..Health::waiting(missing(&ledger.app))
                }
            } else if self.cache.is_synced(api, kind) {
                Health::waiting("it is not there yet")
            } else {
                unobserved()
            };
        };
        // The watch still shows the previous version, which says nothing about this one.
        let applied = known.applied.get(object);
        if applied.is_some_and(|applied| fingerprint(&value).is_before(applied)) {
            return unobserved();
        }
        if self.is_unseen(known, object, &value) {
            return Health::waiting("its controller has not written a status yet");
        }
        let mut health = waiting::health(ledger, readiness::judge(api, kind, &value), &value);
        if value.view().has(STEP) {
            (health.message)
                .get_or_insert_with(|| "it is creating the pods of a held rollout".into());
        }
        let podless = known.podless.get(object);
        match podless.and_then(|podless| podless.refusal.clone()) {
            None => health,
            refusal => Health {
                refused: true,
                message: refusal,
                ..health
            },
        }
    }

    /// Adds the bound claims that an object is, creates or mounts. Returns whether it may have
    /// others, which the watches have not shown yet.
    fn add_claims(
        &self,
        object: &ObjectRef,
        found: Option<&Value>,
        namespace: &str,
        claims: &mut BTreeSet<String>,
    ) -> bool {
        let Some(found) = found else {
            let is_known = self.cache.is_synced(&object.api_version, &object.kind);
            return !is_known && [CLAIM, STATEFUL_SET].contains(&object.kind.as_str());
        };
        if object.kind == CLAIM && found["status"]["phase"] == "Bound" {
            claims.insert(object.name.clone());
        }
        let pods = spec_in(found).into_iter();
        let mounted: Vec<&str> = pods.flat_map(|(_, pod)| mounted_by(pod)).collect();
        let templates: Vec<String> = templates_of(found).collect();
        if mounted.is_empty() && templates.is_empty() {
            return false;
        }
        let Some(capacity) = self
            .capacity
            .get()
            .filter(|capacity| capacity.knows_claims())
        else {
            return true;
        };
        let bound = capacity
            .volumes(namespace)
            .into_iter()
            .map(|(claim, _)| claim);
        claims.extend(bound.filter(|claim| {
            mounted.contains(&claim.as_str())
                || templates
                    .iter()
                    .any(|template| is_numbered(claim, template))
        }));
        false
    }

    /// Addresses at which the application's services can be reached from outside the cluster.
    fn services(&self, ledger: &Ledger) -> BTreeMap<String, Vec<String>> {
        let objects = ledger.objects.iter();
        let services =
            objects.filter(|object| object.api_version == "v1" && object.kind == "Service");
        let told = services.filter_map(|object| {
            let service = self.cache.get(ledger.uid, object, &ledger.namespace)?;
            let node = || self.capacity.get().and_then(|capacity| capacity.address());
            let addresses = services::addresses(&service, node);
            (!addresses.is_empty()).then(|| (object.name.clone(), addresses))
        });
        let mut told: BTreeMap<String, Vec<String>> = told.collect();
        let routes = ledger
            .objects
            .iter()
            .filter(|object| openshift::is_route(object));
        for route in routes.filter_map(|route| self.cache.get(ledger.uid, route, &ledger.namespace))
        {
            let service = route["spec"]["to"]["name"].as_str().unwrap_or_default();
            for address in openshift::addresses(&route) {
                let addresses = told.entry(service.to_owned()).or_default();
                if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        told.into_iter().take(SERVICES_MAX).collect()
    }

    /// Why the pods of an object do not run. A pod that is `unplaced` comes before any container.
    fn trouble_of(
        &self,
        object: &ObjectRef,
        namespace: &str,
        unplaced: Option<String>,
    ) -> (Cause, Option<String>) {
        let capacity = self.capacity.get().filter(|_| unplaced.is_none());
        match capacity.and_then(|capacity| capacity.trouble(object, namespace)) {
            Some(trouble) => (trouble.cause, Some(trouble.message)),
            None => (Cause::Other, unplaced),
        }
    }

    /// The hook that keeps a release from being done.
    fn hook_of(&self, known: &Known) -> Option<Hook> {
        let (ledger, release) = (&known.ledger, known.ledger.release.as_ref()?);
        let mut cause = Cause::Other;
        let (health, continues) = match &release.progress {
            Progress::Done => return None,
            Progress::Next => (Health::waiting("its next hook is about to start"), true),
            Progress::Failed(why) => (
                Health {
                    broken: true,
                    ..Health::waiting(why)
                },
                false,
            ),
            Progress::Awaits(event, object) => {
                let found = self.cache.get(ledger.uid, object, &ledger.namespace);
                let own = found.filter(|found| release.has_created(found));
                let continues = own
                    .as_ref()
                    .is_none_or(|own| hooks::outcome(object, own).is_some());
                let mut health = own.map_or_else(
                    || Health::waiting("it is about to start"),
                    |own| self.health_of(known, object, Some(own)),
                );
                let (capacity, namespace) = (self.capacity.get(), &ledger.namespace);
                let unplaced = capacity.and_then(|all| all.why_unplaced(object, namespace));
                health.refused |= unplaced.is_some();
                let trouble;
                (cause, trouble) = self.trouble_of(object, namespace, unplaced);
                let parts = [
                    Some(format!("{object} ({event} hook)")),
                    health.message,
                    trouble,
                ];
                health.message = Some(Vec::from_iter(parts.into_iter().flatten()).join(": "));
                (health, continues)
            }
        };
        Some(Hook {
            health,
            cause,
            continues,
        })
    }

    pub(super) fn observe_known(&self, known: &Known) -> Observed {
        let mut observed = self.observe_objects(known);
        if known.ledger.app.is_plain() {
            self.observe_plain(known, &mut observed);
        }
        known.show_withheld(&self.cache, &mut observed);
        self.observe_history(known, &mut observed);
        let warnings = [
            self.lacking(&known.ledger),
            self.jobs.failing_runs(&known.ledger),
            self.why_not_checked(&known.ledger),
            self.why_no_sidecar(&known.ledger),
            self.why_no_priority(&known.ledger),
        ];
        observed.warnings.extend(warnings.into_iter().flatten());
        if observed.message.is_none() {
            observed.message = observed.warnings.first().map(|one| one.message.clone());
        }
        observed
    }

    /// Adds what another copy needs to continue this one.
    fn observe_history(&self, known: &Known, observed: &mut Observed) {
        let ledger = &known.ledger;
        for (object, digest) in &ledger.finished {
            match object.is_unknown() {
                true => observed.ended.insert(digest.clone()),
                false => observed.completed.insert(digest.clone()),
            };
        }
        observed.parked = self.quiet(ledger.uid);
        observed.awaits_hooks = ledger.release.iter().any(|release| !release.is_applied);
        observed.schedules = self.schedules(ledger, &observed.jobs);
        self.observe_rollouts(known, observed);
    }

    fn observe_objects(&self, known: &Known) -> Observed {
        let ledger = &known.ledger;
        let (mut ready, mut wanted, mut all, mut broken) = (0_u32, 0_u32, true, false);
        let (mut message, mut cause) = (None, Cause::Other);
        let (mut have_pods, mut homeless) = (false, false);
        let mut plain = (0_u32, 0_u32);
        let (mut works, mut has_data) = (true, !ledger.with_data.is_empty());
        let (mut replicas, mut claims) = (BTreeMap::new(), BTreeSet::new());
        let hook = self.hook_of(known);
        let pods = hook.as_ref().map_or(0, |hook| hook.health.ready);
        let mut unready = Vec::from_iter(super::unready::hook(ledger, pods));
        for object in &ledger.objects {
            let mut namespace = ledger.namespace.as_str();
            let mut found = self.cache.get(ledger.uid, object, namespace);
            if found.is_none() {
                namespace = "";
                found = self.cache.get(ledger.uid, object, namespace);
            }
            has_data |= self.add_claims(object, found.as_deref(), namespace, &mut claims);
            replicas.extend(found.as_deref().and_then(|it| replicas_of(object, it)));
            let release = ledger.release.as_ref();
            let is_hook = release.is_some_and(|release| release.hooks.contains(object));
            let is_withheld =
                self.why_withheld(ledger.uid, object).is_some() || known.withholds(object);
            if is_hook || is_withheld || !known.counts(object, found.is_some()) {
                continue;
            }
            let waits = found.as_deref().is_some_and(crate::leases::is_waiting);
            let health = self.health_of(known, object, found.clone());
            unready.extend(self.unready(known, object, found.as_deref(), &health));
            // Count kinds with pods even before the object exists: the objects next to it do
            // nothing without it.
            let has_end = readiness::runs_once(&object.api_version, &object.kind);
            if has_end || WITH_PODS.contains(&object.kind.as_str()) {
                have_pods = true;
                ready += health.ready;
                wanted += health.wanted;
            } else {
                plain.0 += u32::from(health.is_ready());
                plain.1 += 1;
            }
            if !health.is_ready() {
                all = false;
                works &= found.as_deref().is_some_and(|it| object.job(it).is_some())
                    && (health.ready > 0 || waits);
                broken |= health.broken;
                let capacity = self.capacity.get();
                let why = capacity.and_then(|capacity| capacity.why_unplaced(object, namespace));
                let is_machine = object.api_version == kubevirt::VERSION;
                let why = why.filter(|why| !(is_machine && kubevirt::waits_for_disk(why)));
                homeless |= why.is_some() || health.refused && known.plain.is_none();
                message.get_or_insert_with(|| {
                    let trouble;
                    (cause, trouble) = self.trouble_of(object, namespace, why);
                    // The status of a machine may repeat the scheduler's words.
                    let own = health.message.as_deref().unwrap_or_default();
                    let more = trouble.filter(|more| !own.contains(more));
                    about(object, [health.message, more])
                });
            }
        }
        if !have_pods {
            (ready, wanted) = plain;
        }
        let continues = hook.as_ref().is_some_and(|hook| hook.continues);
        if let Some(hook) = hook {
            let is_applied = ledger.release.iter().any(|release| release.is_applied);
            works &= is_applied && hook.health.ready > 0;
            (all, message, cause) = (false, hook.health.message, hook.cause);
            broken |= hook.health.broken;
            homeless |= hook.health.refused;
        }
        let phase = match all {
            true => Phase::Ready,
            false if broken || known.was_ready => Phase::Degraded,
            false => Phase::Progressing,
        };
        Observed {
            phase,
            ready,
            wanted,
            replicas,
            namespace: ledger.namespace.clone(),
            message,
            cause,
            services: self.services(ledger),
            works: works && !all,
            has_data: has_data || !claims.is_empty(),
            claims,
            ends: super::origins::ends_of(ledger),
            homeless,
            unready,
            drifted: known.drifted,
            continues: continues
                || known.rewirings > 0
                || self.has_new_answer(ledger)
                || self.may_catch_up(ledger.uid, &ledger.namespace),
            jobs: self.jobs.timed(&self.cache, ledger),
            widths: self.jobs.widths(&self.cache, known),
            runs: self.jobs.open_runs(ledger.uid),
            ..Observed::new(ledger.uid, ledger.app.clone(), ledger.epoch)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krake_driver::Copies as _;
    use serde_json::json;

    use super::*;
    use crate::KubernetesBackend;
    use crate::testing::{Objects, config, made, noted, uid};

    /// What the driver observes of the application in a cluster with these objects, given by path.
    async fn observed(
        objects: impl IntoIterator<Item = (String, Value)>,
        is: impl Fn(&Observed) -> bool,
    ) -> Observed {
        let scratch = tempfile::tempdir().unwrap();
        let cluster = Arc::<Objects>::default();
        cluster.found.lock().extend(objects);
        let address = cluster.serve().await;
        let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
        let backend = backend.unwrap();
        let look = async {
            loop {
                let seen = backend.observe_one(uid()).await.unwrap().unwrap();
                if is(&seen) {
                    return seen;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let found = tokio::time::timeout(Duration::from_secs(30), look).await;
        found.expect("it is never seen")
    }

    #[tokio::test]
    async fn what_is_beside_pods_that_are_missing_does_not_count_as_running() {
        let path = "/api/v1/namespaces/krake-default/configmaps/settings";
        let objects = [
            (path.to_owned(), made("settings")),
            noted(&[
                ["v1", "ConfigMap", "settings"],
                ["apps/v1", "Deployment", "web"],
            ]),
        ];
        let seen = observed(objects, |seen| {
            let message = seen.message.as_deref();
            message == Some("Deployment `web`: it is not there yet")
        });
        let seen = seen.await;
        assert_eq!((seen.ready, seen.wanted), (0, 1));
    }

    #[tokio::test]
    async fn the_number_of_pods_is_told_for_each_object_that_can_be_scaled() {
        let scaled = |name: &str, pods: u32| {
            let mut object = made(name);
            object["spec"] = json!({"replicas": pods});
            object
        };
        let mut daemons = made("log");
        daemons["status"] = json!({"desiredNumberScheduled": 5});
        let within = "/apis/apps/v1/namespaces/krake-default";
        let objects = [
            (format!("{within}/deployments/web"), scaled("web", 8)),
            (format!("{within}/deployments/api"), scaled("api", 3)),
            (format!("{within}/daemonsets/log"), daemons),
            noted(&[
                ["apps/v1", "Deployment", "web"],
                ["apps/v1", "Deployment", "api"],
                ["apps/v1", "DaemonSet", "log"],
            ]),
        ];
        let seen = observed(objects, |seen| seen.replicas.len() == 3).await;
        let expected = [
            ("DaemonSet/log", 5),
            ("Deployment/api", 3),
            ("Deployment/web", 8),
        ];
        let expected = expected.map(|(name, pods)| (name.to_owned(), pods));
        assert_eq!(seen.replicas, BTreeMap::from(expected));
    }

    #[tokio::test]
    async fn pods_that_only_events_say_are_refused_find_no_home_there() {
        let mut set = made("db");
        set["status"] = json!({"replicas": 0});
        let why = "create Pod db-0 in StatefulSet db failed error: exceeded quota";
        let event = json!({"reason": "FailedCreate", "message": why});
        let events =
            json!({"kind": "EventList", "apiVersion": "v1", "metadata": {}, "items": [event]});
        let within = "namespaces/krake-default";
        let objects = [
            (format!("/apis/apps/v1/{within}/statefulsets/db"), set),
            (format!("/api/v1/{within}/events"), events),
            noted(&[["apps/v1", "StatefulSet", "db"]]),
        ];
        let seen = observed(objects, |seen| seen.homeless).await;
        assert_eq!(seen.message, Some(format!("StatefulSet `db`: {why}")));
    }
}
