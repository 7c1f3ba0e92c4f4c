//! Finds the claims of an application: those among its manifests, those of its StatefulSets, and
//! those that operators have created for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Claim, Workload};
use krake_model::keys::{DATA_ANNOTATION, KEPT_LABEL, REUSED_ANNOTATION, TRANSFER};
use krake_model::{AppKey, AppUid};
use krake_workload::data::{CLAIM, HELM_POLICY, is_numbered, mounted_by, templates_of};
use krake_workload::jobs::JobKind;
use krake_workload::{is_custom, title};
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::{Value, json};

use super::Inner;
use super::instances::labelled;
use super::objects::reference;
use super::origins::{created_empty, origin_of};
use crate::cluster::{call, call_unless};
use crate::ledger::{Ledger, ObjectRef};

pub(super) const STATEFUL_SET: &str = "StatefulSet";
/// How long observations share the lists of a namespace whose bound claims stay the same.
const LISTS_AGE: Duration = Duration::from_secs(2);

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

/// The claims of a namespace that are neither kept nor incomplete, and the pods that mount claims.
#[derive(Default)]
struct Lists {
    claims: Vec<DynamicObject>,
    pods: Vec<DynamicObject>,
}

/// Lists that observations share, because one claim makes the node observe many applications.
pub(super) struct Listed {
    /// The namespace, and its bound claims as the watch showed them.
    of: (String, BTreeMap<String, String>),
    at: Instant,
    lists: Arc<Lists>,
}

fn has_custom(ledger: &Ledger) -> bool {
    ledger
        .objects
        .iter()
        .any(|object| is_custom(&object.api_version))
}

/// How a claim belongs to a JobSet of an application. One that outlasts its JobSet has no owner.
fn of_job_set(ledger: &Ledger, claim: &DynamicObject) -> Option<Relation> {
    let name = claim.labels().get("jobset.sigs.k8s.io/jobset-name")?;
    let is_it = |one: &ObjectRef| {
        JobKind::named(&one.api_version, &one.kind) == Some(JobKind::JobSet) && one.name == *name
    };
    let outlasts = claim.owner_references().is_empty();
    let relation = Relation::Created(JobKind::JobSet.title(name), outlasts);
    let is_created = claim.name_any().ends_with(&format!("-{name}"));
    (is_created && ledger.objects.iter().any(is_it)).then_some(relation)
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
        if !ledger.objects.iter().any(may_have_claims) {
            return Ok(Vec::new());
        }
        let lists = self.lists(&ledger.namespace, has_custom(ledger)).await?;
        let related = self.related_claims(ledger, &lists).await?.into_iter();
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
                created: created_empty(claim),
                origin: origin_of(claim),
            })
        });
        Ok(own.collect())
    }

    /// The claims that these applications have created, also those that are being deleted.
    pub(super) async fn created_claims<'a>(
        &self,
        ledgers: &'a [Ledger],
    ) -> Result<Vec<(&'a AppKey, DynamicObject)>, BackendError> {
        let mut places = BTreeMap::<&str, Vec<&Ledger>>::new();
        for ledger in ledgers {
            if ledger.objects.iter().any(may_have_claims) {
                places.entry(&ledger.namespace).or_default().push(ledger);
            }
        }
        let mut created = Vec::new();
        for (place, ledgers) in places {
            let with_pods = ledgers.iter().copied().any(has_custom);
            let lists = self.lists_with_deleted(place, with_pods).await?;
            for ledger in ledgers {
                let related = self.related_claims(ledger, &lists).await?.into_iter();
                let own = related.filter(|(_, how)| matches!(how, Relation::Created(..)));
                created.extend(own.map(|(claim, _)| (&ledger.app, claim.clone())));
            }
        }
        Ok(created)
    }

    /// The bound claims of an application with custom objects. No watch shows to which application
    /// they belong.
    pub(super) async fn data_of_operators(
        &self,
        uid: AppUid,
    ) -> Result<BTreeSet<String>, BackendError> {
        let ledger = self
            .known
            .lock()
            .get(&uid)
            .and_then(|known| has_custom(&known.ledger).then(|| known.ledger.clone()));
        let Some(ledger) = ledger else {
            return Ok(BTreeSet::new());
        };
        let capacity = self.capacity.get().filter(|all| all.knows_claims());
        let bound: Option<BTreeMap<String, String>> =
            capacity.map(|all| all.volumes(&ledger.namespace).into_iter().collect());
        if bound.as_ref().is_some_and(BTreeMap::is_empty) {
            return Ok(BTreeSet::new());
        }
        let of = (ledger.namespace.clone(), bound.unwrap_or_default());
        let mut listed = self.listed.lock().await;
        let lists = match listed
            .as_ref()
            .filter(|last| last.of == of && last.at.elapsed() < LISTS_AGE)
        {
            Some(last) => Arc::clone(&last.lists),
            None => {
                let lists = Arc::new(self.lists(&ledger.namespace, true).await?);
                Arc::clone(
                    &listed
                        .insert(Listed {
                            of,
                            at: Instant::now(),
                            lists,
                        })
                        .lists,
                )
            }
        };
        drop(listed);
        let related = self.related_claims(&ledger, &lists).await?.into_iter();
        let bound = related.filter(|(claim, _)| claim.data["status"]["phase"] == "Bound");
        Ok(bound.map(|(claim, _)| claim.name_any()).collect())
    }

    pub(super) async fn has_claims(
        &self,
        app: &AppKey,
        names: &[String],
    ) -> Result<bool, BackendError> {
        let place = self.find_place(&app.namespace).await?;
        let api = self.core(CLAIM, Some(&place)).await?;
        for name in names {
            let found = call_unless(404, "looking for a claim", api.get(name)).await?;
            // The data of an application that has moved is not the newest.
            if found.is_none_or(|claim| {
                claim
                    .labels()
                    .get(KEPT_LABEL)
                    .is_some_and(|reason| reason == "Moved")
                    || claim.labels().contains_key(TRANSFER)
            }) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The claims that Kubernetes has created for StatefulSets that the workload has, and the
    /// cluster does not. Those that a user has prepared lack the labels of the selector.
    pub(super) async fn left_claims(
        &self,
        workload: &Workload,
    ) -> Result<Vec<Claim>, BackendError> {
        self.find_place_of(workload).await?;
        let (namespace, mut left) = (self.place_of(workload), Vec::new());
        for set in workload
            .components
            .iter()
            .filter(|one| templates_of(one).next().is_some())
        {
            let object = reference(set)?;
            let (resource, _) = self
                .cluster
                .resource(&object.api_version, &object.kind)
                .await?;
            let api = self.api(&resource, Some(&namespace));
            if call_unless(404, &object.to_string(), api.get(&object.name))
                .await?
                .is_some()
            {
                continue;
            }
            let selector = set["spec"]["selector"]["matchLabels"].as_object();
            for claim in self.lists(&namespace, false).await?.claims {
                let name = claim.name_any();
                let has = |(key, value): (&String, &Value)| {
                    claim.labels().get(key).is_some_and(|own| value == own)
                };
                if templates_of(set).any(|template| is_numbered(&name, &template))
                    && selector.into_iter().flatten().all(has)
                {
                    let (location, source) = (format!("{namespace}/{name}"), title(set));
                    left.push(Claim {
                        name,
                        location,
                        source,
                        outlasts: true,
                        created: None,
                        origin: origin_of(&claim),
                    });
                }
            }
        }
        Ok(left)
    }

    async fn lists(&self, namespace: &str, with_pods: bool) -> Result<Lists, BackendError> {
        let mut lists = self.lists_with_deleted(namespace, with_pods).await?;
        lists
            .claims
            .retain(|claim| claim.metadata.deletion_timestamp.is_none());
        Ok(lists)
    }

    async fn lists_with_deleted(
        &self,
        namespace: &str,
        with_pods: bool,
    ) -> Result<Lists, BackendError> {
        let api = self.core(CLAIM, Some(namespace)).await?;
        let params = ListParams::default().labels(&format!("!{KEPT_LABEL},!{TRANSFER}"));
        let claims = call("reading the claims", api.list(&params)).await?.items;
        let mut lists = Lists {
            claims,
            ..Lists::default()
        };
        if with_pods && !lists.claims.is_empty() {
            let api = self.core("Pod", Some(namespace)).await?;
            lists.pods = call("listing pods", api.list(&ListParams::default().match_any()))
                .await?
                .items;
            lists
                .pods
                .retain(|pod| mounted_by(&pod.data["spec"]).next().is_some());
        }
        Ok(lists)
    }

    async fn related_claims<'a>(
        &self,
        ledger: &Ledger,
        lists: &'a Lists,
    ) -> Result<Vec<(&'a DynamicObject, Relation)>, BackendError> {
        if lists.claims.is_empty() {
            return Ok(Vec::new());
        }
        let (templates, mounts) = (
            self.templates(ledger).await?,
            self.mounts(ledger, &lists.pods).await?,
        );
        let has_custom = has_custom(ledger);
        let mut related = Vec::new();
        for claim in &lists.claims {
            // The object that will use it may not exist yet.
            let reused = claim.annotations().get(REUSED_ANNOTATION);
            let reused = reused.and_then(|note| note.strip_prefix(&format!("{} ", ledger.uid)));
            let reused = reused.map(|source| Relation::Created(source.to_owned(), true));
            let name = claim.name_any();
            let is_listed = ledger
                .objects
                .iter()
                .any(|object| object.kind == CLAIM && object.name == name);
            let template = templates
                .iter()
                .find(|(template, _)| is_numbered(&name, template));
            let relation = if is_listed && labelled(&claim.metadata) == Some(ledger.uid) {
                let machine = claim.annotations().get(DATA_ANNOTATION).cloned();
                Some(Relation::Created(
                    machine.unwrap_or_else(|| format!("{CLAIM}/{name}")),
                    false,
                ))
            } else if let Some((_, relation)) = template {
                Some(relation.clone())
            } else if let Some(relation) = of_job_set(ledger, claim) {
                Some(relation)
            } else if !has_custom
                || claim
                    .owner_references()
                    .iter()
                    .any(|owner| owner.kind == "Pod")
            {
                // The volume of a pod ends with it.
                reused
            } else {
                let root = self
                    .root_of(&claim.metadata)
                    .await?
                    .filter(|(uid, _)| *uid == ledger.uid);
                root.map(|(_, source)| Relation::Created(source, false))
                    .or(reused)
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
    async fn mounts(
        &self,
        ledger: &Ledger,
        pods: &[DynamicObject],
    ) -> Result<BTreeMap<String, Relation>, BackendError> {
        let mut mounts = BTreeMap::new();
        for pod in pods {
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
            for claim in mounted_by(&pod.data["spec"]) {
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
