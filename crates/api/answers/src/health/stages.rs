//! The stages of a move with data in which an application is stopped, and waits for a site. They
//! are normal, unless they last.

use std::time::Duration;

use krake_model::application::CopyRole;
use krake_model::condition::ConditionType::{DataMoved, Ready};
use krake_model::transfer::Stage;

use super::HealthState::Down;
use super::Rules;
use super::conditions::changed;
use crate::transfers::activity;

/// How long such a stage may take. It usually takes a few seconds.
const STAGE_TIME: Duration = Duration::from_secs(30);

impl Rules<'_> {
    /// Reports a stage that lasts.
    pub(super) fn stage(&mut self) {
        let status = self.status;
        let Some(transfer) = &status.transfer else {
            return;
        };
        let (from, to) = (&transfer.from, &transfer.to);
        let (what, detail, help) = match (transfer.stage, &transfer.message) {
            (Stage::Fencing, _) => (
                "is down before the start from its standby",
                format!(": {}", activity(transfer)),
                "it starts when its old pods cannot write any more: see docs/databases.md"
                    .to_owned(),
            ),
            (Stage::Committed, Some(message)) => (
                "is down until its data is handed over",
                format!(" at {message}"),
                match self.view.silent.contains(from) {
                    true => format!(
                        "{to} has all of the data. In a sealed namespace, start the node of {from}, or see docs/trust.md#a-move-waits-for-its-handover"
                    ),
                    false => format!(
                        "{to} has all of the data. Ask its operator to check the mover's pod: see docs/operate/transfers.md#when-a-transfer-does-not-work"
                    ),
                },
            ),
            _ => return,
        };
        // The status has no time for a stage. A start from a standby changes `DataMoved`, and a
        // commit makes a new copy the active one.
        let conditions = [Ready, DataMoved].map(|kind| changed(status.condition(&kind)?));
        let is_new = |site: &String, role| site == to && role == CopyRole::Active;
        let arrived = status.copies.iter().find(|one| is_new(&one.site, one.role));
        let since = conditions.into_iter().chain([arrived.map(|one| one.since)]);
        let since = since.max().flatten();
        if self.has_lasted(since, STAGE_TIME) {
            self.report(Down, (what, &detail), help, since);
        } else {
            self.progresses(&activity(transfer));
        }
    }
}
