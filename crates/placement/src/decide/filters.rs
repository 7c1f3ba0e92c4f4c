//! The reasons for which a site cannot run an application.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::decision::{DecisionRecord, Filter, Outcome, Trigger};
use krake_model::resources::Resources;
use krake_spec::constraint::Constraint;
use krake_spec::expose::Gateway;
use krake_workload::machines::IMAGE_PREFIX;
use krake_workload::needs::Needs;

use super::problem::Activity;
use super::{Problem, SiteState};

/// The most images of a site that a message names.
const IMAGES_MAX: usize = 10;

/// Calls `reject` with each reason against a site. The message is only written if `reject` asks for
/// it.
///
/// The current site is not checked for whether it admits new applications, and only needs room for
/// what the application grows by.
pub(crate) fn filter(
    problem: &Problem,
    site: &SiteState,
    metrics: &BTreeMap<String, f64>,
    is_current: bool,
    reject: &mut dyn FnMut(Filter, &dyn Fn() -> String),
) {
    // Unsupported constraints come first: users are shown the first reason, and this one does not
    // go away by itself.
    let is_unsupported =
        |constraint: &&Constraint| matches!(constraint, Constraint::Unsupported(_));
    for constraint in problem.policy.require.iter().filter(is_unsupported) {
        reject(Filter::Label, &|| constraint.to_string());
    }
    for wish in site.wishes.iter().filter(|wish| wish.is_strict) {
        reject(Filter::Label, &|| wish.message.clone());
    }
    if let Some(why) = &site.unhealthy {
        reject(Filter::Lost, &|| {
            format!("its cluster does not answer: {why}")
        });
    } else if site.lost {
        reject(Filter::Lost, &|| "its node is unreachable".to_owned());
    }
    if site.leaving {
        reject(Filter::Cordoned, &|| {
            "it is leaving the federation".to_owned()
        });
    } else if site.draining {
        reject(Filter::Cordoned, &|| "it is being drained".to_owned());
    } else if site.sheds && is_current && problem.loses_nothing() {
        reject(Filter::Cordoned, &|| {
            "it is above its power limit".to_owned()
        });
    } else if site.cordoned && !is_current {
        reject(Filter::Cordoned, &|| {
            "its operator takes no new apps".to_owned()
        });
    }
    // A running application stays, but a new version of it would not reach this site.
    if site.read_only && (!is_current || problem.trigger == Trigger::SpecChanged) {
        reject(Filter::Lost, &|| {
            "its node takes no changes: its disk is full or does not respond".to_owned()
        });
    }
    match site.report_age {
        None => reject(Filter::Stale, &|| "it has not reported yet".to_owned()),
        Some(age) if age > problem.policy.max_metric_age => reject(Filter::Stale, &|| {
            format!(
                "its report is {} s old, at most {} s are allowed",
                age.as_secs(),
                problem.policy.max_metric_age.as_secs()
            )
        }),
        Some(_) => {}
    }
    for constraint in &problem.policy.require {
        if is_unsupported(&constraint) {
            continue;
        }
        if let Err(message) = constraint.check(&site.labels, metrics) {
            reject(filter_of(constraint, metrics), &|| message.clone());
        }
    }
    if !is_current && let Some(metric) = unknown_metric(problem, metrics) {
        reject(Filter::Stale, &|| {
            format!("it has no current value for {metric}, and the metric excludes such sites")
        });
    }
    let kinds = problem.needs.kinds.iter();
    let mut missing = kinds.filter(|kind| !site.kinds.contains(*kind)).peekable();
    if site.report_age.is_some() && missing.peek().is_some() {
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        reject(Filter::Kind, &|| kind_message(&missing, &site.kinds));
    }
    if site.gateway < problem.policy.gateway {
        let lack = match site.gateway {
            Gateway::None => "it has no gateway",
            _ => "its gateway has no ingress controller",
        };
        reject(Filter::Kind, &|| {
            format!("{lack}{}", krake_model::legacy::FOR_EXPOSE)
        });
    }
    let (needs, subject) = if is_current {
        (&problem.growth, "its new version ")
    } else {
        (&problem.needs.resources, "")
    };
    // The room of a site without a report is unknown, not zero.
    if site.report_age.is_some() && !needs.fits(&site.free) {
        reject(Filter::Capacity, &|| {
            format!("{subject}{}", capacity_message(needs, &site.free))
        });
    } else if !is_current || problem.activity == Activity::Idle {
        check_machines(&problem.needs, site, reject);
    }
    for reason in &site.refusals {
        reject(Filter::Refused, &|| reason.clone());
    }
}

/// A metric that the score needs, without which a site is not considered.
fn unknown_metric<'a>(problem: &'a Problem, metrics: &BTreeMap<String, f64>) -> Option<&'a String> {
    let mut needed = problem.policy.weights.keys();
    needed.find(|metric| {
        problem.definitions.excludes_unknown(metric) && !metrics.contains_key(*metric)
    })
}

/// Rejects a site none of whose machines can take the largest pod, or has a resource that pods
/// request.
fn check_machines(
    needs: &Needs,
    site: &SiteState,
    reject: &mut dyn FnMut(Filter, &dyn Fn() -> String),
) {
    let Some(room) = &site.room else {
        return;
    };
    if !needs.largest.fits(&room.largest) {
        reject(Filter::Capacity, &|| {
            let gap = capacity_message(&needs.largest, &room.largest);
            format!("no machine has capacity for its largest pod: {gap}")
        });
    }
    if let Some(name) = needs.others.iter().find(|name| !room.may_have(name)) {
        reject(Filter::Capacity, &|| match room.others.contains_key(name) {
            true => format!("each {name} that it offers is in use"),
            false => format!("no machine has {name} free"),
        });
    }
}

/// The filter under which a constraint excludes a site with these metrics.
pub(super) fn filter_of(constraint: &Constraint, metrics: &BTreeMap<String, f64>) -> Filter {
    match constraint {
        Constraint::Label { .. } | Constraint::Unsupported(_) => Filter::Label,
        // The constraint may hold: a node that has just started, or whose cluster does not answer
        // for a moment, does not report all metrics.
        Constraint::Metric { name, .. } if !metrics.contains_key(name) => Filter::Stale,
        Constraint::Metric { .. } => Filter::Metric,
    }
}

/// The constraints that do not hold where the application is kept. See [`Decision::broken`].
pub(super) fn broken(problem: &Problem, record: &DecisionRecord) -> Option<Vec<String>> {
    let kept = record.chosen.as_ref();
    let kept = kept.filter(|_| record.outcome == Outcome::Kept);
    let Some(site) = problem.sites.iter().find(|site| Some(&site.target) == kept) else {
        return Some(Vec::new());
    };
    let metrics = site.own_metrics();
    let fails = |constraint: &&Constraint| constraint.check(&site.labels, &metrics).is_err();
    let constraints = problem.policy.require.iter().filter(fails);
    let (unknown, broken): (Vec<_>, Vec<_>) =
        constraints.partition(|constraint| filter_of(constraint, &metrics) == Filter::Stale);
    let is_known = unknown.is_empty() || !broken.is_empty();
    is_known.then(|| broken.iter().map(ToString::to_string).collect())
}

/// What a backend lacks. Its images do not matter if it has no machines.
fn kind_message(missing: &[&str], served: &BTreeSet<String>) -> String {
    let images = missing
        .iter()
        .filter_map(|one| one.strip_prefix(IMAGE_PREFIX));
    let kinds = missing.iter().filter(|one| !one.starts_with(IMAGE_PREFIX));
    match Vec::from_iter(kinds.copied()).join(", ") {
        kinds if kinds.is_empty() => {
            let offered = served
                .iter()
                .filter_map(|one| one.strip_prefix(IMAGE_PREFIX));
            let only = match Vec::from_iter(offered.take(IMAGES_MAX)).join(", ") {
                offered if offered.is_empty() => offered,
                offered => format!(" (it offers {offered})"),
            };
            format!(
                "it has no image {}{only}",
                Vec::from_iter(images).join(", ")
            )
        }
        kinds => format!("its cluster does not serve {kinds}"),
    }
}

fn capacity_message(needs: &Resources, free: &Resources) -> String {
    let mut parts = Vec::new();
    if needs.cpu_millis > free.cpu_millis {
        parts.push(format!(
            "needs {}m CPU, {}m are free",
            needs.cpu_millis, free.cpu_millis
        ));
    }
    if needs.memory_bytes > free.memory_bytes {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        parts.push(format!(
            "needs {} MiB of memory, {} MiB are free",
            mib(needs.memory_bytes),
            free.memory_bytes >> 20
        ));
    }
    if needs.pods > free.pods {
        parts.push(format!("needs {} pods, {} are free", needs.pods, free.pods));
    }
    parts.join("; ")
}
