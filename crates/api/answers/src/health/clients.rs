//! The health of a published application, by what its clients get from the gateways.

use std::time::Duration;

use itertools::Itertools as _;
use krake_model::application::{CopyRole, CopyState, CopyStatus};
use krake_model::command::Action;
use krake_model::condition::{ConditionType, Reason};
use krake_model::served::{Served, ServedState};
use krake_model::{Timestamp, plain};
use krake_workload::jobs::Progress;
use krake_workload::{list, outage};
use serde_json::Value;

use super::HealthState::{Degraded, Down};
use super::Rules;
use super::conditions::changed;

/// How long a gateway may be missing before that is a finding. Unlike pods, it needs no time to
/// become ready.
const GATEWAY_TIME: Duration = Duration::from_secs(5);
/// The most ways that a finding names.
const NAMED_MAX: usize = 3;

type Way<'a> = (&'a CopyStatus, &'a Served);

const fn lacks_gateway(way: &Served) -> bool {
    matches!(way.state, ServedState::NoGateway | ServedState::NoLink)
}

/// Whether one of `all` ways fails, although its pods are as they should be. Pods that are not
/// ready have their own rule, and one of several sites may have no share of a workload.
fn is_broken((copy, way): &Way<'_>, all: &[Way<'_>]) -> bool {
    let mut same = all.iter().filter(|(_, other)| other.is_same_way(way));
    match way.state {
        ServedState::NoReadyPod => {
            copy.state == CopyState::Ready && same.all(|(_, other)| other.state.fails())
        }
        state => state.fails(),
    }
}

/// Since when a way has failed. The time in which its pods were starting does not count.
fn since((copy, way): &Way<'_>) -> Option<Timestamp> {
    let ready = (way.state == ServedState::NoReadyPod && copy.state == CopyState::Ready)
        .then_some(copy.since);
    way.since.max(ready)
}

fn described(ways: &[Way<'_>]) -> String {
    let named = ways.iter().take(NAMED_MAX);
    let named = (named.map(|(copy, way)| format!("at {}, {way}", copy.site))).join("; ");
    match ways.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named}; and {more} more"),
    }
}

impl Rules<'_> {
    /// Reports the published names that are not served.
    pub(super) fn clients(&mut self) {
        let (live, silent) = self.copies();
        let all = live.iter().chain(&silent);
        let ways = (all.clone()).flat_map(|copy| copy.served.iter().map(move |way| (*copy, way)));
        let ways = Vec::from_iter(ways.filter(|(_, way)| way.state != ServedState::Idle));
        let is_live = |copy| live.contains(&copy);
        let broken = ways
            .iter()
            .filter(|way| is_live(way.0) && is_broken(way, &ways));
        let broken = Vec::from_iter(broken.copied());
        self.publication(broken.iter().any(|(_, way)| lacks_gateway(way)));
        if broken.is_empty() || self.is_down() {
            return;
        }
        // A site that has not reported yet does not tell what its clients get.
        let mut untold = all.filter(|copy| copy.served.is_empty());
        let serves_none = ways.iter().all(|(_, way)| way.state.fails())
            && untold.all(|copy| copy.ready_pods() == 0);
        let last = ways.iter().map(since).max().flatten();
        let (state, what, shown, since) = if serves_none && self.is_late(last) {
            (Down, "is down", broken, last)
        } else {
            let late = Vec::from_iter(broken.iter().copied().filter(|way| {
                self.is_late(since(way))
                    || lacks_gateway(way.1) && self.has_lasted(since(way), GATEWAY_TIME)
            }));
            let Some(first) = late.iter().map(since).min() else {
                return self.progresses(&described(&broken));
            };
            let what = match serves_none {
                true => "is not reachable",
                false => "is only partly reachable",
            };
            (Degraded, what, late, first)
        };
        let advice = shown.iter().take(NAMED_MAX);
        let advice = advice.filter_map(|(copy, way)| way.state.advice(&copy.site));
        let help = advice.unique().join("; ");
        self.report(
            state,
            (what, &format!(": {}", described(&shown))),
            help,
            since,
        );
    }

    /// Whether a namespace of plain objects has none of those that its policy publishes.
    fn is_uninstalled(&self) -> bool {
        let is_there = |entry: &Value| {
            let mut names = self
                .manifests
                .iter()
                .map(|one| (&one["kind"], &one["metadata"]["name"]));
            names.any(|(kind, name)| match kind.as_str() {
                Some("Ingress") => *name == entry["ingress"],
                Some("Service") => *name == entry["service"],
                _ => false,
            })
        };
        let entries = list(&self.app["spec"], "expose");
        self.key.name == plain::APP && !entries.is_empty() && !entries.iter().any(is_there)
    }

    /// Judges the condition `Exposed`. `is_gateway_named` says that a site has reported its
    /// gateway.
    fn publication(&mut self, is_gateway_named: bool) {
        let exposed = self.status.condition(&ConditionType::Exposed);
        // The policy outlasts a workload that is uninstalled, or scaled to zero.
        let runs = outage::is_service(self.manifests) || self.batch == Some(Progress::Running);
        let runs = runs && !self.is_uninstalled();
        let Some(exposed) = exposed.filter(|one| one.status != "True" && runs) else {
            return;
        };
        let (message, since) = (&exposed.message, changed(exposed));
        if exposed.reason == Reason::Unproven && !self.is_late(since) {
            return self.progresses(message);
        }
        if exposed.reason != Reason::NoGateway {
            let describe = self.key.command(Action::Describe);
            let help = format!(
                "fix the cause that the message names, or correct `spec.expose`; {describe} shows its addresses"
            );
            self.report(
                Degraded,
                ("is not published", &format!(": {message}")),
                help,
                since,
            );
            return;
        }
        let copies = self.status.copies.iter();
        let copies = Vec::from_iter(copies.filter(|one| one.role != CopyRole::Deleting));
        let mut ways = copies.iter().flat_map(|copy| &copy.served).peekable();
        if is_gateway_named
            || ways.peek().is_some() && ways.all(|way| way.state == ServedState::Idle)
        {
            return;
        }
        let (state, what) = match copies.len() == 1 && self.is_late(since) {
            true => (Down, "is down"),
            false => (Degraded, "lacks a gateway"),
        };
        let help = "start that gateway: its site's operator runs `krake-node gateway`".to_owned();
        self.report(state, (what, &format!(": {message}")), help, since);
    }
}
