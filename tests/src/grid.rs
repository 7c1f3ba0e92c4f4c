//! A forecast of carbon that a test changes, with short hours.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;
use tempfile::TempDir;

/// The length of an hour in seconds.
const HOUR: u64 = 20;

/// The file from which the sites read the forecast.
#[derive(Debug)]
pub struct Grid(TempDir);

impl Grid {
    /// Begins with clean hours only.
    pub fn clean() -> Self {
        let grid = Self(tempfile::tempdir().expect("a temporary directory"));
        grid.publish(0);
        grid
    }

    /// The arguments of a testnet that follows it.
    pub fn arguments(&self) -> [String; 3] {
        let file = self.0.path().join("grid.json");
        let source = format!(
            r#"--set=metric_sources=[{{name = "grid", type = "file", path = {file:?}, interval = "1s", metrics.carbon = {{query = "$.v", time = "$.t"}}}}]"#
        );
        [
            source,
            format!("--set=testnet.hour={HOUR}s"),
            "--set=metrics={pue = 1.0}".to_owned(),
        ]
    }

    /// Publishes 400 g/kWh for so many hours from the present one, and 100 for the later ones.
    pub fn publish(&self, dirty: u64) {
        let first = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
            / HOUR;
        let times = Vec::from_iter((0..48).map(|hour| (first + hour) * HOUR));
        let values = Vec::from_iter((0..48).map(|hour| if hour < dirty { 400 } else { 100 }));
        let [next, file] = ["grid.new", "grid.json"].map(|name| self.0.path().join(name));
        std::fs::write(&next, json!({"v": values, "t": times}).to_string())
            .expect("a written file");
        std::fs::rename(next, file).expect("a renamed file");
    }
}
