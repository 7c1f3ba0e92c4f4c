//! Finds out who answers at a public address. Packet rules can divert a port that a gateway has
//! bound, as a `hostPort` or the load balancer of k3s does.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::Gateway;
use crate::meters::Metered;

/// The field with a gateway's name in its answers to health checks.
pub(crate) const FIELD: &str = "krake-gateway";
/// How the question begins. A gateway also answers it at its port for TLS.
pub(crate) const QUESTION: &str = "GET /healthz ";
/// How long connecting may take, and then the answer.
const ANSWER_TIME: Duration = Duration::from_millis(1200);
/// The most bytes that are read of an answer.
const ANSWER_BYTES_MAX: u64 = 4096;

/// What to do about another server at a gateway's address.
pub const DIVERTED: &str = "free the port, or give the gateway another address in `gateway.public_addresses`. On k3s, Traefik takes the ports 80 and 443 unless the server has `--disable=traefik`; see docs/operate/clusters.md";

/// Who answers at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answerer {
    /// A gateway. It has no name before it has routes.
    Gateway(Option<String>),
    /// Another server, with the status of its answer if that is HTTP.
    Other(Option<u16>),
    /// The port is closed.
    Refused,
    /// No answer has come.
    Silent,
}

impl Answerer {
    /// Asks for `/healthz` in plain HTTP.
    pub async fn at(address: SocketAddr) -> Self {
        let mut stream = match timeout(ANSWER_TIME, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Self::Refused,
            _ => return Self::Silent,
        };
        let request = format!("{QUESTION}HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        let mut answer = Vec::new();
        let asking = async {
            stream.write_all(request.as_bytes()).await?;
            stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await
        };
        let _ = timeout(ANSWER_TIME, asking).await;
        Self::of(&String::from_utf8_lossy(&answer))
    }

    fn of(answer: &str) -> Self {
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
        let name = (head.lines()).find_map(|line| line.strip_prefix(FIELD)?.strip_prefix(':'));
        let is_older =
            matches!(body, "ok\n" | "not ready\n") || body.starts_with("Krake's gateway");
        match name.map(str::trim) {
            Some(name) => Self::Gateway((!name.is_empty()).then(|| name.to_owned())),
            None if is_older => Self::Gateway(None),
            None if answer.is_empty() => Self::Silent,
            None => Self::Other(head.split(' ').nth(1).and_then(|code| code.parse().ok())),
        }
    }
}

impl std::fmt::Display for Answerer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Gateway(Some(name)) => write!(f, "the gateway {} answers", name.escape_debug()),
            Self::Gateway(None) => write!(f, "a server answers without the gateway's name"),
            Self::Other(Some(status)) => write!(f, "another server answers with status {status}"),
            Self::Other(None) => write!(f, "another server answers"),
            Self::Refused => write!(f, "the port is closed"),
            Self::Silent => write!(f, "no answer comes"),
        }
    }
}

impl Gateway {
    /// Answers the question at the port for TLS.
    pub(crate) async fn identify(&self, client: &mut Metered) {
        let answer = format!(
            "HTTP/1.1 204 No Content\r\n{FIELD}: {}\r\nconnection: close\r\n\r\n",
            self.routes().own
        );
        // Closing a connection with unread bytes would reset it.
        let answering = async {
            client.write_all(answer.as_bytes()).await?;
            client.shutdown().await?;
            tokio::io::copy(&mut client.take(ANSWER_BYTES_MAX), &mut tokio::io::sink()).await
        };
        let _ = timeout(ANSWER_TIME, answering).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Answerer;

    #[test]
    fn an_answer_shows_its_server() {
        for (answer, expected) in [
            (
                "HTTP/1.1 200 OK\r\nkrake-gateway: oslo\r\n\r\nok\n",
                Answerer::Gateway(Some("oslo".to_owned())),
            ),
            ("HTTP/1.1 200 OK\r\n\r\nok\n", Answerer::Gateway(None)),
            (
                "HTTP/1.1 404 Not Found\r\n\r\n404 page not found\n",
                Answerer::Other(Some(404)),
            ),
            ("\u{15}\u{3}\u{3}", Answerer::Other(None)),
            ("", Answerer::Silent),
        ] {
            assert_eq!(Answerer::of(answer), expected);
        }
    }
}
