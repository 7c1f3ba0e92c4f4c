//! What the owners would decide if sites failed, were emptied, or their metrics changed.
//!
//! Applications are decided one after the other, and each move takes the room that it needs. Sites
//! are not asked, and applications do not exchange places.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{CopyRole, CopyState};
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::decision::{Filter, Target, Trigger};
use krake_model::stakes::Emptying;
use krake_model::{DecisionRecord, NodeId, Resources, Steady, Timestamp};
use krake_placement::appraisal::best_site;
use krake_placement::decide::{SiteState, decide};
use krake_placement::near::Geography;
use krake_placement::window::{Start, Window, start_of};
use krake_spec::definitions::{Definitions, LOAD};
use krake_spec::outlook::Outlook;

use crate::placement::problem_for;
use crate::slots::{Slots, preview};
use crate::status::has_completed;
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp, batch, volumes};

/// What becomes of an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It stays where it runs, or goes on waiting for its first site.
    Stays,
    /// It moves there, for this reason.
    Moves(Target, String),
    /// Its site has failed, and it runs nowhere, for this reason.
    Stops(String),
}

/// What becomes of a Job that may not stay at its site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Displacement {
    /// It starts again there.
    Moves(Target),
    /// It keeps running until it ends, or a site that suits it has capacity.
    Waits,
    /// It keeps running, because no other site suits it.
    Stuck,
}

/// A federation as it is, except for the supposed failures and values.
pub struct Supposed<'a> {
    real: &'a dyn World,
    sites: Vec<SiteState>,
    failed: BTreeSet<NodeId>,
}

impl std::fmt::Debug for Supposed<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Supposed").field(&self.failed).finish()
    }
}

impl<'a> Supposed<'a> {
    /// Begins with the federation as it is.
    pub fn new(real: &'a dyn World) -> Self {
        Self {
            real,
            sites: real.sites().to_vec(),
            failed: BTreeSet::new(),
        }
    }

    fn node_of(&self, site: &str) -> Result<NodeId, String> {
        let found = self.sites.iter().find(|one| one.target.site == site);
        found.map(|one| one.target.node).ok_or_else(|| {
            format!(
                "there is no site `{}`: `krakectl get sites` lists them",
                site.escape_debug()
            )
        })
    }

    /// Lets a site fail.
    ///
    /// # Errors
    /// When there is no such site.
    pub fn fail(&mut self, site: &str) -> Result<(), String> {
        self.failed.insert(self.node_of(site)?);
        Ok(())
    }

    /// Drains a site, or lets it leave.
    pub fn empty(&mut self, site: &str, how: Emptying) {
        for site in self.sites.iter_mut().filter(|one| one.target.site == site) {
            site.cordoned = true;
            match how {
                Emptying::Drain => site.draining = true,
                Emptying::Leave | Emptying::Force => site.leaving = true,
            }
        }
    }

    /// Notes why sites refuse the application that is decided next, and forgets earlier refusals.
    pub fn refuse(&mut self, refusals: &[(Target, String)]) {
        for site in &mut self.sites {
            let own = refusals.iter().filter(|(target, _)| *target == site.target);
            site.refusals = own.map(|(_, why)| why.clone()).collect();
        }
    }

    /// Gives a site another value, and computes the metrics that are derived from it.
    ///
    /// # Errors
    /// When there is no such site or metric, or the metric is derived.
    pub fn set(&mut self, site: &str, metric: &str, value: f64) -> Result<(), String> {
        let (node, definitions) = (self.node_of(site)?, self.real.definitions());
        let spec = definitions.specs.get(metric);
        if let Some(expression) = spec.and_then(|spec| spec.expression.as_ref()) {
            return Err(format!(
                "{metric} is computed as `{expression}`: set one of those metrics"
            ));
        } else if !definitions.contains_key(metric) {
            let metric = metric.escape_debug();
            return Err(format!(
                "there is no metric `{metric}`: `krakectl get metrics` lists them"
            ));
        }
        for site in self.sites.iter_mut().filter(|one| one.target.node == node) {
            site.old_metrics.remove(metric);
            site.metrics.insert(metric.to_owned(), value);
            definitions.derive_all(&mut site.metrics);
            let mut forecasts = site.outlook.forecasts.clone();
            forecasts.remove(metric);
            site.outlook = Arc::new(Outlook::new(forecasts, &site.metrics, definitions));
        }
        Ok(())
    }

    /// Whether the site of a backend is supposed to fail.
    pub fn has_failed(&self, target: &Target) -> bool {
        self.failed.contains(&target.node)
    }

    /// Whether an application runs at a site that is supposed to fail. Those move first.
    pub(crate) fn is_hit(&self, app: &StoredApp) -> bool {
        app.active()
            .is_some_and(|copy| self.has_failed(&copy.target))
    }

    /// Decides about an application as its owner would, once the change has lasted long enough.
    pub fn decide(&mut self, app: &StoredApp) -> Fate {
        if app.deleting || has_completed(&app.status) {
            return Fate::Stays;
        }
        let memory = remembered(app);
        let app = &*app.with_found_data(&memory);
        let mut problem = problem_for(app, &memory, self, Trigger::Timer);
        problem.policy.hold_for = Duration::ZERO;
        let (current, is_hit) = (problem.current.as_ref(), self.is_hit(app));
        if !is_hit && best_site(&problem).map(|site| &site.target) == current {
            return Fate::Stays;
        }
        let mut decision = decide(&problem).record;
        volumes::explain(app, &problem, &mut decision);
        self.fate(
            current,
            is_hit,
            decision.chosen,
            decision.reason,
            &problem.needs.resources,
        )
    }

    /// The owner's next decision about an application that runs, and the sites as it sees them.
    pub(crate) fn foresee(
        &mut self,
        app: &StoredApp,
        memory: &Memory,
    ) -> (Vec<SiteState>, DecisionRecord) {
        let mut problem = problem_for(app, memory, self, Trigger::Timer);
        // The owner has a report about a Job that runs, and this memory has none.
        problem.has_ended = has_completed(&app.status);
        let mut record = decide(&problem).record;
        volumes::explain(app, &problem, &mut record);
        let (current, needs) = (problem.current.as_ref(), &problem.needs.resources);
        self.fate(current, false, record.chosen.clone(), String::new(), needs);
        (problem.sites, record)
    }

    /// Where a new application would start now, and the sites as its owner would see them.
    pub fn first_decision(&mut self, app: &StoredApp) -> (Vec<SiteState>, DecisionRecord) {
        self.foresee(app, &Memory::default())
    }

    /// Decides about a Job that is placed by itself. `None`: it has no site, or may stay there.
    pub fn decide_job(&mut self, app: &StoredApp) -> Option<Displacement> {
        let memory = remembered(app);
        if app.active().is_none() || batch::stays(app, &mut memory.clone(), self).is_some() {
            return None;
        }
        let (sites, record) = self.foresee(app, &memory);
        let is_other = |to: &Target| Some(to) != record.previous.as_ref();
        let is_only_full = |site: &SiteState| {
            let own = record
                .candidates
                .iter()
                .filter(|one| one.target == site.target);
            let mut rejections = own.flat_map(|one| &one.rejections);
            is_other(&site.target)
                && record.needs.fits(&site.total)
                && rejections.all(|one| one.filter == Filter::Capacity)
        };
        Some(match record.chosen.clone().filter(is_other) {
            Some(to) => Displacement::Moves(to),
            None if sites.iter().any(is_only_full) => Displacement::Waits,
            None => Displacement::Stuck,
        })
    }

    /// Decides about the slots of an application at several sites. Returns where each runs now,
    /// what it needs, and what becomes of it.
    pub fn decide_slots(
        &mut self,
        app: &StoredApp,
        slots: &Slots,
    ) -> Vec<(Option<Target>, Resources, Fate)> {
        if app.deleting || has_completed(&app.status) {
            return Vec::new();
        }
        let preview = preview(app, slots, self, &BTreeMap::new());
        let mut fates = Vec::new();
        for decision in preview.decisions {
            let current = decision.previous;
            let is_hit = current
                .as_ref()
                .is_some_and(|at| self.failed.contains(&at.node));
            let fate = self.fate(
                current.as_ref(),
                is_hit,
                decision.chosen,
                decision.reason,
                &decision.needs,
            );
            fates.push((current, decision.needs, fate));
        }
        let retired = preview.retired.into_iter().map(|target| {
            let why = "the application would give up this site".to_owned();
            (Some(target), Resources::ZERO, Fate::Stops(why))
        });
        fates.extend(retired);
        fates
    }

    fn fate(
        &mut self,
        current: Option<&Target>,
        is_hit: bool,
        chosen: Option<Target>,
        reason: String,
        needs: &Resources,
    ) -> Fate {
        match chosen {
            Some(chosen) if Some(&chosen) != current => {
                for site in &mut self.sites {
                    shift(
                        site,
                        (current, Some(&chosen)),
                        needs,
                        self.real.definitions(),
                    );
                }
                Fate::Moves(chosen, reason)
            }
            Some(chosen) if is_hit => Fate::Stops(format!(
                "it waits for {chosen}, because it has data there or does not fail over"
            )),
            None if is_hit => Fate::Stops(reason),
            _ => Fate::Stays,
        }
    }
}

/// Changes the room and the load of a site for an application that moves, comes or goes.
pub fn shift(
    site: &mut SiteState,
    (from, to): (Option<&Target>, Option<&Target>),
    needs: &Resources,
    definitions: &Definitions,
) {
    if Some(&site.target) == to {
        site.free = site.free.saturating_sub(needs);
    } else if Some(&site.target) == from {
        site.free = site.free.saturating_add(needs);
    }
    let is_at = |target: &Target| f64::from(u8::from(target.node == site.target.node));
    let change = (to.map_or(0.0, is_at) - from.map_or(0.0, is_at)) * needs.cpu_millis as f64;
    let load = site.metrics.get_mut(LOAD);
    if let Some(load) = load.filter(|_| change != 0.0 && site.site_cpu_millis > 0) {
        *load += change / site.site_cpu_millis as f64;
        definitions.derive_from_load(&mut site.metrics);
    }
}

/// The reason that the owner would give for its decision about an application.
pub fn reason(app: &StoredApp, world: &dyn World) -> String {
    let problem = problem_for(app, &Memory::default(), world, Trigger::Timer);
    decide(&problem).record.reason
}

/// Where and when the owner would start an application that has only Jobs.
pub fn start(app: &StoredApp, world: &dyn World, window: &Window, now: Timestamp) -> Option<Start> {
    let mut problem = problem_for(app, &Memory::default(), world, Trigger::Timer);
    problem.now = now;
    start_of(&problem, window)
}

/// What the owner would remember of the active copy, as far as the status shows it.
pub(crate) fn remembered(app: &StoredApp) -> Memory {
    let mut memory = Memory::default();
    let mut copies = app.status.copies.iter();
    let shown = copies.find(|copy| copy.role == CopyRole::Active && copy.state == CopyState::Ready);
    if let Some(((shown, active), epoch)) = shown.zip(app.active()).zip(app.epoch()) {
        let (ready, wanted) = shown.ready.split_once('/').unwrap_or_default();
        let at = (active.target.node, &*active.target.backend);
        memory.report(CopyReport {
            ready: ready.parse().unwrap_or_default(),
            wanted: wanted.parse().unwrap_or_default(),
            has_data: !app.status.claims.is_empty(),
            ..CopyReport::new(app.uid, app.app.clone(), at, epoch, ReportedState::Ready)
        });
        memory.copies.was_ready = Some(epoch);
    }
    memory
}

impl World for Supposed<'_> {
    fn sites(&self) -> &[SiteState] {
        &self.sites
    }
    fn liveness(&self, node: &NodeId, detect_after: Duration) -> Liveness {
        if self.failed.contains(node) {
            return Liveness::Lost;
        }
        self.real.liveness(node, detect_after)
    }
    fn lost_after(&self, target: &Target) -> Duration {
        self.real.lost_after(target)
    }
    fn silence(&self, target: &Target) -> Duration {
        self.real.silence(target)
    }
    fn has_left(&self, node: &NodeId) -> bool {
        self.real.has_left(node)
    }
    fn isolated(&self) -> bool {
        self.real.isolated()
    }
    fn awaits_members(&self) -> bool {
        self.real.awaits_members()
    }
    fn definitions(&self) -> &Arc<Definitions> {
        self.real.definitions()
    }
    fn geography(&self) -> &Geography {
        self.real.geography()
    }
    fn decided_by(&self) -> &str {
        self.real.decided_by()
    }
    fn now(&self) -> Timestamp {
        self.real.now()
    }
    fn steady(&self) -> Steady {
        self.real.steady()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{HOLD, Play, node, shown, volume};

    fn running(extra: serde_json::Value) -> Play {
        let mut play = Play::with(&[20.0, 300.0, 500.0], extra);
        play.settle();
        play.report(1, ReportedState::Ready);
        play.settle();
        play.app.status = shown(&play, &play.app.status);
        play
    }

    fn told(fate: Fate) -> String {
        match fate {
            Fate::Stays => "site1".to_owned(),
            Fate::Moves(to, _) => to.site,
            Fate::Stops(why) => why,
        }
    }

    #[test]
    fn it_foretells_what_the_owner_does() {
        let mut seen = BTreeSet::new();
        for (fails, carbon) in [(false, 20.0), (false, 310.0), (false, 900.0), (true, 20.0)] {
            for extra in [json!({}), json!({"migration": {"enabled": false}})] {
                let mut play = running(extra);
                let mut supposed = Supposed::new(&play.world);
                supposed.set("site1", "carbon", carbon).unwrap();
                if fails {
                    supposed.fail("site1").unwrap();
                }
                let foretold = told(supposed.decide(&play.app));
                play.world.sites[0]
                    .metrics
                    .insert("carbon".to_owned(), carbon);
                play.world.lost.extend(fails.then(|| node(1)));
                for _ in 0..2 {
                    play.pass(HOLD + 1);
                    play.settle();
                }
                let chosen = play.app.decision.unwrap().chosen.unwrap().site;
                assert_eq!(foretold, chosen, "{fails} {carbon}");
                seen.insert(chosen);
            }
        }
        assert_eq!(seen.len(), 2);
    }

    #[test]
    fn applications_take_the_room_of_later_ones() {
        let mut play = running(json!({}));
        play.app.needs.resources.cpu_millis = 600;
        let mut supposed = Supposed::new(&play.world);
        supposed.fail("site1").unwrap();
        let fates = [(); 3].map(|()| supposed.decide(&play.app));
        assert!(matches!(fates[2], Fate::Stops(_)), "{fates:?}");
        assert_eq!(fates.map(told)[..2], ["site2", "site3"]);
    }

    #[test]
    fn an_application_with_data_waits_and_typos_are_named() {
        let play = running(json!({"source": volume()}));
        let mut supposed = Supposed::new(&play.world);
        supposed.fail("site1").unwrap();
        assert!(told(supposed.decide(&play.app)).starts_with("it waits for site1"));
        assert!(
            supposed
                .fail("sight")
                .unwrap_err()
                .contains("no site `sight`")
        );
        assert!(
            supposed
                .set("site1", "carbn", 1.0)
                .unwrap_err()
                .contains("no metric `carbn`")
        );
    }
}
