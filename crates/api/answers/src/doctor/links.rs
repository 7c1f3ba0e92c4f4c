//! What it means that some sites reach each other only through others.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;

/// The most pairs of sites that a note names.
const PAIRS_MAX: usize = 10;

/// For each site that answers, the sites that it reaches only through a relay.
pub type Relayed = BTreeMap<String, BTreeSet<String>>;

/// Says which sites cannot reach each other.
pub fn note_on_relays(relayed: &Relayed) -> Option<String> {
    let pairs = relayed.iter().flat_map(|(one, others)| {
        (others.iter()).map(move |other| format!("{} and {}", one.min(other), one.max(other)))
    });
    let mut pairs = Vec::from_iter(BTreeSet::from_iter(pairs));
    if pairs.len() > PAIRS_MAX {
        let more = pairs.split_off(PAIRS_MAX).len();
        pairs.push(format!("{more} more pairs"));
    }
    (!pairs.is_empty()).then(|| format!(
        "these sites cannot reach each other, and talk through a third one: {}. A node that relays reads nothing; a gateway that relays can read the traffic of applications",
        pairs.join("; ")
    ))
}

/// Warns of each site without which a group would have enough voters, but no leader that reaches
/// them. `groups` has the voters of each group.
pub fn of_only_relays(relayed: &Relayed, groups: &BTreeSet<BTreeSet<String>>) -> Vec<Finding> {
    let lists =
        |one: &String, other: &String| relayed.get(one).is_some_and(|all| all.contains(other));
    let is_direct = |one: &String, other: &String| !lists(one, other) && !lists(other, one);
    let stops_without = |lost: &&String| {
        let left = || relayed.keys().filter(|site| site != lost);
        let reaches = |one: &String, other: &String| {
            is_direct(one, other) || left().any(|by| is_direct(one, by) && is_direct(by, other))
        };
        groups.iter().any(|voters| {
            let there = Vec::from_iter(left().filter(|site| voters.contains(*site)));
            let can_lead = |one: &&String| {
                there.iter().filter(|other| reaches(one, other)).count() * 2 > voters.len()
            };
            there.len() * 2 > voters.len() && !there.iter().any(can_lead)
        })
    };
    let finding = |site: &String| {
        Finding::new(
            format!(
                "the catalog stops if {site} is lost: the other voters reach each other only through it"
            ),
            "let a second site take connections: open or forward its port for other nodes, and name that address in `peers.advertise`",
        )
        .rated(super::Severity::Minor)
    };
    relayed.keys().filter(stops_without).map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The note and the warnings for voters of which some can only dial out.
    fn told(hidden: &[&str], public: &[&str]) -> (Option<String>, Vec<String>) {
        let names = |names: &[&str]| BTreeSet::from_iter(names.iter().map(|one| (*one).to_owned()));
        let hidden = hidden
            .iter()
            .map(|one| ((*one).to_owned(), &names(hidden) - &names(&[one])));
        let public = public
            .iter()
            .map(|one| ((*one).to_owned(), BTreeSet::new()));
        let relayed: Relayed = hidden.chain(public).collect();
        let warnings = of_only_relays(&relayed, &[relayed.keys().cloned().collect()].into());
        (
            note_on_relays(&relayed),
            warnings.into_iter().map(|one| one.problem).collect(),
        )
    }

    #[test]
    fn only_a_single_relay_between_voters_is_a_warning() {
        assert_eq!(told(&["lund"], &["oslo", "paris"]), (None, Vec::new()));
        let (note, warnings) = told(&["lund", "bergen"], &["oslo"]);
        assert!(note.unwrap().contains(": bergen and lund. "));
        assert!(matches!(&warnings[..], [one] if one.contains("stops if oslo is lost")));
        assert!(told(&["lund", "bergen"], &["oslo", "paris"]).1.is_empty());
    }
}
