//! `port-forward`. Each connection goes to a pod that runs at that moment, so the port goes on
//! working when the application moves.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{SinkExt as _, StreamExt as _};
use http::header::{HeaderName, UPGRADE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::Message;

use super::spdy::Link;
use super::{Choice, Pod, broken};
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;

const PROTOCOL: &str = "v4.channel.k8s.io";
/// The channel with the bytes. The other one has errors.
const DATA: u8 = 0;
/// How long new connections go to a pod before the best one is chosen again.
const CHOICE_AGE: Duration = Duration::from_secs(1);

/// Arguments of `port-forward`.
#[derive(Debug, Args)]
pub struct ForwardArgs {
    /// The pod.
    #[command(flatten)]
    choice: Choice,
    /// Ports such as 8080:80; 80 for the same one here, :80 for any free one
    #[arg(required = true, value_name = "[LOCAL:]REMOTE", value_parser = ports)]
    ports: Vec<(u16, u16)>,
    /// The address to listen at
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    address: IpAddr,
}

fn ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() {
        Ok(0)
    } else {
        local.parse()
    };
    match (local, remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err("write ports from 1 to 65535, such as 8080:80".to_owned()),
    }
}

/// The pod to which new connections go.
struct Route {
    pod: Pod,
    chosen_at: Instant,
    /// The connection that they share. `None` if a proxy lets only WebSockets through.
    link: Option<Arc<Link>>,
}

/// A port of an application.
struct Port<'a> {
    session: &'a Session,
    choice: &'a Choice,
    number: u16,
    route: Mutex<Option<Route>>,
}

impl Port<'_> {
    fn path(&self, pod: &Pod) -> String {
        format!("{}?ports={}", pod.path("portforward"), self.number)
    }

    /// The way for a new connection. `broken` is a link that has just failed.
    async fn route(&self, broken: Option<Arc<Link>>) -> Outcome<(String, Option<Arc<Link>>)> {
        let mut known = self.route.lock().await;
        known.take_if(|route| {
            route
                .link
                .as_ref()
                .zip(broken.as_ref())
                .is_some_and(|(own, broken)| Arc::ptr_eq(own, broken))
        });
        let route = match known.take() {
            Some(route) if route.chosen_at.elapsed() < CHOICE_AGE => route,
            before => {
                let pod = self.choice.running(self.session).await?;
                let is_same =
                    |route: &Route| route.pod.text("/metadata/uid") == pod.text("/metadata/uid");
                let link = match before.filter(is_same).and_then(|route| route.link) {
                    Some(link) => Some(link),
                    None => {
                        let headers = [
                            (UPGRADE, "SPDY/3.1"),
                            (
                                HeaderName::from_static("x-stream-protocol-version"),
                                "portforward.k8s.io",
                            ),
                        ];
                        let upgraded = self
                            .session
                            .client
                            .upgrade(&self.path(&pod), &headers)
                            .await;
                        upgraded
                            .ok()
                            .map(|(connection, _)| Arc::new(Link::new(connection)))
                    }
                };
                Route {
                    pod,
                    chosen_at: Instant::now(),
                    link,
                }
            }
        };
        let route = known.insert(route);
        Ok((self.path(&route.pod), route.link.clone()))
    }

    async fn carry(&self, mut client: TcpStream) -> Outcome {
        client.set_nodelay(true)?;
        let mut failed = None;
        for _ in 0..2 {
            let link = match self.route(failed.take()).await? {
                (_, Some(link)) => link,
                (path, None) => return over_websocket(self.session, &path, client).await,
            };
            match link.carry(&mut client, self.number).await {
                Some(ended) => return ended.map_err(broken),
                None => failed = Some(link),
            }
        }
        Err(broken("its site accepts no connection"))
    }
}

/// Forwards one connection over a WebSocket of its own, which takes longer to open.
async fn over_websocket(session: &Session, path: &str, mut client: TcpStream) -> Outcome {
    let (mut sending, mut receiving) = session.client.socket(path, PROTOCOL).await?.0.split();
    let (mut from_client, mut to_client) = client.split();
    let send = async {
        let mut part = vec![DATA; 64 * 1024];
        while let Ok(count @ 1..) = from_client.read(&mut part[1..]).await
            && sending
                .send(Message::binary(part[..=count].to_vec()))
                .await
                .is_ok()
        {}
        // The protocol cannot end one direction, so the answer gets a moment to arrive.
        tokio::time::sleep(Duration::from_secs(5)).await;
        Ok(())
    };
    let receive = async {
        // The first message of each channel has the number of the port.
        let mut has_begun = [false; 2];
        while let Some(Ok(message)) = receiving.next().await {
            let Message::Binary(message) = message else {
                continue;
            };
            let Some((&channel, mut bytes)) = message.split_first() else {
                continue;
            };
            if !std::mem::replace(&mut has_begun[usize::from(channel != DATA)], true) {
                bytes = bytes.get(2..).unwrap_or_default();
            }
            if channel != DATA && !bytes.is_empty() {
                return Err(broken(String::from_utf8_lossy(bytes)));
            }
            if to_client.write_all(bytes).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}

/// Runs the command.
///
/// # Errors
/// When no pod runs at the start, a port is taken, or the user lacks the right.
pub async fn run(session: &Session, arguments: &ForwardArgs) -> Outcome {
    let choice = &arguments.choice;
    choice.running(session).await?;
    let serve = async |&(local, remote): &(u16, u16)| -> Outcome {
        let listener = TcpListener::bind((arguments.address, local))
            .await
            .map_err(|error| {
                let report = Report::new(
                    Exit::Failed,
                    "port",
                    format!("cannot listen at port {local}: {error}"),
                );
                report.help(format!("choose another one, or write :{remote} for any"))
            })?;
        session.ui.out(&format!(
            "Forwarding from {} -> {remote}",
            listener.local_addr()?
        ))?;
        let port = Port {
            session,
            choice,
            number: remote,
            route: Mutex::default(),
        };
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                client = listener.accept() => open.push(port.carry(client?.0)),
                Some(ended) = open.next() => match ended {
                    Err(failure) if failure.exit == Exit::Denied => return Err(failure),
                    Err(failure) => failure.reports.iter().for_each(|report| session.ui.report(report)),
                    Ok(()) => {}
                },
            }
        }
    };
    try_join_all(arguments.ports.iter().map(serve))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_as_for_kubectl() {
        let read = ["8080:80", "80", ":80"].map(|text| ports(text).unwrap());
        assert_eq!(read, [(8080, 80), (80, 80), (0, 80)]);
        assert!(
            ["", "80:", "0", "http", "70000:80"]
                .iter()
                .all(|text| ports(text).is_err())
        );
    }
}
