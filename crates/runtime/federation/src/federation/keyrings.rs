//! The keys of applications' Secrets, and the sites that may have them.

use krake_model::{AppKey, NodeId, plain};
use krake_node_catalog::records;
use krake_seal::keyring::{Keyring, Sites};
use krake_seal::keys::Keys;
use krake_spec::residency::Residency;

use super::Federation;

/// The application whose key encrypts the Secrets of `app`.
pub fn key_owner(app: &AppKey) -> AppKey {
    match app.is_job() {
        true => plain::app_of(&app.namespace),
        false => app.clone(),
    }
}

impl Federation {
    /// The sites that these constraints allow.
    pub fn allowed_sites(&self, residency: &Residency) -> Sites {
        let committed = self.committed();
        let all = committed.sites.iter();
        let allowed = all.filter(|site| residency.allows(&site.labels_of("")));
        allowed.map(|site| (site.node, site.name.clone())).collect()
    }

    /// The members among these nodes that are not silent, in the same order at every node.
    pub fn heard(&self, sites: &Sites) -> Vec<NodeId> {
        let (committed, unheard) = (self.committed(), self.network.unheard());
        let is_member = |node: &NodeId| committed.sites.iter().any(|site| site.node == *node);
        let all = sites.keys().copied();
        Vec::from_iter(all.filter(|node| is_member(node) && !unheard.contains_key(node)))
    }

    /// The keyring of an application in this node's replica.
    pub fn keyring(&self, app: &AppKey) -> Option<Keyring> {
        Some(self.catalog.read(&records::keyring_key(&key_owner(app)))?.0)
    }

    /// The keys of an application's Secrets, if this node holds them.
    pub fn keys_of(&self, app: &AppKey) -> Option<Keys> {
        self.keyring(app)?
            .open(&key_owner(app), &self.seals.own.signer)
    }

    /// Why the Secrets of an application cannot be read, if no holder of their key is heard.
    pub fn lacks_holder(&self, app: &AppKey) -> Option<String> {
        let holders = self.keyring(app)?.holders;
        self.heard(&holders)
            .is_empty()
            .then(|| no_holder(app, &holders))
    }
}

/// Says that none of these holders answers, and what to do.
pub fn no_holder(app: &AppKey, holders: &Sites) -> String {
    let mut names = Vec::from_iter(holders.values().map(String::as_str));
    names.sort_unstable();
    format!(
        "the Secrets of {} are encrypted, and no site with their key answers ({}). Wait for one. If all are lost, allow another site, and let an administrator run `krakectl recovery-key use FILE`",
        key_owner(app),
        names.join(", ")
    )
}
