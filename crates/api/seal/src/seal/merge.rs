//! Merges the versions of a seal that holders have signed without knowing of each other.
//!
//! Revocations and *removals* always win. A removal is a step that drops a holder, or that the
//! recovery key has signed. The side that has missed one adds neither holders nor tokens, because
//! the removed holder may have made them.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use krake_model::{NodeId, Timestamp};

use super::{HOLDERS_MAX, Holders, Revoked, Seal, Token, is_within};
use crate::signed::Signer;

/// What the holders have to agree on, beside the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Content {
    /// The signatures of these steps.
    removals: BTreeSet<String>,
    holders: Holders,
    tokens: BTreeMap<String, Token>,
    revoked: Revoked,
}

impl Content {
    fn of(seal: &Seal, now: Timestamp) -> Self {
        let mut own = Self {
            removals: BTreeSet::new(),
            holders: seal.holders().clone(),
            tokens: seal.tokens().clone(),
            revoked: seal.terms.revoked.clone().unwrap_or_default(),
        };
        own.tokens.retain(|_, token| now < token.expires_at);
        own.revoked.retain(|_, end| now < *end);
        for (pair, signed) in seal.steps.windows(2).zip(&seal.terms.steps[1..]) {
            if let Some(merged) = &pair[1].merges {
                own.removals.extend(merged.iter().cloned());
            } else if signed.signer == seal.id() || !is_within(&pair[0].holders, &pair[1].holders) {
                own.removals.insert(signed.signature.clone());
            }
        }
        own
    }

    /// Merges two sides. With `adds_tokens`, a token that `self` lacks is new, and not revoked.
    fn join(mut self, other: Self, adds_tokens: bool) -> Self {
        if self.removals == other.removals {
            for (site, node) in other.holders {
                let known = self.holders.entry(site).or_insert(node);
                *known = node.min(*known);
            }
            self.holders = self.holders.into_iter().take(HOLDERS_MAX).collect();
            self.tokens
                .extend(other.tokens.into_iter().filter(|_| adds_tokens));
            self.revoked.extend(other.revoked);
        } else if self.removals.is_subset(&other.removals) {
            return other;
        } else if !other.removals.is_subset(&self.removals) {
            self.holders
                .retain(|site, node| other.holders.get(site) == Some(node));
            self.removals.extend(other.removals);
            (self.tokens, self.revoked) = Default::default();
        }
        self
    }
}

impl Seal {
    /// Whether `other` is a version of this seal for which one of its holders vouches. A removed
    /// holder can continue an earlier list of holders, and that must not count.
    pub fn trusts(&self, other: &Self, brought_by: Option<&NodeId>) -> bool {
        let signer = &other.signed.signer;
        (self.id(), self.namespace()) == (other.id(), other.namespace())
            && (other.terms.steps.starts_with(&self.terms.steps)
                || *signer == self.id()
                || brought_by
                    .into_iter()
                    .chain([signer])
                    .any(|node| self.has(node)))
    }

    /// The seal of the node `own` after it has learned of a version that it [trusts](Self::trusts).
    /// That is one of the two if possible. `revoked` are further tokens that the node has seen go,
    /// and `key` is random.
    #[must_use]
    pub fn merged(
        &self,
        other: &Self,
        own: &Signer,
        revoked: &Revoked,
        now: Timestamp,
        key: [u8; 32],
    ) -> Self {
        let mut sides = [self, other].map(|seal| (seal, Content::of(seal, now)));
        sides.sort_by_key(|(seal, _)| std::cmp::Reverse(seal.rank()));
        let lists_revoked = sides.iter().all(|(seal, _)| seal.terms.revoked.is_some());
        let mut all = sides[0].1.clone().join(sides[1].1.clone(), lists_revoked);
        let listed = revoked
            .iter()
            .filter(|(hash, _)| all.tokens.contains_key(*hash));
        all.revoked
            .extend(listed.map(|(hash, end)| (hash.clone(), *end)));
        all.tokens.retain(|hash, _| !all.revoked.contains_key(hash));

        sides.sort_by_key(|(_, content)| content.removals != all.removals);
        if !all.holders.values().any(|node| *node == own.id()) {
            // A removed node cannot sign. The remaining holders do.
            let without = sides.iter().find(|(seal, _)| !seal.has(&own.id()));
            return without.map_or(self, |(seal, _)| seal).clone();
        }
        let keys = Vec::from_iter(sides.iter().filter_map(|(seal, _)| seal.keys(own)));
        let is_complete = |(seal, content): &&(&Self, Content)| {
            *content == all
                && (seal.keys(own)).is_some_and(|its| keys.iter().all(|one| its.includes(one)))
        };
        if let Some((seal, _)) = sides.iter().find(is_complete) {
            return Self::clone(seal);
        }
        let signed = sides.iter().find_map(|(seal, base)| {
            let (mut draft, missed) = (seal.draft(own)?, &all.removals - &base.removals);
            let epoch = draft.keys.epoch();
            keys.iter().for_each(|one| draft.keys.absorb(one));
            if !missed.is_empty() {
                draft.keys.push(key);
            }
            if draft.keys.epoch() != epoch || base.holders != all.holders {
                draft.add_step(all.holders.clone(), Some(missed)).ok()?;
            }
            draft.terms.tokens.clone_from(&all.tokens);
            draft.terms.revoked = Some(all.revoked.clone());
            draft.finish().ok()
        });
        signed.unwrap_or_else(|| self.clone())
    }
}
