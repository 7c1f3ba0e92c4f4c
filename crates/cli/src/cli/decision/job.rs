//! `why job`: the state of a plain Job, and why it runs by itself or with its namespace.

use krake_answers::decisions::JobWhy;
use krake_model::AppKey;
use krake_model::command::Action;

use super::brief::paragraph;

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
    for (label, line) in [
        ("waits", job.waits.as_ref()),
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
