//! `plan` and `why` for an application at several sites, which has a decision for each slot.

use std::fmt::Write as _;

use krake_model::{DecisionRecord, Timestamp};

use super::{candidates, clock, footer, weights};
use crate::cli::output::Table;
use crate::client::Why;

/// The most slots whose candidates are shown.
const TABLES_MAX: usize = 3;

pub(super) fn site(record: &DecisionRecord) -> String {
    (record.chosen.as_ref()).map_or_else(|| "no site".to_owned(), ToString::to_string)
}

/// The chosen sites, such as `oslo, paris`.
pub(super) fn sites(slots: &[DecisionRecord]) -> Option<String> {
    let placed = slots.iter().filter(|slot| slot.chosen.is_some());
    let names: Vec<String> = placed.map(site).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// A row for each slot. With `now`, it has the time of the decision.
fn overview(slots: &[DecisionRecord], now: Option<Timestamp>) -> String {
    let mut table = Table::indented("  ", slots)
        .column("SLOT", |record| record.slot.unwrap_or_default())
        .column("SITE", site)
        .column("OUTCOME", |record| record.outcome);
    if let Some(now) = now {
        table = table.column("DECIDED", |record| clock(record.decided_at, now));
    }
    table.column("REASON", |record| &record.reason).to_string()
}

/// The candidates of some slots. Those without a site come first, because they need the reader.
fn tables(slots: &[DecisionRecord], past: bool) -> String {
    let (mut shown, mut text) = (Vec::from_iter(slots), String::new());
    shown.sort_by_key(|record| record.chosen.is_some());
    for record in shown.iter().take(TABLES_MAX) {
        let (slot, site) = (record.slot.unwrap_or_default(), site(record));
        let _ = write!(
            text,
            "\nSlot {slot}, {site}:\n{}\n{}",
            candidates(record, past),
            footer(record)
        );
    }
    if shown.len() > TABLES_MAX {
        let _ = writeln!(
            text,
            "\n`-o yaml` has the candidates of all {} slots",
            shown.len()
        );
    }
    text
}

/// The text that `plan` prints. `first` is the decision that stands for the application.
pub(super) fn plan_text(first: &DecisionRecord, slots: &[DecisionRecord]) -> String {
    let headline = sites(slots).map_or_else(
        || "no site fits".to_owned(),
        |sites| format!("would run at {sites}"),
    );
    format!(
        "Plan for {}: {headline}   (view of {}, nothing was changed)\n\n{}{}",
        first.app,
        first.decided_by,
        overview(slots, None),
        tables(slots, false)
    )
}

/// The decisions with their numbers.
pub(super) fn details(why: &Why, now: Timestamp) -> String {
    let mut text = "\n".to_owned();
    if let Some(record) = why.slots.first() {
        let _ = writeln!(text, "  weights     {}", weights(record));
    }
    let _ = write!(
        text,
        "\n{}{}",
        overview(&why.slots, Some(now)),
        tables(&why.slots, true)
    );
    if let Some(record) = why.now_slots.first() {
        let _ = write!(
            text,
            "\nNow, as {} sees it:\n{}",
            record.decided_by,
            overview(&why.now_slots, None)
        );
    }
    text
}
