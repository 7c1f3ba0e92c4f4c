//! Reasons for people.

use std::collections::{BTreeMap, BTreeSet};

use super::Found;
use super::amounts::{PODS, shown};
use super::question::{Coming, Question, Refusal};

/// How many different taints a reason names.
const TAINTS_MAX: usize = 3;

const fn lack(count: usize) -> &'static str {
    if count == 1 { "lacks" } else { "lack" }
}

fn machines(count: usize) -> String {
    match count {
        1 => "1 machine".to_owned(),
        count => format!("{count} machines"),
    }
}

/// Says why machines do not accept a pod, by the kind of refusal: those that concern most machines
/// last, since they mostly name what is missing.
fn by_refusal(question: &Question<'_>, coming: &Coming<'_>, found: &Found) -> Vec<String> {
    let all = found.refusals.len();
    let mut counts: BTreeMap<&Refusal, usize> = BTreeMap::new();
    for refusal in found.refusals.iter().flatten() {
        *counts.entry(refusal).or_default() += 1;
    }
    let of = |count: usize| match (count, all) {
        (1, 1) => "the only machine".to_owned(),
        (count, all) if count == all => format!("all {all} machines"),
        (count, all) => format!("{count} of {}", machines(all)),
    };
    let have = |count: usize| if count == 1 { "has" } else { "have" };
    let mut reasons = Vec::new();
    let mut taints: Vec<&str> = Vec::new();
    let mut tainted = 0;
    for (refusal, count) in counts {
        let who = of(count);
        reasons.push(match refusal {
            Refusal::NotReady => {
                format!("{who} {} not ready", if count == 1 { "is" } else { "are" })
            }
            // Conditions that are more than a label have spaces or signs.
            Refusal::Label(label) => match (label.contains([' ', '!', '<', '>']), count == all) {
                (false, true) => format!("no machine has the label {label}"),
                (false, false) => format!("{who} {} the label {label}", lack(count)),
                (true, true) => format!("no machine matches {label}"),
                (true, false) if count == 1 => format!("{who} does not match {label}"),
                (true, false) => format!("{who} do not match {label}"),
            },
            Refusal::Volume => format!("{who} cannot reach its volume"),
            Refusal::Taint(taint) => {
                tainted += count;
                taints.push(taint);
                continue;
            }
            Refusal::Port(port) => format!("{who} {} port {port} in use", have(count)),
            Refusal::Rejected => format!(
                "{who} {} a pod that it must not be near (pod anti-affinity)",
                have(count)
            ),
            Refusal::Alone => format!(
                "{who} {} no pod near that it must be near (pod affinity)",
                have(count)
            ),
            Refusal::Spread(key) => {
                format!("{who} would get too many of its pods (topology spread by {key})")
            }
            Refusal::Lacks(resource) => lacks(question, coming, found, *resource, count),
        });
    }
    if tainted > 0 {
        let (have, that) = (have(tainted), "taint that it does not tolerate");
        taints.truncate(TAINTS_MAX);
        let text = format!("{} {have} a {that}: {}", of(tainted), taints.join(", "));
        reasons.insert(0, text);
    }
    reasons
}

fn lacks(
    question: &Question<'_>,
    coming: &Coming<'_>,
    found: &Found,
    resource: usize,
    count: usize,
) -> String {
    let name = &*question.names[resource];
    if question.spots.iter().all(|spot| spot.offers[resource] == 0) {
        return format!("no machine has {name}");
    }
    let refusals = found.refusals.iter().zip(&found.free);
    let gaps = refusals.filter(|(refusal, _)| **refusal == Some(Refusal::Lacks(resource)));
    let largest = gaps
        .map(|(_, free)| free[resource])
        .max()
        .unwrap_or_default();
    let who = match (count, found.refusals.len()) {
        (1, 1) => "the only machine does not have".to_owned(),
        (count, all) if count == all => format!("none of {} has", machines(all)),
        (1, all) => format!("1 of {} does not have", machines(all)),
        (count, all) => format!("{count} of {} do not have", machines(all)),
    };
    if name == PODS {
        return format!("{who} capacity for another pod");
    }
    let wanted = shown(name, coming.takes[resource]);
    let gap = shown(name, largest);
    let unit = |text: &str| text.split_once(' ').map(|(_, unit)| unit.to_owned());
    // The unit is not repeated.
    let gap = match gap.split_once(' ') {
        Some((number, _)) if largest == 0 || unit(&gap) == unit(&wanted) => number,
        _ => &gap,
    };
    format!("{who} {wanted} free; the largest gap is {gap}")
}

/// Says why not all pods of a group find a place.
pub(super) fn explain(question: &Question<'_>, coming: &Coming<'_>, found: &Found) -> String {
    if question.spots.is_empty() {
        return "the cluster has no machine".to_owned();
    }
    let reasons = by_refusal(question, coming, found).join("; ");
    let is_open = found.refusals.contains(&None);
    if coming.is_everywhere() {
        let why = match reasons.as_str() {
            "" => "pods that start beside it may take the capacity",
            reasons => reasons,
        };
        return format!("not every machine that it wants has capacity for its pod: {why}");
    }
    if !is_open {
        return reasons;
    }
    let requests = question.names.iter().zip(&coming.takes);
    let requests: Vec<String> = requests
        .filter(|(name, takes)| **takes > 0 && &***name != PODS)
        .map(|(name, takes)| shown(name, *takes))
        .collect();
    let each = match requests.as_slice() {
        [] => String::new(),
        requests => format!(" of {}", requests.join(", ")),
    };
    let mut text = match coming.count {
        1 => format!("pods that start beside it may take the capacity that its pod{each} needs"),
        count if found.sure == 0 => format!("none of {count} pods{each} is sure to find a place"),
        count => format!(
            "only {} of {count} pods{each} are sure to find a place",
            found.sure
        ),
    };
    let apart = coming.footprint.rejects.iter();
    let apart = apart.map(|near| format!("pod anti-affinity by {}", near.key));
    let spreads = coming.pod().into_iter().flat_map(|pod| &pod.spreads);
    let rules: BTreeSet<String> = apart
        .chain(spreads.map(|one| format!("topology spread by {}", one.key)))
        .collect();
    if !rules.is_empty() {
        let (all, rules) = (
            machines(found.refusals.len()),
            Vec::from_iter(rules).join(" and "),
        );
        text = format!("{text} on {all} with {rules}");
    }
    if !reasons.is_empty() {
        text = format!("{text}; {reasons}");
    }
    text
}
