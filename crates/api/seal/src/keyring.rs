//! The record with the key of an application's Secrets, wrapped for each node that may read them.

use std::collections::BTreeMap;

use krake_model::{AppKey, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::keys::Keys;
use crate::signed::Signer;

/// The names of sites, by their nodes.
pub type Sites = BTreeMap<NodeId, String>;

/// For whom the key should be wrapped.
#[derive(Clone, Debug)]
pub struct Recipients {
    /// The sites that the application's constraints allow.
    pub allowed: Sites,
    /// The sites that have a copy. An excluded one needs the key until its copy is gone.
    pub running: Sites,
    /// The public half of the federation's recovery key.
    pub recovery: NodeId,
}

/// The key of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Keyring {
    /// The sites that have it.
    pub holders: Sites,
    /// The recovery key that opens it.
    pub recovery: NodeId,
    /// The keys, for each of these.
    wrapped: BTreeMap<NodeId, String>,
    /// Whether values or keys were replaced that nodes still have to remove from their disks.
    pub needs_purge: bool,
    /// When a write has created it, or has taken it into use again. Without that, it is about to be
    /// deleted, and nothing may be encrypted with it.
    pub used_since: Option<Timestamp>,
}

/// Binds wrapped keys to their application.
fn context(app: &AppKey) -> NodeId {
    let id = blake3::derive_key("krake keyring 1", app.to_string().as_bytes());
    NodeId::from_bytes(id)
}

fn wrap(
    keys: &Keys,
    app: &AppKey,
    to: &Sites,
    recovery: NodeId,
) -> Option<BTreeMap<NodeId, String>> {
    let wrap = |node: &NodeId| Some((*node, keys.wrap(node, &context(app))?));
    to.keys().chain([&recovery]).map(wrap).collect()
}

impl Keyring {
    /// A new key from random bytes. `None` if a recipient's key is no valid one.
    pub fn new(app: &AppKey, to: &Recipients, random: [u8; 32], now: Timestamp) -> Option<Self> {
        let mut holders = to.allowed.clone();
        holders.extend(to.running.clone());
        Some(Self {
            wrapped: wrap(&Keys::new(random), app, &holders, to.recovery)?,
            holders,
            recovery: to.recovery,
            needs_purge: false,
            used_since: Some(now),
        })
    }

    /// The keys, if `own` is a holder's key or the recovery key.
    pub fn open(&self, app: &AppKey, own: &Signer) -> Option<Keys> {
        Keys::unwrap(self.wrapped.get(&own.id())?, own, &context(app))
    }

    /// The next version, if `own` has to write one. Only an allowed node removes holders, which
    /// proves that an allowed site has the key. After a removal, new values get a new key.
    pub fn next(
        &self,
        app: &AppKey,
        own: &Signer,
        to: &Recipients,
        random: [u8; 32],
    ) -> Option<Self> {
        let mut holders = match to.allowed.contains_key(&own.id()) {
            true => Sites::new(),
            false => self.holders.clone(),
        };
        holders.extend(to.allowed.clone().into_iter().chain(to.running.clone()));
        let is_removed = |node: &NodeId| !holders.contains_key(node);
        let rotates = self.holders.keys().any(is_removed) || self.recovery != to.recovery;
        if !rotates && holders == self.holders {
            return None;
        }
        let mut keys = self.open(app, own)?;
        if rotates {
            keys.push(random);
        }
        Some(Self {
            wrapped: wrap(&keys, app, &holders, to.recovery)?,
            holders,
            recovery: to.recovery,
            needs_purge: self.needs_purge || rotates,
            used_since: self.used_since,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const RECOVERY: u8 = 9;

    fn signer(number: u8) -> Signer {
        Signer::new(&[number; 32])
    }

    fn to(allowed: &[u8], running: &[u8]) -> Recipients {
        let site = |number: &u8| (signer(*number).id(), format!("site-{number}"));
        Recipients {
            allowed: allowed.iter().map(site).collect(),
            running: running.iter().map(site).collect(),
            recovery: signer(RECOVERY).id(),
        }
    }

    fn app() -> AppKey {
        AppKey::new("shop", "objects")
    }

    fn first(to: &Recipients) -> Keyring {
        Keyring::new(&app(), to, [7; 32], Timestamp::from_millis(0)).unwrap()
    }

    fn next(ring: &Keyring, by: u8, to: &Recipients) -> Option<Keyring> {
        ring.next(&app(), &signer(by), to, [by + 20; 32])
    }

    fn readers(ring: &Keyring) -> Vec<u8> {
        Vec::from_iter((1..=RECOVERY).filter(|by| ring.open(&app(), &signer(*by)).is_some()))
    }

    #[test]
    fn a_site_gives_the_key_up_after_an_allowed_one_has_it_and_its_copy_is_gone() {
        let ring = first(&to(&[1, 2], &[1]));
        assert_eq!(next(&ring, 1, &to(&[], &[])), None, "a typing error");
        assert_eq!(next(&ring, 3, &to(&[3], &[1])), None, "it has no key");
        let ring = next(&ring, 1, &to(&[3], &[1])).unwrap();
        assert_eq!(
            (readers(&ring), ring.needs_purge),
            (vec![1, 2, 3, 9], false)
        );
        let ring = next(&ring, 3, &to(&[3], &[1])).unwrap();
        assert_eq!((readers(&ring), ring.needs_purge), (vec![1, 3, 9], true));
        let ring = next(&ring, 3, &to(&[3], &[3])).unwrap();
        assert_eq!(readers(&ring), [3, 9]);
        assert_eq!(next(&ring, 3, &to(&[3], &[3])), None);
    }

    #[test]
    fn a_removed_site_cannot_open_later_values_and_the_others_open_all() {
        let before = first(&to(&[1, 2], &[]));
        let after = next(&before, 1, &to(&[1], &[])).unwrap();
        let [old, new] = [(before, 2), (after, 1)].map(|(ring, by)| ring.open(&app(), &signer(by)));
        let (old, new, value) = (old.unwrap(), new.unwrap(), json!("hunter2"));
        assert_eq!(old.open(&new.seal("a", &value).into()), None);
        assert_eq!(new.open(&old.seal("a", &value).into()), Some(value));
    }

    #[test]
    fn the_recovery_key_brings_the_key_to_new_sites_and_can_be_replaced() {
        let ring = next(&first(&to(&[1], &[])), RECOVERY, &to(&[2], &[])).unwrap();
        let mut replaced = to(&[2], &[]);
        replaced.recovery = signer(8).id();
        assert_eq!(readers(&next(&ring, 2, &replaced).unwrap()), [2, 8]);
        assert!(
            ring.open(&AppKey::new("other", "objects"), &signer(2))
                .is_none()
        );
    }

    #[test]
    fn the_stored_form_stays() {
        let (node, recovery) = (
            signer(1).id().to_string(),
            signer(RECOVERY).id().to_string(),
        );
        let stored = json!({"holders": {&node: "site-1"}, "recovery": recovery,
            "wrapped": {&node: "nPwWz4/VgpKnWQxW9Mppi6BAWHlv9S3GHQKwKIgL903ASPnQMYKg4FIrH/eTBqVIk+eA3o+IX5oNS1y3uvi0+Y9tHUP7r+PYpLWenazOa6g="},
            "needsPurge": false, "usedSince": "1970-01-01T00:00:00.000Z"});
        let ring: Keyring = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(ring), stored);
        let keys = ring.open(&app(), &signer(1)).unwrap();
        assert!(keys.includes(&Keys::new([7; 32])));
    }
}
