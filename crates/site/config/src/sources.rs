//! File, environment variables and flags, merged into one tree of known keys.

use std::io::Read;
use std::path::{Path, PathBuf};

use krake_metric_sources::config::{QUERY_KEYS, SOURCE_KEYS};
use toml::{Table, Value};

use crate::ConfigError;

/// The largest size of a configuration file in bytes. A wrong path may lead to anything.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// The longest line of the file that is shown in an error, in bytes.
const LINE_BYTES_MAX: usize = 240;
/// Prefix of environment variables.
const ENV_PREFIX: &str = "KRAKE_";

/// The configuration file of the machine's node.
pub const SYSTEM_FILE: &str = "/etc/krake/node.toml";

/// Every key with its help text. Flags, `krake-node config keys` and the suggestions for mistyped
/// keys come from here.
pub fn keys() -> impl Iterator<Item = &'static (&'static str, &'static str)> + Clone {
    OF_NODE.iter().chain(&krake_gateway::config::KEYS)
}

const OF_NODE: &[(&str, &str)] = &[
    (
        "site.name",
        "The site's name, unique in the federation (a DNS-1123 label)",
    ),
    ("site.operator", "The organisation that runs the site"),
    (
        "site.labels",
        "Labels that constraints see, as a TOML table",
    ),
    (
        "site.home_for",
        "Namespaces whose applications may call the site home, as an array; default: all",
    ),
    (
        "site.open",
        "All users trust each other: their pods reach other namespaces and the site's network, and pod_rights is baseline by default",
    ),
    ("site.location.place", "City, for people"),
    ("site.location.country", "ISO 3166-1 alpha-2"),
    (
        "site.location.grid_zone",
        "Electricity grid zone, such as DE, NO1 or SE-SE3",
    ),
    ("site.location.latitude", "Degrees north"),
    ("site.location.longitude", "Degrees east"),
    (
        "node.data_dir",
        "Where the node keeps its key, its catalog and its assignments",
    ),
    ("node.log", "Log filter, such as info,krake_node=debug"),
    ("node.log_format", "text or json"),
    (
        "node.resolver",
        "IP:PORT of the DNS server that finds the proofs of host names (default: gateway.acme_resolver, or the machine's)",
    ),
    (
        "api.listen",
        "Addresses of the API, as an array of IP:PORT; TLS is required except on loopback",
    ),
    (
        "api.advertise",
        "HOST:PORT at which users reach the API, as an array (default: api.listen; for 0.0.0.0 the machine's own address)",
    ),
    (
        "api.tls_cert_file",
        "Certificate of the API with its chain (PEM), read again when it changes (default: the node makes one)",
    ),
    ("api.tls_key_file", "The key of api.tls_cert_file (PEM)"),
    (
        "api.socket",
        "Path of the API's Unix socket (default: DATA_DIR/api.sock)",
    ),
    (
        "peers.listen",
        "IP:PORT for other nodes, QUIC (udp) and TCP on the same number",
    ),
    (
        "peers.advertise",
        "HOST:PORT at which other nodes reach this one, also behind a router (default: peers.listen; for 0.0.0.0 the machine's own address)",
    ),
    (
        "peers.contacts",
        "Current addresses of sites whose address in the federation is old, as a table: bergen = HOST:PORT",
    ),
    (
        "backends",
        "Array of {name, kind, kubeconfig, context, real_names, reserved_names, namespace_template, pod_security, pod_rights, allowed_rights, allowed_cluster_roles, namespaces, cluster_scoped_kinds, denied_kinds, allowed_external_ips, allowed_priority_classes, allowed_device_classes, reachable_networks, reachable_namespaces, allowed_sources, labels, metrics, lost_after, grows_to, shells, keep_volumes_for, images, transfers, transfer_rate, mover_image, snapshot_class, snapshot_interval, guard_namespace}; pod_rights is any, baseline or strict; allowed_rights are such as \"update configmaps\"; grows_to is {cpu, memory, machine = {cpu, memory}} of a cluster that adds machines by itself; kind is kubernetes, openstack or vsphere, and docs/backends/ has the keys of each",
    ),
    (
        "metrics",
        "Raw values of the site's metrics, as a table: carbon, price, pue, erf, load, …",
    ),
    (
        "metric_sources",
        "Array of systems from which the site reads metrics, each with these keys:",
    ),
    (
        "grid.provider",
        "Gets carbon and price of site.location.grid_zone from the internet, with their forecasts: energy-charts, neso or electricity-maps. A value or source of your own wins",
    ),
    (
        "grid.token_file",
        "File with the token for electricity-maps; it is read again when it changes",
    ),
    (
        "grid.url",
        "Address of a mirror or reverse proxy of the provider (default: the provider's own)",
    ),
    (
        "capacity.cpu",
        "Offer at most this much CPU of each backend (a quantity)",
    ),
    (
        "capacity.memory",
        "Offer at most this much memory of each backend (a quantity)",
    ),
    (
        "capacity.pods",
        "Offer at most this many pods at each backend",
    ),
    (
        "watts.core",
        "Estimated watts of one requested core, without PUE (default: 5)",
    ),
    (
        "watts.gib",
        "Estimated watts of one requested GiB of memory (default: 0.4)",
    ),
    (
        "watts.gpu",
        "Estimated watts of one requested GPU (default: 250)",
    ),
    (
        "power.limit",
        "Name of the metric with the watts that applications may draw, such as power_limit",
    ),
    (
        "power.wanted",
        "Name of the metric with the watts that the site wants drawn, such as power_wanted",
    ),
    (
        "federation.name",
        "Name of a new federation (krake-node init)",
    ),
    (
        "federation.shards",
        "Shards of a new federation's catalog; the number can never change (krake-node init)",
    ),
    (
        "federation.limit_operators",
        "Limit each node's socket to its own site (krake-node init and restore); default: all but the founder's, or as in the backup",
    ),
    (
        "defaults.detect_after",
        "Silence after which a site counts as lost. Use the same defaults at every site: a node applies its own to the applications of the groups that it leads",
    ),
    (
        "defaults.ready_timeout",
        "Time a new copy may take to become ready",
    ),
    (
        "defaults.overlap",
        "Time for which both copies of a move run after the new one is ready (default: 30s)",
    ),
    (
        "defaults.reschedule_interval",
        "Time between two comparisons of all sites for an application",
    ),
    (
        "defaults.hold_for",
        "How long another site must have been better before an application moves",
    ),
    (
        "defaults.max_metric_age",
        "Reports older than this are not used",
    ),
    (
        "limits.report_interval",
        "Time between two reports of this site",
    ),
    (
        "limits.reservation_ttl",
        "How long a reservation holds capacity",
    ),
    (
        "limits.reserve_after",
        "How long smaller applications may overtake the head of a queue",
    ),
    (
        "testnet.fault_injection",
        "Accept faults through the Unix socket: for krake-testnet only",
    ),
    (
        "testnet.hour",
        "Time that reports of energy count as an hour: for krake-testnet only",
    ),
    (
        "testnet.day_file",
        "File with the start and the end of the played day, to which reports keep: for krake-testnet only",
    ),
];

/// The configuration file to read: `named`, or else `system` if it exists.
pub fn file_of(named: Option<PathBuf>, system: &Path) -> Option<PathBuf> {
    // Without permission to look, reading the file reports that.
    let is_there = || !matches!(system.try_exists(), Ok(false));
    named.or_else(|| is_there().then(|| system.to_owned()))
}

/// Reads a configuration file into a tree of known keys.
///
/// # Errors
/// When it cannot be read, is not TOML, or has an unknown key.
pub fn read_file(path: &Path) -> Result<Table, ConfigError> {
    let read = |source| ConfigError::Read {
        path: path.to_owned(),
        source,
    };
    let no_text = |problem: String| ConfigError::NoText {
        path: path.to_owned(),
        problem,
    };
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(read)?;
    file.take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(read)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(no_text(format!(
            "has more than {FILE_BYTES_MAX} bytes; is it the right file?"
        )));
    }
    let text = String::from_utf8(bytes)
        .map_err(|_| no_text("is not UTF-8 text; is it the right file?".to_owned()))?;
    let table: Table = text
        .parse()
        .map_err(|error: toml::de::Error| syntax(path, &text, &error))?;
    check_keys(&table, "", &path.display().to_string())?;
    Ok(table)
}

/// A syntax error with its place.
fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let at = error.span().map_or(0, |span| span.start);
    let before = text.get(..at).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |at| at + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    ConfigError::Syntax {
        path: path.to_owned(),
        line: before.matches('\n').count() + 1,
        column: before[start..].chars().count() + 1,
        problem: error.message().replace('\n', ", "),
        shown: (line.len() <= LINE_BYTES_MAX).then(|| line.to_owned()),
    }
}

/// Refuses keys that no entry of [`keys`] names, so that the message can suggest one.
fn check_keys(table: &Table, prefix: &str, origin: &str) -> Result<(), ConfigError> {
    for (name, value) in table {
        let key = if prefix.is_empty() {
            name.clone()
        } else {
            format!("{prefix}.{name}")
        };
        if is_leaf(&key) {
            check_source_keys(&key, value, origin)?;
            continue;
        }
        let is_section = keys().any(|(known, _)| known.starts_with(&format!("{key}.")));
        match value {
            Value::Table(inner) if is_section => check_keys(inner, &key, origin)?,
            _ => return Err(unknown(&key, origin)),
        }
    }
    Ok(())
}

/// Refuses unknown keys in `[[metric_sources]]`. The TOML library would only list the known ones.
fn check_source_keys(key: &str, value: &Value, origin: &str) -> Result<(), ConfigError> {
    let sources = value.as_array().filter(|_| key == "metric_sources");
    let sources = sources.into_iter().flatten();
    for source in sources.filter_map(Value::as_table) {
        let known = SOURCE_KEYS.iter().map(|(known, _)| *known);
        check_names(source, key, known, origin)?;
        let metrics = source.get("metrics").and_then(Value::as_table);
        for (name, query) in metrics.into_iter().flatten() {
            if let Some(query) = query.as_table() {
                let prefix = format!("{key}.metrics.{name}");
                check_names(query, &prefix, QUERY_KEYS.iter().copied(), origin)?;
            }
        }
    }
    Ok(())
}

/// Refuses keys of a table that are not among `known`.
fn check_names(
    table: &Table,
    prefix: &str,
    known: impl Iterator<Item = &'static str> + Clone,
    origin: &str,
) -> Result<(), ConfigError> {
    let is_unknown = |name: &&String| !known.clone().any(|known| known == *name);
    match table.keys().find(is_unknown) {
        None => Ok(()),
        Some(name) => Err(ConfigError::UnknownKey {
            key: format!("{prefix}.{name}"),
            origin: origin.to_owned(),
            suggestion: nearest(name, known).map(|known| format!("{prefix}.{known}")),
        }),
    }
}

/// The known name that `name` most likely stands for.
fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    known
        .map(|known| (strsim::damerau_levenshtein(known, name), known))
        .min()
        .filter(|(distance, known)| *distance <= (known.len() / 3).clamp(1, 3))
        .map(|(_, known)| known)
}

/// The value of a key such as `site.name`.
pub fn value_at<'a>(tree: &'a Table, key: &str) -> Option<&'a Value> {
    let (first, rest) = key
        .split_once('.')
        .map_or((key, None), |(first, rest)| (first, Some(rest)));
    let value = tree.get(first)?;
    match rest {
        None => Some(value),
        Some(rest) => value_at(value.as_table()?, rest),
    }
}

/// The section and the resource of a key such as `capacity.nvidia.com/gpu`.
fn of_device(key: &str) -> Option<[&str; 2]> {
    let (section, name) = key.split_once('.')?;
    let name = name.trim_matches('"');
    let is_part = |part: &str| {
        !part.is_empty()
            && part
                .chars()
                .all(|one| one.is_ascii_alphanumeric() || "-_.".contains(one))
    };
    let is_device = name
        .split_once('/')
        .is_some_and(|(domain, own)| is_part(domain) && is_part(own));
    (matches!(section, "capacity" | "watts") && is_device).then_some([section, name])
}

/// Whether `key` is a whole key, or lies inside one that holds a table (`metrics.carbon`).
fn is_leaf(key: &str) -> bool {
    of_device(key).is_some()
        || keys().any(|(known, _)| {
            key == *known
                || (matches!(*known, "metrics" | "site.labels" | "peers.contacts")
                    && key.starts_with(&format!("{known}.")))
        })
}

fn unknown(key: &str, origin: &str) -> ConfigError {
    // Sections count, too, because a mistyped section is not similar to any whole key.
    let sections =
        keys().filter_map(|(known, _)| known.rsplit_once('.').map(|(section, _)| section));
    let known = keys().map(|(known, _)| *known).chain(sections);
    ConfigError::UnknownKey {
        key: key.to_owned(),
        origin: origin.to_owned(),
        suggestion: match key {
            "capacity.gpu" | "capacity.gpus" => Some("capacity.\"nvidia.com/gpu\"".to_owned()),
            _ => nearest(key, known).map(str::to_owned),
        },
    }
}

/// `KRAKE_SITE__NAME` → `site.name`. Variables of krakectl (`KRAKE_SERVER`, …) have no `__` and
/// are not ours, apart from whole sections given as TOML (`KRAKE_BACKENDS`, `KRAKE_METRICS`,
/// `KRAKE_METRIC_SOURCES`).
pub(crate) fn key_of_variable(name: &str) -> Option<String> {
    let rest = name.strip_prefix(ENV_PREFIX)?;
    let key = rest.to_ascii_lowercase().replace("__", ".");
    let is_section = matches!(key.as_str(), "backends" | "metrics" | "metric_sources");
    (rest.contains("__") || is_section).then_some(key)
}

/// Sets a key to `text`, which is read as TOML, or as a string if that fails.
///
/// # Errors
/// When the key is unknown. The error names `origin`.
pub fn set(tree: &mut Table, key: &str, text: &str, origin: &str) -> Result<(), ConfigError> {
    if !is_leaf(key) {
        return Err(unknown(key, origin));
    }
    // `x = TEXT` as TOML gives numbers, booleans, arrays and tables their types.
    let value = format!("x = {text}")
        .parse::<Table>()
        .ok()
        .and_then(|mut table| table.remove("x"))
        .unwrap_or_else(|| Value::String(text.to_owned()));
    let value = if matches!(key, "site.name" | "capacity.cpu" | "capacity.memory") {
        Value::String(
            value
                .as_str()
                .map_or_else(|| text.to_owned(), str::to_owned),
        )
    } else {
        value
    };
    check_source_keys(key, &value, origin)?;
    let mut parts = of_device(key).map_or_else(|| key.split('.').collect(), Vec::from);
    let Some(last) = parts.pop() else {
        return Err(unknown(key, origin));
    };
    let mut table = tree;
    for part in parts {
        let entry = table
            .entry(part.to_owned())
            .or_insert_with(|| Value::Table(Table::new()));
        match entry {
            Value::Table(inner) => table = inner,
            _ => return Err(unknown(key, origin)),
        }
    }
    table.insert(last.to_owned(), value);
    Ok(())
}
