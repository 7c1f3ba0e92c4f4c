//! Reads the values of metrics from the site's sources, each at its own interval.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_config::Config;
use krake_metric_sources::ask::Asker;
use krake_metric_sources::config::MetricSource;
use krake_metric_sources::values::SourceState;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use super::report::Reporter;

/// The smallest part of its interval after which a source is asked again. A part that changes
/// spreads the requests of sites and sources that were started together.
const PART_MIN: f64 = 0.9;
/// The pause after requests that took longer than the interval.
const PAUSE: Duration = Duration::from_millis(100);

/// The sources that are asked at present.
pub struct Sources {
    reporter: Arc<Reporter>,
    running: Mutex<BTreeMap<String, (MetricSource, AbortHandle)>>,
}

impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

impl Sources {
    /// Starts to ask the configured sources.
    pub fn start(reporter: Arc<Reporter>, config: &Config) -> Self {
        let sources = Self {
            reporter,
            running: Mutex::default(),
        };
        sources.apply(config);
        sources
    }

    /// Applies the metrics of another configuration. Sources that it does not change continue.
    pub fn apply(&self, config: &Config) {
        let mut running = self.running.lock();
        let wanted = &config.metric_sources;
        running.retain(|_, (source, task)| {
            let stays = wanted.contains(source);
            if !stays {
                task.abort();
            }
            stays
        });
        self.reporter.configure(config.all_metrics(), wanted);
        for source in wanted {
            running.entry(source.title()).or_insert_with(|| {
                let task = tokio::spawn(follow(source.clone(), Arc::clone(&self.reporter)));
                (source.clone(), task.abort_handle())
            });
        }
    }
}

/// Asks a source until its task is aborted.
async fn follow(source: MetricSource, reporter: Arc<Reporter>) {
    let (title, interval) = (source.title(), source.interval);
    let mut asker = Asker::new(source);
    let (mut warnings, mut believed) = (BTreeMap::new(), BTreeSet::new());
    loop {
        let begun = Instant::now();
        let answers = asker.ask().await;
        let warned = answers.iter().filter_map(|(name, answer)| {
            let warning = answer.as_ref().ok()?.warning.clone()?;
            Some((name.clone(), warning))
        });
        let warned: BTreeMap<String, String> = warned.collect();
        if !warned.keys().eq(warnings.keys())
            && let Some((metric, warning)) = warned.first_key_value()
        {
            warn!(
                source = title,
                metric, warning, "a metric source warns about its values"
            );
        }
        warnings = warned;
        tell(&title, reporter.measured(&title, answers, &mut believed));
        let part = rand::random_range(PART_MIN..1.0);
        let next = begun + interval.mul_f64(part);
        tokio::time::sleep_until(next.max(Instant::now() + PAUSE)).await;
    }
}

/// Logs the state of a source, if other metrics fail than before.
fn tell(title: &str, state: Option<SourceState>) {
    let Some(state) = state else {
        return;
    };
    match state.trouble() {
        Some((metrics, problem)) => warn!(
            source = title,
            metrics, problem, "a metric source fails: the last values stay"
        ),
        None => info!(source = title, "a metric source works again"),
    }
}
