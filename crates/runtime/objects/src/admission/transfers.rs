//! Checks and warnings about moves with data, and standbys.

use std::collections::BTreeMap;

use krake_answers::transfers::{size, standby_trouble};
use krake_model::application::{ApplicationStatus, Pin, PinVolumes};
use krake_model::command::Action;
use krake_model::{AppKey, Viewed as _, loss};
use krake_owner::world::World;
use krake_workload::data::{Claims, copying, follows};
use krake_workload::list;
use serde_json::Value;

/// The first field of an Application that asks for copies of its volumes.
pub(super) fn used_field(object: &Value) -> Option<&'static str> {
    let spec = &object["spec"];
    let word = &spec["placement"]["pin"]["volumes"];
    let fields = [
        ("spec.standby", spec.get("standby").is_some()),
        (
            "spec.migration.data",
            spec["migration"].get("data").is_some(),
        ),
        (
            "spec.migration.maxDowntime",
            spec["migration"].get("maxDowntime").is_some(),
        ),
        (
            "spec.placement.pin.volumes",
            word == "copy" || word == "standby",
        ),
    ];
    fields
        .into_iter()
        .find_map(|(field, is_used)| is_used.then_some(field))
}

/// Why the volumes of an Application cannot be copied to any site.
pub fn obstacle(object: &Value, status: &ApplicationStatus) -> Option<String> {
    if object["spec"]["migration"]["data"] == "never" {
        return Some("`spec.migration.data: never` forbids copying its volumes".to_owned());
    }
    if status.sites.is_some() {
        return Some("it runs at several sites, each of which has data of its own".to_owned());
    }
    let manifests = object.manifests();
    let has_consent = object["spec"]["migration"]["copyAfterStop"] == true;
    copying::obstacle(manifests, &status.claims).or_else(|| {
        let why = copying::mounted_once(manifests).filter(|_| !has_consent)?;
        let (namespace, name) = super::plain::names(object);
        Some(format!(
            "{why} (krakectl set {name} -n {namespace} --copy-after-stop)"
        ))
    })
}

/// Why a new pin to another site cannot have the word `copy` or `standby`.
pub(super) fn refusal(
    app: &AppKey,
    pin: &Pin,
    object: &Value,
    status: &ApplicationStatus,
) -> Option<String> {
    let name = app.short_name();
    let standby = status
        .standby
        .as_ref()
        .filter(|_| object.app_view().has_standby());
    Some(match (pin.volumes?, standby) {
        (PinVolumes::Copy, _) => format!(
            "{name} cannot move with its data: {}",
            obstacle(object, status)?
        ),
        (PinVolumes::Standby, None) => {
            format!(
                "{name} has no standby: {} creates one while it runs",
                app.command(Action::Set("--standby"))
            )
        }
        (PinVolumes::Standby, Some(one)) if one.site != pin.site => format!(
            "the standby of {name} is at {}: {} starts it there",
            one.site,
            app.command(Action::UseStandby)
        ),
        (PinVolumes::Standby, Some(one)) if one.captured_at.is_none() => format!(
            "the standby of {name} at {} cannot be used before its first copy is complete",
            one.site
        ),
        (PinVolumes::Standby, Some(one)) => {
            let confirmed =
                loss::confirmed_capture(object).filter(|at| Some(*at) != one.captured_at);
            format!(
                "the standby of {name} no longer has the confirmed data of {}, because a refresh has replaced it. {} shows the new time",
                confirmed?.to_seconds_string(),
                app.command(Action::UseStandby)
            )
        }
        _ => return None,
    })
}

/// Why an Application cannot be deleted: its standby would go with it.
pub(super) fn protection(object: &Value) -> Option<String> {
    let (metadata, status) = (&object["metadata"], &object["status"]);
    let confirmed = loss::confirmed(object);
    let is_open = list(status, "losses")
        .iter()
        .any(|one| confirmed.iter().all(|id| one["id"] != *id));
    // A user who keeps the volumes wants the data, and after a crash those may be damaged.
    let is_held = object.app_view().keeps_volumes()
        && (standby_trouble(object).is_some() || status["standby"]["hasCrashed"] == true)
        && loss::holds(object)
            .iter()
            .any(|id| confirmed.iter().all(|one| one != id));
    let app = AppKey::new(metadata["namespace"].as_str()?, metadata["name"].as_str()?);
    let name = app.short_name();
    let [restore, confirm] = [Action::UseStandby, Action::Confirm].map(|one| app.command(one));
    (is_open && loss::looks_lost(object) || is_held).then(|| format!(
        "the standby of {name} may have the only copy of its data, and would be deleted. First restore it with {restore}, or give it up with {confirm}"
    ))
}

/// Why no backend of a site takes part in transfers.
pub(super) fn refusal_at(world: &dyn World, site: &str) -> Option<String> {
    let backends = world.sites().iter().filter(|one| one.target.site == site);
    let refusals: Option<Vec<String>> = backends
        .map(|one| world.transfer_refusal(&one.target))
        .collect();
    Some(format!(
        "{site} cannot copy volumes: {}",
        refusals?.first()?
    ))
}

/// Why an Application may not start from its standby at a site: a constraint on labels excludes
/// that. `inherited` are the constraints of its namespace.
pub(super) fn exclusion(
    world: &dyn World,
    site: &str,
    object: &Value,
    inherited: &[String],
) -> Option<String> {
    let own = list(&object["spec"]["placement"], "require").iter();
    let texts = (own.filter_map(Value::as_str)).chain(inherited.iter().map(String::as_str));
    // Constraints on metrics do not parse without the definitions, and do not count.
    let parse = |text| krake_spec::constraint::parse(text, &BTreeMap::new()).ok();
    let require = Vec::from_iter(texts.filter_map(parse));
    let backends = world
        .sites()
        .iter()
        .filter(|state| state.target.site == site);
    let broken = backends.map(|state| {
        let mut checked = require
            .iter()
            .map(|rule| rule.check(&state.labels, &state.metrics));
        checked.find_map(Result::err)
    });
    Some(format!(
        "the standby is at {site}, which a constraint excludes ({}). To start there, first change that constraint",
        broken.collect::<Option<Vec<_>>>()?.first()?
    ))
}

/// How large the volumes of an Application are.
pub fn volume_size(object: &Value, status: &ApplicationStatus) -> String {
    let replicas = |set: &Value| set["spec"]["replicas"].as_u64().unwrap_or(1);
    let requested = size(copying::requested_bytes(object.manifests(), replicas));
    let moving = status.transfer.iter().map(|one| one.progress.total_bytes);
    let mut measured = moving.chain(status.standby.iter().map(|one| one.bytes));
    match measured.find(|bytes| *bytes > 0) {
        Some(bytes) => format!("{} of files in claims of {requested}", size(bytes)),
        None => format!("claims of {requested}"),
    }
}

/// What a move between two sites copies. `None` if it takes no data along.
pub fn of_move(object: &Value, status: &ApplicationStatus, from: &str, to: &str) -> Option<String> {
    let word = object["spec"]["placement"]["pin"]["volumes"].as_str();
    let copies = word.map_or_else(
        || follows(object) || status.transfer.is_some(),
        |word| word == "copy",
    );
    (copies && !status.claims.is_empty()).then(|| format!(
        "the move copies its volumes ({}) from {from} to {to}. It stops for {}, and restarts there",
        volume_size(object, status),
        if object["spec"]["migration"]["copyAfterStop"] == true { "the whole copy" } else { "the last pass" }
    ))
}

/// What it does to an Application that it gets or loses `spec.standby`.
pub(super) fn warning(
    old: Option<&Value>,
    object: &Value,
    status: &ApplicationStatus,
) -> Option<String> {
    let has_standby = |object: &Value| object.app_view().has_standby();
    Some(match (old.is_some_and(has_standby), has_standby(object)) {
        (false, true) if !Claims::of(object.manifests()).has_data() => {
            "spec.standby has no effect until a manifest creates a claim".to_owned()
        }
        (false, true) => format!(
            "spec.standby copies the volumes ({}) to a second site. Unless its site takes snapshots of them, it adds a sidecar to the pods that write them, shares the process namespace in each of those, and restarts the pods once if they run already",
            volume_size(object, status)
        ),
        (true, false) if old.is_some_and(loss::looks_lost) => "its data looks lost, so the copy at the second site becomes kept volumes".to_owned(),
        (true, false) if old.is_some_and(|old| !loss::holds(old).is_empty()) => "its data has not proven itself since a restart. After a crash, the copy at the second site becomes kept volumes; otherwise it is given up".to_owned(),
        (true, false) => "without spec.standby, the copy at the second site is given up, and pods with its sidecar restart once to drop that".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn db(mut spec: Value) -> Value {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "rows"},
            "spec": {"resources": {"requests": {"storage": "2Gi"}}}});
        spec["source"] = json!({"manifests": [claim]});
        json!({"spec": spec})
    }

    fn standby(site: &str, at: Option<&str>) -> Value {
        json!({"standby": {"id": "1", "site": site, "capturedAt": at, "maxLossSeconds": 9, "bytes": 2048}})
    }

    #[test]
    fn a_pin_needs_volumes_that_may_be_copied_or_a_complete_standby_at_its_site() {
        let (at, guarded) = (Some("2026-01-01T00:00:00Z"), &json!({"standby": {}}));
        for (word, spec, status, words) in [
            ("copy", &json!({}), json!({}), "accepted"),
            (
                "copy",
                &json!({"migration": {"data": "never"}}),
                json!({}),
                "forbids",
            ),
            ("copy", &json!({}), json!({"sites": "2/2"}), "several sites"),
            ("standby", guarded, standby("lund", at), "accepted"),
            ("standby", &json!({}), standby("lund", at), "no standby"),
            ("standby", guarded, standby("oslo", at), "is at oslo"),
            ("standby", guarded, standby("lund", None), "first copy"),
        ] {
            let pin = from_value(json!({"site": "lund", "volumes": word})).unwrap();
            let why = refusal(
                &AppKey::new("default", "db"),
                &pin,
                &db(spec.clone()),
                &from_value(status).unwrap(),
            );
            assert!(
                why.as_deref().unwrap_or("accepted").contains(words),
                "{words}: {why:?}"
            );
        }
    }

    #[test]
    fn only_a_change_of_the_standby_warns_of_a_restart() {
        let (without, with) = (db(json!({})), db(json!({"standby": {}})));
        let told = |old, new| warning(Some(old), new, &ApplicationStatus::default());
        assert!(
            told(&without, &with)
                .unwrap()
                .contains("(claims of 2.0 GiB)")
        );
        assert!(told(&with, &without).unwrap().contains("restart once"));
        assert_eq!(told(&with, &with), None);
        let measured = volume_size(&with, &from_value(standby("lund", None)).unwrap());
        assert_eq!(measured, "2.0 KiB of files in claims of 2.0 GiB");
    }

    #[test]
    fn only_a_move_that_copies_has_a_size() {
        let status = from_value(json!({"claims": ["rows"]})).unwrap();
        let mut app = db(json!({"migration": {"data": "copy"}}));
        let told = of_move(&app, &status, "oslo", "lund").unwrap();
        assert!(
            told.contains("(claims of 2.0 GiB) from oslo to lund"),
            "{told}"
        );
        app["spec"]["placement"] = json!({"pin": {"volumes": "empty"}});
        assert_eq!(of_move(&app, &status, "oslo", "lund"), None);
    }
}
