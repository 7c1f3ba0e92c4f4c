//! Purges of replaced values: with reused files, crashes, and many requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use krake_model::ids::GroupId;
use krake_model::revision::Revision;

use super::{Alone, put_bytes, three};
use crate::disk::DiskError;
use crate::medium::memory::MemoryDirectory;
use crate::replica::{PURGE_KEY, Replica};
use crate::testing::{GROUP, Net, create, restart};

const OTHER: GroupId = GroupId::from_number(1);
/// A part of every large value. Small values are shorter.
const LARGE: [u8; 100] = [7; 100];

fn write(replica: &mut Replica, group: GroupId, key: &str, bytes: usize) {
    drop(put_bytes(replica, group, key.to_owned(), 1, bytes));
    replica.rounds(&mut Alone).unwrap();
}

fn pass(replica: &mut Replica, ticks: usize) -> Result<(), DiskError> {
    (0..ticks).try_for_each(|_| {
        replica.tick();
        replica.rounds(&mut Alone)
    })
}

fn is_purged(replica: &Replica) -> bool {
    let machine = replica.core.groups[&GROUP].machine.read();
    let asked: Option<Revision> = machine.get(PURGE_KEY).map(|entry| entry.modified);
    asked.is_some() && replica.purged().read().get(&GROUP).copied() == asked
}

/// A replica that has just been asked for a purge. Large values were replaced, and are in a
/// snapshot, in segments that another group holds, and in reused files.
fn asked() -> (Replica, Arc<MemoryDirectory>) {
    let directory = create(1);
    directory.limit_segments(16 * 1024);
    let mut replica = restart(1, &directory);
    replica.bootstrap(vec![GROUP, OTHER]).unwrap();
    for number in 0..150 {
        write(&mut replica, GROUP, "secret", 1000);
        if number % 10 == 0 {
            write(&mut replica, OTHER, &number.to_string(), 10);
        }
    }
    write(&mut replica, GROUP, "secret", 10);
    write(&mut replica, GROUP, PURGE_KEY, 1);
    // Brings the commit index to the disk.
    write(&mut replica, GROUP, "later", 10);
    assert!(directory.contains(&LARGE));
    (replica, directory)
}

#[test]
fn a_purge_survives_a_power_failure_at_any_step_and_is_not_repeated() {
    for steps in 0.. {
        let (mut replica, directory) = asked();
        directory.fail_after(steps, u64::from(steps));
        let has_failed = pass(&mut replica, 30).is_err();
        assert!(has_failed || is_purged(&replica));
        assert!(!is_purged(&replica) || !directory.contains(&LARGE));
        drop(replica);
        directory.power_cut();
        let mut replica = restart(1, &directory);
        pass(&mut replica, 30).unwrap();
        assert!(is_purged(&replica), "{steps} steps");
        assert!(!directory.contains(&LARGE), "{steps} steps");
        let segment = replica.disk.segments().0;
        drop(replica);
        directory.power_cut();
        let mut replica = restart(1, &directory);
        pass(&mut replica, 30).unwrap();
        assert_eq!(replica.disk.segments().0, segment, "{steps} steps");
        let keys = |group| replica.core.groups[&group].machine.read().len();
        assert_eq!((keys(GROUP), keys(OTHER)), (3, 15), "{steps} steps");
        if !has_failed {
            assert!(steps > 10);
            break;
        }
    }
}

#[test]
fn a_failed_replica_of_another_group_does_not_hold_a_purge_back() {
    let (mut replica, directory) = asked();
    replica.core.set_aside(&[OTHER]);
    pass(&mut replica, 30).unwrap();
    assert!(is_purged(&replica) && !directory.contains(&LARGE));
    drop(replica);
    let mut replica = restart(1, &directory);
    pass(&mut replica, 30).unwrap();
    assert_eq!(replica.core.groups[&OTHER].machine.read().len(), 15);
}

#[test]
fn a_hundred_requests_in_a_minute_cost_few_snapshots() {
    let (mut replica, _) = asked();
    let mut snapshots = BTreeSet::new();
    for _ in 0..100 {
        write(&mut replica, GROUP, PURGE_KEY, 1);
        pass(&mut replica, 6).unwrap();
        snapshots.insert(replica.core.groups[&GROUP].raw.store().snapshot_index());
    }
    assert!(snapshots.len() <= 10, "{snapshots:?}");
    pass(&mut replica, 110).unwrap();
    assert!(is_purged(&replica));
}

#[test]
fn a_follower_that_is_a_little_behind_needs_no_snapshot() {
    let mut net = three();
    let installed = |net: &Net| {
        let counters = &net.replicas[&3].core.settings.counters;
        counters.snapshots_installed.load(Ordering::Relaxed)
    };
    let before = installed(&net);
    net.cut.insert([1, 3]);
    net.work(1, |replica| {
        drop(put_bytes(replica, GROUP, PURGE_KEY.to_owned(), 1, 1));
    });
    net.pass(4);
    net.cut.clear();
    net.until("all have purged", |net| {
        net.replicas.values().all(is_purged)
    });
    assert_eq!(installed(&net), before);
}
