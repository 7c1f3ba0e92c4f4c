//! Real PostgreSQL and Redis in a testnet with containers, and their clients.
//!
//! The clients run between the sites, and try the `NodePort` of each. So they outlast every fault.

mod load;
mod redis;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use itertools::Itertools as _;
use krake_testnet::containers::Host;
use krake_testnet::packages::{Prefix, debian, once, output_of};
use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use serde_json::Value;

pub use self::load::{Commit, Load, Recorder};
pub use self::redis::Redis;
use crate::{Testnet, succeeded, wait_for};

const BUILD: &str = include_str!("postgres/images.sh");
/// Time limit for the database to answer, also after a crash on a busy machine.
const ANSWER_WITHIN: Duration = Duration::from_secs(180);
/// A killed site closes no connection, so the clients have to notice its silence.
const CONNECTION: &str = "port=30432 user=postgres dbname=postgres sslmode=disable \
    gssencmode=disable connect_timeout=2 tcp_user_timeout=3000 keepalives_idle=1 \
    keepalives_interval=1 password=trial";

fn packages() -> Prefix {
    let names = ["busybox-static", "postgresql", "redis-server"];
    debian("databases", &names, &Progress::default()).expect("the packages of the databases")
}

/// The host between the sites.
fn hub(net: &Testnet) -> Host {
    let state = Directory::new(net.directory()).and_then(|directory| directory.require());
    let network = state.expect("the testnet's state").network;
    network.expect("the testnet has containers").hub
}

/// Asserts that the number of each commit is one of these lines.
fn assert_among(rows: &str, commits: &[Commit]) {
    let rows: BTreeSet<u64> = rows.lines().flat_map(str::parse).collect();
    let numbers = commits.iter().map(|commit| commit.number);
    let lost: Vec<u64> = numbers.filter(|number| !rows.contains(number)).collect();
    assert!(
        !commits.is_empty() && lost.is_empty(),
        "of {} commits, these are lost: {lost:?}",
        commits.len()
    );
}

/// The directory with the images `postgres.tar`, `redis.tar` and `clients.tar`.
pub fn images() -> PathBuf {
    let build = |out: &Path| {
        let mut bash = Command::new("bash");
        bash.args(["-c", BUILD, "images.sh"]);
        output_of(bash.arg(packages().0).arg(out)).map(drop)
    };
    once("database-images", &[BUILD], &Progress::default(), build).expect("the images")
}

/// The Application `db`: a StatefulSet whose pod `db-0` has the claim `data-db-0`.
pub fn application() -> Value {
    serde_saphyr::from_str(include_str!("postgres/db.yaml")).expect("a valid manifest")
}

/// The database of [`application`], at whichever site it runs.
#[derive(Debug, Clone)]
pub struct Postgres {
    hub: Host,
    connection: String,
    packages: Prefix,
    programs: PathBuf,
}

impl Postgres {
    /// Imports the image, applies an [`application`], and fills the tables of pgbench. Each unit of
    /// `scale` takes 15 MB.
    pub fn start(net: &Testnet, app: &Value, scale: u32) -> Self {
        net.run(&["import", &images().join("postgres.tar").to_string_lossy()]);
        succeeded(&net.sites()[0].apply(app));
        let db = Self::connect(net);
        db.run("pgbench", &["-iq", "-IdtGvp", &format!("--scale={scale}")]);
        db
    }

    /// Waits for a new database at the `NodePort` 30432, and creates the table `commits`.
    pub fn connect(net: &Testnet) -> Self {
        let hosts = net.sites().iter().filter_map(|site| site.address).join(",");
        let packages = packages();
        // apt does not get what the machine has installed.
        let programs = [&packages.0, Path::new("/")]
            .into_iter()
            .filter_map(|root| root.join("usr/lib/postgresql").read_dir().ok())
            .find_map(|mut versions| Some(versions.next()?.ok()?.path().join("bin")));
        let db = Self {
            hub: hub(net),
            connection: format!("host={hosts} {CONNECTION}"),
            programs: programs.expect("the programs of PostgreSQL"),
            packages,
        };
        db.query("create table commits (number bigint primary key)");
        db
    }

    /// The same database at another address, such as that of a gateway.
    #[must_use]
    pub fn at(&self, address: std::net::SocketAddr) -> Self {
        let (host, port) = (address.ip(), address.port());
        Self {
            connection: format!("{CONNECTION} host={host} port={port}"),
            ..self.clone()
        }
    }

    /// A command for a client such as `psql` or `pgbench`.
    pub fn client(&self, program: &str, arguments: &[&str]) -> Command {
        let own = self.programs.join(program);
        let program = match own.strip_prefix(&self.packages.0) {
            Ok(installed) if !own.exists() => Path::new("/").join(installed),
            _ => own,
        };
        let mut command = self.hub.command(&program).expect("the testnet runs");
        command.envs(self.packages.environment());
        command.args(arguments).arg(&self.connection);
        command
    }

    /// The output of a client, which runs again while it cannot connect.
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        wait_for("the database answers", ANSWER_WITHIN, || {
            match output_of(&mut self.client(program, arguments)) {
                Err(error) if error.to_string().contains("connection to server at") => None,
                result => Some(result.expect("the client succeeds")),
            }
        })
    }

    /// Waits until the database answers, and returns the rows of a statement.
    pub fn query(&self, statement: &str) -> String {
        self.run("psql", &["-XAtqc", statement]).trim().to_owned()
    }

    /// Asserts that the database has all these commits.
    pub fn assert_has(&self, commits: &[Commit]) {
        assert_among(&self.query("select number from commits"), commits);
    }

    /// Asserts that `pg_amcheck` finds no damage.
    pub fn assert_intact(&self) {
        self.run("pg_amcheck", &["--install-missing", "--heapallindexed"]);
    }

    /// Asserts that tables and indexes are sound, and that no transaction of pgbench is torn.
    pub fn assert_sound(&self) {
        self.assert_intact();
        let balanced = "select (select sum(abalance) from pgbench_accounts) = all (values \
            ((select sum(bbalance) from pgbench_branches)), \
            ((select coalesce(sum(delta), 0) from pgbench_history)))";
        assert_eq!(self.query(balanced), "t", "the balances of pgbench differ");
    }
}
