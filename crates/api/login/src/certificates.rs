//! Checks the certificates of clients against the CAs of the federation's issuers.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_access::identity::IssuerSpec;
use krake_model::Timestamp;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;

use crate::Vouched;

/// Reads certificates in PEM.
///
/// # Errors
/// Why they cannot be used.
pub fn roots(pem: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|error| format!("is not PEM: {error}"))?;
        let added = roots.add(certificate);
        added.map_err(|error| format!("has a certificate that cannot be used: {error}"))?;
    }
    if roots.is_empty() {
        return Err(
            "has no certificate: paste one, from -----BEGIN CERTIFICATE----- on".to_owned(),
        );
    }
    Ok(roots)
}

/// Finds the issuer that has signed a client's certificate.
///
/// # Errors
/// Why the certificate is refused.
pub fn verify(
    issuers: &BTreeMap<String, IssuerSpec>,
    chain: &[CertificateDer<'static>],
) -> Result<Vouched, String> {
    let (own, above) = chain.split_first().ok_or("there is no certificate")?;
    let mut why = "no issuer of the federation has signed it".to_owned();
    for (issuer, spec) in issuers {
        let Some(Ok(roots)) = spec.client_certificate_authority.as_deref().map(roots) else {
            continue;
        };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = verifier.build().map_err(|error| error.to_string())?;
        match verifier.verify_client_cert(own, above, UnixTime::now()) {
            Ok(_) => {}
            Err(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
                continue;
            }
            Err(error) => {
                why = error.to_string();
                continue;
            }
        }
        let (_, own) =
            x509_parser::parse_x509_certificate(own).map_err(|error| error.to_string())?;
        let subject = own.subject();
        let name = subject
            .iter_common_name()
            .find_map(|name| name.as_str().ok());
        let groups = subject
            .iter_organization()
            .filter_map(|name| name.as_str().ok());
        return Ok(Vouched {
            principal: spec.principal(issuer, name.unwrap_or_default(), groups)?,
            issuer: issuer.clone(),
            until: Timestamp::from_millis(
                own.validity().not_after.timestamp().saturating_mul(1000),
            ),
        });
    }
    Err(format!("the client's certificate is refused: {why}"))
}
