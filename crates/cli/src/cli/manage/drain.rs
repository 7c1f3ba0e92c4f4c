//! Waits until drained sites can be stopped: no application runs there, and no group of the catalog
//! needs their votes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use krake_answers::doctor::is_at_rest;
use krake_answers::transfers::{self, failure, too_slow, transfer_of};
use krake_model::command::Action;
use krake_model::condition::ConditionType;
use krake_model::decision::Outcome as Decided;
use krake_model::volume::{KeptReason, VolumeSpec};
use krake_model::{AppKey, Timestamp};
use krake_workload::needs::stays_at_drained_site;
use serde::Deserialize as _;
use serde_json::Value;

use crate::cli::applications::{at_sites, key_of};
use crate::cli::exit::Exit;
use crate::cli::output::progress::Board;
use crate::cli::report::{Failure, Outcome, Report};
use crate::cli::session::Session;
use crate::cli::status::LOOK_AGAIN;
use crate::cli::wait::{Deadline, summary};
use crate::client::{FederationStatus, GroupStatus, Resource, Watch, WatchEventKind};

/// How long a drain waits by default, after the last progress of a copy.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The most applications that the progress line names.
const NAMED_MAX: usize = 3;
/// The most applications that the result names or explains.
const EXPLAINED_MAX: usize = 20;
/// Time limit for reading these reasons, which are read concurrently.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(3);
/// How long owners take to decide about the applications of a site that is drained.
const DECIDED_WITHIN: Duration = Duration::from_secs(2);

/// Applications with a copy at one of the sites.
type Rest = BTreeMap<AppKey, Value>;

/// Whether `app` has a copy at `site`. A completed application does not count: it stays, and does
/// not start again elsewhere.
fn is_at(app: &Value, site: &str) -> bool {
    let has_ended = is_at_rest(app);
    let copies = app["status"]["copies"].as_array();
    let mut copies = copies.into_iter().flatten();
    copies.any(|copy| copy["site"] == site && !(has_ended && copy["role"] == "active"))
        // During the last pass, the site has no copy, but it has the only complete data.
        || app["status"]["transfer"]["from"] == site
}

/// Records the current state of an application. Returns whether `rest` changed.
fn take(rest: &mut Rest, sites: &[String], app: Value, is_there: bool) -> bool {
    let key = key_of(&app);
    if is_there && sites.iter().any(|site| is_at(&app, site)) {
        rest.insert(key, app);
        true
    } else {
        rest.remove(&key).is_some()
    }
}

/// The progress line of a site.
fn line(rest: &Rest, site: &str) -> String {
    let there = rest.iter().filter(|(_, app)| is_at(app, site));
    let names: Vec<String> = there.map(|(key, _)| key.to_string()).collect();
    let more = if names.len() > NAMED_MAX { ", …" } else { "" };
    let named = &names[..names.len().min(NAMED_MAX)];
    match names.len() {
        0 => "nothing runs there".to_owned(),
        count if there_stays(rest, site) => {
            format!(
                "only {count} that stay with the site: {}{more}",
                named.join(", ")
            )
        }
        count => format!("{count} still there: {}{more}", named.join(", ")),
    }
}

/// The progress of the volumes that are copied away from a site.
fn copying(rest: &Rest, site: &str) -> String {
    let lines = rest.iter().filter_map(|(key, app)| {
        let transfer = transfer_of(app).filter(|one| one.from == site)?;
        Some(format!("{key}: {}", transfers::line(&transfer)))
    });
    Vec::from_iter(lines.take(NAMED_MAX)).join("; ")
}

/// Why the volumes of an application do not follow it.
fn setback(app: &Value) -> Option<&str> {
    failure(app).or_else(|| too_slow(app))
}

/// Whether all applications at the site are meant to stay there.
fn there_stays(rest: &Rest, site: &str) -> bool {
    let mut there = rest.values().filter(|app| is_at(app, site));
    there.all(|app| stays_at_drained_site(app) && !is_leaving(app, site))
}

/// Whether the user has deleted an application, or moved it away from `site`.
fn is_leaving(app: &Value, site: &str) -> bool {
    let pin = &app["spec"]["placement"]["pin"];
    let time = |text: &Value| Timestamp::deserialize(text).ok();
    // A pin from before a failover moves nothing.
    let is_stale = ConditionType::StartedFromStandby
        .of(app)
        .is_some_and(|started| time(&pin["requestedAt"]) < time(&started["lastTransitionTime"]));
    pin["site"]
        .as_str()
        .is_some_and(|at| at != site && !is_stale)
        || app["metadata"]["deletionTimestamp"].is_string()
        || app["status"]["transfer"]["from"] == site
}

/// The names of the applications at a site.
fn names(rest: &Rest, site: &str) -> String {
    let there = rest.iter().filter(|(_, app)| is_at(app, site));
    let mut names: Vec<String> = there.map(|(key, _)| key.to_string()).collect();
    if names.len() > EXPLAINED_MAX {
        let more = names.split_off(EXPLAINED_MAX).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}

/// The status of the federation without the drained sites, since any of them may be stopped next.
async fn remaining(session: &Session, resource: &Resource) -> Outcome<FederationStatus> {
    // This read needs a majority, and follows the marking of our own sites. If two operators each
    // drain one site at the same time, at least one of them sees the other's site here.
    let path = resource.collection(None);
    let sites = session.client.list(&path, false).await?.items;
    let drained = sites.iter().filter(|site| site["spec"]["draining"] == true);
    let drained: BTreeSet<_> = drained
        .filter_map(|site| site["metadata"]["name"].as_str())
        .collect();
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

/// The applications at sites, for their operator. No single watch that it may use shows both the
/// copies and the last pass of a transfer.
async fn of_operator(session: &Session, sites: &[String]) -> Outcome<Vec<Value>> {
    let list = async |path: String| Ok(session.client.list(&path, false).await?.items);
    Ok(at_sites(&Vec::from_iter(sites.iter().map(String::as_str)), list).await?)
}

async fn follow(
    session: &Session,
    resource: &Resource,
    sites: &[String],
    watch: &mut Option<Watch>,
    rest: &mut Rest,
    deadline: &Deadline,
) -> Outcome {
    let board = Board::new(session.ui);
    let mut lines: Vec<_> = sites.iter().map(|site| board.line(site.clone())).collect();
    let mut told = BTreeSet::new();
    loop {
        for (key, app) in rest.iter() {
            if let Some(why) = setback(app).filter(|_| told.insert(key.clone())) {
                session.ui.note(&format!("{key}: {why}"));
            }
        }
        for (site, shown) in sites.iter().zip(&mut lines) {
            board.show_with(shown, &line(rest, site), &copying(rest, site));
        }
        if sites.iter().all(|site| there_stays(rest, site)) {
            break;
        }
        let Some(watch) = watch else {
            tokio::time::sleep(LOOK_AGAIN).await;
            let before = std::mem::take(rest);
            for app in of_operator(session, sites).await? {
                deadline.note(before.get(&key_of(&app)), &app);
                take(rest, sites, app, true);
            }
            continue;
        };
        loop {
            let event = watch.next().await?;
            let is_there = event.kind != WatchEventKind::Deleted;
            deadline.note(rest.get(&key_of(&event.item)), &event.item);
            if take(rest, sites, event.item, is_there) {
                break;
            }
        }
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

/// Why an application is still there: the decision that keeps it, or the progress of its move.
async fn reason(session: &Session, sites: &[String], key: &AppKey, app: &Value) -> String {
    if let Some(why) = setback(app) {
        return why.to_owned();
    }
    if let Some(transfer) = transfer_of(app) {
        return transfers::line(&transfer);
    }
    let why = tokio::time::timeout(EXPLAINED_WITHIN, session.client.why(key)).await;
    let decision = why
        .ok()
        .and_then(Result::ok)
        .and_then(|why| why.decision_at(sites));
    let kept = decision.filter(|decision| decision.outcome == Decided::Kept);
    kept.map_or_else(|| summary(app), |decision| decision.reason)
}

/// Says, without waiting for the others, which applications their owners cannot move. Never ends.
async fn tell_what_stays(session: &Session, sites: &[String], apps: Vec<AppKey>) -> Outcome {
    tokio::time::sleep(DECIDED_WITHIN).await;
    for key in apps {
        let decision = session
            .client
            .why(&key)
            .await
            .ok()
            .and_then(|why| why.decision_at(sites));
        let kept = decision.filter(|decision| {
            let mut left = decision
                .candidates
                .iter()
                .filter(|one| sites.contains(&one.target.site));
            decision.outcome == Decided::Kept && left.any(|one| !one.rejections.is_empty())
        });
        if let Some(decision) = kept {
            session.ui.note(&format!("{key}: {}", decision.reason));
        }
    }
    std::future::pending().await
}

/// Says what keeps the applications that stay at a drained site.
fn tell_why_they_stay(session: &Session, rest: &Rest, site: &str) {
    let mut others = rest.clone();
    others.retain(|_, app| is_at(app, site));
    let pinned = others
        .iter()
        .filter_map(|(key, app)| Some((key, app["spec"]["placement"]["pin"]["site"].as_str()?)));
    for (key, at) in pinned.take(EXPLAINED_MAX) {
        session.ui.note(&format!(
            "{key} is pinned to {at}, and stops with the site; {unpin} removes the pin",
            unpin = key.command(Action::Unpin)
        ));
    }
    others.retain(|_, app| {
        let placement = app
            .pointer_mut("/spec/placement")
            .and_then(Value::as_object_mut);
        placement.and_then(|fields| fields.remove("pin"));
        stays_at_drained_site(app)
    });
    if !others.is_empty() {
        let names = names(&others, site);
        session.ui.note(&format!(
            "still there, because their data or their spec keeps them: {names}. They stop with the site; `krakectl move NAMESPACE/APP --to SITE --copy-data` moves one with its volumes, and `migration.data: copy` lets a drain do that"
        ));
    }
}

/// Names the claims at the sites that no manifest has, because no move takes them along.
async fn tell_of_claims(session: &Session, sites: &[String]) {
    for site in sites {
        let path = format!("/apis/krake.dev/v1/volumes?fieldSelector=spec.site%3D{site}");
        // An older node has no such kind.
        let Ok(volumes) = session.client.list(&path, false).await else {
            continue;
        };
        let specs = volumes
            .items
            .iter()
            .filter_map(|one| VolumeSpec::deserialize(&one["spec"]).ok());
        let left = specs.map(|one| one.volume.keeping).filter(|one| {
            one.was_removed || matches!(one.reason, KeptReason::Unowned | KeptReason::Removed)
        });
        let names = left.map(|one| format!("{}/{}", one.app.namespace, one.claim));
        let names = Vec::from_iter(names.take(EXPLAINED_MAX)).join(", ");
        if !names.is_empty() {
            session.ui.note(&format!(
                "warning: these claims stay at {site} with their data, because no manifest has them: {names}. `krakectl get volumes -A` lists all"
            ));
        }
    }
}

/// Waits until the sites run only applications that stay with them, and the other sites have a
/// majority without them. Then it says which sites are drained, and what stays at the others.
///
/// # Errors
/// When that takes longer than `timeout` (the error lists the reasons), an application stays at a
/// site that `must_be_empty`, or no node answers.
pub(super) async fn finish(
    session: &Session,
    resource: &Resource,
    sites: &[String],
    must_be_empty: bool,
    timeout: Option<Duration>,
) -> Outcome {
    let deadline = Deadline::new(timeout, TIMEOUT);
    let path = Resource::applications().collection(None);
    let path = crate::client::with_query(&path, krake_model::plain::WITH_JOBS);
    let (apps, mut watch) = match session.client.watch(&path, false).await {
        Err(error) if error.is_forbidden() => (of_operator(session, sites).await?, None),
        all => all.map(|(listing, watch)| (listing.items, Some(watch)))?,
    };
    let mut rest = Rest::new();
    for app in apps {
        take(&mut rest, sites, app, true);
    }
    tell_of_claims(session, sites).await;
    let named = rest.keys().take(EXPLAINED_MAX).cloned().collect();
    let work = async {
        tokio::select! {
            done = follow(session, resource, sites, &mut watch, &mut rest, &deadline) => done,
            never = tell_what_stays(session, sites, named) => never,
        }
    };
    if let Some(done) = deadline.limit(work).await {
        done?;
    }
    let status = remaining(session, resource).await?;
    let (mut reports, mut staying) = (Vec::new(), Vec::new());
    for site in sites {
        let title = resource.title(site);
        let there: Vec<_> = rest.iter().filter(|(_, app)| is_at(app, site)).collect();
        let votes = needed_votes(&status, site);
        if there_stays(&rest, site) && votes.is_none() {
            if there.is_empty() {
                session.ui.out(&format!("{title} drained"))?;
            } else {
                tell_why_they_stay(session, &rest, site);
                let names = names(&rest, site);
                staying.push(format!("{title} is not empty; still there: {names}"));
            }
            continue;
        }
        let time = humantime::format_duration(deadline.timeout);
        let text = format!("{title} is not drained after {time}");
        let mut report = Report::new(Exit::TimedOut, "timeout", text);
        let named = there.iter().take(EXPLAINED_MAX);
        let reasons = named.map(async |(key, app)| {
            let reason = reason(session, std::slice::from_ref(site), key, app).await;
            format!("{key}: {reason}")
        });
        for reason in join_all(reasons).await {
            report = report.note(reason);
        }
        let more = there.len().saturating_sub(EXPLAINED_MAX);
        if more > 0 {
            report = report.note(format!("and {more} more"));
        }
        if let Some(votes) = votes {
            let text = "enough other sites must be alive and not drained (see `krakectl get sites`); if there is only one other site, it must not be cordoned either";
            report = report.note(format!("{votes}: {text}"));
        }
        reports.push(report.help(format!(
            "the drain continues in the background; `krakectl why NAMESPACE/APP` explains each site, and `krakectl site uncordon {site}` ends the drain"
        )));
    }
    // What stays comes last, so that the last line never says "drained" while something does.
    if !staying.is_empty() {
        session.ui.out(&staying.join("\n"))?;
    }
    if must_be_empty {
        let failed = |text| Report::new(Exit::Failed, "not-empty", text);
        reports.extend(staying.into_iter().map(failed));
    }
    if reports.is_empty() {
        Ok(())
    } else {
        Err(Failure::all(reports))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_database_does_not_keep_a_site_from_being_drained() {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}});
        let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        let app = |name: &str, manifest: &Value, migration: Value| {
            json!({
                "metadata": {"namespace": "default", "name": name},
                "spec": {"source": {"manifests": [manifest]}, "migration": migration},
                "status": {"copies": [{"site": "oslo", "role": "active"}]},
            })
        };
        let sites = ["oslo".to_owned()];
        let mut rest = Rest::new();
        take(&mut rest, &sites, app("db", &claim, json!({})), true);
        take(
            &mut rest,
            &sites,
            app("pinned", &settings, json!({"enabled": false})),
            true,
        );
        assert!(there_stays(&rest, "oslo"));
        let line = line(&rest, "oslo");
        assert!(
            line.ends_with("2 that stay with the site: default/db, default/pinned"),
            "{line}"
        );
        take(&mut rest, &sites, app("web", &settings, json!({})), true);
        assert!(!there_stays(&rest, "oslo"));
        take(&mut rest, &sites, app("web", &settings, json!({})), false);
        take(
            &mut rest,
            &sites,
            app("db", &claim, json!({"enabled": true})),
            true,
        );
        assert!(
            !there_stays(&rest, "oslo"),
            "its user lets it restart elsewhere"
        );
    }
}
