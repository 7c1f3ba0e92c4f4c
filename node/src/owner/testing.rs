//! Steps through the plan of one application, with simulated sites, time and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{ApplicationSpec, ApplicationStatus, Source};
use krake_model::decision::Target;
use krake_model::{AppKey, AppUid, Epoch, NodeId, Resources, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::definitions::Definitions;
use krake_placement::near::Geography;
use krake_placement::spec::{Defaults, validate};
use serde_json::json;

use super::plan::{Memory, Step, StoredApp, plan};
use super::status::{Inputs, status};
use crate::records::{CopyReport, ReportedState, Tombstone};
use crate::testing::node;
use crate::world::{Sight, World};

/// How long another site has to be better before the application moves there, in milliseconds.
pub(super) const HOLD: i64 = 10_000;

/// The federation as the owner sees it.
pub(super) struct Sky {
    pub(super) sites: Vec<SiteState>,
    pub(super) lost: BTreeSet<NodeId>,
    pub(super) suspect: BTreeSet<NodeId>,
    pub(super) left: BTreeSet<NodeId>,
    /// Nodes that do not know leases.
    pub(super) old: BTreeSet<NodeId>,
    pub(super) isolated: bool,
    pub(super) awaits: bool,
    pub(super) exchanges: bool,
    /// How often each node has started.
    pub(super) boot: u64,
    /// How long the operators give each cluster.
    pub(super) lost_after: Duration,
    /// How long the clusters that do not answer have been silent, as their sites report.
    pub(super) silence: Duration,
    definitions: Arc<Definitions>,
    pub(super) geography: Geography,
    pub(super) now: Timestamp,
}

impl World for Sky {
    fn sites(&self) -> &[SiteState] {
        &self.sites
    }
    fn sight(&self, node: &NodeId, _: Duration) -> Sight {
        if self.lost.contains(node) {
            Sight::Lost
        } else if self.suspect.contains(node) {
            Sight::Suspect
        } else {
            Sight::Alive
        }
    }
    fn lost_after(&self, _: &Target) -> Duration {
        self.lost_after
    }
    fn silence(&self, _: &Target) -> Duration {
        self.silence
    }
    fn has_left(&self, node: &NodeId) -> bool {
        self.left.contains(node)
    }
    fn knows_leases(&self, node: &NodeId) -> bool {
        !self.old.contains(node)
    }
    fn isolated(&self) -> bool {
        self.isolated
    }
    fn awaits_members(&self) -> bool {
        self.awaits
    }
    fn exchanges(&self) -> bool {
        self.exchanges
    }
    fn boot(&self, _: &NodeId) -> u64 {
        self.boot
    }
    fn geography(&self) -> &Geography {
        &self.geography
    }

    fn definitions(&self) -> &Arc<Definitions> {
        &self.definitions
    }
    fn decided_by(&self) -> &'static str {
        "here"
    }
    fn now(&self) -> Timestamp {
        self.now
    }
    fn steady(&self) -> Duration {
        Duration::from_millis(self.now.as_millis() as u64)
    }
}

fn site(number: u8, carbon: f64) -> SiteState {
    SiteState {
        target: Target {
            node: node(number),
            site: format!("site{number}"),
            backend: "default".to_owned(),
        },
        labels: BTreeMap::new(),
        metrics: BTreeMap::from([("carbon".to_owned(), carbon)]),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        site_cpu_millis: 0,
        free: Resources {
            cpu_millis: 1000,
            memory_bytes: 1 << 30,
            pods: 10,
        },
        room: None,
        prices: std::sync::Arc::default(),
        kinds: BTreeSet::from(["v1/ConfigMap", "v1/PersistentVolumeClaim"].map(str::to_owned))
            .into(),
        unhealthy: None,
        runs_nothing: false,
        cordoned: false,
        read_only: false,
        leaving: false,
        draining: false,
        home_for: None,
        lost: false,
        report_age: Some(Duration::ZERO),
        refusals: Vec::new(),
    }
}

/// The source of an application with a volume.
pub(super) fn volume() -> serde_json::Value {
    json!({"manifests": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}}]})
}

/// An application, and everything that its owner knows.
pub(super) struct Play {
    pub(super) app: StoredApp,
    pub(super) memory: Memory,
    pub(super) world: Sky,
    /// The incarnation of the next assignment.
    pub(super) incarnation: u32,
    index: u64,
    pub(super) tombstone: Option<Tombstone>,
    pub(super) finished: bool,
    /// The sites that were asked for a reservation, in order.
    pub(super) asked: Vec<String>,
    /// The sites that were asked to keep a reservation, in order.
    pub(super) held: Vec<String>,
    /// The nodes that refuse reservations.
    pub(super) refusing: BTreeSet<NodeId>,
    /// The reason that they give.
    pub(super) refusal: &'static str,
    /// How long a site takes to answer, in milliseconds.
    pub(super) answer_time: i64,
}

impl Play {
    pub(super) fn new(carbon: &[f64]) -> Self {
        Self::with(carbon, json!({}))
    }

    pub(super) fn with(carbon: &[f64], extra: serde_json::Value) -> Self {
        let definitions = Arc::new(Definitions::default());
        let mut spec = json!({
            "source": {"manifests": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}}]},
            "placement": {"weights": {"carbon": 1.0}},
        });
        for (key, value) in extra.as_object().unwrap() {
            spec[key] = value.clone();
        }
        let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
        assert_ne!(spec.source, Source::default());
        let defaults = Defaults {
            detect_after: Duration::from_secs(15),
            ready_timeout: Duration::from_secs(60),
            reschedule_interval: Duration::from_secs(5),
            hold_for: Duration::from_millis(HOLD as u64),
            max_metric_age: Duration::from_secs(60),
        };
        let (policy, needs) = validate(&spec, "default", &definitions, &defaults).unwrap();
        Self {
            app: StoredApp {
                app: AppKey::new("default", "shop"),
                uid: AppUid::new(uuid::Uuid::from_u128(1)),
                generation: 1,
                spec,
                needs,
                policy,
                deleting: false,
                assign: None,
                decision: None,
            },
            memory: Memory::default(),
            world: Sky {
                sites: carbon
                    .iter()
                    .zip(1..)
                    .map(|(carbon, number)| site(number, *carbon))
                    .collect(),
                lost: BTreeSet::new(),
                suspect: BTreeSet::new(),
                left: BTreeSet::new(),
                old: BTreeSet::new(),
                isolated: false,
                awaits: false,
                exchanges: false,
                boot: 1,
                lost_after: Duration::ZERO,
                silence: Duration::ZERO,
                definitions,
                geography: Geography::default(),
                now: Timestamp::from_millis(1_000_000),
            },
            incarnation: 0,
            index: 1,
            tombstone: None,
            finished: false,
            asked: Vec::new(),
            held: Vec::new(),
            refusing: BTreeSet::new(),
            refusal: "full",
            answer_time: 0,
        }
    }

    /// Plans and carries out steps until there is nothing to do. Returns when to plan again.
    pub(super) fn settle(&mut self) -> Timestamp {
        for _ in 0..12 {
            match plan(&self.app, &mut self.memory, &self.world) {
                Step::Wait(until) => return until,
                Step::Reserve(target, record) => {
                    self.asked.push(target.site.clone());
                    self.world.now = self.world.now.plus_millis(self.answer_time);
                    if self.refusing.contains(&target.node) {
                        let (reason, now) = (self.refusal.to_owned(), self.world.now);
                        self.memory.refuse(target, self.app.generation, reason, now);
                    } else {
                        self.memory.reserved = Some(Box::new((target, *record)));
                    }
                }
                Step::Hold(target) => {
                    self.held.push(target.site.clone());
                    if self.refusing.contains(&target.node) {
                        let (reason, now) = (self.refusal.to_owned(), self.world.now);
                        self.memory.not_held(&self.app, target, reason, now);
                    }
                }
                Step::Assign(next, decision) => {
                    self.index += 1;
                    let epoch = Epoch {
                        incarnation: self.incarnation,
                        term: 1,
                        index: self.index,
                    };
                    self.app.assign = Some((*next, epoch));
                    self.app.decision = decision.map(|d| *d).or(self.app.decision.take());
                    self.memory.reserved = None;
                    self.memory.waiting = None;
                    self.memory.better_since = None;
                }
                Step::Unplaceable(decision) | Step::Stays(decision) => {
                    self.app.decision = Some(*decision);
                }
                Step::Finish(tombstone) => {
                    self.tombstone = tombstone;
                    self.finished = true;
                    return self.world.now;
                }
            }
        }
        panic!("it does not come to rest");
    }

    pub(super) fn report(&mut self, number: u8, state: ReportedState) {
        let (_, epoch) = self.app.assign.clone().unwrap();
        let report = CopyReport {
            uid: self.app.uid,
            app: self.app.app.clone(),
            node: node(number),
            backend: "default".to_owned(),
            epoch,
            state,
            ready: 1,
            wanted: 1,
            namespace: None,
            message: None,
            services: BTreeMap::from([("web".to_owned(), vec!["203.0.113.7:80".to_owned()])]),
            retry_elsewhere: state == ReportedState::Failed,
            works: false,
            has_data: false,
            waits: false,
            replicas: BTreeMap::new(),
        };
        self.memory
            .reports
            .insert((report.uid, node(number), "default".to_owned()), report);
    }

    /// The copies with their roles, such as `site1:active site2:deleting`.
    pub(super) fn copies(&self) -> String {
        let Some((assign, _)) = &self.app.assign else {
            return String::new();
        };
        let copies: Vec<String> = assign
            .copies
            .iter()
            .map(|copy| {
                let role = serde_json::to_value(copy.role).unwrap();
                format!("{}:{}", copy.target.site, role.as_str().unwrap())
            })
            .collect();
        copies.join(" ")
    }

    pub(super) fn pass(&mut self, millis: i64) {
        self.world.now = self.world.now.plus_millis(millis);
        self.memory.next_look = Timestamp::default();
    }
}

/// The status that follows `before`.
pub(super) fn shown(play: &Play, before: &ApplicationStatus) -> ApplicationStatus {
    let inputs = Inputs {
        app: &play.app,
        memory: &play.memory,
        before,
    };
    status(inputs, &play.world, play.app.policy.detect_after)
}

/// The status, reason and message of a condition.
pub(super) fn condition<'a>(status: &'a ApplicationStatus, kind: &str) -> Option<[&'a str; 3]> {
    let found = status.conditions.iter().find(|found| found.kind == kind);
    found.map(|found| [&found.status, &found.reason, &found.message].map(String::as_str))
}
