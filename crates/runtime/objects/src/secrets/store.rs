//! The store of Secrets and Applications for one request. Its client sees values in the clear.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt as _, stream};
use krake_consensus::{Expect, Operation};
use krake_kube_api::selector::LabelSelector;
use krake_kube_api::store::{revision_of, set_revision};
use krake_kube_api::{ApiError, EventLog, Freshness, Kind, Listing, Scope, Staleness, Store};
use krake_model::{AppKey, GroupId, Revision, Viewed as _, plain};
use krake_node_catalog::catalog::PATIENCE;
use krake_node_catalog::records;
use krake_node_federation::federation::{Federation, key_owner};
use krake_seal::encryption::{has_encrypted, readable};
use krake_spec::residency::Residency;
use krake_workload::encrypted::Note;
use serde_json::Value;
use tokio::time::Instant;

use super::holder::{self, Done, Work};
use super::{constraints, recovery_key};
use crate::store::sealed::OVERTAKEN;
use crate::store::{CatalogStore, Writer, derived};

/// The bytes of objects from which they go to a holder in another request.
const BATCH_BYTES: usize = 1024 * 1024;
/// The most requests to holders that one list has under way.
const AT_ONCE: usize = 16;
/// How long a write of secret values waits for the newest constraints.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// The application whose key is for an Application or a Secret.
fn key_of(object: &Value) -> AppKey {
    let namespace = object.view().namespace();
    match (object["kind"] == "Secret", Note::of(object)) {
        (true, Some(note)) => AppKey::new(namespace, note.key),
        (true, None) => plain::app_of(namespace),
        (false, _) => key_owner(&object.app_view().key()),
    }
}

/// Decrypts objects in place. Returns the position of each that stays encrypted, with the reason.
pub async fn decrypt(federation: &Federation, objects: &mut [Value]) -> Vec<(usize, ApiError)> {
    let mut by_key = BTreeMap::<AppKey, Vec<(Vec<usize>, usize)>>::new();
    for (at, object) in objects.iter().enumerate() {
        // Values of a sealed namespace look the same, and have no keyring.
        let is_ours = || recovery_key(federation, object.view().namespace()).is_some();
        if has_encrypted(object) && is_ours() {
            let (batches, bytes) = (
                by_key.entry(key_of(object)).or_default(),
                object.to_string().len(),
            );
            match batches
                .last_mut()
                .filter(|(_, sum)| sum + bytes <= BATCH_BYTES)
            {
                Some((batch, sum)) => {
                    batch.push(at);
                    *sum += bytes;
                }
                None => batches.push((vec![at], bytes)),
            }
        }
    }
    let mut questions = Vec::new();
    for (app, batches) in by_key {
        for (batch, _) in batches {
            let work = Work::Decrypt(Vec::from_iter(batch.iter().map(|at| objects[*at].clone())));
            let app = app.clone();
            questions.push(async move { (batch, holder::ask(federation, &app, work).await) });
        }
    }
    let (mut answers, mut failed) = (
        stream::iter(questions).buffer_unordered(AT_ONCE),
        Vec::new(),
    );
    while let Some((batch, answer)) = answers.next().await {
        match answer {
            Ok(done) => {
                for (at, object) in batch.into_iter().zip(done.objects) {
                    objects[at] = derived::completed(object);
                }
            }
            Err(error) => failed.extend(batch.into_iter().map(|at| (at, error.clone()))),
        }
    }
    failed
}

/// An Application or a Secret as the catalog has to get it, with the revision of its keyring.
/// `None` if it can be stored as it is.
pub async fn encrypt(
    federation: &Federation,
    object: &Value,
) -> Result<Option<(Value, Revision)>, ApiError> {
    let (catalog, view) = (&federation.catalog, object.view());
    let values = match recovery_key(federation, view.namespace()) {
        Some(_) => readable(object),
        None => Vec::new(),
    };
    if values.is_empty() {
        return Ok(None);
    }
    let (app, is_secret) = (key_of(object), object["kind"] == "Secret");
    // Another node may have stored a constraint just now. Without a quorum, the write fails anyway.
    let groups = [GroupId::META, catalog.group_of(&app)];
    let _ = catalog.catch_up_within(&groups, CATCH_UP_TIME).await;
    let require = constraints(catalog, &app, (!is_secret).then_some(object));
    let plural = if is_secret { "secrets" } else { "applications" };
    let old = catalog.read(&records::object(plural, view.namespace(), view.name()));
    let old = old.map(|(old, _)| old).unwrap_or_default();
    // Values that are stored in the clear need no holder, so a constraint can always be corrected.
    let is_unchanged = || {
        let stored = readable(&old);
        values.iter().all(|part| stored.contains(part))
    };
    if !has_encrypted(&old) && (Residency::parse(&require).is_empty() || is_unchanged()) {
        return Ok(None);
    }
    let object = object.clone();
    let done = holder::ask(federation, &app, Work::Encrypt { object, require }).await;
    let Done { objects, keyring } = done?;
    let encrypted = objects.into_iter().next();
    let encrypted = encrypted.ok_or_else(|| ApiError::internal("a holder has returned nothing"))?;
    Ok(Some((encrypted, keyring)))
}

/// The store for one request.
pub struct SecretStore {
    /// The store with the encrypted values.
    pub inner: Arc<CatalogStore>,
    /// The federation.
    pub federation: Federation,
    /// Whether its client may read the values.
    pub decrypts: bool,
    /// The objects without whose values the request fails. All others may stay encrypted.
    pub needed: Option<LabelSelector>,
    /// Whether one has stayed encrypted.
    pub is_partial: AtomicBool,
}

impl SecretStore {
    /// Decrypts objects for the client.
    ///
    /// # Errors
    /// 503 if it needs values that no node can decrypt now.
    pub async fn open(&self, objects: &mut [Value]) -> Result<(), ApiError> {
        if !self.decrypts {
            return Ok(());
        }
        for (at, error) in decrypt(&self.federation, objects).await {
            // A client that waits for a deletion needs no values.
            let is_needed = |labels: &LabelSelector| {
                labels.matches(&objects[at]) && !objects[at].view().is_deleted()
            };
            if self.needed.as_ref().is_some_and(is_needed) {
                return Err(error);
            }
            self.is_partial.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn opened(&self, mut listing: Listing, scope: Scope<'_>) -> Result<Listing, ApiError> {
        let catalog = &self.federation.catalog;
        let prefix = scope.namespace.map_or(String::new(), |it| format!("{it}/"));
        let has_keys = |group| catalog.next_key(group, &format!("{}{prefix}", records::KEYS), None);
        if !self.decrypts
            || catalog
                .shard_groups()
                .into_iter()
                .find_map(has_keys)
                .is_none()
        {
            return Ok(listing);
        }
        let all = listing.items.iter().map(|item| item.value()).enumerate();
        let encrypted = all.filter(|(_, object)| has_encrypted(object));
        let encrypted = encrypted.map(|(at, object)| (at, Arc::unwrap_or_clone(object)));
        let (positions, mut objects): (Vec<usize>, Vec<Value>) = encrypted.unzip();
        self.open(&mut objects).await?;
        for (at, object) in positions.into_iter().zip(objects) {
            listing.items[at] = Arc::new(object).into();
        }
        Ok(listing)
    }

    async fn put(
        &self,
        kind: &Kind,
        mut object: Value,
        replaces: Option<Revision>,
    ) -> Result<Arc<Value>, ApiError> {
        let (writer, deadline) = ((kind, Writer::Client), Instant::now() + PATIENCE);
        loop {
            let Some((encrypted, keyring)) = encrypt(&self.federation, &object).await? else {
                return self.inner.put(writer, object, replaces).await;
            };
            // The key may be about to be deleted, or to be replaced because a site was excluded.
            let app = key_of(&object);
            let same_key = Operation::Check {
                key: records::keyring_key(&app).into(),
                expect: Expect::Revision(keyring),
            };
            let condition = Some((self.federation.catalog.group_of(&app), same_key));
            match self
                .inner
                .put_with(writer, encrypted, replaces, condition)
                .await
            {
                Err(error) if error.reason == OVERTAKEN && Instant::now() < deadline => {}
                Err(error) => return Err(error),
                Ok(written) => {
                    set_revision(&mut object, revision_of(&written));
                    if let Some(status) = written.get("status") {
                        object["status"] = status.clone();
                    }
                    return Ok(Arc::new(object));
                }
            }
        }
    }
}

#[async_trait]
impl Store for SecretStore {
    async fn get(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        freshness: Freshness,
    ) -> Result<Arc<Value>, ApiError> {
        let object = self.inner.get(kind, namespace, name, freshness).await?;
        if !has_encrypted(&object) {
            return Ok(object);
        }
        let mut objects = [Arc::unwrap_or_clone(object)];
        self.open(&mut objects).await?;
        match objects {
            [Value::Null] => Err(ApiError::not_found(&kind.group, &kind.plural, name)),
            [object] => Ok(Arc::new(object)),
        }
    }

    async fn list(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        freshness: Freshness,
    ) -> Result<Listing, ApiError> {
        let listing = self.inner.list(kind, scope, freshness).await?;
        self.opened(listing, scope).await
    }

    async fn list_as_of(
        &self,
        kind: &Kind,
        scope: Scope<'_>,
        revision: u64,
    ) -> Result<Listing, ApiError> {
        let listing = self.inner.list_as_of(kind, scope, revision).await?;
        self.opened(listing, scope).await
    }

    fn staleness(&self, kind: &Kind, scope: Scope<'_>) -> Option<Staleness> {
        self.inner.staleness(kind, scope)
    }

    async fn create(&self, kind: &Kind, object: Value) -> Result<Arc<Value>, ApiError> {
        self.put(kind, object, None).await
    }

    async fn update(
        &self,
        kind: &Kind,
        object: Value,
        expected: u64,
    ) -> Result<Arc<Value>, ApiError> {
        self.put(kind, object, Some(Revision::from_number(expected)))
            .await
    }

    async fn remove(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        expected: u64,
    ) -> Result<u64, ApiError> {
        self.inner.remove(kind, namespace, name, expected).await
    }

    fn events(&self, kind: &Kind, scope: Scope<'_>) -> &EventLog {
        self.inner.events(kind, scope)
    }
}
