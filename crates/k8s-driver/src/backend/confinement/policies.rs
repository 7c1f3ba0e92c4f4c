//! Writes the site's NetworkPolicies, and narrows those of applications.

use std::sync::Arc;

use futures::StreamExt as _;
use krake_driver::{BackendError, Code};
use krake_model::Viewed as _;
use krake_model::keys::{APP_ANNOTATION, UID_LABEL};
use krake_workload::{list, title};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::watcher::{Config, Event};
use serde_json::{Value, json};

use super::if_shown;
use crate::backend::fingerprint::fingerprint;
use crate::backend::{Inner, MANAGER};
use crate::cluster::{call_unless, write};
use crate::egress::{self, Allowance};
use crate::ledger::ObjectRef;
use crate::movers::policies::POLICY;
use crate::movers::transfer_of;

/// Whether Krake has written a policy, for an application or for a mover.
fn is_applied(policy: &Value) -> bool {
    policy.view().has(APP_ANNOTATION) || transfer_of(policy).is_some()
}

fn narrow(allowance: &Allowance, policy: &mut Value) -> Result<(), BackendError> {
    let narrowed = allowance.narrow(policy);
    narrowed.map_err(|why| {
        BackendError::new(
            Code::Invalid,
            format!("{}: spec.egress: {why}", title(policy)),
        )
    })
}

impl Inner {
    /// Narrows a manifest if it is a NetworkPolicy for the closed namespace `of`.
    pub(in crate::backend) async fn narrow(
        &self,
        (of, place): (&str, &str),
        manifest: &mut Value,
    ) -> Result<(), BackendError> {
        if manifest["apiVersion"] == POLICY.0
            && manifest["kind"] == POLICY.1
            && let Some(allowance) = self.allowance(of, place).await?
        {
            narrow(&allowance, manifest)?;
        }
        Ok(())
    }

    /// Has each namespace looked at again whose policies change.
    pub(super) async fn watch_policies(self: &Arc<Self>) -> Result<(), BackendError> {
        let (api, inner) = (self.api_of(POLICY, None).await?, Arc::downgrade(self));
        self.confinement.watching.call_once(|| {
            tokio::spawn(async move {
                let mut events = crate::watching::watch(api, Config::default());
                while let Some((event, inner)) = events.next().await.zip(inner.upgrade()) {
                    match event {
                        Ok(Event::Apply(policy) | Event::Delete(policy)) => {
                            inner
                                .confinement
                                .doubt(policy.metadata.namespace.as_deref());
                        }
                        Ok(Event::InitDone) => inner.confinement.doubt(None),
                        _ => {}
                    }
                }
            });
        });
        Ok(())
    }

    /// Whether a policy belongs to an application of another site that shares the namespace.
    fn is_of_other_site(&self, policy: &Value) -> bool {
        let uid = policy
            .view()
            .label(UID_LABEL)
            .and_then(|uid| uid.parse().ok());
        uid.is_some_and(|uid| !self.known.lock().contains_key(&uid))
    }

    /// Closes a namespace to an allowance, or opens it. Returns what is left to its operator.
    pub(super) async fn write_policies(
        &self,
        place: &str,
        allowance: Option<&Allowance>,
    ) -> Result<Option<String>, BackendError> {
        let present = self
            .values(POLICY, Some(place), &ListParams::default())
            .await;
        let present = if allowance.is_some() {
            present?
        } else {
            if_shown(present)?
        };
        if present.is_empty() && allowance.is_none() {
            return Ok(None);
        }
        let (api, params) = (
            self.api_of(POLICY, Some(place)).await?,
            PatchParams::apply(MANAGER).force(),
        );
        let apply = async |policy: &Value| {
            let (what, patch) = (title(policy), Patch::Apply(policy));
            write(&what, api.patch(policy.view().name(), &params, &patch)).await
        };
        let (wanted, is_complete) = allowance.map_or((Vec::new(), true), |it| {
            it.policies(&self.config.site, &present)
        });
        for policy in &wanted {
            let is_same = |it: &Value| {
                it.view().name() == policy.view().name()
                    && it["spec"] == policy["spec"]
                    && egress::is_of_site(it)
            };
            if !present.iter().any(is_same) {
                let mut policy = policy.clone();
                for (key, own) in self.marks() {
                    policy["metadata"]["labels"][key] = own.into();
                }
                apply(&policy).await?;
            }
        }
        let mut problem = (!is_complete).then(|| {
            "its NetworkPolicies select pods in too many ways, so some pods without a policy for egress reach nothing; ask its user for fewer, or for the same label keys in all".to_owned()
        });
        // The policy that isolates all pods has the shortest name, so it is the first to go.
        for found in &present {
            let (name, metadata) = (found.view().name(), &found["metadata"]);
            if egress::is_of_site(found) {
                let is_own = self.is_own(
                    serde_json::from_value(metadata["labels"].clone())
                        .ok()
                        .as_ref(),
                );
                if is_own && wanted.iter().all(|policy| policy.view().name() != name) {
                    call_unless(404, name, api.delete(name, &DeleteParams::background())).await?;
                }
            } else if is_applied(found) && !self.is_of_other_site(found) {
                let kept = ["name", "labels", "annotations", "resourceVersion"];
                let kept = kept
                    .into_iter()
                    .filter_map(|key| Some((key, metadata.get(key)?.clone())));
                let mut next = json!({"apiVersion": POLICY.0, "kind": POLICY.1,
                    "metadata": Value::from_iter(kept), "spec": found["spec"]});
                egress::widen(&mut next);
                allowance.map_or(Ok(()), |allowance| narrow(allowance, &mut next))?;
                if next["spec"] != found["spec"]
                    || next["metadata"]["annotations"] != metadata["annotations"]
                {
                    self.note_rewritten(&next, &json!(apply(&next).await?));
                }
            } else if allowance.is_some()
                && !list(metadata, "ownerReferences").is_empty()
                && !list(&found["spec"], "egress").is_empty()
            {
                problem = Some(format!(
                    "a controller has created the NetworkPolicy `{name}`, whose rules for egress the site cannot narrow; check them, or refuse the controller's kinds with `denied_kinds`"
                ));
            }
        }
        Ok(problem)
    }

    /// Keeps the driver's own change of an object from counting as drift.
    fn note_rewritten(&self, manifest: &Value, written: &Value) {
        let uid = written
            .view()
            .label(UID_LABEL)
            .and_then(|uid| uid.parse().ok());
        if let Some((uid, object)) = uid.zip(ObjectRef::of(manifest))
            && let Some(known) = self.known.lock().get_mut(&uid)
            && let Some(applied) = known.applied.get_mut(&object)
        {
            *applied = fingerprint(written);
        }
    }
}
