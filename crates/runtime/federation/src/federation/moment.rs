//! The federation at one moment: the [`World`] in which the owner decides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_gossip::{Opinions, Seen, View};
use krake_model::decision::Target;
use krake_model::{NodeId, Steady, Timestamp};
use krake_node_catalog::clock::{now, steady_now};
use krake_node_catalog::records::NO_REPLICA;
use krake_owner::restart::RESTART_TIME;
use krake_owner::world::{Liveness, World};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_spec::definitions::Definitions;

use super::committed::Committed;
use super::sites::site_states;
use super::{Federation, liveness};

/// The federation at one moment.
#[derive(Debug, Clone)]
pub struct Moment {
    scene: Arc<Scene>,
    committed: Arc<Committed>,
    opinions: Opinions,
    decided_by: String,
    now: Timestamp,
    steady: Steady,
}

/// What the newest reports say. Hundreds of applications may be looked at in a second, so it is
/// computed once for all of them.
#[derive(Debug)]
pub struct Scene {
    sites: Vec<SiteState>,
    geography: Geography,
    /// How often each node has started, and the number of its newest report.
    reports: BTreeMap<NodeId, (u64, u64)>,
    /// How long the backends of each node have been silent, in milliseconds.
    silences: BTreeMap<NodeId, BTreeMap<String, u64>>,
    committed: Arc<Committed>,
    at: Instant,
}

impl Scene {
    /// How long the ages of reports in it are good enough.
    const LASTS: Duration = Duration::from_millis(250);

    fn holds(&self, committed: &Arc<Committed>, view: &View, at: Instant) -> bool {
        let newest = view
            .iter()
            .map(|(node, seen)| (*node, seen.report.freshness()));
        at.saturating_duration_since(self.at) < Self::LASTS
            && Arc::ptr_eq(&self.committed, committed)
            && self
                .reports
                .iter()
                .map(|(node, report)| (*node, *report))
                .eq(newest)
    }
}

impl Moment {
    /// Replaces the time, for several decisions on the same view.
    #[must_use]
    pub const fn at(mut self, now: Timestamp) -> Self {
        self.now = now;
        self
    }
}

impl World for Moment {
    fn sites(&self) -> &[SiteState] {
        &self.scene.sites
    }

    fn liveness(&self, node: &NodeId, detect_after: Duration) -> Liveness {
        liveness(&self.opinions, node, detect_after)
    }

    fn is_restarting(&self, node: &NodeId) -> bool {
        let stopped = self.committed.stopped.get(node);
        stopped.is_some_and(|stopped| self.boot(node) <= *stopped)
    }

    fn lost_after(&self, target: &Target) -> Duration {
        let mut sites = self.committed.sites.iter();
        let site = sites.find(|site| site.node == target.node);
        let told = site.and_then(|site| site.lost_after.get(&target.backend));
        told.copied().unwrap_or_default()
    }

    fn silence(&self, target: &Target) -> Duration {
        let silences = self.scene.silences.get(&target.node);
        let told = silences.and_then(|silences| silences.get(&target.backend));
        Duration::from_millis(told.copied().unwrap_or_default())
    }

    fn has_left(&self, node: &NodeId) -> bool {
        self.committed.departed.contains(node)
    }

    fn isolated(&self) -> bool {
        self.opinions.is_isolated()
    }

    fn awaits_members(&self) -> bool {
        let mut replicas = self.committed.replicas.values();
        replicas.any(|replica| *replica == NO_REPLICA)
    }

    fn exchanges(&self) -> bool {
        self.committed.exchanges()
    }

    fn boot(&self, node: &NodeId) -> u64 {
        let report = self.scene.reports.get(node);
        report.map(|(boot, _)| *boot).unwrap_or_default()
    }

    fn definitions(&self) -> &Arc<Definitions> {
        &self.committed.definitions
    }

    fn geography(&self) -> &Geography {
        &self.scene.geography
    }

    fn decided_by(&self) -> &str {
        &self.decided_by
    }

    fn now(&self) -> Timestamp {
        self.now
    }

    fn steady(&self) -> Steady {
        self.steady
    }
}

impl Federation {
    /// Whether a node has announced a restart, and its time for that is not over.
    pub fn awaits_restart(&self, node: &NodeId) -> bool {
        let moment = self.moment();
        let silence = moment.opinions.silence.get(node);
        moment.is_restarting(node) && silence.is_some_and(|silence| *silence < RESTART_TIME)
    }

    /// The federation as this node sees it now.
    pub fn moment(&self) -> Moment {
        let committed = self.committed();
        Moment {
            scene: self.scene(&committed),
            committed,
            opinions: self.opinions(),
            decided_by: self.site.to_string(),
            now: now(),
            steady: steady_now(),
        }
    }

    fn scene(&self, committed: &Arc<Committed>) -> Arc<Scene> {
        let at = Instant::now();
        // Borrowed for this function only. Borrowing it again, as `opinions` does, would wait for a
        // writer that waits for this borrow.
        let view = self.network.view();
        let view = view.borrow();
        let mut judged = self.judged.lock();
        if let Some(scene) = judged
            .scene
            .as_ref()
            .filter(|scene| scene.holds(committed, &view, at))
        {
            return Arc::clone(scene);
        }
        let mut measured = |seen: &Seen, backend: &str| {
            judged.of(seen.report.node, seen, backend, &committed.definitions, at)
        };
        let sites = committed.sites.iter();
        let states = sites.flat_map(|site| site_states(site, &view, at, &mut measured));
        let states = states.collect();
        let reports = view
            .iter()
            .map(|(node, seen)| (*node, seen.report.freshness()));
        let silent = view
            .iter()
            .filter(|(_, seen)| !seen.report.silences.is_empty());
        let silences = silent.map(|(node, seen)| (*node, seen.report.silences.clone()));
        let sites = committed.sites.iter();
        let positions = sites.filter_map(|site| Some((site.node, site.position?)));
        let scene = Arc::new(Scene {
            sites: states,
            geography: Geography {
                positions: positions.collect(),
                rtts_micros: judged.rtts(&view),
            },
            reports: reports.collect(),
            silences: silences.collect(),
            committed: Arc::clone(committed),
            at,
        });
        judged.scene = Some(Arc::clone(&scene));
        scene
    }
}
