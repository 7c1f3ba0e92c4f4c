//! Adopts namespaces of the site's cluster and releases them, at the word of its operator.
//!
//! A request checks everything and commits the decision. [`Adoptions::keep`] does the rest from the
//! record in `frozen`, so neither a lost client nor a restart leaves it half done.

mod adopt;
mod helm;
mod plan;
mod release;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use krake_consensus::{Expect, Operation};
use krake_driver::Adoption;
use krake_kube_api::Service;
use krake_model::decision::Target;
use krake_model::ids::is_dns_label;
use krake_model::{GroupId, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::frozen::{self, Freeze, Stage};
use krake_node_catalog::records::{self, Home, Key};
use krake_node_catalog::sealed::Holding;
use krake_node_federation::federation::Federation;
use krake_node_objects::store::CatalogStore;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

use crate::agent::{Agent, SiteBackend};

pub use self::plan::{Order, Outcome, Plan, Progress, Verb};

/// How often unfinished adoptions and releases are looked at.
const INTERVAL: Duration = Duration::from_millis(500);
/// The most operations in one command.
const OPERATIONS_MAX: usize = 100;

/// What this node remembers of an adoption or a release.
#[derive(Debug, Default)]
struct Memory {
    /// What it waits for, or why it has failed.
    problem: Option<String>,
    /// Since when the backend answers, and has not taken all objects over.
    waits_since: Option<Instant>,
}

/// The adoptions and releases of this site.
pub struct Adoptions {
    federation: Federation,
    agent: Agent,
    service: Arc<Service>,
    store: Arc<CatalogStore>,
    /// Held by a request, so that its record is not taken for that of an interrupted one.
    turn: tokio::sync::Mutex<()>,
    memory: Mutex<BTreeMap<String, Memory>>,
    /// The namespaces that the operator has named since the start, until their records end.
    ordered: Mutex<BTreeSet<String>>,
    wake: Notify,
}

impl std::fmt::Debug for Adoptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Adoptions").finish_non_exhaustive()
    }
}

fn adoption_of(backend: &SiteBackend) -> anyhow::Result<&dyn Adoption> {
    let driver = &backend.driver;
    Ok(driver
        .adoption()
        .ok_or_else(|| driver.lacks("namespaces to adopt or release"))?)
}

fn delete(key: String) -> Operation {
    Operation::Delete {
        key,
        expect: Expect::Any,
    }
}

impl Adoptions {
    /// Makes them. Nothing is finished before [`Adoptions::keep`] runs.
    pub fn new(
        federation: &Federation,
        agent: &Agent,
        service: &Arc<Service>,
        store: &Arc<CatalogStore>,
    ) -> Arc<Self> {
        Arc::new(Self {
            federation: federation.clone(),
            agent: agent.clone(),
            service: Arc::clone(service),
            store: Arc::clone(store),
            turn: tokio::sync::Mutex::default(),
            memory: Mutex::default(),
            ordered: Mutex::default(),
            wake: Notify::new(),
        })
    }

    fn catalog(&self) -> &Catalog {
        &self.federation.catalog
    }

    fn target(&self, backend: &SiteBackend) -> Target {
        Target {
            node: self.federation.own,
            site: self.federation.site.to_string(),
            backend: backend.name.clone(),
        }
    }

    /// The backends that an order may mean.
    fn backends(&self, order: &Order) -> anyhow::Result<Vec<&SiteBackend>> {
        let Some(name) = &order.backend else {
            return Ok(self.agent.backends().iter().map(Arc::as_ref).collect());
        };
        Ok(vec![self.backend(name)?])
    }

    fn backend(&self, name: &str) -> anyhow::Result<&SiteBackend> {
        let mut all = self.agent.backends().iter().map(Arc::as_ref);
        all.find(|backend| backend.name == name)
            .with_context(|| format!("this site has no backend `{name}`"))
    }

    /// Plans an adoption or a release, and commits it unless the order is a dry run.
    ///
    /// # Errors
    /// When the cluster or a majority of the federation does not answer.
    pub async fn order(&self, namespace: &str, order: &Order) -> anyhow::Result<Plan> {
        let (catalog, site) = (self.catalog(), &*self.federation.site);
        if order.site != site {
            return Ok(Plan::refused(format!(
                "this is the node of site {site}, and the configuration is for site {}. Give each node a socket of its own (api.socket)",
                order.site
            )));
        }
        if !is_dns_label(namespace) {
            let why = format!("{namespace:?} cannot be the name of a namespace");
            return Ok(Plan::refused(why));
        }
        let _turn = self.turn.lock().await;
        self.catch_up(&Catalog::all_groups(catalog.shards)).await?;
        if self.federation.seals.holders(catalog, namespace).is_some() {
            return Ok(Plan::refused("it is sealed".to_owned()));
        }
        if !order.dry_run {
            self.ordered.lock().insert(namespace.to_owned());
        }
        if let Some((freeze, _)) = frozen::of(catalog, namespace) {
            let at = &freeze.target.site;
            match (freeze.stage, order.verb) {
                _ if at != site => {
                    let why = format!("the operator of {at} is adopting or releasing it");
                    return Ok(Plan::refused(why));
                }
                (Stage::Copying, _) => self.resume(namespace).await?,
                (Stage::TakingOver, Verb::Adopt) | (Stage::Releasing, Verb::Release) => {
                    return Ok(Plan::ending(Outcome::UnderWay));
                }
                (Stage::TakingOver, Verb::Release) => {
                    return Ok(Plan::refused("its adoption has not ended yet".to_owned()));
                }
                (Stage::Releasing, Verb::Adopt) => {
                    return Ok(Plan::refused("its release has not ended yet".to_owned()));
                }
            }
        }
        let plan = match order.verb {
            Verb::Adopt => self.adopt(namespace, order).await?,
            Verb::Release => self.release(namespace, order).await?,
        };
        if plan.outcome == Outcome::UnderWay {
            self.memory.lock().remove(namespace);
            self.catch_up(&[frozen::group(catalog, namespace)]).await?;
            self.ordered.lock().insert(namespace.to_owned());
            self.wake.notify_one();
        }
        Ok(plan)
    }

    /// How far the adoption or release of a namespace is.
    pub fn progress(&self, namespace: &str) -> Progress {
        let is_under_way = frozen::of(self.catalog(), namespace).is_some();
        let memory = self.memory.lock();
        Progress {
            is_under_way,
            problem: memory.get(namespace).and_then(|one| one.problem.clone()),
        }
    }

    fn note(&self, namespace: &str, problem: Option<String>) {
        let mut memory = self.memory.lock();
        match problem {
            None => drop(memory.remove(namespace)),
            problem => memory.entry(namespace.to_owned()).or_default().problem = problem,
        }
    }

    /// Finishes or undoes what is under way, until the program ends.
    pub async fn keep(self: Arc<Self>) {
        let catalog = self.catalog();
        loop {
            for (key, freeze, _) in catalog.read_all(&frozen::all()) {
                let namespace = &key[frozen::PREFIX.len()..];
                if !self.is_in_charge(namespace, &freeze) {
                    continue;
                }
                let _turn = self.turn.lock().await;
                if let Err(error) = self.resume(namespace).await {
                    let problem = Some(format!("{error:#}"));
                    if self.progress(namespace).problem != problem {
                        warn!(
                            namespace,
                            error = problem,
                            "a namespace stays frozen for now"
                        );
                    }
                    self.note(namespace, problem);
                }
            }
            let _ = tokio::time::timeout(INTERVAL, self.wake.notified()).await;
        }
    }

    /// Whether a record is this site's. The leader ends those of sites that have left.
    fn is_in_charge(&self, namespace: &str, freeze: &Freeze) -> bool {
        let (catalog, site) = (self.catalog(), &freeze.target.site);
        *self.federation.site == **site
            || (catalog.leads(frozen::group(catalog, namespace))
                && catalog.departures().contains_key(&freeze.target.node)
                && catalog.members().iter().all(|one| one.site.name != *site))
    }

    /// Takes the next step that the newest record calls for.
    async fn resume(&self, namespace: &str) -> anyhow::Result<()> {
        let group = frozen::group(self.catalog(), namespace);
        self.catch_up(&[GroupId::META, group]).await?;
        let Some((freeze, entry)) = frozen::of(self.catalog(), namespace) else {
            // The record in an application's shard may have arrived after the end of its release.
            return self.thaw_shards(namespace).await;
        };
        if !self.is_in_charge(namespace, &freeze) {
            return Ok(());
        }
        let is_own = *self.federation.site == *freeze.target.site;
        let backend = is_own.then(|| self.backend(&freeze.target.backend));
        let backend = backend.transpose()?;
        if is_own && freeze.stage != Stage::TakingOver && !self.believes(namespace, &freeze) {
            bail!(
                "this site holds sealed namespaces, and continues only when its operator repeats the command"
            );
        }
        match (freeze.stage, backend) {
            (Stage::Copying, _) => self.undo(namespace, (&freeze, &entry), backend).await?,
            (Stage::TakingOver, Some(backend)) => {
                if !self.has_taken_over(namespace, &freeze, backend).await? {
                    return Ok(());
                }
            }
            (Stage::TakingOver, None) => {}
            (Stage::Releasing, _) => self.let_go(namespace, &freeze, backend).await?,
        }
        self.propose(group, vec![frozen::key(namespace).delete(Expect::Any)])
            .await?;
        self.ordered.lock().remove(namespace);
        self.catch_up(&[group]).await
    }

    /// Whether a record may change the cluster. Any member can write one, which would reach into
    /// sealed namespaces.
    fn believes(&self, namespace: &str, freeze: &Freeze) -> bool {
        let seals = &self.federation.seals;
        let is_in = |name: &str| freeze.place.strip_suffix(name).map(str::len);
        let names_another = |one: &Arc<Holding>| {
            is_in(&one.namespace)
                .is_some_and(|before| is_in(namespace).is_none_or(|own| before <= own))
        };
        seals.is_empty()
            || self.ordered.lock().contains(namespace)
                && !seals.all().iter().any(names_another)
                && freeze.apps.values().all(|uid| seals.app_of(*uid).is_none())
    }

    /// Deletes the records of a release in the shards of its applications.
    async fn thaw_shards(&self, namespace: &str) -> anyhow::Result<()> {
        let (catalog, key) = (self.catalog(), frozen::key(namespace));
        for group in catalog.shard_groups() {
            if group != frozen::group(catalog, namespace) && catalog.get(group, &key).is_some() {
                self.propose(group, vec![key.delete(Expect::Any)]).await?;
            }
        }
        Ok(())
    }

    async fn catch_up(&self, groups: &[GroupId]) -> anyhow::Result<()> {
        Ok(self.catalog().catch_up(groups).await?)
    }

    /// Commits operations, in several commands if they are many.
    async fn propose(&self, group: GroupId, operations: Vec<Operation>) -> anyhow::Result<()> {
        for some in operations.chunks(OPERATIONS_MAX) {
            let command = some.to_vec();
            (self.catalog().propose(group, command)).await?;
        }
        Ok(())
    }

    /// The group of a plain object, a Role or a binding.
    fn group_of(&self, namespace: &str, key: &str) -> GroupId {
        match key.starts_with(records::OBJECTS) {
            true => frozen::group(self.catalog(), namespace),
            false => GroupId::META,
        }
    }

    /// Deletes the objects that a record lists, unless others have taken their names.
    async fn delete_listed(&self, namespace: &str, freeze: &Freeze) -> anyhow::Result<()> {
        let mut deletions = BTreeMap::<GroupId, Vec<Operation>>::new();
        for (key, uid) in &freeze.objects {
            let group = self.group_of(namespace, key);
            let stored = self
                .catalog()
                .read(&Key::<Value>::new(Home::Group(group), key));
            if stored.is_some_and(|(object, _)| object.view().uid() == *uid) {
                let operations = deletions.entry(group).or_default();
                operations.push(delete(key.clone()));
            }
        }
        for (group, operations) in deletions {
            self.propose(group, operations).await?;
        }
        Ok(())
    }

    /// The stored objects under a prefix that are in a namespace, by their keys.
    fn stored(
        &self,
        group: GroupId,
        prefix: &str,
        namespace: &str,
    ) -> anyhow::Result<BTreeMap<String, Value>> {
        let mut objects = BTreeMap::new();
        for (key, entry) in self.catalog().list(group, prefix) {
            if records::object_names(&key).0 == namespace {
                let object = records::read(&key, &entry.value)?;
                objects.insert(key, object);
            }
        }
        Ok(objects)
    }

    /// The plain objects of a namespace, by their keys.
    fn plain_objects(&self, namespace: &str) -> anyhow::Result<BTreeMap<String, Value>> {
        let group = frozen::group(self.catalog(), namespace);
        let mut objects = self.stored(group, records::OBJECTS, namespace)?;
        let app = krake_model::plain::app_of(namespace);
        for object in objects.values_mut() {
            let object = std::slice::from_mut(object);
            anyhow::ensure!(
                crate::agent::secrets::decrypt(&self.federation, &app, object),
                "the Secrets of {namespace} are encrypted, and this site does not have their key"
            );
        }
        Ok(objects)
    }

    /// The Roles or bindings of a namespace, by their keys.
    fn rights(&self, plural: &str, namespace: &str) -> anyhow::Result<BTreeMap<String, Value>> {
        let prefix = records::object_key(plural, namespace, "");
        self.stored(GroupId::META, &prefix, namespace)
    }
}

/// The only one of the backends that have a namespace, each with what was found there.
fn only<T>(mut found: Vec<(&SiteBackend, T)>) -> anyhow::Result<Option<(&SiteBackend, T)>> {
    if let [(one, _), (other, _), ..] = &found[..] {
        bail!(
            "the backends `{}` and `{}` both have this namespace: choose one with --backend",
            one.name,
            other.name
        );
    }
    Ok(found.pop())
}
