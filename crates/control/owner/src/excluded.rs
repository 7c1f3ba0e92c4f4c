//! The data of an application at sites that its constraints on labels exclude.
//!
//! Metrics do not count: they change faster than volumes are copied. No decision reads the status
//! that is made here, so old data never moves an application.

use krake_model::application::{ApplicationStatus, CopyRole, CopyState};
use krake_model::command::Action;
use krake_model::condition::{ConditionType, Reason};
use krake_model::decision::Target;
use krake_model::transfer::Stage;
use krake_model::volume::{ExcludedData, KeptReason, VolumeSpec};
use krake_placement::decide::SiteState;
use krake_spec::constraint::Constraint;

use crate::StoredApp;
use crate::stakes::of_kept;
use crate::status::{condition, has_completed};
use crate::transfers::{moving, open_alarm};
use crate::world::{Liveness, World};

/// The most kept volumes that a status names. The next ones appear when these are deleted.
const NAMED_MAX: usize = 10;

/// The first constraint on labels that a site breaks.
pub(crate) fn broken_label(app: &StoredApp, site: &SiteState) -> Option<String> {
    let require = app.policy.require.iter();
    let mut labels = require.filter(|constraint| matches!(constraint, Constraint::Label { .. }));
    labels.find_map(|constraint| constraint.check(&site.labels, &site.metrics).err())
}

/// Why the constraints exclude a backend.
pub(crate) fn exclusion(app: &StoredApp, world: &dyn World, at: &Target) -> Option<String> {
    broken_label(app, world.sites().iter().find(|site| site.target == *at)?)
}

pub(crate) fn is_excluded(app: &StoredApp, world: &dyn World, at: &Target) -> bool {
    exclusion(app, world, at).is_some()
}

/// The kept volumes at excluded sites. Claims without an owner count for the plain objects.
pub(crate) fn kept<'a>(app: &'a StoredApp, world: &dyn World) -> Vec<&'a VolumeSpec> {
    let is_plain = app.app.name == krake_model::plain::APP;
    let all = (app.kept.iter()).chain(app.unowned.iter().filter(|_| is_plain));
    Vec::from_iter(all.filter(|kept| kept.volume.bound && is_excluded(app, world, &kept.target)))
}

fn is_alive(app: &StoredApp, world: &dyn World, at: &Target) -> bool {
    world.liveness(&at.node, app.policy.detect_after) == Liveness::Alive
        && world.silence(at).is_zero()
}

/// Adds the volumes of copies. A running copy at an excluded site has a reason of its own.
fn add_copies(
    app: &StoredApp,
    world: &dyn World,
    status: &ApplicationStatus,
    data: &mut ExcludedData,
) {
    for copy in status.copies.iter().filter(|_| app.needs.has_data) {
        let is_there = |at: &Target| at.site == copy.site && at.backend == copy.backend;
        let site = world.sites().iter().find(|site| is_there(&site.target));
        let Some(site) = site.filter(|site| broken_label(app, site).is_some()) else {
            continue;
        };
        let at = &site.target;
        if copy.role != CopyRole::Active {
            data.is_changing |= copy.state != CopyState::Unknown;
            data.items.push(format!("{at}: its old copy has volumes"));
        } else if has_completed(status) && !status.claims.is_empty() {
            let copy_data = app.app.command(Action::CopyData("SITE"));
            data.items.push(format!(
                "{at}: its completed copy has volumes, and {copy_data} moves them"
            ));
        }
    }
}

/// Adds the standbys, and what else sites have received.
fn add_transfers(app: &StoredApp, world: &dyn World, data: &mut ExcludedData) {
    let transfers = app
        .assigned()
        .into_iter()
        .flat_map(|assign| &assign.transfers);
    for transfer in transfers.filter(|transfer| is_excluded(app, world, &transfer.to)) {
        let to = &transfer.to;
        let runs = app
            .active()
            .is_some_and(|at| is_alive(app, world, &at.target));
        let is_in_doubt = transfer.alarm.iter().any(|alarm| !alarm.is_accepted);
        let (what, is_changing) = match transfer.stage {
            Stage::Standby if is_in_doubt || !runs => {
                ("its standby may be the only copy of its data", false)
            }
            Stage::Standby => ("its standby stays until it is replaced", true),
            _ if transfer.motive.is_some() => ("a move has copied its volumes there", true),
            _ if app.active().is_some_and(|at| at.target == *to) => continue,
            _ => ("its standby becomes kept volumes", true),
        };
        data.is_changing |= is_changing && is_alive(app, world, to);
        data.items.push(format!("{to}: {what}"));
    }
}

/// Whether the application may still start on the kept volumes at a backend, in a move or a
/// restore. Its user must not be told to delete them.
fn may_need(app: &StoredApp, at: &Target) -> bool {
    app.assigned().is_some_and(|assign| {
        let from = moving(assign).map(|transfer| &transfer.from);
        let mut places = (from.into_iter().chain(&assign.back)).chain(&assign.carry_over.data_at);
        let is_active = app.active().is_some_and(|copy| copy.target == *at);
        !is_active && places.any(|place| place == at)
            || open_alarm(app).is_some_and(|(loss, _)| loss.data_at == *at)
    })
}

/// Adds the kept volumes, and the command that deletes them.
fn add_kept(app: &StoredApp, world: &dyn World, data: &mut ExcludedData) {
    let (all, mut names) = (kept(app, world), Vec::new());
    for kept in all.iter().take(NAMED_MAX) {
        let (at, name, keeping) = (&kept.target, kept.name(), &kept.volume.keeping);
        let what = if keeping.reason == KeptReason::Unowned && !keeping.source.is_empty() {
            let claim = &kept.volume.location;
            format!("the claim {claim} is in an adopted namespace, so delete it in that cluster")
        } else if may_need(app, at) {
            data.is_changing |= (app.assigned()).is_some_and(|assign| assign.back.is_some());
            format!("the application may still need the kept volume {name}")
        } else {
            names.push(name);
            of_kept(kept, Some(app), world).detail
        };
        data.items.push(format!("{at}: {what}"));
    }
    let more = all.len().saturating_sub(NAMED_MAX);
    (data.items).extend((more > 0).then(|| format!("and {more} more kept volumes")));
    let deleted = app
        .discarded
        .iter()
        .filter(|kept| is_excluded(app, world, &kept.target));
    for kept in deleted.take(NAMED_MAX) {
        let (at, name) = (&kept.target, kept.name());
        (data.items).push(format!(
            "{at}: the site has not deleted the volume {name} yet"
        ));
    }
    let delete = || app.app.command(Action::DeleteVolume(&names.join(" ")));
    data.command = (!names.is_empty()).then(delete);
}

/// Adds that data to a status, and makes `PolicyMet` false if there is any.
pub(crate) fn add(app: &StoredApp, world: &dyn World, status: &mut ApplicationStatus) {
    // The clients of the last release would wait for such a condition until their timeout.
    if !app.is_upgraded || app.deleting || app.policy.require.is_empty() {
        return;
    }
    let mut data = ExcludedData::default();
    add_copies(app, world, status, &mut data);
    add_transfers(app, world, &mut data);
    add_kept(app, world, &mut data);
    if data.items.is_empty() {
        return;
    }
    let kind = ConditionType::PolicyMet;
    if (status.condition(&kind)).is_none_or(|met| met.reason != Reason::ConstraintsBroken) {
        let (items, remedy) = (data.items.join("; "), data.remedy());
        let message = format!("it has data at excluded sites: {items}; {remedy}");
        status.conditions.retain(|met| met.kind != kind);
        let said = (false, Reason::DataAtExcludedSite, message);
        (status.conditions).push(condition(app, world.now(), kind, said));
    }
    status.excluded_data = Some(Box::new(data));
}
