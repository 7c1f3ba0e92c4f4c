//! Judges sites by the wishes of an application, and says which wishes are not met.
//!
//! One slot is decided at a time, given the others. A site breaks a wish if the slots that still
//! look for a site could no longer meet it.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::decision::{Filter, Target};
use krake_model::several::Strict;
use krake_model::{NodeId, Resources};

use crate::decide::{Problem, SiteState, expected_metrics, filter};
use krake_spec::several::{Several, Sites};

/// The most sites that a message names.
const NAMED_MAX: usize = 3;

/// The nodes of the applications in `with` and `apart`, by their names.
pub type Neighbours = BTreeMap<String, BTreeSet<NodeId>>;

/// Something that speaks against a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wish {
    /// The key that it comes from.
    pub key: Strict,
    /// Whether it excludes the site.
    pub is_strict: bool,
    /// What is wrong, for people.
    pub message: String,
}

impl Wish {
    /// A reason for which a slot cannot go to a site now.
    pub fn excluding(message: impl Into<String>) -> Self {
        Self {
            key: Strict::Sites,
            is_strict: true,
            message: message.into(),
        }
    }
}

/// The other slots of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherSlots {
    /// Where they run, or are going to.
    pub placed: Vec<Target>,
    /// How many of them still look for a site.
    pub searching: usize,
    /// The nodes that they name in any role.
    pub occupied: BTreeSet<NodeId>,
}

fn states<'a>(sites: &'a [SiteState], targets: &[Target]) -> Vec<&'a SiteState> {
    sites
        .iter()
        .filter(|site| targets.contains(&site.target))
        .collect()
}

fn values(sites: &[&SiteState], label: &str) -> BTreeSet<String> {
    sites
        .iter()
        .filter_map(|site| site.labels.get(label).cloned())
        .collect()
}

/// The positions of the weights that mean none of these sites.
pub fn uncovered(several: &Several, sites: &[&SiteState]) -> Vec<usize> {
    let is_free = |at: &usize| {
        sites
            .iter()
            .all(|site| site.weight_in(several) != Some(*at))
    };
    (0..several.weights.len()).filter(is_free).collect()
}

/// How many values of its labels the spread lacks with these sites.
pub fn lack_of_spread(several: &Several, sites: &[SiteState], targets: &[Target]) -> usize {
    let placed = states(sites, targets);
    let lack = |(label, least): (&String, &u32)| {
        (*least as usize).saturating_sub(values(&placed, label).len())
    };
    several.spread.iter().map(lack).sum()
}

/// The wishes about other applications that a node breaks.
fn of_neighbours<'a>(
    several: &'a Several,
    neighbours: &'a Neighbours,
    node: NodeId,
) -> impl Iterator<Item = (Strict, &'a String)> {
    let runs = move |name: &String| {
        neighbours
            .get(name)
            .is_some_and(|nodes| nodes.contains(&node))
    };
    let with = several.with.iter().filter(move |name| !runs(name));
    let apart = several.apart.iter().filter(move |name| runs(name));
    with.map(|name| (Strict::With, name))
        .chain(apart.map(|name| (Strict::Apart, name)))
}

/// Gives each site the wishes that a slot would break there.
pub fn set_wishes(
    sites: &mut [SiteState],
    several: &Several,
    other_slots: &OtherSlots,
    neighbours: &Neighbours,
) {
    let placed = states(sites, &other_slots.placed);
    let spread: Vec<_> = (several.spread.iter())
        .map(|(label, least)| (label, *least, values(&placed, label)))
        .filter(|(_, least, values)| values.len() + other_slots.searching < *least as usize)
        .collect();
    let uncovered = uncovered(several, &placed);
    let is_short = several.sites != Sites::All && uncovered.len() > other_slots.searching;
    for site in sites {
        let mut broken = Vec::new();
        for (label, least, values) in &spread {
            let what = match site.labels.get(*label) {
                Some(value) if !values.contains(value) => continue,
                Some(value) => format!("another copy has {label} {value}"),
                None => format!("it has no label {label}"),
            };
            broken.push((
                Strict::Spread,
                format!("{what}, and `spread` asks for {least} values"),
            ));
        }
        match site.weight_in(several) {
            Some(at) if is_short && !uncovered.contains(&at) => {
                let entry = &several.weights[uncovered[0]].0;
                broken.push((
                    Strict::Replicas,
                    format!("the weight of `{entry}` has no site yet"),
                ));
            }
            None if !several.weights.is_empty() => {
                broken.push((
                    Strict::Replicas,
                    "`replicas` has no weight for it".to_owned(),
                ));
            }
            _ => {}
        }
        for (key, name) in of_neighbours(several, neighbours, site.target.node) {
            broken.push(match key {
                Strict::With => (key, format!("{name} does not run there (`with`)")),
                _ => (key, format!("{name} runs there (`apart`)")),
            });
        }
        let wish = |(key, message)| Wish {
            key,
            is_strict: several.strict.contains(&key),
            message,
        };
        site.wishes = match other_slots.occupied.contains(&site.target.node) {
            true => vec![Wish::excluding("it has another copy of the application")],
            false => broken.into_iter().map(wish).collect(),
        };
    }
}

fn shown(needs: &Resources) -> String {
    let memory = needs.memory_bytes.div_ceil(1 << 20);
    format!(
        "{} pods with {}m CPU and {memory} MiB",
        needs.pods, needs.cpu_millis
    )
}

/// Why the sites that are `is_meant` have no copy. The words have no measured values, so that a
/// status does not change with each report.
fn obstacles(problem: &Problem, none: &str, is_meant: impl Fn(&SiteState) -> bool) -> String {
    let meant: Vec<_> = problem.sites.iter().filter(|site| is_meant(site)).collect();
    let why = |site: &&SiteState| {
        let mut first = None;
        filter(
            problem,
            site,
            &expected_metrics(problem, site),
            false,
            &mut |filter, message| {
                first.get_or_insert_with(|| match filter {
                    Filter::Lost => "it does not answer".to_owned(),
                    Filter::Stale => "it has no current report".to_owned(),
                    Filter::Metric => "a constraint on a metric does not hold".to_owned(),
                    Filter::Capacity => {
                        format!("it has no capacity for {}", shown(&problem.needs.resources))
                    }
                    Filter::Refused => "it has refused the application (`krakectl why`)".to_owned(),
                    Filter::Label | Filter::Kind | Filter::Cordoned => message(),
                });
            },
        );
        format!(
            "{}: {}",
            site.target,
            first.as_deref().unwrap_or("it has no copy yet")
        )
    };
    let mut all: Vec<String> = meant.iter().take(NAMED_MAX).map(why).collect();
    match meant.len() {
        0 => all.push(none.to_owned()),
        1..=NAMED_MAX => {}
        count => all.push(format!("and {} more", count - NAMED_MAX)),
    }
    all.join("; ")
}

/// The wishes that an application at `placed` does not meet, each with the reason. `problem` is
/// that of one more copy.
pub fn unmet(
    problem: &Problem,
    several: &Several,
    (placed, wanted): (&[Target], usize),
    neighbours: &Neighbours,
) -> Vec<String> {
    let sites = states(&problem.sites, placed);
    let is_other = |site: &SiteState| placed.iter().all(|at| at.node != site.target.node);
    let mut unmet = Vec::new();
    if several.is_many() && placed.len() < wanted {
        let why = obstacles(problem, "the federation has no other site", is_other);
        unmet.push(format!("{} of {wanted} sites ({why})", placed.len()));
    }
    for (label, least) in &several.spread {
        let values = values(&sites, label);
        if values.len() < *least as usize {
            let adds = |site: &SiteState| {
                site.labels
                    .get(label)
                    .is_some_and(|one| !values.contains(one))
            };
            let why = obstacles(problem, "no site has another one", adds);
            unmet.push(format!(
                "{} of {least} values of {label} ({why})",
                values.len()
            ));
        }
    }
    for at in uncovered(several, &sites) {
        let why = obstacles(problem, "it means no site", |site| {
            site.weight_in(several) == Some(at)
        });
        unmet.push(format!(
            "no copy for the weight of `{}` ({why})",
            several.weights[at].0
        ));
    }
    let mut broken: BTreeMap<(Strict, &String), Vec<&str>> = BTreeMap::new();
    for target in placed {
        for wish in of_neighbours(several, neighbours, target.node) {
            broken.entry(wish).or_default().push(&target.site);
        }
    }
    for ((key, name), at) in broken {
        let at = at.join(", ");
        let nodes = neighbours.get(name).cloned().unwrap_or_default();
        let has_it = |site: &SiteState| is_other(site) && nodes.contains(&site.target.node);
        unmet.push(match key {
            Strict::With => {
                let why = obstacles(problem, &format!("{name} runs at no other site"), has_it);
                format!("not with {name} at {at} ({why})")
            }
            _ => format!("not apart from {name} at {at}"),
        });
    }
    unmet
}
