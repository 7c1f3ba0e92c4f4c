//! The findings of `krakectl doctor` that take time. They are made in the background, and only
//! while a user who may read them has a stream.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use futures::FutureExt as _;
use krake_answers::doctor::{Finding, of_peers, of_refusal};
use tokio_util::task::AbortOnDropHandle;

use crate::api::{ApiState, checks, consensus};

/// How often the members of the groups are looked at.
const PEERS_INTERVAL: Duration = Duration::from_secs(3);
/// How often the checks run. They connect to all members, backends and providers.
const CHECKS_INTERVAL: Duration = Duration::from_secs(30);
/// Older findings are left from an earlier stream, and are not shown.
const SHOWN_FOR: Duration = Duration::from_secs(90);

/// The newest result of an examination that is repeated.
#[derive(Default)]
struct Repeated {
    found: Option<(Instant, Vec<Finding>)>,
    running: Option<AbortOnDropHandle<(Instant, Vec<Finding>)>>,
}

impl Repeated {
    fn newest<F>(&mut self, interval: Duration, examine: F) -> Vec<Finding>
    where
        F: Future<Output = Vec<Finding>> + Send + 'static,
    {
        if let Some(ended) = self.running.take_if(|running| running.is_finished()) {
            self.found = ended.now_or_never().and_then(Result::ok);
        }
        self.found.take_if(|(at, _)| at.elapsed() >= SHOWN_FOR);
        let is_due = self
            .found
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= interval);
        if is_due && self.running.is_none() {
            let task = tokio::spawn(examine.map(|found| (Instant::now(), found)));
            self.running = Some(AbortOnDropHandle::new(task));
        }
        self.found
            .iter()
            .flat_map(|(_, found)| found)
            .cloned()
            .collect()
    }
}

#[derive(Default)]
pub(super) struct Examinations {
    peers: Repeated,
    checks: Repeated,
}

impl Examinations {
    pub(super) fn of_peers(&mut self, shared: &ApiState) -> Vec<Finding> {
        let federation = shared.parts.federation.clone();
        self.peers.newest(PEERS_INTERVAL, async move {
            let peers = consensus::peers(&federation)
                .await
                .map_err(|problem| problem.detail);
            let read = |peers| serde_json::from_value(peers).map_err(|error| error.to_string());
            match peers.and_then(read) {
                Ok(peers) => of_peers(&peers),
                Err(reason) => vec![of_refusal(&federation.site, reason)],
            }
        })
    }

    pub(super) fn of_checks(&mut self, shared: &ApiState) -> Vec<Finding> {
        let shared = Arc::clone(shared);
        self.checks.newest(CHECKS_INTERVAL, async move {
            let answer = checks::show(State(shared)).await.ok();
            let found = answer
                .and_then(|mut answer| serde_json::from_value(answer["findings"].take()).ok());
            found.unwrap_or_default()
        })
    }
}
