//! The objects of one kind, from the catalog and from the sites, in one store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use krake_driver::DependentKind;
use krake_kube_api::store::{revision_of, set_revision};
use krake_kube_api::{ApiError, Freshness, Kind, MemoryStore, Scope, Store as _};
use krake_model::AppKey;
use krake_model::Viewed as _;
use krake_model::application::CopyRole;
use krake_model::keys::ENDED_LABEL;
use krake_model::keys::PART;
use krake_model::keys::{APP_LABEL, OBJECT, SITE};
use krake_model::plain::app_of;
use krake_node_catalog::{catalog, records};
use krake_node_objects::plain::jobs;
use krake_node_objects::store::{derived, notes, sealed};
use krake_plain::batch::array;
use krake_plain::owners::Owners;
use krake_plain::shown::{JOB_NAMES, JOB_UIDS};
use krake_workload::shipped::has_ended;
use parking_lot::Mutex;
use serde_json::Value;

use super::names::{Named, Origin, join, name_jobs, named, shown};
use super::{Selection, Sites, Versions};
use crate::pods::Listed;

/// How long the objects of a namespace are kept after the last request for them.
pub(super) const KEPT_TIME: Duration = Duration::from_secs(300);

/// The age at which a replica counts as cut off from its leader.
const BEHIND_AFTER: Duration = Duration::from_secs(10);

/// When the sites were last asked, and which of them did not answer.
type Collected = Option<(Instant, Vec<String>)>;
/// What the sites have last listed, by namespace, each object with the time of the request.
type Found = BTreeMap<String, BTreeMap<Origin, (Value, Instant)>>;

/// The mirror of one kind at one node. In its methods, a namespace of `None` stands for all.
#[derive(Debug)]
pub struct Mirror {
    /// The kind of its dependents.
    pub of: DependentKind,
    /// The same kind, as the API has it.
    pub kind: Kind,
    /// The mirrored objects.
    pub store: Arc<MemoryStore>,
    /// Tells their versions apart.
    pub versions: Versions,
    pub(super) sites: Arc<Sites>,
    /// The kinds of the objects that own its dependents.
    pub(super) owners: Vec<Kind>,
    /// One request at a time asks the sites for the same objects.
    collected: Mutex<BTreeMap<Selection, Arc<tokio::sync::Mutex<Collected>>>>,
    /// Only the holder of this lock writes to the store.
    found: tokio::sync::Mutex<Found>,
}

impl Mirror {
    pub(super) fn new(of: DependentKind, sites: Arc<Sites>, versions: Versions) -> Option<Self> {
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
            store: versions.new_store(),
            versions,
            sites,
            owners: owners.collect(),
            collected: Mutex::default(),
            found: tokio::sync::Mutex::default(),
        })
    }

    /// The objects of a kind in this node's replica, with those that Applications show. Their names
    /// begin with `prefix`. `is_wanted` gets the name and the JSON of each.
    pub(super) fn in_catalog(
        &self,
        kind: &Kind,
        (namespace, prefix): (Option<&str>, &str),
        is_wanted: impl Fn(&str, &[u8]) -> bool,
    ) -> Vec<Value> {
        let catalog = &self.sites.federation.catalog;
        let prefix = records::object_key(
            &kind.plural,
            namespace.unwrap_or_default(),
            namespace.map_or("", |_| prefix),
        );
        let groups = namespace.map_or_else(
            || catalog.shard_groups(),
            |name| vec![catalog.group_of(&app_of(name))],
        );
        let stored = groups
            .into_iter()
            .flat_map(|group| catalog.list(group, &prefix));
        let shown = derived::has(kind).then(|| derived::list(catalog, kind, within(namespace)));
        let all = stored.chain(shown.into_iter().flat_map(|listed| listed.entries));
        let all = all
            .filter(|(key, entry)| is_wanted(key.rsplit('/').next().unwrap_or(key), &entry.value));
        let read = |(key, entry): (String, krake_consensus::Entry)| {
            let mut object = self.checked(kind, catalog::parse(&key, &entry)?)?;
            set_revision(&mut object, entry.modified.number());
            notes::hide(&kind.plural, &mut object);
            if kind.kind == DependentKind::Job.name() {
                krake_plain::shown::job(&mut object, jobs::site(&entry));
                krake_plain::shown::array(&mut object, jobs::sites_of_array(&entry));
            }
            Some(object)
        };
        all.filter_map(read).collect()
    }

    /// An object of the catalog, unless the seal of its namespace refuses it.
    fn checked(&self, kind: &Kind, object: Value) -> Option<Value> {
        let federation = &self.sites.federation;
        let Some(holding) = &federation.seals.get(object.view().namespace()) else {
            return Some(object);
        };
        let reader = sealed::Reader {
            catalog: &federation.catalog,
            holding,
            opens: false,
        };
        reader.shown(&kind.plural, &object)
    }

    /// The same for an earlier version of one of this mirror's objects, as users have seen it.
    pub(super) fn verified(&self, object: &Value) -> Option<Value> {
        let mut shown = self.checked(&self.kind, object.clone())?;
        set_revision(&mut shown, revision_of(object));
        self.complete(&mut shown, None);
        Some(shown)
    }

    /// Whether this replica gets no statuses for a namespace, for example without a quorum.
    fn is_behind(&self, namespace: &str) -> bool {
        let catalog = &self.sites.federation.catalog;
        let age = catalog.staleness(catalog.group_of(&app_of(namespace))).age;
        age.is_none_or(|age| age > BEHIND_AFTER)
    }

    /// Gives an object of the catalog the form that it has in lists. `running` is its pod at a
    /// site.
    pub fn complete(&self, object: &mut Value, running: Option<&Value>) {
        if self.of == DependentKind::Job {
            let (namespace, name) = (object.view().namespace(), object.view().name());
            let stored = self.sites.federation.catalog.entry(&records::object(
                jobs::PLURAL,
                namespace,
                name,
            ));
            krake_plain::shown::job(object, stored.as_ref().and_then(jobs::site));
            krake_plain::shown::array(object, stored.as_ref().and_then(jobs::sites_of_array));
        } else if let Some(running) =
            running.filter(|pod| pod.view().annotation(OBJECT) == object.view().try_uid())
        {
            let is_behind = self.is_behind(object.view().namespace());
            krake_plain::shown::pod(object, running, is_behind);
        }
    }

    /// The pod that runs the Pod of the catalog with this name, as its site has last listed it.
    pub async fn running(&self, namespace: &str, name: &str) -> Option<Value> {
        let origin = Origin::of(
            &*self
                .store
                .get(&self.kind, Some(namespace), name, Freshness::Any)
                .await
                .ok()?,
        )?;
        Some(
            self.found
                .lock()
                .await
                .get(namespace)?
                .get(&origin)?
                .0
                .clone(),
        )
    }

    /// The UID that a mirrored object has in its cluster.
    pub async fn uid_at_site(&self, object: &Value, origin: &Origin) -> String {
        let found = self.found.lock().await;
        let found = found
            .get(object.view().namespace())
            .and_then(|all| all.get(origin));
        found
            .map_or(object, |(found, _)| found)
            .view()
            .uid()
            .to_owned()
    }

    /// The selector of the controller of a mirrored pod, if the catalog has that.
    pub fn selector_of(&self, pod: &Value) -> Option<Value> {
        let owner = pod.view().owners().first()?;
        let kind = self.owners.iter().find(|kind| owner["kind"] == kind.kind)?;
        let mut found = self.in_catalog(kind, (pod.view().try_namespace(), ""), |name, _| {
            owner["name"] == name
        });
        Some(found.pop()?["spec"]["selector"].take())
    }

    /// Shows a pod as a change at its site has left it. A list there may come from a cache.
    pub async fn note(&self, namespace: &str, origin: &Origin, changed: &Value) {
        if let Some((pod, at)) =
            (self.found.lock().await.get_mut(namespace)).and_then(|all| all.get_mut(origin))
        {
            let app = AppKey::new(namespace, pod.view().label(APP_LABEL).unwrap_or_default());
            (*pod, *at) = (self.received(changed.clone(), &app, origin), Instant::now());
        }
        self.show(&Selection::named(namespace, &origin.name)).await;
    }

    fn received(&self, mut object: Value, app: &AppKey, origin: &Origin) -> Value {
        object["apiVersion"] = self.kind.api_version().into();
        object["kind"] = self.of.name().into();
        object["metadata"]
            .as_object_mut()
            .map(|all| all.remove("managedFields"));
        if self.of == DependentKind::Pod
            && object.view().label(PART).is_some()
            && let Some(owner) = object.pointer_mut("/metadata/ownerReferences/0/name")
            && let Some(array) = owner.as_str().and_then(array::array_of)
        {
            *owner = array.into();
        }
        shown(object, app, origin)
    }

    /// The selection with the name of a Job in place of its UID, which is another one at a site.
    pub fn at_sites(&self, mut selection: Selection) -> Selection {
        for key in JOB_UIDS
            .into_iter()
            .filter(|_| self.of == DependentKind::Pod)
        {
            let Some(uid) = selection.labels.remove(key) else {
                continue;
            };
            let has_it =
                |_: &str, json: &[u8]| memchr::memmem::find(json, uid.as_bytes()).is_some();
            let kind = self.owners.iter().find(|kind| kind.plural == jobs::PLURAL);
            let jobs = kind
                .map(|kind| self.in_catalog(kind, (selection.namespace.as_deref(), ""), has_it));
            let mut jobs = jobs.iter().flatten();
            match jobs.find(|job| job.view().uid() == uid && job["spec"]["manualSelector"] != true)
            {
                Some(job) => selection
                    .labels
                    .insert(JOB_NAMES[1].to_owned(), job.view().name().to_owned()),
                None => selection.labels.insert(key.to_owned(), uid),
            };
        }
        selection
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

    /// Brings some objects up to date. Returns warnings about sites that do not answer.
    pub async fn refresh(&self, selection: &Selection) -> Vec<String> {
        self.refresh_since(selection, Instant::now()).await
    }

    /// The same, unless another request has asked the sites for them after `since`.
    pub(super) async fn refresh_since(&self, selection: &Selection, since: Instant) -> Vec<String> {
        let turn = Arc::clone(self.collected.lock().entry(selection.clone()).or_default());
        let mut collected = turn.lock().await;
        if let Some((_, warnings)) = collected.as_ref().filter(|(at, _)| *at >= since) {
            return warnings.clone();
        }
        let begun = Instant::now();
        let warnings = self.collect(selection, begun).await;
        self.show(selection).await;
        *collected = Some((begun, warnings.clone()));
        warnings
    }

    /// Asks the sites, and returns the warnings.
    async fn collect(&self, selection: &Selection, begun: Instant) -> Vec<String> {
        let (plural, sites) = (self.of.plural(), self.sites.selected(self.of, selection));
        let path = format!("/{plural}?{}", selection.query());
        let asked = sites.keys().map(|node| self.sites.read(*node, None, &path));
        let answers: Vec<Result<Listed, String>> = join_all(asked).await;
        let mut found = self.found.lock().await;
        let (mut silent, mut warnings) = (Vec::new(), Vec::new());
        for ((node, site), answer) in sites.into_iter().zip(answers) {
            let listed = answer.unwrap_or_else(|why| Listed {
                objects: Vec::new(),
                failed: vec![(String::new(), why)],
            });
            for (backend, app, object) in listed.objects {
                // A user's shell would otherwise open at the node that claims the pod.
                let holding = self.sites.federation.seals.get(&app.namespace);
                if holding.is_some_and(|holding| !holding.held().seal.has(&node)) {
                    continue;
                }
                let origin = Origin {
                    node,
                    site: site.clone(),
                    backend,
                    name: object.view().name().to_owned(),
                };
                let known = found.entry(app.namespace.clone()).or_default();
                // A request for other objects may have brought a newer answer.
                if known.get(&origin).is_none_or(|(_, at)| *at <= begun) {
                    known.insert(
                        origin.clone(),
                        (self.received(object, &app, &origin), begun),
                    );
                }
            }
            for (backend, why) in listed.failed {
                warnings.push(format!("the {plural} at {site} are not known: {why}"));
                silent.push((node, backend));
            }
        }
        for (_, known) in found
            .iter_mut()
            .filter(|(name, _)| selection.has_namespace(name))
        {
            known.retain(|origin, (object, at)| {
                if *at >= begun || !selection.has(object, Some(origin)) {
                    return true;
                }
                // An object that cannot be seen is not gone.
                if let Some(phase) = object.pointer_mut("/status/phase") {
                    *phase = "Unknown".into();
                }
                *at = begun;
                let mut silent = silent.iter();
                silent.any(|(node, backend)| {
                    origin.node == *node && (backend.is_empty() || origin.backend == *backend)
                })
            });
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
        let references = objects
            .iter()
            .flat_map(|(_, object)| object.view().owners());
        let references = BTreeSet::from_iter(
            references.filter_map(|it| Some((it["kind"].as_str()?, it["name"].as_str()?))),
        );
        let has_sets = references.iter().any(|(kind, _)| *kind == "ReplicaSet");
        let listed = self.owners.iter().flat_map(|kind| {
            // The federation has other ReplicaSets than a site.
            let wants_all = has_sets && matches!(&*kind.kind, "Deployment" | "ReplicaSet");
            let names = references.iter().filter(|(own, _)| *own == kind.kind);
            let prefix = match Vec::from_iter(names)[..] {
                _ if wants_all => "",
                [] => return Vec::new(),
                [(_, only)] => only,
                _ => "",
            };
            self.in_catalog(kind, (Some(namespace), prefix), |name, _| {
                wants_all || references.contains(&(&kind.kind, name))
            })
        });
        let listed = Vec::from_iter(listed);
        let uids = listed.iter().map(|one| one.view().uid().to_owned());
        let (uids, mut owners) = (uids.collect(), Owners::new(listed));
        for (_, object) in &mut objects {
            let app = object["metadata"]["labels"][APP_LABEL].clone();
            owners.relink(object, app.as_str().unwrap_or_default());
        }
        if self.of != DependentKind::Pod {
            return named(objects, stored);
        }
        // A site removes a Pod that it has kept for its log a moment after the Pod's deletion.
        objects.retain(|(origin, pod)| {
            let is_stored = |own: &Value| pod.view().annotation(OBJECT) == own.view().try_uid();
            pod.view().label(ENDED_LABEL).is_none()
                || stored.get(&origin.name).is_some_and(is_stored)
        });
        // The Job has started over at another site, and its clients expect one pod for each
        // attempt.
        objects.retain(|(origin, pod)| {
            let has_ended_here =
                |job: &Value| has_ended(job) && job.view().label(SITE) == Some(&origin.site);
            owners.job_of(pod).is_none_or(has_ended_here)
                || matches!(
                    pod["status"]["phase"].as_str(),
                    Some("Succeeded" | "Failed")
                )
                || !self.is_left(namespace, origin, pod)
        });
        name_jobs(&mut objects, &uids);
        let is_left = |(origin, pod): &mut (Origin, Value)| {
            pod["status"]["phase"] == "Unknown" && self.is_left(namespace, origin, pod)
        };
        let left = objects.extract_if(.., is_left).collect();
        // Sites also list the pods of the catalog. The successor of a lost pod gets its name.
        let mut pods = named(objects, &Named::new());
        pods.extend(named(left, &pods));
        pods
    }

    /// Whether a pod is at a site that its application has left.
    fn is_left(&self, namespace: &str, origin: &Origin, pod: &Value) -> bool {
        let Some(app) = pod.view().label(APP_LABEL) else {
            return false;
        };
        let prefix = records::assignments().join(&format!("{namespace}/{app}"));
        let slots = self.sites.federation.catalog.read_all(&prefix).into_iter();
        let own = slots.filter(|(_, assign, _)| assign.app.name == app);
        let mut copies = own.flat_map(|(_, assign, _)| assign.copies);
        let is_seen = pod["status"]["phase"] != "Unknown";
        let counts = |role| role == CopyRole::Active || is_seen && role == CopyRole::Outgoing;
        !copies.any(|copy| copy.target.node == origin.node && counts(copy.role))
    }

    /// Brings some objects of the store in line with the catalog, and with what the sites have last
    /// listed.
    pub(super) async fn show(&self, selection: &Selection) {
        let (found, namespace) = (self.found.lock().await, selection.namespace.as_deref());
        let found = found
            .iter()
            .filter(|(name, _)| selection.has_namespace(name));
        let is_whole = *selection == Selection::all(namespace);
        let mut before = self.objects(namespace).await;
        // A selected object brings its namesakes, because names and views depend on these.
        let of_sites = found.clone().flat_map(|(_, known)| known);
        let of_sites = of_sites.filter(|(origin, (object, _))| selection.has(object, Some(origin)));
        let shown = before.iter().filter(|object| {
            let is_named = |name: &String| name.starts_with(stem(object.view().name()));
            selection
                .name
                .as_ref()
                .map_or_else(|| selection.has(object, None), is_named)
        });
        let names = of_sites
            .map(|(origin, _)| &*origin.name)
            .chain(shown.map(|it| it.view().name()));
        let mut stems = BTreeSet::from_iter(
            names
                .filter(|_| !is_whole)
                .map(|name| stem(name).to_owned()),
        );
        let may_have = |name: &str, json: &[u8]| selection.may_have(name, json);
        let more = (!is_whole).then(|| {
            self.in_catalog(
                &self.kind,
                (namespace, selection.name.as_deref().map_or("", stem)),
                may_have,
            )
        });
        stems.extend(
            more.iter()
                .flatten()
                .map(|it| stem(it.view().name()).to_owned()),
        );
        if stems.is_empty() && !is_whole {
            return;
        }
        let has = |name: &str| is_whole || stems.contains(stem(name));
        before.retain(|object| has(object.view().name()));
        let mut stored = BTreeMap::<String, Named>::new();
        for object in self.in_catalog(
            &self.kind,
            (
                namespace,
                stems
                    .first()
                    .filter(|_| stems.len() == 1)
                    .map_or("", |only| only),
            ),
            |name, _| has(name),
        ) {
            let [namespace, name] =
                [object.view().namespace(), object.view().name()].map(str::to_owned);
            stored.entry(namespace).or_default().insert(name, object);
        }
        let (mut all, none) = (BTreeMap::new(), Named::new());
        for (name, known) in found {
            let known = known.iter().filter(|(origin, _)| has(&origin.name));
            let objects = known.map(|(origin, (object, _))| (origin.clone(), object.clone()));
            all.insert(
                name.clone(),
                self.arranged(name, objects.collect(), stored.get(name).unwrap_or(&none)),
            );
        }
        for (name, stored) in stored {
            let is_behind = self.is_behind(&name);
            let objects = all.entry(name).or_default();
            stored
                .into_values()
                .for_each(|one| join(objects, one, is_behind));
        }
        replace(&self.store, &self.kind, before, all).await;
    }

    /// Forgets the objects that no user has asked for within [`KEPT_TIME`].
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
            collected.keys().map(|it| it.namespace.clone()).collect()
        };
        found.retain(|_, known| {
            known.retain(|_, (_, at)| at.elapsed() < KEPT_TIME);
            !known.is_empty()
        });
        let is_kept = |object: &Arc<Value>| {
            let namespace = object.view().namespace();
            match Origin::of(object).filter(|_| !self.versions.is_of_catalog(revision_of(object))) {
                Some(origin) => found
                    .get(namespace)
                    .is_some_and(|all| all.contains_key(&origin)),
                None if asked.contains(&None) || asked.contains(&Some(namespace.to_owned())) => {
                    let (catalog, name) = (&self.sites.federation.catalog, object.view().name());
                    catalog
                        .entry(&records::object(&self.kind.plural, namespace, name))
                        .is_some()
                        || derived::origin(catalog, &self.kind, namespace, name).is_some()
                }
                None => false,
            }
        };
        let mut objects = self.objects(None).await;
        objects.retain(|object| !is_kept(object));
        replace(&self.store, &self.kind, objects, BTreeMap::new()).await;
    }
}

/// The part of a name that stays when a site is added to it.
fn stem(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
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

/// Writes the differences, in the order of the catalog's versions. These writes cannot fail,
/// because no others run beside them.
pub(super) async fn replace(
    store: &MemoryStore,
    kind: &Kind,
    before: Vec<Arc<Value>>,
    mut now: BTreeMap<String, Named>,
) {
    let mut changed = Vec::new();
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
        let own = revision_of(&new);
        set_revision(&mut new, revision_of(&old));
        if new != *old || own > revision_of(&old) {
            set_revision(&mut new, own);
            changed.push((new, Some(revision_of(&old))));
        }
    }
    changed.extend(
        now.into_values()
            .flat_map(Named::into_values)
            .map(|new| (new, None)),
    );
    changed.sort_by_key(|(new, _)| revision_of(new));
    for (new, old) in changed {
        let _ = match old {
            Some(old) => store.update(kind, new, old).await,
            None => store.create(kind, new).await,
        };
    }
}

fn within(namespace: Option<&str>) -> Scope<'_> {
    Scope {
        namespace,
        ..Scope::default()
    }
}
