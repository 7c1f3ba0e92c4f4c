//! Shows a site's refusal on the object that it concerns.

use krake_model::Timestamp;
use krake_model::decision::{Candidate, Filter};
use krake_workload::shipped::{BLAME, REFUSED, blame};
use serde_json::{Value, json};

use super::copies::{Standing, is_current};
use super::status::{condition, put_condition};
use super::{Namespace, annotate, kind, remove};

/// The condition of a refused object. Flux counts an object that has it as failed.
pub(super) const STALLED: &str = "Stalled";
/// The kinds whose status has no conditions.
const WITHOUT_CONDITIONS: [&str; 6] = [
    "ConfigMap",
    "CronJob",
    "Ingress",
    "NetworkPolicy",
    "Secret",
    "ServiceAccount",
];

/// Notes or removes the refusal of an object. Returns it if it is new.
pub(super) fn show(object: &mut Value, namespace: Namespace<'_>, now: Timestamp) -> Option<String> {
    let copies = namespace.copies;
    let reports = |standing| {
        let live = copies.iter().filter(move |copy| copy.is_live(standing));
        live.filter_map(|copy| Some((copy.site, copy.report(object)?)))
    };
    let has_it = |standing| {
        reports(standing).any(|(_, one)| one.refusal.is_none() && is_current(one, object))
    };
    let refusal = reports(Standing::Counts)
        .find_map(|(site, one)| Some(format!("{site} refuses it: {}", one.refusal.as_ref()?)));
    let why = match refusal {
        // With the note, the new copy would become ready without it, and replace one that has it.
        Some(_) if has_it(Standing::StandsIn) => return None,
        None if has_it(Standing::Counts) => None,
        None if has_it(Standing::StandsIn) => return None,
        None => Some(by_all(object, namespace.unsuitable)?),
        why => why,
    };
    note(object, why, now)
}

/// The refusal of an object that keeps the others from being placed. There is none while a site
/// may still take all of them.
fn by_all(object: &Value, sites: &[Candidate]) -> Option<String> {
    let (words, mut found) = (blame(object), None);
    for site in sites {
        for rejection in &site.rejections {
            match (rejection.filter, rejection.message.split_once(&words)) {
                (Filter::Refused, Some((_, why))) => {
                    found.get_or_insert_with(|| format!("{} refuses it: {why}", site.target.site));
                }
                (Filter::Refused, None) if rejection.message.contains(BLAME) => {}
                (Filter::Refused | Filter::Capacity | Filter::Stale, _) => return None,
                _ => {}
            }
        }
    }
    found
}

fn note(object: &mut Value, why: Option<String>, now: Timestamp) -> Option<String> {
    let is_new = object["metadata"]["annotations"][REFUSED].as_str() != why.as_deref();
    annotate(object, REFUSED, why.clone());
    let old = condition(&object["status"], STALLED);
    match &why {
        Some(_) if WITHOUT_CONDITIONS.contains(&kind(object)) => {}
        Some(why) => {
            let since = old.map(|old| old["lastTransitionTime"].clone());
            let since = since.unwrap_or_else(|| now.to_seconds_string().into());
            let new = json!({"type": STALLED, "status": "True", "reason": "Refused",
                "message": why, "lastTransitionTime": since});
            put_condition(&mut object["status"], new);
        }
        None if old.is_some() => {
            if let Some(all) = object["status"]["conditions"].as_array_mut() {
                all.retain(|one| one["type"] != STALLED);
                if all.is_empty() {
                    remove(&mut object["status"], "conditions");
                }
            }
        }
        None => {}
    }
    why.filter(|_| is_new)
}
