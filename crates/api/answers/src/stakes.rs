//! Describes what a site has that is drained or leaves, in the same words for all commands.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use krake_model::Viewed as _;
use krake_model::served::{Served, ServedState};
use krake_model::stakes::{Emptying, Outcome, Stake};
use krake_workload::jobs::parts::array_key;
use krake_workload::list;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use crate::doctor::is_at_rest;
use crate::effects::running_jobs;
use crate::transfers::{failure, line, too_slow, transfer_of};

/// The most names in one line.
const NAMED_MAX: usize = 20;

/// The path at which a node answers with the stakes of a site. The sites `with` are emptied too. A
/// `brief` answer has only the applications and standbys that the catalog knows.
pub fn path(site: &str, how: Emptying, with: &[String], brief: bool) -> String {
    let how = format!("{how:?}").to_lowercase();
    let with = with.join(",");
    format!("/v1/stakes/{site}?how={how}&with={with}&brief={brief}")
}

const fn heading(outcome: Outcome, how: Emptying) -> &'static str {
    let is_drain = matches!(how, Emptying::Drain);
    match outcome {
        Outcome::Copied => {
            "Volumes are copied to other sites, and their applications restart there"
        }
        Outcome::StartsEmpty => {
            "Applications whose spec allows it restart elsewhere with empty volumes"
        }
        Outcome::Blocked => "Applications keep running until another site fits",
        Outcome::Stays if is_drain => "Applications stay, and stop with the site",
        Outcome::Stays => {
            "Applications whose volumes cannot be copied keep running, and the site waits for them unless you give --force"
        }
        Outcome::StaysBehind => {
            "Applications with data stay behind in this cluster, and wait until the site joins again or their users start them without this data"
        }
        Outcome::Rests => "Applications that run nothing keep their volumes at the site",
        Outcome::Forgotten => {
            "Applications that are newer than the restored catalog stay at the site, with their data"
        }
        Outcome::Kept if is_drain => "Kept volumes stay at the site",
        Outcome::Kept => "Kept volumes leave the federation with the site",
        Outcome::StandbyMoves => "Standbys at this site are replaced",
        Outcome::StandbyStays if is_drain => {
            "warning: these applications have no standby while the site is switched off"
        }
        Outcome::StandbyStays => "warning: these applications lose their standby",
        Outcome::OnlyStandby => match how {
            Emptying::Drain => "warning: standbys at this site may be the only copy of their data",
            Emptying::Leave => {
                "warning: standbys at this site may be the only copy of their data, and the site waits for them"
            }
            Emptying::Force => {
                "warning: standbys that may be the only copy of their data leave the federation with the site"
            }
        },
        Outcome::LastGateway => "warning: no client reaches a published name without this site",
        Outcome::Quorum => "warning: nothing can be changed or fail over while this site is off",
        Outcome::Moves => "Applications move to other sites",
    }
}

/// The first names of some stakes, each once.
pub fn names<'a>(stakes: impl IntoIterator<Item = &'a Stake>) -> String {
    let all = Vec::from_iter(stakes.into_iter().map(|one| &one.name).unique());
    let named = all.iter().take(NAMED_MAX).join(", ");
    match all.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}

/// The stakes that have the same outcome, for people.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Paragraph {
    /// What happens to them.
    pub heading: &'static str,
    /// The name and the details of each.
    pub lines: Vec<String>,
    #[serde(skip)]
    names: String,
}

/// One paragraph for each outcome. The answer of a node has them as `paragraphs`.
pub fn paragraphs<'a>(
    stakes: impl IntoIterator<Item = &'a Stake>,
    how: Emptying,
) -> Vec<Paragraph> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for stake in stakes {
        groups.entry(stake.outcome).or_default().push(stake);
    }
    let line = |stake: &&Stake| format!("{}: {}", stake.name, stake.detail);
    let paragraph = |(outcome, stakes): (_, Vec<&Stake>)| Paragraph {
        heading: heading(outcome, how),
        lines: stakes.iter().map(line).collect(),
        names: names(stakes),
    };
    groups.into_iter().map(paragraph).collect()
}

/// Those paragraphs for a terminal.
pub fn lines<'a>(stakes: impl IntoIterator<Item = &'a Stake>, how: Emptying) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in paragraphs(stakes, how) {
        lines.push(format!("{} ({})", paragraph.heading, paragraph.names));
        lines.extend(paragraph.lines.iter().map(|line| format!("  {line}")));
    }
    lines
}

/// Adds what the status of its Application says about a stake. `None`: the application does not
/// count, because it runs nothing and has no data.
pub fn with_status(mut stake: Stake, app: &Value, site: &str, how: Emptying) -> Option<Stake> {
    use Outcome::{Blocked, Copied, Moves, Rests, Stays};
    let is_active = app.app_view().active().any(|copy| copy.site() == site);
    let transfer = transfer_of(app).filter(|one| one.from == site);
    match (stake.outcome, transfer) {
        (Copied | Moves, Some(transfer)) => match too_slow(app) {
            Some(why) => (stake.outcome, stake.detail) = (Blocked, why.to_owned()),
            None => {
                let (stage, numbers) = (transfer.stage, transfer.progress);
                stake.progress = Some(format!(
                    "{stage:?} {} {}",
                    numbers.passes, numbers.done_bytes
                ));
                stake.detail = line(&transfer);
            }
        },
        (Outcome::StandbyMoves, _) => {
            let sent = app["status"]["standby"]["successorBytes"].as_u64();
            stake.progress = sent.map(|bytes| bytes.to_string());
        }
        (Copied | Blocked, None) if let Some(why) = failure(app) => {
            (stake.outcome, stake.detail) = (Blocked, why.to_owned());
        }
        (Blocked | Stays | Moves, None)
            if how == Emptying::Drain && is_active && is_at_rest(app) =>
        {
            stake.outcome = Rests;
            return stake.has_data.then_some(stake);
        }
        (Copied, None) if app.app_view().has_crashed() => {
            stake.detail += "; it has crashed, so they may be damaged. Its standby stays as it is";
        }
        (Moves | Outcome::StartsEmpty, None)
            if is_active
                && !app.view().is_deleted()
                && let Some(jobs) = running_jobs(&app["status"]) =>
        {
            stake.detail += &format!(". These running Jobs start over: {jobs}");
        }
        _ => {}
    }
    Some(stake)
}

/// Adds the stake of an Application to a list. The parts of an array share one, which has the
/// array's name and the worst of their outcomes.
pub fn add(stakes: &mut Vec<Stake>, mut stake: Stake, app: &Value) {
    let Some(array) = array_key(app) else {
        return stakes.push(stake);
    };
    stake.name = array.to_string();
    if stake.outcome == Outcome::Moves {
        "its pods here stop, and their indexes run again elsewhere".clone_into(&mut stake.detail);
    }
    let rank = |one: &Stake| (!one.outcome.is_awaited(), one.outcome);
    match stakes.iter_mut().rfind(|one| one.name == stake.name) {
        Some(known) if rank(&stake) < rank(known) => *known = stake,
        Some(_) => {}
        None => stakes.push(stake),
    }
}

/// The stake of an Application that has moved, while its new site does not serve its clients yet.
/// Its own mistakes do not count, because it had them before.
pub fn unanswered(name: &str, app: &Value) -> Option<Stake> {
    use ServedState::{NoController, NoGateway, NoLink, Unreachable, Untried};
    let copies = list(&app["status"], "copies").iter();
    let mut ways = copies
        .filter(|copy| copy["role"] == "active")
        .flat_map(|copy| {
            let ways = Vec::<Served>::deserialize(&copy["served"]).unwrap_or_default();
            ways.into_iter()
                .map(|way| (copy["site"].as_str().unwrap_or_default(), way))
        });
    let (site, way) = ways.find(|(_, way)| {
        matches!(
            way.state,
            Untried | Unreachable | NoController | NoGateway | NoLink
        )
    })?;
    let advice = way.state.advice(site).map(|text| format!(": {text}"));
    let detail = format!(
        "it has moved, but at {site}, {way}{}",
        advice.unwrap_or_default()
    );
    Some(Stake::new(&name, Outcome::Moves, detail))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_data_is_named_under_its_outcome() {
        let kept = (0..22).map(|n| Stake::of_data(&format!("a/v{n}"), Outcome::Kept, "old"));
        let copied = Stake::of_data(&"a/db", Outcome::Copied, "rows to paris");
        let all = Vec::from_iter(kept.chain([copied]));
        let lines = lines(&all, Emptying::Leave);
        assert!(lines[0].ends_with("restart there (a/db)"), "{lines:?}");
        assert!(lines[2].ends_with("a/v19, and 2 more)"), "{lines:?}");
        assert_eq!(
            [&lines[1], &lines[24]],
            ["  a/db: rows to paris", "  a/v21: old"]
        );
    }

    #[test]
    fn a_drain_names_the_jobs_that_start_over() {
        let app = json!({"status": {"copies": [{"site": "oslo", "role": "active"}],
            "unready": [{"name": "Job/train", "state": "Running"}]}});
        let detail = |outcome| {
            let stake = Stake::new(&"a/b", outcome, "why");
            let stake = with_status(stake, &app, "oslo", Emptying::Drain);
            stake.unwrap().detail
        };
        assert!(detail(Outcome::Moves).ends_with("start over: Job/train"));
        assert_eq!(detail(Outcome::Stays), "why");
    }

    #[test]
    fn a_moved_application_is_awaited_until_its_new_site_serves_it() {
        for (state, is_awaited) in [
            ("Connected", false),
            ("Refused", false),
            ("NoController", true),
        ] {
            let copy = json!({"site": "oslo", "role": "active", "served": [{"state": state}]});
            let stake = unanswered("a/web", &json!({"status": {"copies": [copy]}}));
            assert_eq!(stake.is_some(), is_awaited, "{state}");
        }
    }

    #[test]
    fn a_drain_waits_for_an_outcome_of_a_later_version() {
        let stake = json!({"name": "a/b", "outcome": "new", "detail": "", "hasData": false});
        let stake: Stake = serde_json::from_value(stake).unwrap();
        assert!(stake.outcome.is_awaited());
    }
}
