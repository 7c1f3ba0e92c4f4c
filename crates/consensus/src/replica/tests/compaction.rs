//! The length of a log before a snapshot replaces it, and the removal of old segments.

use bytes::Bytes;
use krake_model::ids::GroupId;

use super::{Alone, put, put_bytes};
use crate::proposal::Outcome;
use crate::replica::Replica;
use crate::testing::{COMPACT_BYTES, COMPACT_ENTRIES, GROUP, create, restart, start};
use crate::wire::ENTRY_BYTES;

fn alone() -> Replica {
    let mut replica = start(1);
    replica.bootstrap(vec![GroupId::META]).unwrap();
    replica.rounds(&mut Alone).unwrap();
    replica
}

/// The entries of a group on a replica.
fn log(replica: &Replica, group: GroupId) -> Vec<(u64, Bytes)> {
    let entries = replica.core.groups[&group].raw.store().entries();
    let entries = entries.map(|entry| (entry.index, entry.data.clone()));
    entries.collect()
}

#[test]
fn what_holds_an_old_segment_is_written_again_by_and_by() {
    for fails in [false, true] {
        old_segments_go(fails);
    }
}

/// With `fails`, the replica that holds the segments is set aside, as after a panic.
fn old_segments_go(fails: bool) {
    const SEGMENT: u64 = 64 * 1024;
    let directory = create(1);
    directory.limit_segments(SEGMENT);
    let mut replica = restart(1, &directory);
    let silent = GroupId::from_number(1);
    replica.bootstrap(vec![GroupId::META, silent]).unwrap();
    let write = |replica: &mut Replica, group, key: u64| {
        let mut answer = put(replica, group, key.to_string(), 1);
        let (oldest, before) = replica.disk.segments();
        replica.rounds(&mut Alone).unwrap();
        assert!(matches!(answer.try_recv(), Ok(Outcome::Done(Ok(_)))));
        let (still, after) = replica.disk.segments();
        (still == oldest).then(|| after - before)
    };
    for key in 0..40 {
        write(&mut replica, silent, key);
    }
    let held = log(&replica, silent);
    if fails {
        replica.core.set_aside(&[silent]);
    }
    let first = replica.disk.segments().0;
    let alone = write(&mut replica, GROUP, 0).unwrap();
    let mut most = 0;
    for key in 1..1000 {
        most = most.max(write(&mut replica, GROUP, key % 10).unwrap_or(0));
    }
    assert!(replica.disk.segments().0 > first + 5);
    assert!(replica.disk.segments().1 < 8 * SEGMENT);
    // One portion, and the entry at its end.
    assert!(
        most > 2 * alone && most <= 2 * alone + SEGMENT / 16 + 1000,
        "{most}"
    );
    let busy = log(&replica, GROUP);
    drop(replica);
    let replica = restart(1, &directory);
    assert!(log(&replica, silent) == held, "it is read back otherwise");
    assert!(log(&replica, GROUP) == busy, "it is read back otherwise");
}

/// Writes a number of values, and returns the number of snapshots that were made.
fn snapshots_while(
    replica: &mut Replica,
    bytes: usize,
    writes: u64,
    key: impl Fn(u64) -> String,
) -> u64 {
    let snapshot = |replica: &Replica| replica.details().groups[0].snapshot;
    let mut made = 0;
    for number in 0..writes {
        let before = snapshot(replica);
        let mut answer = put_bytes(replica, GROUP, key(number), 1, bytes);
        replica.rounds(&mut Alone).unwrap();
        assert!(matches!(answer.try_recv(), Ok(Outcome::Done(Ok(_)))));
        made += u64::from(snapshot(replica) != before);
    }
    made
}

#[test]
fn entries_that_are_kept_before_a_snapshot_call_for_no_other_one() {
    let mut replica = alone();
    let settings = &mut replica.core.settings;
    (settings.compact_entries, settings.kept_entries) = ((1_000_000, 1_000_000), 200);
    let made = snapshots_while(&mut replica, 1000, 2000, |_| "key".to_owned());
    let log = replica.core.groups[&GroupId::META].raw.store();
    assert!(log.bytes() - log.bytes_since() > COMPACT_BYTES);
    let written = 2000 * (log.bytes() / log.entries().count() + ENTRY_BYTES);
    assert_eq!(made as usize, written / COMPACT_BYTES);
}

#[test]
fn a_log_leaves_the_memory_when_writes_have_ended() {
    let directory = create(1);
    let mut replica = restart(1, &directory);
    replica.bootstrap(vec![GROUP]).unwrap();
    let pass = |replica: &mut Replica, ticks| {
        for _ in 0..ticks {
            replica.tick();
            replica.rounds(&mut Alone).unwrap();
        }
        replica.details().groups[0].snapshot
    };
    let first = pass(&mut replica, 1);
    for key in 0..20 {
        snapshots_while(&mut replica, 1000, 1, |_| key.to_string());
        assert_eq!(pass(&mut replica, 45), first);
    }
    let second = pass(&mut replica, 200);
    assert!(second > first);
    assert_eq!(log(&replica, GROUP).len(), 1);
    // A few more writes are not worth a snapshot of the whole map.
    snapshots_while(&mut replica, 1000, 5, |key| key.to_string());
    assert_eq!(pass(&mut replica, 300), second);
    let map = |replica: &Replica| replica.core.groups[&GROUP].machine.read().bytes();
    let before = map(&replica);
    drop(replica);
    let mut replica = restart(1, &directory);
    pass(&mut replica, 20);
    assert_eq!(map(&replica), before);
}

#[test]
fn few_groups_have_longer_logs_than_many() {
    let mut replica = alone();
    let settings = &mut replica.core.settings;
    settings.compact_entries = (COMPACT_ENTRIES, 4 * COMPACT_ENTRIES);
    settings.compact_entries_together = 20 * COMPACT_ENTRIES;
    let after = |groups| settings.compact_after(groups) / COMPACT_ENTRIES;
    assert_eq!([0, 1, 5, 10, 20, 1000].map(after), [4, 4, 4, 2, 1, 1]);
    let made = snapshots_while(&mut replica, 1, 9 * COMPACT_ENTRIES, |_| "key".to_owned());
    assert_eq!(made, 2);
}

#[test]
fn a_snapshot_waits_until_the_log_is_as_large() {
    let mut replica = alone();
    snapshots_while(&mut replica, 1000, COMPACT_ENTRIES - 10, |number| {
        number.to_string()
    });
    let map = replica.core.groups[&GroupId::META].machine.read().bytes() as usize;
    assert!(map > COMPACT_BYTES * 8 / 10 && map < COMPACT_BYTES);
    let made = snapshots_while(&mut replica, 1, 20 * COMPACT_ENTRIES, |_| "key".to_owned());
    assert!((1..=5).contains(&made), "{made} snapshots of {map} bytes");
}

#[test]
fn snapshots_of_a_large_group_are_no_more_than_what_is_written() {
    let mut replica = alone();
    let small = snapshots_while(&mut replica, 1000, 1000, |_| "key".to_owned());
    assert!((10..=12).contains(&small), "{small} snapshots");
    snapshots_while(&mut replica, 1000, 1000, |number| number.to_string());
    let map = replica.core.groups[&GroupId::META].machine.read().bytes();
    assert!(map > 10 * COMPACT_BYTES as u64);
    let large = snapshots_while(&mut replica, 1000, 5000, |number| {
        (number % 1000).to_string()
    });
    assert!((4..=6).contains(&large), "{large} snapshots of {map} bytes");
    assert!(replica.details().groups[0].log_bytes < 2 * map as usize);
}
