//! The metrics of this site's gateways, from their last polls.

use std::sync::Arc;

use krake_node_site::agent::Agent;
use krake_traffic::routes::Poll;
use krake_traffic::usage::{TIME_BOUNDS, Usage};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;
type Labelled<M> = Family<Labels, M>;
/// The label `backend` of a gateway, and its last poll if it is running.
type Polled = (Labels, Option<Arc<Poll>>);

fn with(labels: &[(&'static str, String)], key: &'static str, value: &str) -> Labels {
    let mut all = labels.to_vec();
    all.push((key, value.to_owned()));
    all
}

/// Adds the numbers that this site's gateways have reported last.
pub(super) fn register(registry: &mut Registry, agent: &Agent) {
    let backends = agent.backends().iter();
    let gateways: Vec<Polled> = backends
        .filter(|backend| backend.gateway.routes().is_some())
        .map(|one| (with(&[], "backend", &one.name), one.gateway.running()))
        .collect();
    register_polls(registry, &gateways);
}

fn register_polls(registry: &mut Registry, gateways: &[Polled]) {
    let registry = registry.sub_registry_with_prefix("gateway");
    totals(registry, gateways);
    applications(registry, gateways);
    certificates(registry, gateways);
}

fn totals(registry: &mut Registry, gateways: &[Polled]) {
    let [up, links, open] = [(); 3].map(|()| Labelled::<Gauge>::default());
    let [accepted, received, sent, errors, failures] =
        [(); 5].map(|()| Labelled::<Counter>::default());
    for (backend, poll) in gateways {
        up.get_or_create(backend).set(poll.is_some().into());
        let Some(poll) = poll else { continue };
        links.get_or_create(backend).set(poll.linked.len() as i64);
        for (way, counts) in &poll.traffic {
            let labels = with(backend, "way", way);
            open.get_or_create(&labels).set(counts.open as i64);
            accepted.get_or_create(&labels).inc_by(counts.accepted);
            received.get_or_create(&labels).inc_by(counts.received);
            sent.get_or_create(&labels).inc_by(counts.sent);
        }
        for (reason, count) in &poll.errors {
            let labels = with(backend, "reason", reason);
            errors.get_or_create(&labels).inc_by(*count);
        }
        for (cause, count) in &poll.causes {
            let labels = with(backend, "cause", cause);
            failures.get_or_create(&labels).inc_by(*count);
        }
    }
    registry.register("up", "Whether the gateway asks this node for routes", up);
    registry.register("links", "Other gateways with which it has a link", links);
    let help = "Connections that are open at the gateway";
    registry.register("open_connections", help, open);
    let help = "Connections of the gateway, and DNS queries over UDP";
    registry.register("connections", help, accepted);
    let help = "Bytes that the gateway has received";
    registry.register("received_bytes", help, received);
    registry.register("sent_bytes", "Bytes that the gateway has sent", sent);
    let help = "Connections and requests that the gateway has refused or could not serve";
    registry.register("errors", help, errors);
    let help = "Refusals and failures of the gateway, by their cause";
    registry.register("failures", help, failures);
}

/// The histograms that the gateways have counted for applications.
#[derive(Debug, Default)]
struct AnswerTimes(Vec<(Labels, Usage)>);

impl EncodeMetric for AnswerTimes {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), std::fmt::Error> {
        for (labels, usage) in &self.0 {
            let bounds = TIME_BOUNDS.iter().map(|millis| *millis as f64 / 1e3);
            let classes: Vec<(f64, u64)> = bounds.chain([f64::INFINITY]).zip(usage.times).collect();
            let (seconds, count) = (usage.micros as f64 / 1e6, usage.times.iter().sum::<u64>());
            let mut one = encoder.encode_family(labels)?;
            one.encode_histogram::<NoLabelSet>(seconds, count, &classes, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn applications(registry: &mut Registry, gateways: &[Polled]) {
    let [requests, connections, errors, received, sent] =
        [(); 5].map(|()| Labelled::<Counter>::default());
    let mut times = AnswerTimes::default();
    for (backend, poll) in gateways {
        let Some(poll) = poll else { continue };
        for (key, usage) in &poll.usage {
            let Some((namespace, app)) = key.split_once('/') else {
                continue;
            };
            let labels = with(&with(backend, "namespace", namespace), "app", app);
            for (index, count) in usage.requests.into_iter().enumerate() {
                if count > 0 {
                    let labels = with(&labels, "code", &format!("{}xx", index + 1));
                    requests.get_or_create(&labels).inc_by(count);
                }
            }
            for (cause, count) in &usage.errors {
                let labels = with(&labels, "cause", cause);
                errors.get_or_create(&labels).inc_by(*count);
            }
            connections.get_or_create(&labels).inc_by(usage.connections);
            received.get_or_create(&labels).inc_by(usage.received);
            sent.get_or_create(&labels).inc_by(usage.sent);
            if usage.times.iter().any(|count| *count > 0) {
                times.0.push((labels, usage.clone()));
            }
        }
    }
    let help = "HTTP requests for an application that have entered at the gateway";
    registry.register("app_requests", help, requests);
    let help = "Connections to an application that the gateway passes on as they are";
    registry.register("app_connections", help, connections);
    let help = "Requests and connections of an application that the gateway could not serve";
    registry.register("app_errors", help, errors);
    let help = "Bytes from the clients of an application";
    registry.register("app_received_bytes", help, received);
    let help = "Bytes to the clients of an application";
    registry.register("app_sent_bytes", help, sent);
    let help = "Time until the answer to a request began";
    registry.register("app_answer_seconds", help, times);
}

fn certificates(registry: &mut Registry, gateways: &[Polled]) {
    let [start, end, missing] = [(); 3].map(|()| Labelled::<Gauge>::default());
    for (backend, poll) in gateways {
        let Some(poll) = poll else { continue };
        for (name, validity) in &poll.validities {
            let labels = with(backend, "name", name);
            let [from, until] = [validity.from, validity.until].map(|at| at.as_millis() / 1000);
            start.get_or_create(&labels).set(from);
            end.get_or_create(&labels).set(until);
        }
        let announced = poll.announcement.certificates.values();
        let count = announced.filter(|one| !one.valid).count();
        missing.get_or_create(backend).set(count as i64);
    }
    let help = "Time from which a certificate of the gateway is valid";
    registry.register("certificate_start_timestamp_seconds", help, start);
    let help = "Time at which a certificate of the gateway ends";
    registry.register("certificate_end_timestamp_seconds", help, end);
    let help = "Names for which the gateway needs a certificate and has no valid one";
    registry.register("certificates_missing", help, missing);
}

#[cfg(test)]
pub(super) mod tests {
    use prometheus_client::encoding::text::encode;
    use serde_json::json;

    use super::*;

    /// A registry with the metrics of a gateway that has seen a bit of everything.
    pub(in crate::api) fn example() -> Registry {
        let shop = json!({"requests": [0, 7, 0, 0, 2], "errors": {"pod_refused": 2}, "sent": 90,
            "times": [4, 3, 0, 0, 0, 0, 0, 2], "micros": 30_500_000});
        let validity = json!({"from": "1970-01-01T00:01:00Z", "until": "1970-01-01T00:02:00Z"});
        let poll = json!({
            "announcement": {"certificates": {"*.a.zone": {"valid": true}, "*.b.zone": {}}},
            "causes": {"pod_refused": 2, "no_route": 0},
            "usage": {"a/shop": shop, "a/db": {"connections": 3}},
            "validities": {"*.a.zone": validity},
        });
        let poll: Poll = serde_json::from_value(poll).unwrap();
        let mut registry = Registry::with_prefix("krake");
        let gateway = (with(&[], "backend", "b"), Some(Arc::new(poll)));
        register_polls(&mut registry, &[gateway]);
        registry
    }

    #[test]
    fn a_poll_becomes_series_for_causes_applications_and_certificates() {
        let mut text = String::new();
        encode(&mut text, &example()).unwrap();
        let text = text.replace(r#"backend="b",namespace="a",app="#, "");
        for sample in [
            r#"up{backend="b"} 1"#,
            r#"failures_total{backend="b",cause="no_route"} 0"#,
            r#"app_requests_total{"shop",code="2xx"} 7"#,
            r#"app_errors_total{"shop",cause="pod_refused"} 2"#,
            r#"app_sent_bytes_total{"shop"} 90"#,
            r#"app_connections_total{"db"} 3"#,
            r#"app_answer_seconds_sum{"shop"} 30.5"#,
            r#"app_answer_seconds_bucket{le="0.025","shop"} 7"#,
            r#"app_answer_seconds_bucket{le="+Inf","shop"} 9"#,
            r#"certificate_end_timestamp_seconds{backend="b",name="*.a.zone"} 120"#,
            r#"certificates_missing{backend="b"} 1"#,
        ] {
            let line = format!("krake_gateway_{sample}\n");
            assert!(text.contains(&line), "{line} in {text}");
        }
        assert!(!text.contains("4xx"), "{text}");
        assert!(!text.contains(r#"seconds_count{"db"#), "{text}");
    }
}
