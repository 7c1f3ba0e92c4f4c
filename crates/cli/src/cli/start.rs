//! `start`: ends the waiting of an application's Jobs.

use clap::Args;
use krake_model::Viewed as _;
use krake_model::command::Action;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::FINISH_WITHIN;
use krake_model::keys::{JOB_LABEL, START_NOW};
use krake_model::plain::APP;
use krake_workload::list;
use krake_workload::shipped::has_ended;
use serde_json::json;

use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use super::wait::Target;
use crate::client::{Resource, encode, with_query};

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
    let (key, applications) = (target.key(), Resource::applications());
    let mut apps = vec![session.client.get(&target.path()).await?];
    if key.name == APP {
        // These have the Jobs that are placed by themselves.
        let all = applications.collection(Some(&key.namespace));
        let path = with_query(&all, &format!("labelSelector={}", encode(JOB_LABEL)));
        apps.extend(session.client.list(&path, false).await?.items);
    }
    let (title, mut has_started) = (target.title(), false);
    for app in &apps {
        let name = app.view().name();
        let path = applications.object(&key.namespace, name);
        has_started |= start(session, arguments, (app, &path), &title).await?;
    }
    if key.name == APP {
        has_started |= start_arrays(session, arguments, &key.namespace, &apps).await?;
    }
    if has_started {
        return Ok(());
    }
    let message = match &arguments.job {
        Some(name) => format!("no Job `{name}` of {title} is waiting"),
        None => format!("no Job of {title} is waiting"),
    };
    let help = format!("{} lists its Jobs", key.command(Action::Why));
    Err(Report::new(Exit::NotFound, "not-found", message)
        .help(help)
        .into())
}

/// Ends the waiting of the arrays that run in parts, and so have none of these Applications.
async fn start_arrays(
    session: &Session,
    arguments: &StartArgs,
    namespace: &str,
    apps: &[serde_json::Value],
) -> Outcome<bool> {
    let path = format!("/apis/batch/v1/namespaces/{}/jobs", encode(namespace));
    let mut arrays = session.client.list(&path, false).await?.items;
    arrays.retain(|job| {
        let (view, name) = (job.view(), job.view().name());
        let is_planned = |app: &serde_json::Value| {
            list(&app["status"], "jobs")
                .iter()
                .any(|one| one["name"] == name)
        };
        job["spec"]["completionMode"] == "Indexed"
            && view.has(FINISH_WITHIN)
            && !view.has(START_NOW)
            && !has_ended(job)
            && arguments.job.as_ref().is_none_or(|meant| meant == name)
            && !apps.iter().any(is_planned)
    });
    for name in arrays.iter().map(|job| job.view().name()) {
        let patch = json!({"metadata": {"annotations": {START_NOW: "true"}}});
        session
            .client
            .merge(&format!("{path}/{name}"), &patch)
            .await?;
        session.ui.out(&format!(
            "Job/{name} of {namespace} no longer waits for better hours"
        ))?;
    }
    Ok(!arrays.is_empty())
}

/// Ends the waiting of the Jobs that are meant in one Application. Returns whether it has any.
async fn start(
    session: &Session,
    arguments: &StartArgs,
    (app, path): (&serde_json::Value, &str),
    title: &str,
) -> Outcome<bool> {
    let mut jobs = app.app_view().jobs().ok().flatten().unwrap_or_default();
    jobs.retain(|job| job.state == JobState::Waiting);
    let is_meant = |job: &&JobStatus| arguments.job.as_ref().is_none_or(|name| *name == job.name);
    let meant = Vec::from_iter(jobs.iter().filter(is_meant));
    if meant.is_empty() {
        return Ok(false);
    }
    // The Jobs of an earlier request may not have started yet.
    let earlier = app.view().annotation(START_NOW);
    let asked = |job: &&JobStatus| is_meant(job) || job.is_named_in(earlier.unwrap_or_default());
    let ids = Vec::from_iter(jobs.iter().filter(asked).map(JobStatus::id));
    let patch = json!({"metadata": {"annotations": {START_NOW: ids.join(",")}}});
    session.client.merge(path, &patch).await?;
    for job in meant {
        let (name, site) = (krake_model::jobs::title_of(&job.name), &job.site);
        session.ui.out(&match (job.held, &job.cause) {
            (true, None) => {
                format!("{name} of {title} starts when the power limit at {site} allows it")
            }
            (true, Some(_)) => job.sentence(),
            (false, _) => format!("{name} of {title} starts now"),
        })?;
    }
    Ok(true)
}
