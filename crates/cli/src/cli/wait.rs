//! Waits until objects reach a state, with a watch that continues at another node if its node
//! fails.

use std::str::FromStr;
use std::time::Duration;

use futures::StreamExt;
use krake_model::loss::STARTED_WITHOUT_DATA;
use serde_json::Value;
use tokio::time::Instant;

use super::args::WaitArgs;
use super::exit::Exit;
use super::format::{Format, expectation};
use super::kinds;
use super::output::progress::{Board, Line};
use super::report::{Failure, Outcome, Report, closest};
use super::session::Session;
use crate::client::{Resource, WatchEventKind, encode};

/// The most objects that are waited for at the same time.
const CONCURRENT: usize = 32;
/// The most copies that a progress line names.
const COPIES_MAX: usize = 5;
/// How often an object is also read with a majority's consent. A node that is cut off from the
/// others cannot answer that, while its watch would just stay silent.
const CONFIRM: Duration = Duration::from_secs(10);

/// The state to wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// The condition `Ready` is true for the newest spec.
    Ready,
    /// The newest spec runs at a site that its policy allows, and no move is in progress. It is an
    /// immediate error if no site fits.
    Running,
    /// The application is ready at this site, and has no other copy that runs.
    At(String),
    /// The object exists.
    Created,
    /// The object is gone.
    Deleted,
    /// A condition has the given status.
    Condition {
        /// Type of the condition.
        name: String,
        /// The expected status.
        status: String,
    },
    /// `status.phase` is this.
    Phase(String),
    /// A template prints the given value or, if there is none, anything at all.
    Prints {
        /// The template.
        template: Format,
        /// The expected output.
        value: Option<String>,
    },
}

impl FromStr for Goal {
    type Err = Report;

    fn from_str(text: &str) -> Result<Self, Report> {
        let lower = text.to_lowercase();
        let condition = |name: &str, status: &str| Self::Condition {
            name: name.to_owned(),
            status: status.to_owned(),
        };
        match (lower.as_str(), text.split_once('=')) {
            ("ready" | "running", _) => Ok(Self::Ready),
            ("delete" | "deleted", _) => Ok(Self::Deleted),
            ("create" | "created", _) => Ok(Self::Created),
            ("placed", _) => Ok(condition("Placed", "True")),
            (_, Some(("condition", rest))) if !rest.is_empty() => {
                let (name, status) = rest.split_once('=').unwrap_or((rest, "True"));
                Ok(condition(name, status))
            }
            (_, Some(("phase" | "state", phase))) if !phase.is_empty() => {
                Ok(Self::Phase(phase.to_owned()))
            }
            (_, Some(("jsonpath", rest))) => match expectation(rest) {
                Ok((template, value)) => Ok(Self::Prints { template, value }),
                Err(problem) => {
                    let message = format!("--for={text} cannot be read: {problem}");
                    Err(Report::new(Exit::Usage, "usage", message))
                }
            },
            _ => {
                let known = [
                    "ready",
                    "placed",
                    "created",
                    "deleted",
                    "condition=",
                    "phase=",
                    "jsonpath=",
                ];
                let report = Report::new(
                    Exit::Usage,
                    "usage",
                    format!("--for={text} is not a state to wait for"),
                );
                Err(match closest(&lower, known.into_iter()) {
                    Some(close) => report.help(format!("did you mean --for={close}?")),
                    None => report.help(
                        "states: ready, placed, created, deleted, condition=NAME[=STATUS], phase=PHASE, jsonpath={.PATH}[=VALUE]",
                    ),
                })
            }
        }
    }
}

/// One object that is waited for.
#[derive(Debug, Clone)]
pub struct Target {
    /// Its kind.
    pub resource: Resource,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// UID of the object, if known: a later object of the same name is a different one. When
    /// waiting for a deletion, it is known once the deletion was accepted.
    pub uid: Option<String>,
}

impl Target {
    /// The application that a command line names, as `NAME`, `NAMESPACE/NAME` or `app/NAME`.
    pub fn application(session: &Session, text: &str) -> Self {
        let (namespace, name) = match text.split_once('/') {
            Some((
                "app" | "apps" | "application" | "applications" | "application.krake.dev",
                name,
            )) => (session.namespace.as_str(), name),
            Some(names) => names,
            None => (session.namespace.as_str(), text),
        };
        Self {
            resource: Resource::applications(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: None,
        }
    }

    /// Its path in the API.
    pub fn path(&self) -> String {
        self.resource.object(&self.namespace, &self.name)
    }

    /// Its name for people.
    pub fn title(&self) -> String {
        self.resource.title(&self.name)
    }

    /// Remembers which object is being deleted, if another client has deleted it.
    fn note(&mut self, goal: &Goal, object: &Value) {
        if *goal == Goal::Deleted && self.uid.is_none() && is_being_deleted(object) {
            self.uid = Some(text(object, "/metadata/uid").to_owned());
        }
    }
}

/// How long an application may be in the state Failed before that counts as the result: it is
/// retried first, at other sites, too.
const FAILED_GRACE: Duration = Duration::from_secs(5);

/// How close an object is to the goal.
enum Progress {
    Done,
    NotYet,
    Failed(Box<Failure>),
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    let found = object.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

/// Whether `part` of the status refers to the newest spec.
fn is_current(object: &Value, part: &Value) -> bool {
    let number = |value: &Value, pointer: &str| value.pointer(pointer).and_then(Value::as_i64);
    let observed = number(part, "/observedGeneration")
        .or_else(|| number(object, "/status/observedGeneration"));
    match (observed, number(object, "/metadata/generation")) {
        (Some(observed), Some(generation)) => observed >= generation,
        _ => true,
    }
}

pub(super) fn condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object
        .pointer("/status/conditions")?
        .as_array()?
        .iter()
        .find(|condition| text(condition, "/type").eq_ignore_ascii_case(name))
}

fn has_condition(object: &Value, name: &str, status: &str) -> bool {
    condition(object, name).is_some_and(|condition| {
        text(condition, "/status").eq_ignore_ascii_case(status) && is_current(object, condition)
    })
}

fn is_being_deleted(object: &Value) -> bool {
    object.pointer("/metadata/deletionTimestamp").is_some()
}

/// The state of an object in one line.
pub fn summary(object: &Value) -> String {
    if !is_current(object, &Value::Null) {
        return "Pending  the new spec is not processed yet".to_owned();
    }
    let phase = match text(object, "/status/phase") {
        "" => text(object, "/status/state"),
        phase => phase,
    };
    let mut line = if phase.is_empty() { "Pending" } else { phase }.to_owned();
    let copies = object.pointer("/status/copies").and_then(Value::as_array);
    let mut copies: Vec<&Value> = copies.into_iter().flatten().collect();
    let more = copies.len() > COPIES_MAX;
    if more {
        copies.sort_by_key(|copy| copy["state"] == "Ready");
        copies.truncate(COPIES_MAX);
    }
    if let Some(sites) = object["status"]["sites"].as_str() {
        line = format!("{line}  {sites} sites");
    }
    let copies: Vec<String> = copies
        .into_iter()
        .map(|copy| {
            let role = match text(copy, "/role") {
                "active" => String::new(),
                role => format!(" ({role})"),
            };
            let (site, ready) = (text(copy, "/site"), text(copy, "/ready"));
            format!("{ready} at {site}{role}").trim().to_owned()
        })
        .chain(more.then(|| "…".to_owned()))
        .collect();
    if !copies.is_empty() {
        line.push_str("  ");
        line.push_str(&copies.join(", "));
    }
    let message = condition(object, "Ready")
        .filter(|condition| text(condition, "/status") != "True")
        .map(|condition| text(condition, "/message"))
        .unwrap_or_default();
    let address = if phase == "Running" {
        text(object, "/status/addresses/0")
    } else {
        ""
    };
    let wishes = condition(object, "WishesMet")
        .filter(|wishes| phase == "Running" && wishes["status"] == "False");
    let wishes = wishes.map_or("", |wishes| text(wishes, "/message"));
    let loss = condition(object, STARTED_WITHOUT_DATA).map_or("", |_| "started without its data");
    // A site that leaves the federation says what it waits for.
    for message in [
        loss,
        address,
        message,
        wishes,
        text(object, "/status/leaving"),
    ] {
        if let Some(first) = message.lines().next() {
            line.push_str("  ");
            line.push_str(first);
        }
    }
    line
}

/// Waits until every target has reached the goal.
///
/// # Errors
/// When the time limit is exceeded, an object disappears, or no node answers.
pub async fn until(
    session: &Session,
    targets: Vec<Target>,
    goal: &Goal,
    timeout: Duration,
) -> Outcome {
    let deadline = Instant::now() + timeout;
    let board = Board::new(session.ui);
    let results: Vec<Outcome> = futures::stream::iter(targets)
        .map(|target| one(session, target, goal, deadline, timeout, &board))
        .buffer_unordered(CONCURRENT)
        .collect()
        .await;
    let failures: Vec<Failure> = results.into_iter().filter_map(Result::err).collect();
    let Some(first) = failures.first() else {
        return Ok(());
    };
    Err(Failure {
        exit: first.exit,
        reports: failures.into_iter().flat_map(|f| f.reports).collect(),
    })
}

async fn one(
    session: &Session,
    target: Target,
    goal: &Goal,
    deadline: Instant,
    timeout: Duration,
    board: &Board,
) -> Outcome {
    let mut line = board.line(target.name.clone());
    let mut state = None;
    let work = follow(session, target.clone(), goal, board, &mut line, &mut state);
    match tokio::time::timeout_at(deadline, work).await {
        Ok(done) => done,
        Err(_) => Err(timed_out(&target, goal, timeout, state.as_ref()).into()),
    }
}

async fn follow(
    session: &Session,
    mut target: Target,
    goal: &Goal,
    board: &Board,
    line: &mut Line,
    state: &mut Option<Value>,
) -> Outcome {
    let client = &session.client;
    let path = format!(
        "{}?fieldSelector={}",
        target.resource.collection(Some(&target.namespace)),
        encode(&format!("metadata.name={}", target.name))
    );
    let object_path = target.path();
    let (listing, mut watch) = client.watch(&path, false).await?;
    let mut object = listing.items.into_iter().next();
    let mut confirm = tokio::time::interval_at(Instant::now() + CONFIRM, CONFIRM);
    let mut failed_at = None;
    loop {
        if let Some(object) = &object {
            board.show(line, &summary(object));
            *state = Some(object.clone());
            target.note(goal, object);
        }
        match judge(&target, goal, object.as_ref()) {
            Progress::Done => return Ok(()),
            Progress::NotYet => {}
            Progress::Failed(failure) => return Err(*failure),
        }
        let failed = object.as_ref().filter(|object| {
            *goal == Goal::Running
                && text(object, "/status/phase") == "Failed"
                && is_current(object, &Value::Null)
        });
        failed_at = failed.and(failed_at.or_else(|| Some(Instant::now())));
        let give_up = failed_at.map_or(Instant::now() + CONFIRM, |at| at + FAILED_GRACE);
        tokio::select! {
            () = tokio::time::sleep_until(give_up), if failed_at.is_some() => {
                return Err(failed_report(&target, object.as_ref()).into());
            }
            event = watch.next() => {
                let event = event?;
                object = (event.kind != WatchEventKind::Deleted).then_some(event.item);
            }
            _ = confirm.tick() => match client.get(&object_path).await {
                Ok(found) => object = Some(found),
                Err(error) if error.is_not_found() => object = None,
                // The watch continues while any node answers, and fails when none does.
                Err(_) => {}
            },
        }
    }
}

fn judge(target: &Target, goal: &Goal, object: Option<&Value>) -> Progress {
    let object = object.filter(|object| {
        let uid = target.uid.as_deref();
        uid.is_none_or(|uid| text(object, "/metadata/uid") == uid)
    });
    let Some(object) = object else {
        match goal {
            Goal::Deleted => return Progress::Done,
            Goal::Created => return Progress::NotYet,
            _ => {}
        }
        let title = target.title();
        let message = match target.uid {
            Some(_) => format!("{title} was deleted"),
            None => format!("there is no {title} in namespace {}", target.namespace),
        };
        let report = Report::new(Exit::NotFound, "not-found", message);
        return Progress::Failed(Box::new(report.into()));
    };
    if *goal == Goal::Deleted && target.uid.is_some() && !is_being_deleted(object) {
        return Progress::Failed(Box::new(called_off(target).into()));
    }
    let reached = match goal {
        Goal::Ready => has_condition(object, "Ready", "True"),
        // While the application moves it is ready at its old site, which is not what was applied.
        Goal::Running => {
            has_condition(object, "Ready", "True") && text(object, "/status/phase") == "Running"
        }
        Goal::At(site) => {
            let mut copies = object["status"]["copies"].as_array().into_iter().flatten();
            has_condition(object, "Ready", "True")
                && copies.all(|copy| {
                    copy["site"] == *site
                        || (copy["role"] == "deleting" && copy["state"] == "Unknown")
                })
        }
        Goal::Condition { name, status } => has_condition(object, name, status),
        Goal::Phase(phase) => {
            let current = is_current(object, &Value::Null);
            let found = ["/status/phase", "/status/state"]
                .into_iter()
                .any(|pointer| text(object, pointer).eq_ignore_ascii_case(phase));
            found && current
        }
        Goal::Prints { template, value } => {
            let found = template.print(object);
            match value {
                Some(value) => found.trim() == value.trim(),
                None => !found.is_empty(),
            }
        }
        Goal::Created => true,
        Goal::Deleted => false,
    };
    let ready = condition(object, "Ready").filter(|ready| is_current(object, ready));
    if matches!(goal, Goal::Running | Goal::At(_))
        && ready.is_some_and(|ready| ready["reason"] == "RolledBack" || ready["reason"] == "Paused")
    {
        return Progress::Failed(Box::new(failed_report(target, Some(object)).into()));
    }
    if *goal == Goal::Running {
        let name = format!("{}/{}", target.namespace, target.name);
        let is_unplaceable = text(object, "/status/phase") == "Unplaceable";
        // The application stays where it was: no other site fits, or it may not move.
        if reached && has_condition(object, "PolicyMet", "False") {
            let message = format!("{name} runs at a site that violates its constraints");
            return Progress::Failed(Box::new(no_site(
                &name,
                message,
                object,
                "PolicyMet",
                "it moves as soon as another site fits, unless it has volumes or `spec.migration.enabled: false`",
            )));
        }
        if is_unplaceable && is_current(object, &Value::Null) {
            let message = format!("no site fits {name} now");
            return Progress::Failed(Box::new(no_site(
                &name,
                message,
                object,
                "Placed",
                "it is placed as soon as one fits",
            )));
        }
    }
    if reached {
        Progress::Done
    } else {
        Progress::NotYet
    }
}

/// The failure for an application without a suitable site, with the message of a condition.
fn no_site(name: &str, message: String, object: &Value, explained: &str, next: &str) -> Failure {
    let report = Report::new(Exit::Unplaceable, "no-suitable-site", message);
    let explained = condition(object, explained).map(|condition| text(condition, "/message"));
    let report = match explained {
        Some(message) if !message.is_empty() => report.note(message),
        _ => report,
    };
    report
        .help(format!(
            "`krakectl why {name}` gives the reason for each site; {next}"
        ))
        .into()
}

fn called_off(target: &Target) -> Report {
    let title = target.title();
    let report = |message| Report::new(Exit::Failed, "called-off", message);
    if target.resource.kind != "Site" {
        return report(format!("{title} stays: its deletion was cancelled"));
    }
    report(format!("{title} stays in the federation: leaving was cancelled"))
        .help("if no operator ran `krakectl site uncordon`, every site was about to leave: at least one must stay")
}

fn failed_report(target: &Target, object: Option<&Value>) -> Report {
    let title = target.title();
    let name = format!("{}/{}", target.namespace, target.name);
    let events = format!(
        "`krakectl describe {} {}` shows its events",
        target.resource.singular_name, target.name
    );
    let (slug, problem, help) = match object
        .map_or("", |object| text(object, "/status/rollout/state"))
    {
        "Paused" => (
            "paused",
            format!("the rollout of {title} is paused"),
            format!("`krakectl rollout resume {name}` continues it"),
        ),
        "RolledBack" => (
            "rolled-back",
            format!("the newest revision of {title} has failed, and was rolled back"),
            format!(
                "fix the cause and apply again, or try the same revision again with `krakectl rollout resume {name}`; {events}"
            ),
        ),
        _ => (
            "failed",
            format!("{title} cannot run"),
            format!("fix the cause and apply again; {events}"),
        ),
    };
    let report = Report::new(Exit::Failed, slug, problem);
    let message = object
        .and_then(|object| condition(object, "Ready"))
        .map(|condition| text(condition, "/message"));
    let report = match message {
        Some(message) if !message.is_empty() => report.note(message),
        _ => report,
    };
    report.help(help)
}

fn timed_out(target: &Target, goal: &Goal, timeout: Duration, state: Option<&Value>) -> Report {
    let wanted = match goal {
        Goal::Ready | Goal::Running => "ready".to_owned(),
        Goal::At(site) => format!("ready at {site}"),
        Goal::Created => "there".to_owned(),
        Goal::Deleted => "gone".to_owned(),
        Goal::Condition { name, status } => format!("{name}={status}"),
        Goal::Phase(phase) => phase.clone(),
        Goal::Prints { value, .. } => value.clone().unwrap_or_else(|| "as expected".to_owned()),
    };
    let title = target.title();
    let time = humantime::format_duration(timeout);
    let mut report = Report::new(
        Exit::TimedOut,
        "timeout",
        format!("{title} is not {wanted} after {time}"),
    );
    if let Some(object) = state {
        report = report.note(format!("last seen: {}", summary(object)));
        if *goal == Goal::Deleted {
            let finalizers = object.pointer("/metadata/finalizers");
            // A site that leaves the federation already says what it waits for.
            let is_told = !text(object, "/status/leaving").is_empty();
            let is_kept = |f: &&Value| !is_told && f.as_array().is_some_and(|f| !f.is_empty());
            if let Some(finalizers) = finalizers.filter(is_kept) {
                report = report.note(format!(
                    "kept by {finalizers} until every site has confirmed"
                ));
            }
        }
    }
    report.help(format!(
        "the federation continues in the background; `krakectl describe {} {}` shows its events",
        target.resource.singular_name, target.name
    ))
}

/// Runs the command.
///
/// # Errors
/// Those of [`until`].
pub async fn run(session: &Session, arguments: &WaitArgs) -> Outcome {
    let goal: Goal = arguments.state.parse()?;
    let targets: Vec<Target> = kinds::select_named(session, &arguments.what)
        .await?
        .into_iter()
        .flat_map(|selection| {
            let resource = selection.resource;
            selection.names.into_iter().map(move |name| Target {
                resource: resource.clone(),
                namespace: session.namespace.clone(),
                name,
                uid: None,
            })
        })
        .collect();
    let titles: Vec<String> = targets.iter().map(Target::title).collect();
    until(session, targets, &goal, arguments.timeout).await?;
    let met = if goal == Goal::Deleted {
        "deleted"
    } else {
        "condition met"
    };
    let lines: Vec<String> = titles
        .iter()
        .map(|title| format!("{title} {met}"))
        .collect();
    session.ui.out(&lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn target() -> Target {
        Target {
            resource: Resource::applications(),
            namespace: "default".to_owned(),
            name: "shop".to_owned(),
            uid: Some("u".to_owned()),
        }
    }

    fn app(generation: i64, observed: i64, ready: &str, phase: &str) -> Value {
        json!({"metadata": {"uid": "u", "generation": generation}, "status": {"observedGeneration": observed,
            "phase": phase, "conditions": [{"type": "Ready", "status": ready, "message": "1 of 2 pods"}],
            "copies": [{"site": "osl1", "ready": "1/2", "role": "active"}, {"site": "par1", "ready": "2/2", "role": "outgoing"}]}})
    }

    fn done(goal: &Goal, object: Option<&Value>) -> bool {
        matches!(judge(&target(), goal, object), Progress::Done)
    }

    #[test]
    fn ready_is_of_the_newest_spec() {
        assert!(done(&Goal::Ready, Some(&app(2, 2, "True", "Running"))));
        assert!(!done(&Goal::Ready, Some(&app(2, 1, "True", "Running"))));
        assert!(done(&Goal::Ready, Some(&app(2, 2, "True", "Moving"))));
        assert!(!done(&Goal::Running, Some(&app(2, 2, "True", "Moving"))));
        assert!(done(&Goal::Running, Some(&app(2, 2, "True", "Running"))));
        assert!(!done(
            &Goal::Ready,
            Some(&app(2, 2, "False", "Progressing"))
        ));
        assert!(done(
            &Goal::Phase("running".to_owned()),
            Some(&app(1, 1, "True", "Running"))
        ));
    }

    #[test]
    fn what_a_path_leads_to_and_that_it_is_there_can_be_waited_for() {
        let object = app(1, 1, "True", "Running");
        let done = |goal: &str, object: Option<&Value>| done(&goal.parse().unwrap(), object);
        assert!(done("jsonpath={.status.phase}=Running", Some(&object)));
        assert!(!done("jsonpath={.status.phase}=Moving", Some(&object)));
        assert!(done("jsonpath={.status.phase}", Some(&object)));
        assert!(!done("jsonpath={.status.decision}", Some(&object)));
        assert!(done("create", Some(&object)));
        assert!(matches!(
            judge(&target(), &Goal::Created, None),
            Progress::NotYet
        ));
    }

    #[test]
    fn an_object_that_is_another_is_gone() {
        let mut other = app(1, 1, "True", "Running");
        other["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
        assert!(matches!(
            judge(&target(), &Goal::Deleted, Some(&other)),
            Progress::NotYet
        ));
        other["metadata"]["uid"] = "v".into();
        assert!(done(&Goal::Deleted, Some(&other)));
        assert!(done(&Goal::Deleted, None));
        assert!(
            matches!(judge(&target(), &Goal::Ready, None), Progress::Failed(f) if f.exit == Exit::NotFound)
        );
    }

    fn site(leaving: Option<&str>) -> Value {
        let mut site = json!({
            "metadata": {"uid": "u", "finalizers": ["krake.dev/member"]},
            "status": {"state": "Alive"},
        });
        if let Some(waits) = leaving {
            site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
            site["status"] = json!({"state": "Leaving", "leaving": waits});
        }
        site
    }

    fn site_target(uid: Option<&str>) -> Target {
        Target {
            resource: Resource {
                kind: "Site".to_owned(),
                ..Resource::applications()
            },
            uid: uid.map(ToOwned::to_owned),
            ..target()
        }
    }

    #[test]
    fn a_site_whose_leaving_is_called_off_is_not_waited_for() {
        let failure =
            |target: &Target, site: &Value| match judge(target, &Goal::Deleted, Some(site)) {
                Progress::Failed(failure) => Some(failure),
                _ => None,
            };
        let deleted = site_target(Some("u"));
        assert!(failure(&deleted, &site(Some("still there"))).is_none());
        let called_off = failure(&deleted, &site(None)).unwrap();
        assert_eq!(called_off.exit, Exit::Failed);
        assert_eq!(called_off.reports[0].slug, "krake::called-off");
        // `wait` learns from the watch whether another client deletes the object.
        let mut awaited = site_target(None);
        awaited.note(&Goal::Deleted, &site(None));
        assert!(failure(&awaited, &site(None)).is_none());
        awaited.note(&Goal::Deleted, &site(Some("still there")));
        assert!(failure(&awaited, &site(Some("still there"))).is_none());
        assert!(failure(&awaited, &site(None)).is_some());
    }

    #[test]
    fn what_a_site_that_leaves_waits_for_is_told() {
        let waits =
            "still there: 1 copy (default/shop); krakectl why APP tells where they could go";
        let site = site(Some(waits));
        assert_eq!(summary(&site), format!("Leaving  {waits}"));
        let minute = Duration::from_secs(60);
        let report = timed_out(&site_target(Some("u")), &Goal::Deleted, minute, Some(&site));
        assert!(report.notes[0].contains(waits), "{report:?}");
        assert_eq!(report.notes.len(), 1, "{report:?}");
    }

    #[test]
    fn unplaceable_ends_the_wait_for_running_only() {
        let object = app(1, 1, "False", "Unplaceable");
        assert!(
            matches!(judge(&target(), &Goal::Running, Some(&object)), Progress::Failed(f) if f.exit == Exit::Unplaceable)
        );
        assert!(matches!(
            judge(&target(), &Goal::Ready, Some(&object)),
            Progress::NotYet
        ));
    }

    #[test]
    fn what_runs_against_its_policy_is_no_success() {
        let mut object = app(1, 1, "True", "Running");
        let conditions = object["status"]["conditions"].as_array_mut().unwrap();
        conditions
            .push(json!({"type": "PolicyMet", "status": "False", "message": "carbon is 612"}));
        let Progress::Failed(failure) = judge(&target(), &Goal::Running, Some(&object)) else {
            panic!("it must fail");
        };
        assert_eq!(failure.exit, Exit::Unplaceable);
        assert_eq!(failure.reports[0].notes, ["carbon is 612"]);
        assert!(done(&Goal::Ready, Some(&object)));
        object["status"]["conditions"][1]["status"] = "True".into();
        assert!(done(&Goal::Running, Some(&object)));
    }

    #[test]
    fn the_summary_names_sites_and_reason() {
        assert_eq!(
            summary(&app(1, 1, "False", "Moving")),
            "Moving  1/2 at osl1, 2/2 at par1 (outgoing)  1 of 2 pods"
        );
    }

    #[test]
    fn a_rollout_that_does_not_go_on_ends_the_wait() {
        for (state, slug) in [
            ("Paused", "krake::paused"),
            ("RolledBack", "krake::rolled-back"),
        ] {
            let mut object = app(1, 1, "False", "Running");
            object["status"]["conditions"][0]["reason"] = state.into();
            object["status"]["rollout"] = json!({"state": state});
            object["status"]["sites"] = "2/3".into();
            assert!(summary(&object).starts_with("Running  2/3 sites  1/2 at osl1"));
            let progress = judge(&target(), &Goal::Running, Some(&object));
            assert!(matches!(progress, Progress::Failed(f) if f.reports[0].slug == slug));
        }
    }

    #[test]
    fn goals_are_read() {
        assert_eq!("Ready".parse::<Goal>().unwrap(), Goal::Ready);
        assert_eq!("delete".parse::<Goal>().unwrap(), Goal::Deleted);
        assert_eq!("create".parse::<Goal>().unwrap(), Goal::Created);
        let condition = "condition=Synced=False".parse::<Goal>().unwrap();
        assert!(
            matches!(condition, Goal::Condition { name, status } if name == "Synced" && status == "False")
        );
        assert_eq!(
            "redy".parse::<Goal>().unwrap_err().help,
            ["did you mean --for=ready?"]
        );
    }
}
