//! Limits the time in which an application bids for small gains.
//!
//! Each exchange changes the prices, and so makes other exchanges possible. The least step ends
//! such a chain, but not at a time that an operator could foresee. A round does: it begins when the
//! application's scores change, and has a limited length.
//!
//! Large gains come first in a round. An exchange for a small gain would otherwise use up moves, and
//! often be undone by a later one.

use krake_model::time::Timestamp;

use crate::appraisal::Appraisal;
use crate::exchange::NEWS;
use krake_spec::ResolvedPolicy;

/// The length of a round, in multiples of `holdFor`.
const HOLDS: u64 = 20;
/// The same for a round that begins because a price has fallen. It is for that gain only.
const HOLDS_FOR_PRICE: u64 = 3;
/// How long a full round lasts while a large gain is left. Slow nodes get through few exchanges in
/// a round, and a gain that they have missed begins no new one.
const HOLDS_FOR_LARGE_GAIN: u64 = 60;
/// Such a gain, for each core. A round in a healthy federation seldom leaves one.
const LARGE_GAIN: f64 = 0.2;
/// What an application must gain for each core at the beginning of a round, beyond all least steps.
const MARGIN: f64 = 0.04;
/// The time in which that falls to 0, in multiples of `holdFor`.
const MARGIN_HOLDS: f64 = 14.0;

/// The time after a change in which an application bids for any gain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Round {
    began: Timestamp,
    /// The application's highest and mean score of all sites at that time.
    scores: [f64; 2],
    /// Its length, in multiples of `holdFor`.
    holds: u64,
    /// The highest gain that prices have promised in it, for each core.
    offered: f64,
}

fn scores(appraised: &[Appraisal<'_>]) -> [f64; 2] {
    let values = || appraised.iter().map(|one| one.value);
    let mean = values().sum::<f64>() / appraised.len().max(1) as f64;
    [values().fold(0.0, f64::max), mean]
}

impl Round {
    /// The round in which an application is now, given the last one. `gain` is what prices promise
    /// it for each core.
    ///
    /// A new round begins when its scores have changed, and a short one when `gain` exceeds all
    /// gains of the last round by twice its stickiness. The last exchanges of a round may by
    /// themselves lower a price by less.
    pub(super) fn after(
        last: Option<Self>,
        appraised: &[Appraisal<'_>],
        gain: f64,
        policy: &ResolvedPolicy,
        now: Timestamp,
    ) -> Self {
        let new = Self {
            began: now,
            scores: scores(appraised),
            holds: HOLDS,
            offered: gain,
        };
        let is_same = |last: &Self| {
            let mut both = last.scores.iter().zip(new.scores);
            last.began <= now && both.all(|(before, now)| (before - now).abs() <= NEWS)
        };
        match last.filter(is_same) {
            Some(last) if last.is_open(gain, policy, now) => Self {
                offered: last.offered.max(gain),
                ..last
            },
            Some(last) if gain <= last.offered + 2.0 * policy.stickiness.max(NEWS) => last,
            Some(_) => Self {
                holds: HOLDS_FOR_PRICE,
                ..new
            },
            None => new,
        }
    }

    /// Whether the round lasts for an application to which prices promise this gain for each core.
    pub(super) fn is_open(&self, gain: f64, policy: &ResolvedPolicy, now: Timestamp) -> bool {
        let holds = match self.holds == HOLDS && gain > LARGE_GAIN {
            true => HOLDS_FOR_LARGE_GAIN,
            false => self.holds,
        };
        now.millis_since(self.began) < holds.saturating_mul(hold(policy))
    }

    /// What an application must gain now for each core, beyond all least steps.
    pub(super) fn margin(&self, policy: &ResolvedPolicy, now: Timestamp) -> f64 {
        let holds = now.millis_since(self.began) as f64 / hold(policy).max(1) as f64;
        MARGIN * (1.0 - holds / MARGIN_HOLDS).max(0.0)
    }
}

/// The `holdFor` by which rounds are measured, in milliseconds.
fn hold(policy: &ResolvedPolicy) -> u64 {
    // Without a `holdFor`, an application still needs a few looks to get through an exchange.
    let hold = policy.hold_for.max(2 * policy.reschedule_interval);
    hold.as_millis() as u64
}
