//! Plain Jobs: their part of `why`, and lists of Applications without those of Jobs.

use axum::extract::Request;
use krake_answers::decisions::JobWhy;
use krake_kube_api::service::asked::Asked;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::JOB_LABEL;
use krake_model::plain::{app_of, app_of_job};
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_objects::plain::jobs;
use krake_plain::batch::Placed;
use krake_plain::batch::child::{self, Inheritance, Shared};
use krake_plain::batch::dispatch::{Child, Job};
use krake_workload::jobs::{JobKind, JobView, Progress};
use krake_workload::shipped::origin;
use krake_workload::{list, title};
use serde::Deserialize as _;
use serde_json::Value;

use super::ApiParts;
use super::dependents::parameters;

/// When a Job that is placed by itself moves.
pub(super) const MOVES: &str = "never for a score. It starts again elsewhere if its site is drained or violates a constraint, and after a loss as `failover.mode` says";

/// Leaves the Applications and Placements of Jobs out of a list, unless it selects by their label or
/// by a field.
pub(super) fn hide_applications(asked: &Asked, request: &mut Request) {
    let is_list = matches!(&*asked.verb, "list" | "watch");
    if !is_list || !matches!(&*asked.resource, "applications" | "placements") {
        return;
    }
    let mut all = parameters(request);
    let mut selectors = all.extract_if(.., |(key, _)| key == "labelSelector");
    let given = selectors
        .by_ref()
        .last()
        .map(|(_, value)| value)
        .unwrap_or_default();
    drop(selectors);
    let has_field = |(key, value): &(String, String)| key == "fieldSelector" && !value.is_empty();
    if given.contains(JOB_LABEL) || all.iter().any(has_field) {
        return;
    }
    let selector = format!("{given},!{JOB_LABEL}");
    all.push((
        "labelSelector".to_owned(),
        selector.trim_start_matches(',').to_owned(),
    ));
    let query = serde_urlencoded::to_string(all).unwrap_or_default();
    if let Ok(uri) = format!("{}?{query}", request.uri().path()).parse() {
        *request.uri_mut() = uri;
    }
}

/// What a Job that is placed by itself waits for in its namespace, and an Application that tells
/// what the sites say about such a Job.
fn turn(parts: &ApiParts, app: &AppKey, (job, own): (&Value, &Job)) -> (String, Option<AppKey>) {
    let (catalog, namespace) = (&parts.federation.catalog, &app.namespace);
    let application = |app: &AppKey| Some(catalog.read(&records::app_key(app))?.0);
    let open = jobs::entries(catalog, namespace)
        .into_iter()
        .filter(|(key, entry)| {
            jobs::site(entry).is_none() && jobs::placed(key, entry) == Some(Placed::Alone)
        });
    let open = open.filter_map(|(key, entry)| {
        let job = Job::of(&catalog::parse(&key, &entry)?, entry.created.number());
        Some((records::object_names(&key).1, job))
    });
    let ahead = open.filter(|(_, one)| {
        !one.is_over && one.progress == Progress::Waiting && one.turn < own.turn
    });
    let mut ahead = Vec::from_iter(ahead);
    ahead.sort_by_key(|(_, one)| one.turn);
    let count = match ahead.len() {
        0 => "no Job of its namespace is ahead of it".to_owned(),
        1 => "1 Job of its namespace is ahead of it".to_owned(),
        count => format!("{count} Jobs of its namespace are ahead of it"),
    };
    let stored = application(app).map(|stored| (Child::of(&stored), stored));
    if let Some((child, stored)) = stored.filter(|(child, _)| child.job == own.uid) {
        let plan = app.job().and_then(|name| plan_of(&stored, &name));
        let waits = match plan.filter(is_early) {
            _ if child.is_barred => "for a site that can run it".to_owned(),
            Some(plan) => better_hour(&plan),
            None => format!("for a site; {count}"),
        };
        return (waits, Some(app.clone()));
    }
    let wanted = child::application(
        job,
        None,
        (&Inheritance::of(&Value::Null), &Shared::default()),
    );
    if let Some(why) = parts.store.quotas.refusal(app, &wanted) {
        return (format!("for its quota; {count}. Now: {why}"), None);
    }
    let equal = ahead.iter().filter(|(_, one)| one.class == own.class);
    let mut equal = equal.map(|(name, _)| app_of_job(namespace, name));
    let barred = equal.find(|one| application(one).is_some_and(|one| Child::of(&one).is_barred));
    match barred {
        Some(_) => (
            format!("for a site, but none can run Jobs like it; {count}"),
            barred,
        ),
        None => (format!("for its turn; {count}"), None),
    }
}

/// What a Job waits for while a move with data lets none start.
const MOVED: &str = "until its namespace has moved with its data";
/// What a Job waits for that its site holds back.
const ALLOWED: &str = "until the power limit of its namespace's site allows it";

/// The planned start of a Job that may wait, from the status of its Application.
fn plan_of(application: &Value, name: &str) -> Option<JobStatus> {
    let mut plans = list(&application["status"], "jobs").iter();
    JobStatus::deserialize(plans.find(|plan| plan["name"] == name)?).ok()
}

/// Whether the hour of a Job has not come yet.
fn is_early(plan: &JobStatus) -> bool {
    plan.state == JobState::Waiting && plan.start > now()
}

fn better_hour(plan: &JobStatus) -> String {
    let start = plan.start.to_seconds_string();
    format!("for a better hour, until {start}")
}

/// Explains a run of a plain CronJob. Only a run that may wait is in the status of its namespace.
fn explain_run(run: JobStatus, is_moving: bool) -> JobWhy {
    let (state, waits) = match run.state {
        JobState::Waiting if is_moving => ("waits", Some(MOVED.to_owned())),
        JobState::Waiting if run.held => ("waits", Some(ALLOWED.to_owned())),
        JobState::Waiting => ("waits", Some(better_hour(&run))),
        JobState::Started => ("runs", None),
        JobState::Ended => ("has ended", None),
    };
    JobWhy {
        state: state.to_owned(),
        site: Some(run.site),
        placed: "with its namespace, because it is a run of a CronJob".to_owned(),
        waits,
    }
}

/// Whether a move with data lets no new Job of an application start.
pub(super) fn defers_jobs(catalog: &Catalog, app: &AppKey) -> bool {
    let all = catalog.assignments(app).unwrap_or_default();
    all.iter().any(|(_, assigned, _)| assigned.holds_runs())
}

/// The first Job of an Application that its user has suspended, and that counts as running.
pub(super) fn suspended_halfway(application: &Value) -> Option<String> {
    let all = application.manifests().iter();
    let all = all.filter(|job| JobView::of(job).is_some_and(JobView::is_suspended_by_user));
    let open = list(&application["status"], "unready");
    all.map(title).find(|name| {
        open.iter()
            .any(|one| one["name"] == *name && one["state"] == "Running")
    })
}

/// Explains the Job of an Application's name. Also returns the Application that says more.
pub(super) fn explain(parts: &ApiParts, app: &AppKey) -> Option<(JobWhy, Option<AppKey>)> {
    let (federation, namespace) = (&parts.federation, &app.namespace);
    let catalog = &federation.catalog;
    let name = app.job()?;
    let application = catalog.read(&records::app_key(&app_of(namespace)));
    let application = application.map(|(one, _)| one).unwrap_or_default();
    let planned = plan_of(&application, &name);
    let is_moving = defers_jobs(catalog, &app_of(namespace))
        && planned.as_ref().is_none_or(|one| one.start <= now());
    let key = records::object_key(jobs::PLURAL, namespace, &name);
    let Some(entry) = catalog.get(catalog.group_of(app), &key) else {
        return Some((explain_run(planned?, is_moving), None));
    };
    let job: Value = catalog::parse(&key, &entry)?;
    let (placed, own) = (Placed::of(&job), Job::of(&job, entry.created.number()));
    let state = match own.progress {
        Progress::Failed => "has failed",
        Progress::Succeeded => "has succeeded",
        Progress::Suspended => "is suspended",
        Progress::Running => "runs",
        Progress::Waiting => "waits",
    };
    let is_sent = || {
        let mut manifests = application.manifests().iter();
        manifests.any(|one| origin(one).is_some_and(|(uid, _)| uid == own.uid))
    };
    let site = jobs::site(&entry).map(str::to_owned);
    // The status lists only the first of the Jobs that wait.
    let listed = list(&application["status"], "jobs");
    let is_held = own.progress == Progress::Waiting
        && match &planned {
            Some(one) => one.held,
            None => listed.iter().any(|one| one["held"] == true) && job.view().holds("Suspended"),
        };
    // The move waits for the Jobs that have begun.
    let mut begun = list(&application["status"], "unready").iter();
    let is_deferred = is_moving
        && own.progress == Progress::Waiting
        && !begun.any(|one| one["name"] == JobKind::Job.title(&name));
    let (waits, more) = match &placed {
        _ if own.is_over => (None, None),
        Some(Placed::Alone) if site.is_some() => (None, Some(app.clone())),
        Some(Placed::Alone) if own.progress != Progress::Suspended => {
            let (waits, more) = turn(parts, app, (&job, &own));
            (Some(waits), more)
        }
        Some(Placed::Alone | Placed::Undecided) => (None, None),
        Some(Placed::Stays(..)) if !is_sent() => {
            let why = "until its namespace has a site, and enough is left of its quota and its limit of objects";
            (Some(why.to_owned()), None)
        }
        Some(Placed::Stays(..)) | None if is_deferred => (Some(MOVED.to_owned()), None),
        Some(Placed::Stays(..)) | None if is_held => (Some(ALLOWED.to_owned()), None),
        Some(Placed::Stays(..)) | None if planned.as_ref().is_some_and(is_early) => {
            (planned.as_ref().map(better_hour), None)
        }
        // The status of the namespace's Application may be about another Job.
        Some(Placed::Stays(..)) | None if site.is_some() => {
            let pods = format!(
                "for its pods in that cluster; `kubectl describe pods -n {namespace} -l job-name={name}` has their state"
            );
            ((own.progress == Progress::Waiting).then_some(pods), None)
        }
        Some(Placed::Stays(..)) | None => (None, Some(app_of(namespace))),
    };
    let placed = match placed {
        Some(placed) => placed.explain(),
        None if federation.seals.holders(catalog, namespace).is_some() => {
            "with its namespace, because that is sealed".to_owned()
        }
        None => "with its namespace, because it was adopted, or created below level 4".to_owned(),
    };
    let state = state.to_owned();
    Some((
        JobWhy {
            state,
            site,
            placed,
            waits,
        },
        more,
    ))
}
