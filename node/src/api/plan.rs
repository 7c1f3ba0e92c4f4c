//! `/v1/plan` and `/v1/why`: where applications would run, and why one runs where it does.

mod costs;
mod dry_run;
mod effects;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, Request, State};
use axum::response::{IntoResponse as _, Response};
use futures::future::{OptionFuture, join_all};
use futures::{FutureExt as _, StreamExt as _, stream};
use http::StatusCode;
use itertools::Itertools as _;
use krake_answers::decisions::PlannedEffect;
use krake_answers::transfers::{activity, transfer_of};
use krake_kube_api::ApiError;
use krake_kube_api::error::escaped;
use krake_kube_api::service::query::freshness;
use krake_kube_api::service::with_staleness;
use krake_model::decision::{DecisionRecord, Target, Trigger, Verdict};
use krake_model::metric::POWER_LIMIT;
use krake_model::several::Variant;
use krake_model::stakes::Costs;
use krake_model::{AppKey, AppUid, ApplicationSpec, Resources, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::{spec_of, views};
use krake_node_catalog::records::{self, PlacementStatus};
use krake_node_federation::rpc::client::ask;
use krake_node_federation::rpc::{self, Reply, Reserve};
use krake_node_objects::admission::traffic::traffic_warnings;
use krake_node_objects::admission::warnings::of_effects;
use krake_node_objects::admission::{full_names, moves, several};
use krake_node_owner::slots;
use krake_owner::ends;
use krake_owner::restart::liveness_of;
use krake_owner::slots::{Preview, Slots, fill_vacated, preview};
use krake_owner::status::has_completed;
use krake_owner::variant::variant_at;
use krake_owner::world::World;
use krake_owner::{Memory, StoredApp, counts_as_lost, leases, wishes};
use krake_placement::decide::{Problem, SiteState, decide, what_would_move};
use krake_spec::expose::entrances_anywhere;
use krake_spec::{ResolvedPolicy, cluster_kinds, validate};
use krake_workload::jobs::JOB;
use krake_workload::needs::Needs;
use krake_workload::variant::{render, without_ended};
use serde::Deserialize;
use serde_json::{Value, json};

use self::dry_run::{admitted, key_of};
use super::json::{Answer, Path, ProblemJson, body_of, unavailable, unread};
use super::{ApiParts, ApiState};

/// The largest number of applications in one plan.
const PLAN_MAX: usize = 200;
/// How many of them are decided at the same time.
pub(super) const AT_ONCE: usize = 16;
/// How long `why` waits for the answers of sites. The stored decision is shown without them.
const APPRAISED_WITHIN: Duration = Duration::from_secs(3);
/// How many sites are asked for one application. The answer is for a person who waits.
const ASKED_MAX: usize = 8;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanRequest {
    applications: Vec<Value>,
}

pub(super) async fn plan(State(shared): State<ApiState>, request: Request) -> Answer {
    let request: PlanRequest = body_of(request).await?;
    if request.applications.len() > PLAN_MAX {
        return Err(ProblemJson::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "krake::too-large",
            format!("a plan has at most {PLAN_MAX} applications"),
        ));
    }
    let mut questions = Vec::new();
    for (index, object) in request.applications.into_iter().enumerate() {
        let (old, object) = admitted(&shared.parts, index, object).await?;
        questions.push(question(&shared.parts, old, object).ok_or_else(|| {
            unavailable("the metrics of the federation have just changed; try again")
        })?);
    }
    let objects = Vec::from_iter(questions.iter().map(|question| &question.object));
    if let Some((app, why)) = shared.parts.store.quotas.first_refusal(&objects) {
        let text = format!("{app}, after the applications before it: {why}");
        return Err(ApiError::forbidden(text).into());
    }
    let answers = questions.into_iter().map(|question| {
        let parts = &shared.parts;
        answer(parts, question).boxed()
    });
    let answers = stream::iter(answers).buffered(AT_ONCE);
    let answers: Vec<Planned> = answers.collect().await;
    Ok(Json(json!({
        "decisions": Vec::from_iter(answers.iter().map(|one| &one.decision)),
        "slots": Vec::from_iter(answers.iter().map(|one| &one.slots)),
        "costs": Vec::from_iter(answers.iter().map(|one| &one.costs)),
        "effects": Vec::from_iter(answers.iter().flat_map(|planned| &planned.effects)),
        "warnings": Vec::from_iter(answers.iter().flat_map(|one| &one.warnings)),
    })))
}

/// Where an application would run.
struct Planned {
    /// The decision about its site, or the first of several.
    decision: DecisionRecord,
    /// The decisions about all of several sites.
    slots: Vec<DecisionRecord>,
    effects: Vec<PlannedEffect>,
    warnings: Vec<String>,
    costs: Costs,
    /// What would make it move. Only `why` asks for that.
    moves: Option<String>,
}

/// What is decided, and what the chosen site is asked.
struct Question {
    problem: Problem,
    request: Reserve,
    /// The application as it would be stored, and its object before and after.
    app: StoredApp,
    /// Its slots, if it asks for several sites or has them.
    slots: Option<Slots>,
    old: Option<Value>,
    object: Value,
    /// The application has kinds that belong to a whole cluster, so the operator of each site
    /// decides whether it may run there.
    is_for_some: bool,
    /// Whether the answer has to say what would make the application move.
    is_why: bool,
}

/// Whether `spec` differs from the one that the application has now. A new spec may move it at
/// once.
fn changes(object: Option<&Value>, spec: &ApplicationSpec) -> bool {
    object.is_some_and(|object| spec_of(object).0 != *spec)
}

/// Asks a site whether the application fits there. Returns why not.
async fn refusal(
    parts: &ApiParts,
    question: &Question,
    target: &Target,
    needs: Resources,
) -> Option<String> {
    let has_keys = question.app.policy.several.is_some();
    let variant = has_keys.then(|| variant_at(&question.app, &parts.federation.moment(), target));
    refusal_of(parts, question, target, variant.flatten().as_ref(), needs).await
}

/// The same for a variant of the application.
async fn refusal_of(
    parts: &ApiParts,
    question: &Question,
    target: &Target,
    variant: Option<&Variant>,
    needs: Resources,
) -> Option<String> {
    let federation = &parts.federation;
    let mut request = Reserve {
        backend: target.backend.clone(),
        needs,
        ..question.request.clone()
    };
    let spec = spec_of(&question.object).0;
    let ended = ends::left_out(&question.app, &Memory::default());
    let mut manifests = without_ended(&spec.source.manifests, &ended);
    if let Some(variant) = variant {
        manifests = render(&manifests, &spec.overrides, variant, &target.site);
    }
    request.manifests = serde_json::to_vec(&manifests).unwrap_or_default();
    let reply = if target.node == federation.own {
        parts.agent.capacity.ask_room(request).await
    } else {
        let request = rpc::Request::AskRoom(request);
        match ask(&federation.network, target.node, &request).await {
            Ok(reply) => reply,
            Err(error) => Reply::Refused {
                reason: format!("it could not be asked: {error}"),
            },
        }
    };
    match reply {
        Reply::Refused { reason } | Reply::Forbidden { reason } => Some(reason),
        _ => None,
    }
}

/// The problem as the owner would see it. Its preferences give way when the preferred sites have
/// refused.
fn restricted(question: &Question, memory: &Memory) -> Problem {
    let mut problem = question.problem.clone();
    krake_owner::anticipate(&question.app, &mut problem);
    krake_owner::restrict(&question.app, memory, &mut problem);
    problem
}

/// Asks the best sites at once, so that the plan shows which of them admit the application.
async fn ask_all(parts: &ApiParts, question: &mut Question, memory: &Memory) {
    let decision = decide(&restricted(question, memory)).record;
    let candidates = decision.candidates.iter();
    let asked = candidates.filter(|one| {
        one.verdict != Verdict::Filtered && Some(&one.target) != question.problem.current.as_ref()
    });
    let refusals = asked.take(ASKED_MAX).map(async |one| {
        let refusal = refusal(parts, question, &one.target, decision.needs).await;
        (&one.target, refusal)
    });
    for (target, refusal) in join_all(refusals).await {
        refuse(&mut question.problem, target, refusal);
    }
}

fn refuse(problem: &mut Problem, target: &Target, refusal: Option<String>) {
    let mut sites = problem.sites.iter_mut();
    if let Some(site) = sites.find(|site| site.target == *target) {
        site.refusals.extend(refusal);
    }
}

/// Decides, and asks the chosen site whether the application fits there. If it does not, the next
/// best site is asked.
async fn decide_one(parts: &ApiParts, question: &mut Question, memory: &Memory) -> DecisionRecord {
    if question.is_for_some {
        ask_all(parts, question, memory).await;
    }
    let (mut asked, memory) = (0, &mut memory.clone());
    loop {
        let problem = restricted(question, memory);
        let mut decision = decide(&problem).record;
        decision.trigger = Trigger::Plan;
        krake_owner::explain(&question.app, &problem, &mut decision);
        leases::explain(question.problem.policy.failover_mode, &mut decision);
        krake_owner::full_names::explain(&question.app, &question.problem, &mut decision);
        let chosen = decision.chosen.clone();
        let chosen = chosen.filter(|chosen| Some(chosen) != question.problem.current.as_ref());
        let Some(chosen) = chosen.filter(|_| asked < ASKED_MAX) else {
            return decision;
        };
        asked += 1;
        let refusal = refusal(parts, question, &chosen, decision.needs).await;
        let Some(why) = refusal else {
            return decision;
        };
        if !memory.is_newly_too_small(&chosen, decision.generation, &why) {
            refuse(&mut question.problem, &chosen, Some(why));
        }
    }
}

/// Why the best other sites would refuse a stored application if it had to leave the `emptied`
/// ones. Only a site knows its policy, its Kubernetes nodes and its queue.
pub(super) async fn refusals_elsewhere(
    parts: &ApiParts,
    app: &AppKey,
    emptied: &[&str],
) -> Option<Vec<(Target, String)>> {
    let object = stored(&parts.federation.catalog, app)?;
    let question = question(parts, Some(object.clone()), object);
    let mut question = question.filter(|question| question.slots.is_none())?;
    let sites = question.problem.sites.iter_mut();
    for site in sites.filter(|site| emptied.contains(&&*site.target.site)) {
        (site.cordoned, site.draining) = (true, true);
    }
    decide_one(parts, &mut question, &Memory::default()).await;
    let refusals = question.problem.sites.into_iter().flat_map(|site| {
        let target = site.target;
        site.refusals
            .into_iter()
            .map(move |why| (target.clone(), why))
    });
    Some(refusals.collect())
}

/// Like [`decide_one`], for all slots of an application at several sites.
async fn decide_slots(parts: &ApiParts, question: &Question, slots: &Slots) -> Preview {
    let (mut refusals, mut asked) = (BTreeMap::new(), BTreeSet::new());
    let mut rounds = 0;
    loop {
        rounds += 1;
        let preview = preview(&question.app, slots, &parts.federation.moment(), &refusals);
        let new = preview
            .arrivals
            .iter()
            .filter(|(target, ..)| rounds <= ASKED_MAX && asked.insert(target.clone()));
        let answers = new.map(async |(target, variant, needs)| {
            Some((
                target.clone(),
                refusal_of(parts, question, target, Some(variant), *needs).await?,
            ))
        });
        let answers: Vec<_> = answers.collect();
        let refused: Vec<_> = join_all(answers).await.into_iter().flatten().collect();
        if refused.is_empty() {
            return preview;
        }
        refusals.extend(refused);
    }
}

/// Adds the refusals that reports do not show, so that `why` promises no move that a site would
/// refuse. Only a site knows what its limits of power and devices leave.
async fn with_refusals(parts: &ApiParts, question: &Question, mut problem: Problem) -> Problem {
    let decision = decide(&problem);
    let is_in_doubt = !problem.needs.others.is_empty() || decision.better_since.is_some();
    let rivals = decision.record.candidates.iter();
    // A site with a price for its capacity is full, and may still take it in an exchange.
    let rivals = rivals.filter(|one| {
        is_in_doubt
            && one.verdict == Verdict::Suitable
            && one.room_price.is_none_or(|price| price == 0.0)
    });
    let rivals = Vec::from_iter(rivals.take(ASKED_MAX).map(|one| &one.target));
    let (current, needs) = (problem.current.as_ref(), problem.needs.resources);
    let others = problem
        .sites
        .iter_mut()
        .filter(|site| current != Some(&site.target));
    let capped = others.filter(|site| {
        !site.lost && site.metrics.contains_key(POWER_LIMIT) || rivals.contains(&&site.target)
    });
    let mut asked = Vec::new();
    for site in capped {
        asked.push(async move {
            let why = refusal(parts, question, &site.target, needs).await;
            site.refusals.extend(why);
        });
    }
    join_all(asked).await;
    problem
}

/// The warnings about the traffic and the names of an application at the chosen sites.
fn of_names(parts: &ApiParts, question: &Question, chosen: &[Target]) -> Vec<String> {
    let (federation, app) = (&parts.federation, &question.app.app);
    let mut warnings = Vec::new();
    let spec = spec_of(&question.object).0;
    warnings.extend(traffic_warnings(federation, app, &spec, chosen));
    let lacking = || full_names::lacking(federation, &app.namespace, chosen);
    let manifests = &spec.source.manifests;
    warnings.extend(full_names::warnings(
        federation,
        &app.namespace,
        manifests,
        lacking,
    ));
    let directory = federation.traffic.directory().unwrap_or_default();
    let hosts = entrances_anywhere(&spec)
        .into_iter()
        .flat_map(|entrance| entrance.hosts);
    warnings.extend(hosts.filter_map(|host| directory.new_refusal(&app.namespace, &host)));
    warnings
}

/// Decides about an application, and warns about its data, its wishes and its traffic.
async fn answer(parts: &ApiParts, mut question: Question) -> Planned {
    let (federation, app) = (&parts.federation, &question.app.app.clone());
    let found = parts
        .agent
        .storage
        .find_claims(app, &question.app.outline.claims)
        .await;
    let mut warnings = moves::warnings(
        question.old.as_ref(),
        &question.object,
        &found,
        &krake_node_catalog::volumes::kept_in(&federation.catalog, &app.namespace),
    );
    warnings.extend(several::warnings(
        federation,
        app,
        question.old.as_ref(),
        &question.object,
    ));
    warnings.extend(of_effects(question.old.as_ref(), &question.object));
    let mut memory = Memory::default();
    memory.found_claims(
        question.app.generation,
        found,
        krake_node_catalog::clock::steady_now(),
    );
    let (mut slots, mut retired) = (Vec::new(), Vec::new());
    if let Some(stored) = &question.slots {
        let preview = decide_slots(parts, &question, stored).await;
        retired = preview.retired;
        let going = retired
            .iter()
            .map(|site| format!("its copy at {site} would go"));
        warnings.extend(going.chain(preview.unmet));
        slots = match question.is_why {
            true => preview.decisions,
            false => fill_vacated(preview.decisions),
        };
    }
    let mut decision = match slots.first() {
        Some(first) => first.clone(),
        None => decide_one(parts, &mut question, &memory).await,
    };
    // A plan can have hundreds of applications. `why` has one, and shows all sites.
    if !question.is_why {
        krake_placement::decide::shorten(&mut decision, question.app.pinned());
    }
    let all = if slots.is_empty() {
        std::slice::from_ref(&decision)
    } else {
        &slots[..]
    };
    let costs = costs::of(parts, &question, all, &retired);
    let chosen: Vec<Target> = all.iter().filter_map(|one| one.chosen.clone()).collect();
    if slots.is_empty() && question.app.policy.several.is_some() {
        warnings.extend(wishes::unmet(
            &question.app,
            &memory,
            &federation.moment(),
            (&chosen, 1),
        ));
    }
    let (effects, losses) = effects::of(&question, all, &costs);
    warnings.extend(losses);
    warnings.extend(of_names(parts, &question, &chosen));
    let named = warnings
        .iter()
        .unique()
        .map(|warning| escaped(&format!("{}: {warning}", app.name)));
    let moves = (question.is_why && slots.is_empty()).then(|| restricted(&question, &memory));
    let moves = OptionFuture::from(moves.map(|it| with_refusals(parts, &question, it))).await;
    let alarm = krake_owner::transfers::open_alarm(&question.app);
    let alarm = alarm.map(|(_, text)| format!("only when you decide, because {text}"));
    Planned {
        moves: moves.and_then(|problem| alarm.or_else(|| what_would_move(&problem))),
        decision,
        slots,
        effects,
        warnings: named.collect(),
        costs,
    }
}

/// The application as it would be stored with a spec, and its slots.
fn planned(
    parts: &ApiParts,
    app: &AppKey,
    stored: Option<&Value>,
    spec: &ApplicationSpec,
    resolved: (ResolvedPolicy, Needs),
) -> (StoredApp, Option<Slots>) {
    let catalog = &parts.federation.catalog;
    let assign = catalog.read(&records::assign_key(app));
    let uid = stored.and_then(|stored| stored.view().try_uid()?.parse().ok());
    let uid = uid.unwrap_or_else(|| AppUid::new(uuid::Uuid::new_v4()));
    let mut planned = StoredApp::new(app.clone(), uid, spec, resolved);
    planned.assign = assign.map(|(assign, entry)| (assign, entry.epoch()));
    planned.unlisted = krake_node_catalog::volumes::unlisted(catalog, app, &planned.outline.claims);
    planned.kept = krake_node_catalog::volumes::usable(catalog, app);
    planned.unowned = krake_node_catalog::volumes::unowned(catalog, &app.namespace);
    planned.reach = parts.federation.traffic.reach(app);
    let named = &planned.outline.named_namespaces;
    planned.callees = parts.federation.traffic.offering(&app.namespace, named);
    planned.neighbours = slots::neighbours(catalog, &planned);
    let status = stored.and_then(|stored| Deserialize::deserialize(&stored["status"]).ok());
    planned.status = status.unwrap_or_default();
    planned.decision = placement_of(catalog, app).and_then(|one| one.decision);
    let read = slots::is_coordinated(catalog, &planned)
        .then(|| slots::read(&parts.federation, &planned, || spec.clone(), None).ok());
    let planned = planned.with_found_data(&Memory::default()).into_owned();
    (planned, read.flatten().map(|read| read.slots))
}

/// The question for an object that would replace `stored`. `None` if its spec is not valid.
fn question(parts: &ApiParts, stored: Option<Value>, object: Value) -> Option<Question> {
    let (federation, app) = (&parts.federation, key_of(&object));
    let (catalog, moment) = (&federation.catalog, &federation.moment());
    let (spec, definitions) = (
        ApplicationSpec::deserialize(&object["spec"]).ok()?,
        federation.definitions(),
    );
    let mut resolved = validate(&spec, &app.namespace, &definitions, &parts.defaults).ok()?;
    federation.confine(&app.namespace, &mut resolved.0.require);
    let trigger = if changes(stored.as_ref(), &spec) {
        Trigger::SpecChanged
    } else {
        Trigger::Plan
    };
    let (planned, slots) = planned(parts, &app, stored.as_ref(), &spec, resolved);
    let (identity, uid) = (planned.uid, stored.as_ref().map(|_| planned.uid));
    let (policy, needs) = (planned.policy.clone(), planned.needs.clone());
    let current = planned.active().map(|copy| copy.target.clone());
    let request = Reserve {
        uid: identity,
        app: (app.namespace.clone(), app.name.clone()),
        backend: String::new(),
        needs: needs.resources,
        term: u64::MAX,
        generation: 0,
        manifests: Vec::new(),
    };
    let mut sites: Vec<SiteState> = moment
        .sites()
        .iter()
        .cloned()
        .map(|mut site| {
            let liveness = liveness_of(&policy, moment, &site.target);
            let is_current = current.as_ref() == Some(&site.target);
            site.lost = counts_as_lost(&policy, liveness, is_current);
            site
        })
        .collect();
    wishes::judge(&planned, moment, &mut sites);
    let before = placement_of(catalog, &app).and_then(|placement| placement.decision);
    let before = before
        .filter(|_| trigger == Trigger::SpecChanged)
        .map(|one| one.needs);
    let mut problem = Problem {
        app,
        uid,
        growth: Resources::ZERO,
        has_ended: has_completed(&planned.status),
        jobs_done: false,
        activity: Default::default(),
        generation: 0,
        needs,
        policy,
        sites,
        current,
        definitions,
        decided_by: parts.federation.site.to_string(),
        trigger,
        now: now(),
        better_since: None,
        restrictions: Default::default(),
    };
    ends::account(
        (&planned, &Memory::default()),
        (&planned.needs, before),
        None,
        &mut problem,
    );
    Some(Question {
        problem,
        request,
        app: planned,
        slots,
        old: stored,
        object,
        is_for_some: !cluster_kinds(&spec).is_empty(),
        is_why: false,
    })
}

/// An application as it is stored.
fn stored(catalog: &Catalog, app: &AppKey) -> Option<Value> {
    let key = records::app_key(app);
    let (object, _) = catalog.read(&key)?;
    Some(object)
}

/// What this node would decide about an application now. `None` if it is being deleted, its spec is
/// not valid in this version, or the sites take too long to answer.
async fn appraise(parts: &ApiParts, object: &Value) -> Option<Planned> {
    if object.view().is_deleted() {
        return None;
    }
    let mut question = question(parts, Some(object.clone()), object.clone())?;
    question.is_why = true;
    // An application runs only after its Jobs have completed.
    let mut timed = krake_workload::list(&object["status"], "jobs").iter();
    let has_open = timed.any(|job| job["state"] != "Ended");
    question.problem.jobs_done = object["status"]["phase"] == "Running" && !has_open;
    if has_open && question.problem.current.is_some() {
        // Its owner keeps it for the run of a CronJob as for a Job.
        question.problem.needs.kinds.insert(JOB.to_owned());
    }
    let answer = tokio::time::timeout(APPRAISED_WITHIN, answer(parts, question));
    answer.await.ok()
}

/// The stored copies and decisions of an application.
fn placement_of(catalog: &Catalog, app: &AppKey) -> Option<PlacementStatus> {
    let key = records::placement_key(app).view::<views::Placement>();
    let newer = catalog.read(&records::copies_key(app));
    let (views::Placement { mut status, .. }, stored) = catalog.read(&key)?;
    if let Some((copies, _)) = newer.filter(|(_, entry)| entry.modified > stored.modified) {
        status.copies = copies;
    }
    Some(status)
}

pub(super) async fn why(
    State(shared): State<ApiState>,
    Path((namespace, app)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Response, ProblemJson> {
    let catalog = &shared.parts.federation.catalog;
    let key = AppKey::new(namespace, app);
    let group = catalog.group_of(&key);
    let freshness = freshness(query.as_deref())?;
    let read = shared.parts.store.read(&[group], freshness).await;
    let staleness = read.map_err(unread)?;
    let (job, key) = match super::jobs::explain(&shared.parts, &key) {
        Some((job, None)) => {
            let job = super::jobs::with_pod_failure(&shared.parts, &key, job).await;
            let answer = Json(json!({"decision": null, "job": job}));
            return Ok(with_staleness(answer.into_response(), staleness));
        }
        Some((job, Some(more))) => {
            let job = super::jobs::with_pod_failure(&shared.parts, &key, job).await;
            (Some(job), more)
        }
        None => (None, key),
    };
    let object = stored(catalog, &key);
    let mut answer = match (placement_of(catalog, &key), &object) {
        (Some(status), _) => {
            json!({"decision": status.decision, "history": status.history, "copies": status.copies})
        }
        (None, _) if object.is_some() || job.is_some() => {
            json!({"decision": null, "history": [], "copies": []})
        }
        (None, _) => {
            return Err(ProblemJson::new(
                StatusCode::NOT_FOUND,
                "krake::not-found",
                format!("there is no application {key}"),
            ));
        }
    };
    if let Some(job) = job {
        answer["job"] = json!(job);
        answer["application"] = json!(key.name);
    }
    if let Some(object) = object {
        let stored = catalog.find_slots(&records::slot_key(&key, "").as_prefix());
        let mut stored: Vec<_> = stored.into_iter().flatten().collect();
        stored.sort_by_key(|(number, ..)| *number);
        let decisions = stored.into_iter().filter_map(|(number, record, _)| {
            Some(DecisionRecord {
                slot: Some(number),
                ..record.decision?
            })
        });
        let now = appraise(&shared.parts, &object).await;
        answer["health"] = json!(super::jobs::health_in_detail(&shared.parts, &object).await);
        answer["slots"] = json!(Vec::from_iter(decisions));
        answer["jobs"] = json!(krake_workload::list(&object["status"], "jobs"));
        if let Some(data) = object["status"].get("excludedData") {
            answer["excludedData"] = data.clone();
        }
        answer["defersJobs"] = super::jobs::defers_jobs(catalog, &key).into();
        let imposed = krake_node_catalog::tenants::constraints_of(catalog, &key.namespace);
        if !imposed.is_empty() {
            answer["namespaceRequires"] = imposed.into();
        }
        answer["now"] = json!(now.as_ref().map(|now| &now.decision));
        answer["moves"] = json!(now.as_ref().map(|now| &now.moves));
        if key.is_job() {
            answer["moves"] = super::jobs::MOVES.into();
        } else if let Some(transfer) = transfer_of(&object) {
            answer["moves"] = format!("now: {}", activity(&transfer)).into();
        } else if let Some(moves) = answer["moves"].as_str()
            && let Some(job) = super::jobs::suspended_halfway(&object)
        {
            answer["moves"] =
                format!("{moves}; the suspended {job} has completions, and counts as running")
                    .into();
        }
        answer["nowSlots"] = json!(now.map(|now| now.slots).unwrap_or_default());
    }
    Ok(with_staleness(Json(answer).into_response(), staleness))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_spec_is_planned_as_a_change() {
        let spec = |carbon: f64| {
            let manifest = json!({"kind": "ConfigMap"});
            json!({"source": {"manifests": [manifest]}, "placement": {"weights": {"carbon": carbon}}})
        };
        let wanted: ApplicationSpec = serde_json::from_value(spec(1.0)).unwrap();
        assert!(!changes(None, &wanted), "it is new");
        assert!(!changes(Some(&json!({"spec": spec(1.0)})), &wanted));
        assert!(changes(Some(&json!({"spec": spec(0.5)})), &wanted));
    }
}
