//! The data directory: lock, identity, membership, boot counter.
//!
//! Its files are:
//!
//! - `LOCK`: held while a process uses the directory.
//! - `VERSION`: the format, which is the level of the node's federation.
//! - `node.key`: the Ed25519 seed, with mode 0600.
//! - `membership`: the genesis record, the node's replica id, and the members last known.
//! - `boot`: the number of starts.
//! - `admin.token`: only at the founder, with mode 0600.
//! - `left`: when the node left its federation.
//! - `last-backup`: when `krake-node backup` last saved the catalog of the running node.
//! - `power-limit`: the last value of the site's power limit, in watts.
//! - `accounts`: the site's records for the report that the catalog may lack.
//!
//! The catalog, the site's ledger and `seals/` are beside them. [`crate::set_aside`] finds earlier
//! catalogs.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use ed25519_dalek::{Signer, SigningKey};
use krake_model::codec::{self, CodecError};
use krake_model::{FederationId, Genesis, Member, NodeId, Timestamp};
use krake_node_catalog::level;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zeroize::Zeroizing;

/// The files of a membership. They are useless after the node has left.
const MEMBERS_FILES: [&str; 4] = ["membership", "node.key", "catalog", ACCOUNTS];
const ACCOUNTS: &str = "accounts";
const LAST_BACKUP: &str = "last-backup";
const POWER_LIMIT: &str = "power-limit";
const MEMBERSHIP_VERSION: u8 = 1;
const MEMBERSHIP_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Version of [`Checked`].
const CHECKED_VERSION: u8 = 2;

/// Why the data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// A file operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was tried.
        action: &'static str,
        /// On which file.
        path: PathBuf,
        /// Why it failed.
        source: std::io::Error,
    },
    /// The disk is full.
    #[error("there is no space left for {}: free 64 MiB or more and start the node again", path.display())]
    Full {
        /// The file.
        path: PathBuf,
    },
    /// The file system is read-only.
    #[error("{} cannot be written: its file system is read-only, as after errors of the disk. To save what this node has, copy its data directory to another file system (cp -a) and run `krake-node backup FILE --node.data_dir COPY`", path.display())]
    ReadOnly {
        /// The file.
        path: PathBuf,
    },
    /// The path is not a directory.
    #[error("{} is not a directory; give the node a directory of its own (node.data_dir)", path.display())]
    NotDirectory {
        /// The path.
        path: PathBuf,
    },
    /// The files belong to another user.
    #[error("the data directory {} belongs to user {user}: run this as that user (sudo -u '{user}' krake-node …), because it could not open files that other users create there", path.display())]
    OtherUser {
        /// The directory.
        path: PathBuf,
        /// The name, or `#` and the number.
        user: String,
    },
    /// The files belong to root, and this process runs as another user.
    #[error("the data directory {} has files of root, as after `sudo cp -r`. Where the node runs as {user}: sudo chown -R '{user}' '{}'. Where it runs as root, run this as root, too", path.display(), path.display())]
    RootOwned {
        /// The directory.
        path: PathBuf,
        /// The user of this process: the name, or the number.
        user: String,
    },
    /// The key and the membership belong to different nodes.
    #[error("{} has the key of a node that the membership beside it does not name: files of two data directories were mixed; restore it whole from a backup and run `krake-node rejoin`, because an old catalog must not vote", path.display())]
    Mixed {
        /// The directory.
        path: PathBuf,
    },
    /// The node joined under another site name.
    #[error("site.name is `{configured}`, but the node of the data directory {} joined as `{joined}` and a name cannot be changed; set site.name to `{joined}`, or give another node.data_dir", path.display())]
    OtherSite {
        /// The directory.
        path: PathBuf,
        /// The name in the configuration.
        configured: String,
        /// The name in the membership.
        joined: String,
    },
    /// Another process uses the directory.
    #[error("the data directory {} is in use by another krake-node; stop it first or give this one another node.data_dir", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A newer program wrote the directory.
    #[error("the data directory {} has format {found}, this binary supports {}; use the krake-node that wrote it or a newer one", path.display(), level::NEWEST)]
    Format {
        /// The directory.
        path: PathBuf,
        /// The format found.
        found: String,
    },
    /// The node already belongs to a federation.
    #[error("the data directory {} already belongs to federation `{name}` ({id}); to join another one, give another node.data_dir", path.display())]
    AlreadyMember {
        /// The directory.
        path: PathBuf,
        /// The federation's name.
        name: String,
        /// Its id.
        id: FederationId,
    },
    /// The node belongs to no federation yet.
    #[error("the data directory {} belongs to no federation yet; found one with `krake-node init`, or join one with `krake-node join TOKEN` (a token comes from `krakectl token create` on a member)", path.display())]
    NotMember {
        /// The directory.
        path: PathBuf,
    },
    /// The catalog is an old copy.
    #[error("the catalog in {} is of replica {found}, but this node is replica {own} now: the catalog is an old copy, and voting with it could lose acknowledged writes. Put back the newest copy, or run `krake-node rejoin` while the other members run", path.display())]
    OldCatalog {
        /// The path of the catalog.
        path: PathBuf,
        /// The replica id that the catalog names.
        found: u64,
        /// This node's replica id.
        own: u64,
    },
    /// The node left the federation it belonged to.
    #[error("the node of the data directory {} left its federation at {left_at}; join one with `krake-node join TOKEN` (a token comes from `krakectl token create` on a member)", path.display())]
    Left {
        /// The directory.
        path: PathBuf,
        /// When.
        left_at: Timestamp,
    },
    /// A file is damaged.
    #[error("{} is damaged. Keep the rest of the data directory, which may have the only catalog: put back a copy of this file, or, without one of `membership`, move that away, keep node.key, and run `krake-node join` with a token (krakectl token create on a member)", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// How.
        source: Option<CodecError>,
    },
    /// The number of starts is damaged. An earlier number must not be used again.
    #[error("{} is damaged; write a number into it that is higher than the number of starts of this node, such as the output of `date +%s`", path.display())]
    Boot {
        /// The file.
        path: PathBuf,
    },
}

/// A record with a checksum, for records that do not show by themselves whether they are damaged.
/// Older files have the record alone, which begins with another byte than [`CHECKED_VERSION`].
#[derive(Serialize, Deserialize)]
struct Checked {
    record: Vec<u8>,
    /// The BLAKE3 hash of the record.
    checksum: [u8; 32],
}

/// What the node remembers of its federation between runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Membership {
    /// The encoded genesis record.
    pub genesis: Vec<u8>,
    /// This node's Raft replica id.
    pub replica: u64,
    /// The members last known, this node included.
    pub members: Vec<Member>,
}

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: Flock<File>,
}

fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| match source.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DataDirError::Full { path },
        ErrorKind::ReadOnlyFilesystem => DataDirError::ReadOnly { path },
        _ => DataDirError::Io {
            action,
            path,
            source,
        },
    }
}

/// The name of a user, in the form that `sudo -u` takes.
fn name_of(user: Uid) -> String {
    let known = User::from_uid(user).ok().flatten();
    known.map_or_else(|| format!("#{user}"), |known| known.name)
}

/// The error when `own` cannot use a directory with files of `owner`.
fn foreign(path: &Path, owner: Uid, own: Uid) -> DataDirError {
    let path = path.to_owned();
    if owner.is_root() {
        // `chown` takes a number without `#`.
        let user = name_of(own).trim_start_matches('#').to_owned();
        DataDirError::RootOwned { path, user }
    } else {
        let user = name_of(owner);
        DataDirError::OtherUser { path, user }
    }
}

impl DataDir {
    /// Creates the directory if it is missing (mode 0700), locks it, and checks its format.
    ///
    /// # Errors
    /// When the directory is in use, has another format, belongs to another user, or is not
    /// accessible.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        Self::open_as(path, Uid::effective())
    }

    fn open_as(path: &Path, own: Uid) -> Result<Self, DataDirError> {
        if path.exists() && !path.is_dir() {
            return Err(DataDirError::NotDirectory {
                path: path.to_owned(),
            });
        }
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(io("create", path))?;
        let lock_path = path.join("LOCK");
        let owner_of = |path: &Path| std::fs::metadata(path).map(|of| Uid::from_raw(of.uid()));
        let owner = owner_of(path).map_err(io("read", path))?;
        let lock_owner = owner_of(&lock_path).unwrap_or(owner);
        let is_anothers = owner != own;
        // Root may have copied the files, but not the directory itself.
        let has_roots = lock_owner.is_root() && !own.is_root();
        let other_user = || foreign(path, if has_roots { lock_owner } else { owner }, own);
        // Root could continue, but would leave files that the directory's owner cannot open. If the
        // files belong to root already, as in a container with a directory of its host, root may
        // continue.
        let as_root = own.is_root() && is_anothers && lock_owner != own;
        let file = OpenOptions::new()
            .create(!as_root)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied if is_anothers || has_roots => other_user(),
                ErrorKind::NotFound if as_root => other_user(),
                _ => io("open", &lock_path)(error),
            })?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| {
            if errno == nix::errno::Errno::EWOULDBLOCK {
                DataDirError::Locked {
                    path: path.to_owned(),
                }
            } else {
                DataDirError::Io {
                    action: "lock",
                    path: lock_path,
                    source: errno.into(),
                }
            }
        })?;
        if as_root {
            return Err(other_user());
        }
        let directory = Self {
            path: path.to_owned(),
            _lock: lock,
        };
        directory.check_format()?;
        if let Some(left_at) = Self::left_at(path)? {
            directory.move_aside(left_at)?;
        }
        Ok(directory)
    }

    /// When the node of this directory left its federation, unless it has joined one again. This
    /// also works while another process uses the directory.
    ///
    /// # Errors
    /// When the file with the time is damaged or cannot be read.
    pub fn left_at(path: &Path) -> Result<Option<Timestamp>, DataDirError> {
        let path = path.join("left");
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(io("read", &path))?,
        };
        let text = String::from_utf8_lossy(&bytes);
        match text.trim().parse() {
            Ok(millis) => Ok(Some(Timestamp::from_millis(millis))),
            Err(_) => Err(DataDirError::Damaged { path, source: None }),
        }
    }

    /// The time of the last backup of the node in this directory. This also works while the node
    /// runs.
    ///
    /// # Errors
    /// When the file with the time cannot be read. A damaged one counts as no backup.
    pub fn last_backup(path: &Path) -> std::io::Result<Option<Timestamp>> {
        let bytes = match std::fs::read(path.join(LAST_BACKUP)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let millis = String::from_utf8_lossy(&bytes).trim().parse().ok();
        Ok(millis.map(Timestamp::from_millis))
    }

    /// Stores the time of a backup, while the node of this directory runs.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn note_backup(path: &Path, at: Timestamp) -> std::io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(path)?;
        write!(file, "{}", at.as_millis())?;
        // The node must be able to read the file after root has taken a backup.
        let mode = std::fs::Permissions::from_mode(0o644);
        file.as_file().set_permissions(mode)?;
        file.as_file().sync_all()?;
        file.persist(path.join(LAST_BACKUP))?;
        Ok(())
    }

    /// The power limit that was noted last, with its later values.
    pub fn power_limit(&self) -> Option<(f64, Vec<(Timestamp, f64)>)> {
        serde_json::from_slice(&std::fs::read(self.path.join(POWER_LIMIT)).ok()?).ok()
    }

    /// Notes the power limit and its later values, so that a restart does not lift it.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn note_power_limit(
        &self,
        limit: Option<(f64, Vec<(Timestamp, f64)>)>,
    ) -> Result<(), DataDirError> {
        self.write(POWER_LIMIT, serde_json::json!(limit).to_string().as_bytes())
    }

    /// The accounts that were noted last.
    ///
    /// # Errors
    /// When the file is damaged or cannot be read.
    pub fn accounts(&self) -> Result<Option<Vec<u8>>, DataDirError> {
        self.read_checked(ACCOUNTS)
    }

    /// Notes the site's accounts that the catalog lacks, so that a restart does not lose them.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn note_accounts(&self, accounts: &[u8]) -> Result<(), DataDirError> {
        self.write_checked(ACCOUNTS, accounts)
    }

    /// Notes that the node left its federation, and moves its key, its membership and its catalog
    /// into a new directory, which is returned. The node never starts as that member again. The
    /// ledger with the site's copies stays.
    ///
    /// # Errors
    /// When a file cannot be written or moved. The next [`DataDir::open`] continues.
    pub fn put_membership_aside(&self, left_at: Timestamp) -> Result<PathBuf, DataDirError> {
        self.write("left", left_at.as_millis().to_string().as_bytes())?;
        self.move_aside(left_at)
    }

    fn move_aside(&self, left_at: Timestamp) -> Result<PathBuf, DataDirError> {
        let aside = self.path.join(format!("left-{}", left_at.as_millis()));
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&aside)
            .map_err(io("create", &aside))?;
        for name in MEMBERS_FILES {
            let from = self.path.join(name);
            if from.exists() {
                self.rename(&from, &aside.join(name))?;
            }
        }
        Ok(aside)
    }

    /// Forgets that the node left a federation, because the directory gets another membership.
    ///
    /// # Errors
    /// When the file about the last membership cannot be removed.
    pub fn forget_departure(&self) -> Result<(), DataDirError> {
        let path = self.path.join("left");
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(io("remove", &path)(error)),
            _ => Ok(()),
        }
    }

    /// Like [`DataDir::open`], but does not create the directory, since its path may be mistyped.
    ///
    /// # Errors
    /// Like `open`, and [`DataDirError::NotMember`] when there is no such directory.
    pub fn open_existing(path: &Path) -> Result<Self, DataDirError> {
        // Without permission to look, `open` reports that.
        let is_absent = |name: &str| matches!(path.join(name).try_exists(), Ok(false));
        if is_absent("membership") && is_absent("LOCK") {
            return Err(DataDirError::NotMember {
                path: path.to_owned(),
            });
        }
        Self::open(path)
    }

    fn check_format(&self) -> Result<(), DataDirError> {
        let path = self.path.join("VERSION");
        let Some(bytes) = self.read("VERSION")? else {
            return self.set_level(level::FIRST);
        };
        let found = String::from_utf8_lossy(&bytes);
        let found = found.trim();
        if (level::FIRST..=level::NEWEST).any(|known| found == known.to_string()) {
            Ok(())
        } else if found.parse::<u32>().is_ok() {
            Err(DataDirError::Format {
                path: self.path.clone(),
                found: found.to_owned(),
            })
        } else {
            Err(DataDirError::Damaged { path, source: None })
        }
    }

    /// Stores the level of the federation. Programs that do not know it refuse the directory.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn set_level(&self, level: u32) -> Result<(), DataDirError> {
        let level = level.to_string();
        match self.read("VERSION")? {
            Some(stored) if stored == level.as_bytes() => Ok(()),
            _ => self.write("VERSION", level.as_bytes()),
        }
    }

    /// Stores `level` unless the directory has a higher one, as it does while its replica catches
    /// up. Returns the level of the directory.
    ///
    /// # Errors
    /// When the file cannot be read or written.
    pub fn raise_level(&self, level: u32) -> Result<u32, DataDirError> {
        let level = level.max(self.level()?);
        self.set_level(level).map(|()| level)
    }

    /// The level of the directory.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn level(&self) -> Result<u32, DataDirError> {
        let stored = self.read("VERSION")?;
        let stored = stored.and_then(|bytes| String::from_utf8(bytes).ok()?.trim().parse().ok());
        Ok(stored.unwrap_or(level::FIRST))
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file with mode 0600 completely or not at all, and makes it durable.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        let temporary = self.path.join(format!("{name}.new"));
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&temporary)
            .map_err(io("create", &temporary))?;
        file.write_all(bytes).map_err(io("write", &temporary))?;
        file.sync_all().map_err(io("sync", &temporary))?;
        self.rename(&temporary, &path)
    }

    /// Renames something in the directory durably.
    ///
    /// # Errors
    /// When it cannot be renamed, or the new name may not be durable.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<(), DataDirError> {
        std::fs::rename(from, to).map_err(io("rename", from))?;
        File::open(&self.path)
            .and_then(|d| d.sync_all())
            .map_err(io("sync", &self.path))
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        let path = self.path.join(name);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io("read", &path)(error)),
        }
    }

    fn write_checked(&self, name: &str, record: &[u8]) -> Result<(), DataDirError> {
        let checked = Checked {
            record: record.to_vec(),
            checksum: *blake3::hash(record).as_bytes(),
        };
        let bytes =
            codec::encode(CHECKED_VERSION, &checked).map_err(|source| DataDirError::Damaged {
                path: self.path.join(name),
                source: Some(source),
            })?;
        self.write(name, &bytes)
    }

    fn read_checked(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        let Some(bytes) = self.read(name)? else {
            return Ok(None);
        };
        if bytes.first() != Some(&CHECKED_VERSION) {
            return Ok(Some(bytes));
        }
        let damaged = |source| DataDirError::Damaged {
            path: self.path.join(name),
            source,
        };
        let Checked { record, checksum } =
            codec::decode(CHECKED_VERSION, &bytes, codec::RECORD_BYTES_MAX)
                .map_err(|source| damaged(Some(source)))?;
        if *blake3::hash(&record).as_bytes() != checksum {
            return Err(damaged(None));
        }
        Ok(Some(record))
    }

    /// The node's key. If there is none yet, it is made from `entropy`.
    ///
    /// # Errors
    /// When the file is unreadable or damaged.
    pub fn identity(&self, entropy: impl FnOnce() -> [u8; 32]) -> Result<Identity, DataDirError> {
        let seed = match self.read("node.key")?.map(Zeroizing::new) {
            Some(bytes) => {
                Zeroizing::new(<[u8; 32]>::try_from(bytes.as_slice()).map_err(|_| {
                    DataDirError::Damaged {
                        path: self.path.join("node.key"),
                        source: None,
                    }
                })?)
            }
            None => {
                let seed = Zeroizing::new(entropy());
                self.write("node.key", seed.as_slice())?;
                seed
            }
        };
        Ok(Identity {
            key: SigningKey::from_bytes(&seed),
        })
    }

    /// The id of the node whose key is in a directory. The node may be running.
    ///
    /// # Errors
    /// When there is no key, or it is unreadable or damaged.
    pub fn node_id(path: &Path) -> anyhow::Result<NodeId> {
        let file = path.join("node.key");
        let unusable = |why: &dyn std::fmt::Display| {
            anyhow::anyhow!(
                "{}: {why}. A node gets its key from `init` or `join`, and only its user reads it",
                file.display()
            )
        };
        let seed = Zeroizing::new(std::fs::read(&file).map_err(|error| unusable(&error))?);
        let key = SigningKey::try_from(seed.as_slice()).map_err(|_| unusable(&"it is damaged"))?;
        Ok(Identity { key }.node())
    }

    /// The membership of the node, and the genesis record of its federation. `None` before `init`
    /// or `join`.
    ///
    /// # Errors
    /// When the file is unreadable or damaged.
    pub fn membership(&self) -> Result<Option<(Membership, Genesis)>, DataDirError> {
        let Some(bytes) = self.read_checked("membership")? else {
            return Ok(None);
        };
        let damaged = |source| DataDirError::Damaged {
            path: self.path.join("membership"),
            source: Some(source),
        };
        let membership: Membership =
            codec::decode(MEMBERSHIP_VERSION, &bytes, MEMBERSHIP_BYTES_MAX).map_err(damaged)?;
        let genesis = Genesis::decode(&membership.genesis).map_err(damaged)?;
        Ok(Some((membership, genesis)))
    }

    /// Like [`DataDir::membership`], but fails when there is none.
    ///
    /// # Errors
    /// [`DataDirError::NotMember`] when the node never joined, and [`DataDirError::Left`] when it
    /// left.
    pub fn require_membership(&self) -> Result<(Membership, Genesis), DataDirError> {
        if let Some(membership) = self.membership()? {
            return Ok(membership);
        }
        let path = self.path.clone();
        Err(match Self::left_at(&path)? {
            Some(left_at) => DataDirError::Left { path, left_at },
            None => DataDirError::NotMember { path },
        })
    }

    /// Checks that the key, the membership and the configuration belong to the same node.
    ///
    /// # Errors
    /// [`DataDirError::Mixed`] and [`DataDirError::OtherSite`].
    pub fn check_own(
        &self,
        membership: &Membership,
        own: NodeId,
        site: &str,
    ) -> Result<(), DataDirError> {
        let path = self.path.clone();
        match membership.members.iter().find(|member| member.node == own) {
            None => Err(DataDirError::Mixed { path }),
            Some(member) if member.site.name != site => Err(DataDirError::OtherSite {
                path,
                configured: site.to_owned(),
                joined: member.site.name.clone(),
            }),
            Some(_) => Ok(()),
        }
    }

    /// Fails when the node already belongs to a federation.
    ///
    /// # Errors
    /// [`DataDirError::AlreadyMember`].
    pub fn require_fresh(&self) -> Result<(), DataDirError> {
        let Some((_, genesis)) = self.membership()? else {
            return Ok(());
        };
        let id = genesis
            .federation_id()
            .map_err(|source| DataDirError::Damaged {
                path: self.path.join("membership"),
                source: Some(source),
            })?;
        Err(DataDirError::AlreadyMember {
            path: self.path.clone(),
            name: genesis.name,
            id,
        })
    }

    /// Stores the membership.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn store_membership(&self, membership: &Membership) -> Result<(), DataDirError> {
        let bytes = codec::encode(MEMBERSHIP_VERSION, membership).map_err(|source| {
            DataDirError::Damaged {
                path: self.path.join("membership"),
                source: Some(source),
            }
        })?;
        self.write_checked("membership", &bytes)
    }

    /// Notes this node's replica id in the catalog, or checks the one that is there. A node that
    /// loses its catalog gets a new replica id, and the promises of the earlier replica no longer
    /// count.
    ///
    /// # Errors
    /// [`DataDirError::OldCatalog`] when the ids differ, or when the file cannot be read or
    /// written.
    pub fn claim_catalog(&self, replica: u64) -> Result<(), DataDirError> {
        const NAME: &str = "catalog/replica";
        let noted = self.read(NAME)?;
        let noted = noted.and_then(|bytes| String::from_utf8(bytes).ok()?.trim().parse().ok());
        match noted {
            Some(found) if found == replica => Ok(()),
            Some(found) => Err(DataDirError::OldCatalog {
                path: self.path.join("catalog"),
                found,
                own: replica,
            }),
            // The catalog is new, or of a version that did not note it.
            None => self.write(NAME, format!("{replica}\n").as_bytes()),
        }
    }

    /// Counts this start of the node, and returns the number of starts. With it, reports of a
    /// restarted node are newer than those before.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn next_boot(&self) -> Result<u64, DataDirError> {
        let damaged = || DataDirError::Boot {
            path: self.path.join("boot"),
        };
        let last = match self.read_checked("boot") {
            Ok(None) => 0,
            Ok(Some(bytes)) => {
                let text = String::from_utf8_lossy(&bytes);
                text.trim().parse().map_err(|_| damaged())?
            }
            Err(DataDirError::Damaged { .. }) => return Err(damaged()),
            Err(error) => return Err(error),
        };
        let boot: u64 = last + 1;
        self.write_checked("boot", boot.to_string().as_bytes())?;
        Ok(boot)
    }

    /// The file in which a founder has the admin token.
    pub fn admin_token_file(&self) -> PathBuf {
        self.path.join("admin.token")
    }

    /// Stores the founder's admin token, mode 0600.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn store_admin_token(&self, token: &str) -> Result<PathBuf, DataDirError> {
        self.write("admin.token", format!("{token}\n").as_bytes())?;
        Ok(self.admin_token_file())
    }
}

/// The node's signing key.
pub struct Identity {
    key: SigningKey,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.node())
    }
}

impl Identity {
    /// The public side.
    pub fn node(&self) -> NodeId {
        NodeId::from_bytes(self.key.verifying_key().to_bytes())
    }

    /// Ed25519 (RFC 8032).
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message).to_bytes()
    }

    /// The secret seed, for libp2p's key pair.
    pub fn seed(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.key.to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{genesis, member};

    #[test]
    fn the_time_of_the_last_backup_is_stored_as_milliseconds() {
        let dir = tempfile::tempdir().unwrap();
        let last = || DataDir::last_backup(dir.path()).unwrap();
        assert_eq!(last(), None);
        for millis in [5, 1_800_000_000_123] {
            DataDir::note_backup(dir.path(), Timestamp::from_millis(millis)).unwrap();
            assert_eq!(last(), Some(Timestamp::from_millis(millis)));
        }
        let file = dir.path().join("last-backup");
        assert_eq!(std::fs::read(&file).unwrap(), b"1800000000123");
        std::fs::write(&file, [0xff]).unwrap();
        assert_eq!(last(), None);
    }

    #[test]
    fn an_older_catalog_of_a_node_is_not_taken_for_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let (catalog, aside) = (dir.path().join("catalog"), dir.path().join("aside"));
        std::fs::create_dir(&catalog).unwrap();
        data.claim_catalog(2).unwrap();
        data.claim_catalog(2).unwrap();
        data.rename(&catalog, &aside).unwrap();
        std::fs::create_dir(&catalog).unwrap();
        data.claim_catalog(4).unwrap();
        std::fs::remove_dir_all(&catalog).unwrap();
        data.rename(&aside, &catalog).unwrap();
        let error = data.claim_catalog(4).unwrap_err();
        assert!(error.to_string().contains("is of replica 2"), "{error}");
    }

    #[test]
    fn a_directory_serves_one_process_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let first = DataDir::open(&path).unwrap();
        assert!(matches!(
            DataDir::open(&path),
            Err(DataDirError::Locked { .. })
        ));
        let id = first.identity(|| [7; 32]).unwrap().node();
        assert_eq!(
            (first.next_boot().unwrap(), first.next_boot().unwrap()),
            (1, 2)
        );
        drop(first);
        let again = DataDir::open(&path).unwrap();
        assert_eq!(again.identity(|| [8; 32]).unwrap().node(), id);
        assert_eq!(again.next_boot().unwrap(), 3);
    }

    #[test]
    fn a_node_that_left_is_no_member_even_if_it_stopped_while_it_moved_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let old = data.identity(|| [7; 32]).unwrap().node();
        std::fs::create_dir(dir.path().join("catalog")).unwrap();
        std::fs::write(dir.path().join("site.redb"), b"copies").unwrap();
        let aside = data
            .put_membership_aside(Timestamp::from_millis(1_700_000_000_000))
            .unwrap();
        // As if the node had stopped before it moved its last file.
        std::fs::rename(aside.join("node.key"), dir.path().join("node.key")).unwrap();
        drop(data);
        let data = DataDir::open_existing(dir.path()).unwrap();
        let error = data.require_membership().unwrap_err();
        assert!(matches!(error, DataDirError::Left { .. }), "{error}");
        assert!(error.to_string().contains("krake-node join"), "{error}");
        assert!(aside.join("node.key").exists() && aside.join("catalog").exists());
        assert!(dir.path().join("site.redb").exists());
        data.require_fresh().unwrap();
        data.forget_departure().unwrap();
        assert_ne!(data.identity(|| [8; 32]).unwrap().node(), old);
        drop(data);
        let data = DataDir::open(dir.path()).unwrap();
        assert_ne!(data.identity(|| [9; 32]).unwrap().node(), old);
        assert!(matches!(
            data.require_membership(),
            Err(DataDirError::NotMember { .. })
        ));
    }

    #[test]
    fn membership_and_boot_are_these_bytes_and_files_of_before_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let membership = Membership {
            genesis: genesis().encode().unwrap(),
            replica: 3,
            members: vec![member()],
        };
        let read = |name: &str| hex::encode(std::fs::read(dir.path().join(name)).unwrap());
        let known = || data.require_membership().unwrap().0;

        let (record, checksum) = (
            concat!(
                "0150000000000000000105000000000000006b72616b6501010101010101010101010101010101010101",
                "010101010101010101010101011000000000000000000000000000000000000707070707070707070707",
                "070707070703000000000000000100000000000000020202020202020202020202020202020202020202",
                "0202020202020202020202030000000000000004000000000000006f736c6f030000000000000075696f",
                "04000000000000004f736c6f02000000000000004e4f03000000000000004e4f310000000000c04d4000",
                "0000000080254001000000000000000400000000000000746965720400000000000000676f6c64010000",
                "000000000016000000000000002f6970342f31302e302e302e312f7463702f343030317be897b69a0100",
                "00"
            ),
            "85fc426e07676fdd99e7c9352baa611b0a13010f29a3a82ad98a9285e2c8cdc7",
        );
        let old = hex::decode(record).unwrap();
        std::fs::write(dir.path().join("membership"), old).unwrap();
        assert_eq!(known(), membership);
        data.store_membership(&membership).unwrap();
        let checked = format!("022701000000000000{record}{checksum}");
        assert_eq!(read("membership"), checked);
        assert_eq!(known(), membership);

        std::fs::write(dir.path().join("boot"), b"41").unwrap();
        assert_eq!(data.next_boot().unwrap(), 42);
        assert_eq!(
            read("boot"),
            concat!(
                "0202000000000000003432da136474d7575c325f702bb7aa75f1123864033cc488bf7d9c074eadaf9bd0",
                "d3"
            )
        );
        assert_eq!(data.next_boot().unwrap(), 43);
    }

    #[test]
    fn no_flipped_bit_changes_the_replica_id_or_the_number_of_starts() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        data.store_membership(&Membership {
            genesis: genesis().encode().unwrap(),
            replica: 3,
            members: Vec::new(),
        })
        .unwrap();
        data.next_boot().unwrap();
        let flip = |name: &str, refused: &dyn Fn() -> String| {
            let path = dir.path().join(name);
            let bytes = std::fs::read(&path).unwrap();
            for bit in 0..bytes.len() * 8 {
                let mut damaged = bytes.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, damaged).unwrap();
                let text = refused();
                assert!(text.contains(&format!("{name} is damaged")), "{text}");
            }
        };
        flip("membership", &|| data.membership().unwrap_err().to_string());
        flip("boot", &|| data.next_boot().unwrap_err().to_string());
    }

    #[test]
    fn a_replica_that_is_behind_does_not_lower_the_level() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let stored = [1, 2, 4, 3].map(|level| data.raise_level(level).unwrap());
        assert_eq!(stored, [1, 2, 4, 4]);
        assert_eq!(std::fs::read(dir.path().join("VERSION")).unwrap(), b"4");
    }

    #[test]
    fn damage_and_other_formats_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        assert!(matches!(
            data.require_membership(),
            Err(DataDirError::NotMember { .. })
        ));
        std::fs::write(dir.path().join("membership"), b"garbage").unwrap();
        assert!(matches!(
            data.membership(),
            Err(DataDirError::Damaged { .. })
        ));
        drop(data);
        std::fs::write(dir.path().join("VERSION"), b"99").unwrap();
        assert!(matches!(
            DataDir::open(dir.path()),
            Err(DataDirError::Format { .. })
        ));
        for damaged in [&b""[..], b"\xff\xfe"] {
            std::fs::write(dir.path().join("VERSION"), damaged).unwrap();
            assert!(matches!(
                DataDir::open(dir.path()),
                Err(DataDirError::Damaged { .. })
            ));
        }
    }

    #[test]
    fn a_node_that_is_started_on_a_full_disk_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join("boot.new")).unwrap();
        let error = data.next_boot().unwrap_err();
        assert!(matches!(error, DataDirError::Full { .. }), "{error}");
    }

    #[test]
    fn what_is_on_a_read_only_file_system_can_be_saved_from_a_copy() {
        let error = io("open", Path::new("data/LOCK"))(nix::errno::Errno::EROFS.into());
        let way_out = "krake-node backup FILE --node.data_dir COPY";
        assert!(error.to_string().contains(way_out), "{error}");
    }

    #[test]
    fn root_makes_nothing_in_the_directory_of_another_user() {
        let dir = tempfile::tempdir().unwrap();
        if Uid::effective().is_root() {
            std::os::unix::fs::chown(dir.path(), Some(1), None).unwrap();
        }
        let owner = Uid::from_raw(std::fs::metadata(dir.path()).unwrap().uid());
        let refused = || {
            let error = DataDir::open_as(dir.path(), Uid::from_raw(0)).unwrap_err();
            assert!(matches!(error, DataDirError::OtherUser { .. }), "{error}");
            let way_out = format!("sudo -u '{}'", name_of(owner));
            assert!(error.to_string().contains(&way_out), "{error}");
        };
        refused();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let running = DataDir::open_as(dir.path(), owner).unwrap();
        if Uid::effective().is_root() {
            std::os::unix::fs::chown(dir.path().join("LOCK"), Some(1), None).unwrap();
        }
        // A running node is asked through its socket, which root may use.
        let error = DataDir::open_as(dir.path(), Uid::from_raw(0)).unwrap_err();
        assert!(matches!(error, DataDirError::Locked { .. }), "{error}");
        drop(running);
        refused();
    }

    #[test]
    fn files_that_root_copied_are_given_back_and_not_used_as_root() {
        let (root, own) = (Uid::from_raw(0), Uid::from_raw(4_000_000_001));
        let error = foreign(Path::new("/srv/krake"), root, own).to_string();
        let way_out = "sudo chown -R '4000000001' '/srv/krake'";
        assert!(error.contains(way_out), "{error}");
        assert!(!error.contains("sudo -u"), "{error}");
    }

    #[test]
    fn a_mistyped_path_is_not_made_and_a_file_is_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("typo");
        assert!(matches!(
            DataDir::open_existing(&path),
            Err(DataDirError::NotMember { .. })
        ));
        assert!(!path.exists());
        std::fs::write(&path, b"a file").unwrap();
        assert!(matches!(
            DataDir::open(&path),
            Err(DataDirError::NotDirectory { .. })
        ));
    }
}
