//! `doctor`: problems of the federation, and how to fix them.

use std::fmt::Write as _;

use futures::future::join_all;
use krake_access::roles::SITE_OPERATOR;
use krake_answers::doctor::{
    APPLICATIONS_MAX, Finding, Resident, diagnose, of_backends, of_drained, of_overload, of_peers,
    of_refusal, worst,
};
use krake_answers::failures::{last_failure, pods_query};
use krake_answers::health::{self, View};
use krake_answers::recovery::CHECKS;
use krake_answers::transfers::facts;
use krake_model::Viewed as _;
use serde::Deserialize;
use serde_json::{Value, json};

use super::applications::{around, local};
use super::args::TableOutput;
use super::decision::{now, short_duration};
use super::exit::Exit;
use super::login::Identity;
use super::report::{Failure, Outcome};
use super::session::Session;
use crate::client::{ClientError, FederationStatus, Request, Resource};

/// The sites. Everything is read as the answering node knows it, because a federation that needs
/// `doctor` may have no majority for a consistent read.
const SITES: &str = "/apis/krake.dev/v1/sites";
/// Runs the command.
///
/// # Errors
/// When there is a problem, or no node answers.
pub async fn run(session: &Session, arguments: &TableOutput) -> Outcome {
    let status = session.client.status().await?;
    let mut findings = examine(session, &status).await?;
    let Checks {
        findings: checked,
        mut warnings,
        mut notes,
    } = checks(session).await?;
    let of_secrets = check_secrets(session).await?;
    findings.extend(checked.into_iter().chain(of_secrets.findings));
    notes.extend(of_secrets.notes);
    let sites = local(session, SITES).await?;
    let apps = applications(session, &sites).await?;
    findings.extend(sites.iter().filter_map(|site| of_drained(site, &apps)));
    let view = View::of(&status, now());
    let of_apps = Vec::from_iter(apps.iter().flat_map(|app| health::of(app, &view).findings));
    let urgent = worst(of_apps.iter()).into_iter();
    findings.extend(join_all(urgent.map(|finding| with_pod_failure(session, finding))).await);
    if of_apps.len() > APPLICATIONS_MAX {
        notes.push(format!("applications have {} problems, and only the worst are named: `krakectl get apps -A` shows the health of each", of_apps.len()));
    }

    notes.extend(apps.iter().flat_map(on_transfers).take(APPLICATIONS_MAX));
    let residents = Vec::from_iter(
        apps.iter()
            .map(|app| (app.app_view().key(), Resident::of(app))),
    );
    let residents = Vec::from_iter(residents.iter().map(|(key, one)| (key, one)));
    let findings = diagnose(&status, findings, &residents);
    let is_news = |one: &Finding| {
        !findings
            .iter()
            .any(|found| found.problem.contains(&one.problem))
    };
    warnings.extend(of_overload(&status).filter(is_news));
    let output = &arguments.output;
    session.ui.out(&if output.is_table() {
        text(&status, &notes, &findings, &warnings)
    } else {
        output.print(
            &json!({"servedBy": status.served_by, "findings": findings, "warnings": warnings}),
        )
    })?;
    if findings.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Failed))
    }
}

/// Adds to the finding about a failed Job how its pod has ended, if the user may list pods.
async fn with_pod_failure(session: &Session, mut finding: Finding) -> Finding {
    if let Some(job) = &finding.failed_job {
        let pods = Resource::named("Pod", "pods", true).collection(Some(&job.namespace));
        let path = format!("{pods}?{}", pods_query(&job.job().unwrap_or_default()));
        let listed = session.client.list(&path, false).await.ok();
        let failure = listed.and_then(|listed| last_failure(&listed.items));
        finding.impact.splice(..0, failure);
    }
    finding
}

/// What the answering node finds out itself: clocks, addresses and its certificate.
async fn checks(session: &Session) -> Outcome<Checks> {
    match session.client.send(&Request::get("/v1/checks")).await {
        Ok(answer) => Ok(answer.json()?),
        Err(error) if error.is_forbidden() => Ok(Checks {
            notes: vec![format!(
                "not checked: the node's connections, clock and certificate, which need the role {SITE_OPERATOR}"
            )],
            ..Checks::default()
        }),
        Err(ClientError::Refused(_)) => Ok(Checks::default()),
        Err(error) => Err(error.into()),
    }
}

/// What the node says about the Secrets in the user's namespaces.
async fn check_secrets(session: &Session) -> Outcome<Checks> {
    let request = Request::get(format!("{CHECKS}?consistency=local")).quiet();
    match session.client.send(&request).await {
        Ok(answer) => Ok(answer.json()?),
        Err(ClientError::Refused(_)) => Ok(Checks::default()),
        Err(error) => Err(error.into()),
    }
}

/// The applications. A user who may not list all gets those at its sites and in its namespaces.
pub async fn applications(session: &Session, sites: &[Value]) -> Outcome<Vec<Value>> {
    let drained = sites.iter().filter(|site| site["spec"]["draining"] == true);
    let names = drained.filter_map(|site| site.view().try_name());
    let apps = match around(session, &names.collect::<Vec<_>>()).await {
        Err(error) if error.is_forbidden() => {
            let (identity, mut apps) = (Identity::of(&session.client).await?, Vec::new());
            for namespace in identity
                .namespaces()
                .into_iter()
                .chain([&*session.namespace])
            {
                let own = Resource::applications().collection(Some(namespace));
                let own = crate::client::with_query(&own, krake_model::plain::WITH_JOBS);
                apps.extend(unless_refused(local(session, &own).await)?);
            }
            apps.extend(unless_refused(around(session, &identity.sites()).await)?);
            apps.sort_by_cached_key(|app| app.app_view().key());
            apps.dedup_by_key(|app| app.app_view().key());
            Ok(apps)
        }
        all => all,
    };
    unless_refused(apps)
}

/// Notes about an application's standby and its move with data, also if they are well.
fn on_transfers(app: &Value) -> impl Iterator<Item = String> {
    let facts = facts(app, now()).into_iter();
    facts.map(|(heading, fact)| format!("{heading} of {}: {fact}", app.app_view().key()))
}

fn unless_refused(objects: Result<Vec<Value>, ClientError>) -> Outcome<Vec<Value>> {
    match objects {
        Err(ClientError::Refused(_)) => Ok(Vec::new()),
        objects => Ok(objects?),
    }
}

#[derive(Default, Deserialize)]
struct Checks {
    findings: Vec<Finding>,
    /// They do not change the exit code.
    #[serde(default)]
    warnings: Vec<Finding>,
    /// Facts that need no action.
    #[serde(default)]
    notes: Vec<String>,
}

/// Finds the problems of members and backends. `status` is the node's answer to `/v1/status`.
///
/// # Errors
/// When no node answers.
pub async fn examine(session: &Session, status: &FederationStatus) -> Outcome<Vec<Finding>> {
    let mut findings = Vec::new();
    let peers = Request::get("/v1/consensus/peers");
    match session.client.send(&peers).await {
        Ok(answer) => findings.extend(of_peers(&answer.json()?)),
        // The user lacks a role, which is no fault. `status` has silent sites and a lost quorum.
        Err(error) if error.is_forbidden() => {}
        // The node's catalog is unavailable; the refusal gives the reason.
        Err(ClientError::Refused(refusal)) => {
            findings.push(of_refusal(&status.served_by, refusal.message));
        }
        Err(error) => return Err(error.into()),
    }
    findings.extend(local(session, SITES).await?.iter().filter_map(of_backends));
    Ok(findings)
}

fn text(
    status: &FederationStatus,
    notes: &[String],
    findings: &[Finding],
    warnings: &[Finding],
) -> String {
    let mut text = format!("as {} sees it\n\n", status.served_by);
    if !notes.is_empty() {
        let _ = writeln!(text, "{}\n", notes.join("\n"));
    }
    for finding in findings {
        let _ = write!(text, "! {}\n  {}", finding.problem, finding.severity.name());
        if let Some(since) = finding.since {
            let lasted = short_duration(status.now.unwrap_or_else(now).millis_since(since));
            let _ = write!(text, ", since {} ({lasted} ago)", since.to_seconds_string());
        }
        text.push('\n');
        for impact in &finding.impact {
            let _ = writeln!(text, "  {impact}");
        }
        if !finding
            .applications
            .iter()
            .all(|app| finding.problem.contains(app))
        {
            let _ = writeln!(text, "  affects: {}", finding.applications.join(", "));
        }
        let _ = writeln!(text, "  help: {}", finding.help);
    }
    for Finding { problem, help, .. } in warnings {
        let _ = writeln!(text, "warning: {problem}\n  help: {help}");
    }
    if findings.is_empty() && warnings.is_empty() {
        text.push_str("nothing is wrong\n");
    }
    text
}
