//! Slots of which each user gets only a share.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// A number of slots. A user gets at most half of those that the others have left, so some stay
/// free for the next user. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Slots {
    state: Arc<Mutex<State>>,
    /// The most that one user gets.
    of_user_max: usize,
}

#[derive(Debug)]
struct State {
    free: usize,
    by_user: HashMap<String, usize>,
}

/// Why there is no slot.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lack {
    /// All are taken.
    Full,
    /// The user has its share.
    Share,
}

/// The slots of one request. They are free again when this is dropped.
#[derive(Debug)]
pub(super) struct Taken {
    slots: Slots,
    user: Option<String>,
    count: usize,
}

impl Slots {
    pub(super) fn new(free: usize) -> Self {
        let by_user = HashMap::new();
        Self {
            state: Arc::new(Mutex::new(State { free, by_user })),
            of_user_max: free,
        }
    }

    /// Gives a user no more than `most`, however many are free.
    pub(super) fn at_most(self, most: usize) -> Self {
        Self {
            of_user_max: most,
            ..self
        }
    }

    /// Takes no slot yet. Without a user, no share applies.
    pub(super) fn begin(&self, user: Option<&str>) -> Taken {
        Taken {
            slots: self.clone(),
            user: user.map(str::to_owned),
            count: 0,
        }
    }
}

impl Taken {
    /// Takes `count` further slots.
    pub(super) fn add(&mut self, count: usize) -> Result<(), Lack> {
        let mut state = self.slots.state.lock();
        let left = state.free.checked_sub(count).ok_or(Lack::Full)?;
        if let Some(user) = &self.user {
            let held = state.by_user.get(user).copied().unwrap_or(0);
            if held >= state.free.min(self.slots.of_user_max) {
                return Err(Lack::Share);
            }
            state.by_user.insert(user.clone(), held + count);
        }
        state.free = left;
        self.count += count;
        Ok(())
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        state.free += self.count;
        if let Some(user) = self.user.take()
            && let Some(held) = state.by_user.remove(&user)
            && held > self.count
        {
            state.by_user.insert(user, held - self.count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_slots_for_the_next_one() {
        let slots = Slots::new(100).at_most(40);
        let all_for = |user| {
            let mut taken = slots.begin(user);
            while taken.add(1).is_ok() {}
            taken
        };
        let mut taken = [Some("ben"), Some("eva"), Some("anna"), None].map(all_for);
        assert_eq!(taken.each_ref().map(|one| one.count), [40, 30, 15, 15]);
        assert_eq!(taken[0].add(1), Err(Lack::Full));
        drop(taken);
        assert!(slots.state.lock().by_user.is_empty());
        assert_eq!(all_for(Some("eva")).add(1), Err(Lack::Share));
    }
}
