//! The files with recovery keys, for `krakectl` and `krake-node`. No other module here does IO.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use krake_model::NodeId;

use crate::signed::Signer;
use crate::token;

/// The name that stands for standard input or output.
pub const STREAM: &str = "-";
/// What an administrator has to do while a federation has no recovery key.
pub const NONE: &str = "no recovery key was created, because it could not be stored safely here. Secrets are not encrypted until you run `krakectl recovery-key create FILE`";
/// The most bytes that are searched for a key. The name of a device must not fill the memory.
const READ_BYTES_MAX: u64 = 1 << 20;
/// The digits of a key's id in the name of its file.
const NAME_DIGITS: usize = 8;

/// Writes a key durably. A file that exists may have the only copy of another one.
///
/// # Errors
/// When the file exists, or cannot be written.
pub fn write(path: &Path, seed: &[u8; 32]) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = writeln!(file, "{}", token::recovery_text(seed)).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = std::fs::remove_file(path);
    }
    written?;
    // Some directories can be written but not opened, and some file systems cannot sync them.
    let _ = File::open(directory_of(path)?).and_then(|directory| directory.sync_all());
    Ok(())
}

/// Reads the seed of the key in a file, or in standard input for [`STREAM`].
///
/// # Errors
/// When it cannot be read, or has no key.
pub fn read(path: &Path) -> io::Result<[u8; 32]> {
    let mut bytes = Vec::new();
    match path == Path::new(STREAM) {
        true => io::stdin().take(READ_BYTES_MAX).read_to_end(&mut bytes)?,
        false => (File::open(path)?.take(READ_BYTES_MAX)).read_to_end(&mut bytes)?,
    };
    let why = "it has no whole recovery key, which begins with `krake-recovery-`";
    token::recovery_seed(&bytes).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, why))
}

fn directory_of(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    path.parent().unwrap_or(&path).canonicalize()
}

/// Whether a file would be in the data directory of a node, or in `data`, which will become one.
fn is_beside_catalog(path: &Path, data: Option<&Path>) -> io::Result<bool> {
    let data = data.and_then(|data| data.canonicalize().ok());
    let is_data = |directory: &Path| {
        let has = |name: &str| directory.join(name).exists();
        data.as_deref() == Some(directory) || has("node.key") && has("VERSION")
    };
    Ok(directory_of(path)?.ancestors().any(is_data))
}

/// Where the private half of a key is.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    Printed,
    Written(PathBuf),
    /// The file had it before, for example after an interrupted command.
    Found(PathBuf),
}

/// A recovery key for a federation, whose private half the administrator has. Only such a key may
/// enter the catalog.
#[derive(Debug)]
pub struct Delivered {
    /// Its public half.
    pub id: NodeId,
    place: Place,
}

impl Delivered {
    /// Writes a new key to a file, or prints it for [`STREAM`]. If the file has a key, this takes
    /// that one, so that a command can be repeated. `data` is the node's data directory.
    ///
    /// # Errors
    /// When the file is in a data directory, has something else, or cannot be written.
    pub fn to(path: &Path, data: Option<&Path>) -> io::Result<Self> {
        Self::deliver(path, data, &new_seed()?).map_err(|error| {
            let text = format!(
                "cannot write the recovery key to {}: {error}",
                path.display()
            );
            io::Error::new(error.kind(), text)
        })
    }

    /// Writes a new key to a new file in the current directory, or else prints it on a terminal.
    /// `None` if neither reaches a person: any other output may be a log.
    pub fn by_default(data: Option<&Path>) -> Option<Self> {
        // A pipeline deletes or publishes its directory, and its terminal is a log.
        if std::env::var_os("CI").is_some() {
            return None;
        }
        let seed = new_seed().ok()?;
        let id = Signer::new(&seed).id().to_string();
        let name = format!("krake-{}.recovery", id.get(..NAME_DIGITS)?);
        // Services and containers start in the root directory, where a file is forgotten or lost.
        let directory = std::env::current_dir().ok();
        let directory = directory.filter(|directory| directory.parent().is_some());
        let written = directory.and_then(|it| Self::deliver(&it.join(name), data, &seed).ok());
        // The terminal of a container's first process is also its log.
        let is_seen =
            io::stdin().is_terminal() && io::stdout().is_terminal() && std::process::id() != 1;
        written.or_else(|| is_seen.then(|| Self::deliver(Path::new(STREAM), data, &seed).ok())?)
    }

    /// [`Self::to`] if the user has named a file, and otherwise [`Self::by_default`].
    ///
    /// # Errors
    /// When the named file cannot be used.
    pub fn as_asked(path: Option<&Path>, data: Option<&Path>) -> io::Result<Option<Self>> {
        match path {
            Some(path) => Self::to(path, data).map(Some),
            None => Ok(Self::by_default(data)),
        }
    }

    fn deliver(path: &Path, data: Option<&Path>, seed: &[u8; 32]) -> io::Result<Self> {
        let of = |seed: &[u8; 32], place| Self {
            id: Signer::new(seed).id(),
            place,
        };
        if path == Path::new(STREAM) {
            writeln!(io::stdout(), "{}", token::recovery_text(seed))?;
            io::stdout().flush()?;
            return Ok(of(seed, Place::Printed));
        }
        if is_beside_catalog(path, data)? {
            return Err(io::Error::other(
                "in a node's data directory, it would open all Secrets on that disk",
            ));
        }
        match write(path, seed) {
            Ok(()) => Ok(of(seed, Place::Written(path.to_owned()))),
            Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_file() => {
                let found = read(path).map_err(|_| error)?;
                Ok(of(&found, Place::Found(path.to_owned())))
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the file that was written, once it is certain that no catalog has the key.
    pub fn withdraw(self) {
        if let Place::Written(path) = self.place {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl std::fmt::Display for Delivered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("recovery key: ")?;
        match &self.place {
            Place::Printed => f.write_str("printed above, and never again")?,
            Place::Written(path) => write!(f, "{}", path.display())?,
            Place::Found(path) => write!(f, "{}, which had it already", path.display())?,
        }
        f.write_str(
            "\nIt opens the Secrets in every backup. Keep it offline, and leave no copy at a site",
        )
    }
}

fn new_seed() -> io::Result<[u8; 32]> {
    let mut seed = [0; 32];
    aws_lc_rs::rand::fill(&mut seed).map_err(|_| io::Error::other("no random numbers"))?;
    Ok(seed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_repeated_command_takes_the_key_that_it_has_written() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("key");
        let first = Delivered::to(&path, None).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let second = Delivered::to(&path, None).unwrap();
        assert_eq!(second.id, first.id);
        second.withdraw();
        assert_eq!(Signer::new(&read(&path).unwrap()).id(), first.id);
        first.withdraw();
        assert!(!path.exists());
    }

    #[test]
    fn a_file_with_something_else_stays() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("notes");
        std::fs::write(&path, "notes").unwrap();
        let refused = Delivered::to(&path, None).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).unwrap(), b"notes");
    }

    #[test]
    fn no_key_is_written_to_a_data_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let (data, link) = (scratch.path().join("data"), scratch.path().join("link"));
        std::fs::create_dir_all(data.join("below")).unwrap();
        std::os::unix::fs::symlink(data.join("below"), &link).unwrap();
        assert!(Delivered::to(&link.join("key"), Some(&data)).is_err());
        for name in ["node.key", "VERSION"] {
            std::fs::write(data.join(name), "").unwrap();
        }
        assert!(Delivered::to(&link.join("key"), None).is_err());
        assert!(!link.join("key").exists());
    }
}
