//! Checks and warnings about what a change does to an application's place and data.

use krake_kube_api::Cause;
use krake_model::application::{
    ApplicationStatus, CopyRole, CopyState, FailoverMode, Pin, PinVolumes,
};
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::volume::VolumeSpec;
use krake_model::{AppKey, ApplicationSpec, GroupId, Viewed as _};
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::{records, volumes};
use krake_node_federation::federation::Federation;
use krake_owner::world::{Liveness, World as _};
use krake_workload::data::{Claims, copying, guards_data};
use krake_workload::machines;
use serde_json::Value;

use super::{Mode, Write, transfers};

fn status_of(application: Option<&Value>) -> ApplicationStatus {
    application
        .and_then(|app| app.app_view().status().ok()?)
        .unwrap_or_default()
}

fn is_refused(status: &ApplicationStatus) -> bool {
    status
        .copies
        .iter()
        .any(|copy| copy.state == CopyState::Failed)
}

/// Refuses a change that would lose data, or that no site can carry out.
pub(super) fn check(federation: &Federation, write: &Write<'_>) -> Result<(), Cause> {
    check_change(federation, &write.app(), write.old, write.object)?;
    check_pin(federation, write)
}

fn check_change(
    federation: &Federation,
    app: &AppKey,
    old: Option<&Value>,
    object: &Value,
) -> Result<(), Cause> {
    super::several::check(federation, app, old, object)?;
    // The site refuses such a change too, which covers a machine that is just starting. The user
    // must then be able to take it back.
    let status = status_of(old);
    let has_disks = old.filter(|_| !status.claims.is_empty() && !is_refused(&status));
    if let Some(why) = has_disks.and_then(|old| of_machines(old, object, &status)) {
        return Err(Cause::new("spec.source.manifests", why));
    }
    // Only the status knows the claims of custom objects.
    if guards_data(object)
        && !old.is_some_and(guards_data)
        && !status.claims.is_empty()
        && let Some(why) = copying::obstacle(object.manifests(), &status.claims)
    {
        return Err(Cause::new(
            transfers::used_field(object).unwrap_or("spec"),
            why,
        ));
    }
    Ok(())
}

/// Why machines with data cannot be changed in this way.
fn of_machines(old: &Value, object: &Value, status: &ApplicationStatus) -> Option<String> {
    let (before, after) = (old.manifests(), object.manifests());
    // The user must be able to take back a size that the site cannot give. No site shrinks a disk.
    let has_its_size = (status.copies.iter()).any(|copy| copy.state == CopyState::Ready);
    let mut resized = machines::resized(before, after).into_iter();
    machines::loss(before, after).or_else(|| {
        resized.find_map(|(old, new)| {
            let title = old.title();
            (has_its_size && new.disk < old.disk).then(|| {
                let size = old.disk.div_ceil(1 << 20);
                format!("{title} has data, and its disk cannot shrink: give it at least {size}Mi")
            })
        })
    })
}

fn pin_of(object: &Value) -> Option<Pin> {
    object.app_view().pin().ok()?
}

/// Says why an application cannot be pinned to a site.
fn check_site(federation: &Federation, app: &AppKey, site: &str) -> Result<(), String> {
    let key = records::object_key("sites", "", site);
    if federation.catalog.get(GroupId::META, &key).is_none() {
        let site = site.escape_debug();
        return Err(format!(
            "there is no site `{site}`: `krakectl get sites` lists them"
        ));
    }
    // The Application of a Job only inherits its pin.
    match super::policy::exclusion(federation, &app.namespace, site) {
        Some(why) if !app.is_job() => Err(format!("the site {site} is excluded by {why}")),
        _ => Ok(()),
    }
}

/// Refuses a new pin whose site or whose word about volumes cannot be used.
fn check_pin(federation: &Federation, write: &Write<'_>) -> Result<(), Cause> {
    let (app, old, object) = (&write.app(), write.old, &*write.object);
    let status = &status_of(old);
    let Some(pin) = pin_of(object).filter(|pin| old.and_then(pin_of).as_ref() != Some(pin)) else {
        return Ok(());
    };
    let (catalog, site, name) = (&federation.catalog, &pin.site, &app.short_name());
    check_site(federation, app, site).map_err(|why| Cause::new("spec.placement.pin.site", why))?;
    let active = status
        .copies
        .iter()
        .find(|copy| copy.role == CopyRole::Active);
    let left = active.map(|copy| &copy.site).filter(|at| *at != site);
    let is_at_stake = !status.claims.is_empty()
        || (status.last_ready.is_some() && Claims::of(object.manifests()).has_data());
    let has_kept = volumes::usable(catalog, app)
        .iter()
        .any(|kept| kept.target.site == *site);
    let lacks_machines = is_refused(status) && !Claims::of(object.manifests()).machines.is_empty();
    // An exported Application still has the pin of its last move, and can be created with it.
    let moves = old.is_some() && (left.is_some() || active.is_none());
    if moves && let Some(why) = transfers::refusal(app, &pin, object, status) {
        return Err(Cause::new("spec.placement.pin.volumes", why));
    }
    if moves && pin.volumes == Some(PinVolumes::Standby) {
        let inherited = krake_node_catalog::tenants::constraints_of(catalog, &app.namespace);
        if let Some(why) = transfers::exclusion(&federation.moment(), site, object, &inherited) {
            return Err(Cause::new("spec.placement.pin.volumes", why));
        }
    }
    let is_up = active.is_some_and(|copy| copy.state == CopyState::Ready);
    let is_lost = |site: &String| {
        let (moment, mut members) = (federation.moment(), catalog.members().into_iter());
        members.any(|one| {
            one.site.name == *site
                && moment.liveness(&one.node, federation.lost_after) == Liveness::Lost
        })
    };
    let message = match (pin.volumes, left) {
        // A plan may show a move before its user has decided about the data.
        (None, Some(left)) if is_at_stake && write.mode != Mode::Plan => {
            let ways = match transfers::obstacle(object, status) {
                Some(why) => format!(", and {why}. {}", app.command(Action::AbandonData(site))),
                None => format!(
                    ". {} takes it along. `--abandon-data`",
                    app.command(Action::CopyData(site))
                ),
            };
            format!(
                "{name} has data at {left}{ways} starts it with empty volumes, and `--use-kept-volumes` with older ones that {site} has kept. In each case, {left} keeps the present ones"
            )
        }
        // The owner would drop the request at once, because the application is up.
        (Some(PinVolumes::Standby), Some(left)) if is_up && is_lost(site) && !is_lost(left) => {
            format!(
                "the standby of {name} is at {site}, which is lost: repeat this when that site is back"
            )
        }
        (Some(PinVolumes::Copy), Some(left)) if is_at_stake => {
            let moment = federation.moment();
            match [left, site]
                .iter()
                .find_map(|end| transfers::refusal_at(&moment, end))
            {
                Some(why) => why,
                None => return Ok(()),
            }
        }
        (Some(PinVolumes::Kept), _)
            if status.standby.as_ref().is_some_and(|one| {
                one.site == *site && one.captured_at.is_some() && !one.is_kept
            }) =>
        {
            format!(
                "the standby of {name} has the names of its claims at {site}. To start on the kept volumes there, first remove `spec.standby`"
            )
        }
        (Some(PinVolumes::Kept), _) if !has_kept && (left.is_some() || active.is_none()) => {
            format!(
                "{site} keeps no volume of {name} ({}); `--abandon-data` starts it with empty ones",
                app.command(Action::Volumes)
            )
        }
        (Some(PinVolumes::Kept), None) if has_kept && active.is_some() && !lacks_machines => {
            format!(
                "{name} runs at {site} with newer volumes. To go back to the kept ones, move it to another site, delete the volumes that it leaves at {site}, and repeat this"
            )
        }
        _ => return Ok(()),
    };
    Err(Cause::new("spec.placement.pin.volumes", message))
}

/// Warnings about the data of an application. `sites` have the claims that it only names. `kept`
/// are the kept volumes of its namespace.
pub fn warnings(
    old: Option<&Value>,
    object: &Value,
    sites: &[Target],
    kept: &(impl Iterator<Item = VolumeSpec> + Clone),
) -> Vec<String> {
    let claims = &Claims::of(object.manifests());
    let (namespace, name) = super::plain::names(object);
    let list = AppKey::new(namespace, name).command(Action::Volumes);
    let mut warnings = Vec::new();
    let before = old
        .map(|old| Claims::of(old.manifests()))
        .unwrap_or_default();
    for claim in before.dropped_by(claims) {
        warnings.push(format!(
            "this version no longer has the claim {claim}. Its data is kept: see {list}"
        ));
    }
    let status = status_of(old);
    warnings.extend(transfers::warning(old, object, &status));
    let pin = pin_of(object).filter(|pin| {
        pin.volumes == Some(PinVolumes::Kept) && old.and_then(pin_of).as_ref() != Some(pin)
    });
    let is_damaged = |one: VolumeSpec| {
        let keeping = &one.volume.keeping;
        pin.iter().any(|pin| pin.site == one.target.site)
            && keeping.app.name == name
            && keeping.origin.iter().any(|it| it.looks_lost)
    };
    if kept.clone().any(is_damaged) {
        warnings.push(format!("that site keeps volumes that looked emptied or damaged when they were last used: see {list}"));
    }
    let found = status.claims;
    if !found.is_empty() {
        for source in before.custom.difference(&claims.custom) {
            warnings.push(format!("this version no longer has {source}. If it has claims, their data is kept: see {list}"));
        }
    }
    if sites.is_empty() {
        // A claim that the last version created is kept, so it is there.
        for claim in claims
            .named
            .iter()
            .filter(|claim| !before.creates(claim, ""))
        {
            let namesakes = kept
                .clone()
                .filter(|one| one.volume.location.rsplit('/').next() == Some(claim));
            warnings.push(match Vec::from_iter(namesakes.map(|one| one.target.site)).join(", ").as_str() {
                "" => format!("no manifest creates the claim {claim}, and no site that answers has it. The pods that mount it wait until one does"),
                sites => format!("the claim {claim} is a kept volume with older data at {sites}. The pods that mount it run only if the application is pinned there"),
            });
        }
    }
    if claims.has_data() || !found.is_empty() {
        warnings.extend(empty_restart(&spec_of(object).0).map(|setting| {
            format!("with {setting}, the application can restart at another site with empty volumes. The old ones are kept. To take the data along, use spec.migration.data: copy or spec.standby")
        }));
    }
    warnings
}

/// The setting with which an application that has data can leave it behind.
fn empty_restart(spec: &ApplicationSpec) -> Option<&'static str> {
    let migrates = spec
        .migration
        .as_ref()
        .is_some_and(|migration| migration.enabled == Some(true));
    match spec.failover.as_ref().and_then(|failover| failover.mode) {
        _ if spec.guards_data() => None,
        _ if migrates => Some("spec.migration.enabled: true"),
        Some(FailoverMode::Prompt) => Some("spec.failover.mode: prompt"),
        Some(FailoverMode::Never | FailoverMode::Exclusive) | None => None,
    }
}
