//! Applications that lack their data, or that a drained site still runs.

use krake_model::command::Action;
use krake_model::condition::{ConditionType, Reason};
use krake_model::loss::looks_lost;
use krake_model::{AppKey, Viewed as _};
use krake_workload::jobs::Progress;
use serde::Deserialize;
use serde_json::Value;

use super::{APPLICATIONS_MAX, Finding, Severity};
use crate::transfers::{failure, standby_of, standby_trouble, too_slow};

/// The field of a condition with the time at which it got its status.
const CHANGED: &str = "lastTransitionTime";

fn items<'a>(app: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> {
    app["status"][field].as_array().into_iter().flatten()
}

pub(crate) fn name_of(app: &Value) -> Option<AppKey> {
    Some(app.app_view().key()).filter(|key| !key.name.is_empty() && !key.namespace.is_empty())
}

/// The finding for an Application that has started without its data, or waits for it.
pub(crate) fn of_data(app: &Value) -> Option<Finding> {
    let name = name_of(app)?;
    let use_standby = name.command(Action::UseStandby);
    if let Some(started) = ConditionType::StartedWithoutData.of(app) {
        let message = started["message"].as_str()?;
        let remedy = match looks_lost(app) {
            true => format!("{use_standby} restores the data"),
            false => "`krakectl get volumes -A` shows the volumes that are kept".to_owned(),
        };
        let confirm = name.command(Action::Confirm);
        return Some(
            Finding::new(
                format!("{name} has started without its data: {message}"),
                format!("{remedy}; {confirm} accepts the loss"),
            )
            .rated(Severity::Critical)
            .of(&name.to_string())
            .since(&started[CHANGED]),
        );
    }
    let placed = ConditionType::Placed
        .of(app)
        .filter(|placed| placed["reason"] == Reason::WaitsForData)?;
    Some(Finding::new(
        format!("{name} waits for its data: {}", placed["message"].as_str()?),
        match app["status"]["standby"]["capturedAt"].as_str() {
            Some(at) => format!(
                "let that site join again under its name, or start with the data from {at}: {use_standby}"
            ),
            None => "let that site join again under its name, or abandon the data".to_owned(),
        },
    ).rated(Severity::Critical).of(&name.to_string()).since(&placed[CHANGED]))
}

/// The findings for an Application whose standby is not current, or whose data does not move.
pub(crate) fn of_transfers(app: &Value) -> Vec<Finding> {
    let name = name_of(app).unwrap_or_else(|| AppKey::new("NAMESPACE", "NAME"));
    let [cancel, use_standby] = [Action::Cancel, Action::UseStandby].map(|it| name.command(it));
    let captured = standby_of(app).and_then(|one| one.captured_at);
    let changed = |kind: ConditionType| &kind.of(app).unwrap_or(&Value::Null)[CHANGED];
    let current = ConditionType::StandbyCurrent.of(app);
    let has_reason = |reason: Reason| current.is_some_and(|one| one["reason"] == reason);
    // A move leaves recent data until the next standby exists. Later the reason becomes `Aging`.
    let is_bridged =
        has_reason(Reason::FirstCopy) && captured.is_some() && app["status"]["phase"] != "Lost";
    let old = standby_trouble(app)
        .filter(|_| !looks_lost(app) && !is_bridged)
        .map(|why| {
            let finding = Finding::new(
                format!("the standby of {name} is not current: {why}"),
                match captured.map(|at| at.to_seconds_string()).filter(|_| app["status"]["phase"] == "Lost") {
                    Some(at) => format!("wait for its site, or start with the data from {at}: {use_standby}"),
                    None if has_reason(Reason::NoStandby) => "a loss of its site would cost all of its data. Add a site that fits, or open a cordoned or drained one with `krakectl site uncordon SITE`: see docs/databases.md".to_owned(),
                    None if standby_of(app).is_some_and(|one| one.has_crashed && !one.is_unproven) => format!("the standby may be the only intact copy. If the data is damaged, restore it: {use_standby}"),
                    None => "a loss of its site may cost more than standby.maxLoss: see docs/databases.md".to_owned(),
                },
            );
            let ends = items(app, "copies").chain([&app["status"]["standby"]]);
            let sites = ends
                .filter(|end| end["role"] != "deleting")
                .filter_map(|end| end["site"].as_str());
            sites.fold(finding.since(changed(ConditionType::StandbyCurrent)), Finding::at)
        });
    let failed = failure(app).map(|why| {
        let copy_data = name.command(Action::CopyData("SITE"));
        Finding::new(
            format!("{name} has not moved with its data: {why}"),
            format!("fix the cause, then run {copy_data}"),
        )
    });
    let slow = too_slow(app).map(|why| {
        Finding::new(
            format!("the move of {name} waits: {why}"),
            format!("raise migration.maxDowntime, lower its load, or run {cancel}"),
        )
    });
    let unmoved = [failed, slow].map(|one| Some(one?.since(changed(ConditionType::DataMoved))));
    let all = [old].into_iter().chain(unmoved).flatten();
    all.map(|finding| finding.of(&name.to_string())).collect()
}

/// Whether an Application runs nothing and will start nothing: its Jobs have ended or are
/// suspended, or it only keeps the policy of an uninstalled namespace.
pub fn is_at_rest(app: &Value) -> bool {
    let manifests = app.manifests();
    let status = Deserialize::deserialize(&app["status"]).unwrap_or_default();
    app.app_view().is_composed() && manifests.is_empty()
        || ConditionType::Ready
            .of(app)
            .is_some_and(|ready| ready["reason"] == Reason::Completed)
        || Progress::of_all(manifests, &status, false)
            .is_some_and(|one| one.has_ended() || one == Progress::Suspended)
}

/// The finding for a drained Site that still runs some of these Applications.
pub fn of_drained<'a>(site: &Value, apps: impl IntoIterator<Item = &'a Value>) -> Option<Finding> {
    let name = site.view().try_name()?;
    if site["spec"]["draining"] != true {
        return None;
    }
    let stays =
        |app: &&Value| app.app_view().active().any(|copy| copy.site() == name) && !is_at_rest(app);
    let names = apps.into_iter().filter(stays).filter_map(name_of);
    of_staying(name, &Vec::from_iter(names.filter(|key| !key.is_job())))
}

/// The same for the applications that stay there.
pub(crate) fn of_staying(site: &str, apps: &[AppKey]) -> Option<Finding> {
    let why = apps.first()?.command(Action::Why);
    let apps = Vec::from_iter(apps.iter().map(AppKey::to_string));
    let named = apps[..apps.len().min(APPLICATIONS_MAX)].join(", ");
    let more = match apps.len().saturating_sub(APPLICATIONS_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let finding = Finding::new(
        format!(
            "{site} is drained, but these applications stay there, and stop with it: {named}{more}"
        ),
        format!(
            "{why} says why, and `krakectl move` moves an application; `krakectl site uncordon {site}` ends the drain"
        ),
    );
    let named = apps.iter().take(APPLICATIONS_MAX);
    Some(named.fold(finding, |finding, app| finding.of(app)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn app(name: &str, role: &str, condition: &Value) -> Value {
        json!({"metadata": {"namespace": "shop", "name": name},
            "status": {"copies": [{"site": "oslo", "role": role}], "conditions": [condition]}})
    }

    #[test]
    fn a_drained_site_is_named_with_the_applications_that_stay() {
        let ready = |reason: &str| json!({"type": "Ready", "reason": reason});
        let apps = [
            app("db", "active", &ready("Running")),
            app("job", "active", &ready("Completed")),
            app("web", "outgoing", &ready("Moving")),
        ];
        let mut site = json!({"metadata": {"name": "oslo"}, "spec": {}});
        assert_eq!(of_drained(&site, &apps), None);
        site["spec"]["draining"] = json!(true);
        let problem = of_drained(&site, &apps).unwrap().problem;
        assert!(problem.ends_with("stop with it: shop/db"), "{problem}");
        assert_eq!(of_drained(&site, &apps[1..]), None);
    }

    #[test]
    fn young_data_that_bridges_a_move_is_no_finding() {
        for (reason, phase, findings) in [
            ("FirstCopy", "Moving", 0),
            ("FirstCopy", "Running", 0),
            ("FirstCopy", "Lost", 1),
            ("Aging", "Moving", 1),
        ] {
            let condition = json!({"type": "StandbyCurrent", "status": "False", "reason": reason, "message": "why"});
            let mut db = app("db", "active", &condition);
            db["status"]["phase"] = phase.into();
            db["status"]["standby"] = json!({"id": "a", "site": "rome", "maxLossSeconds": 600,
                "bytes": 1, "capturedAt": "2026-01-01T00:00:00Z"});
            assert_eq!(of_transfers(&db).len(), findings, "{db}");
        }
    }

    #[test]
    fn a_standby_without_a_site_names_the_remedy() {
        let condition = json!({"type": "StandbyCurrent", "status": "False", "reason": "NoStandby", "message": "why"});
        let found = format!("{:?}", of_transfers(&app("db", "active", &condition)));
        assert!(found.contains("krakectl site uncordon SITE"), "{found}");
    }

    #[test]
    fn an_application_without_its_data_is_named() {
        for (kind, reason, is_named) in [
            ("StartedWithoutData", "NewVolumes", true),
            ("Placed", "WaitsForData", true),
            ("Placed", "NoSuitableSite", false),
        ] {
            let condition = json!({"type": kind, "reason": reason, "message": "why"});
            assert_eq!(
                of_data(&app("db", "active", &condition)).is_some(),
                is_named
            );
        }
    }
}
