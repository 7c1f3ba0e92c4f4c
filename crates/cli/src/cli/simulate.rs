//! `simulate`: what would move if sites failed or their metrics changed.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use clap::Args;
use http::Method;
use krake_savings::simulation::{Change, Scenario, Setting, Simulation};
use serde_json::json;

use super::args::TableOutput;
use super::output::grid;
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
}

pub async fn run(session: &Session, arguments: &SimulateArgs) -> Outcome {
    let scenario = Scenario {
        fail: arguments.fail.clone(),
        set: arguments.set.clone(),
    };
    let body = json!(scenario).to_string();
    let request = Request::write(Method::POST, "/v1/simulate", "application/json", body);
    let simulation: Simulation = session.client.send(&request.repeatable()).await?.json()?;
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
        moves,
        unplaced,
        before,
        after,
        unknown,
    } = simulation;
    // An application at several sites has a change for each copy.
    let count = |changes: &[Change]| {
        BTreeSet::from_iter(changes.iter().map(|one| (&one.namespace, &one.name))).len()
    };
    let mut text = format!(
        "of {applications} applications, {} would move and {} would have no place; nothing was changed\n",
        count(moves),
        count(unplaced)
    );
    let row = |change: &Change| {
        let site = |site: &Option<String>| site.clone().unwrap_or_else(|| "-".to_owned());
        vec![
            change.namespace.clone(),
            change.name.clone(),
            site(&change.from),
            site(&change.to),
            change.reason.clone(),
        ]
    };
    let rows = Vec::from_iter(unplaced.iter().chain(moves).map(row));
    if !rows.is_empty() {
        let _ = write!(
            text,
            "\n{}",
            grid(&["NAMESPACE", "NAME", "FROM", "TO", "WHY"], &rows)
        );
    }
    let sum = |what: &str, before: f64, after: f64, digits: usize| {
        let change = format!("{:+.digits$}", after - before);
        vec![
            what.to_owned(),
            format!("{before:.digits$}"),
            format!("{after:.digits$}"),
            change,
        ]
    };
    let sums = [
        sum(
            "carbon, g CO2e an hour",
            before.carbon_grams_per_hour,
            after.carbon_grams_per_hour,
            2,
        ),
        sum(
            "cost, EUR an hour",
            before.cost_per_hour,
            after.cost_per_hour,
            5,
        ),
    ];
    let _ = write!(
        text,
        "\n{}",
        grid(&["ESTIMATE", "NOW", "THEN", "CHANGE"], &sums)
    );
    if !unplaced.is_empty() {
        text.push_str("applications without a place are in neither sum\n");
    }
    if *unknown > 0 {
        let _ = writeln!(
            text,
            "{unknown} applications are in neither sum, because their site has no carbon or price"
        );
    }
    text
}
