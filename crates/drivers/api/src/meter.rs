//! What the pods of applications have used.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::{AppKey, AppUid, Resources, Timestamp};

/// The time for which a pod had a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodTime {
    /// Identifies the pod at its backend.
    pub id: u64,
    /// Its application. A pod that no application owns has that of its namespace's plain objects.
    pub app: AppKey,
    /// The identity of the application that owns it.
    pub uid: Option<AppUid>,
    /// The name of its Job.
    pub job: Option<String>,
    /// Its requests.
    pub requests: Resources,
    /// What reports add for its containers without requests.
    pub assumed: Resources,
    /// Its devices, such as `nvidia.com/gpu`.
    pub devices: Vec<(Arc<str>, u64)>,
    /// The models of those devices for which its machine names one.
    pub models: BTreeMap<Arc<str>, Arc<str>>,
    /// When it was scheduled.
    pub from: Timestamp,
    /// When it ended.
    pub to: Option<Timestamp>,
}
