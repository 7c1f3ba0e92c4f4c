use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};

use super::*;
use crate::seal::{Draft, STEPS_MAX};
use crate::signed::{Purpose, Signed};

const NOW: Timestamp = Timestamp::from_millis(0);

/// The key 0 is the recovery key.
fn signer(number: u8) -> Signer {
    Signer::new(&[number; 32])
}

fn holders(numbers: impl IntoIterator<Item = u8>) -> Holders {
    let holder = |number| (format!("site-{number}"), signer(number).id());
    numbers.into_iter().map(holder).collect()
}

fn grant(draft: &mut Draft<'_>, hash: &str) {
    let (name, role, expires_at) = ("anna".to_owned(), "admin".to_owned(), NOW.plus_millis(1));
    draft.tokens().insert(
        hash.to_owned(),
        Token {
            name,
            role,
            expires_at,
        },
    );
}

fn first(count: u8) -> Seal {
    let recovery = signer(0);
    let mut draft = Draft::first(&recovery, "shop", [0; 32]);
    draft.set_holders(holders(1..=count), [0; 32]).unwrap();
    grant(&mut draft, "admin");
    grant(&mut draft, "carl");
    draft.sign(NOW).unwrap()
}

#[derive(Clone, Debug)]
enum Event {
    Grant,
    Revoke(usize),
    Add,
    Remove(usize),
    /// The node exchanges its seal with one of its holders. Without this, all are partitioned.
    Exchange(usize),
    /// A member shows the node an earlier version.
    Replay(usize),
}

/// What a node has learned, from its own changes or from a seal that it trusts.
#[derive(Clone, Default)]
struct Facts {
    revoked: BTreeSet<String>,
    removed: BTreeSet<NodeId>,
}

#[derive(Default)]
struct World {
    nodes: BTreeMap<u8, (Seal, Facts)>,
    past: Vec<(Seal, Facts)>,
    granted: BTreeSet<String>,
    /// The values that each node has sealed.
    values: Vec<(u8, String)>,
    count: u64,
}

impl World {
    fn key(&mut self) -> [u8; 32] {
        self.count += 1;
        *blake3::hash(&self.count.to_le_bytes()).as_bytes()
    }

    fn holders_at(&self, at: u8) -> Vec<u8> {
        let sites = self.nodes[&at].0.holders().keys();
        sites
            .map(|site| site["site-".len()..].parse().unwrap())
            .collect()
    }

    fn holds(&self, at: u8) -> bool {
        self.holders_at(at).contains(&at)
    }

    /// Returns whether the node has another seal now.
    fn learn(&mut self, at: u8, (other, told): (Seal, Facts), from: Option<u8>) -> bool {
        let (key, own) = (self.key(), signer(at));
        let (seal, facts) = self.nodes.get_mut(&at).unwrap();
        if !seal.trusts(&other, from.map(|from| signer(from).id()).as_ref()) {
            return false;
        }
        let next = seal.merged(&other, &own, &Revoked::new(), NOW, key);
        let is_new = next.signed() != seal.signed();
        if next.has(&own.id()) {
            facts.revoked.extend(told.revoked);
            facts.removed.extend(told.removed);
        } else if is_new {
            *facts = told;
        }
        assert!(facts.removed.iter().all(|node| !next.has(node)));
        assert!(
            facts
                .revoked
                .iter()
                .all(|hash| !next.tokens().contains_key(hash))
        );
        *seal = next;
        is_new
    }

    fn exchange(&mut self, one: u8, other: u8) -> bool {
        self.learn(other, self.nodes[&one].clone(), Some(one))
            | self.learn(one, self.nodes[&other].clone(), Some(other))
    }

    fn happen(&mut self, at: u8, event: &Event) -> Option<()> {
        let (key, own, mut list) = (self.key(), signer(at), self.holders_at(at));
        let ((seal, mut facts), new) = (self.nodes[&at].clone(), self.nodes.len() as u8 + 1);
        self.past.push(self.nodes[&at].clone());
        let (mut draft, hash) = (seal.draft(&own)?, self.count.to_string());
        self.values.push((at, draft.keys.seal("a", &json!(1))?));
        match *event {
            Event::Exchange(with) => {
                return self.exchange(at, list[with % list.len()]).then_some(());
            }
            Event::Replay(old) => {
                return self
                    .learn(at, self.past[old % self.past.len()].clone(), None)
                    .then_some(());
            }
            Event::Grant => grant(&mut draft, &hash),
            Event::Revoke(which) => {
                let hash = seal.tokens().keys().cycle().nth(which)?;
                draft.tokens().remove(hash);
                facts.revoked.insert(hash.clone());
            }
            Event::Add => draft
                .set_holders(holders(list.into_iter().chain([new])), key)
                .ok()?,
            Event::Remove(which) => {
                facts
                    .removed
                    .insert(signer(list.remove(which % list.len())).id());
                facts.revoked.extend(seal.tokens().keys().cloned());
                draft.set_holders(holders(list), key).ok()?;
                grant(&mut draft, &hash);
            }
        }
        let next = (draft.sign(NOW).ok()?, facts);
        self.granted.extend(next.0.tokens().keys().cloned());
        if matches!(event, Event::Add) {
            self.nodes.insert(new, next.clone());
        }
        self.nodes.insert(at, next).map(drop)
    }

    /// Lets each holder exchange its seal with the others. Returns whether one has changed.
    fn round(&mut self) -> bool {
        let mut has_changed = false;
        for at in 1..=self.nodes.len() as u8 {
            for other in self.holders_at(at) {
                has_changed |= self.holds(at) && self.exchange(at, other);
            }
        }
        has_changed
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => Just(Event::Grant),
        3 => (0..9_usize).prop_map(Event::Revoke),
        1 => Just(Event::Add),
        2 => (0..9_usize).prop_map(Event::Remove),
        4 => (0..9_usize).prop_map(Event::Exchange),
        2 => (0..30_usize).prop_map(Event::Replay),
    ]
}

proptest! {
    #![proptest_config(Config {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn holders_agree_and_no_revoked_token_or_removed_holder_returns(
        events in prop::collection::vec((0..12_u8, event()), 1..20),
    ) {
        let (mut world, seal) = (World::default(), first(4));
        world.nodes.extend((1..=4).map(|at| (at, (seal.clone(), Facts::default()))));
        for (at, event) in &events {
            world.happen(at % world.nodes.len() as u8 + 1, event);
        }
        prop_assert!((0..8).any(|_| !world.round()), "they sign on and on");
        for (at, (seal, facts)) in world.nodes.iter().filter(|(at, _)| world.holds(**at)) {
            let (list, keys) = (world.holders_at(*at), seal.keys(&signer(*at)).unwrap());
            for other in &list {
                prop_assert_eq!(world.nodes[other].0.signed(), seal.signed());
            }
            for (_, value) in world.values.iter().filter(|(by, _)| list.contains(by)) {
                prop_assert_eq!(keys.open(&json!(value)), Some(json!(1)));
            }
            let newest = json!(keys.seal("a", &json!(1)));
            let is_removed = |one: &&u8| facts.removed.contains(&signer(**one).id());
            for gone in world.nodes.keys().filter(is_removed) {
                let mut known = world.past.iter().filter_map(|(old, _)| old.keys(&signer(*gone)));
                prop_assert!(known.all(|keys| keys.open(&newest).is_none()));
            }
            if events.iter().all(|(_, event)| !matches!(event, Event::Remove(_))) {
                prop_assert_eq!(list.len(), world.nodes.len());
                let mut valid = world.granted.difference(&facts.revoked);
                prop_assert!(valid.all(|hash| seal.tokens().contains_key(hash)));
            }
        }
    }
}

#[test]
fn a_holder_of_0_6_neither_undoes_a_revocation_nor_has_its_own_undone() {
    let released = |seal: &Seal, change: fn(&mut Value)| {
        let mut terms: Value = seal.signed().read(Purpose::Seal).unwrap();
        terms.as_object_mut().unwrap().remove("revoked");
        terms["version"] = 9.into();
        change(&mut terms["tokens"]);
        Seal::read(Signed::new(&signer(2), Purpose::Seal, &terms)).unwrap()
    };
    let (own, seal, none) = (signer(1), first(2), Revoked::new());
    let tokens = |mine: &Seal, other: &Seal, revoked| {
        let merged = mine.merged(other, &own, revoked, NOW, [1; 32]);
        assert!(merged.follows(other) || merged.signed() == other.signed());
        Vec::from_iter(merged.tokens().keys().cloned())
    };
    let mut draft = seal.draft(&own).unwrap();
    draft.tokens().remove("carl");
    let granted = released(&seal, |all| all["dora"] = all["carl"].clone());
    assert_eq!(
        tokens(&draft.sign(NOW).unwrap(), &granted, &none),
        ["admin", "dora"]
    );
    let on_disk = [("carl".to_owned(), NOW.plus_millis(1))].into();
    assert_eq!(tokens(&granted, &granted, &on_disk), ["admin", "dora"]);
    let revoked = released(&seal, |all| *all = json!({"admin": all["admin"]}));
    assert_eq!(tokens(&seal, &revoked, &none), ["admin"]);
}

#[test]
fn a_removal_and_the_recovery_key_work_after_the_last_change() {
    let change = |seal: &Seal, by, lists: &[&[u8]]| {
        let by = signer(by);
        let mut draft = seal.draft(&by).unwrap();
        for list in lists {
            let key = blake3::hash(&draft.terms.steps.len().to_le_bytes());
            draft.set_holders(holders(list.iter().copied()), key.into())?;
        }
        grant(&mut draft, "new");
        draft.sign(NOW)
    };
    let lists = &[&[1, 3][..], &[1, 2]].repeat(STEPS_MAX)[..STEPS_MAX - 1];
    let full = change(&first(2), 1, lists).unwrap();
    assert!(
        change(&full, 1, &[&[1, 3, 4]])
            .unwrap_err()
            .contains("--recover")
    );
    assert!(change(&full, 3, &[&[3]]).unwrap().follows(&full));
    let recovered = change(&full, 0, &[&[1]]).unwrap();
    let keys = change(&recovered, 1, &lists[..80])
        .unwrap()
        .keys(&signer(1))
        .unwrap();
    assert!(keys.epoch() > usize::from(u8::MAX));
    assert_eq!(keys.open(&json!(keys.seal("a", &json!(1)))), Some(json!(1)));
}
