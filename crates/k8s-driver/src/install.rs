//! Prepares a cluster for a site: the node's service account with its kubeconfig, and the guard.

use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReview};
use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::rbac::v1::ClusterRole;
use krake_driver::{BackendError, Code};
use krake_model::Viewed as _;
use kube::Api;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::config::Kubeconfig;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::backend::client_of;
use crate::cluster::{Cluster, call, write};
use crate::movers::snapshots::{CLASS, Class, why_torn};

const ROLES: &str = include_str!("../../../examples/cluster-role.yaml");
const GUARD: &str = include_str!("../../../examples/guard.yaml");
/// The guard's user. An image that the operator has built may name none.
const GUARD_USER: u32 = 65534;
const NAMESPACE: &str = "krake";
/// The name of the service account, and of the Secret with its token.
const ACCOUNT: &str = "krake-node";
/// The role without which a site does not work. The other one is for logs and shells.
const NEEDED_ROLE: &str = "krake";
/// The comment in that role before the rights that the node does not use itself.
const PASSED_ON: &str = "  # The node only passes on the permissions from here on.";
/// How long the cluster's controller may take to issue the token.
const TOKEN_TIME: Duration = Duration::from_secs(30);
/// How long the cluster may take to honour a new binding.
const RIGHTS_TIME: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);
const REVIEWS_AT_ONCE: usize = 8;

/// The names of a cluster's VolumeSnapshotClasses.
#[derive(Debug)]
pub struct SnapshotClasses {
    /// Those that standbys can use, beginning with those for the default storage class.
    pub usable: Vec<String>,
    /// Those whose snapshots do not show one instant, each with the rest of a sentence about it.
    pub torn: Vec<(String, String)>,
}

/// Access to one cluster of a kubeconfig.
pub struct Installer {
    cluster: Cluster,
    /// The context's entries of the kubeconfig, with the contents of the files that they name.
    server: Value,
    user: Value,
}

impl std::fmt::Debug for Installer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Installer").finish_non_exhaustive()
    }
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> BackendError {
    let text = format!("{} cannot be used: {why}", path.display());
    BackendError::new(Code::Invalid, text)
}

fn documents<T: DeserializeOwned>(text: &str) -> Vec<T> {
    serde_saphyr::from_multiple(text).expect("a test reads the manifests of this program")
}

/// The node's roles, its service account, and the bindings between them.
fn account() -> Vec<Value> {
    let metadata = json!({"name": ACCOUNT, "namespace": NAMESPACE});
    let mut token = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata,
        "type": "kubernetes.io/service-account-token"});
    token["metadata"]["annotations"] = json!({"kubernetes.io/service-account.name": ACCOUNT});
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}),
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
        token,
    ];
    for role in documents::<Value>(ROLES) {
        let name = &role["metadata"]["name"];
        let binding = json!({
            "apiVersion": role["apiVersion"], "kind": "ClusterRoleBinding", "metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": ACCOUNT, "namespace": NAMESPACE}],
        });
        objects.extend([role, binding]);
    }
    objects
}

fn guard(image: &str, is_openshift: bool) -> Vec<Value> {
    let mut objects = documents::<Value>(GUARD);
    for object in &mut objects {
        let Some(container) = object.pointer_mut("/spec/template/spec/containers/0") else {
            continue;
        };
        container["image"] = image.into();
        if let Some(context) = container["securityContext"].as_object_mut() {
            // OpenShift assigns a user from the namespace's range, and refuses all others.
            match is_openshift {
                true => context.remove("runAsUser"),
                false => context.insert("runAsUser".to_owned(), GUARD_USER.into()),
            };
        }
    }
    objects
}

fn right(verb: &str, group: &str, resource: &str) -> ResourceAttributes {
    let (resource, part) = resource.split_once('/').unwrap_or((resource, ""));
    ResourceAttributes {
        verb: Some(verb.to_owned()),
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        subresource: Some(part.to_owned()),
        ..ResourceAttributes::default()
    }
}

/// Each right that the node needs, with its name for people.
fn needed_rights() -> Vec<(String, ResourceAttributes)> {
    let used = ROLES.split(PASSED_ON).next().unwrap_or_default();
    let roles = documents::<ClusterRole>(used).into_iter();
    let roles = roles.filter(|role| role.metadata.name.as_deref() == Some(NEEDED_ROLE));
    let mut rights = Vec::new();
    for rule in roles.flat_map(|role| role.rules).flatten() {
        for group in rule.api_groups.iter().flatten() {
            for resource in rule.resources.iter().flatten() {
                let name = format!("{resource}.{group}");
                let name = name.trim_end_matches('.');
                let verbs = rule.verbs.iter();
                rights.extend(
                    verbs.map(|verb| (format!("{verb} {name}"), right(verb, group, resource))),
                );
            }
        }
    }
    rights
}

/// The `field` of the entry with this name in a list of a kubeconfig. The contents of files replace
/// their paths, because the node's user may not be able to read them.
fn entry(list: &Value, name: &Value, field: &str) -> Result<Value, String> {
    let mut entries = list.as_array().into_iter().flatten();
    let found = entries.find(|entry| entry["name"] == *name);
    let found = found.and_then(|entry| entry[field].as_object());
    let mut entry = found.cloned().unwrap_or_default();
    for key in ["certificate-authority", "client-certificate", "client-key"] {
        let data = format!("{key}-data");
        if let Some(Value::String(path)) = entry.remove(key)
            && !entry.contains_key(&data)
        {
            let bytes = std::fs::read(&path).map_err(|error| format!("{path}: {error}"))?;
            entry.insert(data, STANDARD.encode(bytes).into());
        }
    }
    Ok(entry.into())
}

impl Installer {
    /// The names of the contexts in a kubeconfig, and the current one.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn contexts(path: &Path) -> Result<(Vec<String>, Option<String>), BackendError> {
        let file = Kubeconfig::read_from(path).map_err(|error| unusable(path, error))?;
        let names = file.contexts.into_iter().map(|context| context.name);
        Ok((names.collect(), file.current_context))
    }

    /// Reads a kubeconfig. The cluster need not answer yet.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read or used.
    pub async fn new(path: &Path, context: &str) -> Result<Self, BackendError> {
        let (client, _) = client_of(Some(path), Some(context.to_owned()), None).await?;
        let file = json!(Kubeconfig::read_from(path).map_err(|error| unusable(path, error))?);
        let read = |list: &str, name: &Value, field: &str| {
            entry(&file[list], name, field).map_err(|error| unusable(path, error))
        };
        let context = read("contexts", &context.into(), "context")?;
        Ok(Self {
            cluster: Cluster::new(client),
            server: read("clusters", &context["cluster"], "cluster")?,
            user: read("users", &context["user"], "user")?,
        })
    }

    /// The URL of the cluster's API.
    pub fn url(&self) -> &str {
        self.server["server"].as_str().unwrap_or_default()
    }

    async fn may(&self, right: ResourceAttributes) -> Result<bool, BackendError> {
        let mut review = SelfSubjectAccessReview::default();
        review.spec.resource_attributes = Some(right);
        let api = Api::<SelfSubjectAccessReview>::all(self.cluster.client.clone());
        let what = format!("asking {} for the user's permissions", self.url());
        let answer = call(&what, api.create(&PostParams::default(), &review)).await?;
        Ok(answer.status.is_some_and(|status| status.allowed))
    }

    /// Whether the kubeconfig's user may do everything.
    ///
    /// # Errors
    /// When the cluster does not answer, or refuses the credentials.
    pub async fn is_administrator(&self) -> Result<bool, BackendError> {
        self.may(right("*", "*", "*")).await
    }

    /// The rights that the node needs and the kubeconfig's user lacks.
    ///
    /// # Errors
    /// When the cluster does not answer, or refuses the credentials.
    pub async fn missing_rights(&self) -> Result<Vec<String>, BackendError> {
        let reviews = stream::iter(needed_rights()).map(async |(name, right)| {
            Ok::<_, BackendError>((!self.may(right).await?).then_some(name))
        });
        let missing: Vec<_> = reviews.buffered(REVIEWS_AT_ONCE).try_collect().await?;
        Ok(missing.into_iter().flatten().collect())
    }

    /// The VolumeSnapshotClasses. There are none if the cluster does not show them.
    pub async fn snapshot_classes(&self) -> SnapshotClasses {
        let all = async |(version, kind): (&str, &str)| {
            let (resource, _) = self.cluster.resource(version, kind).await.ok()?;
            let api = Api::<DynamicObject>::all_with(self.cluster.client.clone(), &resource);
            let found = call(kind, api.list(&ListParams::default())).await.ok()?;
            Some(Vec::from_iter(found.iter().map(|one| json!(one))))
        };
        let storage = all(("storage.k8s.io/v1", "StorageClass")).await;
        let default = storage.iter().flatten().find(|one| {
            one.view()
                .is_marked("storageclass.kubernetes.io/is-default-class")
        });
        let found = all(CLASS).await.unwrap_or_default();
        let torn = |one: &Value| Some((one.view().name().to_owned(), why_torn(one)?));
        let mut classes = Vec::from_iter(found.iter().filter_map(|one| Class::read(one).ok()));
        classes.sort_by_key(|class| default.is_none_or(|one| one["provisioner"] != class.driver));
        SnapshotClasses {
            usable: classes.into_iter().map(|class| class.name).collect(),
            torn: found.iter().filter_map(torn).collect(),
        }
    }

    /// Whether the user's credentials come from another program.
    pub fn has_plugin(&self) -> bool {
        !self.user["exec"].is_null() || !self.user["auth-provider"].is_null()
    }

    /// Connects with a kubeconfig as a node does, and uses one of the node's rights.
    ///
    /// # Errors
    /// When the file cannot be used, or the cluster does not answer or refuses.
    pub async fn try_kubeconfig(path: &Path) -> Result<(), BackendError> {
        let (client, _) = client_of(Some(path), None, None).await?;
        let (api, one) = (Api::<Node>::all(client), ListParams::default().limit(1));
        let begun = Instant::now();
        loop {
            match call("listing the cluster's machines", api.list(&one)).await {
                Err(error) if error.code == Code::Forbidden && begun.elapsed() < RIGHTS_TIME => {
                    tokio::time::sleep(PAUSE).await;
                }
                listed => return listed.map(drop),
            }
        }
    }

    /// A kubeconfig with only this cluster and this user.
    pub fn kubeconfig(&self) -> String {
        self.kubeconfig_of(&self.user)
    }

    fn kubeconfig_of(&self, user: &Value) -> String {
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "site",
            "clusters": [{"name": "site", "cluster": self.server}],
            "users": [{"name": ACCOUNT, "user": user}],
            "contexts": [{"name": "site", "context": {"cluster": "site", "user": ACCOUNT}}],
        });
        serde_saphyr::to_string(&file).unwrap_or_else(|_| file.to_string())
    }

    /// Creates the node's service account, and the guard if it has an image. Returns the account's
    /// kubeconfig. It may be called again, and overwrites no field that others have set.
    ///
    /// # Errors
    /// When the cluster refuses an object, or issues no token.
    pub async fn install(&self, guard_image: Option<&str>) -> Result<String, BackendError> {
        let mut objects = account();
        if let Some(image) = guard_image {
            objects.extend(guard(image, self.is_openshift().await?));
        }
        let params = PatchParams::apply("krake-setup");
        // This finds conflicts before anything changes. A dry run of the other objects would need
        // their namespaces.
        let is_global = |object: &&Value| object["metadata"]["namespace"].is_null();
        for object in objects.iter().filter(is_global) {
            self.apply(object, &params.clone().dry_run()).await?;
        }
        for object in &objects {
            self.apply(object, &params).await?;
        }
        Ok(self.kubeconfig_of(&json!({"token": self.token().await?})))
    }

    async fn is_openshift(&self) -> Result<bool, BackendError> {
        let (version, kind) = ("security.openshift.io/v1", "SecurityContextConstraints");
        match self.cluster.resource(version, kind).await {
            Err(error) if error.code == Code::Unsupported => Ok(false),
            served => served.map(|_| true),
        }
    }

    async fn apply(&self, object: &Value, params: &PatchParams) -> Result<(), BackendError> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
        let [version, kind, name] =
            ["/apiVersion", "/kind", "/metadata/name"].map(|at| text(at).unwrap_or_default());
        let (resource, _) = self.cluster.resource(version, kind).await?;
        let client = self.cluster.client.clone();
        let api: Api<DynamicObject> = match text("/metadata/namespace") {
            Some(namespace) => Api::namespaced_with(client, namespace, &resource),
            None => Api::all_with(client, &resource),
        };
        let what = format!("applying the {kind} {name}");
        let applied = write(&what, api.patch(name, params, &Patch::Apply(object))).await;
        applied.map(drop).map_err(|mut error| {
            if error.message.contains("conflict") {
                error.message += ". The cluster has another version of it: delete that, or give a kubeconfig of the account that uses it";
            }
            error
        })
    }

    async fn token(&self) -> Result<String, BackendError> {
        let api = Api::<Secret>::namespaced(self.cluster.client.clone(), NAMESPACE);
        let begun = Instant::now();
        while begun.elapsed() < TOKEN_TIME {
            let secret = call("reading the account's token", api.get(ACCOUNT)).await?;
            if let Some(token) = secret.data.unwrap_or_default().get("token") {
                return Ok(String::from_utf8_lossy(&token.0).into_owned());
            }
            tokio::time::sleep(PAUSE).await;
        }
        let text = format!(
            "the cluster has put no token into the Secret {NAMESPACE}/{ACCOUNT}: check that its controller manager runs"
        );
        Err(BackendError::new(Code::Busy, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifests_of_the_examples_are_understood() {
        let is_binding = |object: &&Value| object["kind"] == "ClusterRoleBinding";
        assert_eq!(account().iter().filter(is_binding).count(), 2);
        assert!(
            json!(guard("mine:1", false))
                .to_string()
                .contains("\"mine:1\"")
        );
        let rights = needed_rights();
        assert!(rights.iter().any(|(name, _)| name == "list nodes"));
        assert!(!rights.iter().any(|(name, _)| name == "get endpoints"));
    }

    #[test]
    fn the_node_cannot_grant_more_rights_than_it_has() {
        let roles = documents::<ClusterRole>(ROLES).into_iter();
        let rules = roles.flat_map(|role| role.rules).flatten();
        for verb in rules.flat_map(|rule| rule.verbs) {
            assert!(!["*", "bind", "escalate", "impersonate"].contains(&verb.as_str()));
        }
    }

    #[test]
    fn the_role_of_the_node_covers_every_plain_kind() {
        let roles = documents::<Value>(ROLES);
        let role = roles
            .iter()
            .find(|role| role["metadata"]["name"] == NEEDED_ROLE);
        let rules = krake_workload::list(role.unwrap(), "rules");
        let names = |rule: &Value, field: &str, name: &str| {
            let all = krake_workload::list(rule, field);
            all.iter().any(|one| one == name || one == "*")
        };
        let kinds = krake_model::plain::KINDS.iter();
        for kind in
            kinds.filter(|kind| kind.is_written && kind.kind != krake_model::plain::TEMPLATE)
        {
            for verb in ["get", "list", "watch", "create", "patch", "delete"] {
                let allows = |rule| {
                    names(rule, "apiGroups", kind.group)
                        && names(rule, "resources", kind.plural)
                        && names(rule, "verbs", verb)
                };
                assert!(
                    rules.iter().any(allows),
                    "allow `{verb} {}` in examples/cluster-role.yaml",
                    kind.plural
                );
            }
        }
    }
}
