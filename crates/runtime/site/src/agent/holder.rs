//! Takes from the records of a sealed application all that its users have not signed, before the
//! agent decides. An owner still chooses the sites, the times and one of the signed revisions.

pub(super) mod custody;
mod marks;
pub(super) mod offers;
mod questions;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use krake_agent::custody::is_at_several;
use krake_agent::orders::{Application, LAST, Order, Records, Removal};
use krake_agent::transfers::Duty;
use krake_agent::volumes::Disposal;
use krake_driver::{BackendError, Code};
use krake_model::assignment::Assigned;
use krake_model::keys::OBJECT;
use krake_model::several::{JobsAt, Variant};
use krake_model::volume::KeptReason;
use krake_model::{AppKey, AppUid, Viewed as _, loss};
use krake_node_catalog::controller::Queue;
use krake_node_catalog::sealed::{Refusal, View, recorded};
use krake_owner::transfers::loss_id;
use krake_seal::signed::Signed;
use krake_seal::values::has_secrets;
use krake_seal::whole::of_application;
use krake_spec::home::Home;
use krake_workload::jobs::may_end;
use krake_workload::machines::is_machine;
use krake_workload::reserved::OF_SEALS;
use krake_workload::scalers::scalers_of;
use krake_workload::shipped::is_shipped;
use krake_workload::title;
use krake_workload::variant::source_digest;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::assignments::Read;
use super::context::{Context, part};

/// Closes the namespace to the pods of other applications. Those of the site's operator pass.
fn policy(app: &AppKey, manifests: &[Value]) -> Value {
    let mut policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": format!("{OF_SEALS}{}", app.name)},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"],
            "ingress": [{"from": krake_k8s_driver::sealed_peers()}]}});
    if manifests.iter().all(is_shipped) {
        policy["metadata"]["annotations"][OBJECT] = "seal".into();
    }
    policy
}

/// The manifests that an assignment may mean.
fn candidates(application: &Application) -> Vec<Value> {
    let newest = &application.spec.source.manifests;
    let mut all = newest.clone();
    if let Some(history) = &application.history {
        let earlier = history.revisions.iter();
        all.extend(
            earlier
                .filter_map(|one| history.manifests(one, newest))
                .flatten(),
        );
    }
    all.extend(
        application
            .bundle
            .iter()
            .flat_map(|one| one.manifests.clone()),
    );
    all
}

part! {
    /// This site's part in sealed namespaces.
    pub struct Holder {
        uses { context: Context }
        state {
            /// The namespace that is being sealed. Nothing may start in it meanwhile.
            sealing: Mutex<Weak<String>>,
            queue: Queue<upkeep::Task>,
            /// The version of each seal that all of its holders have answered with.
            agreed: Mutex<BTreeMap<String, Signed>>,
        }
    }
}

impl Holder {
    /// The variant that the spec gives a backend of this site. `told` is the owner's.
    fn variant(
        &self,
        application: &Application,
        backend: &str,
        told: Option<Variant>,
    ) -> Option<Variant> {
        let (federation, spec) = (&self.context.federation, &application.spec);
        let bundle = application.bundle.as_ref();
        let overrides = bundle.map_or(&spec.overrides, |one| &one.overrides);
        let mut variant = told.or_else(|| (!overrides.is_empty()).then(Variant::default))?;
        let labels = federation.seals.labels.get(backend).cloned();
        let labels = labels.unwrap_or_default();
        let is_meant = |text: &String| {
            Home::parse(text, &BTreeMap::new())
                .is_ok_and(|one| one.is_at(&federation.site, &labels))
        };
        let all = 0..overrides.len();
        variant.overrides =
            Vec::from_iter(all.filter(|at| overrides[*at].sites.iter().all(is_meant)));
        let placement = spec.placement.clone().unwrap_or_default();
        variant.without_jobs &= is_at_several(spec) && placement.jobs != Some(JobsAt::Each);
        let divides = placement.replicas.is_some_and(|how| how != "each");
        let manifests = bundle.map_or(&spec.source.manifests, |one| &one.manifests);
        variant.shares.retain(|name, share| {
            let own = manifests.iter().find(|one| title(one) == *name);
            let most = own.map(|one| one["spec"]["replicas"].as_u64().unwrap_or(1));
            divides && Some(u64::from(*share)) <= most
        });
        Some(variant)
    }

    /// Keeps of an assignment what an owner may decide.
    fn restrict_assignment(&self, application: &Application, assign: &mut Assigned) {
        let (own, site) = (self.context.federation.own, &self.context.federation.site);
        let all = candidates(application);
        let jobs = all.iter().filter(|manifest| may_end(manifest));
        let jobs = Vec::from_iter(jobs.map(source_digest));
        assign.carry_over.completed.retain(|one| jobs.contains(one));
        assign.replicas.retain(|name, count| {
            let named = all.iter().filter(|one| title(one) == *name);
            let most = named
                .flat_map(|one| scalers_of(one, &all))
                .map(|one| one.most)
                .max();
            *count = u64::from(*count).min(most.unwrap_or(0)) as u32;
            *count > 0
        });
        if let Some(copy) = assign.copies.iter_mut().find(|one| one.target.node == own) {
            copy.target.site = site.to_string();
            let told = assign.variant.take().map(|told| *told);
            assign.variant = (self.variant(application, &copy.target.backend, told)).map(Box::new);
        }
        for one in assign.transfers.iter_mut().filter(|one| one.to.node == own) {
            one.to.site = site.to_string();
            one.variant = self.variant(application, &one.to.backend, one.variant.take());
        }
    }

    /// Removes from the owner's records what only a user may decide.
    pub(super) fn restrict(&self, view: &View<'_>, records: &mut Records) {
        let (whole, holding) = (&view.whole, view.holding);
        let is_confirmed = |uid| whole.deletes(&of_application(uid));
        for tombstone in &mut records.tombstones {
            tombstone.deletes_volumes &= is_confirmed(tombstone.uid);
        }
        let Some(application) = &mut records.application else {
            return;
        };
        if application.deletion == Some(Disposal::Delete) && !is_confirmed(application.uid) {
            application.deletion = Some(Disposal::Keep(KeptReason::Deleted));
            if whole.has_data_since.is_some() {
                let name = &whole.app.name;
                holding.report(format_args!(
                    "the deletion of the volumes of {name}, for which no user has asked"
                ));
            }
        }
        // With overrides, an earlier revision comes as a bundle.
        application
            .history
            .take_if(|_| !application.spec.overrides.is_empty());
        if let Some(history) = &mut application.history {
            history.revisions.retain(|one| one.overrides.is_empty());
        }
        if let Some((assign, _)) = &mut records.assign {
            self.restrict_assignment(application, assign);
            for transfer in &mut assign.transfers {
                if let Some(alarm) = &mut transfer.alarm {
                    let confirmed = loss::confirmed(&view.application().unwrap_or_default());
                    alarm.is_accepted &= confirmed.contains(&loss_id(&transfer.id, alarm));
                }
            }
        }
    }

    /// Whether another application has this identity here. Backends know copies only by it.
    pub(super) fn is_impostor(&self, app: &AppKey, uid: AppUid) -> bool {
        let seals = &self.context.federation.seals;
        if seals.is_empty() {
            return false;
        }
        let owners = [seals.app_of(uid), self.context.ledger.app_of(&uid)];
        let other = owners.into_iter().flatten().find(|other| other != app);
        if let Some(holding) = other.as_ref().and_then(|other| seals.get(&other.namespace)) {
            holding.report(format_args!(
                "{app}, which claims the identity of an application"
            ));
        }
        other.is_some()
    }

    /// Opens the manifests of a sealed application, and adds the NetworkPolicy. If it is not signed,
    /// or this site is no holder, nothing of it starts or is sent.
    pub(super) async fn unseal(
        &self,
        app: &AppKey,
        read: &Read,
        orders: &mut [(AppUid, Order)],
        duties: &mut Vec<Duty>,
    ) -> Result<(), String> {
        let federation = &self.context.federation;
        let holding = federation.seals.get(&app.namespace);
        if let Some(holding) = &holding {
            // No earlier whole counts after a restart either.
            let saved = holding.save(&app.name, |_| ()).await;
            saved.map_err(|error| format!("{error:#}"))?;
        } else if recorded(&federation.catalog, &app.namespace).is_none() {
            return Ok(());
        }
        let unread = read
            .records
            .application
            .as_ref()
            .and_then(|one| one.unread.as_deref());
        let keys = holding.as_ref().and_then(|one| one.held().keys.clone());
        let Some(keys) = keys.filter(|_| unread.is_none()) else {
            duties.clear();
            for (_, order) in orders {
                if let Order::Run(run) = order {
                    let why = (self.loss(&app.namespace)).or_else(|| unread.map(str::to_owned));
                    let why = why.unwrap_or_else(|| Refusal::NoHolder.to_string());
                    *order = Order::Refuse(Box::new(run.assignment.clone()), why);
                }
                if let (Order::Refuse(..), Some(Refusal::Unsigned), Some(holding)) =
                    (order, &read.refusal, &holding)
                {
                    holding.report(format_args!(
                        "a version of {} that no user has signed",
                        app.name
                    ));
                }
            }
            return Ok(());
        };
        let open = |all: &mut Vec<Value>| all.iter_mut().for_each(|one| keys.open_for_site(one));
        (duties.iter_mut()).for_each(|duty| open(&mut duty.assignment.manifests));
        for (_, order) in orders {
            // The restored catalog does not know this copy, and no holder would start its successor
            // without its data.
            if *order == Order::Leave && read.records.application.is_some() {
                *order = Order::Remove(Removal {
                    epoch: LAST,
                    backend: None,
                    disposal: Disposal::Keep(KeptReason::Deleted),
                    told: Default::default(),
                    is_urgent: false,
                });
            }
            if let Order::Run(run) = order {
                for (workload, rollout) in &mut run.continuation.rollouts {
                    for template in &mut rollout.templates {
                        *template = keys.open_template(workload, template).unwrap_or_default();
                    }
                }
                let manifests = &mut run.assignment.manifests;
                open(manifests);
                let policy = policy(app, manifests);
                // Machines have firewalls of their own.
                if !manifests.iter().all(is_machine) && !manifests.contains(&policy) {
                    manifests.insert(0, policy);
                }
            }
        }
        Ok(())
    }

    /// The manifests with which a backend tries out a new copy. Only signed ones are opened, because
    /// a cluster's refusal may quote a value.
    pub(super) fn for_trial(
        &self,
        app: &AppKey,
        mut manifests: Vec<Value>,
    ) -> Result<Vec<Value>, BackendError> {
        let federation = &self.context.federation;
        let Some(holders) = federation
            .seals
            .holders(&federation.catalog, &app.namespace)
        else {
            return Ok(manifests);
        };
        let holding = federation.seals.get(&app.namespace);
        let holding = holding.filter(|_| holders.values().any(|node| *node == federation.own));
        let holding = holding.ok_or_else(|| {
            let why = self
                .loss(&app.namespace)
                .unwrap_or_else(|| Refusal::NoHolder.to_string());
            BackendError::new(Code::Forbidden, why)
        })?;
        let (signed, held) = holding.view(&federation.catalog, app, |view| {
            (
                view.application().unwrap_or_default(),
                std::sync::Arc::clone(&view.held),
            )
        });
        manifests.retain_mut(|one| {
            if !has_secrets(one) {
                return true;
            }
            let own = signed
                .manifests()
                .iter()
                .find(|own| title(own) == title(one));
            let Some((own, keys)) = own.zip(held.keys.as_ref()) else {
                return false;
            };
            one.clone_from(own);
            keys.open_for_site(one);
            true
        });
        Ok(manifests)
    }
}
