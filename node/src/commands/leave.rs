//! `krake-node leave`: takes this site out of the federation.

mod stakes;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use krake_access::roles::FIELDS_OF_SITE;
use krake_answers::transfers::{failure, line, too_slow, transfer_of};
use krake_config::Config;
use krake_kube_api::error::escaped;
use krake_model::{AppKey, Timestamp};
use krake_node_catalog::kinds::{FORCED, GROUP, VERSION};
use krake_node_federation::datadir::{DataDir, DataDirError};
use krake_workload::data::{Fate, fate_at};
use serde_json::{Value, json};

use self::stakes::Stake;
use super::ANSWER_TIME;
use crate::api::transfers::{HANDOVER, Handovers};

/// How often the state of the site is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long the node may not answer. It may restart, or stop because it has left.
const STALL: Duration = Duration::from_secs(60);
/// How long the site waits for the same before the applications that keep it are explained. Their
/// progress is then read at this interval.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
/// The pause after an explanation is at least this many times as long as reading it took.
const DUTY: u32 = 5;
/// Applications in one page of a list. Each may have 512 KiB.
const PAGE: usize = 200;
/// Applications that the question to the operator names.
const NAMED_MAX: usize = 20;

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
/// `ask` is called first with the applications that have data here, and with what happens to it.
/// Without `ask`, `say` gets them. Neither happens when the site is leaving in the same way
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
    let url = format!("http://node/apis/{GROUP}/{VERSION}/sites/{site}");
    let object = body_of(http.get(&url).send().await?).await?;
    let is_leaving = object.pointer("/metadata/deletionTimestamp").is_some();
    let is_forced = object["metadata"]["annotations"][FORCED] == "true";
    // A repeated command only shows what the site waits for.
    let decides = !is_leaving || (force && !is_forced);
    if decides {
        match (effect(&http, site, is_leaving, force).await, ask) {
            (Ok(None), _) => {}
            (Ok(Some(effect)), Some(ask)) => ask(&effect)?,
            (Ok(Some(effect)), None) => say(&effect),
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
        if object.pointer("/metadata/deletionTimestamp").is_none() {
            bail!(
                "the leaving was cancelled, and this site stays: an operator ran krakectl site uncordon {site}, or all other sites were leaving, too"
            );
        }
        let waits = object.pointer("/status/leaving").and_then(Value::as_str);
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

fn key_of(app: &Value) -> AppKey {
    let text = |name: &str| app["metadata"][name].as_str().unwrap_or_default();
    AppKey::new(text("namespace"), text("name"))
}

/// A line about an application. Its user controls parts of the text.
fn indented(app: &impl std::fmt::Display, text: &str) -> String {
    format!("  {app}: {}", escaped(text))
}

/// Where the volumes of this site would go. `None` if it neither copies them nor waits for them.
async fn handovers(http: &reqwest::Client) -> anyhow::Result<Option<Handovers>> {
    let answer = http.get(format!("http://node{HANDOVER}")).send().await?;
    // The node that runs may be older than this program.
    if answer.status() == reqwest::StatusCode::NOT_FOUND {
        return Ok(None);
    }
    Ok(serde_json::from_value(body_of(answer).await?)?)
}

/// Why the site waits for an application.
enum Hold {
    /// Its volumes are being copied, with this progress.
    Copying(String),
    /// Its volumes do not move, for this reason.
    Data(String),
    /// Its owner's decision has the reason.
    Placement,
}

fn hold_of(app: &Value, site: &str, handovers: Option<&Handovers>) -> Option<Hold> {
    if let Some(transfer) = transfer_of(app).filter(|one| one.from == site) {
        let slow = too_slow(app).map(|why| Hold::Data(why.to_owned()));
        return slow.or_else(|| Some(Hold::Copying(line(&transfer))));
    }
    if app["status"]["standby"]["site"] == site {
        return Some(Hold::Copying(
            "its standby is replaced, if another site fits".to_owned(),
        ));
    }
    let mut copies = app["status"]["copies"].as_array()?.iter();
    copies.find(|copy| copy["site"] == site && copy["role"] == "active")?;
    if handovers.is_none() && fate_at(app, site) == Some(Fate::Waits) {
        return None;
    }
    let why = failure(app).map(str::to_owned);
    let why = why.or_else(|| Stake::of(app, site, handovers)?.obstacle());
    Some(why.map_or(Hold::Placement, Hold::Data))
}

/// Why applications are still at `site`, and what the operator can do. Empty if none is.
async fn held_by(http: &reqwest::Client, site: &str) -> anyhow::Result<Vec<String>> {
    let handovers = handovers(http).await?;
    let held = apps(http, site, |app| {
        Some((key_of(app), hold_of(app, site, handovers.as_ref())?))
    })
    .await?;
    let mut lines = Vec::new();
    for (key, hold) in held.iter().take(NAMED_MAX) {
        if let Hold::Copying(text) | Hold::Data(text) = hold {
            lines.push(indented(key, text));
            continue;
        }
        let url = format!("http://node/v1/why/{}/{}", key.namespace, key.name);
        let answer = http.get(url).send().await?;
        if answer.status() == reqwest::StatusCode::FORBIDDEN {
            lines.push(indented(
                key,
                "its users see the reason with `krakectl why`",
            ));
            continue;
        }
        let why = body_of(answer).await?;
        let reason = why.pointer("/decision/reason").and_then(Value::as_str);
        lines.push(indented(key, reason.unwrap_or("no decision yet")));
    }
    if held.len() > NAMED_MAX {
        lines.push(format!("  and {} more", held.len() - NAMED_MAX));
    }
    if held
        .iter()
        .any(|(_, hold)| !matches!(hold, Hold::Copying(_)))
    {
        lines.push(format!(
            "the site waits until these can run elsewhere. Free capacity at another site, move, change or delete them, or let them keep running here outside the federation (krake-node leave --force). krakectl site uncordon {site} cancels the leaving"
        ));
    }
    Ok(lines)
}

/// What `pick` returns for the applications. A limited operator gets only those at `site`.
async fn apps<T>(
    http: &reqwest::Client,
    site: &str,
    pick: impl Fn(&Value) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let (mut found, mut pages) = (BTreeMap::new(), vec![(String::new(), String::new())]);
    while let Some((selector, next)) = pages.pop() {
        let page = format!("applications?limit={PAGE}{selector}&continue={next}");
        let url = format!("http://node/apis/{GROUP}/{VERSION}/{page}");
        let answer = http.get(url).send().await?;
        if answer.status() == reqwest::StatusCode::FORBIDDEN && selector.is_empty() {
            let first = |field| (format!("&fieldSelector={field}%3D{site}"), String::new());
            pages.extend(FIELDS_OF_SITE.map(first));
            continue;
        }
        let list = body_of(answer).await?;
        let apps = list["items"].as_array().into_iter().flatten();
        found.extend(apps.filter_map(|app| Some((key_of(app), pick(app)?))));
        let next = list["metadata"]["continue"].as_str();
        pages.extend(
            next.filter(|next| !next.is_empty())
                .map(|next| (selector, next.to_owned())),
        );
    }
    Ok(found.into_values().collect())
}

/// What the operator has to confirm. `None` if no application has data at `site`.
async fn effect(
    http: &reqwest::Client,
    site: &str,
    is_leaving: bool,
    force: bool,
) -> anyhow::Result<Option<String>> {
    let handovers = if force { None } else { handovers(http).await? };
    let stakes = apps(http, site, |app| Stake::of(app, site, handovers.as_ref())).await?;
    let what = if is_leaving {
        format!("{site} is leaving already, and will no longer wait for its applications")
    } else {
        format!("this removes {site} from the federation permanently")
    };
    Ok((!stakes.is_empty()).then(|| format!("{what}.\n{}", stakes::text(&stakes))))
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
