//! Feeds the dashboard's model from this node's replicas and its view.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use krake_answers::dashboard::{
    Cursor, Examined, JobRow, Model, Scope, SeenGateway, SeenSite, StoredApp, StoredJob,
};
use krake_answers::health::{self, View};
use krake_consensus::Entry;
use krake_gossip::Seen;
use krake_model::jobs::JobKind;
use krake_model::traffic::Protocol;
use krake_model::{AppKey, GroupId, NodeId, Revision, Timestamp, Viewed as _};
use krake_node_catalog::catalog::{Catalog, parse};
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::{is_cordoned, is_draining};
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_node_objects::access::Caller;
use krake_owner::world::World as _;

use super::findings::Examinations;
use crate::api::live_status::add_site;
use crate::api::{ApiState, savings, status};

/// How long the model is used for further streams before it is updated.
const LASTS: Duration = Duration::from_millis(900);
/// How often round trips are read. Their number grows with the square of the sites.
const ROUND_TRIPS_INTERVAL: Duration = Duration::from_secs(10);

/// The revisions of an Application and of its Placement.
type Revisions = (Revision, Option<Revision>);
/// The revisions that were read of each application, and when its health expires.
type Known = HashMap<String, (Revisions, Option<Timestamp>)>;
/// The plain Jobs of a shard by their keys, each with the revision that was read.
type Jobs = HashMap<String, (Revision, Option<StoredJob>)>;

/// The model, and what was read into it.
#[derive(Default)]
pub(super) struct Feed {
    model: Model,
    updated_at: Option<Instant>,
    round_trips_at: Option<Instant>,
    /// What was read of each shard: its revision, and those of its applications by their keys.
    read: BTreeMap<GroupId, (Option<Revision>, Known)>,
    /// The plain Jobs of each shard, and its revision when they were read.
    jobs: BTreeMap<GroupId, (Option<Revision>, Jobs)>,
    /// The view by which the health of applications was judged.
    view: View,
    /// When the newest report of each node arrived, by both clocks. Converting it once keeps the
    /// row of a silent site the same.
    arrivals: BTreeMap<NodeId, (Instant, Timestamp)>,
    examinations: Examinations,
}

fn stored_app(
    group: GroupId,
    key: &str,
    app: &Entry,
    placement: Option<&Entry>,
    view: &View,
) -> Option<StoredApp> {
    let (namespace, name) = records::object_names(key);
    let object = parse(key, app)?;
    Some(StoredApp {
        assessment: health::of(&object, view),
        key: AppKey::new(namespace, name),
        group,
        object,
        placement: placement
            .and_then(|one| parse(key, one))
            .unwrap_or_default(),
        modified: placement.map_or(app.modified, |one| one.modified.max(app.modified)),
    })
}

/// The gateways of each node, by backend.
fn gateways(federation: &Federation) -> BTreeMap<NodeId, BTreeMap<String, SeenGateway>> {
    let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (at, gateway) in federation.gateways().into_values() {
        let certificates = gateway.announcement.certificates.values();
        let loopback_port = |protocol| {
            let mut addresses = gateway.announcement.public.get(&protocol)?.iter();
            Some(
                addresses
                    .rfind(|address| address.ip().is_loopback())?
                    .port(),
            )
        };
        let seen = SeenGateway {
            local_http_port: loopback_port(Protocol::Http),
            local_tls_port: loopback_port(Protocol::Tls),
            silent: gateway.is_silent,
            certificates: certificates.len(),
            failing_certificates: (certificates.filter(|one| !one.valid || one.problem.is_some()))
                .count(),
        };
        all.entry(at.node).or_default().insert(at.backend, seen);
    }
    all
}

impl Feed {
    pub(super) fn new() -> Self {
        Self {
            model: Model::new(rand::random()),
            ..Self::default()
        }
    }

    /// The next event of a stream.
    pub(super) fn event(
        &mut self,
        shared: &ApiState,
        caller: &Caller,
        cursor: &mut Cursor,
    ) -> String {
        if self.updated_at.is_none_or(|at| at.elapsed() >= LASTS) {
            self.update(shared);
        }
        let grants = (shared.parts.access.directory().policy).grants(&caller.principal);
        let namespaces = Vec::from_iter(grants.iter().map(|grant| grant.namespace.as_str()));
        let (user, sites) = (&caller.principal.name, self.model.site_names());
        let scope = Scope::of(user, &namespaces, &sites, |wanted| caller.may(wanted));
        let mut examined = Examined::default();
        if scope.reads_peers {
            examined.peers = self.examinations.of_peers(shared);
        }
        if scope.reads_checks {
            examined.checks = self.examinations.of_checks(shared);
        }
        self.model.event(&scope, examined, cursor, now())
    }

    /// The plain Jobs of these kinds in a namespace, in no order.
    pub(super) fn jobs(
        &mut self,
        catalog: &Catalog,
        namespace: &str,
        kinds: &[JobKind],
    ) -> Vec<JobRow> {
        self.read_jobs(catalog);
        let all = self.jobs.values().flat_map(|(_, jobs)| jobs.values());
        let rows = all.filter_map(|(_, job)| job.as_ref()?.row_in(namespace, kinds));
        rows.cloned().collect()
    }

    fn update(&mut self, shared: &ApiState) {
        let federation = &shared.parts.federation;
        self.model.next_version();
        self.read_sites(federation);
        let status = status::typed(federation, shared.parts.defaults.ready_timeout);
        let view = status
            .as_ref()
            .map_or_else(|| View::at(now()), |one| View::of(one, now()));
        self.read_applications(&federation.catalog, &view);
        self.read_jobs(&federation.catalog);
        if !view.is_like(&self.view) {
            self.examinations.forget_checks();
        }
        self.view = view;
        let name = &federation.genesis.name;
        (self.model).set_federation(name, &federation.site, status, savings::played_day(shared));
        self.model.set_metrics(&federation.definitions());
        self.updated_at = Some(Instant::now());
    }

    /// Reads the applications that have changed. A shard that cannot be read keeps its rows.
    fn read_applications(&mut self, catalog: &Catalog, view: &View) {
        let mut has_lost_some = false;
        let is_same_view = view.is_like(&self.view);
        let holds =
            |expires: Option<Timestamp>| is_same_view && expires.is_none_or(|at| at > view.now);
        for group in catalog.shard_groups() {
            let (read_at, known) = self.read.remove(&group).unwrap_or_default();
            let revision = Some(catalog.revision(group));
            if revision == read_at && known.values().all(|one| holds(one.1))
                || catalog.check_here(&[group]).is_err()
            {
                self.read.insert(group, (read_at, known));
                continue;
            }
            let mut found = HashMap::with_capacity(known.len());
            for (key, entry) in catalog.list(group, "applications/") {
                let placement = key.replacen("applications/", "placements/", 1);
                let placement = catalog.get(group, &placement);
                let revisions = (entry.modified, placement.as_ref().map(|one| one.modified));
                let same = known
                    .get(&key)
                    .filter(|one| one.0 == revisions && holds(one.1));
                let mut expires = same.and_then(|one| one.1);
                if same.is_none()
                    && let Some(app) = stored_app(group, &key, &entry, placement.as_ref(), view)
                {
                    expires = app.assessment.expires;
                    self.model.put_application(app);
                }
                found.insert(key, (revisions, expires));
            }
            has_lost_some |= known.keys().any(|key| !found.contains_key(key));
            self.read.insert(group, (revision, found));
        }
        if has_lost_some {
            self.model.retain_applications(|group, key| {
                let read = self.read.get(&group);
                read.is_some_and(|(_, found)| found.contains_key(&*records::app_key(key)))
            });
        }
    }

    /// Reads the plain Jobs that have changed, and counts again if there are any.
    fn read_jobs(&mut self, catalog: &Catalog) {
        let mut have_changed = false;
        for group in catalog.shard_groups() {
            let (read_at, known) = self.jobs.entry(group).or_default();
            let revision = Some(catalog.revision(group));
            if revision == *read_at || catalog.check_here(&[group]).is_err() {
                continue;
            }
            let mut before = std::mem::take(known);
            for (key, entry) in krake_node_objects::plain::jobs::entries_in(catalog, group, "") {
                let same = before.remove(&key).filter(|one| one.0 == entry.modified);
                have_changed |= same.is_none();
                let job =
                    same.or_else(|| Some((entry.modified, StoredJob::of(&parse(&key, &entry)?))));
                known.extend(job.map(|job| (key, job)));
            }
            have_changed |= !before.is_empty();
            *read_at = revision;
        }
        if have_changed {
            let all = self.jobs.values().flat_map(|(_, jobs)| jobs.values());
            self.model.set_jobs(all.filter_map(|(_, job)| job.as_ref()));
        }
    }

    fn arrival(&mut self, seen: &Seen) -> Timestamp {
        let known = self.arrivals.get(&seen.report.node);
        if let Some((_, time)) = known.filter(|(arrived, _)| *arrived == seen.arrived) {
            return *time;
        }
        let time = now().plus_millis(-(seen.age(Instant::now()).as_millis() as i64));
        self.arrivals.insert(seen.report.node, (seen.arrived, time));
        time
    }

    fn read_sites(&mut self, federation: &Federation) {
        let catalog = &federation.catalog;
        if catalog.check_here(&[GroupId::META]).is_err() {
            return;
        }
        let view = federation.network.view().borrow().clone();
        let (mut names, mut sites) = (BTreeMap::new(), Vec::new());
        let mut gateways = gateways(federation);
        for (_, mut object, _) in catalog.read_all(&records::objects("sites", "")) {
            let node = object["spec"]["node"].as_str();
            let node = node.and_then(|node| node.parse().ok());
            let name = object.view().try_name().map(str::to_owned);
            let (Some(node), Some(name)) = (node, name) else {
                continue;
            };
            add_site(federation, &mut object);
            let seen = view.get(&node);
            let heard_at = seen.map(|seen| match federation.is_unheard(&node) {
                // Another node may have passed on the report long after it was made.
                true => self.arrival(seen).min(seen.report.observed_at),
                false => self.arrival(seen),
            });
            names.insert(node, name.clone());
            sites.push(SeenSite {
                name,
                cordoned: is_cordoned(&object),
                draining: is_draining(&object),
                object,
                report: seen.map(|seen| &*seen.report),
                heard_at,
                gateways: gateways.remove(&node).unwrap_or_default(),
            });
        }
        self.model.set_sites(sites);
        self.arrivals.retain(|node, _| names.contains_key(node));
        if (self.round_trips_at).is_none_or(|at| at.elapsed() >= ROUND_TRIPS_INTERVAL) {
            self.read_round_trips(federation, &names);
        }
    }

    fn read_round_trips(&mut self, federation: &Federation, names: &BTreeMap<NodeId, String>) {
        self.round_trips_at = Some(Instant::now());
        let moment = federation.moment();
        let measured = &moment.geography().rtts_micros;
        for (node, name) in names {
            let times = names.iter().filter_map(|(other, name)| {
                let micros = measured.get(&(*node, *other))?;
                Some((name.clone(), (*micros as f64 / 100.0).round() / 10.0))
            });
            self.model.set_round_trips(name.clone(), &times.collect());
        }
    }
}
