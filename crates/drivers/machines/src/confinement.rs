//! Who may reach the ports of machines, and how those of a suspended namespace stop.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use krake_driver::{BackendError, Closing};

use crate::backend::Machines;
use crate::cache::Entry;
use crate::judge::Marked;
use crate::mark::Part;

impl Machines {
    /// The networks that may reach the ports of a part in a namespace. `None` means all.
    pub(crate) fn sources(
        &self,
        units: &BTreeMap<String, Entry>,
        namespace: &str,
        part: &Part,
    ) -> Option<BTreeSet<IpNet>> {
        let (tenancy, platform) = (self.tenancy.lock().clone(), &self.cache.platform);
        // The template of a stack has its own security groups.
        part.replicas?;
        (tenancy.is_closed(namespace, None) || !part.allow_from.is_empty()).then(|| {
            let copies = units.values().filter_map(Entry::copy);
            let neighbours = copies
                .filter(|copy| copy.mark.app.namespace == namespace && !platform.has_groups())
                .flat_map(|copy| copy.unit.instances.iter().filter_map(|it| it.address));
            let hosts = neighbours.chain(tenancy.gateway_sources.iter().copied());
            let named = part.allow_from.iter().chain(platform.allowed_sources());
            let all = IpNet::aggregate(&hosts.map(IpNet::from).chain(named.copied()).collect());
            BTreeSet::from_iter(all)
        })
    }

    /// Whether a copy needs another apply, because other sources may reach it by now.
    pub(crate) fn has_other_sources(
        &self,
        units: &BTreeMap<String, Entry>,
        copy: Marked<'_>,
    ) -> bool {
        let namespace = &copy.mark.app.namespace;
        (copy.mark.parts.iter()).any(|part| part.sources != self.sources(units, namespace, part))
    }

    /// See [`krake_driver::Backend::confine`].
    pub(crate) async fn confine_all(&self) -> Result<(), BackendError> {
        let tenancy = self.tenancy.lock().clone();
        let running = self.cache.look(|units| {
            let mut running = Vec::new();
            for copy in units.values().filter_map(Entry::copy) {
                if tenancy.suspended.contains(&copy.mark.app.namespace) {
                    let on = copy.unit.instances.iter().filter(|it| it.state.is_on());
                    running.extend(on.map(|it| (copy.unit.name.clone(), it.clone())));
                } else if self.has_other_sources(units, copy) {
                    // An error only means that there is no receiver.
                    let _ = self.cache.changes.send(copy.mark.uid);
                }
            }
            running
        });
        let mut outcome = Ok(());
        for (unit, instance) in running.await? {
            let _turn = self.turn(&unit).await;
            outcome = outcome.and(self.cache.platform.power(&instance, false).await);
        }
        outcome
    }

    /// See [`krake_driver::Backend::closing`].
    pub(crate) fn closing_of(&self, units: &BTreeMap<String, Entry>) -> Closing {
        let (tenancy, mut closing) = (self.tenancy.lock().clone(), Closing::default());
        let marks = units.values().filter_map(Entry::copy).map(|copy| copy.mark);
        for mark in marks.filter(|mark| !tenancy.is_closed(&mark.app.namespace, None)) {
            closing.open.insert(mark.app.namespace.clone());
            let is_affected = |part: &&Part| part.replicas.is_some() && part.sources.is_none();
            for part in mark.parts.iter().filter(is_affected) {
                let ports = Vec::from_iter(part.ports.iter().map(|it| it.port.to_string()));
                closing.effects.extend((!ports.is_empty()).then(|| {
                    format!(
                        "{}: machine {} admits only the gateway and its namespace at the ports {}",
                        mark.app,
                        part.name,
                        ports.join(", ")
                    )
                }));
            }
        }
        closing
    }
}
