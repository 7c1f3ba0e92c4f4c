//! The driver's keys of an entry of `[[backends]]`.

use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use krake_driver::BackendError;
use krake_model::FederationId;
use krake_model::ids::is_dns_label;
use krake_model::real_names::RealNames;
use serde::{Deserialize, Deserializer};

use crate::backend::TransferPolicy;
use crate::naming::{PLACEHOLDER, real_names};
use crate::{
    Config, Growth, Images, KindName, KubernetesBackend, PodRights, PodSecurity, Reachable, Right,
    RightsPolicy,
};

/// The lowest limit of transfers, in bytes per second. A lower one lacks its unit, or has `m`.
const RATE_MIN: u64 = 1024;

/// How a site uses a cluster.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The kubeconfig. By default `KUBECONFIG`, `~/.kube/config` or the pod's service account.
    #[serde(default)]
    pub kubeconfig: Option<PathBuf>,
    /// The context in the kubeconfig.
    #[serde(default)]
    pub context: Option<String>,
    /// Whether a namespace of the federation gets its real name in the cluster, so that
    /// `db.shop.svc.cluster.local` resolves. Reserved names and names that the cluster has already
    /// fall back to `namespace_template`.
    #[serde(default)]
    pub real_names: bool,
    /// Further names that `real_names` does not give, such as `monitoring` or `team-*`. Always
    /// reserved are `default`, `kube-*`, `openshift*`, `krake`, `krake-*`, `probes-for-krake-*`,
    /// `svc`, `com`, `net`, `org`, `io`, `internal`, `local` and the site's country code.
    #[serde(default)]
    pub reserved_names: Vec<String>,
    /// The namespace in the cluster, unless it gets its real name. `{namespace}` stands for the
    /// application's namespace in the federation.
    #[serde(default = "default_namespace_template")]
    pub namespace_template: String,
    /// The Pod Security Standard that pods have to meet.
    #[serde(default)]
    pub pod_security: PodSecurity,
    /// Which permissions in the cluster applications may give to their pods. By default `strict`,
    /// and `baseline` at a site that is open, or is older than closed namespaces.
    #[serde(default)]
    pub pod_rights: Option<PodRights>,
    /// Further permissions that their Roles may have, such as `update configmaps`.
    #[serde(default)]
    pub allowed_rights: Vec<Right>,
    /// Further ClusterRoles that their bindings may name.
    #[serde(default)]
    pub allowed_cluster_roles: Vec<String>,
    /// Cluster-scoped kinds that the operator admits, such as `ClusterRole` or
    /// `rbac.authorization.k8s.io/ClusterRole`. By default there are none.
    #[serde(default)]
    pub cluster_scoped_kinds: Vec<String>,
    /// Kinds that the operator refuses, such as `Secret`, `apps/Deployment` or `deployments.apps`.
    #[serde(default)]
    pub denied_kinds: Vec<String>,
    /// The addresses that Services may have in `externalIPs`, or `*`. By default there are none.
    #[serde(default)]
    pub allowed_external_ips: Vec<String>,
    /// The priority classes above the cluster's default that pods may have, or `*`. By default
    /// there are none.
    #[serde(default)]
    pub allowed_priority_classes: Vec<String>,
    /// The DeviceClasses that pods may request by their names, or `*`. No limit counts such devices.
    /// By default there are none.
    #[serde(default)]
    pub allowed_device_classes: Vec<String>,
    /// Further networks that the pods of closed namespaces may reach, such as `10.20.0.0/16`.
    #[serde(default, deserialize_with = "krake_workload::machines::networks")]
    pub reachable_networks: Vec<IpNet>,
    /// Namespaces of the cluster whose pods they may reach, such as `monitoring`.
    #[serde(default)]
    pub reachable_namespaces: Vec<String>,
    /// Further networks that may reach the ports of virtual machines in closed namespaces.
    #[serde(default, deserialize_with = "krake_workload::machines::networks")]
    pub allowed_sources: Vec<IpNet>,
    /// How far the cluster grows by itself. Capacity up to this limit counts.
    #[serde(default)]
    pub grows_to: Option<Growth>,
    /// The images for virtual machines: references to container disks, by the names that manifests
    /// use. A cluster with KubeVirt runs machines only if there are some.
    #[serde(default)]
    pub images: Images,
    /// Whether the backend sends and receives the volumes of applications, for moves and standbys.
    #[serde(default = "default_transfers")]
    pub transfers: bool,
    /// The bytes per second of all transfers together, such as `50Mi`. By default there is no
    /// limit.
    #[serde(default, deserialize_with = "some_quantity")]
    pub transfer_rate: Option<u64>,
    /// The image of `krake-node` for the pods that copy volumes. By default that of the guard.
    #[serde(default)]
    pub mover_image: Option<String>,
    /// The VolumeSnapshotClass with which the standby of an application with one volume is
    /// refreshed. Without one, a refresh pauses the pods.
    #[serde(default)]
    pub snapshot_class: Option<String>,
    /// The least time between two snapshots of a volume. By default 10 minutes at Google and
    /// DigitalOcean, which limit them, and none elsewhere.
    #[serde(default, deserialize_with = "some_duration")]
    pub snapshot_interval: Option<Duration>,
    /// The namespace of the guard, in a cluster that forbids writing to `kube-system`. By default
    /// that of the node's pod, or `krake-guard`.
    #[serde(default)]
    pub guard_namespace: Option<String>,
}

const fn default_transfers() -> bool {
    true
}

fn some_quantity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Some(crate::fit::quantity(deserializer)?.div_ceil(1000)))
}

fn some_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let wrong = |_| serde::de::Error::custom(format!("`{text}` is not a duration, such as 10m"));
    humantime::parse_duration(&text).map(Some).map_err(wrong)
}

fn default_namespace_template() -> String {
    "krake-{namespace}".to_owned()
}

impl Settings {
    /// Checks what the types do not.
    ///
    /// # Errors
    /// The key, what is wrong with it, and what to do.
    pub fn check(&self) -> Result<(), String> {
        if !self.namespace_template.contains(PLACEHOLDER) {
            return Err("namespace_template must contain {namespace}".to_owned());
        }
        // Only a prefix is reserved, so that no real name is the fallback of another namespace.
        if self.real_names && self.namespace_template.starts_with(PLACEHOLDER) {
            return Err(
                "with real_names, namespace_template names the reserved namespaces, so it cannot begin with \"{namespace}\": give it a prefix, or remove it"
                    .to_owned(),
            );
        }
        let is_name = |name: &&String| match name.strip_suffix('*') {
            Some(beginning) => is_dns_label(&format!("{beginning}x")),
            None => is_dns_label(name),
        };
        if let Some(name) = self.reserved_names.iter().find(|name| !is_name(name)) {
            return Err(format!(
                "reserved_names: `{name}` must be the name of a namespace, such as `dev`, or its beginning and `*`, such as `team-*`"
            ));
        }
        let is_no_address = |one: &&String| *one != "*" && one.parse::<std::net::IpAddr>().is_err();
        if let Some(text) = self.allowed_external_ips.iter().find(is_no_address) {
            return Err(format!(
                "allowed_external_ips: `{text}` must be one address, such as 203.0.113.7, or `*` for all"
            ));
        }
        if let Some(name) = self
            .reachable_namespaces
            .iter()
            .find(|name| !is_dns_label(name))
        {
            return Err(format!(
                "reachable_namespaces: `{name}` must be the name of a namespace in the cluster, such as `monitoring`"
            ));
        }
        if self.grows_to.as_ref().is_some_and(Growth::is_too_small) {
            return Err("grows_to has less cpu or memory than one new machine".to_owned());
        }
        if self.transfer_rate.is_some_and(|rate| rate < RATE_MIN) {
            return Err(
                "transfer_rate is in bytes per second and must be at least 1Ki, such as \"50Mi\""
                    .to_owned(),
            );
        }
        let is_no_image =
            |name: &String| name.is_empty() || name.contains("://") || name.contains(' ');
        if self.mover_image.as_ref().is_some_and(is_no_image) {
            return Err(
                "mover_image must be an image, such as registry.example.org/krake-node:0.8.0"
                    .to_owned(),
            );
        }
        if (self.snapshot_class.iter()).any(|name| !name.split('.').all(is_dns_label)) {
            return Err(
                "snapshot_class must be a name from `kubectl get volumesnapshotclasses`".to_owned(),
            );
        }
        if self.snapshot_interval > Some(Duration::from_secs(24 * 3600)) {
            return Err("snapshot_interval must be at most 24h".to_owned());
        }
        if self.guard_namespace.iter().any(|name| !is_dns_label(name)) {
            return Err("guard_namespace must be the name of a namespace".to_owned());
        }
        for (name, reference) in &self.images {
            if !name.split('.').all(is_dns_label) {
                return Err(format!(
                    "images: `{name}` must have only lower-case letters, digits, `-` and `.`"
                ));
            }
            if is_no_image(reference) {
                return Err(format!(
                    "images.{name} must be a container disk, such as quay.io/containerdisks/debian:12"
                ));
            }
        }
        for (key, kinds) in [
            ("denied_kinds", &self.denied_kinds),
            ("cluster_scoped_kinds", &self.cluster_scoped_kinds),
        ] {
            if let Some(error) = kinds.iter().find_map(|kind| KindName::read(kind).err()) {
                return Err(format!("{key}: {error}"));
            }
        }
        Ok(())
    }

    /// Reads the kubeconfig. The cluster need not answer yet. `country` is the site's code, or
    /// empty.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read or used.
    pub async fn open(
        &self,
        federation: FederationId,
        site: &str,
        country: &str,
    ) -> Result<KubernetesBackend, BackendError> {
        let backend = KubernetesBackend::new(Config {
            federation,
            site: site.to_owned(),
            kubeconfig: self.kubeconfig.clone(),
            context: self.context.clone(),
            namespace_template: self.namespace_template.clone(),
            real_names: match self.real_names {
                true => real_names(&self.namespace_template, country, &self.reserved_names),
                false => RealNames::default(),
            },
            pod_security: self.pod_security,
            cluster_scoped_kinds: self.cluster_scoped_kinds.clone(),
            denied_kinds: self.denied_kinds.clone(),
            allowed_external_ips: self.allowed_external_ips.clone(),
            allowed_priority_classes: self.allowed_priority_classes.clone(),
            allowed_device_classes: self.allowed_device_classes.clone(),
            reachable: Reachable {
                networks: self.reachable_networks.clone(),
                namespaces: self.reachable_namespaces.clone(),
                machines_from: self.allowed_sources.clone(),
            },
        });
        Ok(backend
            .await?
            .granting(RightsPolicy {
                level: self.pod_rights.unwrap_or_default(),
                has_default_level: self.pod_rights.is_none(),
                is_closed: false,
                rights: self.allowed_rights.clone(),
                cluster_roles: self.allowed_cluster_roles.clone(),
            })
            .transferring(TransferPolicy {
                is_refused: !self.transfers,
                bytes_per_second: self.transfer_rate,
                image: self.mover_image.clone(),
                snapshot_class: self.snapshot_class.clone(),
                snapshot_interval: self.snapshot_interval,
                guard_namespace: self.guard_namespace.clone(),
            })
            .growing_to(self.grows_to.clone())
            .offering(self.images.clone()))
    }
}
