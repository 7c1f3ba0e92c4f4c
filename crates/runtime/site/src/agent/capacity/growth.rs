//! The operator's limits, against what a copy that runs here asks for in addition.

use krake_agent::queue::amounts_of;
use krake_agent::reservations::{UNLIMITED, shown};
use krake_driver::Observed;
use krake_model::Resources;
use krake_model::application::Assignment;
use krake_node_catalog::clock::now;
use krake_workload::needs::needs_of;
use krake_workload::title;
use serde_json::Value;

use super::{COUNTED_WITHIN_MS, Capacity};
use crate::agent::SiteBackend;

const ADVICE: &str =
    "Request less, remove other work from this site, or ask its operator to raise `[capacity]`";

impl Capacity {
    /// Checks that the operator's limit leaves enough for a new version of an application that runs
    /// here, and reserves that capacity. A Job that would exceed the limit loses its precedence, and
    /// so waits in the queue without holding the version back.
    pub(in crate::agent) fn may_grow(
        &self,
        backend: &SiteBackend,
        next: &Assignment,
        observed: &Observed,
    ) -> Result<(), String> {
        if self.limit == UNLIMITED && backend.device_limits.is_empty() {
            return Ok(());
        }
        let first = self.with_turns(next, |turns| turns.map(|it| it.about_to_go_first(next)));
        for job in first.into_iter().flatten() {
            let mut others = self.open_manifests(next);
            others.retain(|one| title(one) != job);
            if self.grown(backend, &others, next, observed).is_err() {
                self.with_turns(next, |turns| turns.map(|it| it.send_to_queue(job)));
            }
        }
        let before = self.context.ledger.get(&next.uid);
        let before = before.filter(|before| {
            !before.delete && before.backend == next.backend && before.epoch < next.epoch
        });
        let Some(before) = before else {
            return Ok(());
        };
        let grown = self.grown(backend, &self.open_manifests(&before), next, observed);
        let grown = grown
            .map_err(|why| format!("the old version keeps running, because {why}. {ADVICE}"))?;
        if let Some(needs) = grown {
            let workload = self.open_workload(next);
            let mut table = backend.reservations.lock();
            table.assigned(workload, needs);
            table.applied(&next.uid, now().plus_millis(COUNTED_WITHIN_MS));
        }
        Ok(())
    }

    /// What an assignment needs, if that is more than the manifests `had` need. Only what grows is
    /// held against a limit, because that may have been lowered below what runs.
    fn grown(
        &self,
        backend: &SiteBackend,
        had: &[Value],
        next: &Assignment,
        observed: &Observed,
    ) -> Result<Option<Resources>, String> {
        let workload = self.open_workload(next);
        let both = [had, &workload.components];
        let [old, new] = both.map(|manifests| amounts_of(&Resources::ZERO, manifests));
        let mut limited = backend.device_limits.keys();
        if limited.any(|name| new.get(name) > old.get(name))
            && let Some(why) = self.device_objection(backend, &workload, &UNLIMITED)(&[])
        {
            return Err(why);
        }
        let pods = u64::from(observed.wanted).saturating_sub(observed.completed.len() as u64);
        let [old, new] = both.map(|all| needs_of(all).unwrap_or_default().with_pods(pods));
        let growth = new.saturating_sub(&old);
        if growth == Resources::ZERO {
            return Ok(None);
        }
        if self.limit != UNLIMITED && backend.inventory.lock().is_err() {
            // After a restart, no inventory has counted the other applications yet.
            *backend.own.lock() = self.own_shares(&backend.name);
        }
        let room = self.room(backend, UNLIMITED);
        let left = (backend.reservations.lock()).left_of_limit(&room, &[next.uid]);
        if !growth.fits(&left.saturating_sub(&old)) {
            return Err(format!(
                "the limit that the site's operator has set leaves the new one only {}",
                shown(&left)
            ));
        }
        Ok(Some(new))
    }
}
