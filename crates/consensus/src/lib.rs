//! Replicated key-value groups on disk, with linearizable reads and watches: the catalog of a
//! federation.
//!
//! Each **group** is a Raft group (Ongaro and Ousterhout 2014, with the library [`raft`]) around an
//! ordered map from text to bytes. A node has a replica of every group. All its replicas share one
//! thread, one log on disk, one sync a round and one message to each other node a round, so a
//! thousand idle groups cost nothing.
//!
//! # Using it
//!
//! A node runs one [`Host`]. The program around it brings the network ([`Transport`]), the clock,
//! and the list of members.
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use krake_consensus::{Command, Config, Expect, Host, MemberInfo, Operation, Owner, Transport};
//! use krake_model::ids::{FederationId, GroupId, NodeId};
//! use krake_model::time::Timestamp;
//!
//! /// The network of a single node.
//! struct Alone;
//!
//! #[async_trait::async_trait]
//! impl Transport for Alone {
//!     fn send(&self, _: NodeId, _: Vec<u8>) -> bool {
//!         false
//!     }
//!     async fn call(&self, _: NodeId, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, String> {
//!         Err("there is no other node".to_owned())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Create the catalog's files, and start the host.
//!     let directory = tempfile::tempdir()?;
//!     let path = directory.path().join("catalog");
//!     let node = NodeId::from_bytes([1; 32]);
//!     let federation = FederationId::from_bytes([2; 32]);
//!     let owner = Owner { federation, node };
//!     krake_consensus::create(&path, owner)?;
//!     let config = Config::new(owner, 1, path, 1);
//!     let host = Host::start(&config, Arc::new(Alone), || Timestamp::from_millis(0))?;
//!
//!     // Name the members, and make a group. Its only voter is this node.
//!     let member = MemberInfo {
//!         replica: 1,
//!         node,
//!         operator: "example".to_owned(),
//!         grid_zone: "DE".to_owned(),
//!         country: "DE".to_owned(),
//!         alive: true,
//!         heard: true,
//!         steady: true,
//!         leaving: false,
//!         cordoned: false,
//!         far: false,
//!     };
//!     host.set_members(vec![member]).await;
//!     let group = GroupId::META;
//!     host.bootstrap(vec![group]).await?;
//!
//!     // Write a key that must not exist yet.
//!     let put = Operation::Put {
//!         key: "greeting".to_owned(),
//!         value: "hello".into(),
//!         expect: Expect::Absent,
//!     };
//!     let timeout = Duration::from_secs(10);
//!     let written = host.propose(group, Command::new(vec![put]), timeout).await?;
//!
//!     // Read it. The barrier makes the read linearizable, on whichever node it happens.
//!     host.read_barrier(&[group], timeout).await?;
//!     let entry = host.get(group, "greeting").expect("it was written");
//!     assert_eq!(entry.value, "hello");
//!     assert_eq!(entry.modified, written.revision);
//!
//!     host.stop().await;
//!     Ok(())
//! }
//! ```
//!
//! Further methods of [`Host`]: [`submit`](Host::submit) is for writes of clients,
//! [`list`](Host::list) reads a range, [`follow`](Host::follow) watches a group from a revision on,
//! [`close`](Host::close) makes reads of several groups consistent, and
//! [`staleness`](Host::staleness) says how old a local read may be. A write of [`PURGE_KEY`]
//! removes replaced values from the files of all nodes.
//!
//! # Reading the code
//!
//! Begin with `command.rs`, which shows what a client can ask. Then follow a write through
//! `host/proposals.rs`, `engine.rs`, `replica.rs` ([a round](#a-round)), `core.rs` and
//! `group/rounds.rs` to `machine.rs`. `docs/internals/algorithms/` describes the algorithms, and
//! what always holds.
//!
//! Modules only use modules above them in this table. A directory has the parts of the module of
//! its name.
//!
//! | layer | module | what it does |
//! | --- | --- | --- |
//! | words | `command` | commands, their results, and the errors of all requests |
//! | | `proposal` | a command on its way to the leader, with its origin and the client that waits |
//! | | `wire` | messages between nodes, and log entries, as they are encoded |
//! | | `inspect` | status of groups and counters, for operators |
//! | | `settings` | identity, timing and limits of a node's replicas |
//! | | `planted` | bugs that the simulator can switch on, to prove that it finds them |
//! | files | `medium` | a directory: on a disk, or in memory for simulations |
//! | | `frame`, `wal` | records with checksums, and the write-ahead log in segments |
//! | pure parts | `machine` | the replicated map of a group: applies commands |
//! | | `log` | the log of a group in memory, as the Raft library reads it |
//! | | `voters` | chooses the voters of a group, and the next step towards them |
//! | | `snapshots` | large snapshots travel in pieces |
//! | | `origins` | counts where writes are submitted, so that the leader can move there |
//! | | `gate` | refuses messages that would make the Raft library panic |
//! | | `disk` | the logs and snapshots of all groups in the files |
//! | logic | `group` | one replica: rounds, reads, membership, sleep, compaction |
//! | | `core` | all groups of a node: frames, peers, leaders; no thread, clock or IO |
//! | | `fast_path` | lets other threads use the core while its own thread waits |
//! | | `replica` | the core together with its files; purges |
//! | watches | `feeds`, `follow` | pass changes to watchers, and keep the newest ones |
//! | the node | `transport`, `inputs` | the network, and the queue of the thread |
//! | | `engine` | the thread `krake-consensus` |
//! | | `host` | the handle: finds leaders, repeats requests, reads, transfers |
//! | aside | `backup` | all groups in one file |
//! | | `simulation` | a deterministic simulator of nodes, networks and disks |
//!
//! # A round
//!
//! The thread works in rounds, each for all groups that have something to do:
//!
//! 1. Take what has arrived: messages, proposals, reads, ticks.
//! 2. Apply what is committed, and collect messages and writes (`Core::collect`).
//! 3. Send the messages that promise nothing, such as a leader's appends.
//! 4. Write to the disk, with one sync for all groups.
//! 5. Send the votes and acknowledgements that had to wait for the disk (`Core::release`).
//! 6. Do the rest (`Core::complete`), and answer clients.

mod backup;
pub mod command;
mod core;
mod disk;
mod engine;
mod fast_path;
mod feeds;
mod follow;
mod frame;
mod gate;
mod group;
mod host;
mod inputs;
mod inspect;
mod log;
mod machine;
mod medium;
mod origins;
mod planted;
mod proposal;
mod replica;
mod settings;
pub mod simulation;
mod snapshots;
#[cfg(test)]
mod testing;
mod transport;
mod voters;
mod wal;
mod wire;

pub use crate::backup::{Backup, BackupError, BackupWriter};
pub use crate::command::{
    Command, Committed, Expect, Operation, ProposeError, ReadError, RequestId, TransferError,
};
pub use crate::disk::{DiskError, create, owner_of};
pub use crate::follow::{Changes, Compacted, Following, KeptChanges};
pub use crate::host::{Config, Earlier, Host, Listed, Part, Staleness};
pub use crate::inspect::{
    Activity, Counters, Details, Durations, GroupDetail, GroupStatus, PeerProgress,
};
pub use crate::machine::{Batch, Change, Entry, GROUP_BYTES_MAX, SUBMITTED_BYTES_MAX};
pub use crate::medium::disk_syncs;
pub use crate::replica::PURGE_KEY;
pub use crate::transport::Transport;
pub use crate::voters::{MemberInfo, Rule, desired_voters, unmet_rule, voter_count};
pub use crate::wal::Owner;
