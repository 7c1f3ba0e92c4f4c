//! Shows a site's refusal on the object that it concerns.

use krake_model::condition::{ConditionType, Reason};
use krake_model::decision::{Candidate, Filter};
use krake_model::keys::REFUSED;
use krake_model::legacy::{self, Blame, SERVED_ELSEWHERE};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::custom::is_optional;
use krake_workload::needs::kind_of;
use krake_workload::shipped::{is_refused, origin};
use serde_json::{Value, json};

use super::copies::{Standing, is_current};
use super::status::put_condition;
use super::{CUSTOM, Namespace, annotate, kind, remove};

/// How often a refused custom object is compared with the kinds of the sites, in milliseconds.
const LOOK_MILLIS: i64 = 10_000;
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
    let is_its = |one: &Value| origin(one).is_some_and(|(uid, _)| object.view().uid() == uid);
    if (namespace.manifests.iter()).any(|one| is_optional(one) && is_its(one)) {
        // Only an event shows it: clients would count a stalled object as failed.
        return note(object, None, now);
    }
    let copies = namespace.copies;
    let reports = |standing| {
        let live = copies.iter().filter(move |copy| copy.is_live(standing));
        live.filter_map(|copy| Some((copy.site, copy.report(object)?)))
    };
    let has_it = |standing| {
        reports(standing).any(|(_, one)| one.refusal.is_none() && is_current(one, object))
    };
    let refusal = reports(Standing::Counts).find_map(|(site, one)| {
        let why = format!("{site} refuses it: {}", one.refusal.as_ref()?);
        if !is_served_elsewhere(object, site, namespace) {
            return Some(why);
        }
        // If those sites refuse it, too, their reason is the one that an operator can mend.
        Some(by_all(object, namespace.unsuitable).unwrap_or(why) + SERVED_ELSEWHERE)
    });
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

/// Whether a site lacks the kind of an object, and another site has it.
fn is_served_elsewhere(object: &Value, site: &str, namespace: Namespace<'_>) -> bool {
    let own = kind_of(object);
    let mut serving = namespace.serving.iter().filter(|(kind, _)| *kind == own);
    serving.clone().next().is_some() && serving.all(|(_, other)| other != site)
}

/// When to look again whether a site has begun to serve the kind of a refused object.
pub(super) fn next_look(object: &Value, now: Timestamp) -> Option<Timestamp> {
    (kind(object) == CUSTOM && is_refused(object)).then(|| now.plus_millis(LOOK_MILLIS))
}

/// The refusal of an object that keeps the others from being placed. There is none while a site
/// may still take all of them.
fn by_all(object: &Value, sites: &[Candidate]) -> Option<String> {
    let (title, mut found) = (krake_workload::title(object), None);
    for site in sites {
        for rejection in &site.rejections {
            match (rejection.filter, legacy::read(&rejection.message)) {
                (Filter::Refused, Some(Blame { subject, why })) if subject.ends_with(&title) => {
                    found.get_or_insert_with(|| format!("{} refuses it: {why}", site.target.site));
                }
                (Filter::Refused, Some(_)) => {}
                (Filter::Refused | Filter::Capacity | Filter::Stale, _) => return None,
                _ => {}
            }
        }
    }
    found
}

fn note(object: &mut Value, why: Option<String>, now: Timestamp) -> Option<String> {
    let is_new = object.view().annotation(REFUSED) != why.as_deref();
    annotate(object, REFUSED, why.clone());
    let old = ConditionType::Stalled.of(object);
    match &why {
        Some(_) if WITHOUT_CONDITIONS.contains(&kind(object)) => {}
        Some(why) => {
            let since = old.map(|old| old["lastTransitionTime"].clone());
            let since = since.unwrap_or_else(|| now.to_seconds_string().into());
            let new = json!({"type": ConditionType::Stalled, "status": "True",
                "reason": Reason::Refused, "message": why, "lastTransitionTime": since});
            put_condition(&mut object["status"], new);
        }
        None if old.is_some() => {
            if let Some(all) = object["status"]["conditions"].as_array_mut() {
                all.retain(|one| one["type"] != ConditionType::Stalled);
                if all.is_empty() {
                    remove(&mut object["status"], "conditions");
                }
            }
        }
        None => {}
    }
    why.filter(|_| is_new)
}
