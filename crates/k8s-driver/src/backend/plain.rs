//! Applies the plain objects of a namespace. Each one stands alone: it is applied only if it has
//! changed, and its refusal stops no other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{self, StreamExt};
use krake_driver::{BackendError, Code, Workload};
use krake_model::AppKey;
use krake_model::Viewed as _;
use krake_model::backoff::Backoff;
use krake_model::keys::STEP;
use krake_workload::custom::{group_of, is_optional};
use krake_workload::data::CLAIM;
use krake_workload::hooks::Chart;
use krake_workload::jobs::has_end;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::shipped::{blame, is_refused, is_right, is_shipped, origin};
use krake_workload::{digest, title};
use serde_json::{Value, json};

use super::apply::Begun;
use super::fingerprint::Fingerprint;
use super::jobs::waiting::order_of;

use super::jobs::withheld::waits;
use super::mirrors::is_service;
use super::objects::reference;
use super::ownership::taken;
use super::plain_kinds::Usable;
use super::sharing::{is_borrowed, may_share};
use super::waves::waves;
use super::{AT_ONCE, Inner, Known};
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef};
use crate::movers::sidecar;

/// The pause after the first failure of an object. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The longest pause while an object waits for the cluster, or is being removed.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// The longest pause after a refusal.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Whether a workload consists of plain objects. It is empty after the last one was deleted.
pub(super) fn is_plain(workload: &Workload) -> bool {
    workload.app.is_plain() && workload.components.iter().all(is_shipped)
}

/// The manifest that an error of a probe is about.
pub(super) fn named_in<'a>(error: &BackendError, workload: &'a Workload) -> Option<&'a Value> {
    let words: Vec<&str> = error.message.split([' ', ':']).collect();
    let mut manifests = workload.components.iter();
    manifests.find(|manifest| words.contains(&title(manifest).as_str()))
}

/// Names the plain object for which a new copy is turned down, so that the others can run without
/// it if no site admits it.
pub(super) fn blamed(manifest: Option<&Value>, mut error: BackendError) -> BackendError {
    if let Some(manifest) = manifest.filter(|manifest| is_shipped(manifest)) {
        error.message.insert_str(0, &blame(manifest));
    }
    error
}

/// Why a version of a plain object is not applied.
#[derive(Debug, Clone)]
pub(super) struct Setback {
    pub(super) error: BackendError,
    /// The UID of the plain object.
    pub(super) uid: String,
    /// Whether the federation knows that no copy has this version, or the site's policy refuses it.
    is_known: bool,
    /// Whether it is a Role or a RoleBinding.
    is_right: bool,
    /// Whether its kind is optional.
    pub(super) is_optional: bool,
    digest: String,
    tries: u32,
    due: Instant,
}

impl Setback {
    fn new(error: BackendError, manifest: &Value, before: Option<&Self>) -> Self {
        let own = origin(manifest).unwrap_or_default().0.to_owned();
        let before = before.filter(|before| before.uid == own);
        let tries = before.map_or(0, |before| before.tries.min(10));
        let most = match error.code.is_temporary() {
            true => WAIT_MAX,
            false => PAUSE_MAX,
        };
        Self {
            error,
            uid: own,
            is_known: is_refused(manifest),
            is_right: is_right(manifest),
            is_optional: is_optional(manifest),
            digest: digest(manifest),
            tries: tries + 1,
            due: Instant::now() + Backoff::new(PAUSE_MIN, most).after(tries),
        }
    }

    /// Whether the cluster refuses the object. The first answer does not count: a new namespace
    /// refuses pods until it has its service account. A binding whose Role is missing gets "not
    /// found", so any error counts for rights.
    pub(super) const fn is_refusal(&self) -> bool {
        (self.is_right || !self.error.code.is_temporary()) && (self.tries > 1 || self.is_known)
    }

    /// Whether the copy can be ready without this version.
    pub(super) const fn is_left_out(&self) -> bool {
        self.is_known || ((self.is_right || self.is_optional) && self.is_refusal())
    }
}

/// The result of the last apply of plain objects.
#[derive(Debug, Clone, Default)]
pub(super) struct Plain {
    pub(super) setbacks: BTreeMap<ObjectRef, Setback>,
    /// Dropped objects that still exist.
    pub(super) going: BTreeSet<ObjectRef>,
    /// When another apply may get further.
    pub(super) due: Option<Instant>,
}

impl Plain {
    /// The error of a Job that is placed by itself, and that the cluster calls invalid. Its owner
    /// then tries the other sites, which may run another version of Kubernetes.
    fn invalid_job(&self, app: &AppKey) -> Option<BackendError> {
        let (_, setback) = self
            .setbacks
            .iter()
            .find(|(object, _)| app.is_job() && object.has_kind(JobKind::Job))?;
        let is_invalid = setback.is_refusal()
            && setback.error.code == Code::Invalid
            && !setback.error.message.contains("immutable");
        is_invalid.then(|| BackendError::new(Code::Forbidden, &*setback.error.message))
    }
}

/// What became of one object. An object that has ended may have no fingerprint.
type Outcome = Result<Option<Fingerprint>, Setback>;

impl Inner {
    /// Applies the objects that have changed, and removes those that were dropped.
    pub(super) async fn apply_plain(&self, workload: &Workload) -> Result<(), BackendError> {
        let before = self.known.lock().get(&workload.uid).cloned();
        let (mut chart, mut outcomes) = (Chart::default(), BTreeMap::new());
        let mut usable = Usable::new();
        for manifest in &workload.components {
            let object = reference(manifest)?;
            let is_listed = |known: &Known| known.ledger.objects.iter().any(|one| one.is(&object));
            let mut obstacle = self.conflict(workload, &object);
            // The ledger must not list an object that the driver could never remove.
            if obstacle.is_none() && !before.as_ref().is_some_and(is_listed) {
                obstacle = match self.check_custom_kind(manifest, &mut usable).await {
                    Err(error) if error.code == Code::Unreachable => return Err(error),
                    checked => checked.err(),
                };
            }
            if let Some(error) = obstacle {
                let last = setback_of(before.as_ref(), &object);
                outcomes.insert(object, Err(Setback::new(error, manifest, last)));
            } else {
                chart.plain.push(manifest);
            }
        }
        let mut turns = self.withhold(workload, &mut chart).await?;
        let result = async {
            let begun = self.begin(workload, &chart).await?;
            let ledger = &begun.ledger;
            if begun.is_unnoted {
                self.note(ledger, true).await?;
            }
            if ledger.exclusive {
                self.resume(workload, &ledger.namespace, &ledger.objects)
                    .await?;
            }
            // Dropped objects go first, because a new one may need their port or their quota.
            let (ledger, going) = self.prune(begun).await?;
            for wave in waves(&chart.plain) {
                let calls: Vec<BoxFuture<'_, _>> = wave
                    .into_iter()
                    .filter(|one| !waits(&turns, one))
                    .map(|one| self.settle(workload, one, &ledger, before.as_ref()).boxed())
                    .collect();
                let results: Vec<_> = stream::iter(calls).buffered(AT_ONCE).collect().await;
                for result in results {
                    outcomes.extend([result?]);
                }
            }
            Ok((ledger, going))
        }
        .await;
        if result.is_err() {
            // The namespace may have been removed in the meantime.
            let namespace = self.place_of(workload);
            self.namespaces.lock().remove(&namespace);
        }
        let mut known = self.known.lock();
        let Some(entry) = known.get_mut(&workload.uid) else {
            return result.map(drop);
        };
        entry.applying = false;
        let (ledger, going) = result?;
        entry.ledger.objects = ledger.objects;
        self.names.lock().note(&entry.ledger);
        let rewired = before.map_or(0, |before| before.rewirings);
        entry.rewirings = entry.rewirings.saturating_sub(rewired);
        turns.retain(|object, _| !matches!(outcomes.get(object), Some(Ok(_))));
        entry.take_turns(turns);
        self.take_outcomes(entry, workload, outcomes, going);
        entry
            .plain
            .as_ref()
            .and_then(|plain| plain.invalid_job(&workload.app))
            .map_or(Ok(()), Err)
    }

    /// Removes the objects that were dropped, and applies none.
    pub(super) async fn prune_plain(&self, workload: &Workload) -> Result<(), BackendError> {
        let ledger = (self.known.lock().get(&workload.uid)).map(|known| known.ledger.clone());
        let Some(ledger) = ledger.filter(|_| is_plain(workload)) else {
            return Ok(());
        };
        let is_listed = |manifest: &&Value| {
            ObjectRef::of(manifest).is_some_and(|it| ledger.objects.iter().any(|one| one.is(&it)))
        };
        let mut chart = Chart::default();
        (chart.plain).extend(workload.components.iter().filter(is_listed));
        if ledger.epoch == workload.epoch && chart.plain.len() == ledger.objects.len() {
            return Ok(());
        }
        let result = async { self.prune(self.begin(workload, &chart).await?).await }.await;
        let mut known = self.known.lock();
        let Some(entry) = known.get_mut(&workload.uid) else {
            return result.map(drop);
        };
        entry.applying = false;
        let (ledger, going) = result?;
        entry.ledger.objects = ledger.objects;
        self.names.lock().note(&entry.ledger);
        going.first().map_or(Ok(()), |object| {
            let message = format!("{object} is still being removed");
            Err(BackendError::new(Code::Busy, message))
        })
    }

    fn take_outcomes(
        &self,
        entry: &mut Known,
        workload: &Workload,
        mut outcomes: BTreeMap<ObjectRef, Outcome>,
        going: BTreeSet<ObjectRef>,
    ) {
        let mut setbacks = BTreeMap::new();
        entry.applied.clear();
        entry.manifests.clear();
        for manifest in &workload.components {
            match ObjectRef::of(manifest).and_then(|object| outcomes.remove_entry(&object)) {
                Some((object, Ok(fingerprint))) => {
                    entry.manifests.insert(object.clone(), digest(manifest));
                    entry.applied.extend(fingerprint.map(|one| (object, one)));
                }
                Some((object, Err(setback))) => {
                    // An earlier version of a Job may still run to its end.
                    let live = self
                        .cache
                        .get(workload.uid, &object, &entry.ledger.namespace);
                    if has_end(manifest)
                        && live
                            .as_deref()
                            .and_then(origin)
                            .is_some_and(|(uid, _)| uid == setback.uid)
                    {
                        entry.manifests.insert(object.clone(), digest(manifest));
                    }
                    setbacks.insert(object, setback);
                }
                None => {}
            }
        }
        let removals = (!going.is_empty()).then(|| Instant::now() + WAIT_MAX);
        let due = setbacks.values().map(|one| one.due).chain(removals).min();
        if let Some(due) = due {
            let (changes, uid) = (self.changes.clone(), workload.uid);
            tokio::spawn(async move {
                tokio::time::sleep_until(due.into()).await;
                // An error only means that there is no receiver.
                let _ = changes.send(uid);
            });
        }
        entry.plain = Some(Plain {
            setbacks,
            going,
            due,
        });
        self.look_back(entry);
    }

    /// The refusal of an object whose name another application has here.
    fn conflict(&self, workload: &Workload, object: &ObjectRef) -> Option<BackendError> {
        let place = self.place_of(workload);
        let known = self.known.lock();
        let has = |ledger: &Ledger| ledger.objects.iter().any(|one| one.is(object));
        if known.get(&workload.uid).is_some_and(|own| has(&own.ledger)) {
            return None;
        }
        let others = self
            .names
            .lock()
            .holders(&known, workload.uid, (&place, object));
        let mut others = others.iter().map(|other| &other.ledger.app);
        let rival = others.find(|other| !may_share([&workload.app, other], object))?;
        Some(taken(object, &rival.to_string()))
    }

    /// Deletes the dropped objects. Returns the ledger, and those that it still lists.
    async fn prune(&self, begun: Begun) -> Result<(Ledger, BTreeSet<ObjectRef>), BackendError> {
        let (mut ledger, mut going) = (begun.ledger, BTreeSet::new());
        let listed = ledger.objects.len();
        for objects in begun.dropped.chunks(AT_ONCE) {
            let remove = |object| self.remove_one(ledger.uid, object, &ledger.namespace);
            let results = join_all(objects.iter().map(remove)).await;
            for (object, result) in objects.iter().zip(results) {
                match result {
                    Ok(true) => ledger.objects.retain(|one| one != object),
                    Err(error) if error.code == Code::Unreachable => return Err(error),
                    _ => drop(going.insert(object.clone())),
                }
            }
        }
        if ledger.objects.len() < listed {
            self.write_ledger(&ledger, false).await?;
        }
        Ok((ledger, going))
    }

    /// Applies one object unless that is needless. Fails only if the cluster does not answer.
    async fn settle(
        &self,
        workload: &Workload,
        manifest: &Value,
        ledger: &Ledger,
        before: Option<&Known>,
    ) -> Result<(ObjectRef, Outcome), BackendError> {
        let version = (reference(manifest)?, digest(manifest));
        let (object, digest) = &version;
        let has_ended = ledger.finished.contains(&version) || ledger.failed.contains(&version);
        let applied = before.and_then(|known| known.applied.get(object));
        let found = self.cache.get(ledger.uid, object, &ledger.namespace);
        let order = order_of(workload, object);
        let is_paused = |cron: &Value| JobView::live(JobKind::CronJob, cron).is_paused();
        let is_current = before.zip(found.as_ref()).is_some_and(|(known, found)| {
            known.manifests.get(object) == Some(digest)
                && applied.is_some_and(|applied| applied.uid == found.view().uid())
                && !known.has_changed(object, found)
                && !found.view().has(STEP)
                && !workload.parked.contains(&object.title())
                && (known.rewirings == 0 || !is_service(object))
                && (!object.has_kind(JobKind::CronJob)
                    || is_paused(found) == (order.is_paused || is_paused(manifest)))
                && !sidecar::is_outdated(manifest, workload.pause_token.as_deref(), found)
        });
        let last = setback_of(before, object);
        let pausing = last.filter(|last| last.digest == *digest && Instant::now() < last.due);
        // Each copy of an exclusive application gives its pods another number.
        let outcome = if let Some(why) = self.why_withheld(ledger.uid, object) {
            let error = BackendError::new(Code::Forbidden, why);
            Err(Setback {
                is_known: true,
                ..Setback::new(error, manifest, last)
            })
        } else if has_ended || is_current && !ledger.exclusive {
            Ok(applied.cloned())
        } else if let Some(last) = pausing {
            Err(last.clone())
        } else {
            let own = |object| origin(object).map(|(uid, _)| uid);
            let is_there = applied.is_some() && found.as_deref().and_then(own) == own(manifest);
            let is_changed = before.is_some_and(|known| {
                known.plain.is_some() && known.manifests.get(object) != Some(digest)
            });
            let written = async {
                if is_borrowed(&workload.app, object) {
                    return self.borrow(workload, manifest, ledger).await.map(|()| None);
                }
                if !is_there {
                    if self.has_run_unseen(manifest, ledger).await? {
                        return Ok(None);
                    }
                    self.make_way(workload, manifest, ledger).await?;
                }
                // Pods that the cluster refuses would make the whole copy unfit for its site.
                if (is_changed || is_refused(manifest)) && object.kind != "Pod" {
                    self.probe_change(workload, manifest).await?;
                }
                self.apply_one(workload, manifest, ledger).await
            };
            match written.await {
                Ok(written) => Ok(written.map(|(_, fingerprint)| fingerprint)),
                Err(error) if error.code == Code::Unreachable => return Err(error),
                Err(error) => Err(Setback::new(error, manifest, last)),
            }
        };
        Ok((version.0, outcome))
    }

    /// Checks that the name of an object is free, and removes an earlier plain object of that name.
    pub(super) async fn make_way(
        &self,
        workload: &Workload,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<(), BackendError> {
        let (object, namespace) = (reference(manifest)?, &ledger.namespace);
        self.check_owner(workload, &object, namespace, true).await?;
        // Another UID is not the user's word to delete data: a rollback brings one, too.
        if object.kind == CLAIM {
            return Ok(());
        }
        let (version, kind) = (&object.api_version, &object.kind);
        let (resource, _) = self.cluster.resource(version, kind).await?;
        let api = self.api(&resource, Some(namespace));
        let found = json!(call(&object.to_string(), api.get_opt(&object.name)).await?);
        let is_earlier = origin(&found)
            .zip(origin(manifest))
            .is_some_and(|(found, own)| found.0 != own.0);
        // The claims of a custom object would go with it.
        if is_earlier && group_of(manifest).is_some() {
            let claims = self.created_claims(std::slice::from_ref(ledger)).await?;
            if !claims.is_empty() {
                return Ok(());
            }
        }
        if is_earlier
            && !self
                .remove_object(ledger.uid, &object, namespace, false)
                .await?
        {
            let message = format!("the earlier {object} is still being removed");
            return Err(BackendError::new(Code::Busy, message));
        }
        Ok(())
    }
}

fn setback_of<'a>(known: Option<&'a Known>, object: &ObjectRef) -> Option<&'a Setback> {
    known?.plain.as_ref()?.setbacks.get(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rights_are_left_out_without_the_word_of_the_federation() {
        let left_out = ["Role", "RoleBinding", "Secret"].map(|kind| {
            let (manifest, error) = (
                json!({"kind": kind}),
                BackendError::new(Code::Forbidden, "no"),
            );
            let first = Setback::new(error.clone(), &manifest, None);
            assert!(!first.is_left_out());
            Setback::new(error, &manifest, Some(&first)).is_left_out()
        });
        assert_eq!(left_out, [true, true, false]);
    }
}
