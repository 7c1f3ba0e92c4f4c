//! Connections that are passed on as they are: TLS by its server name, public TCP by its port, and
//! the connections of pods to the Services that their namespace has or is offered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_model::traffic::Protocol;
use krake_traffic::routes::{Routes, on_behalf_of};
use tokio::io::AsyncReadExt as _;

use crate::Gateway;
use crate::meters::{Failure, Metered};
use crate::reach::{Scope, carried, public};
use crate::sockets::{self, Client};

/// The largest size of a TLS client's first message.
const HELLO_BYTES_MAX: usize = 16 * 1024;
/// How long a connection from an unknown address waits. A new pod can be faster than the news of
/// it.
const NEWS_TIME: Duration = Duration::from_secs(5);

/// Carries a connection to the destination of this id, or resets it. `first` has been read already.
async fn carry(
    gateway: &Arc<Gateway>,
    mut client: Metered,
    found: Result<(String, Scope), Failure>,
    first: Vec<u8>,
) {
    let carrying = async {
        let (id, scope) = &found?;
        let _slot = gateway.slots.take(id, 2).ok_or(Failure::Limit)?;
        let reaching = gateway.reach(
            id,
            *scope,
            |hop| async move { gateway.open(id, &hop).await },
        );
        let upstream = Box::pin(reaching).await?;
        tokio::select! {
            is_complete = upstream.carry(&mut client, first) => Ok(is_complete),
            () = gateway.withdrawn(id) => Err(Failure::Forbidden),
        }
    };
    match carrying.await {
        Ok(true) => return,
        // Many clients end with a reset of their own, which is no failure.
        Ok(false) => {}
        Err(failure) => gateway.meters.fail(failure),
    }
    sockets::abort(&client.socket);
}

/// Reads a TLS client's first message into `read`, and returns its server name.
async fn server_name(client: &mut Metered, read: &mut Vec<u8>) -> Option<String> {
    let mut acceptor = rustls::server::Acceptor::default();
    while read.len() < HELLO_BYTES_MAX {
        let before = read.len();
        read.reserve(2048);
        client
            .read_buf(read)
            .await
            .ok()
            .filter(|bytes| *bytes > 0)?;
        let mut new = &read[before..];
        while !new.is_empty() {
            acceptor.read_tls(&mut new).ok()?;
            if let Some(accepted) = acceptor.accept().ok()? {
                return accepted.client_hello().server_name().map(str::to_owned);
            }
        }
    }
    None
}

pub(crate) async fn serve_tls(gateway: Arc<Gateway>, mut client: Client) {
    let mut hello = Vec::new();
    let name = Box::pin(
        client
            .newcomer
            .greet(server_name(&mut client.stream, &mut hello)),
    )
    .await;
    let found = name.flatten().ok_or(Failure::BadRequest).and_then(|name| {
        let routes = gateway.routes();
        let id = public(&routes, &name, Protocol::Tls).ok_or(Failure::UnknownHost)?;
        Ok((id.to_owned(), Scope::Public))
    });
    carry(&gateway, client.stream, found, hello).await;
}

pub(crate) async fn serve_tcp(gateway: Arc<Gateway>, client: Client, port: u16) {
    drop(client.newcomer);
    let found = {
        let routes = gateway.routes();
        let way = routes
            .hosts
            .values()
            .flatten()
            .find(|way| way.port == Some(port));
        let found = way.and_then(|way| carried(&routes, &way.to));
        found.map(|id| (id.to_owned(), Scope::Public))
    };
    carry(
        &gateway,
        client.stream,
        found.ok_or(Failure::UnknownHost),
        Vec::new(),
    )
    .await;
}

/// Serves a connection to the mirrored port of this key.
pub(crate) async fn serve_pod(gateway: Arc<Gateway>, client: Client, key: Arc<str>) {
    let (address, trusts) = (client.address, gateway.config.trust_all_pods);
    let is_known = |routes: &Arc<Routes>| {
        trusts
            || routes
                .local
                .as_ref()
                .is_some_and(|local| local.pods.contains_key(&address))
    };
    let known = async {
        let mut routes = gateway.routes.subscribe();
        let known = tokio::time::timeout(NEWS_TIME, routes.wait_for(is_known)).await;
        known.ok()?.ok().map(|routes| Arc::clone(&routes))
    };
    let routes = client.newcomer.greet(known).await.flatten();
    if routes.is_none() {
        *gateway.stranger.lock() = Some((address, Instant::now()));
    }
    let found = routes.and_then(|routes| {
        let (id, local) = (routes.mirrored.get(&*key)?, routes.local.as_ref());
        let to = routes.destinations.get(id)?;
        let caller = local.and_then(|local| local.pods.get(&address));
        let is_neighbour = caller == Some(&to.namespace);
        if let Some(caller) = caller.filter(|one| !is_neighbour && to.offered_to.contains(*one)) {
            return Some((on_behalf_of(id, caller), Scope::Private));
        }
        let is_own =
            is_neighbour && local.and_then(|local| local.moving.get(&address)) == Some(&to.app);
        let scope = if is_own { Scope::Local } else { Scope::Private };
        (trusts || is_neighbour).then(|| (id.clone(), scope))
    });
    carry(
        &gateway,
        client.stream,
        found.ok_or(Failure::Forbidden),
        Vec::new(),
    )
    .await;
}
