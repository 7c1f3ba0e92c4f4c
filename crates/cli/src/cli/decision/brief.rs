//! The beginning of `why`: the present state, the dated reason, and the outlook.

use krake_answers::health::HealthState;
use krake_model::application::{CopyRole, CopyStatus};
use krake_model::command::Action;
use krake_model::decision::{DecisionRecord, Target};
use krake_model::jobs::{JobState, JobStatus};
use krake_model::{AppKey, Timestamp};

use super::{clock, slots};
use crate::client::Why;

/// The width of a line.
const WIDTH: usize = 80;
/// The width of the labels with their margins.
const INDENT: usize = 12;

/// A paragraph after a label. A command stays on one line, so that it can be pasted.
pub(super) fn paragraph(label: &str, text: &str) -> String {
    let (mut out, mut is_quoted) = (label.to_owned(), false);
    let mut column = label.chars().count();
    let words = text.split(|c| {
        is_quoted ^= c == '`';
        c == ' ' && !is_quoted
    });
    for word in words {
        let length = word.chars().count();
        if column > INDENT && column + 1 + length > WIDTH {
            out += &format!("\n{:INDENT$}", "");
            column = INDENT;
        } else if column > 0 {
            out.push(' ');
            column += 1;
        }
        out += word;
        column += length;
    }
    out + "\n"
}

fn headline(app: &AppKey, why: &Why) -> String {
    let records = if why.slots.is_empty() {
        why.decision.as_slice()
    } else {
        &why.slots
    };
    let sites = slots::sites(records);
    let health = why
        .health
        .as_ref()
        .map(|one| (one.state, one.phase.as_str()));
    // Until a move with data commits, the chosen site has no copy.
    let mut active = why.copies.iter().filter(|one| one.role == CopyRole::Active);
    let is_elsewhere = |one: &&CopyStatus| {
        let mut chosen = records.iter().filter_map(|one| one.chosen.as_ref());
        why.slots.is_empty() && chosen.any(|to| to.site != one.site)
    };
    let sites = match active.find(is_elsewhere) {
        Some(copy) if health.is_some_and(|one| one.1 != "Moving") => Some(copy.site.clone()),
        _ => sites,
    };
    let state = match (sites, health) {
        (Some(at), Some((HealthState::Unknown, _))) => format!("was last seen at {at}, and its state is unknown"),
        (None, Some((HealthState::Unknown, _))) => "is in an unknown state".to_owned(),
        _ if why.copies.is_empty() && !why.jobs.is_empty() => "waits for a better hour; no site has reserved capacity yet".to_owned(),
        (None, Some((_, word @ ("Running" | "Succeeded" | "Failed" | "Suspended")))) if why.decision.is_none() => format!("has only Jobs that are placed by themselves, and is {word}; `krakectl why job NAME -n {}` explains one", app.namespace),
        (None, _) if why.decision.is_none() && app.name == krake_model::plain::APP => "has no placement decision yet; a site is chosen when an object of the namespace has pods".to_owned(),
        (None, _) if why.decision.is_none() => "has no placement decision yet; the owner of its shard makes one within moments".to_owned(),
        (None, Some((HealthState::Down, _))) => "runs nowhere, and is down".to_owned(),
        (None, Some((_, "Waiting"))) => "runs nowhere, and waits for a site".to_owned(),
        (None, _) => "runs nowhere".to_owned(),
        (Some(at), Some((HealthState::Down, _))) => format!("is down at {at}"),
        (Some(at), Some((_, word @ ("Succeeded" | "Failed")))) => format!("has {} at {at}", word.to_lowercase()),
        (Some(at), Some((_, word @ ("Waiting" | "Suspended" | "Empty" | "Progressing" | "Deleting")))) => format!("is {} at {at}", word.to_lowercase()),
        (Some(at), Some((_, "Moving"))) => format!("is moving to {at}"),
        (Some(at), Some((HealthState::Degraded, _))) => format!("runs at {at}, and is degraded"),
        (Some(at), _) => format!("runs at {at}"),
    };
    let is_unused = |site: &&Target| records.iter().all(|one| one.chosen.as_ref() != Some(site));
    match records
        .iter()
        .filter_map(DecisionRecord::given_up)
        .find(is_unused)
    {
        Some(site) => {
            format!("{app} {state}; {site} was better, but stayed busy or did not answer")
        }
        None => format!("{app} {state}"),
    }
}

pub(super) fn text(app: &AppKey, why: &Why, now: Timestamp) -> String {
    let mut text = paragraph("", &headline(app, why));
    let mut add = |label: &str, line: &str| text += &paragraph(&format!("  {label:9}"), line);
    let health = why.health.as_ref();
    let cause = health.and_then(|one| one.cause.as_deref());
    cause.inspect(|cause| add("state", cause));
    for copy in &why.copies {
        let news = copy
            .message
            .as_deref()
            .filter(|one| !cause.unwrap_or_default().contains(one));
        news.inspect(|message| add(&copy.site, message));
    }
    health
        .and_then(|one| one.next.as_ref())
        .inspect(|next| add("next", next));
    // The state names only the worst problem.
    let is_told = |item: &String| cause.unwrap_or_default().contains(item);
    if let Some(data) = (why.excluded_data.as_ref()).filter(|data| !data.items.iter().all(is_told))
    {
        data.items.iter().for_each(|item| add("excluded", item));
        add("", &data.remedy());
    }
    let dated = |one: &DecisionRecord| {
        format!(
            "{} (as decided at {})",
            one.reason,
            clock(one.decided_at, now)
        )
    };
    for record in &why.slots {
        add(&slots::site(record), &dated(record));
    }
    if let Some(record) = why.decision.as_ref().filter(|_| why.slots.is_empty()) {
        // The state of an application without a site has the same text.
        if record.chosen.is_some() || !cause.unwrap_or_default().contains(&record.reason) {
            add("because", &dated(record));
        }
        match (&why.moves, &why.now) {
            // The outlook assumes that its site answers.
            _ if health.is_some_and(|one| one.state == HealthState::Unknown) => {}
            _ if record.chosen.is_none() => add("it starts", "as soon as a site fits"),
            (Some(moves), _) => add("it moves", moves),
            (None, Some(now)) => add("now", &now.reason),
            (None, None) => add("outlook", "the node does not tell what would make it move"),
        }
    }
    if !why.namespace_requires.is_empty() {
        let all = why.namespace_requires.join(", ");
        add("requires", &format!("`{all}` (set for the namespace)"));
    }
    let is_free = |job: &JobStatus| job.state == JobState::Waiting && !job.held;
    let is_deferred = |job: &JobStatus| why.defers_jobs && is_free(job) && job.start <= now;
    for job in &why.jobs {
        match is_deferred(job) {
            true => add("job", &format!("Job/{} starts after the move", job.name)),
            false => add("job", &job.sentence()),
        }
        if let Some(hours) = job.timetable() {
            add("hours", &hours);
        }
    }
    if why.jobs.iter().any(|job| is_free(job) && !is_deferred(job)) {
        add(
            "",
            &format!("{} ends the waiting", app.command(Action::Start)),
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paragraph_fits_a_terminal_and_keeps_its_commands_whole() {
        let text = paragraph(
            "  next     ",
            &"some words, then `krakectl why a/b`; ".repeat(9),
        );
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        assert_eq!(text.matches("`krakectl why a/b`;").count(), 9);
    }
}
