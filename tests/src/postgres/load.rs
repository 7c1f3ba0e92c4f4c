//! Clients that keep a database busy, and connect again whenever it is back.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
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
    /// Its entry in the table or set `commits`.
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
        mut command: Command,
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

/// A client that commits numbers and records them. Dropping it stops it.
#[derive(Debug)]
pub struct Recorder {
    commits: Arc<Mutex<Vec<Commit>>>,
    _client: Client,
}

impl Recorder {
    /// Commits the numbers after `number`, and waits for the first. The command gets the `request`
    /// for each, and acknowledges it with the line `1`.
    pub(super) fn start(command: Command, mut number: u64, request: fn(u64) -> String) -> Self {
        let commits = Arc::<Mutex<Vec<Commit>>>::default();
        let record = Arc::clone(&commits);
        let client = Client::start(command, move |child| {
            let mut input = child.stdin.take().expect("a pipe");
            let mut answers = BufReader::new(child.stdout.take().expect("a pipe")).lines();
            loop {
                number += 1;
                let is_sent = input.write_all(request(number).as_bytes()).is_ok();
                if !is_sent || !matches!(answers.next(), Some(Ok(line)) if line == "1") {
                    return;
                }
                let at = SystemTime::now();
                record.lock().push(Commit { number, at });
                sleep(COMMIT_EVERY);
            }
        });
        let recorder = Self {
            commits,
            _client: client,
        };
        recorder.commits_again();
        recorder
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

/// A [`Recorder`] for PostgreSQL, and other clients beside it. Dropping it stops them.
#[derive(Debug)]
pub struct Load {
    db: Postgres,
    recorder: Recorder,
    clients: Vec<Client>,
}

impl std::ops::Deref for Load {
    type Target = Recorder;

    fn deref(&self) -> &Recorder {
        &self.recorder
    }
}

impl Load {
    /// Starts the client that commits numbered rows, and waits for its first commit.
    pub fn start(db: &Postgres) -> Self {
        let last = db.query("select coalesce(max(number), 0) from commits");
        let last = last.parse().expect("a number");
        // psql reaches the second line only if the first one has succeeded.
        let insert = |number| format!("insert into commits values ({number});\n\\echo 1\n");
        Self {
            db: db.clone(),
            recorder: Recorder::start(db.client("psql", &PSQL), last, insert),
            clients: Vec::new(),
        }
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
}
