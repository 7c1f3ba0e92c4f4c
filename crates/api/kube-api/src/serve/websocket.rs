//! Sends watches and logs over a WebSocket if the client asks for one, as fabric8 and browsers do.
//!
//! Handlers answer with an ordinary stream, so permissions and limits apply to both transports.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures::{SinkExt as _, StreamExt as _};
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL, WARNING};
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use crate::service::query::is_watch;

/// Begins the subprotocol that carries a token. A browser cannot set a header on a WebSocket.
const BEARER: &str = "base64url.bearer.authorization.k8s.io.";
/// The subprotocols of a log.
const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";
/// The largest message of a client, in bytes. It has only pings to send.
const RECEIVED_BYTES_MAX: usize = 4096;
/// How long a client may take to confirm the end of a stream.
const CLOSING_TIME: std::time::Duration = std::time::Duration::from_secs(5);

/// How a part of a stream becomes a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// Each part of a watch is one event.
    Events,
    Binary,
    Base64,
}

impl Encoding {
    fn message(self, part: Bytes) -> Option<Message> {
        match self {
            Self::Events => part.try_into().ok().map(Message::Text),
            Self::Binary => Some(Message::Binary(part)),
            Self::Base64 => Some(Message::text(STANDARD.encode(part))),
        }
    }
}

/// Returns the subprotocols of a request. A token among them moves to the header `Authorization`,
/// because the others go on to the cluster of a pod.
fn take_token(headers: &mut HeaderMap) -> Vec<String> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    let offered = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let (tokens, protocols): (Vec<String>, Vec<String>) = offered
        .map(|name| String::from_utf8_lossy(name).trim().to_owned())
        .partition(|name| name.starts_with(BEARER));
    let Some(encoded) = tokens.first() else {
        return protocols;
    };
    let token = URL_SAFE_NO_PAD.decode(&encoded[BEARER.len()..]);
    let credentials = [b"Bearer ", &token.unwrap_or_default()[..]].concat();
    if let Ok(credentials) = HeaderValue::from_bytes(&credentials) {
        headers.entry(AUTHORIZATION).or_insert(credentials);
    }
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    for name in protocols.iter().filter_map(|name| name.parse().ok()) {
        headers.append(SEC_WEBSOCKET_PROTOCOL, name);
    }
    protocols
}

/// The encoding of the stream that a request asks for, and the subprotocol to confirm.
fn stream_of<'a>(request: &Request, offered: &'a [String]) -> Option<(Encoding, Option<&'a str>)> {
    let mut offered = offered.iter().map(String::as_str);
    match Vec::from_iter(request.uri().path().trim_matches('/').split('/'))[..] {
        ["api", "v1", "namespaces", _, "pods", _, "log"] => {
            match offered.find(|name| [BINARY, BASE64].contains(name)) {
                Some(BASE64) => Some((Encoding::Base64, Some(BASE64))),
                protocol => Some((Encoding::Binary, protocol)),
            }
        }
        ["api" | "apis", ..] if is_watch(request.uri().query()) => {
            Some((Encoding::Events, offered.next()))
        }
        _ => None,
    }
}

/// Switches to a WebSocket if the client has asked for one, and the handler answers with a stream.
pub(super) async fn offer(mut request: Request, next: Next) -> Response {
    let Some(upgrade) = request.extensions().get::<OnUpgrade>().cloned() else {
        return next.run(request).await;
    };
    let (head, body) = request.into_parts();
    let handshake = create_response_with_body(&Request::from_parts(head.clone(), ()), Body::empty);
    request = Request::from_parts(head, body);
    let offered = take_token(request.headers_mut());
    let stream = stream_of(&request, &offered);
    let answer = next.run(request).await;
    let (Ok(mut switch), Some((encoding, protocol)), StatusCode::OK) =
        (handshake, stream, answer.status())
    else {
        return answer;
    };
    let (head, body) = answer.into_parts();
    let headers = switch.headers_mut();
    for warning in head.headers.get_all(WARNING) {
        headers.append(WARNING, warning.clone());
    }
    if let Some(protocol) = protocol.and_then(|name| name.parse().ok()) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    tokio::spawn(send(upgrade, body, encoding));
    switch
}

/// Sends a stream until it ends, or the client leaves.
async fn send(upgrade: OnUpgrade, body: Body, encoding: Encoding) -> Option<()> {
    let settings = WebSocketConfig::default()
        .read_buffer_size(RECEIVED_BYTES_MAX)
        .max_message_size(Some(RECEIVED_BYTES_MAX))
        .max_frame_size(Some(RECEIVED_BYTES_MAX))
        .write_buffer_size(0);
    let connection = TokioIo::new(upgrade.await.ok()?);
    let mut socket =
        WebSocketStream::from_raw_socket(connection, Role::Server, Some(settings)).await;
    if encoding != Encoding::Events {
        // An API server begins a log with an empty message, and clients wait for it.
        socket.send(encoding.message(Bytes::new())?).await.ok()?;
    }
    let mut parts = body.into_data_stream();
    let code = loop {
        tokio::select! {
            part = parts.next() => match part {
                Some(Ok(part)) => socket.send(encoding.message(part)?).await.ok()?,
                Some(Err(_)) => break CloseCode::Error,
                None => break CloseCode::Normal,
            },
            received = socket.next() => {
                received?.ok()?;
                // This waits until the answer to a ping is sent, so that such answers cannot pile up.
                socket.flush().await.ok()?;
            }
        }
    };
    drop(parts);
    let reason = "".into();
    socket.close(Some(CloseFrame { code, reason })).await.ok()?;
    // Closing a connection with unread bytes resets it, and drops the last messages.
    let confirmed = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::time::timeout(CLOSING_TIME, confirmed).await.ok()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::{Router, middleware};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;
    use tokio_tungstenite::tungstenite::Error;
    use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

    use super::*;

    const WATCH: &str = "/api/v1/pods?watch=true";
    const LOG: &str = "/api/v1/namespaces/shop/pods/web/log";

    /// A client, the headers that its handler has got, and the way into the handler's stream.
    type Opened = (
        WebSocketStream<TcpStream>,
        HeaderMap,
        mpsc::Sender<Result<Bytes, Infallible>>,
    );

    async fn open(path: &str, protocols: &str, status: StatusCode) -> Result<Opened, Error> {
        let (handled, mut requests) = mpsc::channel(1);
        let handler = move |headers: HeaderMap| async move {
            let (sender, parts) = mpsc::channel(1);
            handled.send((headers, sender)).await.unwrap();
            (status, Body::from_stream(ReceiverStream::new(parts)))
        };
        let router = Router::new()
            .fallback(handler)
            .layer(middleware::from_fn(offer));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        let mut request = format!("ws://{address}{path}").into_client_request()?;
        if !protocols.is_empty() {
            let headers = request.headers_mut();
            headers.insert(SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap());
        }
        let connection = TcpStream::connect(address).await?;
        let (socket, _) = tokio_tungstenite::client_async(request, connection).await?;
        let (headers, sender) = requests.recv().await.unwrap();
        Ok((socket, headers, sender))
    }

    #[tokio::test]
    async fn each_part_is_a_message_and_the_end_is_a_normal_close() {
        for (path, protocol, expected) in [
            (WATCH, "", vec![Message::text("a\n")]),
            (LOG, "", vec![Message::binary(""), Message::binary("a\n")]),
            (LOG, BASE64, vec![Message::text(""), Message::text("YQo=")]),
        ] {
            let (socket, _, sender) = open(path, protocol, StatusCode::OK).await.unwrap();
            sender.send(Ok("a\n".into())).await.unwrap();
            drop(sender);
            let mut messages: Vec<Message> = socket.map(Result::unwrap).collect().await;
            let end = messages.pop().unwrap();
            assert!(matches!(end, Message::Close(Some(end)) if end.code == CloseCode::Normal));
            assert_eq!(messages, expected);
        }
    }

    #[tokio::test]
    async fn a_ping_is_answered_and_a_client_that_leaves_ends_its_watch() {
        let (mut socket, _, sender) = open(WATCH, "", StatusCode::OK).await.unwrap();
        socket.send(Message::Ping("a".into())).await.unwrap();
        let answer = socket.next().await.unwrap().unwrap();
        assert_eq!(answer, Message::Pong("a".into()));
        socket.close(None).await.unwrap();
        sender.closed().await;
    }

    #[tokio::test]
    async fn a_refusal_keeps_its_status() {
        let refused = open(WATCH, "", StatusCode::FORBIDDEN).await.unwrap_err();
        assert!(matches!(refused, Error::Http(answer) if answer.status() == 403));
    }

    #[tokio::test]
    async fn the_token_of_a_browser_leaves_the_subprotocols() {
        let offered = format!("{BEARER}{},{BINARY}", URL_SAFE_NO_PAD.encode("sesame"));
        let (_, headers, _) = open(LOG, &offered, StatusCode::OK).await.unwrap();
        assert_eq!(headers[AUTHORIZATION], "Bearer sesame");
        let passed = Vec::from_iter(headers.get_all(SEC_WEBSOCKET_PROTOCOL));
        assert_eq!(passed, [BINARY]);
    }
}
