//! Connections that lead only to the holders of a sealed namespace, and the context that keeps
//! them. Any node may say how to reach a holder, because each has signed its own CA.

use krake_access::identity::{Entrance, NodeApi};
use krake_model::NodeId;
use krake_seal::seal::{PATH, Seal};
use krake_seal::signed::{Purpose, about_api};

use super::args::Global;
use super::login::{addresses, authorities, entrance, store, trusting, untrusted};
use super::report::Outcome;
use super::session;
use crate::client::{Client, Request, encode};
use crate::context::{Context, ContextFile, Sealed};

/// The node that has signed the CA of a site.
pub fn signer((site, api): &(String, NodeApi)) -> Option<NodeId> {
    let (node, signature) = api.signed_by.as_ref()?;
    let message = about_api(site, &api.certificate_authority);
    Purpose::Api
        .verifies(node, &message, signature)
        .then_some(*node)
}

/// An entrance with only these nodes, and only addresses with TLS.
pub fn only<'a>(entrance: &Entrance, nodes: impl IntoIterator<Item = &'a NodeId>) -> Entrance {
    let (mut own, nodes) = (entrance.clone(), Vec::from_iter(nodes));
    (own.nodes).retain(|one| signer(one).is_some_and(|node| nodes.contains(&&node)));
    // No holder has signed it.
    own.loopback_authority.clear();
    for (_, api) in &mut own.nodes {
        api.urls.retain(|url| url.starts_with("https://"));
    }
    own
}

/// The path of a namespace's seal.
pub fn path_of(namespace: &str) -> String {
    format!("{PATH}/{}", encode(namespace))
}

/// Reads the seal of a namespace.
///
/// # Errors
/// When it is not sealed, or the answer is no valid seal of it.
pub async fn seal_at(client: &Client, namespace: &str) -> Outcome<Seal> {
    let signed = client
        .send(&Request::get(path_of(namespace)))
        .await?
        .json()?;
    let seal = Seal::read(signed).filter(|seal| seal.namespace() == namespace);
    let address = client.current_address();
    Ok(seal.ok_or_else(|| untrusted(format!("{address} has no valid seal of {namespace}")))?)
}

/// A user's way into a sealed namespace.
#[derive(Debug)]
pub struct Door<'a> {
    /// The flags of the command.
    pub global: &'a Global,
    /// The namespace.
    pub namespace: &'a str,
    /// The user's token.
    pub token: String,
    /// The nodes of the federation, as any of them has told.
    pub entrance: Entrance,
    /// The addresses at which the user reaches the federation. Never empty.
    pub known: Vec<String>,
}

impl Door<'_> {
    fn servers(&self, holders: &Entrance) -> Vec<String> {
        let (url, first) = (&self.known[0], self.entrance.nodes.first());
        let mut all = addresses(holders, url);
        // A holder may have another address for this user than for the federation.
        if url.starts_with("https://") && first == holders.nodes.first() && !all.contains(url) {
            all.insert(0, url.clone());
        }
        all
    }

    /// A client that talks only to these nodes.
    ///
    /// # Errors
    /// When the federation has none of them.
    pub fn client<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Outcome<Client> {
        let holders = only(&self.entrance, nodes);
        let servers = self.servers(&holders);
        if servers.is_empty() {
            let text = format!(
                "no holder of {} has an address for this machine",
                self.namespace
            );
            let help = "check the node ids, and `api.listen` and `api.advertise` at the holders";
            return Err(untrusted(text).help(help).into());
        }
        let tls = trusting(&authorities(&holders));
        let client = Client::with_tls(servers, Some(self.token.clone()), &tls)?;
        Ok(client.with_timeout(self.global.request_timeout))
    }

    /// Stores the context for the holders of a seal, and returns its name.
    ///
    /// # Errors
    /// When the files cannot be written.
    pub fn remember(&self, seal: &Seal, is_current: bool) -> Outcome<String> {
        let holders = only(&self.entrance, seal.holders().values());
        let path = session::config_path(self.global)?;
        let mut file = ContextFile::load(&path)?;
        let name = format!("sealed-{}@{}", self.namespace, self.entrance.federation);
        let mut instead_of = [
            addresses(&self.entrance, &self.known[0]),
            self.known.clone(),
        ]
        .concat();
        let before = file.contexts.remove(&name).and_then(|before| before.sealed);
        instead_of.extend(before.into_iter().flat_map(|before| before.instead_of));
        let context = Context {
            servers: self.servers(&holders),
            namespace: Some(self.namespace.to_owned()),
            token_file: store((&path, &name), "token", self.token.as_bytes())?,
            ca_file: store((&path, &name), "ca.crt", authorities(&holders).as_bytes())?,
            tls_server_name: trusting("").server_name,
            sealed: Some(Sealed {
                namespace: self.namespace.to_owned(),
                holders: seal.holders().clone(),
                instead_of: instead_of.into_iter().collect(),
            }),
            ..Context::default()
        };
        file.contexts.insert(name.clone(), context);
        if is_current {
            file.current_context = Some(name.clone());
        }
        file.save(&path)?;
        Ok(name)
    }

    /// Logs in at the holder that the token names. Returns a client, and the name of the context.
    ///
    /// # Errors
    /// When that holder does not answer, or refuses the token.
    pub async fn log_in(mut self, holder: &NodeId) -> Outcome<(Client, String)> {
        let client = self.client([holder])?;
        let seal = seal_at(&client, self.namespace).await?;
        self.entrance.federation = entrance(&client).await?.federation;
        Ok((client, self.remember(&seal, true)?))
    }
}
