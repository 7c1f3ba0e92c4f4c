//! The subresource `log` of pods. A container writes one line at its start, which says that the pod
//! is simulated.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use http::{Uri, header};
use jiff::Timestamp;
use krake_kube_api::{ApiError, Freshness, Kind, MemoryStore, Store as _};
use serde::Deserialize;
use serde_json::Value;

use super::object::{list, name, namespace, number, text, uid};

/// The `PodLogOptions` of Kubernetes.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Options {
    container: String,
    follow: Option<String>,
    previous: Option<String>,
    timestamps: Option<String>,
    tail_lines: Option<u64>,
    limit_bytes: Option<usize>,
    since_seconds: Option<u32>,
    since_time: Option<Timestamp>,
}

impl Options {
    fn of(uri: &Uri) -> Result<Self, ApiError> {
        let query = Query::try_from_uri(uri).map(|Query(options)| options);
        query.map_err(|error| ApiError::bad_request(error.body_text()))
    }
}

/// Reads a flag as Kubernetes does. Python's client sends `True` and `False`.
fn is_set(flag: Option<&str>) -> bool {
    flag.is_some_and(|flag| flag != "0" && !flag.eq_ignore_ascii_case("false"))
}

/// The namespace and the name of the pod, if a path is that of a log.
pub(crate) fn pod_in(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix("/api/v1/namespaces/")?;
    match Vec::from_iter(rest.split('/'))[..] {
        [namespace, "pods", name, "log"] => Some((namespace, name)),
        _ => None,
    }
}

/// The container that a request names, or the only one.
fn container<'a>(pod: &'a Value, wanted: &str) -> Result<&'a str, String> {
    let main = list(pod, "/spec/containers");
    let all = main.iter().chain(list(pod, "/spec/initContainers"));
    let names = Vec::from_iter(all.map(|container| text(container, "/name")));
    let pod = name(pod);
    match (wanted, main) {
        ("", [only]) => Ok(text(only, "/name")),
        ("", _) => Err(format!(
            "a container name must be specified for pod {pod}, choose one of: [{}]",
            names.join(" ")
        )),
        _ => (names.into_iter().find(|name| *name == wanted))
            .ok_or_else(|| format!("container {wanted} is not valid for pod {pod}")),
    }
}

/// The log, and whether the answer stays open while the pod runs. Errors are those of Kubernetes.
fn read(
    pod: &Value,
    site: &str,
    options: &Options,
    now: Timestamp,
) -> Result<(Vec<u8>, bool), String> {
    let (own, container) = (name(pod), container(pod, &options.container)?);
    if text(pod, "/spec/nodeName").is_empty() {
        return Ok((Vec::new(), false));
    }
    let mut statuses = list(pod, "/status/containerStatuses").iter();
    let status = statuses
        .find(|status| status["name"] == container)
        .unwrap_or(&Value::Null);
    let subject = format!("container {container:?} in pod {own:?}");
    if text(pod, "/status/phase") == "Pending" {
        let reason = status["state"]["waiting"]["reason"]
            .as_str()
            .unwrap_or("PodInitializing");
        return Err(format!("{subject} is waiting to start: {reason}"));
    }
    let state = match is_set(options.previous.as_deref()) {
        false => &status["state"],
        true if number(status, "/restartCount") > Some(0) => &status["lastState"],
        true => return Err(format!("previous terminated {subject} not found")),
    };
    // Clients recognize a line by its time, so the time must not change when the container ends.
    let starts = [
        text(state, "/running/startedAt"),
        text(state, "/terminated/startedAt"),
        text(pod, "/status/startTime"),
    ];
    let written = starts
        .iter()
        .find_map(|time| time.parse().ok())
        .unwrap_or(now);
    let mut line = format!(
        "This pod is simulated: container {container} of pod {own} at site {site} runs no image. For real logs, use krake-testnet up --kube containers.\n"
    );
    if is_set(options.timestamps.as_deref()) {
        line = format!("{written:.9} {line}");
    }
    let age = now.duration_since(written).as_secs();
    if options.tail_lines == Some(0)
        || options.since_time.is_some_and(|since| written < since)
        || options
            .since_seconds
            .is_some_and(|most| age > i64::from(most))
    {
        line.clear();
    }
    let (mut log, limit) = (line.into_bytes(), options.limit_bytes.unwrap_or(usize::MAX));
    log.truncate(limit);
    let follows = is_set(options.follow.as_deref()) && log.len() < limit;
    Ok((log, follows && state.get("running").is_some()))
}

/// Serves the logs of a cluster.
pub(crate) struct Logs {
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) pods: Kind,
    pub(crate) site: String,
}

impl Logs {
    async fn pod(&self, (namespace, name): (&str, &str)) -> Result<Arc<Value>, ApiError> {
        self.store
            .get(&self.pods, Some(namespace), name, Freshness::Latest)
            .await
    }

    /// Answers a request for the log of the pod with this namespace and name.
    pub(crate) async fn answer(
        self: Arc<Self>,
        pod: (&str, &str),
        uri: &Uri,
    ) -> Result<Response, ApiError> {
        let (options, pod) = (Options::of(uri)?, self.pod(pod).await?);
        let (log, follows) =
            read(&pod, &self.site, &options, Timestamp::now()).map_err(ApiError::bad_request)?;
        let end = stream::once(async move {
            if follows {
                self.until_ended(&pod).await;
            }
            Vec::new()
        });
        let body = Body::from_stream(stream::iter([log]).chain(end).map(Ok::<_, Infallible>));
        Ok(([(header::CONTENT_TYPE, "text/plain")], body).into_response())
    }

    async fn until_ended(&self, pod: &Value) {
        let mut newest = self.store.log().newest();
        while let Ok(found) = self.pod((namespace(pod), name(pod))).await {
            let runs = uid(&found) == uid(pod) && text(&found, "/status/phase") == "Running";
            if !runs || newest.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const START: &str = "2026-01-01T00:00:00Z";

    fn log(phase: &str, state: &Value, query: &str) -> Result<(String, bool), String> {
        let pod = json!({"metadata": {"name": "web"},
            "spec": {"nodeName": "n", "containers": [{"name": "a"}], "initContainers": [{"name": "i"}]},
            "status": {"phase": phase, "containerStatuses": [{"name": "a", "state": state}]}});
        let options = Options::of(&format!("/?{query}").parse().unwrap());
        let options = options.map_err(|error| error.to_string())?;
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let (log, follows) = read(&pod, "paris", &options, now)?;
        Ok((String::from_utf8(log).unwrap(), follows))
    }

    fn running(query: &str) -> Result<(String, bool), String> {
        log("Running", &json!({"running": {"startedAt": START}}), query)
    }

    #[test]
    fn options_select_the_line() {
        let (line, _) = running("").unwrap();
        assert!(line.starts_with("This pod is simulated: container a of pod web at site paris"));
        for (query, expected) in [
            ("tailLines=1&sinceSeconds=90&follow=False", &*line),
            ("sinceTime=2026-01-01T00%3A00%3A00Z", &*line),
            ("sinceTime=2026-01-01T00:00:01Z", ""),
            ("sinceSeconds=30", ""),
            ("tailLines=0", ""),
            ("limitBytes=4&follow=true", "This"),
        ] {
            assert_eq!(running(query), Ok((expected.to_owned(), false)), "{query}");
        }
        assert!(running("container=i").unwrap().0.contains("container i "));
    }

    #[test]
    fn a_log_is_followed_only_while_its_container_runs() {
        let query = "follow=true&timestamps=true";
        let (line, follows) = running(query).unwrap();
        assert!(follows && line.starts_with("2026-01-01T00:00:00.000000000Z This"));
        let ended = json!({"terminated": {"startedAt": START}});
        assert_eq!(log("Succeeded", &ended, query), Ok((line, false)));
    }

    #[test]
    fn a_log_that_does_not_exist_is_an_error() {
        let waiting = json!({"waiting": {"reason": "ErrImagePull"}});
        for (answer, error) in [
            (running("container=b"), "container b is not valid"),
            (running("previous=true"), "previous terminated container"),
            (running("tailLines=many"), "tailLines"),
            (log("Pending", &waiting, ""), "to start: ErrImagePull"),
        ] {
            assert!(answer.unwrap_err().contains(error), "{error}");
        }
    }
}
