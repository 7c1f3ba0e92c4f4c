//! `/v1/revisions`: the versions that the manifests and overrides of an application have had.

use axum::Json;
use axum::extract::{RawQuery, State};
use http::StatusCode;
use itertools::Itertools as _;
use krake_kube_api::service::query::freshness;
use krake_model::condition::{ConditionType, EventReason, Reason};
use krake_model::{AppKey, Timestamp, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::records;
use krake_node_objects::access::Caller;
use krake_node_objects::admission::rbac::reading_secrets;
use krake_node_objects::secrets::store::decrypt;
use krake_node_objects::store::history::history_of;
use krake_spec::expose::for_earlier;
use krake_workload::history::{History, Revision, digest_of, overrides_digest};
use krake_workload::secrets;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::ApiState;
use super::json::{Answer, Path, ProblemJson, unread};

/// The number of the revision that was ready last.
fn last_ready(catalog: &Catalog, app: &AppKey, object: &Value, history: &History) -> Option<u64> {
    let record = catalog.read(&records::coordination_key(app));
    let good = record.and_then(|(record, _)| catalog.read(&records::bundle_key(app, &record.good)));
    let ready = history.revisions.iter().rfind(|one| {
        let last = &object["status"]["lastReady"];
        last["revision"] == one.digest
            && (last["overrides"].as_str()).is_none_or(|it| it == overrides_digest(&one.overrides))
            && (good.as_ref()).is_none_or(|(good, _)| good.overrides == one.overrides)
    });
    ready.map(|one| one.number)
}

/// The times of an application's events that tell whether it worked, oldest first. `true` stands
/// for a failure.
fn verdicts(catalog: &Catalog, app: &AppKey) -> Vec<(Timestamp, bool)> {
    use EventReason::{Degraded, Failed, Ready, Refused, RolledBack, RolledOut};
    let events = catalog.list(catalog.group_of(app), &records::prefix_of("events", app));
    let verdicts = events.iter().filter_map(|(key, entry)| {
        let event: Value = catalog::parse(key, entry)?;
        let has_failed = match EventReason::deserialize(&event["reason"]).ok()? {
            Ready | RolledOut => false,
            Degraded | Failed | Refused | RolledBack => true,
            _ => return None,
        };
        let time = Timestamp::deserialize(&event["lastTimestamp"]).ok()?;
        Some((entry.modified, (time, has_failed)))
    });
    let verdicts = verdicts.sorted_by_key(|(order, _)| *order);
    verdicts.map(|(_, verdict)| verdict).collect()
}

/// The numbers of the earlier revisions whose last verdict is a failure. The history has no
/// verdicts, so a revision loses its mark with its events.
fn failed(revisions: &[Revision], verdicts: &[(Timestamp, bool)]) -> Vec<u64> {
    // Events have whole seconds.
    let second = |time: Timestamp| time.as_millis() / 1000;
    let written = |revision: &Revision| {
        let time = Timestamp::deserialize(json!(revision.origin.created_at));
        time.ok().map(second)
    };
    // Across a gap in the numbers, an event may belong to the missing revision.
    let pairs = revisions.iter().tuple_windows();
    let pairs = pairs.filter(|(revision, next)| revision.number + 1 == next.number);
    let failed = pairs.filter_map(|(revision, next)| {
        let life = written(revision)?..written(next)?;
        let (_, has_failed) = (verdicts.iter()).rfind(|(time, _)| life.contains(&second(*time)))?;
        has_failed.then_some(revision.number)
    });
    failed.collect()
}

/// Each revision has the `expose` that the application needs if it goes back to that revision.
pub(super) async fn list(
    State(shared): State<ApiState>,
    Path((namespace, name)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Answer {
    let (catalog, app) = (
        &shared.parts.federation.catalog,
        AppKey::new(namespace, name),
    );
    let group = catalog.group_of(&app);
    shared
        .parts
        .store
        .read(&[group], freshness(query.as_deref())?)
        .await
        .map_err(unread)?;
    let caller = Caller::current();
    let holding = caller.as_ref().and_then(|caller| caller.holding());
    let found = match holding {
        None => (catalog.read(&records::app_key(&app)))
            .map(|(object, _)| (history_of(catalog, &app, &object), object)),
        // `rollout undo` would make a user write one of them.
        Some(holding) => holding.view(catalog, &app, |view| {
            let object = view.application()?;
            let history = history_of(catalog, &app, &object);
            Some((
                view.whole.believe_history(history, object.manifests()),
                object,
            ))
        }),
    };
    let Some((mut history, object)) = found else {
        let detail = format!("there is no application {app}");
        return Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::not-found",
            detail,
        ));
    };
    let hides = (caller.iter()).any(|caller| !caller.may(&reading_secrets(&app.namespace)));
    let (keys, spec) = (
        holding.and_then(|one| one.held().keys.clone()),
        spec_of(&object).0,
    );
    let is_newest =
        |one: &&mut Revision| holding.is_none() || one.digest == digest_of(&spec.source.manifests);
    if let Some(newest) = history.revisions.last_mut().filter(is_newest) {
        newest.overrides.clone_from(&spec.overrides);
    }
    let ready = last_ready(catalog, &app, &object, &history);
    let mut failed = failed(&history.revisions, &verdicts(catalog, &app));
    let synced = ConditionType::Synced.of(&object);
    if synced.is_some_and(|synced| synced["reason"] == Reason::RolledBack) {
        failed.extend(history.revisions.last().map(|newest| newest.number));
    }
    failed.retain(|number| ready != Some(*number));
    let mut wholes = Vec::from_iter(history.revisions.iter().map(|revision| {
        let manifests = history.manifests(revision, &spec.source.manifests);
        json!({"kind": "Application", "metadata": {"namespace": app.namespace, "name": app.name},
            "spec": {"source": {"manifests": manifests}, "overrides": revision.overrides}})
    }));
    if !hides {
        // The list is useful without the values, and admission refuses an undo with encrypted ones.
        decrypt(&shared.parts.federation, &mut wholes).await;
    }
    let revisions = history
        .revisions
        .iter()
        .zip(wholes)
        .map(|(revision, mut whole)| {
            let expose = for_earlier(&spec, whole.manifests(), &revision.expose);
            if let Some(keys) = &keys {
                whole = keys.opened(whole);
            }
            let hidden = hides.then(|| secrets::hide(&whole)).flatten();
            let mut shown = json!(revision);
            shown["hidden"] = hidden.is_some().into();
            shown["lastReady"] = (ready == Some(revision.number)).into();
            shown["failed"] = failed.contains(&revision.number).into();
            let mut whole = hidden.unwrap_or(whole);
            shown["manifests"] = whole["spec"]["source"]["manifests"].take();
            shown["overrides"] = whole["spec"]["overrides"].take();
            shown["expose"] = json!(expose);
            shown
        });
    Ok(Json(json!({"revisions": revisions.collect::<Vec<_>>()})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_has_failed_if_that_is_the_last_verdict_before_the_next_one() {
        let at = |second: i64| Timestamp::from_millis(second * 1000);
        let revisions = [(1, 0), (2, 10), (3, 20), (5, 40)].map(|(number, second)| {
            let revision =
                json!({"number": number, "digest": "", "manifests": [], "createdAt": at(second)});
            serde_json::from_value::<Revision>(revision).unwrap()
        });
        let verdicts = [(2, true), (5, false), (15, true), (20, false), (35, true)];
        let verdicts = verdicts.map(|(second, has_failed)| (at(second), has_failed));
        assert_eq!(failed(&revisions, &verdicts), [2]);
    }
}
