//! Reads from the catalog what traffic has to know of an application.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::application::{CopyStatus, LastReady};
use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_model::several::Bundle;
use krake_model::{AppKey, AppUid, ApplicationSpec};
use krake_seal::whole::Whole;
use krake_traffic::{App, Duty, Located, Records, Version, doors, gateway_name, state_of};
use krake_workload::history::History;
use krake_workload::hosts;
use krake_workload::possible::{self, Content};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::federation::Federation;
use crate::kinds::spec_of;
use crate::records;
use crate::sealed::View;

/// What is read of every change of an application. Its spec is read only when it is new.
#[derive(Deserialize)]
struct AppChange {
    metadata: Metadata,
    #[serde(default)]
    status: Option<Status>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: AppUid,
    #[serde(default)]
    generation: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    copies: Vec<CopyStatus>,
    last_ready: Option<LastReady>,
}

/// The records of an application whose object is `json`.
struct Stored<'a> {
    federation: &'a Federation,
    key: &'a AppKey,
    json: &'a [u8],
    /// Its whole, in a sealed namespace.
    whole: Option<&'a Whole>,
    spec: OnceCell<ApplicationSpec>,
    history: OnceCell<Option<History>>,
}

impl Stored<'_> {
    fn record<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let catalog = &self.federation.catalog;
        Some(catalog.read(catalog.group_of(self.key), key)?.0)
    }
}

impl Records for Stored<'_> {
    fn spec(&self) -> &ApplicationSpec {
        let read = || spec_of(&serde_json::from_slice(self.json).unwrap_or_default()).0;
        self.spec.get_or_init(read)
    }

    fn history(&self) -> Option<&History> {
        let read = || {
            let history = self.record(&records::history_key(self.key))?;
            Some(match self.whole {
                Some(whole) => whole.believe_history(history, &self.spec().source.manifests),
                None => history,
            })
        };
        self.history.get_or_init(read).as_ref()
    }

    fn bundle(&self, digest: &str) -> Option<Bundle> {
        let bundle: Bundle = self.record(&(records::bundles_prefix(self.key) + digest))?;
        let is_signed = |whole: &Whole| whole.has_revision(&bundle.manifests, &bundle.overrides);
        self.whole.is_none_or(is_signed).then_some(bundle)
    }

    fn labels(&self, target: &Target) -> BTreeMap<String, String> {
        self.federation.labels_at(target)
    }
}

/// Reads an application. `known` is what the last call has returned.
pub(super) fn read(federation: &Federation, key: &AppKey, known: Option<&App>) -> Option<App> {
    let (catalog, group) = (&federation.catalog, federation.catalog.group_of(key));
    let (AppChange { metadata, status }, entry) = catalog.read(group, &records::app_key(key))?;
    let (mut json, mut whole) = (entry.value.clone(), None);
    if let Some(holding) = federation.seals.get(&key.namespace) {
        let read = |view: &View<'_>| Some((view.application()?, Arc::clone(&view.whole)));
        let signed = holding.view(catalog, key, read);
        let is_same = |(one, _): &(Value, _)| one["metadata"]["uid"] == metadata.uid.to_string();
        let Some(signed) = signed.filter(is_same) else {
            return known.cloned();
        };
        (json, whole) = (records::write(&signed.0), Some(signed.1));
    }
    let stored = Stored {
        federation,
        key,
        json: &json,
        whole: whole.as_deref(),
        spec: OnceCell::new(),
        history: OnceCell::new(),
    };
    let mut app = match known
        .filter(|known| (known.uid, known.generation) == (metadata.uid, metadata.generation))
    {
        Some(known) => known.clone(),
        None => {
            let (spec, history) = (stored.spec(), stored.history());
            let added = history.map(|history| history.services_added(&spec.source.manifests));
            App::new(
                (key, metadata.uid, metadata.generation),
                // `creationTimestamp` does not tell two applications of one second apart.
                (entry.created.timestamp(), added.unwrap_or_default()),
                spec,
                &federation.definitions(),
            )
        }
    };
    let (status, mut copies) = (status.unwrap_or_default(), Vec::new());
    let ready = status.last_ready.as_ref().map(|last| &*last.revision);
    app.ruled_earlier.clear();
    app.doors.clear();
    if metadata.generation > 1 && ready.is_some() {
        let object = serde_json::from_slice(&json).unwrap_or_default();
        for one in possible::earlier(&object, || stored.history().cloned()) {
            let content = Content::new(&one.manifests, &one.overrides);
            app.ruled_earlier.extend(hosts::anywhere(&content));
        }
    }
    // The status follows the assignment with a delay, in which new pods need their neighbours.
    for (slot, assigned, _) in catalog.assignments(key).unwrap_or_default() {
        app.doors.extend(doors::of(&assigned.transfers));
        let phase = Phase::of(&assigned);
        for copy in &assigned.copies {
            let duty = Duty::of(&phase, copy);
            let (site, backend) = (&copy.target.site, &copy.target.backend);
            let mut shown = status.copies.iter();
            let shown = shown.find(|shown| (&shown.site, &shown.backend) == (site, backend));
            copies.push(Located {
                gateway: gateway_name(site, backend),
                duty,
                slot,
                state: state_of(&phase, copy, shown),
                version: Version::of(&assigned, &copy.target, duty, ready),
            });
        }
    }
    Some(app.with_copies(&copies, |version| {
        version.offering(&stored, &key.namespace, &federation.definitions())
    }))
}
