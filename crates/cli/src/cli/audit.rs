//! `audit`: who did what.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::args::duration;
use super::format::{Format, nameless};
use super::output::{Grid, Table, cell};
use super::report::Outcome;
use super::session::Session;
use crate::client::encode;

/// Time between two looks for new records.
const LOOK: Duration = Duration::from_secs(2);
/// How far each look goes back. Records arrive out of order, and the clocks of nodes differ.
const OVERLAP: Duration = Duration::from_secs(120);

/// Arguments of `audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Only the requests of this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only refused requests
    #[arg(long)]
    refused: bool,
    /// Only records that are not older than this, such as 30m or 7d
    #[arg(long, value_parser = duration, value_name = "TIME")]
    since: Option<Duration>,
    /// The number of records, counted from the newest
    #[arg(long, default_value_t = 100, value_name = "N")]
    limit: usize,
    /// Keep printing new records; with -o json, one on each line
    #[arg(short, long)]
    follow: bool,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "table|json|yaml", value_parser = nameless)]
    output: Format,
}

async fn read(
    session: &Session,
    arguments: &AuditArgs,
    since: Option<Duration>,
    limit: usize,
) -> Outcome<Vec<Value>> {
    let since = since.map(|since| (jiff::Timestamp::now() - since).to_string());
    let pairs = [
        ("user", arguments.user.as_deref()),
        (
            "namespace",
            session.namespace_fixed.then_some(&*session.namespace),
        ),
        ("verdict", arguments.refused.then_some("refused")),
        ("since", since.as_deref()),
    ];
    let pairs = pairs
        .iter()
        .filter_map(|(key, value)| Some(format!("&{key}={}", encode((*value)?))));
    let path = format!("/v1/audit?limit={limit}{}", pairs.collect::<String>());
    let mut answer = session.client.get(&path).await?;
    Ok(serde_json::from_value(answer["records"].take()).unwrap_or_default())
}

fn table<'a>(records: impl IntoIterator<Item = &'a Value>) -> Table<&'a Value> {
    let field = |name: &'static str| move |record: &Value| cell(&record[name]);
    Table::of(records)
        .column("TIME", field("time"))
        .column("USER", field("user"))
        .column("VERB", field("verb"))
        .column("RESOURCE", field("resource"))
        .column("OBJECT", |record| {
            let names = [&record["namespace"], &record["name"]].map(Value::as_str);
            cell(&Vec::from_iter(names.into_iter().flatten()).join("/").into())
        })
        .column("VERDICT", field("verdict"))
        .column("NODE", field("site"))
        .column("ADDRESS", field("address"))
        .column("DETAIL", field("detail"))
}

/// Runs the command.
///
/// # Errors
/// When a node refuses, or none answers.
pub async fn run(session: &Session, arguments: &AuditArgs) -> Outcome {
    let mut records = read(session, arguments, arguments.since, arguments.limit).await?;
    let mut grid = Grid::new(table([]).headings);
    if !arguments.follow && !arguments.output.is_table() {
        return session
            .ui
            .out(&arguments.output.print(&json!({"records": records})));
    }
    let id = |record: &Value| record["id"].as_str().unwrap_or_default().to_owned();
    // Older records were left out on purpose.
    let oldest = records.first().map(id).unwrap_or_default();
    let (mut shown, mut is_first) = (BTreeSet::new(), true);
    loop {
        let new = records
            .iter()
            .filter(|one| id(one) >= oldest && !shown.contains(&id(one)));
        let text = match &arguments.output {
            Format::Json => new
                .map(|record| super::output::to_json_line(record) + "\n")
                .collect(),
            Format::Yaml => new
                .map(|record| format!("---\n{}", Format::Yaml.print(record)))
                .collect(),
            _ => grid.render(&table(new).rows, is_first),
        };
        session.ui.out(&text)?;
        if !arguments.follow {
            return Ok(());
        }
        (shown, is_first) = (records.iter().map(id).collect(), false);
        tokio::time::sleep(LOOK).await;
        records = read(session, arguments, Some(OVERLAP), usize::MAX).await?;
    }
}
