//! Turns a TCP connection into one of the swarm (Noise and yamux) or into a direct connection for
//! frames (TLS).
//!
//! The node that dials names the kind first, with multistream-select. Both kinds identify the peer
//! by the same key.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use futures::io::BufReader;
use futures::{AsyncRead, AsyncWrite};
use futures_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use futures_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use futures_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use futures_rustls::rustls::{
    self, CertificateError, ClientConfig, CommonState, DigitallySignedStruct, NoKeyLog,
    SignatureScheme, version,
};
use futures_rustls::{TlsAcceptor, TlsConnector};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};
use libp2p::tcp::tokio::TcpStream;
use libp2p::tls::certificate;
use libp2p::{PeerId, identity, noise, tls, yamux};
use multistream_select::{Negotiated, Version, dialer_select_proto, listener_select_proto};
use tokio::sync::mpsc;
use tracing::debug;

/// Protocol name of direct connections: TLS 1.3 with the certificates of libp2p.
const DIRECT: &str = "/krake/frames-direct/1";
/// Protocol name of connections of the swarm.
const NOISE: &str = "/noise";
/// The largest number of accepted direct connections that wait for their reader.
const ACCEPTED_MAX: usize = 64;
/// The largest number of bytes to read from the system at once. The default of the library is 4
/// KiB.
const READ_BYTES: usize = 64 * 1024;

/// The dialling side of a direct connection. The other side never sends anything back, it only
/// closes the connection.
pub(super) type Outgoing = Box<dyn Duplex>;
/// The accepting side of a direct connection.
pub(super) type Incoming = Box<dyn AsyncRead + Send + Unpin>;
/// Accepted direct connections with the id of their peer, which may not be a member.
pub(super) type Accepted = mpsc::Receiver<(PeerId, Incoming)>;
/// A connection of the swarm.
pub(super) type Swarmed = yamux::Muxer<Negotiated<noise::Output<Negotiated<TcpStream>>>>;

/// A stream for reading and writing.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// Sets up connections of the swarm, and passes accepted direct connections on.
#[derive(Clone)]
pub(super) struct Upgrade {
    noise: noise::Config,
    tls: TlsAcceptor,
    accepted: mpsc::Sender<(PeerId, Incoming)>,
}

impl Upgrade {
    /// Prepares connections for the node with this key. Also returns the receiver of direct
    /// connections.
    ///
    /// # Errors
    /// The cryptography cannot be set up.
    pub(super) fn new(key: &identity::Keypair) -> Result<(Self, Accepted), String> {
        let noise = noise::Config::new(key).map_err(|error| error.to_string())?;
        let mut server = tls::make_server_config(key).map_err(|error| error.to_string())?;
        server.key_log = Arc::new(NoKeyLog);
        // Sessions are never resumed, so no tickets are needed.
        server.send_tls13_tickets = 0;
        let (accepted, receiver) = mpsc::channel(ACCEPTED_MAX);
        let upgrade = Self {
            noise,
            tls: TlsAcceptor::from(Arc::new(server)),
            accepted,
        };
        Ok((upgrade, receiver))
    }

    /// Sets up a connection that this node has dialled.
    pub(super) async fn outbound(self, socket: TcpStream) -> io::Result<(PeerId, Swarmed)> {
        let (name, socket) = dialer_select_proto(socket, [NOISE], Version::V1Lazy)
            .await
            .map_err(io::Error::other)?;
        let secured = self.noise.upgrade_outbound(socket, name).await;
        let (peer, socket) = secured.map_err(io::Error::other)?;
        let muxing = yamux::Config::default();
        let (name, socket) = dialer_select_proto(socket, muxing.protocol_info(), Version::V1Lazy)
            .await
            .map_err(io::Error::other)?;
        Ok((peer, muxing.upgrade_outbound(socket, name).await?))
    }

    /// Sets up a connection that another node has dialled.
    ///
    /// # Errors
    /// The handshake failed, or it is a direct connection: then the swarm has nothing more to do
    /// with it.
    pub(super) async fn inbound(self, socket: TcpStream) -> io::Result<(PeerId, Swarmed)> {
        let (name, socket) = listener_select_proto(socket, [NOISE, DIRECT])
            .await
            .map_err(io::Error::other)?;
        if name == DIRECT {
            let socket = BufReader::with_capacity(READ_BYTES, socket);
            let stream = self.tls.accept(socket).await?;
            let peer = peer(stream.get_ref().1)?;
            if self.accepted.try_send((peer, Box::new(stream))).is_err() {
                debug!(%peer, "too many direct connections at once");
            }
            return Err(io::Error::other("a direct connection for frames"));
        }
        let secured = self.noise.upgrade_inbound(socket, name).await;
        let (peer, socket) = secured.map_err(io::Error::other)?;
        let muxing = yamux::Config::default();
        let (name, socket) = listener_select_proto(socket, muxing.protocol_info())
            .await
            .map_err(io::Error::other)?;
        Ok((peer, muxing.upgrade_inbound(socket, name).await?))
    }
}

/// Sets up direct connections that this node dials.
pub(super) struct Dialler(TlsConnector);

impl Dialler {
    /// Prepares connections for the node with this key.
    ///
    /// # Errors
    /// The cryptography cannot be set up.
    pub(super) fn new(key: &identity::Keypair) -> Result<Self, String> {
        let libp2p = tls::make_client_config(key, None).map_err(|error| error.to_string())?;
        // By default the library prefers ChaCha20, which takes four times as long on CPUs with AES
        // instructions (docs/internals/adr/0015).
        let provider = CryptoProvider {
            cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..aws_lc_rs::default_provider()
        };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&version::TLS13])
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(OfLibp2p))
            .with_client_cert_resolver(libp2p.client_auth_cert_resolver);
        config.alpn_protocols = libp2p.alpn_protocols;
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }

    /// Sets up a direct connection. Returns the id of the peer as well.
    pub(super) async fn direct(&self, socket: TcpStream) -> io::Result<(PeerId, Outgoing)> {
        let (_, socket) = dialer_select_proto(socket, [DIRECT], Version::V1)
            .await
            .map_err(io::Error::other)?;
        // An IP address is not sent as a server name: the peer needs none.
        let no_name = ServerName::from(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let stream = self.0.connect(no_name, socket).await?;
        let peer = peer(stream.get_ref().1)?;
        Ok((peer, Box::new(stream)))
    }
}

fn peer(connection: &CommonState) -> io::Result<PeerId> {
    let certificates = connection.peer_certificates().unwrap_or_default();
    let [certificate] = certificates else {
        return Err(io::Error::other(
            "the peer did not send exactly one certificate",
        ));
    };
    let certificate = certificate::parse(certificate).map_err(io::Error::other)?;
    Ok(certificate.peer_id())
}

/// Checks that a certificate is one of libp2p (specs/tls/tls.md): it contains the key of the node,
/// and a signature of that key for the key of the connection. The caller compares the node with the
/// one that it dialled.
#[derive(Debug)]
struct OfLibp2p;

fn refused(_: impl std::error::Error) -> rustls::Error {
    rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}

impl ServerCertVerifier for OfLibp2p {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        certificate::parse(certificate).map_err(refused)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::PeerIncompatible(
            rustls::PeerIncompatible::Tls12NotOfferedOrEnabled,
        ))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = certificate::parse(certificate).map_err(refused)?;
        certificate
            .verify_signature(signed.scheme, message, signed.signature())
            .map_err(refused)?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        // Nodes of this program create certificates of the first kind.
        vec![
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::ED25519,
        ]
    }
}
