//! The federation's network: libp2p over QUIC and TCP, for members only.
//!
//! It carries:
//! - consensus frames: one ordered stream for each peer, or a direct connection when there are many
//! - calls: requests with an answer, over one stream for each peer
//! - signed site reports: gossipsub, and an exchange for reports that gossip missed
//! - pings, which measure round-trip times and detect silent members
//! - requests to join, from nodes that are not members yet
//!
//! Members that cannot dial each other are connected through a third one.
//!
//! Start with [`Network`]. Whether a silent member counts as lost is decided in `verdict.rs`.
//!
//! Each module only uses those below it: `network.rs` with `network/`, then `behaviour`, `streams`,
//! `verdict` and `view`, then `pace`, `patience` and `types`.

mod behaviour;
mod network;
mod pace;
mod patience;
mod streams;
mod types;
mod verdict;
mod view;

pub use crate::network::Network;
pub use crate::pace::{report_interval, report_spacing, suspect_after};
pub use crate::streams::{CALL_BYTES_MAX, CallError};
pub use crate::types::{Handler, NetworkConfig, NetworkError, Peer, Traffic};
pub use crate::verdict::{Opinions, Verdict, verdict};
pub use crate::view::{Seen, View};
