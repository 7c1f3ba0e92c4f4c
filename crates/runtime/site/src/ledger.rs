//! The site's ledger: its assignments, and the highest epoch that it has seen of each application.
//!
//! It is on disk (redb, one durable transaction per change). A site that is cut off or restarts
//! therefore continues without the federation (I6), and never obeys an older owner (I3). Checksums
//! are verified when the file is opened, because a damaged epoch could be higher than all later
//! ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use krake_model::application::Assignment;
use krake_model::{AppKey, AppUid, Epoch};
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{
    Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition,
};
use thiserror::Error;
use tracing::info;

/// UID → JSON of [`Assignment`]. An entry with `delete` stays, to refuse older assignments.
const ASSIGNMENTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("assignments.v1");
/// The cache of the database. The ledger is small.
const CACHE_BYTES: usize = 1024 * 1024;
/// Deletions that are kept to refuse older assignments. Beyond this number, the oldest epochs are
/// dropped.
const SETTLED_MAX: usize = 10_000;

/// The shortest pause between attempts to rewrite the file after a failed write. Each attempt
/// writes the whole file, and every application that waits asks for one.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// What the operator can do about an unreadable file.
const DAMAGED: &str = "restore it from a backup; or move it away while the federation can be reached: the node then takes its assignments from there, but no longer knows which of them are outdated";

/// The ledger cannot be used.
#[derive(Debug, Error)]
pub enum LedgerError {
    /// It cannot be opened.
    #[error(
        "the site's ledger {path} cannot be opened: {cause}. When its disk has room and works, start the node again; if the file is damaged, {DAMAGED}"
    )]
    Closed {
        /// The file.
        path: String,
        /// Why.
        cause: String,
    },
    /// It cannot be written. Its contents stay valid.
    #[error(
        "the site's ledger {path} cannot be written: {cause}. Free space on its disk, or repair it: the node then continues by itself"
    )]
    Unwritten {
        /// The file.
        path: String,
        /// Why.
        cause: String,
    },
    /// Its pages are damaged.
    #[error("the site's ledger {path} is damaged; {DAMAGED}")]
    Damage {
        /// The file.
        path: String,
    },
    /// A record is damaged.
    #[error("the site's ledger has a damaged record for {uid}; {DAMAGED}")]
    Damaged {
        /// The application's UID.
        uid: String,
        /// The error in its JSON.
        source: serde_json::Error,
    },
}

/// The result of offering an assignment to the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// It is newer than the known one, or names another cluster. It is durable now.
    Accepted,
    /// It is known already.
    Known,
    /// It is refused, because it is older than the known one, which has this epoch.
    Stale(Epoch),
}

/// The entries, with indexes.
#[derive(Debug, Default)]
struct Book {
    entries: BTreeMap<AppUid, Assignment>,
    names: BTreeMap<AppKey, BTreeSet<AppUid>>,
    /// Deletions by epoch.
    settled: BTreeSet<(Epoch, AppUid)>,
}

impl Book {
    fn insert(&mut self, assignment: Assignment) {
        self.remove(assignment.uid);
        let uid = assignment.uid;
        let names = self.names.entry(assignment.app.clone()).or_default();
        names.insert(uid);
        if assignment.delete {
            self.settled.insert((assignment.epoch, uid));
        }
        self.entries.insert(uid, assignment);
    }

    fn remove(&mut self, uid: AppUid) {
        let Some(old) = self.entries.remove(&uid) else {
            return;
        };
        self.settled.remove(&(old.epoch, uid));
        if let Some(names) = self.names.get_mut(&old.app) {
            names.remove(&uid);
            if names.is_empty() {
                self.names.remove(&old.app);
            }
        }
    }

    /// The assignments of the applications that have, or had, this name.
    fn of(&self, app: &AppKey) -> impl Iterator<Item = &Assignment> {
        let uids = self.names.get(app).into_iter().flatten();
        let entries = uids.filter_map(|uid| self.entries.get(uid));
        entries.filter(|assignment| !assignment.delete)
    }
}

/// The open ledger.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    book: Book,
    database: Database,
    /// The last write, if it failed. The database refuses all further ones then.
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    cause: String,
}

impl Ledger {
    /// Opens or creates the file, and reads all of it.
    ///
    /// # Errors
    /// When it is damaged or cannot be opened.
    pub fn open(path: &Path) -> Result<Self, LedgerError> {
        // redb panics on damaged pages.
        std::panic::catch_unwind(|| Self::try_open(path)).unwrap_or_else(|_| {
            Err(LedgerError::Damage {
                path: path.display().to_string(),
            })
        })
    }

    fn try_open(path: &Path) -> Result<Self, LedgerError> {
        let closed = |error: Box<redb::Error>| {
            let path = path.display().to_string();
            match *error {
                redb::Error::Corrupted(_) => LedgerError::Damage { path },
                error => LedgerError::Closed {
                    path,
                    cause: error.to_string(),
                },
            }
        };
        let database = open_file(path).map_err(|error| closed(boxed(error)))?;
        let book = Self::load(&database).map_err(|error| match error {
            LoadError::Store(error) => closed(error),
            LoadError::Damaged { uid, source } => LedgerError::Damaged { uid, source },
        })?;
        Ok(Self {
            path: path.to_owned(),
            state: Mutex::new(State {
                book,
                database,
                failure: None,
            }),
        })
    }

    fn load(database: &Database) -> Result<Book, LoadError> {
        // Creates the table if it is missing.
        commit(database, |_| Ok(()))?;
        let table = database
            .begin_read()
            .map_err(boxed)?
            .open_table(ASSIGNMENTS)
            .map_err(boxed)?;
        let mut book = Book::default();
        for row in table.iter().map_err(boxed)? {
            let (key, value) = row.map_err(boxed)?;
            let assignment: Assignment =
                serde_json::from_slice(value.value()).map_err(|source| LoadError::Damaged {
                    uid: key.value().to_owned(),
                    source,
                })?;
            book.insert(assignment);
        }
        Ok(book)
    }

    /// Stores an assignment if it is newer than the known one. It is durable on return.
    ///
    /// # Errors
    /// When it cannot be written. Nothing has changed then.
    pub fn offer(&self, assignment: &Assignment) -> Result<Offer, LedgerError> {
        let mut state = self.state.lock();
        if let Some(known) = state.book.entries.get(&assignment.uid) {
            if krake_agent::orders::is_stale(assignment, known) {
                return Ok(Offer::Stale(known.epoch));
            }
            if known.epoch == assignment.epoch
                && known.delete == assignment.delete
                && known.cluster == assignment.cluster
            {
                return Ok(Offer::Known);
            }
        }
        self.write(&mut state, |table| insert(table, assignment))?;
        state.book.insert(assignment.clone());
        if state.book.settled.len() > SETTLED_MAX
            && let Some((_, oldest)) = state.book.settled.first().copied()
        {
            self.write(&mut state, |table| {
                table.remove(oldest.to_string().as_str()).map(|_| ())
            })?;
            state.book.remove(oldest);
        }
        Ok(Offer::Accepted)
    }

    fn write(
        &self,
        state: &mut State,
        change: impl FnOnce(&mut Table<'_>) -> Changed,
    ) -> Result<(), LedgerError> {
        let ready = match &state.failure {
            None => Ok(()),
            Some(failure) if failure.at.elapsed() < RENEW_INTERVAL => {
                return Err(self.unwritten(&failure.cause));
            }
            Some(_) => renew(&self.path, &state.book).map(|database| state.database = database),
        };
        let written = ready.and_then(|()| {
            let committed = commit(&state.database, change);
            committed.map_err(|error| error.to_string())
        });
        state.failure = written.err().map(|cause| Failure {
            at: Instant::now(),
            cause,
        });
        match &state.failure {
            None => Ok(()),
            Some(failure) => Err(self.unwritten(&failure.cause)),
        }
    }

    fn unwritten(&self, cause: &str) -> LedgerError {
        LedgerError::Unwritten {
            path: self.path.display().to_string(),
            cause: cause.to_owned(),
        }
    }

    /// The highest epoch that this site has seen.
    pub fn newest(&self) -> Option<Epoch> {
        let state = self.state.lock();
        let epochs = state.book.entries.values().map(|known| known.epoch);
        epochs.max()
    }

    /// The entry of an application. It may be a deletion.
    pub fn get(&self, uid: &AppUid) -> Option<Assignment> {
        self.state.lock().book.entries.get(uid).cloned()
    }

    /// The name of the application in that entry.
    pub fn app_of(&self, uid: &AppUid) -> Option<AppKey> {
        let state = self.state.lock();
        state.book.entries.get(uid).map(|known| known.app.clone())
    }

    /// Whether an application is assigned to a backend.
    pub fn runs(&self, uid: &AppUid, backend: &str) -> bool {
        let state = self.state.lock();
        let assigned = state.book.entries.get(uid);
        assigned.is_some_and(|one| !one.delete && one.backend == backend)
    }

    /// The assignments of the applications that have, or had, this name.
    pub fn of(&self, app: &AppKey) -> Vec<Assignment> {
        self.state.lock().book.of(app).cloned().collect()
    }

    /// The UIDs of the applications that have, or had, this name and are assigned here.
    pub fn uids_of(&self, app: &AppKey) -> BTreeSet<AppUid> {
        let state = self.state.lock();
        let assigned = state.book.of(app);
        assigned.map(|assignment| assignment.uid).collect()
    }

    /// Whether applications of a namespace were assigned here, and none is now.
    pub fn has_only_ended(&self, namespace: &str) -> bool {
        let state = self.state.lock();
        let entries = state.book.entries.values();
        let mut own = entries
            .filter(|known| known.app.namespace == namespace)
            .peekable();
        own.peek().is_some() && own.all(|known| known.delete)
    }

    /// All assignments to a backend.
    pub fn at(&self, backend: &str) -> Vec<Assignment> {
        let state = self.state.lock();
        let entries = state.book.entries.values();
        let assigned = entries.filter(|known| !known.delete && known.backend == backend);
        assigned.cloned().collect()
    }

    /// The identity, generation and epoch of each application that is assigned to a backend.
    pub fn generations_at(&self, backend: &str) -> Vec<(AppUid, i64, Epoch)> {
        let state = self.state.lock();
        let entries = state.book.entries.values();
        let assigned = entries.filter(|known| !known.delete && known.backend == backend);
        let generations = assigned.map(|known| (known.uid, known.generation, known.epoch));
        generations.collect()
    }

    /// The names of all applications that are assigned here.
    pub fn apps(&self) -> Vec<AppKey> {
        let state = self.state.lock();
        let assigned = state.book.entries.values().filter(|a| !a.delete);
        assigned.map(|assignment| assignment.app.clone()).collect()
    }
}

type Table<'a> = redb::Table<'a, &'static str, &'static [u8]>;
type Changed = Result<(), redb::StorageError>;

fn open_file(path: &Path) -> Result<Database, DatabaseError> {
    // Only for the owner, because the manifests may contain secrets.
    let mut options = std::fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.mode(0o600).open(path)?;
    open_in(FileBackend::new(file)?)
}

fn open_in(backend: impl StorageBackend) -> Result<Database, DatabaseError> {
    let mut builder = Database::builder();
    builder
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .create_with_backend(backend)
}

fn insert(table: &mut Table<'_>, assignment: &Assignment) -> Changed {
    let bytes = krake_node_catalog::records::write(assignment);
    let key = assignment.uid.to_string();
    table.insert(key.as_str(), bytes.as_ref()).map(|_| ())
}

/// Commits a change durably.
fn commit(
    database: &Database,
    change: impl FnOnce(&mut Table<'_>) -> Changed,
) -> Result<(), Box<redb::Error>> {
    let mut transaction = database.begin_write().map_err(boxed)?;
    let durable = transaction.set_durability(Durability::Immediate);
    durable.map_err(boxed)?;
    // Without this, redb would mistake damage in the last commit for a power loss, and roll back to
    // the one before.
    transaction.set_two_phase_commit(true);
    change(&mut transaction.open_table(ASSIGNMENTS).map_err(boxed)?).map_err(boxed)?;
    transaction.commit().map_err(boxed)
}

/// Replaces the file after a failed write. The contents of the old file, and what of them would
/// survive a power loss, are unknown then (Rebello et al. 2020, "Can applications recover from
/// fsync failures?").
fn renew(path: &Path, book: &Book) -> Result<Database, String> {
    let unfinished = path.with_extension("new");
    let renewed = write_all(&unfinished, book).and_then(|database| {
        let renamed = std::fs::rename(&unfinished, path);
        let directory = path.parent().unwrap_or(path);
        let lasting = renamed.and_then(|()| File::open(directory)?.sync_all());
        lasting.map_err(|error| error.to_string())?;
        Ok(database)
    });
    match &renewed {
        Ok(_) => info!(path = %path.display(), "the site's ledger was rewritten"),
        // The disk may be full, and the unfinished file would keep the space.
        Err(_) => {
            let _ = std::fs::remove_file(&unfinished);
        }
    }
    renewed
}

fn write_all(path: &Path, book: &Book) -> Result<Database, String> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.to_string()),
        _ => {}
    }
    let database = open_file(path).map_err(|error| error.to_string())?;
    let written = commit(&database, |table| {
        let mut entries = book.entries.values();
        entries.try_for_each(|assignment| insert(table, assignment))
    });
    written.map_err(|error| error.to_string())?;
    Ok(database)
}

enum LoadError {
    Store(Box<redb::Error>),
    Damaged {
        uid: String,
        source: serde_json::Error,
    },
}

impl From<Box<redb::Error>> for LoadError {
    fn from(error: Box<redb::Error>) -> Self {
        Self::Store(error)
    }
}

fn boxed(error: impl Into<redb::Error>) -> Box<redb::Error> {
    Box::new(error.into())
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use redb::backends::InMemoryBackend;

    use super::*;

    fn assignment(index: u64, delete: bool) -> Assignment {
        assignment_of(1, "shop", index, delete)
    }

    fn assignment_of(uid: u128, name: &str, index: u64, delete: bool) -> Assignment {
        Assignment {
            uid: AppUid::new(uuid::Uuid::from_u128(uid)),
            app: AppKey::new("default", name),
            backend: "default".to_owned(),
            cluster: None,
            epoch: Epoch {
                incarnation: 0,
                term: 1,
                index,
            },
            delete,
            generation: 1,
            manifests: vec![serde_json::json!({"kind": "ConfigMap"})],
        }
    }

    #[test]
    fn an_older_epoch_is_refused_before_and_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let ledger = Ledger::open(&path).unwrap();
        assert_eq!(
            ledger.offer(&assignment(5, false)).unwrap(),
            Offer::Accepted
        );
        assert_eq!(ledger.offer(&assignment(5, false)).unwrap(), Offer::Known);
        assert_eq!(ledger.offer(&assignment(9, true)).unwrap(), Offer::Accepted);
        drop(ledger);
        let ledger = Ledger::open(&path).unwrap();
        let newest = Epoch {
            incarnation: 0,
            term: 1,
            index: 9,
        };
        assert_eq!(
            ledger.offer(&assignment(7, false)).unwrap(),
            Offer::Stale(newest)
        );
        assert!(ledger.get(&assignment(0, true).uid).unwrap().delete);
    }

    #[test]
    fn in_which_cluster_a_copy_is_is_noted_as_soon_as_it_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let ledger = Ledger::open(&path).unwrap();
        let mut noted = assignment(5, false);
        ledger.offer(&noted).unwrap();
        noted.cluster = Some("7c2e".to_owned());
        assert_eq!(ledger.offer(&noted).unwrap(), Offer::Accepted);
        assert_eq!(ledger.offer(&noted).unwrap(), Offer::Known);
        drop(ledger);
        let record = krake_node_catalog::records::write(&noted);
        let text = std::str::from_utf8(&record).unwrap();
        let part = r#""backend":"default","cluster":"7c2e","delete":false"#;
        assert!(text.contains(part), "{text}");
        let ledger = Ledger::open(&path).unwrap();
        assert_eq!(ledger.get(&noted.uid), Some(noted));
    }

    #[test]
    fn what_goes_by_a_name_is_found_whatever_came_and_went() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let ledger = Ledger::open(&path).unwrap();
        for (uid, name, index, delete) in [
            (1, "shop", 1, false),
            (2, "shop", 2, false),
            (3, "blog", 3, false),
            (1, "shop", 4, true),
            (3, "blog", 5, false),
        ] {
            let offered = ledger.offer(&assignment_of(uid, name, index, delete));
            assert_eq!(offered.unwrap(), Offer::Accepted);
        }
        let check = |ledger: &Ledger| {
            let shop = AppKey::new("default", "shop");
            assert_eq!(ledger.of(&shop), [assignment_of(2, "shop", 2, false)]);
            let uids: Vec<AppUid> = ledger.uids_of(&shop).into_iter().collect();
            assert_eq!(uids, [assignment_of(2, "", 0, false).uid]);
            assert_eq!(ledger.apps(), [shop, AppKey::new("default", "blog")]);
            let settled = assignment_of(1, "shop", 4, true);
            let state = ledger.state.lock();
            let noted = state.book.settled.iter();
            assert!(noted.eq([&(settled.epoch, settled.uid)]));
        };
        check(&ledger);
        drop(ledger);
        check(&Ledger::open(&path).unwrap());
    }

    #[test]
    fn a_record_is_this_text_under_this_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let table = TableDefinition::<&str, &[u8]>::new("assignments.v1");
        let (key, text) = (
            "00000000-0000-0000-0000-000000000001",
            concat!(
                r#"{"app":{"name":"shop","namespace":"default"},"backend":"default","delete":false,"#,
                r#""epoch":{"incarnation":0,"index":5,"term":1},"generation":1,"manifests":[{"kind""#,
                r#":"ConfigMap"}],"uid":"00000000-0000-0000-0000-000000000001"}"#
            ),
        );
        let database = Database::create(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        let mut records = transaction.open_table(table).unwrap();
        records.insert(key, text.as_bytes()).unwrap();
        drop(records);
        transaction.commit().unwrap();
        drop(database);
        let ledger = Ledger::open(&path).unwrap();
        let noted = assignment(5, false);
        assert_eq!(ledger.get(&noted.uid), Some(noted.clone()));
        drop(ledger);

        std::fs::remove_file(&path).unwrap();
        let ledger = Ledger::open(&path).unwrap();
        ledger.offer(&noted).unwrap();
        drop(ledger);
        let database = Database::open(&path).unwrap();
        let records = database.begin_read().unwrap().open_table(table).unwrap();
        let stored = records.get(key).unwrap().unwrap();
        assert_eq!(std::str::from_utf8(stored.value()).unwrap(), text);
    }

    /// The entries of a file with these bytes. `None`: it is refused.
    fn read(bytes: &[u8]) -> Option<BTreeMap<AppUid, Assignment>> {
        let opened = std::panic::catch_unwind(|| {
            let memory = InMemoryBackend::new();
            memory.set_len(bytes.len() as u64).ok()?;
            StorageBackend::write(&memory, 0, bytes).ok()?;
            Ledger::load(&open_in(memory).ok()?).ok()
        });
        opened.ok().flatten().map(|book| book.entries)
    }

    #[test]
    fn a_flipped_bit_is_refused_or_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let ledger = Ledger::open(&path).unwrap();
        ledger.offer(&assignment(5, false)).unwrap();
        ledger.offer(&assignment_of(2, "blog", 6, false)).unwrap();
        ledger.offer(&assignment(9, true)).unwrap();
        let noted = ledger.state.lock().book.entries.clone();
        let killed = std::fs::read(&path).unwrap();
        drop(ledger);
        let stopped = std::fs::read(&path).unwrap();
        for (bytes, is_killed) in [(killed, true), (stopped, false)] {
            assert_eq!(read(&bytes).as_ref(), Some(&noted));
            // The header has no checksum, but everything after it has one.
            let header = (0..64).flat_map(|at| (0..8).map(move |bit| (at, bit)));
            let written = (64..bytes.len()).filter(|at| bytes[*at] != 0);
            let written = written.step_by(23).map(|at| (at, at % 8));
            let mut refused = 0;
            for (at, bit) in header.chain(written) {
                if is_killed && (at, bit) == (9, 0) {
                    // This bit alone says which of the last two commits is the newer one.
                    continue;
                }
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                match read(&damaged) {
                    None => refused += 1,
                    Some(found) => assert_eq!(found, noted, "bit {bit} of byte {at}"),
                }
            }
            assert!(refused > 100, "{refused}");
        }
        // The error says what to do.
        let mut damaged = std::fs::read(&path).unwrap();
        let text = b"\"incarnation\":0";
        let places = damaged.windows(text.len());
        let places: Vec<usize> = places
            .enumerate()
            .filter_map(|(at, found)| (found == text).then_some(at + text.len() - 1))
            .collect();
        for place in places {
            damaged[place] = b'8';
        }
        std::fs::write(&path, damaged).unwrap();
        let error = Ledger::open(&path).unwrap_err().to_string();
        assert!(
            error.contains("site.redb is damaged; restore it"),
            "{error}"
        );
    }

    /// A disk that can be full.
    #[derive(Debug, Default)]
    struct Disk {
        memory: InMemoryBackend,
        full: Arc<AtomicBool>,
    }

    impl StorageBackend for Disk {
        fn len(&self) -> io::Result<u64> {
            self.memory.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            StorageBackend::read(&self.memory, offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.memory.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.memory.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            if self.full.load(Ordering::Relaxed) {
                return Err(ErrorKind::StorageFull.into());
            }
            StorageBackend::write(&self.memory, offset, data)
        }
    }

    #[test]
    fn after_a_failed_write_it_goes_on_by_itself_and_forgets_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.redb");
        let ledger = Ledger::open(&path).unwrap();
        ledger.offer(&assignment(9, true)).unwrap();
        let disk = Disk::default();
        let full = Arc::clone(&disk.full);
        ledger.state.lock().database = Database::builder().create_with_backend(disk).unwrap();
        full.store(true, Ordering::Relaxed);
        let shop = assignment_of(2, "shop", 10, false);
        let refused = |ledger: &Ledger| {
            let error = ledger.offer(&shop).unwrap_err().to_string();
            assert!(error.contains("no storage space"), "{error}");
            assert!(ledger.get(&shop.uid).is_none());
        };
        refused(&ledger);
        full.store(false, Ordering::Relaxed);
        // The file is not rewritten again within the pause.
        refused(&ledger);
        let later = |state: &mut State| state.failure.as_mut().unwrap().at -= RENEW_INTERVAL;
        later(&mut ledger.state.lock());
        assert_eq!(ledger.offer(&shop).unwrap(), Offer::Accepted);
        drop(ledger);
        let ledger = Ledger::open(&path).unwrap();
        assert_eq!(ledger.get(&shop.uid), Some(shop));
        assert!(matches!(
            ledger.offer(&assignment(7, false)),
            Ok(Offer::Stale(_))
        ));
    }
}
