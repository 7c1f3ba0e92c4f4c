//! Finds the sites for `move --cancel` and `move --use-standby`.

use krake_answers::transfers::{span, standby_of, standby_trouble, transfer_of};
use krake_model::command::Action;
use krake_model::loss::{holds, looks_lost};
use krake_model::transfer::Stage;
use krake_model::{Timestamp, Viewed as _};
use serde_json::Value;

use crate::cli::decision::now;
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::wait::Target;

/// How long a node may count as isolated after the removal of a lost site.
const REMOVAL_TIME: std::time::Duration = std::time::Duration::from_secs(15);

fn active_site(app: &Value) -> Option<&str> {
    Some(app.app_view().active().next()?.site())
}

/// The site that an application is to leave with its data. Removing the pin would not do: an
/// automatic move would go on, and an earlier pin would be lost.
pub(super) fn origin(target: &Target, app: &Value) -> Outcome<String> {
    let name = target.key().short_name();
    let pin = &app["spec"]["placement"]["pin"];
    let is_asked = pin["volumes"] == "copy" || pin["volumes"] == "standby";
    let waiting = active_site(app).filter(|site| is_asked && pin["site"] != *site);
    let (text, back) = match (transfer_of(app), waiting) {
        (Some(one), _) if one.stage == Stage::Committed => (
            format!("the data of {name} is at {} already", one.to),
            one.from,
        ),
        (Some(one), _)
            if matches!(one.stage, Stage::Fencing | Stage::Promoting)
                && pin["volumes"] != "standby" =>
        {
            let text = format!("{name} starts from its standby by itself, which no pin prevents");
            let unset = target.key().command(Action::Set("--unset failover-after"));
            let help = format!("{unset} makes it wait for its site");
            return Err(Report::new(Exit::Failed, "no-move", text).help(help).into());
        }
        (Some(one), _) => return Ok(one.from),
        (None, Some(site)) => return Ok(site.to_owned()),
        (None, None) => (
            format!("{name} has no move with data to cancel"),
            "SITE".to_owned(),
        ),
    };
    let copy_data = target.key().command(Action::CopyData(&back));
    let help = format!("{copy_data} moves it back");
    Err(Report::new(Exit::Failed, "no-move", text).help(help).into())
}

/// Says what a start from the standby loses, and asks a person. Returns the standby's site, and
/// the capture that the person has confirmed.
pub(super) async fn confirm_standby(
    session: &Session,
    target: &Target,
    to: Option<&str>,
) -> Outcome<(String, Timestamp)> {
    let (name, app) = (&target.name, session.client.get(&target.path()).await?);
    let Some((at, site, later)) =
        standby_of(&app).and_then(|one| Some((one.captured_at?, one.site, one.later)))
    else {
        let text = format!("{name} has no complete standby");
        let set = target.key().command(Action::Set("--standby 5m"));
        let create = format!("{set} creates one while the application runs: see docs/databases.md");
        let help = standby_trouble(&app).unwrap_or(&create);
        return Err(Report::new(Exit::Failed, "no-standby", text)
            .help(help)
            .into());
    };
    if let Some(to) = to.filter(|to| *to != site) {
        let text = format!("the standby of {name} is at {site}, not at {to}: leave out --to");
        return Err(Report::new(Exit::Usage, "usage", text).into());
    }
    let left = active_site(&app).unwrap_or("its site");
    // An isolated owner changes nothing about an application at a site that it does not hear.
    let begun = std::time::Instant::now();
    while let Ok(status) = session.client.status().await
        && status.isolated
        && !status.is_alive(left)
    {
        // A site that has just been removed still counts for some seconds.
        if begun.elapsed() < REMOVAL_TIME {
            tokio::time::sleep(REMOVAL_TIME / 30).await;
            continue;
        }
        let left = active_site(&app).unwrap_or("SITE");
        let text = format!(
            "{name} cannot start at {site}: the node of {} hears no majority of the sites, so it may itself be cut off",
            status.served_by
        );
        let help = format!(
            "ask another node. If {left} is lost for good, run `krakectl delete site {left} --force`, and try again"
        );
        return Err(Report::new(Exit::Failed, "no-move", text).help(help).into());
    }
    let until = match app.app_view().is_exclusive() {
        true => "its lease ends",
        false => "that site is reached again",
    };
    if !looks_lost(&app) && holds(&app).is_empty() {
        session.ui.note(&format!(
        "warning: if {left} is only cut off, {name} may still write there until {until}. If {left} is well, `--to {site} --copy-data` loses nothing"
    ));
    }
    if !later.is_empty() {
        session.ui.note(&format!(
            "warning: these came after the standby's capture, and Jobs that have ended do not run again: {}",
            Vec::from_iter(later.into_keys()).join(", ")
        ));
    }
    let effect = format!(
        "{name} starts at {site} with its data from {} ({} ago). Later writes stay in the volumes at {left}",
        at.to_seconds_string(),
        span(now().millis_since(at) / 1000)
    );
    match session.asks() {
        true => session.confirm(&effect).await?,
        false => session.ui.out(&effect)?,
    }
    Ok((site, at))
}
