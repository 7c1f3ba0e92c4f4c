//! The seal of a namespace: its holders, its tokens, and its keys for each holder.
//!
//! A seal proves itself. Its id is the public recovery key, which signs the first list of holders.
//! Each later list is signed by a holder of the one before, or by the recovery key.

mod merge;

use std::collections::{BTreeMap, BTreeSet};

use krake_model::ids::is_dns_label;
use krake_model::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::keys::Keys;
use crate::signed::{Purpose, Signed, Signer};

/// The path at which nodes serve seals. The namespace follows.
pub const PATH: &str = "/v1/seals";
/// The roles that a token can have.
pub const ROLES: [&str; 3] = ["admin", "edit", "view"];
/// The most holders. A first start with volumes asks all of them.
pub const HOLDERS_MAX: usize = 16;
/// The most changes of the holders after a use of the recovery key, because a seal has all of them.
/// Removals are possible beyond that.
const STEPS_MAX: usize = 200;
/// The most tokens.
const TOKENS_MAX: usize = 200;
/// The most revoked tokens that have not expired. Beyond that, no token is added.
const REVOKED_MAX: usize = 2000;

/// The node of each holder, by the name of its site.
pub type Holders = BTreeMap<String, NodeId>;

/// The end of each revoked token, by its hash.
pub type Revoked = BTreeMap<String, Timestamp>;

/// One list of holders.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Step {
    namespace: String,
    /// The signature of the step before. Empty in the first one.
    after: String,
    holders: Holders,
    /// Set if a merge has made this list: the removals that it has taken from the other side.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    merges: Option<BTreeSet<String>>,
}

/// Whether each node of `some` is among `all`.
fn is_within(some: &Holders, all: &Holders) -> bool {
    some.values()
        .all(|node| all.values().any(|one| one == node))
}

fn only_removes(before: &Holders, after: &Holders) -> bool {
    after.len() < before.len() && is_within(after, before)
}

/// Whether holders have signed as many steps in a row as they may.
fn is_used_up(steps: &[Signed], id: NodeId) -> bool {
    steps
        .iter()
        .rev()
        .take_while(|one| one.signer != id)
        .count()
        + 1
        >= STEPS_MAX
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    /// The name of its user.
    pub name: String,
    /// One of [`ROLES`].
    pub role: String,
    /// Its end.
    pub expires_at: Timestamp,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Terms {
    steps: Vec<Signed>,
    version: u64,
    /// By their hashes.
    tokens: BTreeMap<String, Token>,
    /// The tokens that were revoked since the last removal. A stored seal may lack them.
    #[serde(default)]
    revoked: Option<Revoked>,
    /// The keys of the namespace, for each holder and for the recovery key.
    wrapped: BTreeMap<NodeId, String>,
}

/// What an administrator of a namespace asks a holder to change.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Change {
    /// Add the token with this hash.
    Grant(String, Token),
    /// Remove all tokens of this user.
    Revoke(String),
    /// Add the site with this node.
    Add(String, NodeId),
    /// Remove holders. They have seen tokens, so one new token replaces all.
    Remove {
        /// The names of their sites.
        sites: Vec<String>,
        /// The hash of the token that replaces the caller's.
        hash: String,
        /// Also if an application of the namespace is there, or its data.
        force: bool,
    },
    /// Let a site that has lost its files hold the seal again, with its volumes.
    Readmit {
        /// Its name.
        site: String,
        /// Its node. A new one replaces the old one, which counts as a removal.
        node: NodeId,
        /// The hash of the token that replaces the caller's after a removal.
        hash: String,
        /// Also if the site has no mark of the seal.
        force: bool,
    },
}

/// A seal whose signatures are valid.
#[derive(Clone, Debug)]
pub struct Seal {
    signed: Signed,
    terms: Terms,
    /// Never empty.
    steps: Vec<Step>,
}

/// The next version of a seal, before it is signed.
#[derive(Debug)]
pub struct Draft<'a> {
    signer: &'a Signer,
    id: NodeId,
    step: Step,
    terms: Terms,
    keys: Keys,
    /// The tokens that count as revoked if the draft lacks them.
    granted: BTreeMap<String, Token>,
}

impl Seal {
    /// Checks a record. Whether its id is the right one is for the caller to say.
    pub fn read(signed: Signed) -> Option<Self> {
        let terms: Terms = signed.read(Purpose::Seal)?;
        let (id, mut steps) = (terms.steps.first()?.signer, Vec::<Step>::new());
        let may_sign = |by: &NodeId, step: Option<&Step>| {
            *by == id || step.is_some_and(|step| step.holders.values().any(|one| one == by))
        };
        let mut after = "";
        for (at, one) in terms.steps.iter().enumerate() {
            let step: Step = one.read(Purpose::Step)?;
            let is_valid = may_sign(&one.signer, steps.last())
                && (one.signer == id
                    || !is_used_up(&terms.steps[..at], id)
                    || only_removes(&steps.last()?.holders, &step.holders))
                && step.after == after
                && steps.iter().all(|it| it.namespace == step.namespace)
                && is_dns_label(&step.namespace)
                && (1..=HOLDERS_MAX).contains(&step.holders.len())
                && step.holders.keys().all(|site| is_dns_label(site));
            steps.push(is_valid.then_some(step)?);
            after = &one.signature;
        }
        may_sign(&signed.signer, steps.last()).then_some(Self {
            signed,
            terms,
            steps,
        })
    }

    /// The holders that a record names, without a check. For nodes that are none of them.
    pub fn claimed_holders(signed: &Signed) -> Option<Holders> {
        let step: Step = signed.claimed::<Terms>()?.steps.last()?.claimed()?;
        Some(step.holders)
    }

    /// The record.
    pub const fn signed(&self) -> &Signed {
        &self.signed
    }

    /// The public recovery key.
    pub fn id(&self) -> NodeId {
        self.terms.steps[0].signer
    }

    /// The namespace.
    pub fn namespace(&self) -> &str {
        &self.steps[0].namespace
    }

    /// The holders.
    pub fn holders(&self) -> &Holders {
        &self.steps[self.steps.len() - 1].holders
    }

    /// Whether a node is a holder.
    pub fn has(&self, node: &NodeId) -> bool {
        self.holders().values().any(|one| one == node)
    }

    /// Whether this node is or was the holder at a site.
    pub fn has_had(&self, site: &str, node: &NodeId) -> bool {
        (self.steps.iter()).any(|step| step.holders.get(site) == Some(node))
    }

    /// The present node of the site at which this one is or was a holder.
    pub fn successor(&self, node: &NodeId) -> Option<NodeId> {
        let mut all = self.holders().iter();
        Some(*all.find(|(site, _)| self.has_had(site, node))?.1)
    }

    /// The node that this one has replaced at its site in the last change of holders.
    pub fn predecessor(&self, node: &NodeId) -> Option<NodeId> {
        let (site, _) = self.holders().iter().find(|(_, one)| *one == node)?;
        self.steps.iter().nth_back(1)?.holders.get(site).copied()
    }

    /// Whether a site was a holder before the last change of holders.
    pub fn had_before(&self, site: &str) -> bool {
        let mut earlier = self.steps.iter().rev().skip(1);
        earlier.any(|step| step.holders.contains_key(site))
    }

    /// The number of lists of holders that it has had.
    pub const fn step(&self) -> usize {
        self.steps.len()
    }

    /// Whether a holder was removed after this step.
    pub fn has_lost_a_holder_since(&self, step: usize) -> bool {
        let later = self.steps.iter().skip(step.saturating_sub(1));
        (later.flat_map(|step| step.holders.values())).any(|node| !self.has(node))
    }

    /// The holders that the recovery key has just replaced, also if that was repeated. Empty after
    /// any other change.
    pub fn replaced(&self) -> Vec<NodeId> {
        let recovered = self
            .terms
            .steps
            .iter()
            .rev()
            .take_while(|one| one.signer == self.id());
        let before = self.steps.iter().rev().skip(1).take(recovered.count());
        let mut before = before.map(|step| &step.holders);
        let other = before.find(|holders| *holders != self.holders());
        other
            .into_iter()
            .flat_map(Holders::values)
            .copied()
            .collect()
    }

    /// The tokens, by their hashes.
    pub const fn tokens(&self) -> &BTreeMap<String, Token> {
        &self.terms.tokens
    }

    /// The keys of the namespace, if `own` is a holder's key or the recovery key.
    pub fn keys(&self, own: &Signer) -> Option<Keys> {
        Keys::unwrap(self.terms.wrapped.get(&own.id())?, own, &self.id())
    }

    fn rank(&self) -> (usize, u64, &str) {
        (self.step(), self.terms.version, &self.signed.signature)
    }

    /// Whether it is a later version of `known`, with all of its lists of holders.
    pub fn follows(&self, known: &Self) -> bool {
        self.rank() > known.rank() && self.terms.steps.starts_with(&known.terms.steps)
    }

    /// Begins the next version. `None` if the key is neither a holder's nor the recovery key.
    pub fn draft<'a>(&self, signer: &'a Signer) -> Option<Draft<'a>> {
        Some(Draft {
            keys: self.keys(signer)?,
            signer,
            id: self.id(),
            step: self.steps.last()?.clone(),
            terms: self.terms.clone(),
            granted: self.terms.tokens.clone(),
        })
    }
}

impl<'a> Draft<'a> {
    /// Begins the first version, with a random key and without holders.
    pub fn first(recovery: &'a Signer, namespace: &str, key: [u8; 32]) -> Self {
        Self {
            signer: recovery,
            id: recovery.id(),
            step: Step {
                namespace: namespace.to_owned(),
                after: String::new(),
                holders: Holders::new(),
                merges: None,
            },
            terms: Terms::default(),
            keys: Keys::new(key),
            granted: BTreeMap::new(),
        }
    }

    /// The tokens, by their hashes.
    pub const fn tokens(&mut self) -> &mut BTreeMap<String, Token> {
        &mut self.terms.tokens
    }

    /// Replaces the holders. If one of them goes, so do all tokens, and `key` becomes the newest.
    ///
    /// # Errors
    /// When there are none or too many, or an id is no key.
    pub fn set_holders(&mut self, holders: Holders, key: [u8; 32]) -> Result<(), String> {
        if !(1..=HOLDERS_MAX).contains(&holders.len()) {
            return Err(format!("a namespace has 1 to {HOLDERS_MAX} holders"));
        }
        if self.signer.id() != self.id
            && is_used_up(&self.terms.steps, self.id)
            && !only_removes(&self.step.holders, &holders)
        {
            return Err(format!(
                "the holders of a namespace can change {STEPS_MAX} times: repeat this with --recover, which allows as many again"
            ));
        }
        if !is_within(&self.step.holders, &holders) {
            self.keys.push(key);
            (self.terms.tokens, self.terms.revoked, self.granted) = Default::default();
        }
        self.add_step(holders, None)
    }

    fn add_step(
        &mut self,
        holders: Holders,
        merges: Option<BTreeSet<String>>,
    ) -> Result<(), String> {
        let wrap = |node: &NodeId| match self.keys.wrap(node, &self.id) {
            Some(wrapped) => Ok((*node, wrapped)),
            None => Err(format!("{node} is not the id of a node")),
        };
        let wrapped = holders.values().chain([&self.id]).map(wrap);
        self.terms.wrapped = wrapped.collect::<Result<_, _>>()?;
        let last = self.terms.steps.last();
        self.step.after = last.map(|last| last.signature.clone()).unwrap_or_default();
        (self.step.holders, self.step.merges) = (holders, merges);
        let step = Signed::new(self.signer, Purpose::Step, &self.step);
        self.terms.steps.push(step);
        Ok(())
    }

    /// Signs it. Tokens that have ended are left out.
    ///
    /// # Errors
    /// When a token or a name is invalid, or no administrator is left.
    pub fn sign(mut self, now: Timestamp) -> Result<Seal, String> {
        let tokens = &mut self.terms.tokens;
        tokens.retain(|_, token| now < token.expires_at);
        let is_valid = |one: &Token| is_dns_label(&one.name) && ROLES.contains(&&*one.role);
        let revoked = self.terms.revoked.get_or_insert_default();
        let gone = self
            .granted
            .iter()
            .filter(|(hash, _)| !tokens.contains_key(*hash));
        revoked.extend(gone.map(|(hash, token)| (hash.clone(), token.expires_at)));
        revoked.retain(|_, end| now < *end);
        // No limit may prevent a revocation, or the use of the recovery key.
        let adds = self.signer.id() != self.id
            && tokens.keys().any(|hash| !self.granted.contains_key(hash));
        if adds && tokens.len() > TOKENS_MAX {
            return Err(format!("a namespace has at most {TOKENS_MAX} tokens"));
        } else if adds && revoked.len() > REVOKED_MAX {
            return Err(format!(
                "a namespace has at most {REVOKED_MAX} revoked tokens: wait until some have expired"
            ));
        } else if !tokens.values().all(is_valid) {
            let roles = ROLES.join(", ");
            return Err(format!(
                "a token needs a name of lower-case letters, digits and `-`, and one of the roles {roles}"
            ));
        } else if tokens.values().all(|one| one.role != ROLES[0]) {
            return Err("no token with the role admin would be left: add another first".to_owned());
        }
        self.finish()
    }

    fn finish(mut self) -> Result<Seal, String> {
        self.terms.version = self.terms.version.saturating_add(1);
        Seal::read(Signed::new(self.signer, Purpose::Seal, &self.terms)).ok_or_else(|| {
            "the names of the namespace and of its sites must be lower-case letters, digits and `-`, and a holder cannot remove itself".to_owned()
        })
    }
}
