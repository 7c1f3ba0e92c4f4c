//! The sidecar that pauses a pod for a capture, and the sender's side of that.
//!
//! A pause is one connection with lines of JSON. The sender asks, and the sidecar answers when all
//! processes have stopped. The sender writes `null`, and the sidecar answers whether they have
//! stayed so. They continue at that point, or at the deadline, or when the connection ends.
//!
//! A request without a time pauses nothing. The sidecar answers with the containers of its pod.

use std::io::{BufReader, Read as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::control::token_digest;
pub use crate::processes::Processes;
use crate::server::Server;
use crate::wire::{read_line, write_line};

/// The longest pause that a sidecar grants, which is the highest `standby.maxPause`.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// How long a connection or a line may take within a cluster.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The longest request in bytes. Any pod can send one, and the sidecar has little memory.
const MAX_REQUEST: u64 = 1024;

#[derive(Serialize, Deserialize)]
struct Request {
    token: String,
    millis: Option<u64>,
}

/// Why there is no capture, although the movers work.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Missed(pub String);

pub(crate) fn too_long(limit: Duration) -> Missed {
    Missed(format!(
        "the refresh needs a longer pause than the {limit:?} of `standby.maxPause`; raise that, or use the application's own replication"
    ))
}

/// A running sidecar. Dropping it continues the processes.
pub struct Sidecar {
    server: Server,
    processes: Arc<Processes>,
}

impl Sidecar {
    /// Continues the processes, which a predecessor may have left stopped, and opens the port.
    ///
    /// # Errors
    /// When the address cannot be used.
    pub fn start(listen: SocketAddr, digest: String, processes: Processes) -> Result<Self> {
        processes.resume();
        let processes = Arc::new(processes);
        let (own, turn) = (Arc::clone(&processes), Mutex::new(()));
        let server = Server::start(listen, move |stream| {
            stream.set_read_timeout(Some(5 * ANSWER_TIME))?;
            let request: Request = read_line(&mut BufReader::new((&stream).take(MAX_REQUEST)))?;
            let is_allowed = token_digest(&request.token) == digest;
            let Some(millis) = request.millis else {
                ensure!(is_allowed, "the token is wrong");
                return write_line(&stream, &own.containers()?);
            };
            let serve = || {
                ensure!(is_allowed, "it expects another token; restart the pod");
                let _turn = turn
                    .try_lock_for(ANSWER_TIME)
                    .context("another pause is under way")?;
                let held = hold(&own, &stream, Duration::from_millis(millis).min(MAX_PAUSE));
                own.resume();
                held
            };
            write_line(&stream, &serve().map_err(|error| format!("{error:#}")))
        })?;
        Ok(Self { server, processes })
    }

    /// Where it takes requests.
    pub fn address(&self) -> SocketAddr {
        self.server.address
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        self.processes.release();
    }
}

fn hold(processes: &Processes, mut stream: &TcpStream, limit: Duration) -> Result<()> {
    let deadline = Instant::now() + limit;
    let stopped = processes.stop(deadline, &processes.proxies(stream)?)?;
    let stopped = stopped.ok_or_else(|| too_long(limit))?;
    write_line(stream, &Ok::<(), String>(()))?;
    // One read ends the pause, so a line that trickles in cannot prolong it.
    let timed = stream.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())));
    timed
        .and_then(|()| stream.read(&mut [0; 16]))
        .map_err(|_| too_long(limit))?;
    ensure!(
        processes.have_rested(&stopped)?,
        "a process was continued during the pause"
    );
    Ok(())
}

/// The main processes of the containers beside a sidecar. A sidecar stays as it is until the
/// next rollout of its pod, so it may not know this request.
pub(crate) fn containers(sidecar: SocketAddr, token: &str) -> Result<Vec<u32>> {
    let stream = TcpStream::connect_timeout(&sidecar, ANSWER_TIME)?;
    stream.set_read_timeout(Some(ANSWER_TIME))?;
    let token = token.to_owned();
    write_line(
        &stream,
        &Request {
            token,
            millis: None,
        },
    )?;
    read_line(&mut BufReader::new(stream))
}

/// The connections to all sidecars. Dropping it continues their pods.
pub(crate) struct Pause(Vec<(SocketAddr, BufReader<TcpStream>)>);

fn failed(at: SocketAddr, error: impl std::fmt::Display) -> Missed {
    Missed(format!(
        "the volumes keep changing, and the pod at {} cannot be paused: {error}",
        at.ip()
    ))
}

impl Pause {
    /// No pod is paused unless all can be reached.
    pub fn connect(sidecars: &[SocketAddr]) -> Result<Self, Missed> {
        if sidecars.is_empty() {
            return Err(Missed("the volumes keep changing, and no running pod has the sidecar that pauses it; if this lasts, restart the pods that write them".to_owned()));
        }
        let connect = |at: &SocketAddr| match TcpStream::connect_timeout(at, ANSWER_TIME) {
            Ok(stream) => Ok((*at, BufReader::new(stream))),
            Err(error) => Err(failed(*at, error)),
        };
        sidecars
            .iter()
            .map(connect)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub fn begin(&mut self, token: &str, limit: Duration) -> Result<(), Missed> {
        let request = Request {
            token: token.to_owned(),
            millis: Some(limit.as_millis() as u64),
        };
        self.ask(&request, limit + ANSWER_TIME)
    }

    /// Succeeds if all pods were paused from `begin` until now.
    pub fn end(mut self) -> Result<(), Missed> {
        self.ask(&(), ANSWER_TIME)
    }

    fn ask(&mut self, request: &impl Serialize, time: Duration) -> Result<(), Missed> {
        for (at, lines) in &self.0 {
            lines
                .get_ref()
                .set_read_timeout(Some(time))
                .map_err(|error| failed(*at, error))?;
            write_line(lines.get_ref(), request).map_err(|error| failed(*at, error))?;
        }
        for (at, lines) in &mut self.0 {
            let answer: Result<(), String> =
                read_line(lines).map_err(|error| failed(*at, error))?;
            answer.map_err(|error| failed(*at, error))?;
        }
        Ok(())
    }
}
