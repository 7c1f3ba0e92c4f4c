//! `krake-node guard`: stops exclusive applications in a cluster while their site's node is silent.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::routing::get;
use http::StatusCode;
use krake_k8s_driver::ClusterGuard;
use krake_lease::GUARD_INTERVAL;
use krake_node_catalog::clock::steady;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};

/// How often the guard looks while the cluster has no exclusive application. A new one gets more
/// time than that for its first renewal.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);

/// Serves `/readyz`, which succeeds while the guard's last check of the cluster did.
async fn serve_readiness(
    address: SocketAddr,
    works: watch::Receiver<Option<bool>>,
) -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen at {address}"))?;
    let ready = move || {
        std::future::ready(match *works.borrow() {
            Some(true) => (StatusCode::OK, "ok\n"),
            _ => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the guard cannot see the cluster; its log says why\n",
            ),
        })
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/readyz", get(ready))).into_future());
    Ok(())
}

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// When the kubeconfig or the address cannot be used.
pub async fn guard(
    kubeconfig: Option<&Path>,
    context: Option<String>,
    listen: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut guard = ClusterGuard::new(kubeconfig, context).await?;
    let works = watch::Sender::new(None);
    if let Some(address) = listen {
        serve_readiness(address, works.subscribe()).await?;
    }
    let work = async {
        loop {
            let looked = guard.look(steady).await;
            if works.send_replace(Some(looked.is_ok())) != Some(looked.is_ok()) {
                match &looked {
                    Ok(copies) => info!(copies, "the guard watches the exclusive applications"),
                    Err(error) => warn!(%error, "the guard cannot see the cluster"),
                }
            }
            let is_idle = looked.is_ok_and(|copies| copies == 0);
            tokio::time::sleep(if is_idle {
                IDLE_INTERVAL
            } else {
                GUARD_INTERVAL
            })
            .await;
        }
    };
    tokio::select! {
        () = work => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}
