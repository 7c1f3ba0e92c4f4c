//! Releases a namespace: the federation forgets what runs at this site, and all of it keeps running.
//!
//! The site removes only objects with Krake's labels. So the labels go first, while the record of
//! the release keeps the agent away, and the catalog forgets the applications last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use krake_consensus::{Expect, Operation};
use krake_driver::Release;
use krake_model::application::CopyRole;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_model::plain::APP;
use krake_model::{AppKey, AppUid, Epoch, GroupId, Viewed as _};
use krake_node_catalog::frozen::{self, Freeze, Stage};
use krake_node_catalog::kinds::access::{ROLE_BINDINGS, ROLES};
use krake_node_catalog::records::{self, Assigned};
use krake_node_federation::audit;
use krake_node_objects::plain::jobs;
use krake_plain::adoption::{binds, handed_back, is_of_helm};
use krake_plain::bundle;
use krake_plain::rights::is_for_accounts;
use krake_workload::shipped::is_right;
use krake_workload::{list, title};
use serde_json::Value;
use tokio::time::Instant;
use tracing::info;

use super::plan::lacking;
use super::{Adoptions, Order, Outcome, Plan, adoption_of, delete, helm, only};
use crate::agent::SiteBackend;

/// How long a plan waits for the newest changes to reach the cluster.
const SYNC_TIME: Duration = Duration::from_secs(10);
const SYNC_PAUSE: Duration = Duration::from_millis(200);

/// An application of the namespace.
struct App {
    key: AppKey,
    uid: AppUid,
    object: Value,
    /// The assignments of its slots.
    slots: Vec<(Assigned, Epoch)>,
}

impl App {
    fn targets(&self) -> impl Iterator<Item = &Target> {
        self.slots.iter().flat_map(|(assign, _)| assign.targets())
    }

    fn is_at(&self, target: &Target) -> bool {
        self.targets().any(|one| one == target)
    }

    /// Whether a site that answers is still removing an earlier copy.
    fn has_old_copy(&self, assign: &Assigned) -> bool {
        let is_lost = |site: &str| {
            (self.object.app_view().copies()).any(|copy| copy.site() == site && copy.is_silent())
        };
        let mut copies = assign.copies.iter();
        copies.any(|copy| copy.role == CopyRole::Deleting && !is_lost(&copy.target.site))
    }

    /// Why it cannot be released from a backend at which it has, or is about to get, a copy.
    fn obstacle(&self, target: &Target) -> Option<String> {
        let name = &self.key.name;

        let (assign, _) = self.slots.first()?;
        let runs_here = matches!(Phase::of(assign), Phase::Running(copy) if copy.target == *target);
        if self.slots.len() > 1 || self.object.app_view().is_at_several() {
            Some(format!(
                "Application {name} runs at several sites: remove its spec.placement.sites, and pin it to {}",
                target.site
            ))
        } else if self.object.view().is_deleted() {
            Some(format!(
                "Application {name} is being deleted: wait until it is gone"
            ))
        } else if self.object.app_view().has_standby() {
            Some(format!(
                "Application {name} has a standby: remove its spec.standby"
            ))
        } else if !runs_here || self.has_old_copy(assign) || !assign.transfers.is_empty() {
            Some(format!(
                "Application {name} is moving: wait until the move has ended"
            ))
        } else {
            assign.lease.map(|_| {
                format!(
                    "Application {name} is exclusive, and would stop without its lease: set its failover.mode to never"
                )
            })
        }
    }
}

impl Adoptions {
    fn apps(&self, namespace: &str) -> anyhow::Result<Vec<App>> {
        let (catalog, mut apps) = (self.catalog(), Vec::new());
        let prefix = records::object_key("applications", namespace, "");
        for group in catalog.shard_groups() {
            for (key, object) in self.stored(group, &prefix, namespace)? {
                let key = AppKey::new(namespace, records::object_names(&key).1);
                let slots = catalog.assignments(&key).map_err(|why| anyhow!(why))?;
                let slots = slots
                    .into_iter()
                    .map(|(_, one, entry)| (one, entry.epoch()));
                let uid = object.view().uid();
                apps.push(App {
                    key,
                    uid: uid.parse()?,
                    slots: slots.collect(),
                    object,
                });
            }
        }
        apps.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(apps)
    }

    pub(super) async fn release(&self, namespace: &str, order: &Order) -> anyhow::Result<Plan> {
        let (apps, mut found) = (self.apps(namespace)?, Vec::new());
        let mut backends = self.backends(order)?;
        let is_used =
            |backend: &&SiteBackend| apps.iter().any(|app| app.is_at(&self.target(backend)));
        match backends.iter().any(is_used) {
            true => backends.retain(is_used),
            false => backends.retain(|backend| backend.driver.adoption().is_some()),
        }
        for backend in backends {
            let place = adoption_of(backend)?.place_to_release(namespace).await?;
            found.extend(place.map(|place| (backend, place)));
        }
        let Some((backend, place)) = only(found)? else {
            return Ok(self.without_place(namespace, &apps));
        };
        let behind = self.await_sync(namespace, backend).await?;
        let (target, apps) = (self.target(backend), self.apps(namespace)?);
        let (here, others): (Vec<_>, Vec<_>) = apps.iter().partition(|app| app.is_at(&target));
        let has_objects = others
            .iter()
            .any(|app| app.key.name == APP && app.targets().count() > 0);
        if has_objects || (here.is_empty() && others.iter().any(|app| app.targets().count() > 0)) {
            return Ok(self.without_place(namespace, &apps));
        }
        let freeze = Freeze {
            stage: Stage::Releasing,
            apps: (here.iter().map(|app| (app.key.name.clone(), app.uid))).collect(),
            objects: match here.iter().any(|app| app.key.name == APP) {
                true => self.rights_of_pods(namespace)?,
                false => BTreeMap::new(),
            },
            target,
            place,
        };
        let mut plan = self.describe_release(namespace, &freeze, (&here, &others))?;
        plan.name(
            "The cluster lacks the newest version of these, which is lost",
            behind,
        );
        (plan.obstacles).extend(here.iter().filter_map(|app| app.obstacle(&freeze.target)));
        let catalog = &self.federation.catalog;
        let open = jobs::entries(catalog, namespace)
            .into_iter()
            .find(|(key, entry)| {
                let job = || krake_node_catalog::catalog::parse(key, entry).unwrap_or_default();
                jobs::is_apart(key, entry) && !krake_workload::shipped::has_ended(&job())
            });
        plan.obstacles.extend(open.map(|(key, _)| {
            let name = krake_model::jobs::title_of(&jobs::label_of(&key)).replace('/', " ");
            format!(
                "{name} is placed by itself, and has not ended: wait for such Jobs, or delete them"
            )
        }));
        if plan.obstacles.is_empty() {
            plan.obstacles = strays(namespace, &freeze, backend).await?;
        }
        if plan.is_ordered(order) {
            self.begin_release(namespace, &freeze).await?;
            plan.outcome = Outcome::UnderWay;
        }
        Ok(plan)
    }

    /// The answer for a namespace that does not run at this site.
    fn without_place(&self, namespace: &str, apps: &[App]) -> Plan {
        let site = &*self.federation.site;
        let mut elsewhere = apps.iter().filter_map(|app| {
            let target = app.targets().find(|target| target.site != site)?;
            Some((&app.key.name, target))
        });
        let has_left = apps.is_empty() && self.agent.copies.has_released(namespace);
        match elsewhere.next() {
            _ if has_left => Plan::ending(Outcome::Done),
            Some((name, target)) => Plan::refused(format!(
                "Application {name} runs at {target}. Only the operator there can release it, or move it here first: {}",
                AppKey::new(namespace, name).command(Action::Move(site))
            )),
            None => Plan::refused(format!(
                "the federation runs no namespace {namespace} at {site}"
            )),
        }
    }

    /// Waits for a short time until the cluster has the newest changes. Returns what it lacks.
    async fn await_sync(
        &self,
        namespace: &str,
        backend: &SiteBackend,
    ) -> anyhow::Result<Vec<String>> {
        let (target, deadline) = (self.target(backend), Instant::now() + SYNC_TIME);
        loop {
            let mut behind = Vec::new();
            for app in self.apps(namespace)? {
                if app.is_at(&target) && app.obstacle(&target).is_none() {
                    behind.extend(self.behind(&app, backend).await?);
                }
            }
            if behind.is_empty() || Instant::now() > deadline {
                return Ok(behind);
            }
            tokio::time::sleep(SYNC_PAUSE).await;
        }
    }

    /// The parts of an application whose newest version its copy lacks.
    async fn behind(&self, app: &App, backend: &SiteBackend) -> anyhow::Result<Vec<String>> {
        let observed = backend.driver.observe_one(app.uid).await?;
        if app.object.app_view().is_composed() {
            let (objects, sent) = (
                self.plain_objects(&app.key.namespace)?,
                app.object.manifests(),
            );
            let written = objects.values().filter(|one| is_written(one));
            let mut manifests = bundle::of(written, sent);
            manifests.extend(sent.iter().filter(|one| is_right(one)).cloned());
            let wanted = BTreeSet::from_iter(manifests.iter().map(title));
            let has = observed.iter().flat_map(|copy| copy.objects.keys());
            let deleted = has.filter(|one| !wanted.contains(*one)).cloned();
            let mut behind = lacking(&manifests, observed.as_ref());
            behind.extend(deleted);
            return Ok(behind);
        }
        let is_current = app.slots.iter().all(|(assign, epoch)| {
            app.object["metadata"]["generation"] == assign.generation
                && observed.as_ref().is_some_and(|copy| copy.epoch >= *epoch)
        });
        Ok(Vec::from_iter((!is_current).then(|| title(&app.object))))
    }

    /// The keys and UIDs of the Roles and bindings that exist for pods. Those of users stay.
    fn rights_of_pods(&self, namespace: &str) -> anyhow::Result<BTreeMap<String, String>> {
        let bindings = self.rights(ROLE_BINDINGS, namespace)?.into_iter();
        let (of_pods, of_users): (Vec<_>, Vec<_>) =
            bindings.partition(|(_, one)| is_for_accounts(one));
        let mut rights = self.rights(ROLES, namespace)?;
        rights.retain(|_, role| {
            let is_among =
                |bindings: &[(String, Value)]| bindings.iter().any(|(_, one)| binds(one, role));
            (is_among(&of_pods) || is_of_helm(role)) && !is_among(&of_users)
        });
        rights.extend(of_pods);
        let uid = |(key, one): (String, Value)| Some((key, one.view().try_uid()?.to_owned()));
        Ok(rights.into_iter().filter_map(uid).collect())
    }

    /// The plan for the operator.
    fn describe_release(
        &self,
        namespace: &str,
        freeze: &Freeze,
        (here, others): (&[&App], &[&App]),
    ) -> anyhow::Result<Plan> {
        let (mut plan, Freeze { place, target, .. }) = (Plan::default(), freeze);
        plan.steps.push(format!(
            "The federation lets {namespace} go. Everything keeps running in the namespace {place} of the cluster at {target}."
        ));
        let ordinary = here
            .iter()
            .filter(|app| !app.object.app_view().is_composed());
        plan.list(ordinary.map(|app| &app.object));
        if freeze.apps.contains_key(APP) {
            let objects = self.plain_objects(namespace)?;
            let objects = objects.values().filter(|one| is_written(one));
            plan.list(objects.clone().filter(|one| bundle::is_sent(one)));
            let releases = helm::releases(objects);
            plan.name(
                "The cluster gets these Helm releases",
                releases.iter().map(ToString::to_string),
            );
        }
        let addresses = here
            .iter()
            .flat_map(|app| list(&app.object["status"], "addresses"));
        let addresses = Vec::from_iter(addresses.filter_map(Value::as_str).map(str::to_owned));
        for (what, ending) in [
            ("addresses", addresses),
            ("mirrors", self.mirrors(namespace, freeze)),
        ] {
            plan.steps.push(match ending.is_empty() {
                true => format!("No {what} end."),
                false => format!("These {what} end: {}", ending.join(", ")),
            });
        }
        plan.name(
            "These Applications do not run here, and stay in the federation",
            others.iter().map(|app| app.key.name.clone()),
        );
        Ok(plan)
    }

    /// The mirrors that no backend needs without the released applications.
    fn mirrors(&self, namespace: &str, freeze: &Freeze) -> Vec<String> {
        let Some(before) = self.federation.traffic.directory() else {
            return Vec::new();
        };
        let (mut after, mut ending) = (before.clone(), Vec::new());
        for name in freeze.apps.keys() {
            after.set(&AppKey::new(namespace, name), None);
        }
        for (gateway, (at, _)) in self.federation.gateways() {
            let [before, after] =
                [&before, &after].map(|all| all.mirrors(&gateway, &Default::default(), None));
            for (name, mirror) in before {
                let is_original =
                    at == freeze.target && freeze.apps.values().any(|uid| *uid == mirror.app);
                if !is_original && !after.contains_key(&name) {
                    ending.push(format!("Service {}.{} at {at}", name.1, name.0));
                }
            }
        }
        ending
    }

    /// The point of no return.
    async fn begin_release(&self, namespace: &str, freeze: &Freeze) -> anyhow::Result<()> {
        let (catalog, group) = (self.catalog(), frozen::group(self.catalog(), namespace));
        let record = frozen::key(namespace).put(freeze, Expect::Absent);
        let command = audit::command(vec![record], namespace);
        let committed = catalog.propose(group, command).await;
        committed.context("the release may have begun, and the node then finishes it as soon as it can: run the command again")?;
        info!(namespace, "a namespace is being released");
        Ok(())
    }

    /// Carries out a release. A site that has left has no `backend`.
    pub(super) async fn let_go(
        &self,
        namespace: &str,
        freeze: &Freeze,
        backend: Option<&SiteBackend>,
    ) -> anyhow::Result<()> {
        let (catalog, home) = (self.catalog(), frozen::group(self.catalog(), namespace));
        let apps = freeze.apps.iter();
        let apps = Vec::from_iter(apps.map(|(name, uid)| (AppKey::new(namespace, name), *uid)));
        let shards = BTreeSet::from_iter(apps.iter().map(|(app, _)| catalog.group_of(app)));
        let shards = Vec::from_iter(shards.into_iter().filter(|group| *group != home));
        let key = frozen::key(namespace);
        for group in &shards {
            if catalog.get(*group, &key).is_none() {
                let record = key.put(freeze, Expect::Any);
                self.propose(*group, vec![record]).await?;
            }
        }
        self.catch_up(&shards).await?;
        if let Some(backend) = backend {
            for (app, _) in &apps {
                self.agent.copies.until_idle(app).await;
            }
            let release = self.for_backend(namespace, freeze)?;
            adoption_of(backend)?.release(&release).await?;
        }
        if freeze.apps.contains_key(APP) {
            let keys = self.plain_objects(namespace)?.into_keys();
            self.propose(home, keys.map(delete).collect()).await?;
        }
        self.delete_listed(namespace, freeze).await?;
        for (app, uid) in &apps {
            let group = catalog.group_of(app);
            self.propose(group, self.removal(group, app)).await?;
            if let Some(backend) = backend {
                self.agent.copies.forget_released(backend, app, *uid).await;
            }
        }
        self.thaw_shards(namespace).await?;
        info!(namespace, "a namespace is released");
        self.note(namespace, None);
        Ok(())
    }

    /// What the cluster gets of the namespace.
    fn for_backend(&self, namespace: &str, freeze: &Freeze) -> anyhow::Result<Release> {
        let mut objects = BTreeMap::new();
        if freeze.apps.contains_key(APP) {
            objects.extend(self.plain_objects(namespace)?);
            objects.extend(self.rights(ROLES, namespace)?);
            objects.extend(self.rights(ROLE_BINDINGS, namespace)?);
        }
        let (records, others): (Vec<_>, Vec<_>) =
            objects.values().partition(|one| bundle::is_release(one));
        let place = &freeze.place;
        Ok(Release {
            place: place.clone(),
            apps: freeze.apps.values().copied().collect(),
            patches: (others.iter().map(|one| handed_back(one, place))).collect(),
            helm: (records.iter().map(|one| helm::for_cluster(one, place))).collect(),
        })
    }

    /// Deletes an application and all records about it. A copy that a failover has started
    /// elsewhere in the meantime has no assignment then, so its site removes it.
    fn removal(&self, group: GroupId, app: &AppKey) -> Vec<Operation> {
        let own = [
            records::app_key(app).into(),
            records::assign_key(app).into(),
            records::copies_key(app).into(),
            records::placement_key(app).into(),
            records::history_key(app).into(),
            records::coordination_key(app).into(),
        ];
        let prefixes = [
            records::slot_key(app, "").into(),
            records::bundle_key(app, "").into(),
            records::prefix_of("events", app),
        ];
        let catalog = self.catalog();
        let others = prefixes
            .iter()
            .flat_map(|prefix| catalog.list(group, prefix));
        let keys = own.into_iter().chain(others.map(|(key, _)| key));
        keys.map(delete).collect()
    }
}

/// Whether a client has written a plain object. The federation derives those with a controller.
fn is_written(object: &Value) -> bool {
    let kind = object["kind"]
        .as_str()
        .and_then(krake_model::plain::kind_named);
    kind.is_none_or(|kind| kind.is_written)
}

/// The copies in the namespace that a release would leave with Krake's labels.
async fn strays(
    namespace: &str,
    freeze: &Freeze,
    backend: &SiteBackend,
) -> anyhow::Result<Vec<String>> {
    let copies = backend.driver.observe().await?.into_iter();
    let strays = copies.filter(|copy| copy.app.namespace == namespace).filter_map(|copy| {
        let name = &copy.app.name;
        if freeze.apps.get(name) != Some(&copy.uid) {
            Some(format!("the site is still removing Application {name}: wait until it is gone"))
        } else {
            (copy.namespace != freeze.place).then(|| format!(
                "Application {name} runs in another namespace of the cluster, {}: move it to another site first",
                copy.namespace
            ))
        }
    });
    Ok(strays.collect())
}
