//! The ledger after restarts, damage, failed writes and concurrent offers.

use std::io;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redb::BackendError;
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
        let book = ledger.book.lock();
        let noted = book.settled.iter();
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
fn read(bytes: &[u8]) -> Option<BTreeMap<AppUid, Entry>> {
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
    let noted = ledger.book.lock().entries.clone();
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
    flushes: Arc<AtomicUsize>,
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        self.memory.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        StorageBackend::read(&self.memory, offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.memory.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.memory.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if self.full.load(Ordering::Relaxed) {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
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
    ledger.store.lock().database = Database::builder().create_with_backend(disk).unwrap();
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
    let later = |store: &mut Store| store.failure.as_mut().unwrap().at -= RENEW_INTERVAL;
    later(&mut ledger.store.lock());
    assert_eq!(ledger.offer(&shop).unwrap(), Offer::Accepted);
    drop(ledger);
    let ledger = Ledger::open(&path).unwrap();
    assert_eq!(ledger.get(&shop.uid), Some(shop));
    assert!(matches!(
        ledger.offer(&assignment(7, false)),
        Ok(Offer::Stale(_))
    ));
}

#[test]
fn offers_during_a_commit_share_the_next_one_and_readers_do_not_wait() {
    let dir = tempfile::tempdir().unwrap();
    let ledger = &Ledger::open(&dir.path().join("site.redb")).unwrap();
    let disk = Disk::default();
    let flushes = Arc::clone(&disk.flushes);
    ledger.store.lock().database = open_in(disk).unwrap();
    flushes.store(0, Ordering::Relaxed);
    ledger.offer(&assignment(5, false)).unwrap();
    let of_one = flushes.swap(0, Ordering::Relaxed);
    let (newest, blog) = (assignment(9, false), assignment_of(2, "blog", 6, false));
    let offers = [&newest, &assignment(7, false), &newest, &blog];
    let results = std::thread::scope(|scope| {
        let commit = ledger.store.lock();
        let threads = offers.map(|one| {
            let before = ledger.queued.lock().len();
            let thread = scope.spawn(|| ledger.offer(one).unwrap());
            while ledger.queued.lock().len() == before {
                std::thread::yield_now();
            }
            thread
        });
        assert_eq!(ledger.get(&newest.uid), Some(assignment(5, false)));
        drop(commit);
        threads.map(|thread| thread.join().unwrap())
    });
    let stale = Offer::Stale(newest.epoch);
    assert_eq!(
        results,
        [Offer::Accepted, stale, Offer::Known, Offer::Accepted]
    );
    assert_eq!(flushes.load(Ordering::Relaxed), of_one);
    assert_eq!(Vec::from_iter(ledger.at("default")), [newest, blog]);
}

fn with_secret(mut assignment: Assignment, value: &str) -> Assignment {
    let secret = serde_json::json!({"apiVersion": "v1", "kind": "Secret", "data": {"key": value}});
    assignment.manifests = vec![secret];
    assignment
}

fn removal(uid: u128, name: &str, index: u64) -> Assignment {
    let mut removal = assignment_of(uid, name, index, true);
    removal.manifests.clear();
    removal
}

#[test]
fn a_purge_leaves_only_the_secrets_of_what_runs_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("site.redb");
    let has = |mark: &str| String::from_utf8_lossy(&std::fs::read(&path).unwrap()).contains(mark);
    let ledger = Ledger::open(&path).unwrap();
    let staying = with_secret(assignment_of(2, "blog", 1, false), "staying-mark");
    let leaving = with_secret(assignment(1, false), &"leaving-mark".repeat(10_000));
    for offered in [&staying, &leaving, &removal(1, "shop", 2)] {
        ledger.offer(offered).unwrap();
    }
    drop(ledger);
    let ledger = Ledger::open(&path).unwrap();
    assert!(has("leaving-mark") && ledger.needs_purge());
    assert_eq!(ledger.secrets_of(&leaving.app), Purge::Pending);
    ledger.purge().unwrap();
    assert!(!has("leaving-mark") && has("staying-mark") && !ledger.needs_purge());
    assert_eq!(ledger.secrets_of(&leaving.app), Purge::Purged);
    assert_eq!(ledger.secrets_of(&staying.app), Purge::HasCopy);
    // Later offers go into the new file, and the deletion still refuses older assignments.
    let later = assignment_of(3, "wiki", 1, false);
    ledger.offer(&later).unwrap();
    drop(ledger);
    let ledger = Ledger::open(&path).unwrap();
    assert_eq!(ledger.get(&later.uid), Some(later));
    assert_eq!(ledger.get(&staying.uid), Some(staying));
    assert!(matches!(ledger.offer(&leaving).unwrap(), Offer::Stale(_)));
}

#[test]
fn only_jobs_with_secrets_need_a_purge_and_only_their_namespace_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let ledger = Ledger::open(&dir.path().join("site.redb")).unwrap();
    ledger.purge().unwrap();
    ledger.offer(&assignment_of(1, "job_a", 1, false)).unwrap();
    ledger.offer(&removal(1, "job_a", 2)).unwrap();
    assert!(!ledger.needs_purge());
    let (objects, other) = (plain::app_of("default"), plain::app_of("other"));
    let job = with_secret(assignment_of(2, "job_b", 3, false), "mark");
    ledger.offer(&job).unwrap();
    assert_eq!(ledger.secrets_of(&objects), Purge::HasCopy);
    assert!(!ledger.needs_purge());
    ledger.offer(&removal(2, "job_b", 4)).unwrap();
    assert_eq!(ledger.secrets_of(&objects), Purge::Pending);
    assert_eq!(ledger.secrets_of(&other), Purge::Purged);
    assert!(ledger.needs_purge());
}

#[test]
fn a_purge_that_cannot_write_its_file_stops_no_offer() {
    let dir = tempfile::tempdir().unwrap();
    let ledger = Ledger::open(&dir.path().join("site.redb")).unwrap();
    std::fs::create_dir(dir.path().join("site.new")).unwrap();
    assert!(ledger.purge().is_err() && ledger.needs_purge());
    let offered = ledger.offer(&assignment(1, false));
    assert_eq!(offered.unwrap(), Offer::Accepted);
}
