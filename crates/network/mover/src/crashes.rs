//! Notices the crash of a container before Kubernetes reports it.
//!
//! The driver judges the data by the status of the pods, which is some seconds old. A capture in
//! these seconds would copy the damage. So a sender asks the sidecars which containers run, and
//! after a change it waits for an order that is recent enough to know of that change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::control::Order;
use crate::pause;
use crate::shared::Shared;

/// How long the kubelet and the driver may take together to report the end of a container.
const REPORT_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Crashes {
    /// The main processes of the containers, by the sidecar of their pod.
    running: BTreeMap<SocketAddr, Vec<u32>>,
    /// When those last changed. A new sender may follow a reboot, so its first order counts too.
    changed_at: Option<Instant>,
    ordered_at: Option<Instant>,
}

impl Crashes {
    pub fn note_order(&mut self, now: Instant) {
        self.changed_at.get_or_insert(now);
        self.ordered_at = Some(now);
    }

    /// Takes the answers of the sidecars. One that does not answer ends with its pod, or is old.
    fn note(&mut self, answers: BTreeMap<SocketAddr, Option<Vec<u32>>>, now: Instant) {
        self.running.retain(|at, _| answers.contains_key(at));
        for (at, answer) in answers {
            if let Some(new) = answer
                && self.running.insert(at, new.clone()) != Some(new)
            {
                self.changed_at = Some(now);
            }
        }
    }

    fn are_reported(&self) -> bool {
        self.ordered_at >= self.changed_at.map(|at| at + REPORT_TIME)
    }

    /// Whether a Job that starts on the volumes would be noticed. Without a running pod to pause,
    /// only the site's node can tell.
    fn is_watched(&self, has_sidecars: bool, now: Instant) -> bool {
        has_sidecars || self.ordered_at.is_some_and(|at| now < at + REPORT_TIME)
    }
}

/// Asks the sidecars which containers run.
pub(crate) fn look(shared: &Shared, order: &Order) {
    let token = order.pause_token.as_deref().unwrap_or_default();
    let sidecars = order.sidecars.iter().filter(|_| order.proof.is_some());
    let answers = sidecars.map(|at| (*at, pause::containers(*at, token).ok()));
    let answers = answers.collect();
    shared.lock().crashes.note(answers, Instant::now());
}

/// Whether the verdict in the last order is recent enough to replace a capture. A snapshot is older
/// than the first order of its sender.
pub(crate) fn is_judged(shared: &Shared, order: &Order) -> bool {
    let crashes = &shared.lock().crashes;
    order.proof.is_none()
        || order.snapshot.is_some()
        || crashes.are_reported() && crashes.is_watched(!order.sidecars.is_empty(), Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volumes_of_a_stopped_workload_are_captured_only_while_orders_arrive() {
        let (mut crashes, begun) = (Crashes::default(), Instant::now());
        crashes.note_order(begun);
        assert!(crashes.is_watched(false, begun + REPORT_TIME / 2));
        assert!(!crashes.is_watched(false, begun + REPORT_TIME));
        assert!(crashes.is_watched(true, begun + REPORT_TIME));
    }

    #[test]
    fn only_an_order_long_after_a_change_knows_of_it() {
        let (mut crashes, begun) = (Crashes::default(), Instant::now());
        let pod = SocketAddr::from(([127, 0, 0, 1], 1));
        for (second, answer, is_ordered, expected) in [
            (0, Some(vec![7]), true, false),
            (10, Some(vec![7]), true, true),
            // The node is down, and the refreshes go on.
            (99, Some(vec![7]), false, true),
            (100, Some(vec![]), false, false),
            (200, Some(vec![8]), false, false),
            (209, Some(vec![8]), true, false),
            (210, Some(vec![8]), true, true),
            // The pod ends, and its last writes should reach the standby.
            (211, None, false, true),
        ] {
            let now = begun + Duration::from_secs(second);
            crashes.note([(pod, answer)].into(), now);
            if is_ordered {
                crashes.note_order(now);
            }
            assert_eq!(crashes.are_reported(), expected, "{second}");
        }
    }
}
