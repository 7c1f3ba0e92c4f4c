//! The condition and the event of an application whose CronJobs fail.

use krake_model::application::{ApplicationStatus, CopyStatus};
use krake_workload::jobs::{FAILING, JOBS_FAILING};

use super::EventDraft;

/// The status, reason and message of the condition [`JOBS_FAILING`], if a site reports that.
pub(crate) fn said<'a>(
    copies: impl IntoIterator<Item = &'a CopyStatus>,
) -> Option<(bool, &'static str, String)> {
    copies.into_iter().find_map(|copy| {
        let message = copy.message.as_ref().filter(|it| it.starts_with(FAILING))?;
        Some((true, "RunFailed", format!("{}: {message}", copy.site)))
    })
}

/// The event for a CronJob that has begun to fail.
pub(super) fn event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let [before, after] = [before, after].map(|status| said(&status.copies));
    let (.., message) = after.filter(|after| before.as_ref() != Some(after))?;
    Some(EventDraft {
        kind: "Warning",
        reason: JOBS_FAILING,
        message,
    })
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;

    use super::*;
    use crate::testing::{Play, shown};

    #[test]
    fn a_cron_job_that_fails_has_one_event() {
        let mut play = Play::new(&[100.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let well = shown(&play, &ApplicationStatus::default());
        let mut failing = well.clone();
        failing.copies[0].message = Some(format!("{FAILING}CronJob/backup"));
        assert_eq!(said(&well.copies), None);
        assert!(
            event(&well, &failing)
                .unwrap()
                .message
                .ends_with("CronJob/backup")
        );
        assert_eq!(
            (event(&failing, &failing), event(&failing, &well)),
            (None, None)
        );
    }
}
