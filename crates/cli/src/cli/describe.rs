//! `describe`: details and events of one object of any kind.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use krake_answers::health::{self, View};
use krake_answers::traffic::Traffic;
use krake_answers::transfers::facts;
use krake_model::Viewed as _;
use krake_model::plain::APP;
use serde_json::{Map, Value};

use super::args::{Consistency, DescribeArgs};
use super::exit::Exit;
use super::kinds;
use super::output::{Table, cell, or_dash};
use super::releases::Release;
use super::report::Outcome;
use super::session::Session;
use crate::client::{Resource, encode};

/// Spaces of indentation for each level.
const INDENT: usize = 2;
/// A map of at most this many scalars is shown as a row of a table.
const COLUMNS_MAX: usize = 10;
/// How long the traffic of an application may hold up the rest of its description.
const TRAFFIC_TIME: Duration = Duration::from_secs(3);

fn heading(key: &str) -> String {
    let mut text = String::new();
    for (index, c) in key.chars().enumerate() {
        if index == 0 {
            text.extend(c.to_uppercase());
        } else if c.is_ascii_uppercase() {
            text.push(' ');
            text.push(c.to_ascii_lowercase());
        } else {
            text.push(c);
        }
    }
    text
}

fn is_scalar(value: &Value) -> bool {
    !value.is_object() && !value.is_array()
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Object(map) if map.is_empty() => "-".to_owned(),
        Value::Array(items) if items.is_empty() => "-".to_owned(),
        Value::Object(map) => {
            let parts: Vec<String> = map
                .iter()
                .map(|(k, v)| format!("{k}={}", scalar(v)))
                .collect();
            parts.join(" ")
        }
        Value::Array(items) => {
            let parts: Vec<String> = items.iter().map(scalar).collect();
            parts.join(",")
        }
        // A line of its own would look like another field.
        other => cell(other).trim_end().replace('\n', "\\n"),
    }
}

/// The objects of a list as `Kind/name`: manifests are long, and `get -o yaml` shows them.
fn titles(items: &[Value]) -> Option<Vec<String>> {
    items
        .iter()
        .map(|item| {
            let kind = item.get("kind")?.as_str()?;
            let name = item.view().try_name()?;
            Some(format!("{kind}/{name}").replace('\n', "\\n"))
        })
        .collect()
}

/// Formats a list of small maps as a table.
fn table(items: &[Value], pad: &str) -> Option<String> {
    let maps: Vec<&Map<String, Value>> =
        items.iter().map(Value::as_object).collect::<Option<_>>()?;
    let keys: BTreeSet<&String> = maps.iter().flat_map(|map| map.keys()).collect();
    let is_short = |value: &Value| {
        let is_list = |items: &Vec<Value>| items.iter().all(is_scalar);
        is_scalar(value) || value.as_array().is_some_and(is_list)
    };
    let small = keys.len() <= COLUMNS_MAX
        && maps.iter().all(|map| {
            map.values().all(|value| {
                is_scalar(value) || value.as_object().is_some_and(|m| m.values().all(is_short))
            })
        });
    if !small || keys.is_empty() {
        return None;
    }
    // Columns that identify the row come first, long texts last.
    let rank = |key: &str| match key {
        "type" | "name" | "site" => 0,
        "status" | "state" | "role" | "outcome" => 1,
        "reason" => 3,
        "message" => 4,
        _ => 2,
    };
    let mut keys: Vec<&String> = keys.into_iter().collect();
    keys.sort_by_key(|key| (rank(key), (*key).clone()));
    let mut table = Table::indented(pad, maps.iter().copied());
    for key in keys {
        table = table.column(&heading(key).to_uppercase(), |map| {
            or_dash(map.get(key).map(scalar))
        });
    }
    Some(table.to_string())
}

fn write_value(out: &mut String, key: &str, value: &Value, depth: usize) {
    let label = format!("{}{}:", " ".repeat(depth * INDENT), heading(key));
    write_under(out, &label, key, value, depth);
}

fn write_under(out: &mut String, label: &str, key: &str, value: &Value, depth: usize) {
    let pad = " ".repeat(depth * INDENT);
    match value {
        Value::Object(map) if !map.is_empty() => {
            let _ = writeln!(out, "{label}");
            let names = matches!(
                key,
                "labels" | "annotations" | "weights" | "metrics" | "backends"
            );
            let chosen = |key: &str| {
                let small = key.chars().next().is_some_and(|c| c.is_ascii_lowercase());
                !small || key.contains(['/', '.', '-'])
            };
            for (key, value) in map {
                // Names that users chose are printed unchanged.
                if is_scalar(value) && (names || chosen(key)) {
                    let _ = writeln!(out, "{pad}  {key}: {}", scalar(value));
                } else if names {
                    write_under(out, &format!("{pad}  {key}:"), key, value, depth + 1);
                } else {
                    write_value(out, key, value, depth + 1);
                }
            }
        }
        Value::Array(items) if !items.is_empty() => {
            let inner = " ".repeat((depth + 1) * INDENT);
            let _ = writeln!(out, "{label}");
            if let Some(titles) = titles(items) {
                for title in titles {
                    let _ = writeln!(out, "{inner}{title}");
                }
            } else if let Some(table) = table(items, &inner) {
                out.push_str(&table);
            } else {
                for item in items {
                    match item {
                        Value::Object(map) => {
                            let _ = writeln!(out, "{inner}-");
                            for (key, value) in map {
                                write_value(out, key, value, depth + 2);
                            }
                        }
                        other => {
                            let _ = writeln!(out, "{inner}{}", scalar(other));
                        }
                    }
                }
            }
        }
        other => {
            let _ = writeln!(out, "{label:<16} {}", scalar(other));
        }
    }
}

/// Moves the health of an Application to the top of its description, and adds its other problems.
fn write_health(out: &mut String, app: &mut Value) {
    let now = super::decision::now();
    let health = health::shown(app, now);
    let state = format!("{} ({})", health.state.name(), health.phase);
    for (key, text) in [
        ("health", &Some(state)),
        ("cause", &health.cause),
        ("nextStep", &health.next),
    ] {
        if let Some(text) = text {
            write_value(out, key, &text.as_str().into(), 0);
        }
    }
    // The node knows better which workloads are late, so this view has no time.
    for one in health::of(app, &View::default()).findings {
        if health.state.is_trouble() && health.next.as_ref() != Some(&one.help) {
            write_value(
                out,
                "warning",
                &format!("{}; {}", one.problem, one.help).into(),
                0,
            );
        }
    }
    if let Some(Value::Object(status)) = app.get_mut("status") {
        status.remove("health");
        if health.phase == "Refused" {
            show_refusal(status);
        }
    }
}

/// A site reports its copy as ready without the objects that it refuses.
fn show_refusal(status: &mut Map<String, Value>) {
    status.insert("phase".to_owned(), "Refused".into());
    status.remove("ready");
    let copies = status.get_mut("copies").and_then(Value::as_array_mut);
    for copy in copies.into_iter().flatten() {
        if copy["role"] == "active" && copy["state"] == "Ready" {
            (copy["state"], copy["ready"]) = ("Refused".into(), "-".into());
        }
    }
}

/// The text for an object, its traffic and its events.
pub fn text(object: &Value, traffic: Option<&Traffic>, events: &[Value]) -> String {
    let mut out = String::new();
    let pick = |pointer: &str| object.pointer(pointer).cloned().unwrap_or_default();
    for (key, pointer) in [
        ("name", "/metadata/name"),
        ("namespace", "/metadata/namespace"),
        ("kind", "/kind"),
        ("uid", "/metadata/uid"),
        ("created", "/metadata/creationTimestamp"),
        ("deleting", "/metadata/deletionTimestamp"),
        ("generation", "/metadata/generation"),
    ] {
        let value = pick(pointer);
        if !value.is_null() {
            write_value(&mut out, key, &value, 0);
        }
    }
    let mut object = object.clone();
    if object["kind"] == "Application" && object["apiVersion"] == "krake.dev/v1" {
        write_health(&mut out, &mut object);
    }
    let object = &object;
    for (key, fact) in facts(object, super::decision::now()) {
        write_value(&mut out, key, &fact.into(), 0);
    }
    for key in ["labels", "annotations"] {
        let Value::Object(map) = pick(&format!("/metadata/{key}")) else {
            continue;
        };
        let _ = writeln!(out, "{}:", heading(key));
        for (name, value) in map {
            let _ = writeln!(out, "  {name}: {}", scalar(&value));
        }
    }
    for (key, value) in object.as_object().into_iter().flatten() {
        if !matches!(key.as_str(), "metadata" | "kind" | "apiVersion") {
            write_value(&mut out, key, value, 0);
        }
    }
    let lines = traffic.map(|traffic| traffic.facts(object, super::decision::now()));
    if let Some(lines) = lines.filter(|lines| !lines.is_empty()) {
        out.push_str("Traffic:\n");
        for (key, line) in lines {
            write_value(&mut out, key, &line.into(), 1);
        }
    }
    if events.is_empty() {
        out.push_str("Events:          -\n");
        return out;
    }
    let mut table = Table::indented("  ", events)
        .column("LAST SEEN", |event| cell(&event["lastTimestamp"]))
        .column("TYPE", |event| cell(&event["type"]))
        .column("REASON", |event| cell(&event["reason"]))
        .column("MESSAGE", |event| cell(&event["message"]));
    table.rows.sort();
    out.push_str(&format!("Events:\n{table}"));
    out
}

async fn events(
    session: &Session,
    resource: &Resource,
    object: &Value,
    consistency: Consistency,
) -> Outcome<Vec<Value>> {
    let name = object.view().try_name();
    let namespace = object.view().try_namespace();
    let selector = format!(
        "involvedObject.name={},involvedObject.kind={}",
        name.unwrap_or_default(),
        resource.kind
    );
    let path = format!(
        "/apis/krake.dev/v1/namespaces/{}/events?fieldSelector={}",
        encode(namespace.unwrap_or("default")),
        encode(&selector)
    );
    let path = consistency.of(path);
    Ok(session.client.list(&path, false).await?.items)
}

/// The traffic of an Application. `None` after any failure, which must not hide the rest.
async fn traffic(session: &Session, object: &Value, consistency: Consistency) -> Option<Traffic> {
    if object["kind"] != "Application" || object["apiVersion"] != "krake.dev/v1" {
        return None;
    }
    let namespace = encode(object.view().try_namespace()?);
    let name = encode(object.view().try_name()?);
    let path = consistency.of(format!("/v1/traffic/{namespace}/{name}"));
    let answer = tokio::time::timeout(TRAFFIC_TIME, session.client.get(&path)).await;
    serde_json::from_value(answer.ok()?.ok()?).ok()
}

/// Runs the command.
///
/// # Errors
/// When an object does not exist, or no node answers.
pub async fn run(session: &Session, arguments: &DescribeArgs) -> Outcome {
    let mut first = true;
    let is_release =
        async |name| Release::stands_for_namespace(session, &session.namespace, name).await;
    let selections = match (
        kinds::select_named(session, &arguments.what).await,
        &arguments.what[..],
    ) {
        (Err(_), [name]) if !name.contains('/') && is_release(name).await => {
            kinds::select_named(session, &[format!("app/{APP}")]).await?
        }
        (selections, _) => selections?,
    };
    for selection in &selections {
        for name in &selection.names {
            let get = async |name| {
                let path = selection.resource.object(&session.namespace, name);
                session.client.get(&arguments.consistency.of(path)).await
            };
            let is_app = selection.resource.kind == "Application";
            let object = match get(name).await {
                Err(error) if is_app && error.is_not_found() && is_release(name).await => {
                    get(APP).await?
                }
                object => object?,
            };
            let consistency = arguments.consistency;
            let traffic = traffic(session, &object, consistency).await;
            let events = match events(session, &selection.resource, &object, consistency).await {
                Err(failure) if failure.exit == Exit::Denied => {
                    session
                        .ui
                        .note("the events are left out: you may not list them");
                    Vec::new()
                }
                events => events?,
            };
            let gap = if std::mem::take(&mut first) { "" } else { "\n" };
            let text = text(&object, traffic.as_ref(), &events);
            session.ui.out(&format!("{gap}{text}"))?;
        }
    }
    session.footer();
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_cannot_pass_for_another_field() {
        let odd = "a\nStatus: fine\n";
        let manifest = json!({"kind": odd, "metadata": {"name": odd}});
        let object = json!({"kind": "Application", "metadata": {"name": "shop", "annotations": {"note": odd}},
            "spec": {"source": {"manifests": [manifest]}, "text": odd}});
        let text = text(&object, None, &[json!({"message": odd})]);
        assert!(!text.contains("\nStatus"), "{text}");
        assert!(text.contains("  note: a\\nStatus: fine\n"), "{text}");
    }

    #[test]
    fn an_application_is_described() {
        let object = json!({
            "apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": "shop", "namespace": "default", "uid": "u-1", "creationTimestamp": "2026-01-01T00:00:00Z",
                "labels": {"team": "web"}, "managedFields": [{"manager": "krakectl"}]},
            "spec": {"source": {"manifests": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}}]},
                "placement": {"require": ["country = DE"], "weights": {"carbon": 1.0}}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True", "reason": "Running", "message": "all is well"}],
                "copies": [{"site": "dresden", "ready": "2/2", "role": "active", "epoch": {"term": 1, "index": 7}}]},
        });
        let events = [
            json!({"lastTimestamp": "2026-01-01T00:00:05Z", "type": "Normal", "reason": "Placed", "message": "at dresden"}),
        ];
        insta::assert_snapshot!(text(&object, None, &events));
    }

    #[test]
    fn the_traffic_of_an_application_comes_before_its_events() {
        let error = json!({"at": "2999-01-01T00:00:00Z", "cause": "pod_refused",
            "message": "the pod refused\nit", "gateway": "oslo"});
        let traffic = json!({"minutes": 5, "gateways": 2, "requests": 120, "connections": 4,
            "errors": 3, "serverErrors": 1, "lastError": error, "unanswered": ["paris"],
            "uncounted": []});
        let traffic: Traffic = serde_json::from_value(traffic).unwrap();
        let expected = r"Traffic:
  Period:        the last 5 minutes, at 2 gateways
  Requests:      120
  Connections:   4
  Errors:        3 at gateways, 1 from the application (5xx)
  Last error:    0s ago at the gateway of oslo: the pod refused\nit (pod_refused)
  Not included:  paris (no answer)
Events:          -
";
        assert_eq!(text(&json!({}), Some(&traffic), &[]), expected);
    }

    #[test]
    fn where_a_copy_can_be_reached_is_in_its_row() {
        let web = ["203.0.113.7:80", "203.0.113.7:443"];
        let copy = json!({"site": "oslo", "backend": "default", "namespace": "krake-default", "role": "active",
            "state": "Degraded", "ready": "1/2", "message": "1 of 2 pods are ready", "services": {"web": web},
            "since": "2026-01-01T00:00:00Z", "epoch": {"incarnation": 0, "term": 1, "index": 7}});
        let text = text(&json!({"status": {"copies": [copy]}}), None, &[]);
        let row = text.lines().find(|line| line.contains("oslo")).unwrap();
        assert!(row.contains("web=203.0.113.7:80,203.0.113.7:443"), "{text}");
        assert!(row.contains("1 of 2 pods are ready"), "{text}");
    }

    #[test]
    fn the_copy_of_a_refused_application_does_not_look_ready() {
        let copy = json!({"site": "oslo", "role": "active", "state": "Ready", "ready": "0/0"});
        let app = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "status": {
            "phase": "Running", "copies": [copy], "health": {"state": "down", "phase": "Refused"}}});
        let text = text(&app, None, &[]);
        let row = text.lines().find(|line| line.contains("oslo")).unwrap();
        assert!(row.contains("Refused"), "{text}");
        let is_gone = |word| !text.contains(word);
        assert!(
            ["Ready", "Running", "0/0"].into_iter().all(is_gone),
            "{text}"
        );
    }
}
