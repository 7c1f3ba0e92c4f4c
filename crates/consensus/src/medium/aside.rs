//! The thread `krake-files`: work on files that no round should wait for.
//!
//! - It keeps files with room in reserve, and removes files that are not needed any more. To extend
//!   a file takes a file system more than 1.2 ms for each MiB, and to remove one of 16 MiB 15 ms.
//!   So an old file becomes one in reserve as it is.
//! - It writes whole files, and syncs first their data and then their names. It also reads them.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tracing::warn;

use super::{Directory as _, OnRead, RealDirectory, Store, UNFINISHED, count_sync, sync_directory};

/// Files in reserve at most. Busy groups make their snapshots at about the same time, and up to
/// this many segments are released then. If they were removed, new files would be needed before the
/// next time.
const SPARES_MAX: usize = 8;
/// The zeros that are written and synced at once, so that other syncs do not wait for more.
static PIECE: [u8; 256 * 1024] = [0; 256 * 1024];
const PREFIX: &str = "spare-";

type Parts = Arc<Mutex<Option<[Vec<u8>; 3]>>>;

enum Job {
    /// Prepare a file of this size, if none is in reserve.
    Prepare(u64),
    /// Put this file in reserve, or remove it.
    Retire(String),
    /// Write a file of these parts, unless that was cancelled, and send the result.
    Store(String, Parts, Sender<io::Result<()>>),
    /// Read a whole file, and pass on its contents.
    Read(String, OnRead),
    /// Remove all files in reserve, and confirm it.
    Release(Sender<()>),
    /// Remove all retired files durably, also those in reserve, and send the result.
    RemoveRetired(Sender<io::Result<()>>),
}

/// The handle of the thread, which does one task after another. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Aside {
    jobs: Option<Sender<Job>>,
    ready: Arc<Mutex<Vec<PathBuf>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Aside {
    pub(super) fn start(directory: &Path) -> io::Result<Self> {
        let (jobs, queue) = channel();
        let ready = Arc::<Mutex<Vec<PathBuf>>>::default();
        let stop = Arc::<AtomicBool>::default();
        let mut worker = Worker {
            directory: directory.to_owned(),
            ready: Arc::clone(&ready),
            stop: Arc::clone(&stop),
            made: 0,
            old: VecDeque::new(),
        };
        let thread = std::thread::Builder::new()
            .name("krake-files".to_owned())
            .spawn(move || worker.work(&queue))?;
        Ok(Self {
            jobs: Some(jobs),
            ready,
            stop,
            thread: Some(thread),
        })
    }

    fn ask(&self, job: Job) {
        if let Some(jobs) = &self.jobs {
            let _ = jobs.send(job);
        }
    }

    /// Takes a file from the reserve under a new name, with the bytes that it has. The thread
    /// prepares the next one, with `bytes`. `None` if the reserve is empty.
    pub(super) fn take(&self, name: &Path, bytes: u64) -> io::Result<Option<(File, u64)>> {
        let spare = self.ready.lock().pop();
        self.ask(Job::Prepare(bytes));
        let Some(spare) = spare else {
            return Ok(None);
        };
        match std::fs::rename(spare, name) {
            // The file was removed by something else.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            renamed => renamed?,
        }
        let file = OpenOptions::new().write(true).open(name)?;
        let room = file.metadata()?.len();
        Ok(Some((file, room)))
    }

    /// Removes a file after all earlier ones. So of a row of files the oldest are missing, and
    /// never one in between. If that fails, it is tried again with the next file.
    pub(super) fn retire(&self, name: &str) {
        self.ask(Job::Retire(name.to_owned()));
    }

    /// Begins to write a file of these parts. It replaces a file of that name once it is durable.
    pub(super) fn store(&self, name: &str, parts: [Vec<u8>; 3]) -> StoredAside {
        let (done, stored) = channel();
        let parts = Arc::new(Mutex::new(Some(parts)));
        self.ask(Job::Store(name.to_owned(), Arc::clone(&parts), done));
        StoredAside { parts, stored }
    }

    /// Begins to remove all files that were retired so far, also those in reserve.
    pub(super) fn remove_retired(&self) -> StoredAside {
        let (done, stored) = channel();
        self.ask(Job::RemoveRetired(done));
        let parts = Parts::default();
        StoredAside { parts, stored }
    }

    /// Begins to read a whole file.
    pub(super) fn read(&self, name: &str, done: OnRead) {
        self.ask(Job::Read(name.to_owned(), done));
    }

    /// Finishes all tasks, and removes the files in reserve.
    pub(super) fn release(&self) {
        let (done, wait) = channel();
        self.ask(Job::Release(done));
        let _ = wait.recv();
    }
}

impl Drop for Aside {
    /// Cancels the tasks that have not begun.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        remove(&self.ready);
    }
}

/// Removes the files in reserve, because their room may be needed.
fn remove(spares: &Mutex<Vec<PathBuf>>) {
    for spare in std::mem::take(&mut *spares.lock()) {
        let _ = std::fs::remove_file(spare);
    }
}

/// A file that the thread writes. If this is dropped before that has begun, it is cancelled.
pub(super) struct StoredAside {
    parts: Parts,
    stored: Receiver<io::Result<()>>,
}

impl Store for StoredAside {
    fn proceed(&mut self) -> io::Result<bool> {
        match self.stored.try_recv() {
            Ok(stored) => stored.map(|()| true),
            Err(TryRecvError::Empty) => Ok(false),
            Err(TryRecvError::Disconnected) => {
                Err(io::Error::other("the thread that writes files has ended"))
            }
        }
    }

    fn give_up(self: Box<Self>) {
        let begun = self.parts.lock().take().is_none();
        if begun {
            let _ = self.stored.recv();
        }
    }
}

impl Drop for StoredAside {
    fn drop(&mut self) {
        self.parts.lock().take();
    }
}

struct Worker {
    directory: PathBuf,
    ready: Arc<Mutex<Vec<PathBuf>>>,
    stop: Arc<AtomicBool>,
    /// The number of files that were prepared, for unique names.
    made: u64,
    /// Files to remove, in this order.
    old: VecDeque<String>,
}

impl Worker {
    fn work(&mut self, queue: &Receiver<Job>) {
        for job in queue {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            match job {
                Job::Prepare(bytes) if self.ready.lock().is_empty() => {
                    let name = self.next_name();
                    let filled = File::create(&name).and_then(|file| self.fill(&file, bytes));
                    self.keep(&name, filled);
                }
                Job::Prepare(_) => {}
                Job::Retire(name) => {
                    self.old.push_back(name);
                    self.retire_old();
                }
                Job::Store(name, parts, done) => {
                    let parts = parts.lock().take();
                    if let Some(parts) = parts {
                        let _ = done.send(RealDirectory::new(&self.directory).store(&name, parts));
                    }
                }
                Job::Read(name, done) => done(RealDirectory::new(&self.directory).read(&name)),
                Job::Release(done) => {
                    remove(&self.ready);
                    let _ = done.send(());
                }
                Job::RemoveRetired(done) => {
                    let _ = done.send(self.remove_retired());
                }
            }
        }
    }

    fn remove_retired(&mut self) -> io::Result<()> {
        while let Some(name) = self.old.front().cloned() {
            self.retire(&name)?;
            self.old.pop_front();
        }
        let spares = self.ready.lock().clone();
        for spare in spares {
            match std::fs::remove_file(&spare) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.ready.lock().retain(|other| *other != spare),
            }
        }
        sync_directory(&self.directory)
    }

    fn retire_old(&mut self) {
        while let Some(name) = self.old.pop_front() {
            if let Err(error) = self.retire(&name) {
                warn!(name, %error, "an old file could not be removed; this is tried again with the next one");
                self.old.push_front(name);
                return;
            }
        }
    }

    fn next_name(&mut self) -> PathBuf {
        self.made += 1;
        self.directory
            .join(format!("{PREFIX}{}{UNFINISHED}", self.made))
    }

    fn keep(&self, name: &Path, filled: io::Result<()>) {
        match filled {
            Ok(()) => self.ready.lock().push(name.to_owned()),
            Err(error) => {
                // A full disk is no problem here: the next write reports it.
                let full = error.kind() == io::ErrorKind::StorageFull;
                if !full && !self.stop.load(Ordering::Relaxed) {
                    warn!(%error, "a file in reserve could not be made");
                }
                let _ = std::fs::remove_file(name);
            }
        }
    }

    /// Writes zeros durably, until it has to stop.
    fn fill(&self, file: &File, bytes: u64) -> io::Result<()> {
        let mut at = 0;
        while at < bytes {
            if self.stop.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let piece = &PIECE[..(bytes - at).min(PIECE.len() as u64) as usize];
            file.write_all_at(piece, at)?;
            count_sync();
            file.sync_data()?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    fn retire(&mut self, name: &str) -> io::Result<()> {
        let old = self.directory.join(name);
        let spare = self.next_name();
        let many = self.ready.lock().len() >= SPARES_MAX;
        let gone = if many {
            std::fs::remove_file(old)
        } else {
            std::fs::rename(old, &spare)
        };
        let missing = match gone {
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            gone => {
                gone?;
                false
            }
        };
        // The new name has to be durable before the contents change: the file might come back under
        // its old name.
        sync_directory(&self.directory)?;
        if !many && !missing {
            self.ready.lock().push(spare);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 700_000;

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        let name = |entry: io::Result<std::fs::DirEntry>| entry.unwrap().file_name();
        let mut names: Vec<String> = entries
            .map(|entry| name(entry).into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn an_old_file_is_used_again_under_another_name() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path();
        let aside = Aside::start(path).unwrap();
        assert!(aside.take(&path.join("first"), BYTES).unwrap().is_none());
        let old = path.join("old");
        std::fs::write(&old, vec![7; BYTES as usize]).unwrap();
        aside.retire("old");
        settle(&aside);
        assert_eq!(aside.ready.lock().len(), 2);
        assert!(!old.exists());
        for (name, byte) in [("second", 7), ("third", 0)] {
            let name = path.join(name);
            let (_, room) = aside.take(&name, BYTES).unwrap().unwrap();
            assert_eq!(room, BYTES);
            assert_eq!(std::fs::read(name).unwrap(), vec![byte; BYTES as usize]);
        }
    }

    /// When this returns, all earlier tasks are done.
    fn settle(aside: &Aside) {
        let store = aside.store("settled", [Vec::new(), Vec::new(), Vec::new()]);
        let _ = store.stored.recv();
    }

    #[test]
    fn no_more_are_kept_than_wanted_and_none_when_room_is_needed() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path();
        let aside = Aside::start(path).unwrap();
        let retire = |number| {
            let name = format!("old-{number}");
            std::fs::write(path.join(&name), [7; 10]).unwrap();
            aside.retire(&name);
        };
        (0..SPARES_MAX + 2).for_each(retire);
        settle(&aside);
        assert_eq!(names(path).len(), 1 + SPARES_MAX);
        aside.release();
        assert_eq!(names(path), ["settled"]);
        retire(SPARES_MAX + 2);
        settle(&aside);
        assert_eq!(names(path).len(), 2);
        drop(aside);
        assert_eq!(names(path), ["settled"]);
    }

    #[test]
    fn a_file_is_written_as_a_whole_or_not_at_all() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path();
        let aside = Aside::start(path).unwrap();
        let parts = |byte: u8| [vec![byte], vec![byte; 10], Vec::new()];
        let stored = |mut store: StoredAside| {
            while !store.proceed()? {
                std::thread::yield_now();
            }
            Ok::<_, io::Error>(())
        };
        let (first, second) = (aside.store("a", parts(1)), aside.store("a", parts(2)));
        stored(second).unwrap();
        stored(first).unwrap();
        assert_eq!(std::fs::read(path.join("a")).unwrap(), [2; 11]);
        assert_eq!(names(path), ["a"]);
        // Its place is taken.
        std::fs::create_dir_all(path.join("b").join("c")).unwrap();
        assert!(stored(aside.store("b", parts(3))).is_err());
        assert_eq!(names(path), ["a", "b"]);
        // After a cancelled write the file has its old or its new contents, and does not change
        // later.
        for byte in 4..50 {
            Box::new(aside.store("a", parts(byte))).give_up();
            let found = std::fs::read(path.join("a")).unwrap();
            aside.release();
            assert_eq!(std::fs::read(path.join("a")).unwrap(), found);
        }
    }

    #[test]
    fn a_file_is_read_as_it_was_stored_before() {
        let scratch = tempfile::tempdir().unwrap();
        let aside = Aside::start(scratch.path()).unwrap();
        let _stored = aside.store("a", [vec![1], vec![2], vec![3]]);
        let (done, read) = channel();
        for name in ["a", "b"] {
            let done = done.clone();
            let tell = move |bytes: io::Result<Vec<u8>>| {
                done.send((std::thread::current().id(), bytes)).unwrap();
            };
            aside.read(name, Box::new(tell));
        }
        let (thread, bytes) = read.recv().unwrap();
        assert_eq!(bytes.unwrap(), [1, 2, 3]);
        // Processing the contents may take as long as reading them.
        assert_ne!(thread, std::thread::current().id());
        assert!(read.recv().unwrap().1.is_err());
    }

    #[test]
    fn what_cannot_be_removed_is_tried_again_before_what_came_after_it() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path();
        let aside = Aside::start(path).unwrap();
        let first: Vec<String> = (0..SPARES_MAX).map(|number| format!("a{number}")).collect();
        for name in first.iter().map(String::as_str).chain(["d", "e"]) {
            std::fs::write(path.join(name), [7; 10]).unwrap();
        }
        // Those become spares; a directory is no file that can be removed.
        std::fs::create_dir(path.join("c")).unwrap();
        for name in first.iter().map(String::as_str).chain(["c", "d"]) {
            aside.retire(name);
        }
        settle(&aside);
        assert_eq!(names(path)[..3], ["c", "d", "e"]);
        std::fs::remove_dir(path.join("c")).unwrap();
        aside.retire("e");
        aside.release();
        assert_eq!(names(path), ["settled"]);
    }
}
