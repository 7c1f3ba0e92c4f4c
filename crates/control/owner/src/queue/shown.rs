//! What the status says about an application's tickets.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::{DecisionRecord, Steady};
use krake_placement::queue::{Prospect, Turn};

use super::{State, Waiter};
use crate::{Memory, StoredApp};

/// How long a position is shown at least. Each change of the status is a write to the catalog.
const SHOWN_FOR: Duration = Duration::from_secs(30);

/// What an application waits for. A change of it is shown at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Queued,
    Blocked,
    Reserved,
    Preempting,
    Full,
    Never,
}

/// The sentence in the status, and since when it has been there.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    kind: Kind,
    text: String,
    since: Steady,
}

impl Waiter {
    /// Brings the sentence up to date. `others` are the devices that it needs.
    pub(super) fn show(&mut self, others: &BTreeSet<String>, now: Steady) {
        let is_passing = |state| matches!(state, State::New | State::Called);
        if self.places.iter().any(|place| is_passing(place.state)) {
            return;
        }
        let Some((kind, text)) = self.sentence(others) else {
            self.shown = None;
            return;
        };
        let stays = |shown: &Shown| shown.kind == kind && now - shown.since < SHOWN_FOR;
        if !self.shown.as_ref().is_some_and(stays) {
            let since = now;
            self.shown = Some(Shown { kind, text, since });
        }
    }

    fn sentence(&self, others: &BTreeSet<String>) -> Option<(Kind, String)> {
        let (cpu, memory) = (self.needs.cpu_millis, self.needs.memory_bytes >> 20);
        let others = String::from_iter(others.iter().map(|name| format!("{name}, ")));
        let needs = format!("capacity for {others}{cpu}m CPU and {memory} MiB of memory");
        let places = self.places.iter();
        let queued = (places.clone()).filter_map(|place| Some((place.position()?, &place.target)));
        let best = queued.clone().min_by_key(|(at, site)| {
            let is_reserved = at.turn == Turn::Reserved && self.reserving.as_ref() == Some(site);
            (!is_reserved, at.prospect < Prospect::Later, at.ahead)
        });
        let Some((at, site)) = best else {
            return if places.clone().any(|place| place.state == State::Full) {
                let text = format!("it waits for {needs}, behind all that the queues can take");
                Some((Kind::Full, text))
            } else {
                let text = "no site could run it, even without its other applications";
                let mut places = places;
                let is_never = places.all(|place| place.state == State::Never);
                is_never.then(|| (Kind::Never, text.to_owned()))
            };
        };
        let is_reserved = at.turn == Turn::Reserved && self.reserving.as_ref() == Some(site);
        let ahead = match at.ahead {
            0 => "none is".to_owned(),
            1 => "1 is".to_owned(),
            ahead => format!("{ahead} are"),
        };
        let (kind, detail) = match at.prospect {
            Prospect::Preempt if is_reserved => {
                (Kind::Preempting, format!("{site} preempts Jobs for it"))
            }
            _ if is_reserved => (
                Kind::Reserved,
                format!("{site} reserves freed capacity for it"),
            ),
            Prospect::Never | Prospect::Blocked => (
                Kind::Blocked,
                "services use that capacity, or a limit of the site withholds it".to_owned(),
            ),
            Prospect::Later | Prospect::Preempt => {
                (Kind::Queued, format!("{ahead} ahead of it at {site}"))
            }
        };
        let queues = match queued.count() {
            1 => format!("the queue of {site}"),
            count => format!("the queues of {count} sites"),
        };
        Some((kind, format!("it waits in {queues} for {needs}; {detail}")))
    }
}

/// Why an application has no site. A Job in a queue leaves out the reasons of the single sites.
pub(crate) fn reason(app: &StoredApp, memory: &Memory, decision: &DecisionRecord) -> String {
    match memory
        .search
        .queue
        .as_ref()
        .and_then(|it| it.shown.as_ref())
    {
        Some(shown) if app.app.is_job() && shown.kind != Kind::Never => shown.text.clone(),
        Some(shown) => format!("{}; {}", decision.reason, shown.text),
        None => decision.reason.clone(),
    }
}
