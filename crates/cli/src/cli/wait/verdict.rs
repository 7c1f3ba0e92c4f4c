//! Decides whether an object has reached the goal, and explains a wait that has failed.

use std::time::Duration;

use krake_answers::transfers::{excused, failure, too_slow};
use krake_model::command::Action;
use krake_model::condition::ConditionType::{self, Placed, PolicyMet, Ready};
use krake_model::condition::Reason;
use krake_model::{AppKey, Viewed as _};
use serde_json::Value;

use super::goal::{Goal, Target};
use super::status::{has_condition, is_current, text};
use super::summary::summary;
use crate::cli::exit::Exit;
use crate::cli::report::{Failure, Report};

/// Whether an application runs at a site that violates its constraints. Old data at such a site
/// stays until its user deletes it, so no command waits for that.
fn violates(app: &Value) -> bool {
    let reason = PolicyMet.of(app).map(|met| &met["reason"]);
    has_condition(app, PolicyMet.as_str(), "False")
        && reason.is_none_or(|reason| *reason != Reason::DataAtExcludedSite)
}

/// Whether an application meets its policy at so many sites. The plain objects of a namespace need
/// not wait for the end of their Jobs.
fn runs_at(app: &Value, sites: usize) -> bool {
    let (phase, health) = (text(app, "/status/phase"), &app["status"]["health"]);
    let ready = text(app, "/status/sites").split('/').next();
    let is_ready = has_condition(app, Ready.as_str(), "True")
        && phase == "Running"
        && ready.and_then(|ready| ready.parse().ok()).unwrap_or(1) >= sites;
    let works = app.app_view().is_composed()
        && phase == "Progressing"
        && has_condition(app, ConditionType::Synced.as_str(), "True")
        && (&health["state"], &health["phase"]) == (&"healthy".into(), &"Running".into())
        && app.app_view().copies().count() == sites;
    (is_ready || works) && !violates(app)
}

/// How close an object is to the goal.
pub(super) enum Progress {
    Done,
    NotYet,
    Failed(Box<Failure>),
}

pub(super) fn judge(target: &Target, goal: &Goal, object: Option<&Value>) -> Progress {
    let object = object.filter(|object| {
        let uid = target.uid.as_deref();
        uid.is_none_or(|uid| object.view().uid() == uid)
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
    if *goal == Goal::Deleted && target.uid.is_some() && !object.view().is_deleted() {
        return Progress::Failed(Box::new(called_off(target).into()));
    }
    let is_ready = has_condition(object, Ready.as_str(), "True");
    let reached = match goal {
        Goal::Ready => is_ready,
        // While the application moves it is ready at its old site, which is not what was applied.
        Goal::Running => is_ready && text(object, "/status/phase") == "Running",
        Goal::Planned(sites) => runs_at(object, *sites),
        Goal::At(site) => {
            let mut copies = object["status"]["copies"].as_array().into_iter().flatten();
            (is_ready || excused(object).is_some() && is_current(object, &Value::Null))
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
    let ready = Ready.of(object).filter(|ready| is_current(object, ready));
    if matches!(goal, Goal::Running | Goal::Planned(_) | Goal::At(_))
        && ready.is_some_and(|ready| {
            ready["reason"] == Reason::RolledBack || ready["reason"] == Reason::Paused
        })
    {
        return Progress::Failed(Box::new(failed_report(target, Some(object)).into()));
    }
    if let (Goal::At(site), false) = (goal, reached)
        && let Some(report) = not_moved(target, site, object)
    {
        return Progress::Failed(Box::new(report.into()));
    }
    if *goal == Goal::Running {
        let name = target.key();
        let is_unplaceable = text(object, "/status/phase") == "Unplaceable";
        // The application stays where it was: no other site fits, or it may not move.
        if reached && violates(object) {
            let message = format!("{name} runs at a site that violates its constraints");
            return Progress::Failed(Box::new(no_site(
                &name,
                message,
                object,
                PolicyMet,
                "it moves as soon as another site fits, unless it has volumes without `spec.migration.data: copy`, or has `spec.migration.enabled: false`",
            )));
        }
        if is_unplaceable && is_current(object, &Value::Null) {
            let message = format!("no site fits {name} now");
            return Progress::Failed(Box::new(no_site(
                &name,
                message,
                object,
                Placed,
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

/// The failure for a move that was given up or cancelled.
fn not_moved(target: &Target, site: &str, app: &Value) -> Option<Report> {
    failure(app)
        .map(|why| not_copied(target, site, why))
        .or_else(|| {
            let pinned = app["spec"]["placement"]["pin"]["site"]
                .as_str()
                .filter(|at| *at != site)?;
            let message = format!(
                "the move to {site} was cancelled: {} is pinned to {pinned} now",
                target.title()
            );
            Some(Report::new(Exit::Failed, "no-move", message))
        })
}

/// The failure for an application without a suitable site, with the message of a condition.
fn no_site(
    name: &AppKey,
    message: String,
    object: &Value,
    by: ConditionType,
    next: &str,
) -> Failure {
    let report = Report::new(Exit::Unplaceable, "no-suitable-site", message);
    let explained = by.of(object).map(|condition| text(condition, "/message"));
    let report = match explained {
        Some(message) if !message.is_empty() => report.note(message),
        _ => report,
    };
    let why = name.command(Action::Why);
    report
        .help(format!("{why} gives the reason for each site; {next}"))
        .into()
}

fn not_copied(target: &Target, site: &str, why: &str) -> Report {
    let name = target.key();
    let message = format!("{name} has not moved to {site} with its data");
    // `--cancel` would call off the copy back, and keep the application where it has failed.
    Report::new(Exit::Failed, "copy-failed", message)
        .note(why)
        .help(format!(
            "fix the cause and repeat the command, or withdraw it with {unpin}",
            unpin = name.command(Action::Unpin)
        ))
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

fn events_hint(target: &Target) -> String {
    let (kind, key) = (&target.resource.singular_name, target.key());
    match target.resource.kind == "Application" {
        true => format!("{} shows its events", key.command(Action::Describe)),
        false if target.resource.namespaced => format!(
            "`krakectl describe {kind} {} -n {}` shows its events",
            key.name, key.namespace
        ),
        false => format!("`krakectl describe {kind} {}` shows its events", key.name),
    }
}

pub(super) fn failed_report(target: &Target, object: Option<&Value>) -> Report {
    let title = target.title();
    let resume = target.key().command(Action::Resume);
    let events = events_hint(target);
    let (slug, problem, help) = match object
        .map_or("", |object| text(object, "/status/rollout/state"))
    {
        "Paused" => (
            "paused",
            format!("the rollout of {title} is paused"),
            format!("{resume} continues it"),
        ),
        "RolledBack" => (
            "rolled-back",
            format!("the newest revision of {title} has failed, and was rolled back"),
            format!(
                "fix the cause and apply again, or try the same revision again with {resume}; {events}"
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
        .and_then(|object| Ready.of(object))
        .map(|condition| text(condition, "/message"));
    let report = match message {
        Some(message) if !message.is_empty() => report.note(message),
        _ => report,
    };
    report.help(help)
}

pub(super) fn timed_out(
    target: &Target,
    goal: &Goal,
    timeout: Duration,
    state: Option<&Value>,
) -> Report {
    let wanted = match goal {
        Goal::Ready | Goal::Running | Goal::Planned(_) => "ready".to_owned(),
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
        if let Some(why) = too_slow(object) {
            report = report.note(why);
        }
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
        "the federation continues in the background; {}",
        events_hint(target)
    ))
}
