//! `expose --wait`: waits until a client of a published object would reach a pod.

use std::time::Duration;

use krake_model::Viewed as _;
use krake_model::application::{ApplicationStatus, CopyRole, CopyState};
use krake_model::condition::ConditionType;
use krake_model::served::{Served, ServedState};
use krake_workload::outage;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{ADDRESS_TIME, INTERVAL, Named};
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::wait::{Deadline, Target};

/// How long an object must stay served. The status may still be about its last selector or port.
const SETTLING_TIME: Duration = Duration::from_secs(1);
/// How long an obstacle must last before it is printed.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// An object, and its port if only one is meant.
type Meant<'a> = (Named<'a>, Option<u16>);

/// What a client of an object would get.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outlook {
    Served,
    /// Nothing speaks against it, but no site has tried its pods.
    Unchecked,
    /// The reason, and the next step.
    Fails(String, Option<String>),
}

/// A way to the object that no copy serves, with its site. Without one, the best way.
fn worst_way(status: &ApplicationStatus, (named, port): Meant<'_>) -> Option<(String, Served)> {
    let is_meant = |way: &&Served| {
        let name = match named.key {
            "ingress" => &way.ingress,
            _ if way.ingress.is_some() => &None,
            _ => &way.service,
        };
        name.as_deref() == Some(named.name) && port.is_none_or(|port| way.port == Some(port))
    };
    let copies = (status.copies.iter())
        .filter(|copy| copy.role != CopyRole::Deleting && copy.state != CopyState::Unknown);
    let all = copies.flat_map(|copy| {
        copy.served
            .iter()
            .filter(is_meant)
            .map(move |way| (copy, way))
    });
    let mut all = Vec::from_iter(all);
    // A workload that is scaled to zero does not count beside one that is not.
    if all.iter().any(|(_, way)| way.state != ServedState::Idle) {
        all.retain(|(_, way)| way.state != ServedState::Idle);
    }
    let rank = |way: &Served| match way.state {
        ServedState::Connected => 0,
        ServedState::Unknown => 1,
        ServedState::Untried => 2,
        _ => 3,
    };
    let best_of_each = all.iter().filter_map(|(_, way)| {
        let same = all.iter().filter(|(_, other)| other.is_same_way(way));
        same.min_by_key(|(_, other)| rank(other))
    });
    let (copy, way) = best_of_each.max_by_key(|(_, way)| rank(way))?;
    Some((copy.site.clone(), (*way).clone()))
}

fn outlook(app: &Value, meant @ (named, port): Meant<'_>) -> Outlook {
    let (Named { key, name }, manifests) = (named, app.manifests());
    let status = ApplicationStatus::deserialize(&app["status"]).unwrap_or_default();
    if !named.is_in(app) {
        let help = "install it, or correct its name".to_owned();
        return Outlook::Fails(format!("there is no {key} {name}"), Some(help));
    }
    let is_current = status.observed_generation == app.view().generation();
    match (status.condition(&ConditionType::Exposed)).filter(|_| is_current) {
        Some(exposed) if exposed.status == "True" => {}
        Some(exposed) => return Outlook::Fails(exposed.message.clone(), None),
        None => return Outlook::Fails("it has no address yet".to_owned(), None),
    }
    let fails = |at: &str, way: &Served| Outlook::Fails(way.to_string(), way.state.advice(at));
    match worst_way(&status, meant) {
        Some((_, way)) if way.state == ServedState::Connected => Outlook::Served,
        Some((_, way)) if way.state == ServedState::Unknown => Outlook::Unchecked,
        Some((site, way)) => fails(&site, &way),
        None if !status.is_ready() => Outlook::Fails("its pods are not ready".to_owned(), None),
        None if key == "ingress" || manifests.iter().any(outage::is_operated) => Outlook::Unchecked,
        None => match outage::without_pods(manifests, name, port) {
            ServedState::NoReadyPod => Outlook::Unchecked,
            state => {
                let way = Served {
                    service: Some(name.to_owned()),
                    state,
                    ..Served::default()
                };
                fails("", &way)
            }
        },
    }
}

/// Why the clients of an object fail, if a site has found a cause that does not pass by itself.
pub(super) fn failure(app: &Value, meant: Meant<'_>) -> Option<String> {
    let status = ApplicationStatus::deserialize(&app["status"]).ok()?;
    let (site, way) = worst_way(&status, meant)?;
    let advice = way.state.advice(&site)?;
    (way.state.fails() && way.state != ServedState::NoReadyPod).then(|| format!("{way}: {advice}"))
}

/// The Application, as soon as a client of the object would reach a pod.
pub(super) async fn wait(
    session: &Session,
    target: &Target,
    meant @ (Named { key, name }, _): Meant<'_>,
    deadline: &Deadline,
) -> Outcome<Value> {
    let mut last = None;
    let follow = async {
        let (mut since, mut is_told) = (Instant::now(), false);
        loop {
            let app = session.client.get(&target.path()).await?;
            let now = outlook(&app, meant);
            if last.as_ref() != Some(&now) {
                (since, is_told, last) = (Instant::now(), false, Some(now.clone()));
            }
            match now {
                Outlook::Served if since.elapsed() >= SETTLING_TIME => return Ok(app),
                Outlook::Unchecked if since.elapsed() >= ADDRESS_TIME => {
                    session.ui.note("warning: no gateway has tried its pods");
                    return Ok(app);
                }
                Outlook::Fails(why, _) if !is_told && since.elapsed() >= QUIET_TIME => {
                    session.ui.note(&format!("waiting: {why}"));
                    is_told = true;
                }
                _ => {}
            }
            sleep(INTERVAL).await;
        }
    };
    if let Some(done) = deadline.limit(follow).await {
        return done;
    }
    let time = humantime::format_duration(deadline.timeout);
    let text = format!("{key}/{name} is not reachable after {time}");
    let mut report = Report::new(Exit::TimedOut, "timeout", text);
    if let Some(Outlook::Fails(why, help)) = last {
        report = report.note(why);
        report.help.extend(help);
    }
    Err(report.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_object_is_served_if_some_copy_serves_each_of_its_ports() {
        let cases: [(&[[&str; 2]], _, _); 7] = [
            (&[["Connected", "Connected"]], None, "Served"),
            (&[["Connected", "Refused"]], None, "port 81 of Service web"),
            (&[["Connected", "Refused"]], Some(80), "Served"),
            (
                &[["Connected", "NoGateway"], ["Refused", "Connected"]],
                None,
                "Served",
            ),
            (&[["Unknown", "Unknown"]], None, "Unchecked"),
            (&[["Connected", "Idle"]], None, "Served"),
            (&[["Idle", "Idle"]], None, "scaled to zero"),
        ];
        for (copies, port, expected) in cases {
            let way = |(state, port)| json!({"service": "web", "port": port, "state": state});
            let copies = Value::from_iter(copies.iter().map(|states| {
                json!({"site": "oslo", "backend": "default", "role": "active", "state": "Ready",
                    "ready": "1/1", "since": "2026-01-01T00:00:00Z", "epoch": krake_model::Epoch::default(),
                    "served": Value::from_iter(states.iter().zip(80..).map(way))})
            }));
            let exposed = json!({"type": "Exposed", "status": "True", "reason": "Published",
                "message": "", "lastTransitionTime": ""});
            let app = json!({"status": {"copies": copies, "conditions": [exposed]},
                "spec": {"source": {"manifests": [{"kind": "Service", "metadata": {"name": "web"}}]}}});
            let (key, name) = ("service", "web");
            let found = format!("{:?}", outlook(&app, (Named { key, name }, port)));
            assert!(found.contains(expected), "{found}");
        }
    }
}
