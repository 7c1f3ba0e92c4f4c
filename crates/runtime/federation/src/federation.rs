//! The federation as this node sees it, for decisions and for display.

mod committed;
mod keyrings;
mod liveness;
pub mod metrics;
mod moment;
mod sites;
pub mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_access::identity::NodeApi;
use krake_gossip::Network;
use krake_model::{AppKey, Genesis, NodeId, Revision};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::sealed::{Seals, Verified};
use krake_node_catalog::{records, tenants};
use krake_spec::constraint::{self, Constraint};
use krake_spec::definitions::Definitions;
use krake_spec::metrics_of;
use parking_lot::Mutex;

use self::committed::Committed;
use self::metrics::Judged;

pub use self::keyrings::{key_owner, no_holder};
pub use self::liveness::liveness;
pub use self::moment::Moment;

/// What all parts of a node share. Cheap to clone.
#[derive(Clone)]
pub struct Federation {
    /// The catalog.
    pub catalog: Catalog,
    /// The network.
    pub network: Network,
    /// The founding record.
    pub genesis: Arc<Genesis>,
    /// This node's id.
    pub own: NodeId,
    /// The name of its site.
    pub site: Arc<str>,
    /// Silence after which a site is shown as lost.
    pub lost_after: Duration,
    /// The committed sites, as of a revision of the meta group. Kept here because every decision
    /// needs them.
    pub sites: Arc<Mutex<(Revision, Arc<Committed>)>>,
    /// What the metrics of each site are worth. Kept here because every decision needs them.
    pub judged: Arc<Mutex<Judged>>,
    /// Members that this node's groups know to be giving their votes away.
    pub giving_votes: Arc<Mutex<BTreeSet<NodeId>>>,
    /// How applications are reached.
    pub traffic: Arc<traffic::Traffic>,
    /// The sealed namespaces that this node holds.
    pub seals: Arc<Seals>,
    /// Why this node only waits: the federation is below the lowest level that it works at.
    pub pause: Arc<Mutex<Option<String>>>,
}

impl std::fmt::Debug for Federation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Federation")
            .field("site", &self.site)
            .finish_non_exhaustive()
    }
}

impl Federation {
    /// Reads an application, and verifies its seal: see [`Seals::read`].
    pub fn application<T>(&self, app: &AppKey, read: impl Fn(&Verified<'_>) -> T) -> T {
        self.seals.read(&self.catalog, app, read)
    }

    /// The constraints of all applications and Jobs of a namespace, which its users cannot remove:
    /// those of its administrators, and that only the holders of its seal run it. The latter only
    /// spares refusals, because the holders enforce it.
    pub fn imposed(&self, namespace: &str) -> Vec<Constraint> {
        let holders = self.seals.sites(&self.catalog, namespace);
        let sealed = (!holders.is_empty()).then(|| Constraint::Label {
            key: "site".to_owned(),
            wanted: true,
            values: holders,
            of_namespace: false,
        });
        let texts = tenants::constraints_of(&self.catalog, namespace);
        let set = texts.iter().map(|text| constraint::of_namespace(text));
        set.chain(sealed).collect()
    }

    /// Adds [`Self::imposed`] to the constraints of an application.
    pub fn confine(&self, namespace: &str, require: &mut Vec<Constraint>) {
        constraint::narrow(require, &self.imposed(namespace));
    }

    /// The metrics that the federation defines at present, by name.
    pub fn definitions(&self) -> Arc<Definitions> {
        Arc::clone(&self.committed().definitions)
    }

    /// The applications whose weights or constraints name a metric.
    pub fn users_of_metric(&self, metric: &str) -> Vec<String> {
        let definitions = self.definitions();
        let apps = self
            .catalog
            .read_all(&records::objects("applications", ""))
            .into_iter();
        let users = apps.filter_map(|(key, app, _)| {
            let uses = metrics_of(&spec_of(&app).0, &definitions).contains(metric);
            uses.then(|| key.trim_start_matches("applications/").to_owned())
        });
        users.collect()
    }

    /// Whether applications move to make room for others.
    pub fn exchanges(&self) -> bool {
        self.committed().exchanges()
    }

    /// How clients reach the node of each site.
    pub fn apis(&self) -> Vec<(String, NodeApi)> {
        self.committed().apis.clone()
    }

    /// The usual round-trip times to the other nodes, from the places of their sites.
    pub fn usual_rtts(&self) -> BTreeMap<NodeId, Duration> {
        let committed = self.committed();
        let own = committed.sites.iter().find(|site| site.node == self.own);
        let times = committed.sites.iter().filter_map(|site| {
            let millis = own?.position?.millis_to(site.position?);
            (site.node != self.own).then(|| (site.node, Duration::from_millis(millis as u64)))
        });
        times.collect()
    }

    /// The nodes of sites that are leaving.
    pub fn leaving(&self) -> BTreeSet<NodeId> {
        let committed = self.committed();
        let leaving = committed.sites.iter().filter(|site| site.leaving);
        leaving.map(|site| site.node).collect()
    }

    /// The nodes of cordoned sites, including those that are being drained.
    pub fn cordoned(&self) -> BTreeSet<NodeId> {
        let committed = self.committed();
        let cordoned = committed.sites.iter().filter(|site| site.cordoned);
        cordoned.map(|site| site.node).collect()
    }

    /// Whether this node's site is leaving.
    pub fn is_leaving(&self) -> bool {
        let committed = self.committed();
        let mut sites = committed.sites.iter();
        sites.any(|site| site.node == self.own && site.leaving)
    }

    /// Whether this node's site is being drained.
    pub fn is_draining(&self) -> bool {
        let committed = self.committed();
        let mut sites = committed.sites.iter();
        sites.any(|site| site.node == self.own && site.draining)
    }

    /// Members whose catalog is read-only, as they report it.
    pub fn read_only(&self) -> BTreeSet<NodeId> {
        let view = self.network.view();
        let view = view.borrow();
        let read_only = view.iter().filter(|(_, seen)| seen.report.read_only);
        read_only.map(|(node, _)| *node).collect()
    }
}
