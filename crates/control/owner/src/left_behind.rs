//! Volumes that no manifest uses now: they hold an application at their site, and can bring it
//! back.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use krake_model::command::Action;
use krake_model::decision::{Basis, Filter, Target};
use krake_model::legacy::ANCHORED;
use krake_model::loss::Loss;
use krake_model::origin::Origin;
use krake_model::volume::{Keeping, KeptReason, VolumeSpec};
use krake_placement::decide::Problem;
use krake_placement::decide::SiteState;
use krake_workload::digest;
use serde_json::json;

use crate::StoredApp;
use crate::volumes::{namesakes, prefer, refuse};

/// Whether a volume has the data of an uninstalled part, which a reinstallation expects to find.
fn is_uninstalled(app: &StoredApp, kept: &VolumeSpec) -> bool {
    let keeping = &kept.volume.keeping;
    let is_own = keeping.uid == app.uid && keeping.reason == KeptReason::Removed;
    let is_expected = kept.volume.bound && !app.outline.claims.is_always_new(&keeping.claim);
    is_expected && (is_own || app.is_composed && keeping.is_left_to(app.uid))
}

/// Whether a namespace has no workload. Helm leaves objects behind, such as a Secret with the
/// policy `keep`, and hooks that have ended.
fn is_uninstalled_namespace(app: &StoredApp, problem: &Problem) -> bool {
    let (outline, mut kinds) = (&app.outline, app.needs.kinds.iter());
    app.is_composed
        && problem.needs.resources.pods == 0
        && !kinds.any(|kind| kind.starts_with("apps/") || kind.ends_with("/CronJob"))
        && outline.claims.custom.is_empty()
        && outline.claims.machines.is_empty()
        && outline.refused_workload.is_none()
}

/// Whether these claims have already kept a namespace at a site that it should leave. They go on
/// doing so, because Helm creates hooks and Deployments before the StatefulSet that uses them.
fn has_held(app: &StoredApp, problem: &Problem) -> bool {
    let current = problem.current.as_ref();
    let was_held = app.decision.as_ref().is_some_and(|last| {
        let mut candidates = last.candidates.iter();
        let own = candidates.find(|one| Some(&one.target) == current);
        let mut rejections = own.into_iter().flat_map(|one| &one.rejections);
        last.known_basis() == Basis::Anchor
            && rejections.any(|one| matches!(one.filter, Filter::Label | Filter::Cordoned))
    });
    let mut sites = problem.sites.iter();
    let is_usable =
        sites.any(|site| Some(&site.target) == current && !site.lost && site.refusals.is_empty());
    app.is_composed && app.pinned().is_none() && was_held && is_usable
}

/// Keeps the application with such claims, and with those that have no owner, while it may run
/// there.
pub(crate) fn restrict(app: &StoredApp, problem: &mut Problem) {
    let uninstalled = app.kept.iter().filter(|kept| {
        is_uninstalled(app, kept)
            && kept.volume.is_in_place()
            && kept.volume.keeping.source.starts_with("StatefulSet/")
    });
    let current = problem.current.as_ref();
    let unowned = app.unowned.iter().filter(|_| current.is_some());
    let all = uninstalled
        .chain(unowned)
        .filter(|one| current.is_none_or(|at| *at == one.target));
    let Some(VolumeSpec { target, volume }) = all.max_by_key(|one| one.volume.keeping.since) else {
        return;
    };
    let (claim, source) = (&volume.keeping.claim, &volume.keeping.source);
    let why = match volume.keeping.reason {
        KeptReason::Unowned => {
            format!("{ANCHORED} the claim {claim} at {target}, which no manifest has")
        }
        _ => format!("{ANCHORED} the kept claim {claim} of {source} at {target}"),
    };
    let rule = |site: &SiteState| (site.target != *target).then(|| why.clone());
    // An uninstalled namespace gains nothing by a move, even from a site that is lost or drained.
    let stays = problem
        .sites
        .iter()
        .any(|site| site.target == *target && !site.leaving);
    let holds = is_uninstalled_namespace(app, problem) || has_held(app, problem);
    let applies = match stays && holds && !crate::volumes::has_word(app) {
        true => refuse(problem, rule),
        false => prefer(problem, rule),
    };
    problem.restrictions.anchor = applies.then_some(why);
}

/// The losses of parts that were installed again away from their kept claims, each with these.
pub(crate) fn losses(app: &StoredApp) -> Vec<(Loss, BTreeSet<&str>)> {
    let Some(at) = app
        .active()
        .map(|copy| &copy.target)
        .filter(|_| app.order.is_none())
    else {
        return Vec::new();
    };
    let mut groups = BTreeMap::<_, BTreeSet<&str>>::new();
    for kept in namesakes(app) {
        let keeping = &kept.volume.keeping;
        let is_taken = kept.target.is_same_place(at) && kept.volume.is_in_place();
        // Its site was away, or the catalog was restored, when this application was placed.
        let was_unknown = keeping.is_left_to(app.uid) && keeping.since > app.created;
        if (keeping.was_removed || was_unknown || is_uninstalled(app, kept)) && !is_taken {
            groups
                .entry((keeping.epoch, &kept.target))
                .or_default()
                .insert(&keeping.claim);
        }
    }
    let loss = |(epoch, data_at): (_, &Target)| Loss {
        id: digest(&json!([epoch, data_at.site])),
        data_at: data_at.clone(),
        empty_at: at.clone(),
        volumes: BTreeMap::new(),
    };
    groups
        .into_iter()
        .map(|(group, claims)| (loss(group), claims))
        .collect()
}

/// The notes of the volumes that `--use-kept-volumes` finds at a site.
fn found_at<'a>(app: &'a StoredApp, site: &str) -> Vec<&'a Keeping> {
    let here = namesakes(app).filter(|kept| kept.target.site == site);
    let rank = |kept: &VolumeSpec| (kept.volume.is_in_place(), kept.volume.keeping.epoch);
    let last = here.clone().map(rank).max();
    let found = here.filter(|kept| Some(rank(kept)) == last);
    found.map(|kept| &kept.volume.keeping).collect()
}

/// The capture of a refreshed standby at a site. It becomes the newest kept volumes there as soon
/// as the application leaves its data.
fn capture_at(app: &StoredApp, site: &str) -> Option<Timestamp> {
    let standby = app.status.standby.as_ref();
    (standby.filter(|one| one.site == site && !one.is_kept))?.captured_at
}

/// The sites at which `--use-kept-volumes` finds volumes, with the time of their data.
pub(crate) fn copies(app: &StoredApp) -> BTreeMap<&str, Timestamp> {
    let sites = BTreeSet::from_iter(namesakes(app).map(|kept| &*kept.target.site));
    let time = |site| {
        let kept = found_at(app, site).last()?.since;
        Some((site, capture_at(app, site).unwrap_or(kept)))
    };
    sites.into_iter().filter_map(time).collect()
}

/// Whether those volumes at a site know which Jobs have ended on them.
pub(crate) fn knows_ends(app: &StoredApp, site: &str) -> bool {
    let mut origins = found_at(app, site).into_iter().flat_map(|one| &one.origin);
    origins.any(|origin| origin.ended.is_some()) && capture_at(app, site).is_none()
}

/// Why those volumes at a site are not simply an older state of the application's data.
fn flaw(app: &StoredApp, site: &str) -> Option<String> {
    let found = found_at(app, site).into_iter();
    let origins = found.filter_map(|one| one.origin.as_deref());
    if origins.clone().any(|origin| origin.looks_lost) {
        return Some("looked emptied or damaged".to_owned());
    }
    let current = app.status.origin.as_deref();
    let began = current.and_then(|origin| origin.began);
    let is_open = |loss: &Loss| {
        !app.confirmed.contains(&loss.id)
            && current.is_none_or(|origin| !origin.confirmed.contains(&loss.id))
    };
    // Data that began later than the present data is that of an empty start which was given up.
    let is_empty = |origin: &&Origin| {
        // A stored origin may lack the time of the present data, and then only a loss tells.
        let is_known =
            began.is_some() || !(origin.losses.is_empty() && origin.confirmed.is_empty());
        is_known && origin.began > began
            || origin.began.is_some() && origin.losses.iter().any(is_open)
    };
    let empty = origins.filter(is_empty).find_map(|origin| origin.began)?;
    Some(format!(
        "began empty at {}, without the earlier data",
        empty.to_seconds_string()
    ))
}

/// The time of some data with its age. The age is coarse, because each change rewrites the status.
pub(crate) fn dated(time: Timestamp, now: Option<Timestamp>) -> String {
    let age = match now.map(|now| now.millis_since(time) / 60_000) {
        None => return time.to_seconds_string(),
        Some(0) => "less than 1m".to_owned(),
        Some(minutes @ 1..120) => format!("{minutes}m"),
        Some(minutes @ 120..2880) => format!("{}h", minutes / 60),
        Some(minutes) => format!("{}d", minutes / 1440),
    };
    format!("{} ({age} old)", time.to_seconds_string())
}

/// The commands that start the application on another copy of its data, newest data first. Volumes
/// with a flaw come last.
pub(crate) fn ways_back(app: &StoredApp, now: Option<Timestamp>) -> Vec<String> {
    let mut kept = copies(app);
    let data = app
        .active()
        .map(|copy| &copy.target)
        .or_else(|| app.carry_over()?.data_at.as_ref());
    let standby = app
        .status
        .standby
        .as_ref()
        .and_then(|one| Some((one.captured_at?, &*one.site)));
    kept.retain(|site, _| {
        app.order.is_none()
            && data.is_none_or(|at| at.site != *site)
            && standby.is_none_or(|(_, at)| at != *site)
    });
    let mut all = Vec::from_iter(
        kept.into_iter()
            .map(|(site, time)| (flaw(app, site), time, site, Action::UseKept(site))),
    );
    all.extend(standby.map(|(time, site)| (None, time, site, Action::UseStandby)));
    all.sort_by_key(|(flaw, time, site, _)| (flaw.is_none(), *time, *site));
    let ways = all.into_iter().rev().map(|(flaw, time, site, action)| {
        let command = app.app.command(action);
        match flaw {
            Some(flaw) => format!("the volumes at {site} {flaw}, and {command} starts it on them"),
            None => format!(
                "{command} starts it at {site} with the data of {}",
                dated(time, now)
            ),
        }
    });
    ways.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::{node, with_data};

    /// The advice for data that began at second 10, with these origins at the sites 2 and 3.
    fn advice(origins: [Value; 2]) -> Vec<String> {
        let mut app = with_data(json!({})).app;
        app.status.origin = serde_json::from_value(json!({"began": second(10)})).unwrap();
        for (origin, number) in origins.into_iter().zip(2..) {
            let spec = json!({"node": node(number), "site": format!("site{number}"), "backend": "a",
                "app": app.app, "uid": app.uid, "epoch": app.epoch(), "claim": "data", "source": "",
                "reason": "Moved", "since": second(i64::from(number) * 20), "origin": origin,
                "id": "", "location": "a/data", "size": "", "bound": true, "canSetAside": true});
            app.kept.push(serde_json::from_value(spec).unwrap());
        }
        ways_back(&app, None)
    }

    fn second(number: i64) -> Timestamp {
        Timestamp::from_millis(number * 1000)
    }

    #[test]
    fn volumes_that_began_empty_or_looked_lost_are_named_so_and_come_last() {
        let own = || json!({"began": second(10)});
        for newer in [own(), Value::Null] {
            assert!(advice([own(), newer])[0].contains("at site3 with the data of"));
        }
        for (newer, flaw) in [
            (
                json!({"began": second(50)}),
                "began empty at 1970-01-01T00:00:50Z",
            ),
            (json!({"looksLost": true}), "looked emptied or damaged"),
        ] {
            let ways = advice([own(), newer]);
            assert!(ways[0].contains("at site2 with the data of"), "{ways:?}");
            assert!(ways[1].starts_with(&format!("the volumes at site3 {flaw}")));
        }
    }
}
