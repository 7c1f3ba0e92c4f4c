//! Requests whose answer goes on: logs, and WebSockets.

use std::time::Duration;

use bytes::Bytes;
use http::header::{
    CONNECTION, HeaderName, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    UPGRADE,
};
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::response::header_text;
use super::transport::{Server, failure};
use super::{Attempt, Client, ClientError, Refusal, Request};

/// How long a stream may be silent while its node is alive.
const SILENCE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A WebSocket to a node.
pub type Socket = WebSocketStream<reqwest::Upgraded>;

/// An answer that arrives in parts.
#[derive(Debug)]
pub struct Stream {
    server: Server,
    answer: reqwest::Response,
}

impl Stream {
    /// The next part. `None` at the end.
    ///
    /// # Errors
    /// When the connection breaks, or the node stops answering.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let part = async { self.answer.chunk().await.map_err(|error| failure(&error)) };
        let part = self.server.attend(Instant::now() + SILENCE_MAX, part).await;
        part.map_err(|failure| self.broken(failure.reason))
    }

    fn broken(&self, reason: String) -> ClientError {
        let address = self.server.address.clone();
        let tried = vec![Attempt { address, reason }];
        ClientError::Unreachable { tried }
    }
}

impl Client {
    /// Reads `path` from the first node that answers.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn stream(&self, path: &str) -> Result<Stream, ClientError> {
        self.open(path, &[]).await
    }

    /// Opens a WebSocket with one of these protocols. Returns the one that the server has chosen.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn socket(
        &self,
        path: &str,
        protocols: &str,
    ) -> Result<(Socket, String), ClientError> {
        let key = generate_key();
        let headers = [
            (UPGRADE, "websocket"),
            (SEC_WEBSOCKET_VERSION, "13"),
            (SEC_WEBSOCKET_KEY, &key),
            (SEC_WEBSOCKET_PROTOCOL, protocols),
        ];
        let (upgraded, chosen) = self.upgrade(path, &headers).await?;
        Ok((
            WebSocketStream::from_raw_socket(upgraded, Role::Client, None).await,
            chosen,
        ))
    }

    /// Switches to the protocol that `headers` ask for. Also returns the chosen WebSocket protocol.
    ///
    /// # Errors
    /// When no node answers, or one refuses.
    pub async fn upgrade(
        &self,
        path: &str,
        headers: &[(HeaderName, &str)],
    ) -> Result<(reqwest::Upgraded, String), ClientError> {
        let Stream { server, answer } = self.open(path, headers).await?;
        let chosen = header_text(answer.headers(), SEC_WEBSOCKET_PROTOCOL.as_str());
        let upgraded = answer
            .upgrade()
            .await
            .map_err(|error| ClientError::Unknown {
                address: server.address,
                reason: failure(&error).reason,
            })?;
        Ok((upgraded, chosen.unwrap_or_default()))
    }

    async fn open(
        &self,
        path: &str,
        upgrade: &[(HeaderName, &str)],
    ) -> Result<Stream, ClientError> {
        let (first, deadline) = (self.current(), Instant::now() + self.inner.timeout);
        let request = Request {
            accept: "*/*",
            ..Request::get(path)
        };
        let (mut tried, mut busy) = (Vec::new(), None);
        for index in (first..).take(self.inner.servers.len()) {
            let server = self.server(index);
            let mut builder = server.request(&request, self.token().as_deref());
            if !upgrade.is_empty() {
                builder = builder.header(CONNECTION, "Upgrade");
            }
            for (name, value) in upgrade {
                builder = builder.header(name, *value);
            }
            let sent = async { builder.send().await.map_err(|error| failure(&error)) };
            let address = server.address.clone();
            let reason = match server.attend(deadline, sent).await {
                Ok(answer) if answer.status().as_u16() < 300 => {
                    self.settle(index, &tried);
                    return Ok(Stream {
                        server: server.clone(),
                        answer,
                    });
                }
                Ok(answer) => {
                    let (code, site) = (
                        answer.status().as_u16(),
                        header_text(answer.headers(), "krake-served-by"),
                    );
                    let refusal = Refusal::parse(
                        code,
                        &answer.bytes().await.unwrap_or_default(),
                        &address,
                        site,
                    );
                    if code != 503 {
                        return Err(ClientError::Refused(Box::new(refusal)));
                    }
                    busy.insert(refusal).message.clone()
                }
                // The command may have started, and must not run twice.
                Err(failure) if failure.sent && path.contains("/exec?") => {
                    return Err(ClientError::Unknown {
                        address,
                        reason: failure.reason,
                    });
                }
                Err(failure) => failure.reason,
            };
            tried.push(Attempt { address, reason });
        }
        Err(busy.map_or(ClientError::Unreachable { tried }, |busy| {
            ClientError::Refused(Box::new(busy))
        }))
    }
}
