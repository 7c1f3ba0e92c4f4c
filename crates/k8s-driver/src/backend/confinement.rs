//! Closes, opens and suspends the site's namespaces, as the [`Tenancy`] says.

mod admission;
mod enforcement;
mod policies;
mod surroundings;
mod suspension;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _};
use krake_driver::{BackendError, Closing, Code, Tenancy};
use krake_model::keys::{EARLIER_LEVEL, OFFER_TO};
use krake_model::{Timestamp, Viewed as _};
use kube::ResourceExt as _;
use kube::api::DynamicObject;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use self::surroundings::Surroundings;
use super::adoption::adopted;
use super::projects::created_for;
use super::release::merge;
use super::roles::NAMED_MAX;
use super::{AT_ONCE, Inner, KubernetesBackend, PodSecurity};
use crate::cache::Noticed;
use crate::egress::Allowance;
use crate::ledger::POD_SECURITY_LABEL;

/// How often the namespaces are read from the cluster.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// What a namespace of the cluster should be like.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Desired {
    /// `None` if it is open.
    allowance: Option<Allowance>,
    pod_security: Option<PodSecurity>,
    is_suspended: bool,
}

/// A namespace of the cluster that the site uses.
#[derive(Debug, Default)]
struct Place {
    /// The federation's namespace.
    of: String,
    adopted_at: Option<Timestamp>,
    /// Whether its objects have changed since it was made as desired.
    is_stale: AtomicBool,
    /// What it was last made like. The lock is held while it is changed.
    made: tokio::sync::Mutex<Option<Desired>>,
    problem: Mutex<Option<String>>,
}

pub(super) struct Confinement {
    pub(super) tenancy: Mutex<Arc<Tenancy>>,
    places: Mutex<BTreeMap<String, Arc<Place>>>,
    surveyed_at: Mutex<Option<Instant>>,
    surroundings: tokio::sync::Mutex<Surroundings>,
    enforcement: enforcement::Trials,
    /// Starts the watch of NetworkPolicies.
    watching: Once,
    /// Whether any Service here is offered to another namespace.
    has_offers: AtomicBool,
    pub(super) changed: Arc<Notify>,
}

impl Default for Confinement {
    fn default() -> Self {
        Self {
            tenancy: Mutex::default(),
            places: Mutex::default(),
            surveyed_at: Mutex::default(),
            surroundings: tokio::sync::Mutex::default(),
            enforcement: enforcement::Trials::default(),
            watching: Once::new(),
            has_offers: AtomicBool::new(false),
            changed: Arc::default(),
        }
    }
}

impl Confinement {
    /// Has a namespace looked at again, or all of them.
    fn doubt(&self, name: Option<&str>) {
        let places = self.places.lock();
        let doubted = match name {
            Some(name) => Vec::from_iter(places.get(name)),
            None => places.values().collect(),
        };
        for place in doubted {
            place.is_stale.store(true, Ordering::Relaxed);
            self.changed.notify_one();
        }
    }

    /// Follows the changes of applied objects.
    pub(super) fn note(&self, noticed: &Noticed) {
        let is_offer =
            noticed.value.view().has(OFFER_TO) || self.has_offers.load(Ordering::Relaxed);
        if is_offer && noticed.object.kind == "Service" {
            self.changed.notify_one();
        }
        let (tenancy, name) = (self.tenancy(), &noticed.namespace);
        let is_suspended = |place: &Arc<Place>| tenancy.suspended.contains(&place.of);
        if self.places.lock().get(name).is_some_and(is_suspended) {
            self.doubt(Some(name));
        }
    }

    pub(super) fn tenancy(&self) -> Arc<Tenancy> {
        Arc::clone(&self.tenancy.lock())
    }

    /// Whether the federation's namespace `of` is closed in the cluster's namespace `place`.
    pub(super) fn is_closed(&self, of: &str, place: &str) -> bool {
        let adopted_at = self.places.lock().get(place).and_then(|it| it.adopted_at);
        self.tenancy().is_closed(of, adopted_at)
    }

    /// The level that the label of a namespace in the federation asks for.
    pub(super) fn pod_security(&self, of: &str) -> Option<PodSecurity> {
        PodSecurity::read(self.tenancy().pod_security.get(of)?)
    }

    /// Notes a namespace of the cluster. `None` for `found` means that it was just created.
    pub(super) fn note_place(&self, name: &str, of: &str, found: Option<&DynamicObject>) {
        let place = Place {
            of: of.to_owned(),
            adopted_at: found.and_then(adopted).map(|note| note.at),
            made: found.is_none().then(Desired::default).into(),
            ..Place::default()
        };
        let mut places = self.places.lock();
        let is_same = |known: &Arc<Place>| (&*known.of, known.adopted_at) == (of, place.adopted_at);
        if found.is_none() || !places.get(name).is_some_and(is_same) {
            places.insert(name.to_owned(), Arc::new(place));
        }
    }

    pub(super) fn forget_place(&self, name: &str) {
        self.places.lock().remove(name);
    }

    /// What keeps namespaces from being as they should.
    pub(super) fn problems(&self) -> Vec<String> {
        let places = self.places.lock();
        let problems = places.iter().filter_map(|(name, place)| {
            Some(format!(
                "namespace `{name}`: {}",
                place.problem.lock().as_ref()?
            ))
        });
        problems.take(NAMED_MAX).collect()
    }
}

impl Inner {
    /// What the pods of the federation's namespace `of` may reach in `place`, if it is closed.
    async fn allowance(&self, of: &str, place: &str) -> Result<Option<Allowance>, BackendError> {
        if !self.confinement.is_closed(of, place) {
            return Ok(None);
        }
        let mut surroundings = self.confinement.surroundings.lock().await;
        surroundings.allowance(self, of, place).await.map(Some)
    }

    /// Makes a namespace that was noted as it should be, unless it is known to be so.
    pub(super) async fn settle_place(&self, name: &str) -> Result<(), BackendError> {
        let Some(place) = self.confinement.places.lock().get(name).cloned() else {
            return Ok(());
        };
        let mut made = place.made.lock().await;
        let desired = Desired {
            allowance: self.allowance(&place.of, name).await?,
            pod_security: self.confinement.pod_security(&place.of),
            is_suspended: self.confinement.tenancy().suspended.contains(&place.of),
        };
        let is_stale = place.is_stale.swap(false, Ordering::Relaxed);
        let is_released = !self.confinement.places.lock().contains_key(name);
        if is_released || !is_stale && made.as_ref() == Some(&desired) {
            return Ok(());
        }
        let before = made.take();
        let outcome = async {
            if desired.is_suspended {
                self.suspend(name).await?;
            } else if before.as_ref().is_none_or(|before| before.is_suspended) {
                self.end_suspension(name).await?;
            }
            if before.as_ref().map(|it| it.pod_security) != Some(desired.pod_security) {
                self.raise_pod_security(name, &place.of, desired.pod_security)
                    .await?;
            }
            let was_open = before.is_some_and(|before| before.allowance.is_none());
            match &desired.allowance {
                None if was_open => Ok(None),
                allowance => self.write_policies(name, allowance.as_ref()).await,
            }
        };
        let outcome = outcome.await;
        *place.problem.lock() = match &outcome {
            Err(error) if error.code.is_temporary() => None,
            Err(error) => Some(format!("it cannot be confined: {error}")),
            Ok(problem) => problem.clone(),
        };
        *made = outcome.is_ok().then_some(desired);
        outcome.map(drop)
    }

    /// Follows a NetworkPolicy that was just applied, before the pods that it is meant for start.
    pub(super) async fn settle_after_policy(&self, name: &str) -> Result<(), BackendError> {
        self.confinement.doubt(Some(name));
        self.settle_place(name).await
    }

    /// Removes all that confines a namespace, which is no longer the federation's.
    pub(super) async fn unconfine(&self, name: &str) -> Result<(), BackendError> {
        let place = self
            .confinement
            .places
            .lock()
            .remove(name)
            .unwrap_or_default();
        let _turn = place.made.lock().await;
        self.end_suspension(name).await?;
        self.write_policies(name, None).await.map(drop)
    }

    /// Raises the Pod Security level of a namespace to `wish`, or restores the earlier one.
    async fn raise_pod_security(
        &self,
        name: &str,
        of: &str,
        wish: Option<PodSecurity>,
    ) -> Result<(), BackendError> {
        let Some(found) = self.read_namespace(name).await? else {
            return Ok(());
        };
        let (now, earlier) = (
            found.labels().get(POD_SECURITY_LABEL).map(String::as_str),
            found.annotations().get(EARLIER_LEVEL).map(String::as_str),
        );
        let base = earlier.or(now).filter(|level| !level.is_empty());
        let own = base
            .and_then(PodSecurity::read)
            .unwrap_or(PodSecurity::Privileged);
        let (level, note) = match wish.filter(|wish| *wish > own) {
            Some(wish) if now == Some(wish.name()) => return Ok(()),
            Some(wish) => (Some(wish.name()), Some(base.unwrap_or_default())),
            None if earlier.is_none() => return Ok(()),
            None => (base, None),
        };
        if note.is_none() && own == self.config.pod_security && adopted(&found).is_none() {
            // The label belongs to the driver again, and follows later changes of `pod_security`.
            self.label_namespace(name, of, Some(&found), true).await?;
        }
        let patch = json!({"metadata": {"labels": {POD_SECURITY_LABEL: level},
            "annotations": {EARLIER_LEVEL: note}}});
        merge(&self.core("Namespace", None).await?, name, &patch).await
    }

    /// Reads which namespaces the site has.
    async fn survey(&self) -> Result<(), BackendError> {
        let confinement = &self.confinement;
        let mut gone = BTreeSet::from_iter(confinement.places.lock().keys().cloned());
        let begun = Instant::now();
        for found in self.own_namespaces().await? {
            let name = found.name_any();
            let is_used = self.is_own(Some(found.labels())) || self.used.lock().contains(&name);
            if let Some(of) = created_for(&found)
                && is_used
                && found.metadata.deletion_timestamp.is_none()
            {
                confinement.note_place(&name, of, Some(&found));
                gone.remove(&name);
            }
        }
        for name in gone {
            self.namespaces.lock().remove(&name);
            confinement.forget_place(&name);
        }
        *confinement.surveyed_at.lock() = Some(begun);
        Ok(())
    }

    /// See [`krake_driver::Backend::confine`].
    pub(super) async fn confine(self: &Arc<Self>) -> Result<(), BackendError> {
        self.load().await?;
        let (confinement, tenancy) = (&self.confinement, self.confinement.tenancy());
        let surveyed_at = *confinement.surveyed_at.lock();
        if surveyed_at.is_none_or(|at| at.elapsed() > SURVEY_INTERVAL) {
            self.survey().await?;
        }
        confinement.surroundings.lock().await.forget_allowances();
        let places = confinement.places.lock().clone();
        if tenancy.closes && !places.is_empty() {
            self.watch_policies().await?;
        }
        for (name, place) in &places {
            // Without the right to write a quota, an operator's controller may start pods again.
            let is_suspended = tenancy.suspended.contains(&place.of);
            if is_suspended && self.has_pods_in(name) {
                place.is_stale.store(true, Ordering::Relaxed);
            }
        }
        let calls: Vec<BoxFuture<'_, _>> =
            (places.keys().map(|name| self.settle_place(name).boxed())).collect();
        let outcomes: Vec<_> = stream::iter(calls)
            .buffer_unordered(AT_ONCE)
            .collect()
            .await;
        let removed = self.remove_taken_routes(&tenancy).await;
        outcomes.into_iter().chain([removed]).collect()
    }
}

impl KubernetesBackend {
    /// See [`krake_driver::Backend::closing`].
    pub(super) async fn what_closing_changes(&self) -> Result<Closing, BackendError> {
        let inner = self.inner();
        inner.load().await?;
        inner.survey().await?;
        let (tenancy, places) = (
            inner.confinement.tenancy(),
            inner.confinement.places.lock().clone(),
        );
        let open = places
            .values()
            .filter(|it| !tenancy.is_closed(&it.of, it.adopted_at));
        let mut closing = Closing {
            open: open.map(|place| place.of.clone()).collect(),
            tightens_rights: self.rights.has_default_level && !tenancy.is_strict,
            effects: Vec::new(),
        };
        let strict = self.rights.under(true, true);
        let ledgers = Vec::from_iter(inner.known.lock().values().map(|it| it.ledger.clone()));
        for ledger in ledgers {
            let (app, roles) = (&ledger.app, inner.cached_roles(&ledger));
            let now = self.rights_in(&inner, &app.namespace, &ledger.namespace);
            let now = now.refusals(&roles, &[]);
            let refusals = strict.refusals(&roles, &[]).into_iter();
            let new = refusals.filter(|(object, _)| !now.contains_key(object));
            closing.effects.extend(
                new.map(|(_, why)| format!("{app}: {why}. It stays, but is not written again")),
            );
            if closing.open.contains(&app.namespace) {
                closing.effects.extend(inner.effects_on(&ledger));
            }
        }
        Ok(closing)
    }
}

/// An answer about something that the cluster lacks, or does not show to the node, counts as empty.
fn if_shown<T: Default>(answer: Result<T, BackendError>) -> Result<T, BackendError> {
    match answer {
        Err(error) if matches!(error.code, Code::Forbidden | Code::Unsupported) => Ok(T::default()),
        answer => answer,
    }
}
