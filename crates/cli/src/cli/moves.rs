//! `move`: pins an application to a site, or lets the federation choose again.

mod data;

use std::time::Duration;

use clap::Args;
use krake_model::application::{Pin, PinVolumes};
use krake_model::command::Action;
use krake_model::keys::CONFIRMED_CAPTURE;
use krake_model::{DecisionRecord, Viewed as _};
use krake_workload::data::Claims;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::is_not_repeated;
use krake_workload::{digest, list};
use serde_json::{Value, json};

use super::args::duration;
use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use super::wait::{self, Deadline, Goal, Target};

/// How long `--wait` waits by default, after the last progress of a copy.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The application, as NAME or NAMESPACE/NAME
    #[arg(value_name = "[NS/]APP")]
    pub app: String,
    /// The site where it runs from now on
    #[arg(long, value_name = "SITE", required_unless_present_any = ["auto", "cancel", "use_standby"])]
    to: Option<String>,
    /// Let the federation choose its site again
    #[arg(long, group = "way", conflicts_with_all = ["to", "wait"])]
    auto: bool,
    /// Copy its volumes there while it runs, then stop it, copy the rest, and start it there
    #[arg(long, group = "way")]
    copy_data: bool,
    /// Start from its standby, without the writes since the last refresh; needs no --to
    #[arg(long, group = "way")]
    use_standby: bool,
    /// Start there with empty volumes; the present ones are kept
    #[arg(long, group = "way")]
    abandon_data: bool,
    /// Start there with the older volumes that the site has kept; the present ones are kept
    #[arg(long, group = "way")]
    use_kept_volumes: bool,
    /// Cancel a move with data, and pin it to the site that it was to leave
    #[arg(long, group = "way", conflicts_with = "to")]
    cancel: bool,
    /// Wait until it runs only there (exit code 8 if that site cannot take it now)
    #[arg(long)]
    wait: bool,
    /// Time limit for --wait, such as 90s, 5m or 1h [default: 10m without progress of a copy]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    timeout: Option<Duration>,
}

/// Why a decision has not chosen a site.
fn obstacles<'a>(decision: &'a DecisionRecord, site: &str) -> Vec<&'a str> {
    if decision
        .chosen
        .as_ref()
        .is_some_and(|chosen| chosen.site == site)
    {
        return Vec::new();
    }
    let candidates = decision
        .candidates
        .iter()
        .filter(|one| one.target.site == site);
    candidates
        .flat_map(|one| &one.rejections)
        .map(|rejection| rejection.message.as_str())
        .collect()
}

/// The warning for an application whose machines with data leave a silent site for `to`.
fn twice(app: &Value, to: &str) -> Option<String> {
    let machine = Claims::of(app.manifests()).machines.pop_first()?;
    let silent = app.app_view().copies().filter(|copy| copy.is_silent());
    let left = silent.map(|copy| copy.site()).find(|site| *site != to)?;
    Some(format!(
        "warning: if {left} is only cut off, it still runs {machine}. That machine is powered off and kept when the site is reached"
    ))
}

/// The names of some entries of `status.unready`.
fn unready_names(app: &Value, is_meant: impl Fn(&Value) -> bool) -> String {
    let all = list(&app["status"], "unready").iter();
    let names = all.filter_map(|one| one["name"].as_str().filter(|_| is_meant(one)));
    Vec::from_iter(names).join(", ")
}

/// The warning for Jobs that have begun, and that a move to `to` without their data interrupts.
fn interrupted(app: &Value, to: &str) -> Option<String> {
    app.app_view().active().find(|copy| copy.site() != to)?;
    let is_job = |one: &Value| {
        one["name"]
            .as_str()
            .and_then(|name| JobKind::Job.name_in(name))
            .is_some()
    };
    let names = unready_names(app, |one| one["state"] == "Running" && is_job(one));
    (!names.is_empty())
        .then(|| format!("warning: at {to}, these start over without their completions: {names}"))
}

/// The warning for Jobs that run only once, and so not on the empty volumes at `to`.
fn left_out(app: &Value, to: &str) -> Option<String> {
    let status = &app["status"];
    let is_there = app.app_view().active().any(|copy| copy.site() == to);
    let ended = ["completedJobs", "failedJobs"].map(|key| list(status, key));
    let jobs = app.manifests().iter();
    let jobs = jobs.filter(|one| is_not_repeated(one) && !is_there);
    let jobs = jobs.filter(|one| ended.iter().any(|all| all.contains(&digest(one).into())));
    let names = Vec::from_iter(jobs.map(krake_workload::title));
    (!names.is_empty()).then(|| format!("warning: {}", krake_model::loss::left_out(&names)))
}

/// Says what a move to `to` may cost.
fn warn(session: &Session, app: &Value, to: &str, volumes: Option<PinVolumes>) {
    let jobs = interrupted(app, to).filter(|_| volumes != Some(PinVolumes::Copy));
    let ended = left_out(app, to).filter(|_| volumes == Some(PinVolumes::Empty));
    let warnings = [volumes.and_then(|_| twice(app, to)), jobs, ended];
    for warning in warnings.into_iter().flatten() {
        session.ui.note(&warning);
    }
}

/// Runs the command.
///
/// # Errors
/// When data is at stake without a flag, or the application is not there in time.
pub async fn run(session: &Session, arguments: &MoveArgs) -> Outcome {
    let target = Target::application(session, &arguments.app);
    let mut capture = None;
    let to = if arguments.cancel {
        Some(data::origin(
            &target,
            &session.client.get(&target.path()).await?,
        )?)
    } else if arguments.use_standby {
        let (site, at) = data::confirm_standby(session, &target, arguments.to.as_deref()).await?;
        capture = Some(at);
        Some(site)
    } else {
        arguments.to.clone()
    };
    let volumes = [
        (arguments.copy_data, PinVolumes::Copy),
        (arguments.use_standby, PinVolumes::Standby),
        (arguments.abandon_data, PinVolumes::Empty),
        (arguments.use_kept_volumes, PinVolumes::Kept),
    ];
    let volumes = volumes
        .into_iter()
        .find_map(|(is_given, volumes)| is_given.then_some(volumes));
    let requested_at = jiff::Timestamp::now().to_string();
    let capture = capture.map(|at| format!("{at} {requested_at}"));
    let mut pin = json!(to.clone().map(|site| Pin {
        site,
        volumes,
        requested_at
    }));
    if pin.is_object() {
        // A merge patch would keep the word of an earlier request.
        pin["volumes"] = json!(volumes);
    }
    let mut patch = json!({"spec": {"placement": {"pin": pin}}});
    if let Some(capture) = capture {
        patch["metadata"] = json!({"annotations": {CONFIRMED_CAPTURE: capture}});
    }
    let app = session.client.merge(&target.path(), &patch).await?;
    let key = target.key();
    let (title, name, path) = (target.title(), key.short_name(), target.path());
    let Some(site) = &to else {
        return session.ui.out(&format!("{title} is placed automatically"));
    };
    let unpin = key.command(Action::Unpin);
    let pinned = format!("{title} is pinned to {site}, until {unpin}");
    session.ui.out(&pinned)?;
    warn(session, &app, site, volumes);
    let why = session.client.why(&key).await?;
    // A move that has begun has used up the user's word, so a new decision would refuse it.
    let has_begun = why.decision.as_ref().is_some_and(|decision| {
        let is_there = decision.chosen.as_ref().is_some_and(|at| at.site == *site);
        is_there && app["metadata"]["generation"] == decision.generation
    });
    // A decision says nothing about staying, about a standby, or about a copy that is under way.
    let is_settled = arguments.cancel
        || arguments.use_standby
        || (arguments.copy_data
            && session.client.get(&target.path()).await?["status"]["transfer"]["to"] == *site);
    let obstacles = why
        .now
        .as_ref()
        .filter(|_| !has_begun && !is_settled)
        .map(|now| obstacles(now, site))
        .unwrap_or_default();
    if !obstacles.is_empty() {
        let text = format!("{site} cannot take {name} now: {}", obstacles.join("; "));
        let help = "it moves as soon as that changes";
        if arguments.wait {
            return Err(Report::new(Exit::Unplaceable, "no-suitable-site", text)
                .help(help)
                .into());
        }
        session.ui.note(&format!("warning: {text}; {help}"));
    }
    if arguments.wait {
        wait::before(
            session,
            vec![target],
            &Goal::At(site.clone()),
            &Deadline::new(arguments.timeout, TIMEOUT),
        )
        .await?;
        // `isExcused` flickers in a crash loop, so the warning names all that is not ready.
        let app = session.client.get(&path).await.unwrap_or_default();
        let names = unready_names(&app, |one| one["state"] != "Running");
        if !names.is_empty() && (volumes.is_some() || arguments.cancel) {
            session.ui.note(&format!(
                "warning: {name} is at {site}. Not ready, as before the move: {names}"
            ));
        }
    } else if arguments.copy_data {
        let [describe, cancel] = [Action::Describe, Action::Cancel].map(|it| key.command(it));
        let hint = format!("{describe} shows the progress, and {cancel} cancels the move");
        session.ui.note(&hint);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_names_the_jobs_that_it_interrupts() {
        let app = json!({"status": {"copies": [{"site": "oslo", "role": "active"}], "unready": [
            {"name": "Job/sweep", "state": "Running"}, {"name": "Job/old", "state": "Failed"}]}});
        assert!(interrupted(&app, "rome").unwrap().ends_with(": Job/sweep"));
        assert_eq!(interrupted(&app, "oslo"), None);
    }
}
