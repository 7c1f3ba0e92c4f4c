//! A cache of all labelled objects, by application, kept up to date by watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt;
use krake_model::AppUid;
use krake_model::keys::UID_LABEL;
use kube::api::{Api, DynamicObject};
use kube::core::ApiResource;
use kube::runtime::watcher::{self, Event};
use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::mpsc;
use tracing::debug;

use crate::ledger::ObjectRef;
use crate::watching;

/// A change of a labelled object.
#[derive(Debug, Clone)]
pub(crate) struct Noticed {
    pub(crate) uid: AppUid,
    pub(crate) object: ObjectRef,
    pub(crate) namespace: String,
    /// The object's content, or the last one before it was removed.
    pub(crate) value: Arc<Value>,
    pub(crate) is_gone: bool,
}

type Key = (ObjectRef, String);

#[derive(Debug, Default)]
struct State {
    /// Objects as JSON. Parsed, they would take ten times the memory.
    objects: BTreeMap<AppUid, BTreeMap<Key, Arc<str>>>,
    watched: BTreeSet<(String, String)>,
    synced: BTreeSet<(String, String)>,
}

/// The cache. Each kind has its own watch, which [`Cache::watch`] starts.
#[derive(Debug)]
pub(crate) struct Cache {
    state: RwLock<State>,
    noticed: mpsc::Sender<Noticed>,
}

fn uid_of(object: &DynamicObject) -> Option<AppUid> {
    object
        .metadata
        .labels
        .as_ref()?
        .get(UID_LABEL)?
        .parse()
        .ok()
}

fn parse(json: &str) -> Arc<Value> {
    Arc::new(serde_json::from_str(json).unwrap_or_default())
}

impl Cache {
    pub(crate) fn new(noticed: mpsc::Sender<Noticed>) -> Self {
        Self {
            state: RwLock::default(),
            noticed,
        }
    }

    pub(crate) fn get(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        namespace: &str,
    ) -> Option<Arc<Value>> {
        let key = (object.clone(), namespace.to_owned());
        let json = Arc::clone(self.state.read().objects.get(&uid)?.get(&key)?);
        Some(parse(&json))
    }

    /// Like [`Cache::get`], but also finds cluster-scoped objects.
    pub(crate) fn find(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        namespace: &str,
    ) -> Option<Arc<Value>> {
        let namespaced = self.get(uid, object, namespace);
        namespaced.or_else(|| self.get(uid, object, ""))
    }

    /// The objects of some kinds whose JSON contains a text, with their applications and namespaces.
    pub(crate) fn containing(
        &self,
        is_meant: impl Fn(&str) -> bool,
        text: &str,
    ) -> Vec<(AppUid, String, Value)> {
        let (state, mut found) = (self.state.read(), Vec::new());
        for (uid, objects) in &state.objects {
            for ((object, namespace), json) in objects {
                if is_meant(&object.kind) && json.contains(text) {
                    let mut value = Arc::unwrap_or_clone(parse(json));
                    // The items of a list lack these.
                    value["apiVersion"] = object.api_version.as_str().into();
                    value["kind"] = object.kind.as_str().into();
                    found.push((*uid, namespace.clone(), value));
                }
            }
        }
        found
    }

    pub(crate) fn is_synced(&self, api_version: &str, kind: &str) -> bool {
        let key = (api_version.to_owned(), kind.to_owned());
        self.state.read().synced.contains(&key)
    }

    /// Whether a kind is watched, and its objects have not all been read yet.
    pub(crate) fn is_listing(&self, api_version: &str, kind: &str) -> bool {
        let (key, state) = ((api_version.to_owned(), kind.to_owned()), self.state.read());
        state.watched.contains(&key) && !state.synced.contains(&key)
    }

    /// Starts to watch a kind, unless it is watched already.
    pub(crate) fn watch(self: &Arc<Self>, client: &kube::Client, resource: &ApiResource) {
        let key = (resource.api_version.clone(), resource.kind.clone());
        if !self.state.write().watched.insert(key) {
            return;
        }
        let api: Api<DynamicObject> = Api::all_with(client.clone(), resource);
        let cache = Arc::downgrade(self);
        let resource = resource.clone();
        tokio::spawn(async move {
            let mut events = watching::watch(api, watcher::Config::default().labels(UID_LABEL));
            let mut listing: Option<BTreeSet<Key>> = None;
            while let Some((event, cache)) = events.next().await.zip(cache.upgrade()) {
                match event {
                    Ok(event) => cache.take(&resource, event, &mut listing).await,
                    Err(error) => {
                        debug!(kind = resource.kind, %error, "a watch broke and is restarted")
                    }
                }
            }
        });
    }

    async fn take(
        &self,
        resource: &ApiResource,
        event: Event<DynamicObject>,
        listing: &mut Option<BTreeSet<Key>>,
    ) {
        match event {
            Event::Init => *listing = Some(BTreeSet::new()),
            Event::InitApply(object) => {
                if let (Some(keys), Some(key)) = (listing.as_mut(), key(resource, &object)) {
                    keys.insert(key);
                }
                self.put(resource, object).await;
            }
            Event::InitDone => {
                let keys = listing.take().unwrap_or_default();
                self.forget_others(resource, &keys).await;
                let key = (resource.api_version.clone(), resource.kind.clone());
                self.state.write().synced.insert(key);
            }
            Event::Apply(object) => self.put(resource, object).await,
            Event::Delete(object) => {
                if let (Some(uid), Some(key)) = (uid_of(&object), key(resource, &object)) {
                    let value = serde_json::to_value(&object).unwrap_or_default();
                    self.remove(uid, key, Arc::new(value)).await;
                }
            }
        }
    }

    async fn put(&self, resource: &ApiResource, mut object: DynamicObject) {
        let (Some(uid), Some(key)) = (uid_of(&object), key(resource, &object)) else {
            return;
        };
        // Managed fields are large and not needed here.
        object.metadata.managed_fields = None;
        let Ok(value) = serde_json::to_value(&object) else {
            return;
        };
        let (json, value) = (value.to_string().into(), Arc::new(value));
        {
            let mut state = self.state.write();
            let objects = state.objects.entry(uid).or_default();
            objects.insert(key.clone(), json);
        }
        let noticed = Noticed {
            uid,
            object: key.0,
            namespace: key.1,
            value,
            is_gone: false,
        };
        let _ = self.noticed.send(noticed).await;
    }

    async fn remove(&self, uid: AppUid, key: Key, last: Arc<Value>) {
        {
            let mut state = self.state.write();
            if let Some(objects) = state.objects.get_mut(&uid) {
                objects.remove(&key);
                if objects.is_empty() {
                    state.objects.remove(&uid);
                }
            }
        }
        let noticed = Noticed {
            uid,
            object: key.0,
            namespace: key.1,
            value: last,
            is_gone: true,
        };
        let _ = self.noticed.send(noticed).await;
    }

    async fn forget_others(&self, resource: &ApiResource, keys: &BTreeSet<Key>) {
        let gone: Vec<(AppUid, Key, Arc<str>)> = {
            let state = self.state.read();
            state
                .objects
                .iter()
                .flat_map(|(uid, objects)| {
                    let objects = objects.iter();
                    objects.map(|(key, value)| (*uid, key.clone(), Arc::clone(value)))
                })
                .filter(|(_, key, _)| {
                    key.0.api_version == resource.api_version
                        && key.0.kind == resource.kind
                        && !keys.contains(key)
                })
                .collect()
        };
        for (uid, key, last) in gone {
            self.remove(uid, key, parse(&last)).await;
        }
    }
}

fn key(resource: &ApiResource, object: &DynamicObject) -> Option<Key> {
    let reference = ObjectRef {
        api_version: resource.api_version.clone(),
        kind: resource.kind.clone(),
        name: object.metadata.name.clone()?,
    };
    Some((
        reference,
        object.metadata.namespace.clone().unwrap_or_default(),
    ))
}
