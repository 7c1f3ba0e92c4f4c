//! Waits until drained sites can be switched off: what has moved answers, their standbys exist
//! elsewhere, and no group of the catalog needs their votes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use krake_answers::stakes::{names, unanswered};
use krake_model::Viewed as _;
use krake_model::stakes::{Emptying, Outcome as Fate, Stake};

use crate::cli::exit::Exit;
use crate::cli::output::progress::Board;
use crate::cli::report::{Failure, Outcome, Report};
use crate::cli::session::Session;
use crate::cli::stakes::{ask, tell};
use crate::cli::status::LOOK_AGAIN;
use crate::cli::wait::Deadline;
use crate::client::{FederationStatus, GroupStatus, Resource};

/// How long a drain waits by default, after the last progress of a copy.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The most applications that the progress line names.
const NAMED_MAX: usize = 3;
/// The most applications that a timeout explains.
const EXPLAINED_MAX: usize = 20;
/// The pause between two questions is at least this many times as long as the answer took.
const DUTY: u32 = 3;

/// The stakes of each site, in the order of the sites.
pub(super) type Rest = Vec<Vec<Stake>>;

fn awaited(stakes: &[Stake]) -> impl Iterator<Item = &Stake> + Clone {
    stakes.iter().filter(|one| one.outcome.is_awaited())
}

/// The applications that keep running at the site, and stop with it.
fn staying(stakes: &[Stake]) -> impl Iterator<Item = &Stake> + Clone {
    (stakes.iter()).filter(|one| matches!(one.outcome, Fate::Stays | Fate::Forgotten))
}

/// The progress line of a site.
fn line(stakes: &[Stake]) -> String {
    let there = awaited(stakes).chain(staying(stakes));
    let names = Vec::from_iter(BTreeSet::from_iter(there.map(|one| &*one.name)));
    let more = if names.len() > NAMED_MAX { ", …" } else { "" };
    let named = names[..names.len().min(NAMED_MAX)].join(", ");
    match names.len() {
        0 => "nothing runs there".to_owned(),
        count if awaited(stakes).next().is_none() => {
            format!("only {count} that stay with the site: {named}{more}")
        }
        count => format!("{count} still there: {named}{more}"),
    }
}

/// The progress of the volumes that are copied away from a site.
fn copying(stakes: &[Stake]) -> String {
    let copied =
        (stakes.iter()).filter(|one| one.progress.is_some() || one.outcome == Fate::StandbyMoves);
    let lines = copied.map(|one| format!("{}: {}", one.name, one.detail));
    Vec::from_iter(lines.take(NAMED_MAX)).join("; ")
}

/// The status of the federation without the drained sites, since any of them may be stopped next.
async fn remaining(session: &Session, resource: &Resource) -> Outcome<FederationStatus> {
    // This read needs a majority, and follows the marking of our own sites. If two operators each
    // drain one site at the same time, at least one of them sees the other's site here.
    let path = resource.collection(None);
    let sites = session.client.list(&path, false).await?.items;
    let drained = sites.iter().filter(|site| site["spec"]["draining"] == true);
    let drained: BTreeSet<_> = drained.filter_map(|site| site.view().try_name()).collect();
    let mut status = session.client.status().await?;
    status
        .sites
        .retain(|site| !drained.contains(site.name.as_str()));
    Ok(status)
}

/// Describes in how many groups the site's vote is still needed: without it, the voters that remain
/// would be no majority. Of two sites, one is needed until it has handed its votes to the other. A
/// site that is alone has no other voter to hand them to, and does not count.
fn needed_votes(status: &FederationStatus, site: &str) -> Option<String> {
    let is_there = |voter: &&String| {
        let mut alive = status.sites.iter().filter(|known| known.state == "Alive");
        alive.any(|known| known.name == **voter)
    };
    let needs = |group: &&GroupStatus| {
        let others = group.voters.iter().filter(|voter| *voter != site);
        let count = group.voters.len();
        let is_alone = count + group.learners.len() == 1;
        let votes = group.voters.iter().any(|voter| voter == site);
        votes && !is_alone && others.filter(is_there).count() * 2 <= count
    };
    match status.groups.iter().filter(needs).count() {
        0 => None,
        1 => Some("1 group of the catalog needs its vote".to_owned()),
        count => Some(format!("{count} groups of the catalog need its vote")),
    }
}

async fn read(session: &Session, sites: &[String], brief: bool) -> Outcome<Rest> {
    let mut rest = Vec::new();
    for site in sites {
        rest.push(ask(session, (site, sites), Emptying::Drain, brief).await?);
    }
    Ok(rest)
}

/// Names the data at the sites, the Pods that fail and the applications that cannot move, and returns
/// all stakes. A dry run also names the applications that move without data.
///
/// # Errors
/// When no node answers.
pub(super) async fn announce(session: &Session, sites: &[String], dry_run: bool) -> Outcome<Rest> {
    let rest = read(session, sites, false).await?;
    for (site, stakes) in sites.iter().zip(&rest) {
        let told = (stakes.iter())
            .filter(|one| dry_run || one.has_data || one.fails || one.outcome != Fate::Moves);
        tell(session, site, told);
    }
    Ok(rest)
}

/// What an application that has left still waits for. A site's operator may not be allowed to ask.
async fn at_new_site(session: &Session, name: &str) -> Option<Stake> {
    let (namespace, app) = name.split_once('/')?;
    let path = format!("/apis/krake.dev/v1/namespaces/{namespace}/applications/{app}");
    unanswered(name, &session.client.get(&path).await.ok()?)
}

/// Updates `rest` until the drain has nothing to wait for.
async fn follow(
    session: &Session,
    resource: &Resource,
    sites: &[String],
    rest: &mut Rest,
    deadline: &Deadline,
) -> Outcome {
    let board = Board::new(session.ui);
    let mut lines: Vec<_> = sites.iter().map(|site| board.line(site.clone())).collect();
    let id = |one: &Stake| (one.name.clone(), one.outcome);
    let mut told = BTreeSet::from_iter(rest.iter().flatten().map(id));
    loop {
        let begun = Instant::now();
        let news = read(session, sites, true).await?;
        for ((stakes, mut new), shown) in rest.iter_mut().zip(news).zip(&mut lines) {
            for one in awaited(stakes).filter(|one| one.outcome != Fate::StandbyMoves) {
                if new.iter().all(|other| other.name != one.name) {
                    new.extend(at_new_site(session, &one.name).await);
                }
            }
            for one in &new {
                let is_before = |old: &Stake| old.name == one.name && old.progress != one.progress;
                if one.progress.is_some() && stakes.iter().any(is_before) {
                    deadline.extend();
                }
                let is_setback = matches!(one.outcome, Fate::Blocked | Fate::StandbyStays);
                if is_setback && told.insert(id(one)) {
                    session
                        .ui
                        .note(&format!("warning: {}: {}", one.name, one.detail));
                }
            }
            new.extend(stakes.extract_if(.., |one| one.outcome == Fate::Forgotten));
            board.show_with(shown, &line(&new), &copying(&new));
            *stakes = new;
        }
        if rest.iter().all(|stakes| awaited(stakes).next().is_none()) {
            break;
        }
        tokio::time::sleep(LOOK_AGAIN.max(begun.elapsed() * DUTY)).await;
    }
    loop {
        let status = remaining(session, resource).await?;
        let mut is_needed = false;
        for (site, shown) in sites.iter().zip(&mut lines) {
            if let Some(votes) = needed_votes(&status, site) {
                board.show(shown, &votes);
                is_needed = true;
            }
        }
        if !is_needed {
            return Ok(());
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

fn explained<'a>(mut report: Report, stakes: impl Iterator<Item = &'a Stake> + Clone) -> Report {
    for one in stakes.clone().take(EXPLAINED_MAX) {
        report = report.note(format!("{}: {}", one.name, one.detail));
    }
    match stakes.count().saturating_sub(EXPLAINED_MAX) {
        0 => report,
        more => report.note(format!("and {more} more")),
    }
}

/// Waits until the sites run only applications that stay with them, and the other sites have a
/// majority without them. Then it says which sites are drained, and what stays at the others.
///
/// # Errors
/// When that takes longer than `timeout` (the error lists the reasons), a standby at a site is an
/// only copy, an application stays at a site that `must_be_empty`, or no node answers.
pub(super) async fn finish(
    session: &Session,
    resource: &Resource,
    (sites, mut rest): (&[String], Rest),
    must_be_empty: bool,
    timeout: Option<Duration>,
) -> Outcome {
    let deadline = Deadline::new(timeout, TIMEOUT);
    let work = follow(session, resource, sites, &mut rest, &deadline);
    if let Some(done) = deadline.limit(work).await {
        done?;
    }
    let status = remaining(session, resource).await?;
    let (mut reports, mut not_empty) = (Vec::new(), Vec::new());
    for (site, stakes) in sites.iter().zip(&rest) {
        let (title, votes) = (resource.title(site), needed_votes(&status, site));
        let only = (stakes.iter()).filter(|one| one.outcome == Fate::OnlyStandby);
        if only.clone().next().is_some() {
            let names = names(only.clone());
            let text = format!("{title} may have the only copy of the data of {names}");
            let help = format!(
                "keep the site running, and repeat the drain when their users have decided; `krakectl site uncordon {site}` ends the drain"
            );
            reports.push(explained(Report::new(Exit::Failed, "not-empty", text), only).help(help));
        } else if awaited(stakes).next().is_some() || votes.is_some() {
            let time = humantime::format_duration(deadline.timeout);
            let text = format!("{title} is not drained after {time}");
            let report = Report::new(Exit::TimedOut, "timeout", text);
            let mut report = explained(report, awaited(stakes));
            if let Some(votes) = votes {
                let text = "enough other sites must be alive and not drained (see `krakectl get sites`); if there is only one other site, it must not be cordoned either";
                report = report.note(format!("{votes}: {text}"));
            }
            reports.push(report.help(format!(
                "the drain continues in the background; `krakectl why NAMESPACE/APP` explains each site, and `krakectl site uncordon {site}` ends the drain"
            )));
        } else if staying(stakes).next().is_some() {
            let names = names(staying(stakes));
            session.ui.note(&format!(
                "still there, because their data or their spec keeps them: {names}. They stop with the site; `krakectl move NAMESPACE/APP --to SITE --copy-data` moves one with its volumes, and `migration.data: copy` lets a drain do that unless it is pinned"
            ));
            not_empty.push(format!("{title} is not empty; still there: {names}"));
        } else {
            session.ui.out(&format!("{title} drained"))?;
        }
    }
    // What stays comes last, so that the last line never says "drained" while something does.
    if !not_empty.is_empty() {
        session.ui.out(&not_empty.join("\n"))?;
    }
    if must_be_empty {
        let failed = |text| Report::new(Exit::Failed, "not-empty", text);
        reports.extend(not_empty.into_iter().map(failed));
    }
    if reports.is_empty() {
        Ok(())
    } else {
        Err(Failure::all(reports))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_waits_for_a_new_standby_but_not_for_a_database_that_stays() {
        let mut stakes = vec![
            Stake::of_data(&"a/db", Fate::Stays, ""),
            Stake::of_data(&"a/old", Fate::Kept, ""),
            Stake::of_data(&"a/alone", Fate::StandbyStays, ""),
        ];
        assert_eq!(line(&stakes), "only 1 that stay with the site: a/db");
        stakes.push(Stake::of_data(&"a/far", Fate::StandbyMoves, ""));
        assert_eq!(line(&stakes), "2 still there: a/db, a/far");
    }
}
