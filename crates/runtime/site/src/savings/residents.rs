//! Describes an application of this site for its accounts.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use krake_model::decision::Trigger;
use krake_model::{AppKey, AppUid, Timestamp};
use krake_node_catalog::kinds::{spec_of, views};
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_placement::appraisal::allowed_places;
use krake_placement::decide::SiteState;
use krake_savings::{Resident, Run, Size};
use krake_spec::{Defaults, resolve};
use serde::Deserialize as _;
use serde_json::Value;

use super::stored::runs_prefix;

/// How far the clocks of two sites may differ, in milliseconds.
const CLOCKS_DIFFER_MS: i64 = 3_600_000;

/// A number that changes when applications may be allowed at other places than before.
pub(super) fn stamp_of(sites: &[SiteState]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for site in sites {
        (&site.target.backend, &*site.labels, site.kinds.len()).hash(&mut hasher);
        (site.gateway as u8, site.runs_nothing).hash(&mut hasher);
    }
    hasher.finish()
}

/// What describing needs to know.
pub(super) struct Surroundings<'a> {
    pub(super) federation: &'a Federation,
    pub(super) defaults: &'a Defaults,
    pub(super) sites: &'a [SiteState],
}

impl Surroundings<'_> {
    /// `None` if the catalog does not assign the application to this site. A site that was lost
    /// still has such copies for a moment, and they must not count as moves back.
    pub(super) fn describe(&self, uid: &AppUid, app: AppKey, size: Size) -> Option<Resident> {
        let (catalog, own) = (&self.federation.catalog, self.federation.own);
        let group = catalog.group_of(&app);
        let all = catalog.assignments(&app).ok()?;
        let (slot, copy) = (all.iter().filter(|(_, assigned, _)| assigned.uid == *uid))
            .find_map(|(slot, assigned, _)| Some((*slot, assigned.copy_at(own)?)))?;
        let object = self
            .federation
            .application(&app, |one| one.application().ok()?.cloned())?;
        // Only an application at several sites has records of its slots.
        let decision = match catalog.read(&records::slot_key(&app, slot)) {
            Some((record, _)) => record.decision,
            None => catalog
                .read(&records::placement_key(&app).view::<views::Placement>())
                .and_then(|(one, _)| one.status.decision),
        };
        let trigger = decision.map(|one| one.trigger);
        let earlier = catalog.list(group, &runs_prefix(&app));
        let created = Timestamp::deserialize(&object["metadata"]["creationTimestamp"]);
        let created = created.map_or(0, |created| created.as_millis() - CLOCKS_DIFFER_MS);
        let newest = (earlier.iter().rev())
            .filter_map(|(key, entry)| krake_node_catalog::catalog::parse::<Run>(key, entry))
            // Earlier applications of this name are older. The runs of its Jobs lie in between.
            .take_while(|run| run.from >= created)
            .find(|run| run.uid == *uid && run.slot == slot);
        Some(Resident {
            allowed: self.allowed(&object, &app, &copy.target.to_string()),
            first: newest.map(|run| run.first),
            failover: matches!(trigger, Some(Trigger::SiteLost | Trigger::SiteFailed)),
            waited: 0,
            slot,
            app,
            size,
        })
    }

    /// A Job of the application `uid` that is accounted by itself.
    pub(super) fn describe_job(
        &self,
        uid: &AppUid,
        app: AppKey,
        size: Size,
        waited: u64,
    ) -> Option<Resident> {
        Some(Resident {
            waited,
            ..self.describe(uid, app, size)?
        })
    }

    fn allowed(&self, object: &Value, app: &AppKey, here: &str) -> Option<Vec<String>> {
        let (spec, definitions) = (spec_of(object).0, self.federation.definitions());
        let (policy, needs, _) = resolve(&spec, &app.namespace, &definitions, self.defaults);
        allowed_places(&policy, &needs, self.sites, here)
    }
}
