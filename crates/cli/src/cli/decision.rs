//! `plan` and `why`: placement decisions as text.

mod brief;
mod job;
mod slots;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use krake_model::application::{CopyRole, CopyState, CopyStatus};
use krake_model::command::Action;
use krake_model::decision::{Candidate, DecisionRecord, Outcome as Decided, Part, Term, Verdict};
use krake_model::jobs::JobKind;
use krake_model::plain::{APP, app_of, app_of_job};
use krake_model::{AppKey, Timestamp};
use serde_json::json;

use super::apply;
use super::args::{PlanArgs, WhyArgs};
use super::exit::Exit;
use super::format::Format;
use super::output::{Table, cell, number_text, or_dash};
use super::releases::Release;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use crate::client::{
    Applied, ApplyOptions, ApplyOutcome, ClientError, Plan, Request, Resource, Why, encode,
    with_query,
};
use crate::manifest::{Document, check};

/// Whether a word of a command line names the kind Job.
pub(super) fn names_jobs(word: &str) -> bool {
    matches!(word, "job" | "jobs" | "job.batch")
}

/// The time of day, such as `09:41:02Z`, with the date if it is not today.
fn clock(time: Timestamp, now: Timestamp) -> String {
    let text = time.to_seconds_string();
    let (day, clock) = text.split_once('T').unwrap_or(("", &text));
    if now.to_seconds_string().starts_with(day) {
        clock.to_owned()
    } else {
        format!("{day} {clock}")
    }
}

pub(super) fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

/// A duration in one unit: `12s`, `3m`, `4h`, `2d`.
pub fn short_duration(millis: u64) -> String {
    let seconds = millis / 1000;
    match seconds {
        0..=119 => format!("{seconds}s"),
        120..=7199 => format!("{}m", seconds / 60),
        7200..=172_799 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Whether the site is home, which wishes it breaks, and why it was filtered.
fn note(candidate: &Candidate) -> String {
    let home = candidate.home.map(|home| match home {
        1 => "home".to_owned(),
        choice => format!("home, choice {choice}"),
    });
    let wishes = candidate
        .wishes
        .iter()
        .map(|wish| format!("unmet preference: {wish}"));
    let rejections = candidate.rejections.iter();
    let rejections =
        rejections.map(|rejection| format!("{}: {}", rejection.filter, rejection.message));
    let notes: Vec<String> = home.into_iter().chain(wishes).chain(rejections).collect();
    notes.join("; ")
}

/// The table of all candidates with the parts of their scores.
fn candidates(record: &DecisionRecord, past: bool) -> String {
    let mut next = true;
    let mut table = Table::indented("  ", &record.candidates)
        .column("SITE", |one| &one.target)
        .column("VERDICT", |one| match one.verdict {
            Verdict::Chosen if past => "chosen",
            Verdict::Chosen if record.outcome == Decided::Kept => "stay",
            Verdict::Chosen => "place",
            Verdict::Suitable if std::mem::take(&mut next) => "next",
            Verdict::Suitable => "suitable",
            Verdict::Filtered => "filtered",
        })
        .column("SCORE", |one| {
            or_dash(one.score.map(|score| format!("{score:.3}")))
        });
    for (metric, weight) in record.weights.iter().filter(|(_, weight)| **weight > 0.0) {
        table = table.column(&format!("{metric}×{}", number_text(*weight)), |one| {
            let term = one.terms.iter().find(|term| term.metric == *metric);
            or_dash(term.map(|term| {
                let value = term.expected.map(|one| one.mean).or(term.raw);
                let value = value.map_or_else(|| "?".to_owned(), number_text);
                format!("{:.2} ({value})", term.normalized)
            }))
        });
    }
    if record.candidates.iter().any(|one| one.room_price.is_some()) {
        table = table.column("CAPACITY", |one| {
            let price = one.room_price.map(|price| format!("-{price:.2}"));
            or_dash(price.map(|price| price.replace("-0.00", "0.00")))
        });
    }
    if record.candidates.iter().any(|one| one.demand.is_some()) {
        table = table.column("DEMAND", |one| {
            or_dash(one.demand.map(|bonus| format!("+{bonus:.2}")))
        });
    }
    table
        .column("STICKY", |one| {
            or_dash((one.stickiness > 1e-6).then(|| format!("+{:.2}", one.stickiness)))
        })
        .column("REPORT", |one| match one.report_age_ms {
            u64::MAX => "never".to_owned(),
            age => short_duration(age),
        })
        .column("NOTE", note)
        .to_string()
        + &others(record)
}

/// The line that counts the sites which a record does not list.
fn others(record: &DecisionRecord) -> String {
    let counts = record.others.iter().map(|(reason, count)| match &**reason {
        "suitable" => format!("{count} suitable"),
        filter => format!("{count} filtered ({filter})"),
    });
    match Vec::from_iter(counts).join(", ") {
        counts if counts.is_empty() => counts,
        counts => format!("  other sites: {counts}\n"),
    }
}

/// What a score counts in place of the present value.
fn expected(term: &Term) -> String {
    term.expected.map_or_else(String::new, |expected| {
        let (mean, origin) = (number_text(expected.mean), expected.origin.name());
        format!("; {mean} over {} hours ({origin})", expected.hours)
    })
}

/// Where the values of the first candidates come from, if not from their sites' configuration.
fn sources(record: &DecisionRecord) -> String {
    /// A reader compares the best site with the next one.
    const SHOWN: usize = 2;
    let part = |part: &Part| {
        let value = number_text(part.value);
        let origin = match (&part.source, part.measured_at) {
            _ if part.assumed => " (assumed)".to_owned(),
            (Some(source), Some(at)) => {
                let age = short_duration(record.decided_at.millis_since(at));
                format!(" ({source}, {age} ago)")
            }
            (Some(source), None) => format!(" ({source})"),
            _ => String::new(),
        };
        format!("{} {value}{origin}", part.metric)
    };
    let mut text = String::new();
    for candidate in record.candidates.iter().take(SHOWN) {
        let terms = candidate.terms.iter().filter(|term| !term.parts.is_empty());
        for term in terms.filter(|term| term.weight > 0.0) {
            let parts: Vec<String> = term.parts.iter().map(part).collect();
            let raw = term.raw.map_or_else(|| "?".to_owned(), number_text);
            let from = parts.join(", ") + &expected(term);
            let _ = match &term.parts[..] {
                // The value itself, with its source.
                [only] if only.metric == term.metric => {
                    writeln!(text, "  {}: {from}", candidate.target)
                }
                _ => writeln!(
                    text,
                    "  {}: {} {raw} from {from}",
                    candidate.target, term.metric
                ),
            };
        }
    }
    text
}

fn footer(record: &DecisionRecord) -> String {
    let mut text = sources(record);
    for candidate in &record.candidates {
        for warning in &candidate.warnings {
            let _ = writeln!(text, "  warning: {}: {warning}", candidate.target);
        }
    }
    let _ = write!(text, "  needs {}", record.needs);
    if !record.required_kinds.is_empty() {
        let _ = write!(text, "; kinds {}", record.required_kinds.join(", "));
    }
    text.push('\n');
    text
}

/// The text that `plan` prints for one application.
pub fn plan_text(record: &DecisionRecord) -> String {
    let chosen = record.chosen.as_ref().map(ToString::to_string);
    let headline = match (record.outcome, &chosen, &record.previous) {
        (Decided::Kept, Some(site), _) => format!("stays at {site}"),
        (Decided::Moved, Some(site), Some(from)) => format!("would move from {from} to {site}"),
        (_, Some(site), _) => format!("would run at {site}"),
        (_, None, _) => "no site fits".to_owned(),
    };
    format!(
        "Plan for {}: {headline}   (view of {}, nothing was changed)\n  {}\n\n{}\n{}",
        record.app,
        record.decided_by,
        record.reason,
        candidates(record, false),
        footer(record)
    )
}

/// Runs `plan`.
///
/// # Errors
/// When a manifest is invalid, or an application fits nowhere.
pub async fn plan(session: &Session, arguments: &PlanArgs) -> Outcome {
    let documents = apply::read_for(session, &arguments.files).await?;
    if let Some(other) = documents.iter().find(|d| d.kind() != "Application") {
        let report = Report::new(
            Exit::Invalid,
            "not-an-application",
            format!("a {} cannot be placed", other.kind()),
        );
        return Err(other
            .point(report, "kind", "only Applications can be placed")
            .into());
    }
    let apps: Vec<_> = documents.iter().map(|d| d.object.clone()).collect();
    let plan = match session.client.whole_plan(&apps).await {
        Ok(planned) => planned,
        Err(ClientError::Refused(mut refusal)) => {
            // The node names fields as `applications[3].spec…`.
            let mut reports = Vec::new();
            for cause in &refusal.causes {
                let Some((index, field)) = cause
                    .field
                    .strip_prefix("applications[")
                    .and_then(|rest| rest.split_once("]."))
                else {
                    continue;
                };
                let document = index.parse().ok().and_then(|i: usize| documents.get(i));
                if let Some(document) = document {
                    let mut cause = cause.clone();
                    field.clone_into(&mut cause.field);
                    reports.extend(check::of_causes(document, &[cause]));
                }
            }
            if !reports.is_empty() {
                return Err(Failure::all(reports));
            }
            refusal.message = refusal.message.replace("applications[0].", "");
            return Err(ClientError::Refused(refusal).into());
        }
        Err(error) => return Err(error.into()),
    };
    let records = &plan.decisions;
    if arguments.output.is_table() {
        let text = |(index, record): (usize, _)| match plan.slots.get(index) {
            Some(all) if !all.is_empty() => slots::plan_text(record, all),
            _ => plan_text(record),
        };
        let texts: Vec<String> = records.iter().enumerate().map(text).collect();
        session.ui.out(&texts.join("\n"))?;
    } else {
        let mut value = json!({"decisions": records});
        if plan.slots.iter().any(|slots| !slots.is_empty()) {
            value["slots"] = json!(plan.slots);
        }
        session.ui.out(&arguments.output.print(&value))?;
    }
    for warning in &plan.warnings {
        session.ui.note(&format!("warning: {warning}"));
    }
    // An application that stays at a site its policy forbids fits nowhere either.
    let fits = |record: &DecisionRecord| {
        record.candidates.iter().any(|candidate| {
            candidate.verdict == Verdict::Chosen && candidate.rejections.is_empty()
        })
    };
    if !records.iter().all(fits) {
        return Err(Failure::silent(Exit::Unplaceable));
    }
    if arguments.exit_code && would_change(session, documents, &plan).await? {
        return Err(Failure::silent(Exit::Changes));
    }
    Ok(())
}

/// Whether applying these applications would change or move one of them.
async fn would_change(session: &Session, documents: Vec<Document>, plan: &Plan) -> Outcome<bool> {
    let placed = plan
        .slots
        .iter()
        .flatten()
        .filter(|slot| slot.chosen.is_some());
    if plan
        .decisions
        .iter()
        .chain(placed)
        .any(|record| record.outcome != Decided::Kept)
    {
        return Ok(true);
    }
    let work = documents.into_iter().map(|d| (Resource::applications(), d));
    let work: Vec<_> = work.collect();
    let applied = apply::rehearse(session, &work, ApplyOptions::default()).await?;
    let is_same = |applied: &Applied| applied.outcome == ApplyOutcome::Unchanged;
    Ok(!applied.iter().all(is_same))
}

fn weights(record: &DecisionRecord) -> String {
    let list = |numbers: &BTreeMap<String, f64>, text: fn(f64) -> String| {
        let numbers = numbers.iter();
        let texts = numbers.map(|(metric, number)| format!("{metric} {}", text(*number)));
        Vec::from_iter(texts).join(", ")
    };
    let weights = list(&record.weights, number_text);
    // A gain in EUR/kWh needs more than three decimals.
    let gains = list(&record.min_gains, |gain| (gain as f32).to_string());
    match record.min_gains.is_empty() {
        true => format!("{weights}; stickiness {}", number_text(record.stickiness)),
        false => format!("{weights}; minimum gains {gains}"),
    }
}

fn copies(copies: &[CopyStatus], is_refused: bool, now: Timestamp) -> String {
    // A site reports its copy as ready without the objects that it refuses.
    let lacks_workload = |copy: &CopyStatus| {
        is_refused && copy.role == CopyRole::Active && copy.state == CopyState::Ready
    };
    Table::indented("  ", copies)
        .column("COPY AT", |copy| match copy.backend.as_str() {
            "" | "default" => copy.site.clone(),
            backend => format!("{}/{backend}", copy.site),
        })
        .column("ROLE", |copy| cell(&json!(copy.role)))
        .column("STATE", |copy| match lacks_workload(copy) {
            true => "Refused".to_owned(),
            false => copy.state.to_string(),
        })
        .column("READY", |copy| {
            or_dash((!lacks_workload(copy)).then_some(&copy.ready))
        })
        .column("NAMESPACE", |copy| or_dash(copy.namespace.as_ref()))
        .column("SINCE", |copy| clock(copy.since, now))
        .column("MESSAGE", |copy| copy.message.as_deref().unwrap_or(""))
        .to_string()
}

/// The numbers of that decision, and what would be decided now.
fn details(record: &DecisionRecord, why: &Why, now: Timestamp) -> String {
    let mut text = "\n".to_owned();
    let trigger = json!(record.trigger);
    let _ = writeln!(
        text,
        "  decided     {} at {} by {} ({}, because {})",
        record.id,
        clock(record.decided_at, now),
        record.decided_by,
        record.outcome,
        trigger.as_str().unwrap_or_default()
    );
    let _ = writeln!(text, "  weights     {}", weights(record));
    let _ = write!(text, "\n{}\n{}", candidates(record, true), footer(record));
    if let Some(record) = &why.now {
        let _ = write!(
            text,
            "\nNow, as {} sees it: {}\n\n{}\n{}",
            record.decided_by,
            record.reason,
            candidates(record, false),
            footer(record)
        );
    }
    text
}

/// The text that `why` prints. The tables are only part of it `with_details`.
pub fn why_text(app: &AppKey, why: &Why, now: Timestamp, with_details: bool) -> String {
    let mut text = brief::text(app, why, now);
    if with_details && !why.slots.is_empty() {
        text += &slots::details(why, now);
    } else if let Some(record) = why.decision.as_ref().filter(|_| with_details) {
        text += &details(record, why, now);
    }
    if with_details && !why.copies.is_empty() {
        let is_refused = why
            .health
            .as_ref()
            .is_some_and(|one| one.phase == "Refused");
        let _ = write!(text, "\n{}", copies(&why.copies, is_refused, now));
    }
    if with_details && !why.history.is_empty() {
        let table = Table::indented("  ", &why.history)
            .column("EARLIER", |entry| clock(entry.decided_at, now))
            .column("OUTCOME", |entry| entry.outcome)
            .column("FROM", |entry| or_dash(entry.previous.as_ref()))
            .column("TO", |entry| or_dash(entry.chosen.as_ref()))
            .column("REASON", |entry| &entry.reason);
        let _ = write!(text, "\n{table}");
    }
    text
}

/// Runs `why`.
///
/// # Errors
/// When there is no such application, or no node answers.
pub async fn why(session: &Session, arguments: &WhyArgs) -> Outcome {
    let word = arguments.app.trim_start_matches("app/");
    let (namespace, name) = word
        .split_once('/')
        .unwrap_or((session.namespace.as_str(), word));
    let mut app = match &arguments.job {
        Some(job) if let Some(kind) = JobKind::of_word(word) => {
            app_of_job(&session.namespace, &kind.label(job))
        }
        Some(_) => {
            let report = Report::new(
                Exit::Usage,
                "usage",
                "`why` explains one application or Job",
            );
            return Err(report
                .help("write `krakectl why APP` or `krakectl why job NAME`")
                .into());
        }
        None => AppKey::new(namespace, name),
    };
    let ask = async |app: &AppKey| {
        let mut path = format!("/v1/why/{}/{}", encode(&app.namespace), encode(&app.name));
        if let Some(consistency) = arguments.consistency {
            path = with_query(&path, &format!("consistency={}", consistency.name()));
        }
        if let Some(revision) = &arguments.resource_version {
            path = with_query(&path, &format!("resourceVersion={}", encode(revision)));
        }
        session.client.send(&Request::get(path)).await
    };
    let mut answer = ask(&app).await;
    // `job/NAME` also names an application in a namespace `job`, and that comes first.
    let is_unknown = |error: &ClientError| error.is_not_found() || error.is_forbidden();
    if let Some(kind) = JobKind::of_word(namespace).filter(|_| word.contains('/'))
        && answer.as_ref().is_err_and(is_unknown)
    {
        app = app_of_job(&session.namespace, &kind.label(name));
        answer = ask(&app).await;
    }
    if answer.as_ref().is_err_and(ClientError::is_not_found)
        && !app.is_job()
        && Release::stands_for_namespace(session, namespace, name).await
    {
        app = app_of(namespace);
        answer = ask(&app).await;
    }
    let answer = answer.map_err(|error| missing(&app, error))?;
    let text = if arguments.output.is_table() {
        let with_details = arguments.details || *arguments.output == Format::Wide;
        let all: serde_json::Value = answer.json()?;
        let explain = |app: &AppKey| {
            Ok::<_, ClientError>(why_text(app, &answer.json()?, now(), with_details))
        };
        match serde_json::from_value(all["job"].clone()) {
            Ok(job) => {
                let more = all["application"]
                    .as_str()
                    .map(|name| AppKey::new(&app.namespace, name));
                job::text(
                    &app,
                    &job,
                    more.as_ref().map(explain).transpose()?.as_deref(),
                )
            }
            Err(_) => explain(&app)?,
        }
    } else {
        arguments.output.print(&answer.json()?)
    };
    session.ui.out(&text)?;
    if session.ui.terminal && *arguments.output == Format::Table && !arguments.details {
        let dimmed = anstyle::Style::new().dimmed();
        (session.ui).note_in(dimmed, "--details shows the numbers of all sites");
    }
    session.footer();
    Ok(())
}

/// The error for an application that does not exist, with where else to look.
fn missing(app: &AppKey, error: ClientError) -> Failure {
    if !error.is_not_found() {
        return error.into();
    }
    if let Some(job) = app.job() {
        let (kind, name) = JobKind::split(&job);
        let text = format!(
            "there is no plain {} {name} in namespace {}",
            kind.name(),
            app.namespace
        );
        let help = match kind {
            JobKind::Pod => format!(
                "only a Pod that runs once is placed like a Job; for any other, use {}",
                app_of(&app.namespace).command(Action::Why)
            ),
            _ => format!(
                "`kubectl get {} -A` lists all; for a run of a CronJob or a Job of an application, ask about its application",
                kind.plural()
            ),
        };
        return Report::new(Exit::NotFound, "not-found", text)
            .help(help)
            .into();
    }
    let (title, namespace) = (Resource::applications().title(&app.name), &app.namespace);
    let text = match app.name == APP {
        true => format!("namespace {namespace} has no Helm releases or other plain objects"),
        false => format!("there is no {title} in namespace {namespace}"),
    };
    Report::new(Exit::NotFound, "not-found", text)
        .help("`krakectl get apps -A` lists all; write NAMESPACE/NAME for another namespace")
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_of_a_refused_application_does_not_look_ready() {
        let now = Timestamp::from_millis(0);
        let copy = json!({"site": "oslo", "backend": "default", "role": "active", "state": "Ready",
            "ready": "0/0", "epoch": krake_model::Epoch::default(), "since": now});
        let all = [serde_json::from_value(copy).unwrap()];
        let [refused, other] = [true, false].map(|is_refused| copies(&all, is_refused, now));
        assert!(
            refused.contains("Refused") && !refused.contains("0/0"),
            "{refused}"
        );
        assert!(other.contains("Ready") && other.contains("0/0"), "{other}");
    }
}
