//! Reads what the catalog assigns to this site, and knows which other copies the site may have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use krake_agent::orders::{Application, Held, Records};
use krake_agent::volumes::Disposal;
use krake_consensus::Batch;
use krake_model::application::Assignment;
use krake_model::several::Bundle;
use krake_model::volume::KeptReason;
use krake_model::{AppKey, AppUid, ApplicationSpec, Epoch, GroupId, NodeId, Viewed as _};
use krake_node_catalog::kinds::{spec_of, unsupported};
use krake_node_catalog::records::{self, Assigned, Tombstone};
use krake_node_catalog::sealed::{Refusal, Verified};
use parking_lot::Mutex;
use tracing::{debug, warn};

use super::SiteBackend;
use super::context::{Context, part};
use super::holder::Holder;

/// How long a site waits after its start for the newest assignments before it applies any.
/// Applications may have moved away while it was down.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);

part! {
    /// The applications of this site, as the catalog has them.
    pub(super) struct Assignments {
        uses { context: Context, holder: Holder }
        state {
            /// Copies that the backends had when this node started, until they are known to be gone.
            orphans: Mutex<BTreeMap<AppKey, BTreeMap<AppUid, Epoch>>>,
            /// Groups that have not caught up since the start, with the applications that wait for that.
            unheard: Mutex<BTreeMap<GroupId, BTreeSet<AppKey>>>,
        }
    }
}

impl Assignments {
    pub(super) fn held(&self, app: &AppKey) -> Held {
        let ledger = &self.context.ledger;
        let orphans = self.orphans.lock().get(app).cloned().unwrap_or_default();
        let uids = ledger
            .uids_of(app)
            .into_iter()
            .chain(orphans.keys().copied());
        let epoch = |uid: AppUid| match ledger.head(&uid) {
            Some(obeyed) if obeyed.delete => None,
            obeyed => obeyed
                .map(|obeyed| obeyed.epoch)
                .max(orphans.get(&uid).copied()),
        };
        uids.map(|uid| (uid, epoch(uid))).collect()
    }

    /// Whether a copy of the application has to be removed before a new one may come.
    pub(super) fn has_leftover(&self, app: &AppKey, uid: AppUid) -> bool {
        let held = self.held(app);
        held.contains_key(&uid)
            && self
                .records(app)
                .is_ok_and(|read| read.records.has_leftover(uid, &held))
    }

    /// Reads the records of an application, as far as this site can verify them.
    pub(super) fn records(&self, app: &AppKey) -> Result<Read, String> {
        self.context.federation.application(app, |stored| {
            let mut read = self.read_records(app, stored)?;
            if let Some(seal) = stored.seal {
                self.holder.restrict(seal, &mut read.records);
            }
            Ok(read)
        })
    }

    /// The tombstone is read last, because the owner writes it when it deletes the others.
    fn read_records(&self, app: &AppKey, stored: &Verified<'_>) -> Result<Read, String> {
        let federation = &self.context.federation;
        let (catalog, group) = (&federation.catalog, federation.catalog.group_of(app));
        // Read first, so that the assignment that ends the waiting is not missed.
        let mut slots = catalog.assignments(app)?.into_iter();
        let is_awaited = slots.any(|(_, slot, _)| self.is_awaited_by(&slot));
        let assign = catalog.assignment_at(app, federation.own)?;
        // The key decides which seal counts, and this name into which namespace the objects go.
        if let Some((other, _)) = assign.as_ref().filter(|(assign, _)| assign.app != *app) {
            if let Some(holding) = federation.seals.get(&other.app.namespace) {
                holding.report(format_args!("an assignment of {app} into the namespace"));
            }
            return Err(format!("its assignment names {}", other.app));
        }
        let assigned = assign.as_ref().map(|(assign, _)| assign);
        let (application, refusal) = application_of(stored, assigned, federation.own)?;
        let tombstones = catalog
            .read_all(&records::tombstones().within(group))
            .into_iter();
        let records = Records {
            is_awaited,
            own: federation.own,
            incarnation: catalog.incarnation(group),
            application,
            assign: assign.map(|(assign, entry)| (assign, entry.epoch())),
            tombstones: tombstones
                .map(|(_, one, _)| one)
                .filter(|one| one.app == *app)
                .collect(),
        };
        Ok(Read { records, refusal })
    }

    /// Whether the assignment is still the one in the catalog.
    pub(super) fn is_newest(&self, assignment: &Assignment) -> bool {
        let federation = &self.context.federation;
        let newest = federation
            .catalog
            .assignment_at(&assignment.app, federation.own);
        matches!(newest, Ok(Some((_, entry))) if entry.epoch() == assignment.epoch)
    }

    /// Makes all applications wait from now on, each until the returned task has read its group.
    pub(super) fn catch_up(self: Arc<Self>) -> impl Future<Output = ()> {
        let groups = self.context.federation.catalog.shard_groups();
        *self.unheard.lock() = groups.iter().map(|one| (*one, BTreeSet::new())).collect();
        async move {
            join_all(groups.into_iter().map(|one| self.catch_up_with(one))).await;
        }
    }

    /// Waits for the newest state of a group, because applications may have moved away while this
    /// node was down. Without contact to the federation, the site continues with what it knows
    /// (I6).
    async fn catch_up_with(&self, group: GroupId) {
        let catalog = &self.context.federation.catalog;
        if let Err(error) = catalog.catch_up_within(&[group], CATCH_UP_TIME).await {
            debug!(%group, %error, "the newest state is not known: this site continues with what it knows");
        }
        let waiting = self.unheard.lock().remove(&group);
        self.context.queue.extend(waiting.into_iter().flatten());
    }

    /// Whether an application has to wait for the newest state of its group. It is then queued when
    /// that is known.
    pub(super) fn is_catching_up(&self, app: &AppKey) -> bool {
        let group = self.context.federation.catalog.group_of(app);
        let mut unheard = self.unheard.lock();
        let waiting = unheard.get_mut(&group);
        waiting.map(|apps| apps.insert(app.clone())).is_some()
    }

    /// All applications that are assigned to this site, or that it may still have.
    pub(super) fn all_apps(&self) -> Vec<AppKey> {
        let catalog = &self.context.federation.catalog;
        let own = self.context.federation.own;
        let mut apps = self.context.ledger.apps();
        apps.extend(self.orphans.lock().keys().cloned());
        for group in catalog.shard_groups() {
            for (_, assign, _) in catalog.read_all(&records::assignments().within(group)) {
                if listed_in(&assign, own) {
                    apps.push(assign.app);
                }
            }
            for (_, tomb, _) in catalog.read_all(&records::tombstones().within(group)) {
                if tomb.targets.iter().any(|target| target.node == own) {
                    apps.push(tomb.app);
                }
            }
        }
        apps
    }

    /// Whether an application may return to the copy that an earlier node of this site has left.
    fn is_awaited_by(&self, assign: &Assigned) -> bool {
        let federation = &self.context.federation;
        assign.last_place().is_some_and(|last| {
            let has_left = || federation.catalog.departures().contains_key(&last.node);
            // The owner ends the copy after the departure, which this node may not have read yet.
            let has_ended = assign.copy_at(last.node).is_none() && assign.pending.is_none();
            *last.site == *federation.site
                && last.node != federation.own
                && (has_ended || has_left())
        })
    }

    pub(super) fn concerned(&self, batch: &Batch) -> Vec<AppKey> {
        let own = self.context.federation.own;
        let mut apps = Vec::new();
        for change in &*batch.changes {
            let versions = [&change.entry, &change.previous];
            for entry in versions.into_iter().flatten() {
                if change.key.starts_with(records::ASSIGN) {
                    if let Ok(assign) = records::read::<Assigned>(&change.key, &entry.value)
                        && (listed_in(&assign, own) || self.is_awaited_by(&assign))
                    {
                        apps.push(assign.app);
                    }
                } else if change.key.starts_with(records::TOMBS)
                    && let Ok(tomb) = records::read::<Tombstone>(&change.key, &entry.value)
                    && tomb.targets.iter().any(|target| target.node == own)
                {
                    apps.push(tomb.app);
                }
            }
        }
        apps
    }

    /// Notes all copies in a backend. Some may not be in the ledger, for example when it was
    /// removed.
    pub(super) async fn find_orphans(&self, backend: &SiteBackend) {
        match backend.driver.observe().await {
            Ok(observed) => {
                let mut apps = Vec::new();
                {
                    let mut all = self.orphans.lock();
                    for found in observed {
                        let orphans = all.entry(found.app.clone()).or_default();
                        orphans.insert(found.uid, found.epoch);
                        apps.push(found.app);
                    }
                }
                self.context.queue.extend(apps);
            }
            Err(error) => warn!(backend = backend.name, %error, "its apps could not be read"),
        }
    }

    /// Forgets a copy that is gone.
    pub(super) fn forget_orphan(&self, app: &AppKey, uid: &AppUid) {
        let mut all = self.orphans.lock();
        if let Some(orphans) = all.get_mut(app) {
            orphans.remove(uid);
            if orphans.is_empty() {
                all.remove(app);
            }
        }
    }
}

/// The records of an application, and why its spec is not among them.
pub(super) struct Read {
    pub(super) records: Records,
    pub(super) refusal: Option<Refusal>,
}

/// An application with the revisions that its assignment names. If its seal refuses any of that, it
/// has no spec, like one that this version cannot read.
fn application_of(
    stored: &Verified<'_>,
    assign: Option<&Assigned>,
    own: NodeId,
) -> Result<(Option<Application>, Option<Refusal>), String> {
    let here = assign.filter(|assign| assign.copy_at(own).is_some());
    let digest = here.and_then(|assign| assign.variant.as_ref()?.bundle.as_ref());
    let read = || {
        let Some(object) = stored.application()? else {
            return Ok(None);
        };
        let (spec, unread) = spec_of(object);
        let falls_back = assign.is_some_and(|assign| assign.carry_over.fallback.is_some());
        let history = if falls_back { stored.history()? } else { None };
        let bundle = digest.map_or(Ok(None), |digest| stored.bundle(digest))?;
        let unread = unread.as_ref().map(unsupported);
        Ok(without_spec(object).map(|one| Application {
            spec,
            unread,
            history,
            bundle,
            ..one
        }))
    };
    match read() {
        Ok(application) => Ok((application, None)),
        Err(Refusal::Unreadable(why)) => Err(why),
        Err(refusal) => {
            let claimed = stored.outline().and_then(|(one, _)| without_spec(&one));
            let application = claimed.map(|one| Application {
                unread: Some(refusal.to_string()),
                // Without a bundle, the copy would wait for one instead of reporting the refusal.
                bundle: digest.map(|_| Bundle::default()),
                ..one
            });
            Ok((application, Some(refusal)))
        }
    }
}

fn without_spec(object: &serde_json::Value) -> Option<Application> {
    let (metadata, app) = (object.view(), object.app_view());
    let disposal = match app.keeps_volumes() {
        true => Disposal::Keep(KeptReason::Deleted),
        false => Disposal::Delete,
    };
    Some(Application {
        uid: metadata.uid().parse().ok()?,
        generation: metadata.generation()?,
        spec: ApplicationSpec::default(),
        unread: None,
        deletion: metadata.is_deleted().then_some(disposal),
        has_claims: app.has_claims(),
        origin: app.data_origin().unwrap_or_default(),
        confirmed: krake_model::loss::confirmed(object),
        captured_at: app.captured_at().unwrap_or_default(),
        history: None,
        bundle: None,
        jobs: app.jobs().ok().flatten().unwrap_or_default(),
        start_now: app.start_now().to_owned(),
    })
}

fn listed_in(assign: &Assigned, own: NodeId) -> bool {
    let mut transfers = assign.transfers.iter();
    assign.copy_at(own).is_some()
        || transfers.any(|one| [one.from.node, one.to.node].contains(&own))
}
