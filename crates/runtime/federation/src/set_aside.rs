//! Earlier catalogs in the data directory. They may have values that a purge has to remove.

use std::io;
use std::path::{Path, PathBuf};

use krake_model::FederationId;

/// An earlier catalog that may be of this federation.
#[derive(Debug, PartialEq, Eq)]
pub struct SetAside {
    /// Its directory.
    pub path: PathBuf,
    /// Whether the node has set it aside itself, and it is certainly of this federation.
    pub is_own: bool,
}

/// Finds them. Catalogs of other federations are left out.
///
/// # Errors
/// When the data directory cannot be read.
pub fn find(data: &Path, federation: FederationId) -> io::Result<Vec<SetAside>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(data)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let (path, is_named_by_node) = match name.strip_prefix("catalog.") {
            Some(end) => (data.join(&name), end == "restoring" || is_time(end)),
            None if name.starts_with("left-") => (data.join(&name).join("catalog"), true),
            None => continue,
        };
        if !std::fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some()) {
            continue;
        }
        let owner = krake_consensus::owner_of(&path);
        if owner.is_none_or(|owner| owner.federation == federation) {
            let is_own = is_named_by_node && owner.is_some();
            found.push(SetAside { path, is_own });
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// Whether a name ends as [`crate::membership::put_catalog_aside`] makes it.
fn is_time(end: &str) -> bool {
    let shape = end.replace(|c: char| c.is_ascii_digit(), "0");
    shape == "0000-00-00T000000Z"
}

impl SetAside {
    /// Removes it durably.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        let files = std::fs::read_dir(&self.path)?.map(|entry| Ok(entry?.path()));
        let mut files = files.collect::<io::Result<Vec<PathBuf>>>()?;
        // The segments name the federation, so they go last: a crash leaves a rest that is found.
        files.sort_by_key(|file| {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("segment-") && file.extension().is_none()
        });
        files.iter().try_for_each(std::fs::remove_file)?;
        std::fs::remove_dir(&self.path)?;
        std::fs::File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use krake_consensus::Owner;

    use super::*;
    use crate::datadir::DataDir;
    use crate::membership::{catalog_path, put_catalog_aside};
    use crate::testing::node;

    #[test]
    fn only_catalogs_of_this_federation_that_the_node_has_set_aside_are_its_own() {
        let scratch = tempfile::tempdir().unwrap();
        let data = DataDir::open(&scratch.path().join("data")).unwrap();
        let [own, other] = [1, 2].map(|byte| FederationId::from_bytes([byte; 32]));
        let create = |path: PathBuf, federation| {
            let node = node(1);
            krake_consensus::create(&path, Owner { federation, node }).unwrap();
            path
        };
        create(catalog_path(&data), own);
        let rejoined = put_catalog_aside(&data).unwrap();
        create(catalog_path(&data), own);
        create(data.path().join("catalog.2020-01-01T000000Z"), other);
        let copied = create(data.path().join("catalog.old"), own);
        let left = create(data.path().join("left-1/catalog"), own);
        let all = [(rejoined, true), (copied, false), (left, true)];
        let all = all.map(|(path, is_own)| SetAside { path, is_own });
        assert_eq!(find(data.path(), own).unwrap(), all);
        all[0].remove().unwrap();
        assert_eq!(find(data.path(), own).unwrap(), all[1..]);
    }
}
