//! Waits for the demo application, and finds leftover processes.

use std::path::Path;
use std::time::{Duration, Instant};

use krake_testnet::client::NodeClient;
use krake_testnet::is_ready;
use krake_testnet::process::ProcessId;

pub const APP: &str = "/apis/krake.dev/v1/namespaces/default/applications/shop";
pub const SOON: Duration = Duration::from_secs(60);
pub const LOOK: Duration = Duration::from_millis(100);

/// Waits for a state. If it does not come, the error names it with `what`.
pub async fn until<T>(what: &str, mut state: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + SOON;
    loop {
        if let Some(found) = state().await {
            return found;
        }
        assert!(Instant::now() < end, "not within {SOON:?}: {what}");
        tokio::time::sleep(LOOK).await;
    }
}

/// The site where the application is ready, as this node sees it.
pub async fn ready_at(client: &NodeClient) -> Option<String> {
    let app = client.get(APP).await.ok().filter(is_ready)?;
    let copies = app["status"]["copies"].as_array()?;
    let active = copies.iter().find(|copy| copy["role"] == "active")?;
    (active["state"] == "Ready").then(|| active["site"].as_str().unwrap().to_owned())
}

/// Processes that were started for the testnet in this directory and still run.
pub fn left_behind(directory: &Path) -> Vec<String> {
    let place = directory.display().to_string();
    let own = std::process::id();
    let mut left = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let arguments = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        let alive = ProcessId::of(pid).is_some_and(ProcessId::is_alive);
        if pid != own && alive && arguments.contains(&place) {
            left.push(format!("{pid} {arguments}"));
        }
    }
    left
}
