//! The federation as this node sees it, for decisions and for display.

pub mod metrics;
pub mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_access::identity::NodeApi;
use krake_gossip::{Network, Opinions, Seen, Verdict, View, verdict};
use krake_model::decision::Target;
use krake_model::{Genesis, GroupId, NodeId, Revision, Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_spec::definitions::Definitions;
use krake_spec::metrics_of;
use krake_spec::place::Position;
use parking_lot::Mutex;
use serde_json::Value;

use self::metrics::{Judged, Measured};
use crate::catalog::Catalog;
use crate::clock::{now, steady_now};
use crate::formats;
use crate::kinds::{is_cordoned, is_draining, spec_of};
use crate::records::{self, GatewayRecord, NO_REPLICA};
use crate::restart;
use krake_owner::restart::RESTART_TIME;
use krake_owner::world::{Liveness, World};

/// What a node reports about a cluster that it has not asked yet.
pub const NOT_ASKED: &str = "it has not been asked yet";

/// What all parts of a node share. Cheap to clone.
#[derive(Clone)]
pub struct Federation {
    /// The catalog.
    pub catalog: Catalog,
    /// The network.
    pub network: Network,
    /// The founding record.
    pub genesis: Arc<Genesis>,
    /// This node's id.
    pub own: NodeId,
    /// The name of its site.
    pub site: Arc<str>,
    /// Silence after which a site is shown as lost.
    pub lost_after: Duration,
    /// The committed sites, as of a revision of the meta group. Kept here because every decision
    /// needs them.
    pub sites: Arc<Mutex<(Revision, Arc<Committed>)>>,
    /// What the metrics of each site are worth. Kept here because every decision needs them.
    pub judged: Arc<Mutex<Judged>>,
    /// Members that this node's groups know to be giving their votes away.
    pub giving_votes: Arc<Mutex<BTreeSet<NodeId>>>,
    /// How applications are reached.
    pub traffic: Arc<traffic::Traffic>,
}

impl std::fmt::Debug for Federation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Federation")
            .field("site", &self.site)
            .finish_non_exhaustive()
    }
}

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

/// Checks that another site stays, and is heard, when the site `name` leaves. If that site is
/// silent itself, another one that is leaving suffices, because its leaving is then cancelled.
fn may_leave(
    sites: &[CommittedSite],
    name: &str,
    is_unheard: impl Fn(&NodeId) -> bool,
) -> Result<(), String> {
    let (own, others): (Vec<_>, Vec<_>) = sites.iter().partition(|site| site.name == name);
    let is_gone = own.iter().any(|site| is_unheard(&site.node));
    let (silent, heard): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|site| is_unheard(&site.node));
    if heard.iter().any(|site| !site.leaving || is_gone) {
        return Ok(());
    }
    Err(match silent.iter().find(|site| !site.leaving) {
        Some(CommittedSite { name: silent, .. }) => format!(
            "no other site would be left that answers. Start the node of {silent} first. If it is lost permanently, remove it: krakectl delete site {silent} --force"
        ),
        None => "the last site cannot leave: the federation would be lost with it. Stop its node and remove its data directory, or let another site join first".to_owned(),
    })
}

/// Drops members without a vote from the opinions of a node that hears no majority. Only a majority
/// can have taken their votes away, so they do not count. `groups` has the voters of each group.
///
/// Members that have not come back since a restore still count. If a group has fewer than three
/// voters, nothing is dropped, because the node that is cut off may be its majority.
fn among_voters(
    mut opinions: Opinions,
    groups: &[&BTreeSet<u64>],
    replicas: &BTreeMap<NodeId, u64>,
) -> Opinions {
    let votes = |id: &u64| groups.iter().any(|voters| voters.contains(id));
    let counts = |id: &u64| *id == NO_REPLICA || votes(id);
    if groups.iter().all(|voters| voters.len() >= 3) {
        let members = &mut opinions.members;
        members.retain(|node| replicas.get(node).is_none_or(counts));
    }
    opinions
}

/// How a node appears to the node that has these opinions.
pub fn liveness(opinions: &Opinions, node: &NodeId, detect_after: Duration) -> Liveness {
    match verdict(opinions, *node, detect_after) {
        Verdict::Alive => Liveness::Alive,
        Verdict::Lost => Liveness::Lost,
        Verdict::Suspect | Verdict::Isolated => Liveness::Suspect,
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

    fn knows_leases(&self, node: &NodeId) -> bool {
        self.committed.knows_leases.contains(node)
    }

    fn knows_lost_data(&self, node: &NodeId) -> bool {
        self.committed.knows_lost_data.contains(node)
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

/// The sites of the federation, and the nodes that left it.
#[derive(Debug, Default)]
pub struct Committed {
    sites: Vec<CommittedSite>,
    departed: BTreeSet<NodeId>,
    /// The replica id of each member.
    replicas: BTreeMap<NodeId, u64>,
    /// The formats that all members read.
    formats: BTreeSet<String>,
    /// The nodes that read [`formats::EXCLUSIVE`].
    knows_leases: BTreeSet<NodeId>,
    /// The nodes that read [`formats::LOST_DATA`].
    knows_lost_data: BTreeSet<NodeId>,
    /// The last start that each node has ended in order.
    stopped: BTreeMap<NodeId, u64>,
    definitions: Arc<Definitions>,
    /// How clients reach the node of each site.
    apis: Vec<(String, NodeApi)>,
}

impl Committed {
    fn exchanges(&self) -> bool {
        self.formats.contains(formats::EXCHANGE)
            && self.definitions.defaults.exchanges != Some(false)
    }
}

fn node_objects(catalog: &Catalog) -> Vec<Value> {
    let nodes = catalog.read_all::<Value>(GroupId::META, "nodes/");
    nodes.into_iter().map(|(_, node, _)| node).collect()
}

/// The parts of a committed site that decisions use.
#[derive(Debug)]
pub struct CommittedSite {
    name: String,
    node: NodeId,
    labels: BTreeMap<String, String>,
    cordoned: bool,
    draining: bool,
    leaving: bool,
    /// API kinds that each backend serves. Shared, because every decision reads them.
    kinds: BTreeMap<String, Arc<BTreeSet<String>>>,
    /// The labels that backends have of their own.
    backend_labels: BTreeMap<String, BTreeMap<String, String>>,
    /// How long each backend may be silent, where the operator has set a time.
    lost_after: BTreeMap<String, Duration>,
    /// The namespaces that may call the site home. `None` if all may.
    home_for: Option<Arc<BTreeSet<String>>>,
    /// Where the site is, or else its country.
    position: Option<Position>,
    /// The gateways of its backends.
    gateways: BTreeMap<String, GatewayRecord>,
}

impl CommittedSite {
    fn labels_of(&self, backend: &str) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.extend(
            self.backend_labels
                .get(backend)
                .cloned()
                .unwrap_or_default(),
        );
        labels
    }

    fn with_gateways(self, catalog: &Catalog) -> Self {
        let gateways = self.kinds.keys().filter_map(|backend| {
            let (record, _) =
                catalog.read(GroupId::META, &records::gateway_key(&self.node, backend))?;
            Some((backend.clone(), record))
        });
        Self {
            gateways: gateways.collect(),
            ..self
        }
    }
}

impl Federation {
    fn committed(&self) -> Arc<Committed> {
        let revision = self.catalog.host.revision(GroupId::META);
        let mut known = self.sites.lock();
        if known.0 != revision {
            // The sites may be newer than `revision`. Then they are read once more than needed.
            let sites = self
                .catalog
                .read_all::<Value>(GroupId::META, "sites/")
                .into_iter()
                .filter_map(|(_, object, _)| committed_site(&object))
                .map(|site| site.with_gateways(&self.catalog))
                .collect();
            let members = self.catalog.members();
            let nodes = node_objects(&self.catalog);
            let api_of = |node: &Value| {
                let api = serde_json::from_value(node["spec"]["api"].clone()).ok()?;
                Some((node["spec"]["site"].as_str()?.to_owned(), api))
            };
            let committed = Committed {
                apis: nodes.iter().filter_map(api_of).collect(),
                formats: formats::common(members.iter().map(|member| member.node), &nodes),
                knows_leases: formats::readers(formats::EXCLUSIVE, &nodes),
                knows_lost_data: formats::readers(formats::LOST_DATA, &nodes),
                stopped: nodes.iter().filter_map(restart::announced).collect(),
                definitions: {
                    let new = metrics::definitions(&self.catalog, &self.genesis);
                    // The meta group changes for many reasons. What was computed with equal
                    // definitions stays valid.
                    let old = &known.1.definitions;
                    if new == **old {
                        Arc::clone(old)
                    } else {
                        Arc::new(new)
                    }
                },
                sites,
                departed: self.catalog.departures().into_keys().collect(),
                replicas: members
                    .into_iter()
                    .map(|member| (member.node, member.replica))
                    .collect(),
            };
            *known = (revision, Arc::new(committed));
        }
        Arc::clone(&known.1)
    }

    /// The metrics that the federation defines at present, by name.
    pub fn definitions(&self) -> Arc<Definitions> {
        Arc::clone(&self.committed().definitions)
    }

    /// The applications whose weights or constraints name a metric.
    pub fn users_of_metric(&self, metric: &str) -> Vec<String> {
        let definitions = self.definitions();
        let groups = self.catalog.shard_groups().into_iter();
        let apps = groups.flat_map(|group| self.catalog.read_all::<Value>(group, "applications/"));
        let users = apps.filter_map(|(key, app, _)| {
            let uses = metrics_of(&spec_of(&app).0, &definitions).contains(metric);
            uses.then(|| key.trim_start_matches("applications/").to_owned())
        });
        users.collect()
    }

    /// Whether all members read a format, such as [`formats::REPORT_4`].
    pub fn all_read(&self, format: &str) -> bool {
        self.committed().formats.contains(format)
    }

    /// Whether applications move to make room for others.
    pub fn exchanges(&self) -> bool {
        self.committed().exchanges()
    }

    /// The sites whose nodes do not read a format.
    pub fn not_reading(&self, format: &str) -> Vec<String> {
        let readers = formats::readers(format, &node_objects(&self.catalog));
        let members = self.catalog.members().into_iter();
        let old = members.filter(|member| !readers.contains(&member.node));
        old.map(|member| member.site.name).collect()
    }

    /// How clients reach the node of each site.
    pub fn apis(&self) -> Vec<(String, NodeApi)> {
        self.committed().apis.clone()
    }

    /// The usual round-trip times to the other nodes, from the places of their sites.
    pub fn usual_rtts(&self) -> BTreeMap<NodeId, Duration> {
        let committed = self.committed();
        let own = committed.sites.iter().find(|site| site.node == self.own);
        let times = committed.sites.iter().filter_map(|site| {
            let millis = own?.position?.millis_to(site.position?);
            (site.node != self.own).then(|| (site.node, Duration::from_millis(millis as u64)))
        });
        times.collect()
    }

    /// Whether users and roles are in use: all members know them, or once did.
    pub fn has_access(&self) -> bool {
        let role = crate::records::object_key(crate::kinds::access::CLUSTER_ROLES, "", "view");
        self.all_read(formats::ACCESS) || self.catalog.host.get(GroupId::META, &role).is_some()
    }

    /// The nodes of sites that are leaving.
    pub fn leaving(&self) -> BTreeSet<NodeId> {
        let committed = self.committed();
        let leaving = committed.sites.iter().filter(|site| site.leaving);
        leaving.map(|site| site.node).collect()
    }

    /// The nodes of cordoned sites, including those that are being drained.
    pub fn cordoned(&self) -> BTreeSet<NodeId> {
        let committed = self.committed();
        let cordoned = committed.sites.iter().filter(|site| site.cordoned);
        cordoned.map(|site| site.node).collect()
    }

    /// Whether this node's site is leaving.
    pub fn is_leaving(&self) -> bool {
        let committed = self.committed();
        let mut sites = committed.sites.iter();
        sites.any(|site| site.node == self.own && site.leaving)
    }

    /// Whether this node's site is being drained.
    pub fn is_draining(&self) -> bool {
        let committed = self.committed();
        let mut sites = committed.sites.iter();
        sites.any(|site| site.node == self.own && site.draining)
    }

    /// Checks that the site of this name may leave.
    ///
    /// # Errors
    /// When no other site would be left that is heard, with advice.
    pub fn may_leave(&self, name: &str) -> Result<(), String> {
        may_leave(&self.committed().sites, name, |node| self.is_unheard(node))
    }

    /// Whether a node has been silent for so long that its site is shown as lost.
    pub fn is_unheard(&self, node: &NodeId) -> bool {
        let silence = self.network.opinions().silence.get(node).copied();
        silence.is_some_and(|silence| silence >= self.lost_after)
    }

    /// Whether a node has announced a restart, and its time for that is not over.
    pub fn awaits_restart(&self, node: &NodeId) -> bool {
        let moment = self.moment();
        let silence = moment.opinions.silence.get(node);
        moment.is_restarting(node) && silence.is_some_and(|silence| *silence < RESTART_TIME)
    }

    /// Which members this node hears, and which ones the others say that they hear.
    pub fn opinions(&self) -> Opinions {
        let opinions = self.network.opinions();
        if !opinions.is_isolated() {
            return opinions;
        }
        let committed = self.committed();
        let status = self.catalog.host.status();
        let groups = status.borrow();
        let all = Catalog::all_groups(self.catalog.shards);
        let voters = all.iter().map(|group| Some(&groups.get(group)?.voters));
        match voters.collect::<Option<Vec<_>>>() {
            Some(voters) => among_voters(opinions, &voters, &committed.replicas),
            None => opinions,
        }
    }

    /// The number of members that this node hears, itself included, and the number of all members.
    pub fn coverage(&self) -> (usize, usize) {
        let members = self.network.member_count().max(1);
        (
            members.saturating_sub(self.network.unheard().len()),
            members,
        )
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

    /// Members whose catalog is read-only, as they report it.
    pub fn read_only(&self) -> BTreeSet<NodeId> {
        let view = self.network.view();
        let view = view.borrow();
        let read_only = view.iter().filter(|(_, seen)| seen.report.read_only);
        read_only.map(|(node, _)| *node).collect()
    }
}

fn committed_site(object: &Value) -> Option<CommittedSite> {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
    let location = |field: &str| {
        text(&format!("/spec/location/{field}"))
            .filter(|value| !value.is_empty())
            .map(ToOwned::to_owned)
    };
    let name = text("/metadata/name")?.to_owned();
    let mut labels: BTreeMap<String, String> = BTreeMap::from([("site".to_owned(), name.clone())]);
    // Constraints can name a site's location like any label, and the country as `location`, too.
    for (label, field) in [
        ("country", "country"),
        ("location", "country"),
        ("place", "place"),
        ("grid-zone", "gridZone"),
    ] {
        if let Some(value) = location(field) {
            labels.insert(label.to_owned(), value);
        }
    }
    if let Some(operator) = text("/spec/operator") {
        labels.insert("operator".to_owned(), operator.to_owned());
    }
    let own = object.pointer("/spec/labels").and_then(Value::as_object);
    for (key, value) in own.into_iter().flatten() {
        if let Some(value) = value.as_str() {
            labels.insert(key.clone(), value.to_owned());
        }
    }
    let backends = object.pointer("/spec/backends").and_then(Value::as_object);
    let backend_labels = backends.into_iter().flatten();
    let backend_labels = backend_labels.filter_map(|(backend, record)| {
        let labels = record.get("labels")?;
        Some((
            backend.clone(),
            serde_json::from_value(labels.clone()).ok()?,
        ))
    });
    let backend_labels = backend_labels.collect();
    let patience = |(backend, record): (&String, &Value)| {
        let time = humantime::parse_duration(record.get("lostAfter")?.as_str()?);
        Some((backend.clone(), time.ok()?))
    };
    let lost_after = backends.into_iter().flatten().filter_map(patience);
    let lost_after = lost_after.collect();
    let kinds = backends
        .into_iter()
        .flatten()
        .map(|(backend, record)| (backend.clone(), Arc::new(texts(record.get("kinds")))))
        .collect();
    // All backends of a site have the same namespaces.
    let home_for = backends.and_then(|backends| backends.values().next()?.get("homeFor"));
    Some(CommittedSite {
        kinds,
        backend_labels,
        lost_after,
        home_for: home_for.map(|namespaces| Arc::new(texts(Some(namespaces)))),
        position: position_of(object),
        gateways: BTreeMap::new(),
        name,
        node: text("/spec/node")?.parse().ok()?,
        labels,
        cordoned: is_cordoned(object),
        draining: is_draining(object),
        leaving: object.pointer("/metadata/deletionTimestamp").is_some(),
    })
}

/// Where a site is. An operator who sets no coordinates has zeros in the record.
fn position_of(site: &Value) -> Option<Position> {
    let location = site.pointer("/spec/location")?;
    let degrees = |field: &str| location.get(field).and_then(Value::as_f64).unwrap_or(0.0);
    let position = Position {
        latitude: degrees("latitude"),
        longitude: degrees("longitude"),
    };
    if position.latitude != 0.0 || position.longitude != 0.0 {
        return Some(position);
    }
    Position::of_country(location.get("country")?.as_str()?)
}

fn texts(list: Option<&Value>) -> BTreeSet<String> {
    let list = list.and_then(Value::as_array).into_iter().flatten();
    list.filter_map(|text| text.as_str().map(ToOwned::to_owned))
        .collect()
}

fn site_states(
    site: &CommittedSite,
    view: &View,
    at: Instant,
    measured: &mut dyn FnMut(&Seen, &str) -> Arc<Measured>,
) -> Vec<SiteState> {
    let state = |backend: &str| SiteState {
        labels: site.labels_of(backend),
        gateway: traffic::ability(site.gateways.get(backend)),
        cordoned: site.cordoned,
        leaving: site.leaving,
        draining: site.draining,
        home_for: site.home_for.clone(),
        ..SiteState::unreported(Target {
            node: site.node,
            site: site.name.clone(),
            backend: backend.to_owned(),
        })
    };
    let Some(seen) = view.get(&site.node) else {
        // Without a report, the committed record names the backends. They may still run
        // applications.
        let told = site.kinds.iter().map(|(name, kinds)| SiteState {
            kinds: Arc::clone(kinds),
            ..state(name)
        });
        let told: Vec<SiteState> = told.collect();
        return if told.is_empty() {
            vec![state("default")]
        } else {
            told
        };
    };
    if seen.report.backends.is_empty() {
        return vec![SiteState {
            unhealthy: Some("it has no backend".to_owned()),
            runs_nothing: true,
            read_only: seen.report.read_only,
            report_age: Some(seen.age(at)),
            ..state("default")
        }];
    }
    let backends = &seen.report.backends;
    let cpus = backends.values().map(|backend| backend.total.cpu_millis);
    let site_cpu_millis = cpus.fold(0, u64::saturating_add);
    backends
        .iter()
        .map(|(name, backend)| {
            // The node has just started, so the state of the cluster is unknown.
            let is_asked = backend.healthy || backend.message != NOT_ASKED;
            let is_unhealthy = is_asked && !backend.healthy;
            let measured = measured(seen, name);
            SiteState {
                metrics: measured.values.current.clone(),
                old_metrics: measured.values.old.clone(),
                readings: Arc::clone(&measured.readings),
                site_cpu_millis,
                free: backend.free,
                room: seen.report.rooms.get(name).cloned(),
                prices: seen.report.prices.get(name).cloned().unwrap_or_default(),
                kinds: site.kinds.get(name).cloned().unwrap_or_default(),
                unhealthy: is_unhealthy.then(|| backend.message.clone()),
                read_only: seen.report.read_only,
                report_age: is_asked.then(|| seen.age(at)),
                ..state(name)
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use krake_model::SignedReport;
    use krake_model::report::{BackendReport, SiteReport};
    use serde_json::json;

    use super::*;
    use crate::membership::objects;
    use crate::testing::{NOON, genesis, member, node};

    #[test]
    fn a_backend_has_the_labels_of_its_site_unless_it_has_its_own() {
        let site = committed(|site| {
            let labels = json!({"arch": "arm64", "country": "SE"});
            site["spec"]["backends"] = json!({"default": {}, "arm": {"labels": labels}});
        });
        let label = |backend: &str, name: &str| {
            let states = states(&site, &View::default());
            let mut states = states.into_iter();
            let state = states
                .find(|state| state.target.backend == backend)
                .unwrap();
            state.labels.get(name).cloned()
        };
        assert_eq!(label("default", "country").as_deref(), Some("NO"));
        assert_eq!(label("default", "arch"), None);
        assert_eq!(label("arm", "country").as_deref(), Some("SE"));
        assert_eq!(label("arm", "arch").as_deref(), Some("arm64"));
    }

    fn states(site: &CommittedSite, view: &View) -> Vec<SiteState> {
        site_states(site, view, Instant::now(), &mut |_, _| Arc::default())
    }

    fn committed(change: impl FnOnce(&mut Value)) -> CommittedSite {
        let (mut site, _) = objects(&member());
        change(&mut site);
        committed_site(&site).unwrap()
    }

    #[test]
    fn the_location_of_a_site_is_a_label_unless_its_operator_sets_another() {
        let site = committed(|_| {});
        let expected = [
            ("country", "NO"),
            ("grid-zone", "NO1"),
            ("location", "NO"),
            ("operator", "uio"),
            ("place", "Oslo"),
            ("site", "oslo"),
            ("tier", "gold"),
        ];
        let expected = expected.map(|(label, value)| (label.to_owned(), value.to_owned()));
        assert_eq!(site.labels, BTreeMap::from(expected));
        let site = committed(|site| site["spec"]["labels"]["location"] = "north".into());
        assert_eq!(site.labels["location"], "north");
        assert_eq!(site.labels["country"], "NO");
    }

    #[test]
    fn an_operator_gives_a_cluster_more_time_in_the_record_of_the_site() {
        let site = committed(|site| {
            site["spec"]["backends"] = json!({
                "default": {"kinds": [], "lostAfter": "10m"},
                "edge": {"kinds": []},
                "newer": {"kinds": [], "lostAfter": {"minutes": 10}},
            });
        });
        let expected = ("default".to_owned(), Duration::from_secs(600));
        assert_eq!(site.lost_after, BTreeMap::from([expected]));
        assert_eq!(site.kinds.len(), 3);
    }

    #[test]
    fn a_site_may_not_leave_while_no_other_one_that_stays_is_heard() {
        let site = |name: &str, number: u8, leaving: bool| {
            committed(|site| {
                site["metadata"]["name"] = name.into();
                site["spec"]["node"] = json!(node(number));
                if leaving {
                    site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
                }
            })
        };
        let leave = |name: &str, sites: &[CommittedSite], silent: &[u8]| {
            may_leave(sites, name, |at| {
                silent.iter().any(|number| node(*number) == *at)
            })
        };
        let two = [site("oslo", 1, false), site("bergen", 2, false)];
        assert_eq!(leave("oslo", &two, &[]), Ok(()));
        let refused = leave("oslo", &two, &[2]).unwrap_err();
        assert!(refused.contains("krakectl delete site bergen --force"));
        assert_eq!(leave("bergen", &two, &[2]), Ok(()));
        assert!(leave("oslo", &two[..1], &[]).unwrap_err().contains("last"));
        // One of them stays, because its leaving is cancelled.
        let leaves = [site("oslo", 1, true), site("bergen", 2, false)];
        assert!(leave("bergen", &leaves, &[]).unwrap_err().contains("last"));
        assert_eq!(leave("bergen", &leaves, &[2]), Ok(()));
    }

    #[test]
    fn a_node_counts_as_lost_when_silent_members_have_lost_their_votes() {
        // Two of seven members have been away for long, and two more are silent now.
        let silent = |number: u8| Duration::from_secs(if number > 3 { 60 } else { 0 });
        let opinions = Opinions {
            own: Some(node(1)),
            members: (1..=7).map(node).collect(),
            silence: (2..=7)
                .map(|number| (node(number), silent(number)))
                .collect(),
            reported: (2..=3)
                .map(|number| (node(number), (4..=7).map(node).collect()))
                .collect(),
        };
        let replicas = (1..=7).map(|number| (node(number), u64::from(number)));
        let mut replicas: BTreeMap<NodeId, u64> = replicas.collect();
        let judged = |groups: &[&BTreeSet<u64>], replicas: &BTreeMap<NodeId, u64>| {
            let opinions = among_voters(opinions.clone(), groups, replicas);
            liveness(&opinions, &node(4), Duration::from_secs(15))
        };
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert_eq!(judged(&[&five, &five], &replicas), Liveness::Lost);
        // This node may be the one that is cut off, together with the two that it hears.
        let others = BTreeSet::from([1, 2, 4, 6, 7]);
        assert_eq!(judged(&[&five, &others], &replicas), Liveness::Suspect);
        let alone = BTreeSet::from([1]);
        assert_eq!(judged(&[&five, &alone], &replicas), Liveness::Suspect);
        // No majority can have taken votes from members that have not come back since a restore.
        replicas.extend([6, 7].map(|number| (node(number), NO_REPLICA)));
        assert_eq!(judged(&[&five, &five], &replicas), Liveness::Suspect);
    }

    #[test]
    fn a_cluster_that_has_not_been_asked_yet_is_unknown() {
        let state = |healthy: bool, message: &str| {
            let backend = BackendReport {
                healthy,
                message: message.to_owned(),
                ..BackendReport::default()
            };
            let report = SiteReport {
                node: node(2),
                boot: 2,
                sequence: 1,
                observed_at: NOON,
                metrics: BTreeMap::new(),
                backends: BTreeMap::from([("default".to_owned(), backend)]),
                rooms: BTreeMap::new(),
                prices: BTreeMap::new(),
                readings: BTreeMap::new(),
                silences: BTreeMap::new(),
                rtts_micros: BTreeMap::new(),
                unreachable: BTreeMap::new(),
                version: String::new(),
                read_only: false,
            };
            let id = genesis().federation_id().unwrap();
            let seen = Seen {
                signed: Arc::new(SignedReport::sign(&report, &id, |_| [0; 64]).unwrap()),
                report: Arc::new(report),
                arrived: Instant::now(),
            };
            let view = View::from([(node(2), seen)]);
            let mut states = states(&committed(|_| {}), &view);
            let state = states.remove(0);
            (state.is_silent(), state.report_age.is_some())
        };
        assert_eq!(state(true, ""), (false, true));
        assert_eq!(state(false, "connection refused"), (true, true));
        assert_eq!(state(false, "it has not been asked yet"), (false, false));
    }

    #[test]
    fn all_namespaces_may_call_a_site_home_unless_its_operator_names_some() {
        let home_for = |backend: Value| {
            let site = committed(|site| site["spec"]["backends"] = json!({"default": backend}));
            let states = states(&site, &View::default());
            states[0].home_for.as_deref().cloned()
        };
        assert_eq!(home_for(json!({"kinds": []})), None);
        let some = home_for(json!({"kinds": [], "homeFor": ["team-a"]}));
        assert_eq!(some, Some(BTreeSet::from(["team-a".to_owned()])));
        let none = home_for(json!({"kinds": [], "homeFor": []}));
        assert_eq!(none, Some(BTreeSet::new()));
    }

    #[test]
    fn a_site_that_is_drained_takes_nothing_and_does_not_leave() {
        let site = committed(|site| site["spec"]["draining"] = true.into());
        assert!(!site.leaving);
        let states = states(&site, &View::default());
        assert!(states[0].cordoned && states[0].draining && !states[0].leaving);
    }
}
