//! `/v1/simulate`: what would move if sites failed or their metrics changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use http::StatusCode;
use itertools::Itertools as _;
use krake_answers::dashboard::Scope;
use krake_answers::effects::running_jobs;
use krake_model::application::CopyRole;
use krake_model::decision::Target;
use krake_model::{AppKey, GroupId, Resources, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_owner as owner;
use krake_node_site::savings;
use krake_owner::StoredApp;
use krake_owner::slots::Slots;
use krake_owner::status::has_completed;
use krake_owner::what_if::{Displacement, Fate, Supposed};
use krake_owner::world::{Liveness, World};
use krake_savings::Size;
use krake_savings::simulation::{Change, Rates, Scenario, Simulation};
use krake_workload::jobs::Progress;
use krake_workload::jobs::parts::{array_of, is_part};
use serde_json::json;
use tokio::sync::Mutex;

use super::guard::Admitted;
use super::json::{ProblemJson, body_of};
use super::{ApiParts, ApiState, scope};

/// Why an application stays at a failed site although another one could run it.
const NO_MAJORITY: &str =
    "most of the nodes that vote on it would be down, so nothing would be decided";

/// The reason of a move for the operator of a site, who may not read decisions.
const UNTOLD: &str = "only the users of its namespace may read why";

/// Simulations run one after the other, because each can take a core for seconds.
static TURN: Mutex<()> = Mutex::const_new(());

pub(super) async fn simulate(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    request: Request,
) -> Result<Response, ProblemJson> {
    let scenario: Scenario = body_of(request).await?;
    let scope = scope::of(&shared.parts.federation.catalog, &admitted.caller);
    scope::require_any(&scope, &admitted.caller)?;
    let turn = TURN.lock().await;
    let work = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let simulation = run(&shared.parts, &scope, &scenario)?;
        Ok::<_, String>(scope::with_limits(Json(simulation), scope.limits()))
    });
    let problem = |status, why| ProblemJson::new(status, "krake::invalid", why);
    match work.await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(why)) => Err(problem(StatusCode::UNPROCESSABLE_ENTITY, why)),
        Err(error) => Err(problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
        )),
    }
}

/// An application, its slots if it has several, and its size at a site that runs all its pods.
struct Subject {
    app: StoredApp,
    slots: Option<Slots>,
    size: Size,
    /// The name of its Job or array, if it is the Application of a Job.
    job: Option<String>,
    /// Whether it has pods that draw power.
    is_at_work: bool,
    /// Whether the caller may list it. The others only compete for capacity.
    is_shown: bool,
}

impl Subject {
    /// Where its copies run.
    fn targets(&self) -> Vec<&Target> {
        let slots = self.slots.iter().flat_map(|slots| slots.slots.values());
        let copies = slots.filter_map(|slot| slot.assign.as_ref()?.0.copy(CopyRole::Active));
        let single = self.app.active().filter(|_| self.slots.is_none());
        copies.chain(single).map(|copy| &copy.target).collect()
    }

    /// The size of a copy that needs this much.
    fn share(&self, needs: &Resources) -> Size {
        let part = needs.pods as f64 / self.app.needs.resources.pods.max(1) as f64;
        self.size.part(needs, part)
    }

    /// Where each copy runs, its size, and what becomes of it.
    fn fates(
        &self,
        supposed: &mut Supposed<'_>,
        is_stuck: bool,
    ) -> Vec<(Option<Target>, Size, Fate)> {
        if is_stuck {
            let fate = |at: &Target| match supposed.has_failed(at) {
                true => Fate::Stops(NO_MAJORITY.to_owned()),
                false => Fate::Stays,
            };
            return self
                .targets()
                .into_iter()
                .map(|at| (Some(at.clone()), self.size.clone(), fate(at)))
                .collect();
        }
        let Some(slots) = &self.slots else {
            let from = self.app.active().map(|copy| copy.target.clone());
            let fate = match self.job {
                Some(_) => self.fate_of_job(supposed),
                None => supposed.decide(&self.app),
            };
            return vec![(from, self.size.clone(), fate)];
        };
        let fates = supposed.decide_slots(&self.app, slots).into_iter();
        fates
            .map(|(from, needs, fate)| (from, self.share(&needs), fate))
            .collect()
    }

    /// A Job never moves for a score, so it has rules of its own.
    fn fate_of_job(&self, supposed: &mut Supposed<'_>) -> Fate {
        let is_hit = self.targets().into_iter().any(|at| supposed.has_failed(at));
        let starts_once = self.app.outline.jobs.iter().any(|job| job.starts_once);
        let stops = |why: &str| Fate::Stops(why.to_owned());
        match supposed.decide_job(&self.app) {
            None => Fate::Stays,
            Some(Displacement::Waits | Displacement::Stuck) if !is_hit => Fate::Stays,
            Some(_) if starts_once && self.is_at_work => {
                stops("it fails, because it does not start twice")
            }
            Some(Displacement::Moves(to)) if self.is_at_work => {
                Fate::Moves(to, "its running pods start over".to_owned())
            }
            Some(Displacement::Moves(to)) => Fate::Moves(to, "it waits there instead".to_owned()),
            Some(Displacement::Waits) => stops("it waits for its site, or for capacity elsewhere"),
            Some(Displacement::Stuck) => stops("no other site suits it"),
        }
    }

    /// The reason of a move as the caller may read it, with the Jobs that move along.
    fn told(&self, scope: &Scope, reason: &str) -> String {
        if self.job.is_some() {
            return reason.to_owned();
        }
        let may_read = scope.has_namespace(&self.app.app.namespace);
        let reason = if may_read { reason } else { UNTOLD };
        match running_jobs(&json!({"unready": self.app.status.unready})) {
            Some(jobs) => format!("{reason}. It has running Jobs: {jobs}"),
            None => reason.to_owned(),
        }
    }
}

/// The applications and Jobs that the caller may list, and all others at failed sites, by name.
fn subjects(parts: &ApiParts, scope: &Scope, failed: &[String]) -> Vec<Subject> {
    let catalog = &parts.federation.catalog;
    let groups = catalog.shard_groups().into_iter();
    let keys = groups.flat_map(|group| catalog.list(group, "applications/"));
    let keys: BTreeSet<AppKey> = keys
        .map(|(key, _)| records::object_names(&key))
        .map(|(namespace, name)| AppKey::new(namespace, name))
        .collect();
    let sites = scope::sites_of_apps(catalog);
    let read = |key: &AppKey| {
        let sites = || sites.get(key).into_iter().flatten();
        let is_shown =
            scope.has_namespace(&key.namespace) || sites().any(|site| scope.has_site(site));
        (is_shown || sites().any(|site| failed.contains(site))).then_some(())?;
        let (app, slots, manifests) = owner::stored(&parts.federation, &parts.defaults, key)?;
        let part = manifests.iter().find(|manifest| is_part(manifest));
        let array = part.and_then(|part| array_of(part.view().name()));
        let progress = Progress::of_all(&manifests, &app.status, false).filter(|_| key.is_job());
        (!progress.is_some_and(Progress::has_ended)).then(|| Subject {
            size: Size::of(&app.needs.resources, &manifests),
            job: key.job().map(|job| array.map_or(job, str::to_owned)),
            is_at_work: progress.map_or(!has_completed(&app.status), |it| it == Progress::Running),
            is_shown,
            app,
            slots,
        })
    };
    keys.iter().filter_map(read).collect()
}

/// The groups of which at most half of the voters are alive.
pub(super) fn without_majority(parts: &ApiParts, world: &dyn World) -> BTreeSet<GroupId> {
    let catalog = &parts.federation.catalog;
    let members = catalog.members().into_iter();
    let alive: BTreeSet<u64> = members
        .filter(|one| world.liveness(&one.node, parts.defaults.detect_after) != Liveness::Lost)
        .map(|member| member.replica)
        .collect();
    let groups = catalog.status().borrow().clone();
    let lacking = groups
        .iter()
        .filter(|(_, group)| group.voters.intersection(&alive).count() * 2 <= group.voters.len());
    lacking.map(|(id, _)| *id).collect()
}

/// What an application of this size emits and costs at a backend.
fn rates(catalog: &Catalog, world: &dyn World, at: &Target, size: &Size) -> Option<Rates> {
    let metrics = world
        .sites()
        .iter()
        .find(|site| site.target == *at)?
        .own_metrics();
    let assumed = || world.definitions().specs.get("pue")?.assumed;
    let pue = metrics.get("pue").copied().or_else(assumed).unwrap_or(1.0);
    let kilowatts = savings::watts_of(catalog, &at.site).watts(size) / 1000.0 * pue;
    Some(Rates {
        carbon_grams_per_hour: kilowatts * metrics.get("carbon")?,
        cost_per_hour: kilowatts * metrics.get("price")?,
    })
}

fn run(parts: &ApiParts, scope: &Scope, scenario: &Scenario) -> Result<Simulation, String> {
    let (catalog, real) = (&parts.federation.catalog, parts.federation.moment());
    let mut supposed = Supposed::new(&real);
    for site in &scenario.fail {
        supposed.fail(site)?;
    }
    for setting in &scenario.set {
        supposed.set(&setting.site, &setting.metric, setting.value)?;
    }
    let mut subjects = subjects(parts, scope, &scenario.fail);
    let stuck = without_majority(parts, &supposed);
    subjects.sort_by_key(|it| !it.targets().into_iter().any(|at| supposed.has_failed(at)));
    let shown = subjects.iter().filter(|subject| subject.is_shown);
    let jobs = (shown.clone()).filter_map(|it| Some((&it.app.app.namespace, it.job.as_ref()?)));
    let mut simulation = Simulation {
        applications: shown.filter(|subject| subject.job.is_none()).count(),
        jobs: jobs.unique().count(),
        ..Simulation::default()
    };
    let mut fates = Vec::new();
    for subject in &subjects {
        let is_stuck = stuck.contains(&catalog.group_of(&subject.app.app));
        let own = subject.fates(&mut supposed, is_stuck).into_iter();
        fates.extend(own.filter(|_| subject.is_shown).map(|fate| (subject, fate)));
    }
    for (subject, (from, size, fate)) in &fates {
        let (key, from) = (&subject.app.app, from.as_ref());
        let change = |to: Option<&Target>, reason| Change {
            namespace: key.namespace.clone(),
            name: subject.job.as_ref().unwrap_or(&key.name).clone(),
            job: subject.job.is_some(),
            from: from.map(Target::to_string),
            to: to.map(Target::to_string),
            reason,
        };
        let to = match fate {
            Fate::Stays => from,
            Fate::Moves(to, reason) => {
                let reason = subject.told(scope, reason);
                simulation.moves.push(change(Some(to), reason));
                Some(to)
            }
            Fate::Stops(reason) => {
                simulation.unplaced.push(change(None, reason.clone()));
                None
            }
        };
        if let Some((from, to)) = from.zip(to).filter(|_| subject.is_at_work) {
            simulation
                .count(rates(catalog, &real, from, size).zip(rates(catalog, &supposed, to, size)));
        }
    }
    // The parts of an array follow each other, and most have the same fate.
    simulation.moves.dedup();
    simulation.unplaced.dedup();
    Ok(simulation)
}
