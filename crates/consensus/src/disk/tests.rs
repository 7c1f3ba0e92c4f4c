//! Random rounds compared with a model, power failures, damage, and stored formats.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use nix::errno::Errno;

use super::files::{SNAPSHOT_VERSION, snapshot_name};
use super::location::{PROBE_BYTES, create_in, has_room};
use super::rollback::check_rollback;
use super::*;
use crate::medium::memory::MemoryDirectory;
use crate::wire::{Configuration, EntryKind};

const PATH: &str = "catalog";

fn owner() -> Owner {
    Owner {
        federation: krake_model::ids::FederationId::from_bytes([1; 32]),
        node: krake_model::ids::NodeId::from_bytes([2; 32]),
    }
}

/// The state that a group must have after a restart.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    hard_state: HardState,
    start: (u64, u64),
    entries: Vec<(u64, u64, Bytes)>,
    snapshot: Option<(u64, u64)>,
}

impl Model {
    fn of(log: &GroupLog) -> Self {
        Self {
            hard_state: log.hard_state,
            start: log.start(),
            entries: log
                .entries()
                .map(|entry| (entry.index, entry.term, entry.data.clone()))
                .collect(),
            snapshot: log
                .snapshot
                .as_ref()
                .map(|snapshot| (snapshot.index, snapshot.term)),
        }
    }

    fn last(&self) -> u64 {
        self.start.0 + self.entries.len() as u64
    }
}

#[test]
fn without_file_descriptors_the_catalog_waits_as_it_does_without_room() {
    let problem = Problem { path: PATH.into() };
    let told = |errno: Errno| problem.of(WalError::Io(errno.into()));
    let unread = |errno: Errno| {
        problem.of(WalError::Unread {
            file: CLOCK.to_owned(),
            error: errno.into(),
        })
    };
    for errno in [Errno::EMFILE, Errno::ENFILE, Errno::ENOSPC, Errno::EDQUOT] {
        assert!(matches!(told(errno), DiskError::Full(_)), "{errno}");
        assert!(matches!(unread(errno), DiskError::Full(_)), "{errno}");
    }
    assert!(matches!(told(Errno::EIO), DiskError::Io(_)));
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let directory = fresh();
    let stored = codec::encode_large(SNAPSHOT_VERSION, &(GroupId::META, snapshot(1, 1))).unwrap();
    directory.put(&snapshot_name(GroupId::META), frame::write(1, &stored));
    // The names are read first, and once more after the snapshot.
    for (operations, name) in [(1, snapshot_name(GroupId::META)), (3, wal::name_of(1))] {
        directory.fail_after(operations, 0);
        let error = open(&directory).unwrap_err().to_string();
        let told = format!("catalog/{name} cannot be read: the power is gone");
        assert!(error.contains(&told), "{error}");
    }
}

type Models = BTreeMap<GroupId, Model>;

fn open(directory: &Arc<MemoryDirectory>) -> Result<(Disk, Models), DiskError> {
    let (disk, logs) = Disk::open_in(Box::new(Arc::clone(directory)), Path::new(PATH), owner())?;
    let models = logs
        .iter()
        .map(|(group, log)| (*group, Model::of(log)))
        .collect();
    Ok((disk, models))
}

fn fresh() -> Arc<MemoryDirectory> {
    let directory = Arc::new(MemoryDirectory::default());
    create_in(&directory, owner()).unwrap();
    directory
}

/// Changes one group as Raft does: appends, replaces a tail that is not committed, commits,
/// compacts behind a snapshot, or takes a leader's snapshot.
fn step(random: &mut StdRng, group: GroupId, model: &mut Model, size: usize) -> Write {
    let mut write = Write {
        change: Change {
            group,
            truncate_from: None,
            entries: Vec::new(),
            hard_state: model.hard_state,
            start: model.start,
        },
        snapshot: None,
    };
    let kind = random.random_range(0..10);
    if kind == 0 {
        // A snapshot of a leader: often far ahead, and otherwise in place of uncommitted entries.
        let index = random.random_range(model.hard_state.commit + 1..model.last() + 50);
        let term = model.hard_state.term + 1;
        *model = Model {
            hard_state: HardState {
                term,
                vote: 0,
                commit: index,
            },
            start: (index, term),
            entries: Vec::new(),
            snapshot: Some((index, term)),
        };
        write.change.truncate_from = Some(0);
        write.snapshot = Some(snapshot(index, term));
    } else if kind == 1 && model.hard_state.commit > model.start.0 {
        let index = model.hard_state.commit;
        let position = (index - model.start.0 - 1) as usize;
        let term = model.entries[position].1;
        model.snapshot = Some((index, term));
        let kept = random.random_range(0..3_u64);
        let cut = index.saturating_sub(kept).max(model.start.0);
        while model.start.0 < cut {
            let (index, term, _) = model.entries.remove(0);
            model.start = (index, term);
        }
        write.snapshot = Some(snapshot(index, term));
    } else {
        if kind == 2 {
            model.hard_state.term += 1;
            model.hard_state.vote = random.random_range(0..4);
        }
        let first = random.random_range(model.hard_state.commit + 1..=model.last() + 1);
        if first <= model.last() {
            write.change.truncate_from = Some(first);
            model.entries.truncate((first - model.start.0 - 1) as usize);
            model.hard_state.term += 1;
            model.hard_state.vote = 0;
        }
        for index in first..first + random.random_range(0..4) {
            let data = vec![random.random_range(1..=2); random.random_range(0..size)];
            let data = Bytes::from(data);
            model
                .entries
                .push((index, model.hard_state.term, data.clone()));
            write
                .change
                .entries
                .push(entry(index, model.hard_state.term, data));
        }
        model.hard_state.commit = random.random_range(model.hard_state.commit..=model.last());
    }
    write.change.hard_state = model.hard_state;
    write.change.start = model.start;
    write
}

const fn entry(index: u64, term: u64, data: Bytes) -> Entry {
    Entry {
        kind: EntryKind::Normal,
        term,
        index,
        data,
        context: Bytes::new(),
    }
}

fn snapshot(index: u64, term: u64) -> Snapshot {
    Snapshot {
        index,
        term,
        configuration: Configuration::default(),
        data: Bytes::from_static(b"\x02ap"),
    }
}

fn round(random: &mut StdRng, models: &mut Models, size: usize) -> Vec<Write> {
    let mut writes = Vec::new();
    for number in 0..random.random_range(1..4_u32) {
        let group = GroupId::from_number(number * random.random_range(1..4));
        if writes
            .iter()
            .all(|write: &Write| write.change.group != group)
        {
            let model = models.entry(group).or_default();
            writes.push(step(random, group, model, size));
        }
    }
    writes
}

/// Writes a round, and continues until its snapshots are complete.
fn write_and_store(disk: &mut Disk, writes: Vec<Write>) -> Result<(), DiskError> {
    disk.write(writes)?;
    while disk.is_storing() {
        disk.continue_storing()?;
    }
    Ok(())
}

/// Writes a portion of old entries again. Returns their number.
fn write_some_again(
    random: &mut StdRng,
    disk: &mut Disk,
    models: &Models,
) -> Result<usize, DiskError> {
    let entries = models.values().flat_map(|model| &model.entries);
    let live = entries.map(|(_, _, data)| data.len()).sum();
    let Some((group, run)) = disk.to_rewrite(live).pop() else {
        return Ok(0);
    };
    let model = &models[&group];
    let wanted = model.entries.iter().filter(|one| run.contains(&one.0));
    let entries: Vec<Entry> = wanted
        .take(random.random_range(1..4))
        .map(|(index, term, data)| entry(*index, *term, data.clone()))
        .collect();
    let count = entries.len();
    let change = Change {
        group,
        truncate_from: None,
        entries,
        hard_state: model.hard_state,
        start: model.start,
    };
    disk.write(vec![Write {
        change,
        snapshot: None,
    }])?;
    Ok(count)
}

/// Checks a group after a power failure during a round. It has the state before or after, or the
/// new snapshot with the old log.
fn plausible(found: Option<&Model>, before: Option<&Model>, after: Option<&Model>) -> bool {
    if found == before || found == after {
        return true;
    }
    let (Some(found), Some(after)) = (found, after) else {
        return false;
    };
    let before = before.cloned().unwrap_or_default();
    let adopted = found.snapshot == after.snapshot && found.snapshot != before.snapshot;
    adopted
        && found.hard_state.commit >= before.hard_state.commit
        && found.hard_state.term >= before.hard_state.term
        && (found.entries == before.entries
            || (found.entries.is_empty() && Some(found.start) == found.snapshot))
}

#[test]
fn the_clock_is_kept_in_these_bytes_and_damage_to_it_is_an_error() {
    let directory = Arc::<MemoryDirectory>::default();
    create_in(&*directory, owner()).ok().unwrap();
    let open = || Disk::open_in(Box::new(Arc::clone(&directory)), Path::new(PATH), owner());
    let (mut disk, _) = open().unwrap();
    assert_eq!(disk.clock(), Revision::NONE);
    disk.keep_clock(Revision::from_number(0x1234)).unwrap();
    assert_eq!(open().unwrap().0.clock(), Revision::from_number(0x1234));
    // Other records raise the bound, too, even the first one of a segment.
    let later = Revision::from_number(0x2345);
    disk.tell_clock(later);
    assert_eq!(disk.clock(), Revision::from_number(0x1234));
    disk.append(&[]).unwrap();
    assert_eq!((disk.clock(), open().unwrap().0.clock()), (later, later));
    directory.limit_segments(1);
    let (mut disk, _) = open().unwrap();
    disk.append(&[]).unwrap();
    disk.drop_old().unwrap();
    assert_eq!((disk.segments().0, open().unwrap().0.clock()), (2, later));
    let mut bytes = directory.read(CLOCK).unwrap();
    assert_eq!(
        hex::encode(&bytes),
        concat!(
            "0900000060fcd62a01000000000000008dd0b4004b524b46",
            "013412000000000000000000000000004b524b4652414d45"
        )
    );
    bytes[25] ^= 1;
    directory
        .create(CLOCK)
        .unwrap()
        .write_at(0, &bytes)
        .unwrap();
    let error = open().unwrap_err();
    assert!(
        error.to_string().starts_with("catalog/clock is damaged"),
        "{error}"
    );
}

#[test]
fn a_rollback_is_known_after_the_next_start_and_stored_in_these_bytes() {
    let directory = fresh();
    let (disk, _) = open(&directory).unwrap();
    let check = || check_rollback(&directory, Path::new(PATH));
    check().unwrap();
    disk.keep_rollback(Rollback {
        group: GroupId::META,
        acknowledged: 7,
        last: 5,
    })
    .unwrap();
    let error = check().unwrap_err();
    assert!(matches!(error, DiskError::RolledBack { last: 5, .. }));
    assert_eq!(
        hex::encode(directory.read(ROLLBACK).unwrap()),
        concat!(
            "150000001d5cc423010000000000000004b0c76b4b524b46",
            "0100000000070000000000000005000000000000000000004b524b4652414d45"
        )
    );
    // They can be read, as for a backup.
    open(&directory).unwrap();
}

#[test]
fn a_log_that_was_cut_short_after_the_node_stopped_is_damaged() {
    let directory = fresh();
    let (mut disk, mut models) = open(&directory).unwrap();
    let mut random = StdRng::seed_from_u64(4);
    let name = wal::name_of(1);
    let mut write = |disk: &mut Disk, models: &mut Models| {
        let writes = round(&mut random, models, 2_000);
        write_and_store(disk, writes).unwrap();
    };
    for _ in 0..10 {
        write(&mut disk, &mut models);
    }
    let unnoted = directory.copy();
    disk.keep_end().unwrap();
    let whole = directory.read(&name).unwrap();
    let (_, used) = disk.segments();
    drop(disk);
    assert_eq!(open(&directory).unwrap().1, models);
    // A copy that ended early, anywhere. The last record may end in the middle of a sector.
    let used = used as usize / 504 * 512;
    for length in (1024..=used).step_by(512) {
        directory.put(&name, whole[..length].to_vec());
        let error = open(&directory).unwrap_err();
        assert!(
            matches!(&error, DiskError::Damaged { path, .. } if path.ends_with(&name)),
            "{length}: {error}"
        );
        assert_eq!(directory.read(&name).unwrap().len(), length, "it is kept");
    }
    // Files of an older version have no such note. They open, as they always did.
    let unnoted = Arc::new(unnoted);
    unnoted.put(&name, whole[..used / 1024 * 512].to_vec());
    open(&unnoted).unwrap();

    // The note stays valid while the log grows, also if the next one cannot be written.
    directory.put(&name, whole);
    let (mut disk, _) = open(&directory).unwrap();
    write(&mut disk, &mut models);
    directory.fail_after(0, 0);
    disk.keep_end().unwrap_err();
    drop(disk);
    directory.never_fail();
    assert_eq!(open(&directory).unwrap().1, models);
}

#[test]
fn the_end_of_the_log_is_noted_in_these_bytes_and_shows_that_the_last_segment_is_gone() {
    let directory = fresh();
    directory.limit_segments(1);
    let (mut disk, _) = open(&directory).unwrap();
    disk.append(&[]).unwrap();
    disk.keep_end().unwrap();
    assert_eq!(
        hex::encode(directory.read(END).unwrap()),
        concat!(
            "0900000060fcd62a01000000000000006a091d374b524b46",
            "010600000000000000000000000000004b524b4652414d45"
        )
    );
    drop(disk);
    open(&directory).unwrap();
    directory.remove(&wal::name_of(2)).unwrap();
    let error = open(&directory).unwrap_err().to_string();
    assert!(error.contains("it was longer when the node"), "{error}");
}

#[test]
fn a_disk_that_is_known_to_be_full_is_not_filled_to_see_it() {
    let directory = Arc::<MemoryDirectory>::default();
    let room = |free| has_room(&*directory, Path::new(PATH), free, PROBE_BYTES);
    assert!(room(None).unwrap() && room(Some(PROBE_BYTES as u64)).unwrap());
    // Every operation on a file fails.
    directory.fail_after(0, 0);
    assert!(room(Some(PROBE_BYTES as u64)).is_err());
    assert!(!room(Some(PROBE_BYTES as u64 - 1)).unwrap());
}

#[test]
fn what_was_acknowledged_is_there_after_a_power_cut_at_any_moment() {
    let mut again = 0;
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let directory = fresh();
        directory.limit_segments(4096);
        let (mut disk, mut models) = open(&directory).unwrap();
        for _ in 0..random.random_range(1..12) {
            // Sometimes the power fails within the next few operations on files.
            directory.fail_after(random.random_range(0..80), seed);
            let mut cut = false;
            for _ in 0..random.random_range(1..40) {
                let mut before = models.clone();
                let writes = round(&mut random, &mut models, 3000);
                let written = write_and_store(&mut disk, writes).and_then(|()| {
                    before.clone_from(&models);
                    write_some_again(&mut random, &mut disk, &models)
                });
                if let Ok(entries) = written {
                    again += entries;
                    continue;
                }
                drop(disk);
                directory.power_cut();
                let found;
                (disk, found) =
                    open(&directory).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                let groups: BTreeSet<_> = models.keys().chain(found.keys()).collect();
                for group in groups {
                    assert!(
                        plausible(found.get(group), before.get(group), models.get(group)),
                        "seed {seed}, group {group}: {:#?} is neither {:#?} nor {:#?}",
                        found.get(group),
                        before.get(group),
                        models.get(group)
                    );
                }
                models = found;
                cut = true;
                break;
            }
            if !cut {
                // A clean stop: nothing is missing, and nothing else is there.
                directory.never_fail();
                drop(disk);
                let found;
                (disk, found) = open(&directory).unwrap();
                assert_eq!(found, models, "seed {seed}");
            }
        }
    }
    assert!(again > 100, "only {again} entries were written again");
}

#[test]
fn what_a_snapshot_replaced_does_not_come_back_after_a_power_cut() {
    let group = GroupId::from_number(1);
    let entry = |index, term| entry(index, term, Bytes::from_static(b"\x01ata"));
    let write = |truncate_from, entries, commit, start| Write {
        change: Change {
            group,
            truncate_from,
            entries,
            hard_state: HardState {
                term: 6,
                vote: 0,
                commit,
            },
            start,
        },
        snapshot: None,
    };
    let mut adopted = 0;
    for operations in 0..40 {
        let directory = fresh();
        let (mut disk, _) = open(&directory).unwrap();
        let tail = (1..=25).map(|index| entry(index, 2)).collect();
        disk.write(vec![write(None, tail, 0, (0, 0))]).unwrap();
        directory.fail_after(operations, operations as u64);
        let mut replacing = write(Some(0), Vec::new(), 20, (20, 5));
        replacing.snapshot = Some(snapshot(20, 5));
        let written = disk.write(vec![replacing]);
        drop(disk);
        if written.is_ok() {
            break;
        }
        directory.power_cut();
        let (mut disk, found) = open(&directory).unwrap();
        if found[&group].start != (20, 5) {
            continue;
        }
        adopted += 1;
        disk.write(vec![write(None, vec![entry(21, 6)], 20, (20, 5))])
            .unwrap();
        drop(disk);
        let (_, found) = open(&directory).unwrap();
        let entries = &found[&group].entries;
        assert_eq!(
            entries.iter().map(|e| (e.0, e.1)).collect::<Vec<_>>(),
            [(21, 6)]
        );
    }
    assert!(
        adopted > 0,
        "no power cut was between the snapshot and the log"
    );
}

#[test]
fn a_snapshot_that_replaced_a_log_is_adopted_whenever_the_power_goes_meanwhile() {
    let group = GroupId::from_number(1);
    let (mut cuts, mut all) = (0, 0);
    for operations in 0.. {
        let directory = fresh();
        let (mut disk, _) = open(&directory).unwrap();
        let hard_state = HardState {
            term: 6,
            vote: 0,
            commit: 0,
        };
        let tail = (1..=25).map(|index| entry(index, 2, Bytes::from_static(b"\x01ata")));
        let change = Change {
            group,
            truncate_from: None,
            entries: tail.collect(),
            hard_state,
            start: (0, 0),
        };
        disk.append(&[change]).unwrap();
        drop(disk);
        // The snapshot was written, but the power failed before the log followed.
        let stored = codec::encode_large(SNAPSHOT_VERSION, &(group, snapshot(20, 5))).unwrap();
        directory.put(&snapshot_name(group), frame::write(1, &stored));
        // The log says it in a new segment, whose checkpoint comes first.
        directory.limit_segments(1);
        directory.fail_after(operations, u64::from(operations));
        if open(&directory).is_ok() {
            all += 1;
        }
        directory.power_cut();
        let (_, found) = open(&directory).unwrap_or_else(|error| panic!("{operations}: {error}"));
        assert_eq!(found[&group].start, (20, 5));
        assert!(found[&group].entries.is_empty());
        if all > 0 {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 3, "{cuts}");
}

#[test]
fn a_log_whose_terms_fall_is_damaged() {
    let directory = fresh();
    let (mut disk, _) = open(&directory).unwrap();
    let entry = |index, term| entry(index, term, Bytes::from_static(b"\x01"));
    let change = |entries| Write {
        change: Change {
            group: GroupId::META,
            truncate_from: None,
            entries,
            hard_state: HardState {
                term: 3,
                vote: 0,
                commit: 0,
            },
            start: (0, 0),
        },
        snapshot: None,
    };
    disk.write(vec![change(vec![entry(1, 2), entry(2, 2), entry(3, 2)])])
        .unwrap();
    disk.write(vec![change(vec![entry(2, 3)])]).unwrap();
    let error = open(&directory).unwrap_err().to_string();
    assert!(
        error.contains("entry 3 is of term 2, the one before it of term 3"),
        "{error}"
    );
}

#[test]
fn old_segments_go_and_a_silent_group_does_not_hold_them() {
    let directory = fresh();
    let (mut disk, _) = open(&directory).unwrap();
    // The busy group's next snapshot is made before its last one is on the disk.
    directory.limit_slices(20);
    let silent = GroupId::from_number(9);
    let entry = |index, bytes| entry(index, 1, vec![1; bytes].into());
    let change = |group, entries, start: u64, commit| Write {
        change: Change {
            group,
            truncate_from: None,
            entries,
            hard_state: HardState {
                term: 1,
                vote: 1,
                commit,
            },
            start: (start, 1),
        },
        snapshot: (start > 0).then(|| snapshot(start, 1)),
    };
    let small = change(silent, vec![entry(1, 10)], 0, 1);
    disk.write(vec![small.clone()]).unwrap();
    let busy = GroupId::from_number(1);
    let (mut most, mut while_storing) = (0, false);
    for index in 1..200 {
        let write = change(busy, vec![entry(index, 1_000_000)], index - 1, index - 1);
        disk.write(vec![write]).unwrap();
        disk.continue_storing().unwrap();
        for wanted in disk.to_rewrite(1_000_010) {
            assert_eq!(wanted, (silent, 1..=1));
            disk.write(vec![small.clone()]).unwrap();
            while_storing |= disk.is_storing();
        }
        most = most.max(disk.wal.oldest().1);
    }
    assert!(most > SEGMENTS_MIN && most <= SEGMENTS_MIN + 2, "{most}");
    assert!(while_storing);
    let (_, found) = open(&directory).unwrap();
    assert_eq!(found[&silent].entries.len(), 1);
    assert_eq!(found[&busy].last(), 199);
}

#[test]
fn a_round_larger_than_a_record_is_written_in_pieces() {
    let directory = fresh();
    let (mut disk, mut models) = open(&directory).unwrap();
    let mut random = StdRng::seed_from_u64(5);
    let mut writes = Vec::new();
    for number in 0..3 {
        let group = GroupId::from_number(number);
        let model = models.entry(group).or_default();
        *model = Model {
            hard_state: HardState {
                term: 1,
                vote: 1,
                commit: 5,
            },
            start: (0, 0),
            entries: (1..=7)
                .map(|index| {
                    let size = random.random_range(500_000..6_000_000);
                    (index, 1, Bytes::from(vec![1 + index as u8 % 2; size]))
                })
                .collect(),
            snapshot: None,
        };
        writes.push(Write {
            change: Change {
                group,
                truncate_from: None,
                entries: model
                    .entries
                    .iter()
                    .map(|(index, term, data)| entry(*index, *term, data.clone()))
                    .collect(),
                hard_state: model.hard_state,
                start: model.start,
            },
            snapshot: None,
        });
    }
    disk.write(writes).unwrap();
    assert_eq!(open(&directory).unwrap().1, models);
}

#[test]
fn a_flipped_bit_anywhere_is_an_error_that_names_the_file() {
    let directory = fresh();
    let (mut disk, mut models) = open(&directory).unwrap();
    let mut random = StdRng::seed_from_u64(2);
    for _ in 0..20 {
        let writes = round(&mut random, &mut models, 200);
        disk.write(writes).unwrap();
    }
    drop(disk);
    for name in directory.list().unwrap() {
        let original = directory.read(&name).unwrap();
        // The sector of the last record has its mark behind that.
        let in_mark = |at: usize| name.starts_with("segment") && at % 512 >= 504;
        let is_written = |at: &usize| original[*at] != 0 && !in_mark(*at);
        let written = (0..original.len()).rev().find(is_written).unwrap();
        for at in (0..=written).step_by(7) {
            let mut bytes = original.clone();
            bytes[at] ^= 1 << random.random_range(0..8);
            directory.put(&name, bytes);
            match open(&directory) {
                Err(DiskError::Damaged { path, .. }) => {
                    assert!(path.ends_with(&name), "{} for {name}", path.display());
                }
                Ok(_) => panic!("{name} at {at}: it is not seen"),
                Err(error) => panic!("{name} at {at}: {error}"),
            }
        }
        directory.put(&name, original);
    }
}

/// An older program must not take that for damage, nor lose entries.
#[test]
fn an_entry_of_a_newer_version_is_an_error_that_says_so() {
    let directory = fresh();
    let (mut disk, _) = open(&directory).unwrap();
    let hard_state = HardState {
        term: 1,
        vote: 0,
        commit: 1,
    };
    let entry = |data: &'static [u8]| Entry {
        kind: EntryKind::Normal,
        term: 1,
        index: 1,
        data: Bytes::from_static(data),
        context: Bytes::new(),
    };
    let mut write = |data| {
        let change = Change {
            group: GroupId::META,
            truncate_from: Some(1),
            entries: vec![entry(data)],
            hard_state,
            start: (0, 0),
        };
        let snapshot = None;
        disk.write(vec![Write { change, snapshot }]).unwrap();
        open(&directory)
    };
    assert!(write(b"").is_ok());
    let error = write(&[9, 0]).unwrap_err();
    assert!(matches!(error, DiskError::Version { .. }), "{error}");
    assert!(error.to_string().contains("newer version"), "{error}");
}

fn name_of_last(names: &[String]) -> String {
    names
        .iter()
        .filter(|name| name.starts_with("segment"))
        .max()
        .unwrap()
        .clone()
}

#[test]
fn files_that_are_gone_or_of_others_are_errors() {
    let directory = fresh();
    let (mut disk, mut models) = open(&directory).unwrap();
    let mut random = StdRng::seed_from_u64(3);
    while disk.wal.oldest().1 < 4 {
        let writes = round(&mut random, &mut models, 3_000_000);
        disk.write(writes).unwrap();
    }
    drop(disk);
    let other = Owner {
        node: krake_model::ids::NodeId::from_bytes([3; 32]),
        ..owner()
    };
    let foreign = Disk::open_in(Box::new(Arc::clone(&directory)), Path::new(PATH), other);
    assert!(matches!(foreign, Err(DiskError::Foreign { .. })));
    let names = directory.list().unwrap();
    assert!(
        names
            .iter()
            .filter(|name| name.starts_with("segment"))
            .count()
            > 2
    );
    // That the last segment is gone cannot be seen.
    let last = name_of_last(&names);
    for name in names.into_iter().filter(|name| *name != last) {
        let bytes = directory.read(&name).unwrap();
        directory.remove(&name).unwrap();
        match open(&directory) {
            Err(DiskError::Damaged { .. }) => {}
            // No snapshot is needed if the log begins at the first entry.
            Ok((_, found)) => assert!(
                name.starts_with(SNAPSHOT_PREFIX)
                    && found
                        .values()
                        .all(|model| model.snapshot.is_some() || model.start.0 == 0),
                "the loss of {name} went unnoticed"
            ),
            Err(error) => panic!("{name}: {error}"),
        }
        directory.put(&name, bytes);
    }
    for name in directory.list().unwrap() {
        directory.remove(&name).unwrap();
    }
    assert!(matches!(open(&directory), Err(DiskError::Missing(_))));
}

/// The beginnings of segments of versions 1, 2 and 3.
fn beginnings() -> [String; 3] {
    let version_1 = concat!(
        "49000000904bb51a0100000000000000043327e64b524b46010101010101010101010101010101010101",
        "010101010101010101010101010101020202020202020202020202020202020202020202020202020202",
        "02020202020100000000000000000000000000004b524b4652414d450900000083fb59a4020000000000",
        "0000ed0072f14b524b46010000000000000000000000000000004b524b4652414d45"
    );
    // The version, and the payload's checksum.
    let begun = [
        "043327e64b524b4601",
        "57d102254b524b4602",
        "598dced24b524b4603",
    ];
    begun.map(|begun| version_1.replacen("043327e64b524b4601", begun, 1))
}

#[test]
fn a_segment_always_begins_with_these_bytes() {
    let name = wal::name_of(1);
    let [version_1, version_2, version_3] = beginnings();
    let sector = |frames: &str| {
        let zeros = "00".repeat(504 - frames.len() / 2);
        format!("{frames}{zeros}0100000079b8f899")
    };
    // The first record tells a clock.
    let told = version_3.replacen(
        "0900000083fb59a40200000000000000ed0072f14b524b4601",
        "1100000081604dae02000000000000007a61d31d4b524b46020000000000000000",
        1,
    );
    assert_eq!(hex::encode(fresh().read(&name).unwrap()), sector(&told));
    let directory = Arc::<MemoryDirectory>::default();
    directory.put(&name, hex::decode(sector(&version_3)).unwrap());
    assert!(open(&directory).unwrap().1.is_empty());
    // Segments of older programs can be read. A new segment follows.
    for first in [version_1, version_2] {
        let directory = Arc::<MemoryDirectory>::default();
        directory.put(&name, hex::decode(&first).unwrap());
        let (mut disk, mut models) = open(&directory).unwrap();
        assert!(models.is_empty());
        let mut random = StdRng::seed_from_u64(5);
        for _ in 0..3 {
            disk.write(round(&mut random, &mut models, 2000)).unwrap();
            assert!(directory.read(&wal::name_of(2)).is_ok());
        }
        let written_on = directory
            .read(&name)
            .is_ok_and(|left| hex::encode(left) != first);
        assert!(!written_on);
        assert_eq!(open(&directory).unwrap().1, models);
    }
}

/// Made by another program from the layout (ADR 0007). In the second record an entry replaces one
/// of another term and is mostly zeros. The last record is torn.
#[test]
fn what_is_in_a_segment_of_an_older_version_is_read() {
    let first = concat!(
        "e500000074b56c250300000000000000228e686a4b524b46010200000000000000010000000002000000",
        "000000000000000001000000000000000100000000000000020000000000000001610000000000000000",
        "000000000100000000000000020000000000000002000000000000000162000000000000000001000000",
        "000000000100000000000000000000000000000000000000000000000000000000000000020000000001",
        "000000000000000000000001000000000000000100000000000000020000000000000001630000000000",
        "000000010000000000000002000000000000000000000000000000000000000000000000000000000000",
        "000000004b524b4652414d45"
    );
    let second = concat!(
        "1b050000252d42f30400000000000000ded6aafa4b524b46010100000000000000010000000102000000",
        "0000000001000000000000000000000002000000000000000200000000000000b10400000000000001"
    );
    let zeros = "00".repeat(1200);
    let second_ends = concat!(
        "000000000000000002000000000000000000000000000000010000000000000000000000000000000000",
        "0000000000000000000000"
    );
    let third = concat!(
        "640000007c9f611805000000000000004ed6131e4b524b46010100000000000000020000000001000000",
        "000000000000000001000000000000000200000000000000020000000000000001640000000000000000",
        "010000000000000002000000000000000100000000000000000000000000000000000000000000000000",
        "00004b524b4652414d45"
    );
    let torn = concat!(
        "640000009f98ee960600000000000000b4dffefb4b524b46010100000000000000010000000001000000",
        "0000000000000000020000000000000003"
    );
    let model = |hard_state: [u64; 3], entries: [(u64, Vec<u8>); 2]| Model {
        hard_state: HardState {
            term: hard_state[0],
            vote: hard_state[1],
            commit: hard_state[2],
        },
        start: (0, 0),
        entries: (1..)
            .zip(entries)
            .map(|(index, (term, data))| (index, term, data.into()))
            .collect(),
        snapshot: None,
    };
    let mostly_zeros = [vec![1], vec![0; 1200]].concat();
    let one = model([2, 0, 1], [(1, b"\x01a".to_vec()), (2, mostly_zeros)]);
    let two = model([1, 2, 1], [(1, b"\x01c".to_vec()), (1, b"\x01d".to_vec())]);
    let wanted = Models::from([
        (GroupId::from_number(1), one),
        (GroupId::from_number(2), two),
    ]);
    let [version_1, version_2, _] = beginnings();
    // From version 2 on, the trailer of a frame has the number of its zero sectors.
    for (begins, trailer) in [
        (version_1, "4b524b4652414d45"),
        (version_2, "4b524b0200007c5a"),
    ] {
        let written = [
            begins.as_str(),
            first,
            second,
            &zeros,
            second_ends,
            trailer,
            third,
            torn,
        ]
        .concat();
        let mut bytes = hex::decode(written).unwrap();
        // The room after it.
        bytes.resize(8192, 0);
        let directory = Arc::<MemoryDirectory>::default();
        directory.put(&wal::name_of(1), bytes);
        let (mut disk, found) = open(&directory).unwrap();
        assert_eq!(found, wanted);
        disk.append(&[]).unwrap();
        assert_eq!(disk.wal.oldest(), (1, 2));
        assert_eq!(open(&directory).unwrap().1, wanted);
    }
}

#[test]
fn a_record_always_has_these_bytes() {
    let change = Change {
        group: GroupId::from_number(3),
        truncate_from: Some(7),
        entries: vec![Entry {
            kind: EntryKind::ConfChange,
            term: 2,
            index: 7,
            data: Bytes::from_static(b"d"),
            context: Bytes::from_static(b"c"),
        }],
        hard_state: HardState {
            term: 2,
            vote: 1,
            commit: 6,
        },
        start: (5, 1),
    };
    let changes = "0100000000000000030000000107000000000000000100000000000000010000000200000000000000\
         070000000000000001000000000000006401000000000000006302000000000000000100000000000000\
         060000000000000005000000000000000100000000000000";
    let clock = Revision::from_number(0x1234);
    let record = record::encode(&[change], clock).unwrap();
    assert_eq!(hex::encode(&record), format!("02{changes}3412000000000000"));
    assert_eq!(record::decode(&record).unwrap().1, clock);
    // Records of older programs have no clock.
    let older = hex::decode(format!("01{changes}")).unwrap();
    let (found, clock) = record::decode(&older).unwrap();
    assert_eq!(clock, Revision::NONE);
    assert_eq!(
        record::encode(&found, Revision::from_number(0x1234)).unwrap(),
        record
    );
    let stored = codec::encode(
        SNAPSHOT_VERSION,
        &(GroupId::from_number(3), &snapshot(9, 2)),
    );
    assert_eq!(
        hex::encode(stored.unwrap()),
        "010300000009000000000000000200000000000000000000000000000000000000000000000300000000000000026170"
    );
}
