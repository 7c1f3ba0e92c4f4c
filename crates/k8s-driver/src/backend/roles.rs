//! Applies the site's policy about Roles and bindings to its cluster.
//!
//! The driver never writes a refused object, and never removes one that an earlier apply has
//! written. A refused object turns down a new application and a new version. A copy that has been
//! admitted for a failover, or that was here before, runs without it.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Code, Workload};
use krake_model::AppUid;
use krake_model::cause::{Warning, WarningKind};
use krake_workload::hooks::Chart;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::instances::labelled;
use super::{Inner, KubernetesBackend, plain};
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef};
use crate::rights::{Refusals, RightsPolicy, is_about_rights, role_of};

/// The most applications that the findings of a backend name.
pub(super) const NAMED_MAX: usize = 50;

/// The refused objects of the version of each application that was applied last.
pub(super) type Withheld = BTreeMap<AppUid, Refusals>;

/// An object of the cluster with its kind, which the items of a list lack.
fn with_kind(object: &ObjectRef, mut found: Value) -> Value {
    found["apiVersion"] = object.api_version.as_str().into();
    found["kind"] = object.kind.as_str().into();
    found
}

/// A refusal of the site's policy, with what the user and the site's operator can do.
fn advised(why: &str) -> String {
    format!(
        "{why}; remove that, or ask the site's operator to allow it with `allowed_rights` or `allowed_cluster_roles` in the node's configuration"
    )
}

/// The refusal of a whole workload, which names a Role before its binding.
fn refuse<'a>(mut refusals: impl Iterator<Item = &'a String>) -> Result<(), BackendError> {
    refusals.next().map_or(Ok(()), |why| {
        Err(BackendError::new(Code::Forbidden, advised(why)))
    })
}

impl KubernetesBackend {
    /// The policy for the federation's namespace `of` in the cluster's namespace `place`.
    pub(super) fn rights_in(&self, inner: &Inner, of: &str, place: &str) -> RightsPolicy {
        let confinement = &inner.confinement;
        (self.rights).under(
            confinement.tenancy().is_strict,
            confinement.is_closed(of, place),
        )
    }

    /// Returns the Roles and bindings that a workload has to run without.
    ///
    /// # Errors
    /// If it must not run without them: it is new here and not `may_lack`, or it has other refused
    /// ones than the version that is here.
    pub(super) async fn admit_roles(
        &self,
        inner: &Inner,
        workload: &Workload,
        may_lack: bool,
    ) -> Result<Refusals, BackendError> {
        let chart = Chart::of(&workload.components);
        let others = inner.roles_of_others(workload).await?;
        let rights = self.rights_in(inner, &workload.app.namespace, &inner.place_of(workload));
        let refusals = rights.refusals(chart.all(), &others);
        if refusals.is_empty() {
            return Ok(refusals);
        }
        match inner.ledger_of(workload.uid).await? {
            None if may_lack => {}
            None => refuse(refusals.values())?,
            // This version was admitted under an earlier policy.
            Some(ledger) if ledger.epoch == workload.epoch => {}
            // Each plain object stands alone.
            Some(_) if plain::is_plain(workload) => {}
            Some(ledger) => {
                let found = inner.read_roles(&ledger).await?;
                let before = rights.refusals(found.values(), &others);
                let is_new = |object: &ObjectRef| {
                    !ledger.objects.iter().any(|one| one.is(object))
                        || found.contains_key(object) && !before.contains_key(object)
                };
                let new = refusals.iter().filter(|(object, _)| is_new(object));
                refuse(new.map(|(_, why)| why))?;
            }
        }
        Ok(refusals)
    }

    /// The applications that have refused Roles or bindings in the cluster.
    pub(super) fn roles_in_use(&self) -> Vec<String> {
        let inner = self.inner();
        let known = inner.known.lock();
        let finding = |ledger: &Ledger| {
            let (app, namespace) = (&ledger.app, &ledger.namespace);
            let rights = self.rights_in(&inner, &app.namespace, namespace);
            let refusals = rights.refusals(&inner.cached_roles(ledger), &[]);
            let why = refusals.values().next()?;
            Some(format!(
                "{app} keeps running with permissions that a new application would not get: {why}. Ask its user to remove that, delete it in namespace `{namespace}`, or allow it"
            ))
        };
        let findings = known.values().filter_map(|known| finding(&known.ledger));
        let mut findings: Vec<String> = findings.collect();
        if findings.len() > NAMED_MAX {
            let more = findings.split_off(NAMED_MAX).len();
            findings.push(format!("{more} more applications have such permissions"));
        }
        findings
    }
}

impl Inner {
    /// The Roles and bindings of an application, as the watches show them.
    pub(super) fn cached_roles(&self, ledger: &Ledger) -> Vec<Value> {
        let objects = ledger
            .objects
            .iter()
            .filter(|object| is_about_rights(object));
        let found = objects.filter_map(|object| {
            let found = self.cache.find(ledger.uid, object, &ledger.namespace)?;
            Some(with_kind(object, Value::clone(&found)))
        });
        found.collect()
    }

    /// The Roles beside a workload that its bindings name. Without the right to read them, none is
    /// known.
    async fn roles_of_others(&self, workload: &Workload) -> Result<Vec<Value>, BackendError> {
        let named = workload.components.iter().filter_map(role_of);
        let named: Vec<_> = named.filter(|(kind, _)| *kind == "Role").collect();
        if named.is_empty() {
            return Ok(Vec::new());
        }
        self.load().await?;
        let (version, place) = ("rbac.authorization.k8s.io/v1", self.place_of(workload));
        let roles = match self.list_all(version, "Role", Some(&place)).await {
            Err(error) if !error.code.is_temporary() => Vec::new(),
            roles => roles?,
        };
        let is_meant = |role: &DynamicObject| {
            let name = role.metadata.name.as_deref().unwrap_or_default();
            labelled(&role.metadata) != Some(workload.uid) && named.contains(&("Role", name))
        };
        let roles = roles.into_iter().filter(is_meant);
        Ok(roles.map(|role| json!(role)).collect())
    }

    /// The Roles and bindings of an application, as they are in the cluster now.
    async fn read_roles(
        &self,
        ledger: &Ledger,
    ) -> Result<BTreeMap<ObjectRef, Value>, BackendError> {
        let mut all = BTreeMap::new();
        for object in ledger.objects.iter().filter(|one| is_about_rights(one)) {
            let (version, kind) = (&object.api_version, &object.kind);
            let (resource, namespaced) = self.cluster.resource(version, kind).await?;
            let api = self.api(&resource, namespaced.then_some(&ledger.namespace));
            if let Some(found) = call(&object.to_string(), api.get_opt(&object.name)).await? {
                all.insert(object.clone(), with_kind(object, json!(found)));
            }
        }
        Ok(all)
    }

    /// Why the driver does not write this object of an application.
    pub(super) fn why_withheld(&self, uid: AppUid, object: &ObjectRef) -> Option<String> {
        Some(advised(self.withheld.lock().get(&uid)?.get(object)?))
    }

    /// The warning for an application that lacks a refused object.
    pub(super) fn lacking(&self, ledger: &Ledger) -> Option<Warning> {
        let withheld = self.withheld.lock();
        let lacking = withheld.get(&ledger.uid)?.iter().filter(|(object, _)| {
            let found = self.cache.find(ledger.uid, object, &ledger.namespace);
            found.is_none() && !self.cache.is_listing(&object.api_version, &object.kind)
        });
        let (objects, whys): (_, Vec<_>) = lacking.map(|(it, why)| (it.title(), why)).unzip();
        Some(Warning {
            objects,
            ..Warning::new(WarningKind::RoleRefused, &advised(whys.first()?))
        })
    }
}
