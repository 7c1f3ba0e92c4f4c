//! Steps through the plan of one application, with simulated sites, time and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{ApplicationSpec, ApplicationStatus, Source};
use krake_model::assignment::{CopyReport, ReportedState, Tombstone};
use krake_model::decision::Target;
use krake_model::{AppKey, AppUid, Epoch, NodeId, Resources, Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_spec::definitions::Definitions;
use krake_spec::{Defaults, validate};
use serde_json::json;

use crate::status::status;
use crate::world::{Liveness, World};
use crate::{Memory, Step, StoredApp, plan};

pub(crate) fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// How long another site has to be better before the application moves there, in milliseconds.
pub(crate) const HOLD: i64 = 10_000;

/// The federation as the owner sees it.
pub(crate) struct FakeWorld {
    pub(crate) sites: Vec<SiteState>,
    pub(crate) lost: BTreeSet<NodeId>,
    pub(crate) suspect: BTreeSet<NodeId>,
    /// Nodes that have announced a restart, and how long they have been silent.
    pub(crate) restarting: BTreeMap<NodeId, Duration>,
    /// Other nodes that have been silent for so long.
    pub(crate) silent: BTreeMap<NodeId, Duration>,
    pub(crate) left: BTreeSet<NodeId>,
    pub(crate) isolated: bool,
    pub(crate) awaits: bool,
    pub(crate) exchanges: bool,
    /// How often each node has started.
    pub(crate) boot: u64,
    /// How long the operators give each cluster.
    pub(crate) lost_after: Duration,
    /// How long the clusters that do not answer have been silent, as their sites report.
    pub(crate) silence: Duration,
    definitions: Arc<Definitions>,
    pub(crate) geography: Geography,
    pub(crate) now: Steady,
    /// By how much the wall clock has been set.
    pub(crate) clock_set_by: i64,
}

impl FakeWorld {
    /// Removes a site from the federation, and returns it.
    pub(crate) fn remove(&mut self, number: u8) -> SiteState {
        self.left.insert(node(number));
        let mut sites = self.sites.iter();
        let at = sites.position(|site| site.target.node == node(number));
        self.sites.remove(at.unwrap())
    }
}

impl World for FakeWorld {
    fn sites(&self) -> &[SiteState] {
        &self.sites
    }
    fn liveness(&self, node: &NodeId, limit: Duration) -> Liveness {
        let silence = self.restarting.get(node).or(self.silent.get(node));
        if self.lost.contains(node) || silence.is_some_and(|silence| *silence >= limit) {
            Liveness::Lost
        } else if self.suspect.contains(node) || silence.is_some() {
            Liveness::Suspect
        } else {
            Liveness::Alive
        }
    }
    fn is_restarting(&self, node: &NodeId) -> bool {
        self.restarting.contains_key(node)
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
        Timestamp::from_millis(self.now.uptime().as_millis() as i64 + self.clock_set_by)
    }
    fn steady(&self) -> Steady {
        self.now
    }
}

fn site(number: u8, carbon: f64) -> SiteState {
    let (site, backend) = (format!("site{number}"), "default".to_owned());
    SiteState {
        metrics: [("carbon".to_owned(), carbon)].into(),
        free: Resources {
            cpu_millis: 1000,
            memory_bytes: 1 << 30,
            pods: 10,
        },
        kinds: BTreeSet::from(
            [
                "batch/v1/Job",
                "v1/ConfigMap",
                "v1/PersistentVolumeClaim",
                "krake.dev/v1/VirtualMachine",
                "image/debian",
            ]
            .map(str::to_owned),
        )
        .into(),
        report_age: Some(Duration::ZERO),
        ..SiteState::unreported(Target {
            node: node(number),
            site,
            backend,
        })
    }
}

/// The source of an application with a volume.
pub(crate) fn volume() -> serde_json::Value {
    json!({"manifests": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}}]})
}

/// An application with a volume that has data at the first of two sites.
pub(crate) fn with_data(mut extra: serde_json::Value) -> Play {
    extra["source"] = volume();
    let mut play = Play::with(&[20.0, 300.0], extra);
    play.settle();
    play.report(1, ReportedState::Ready).claims = ["data".to_owned()].into();
    play.show();
    play
}

/// An application with a machine whose disk is data. It runs at the first of two sites.
pub(crate) fn running_machine() -> Play {
    let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "db"},
        "spec": {"cpu": 1, "memory": "1Gi", "disk": "1Gi", "image": "debian"}});
    let mut play = Play::with(&[20.0, 300.0], json!({"source": {"manifests": [machine]}}));
    play.settle();
    play.report(1, ReportedState::Ready).has_data = true;
    play
}

/// The user moves the application with `--abandon-data`.
pub(crate) fn abandon_for(play: &mut Play, site: &str) {
    let pin = json!({"site": site, "volumes": "empty", "requestedAt": "now"});
    play.app.policy.pin = serde_json::from_value(pin).unwrap();
    play.app.generation += 1;
    play.pass(60_000);
}

/// An application, and everything that its owner knows.
pub(crate) struct Play {
    pub(crate) app: StoredApp,
    pub(crate) memory: Memory,
    pub(crate) world: FakeWorld,
    /// The incarnation of the next assignment.
    pub(crate) incarnation: u32,
    index: u64,
    pub(crate) tombstone: Option<Tombstone>,
    pub(crate) finished: bool,
    /// The sites that were asked for a reservation, in order.
    pub(crate) asked: Vec<String>,
    /// The sites that were asked to keep a reservation, in order.
    pub(crate) held: Vec<String>,
    /// The nodes that refuse reservations.
    pub(crate) refusing: BTreeSet<NodeId>,
    /// The nodes that have the claims that the manifests only name.
    pub(crate) with_claims: BTreeSet<NodeId>,
    /// The reason that they give.
    pub(crate) refusal: &'static str,
    /// How long a site takes to answer, in milliseconds.
    pub(crate) answer_time: i64,
}

impl Play {
    pub(crate) fn new(carbon: &[f64]) -> Self {
        Self::with(carbon, json!({}))
    }

    pub(crate) fn with(carbon: &[f64], extra: serde_json::Value) -> Self {
        Self::named("shop", carbon, extra)
    }

    pub(crate) fn named(name: &str, carbon: &[f64], extra: serde_json::Value) -> Self {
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
            overlap: Duration::ZERO,
            reschedule_interval: Duration::from_secs(5),
            hold_for: Duration::from_millis(HOLD as u64),
            max_metric_age: Duration::from_secs(60),
        };
        let resolved = validate(&spec, "default", &definitions, &defaults).unwrap();
        Self {
            app: StoredApp::new(
                AppKey::new("default", name),
                AppUid::new(uuid::Uuid::from_u128(1)),
                &spec,
                resolved,
            ),
            memory: Memory::default(),
            world: FakeWorld {
                sites: carbon
                    .iter()
                    .zip(1..)
                    .map(|(carbon, number)| site(number, *carbon))
                    .collect(),
                lost: BTreeSet::new(),
                suspect: BTreeSet::new(),
                restarting: BTreeMap::new(),
                silent: BTreeMap::new(),
                left: BTreeSet::new(),
                isolated: false,
                awaits: false,
                exchanges: false,
                boot: 1,
                lost_after: Duration::ZERO,
                silence: Duration::ZERO,
                definitions,
                geography: Geography::default(),
                now: Steady::default().plus_millis(1_000_000),
                clock_set_by: 0,
            },
            incarnation: 0,
            index: 1,
            tombstone: None,
            finished: false,
            asked: Vec::new(),
            held: Vec::new(),
            refusing: BTreeSet::new(),
            with_claims: BTreeSet::new(),
            refusal: "full",
            answer_time: 0,
        }
    }

    /// Plans and carries out steps until there is nothing to do. Returns when to plan again.
    pub(crate) fn settle(&mut self) -> Steady {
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
                        self.memory.reserved(target, *record);
                    }
                }
                Step::FindClaims => {
                    let sites = self.world.sites.iter().map(|site| site.target.clone());
                    let found = sites
                        .filter(|at| self.with_claims.contains(&at.node))
                        .collect();
                    self.memory
                        .found_claims(self.app.generation, found, self.world.now);
                }
                Step::Hold(target) => {
                    self.held.push(target.site.clone());
                    if self.refusing.contains(&target.node) {
                        let (reason, now) = (self.refusal.to_owned(), self.world.now);
                        self.memory.not_held(
                            self.app.assigned().unwrap(),
                            self.app.generation,
                            target,
                            reason,
                            now,
                        );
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
                    self.memory.search.end();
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

    /// Settles, and stores the status.
    pub(crate) fn show(&mut self) {
        self.settle();
        self.app.status = status(&self.app, &self.memory, &self.world);
    }

    /// A site reports its copy, with one ready pod. Returns the report, for further changes.
    pub(crate) fn report(&mut self, number: u8, state: ReportedState) -> &mut CopyReport {
        let (app, at) = (&self.app, (node(number), "default"));
        let report = CopyReport {
            ready: 1,
            wanted: 1,
            services: BTreeMap::from([("web".to_owned(), vec![format!("203.0.113.{number}:80")])]),
            retry_elsewhere: state == ReportedState::Failed,
            ..CopyReport::new(app.uid, app.app.clone(), at, app.epoch().unwrap(), state)
        };
        let reports = &mut self.memory.copies.reports;
        reports.retain(|known| known.node != report.node);
        reports.push(report);
        self.reported(number)
    }

    /// The last report of a site.
    pub(crate) fn reported(&mut self, number: u8) -> &mut CopyReport {
        let mut reports = self.memory.copies.reports.iter_mut();
        reports.find(|report| report.node == node(number)).unwrap()
    }

    /// The copies with their roles, such as `site1:active site2:deleting`.
    pub(crate) fn copies(&self) -> String {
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

    pub(crate) fn pass(&mut self, millis: i64) {
        self.world.now = self.world.now.plus_millis(millis);
        self.memory.decide_now();
    }
}

/// The status that follows `before`.
pub(crate) fn shown(play: &Play, before: &ApplicationStatus) -> ApplicationStatus {
    let mut app = play.app.clone();
    app.status = before.clone();
    status(&app, &play.memory, &play.world)
}

/// The status, reason and message of a condition.
pub(crate) fn condition<'a>(status: &'a ApplicationStatus, kind: &str) -> Option<[&'a str; 3]> {
    let found = status
        .conditions
        .iter()
        .find(|found| found.kind.as_str() == kind);
    found.map(|found| [&*found.status, found.reason.as_str(), &*found.message])
}
