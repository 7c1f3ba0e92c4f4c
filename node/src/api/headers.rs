//! The headers of every answer: which site answers, and how many members its node hears. Requests
//! are also counted here.

use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue};
use krake_node_federation::federation::Federation;
use parking_lot::Mutex;

use super::ApiState;
use super::request_metrics::Asked;

/// How long a coverage is reused. Computing it takes a look at every member.
const COVERAGE_AGE: Duration = Duration::from_millis(250);
/// The most sites that `krake-unheard` names.
const UNHEARD_MAX: usize = 5;

/// The headers `krake-coverage` and `krake-unheard`, and when they were computed.
#[derive(Default)]
pub(super) struct Coverage(Mutex<Option<(Instant, HeaderMap)>>);

fn coverage(federation: &Federation) -> HeaderMap {
    let (heard, members) = federation.coverage();
    let unheard = federation.network.unheard();
    let all = (heard < members).then(|| federation.catalog.members());
    let silent = all
        .iter()
        .flatten()
        .filter(|member| unheard.contains_key(&member.node));
    let names = silent.map(|member| &member.site.name).take(UNHEARD_MAX);
    let texts = [
        ("krake-coverage", format!("{heard}/{members}")),
        ("krake-unheard", itertools::join(names, ",")),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    texts
        .filter_map(|(name, text)| Some((HeaderName::from_static(name), text.parse().ok()?)))
        .collect()
}

impl Coverage {
    fn of(&self, federation: &Federation) -> HeaderMap {
        let mut known = self.0.lock();
        known.take_if(|(at, _)| at.elapsed() >= COVERAGE_AGE);
        let (_, headers) = known.get_or_insert_with(|| (Instant::now(), coverage(federation)));
        headers.clone()
    }
}

/// Adds the headers, and counts the request.
pub(super) async fn add(State(shared): State<ApiState>, request: Request, next: Next) -> Response {
    let (begun, asked) = (
        Instant::now(),
        Asked::new(&request, &shared.parts.service.registry),
    );
    let mut response = next.run(request).await;
    shared
        .requests
        .note(asked, response.status(), begun.elapsed());
    let (federation, headers) = (&shared.parts.federation, response.headers_mut());
    if let Ok(site) = HeaderValue::from_str(&federation.site) {
        headers.insert("krake-served-by", site);
    }
    headers.extend(shared.coverage.of(federation));
    response
}
