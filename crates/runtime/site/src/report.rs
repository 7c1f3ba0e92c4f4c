//! Builds, signs and gossips the site's report, after changes and at regular intervals.

mod steering;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_config::{Config, PowerConfig};
use krake_metric_sources::ask::{Answers, Measured};
use krake_metric_sources::config::MetricSource;
use krake_metric_sources::units;
use krake_metric_sources::values::{SourceState, Values};
use krake_model::forecast::Forecast;
use krake_model::report::{BackendReport, METRICS_MAX, RTTS_MAX, RoomReport, SiteReport};
use krake_model::{NodeId, Resources, SignedReport};
use krake_node_catalog::clock::now;
use krake_node_federation::datadir::Identity;
use krake_node_federation::federation::Federation;
use krake_savings::Hour;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::warn;

use super::forecasts::Forecaster;
use crate::agent::Agent;

/// The longest error message of a backend in a report.
const MESSAGE_CHARS_MAX: usize = 500;

/// How often the reporter checks whether a report is due.
const LOOK: Duration = Duration::from_millis(250);

/// How long the first report waits for the answers of the site's clusters and metric sources.
/// A restart should not make the site lose its metrics for a moment.
const FIRST_ANSWER: Duration = Duration::from_secs(5);

/// Builds and publishes reports.
pub struct Reporter {
    federation: Federation,
    agent: Agent,
    identity: Arc<Identity>,
    boot: u64,
    interval: Duration,
    /// Whether the round-trip times in reports are those of the distances between the sites. The
    /// sites of a testnet share one machine.
    plays_distances: bool,
    /// The metrics with which the operator steers the site's power.
    pub power: PowerConfig,
    values: Mutex<Values>,
    forecaster: Mutex<Forecaster>,
    changed: Notify,
}

/// Selects [`RTTS_MAX`] round-trip times. The next report has others.
fn in_turns(
    rtts: &BTreeMap<NodeId, Duration>,
    sequence: u64,
) -> impl Iterator<Item = (&NodeId, &Duration)> {
    let turns = rtts.len().div_ceil(RTTS_MAX).max(1) as u64;
    let first = (sequence % turns) as usize * RTTS_MAX;
    rtts.iter().skip(first).take(RTTS_MAX)
}

impl std::fmt::Debug for Reporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reporter").finish_non_exhaustive()
    }
}

impl Reporter {
    /// Makes a reporter with the configured metrics.
    pub fn new(
        federation: Federation,
        agent: Agent,
        identity: Arc<Identity>,
        boot: u64,
        config: &Config,
    ) -> Arc<Self> {
        let hour = config.testnet.hour.map(Hour::of).unwrap_or_default();
        let mut values = Values::default();
        values.configure(config.all_metrics(), &[], now());
        Arc::new(Self {
            federation,
            agent,
            identity,
            boot,
            interval: config.limits.report_interval,
            plays_distances: config.testnet.fault_injection,
            forecaster: Mutex::new(Forecaster::new(hour)),
            power: config.power.clone(),
            values: Mutex::new(values),
            changed: Notify::new(),
        })
    }

    /// Takes values of metrics that the site's operator has sent. They count until a source has
    /// newer ones, or the program ends.
    ///
    /// # Errors
    /// When the site would have too many metrics. Then nothing changes.
    pub fn set_metrics(&self, metrics: BTreeMap<String, f64>) -> Result<(), String> {
        self.values.lock().push(metrics, now())?;
        self.changed.notify_one();
        Ok(())
    }

    /// Applies another configuration of the site's metrics.
    pub fn configure(&self, metrics: BTreeMap<String, f64>, sources: &[MetricSource]) {
        self.values.lock().configure(metrics, sources, now());
        self.changed.notify_one();
    }

    /// Takes the answers of a source. Returns its state if other metrics fail than before.
    /// `believed` has the metrics for which the source has shown that its unit is right.
    pub fn measured(
        &self,
        source: &str,
        answers: Answers,
        believed: &mut BTreeSet<String>,
    ) -> Option<SourceState> {
        let definitions = self.federation.definitions();
        let check = |(name, answer): (String, Result<Measured, String>)| {
            let answer = answer.and_then(|measured| {
                units::accept(&name, measured, &definitions, &definitions.specs, believed)
            });
            (name, answer)
        };
        let answers = answers.into_iter().map(check).collect();
        let mut values = self.values.lock();
        let news = values.take(source, answers);
        if news.is_urgent {
            self.changed.notify_one();
        }
        let state = values.sources().get(source);
        state.filter(|_| news.has_other_problems).cloned()
    }

    /// The site's metrics as they are now, and how its sources answered.
    pub fn values(&self) -> Values {
        self.values.lock().clone()
    }

    /// Publishes reports until the program ends.
    pub async fn run(self: Arc<Self>) {
        let (mut boot, mut sequence) = (self.boot, 0);
        let catalog = &self.federation.catalog;
        let mut unheard = self.federation.network.unheard();
        let mut read_only = catalog.is_read_only();
        let mut neighbours = 0;
        let mut look = tokio::time::interval(LOOK);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last = tokio::time::Instant::now();
        let mut first = true;
        let mut changed = false;
        let mut site = self.agent.capacity.changes();
        let clusters = self.agent.capacity.has_asked(FIRST_ANSWER);
        let sources = tokio::time::timeout(FIRST_ANSWER, self.sources_answered());
        let _ = tokio::join!(clusters, sources);
        loop {
            tokio::select! {
                () = self.changed.notified() => changed = true,
                Ok(()) = site.changed() => changed = true,
                _ = look.tick() => {
                    let now = self.federation.network.unheard();
                    changed |= !now.keys().eq(unheard.keys());
                    unheard = now;
                    if self.plays_distances {
                        let now = self.federation.usual_rtts().len();
                        changed |= std::mem::replace(&mut neighbours, now) != now;
                    }
                    changed |= read_only != catalog.is_read_only();
                    read_only = catalog.is_read_only();
                }
            }
            let members = self.federation.network.member_count();
            let wait = if changed {
                krake_gossip::report_spacing(members)
            } else {
                krake_gossip::report_interval(members).max(self.interval)
            };
            if !first && last.elapsed() < wait {
                continue;
            }
            (first, changed) = (false, false);
            // If this node's files were rolled back, the others have a later report and would
            // ignore older ones. So this node continues after that one.
            let known = self.federation.network.view();
            let known = known
                .borrow()
                .get(&self.federation.own)
                .map(|seen| seen.report.freshness());
            if let Some((later, _)) = known.filter(|known| *known > (boot, sequence)) {
                (boot, sequence) = (later + 1, 0);
            }
            sequence += 1;
            last = tokio::time::Instant::now();
            let report = self.build(boot, sequence);
            let id = self.federation.genesis.federation_id();
            let signed = id
                .and_then(|id| SignedReport::sign(&report, &id, |bytes| self.identity.sign(bytes)));
            match signed {
                Ok(signed) => self.federation.network.publish(signed).await,
                Err(error) => warn!(%error, "the report could not be made"),
            }
        }
    }

    /// Waits until all sources have answered, or failed.
    async fn sources_answered(&self) {
        while !self.values().sources().values().all(|one| one.is_asked) {
            tokio::time::sleep(LOOK / 5).await;
        }
    }

    fn build(&self, boot: u64, sequence: u64) -> SiteReport {
        let values = self.values();
        let mut metrics = values.metrics();
        let readings = values.readings();
        let rtts = match self.plays_distances {
            true => self.federation.usual_rtts(),
            false => self.federation.network.rtts(),
        };
        let mut sorted: Vec<Duration> = rtts.values().copied().collect();
        sorted.sort();
        let median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        metrics
            .entry("latency".to_owned())
            .or_insert(median.as_secs_f64() * 1000.0);
        let mut backends = BTreeMap::new();
        let mut rooms = BTreeMap::new();
        let mut prices = BTreeMap::new();
        let tells_prices = self.federation.exchanges();
        let (mut total_cpu, mut free_cpu) = (0, 0);
        for backend in self.agent.backends() {
            let report = match self.agent.capacity.offer(backend) {
                Ok((total, free, reserved)) => {
                    total_cpu += total.cpu_millis;
                    free_cpu += free.cpu_millis;
                    BackendReport {
                        healthy: true,
                        message: String::new(),
                        total,
                        free,
                        reserved,
                    }
                }
                Err(message) => BackendReport {
                    healthy: false,
                    // It may be the whole page of a proxy, and the size of a report is limited.
                    message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
                    total: Resources::ZERO,
                    free: Resources::ZERO,
                    reserved: Resources::ZERO,
                },
            };
            if let Ok(inventory) = &*backend.inventory.lock()
                && backend.driver.capabilities().exchanges
            {
                let room = RoomReport {
                    largest: inventory.largest,
                    others: inventory.others.clone(),
                };
                rooms.insert(backend.name.clone(), Arc::new(room));
            }
            let list = backend.market.lock().prices();
            if tells_prices && report.healthy && !list.is_empty() {
                prices.insert(backend.name.clone(), list);
            }
            backends.insert(backend.name.clone(), report);
        }
        if total_cpu > 0 {
            let load = 1.0 - free_cpu as f64 / total_cpu as f64;
            metrics.entry("load".to_owned()).or_insert(load);
        }
        let power = self.agent.power.metrics();
        if metrics.len() + power.len() <= METRICS_MAX {
            metrics.extend(power);
        }
        SiteReport {
            node: self.federation.own,
            boot,
            sequence,
            observed_at: now(),
            metrics,
            backends,
            rtts_micros: in_turns(&rtts, sequence)
                .map(|(node, rtt)| (*node, rtt.as_micros() as u64))
                .collect(),
            unreachable: self
                .federation
                .network
                .unheard()
                .into_iter()
                .map(|(node, silence)| (node, silence.as_millis() as u64))
                .collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            read_only: self.federation.catalog.is_read_only(),
            rooms,
            prices,
            readings,
            silences: self.silences(),
            forecasts: self.forecasts(&values),
        }
    }

    fn forecasts(&self, values: &Values) -> BTreeMap<String, Forecast> {
        let mut forecaster = self.forecaster.lock();
        let mut all = forecaster.forecasts(&self.federation, values, now());
        // The site acts only on a published schedule.
        for (_, one) in all.iter_mut().filter(|(name, _)| self.power.names(name)) {
            one.values.truncate(one.published.into());
        }
        all
    }

    /// How long the backends that do not answer have been silent, in milliseconds.
    fn silences(&self) -> BTreeMap<String, u64> {
        let backends = self.agent.backends().iter();
        let silences = backends.filter_map(|backend| {
            let since = (*backend.silent_since.lock())?;
            Some((backend.name.clone(), since.elapsed().as_millis() as u64))
        });
        silences.collect()
    }
}
