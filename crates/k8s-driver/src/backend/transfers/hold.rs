//! Holds the capture of a standby until the data has proven itself.

use krake_driver::BackendError;
use krake_model::command::Action;
use krake_model::transfer::{Doubt, Evidence, Stage};
use krake_model::{Timestamp, Viewed as _};
use serde_json::Value;

use super::round::Round;
use crate::movers::pods::manifest_of;
use crate::movers::proof::{READY_SECONDS, Trial, has_maintenance, judge, note_proofs};
use crate::movers::{busy, refused};

impl Round<'_> {
    /// Why the data of these claims has not proven itself, unless that cannot harm a capture.
    pub(super) fn doubt(&self, claims: &[&Value]) -> Option<Doubt> {
        let transfer = &self.order.transfer;
        let stored = transfer.alarm.as_ref().filter(|one| !one.is_emptied());
        let captured_at = self.order.captured_at.or(stored.map(|one| one.captured_at));
        let last = self.remembered(|one| Some(one.doubt.take()))?;
        let (mut suspects, mut crashed, started) = match last {
            Some(last) if last.evidence > Evidence::Started => {
                (last.claims, last.crashed, [].into())
            }
            last => (
                [].into(),
                [].into(),
                last.map(|one| one.claims).unwrap_or_default(),
            ),
        };
        suspects.extend(stored.into_iter().flat_map(|one| one.claims.clone()));
        crashed.extend(stored.into_iter().flat_map(|one| one.crashed.clone()));
        let manifests = transfer
            .parts()
            .into_iter()
            .map(|part| manifest_of(self.order, part));
        let wanted = manifests.filter_map(|one| one["spec"]["minReadySeconds"].as_u64());
        let mut trial = Trial {
            captured_at: transfer.refresh.and(captured_at)?,
            manifests: &self.order.workload.components,
            proofs: self.remembered(|active| Some(active.proofs.clone()))?,
            runs: matches!(transfer.stage, Stage::Standby | Stage::Precopy),
            suspects,
            crashed,
            started,
            is_accepted: transfer.alarm.as_ref().is_some_and(|one| one.is_accepted),
            ready_seconds: wanted.fold(READY_SECONDS, u64::max),
            now: Timestamp::from_millis(jiff::Timestamp::now().as_millisecond()),
        };
        // This process has not watched a claim without an entry.
        for claim in claims.iter().map(|claim| claim.view().name()) {
            if !trial.proofs.contains_key(claim) && has_maintenance(trial.manifests, claim) {
                trial.started.insert(claim.to_owned());
            }
        }
        note_proofs(&self.pods, claims, &mut trial);
        self.remembered(|active| Some(std::mem::replace(&mut active.proofs, trial.proofs.clone())));
        let doubt = judge(&self.pods, claims, &trial)?;
        self.remembered(|one| one.doubt.replace(doubt.clone()));
        Some(doubt).filter(|doubt| transfer.is_at_stake(doubt))
    }

    /// What keeps a move from overwriting the held capture at its target.
    pub(super) fn obstacle_of(&self, doubt: &Doubt) -> Option<BackendError> {
        let message = format!(
            "the move would overwrite the standby, and {}; {} accepts the data as it is",
            doubt.message,
            self.order.workload.app.command(Action::Confirm)
        );
        match self.order.transfer.stage {
            Stage::Precopy => Some(busy(message)),
            Stage::Stopping | Stage::Final => Some(refused(message)),
            _ => None,
        }
    }
}
