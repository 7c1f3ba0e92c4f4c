//! Counts requests, with their status codes and durations.

use std::time::Duration;

use axum::extract::{MatchedPath, Request};
use http::{Method, StatusCode};
use krake_kube_api::Registry as Kinds;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

/// Upper bounds of the histogram's buckets, in seconds: from requests that this node answers alone,
/// to those that wait for a majority until they fail.
const BOUNDS: [f64; 8] = [0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 30.0];

/// The labels of a request. Their number is limited, whatever clients send.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    method: &'static str,
    route: String,
    code: u16,
}

/// All requests since the start. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RequestMetrics {
    answered: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            answered: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(BOUNDS)),
        }
    }
}

/// The labels that are known before a request is answered.
pub(super) struct Asked {
    method: &'static str,
    route: String,
}

impl Asked {
    pub(super) fn new(request: &Request, kinds: &Kinds) -> Self {
        let path = request.extensions().get::<MatchedPath>();
        Self {
            method: name_of(request.method()),
            route: match path {
                Some(path) => path.as_str().to_owned(),
                None => kind_of(request.uri().path(), kinds).to_owned(),
            },
        }
    }
}

fn name_of(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        Method::OPTIONS => "OPTIONS",
        _ => "other",
    }
}

/// The plural of the kind in a path of Kubernetes' API.
fn kind_of<'a>(path: &'a str, kinds: &Kinds) -> &'a str {
    const DISCOVERY: &str = "discovery";
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    let group = match parts.next() {
        Some("api") => Some(""),
        Some("apis") => parts.next(),
        Some("openapi" | "version") => return DISCOVERY,
        _ => return "other",
    };
    let version = parts.next();
    let plural = match parts.next() {
        // Without a kind after its name, the path is about the namespace itself.
        Some("namespaces") => parts.nth(1).or(Some("namespaces")),
        plural => plural,
    };
    match (group, version, plural) {
        (Some(group), Some(version), Some(plural)) => {
            let is_known = kinds.find(group, version, plural).is_some();
            if is_known { plural } else { "other" }
        }
        _ => DISCOVERY,
    }
}

impl RequestMetrics {
    pub(super) fn note(&self, asked: Asked, code: StatusCode, took: Duration) {
        let Asked { method, route } = asked;
        let code = code.as_u16();
        let labels = Labels {
            method,
            route,
            code,
        };
        self.answered.get_or_create(&labels).inc();
        let durations = self.durations.get_or_create(&labels);
        durations.observe(took.as_secs_f64());
    }

    /// Adds the counters to a registry.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "http_requests",
            "RequestMetrics that were answered, by the path's template, or the kind that it is about",
            self.answered.clone(),
        );
        registry.register_with_unit(
            "http_request_duration",
            "How long they took until the answer began",
            Unit::Seconds,
            self.durations.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_have_few_names_whatever_is_asked() {
        let kinds = Kinds::new(krake_node_catalog::kinds::all());
        for (path, name) in [
            ("/apis/krake.dev/v1/applications", "applications"),
            (
                "/apis/krake.dev/v1/namespaces/sites/applications/events",
                "applications",
            ),
            ("/apis/krake.dev/v1/sites/oslo/status", "sites"),
            ("/api/v1/namespaces/default/events", "events"),
            ("/api/v1/namespaces/default", "namespaces"),
            ("/api/v1/namespaces", "namespaces"),
            ("/apis/krake.dev/v1/secrets", "other"),
            ("/apis/krake.dev/v2/applications", "other"),
            ("/apis/krake.dev/v1", "discovery"),
            ("/openapi/v3", "discovery"),
            ("/wp-login.php", "other"),
            ("/", "other"),
        ] {
            assert_eq!(kind_of(path, &kinds), name, "{path}");
        }
        let method = Method::from_bytes(b"BREW").unwrap();
        assert_eq!(name_of(&method), "other");
    }
}
