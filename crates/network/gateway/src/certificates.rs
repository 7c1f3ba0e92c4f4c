//! The certificates with which the gateway ends TLS: its operator's files, and those it has ordered.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use krake_model::Timestamp;
use krake_traffic::https::{Certificate, Validity, covering};
use krake_traffic::routes::Poll;
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::{Ticketer, default_provider, sign};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::now;

/// A certificate with its key.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) key: Arc<CertifiedKey>,
    pub(crate) validity: Validity,
    /// Its host names and wildcards.
    pub(crate) names: Vec<String>,
}

/// Certificates by a host name or a wildcard.
pub(crate) type ByName = BTreeMap<String, Held>;

fn keys_in(pem: &[u8]) -> impl Iterator<Item = Arc<dyn SigningKey>> {
    let keys = PrivateKeyDer::pem_slice_iter(pem).map_while(Result::ok);
    keys.filter_map(|key| sign::any_supported_type(&key).ok())
}

impl Held {
    /// Reads a chain with its key. Errors are the end of a sentence about the text.
    pub(crate) fn read(pem: &[u8]) -> Result<Self, String> {
        Self::new(krake_tls::certificates(pem)?, &Vec::from_iter(keys_in(pem)))
    }

    fn new(
        chain: Vec<CertificateDer<'static>>,
        keys: &[Arc<dyn SigningKey>],
    ) -> Result<Self, String> {
        let first = x509_parser::parse_x509_certificate(&chain[0]);
        let (_, first) = first.map_err(|error| format!("has a damaged certificate: {error}"))?;
        let named = first.subject_alternative_name().ok().flatten();
        let named = named.iter().flat_map(|all| &all.value.general_names);
        let names = Vec::from_iter(named.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        }));
        if names.is_empty() {
            return Err("begins with a certificate that has no host name as its subjectAltName: the server's own must come first".to_owned());
        }
        let time = |at: ASN1Time| Timestamp::from_millis(at.timestamp().saturating_mul(1000));
        let mut pairs = keys
            .iter()
            .map(|key| CertifiedKey::new(chain.clone(), Arc::clone(key)));
        let key = pairs.find(|pair| pair.keys_match().is_ok());
        Ok(Self {
            key: Arc::new(key.ok_or("has a certificate without its key: list the key's file, too, in PEM and without a password")?),
            validity: Validity {
                from: time(first.validity().not_before),
                until: time(first.validity().not_after),
            },
            names,
        })
    }

    pub(crate) fn is_valid(&self, now: Timestamp) -> bool {
        now < self.validity.until
    }
}

/// The certificates in these files, each of which has a chain, keys, or both.
fn read_all(files: &[PathBuf]) -> Result<ByName, String> {
    let (mut chains, mut keys) = (Vec::new(), Vec::new());
    let wrong =
        |file: &PathBuf, why: String| format!("`gateway.certificates`: {} {why}", file.display());
    for file in files {
        let pem =
            std::fs::read(file).map_err(|error| wrong(file, format!("cannot be read: {error}")))?;
        let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
        let before = keys.len();
        keys.extend(keys_in(pem));
        match krake_tls::certificates(pem) {
            Ok(chain) => chains.push((file, chain)),
            Err(_) if keys.len() > before => {}
            Err(why) => return Err(wrong(file, format!("{why}, and no key without a password"))),
        }
    }
    if let (Some(file), []) = (files.first(), &chains[..]) {
        return Err(wrong(
            file,
            "has only a key: list the certificate's file, too".to_owned(),
        ));
    }
    let mut all = ByName::new();
    for (file, chain) in chains {
        let held = Held::new(chain, &keys).map_err(|why| wrong(file, why))?;
        for name in &held.names {
            if all
                .get(name)
                .is_none_or(|other| other.validity.until < held.validity.until)
            {
                all.insert(name.clone(), held.clone());
            }
        }
    }
    Ok(all)
}

/// All certificates of a gateway.
#[derive(Debug, Default)]
pub(crate) struct Certificates {
    pub(crate) given: RwLock<ByName>,
    pub(crate) ordered: RwLock<ByName>,
    /// Why the files could not be read last time.
    pub(crate) problem: Mutex<Option<String>>,
}

impl Certificates {
    /// Reads the operator's files. After an error, the last certificates stay.
    pub(crate) fn reload(&self, files: &[PathBuf]) -> Result<(), String> {
        let read = read_all(files).map(|all| *self.given.write() = all);
        *self.problem.lock() = read.clone().err();
        read
    }

    /// Adds the operator's certificates to a poll.
    pub(crate) fn report(&self, poll: &mut Poll) {
        poll.https_problems.extend(self.problem.lock().clone());
        for (name, held) in self.given.read().iter() {
            let valid = held.is_valid(now());
            let certificate = Certificate {
                valid,
                since: None,
                problem: (!valid).then(|| "the one in its operator's file has expired".to_owned()),
            };
            (poll.announcement.certificates).insert(name.clone(), certificate);
            poll.validities.insert(name.clone(), held.validity);
        }
    }

    /// The certificate for a host. An expired one tells a client more than none.
    pub(crate) fn of(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let (given, ordered, now) = (self.given.read(), self.ordered.read(), now());
        let all = covering(&given, host).chain(covering(&ordered, host));
        let best = all.min_by_key(|held| !held.is_valid(now));
        best.map(|held| Arc::clone(&held.key))
    }

    /// The settings with which the gateway ends TLS.
    pub(crate) fn server(self: &Arc<Self>) -> Result<ServerConfig, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(self) as _);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = Ticketer::new()?;
        config.send_tls13_tickets = 1;
        Ok(config)
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.of(hello.server_name()?.trim_end_matches('.'))
    }
}
