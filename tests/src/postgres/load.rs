//! Clients that keep a database busy, and connect again whenever it is back.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, SystemTime};

use itertools::Itertools as _;
use krake_testnet::process::{ProcessId, kill_blocking};
use parking_lot::Mutex;

use super::{ANSWER_WITHIN, Postgres};
use crate::wait_for;

/// Time between two commits.
const COMMIT_EVERY: Duration = Duration::from_millis(20);
/// Time between the end of a client and its next start.
const RETRY: Duration = Duration::from_millis(250);
const PSQL: [&str; 2] = ["-XAtq", "--set=ON_ERROR_STOP=1"];

/// A commit that the database has acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Commit {
    /// Its row in the table `commits`.
    pub number: u64,
    /// When the client got the answer.
    pub at: SystemTime,
}

/// A program that is started again and again, until this is dropped.
#[derive(Debug)]
struct Client {
    /// Its process while it runs. `None` ends the thread.
    running: Arc<Mutex<Option<Vec<ProcessId>>>>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    fn start(
        mut command: std::process::Command,
        mut talk: impl FnMut(&mut std::process::Child) + Send + 'static,
    ) -> Self {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let running = Arc::new(Mutex::new(Some(Vec::new())));
        let shared = Arc::clone(&running);
        let mut next = move || {
            shared.lock().as_mut().map(|running| {
                let child = command.spawn().expect("the client can be started");
                *running = Vec::from_iter(ProcessId::of(child.id()));
                child
            })
        };
        let thread = Some(std::thread::spawn(move || {
            while let Some(mut child) = next() {
                talk(&mut child);
                child.wait_with_output().expect("the client ends");
                sleep(RETRY);
            }
        }));
        Self { running, thread }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let running = self.running.lock().take();
        kill_blocking(&running.unwrap_or_default());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A client that records its commits, and others beside it. Dropping it stops them.
#[derive(Debug)]
pub struct Load {
    db: Postgres,
    commits: Arc<Mutex<Vec<Commit>>>,
    clients: Vec<Client>,
}

impl Load {
    /// Starts the client that commits numbered rows, and waits for its first commit.
    pub fn start(db: &Postgres) -> Self {
        let last = db.query("select coalesce(max(number), 0) from commits");
        let mut number: u64 = last.parse().expect("a number");
        let commits = Arc::<Mutex<Vec<Commit>>>::default();
        let record = Arc::clone(&commits);
        let client = Client::start(db.client("psql", &PSQL), move |psql| {
            let mut input = psql.stdin.take().expect("a pipe");
            let mut answers = BufReader::new(psql.stdout.take().expect("a pipe")).lines();
            loop {
                number += 1;
                // psql reaches the second line only if the first one has succeeded.
                let lines = format!("insert into commits values ({number});\n\\echo done\n");
                let is_sent = input.write_all(lines.as_bytes()).is_ok();
                if !is_sent || !matches!(answers.next(), Some(Ok(line)) if line == "done") {
                    return;
                }
                let at = SystemTime::now();
                record.lock().push(Commit { number, at });
                sleep(COMMIT_EVERY);
            }
        });
        let load = Self {
            db: db.clone(),
            commits,
            clients: vec![client],
        };
        load.commits_again();
        load
    }

    /// Also forces up to ten checkpoints a second. Without them, PostgreSQL would repair a copy
    /// that mixes several instants from its log.
    #[must_use]
    pub fn with_checkpoints(mut self) -> Self {
        self.clients
            .push(Client::start(self.db.client("psql", &PSQL), |psql| {
                let mut input = psql.stdin.take().expect("a pipe");
                // The write fails if psql could not connect, and has ended.
                let _ = input.write_all(b"checkpoint \\watch 0.1\n");
            }));
        self
    }

    /// Also runs pgbench, with arguments such as `--rate=20`.
    #[must_use]
    pub fn with_pgbench(mut self, arguments: &[&str]) -> Self {
        let arguments = [&["--no-vacuum", "--time=86400"], arguments].concat();
        self.clients
            .push(Client::start(self.db.client("pgbench", &arguments), |_| {}));
        self
    }

    /// The commits so far, oldest first.
    pub fn commits(&self) -> Vec<Commit> {
        self.commits.lock().clone()
    }

    /// Waits for one more commit, and returns all.
    pub fn commits_again(&self) -> Vec<Commit> {
        let before = self.commits.lock().len();
        wait_for("the client commits", ANSWER_WITHIN, || {
            (self.commits.lock().len() > before).then_some(())
        });
        self.commits()
    }

    /// The longest time between two commits, of which the second came after `since`.
    pub fn downtime(&self, since: SystemTime) -> Duration {
        let times = self.commits_again().into_iter().map(|commit| commit.at);
        let gaps = times.tuple_windows().filter(|(_, next)| *next > since);
        let gaps = gaps.filter_map(|(last, next)| next.duration_since(last).ok());
        gaps.max().unwrap_or_default()
    }
}
