//! Shows a site's refusal on the object that it concerns.

use krake_model::Timestamp;
use krake_model::application::CopyRole;
use krake_workload::shipped::REFUSED;
use serde_json::{Value, json};

use crate::copies::{SiteCopy, is_current};
use crate::status::{condition, put_condition};
use crate::{annotate, kind, remove};

/// The condition of a refused object. Helm and Flux stop waiting for an object that has it.
pub(crate) const STALLED: &str = "Stalled";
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
pub(crate) fn show(object: &mut Value, copies: &[SiteCopy<'_>], now: Timestamp) -> Option<String> {
    let reports = |role| {
        let live = copies.iter().filter(move |copy| copy.is_live(role));
        live.filter_map(|copy| Some((copy.site, copy.report(object)?)))
    };
    let has_it =
        |role| reports(role).any(|(_, one)| one.refusal.is_none() && is_current(one, object));
    let refusal = reports(CopyRole::Active)
        .find_map(|(site, one)| Some(format!("{site} refuses it: {}", one.refusal.as_ref()?)));
    let why = match refusal {
        // With the note, the new copy would become ready without it, and replace one that has it.
        Some(_) if has_it(CopyRole::Outgoing) => return None,
        None if !has_it(CopyRole::Active) => return None,
        why => why,
    };
    note(object, why, now)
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
