//! Tries the ports of new machines. A machine is ready when it has accepted one connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::Gateway;
use crate::reach::Hop;

/// The pause between two attempts at one machine.
const PAUSE: Duration = Duration::from_secs(1);
/// The most connections that are being tried.
const AT_ONCE: usize = 64;

/// Keeps the gateway's list of machines that have answered.
pub(crate) async fn run(gateway: Arc<Gateway>) {
    loop {
        let routes = gateway.routes();
        let checks = routes.local.iter().flat_map(|local| &local.checks);
        let (known, mut answered) = (gateway.answered.lock().clone(), BTreeSet::new());
        let mut attempts = JoinSet::new();
        for (id, address) in checks {
            if known.contains(id) {
                answered.insert(id.clone());
                continue;
            }
            if attempts.len() >= AT_ONCE {
                answered.extend(attempts.join_next().await.and_then(Result::ok).flatten());
            }
            let (gateway, id, hop) = (Arc::clone(&gateway), id.clone(), Hop::Pod(*address));
            attempts.spawn(async move { gateway.open("", &hop).await.is_ok().then_some(id) });
        }
        answered.extend(attempts.join_all().await.into_iter().flatten());
        *gateway.answered.lock() = answered;
        tokio::time::sleep(PAUSE).await;
    }
}
