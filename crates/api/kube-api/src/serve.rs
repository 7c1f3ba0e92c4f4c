//! Serves a router on one address: over TLS, and for clients on the same machine also without.
//!
//! client-go only sends credentials over TLS (`rest.IsConfigTransportTLS`), so kubectl needs it
//! even on loopback. Scripts and curl prefer plain HTTP there. The first byte of a connection tells
//! them apart: a TLS handshake begins with 0x16 (RFC 8446 §5.1), and no HTTP request does.

mod places;
mod server;
mod websocket;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use axum::{Extension, Router, middleware};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

pub use self::places::ConnectionLimit;
use self::places::Spoken;
use self::server::{HEAD_TIME, Server, WRITE_TIME, refuse};
use crate::error::ApiError;

/// A request extension that is cancelled when the server stops. Answers without an end of their
/// own, such as watches, then end.
#[derive(Debug, Clone, Default)]
pub struct Stopping(pub CancellationToken);

/// The other end of a connection. Each request has it as an extension, in an [`Arc`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// The address of a client over TCP.
    pub address: Option<SocketAddr>,
    /// The user id of a client at a Unix socket.
    pub uid: Option<u32>,
    /// The certificates that the client has shown, its own first. It has proved that it has the key
    /// of that one. Nothing else about them has been checked.
    pub certificates: Vec<CertificateDer<'static>>,
}

impl Peer {
    /// The address by which limits count a client of another machine. One machine has all IPv6
    /// addresses of its network, so they count together.
    pub fn remote(&self) -> Option<IpAddr> {
        match self.address?.ip().to_canonical() {
            own if own.is_loopback() => None,
            IpAddr::V6(address) => Some(IpAddr::V6((address.to_bits() >> 64 << 64).into())),
            address => Some(address),
        }
    }
}

/// The TLS settings of a server.
#[derive(Clone)]
pub struct Acceptors {
    /// For connections to a loopback address.
    pub loopback: TlsAcceptor,
    /// For all others.
    pub network: TlsAcceptor,
}

impl std::fmt::Debug for Acceptors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptors").finish_non_exhaustive()
    }
}

/// The object identifier 2.5.29.35 in DER.
const AUTHORITY_KEY_IDENTIFIER: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x23];
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// A server certificate for loopback. Its CA has signed no other certificate.
#[derive(Clone)]
pub struct Certificate {
    acceptor: TlsAcceptor,
    key: Arc<CertifiedKey>,
    authority: String,
    names_authority: bool,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

fn issue() -> Result<(String, String, String), rcgen::Error> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    authority
        .distinguished_name
        .push(DnType::CommonName, "krake loopback CA");
    // The CA's key is dropped at the end of this function, so no second certificate can be issued.
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let names = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut server = CertificateParams::new(names.to_vec())?;
    server
        .distinguished_name
        .push(DnType::CommonName, "krake loopback");
    // RFC 5280 demands it, and some clients check that.
    server.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let server = server.signed_by(&key, &authority)?;
    Ok((authority.pem(), server.pem(), key.serialize_pem()))
}

fn write(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    io::Write::write_all(&mut file, text.as_bytes())?;
    file.sync_all()
}

impl Certificate {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` from `directory`, or creates them.
    ///
    /// # Errors
    /// When the files cannot be read, written or used.
    pub fn load_or_create(directory: &Path) -> io::Result<Self> {
        let paths = ["ca.crt", "tls.crt", "tls.key"].map(|name| directory.join(name));
        let [authority_path, certificate_path, key_path] = &paths;
        // The key is written last. If it exists, all files are complete.
        if !key_path.exists() {
            let (authority, certificate, key) = issue().map_err(other)?;
            write(authority_path, 0o644, &authority)?;
            write(certificate_path, 0o644, &certificate)?;
            let unfinished = directory.join("tls.key.new");
            write(&unfinished, 0o600, &key)?;
            std::fs::rename(&unfinished, key_path)?;
        }
        let authority = std::fs::read_to_string(authority_path)?;
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_file_iter(certificate_path)
            .and_then(Iterator::collect)
            .map_err(other)?;
        let names_authority = chain.first().is_some_and(|one| {
            one.windows(AUTHORITY_KEY_IDENTIFIER.len())
                .any(|bytes| bytes == AUTHORITY_KEY_IDENTIFIER)
        });
        let key = PrivateKeyDer::from_pem_file(key_path).map_err(other)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = Arc::new(CertifiedKey::from_der(chain, key, &provider).map_err(other)?);
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(other)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&key))));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            key,
            authority,
            names_authority,
        })
    }

    /// Whether the server's certificate has an Authority Key Identifier. Those that earlier
    /// versions made have none, and some clients refuse them.
    pub const fn names_its_authority(&self) -> bool {
        self.names_authority
    }

    /// The certificate with its key, for servers with other TLS settings.
    pub fn key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.key)
    }

    /// The CA's certificate in PEM, for kubeconfigs.
    pub fn authority(&self) -> &str {
        &self.authority
    }
}

async fn open(
    stream: TcpStream,
    tls: Acceptors,
    spoken: Spoken,
) -> io::Result<(Either<TcpStream, TlsStream<TcpStream>>, Peer)> {
    stream.set_nodelay(true)?;
    let mut peer = Peer {
        address: Some(stream.peer_addr()?),
        ..Peer::default()
    };
    let is_loopback = stream.local_addr()?.ip().to_canonical().is_loopback();
    let mut first = [0];
    let is_tls = stream.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE;
    spoken.set();
    if is_tls {
        let acceptor = if is_loopback {
            tls.loopback
        } else {
            tls.network
        };
        let stream = acceptor.accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates();
        peer.certificates = shown.unwrap_or_default().to_vec();
        Ok((Either::Right(stream), peer))
    } else if is_loopback {
        Ok((Either::Left(stream), peer))
    } else {
        let text = "this address needs TLS: write https:// instead of http://";
        refuse(stream, &ApiError::bad_request(text)).await?;
        Err(io::Error::other("a client of another machine used no TLS"))
    }
}

/// Serves `router` on `listener`, over TLS and on loopback also over plain HTTP. Returns when `stop`
/// is cancelled and all clients are gone.
pub async fn serve(
    listener: TcpListener,
    certificate: &Certificate,
    router: Router,
    limit: ConnectionLimit,
    stop: CancellationToken,
) {
    let tls = Acceptors {
        loopback: certificate.acceptor.clone(),
        network: certificate.acceptor.clone(),
    };
    serve_with(listener, tls, router, limit, stop).await;
}

/// Like [`serve`], with other TLS settings.
pub async fn serve_with(
    listener: TcpListener,
    tls: Acceptors,
    router: Router,
    limit: ConnectionLimit,
    stop: CancellationToken,
) {
    let open = move |stream, spoken| open(stream, tls.clone(), spoken);
    server(router, limit, stop).run(listener, open).await;
}

/// Like [`serve`], on a Unix socket and without TLS.
pub async fn serve_socket(
    listener: UnixListener,
    router: Router,
    limit: ConnectionLimit,
    stop: CancellationToken,
) {
    let open = |stream: UnixStream, _| {
        let peer = Peer {
            uid: stream.peer_cred().ok().map(|peer| peer.uid()),
            ..Peer::default()
        };
        std::future::ready(Ok((stream, peer)))
    };
    server(router, limit, stop).run(listener, open).await;
}

fn server(router: Router, limit: ConnectionLimit, stop: CancellationToken) -> Server {
    Server {
        router: router
            .layer(middleware::from_fn(websocket::offer))
            .layer(Extension(Stopping(stop.clone()))),
        limit,
        head_time: HEAD_TIME,
        write_time: WRITE_TIME,
        stop,
    }
}
