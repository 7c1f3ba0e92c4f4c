//! Swaps: a copy that leaves for a newcomer takes the place that the newcomer leaves.
//!
//! Between two full sites this is often the only exchange that pays. Neither of the two can go
//! first, because each starts its new copy before the old one ends. So the copy that leaves makes a
//! *stopover* at a site with free room, and goes on when the newcomer has moved.

use krake_model::application::MigrationStrategy;
use krake_model::decision::Target;
use serde::{Deserialize, Serialize};

use crate::appraisal::{Appraisal, Entry};
use crate::decide::Problem;
use crate::exchange::{STEP, weight};

/// For how many other sites a site knows what each copy would lose there.
const SITES_MAX: usize = 4;

/// A short name of a backend. If two have the same, a site may propose a swap that does not pay,
/// and the owners then reject it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tag([u8; 4]);

impl Tag {
    fn of(target: &Target) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(target.node.as_bytes());
        hasher.update(target.backend.as_bytes());
        let mut tag = [0; 4];
        hasher.finalize_xof().fill(&mut tag);
        Self(tag)
    }
}

/// The place that a newcomer leaves, as the site knows it to which it goes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Vacancy {
    site: Tag,
    /// The newcomer's weight. No heavier copy is proposed for its place.
    pub weight: f64,
}

impl Vacancy {
    /// The place of an application of this weight at a site.
    pub fn new(site: &Target, weight: f64) -> Self {
        Self {
            site: Tag::of(site),
            weight,
        }
    }
}

/// What the total score would lose if an application took a place at one of some other sites.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Swaps([Option<(Tag, f32)>; SITES_MAX]);

impl Swaps {
    /// The application takes part in no swap.
    pub const NONE: Self = Self([None; SITES_MAX]);

    /// The losses at the sites whose scores are nearest to that of the application's own.
    pub fn of(problem: &Problem, appraised: &[Appraisal<'_>]) -> Self {
        let mut near: Vec<(f64, &Target)> = losses(problem, appraised).collect();
        near.sort_by(|(a, one), (b, other)| a.abs().total_cmp(&b.abs()).then(one.cmp(other)));
        let mut swaps = Self::NONE;
        for (slot, (loss, site)) in swaps.0.iter_mut().zip(near) {
            *slot = Some((Tag::of(site), loss as f32));
        }
        swaps
    }

    /// The loss if the application takes this place. `None` if it is not known to go there.
    pub fn loss(&self, vacancy: &Vacancy) -> Option<f64> {
        self.at(vacancy.site)
    }

    fn at(&self, site: Tag) -> Option<f64> {
        let mut known = self.0.iter().flatten();
        let (_, loss) = known.find(|(tag, _)| *tag == site)?;
        Some(f64::from(*loss))
    }

    /// Whether the sites are others now, or a loss has changed by more than `least`.
    pub fn differs(&self, now: &Self, least: f64) -> bool {
        let lacks = |one: &Self, other: &Self| {
            let mut known = one.0.iter().flatten();
            known.any(|(site, loss)| {
                let other = other.at(*site);
                other.is_none_or(|other| (other - f64::from(*loss)).abs() > least)
            })
        };
        lacks(self, now) || lacks(now, self)
    }
}

/// The other sites that could run an application if they had room, each with what the total score
/// loses if it goes there in a swap. The stopover is one more move, and costs a least step.
///
/// There are none for an application that is down during each move.
pub fn losses<'a>(
    problem: &'a Problem,
    appraised: &'a [Appraisal<'a>],
) -> impl Iterator<Item = (f64, &'a Target)> {
    let is_current = |one: &Appraisal<'_>| problem.current.as_ref() == Some(&one.site.target);
    let surges = problem.policy.migration_strategy == MigrationStrategy::Surge;
    let own = appraised.iter().find(|one| surges && is_current(one));
    let weight = weight(&problem.needs.resources);
    let others = appraised.iter();
    let others = others.filter(move |one| one.entry != Entry::Closed && !is_current(one));
    others.filter_map(move |one| Some((weight * (own?.value - one.value + STEP), &one.site.target)))
}
