//! Validates and completes objects of built-in kinds on writes, like the API server and its
//! admission plugins.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krake_kube_api::store::{Freshness, Scope};
use krake_kube_api::{Admission, ApiError, Cause, Hold, Kind, MemoryStore, Store};
use krake_kube_kinds::object::has_node_ports;
use serde_json::{Value, json};

use super::crds;
use super::garbage;
use super::object::{Resource, annotation, is_dying, list, name, namespace, number, text};
use super::simulate::claims;
use super::simulate::pods::{FAIL_ANNOTATION, check_times, is_finished};

/// Default grace period of a pod, in seconds.
const GRACE_SECONDS: u64 = 30;
/// The node ports that services can get.
const NODE_PORTS: std::ops::Range<i64> = 30_000..32_768;
/// The lowest of these ports, which real clusters leave to Services that name their port.
const NAMED_PORTS: i64 = 86;
/// Namespaces that always exist.
pub(crate) const OWN_NAMESPACES: [&str; 2] = ["default", "kube-system"];

/// Validates and completes objects.
#[derive(Debug)]
pub(crate) struct Checks {
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) namespaces: Kind,
    pub(crate) services: Kind,
    /// The cluster's only token. Service accounts get it, too.
    pub(crate) token: Arc<str>,
}

/// Adds the metadata that every object has to a new object of the simulation.
pub(crate) fn complete(mut object: Value, now: &str) -> Value {
    let id = uuid::Uuid::new_v4();
    let metadata = &mut object["metadata"];
    if metadata.get("name").is_none() {
        let prefix = text(metadata, "/generateName").to_owned();
        let suffix = id.simple().to_string();
        metadata["name"] = format!("{prefix}{}", &suffix[..5]).into();
    }
    metadata["uid"] = id.to_string().into();
    metadata["creationTimestamp"] = now.into();
    metadata["generation"] = 1.into();
    object
}

/// The finalizers and grace period that delay a deletion by the simulation.
pub(crate) fn hold(resource: &Resource, object: &Value, foreground: bool, now: bool) -> Hold {
    let mut hold = standing_hold(resource, object);
    if foreground {
        hold.finalizers.push(garbage::FOREGROUND.to_owned());
    }
    if now {
        hold.grace_seconds = 0;
    }
    if is_dying(object) {
        hold.finalizers.clear();
    }
    hold
}

fn standing_hold(resource: &Resource, object: &Value) -> Hold {
    let mut hold = Hold::default();
    match (resource.0.as_str(), resource.1.as_str()) {
        ("", "pods") if !text(object, "/spec/nodeName").is_empty() && !is_finished(object) => {
            let grace = number(object, "/spec/terminationGracePeriodSeconds");
            hold.grace_seconds = grace
                .and_then(|grace| u64::try_from(grace).ok())
                .unwrap_or(GRACE_SECONDS);
        }
        crds::CRDS => hold.finalizers.push(garbage::CRD_CLEANUP.to_owned()),
        _ => {}
    }
    hold
}

fn invalid(kind: &Kind, object: &Value, field: &str, message: impl Into<String>) -> ApiError {
    let cause = Cause::new(field.to_owned(), message.into());
    ApiError::invalid(&kind.group, &kind.kind, name(object), vec![cause])
}

fn complete_namespace(old: Option<&Value>, object: &mut Value) {
    let own = name(object).to_owned();
    object["metadata"]["labels"]["kubernetes.io/metadata.name"] = own.into();
    match old {
        None => {
            object["spec"] = json!({"finalizers": ["kubernetes"]});
            object["status"] = json!({"phase": "Active"});
        }
        Some(old) => object["spec"] = old.get("spec").cloned().unwrap_or_default(),
    }
}

impl Checks {
    async fn check_namespace(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        let namespace = namespace(object);
        let found = self
            .store
            .get(&self.namespaces, None, namespace, Freshness::Latest)
            .await?;
        if is_dying(&found) {
            return Err(ApiError::forbidden(format!(
                "{} \"{}\" is forbidden: unable to create new content in namespace {namespace} because it is being terminated",
                kind.plural,
                name(object)
            )));
        }
        Ok(())
    }

    /// Assigns addresses and ports to a service.
    async fn complete_service(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        if text(object, "/spec/type") == "ExternalName" {
            return Ok(());
        }
        let others = self
            .store
            .list(&self.services, Scope::default(), Freshness::Latest)
            .await?;
        let others: Vec<Arc<Value>> = others.objects().collect();
        if text(object, "/spec/clusterIP").is_empty() {
            let taken: BTreeSet<&str> = others
                .iter()
                .map(|service| text(service, "/spec/clusterIP"))
                .collect();
            let free = (2..u32::from(u16::MAX))
                .map(|n| format!("10.96.{}.{}", n >> 8, n & 255))
                .find(|address| !taken.contains(address.as_str()))
                .ok_or_else(|| ApiError::internal("all cluster addresses are in use"))?;
            object["spec"]["clusterIP"] = free.into();
        }
        let address = object["spec"]["clusterIP"].clone();
        object["spec"]["clusterIPs"] = json!([address]);
        for (field, value) in [
            ("ipFamilies", json!(["IPv4"])),
            ("ipFamilyPolicy", "SingleStack".into()),
            ("internalTrafficPolicy", "Cluster".into()),
        ] {
            if object["spec"].get(field).is_none() {
                object["spec"][field] = value;
            }
        }
        if has_node_ports(object) {
            give_node_ports(kind, old, object, others.iter())?;
        }
        Ok(())
    }

    async fn check_kind(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        krake_kube_kinds::admit(kind, old, object)?;
        krake_kube_kinds::fill_cluster_defaults(&kind.kind, object);
        // A journal may have an object with an invalid time, and that object must stay writable.
        let (known, mut causes) = (
            old.map(check_times).unwrap_or_default(),
            check_times(object),
        );
        causes.retain(|cause| !known.contains(cause));
        if !causes.is_empty() {
            return Err(ApiError::invalid(
                &kind.group,
                &kind.kind,
                name(object),
                causes,
            ));
        }
        let fails = |object: &Value| annotation(object, FAIL_ANNOTATION).is_some();
        match kind.kind.as_str() {
            "Namespace" => complete_namespace(old, object),
            "Service" => self.complete_service(kind, old, object).await?,
            "PersistentVolumeClaim" if old.is_some_and(|old| claims::shrinks(old, object)) => {
                let why = "Forbidden: field can not be less than previous value";
                return Err(invalid(
                    kind,
                    object,
                    "spec.resources.requests.storage",
                    why,
                ));
            }
            // The only token has all permissions, so this annotation stands for a missing one.
            "PersistentVolume" if old.is_some_and(fails) && fails(object) => {
                let why = format!("the volume has the annotation {FAIL_ANNOTATION}");
                return Err(ApiError::forbidden(why));
            }
            "Secret"
                if object["type"] == "kubernetes.io/service-account-token"
                    && text(object, "/data/token").is_empty() =>
            {
                object["data"]["token"] = STANDARD.encode(&*self.token).into();
            }
            "Job" if old.is_none() => krake_kube_kinds::generate_job_labels(object),
            "CustomResourceDefinition" => {
                let causes = crds::check(object);
                if !causes.is_empty() {
                    return Err(ApiError::invalid(
                        &kind.group,
                        &kind.kind,
                        name(object),
                        causes,
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// A port for a Service that names none. Like real clusters, it leaves the lowest ports to Services
/// that name theirs.
fn free_port(taken: &BTreeSet<i64>) -> Option<i64> {
    let given = NODE_PORTS.start + NAMED_PORTS..NODE_PORTS.end;
    let mut ports = given.chain(NODE_PORTS.clone());
    ports.find(|port| !taken.contains(port))
}

fn give_node_ports<'a>(
    kind: &Kind,
    old: Option<&Value>,
    object: &mut Value,
    others: impl Iterator<Item = &'a Arc<Value>>,
) -> Result<(), ApiError> {
    let own = super::object::uid(object).to_owned();
    let mut taken: BTreeSet<i64> = others
        .filter(|service| super::object::uid(service) != own)
        .flat_map(|service| list(service, "/spec/ports"))
        .filter_map(|port| number(port, "/nodePort"))
        .collect();
    for (index, port) in list(object, "/spec/ports").iter().enumerate() {
        // No port, or 0, means that the cluster chooses one.
        let Some(wanted) = number(port, "/nodePort").filter(|port| *port != 0) else {
            continue;
        };
        let why = if !NODE_PORTS.contains(&wanted) {
            "is not in the valid range. The range of valid ports is 30000-32767"
        } else if taken.contains(&wanted) {
            "is already allocated"
        } else {
            continue;
        };
        let field = format!("spec.ports[{index}].nodePort");
        let message = format!("Invalid value: {wanted}: provided port {why}");
        return Err(invalid(kind, object, &field, message));
    }
    let before: Vec<Value> = old
        .map(|old| list(old, "/spec/ports").to_vec())
        .unwrap_or_default();
    let ports = object
        .pointer_mut("/spec/ports")
        .and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        if number(port, "/nodePort").is_some_and(|port| port != 0) {
            continue;
        }
        let known = before
            .iter()
            .find(|old| old.get("port") == port.get("port"))
            .and_then(|old| number(old, "/nodePort"));
        let free = known.or_else(|| free_port(&taken));
        if let Some(free) = free {
            taken.insert(free);
            port["nodePort"] = free.into();
        }
    }
    Ok(())
}

#[async_trait]
impl Admission for Checks {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        subresource: &str,
        _dry_run: bool,
    ) -> Result<(), ApiError> {
        if old.is_none() && kind.namespaced {
            self.check_namespace(kind, object).await?;
        }
        if subresource.is_empty() && super::kinds::is_builtin_group(&kind.group) {
            self.check_kind(kind, old, object).await?;
        } else if kind.kind == "Job"
            && object["status"]["failedIndexes"].is_string()
            && object["spec"]["backoffLimitPerIndex"].is_null()
        {
            let why = "Invalid value: cannot set non-null failedIndexes when backoffLimitPerIndex is null";
            return Err(invalid(kind, object, "status.failedIndexes", why));
        }
        Ok(())
    }

    async fn admit_delete(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        if kind.kind == "Namespace" && OWN_NAMESPACES.contains(&name(object)) {
            return Err(ApiError::forbidden(format!(
                "namespaces \"{}\" is forbidden: this namespace may not be deleted",
                name(object)
            )));
        }
        Ok(())
    }

    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        let resource = (kind.group.clone(), kind.plural.clone());
        let mut hold = standing_hold(&resource, object);
        let is_user =
            |(of, pod): &(Resource, Arc<Value>)| of.1 == "pods" && claims::mounts(pod, object);
        if kind.kind == "PersistentVolumeClaim" && self.store.all().iter().any(is_user) {
            hold.finalizers.push(claims::PROTECTION.to_owned());
        }
        if let Some(seconds) = options.get("gracePeriodSeconds").filter(|s| !s.is_null()) {
            let seconds = seconds.as_u64().ok_or_else(|| {
                ApiError::bad_request("gracePeriodSeconds must be a number of at least 0")
            })?;
            hold.grace_seconds = hold.grace_seconds.min(seconds);
        }
        match options.get("propagationPolicy").filter(|p| !p.is_null()) {
            None => {}
            Some(policy) => match policy.as_str() {
                Some("Background") => {}
                Some("Foreground") => hold.finalizers.push(garbage::FOREGROUND.to_owned()),
                Some("Orphan") => hold.finalizers.push(garbage::ORPHAN.to_owned()),
                _ => {
                    return Err(ApiError::new(
                        422,
                        "Invalid",
                        format!(
                            "propagationPolicy {policy} is not Background, Foreground or Orphan"
                        ),
                    ));
                }
            },
        }
        Ok(hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_time_to_end_only_where_it_runs() {
        let pods = ("".to_owned(), "pods".to_owned());
        let mut pod = json!({"spec": {"terminationGracePeriodSeconds": 7}});
        assert_eq!(hold(&pods, &pod, false, false), Hold::default());
        pod["spec"]["nodeName"] = "n".into();
        assert_eq!(hold(&pods, &pod, false, false).grace_seconds, 7);
        assert_eq!(hold(&pods, &pod, false, true).grace_seconds, 0);
        pod["status"] = json!({"phase": "Succeeded"});
        assert_eq!(hold(&pods, &pod, false, false).grace_seconds, 0);
    }
}
