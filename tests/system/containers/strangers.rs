//! What the pod of a user with `edit` reaches where policies are enforced, by default and at open
//! sites. Every target is a server of the test, in the testnet's own network.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::process::{Child, Output};

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::debian;
use krake_testnet::progress::Progress;
use krake_tests::apps::{add_manifest, ctl, node};
use krake_tests::sealed::User;
use krake_tests::{Testnet, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::traffic::{SOON, server};

const PUBLIC: &str = "203.0.113.9";
const LINK_LOCAL: &str = "169.254.77.9";
const PRIVATE: &str = "192.168.77.9";
const PORT: u16 = 8099;
const HERE: &str = "dresden";
const THERE: &str = "stockholm";

/// Web servers between the sites, and on the Kubernetes node of [`HERE`].
struct Servers(Vec<Child>);

impl Servers {
    fn start(net: &Testnet) -> Self {
        let programs = debian("busybox", &["busybox-static"], &Progress::default()).unwrap();
        let busybox = |site: Option<&str>, line: &str| {
            let mut command = net.command(&["exec"]);
            command
                .args(site)
                .arg("--")
                .arg(programs.program("busybox").unwrap());
            command.args(line.split(' '));
            command
        };
        for address in [PUBLIC, LINK_LOCAL, PRIVATE] {
            succeeded(&run_within(
                &mut busybox(None, &format!("ip address add {address}/32 dev lo")),
                SOON,
            ));
        }
        let serve = |site| {
            busybox(site, &format!("httpd -f -p {PORT} -h /dev/pts"))
                .spawn()
                .unwrap()
        };
        Self([None, Some(HERE)].map(serve).into())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for server in &mut self.0 {
            let _ = server.kill().and_then(|()| server.wait());
        }
    }
}

/// A user with `edit` in the namespace of its name.
struct Customer(&'static str, User);

impl Customer {
    fn new(net: &Testnet, name: &'static str) -> Self {
        let token = ctl(net, &format!("user create {name} --role edit -n {name}")).stdout;
        let machine = User::at(node(net));
        machine.file("token", token);
        Self(name, machine)
    }

    fn ctl(&self, line: &str) -> Output {
        self.1
            .ctl(&format!("--token-file token -n {} {line}", self.0))
    }

    fn apply(&self, app: &Value) {
        self.1.file("app.json", app.to_string());
        succeeded(&self.ctl("apply --wait -f app.json"));
    }

    /// Waits until exactly the expected ones of these `HOST:PORT` answer its pod `front`.
    fn reaches(&self, expected: &BTreeMap<String, bool>) {
        let each = expected.keys().map(|to| {
            format!(
                "(timeout 3 wget -SqO /dev/null http://{to}/ 2>&1 | grep -q HTTP/ && echo {to}) &"
            )
        });
        let script = format!("{} wait", Vec::from_iter(each).join(" ")).replace(' ', "\t");
        let mut last = String::new();
        let until = std::time::Instant::now() + SOON;
        wait_for("the paths are as expected", SOON * 2, || {
            last = String::from_utf8(self.ctl(&format!("exec front -- sh -c {script}")).stdout)
                .unwrap();
            let wrong = expected
                .iter()
                .filter(|(to, is_open)| last.lines().any(|it| it == *to) != **is_open);
            let wrong = Vec::from_iter(wrong);
            assert!(
                wrong.is_empty() || std::time::Instant::now() < until,
                "not as expected: {wrong:?}"
            );
            wrong.is_empty().then_some(())
        });
    }
}

/// The address of the only pod with this label `app` at [`HERE`].
fn address_of(net: &Testnet, namespace: &str, app: &str) -> String {
    wait_for("the pod has its address", SOON, || {
        let pods =
            net.site(HERE)
                .cluster_get(&["pods", "-n", namespace, "-l", &format!("app={app}")])?;
        Some(pods["items"][0]["status"]["podIP"].as_str()?.to_owned())
    })
}

/// Deploys all targets. Returns whether each one answers a pod of `anna` by default, and at an open
/// site.
fn targets(net: &Testnet, anna: &Customer) -> Vec<(String, bool, bool)> {
    let bert = Customer::new(net, "bert");
    let mut offered = [server("near", HERE, "true"), server("far", THERE, "true")];
    for app in &mut offered {
        app["spec"]["source"]["manifests"][1]["metadata"]["annotations"] =
            json!({"krake.dev/offer-to": "anna"});
    }
    let mut shop = server("shop", THERE, "true");
    shop["spec"]["expose"] = json!([{"service": "shop"}]);
    for app in offered.iter().chain(&[server("db", HERE, "true"), shop]) {
        bert.apply(app);
    }
    for (name, site) in [("front", HERE), ("own", HERE), ("remote", THERE)] {
        anna.apply(&server(name, site, "true"));
    }
    let mut own = server("metrics", HERE, "true")["spec"]["source"]["manifests"].take();
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "monitoring"}});
    succeeded(&net.site(HERE).cluster_apply(&namespace));
    for object in own.as_array_mut().unwrap() {
        object["metadata"]["namespace"] = "monitoring".into();
        succeeded(&net.site(HERE).cluster_apply(object));
    }
    let [here, there] = [HERE, THERE].map(|site| net.site(site).address.unwrap());
    let allowed = [
        "own:80".to_owned(),
        "remote:80".to_owned(),
        "near.bert:80".to_owned(),
        "far.bert:80".to_owned(),
        "kubernetes.default:443".to_owned(),
        format!("{here}:8080"),
        format!("{there}:8080"),
        format!("{PUBLIC}:{PORT}"),
    ];
    let closed = [
        "db.bert:80".to_owned(),
        format!("{}:8080", address_of(net, "bert", "db")),
        "metrics.monitoring:80".to_owned(),
        format!("{here}:{PORT}"),
        format!("{PRIVATE}:{PORT}"),
        format!("{LINK_LOCAL}:{PORT}"),
    ];
    let all = allowed.map(|to| (to, true, true)).into_iter();
    let all = all.chain(closed.map(|to| (to, false, true)));
    // No gateway carries a call to a Service that is not offered.
    all.chain([("shop.bert:80".to_owned(), false, false)])
        .collect()
}

fn with_policy(egress: &Value) -> Value {
    let mut front = server("front", HERE, "true");
    add_manifest(
        &mut front,
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "front"},
        "spec": {"podSelector": {"matchLabels": {"app": "front"}}, "policyTypes": ["Egress"], "egress": egress}}),
    );
    front
}

fn testnet(settings: &[&str]) -> Testnet {
    let usual = [
        "--kube=containers",
        "--network-policies",
        "--sites=2",
        "--gateways",
    ];
    Testnet::small(&[&usual, settings].concat())
}

#[test]
fn a_pod_reaches_nothing_of_other_namespaces_or_of_the_site_whatever_its_policies_allow() {
    let net = &testnet(&[]);
    let (_servers, anna) = (Servers::start(net), Customer::new(net, "anna"));
    let all = targets(net, &anna).into_iter();
    let mut expected = BTreeMap::from_iter(all.map(|(to, by_default, _)| (to, by_default)));
    anna.reaches(&expected);

    // A policy can only take away. Each step changes an answer, so the next one is known to be in force.
    anna.apply(&with_policy(&json!([{"ports": [{"port": PORT}]}])));
    let public = format!("{PUBLIC}:{PORT}");
    anna.reaches(
        &expected
            .keys()
            .map(|to| (to.clone(), *to == public))
            .collect(),
    );
    anna.apply(&with_policy(&json!([{}])));
    anna.reaches(&expected);

    let mut near = server("near", HERE, "true");
    near["metadata"]["namespace"] = "bert".into();
    succeeded(&krake_tests::apps::ctl_with(net, "apply --wait", &near));
    expected.insert("near.bert:80".to_owned(), false);
    anna.reaches(&expected);

    // The first pod of a Job has its limits from its first packet on.
    let container = json!({"name": "c", "image": IMAGE, "command": ["sh", "-c",
        format!("! nc -w 2 {PRIVATE} {PORT} </dev/null")]});
    succeeded(&node(net).kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "first", "namespace": "new"},
        "spec": {"backoffLimit": 0, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}})));
    succeeded(&node(net).kubectl(&[
        "wait",
        "--for=condition=complete",
        "job/first",
        "-n",
        "new",
        "--timeout=90s",
    ]));
    wait_for("doctor has tried the policies", SOON, || {
        let said = ctl(net, "doctor");
        let said = String::from_utf8([said.stdout, said.stderr].concat()).unwrap();
        said.contains("NetworkPolicies at dresden, stockholm: enforced")
            .then_some(())
    });
}

#[test]
fn at_an_open_site_the_same_pod_reaches_all_of_them() {
    let net = &testnet(&["--set", "site.open=true"]);
    let (_servers, anna) = (Servers::start(net), Customer::new(net, "anna"));
    let all = targets(net, &anna).into_iter();
    anna.reaches(&all.map(|(to, _, if_open)| (to, if_open)).collect());
}

#[test]
fn doctor_finds_a_cluster_that_ignores_policies() {
    let net = &Testnet::small(&["--kube=containers", "--sites=1"]);
    wait_for("doctor has tried the policies", SOON, || {
        let said = String::from_utf8(ctl(net, "doctor").stdout).unwrap();
        said.contains("does not enforce NetworkPolicies")
            .then_some(())
    });
}
