//! Which namespace may name a host in an Ingress or another route.

use krake_workload::hosts::{DEEP, wildcards_over};

use crate::Directory;
use crate::claims::of_host;

impl Directory {
    /// Like [`Directory::refusal`], for a host that an object names. That may be a wildcard.
    pub fn naming_refusal(&self, namespace: &str, host: &str) -> Option<String> {
        let written = host.replace(DEEP, "*.");
        let own = self.refusal(namespace, &written);
        if own.is_some() || !written.starts_with("*.") {
            return own;
        }
        let (prefix, zones) = (of_host(""), self.zones());
        let held = (self.claims.keys()).filter_map(|key| key.strip_prefix(&prefix));
        let all = held.chain((zones.iter().chain(self.tenants.proofs.keys())).map(String::as_str));
        let mut included = all.filter(|one| wildcards_over(one).any(|over| over == host));
        let why = included.find_map(|one| self.refusal(namespace, one))?;
        Some(format!("{written} includes a name that is taken: {why}"))
    }
}
