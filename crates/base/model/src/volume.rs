//! Kept volumes: volumes that no copy uses any more, and that Krake has not deleted.

use std::sync::LazyLock;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::decision::Target;
use crate::origin::Origin;
use crate::schema::structural_schema;
use crate::{AppKey, AppUid, Epoch, Timestamp};

/// Why no copy uses a volume any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeptReason {
    /// The application has moved or failed over.
    Moved,
    /// A later version of the application does not have the claim.
    Removed,
    /// The application was deleted.
    Deleted,
    /// No manifest creates or names the claim. Krake does not copy it, and deletes it only by name.
    Unowned,
}

/// Whether the writes in a kept volume exist elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Writes {
    /// Some may exist nowhere else.
    OnlyHere,
    /// A move has copied all of them to another site.
    Copied,
    /// The volume was a standby, so it is itself a copy.
    Standby,
}

/// How long a site keeps volumes: its `keep_volumes_for`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// A volume expires only if its writes exist elsewhere, or its user has confirmed their loss.
    #[default]
    SparesLastCopy,
    /// The operator has chosen this time, also for the only copy of some data.
    For(Duration),
    /// No volume expires.
    Forever,
}

impl Retention {
    /// How long a volume is kept. `is_expendable`: its writes exist elsewhere, or their loss was
    /// confirmed.
    pub fn time(self, is_expendable: bool) -> Option<Duration> {
        match self {
            Self::SparesLastCopy => is_expendable.then_some(Duration::from_secs(30 * 86_400)),
            Self::For(time) => Some(time),
            Self::Forever => None,
        }
    }

    /// The end of a volume whose time begins `now`.
    pub fn end(self, is_expendable: bool, now: Timestamp) -> Option<Timestamp> {
        let time = self.time(is_expendable)?;
        Some(now.plus_millis(time.as_millis() as i64))
    }
}

/// What a site notes on a volume that it keeps. The backend stores it with the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Keeping {
    /// The application that used the volume.
    pub app: AppKey,
    /// The identity of that application.
    pub uid: AppUid,
    /// The last assignment under which the application used it.
    pub epoch: Epoch,
    /// The name by which the application knows the claim.
    pub claim: String,
    /// The object among the manifests that the claim comes from, as `Kind/name`. For an unowned
    /// claim, it is the Namespace if that is adopted, and otherwise empty.
    pub source: String,
    /// Why the application does not use it any more.
    pub reason: KeptReason,
    /// Since when it is kept.
    pub since: Timestamp,
    /// When the site deletes it. `None`: it has no end, at least for now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
    /// Whether it can get an end. Nodes up to version 0.8 only note the end itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_expire: bool,
    /// Whether its writes exist elsewhere. A stored volume may lack that note.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<Writes>,
    /// Whether its reason was [`KeptReason::Removed`] before the application moved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_removed: bool,
    /// Where its data comes from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<Origin>>,
}

impl Keeping {
    /// Whether an earlier application of the same name has left the volume to the one with `uid`.
    /// Plain objects are deleted one by one, so their volumes are removed before their Application.
    pub fn is_left_to(&self, uid: AppUid) -> bool {
        let is_plain = self.app.name == crate::plain::APP;
        self.uid != uid
            && (self.reason == KeptReason::Deleted
                || (is_plain && self.reason == KeptReason::Removed))
    }
}

/// A kept volume as its backend sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeptVolume {
    /// What the site has noted.
    #[serde(flatten)]
    pub keeping: Keeping,
    /// Identifies the volume at its backend. No later one has the same id.
    pub id: String,
    /// Where the backend has it: `NAMESPACE/CLAIM` in Kubernetes.
    pub location: String,
    /// Its size, such as `20Gi`.
    pub size: String,
    /// Whether it has storage. A claim that never got any has no data.
    pub bound: bool,
    /// Whether the site can set it aside, so that a new copy starts with empty volumes.
    pub can_set_aside: bool,
}

impl KeptVolume {
    /// Whether it still has the name of its claim.
    pub fn is_in_place(&self) -> bool {
        self.location.rsplit('/').next() == Some(&self.keeping.claim)
    }

    /// Whether both are the same volume, and no copy has used it in between.
    pub fn is(&self, other: &Self) -> bool {
        self.id == other.id && self.keeping.epoch == other.keeping.epoch
    }
}

/// The `spec` of a Volume object. Its site writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// The backend that has the volume.
    #[serde(flatten)]
    pub target: Target,
    /// The volume.
    #[serde(flatten)]
    pub volume: KeptVolume,
}

/// An application's data at sites that its constraints on labels exclude: `status.excludedData`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ExcludedData {
    /// One sentence for each volume, standby or old copy, which begins with its site.
    pub items: Vec<String>,
    /// The command that deletes the kept volumes among these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// Whether the list is about to change without its user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_changing: bool,
}

impl ExcludedData {
    /// That of an Application.
    pub fn of(app: &Value) -> Option<Self> {
        Self::deserialize(app["status"].get("excludedData")?).ok()
    }

    /// What its user can do.
    pub fn remedy(&self) -> String {
        match &self.command {
            Some(command) => format!("{command} deletes the kept volumes permanently"),
            None if self.is_changing => "wait until Krake has removed or kept that data".to_owned(),
            None => "see docs/reference/data.md#data-at-excluded-sites".to_owned(),
        }
    }
}

/// The fields of [`VolumeSpec`] that users read.
#[derive(JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(dead_code, reason = "only its schema is used")]
struct Explained {
    /// The site that has the volume.
    site: String,
    /// The name by which the application knows the claim.
    claim: String,
    /// The namespace and the name of the claim in the site's cluster.
    location: String,
    /// The size of the volume.
    size: String,
    /// Why no copy uses the volume any more.
    reason: KeptReason,
    /// The instant of its data. Volumes of one application, site and instant belong together.
    since: String,
    /// Whether its writes exist elsewhere. Absent if that is unknown.
    writes: Option<Writes>,
    /// Where its data comes from. Absent if that is unknown.
    origin: Option<ExplainedOrigin>,
    /// When the site deletes the volume. Absent while the volume has no end.
    until: Option<String>,
    /// Whether the site can set the volume aside, so that the application starts there with empty
    /// volumes. That needs the right to patch persistent volumes.
    can_set_aside: bool,
}

/// The fields of [`Origin`] that users read.
#[derive(JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(dead_code, reason = "only its schema is used")]
struct ExplainedOrigin {
    /// When the volume began empty, or the instant of the data that it continues.
    since: Option<String>,
    /// The site of the volume that it continues. Absent if it began empty.
    from: Option<String>,
    /// When its application began with empty volumes. All copies of that data have the same time.
    began: Option<String>,
    /// Whether the volume looked emptied or damaged when it was last used.
    looks_lost: Option<bool>,
}

impl VolumeSpec {
    /// The schema of `spec`, for `kubectl explain`.
    pub fn schema() -> &'static Value {
        static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
            let mut schema = structural_schema::<Explained>();
            schema["x-kubernetes-preserve-unknown-fields"] = true.into();
            schema["properties"]["origin"]["x-kubernetes-preserve-unknown-fields"] = true.into();
            schema
        });
        &SCHEMA
    }

    /// The name of the object: application, site, backend unless it is the default, and claim.
    pub fn name(&self) -> String {
        /// Kubernetes' limit of names, less the room for the id.
        const BYTES_MAX: usize = 240;
        let claim = self.volume.location.rsplit('/').next().unwrap_or_default();
        let place = self.target.to_string().replace('/', ".");
        let name = format!("{}.{place}.{claim}", self.volume.keeping.app.name);
        match name.get(..BYTES_MAX) {
            Some(start) => format!("{start}{:.8}", self.volume.id),
            None => name,
        }
    }
}
