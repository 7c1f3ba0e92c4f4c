//! What operators are told by their commands: what stays at a site, and what is wrong with one.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krake_tests::{Site, Testnet, library, program, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

/// A node that this test runs in place of the testnet's.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts a site's node again with these environment variables.
fn restart(net: &Testnet, site: &Site, environment: &[(&str, &str)]) -> Node {
    net.run(&["chaos", "kill", &site.name, "--node-only"]);
    let log = File::options().append(true).open(&site.log).unwrap();
    let mut node = Command::new(program("krake-node"));
    node.arg("--config")
        .arg(site.data_dir.with_file_name("node.toml"))
        .arg("run")
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let node = Node(node.spawn().unwrap());
    wait_for("the node answers", SOON, || site.get(&["sites"]));
    node
}

fn app(name: &str, require: Option<&Site>, objects: &[Value]) -> Value {
    let require = require.map(|site| format!("site is {}", site.name));
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"placement": {"require": Vec::from_iter(require)}, "source": {"manifests": objects}},
    })
}

fn runs_at(seen: &Site, name: &str) -> Option<String> {
    let app = seen.get(&["applications", name])?;
    let copies = app["status"]["copies"].as_array()?;
    let active = copies.iter().find(|copy| copy["role"] == "active")?;
    let runs = app["status"]["phase"] == "Running";
    runs.then(|| active["site"].as_str().unwrap().to_owned())
}

fn runs(net: &Testnet, app: &Value) -> String {
    let (seen, name) = (&net.sites()[0], app["metadata"]["name"].as_str().unwrap());
    succeeded(&seen.apply(app));
    wait_for("the application runs", SOON, || runs_at(seen, name))
}

/// One site admits a kind that belongs to a whole cluster: `plan` says so, and the application runs
/// there.
fn a_kind_that_one_site_admits(net: &Testnet, site: &Site, scratch: &Path) {
    let backend = format!(
        "[{{name = 'default', kubeconfig = '{}', cluster_scoped_kinds = ['ClusterRole']}}]",
        site.kubeconfig.display()
    );
    let _node = restart(net, site, &[("KRAKE_BACKENDS", &backend)]);
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "reader"}, "rules": []});
    let reader = app("reader", None, &[role]);
    let file = scratch.join("reader.json");
    std::fs::write(&file, reader.to_string()).unwrap();
    // At first, the node that just started has asked neither its cluster nor the other sites.
    wait_for("the plan says which sites admit the kind", SOON, || {
        let plan = net.krakectl(&["plan", "-f", file.to_str().unwrap()]);
        let plan = plan.status.success().then(|| succeeded(&plan))?;
        let place = format!("would run at {} ", site.name);
        let refusals = plan.matches("which this site does not admit").count();
        (plan.contains(&place) && refusals == net.sites().len() - 1).then_some(())
    });
    assert_eq!(runs(net, &reader), site.name);
    assert!(site.cluster_get(&["clusterroles", "reader"]).is_some());
    succeeded(&net.krakectl(&["delete", "app", "reader", "--yes"]));
}

/// `doctor` names a clock that is off, and an address at which no node answers.
fn a_wrong_clock_and_address(net: &Testnet, site: &Site, scratch: &Path) {
    let library = library(scratch, "clock_ahead");
    let environment = [
        ("KRAKE_PEERS__ADVERTISE", "['127.0.0.1:1']"),
        ("CLOCK_AHEAD", "600"),
        ("LD_PRELOAD", library.to_str().unwrap()),
    ];
    let _node = restart(net, site, &environment);
    let clock = format!("the clock of {} is ", site.name);
    let address = format!(
        "{} advertises 127.0.0.1:1, where nothing answers",
        site.name
    );
    wait_for("doctor names both", SOON, || {
        let doctor = net.krakectl(&["doctor"]);
        let text = String::from_utf8(doctor.stdout).unwrap();
        let is_named = text.contains(&clock) && text.contains(" ahead") && text.contains(&address);
        (is_named && !doctor.status.success()).then_some(())
    });
}

/// A database stays with its site: the site is drained nevertheless, and the database is named.
fn a_database_at_a_drained_site(net: &Testnet, site: &Site) {
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "db"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    assert_eq!(runs(net, &app("db", Some(site), &[claim])), site.name);
    let drained = succeeded(&net.krakectl(&["site", "drain", &site.name, "--timeout", "60s"]));
    assert!(
        drained.contains("still there") && drained.contains("default/db"),
        "{drained}"
    );
    succeeded(&net.krakectl(&["site", "uncordon", &site.name]));
    succeeded(&net.krakectl(&["delete", "app", "db", "--yes"]));
}

/// A site cannot leave while an application fits nowhere else. Its operator soon learns which one,
/// and what can be done.
fn a_site_that_waits_to_leave(net: &Testnet, site: &Site, scratch: &Path) {
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "pinned"}});
    assert_eq!(
        runs(net, &app("pinned", Some(site), &[settings])),
        site.name
    );
    let said = scratch.join("leave.txt");
    let mut leave = Command::new(program("krake-node"));
    leave
        .arg("--config")
        .arg(site.data_dir.with_file_name("node.toml"))
        .arg("leave")
        .stdin(Stdio::null())
        .stdout(File::create(&said).unwrap())
        .stderr(File::options().append(true).open(&said).unwrap());
    let mut leave = leave.spawn().unwrap();
    wait_for("the application and the ways out are named", SOON, || {
        let text = std::fs::read_to_string(&said).unwrap();
        let parts = [
            "default/pinned: ",
            "no other site fits",
            "leave --force",
            "site uncordon",
        ];
        parts.iter().all(|part| text.contains(part)).then_some(())
    });
    succeeded(&net.krakectl(&["site", "uncordon", &site.name]));
    assert!(
        !leave.wait().unwrap().success(),
        "the leaving was cancelled"
    );
    let text = std::fs::read_to_string(&said).unwrap();
    assert!(text.contains("the leaving was cancelled"), "{text}");
}

#[test]
fn operators_learn_what_stays_at_a_site_and_what_is_wrong_with_one() {
    let scratch = tempfile::tempdir().unwrap();
    let net = Testnet::small(&["--sites", "3"]);
    let [first, second, third] = net.sites() else {
        panic!("three sites: {:?}", net.sites());
    };
    a_database_at_a_drained_site(&net, second);
    a_site_that_waits_to_leave(&net, second, scratch.path());
    a_kind_that_one_site_admits(&net, first, scratch.path());
    net.run(&["chaos", "restart", &first.name]);
    a_wrong_clock_and_address(&net, third, scratch.path());
}

#[test]
fn doctor_warns_of_a_site_without_grid_data_until_it_has_a_provider() {
    let net = Testnet::small(&["--sites", "1"]);
    let site = &net.sites()[0];
    let doctor_says = |text: &str| {
        wait_for(&format!("doctor succeeds, and says `{text}`"), SOON, || {
            let doctor = net.krakectl(&["doctor"]);
            let is_said = String::from_utf8_lossy(&doctor.stdout).contains(text);
            (is_said && doctor.status.success()).then_some(())
        });
    };
    let no_metrics = ("KRAKE_METRICS", "{}");
    let node = restart(&net, site, &[no_metrics]);
    doctor_says(&format!(
        "warning: {} has no carbon and no price",
        site.name
    ));
    drop(node);
    net.run(&["chaos", "restart", &site.name]);

    // One document has the lists of both of the provider's endpoints.
    let answer = || async {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let lists = json!({"unix_seconds": [now - 900, now + 900], "price": [125, 250],
            "co2eq": [302, null], "co2eq_forecast": [null, 280]});
        lists.to_string()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    runtime.spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await });
    let provider = ("KRAKE_GRID__PROVIDER", "energy-charts");
    let _node = restart(
        &net,
        site,
        &[no_metrics, provider, ("KRAKE_GRID__URL", &url)],
    );
    doctor_says("nothing is wrong");
    runs(
        &net,
        &krake_tests::apps::app_with("shop", &json!({"weights": {"carbon": 1}})),
    );
    let why = succeeded(&net.krakectl(&["why", "shop", "--details"]));
    assert!(why.contains("carbon 302 (energy-charts-carbon,"), "{why}");
}

#[test]
fn a_missing_role_of_the_user_is_no_finding_of_doctor() {
    let net = Testnet::small(&["--sites", "1"]);
    let created = net.krakectl(&["user", "create", "anna", "--role", "edit", "-n", "team"]);
    succeeded(&created);
    let token = net.directory().join("anna.token");
    std::fs::write(&token, created.stdout).unwrap();
    let mut doctor = Command::new(program("krakectl"));
    doctor.args(["doctor", "-n", "team", "--server", &net.sites()[0].api]);
    doctor.arg("--token-file").arg(token);
    let output = wait_for("doctor succeeds", SOON, || {
        doctor
            .output()
            .ok()
            .filter(|output| output.status.success())
    });
    let said = succeeded(&output);
    assert!(said.contains("not checked: "), "{said}");
}
