//! Finds the claims of an application: those among its manifests, those of its StatefulSets, and
//! those that operators have created for it.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::{BackendError, Claim};
use krake_model::{AppKey, AppUid};
use krake_workload::data::{CLAIM, HELM_POLICY, is_numbered, mounted_by, templates_of};
use krake_workload::is_custom;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::json;

use super::Inner;
use super::pods::labelled;
use super::volumes::{KEPT_LABEL, REUSED_ANNOTATION};
use crate::cluster::{call, call_unless};
use crate::ledger::{Ledger, ObjectRef};

pub(super) const STATEFUL_SET: &str = "StatefulSet";

/// Whether an object is a claim, or may create some.
pub(super) fn may_have_claims(object: &ObjectRef) -> bool {
    [CLAIM, STATEFUL_SET].contains(&object.kind.as_str()) || is_custom(&object.api_version)
}

/// How a claim belongs to an application.
#[derive(Clone)]
enum Relation {
    /// This object of the application, as `Kind/name`, is the claim or has created it. The flag
    /// says whether the claim outlasts that object.
    Created(String, bool),
    /// A pod of the application mounts it, but something else has created it.
    Mounted,
}

impl Inner {
    /// The API of a kind of the core group.
    pub(super) async fn core(
        &self,
        kind: &str,
        namespace: Option<&str>,
    ) -> Result<Api<DynamicObject>, BackendError> {
        let (resource, _) = self.cluster.resource("v1", kind).await?;
        Ok(self.api(&resource, namespace))
    }

    /// The claims that an application has created, as they are now.
    pub(super) async fn own_claims(&self, ledger: &Ledger) -> Result<Vec<Claim>, BackendError> {
        let related = self.related_claims(ledger).await?.into_iter();
        let own = related.filter_map(|(claim, relation)| {
            let Relation::Created(source, outlasts) = relation else {
                return None;
            };
            let is_kept_by_helm = claim
                .annotations()
                .get(HELM_POLICY)
                .is_some_and(|policy| policy == "keep");
            let name = claim.name_any();
            let location = format!("{}/{name}", ledger.namespace);
            Some(Claim {
                name,
                location,
                source,
                outlasts: outlasts || is_kept_by_helm,
            })
        });
        Ok(own.collect())
    }

    /// The bound claims of an application with custom objects. No watch shows to which application
    /// they belong.
    pub(super) async fn data_of_operators(
        &self,
        uid: AppUid,
    ) -> Result<BTreeSet<String>, BackendError> {
        let ledger = self.known.lock().get(&uid).and_then(|known| {
            let mut objects = known.ledger.objects.iter();
            objects
                .any(|object| is_custom(&object.api_version))
                .then(|| known.ledger.clone())
        });
        let has_none = |ledger: &Ledger| {
            let capacity = self.capacity.get();
            capacity
                .is_some_and(|all| all.knows_claims() && all.volumes(&ledger.namespace).is_empty())
        };
        let Some(ledger) = ledger.filter(|ledger| !has_none(ledger)) else {
            return Ok(BTreeSet::new());
        };
        let related = self.related_claims(&ledger).await?.into_iter();
        let bound = related.filter(|(claim, _)| claim.data["status"]["phase"] == "Bound");
        Ok(bound.map(|(claim, _)| claim.name_any()).collect())
    }

    pub(super) async fn has_claims(
        &self,
        app: &AppKey,
        names: &[String],
    ) -> Result<bool, BackendError> {
        let api = self.core(CLAIM, Some(&self.namespace_for(app))).await?;
        for name in names {
            let found = call_unless(404, "looking for a claim", api.get(name)).await?;
            // The data of an application that has moved is not the newest.
            if found.is_none_or(|claim| {
                claim
                    .labels()
                    .get(KEPT_LABEL)
                    .is_some_and(|reason| reason == "Moved")
            }) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn related_claims(
        &self,
        ledger: &Ledger,
    ) -> Result<Vec<(DynamicObject, Relation)>, BackendError> {
        if !ledger.objects.iter().any(may_have_claims) {
            return Ok(Vec::new());
        }
        let api = self.core(CLAIM, Some(&ledger.namespace)).await?;
        let params = ListParams::default().labels(&format!("!{KEPT_LABEL}"));
        let mut claims = call("reading the claims", api.list(&params)).await?.items;
        claims.retain(|claim| claim.metadata.deletion_timestamp.is_none());
        if claims.is_empty() {
            return Ok(Vec::new());
        }
        let (templates, mounts) = (self.templates(ledger).await?, self.mounts(ledger).await?);
        let has_custom = ledger
            .objects
            .iter()
            .any(|object| is_custom(&object.api_version));
        let mut related = Vec::new();
        for claim in claims {
            let name = claim.name_any();
            let is_listed = ledger
                .objects
                .iter()
                .any(|object| object.kind == CLAIM && object.name == name);
            let template = templates
                .iter()
                .find(|(template, _)| is_numbered(&name, template));
            let relation = if is_listed && labelled(&claim.metadata) == Some(ledger.uid) {
                Some(Relation::Created(format!("{CLAIM}/{name}"), false))
            } else if let Some((_, relation)) = template {
                Some(relation.clone())
            } else if !has_custom
                || claim
                    .owner_references()
                    .iter()
                    .any(|owner| owner.kind == "Pod")
            {
                // The volume of a pod ends with it.
                None
            } else {
                let root = self
                    .root_of(&claim.metadata)
                    .await?
                    .filter(|(uid, _)| *uid == ledger.uid);
                let reused = claim.annotations().get(REUSED_ANNOTATION);
                let reused = reused.and_then(|note| note.strip_prefix(&format!("{} ", ledger.uid)));
                root.map(|(_, source)| Relation::Created(source, false))
                    .or_else(|| Some(Relation::Created(reused?.to_owned(), true)))
                    .or_else(|| mounts.get(&name).cloned())
            };
            related.extend(relation.map(|relation| (claim, relation)));
        }
        Ok(related)
    }

    /// The names of the claims of an application's StatefulSets, without the number of the pod.
    async fn templates(&self, ledger: &Ledger) -> Result<Vec<(String, Relation)>, BackendError> {
        let mut templates = Vec::new();
        for object in ledger
            .objects
            .iter()
            .filter(|object| object.kind == STATEFUL_SET)
        {
            let (resource, _) = self
                .cluster
                .resource(&object.api_version, &object.kind)
                .await?;
            let api = self.api(&resource, Some(&ledger.namespace));
            let set = call_unless(404, &object.to_string(), api.get(&object.name)).await?;
            let set = json!(set.filter(|set| labelled(&set.metadata) == Some(ledger.uid)));
            let outlasts =
                set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] != "Delete";
            let relation = Relation::Created(format!("{STATEFUL_SET}/{}", object.name), outlasts);
            templates.extend(templates_of(&set).map(|template| (template, relation.clone())));
        }
        Ok(templates)
    }

    /// The claims that the pods of an application's custom objects mount.
    async fn mounts(&self, ledger: &Ledger) -> Result<BTreeMap<String, Relation>, BackendError> {
        let mut mounts = BTreeMap::new();
        if !ledger
            .objects
            .iter()
            .any(|object| is_custom(&object.api_version))
        {
            return Ok(mounts);
        }
        let api = self.core("Pod", Some(&ledger.namespace)).await?;
        for pod in call("listing pods", api.list(&ListParams::default().match_any())).await? {
            let claims: Vec<&str> = mounted_by(&pod.data["spec"]).collect();
            if claims.is_empty() {
                continue;
            }
            let Some((_, source)) = self
                .root_of(&pod.metadata)
                .await?
                .filter(|(uid, _)| *uid == ledger.uid)
            else {
                continue;
            };
            let is_of_set = pod
                .owner_references()
                .iter()
                .any(|owner| owner.kind == STATEFUL_SET);
            for claim in claims {
                let is_created = is_of_set && claim.ends_with(&format!("-{}", pod.name_any()));
                let relation = if is_created {
                    Relation::Created(source.clone(), true)
                } else {
                    Relation::Mounted
                };
                mounts.insert(claim.to_owned(), relation);
            }
        }
        Ok(mounts)
    }
}
