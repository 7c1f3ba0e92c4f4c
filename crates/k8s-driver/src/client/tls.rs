//! TLS as `kubectl` does it. Two kinds of certificates are common in clusters, but the TLS library
//! refuses them by itself: client certificates of X.509 version 1, which `openssl x509 -req` makes
//! by default, and the self-signed certificate of an API server that is its own CA.

use std::path::PathBuf;
use std::sync::Arc;

use hyper::rt::{Read, Write};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::Connection;
use kube::client::ConfigExt;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tower::{BoxError, Service};

use super::credentials::Identity;

/// The TLS settings for a cluster. `config` has no credentials.
pub(super) fn settings(
    config: &kube::Config,
    identity: Option<&Identity>,
) -> Result<ClientConfig, String> {
    let tls = config.rustls_client_config();
    let mut tls = tls.map_err(|error| error.to_string())?;
    let provider = Arc::clone(tls.crypto_provider());
    if let Some(own) = identity {
        let key = provider.key_provider.load_private_key(own.key.clone_key());
        let key = key.map_err(|error| format!("the client's key cannot be used: {error}"))?;
        let certified = CertifiedKey::new(own.chain.clone(), key);
        if let Err(Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) =
            certified.keys_match()
        {
            return Err("the client's key does not belong to its certificate".to_owned());
        }
        // The library would refuse a certificate of version 1, although only the server reads it.
        tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    }
    if let Some(roots) = &config.root_cert
        && !config.accept_invalid_certs
    {
        let roots: Vec<_> = roots.iter().cloned().map(CertificateDer::from).collect();
        let verifier = Verifier {
            file: config.root_cert_file.clone(),
            ..verifier(&roots, &provider)?
        };
        tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(tls)
}

/// Adds TLS to the connections of `connector`.
pub(super) fn over<C>(
    connector: C,
    tls: ClientConfig,
    server_name: Option<&str>,
) -> Result<HttpsConnector<C>, String>
where
    C: Service<http::Uri>,
    C::Response: Connection + Read + Write + Send + Unpin,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    let mut builder = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http();
    if let Some(name) = server_name {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| format!("tls-server-name `{name}` is no name"))?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    Ok(builder.enable_http1().wrap_connector(connector))
}

pub(super) fn verifier(
    roots: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Verifier, String> {
    let mut store = RootCertStore::empty();
    for root in roots {
        let added = store.add(root.clone());
        added.map_err(|error| format!("the cluster's CA cannot be used: {error}"))?;
    }
    let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(store), Arc::clone(provider));
    let usual = usual.build().map_err(|error| error.to_string())?;
    let roots = roots.to_vec();
    Ok(Verifier {
        usual,
        roots,
        file: None,
        provider: Arc::clone(provider),
    })
}

/// Accepts a server's certificate if it is itself one of the configured CAs.
#[derive(Debug)]
pub(super) struct Verifier {
    usual: Arc<WebPkiServerVerifier>,
    roots: Vec<CertificateDer<'static>>,
    /// The file with the CAs in a pod, which Kubernetes replaces when they change.
    file: Option<PathBuf>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// A verifier with the CAs that the file has now. `None` if there is no file that can be used.
    fn current(&self) -> Option<Self> {
        let roots = CertificateDer::pem_file_iter(self.file.as_ref()?).ok()?;
        verifier(&roots.collect::<Result<Vec<_>, _>>().ok()?, &self.provider).ok()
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
