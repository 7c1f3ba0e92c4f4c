//! Creates the site's namespaces for applications, and removes them when they are empty.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use krake_model::keys::{CLOSING_LABEL, LEDGER_LABEL, NAMESPACE_LABEL, SEAL_LABEL, UID_LABEL};
use krake_model::{AppKey, Viewed as _};
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use serde_json::json;
use tracing::{debug, info, warn};

use super::adoption::adopted;
use super::places::MANAGED_BY;
use super::projects::{created_for, is_of_template};
use super::{Inner, MANAGER};
use crate::cluster::{call, call_unless};
use crate::ledger::POD_SECURITY_LABEL;

/// How long a namespace must have been without an application before the driver removes it. Removal
/// takes Kubernetes seconds, and a new application would have to wait for it.
const NAMESPACE_GRACE: Duration = Duration::from_secs(10);
/// Kinds that keep no namespace from being removed. Pods and controllers leave them behind.
const LEFT_BEHIND: [&str; 3] = ["Endpoints", "EndpointSlice", "Lease"];
/// The service accounts that Kubernetes and OpenShift create in every namespace.
const ACCOUNTS: [&str; 3] = ["default", "builder", "deployer"];
/// Objects that clusters create in every namespace (Kubernetes, OpenShift, Istio), by the beginning
/// of their names.
const OF_CLUSTER: [&str; 10] = [
    "kube-root-ca.crt",
    "openshift-service-ca.crt",
    "istio-ca-root-cert",
    "system:",
    "default-token-",
    "default-dockercfg-",
    "builder-token-",
    "builder-dockercfg-",
    "deployer-token-",
    "deployer-dockercfg-",
];
/// How long the driver waits for the service account of a new namespace. Kubernetes mostly takes a
/// fraction of a second.
const ACCOUNT_TIME: Duration = Duration::from_secs(3);
/// How long the driver waits before it looks for that account again.
const ACCOUNT_PAUSE: Duration = Duration::from_millis(50);
/// How long the driver waits before it looks again at a namespace that is kept for its content.
const KEPT_PAUSE: Duration = Duration::from_secs(300);

/// What keeps a namespace from being removed, as Kubernetes says in its conditions.
fn why_it_stays(namespace: &DynamicObject) -> String {
    let conditions = namespace.data.view().conditions().iter();
    let reasons = conditions.filter(|condition| condition["status"] == "True");
    let reasons = reasons.filter_map(|condition| condition["message"].as_str());
    reasons.map(|reason| format!("; {reason}")).collect()
}

/// The refusal of a namespace that exists for another purpose than the federation's namespace `of`.
pub(super) fn foreign(name: &str, of: &str) -> BackendError {
    BackendError::new(
        Code::Forbidden,
        format!(
            "namespace `{name}` exists, but Krake did not create it for `{of}`; the site's operator can set another `namespace_template` under `[[backends]]`"
        ),
    )
}

impl Inner {
    pub(super) async fn ensure_namespace(
        &self,
        name: &str,
        app: &AppKey,
    ) -> Result<(), BackendError> {
        if self.namespaces.lock().contains(name) {
            return self.settle_place(name).await;
        }
        let what = format!("namespace `{name}`");
        let mut found = self.read_namespace(name).await?;
        let is_new = found.is_none();
        if is_new && let Err(error) = self.label_namespace(name, &app.namespace, None, true).await {
            let requested = match self.projects_after(error) {
                Ok(_) => self.request_project(name, &app.namespace).await,
                Err(error) => Err(error),
            };
            found = Some(requested.map_err(|error| self.fall_back(name, &app.namespace, error))?);
        }
        match &found {
            Some(found) if found.metadata.deletion_timestamp.is_some() => {
                return Err(BackendError::new(
                    Code::Busy,
                    format!("{what} is still being removed{}", why_it_stays(found)),
                ));
            }
            Some(found) => {
                if created_for(found) != Some(&app.namespace) {
                    return Err(foreign(name, &app.namespace));
                }
                let is = found.labels().get(POD_SECURITY_LABEL);
                if adopted(found).is_none()
                    && is.is_none_or(|is| is != self.config.pod_security.name())
                {
                    match self
                        .label_namespace(name, &app.namespace, Some(found), false)
                        .await
                    {
                        // Applications there keep running as before.
                        Err(error) if error.code == Code::Forbidden => {
                            warn!(name, %error, "`pod_security` could not be applied to a namespace");
                        }
                        set => set?,
                    }
                }
            }
            None => {}
        }
        self.confinement
            .note_place(name, &app.namespace, found.as_ref());
        self.settle_place(name).await?;
        if is_new {
            self.wait_for_account(name).await;
        }
        let is_first_use = self.used.lock().insert(name.to_owned());
        if is_first_use && !is_new {
            self.meter_pods_of(name).await;
        }
        self.namespaces.lock().insert(name.to_owned());
        Ok(())
    }

    /// Creates the place of the federation's namespace `of`, or gives it the site's labels. Unless
    /// `is_forced`, another Pod Security level stays that the site's operator has set.
    pub(super) async fn label_namespace(
        &self,
        name: &str,
        of: &str,
        found: Option<&DynamicObject>,
        is_forced: bool,
    ) -> Result<(), BackendError> {
        let mut object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {
            "name": name,
            "labels": {NAMESPACE_LABEL: of, POD_SECURITY_LABEL: self.config.pod_security.name(),
                MANAGED_BY.0: MANAGED_BY.1}}});
        // Sites that share a cluster tell their namespaces apart by these labels. The first stays.
        for (key, own) in self.marks() {
            let first = found.and_then(|found| found.labels().get(key));
            object["metadata"]["labels"][key] = first.unwrap_or(&own).as_str().into();
        }
        let params = PatchParams {
            force: is_forced,
            ..PatchParams::apply(MANAGER)
        };
        let (api, what) = (
            self.core("Namespace", None).await?,
            format!("namespace `{name}`"),
        );
        let patch = Patch::Apply(&object);
        call_unless(409, &what, api.patch(name, &params, &patch))
            .await
            .map(drop)
    }

    /// Waits until a new namespace has its service account. Without it, Kubernetes refuses the
    /// first pods, and a ReplicaSet shows that reason even when later pods are refused for another
    /// one.
    async fn wait_for_account(&self, namespace: &str) {
        let Ok((resource, _)) = self.cluster.resource("v1", "ServiceAccount").await else {
            return;
        };
        let (api, begun) = (self.api(&resource, Some(namespace)), Instant::now());
        while begun.elapsed() < ACCOUNT_TIME {
            // Without an answer or the right to ask, the pods are tried as they are.
            let found = call("reading a service account", api.get_opt("default")).await;
            if !matches!(found, Ok(None)) {
                return;
            }
            tokio::time::sleep(ACCOUNT_PAUSE).await;
        }
    }

    /// Finds an object in a namespace that no application brought, and that would be deleted with
    /// the namespace.
    ///
    /// Examples are volume claims, which Kubernetes keeps when a StatefulSet is deleted, and
    /// objects that the site's operator created.
    async fn belonging(&self, namespace: &DynamicObject) -> Result<Option<String>, BackendError> {
        let others = format!("!{UID_LABEL},!{SEAL_LABEL},!{CLOSING_LABEL}");
        for (api_version, kind) in &self.kinds_to_read(&[]).await? {
            if LEFT_BEHIND.contains(&kind.as_str()) || !self.cluster.is_stored(api_version, kind) {
                continue;
            }
            // A custom kind may have been removed in the meantime.
            let (resource, _) = match self.cluster.resource(api_version, kind).await {
                Err(error) if error.code == Code::Unsupported => continue,
                found => found?,
            };
            let api = self.api(&resource, namespace.metadata.name.as_deref());
            let params = ListParams::default().labels(&others);
            let list = match call_unless(404, &resource.plural, api.list_metadata(&params)).await {
                Err(error) if !error.code.is_temporary() => {
                    return Ok(Some(format!("any {kind}, which the node cannot list")));
                }
                list => list?,
            };
            let mut items = list.into_iter().flat_map(|list| list.items);
            let found = items.find(|one| {
                let name = one.metadata.name.as_deref().unwrap_or_default();
                !(kind == "ServiceAccount" && ACCOUNTS.contains(&name))
                    && !OF_CLUSTER.iter().any(|begin| name.starts_with(begin))
                    && !is_of_template(namespace, kind, &one.metadata)
            });
            if let Some(found) = found {
                let name = found.metadata.name.unwrap_or_default();
                return Ok(Some(format!("{kind} {name}")));
            }
        }
        Ok(None)
    }

    fn is_used(&self, namespace: &str) -> bool {
        if self.is_callee(namespace) || self.moving.lock().places().contains_key(namespace) {
            return true;
        }
        let is_there = |known: &super::Known| known.ledger.namespace == namespace;
        self.jobs.has_ended(&self.cache, namespace) || self.known.lock().values().any(is_there)
    }

    /// Removes namespaces that have been without an application for [`NAMESPACE_GRACE`] and are
    /// otherwise empty.
    pub(super) async fn remove_empty_namespaces(&self) -> Result<(), BackendError> {
        // Reads them again if that was long ago.
        self.cluster.kinds().await?;
        if self.cluster.misses_kinds() {
            // Kubernetes finishes no removal while an extension API is down. Until then, the
            // namespace would take no application.
            return Ok(());
        }
        let all = self.own_namespaces().await?;
        let created = all
            .iter()
            .filter(|one| self.is_own(Some(one.labels())) && adopted(one).is_none());
        let created =
            created.filter_map(|one| Some((one.name_any(), created_for(one)?.to_owned())));
        let created = BTreeMap::from_iter(created);
        *self.created.lock() = created;
        for namespace in all {
            let Some(name) = namespace.metadata.name.clone() else {
                continue;
            };
            let used = self.is_used(&name) || adopted(&namespace).is_some();
            {
                let mut empty_since = self.empty_since.lock();
                if used || namespace.metadata.deletion_timestamp.is_some() {
                    empty_since.remove(&name);
                    continue;
                }
                let since = *empty_since.entry(name.clone()).or_insert_with(Instant::now);
                if since.elapsed() < NAMESPACE_GRACE {
                    continue;
                }
                empty_since.remove(&name);
            }
            let (ledgers, _) = self.cluster.resource("v1", "ConfigMap").await?;
            let ledgers = self.api(&ledgers, Some(&name));
            let params = ListParams::default().labels(LEDGER_LABEL).limit(1);
            let left = call("looking for ledgers", ledgers.list(&params)).await?;
            if !left.items.is_empty() {
                // The ledger belongs to another site, or cannot be read.
                continue;
            }
            if let Some(belonging) = self.belonging(&namespace).await? {
                debug!(
                    name,
                    belonging, "a namespace without applications is kept for its content"
                );
                self.meter_pods_of(&name).await;
                let later = Instant::now() + KEPT_PAUSE;
                self.empty_since.lock().insert(name, later);
                continue;
            }
            self.namespaces.lock().remove(&name);
            // An application may have arrived in the meantime.
            if self.is_used(&name) {
                continue;
            }
            self.remove_namespace(&name).await?;
            self.confinement.forget_place(&name);
            self.places.lock().forget(&name);
            info!(name, "an empty namespace was removed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krake_driver::Copies as _;

    use super::*;
    use crate::KubernetesBackend;
    use crate::testing::{Fault, Objects, config};
    use krake_driver::admit_namespace;

    #[tokio::test]
    async fn a_namespace_is_not_removed_while_kubernetes_could_not_finish_that() {
        let scratch = tempfile::tempdir().unwrap();
        let cluster = Arc::<Objects>::default();
        let path = "/apis/example.org/v1".to_owned();
        let down = Fault {
            code: 503,
            ..Fault::default()
        };
        cluster.faults.lock().insert(path, vec![down]);
        let address = cluster.serve().await;
        let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
        let backend = backend.unwrap();
        let looked = || {
            let asked = cluster.asked.lock();
            asked.iter().any(|path| path == "/api/v1/namespaces")
        };
        backend.collect_garbage().await.unwrap();
        assert!(!looked());
        backend.inner().cluster.look_again();
        backend.inner().cluster.kinds().await.unwrap();
        backend.collect_garbage().await.unwrap();
        assert!(looked());
    }

    #[test]
    fn a_namespace_that_hangs_says_why() {
        let failed = "Discovery failed for some groups, 1 failing: metrics.k8s.io/v1beta1";
        let conditions = json!([
            {"type": "NamespaceDeletionDiscoveryFailure", "status": "True", "message": failed},
            {"type": "NamespaceContentRemaining", "status": "False", "message": "all is removed"},
        ]);
        let namespace = json!({"metadata": {}, "status": {"conditions": conditions}});
        let why = why_it_stays(&serde_json::from_value(namespace).unwrap());
        assert_eq!(why, format!("; {failed}"));
    }

    #[test]
    fn a_site_takes_the_apps_of_its_namespaces_only() {
        let admit = |admitted: &[&str]| {
            let admitted: Vec<String> = admitted.iter().map(ToString::to_string).collect();
            admit_namespace(&admitted, "team-a")
        };
        admit(&[]).unwrap();
        admit(&["team-b", "team-a"]).unwrap();
        let refusal = admit(&["team-b", "team-c"]).unwrap_err();
        assert_eq!(refusal.code, Code::Forbidden);
        assert_eq!(
            refusal.message,
            "this site does not admit applications of namespace `team-a`, only those of team-b, team-c"
        );
        let refusal = admit(&["team"; 10 + 2]).unwrap_err();
        assert!(refusal.message.ends_with(", team and 2 more"), "{refusal}");
    }
}
