//! Leaves out the Services whose name belongs to another application of the namespace.
//!
//! A mirror says which application has a name at this backend. The Service of any other one is not
//! applied, so the mirror stays, and clients keep its cluster IP.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::Workload;
use krake_model::AppUid;
use krake_model::traffic::Mirrors;
use krake_workload::hooks::Chart;

use super::Inner;
use super::mirrors::is_service;
use crate::ledger::ObjectRef;

/// A namespace of the federation, and the name of a Service.
type Name = (String, String);

/// Which application has each name, and which others want it.
#[derive(Debug, Default)]
pub(super) struct Namesakes {
    holders: BTreeMap<Name, AppUid>,
    /// The Services that were left out, or are about to be.
    left_out: BTreeMap<AppUid, BTreeSet<Name>>,
}

impl Namesakes {
    fn is_taken(&self, name: &Name, wanted_by: AppUid) -> bool {
        self.holders.get(name).is_some_and(|uid| *uid != wanted_by)
    }

    /// Notes which of an application's Services are left out. Returns whether that has changed.
    fn settle(&mut self, uid: AppUid, services: impl Iterator<Item = Name>) -> bool {
        let taken: BTreeSet<Name> = services.filter(|name| self.is_taken(name, uid)).collect();
        let has_changed = self.left_out.remove(&uid).unwrap_or_default() != taken;
        if !taken.is_empty() {
            self.left_out.insert(uid, taken);
        }
        has_changed
    }
}

impl Inner {
    /// The chart of a workload, without the Services whose name another application has here.
    pub(super) fn without_namesakes<'a>(&self, workload: &'a Workload) -> Chart<'a> {
        let mut chart = Chart::of(&workload.components);
        let name_of = |manifest| {
            let service = ObjectRef::of(manifest).filter(is_service)?;
            Some((workload.app.namespace.clone(), service.name))
        };
        let namesakes = &mut self.diversions.lock().namesakes;
        namesakes.settle(
            workload.uid,
            chart.plain.iter().copied().filter_map(name_of),
        );
        let is_taken = |name: Name| namesakes.is_taken(&name, workload.uid);
        chart
            .plain
            .retain(|one| !name_of(one).is_some_and(is_taken));
        chart
    }

    /// Notes which application has each name. Those that gain or lose one are applied again.
    pub(super) fn note_names(&self, wished: &Mirrors) {
        let mut present = BTreeMap::<AppUid, Vec<Name>>::new();
        for (uid, known) in self.known.lock().iter() {
            let services = known.ledger.objects.iter().filter(|one| is_service(one));
            let name_of = |one: &ObjectRef| (known.ledger.app.namespace.clone(), one.name.clone());
            present.insert(*uid, services.map(name_of).collect());
        }
        let mut diversions = self.diversions.lock();
        let namesakes = &mut diversions.namesakes;
        let holders = wished.iter().map(|(name, one)| (name.clone(), one.app));
        namesakes.holders = holders.collect();
        namesakes
            .left_out
            .retain(|uid, _| present.contains_key(uid));
        let mut changed = Vec::new();
        for (uid, mut services) in present {
            services.extend(namesakes.left_out.get(&uid).into_iter().flatten().cloned());
            changed.extend(namesakes.settle(uid, services.into_iter()).then_some(uid));
        }
        drop(diversions);
        changed.into_iter().for_each(|uid| self.rewire(uid));
    }
}
