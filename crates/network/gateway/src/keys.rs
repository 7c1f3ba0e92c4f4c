//! The gateway's key, and TLS 1.3 with raw public keys (RFC 7250) between gateways.
//!
//! A handshake only proves that the other side has the key that it shows. `links` then looks that
//! key up in the current routes, which also holds for a resumed session.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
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
        let mut provider = aws_lc_rs::default_provider();
        // AES-128 is the fastest of them on machines with AES instructions.
        provider
            .cipher_suites
            .sort_by_key(|suite| *suite != aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256);
        let secret = PrivatePkcs8KeyDer::from(pair.serialize_der());
        let secret = provider.key_provider.load_private_key(secret.into())?;
        let public = pair.public_key_der();
        let own = Arc::new(CertifiedKey::new(vec![public.clone().into()], secret));
        let proof = Arc::new(Proof(provider.signature_verification_algorithms));
        let (provider, versions) = (Arc::new(provider), [&rustls::version::TLS13]);
        let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)?
            .with_client_cert_verifier(Arc::clone(&proof) as _)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(
                Arc::clone(&own),
            )));
        let mut client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)?
            .dangerous()
            .with_custom_certificate_verifier(proof)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        client.alpn_protocols = vec![PROTOCOL.to_vec()];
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

/// Accepts every key whose holder has signed the handshake.
#[derive(Debug)]
struct Proof(WebPkiSupportedAlgorithms);

type Checked = Result<HandshakeSignatureValid, Error>;

/// The methods that the verifiers of both sides have.
macro_rules! checks_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Checked {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Checked {
            verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signed, &self.0)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Proof {
    checks_signatures!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for Proof {
    checks_signatures!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}
