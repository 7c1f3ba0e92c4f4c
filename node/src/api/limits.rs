//! Limits of the requests that run at the same time.
//!
//! Beyond a limit the node answers 429 at once instead of queueing requests, as kube-apiserver does
//! with `--max-requests-inflight`. Each user gets only a share of each limit.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use krake_kube_api::ApiError;
use krake_kube_api::serve::ConnectionLimit;
use krake_kube_api::service::body::read_counted;
use krake_kube_api::service::query::{is_local, is_watch};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio_util::sync::CancellationToken;

use super::backup;
use super::dashboard::events;
use super::guard::Admitted;
use super::json::refuse;
use super::shares::{Lack, Slots};
use crate::open_files;

/// Requests that read; kube-apiserver's default.
const READING: usize = 400;
/// Requests that this node answers alone. They have their own slots, because without a majority the
/// other slots fill up with requests that wait for it.
const LOCAL: usize = 200;
/// Requests that change something; kube-apiserver's default.
const CHANGING: usize = 200;
/// Watches. Each costs a task and some kilobytes.
const WATCHING: usize = 4000;
/// Requests for metrics and status. They have their own slots, so that operators get answers under
/// load.
const OPERATING: usize = 32;
/// Backups. Each holds the state of a whole group in memory until it is sent.
const SAVING: usize = 4;
/// Bytes of all bodies that are still arriving. A request takes its slot only when its body is
/// complete, so that slow clients keep no others out.
const ARRIVING_BYTES: usize = 256 * 1024 * 1024;
/// Answers up to this size fit into the connection's buffers, and free their slot at once.
const SHORT_ANSWER: u64 = 256 * 1024;
/// Larger answers keep their slot until they are sent, but no longer than this: a client that stops
/// reading must not block others.
const SENT_WITHIN: Duration = Duration::from_secs(60);

/// Counts refused requests by their class. Cheap to clone.
pub type Refused = Family<[(&'static str, &'static str); 1], Counter>;

/// The slots for requests and connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Requests without a slot, including those of the catalog's own protocol.
    pub refused: Refused,
    /// Connections over TCP.
    pub tcp: ConnectionLimit,
    /// Connections over the Unix socket. They are separate, so that clients over TCP cannot lock
    /// out the site's operator.
    pub socket: ConnectionLimit,
    reading: Slots,
    local: Slots,
    changing: Slots,
    watching: Slots,
    operating: Slots,
    saving: Slots,
    arriving: Slots,
}

impl Default for Limits {
    fn default() -> Self {
        Self::new(READING, LOCAL, CHANGING, WATCHING)
    }
}

impl Limits {
    /// Makes limits with these numbers of slots.
    pub fn new(reading: usize, local: usize, changing: usize, watching: usize) -> Self {
        let slots = Slots::new;
        let connections = || ConnectionLimit::new(open_files::api_connections());
        Self {
            refused: Refused::default(),
            tcp: connections(),
            socket: connections(),
            reading: slots(reading),
            local: slots(local),
            changing: slots(changing),
            // Each watch may take a connection, and a low limit of open files leaves few of those.
            watching: slots(watching).at_most(open_files::api_connections() / 2),
            operating: slots(OPERATING),
            saving: slots(SAVING),
            arriving: slots(ARRIVING_BYTES),
        }
    }
}

/// Whether the request shows or changes the state of the node and its groups.
pub(super) fn is_operating(path: &str) -> bool {
    matches!(path, "/metrics" | "/v1/status" | "/v1/checks")
        || ["/v1/consensus", "/v1/gateways"]
            .iter()
            .any(|begin| path.starts_with(begin))
}

/// Whether the request asks for the API's kinds, which every node knows.
fn is_discovery(path: &str) -> bool {
    let mut parts = path.trim_matches('/').split('/');
    match parts.next() {
        Some("openapi" | "version") => true,
        // Up to /api/VERSION and /apis/GROUP/VERSION.
        Some("api") => parts.count() < 2,
        Some("apis") => parts.count() < 3,
        _ => false,
    }
}

/// A body that keeps something until it is sent.
struct Held<T> {
    body: Body,
    /// hyper has taken a part of the body, and must not drop it before it is sent.
    begun: bool,
    _kept: T,
}

impl<T: Unpin> HttpBody for Held<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.begun = true;
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        !self.begun && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Passes a request on when there is a slot for it, and otherwise answers 429.
pub async fn limit(State(limits): State<Limits>, request: Request, next: Next) -> Response {
    let reads = matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::OPTIONS
    );
    let operates = is_operating(request.uri().path());
    let saves = request.uri().path() == backup::PATH;
    let query = request.uri().query();
    let watches = !operates && request.method() == Method::GET && is_watch(query)
        || request.uri().path() == events::PATH;
    let (slots, what) = if saves {
        (limits.saving, "backups")
    } else if operates {
        (limits.operating, "requests of operators")
    } else if watches {
        (limits.watching, "watches")
    } else if reads && (is_local(query) || is_discovery(request.uri().path())) {
        (limits.local, "requests for what it has itself")
    } else if reads {
        (limits.reading, "requests that read")
    } else {
        (limits.changing, "requests that change something")
    };
    let admitted = request.extensions().get::<Arc<Admitted>>().cloned();
    let caller = admitted.as_ref().map(|one| &one.caller);
    let user = (caller.filter(|one| !one.is_shared())).map(|one| one.share());
    let too_many = |what: &'static str, lack| {
        limits.refused.get_or_create(&[("class", what)]).inc();
        let why = match (lack, user) {
            (Lack::Share, Some(user)) => {
                format!("user {user:?} has its share of this node's {what}")
            }
            _ => format!("this node has as many {what} as it takes"),
        };
        ApiError {
            retry_after: Some(1),
            ..ApiError::new(
                StatusCode::TOO_MANY_REQUESTS.as_u16(),
                "TooManyRequests",
                format!("{why}; try again, or ask another node"),
            )
        }
    };
    let (parts, body) = request.into_parts();
    let (mut room, mut slot) = (limits.arriving.begin(user), slots.begin(user));
    let body = read_counted(body, |bytes| {
        room.add(bytes).map_err(|lack| too_many("uploads", lack))
    });
    let body = body.await;
    drop(room);
    let taken = body.and_then(|body| {
        slot.add(1).map_err(|lack| too_many(what, lack))?;
        Ok(body)
    });
    let request = match taken {
        Ok(body) => Request::from_parts(parts, Body::from(body)),
        Err(error) => return refuse(parts.uri.path(), error),
    };
    let response = next.run(request).await;
    let size = response.body().size_hint().exact();
    let is_short = size.is_some_and(|size| size <= SHORT_ANSWER);
    // After an upgrade the connection has its own limits.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS || is_short {
        return response;
    }
    // Watches and backups hold memory until their end, so they keep their slots until then.
    if watches || saves {
        return response.map(|body| hold(body, slot));
    }
    let sent = CancellationToken::new();
    let kept = sent.clone().drop_guard();
    tokio::spawn(async move {
        let _sent = tokio::time::timeout(SENT_WITHIN, sent.cancelled()).await;
        drop(slot);
    });
    response.map(|body| hold(body, kept))
}

/// A body that keeps something until it is sent, or its client has left.
pub(super) fn hold<T: Unpin + Send + 'static>(body: Body, kept: T) -> Body {
    Body::new(Held {
        body,
        begun: false,
        _kept: kept,
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use axum::routing::get;
    use http::header;
    use tower::ServiceExt as _;

    use super::*;

    fn request(method: Method, path: &str) -> Request {
        Request::builder()
            .method(method)
            .uri(path)
            .body(Body::empty())
            .unwrap()
    }

    #[tokio::test]
    async fn beyond_the_limit_the_answer_is_429_and_other_kinds_go_on() {
        let limits = Limits::new(2, 1, 1, 1);
        let (started, mut working) =
            tokio::sync::mpsc::channel::<tokio::sync::oneshot::Sender<()>>(8);
        let slow = move || async move {
            let (finish, finished) = tokio::sync::oneshot::channel();
            started.send(finish).await.unwrap();
            let _ = finished.await;
            "done"
        };
        let endless = || async {
            let stream = futures::stream::pending::<Result<Bytes, Infallible>>();
            Body::from_stream(stream)
        };
        let app = Router::new()
            .route("/slow", get(slow.clone()).post(slow))
            .route("/events", get(endless))
            .layer(from_fn_with_state(limits.clone(), limit));
        let begin = |method| tokio::spawn(app.clone().oneshot(request(method, "/slow")));
        let posted = begin(Method::POST);
        let finish = working.recv().await.unwrap();

        let refused = app.clone().oneshot(request(Method::POST, "/slow")).await;
        let refused = refused.unwrap();
        assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(refused.headers()[header::RETRY_AFTER], "1");
        let body = axum::body::to_bytes(refused.into_body(), 10_000)
            .await
            .unwrap();
        let status: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(status["reason"], "TooManyRequests");
        assert_eq!(status["details"]["retryAfterSeconds"], 1);

        let read = begin(Method::GET);
        working.recv().await.unwrap().send(()).unwrap();
        assert_eq!(read.await.unwrap().unwrap().status(), StatusCode::OK);
        finish.send(()).unwrap();
        assert_eq!(posted.await.unwrap().unwrap().status(), StatusCode::OK);
        let again = begin(Method::POST);
        working.recv().await.unwrap().send(()).unwrap();
        assert_eq!(again.await.unwrap().unwrap().status(), StatusCode::OK);

        let watch = || {
            app.clone()
                .oneshot(request(Method::GET, "/events?watch=true"))
        };
        let first = watch().await.unwrap();
        assert_eq!(first.status(), StatusCode::OK);
        let second = watch().await.unwrap();
        assert_eq!(second.status(), StatusCode::TOO_MANY_REQUESTS);
        drop(first);
        assert_eq!(watch().await.unwrap().status(), StatusCode::OK);
        let refused = |what| limits.refused.get_or_create(&[("class", what)]).get();
        assert_eq!(refused("watches"), 1);
        assert_eq!(refused("requests that read"), 0);
    }

    #[tokio::test]
    async fn a_slow_upload_takes_no_slot_and_one_that_ends_early_is_a_bad_request() {
        let app = Router::new()
            .fallback(|| async {})
            .layer(from_fn_with_state(Limits::new(1, 1, 1, 1), limit));
        let (parts, arriving) = tokio::sync::mpsc::channel::<std::io::Result<&str>>(1);
        let body = Body::from_stream(tokio_stream::wrappers::ReceiverStream::new(arriving));
        let slow = tokio::spawn(app.clone().oneshot(Request::post("/").body(body).unwrap()));
        for part in ["{", " "] {
            parts.send(Ok(part)).await.unwrap();
        }
        let other = app.oneshot(request(Method::POST, "/")).await.unwrap();
        assert_eq!(other.status(), StatusCode::OK);
        parts
            .send(Err(std::io::ErrorKind::UnexpectedEof.into()))
            .await
            .unwrap();
        assert_eq!(
            slow.await.unwrap().unwrap().status(),
            StatusCode::BAD_REQUEST
        );
    }

    #[tokio::test]
    async fn few_backups_are_taken_at_once_and_keep_nobody_else_out() {
        let endless = || async {
            let stream = futures::stream::pending::<Result<Bytes, Infallible>>();
            Body::from_stream(stream)
        };
        let app = Router::new()
            .route(backup::PATH, get(endless))
            .fallback(|| async {})
            .layer(from_fn_with_state(Limits::default(), limit));
        let ask = async |path| {
            app.clone()
                .oneshot(request(Method::GET, path))
                .await
                .unwrap()
        };
        let mut taken = Vec::new();
        for _ in 0..SAVING {
            let answer = ask(backup::PATH).await;
            assert_eq!(answer.status(), StatusCode::OK);
            taken.push(answer);
        }
        let one_more = ask(backup::PATH).await;
        assert_eq!(one_more.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(ask("/v1/status").await.status(), StatusCode::OK);
        taken.pop();
        assert_eq!(ask(backup::PATH).await.status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn operators_are_answered_when_requests_that_wait_have_all_slots() {
        let app = Router::new()
            .fallback(|| async {})
            .layer(from_fn_with_state(Limits::new(0, 1, 0, 0), limit));
        let status = async |method, path| {
            let answer = app.clone().oneshot(request(method, path)).await;
            answer.unwrap().status()
        };
        for path in [
            "/metrics",
            "/v1/status",
            "/v1/consensus",
            "/v1/consensus/peers",
            "/v1/backup?consistency=local",
        ] {
            assert_eq!(status(Method::GET, path).await, StatusCode::OK, "{path}");
        }
        let transfer = "/v1/consensus/groups/meta/transfer";
        assert_eq!(status(Method::POST, transfer).await, StatusCode::OK);
        let apps = "/apis/krake.dev/v1/applications";
        let others = status(Method::GET, apps).await;
        assert_eq!(others, StatusCode::TOO_MANY_REQUESTS);
        // Requests that this node answers alone are answered, too.
        for path in [
            "/apis",
            "/apis/krake.dev/v1",
            "/openapi/v3/apis/krake.dev/v1",
            &format!("{apps}?consistency=local"),
            &format!("{apps}?resourceVersion=0&limit=500"),
        ] {
            assert_eq!(status(Method::GET, path).await, StatusCode::OK, "{path}");
        }
    }
}
