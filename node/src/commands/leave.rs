//! `krake-node leave`: takes this site out of the federation.

mod stakes;

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use krake_config::Config;
use krake_model::keys::FORCED;
use krake_model::{Timestamp, Viewed as _};
use krake_node_catalog::kinds::{GROUP, VERSION};
use krake_node_federation::datadir::{DataDir, DataDirError};
use serde_json::{Value, json};

use self::stakes::{effect, held_by};
use super::ANSWER_TIME;

/// How often the state of the site is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long the node may not answer. It may restart, or stop because it has left.
const STALL: Duration = Duration::from_secs(60);
/// How long the site waits for the same before the applications that keep it are explained. Their
/// progress is then read at this interval.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
/// The pause after an explanation is at least this many times as long as reading it took.
const DUTY: u32 = 5;

/// Asks the operator to confirm what cannot be undone. Fails without a confirmation.
pub type Ask = fn(&str) -> anyhow::Result<()>;

/// The result of [`leave`].
#[derive(Debug, PartialEq, Eq)]
pub enum Left {
    /// The site left at this time, and its node has stopped.
    Gone(Timestamp),
    /// The site is leaving, and needs no further command.
    Begun,
}

/// Makes this site leave, and waits until its node has stopped.
///
/// First the site's applications move to other sites, then its votes. With `force`, the site does
/// not wait for its applications: those that are still here keep running, outside the federation.
///
/// `ask` is called first with all data that is here, and with what happens to it.
/// Without `ask`, `say` gets that. Neither happens when the site is leaving in the same way
/// already. `say` also gets what the site waits for, whenever that changes. If the waiting is
/// cancelled, the site still leaves.
///
/// # Errors
/// When the node does not run or does not answer for a minute, when the site may not leave, when
/// `ask` fails, or when the leaving is cancelled.
pub async fn leave(
    config: &Config,
    force: bool,
    wait: bool,
    ask: Option<Ask>,
    mut say: impl FnMut(&str),
) -> anyhow::Result<Left> {
    if let Some(left_at) = DataDir::left_at(&config.node.data_dir)? {
        return Ok(Left::Gone(left_at));
    }
    let (http, site) = (connect(config).await?, &*config.site.name);
    let url = format!("http://node/apis/{GROUP}/{VERSION}/sites/{site}");
    let object = body_of(http.get(&url).send().await?).await?;
    let is_leaving = object.view().is_deleted();
    let is_forced = object.view().is_marked(FORCED);
    // A repeated command only shows what the site waits for.
    let decides = !is_leaving || (force && !is_forced);
    if decides {
        match (effect(&http, site, is_leaving, force).await, ask) {
            (Ok(None), _) => {}
            (Ok(Some(effect)), Some(ask)) if effect.has_data => ask(&effect.text)?,
            (Ok(Some(effect)), _) => say(&effect.text),
            (Err(error), Some(_)) => return Err(error.context(
                "cannot find out which applications have data here; `--yes` leaves without asking",
            )),
            (Err(error), None) => say(&format!(
                "cannot find out which applications have data here: {error}"
            )),
        }
    }
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    if force {
        options["gracePeriodSeconds"] = json!(0);
    }
    body_of(http.delete(&url).json(&options).send().await?).await?;
    if !wait {
        return Ok(Left::Begun);
    }
    follow(config, &http, &url, say).await
}

/// Says what [`leave`] would do to the data here, and changes nothing.
///
/// # Errors
/// When the node does not run or does not answer.
pub async fn preview(config: &Config, force: bool) -> anyhow::Result<String> {
    let (http, site) = (connect(config).await?, &config.site.name);
    let effect = effect(&http, site, false, force).await?;
    Ok(effect.map_or_else(
        || format!("{site} has no data of applications"),
        |one| one.text,
    ))
}

/// A client for the running node of this configuration.
async fn connect(config: &Config) -> anyhow::Result<reqwest::Client> {
    let socket = config.socket_path();
    let http = super::socket_client(config).timeout(ANSWER_TIME).build()?;
    let status = http.get("http://node/v1/status").send().await.with_context(|| {
        format!(
            "the node does not answer at {}. It has to run, because its applications and its votes move to other sites first. If it is lost permanently, remove the site at another one: krakectl delete site {} --force",
            socket.display(),
            config.site.name
        )
    })?;
    let status: Value = status
        .json()
        .await
        .context("the node does not say who it is")?;
    let site = status["servedBy"]
        .as_str()
        .context("the node does not say who it is")?;
    if site != config.site.name {
        bail!(
            "the node at {} is that of site {site}, and this configuration is for site {}: nothing was done. Give each node a socket of its own (api.socket)",
            socket.display(),
            config.site.name
        );
    }
    Ok(http)
}

/// Says what the Site at `url` waits for, until it has left.
async fn follow(
    config: &Config,
    http: &reqwest::Client,
    url: &str,
    mut say: impl FnMut(&str),
) -> anyhow::Result<Left> {
    let site = &config.site.name;
    let (mut told, mut explained) = (String::new(), Vec::new());
    let mut explain_at = Instant::now() + EXPLAIN_AFTER;
    let mut answered_at = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Some(left_at) = DataDir::left_at(&config.node.data_dir)? {
            stopped(config).await?;
            return Ok(Left::Gone(left_at));
        }
        let object: Option<Value> = match http.get(url).send().await {
            Ok(answer) if answer.status().is_success() => answer.json().await.ok(),
            // The site may have just left, or the node has no majority to read from.
            _ => None,
        };
        let Some(object) = object else {
            if answered_at.elapsed() > STALL {
                bail!(
                    "the node has not answered for {} s. The site is still leaving, or has left and the node does not know it: `krakectl get sites` at another site shows which. If the node has stopped, start it",
                    STALL.as_secs()
                );
            }
            continue;
        };
        answered_at = Instant::now();
        if !object.view().is_deleted() {
            bail!(
                "the leaving was cancelled, and this site stays: an operator ran krakectl site uncordon {site}, or all other sites were leaving, too"
            );
        }
        let waits = object["status"]["leaving"].as_str();
        if let Some(waits) = waits.filter(|waits| *waits != told) {
            waits.clone_into(&mut told);
            say(waits);
            explain_at = Instant::now() + EXPLAIN_AFTER;
        }
        if explain_at <= Instant::now() {
            let begun = Instant::now();
            if let Ok(lines) = held_by(http, site).await {
                lines
                    .iter()
                    .filter(|line| !explained.contains(*line))
                    .for_each(|line| say(line));
                explained = lines;
            }
            explain_at = Instant::now() + EXPLAIN_AFTER.max(begun.elapsed() * DUTY);
        }
    }
}

/// The body of an answer, or the error that it reports.
async fn body_of(answer: reqwest::Response) -> anyhow::Result<Value> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer.json().await?);
    }
    let body: Value = answer.json().await.unwrap_or_default();
    let message = super::reason(&body);
    bail!("{message} [{}]", status.as_u16())
}

/// Waits until the node has stopped and released its data directory.
async fn stopped(config: &Config) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        match DataDir::open_existing(&config.node.data_dir) {
            Err(DataDirError::Locked { .. }) if begun.elapsed() < STALL => {
                tokio::time::sleep(INTERVAL / 4).await;
            }
            // Root gets this error only when no node has locked the directory.
            Err(DataDirError::OtherUser { .. }) => return Ok(()),
            opened => return Ok(opened.map(drop)?),
        }
    }
}
