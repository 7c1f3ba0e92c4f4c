//! The condition and the event of an application whose CronJobs fail.

use krake_model::application::{ApplicationStatus, CopyStatus};
use krake_model::cause::WarningKind;
use krake_model::condition::{EventReason, Reason};

use super::EventDraft;
use super::events::warnings_of;

/// The status, reason and message of the condition `JobsFailing`, if a site reports that.
pub(crate) fn said<'a>(
    copies: impl IntoIterator<Item = &'a CopyStatus>,
) -> Option<(bool, Reason, String)> {
    let message = warnings_of(copies, WarningKind::JobsFailing).next()?;
    Some((true, Reason::RunFailed, message))
}

/// The event for a CronJob that has begun to fail.
pub(super) fn event(before: &ApplicationStatus, after: &ApplicationStatus) -> Option<EventDraft> {
    let [before, after] = [before, after].map(|status| said(&status.copies));
    let (.., message) = after.filter(|after| before.as_ref() != Some(after))?;
    Some(EventDraft {
        reason: EventReason::JobsFailing,
        message,
    })
}

#[cfg(test)]
mod tests {
    use krake_model::assignment::ReportedState;
    use krake_model::cause::Warning;

    use super::*;
    use crate::testing::{Play, condition, shown};

    #[test]
    fn the_condition_lasts_until_a_run_succeeds() {
        let mut play = Play::new(&[100.0]);
        play.settle();
        let role = Warning::new(WarningKind::RoleRefused, "Role/reader");
        let run = Warning::new(WarningKind::JobsFailing, "CronJob/backup");
        let failing = Some([
            "True",
            "RunFailed",
            "site1: the newest run fails: CronJob/backup",
        ]);
        let (mut status, mut events) = (ApplicationStatus::default(), 0);
        for (state, message) in [
            (ReportedState::Ready, &*role.message),
            (ReportedState::Degraded, "Deployment/web: not ready"),
        ] {
            let report = play.report(1, state);
            report.namespace = Some("shop".to_owned());
            report.message = Some(message.to_owned());
            report.warnings = vec![role.clone(), run.clone()];
            let next = shown(&play, &status);
            assert_eq!(condition(&next, "JobsFailing"), failing);
            events += event(&status, &next).iter().count();
            status = next;
        }
        assert_eq!(events, 1);

        // A new owner has only the stored status.
        play.memory = crate::Memory::default();
        status = shown(
            &play,
            &serde_json::from_value(serde_json::json!(status)).unwrap(),
        );
        assert_eq!(condition(&status, "JobsFailing"), failing);

        // The site cannot observe the copy at first.
        play.report(1, ReportedState::Progressing);
        status = shown(&play, &status);
        assert_eq!(condition(&status, "JobsFailing"), failing);

        play.report(1, ReportedState::Ready).namespace = Some("shop".to_owned());
        assert_eq!(condition(&shown(&play, &status), "JobsFailing"), None);
    }

    #[test]
    fn a_cron_job_that_fails_has_one_event() {
        let mut play = Play::new(&[100.0]);
        play.settle();
        play.report(1, ReportedState::Ready);
        let well = shown(&play, &ApplicationStatus::default());
        let mut failing = well.clone();
        failing.copies[0].message = Some("the newest run fails: CronJob/backup".to_owned());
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
