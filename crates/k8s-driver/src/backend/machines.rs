//! Applies the objects of virtual machines without losing data.
//!
//! The ledger lists the disks and machines that have had data. An apply never creates those again.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::{Answered, BackendError, Code, Workload};
use krake_model::cause::Warning;
use krake_model::command::Action;
use krake_model::keys::UNCHECKED_ANNOTATION;
use krake_model::resources::parse_quantity;
use krake_model::{AppKey, AppUid};
use krake_workload::data::CLAIM;
use krake_workload::machines::{MACHINE, why_not_checked};
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};

use super::{Inner, Known, KubernetesBackend};
use crate::cluster::call;
use crate::kubevirt::{self, SOURCE, build_of, data_of, is_awaited};
use crate::ledger::{Ledger, ObjectRef};

/// Why an object that has had data is not ready when it does not exist.
pub(super) fn missing(app: &AppKey) -> String {
    format!(
        "it is missing. It had data, so it is not rebuilt: delete the application, or start it elsewhere with {}",
        app.command(Action::AbandonData("SITE"))
    )
}

/// The most machines that one finding names.
const NAMED_MAX: usize = 20;

async fn read(api: &Api<DynamicObject>, object: &ObjectRef) -> Result<Option<Value>, BackendError> {
    let found = call(&object.to_string(), api.get_opt(&object.name)).await?;
    Ok(found.map(|found| json!(found)))
}

/// Adapts a rendered manifest to the object that exists. Refuses to rebuild one with data.
pub(super) async fn keep_built(
    api: &Api<DynamicObject>,
    object: &ObjectRef,
    namespace: &str,
    answered: &Answered,
    manifest: &mut Value,
) -> Result<(), BackendError> {
    if build_of(manifest).is_none() {
        return Ok(());
    }
    let found = read(api, object).await?;
    if object.kind == MACHINE {
        kubevirt::prepare_restarts(manifest, found.as_ref(), namespace);
        let same = found
            .as_ref()
            .filter(|one| build_of(one) == build_of(manifest));
        let waits = same.map_or(answered.is_some(), |one| is_awaited(one, answered));
        if let Some(annotations) = manifest["metadata"]["annotations"].as_object_mut() {
            annotations.retain(|key, _| waits || key != UNCHECKED_ANNOTATION);
        }
    }
    let Some(found) = found else {
        return Ok(());
    };
    // With a UID, the apply fails instead of creating an object that was removed in the meantime.
    manifest["metadata"]["uid"] = found["metadata"]["uid"].clone();
    match object.kind.as_str() {
        // CDI refuses changes, and the operator may have mapped the image to another reference.
        SOURCE => manifest["spec"] = found["spec"].clone(),
        CLAIM => {
            // A disk never shrinks.
            let size = |one: &Value| {
                parse_quantity(one["spec"]["resources"]["requests"]["storage"].as_str()?).ok()
            };
            if size(&found) > size(manifest) {
                manifest["spec"]["resources"] = found["spec"]["resources"].clone();
            }
            // A claim that was set aside has no source, and cannot get one.
            if let Some(spec) = manifest["spec"].as_object_mut() {
                spec.retain(|key, _| key != "dataSourceRef" || !found["spec"][key].is_null());
            }
        }
        MACHINE
            if data_of(&found).is_some()
                && build_of(&found) != build_of(manifest)
                && !kubevirt::is_resized_by(&found, manifest) =>
        {
            let message = format!("{object} has data, and this version would rebuild it");
            return Err(BackendError::new(Code::Invalid, message));
        }
        _ => {}
    }
    Ok(())
}

impl KubernetesBackend {
    /// A workload as the rest of the driver sees it: with KubeVirt's objects for its machines.
    pub(super) fn rendered<'a>(
        &self,
        workload: &'a Workload,
    ) -> Result<Cow<'a, Workload>, BackendError> {
        kubevirt::rendered(workload, &self.images, || {
            let inner = self.inner();
            let (tenancy, place) = (inner.confinement.tenancy(), inner.place_of(workload));
            let gateway = tenancy.gateway_sources.iter().copied().map(Into::into);
            kubevirt::Sources {
                is_closed: inner.confinement.is_closed(&workload.app.namespace, &place),
                networks: gateway
                    .chain(inner.config.reachable.machines_from.clone())
                    .collect(),
                gateway_namespace: inner.gateway_namespace(&tenancy),
            }
        })
    }

    /// The same for other applications. One that cannot be rendered has no machines here.
    pub(super) fn all_rendered(&self, workloads: &[Arc<Workload>]) -> Vec<Arc<Workload>> {
        let one = |workload: &Arc<Workload>| match self.rendered(workload) {
            Ok(Cow::Owned(rendered)) => Arc::new(rendered),
            _ => Arc::clone(workload),
        };
        workloads.iter().map(one).collect()
    }
}

impl Inner {
    /// Refuses a copy that has started here, if both its ledger and one of its disks are gone.
    pub(super) async fn require_disks(&self, workload: &Workload) -> Result<(), BackendError> {
        if !workload.has_started || self.known.lock().contains_key(&workload.uid) {
            return Ok(());
        }
        let is_disk = |one: &&Value| one["kind"] == CLAIM && data_of(one).is_some();
        let disks: Vec<ObjectRef> = workload
            .components
            .iter()
            .filter(is_disk)
            .filter_map(ObjectRef::of)
            .collect();
        for disk in disks {
            let api = self.core(CLAIM, Some(&self.place_of(workload))).await?;
            if read(&api, &disk).await?.is_none() {
                return Err(BackendError::new(
                    Code::Conflict,
                    format!("{disk}: {}", missing(&workload.app)),
                ));
            }
        }
        Ok(())
    }

    /// Whether a prepared manifest may be applied. A machine of another build is removed first, or
    /// stopped if it has data.
    pub(super) async fn may_build(
        &self,
        api: &Api<DynamicObject>,
        object: &ObjectRef,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<bool, BackendError> {
        if manifest["metadata"]["uid"].is_null() {
            return Ok(!ledger.with_data.contains(object));
        }
        let found = match object.kind == MACHINE {
            true => read(api, object).await?,
            false => None,
        };
        let Some(found) = found.filter(|found| build_of(found) != build_of(manifest)) else {
            return Ok(true);
        };
        let first = (self.unready_replica(ledger, object, manifest))
            .filter(|_| kubevirt::health(&found).is_ready());
        let is_halted = found["spec"]["runStrategy"] == "Halted";
        let why = if let Some(first) = first {
            format!("{object} waits for its turn: {first}")
        } else if data_of(&found).is_none() {
            self.remove_one(ledger.uid, object, &ledger.namespace)
                .await?;
            format!("{object} is being replaced by its new version")
        } else if is_halted && found["status"]["printableStatus"] == "Stopped" {
            return Ok(true);
        } else {
            // KubeVirt uses a new size only for the next start.
            let halt = Patch::Merge(json!({"spec": {"runStrategy": "Halted"}}));
            let params = PatchParams::default();
            call(&object.to_string(), api.patch(&object.name, &params, &halt)).await?;
            format!("{object} is being stopped for its new size")
        };
        Err(BackendError::new(Code::Busy, why))
    }

    /// Why another replica of a machine is not ready. Those before it need the build of `manifest`.
    fn unready_replica(
        &self,
        ledger: &Ledger,
        object: &ObjectRef,
        manifest: &Value,
    ) -> Option<String> {
        let place = |one: &ObjectRef| {
            let (stem, index) = one.name.rsplit_once('-').filter(|_| one.kind == MACHINE)?;
            Some((stem.to_owned(), index.parse::<u64>().ok()?))
        };
        let own = place(object)?;
        ledger.objects.iter().find_map(|other| {
            let (_, index) = place(other).filter(|other| other.0 == own.0 && other.1 != own.1)?;
            let found = self.cache.get(ledger.uid, other, &ledger.namespace);
            let why = match found.filter(|one| index > own.1 || build_of(one) == build_of(manifest))
            {
                Some(found) => kubevirt::health(&found).message?,
                None => "it does not have this version yet".to_owned(),
            };
            Some(format!("{other}: {why}"))
        })
    }

    pub(super) fn answers(&self) -> Answered {
        self.answered.lock().clone()
    }

    /// The rendered machines of an application that the cluster has.
    pub(super) fn machines_of(&self, ledger: &Ledger) -> Vec<Arc<Value>> {
        let machines = ledger.objects.iter().filter(|one| one.kind == MACHINE);
        let found = machines.filter_map(|one| self.cache.get(ledger.uid, one, &ledger.namespace));
        found.filter(|found| build_of(found).is_some()).collect()
    }

    /// Whether an apply has to note that a machine needs no more checks.
    pub(super) fn has_new_answer(&self, ledger: &Ledger) -> bool {
        let mut machines = self.machines_of(ledger).into_iter();
        machines.any(|one| {
            kubevirt::unchecked_port(&one).is_some() && !is_awaited(&one, &self.answers())
        })
    }

    /// The warning for an application whose machines no gateway checks.
    pub(super) fn why_not_checked(&self, ledger: &Ledger) -> Option<Warning> {
        self.machines_of(ledger).first()?;
        why_not_checked(self.answers().is_some(), true)
    }

    /// One finding for each risk that machines with kept disks run at a restart or a drain.
    pub(super) fn machines_at_risk(&self) -> Vec<String> {
        let mut at_risk = BTreeMap::<&str, Vec<String>>::new();
        for Known { ledger, .. } in self.known.lock().values() {
            let machines = ledger.objects.iter().filter(|one| one.kind == MACHINE);
            for object in machines {
                let found = self.cache.get(ledger.uid, object, &ledger.namespace);
                for risk in found.iter().flat_map(|found| kubevirt::risks(found)) {
                    let name = format!("{}/{}", ledger.namespace, object.name);
                    at_risk.entry(risk).or_default().push(name);
                }
            }
        }
        let finding = |(risk, mut names): (&str, Vec<String>)| {
            names.sort();
            if names.len() > NAMED_MAX {
                let more = names.split_off(NAMED_MAX).len();
                names.push(format!("and {more} more"));
            }
            format!(
                "machines with kept disks {risk}: {}. docs/backends/kubevirt.md has the steps",
                names.join(", ")
            )
        };
        at_risk.into_iter().map(finding).collect()
    }

    /// Records, in memory, the disks and machines that have data now.
    pub(super) fn note_data(&self, known: &mut Known) {
        let ledger = &mut known.ledger;
        for object in &ledger.objects {
            if [CLAIM, MACHINE].contains(&object.kind.as_str())
                && let Some(found) = self.cache.get(ledger.uid, object, &ledger.namespace)
                && kubevirt::has_data(&found)
                && ledger.with_data.insert(object.clone())
            {
                (known.has_run, known.noted) = (true, false);
            }
        }
    }

    /// The state of an application, with the data that it has got since it was last observed.
    pub(super) fn known_with_data(&self, uid: AppUid) -> Option<Known> {
        let mut all = self.known.lock();
        let known = all.get_mut(&uid)?;
        if known.deleting_since.is_none() {
            self.note_data(known);
        }
        Some(known.clone())
    }

    /// Forgets the data of a copy that is being deleted. If the application returns before the
    /// deletion ends, its machines are created again on the disks that it is given.
    pub(super) async fn forget_data(&self, ledger: &Ledger) -> Result<(), BackendError> {
        if ledger.with_data.is_empty() {
            return Ok(());
        }
        let mut ledger = ledger.clone();
        ledger.with_data.clear();
        // Other errors must not stop the deletion: the namespace may be gone.
        if let Err(error) = self.write_ledger(&ledger, false).await
            && error.code == Code::Unreachable
        {
            return Err(error);
        }
        if let Some(known) = self.known.lock().get_mut(&ledger.uid) {
            known.ledger.with_data.clear();
        }
        Ok(())
    }
}
