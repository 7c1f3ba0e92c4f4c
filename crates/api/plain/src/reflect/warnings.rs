//! Problems that only an event shows: refused rights, optional objects that a site leaves out, and
//! objects for which there is no site.

use krake_model::condition::EventReason;
use krake_model::decision::Filter;
use krake_workload::custom::is_optional;
use krake_workload::pods::spec_in;
use krake_workload::shipped::{is_refused, is_right, origin};
use serde_json::{Value, json};

use super::Namespace;
use super::copies::{SiteCopy, Standing, is_current, seen};

/// A problem that an object has now.
#[derive(Debug, PartialEq, Eq)]
pub struct Warning {
    /// The object's version, kind, name and UID.
    pub object: Value,
    /// The reason of the event.
    pub reason: EventReason,
    /// The message of the event.
    pub message: String,
}

/// The warnings of a namespace. Those about objects with pods come first.
pub(super) fn of(namespace: Namespace<'_>) -> Vec<Warning> {
    let mut manifests = Vec::from_iter(namespace.manifests);
    manifests.sort_by_key(|manifest| spec_in(manifest).is_none());
    let unplaced = why_unplaced(namespace);
    let warning = |manifest: &Value| {
        let (uid, generation) = origin(manifest)?;
        let object = json!({"apiVersion": manifest["apiVersion"], "kind": manifest["kind"],
            "metadata": {"name": manifest["metadata"]["name"],
                "uid": uid, "generation": generation}});
        let refused = is_right(manifest).then(|| refusal(&object, namespace.copies));
        let (reason, message) = if let Some(why) = refused.flatten() {
            (EventReason::Refused, why)
        } else if is_optional(manifest) {
            (EventReason::LeftOut, refusal(&object, namespace.copies)?)
        } else {
            let why = unplaced.as_ref().filter(|_| !is_refused(manifest))?;
            let live = seen(&object, namespace.copies)?.live;
            let is_missing = !live.iter().any(|report| is_current(report, &object));
            is_missing.then(|| (EventReason::NoSuitableSite, why.clone()))?
        };
        Some(Warning {
            object,
            reason,
            message,
        })
    };
    manifests.into_iter().filter_map(warning).collect()
}

fn refusal(object: &Value, copies: &[SiteCopy<'_>]) -> Option<String> {
    let mut live = copies.iter().filter(|copy| copy.is_live(Standing::Counts));
    live.find_map(|copy| {
        let why = copy.report(object)?.refusal.as_ref()?;
        Some(format!("{} refuses it: {why}", copy.site))
    })
}

/// Says that no site suits the namespace, with the reason of the site that came closest.
fn why_unplaced(namespace: Namespace<'_>) -> Option<String> {
    let sites = namespace.unsuitable.iter();
    let reasons = sites.filter_map(|site| Some((&site.target, site.rejections.first()?)));
    let (site, rejection) = reasons.min_by_key(|(_, one)| one.filter < Filter::Capacity)?;
    Some(format!(
        "no site suits all objects of the namespace together (see {}); {site}: {}",
        super::why_command(namespace.objects.first().unwrap_or(&Value::Null)),
        rejection.message
    ))
}
