//! Makes a start on copied or kept volumes continue the application that has written them.
//!
//! - The revision that ran on the data last starts again. An older one may not read that data.
//! - Jobs that have ended on the data do not run again.
//! - Only the objects that were ready before the stop have to become ready.

use std::collections::BTreeSet;

use krake_model::Timestamp;
use krake_model::application::CopyRole;
use krake_model::assignment::{Assigned, CopyReport, Fallback};
use krake_model::continuity::{Lineage, Unready, UnreadyState};
use krake_model::transfer::Stage;
use krake_workload::history::{digests_in, is_same, name_of_ready, overrides_digest};
use krake_workload::jobs::JobKind;

use crate::classify::is_up;
use crate::{Memory, StoredApp, left_behind, revisions, transfers, volumes};

/// The report of the active copy, if its site could look at it.
pub(crate) fn seen<'a>(app: &StoredApp, memory: &'a Memory) -> Option<&'a CopyReport> {
    let report = memory.copies.current(app, &app.active()?.target);
    report.filter(|report| report.namespace.is_some())
}

fn before_stop(app: &StoredApp) -> &[Unready] {
    app.carry_over().map_or(&[], |past| &past.unready)
}

/// The Jobs that had failed before a move, and that the new copy leaves out.
pub(crate) fn failed_jobs(app: &StoredApp) -> impl Iterator<Item = &Unready> {
    let outline = &app.outline;
    let runs_earlier =
        !app.is_newest() || app.carry_over().is_some_and(|past| past.fallback.is_some());
    // A Job that its user has removed is still remembered, so that an undo does not run it again.
    let is_wanted = move |job: &String| {
        runs_earlier
            || outline.run_once.contains(job)
            || outline.set_up.contains_key(job)
            || outline.runs.iter().any(|run| run.digest == *job)
    };
    before_stop(app)
        .iter()
        .filter(move |one| one.digest.as_ref().is_some_and(is_wanted))
}

/// The objects that were not ready at the last report. The status has them when the site is lost.
pub(crate) fn unready(app: &StoredApp, memory: &Memory) -> Vec<Unready> {
    let Some(report) = seen(app, memory) else {
        let is_current = app
            .status
            .copies
            .iter()
            .any(|copy| Some(copy.epoch) == app.epoch());
        let known = app
            .status
            .unready
            .iter()
            .filter(|one| is_current || !one.withholds());
        return known
            .map(|one| Unready {
                is_excused: false,
                ..one.clone()
            })
            .collect();
    };
    let absent =
        failed_jobs(app).filter(|job| report.unready.iter().all(|one| one.name != job.name));
    report.unready.iter().chain(absent).cloned().collect()
}

/// The entry of an object from before the stop, if the object is no worse now.
fn excuse<'a>(app: &'a StoredApp, now: &Unready) -> Option<&'a Unready> {
    before_stop(app).iter().find(|before| {
        before.name == now.name
            && !now.withholds()
            && (before.is_outdated || now.ready >= before.ready)
    })
}

fn works(one: &Unready) -> bool {
    one.state == UnreadyState::Running && one.ready > 0 && !one.withholds()
}

/// Whether the active copy has everything ready that was ready before a transfer stopped it.
pub(crate) fn is_back(app: &StoredApp, memory: &Memory) -> bool {
    seen(app, memory).is_some_and(|report| {
        let mut all = report.unready.iter();
        all.clone().any(|one| excuse(app, one).is_some())
            && all.all(|one| works(one) || excuse(app, one).is_some())
    })
}

/// The list for the status. An object that the move may have cured gets the time to show that.
pub(crate) fn shown(app: &StoredApp, memory: &Memory, now: Timestamp) -> Vec<Unready> {
    let mut all = unready(app, memory);
    // Each run would rewrite the status, and only a standby needs to know of them.
    all.retain(|one| app.needs.has_data || JobKind::CronJob.name_in(&one.name).is_none());
    let is_new = app.status.observed_generation != Some(app.generation);
    for one in &mut all {
        let mut known = app.status.unready.iter();
        let known = known.find(|old| old.name == one.name && (old.ready == 0) == (one.ready == 0));
        // Each pod of an ordered start gets the whole time.
        let is_ordered = app.outline.moving.is_ordered && one.state == UnreadyState::Starting;
        let known = known.filter(|old| !(is_ordered && one.ready > old.ready));
        if !app.is_upgraded {
            (one.started, one.has_one_try) = (None, false);
        }
        // A new spec gets its own time, unless the pods are down.
        one.since = known
            .filter(|_| !is_new || one.ready == 0)
            .and_then(|old| old.since)
            .or(Some(now));
    }
    let Some(copy) = app
        .active()
        .filter(|_| app.is_newest() && seen(app, memory).is_some())
    else {
        return all;
    };
    let is_late = u128::from(now.millis_since(copy.since)) > app.policy.ready_timeout.as_millis();
    for one in &mut all {
        one.is_excused = excuse(app, one).is_some_and(|before| {
            is_late
                || one.state != UnreadyState::Starting
                || before.state == one.state && !one.mounts
        });
    }
    all
}

/// Notes what is not ready when the application stops. Before a failover, the fault itself has
/// brought down the pods that mount the volumes.
pub(crate) fn note_stop(app: &StoredApp, memory: &Memory, is_failover: bool, next: &mut Assigned) {
    let mut all = unready(app, memory);
    all.retain(|one| match one.state {
        UnreadyState::Running => false,
        UnreadyState::Starting | UnreadyState::Stuck => !(is_failover && one.mounts),
        UnreadyState::Failed | UnreadyState::Refused => true,
    });
    next.carry_over.unready = all;
}

/// The name of the newest revision that may have run on the data.
fn last_run(app: &StoredApp, memory: &Memory) -> String {
    let Some(lineage) = app.carry_over().and_then(|past| past.lineage.as_ref()) else {
        // An owner of an earlier version has written the assignment.
        let ready = memory.copies.last_ready(app).filter(|_| {
            memory.copies.was_ready == app.epoch()
                || unready(app, memory).iter().any(Unready::withholds)
        });
        return ready.map_or_else(|| revisions::assigned(app), name_of_ready);
    };
    let is_withheld = unready(app, memory).iter().any(Unready::withholds);
    let before = lineage.before.as_ref().filter(|_| is_withheld);
    before.unwrap_or(&lineage.assigned).clone()
}

/// The record that starts this revision again, unless it is the newest one. The newest one follows
/// as an upgrade, with its hooks, unless one of these has failed already.
fn resumed(app: &StoredApp, ran: &str, next: &Assigned) -> Option<Fallback> {
    // Plain objects have no history.
    if app.is_composed || is_same(ran, &app.revision()) {
        return None;
    }
    let none = overrides_digest(&[]);
    let (manifests, overrides) = digests_in(ran);
    let needs_bundle = [overrides, app.overrides.as_deref()]
        .into_iter()
        .flatten()
        .any(|one| one != none);
    let earlier = app
        .earlier
        .as_deref()
        .filter(|one| is_same(&one.name(), ran));
    let fallback = revisions::falling_back(app, earlier).or_else(|| {
        (!needs_bundle).then(|| Fallback {
            revision: manifests.to_owned(),
            instead_of: app.outline.digest.clone(),
            is_untried: true,
        })
    })?;
    let mut stopped = next.carry_over.unready.iter();
    let has_failed = app.active().is_some()
        && transfers::has_stopped(next)
        && stopped.any(|one| one.withholds() && one.state == UnreadyState::Failed);
    let is_untried = revisions::fallback(app).map_or(!has_failed, |one| one.is_untried);
    Some(Fallback {
        is_untried,
        ..fallback
    })
}

/// Whether the newest revision would start a Job or a hook that does not run yet.
fn brings_runs(app: &StoredApp, memory: &Memory) -> bool {
    let unready = unready(app, memory);
    app.outline.runs.iter().any(|run| {
        run.is_hook
            || !app.status.completed_jobs.contains(&run.digest)
                && unready.iter().all(|one| one.name != run.title)
    })
}

/// The digests of the Jobs that have ended.
pub(crate) fn ended(app: &StoredApp, memory: &Memory) -> BTreeSet<String> {
    let reported = seen(app, memory)
        .into_iter()
        .flat_map(|report| report.completed.iter().chain(&report.ended));
    let failed = unready(app, memory)
        .into_iter()
        .filter_map(|one| one.digest);
    reported
        .chain(&app.status.completed_jobs)
        .cloned()
        .chain(failed)
        .collect()
}

/// Overrules what the next assignment passes on, where the application continues on its data.
pub(crate) fn pass_on(app: &StoredApp, memory: &Memory, now: Timestamp, next: &mut Assigned) {
    let stored = app.next_assignment();
    if !app.needs.has_data || app.order.is_some() {
        next.carry_over.lineage = None;
        return;
    }
    let [old, new] = [&stored, &*next].map(|one| {
        let active = one.copy(CopyRole::Active).map(|copy| &copy.target);
        active.or(one.pending.as_ref()).cloned()
    });
    let data = next.carry_over.data_at.as_ref();
    let is_on_data = new
        .iter()
        .all(|at| data.is_some_and(|data| data.is_same_place(at)));
    let is_stopped = transfers::has_stopped(&stored) || transfers::has_stopped(next);
    // A copy that has its volumes keeps them, even if its user allows empty ones.
    let report = data.and_then(|at| memory.copies.newest(app, at));
    let has_volumes =
        app.status.losses.is_empty() && report.is_some_and(|one| !one.claims.is_empty());
    let abandons = volumes::abandons_in_place(app) && !has_volumes;
    let is_empty = !is_stopped && (old != new && !is_on_data || abandons);
    let continues = is_stopped || transfers::is_guarded(app) && !is_empty;
    let restarts = is_stopped || continues && old != new;
    let [was_outgoing, outgoing] =
        [&stored, &*next].map(|one| one.copy(CopyRole::Outgoing).map(|copy| copy.target.clone()));
    let outgoing_ran = (stored.carry_over.lineage.iter()).find_map(|one| one.outgoing.clone());
    // The earlier revision that another site has started may be unable to read this copy's data.
    let is_earlier = stored.carry_over.fallback.is_some();
    let stays_with = (outgoing_ran.clone()).filter(|_| is_earlier && new == was_outgoing);
    let ran = stays_with.clone().unwrap_or_else(|| last_run(app, memory));
    let outgoing = outgoing.and_then(|at| match was_outgoing == Some(at) {
        true => outgoing_ran,
        false => Some(ran.clone()),
    });
    let is_assigned = stored
        .carry_over
        .lineage
        .iter()
        .all(|one| is_same(&one.assigned, &app.revision()));
    let is_deferred = !is_assigned
        && !app.is_newest()
        && (stored.back.is_some() || next.holds_runs() && brings_runs(app, memory));
    let has_fallback = next.carry_over.fallback.is_some();
    if restarts || continues && is_deferred || has_fallback && (continues || stays_with.is_some()) {
        next.carry_over.fallback = resumed(app, &ran, next);
    }

    let mut finished = stored.carry_over.completed;
    // Kept volumes know which Jobs have ended on them. If they do not, none runs again.
    let rewound = next.carry_over.rewound.as_ref();
    let rewound = rewound.filter(|one| old != new && !is_stopped && new.as_ref() == Some(&one.to));
    // Received volumes do not. A standby may arrive after the decision for kept volumes, and a user
    // may take back the word for empty ones.
    let promoted = (next.transfers.iter()).filter(|one| one.stage == Stage::Promoting);
    let copied = next.carry_over.copied.iter().map(|one| &one.to);
    let mut receivers = promoted.map(|one| &one.to).chain(copied);
    let is_received = is_on_data && receivers.any(|to| Some(to) == new.as_ref());
    match rewound.map(|one| left_behind::knows_ends(app, &one.to.site)) {
        Some(true) => finished.clear(),
        None if !restarts && (!is_received || seen(app, memory).is_some()) => {}
        _ => finished.extend(ended(app, memory)),
    }
    let is_running = next.copy(CopyRole::Active).is_some();
    let past = &mut next.carry_over;
    // An earlier revision may have Jobs that the newest one lacks.
    let may_be_earlier = past.fallback.is_some() || next.generation != app.generation;
    past.completed.extend(finished.into_iter().filter(|digest| {
        let run = app.outline.runs.iter().find(|run| run.digest == *digest);
        // The outline has no runs if only a site has found the data.
        let is_known = may_be_earlier || app.outline.set_up.contains_key(digest);
        !is_empty && run.map_or(is_known, |run| !run.is_hook)
    }));
    let is_cured = !restarts && seen(app, memory).is_some_and(is_up);
    past.unready.retain(|one| match &one.digest {
        Some(job) => past.completed.contains(job),
        None => !is_empty && !is_cured,
    });

    let assigned = match &past.fallback {
        _ if !is_running || next.generation != app.generation => ran.clone(),
        Some(fallback) => fallback.revision.clone(),
        None => app.revision(),
    };
    let is_applied =
        seen(app, memory).is_some_and(|one| !one.unready.iter().any(Unready::withholds));
    past.lineage = Some(Box::new(match past.lineage.take() {
        Some(known) if is_same(&known.assigned, &assigned) => Lineage {
            before: known.before.filter(|_| !is_applied),
            outgoing,
            ..*known
        },
        _ => {
            let before = Some(ran).filter(|ran| !is_same(ran, &assigned));
            Lineage {
                assigned,
                since: before.is_some().then_some(now),
                before,
                outgoing,
            }
        }
    }));
}
