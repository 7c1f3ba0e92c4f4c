//! Captures of busy volumes. The sidecars here only know a child process of the test.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::*;
use crate::control::token_digest;
use crate::pause::{Pause, Processes, Sidecar};

/// Makes a run of this test program a [`Writer`].
const FILES: &str = "KRAKE_TEST_WRITER_FILES";
const LONG: Duration = Duration::from_secs(60);

/// A process that writes a growing number into one file after the other.
struct Writer(Child);

impl Writer {
    fn start(files: &[PathBuf]) -> Self {
        let child = Command::new(std::env::current_exe().unwrap())
            .arg("busy_volumes_of_several_parts_are_captured_at_one_instant")
            .env(FILES, std::env::join_paths(files).unwrap())
            .stdout(Stdio::null())
            .spawn();
        let writer = Self(child.unwrap());
        until(|| files.iter().all(|file| number(file) > 0), |it| *it);
        writer
    }

    fn write(files: &std::ffi::OsStr) {
        let files: Vec<_> = std::env::split_paths(files)
            .map(|path| File::create(path).unwrap())
            .collect();
        let began = Instant::now();
        for number in (1_u64..).take_while(|_| began.elapsed() < 2 * LONG) {
            for file in &files {
                file.write_all_at(&number.to_le_bytes(), 0).unwrap();
                std::thread::sleep(Duration::from_micros(20));
            }
        }
    }

    fn processes(&self) -> Processes {
        let id = self.0.id();
        Processes::listed(move || vec![id])
    }

    fn is_stopped(&self) -> bool {
        fs::read_to_string(format!("/proc/{}/status", self.0.id()))
            .unwrap()
            .contains("State:\tT")
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn number(file: &Path) -> u64 {
    fs::read(file)
        .unwrap_or_default()
        .try_into()
        .map_or(0, u64::from_le_bytes)
}

fn sidecar(processes: Processes) -> Sidecar {
    Sidecar::start(any_port(), token_digest("token"), processes).unwrap()
}

fn introduce(part: &mut Part, sidecar: &Sidecar) {
    part.sender.order.sidecars = vec![sidecar.address()];
    part.sender.order.pause_token = Some("token".to_owned());
    // A pass then takes so long that the writer gets a turn in each.
    part.sender.order.bytes_per_second = Some(10_000);
}

#[test]
fn busy_volumes_of_several_parts_are_captured_at_one_instant() {
    if let Some(files) = std::env::var_os(FILES) {
        return Writer::write(&files);
    }
    let mut parts = Part::standbys::<2>();
    let files = |ends: [&End; 2]| {
        ends.map(|end| ["z", "a"].map(|name| end.volume.join(name)))
            .concat()
    };
    let (from, to) = (
        files(parts.each_ref().map(|it| &it.sender)),
        files(parts.each_ref().map(|it| &it.receiver)),
    );
    let writer = Writer::start(&from);
    let sidecar = sidecar(writer.processes());
    introduce(&mut parts[0], &sidecar);
    for _ in 0..4 {
        let before = number(&from[3]);
        capture(&mut parts);
        promote(&mut parts);
        let found: Vec<_> = to.iter().map(|file| number(file)).collect();
        assert!(
            found.is_sorted_by(|a, b| a >= b) && found[0] <= found[3] + 1,
            "{found:?}"
        );
        assert!(found[3] >= before);
    }
    assert!(
        parts[0]
            .sender
            .status()
            .progress
            .last_pause_millis
            .is_some()
    );
}

#[test]
fn refreshes_that_exceed_the_pause_say_so_and_keep_the_journal_short() {
    let mut parts = Part::standbys::<1>();
    capture(&mut parts);
    let [part] = &mut parts;
    let writer = Writer::start(&[part.sender.volume.join("file")]);
    let sidecar = sidecar(writer.processes());
    introduce(part, &sidecar);
    part.sender.order.refresh = Some(Refresh {
        every_millis: 10,
        max_pause_millis: 0,
    });
    let first = part
        .sender
        .until(|status| says(status, "standby.maxPause"))
        .progress
        .passes;
    let paused = part.sender.status().progress.last_pause_millis;
    let status = part.sender.until(|status| {
        status.progress.passes > first + 40 && says(status, "the pods are not paused")
    });
    assert_eq!(status.progress.last_pause_millis, paused);
    let records = fs::read_dir(part.receiver.volume.join(crate::files::RECORDS)).unwrap();
    assert!(records.count() < 2 * crate::sender::MAX_JOURNAL_PASSES);
    until(|| writer.is_stopped(), |it| !it);
}

#[test]
fn a_writer_that_is_not_paused_spoils_the_capture() {
    let [mut part] = Part::standbys();
    let _writer = Writer::start(&[part.sender.volume.join("file")]);
    fs::write(part.sender.volume.join("large"), vec![1; 16 << 20]).unwrap();
    let sidecar = sidecar(Processes::listed(Vec::new));
    introduce(&mut part, &sidecar);
    part.sender.order.bytes_per_second = None;
    part.sender.begin(Task::Refresh);
    part.sender
        .until(|status| says(status, "\"data/file\" was written while"));
}

#[test]
fn the_last_writes_of_a_pod_that_ends_are_captured_before_the_interval() {
    let mut parts = Part::standbys::<1>();
    let sidecar = sidecar(Processes::listed(Vec::new));
    introduce(&mut parts[0], &sidecar);
    parts[0].sender.order.refresh = Some(Refresh {
        every_millis: 3_600_000,
        max_pause_millis: 1000,
    });
    parts[0].complete(Task::Refresh);
    fs::write(parts[0].sender.volume.join("file"), "last").unwrap();
    drop(sidecar);
    capture(&mut parts);
    promote(&mut parts);
    parts[0].assert_equal();
}

#[test]
fn processes_continue_however_a_pause_ends() {
    let directory = directory();
    let writer = Writer::start(&[directory.path().join("file")]);
    let first = sidecar(writer.processes());
    let at = [first.address()];
    let begin = |token, limit| {
        let mut pause = Pause::connect(&at)?;
        pause.begin(token, limit).map(|()| pause)
    };
    assert!(begin("wrong", LONG).is_err_and(|error| error.0.contains("another token")));
    assert!(!writer.is_stopped());

    let pause = begin("token", LONG).unwrap();
    assert!(writer.is_stopped());
    pause.end().unwrap();
    assert!(!writer.is_stopped());

    drop(begin("token", LONG).unwrap());
    let late = begin("token", Duration::from_secs(1)).unwrap();
    until(|| writer.is_stopped(), |it| !it);
    assert!(late.end().is_err());

    let disturbed = begin("token", LONG).unwrap();
    let _successor = sidecar(writer.processes());
    assert!(disturbed.end().unwrap_err().0.contains("was continued"));

    let _pause = begin("token", LONG).unwrap();
    drop(first);
    assert!(!writer.is_stopped());
}

#[test]
fn only_a_container_in_a_shared_namespace_is_a_sidecar() {
    let is_sidecar = |process, parent: u32, namespace: &str| {
        crate::processes::is_sidecar(
            process,
            &format!("Pid:\t{process}\nPPid:\t{parent}\n"),
            Path::new(namespace),
        )
    };
    assert!(is_sidecar(7, 0, "pid:[4026532500]"));
    assert!(!is_sidecar(1, 0, "pid:[4026532500]"));
    assert!(!is_sidecar(7, 3, "pid:[4026532500]"));
    assert!(!is_sidecar(7, 0, "pid:[4026531836]"));
}
