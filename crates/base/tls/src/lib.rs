//! TLS for clients, as `curl` and `kubectl` do it. Two kinds of certificates are common, but the
//! TLS library refuses them by itself: client certificates of X.509 version 1, which `openssl x509
//! -req` makes by default, and the self-signed certificate of a server that is its own CA.

pub mod raw;

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Reads certificates in PEM.
///
/// # Errors
/// Why there are none, as the end of a sentence about the text.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(all) if all.is_empty() => Err("has no certificate in PEM".to_owned()),
        all => all.map_err(|error| format!("is not PEM: {error}")),
    }
}

/// The settings of a client that trusts only these certificates (PEM).
///
/// # Errors
/// Why they cannot be used, as the end of a sentence about them.
pub fn trusting(pem: &[u8]) -> Result<ClientConfig, String> {
    let verifier = Arc::new(Verifier::new(&certificates(pem)?)?);
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// Makes a client show this certificate.
///
/// # Errors
/// When the key cannot be used, or belongs to another certificate.
pub fn identify(
    tls: &mut ClientConfig,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<(), String> {
    let key = tls.crypto_provider().key_provider.load_private_key(key);
    let key = key.map_err(|error| format!("the client's key cannot be used: {error}"))?;
    let certified = CertifiedKey::new(chain, key);
    if let Err(Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) =
        certified.keys_match()
    {
        return Err("the client's key does not belong to its certificate".to_owned());
    }
    // The library would refuse a certificate of version 1, although only the server reads it.
    tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    Ok(())
}

/// Whether a certificate is of X.509 version 1, which servers with this TLS library refuse.
pub fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.is_err_and(|error| format!("{error:?}").contains("UnsupportedCertVersion"))
}

/// Also accepts a server's certificate if it is itself one of the configured CAs.
#[derive(Debug)]
pub struct Verifier {
    usual: Arc<WebPkiServerVerifier>,
    roots: Vec<CertificateDer<'static>>,
    file: Option<PathBuf>,
}

impl Verifier {
    /// A verifier with these CAs.
    ///
    /// # Errors
    /// Why they cannot be used, as the end of a sentence about them.
    pub fn new(roots: &[CertificateDer<'static>]) -> Result<Self, String> {
        let mut store = RootCertStore::empty();
        for root in roots {
            store
                .add(root.clone())
                .map_err(|error| format!("cannot be used: {error}"))?;
        }
        let usual = WebPkiServerVerifier::builder_with_provider(
            Arc::new(store),
            Arc::new(default_provider()),
        );
        let usual = usual
            .build()
            .map_err(|error| format!("cannot be used: {error}"))?;
        Ok(Self {
            usual,
            roots: roots.to_vec(),
            file: None,
        })
    }

    /// Prefers the CAs that this file has at each connection. Kubernetes replaces that of a pod.
    #[must_use]
    pub fn following(self, file: Option<PathBuf>) -> Self {
        Self { file, ..self }
    }

    /// A verifier with the CAs that the file has now. `None` if there is no file that can be used.
    fn current(&self) -> Option<Self> {
        Self::new(&certificates(&std::fs::read(self.file.as_ref()?).ok()?).ok()?).ok()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let current = self.current();
        let Self { usual, roots, .. } = current.as_ref().unwrap_or(self);
        let usual =
            usual.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        match usual {
            // The library has checked by then that the certificate is valid at this time.
            Err(error) if is_ca(&error) && roots.iter().any(|root| root == end_entity) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
            }
            usual => usual,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}

/// Whether a certificate was refused only because it is that of a CA. The error's type belongs to a
/// library that only the TLS library uses.
fn is_ca(error: &Error) -> bool {
    matches!(error, Error::InvalidCertificate(rustls::CertificateError::Other(other))
        if format!("{other:?}").contains("CaUsedAsEndEntity"))
}
