//! The one way in which agent, composer and traffic read an application.

use std::cell::OnceCell;

use krake_consensus::{Entry, ReadError};
use krake_kube_api::store::set_revision;
use krake_model::several::Bundle;
use krake_model::{AppKey, Viewed as _};
use krake_workload::history::History;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Found, Seals, View};
use crate::catalog::{Catalog, parse};
use crate::records::{self, Key};

/// Why a record must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It is damaged, or a later version has written it.
    #[error("{0}")]
    Unreadable(String),
    /// The signed index does not list it.
    #[error("no user of the sealed namespace has signed this version")]
    Unsigned,
    /// This site has no keys to verify it.
    #[error("the namespace is sealed, and this site is no holder")]
    NoHolder,
}

/// The records of an application. If this node holds its namespace, they are only those that the
/// namespace's users have signed. `Ok(None)` means that a record does not exist.
pub struct Verified<'a> {
    /// Its signed index, if this node holds its namespace.
    pub seal: Option<&'a View<'a>>,
    catalog: &'a Catalog,
    app: &'a AppKey,
    /// Read at its first use, because the order of reads matters to the agent.
    entry: OnceCell<Option<Entry>>,
    application: OnceCell<Result<Option<Value>, Refusal>>,
}

impl Seals {
    /// Reads an application. `read` runs again if its signed index changes meanwhile.
    pub fn read<T>(&self, catalog: &Catalog, app: &AppKey, read: impl Fn(&Verified<'_>) -> T) -> T {
        let with = |seal: Option<&View<'_>>| {
            let (entry, application) = Default::default();
            read(&Verified {
                seal,
                catalog,
                app,
                entry,
                application,
            })
        };
        match self.get(&app.namespace) {
            Some(holding) => holding.view(catalog, app, |view| with(Some(view))),
            None => with(None),
        }
    }

    /// Waits for the newest records of an application. A refusal after that is not caused by a
    /// replica that lags.
    pub async fn catch_up(&self, catalog: &Catalog, app: &AppKey) -> Result<(), ReadError> {
        match self.get(&app.namespace) {
            Some(holding) => holding.catch_up(catalog, app).await,
            None => catalog.catch_up(&[catalog.group_of(app)]).await,
        }
    }
}

impl Verified<'_> {
    fn entry(&self) -> Option<&Entry> {
        let read = || self.catalog.entry(&records::app_key(self.app));
        self.entry.get_or_init(read).as_ref()
    }

    /// The Application object.
    pub fn application(&self) -> Result<Option<&Value>, Refusal> {
        let read = || self.verify(&records::app_key(self.app), self.entry());
        let found = self.application.get_or_init(read).as_ref();
        found.map(Option::as_ref).map_err(Clone::clone)
    }

    /// The metadata and the status of that object, which no user signs. This skips its spec.
    pub fn outline(&self) -> Option<(Value, &Entry)> {
        #[derive(serde::Deserialize)]
        struct Outline {
            metadata: Value,
            #[serde(default)]
            status: Value,
        }
        let entry = self.entry()?;
        let Outline { metadata, status } = parse(&records::app_key(self.app), entry)?;
        Some((
            Value::from_iter([("metadata", metadata), ("status", status)]),
            entry,
        ))
    }

    /// A plain object that the application runs.
    pub fn object(&self, key: &Key<Value>) -> Result<Option<Value>, Refusal> {
        self.verify(key, self.catalog.entry(key).as_ref())
    }

    fn verify(&self, key: &str, entry: Option<&Entry>) -> Result<Option<Value>, Refusal> {
        let read = |entry: &Entry| {
            let object = records::read(key, &entry.value);
            let mut object = object.map_err(|error| Refusal::Unreadable(error.to_string()))?;
            set_revision(&mut object, entry.modified.number());
            Ok(object)
        };
        let unverified = || entry.map(read).transpose();
        let Some(view) = self.seal else {
            return unverified();
        };
        match view.find(key) {
            Found::Signed(object) => Ok(Some(object)),
            Found::Absent => Ok(None),
            Found::Unsigned(_) if view.held.keys.is_none() => {
                unverified().and(Err(Refusal::NoHolder))
            }
            Found::Unsigned(_) => unverified().and(Err(Refusal::Unsigned)),
        }
    }

    /// The earlier revisions, without those that are not signed.
    pub fn history(&self) -> Result<Option<History>, Refusal> {
        match (self.find(&records::history_key(self.app))?, self.seal) {
            (Some(history), Some(view)) => {
                let newest = self.application()?.map_or(&[][..], |app| app.manifests());
                Ok(Some(view.whole.believe_history(history, newest)))
            }
            (history, _) => Ok(history),
        }
    }

    /// The bundle with this digest.
    pub fn bundle(&self, digest: &str) -> Result<Option<Bundle>, Refusal> {
        match (
            self.find(&records::bundle_key(self.app, digest))?,
            self.seal,
        ) {
            (Some(one), Some(view)) if !view.whole.has_revision(&one.manifests, &one.overrides) => {
                Err(Refusal::Unsigned)
            }
            (bundle, _) => Ok(bundle),
        }
    }

    fn find<T: DeserializeOwned>(&self, key: &Key<T>) -> Result<Option<T>, Refusal> {
        let found = self.catalog.find(key).map_err(Refusal::Unreadable)?;
        Ok(found.map(|(record, _)| record))
    }
}
