//! Gives a mover its order through the API server's port-forward.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use http::{StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use krake_driver::BackendError;
use krake_model::Viewed as _;
use krake_mover::control::{CONTROL_PORT, Order, Status};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tower::BoxError;

use crate::movers::busy;

/// How long a mover may take to answer, with the time to connect.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The most bytes of an answer. A status has about 100 for each volume.
const ANSWER_MAX: usize = 256 * 1024;
/// The first byte of a message with data. The other channel has the kubelet's errors.
const DATA: u8 = 0;

/// A forwarded connection to a mover.
pub(super) struct Socket<S = TokioIo<Upgraded>> {
    stream: WebSocketStream<S>,
    /// Whether each channel has had its first message, which is the number of the port.
    has_begun: [bool; 2],
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket<S> {
    async fn over(connection: S) -> Self {
        Self {
            stream: WebSocketStream::from_raw_socket(connection, Role::Client, None).await,
            has_begun: [false; 2],
        }
    }

    async fn exchange(&mut self, order: &Order) -> Result<Status, BoxError> {
        let line = [&[DATA], json!(order).to_string().as_bytes(), b"\n"].concat();
        self.stream.send(Message::binary(line)).await?;
        let mut answer = Vec::new();
        while !answer.ends_with(b"\n") {
            let message = self
                .stream
                .next()
                .await
                .ok_or("the connection was closed")??;
            let Message::Binary(message) = message else {
                continue;
            };
            let Some((&channel, mut bytes)) = message.split_first() else {
                continue;
            };
            if !std::mem::replace(&mut self.has_begun[usize::from(channel != DATA)], true) {
                bytes = bytes.get(2..).unwrap_or_default();
            }
            if answer.len() + bytes.len() > ANSWER_MAX {
                return Err("its answer is too long".into());
            }
            if channel != DATA && !bytes.is_empty() {
                return Err(String::from_utf8_lossy(bytes).into());
            }
            answer.extend(bytes);
        }
        Ok(serde_json::from_slice(&answer)?)
    }
}

async fn connect(client: &kube::Client, pod: &Value) -> Result<Socket, BoxError> {
    let (place, name) = (pod.view().namespace(), pod.view().name());
    let path = format!("/api/v1/namespaces/{place}/pods/{name}/portforward?ports={CONTROL_PORT}");
    let request = http::Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io")
        .body(kube::client::Body::empty())?;
    let answer = client.send(request).await?;
    let code = answer.status();
    if code != StatusCode::SWITCHING_PROTOCOLS {
        let body = Limited::new(answer.into_body(), ANSWER_MAX)
            .collect()
            .await?;
        let status: Value = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
        let words = status["message"].as_str().unwrap_or(code.as_str());
        return Err(format!("the cluster forwards no port: {words}").into());
    }
    Ok(Socket::over(TokioIo::new(hyper::upgrade::on(answer).await?)).await)
}

/// Sends an order, over `open` if that still works. The connection comes back only with its
/// answer, so a late answer is never taken for that of another order.
pub(super) async fn ask(
    client: &kube::Client,
    pod: &Value,
    open: Option<Socket>,
    order: &Order,
) -> Result<(Status, Socket), BackendError> {
    let work = async {
        if let Some(mut socket) = open
            && let Ok(status) = socket.exchange(order).await
        {
            return Ok((status, socket));
        }
        let mut socket = connect(client, pod).await?;
        Ok::<_, BoxError>((socket.exchange(order).await?, socket))
    };
    let why = match tokio::time::timeout(ANSWER_TIME, work).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(error)) => format!(": {error}"),
        Err(_) => format!(" within {} s", ANSWER_TIME.as_secs()),
    };
    Err(busy(format!(
        "the mover `{}` does not answer{why}",
        pod.view().name()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_may_come_in_pieces_and_an_error_has_the_kubelets_words() {
        let (near, far) = tokio::io::duplex(4096);
        let mut kubelet = WebSocketStream::from_raw_socket(far, Role::Server, None).await;
        for message in [
            "\0>D",
            "\x01>D",
            "\0{\"isDone\"",
            "\0:true}\n",
            "\x01connection refused",
        ] {
            kubelet.send(Message::binary(message)).await.unwrap();
        }
        let (mut socket, order) = (Socket::over(near).await, Order::default());
        assert!(socket.exchange(&order).await.unwrap().is_done);
        let sent = kubelet.next().await.unwrap().unwrap().into_data();
        assert_eq!(sent, format!("\0{}\n", json!(order)));
        let error = socket.exchange(&order).await.unwrap_err();
        assert_eq!(error.to_string(), "connection refused");
    }
}
