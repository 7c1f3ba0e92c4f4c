//! The gateway's key, and TLS 1.3 with raw public keys (RFC 7250) between gateways.
//!
//! A handshake only proves that the other side has the key that it shows. `links` then looks that
//! key up in the current routes, which also holds for a resumed session.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The name and version of the protocol between gateways.
const PROTOCOL: &[u8] = b"krake-gateway/1";

/// Replaces a file that only its owner may read, so that a crash leaves the old or the new one.
pub(crate) fn write_private(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let new = file.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    let mut written = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?;
    written.write_all(bytes)?;
    written.sync_all()?;
    std::fs::rename(new, file)
}

/// A gateway's key, ready for both sides of a handshake.
pub struct Keys {
    public: Vec<u8>,
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Keys").field(&self.public()).finish()
    }
}

impl Keys {
    /// Reads the key in `directory`, or creates both.
    ///
    /// # Errors
    /// When the key cannot be read or written.
    pub fn load_or_create(directory: &Path) -> anyhow::Result<Self> {
        let file = directory.join("key.pem");
        if !file.exists() {
            let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_pem();
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory);
            created
                .and_then(|()| write_private(&file, pem.as_bytes()))
                .with_context(|| {
                    format!(
                        "cannot write {}: `node.data_dir` must be writable",
                        file.display()
                    )
                })?;
        }
        let read = || anyhow::Ok(rcgen::KeyPair::from_pem(&std::fs::read_to_string(&file)?)?);
        let pair = read().with_context(|| {
            format!(
                "cannot read the key {}: if you delete it, the gateway makes a new one",
                file.display()
            )
        })?;
        let public = rcgen::PublicKeyData::subject_public_key_info(&pair);
        let (server, client) = krake_tls::raw::configs(pair.serialize_der(), &public, PROTOCOL)?;
        Ok(Self {
            public,
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
        })
    }

    /// The public key, as the federation knows it.
    pub fn public(&self) -> String {
        hex::encode(&self.public)
    }
}

/// The public key that the other side has proven to have.
pub(crate) fn of_peer(session: &rustls::CommonState) -> Option<String> {
    Some(hex::encode(session.peer_certificates()?.first()?))
}
