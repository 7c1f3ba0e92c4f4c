//! `/v1/traffic`: what the gateways have counted for an application. Also its public address.

use krake_model::Timestamp;
use krake_workload::list;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::transfers::span;

/// The traffic of an application in the last minutes, summed over the gateways.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Traffic {
    /// The minutes that the sums cover.
    pub minutes: u64,
    /// The number of gateways in the sums. Without any, the sums say nothing.
    pub gateways: u64,
    /// HTTP requests.
    pub requests: u64,
    /// Connections that gateways pass on as they are: TLS, TCP, and those of pods.
    pub connections: u64,
    /// Requests and connections that a gateway could not serve.
    pub errors: u64,
    /// Requests that the application itself has answered with 5xx.
    pub server_errors: u64,
    /// The newest error, which may be older than the sums.
    pub last_error: Option<TrafficError>,
    /// The gateways that have not answered.
    pub unanswered: Vec<String>,
    /// The gateways that have too many applications to count this one by itself.
    pub uncounted: Vec<String>,
}

/// A request or a connection that a gateway could not serve.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TrafficError {
    /// When that was.
    pub at: Timestamp,
    /// The cause, for clients.
    pub cause: String,
    /// The cause, for people.
    pub message: String,
    /// The name of the gateway.
    pub gateway: String,
}

impl Traffic {
    /// The lines about it, each with a key. There are none without gateways, and none for an
    /// application that has neither an address nor traffic.
    pub fn facts(&self, app: &Value, now: Timestamp) -> Vec<(&'static str, String)> {
        let mut facts = Vec::new();
        let is_used = self.requests > 0 || self.connections > 0 || self.last_error.is_some();
        if !is_used && address_of(app).is_none() {
            return facts;
        }
        if self.gateways > 0 {
            let (minutes, gateways) = (self.minutes, self.gateways);
            let plural = if gateways == 1 { "" } else { "s" };
            let period = format!("the last {minutes} minutes, at {gateways} gateway{plural}");
            let errors = format!(
                "{} at gateways, {} from the application (5xx)",
                self.errors, self.server_errors
            );
            facts.extend([
                ("period", period),
                ("requests", self.requests.to_string()),
                ("connections", self.connections.to_string()),
                ("errors", errors),
            ]);
        }
        if let Some(TrafficError {
            at,
            cause,
            message,
            gateway,
        }) = &self.last_error
        {
            let age = span(now.millis_since(*at) / 1000);
            let text = format!("{age} ago at the gateway of {gateway}: {message} ({cause})");
            facts.push(("lastError", text));
        }
        for (names, why) in [
            (&self.unanswered, "no answer"),
            (&self.uncounted, "too many applications to count each"),
        ] {
            if !names.is_empty() {
                facts.push(("notIncluded", format!("{} ({why})", names.join(", "))));
            }
        }
        facts
    }
}

/// The public address to show for an Application: the first with `https://`, or else the first.
pub fn address_of(app: &Value) -> Option<&str> {
    let all = list(&app["status"], "addresses").iter();
    let all = all.filter_map(Value::as_str);
    all.min_by_key(|address| !address.starts_with("https://"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(addresses: &[&str]) -> Value {
        json!({"status": {"addresses": addresses}})
    }

    #[test]
    fn an_address_with_https_is_preferred() {
        assert_eq!(address_of(&json!({})), None);
        assert_eq!(address_of(&with(&["a", "b:5432"])), Some("a"));
        let app = with(&["a", "b", "https://a", "https://b"]);
        assert_eq!(address_of(&app), Some("https://a"));
    }

    #[test]
    fn zeros_are_shown_only_for_an_exposed_application_and_gateways_that_answer() {
        let (exposed, inner, now) = (with(&["a"]), with(&[]), Timestamp::default());
        let mut traffic = Traffic::default();
        assert!(traffic.facts(&exposed, now).is_empty());
        traffic.unanswered.push("oslo".to_owned());
        let silent = ("notIncluded", "oslo (no answer)".to_owned());
        assert_eq!(traffic.facts(&exposed, now), [silent]);
        traffic.gateways = 1;
        assert_eq!(traffic.facts(&exposed, now).len(), 5);
        assert!(traffic.facts(&inner, now).is_empty());
        traffic.connections = 1;
        assert_eq!(traffic.facts(&inner, now).len(), 5);
    }
}
