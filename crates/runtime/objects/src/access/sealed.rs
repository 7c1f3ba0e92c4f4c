//! The users of sealed namespaces. Their tokens are in the seal on this node's disk, and their
//! rights come with the program, so nothing in the catalog adds to either.

use std::sync::{Arc, LazyLock};

use krake_access::identity::Principal;
use krake_access::rbac::{Policy, Wanted};
use krake_access::{roles, token};
use krake_kube_api::ApiError;
use krake_node_catalog::sealed::Holding;
use krake_seal::recovery::readmit_command;

use super::{Access, Caller, Proof, unauthorized};

/// The name under which [`POLICY`] knows each user's own namespace.
pub(crate) const OWN: &str = "sealed";
pub(crate) static POLICY: LazyLock<Policy> = LazyLock::new(|| roles::of_sealed(OWN));

/// The beginning of the names of a sealed namespace's users.
pub fn users_of(namespace: &str) -> String {
    format!("krake:sealed:{namespace}:")
}

/// The namespace in [`POLICY`] that stands for this one. Users have no role in any other.
pub(super) fn seen_from(holding: &Holding, namespace: &str) -> &'static str {
    if holding.namespace == namespace {
        OWN
    } else {
        ""
    }
}

impl Access {
    pub(super) async fn of_sealed(
        &self,
        bearer: &str,
        namespace: &str,
    ) -> Result<Caller, ApiError> {
        let holding = self.seals.get(namespace);
        let Some(holding) = holding.filter(|holding| holding.held().keys.is_some()) else {
            let holders = self
                .seals
                .holders(&self.catalog, namespace)
                .unwrap_or_default();
            let (own, mut all) = (self.seals.own.signer.id(), holders.iter());
            if let Some((site, _)) = all.find(|(_, node)| **node == own) {
                return Err(ApiError::unavailable(format!(
                    "{site} has lost the seal of {namespace}: an admin of the namespace runs {}",
                    readmit_command(namespace, holders.clone(), site, own)
                )));
            }
            let holders = itertools::join(holders.keys(), ", ");
            return Err(unauthorized(format!(
                "this site is no holder of the sealed namespace {namespace:?}, and has now seen its token: revoke that. The holders are [{holders}]"
            )));
        };
        let hash = token::hash(bearer);
        if holding.held().token(&hash).is_none() {
            holding.follow(&self.catalog).await;
        }
        let Some(token) = holding.held().token(&hash).cloned() else {
            return Err(unauthorized(format!(
                "the token was revoked, or never belonged to the sealed namespace {namespace}: ask for a new one"
            )));
        };
        let principal = Principal::user(users_of(namespace) + &token.name, vec![token.role]);
        let caller = Caller {
            holding: Some(holding),
            ..self.caller(principal, Proof::Sealed(hash))
        };
        caller.standing(&self.directory()).map_err(unauthorized)?;
        Ok(caller)
    }
}

impl Caller {
    /// The sealed namespace whose user it is.
    pub const fn holding(&self) -> Option<&Arc<Holding>> {
        self.holding.as_ref()
    }

    /// The name under which its requests count against a node's limits. The tokens of a sealed
    /// namespace have one together, because its admin can make any number of them.
    pub fn share(&self) -> &str {
        let name = &self.principal.name;
        let sealed = self.holding.as_ref().and_then(|_| name.rsplit_once(':'));
        sealed.map_or(name, |(namespace, _)| namespace)
    }

    /// The holders of the seal that keeps a principal of the federation from a right.
    pub(super) fn sealed_against(&self, wanted: &Wanted) -> Option<Vec<String>> {
        let (access, namespace) = (&self.access, &wanted.namespace);
        if self.holding.is_some() || namespace.is_empty() || roles::passes_seal(wanted) {
            return None;
        }
        Some(access.seals.sites(&access.catalog, namespace)).filter(|sites| !sites.is_empty())
    }
}
