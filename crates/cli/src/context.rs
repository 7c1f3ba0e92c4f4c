//! Contexts: which federation `krakectl` uses when no flag names one.
//!
//! They are in one TOML file, by default `$XDG_CONFIG_HOME/krake/krakectl.toml`:
//!
//! ```toml
//! current_context = "testnet"
//!
//! [contexts.testnet]
//! servers = ["http://127.0.0.1:7443", "unix:///run/krake/api.sock"]
//! token_file = "admin.token"      # relative to this file
//! namespace = "default"
//! ```
//!
//! The file contains no secrets, only paths. `krakectl login` writes its files to `logins/` beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use krake_seal::seal::Holders;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Size limit of a context file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The contents of a context file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ContextFile {
    /// The context to use when none is given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_context: Option<String>,
    /// All contexts, by name.
    pub contexts: BTreeMap<String, Context>,
}

/// Addresses and settings for one federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// Nodes to try, in order: `https://HOST:PORT`, `http://HOST:PORT` or `unix:///PATH`.
    pub servers: Vec<String>,
    /// File with the token, relative to the context file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The namespace to use when none is given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// File with the certificates that may sign those of nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The name that certificates of nodes must have, instead of the host in their address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_server_name: Option<String>,
    /// File with the user's certificate and its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate_file: Option<PathBuf>,
    /// File with a login at an OpenID provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_file: Option<PathBuf>,
    /// The sealed namespace whose holders the servers are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

/// What a context has pinned of a sealed namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sealed {
    /// The namespace.
    pub namespace: String,
    /// The addresses of its federation. A command that would use one for the namespace uses this
    /// context.
    pub instead_of: BTreeSet<String>,
    /// Its holders.
    pub holders: Holders,
}

/// Replaces a file atomically, and creates its directory. Only the user can read it.
///
/// # Errors
/// When it cannot be written.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), ContextError> {
    let write = || {
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        std::fs::create_dir_all(directory)?;
        // A temporary file has mode 0600 from the start.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(path).map(drop).map_err(|error| error.error)
    };
    write().map_err(|source| ContextError::Write {
        path: path.to_owned(),
        source,
    })
}

/// Why a context file cannot be used.
#[derive(Debug, Error)]
pub enum ContextError {
    /// It cannot be read.
    #[error("cannot read the context file {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It is too large.
    #[error("the context file {} has more than {FILE_BYTES_MAX} bytes", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
    },
    /// It is not valid TOML, or has unknown fields.
    #[error("the context file {} is not valid", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Place and reason.
        source: Box<toml::de::Error>,
    },
    /// It cannot be written.
    #[error("cannot write the context file {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The context does not exist.
    #[error("there is no context `{name}` in {}", path.display())]
    Unknown {
        /// The requested name.
        name: String,
        /// The file.
        path: PathBuf,
        /// The existing contexts.
        known: Vec<String>,
    },
    /// There is no home directory for the default file.
    #[error("no home directory is known, so there is no default context file")]
    NoHome,
}

impl ContextFile {
    /// The default path of the context file.
    ///
    /// # Errors
    /// When there is neither `XDG_CONFIG_HOME` nor a home directory.
    pub fn default_path() -> Result<PathBuf, ContextError> {
        use etcetera::BaseStrategy;
        let base = etcetera::base_strategy::Xdg::new().map_err(|_| ContextError::NoHome)?;
        Ok(base.config_dir().join("krake").join("krakectl.toml"))
    }

    /// Reads the file. A missing file counts as an empty one.
    ///
    /// # Errors
    /// When the file exists, but cannot be read.
    pub fn load(path: &Path) -> Result<Self, ContextError> {
        let read = |source| ContextError::Read {
            path: path.to_owned(),
            source,
        };
        let size = match std::fs::metadata(path) {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            Err(error) => return Err(read(error)),
        };
        if size > FILE_BYTES_MAX {
            return Err(ContextError::TooLarge {
                path: path.to_owned(),
            });
        }
        let text = std::fs::read_to_string(path).map_err(read)?;
        toml::from_str(&text).map_err(|source| ContextError::Parse {
            path: path.to_owned(),
            source: Box::new(source),
        })
    }

    /// Replaces the file atomically; its mode is 0600.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), ContextError> {
        let write = |source| ContextError::Write {
            path: path.to_owned(),
            source,
        };
        let text = toml::to_string(self).map_err(|error| write(std::io::Error::other(error)))?;
        write_private(path, text.as_bytes())
    }

    /// The contexts of the sealed namespaces in the federation with these addresses, by namespace.
    pub fn sealed_at(&self, servers: &[String]) -> BTreeMap<&str, &Context> {
        let all = self.contexts.values().filter_map(|context| {
            let sealed = context.sealed.as_ref()?;
            let is_known =
                |one: &String| sealed.instead_of.contains(one) || context.servers.contains(one);
            (servers.iter().any(is_known)).then_some((sealed.namespace.as_str(), context))
        });
        all.collect()
    }

    /// The context `name`, or the current one; `None` if neither is set.
    ///
    /// # Errors
    /// When the file (at `path`) has no such context.
    pub fn select(
        &self,
        name: Option<&str>,
        path: &Path,
    ) -> Result<Option<(&str, &Context)>, ContextError> {
        let Some(name) = name.or(self.current_context.as_deref()) else {
            return Ok(None);
        };
        match self.contexts.get_key_value(name) {
            Some((name, context)) => Ok(Some((name, context))),
            None => Err(ContextError::Unknown {
                name: name.to_owned(),
                path: path.to_owned(),
                known: self.contexts.keys().cloned().collect(),
            }),
        }
    }
}

impl Context {
    /// The files that `krakectl login` has written for this context, relative to the context file.
    pub fn stored_by_login(&self) -> impl Iterator<Item = &PathBuf> {
        let files = [
            &self.token_file,
            &self.ca_file,
            &self.client_certificate_file,
            &self.login_file,
        ];
        files
            .into_iter()
            .flatten()
            .filter(|file| file.parent() == Some(Path::new("logins")))
    }

    /// The path of the token file; `file` is the path of the context file.
    pub fn token_path(&self, file: &Path) -> Option<PathBuf> {
        let token = self.token_file.as_ref()?;
        Some(
            file.parent()
                .map_or_else(|| token.clone(), |parent| parent.join(token)),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn example() -> ContextFile {
        ContextFile {
            current_context: Some("testnet".to_owned()),
            contexts: BTreeMap::from([(
                "testnet".to_owned(),
                Context {
                    servers: vec!["http://127.0.0.1:7443".to_owned()],
                    token_file: Some("admin.token".into()),
                    ..Context::default()
                },
            )]),
        }
    }

    #[test]
    fn what_is_saved_is_loaded_and_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deep").join("krakectl.toml");
        example().save(&path).unwrap();
        assert_eq!(ContextFile::load(&path).unwrap(), example());
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_missing_file_is_empty_and_a_broken_one_names_the_place() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("krakectl.toml");
        assert_eq!(ContextFile::load(&path).unwrap(), ContextFile::default());
        std::fs::write(&path, "curent_context = 'a'\n").unwrap();
        let error = ContextFile::load(&path).unwrap_err();
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(source.contains("curent_context"), "{source}");
    }

    #[test]
    fn a_token_file_is_relative_to_the_context_file() {
        let file = example();
        let context = &file.contexts["testnet"];
        let path = context.token_path(Path::new("/somewhere/krakectl.toml"));
        assert_eq!(path, Some("/somewhere/admin.token".into()));
    }

    #[test]
    fn an_unknown_context_lists_the_known_ones() {
        let error = example()
            .select(Some("prod"), Path::new("f.toml"))
            .unwrap_err();
        assert!(
            matches!(&error, ContextError::Unknown { known, .. } if known == &["testnet"]),
            "{error:?}"
        );
        let file = example();
        let (name, _) = file.select(None, Path::new("f.toml")).unwrap().unwrap();
        assert_eq!(name, "testnet");
    }
}
