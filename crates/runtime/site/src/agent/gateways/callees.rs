//! Keeps a new copy from starting before the Services that it calls in other namespaces exist.
//!
//! The site may have to create their namespace first. A pod could be ready before that, and the
//! cluster's DNS would remember that the name does not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_model::AppKey;
use krake_model::traffic::Mirrors;
use krake_traffic::gateway_name;

use super::Gateways;
use crate::agent::SiteBackend;

/// The longest that a copy waits. A Service that never comes must not stop a failover.
const WAIT_TIME: Duration = Duration::from_secs(15);
/// After this time, a copy that is still not there counts as another one.
const KEPT_TIME: Duration = Duration::from_secs(600);

/// The mirrors for other namespaces that a backend has, and the copies that wait for more.
#[derive(Debug, Default)]
pub(crate) struct Callees {
    written: BTreeSet<(String, String)>,
    waiting_since: BTreeMap<AppKey, Instant>,
}

impl Callees {
    /// The mirrors among these that will work once the backend has written them.
    pub(crate) fn among(mirrors: &Mirrors) -> BTreeSet<(String, String)> {
        let all = mirrors.iter();
        let complete = all.filter(|(_, one)| one.has_other_callers && one.is_complete());
        complete.map(|(name, _)| name.clone()).collect()
    }

    pub fn note(&mut self, written: BTreeSet<(String, String)>) {
        self.written = written;
    }

    fn holds_back(&mut self, app: &AppKey, awaited: &[(String, String)], now: Instant) -> bool {
        (self.waiting_since).retain(|_, since| now - *since < KEPT_TIME);
        if awaited.iter().all(|name| self.written.contains(name)) {
            self.waiting_since.remove(app);
            return false;
        }
        now - *self.waiting_since.entry(app.clone()).or_insert(now) < WAIT_TIME
    }
}

impl Gateways {
    /// Whether a copy that the backend does not have yet has to wait for a moment.
    pub(crate) fn awaits_callees(&self, backend: &SiteBackend, app: &AppKey) -> bool {
        let (federation, state) = (&self.context.federation, &backend.gateway);
        let Some(directory) = state.running().and_then(|_| federation.traffic.directory()) else {
            return false;
        };
        let own = gateway_name(&federation.site, &backend.name);
        let awaited = directory.awaited_mirrors(app, &own);
        (state.callees.lock()).holds_back(app, &awaited, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_waits_for_its_mirrors_but_not_for_ever() {
        let (mut callees, now) = (Callees::default(), Instant::now());
        let (app, db) = (AppKey::new("front", "web"), ("shop".into(), "db".into()));
        let awaited = [db];
        assert!(!callees.holds_back(&app, &[], now));
        assert!(callees.holds_back(&app, &awaited, now));
        assert!(!callees.holds_back(&app, &awaited, now + WAIT_TIME));
        assert!(callees.holds_back(&app, &awaited, now + KEPT_TIME));
        callees.note(awaited.clone().into());
        assert!(!callees.holds_back(&app, &awaited, now + KEPT_TIME));
    }
}
