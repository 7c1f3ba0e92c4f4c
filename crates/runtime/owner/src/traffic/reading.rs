//! Reads from the catalog what traffic has to know of an application.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use krake_model::decision::Target;
use krake_model::phase::Phase;
use krake_model::several::Bundle;
use krake_model::{AppKey, ApplicationSpec, Viewed as _};
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::sealed::Verified;
use krake_node_federation::federation::Federation;
use krake_traffic::{App, Duty, Located, Records, Tenants, Version, doors, gateway_name, state_of};
use krake_workload::history::History;
use krake_workload::hosts;
use krake_workload::possible::{self, Content};
use serde_json::Value;

/// The records of an application. Its spec is read only when it is needed.
struct Stored<'a> {
    federation: &'a Federation,
    verified: &'a Verified<'a>,
    spec: OnceCell<ApplicationSpec>,
    history: OnceCell<Option<History>>,
}

impl Stored<'_> {
    fn object(&self) -> &Value {
        let found = self.verified.application();
        found.ok().flatten().unwrap_or(&Value::Null)
    }
}

impl Records for Stored<'_> {
    fn spec(&self) -> &ApplicationSpec {
        self.spec.get_or_init(|| spec_of(self.object()).0)
    }

    fn history(&self) -> Option<&History> {
        let read = || self.verified.history().ok()?;
        self.history.get_or_init(read).as_ref()
    }

    fn bundle(&self, digest: &str) -> Option<Bundle> {
        self.verified.bundle(digest).ok()?
    }

    fn labels(&self, target: &Target) -> BTreeMap<String, String> {
        self.federation.labels_at(target)
    }
}

/// Reads an application. `known` is what the last call has returned.
pub(super) fn read(
    (federation, tenants): (&Federation, &Tenants),
    key: &AppKey,
    verified: &Verified<'_>,
    known: Option<&App>,
) -> Option<App> {
    let (outline, entry) = verified.outline()?;
    let (uid, generation) = (
        outline.view().uid().parse::<krake_model::AppUid>().ok()?,
        outline.view().generation().unwrap_or(0),
    );
    let shown = Vec::from_iter(outline.app_view().copies().filter_map(|copy| copy.whole()));
    let last_ready = outline.app_view().last_ready().unwrap_or_default();
    let stored = Stored {
        federation,
        verified,
        spec: OnceCell::new(),
        history: OnceCell::new(),
    };
    if verified.seal.is_some() && stored.object().view().uid() != uid.to_string() {
        return known.cloned();
    }
    let mut app = match known.filter(|known| (known.uid, known.generation) == (uid, generation)) {
        Some(known) => known.clone(),
        None => {
            let (spec, history) = (stored.spec(), stored.history());
            let added = history.map(|history| history.services_added(&spec.source.manifests));
            App::new(
                (key, uid, generation),
                // `creationTimestamp` does not tell two applications of one second apart.
                (entry.created.timestamp(), added.unwrap_or_default()),
                spec,
                (&federation.definitions(), tenants),
            )
        }
    };
    let mut copies = Vec::new();
    let ready = last_ready.as_ref().map(|last| &*last.revision);
    app.ruled_earlier.clear();
    app.doors.clear();
    if generation > 1 && ready.is_some() {
        for one in possible::earlier(stored.object(), || stored.history().cloned()) {
            let content = Content::new(&one.manifests, &one.overrides);
            app.ruled_earlier.extend(hosts::anywhere(&content));
        }
    }
    // The status follows the assignment with a delay, in which new pods need their neighbours.
    for (slot, assigned, _) in federation.catalog.assignments(key).unwrap_or_default() {
        app.doors.extend(doors::of(&assigned.transfers));
        let phase = Phase::of(&assigned);
        for copy in &assigned.copies {
            let duty = Duty::of(&phase, copy);
            let (site, backend) = (&copy.target.site, &copy.target.backend);
            let mut shown = shown.iter();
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
