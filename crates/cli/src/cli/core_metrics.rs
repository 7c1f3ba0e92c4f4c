//! `core …`: the commands of earlier versions for metrics and their providers.

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use krake_model::Viewed as _;
use serde_json::{Value, json};

use super::args::Reserved;
use super::exit::Exit;
use super::format::{Format, nameless};
use super::output::{Table, cell};
use super::report::{Outcome, Report};
use super::session::Session;
use super::{compat, delete, get, kinds};
use crate::client::{ApplyOptions, Resource};
use crate::manifest::krake::{
    MetricOrigin, MetricSpec, Provider, Sources, System, label, metric_object, scoped, set_origin,
};

/// `core …`
#[derive(Debug, Subcommand)]
pub enum CoreCommand {
    /// Manage metrics, which belong to the whole federation
    #[command(name = "globalmetric", visible_alias = "gm", subcommand)]
    GlobalMetric(MetricCommand),
    /// Manage metrics; the same objects as globalmetric
    #[command(visible_alias = "m", subcommand)]
    Metric(MetricCommand),
    /// Configure and show where sites read the values of metrics
    #[command(name = "globalmetricsprovider", visible_alias = "gmp", subcommand)]
    GlobalMetricsProvider(ProviderCommand),
    /// Configure and show where sites read the values of metrics
    #[command(name = "metricsprovider", visible_alias = "mp", subcommand)]
    MetricsProvider(ProviderCommand),
    /// Roles no longer exist
    #[command(hide = true, aliases = ["rolebinding", "roles", "rolebindings"])]
    Role(Reserved),
}

/// `core metric …`
#[derive(Debug, Subcommand)]
pub enum MetricCommand {
    /// List metrics
    List {
        /// No effect: metrics have no namespaces
        #[arg(short = 'a', long, hide = true)]
        all: bool,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
    },
    /// Show a metric
    Get {
        /// Name of the metric
        name: String,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
    },
    /// Define a metric whose higher values are better
    Create(CreateMetric),
    /// Change a metric
    Update(UpdateMetric),
    /// Delete a metric
    Delete {
        /// Name of the metric
        name: String,
    },
}

/// Arguments of `core metric create`.
#[derive(Debug, Args)]
pub struct CreateMetric {
    /// Name of the metric
    name: String,
    /// Provider that has the values
    #[arg(long = "mp-name", visible_alias = "gmp-name", value_name = "NAME")]
    provider: String,
    /// Name of the metric at the provider [default: the metric's name]
    #[arg(long = "metric-name", value_name = "NAME")]
    query: Option<String>,
    /// Lower end of the range
    #[arg(long, allow_negative_numbers = true, value_name = "NUMBER")]
    min: f64,
    /// Upper end of the range
    #[arg(long, allow_negative_numbers = true, value_name = "NUMBER")]
    max: f64,
    /// The only values that the metric can have
    #[arg(long, num_args = 0.., allow_negative_numbers = true, value_name = "NUMBER")]
    allowed_values: Vec<f64>,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

/// Arguments of `core metric update`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct UpdateMetric {
    /// Name of the metric
    name: String,
    /// Provider that has the values
    #[arg(
        long = "mp-name",
        visible_alias = "gmp-name",
        group = "change",
        value_name = "NAME"
    )]
    provider: Option<String>,
    /// Name of the metric at the provider
    #[arg(long = "metric-name", group = "change", value_name = "NAME")]
    query: Option<String>,
    /// Lower end of the range
    #[arg(
        long,
        group = "change",
        allow_negative_numbers = true,
        value_name = "NUMBER"
    )]
    min: Option<f64>,
    /// Upper end of the range
    #[arg(
        long,
        group = "change",
        allow_negative_numbers = true,
        value_name = "NUMBER"
    )]
    max: Option<f64>,
    /// The only values that the metric can have; without a number: all
    #[arg(long, group = "change", num_args = 0.., allow_negative_numbers = true, value_name = "NUMBER")]
    allowed_values: Option<Vec<f64>>,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

/// `core metricsprovider …`
#[derive(Debug, Subcommand)]
pub enum ProviderCommand {
    /// List the sources from which sites read metrics
    List {
        /// No effect: sources have no namespaces
        #[arg(short = 'a', long, hide = true)]
        all: bool,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "table|json|yaml", value_parser = nameless)]
        output: Format,
    },
    /// Show the sites that read metrics from a source
    Get {
        /// Name of the source
        name: String,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "table|json|yaml", value_parser = nameless)]
        output: Format,
    },
    /// Print the configuration with which sites read the metrics of a provider
    ///
    /// It contains all metrics that name the provider.
    Create(CreateProvider),
    /// Sources are changed at the sites
    Update(ChangeProvider),
    /// Sources are removed at the sites
    Delete(ChangeProvider),
}

/// The system that a provider asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SystemKind {
    /// A Prometheus server.
    Prometheus,
    /// Fixed values.
    Static,
    /// A table of ksqlDB.
    Kafka,
    /// InfluxDB 2.
    Influx,
}

/// Arguments of `core metricsprovider create`.
#[derive(Debug, Args)]
pub struct CreateProvider {
    /// Name of the provider
    name: String,
    /// Type of the provider
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    kind: SystemKind,
    /// Address of the server
    #[arg(long, required_if_eq_any = [("kind", "prometheus"), ("kind", "kafka"), ("kind", "influx")])]
    url: Option<String>,
    /// With static: name and value of a metric; repeatable
    #[arg(short, long = "metric", required_if_eq("kind", "static"), num_args = 2, allow_negative_numbers = true, value_names = ["NAME", "VALUE"])]
    metrics: Vec<String>,
    /// With kafka: table of ksqlDB
    #[arg(long, required_if_eq("kind", "kafka"))]
    table: Option<String>,
    /// With kafka: column with the names of the metrics
    #[arg(long, required_if_eq("kind", "kafka"), value_name = "COLUMN")]
    comparison_column: Option<String>,
    /// With kafka: column with the values
    #[arg(long, required_if_eq("kind", "kafka"), value_name = "COLUMN")]
    value_column: Option<String>,
    /// With influx: not needed, because each site reads its token from a file
    #[arg(long)]
    token: Option<String>,
    /// With influx: organisation
    #[arg(long, required_if_eq("kind", "influx"))]
    org: Option<String>,
    /// With influx: bucket
    #[arg(long, required_if_eq("kind", "influx"))]
    bucket: Option<String>,
    /// No effect: the output is a part of a configuration file
    #[arg(short, long, hide = true)]
    output: Option<String>,
}

/// Arguments of `core metricsprovider update` and `delete`.
#[derive(Debug, Args)]
pub struct ChangeProvider {
    /// Name of the source
    name: String,
    /// Name and value of a fixed metric; repeatable
    #[arg(short, long = "metric", num_args = 2, allow_negative_numbers = true, value_names = ["NAME", "VALUE"])]
    metrics: Vec<String>,
    /// Other flags, which are ignored
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<String>,
}

/// Runs `core …`.
///
/// # Errors
/// When an object does not exist or a node refuses it, and for commands that no longer exist.
pub async fn run(session: &Session, command: &CoreCommand) -> Outcome {
    let own = Some(session.namespace.as_str());
    match command {
        CoreCommand::GlobalMetric(command) => metric(session, command, None).await,
        CoreCommand::Metric(command) => metric(session, command, own).await,
        CoreCommand::GlobalMetricsProvider(command) => provider(session, command, None).await,
        CoreCommand::MetricsProvider(command) => provider(session, command, own).await,
        CoreCommand::Role(_) => Err(compat::reserved("core role").into()),
    }
}

async fn metric(session: &Session, command: &MetricCommand, scope: Option<&str>) -> Outcome {
    match command {
        MetricCommand::List { output, .. } => {
            get::run(session, &compat::get_arguments(&["metrics"], false, output)).await
        }
        MetricCommand::Get { name, output } => {
            let what = ["metrics", name];
            get::run(session, &compat::get_arguments(&what, false, output)).await
        }
        MetricCommand::Create(arguments) => create(session, arguments, scope).await,
        MetricCommand::Update(arguments) => update(session, arguments, scope).await,
        MetricCommand::Delete { name } => {
            delete::run(session, &compat::delete_arguments(&["metric", name], false)).await
        }
    }
}

async fn metrics_kind(session: &Session) -> Outcome<Resource> {
    let served = session.client.resources().await?;
    Ok(kinds::find(&served, "metrics")?.clone())
}

async fn create(session: &Session, arguments: &CreateMetric, scope: Option<&str>) -> Outcome {
    let name = &arguments.name;
    let resource = metrics_kind(session).await?;
    match session.client.get(&resource.object("", name)).await {
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            let message = format!("{} already exists", resource.title(name));
            let report = Report::new(Exit::Conflict, "already-exists", message);
            let help = format!("change it with `krakectl core gm update {name}`");
            return Err(report.help(help).into());
        }
    }
    let spec = MetricSpec {
        min: arguments.min,
        max: arguments.max,
        allowed_values: arguments.allowed_values.clone(),
        provider: MetricOrigin {
            name: scoped(scope, &arguments.provider),
            metric: arguments.query.as_ref().unwrap_or(name).clone(),
        },
    };
    let object = metric_object(name, &spec);
    apply(session, &resource, &object, "created", &arguments.output).await
}

async fn update(session: &Session, arguments: &UpdateMetric, scope: Option<&str>) -> Outcome {
    let name = &arguments.name;
    let resource = metrics_kind(session).await?;
    let stored = session.client.get(&resource.object("", name)).await?;
    let mut object = json!({"apiVersion": "krake.dev/v1", "kind": "Metric", "metadata": {"name": name}, "spec": stored["spec"]});
    // An absent field would be removed.
    for field in ["labels", "annotations"] {
        if let Some(kept) = stored["metadata"].get(field) {
            object["metadata"][field] = kept.clone();
        }
    }
    for (field, value) in [("min", arguments.min), ("max", arguments.max)] {
        if let Some(value) = value {
            object["spec"][field] = value.into();
        }
    }
    if let Some(allowed) = &arguments.allowed_values {
        object["spec"]["allowedValues"] = json!(allowed);
    }
    let provider = arguments.provider.as_ref();
    let provider = provider.map(|provider| scoped(scope, provider));
    set_origin(&mut object, provider.as_deref(), arguments.query.as_deref());
    apply(session, &resource, &object, "configured", &arguments.output).await
}

async fn apply(
    session: &Session,
    resource: &Resource,
    object: &Value,
    done: &str,
    output: &Format,
) -> Outcome {
    // The command names the fields that it changes, so it takes them over from other managers.
    let options = ApplyOptions {
        force: true,
        dry_run: false,
    };
    let applied = session.client.apply_object(resource, object, options);
    let applied = applied.await?;
    let name = object.view().name();
    match output {
        Format::Table | Format::Wide => {
            let title = resource.title(name);
            session.ui.out(&format!("{title} {done}"))?;
        }
        Format::Name => session.ui.out(&resource.title(name))?,
        _ => session.ui.out(&output.print(&applied.object))?,
    }
    let mut sources = Sources::default();
    sources.add(&applied.object);
    if let Some(note) = sources.unmeasured() {
        session.ui.note(&note);
    }
    Ok(())
}

/// Prints what the sites must configure so that the metrics in the manifests get values.
///
/// # Errors
/// When the federation's metrics cannot be read.
pub async fn show_sources(
    session: &Session,
    mut sources: Sources,
    is_offline: bool,
    output: &Format,
) -> Outcome {
    for note in &sources.notes {
        session.ui.note(note);
    }
    if let Some(note) = sources.unmeasured() {
        session.ui.note(&note);
    }
    if !sources.has_providers() {
        return Ok(());
    }
    if !is_offline {
        let path = metrics_kind(session).await?.collection(None);
        for metric in session.client.list(&path, false).await?.items {
            sources.add(&metric);
        }
    }
    let text = sources.configuration();
    if output.is_table() {
        return session.ui.out(&text);
    }
    // Programs read objects from stdout.
    session.ui.note(&text);
    Ok(())
}

/// What to say of providers that are to be deleted.
pub fn elsewhere(providers: &[String]) -> String {
    let names: BTreeSet<String> = providers.iter().map(|name| label(name)).collect();
    let names: Vec<String> = names.into_iter().collect();
    format!(
        "the sites read the values of metrics. To end that, remove {} from [[metric_sources]], or fixed values from [metrics], in /etc/krake/node.toml at each site, and run there: systemctl reload krake-node",
        names.join(", ")
    )
}

/// Reads pairs of names and values.
fn values(words: &[String]) -> Outcome<BTreeMap<String, f64>> {
    let pairs = words.as_chunks::<2>().0.iter().map(|pair| {
        let value = pair[1].parse().ok().filter(|value: &f64| value.is_finite());
        value.map(|value| (pair[0].clone(), value)).ok_or_else(|| {
            let message = format!("`{}` is not a number: write --metric NAME VALUE", pair[1]);
            Report::new(Exit::Usage, "usage", message).into()
        })
    });
    pairs.collect()
}

async fn provider(session: &Session, command: &ProviderCommand, scope: Option<&str>) -> Outcome {
    match command {
        ProviderCommand::List { output, .. } => readings(session, None, output).await,
        ProviderCommand::Get { name, output } => readings(session, Some(name), output).await,
        ProviderCommand::Create(arguments) => {
            let text = |value: &Option<String>| value.clone().unwrap_or_default();
            let url = text(&arguments.url);
            let system = match arguments.kind {
                SystemKind::Prometheus => System::Prometheus { url },
                SystemKind::Static => System::Static {
                    metrics: values(&arguments.metrics)?,
                },
                SystemKind::Kafka => System::Kafka {
                    url,
                    table: text(&arguments.table),
                    comparison_column: text(&arguments.comparison_column),
                    value_column: text(&arguments.value_column),
                },
                SystemKind::Influx => System::Influx {
                    url,
                    org: text(&arguments.org),
                    bucket: text(&arguments.bucket),
                },
            };
            let name = scoped(scope, &arguments.name);
            let sources = Sources::of(Provider { name, system });
            show_sources(session, sources, false, &Format::Table).await
        }
        ProviderCommand::Update(arguments) => {
            let message = "sources of metrics are configured at the sites";
            let mut report = Report::new(Exit::Invalid, "not-here", message);
            let values = values(&arguments.metrics)?;
            if !values.is_empty() {
                let values = values.iter().map(|(name, value)| format!("{name}={value}"));
                let values = values.collect::<Vec<_>>().join(" ");
                report = report.help(format!(
                    "to change values until the node restarts, run at the site: krake-node metrics {values}"
                ));
            }
            let name = label(&arguments.name);
            Err(report
                .help(format!(
                    "change `{name}` under [[metric_sources]], or fixed values under [metrics], in /etc/krake/node.toml at each site, and run there: systemctl reload krake-node"
                ))
                .into())
        }
        ProviderCommand::Delete(arguments) => {
            let message = "sources of metrics are configured at the sites";
            let report = Report::new(Exit::Invalid, "not-here", message);
            Err(report
                .help(elsewhere(std::slice::from_ref(&arguments.name)))
                .into())
        }
    }
}

/// Prints the sources that the sites report, or only those named `name`.
async fn readings(session: &Session, name: Option<&str>, output: &Format) -> Outcome {
    let served = session.client.resources().await?;
    let path = kinds::find(&served, "sites")?.collection(None);
    let sites = session.client.list(&path, false).await?.items;
    let name = name.map(label);
    let mut found = Vec::new();
    for site in &sites {
        let status = &site["status"];
        for (metric, reading) in status["readings"].as_object().into_iter().flatten() {
            if name.as_ref().is_none_or(|name| reading["source"] == **name) {
                found.push(json!({
                    "site": site["metadata"]["name"], "source": reading["source"],
                    "metric": metric, "value": status["metrics"][metric],
                    "measuredAt": reading["measuredAt"], "problem": reading["problem"],
                }));
            }
        }
    }
    let place = "sources are configured at the sites, under [[metric_sources]] in /etc/krake/node.toml; `krake-node metrics test` asks them there";
    if let (Some(name), true) = (&name, found.is_empty()) {
        let message = format!("no site reads metrics from a source `{name}`");
        let report = Report::new(Exit::NotFound, "not-found", message);
        return Err(report.help(place).into());
    }
    if !output.is_table() {
        return session.ui.out(&output.print(&json!({"sources": found})));
    }
    if found.is_empty() {
        session.ui.note("no site reads metrics from a source");
    } else {
        let table = Table::of(&found)
            .column("SITE", |one| cell(&one["site"]))
            .column("SOURCE", |one| cell(&one["source"]))
            .column("METRIC", |one| cell(&one["metric"]))
            .column("VALUE", |one| cell(&one["value"]))
            .column("MEASURED", |one| cell(&one["measuredAt"]))
            .column("PROBLEM", |one| cell(&one["problem"]));
        session.ui.out(&table.to_string())?;
    }
    session.ui.note(place);
    session.footer();
    Ok(())
}
