//! The owner's rules for many applications at once: how long it waits for a busy site, and which
//! statuses it skips.

use std::collections::VecDeque;
use std::time::Duration;

use krake_model::application::{AppPhase, ApplicationStatus};
use krake_model::{DecisionRecord, Steady};

use crate::StoredApp;
use crate::exchange::is_voluntary;

/// How long after an assignment the status is not written, because most copies become ready within
/// this time.
const SETTLING: Duration = Duration::from_millis(250);
/// Under load, a deletion that ends within this time gets no status.
const BRIEF: Duration = Duration::from_secs(2);
/// Commits within this time count as load. It is also the longest delay of an intermediate status.
const WINDOW: Duration = Duration::from_secs(10);
/// From this number of commits on, the owner is under load.
const COMMITS_MANY: usize = 24;

/// How long an application can wait for the site that was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// It moves for a better score.
    Optional,
    /// It is new.
    Normal,
    /// It has to leave its site, or has lost it.
    Failover,
}

impl Urgency {
    /// The urgency of a decision.
    pub fn of(app: &StoredApp, decision: &DecisionRecord) -> Self {
        let has_run = decision.previous.is_some() || app.status.last_ready.is_some();
        match (is_voluntary(decision), has_run) {
            (true, _) => Self::Optional,
            (false, false) => Self::Normal,
            (false, true) => Self::Failover,
        }
    }

    /// The most requests that an owner has open at one backend.
    pub const fn open_max(self) -> usize {
        match self {
            Self::Optional => 4,
            Self::Normal => 8,
            Self::Failover => 16,
        }
    }

    /// How long an application waits for its turn, and for one answer. One that runs must notice the
    /// loss of its site meanwhile. A failover waits for its answer while the site answers others.
    pub const fn waits(self) -> [Duration; 2] {
        match self {
            Self::Normal => [Duration::MAX, Duration::from_secs(10)],
            Self::Optional => [Duration::from_secs(3); 2],
            Self::Failover => [Duration::from_secs(20), Duration::MAX],
        }
    }

    /// How long a live site may decide no request before the next best one is taken.
    pub const fn patience(self) -> Duration {
        match self {
            Self::Optional | Self::Normal => Duration::from_secs(30),
            Self::Failover => Duration::from_secs(3),
        }
    }
}

/// The time in which a backend has accepted or refused no request, although it had some.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stall(Option<(Steady, Steady)>);

impl Stall {
    /// Notes that the backend has accepted or refused a request.
    pub const fn end(&mut self) {
        self.0 = None;
    }

    /// Notes that a request is open. Returns whether the backend has stalled for too long.
    pub fn is_too_long(&mut self, urgency: Urgency, now: Steady) -> bool {
        let known = self.0.filter(|(_, last)| now - *last < urgency.patience());
        let since = known.map_or(now, |(since, _)| since);
        self.0 = Some((since, now));
        now - since >= urgency.patience()
    }
}

/// The times of an owner's last commits.
#[derive(Clone, Debug, Default)]
pub struct Load(VecDeque<Steady>);

impl Load {
    /// Notes a commit.
    pub fn note(&mut self, now: Steady) {
        self.0.truncate(COMMITS_MANY - 1);
        self.0.push_front(now);
    }

    /// How long to hold a status back, because the next one will probably replace it. `assigned`
    /// and `written` are the ages of the assignment and of the Application.
    pub fn delay(
        &self,
        (before, after): (&ApplicationStatus, &ApplicationStatus),
        (assigned, written): (Duration, Duration),
        now: Steady,
    ) -> Duration {
        let starts = |status: &ApplicationStatus| {
            matches!(
                status.phase,
                None | Some(AppPhase::Pending | AppPhase::Progressing)
            )
        };
        let is_loaded = self
            .0
            .get(COMMITS_MANY - 1)
            .is_some_and(|at| now - *at < WINDOW);
        let is_update = !starts(before) && before.observed_generation != after.observed_generation;
        // Clients can write an Application all the time, which must not hide an update.
        let held = if is_update {
            assigned
        } else {
            assigned.min(written)
        };
        // The stored status must not be wrong meanwhile, and the next owner needs these facts.
        let can_wait = (starts(before) || is_update)
            && (&before.claims, &before.losses, &before.last_ready)
                == (&after.claims, &after.losses, &after.last_ready)
            && (&before.completed_jobs, &before.failed_jobs)
                == (&after.completed_jobs, &after.failed_jobs);
        match after.phase {
            _ if is_loaded && can_wait && starts(after) => WINDOW.saturating_sub(held),
            Some(AppPhase::Deleting) if is_loaded => BRIEF.saturating_sub(written),
            Some(AppPhase::Progressing | AppPhase::Moving) => SETTLING.saturating_sub(assigned),
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Steady {
        Steady::default().plus_millis(1000 * seconds)
    }

    #[test]
    fn a_site_is_given_up_only_while_it_decides_no_request() {
        let mut stall = Stall::default();
        let mut look = |seconds| stall.is_too_long(Urgency::Normal, at(seconds));
        assert_eq!(
            [0, 20, 29, 30, 50].map(&mut look),
            [false, false, false, true, true]
        );
        assert_eq!(
            [100, 120].map(look),
            [false; 2],
            "it had no requests in between"
        );
        stall.end();
        assert!(!stall.is_too_long(Urgency::Normal, at(140)));
        let look = |seconds| stall.is_too_long(Urgency::Failover, at(seconds));
        assert_eq!([200, 202, 203].map(look), [false, false, true]);
    }

    #[test]
    fn under_load_only_intermediate_statuses_wait() {
        let status = |phase| ApplicationStatus {
            phase: Some(phase),
            ..Default::default()
        };
        let [new, starting, running] =
            [AppPhase::Pending, AppPhase::Progressing, AppPhase::Running].map(status);
        let ages = (Duration::from_secs(1), Duration::from_secs(4));
        let mut load = Load::default();
        for _ in 0..COMMITS_MANY {
            assert_eq!(load.delay((&new, &starting), ages, at(0)), Duration::ZERO);
            load.note(at(0));
        }
        let mut with_data = starting.clone();
        with_data.claims.insert("data".to_owned());
        let delay = |change, now| load.delay(change, ages, at(now)).as_secs();
        assert_eq!(delay((&new, &starting), 1), 9);
        assert_eq!(delay((&new, &starting), 10), 0);
        let deleting = status(AppPhase::Deleting);
        let brief = |written| {
            load.delay(
                (&running, &deleting),
                (ages.0, Duration::from_secs(written)),
                at(1),
            )
        };
        assert_eq!([1, 2].map(brief), [1, 0].map(Duration::from_secs));
        for change in [(&new, &running), (&running, &starting), (&new, &with_data)] {
            assert_eq!(delay(change, 1), 0);
        }
    }
}
