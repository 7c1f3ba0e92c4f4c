//! `start`: ends the waiting of an application's Jobs.

use clap::Args;
use krake_model::command::Action;
use krake_model::jobs::{JobState, JobStatus, START_NOW};
use serde::Deserialize as _;
use serde_json::json;

use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use super::wait::Target;

/// Arguments of `start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    /// The application, as NAME or NAMESPACE/NAME; `objects` for plain Jobs and CronJobs
    #[arg(value_name = "[NS/]APP")]
    pub app: String,
    /// Start only the Job of this name [default: all that wait]
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
}

/// Runs the command.
///
/// # Errors
/// When the application does not exist, no such Job waits, or no node answers.
pub async fn run(session: &Session, arguments: &StartArgs) -> Outcome {
    let target = Target::application(session, &arguments.app);
    let (path, title) = (target.path(), target.title());
    let app = session.client.get(&path).await?;
    let mut jobs = Vec::<JobStatus>::deserialize(&app["status"]["jobs"]).unwrap_or_default();
    jobs.retain(|job| job.state == JobState::Waiting);
    let is_meant = |job: &&JobStatus| arguments.job.as_ref().is_none_or(|name| *name == job.name);
    let meant = Vec::from_iter(jobs.iter().filter(is_meant));
    if meant.is_empty() {
        let message = match &arguments.job {
            Some(name) => format!("no Job `{name}` of {title} is waiting"),
            None => format!("no Job of {title} is waiting"),
        };
        let why = target.key().command(Action::Why);
        let help = format!("{why} lists its Jobs");
        return Err(Report::new(Exit::NotFound, "not-found", message)
            .help(help)
            .into());
    }
    // The Jobs of an earlier request may not have started yet.
    let earlier = app["metadata"]["annotations"][START_NOW].as_str();
    let asked = |job: &&JobStatus| is_meant(job) || job.is_named_in(earlier.unwrap_or_default());
    let ids = Vec::from_iter(jobs.iter().filter(asked).map(JobStatus::id));
    let patch = json!({"metadata": {"annotations": {START_NOW: ids.join(",")}}});
    session.client.merge(&path, &patch).await?;
    for job in meant {
        let name = &job.name;
        session
            .ui
            .out(&format!("Job/{name} of {title} starts now"))?;
    }
    Ok(())
}
