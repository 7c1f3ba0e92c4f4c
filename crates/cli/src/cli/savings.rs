//! `report`: the energy, carbon and cost of applications, and what placement has saved.

use std::collections::BTreeSet;

use std::time::Duration;

use clap::{Args, ValueEnum};
use krake_savings::{Amounts, By, Figures, Report};

use super::args::duration;
use super::decision::now;
use super::exit::Exit;
use super::format::Format;
use super::output::{Table, number_text};
use super::report::{self, Outcome};
use super::session::Session;
use crate::client::{Request, encode};

/// The most moves that the table lists.
const MOVES_MAX: usize = 10;
const BEST: &str = "the best single site in hindsight";
const NO_DATA: &str = "no data";

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Rows {
    App,
    Namespace,
    Site,
}

impl From<Rows> for By {
    fn from(rows: Rows) -> Self {
        match rows {
            Rows::App => Self::App,
            Rows::Namespace => Self::Namespace,
            Rows::Site => Self::Site,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Output {
    Table,
    Json,
    Csv,
}

/// A time, or how long ago it was.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Ago(Duration),
    At(jiff::Timestamp),
}

fn moment(text: &str) -> Result<Moment, String> {
    let in_utc = |time: jiff::civil::DateTime| jiff::tz::Offset::UTC.to_timestamp(time);
    let time = text.parse().or_else(|_| text.parse().and_then(in_utc));
    time.map(Moment::At).or_else(|_| {
        let ago = duration(text).map(Moment::Ago);
        ago.map_err(|error| format!("{error}; or write a date, such as 2026-04-01"))
    })
}

/// Arguments of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// The start: how far to look back, such as 12h, or a date or time; sites keep 90d
    #[arg(long, default_value = "7d", value_parser = moment, value_name = "TIME")]
    since: Moment,
    /// The end, in the same forms, such as 2026-04-01 (UTC) or 2026-04-01T00:00:00+02:00 [default: now]
    #[arg(long, value_parser = moment, value_name = "TIME")]
    until: Option<Moment>,
    /// Only what ran at this site. Its operator sees all namespaces there
    #[arg(long, value_name = "SITE")]
    site: Option<String>,
    /// What each row is
    #[arg(long, default_value = "app")]
    by: Rows,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Output,
}

/// A time of a report. A replay of a trace without dates begins at the epoch.
fn time(at: krake_model::Timestamp) -> String {
    match at.as_millis() / 60_000 {
        minute @ 0..=1440 => format!("{:02}:{:02}", minute / 60, minute % 60),
        _ => at.to_seconds_string(),
    }
}

/// A number with three significant digits, or more if its whole part has more.
fn rounded(number: f64) -> String {
    let digits = (2.0 - number.abs().log10().floor()).clamp(0.0, 6.0) as usize;
    match number.abs() < 5e-7 {
        true => "0".to_owned(),
        false => format!("{number:.digits$}"),
    }
}

/// The heading of a column, its unit, and its value.
type Quantity = (&'static str, &'static str, fn(&Amounts) -> Option<f64>);

const QUANTITIES: &[Quantity] = &[
    ("ENERGY", "kWh", |amounts| amounts.energy_kwh),
    ("CARBON", "g", |amounts| amounts.carbon_grams),
    ("COST", "EUR", |amounts| amounts.cost),
];

fn amount(number: Option<f64>, unit: &str) -> String {
    match number {
        None => NO_DATA.to_owned(),
        Some(grams) if unit == "g" && grams.abs() >= 1000.0 => {
            format!("{} kg", rounded(grams / 1000.0))
        }
        Some(number) => format!("{} {unit}", rounded(number)),
    }
}

const fn heading(by: By) -> &'static str {
    match by {
        By::App => "APP",
        By::Namespace => "NAMESPACE",
        By::Site => "SITE",
    }
}

fn rows(report: &Report) -> impl Iterator<Item = (&str, &Figures)> {
    let rows = report.groups.iter().map(|one| (&*one.name, &one.figures));
    rows.chain([("total", &report.total)])
}

fn devices(report: &Report) -> String {
    let rows =
        rows(report).flat_map(|(name, all)| all.device_hours.iter().map(move |one| (name, one)));
    Table::of(rows)
        .column(heading(report.by), |(name, _)| name)
        .column("DEVICE", |(_, one)| &one.resource)
        .column("MODEL", |(_, one)| {
            one.model.as_deref().unwrap_or("<unknown>")
        })
        .column("HOURS", |(_, one)| rounded(one.hours))
        .to_string()
}

fn groups(report: &Report) -> String {
    let mut table = Table::of(rows(report)).column(heading(report.by), |(name, _)| name);
    for (heading, unit, value) in QUANTITIES {
        table = table.column(heading, |(_, figures)| amount(value(&figures.actual), unit));
    }
    table
        .column("MOVES", |(_, figures)| figures.moves)
        .column("HOURS", |(_, figures)| rounded(figures.hours))
        .column("WITHOUT DATA", |(_, figures)| {
            rounded(figures.hours_without_data)
        })
        .column("CORE-HOURS", |(_, figures)| rounded(figures.core_hours))
        .column("GIB-HOURS", |(_, figures)| rounded(figures.gib_hours))
        .column("GPU-HOURS", |(_, figures)| rounded(figures.gpu_hours))
        .to_string()
}

fn saving(baseline: f64, actual: f64, unit: &str) -> String {
    let saved = amount(Some(baseline - actual), unit);
    // A share of a cost that is negative would have the wrong sign.
    match baseline > 0.0 {
        true => {
            let percent = (1000.0 * (baseline - actual) / baseline).round() / 10.0;
            format!("{saved} ({} %)", number_text(percent))
        }
        false => saved,
    }
}

/// No loss is shown against the baseline `out_of_reach`.
fn saved<'a>(
    baselines: &[(&'a str, Amounts)],
    actual: &Amounts,
    out_of_reach: Option<&str>,
) -> Table<(&'a str, Amounts)> {
    let mut table = Table::of(baselines.iter().copied()).column("SAVED AGAINST", |(name, _)| name);
    for (heading, unit, value) in QUANTITIES {
        table = table.column(heading, |(name, baseline)| {
            match (value(&baseline), value(actual)) {
                (Some(baseline), Some(actual))
                    if baseline < actual && out_of_reach == Some(name) =>
                {
                    "out of reach".to_owned()
                }
                (Some(baseline), Some(actual)) => saving(baseline, actual, unit),
                _ => NO_DATA.to_owned(),
            }
        });
    }
    table
}

fn moves(report: &Report) -> String {
    let newest = &report.moves[report.moves.len().saturating_sub(MOVES_MAX)..];
    let table = Table::of(newest)
        .column("TIME", |one| time(one.time))
        .column("APP", |one| format!("{}/{}", one.namespace, one.name))
        .column("FROM", |one| &one.from)
        .column("TO", |one| &one.to)
        .column("KIND", |one| if one.failover { "failover" } else { "move" })
        .to_string();
    match report.total.moves {
        all if all > newest.len() => format!("The last {} of {all} moves:\n{table}", newest.len()),
        _ => table,
    }
}

/// What the report may lack because sites have failed. Work that began in a failure is in no figure.
fn failures(report: &Report) -> impl Iterator<Item = String> {
    let (ended, lasting): (Vec<_>, Vec<_>) =
        report.failures.iter().partition(|one| one.to.is_some());
    let lasting = lasting.into_iter().map(|one| {
        let (site, from) = (&one.site, time(one.from));
        format!("The report lacks all that has run at {site} since {from}: its accounts have not arrived.")
    });
    let sites = BTreeSet::from_iter(ended.into_iter().map(|one| one.site.as_str()));
    let ended = (!sites.is_empty()).then(|| {
        let sites = Vec::from_iter(sites).join(", ");
        format!("Pods that were created or deleted during a failure of {sites} can lack their time in it.")
    });
    lasting.chain(ended)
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
    let too_small = (!report.too_small.is_empty()).then(|| {
        let sites = report.too_small.join(", ");
        format!("The best single site ({sites}) could not have held everything.\n")
    });
    let method =
        "Estimated from the requests of scheduled pods, not measured. A negative saving is a loss.";
    gaps.chain(failures(report).map(|note| note + "\n"))
        .chain(too_small)
        .collect::<String>()
        + method
}

/// A report as `krakectl report` prints it.
pub fn table(report: &Report) -> String {
    let total = &report.total;
    let mut title = format!(
        "Estimates from {} to {}",
        time(report.since),
        time(report.until)
    );
    if report.hour_seconds < 3600.0 {
        title += &format!("; {} s count as an hour", number_text(report.hour_seconds));
    }
    let mut baselines = vec![
        ("the average of the allowed sites", total.baselines.average),
        ("the site where it first ran", total.baselines.first),
        (BEST, total.baselines.best),
    ];
    let differs = |(.., value): &Quantity| {
        let both = value(&total.without_waiting).zip(value(&total.actual));
        both.is_some_and(|(one, other)| (one - other).abs() > 1e-9 * other.abs())
    };
    if QUANTITIES.iter().any(differs) {
        baselines.push(("the same sites without waiting", total.without_waiting));
    }
    let saved = saved(
        &baselines,
        &total.actual,
        (!report.too_small.is_empty()).then_some(BEST),
    )
    .to_string();
    let mut parts = vec![title, groups(report)];
    parts.extend((!total.device_hours.is_empty()).then(|| devices(report)));
    parts.push(saved);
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
    let mut path = match arguments.since {
        Moment::Ago(time) => format!("/v1/report?by={by}&since={}s", time.as_secs()),
        Moment::At(time) => format!("/v1/report?by={by}&since={time}"),
    };
    match arguments.until {
        Some(Moment::Ago(time)) => {
            let until = now().plus_millis(-i64::try_from(time.as_millis()).unwrap_or(i64::MAX));
            path += &format!("&until={until}");
        }
        Some(Moment::At(time)) => path += &format!("&until={time}"),
        None => {}
    }
    if let Some(site) = &arguments.site {
        path += &format!("&site={}", encode(site));
    }
    if session.namespace_fixed {
        path += &format!("&namespace={}", encode(&session.namespace));
    }
    let response = session.client.send(&Request::get(path)).await?;
    let answer: serde_json::Value = response.json()?;
    for warning in &response.warnings {
        session.ui.note(&format!("warning: {warning}"));
    }
    let report: Report = serde_json::from_value(answer.clone()).map_err(|error| {
        let text = format!(
            "the node's report cannot be read: {error}. Use the krakectl of the node's version"
        );
        report::Report::new(Exit::Failed, "runtime", text)
    })?;
    match arguments.output {
        Output::Json => session.ui.out(&Format::Json.print(&answer)),
        Output::Csv => {
            failures(&report).for_each(|note| session.ui.note(&note));
            session.ui.out(&report.to_csv().replace("\r\n", "\n"))
        }
        Output::Table if report.groups.is_empty() => {
            session.ui.note(
                "No application was accounted in this time. Sites store their accounts every 5 minutes.",
            );
            failures(&report).for_each(|note| session.ui.note(&note));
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
            saved(
                &[("best", amounts(0.02, 4000.0))],
                &amounts(0.025, 1000.0),
                None
            )
            .rows[0],
            ["best", "-0.00500 kWh (-25 %)", "3.00 kg (75 %)", "no data"]
        );
    }
}
