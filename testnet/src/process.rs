//! Processes that may outlive the program that started them, identified so that a reused pid is not
//! mistaken for them.

use std::fs::OpenOptions;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// Time between two checks of a state that is waited for.
pub const LOOK: Duration = Duration::from_millis(20);

/// Time between two checks when this many sites are waited for at once. It grows with their number,
/// so that the checks do not slow down the start.
pub fn look_among(sites: u32) -> Duration {
    LOOK * (sites / 5).max(1)
}

/// Identifies a process by its pid and its start time in clock ticks since boot. This pair is never
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Its pid.
    pub pid: u32,
    /// Field `starttime` of `/proc/PID/stat`.
    pub start_ticks: u64,
}

/// The fields of `/proc/PID/stat` that are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stat {
    state: char,
    parent: u32,
    thread_count: u64,
    start_ticks: u64,
}

fn parse_stat(text: &str) -> Option<Stat> {
    // The second field is the program's name in parentheses, and may contain any character.
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    // Field numbers as in proc(5): `state` is 3, `ppid` 4, `num_threads` 20, `starttime` 22.
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    let thread_count = fields.nth(15)?.parse().ok()?;
    let start_ticks = fields.nth(1)?.parse().ok()?;
    Some(Stat {
        state,
        parent,
        thread_count,
        start_ticks,
    })
}

fn stat(pid: u32) -> Option<Stat> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

impl Stat {
    /// Whether the process still runs. A zombie counts as alive until its last thread has ended,
    /// because its files and ports stay open until then.
    const fn is_alive(self) -> bool {
        !matches!(self.state, 'Z' | 'X') || self.thread_count > 1
    }
}

impl ProcessId {
    /// The process that has this pid now.
    pub fn of(pid: u32) -> Option<Self> {
        let start_ticks = stat(pid)?.start_ticks;
        Some(Self { pid, start_ticks })
    }

    fn stat(self) -> Option<Stat> {
        stat(self.pid).filter(|stat| stat.start_ticks == self.start_ticks)
    }

    /// Whether the process still runs, or holds files and ports.
    pub fn is_alive(self) -> bool {
        self.stat().is_some_and(Stat::is_alive)
    }

    /// Whether the process is stopped by a signal.
    pub fn is_paused(self) -> bool {
        self.stat()
            .is_some_and(|stat| matches!(stat.state, 'T' | 't'))
    }

    /// Sends a signal. Returns whether the process still existed.
    pub fn signal(self, signal: Signal) -> bool {
        let Ok(pid) = i32::try_from(self.pid) else {
            return false;
        };
        self.is_alive() && kill(Pid::from_raw(pid), signal).is_ok()
    }

    /// Waits until the process is gone. Returns false after `limit`.
    pub async fn gone_within(self, limit: Duration) -> bool {
        let end = tokio::time::Instant::now() + limit;
        while self.is_alive() {
            if tokio::time::Instant::now() >= end {
                return false;
            }
            tokio::time::sleep(LOOK).await;
        }
        true
    }
}

/// Sends a signal to processes and all their descendants, such as the containers of a cluster.
pub fn signal_trees(roots: &[ProcessId], signal: Signal) {
    let mut reached: Vec<ProcessId> = roots.to_vec();
    reached.retain(|root| root.signal(signal));
    // Children are listed after their parents got the signal, so a stopped process has no new ones.
    loop {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_reached = |pid: u32| reached.iter().any(|process| process.pid == pid);
        let children: Vec<ProcessId> = pids
            .filter(|pid| !is_reached(*pid) && stat(*pid).is_some_and(|it| is_reached(it.parent)))
            .filter_map(ProcessId::of)
            .collect();
        if children.is_empty() {
            return;
        }
        for child in children {
            child.signal(signal);
            reached.push(child);
        }
    }
}

/// Stops all processes with SIGTERM, and with SIGKILL those that still run after `patience`.
/// Returns how many had to be killed.
pub async fn terminate(processes: &[ProcessId], patience: Duration) -> usize {
    for process in processes {
        process.signal(Signal::SIGTERM);
        // A stopped process only handles SIGTERM after it continues.
        process.signal(Signal::SIGCONT);
    }
    let end = tokio::time::Instant::now() + patience;
    while processes.iter().any(|process| process.is_alive()) && tokio::time::Instant::now() < end {
        tokio::time::sleep(LOOK).await;
    }
    let left = processes.iter().filter(|p| p.is_alive()).count();
    kill_now(processes).await;
    left
}

/// Kills all processes, and waits until they are gone.
pub async fn kill_now(processes: &[ProcessId]) {
    for process in processes {
        process.signal(Signal::SIGKILL);
    }
    for process in processes {
        // No process survives SIGKILL, but one in a disk operation ends only after it.
        process.gone_within(Duration::from_secs(10)).await;
    }
}

/// Like [`kill_now`], for code that is not async.
pub fn kill_blocking(processes: &[ProcessId]) {
    for process in processes {
        process.signal(Signal::SIGKILL);
    }
    let end = std::time::Instant::now() + Duration::from_secs(10);
    while processes.iter().any(|process| process.is_alive()) && std::time::Instant::now() < end {
        std::thread::sleep(LOOK);
    }
}

/// Starts a program in its own process group, so that Ctrl-C in a terminal does not reach it. Its
/// output is appended to `log`.
///
/// # Errors
/// When the log cannot be opened or the program cannot be started.
pub fn spawn_detached(
    program: &Path,
    arguments: &[String],
    environment: &[(&str, &str)],
    log: &Path,
) -> anyhow::Result<ProcessId> {
    let mut command = std::process::Command::new(program);
    command.args(arguments).envs(environment.iter().copied());
    detach(command, Stdio::null(), log)
}

/// Like [`spawn_detached`], for any command and input.
///
/// # Errors
/// Those of [`spawn_detached`].
pub fn detach(
    command: std::process::Command,
    input: Stdio,
    log: &Path,
) -> anyhow::Result<ProcessId> {
    let program = PathBuf::from(command.get_program());
    let output = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot open the log {}", log.display()))?;
    let errors = output.try_clone()?;
    let mut command = tokio::process::Command::from(command);
    command
        .stdin(input)
        .stdout(output)
        .stderr(errors)
        .process_group(0);
    // Settings for the user's own node or krakectl must not affect these processes.
    for (name, _) in std::env::vars_os() {
        if name.as_bytes().starts_with(b"KRAKE_") || name == "KUBECONFIG" {
            command.env_remove(name);
        }
    }
    let child = command
        .spawn()
        .with_context(|| format!("cannot start {}", program.display()))?;
    let pid = child
        .id()
        .with_context(|| format!("{} ended at once", program.display()))?;
    // Dropping the handle does not affect the process; tokio reaps it when it ends.
    ProcessId::of(pid).with_context(|| {
        format!(
            "{} ended at once; its log is {}",
            program.display(),
            log.display()
        )
    })
}

/// The last lines of a log, for an error message.
pub fn tail(log: &Path, lines_max: usize) -> String {
    const BYTES_MAX: usize = 64 * 1024;
    let bytes = std::fs::read(log).unwrap_or_default();
    let from = bytes.len().saturating_sub(BYTES_MAX);
    let text = String::from_utf8_lossy(&bytes[from..]);
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(lines_max);
    lines[first..]
        .iter()
        .map(|line| format!("    {}", line.chars().take(240).collect::<String>()))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Writes a file with mode 0600 atomically.
///
/// # Errors
/// When the file cannot be written.
pub fn write_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let temporary = PathBuf::from(format!("{}.new", path.display()));
    let failed = || format!("cannot write {}", path.display());
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(&temporary)
        .with_context(failed)?;
    file.write_all(bytes).with_context(failed)?;
    std::fs::rename(&temporary, path).with_context(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_with_parentheses_and_blanks_does_not_confuse() {
        let numbers: Vec<String> = (4..=24).map(|field| field.to_string()).collect();
        let text = format!("17 (a) b (c) S {}", numbers.join(" "));
        let expected = Stat {
            state: 'S',
            parent: 4,
            thread_count: 20,
            start_ticks: 22,
        };
        assert_eq!(parse_stat(&text), Some(expected));
        assert_eq!(parse_stat("17 (a"), None);
    }

    #[test]
    fn a_zombie_with_threads_still_holds_its_ports() {
        let stat = |state, thread_count| Stat {
            state,
            parent: 1,
            thread_count,
            start_ticks: 1,
        };
        assert!(stat('Z', 2).is_alive());
        assert!(!stat('Z', 1).is_alive());
        assert!(stat('T', 1).is_alive());
    }

    async fn until(what: &str, state: impl Fn() -> bool) {
        let end = tokio::time::Instant::now() + Duration::from_secs(20);
        while !state() {
            assert!(tokio::time::Instant::now() < end, "not in time: {what}");
            tokio::time::sleep(LOOK).await;
        }
    }

    #[tokio::test]
    async fn a_recycled_pid_is_never_hit() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let arguments = ["60".to_owned()];
        let sleep = spawn_detached(Path::new("sleep"), &arguments, &[], &log).unwrap();
        let other = ProcessId {
            start_ticks: sleep.start_ticks + 1,
            ..sleep
        };
        assert!(!other.is_alive());
        assert!(!other.signal(Signal::SIGKILL));
        assert!(sleep.is_alive());
        assert!(sleep.signal(Signal::SIGSTOP));
        until("it is paused", || sleep.is_paused()).await;
        // SIGTERM must work on a stopped process, too.
        assert_eq!(terminate(&[sleep], Duration::from_secs(20)).await, 0);
        assert!(!sleep.is_alive());
    }

    #[tokio::test]
    async fn who_ignores_sigterm_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let script = "trap '' TERM; echo ready; while :; do sleep 1; done".to_owned();
        let shell = spawn_detached(Path::new("sh"), &["-c".to_owned(), script], &[], &log).unwrap();
        until("it says so", || tail(&log, 1).contains("ready")).await;
        assert_eq!(terminate(&[shell], Duration::from_millis(200)).await, 1);
        assert!(!shell.is_alive());
    }

    #[test]
    fn the_tail_is_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, "a\nb\nc\n").unwrap();
        assert_eq!(tail(&log, 2), "    b\n    c");
        assert_eq!(tail(&dir.path().join("none"), 2), "");
    }
}
