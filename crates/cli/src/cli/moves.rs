//! `move`: pins an application to a site, or lets the federation choose again.

mod data;

use std::time::Duration;

use clap::Args;
use http::Method;
use krake_answers::effects::{obstacle, of_move, unready_names};
use krake_model::Timestamp;
use krake_model::application::{Pin, PinVolumes};
use krake_model::command::Action;
use krake_model::keys::CONFIRMED_CAPTURE;
use serde_json::{Value, json};

use super::args::duration;
use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use super::stakes::tell_plan;
use super::wait::{self, Deadline, Goal, Target};
use crate::client::{FIELD_MANAGER, MERGE_PATCH, Request};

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
    /// Say what would happen, and change nothing
    #[arg(long, conflicts_with_all = ["wait", "use_standby"])]
    dry_run: bool,
}

/// Says what a patch would do, by the node's plan.
async fn rehearse(session: &Session, target: &Target, patch: &Value) -> Outcome {
    let path = format!("{}?fieldManager={FIELD_MANAGER}&dryRun=All", target.path());
    let request = Request::write(Method::PATCH, path, MERGE_PATCH, patch.to_string());
    let app: Value = session.client.send(&request.repeatable()).await?.json()?;
    tell_plan(session, &session.client.whole_plan(&[app]).await?, &[]);
    let title = target.title();
    session.ui.out(&format!("{title} is unchanged (dry run)"))
}

/// The merge patch that pins an application to a site, or removes its pin.
fn pinning(to: Option<String>, volumes: Option<PinVolumes>, capture: Option<Timestamp>) -> Value {
    let requested_at = jiff::Timestamp::now().to_string();
    let capture = capture.map(|at| format!("{at} {requested_at}"));
    let mut pin = json!(to.map(|site| Pin {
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
    patch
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
    let patch = pinning(to.clone(), volumes, capture);
    if arguments.dry_run {
        return rehearse(session, &target, &patch).await;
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
    for warning in of_move(&app, site, volumes) {
        session.ui.note(&format!("warning: {warning}"));
    }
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
    let now = why.now.filter(|_| !has_begun && !is_settled);
    if let Some(text) = now.and_then(|now| obstacle(&now, site, &name)) {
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
        let names = unready_names(&app["status"], |object| object["state"] != "Running");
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
