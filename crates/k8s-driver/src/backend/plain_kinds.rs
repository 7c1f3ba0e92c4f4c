//! Checks that the cluster serves the custom kinds of plain objects, and that the node may use
//! them. The node's role has no custom kind until the site's operator adds it.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use krake_driver::{BackendError, Code};
use krake_workload::custom;
use krake_workload::shipped::is_shipped;
use kube::api::PostParams;
use kube::core::ApiResource;
use serde_json::{Value, json};

use super::Inner;
use super::objects::reference;
use crate::cluster::call;

/// What the driver does with the objects of each kind.
const VERBS: [&str; 6] = ["get", "list", "watch", "create", "patch", "delete"];

/// The answers so far, by `apiVersion` and kind.
pub(super) type Usable = BTreeMap<(String, String), Result<(), BackendError>>;

impl Inner {
    /// Refuses a plain object of a custom kind that the driver cannot apply, watch and remove.
    pub(super) async fn check_custom_kind(
        &self,
        manifest: &Value,
        known: &mut Usable,
    ) -> Result<(), BackendError> {
        if custom::group_of(manifest).is_none() || !is_shipped(manifest) {
            return Ok(());
        }
        let object = reference(manifest)?;
        let key = (object.api_version, object.kind);
        if let Some(answer) = known.get(&key) {
            return answer.clone();
        }
        let (resource, _) = self.cluster.resource(&key.0, &key.1).await?;
        let denied = join_all(VERBS.map(|verb| self.is_denied(verb, &resource))).await;
        let ApiResource { group, plural, .. } = &resource;
        let answer = match denied.contains(&true) {
            false => Ok(()),
            true => Err(BackendError {
                lacks_permissions: true,
                ..BackendError::new(
                    Code::Forbidden,
                    format!(
                        "the site's node lacks rights for {plural}.{group}. The site's operator can add this rule to the node's ClusterRole (`kubectl edit clusterrole krake`): {{apiGroups: [{group}], resources: [{plural}], verbs: [{}]}}",
                        VERBS.join(", ")
                    ),
                )
            }),
        };
        known.entry(key).or_insert(answer).clone()
    }

    async fn is_denied(&self, verb: &str, resource: &ApiResource) -> bool {
        let wanted = json!({"verb": verb, "group": resource.group, "resource": resource.plural});
        self.lacks_right(wanted).await
    }

    /// Whether the cluster says that the node lacks a right. Without an answer, its use finds out.
    pub(super) async fn lacks_right(&self, wanted: Value) -> bool {
        let (version, kind) = ("authorization.k8s.io/v1", "SelfSubjectAccessReview");
        let ask = async {
            let (reviews, _) = self.cluster.known(version, kind)?;
            let question = json!({"apiVersion": version, "kind": kind, "metadata": {},
                "spec": {"resourceAttributes": wanted}});
            let question = serde_json::from_value(question).ok()?;
            let (api, params) = (self.api(&reviews, None), PostParams::default());
            call(kind, api.create(&params, &question)).await.ok()
        };
        let answer = ask.await;
        answer.is_some_and(|answer| answer.data["status"]["allowed"] == false)
    }

    /// The kinds that namespaces at this site need, and for which the node lacks rights.
    pub(super) fn kinds_without_rights(&self) -> Vec<String> {
        let known = self.known.lock();
        let plain = known.values().filter_map(|known| known.plain.as_ref());
        let setbacks = plain.flat_map(|plain| plain.setbacks.values());
        let needed = setbacks.filter(|setback| !setback.is_optional);
        let denied = needed.filter(|setback| setback.error.lacks_permissions);
        let found: BTreeSet<_> = denied.map(|setback| &setback.error.message).collect();
        found.into_iter().cloned().collect()
    }
}
