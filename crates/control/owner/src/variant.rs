//! Keeps the variant in an assignment up to date: the overrides of its site, and what the
//! coordinator has ordered.

use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::several::Variant;

use crate::classify::classify;
use crate::revisions::assigned_earlier;
use crate::world::World;
use crate::{Memory, RevisionSummary, StoredApp};

/// The variant of a copy at `target`. `None` if it runs the manifests as they are.
pub fn variant_at(app: &StoredApp, world: &dyn World, target: &Target) -> Option<Variant> {
    variant_of(app, None, world, target)
}

/// The same for a copy that may run an earlier revision.
pub(crate) fn variant_of(
    app: &StoredApp,
    earlier: Option<&RevisionSummary>,
    world: &dyn World,
    target: &Target,
) -> Option<Variant> {
    let own = earlier.filter(|earlier| earlier.overrides_digest.is_some());
    let (base, entries) = match (&app.order, own, &app.policy.several) {
        (Some(order), ..) => (order.variant.clone(), &order.revision.overrides),
        (None, Some(own), _) => {
            let variant = Variant {
                bundle: Some(own.bundle.clone()),
                ..Variant::default()
            };
            (variant, &own.overrides)
        }
        (None, None, Some(several)) if several.names_site => {
            (Variant::default(), &several.overrides)
        }
        (None, None, _) => return None,
    };
    let overrides = match world.sites().iter().find(|site| site.target == *target) {
        Some(site) => {
            let is_meant = |at: &usize| entries[*at].iter().all(|entry| site.matches(entry));
            (0..entries.len()).filter(is_meant).collect()
        }
        // The labels of its backend are not known now, which changes nothing (I11).
        None => {
            let known = app.assigned().and_then(|assign| assign.variant.as_ref());
            known
                .map(|known| known.overrides.clone())
                .unwrap_or_default()
        }
    };
    Some(Variant { overrides, ..base })
}

/// Sets the variant of the next assignment.
pub(crate) fn set(app: &StoredApp, world: &dyn World, next: &mut Assigned) {
    if let Some(active) = next.copy(CopyRole::Active) {
        let earlier = assigned_earlier(app, next);
        next.variant = variant_of(app, earlier, world, &active.target).map(Box::new);
    }
    // The coordinator chooses the revision of a slot.
    next.carry_over.fallback.take_if(|_| app.order.is_some());
    let copies = &next.copies;
    let is_going = |node: &_| {
        copies
            .iter()
            .any(|copy| copy.target.node == *node && copy.role == CopyRole::Deleting)
    };
    next.carry_over.retired.retain(is_going);
}

/// The assignment that changes the variant of the active copy where it runs, if that is due.
pub(crate) fn change(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Option<Assigned> {
    let (assign, active) = (app.assigned()?, app.active()?);
    let earlier = assigned_earlier(app, assign);
    let is_due = !app.deleting
        && (app.order.is_some() || app.is_newest())
        && variant_of(app, earlier, world, &active.target).as_ref() != assign.variant.as_deref()
        && !classify(app, memory, world, &active.target).is_lost();
    is_due.then(|| {
        // The new variant gets the whole time to become ready.
        (memory.copies.start, memory.copies.unschedulable_since) = (None, None);
        memory.decide_now();
        Assigned {
            generation: app.generation,
            ..assign.clone()
        }
    })
}
