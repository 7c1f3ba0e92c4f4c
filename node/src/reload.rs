//! `systemctl reload`: applies changes of the site's metrics while the node runs.

use std::sync::Arc;
use std::time::Duration;

use krake_config::Config;
use krake_node_federation::federation::Federation;
use krake_node_site::sources::Sources;
use krake_spec::constraint::unknown_metric;
use nix::time::{ClockId, clock_gettime};
use tokio::signal::unix::Signal;
use tracing::{info, warn};

use crate::systemd;

/// How long a started node waits until it complains about metrics that the federation does not
/// define. A new node does not have the catalog yet.
const PATIENCE: Duration = Duration::from_secs(30);

/// Reads the configuration again, from the same file, environment and flags as at the start.
pub type Read = Box<dyn Fn() -> anyhow::Result<Config> + Send + Sync>;

/// Reads the configuration after each SIGHUP until the program ends, and applies its metrics.
/// `running` is the configuration with which the node was started.
pub(crate) async fn on_hangups(
    mut hangup: Signal,
    read: Read,
    running: Config,
    sources: Arc<Sources>,
    federation: Federation,
) {
    let first = tokio::time::timeout(PATIENCE, hangup.recv()).await;
    let mut has_signal = match first {
        Ok(signal) => signal.is_some(),
        Err(_) => {
            tell_undefined(&running, &federation);
            hangup.recv().await.is_some()
        }
    };
    while has_signal {
        // sd_notify(3) wants the time at which the reload begins, for `Type=notify-reload`.
        let begun = clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(Duration::ZERO, Duration::from);
        let begun = begun.as_micros();
        systemd::notify(&format!("RELOADING=1\nMONOTONIC_USEC={begun}"));
        let status = match read() {
            Ok(config) => {
                sources.apply(&config);
                tell_undefined(&config, &federation);
                applied(&running.changed_keys(&config))
            }
            Err(error) => {
                warn!(%error, "the configuration is not valid: nothing was changed");
                format!("The configuration is not valid, so it was not reloaded: {error}")
            }
        };
        let status = status.replace('\n', " ");
        systemd::notify(&format!("READY=1\nSTATUS={status}"));
        has_signal = hangup.recv().await.is_some();
    }
}

/// Logs what was applied. Returns the service's status for systemd.
fn applied(others: &[&str]) -> String {
    if others.is_empty() {
        info!("the site's metrics were reloaded");
        return String::new();
    }
    let keys = others.join(", ");
    warn!(
        keys,
        "the site's metrics were reloaded, but other keys have changed, too: restart the node to apply them"
    );
    format!("Restart the node to apply {keys}")
}

/// Logs the metrics that the federation does not define. Their values count when it does.
fn tell_undefined(config: &Config, federation: &Federation) {
    let definitions = federation.definitions();
    let names = config.metric_names().into_iter();
    let names: Vec<&str> = names
        .filter(|name| !definitions.contains_key(*name) && !config.power.names(name))
        .collect();
    if let [first, ..] = names[..] {
        let problem = unknown_metric(first, &definitions);
        let metrics = names.join(", ");
        warn!(metrics, problem, "metrics of this site are not used");
    }
}
