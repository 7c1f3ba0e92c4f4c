//! Applies a version of an application: claims its objects, checks them, and takes its steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures::future::{BoxFuture, FutureExt, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use krake_driver::{BackendError, Code, Workload};
use krake_workload::data::Claims;
use krake_workload::digest;
use krake_workload::hooks::Chart;
use krake_workload::jobs::is_repeated;
use parking_lot::Mutex;
use serde_json::Value;

use super::fingerprint::Fingerprint;
use super::jobs::withheld::waits;
use super::objects::{DEFINITION, reference};
use super::ownership::still_taken;
use super::sharing::may_share;
use super::waves::waves;
use super::{AT_ONCE, Inner, Known, hooks, outdated};
use crate::leases;
use crate::ledger::{Ledger, ObjectRef};

/// The objects that an apply has written so far.
type Applied = Mutex<BTreeMap<ObjectRef, Fingerprint>>;

impl Inner {
    /// Applies a version, up to a hook that has not ended.
    pub(super) async fn apply(&self, workload: &Workload) -> Result<(), BackendError> {
        let rewirings = self
            .known
            .lock()
            .get(&workload.uid)
            .map(|known| known.rewirings);
        let whole = self.without_namesakes(workload);
        let mut chart = whole.clone();
        let mut turns = self.withhold(workload, &mut chart).await?;
        let due = Vec::from_iter(
            chart
                .plain
                .iter()
                .copied()
                .filter(|one| !waits(&turns, one)),
        );
        let begun = self.begin(workload, &chart).await.inspect_err(|error| {
            if error.code.is_temporary() {
                // The namespace may have been removed in the meantime.
                let namespace = self.namespace_for(&workload.app);
                self.namespaces.lock().remove(&namespace);
            }
        })?;
        // A name may have changed hands before the application was known here.
        if self.without_namesakes(workload).plain.len() != whole.plain.len() {
            self.rewire(workload.uid);
        }
        let (mut ledger, applied) = (begun.ledger.clone(), Applied::default());
        let result = async {
            let note = async {
                match begun.is_unnoted {
                    true => self.note(&begun.ledger, true).await,
                    false => Ok(()),
                }
            };
            let steps = async {
                self.try_version(workload, &whole, &begun, false).await?;
                if ledger.exclusive {
                    self.resume(workload, &ledger.namespace, &ledger.objects)
                        .await?;
                }
                if !self.run_hooks(workload, &chart, &mut ledger, false).await? {
                    return Ok(false);
                }
                self.try_version(workload, &whole, &begun, true).await?;
                self.apply_all(workload, &due, &ledger, &applied).await?;
                Ok(true)
            };
            let (is_applied, noted) = tokio::join!(steps, note);
            let is_applied = is_applied.and_then(|is_applied| noted.map(|()| is_applied))?;
            if is_applied {
                self.run_hooks(workload, &chart, &mut ledger, true).await?;
                self.remove_dropped(&mut ledger, &begun.dropped).await?;
            }
            Ok::<bool, BackendError>(is_applied)
        }
        .await;
        if let Some(entry) = self.known.lock().get_mut(&workload.uid) {
            entry.applying = false;
            let done = rewirings.filter(|_| result.is_ok()).unwrap_or(0);
            entry.rewirings = entry.rewirings.saturating_sub(done);
            let (applied, mut manifests) = (applied.into_inner(), digests(&due));
            turns.retain(|object, _| !applied.contains_key(object));
            entry.take_turns(turns);
            match &result {
                Ok(true) => {
                    self.names.lock().note(&ledger);
                    entry.ledger = ledger;
                    entry.manifests = manifests;
                    entry.applied = applied;
                    self.look_back(entry);
                }
                Ok(false) => entry.drifted = false,
                Err(error) => {
                    // An object that runs once may finish before the rest can be applied.
                    manifests.retain(|object, _| applied.contains_key(object));
                    entry.manifests.extend(manifests);
                    entry.applied.extend(applied);
                    for (object, last) in std::mem::take(&mut entry.gone) {
                        entry.look_whether_run(&object, &last);
                    }
                    if error.code.is_temporary() {
                        // A namespace or kind may have been removed in the meantime.
                        self.namespaces.lock().remove(&ledger.namespace);
                    }
                }
            }
        }
        result.map(drop)
    }

    /// Removes the objects of earlier versions that this one lacks.
    async fn remove_dropped(
        &self,
        ledger: &mut Ledger,
        dropped: &[ObjectRef],
    ) -> Result<(), BackendError> {
        if dropped.is_empty() {
            return Ok(());
        }
        let removals = dropped
            .iter()
            .map(|object| self.remove_one(ledger.uid, object, &ledger.namespace));
        if try_join_all(removals).await?.contains(&false) {
            return Err(BackendError::new(
                Code::Busy,
                "objects of the earlier version are still being removed",
            ));
        }
        ledger.objects.retain(|object| !dropped.contains(object));
        self.write_ledger(ledger, false).await
    }

    /// Marks an application as being applied, unless another one has an object that it brings.
    ///
    /// This happens under one lock: of two applications that arrive at the same time, only one may
    /// claim an object.
    fn claim(
        &self,
        noted: &Ledger,
        fresh: &[&ObjectRef],
        manifests: &BTreeMap<ObjectRef, String>,
    ) -> Result<(), BackendError> {
        let mut known = self.known.lock();
        for object in fresh {
            let others = self
                .names
                .lock()
                .holders(&known, noted.uid, (&noted.namespace, object));
            let is_rival = |other: &&&Known| !may_share([&noted.app, &other.ledger.app], object);
            if let Some(other) = others.iter().find(is_rival) {
                return Err(still_taken(
                    object,
                    &noted.app,
                    &other.ledger.app.to_string(),
                ));
            }
        }
        let entry = known.entry(noted.uid).or_insert_with(|| Known {
            noted: false,
            begun_at: Some(Instant::now()),
            ..Known::at_cluster(noted.clone())
        });
        entry.was_ready &= entry.ledger.epoch == noted.epoch;
        if !entry.manifests.is_empty() && entry.manifests != *manifests {
            entry.begun_at = Some(Instant::now());
            entry.podless.clear();
        }
        entry.noted &= entry.ledger == *noted;
        self.names.lock().note(noted);
        entry.ledger = noted.clone();
        // Digests of another version say nothing about this one.
        let is_same =
            |object: &ObjectRef, digest: &mut String| manifests.get(object) == Some(digest);
        entry.manifests.retain(is_same);
        entry.applying = true;
        entry.gone.clear();
        (entry.deleting_since, entry.called_until) = (None, None);
        self.rewired.notify_one();
        Ok(())
    }

    /// Checks that the application may have its objects, and claims them.
    ///
    /// The objects of a later version are written to the ledger before they are applied. For a
    /// first version, the caller writes the ledger at the same time as the objects: see
    /// [`Begun::is_unnoted`].
    pub(super) async fn begin(
        &self,
        workload: &Workload,
        chart: &Chart<'_>,
    ) -> Result<Begun, BackendError> {
        let objects: Vec<ObjectRef> = chart.all().map(reference).collect::<Result<_, _>>()?;
        let before = self.known_with_data(workload.uid);
        // An application keeps its namespace even if the template has changed. Otherwise it would
        // run twice.
        let namespace = match &before {
            Some(known) => known.ledger.namespace.clone(),
            None => self.find_place(&workload.app.namespace).await?,
        };
        if let Some(before) = &before
            && before.ledger.epoch > workload.epoch
        {
            return Err(outdated(before.ledger.epoch, workload.epoch));
        }
        let old: BTreeSet<ObjectRef> = before
            .iter()
            .flat_map(|known| known.ledger.objects.iter().cloned())
            .collect();
        self.ensure_namespace(&namespace, &workload.app).await?;
        if before.is_none() && self.is_anothers(workload.uid, &namespace).await? {
            let message = format!(
                "another site has a copy of this application in namespace `{namespace}` of the same cluster; give each site its own `namespace_template` under `[[backends]]`, or, if that site is gone permanently, delete ConfigMap `{}` in that namespace",
                Ledger::name(workload.uid)
            );
            return Err(BackendError::new(Code::Forbidden, message));
        }
        let fresh: Vec<&ObjectRef> = objects.iter().filter(|o| !old.contains(*o)).collect();
        let dropped: Vec<ObjectRef> = old
            .iter()
            .filter(|old| !objects.iter().any(|object| object.is(old)))
            .cloned()
            .chain(left_lease(before.as_ref(), workload))
            .collect();
        let mut noted = Ledger {
            uid: workload.uid,
            app: workload.app.clone(),
            epoch: workload.epoch,
            namespace: namespace.clone(),
            objects: objects.iter().chain(&dropped).cloned().collect(),
            finished: still_ended(before.as_ref(), workload, |ledger| &ledger.finished),
            failed: still_ended(before.as_ref(), workload, |ledger| &ledger.failed),
            exclusive: workload.exclusive.is_some(),
            release: hooks::release(before.as_ref(), workload),
            with_data: before
                .iter()
                .flat_map(|known| &known.ledger.with_data)
                .filter(|object| objects.contains(object))
                .cloned()
                .collect(),
        };
        self.inherit_ends(workload, &mut noted, &fresh, before.is_none())
            .await?;
        self.claim(&noted, &fresh, &digests(&chart.plain))?;
        // The guard only sees what is in a ledger, and hooks run only once for each version.
        let is_unnoted = before.is_none() && !noted.exclusive && noted.release.is_none();
        // An object that was refused before is in the ledger, too, so only applied ones need no
        // check. Plain objects are checked one by one.
        let is_plain = super::plain::is_plain(workload);
        let applied = before.as_ref().map(|known| &known.applied);
        let is_ours =
            |object: &&ObjectRef| applied.is_some_and(|applied| applied.contains_key(*object));
        let checks: Vec<BoxFuture<'_, _>> = objects
            .iter()
            .filter(|object| !is_ours(object) && !is_plain)
            .map(|object| {
                let is_new = !old.contains(object);
                let check = self.check_owner(workload, object, &namespace, is_new);
                check.boxed()
            })
            .collect();
        let checks = stream::iter(checks).buffer_unordered(AT_ONCE);
        let write = async {
            match &before {
                None if is_unnoted => Ok(()),
                None => self.note(&noted, true).await,
                // If another client has changed the application, the ledger itself may be missing.
                Some(known) if known.noted && !known.drifted && known.ledger == noted => Ok(()),
                Some(known) => self.note(&noted, !known.noted).await,
            }
        };
        // Both run at the same time. The ledger may list an object that turns out to belong to
        // others: the driver only removes objects that carry the application's label.
        let (checked, wrote) = tokio::join!(checks.try_collect::<()>(), write);
        if let Err(error) = checked.and(wrote) {
            // The listed objects stay claimed until the application is applied or deleted.
            if let Some(entry) = self.known.lock().get_mut(&workload.uid) {
                entry.applying = false;
                entry.noted = false;
            }
            return Err(error);
        }
        Ok(Begun {
            is_unnoted,
            is_first: before.is_none(),
            unchanged: before.map(|known| known.manifests).unwrap_or_default(),
            ledger: noted,
            dropped,
        })
    }

    pub(super) async fn note(&self, ledger: &Ledger, new: bool) -> Result<(), BackendError> {
        self.write_ledger(ledger, new).await?;
        if let Some(entry) = self.known.lock().get_mut(&ledger.uid) {
            entry.noted = entry.ledger == *ledger;
        }
        Ok(())
    }

    /// Applies manifests in order. `applied` receives every object that was applied, also when
    /// another one fails.
    async fn apply_all(
        &self,
        workload: &Workload,
        manifests: &[&Value],
        ledger: &Ledger,
        applied: &Applied,
    ) -> Result<(), BackendError> {
        for wave in waves(manifests) {
            let calls: Vec<BoxFuture<'_, _>> = wave
                .into_iter()
                .map(|manifest| self.apply_one(workload, manifest, ledger).boxed())
                .collect();
            let mut results = stream::iter(calls).buffer_unordered(AT_ONCE);
            let mut failed = None;
            // Wait for all of them: calls under way may take effect even if one is refused.
            while let Some(result) = results.next().await {
                match result {
                    Ok(Some((object, fingerprint))) => {
                        if object.kind == DEFINITION {
                            self.cluster.look_again();
                        }
                        applied.lock().insert(object, fingerprint);
                    }
                    Ok(None) => {}
                    Err(error) => {
                        failed.get_or_insert(error);
                    }
                }
            }
            if let Some(error) = failed {
                return Err(error);
            }
        }
        Ok(())
    }
}

/// An application that may be applied now.
pub(super) struct Begun {
    /// The ledger, with the objects of this version and the dropped ones.
    pub(super) ledger: Ledger,
    /// Whether nothing of the application was here.
    pub(super) is_first: bool,
    /// The digests of the manifests that were applied before.
    pub(super) unchanged: BTreeMap<ObjectRef, String>,
    /// Objects of the previous version that this one lacks.
    pub(super) dropped: Vec<ObjectRef>,
    /// The ledger is that of a first version, and is written while its objects are applied.
    ///
    /// This is safe, because no earlier objects have to be remembered. If the apply is interrupted,
    /// the node still has the assignment and passes it to [`krake_driver::Copies::adopt`].
    pub(super) is_unnoted: bool,
}

/// The ends in a ledger that still count. An object whose manifest has changed runs again. So does a
/// Job that prepares each copy, if a cancelled removal may have taken the pods that it prepared.
fn still_ended(
    before: Option<&Known>,
    workload: &Workload,
    ends: fn(&Ledger) -> &[(ObjectRef, String)],
) -> Vec<(ObjectRef, String)> {
    let starts_over = before.is_some_and(|known| known.deleting_since.is_some())
        && !Claims::of(&workload.components).has_data();
    let counts = |(object, noted): &&(ObjectRef, String)| {
        workload.components.iter().any(|manifest| {
            *noted == digest(manifest)
                && ObjectRef::of(manifest).as_ref() == Some(object)
                && !(starts_over && is_repeated(manifest))
        })
    };
    let all = before.into_iter().flat_map(|known| ends(&known.ledger));
    all.filter(counts).cloned().collect()
}

/// The Lease of an application that was exclusive until now.
fn left_lease(before: Option<&Known>, workload: &Workload) -> Option<ObjectRef> {
    let was_exclusive = before.is_some_and(|before| before.ledger.exclusive);
    let is_left = was_exclusive && workload.exclusive.is_none();
    is_left.then(|| leases::lease_of(workload.uid))
}

/// Objects with the digests of their manifests.
pub(super) fn digests(manifests: &[&Value]) -> BTreeMap<ObjectRef, String> {
    manifests
        .iter()
        .filter_map(|manifest| Some((ObjectRef::of(manifest)?, digest(manifest))))
        .collect()
}
