//! `why job`: the state of a plain Job, and why it runs by itself or with its namespace.

use krake_answers::decisions::JobWhy;
use krake_answers::failures::logs_command;
use krake_model::AppKey;
use krake_model::jobs::{ArrayProgress, JobStatus};

use super::brief::paragraph;

/// Such as `6120 of 10000 done, 240 run at 4 sites, 3 failed`, with its expected end.
fn progress(array: &ArrayProgress, state: &str) -> String {
    let verb = match state {
        "waits" => "are starting",
        "is suspended" => "are stopping",
        _ => "run",
    };
    let mut text = format!("{} of {} done", array.done, array.total);
    let sites = Vec::from_iter(array.sites.iter().filter(|one| one.running > 0));
    match sites[..] {
        [] => {}
        [only] => text += &format!(", {} {verb} at {}", array.running, only.site),
        _ => text += &format!(", {} {verb} at {} sites", array.running, sites.len()),
    }
    text.extend((array.failed > 0).then(|| format!(", {} failed", array.failed)));
    text.extend(
        array
            .ends
            .map(|at| format!("; ends about {}", at.to_seconds_string())),
    );
    text
}

/// `rest` is the explanation of the Application that runs the Job, with a headline of its own.
pub(super) fn text(app: &AppKey, job: &JobWhy, rest: Option<&str>) -> String {
    let at = job.site.as_ref().map(|site| format!(" at {site}"));
    let headline = format!(
        "{} {}{}",
        app.job_subject().unwrap_or_default(),
        job.state,
        at.unwrap_or_default()
    );
    let mut text = paragraph("", &headline);
    let logs = job.has_failed_pods().then(|| logs_command(app));
    let indexes = job.array.as_ref().map(|array| progress(array, &job.state));
    let failed = (job.failed_indexes.as_ref()).map(|indexes| indexes.replace(',', ", "));
    let plan = job.plan.as_ref();
    let (sentence, hours) = (
        plan.map(JobStatus::sentence),
        plan.and_then(JobStatus::timetable),
    );
    for (label, line) in [
        ("indexes", indexes.as_ref()),
        ("failed", failed.as_ref()),
        ("waits", job.waits.as_ref()),
        ("plan", sentence.as_ref()),
        ("hours", hours.as_ref()),
        ("cause", job.cause.as_ref()),
        ("placed", Some(&job.placed)),
        ("output", logs.as_ref()),
    ] {
        text.extend(line.map(|line| paragraph(&format!("  {label:9}"), line)));
    }
    let is_labelled = |line: &&str| line.starts_with("  ") && !line.starts_with("   ");
    let lines = rest.unwrap_or_default().split_inclusive('\n');
    text.extend(lines.skip_while(|line| !is_labelled(line)));
    text
}

#[cfg(test)]
mod tests {
    use krake_model::plain::app_of_job;
    use serde_json::json;

    use super::*;

    fn explained(state: &str, failed: Option<&str>) -> String {
        let array = json!({"total": 9, "done": 1, "failed": 0, "running": 2,
            "sites": [{"site": "oslo", "running": 2, "done": 1}]});
        let why =
            json!({"state": state, "placed": "split", "array": array, "failedIndexes": failed});
        text(
            &app_of_job("lab", "sweep"),
            &serde_json::from_value(why).unwrap(),
            None,
        )
    }

    #[test]
    fn only_an_array_that_runs_has_indexes_that_run() {
        for (state, words) in [
            ("runs", "2 run at oslo"),
            ("waits", "2 are starting at oslo"),
            ("is suspended", "2 are stopping at oslo"),
        ] {
            let said = explained(state, None);
            assert!(said.contains(words) && !said.contains("logs"), "{said}");
        }
    }

    #[test]
    fn failed_indexes_are_named_with_the_command_for_their_logs() {
        let said = explained("runs", Some("3,7-8"));
        assert!(said.contains("failed    3, 7-8\n"), "{said}");
        assert!(said.contains("logs job/sweep -n lab --failed"), "{said}");
    }
}
