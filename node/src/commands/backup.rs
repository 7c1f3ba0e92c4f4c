//! `krake-node backup`: saves the catalog in a file.

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use krake_config::Config;
use krake_consensus::Backup;
use krake_model::{Genesis, GroupId, Timestamp};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_federation::datadir::{DataDir, DataDirError};
use krake_node_federation::membership;
use serde_json::Value;

use crate::api::backup::PATH;

/// A node that sends nothing for this long has broken off the backup.
const STALL: Duration = Duration::from_secs(60);
/// The names of the backups that [`save_and_prune`] writes and deletes. They sort by time.
const DATED: &str = "%Y-%m-%dT%H%M%SZ.backup";

/// What a backup holds.
#[derive(Debug)]
pub struct Summary {
    /// Its file.
    pub path: PathBuf,
    /// The federation's name.
    pub federation: String,
    /// The number of groups.
    pub groups: usize,
    /// The number of records in them.
    pub records: usize,
    /// The size of the file in bytes.
    pub bytes: usize,
    /// The time of the newest write in it.
    pub newest: Timestamp,
    /// Groups that are missing, because the node had no replica of them yet.
    pub missing: Vec<GroupId>,
    /// Why the time of the backup could not be stored for the node's metrics.
    pub unnoted: Option<std::io::Error>,
}

/// The file name that stands for standard output, or standard input.
pub const STREAM: &str = "-";

/// Writes a backup of the node's catalog into a new file, or to standard output for [`STREAM`].
///
/// A running node sends the backup. Otherwise its files are read.
///
/// # Errors
/// When the file exists, the node has no majority, or its files are damaged.
pub async fn save(config: &Config, path: &Path) -> anyhow::Result<Summary> {
    let streams = path == Path::new(STREAM);
    if streams && std::io::stdout().is_terminal() {
        bail!("a backup is nothing for a terminal: name a file, or pipe it to a command");
    }
    if !streams && path.exists() {
        bail!("{} is there already; give another name", path.display());
    }
    let opened = DataDir::open_existing(&config.node.data_dir);
    let is_running = matches!(opened, Err(DataDirError::Locked { .. }));
    let bytes = match opened {
        Err(DataDirError::Locked { .. }) => download(config).await?,
        Err(error) => return Err(error.into()),
        Ok(data) => {
            let (_, genesis) = data.require_membership()?;
            let owner = membership::owner_of(&genesis, data.identity(rand::random)?.node())?;
            let catalog = membership::catalog_path(&data);
            Backup::of_files(&catalog, owner, now())?.write()?.into()
        }
    };
    // Checked before it is written, so that a damaged backup is noticed now.
    let backup = Backup::read(&bytes)?;
    let mut summary = summary(&backup, path, bytes.len())?;
    let written = if streams {
        let mut output = std::io::stdout().lock();
        output.write_all(&bytes).and_then(|()| output.flush())
    } else {
        write_new(path, &bytes)
    };
    written.with_context(|| format!("cannot write {}", path.display()))?;
    // The files of a stopped node may be old, so a backup of them must not silence the alert.
    if is_running {
        summary.unnoted = DataDir::note_backup(&config.node.data_dir, now()).err();
    }
    Ok(summary)
}

/// Like [`save`], into a file of `directory` that is named after the time. Then deletes the oldest
/// files with such names, until `keep` are left.
///
/// # Errors
/// Those of [`save`], after which nothing is deleted, and when a file cannot be deleted.
pub async fn save_and_prune(
    config: &Config,
    directory: &Path,
    keep: NonZeroUsize,
) -> anyhow::Result<Summary> {
    if !directory.is_dir() {
        bail!(
            "{} is not a directory, which --keep needs",
            directory.display()
        );
    }
    let name = jiff::Timestamp::now().strftime(DATED).to_string();
    let summary = save(config, &directory.join(name)).await?;
    // A backup that lacks groups does not replace an older one.
    if summary.missing.is_empty() {
        prune(directory, &summary.path, keep).with_context(|| {
            let (new, directory) = (summary.path.display(), directory.display());
            format!("{new} is written, but the old backups in {directory} cannot be deleted")
        })?;
    }
    Ok(summary)
}

fn prune(directory: &Path, new: &Path, keep: NonZeroUsize) -> std::io::Result<()> {
    let mut others = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let time = jiff::civil::DateTime::strptime(DATED, entry.file_name().as_encoded_bytes());
        // The new backup stays even if the clock was set back.
        if time.is_ok() && entry.path() != new {
            others.push(entry.path());
        }
    }
    others.sort();
    let mut old = others.iter().rev().skip(keep.get() - 1);
    old.try_for_each(std::fs::remove_file)
}

pub(super) fn read_whole(path: &Path) -> std::io::Result<Vec<u8>> {
    if path != Path::new(STREAM) {
        return std::fs::read(path);
    }
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Writes a new file that only its owner may read. It appears complete and synced, or not at all.
fn write_new(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    let parent = parent.unwrap_or_else(|| Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(parent)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    std::fs::File::open(parent)?.sync_all()
}

async fn download(config: &Config) -> anyhow::Result<Bytes> {
    let socket = config.socket_path();
    let http = super::socket_client(config).read_timeout(STALL).build()?;
    let response = http
        .get(format!("http://node{PATH}"))
        .send()
        .await
        .with_context(|| {
            format!(
                "the node does not answer at {}; wait until it is ready, or stop it: then its files are read",
                socket.display()
            )
        })?;
    let status = response.status();
    if !status.is_success() {
        let body: Value = response.json().await.unwrap_or_default();
        let detail = super::reason(&body);
        bail!(
            "{detail} [{}]. To save what this node has, stop it and run this again",
            status.as_u16()
        );
    }
    response
        .bytes()
        .await
        .context("the node broke off the backup")
}

pub(super) fn record<T: serde::de::DeserializeOwned>(
    backup: &Backup,
    key: &str,
) -> anyhow::Result<T> {
    let entry = backup
        .get(GroupId::META, key)
        .with_context(|| format!("the backup has no record `{key}`"))?;
    Ok(records::read(key, &entry.value)?)
}

pub(super) fn genesis_of(backup: &Backup) -> anyhow::Result<Genesis> {
    let text: String = record(backup, records::GENESIS)?;
    let bytes = hex::decode(text).context("the backup's genesis record is damaged")?;
    let genesis = Genesis::decode(&bytes)?;
    if genesis.federation_id()? != backup.federation {
        bail!("the backup's genesis record is of another federation than the backup");
    }
    Ok(genesis)
}

pub(super) fn summary(backup: &Backup, path: &Path, bytes: usize) -> anyhow::Result<Summary> {
    let genesis = genesis_of(backup)?;
    let all = Catalog::all_groups(genesis.shard_count);
    let lacks = |group: &GroupId| !backup.groups().any(|known| known == *group);
    Ok(Summary {
        path: path.to_owned(),
        federation: genesis.name,
        groups: backup.groups().count(),
        records: backup.len(),
        bytes,
        newest: backup.revision().timestamp(),
        missing: all.into_iter().filter(lacks).collect(),
        unnoted: None,
    })
}

#[cfg(test)]
mod tests {
    use krake_fixtures::found;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn only_the_oldest_dated_backups_are_deleted_and_never_the_new_one() {
        let directory = tempfile::tempdir().unwrap();
        let dated = |day: u8| format!("2020-01-{day:02}T021700Z.backup");
        let own = ["2020-01-01", "2020-01-01T021700Z.backup.gz", "first"].map(str::to_owned);
        for name in [2, 9, 10, 11].map(dated).iter().chain(&own) {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        let (new, keep) = (directory.path().join(dated(2)), 3.try_into().unwrap());
        prune(directory.path(), &new, keep).unwrap();
        let mut left = [[2, 10, 11].map(dated), own].concat();
        left.sort();
        assert_eq!(names(directory.path()), left);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_failed_backup_deletes_nothing_and_one_of_a_stopped_node_is_not_noted() {
        let [data, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let old = "2020-01-01T021700Z.backup";
        std::fs::write(backups.path().join(old), "").unwrap();
        let mut config = Config::default();
        config.node.data_dir = data.path().join("data");
        let take = || save_and_prune(&config, backups.path(), NonZeroUsize::MIN);
        take().await.unwrap_err();
        assert_eq!(names(backups.path()), [old]);

        found(&config.node.data_dir).await;
        let saved = take().await.unwrap();
        assert_eq!(std::fs::read(saved.path).unwrap().len(), saved.bytes);
        assert_eq!(DataDir::last_backup(&config.node.data_dir).unwrap(), None);
    }
}
