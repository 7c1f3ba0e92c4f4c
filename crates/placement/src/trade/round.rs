//! Limits the time in which an application bids for small gains.
//!
//! Each exchange changes the prices, and so makes other exchanges possible. The least step ends
//! such a chain, but not at a time that an operator could foresee. A round does: it begins when the
//! application's scores change, and has a fixed length.

use krake_model::time::Timestamp;

use crate::appraisal::Appraisal;
use crate::exchange::STEP;
use crate::spec::ResolvedPolicy;

/// The length of a round, in multiples of `holdFor`.
const HOLDS: u64 = 20;

/// The time after a change in which an application bids for any gain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Round {
    began: Timestamp,
    /// The application's highest and mean score of all sites at that time.
    scores: [f64; 2],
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
    /// A new round begins when its scores have changed, or when `gain` exceeds all gains of the
    /// last round by its stickiness.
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
            offered: gain,
        };
        let is_same = |last: &Self| {
            let mut both = last.scores.iter().zip(new.scores);
            last.began <= now && both.all(|(before, now)| (before - now).abs() <= STEP)
        };
        match last.filter(is_same) {
            Some(last) if last.is_open(policy, now) => Self {
                offered: last.offered.max(gain),
                ..last
            },
            Some(last) if gain <= last.offered + policy.stickiness.max(STEP) => last,
            _ => new,
        }
    }

    /// Whether the round lasts.
    pub(super) fn is_open(&self, policy: &ResolvedPolicy, now: Timestamp) -> bool {
        // Without a `holdFor`, an application still needs a few looks to get through an exchange.
        let hold = policy.hold_for.max(2 * policy.reschedule_interval);
        now.millis_since(self.began) < HOLDS.saturating_mul(hold.as_millis() as u64)
    }
}
