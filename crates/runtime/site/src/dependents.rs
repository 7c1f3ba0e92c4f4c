//! The dependents of all sites, in one place: the pods, Jobs and claims that controllers create.
//!
//! The catalog has only the objects that users have created. When a user asks, this node collects
//! the others of the namespace from its sites, and mirrors both in memory, where lists and watches
//! find them.

mod endpoints;
mod mirror;
mod names;
mod selection;
mod sites;
mod versions;
mod watching;

use std::sync::Arc;

use krake_driver::DependentKind;
use krake_node_federation::federation::Federation;

use crate::pods::SitePods;

pub use self::endpoints::Endpoints;
pub use self::mirror::Mirror;
pub use self::names::Origin;
pub use self::selection::Selection;
pub use self::sites::Sites;
pub use self::versions::Versions;

/// The mirrors of one node.
#[derive(Debug)]
pub struct Dependents {
    /// The way to the sites.
    pub sites: Arc<Sites>,
    /// The endpoints of Services.
    pub endpoints: Option<Arc<Endpoints>>,
    mirrors: Vec<Arc<Mirror>>,
}

impl Dependents {
    /// Makes empty mirrors. `own` serves the dependents of this node's site.
    pub fn new(federation: Federation, own: SitePods) -> Self {
        let versions = Versions::new(federation.catalog.shard_groups().len());
        let sites = Arc::new(Sites::new(federation, own));
        let mirror = |of| Mirror::new(of, Arc::clone(&sites), versions).map(Arc::new);
        let mirrors = Vec::from_iter(DependentKind::ALL.into_iter().filter_map(mirror));
        let pods = mirrors.iter().find(|one| one.of == DependentKind::Pod);
        let endpoints = pods.map(|pods| Arc::new(Endpoints::new(Arc::clone(pods))));
        Self {
            sites,
            endpoints,
            mirrors,
        }
    }

    /// The mirror of a resource, if it has one.
    pub fn mirror(&self, group: &str, plural: &str) -> Option<&Arc<Mirror>> {
        let mut mirrors = self.mirrors.iter();
        mirrors.find(|one| (one.of.group(), one.of.plural()) == (group, plural))
    }

    /// Forgets the objects that no user asks for any more. Runs until the program ends.
    pub async fn forget(self: Arc<Self>) {
        loop {
            tokio::time::sleep(mirror::KEPT_TIME).await;
            for mirror in &self.mirrors {
                mirror.forget().await;
            }
        }
    }
}
