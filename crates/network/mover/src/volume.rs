//! A volume at the receiver, and the records that keep a standby's last capture safe.
//!
//! The records are a file `state` and the journal, which has a numbered file for each pass. A pass
//! may be applied twice, but not after a later one. So each file is deleted once it is applied.

use std::fs::File;
use std::io::{BufReader, BufWriter, ErrorKind, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use krake_model::Timestamp;
use rustix::fs::{self, Mode};
use serde::{Deserialize, Serialize};

use crate::apply::Applier;
use crate::change::{Change, Position};
use crate::control::Captures;
use crate::files::{self, Meta, RECORDS, Tree};
use crate::problem::permanent;
use crate::wire;

/// The version of the state and of the journal.
const VERSION: u32 = 1;
const STATE: &str = "state";
/// The largest pass of an interrupted refresh, whose data need not be sent again.
const REMAINS: &str = "remains";
/// The bytes that must stay free beyond a capture, for directories and the state.
const SPARE_ROOM: u64 = 1 << 20;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    version: u32,
    captures: Captures,
    /// Whether the journal belongs to the committed capture.
    is_applying: bool,
}

pub(crate) struct Volume {
    pub name: String,
    root: File,
    records: PathBuf,
    stored: Stored,
    has_records: bool,
    /// Whether it has files and no records.
    pub is_bare: bool,
}

/// Where the changes of one pass to one volume go.
pub(crate) enum Intake {
    Direct(Applier),
    /// With the last metadata that could be set.
    Journal(BufWriter<File>, Option<Meta>),
}

impl Volume {
    pub fn open(tree: &Tree, name: &str) -> Result<Self> {
        let records = tree.path.join(name).join(RECORDS);
        let stored: Option<Stored> = match std::fs::read(records.join(STATE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            bytes => Some(serde_json::from_slice(&bytes?)?),
        };
        ensure!(
            stored.is_none_or(|stored| stored.version == VERSION),
            "a newer version of Krake has written it; upgrade the guard's image"
        );
        let mut volume = Self {
            name: name.to_owned(),
            root: files::open_directory(&tree.directory, name.as_bytes())?,
            records,
            stored: stored.unwrap_or_default(),
            has_records: stored.is_some(),
            is_bare: false,
        };
        volume.is_bare = !volume.has_records && !volume.contents()?.is_empty();
        Ok(volume)
    }

    pub fn captures(&self) -> Captures {
        self.stored.captures
    }

    fn contents(&self) -> Result<Vec<Box<[u8]>>> {
        let mut names = files::names(&self.root)?;
        names.retain(|name| !files::is_reserved(name));
        Ok(names)
    }

    fn store(
        &mut self,
        committed: Option<Timestamp>,
        prepared: Option<Timestamp>,
        is_applying: bool,
    ) -> Result<()> {
        let stored = Stored {
            version: VERSION,
            captures: Captures {
                committed,
                prepared,
            },
            is_applying,
        };
        let new = self.records.join("state.new");
        let mut file = File::create(&new)?;
        file.write_all(&serde_json::to_vec(&stored)?)?;
        file.sync_all()?;
        std::fs::rename(new, self.records.join(STATE))?;
        self.stored = stored;
        self.sync_records()
    }

    fn sync_records(&self) -> Result<()> {
        Ok(File::open(&self.records)?.sync_all()?)
    }

    /// Changes the root durably, and keeps the time that it has from the sender.
    fn in_root(&self, change: impl FnOnce(&File) -> rustix::io::Result<()>) -> Result<()> {
        let before = Meta::of(&fs::fstat(&self.root)?);
        change(&self.root)?;
        let _ = fs::futimens(&self.root, &before.times());
        Ok(self.root.sync_all()?)
    }

    /// Makes it a standby. The records come before any file, so files without records are complete.
    pub fn keep_records(&mut self, known: Option<Timestamp>) -> Result<()> {
        if !self.has_records {
            self.in_root(|root| {
                files::remove(root, RECORDS.as_bytes())?;
                fs::mkdirat(root, RECORDS, Mode::RWXU)
            })?;
            let committed = self
                .captures()
                .committed
                .max(known)
                .filter(|_| self.is_bare);
            self.store(committed, None, false)?;
            (self.has_records, self.is_bare) = (true, false);
        }
        Ok(())
    }

    /// Leaves only the application's files.
    pub fn drop_records(&mut self) -> Result<()> {
        self.replay()?;
        if self.captures().prepared.is_some() {
            self.settle(None)?;
        }
        if self.records.exists() {
            self.in_root(|root| files::remove(root, RECORDS.as_bytes()))?;
        }
        (self.has_records, self.is_bare) = (false, !self.contents()?.is_empty());
        Ok(())
    }

    /// Makes it the target of a plain move, which has no captures.
    pub fn forget_captures(&mut self) -> Result<()> {
        if self.has_records {
            self.drop_records()?;
        }
        (self.stored, self.is_bare) = (Stored::default(), false);
        Ok(())
    }

    /// The files of the journal, in order.
    pub fn journal(&self) -> Result<Vec<PathBuf>> {
        if !self.has_records {
            return Ok(Vec::new());
        }
        let names = files::names(&File::open(&self.records)?)?;
        let passes = names
            .iter()
            .filter(|name| name.iter().all(u8::is_ascii_digit));
        Ok(passes
            .map(|name| self.records.join(&*String::from_utf8_lossy(name)))
            .collect())
    }

    /// Empties a journal that has not become a capture, and returns its remains.
    pub fn abandon_journal(&self) -> Result<Option<File>> {
        let remains = self.records.join(REMAINS);
        if self.captures().prepared.is_none() && !self.stored.is_applying {
            for pass in self.journal()? {
                if pass.metadata()?.len() > remains.metadata().map_or(0, |one| one.len()) {
                    std::fs::rename(pass, &remains)?;
                } else {
                    std::fs::remove_file(pass)?;
                }
            }
        }
        Ok(File::open(remains).ok())
    }

    pub fn drop_remains(&self) {
        let _ = std::fs::remove_file(self.records.join(REMAINS));
    }

    pub fn intake(&self) -> Result<Intake> {
        if self.captures().committed.is_none() {
            return Ok(Intake::Direct(Applier::default()));
        }
        let file = File::create_new(self.records.join(format!("{:08}", self.journal()?.len())))?;
        Ok(Intake::Journal(
            BufWriter::with_capacity(128 << 10, file),
            None,
        ))
    }

    /// Takes a change. The last one of a pass leaves the root.
    pub fn take(&self, intake: &mut Intake, change: &Change, is_last: bool) -> Result<()> {
        match intake {
            Intake::Direct(applier) => applier.apply(&self.root, change),
            Intake::Journal(file, tried) => {
                wire::write(file, change)?;
                if is_last {
                    file.flush()?;
                } else if let Some(meta) = change.meta() {
                    let meta = Meta {
                        mode: 0o700,
                        modified: (0, 0),
                        ..meta.clone()
                    };
                    if tried.as_ref() != Some(&meta) {
                        self.try_out(tried.insert(meta))?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Checks that an owner and attributes can be set. After the commit, it would be too late.
    fn try_out(&self, meta: &Meta) -> Result<()> {
        let probe = self.records.join("probe");
        std::fs::create_dir_all(&probe)?;
        let written = meta.write(&File::open(&probe)?);
        std::fs::remove_dir(probe)?;
        written
    }

    /// Promises that the journal, which is on disk, can be applied.
    pub fn prepare(&mut self, at: Timestamp, growth: u64) -> Result<()> {
        let system = fs::fstatvfs(&self.root)?;
        let free = system.f_bavail.saturating_mul(system.f_frsize);
        let needed = growth.saturating_add(SPARE_ROOM);
        if free < needed && !self.journal()?.is_empty() {
            return Err(permanent(format!(
                "a refresh needs {} MiB more, and {} MiB are free; request more storage, or lower `standby.every`",
                needed.div_ceil(1 << 20),
                free >> 20
            )));
        }
        self.store(self.captures().committed, Some(at), false)
    }

    /// Commits the prepared capture if it has this time, and otherwise takes the promise back.
    pub fn settle(&mut self, at: Option<Timestamp>) -> Result<()> {
        match self.captures().prepared {
            None => Ok(()),
            prepared if prepared == at => self.store(at, None, true),
            Some(_) => self.store(self.captures().committed, None, false),
        }
    }

    /// Brings the files to the committed capture.
    pub fn replay(&mut self) -> Result<()> {
        if !self.stored.is_applying {
            return Ok(());
        }
        for pass in self.journal()? {
            let mut changes = BufReader::with_capacity(128 << 10, File::open(&pass)?);
            let (mut position, mut applier) = (Position::default(), Applier::default());
            while let Some(change) = wire::read(&mut changes)? {
                position
                    .advance(&change)
                    .context("its journal is damaged")?;
                applier
                    .apply(&self.root, &change)
                    .with_context(|| position.shown())?;
            }
            ensure!(position.depth == 0, "its journal is incomplete");
            fs::syncfs(&self.root)?;
            std::fs::remove_file(pass)?;
            self.sync_records()?;
        }
        self.store(self.captures().committed, None, false)
    }

    pub fn can_reach(&self, at: Timestamp) -> bool {
        let Captures {
            committed,
            prepared,
        } = self.captures();
        !self.has_records || committed.is_none() || [committed, prepared].contains(&Some(at))
    }

    pub fn promote(&mut self, at: Timestamp) -> Result<()> {
        self.settle(Some(at))?;
        if self.has_records && self.captures().committed.is_none() {
            self.contents()?
                .iter()
                .try_for_each(|name| files::remove(&self.root, name))?;
            fs::syncfs(&self.root)?;
        }
        self.drop_records()?;
        self.stored.captures.committed = Some(at);
        Ok(())
    }
}
