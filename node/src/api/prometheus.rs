//! `/metrics`: this node's own metrics, in the OpenMetrics text format.
//!
//! Some values of the site are shown, too; operators set those through `/v1/metrics`.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};
use krake_consensus::{Details, Durations, disk_syncs};
use krake_gossip::Seen;
use krake_metric_sources::values::Values;
use krake_node_catalog::clock;
use krake_node_federation::datadir::DataDir;
use krake_node_federation::federation::{self, Federation};
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::Semaphore;

use super::ApiState;
use super::consensus::lags;
use super::limits::Limits;
use super::live_status::member_state;
use super::request_metrics::RequestMetrics;

/// The media type of the answer.
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// How long the consensus thread or a file may take to answer. A disk that hangs blocks them, and
/// exactly then the other metrics are needed.
const LOOK_TIME: Duration = Duration::from_secs(1);

/// The states of members, as in `/v1/status`.
const PEER_STATES: [&str; 4] = ["Alive", "ReadOnly", "Suspect", "Lost"];

/// Metrics of the site that are shown here: their name in the federation, and their name and help
/// here.
const SITE_METRICS: [(&str, &str, &str); 5] = [
    (
        "carbon",
        "site_carbon_intensity_grams_per_kilowatt_hour",
        "Carbon intensity of the site's electricity",
    ),
    (
        "price",
        "site_price_per_kilowatt_hour",
        "Price of the site's electricity",
    ),
    (
        "pue",
        "site_pue_ratio",
        "Power usage effectiveness of the site",
    ),
    (
        "erf",
        "site_erf_ratio",
        "Share of the site's energy that is used again, as heat",
    ),
    (
        "load",
        "site_load_ratio",
        "Share of the site's processors that is in use",
    ),
];

/// Answers with all metrics of this node.
pub(super) async fn show(State(shared): State<ApiState>) -> Response {
    let federation = &shared.parts.federation;
    let details = federation.catalog.details(LOOK_TIME).await;
    let owned = shared.parts.owner.owned();
    let (limits, requests) = (&shared.limits, &shared.requests);
    let values = shared.parts.reporter.values();
    let mut registry = Registry::with_prefix("krake");
    super::gateway_metrics::register(&mut registry, &shared.parts.agent);
    super::transfers::register(&mut registry, &federation.catalog).await;
    super::health::register(&mut registry, &shared.parts.views).await;
    last_backup(&mut registry, &shared.parts.data_dir, LOOK_TIME).await;
    match write(
        registry,
        federation,
        &values,
        owned,
        limits,
        requests,
        details.as_ref(),
    ) {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The time of the last backup, unless the disk fails or takes longer than `limit`. Another process
/// writes it, so it is read for each request.
async fn last_backup(registry: &mut Registry, data_dir: &Path, limit: Duration) {
    // A disk that hangs must not cost one more thread for each request.
    static READING: Semaphore = Semaphore::const_new(1);
    let data_dir = data_dir.to_owned();
    let reading = async {
        let turn = READING.acquire().await.ok()?;
        let read = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            DataDir::last_backup(&data_dir)
        });
        read.await.ok()?.ok()
    };
    let Ok(Some(last)) = tokio::time::timeout(limit, reading).await else {
        return;
    };
    let time: Gauge = Gauge::default();
    time.set(last.map_or(0, |at| at.as_millis() / 1000));
    registry.register_with_unit(
        "backup_last_timestamp",
        "When `krake-node backup` last saved the catalog through this node; 0 if it never has",
        Unit::Seconds,
        time,
    );
}

/// `owned` is the number of applications that this node decides about.
fn write(
    mut registry: Registry,
    federation: &Federation,
    values: &Values,
    owned: usize,
    limits: &Limits,
    requests: &RequestMetrics,
    details: Option<&Details>,
) -> Result<String, std::fmt::Error> {
    let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
    registry.register("build", "The binary that runs here", build);
    requests.register(&mut registry);
    view(&mut registry, federation);
    peers(&mut registry, federation);
    site(&mut registry, federation);
    sources(&mut registry, values);
    gauges(&mut registry, federation, owned);
    counters(&mut registry, federation);
    refusals(&mut registry, federation, limits);
    disk(&mut registry, federation);
    if let Some(details) = details {
        replicas(&mut registry, federation, details);
    }
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// A histogram that was counted elsewhere.
#[derive(Debug)]
struct Times {
    seconds: f64,
    classes: Vec<(f64, u64)>,
}

impl Times {
    fn new(durations: &Durations) -> Self {
        Self {
            seconds: durations.seconds(),
            classes: durations.classes(),
        }
    }

    fn count(&self) -> u64 {
        self.classes.iter().map(|(_, count)| count).sum()
    }
}

impl EncodeMetric for Times {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), std::fmt::Error> {
        encoder.encode_histogram::<NoLabelSet>(self.seconds, self.count(), &self.classes, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// A gauge of fractions.
type Measure = Gauge<f64, AtomicU64>;

/// How many members this node hears, and how old its information is.
fn view(registry: &mut Registry, federation: &Federation) {
    let (heard, members) = federation.coverage();
    let coverage = Measure::default();
    coverage.set(heard as f64 / members as f64);
    registry.register(
        "view_coverage_ratio",
        "Share of the members that this node hears, itself included",
        coverage,
    );
    let (now, view) = (Instant::now(), federation.network.view());
    let oldest = view.borrow().values().map(|seen| seen.age(now)).max();
    let age = Measure::default();
    age.set(oldest.unwrap_or_default().as_secs_f64());
    registry.register_with_unit(
        "view_age",
        "Age of the oldest among the newest reports of all sites",
        Unit::Seconds,
        age,
    );
    let age = Measure::default();
    let known = federation.catalog.age();
    age.set(known.map_or(f64::INFINITY, |age| age.as_secs_f64()));
    registry.register_with_unit(
        "catalog_age",
        "How long ago this node had everything that was committed; infinite while it does not know, as without a leader",
        Unit::Seconds,
        age,
    );
}

/// The other members, as this node sees them.
fn peers(registry: &mut Registry, federation: &Federation) {
    let states = Family::<[(&str, &str); 1], Gauge>::default();
    for state in PEER_STATES {
        states.get_or_create(&[("state", state)]).set(0);
    }
    let times = Family::<[(&str, String); 1], Measure>::default();
    let (opinions, read_only) = (federation.opinions(), federation.read_only());
    let round_trips = federation.network.rtts();
    let members = federation.catalog.members().into_iter();
    for member in members.filter(|member| member.node != federation.own) {
        let liveness = federation::liveness(&opinions, &member.node, federation.lost_after);
        let state = member_state(liveness, read_only.contains(&member.node));
        states.get_or_create(&[("state", state)]).inc();
        if let Some(time) = round_trips.get(&member.node) {
            let peer = [("peer", member.site.name)];
            times.get_or_create(&peer).set(time.as_secs_f64());
        }
    }
    registry.register("peers", "Other members, by how they are seen here", states);
    registry.register_with_unit(
        "peer_rtt",
        "Round-trip time to the node of another site",
        Unit::Seconds,
        times,
    );
}

/// The values that this site reports to the others.
fn site(registry: &mut Registry, federation: &Federation) {
    let view = federation.network.view();
    let own = view.borrow().get(&federation.own).cloned();
    let Some(Seen { report, .. }) = own else {
        return;
    };
    for (metric, name, help) in SITE_METRICS {
        let Some(value) = report.metrics.get(metric) else {
            continue;
        };
        let mut labels = vec![("site", federation.site.to_string())];
        let definitions = federation.definitions();
        let unit = definitions.get(metric);
        let unit = unit.and_then(|definition| definition.unit.strip_suffix("/kWh"));
        if let ("price", Some(currency)) = (metric, unit) {
            labels.push(("currency", currency.to_owned()));
        }
        let family = Family::<Vec<(&str, String)>, Measure>::default();
        family.get_or_create(&labels).set(*value);
        registry.register(name, help, family);
    }
    let up = Family::<[(&str, String); 1], Gauge>::default();
    for (name, backend) in &report.backends {
        let cluster = [("cluster", name.clone())];
        up.get_or_create(&cluster).set(backend.healthy.into());
    }
    registry.register("cluster_up", "1 while the site's cluster can be used", up);
}

/// The sources of the site's metrics.
fn sources(registry: &mut Registry, values: &Values) {
    let up = Family::<[(&str, String); 1], Gauge>::default();
    for (source, state) in values.sources() {
        if state.is_asked {
            let works = up.get_or_create(&[("source", source.clone())]);
            works.set(state.problems.is_empty().into());
        }
    }
    registry.register(
        "metric_source_up",
        "1 while a source delivers all of its metrics",
        up,
    );
    let ages = Family::<[(&str, String); 2], Measure>::default();
    let now = clock::now();
    for (metric, reading) in values.readings() {
        if let Some(measured_at) = reading.measured_at {
            let age = ages.get_or_create(&[("metric", metric), ("source", reading.source)]);
            age.set(now.millis_since(measured_at) as f64 / 1000.0);
        }
    }
    registry.register_with_unit(
        "metric_age",
        "How long ago a metric of the site was measured; values in the configuration have no age",
        Unit::Seconds,
        ages,
    );
}

/// The disk under the catalog.
fn disk(registry: &mut Registry, federation: &Federation) {
    let counters = federation.catalog.counters();
    let times = Times::new(&counters.writes);
    let writes: Counter = Counter::default();
    writes.inc_by(times.count());
    registry.register(
        "consensus_writes",
        "Rounds written to the log and synced",
        writes,
    );
    let syncs: Counter = Counter::default();
    syncs.inc_by(disk_syncs());
    registry.register(
        "disk_syncs",
        "Times that the disk had to make something of the catalog durable: rounds, and whatever is written beside them",
        syncs,
    );
    let seconds: Counter<f64, AtomicU64> = Counter::default();
    seconds.inc_by(times.seconds);
    registry.register_with_unit(
        "consensus_write",
        "Time that rounds took to be written and synced",
        Unit::Seconds,
        seconds,
    );
    registry.register_with_unit(
        "consensus_write_duration",
        "How long each round took to be written and synced",
        Unit::Seconds,
        times,
    );
    let slow: Gauge = Gauge::default();
    slow.set(counters.disk_slow.load(Ordering::Relaxed).into());
    registry.register(
        "disk_slow",
        "1 while writes take so long that other nodes lead what they can",
        slow,
    );
    let age = Measure::default();
    age.set(counters.round.age().as_secs_f64());
    registry.register_with_unit(
        "consensus_round_age",
        "How long the round in progress has taken, writes included; a disk that hangs shows here",
        Unit::Seconds,
        age,
    );
}

/// The lag of other replicas in the groups that this node leads, and the snapshots under way.
fn replicas(registry: &mut Registry, federation: &Federation, details: &Details) {
    let mut gauge = |name: &str, help: &str, value: u64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    };
    gauge(
        "consensus_snapshots_sending",
        "Large snapshots on their way to other nodes now",
        details.sending as u64,
    );
    gauge(
        "consensus_snapshots_receiving",
        "Large snapshots on their way from other nodes now",
        details.receiving as u64,
    );
    let lags = lags(details);
    let behind = Family::<[(&str, String); 1], Gauge>::default();
    for member in federation.catalog.members() {
        if let Some(lag) = lags.get(&member.replica) {
            let entries = i64::try_from(lag.entries).unwrap_or(i64::MAX);
            let site = [("site", member.site.name)];
            behind.get_or_create(&site).set(entries);
        }
    }
    registry.register(
        "consensus_replica_lag_entries",
        "Entries that a site lacks, in the group led here in which it lacks most, once it has answered",
        behind,
    );
}

/// Requests, connections and frames beyond a limit.
fn refusals(registry: &mut Registry, federation: &Federation, limits: &Limits) {
    registry.register(
        "http_requests_refused",
        "RequestMetrics that were told to come back: this node had as many of their class as it takes",
        limits.refused.clone(),
    );
    let connections = Family::<[(&str, &str); 1], Counter>::default();
    for (way, limit) in [("tcp", &limits.tcp), ("socket", &limits.socket)] {
        let refused = connections.get_or_create(&[("way", way)]);
        refused.inc_by(limit.refused());
    }
    registry.register(
        "http_connections_refused",
        "Connections of the API answered with 503: this node had as many as it takes",
        connections,
    );
    let dropped = Family::<[(&str, &str); 1], Counter>::default();
    let sent = &federation.network.traffic().frames_dropped;
    let received = &federation.catalog.counters().frames_dropped;
    for (direction, count) in [("sent", sent), ("received", received)] {
        let dropped = dropped.get_or_create(&[("direction", direction)]);
        dropped.inc_by(count.load(Ordering::Relaxed));
    }
    registry.register(
        "frames_dropped",
        "Consensus frames that were dropped because too many waited",
        dropped,
    );
}

fn gauges(registry: &mut Registry, federation: &Federation, owned: usize) {
    let correction = Measure::default();
    correction.set(clock::correction(&federation.network).as_secs_f64());
    registry.register_with_unit(
        "clock_correction",
        "What stamps leave out of this node's clock: it is ahead of most others by a minute and this",
        Unit::Seconds,
        correction,
    );
    let mut gauge = |name: &str, help: &str, value: usize| {
        let gauge: Gauge = Gauge::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    };
    let groups = federation.catalog.status().borrow().clone();
    let working = groups.values().filter(|group| !group.failed);
    gauge("groups", "Groups with a replica here", working.count());
    let led = groups.values().filter(|group| group.leads).count();
    gauge("groups_led", "Groups this node leads", led);
    let counters = federation.catalog.counters();
    let ahead = counters.stamps_ahead_ms.load(Ordering::Relaxed) / 1000;
    gauge(
        "stamps_ahead_seconds",
        "How far the catalog's stamps are ahead of this node's clock",
        ahead as usize,
    );
    // A group without a replica here is not in the list.
    let with_leader = groups.values().filter(|group| group.leader.is_some());
    let expected = usize::from(federation.catalog.shards) + 1;
    let leaderless = expected.saturating_sub(with_leader.count());
    gauge(
        "groups_without_leader",
        "Groups whose leader is not known here",
        leaderless,
    );
    gauge("apps_owned", "Applications this node decides about", owned);
    gauge(
        "members",
        "Members of the federation",
        federation.catalog.members().len(),
    );
    let connected = federation.network.connected().borrow().len();
    gauge(
        "peers_connected",
        "Members with a connection now",
        connected,
    );
    gauge(
        "peers_silent",
        "Members that have been silent lately",
        federation.network.unheard().len(),
    );
    gauge(
        "disk_full",
        "1 while there is no disk space for the catalog and this node is read-only",
        usize::from(federation.catalog.is_full()),
    );
    let sizes = groups.keys().map(|id| federation.catalog.size(*id).1);
    let bytes: u64 = sizes.clone().sum();
    gauge("catalog_bytes", "Bytes the catalog holds", bytes as usize);
    gauge(
        "catalog_group_bytes",
        "Bytes that the largest group holds; at 56 MiB nothing new is taken from outside",
        sizes.max().unwrap_or(0) as usize,
    );
    let followed = groups.values().filter(|group| !group.leads).count();
    gauge(
        "groups_followed",
        "Groups with a replica here that this node does not lead",
        followed,
    );
}

fn counters(registry: &mut Registry, federation: &Federation) {
    let traffic = federation.network.traffic();
    let consensus = federation.catalog.counters();
    for (name, help, counted) in [
        (
            "consensus_terms",
            "Terms that began, over all groups",
            &consensus.terms,
        ),
        (
            "consensus_leader_changes",
            "Times another leader, or none, was found",
            &consensus.leader_changes,
        ),
        (
            "consensus_proposals",
            "Commands proposed here",
            &consensus.proposals,
        ),
        (
            "consensus_applied_entries",
            "Log entries applied",
            &consensus.applied,
        ),
        (
            "consensus_reads",
            "Reads that asked for confirmation",
            &consensus.reads,
        ),
        (
            "consensus_refused_messages",
            "Messages of other members that were refused",
            &consensus.refused,
        ),
        (
            "consensus_snapshots_sent",
            "Snapshots sent to other replicas",
            &consensus.snapshots_sent,
        ),
        (
            "consensus_snapshot_pieces_sent",
            "Pieces of large snapshots sent to other replicas, repeated ones too",
            &consensus.snapshot_pieces_sent,
        ),
        (
            "consensus_snapshots_installed",
            "Snapshots of other replicas that were installed",
            &consensus.snapshots_installed,
        ),
        (
            "frames",
            "Consensus frames from other nodes",
            &traffic.frames,
        ),
        (
            "questions",
            "Questions and pings from other nodes",
            &traffic.questions,
        ),
        ("reports", "Reports over gossip", &traffic.reports),
        (
            "connections",
            "Connections made with other nodes",
            &traffic.connections,
        ),
        (
            "quic_connections",
            "Connections made with other nodes over QUIC; the others are over TCP",
            &traffic.quic_connections,
        ),
        (
            "direct_connections",
            "Connections made with other nodes on one link for consensus frames alone, beside the others",
            &traffic.direct_connections,
        ),
    ] {
        let counter: Counter = Counter::default();
        counter.inc_by(counted.load(Ordering::Relaxed));
        registry.register(name, help, counter);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use krake_consensus::{Expect, PeerProgress};
    use krake_fixtures::{NOON, alone};
    use krake_metric_sources::ask::Measured;
    use krake_model::report::{BackendReport, SiteReport};
    use krake_model::{AppKey, SignedReport};
    use krake_node_catalog::catalog::PATIENCE;
    use serde_json::json;

    use super::*;

    const RULES: &str = include_str!("../../../packaging/monitoring/krake.rules.yml");
    const DASHBOARD: &str = include_str!("../../../packaging/monitoring/krake.dashboard.json");
    /// The manual's page about alerts.
    const ALERTS: &str = include_str!("../../../docs/alerts.md");

    #[test]
    fn the_manual_says_what_to_do_for_exactly_the_alerts_of_the_rules() {
        let after = |text: &'static str, start: &str| -> Vec<&str> {
            let lines = text.lines();
            let names = lines.filter_map(|line| line.trim().strip_prefix(start));
            names.collect()
        };
        let alerts = after(RULES, "- alert: Krake");
        assert!(alerts.contains(&"BackupOld"), "{alerts:?}");
        assert_eq!(alerts, after(ALERTS, "### Krake"));
    }

    #[tokio::test]
    async fn the_time_of_the_last_backup_comes_from_the_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let shown = async || {
            let (mut registry, mut text) = (Registry::default(), String::new());
            last_backup(&mut registry, directory.path(), PATIENCE).await;
            encode(&mut text, &registry).unwrap();
            text
        };
        let sample = "\nbackup_last_timestamp_seconds";
        assert!(shown().await.contains(&format!("{sample} 0\n")));
        DataDir::note_backup(directory.path(), NOON).unwrap();
        let seconds = NOON.as_millis() / 1000;
        assert!(shown().await.contains(&format!("{sample} {seconds}\n")));
    }

    /// Fails if a text names a metric that is not among the known ones.
    fn assert_all_served(text: &str, known: &BTreeSet<String>) {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let wanted: BTreeSet<&str> = words.filter(|word| word.starts_with("krake_")).collect();
        assert!(!wanted.is_empty(), "{text}");
        for name in wanted {
            assert!(known.contains(name), "there is no {name} in {known:?}");
        }
    }

    /// The names of the samples of a metric family.
    fn samples_of(family: &str, kind: &str) -> Vec<String> {
        let suffixes: &[&str] = match kind {
            "counter" => &["_total"],
            "histogram" => &["_bucket", "_sum", "_count"],
            "info" => &["_info"],
            _ => &[""],
        };
        let suffixes = suffixes.iter();
        suffixes.map(|suffix| format!("{family}{suffix}")).collect()
    }

    /// Publishes a report of the node that is alone in this directory.
    async fn report(federation: &Federation, directory: &Path) {
        let data = DataDir::open_existing(&directory.join("data")).unwrap();
        let identity = data.identity(rand::random).unwrap();
        let backend = ("default".to_owned(), BackendReport::default());
        let report = SiteReport {
            node: federation.own,
            boot: 1,
            sequence: 1,
            observed_at: NOON,
            metrics: ["carbon", "price", "load"]
                .map(|name| (name.to_owned(), 0.5))
                .into(),
            backends: BTreeMap::from([backend]),
            rtts_micros: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            version: String::new(),
            read_only: false,
            rooms: BTreeMap::new(),
            prices: BTreeMap::new(),
            readings: BTreeMap::new(),
            silences: BTreeMap::new(),
            forecasts: BTreeMap::new(),
        };
        let id = federation.genesis.federation_id().unwrap();
        let signed = SignedReport::sign(&report, &id, |bytes| identity.sign(bytes));
        federation.network.publish(signed.unwrap()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_alert_and_panel_finds_its_metrics_and_each_says_what_it_is() {
        let directory = tempfile::tempdir().unwrap();
        let federation = alone(directory.path()).await;
        report(&federation, directory.path()).await;
        let catalog = &federation.catalog;
        let mut details = catalog.details(PATIENCE).await.unwrap();
        // As if a replica followed, one entry behind.
        let meta = &mut details.groups[0];
        meta.peers.push(PeerProgress {
            replica: 1,
            matched: meta.last - 1,
        });
        let limits = Limits::default();
        limits.refused.get_or_create(&[("class", "watches")]).inc();
        let requests = RequestMetrics::default();
        let mut values = Values::default();
        let source = "type = 'file'\npath = '/f'\nmetrics = {carbon = 'c', price = 'p'}";
        values.configure(BTreeMap::new(), &[toml::from_str(source).unwrap()], NOON);
        let (value, at, warning) = (5.0, clock::now(), None);
        let answers = [
            (
                "carbon".to_owned(),
                Ok(Measured {
                    value,
                    at,
                    warning,
                    is_too_old: false,
                    future: Vec::new(),
                }),
            ),
            ("price".to_owned(), Err("no answer".to_owned())),
        ];
        values.take("file", answers.into());
        let standby = json!({"id": "1", "site": "lund", "capturedAt": at.plus_millis(-600_000), "maxLossSeconds": 900, "bytes": 1});
        let db = json!({"metadata": {"creationTimestamp": at.plus_millis(-600_000)}, "status": {"standby": standby, "conditions": [{"type": "StandbyCurrent", "status": "True"}]}});
        let group = federation.catalog.group_of(&AppKey::new("a", "db"));
        let db = krake_node_catalog::catalog::put(
            "applications/a/db",
            db.to_string().into(),
            Expect::Any,
        );
        catalog.propose(group, vec![db]).await.unwrap();
        catalog.catch_up(&[group]).await.unwrap();
        let mut registry = crate::api::gateway_metrics::tests::example();
        crate::api::transfers::register(&mut registry, &federation.catalog).await;
        let views = crate::api::health::Views::new(&federation, Duration::ZERO);
        crate::api::health::register(&mut registry, &views).await;
        last_backup(&mut registry, directory.path(), PATIENCE).await;
        let text = write(
            registry,
            &federation,
            &values,
            0,
            &limits,
            &requests,
            Some(&details),
        )
        .unwrap();
        let mut known = BTreeSet::new();
        for line in text.lines() {
            if let Some(family) = line.strip_prefix("# TYPE ") {
                let (name, kind) = family.split_once(' ').unwrap();
                assert!(text.contains(&format!("# HELP {name} ")), "{name}");
                known.extend(samples_of(name, kind));
            } else if !line.starts_with('#') {
                let name = line.split(['{', ' ']).next().unwrap();
                assert!(known.contains(name), "{line} is of nothing that has a type");
            }
        }
        for user in [RULES, DASHBOARD, ALERTS] {
            assert_all_served(user, &known);
        }

        let value = |sample: &str| {
            let lines = text.lines().filter_map(|line| line.rsplit_once(' '));
            let found = lines.into_iter().find(|(known, _)| *known == sample);
            let (_, value) = found.unwrap_or_else(|| panic!("there is no {sample} in {text}"));
            value.parse::<f64>().unwrap()
        };
        let writes = value("krake_consensus_writes_total");
        assert!(writes > 0.0);
        // Each round needs at least one.
        assert!(value("krake_disk_syncs_total") >= writes);
        let buckets = "krake_consensus_write_duration_seconds_bucket";
        assert_eq!(value(&format!("{buckets}{{le=\"+Inf\"}}")), writes);
        assert_eq!(value("krake_groups_without_leader"), 0.0);
        assert_eq!(value("krake_disk_slow"), 0.0);
        assert_eq!(value("krake_view_coverage_ratio"), 1.0);
        assert_eq!(value("krake_peers{state=\"Lost\"}"), 0.0);
        assert!(value("krake_catalog_age_seconds") < 60.0);
        let build = format!(
            "krake_build_info{{version=\"{}\"}}",
            env!("CARGO_PKG_VERSION")
        );
        assert_eq!(value(&build), 1.0);
        let behind = "krake_consensus_replica_lag_entries{site=\"oslo\"}";
        assert_eq!(value(behind), 1.0);
        assert_eq!(value("krake_metric_source_up{source=\"file\"}"), 0.0);
        let age = "krake_metric_age_seconds{metric=\"carbon\",source=\"file\"}";
        assert!(value(age) < 60.0);
        let age = r#"krake_standby_age_seconds{namespace="a",application="db"}"#;
        assert!((600.0..660.0).contains(&value(age)));
        catalog.stop().await;
    }
}
