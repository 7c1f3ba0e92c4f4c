//! Movers: their speed, bytes and memory beside rsync, and the downtime of a move with data.

mod copies;
mod downtime;
mod refresh;
mod tools;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use krake_testnet::packages::debian;
use krake_testnet::progress::Progress;
use krake_tests::program;
use serde::{Deserialize, Serialize};

use crate::gateway::{network, server};

/// After this time, all processes in the namespace are killed.
const LIMIT: &str = "3600s";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
enum Part {
    /// The first copy of large files.
    Large,
    /// The first copy of small files.
    Small,
    /// The bytes of a refresh of a busy PostgreSQL.
    Refresh,
    /// The memory for many files.
    Memory,
    /// The move of a busy PostgreSQL, in a testnet with containers.
    Downtime,
}

#[derive(Debug, Clone, Args, Serialize, Deserialize)]
#[group(id = "mover")]
pub struct Flags {
    /// Parts of the scenario `mover`; all by default
    #[arg(long = "mover-parts", value_name = "PART", value_delimiter = ',')]
    parts: Vec<Part>,
    /// Size of its large files together, and of its databases
    #[arg(long = "mover-megabytes", value_name = "N", default_value_t = 2000)]
    megabytes: u32,
    /// Number of its small files; the memory is measured with ten times as many
    #[arg(long = "mover-files", value_name = "N", default_value_t = 100_000)]
    files: u32,
    /// Turns of each of its first copies
    #[arg(long = "mover-turns", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    turns: u16,
    /// Seconds for which its pgbench runs before each refresh, restart and move
    #[arg(long = "mover-seconds", value_name = "N", default_value_t = 20)]
    load_seconds: u64,
}

impl Flags {
    fn has(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// The scale of pgbench, of which each unit takes 15 MB.
    fn scale(&self) -> u32 {
        self.megabytes.div_ceil(15)
    }
}

/// What the program in the namespace has to know.
#[derive(Serialize, Deserialize)]
struct Setup {
    node: PathBuf,
    packages: PathBuf,
    flags: Flags,
}

pub async fn run(flags: &Flags) {
    println!("| measure | Krake | compared with | result |");
    println!("| --- | --- | --- | --- |");
    if flags.parts != [Part::Downtime] {
        let packages = ["rsync", "iproute2", "postgresql"];
        let tools = debian("rsync", &packages, &Progress::default()).unwrap();
        let setup = Setup {
            node: program("krake-node"),
            packages: tools.0.clone(),
            flags: flags.clone(),
        };
        let setup = serde_json::to_string(&setup).unwrap();
        network::run_inside(&tools, LIMIT, &["copies".into(), setup.into()]);
    }
    if flags.has(Part::Downtime) {
        downtime::run(flags).await;
    }
}

/// The network namespace is new, so all ports are free.
pub async fn in_namespace(setup: &str) {
    let setup: Setup = serde_json::from_str(setup).unwrap();
    let _delay = network::set_up();
    server::start();
    let flags = &setup.flags;
    if flags.has(Part::Large) {
        copies::first(&setup, 4, flags.megabytes as usize * 250_000).await;
    }
    if flags.has(Part::Small) {
        copies::first(&setup, flags.files, 4000).await;
    }
    if flags.has(Part::Refresh) {
        refresh::run(&setup).await;
    }
    if flags.has(Part::Memory) {
        copies::memory(&setup, 10 * flags.files).await;
    }
}
