//! Volumes that no manifest uses now: they hold an application at their site, and can bring it
//! back.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::legacy::ANCHORED;
use krake_model::loss::Loss;
use krake_model::volume::{KeptReason, VolumeSpec};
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
    kept.volume.bound && (is_own || app.is_composed && keeping.is_left_to(app.uid))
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
    let applies = match stays
        && app.needs.kinds.is_empty()
        && app.outline.refused.is_empty()
        && app.is_composed
    {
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

/// The sites at which `--use-kept-volumes` finds volumes, with the time of their data.
pub(crate) fn copies(app: &StoredApp) -> BTreeMap<&str, Timestamp> {
    let mut all = Vec::from_iter(namesakes(app));
    // The last one of each site counts.
    all.sort_by_key(|kept| (kept.volume.is_in_place(), kept.volume.keeping.epoch));
    all.into_iter()
        .map(|kept| (&*kept.target.site, kept.volume.keeping.since))
        .collect()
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

/// The commands that start the application on another copy of its data, newest data first.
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
            .map(|(site, time)| (time, site, Action::UseKept(site))),
    );
    all.extend(standby.map(|(time, site)| (time, site, Action::UseStandby)));
    all.sort_by_key(|(time, site, _)| (*time, *site));
    let ways = all.into_iter().rev().map(|(time, site, action)| {
        format!(
            "{} starts it at {site} with the data of {}",
            app.app.command(action),
            dated(time, now)
        )
    });
    ways.collect()
}
