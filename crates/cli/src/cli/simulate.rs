//! `simulate`: what would move if sites failed or their metrics changed.

pub mod trace;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use clap::Args;
use http::Method;
use krake_model::jobs::title_of;
use krake_savings::simulation::{Change, Scenario, Setting, Simulation};
use serde_json::json;

use super::args::TableOutput;
use super::output::{Table, or_dash};
use super::report::Outcome;
use super::session::Session;
use crate::client::Request;

/// Arguments of `simulate`.
#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// Suppose that this site fails; can be repeated
    #[arg(long, value_name = "SITE", value_delimiter = ',')]
    pub fail: Vec<String>,
    /// Suppose that a site has another value, such as paris:carbon=900; can be repeated
    #[arg(long, value_name = "SITE:METRIC=VALUE")]
    pub set: Vec<Setting>,
    /// The format.
    #[command(flatten)]
    pub format: TableOutput,
    /// The replay.
    #[command(flatten)]
    pub replay: trace::TraceArgs,
}

pub async fn run(session: &Session, arguments: &SimulateArgs) -> Outcome {
    if !arguments.replay.trace.is_empty() {
        let namespace = session.namespace_fixed.then_some(&*session.namespace);
        let output = &arguments.format.output;
        return trace::run(
            session.ui,
            Some(session),
            namespace,
            &arguments.replay,
            output,
        )
        .await;
    }
    let scenario = Scenario {
        fail: arguments.fail.clone(),
        set: arguments.set.clone(),
    };
    let body = json!(scenario).to_string();
    let request = Request::write(Method::POST, "/v1/simulate", "application/json", body);
    let answer = session.client.send(&request.repeatable()).await?;
    let simulation: Simulation = answer.json()?;
    for warning in &answer.warnings {
        session.ui.note(&format!("warning: {warning}"));
    }
    let output = &arguments.format.output;
    session.ui.out(&if output.is_table() {
        text(&simulation)
    } else {
        output.print(&json!(simulation))
    })
}

fn text(simulation: &Simulation) -> String {
    let Simulation {
        applications,
        jobs,
        moves,
        unplaced,
        before,
        after,
        unknown,
    } = simulation;
    // An application at several sites has a change for each copy, and an array for each part.
    let name = |change: &Change| match change.job {
        true => title_of(&change.name),
        false => change.name.clone(),
    };
    let count = |changes: &[Change]| {
        BTreeSet::from_iter(changes.iter().map(|it| (&it.namespace, name(it)))).len()
    };
    let jobs = match jobs {
        0 => String::new(),
        1 => " and 1 Job".to_owned(),
        jobs => format!(" and {jobs} Jobs"),
    };
    let mut text = format!(
        "of {applications} applications{jobs}, {} would move and {} would have no place; nothing was changed\n",
        count(moves),
        count(unplaced)
    );
    let changes = Table::of(unplaced.iter().chain(moves))
        .column("NAMESPACE", |change| &change.namespace)
        .column("NAME", name)
        .column("FROM", |change| or_dash(change.from.as_ref()))
        .column("TO", |change| or_dash(change.to.as_ref()))
        .column("WHY", |change| &change.reason);
    if !changes.rows.is_empty() {
        let _ = write!(text, "\n{changes}");
    }
    let carbon = [before, after].map(|rates| rates.carbon_grams_per_hour);
    let cost = [before, after].map(|rates| rates.cost_per_hour);
    let sums = [
        ("carbon, g CO2e an hour", carbon, 2),
        ("cost, EUR an hour", cost, 5),
    ];
    let sums = Table::of(sums)
        .column("ESTIMATE", |(what, ..)| what)
        .column("NOW", |(_, [now, _], digits)| format!("{now:.digits$}"))
        .column("THEN", |(_, [_, then], digits)| format!("{then:.digits$}"))
        .column("CHANGE", |(_, [now, then], digits)| {
            format!("{:+.digits$}", then - now)
        });
    let _ = write!(text, "\n{sums}");
    if !unplaced.is_empty() {
        text.push_str("applications and Jobs without a place are in neither sum\n");
    }
    if *unknown > 0 {
        let _ = writeln!(
            text,
            "{unknown} applications or Jobs are in neither sum, because their site has no carbon or price"
        );
    }
    text
}
