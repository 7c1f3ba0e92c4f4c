//! `/v1/simulate`: what would move if sites failed or their metrics changed.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Request, State};
use http::StatusCode;
use krake_access::rbac::Wanted;
use krake_model::application::CopyRole;
use krake_model::decision::Target;
use krake_model::{AppKey, GroupId, Resources};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::GROUP;
use krake_node_catalog::records;
use krake_node_objects::access::Caller;
use krake_node_owner as owner;
use krake_node_site::savings;
use krake_owner::StoredApp;
use krake_owner::slots::Slots;
use krake_owner::status::has_completed;
use krake_owner::what_if::{Fate, Supposed};
use krake_owner::world::{Liveness, World};
use krake_savings::Size;
use krake_savings::simulation::{Change, Rates, Scenario, Simulation};
use serde_json::json;
use tokio::sync::Mutex;

use super::json::{Answer, ProblemJson, body_of};
use super::{ApiParts, ApiState};

/// Why an application stays at a failed site although another one could run it.
const NO_MAJORITY: &str =
    "most of the nodes that vote on it would be down, so nothing would be decided";

/// Simulations run one after the other, because each can take a core for seconds.
static TURN: Mutex<()> = Mutex::const_new(());

pub(super) async fn simulate(State(shared): State<ApiState>, request: Request) -> Answer {
    let (scenario, caller): (Scenario, _) = (body_of(request).await?, Caller::current());
    let turn = TURN.lock().await;
    let work = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        run(&shared.parts, caller.as_deref(), &scenario)
    });
    let problem = |status, why| ProblemJson::new(status, "krake::invalid", why);
    match work.await {
        Ok(Ok(simulation)) => Ok(Json(json!(simulation))),
        Ok(Err(why)) => Err(problem(StatusCode::UNPROCESSABLE_ENTITY, why)),
        Err(error) => Err(problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
        )),
    }
}

/// An application, its slots if it has several, and its size at a site that runs all its pods.
struct Visible {
    app: StoredApp,
    slots: Option<Slots>,
    size: Size,
}

impl Visible {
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
            return vec![(from, self.size.clone(), supposed.decide(&self.app))];
        };
        let fates = supposed.decide_slots(&self.app, slots).into_iter();
        fates
            .map(|(from, needs, fate)| (from, self.share(&needs), fate))
            .collect()
    }
}

/// The applications that the caller may list, by name.
fn visible(parts: &ApiParts, caller: Option<&Caller>) -> Vec<Visible> {
    let catalog = &parts.federation.catalog;
    let groups = catalog.shard_groups().into_iter();
    let keys = groups.flat_map(|group| catalog.list(group, "applications/"));
    let keys: BTreeSet<AppKey> = keys
        .map(|(key, _)| records::object_names(&key))
        .map(|(namespace, name)| AppKey::new(namespace, name))
        .filter(|key| !key.is_job())
        .collect();
    let may_list = |key: &&AppKey| {
        let wanted = Wanted::new("list", GROUP, "applications").of(&key.namespace, "");
        caller.is_none_or(|caller| caller.may(&wanted))
    };
    let read = |key| {
        let (app, slots, manifests) = owner::stored(&parts.federation, &parts.defaults, key)?;
        let size = Size::of(&app.needs.resources, &manifests);
        Some(Visible { app, slots, size })
    };
    keys.iter().filter(may_list).filter_map(read).collect()
}

/// The groups of which at most half of the voters are alive.
fn without_majority(parts: &ApiParts, world: &dyn World) -> BTreeSet<GroupId> {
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

fn run(
    parts: &ApiParts,
    caller: Option<&Caller>,
    scenario: &Scenario,
) -> Result<Simulation, String> {
    let (catalog, real) = (&parts.federation.catalog, parts.federation.moment());
    let mut supposed = Supposed::new(&real);
    for site in &scenario.fail {
        supposed.fail(site)?;
    }
    for setting in &scenario.set {
        supposed.set(&setting.site, &setting.metric, setting.value)?;
    }
    let (mut apps, stuck) = (visible(parts, caller), without_majority(parts, &supposed));
    apps.sort_by_key(|one| !one.targets().into_iter().any(|at| supposed.has_failed(at)));
    let mut simulation = Simulation {
        applications: apps.len(),
        ..Simulation::default()
    };
    let mut fates = Vec::new();
    for one in &apps {
        let is_stuck = stuck.contains(&catalog.group_of(&one.app.app));
        fates.extend(
            one.fates(&mut supposed, is_stuck)
                .into_iter()
                .map(|fate| (&one.app, fate)),
        );
    }
    for (app, (from, size, fate)) in &fates {
        let from = from.as_ref();
        let change = |to: Option<&Target>, reason: &str| Change {
            namespace: app.app.namespace.clone(),
            name: app.app.name.clone(),
            from: from.map(Target::to_string),
            to: to.map(Target::to_string),
            reason: reason.to_owned(),
        };
        let to = match fate {
            Fate::Stays => from,
            Fate::Moves(to, reason) => {
                simulation.moves.push(change(Some(to), reason));
                Some(to)
            }
            Fate::Stops(reason) => {
                simulation.unplaced.push(change(None, reason));
                None
            }
        };
        if let Some((from, to)) = from.zip(to).filter(|_| !has_completed(&app.status)) {
            simulation
                .count(rates(catalog, &real, from, size).zip(rates(catalog, &supposed, to, size)));
        }
    }
    Ok(simulation)
}
