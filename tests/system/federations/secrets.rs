//! A site that a constraint on `country` excludes stores no readable Secret of the application.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::io::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::{Compression, write::GzEncoder};
use http::Method;
use krake_testnet::client::NodeClient;
use krake_testnet::state::Directory;
use krake_tests::apps::{add_manifest, app, ctl, ctl_with, node, serving};
use krake_tests::jobs::job;
use krake_tests::sealed::{Rogue, files_with};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);
const MARK: &str = "marked-3f9a1c7e5b2d";
/// It excludes `dresden`, which all users talk to.
const ABROAD: &str = "country!=DE";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn secret(namespace: &str, name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": namespace, "name": name},
        "stringData": {"value": format!("{MARK}-{namespace}-{value}")}})
}

/// What Helm stores of a release.
fn packed_release(namespace: &str) -> String {
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    let record = json!({"manifest": secret(namespace, "chart", "release").to_string()});
    packer.write_all(record.to_string().as_bytes()).unwrap();
    STANDARD.encode(packer.finish().unwrap())
}

fn path(namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/secrets/{name}")
}

fn value_in(secret: &Value) -> String {
    let bytes = STANDARD.decode(secret["data"]["value"].as_str().unwrap_or_default());
    String::from_utf8_lossy(&bytes.unwrap()).into_owned()
}

fn application(net: &Testnet, namespace: &str, name: &str) -> Value {
    node(net)
        .get(&["applications", name, "-n", namespace])
        .unwrap()
}

/// The value of a Secret in a site's cluster.
fn at_site(site: &Site, namespace: &str, name: &str) -> Option<String> {
    Some(value_in(
        &site.cluster_get(&["secrets", name, "-n", namespace])?,
    ))
}

/// An Application with a Secret, an override for it, a hook, and a copy of itself in an annotation.
fn web(namespace: &str, version: &str, require: &[&str]) -> Value {
    let mut web = app("web", "10m", "carbon");
    web["metadata"]["namespace"] = namespace.into();
    let mut hook = job(namespace, "migrate", 10, Duration::ZERO);
    hook["metadata"]["annotations"]["helm.sh/hook"] = "pre-install,pre-upgrade".into();
    add_manifest(&mut web, hook);
    add_manifest(&mut web, secret(namespace, "web", version));
    let patch =
        json!({"kind": "Secret", "stringData": {"more": format!("{MARK}-{namespace}-patch")}});
    web["spec"]["overrides"] = json!([{"where": ["stockholm"], "patch": patch}]);
    web["spec"]["placement"]["require"] = json!(require);
    web["metadata"]["annotations"][LAST_APPLIED] = web.to_string().into();
    web
}

/// Writes marked values into every place that has secret values.
fn install(net: &Testnet, namespace: &str, require: &[&str]) {
    let mut release = json!({"apiVersion": "v1", "kind": "Secret", "type": "helm.sh/release.v1",
        "metadata": {"namespace": namespace, "name": "sh.helm.release.v1.shop.v1"}});
    release["stringData"]["release"] = packed_release(namespace).into();
    let mut deployment = app("shop", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    deployment["metadata"]["namespace"] = namespace.into();
    let mut work = job(namespace, "work", 10, Duration::from_secs(3600));
    work["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"secretRef": {"name": "plain"}}]);
    let secrets = [("plain", "old"), ("plain", "new"), ("gone", "gone")];
    let secrets = secrets.map(|(name, value)| secret(namespace, name, value));
    for object in secrets.into_iter().chain([release, deployment, work]) {
        succeeded(&node(net).apply(&object));
    }
    node(net).delete(&["secrets", "gone", "-n", namespace]);
    for version in ["old", "new"] {
        succeeded(&ctl_with(
            net,
            "apply --wait",
            &web(namespace, version, require),
        ));
    }
    let user_data = format!("#cloud-config\npassword: {MARK}-{namespace}-machine");
    let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "vm"},
        "spec": {"cpu": 1, "memory": "1Gi", "disk": "10Gi", "image": "debian-12", "userData": user_data}});
    succeeded(
        &node(net).apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"namespace": namespace, "name": "vm"},
        "spec": {"placement": {"require": require}, "source": {"manifests": [machine]}}})),
    );
    succeeded(&ctl(net, &format!("wait app objects -n {namespace}")));
    node(net).watch(
        &["jobs", "work", "-n", namespace],
        "the Job runs",
        SOON,
        |job| (job["status"]["active"] == 1).then_some(()),
    );
}

/// The files of a site with a marked value of the namespace, also inside its release.
fn leaks(site: &Site, namespace: &str) -> String {
    files_with(site, &format!("{MARK}-{namespace}"))
        + &files_with(site, &packed_release(namespace)[20..80])
}

/// What must not change when values are encrypted: revisions, pods, hooks and Jobs.
fn identities(net: &Testnet, namespace: &str) -> Value {
    let revisions = ["objects", "web"].map(|name| {
        let all = node(net).raw(&format!("/v1/revisions/{namespace}/{name}"));
        let mut all: Value = serde_json::from_slice(&all.stdout).unwrap();
        for revision in all["revisions"].as_array_mut().unwrap() {
            // Without a history, this is the last user who has changed the policy.
            revision["changedBy"].take();
        }
        all
    });
    let mut running = Vec::new();
    for (site, plural) in net
        .sites()
        .iter()
        .flat_map(|site| [(site, "pods"), (site, "jobs")])
    {
        let all = site.cluster_get(&[plural, "-n", namespace]).unwrap();
        running.extend(
            all["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["metadata"]["uid"].clone()),
        );
    }
    json!({"revisions": revisions, "running": running})
}

fn users_and_sites_read_the_values(net: &Testnet, namespace: &str) {
    for name in ["plain", "web"] {
        let wanted = format!("{MARK}-{namespace}-new");
        let shown = node(net).get(&["secrets", name, "-n", namespace]).unwrap();
        assert_eq!(value_in(&shown), wanted);
        assert_eq!(
            at_site(net.site("stockholm"), namespace, name),
            Some(wanted)
        );
    }
    let all = succeeded(&node(net).raw("/api/v1/secrets"));
    let watched = format!("{}?watch=1&timeoutSeconds=1", path(namespace, ""));
    let applications = succeeded(&ctl(net, &format!("get apps -n {namespace} -o yaml")));
    assert!(all.contains(&STANDARD.encode(packed_release(namespace))));
    assert!(applications.contains(&format!("{MARK}-{namespace}-machine")));
    for text in [all, applications, succeeded(&node(net).raw(&watched))] {
        assert!(
            !text.contains("krake+sealed") && !text.contains("krake.dev/encrypted"),
            "{text}"
        );
    }
}

#[test]
fn an_excluded_site_stores_no_marked_value_whether_the_constraint_comes_first_or_later() {
    let net = &Testnet::small(&["--sites", "3"]);
    succeeded(&ctl(net, &format!("set -n first --require {ABROAD}")));
    install(net, "first", &[ABROAD]);
    assert_eq!(leaks(node(net), "first"), "");
    users_and_sites_read_the_values(net, "first");

    install(net, "later", &[]);
    assert_ne!(leaks(node(net), "later"), "");
    let before = identities(net, "later");
    // No site runs machines, so `set --wait` would fail before it asks about the Secrets.
    succeeded(&ctl(net, &format!("set vm -n later --require {ABROAD}")));
    let mut query = String::new();
    wait_for("the machine's user data is gone", SOON, || {
        let answer = node(net).request(Method::POST, &format!("/v1/secrets/later/vm{query}"), None);
        let answer: Value = serde_json::from_slice(&answer.stdout).unwrap();
        query = format!("?since={}", answer["since"].as_u64()?);
        answer["waitsFor"].is_null().then_some(())
    });
    for name in ["web", "objects"] {
        let said = succeeded(&ctl(
            net,
            &format!("set {name} -n later --require {ABROAD} --wait --timeout 90s"),
        ));
        assert!(
            said.contains("have seen the present values of the Secrets (dresden)")
                && said.contains("no node at an excluded site stores a readable Secret"),
            "{said}"
        );
    }
    assert_eq!(leaks(node(net), "later"), "");
    users_and_sites_read_the_values(net, "later");
    assert_eq!(identities(net, "later"), before);

    // Taking the key from a site changes it. The same values are still the same revision.
    for name in ["web", "objects"] {
        let said = succeeded(&ctl(
            net,
            &format!("set {name} -n later --require country=SE --wait --timeout 90s"),
        ));
        assert!(said.contains("only stockholm holds the key"), "{said}");
        let ring = Rogue::at(net, "paris").read(&format!("keys/later/{name}"));
        assert!(!ring["holders"].to_string().contains("paris"), "{ring}");
    }
    let same = web("later", "new", &["country=SE"]);
    succeeded(&ctl_with(net, "apply --wait", &same));
    assert_eq!(identities(net, "later"), before);
    succeeded(&ctl(net, "rollout undo web -n later"));
    wait_for("the earlier value is back", SOON, || {
        at_site(net.site("stockholm"), "later", "web").filter(|value| value.ends_with("old"))
    });
    assert_eq!(leaks(node(net), "later"), "");
}

/// The error of a GET or a POST. The tests' usual client would repeat the request after a 503.
fn refusal(net: &Testnet, path: &str, body: Option<&Value>) -> String {
    let socket = Directory::new(net.directory()).unwrap().socket("dresden");
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let answer = runtime.enable_all().build().unwrap().block_on(async {
        let client = NodeClient::new("dresden", &socket)?;
        match body {
            Some(body) => client.post(path, body).await,
            None => client.get(path).await,
        }
    });
    format!("{:#}", answer.unwrap_err())
}

fn shop(net: &Testnet, require: &str) {
    succeeded(&ctl(net, &format!("set -n shop --require {require}")));
    let mut deployment = app("shop", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    deployment["metadata"]["namespace"] = "shop".into();
    for object in [
        secret("shop", "plain", "new"),
        secret("shop", "other", "new"),
        deployment,
    ] {
        succeeded(&node(net).apply(&object));
    }
    wait_for("the site has the Secret", SOON, || {
        at_site(net.site("stockholm"), "shop", "plain")
    });
    succeeded(&ctl(net, "wait app objects -n shop"));
}

#[test]
fn without_a_holder_values_are_unavailable_until_the_recovery_key_brings_them_back() {
    let net = &Testnet::small(&["--sites", "3", "--set", "defaults.detect_after=6s"]);
    shop(net, "country=SE");
    let wanted = format!("{MARK}-shop-new");
    // A typing error takes the key from no site.
    succeeded(&ctl(net, "set -n shop --require country=ES"));
    assert_eq!(
        value_in(&node(net).get(&["secrets", "plain", "-n", "shop"]).unwrap()),
        wanted
    );
    succeeded(&ctl(
        net,
        "set -n shop --require country=SE --wait --timeout 90s",
    ));
    refused(
        &ctl_with(net, "apply", &web("shop", "new", &["country=ES"])),
        &["no site meets"],
    );

    net.run(&["chaos", "kill", "stockholm"]);
    wait_for("the others have a quorum", SOON, || {
        node(net).get(&["secrets", "-A"])
    });
    let third = secret("shop", "third", "new");
    for (name, body) in [("plain", None), ("", None), ("", Some(&third))] {
        let error = refusal(net, &path("shop", name), body);
        assert!(
            error.contains("503") && error.contains("no site with their key answers (stockholm)"),
            "{error}"
        );
    }
    node(net).delete(&["secrets", "other", "-n", "shop"]);
    crate::health::prints(net, "doctor", &["shop/objects", "recovery-key use"]);
    // No holder can wrap the key for a new recovery key, so the old one stays the right one.
    let new_key = net.directory().join("new.recovery").display().to_string();
    succeeded(&ctl(net, &format!("recovery-key create {new_key} --yes")));
    refused(
        &ctl(net, &format!("recovery-key use {new_key}")),
        &["another recovery key"],
    );
    let recover = format!("recovery-key use {}", net.recovery_key_file().display());
    refused(
        &ctl(net, &recover),
        &["no site that meets `country = SE` answers"],
    );
    succeeded(&ctl(net, "set -n shop --require country=FR"));
    assert!(succeeded(&ctl(net, &recover)).contains("paris"));
    let said = succeeded(&ctl(
        net,
        "set -n shop --require country=FR --wait --timeout 90s",
    ));
    assert!(said.contains("stockholm does not answer"), "{said}");
    assert_eq!(at_site(net.site("paris"), "shop", "plain"), Some(wanted));
    assert_eq!(leaks(node(net), "shop"), "");

    net.run(&["chaos", "restart", "stockholm"]);
    wait_for("the returned site has nothing left", SOON, || {
        let said = succeeded(&ctl(
            net,
            "set -n shop --require country=FR --wait --timeout 90s",
        ));
        (!said.contains("does not answer")).then_some(())
    });
    assert_eq!(leaks(net.site("stockholm"), "shop"), "");
    succeeded(&node(net).request(Method::DELETE, "/api/v1/namespaces/shop", None));
    wait_for("the key goes with its namespace", SOON * 2, || {
        Rogue::at(net, "paris")
            .read("keys/shop/objects")
            .is_null()
            .then_some(())
    });
}

#[test]
fn a_service_that_only_an_encrypted_value_names_is_noted_when_it_exists() {
    let net = &Testnet::small(&["--sites", "2"]);
    let mut client = app("client", "10m", "carbon");
    client["spec"]["placement"]["require"] = json!([ABROAD]);
    let mut settings = secret("default", "client", "new");
    settings["stringData"] = json!({"URL": "postgres://db:5432", "SERVER_PASSWORD": MARK});
    add_manifest(&mut client, settings);
    succeeded(&ctl_with(net, "apply --wait", &client));
    let generation = application(net, "default", "client")["metadata"]["generation"].take();
    succeeded(&ctl_with(
        net,
        "apply --wait",
        &serving(app("db", "10m", "carbon")),
    ));
    wait_for("the note names the Service", SOON, || {
        let stored = Rogue::at(net, "dresden").read("applications/default/client");
        stored
            .to_string()
            .contains(r#""services":{"URL":"db:1"}"#)
            .then_some(())
    });
    assert_eq!(
        application(net, "default", "client")["metadata"]["generation"],
        generation
    );
    assert_eq!(files_with(node(net), MARK), "");
}
