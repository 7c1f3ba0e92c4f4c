//! The *whole* of an application: what a holder signs at each write.
//!
//! Each stored object has a *tag*, a keyed hash of what its user has written. The tag proves that a
//! holder once accepted the object. The whole lists the tags of one moment, and so proves that the
//! objects belong together. Nodes that are no holders write statuses, which no tag covers.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::keys::{ASSIGNED, KEEP_VOLUMES, REFUSED, RUN_TIME, SITE};
use krake_model::plain::APP;
use krake_model::several::Override;
use krake_model::volume::VolumeSpec;
use krake_model::{AppKey, AppUid, NodeId, Viewed as _};
use krake_workload::data::Claims;
use krake_workload::history::History;
use krake_workload::shipped::{self, REVISION};
use krake_workload::{list, title};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::keys::Keys;
use crate::values::LAST_APPLIED;

/// The field of `metadata` with the tag.
const FIELD: &str = "seal";
/// The fields of a spec that show what a site has assigned. No site gets them.
const ASSIGNABLE: [&str; 5] = [
    "clusterIP",
    "clusterIPs",
    "nodePorts",
    "selector",
    "volumeName",
];
/// The most pod templates of one object. Its rollouts keep ten, and annotations count too.
const TEMPLATES_MAX: usize = 24;
/// With more revisions, those are dropped that no record has any more.
const REVISIONS_MAX: usize = 64;
/// The most words about deletions. Sites carry them out within seconds, unless they are away.
const DELETIONS_MAX: usize = 256;

/// An object in a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Listed {
    tag: String,
    /// Whether the whole is incomplete without it. The federation removes some objects by itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_needed: bool,
    /// The object that an autoscaler scales, as `Kind/name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    scales: Option<String>,
    /// The digests of the pod templates that it has had.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templates: Vec<String>,
}

/// All that the users of a sealed namespace have written under the name of one application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Whole {
    /// The id of the seal.
    pub seal: NodeId,
    /// The list of holders under which it was signed: see [`crate::seal::Seal::step`].
    pub step: usize,
    /// The application.
    pub app: AppKey,
    /// Rises with each write.
    pub number: u64,
    /// The identity of the last Application of this name.
    pub uid: Option<AppUid>,
    /// The step since which its manifests have volumes.
    pub has_data_since: Option<usize>,
    /// The Application, and the plain objects that it runs, by their keys in the catalog.
    pub objects: BTreeMap<String, Listed>,
    /// The digests of the manifests and overrides that the Application has had.
    revisions: Vec<String>,
    /// The applications and volumes whose data a user has deleted.
    deletions: Vec<String>,
    /// Its number when a user last accepted a restored catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<u64>,
}

/// Hashes JSON. A fraction may change its last digit each time that it is read and written.
fn feed(hash: &mut blake3::Hasher, value: &Value) {
    let text = |hash: &mut blake3::Hasher, kind: u8, text: &str| {
        let length = (text.len() as u64).to_le_bytes();
        hash.update(&[kind]).update(&length).update(text.as_bytes());
    };
    match value {
        Value::Object(fields) => {
            text(hash, b'{', &fields.len().to_string());
            for (key, one) in fields {
                text(hash, b'"', key);
                feed(hash, one);
            }
        }
        Value::Array(items) => {
            text(hash, b'[', &items.len().to_string());
            items.iter().for_each(|one| feed(hash, one));
        }
        Value::String(own) => text(hash, b'"', own),
        _ => match value.as_f64().filter(|_| value.is_f64()) {
            Some(number) => text(hash, b'.', &format!("{number:.9e}")),
            None => text(hash, b'=', &value.to_string()),
        },
    }
}

fn digest<'a>(mut hash: blake3::Hasher, values: impl IntoIterator<Item = &'a Value>) -> String {
    values.into_iter().for_each(|one| feed(&mut hash, one));
    hash.finalize().to_hex()[..32].to_owned()
}

fn take(object: &mut Value, at: &str, field: &str) -> Option<Value> {
    object.pointer_mut(at)?.as_object_mut()?.remove(field)
}

fn is_application(object: &Value) -> bool {
    object["kind"] == "Application"
}

/// What its user has written of an object. `None` if it hides a field as assigned by a site.
fn written(object: &Value) -> Option<Value> {
    let (mut own, noted) = (object.clone(), shipped::assigned(object));
    let noted = noted.as_object()?;
    if !noted.keys().all(|key| ASSIGNABLE.contains(&key.as_str())) {
        return None;
    }
    if !noted.is_empty() {
        let mut spec = shipped::manifest_of(object)["spec"].take();
        if let Some(seconds) = take(&mut own, "/spec", "ttlSecondsAfterFinished") {
            spec["ttlSecondsAfterFinished"] = seconds;
        }
        own["spec"] = spec;
    }
    take(&mut own, "", "status");
    for key in [ASSIGNED, REFUSED, REVISION, SITE] {
        take(&mut own, "/metadata/annotations", key);
    }
    if object["kind"] == "Job" {
        take(&mut own, "/metadata/annotations", RUN_TIME);
    }
    let metadata = own.get_mut("metadata")?.as_object_mut()?;
    if let Some(Value::Array(all)) = metadata.get_mut("finalizers") {
        all.retain(|one| !shipped::is_own_finalizer(one));
    }
    metadata.retain(|key, value| match key.as_str() {
        "resourceVersion" | "deletionGracePeriodSeconds" => false,
        // Any member can delete an Application. That stops it, and deletes no data.
        "generation" | "deletionTimestamp" => !is_application(object),
        _ => *value != json!({}) && *value != json!([]),
    });
    Some(own)
}

fn hash(keys: &Keys, epoch: usize, key: &str, written: &Value) -> Option<String> {
    Some(digest(keys.tagger(epoch)?, [&key.into(), written]))
}

fn tag(keys: &Keys, key: &str, object: &Value) -> Option<String> {
    let hash = hash(keys, keys.epoch(), key, &written(object)?)?;
    Some(format!("{}.{hash}", keys.epoch() as u8))
}

/// A stored object whose tag is valid, so a holder has accepted it at some time.
#[derive(Clone, Debug)]
pub struct Tagged {
    /// The object without its tag, and with the replicas that its user has written.
    pub object: Value,
    /// That tag.
    pub tag: String,
    /// Whether a removed holder knows the key of the tag, and could have made it.
    pub has_old_key: bool,
}

impl Tagged {
    /// Verifies the tag of the object that is stored under `key`.
    pub fn read(keys: &Keys, key: &str, mut object: Value) -> Option<Self> {
        let stamp = take(&mut object, "/metadata", FIELD)?;
        let tag = stamp["tag"].as_str()?;
        let (named, claimed) = tag.split_once('.')?;
        if let Some(shown) = object.pointer_mut("/spec/replicas") {
            shown.clone_from(&stamp["replicas"]);
        }
        let epoch_of = |object: &Value| {
            let written = written(object)?;
            keys.epochs(named.parse().ok()?).find(|epoch| {
                // The comparison of hashes takes constant time.
                hash(keys, *epoch, key, &written).is_some_and(|own| {
                    blake3::hash(own.as_bytes()) == blake3::hash(claimed.as_bytes())
                })
            })
        };
        // An owner adds this annotation when it deletes an application whose Jobs have ended.
        let epoch = epoch_of(&object).or_else(|| {
            let mut before =
                (is_application(&object) && object.view().is_deleted()).then(|| object.clone())?;
            take(&mut before, "/metadata/annotations", KEEP_VOLUMES);
            epoch_of(&before)
        })?;
        Some(Self {
            object,
            tag: tag.to_owned(),
            has_old_key: !keys.is_newest(epoch),
        })
    }
}

/// The digest of what `kubectl rollout undo` takes from a ReplicaSet or a ControllerRevision.
fn template_digest(template: &Value, object: &Value) -> String {
    let (mut template, mut notes) = (template.clone(), object["metadata"]["annotations"].clone());
    take(&mut template, "", "$patch");
    take(&mut template, "/metadata/labels", "pod-template-hash");
    for key in [LAST_APPLIED, REFUSED, REVISION] {
        take(&mut notes, "", key);
    }
    let notes = Some(&notes).filter(|notes| !notes.is_null() && **notes != json!({}));
    digest(blake3::Hasher::new(), [&template].into_iter().chain(notes))
}

fn revision_digest(manifests: &[Value], overrides: &[Override]) -> String {
    digest(
        blake3::Hasher::new(),
        manifests.iter().chain([&json!(overrides)]),
    )
}

/// Makes `new` the last of a list, and keeps its last `most`.
fn push(all: &mut Vec<String>, new: String, most: usize) {
    all.retain(|one| *one != new);
    all.push(new);
    all.drain(..all.len().saturating_sub(most));
}

/// The word that deletes the volumes of an application.
pub fn of_application(uid: AppUid) -> String {
    uid.to_string()
}

/// The word that deletes a kept volume. It ends when a copy uses the volume again.
pub fn of_volume(spec: &VolumeSpec) -> String {
    let volume = json!([spec.name(), spec.volume.id, spec.volume.keeping.epoch]);
    digest(blake3::Hasher::new(), [&volume])
}

/// Whether an object claims that a holder has signed it.
pub fn has_tag(object: &Value) -> bool {
    object["metadata"].get(FIELD).is_some()
}

/// The replicas that a user has written, if the tag of this stored object is valid.
pub fn signed_replicas(object: &Value) -> Option<u64> {
    object["spec"].get("replicas")?;
    object["metadata"][FIELD]["replicas"].as_u64()
}

/// Removes the tag of an object.
pub fn untag(object: &mut Value) {
    take(object, "/metadata", FIELD);
}

impl Whole {
    /// The whole of an application before its first write.
    pub const fn empty(seal: NodeId, app: AppKey) -> Self {
        Self {
            seal,
            step: 0,
            app,
            number: 0,
            uid: None,
            has_data_since: None,
            objects: BTreeMap::new(),
            revisions: Vec::new(),
            deletions: Vec::new(),
            accepted: None,
        }
    }

    /// Lists an object whose values are sealed, and gives it its tag. `is_sent`: sites get it.
    pub fn write(
        &mut self,
        keys: &Keys,
        key: &str,
        object: &mut Value,
        is_sent: bool,
    ) -> Option<()> {
        let before = self.objects.get(key).cloned();
        let mut listed = Listed {
            tag: tag(keys, key, object)?,
            is_needed: is_sent && object["spec"]["ttlSecondsAfterFinished"].is_null(),
            scales: None,
            templates: before.map(|before| before.templates).unwrap_or_default(),
        };
        let spec = &object["spec"];
        match object["kind"].as_str()? {
            "Application" => {
                // The composer writes the Application of plain objects again, but not the settings
                // that a user has given it.
                let has_settings = object["metadata"].get("managedFields").is_some();
                listed.is_needed &= self.app.name == APP && has_settings;
                self.take_application(object)?;
            }
            "HorizontalPodAutoscaler" if is_sent => {
                let target = &spec["scaleTargetRef"];
                let named = json!({"kind": target["kind"], "metadata": {"name": target["name"]}});
                listed.scales = Some(title(&named));
            }
            "Deployment" | "StatefulSet" | "DaemonSet" => {
                let template = template_digest(&spec["template"], object);
                push(&mut listed.templates, template, TEMPLATES_MAX);
            }
            _ => {}
        }
        // The leader shows the number of an autoscaler in place of the user's.
        let stamp = json!({"tag": listed.tag, "replicas": spec["replicas"]});
        object["metadata"][FIELD] = stamp;
        self.objects.insert(key.to_owned(), listed);
        Some(())
    }

    /// Lists a stored object again, in place of what users have written or deleted since.
    pub fn accept(
        &mut self,
        keys: &Keys,
        key: &str,
        mut stored: Tagged,
        is_sent: bool,
    ) -> Option<()> {
        self.write(keys, key, &mut stored.object, is_sent)?;
        self.objects.get_mut(key)?.tag = stored.tag;
        if is_application(&stored.object) && !stored.object.view().is_deleted() {
            let confirmation = of_application(self.uid?);
            self.deletions.retain(|one| *one != confirmation);
        }
        Some(())
    }

    /// The key of the autoscaler of an object.
    pub fn scaler_of(&self, object: &Value) -> Option<&String> {
        let (own, mut all) = (Some(title(object)), self.objects.iter());
        Some(all.find(|(_, one)| one.scales == own)?.0)
    }

    fn take_application(&mut self, object: &Value) -> Option<()> {
        let uid = object.view().try_uid()?.parse().ok();
        let manifests = object.manifests();
        let overrides = json!(list(&object["spec"], "overrides"));
        let overrides: Vec<Override> = serde_json::from_value(overrides).ok()?;
        let since = self.has_data_since.filter(|_| uid == self.uid);
        let has_data = Claims::of(manifests).has_data();
        self.has_data_since = has_data.then(|| since.unwrap_or(self.step));
        if std::mem::replace(&mut self.uid, uid) != uid {
            self.revisions.clear();
        }
        let revision = revision_digest(manifests, &overrides);
        push(&mut self.revisions, revision, usize::MAX);
        Some(())
    }

    /// Drops old revisions if there are many. `kept` returns those that the catalog still has.
    pub fn prune(&mut self, kept: impl FnOnce() -> Vec<(Vec<Value>, Vec<Override>)>) {
        if self.revisions.len() <= REVISIONS_MAX {
            return;
        }
        let kept = kept();
        let kept = kept.iter().map(|(all, more)| revision_digest(all, more));
        let kept: BTreeSet<String> = kept.collect();
        let newest = self.revisions.split_off(REVISIONS_MAX - REVISIONS_MAX / 4);
        self.revisions.retain(|one| kept.contains(one));
        self.revisions.extend(newest);
    }

    /// A stored object without its tag, if this whole lists it. With `may_be_older`, an earlier
    /// version passes too, unless a removed holder knows its key.
    pub fn believe(
        &self,
        keys: &Keys,
        key: &str,
        object: Value,
        may_be_older: bool,
    ) -> Option<Value> {
        let shown = object["spec"]["replicas"]
            .as_u64()
            .filter(|shown| *shown > 0);
        let Tagged {
            mut object,
            tag,
            has_old_key,
        } = Tagged::read(keys, key, object)?;
        let is_listed = self.objects.get(key).is_some_and(|one| one.tag == tag);
        let is_allowed = is_listed || (may_be_older && !has_old_key);
        // A member can bring a deleted application back. If it ran, the word for its deletion
        // would cost it its later data.
        let is_revived = || {
            let has_word = self
                .uid
                .is_some_and(|uid| self.deletes(&of_application(uid)));
            !may_be_older && has_word && is_application(&object) && !object.view().is_deleted()
        };
        if !is_allowed || is_revived() {
            return None;
        }
        if let Some(shown) = shown
            && object["spec"]["replicas"] != 0
            && self.scaler_of(&object).is_some()
        {
            object["spec"]["replicas"] = shown.into();
        }
        Some(object)
    }

    /// Whether a ReplicaSet or a ControllerRevision has a pod template that a user has written.
    pub fn has_template_of(&self, object: &Value) -> bool {
        let template = match object["kind"].as_str() {
            Some("ReplicaSet") => &object["spec"]["template"],
            _ => &object["data"]["spec"]["template"],
        };
        // kubectl sends all of `data` as a patch.
        let data = &object["data"];
        let is_bare = data.is_null() || *data == json!({"spec": {"template": template}});
        let (own, mut all) = (template_digest(template, object), self.objects.values());
        is_bare && all.any(|one| one.templates.contains(&own))
    }

    /// Whether the Application has had these manifests with these overrides.
    pub fn has_revision(&self, manifests: &[Value], overrides: &[Override]) -> bool {
        self.revisions
            .contains(&revision_digest(manifests, overrides))
    }

    /// Takes from a history all that is not signed. `newest` are the manifests of the Application.
    pub fn believe_history(&self, mut history: History, newest: &[Value]) -> History {
        let mut revisions = std::mem::take(&mut history.revisions);
        revisions.retain_mut(|one| {
            one.expose.clear();
            history.manifests(one, newest).is_some_and(|all| {
                self.has_revision(&all, &one.overrides)
                    || (all == newest && one.overrides.is_empty())
            })
        });
        history.revisions = revisions;
        history
    }

    /// Notes a user's word: see [`of_application`] and [`of_volume`].
    pub fn delete(&mut self, word: String) {
        push(&mut self.deletions, word, DELETIONS_MAX);
    }

    /// Whether a user has given this word.
    pub fn deletes(&self, word: &String) -> bool {
        self.deletions.contains(word)
    }
}
