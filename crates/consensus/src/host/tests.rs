//! A single host and its disk.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use krake_model::ids::FederationId;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::*;
use crate::backup::Backup;
use crate::command::{Command, Expect, Operation, ProposeError, ReadError, TransferError};
use crate::disk::Disk;
use crate::disk::location::{create_in, has_room};
use crate::follow::Compacted;
use crate::log::GroupLog;
use crate::medium::Directory as _;
use crate::medium::memory::MemoryDirectory;

const LIMIT: Duration = Duration::from_secs(20);

struct Alone;

#[async_trait]
impl Transport for Alone {
    fn send(&self, _: NodeId, _: Vec<u8>) -> bool {
        false
    }

    async fn call(&self, _: NodeId, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, String> {
        Err("there is no other node".to_owned())
    }
}

struct InMemory(Arc<MemoryDirectory>, Owner);

impl Location for InMemory {
    fn open(&self) -> Result<(Disk, Vec<(GroupId, GroupLog)>), DiskError> {
        Disk::open_in(Box::new(Arc::clone(&self.0)), Path::new("memory"), self.1)
    }

    fn has_room(&self) -> Result<bool, DiskError> {
        has_room(&*self.0, Path::new("memory"), None, 1024)
    }
}

fn write(key: &str) -> Command {
    Command::new(vec![Operation::Put {
        key: key.to_owned(),
        value: Bytes::from(vec![7; 100_000]),
        expect: Expect::Any,
    }])
}

fn owner() -> Owner {
    Owner {
        federation: FederationId::from_bytes([1; 32]),
        node: NodeId::from_bytes([2; 32]),
    }
}

fn only_member() -> MemberInfo {
    MemberInfo {
        replica: 1,
        node: owner().node,
        operator: String::new(),
        grid_zone: String::new(),
        country: String::new(),
        alive: true,
        heard: true,
        steady: true,
        leaving: false,
        cordoned: false,
        far: false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_makes_the_node_read_only_until_there_is_room() {
    let directory = Arc::<MemoryDirectory>::default();
    create_in(&*directory, owner()).ok().unwrap();
    let config = Config::new(owner(), 1, PathBuf::new(), 1);
    let location = Box::new(InMemory(Arc::clone(&directory), owner()));
    let clock = || Timestamp::from_millis(1);
    let host = Host::start_at(location, &config, Arc::new(Alone), clock).unwrap();
    let meta = GroupId::META;
    host.set_members(vec![only_member()]).await;
    let unknown = Err(ReadError::UnknownGroup { group: meta });
    assert_eq!(host.check_here(&[meta]), unknown, "nothing is absent yet");
    host.bootstrap(vec![meta]).await.unwrap();
    assert_eq!(host.check_here(&[meta]), Ok(()));
    host.propose(meta, write("before"), LIMIT).await.unwrap();

    directory.limit_room(Some(1_500_000));
    let mut number = 0;
    let error = loop {
        number += 1;
        let short = Duration::from_secs(2);
        match host.propose(meta, write(&number.to_string()), short).await {
            Ok(_) => assert!(number < 100, "there was no room for long"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, ProposeError::DiskFull), "{error}");
    assert!(host.is_full() && host.is_read_only() && host.failure().is_none());
    assert!(!host.leads(meta));
    assert!(host.get(meta, "before").is_some(), "stale reads go on");
    let read = host.read_barrier(&[meta], LIMIT).await;
    assert!(matches!(read, Err(ReadError::DiskFull)), "{read:?}");

    directory.limit_room(None);
    host.propose(meta, write("after"), LIMIT).await.unwrap();
    assert!(!host.is_full() && !host.is_read_only());
    host.read_barrier(&[meta], LIMIT).await.unwrap();
    for key in ["before", "1", "after"] {
        assert!(host.get(meta, key).is_some(), "{key} is lost");
    }
    host.stop().await;
    // The next start sees whether the log is as long as now.
    directory.read("end").unwrap();
}

/// Files that sometimes cannot be read.
struct Unread {
    location: InMemory,
    is_unread: Arc<AtomicBool>,
    tried: Arc<Notify>,
}

impl Location for Unread {
    fn open(&self) -> Result<(Disk, Vec<(GroupId, GroupLog)>), DiskError> {
        self.tried.notify_one();
        if self.is_unread.load(Ordering::SeqCst) {
            return Err(DiskError::Unread("it is not read".to_owned()));
        }
        self.location.open()
    }

    fn has_room(&self) -> Result<bool, DiskError> {
        self.location.has_room()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_failed_takes_part_again_after_a_while() {
    let directory = Arc::<MemoryDirectory>::default();
    create_in(&*directory, owner()).ok().unwrap();
    let config = Config {
        tick: Duration::from_millis(5),
        ..Config::new(owner(), 1, PathBuf::new(), 1)
    };
    let (is_unread, tried) = (Arc::<AtomicBool>::default(), Arc::<Notify>::default());
    let location = Box::new(Unread {
        location: InMemory(directory, owner()),
        is_unread: Arc::clone(&is_unread),
        tried: Arc::clone(&tried),
    });
    let clock = || Timestamp::from_millis(1);
    let host = Host::start_at(location, &config, Arc::new(Alone), clock).unwrap();
    tried.notified().await;
    let (meta, shard) = (GroupId::META, GroupId::of_shard(0));
    host.set_members(vec![only_member()]).await;
    host.bootstrap(vec![meta, shard]).await.unwrap();
    host.propose(shard, write("before"), LIMIT).await.unwrap();

    is_unread.store(true, Ordering::SeqCst);
    host.shared.fast_path.set_aside(shard);
    timeout(LIMIT, tried.notified()).await.unwrap();
    host.propose(meta, write("meanwhile"), LIMIT).await.unwrap();
    assert!(host.has_failed(shard) && host.failure().is_none());
    assert!(host.get(shard, "before").is_some(), "stale reads go on");

    is_unread.store(false, Ordering::SeqCst);
    let mut status = host.status();
    let is_back =
        |known: &BTreeMap<GroupId, GroupStatus>| known.get(&shard).is_some_and(|g| !g.failed);
    drop(timeout(LIMIT, status.wait_for(is_back)).await.unwrap());
    host.propose(shard, write("after"), LIMIT).await.unwrap();
    host.propose(meta, write("after"), LIMIT).await.unwrap();
    for (group, key) in [(shard, "before"), (shard, "after"), (meta, "meanwhile")] {
        assert!(host.get(group, key).is_some(), "{key} is lost");
    }
    host.stop().await;
}

/// As with a disk that does not answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_waits_for_a_hanging_thread_beyond_its_timeout() {
    let directory = Arc::<MemoryDirectory>::default();
    create_in(&*directory, owner()).ok().unwrap();
    let config = Config::new(owner(), 1, PathBuf::new(), 1);
    let location = Box::new(InMemory(directory, owner()));
    let held = Arc::<Mutex<()>>::default();
    let waits = Arc::clone(&held);
    let clock = move || {
        drop(waits.lock());
        Timestamp::from_millis(1)
    };
    let host = Host::start_at(location, &config, Arc::new(Alone), clock).unwrap();
    let meta = GroupId::META;
    host.set_members(vec![only_member()]).await;
    host.bootstrap(vec![meta]).await.unwrap();
    let mut status = host.status();
    let leads = |known: &BTreeMap<GroupId, GroupStatus>| known.get(&meta).is_some_and(|g| g.leads);
    drop(status.wait_for(leads).await.unwrap());

    let hangs = held.lock_arc();
    let short = Duration::from_millis(50);
    // Until nothing more fits into its queue.
    while timeout(short, host.set_reluctant(true)).await.is_ok() {}
    let handed = timeout(LIMIT, host.hand_over(short)).await;
    assert_eq!(handed, Ok(false));
    let moved = timeout(LIMIT, host.transfer(meta, 2, short)).await;
    let late = TransferError::Timeout { group: meta, to: 2 };
    assert_eq!(moved, Ok(Err(late)));
    assert!(timeout(short, host.stop()).await.is_err());
    drop(hangs);
    timeout(LIMIT, host.stop()).await.unwrap();
}

/// A host on these files, at this time.
async fn start(path: &Path, boot: u64, now: Timestamp) -> Host {
    let config = Config::new(owner(), 1, path.to_owned(), boot);
    let host = Host::start(&config, Arc::new(Alone), move || now).unwrap();
    host.set_members(vec![only_member()]).await;
    host
}

/// The commit index has not been sent to any other node, or written to the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_node_acknowledged_last_is_in_the_backup_of_its_files() {
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("catalog");
    let (meta, now) = (GroupId::META, Timestamp::from_millis(1_764_000_000_000));
    crate::create(&path, owner()).unwrap();
    let host = start(&path, 1, now).await;
    host.bootstrap(vec![meta]).await.unwrap();
    host.propose(meta, write("last"), LIMIT).await.unwrap();
    host.stop().await;
    let backup = Backup::of_files(&path, owner(), now).unwrap();
    assert!(backup.get(meta, "last").is_some());
}

/// Watches would continue from it and never report what is gone (etcd-io/etcd#16028).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_given_after_the_backup_is_refused_once_it_is_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let (old, restored) = (scratch.path().join("old"), scratch.path().join("restored"));
    let meta = GroupId::META;
    let now = |hours: i64| Timestamp::from_millis(1_764_000_000_000 + hours * 3_600_000);
    crate::create(&old, owner()).unwrap();
    let host = start(&old, 1, now(0)).await;
    host.bootstrap(vec![meta]).await.unwrap();
    host.propose(meta, write("kept"), LIMIT).await.unwrap();
    host.stop().await;
    let backup = Backup::of_files(&old, owner(), now(0)).unwrap();
    let host = start(&old, 2, now(1)).await;
    let lost = host.propose(meta, write("lost"), LIMIT).await.unwrap();
    host.stop().await;

    backup.restore(&restored, owner(), 1, 0, now(2)).unwrap();
    let host = start(&restored, 1, now(2)).await;
    let (entries, revision) = host.list(meta, "");
    assert_eq!(entries.len(), 1);
    let seen = lost.revision;
    let watched = host.follow(meta, seen);
    assert!(matches!(watched, Err(Compacted { after, .. }) if after == seen));
    let listed = host.list_at(meta, Part::all(""), seen).await;
    assert!(matches!(listed, Err(Compacted { after, .. }) if after == seen));
    assert!(host.follow(meta, revision).is_ok());
    host.stop().await;
}
