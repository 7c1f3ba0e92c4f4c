//! The directory of the catalog's files: on a disk, or in memory with the failures of disks.
//!
//! The catalog uses files through these traits only, so that a test decides what a power failure
//! leaves behind.

mod aside;
mod direct;
mod sliced;

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use self::aside::Aside;
use self::direct::Direct;
use self::sliced::Sliced;

/// The suffix of incomplete files. Opening the catalog removes those that a crash left.
pub(crate) const UNFINISHED: &str = ".tmp";

/// Bytes of a file that are written and synced at once. Other syncs may have to wait for them.
const SLICE_BYTES: usize = 1024 * 1024;

/// See [`disk_syncs`].
static SYNCS: AtomicU64 = AtomicU64::new(0);

/// The number of syncs of catalogs in this process: of records, files and directories.
pub fn disk_syncs() -> u64 {
    SYNCS.load(Ordering::Relaxed)
}

/// Counts one sync.
fn count_sync() {
    SYNCS.fetch_add(1, Ordering::Relaxed);
}

/// Receives the contents of a file, see [`Directory::read_aside`].
pub(crate) type OnRead = Box<dyn FnOnce(io::Result<Vec<u8>>) + Send>;

/// One directory of files.
pub(crate) trait Directory: Send {
    /// The names of all files, in order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Reads a whole file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Begins to read a file on another thread, which then calls `done`.
    fn read_aside(&self, name: &str, done: OnRead) {
        done(self.read(name));
    }
    /// Creates an empty file, or empties an existing one.
    fn create(&self, name: &str) -> io::Result<Box<dyn Medium>>;
    /// Opens an existing file for writing.
    fn open(&self, name: &str) -> io::Result<Box<dyn Medium>>;
    /// Renames a file durably. It replaces a file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file, durably.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Creates a file that is empty or has room, which is zeros or the contents of a retired file.
    /// Also returns the bytes of that room. If files can be prepared in advance, the next one
    /// should have `bytes`.
    fn create_roomy(&self, name: &str, bytes: u64) -> io::Result<(Box<dyn Medium>, u64)>;
    /// Writes a file durably. It replaces a file of that name once it is complete.
    fn store(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<()>;
    /// Begins to write a file beside the rounds. Files are written in the order of these calls.
    fn store_aside(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<Box<dyn Store>>;
    /// Removes a file now or soon, in the order of these calls. Its contents may be found in a
    /// later file with room.
    fn retire(&self, name: &str) -> io::Result<()>;
    /// Begins to remove, durably, all files that were retired so far and have not been reused.
    fn remove_retired(&self) -> io::Result<Box<dyn Store>>;
    /// The bytes of a full segment, if they differ from the usual ones: a simulation uses many
    /// small segments.
    fn segment_bytes(&self) -> Option<u64> {
        None
    }
    /// Removes all files in reserve, and returns when that is done.
    fn release(&self) {}
}

/// A file that is being written, see [`Directory::store_aside`], or files that are being removed.
/// If this is dropped, the work may be done or not.
pub(crate) trait Store: Send {
    /// Does a part of the work, unless another thread does it. Never takes long. Returns whether
    /// the file is complete.
    fn proceed(&mut self) -> io::Result<bool>;
    /// Cancels the write, and returns when nothing happens any more.
    fn give_up(self: Box<Self>);
}

/// A file that can be written.
pub(crate) trait Medium: Send {
    /// Writes `bytes` at `offset`, and extends the file if necessary.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Returns when all writes are durable.
    fn sync(&self) -> io::Result<()>;
    /// Writes and syncs `bytes`. Everything before `offset` must be durable, and nothing behind it
    /// is needed.
    fn append(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_at(offset, bytes)?;
        self.sync()
    }
}

/// A directory of the file system.
#[derive(Debug)]
pub(crate) struct RealDirectory {
    path: PathBuf,
    /// The thread for work beside the rounds. It starts when it is first needed.
    aside: OnceLock<Aside>,
}

impl RealDirectory {
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            aside: OnceLock::new(),
        }
    }

    fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    fn aside(&self) -> io::Result<&Aside> {
        if let Some(aside) = self.aside.get() {
            return Ok(aside);
        }
        let aside = Aside::start(&self.path)?;
        Ok(self.aside.get_or_init(|| aside))
    }
}

/// Syncs a directory, so that the names in it are durable.
fn sync_directory(path: &Path) -> io::Result<()> {
    count_sync();
    File::open(path)?.sync_all()
}

impl Directory for RealDirectory {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        std::fs::read(self.path.join(name))
    }

    fn read_aside(&self, name: &str, done: OnRead) {
        match self.aside() {
            Ok(aside) => aside.read(name, done),
            Err(error) => done(Err(error)),
        }
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Medium>> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.path.join(name))?;
        Ok(Box::new(RealMedium::new(file)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Medium>> {
        let file = OpenOptions::new().write(true).open(self.path.join(name))?;
        Ok(Box::new(RealMedium::new(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))?;
        self.sync()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))?;
        self.sync()
    }

    fn create_roomy(&self, name: &str, bytes: u64) -> io::Result<(Box<dyn Medium>, u64)> {
        match self.aside()?.take(&self.path.join(name), bytes)? {
            Some((file, room)) => Ok((Box::new(RealMedium::new(file)), room)),
            None => Ok((self.create(name)?, 0)),
        }
    }

    fn store(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<()> {
        let stored = Sliced::begin(Self::new(&self.path), name, parts, SLICE_BYTES)
            .and_then(|mut file| file.finish());
        if stored.is_err() {
            // The disk may be full: the incomplete file is removed.
            let _ = self.remove(&format!("{name}{UNFINISHED}"));
        }
        stored
    }

    fn store_aside(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<Box<dyn Store>> {
        Ok(Box::new(self.aside()?.store(name, parts)))
    }

    fn retire(&self, name: &str) -> io::Result<()> {
        self.aside()?.retire(name);
        Ok(())
    }

    fn remove_retired(&self) -> io::Result<Box<dyn Store>> {
        Ok(Box::new(self.aside()?.remove_retired()))
    }

    fn release(&self) {
        if let Some(aside) = self.aside.get() {
            aside.release();
        }
    }
}

struct RealMedium {
    file: File,
    appends: RefCell<Appends>,
}

/// The way in which records are appended to a file.
enum Appends {
    /// Nothing was appended yet.
    Unknown,
    Direct(Box<Direct>),
    Cached,
}

impl RealMedium {
    const fn new(file: File) -> Self {
        let appends = RefCell::new(Appends::Unknown);
        Self { file, appends }
    }
}

impl Medium for RealMedium {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Appends::Direct(direct) = &mut *self.appends.borrow_mut() {
            direct.forget();
        }
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        count_sync();
        self.file.sync_data()
    }

    fn append(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut appends = self.appends.borrow_mut();
        if let Appends::Unknown = *appends {
            let direct = Direct::open(&self.file).map(Box::new);
            *appends = direct.map_or(Appends::Cached, Appends::Direct);
        }
        if let Appends::Direct(direct) = &mut *appends {
            if direct.write(offset, bytes)? {
                count_sync();
                return Ok(());
            }
            *appends = Appends::Cached;
        }
        drop(appends);
        self.write_at(offset, bytes)?;
        self.sync()
    }
}

/// A directory in memory. A simulated power failure loses what was not synced.
pub(crate) mod memory {
    use std::collections::{BTreeMap, VecDeque};
    use std::sync::Arc;

    use parking_lot::Mutex;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const SECTOR: usize = 512;
    /// Retired files that are not removed yet.
    const RETIRED: usize = 2;

    #[derive(Debug, Default, Clone)]
    struct Content {
        durable: Vec<u8>,
        /// The contents as they are read, from the cache of the system.
        cached: Vec<u8>,
        /// Writes that were not synced, in order.
        pending: Vec<(u64, Vec<u8>)>,
    }

    impl Content {
        fn of(bytes: Vec<u8>) -> Self {
            Self {
                cached: bytes.clone(),
                durable: bytes,
                pending: Vec::new(),
            }
        }

        fn write(&mut self, offset: u64, piece: &[u8]) {
            put(&mut self.cached, offset as usize, piece);
            self.pending.push((offset, piece.to_vec()));
        }

        /// Loses the writes that were not synced, except for random sectors of them.
        fn give_up(&mut self, random: &mut StdRng) {
            let odds = [0.0, 0.5, 0.9, 1.0][random.random_range(0..4)];
            for (offset, piece) in std::mem::take(&mut self.pending) {
                let mut at = 0;
                while at < piece.len() {
                    let sector = (offset as usize + at) / SECTOR;
                    let end = ((sector + 1) * SECTOR - offset as usize).min(piece.len());
                    if random.random_bool(odds) {
                        put(&mut self.durable, offset as usize + at, &piece[at..end]);
                    }
                    at = end;
                }
            }
        }
    }

    fn put(bytes: &mut Vec<u8>, at: usize, piece: &[u8]) {
        let end = at + piece.len();
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[at..end].copy_from_slice(piece);
    }

    #[derive(Debug, Default)]
    struct Inner {
        files: BTreeMap<String, Arc<Mutex<Content>>>,
        /// The number of operations before all fail.
        left: Option<u32>,
        /// The bytes that can still be written.
        room: Option<usize>,
        random: Option<StdRng>,
        /// The number of files that were created with room.
        roomy: u64,
        slice_bytes: Option<usize>,
        segment_bytes: Option<u64>,
        /// The number of files that were written beside the rounds.
        stored: u64,
        /// Files that wait to be removed.
        retired: VecDeque<String>,
        /// The contents of the last removed file.
        spare: Option<Vec<u8>>,
    }

    /// See [`Directory`].
    #[derive(Debug, Default)]
    pub(crate) struct MemoryDirectory {
        inner: Arc<Mutex<Inner>>,
    }

    fn operation(inner: &Mutex<Inner>) -> io::Result<()> {
        let mut inner = inner.lock();
        match &mut inner.left {
            None => Ok(()),
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    impl MemoryDirectory {
        /// Has all operations fail after `count` of them, until [`Self::power_cut`].
        pub(crate) fn fail_after(&self, count: u32, seed: u64) {
            let mut inner = self.inner.lock();
            inner.left = Some(count);
            inner
                .random
                .get_or_insert_with(|| StdRng::seed_from_u64(seed));
        }

        pub(crate) fn never_fail(&self) {
            let mut inner = self.inner.lock();
            (inner.left, inner.room) = (None, None);
        }

        /// Limits the room to `bytes`, or removes the limit.
        pub(crate) fn limit_room(&self, bytes: Option<usize>) {
            self.inner.lock().room = bytes;
        }

        /// Sets the bytes that are written at once, so that most files take several steps.
        pub(crate) fn limit_slices(&self, bytes: usize) {
            self.inner.lock().slice_bytes = Some(bytes);
        }

        /// Sets [`Directory::segment_bytes`], for the next time that the log is opened.
        pub(crate) fn limit_segments(&self, bytes: u64) {
            self.inner.lock().segment_bytes = Some(bytes);
        }

        /// The bytes of all files.
        pub(crate) fn bytes(&self) -> usize {
            let inner = self.inner.lock();
            let files = inner.files.values();
            files.map(|file| file.lock().cached.len()).sum()
        }

        /// Simulates a power failure: random sectors of the writes that were not synced survive.
        pub(crate) fn power_cut(&self) {
            let mut inner = self.inner.lock();
            inner.left = None;
            let mut random = inner
                .random
                .take()
                .unwrap_or_else(|| StdRng::seed_from_u64(0));
            for file in inner.files.values() {
                let mut file = file.lock();
                file.give_up(&mut random);
                file.cached = file.durable.clone();
            }
            inner.random = Some(random);
        }

        /// Flips a random bit on the disk.
        pub(crate) fn flip(&self, seed: u64) {
            let inner = self.inner.lock();
            let mut random = StdRng::seed_from_u64(seed);
            let files: Vec<_> = inner.files.values().collect();
            if files.is_empty() {
                return;
            }
            let mut file = files[random.random_range(0..files.len())].lock();
            // Writes that are in memory only will replace the damage.
            let end = file.durable.len();
            if end > 0 {
                let at = random.random_range(0..end);
                let was = file.durable[at];
                file.durable[at] ^= 1 << random.random_range(0..8);
                let is_pending = |(offset, piece): &(u64, Vec<u8>)| {
                    (*offset as usize..*offset as usize + piece.len()).contains(&at)
                };
                if file.cached[at] == was && !file.pending.iter().any(is_pending) {
                    file.cached[at] = file.durable[at];
                }
            }
        }

        #[cfg(test)]
        pub(crate) fn put(&self, name: &str, bytes: Vec<u8>) {
            let content = Arc::new(Mutex::new(Content::of(bytes)));
            self.inner.lock().files.insert(name.to_owned(), content);
        }

        /// Whether a file has these bytes, also one that is retired or in reserve.
        #[cfg(test)]
        pub(crate) fn contains(&self, wanted: &[u8]) -> bool {
            let inner = self.inner.lock();
            let has = |bytes: &Vec<u8>| bytes.windows(wanted.len()).any(|part| part == wanted);
            let mut files = inner.files.values().map(|file| file.lock());
            inner.spare.iter().any(has) || files.any(|file| has(&file.cached) || has(&file.durable))
        }

        /// A copy with the same files.
        #[cfg(test)]
        pub(crate) fn copy(&self) -> Self {
            let copy = Self::default();
            for (name, file) in &self.inner.lock().files {
                copy.put(name, file.lock().cached.clone());
            }
            copy
        }

        fn file(&self, name: &str) -> io::Result<Arc<Mutex<Content>>> {
            let inner = self.inner.lock();
            inner
                .files
                .get(name)
                .cloned()
                .ok_or_else(|| io::ErrorKind::NotFound.into())
        }

        fn medium(&self, content: Arc<Mutex<Content>>) -> Box<dyn Medium> {
            Box::new(MemoryMedium {
                inner: Arc::clone(&self.inner),
                content,
            })
        }
    }

    impl Directory for MemoryDirectory {
        fn list(&self) -> io::Result<Vec<String>> {
            operation(&self.inner)?;
            let mut inner = self.inner.lock();
            // The thread that removes files is gone, after any number of them.
            let mut retired = std::mem::take(&mut inner.retired);
            retired.truncate(inner.roomy as usize % (RETIRED + 1));
            for name in retired {
                inner.files.remove(&name);
            }
            Ok(inner.files.keys().cloned().collect())
        }

        fn read(&self, name: &str) -> io::Result<Vec<u8>> {
            operation(&self.inner)?;
            Ok(self.file(name)?.lock().cached.clone())
        }

        fn create(&self, name: &str) -> io::Result<Box<dyn Medium>> {
            operation(&self.inner)?;
            let content = Arc::<Mutex<Content>>::default();
            let mut inner = self.inner.lock();
            inner.files.insert(name.to_owned(), Arc::clone(&content));
            drop(inner);
            Ok(self.medium(content))
        }

        fn open(&self, name: &str) -> io::Result<Box<dyn Medium>> {
            operation(&self.inner)?;
            Ok(self.medium(self.file(name)?))
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            operation(&self.inner)?;
            let content = self.file(from)?;
            let mut inner = self.inner.lock();
            inner.files.remove(from);
            inner.files.insert(to.to_owned(), content);
            Ok(())
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            operation(&self.inner)?;
            self.inner.lock().files.remove(name);
            Ok(())
        }

        /// Every second file has room.
        fn create_roomy(&self, name: &str, bytes: u64) -> io::Result<(Box<dyn Medium>, u64)> {
            operation(&self.inner)?;
            let mut inner = self.inner.lock();
            inner.roomy += 1;
            let spare = if inner.roomy.is_multiple_of(2) {
                let spare = inner.spare.take();
                spare.unwrap_or_else(|| vec![0; bytes as usize])
            } else {
                Vec::new()
            };
            let room = spare.len() as u64;
            let content = Arc::new(Mutex::new(Content::of(spare)));
            inner.files.insert(name.to_owned(), Arc::clone(&content));
            drop(inner);
            Ok((self.medium(content), room))
        }

        fn store(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<()> {
            let directory = Self {
                inner: Arc::clone(&self.inner),
            };
            Sliced::begin(directory, name, parts, usize::MAX)?.finish()
        }

        fn store_aside(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<Box<dyn Store>> {
            let slice = self.inner.lock().slice_bytes.unwrap_or(usize::MAX);
            let directory = Self {
                inner: Arc::clone(&self.inner),
            };
            let mut file = Sliced::begin(directory, name, parts, slice)?;
            let stored = {
                let mut inner = self.inner.lock();
                inner.stored += 1;
                inner.stored
            };
            // The file may be complete at once.
            if stored.is_multiple_of(3) {
                file.finish()?;
            }
            Ok(Box::new(file))
        }

        fn retire(&self, name: &str) -> io::Result<()> {
            operation(&self.inner)?;
            let mut inner = self.inner.lock();
            inner.retired.push_back(name.to_owned());
            if inner.retired.len() > RETIRED
                && let Some(oldest) = inner.retired.pop_front()
            {
                let file = inner.files.remove(&oldest);
                inner.spare = file.map(|file| file.lock().durable.clone());
            }
            Ok(())
        }

        fn remove_retired(&self) -> io::Result<Box<dyn Store>> {
            operation(&self.inner)?;
            let mut inner = self.inner.lock();
            for name in std::mem::take(&mut inner.retired) {
                inner.files.remove(&name);
            }
            inner.spare = None;
            Ok(Box::new(Removed))
        }

        fn segment_bytes(&self) -> Option<u64> {
            self.inner.lock().segment_bytes
        }
    }

    /// A removal that was done at once.
    struct Removed;

    impl Store for Removed {
        fn proceed(&mut self) -> io::Result<bool> {
            Ok(true)
        }

        fn give_up(self: Box<Self>) {}
    }

    impl Directory for Arc<MemoryDirectory> {
        fn list(&self) -> io::Result<Vec<String>> {
            (**self).list()
        }

        fn read(&self, name: &str) -> io::Result<Vec<u8>> {
            (**self).read(name)
        }

        fn create(&self, name: &str) -> io::Result<Box<dyn Medium>> {
            (**self).create(name)
        }

        fn open(&self, name: &str) -> io::Result<Box<dyn Medium>> {
            (**self).open(name)
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            (**self).rename(from, to)
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            (**self).remove(name)
        }

        fn create_roomy(&self, name: &str, bytes: u64) -> io::Result<(Box<dyn Medium>, u64)> {
            (**self).create_roomy(name, bytes)
        }

        fn store(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<()> {
            (**self).store(name, parts)
        }

        fn store_aside(&self, name: &str, parts: [Vec<u8>; 3]) -> io::Result<Box<dyn Store>> {
            (**self).store_aside(name, parts)
        }

        fn retire(&self, name: &str) -> io::Result<()> {
            (**self).retire(name)
        }

        fn remove_retired(&self) -> io::Result<Box<dyn Store>> {
            (**self).remove_retired()
        }

        fn segment_bytes(&self) -> Option<u64> {
            (**self).segment_bytes()
        }
    }

    struct MemoryMedium {
        inner: Arc<Mutex<Inner>>,
        content: Arc<Mutex<Content>>,
    }

    impl Medium for MemoryMedium {
        fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            let outcome = operation(&self.inner);
            if let Some(room) = &mut self.inner.lock().room {
                if *room < bytes.len() {
                    // The complete sectors that fit are written.
                    let end = (offset as usize + std::mem::take(room)) / SECTOR * SECTOR;
                    let fits = end.saturating_sub(offset as usize);
                    self.content.lock().write(offset, &bytes[..fits]);
                    return Err(io::ErrorKind::StorageFull.into());
                }
                *room -= bytes.len();
            }
            // A failed write may have been written in part.
            self.content.lock().write(offset, bytes);
            outcome
        }

        /// After a failure, reads return the new contents all the same, and no later sync writes
        /// them. So do ext4 and XFS (Rebello et al. 2020, "Can applications recover from fsync
        /// failures?").
        fn sync(&self) -> io::Result<()> {
            let done = operation(&self.inner);
            let mut inner = self.inner.lock();
            let mut content = self.content.lock();
            if done.is_err() {
                if let Some(random) = &mut inner.random {
                    content.give_up(random);
                }
                return done;
            }
            for (offset, piece) in std::mem::take(&mut content.pending) {
                put(&mut content.durable, offset as usize, &piece);
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_for_the_disk_is_counted() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = RealDirectory::new(scratch.path());
        let before = disk_syncs();
        let parts = [vec![7], Vec::new(), Vec::new()];
        directory.store("file", parts).unwrap();
        let log = directory.create("log").unwrap();
        log.append(0, &[7]).unwrap();
        // The file, its name and the record; other tests may wait at the same time.
        assert!(disk_syncs() >= before + 3);
    }
}
