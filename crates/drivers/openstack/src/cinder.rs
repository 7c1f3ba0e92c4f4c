//! What Cinder offers to machines whose flavour has no disk.

use std::time::Duration;

use krake_driver::{BackendError, Code};
use reqwest::Method;
use serde_json::Value;

use crate::client::{Client, Service};
use crate::offer::{has_zone, limit, number};

/// The site must go on reporting its machines while Cinder hangs.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// What is left of the project's quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) bytes: u64,
    pub(crate) volumes: u64,
}

async fn get(client: &Client, path: &str) -> Result<Value, BackendError> {
    let answer = client.call(Service::Cinder, Method::GET, path, None);
    tokio::time::timeout(ANSWER_TIME, answer)
        .await
        .map_err(|_| BackendError::new(Code::Unreachable, "Cinder does not answer in time"))?
}

/// The zone for the volumes of machines in `zone`. Many clouds have other zones for volumes than
/// for machines, and Cinder then chooses one.
pub(crate) async fn zone(
    client: &Client,
    zone: Option<&str>,
) -> Result<Option<String>, BackendError> {
    let zones = get(client, "os-availability-zone").await?;
    Ok(zone
        .filter(|zone| has_zone(&zones, zone))
        .map(str::to_owned))
}

impl Quota {
    /// `None` if Cinder does not say.
    pub(crate) async fn read(client: &Client) -> Option<Self> {
        let answer = get(client, "limits").await.ok()?;
        let limits = Some(&answer["limits"]["absolute"]).filter(|limits| limits.is_object())?;
        let free =
            |most: &str, used: &str| limit(&limits[most]).saturating_sub(number(&limits[used]));
        Some(Self {
            bytes: free("maxTotalVolumeGigabytes", "totalGigabytesUsed") << 30,
            volumes: free("maxTotalVolumes", "totalVolumesUsed"),
        })
    }

    /// What is left after one more volume, if that fits.
    pub(crate) fn after(self, bytes: u64) -> Option<Self> {
        Some(Self {
            bytes: self.bytes.checked_sub(bytes)?,
            volumes: self.volumes.checked_sub(1)?,
        })
    }
}
