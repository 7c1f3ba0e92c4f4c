//! Carries out the decisions of [`krake_agent::volumes`], and keeps the Volume objects up to date.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use krake_agent::orders::{LAST, Removal, Run};
use krake_agent::volumes::{Chore, Published, Reuse, Successor, Volumes, chores, review};
use krake_consensus::Batch;
use krake_driver::{BackendError, Claim, Code, VolumeChange};
use krake_model::application::{ApplicationStatus, Assignment};
use krake_model::decision::Target;
use krake_model::volume::{Keeping, KeptVolume, Retention};
use krake_model::{AppKey, GroupId, Viewed as _, plain};
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{ALL, Queue, Reconciler, Requeue};
use krake_node_catalog::{records, volumes};
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_node_objects::namespaces::one_in;
use krake_owner::world::{Liveness, World as _};
use krake_workload::data::{CLAIM, Claims};
use krake_workload::shipped::is_protected;
use serde::Deserialize as _;
use tracing::{debug, info};

use super::SiteBackend;
use super::context::{Context, part, workload_of};
use super::holder::Holder;
use super::holder::custody::note_grant;
use super::origins::Origins;

/// How often the kept volumes are read, without a change in the catalog.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while a volume is about to end, or could not be changed.
const SOON: Duration = Duration::from_secs(1);
/// How long a site may take to say which claims it has.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// The most claims without an owner that a site lists for one namespace. Pods can create any
/// number.
const UNOWNED_MAX: usize = 100;

/// Whether the backend has the claims of a copy whose other objects are gone.
async fn has_claims(
    backend: &SiteBackend,
    assignment: &Assignment,
    wanted: &Claims,
) -> Result<bool, BackendError> {
    let driver = &backend.driver;
    let names: Vec<String> = wanted.declared.union(&wanted.named).cloned().collect();
    let left = driver.left_claims(&workload_of(assignment)).await?;
    Ok(!left.is_empty()
        || (!names.is_empty() && driver.has_claims(&assignment.app, &names).await?))
}

/// The claims of a copy, and whether its namespace is adopted. Those of such a namespace are always
/// kept, without an end.
async fn claims_of(
    backend: &SiteBackend,
    assignment: &Assignment,
) -> Result<(Vec<Claim>, bool), BackendError> {
    let mut claims = backend.driver.claims(assignment.uid).await?;
    let is_adopted = match backend.driver.adoption().filter(|_| !claims.is_empty()) {
        Some(adoption) => adoption.is_adopted(&assignment.app.namespace).await?,
        None => false,
    };
    for claim in &mut claims {
        claim.outlasts |= is_adopted;
    }
    Ok((claims, is_adopted))
}

part! {
    /// The volumes of this site.
    pub struct Storage {
        uses { context: Context, holder: Holder, origins: Origins }
        state {
            queue: Queue<&'static str>,
        }
    }
}

/// Keeps volumes and their objects in line.
impl Reconciler for Storage {
    type Key = &'static str;
    const NAME: &str = "volumes";
    const PREFIXES: &[&str] = &[records::VOLUMES];

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        self.queue.add(ALL);
    }

    fn changed(&self, batch: &Batch) {
        // Other sites write their objects, too.
        let own = format!(".{}.", self.context.federation.site);
        let mut keys = batch.changes.iter().map(|change| &change.key);
        if keys.any(|key| key.starts_with(records::VOLUMES) && key.contains(&own)) {
            self.refresh();
        }
    }

    async fn triggers(&self) {
        let follow = async |backend: &Arc<SiteBackend>| loop {
            backend.driver.claims_changed().await;
            // A new claim changes several times in a row.
            tokio::time::sleep(SOON / 2).await;
            self.refresh();
        };
        join_all(Vec::from_iter(self.context.backends.iter().map(follow))).await;
        std::future::pending().await
    }

    async fn reconcile(&self, _: &Self::Key) -> anyhow::Result<Requeue> {
        let Context {
            federation,
            backends,
            ..
        } = &*self.context;
        let mut all = volumes::all(&federation.catalog);
        all.retain(|one| *one.spec.target.site == *federation.site);
        let tended = join_all(backends.iter().map(|backend| self.tend(backend, &all))).await;
        all.retain(|one| self.context.backend(&one.spec.target.backend).is_none());
        for orphan in all {
            let _ = self.do_chore(None, &Chore::Withdraw(orphan.spec)).await;
        }
        let is_calm = tended.iter().all(|one| *one == Ok(false));
        Ok(Requeue {
            after: Some(if is_calm { INTERVAL } else { SOON }),
            rest: SOON / 10,
        })
    }
}

impl Storage {
    /// How long the volumes of an application are kept. Any member can remove a sealed one, so its
    /// volumes have no end.
    pub(super) fn retention(&self, backend: &SiteBackend, app: &AppKey) -> Retention {
        let holding = self.context.federation.seals.get(&app.namespace);
        holding.map_or(backend.retention, |_| Retention::Forever)
    }

    /// Changes the volumes of a copy as `decide` says. `claims` are those of the copy. Unless it
    /// `is_new`, the kept volumes are read again only if the known ones call for a change.
    async fn change_volumes(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        claims: &[Claim],
        is_new: bool,
        decide: impl Fn(&Volumes<'_>) -> Result<Vec<VolumeChange>, BackendError>,
    ) -> Result<(), BackendError> {
        let retention = self.retention(backend, &assignment.app);
        let decide = |kept: &[KeptVolume]| {
            decide(&Volumes {
                assignment,
                claims,
                kept,
                now: now(),
                retention,
            })
        };
        let mut known = backend.kept.lock().await;
        if !is_new
            && known
                .as_deref()
                .is_some_and(|kept| decide(kept) == Ok(Vec::new()))
        {
            return Ok(());
        }
        for change in decide(known.insert(backend.driver.kept_volumes().await?))? {
            *known = None;
            self.refresh();
            backend.driver.change_volume(&change).await?;
            let (what, claim) = match &change {
                VolumeChange::Keep(location, _) => ("a volume is kept", location),
                VolumeChange::Reuse(volume, _) => ("a kept volume is used again", &volume.location),
                VolumeChange::SetAside(volume) => ("a kept volume was set aside", &volume.location),
                VolumeChange::Delete(volume) => ("an empty claim was deleted", &volume.location),
            };
            info!(app = %assignment.app, claim, "{what}");
        }
        Ok(())
    }

    /// Whether a claim is a plain object that its user has deleted. A claim that the catalog only
    /// lacks is not: the catalog may have been restored from a backup (I13).
    fn is_deleted(&self, app: &AppKey, claim: &Claim) -> bool {
        if app.name != plain::APP || claim.source != format!("{CLAIM}/{}", claim.name) {
            return false;
        }
        let key = records::object("persistentvolumeclaims", &app.namespace, &claim.name);
        let stored = self
            .context
            .federation
            .application(app, |one| one.object(&key).ok()?);
        stored.is_some_and(|claim| claim.view().is_deleted() && !is_protected(&claim))
    }

    /// Keeps the claims that the next manifests lack, and decides about kept ones that they name.
    pub(super) async fn prepare_volumes(
        &self,
        backend: &SiteBackend,
        run: &Run,
        is_new: bool,
    ) -> Result<(), BackendError> {
        let (federation, assignment) = (&self.context.federation, &run.assignment);
        self.holder.may_change(backend, &assignment.app).await?;
        let holding = federation.seals.get(&assignment.app.namespace);
        if let Some(holding) = &holding {
            self.holder
                .end_last_passes(holding, backend, &assignment.app)
                .await?;
        }
        let wanted = Claims::of(&assignment.manifests);
        let (mut claims, is_adopted) = claims_of(backend, assignment).await?;
        // The apply deletes the claims that are not kept.
        claims.retain(|claim| is_adopted || !self.is_deleted(&assignment.app, claim));
        if claims.is_empty() && !wanted.has_data() && wanted.custom.is_empty() {
            return Ok(());
        }
        let (mut reuse, mut grant) = (run.reuse, None);
        if let Some(holding) = &holding {
            let allowed = self.holder.may_start(holding, backend, run, is_new).await?;
            (reuse, grant) = (allowed.0, Some(allowed.1));
        }
        let reuse = match reuse {
            // The site remembers the machines, so the driver knows whether they are missing.
            Reuse::Undecided if assignment.cluster.is_some() => Reuse::Inherited,
            Reuse::Required if is_new && has_claims(backend, assignment, &wanted).await? => {
                Reuse::Last
            }
            reuse => reuse,
        };
        if is_new && reuse == Reuse::Nothing {
            let left = backend.driver.left_claims(&workload_of(assignment)).await?;
            self.change_volumes(backend, assignment, &claims, false, |volumes| {
                Ok(volumes.keep_left(&left))
            })
            .await?;
        }
        let decide =
            |volumes: &Volumes<'_>| volumes.before_apply(&wanted, reuse, is_new, &federation.site);
        self.change_volumes(backend, assignment, &claims, is_new, decide)
            .await?;
        match grant.zip(holding) {
            Some((grant, holding)) => note_grant(&holding, assignment, grant).await,
            None => Ok(()),
        }
    }

    /// Keeps the volumes of a copy that is being removed.
    pub(super) async fn keep_volumes(
        &self,
        backend: &SiteBackend,
        noted: &Assignment,
        removal: &Removal,
    ) -> Result<(), BackendError> {
        let mut noted = noted.clone();
        let (mut claims, _) = claims_of(backend, &noted).await?;
        if noted.epoch == LAST || !claims.is_empty() {
            let observed = backend.driver.observe_one(noted.uid).await?;
            let (epoch, ends) = observed.map(|it| (it.epoch, it.ends)).unwrap_or_default();
            if noted.epoch == LAST {
                noted.epoch = epoch;
            }
            self.origins.close(&removal.told, &ends, &mut claims);
        }
        self.change_volumes(backend, &noted, &claims, false, |volumes| {
            Ok(volumes.before_removal(removal.disposal))
        })
        .await
    }

    /// Writes the Volume objects of an application.
    pub(super) async fn publish_volumes(
        &self,
        backend: &SiteBackend,
        app: &AppKey,
    ) -> Result<(), BackendError> {
        let mut known = backend.kept.lock().await;
        let kept = match known.take() {
            Some(kept) => kept,
            None => backend.driver.kept_volumes().await?,
        };
        let own = known
            .insert(kept)
            .iter()
            .filter(|volume| volume.keeping.app == *app);
        let own: Vec<KeptVolume> = own.cloned().collect();
        // The catalog may take long to answer.
        drop(known);
        let catalog = &self.context.federation.catalog;
        let mut published = volumes::of_app(catalog, app);
        published.retain(|one| !volumes::is_unowned(&one.spec));
        let chores = self.chores(backend, &own, &published);
        for chore in chores
            .iter()
            .filter(|chore| !matches!(chore, Chore::Delete(_) | Chore::Renew(_)))
        {
            self.do_chore(Some(backend), chore).await?;
        }
        Ok(())
    }

    fn chores(&self, backend: &SiteBackend, kept: &[KeptVolume], all: &[Published]) -> Vec<Chore> {
        let federation = &self.context.federation;
        let target = Target {
            node: federation.own,
            site: federation.site.to_string(),
            backend: backend.name.clone(),
        };
        // A site that joins again has another node id.
        let is_here = |at: &Target| at.is_same_place(&target);
        let mut published: Vec<Published> = all
            .iter()
            .filter(|one| is_here(&one.spec.target))
            .cloned()
            .collect();
        for object in published.iter_mut().filter(|object| object.is_deleted) {
            let mut own = kept.iter().filter(|one| object.spec.volume.is(one));
            object.is_deleted = own.all(|volume| self.holder.may_delete(&target, volume));
        }
        let times = (backend.retention, now());
        chores(&target, kept, &published, times, |volume| {
            self.review(backend, volume)
        })
    }

    /// The note that a kept volume should have now.
    fn review(&self, backend: &SiteBackend, volume: &KeptVolume) -> Keeping {
        let (federation, keeping) = (&self.context.federation, &volume.keeping);
        let (catalog, app) = (&federation.catalog, &keeping.app);
        let mut assigned = self.context.ledger.at(&backend.name);
        let is_named = (keeping.may_expire || keeping.until.is_some())
            && assigned.any(|one| {
                one.app.namespace == app.namespace
                    && Claims::of(&one.manifests).named.contains(&keeping.claim)
            });
        let assign = catalog.read(&records::assign_key(app));
        let object = federation.application(app, |stored| stored.application().ok()?.cloned());
        let object = object.unwrap_or_default();
        let status = ApplicationStatus::deserialize(&object["status"]).unwrap_or_default();
        let successor = assign.as_ref().map(|(assign, _)| Successor {
            assign,
            status: &status,
            has_machines: !Claims::of(object.manifests()).machines.is_empty(),
        });
        let (volume, retention) = ((federation.own, volume), self.retention(backend, app));
        review(volume, successor, is_named, retention, now())
    }

    async fn do_chore(
        &self,
        backend: Option<&SiteBackend>,
        chore: &Chore,
    ) -> Result<(), BackendError> {
        let catalog = &self.context.federation.catalog;
        if let (Chore::Delete(volume) | Chore::Renew(volume), Some(backend)) = (chore, backend) {
            self.holder.may_change(backend, &volume.keeping.app).await?;
        }
        let written = match (chore, backend) {
            (Chore::Publish(spec), _) => volumes::publish(catalog, spec, false).await,
            (Chore::Announce(spec), _) => volumes::publish(catalog, spec, true).await,
            (Chore::Withdraw(spec), _) => volumes::withdraw(catalog, spec).await,
            (Chore::Delete(volume), Some(backend)) => {
                backend
                    .driver
                    .change_volume(&VolumeChange::Delete(volume.clone()))
                    .await?;
                info!(app = %volume.keeping.app, claim = volume.location, "a kept volume was deleted");
                self.refresh();
                Ok(())
            }
            (Chore::Renew(volume), Some(backend)) => {
                // Under the lock, no copy takes the volume in the meantime.
                let mut known = backend.kept.lock().await;
                *known = None;
                if (backend.driver.kept_volumes().await?.iter()).any(|one| one.is(volume)) {
                    let keep = VolumeChange::Keep(volume.location.clone(), volume.keeping.clone());
                    backend.driver.change_volume(&keep).await?;
                }
                self.refresh();
                Ok(())
            }
            (Chore::Delete(_) | Chore::Renew(_), None) => Ok(()),
        };
        written.map_err(|error| {
            BackendError::new(
                Code::Busy,
                format!("its kept volumes are not in the catalog yet: {error}"),
            )
        })
    }

    /// The bound claims that belong to no application, in the namespaces that have one.
    async fn unowned(&self, backend: &SiteBackend) -> Result<Vec<KeptVolume>, BackendError> {
        let catalog = &self.context.federation.catalog;
        let mut all = backend.driver.unowned_claims().await?;
        all.retain(|one| one_in(catalog, "applications", &one.keeping.app.namespace).is_some());
        if all.is_empty() {
            return Ok(all);
        }
        for assigned in self.context.ledger.at(&backend.name) {
            let wanted = Claims::of(&assigned.manifests);
            all.retain(|KeptVolume { keeping, .. }| {
                keeping.app.namespace != assigned.app.namespace
                    || !(wanted.creates(&keeping.claim, "")
                        || wanted.named.contains(&keeping.claim))
            });
        }
        all.sort_by(|one, other| one.location.cmp(&other.location));
        let places = all.chunk_by(|one, next| one.keeping.app == next.keeping.app);
        Ok(places
            .flat_map(|own| own.iter().take(UNOWNED_MAX))
            .cloned()
            .collect())
    }

    /// Does the chores of a backend. Returns whether there may be more soon.
    async fn tend(&self, backend: &SiteBackend, all: &[Published]) -> Result<bool, BackendError> {
        if backend.inventory.lock().is_err() {
            return Ok(true);
        }
        let mut known = backend.kept.lock().await;
        let mut kept = known.insert(backend.driver.kept_volumes().await?).clone();
        drop(known);
        kept.extend(self.unowned(backend).await?);
        let mut ends = kept.iter().filter_map(|volume| volume.keeping.until);
        let mut is_soon = ends.any(|end| {
            end.as_millis().abs_diff(now().as_millis()) < 2 * INTERVAL.as_millis() as u64
        });
        for chore in self.chores(backend, &kept, all) {
            if let Err(error) = self.do_chore(Some(backend), &chore).await {
                debug!(backend = backend.name, %error, "a kept volume is looked at again later");
                is_soon = true;
            }
        }
        Ok(is_soon)
    }

    /// Has the kept volumes read again, because they have changed.
    pub(super) fn refresh(&self) {
        self.queue.add(ALL);
    }

    /// The backends of this site at which an application would find all these claims.
    pub async fn backends_with(&self, app: &AppKey, names: &[String]) -> Vec<String> {
        let backends = self.context.backends.iter().filter(|_| !names.is_empty());
        let asked = backends.map(async |backend| {
            let has =
                tokio::time::timeout(ANSWER_TIME, backend.driver.has_claims(app, names)).await;
            matches!(has, Ok(Ok(true))).then(|| backend.name.clone())
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// The same among all sites that answer.
    pub async fn find_claims(&self, app: &AppKey, claims: &Claims) -> Vec<Target> {
        let names: Vec<String> = claims.named.iter().cloned().collect();
        if names.is_empty() {
            return Vec::new();
        }
        let federation = &self.context.federation;
        let (world, mut members) = (federation.moment(), federation.catalog.members());
        members
            .retain(|member| world.liveness(&member.node, federation.lost_after) != Liveness::Lost);
        let asked = members.into_iter().map(async |member| {
            let request = Request::FindClaims(app.clone(), names.clone());
            let backends = if member.node == federation.own {
                self.backends_with(app, &names).await
            } else if let Ok(Reply::Backends(backends)) =
                ask_within(&federation.network, member.node, &request, ANSWER_TIME).await
            {
                backends
            } else {
                Vec::new()
            };
            let (node, site) = (member.node, member.site.name);
            backends
                .into_iter()
                .map(|backend| Target {
                    node,
                    site: site.clone(),
                    backend,
                })
                .collect::<Vec<_>>()
        });
        join_all(asked).await.concat()
    }
}
