//! How a client trusts nodes, and shows its own certificate.

use std::net::SocketAddr;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Certificate, ClientBuilder, Identity, Url};

/// The TLS settings of a client.
#[derive(Clone, Default)]
pub struct Tls {
    /// Certificates (PEM) that may sign those of nodes. Without any, the system's count.
    pub authorities: Option<Vec<u8>>,
    /// The name that certificates of nodes must have, instead of the host in their address.
    pub server_name: Option<String>,
    /// The client's certificate and its key (PEM).
    pub identity: Option<Vec<u8>>,
    /// Accept any certificate. Only for reading what is checked by other means.
    pub is_blind: bool,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

/// Resolves every name as this host.
struct Always(String);

impl Resolve for Always {
    fn resolve(&self, _: Name) -> Resolving {
        let host = self.0.trim_matches(['[', ']']).to_owned();
        Box::pin(async move {
            let found: Vec<SocketAddr> = tokio::net::lookup_host((host, 0)).await?.collect();
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

impl Tls {
    /// Applies the settings to the client for one node, and puts the server name into its address.
    pub(super) fn apply(
        &self,
        mut builder: ClientBuilder,
        url: &mut Url,
    ) -> Result<ClientBuilder, String> {
        if let Some(pem) = &self.authorities {
            let all = Certificate::from_pem_bundle(pem)
                .ok()
                .filter(|all| !all.is_empty());
            builder = builder.tls_certs_only(all.ok_or("the CA file has no certificate in PEM")?);
        }
        if let Some(pem) = &self.identity {
            let identity = Identity::from_pem(pem);
            builder = builder
                .identity(identity.map_err(|_| "the client's certificate or key is not PEM")?);
        }
        if let Some(name) = &self.server_name {
            builder = builder.dns_resolver(Always(url.host_str().unwrap_or_default().to_owned()));
            url.set_host(Some(name))
                .map_err(|error| format!("tls_server_name: {error}"))?;
        }
        Ok(builder.tls_danger_accept_invalid_certs(self.is_blind))
    }
}
