//! System tests of moves with data and of standbys, with real containers.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod accidents;
mod charts;
mod common;
mod continuity;
mod database;
mod gateways;
mod handover;
mod maintenance;
mod movers;
mod recovery;
mod release;
mod residency;
mod sealed;
mod snapshots;
mod storage;
mod victims;

use common::*;
