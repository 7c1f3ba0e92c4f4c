//! The listeners of the API: TCP addresses with TLS, and the Unix socket.

use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail};
use krake_access::identity::NodeApi;
use krake_config::Config;
use krake_kube_api::serve::{Certificate, serve_socket, serve_with};
use krake_seal::signed::{Purpose, about_api};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use super::limits::Limits;
use super::tls::Certificates;
use super::{ApiParts, Shared, Way, router};

/// The running listeners.
#[derive(Debug)]
pub struct Api {
    stop: CancellationToken,
    /// The listeners, until they have answered their last request.
    served: TaskTracker,
    /// How clients reach them.
    pub published: NodeApi,
}

impl Api {
    /// Binds the addresses and the socket, and serves. The runtime `io` reads and writes
    /// connections; the runtime in which this is called works on requests.
    ///
    /// # Errors
    /// When an address or the socket cannot be bound.
    pub async fn start(config: &Config, parts: ApiParts, io: &Handle) -> anyhow::Result<Self> {
        let (stop, served) = (CancellationToken::new(), TaskTracker::new());
        let work = Handle::current();
        let faults = config.testnet.fault_injection;
        let shared = Shared::new(parts, faults, Limits::default(), &stop);
        let certificate =
            Certificate::load_or_create(&config.node.data_dir).with_context(|| {
                format!(
                    "the API's certificate in {} cannot be used; remove tls.key and tls.crt there, and new ones are made",
                    config.node.data_dir.display()
                )
            })?;
        shared
            .has_old_certificate
            .store(!certificate.names_its_authority(), Ordering::Relaxed);
        (shared.loopback_authority).get_or_init(|| certificate.authority().to_owned());
        let certificates = Certificates::load(config, &certificate)?;
        let addresses = config.api_addresses().into_iter();
        let signer = &shared.parts.federation.seals.own.signer;
        let about = about_api(&config.site.name, &certificates.authority);
        let published = NodeApi {
            urls: addresses
                .map(|address| format!("https://{address}"))
                .collect(),
            certificate_authority: certificates.authority.clone(),
            signed_by: Some((signer.id(), signer.sign(Purpose::Api, &about))),
        };
        let tls = certificates.acceptors()?;
        tokio::spawn(certificates.follow());
        for address in &config.api.listen {
            let listener = io
                .spawn(tokio::net::TcpListener::bind(address.clone()))
                .await?
                .with_context(|| format!("cannot listen at {address} for the API (api.listen); stop what uses it, or set another address"))?;
            shared.dashboard.listens_at(listener.local_addr()?);
            let app = router(&shared, &work, Way::Tcp);
            let connections = shared.limits.tcp.clone();
            let serving = serve_with(listener, tls.clone(), app, connections, stop.clone());
            served.spawn_on(serving, io);
        }
        let path = config.socket_path();
        let listener = io
            .spawn(bind_socket(path.clone()))
            .await?
            .with_context(|| format!("cannot make the socket {} (api.socket)", path.display()))?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
            .with_context(|| format!("cannot protect the socket {}", path.display()))?;
        let app = router(&shared, &work, Way::Socket);
        let connections = shared.limits.socket.clone();
        served.spawn_on(serve_socket(listener, app, connections, stop.clone()), io);
        info!(listen = ?config.api.listen, socket = %path.display(), "the API is served");
        Ok(Self {
            stop,
            served,
            published,
        })
    }

    /// Ends watches, and accepts no more requests.
    pub fn stop(&self) {
        self.stop.cancel();
        self.served.close();
    }

    /// Waits after [`Self::stop`] until all requests are answered, but no longer than `limit`.
    pub async fn answered(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.served.wait()).await;
    }
}

/// Binds a Unix socket. It replaces the socket of a node that has crashed, and nothing else.
async fn bind_socket(path: PathBuf) -> anyhow::Result<UnixListener> {
    match std::fs::symlink_metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
        Ok(there) if !there.file_type().is_socket() => {
            bail!("something else is there: remove it, or name another place");
        }
        Ok(_) => match UnixStream::connect(&path).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                std::fs::remove_file(&path)?;
            }
            _ => bail!("another process serves there: stop it, or name another place"),
        },
    }
    Ok(UnixListener::bind(&path)?)
}
