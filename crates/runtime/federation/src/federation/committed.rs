//! What decisions need of the meta group. It is read again only when those records change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_access::identity::NodeApi;
use krake_model::{GroupId, NodeId, Revision};
use krake_node_catalog::kinds::{METRICS, PLACEMENT_DEFAULTS, views};
use krake_node_catalog::{level, records, restart};
use krake_spec::definitions::Definitions;

use super::sites::{CommittedSite, committed_site};
use super::{Federation, metrics};

/// The beginnings of all keys that [`Committed`] is read from.
const SOURCES: [&str; 9] = [
    level::KEY,
    "sites/",
    "nodes/",
    records::MEMBERS,
    records::DEPARTED,
    records::GATEWAYS,
    records::FOUNDING_DEFAULTS,
    METRICS,
    PLACEMENT_DEFAULTS,
];

/// The sites of the federation, and the nodes that left it.
#[derive(Debug, Default)]
pub struct Committed {
    /// The revision of each record that it was read from.
    sources: Vec<Revision>,
    pub(super) sites: Vec<CommittedSite>,
    pub(super) departed: BTreeSet<NodeId>,
    /// The replica id of each member.
    pub(super) replicas: BTreeMap<NodeId, u64>,
    /// The last start that each node has ended in order.
    pub(super) stopped: BTreeMap<NodeId, u64>,
    pub(super) definitions: Arc<Definitions>,
    /// How clients reach the node of each site.
    pub(super) apis: Vec<(String, NodeApi)>,
}

impl Committed {
    pub(super) fn exchanges(&self) -> bool {
        self.definitions.defaults.exchanges != Some(false)
    }
}

impl Federation {
    pub(super) fn committed(&self) -> Arc<Committed> {
        let revision = self.catalog.revision(GroupId::META);
        let mut known = self.sites.lock();
        if std::mem::replace(&mut known.0, revision) == revision {
            return Arc::clone(&known.1);
        }
        // The records may be newer than `sources`. Then they are read once more than needed.
        let list = |prefix| self.catalog.list(GroupId::META, prefix);
        let sources = SOURCES.into_iter().flat_map(list);
        let sources = Vec::from_iter(sources.map(|(_, entry)| entry.modified));
        if sources.is_empty() || sources != known.1.sources {
            let sites = self
                .catalog
                .read_all(&records::objects("sites", ""))
                .into_iter()
                .filter_map(|(_, object, _)| committed_site(&object))
                .map(|site| site.completed(&self.catalog))
                .collect();
            let members = self.catalog.members();
            let nodes = self.catalog.read_all(&records::objects("nodes", "").view());
            let nodes: Vec<views::Node> = nodes.into_iter().map(|(_, node, _)| node).collect();
            let api_of =
                |node: &views::Node| Some((node.spec.site.clone(), node.spec.api.clone()?));
            let committed = Committed {
                sources,
                apis: nodes.iter().filter_map(api_of).collect(),
                stopped: nodes.iter().filter_map(restart::announced).collect(),
                definitions: {
                    let new = metrics::definitions(&self.catalog, &self.genesis);
                    // What was computed with equal definitions stays valid.
                    let old = &known.1.definitions;
                    if new == **old {
                        Arc::clone(old)
                    } else {
                        Arc::new(new)
                    }
                },
                sites,
                departed: self.catalog.departures().into_keys().collect(),
                replicas: members
                    .into_iter()
                    .map(|member| (member.node, member.replica))
                    .collect(),
            };
            known.1 = Arc::new(committed);
        }
        Arc::clone(&known.1)
    }
}
