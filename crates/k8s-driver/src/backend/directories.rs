//! Keeps transfers and deletions away from [directories](crate::directories) that another volume
//! has.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use krake_model::Viewed as _;
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde_json::{Value, json};
use tracing::info;

use super::Inner;
use super::release::merge;
use super::roles::NAMED_MAX;
use crate::cluster::call;
use crate::directories::{Directories, is_going, is_named_after};
use crate::movers::{MANUAL, busy, refused};

const VOLUME: &str = "PersistentVolume";
/// How often the driver lists the volumes without a deletion or a transfer.
const PAUSE: Duration = Duration::from_secs(30);

impl Inner {
    /// The volumes of the cluster. None is known if the node may not list them.
    pub(super) async fn directories(&self) -> Result<Directories, BackendError> {
        let listed = async {
            let (api, params) = (self.core(VOLUME, None).await?, ListParams::default());
            call("listing the persistent volumes", api.list(&params)).await
        };
        match listed.await {
            Ok(all) => Ok(Directories::new(all.iter().map(|one| json!(one)).collect())),
            Err(error) if matches!(error.code, Code::Forbidden | Code::Unsupported) => {
                Ok(Directories::default())
            }
            Err(error) => Err(error),
        }
    }

    async fn correct_policy(&self, all: &Directories, volume: &Value) -> Result<(), BackendError> {
        if let Some(patch) = all.correction(volume) {
            let (name, policy) = (volume.view().name(), &patch["spec"]);
            let patched = merge(&self.core(VOLUME, None).await?, name, &patch).await;
            patched.map_err(|mut error| {
                if let Some(other) = all.sharing(volume).map(|it| it.view().name()) {
                    error.message = format!(
                        "volume `{name}` has the directory of volume `{other}`, and its deletion would remove that: {}; see {MANUAL}",
                        error.message
                    );
                }
                error
            })?;
            info!(volume = name, %policy, "a volume is retained exactly while another one has its directory");
        }
        Ok(())
    }

    /// Call this before the deletion of the claim with this UID. It makes the cluster retain the
    /// volume if another one has its directory, and fails if that is not possible.
    pub(super) async fn spare_directory(&self, uid: Option<&str>) -> Result<(), BackendError> {
        let all = self.directories().await?;
        match uid.and_then(|uid| all.of_claim(uid)) {
            Some(volume) => self.correct_policy(&all, volume).await,
            None => Ok(()),
        }
    }

    /// The same for all claims in these namespaces, because controllers delete claims too.
    pub(super) async fn spare_directories(
        &self,
        mut places: BTreeSet<String>,
    ) -> Result<(), BackendError> {
        let capacity = self.capacity.get();
        places.retain(|place| capacity.is_some_and(|all| !all.volumes(place).is_empty()));
        if places.is_empty() {
            return Ok(());
        }
        let all = self.directories().await?;
        for volume in &all.volumes {
            let place = volume["spec"]["claimRef"]["namespace"].as_str();
            if place.is_some_and(|place| places.contains(place)) {
                self.correct_policy(&all, volume).await?;
            }
        }
        Ok(())
    }

    /// The same for all of the site's namespaces, when that is due. A smaller StatefulSet can
    /// delete claims without any deletion by the driver.
    pub(super) async fn look_at_directories(&self) -> Result<(), BackendError> {
        if self.spared.lock().is_some_and(|at| at.elapsed() < PAUSE) {
            return Ok(());
        }
        *self.spared.lock() = Some(Instant::now());
        let places = self.used.lock().clone();
        self.spare_directories(places).await
    }

    /// Fails if another volume has the directory of one of these claims of a transfer. Returns the
    /// UIDs of those that have a volume.
    pub(super) async fn check_directories(
        &self,
        claims: &[&Value],
    ) -> Result<Vec<String>, BackendError> {
        let (all, mut checked) = (self.directories().await?, Vec::new());
        for claim in claims {
            let uid = claim.view().uid();
            let (name, volume) = (claim.view().name(), all.of_claim(uid));
            let Some((volume, other)) = volume.and_then(|one| Some((one, all.sharing(one)?)))
            else {
                checked.extend(volume.map(|_| uid.to_owned()));
                continue;
            };
            let why = format!(
                "the storage has given claim `{name}` the directory of volume `{}`",
                other.view().name()
            );
            if is_going(other) {
                return Err(busy(format!("{why}, which is still being deleted")));
            }
            self.correct_policy(&all, volume).await?;
            return Err(refused(format!(
                "{why}, so it cannot hold a copy. Delete that volume, or choose another site; see {MANUAL}"
            )));
        }
        Ok(checked)
    }

    /// The findings about kept volumes whose directory another volume has.
    pub(super) async fn shared_directories(&self) -> Vec<String> {
        let kept = self.kept_claims(None).await.unwrap_or_default();
        if kept.is_empty() {
            return Vec::new();
        }
        let all = self.directories().await.unwrap_or_default();
        let findings = kept.iter().filter_map(|(claim, kept)| {
            let other = all.sharing(all.of_claim(&claim.uid()?)?)?.view().name();
            Some(format!(
                "the kept volume `{}` of {} is no separate copy: volume `{other}` has the same directory. Its deletion leaves the files; see {MANUAL}",
                kept.location, kept.keeping.app
            ))
        });
        findings.take(NAMED_MAX).collect()
    }

    /// Whether a new claim of this name would get the directory of a volume. Setting that aside
    /// would separate nothing.
    pub(super) async fn would_share(
        &self,
        volume: Option<&str>,
        claim: &str,
    ) -> Result<bool, BackendError> {
        let Some(name) = volume else {
            return Ok(false);
        };
        let found = async { call(name, self.core(VOLUME, None).await?.get_opt(name)).await };
        match found.await {
            Err(error) if error.code.is_temporary() => Err(error),
            found => Ok(found.is_ok_and(|found| is_named_after(&json!(found), claim))),
        }
    }
}
