//! Replaces each machine among the manifests by objects of Kubernetes and KubeVirt.

use std::borrow::Cow;
use std::collections::BTreeSet;

use ipnet::IpNet;
use krake_driver::{BackendError, Code, Workload};
use krake_model::AppUid;
use krake_model::keys::{
    BUILD, CONTENT_ANNOTATION, DATA_ANNOTATION, MACHINE_LABEL, NAMESPACE_LABEL, OFFER_TO,
    UID_LABEL, UNCHECKED_ANNOTATION,
};
use krake_workload::data::CLAIM;
use krake_workload::machines::{MACHINE, Machine, Port, Shape, checked_port, is_machine};
use krake_workload::{offers, title};
use serde_json::{Value, json};

use super::{Images, SOURCE, VERSION};
use crate::ledger::ObjectRef;

const CDI: &str = "cdi.kubevirt.io";
/// The user data of a machine without any. With it, cloud-init still sets the host name.
const NO_USER_DATA: &str = "#cloud-config\n";

/// Who may reach the ports of a namespace's machines at a site.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    pub(crate) is_closed: bool,
    /// Those of the gateway, and those that the operator allows.
    pub(crate) networks: Vec<IpNet>,
    /// The namespace of the gateway, if that is a pod.
    pub(crate) gateway_namespace: Option<String>,
}

/// The workload with its machines rendered. Only their objects have the annotations of machines.
///
/// # Errors
/// When a machine is invalid, or cannot run at this site.
pub(crate) fn rendered<'a>(
    workload: &'a Workload,
    images: &Images,
    sources: impl FnOnce() -> Sources,
) -> Result<Cow<'a, Workload>, BackendError> {
    let marks = [
        BUILD,
        CONTENT_ANNOTATION,
        DATA_ANNOTATION,
        UNCHECKED_ANNOTATION,
    ];
    let is_marked = |manifest: &Value| {
        let annotations = &manifest["metadata"]["annotations"];
        marks.iter().any(|key| annotations.get(key).is_some())
    };
    if !workload
        .components
        .iter()
        .any(|one| is_machine(one) || is_marked(one))
    {
        return Ok(Cow::Borrowed(workload));
    }
    let (mut plain, sources) = (workload.clone(), sources());
    plain.components.retain(|manifest| !is_machine(manifest));
    for manifest in &mut plain.components {
        if let Some(Value::Object(annotations)) = manifest.pointer_mut("/metadata/annotations") {
            annotations.retain(|key, _| !marks.contains(&key.as_str()));
        }
    }
    for manifest in workload.components.iter().filter(|one| is_machine(one)) {
        let refused =
            |code, why: &str| BackendError::new(code, format!("{}: {why}", title(manifest)));
        let machine = Machine::read(manifest).map_err(|error| {
            refused(Code::Invalid, &format!("{} {}", error.path, error.message))
        })?;
        let Shape::Machine { image, user_data } = &machine.shape else {
            return Err(refused(
                Code::Unsupported,
                "Heat templates run only on OpenStack",
            ));
        };
        if workload.exclusive.is_some() {
            return Err(refused(
                Code::Unsupported,
                "an exclusive application cannot have machines",
            ));
        }
        let Some(image) = images.get(image) else {
            let why = format!(
                "this site has no image `{image}`; its operator can add it to `images` under `[[backends]]`"
            );
            return Err(refused(Code::Unsupported, &why));
        };
        let callers = offers::namespaces(manifest).unwrap_or_default();
        for object in objects(&machine, workload, (image, user_data), (&sources, &callers)) {
            let own = ObjectRef::of(&object);
            if plain
                .components
                .iter()
                .any(|other| ObjectRef::of(other) == own)
            {
                let why = format!(
                    "it creates {}, which the application already has; rename one of the two",
                    title(&object)
                );
                return Err(refused(Code::Invalid, &why));
            }
            plain.components.push(object);
        }
    }
    Ok(Cow::Owned(plain))
}

/// A size in whole MiB, rounded up. libvirt and CDI align to those.
fn size(bytes: u64) -> String {
    format!("{}Mi", bytes.div_ceil(1 << 20))
}

const fn protocol(port: &Port) -> &'static str {
    if port.is_udp { "UDP" } else { "TCP" }
}

/// `callers` are the namespaces to which the machine is offered.
fn objects(
    machine: &Machine,
    workload: &Workload,
    (image, user_data): (&str, &str),
    (sources, callers): (&Sources, &BTreeSet<String>),
) -> Vec<Value> {
    let name = &machine.name;
    let user_data = if user_data.is_empty() {
        NO_USER_DATA
    } else {
        user_data
    };
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("{name}-user-data")},
            "stringData": {"userdata": user_data}}),
        firewall(machine, workload.is_sealed, sources, callers),
    ];
    objects.extend((!machine.ports.is_empty()).then(|| service(machine, callers)));
    if machine.keeps_disk {
        objects.push(
            json!({"apiVersion": format!("{CDI}/v1beta1"), "kind": SOURCE,
            "metadata": {"name": format!("{name}-image"), "annotations": {BUILD: machine.build()}},
            "spec": {"source": {"registry": {"url": format!("docker://{image}")}}}}),
        );
    }
    for instance in machine.instances() {
        objects.extend(machine.keeps_disk.then(|| disk(machine, &instance)));
        objects.push(virtual_machine(machine, &instance, workload.uid, image));
    }
    objects
}

fn firewall(
    machine: &Machine,
    is_sealed: bool,
    sources: &Sources,
    callers: &BTreeSet<String>,
) -> Value {
    let port = |port: &Port| json!({"port": port.port, "protocol": protocol(port)});
    let mut spec = json!({"podSelector": {"matchLabels": {MACHINE_LABEL: machine.name}}, "policyTypes": ["Ingress"]});
    // A rule without ports would open all of them.
    if !machine.ports.is_empty() {
        spec["ingress"] = json!([{"ports": Vec::from_iter(machine.ports.iter().map(port))}]);
        if sources.is_closed || !machine.allow_from.is_empty() {
            let namespace = |key: &str, name: &String| json!({"namespaceSelector": {"matchLabels": {key: name}}});
            let gateway = sources.gateway_namespace.iter();
            let networks = sources.networks.iter().chain(&machine.allow_from);
            spec["ingress"][0]["from"] = [json!({"podSelector": {}})]
                .into_iter()
                .chain(gateway.map(|name| namespace("kubernetes.io/metadata.name", name)))
                .chain(callers.iter().map(|name| namespace(NAMESPACE_LABEL, name)))
                .chain(networks.map(|network| json!({"ipBlock": {"cidr": network}})))
                .collect();
        } else if is_sealed {
            spec["ingress"][0]["from"] = crate::sealed_peers();
        }
    }
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": format!("{}-ports", machine.name)}, "spec": spec})
}

fn service(machine: &Machine, callers: &BTreeSet<String>) -> Value {
    let port =
        |port: &Port| json!({"name": port.name, "port": port.port, "protocol": protocol(port)});
    let mut metadata = json!({"name": machine.name});
    if !callers.is_empty() {
        metadata["annotations"] =
            json!({OFFER_TO: Vec::from_iter(callers.iter().cloned()).join(",")});
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": {"selector": {MACHINE_LABEL: machine.name}, "ports": Vec::from_iter(machine.ports.iter().map(port))}})
}

fn annotations(machine: &Machine, instance: &str) -> Value {
    let mut annotations = json!({BUILD: machine.build()});
    if machine.keeps_disk {
        annotations[DATA_ANNOTATION] = format!("{MACHINE}/{instance}").into();
    }
    annotations
}

fn disk(machine: &Machine, instance: &str) -> Value {
    // CDI reserves about 6 % of a claim for its file system.
    let storage = size(machine.disk + machine.disk / 16);
    json!({"apiVersion": "v1", "kind": CLAIM,
        "metadata": {"name": format!("{instance}-disk"), "annotations": annotations(machine, instance)},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}},
            "dataSourceRef": {"apiGroup": CDI, "kind": SOURCE, "name": format!("{}-image", machine.name)}}})
}

fn virtual_machine(machine: &Machine, instance: &str, uid: AppUid, image: &str) -> Value {
    let mut volumes = match machine.keeps_disk {
        true => vec![
            json!({"name": "root", "persistentVolumeClaim": {"claimName": format!("{instance}-disk")}}),
        ],
        // A container disk has the size of its image, so the requested room is a second disk.
        false => vec![
            json!({"name": "root", "containerDisk": {"image": image}}),
            json!({"name": "scratch", "emptyDisk": {"capacity": size(machine.disk)}}),
        ],
    };
    let secret = json!({"name": format!("{}-user-data", machine.name)});
    volumes.push(json!({"name": "cloud-init", "cloudInitNoCloud": {"secretRef": secret}}));
    let disk = |volume: &Value| json!({"name": volume["name"], "disk": {"bus": "virtio"}});
    let domain = json!({
        "cpu": {"cores": machine.cpu},
        // Without a request, KubeVirt reserves only a tenth of each CPU.
        "resources": {"requests": {"cpu": machine.cpu.to_string(), "memory": size(machine.memory)}},
        "devices": {
            "disks": Vec::from_iter(volumes.iter().map(disk)),
            "interfaces": [{"name": "default", "masquerade": {}}],
            "logSerialConsole": true,
        },
    });
    let mut annotations = annotations(machine, instance);
    annotations[CONTENT_ANNOTATION] = machine.content().into();
    if let Some(port) = checked_port(&machine.ports, machine.ready_port) {
        annotations[UNCHECKED_ANNOTATION] = port.to_string().into();
    }
    json!({"apiVersion": VERSION, "kind": MACHINE,
        "metadata": {"name": instance, "annotations": annotations},
        "spec": {"runStrategy": "Always", "template": {
            "metadata": {"labels": {MACHINE_LABEL: machine.name, UID_LABEL: uid}},
            "spec": {"domain": domain, "networks": [{"name": "default", "pod": {}}], "volumes": volumes}}}})
}

#[cfg(test)]
mod tests {
    use krake_conformance::{machine, workload};

    use super::*;
    use crate::kubevirt::{data_of, launcher};

    fn render(components: Vec<Value>) -> Result<Vec<Value>, BackendError> {
        let images = Images::from([("debian-12".to_owned(), "disks/debian:12".to_owned())]);
        Ok(
            rendered(&workload("app", components), &images, Sources::default)?
                .into_owned()
                .components,
        )
    }

    #[test]
    fn a_sealed_machine_opens_its_ports_to_no_other_namespace() {
        let db = Machine::read(&machine("db", 2, true)).unwrap();
        let rule =
            json!({"ports": [{"port": 5432, "protocol": "TCP"}], "from": crate::sealed_peers()});
        let policy = firewall(&db, true, &Sources::default(), &BTreeSet::new());
        assert_eq!(policy["spec"]["ingress"], json!([rule]));
    }

    #[test]
    fn a_machine_of_a_closed_namespace_admits_only_the_sources_that_are_named() {
        let mut db = machine("db", 2, true);
        db["spec"]["allowFrom"] = json!(["203.0.113.7"]);
        let sources = Sources {
            is_closed: true,
            networks: vec!["10.0.0.9/32".parse().unwrap()],
            gateway_namespace: None,
        };
        let callers = ["shop".to_owned()].into();
        let policy = firewall(&Machine::read(&db).unwrap(), false, &sources, &callers);
        let from = json!([{"podSelector": {}}, {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: "shop"}}},
            {"ipBlock": {"cidr": "10.0.0.9/32"}}, {"ipBlock": {"cidr": "203.0.113.7/32"}}]);
        assert_eq!(policy["spec"]["ingress"][0]["from"], from);
    }

    #[test]
    fn each_replica_with_data_gets_a_claim_that_is_filled_with_the_image() {
        let mut db = machine("db", 2, true);
        db["spec"]["replicas"] = 2.into();
        let all = render(vec![db]).unwrap();
        let titles = [
            "Secret/db-user-data",
            "NetworkPolicy/db-ports",
            "Service/db",
            "VolumeImportSource/db-image",
            "PersistentVolumeClaim/db-0-disk",
            "VirtualMachine/db-0",
            "PersistentVolumeClaim/db-1-disk",
            "VirtualMachine/db-1",
        ];
        assert_eq!(Vec::from_iter(all.iter().map(title)), titles);
        assert_eq!(
            all[1]["spec"]["ingress"],
            json!([{"ports": [{"port": 5432, "protocol": "TCP"}]}])
        );
        assert_eq!(
            all[3]["spec"]["source"]["registry"]["url"],
            "docker://disks/debian:12"
        );
        assert_eq!(data_of(&all[6]), Some("VirtualMachine/db-1"));
        let pod = launcher(&all[7]).unwrap();
        assert_eq!(
            pod["spec"]["containers"][0]["resources"]["requests"],
            json!({"cpu": "2", "memory": "512Mi"})
        );
        assert_eq!(
            pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"],
            "db-1-disk"
        );
    }

    #[test]
    fn a_machine_without_data_and_ports_has_no_claim_and_is_closed() {
        let mut cache = machine("cache", 1, false);
        cache["spec"]["ports"] = json!([]);
        let [_, firewall, cache] = &render(vec![cache]).unwrap()[..] else {
            panic!("there are other objects")
        };
        assert!(firewall["spec"]["ingress"].is_null() && data_of(cache).is_none());
        let volumes = &cache["spec"]["template"]["spec"]["volumes"];
        assert_eq!(volumes[0]["containerDisk"]["image"], "disks/debian:12");
        assert_eq!(volumes[1]["emptyDisk"]["capacity"], "1024Mi");
    }

    #[test]
    fn a_refusal_says_whether_another_site_may_help() {
        let code = |components| render(components).unwrap_err().code;
        let mut other = machine("db", 1, true);
        other["spec"]["image"] = "plan-9".into();
        assert_eq!(code(vec![other]), Code::Unsupported);
        let stack = json!({"apiVersion": "krake.dev/v1", "kind": "HeatStack", "metadata": {"name": "db"},
            "spec": {"template": "resources: {}", "needs": {"cpu": 1, "memory": "1Gi"}}});
        assert_eq!(code(vec![stack]), Code::Unsupported);
        assert_eq!(code(vec![machine("db", 0, true)]), Code::Invalid);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"}});
        assert_eq!(code(vec![machine("db", 1, true), service]), Code::Invalid);
    }
}
