//! The conditions of an application whose site refuses plain objects. Its copy counts as ready
//! without them, so that the other objects still run and fail over.

use krake_model::application::Condition;
use krake_model::assignment::CopyReport;
use krake_model::condition::ConditionType::{self, Ready, Stalled, Synced};
use krake_model::condition::Reason;

use crate::StoredApp;

/// The conditions that are added to `others`, or replace them.
pub(super) fn said(
    app: &StoredApp,
    report: Option<&CopyReport>,
    others: &[Condition],
) -> Vec<(ConditionType, (bool, Reason, String))> {
    let outline = &app.outline;
    let found = match report.zip(app.active()) {
        Some((report, copy)) => outline
            .refused_workload
            .iter()
            .chain(&outline.refused)
            .find_map(|name| {
                let object = report.objects.get(name)?;
                // An object with a status is an earlier version, which keeps running.
                let is_down =
                    object.status.is_null() && outline.refused_workload.as_ref() == Some(name);
                Some((
                    format!(
                        "{} refuses {name}: {}",
                        copy.target.site,
                        object.refusal.as_ref()?
                    ),
                    is_down,
                ))
            }),
        None => app
            .status
            .condition(&Stalled)
            .filter(|_| !outline.refused.is_empty())
            .map(|known| {
                let ready = app.status.condition(&Ready);
                (
                    known.message.clone(),
                    ready.is_some_and(|one| one.reason == Reason::Refused),
                )
            }),
    };
    let Some((message, is_down)) = found else {
        return Vec::new();
    };
    let is_live = !app.deleting && others.iter().all(|one| one.reason != Reason::Lost);
    let unmet = [(Ready, false), (Synced, false)]
        .into_iter()
        .filter(|_| is_down && is_live);
    let all = unmet.chain([(Stalled, true)]);
    all.map(|(kind, holds)| (kind, (holds, Reason::Refused, message.clone())))
        .collect()
}
