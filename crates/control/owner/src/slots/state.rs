//! One slot during a round: the application as that slot sees it, and its order.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use krake_model::application::{ApplicationStatus, CopyRole, CopyState, FailoverMode};
use krake_model::assignment::{Assigned, CopyReport};
use krake_model::decision::{Outcome, Target};
use krake_model::phase::Phase;
use krake_model::several::{Coordination, SlotNumber, Variant};
use krake_model::{Resources, Steady};
use krake_placement::wishes::OtherSlots;
use krake_spec::several::Sites;

use super::Slots;
use super::rollout::Trial;
use super::{Round, runs};
use crate::classify::{State, classify, note_silence};
use crate::controllers::Inherited;
use crate::variant::variant_at;
use crate::world::World;
use crate::{Memory, RevisionSummary, Room, StoredApp};

/// What the coordinator wants of one slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlotOrder {
    /// The other slots.
    pub(crate) other_slots: OtherSlots,
    /// What it runs, without the overrides of its site.
    pub(crate) variant: Variant,
    /// The revision of that variant.
    pub(crate) revision: Arc<RevisionSummary>,
    /// The revision that it would return to.
    pub(crate) good: Arc<RevisionSummary>,
    /// Whether the spec has changed since its last decision, so that it need not wait for a move.
    pub(crate) is_changed: bool,
    /// How much more room its next revision needs.
    pub(crate) growth: Resources,
    /// Why it does not leave a site that suits it.
    pub(crate) stays: Option<&'static str>,
    /// Whether it also stays at a site that does not suit it.
    pub(crate) stays_anyway: bool,
    /// Whether it never leaves its site.
    pub(crate) is_pinned: bool,
    /// Whether its revision is on trial.
    pub(crate) is_trial: bool,
    /// Why it does not start yet.
    pub(crate) waits: Option<String>,
}

/// A question that has no answer yet.
#[derive(Clone, Debug)]
pub(crate) enum Asking {
    Claims,
    Room(Target),
}

/// What the owner remembers of one slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlotMemory {
    /// What `plan.rs` remembers of it.
    pub(crate) planner: Memory,
    pub(crate) asking: Option<Asking>,
    /// A hash of its last order.
    pub(super) order: u64,
    /// The newest generation for which it has been free to decide.
    pub(super) decided: Option<i64>,
    /// When it last got an assignment.
    pub(super) assigned_at: Option<Steady>,
    pub(super) trial: Option<Trial>,
    /// When the present step of its retirement began.
    pub(super) leaving_since: Option<(CopyRole, Steady)>,
}

/// One slot during a round.
pub(super) struct SlotState {
    pub(super) number: SlotNumber,
    pub(super) view: StoredApp,
    pub(super) memory: SlotMemory,
    /// The state of its active copy.
    pub(super) state: Option<State>,
    /// What it should run.
    pub(super) variant: Variant,
    /// The variant for which it needs room.
    pub(super) sought: Variant,
    pub(super) growth: Resources,
    /// The assignment that it gets in this round.
    pub(super) next: Option<Assigned>,
    /// The site that it would get, in a preview.
    pub(super) supposed: Option<Target>,
}

/// The application without anything that belongs to a slot.
pub(super) fn template(app: &StoredApp, stored: &Slots) -> StoredApp {
    let mut template = app.clone();
    template.inherited = Some(Arc::new(Inherited::of(app, stored)));
    (template.assign, template.decision, template.earlier) = (None, None, None);
    template.status = ApplicationStatus::default();
    template.overrides = None;
    template.order = Some(Box::default());
    let policy = &mut template.policy;
    policy.pin = None;
    let is_everywhere = policy
        .several
        .as_ref()
        .is_some_and(|several| several.sites == Sites::All);
    // An application can become exclusive while it still has several sites.
    if is_everywhere || policy.failover_mode == FailoverMode::Exclusive {
        (policy.failover_mode, template.mode_with_data) =
            (FailoverMode::Never, FailoverMode::Never);
    }
    template
}

impl SlotState {
    pub(super) fn new(
        round: &Round<'_>,
        number: SlotNumber,
        mut memory: SlotMemory,
        reports: &[CopyReport],
    ) -> Self {
        let mut view = round.template.clone();
        if let Some(slot) = round.stored.slots.get(&number) {
            view.assign.clone_from(&slot.assign);
            view.status.clone_from(&slot.record.status);
            view.decision.clone_from(&slot.record.decision);
        }
        // A slot runs its bundle, whatever the generation. So a new one needs no assignment.
        if let Some((assign, _)) = &mut view.assign {
            assign.generation = view.generation;
        }
        memory.decided = memory.decided.or(view.status.observed_generation);
        let is_own =
            |report: &CopyReport| view.copies().any(|copy| copy.target.node == report.node);
        memory.planner.copies.reports.retain(is_own);
        for report in reports.iter().filter(|report| is_own(report)) {
            memory.planner.report(report.clone());
        }
        note_silence(&view, &mut memory.planner, round.world);
        let active = view.active().map(|copy| &copy.target);
        let state = active.map(|target| classify(&view, &memory.planner, round.world, target));
        let assigned = view.assigned().and_then(|assign| assign.variant.as_deref());
        let mut variant = assigned.cloned().unwrap_or_default();
        variant
            .bundle
            .get_or_insert_with(|| round.record.good.clone());
        let revision = round.stored.revision(variant.bundle.as_ref());
        (view.needs, view.outline) = (revision.needs(&variant), revision.outline.clone());
        Self {
            number,
            view,
            memory,
            state,
            sought: variant.clone(),
            variant,
            growth: Resources::ZERO,
            next: None,
            supposed: None,
        }
    }

    /// Takes an order. `sought` is the variant for which the slot needs room.
    pub(super) fn obey(&mut self, order: SlotOrder, sought: Variant) {
        let mut hasher = DefaultHasher::new();
        (
            &sought,
            order.stays,
            &order.waits,
            order.growth == Resources::ZERO,
        )
            .hash(&mut hasher);
        self.view.generation.hash(&mut hasher);
        if !order.is_pinned || self.state.is_none() {
            let other_slots = &order.other_slots;
            let placed: Vec<_> = other_slots
                .placed
                .iter()
                .map(|at| (at.node, &at.backend))
                .collect();
            (placed, other_slots.searching, &other_slots.occupied).hash(&mut hasher);
        }
        if std::mem::replace(&mut self.memory.order, hasher.finish()) != self.memory.order {
            self.memory.planner.reconsider(true);
        }
        let view = &mut self.view;
        (view.needs, view.outline) = (
            order.revision.needs(&sought),
            order.revision.outline.clone(),
        );
        view.kept
            .retain(|kept| !order.other_slots.occupied.contains(&kept.target.node));
        view.order = Some(Box::new(order));
        self.sought = sought;
    }

    /// The room that it needs at a site.
    pub(super) fn room_at(&self, world: &dyn World, target: Target, needs: Resources) -> Room {
        let variant = self.sought_at(world, &target);
        Room {
            target,
            needs,
            bundle: variant.bundle.clone(),
            variant: Some(variant),
            left_out: crate::ends::left_out(&self.view, &self.memory.planner),
        }
    }

    /// The variant for which a site is asked for room.
    pub(super) fn sought_at(&self, world: &dyn World, target: &Target) -> Variant {
        Variant {
            shares: self.sought.shares.clone(),
            ..variant_at(&self.view, world, target).unwrap_or_default()
        }
    }

    /// Its newest assignment.
    pub(super) fn assignment(&self) -> Option<&Assigned> {
        self.next.as_ref().or(self.view.assigned())
    }

    /// What it is assigned to run.
    pub(super) fn assigned_variant(&self) -> Option<&Variant> {
        self.view.assigned()?.variant.as_deref()
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state.is_some_and(State::is_lost)
    }

    /// Whether it leaves its site when that is lost.
    pub(super) fn fails_over(&self) -> bool {
        let view = self.view.with_found_data(&self.memory.planner);
        view.policy.failover_mode == FailoverMode::Prompt
    }

    /// Whether its last decision has found no site.
    pub(super) fn is_stuck(&self) -> bool {
        let decision = self.view.decision.as_ref();
        decision.is_some_and(|decision| decision.outcome == Outcome::Unplaceable)
    }

    /// The site that has promised it room.
    pub(super) fn reserved(&self) -> Option<&Target> {
        self.memory
            .planner
            .search
            .reserved
            .as_ref()
            .map(|reserved| &reserved.0)
    }

    /// The site that it is asking, or that has promised it room.
    pub(super) fn asked(&self) -> Option<&Target> {
        match &self.memory.asking {
            Some(Asking::Room(target)) => Some(target),
            _ => self.reserved(),
        }
    }

    /// The site that it is assigned to, unless that is lost.
    pub(super) fn place(&self) -> Option<&Target> {
        let assign = self.assignment()?;
        let lost = self.view.active().filter(|_| self.is_lost());
        let active = assign.copy(CopyRole::Active).map(|copy| &copy.target);
        let active = active.filter(|active| lost.is_none_or(|lost| lost.target != **active));
        assign.pending.as_ref().or(active)
    }

    /// Where it runs, or is going to.
    pub(super) fn destination(&self) -> Option<&Target> {
        self.supposed.as_ref().or(self.asked()).or(self.place())
    }

    /// Whether it has no site, and may find one.
    pub(super) fn searches(&self) -> bool {
        self.destination().is_none() && (!self.is_lost() || self.fails_over())
    }

    /// All backends that it keeps other slots from.
    pub(super) fn targets(&self) -> impl Iterator<Item = &Target> {
        // A site learns only from the commit that this round has freed it.
        let assignments = self.view.assigned().into_iter().chain(&self.next);
        assignments
            .flat_map(Assigned::targets)
            .chain(self.asked())
            .chain(&self.supposed)
    }

    pub(super) fn is_moving(&self) -> bool {
        let is_at_rest = |phase| matches!(phase, Phase::Running(_) | Phase::Unplaced);
        (self.state.is_some() && self.asked().is_some())
            || !self.assignment().map(Phase::of).is_none_or(is_at_rest)
    }

    /// Whether it has a copy, or is between two.
    pub(super) fn has_copy(&self) -> bool {
        let is_empty = |phase| matches!(phase, Phase::Unplaced | Phase::Returning { .. });
        !self.assignment().map(Phase::of).is_none_or(is_empty)
    }

    /// Whether its status shows a ready copy. A new owner knows that before the sites report.
    pub(super) fn serves(&self) -> bool {
        self.view
            .status
            .copies
            .iter()
            .any(|copy| copy.state == CopyState::Ready)
    }

    /// Whether it still runs, but is to go.
    pub(super) fn is_retiring(&self, record: &Coordination) -> bool {
        record.retiring.contains(&self.number) && self.assignment().is_some_and(runs)
    }

    /// The newest report about its active copy.
    pub(super) fn report(&self) -> Option<&CopyReport> {
        self.memory
            .planner
            .copies
            .newest(&self.view, &self.view.active()?.target)
    }
}
