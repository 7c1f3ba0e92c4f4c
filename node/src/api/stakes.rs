//! `/v1/stakes/SITE`: what happens to the applications and the data at a site that is emptied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, State};
use futures::{FutureExt as _, StreamExt as _, stream};
use http::StatusCode;
use krake_answers::stakes::{add, paragraphs, with_status};
use krake_model::AppKey;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::legacy::FORGOTTEN;
use krake_model::stakes::{Emptying, Outcome, Stake, Stakes};
use krake_node_catalog::{records, volumes};
use krake_node_objects::admission::transfers::volume_size;
use krake_owner::stakes::{at_site, of_kept};
use krake_owner::what_if::Supposed;
use krake_owner::world::{Liveness, World as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{Answer, Path, ProblemJson, unavailable};
use super::{ApiParts, ApiState, checks, plan, simulate};

pub(super) const PATH: &str = "/v1/stakes/{site}";
/// How long the answer for a site that leaves waits for the newest state of the catalog.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(2);
/// How long the plan of a drain asks other sites. For the remaining applications, it goes by the
/// sites' reports.
const ASKED_WITHIN: Duration = Duration::from_secs(3);

/// Why other sites refuse each application now.
type Refusals = BTreeMap<AppKey, Vec<(Target, String)>>;

/// See [`krake_answers::stakes::path`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Query {
    how: Option<Emptying>,
    with: String,
    brief: bool,
}

pub(super) async fn show(
    State(shared): State<ApiState>,
    Path(site): Path<String>,
    RawQuery(query): RawQuery,
) -> Answer {
    let query: Query = serde_urlencoded::from_str(&query.unwrap_or_default()).map_err(|error| {
        ProblemJson::new(StatusCode::BAD_REQUEST, "krake::invalid", error.to_string())
    })?;
    let catalog = &shared.parts.federation.catalog;
    let how = query.how.unwrap_or(Emptying::Drain);
    let groups = catalog.shard_groups();
    match how {
        Emptying::Drain => catalog.catch_up(&groups).await.map_err(unavailable)?,
        // A lost site must be removable while a shard has no quorum.
        _ => drop(catalog.catch_up_within(&groups, CAUGHT_UP_WITHIN).await),
    }
    let is_brief = query.brief;
    let mut stakes = match is_brief {
        true => Vec::new(),
        false => forgotten(&shared, &site).await,
    };
    let mut refusals = Refusals::new();
    if !is_brief && how == Emptying::Drain {
        let emptied = Vec::from_iter(query.with.split(',').chain([&*site]));
        stakes.extend(quorum(&shared.parts, &site, &emptied));
        refusals = ask_sites(&shared.parts, &site, &emptied).await;
    }
    let work = move || in_catalog(&shared.parts, (&site, how), &query, &refusals);
    let work = tokio::task::spawn_blocking(work);
    stakes.extend(work.await.map_err(unavailable)?);
    let paragraphs = paragraphs(&stakes, how);
    let mut answer = json!(Stakes { stakes });
    if !is_brief {
        answer["paragraphs"] = json!(paragraphs);
    }
    Ok(Json(answer))
}

/// The applications that run at a site unknown to a restored catalog. Only that site knows them.
async fn forgotten(shared: &ApiState, site: &str) -> Vec<Stake> {
    let findings = checks::of_sites(shared, |name| name == site).await;
    let all = findings.into_iter().filter_map(|(problem, _)| {
        let (app, _) = problem.split_once(' ')?;
        let detail = problem.replacen(app, "it", 1);
        (problem.contains(FORGOTTEN)).then(|| Stake::of_data(&app, Outcome::Forgotten, detail))
    });
    all.collect()
}

fn concerns(assign: &Assigned, site: &str) -> bool {
    let copies = assign.copies.iter().map(|copy| &copy.target);
    let transfers = assign.transfers.iter().flat_map(|one| [&one.from, &one.to]);
    let copied = assign.carry_over.copied.iter().map(|one| &one.from);
    let others = assign.pending.iter().chain(&assign.back).chain(copied);
    (copies.chain(transfers).chain(others)).any(|at| at.site == site)
}

fn apps_at(parts: &ApiParts, site: &str) -> BTreeSet<AppKey> {
    let assigns = parts.federation.catalog.read_all(&records::assignments());
    let assigns = assigns.into_iter().map(|(_, assign, _)| assign);
    let concerned = assigns.filter(|assign| concerns(assign, site));
    concerned.map(|assign| assign.app).collect()
}

/// Asks the other sites about the applications of a site, for as long as a person waits.
async fn ask_sites(parts: &ApiParts, site: &str, emptied: &[&str]) -> Refusals {
    let questions = apps_at(parts, site).into_iter().map(|app| {
        async move { Some((plan::refusals_elsewhere(parts, &app, emptied).await?, app)) }.boxed()
    });
    let answers = stream::iter(questions).buffer_unordered(plan::AT_ONCE);
    let answers = answers.take_until(tokio::time::sleep(ASKED_WITHIN));
    let answers = answers.collect::<Vec<_>>().await.into_iter().flatten();
    answers.map(|(refusals, app)| (app, refusals)).collect()
}

/// The warning for a site whose votes a lost site cannot take over.
fn quorum(parts: &ApiParts, site: &str, emptied: &[&str]) -> Option<Stake> {
    let real = parts.federation.moment();
    let members = parts.federation.catalog.members();
    let is_lost = |node| real.liveness(node, parts.defaults.detect_after) == Liveness::Lost;
    let lost = members.iter().filter(|member| is_lost(&member.node));
    let lost = Vec::from_iter(lost.map(|member| member.site.name.as_str()));
    let mut supposed = Supposed::new(&real);
    for site in emptied {
        // The list has an empty name if no other site is emptied.
        let _ = supposed.fail(site);
    }
    let is_needed = !lost.is_empty()
        && !lost.contains(&site)
        && !simulate::without_majority(parts, &supposed).is_empty();
    let detail = format!(
        "the catalog needs its vote, because of the loss of {}. Keep it running until the drain ends",
        lost.join(", ")
    );
    is_needed.then(|| Stake::new(&site, Outcome::Quorum, detail))
}

fn in_catalog(
    parts: &ApiParts,
    (site, how): (&str, Emptying),
    query: &Query,
    refusals: &Refusals,
) -> Vec<Stake> {
    let (federation, real) = (&parts.federation, parts.federation.moment());
    let catalog = &federation.catalog;
    let mut supposed = Supposed::new(&real);
    for site in query.with.split(',').chain([site]) {
        supposed.empty(site, how);
    }
    let load = |key: &AppKey| krake_node_owner::stored(federation, &parts.defaults, key);
    let mut stakes = Vec::new();
    for key in apps_at(parts, site) {
        supposed.refuse(refusals.get(&key).map_or(&[], Vec::as_slice));
        let Some((app, slots, _)) = load(&key) else {
            stakes.push(Stake::new(&key, Outcome::Moves, "it cannot be read"));
            continue;
        };
        let object = catalog.read(&records::app_key(&key));
        let object: Value = object.map(|(object, _)| object).unwrap_or_default();
        for mut stake in at_site(&mut supposed, (&app, slots.as_ref()), site, how) {
            if stake.outcome == Outcome::Copied {
                stake.detail = format!("{} ({})", stake.detail, volume_size(&object, &app.status));
            }
            if let Some(stake) = with_status(stake, &object, site, how) {
                add(&mut stakes, stake, &object);
            }
        }
    }
    if !query.brief {
        let kept = volumes::all(catalog).into_iter();
        let kept = kept.filter(|one| !one.is_deleted).map(|one| one.spec);
        for kept in kept.filter(|one| one.target.site == site && one.volume.bound) {
            let app = load(&kept.volume.keeping.app).map(|(app, ..)| app);
            stakes.push(of_kept(&kept, app.as_ref(), &real));
        }
        let mut public = federation.gateways();
        public.retain(|_, (at, one)| {
            let runs = !one.is_silent && (!one.is_stopped || at.site == site);
            runs && !one.announcement.public.is_empty()
        });
        let is_emptied = |at: &str| at == site || query.with.split(',').any(|one| one == at);
        if public.values().all(|(at, _)| is_emptied(&at.site)) {
            let own = public.iter().filter(|(_, (at, _))| at.site == site);
            let detail = "no other site has a working public gateway";
            stakes.extend(own.map(|(name, _)| Stake::new(name, Outcome::LastGateway, detail)));
        }
    }
    stakes
}
