//! The columns of the tables that the API renders. Each has its heading, its description and its
//! value in one place.

use krake_kube_api::Column;
use krake_model::Viewed as _;
use krake_model::condition::ConditionType;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::legacy::{self, Saving};
use krake_workload::list;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::schemas::CORDONED;

pub(super) fn age() -> Column {
    Column::new(
        "Age",
        ".metadata.creationTimestamp",
        "Time since the object was created.",
    )
    .date()
}

/// The ready addresses of Endpoints or of an EndpointSlice.
pub(super) fn endpoints() -> Column {
    const NAMED_MAX: usize = 3;
    Column::computed("Endpoints", "The addresses of the ready pods.", |object| {
        let of_subsets = list(object, "subsets").iter().flat_map(|subset| {
            list(subset, "addresses")
                .iter()
                .map(move |one| (&one["ip"], subset))
        });
        let ready = list(object, "endpoints")
            .iter()
            .filter(|one| one["conditions"]["ready"] == true);
        let all = of_subsets.chain(ready.map(|one| (&one["addresses"][0], object)));
        let all = Vec::from_iter(all.flat_map(|(ip, of)| {
            let ip = ip.as_str().unwrap_or_default();
            list(of, "ports")
                .iter()
                .map(move |port| format!("{ip}:{}", port["port"]))
        }));
        match all.len() {
            0 => "<none>".into(),
            1..=NAMED_MAX => all.join(",").into(),
            count => format!(
                "{} + {} more...",
                all[..NAMED_MAX].join(","),
                count - NAMED_MAX
            )
            .into(),
        }
    })
}

/// The different values of a field in the active copies, such as `dresden,oslo,paris,+2`.
fn of_several(application: &Value, field: &str) -> Value {
    const NAMED_MAX: usize = 3;
    let copies = krake_workload::list(&application["status"], "copies").iter();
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
    match application.app_view().ready_sites() {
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

/// The phase of an application, and the conditions that keep it from being well in any phase.
fn phase(application: &Value) -> Value {
    let status = &application["status"];
    let Some(phase) = status["health"]["phase"]
        .as_str()
        .or(status["phase"].as_str())
    else {
        return Value::Null;
    };
    let conditions = krake_workload::list(status, "conditions");
    let troubles = [
        ConditionType::StartedWithoutData,
        ConditionType::JobsFailing,
    ];
    let troubles = troubles
        .iter()
        .map(ConditionType::as_str)
        .filter(|kind| conditions.iter().any(|one| one["type"] == *kind));
    let standby = krake_answers::transfers::standby_trouble(application)
        .filter(|_| phase != "Empty")
        .map(|_| "StandbyNotCurrent");
    Vec::from_iter([phase].into_iter().chain(troubles).chain(standby))
        .join(",")
        .into()
}

/// The Job that starts next, such as `2026-01-02T03:00:00Z at oslo, saves 57% carbon`.
fn next_job(application: &Value) -> Value {
    let jobs = krake_workload::list(&application["status"], "jobs").iter();
    let mut jobs = jobs.filter_map(|job| JobStatus::deserialize(job).ok());
    let Some(job) = jobs.find(|job| job.state == JobState::Waiting) else {
        return Value::Null;
    };
    if job.held {
        let how = match &job.cause {
            Some(_) if job.barred => "cannot start",
            Some(_) => "queued",
            None => "held by the power limit",
        };
        return format!("{how} at {}", job.site).into();
    }
    let text = format!("{} at {}", job.start.to_seconds_string(), job.site);
    let saves = job
        .saves
        .iter()
        .filter_map(|one| legacy::read(one))
        .map(|Saving(short)| short);
    match krake_model::jobs::benefits(saves) {
        saves if saves.is_empty() => text.into(),
        saves => format!("{text}, {saves}").into(),
    }
}

pub(super) fn application() -> Vec<Column> {
    vec![
        Column::computed("Phase", "The state of the application.", phase),
        Column::computed("Ready", "Ready pods and wanted pods.", |application| {
            match application["status"]["health"]["phase"].as_str() {
                // The last count says nothing about pods then.
                Some("Unknown" | "Refused") => Value::Null,
                _ => running(application, "ready"),
            }
        }),
        Column::computed(
            "Site",
            "The site that runs the application.",
            |application| running(application, "site"),
        ),
        age(),
        Column::computed(
            "Address",
            "The first public address of the application. One with HTTPS is preferred.",
            |application| json!(krake_answers::traffic::address_of(application)),
        ),
        Column::new(
            "Standby",
            ".status.standby.capturedAt",
            "The age of the application's standby.",
        )
        .date(),
        Column::computed(
            "Starts",
            "When and where the next Job starts that waits, and what that saves.",
            next_job,
        ),
        Column::new(
            "Health",
            ".status.health.state",
            "Healthy, progressing, degraded, down or unknown.",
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
            "Data-From",
            ".status.dataFrom",
            "The time of the standby from which the application has started.",
        )
        .wide(),
        Column::new(
            "Message",
            ".status.conditions[?(@.type==\"Ready\")].message",
            "Why the application is ready, or why not.",
        )
        .wide(),
    ]
}

fn failing_sources(site: &Value) -> Value {
    let readings = site["status"]["readings"].as_object();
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

fn platforms(site: &Value) -> Value {
    let backends = site["spec"]["backends"].as_object();
    let is_single = backends.is_some_and(|backends| backends.len() == 1);
    let named = backends
        .into_iter()
        .flatten()
        .filter_map(|(name, backend)| {
            let platform = backend["platform"].as_str()?;
            Some(match is_single {
                true => platform.to_owned(),
                false => format!("{name}:{platform}"),
            })
        });
    json!(Some(itertools::join(named, ",")).filter(|text| !text.is_empty()))
}

pub(super) fn site() -> Vec<Column> {
    vec![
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
        Column::computed(
            "Platform",
            "Whether each backend is Kubernetes, OpenShift, OpenStack or vSphere.",
            platforms,
        )
        .wide(),
    ]
}

pub(super) fn volume() -> Vec<Column> {
    let end = |volume: &Value| match serde_json::from_value::<krake_model::Timestamp>(
        volume["spec"]["until"].clone(),
    ) {
        _ if volume.view().is_deleted() => "deleting".into(),
        Ok(until) => until.to_seconds_string().into(),
        Err(_) => "never".into(),
    };
    vec![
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
            "Why no copy uses it: Moved, Removed, Deleted or Unowned.",
        ),
        Column::computed("End", "When the site deletes it.", end),
        age(),
        Column::computed(
            "Instant",
            "When its site stopped using it; its data is no newer. Volumes of one application, site and instant belong together.",
            |volume| match serde_json::from_value::<krake_model::Timestamp>(
                volume["spec"]["since"].clone(),
            ) {
                Ok(since) if volume["spec"]["reason"] != "Unowned" => {
                    since.to_seconds_string().into()
                }
                _ => "-".into(),
            },
        ),
        Column::computed(
            "Writes",
            "Whether its writes exist elsewhere: OnlyHere, Copied, Standby or Unknown.",
            |volume| {
                volume["spec"]["writes"]
                    .as_str()
                    .unwrap_or("Unknown")
                    .into()
            },
        ),
        Column::computed(
            "Origin",
            "Where its data comes from: Empty@TIME, SITE@TIME for a copy, or Unknown. Damaged: it looked emptied or damaged.",
            |volume| {
                let origin: krake_model::origin::Origin =
                    super::views::of(&volume["spec"]["origin"]);
                origin.short().into()
            },
        ),
        Column::new(
            "Claim",
            ".spec.location",
            "The claim in the site's cluster.",
        )
        .wide(),
    ]
}

pub(super) fn placement() -> Vec<Column> {
    vec![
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
    ]
}

pub(super) fn node() -> Vec<Column> {
    vec![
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
    ]
}

pub(super) fn metric() -> Vec<Column> {
    vec![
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
    ]
}

/// Numbers by metric, as `carbon=1,price=2`.
fn pairs(numbers: &Value) -> Value {
    let pairs = numbers.as_object().into_iter().flatten();
    let pairs = pairs.map(|(metric, number)| format!("{metric}={number}"));
    pairs.collect::<Vec<_>>().join(",").into()
}

pub(super) fn placement_defaults() -> Vec<Column> {
    vec![
        Column::computed("Weights", "The weight of each metric.", |defaults| {
            pairs(&defaults["spec"]["weights"])
        }),
        Column::new(
            "Stickiness",
            ".spec.stickiness",
            "How much better another site must be before an application moves there.",
        ),
        Column::computed(
            "Min Gain",
            "What a move must gain, without a stickiness.",
            |defaults| pairs(&defaults["spec"]["minGain"]),
        ),
        Column::new(
            "Hours",
            ".spec.lookAheadHours",
            "The coming hours that scores compare.",
        ),
        age(),
    ]
}

pub(super) fn namespace() -> Vec<Column> {
    vec![
        Column::new("Status", ".status.phase", "The state of the namespace."),
        age(),
    ]
}

pub(super) fn event() -> Vec<Column> {
    vec![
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
    ]
}

#[cfg(test)]
mod tests {
    use krake_kube_api::table::{Include, row};

    use super::*;
    use crate::kinds;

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
            let row = row(&kinds::application(), &object, Include::None, now);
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
