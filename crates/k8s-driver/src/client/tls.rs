//! TLS to a cluster, with the certificates that `kubectl` takes.

use std::sync::Arc;

use hyper::rt::{Read, Write};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::Connection;
use krake_tls::Verifier;
use kube::client::ConfigExt;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tower::{BoxError, Service};

use super::credentials::Identity;

/// The TLS settings for a cluster. `config` has no credentials.
pub(super) fn settings(
    config: &kube::Config,
    identity: Option<&Identity>,
) -> Result<ClientConfig, String> {
    let tls = config.rustls_client_config();
    let mut tls = tls.map_err(|error| error.to_string())?;
    if let Some(own) = identity {
        krake_tls::identify(&mut tls, own.chain.clone(), own.key.clone_key())?;
    }
    if let Some(roots) = &config.root_cert
        && !config.accept_invalid_certs
    {
        let roots: Vec<_> = roots.iter().cloned().map(CertificateDer::from).collect();
        let verifier = Verifier::new(&roots).map_err(|why| format!("the cluster's CA {why}"))?;
        let verifier = verifier.following(config.root_cert_file.clone());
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
