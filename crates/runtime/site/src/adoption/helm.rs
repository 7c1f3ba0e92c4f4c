//! Reads and rewrites the Secrets in which Helm keeps the revisions of its releases.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use krake_kube_api::service::body::parse;
use krake_model::Viewed as _;
use krake_plain::bundle::is_release;
use krake_workload::list;
use serde_json::{Value, json};

/// The most bytes of an unpacked revision. Users write these Secrets.
const UNPACKED_MAX: u64 = 64 * 1024 * 1024;
/// The events that no upgrade, rollback or uninstall has.
const PAST_EVENTS: [&str; 2] = ["pre-install", "post-install"];

/// The newest revision of a release.
pub(super) struct Newest<'a> {
    pub(super) name: &'a str,
    pub(super) revision: u64,
    pub(super) status: &'a str,
    secret: &'a Value,
}

/// The releases among these objects that are not uninstalled.
pub(super) fn releases<'a>(objects: impl IntoIterator<Item = &'a Value>) -> Vec<Newest<'a>> {
    let records = objects.into_iter().filter(|one| is_release(one));
    let mut records = Vec::from_iter(records.map(|secret| {
        let label = |key: &str| secret.view().label(key);
        Newest {
            name: label("name").unwrap_or_default(),
            revision: (label("version").and_then(|text| text.parse().ok())).unwrap_or(0),
            status: label("status").unwrap_or_default(),
            secret,
        }
    }));
    records.sort_by_key(|record| record.revision);
    let newest = BTreeMap::from_iter(records.into_iter().map(|record| (record.name, record)));
    let newest = newest.into_values();
    newest.filter(|one| one.status != "uninstalled").collect()
}

impl Newest<'_> {
    /// Whether Helm is changing the release, or was interrupted while it did.
    pub(super) fn is_changing(&self) -> bool {
        self.status.starts_with("pending") || self.status == "uninstalling"
    }

    /// The objects that Helm writes when it changes or tests the release. A document that cannot
    /// be read is left out.
    pub(super) fn objects(&self) -> anyhow::Result<Vec<Value>> {
        let record = unpack(self.secret)?;
        let is_past = |event: &Value| PAST_EVENTS.iter().any(|past| event == past);
        let hooks = list(&record, "hooks").iter();
        let hooks = hooks.filter(|hook| !list(hook, "events").iter().all(is_past));
        let texts = hooks.chain([&record]);
        let texts = texts.filter_map(|one| one["manifest"].as_str());
        let documents = texts.flat_map(|text| text.trim_start_matches("---").split("\n---"));
        let objects = documents.filter_map(|text| parse(text.as_bytes()).ok());
        let items = objects.flat_map(|object| match object["kind"] == "List" {
            true => list(&object, "items").to_vec(),
            false => vec![object],
        });
        Ok(items.filter(|one| one["kind"].is_string()).collect())
    }
}

impl std::fmt::Display for Newest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (name, revision, status) = (self.name, self.revision, self.status);
        write!(f, "{name} (revision {revision}, {status})")
    }
}

/// Helm encodes its gzipped JSON in base64, and Kubernetes does that again.
fn unpack(secret: &Value) -> anyhow::Result<Value> {
    let text = secret["data"]["release"].as_str().context("it is empty")?;
    let packed = STANDARD.decode(STANDARD.decode(text)?)?;
    let mut json = Vec::new();
    (GzDecoder::new(&packed[..]).take(UNPACKED_MAX)).read_to_end(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

fn pack(record: &Value) -> anyhow::Result<String> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    packer.write_all(record.to_string().as_bytes())?;
    Ok(STANDARD.encode(STANDARD.encode(packer.finish()?)))
}

/// Renames a namespace wherever a manifest has it as the value of a key `namespace`.
fn rename(manifest: &str, from: &str, to: &str) -> String {
    let mut parts = manifest.split("namespace");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |mut text, part| {
        let value = part.trim_start_matches('"').strip_prefix(':');
        let value = value.map(|value| value.trim_start_matches([' ', '"', '\'']));
        let continues = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
        let rest = value.and_then(|value| value.strip_prefix(from));
        let is_key = !text.ends_with(continues);
        text.push_str("namespace");
        match rest.filter(|rest| is_key && !rest.starts_with(continues)) {
            Some(rest) => text.extend([&part[..part.len() - from.len() - rest.len()], to, rest]),
            None => text.push_str(part),
        }
        text
    })
}

/// The packed revision in a Secret, for a namespace of another name.
fn moved(secret: &Value, from: &str, to: &str) -> anyhow::Result<String> {
    let mut record = unpack(secret)?;
    let rename_in = |part: &mut Value| {
        if let Some(Value::String(manifest)) = part.get_mut("manifest") {
            *manifest = rename(manifest, from, to);
        }
    };
    rename_in(&mut record);
    let hooks = record.get_mut("hooks").and_then(Value::as_array_mut);
    hooks.into_iter().flatten().for_each(rename_in);
    *record.get_mut("namespace").context("it is no release")? = to.into();
    pack(&record)
}

/// One of Helm's Secrets as the cluster gets it, where the namespace has the name `place`.
pub(super) fn for_cluster(secret: &Value, place: &str) -> Value {
    let metadata = &secret["metadata"];
    let mut record = json!({"apiVersion": "v1", "kind": "Secret", "type": secret["type"],
        "metadata": {"name": metadata["name"], "labels": metadata["labels"]},
        "data": secret["data"]});
    let namespace = metadata["namespace"].as_str().unwrap_or_default();
    // A damaged record must not keep the operator from releasing the namespace.
    if let Some(Ok(packed)) = (namespace != place).then(|| moved(secret, namespace, place)) {
        record["data"]["release"] = packed.into();
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(revision: u64, status: &str, record: &Value) -> Value {
        let labels = json!({"name": "web", "version": revision.to_string(), "status": status});
        json!({"kind": "Secret", "type": "helm.sh/release.v1",
            "metadata": {"namespace": "shop", "labels": labels},
            "data": {"release": pack(record).unwrap()}})
    }

    #[test]
    fn the_newest_revision_says_which_objects_helm_will_write() {
        let hook = |event: &str, kind: &str| json!({"events": [event], "manifest": format!("kind: {kind}")});
        let record = json!({"manifest": "---\n# Source: a\nkind: Service\n---\n# empty\n",
            "hooks": [hook("pre-install", "ClusterRole"), hook("pre-upgrade", "Job")]});
        let secrets = [
            secret(10, "deployed", &record),
            secret(9, "superseded", &json!({})),
        ];
        let [newest] = &releases(&secrets)[..] else {
            panic!("there is one release");
        };
        assert_eq!(newest.to_string(), "web (revision 10, deployed)");
        let objects = newest.objects().unwrap();
        assert_eq!(
            objects,
            [json!({"kind": "Job"}), json!({"kind": "Service"})]
        );
    }

    #[test]
    fn a_release_gets_the_name_that_its_namespace_has_in_the_cluster() {
        let text = "namespace: PLACE\n- {namespace: \"PLACE\" }\n\"namespace\":\"PLACE\"\n\
            namespace: shop-2\nmy-namespace: shop\nname: shop\n";
        let record = |place: &str| {
            let manifest = text.replace("PLACE", place);
            json!({"namespace": place, "manifest": manifest, "hooks": [{"manifest": manifest}]})
        };
        let secret = secret(1, "deployed", &record("shop"));
        let moved = for_cluster(&secret, "krake-shop");
        assert_eq!(unpack(&moved).unwrap(), record("krake-shop"));
        assert_eq!(for_cluster(&secret, "shop")["data"], secret["data"]);
    }
}
