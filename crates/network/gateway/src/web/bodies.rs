//! The bodies of requests and answers, and what is counted when they end.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Method, StatusCode, Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use tokio::sync::Notify;
use tokio::time::{Sleep, sleep, timeout};
use tracing::info;

use super::pool::Connection;
use super::{IDLE_TIME, Session};
use crate::failure::Cause;
use crate::slots::Slot;
use crate::usage::{Counted, app_of};

/// How long a body waits for a pod's `100 Continue`. Not every server sends it.
const CONTINUE_TIME: Duration = Duration::from_secs(1);
/// The status of a request whose client has left before the answer, as in nginx.
const CLIENT_LEFT: u16 = 499;

type Error = Box<dyn std::error::Error + Send + Sync>;

fn length_of(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

/// The body of a request, which fails if the client stops sending it.
#[derive(Default)]
pub(super) struct Upload {
    body: Option<(Incoming, Arc<Counted>)>,
    /// The first read of the body tells the client to send it.
    consent: Option<BoxFuture<'static, ()>>,
    /// A stream of gRPC may be silent for any time.
    may_pause: bool,
    silence: Option<Pin<Box<Sleep>>>,
}

impl Upload {
    pub(super) fn request(
        head: Parts,
        body: Incoming,
        counted: &Arc<Counted>,
    ) -> http::Request<Self> {
        let kind = head.headers.get(header::CONTENT_TYPE);
        let upload = Self {
            may_pause: kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")),
            body: (!body.is_end_stream()).then(|| (body, Arc::clone(counted))),
            ..Self::default()
        };
        http::Request::from_parts(head, upload)
    }

    /// Lets the pod decide whether a client that asks for that sends its body.
    pub(super) fn await_consent(request: &mut http::Request<Self>) {
        if request.body().body.is_none() || !request.headers().contains_key(header::EXPECT) {
            return;
        }
        let given = Arc::new(Notify::new());
        let give = Arc::clone(&given);
        hyper::ext::on_informational(request, move |answer| {
            if answer.status() == StatusCode::CONTINUE {
                give.notify_one();
            }
        });
        request.body_mut().consent = Some(Box::pin(async move {
            let _ = timeout(CONTINUE_TIME, given.notified()).await;
        }));
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let own = self.get_mut();
        let Some((body, counted)) = &mut own.body else {
            return Poll::Ready(None);
        };
        if let Some(consent) = &mut own.consent {
            ready!(consent.as_mut().poll(context));
            own.consent = None;
        }
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            own.silence = None;
            if let Some(Ok(frame)) = &frame {
                counted.received.fetch_add(length_of(frame), Relaxed);
            }
            return Poll::Ready(frame.map(|frame| Ok(frame?)));
        } else if own.may_pause {
            return Poll::Pending;
        }
        let silence = own
            .silence
            .get_or_insert_with(|| Box::pin(sleep(IDLE_TIME)));
        ready!(silence.as_mut().poll(context));
        Poll::Ready(Some(Err("the client has stopped sending".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body
            .as_ref()
            .is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let body = self.body.as_ref();
        body.map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

/// What the access log says of a request. It has no query, because those often have secrets.
pub(super) struct Asked {
    pub(super) client: IpAddr,
    pub(super) method: Method,
    pub(super) version: Version,
    pub(super) host: String,
    pub(super) path: String,
}

/// A request, from its head to the end of its answer.
pub(super) struct Exchange {
    session: Arc<Session>,
    begun: Instant,
    /// The id of its destination, and the counters of that.
    pub(super) to: Option<(Arc<str>, Arc<Counted>)>,
    /// A stream of HTTP/2 counts like a socket.
    pub(super) slot: Option<Slot>,
    pub(super) connection: Option<Connection>,
    pub(super) asked: Option<Box<Asked>>,
    status: Option<u16>,
    cause: Option<Cause>,
    sent: u64,
}

impl Exchange {
    pub(super) fn begin(session: &Arc<Session>) -> Self {
        session.busy.fetch_add(1, Relaxed);
        if session.requests.fetch_add(1, Relaxed) == 0 {
            session.has_asked.notify_one();
        }
        Self {
            session: Arc::clone(session),
            begun: Instant::now(),
            to: None,
            slot: None,
            connection: None,
            asked: None,
            status: None,
            cause: None,
            sent: 0,
        }
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.to.as_ref().map(|(id, _)| &**id)
    }

    /// The answer for the client. `cause` says why it is no pod's.
    pub(super) fn answer(
        mut self,
        response: http::Response<Content>,
        cause: Option<Cause>,
    ) -> http::Response<Download> {
        let status = response.status().as_u16();
        (self.status, self.cause) = (Some(status), cause);
        if let Some((_, counted)) = &self.to {
            counted.answer(status, cause.is_some(), self.begun.elapsed());
        }
        response.map(|content| Download {
            content,
            exchange: self,
        })
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let session = &self.session;
        session.busy.fetch_sub(1, Relaxed);
        if self.status.is_none() {
            session.count_reset();
            if let Some((_, counted)) = &self.to {
                counted.answer(CLIENT_LEFT, true, self.begun.elapsed());
            }
        }
        if let Some(asked) = &self.asked {
            info!(
                client = %asked.client,
                method = %asked.method,
                host = asked.host,
                path = asked.path,
                version = ?asked.version,
                status = self.status.unwrap_or(CLIENT_LEFT),
                bytes = self.sent,
                millis = self.begun.elapsed().as_millis(),
                app = self.id().map(app_of),
                cause = self.cause.map(|cause| cause.facts().code),
                "request"
            );
        }
        if let Some(((id, _), connection)) = self.to.take().zip(self.connection.take()) {
            connection.give_back(&session.gateway, id);
        }
    }
}

/// A pod's answer, or the gateway's own.
pub(super) type Content = Either<Incoming, Full<Bytes>>;

/// The body of an answer.
pub(super) struct Download {
    content: Content,
    exchange: Exchange,
}

impl Body for Download {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Self { content, exchange } = self.get_mut();
        let frame = ready!(Pin::new(content).poll_frame(context));
        match (&frame, &exchange.to) {
            (Some(Ok(frame)), Some((_, counted))) => {
                exchange.sent += length_of(frame);
                counted.sent.fetch_add(length_of(frame), Relaxed);
            }
            (Some(Err(error)), _) => {
                exchange.cause = Some(Cause::AnswerBroken);
                let gateway = &exchange.session.gateway;
                gateway.fail(exchange.id(), Cause::AnswerBroken.with(error));
            }
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}
