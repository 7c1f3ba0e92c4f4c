//! `why job`: the state of a plain Job, and why it runs by itself or with its namespace.

use krake_answers::decisions::JobWhy;
use krake_model::AppKey;
use krake_model::command::Action;
use krake_model::jobs::{ArrayProgress, JobStatus};

use super::brief::paragraph;

/// Such as `6120 of 10000 done, 240 run at 4 sites, 3 failed`, with its expected end.
fn progress(array: &ArrayProgress) -> String {
    let mut text = format!("{} of {} done", array.done, array.total);
    let sites = Vec::from_iter(array.sites.iter().filter(|one| one.running > 0));
    match sites[..] {
        [] => {}
        [only] => text += &format!(", {} run at {}", array.running, only.site),
        _ => text += &format!(", {} run at {} sites", array.running, sites.len()),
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
    let logs = (job.state == "has failed" && !job.has_no_output).then(|| app.command(Action::Logs));
    let indexes = job.array.as_ref().map(progress);
    let plan = job.plan.as_ref();
    let (sentence, hours) = (
        plan.map(JobStatus::sentence),
        plan.and_then(JobStatus::timetable),
    );
    for (label, line) in [
        ("indexes", indexes.as_ref()),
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
