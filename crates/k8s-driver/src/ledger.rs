//! The ledger: a `ConfigMap` that lists what was applied for an application, in its namespace.

use std::collections::BTreeSet;

use krake_model::keys::{APP_ANNOTATION, EXCLUSIVE_LABEL, LEDGER_LABEL, UID_LABEL};
use krake_model::{AppKey, AppUid, Epoch, Viewed as _};
use krake_workload::hooks::Event;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::JobView;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Kubernetes' label of namespaces for the Pod Security level that is enforced there.
pub(crate) const POD_SECURITY_LABEL: &str = "pod-security.kubernetes.io/enforce";
/// The name of a ledger, without the UID of its application.
const NAME_PREFIX: &str = "krake-app-";

/// A reference to an applied object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) name: String,
}

impl std::fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} `{}`", self.kind, self.name)
    }
}

impl ObjectRef {
    /// Whether it is a Job of this kind.
    pub(crate) fn has_kind(&self, kind: JobKind) -> bool {
        JobKind::named(&self.api_version, &self.kind) == Some(kind)
    }

    /// Whether only its operator knows if it has work with an end.
    pub(crate) fn is_unknown(&self) -> bool {
        krake_workload::jobs::operated::is_unknown(&self.api_version, &self.kind)
    }

    /// Its kind and name, such as `Job/train`.
    pub(crate) fn title(&self) -> String {
        format!("{}/{}", self.kind, self.name)
    }

    /// Its object in the cluster as a Job that runs once.
    pub(crate) fn job<'a>(&self, live: &'a Value) -> Option<JobView<'a>> {
        JobView::at_site(&self.api_version, &self.kind, live)
            .filter(|job| job.kind != JobKind::CronJob)
    }

    /// The reference to a Job of a kind.
    pub(crate) fn of_job(kind: JobKind, name: &str) -> Self {
        Self {
            api_version: kind.api_version().to_owned(),
            kind: kind.name().to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of(manifest: &Value) -> Option<Self> {
        let text = |pointer: &str| {
            manifest
                .pointer(pointer)
                .and_then(Value::as_str)
                .filter(|text| !text.is_empty())
                .map(ToOwned::to_owned)
        };
        Some(Self {
            api_version: text("/apiVersion")?,
            kind: text("/kind")?,
            name: text("/metadata/name")?,
        })
    }

    /// Whether both refer to the same object. A cluster serves an object in every version of its
    /// group.
    pub(crate) fn is(&self, other: &Self) -> bool {
        let group = |object: &'_ Self| {
            let group = object.api_version.split_once('/');
            group.map_or(String::new(), |(group, _)| group.to_owned())
        };
        self.name == other.name && self.kind == other.kind && group(self) == group(other)
    }
}

/// How far a version with Helm hooks is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Release {
    /// Counts the versions.
    pub(crate) number: u64,
    /// The digest of the version.
    pub(crate) version: String,
    pub(crate) event: Event,
    /// The number of steps that are done.
    pub(crate) step: usize,
    pub(crate) progress: Progress,
    /// Whether the objects that are no hooks were applied.
    pub(crate) is_applied: bool,
    /// All hooks of the version.
    pub(crate) hooks: Vec<ObjectRef>,
    /// Whether its Jobs and Pods have run on this data already, so only other hooks are created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_resumed: bool,
    /// The hooks that an earlier copy has run on its kept volumes, and that it does not repeat.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ended: Vec<ObjectRef>,
}

/// The state of the next step of a [`Release`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Progress {
    /// It has not begun.
    Next,
    /// The hook of this event has to end.
    Awaits(String, ObjectRef),
    /// A hook has failed, as the text says. Only another version goes on.
    Failed(String),
    /// All steps are done.
    Done,
}

/// What was applied for an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ledger {
    pub(crate) uid: AppUid,
    pub(crate) app: AppKey,
    pub(crate) epoch: Epoch,
    pub(crate) namespace: String,
    pub(crate) objects: Vec<ObjectRef>,
    /// Objects that run once and have completed, with digests of their manifests. They may have
    /// been removed after that, and must not run again.
    pub(crate) finished: Vec<(ObjectRef, String)>,
    /// Objects that have failed and are removed by the cluster itself, with digests of their
    /// manifests.
    pub(crate) failed: Vec<(ObjectRef, String)>,
    /// Whether the application runs only with a lease.
    pub(crate) exclusive: bool,
    /// Set from the first version with Helm hooks on.
    pub(crate) release: Option<Release>,
    /// The disks and virtual machines that have had data. They are never created again.
    pub(crate) with_data: BTreeSet<ObjectRef>,
}

impl Ledger {
    pub(crate) fn has_finished(&self, object: &ObjectRef) -> bool {
        self.finished.iter().any(|(finished, _)| finished == object)
    }

    pub(crate) fn has_failed(&self, object: &ObjectRef) -> bool {
        self.failed.iter().any(|(failed, _)| failed == object)
    }

    pub(crate) fn name(uid: AppUid) -> String {
        format!("{NAME_PREFIX}{uid}")
    }

    /// Whether an object has the name of a ledger, or of the Lease beside one.
    pub(crate) fn reserves(object: &ObjectRef) -> bool {
        let uid = object.name.strip_prefix(NAME_PREFIX);
        ["ConfigMap", "Lease"].contains(&object.kind.as_str())
            && uid.is_some_and(|uid| uid.parse::<AppUid>().is_ok())
    }

    pub(crate) fn to_config_map(&self) -> Value {
        let mut map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": Self::name(self.uid),
                "namespace": self.namespace,
                "labels": {UID_LABEL: self.uid.to_string(), LEDGER_LABEL: "true",
                    "app.kubernetes.io/managed-by": "krake"},
                "annotations": {APP_ANNOTATION: self.app.to_string()},
            },
            "data": {
                "app": json!(self.app).to_string(),
                "epoch": json!(self.epoch).to_string(),
                "objects": json!(self.objects).to_string(),
            },
        });
        for (key, ended) in [("finished", &self.finished), ("failed", &self.failed)] {
            if !ended.is_empty() {
                map["data"][key] = json!(ended).to_string().into();
            }
        }
        if !self.with_data.is_empty() {
            map["data"]["withData"] = json!(self.with_data).to_string().into();
        }
        if let Some(release) = &self.release {
            map["data"]["release"] = json!(release).to_string().into();
        }
        if self.exclusive {
            map["metadata"]["labels"][EXCLUSIVE_LABEL] = "true".into();
        }
        map
    }

    /// Reads a ledger. `None` for a `ConfigMap` of another name, whatever its labels say.
    pub(crate) fn from_config_map(object: &Value) -> Option<Self> {
        let label = object
            .get("metadata")?
            .get("labels")?
            .get(UID_LABEL)?
            .as_str()?;
        let uid = label.parse().ok();
        let uid = uid.filter(|uid| object.view().name() == Self::name(*uid))?;
        let data = |key: &str| object.get("data")?.get(key)?.as_str();
        let ended = |key: &str| match data(key) {
            Some(ended) => serde_json::from_str(ended).ok(),
            None => Some(Vec::new()),
        };
        Some(Self {
            uid,
            app: serde_json::from_str(data("app")?).ok()?,
            epoch: serde_json::from_str(data("epoch")?).ok()?,
            namespace: object.view().try_namespace()?.to_owned(),
            objects: serde_json::from_str(data("objects")?).ok()?,
            finished: ended("finished")?,
            failed: ended("failed")?,
            exclusive: object["metadata"]["labels"][EXCLUSIVE_LABEL] == "true",
            release: data("release").and_then(|text| serde_json::from_str(text).ok()),
            with_data: serde_json::from_str(data("withData").unwrap_or("[]")).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_the_same_in_every_version_of_its_group() {
        let object = |api_version: &str| ObjectRef {
            api_version: api_version.to_owned(),
            kind: "HorizontalPodAutoscaler".to_owned(),
            name: "web".to_owned(),
        };
        assert!(object("autoscaling/v1").is(&object("autoscaling/v2")));
        assert!(!object("autoscaling/v1").is(&object("example.org/v1")));
        assert!(!object("v1").is(&object("autoscaling/v1")));
        let other = ObjectRef {
            name: "api".to_owned(),
            ..object("autoscaling/v2")
        };
        assert!(!object("autoscaling/v2").is(&other));
    }

    #[test]
    fn a_ledger_is_this_config_map_and_survives_it() {
        let ledger = Ledger {
            with_data: [].into(),
            uid: "00000000-0000-0000-0000-000000000007".parse().unwrap(),
            app: AppKey::new("default", "shop"),
            epoch: Epoch {
                incarnation: 0,
                term: 4,
                index: 9,
            },
            namespace: "krake-default".to_owned(),
            objects: vec![ObjectRef {
                api_version: "v1".to_owned(),
                kind: "Secret".to_owned(),
                name: "s".to_owned(),
            }],
            finished: Vec::new(),
            failed: Vec::new(),
            exclusive: false,
            release: None,
        };
        // Clusters keep ledgers when Krake is upgraded, so the format must stay readable.
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": "krake-app-00000000-0000-0000-0000-000000000007",
                "namespace": "krake-default",
                "labels": {
                    "krake.dev/app-uid": "00000000-0000-0000-0000-000000000007",
                    "krake.dev/ledger": "true",
                    "app.kubernetes.io/managed-by": "krake",
                },
                "annotations": {"krake.dev/app": "default/shop"},
            },
            "data": {
                "app": r#"{"name":"shop","namespace":"default"}"#,
                "epoch": r#"{"incarnation":0,"index":9,"term":4}"#,
                "objects": r#"[{"apiVersion":"v1","kind":"Secret","name":"s"}]"#,
            },
        });
        assert_eq!(ledger.to_config_map(), map);
        assert_eq!(Ledger::from_config_map(&map), Some(ledger.clone()));
        let mut of_user = map;
        of_user["metadata"]["name"] = "a".into();
        assert_eq!(Ledger::from_config_map(&of_user), None);
        let job = ObjectRef {
            api_version: "batch/v1".to_owned(),
            kind: "Job".to_owned(),
            name: "j".to_owned(),
        };
        let ended = vec![(job, "0123456789abcdef".to_owned())];
        let ledger = Ledger {
            with_data: [].into(),
            finished: ended.clone(),
            failed: ended,
            exclusive: true,
            ..ledger
        };
        let map = ledger.to_config_map();
        let finished =
            r#"[[{"apiVersion":"batch/v1","kind":"Job","name":"j"},"0123456789abcdef"]]"#;
        assert_eq!(map["data"]["finished"], finished);
        assert_eq!(map["data"]["failed"], finished);
        assert_eq!(map["metadata"]["labels"]["krake.dev/exclusive"], "true");
        assert_eq!(Ledger::from_config_map(&map), Some(ledger));
        assert_eq!(Ledger::from_config_map(&json!({"data": {}})), None);
    }
}
