//! How a client trusts nodes, and shows its own certificate.

use std::net::SocketAddr;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Identity, Url};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;

const NOT_PEM: &str = "the client's certificate or key is not PEM";
const VERSION_1: &str = "the client's certificate is of X.509 version 1, which nodes do not accept. Have it signed again with an extension: add `-extfile <(echo extendedKeyUsage=clientAuth)` to `openssl x509 -req`";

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
        let chain = self
            .identity
            .as_deref()
            .map(krake_tls::certificates)
            .transpose();
        let chain = chain.map_err(|_| NOT_PEM)?.unwrap_or_default();
        if chain.first().is_some_and(krake_tls::is_version_1) {
            return Err(VERSION_1.to_owned());
        }
        match (&self.authorities, &self.identity) {
            (Some(pem), identity) if !self.is_blind => {
                let mut tls =
                    krake_tls::trusting(pem).map_err(|why| format!("the CA file {why}"))?;
                if let Some(pem) = identity {
                    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| NOT_PEM)?;
                    krake_tls::identify(&mut tls, chain, key)?;
                }
                builder = builder.tls_backend_preconfigured(tls);
            }
            (_, Some(pem)) => {
                builder = builder.identity(Identity::from_pem(pem).map_err(|_| NOT_PEM)?)
            }
            _ => {}
        }
        if let Some(name) = &self.server_name {
            builder = builder.dns_resolver(Always(url.host_str().unwrap_or_default().to_owned()));
            url.set_host(Some(name))
                .map_err(|error| format!("tls_server_name: {error}"))?;
        }
        Ok(builder.tls_danger_accept_invalid_certs(self.is_blind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_of_version_1_is_refused_with_what_to_create() {
        let identity =
            Some(include_bytes!("../../../base/tls/certificates/version-1.crt").to_vec());
        let (tls, mut url) = (
            Tls {
                identity,
                ..Tls::default()
            },
            "https://node".parse().unwrap(),
        );
        assert_eq!(
            tls.apply(ClientBuilder::new(), &mut url).unwrap_err(),
            VERSION_1
        );
    }
}
