//! Which PersistentVolumes are one directory. Pure.
//!
//! Some provisioners name the directory after the claim, accept one that exists, and remove it with
//! the volume. A new claim of an earlier name then gets the files of the earlier volume.

use std::collections::BTreeSet;
use std::ops::Bound;

use krake_model::Viewed as _;
use krake_model::keys::RETAINED;
use krake_workload::list;
use serde_json::{Value, json};

const POLICY: &str = "persistentVolumeReclaimPolicy";

/// The directory of a volume, as `server/path/`. That of a Kubernetes node has no server.
fn directory(volume: &Value) -> Option<String> {
    let spec = &volume["spec"];
    let attribute = |wanted: &str| {
        let mut all = spec["csi"]["volumeAttributes"].as_object()?.iter();
        let (_, value) = all.find(|(key, _)| key.eq_ignore_ascii_case(wanted))?;
        value.as_str()
    };
    let of_node = spec["hostPath"]["path"].as_str();
    let of_node = of_node.or(spec["local"]["path"].as_str());
    let server = spec["nfs"]["server"].as_str().or(attribute("server"));
    let share = spec["nfs"]["path"].as_str().or(attribute("share"));
    let (server, share, below) = match (of_node, server.zip(share), attribute("subdir")) {
        (Some(path), ..) => ("", path, ""),
        (None, Some((server, share)), below) => (server, share, below.unwrap_or_default()),
        (None, None, below) => {
            let source = server.or(attribute("source"));
            let source = source.or(spec["csi"]["driver"].as_str())?;
            (source, share.unwrap_or_default(), below?)
        }
    };
    let steps = share.split('/').chain(below.split('/'));
    let steps = steps.filter(|step| !["", "."].contains(step));
    let path = steps.fold(format!("{server}/"), |path, step| path + step + "/");
    // The driver fills such a template in only when it mounts the volume.
    (!path.contains("${")).then_some(path)
}

/// The directory of a volume, or else its handle in the same form.
fn location(volume: &Value) -> Option<String> {
    let csi = &volume["spec"]["csi"];
    let handle = csi["volumeHandle"]
        .as_str()
        .map(|handle| handle.replace('/', "%2F"));
    directory(volume).or_else(|| Some(format!("{} {}/", csi["driver"], handle?)))
}

/// Whether two directories of Kubernetes nodes may be on the same one.
fn may_share_node(one: &Value, other: &Value) -> bool {
    let [one, other] = [one, other].map(|volume| {
        let terms = list(
            &volume["spec"]["nodeAffinity"]["required"],
            "nodeSelectorTerms",
        );
        let rules = terms.iter().flat_map(|term| {
            let fields = list(term, "matchFields");
            list(term, "matchExpressions").iter().chain(fields)
        });
        let rules = rules.filter(|rule| rule["operator"] == "In");
        let values = rules.flat_map(|rule| list(rule, "values"));
        BTreeSet::from_iter(values.filter_map(Value::as_str))
    });
    one.is_empty() || other.is_empty() || !one.is_disjoint(&other)
}

/// Whether the claim of a volume was deleted.
fn is_released(volume: &Value) -> bool {
    matches!(
        volume["status"]["phase"].as_str(),
        Some("Released" | "Failed")
    )
}

/// Whether the provisioner is about to remove a volume with its directory.
pub(crate) fn is_going(volume: &Value) -> bool {
    is_released(volume) && volume["spec"][POLICY] == "Delete"
}

/// Whether the provisioner would give the directory of a volume to the next claim of this name.
pub(crate) fn is_named_after(volume: &Value, claim: &str) -> bool {
    let provisioner = &volume["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"];
    let id = volume.view().name().trim_start_matches("pvc-");
    let is_of_name = |path: String| {
        let last = path.trim_end_matches('/').rsplit('/').next();
        !path.contains(id) && last.is_some_and(|last| last.contains(claim))
    };
    provisioner.is_string() && directory(volume).is_some_and(is_of_name)
}

/// The PersistentVolumes of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Directories {
    pub(crate) volumes: Vec<Value>,
    /// The locations of the volumes that hold data, each with its index in `volumes`.
    locations: BTreeSet<(String, usize)>,
}

impl Directories {
    pub(crate) fn new(volumes: Vec<Value>) -> Self {
        // Such a volume was deleted in all but name: its directory belongs to another one.
        let is_left_over = |one: &Value| is_released(one) && one.view().has(RETAINED);
        let all = (volumes.iter().enumerate()).filter(|(_, one)| !is_left_over(one));
        let locations = all.filter_map(|(index, one)| Some((location(one)?, index)));
        Self {
            locations: locations.collect(),
            volumes,
        }
    }

    /// The volume of the claim with this UID.
    pub(crate) fn of_claim(&self, uid: &str) -> Option<&Value> {
        let mut all = self.volumes.iter();
        all.find(|one| one["spec"]["claimRef"]["uid"] == uid)
    }

    /// Another volume whose files would be changed or removed with those of this one.
    pub(crate) fn sharing(&self, volume: &Value) -> Option<&Value> {
        let own = location(volume)?;
        let from = Bound::Included((own.clone(), 0));
        let inside = self.locations.range((from, Bound::Unbounded));
        let inside = inside.take_while(|(location, _)| location.starts_with(&own));
        inside
            .map(|(_, index)| &self.volumes[*index])
            .find(|other| {
                other.view().name() != volume.view().name()
                    && (!own.starts_with('/') || may_share_node(volume, other))
            })
    }

    /// The patch with which the deletion of a volume's claim removes its directory only if no other
    /// volume has that.
    pub(crate) fn correction(&self, volume: &Value) -> Option<Value> {
        let (policy, note) = match self.sharing(volume) {
            _ if is_released(volume) => return None,
            Some(other) if volume["spec"][POLICY] == "Delete" => {
                ("Retain", Some(other.view().name()))
            }
            None if volume.view().has(RETAINED) => ("Delete", None),
            _ => return None,
        };
        let version = &volume["metadata"]["resourceVersion"];
        Some(
            json!({"metadata": {"resourceVersion": version, "annotations": {RETAINED: note}},
            "spec": {POLICY: policy}}),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, mut spec: Value) -> Value {
        spec[POLICY] = "Delete".into();
        json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": "Bound"}})
    }

    fn host(path: &str) -> Value {
        json!({"hostPath": {"path": path}})
    }

    fn local(path: &str, node: &str) -> Value {
        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        json!({"local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}})
    }

    fn csi(handle: &str, attributes: &Value) -> Value {
        json!({"csi": {"driver": "d", "volumeHandle": handle, "volumeAttributes": attributes}})
    }

    #[test]
    fn volumes_share_a_directory_whatever_their_kind() {
        let nfs = |server: &str| json!({"nfs": {"server": server, "path": "/export/shop/db"}});
        let below = |path: &str| json!({"server": "nas", "share": "/export", "subDir": path});
        let none = &json!({});
        for (one, other, is_shared) in [
            (host("/v/shop/db"), host("/v/shop//db/"), true),
            (host("/v/shop/db"), host("/v/shop/db2"), false),
            (host("/v/shop"), host("/v/shop/db"), true),
            (host("/v/shop/db"), host("/v/shop"), false),
            (local("/v/db", "a"), local("/v/db", "a"), true),
            (local("/v/db", "a"), local("/v/db", "b"), false),
            (nfs("nas"), nfs("other"), false),
            (nfs("nas"), csi("1", &below("shop/db")), true),
            (csi("1", &below("db")), csi("2", &below("db")), true),
            (csi("1", &below("pvc-1")), csi("2", &below("pvc-2")), false),
            (csi("1", none), csi("1", none), true),
            (csi("1", none), csi("1/2", none), false),
            (none.clone(), none.clone(), false),
        ] {
            let all = Directories::new(vec![volume("one", one), volume("other", other)]);
            let found = all.sharing(&all.volumes[0]);
            assert_eq!(found.is_some(), is_shared, "{:?}", all.volumes);
        }
    }

    #[test]
    fn only_the_last_volume_of_a_directory_removes_it() {
        let mut volumes = ["kept", "live"].map(|name| volume(name, host("/v/db")));
        let policies = |volumes: &[Value; 2]| {
            let all = Directories::new(volumes.to_vec());
            (volumes.each_ref()).map(|one| json!(all.correction(one))["spec"][POLICY].clone())
        };
        assert_eq!(policies(&volumes), ["Retain", "Retain"]);
        for one in &mut volumes {
            one["spec"][POLICY] = "Retain".into();
            one["metadata"]["annotations"][RETAINED] = "other".into();
        }
        assert_eq!(policies(&volumes), [Value::Null, Value::Null]);
        volumes[0]["status"]["phase"] = "Released".into();
        assert_eq!(policies(&volumes), [Value::Null, json!("Delete")]);
    }

    #[test]
    fn a_directory_without_the_name_of_its_volume_would_be_given_again() {
        let is_reused = |path: &str| {
            let mut volume = volume("pvc-0a1b", host(path));
            assert!(!is_named_after(&volume, "data"), "an operator has made it");
            volume["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"] = "p".into();
            is_named_after(&volume, "data")
        };
        assert!(is_reused("/tmp/hostpath-provisioner/shop/data"));
        assert!(!is_reused("/opt/local-path/pvc-0a1b_shop_data"));
        assert!(!is_reused("/data/7f3e"));
    }
}
