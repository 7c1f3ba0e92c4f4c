//! `docs/reference/node-toml.md` is made from the types of the configuration.
//!
//! Keys and types come from their source, and defaults from a configuration that sets only what is
//! required. The meaning of a key is its help text, or else the doc comment of its field.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use krake_config::Config;
use krake_config::drivers::Driver;
use krake_config::sources::keys;
use krake_metric_sources::config::SOURCE_KEYS;
use syn::{Attribute, Field, GenericArgument, Item, ItemStruct, PathArguments, Type};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
const PAGE: &str = "docs/reference/node-toml.md";
const COLUMNS: usize = 100;
const HEAD: &str = r#"# node.toml

Every key of a site's configuration. This page is generated from the types that read it.

`krake-node` reads `/etc/krake/node.toml`, or the file that `--config` names. An environment
variable overrides the file, and a flag overrides both. Unknown keys are errors.

| source | example |
| --- | --- |
| file | `name = "oslo"` under `[site]` |
| environment | `KRAKE_SITE__NAME=oslo` |
| flag | `--site.name oslo` |

A *duration* is a string such as `"30s"`, `"10m"` or `"30d"`. A *quantity* is written as in
Kubernetes, such as `"500m"` or `"256Gi"`. Paths and addresses are strings.
"#;

/// Sets only the keys that are required.
const SMALLEST: &str = r#"
gateway = {}
metric_sources = [{ type = "file", metrics = { carbon = { query = "" } } }]
[[backends]]
grows_to = { cpu = "1", memory = "1", machine = { cpu = "1", memory = "1" } }
[[backends]]
kind = "openstack"
network = ""
[[backends]]
kind = "vsphere"
url = ""
username = ""
password_file = ""
folder = ""
resource_pool = ""
datastore = ""
images = {}
"#;

/// What the types do not say: keys with their own readers, or without a doc comment of their own.
const NOTES: &[(&str, &str)] = &[
    (
        "site.name",
        "(string; required) The site's name, unique in the federation (a DNS-1123 label).",
    ),
    (
        "backends.driver",
        r#"`kind` (`"kubernetes"`, `"openstack"` or `"vsphere"`; default `"kubernetes"`) The platform. OpenShift is `"kubernetes"`. Each kind has further keys, listed below."#,
    ),
    (
        "backends.keep_volumes_for",
        r#"(duration or `"forever"`; optional) How long the site keeps volumes that no application uses any more, even the only copy of some data. Without this key, a volume expires after 30 days, and only if its writes exist elsewhere or its user has confirmed their loss."#,
    ),
    (
        "backends.shells",
        "(boolean; default `true`) Whether users may open shells in their pods, and forward ports to them.",
    ),
    (
        "backends.grows_to.machine.cpu",
        "(quantity; required) The CPU that pods can use of a new machine.",
    ),
    (
        "backends.grows_to.machine.memory",
        "(quantity; required) The memory that pods can use of a new machine.",
    ),
    (
        "backends.grows_to.machine.others",
        "Any other key (quantity; optional) A further resource of a new machine, such as `\"nvidia.com/gpu\"`.",
    ),
    (
        "capacity.devices",
        "Any device, such as `\"nvidia.com/gpu\"` (integer; optional) Offer at most this many at each backend. With `0`, the site offers none.",
    ),
    (
        "watts.devices",
        "Any device, such as `\"nvidia.com/mig-1g.10gb\"` (number; optional) Estimated watts of one. By default, a resource that ends in `/gpu` draws `gpu`, a MIG slice its sevenths of that, and any other device nothing.",
    ),
    (
        "metric_sources.metrics.NAME.query",
        "(string; required) The query, in the language of the source.",
    ),
    (
        "metric_sources.metrics.NAME.factor",
        "(number; default `1.0`) The node multiplies the value by this, to convert it to the metric's unit.",
    ),
    (
        "metric_sources.metrics.NAME.time",
        "(string; optional) Where the source has the time of the measurement.",
    ),
    (
        "metric_sources.metrics.NAME.forecast",
        "(string; optional) The JSON path of a second list for the same times. Its values count where the list of `query` has none.",
    ),
];

/// The types of one crate.
struct Types(Vec<Item>);

impl Types {
    fn of(name: &str) -> Self {
        fn read(path: &Path) -> Vec<Item> {
            if path.is_dir() {
                let entries = path.read_dir().unwrap();
                return entries
                    .flat_map(|entry| read(&entry.unwrap().path()))
                    .collect();
            }
            let source = std::fs::read_to_string(path).unwrap_or_default();
            let is_read =
                path.extension().is_some_and(|end| end == "rs") && source.contains("Deserialize");
            match is_read {
                true => syn::parse_file(&source).unwrap().items,
                false => Vec::new(),
            }
        }
        Self(read(&Path::new(ROOT).join("crates").join(name).join("src")))
    }

    fn table(&self, name: &str) -> &ItemStruct {
        let found = self.0.iter().find_map(|item| match item {
            Item::Struct(it)
                if it.ident == name && list(&it.attrs, "derive").contains("Deserialize") =>
            {
                Some(it)
            }
            _ => None,
        });
        found.unwrap_or_else(|| panic!("there is no struct {name}"))
    }

    /// The words of an enum, each with its doc comment.
    fn words(&self, name: &str) -> Vec<(String, String)> {
        let variants = self.0.iter().filter_map(|item| match item {
            Item::Enum(it) if it.ident == name => Some(&it.variants),
            _ => None,
        });
        let word = |it: &syn::Variant| {
            (
                format!("`\"{}\"`", it.ident.to_string().to_lowercase()),
                doc(&it.attrs),
            )
        };
        variants.flatten().map(word).collect()
    }

    fn describe(&self, of: &Type) -> String {
        let (name, inner) = parts(of);
        match (name.as_str(), inner) {
            ("Option", Some(inner)) => return self.describe(inner),
            ("Vec", Some(inner)) => return format!("array of {}", self.describe(inner)),
            ("BTreeMap", Some(inner)) => return format!("table of {}", self.describe(inner)),
            ("String" | "Right", _) => "string",
            ("Images" | "Labels", _) => "table of string",
            ("bool", _) => "boolean",
            ("u16" | "u32" | "u64" | "usize", _) => "integer",
            ("f64", _) => "number",
            ("Duration" | "DrainTime", _) => "duration",
            ("PathBuf", _) => "path",
            ("IpAddr", _) => "IP address",
            ("SocketAddr", _) => "`IP:PORT`",
            ("PortRange", _) => "`IP:FIRST-LAST`",
            ("Network" | "IpNet", _) => "IP address or network",
            ("MetricQuery", _) => "string or table",
            _ if !self.words(&name).is_empty() => "string",
            _ => panic!("the type {name} needs a section or a word in this test"),
        }
        .to_owned()
    }
}

/// The name of a type, and its last type argument.
fn parts(of: &Type) -> (String, Option<&Type>) {
    let Type::Path(path) = of else {
        panic!("a key has a type without a name");
    };
    let last = path.path.segments.last().unwrap();
    let inner = match &last.arguments {
        PathArguments::AngleBracketed(all) => match all.args.last() {
            Some(GenericArgument::Type(inner)) => Some(inner),
            _ => None,
        },
        _ => None,
    };
    (last.ident.to_string(), inner)
}

/// The contents of all attributes such as `#[serde(...)]`.
fn list(attributes: &[Attribute], name: &str) -> String {
    let named = attributes.iter().filter(|it| it.path().is_ident(name));
    named
        .map(|it| it.meta.require_list().unwrap().tokens.to_string())
        .collect()
}

fn doc(attributes: &[Attribute]) -> String {
    let lines =
        attributes
            .iter()
            .filter_map(|it| match &it.meta.require_name_value().ok()?.value {
                syn::Expr::Lit(syn::ExprLit {
                    lit: syn::Lit::Str(line),
                    ..
                }) => Some(line.value()),
                _ => None,
            });
    lines.collect::<String>().trim().to_owned()
}

/// The value of a field in the output of `{:#?}`, as TOML. `None` if it is unset or empty.
fn default_of(debug: &str, field: &str, is_word: bool) -> Option<String> {
    let (_, rest) = debug.split_once(&format!("\n    {field}: "))?;
    let mut lines = rest.lines();
    let first = lines.next()?;
    let inner = lines
        .take_while(|line| line.starts_with("     "))
        .map(|line| line.trim().trim_end_matches(','));
    let inner: Vec<&str> = inner.collect();
    let quoted = |text: &&str| format!("\"{}\"", text.trim_matches('"'));
    let value = match first.trim_end_matches(',') {
        "None" | "[]" | "{}" | "\"\"" => return None,
        "[" => {
            return Some(format!(
                "[{}]",
                inner.iter().map(quoted).collect::<Vec<_>>().join(", ")
            ));
        }
        "Some(" => inner[0],
        value => value,
    };
    Some(
        match value
            .strip_suffix('s')
            .and_then(|seconds| seconds.parse().ok())
        {
            Some(seconds) => format!(
                "\"{}\"",
                humantime::format_duration(Duration::from_secs(seconds))
            ),
            None if is_word => format!("\"{}\"", value.to_lowercase()),
            None => value.to_owned(),
        },
    )
}

fn wrap(first: &str, text: &str) -> String {
    let mut lines = vec![first.to_owned()];
    for word in text.split_whitespace() {
        if lines.last().unwrap().chars().count() + word.chars().count() >= COLUMNS {
            lines.push(" ".repeat(first.len()));
        }
        *lines.last_mut().unwrap() += &format!(" {word}");
    }
    lines.join("\n") + "\n"
}

/// One table of the file.
struct Section<'a> {
    heading: &'a str,
    /// The key of the table.
    path: &'a str,
    types: &'a Types,
    name: &'a str,
    defaults: &'a dyn Debug,
}

impl Section<'_> {
    fn entry(&self, field: &Field, sections: &[Self]) -> Option<String> {
        let (ident, serde) = (
            field.ident.as_ref()?.to_string(),
            list(&field.attrs, "serde"),
        );
        let renamed = serde
            .split_once("rename = \"")
            .and_then(|(_, rest)| rest.split('"').next());
        let key = renamed.unwrap_or(&ident);
        let path = format!("{}.{key}", self.path);
        let path = path.trim_start_matches('.');
        let (outer, inner) = parts(&field.ty);
        let has_section = sections.iter().any(|section| section.path == path);
        if serde == "skip" || (has_section && self.path.is_empty()) {
            return None;
        }
        if let Some((_, note)) = NOTES.iter().find(|(of, _)| *of == path) {
            let key = if note.starts_with('(') {
                format!("`{key}`")
            } else {
                String::new()
            };
            return Some(wrap("-", &format!("{key} {note}")));
        }
        let of_source = SOURCE_KEYS.iter().filter(|_| self.path == "metric_sources");
        let help = keys()
            .find(|(of, _)| *of == path)
            .or(of_source.into_iter().find(|(of, _)| *of == key));
        let meaning = help.map_or_else(|| doc(&field.attrs), |(_, help)| format!("{help}."));
        assert!(!meaning.is_empty(), "`{path}` needs a doc comment");
        let (meaning, told) = match meaning
            .strip_suffix(").")
            .and_then(|it| it.split_once(" (default: "))
        {
            Some((meaning, default)) => (format!("{meaning}."), Some(default.to_owned())),
            None => (meaning, None),
        };
        let words = self
            .types
            .words(&inner.map_or(outer.clone(), |inner| parts(inner).0));
        let of_table = list(&self.types.table(self.name).attrs, "serde");
        let is_optional =
            outer == "Option" || serde.contains("default") || of_table.contains("default");
        let value = default_of(&format!("{:#?}", self.defaults), &ident, !words.is_empty());
        let default = match (value.filter(|_| !has_section), told) {
            _ if !is_optional => "required".to_owned(),
            (Some(value), _) => format!("default `{value}`"),
            (None, Some(told)) => format!("default: {told}"),
            (None, None) if outer == "Option" || outer == "String" => "optional".to_owned(),
            (None, None) => "default: empty".to_owned(),
        };
        let kind = match (has_section, serde.contains("quantity")) {
            (true, _) => "table, see below".to_owned(),
            (_, true) => "quantity".to_owned(),
            _ => self.types.describe(&field.ty),
        };
        let words = words
            .iter()
            .map(|(word, doc)| wrap("  -", &format!("{word}: {doc}")));
        Some(
            wrap("-", &format!("`{key}` ({kind}; {default}) {meaning}"))
                + &words.collect::<String>(),
        )
    }
}

fn page() -> String {
    let config: Config = toml::from_str(SMALLEST).unwrap();
    let [
        Driver::Kubernetes(cluster),
        Driver::OpenStack(project),
        Driver::Vsphere(vcenter),
    ] = [0, 1, 2].map(|index| &config.backends[index].driver)
    else {
        panic!("the backends have other kinds");
    };
    let driver = Types::of("site/config").words("Driver");
    assert_eq!(driver.len(), 3, "each kind of backend needs a section");
    let [own, k8s, openstack, vsphere, gateway, sources, savings] = [
        "site/config",
        "k8s-driver",
        "drivers/openstack",
        "drivers/vsphere",
        "network/gateway",
        "metrics/sources",
        "metrics/savings",
    ]
    .map(Types::of);
    let section = |heading, path, types, name, defaults| Section {
        heading,
        path,
        types,
        name,
        defaults,
    };
    let (gateway_keys, source) = (config.gateway.as_ref().unwrap(), &config.metric_sources[0]);
    #[rustfmt::skip]
    let sections = [
        section("## Top level", "", &own, "Config", &config as &dyn Debug),
        section("## `[site]`", "site", &own, "SiteConfig", &config.site),
        section("### `[site.location]`", "site.location", &own, "LocationConfig", &config.site.location),
        section("## `[node]`", "node", &own, "NodeConfig", &config.node),
        section("## `[api]`", "api", &own, "ApiConfig", &config.api),
        section("## `[peers]`", "peers", &own, "PeersConfig", &config.peers),
        section("## `[[backends]]`", "backends", &own, "BackendConfig", &config.backends[0]),
        section("### `kind = \"kubernetes\"`", "backends", &k8s, "Settings", cluster),
        section("#### `grows_to`", "backends.grows_to", &k8s, "Growth", &()),
        section("#### `grows_to.machine`", "backends.grows_to.machine", &k8s, "Step", &()),
        section("### `kind = \"openstack\"`", "backends", &openstack, "Settings", project),
        section("### `kind = \"vsphere\"`", "backends", &vsphere, "Settings", vcenter),
        section("## `[gateway]`", "gateway", &gateway, "Config", gateway_keys),
        section("## `[[metric_sources]]`", "metric_sources", &sources, "MetricSource", source),
        section("### A metric as a table", "metric_sources.metrics.NAME", &sources, "QueryTable", &()),
        section("## `[grid]`", "grid", &sources, "GridConfig", &config.grid),
        section("## `[capacity]`", "capacity", &own, "CapacityConfig", &config.capacity),
        section("## `[watts]`", "watts", &savings, "Watts", &config.watts),
        section("## `[power]`", "power", &own, "PowerConfig", &config.power),
        section("## `[federation]`", "federation", &own, "FederationConfig", &config.federation),
        section("## `[defaults]`", "defaults", &own, "DefaultsConfig", &config.defaults),
        section("## `[limits]`", "limits", &own, "LimitsConfig", &config.limits),
        section("## `[testnet]`", "testnet", &own, "TestnetConfig", &config.testnet),
    ];
    let mut page = HEAD.to_owned();
    for section in &sections {
        page += &format!("\n{}\n\n", section.heading);
        let fields = section.types.table(section.name).fields.iter();
        page.extend(fields.filter_map(|field| section.entry(field, &sections)));
    }
    page
}

#[test]
fn the_reference_is_current_and_has_every_key() {
    let (path, page) = (Path::new(ROOT).join(PAGE), page());
    for (key, _) in keys() {
        let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
        let heading = if table.is_empty() {
            "Top level".to_owned()
        } else {
            format!("`[{table}]`")
        };
        let section = page
            .split("\n#")
            .find(|section| section.lines().next().unwrap().ends_with(&heading));
        let is_listed = section.is_some_and(|section| section.contains(&format!("- `{name}` ")));
        assert!(
            is_listed || page.contains(&format!("`[[{key}]]`")),
            "`{key}` is missing"
        );
    }
    if std::env::var_os("KRAKE_WRITE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|stored| stored == page);
    assert!(
        is_current,
        "run: KRAKE_WRITE=1 cargo test -p krake-config reference"
    );
}
