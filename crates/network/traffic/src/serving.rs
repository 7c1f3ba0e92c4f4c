//! The order in which the copies of an application get new connections.

use std::collections::BTreeMap;

use krake_model::application::CopyState;
use krake_model::several::SlotNumber;

use crate::directory::Located;
use crate::duty::Duty;
use crate::routes::Several;

/// The copies of one slot that may get connections, best first.
fn of_slot<'a>(copies: &[&'a Located]) -> Vec<&'a Located> {
    let is_starting = copies.iter().any(|copy| {
        copy.duty == Duty::Serves
            && matches!(copy.state, CopyState::Pending | CopyState::Progressing)
    });
    let rank = |copy: &Located| match (copy.duty, copy.state) {
        (Duty::Serves, CopyState::Ready) => Some(0),
        (Duty::Drains, CopyState::Unknown) => Some(3),
        (Duty::Drains, _) => Some(1),
        (Duty::Serves, _) => Some(2),
        // Only its node may be lost. It serves until its successor does, and never after that.
        (Duty::Ends, CopyState::Unknown) => is_starting.then_some(4),
        (Duty::Ends, _) => None,
    };
    let mut serving: Vec<&Located> = copies.to_vec();
    serving.retain(|copy| rank(copy).is_some());
    serving.sort_by_key(|copy| (rank(copy), &copy.gateway));
    serving
}

/// The gateways of the copies that may get connections, best first. With several slots, the best
/// copy of each is as good as the others.
pub(crate) fn order(copies: &[Located]) -> (Vec<String>, Option<Several>) {
    let mut slots = BTreeMap::<SlotNumber, Vec<&Located>>::new();
    for copy in copies {
        slots.entry(copy.slot).or_default().push(copy);
    }
    let (mut equals, mut others) = (Vec::new(), Vec::new());
    for copies in slots.values() {
        let stays = copies.iter().any(|copy| copy.duty == Duty::Serves);
        for (place, copy) in of_slot(copies).into_iter().enumerate() {
            // A copy that is not ready may still have ready pods, as during a rollout. Its gateway
            // knows.
            match place == 0 && stays && copy.state != CopyState::Unknown {
                true => equals.push(copy),
                false => others.push(copy),
            }
        }
    }
    let is_ready = |copy: &Located| copy.state == CopyState::Ready;
    equals.sort_by_key(|copy| !is_ready(copy));
    let several = (slots.len() > 1).then(|| Several {
        equals: equals.len(),
        ready: equals.iter().filter(|copy| is_ready(copy)).count(),
    });
    let all = equals.into_iter().chain(others);
    (all.map(|copy| copy.gateway.clone()).collect(), several)
}
