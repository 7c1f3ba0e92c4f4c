//! TLS 1.3 with raw public keys (RFC 7250), between gateways and between movers.

use std::sync::Arc;

use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// Both sides of a handshake with an Ed25519 key, given in PKCS #8 and as `SubjectPublicKeyInfo`.
///
/// A handshake only proves that the other side has the key that it shows. The caller must check
/// that key, which is the first of the session's `peer_certificates`.
///
/// # Errors
/// When `secret` is not a key.
pub fn configs(
    secret: Vec<u8>,
    public: &[u8],
    protocol: &[u8],
) -> Result<(rustls::ServerConfig, rustls::ClientConfig), Error> {
    let mut provider = aws_lc_rs::default_provider();
    // AES-128 is the fastest of them on machines with AES instructions.
    provider
        .cipher_suites
        .sort_by_key(|suite| *suite != aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256);
    let secret = PrivatePkcs8KeyDer::from(secret);
    let secret = provider.key_provider.load_private_key(secret.into())?;
    let own = Arc::new(CertifiedKey::new(vec![public.to_vec().into()], secret));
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
    server.alpn_protocols = vec![protocol.to_vec()];
    client.alpn_protocols = vec![protocol.to_vec()];
    Ok((server, client))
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
