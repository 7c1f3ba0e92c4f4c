//! Configurations from files, variables and flags, good and bad ones.

use super::sources::file_of;
use super::*;

#[test]
fn other_nodes_get_an_address_that_can_be_reached() {
    let peers = PeersConfig::default();
    assert_eq!(peers.listen, ["0.0.0.0:7444"]);
    for any in ["0.0.0.0:7444", "[::]:7444"] {
        let told = outward(any.parse().unwrap());
        assert!(!told.ip().is_unspecified(), "{told}");
        assert_eq!(told.port(), 7444);
    }
}

fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}

#[test]
fn the_file_of_the_machine_is_read_where_there_is_one_and_none_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let system = dir.path().join("node.toml");
    assert_eq!(file_of(None, &system), None);
    std::fs::write(&system, "").unwrap();
    assert_eq!(file_of(None, &system), Some(system.clone()));
    let named = Some(PathBuf::from("other.toml"));
    assert_eq!(file_of(named.clone(), &system), named);
}

#[test]
fn flags_win_over_environment_and_environment_over_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(
        &file,
        "[site]\nname = \"file\"\noperator = \"file\"\n[site.location]\nplace = \"file\"\n",
    )
    .unwrap();
    let config = Config::load(
        Some(&file),
        variables(&[
            ("KRAKE_SITE__NAME", "env"),
            ("KRAKE_SITE__OPERATOR", "env"),
            ("KRAKE_SERVER", "x"),
        ]),
        &variables(&[
            ("site.name", "flag"),
            ("metrics.carbon", "21.5"),
            ("capacity.cpu", "4"),
        ]),
    )
    .unwrap();
    assert_eq!(config.site.name, "flag");
    assert_eq!(config.site.operator, "env");
    assert_eq!(config.site.location.place, "file");
    assert_eq!(config.metrics["carbon"], 21.5);
    assert_eq!(config.capacity_limit().unwrap().cpu_millis, 4000);
}

#[test]
fn any_device_has_a_limit_and_watts() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    let text = "site.name = 'a'\n[capacity]\n'nvidia.com/gpu' = 2\n[watts]\n'nvidia.com/mig-1g.5gb' = 40\n";
    std::fs::write(&file, text).unwrap();
    let load = |flags: &[(&str, &str)]| Config::load(Some(&file), vec![], &variables(flags));
    let config = load(&[("capacity.amd.com/gpu", "\"0\"")]).unwrap();
    let limits = [("amd.com/gpu".into(), 0), ("nvidia.com/gpu".into(), 2)];
    assert_eq!(config.device_limits().unwrap(), limits.into());
    assert_eq!(
        config.watts.devices,
        [("nvidia.com/mig-1g.5gb".to_owned(), 40.0)].into()
    );
    assert_eq!(config.changed_keys(&load(&[]).unwrap()), ["capacity"]);
    for (key, value, says) in [
        ("capacity.nvidia.com/gpu", "1.5", "a whole number"),
        ("watts.nvidia.com/gpu", "-1", "between 0 and"),
        ("capacity.gpu", "1", "nvidia.com/gpu"),
    ] {
        let said = load(&[(key, value)]).unwrap_err().to_string();
        assert!(said.contains(says), "{said}");
    }
}

#[test]
fn bad_configurations_say_what_to_do() {
    let error = |flags: &[(&str, &str)]| {
        Config::load(None, vec![], &variables(flags))
            .unwrap_err()
            .to_string()
    };
    assert!(error(&[]).contains("`site.name` is not set: run `krake-node setup`"));
    assert!(error(&[("site.nmae", "x")]).contains("did you mean `site.name`?"));
    assert!(error(&[("site.name", "Bad_Name")]).contains("a-z"));
    let api = |key, value| error(&[("site.name", "a"), (key, value)]);
    assert!(api("api.advertise", "[\"https://a:1\"]").contains("write HOST:PORT"));
    assert!(api("api.tls_cert_file", "a.pem").contains("`api.tls_key_file` and"));
    assert!(error(&[("site.name", "a"), ("defaults.hold_for", "soon")]).contains("duration"));
    assert!(error(&[("site.name", "a"), ("capacity.memory", "lots")]).contains("quantity"));
    for (key, value, says) in [
        ("defaults.detect_after", "0s", "between 3s and 7days"),
        ("limits.report_interval", "0s", "between 100ms and 7days"),
        ("limits.reservation_ttl", "100000h", "between 1s and 7days"),
        ("site.location.latitude", "91", "from -90 to 90"),
        ("site.location.longitude", "nan", "from -180 to 180"),
        ("federation.name", "a\u{1b}[31m", "no control characters"),
        ("peers.listen", "[]", "0.0.0.0:7444"),
        (
            "peers.advertise",
            "[\"oslo.example.org\"]",
            "`peers.advertise` has `oslo.example.org`: write HOST:PORT, such as krake.example.org:7444",
        ),
        (
            "peers.contacts.bergen",
            "203.0.113.9",
            "`203.0.113.9` for bergen: write HOST:PORT",
        ),
        ("api.listen", "127.0.0.1:1", "expected an array"),
        ("node.log", "a=b=c", "no filter"),
        ("metrics.carbon", "inf", "finite"),
        (
            "backends",
            "[{name = \"east\", namespaces = [\"team-a\", \"Team_B\"]}]",
            "`east`: namespaces has `Team_B`, which cannot be a namespace: use a-z",
        ),
        (
            "backends",
            "[{name = \"east\", denied_kinds = [\"Secret\", \"apps/*\"]}]",
            "`east`: denied_kinds: `apps/*` is no kind: write Secret, apps/Deployment",
        ),
        (
            "backends",
            "[{pod_security = \"strict\"}]",
            "one of `privileged`, `baseline`, `restricted`",
        ),
        (
            "backends",
            "[{grows_to = {cpu = 400, memory = \"1600Gi\"}}]",
            "missing field `machine`",
        ),
        (
            "backends",
            "[{grows_to = {cpu = 400, memory = \"lots\", machine = {cpu = 16, memory = \"64Gi\"}}}]",
            "`lots` is not a quantity",
        ),
        (
            "backends",
            "[{grows_to = {cpu = 8, memory = \"1600Gi\", machine = {cpu = 16, memory = \"64Gi\"}}}]",
            "`default`: grows_to has less cpu or memory than one new machine",
        ),
        ("backends", "[{transfer_rate = \"50m\"}]", "at least 1Ki"),
        ("backends", "[{mover_image = \"\"}]", "must be an image"),
    ] {
        let text = error(&[("site.name", "a"), (key, value)]);
        assert!(
            text.contains(says) && text.contains(key.split('.').next().unwrap()),
            "{key}: {text}"
        );
    }
}

#[test]
fn files_that_are_no_configuration_say_where_and_why() {
    let dir = tempfile::tempdir().unwrap();
    let error = |bytes: &[u8]| {
        let file = dir.path().join("node.toml");
        std::fs::write(&file, bytes).unwrap();
        Config::load(Some(&file), vec![], &[])
            .unwrap_err()
            .to_string()
    };
    let text = error(b"[site]\nname = \"a\"\nname = \"b\"\n");
    assert!(
        text.contains("node.toml:3:1: duplicate key\n  name = \"b\"\n  ^"),
        "{text}"
    );
    assert!(error(b"[sitte]\nname = 1\n").contains("did you mean `site`?"));
    assert!(error(&[0xff, 0xfe, 0]).contains("not UTF-8"));
    assert!(error(&vec![b'#'; 2 << 20]).contains("1048576 bytes"));
    let long = error(format!("[site]\nname = \"{}\n", "x".repeat(400_000)).as_bytes());
    assert!(long.len() < 300 && long.contains("node.toml:2:"), "{long}");
}

#[test]
fn a_mistyped_metric_is_refused_and_another_one_may_be_defined_later() {
    let definitions = krake_model::metric::default_definitions();
    let check = |name: &str| {
        let config = Config {
            metrics: [(name.to_owned(), 5.0)].into(),
            ..Config::default()
        };
        config.check_metrics(&definitions)
    };
    let text = check("carbn").unwrap_err().to_string();
    assert!(text.contains("unknown metric `carbn`"), "{text}");
    assert!(text.contains("Did you mean `carbon`"), "{text}");
    // The water usage effectiveness is no mistyped `pue`.
    for name in ["carbon", "wue", "heat_demand_zone_1"] {
        assert!(check(name).is_ok(), "{name}");
    }
}

#[test]
fn keys_that_need_a_restart_are_told_apart_from_metrics() {
    let load = |flags: &[(&str, &str)]| {
        let flags = [variables(&[("site.name", "a")]), variables(flags)].concat();
        Config::load(None, vec![], &flags).unwrap()
    };
    let before = load(&[("backends", "[{}]"), ("metrics.carbon", "5")]);
    let after = load(&[
        ("backends", "[{metrics = {price = 0.2}}]"),
        (
            "metric_sources",
            "[{type = \"file\", path = \"/f\", metrics = {carbon = \"c\"}}]",
        ),
    ]);
    assert_eq!(before.changed_keys(&after), Vec::<&str>::new());
    let after = load(&[
        ("backends", "[{context = \"b\"}]"),
        ("defaults.hold_for", "1m"),
    ]);
    assert_eq!(
        before.changed_keys(&after),
        ["backends", "defaults.hold_for"]
    );
}

#[test]
fn the_examples_of_the_manual_are_valid() {
    const MANUAL: &str = include_str!("../../../../docs/operate/metric-sources.md");
    let blocks = MANUAL.split("```toml\n").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let blocks: Vec<&str> = blocks.filter(|block| block.contains("[[")).collect();
    assert!(blocks.len() > 5, "{blocks:?}");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    for block in blocks {
        let site = "site.name = \"a\"\nbackends = [{name = \"east\"}]\n";
        std::fs::write(&file, format!("{site}{}", block.replace("  ```", ""))).unwrap();
        let config = Config::load(Some(&file), vec![], &[]);
        let config = config.unwrap_or_else(|error| panic!("{error}\n{block}"));
        assert!(!config.metric_sources.is_empty(), "{block}");
    }
}

#[test]
fn bad_metric_sources_say_what_to_do() {
    let error = |source: &str| {
        let flags = [
            ("site.name", "a"),
            ("metrics.pue", "1.2"),
            ("metric_sources", source),
        ];
        Config::load(None, vec![], &variables(&flags)).map_or_else(
            |error| error.to_string(),
            |config| format!("accepted: {:?}", config.metric_sources),
        )
    };
    let http = "type = \"prometheus\", url = \"http://localhost:9090\"";
    for (source, says) in [
        (
            format!("{{{http}, intervall = \"5s\", metrics = {{carbon = \"c\"}}}}"),
            "unknown key `metric_sources.intervall` from flag --metric_sources; did you mean `metric_sources.interval`?",
        ),
        (
            format!("{{{http}, metrics = {{carbon = {{qurey = \"c\"}}}}}}"),
            "did you mean `metric_sources.metrics.carbon.query`?",
        ),
        (
            "{type = \"promethues\", metrics = {}}".to_owned(),
            "`prometheus`",
        ),
        (
            "{type = \"prometheus\", metrics = {carbon = \"c\"}}".to_owned(),
            "`metric_sources` `prometheus`: url is missing",
        ),
        (
            format!("{{{http}, org = \"o\", metrics = {{carbon = \"c\"}}}}"),
            "org does not belong to the type prometheus",
        ),
        (
            "{type = \"http\", url = \"localhost:80/x\", metrics = {carbon = \"c\"}}".to_owned(),
            "write http://HOST:PORT",
        ),
        (
            "{type = \"http\", url = \"http://h/\", metrics = {carbon = \"$[\"}}".to_owned(),
            "has no JSON path",
        ),
        (
            "{type = \"influxdb\", url = \"http://h\", metrics = {carbon = \"c\"}}".to_owned(),
            "set either database",
        ),
        (
            format!("{{{http}, metrics = {{pue = \"c\"}}}}"),
            "also has a fixed value",
        ),
        (
            format!("{{{http}, metrics = {{\"east/pue\" = \"c\"}}}}"),
            "there is no backend `east`",
        ),
        (
            format!("{{{http}, metrics = {{carbon = {{query = \"c\", factor = 0}}}}}}"),
            "factor",
        ),
        (
            format!(
                "{{{http}, metrics = {{carbon = \"c\"}}}}, {{name = \"b\", {http}, metrics = {{carbon = \"d\"}}}}"
            ),
            "`carbon` is read from `prometheus` and from `b`",
        ),
        (
            format!(
                "{{{http}, metrics = {{carbon = \"c\"}}}}, {{{http}, metrics = {{erf = \"d\"}}}}"
            ),
            "has `prometheus` twice",
        ),
        (
            format!("{{{http}, metrics = {{carbon = \"c\"}}}}"),
            "accepted",
        ),
    ] {
        let text = error(&format!("[{source}]"));
        assert!(text.contains(says), "{source}: {text}");
    }
}

#[test]
fn a_provider_gives_the_metrics_that_the_operator_does_not() {
    let load = |flags: &[(&str, &str)]| {
        let site = variables(&[("site.name", "a"), ("site.location.grid_zone", "DE")]);
        Config::load(None, vec![], &[site, variables(flags)].concat()).unwrap()
    };
    let sources = |flags: &[(&str, &str)]| {
        Vec::from_iter(load(flags).metric_sources.iter().map(MetricSource::title))
    };
    // A zone alone must not make a node call the internet.
    assert_eq!(sources(&[]), [""; 0]);
    let on = ("grid.provider", "energy-charts");
    let (carbon, price) = ("energy-charts-carbon", "energy-charts-price");
    assert_eq!(sources(&[on]), [carbon, price]);
    assert_eq!(sources(&[on, ("metrics.price", "0.2")]), [carbon]);
    let own = "[{type = 'file', path = '/f', metrics = {carbon = 'c'}}]";
    assert_eq!(sources(&[on, ("metric_sources", own)]), ["file", price]);
    // The site's other backends still need the provider's price.
    let backend = ("backends", "[{metrics = {price = 0.2}}]");
    assert_eq!(sources(&[on, backend]), [carbon, price]);
    assert_eq!(load(&[]).changed_keys(&load(&[on])), [""; 0]);
}

#[test]
fn the_manual_shows_the_sources_that_a_provider_stands_for() {
    let manual = include_str!("../../../../docs/operate/grid-data.md");
    let blocks = manual.split("```toml\n").skip(1);
    let sources = blocks.map(|block| {
        let mut tree: Table = block.split("```").next().unwrap().parse().unwrap();
        set(&mut tree, "site.name", "a", "test").unwrap();
        set(&mut tree, "site.location.grid_zone", "DE", "test").unwrap();
        Config::of(tree).unwrap().metric_sources
    });
    let sources: Vec<Vec<MetricSource>> = sources.collect();
    assert_eq!(sources[0][..1], sources[sources.len() - 1]);
}
