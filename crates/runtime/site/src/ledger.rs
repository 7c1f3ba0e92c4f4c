//! The site's ledger: its assignments, and the highest epoch that it has seen of each application.
//!
//! It is on disk (redb), and a change counts only when it is durable. A site that is cut off or
//! restarts therefore continues without the federation (I6), and never obeys an older owner (I3).
//! Checksums are verified when the file is opened, because a damaged epoch could be higher than all
//! later ones.
//!
//! Offers that arrive during a commit share the next one. Readers never wait for the disk.
//!
//! Replaced manifests stay in the free pages of the file, until [`Ledger::purge`] writes a new one.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use krake_model::application::Assignment;
use krake_model::{AppKey, AppUid, Epoch, plain};
use krake_node_federation::rpc::Purge;
use krake_seal::values::has_secrets;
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
/// Applications whose replaced Secrets are noted by name. Beyond that, any may have some.
const REPLACED_MAX: usize = 1_000;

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
        "the site's ledger {path} cannot be opened: {cause}. When its disk has free space and works, start the node again; if the file is damaged, {DAMAGED}"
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

/// An assignment with its manifests as text. Parsed, they would take ten times the memory.
#[derive(Clone, Debug, PartialEq)]
struct Entry {
    /// It has no manifests.
    head: Assignment,
    manifests: Arc<[u8]>,
    has_secrets: bool,
}

impl Entry {
    fn of(mut head: Assignment) -> Self {
        let has_secrets = head.manifests.iter().any(has_secrets);
        let manifests = serde_json::to_vec(&std::mem::take(&mut head.manifests));
        let manifests = manifests.unwrap_or_default().into();
        Self {
            head,
            manifests,
            has_secrets,
        }
    }

    fn parsed(self) -> Assignment {
        Assignment {
            manifests: serde_json::from_slice(&self.manifests).unwrap_or_default(),
            ..self.head
        }
    }
}

/// The entries, with indexes.
#[derive(Debug, Default)]
struct Book {
    entries: BTreeMap<AppUid, Entry>,
    names: BTreeMap<AppKey, BTreeSet<AppUid>>,
    /// Deletions by epoch.
    settled: BTreeSet<(Epoch, AppUid)>,
    /// The applications whose replaced Secrets may be in the file, see [`with_jobs`]. `None` if
    /// that is not known, as after a start.
    replaced: Option<BTreeSet<AppKey>>,
}

/// The application that stands for this one: Jobs have the Secrets of their namespace.
fn with_jobs(app: &AppKey) -> AppKey {
    match app.is_job() {
        true => plain::app_of(&app.namespace),
        false => app.clone(),
    }
}

impl Book {
    fn insert(&mut self, entry: Entry) {
        let head = &entry.head;
        let old = self.entries.get(&head.uid);
        if old.is_some_and(|old| old.has_secrets && old.manifests != entry.manifests) {
            self.replaced.take_if(|apps| {
                apps.insert(with_jobs(&head.app));
                apps.len() > REPLACED_MAX
            });
        }
        self.remove(head.uid);
        self.names
            .entry(head.app.clone())
            .or_default()
            .insert(head.uid);
        if head.delete {
            self.settled.insert((head.epoch, head.uid));
        }
        self.entries.insert(head.uid, entry);
    }

    fn remove(&mut self, uid: AppUid) {
        let Some(Entry { head: old, .. }) = self.entries.remove(&uid) else {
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

    fn head(&self, uid: &AppUid) -> Option<&Assignment> {
        self.entries.get(uid).map(|entry| &entry.head)
    }

    fn heads(&self) -> impl Iterator<Item = &Assignment> {
        self.entries.values().map(|entry| &entry.head)
    }

    /// The assignments of the applications that have, or had, this name.
    fn of(&self, app: &AppKey) -> impl Iterator<Item = &Entry> {
        let uids = self.names.get(app).into_iter().flatten();
        let entries = uids.filter_map(|uid| self.entries.get(uid));
        entries.filter(|entry| !entry.head.delete)
    }

    fn at(&self, backend: &str) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.values();
        entries.filter(move |entry| !entry.head.delete && entry.head.backend == backend)
    }
}

/// The result of an offer that changes nothing.
fn without_change(offered: &Assignment, known: &Assignment) -> Option<Offer> {
    if krake_agent::orders::is_stale(offered, known) {
        return Some(Offer::Stale(known.epoch));
    }
    let is_same = (known.epoch, known.delete) == (offered.epoch, offered.delete);
    (is_same && known.cluster == offered.cluster).then_some(Offer::Known)
}

/// An offer that waits for a commit, and the place for its result.
type Queued = (Assignment, Arc<OnceLock<Result<Offer, String>>>);

/// The open ledger.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    /// The durable entries. Only the holder of `store` changes them.
    book: Mutex<Book>,
    queued: Mutex<Vec<Queued>>,
    store: Mutex<Store>,
}

#[derive(Debug)]
struct Store {
    database: Database,
    /// The last write, if it failed. The database refuses all further ones then.
    failure: Option<Failure>,
}

impl Store {
    fn note(&mut self, written: &Result<(), String>) {
        self.failure = written.clone().err().map(|cause| Failure {
            at: Instant::now(),
            cause,
        });
    }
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
            book: Mutex::new(book),
            queued: Mutex::default(),
            store: Mutex::new(Store {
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
            book.insert(Entry::of(assignment));
        }
        Ok(book)
    }

    /// Stores an assignment if it is newer than the known one. It is durable on return.
    ///
    /// # Errors
    /// When it cannot be written. Nothing has changed then.
    pub fn offer(&self, assignment: &Assignment) -> Result<Offer, LedgerError> {
        let result = Arc::new(OnceLock::new());
        self.queued
            .lock()
            .push((assignment.clone(), Arc::clone(&result)));
        let mut store = self.store.lock();
        if result.get().is_none() {
            self.commit_queued(&mut store);
        }
        let result = result.get().cloned();
        let result = result.unwrap_or_else(|| Err("the commit has panicked".to_owned()));
        result.map_err(|cause| LedgerError::Unwritten {
            path: self.path.display().to_string(),
            cause,
        })
    }

    /// The result that [`Ledger::offer`] would have, if it would write nothing.
    pub fn check(&self, assignment: &Assignment) -> Option<Offer> {
        without_change(assignment, self.book.lock().head(&assignment.uid)?)
    }

    /// Commits all queued offers in one transaction.
    fn commit_queued(&self, store: &mut Store) {
        let queued = std::mem::take(&mut *self.queued.lock());
        let (mut new, mut results) = (BTreeMap::new(), Vec::new());
        for (assignment, result) in queued {
            let unchanged = match new.get(&assignment.uid) {
                Some(earlier) => without_change(&assignment, earlier),
                None => self.check(&assignment),
            };
            if unchanged.is_none() {
                new.insert(assignment.uid, assignment);
            }
            results.push((result, unchanged.unwrap_or(Offer::Accepted)));
        }
        let written = if new.is_empty() {
            Ok(())
        } else {
            self.write(store, new)
        };
        for (result, offer) in results {
            result.get_or_init(|| written.clone().map(|()| offer));
        }
    }

    fn write(&self, store: &mut Store, new: BTreeMap<AppUid, Assignment>) -> Result<(), String> {
        let ready = match &store.failure {
            None => Ok(()),
            Some(failure) if failure.at.elapsed() < RENEW_INTERVAL => {
                return Err(failure.cause.clone());
            }
            Some(_) => self.renew(store).inspect(|()| {
                info!(path = %self.path.display(), "the site's ledger was rewritten");
            }),
        };
        let oldest: Vec<AppUid> = {
            let settled = &self.book.lock().settled;
            let surplus = settled.len().saturating_sub(SETTLED_MAX);
            settled.iter().take(surplus).map(|(_, uid)| *uid).collect()
        };
        let change = |table: &mut Table<'_>| {
            for uid in &oldest {
                table.remove(uid.to_string().as_str())?;
            }
            new.values().try_for_each(|one| insert(table, one))
        };
        let written =
            ready.and_then(|()| commit(&store.database, change).map_err(|error| error.to_string()));
        store.note(&written);
        // The file may have a part of the new manifests.
        written.inspect_err(|_| self.book.lock().replaced = None)?;
        let new = Vec::from_iter(new.into_values().map(Entry::of));
        let mut book = self.book.lock();
        oldest.into_iter().for_each(|uid| book.remove(uid));
        new.into_iter().for_each(|entry| book.insert(entry));
        Ok(())
    }

    /// Replaces the file by one that has only the entries. That is also needed after a failed
    /// write. The contents of the old file, and what of them would survive a power loss, are
    /// unknown then (Rebello et al. 2020, "Can applications recover from fsync failures?").
    fn renew(&self, store: &mut Store) -> Result<(), String> {
        let (path, unfinished) = (&self.path, self.path.with_extension("new"));
        let all = self.book.lock().entries.values().cloned().collect();
        let renamed = write_all(&unfinished, all).and_then(|database| {
            std::fs::rename(&unfinished, path).map_err(|error| error.to_string())?;
            Ok(database)
        });
        // The disk may be full, and the unfinished file would keep the space.
        store.database = renamed.inspect_err(|_| drop(std::fs::remove_file(&unfinished)))?;
        let synced = File::open(self.directory()).and_then(|directory| directory.sync_all());
        let synced = synced.map_err(|error| error.to_string());
        // No write is durable while the name of its file is not.
        store.note(&synced);
        synced?;
        self.book.lock().replaced = Some(BTreeSet::new());
        Ok(())
    }

    /// The directory of the file.
    pub fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Whether the file may have Secrets that were replaced or removed.
    pub fn needs_purge(&self) -> bool {
        let book = self.book.lock();
        book.replaced.as_ref().is_none_or(|apps| !apps.is_empty())
    }

    /// Removes all replaced manifests from the file. Offers wait meanwhile.
    ///
    /// # Errors
    /// When a new file cannot be written. The entries stay valid.
    pub fn purge(&self) -> Result<(), LedgerError> {
        let renewed = self.renew(&mut self.store.lock());
        renewed.map_err(|cause| LedgerError::Unwritten {
            path: self.path.display().to_string(),
            cause,
        })
    }

    /// Whether the file has Secrets of an application. Those of Jobs count for the application of
    /// their namespace's plain objects.
    pub fn secrets_of(&self, app: &AppKey) -> Purge {
        let (book, app) = (self.book.lock(), with_jobs(app));
        let mut entries = book.entries.values();
        if entries.any(|entry| entry.has_secrets && with_jobs(&entry.head.app) == app) {
            Purge::HasCopy
        } else if (book.replaced.as_ref()).is_none_or(|apps| apps.contains(&app)) {
            Purge::Pending
        } else {
            Purge::Purged
        }
    }

    /// The highest epoch that this site has seen.
    pub fn newest(&self) -> Option<Epoch> {
        self.book.lock().heads().map(|known| known.epoch).max()
    }

    /// The entry of an application. It may be a deletion.
    pub fn get(&self, uid: &AppUid) -> Option<Assignment> {
        let entry = self.book.lock().entries.get(uid).cloned();
        entry.map(Entry::parsed)
    }

    /// The same without its manifests.
    pub fn head(&self, uid: &AppUid) -> Option<Assignment> {
        self.book.lock().head(uid).cloned()
    }

    /// The name of the application in that entry.
    pub fn app_of(&self, uid: &AppUid) -> Option<AppKey> {
        self.head(uid).map(|known| known.app)
    }

    /// Whether an application is assigned to a backend.
    pub fn runs(&self, uid: &AppUid, backend: &str) -> bool {
        let book = self.book.lock();
        book.head(uid)
            .is_some_and(|one| !one.delete && one.backend == backend)
    }

    /// The assignments of the applications that have, or had, this name.
    pub fn of(&self, app: &AppKey) -> Vec<Assignment> {
        let entries = Vec::from_iter(self.book.lock().of(app).cloned());
        entries.into_iter().map(Entry::parsed).collect()
    }

    /// The UIDs of the applications that have, or had, this name and are assigned here.
    pub fn uids_of(&self, app: &AppKey) -> BTreeSet<AppUid> {
        self.book.lock().of(app).map(|one| one.head.uid).collect()
    }

    /// Whether applications of a namespace were assigned here, and none is now.
    pub fn has_only_ended(&self, namespace: &str) -> bool {
        let book = self.book.lock();
        let own = book
            .heads()
            .filter(|known| known.app.namespace == namespace);
        let mut own = own.peekable();
        own.peek().is_some() && own.all(|known| known.delete)
    }

    /// All assignments to a backend. Each is parsed when the iterator reaches it.
    pub fn at(&self, backend: &str) -> impl Iterator<Item = Assignment> + use<> {
        let entries = Vec::from_iter(self.book.lock().at(backend).cloned());
        entries.into_iter().map(Entry::parsed)
    }

    /// The identity, generation and epoch of each application that is assigned to a backend.
    pub fn generations_at(&self, backend: &str) -> Vec<(AppUid, i64, Epoch)> {
        let book = self.book.lock();
        let assigned = book.at(backend).map(|entry| &entry.head);
        assigned
            .map(|one| (one.uid, one.generation, one.epoch))
            .collect()
    }

    /// The names of all applications that are assigned here.
    pub fn apps(&self) -> Vec<AppKey> {
        let book = self.book.lock();
        let assigned = book.heads().filter(|one| !one.delete);
        assigned.map(|one| one.app.clone()).collect()
    }
}

type Table<'a> = redb::Table<'a, &'static str, &'static [u8]>;
type Changed = Result<(), redb::StorageError>;

fn open_file(path: &Path) -> Result<Database, DatabaseError> {
    // Only for the owner, because the manifests may contain secrets.
    let mut options = std::fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.mode(0o600).open(path)?;
    open_in(FileBackend::new(file))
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

fn write_all(path: &Path, all: Vec<Entry>) -> Result<Database, String> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.to_string()),
        _ => {}
    }
    let database = open_file(path).map_err(|error| error.to_string())?;
    let written = commit(&database, |table| {
        all.into_iter()
            .try_for_each(|entry| insert(table, &entry.parsed()))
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
