//! `report`: the energy, carbon and cost of applications, and what placement has saved.

use std::time::Duration;

use clap::{Args, ValueEnum};
use krake_savings::{Amounts, By, Figures, Report};

use super::args::duration;
use super::exit::Exit;
use super::format::Format;
use super::output::{grid, number_text};
use super::report::{self, Outcome};
use super::session::Session;
use crate::client::encode;

/// The most moves that the table lists.
const MOVES_MAX: usize = 10;
const NO_DATA: &str = "no data";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Rows {
    App,
    Namespace,
    Site,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Output {
    Table,
    Json,
    Csv,
}

/// Arguments of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// How far to look back, such as 12h; sites keep 90d
    #[arg(long, default_value = "7d", value_parser = duration, value_name = "TIME")]
    since: Duration,
    /// What each row is
    #[arg(long, default_value = "app")]
    by: Rows,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Output,
}

/// A number with three significant digits, or more if its whole part has more.
fn rounded(number: f64) -> String {
    let digits = (2.0 - number.abs().log10().floor()).clamp(0.0, 6.0) as usize;
    match number.abs() < 5e-7 {
        true => "0".to_owned(),
        false => format!("{number:.digits$}"),
    }
}

/// Energy, carbon and cost, each with its unit.
fn quantities(amounts: &Amounts) -> [(Option<f64>, &'static str); 3] {
    [
        (amounts.energy_kwh, "kWh"),
        (amounts.carbon_grams, "g"),
        (amounts.cost, "EUR"),
    ]
}

fn amount((number, unit): (Option<f64>, &str)) -> String {
    match number {
        None => NO_DATA.to_owned(),
        Some(grams) if unit == "g" && grams.abs() >= 1000.0 => {
            format!("{} kg", rounded(grams / 1000.0))
        }
        Some(number) => format!("{} {unit}", rounded(number)),
    }
}

fn row(name: &str, figures: &Figures) -> Vec<String> {
    let mut row = vec![name.to_owned()];
    row.extend(quantities(&figures.actual).map(amount));
    row.push(figures.moves.to_string());
    row.extend([figures.hours, figures.hours_without_data].map(rounded));
    row
}

fn saved(name: &str, baseline: &Amounts, actual: &Amounts) -> Vec<String> {
    let pairs = quantities(baseline).into_iter().zip(quantities(actual));
    let cells = pairs.map(|((baseline, unit), (actual, _))| {
        let Some((baseline, actual)) = baseline.zip(actual) else {
            return NO_DATA.to_owned();
        };
        let saved = amount((Some(baseline - actual), unit));
        // A share of a cost that is negative would have the wrong sign.
        match baseline > 0.0 {
            true => {
                let percent = (1000.0 * (baseline - actual) / baseline).round() / 10.0;
                format!("{saved} ({} %)", number_text(percent))
            }
            false => saved,
        }
    });
    [name.to_owned()].into_iter().chain(cells).collect()
}

fn moves(report: &Report) -> String {
    let newest = &report.moves[report.moves.len().saturating_sub(MOVES_MAX)..];
    let rows = newest.iter().map(|one| {
        let kind = if one.failover { "failover" } else { "move" };
        vec![
            one.time.to_seconds_string(),
            format!("{}/{}", one.namespace, one.name),
            one.from.clone(),
            one.to.clone(),
            kind.to_owned(),
        ]
    });
    let table = grid(
        &["TIME", "APP", "FROM", "TO", "KIND"],
        &rows.collect::<Vec<_>>(),
    );
    match report.total.moves {
        all if all > newest.len() => format!("The last {} of {all} moves:\n{table}", newest.len()),
        _ => table,
    }
}

fn notes(report: &Report) -> String {
    let total = &report.total;
    let gaps = [
        (
            total.hours_without_data,
            "data: a site's node or cluster did not answer",
        ),
        (
            total.hours_without_carbon,
            "carbon: a site had no value for the metric `carbon`",
        ),
        (
            total.hours_without_price,
            "cost: a site had no value for the metric `price`",
        ),
    ];
    let gaps = gaps.into_iter().filter(|(hours, _)| *hours > 0.0);
    let gaps =
        gaps.map(|(hours, what)| format!("{} application-hours have no {what}.\n", rounded(hours)));
    let method = "Estimated from requests, not measured. A negative saving is a loss.";
    gaps.collect::<String>() + method
}

fn table(report: &Report) -> String {
    let total = &report.total;
    let mut title = format!(
        "Estimates from {} to {}",
        report.since.to_seconds_string(),
        report.until.to_seconds_string()
    );
    if report.hour_seconds < 3600.0 {
        title += &format!("; {} s count as an hour", number_text(report.hour_seconds));
    }
    let by = match report.by {
        By::App => "APP",
        By::Namespace => "NAMESPACE",
        By::Site => "SITE",
    };
    let headings = [
        by,
        "ENERGY",
        "CARBON",
        "COST",
        "MOVES",
        "HOURS",
        "WITHOUT DATA",
    ];
    let rows = report.groups.iter().map(|one| row(&one.name, &one.figures));
    let rows: Vec<_> = rows.chain([row("total", total)]).collect();
    let savings = [
        ("the average of the allowed sites", total.baselines.average),
        ("the site where it first ran", total.baselines.first),
        ("the best single site in hindsight", total.baselines.best),
    ];
    let savings = savings.map(|(name, baseline)| saved(name, &baseline, &total.actual));
    let mut parts = vec![
        title,
        grid(&headings, &rows),
        grid(&["SAVED AGAINST", "ENERGY", "CARBON", "COST"], &savings),
    ];
    parts.extend((total.moves > 0).then(|| moves(report)));
    parts.push(notes(report));
    let parts: Vec<&str> = parts.iter().map(|part| part.trim_end()).collect();
    parts.join("\n\n")
}

/// Runs the command.
///
/// # Errors
/// When a node refuses, or none answers.
pub async fn run(session: &Session, arguments: &ReportArgs) -> Outcome {
    let by = match arguments.by {
        Rows::App => "app",
        Rows::Namespace => "namespace",
        Rows::Site => "site",
    };
    let mut path = format!("/v1/report?by={by}&since={}s", arguments.since.as_secs());
    if session.namespace_fixed {
        path += &format!("&namespace={}", encode(&session.namespace));
    }
    let answer = session.client.get(&path).await?;
    let report: Report = serde_json::from_value(answer.clone()).map_err(|error| {
        let text = format!(
            "the node's report cannot be read: {error}. Use the krakectl of the node's version"
        );
        report::Report::new(Exit::Failed, "runtime", text)
    })?;
    if !report.waits_for.is_empty() {
        let sites = report.waits_for.join(", ");
        let note = format!("No site stores accounts until these nodes are upgraded: {sites}");
        session.ui.note(&note);
    }
    match arguments.output {
        Output::Json => session.ui.out(&Format::Json.print(&answer)),
        Output::Csv => session.ui.out(&report.to_csv().replace("\r\n", "\n")),
        Output::Table if report.groups.is_empty() => {
            session.ui.note(
                "No application that you may list was accounted in this time. Sites store their accounts every 5 minutes.",
            );
            Ok(())
        }
        Output::Table => session.ui.out(&table(&report)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_negative_and_a_missing_value_is_not_zero() {
        let amounts = |energy, carbon| Amounts {
            energy_kwh: Some(energy),
            carbon_grams: Some(carbon),
            cost: None,
        };
        assert_eq!(
            saved("best", &amounts(0.02, 4000.0), &amounts(0.025, 1000.0)),
            ["best", "-0.00500 kWh (-25 %)", "3.00 kg (75 %)", "no data"]
        );
    }
}
