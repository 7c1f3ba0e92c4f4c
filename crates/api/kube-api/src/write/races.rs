//! Repeats changes that lost against other writers of the same object.

use std::time::Duration;

use tokio::time::Instant;

/// How long a change is repeated while other writers are faster. The storage of a Kubernetes API
/// server repeats it without a limit. Here the client gets its answer before it gives up.
const RETRIED_FOR: Duration = Duration::from_secs(10);
/// The shortest and the longest limit of the random pause between two attempts. The limit doubles
/// each time, so that many writers of one object collide less often ("Exponential Backoff And
/// Jitter", AWS Architecture Blog, 2015).
const PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(100)];

/// The attempts of one change.
pub(super) struct Races {
    until: Instant,
    longest: Duration,
}

impl Races {
    pub(super) fn begin() -> Self {
        Self {
            until: Instant::now() + RETRIED_FOR,
            longest: PAUSES[0],
        }
    }

    /// Waits a moment so that others can finish. `false` if the time for this change is over.
    pub(super) async fn lost(&mut self) -> bool {
        let goes_on = Instant::now() < self.until;
        if goes_on {
            tokio::time::sleep(self.longest.mul_f64(rand::random())).await;
            self.longest = (self.longest * 2).min(PAUSES[1]);
        }
        goes_on
    }
}
