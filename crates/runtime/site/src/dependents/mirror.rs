//! The objects of one kind, from the catalog and from the sites, in one store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use krake_driver::DependentKind;
use krake_kube_api::store::revision_of;
use krake_kube_api::{ApiError, Freshness, Kind, MemoryStore, Scope, Store as _};
use krake_model::Viewed as _;
use krake_model::application::CopyRole;
use krake_model::keys::{APP_LABEL, SITE};
use krake_node_catalog::clock::now;
use krake_node_catalog::{catalog, records};
use krake_node_objects::store::{derived, notes, sealed};
use krake_plain::owners::Owners;
use parking_lot::Mutex;
use serde_json::Value;

use super::names::{Named, Origin, join, name_jobs, named, shown};
use super::sites::Sites;
use crate::pods::Listed;

/// The revisions of mirrors are above this one. Those of the catalog stay below it until 2058.
pub const FIRST_REVISION: u64 = 1 << 62;
/// How long the objects of a namespace are kept after the last request for them.
pub(super) const KEPT_TIME: Duration = Duration::from_secs(300);
/// Changes that are kept for watches.
const EVENTS_MAX: usize = 1000;

/// When the sites were last asked, and which of them did not answer.
type Collected = Option<(Instant, Vec<String>)>;
/// What the sites have last listed, by namespace.
type Found = BTreeMap<String, Vec<(Origin, Value)>>;

/// The mirror of one kind at one node. In its methods, a namespace of `None` stands for all.
#[derive(Debug)]
pub struct Mirror {
    /// The kind of its dependents.
    pub of: DependentKind,
    /// The same kind, as the API has it.
    pub kind: Kind,
    /// The mirrored objects.
    pub store: Arc<MemoryStore>,
    pub(super) sites: Arc<Sites>,
    /// The kinds of the objects that own its dependents.
    pub(super) owners: Vec<Kind>,
    /// By namespace. One request at a time asks the sites.
    collected: Mutex<BTreeMap<Option<String>, Arc<tokio::sync::Mutex<Collected>>>>,
    /// Only the holder of this lock writes to the store.
    found: tokio::sync::Mutex<Found>,
}

impl Mirror {
    pub(super) fn new(of: DependentKind, sites: Arc<Sites>) -> Option<Self> {
        let owners: &[&str] = match of {
            DependentKind::Pod => &[
                "DaemonSet",
                "Deployment",
                "Job",
                "ReplicaSet",
                "StatefulSet",
            ],
            DependentKind::Job => &["CronJob"],
            DependentKind::Claim => &["StatefulSet"],
        };
        let owners = owners.iter().copied().filter_map(krake_kube_kinds::find);
        Some(Self {
            of,
            kind: krake_kube_kinds::find(of.name())?,
            store: new_store(),
            sites,
            owners: owners.collect(),
            collected: Mutex::default(),
            found: tokio::sync::Mutex::default(),
        })
    }

    /// The objects of a kind in this node's replica, with those that Applications show.
    pub(super) fn in_catalog(&self, kind: &Kind, namespace: Option<&str>) -> Vec<Value> {
        let catalog = &self.sites.federation.catalog;
        let prefix = records::object_key(&kind.plural, namespace.unwrap_or_default(), "");
        let groups = catalog.shard_groups().into_iter();
        let stored = groups.flat_map(|group| catalog.list(group, &prefix));
        let shown = derived::has(kind).then(|| derived::list(catalog, kind, within(namespace)));
        let all = stored.chain(shown.into_iter().flat_map(|listed| listed.entries));
        let read = |(key, entry): (String, _)| {
            let object: Value = catalog::parse(&key, &entry)?;
            let seals = &self.sites.federation.seals;
            let Some(holding) = &seals.get(&records::object_names(&key).0) else {
                return Some(object);
            };
            let reader = sealed::Reader {
                catalog,
                holding,
                opens: false,
            };
            reader.shown(&kind.plural, &object)
        };
        let mut all = Vec::from_iter(all.filter_map(read));
        for object in &mut all {
            // Like the Jobs of CronJobs, a plain one shows its site in a label.
            if let Some(site) = object["metadata"]["annotations"].get(SITE).cloned() {
                object["metadata"]["labels"][SITE] = site;
            }
            notes::hide(&kind.plural, object);
        }
        all
    }

    /// The mirrored objects of a namespace.
    pub async fn objects(&self, namespace: Option<&str>) -> Vec<Arc<Value>> {
        objects_in(&self.store, &self.kind, namespace).await
    }

    /// Finds a mirrored object by the name that is shown, or by one with its site.
    ///
    /// # Errors
    /// 404, or 409 if the objects of several sites have this name there.
    pub async fn find(&self, namespace: &str, name: &str) -> Result<Arc<Value>, ApiError> {
        let (group, plural) = (self.of.group(), self.of.plural());
        let mut objects = self.objects(Some(namespace)).await;
        if let Some(shown) = objects.iter().find(|one| one.view().name() == name) {
            return Ok(Arc::clone(shown));
        }
        // An object loses the site in its name when its namesake is deleted.
        objects
            .retain(|one| Origin::of(one).is_some_and(|it| it.names().iter().any(|it| it == name)));
        match &objects[..] {
            [] => Err(ApiError::not_found(group, plural, name)),
            [only] => Ok(Arc::clone(only)),
            several => {
                let names = Vec::from_iter(several.iter().map(|one| one.view().name()));
                let text = format!(
                    "several sites have {plural} with the name {name:?}: use one of {}",
                    names.join(", ")
                );
                Err(ApiError::conflict(text).about(group, plural, name))
            }
        }
    }

    /// Makes the mirror of a namespace at least as new as `since`. Returns warnings about sites
    /// that do not answer.
    pub async fn refresh(&self, namespace: Option<&str>, since: Instant) -> Vec<String> {
        let turn = self.turn(namespace);
        let mut collected = turn.lock().await;
        if let Some((_, warnings)) = collected.as_ref().filter(|(at, _)| *at >= since) {
            return warnings.clone();
        }
        let begun = Instant::now();
        let warnings = self.collect(namespace).await;
        self.show(namespace).await;
        *collected = Some((begun, warnings.clone()));
        warnings
    }

    /// Like [`Self::refresh`], but only if a site has a dependent that may be shown as `name`. A
    /// client that applies thousands of new Jobs would otherwise have all others read for each.
    ///
    /// # Errors
    /// The warnings, if no site has such a dependent.
    pub async fn refresh_for(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Vec<String>, Vec<String>> {
        let turn = self.turn(Some(namespace));
        let mut collected = turn.lock().await;
        let begun = Instant::now();
        let warnings = self.collect(Some(namespace)).await;
        let is_it = |(origin, _): &(Origin, Value)| origin.names().iter().any(|it| it == name);
        let found = self.found.lock().await;
        if !found
            .get(namespace)
            .is_some_and(|all| all.iter().any(is_it))
        {
            return Err(warnings);
        }
        drop(found);
        self.show(Some(namespace)).await;
        *collected = Some((begun, warnings.clone()));
        Ok(warnings)
    }

    fn turn(&self, namespace: Option<&str>) -> Arc<tokio::sync::Mutex<Collected>> {
        let key = namespace.map(str::to_owned);
        Arc::clone(self.collected.lock().entry(key).or_default())
    }

    /// Asks the sites, and returns the warnings.
    async fn collect(&self, namespace: Option<&str>) -> Vec<String> {
        let (plural, sites) = (self.of.plural(), self.sites.having(self.of, namespace));
        let query = serde_urlencoded::to_string([("namespace", namespace)]).unwrap_or_default();
        let path = format!("/{plural}?{query}");
        let asked = sites.keys().map(|node| self.sites.read(*node, None, &path));
        let answers: Vec<Result<Listed, String>> = join_all(asked).await;
        let mut found = self.found.lock().await;
        let before = found.extract_if(.., |name, _| namespace.is_none_or(|it| it == name));
        let before: Vec<(Origin, Value)> = before.flat_map(|(_, objects)| objects).collect();
        let (mut objects, mut warnings) = (Vec::new(), Vec::new());
        for ((node, site), answer) in sites.into_iter().zip(answers) {
            let listed = answer.unwrap_or_else(|why| Listed {
                objects: Vec::new(),
                failed: vec![(String::new(), why)],
            });
            for (backend, app, mut object) in listed.objects {
                // A user's shell would otherwise open at the node that claims the pod.
                let holding = self.sites.federation.seals.get(&app.namespace);
                if holding.is_some_and(|holding| !holding.held().seal.has(&node)) {
                    continue;
                }
                object["apiVersion"] = self.kind.api_version().into();
                object["kind"] = self.of.name().into();
                let origin = Origin {
                    node,
                    site: site.clone(),
                    backend,
                    name: object.view().name().to_owned(),
                };
                let object = shown(object, &app, &origin);
                objects.push((origin, object));
            }
            for (backend, why) in listed.failed {
                warnings.push(format!("the {plural} at {site} are not known: {why}"));
                // An object that cannot be seen is not gone.
                let unseen = before.iter().filter(|(origin, _)| {
                    origin.node == node && (backend.is_empty() || origin.backend == backend)
                });
                objects.extend(unseen.cloned().map(|(origin, mut object)| {
                    if let Some(phase) = object.pointer_mut("/status/phase") {
                        *phase = "Unknown".into();
                    }
                    (origin, object)
                }));
            }
        }
        for (origin, object) in objects {
            let namespace = object.view().namespace().to_owned();
            found.entry(namespace).or_default().push((origin, object));
        }
        warnings
    }

    /// The dependents of a namespace, with the owners and the names that users see. `stored` has
    /// the objects of the same kind in the catalog.
    fn arranged(
        &self,
        namespace: &str,
        mut objects: Vec<(Origin, Value)>,
        stored: &Named,
    ) -> Named {
        let kinds = self.owners.iter();
        let listed = Vec::from_iter(kinds.flat_map(|kind| self.in_catalog(kind, Some(namespace))));
        let uids = listed.iter().map(|one| one.view().uid().to_owned());
        let (uids, mut owners) = (uids.collect(), Owners::new(listed));
        for (_, object) in &mut objects {
            let app = object["metadata"]["labels"][APP_LABEL].clone();
            owners.relink(object, app.as_str().unwrap_or_default());
        }
        if self.of != DependentKind::Pod {
            return named(objects, stored);
        }
        name_jobs(&mut objects, &uids);
        let is_left = |(origin, pod): &mut (Origin, Value)| self.is_left(namespace, origin, pod);
        let left = objects.extract_if(.., is_left).collect();
        // Sites also list the pods of the catalog.
        let mut pods = named(objects, &Named::new());
        pods.extend(named(left, &pods));
        pods
    }

    /// Whether a pod is at a silent site that its application has left. Its successor gets its
    /// name.
    fn is_left(&self, namespace: &str, origin: &Origin, pod: &Value) -> bool {
        let app = pod.view().label(APP_LABEL);
        let Some(app) = app.filter(|_| pod["status"]["phase"] == "Unknown") else {
            return false;
        };
        let prefix = records::assignments().join(&format!("{namespace}/{app}"));
        let slots = self.sites.federation.catalog.read_all(&prefix).into_iter();
        let own = slots.filter(|(_, assign, _)| assign.app.name == app);
        let mut copies = own.flat_map(|(_, assign, _)| assign.copies);
        !copies.any(|copy| copy.target.node == origin.node && copy.role != CopyRole::Deleting)
    }

    /// Brings the store in line with the catalog, and with what the sites have last listed.
    pub(super) async fn show(&self, namespace: Option<&str>) {
        let found = self.found.lock().await;
        let mut stored = BTreeMap::<String, Named>::new();
        for object in self.in_catalog(&self.kind, namespace) {
            let [namespace, name] =
                [object.view().namespace(), object.view().name()].map(str::to_owned);
            stored.entry(namespace).or_default().insert(name, object);
        }
        let (mut all, none) = (BTreeMap::new(), Named::new());
        for (name, objects) in &*found {
            if namespace.is_none_or(|wanted| wanted == name) {
                let stored = stored.get(name).unwrap_or(&none);
                all.insert(name.clone(), self.arranged(name, objects.clone(), stored));
            }
        }
        for (name, stored) in stored {
            let objects = all.entry(name).or_default();
            stored.into_values().for_each(|one| join(objects, one));
        }
        replace(&self.store, &self.kind, self.objects(namespace).await, all).await;
    }

    /// Forgets the namespaces that no user has asked for within [`KEPT_TIME`].
    pub(super) async fn forget(&self) {
        let mut found = self.found.lock().await;
        let asked: BTreeSet<Option<String>> = {
            let mut collected = self.collected.lock();
            collected.retain(|_, turn| match turn.try_lock() {
                Ok(last) => last
                    .as_ref()
                    .is_some_and(|(at, _)| at.elapsed() < KEPT_TIME),
                Err(_) => true,
            });
            collected.keys().cloned().collect()
        };
        if !asked.contains(&None) {
            let is_asked = |namespace: &str| asked.contains(&Some(namespace.to_owned()));
            found.retain(|namespace, _| is_asked(namespace));
            let mut objects = self.objects(None).await;
            objects.retain(|object| !is_asked(object.view().namespace()));
            replace(&self.store, &self.kind, objects, BTreeMap::new()).await;
        }
    }
}

pub(super) fn new_store() -> Arc<MemoryStore> {
    // Revisions of another node, or of an earlier start, must not be taken for this store's.
    let revision = FIRST_REVISION + (now().as_millis().unsigned_abs() << 20);
    Arc::new(MemoryStore::new(None, revision, Vec::new()).with_events(EVENTS_MAX))
}

pub(super) async fn objects_in(
    store: &MemoryStore,
    kind: &Kind,
    namespace: Option<&str>,
) -> Vec<Arc<Value>> {
    let listing = store.list(kind, within(namespace), Freshness::Any);
    // A store in memory can always list.
    listing.await.unwrap_or_default().objects().collect()
}

/// Writes the differences. These writes cannot fail, because no others run beside them.
pub(super) async fn replace(
    store: &MemoryStore,
    kind: &Kind,
    before: Vec<Arc<Value>>,
    mut now: BTreeMap<String, Named>,
) {
    for old in before {
        let (namespace, name) = (old.view().namespace(), old.view().name());
        // A watch must see the end of an object, also if another one has its name by now.
        let is_same = |new: &Value| new.view().uid() == old.view().uid();
        let objects = now.get_mut(namespace);
        let objects = objects.filter(|objects| objects.get(name).is_some_and(is_same));
        let Some(mut new) = objects.and_then(|objects| objects.remove(name)) else {
            let _ = store
                .remove(kind, Some(namespace), name, revision_of(&old))
                .await;
            continue;
        };
        new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        if new != *old {
            let _ = store.update(kind, new, revision_of(&old)).await;
        }
    }
    for new in now.into_values().flat_map(Named::into_values) {
        let _ = store.create(kind, new).await;
    }
}

fn within(namespace: Option<&str>) -> Scope<'_> {
    Scope {
        namespace,
        ..Scope::default()
    }
}
