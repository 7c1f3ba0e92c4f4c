//! The kinds of `krake.dev/v1`, and Namespace: their schemas and the columns of their tables.
//!
//! The schema of an Application's `spec` is derived from [`ApplicationSpec`].

pub mod access;
pub mod plain;

use krake_kube_api::schema::prune_unknown;
use krake_kube_api::{Cause, Column, Kind};
use krake_model::metric::{MetricSpec, PlacementDefaultsSpec};
use krake_model::volume::{KEEP_VOLUMES, VolumeSpec};
use krake_model::{AppKey, AppUid, ApplicationSpec};
use krake_owner::status::EventDraft;
use krake_spec::FieldError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use self::plain::ADVICE;

/// The API group of the federation's own kinds.
pub const GROUP: &str = "krake.dev";
/// The plural of the kind Metric.
pub const METRICS: &str = "metrics";
/// The plural of the kind PlacementDefaults.
pub const PLACEMENT_DEFAULTS: &str = "placementdefaults";
/// The name of the only object of the kind PlacementDefaults.
pub const DEFAULTS_NAME: &str = "default";
/// The API version of the federation's own kinds.
pub const VERSION: &str = "v1";
/// Finalizer that keeps an application until no site holds a copy of it.
pub const FINALIZER: &str = "krake.dev/copies";
/// Finalizer that keeps a deleted site until its node has left the federation.
pub const MEMBER_FINALIZER: &str = "krake.dev/member";
/// Annotation of a site that leaves without waiting for the applications that run there.
pub const FORCED: &str = "krake.dev/forced";

/// The annotation of an application with the user that has created it.
pub const CREATED_BY: &str = "krake.dev/created-by";
/// The annotation of an application with the user that has changed its spec last.
pub const CHANGED_BY: &str = "krake.dev/changed-by";

/// Fields of a site's spec that operators set through the API. The site's node writes the others.
pub const DECIDED: [&str; 2] = ["cordoned", "draining"];

/// Whether the applications of a site are moving away.
pub fn is_draining(site: &Value) -> bool {
    site["spec"]["draining"] == true
}

/// Whether a site takes no new applications. Draining includes this.
pub fn is_cordoned(site: &Value) -> bool {
    site["spec"]["cordoned"] == true || is_draining(site)
}

/// Whether an object has a finalizer of this name.
pub fn has_finalizer(object: &Value, name: &str) -> bool {
    let finalizers = object.pointer("/metadata/finalizers");
    let mut finalizers = finalizers.and_then(Value::as_array).into_iter().flatten();
    finalizers.any(|finalizer| finalizer == name)
}

/// The manifests of an Application object.
pub fn manifests_of(application: &Value) -> &[Value] {
    application["spec"]["source"]["manifests"]
        .as_array()
        .map_or(&[], Vec::as_slice)
}

/// Whether the volumes of an application outlast its deletion.
pub fn keeps_volumes(application: &Value) -> bool {
    application["metadata"]["annotations"][KEEP_VOLUMES] == "true"
}

/// An Event object about an application.
pub fn event(app: &AppKey, uid: AppUid, draft: &EventDraft, name: &str) -> Value {
    let time = crate::clock::now().to_seconds_string();
    json!({
        "apiVersion": "krake.dev/v1",
        "kind": "Event",
        "metadata": {
            "name": name,
            "namespace": app.namespace,
            "uid": uuid::Uuid::new_v4(),
            "creationTimestamp": time,
        },
        "involvedObject": {
            "apiVersion": "krake.dev/v1",
            "kind": "Application",
            "namespace": app.namespace,
            "name": app.name,
            "uid": uid,
        },
        "type": draft.kind,
        "reason": draft.reason,
        "message": draft.message,
        "source": {"component": "krake"},
        "reportingComponent": "krake",
        "reportingInstance": "",
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    })
}

/// Reads the spec of a stored application. A node of another version may have accepted fields or
/// values that this one does not know: these are left out, and the first of them is returned.
pub fn spec_of(application: &Value) -> (ApplicationSpec, Option<FieldError>) {
    let read = |application: &Value| {
        let spec = application.get("spec").cloned().unwrap_or_default();
        serde_json::from_value::<ApplicationSpec>(spec)
    };
    if let Ok(spec) = read(application) {
        return (spec, None);
    }
    let mut known = application.clone();
    let mut wrong = prune_unknown(&application_schema(), &mut known);
    let spec = read(&known).unwrap_or_else(|error| {
        wrong.insert(0, Cause::new("spec", error.to_string()));
        // One value cannot be read. Keep all parts of the spec that do not contain it.
        let spec = &known["spec"];
        ApplicationSpec {
            source: part(spec, "source").unwrap_or_default(),
            placement: part(spec, "placement"),
            migration: part(spec, "migration"),
            failover: part(spec, "failover"),
            expose: part(spec, "expose").unwrap_or_default(),
            overrides: part(spec, "overrides").unwrap_or_default(),
            rollout: part(spec, "rollout"),
        }
    });
    let first = wrong.into_iter().next().map(|cause| FieldError {
        path: cause.field,
        message: cause.message,
    });
    (spec, first)
}

fn part<T: DeserializeOwned>(spec: &Value, name: &str) -> Option<T> {
    serde_json::from_value(spec.get(name)?.clone()).ok()
}

/// The message for a spec that a node of another version accepted and this one does not.
pub fn unsupported(error: &FieldError) -> String {
    // The other lines only show the position in a constraint.
    let why = error.message.lines().next().unwrap_or_default();
    format!(
        "{} is not valid in this version of krake-node ({why}): correct it, or run the newest version at every site",
        error.path
    )
}

fn kind(name: &str, plural: &str, short: &[&str], namespaced: bool) -> Kind {
    Kind {
        group: GROUP.to_owned(),
        version: VERSION.to_owned(),
        kind: name.to_owned(),
        plural: plural.to_owned(),
        singular: name.to_lowercase(),
        short_names: short.iter().map(|s| (*s).to_owned()).collect(),
        categories: Vec::new(),
        namespaced,
        status: false,
        free_names: false,
        unwritten: &[],
        read_only: true,
        schema: None,
        columns: Vec::new(),
    }
}

fn text(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

fn object(description: &str, properties: &Value) -> Value {
    json!({"type": "object", "description": description, "properties": properties})
}

fn free(description: &str) -> Value {
    json!({"type": "object", "description": description, "x-kubernetes-preserve-unknown-fields": true})
}

fn application_status() -> Value {
    let addresses = json!({"type": "array", "items": {"type": "string"}});
    let mut copy = free("The copy of the application at one site.");
    copy["properties"] = json!({"services": {"type": "object", "additionalProperties": addresses,
        "description": "Addresses (host:port) at which each Service can be reached from outside the site."}});
    let mut status = free("The current state of the application. Only the federation writes it.");
    status["properties"] = json!({"addresses": {"type": "array", "items": {"type": "string"},
        "description": "The public names of the application. Those for plain TCP have a port."},
        "copies": {"type": "array", "items": copy,
        "description": "The copies of the application, one for each site that runs or still holds one."}});
    status
}

fn application_schema() -> Value {
    let mut schema = object(
        "An application: Kubernetes objects that run at one or more sites of the federation, and the policy that chooses them.",
        &json!({"spec": ApplicationSpec::schema(), "status": application_status()}),
    );
    schema["required"] = json!(["spec"]);
    schema
}

const CORDONED: &str = "The site takes no new applications, and its node leads a Raft group only if no other node can.";

fn age() -> Column {
    Column::new(
        "Age",
        ".metadata.creationTimestamp",
        "Time since the object was created.",
    )
    .date()
}

/// All kinds that the API serves.
pub fn all() -> Vec<Kind> {
    let [event, core_event] = events();
    let kinds = vec![
        application(),
        site(),
        placement(),
        volume(),
        node(),
        event,
        core_event,
        metric(),
        placement_defaults(),
        namespace(),
    ];
    [kinds, access::all(), plain::SERVED.clone()].concat()
}

/// The different values of a field in the active copies, such as `dresden,oslo,paris,+2`.
fn of_several(application: &Value, field: &str) -> Value {
    const NAMED_MAX: usize = 3;
    let copies = application["status"]["copies"]
        .as_array()
        .into_iter()
        .flatten();
    let active = copies.filter(|copy| copy["role"] == "active");
    let mut values: Vec<&str> = active.filter_map(|copy| copy[field].as_str()).collect();
    values.sort_unstable();
    values.dedup();
    match values.len() {
        0 => Value::Null,
        1..=NAMED_MAX => values.join(",").into(),
        count => format!("{},+{}", values[..NAMED_MAX].join(","), count - NAMED_MAX).into(),
    }
}

/// A field of the copy that runs. While an application moves, that is the old one until the new one
/// is ready. Kubernetes has no path with two conditions, so these columns are computed.
fn running(application: &Value, field: &str) -> Value {
    match application["status"]["sites"].as_str() {
        Some(sites) if field == "ready" => return format!("{sites} sites").into(),
        Some(_) => return of_several(application, field),
        None => {}
    }
    let copies = application.pointer("/status/copies");
    let copies = copies.and_then(Value::as_array).into_iter().flatten();
    let is = |copy: &Value, role: &str| copy["role"] == role;
    let rank = |copy: &&Value| match copy["state"].as_str() {
        Some("Ready") if is(copy, "active") => 0,
        Some("Ready" | "Degraded") if is(copy, "outgoing") => 1,
        _ => 2,
    };
    let candidates = copies.filter(|copy| is(copy, "active") || rank(copy) < 2);
    let copy = candidates.min_by_key(rank);
    copy.map_or(Value::Null, |copy| copy[field].clone())
}

/// The phase of an application, and whether it has started without its data.
fn phase(application: &Value) -> Value {
    let status = &application["status"];
    let lost = krake_model::loss::STARTED_WITHOUT_DATA;
    let mut conditions = krake_workload::list(status, "conditions").iter();
    match status["phase"].as_str() {
        Some(phase) if conditions.any(|one| one["type"] == lost) => {
            format!("{phase},{lost}").into()
        }
        _ => status["phase"].clone(),
    }
}

/// The kind Application.
pub fn application() -> Kind {
    Kind {
        status: true,
        read_only: false,
        categories: vec!["all".to_owned()],
        schema: Some(application_schema()),
        columns: vec![
            Column::computed("Phase", "The state of the application.", phase),
            Column::computed("Ready", "Ready pods and wanted pods.", |application| {
                running(application, "ready")
            }),
            Column::computed(
                "Site",
                "The site that runs the application.",
                |application| running(application, "site"),
            ),
            age(),
            Column::new(
                "Address",
                ".status.addresses[0]",
                "The first public name of the application.",
            ),
            Column::computed(
                "State",
                "The state of the copy, as its site reports it.",
                |application| running(application, "state"),
            )
            .wide(),
            Column::computed(
                "Namespace",
                "The namespace in the site's cluster.",
                |application| running(application, "namespace"),
            )
            .wide(),
            Column::new(
                "Message",
                ".status.conditions[?(@.type==\"Ready\")].message",
                "Why the application is ready, or why not.",
            )
            .wide(),
        ],
        ..kind("Application", "applications", &["app", "apps"], true)
    }
}

fn failing_sources(site: &Value) -> Value {
    let readings = site.pointer("/status/readings").and_then(Value::as_object);
    let readings = readings.into_iter().flatten();
    let failing = readings.filter_map(|(metric, reading)| {
        let problem = reading["problem"]
            .as_str()
            .filter(|text| !text.is_empty())?;
        Some(format!("{metric}: {problem}"))
    });
    let failing: Vec<String> = failing.collect();
    if failing.is_empty() {
        Value::Null
    } else {
        failing.join("; ").into()
    }
}

/// The backends in a site's status, each with its free CPU cores if it answers.
fn free_cores(site: &Value) -> Option<impl Iterator<Item = (&String, Option<f64>)>> {
    let backends = site.pointer("/status/backends")?.as_object()?;
    Some(backends.iter().map(|(name, backend)| {
        let free = backend["freeCpu"]
            .as_str()
            .and_then(|free| free.parse().ok());
        (name, free.filter(|_| backend["healthy"] != false))
    }))
}

fn free_cpu(site: &Value) -> Value {
    free_cores(site).map_or(Value::Null, |backends| {
        // `sum` begins with -0.0, which would be shown if no backend answers.
        let sum = backends.fold(0.0, |sum, (_, free)| sum + free.unwrap_or_default());
        format!("{sum:.1}").into()
    })
}

fn backends(site: &Value) -> Value {
    free_cores(site).map_or(Value::Null, |backends| {
        let shown = backends.map(|(name, free)| match free {
            Some(free) => format!("{name}:{free:.1}"),
            None => format!("{name}:silent"),
        });
        shown.collect::<Vec<_>>().join(",").into()
    })
}

fn site() -> Kind {
    Kind {
        read_only: false,
        unwritten: &["/status/state", "/status/leaving"],
        schema: Some(object(
            "A site of the federation: one data center with its operator, node and backends.",
            &json!({
                "spec": object("The configuration of the site. Only cordoned and draining can be changed here; the site's node writes the rest.", &json!({
                    "operator": text("The organization that operates the site."),
                    "node": text("The id of the site's node."),
                    "cordoned": {"type": "boolean", "description": CORDONED},
                    "draining": {"type": "boolean", "description": "As cordoned, and the applications of the site move to other sites where possible. The site remains a member and a voter; in a federation of two sites, it hands its votes to the other."},
                    "location": free("The country, place and power grid zone of the site."),
                    "backends": free("The backends that run applications, by name, with the API kinds that each of them serves, and the namespaces that may call the site home."),
                    "labels": {"type": "object", "additionalProperties": {"type": "string"}, "description": "Labels that the constraints of applications refer to. A site also has the labels site, operator, country, location (the country), place and grid-zone."},
                })),
                "status": free("The newest report of the site, as the node that answers has received it."),
            }),
        )),
        columns: vec![
            Column::new(
                "State",
                ".status.state",
                "The state of the site: Alive, Draining, Leaving, ReadOnly, Restarting, Suspect, Lost, or Unknown until it is heard.",
            ),
            Column::new("Cordoned", ".spec.cordoned", CORDONED),
            Column::new(
                "Country",
                ".spec.location.country",
                "The country of the site.",
            ),
            Column::new(
                "Carbon",
                ".status.metrics.carbon",
                "Carbon intensity of the site's power, in g/kWh.",
            ),
            Column::new(
                "Price",
                ".status.metrics.price",
                "Price of the site's power, in EUR/kWh.",
            ),
            Column::new("PUE", ".status.metrics.pue", "Power usage effectiveness."),
            Column::new("ERF", ".status.metrics.erf", "Energy reuse factor."),
            Column::computed(
                "CPU-Free",
                "Free CPU cores of all backends that answer.",
                free_cpu,
            ),
            Column::new(
                "Report",
                ".status.reportAge",
                "Age of the site's newest report.",
            ),
            age(),
            Column::new(
                "Operator",
                ".spec.operator",
                "The organization that operates the site.",
            )
            .wide(),
            Column::new("Place", ".spec.location.place", "The city of the site.").wide(),
            Column::computed(
                "Metrics",
                "Metrics whose source fails, with the reason.",
                failing_sources,
            )
            .wide(),
            Column::computed(
                "Backends",
                "The free CPU cores of each backend, or that it does not answer.",
                backends,
            )
            .wide(),
            Column::new("Node", ".spec.node", "The id of the site's node.").wide(),
            Column::new(
                "Leaving",
                ".status.leaving",
                "What the site is waiting for before it can leave.",
            )
            .wide(),
        ],
        ..kind("Site", "sites", &[], false)
    }
}

fn volume() -> Kind {
    let end = |volume: &Value| match serde_json::from_value::<krake_model::Timestamp>(
        volume["spec"]["until"].clone(),
    ) {
        _ if volume["metadata"].get("deletionTimestamp").is_some() => "deleting".into(),
        Ok(until) => until.to_seconds_string().into(),
        Err(_) => "never".into(),
    };
    Kind {
        read_only: false,
        schema: Some(object(
            "A volume that a site keeps although no application uses it. Deleting the object deletes the data.",
            &json!({"spec": VolumeSpec::schema()}),
        )),
        columns: vec![
            Column::new(
                "Application",
                ".spec.app.name",
                "The application that used the volume.",
            ),
            Column::new("Site", ".spec.site", "The site that keeps it."),
            Column::new("Size", ".spec.size", "Its size."),
            Column::new(
                "Reason",
                ".spec.reason",
                "Why no copy uses it: Moved, Removed or Deleted.",
            ),
            Column::computed("End", "When the site deletes it.", end),
            age(),
            Column::new(
                "Claim",
                ".spec.location",
                "The claim in the site's cluster.",
            )
            .wide(),
        ],
        ..kind("Volume", "volumes", &["vol"], true)
    }
}

fn placement() -> Kind {
    Kind {
        columns: vec![
            Column::new(
                "Site",
                ".status.copies[*].site",
                "The sites that hold a copy.",
            ),
            Column::new(
                "State",
                ".status.copies[*].state",
                "The state of each copy, as its site reports it.",
            ),
            Column::new(
                "Outcome",
                ".status.decision.outcome",
                "The outcome of the latest decision.",
            ),
            Column::new(
                "Trigger",
                ".status.decision.trigger",
                "The event that led to the latest decision.",
            ),
            age(),
            Column::new(
                "Reason",
                ".status.decision.reason",
                "The reason for the latest decision.",
            )
            .wide(),
        ],
        ..kind("Placement", "placements", &["pl"], true)
    }
}

fn node() -> Kind {
    Kind {
        columns: vec![
            Column::new("Site", ".spec.site", "The site of the node."),
            Column::new(
                "State",
                ".status.state",
                "The state of the node: Alive, ReadOnly, Restarting, Suspect, Lost, or Unknown until it is heard.",
            ),
            Column::new(
                "Leads",
                ".status.leads",
                "Number of Raft groups that the node leads.",
            ),
            Column::new(
                "RTT-ms",
                ".status.rttMillis",
                "Round-trip time from the node that answers, in milliseconds.",
            ),
            Column::new("Version", ".status.version", "The version of krake-node."),
            age(),
            Column::new("Id", ".spec.node", "The id of the node.").wide(),
            Column::new(
                "Addresses",
                ".spec.addresses",
                "Addresses at which other nodes reach this one.",
            )
            .wide(),
        ],
        unwritten: &["/status/state"],
        ..kind("Node", "nodes", &["no"], false)
    }
}

fn metric() -> Kind {
    let mut schema = object(
        "A metric: what its values mean for the placement of applications.",
        &json!({"spec": MetricSpec::schema()}),
    );
    schema["required"] = json!(["spec"]);
    Kind {
        read_only: false,
        schema: Some(schema),
        columns: vec![
            Column::new("Unit", ".spec.unit", "The unit of all values."),
            Column::new("Min", ".spec.min", "The lower end of the range."),
            Column::new("Max", ".spec.max", "The upper end of the range."),
            Column::computed("Better", "Which end of the range is better.", |metric| {
                let higher = metric.pointer("/spec/direction") == Some(&json!("higherIsBetter"));
                if higher { "higher" } else { "lower" }.into()
            }),
            Column::new("Max-Age", ".spec.maxAge", "How long a value counts."),
            Column::new(
                "Expression",
                ".spec.expression",
                "How the metric is computed from others.",
            ),
            age(),
            Column::new("Description", ".spec.description", "What the metric says.").wide(),
        ],
        free_names: true,
        ..kind("Metric", METRICS, &[], false)
    }
}

fn placement_defaults() -> Kind {
    let mut schema = object(
        "What applications use that set no weights or no stickiness. There is one object, `default`.",
        &json!({"spec": PlacementDefaultsSpec::schema()}),
    );
    schema["required"] = json!(["spec"]);
    Kind {
        read_only: false,
        schema: Some(schema),
        columns: vec![
            Column::computed("Weights", "The weight of each metric.", |defaults| {
                let weights = defaults.pointer("/spec/weights").and_then(Value::as_object);
                let weights = weights.into_iter().flatten();
                let weights = weights.map(|(metric, weight)| format!("{metric}={weight}"));
                weights.collect::<Vec<_>>().join(",").into()
            }),
            Column::new(
                "Stickiness",
                ".spec.stickiness",
                "How much better another site must be before an application moves there.",
            ),
            age(),
        ],
        ..kind("PlacementDefaults", PLACEMENT_DEFAULTS, &[], false)
    }
}

fn namespace() -> Kind {
    let mut schema = object(
        "A namespace of the federation: it has applications of all sites.",
        &json!({
            "spec": object("Not used by the federation.", &json!({
                "finalizers": {"type": "array", "items": {"type": "string"}},
            })),
            "status": free("The state of the namespace."),
        }),
    );
    // kubectl sends such patches for kinds that it knows.
    schema["x-kubernetes-patch-strategy"] = "merge".into();
    Kind {
        group: String::new(),
        read_only: false,
        schema: Some(schema),
        columns: vec![
            Column::new("Status", ".status.phase", "The state of the namespace."),
            age(),
        ],
        ..kind("Namespace", "namespaces", &["ns"], false)
    }
}

fn events() -> [Kind; 2] {
    let event_columns = vec![
        Column::new(
            "Last Seen",
            ".lastTimestamp",
            "When the event last occurred.",
        )
        .date(),
        Column::new("Type", ".type", "Normal or Warning."),
        Column::new("Reason", ".reason", "The reason of the event, as one word."),
        Column::new(
            "Object",
            ".involvedObject.name",
            "The name of the object that the event is about.",
        ),
        Column::new("Message", ".message", "A description of the event."),
    ];
    let event = Kind {
        columns: event_columns,
        ..kind("Event", "events", &["ev"], true)
    };
    // `kubectl describe` looks for events in the core group.
    let core_event = Kind {
        group: String::new(),
        ..event.clone()
    };
    [event, core_event]
}

#[cfg(test)]
mod tests {
    use krake_kube_api::table::{Include, row};

    use super::*;

    #[test]
    fn every_kind_has_one_descriptor() {
        let mut served: Vec<(String, String)> = all()
            .into_iter()
            .map(|kind| (kind.group, kind.plural))
            .collect();
        let described = krake_model::kinds::KINDS.iter();
        let described = described.map(|kind| (kind.group.to_owned(), kind.plural.to_owned()));
        let mut described: Vec<_> = described.collect();
        served.sort();
        described.sort();
        assert_eq!(served, described);
    }

    #[test]
    fn a_site_has_the_free_cores_of_all_its_backends() {
        let site = json!({"status": {"backends": {
            "default": {"healthy": true, "freeCpu": "47.5"},
            "gpu": {"healthy": true, "freeCpu": "3.0"},
            "old": {"healthy": false, "freeCpu": "9.0"},
        }}});
        assert_eq!(free_cpu(&site), "50.5");
        let silent = json!({"status": {"backends": {"default": {"healthy": false}}}});
        assert_eq!(free_cpu(&silent), "0.0");
        assert_eq!(backends(&site), "default:47.5,gpu:3.0,old:silent");
        assert_eq!(
            free_cpu(&json!({"status": {"state": "Unknown"}})),
            Value::Null
        );
    }

    #[test]
    fn an_application_is_shown_where_it_runs() {
        let copy = |site: &str, role: &str, state: &str| json!({"site": site, "role": role, "state": state, "ready": "1/1"});
        let shown = |copies: &[Value]| {
            let object = json!({"metadata": {"name": "shop"}, "status": {"phase": "Moving", "copies": copies}});
            let now = "2026-01-01T00:00:00Z".parse().unwrap();
            let row = row(&application(), &object, Include::None, now);
            row["cells"][3].clone()
        };
        let tried = copy("oslo", "active", "Progressing");
        assert_eq!(shown(std::slice::from_ref(&tried)), "oslo");
        assert_eq!(
            shown(&[tried.clone(), copy("bergen", "outgoing", "Ready")]),
            "bergen"
        );
        assert_eq!(
            shown(&[tried.clone(), copy("bergen", "outgoing", "Unknown")]),
            "oslo"
        );
        assert_eq!(
            shown(&[copy("bergen", "deleting", "Deleting"), tried]),
            "oslo"
        );
        let ready = copy("oslo", "active", "Ready");
        assert_eq!(shown(&[copy("bergen", "outgoing", "Ready"), ready]), "oslo");
        assert_eq!(shown(&[]), Value::Null);
    }
}
