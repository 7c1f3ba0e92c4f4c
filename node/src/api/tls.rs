//! The certificates of the API.
//!
//! | a client that asks | gets |
//! | --- | --- |
//! | for [`SERVER_NAME`] | the node's own certificate, whose CA is in its Node object |
//! | at a loopback address | the loopback certificate, whose CA is `ca.crt` |
//! | anything else | the operator's certificate, or else the node's own |

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use krake_access::identity::SERVER_NAME;
use krake_config::Config;
use krake_kube_api::serve::{Acceptors, Certificate};
use parking_lot::RwLock;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use tracing::{info, warn};

/// The file in the data directory with the node's CA and its key.
const AUTHORITY: &str = "api-ca.pem";
/// How often the operator's files are read. Programs that renew them replace links, or write one
/// file after the other, and tell no process.
const LOOK: Duration = Duration::from_secs(2);

/// The certificates that a node can show.
#[derive(Debug)]
pub(super) struct Certificates {
    /// The certificate (PEM) of the node's CA.
    pub(super) authority: String,
    own: Arc<CertifiedKey>,
    loopback: Arc<CertifiedKey>,
    /// The operator's certificate, or else `own`.
    public: RwLock<Arc<CertifiedKey>>,
    /// The operator's files with certificate and key.
    files: Option<(PathBuf, PathBuf)>,
    provider: Arc<CryptoProvider>,
}

/// Issues a certificate for these names. The CA is created once, so that clients go on trusting the
/// node when its addresses change.
fn issue(file: &Path, site: &str, names: Vec<String>) -> anyhow::Result<(String, String, String)> {
    let mut about = CertificateParams::default();
    about.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    about.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    about
        .distinguished_name
        .push(DnType::CommonName, format!("krake {site}"));
    if !file.exists() {
        let key = KeyPair::generate()?;
        let pem = key.serialize_pem() + &about.self_signed(&key)?.pem();
        // A temporary file can only be read by its owner.
        let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?;
        new.write_all(pem.as_bytes())?;
        new.as_file().sync_all()?;
        new.persist(file)?;
    }
    let pem = std::fs::read_to_string(file)?;
    let middle = pem
        .find("-----BEGIN CERTIFICATE-----")
        .context("it has no certificate")?;
    let (key, authority) = pem.split_at(middle);
    let (signing, own) = (KeyPair::from_pem(key)?, KeyPair::generate()?);
    let mut server = CertificateParams::new(names)?;
    server
        .distinguished_name
        .push(DnType::CommonName, SERVER_NAME);
    server.use_authority_key_identifier_extension = true;
    let server = server.signed_by(&own, &Issuer::new(about, signing))?;
    Ok((authority.to_owned(), server.pem(), own.serialize_pem()))
}

fn certified(
    chain: &[u8],
    key: &[u8],
    provider: &CryptoProvider,
) -> anyhow::Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>()?;
    anyhow::ensure!(!chain.is_empty(), "there is no certificate in PEM");
    let key = PrivateKeyDer::from_pem_slice(key).context("there is no key in PEM")?;
    let certified = CertifiedKey::from_der(chain, key, provider);
    Ok(Arc::new(certified.context(
        "the key does not belong to the certificate, or cannot be used",
    )?))
}

impl Certificates {
    pub(super) fn load(config: &Config, loopback: &Certificate) -> anyhow::Result<Arc<Self>> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let hosts = config.api_addresses().into_iter().filter_map(|address| {
            let (host, _) = address.rsplit_once(':')?;
            Some(host.trim_matches(['[', ']']).to_owned())
        });
        let file = config.node.data_dir.join(AUTHORITY);
        let names = hosts.chain([SERVER_NAME.to_owned()]).collect();
        let (authority, chain, key) = issue(&file, &config.site.name, names).with_context(|| {
            format!("{} cannot be used; if you remove it, a new one is made, and users must log in again", file.display())
        })?;
        let own = certified(chain.as_bytes(), key.as_bytes(), &provider)?;
        let certificates = Self {
            authority,
            public: RwLock::new(Arc::clone(&own)),
            own,
            loopback: loopback.key(),
            files: config
                .api
                .tls_cert_file
                .clone()
                .zip(config.api.tls_key_file.clone()),
            provider,
        };
        certificates.read_files()?;
        Ok(Arc::new(certificates))
    }

    /// Reads the operator's files. Returns whether they have another certificate than before.
    fn read_files(&self) -> anyhow::Result<bool> {
        let Some((chain, key)) = &self.files else {
            return Ok(false);
        };
        let read = || certified(&std::fs::read(chain)?, &std::fs::read(key)?, &self.provider);
        let new = read().with_context(|| {
            let (chain, key) = (chain.display(), key.display());
            format!("{chain} and {key} (api.tls_cert_file, api.tls_key_file) cannot be used")
        })?;
        let old = std::mem::replace(&mut *self.public.write(), Arc::clone(&new));
        Ok(old.cert != new.cert)
    }

    /// Follows the operator's files. Runs until the program ends.
    pub(super) async fn follow(self: Arc<Self>) {
        let mut failures = 0_u64;
        while self.files.is_some() {
            tokio::time::sleep(LOOK).await;
            let read = self.read_files();
            failures = if read.is_ok() { 0 } else { failures + 1 };
            match read {
                Ok(true) => info!("the API uses the renewed certificate"),
                // The first failure may be a renewal that is half done.
                Err(error) if failures == 2 => {
                    warn!(
                        error = format!("{error:#}"),
                        "the API keeps its certificate"
                    );
                }
                _ => {}
            }
        }
    }

    pub(super) fn acceptors(self: &Arc<Self>) -> anyhow::Result<Acceptors> {
        let acceptor = |is_loopback| {
            let choice = Choice(Arc::clone(self), is_loopback);
            let mut config =
                rustls::ServerConfig::builder_with_provider(Arc::clone(&self.provider))
                    .with_safe_default_protocol_versions()?
                    .with_client_cert_verifier(Arc::new(AnyClient(Arc::clone(&self.provider))))
                    .with_cert_resolver(Arc::new(choice));
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            anyhow::Ok(Arc::new(config).into())
        };
        Ok(Acceptors {
            loopback: acceptor(true)?,
            network: acceptor(false)?,
        })
    }
}

/// Chooses the certificate for a client, at a loopback address or at another one.
#[derive(Debug)]
struct Choice(Arc<Certificates>, bool);

impl ResolvesServerCert for Choice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let Self(certificates, is_loopback) = self;
        Some(match hello.server_name() {
            Some(SERVER_NAME) => Arc::clone(&certificates.own),
            None | Some("localhost") if *is_loopback => Arc::clone(&certificates.loopback),
            _ => Arc::clone(&certificates.public.read()),
        })
    }
}

/// Asks clients for a certificate, and checks only that they have its key. Each request checks the
/// rest: issuers come and go while a connection is open, and a refusal can then say why.
#[derive(Debug)]
struct AnyClient(Arc<CryptoProvider>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_stays_and_the_operators_files_are_read_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let renew = || {
            let (_, chain, key) =
                issue(&path("other"), "other", vec!["example.org".to_owned()]).unwrap();
            std::fs::write(path("chain"), chain).unwrap();
            key
        };
        std::fs::write(path("key"), renew()).unwrap();
        let mut config = Config::default();
        config.node.data_dir = directory.path().to_owned();
        (config.api.tls_cert_file, config.api.tls_key_file) =
            (Some(path("chain")), Some(path("key")));
        let loopback = Certificate::load_or_create(directory.path()).unwrap();
        let load = || Certificates::load(&config, &loopback).unwrap();
        let certificates = load();
        assert_eq!(certificates.authority, load().authority);
        let shown = || certificates.public.read().cert.clone();
        let first = shown();
        assert_ne!(first, certificates.own.cert);

        let key = renew();
        let half_done = certificates.read_files().unwrap_err();
        assert!(
            format!("{half_done:#}").contains("does not belong"),
            "{half_done:#}"
        );
        assert_eq!(shown(), first);
        std::fs::write(path("key"), key).unwrap();
        assert!(certificates.read_files().unwrap() && shown() != first);
    }
}
