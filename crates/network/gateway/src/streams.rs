//! Connections that are passed on as they are: TLS by its server name, public TCP by its port, and
//! the connections of pods to the Services that their namespace has or is offered. TLS for an `http`
//! entry goes to `web` instead.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use krake_model::traffic::Protocol;
use krake_traffic::routes::{Routes, on_behalf_of};
use rustls::server::{Accepted, Acceptor};
use tracing::info;

use crate::failure::{Cause, Failure};
use crate::meters::Metered;
use crate::reach::{EXCLUDED, Scope, carried, for_client, public};
use crate::sockets::{self, Client};
use crate::usage::app_of;
use crate::{Gateway, identity, proxies, web};

/// The largest size of a TLS client's first message.
const HELLO_BYTES_MAX: usize = 16 * 1024;
/// How long a connection from an unknown address waits. A new pod can be faster than the news of
/// it.
const NEWS_TIME: Duration = Duration::from_secs(5);

/// Carries a connection to the destination of this id, or resets it. `first` has been read already.
async fn carry(
    gateway: &Arc<Gateway>,
    (mut client, address): (Metered, IpAddr),
    found: Result<(String, Scope), Failure>,
    first: Vec<u8>,
) {
    let (id, scope) = match found {
        Ok((id, scope)) => (for_client(&gateway.routes(), id, address), scope),
        Err(failure) => {
            gateway.fail(None, failure);
            return sockets::abort(&client.socket);
        }
    };
    let (id, counted, begun) = (&id, gateway.apps.of(&id), Instant::now());
    counted.connections.fetch_add(1, Relaxed);
    counted.received.fetch_add(first.len() as u64, Relaxed);
    let carrying = async {
        let _slot = gateway.slots.take(id, 2).ok_or(Cause::Limit)?;
        let first_round = (scope, gateway.hops(id, scope));
        let reaching = gateway.reach(id, first_round, |hop| async move {
            Ok((gateway.open(id, &hop).await?, hop))
        });
        let (upstream, hop) = Box::pin(reaching).await?;
        tokio::select! {
            is_complete = upstream.carry(&mut client, first, Some(&counted)) => Ok(is_complete),
            () = gateway.withdrawn(id) => Err(Cause::Forbidden.with("the offer has ended")),
            () = gateway.excluded(id, scope, &hop) => Err(Cause::Forbidden.with(EXCLUDED)),
        }
    };
    let carried: Result<bool, Failure> = carrying.await;
    if gateway.config.access_log {
        let cause = carried.as_ref().err().map(|one| one.cause.facts().code);
        let (app, millis) = (app_of(id), begun.elapsed().as_millis());
        info!(client = %address, millis, app, cause, "connection");
    }
    match carried {
        Ok(true) => return,
        // Many clients end with a reset of their own, which is no failure.
        Ok(false) => {}
        Err(failure) => gateway.fail(Some(id), failure),
    }
    sockets::abort(&client.socket);
}

/// Reads a TLS client's first message. Its bytes stay in `ahead` of the connection.
async fn hello(client: &mut Metered) -> Option<Accepted> {
    let (mut acceptor, mut taken) = (Acceptor::default(), 0);
    while taken < HELLO_BYTES_MAX {
        if taken == client.ahead.len() {
            client.look_ahead().await?;
        }
        // The handshake may go on with what the acceptor has, so it gets all that has come.
        let mut new = &client.ahead[taken..];
        while !new.is_empty() {
            taken += acceptor.read_tls(&mut new).ok().filter(|read| *read > 0)?;
        }
        if let Some(accepted) = acceptor.accept().ok()? {
            return Some(accepted);
        }
    }
    None
}

pub(crate) async fn serve_tls(gateway: Arc<Gateway>, mut client: Client) {
    let (stream, peer) = (&mut client.stream, client.address);
    let greeting = async {
        let address = proxies::client_of(&gateway.config, stream, peer).await?;
        if stream.begins_with(identity::QUESTION.as_bytes()).await {
            gateway.identify(stream).await;
            return Ok(None);
        }
        let hello = hello(stream).await.ok_or(Cause::BadRequest)?;
        Ok(Some((address, Box::new(hello))))
    };
    let greeted = Box::pin(client.newcomer.wait(greeting)).await;
    let first = std::mem::take(&mut client.stream.ahead);
    let found = match greeted.unwrap_or(Err(Cause::BadRequest)) {
        Err(cause) => Err(cause.with(peer)),
        Ok(None) => return,
        Ok(Some((address, hello))) => {
            client.address = address;
            let (routes, said) = (gateway.routes(), hello.client_hello());
            let name = said
                .server_name()
                .unwrap_or_default()
                .trim_end_matches('.')
                .to_owned();
            let https = || public(&routes, &name, Protocol::Http).filter(|way| way.https);
            if let Some(way) = public(&routes, &name, Protocol::Tls) {
                Ok((way.to.clone(), Scope::Public))
            } else if let Some(way) = https().filter(|_| gateway.config.ends_tls()) {
                if gateway.certificates.of(&name).is_none() {
                    gateway.fail(Some(&way.to), Cause::NoCertificate.with(name));
                    return sockets::abort(&client.stream.socket);
                }
                drop((routes, first));
                return Box::pin(web::serve_https(gateway, client, *hello)).await;
            } else if name.is_empty() {
                Err(Cause::BadRequest.with(format_args!("{address} has sent no server name")))
            } else {
                Err(Cause::UnknownHost.with(name))
            }
        }
    };
    drop(client.newcomer);
    carry(&gateway, (client.stream, client.address), found, first).await;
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
        (client.stream, client.address),
        found.ok_or_else(|| Cause::UnknownHost.with(format_args!("port {port}"))),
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
            return Some((on_behalf_of(id, caller), Scope::Private(Some(address))));
        }
        let is_own =
            is_neighbour && local.and_then(|local| local.moving.get(&address)) == Some(&to.app);
        let scope = if is_own {
            Scope::Local
        } else {
            Scope::Private(Some(address))
        };
        (trusts || is_neighbour).then(|| (id.clone(), scope))
    });
    carry(
        &gateway,
        (client.stream, address),
        found.ok_or_else(|| Cause::Forbidden.with(format_args!("{address} has called {key}"))),
        Vec::new(),
    )
    .await;
}
