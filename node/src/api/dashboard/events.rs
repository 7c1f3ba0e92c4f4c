//! `/v1/dashboard/events`: server-sent events with what has changed, once a second.
//!
//! An event is made only when the connection has room for it. A slow client therefore gets fewer
//! events, each with more changes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use http::{HeaderName, header};
use krake_answers::dashboard::Cursor;
use krake_kube_api::ApiError;
use krake_kube_api::serve::Peer;
use krake_login::sessions::is_session;
use krake_node_objects::access::{Caller, Proof};
use tokio::time::{Interval, MissedTickBehavior};

use super::Dashboard;
use crate::api::ApiState;
use crate::api::guard::{Admitted, bearer};
use crate::api::json::ProblemJson;
use crate::api::limits::hold;

pub(in crate::api) const PATH: &str = "/v1/dashboard/events";
/// The time between two events. Empty ones tell the page that its data is still current.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most streams of one user at one node.
pub(in crate::api) const OF_USER_MAX: usize = 32;
/// The most streams of a node. Each one can hold an event with all applications until it is sent.
const STREAMS_MAX: usize = 256;

struct Stream {
    shared: ApiState,
    caller: Arc<Caller>,
    token: String,
    peer: Arc<Peer>,
    cursor: Cursor,
    ticks: Interval,
}

impl Stream {
    /// The next event, unless the client's credential has ended.
    async fn next(mut self) -> Option<(String, Self)> {
        self.ticks.tick().await;
        if self.caller.proof != Proof::Socket || is_session(&self.token) {
            let access = &self.shared.parts.access;
            let caller = access
                .authenticate(&self.token, &self.peer.certificates)
                .await;
            self.caller = Arc::new(caller.ok()?);
        }
        let mut feed = Arc::clone(&self.shared.dashboard.feed).lock_owned().await;
        // The first event reads all applications.
        let event = tokio::task::spawn_blocking(move || {
            (
                feed.event(&self.shared, &self.caller, &mut self.cursor),
                self,
            )
        });
        event.await.ok()
    }
}

impl Dashboard {
    fn stream_of(&self, user: &str) -> Result<Arc<()>, ApiError> {
        let mut streams = self.streams.lock();
        let count = |open: &Arc<()>| Arc::strong_count(open) - 1;
        streams.retain(|_, open| count(open) > 0);
        let all: usize = streams.values().map(count).sum();
        let own = streams.entry(user.to_owned()).or_default();
        if all >= STREAMS_MAX || count(own) >= OF_USER_MAX {
            let text = format!(
                "a node serves {STREAMS_MAX} dashboards, and {OF_USER_MAX} for one user: close one, or use another node"
            );
            return Err(ApiError::new(429, "TooManyRequests", text));
        }
        Ok(Arc::clone(own))
    }
}

pub(in crate::api) async fn stream(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let place = shared.dashboard.stream_of(admitted.caller.share())?;
    let stopped = shared.dashboard.stop.clone().cancelled_owned();
    let last = request.headers().get("last-event-id");
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let stream = Stream {
        shared,
        caller: Arc::clone(&admitted.caller),
        token: bearer(request.headers()).to_owned(),
        peer: request.extensions().get().cloned().unwrap_or_default(),
        cursor: Cursor::after(last.and_then(|id| id.to_str().ok()).unwrap_or_default()),
        ticks,
    };
    let events = futures::stream::unfold(stream, Stream::next).take_until(stopped);
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // An nginx in front of the node would otherwise hold events back.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    Ok((headers, hold(body, place)).into_response())
}
