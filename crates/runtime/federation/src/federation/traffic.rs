//! The gateways of the federation, and what this node has worked out about traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::AppKey;
use krake_model::decision::Target;
use krake_model::real_names::RealNames;
use krake_node_catalog::records::GatewayRecord;
use krake_spec::expose;
use krake_traffic::{Directory, Gateway, Reach, Tenants, gateway_name};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Federation;

/// What `krake_node_owner::traffic` keeps up to date.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The applications and gateways. `None` until the catalog has been read.
    pub directory: watch::Sender<Option<Directory>>,
    /// The reach of each application, by its namespace and name.
    pub reaches: Mutex<BTreeMap<String, BTreeMap<String, Reach>>>,
    /// Finds the proofs of host names.
    pub lookup: crate::lookup::Lookup,
}

impl Traffic {
    /// The applications and gateways, if the catalog has been read.
    pub fn directory(&self) -> Option<Directory> {
        self.directory.borrow().clone()
    }

    /// Those of these namespaces that offer a Service to the namespace `caller`.
    pub fn offering(&self, caller: &str, among: &BTreeSet<String>) -> BTreeSet<String> {
        let directory = self.directory.borrow();
        let offers = |one: &&String| {
            directory
                .as_ref()
                .is_some_and(|all| all.offers_to(one, caller))
        };
        among.iter().filter(offers).cloned().collect()
    }

    /// The reach of an application, if it has been worked out.
    pub fn reach(&self, app: &AppKey) -> Option<Reach> {
        // The directory gets an application after its reach is stored.
        self.directory.borrow().as_ref()?.get(app)?;
        let all = self.reaches.lock();
        let own = all.get(&app.namespace).and_then(|all| all.get(&app.name));
        Some(own.cloned().unwrap_or_default())
    }
}

/// What a gateway does for the applications of its backend.
pub(super) fn ability(record: Option<&GatewayRecord>) -> expose::Gateway {
    match record.filter(|record| !record.silent) {
        None => expose::Gateway::None,
        Some(record) if record.announcement.ingress.is_empty() => expose::Gateway::Services,
        Some(_) => expose::Gateway::Ingresses,
    }
}

/// Why a backend with this gateway can neither send nor receive volumes.
pub(super) fn no_transfers(record: Option<&GatewayRecord>) -> Option<Arc<str>> {
    let why = match record {
        None => "it has no gateway",
        Some(record) if record.silent => "its gateway does not answer",
        Some(record) if record.announcement.pods.is_none() => "its gateway has no `gateway.pods`",
        Some(record) => match &record.transfers {
            Some(ability) => return ability.as_ref().err().map(|why| why.as_str().into()),
            None => "it has not checked its cluster yet",
        },
    };
    Some(format!("{why}; see docs/operate/transfers.md").into())
}

impl Federation {
    /// The settings and proofs of the namespaces, from this node's replica.
    pub fn tenants(&self) -> Tenants {
        krake_node_catalog::tenants::read(&self.catalog, &self.genesis)
    }

    /// The real names of all backends, by the names that their gateways have or would have.
    pub fn real_names(&self) -> BTreeMap<String, Arc<RealNames>> {
        let committed = self.committed();
        let of_sites = committed.sites.iter().flat_map(|site| {
            let all = site.real_names.iter();
            all.map(|(backend, names)| (gateway_name(&site.name, backend), Arc::clone(names)))
        });
        of_sites.collect()
    }

    /// The gateways of all sites, by their names.
    pub fn gateways(&self) -> BTreeMap<String, (Target, Gateway)> {
        let (committed, mut all) = (self.committed(), BTreeMap::new());
        for site in &committed.sites {
            for (backend, record) in &site.gateways {
                let gateway = Gateway {
                    announcement: record.announcement.clone(),
                    labels: site.labels_of(backend),
                    is_silent: record.silent,
                    is_stopped: record.stopped,
                    admitted: record.admitted.clone(),
                };
                let target = Target {
                    node: site.node,
                    site: site.name.clone(),
                    backend: backend.clone(),
                };
                all.insert(gateway_name(&site.name, backend), (target, gateway));
            }
        }
        all
    }

    /// What the most capable gateway of the federation does.
    pub fn best_gateway(&self) -> expose::Gateway {
        let committed = self.committed();
        let sites = committed.sites.iter();
        let records = sites.flat_map(|site| site.gateways.values());
        records.map(Some).map(ability).max().unwrap_or_default()
    }

    /// The labels of a backend and its site.
    pub fn labels_at(&self, target: &Target) -> BTreeMap<String, String> {
        let committed = self.committed();
        let site = committed.sites.iter().find(|site| site.node == target.node);
        site.map(|site| site.labels_of(&target.backend))
            .unwrap_or_default()
    }
}
