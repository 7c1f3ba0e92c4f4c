//! Describes what a change of an application does, in the same words for all clients.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Viewed as _;
use krake_model::application::PinVolumes;
use krake_model::decision::{DecisionRecord, Verdict};
use krake_model::jobs::JobKind;
use krake_model::stakes::{Costs, DisplacedJob};
use krake_workload::data::Claims;
use krake_workload::jobs::is_not_repeated;
use krake_workload::{digest, list};
use serde_json::Value;

/// The most Jobs that a warning names.
const NAMED_MAX: usize = 10;

/// What a change means for a site of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It starts there.
    Starts,
    /// It moves there.
    Moves,
    /// It stays there.
    Stays,
    /// No site meets its policy.
    Warning,
}

/// Whether a decision has found a site that meets the policy.
pub fn fits(record: &DecisionRecord) -> bool {
    let mut sites = record.candidates.iter();
    sites.any(|site| site.verdict == Verdict::Chosen && site.rejections.is_empty())
}

/// What a decision means for the application, or for one of its sites.
fn effect(record: &DecisionRecord) -> (Effect, String) {
    match (&record.previous, &record.chosen) {
        (None, Some(to)) => (Effect::Starts, format!("it starts at {to}")),
        (Some(from), Some(to)) if from != to => {
            (Effect::Moves, format!("it moves from {from} to {to}"))
        }
        (_, Some(at)) if fits(record) => (Effect::Stays, format!("it stays at {at}")),
        _ => (Effect::Warning, format!("warning: {}", record.reason)),
    }
}

/// What the decisions for the sites of an Application mean for it.
pub fn effects(app: &Value, decisions: &[DecisionRecord]) -> Vec<(Effect, String)> {
    let effects = decisions.iter().filter_map(|record| {
        if record.previous.is_some() || !app.manifests().is_empty() {
            return Some(effect(record));
        }
        // Only the policy can have excluded the sites, perhaps by a typing error.
        let reason = &record.reason;
        let text = format!("warning: nothing can start with this policy now: {reason}");
        (!fits(record)).then_some((Effect::Warning, text))
    });
    let mut effects = Vec::from_iter(effects);
    effects.dedup();
    effects
}

/// Why a decision has not chosen `site` for the application `name`, if that site has refused it.
pub fn obstacle(decision: &DecisionRecord, site: &str, name: &str) -> Option<String> {
    let is_chosen = decision.chosen.iter().any(|chosen| chosen.site == site);
    let candidates = decision.candidates.iter();
    let there = candidates.filter(|candidate| !is_chosen && candidate.target.site == site);
    let rejections = there.flat_map(|candidate| &candidate.rejections);
    let reasons = Vec::from_iter(rejections.map(|rejection| rejection.message.as_str()));
    (!reasons.is_empty()).then(|| format!("{site} cannot take {name} now: {}", reasons.join("; ")))
}

/// The warning about the displaced parts of one array.
fn of_array((name, parts): (&str, Vec<&DisplacedJob>)) -> String {
    let sites = BTreeSet::from_iter(parts.iter().map(|part| &*part.from));
    let from = Vec::from_iter(sites).join(", ");
    if parts.iter().any(|part| part.is_stuck()) {
        format!("no other site fits Job {name}, so its pods at {from} stay")
    } else if parts.iter().any(|part| part.waits) {
        format!("Job {name} keeps pods at {from} until they end, or another site has capacity")
    } else {
        format!("Job {name} stops its pods at {from}, and runs their indexes again elsewhere")
    }
}

/// The warnings about data, one for each array, and one for the other Jobs that have the same sites.
pub fn of_costs(Costs { data, jobs }: &Costs) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    let mut arrays = BTreeMap::<&str, Vec<_>>::new();
    for job in jobs {
        let fate = (&job.from, &job.to, job.waits, job.fails);
        match &job.array {
            Some(array) => arrays.entry(array).or_default().push(job),
            None => groups.entry(fate).or_default().push(&job.name),
        }
    }
    let of_jobs = groups.into_iter().map(|((from, to, waits, fails), names)| {
        let more = if names.len() > NAMED_MAX { ", …" } else { "" };
        let named = names[..names.len().min(NAMED_MAX)].join(", ");
        let what = match (names.len(), to) {
            (_, Some(_)) if fails => {
                format!("this work stops at {from} and fails, because it does not start twice")
            }
            (1, Some(to)) => format!("1 running Job stops at {from}, and starts over at {to}"),
            (n, Some(to)) => format!("{n} running Jobs stop at {from}, and start over at {to}"),
            (_, None) if waits => {
                format!("running Jobs stay at {from} until they end, or another site has capacity")
            }
            (_, None) => format!("no other site fits the running Jobs at {from}, so they stay"),
        };
        format!("{what}: {named}{more}")
    });
    let of_arrays = arrays.into_iter().map(of_array);
    data.iter()
        .cloned()
        .chain(of_jobs)
        .chain(of_arrays)
        .collect()
}

/// The names of some entries of `unready` in the status of an Application.
pub fn unready_names(status: &Value, is_meant: impl Fn(&Value) -> bool) -> String {
    let meant = list(status, "unready").iter().filter(|it| is_meant(it));
    Vec::from_iter(meant.filter_map(|object| object["name"].as_str())).join(", ")
}

/// The names of the Jobs that have begun, by the status of their Application. `None` if it has none.
pub fn running_jobs(status: &Value) -> Option<String> {
    let names = unready_names(status, |object| {
        let name = object["name"].as_str().unwrap_or_default();
        object["state"] == "Running" && JobKind::Job.name_in(name).is_some()
    });
    (!names.is_empty()).then_some(names)
}

/// The warning for an application whose machines with data leave a silent site for `to`.
fn twice(app: &Value, to: &str) -> Option<String> {
    let machine = Claims::of(app.manifests()).machines.pop_first()?;
    let silent = app.app_view().copies().filter(|copy| copy.is_silent());
    let left = silent.map(|copy| copy.site()).find(|site| *site != to)?;
    Some(format!(
        "if {left} is only cut off, it still runs {machine}. That machine is powered off and kept when the site is reached"
    ))
}

/// The warning for Jobs that have begun, and that a move to `to` without their data interrupts.
fn interrupted(app: &Value, to: &str) -> Option<String> {
    app.app_view().active().find(|copy| copy.site() != to)?;
    let names = running_jobs(&app["status"])?;
    Some(format!(
        "at {to}, these start over without their completions: {names}"
    ))
}

/// The warning for Jobs that run only once, and so not on the empty volumes at `to`.
fn left_out(app: &Value, to: &str) -> Option<String> {
    let status = &app["status"];
    let is_there = app.app_view().active().any(|copy| copy.site() == to);
    let ended = ["completedJobs", "failedJobs"].map(|key| list(status, key));
    let jobs = app.manifests().iter();
    let jobs = jobs.filter(|job| is_not_repeated(job) && !is_there);
    let jobs = jobs.filter(|job| ended.iter().any(|all| all.contains(&digest(job).into())));
    let names = Vec::from_iter(jobs.map(krake_workload::title));
    (!names.is_empty()).then(|| krake_model::loss::left_out(&names))
}

/// The warnings about the Jobs and machines of an Application that moves to `to`.
pub fn of_move(app: &Value, to: &str, volumes: Option<PinVolumes>) -> Vec<String> {
    let jobs = interrupted(app, to).filter(|_| volumes != Some(PinVolumes::Copy));
    let ended = left_out(app, to).filter(|_| volumes == Some(PinVolumes::Empty));
    let warnings = [volumes.and_then(|_| twice(app, to)), jobs, ended];
    warnings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_move_names_the_jobs_that_it_interrupts() {
        let app = json!({"status": {"copies": [{"site": "oslo", "role": "active"}], "unready": [
            {"name": "Job/sweep", "state": "Running"}, {"name": "Job/old", "state": "Failed"}]}});
        assert!(of_move(&app, "rome", None)[0].ends_with(": Job/sweep"));
        assert!(of_move(&app, "rome", Some(PinVolumes::Copy)).is_empty());
        assert!(of_move(&app, "oslo", None).is_empty());
    }
}
