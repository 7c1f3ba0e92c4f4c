//! The configuration of a cluster's programs. They see the cluster's directory as `/run/site`.

use anyhow::Context;
use base64::Engine as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::{Cluster, Host, IMAGE, ids};
use crate::process::write_private;

const GUARD: &str = include_str!("../../../examples/guard.yaml");

/// The addresses of a host's pods.
pub(super) fn pod_addresses(host: Host) -> String {
    format!("10.{}.0.0/24", 100 + u16::from(host.number))
}

/// Writes all files. Keys are only created for the first start.
pub(super) fn write(cluster: &Cluster) -> anyhow::Result<()> {
    let directory = &cluster.directory;
    std::fs::create_dir_all(directory.join("logs"))
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let mut files = vec![
        ("cluster.sh", include_str!("cluster.sh").to_owned()),
        ("containerd.toml", containerd()),
        ("pods.conflist", pod_network(cluster.host).to_string()),
        ("kubelet.json", kubelet(cluster.host).to_string()),
        ("Corefile", dns(cluster)),
        ("objects.json", objects(cluster)?.to_string()),
    ];
    if !directory.join("kubeconfig").exists() {
        files.extend(credentials(cluster)?);
    }
    for (name, text) in files {
        let path = directory.join(name);
        write_private(&path, text.as_bytes())?;
        ids::hand_over(&path)?;
    }
    Ok(())
}

/// An authority, and one certificate that serves the API and belongs to the administrator. The
/// kubeconfig comes last, because it shows that the others exist.
fn credentials(cluster: &Cluster) -> anyhow::Result<[(&'static str, String); 4]> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let address = cluster.host.address().to_string();
    let names = [&address, "127.0.0.1", "10.96.0.1", "kubernetes.default.svc"];
    let mut own = CertificateParams::new(names.map(str::to_owned))?;
    let subject = &mut own.distinguished_name;
    subject.push(DnType::CommonName, "admin");
    subject.push(DnType::OrganizationName, "system:masters");
    let key = KeyPair::generate()?;
    let certificate = own.signed_by(&key, &authority)?.pem();
    let (name, key, authority) = (&cluster.name, key.serialize_pem(), authority.pem());
    let data = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {
            "server": format!("https://127.0.0.1:{}", cluster.port),
            "certificate-authority-data": data(&authority),
        }}],
        "users": [{"name": "admin", "user": {
            "client-certificate-data": data(&certificate),
            "client-key-data": data(&key),
        }}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": "admin"}}],
        "current-context": name,
    });
    Ok([
        ("ca.crt", authority),
        ("admin.crt", certificate),
        ("admin.key", key),
        ("kubeconfig", serde_saphyr::to_string(&kubeconfig)?),
    ])
}

/// A user namespace may not use cgroups or `AppArmor`, nor lower the OOM score of a process.
fn containerd() -> String {
    format!(
        r#"version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "/run/plugins", conf_dir = "/run/cni" }}
"#
    )
}

fn pod_network(host: Host) -> Value {
    json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [{
        "type": "bridge",
        "bridge": "cni0",
        "isDefaultGateway": true,
        // Pods reach other sites, and their own Service.
        "ipMasq": true,
        "hairpinMode": true,
        "ipam": {"type": "host-local", "subnet": pod_addresses(host)},
    }]})
}

fn kubelet(host: Host) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": "/run/site/ca.crt"}},
        "clusterDNS": [host.address()],
        "clusterDomain": "cluster.local",
        // The kubelet neither needs nor changes the machine's sysctls, cgroups, swap and resolver.
        "featureGates": {"KubeletInUserNamespace": true},
        "cgroupsPerQOS": false,
        "enforceNodeAllocatable": [],
        "failSwapOn": false,
        "failCgroupV1": false,
        "resolvConf": "",
        // A full disk must not remove images, because they cannot be pulled again.
        "evictionHard": {"memory.available": "100Mi"},
        "imageGCHighThresholdPercent": 100,
    })
}

fn dns(cluster: &Cluster) -> String {
    let (address, name) = (cluster.host.address(), &cluster.name);
    format!(
        ".:53 {{\n bind {address}\n kubernetes cluster.local {{\n  kubeconfig /run/site/kubeconfig {name}\n }}\n}}\n"
    )
}

fn objects(cluster: &Cluster) -> anyhow::Result<Value> {
    let mut class = crate::kube::storage_class();
    // This provisioner is a part of `cluster.sh`.
    class["provisioner"] = "krake-testnet".into();
    let mut items = vec![class];
    if cluster.has_guard {
        items.extend(serde_saphyr::from_multiple::<Value>(GUARD)?);
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}
