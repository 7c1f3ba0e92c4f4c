//! The files of a sealed namespace: `seals/NAMESPACE/seal.json`, and `apps/NAME.json` beside it.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use krake_seal::custody::Custody;
use krake_seal::seal::Revoked;
use krake_seal::signed::Signed;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const SEAL: &str = "seal.json";
const APPS: &str = "apps";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SealFile {
    pub(super) seal: Signed,
    /// The hashes of revoked tokens, with their ends. A stored seal may lack them.
    pub(super) revoked: Revoked,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AppFile {
    pub(super) whole: Option<Signed>,
    pub(super) custody: Custody,
}

pub(super) fn unusable(path: &Path) -> String {
    format!(
        "{} cannot be read: put it back from a backup, or see docs/trust.md#when-a-holder-loses-its-files",
        path.display()
    )
}

fn entries(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let all = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        all => all.and_then(|all| all.map(|one| Ok(one?.path())).collect()),
    };
    all.with_context(|| unusable(directory))
}

fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
    read().with_context(|| unusable(path))
}

/// The directories of all namespaces. One that a crash has left without any file does not count.
pub(super) fn namespaces(seals: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut all = entries(seals)?;
    all.retain(|place| place.join(SEAL).exists() || place.join(APPS).exists());
    Ok(all)
}

pub(super) fn read_all(place: &Path) -> anyhow::Result<(SealFile, Vec<(String, AppFile)>)> {
    let mut apps = Vec::new();
    for path in entries(&place.join(APPS))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(name) = name.strip_suffix(".json") {
            apps.push((name.to_owned(), read(&path)?));
        }
    }
    Ok((read(&place.join(SEAL))?, apps))
}

/// Writes a file completely or not at all, and makes it durable. Only its owner can read it.
async fn write(directory: PathBuf, name: String, value: &impl Serialize) -> anyhow::Result<()> {
    let (bytes, path) = (serde_json::to_vec(value)?, directory.join(name));
    let failed = format!("cannot write {}", path.display());
    let write = move || {
        let is_new = !directory.exists();
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&directory)?;
        let mut file = tempfile::NamedTempFile::new_in(&directory)?;
        file.write_all(&bytes)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        let mut changed = directory.ancestors().take(if is_new { 3 } else { 1 });
        changed.try_for_each(|one| std::fs::File::open(one)?.sync_all())
    };
    tokio::task::spawn_blocking(write).await?.context(failed)
}

pub(super) async fn write_seal(place: &Path, file: &SealFile) -> anyhow::Result<()> {
    write(place.to_owned(), SEAL.to_owned(), file).await
}

pub(super) async fn write_app(place: &Path, name: &str, file: &AppFile) -> anyhow::Result<()> {
    anyhow::ensure!(krake_model::ids::is_dns_label(name), "{name:?} is no name");
    write(place.join(APPS), format!("{name}.json"), file).await
}
