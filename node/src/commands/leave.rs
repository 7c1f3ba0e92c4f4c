//! `krake-node leave`: takes this site out of the federation.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use itertools::Itertools as _;
use krake_config::Config;
use krake_model::{AppKey, Timestamp};
use krake_workload::data::{Fate, fate_at};
use serde_json::{Value, json};

use super::ANSWER_TIME;
use crate::datadir::{DataDir, DataDirError};
use crate::kinds::{FORCED, GROUP, VERSION};

/// How often the state of the site is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long the node may not answer. It may restart, or stop because it has left.
const STALL: Duration = Duration::from_secs(60);
/// How long the site waits for the same before the applications that keep it are explained.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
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
/// `ask` is called first with the applications that have data here, because that does not move.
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
        match (effect(&http, site, is_leaving).await, ask) {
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
    let mut told = String::new();
    let mut explain_at = Some(Instant::now() + EXPLAIN_AFTER);
    let mut answered_at = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Some(left_at) = DataDir::left_at(&config.node.data_dir)? {
            stopped(config).await?;
            return Ok(Left::Gone(left_at));
        }
        let object: Option<Value> = match http.get(&url).send().await {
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
            explain_at = Some(Instant::now() + EXPLAIN_AFTER);
        }
        if explain_at.is_some_and(|at| at <= Instant::now()) {
            explain_at = None;
            for line in held_by(&http, site).await.unwrap_or_default() {
                say(&line);
            }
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

/// The application's name, if `site` waits until it runs elsewhere.
fn running_at(app: &Value, site: &str) -> Option<AppKey> {
    let mut copies = app["status"]["copies"].as_array()?.iter();
    copies.find(|copy| copy["site"] == site && copy["role"] == "active")?;
    (fate_at(app, site) != Some(Fate::Waits)).then(|| key_of(app))
}

/// Why applications are still at `site`, and what the operator can do. Empty if none is.
async fn held_by(http: &reqwest::Client, site: &str) -> anyhow::Result<Vec<String>> {
    let held = apps(http, |app| running_at(app, site)).await?;
    let mut lines = Vec::new();
    for key in held.iter().take(NAMED_MAX) {
        let url = format!("http://node/v1/why/{}/{}", key.namespace, key.name);
        let why = body_of(http.get(url).send().await?).await?;
        let reason = why.pointer("/decision/reason").and_then(Value::as_str);
        lines.push(format!("  {key}: {}", reason.unwrap_or("no decision yet")));
    }
    if held.len() > NAMED_MAX {
        lines.push(format!("  and {} more", held.len() - NAMED_MAX));
    }
    if !lines.is_empty() {
        lines.push(format!(
            "the site waits until these can run elsewhere. Make room at another site, change or delete them, or let them keep running here outside the federation (krake-node leave --force). krakectl site uncordon {site} cancels the leaving"
        ));
    }
    Ok(lines)
}

/// What `pick` returns for the applications.
async fn apps<T>(
    http: &reqwest::Client,
    pick: impl Fn(&Value) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let (mut found, mut next) = (Vec::new(), String::new());
    loop {
        let page = format!("applications?limit={PAGE}&continue={next}");
        let url = format!("http://node/apis/{GROUP}/{VERSION}/{page}");
        let list = body_of(http.get(url).send().await?).await?;
        let apps = list["items"].as_array().into_iter().flatten();
        found.extend(apps.filter_map(&pick));
        match list["metadata"]["continue"].as_str() {
            None | Some("") => return Ok(found),
            Some(token) => token.clone_into(&mut next),
        }
    }
}

/// What the operator has to confirm. `None` if no application has data at `site`.
async fn effect(
    http: &reqwest::Client,
    site: &str,
    is_leaving: bool,
) -> anyhow::Result<Option<String>> {
    let apps = apps(http, |app| Some((key_of(app), fate_at(app, site)?))).await?;
    let what = if is_leaving {
        format!("{site} is leaving already, and will no longer wait for its applications")
    } else {
        format!("this removes {site} from the federation permanently")
    };
    let told = |fate: Fate, text: &str| {
        let meant = apps.iter().filter(|(_, own)| *own == fate);
        let named = meant.clone().take(NAMED_MAX).map(|(key, _)| key).join(", ");
        let more = match meant.count().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(", and {more} more"),
        };
        (!named.is_empty()).then(|| format!("{text} ({named}{more})"))
    };
    let fates = [
        told(
            Fate::Waits,
            "Applications with data stay behind in this cluster, and wait until the site joins again or their users abandon the data",
        ),
        told(
            Fate::StartsEmpty,
            "Applications whose spec allows it restart elsewhere with empty volumes",
        ),
    ];
    Ok((!apps.is_empty()).then(|| [Some(what)].into_iter().chain(fates).flatten().join(". ")))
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
