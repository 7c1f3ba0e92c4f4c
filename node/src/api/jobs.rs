//! Plain Jobs: their part of `why`, and lists of Applications without those of Jobs.

use axum::extract::Request;
use krake_answers::decisions::{JobWhy, failed_indexes_of, progress_of};
use krake_answers::failures::{INDEX_LABEL, last_failure, pod_label};
use krake_answers::health::{self, Health};
use krake_kube_api::selector::LabelSelector;
use krake_kube_api::service::asked::Asked;
use krake_model::command::Action;
use krake_model::jobs::ArrayProgress;
use krake_model::jobs::title_of;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::{JOB_LABEL, PART};
use krake_model::plain::{app_of, app_of_job};
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_objects::plain::arrays::{self, Arrays};
use krake_node_objects::plain::jobs;
use krake_node_objects::warnings::why_barred;
use krake_node_site::dependents::Selection;
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use krake_plain::batch::Placed;
use krake_plain::batch::array::{self, Part};
use krake_plain::batch::child::{self, Inheritance, Shared};
use krake_plain::batch::dispatch::{Child, Job};
use krake_plain::batch::width;
use krake_plain::reflect::{NODE_LOST, is_invalid};
use krake_spec::constraint;
use krake_workload::jobs::JobSettings;
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::{JobEnd, JobKind, JobView, Progress};
use krake_workload::needs::needs_of;
use krake_workload::shipped::manifest_of;
use krake_workload::shipped::origin;
use krake_workload::{list, title};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::ApiParts;
use super::dependents::parameters;

/// When a Job that is placed by itself moves.
pub(super) const MOVES: &str = "never for a score. It starts again elsewhere if its site is drained or violates a constraint, and after a loss as `failover.mode` says";

/// Leaves the Applications and Placements of Jobs out of a list, unless it selects by their label or
/// by a field. The same holds for the parts of arrays, except that tools select Jobs by their status.
pub(super) fn hide_internals(asked: &Asked, request: &mut Request) {
    let label = match (&*asked.verb, &*asked.group, &*asked.resource) {
        ("list" | "watch", _, "applications" | "placements") => JOB_LABEL,
        ("list" | "watch" | "deletecollection", "batch", jobs::PLURAL) => PART,
        _ => return,
    };
    let mut all = parameters(request);
    let mut selectors = all.extract_if(.., |(key, _)| key == "labelSelector");
    let given = selectors
        .by_ref()
        .last()
        .map(|(_, value)| value)
        .unwrap_or_default();
    drop(selectors);
    let has_field = |(key, value): &(String, String)| key == "fieldSelector" && !value.is_empty();
    if given.contains(label) || label == JOB_LABEL && all.iter().any(has_field) {
        return;
    }
    let selector = format!("{given},!{label}");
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
        Some((jobs::label_of(&key), job))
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
    if let Some((child, stored)) =
        stored.filter(|(child, _)| child.job == own.uid && !child.is_deleted)
    {
        let plan = app.job().and_then(|name| plan_of(&stored, &name));
        let waits = match plan.filter(is_early) {
            _ if child.is_barred => "for a site that can run it".to_owned(),
            Some(plan) => better_hour(&plan),
            None => format!("{FOR_SITE} {count}"),
        };
        return (waits, Some(app.clone()));
    }
    if let Some(why) = why_barred(catalog, app, job) {
        let waits = "until no other Job needs its quota. No site could run it at its last attempt";
        return (format!("{waits}: {why}"), None);
    }
    let could_fit = |job: &Value| parts.store.quotas.refusal_of_job(namespace, job).is_none();
    let wanted = child::application(
        &narrowed(job, width::least(job, &[], could_fit)),
        None,
        (&Inheritance::of(&Value::Null), &Shared::default()),
    );
    if let Some(why) = parts.store.quotas.refusal(app, &wanted) {
        let count = if ahead.is_empty() {
            String::new()
        } else {
            format!("; {count}")
        };
        return (format!("for its quota{count}. Now: {why}"), None);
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

/// What a Job waits for that has a place in the queues of the sites.
const FOR_SITE: &str = "for a site;";
/// What a Job waits for that its user has left without pods.
const NO_PODS: &str = "for you to raise its `parallelism`, which is 0 and allows no pod";
/// What a Job waits for while a move with data lets none start.
const MOVED: &str = "until its namespace has moved with its data";
/// What a Job waits for that its site holds back.
fn held_for(plan: &JobStatus) -> String {
    match &plan.cause {
        Some(cause) if plan.barred => format!("in vain at {}: {cause}", plan.site),
        Some(cause) => format!("at {} for {cause}", plan.site),
        None => format!("until the power limit of {} allows it", plan.site),
    }
}

/// What a Job waits for that its namespace's Application does not have yet.
fn left_out(parts: &ApiParts, application: &Value, job: &Value) -> String {
    let (quotas, namespace) = (&parts.store.quotas, job.view().namespace());
    let could_fit = |job: &Value| quotas.refusal_of_job(namespace, job).is_none();
    let least = narrowed(job, width::least(job, application.manifests(), could_fit));
    let mut with = application.clone();
    with["spec"]["source"] = json!({"namespace": {},
        "manifests": ([application.manifests(), &[manifest_of(&least)]].concat())});
    match quotas.refusal(&app_of(namespace), &with) {
        Some(why) => format!("for its quota. Now: {why}"),
        None => "until its namespace has a site, and is below its limit of objects".to_owned(),
    }
}

/// How a Job that cannot start at its namespace's site gets to one where it fits.
fn way_out(parts: &ApiParts, application: &Value, job: &Value, site: &str) -> String {
    let (moment, needs) = (
        parts.federation.moment(),
        needs_of(std::slice::from_ref(job)).unwrap_or_default(),
    );
    let of_namespace = list(&application["spec"]["placement"], "require")
        .iter()
        .filter_map(Value::as_str);
    let require = Vec::from_iter(of_namespace.chain(JobSettings::of(job).require()));
    let imposed = parts.federation.imposed(application.view().namespace());
    let fits = |other: &&SiteState| {
        let has = |device| {
            other
                .room
                .as_ref()
                .is_some_and(|room| room.others.contains_key(device))
        };
        let holds = |text: &&str| {
            let parsed = constraint::parse(text, moment.definitions());
            parsed.is_ok_and(|one| one.check(&other.labels, &other.metrics).is_ok())
        };
        other.target.site != site
            && imposed
                .iter()
                .all(|rule| rule.check(&other.labels, &other.metrics).is_ok())
            && !(other.is_silent() || other.cordoned)
            && needs.kinds.iter().all(|kind| other.kinds.contains(kind))
            && needs.largest.fits(
                other
                    .room
                    .as_ref()
                    .map_or(&other.total, |room| &room.largest),
            )
            && needs.others.iter().all(has)
            && require.iter().all(holds)
    };
    let fitting = moment.sites().iter().filter(fits);
    let Some(other) = fitting.min_by_key(|other| other.no_transfers.is_some()) else {
        return "No other allowed site has what it needs now".to_owned();
    };
    let own = moment.sites().iter().filter(|one| one.target.site == site);
    let mut obstacles = own
        .chain([other])
        .filter_map(|one| Some((&one.target.site, one.no_transfers.as_ref()?)));
    let other = &other.target.site;
    let (action, what, obstacle) = match krake_workload::needs::has_data(application) {
        true => (
            Action::CopyData(other),
            "its namespace with its data",
            obstacles.next(),
        ),
        false => (Action::Move(other), "its namespace", None),
    };
    let first = obstacle.map(|(at, why)| format!(", once {at} can copy volumes: {why}"));
    format!(
        "{} moves {what} to a site that has what it needs{}",
        application.app_view().key().command(action),
        first.unwrap_or_default()
    )
}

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

/// What a Job waits for that has its site already.
fn held_or_paused(held: Option<&JobStatus>, application: &Value, name: &str) -> Option<String> {
    let paused = plan_of(application, name).filter(is_early);
    held.map(held_for).or(paused.as_ref().map(better_hour))
}

/// Explains a run of a plain CronJob. Only a run that may wait is in the status of its namespace.
fn explain_run(run: JobStatus, is_moving: bool) -> JobWhy {
    let (state, waits) = match run.state {
        JobState::Waiting if is_moving => ("waits", Some(MOVED.to_owned())),
        JobState::Waiting if run.held => ("waits", Some(held_for(&run))),
        JobState::Waiting => ("waits", Some(better_hour(&run))),
        JobState::Started => ("runs", None),
        JobState::Ended => ("has ended", None),
    };
    JobWhy {
        state: state.to_owned(),
        site: Some(run.site),
        placed: "with its namespace, because it is a run of a CronJob".to_owned(),
        waits,
        plan: None,
        cause: None,
        has_no_output: false,
        array: None,
        failed_indexes: None,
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

const fn state_of(progress: Progress, is_site_silent: bool) -> &'static str {
    match progress {
        Progress::Running | Progress::Waiting if is_site_silent => "is in an unknown state",
        Progress::Failed => "has failed",
        Progress::Succeeded => "has succeeded",
        Progress::Suspended => "is suspended",
        Progress::Running => "runs",
        Progress::Waiting => "waits",
    }
}

/// What a Job waits for that its site has started.
fn for_pods(job: JobView<'_>, namespace: &str, is_suspended: bool) -> String {
    let pods = match (job.kind, job.name()) {
        (JobKind::Job, name) => format!("pods -n {namespace} -l job-name={name}"),
        (kind, name) => format!("{} {name} -n {namespace}", kind.name().to_lowercase()),
    };
    match job.is_queued() && is_suspended {
        true => {
            "for Kueue to admit it; the site's operator knows the state of its queue".to_owned()
        }
        false => format!("for its pods in that cluster; `kubectl describe {pods}` has their state"),
    }
}

/// What a Job waits for that its Application has `sent` to a site with fewer pods.
fn narrowed_by_quota(job: JobView<'_>, sent: &Value, application: &Value) -> Option<String> {
    let (width, all) = (width::of(sent), job.width());
    application.app_view().active().next()?;
    (1..all)
        .contains(&width)
        .then(|| format!("for its quota, which leaves it {width} of its {all} pods at once"))
}

/// What a running Job waits for if it has fewer pods than it could use.
fn narrowed_at_site(job: &Value) -> Option<String> {
    let (view, active) = (JobView::job(job)?, job["status"]["active"].as_u64()?);
    let useful = view.completions_left()?.min(view.width());
    // After a failure, the Job waits before it gets another pod.
    (active < useful && job["status"]["failed"].is_null())
        .then(|| format!("for capacity at its site, where {active} of its {useful} pods run"))
}

/// Why the Job with this label is held, from the status of its Application. That lists only the
/// first Jobs that wait, so one that `is_withheld` shares their reason.
fn hold_of(application: &Value, name: &str, is_withheld: bool) -> Option<JobStatus> {
    let other = || {
        let all = list(&application["status"], "jobs").iter();
        all.filter_map(|one| JobStatus::deserialize(one).ok())
            .find(|one| is_withheld && !one.barred)
    };
    plan_of(application, name)
        .or_else(other)
        .filter(|one| one.held)
}

/// The progress of an Indexed Job, and why it is not split if it is placed by itself.
fn array_of(parts: &ApiParts, application: &Value, job: &Value) -> Option<(ArrayProgress, String)> {
    let (federation, namespace) = (&parts.federation, job.view().namespace());
    array::is_array(job).then_some(())?;
    let entries = arrays::parts(&federation.catalog, namespace, job.view().name());
    let stored: Vec<Value> = entries
        .iter()
        .filter_map(|(key, entry)| catalog::parse(key, entry))
        .collect();
    let own = Vec::from_iter(stored.iter().filter_map(|part| Part::of(part, job)));
    let inherited = &Inheritance::of(application);
    let arrays = Arrays {
        federation,
        defaults: &parts.defaults,
        namespace,
        inherited,
    };
    let whole = (Placed::of(job) == Some(Placed::Alone)).then(|| {
        let why = arrays.why_whole(job).unwrap_or("that had the capacity for all its pods at its start; it spreads when it outgrows that site, or when you suspend and resume it");
        format!("; at one site, because {why}")
    });
    Some((array::progress(job, &own, now()), whole.unwrap_or_default()))
}

/// What the next part of an array waits for, and the Application that says more.
fn next_part(parts: &ApiParts, job: &Value) -> (Option<String>, Option<AppKey>) {
    if let Some(until) = array::rests_until(job) {
        let until = until.to_seconds_string();
        return (
            Some(format!(
                "for better hours, and gets no new part until {until}"
            )),
            None,
        );
    }
    let (catalog, namespace) = (&parts.federation.catalog, job.view().namespace());
    let is_idle = progress_of(job) != Progress::Running;
    let own = arrays::parts(catalog, namespace, job.view().name());
    let waiting = own.iter().find_map(|(key, _)| {
        let part = jobs::label_of(key);
        let (why, more) = explain(parts, &app_of_job(namespace, &part))?;
        let waits = why
            .waits
            .or_else(|| (is_idle && why.state == "waits").then(|| "for its pods".to_owned()))?;
        Some(match waits.starts_with(FOR_SITE) && !is_idle {
            true => (
                "for capacity, to run more of its pods at once".to_owned(),
                None,
            ),
            false => (format!("{waits} (part {part})"), more.filter(|_| is_idle)),
        })
    });
    let (waits, more) = waiting.unzip();
    (waits, more.flatten())
}

fn cause_of(job: JobView<'_>) -> Option<String> {
    match job.end()? {
        JobEnd::Failed(why) => why.filter(|why| !why.is_empty()).map(str::to_owned),
        JobEnd::Succeeded => None,
    }
}

fn how_placed(parts: &ApiParts, namespace: &str, placed: Option<Placed>) -> String {
    let federation = &parts.federation;
    match placed {
        Some(placed) => placed.explain(),
        None if federation.seals.holders(&federation.catalog, namespace).is_some() => {
            "with its namespace, because that is sealed".to_owned()
        }
        None => "with its namespace, because it was adopted, or is older than the level that places it by itself".to_owned(),
    }
}

/// Explains the Job of an Application's name. Also returns the Application that says more.
pub(super) fn explain(parts: &ApiParts, app: &AppKey) -> Option<(JobWhy, Option<AppKey>)> {
    let (catalog, namespace) = (&parts.federation.catalog, &app.namespace);
    let name = app.job()?;
    let application = catalog.read(&records::app_key(&app_of(namespace)));
    let application = application.map(|(one, _)| one).unwrap_or_default();
    let planned = plan_of(&application, &name);
    let is_moving = defers_jobs(catalog, &app_of(namespace))
        && planned.as_ref().is_none_or(|one| one.start <= now());
    let key = jobs::key_of(namespace, &name);
    let Some(entry) = catalog.get(catalog.group_of(app), &key) else {
        return Some((explain_run(planned?, is_moving), None));
    };
    let job: Value = catalog::parse(&key, &entry)?;
    let view = JobView::job(&job)?;
    let (placed, mut own) = (Placed::of(&job), Job::of(&job, entry.created.number()));
    own.progress = progress_of(&job);
    let child = catalog.read(&records::app_key(app)).map(|(one, _)| one);
    let running = child.as_ref().unwrap_or(&application);
    let mut manifests = running.manifests().iter();
    let sent = manifests.find(|one| origin(one).is_some_and(|(uid, _)| uid == own.uid));
    let mut copies = running.app_view().active();
    let silent = copies.find(|copy| copy.is_silent() && sent.is_some());
    let site = jobs::site(&entry).map(str::to_owned);
    let is_suspended = job.view().holds("Suspended");
    let is_withheld = site.is_none() || is_suspended && !view.is_queued();
    let held = hold_of(running, &name, is_withheld);
    let held = held.as_ref().filter(|_| own.progress == Progress::Waiting);
    let narrow = sent.and_then(|sent| narrowed_by_quota(view, sent, running));
    // The move waits for the Jobs that have begun.
    let mut begun = list(&application["status"], "unready").iter();
    let is_deferred = is_moving
        && own.progress == Progress::Waiting
        && !begun.any(|one| one["name"] == title_of(&name));
    let (array, whole) = array_of(parts, &application, &job).unzip();
    let (waits, more) = match &placed {
        _ if own.is_over => (None, None),
        _ if let Some(copy) = silent => {
            let why = format!(
                "for {}, which is silent; `krakectl doctor` says how to bring it back",
                copy.site()
            );
            (Some(why), Some(running.app_view().key()))
        }
        _ if own.progress == Progress::Suspended => (None, None),
        _ if view.kind == JobKind::Job && job["spec"]["parallelism"] == 0 => {
            (Some(NO_PODS.to_owned()), None)
        }
        _ if narrow.is_some() && held.is_none() => (narrow, child.is_some().then(|| app.clone())),
        Some(Placed::Alone) if site.is_some() || held.is_some() => {
            let waits = held_or_paused(held, running, &name);
            (waits.or_else(|| narrowed_at_site(&job)), Some(app.clone()))
        }
        Some(Placed::Alone) => {
            let (waits, more) = turn(parts, app, (&job, &own));
            (Some(waits), more)
        }
        Some(Placed::Split) => next_part(parts, &job),
        Some(Placed::Undecided) => (None, None),
        Some(Placed::Stays(..)) if sent.is_none() => {
            (Some(left_out(parts, &application, &job)), None)
        }
        Some(Placed::Stays(..)) | None if is_deferred => (Some(MOVED.to_owned()), None),
        Some(Placed::Stays(..)) | None if let Some(plan) = held => {
            let way = plan
                .barred
                .then(|| format!(". {}", way_out(parts, &application, &job, &plan.site)));
            (Some(held_for(plan) + &way.unwrap_or_default()), None)
        }
        Some(Placed::Stays(..)) | None if planned.as_ref().is_some_and(is_early) => {
            (planned.as_ref().map(better_hour), None)
        }
        // The status of the namespace's Application may be about another Job.
        Some(Placed::Stays(..)) | None if site.is_some() => (
            match own.progress {
                Progress::Waiting => Some(for_pods(view, namespace, is_suspended)),
                _ => narrowed_at_site(&job),
            },
            None,
        ),
        Some(Placed::Stays(..)) | None => (None, Some(app_of(namespace))),
    };
    let why = JobWhy {
        state: state_of(own.progress, silent.is_some()).to_owned(),
        site,
        placed: how_placed(parts, namespace, placed) + &whole.unwrap_or_default(),
        waits,
        plan: planned.filter(|plan| more.is_none() && !plan.hours.is_empty()),
        cause: cause_of(view),
        has_no_output: job["status"]["reason"] == NODE_LOST || is_invalid(&job),
        array,
        failed_indexes: failed_indexes_of(&job),
    };
    Some((why, more))
}

/// Asks the sites how the last failed pod of a Job, or of one of its indexes, has ended.
async fn pod_failure(parts: &ApiParts, job: &AppKey, index: Option<u64>) -> Option<String> {
    let (label, namespace) = (job.job()?, &*job.namespace);
    let (kind, name) = JobKind::split(&label);
    let mirror = parts.dependents.mirror("", "pods")?;
    let Some(key) = pod_label(kind) else {
        mirror.refresh(&Selection::named(namespace, name)).await;
        return last_failure([&*mirror.find(namespace, name).await.ok()?]);
    };
    let of_index = index.map(|index| format!(",{INDEX_LABEL}={index}"));
    let selector = format!("{key}={name}{}", of_index.unwrap_or_default());
    let selector = LabelSelector::parse(&selector).ok()?;
    let selection = Selection::labelled(Some(namespace), &selector);
    mirror.refresh(&selection).await;
    let pods = mirror.objects(Some(namespace)).await;
    last_failure(
        pods.iter()
            .map(|pod| &**pod)
            .filter(|pod| selector.matches(pod)),
    )
}

/// Adds the end of its pod to the cause of a Job that has failed, or has failed indexes.
pub(super) async fn with_pod_failure(parts: &ApiParts, job: &AppKey, mut why: JobWhy) -> JobWhy {
    let failed = Indexes::read(why.failed_indexes.as_deref().unwrap_or_default());
    let index = failed.iter().next();
    if why.has_failed_pods()
        && let Some(failure) = pod_failure(parts, job, index).await
    {
        let status = why.cause.map(|cause| cause + "; ");
        why.cause = Some(status.unwrap_or_default() + &failure);
    }
    why
}

/// The health of an Application. If its cause is a failed Job, that includes the end of the pod.
pub(super) async fn health_in_detail(parts: &ApiParts, application: &Value) -> Health {
    let mut assessed = health::of(application, &parts.views.now());
    let worst = assessed.findings.first();
    if let Some(job) = worst.and_then(|finding| finding.failed_job.as_ref())
        && assessed.health.state.is_trouble()
        && let Some(failure) = pod_failure(parts, job, None).await
    {
        let cause = assessed.health.cause.unwrap_or_default();
        assessed.health.cause = Some(format!("{cause}; {failure}"));
    }
    assessed.health
}
