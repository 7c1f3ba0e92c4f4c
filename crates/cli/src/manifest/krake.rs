//! Metrics and metrics providers of earlier versions of Krake (`api: core`).
//!
//! There, one scheduler asked the providers for all clusters. Here, each site reads its own values.
//! So a metric becomes an object of the federation, and a provider becomes a part of the
//! configuration of the sites' nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use krake_model::Viewed as _;
use krake_model::keys::{PROVIDER, PROVIDER_METRIC};
use krake_model::metric::{Direction, built_in, default_definitions};
use krake_spec::definitions::check_metric;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Document;
use super::check;
use super::load::Part;
use super::yaml::{Node, Tree};
use crate::cli::exit::Exit;
use crate::cli::report::{Failure, Outcome, Report};

/// The kinds that are understood. Those with `Global` belong to no namespace.
const KINDS: [&str; 4] = [
    "GlobalMetric",
    "Metric",
    "GlobalMetricsProvider",
    "MetricsProvider",
];
/// The longest name of a source. With a number, it is still a DNS label.
const LABEL_BYTES_MAX: usize = 59;
/// A source that each node has already, for values that are sent to it.
const PUSHED: &str = "pushed";

/// Where to put the configuration of the sources.
const PLACE: &str = "\
# Each site reads its own values. Add this to the configuration of each site's node, which is
# /etc/krake/node.toml, and run there: systemctl reload krake-node
";

/// The `spec` of a metric.
#[derive(Debug, Clone, Deserialize)]
pub struct MetricSpec {
    /// The lower end of the range.
    pub min: f64,
    /// The upper end of the range, which is always the better one.
    pub max: f64,
    /// The only values that the metric can have; empty for all.
    #[serde(default)]
    pub allowed_values: Vec<f64>,
    /// Where its values come from.
    pub provider: MetricOrigin,
}

/// Where the values of a metric come from.
#[derive(Debug, Clone, Deserialize)]
pub struct MetricOrigin {
    /// The provider.
    pub name: String,
    /// The name of the metric there.
    pub metric: String,
}

/// The system that a provider asks. Secrets are left out.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum System {
    /// A Prometheus server.
    Prometheus {
        /// Its address.
        url: String,
    },
    /// A table of ksqlDB.
    Kafka {
        /// The address of ksqlDB.
        url: String,
        /// The table.
        table: String,
        /// The column with the names of the metrics.
        comparison_column: String,
        /// The column with their values.
        value_column: String,
    },
    /// InfluxDB 2.
    Influx {
        /// Its address.
        url: String,
        /// The organisation.
        org: String,
        /// The bucket.
        bucket: String,
    },
    /// Fixed values.
    Static {
        /// The values by name.
        metrics: BTreeMap<String, f64>,
    },
}

/// A metrics provider.
#[derive(Debug, Clone)]
pub struct Provider {
    /// Its [`scoped`] name.
    pub name: String,
    /// The system that it asks.
    pub system: System,
}

/// A metric, and where its values came from.
#[derive(Debug, Clone)]
struct Measured {
    metric: String,
    /// The [`scoped`] name of the provider.
    provider: String,
    /// The name of the metric there.
    query: String,
}

/// The providers in manifests, and the metrics whose values they have.
#[derive(Debug, Default)]
pub struct Sources {
    providers: Vec<Provider>,
    metrics: Vec<Measured>,
    /// What the user should know of how the objects were read.
    pub notes: Vec<String>,
}

/// The name of a provider with its namespace. Global providers have none.
pub fn scoped(namespace: Option<&str>, name: &str) -> String {
    match namespace {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.to_owned(),
    }
}

/// Whether a document is a metric or a provider of earlier versions.
pub(super) fn is_known(node: &Node) -> bool {
    let kind = node.text("kind").unwrap_or_default();
    let is_core = match node.text("api") {
        Some(api) => api == "core",
        // Other systems have a kind `Metric`, too.
        None => kind != "Metric" && node.get("apiVersion").is_none(),
    };
    is_core && KINDS.contains(&kind)
}

/// The error for another object of earlier versions.
pub(super) fn refuse(part: &Part) -> Option<Report> {
    let kind = part.node.text("kind")?;
    let api = part.node.text("api")?;
    if part.node.get("apiVersion").is_some() {
        return None;
    }
    let instead = match (api, kind) {
        ("core", _) => "leave it out: the admin token has all permissions, and there are no roles",
        ("kubernetes", "Application") => {
            let message = "this application of the Python Krake has no `spec.manifest`";
            let report = Report::new(Exit::Invalid, "not-here", message).help(
                "TOSCA and CSAR are not read: write its Kubernetes objects to a file, and use krakectl apply --name NAME -f FILE",
            );
            return Some(report.at(part.snippet(part.node.place("spec"), "")));
        }
        ("kubernetes", _) => {
            "a cluster belongs to a site: its operator sets the kubeconfig in the node's configuration, and joins the federation"
        }
        ("infrastructure" | "openstack", _) => {
            "leave it out: Krake does not create clusters and machines"
        }
        _ => {
            let message = format!("there is no `api: {api}`");
            let report = Report::new(Exit::Invalid, "unknown-version", message);
            let span = part.node.place("api");
            return Some(report.at(part.snippet(span, "metrics have `api: core`")));
        }
    };
    let message = format!("the kind {kind} of `api: {api}` no longer exists");
    let report = Report::new(Exit::Invalid, "not-here", message).help(instead);
    Some(report.at(part.snippet(part.node.place("kind"), "")))
}

/// The fields of a metric's `spec`.
static METRIC: LazyLock<Value> = LazyLock::new(|| {
    json!({"type": "object", "properties": {
        "min": {"type": "number"},
        "max": {"type": "number"},
        "allowed_values": {"type": "array", "items": {"type": "number"}},
        "provider": texts(&["name", "metric"]),
    }})
});

/// The fields of a provider's `spec`.
static PROVIDER_SPEC: LazyLock<Value> = LazyLock::new(|| {
    let mut influx = texts(&["url", "org", "bucket"]);
    influx["properties"]["token"] = json!({"type": "string", "writeOnly": true});
    let values = json!({"type": "object", "additionalProperties": {"type": "number"}});
    json!({"type": "object", "properties": {
        "type": {"type": "string", "enum": ["prometheus", "kafka", "influx", "static"]},
        "prometheus": texts(&["url"]),
        "kafka": texts(&["url", "table", "comparison_column", "value_column"]),
        "influx": influx,
        "static": {"type": "object", "properties": {"metrics": values}},
    }})
});

fn texts(fields: &[&str]) -> Value {
    let fields = fields
        .iter()
        .map(|field| (*field, json!({"type": "string"})));
    json!({"type": "object", "properties": fields.collect::<BTreeMap<_, _>>()})
}

/// Converts what earlier versions accepted, too: numbers in quotes, and `null` for fields that are
/// not set. Removes secrets, so that no message shows them.
fn relax(schema: &Value, node: &mut Node) {
    match &mut node.tree {
        Tree::Scalar(value) if schema["type"] == "number" => {
            let number = value.as_str().and_then(|text| text.trim().parse().ok());
            if let Some(number) = number.filter(|number: &f64| number.is_finite()) {
                *value = number.into();
            }
        }
        Tree::Scalar(_) => {}
        Tree::List(items) => {
            for item in items {
                relax(&schema["items"], item);
            }
        }
        Tree::Map(entries) => {
            entries.retain(|(key, value)| {
                let is_secret = schema["properties"][&key.text]["writeOnly"] == true;
                value.tree != Tree::Scalar(Value::Null) && !is_secret
            });
            for (key, value) in entries {
                let property = schema["properties"].get(&key.text);
                relax(property.unwrap_or(&schema["additionalProperties"]), value);
            }
        }
    }
}

/// Reads the `spec` of a document with the fields in `schema`.
fn spec_of<T: DeserializeOwned>(
    document: &Document,
    schema: &Value,
    read: impl FnOnce(Value) -> Result<T, String>,
) -> Result<T, Vec<Report>> {
    let spec = document.root().and_then(|root| root.get("spec"));
    let mut spec = spec.cloned().unwrap_or(Node {
        tree: Tree::Map(Vec::new()),
        span: 0..0,
    });
    relax(schema, &mut spec);
    let reports = check::check_fields(document, schema, &spec);
    if !reports.is_empty() {
        return Err(reports);
    }
    read(spec.to_value()).map_err(|problem| {
        let message = format!("{}: {problem}", check::title(document));
        let report = Report::new(Exit::Invalid, "invalid", message);
        vec![document.point(report, "spec", "")]
    })
}

fn system_of(mut spec: Value) -> Result<System, String> {
    let kind = spec["type"].as_str().ok_or("missing field `type`")?;
    let kind = kind.to_owned();
    match spec[&kind].take() {
        Value::Null => Err(format!("missing field `{kind}`")),
        system => serde_json::from_value(json!({kind: system})).map_err(|error| error.to_string()),
    }
}

/// The object of the federation for a metric. Earlier versions always preferred higher values.
pub fn metric_object(name: &str, spec: &MetricSpec) -> Value {
    let mut object = json!({
        "apiVersion": "krake.dev/v1", "kind": "Metric",
        "metadata": {"name": name, "annotations": {
            PROVIDER: spec.provider.name, PROVIDER_METRIC: spec.provider.metric,
        }},
        "spec": {"min": spec.min, "max": spec.max, "direction": Direction::HigherIsBetter},
    });
    if !spec.allowed_values.is_empty() {
        object["spec"]["allowedValues"] = json!(spec.allowed_values);
    }
    object
}

/// Changes where the values of a metric come from.
pub fn set_origin(object: &mut Value, provider: Option<&str>, query: Option<&str>) {
    for (annotation, value) in [(PROVIDER, provider), (PROVIDER_METRIC, query)] {
        if let Some(value) = value {
            object["metadata"]["annotations"][annotation] = value.into();
        }
    }
}

/// The error for a name whose built-in metric has its better end elsewhere. Its new meaning would
/// apply to all applications that use it, and to the values that all sites report.
fn inverted(document: &Document) -> Option<Report> {
    let name = document.name();
    let direction = built_in(&default_definitions()).get(name)?.direction;
    if direction == Direction::HigherIsBetter {
        return None;
    }
    let message = format!(
        "`{name}` is a built-in metric that prefers lower values, and a {} prefers higher ones",
        document.kind()
    );
    let report = Report::new(Exit::Invalid, "built-in-metric", message);
    let report = document.point(report, "metadata.name", "choose another name");
    Some(report.help(format!(
        "to use the built-in one, leave this object out; `krakectl get metric {name} -o yaml` shows it"
    )))
}

/// What a node would refuse in a metric.
fn invalid(document: &Document) -> Vec<Report> {
    let spec = serde_json::from_value(document.object["spec"].clone());
    let errors = spec.map(|spec| check_metric(document.name(), &spec, &BTreeMap::new()));
    let errors = errors.unwrap_or_default().into_iter();
    let errors = errors.map(|error| check::bad_field(document, &error.path, &error.message));
    errors.collect()
}

/// Replaces the metrics of earlier versions by objects of the federation, and takes the providers
/// out. `namespace` is that of objects that name none.
///
/// # Errors
/// Everything that is wrong with these objects.
pub fn translate(documents: Vec<Document>, namespace: &str) -> Outcome<(Vec<Document>, Sources)> {
    let mut sources = Sources::default();
    let (mut kept, mut reports) = (Vec::new(), Vec::new());
    let (mut names, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for mut document in documents {
        let is_old = document.root().is_some_and(is_known);
        let is_global = document.kind().starts_with("Global");
        let own = Some(document.namespace()).filter(|own| !own.is_empty());
        let own = own.unwrap_or(namespace).to_owned();
        let scope = (!is_global).then_some(own.as_str());
        if is_old && document.kind().ends_with("Provider") {
            match spec_of(&document, &PROVIDER_SPEC, system_of) {
                Ok(system) => sources.providers.push(Provider {
                    name: scoped(scope, document.name()),
                    system,
                }),
                Err(more) => reports.extend(more),
            }
            continue;
        }
        if is_old {
            reports.extend(inverted(&document));
            let read = |spec| serde_json::from_value(spec).map_err(|error| error.to_string());
            match spec_of::<MetricSpec>(&document, &METRIC, read) {
                Ok(mut spec) => {
                    spec.provider.name = scoped(scope, &spec.provider.name);
                    document.object = metric_object(document.name(), &spec);
                    sources.add(&document.object);
                    reports.extend(invalid(&document));
                }
                Err(more) => reports.extend(more),
            }
            namespaces.extend(scope.map(|own| format!("`{own}`")));
        }
        if document.kind() == "Metric" && !names.insert(document.name().to_owned()) {
            let message = format!("the metric `{}` appears twice", document.name());
            let report = Report::new(Exit::Invalid, "duplicate", message);
            let report = document.point(report, "metadata.name", "here again");
            reports.push(report.help("metrics have no namespaces: rename one of the two"));
        }
        kept.push(document);
    }
    if !reports.is_empty() {
        return Err(Failure::all(reports));
    }
    if !namespaces.is_empty() {
        let namespaces = namespaces.into_iter().collect::<Vec<_>>().join(", ");
        sources.notes.push(format!(
            "metrics have no namespaces: those of {namespaces} apply to the whole federation"
        ));
    }
    Ok((kept, sources))
}

/// Replaces the kind of metrics of earlier versions, and takes the providers out: for commands that
/// only need to know which objects are meant. Returns the providers' names.
pub fn identify(documents: &mut Vec<Document>) -> Vec<String> {
    let mut providers = Vec::new();
    documents.retain_mut(|document| {
        if !document.root().is_some_and(is_known) {
            return true;
        }
        if document.kind().ends_with("Provider") {
            providers.push(document.name().to_owned());
            return false;
        }
        let metadata = json!({"name": document.object["metadata"]["name"]});
        document.object =
            json!({"apiVersion": "krake.dev/v1", "kind": "Metric", "metadata": metadata});
        true
    });
    providers
}

/// A `[[metric_sources]]` of a node's configuration.
#[derive(Default, Serialize)]
struct SourceTable<'a> {
    name: String,
    #[serde(rename = "type")]
    kind: &'static str,
    url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    password_file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    org: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    comparison_column: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_column: Option<&'a str>,
    metrics: BTreeMap<&'a str, String>,
}

/// The name of a provider or an application as a DNS label.
pub fn label(provider: &str) -> String {
    let name = provider.rsplit('/').next().unwrap_or_default();
    let name = name.to_lowercase();
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let name = name.trim_matches('-');
    let name = name.get(..LABEL_BYTES_MAX).unwrap_or(name);
    match name.trim_end_matches('-') {
        "" => "source".to_owned(),
        name => name.to_owned(),
    }
}

/// A text in a Flux query.
fn flux(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace("${", "\\${"))
}

/// Splits a URL into one without credentials, and the user that it names.
fn without_password(url: &str) -> (String, Option<String>) {
    match reqwest::Url::parse(url) {
        Ok(mut parsed) if !parsed.username().is_empty() || parsed.password().is_some() => {
            let user = parsed.username().to_owned();
            // Both only fail for URLs that cannot have credentials.
            let _ = parsed.set_username("");
            let _ = parsed.set_password(None);
            (parsed.to_string(), Some(user))
        }
        _ => (url.to_owned(), None),
    }
}

fn is_local(url: &str) -> bool {
    let url = reqwest::Url::parse(url).ok();
    let host = url.as_ref().and_then(reqwest::Url::host_str);
    host.is_some_and(|host| host == "localhost" || host.starts_with("127.") || host == "[::1]")
}

fn toml_of(value: &impl Serialize) -> String {
    // Only texts and finite numbers are written, which TOML has.
    toml::to_string(value).unwrap_or_default()
}

impl Provider {
    /// The `[[metric_sources]]` for a server, with comments. `None` for fixed values.
    fn table(&self, name: String, metrics: &[&Measured]) -> Option<String> {
        let mut table = SourceTable::default();
        let (kind, url) = match &self.system {
            System::Static { .. } => return None,
            System::Prometheus { url } => ("prometheus", url),
            System::Kafka {
                url,
                table: rows,
                comparison_column,
                value_column,
            } => {
                table.table = Some(rows);
                table.comparison_column = Some(comparison_column);
                table.value_column = Some(value_column);
                ("ksqldb", url)
            }
            System::Influx { url, org, .. } => {
                table.org = Some(org);
                table.token_file = Some(format!("/etc/krake/{name}.token"));
                ("influxdb", url)
            }
        };
        let (url, user) = without_password(url);
        let mut text = String::new();
        if is_local(&url) {
            text.push_str("# This address now means the machine of each site's node.\n");
        }
        if let Some(user) = user.filter(|_| table.token_file.is_none()) {
            table.user = Some(user);
            table.password_file = Some(format!("/etc/krake/{name}.password"));
        }
        let secrets = [
            ("token", &table.token_file),
            ("password", &table.password_file),
        ];
        for (secret, file) in secrets {
            if let Some(file) = file {
                text.push_str(&format!(
                    "# Write the {secret} to {file}, which only the node's user may read.\n"
                ));
            }
        }
        (table.name, table.kind, table.url) = (name, kind, url);
        let query = |measured: &&Measured| match &self.system {
            System::Influx { bucket, .. } => format!(
                "from(bucket: {}) |> range(start: -1h) |> filter(fn: (r) => r._measurement == {}) |> last()",
                flux(bucket),
                flux(&measured.query)
            ),
            _ => measured.query.clone(),
        };
        let metrics = metrics.iter();
        table.metrics = metrics.map(|one| (&*one.metric, query(one))).collect();
        let is_empty = table.metrics.is_empty();
        text.push_str(&toml_of(&BTreeMap::from([("metric_sources", [table])])));
        if is_empty {
            text.push_str("# METRIC = \"QUERY\"\n");
        }
        Some(text)
    }
}

impl Sources {
    /// A single provider.
    pub fn of(provider: Provider) -> Self {
        Self {
            providers: vec![provider],
            ..Self::default()
        }
    }

    /// Whether there is a provider.
    pub fn has_providers(&self) -> bool {
        !self.providers.is_empty()
    }

    /// Adds a metric of the federation if it says where its values came from, and is not known yet.
    pub fn add(&mut self, object: &Value) {
        let annotation = |name: &str| object.view().annotation(name);
        let metric = object.view().try_name();
        let origin = annotation(PROVIDER).zip(annotation(PROVIDER_METRIC));
        if let (Some(metric), Some((provider, query))) = (metric, origin)
            && !self.metrics.iter().any(|known| known.metric == metric)
        {
            self.metrics.push(Measured {
                metric: metric.to_owned(),
                provider: provider.to_owned(),
                query: query.to_owned(),
            });
        }
    }

    /// What to do for metrics whose provider is not among these.
    pub fn unmeasured(&self) -> Option<String> {
        let has = |name: &str| self.providers.iter().any(|provider| provider.name == name);
        let missing = self.metrics.iter().filter(|one| !has(&one.provider));
        let missing: BTreeSet<&str> = missing.map(|one| &*one.provider).collect();
        let missing = missing.into_iter().map(|name| format!("`{name}`"));
        let missing = missing.collect::<Vec<_>>().join(", ");
        (!missing.is_empty()).then(|| {
            format!(
                "each site reads the values of these metrics itself. For the configuration of the sites, apply the manifest of the provider {missing}, too, or use `krakectl core gmp create`"
            )
        })
    }

    /// The values for `[metrics]` of a node's configuration, with a comment for each missing one.
    fn fixed(&self) -> String {
        let (mut values, mut comments) = (BTreeMap::new(), String::new());
        for provider in &self.providers {
            let System::Static { metrics } = &provider.system else {
                continue;
            };
            let mut unused = metrics.clone();
            let named = |one: &&Measured| one.provider == provider.name;
            for Measured { metric, query, .. } in self.metrics.iter().filter(named) {
                unused.remove(query);
                match metrics.get(query) {
                    Some(value) => {
                        values.insert(metric.clone(), *value);
                    }
                    None => comments.push_str(&format!(
                        "# {metric}: the provider has no value `{query}`.\n"
                    )),
                }
            }
            for (name, value) in unused {
                values.entry(name).or_insert(value);
            }
        }
        if values.is_empty() && comments.is_empty() {
            return String::new();
        }
        let values = toml_of(&BTreeMap::from([("metrics", values)]));
        format!(
            "# If there is a table [metrics] already, add these lines to it.\n{comments}{values}"
        )
    }

    /// The part of a node's configuration that reads the values of the metrics, with comments that
    /// say where to put it.
    pub fn configuration(&self) -> String {
        let mut parts = vec![PLACE.to_owned(), self.fixed()];
        let mut names = BTreeSet::from([PUSHED.to_owned()]);
        for provider in &self.providers {
            let first = label(&provider.name);
            let more = (2..).map(|number| format!("{first}-{number}"));
            let mut free = std::iter::once(first.clone()).chain(more);
            let name = free.find(|name| !names.contains(name)).unwrap_or_default();
            let named = self.metrics.iter();
            let named = named.filter(|one| one.provider == provider.name);
            let table = provider.table(name.clone(), &named.collect::<Vec<_>>());
            if table.is_some() {
                names.insert(name);
            }
            parts.extend(table);
        }
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::super::load::{Source, documents};
    use super::super::wrap::Wrap;
    use super::*;

    fn read(text: &str) -> Outcome<(Vec<Document>, Sources)> {
        let source = Source {
            name: "metrics.yaml".to_owned(),
            text: text.into(),
        };
        translate(documents(vec![source], &Wrap::default())?, "team")
    }

    fn slugs(text: &str) -> Vec<String> {
        let failure = read(text).unwrap_err();
        failure.reports.into_iter().map(|one| one.slug).collect()
    }

    /// One provider of each type. One of them has the name of another, in a namespace.
    const ALL: &str = r#"
{api: core, kind: GlobalMetricsProvider, metadata: {name: main}, spec: {type: prometheus, prometheus: {url: "http://localhost:9090"}}}
---
{api: core, kind: MetricsProvider, metadata: {name: main}, spec: {type: prometheus, prometheus: {url: "https://reader:hidden@prometheus.example.org/team"}}}
---
{api: core, kind: GlobalMetricsProvider, metadata: {name: Old_Influx}, spec: {type: influx, influx: {url: "http://influx.example.org:8086", token: hidden, org: power, bucket: "site \"a\""}}}
---
{api: core, kind: GlobalMetricsProvider, metadata: {name: ksql}, spec: {type: kafka, kafka: {url: "http://ksql.example.org:8088", table: heat, comparison_column: zone, value_column: demand}}}
---
{api: core, kind: GlobalMetricsProvider, metadata: {name: fixed}, spec: {type: static, static: {metrics: {cost: "0.9", unused: 3}}}}
---
{api: core, kind: GlobalMetric, metadata: {name: load_kw}, spec: {min: 0, max: 5, allowed_values: [], provider: {name: main, metric: power_kw}}}
---
{api: core, kind: Metric, metadata: {name: team_kw}, spec: {min: 0, max: 5, provider: {name: main, metric: team_kw}}}
---
{api: core, kind: GlobalMetric, metadata: {name: green}, spec: {min: 0, max: 1, provider: {name: Old_Influx, metric: green_ratio}}}
---
{api: core, kind: GlobalMetric, metadata: {name: heat_1}, spec: {min: 0, max: 5, provider: {name: ksql, metric: zone-1}}}
---
{api: core, kind: GlobalMetric, metadata: {name: electricity}, spec: {min: 0, max: 1, provider: {name: fixed, metric: cost}}}
---
{api: core, kind: GlobalMetric, metadata: {name: nothing}, spec: {min: 0, max: 1, provider: {name: fixed, metric: gone}}}
"#;

    #[test]
    fn each_provider_becomes_configuration_without_its_secrets() {
        let (metrics, sources) = read(ALL).unwrap();
        assert_eq!(metrics.len(), 6);
        assert_eq!(sources.unmeasured(), None);
        let text = sources.configuration();
        assert!(!text.contains("hidden"), "{text}");
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        std::fs::write(&file, format!("site.name = \"a\"\n{text}")).unwrap();
        let config = krake_node::config::Config::load(Some(&file), Vec::new(), &[]).unwrap();
        assert_eq!((config.metric_sources.len(), config.metrics.len()), (4, 2));
        insta::assert_snapshot!(text);
    }

    #[test]
    fn what_earlier_versions_accepted_and_printed_is_read() {
        let text = "- api: core
  kind: GlobalMetric
  metadata: {created: '2024-01-01T00:00:00+00:00', deleted: null, name: heat, namespace: null, owners: []}
  spec: {min: '0', max: 5.0, allowed_values: ['0', 1, 4], provider: {metric: heat, name: p}}
";
        let (metrics, sources) = read(text).unwrap();
        let expected = json!({
            "apiVersion": "krake.dev/v1", "kind": "Metric",
            "metadata": {"name": "heat", "annotations": {PROVIDER: "p", PROVIDER_METRIC: "heat"}},
            "spec": {"min": 0.0, "max": 5.0, "direction": "higherIsBetter", "allowedValues": [0.0, 1.0, 4.0]},
        });
        assert_eq!(metrics[0].object, expected);
        assert!(sources.unmeasured().unwrap().contains("`p`"));
    }

    #[test]
    fn wrong_objects_are_refused_with_their_place() {
        let metric = |name: &str, spec: &str| {
            format!(
                "{{api: core, kind: Metric, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n---\n"
            )
        };
        let good = "min: 0, max: 1, provider: {name: a, metric: b}";
        assert!(read(&metric("heat", good)).is_ok());
        for (text, slug) in [
            (
                metric("heat", &good.replace("max", "maxx")),
                "unknown-field",
            ),
            (
                metric("heat", &good.replace("max: 1", "max: much")),
                "wrong-type",
            ),
            (metric("heat", &good.replace("max: 1, ", "")), "invalid"),
            (metric("latency", good), "built-in-metric"),
            (metric("heat.1", good), "invalid"),
            (metric("heat", &good.replace("max: 1", "max: 0")), "invalid"),
            (
                metric("heat", good) + &metric("heat", good).replace("Metric", "GlobalMetric"),
                "duplicate",
            ),
            (
                "{api: core, kind: MetricsProvider, metadata: {name: p}, spec: {type: influx}}"
                    .to_owned(),
                "invalid",
            ),
            (
                "{api: core, kind: Role, metadata: {name: p}}".to_owned(),
                "not-here",
            ),
            (
                metric("heat", good).replace("core", "Core"),
                "unknown-version",
            ),
            (
                "{api: kubernetes, kind: Application, metadata: {name: p}}".to_owned(),
                "not-here",
            ),
        ] {
            assert_eq!(slugs(&text), [format!("krake::{slug}")], "{text}");
        }
        assert!(
            read(&metric("erf", good)).is_ok(),
            "its direction is the same"
        );
    }

    #[test]
    fn names_of_sources_are_dns_labels() {
        for (provider, name) in [
            ("static_provider", "static-provider"),
            ("team/Main.1", "main-1"),
            ("__", "source"),
            (&"a".repeat(200), &"a".repeat(LABEL_BYTES_MAX)),
        ] {
            assert_eq!(label(provider), name);
        }
    }
}
