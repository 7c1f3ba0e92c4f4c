//! `simulate --trace`: plays a recorded period through the owner's decisions.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueHint};
use jiff::tz::TimeZone;
use krake_model::forecast::HOURS_MAX;
use krake_model::metric::{PlacementDefaultsSpec, built_in, founding_definitions};
use krake_model::{AppKey, Viewed as _};
use krake_replay::{Hints, Replay, Table, Times};
use krake_savings::Report as Savings;
use krake_spec::definitions::{Definitions, check_defaults, check_metric};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::apply;
use crate::cli::args::{Files, duration};
use crate::cli::exit::Exit;
use crate::cli::format::Format;
use crate::cli::output::{Ui, number_text};
use crate::cli::report::{Failure, Outcome, Report};
use crate::cli::savings::{Rows, table};
use crate::cli::session::Session;
use crate::client::Resource;

/// How far ahead prices are known. A day-ahead market publishes them 11 to 35 hours ahead.
const PRICES_KNOWN: usize = 12;
/// The largest trace. Ten years of 30 zones take about 100 MB.
const TRACE_BYTES_MAX: u64 = 256 << 20;

/// Arguments of a replay.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Replay")]
pub struct TraceArgs {
    /// Play this CSV file, or - for stdin: an export of Electricity Maps, ENTSO-E, SMARD or Energy-Charts, or columns such as time,zone,carbon,price; repeatable
    #[arg(long, value_name = "[ZONE=]FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["fail", "set"])]
    pub trace: Vec<PathBuf>,
    /// The time zone of files that name none, such as Europe/Berlin (default: UTC)
    #[arg(long, requires = "trace", value_name = "NAME", value_parser = time_zone)]
    time_zone: Option<TimeZone>,
    /// Leave out the columns whose names contain this text; repeatable
    #[arg(long, requires = "trace", value_name = "TEXT")]
    skip_column: Vec<String>,
    /// Applications, and other Metrics or PlacementDefaults; repeatable (default: the federation's)
    #[arg(short, long, requires = "trace", value_name = "FILE|DIR|-", value_hint = ValueHint::AnyPath)]
    filename: Vec<PathBuf>,
    /// Wrap plain Kubernetes manifests in one Application with this name
    #[arg(long, requires = "filename", value_name = "NAME")]
    name: Option<String>,
    /// With -f: use the sites and metrics of the federation, and not a site for each zone
    #[arg(long, requires = "filename")]
    federation: bool,
    /// How far ahead a metric is published, such as carbon=24h or price=0; later hours are guessed (default: price=12h)
    #[arg(long, requires = "trace", value_name = "METRIC=TIME", value_parser = known, value_delimiter = ',')]
    known: Vec<(String, usize)>,
    /// Score by present values with a stickiness of 0.1, as federations do that were founded without forecasts
    #[arg(long, requires = "trace")]
    old_defaults: bool,
    /// Start each Job at once
    #[arg(long, requires = "trace")]
    no_wait: bool,
    /// How often an application is submitted that has only Jobs
    #[arg(long, requires = "trace", default_value = "24h", value_parser = interval, value_name = "TIME")]
    every: Duration,
    /// What each row is
    #[arg(long, requires = "trace", default_value = "app")]
    by: Rows,
}

fn known(text: &str) -> Result<(String, usize), String> {
    let both = text.split_once('=').and_then(|(metric, time)| {
        let seconds = humantime::parse_duration(time.trim()).ok()?.as_secs();
        let hours = (seconds % 3600 == 0).then_some(seconds as usize / 3600);
        Some((
            metric.trim().to_owned(),
            hours.filter(|hours| *hours <= HOURS_MAX)?,
        ))
    });
    both.ok_or(format!(
        "write METRIC=TIME with 0 to {HOURS_MAX} full hours, such as carbon=24h"
    ))
}

fn time_zone(name: &str) -> Result<TimeZone, &'static str> {
    TimeZone::get(name).map_err(|_| "write the name of a time zone, such as Europe/Berlin")
}

fn interval(text: &str) -> Result<Duration, String> {
    let hourly = Some(duration(text)?).filter(|time| time.as_secs() >= 3600);
    hourly.ok_or_else(|| "must be at least 1h".to_owned())
}

impl TraceArgs {
    /// Whether this is a replay that needs no federation.
    pub fn is_alone(&self) -> bool {
        !self.filename.is_empty() && !self.federation
    }
}

fn invalid(text: impl Into<String>) -> Failure {
    Report::new(Exit::Invalid, "invalid", text.into()).into()
}

/// Reads all traces, and says how each was understood.
fn read_table(ui: Ui, arguments: &TraceArgs) -> Outcome<Table> {
    let mut table = Table::default();
    for trace in &arguments.trace {
        let named = trace.to_str().and_then(|text| text.split_once('='));
        let named = named.filter(|(zone, _)| !trace.exists() && !zone.contains('/'));
        let path = named.map_or(&**trace, |(_, path)| Path::new(path));
        let hints = Hints {
            zone: named.map(|(zone, _)| zone.to_owned()),
            time_zone: arguments.time_zone.clone(),
            skipped: arguments.skip_column.clone(),
        };
        for line in add_file(&mut table, path, &hints)? {
            ui.note(&format!("read {}: {line}", path.display()));
        }
    }
    Ok(table)
}

fn add_file(table: &mut Table, path: &Path, hints: &Hints) -> Outcome<Vec<String>> {
    let failed = |why: String| invalid(format!("cannot play {}: {why}", path.display()));
    let source: Box<dyn std::io::Read> = match path == Path::new("-") {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(path).map_err(|error| failed(error.to_string()))?),
    };
    let mut bytes = Vec::new();
    let read = source.take(TRACE_BYTES_MAX + 1).read_to_end(&mut bytes);
    if read.map_err(|error| failed(error.to_string()))? as u64 > TRACE_BYTES_MAX {
        return Err(failed(format!(
            "it has more than {} MiB",
            TRACE_BYTES_MAX >> 20
        )));
    }
    let text = crate::decode_text(bytes).map_err(|problem| {
        failed(format!(
            "it is no text: {problem}; unpack it, or save it as CSV in UTF-8"
        ))
    })?;
    let understood = table.add(&text, Times::Dated, hints);
    understood.map_err(|error| failed(format!("{error:#}")))
}

fn spec_of<T: DeserializeOwned>(object: &Value) -> Outcome<T> {
    let kind = object["kind"].as_str().unwrap_or_default();
    T::deserialize(&object["spec"]).map_err(|error| {
        invalid(format!(
            "the spec of the {kind} {}: {error}",
            object.view().name()
        ))
    })
}

/// The metrics and defaults of a new federation, with those among the objects in their place.
fn definitions(objects: &[Value], old_defaults: bool) -> Outcome<Definitions> {
    let of_kind = |kind| objects.iter().filter(move |object| object["kind"] == kind);
    let mut specs = built_in(&founding_definitions());
    for metric in of_kind("Metric") {
        specs.insert(metric.view().name().to_owned(), spec_of(metric)?);
    }
    let given = of_kind("PlacementDefaults").next_back().map(spec_of);
    let mut defaults = given
        .transpose()?
        .unwrap_or_else(PlacementDefaultsSpec::founding);
    if old_defaults {
        defaults = PlacementDefaultsSpec::without_forecasts(defaults.weights);
    }
    let definitions = Definitions::new(specs, defaults);
    let specs = &definitions.specs;
    let of_metrics = specs
        .iter()
        .map(|(name, spec)| (&**name, check_metric(name, spec, specs)));
    let of_defaults = (
        "PlacementDefaults",
        check_defaults(&definitions.defaults, &definitions),
    );
    for (name, errors) in of_metrics.chain([of_defaults]) {
        if let Some(error) = errors.first() {
            return Err(invalid(format!(
                "{name}: {}: {}",
                error.path, error.message
            )));
        }
    }
    Ok(definitions)
}

/// The objects of a kind in the federation. Each names its kind.
async fn list(
    session: &Session,
    resource: Resource,
    namespace: Option<&str>,
) -> Outcome<Vec<Value>> {
    let listing = session
        .client
        .list(&resource.collection(namespace), false)
        .await?;
    let mut objects = listing.items;
    for object in &mut objects {
        object["kind"] = resource.kind.clone().into();
    }
    Ok(objects)
}

/// Runs a replay, with the federation of `session` if there is one.
pub async fn run(
    ui: Ui,
    session: Option<&Session>,
    namespace: Option<&str>,
    arguments: &TraceArgs,
    output: &Format,
) -> Outcome {
    let (mut objects, mut sites) = (Vec::new(), None);
    if let Some(session) = session {
        let whole = |kind, plural| list(session, Resource::named(kind, plural, false), None);
        sites = Some(whole("Site", "sites").await?);
        objects = whole("Metric", "metrics").await?;
        objects.extend(whole("PlacementDefaults", "placementdefaults").await?);
        if arguments.filename.is_empty() {
            objects.extend(list(session, Resource::applications(), namespace).await?);
        }
    }
    let (arguments, namespace) = (arguments.clone(), namespace.map(str::to_owned));
    let replayed = apply::blocking(move || {
        if !arguments.filename.is_empty() {
            objects.extend(read_objects(&arguments, namespace.as_deref())?);
        }
        let replayed = replay(ui, &arguments, &objects, sites)?.run();
        replayed.map_err(|error| invalid(format!("{error:#}")))
    });
    let replayed = replayed.await?;
    for note in &replayed.notes {
        ui.note(note);
    }
    let report = &replayed.report;
    ui.out(&if output.is_table() {
        let moves = number_text((100.0 * moves_a_day(report)).round() / 100.0);
        format!(
            "{}\nMoves a day: {moves}. In a replay, a move takes no time.",
            table(report)
        )
    } else {
        let mut value = json!(report);
        value["movesPerDay"] = moves_a_day(report).into();
        output.print(&value)
    })
}

fn moves_a_day(report: &Savings) -> f64 {
    report.total.moves as f64 * 86_400_000.0 / report.until.millis_since(report.since).max(1) as f64
}

fn read_objects(arguments: &TraceArgs, namespace: Option<&str>) -> Outcome<Vec<Value>> {
    let files = Files {
        filename: arguments.filename.clone(),
        name: arguments.name.clone(),
        ..Files::default()
    };
    let documents = apply::read(&files, namespace.unwrap_or("default"), namespace.is_some())?;
    let is_played = |kind| ["Application", "Metric", "PlacementDefaults"].contains(&kind);
    if let Some(other) = documents.iter().find(|one| !is_played(one.kind())) {
        let text = format!("a {} cannot be played", other.kind());
        let report = Report::new(Exit::Invalid, "not-an-application", text);
        let report = other.point(report, "kind", "this is no Application");
        return Err(report.help("wrap plain manifests with --name NAME").into());
    }
    Ok(documents.into_iter().map(|one| one.object).collect())
}

fn replay(
    ui: Ui,
    arguments: &TraceArgs,
    objects: &[Value],
    sites: Option<Vec<Value>>,
) -> Outcome<Replay> {
    let apps = objects.iter().filter(|one| one["kind"] == "Application");
    let apps = apps.map(|app| {
        let namespace = app.view().namespace();
        Ok((AppKey::new(namespace, app.view().name()), spec_of(app)?))
    });
    let apps = apps.collect::<Outcome<Vec<_>>>()?;
    if apps.is_empty() {
        return Err(invalid(
            "there is no application to play: give one with -f FILE",
        ));
    }
    let mut known = BTreeMap::from([("price".to_owned(), PRICES_KNOWN)]);
    known.extend(arguments.known.iter().cloned());
    Ok(Replay {
        table: read_table(ui, arguments)?,
        sites,
        definitions: Arc::new(definitions(objects, arguments.old_defaults)?),
        apps,
        known,
        every: arguments.every,
        waits: !arguments.no_wait,
        by: arguments.by.into(),
    })
}
