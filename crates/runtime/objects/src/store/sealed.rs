//! The store of a sealed namespace, for one request of its users at a holder. It seals and signs
//! what they write, and shows only what is signed.

use std::sync::Arc;

use async_trait::async_trait;
use krake_consensus::{Expect, Operation, ProposeError};
use krake_kube_api::store::{modified, revision_of, set_revision};
use krake_kube_api::{ApiError, EventLog, Freshness, Kind, Listing, Scope, Staleness, Store};
use krake_model::several::Override;
use krake_model::volume::VolumeSpec;
use krake_model::{AppKey, GroupId, Revision, Viewed as _, plain};
use krake_node_catalog::catalog::{Catalog, PATIENCE};
use krake_node_catalog::kinds::access::{ROLE_BINDINGS, ROLES};
use krake_node_catalog::sealed::{Found, Holding};
use krake_node_catalog::{records, volumes};
use krake_plain::{DEFAULT_ACCOUNT, bundle};
use krake_seal::keys::Keys;
use krake_seal::whole::{self, Whole};
use krake_workload::restricted;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::removals;
use super::restored::unverified;
use super::{CatalogStore, Writer, account, derived, names, read_error, write_error};

pub(super) const APPLICATIONS: &str = "applications";
/// The reason of a write that another holder has preceded.
pub(crate) const OVERTAKEN: &str = "Overtaken";
/// The most objects of a whole. Each write has all their tags.
const OBJECTS_MAX: usize = 2000;

/// Roles and bindings are in the shard of the plain objects here, so that one command writes them
/// with their whole. They give no right in the federation.
fn is_right(plural: &str) -> bool {
    [ROLES, ROLE_BINDINGS].contains(&plural)
}

/// Whether users write the objects of a kind.
pub(super) fn is_signed(plural: &str) -> bool {
    let is_plain = plain::kind_of_plural(plural).is_some_and(|kind| kind.is_written);
    is_plain || plural == APPLICATIONS || is_right(plural)
}

/// The application in whose whole an object is, and the key of the object.
pub(super) fn place(plural: &str, namespace: &str, name: &str) -> (AppKey, String) {
    let app = match plural {
        APPLICATIONS | volumes::PLURAL => records::app_of(namespace, name),
        _ => plain::app_of(namespace),
    };
    (app, records::object_key(plural, namespace, name))
}

fn no_holder() -> ApiError {
    ApiError::forbidden("this site is no holder of the namespace any more")
}

/// The manifests and overrides that the history and the bundles of an application have.
fn kept_revisions(catalog: &Catalog, app: &AppKey) -> Vec<(Vec<Value>, Vec<Override>)> {
    let bundles = catalog.read_all(&records::bundle_key(app, "").as_prefix());
    let mut all =
        Vec::from_iter((bundles.into_iter()).map(|(_, one, _)| (one.manifests, one.overrides)));
    if let Some((history, _)) = catalog.read(&records::history_key(app))
        && let Some((newest, _)) = catalog.read(&records::app_key(app))
    {
        all.extend(history.revisions.iter().filter_map(|one| {
            let manifests = history.manifests(one, newest.manifests())?;
            Some((manifests, one.overrides.clone()))
        }));
    }
    all
}

impl CatalogStore {
    /// Commits the next whole of an application. `change` makes it, and `write` commits it together
    /// with an object. Both run again if another holder was faster.
    pub(super) async fn with_whole<T, R, F: Future<Output = Result<(Revision, R), ApiError>>>(
        &self,
        (holding, app): (&Holding, &AppKey),
        change: impl Fn(&mut Whole, &Keys) -> Result<T, ApiError>,
        write: impl Fn(T, Operation) -> F,
    ) -> Result<R, ApiError> {
        let (catalog, deadline) = (&self.catalog, Instant::now() + PATIENCE);
        let _turn = holding.turn(app, deadline).await?;
        loop {
            let mut next = holding.next(catalog, app)?;
            let changed = change(
                &mut next.whole,
                next.held.keys.as_ref().ok_or_else(no_holder)?,
            )?;
            let (proposed, operation) = holding.sign(next);
            match write(changed, operation).await {
                Ok((revision, result)) => {
                    holding.committed(proposed, revision);
                    return Ok(result);
                }
                Err(error) if error.reason == OVERTAKEN && Instant::now() < deadline => {
                    let read = holding.catch_up(catalog, app).await;
                    read.map_err(|error| read_error(&error))?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads an object of a sealed namespace. What does not match its whole is reported.
    pub(crate) async fn find_signed(
        &self,
        holding: &Holding,
        (app, key): &(AppKey, String),
    ) -> Result<Found, ApiError> {
        let find = || holding.view(&self.catalog, app, |view| view.find(key));
        let mut found = find();
        if matches!(found, Found::Unsigned(_)) {
            let read = holding.catch_up(&self.catalog, app).await;
            read.map_err(|error| read_error(&error))?;
            found = find();
        }
        if matches!(found, Found::Unsigned(_)) {
            holding.report_object(key);
        }
        Ok(found)
    }

    /// Signs and writes an object whose values are sealed. A new one replaces what is not signed.
    /// `word` says that its user deletes data.
    pub(crate) async fn put_signed(
        &self,
        (holding, kind, writer): (&Holding, &Kind, Writer),
        mut object: Value,
        (mut replaces, word): (Option<Revision>, Option<String>),
    ) -> Result<Arc<Value>, ApiError> {
        let place = place(&kind.plural, &holding.namespace, &names(&object).1);
        let (catalog, (app, key), group) = (&self.catalog, &place, self.catalog.group_of(&place.0));
        if replaces.is_none()
            && let Found::Unsigned(Some(entry)) = self.find_signed(holding, &place).await?
        {
            replaces = Some(entry.modified);
            let old: Value = serde_json::from_slice(&entry.value).unwrap_or_default();
            let uid = json!(holding.view(catalog, app, |view| {
                (view.whole.uid).filter(|uid| !view.whole.deletes(&whole::of_application(*uid)))
            }));
            // The same application, so that its copies keep running. The word for a deleted one
            // must not count for this one.
            if kind.plural == APPLICATIONS && !uid.is_null() && old.view().uid() == uid {
                let generation = old.view().generation().unwrap_or(0);
                object["metadata"]["generation"] = generation.saturating_add(1).into();
                (object["metadata"]["uid"], object["status"]) = (uid, old["status"].clone());
                let history = || Some(catalog.read(&records::history_key(app))?.0);
                restricted::note_earlier(&old, &mut object, history);
            }
        }
        let change = |whole: &mut Whole, keys: &Keys| {
            let mut object = object.clone();
            if let Some(word) = &word {
                whole.delete(word.clone());
            }
            if !is_signed(&kind.plural) {
                return Ok(object);
            }
            if catalog.revision(group) >= holding.last_written(app) {
                let is_stored = |key: &str| catalog.get(group, key).is_some();
                (whole.objects)
                    .retain(|one, listed| listed.is_needed || one == key || is_stored(one));
            }
            let is_sent = bundle::is_sent(&object);
            let written = whole.write(keys, key, &mut object, is_sent);
            written.ok_or_else(|| ApiError::internal("the object cannot be signed"))?;
            whole.prune(|| kept_revisions(catalog, app));
            match whole.objects.len() > OBJECTS_MAX {
                true => Err(ApiError::forbidden(format!(
                    "a sealed namespace has at most {OBJECTS_MAX} objects with roles and Helm's releases: delete some"
                ))),
                false => Ok(object),
            }
        };
        let write = |object, whole| async move {
            let written = self.put_with((kind, writer), object, replaces, Some((group, whole)));
            let written = written.await?;
            Ok((Revision::from_number(revision_of(&written)), written))
        };
        self.with_whole((holding, app), change, write).await
    }
}

/// Reads the objects of a sealed namespace at a holder.
pub struct Reader<'a> {
    /// The catalog.
    pub catalog: &'a Catalog,
    /// The namespace.
    pub holding: &'a Holding,
    /// Whether it opens their values.
    pub opens: bool,
}

impl Reader<'_> {
    fn opened(&self, object: Value) -> Option<Value> {
        match self.opens {
            true => Some(self.holding.held().keys.as_ref()?.opened(object)),
            false => Some(object),
        }
    }

    /// An object that the catalog does not store: the implied account, or a manifest of a signed
    /// Application.
    fn unstored(&self, plural: &str, name: &str, application: Option<&str>) -> Option<Value> {
        let (catalog, namespace) = (self.catalog, &self.holding.namespace);
        let Some(application) = application else {
            let is_implied = (plural, name) == (account::PLURAL, DEFAULT_ACCOUNT);
            let (key, entry) = is_implied.then(|| account::entry(catalog, namespace))?;
            return super::object(&key, &entry);
        };
        let app = AppKey::new(namespace, application);
        let application = self.holding.view(catalog, &app, |view| view.application());
        derived::of(&self.opened(application?)?, plural, name)
    }

    /// An object of a list or a watch, as its users have written it at some time. `None` if they
    /// have not.
    pub fn shown(&self, plural: &str, object: &Value) -> Option<Value> {
        let (catalog, name) = (self.catalog, object.view().try_name()?);
        let (app, key) = place(plural, &self.holding.namespace, name);
        let view = self
            .holding
            .view(catalog, &app, |view| Arc::clone(&view.whole));
        if !is_signed(plural) {
            // `kubectl rollout undo` would make a user write the template.
            return match plain::kind_of_plural(plural) {
                Some(_) => self.opened(view.has_template_of(object).then(|| object.clone())?),
                None => Some(object.clone()),
            };
        }
        if whole::has_tag(object) {
            let held = self.holding.held();
            return self.opened(view.believe(held.keys.as_ref()?, &key, object.clone(), true)?);
        }
        let owner = object["metadata"]["ownerReferences"][0]["name"].as_str();
        let mut own = self.unstored(plural, name, owner)?;
        set_revision(&mut own, revision_of(object));
        Some(own)
    }
}

/// The store for one request.
#[derive(Clone)]
pub struct SealedStore {
    /// The store of all namespaces.
    pub inner: Arc<CatalogStore>,
    /// The namespace.
    pub holding: Arc<Holding>,
    /// What its user does.
    pub verb: Verb,
}

/// The requests that a sealed store tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// A server-side apply. It has the whole object, so it replaces one that cannot be verified.
    Apply,
    /// A deletion. One that is only in the catalog is not confirmed by a user.
    Delete,
    /// Any other request.
    Other,
}

impl SealedStore {
    fn place(&self, plural: &str, name: &str) -> (AppKey, String) {
        place(plural, &self.holding.namespace, name)
    }

    fn groups(&self, kind: &Kind, scope: Scope<'_>) -> Vec<GroupId> {
        match is_right(&kind.plural) {
            true => vec![self.inner.catalog.group_of(&self.place(ROLES, "").0)],
            false => self.inner.groups(kind, scope),
        }
    }

    /// What its user sees.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            catalog: &self.inner.catalog,
            holding: &self.holding,
            opens: true,
        }
    }

    async fn put(
        &self,
        kind: &Kind,
        object: Value,
        replaces: Option<Revision>,
    ) -> Result<Arc<Value>, ApiError> {
        let held = self.holding.held();
        let sealed = held
            .keys
            .as_ref()
            .ok_or_else(no_holder)?
            .sealed(object.clone());
        let sealed = sealed.ok_or_else(|| ApiError::internal("the object cannot be sealed"))?;
        let word = match kind.plural.as_str() {
            volumes::PLURAL if self.verb == Verb::Delete => volume_word(&object),
            APPLICATIONS if self.verb == Verb::Delete && !object.app_view().keeps_volumes() => {
                let uid = object.view().try_uid();
                uid.and_then(|uid| uid.parse().ok())
                    .map(whole::of_application)
            }
            plural if is_signed(plural) => None,
            plural => return Err(ApiError::forbidden(format!("{plural} cannot be written"))),
        };
        let writer = (&*self.holding, kind, Writer::Client);
        let written = self.inner.put_signed(writer, sealed, (replaces, word));
        let mut written = Arc::unwrap_or_clone(written.await?);
        whole::untag(&mut written);
        self.reader()
            .opened(written)
            .map(Arc::new)
            .ok_or_else(no_holder)
    }

    /// A Volume object. Its deletion counts only with a word, so it must be possible without one.
    fn volume(&self, name: &str, mut object: Value) -> Value {
        let (app, word) = (self.place(volumes::PLURAL, name).0, volume_word(&object));
        let is_said = |view: &krake_node_catalog::sealed::View<'_>| {
            word.iter().any(|it| view.whole.deletes(it))
        };
        if !self.holding.view(&self.inner.catalog, &app, is_said)
            && let Some(metadata) = object["metadata"].as_object_mut()
        {
            metadata.remove("deletionTimestamp");
        }
        object
    }
}

/// The word that deletes the volume of an object. Its user has named it, so the name must match.
fn volume_word(object: &Value) -> Option<String> {
    let spec = VolumeSpec::deserialize(&object["spec"]).ok()?;
    (object.view().name() == spec.name()).then(|| whole::of_volume(&spec))
}

#[async_trait]
impl Store for SealedStore {
    async fn get(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        freshness: Freshness,
    ) -> Result<Arc<Value>, ApiError> {
        let (inner, plural) = (&self.inner, kind.plural.as_str());
        let missing = || ApiError::not_found(&kind.group, plural, name);
        if !is_signed(plural) {
            let object = inner.get(kind, namespace, name, freshness).await?;
            let shown = self.reader().shown(plural, &object).ok_or_else(missing)?;
            return Ok(Arc::new(match plural {
                volumes::PLURAL => self.volume(name, shown),
                _ => shown,
            }));
        }
        let (place, namespace) = (self.place(plural, name), &self.holding.namespace);
        let group = inner.catalog.group_of(&place.0);
        inner.freshen(&[group], freshness).await?;
        let found = match inner.find_signed(&self.holding, &place).await? {
            Found::Signed(mut object) => {
                if plural == APPLICATIONS {
                    inner.overlay.add(plural, &mut object);
                }
                self.reader().opened(object)
            }
            // Its copies would keep running without it.
            Found::Unsigned(Some(_))
                if self.verb == Verb::Delete
                    && plural == APPLICATIONS
                    && self
                        .holding
                        .view(&inner.catalog, &place.0, |view| view.whole.uid.is_some()) =>
            {
                return Err(unverified(&place.1));
            }
            // Without a UID, it is removed from the catalog and from the whole.
            Found::Unsigned(_) if self.verb == Verb::Delete => {
                Some(json!({"apiVersion": kind.api_version(), "kind": kind.kind,
                    "metadata": {"name": name, "namespace": namespace}}))
            }
            Found::Unsigned(_) if self.verb == Verb::Apply => None,
            Found::Unsigned(_) => return Err(unverified(&place.1)),
            Found::Absent => {
                let origin = || derived::origin(&inner.catalog, kind, namespace, name);
                let origin = derived::has(kind).then(origin).flatten();
                self.reader().unstored(plural, name, origin.as_deref())
            }
        };
        found.map(Arc::new).ok_or_else(missing)
    }

    /// The objects are as the catalog has them: see [`Reader::shown`].
    async fn list(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        freshness: Freshness,
    ) -> Result<Listing, ApiError> {
        let groups = self.groups(kind, scope);
        let listing = self.inner.list_in(groups, (kind, scope), freshness).await?;
        if self.verb != Verb::Delete && scope.after.is_none() {
            self.inner
                .verify_list(&self.holding, &kind.plural, scope.name)
                .await?;
        }
        Ok(listing)
    }

    async fn list_as_of(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        revision: u64,
    ) -> Result<Listing, ApiError> {
        let groups = self.groups(kind, scope);
        self.inner
            .list_in_as_of(groups, (kind, scope), revision)
            .await
    }

    fn staleness(&self, kind: &Kind, scope: Scope<'_>) -> Option<Staleness> {
        Some(self.inner.staleness_of(&self.groups(kind, scope)))
    }

    async fn create(&self, kind: &Kind, object: Value) -> Result<Arc<Value>, ApiError> {
        let place = self.place(&kind.plural, &names(&object).1);
        if self.verb != Verb::Apply
            && is_signed(&kind.plural)
            && let Found::Unsigned(Some(_)) = self.inner.find_signed(&self.holding, &place).await?
        {
            return Err(unverified(&place.1));
        }
        self.put(kind, object, None).await
    }

    async fn update(
        &self,
        kind: &Kind,
        object: Value,
        expected: u64,
    ) -> Result<Arc<Value>, ApiError> {
        if account::is_implied(&object) {
            let store = |account| self.put(kind, account, None);
            return account::replace_implied(kind, object, store).await;
        }
        if object["metadata"]["uid"].is_null() {
            self.remove(kind, None, &names(&object).1, 0).await?;
            return Ok(Arc::new(object));
        }
        // Without the note, a user would sign what a site has assigned, or a member.
        let ((app, key), mut object) = (self.place(&kind.plural, &names(&object).1), object);
        let group = self.inner.catalog.group_of(&app);
        self.inner.restore_note(kind, group, &key, &mut object);
        let replaces = Some(Revision::from_number(expected));
        self.put(kind, object, replaces).await
    }

    async fn remove(
        &self,
        kind: &Kind,
        _: Option<&str>,
        name: &str,
        expected: u64,
    ) -> Result<u64, ApiError> {
        let (inner, (app, key)) = (&self.inner, &self.place(&kind.plural, name));
        let change = |whole: &mut Whole, _: &Keys| {
            whole.objects.remove(key);
            Ok(())
        };
        let write = |(), whole| async move {
            let removal = Operation::Delete {
                key: key.clone(),
                expect: match expected {
                    0 => Expect::Any,
                    _ => Expect::Revision(Revision::from_number(expected)),
                },
            };
            let group = inner.catalog.group_of(app);
            let command = removals::with_records(&inner.catalog, group, vec![removal, whole]);
            match inner.propose(group, name, command, true).await {
                Ok(revision) => Ok((revision, revision.number())),
                Err(ProposeError::Conflict { key: failed, .. }) if failed != *key => {
                    Err(overtaken())
                }
                Err(ProposeError::Conflict { .. }) => Err(modified(kind, name)),
                Err(error) => Err(write_error(&error)),
            }
        };
        inner.with_whole((&self.holding, app), change, write).await
    }

    fn events(&self, kind: &Kind, scope: Scope<'_>) -> &EventLog {
        self.inner.events_in(&self.groups(kind, scope))
    }
}

pub(super) fn overtaken() -> ApiError {
    let text = "another holder of its key writes at the same time; try again";
    ApiError::new(409, OVERTAKEN, text)
}
