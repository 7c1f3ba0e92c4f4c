//! Gateways: what clients notice of moves and failovers, and what two gateways cost.

mod federation;
mod memory;
pub mod network;
pub mod proxies;
pub mod server;
pub mod several;
mod speed;

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// With this limit, a gateway gives one application the files for 10,000 TCP streams.
const OPEN_FILES: u64 = 40_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Moves and failovers in a testnet of three sites.
    Federation,
    /// Speed and memory of gateways without nodes.
    Proxies,
}

pub async fn run(only: Option<Part>, before: Option<PathBuf>) {
    raise_open_files();
    if only != Some(Part::Proxies) {
        federation::run().await;
    }
    if only != Some(Part::Federation) {
        network::run_proxies(before);
    }
}

/// Measures speed and memory. The network namespace is new, so all ports are free.
pub async fn in_namespace(node: &Path, before: Option<&Path>) {
    let _delay = network::set_up();
    server::start();
    speed::run(node).await;
    speed::run_https(node, before).await;
    memory::run(node).await;
}

/// Children inherit the limit. Only a privileged process may raise the hard limit.
fn raise_open_files() {
    let set = |limit| setrlimit(Resource::RLIMIT_NOFILE, limit, limit);
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    set(OPEN_FILES).or_else(|_| set(hard)).unwrap();
}
