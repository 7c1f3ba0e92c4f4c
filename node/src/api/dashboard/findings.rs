//! The findings of `krakectl doctor` that take time. They are made in the background, and only
//! while a user who may read them has a stream.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use futures::FutureExt as _;
use krake_answers::doctor::{Finding, of_peers, of_refusal};
use krake_node_objects::secrets::findings::findings;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{ApiState, checks, consensus};

/// How often the members of the groups are looked at.
const PEERS_INTERVAL: Duration = Duration::from_secs(3);
/// How often the checks run. They connect to all members, backends and providers.
const CHECKS_INTERVAL: Duration = Duration::from_secs(30);
/// How soon the checks run after a site has gone or come, or after their number of findings has
/// changed. A gateway reconnects within that time.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// Older findings are left from an earlier stream, and are not shown.
const SHOWN_FOR: Duration = Duration::from_secs(90);

/// The newest result of an examination that is repeated.
#[derive(Default)]
struct Repeated {
    found: Option<(Instant, Vec<Finding>)>,
    /// Whether that result may be about a change that is still under way.
    is_unsettled: bool,
    running: Option<AbortOnDropHandle<(Instant, Vec<Finding>)>>,
}

impl Repeated {
    /// Drops the result, and repeats the examination after [`SETTLING_TIME`].
    fn forget(&mut self) {
        if self.found.is_some() {
            *self = Self {
                found: Some((Instant::now(), Vec::new())),
                is_unsettled: true,
                running: None,
            };
        }
    }

    fn newest<F>(&mut self, interval: Duration, examine: F) -> Vec<Finding>
    where
        F: Future<Output = Vec<Finding>> + Send + 'static,
    {
        if let Some(ended) = self.running.take_if(|running| running.is_finished()) {
            let count =
                |found: &Option<(_, Vec<_>)>| found.as_ref().map_or(0, |(_, all)| all.len());
            let found = ended.now_or_never().and_then(Result::ok);
            self.is_unsettled = count(&found) != count(&self.found);
            self.found = found;
        }
        let interval = match self.is_unsettled {
            true => interval.min(SETTLING_TIME),
            false => interval,
        };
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
    /// Notes that a site has gone or come. The last checks would name its symptoms as faults.
    pub(super) fn forget_checks(&mut self) {
        self.checks.forget();
    }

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
            let mut of_secrets = findings(&shared.parts.federation, &|_| true);
            // Operators of sites get these findings too, and may not list all applications.
            for finding in &mut of_secrets {
                finding.applications.clear();
            }
            let answer = checks::show(State(shared)).await.ok();
            let found = answer
                .and_then(|mut answer| serde_json::from_value(answer["findings"].take()).ok());
            let mut found: Vec<Finding> = found.unwrap_or_default();
            found.extend(of_secrets);
            found
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn checks_from_before_a_change_of_the_sites_are_dropped_and_repeated_soon() {
        let stale = vec![Finding::new("a gateway does not answer", "open the port")];
        let mut checks = Repeated {
            found: Some((Instant::now(), stale)),
            ..Repeated::default()
        };
        checks.forget();
        assert_eq!(checks.newest(CHECKS_INTERVAL, std::future::pending()), []);
        assert!(checks.running.is_none());
        checks.found = Some((
            Instant::now().checked_sub(SETTLING_TIME).unwrap(),
            Vec::new(),
        ));
        checks.newest(CHECKS_INTERVAL, std::future::pending());
        assert!(checks.running.is_some());
    }
}
