//! Pauses between attempts that double up to a limit.

use std::time::Duration;

/// Exponential backoff. The caller does the waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    pauses: u32,
}

impl Backoff {
    /// Pauses that begin with `first`, and never exceed `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            pauses: 0,
        }
    }

    /// The pause that follows this number of earlier ones.
    pub fn after(&self, pauses: u32) -> Duration {
        let pause = self.first.saturating_mul(2_u32.saturating_pow(pauses));
        pause.min(self.longest)
    }

    /// The pause that [`Self::next_pause`] will return.
    pub fn peek(&self) -> Duration {
        self.after(self.pauses)
    }

    /// Returns the pause before the next attempt, and doubles the one after it.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.peek();
        self.pauses = self.pauses.saturating_add(1);
        pause
    }

    /// Begins again with the first pause.
    pub const fn reset(&mut self) {
        self.pauses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_and_begin_again() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let pauses = [(); 5].map(|()| backoff.next_pause().as_secs());
        assert_eq!(pauses, [1, 2, 4, 5, 5]);
        assert_eq!(backoff.after(u32::MAX).as_secs(), 5);
        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 1);
    }
}
