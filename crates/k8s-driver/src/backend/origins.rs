//! The origin of a claim that is in use, and the work that a new copy finds done on its claims.

use krake_driver::{BackendError, Workload};
use krake_model::Timestamp;
use krake_model::keys::{ORIGIN_ANNOTATION, RECEIVED, REUSED_ANNOTATION};
use krake_model::origin::{End, Ends, Origin};
use krake_workload::data::CLAIM;
use krake_workload::digest;
use krake_workload::jobs::ended_on;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ListParams};
use serde_json::json;

use super::Inner;
use super::claims::may_have_claims;
use super::objects::reference;
use super::release::merge;
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef};
use crate::readiness::runs_once;

pub(super) fn origin_of(claim: &DynamicObject) -> Option<Origin> {
    serde_json::from_str(claim.annotations().get(ORIGIN_ANNOTATION)?).ok()
}

/// When a claim was created, unless it may have had data from the start.
pub(super) fn created_empty(claim: &DynamicObject) -> Option<Timestamp> {
    let is_marked = |key: &&str| claim.annotations().contains_key(*key);
    let has_source = |key: &&str| claim.data["spec"][key].is_object();
    let has_data = [RECEIVED, REUSED_ANNOTATION].iter().any(is_marked)
        || ["dataSource", "dataSourceRef"].iter().any(has_source);
    let created = claim.creation_timestamp().filter(|_| !has_data)?;
    Some(Timestamp::from_millis(created.0.as_millisecond()))
}

/// The work that has ended in a copy. The catalog records the ends of plain objects.
pub(super) fn ends_of(ledger: &Ledger) -> Ends {
    let finished = ledger.finished.iter().map(|one| (one, false));
    let all = finished.chain(ledger.failed.iter().map(|one| (one, true)));
    all.filter(|((object, _), _)| !ledger.app.is_plain() && !object.is_unknown())
        .map(|((object, digest), has_failed)| {
            let (title, digest) = (format!("{}/{}", object.kind, object.name), digest.clone());
            (
                title,
                End {
                    digest,
                    has_failed,
                    is_removed: false,
                },
            )
        })
        .collect()
}

impl Inner {
    pub(super) async fn note_origin(
        &self,
        location: &str,
        origin: &Origin,
    ) -> Result<(), BackendError> {
        let (namespace, name) = location.split_once('/').unwrap_or_default();
        let text = json!(origin).to_string();
        let patch = json!({"metadata": {"annotations": {ORIGIN_ANNOTATION: text}}});
        merge(&self.core(CLAIM, Some(namespace)).await?, name, &patch).await
    }

    /// Adds to a ledger the `fresh` objects that have ended on the kept claims which the copy got.
    pub(super) async fn inherit_ends(
        &self,
        workload: &Workload,
        ledger: &mut Ledger,
        fresh: &[&ObjectRef],
        is_new: bool,
    ) -> Result<(), BackendError> {
        if ledger.app.is_plain()
            || !ledger.objects.iter().any(may_have_claims)
            || !fresh
                .iter()
                .any(|one| runs_once(&one.api_version, &one.kind))
        {
            return Ok(());
        }
        let api = self.core(CLAIM, Some(&ledger.namespace)).await?;
        let claims = call("reading the claims", api.list(&ListParams::default())).await?;
        let own = format!("{} ", ledger.uid);
        let reused = claims.iter().filter(|claim| {
            let note = claim.annotations().get(REUSED_ANNOTATION);
            note.is_some_and(|note| note.starts_with(&own))
        });
        let origins = Vec::from_iter(reused.map(|claim| origin_of(claim).unwrap_or_default()));
        for (manifest, has_failed) in ended_on(&origins, &workload.components, is_new) {
            let object = reference(manifest)?;
            if !fresh.contains(&&object) {
                continue;
            }
            if let Some(release) = &mut ledger.release
                && release.hooks.contains(&object)
            {
                release.ended.push(object.clone());
            }
            let ended = match has_failed {
                true => &mut ledger.failed,
                false => &mut ledger.finished,
            };
            ended.push((object, digest(manifest)));
        }
        Ok(())
    }
}
