//! Random trees, and a description of trees that shares no code with the mover.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};

use crate::apply::Applier;
use crate::change::{Change, Position};
use crate::files::Tree;
use crate::index::Index;
use crate::scan::{Sink, horizon, scan};

const NAMES: [&[u8]; 10] = [
    b"a",
    b"a.b",
    b"a\x01",
    b"b",
    b" ",
    b"-rf",
    b"new\nline",
    b"\xff\xfe",
    b"...",
    &[b'x'; 255],
];
const ATTRIBUTES: [&str; 4] = [
    "user.a",
    "user.b",
    "system.posix_acl_access",
    "system.posix_acl_default",
];

pub(super) type Description = BTreeMap<PathBuf, String>;

pub(super) fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn paths(root: &Path) -> Vec<PathBuf> {
    let mut all = vec![root.to_owned()];
    if root.symlink_metadata().unwrap().is_dir() {
        all.extend(
            fs::read_dir(root)
                .unwrap()
                .flat_map(|entry| paths(&entry.unwrap().path())),
        );
    }
    all.sort();
    all
}

pub(super) fn describe(root: &Path) -> Description {
    let mut first_names = BTreeMap::new();
    let describe = |path: PathBuf| {
        let (it, name) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(root).unwrap().to_owned(),
        );
        let content = it
            .is_file()
            .then(|| blake3::hash(&fs::read(&path).unwrap()));
        let attributes = ATTRIBUTES.map(|name| {
            let mut value = [0; 100];
            let length = rustix::fs::lgetxattr(&path, name, &mut value[..]).ok()?;
            Some(value[..length].to_vec())
        });
        let first = first_names.entry(it.ino()).or_insert(name.clone());
        let facts = (
            it.uid(),
            it.gid(),
            it.modified().unwrap(),
            content,
            path.read_link().ok(),
            attributes,
            first,
        );
        (name, format!("{:o} {facts:?}", it.mode()))
    };
    paths(root).into_iter().map(describe).collect()
}

#[track_caller]
pub(super) fn assert_shows(root: &Path, wanted: &Description) {
    let found = describe(root);
    for path in wanted.keys().chain(found.keys()) {
        assert_eq!(found.get(path), wanted.get(path), "{path:?}");
    }
}

fn acl(user: u32) -> Vec<u8> {
    let entries = [
        (1, 7, !0),
        (2, 4, user),
        (4, 5, !0),
        (0x10, 5, !0),
        (0x20, 0, !0),
    ];
    let words = entries
        .into_iter()
        .flat_map(|(tag, rights, id): (u32, u32, u32)| [tag | rights << 16, id]);
    [2].into_iter()
        .chain(words)
        .flat_map(u32::to_le_bytes)
        .collect()
}

/// Tries random changes. Some fail, as a change of owner does for all but root.
pub(super) fn mutate(root: &Path, random: &mut StdRng, count: usize) {
    for _ in 0..count {
        let _ = mutate_once(root, random);
    }
}

fn mutate_once(root: &Path, random: &mut StdRng) -> std::io::Result<()> {
    let all = paths(root);
    let directories: Vec<_> = all
        .iter()
        .filter(|path| !path.is_symlink() && path.is_dir())
        .collect();
    let new = directories
        .choose(random)
        .unwrap()
        .join(OsStr::from_bytes(NAMES.choose(random).unwrap()));
    let Some(old) = all[1..].choose(random) else {
        return fs::write(new, "first");
    };
    let kind = old.symlink_metadata()?.file_type();
    let remove = |path: &Path| fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
    let mut size = || {
        *[0, 1, 100, 8191, 8192, 8193, 40_000, 262_144, 300_000]
            .choose(random)
            .unwrap()
    };
    let (length, offset) = (size(), size() as u64);
    let open = || File::options().write(true).open(old);
    let choice = random.random_range(0..22);
    if choice < 10 {
        let _ = remove(&new);
    }
    match choice {
        0..=2 => File::create_new(new)?.write_all_at(&noise(random.random(), length), offset),
        3..=5 => fs::create_dir(new),
        6 => symlink(["a", "../b", "/no/such/file"].choose(random).unwrap(), new),
        7 => Ok(rustix::fs::mkfifoat(CWD, new, Mode::RWXU)?),
        8 | 9 => fs::hard_link(old, new),
        10 => fs::rename(old, new),
        11 => remove(old),
        12..=14 if kind.is_file() => open()?.write_all_at(&noise(random.random(), length), offset),
        15 if kind.is_file() => open()?.write_all_at(&vec![0; length], offset),
        16 if kind.is_file() => open()?.set_len(offset),
        17 if !kind.is_symlink() => {
            let least = if kind.is_dir() { 0o700 } else { 0o400 };
            fs::set_permissions(
                old,
                Permissions::from_mode(random.random_range(0..0o10000) | least),
            )
        }
        18 => lchown(
            old,
            Some(random.random_range(0..3)),
            Some(random.random_range(0..3)),
        ),
        19 => {
            let time = Timespec {
                tv_sec: random.random_range(-1000..2_000_000_000),
                tv_nsec: 123,
            };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };
            Ok(rustix::fs::utimensat(
                CWD,
                old,
                &times,
                AtFlags::SYMLINK_NOFOLLOW,
            )?)
        }
        _ if kind.is_file() || kind.is_dir() => {
            let name = *ATTRIBUTES.choose(random).unwrap();
            let set =
                |_| rustix::fs::lsetxattr(old, name, &acl(length as u32), XattrFlags::empty());
            let has_it = rustix::fs::lgetxattr(old, name, &mut [0_u8; 0][..]);
            Ok(has_it.map_or_else(set, |_| rustix::fs::lremovexattr(old, name))?)
        }
        _ => Ok(()),
    }
}

/// Collects changes, and cuts the pass after so many.
struct Collected(Vec<Change>, usize);

impl Sink for Collected {
    fn take(&mut self, change: Change) -> anyhow::Result<()> {
        self.0.push(change);
        Ok(())
    }

    fn advance(&mut self, _: u64) -> anyhow::Result<()> {
        Ok(())
    }

    fn has_enough(&self) -> bool {
        self.0.len() >= self.1
    }
}

/// The changes since an index, which then includes them.
pub(super) fn changes(volume: &Path, index: &mut Index, most: usize) -> Vec<Change> {
    let (tree, mut found) = (
        Tree::at(volume.parent().unwrap()).unwrap(),
        Collected(Vec::new(), most),
    );
    index.compact().unwrap();
    *index = scan(&tree, index, horizon(), &mut found).unwrap().0;
    found.0
}

pub(super) fn apply(volume: &Path, changes: &[Change]) {
    let (root, mut position, mut applier) = (
        File::open(volume).unwrap(),
        Position::default(),
        Applier::default(),
    );
    for change in changes {
        position.advance(change).unwrap();
        applier.apply(&root, change).unwrap();
    }
}

pub(super) fn two_volumes(directory: &Path) -> [PathBuf; 2] {
    ["from/data", "to/data"].map(|path| {
        fs::create_dir_all(directory.join(path)).unwrap();
        directory.join(path)
    })
}

#[test]
fn random_trees_are_copied_also_when_passes_are_cut_or_applied_twice() {
    for seed in 0..100 {
        println!("seed {seed}");
        let (directory, mut random) = (super::directory(), StdRng::seed_from_u64(seed));
        let [from, to] = two_volumes(directory.path());
        let [mut sent, mut found] = [(); 2].map(|()| Index::empty(directory.path()).unwrap());
        for _ in 0..6 {
            mutate(&from, &mut random, 20);
            apply(&to, &changes(&from, &mut sent, random.random_range(0..30)));
            mutate(&from, &mut random, 10);
            let pass = changes(&from, &mut sent, usize::MAX);
            apply(&to, &pass[..random.random_range(0..=pass.len())]);
            apply(&to, &pass);
            assert_shows(&to, &describe(&from));
            changes(&to, &mut found, usize::MAX);
            assert_eq!(found.digest, sent.digest);
            assert_eq!(changes(&from, &mut sent, usize::MAX), []);
        }
    }
}

#[test]
fn a_write_that_keeps_size_and_time_of_a_settled_file_sends_one_block() {
    let directory = tempfile::tempdir().unwrap();
    let [from, _] = two_volumes(directory.path());
    let file = File::create(from.join("table")).unwrap();
    file.write_all_at(&noise(0, 1 << 20), 0).unwrap();
    // The unused hashes of this file make the index compact itself.
    File::create(from.join("gone"))
        .unwrap()
        .set_len(1 << 30)
        .unwrap();
    let (before, mut index) = (
        file.metadata().unwrap(),
        Index::empty(directory.path()).unwrap(),
    );
    super::until(horizon, |it| {
        *it > Some((before.ctime(), before.ctime_nsec() as u32))
    });
    changes(&from, &mut index, usize::MAX);
    fs::remove_file(from.join("gone")).unwrap();
    assert_eq!(changes(&from, &mut index, usize::MAX).len(), 3);
    file.write_all_at(b"new", 500_000).unwrap();
    file.set_modified(before.modified().unwrap()).unwrap();
    let writes = changes(&from, &mut index, usize::MAX)
        .into_iter()
        .filter_map(|change| match change {
            Change::Write { offset, data } => Some((offset, data.len())),
            _ => None,
        });
    assert_eq!(writes.collect::<Vec<_>>(), [(499_712, 8192)]);
}
