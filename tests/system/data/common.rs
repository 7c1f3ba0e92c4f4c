//! What the tests with data share.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krake_model::Timestamp;
use krake_tests::apps::node;
use krake_tests::{Testnet, succeeded, wait_for};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(crate) const SOON: Duration = Duration::from_secs(180);
/// The best site, where all applications start.
pub(crate) const FIRST: &str = "stockholm";
/// One testnet runs at a time, because another suite may share the machine.
pub(crate) static MACHINE: Mutex<()> = Mutex::new(());

/// The scale of pgbench for a database of any size. Each unit takes 15 MB.
pub(crate) fn scale() -> u32 {
    std::env::var("KRAKE_SCALE").map_or(1, |scale| scale.parse().unwrap())
}

/// An application of a testnet. A failing test shows its status.
pub(crate) struct App<'a> {
    pub(crate) net: &'a Testnet,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

impl App<'_> {
    pub(crate) fn status(&self) -> Option<Value> {
        let mut app = node(self.net).get(&["applications", self.name, "-n", self.namespace])?;
        Some(app["status"].take())
    }

    /// Waits until something holds of its status, and returns that.
    pub(crate) fn until(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let app = ["applications", self.name, "-n", self.namespace];
        let what = format!("{} {what}", self.name);
        node(self.net).watch(&app, &what, SOON * (1 + scale() / 100), |mut app| {
            Some(app["status"].take()).filter(&holds)
        })
    }

    pub(crate) fn runs_only_at(&self, site: &str) -> Value {
        self.until(&format!("runs only at {site}"), |status| {
            let copies = &status["copies"];
            status["phase"] == "Running" && copies[0]["site"] == site && copies[1].is_null()
        })
    }

    pub(crate) fn change(&self, spec: &Value) {
        let Self {
            net,
            namespace,
            name,
        } = self;
        let path = format!("/apis/krake.dev/v1/namespaces/{namespace}/applications/{name}");
        let patch = json!({"spec": spec});
        wait_for("the spec is changed", SOON, || {
            let answer = node(net).request(http::Method::PATCH, &path, Some(&patch));
            answer.status.success().then_some(())
        });
    }
}

impl Drop for App<'_> {
    #[allow(clippy::print_stderr, reason = "only a failing test prints")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- status of {}\n{:#}", self.name, json!(self.status()));
        }
    }
}

/// Whether a condition of a status has this reason.
pub(crate) fn has_reason(status: &Value, reason: &str) -> bool {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["reason"] == reason)
}

/// The output of kubectl for a site's cluster, with the words of a line.
pub(crate) fn cluster(net: &Testnet, site: &str, line: &str) -> String {
    let output = net.site(site).cluster(&Vec::from_iter(line.split(' ')));
    succeeded(&output);
    String::from_utf8(output.stdout).unwrap()
}

/// The directory of a bound claim at a site.
pub(crate) fn directory_of(net: &Testnet, site: &str, namespace: &str, claim: &str) -> PathBuf {
    let get = |object: String, field| {
        cluster(net, site, &format!("get {object} -o jsonpath={{{field}}}"))
    };
    let name = get(format!("pvc {claim} -n {namespace}"), ".spec.volumeName");
    let path = get(format!("pv {name}"), ".spec.local.path");
    assert!(path.ends_with(&name), "{name} is not a local volume");
    net.site(site)
        .kubeconfig
        .with_file_name(path.trim_start_matches('/'))
}

pub(crate) fn time_of(value: &Value) -> Option<SystemTime> {
    let time: Timestamp = serde_json::from_value(value.clone()).ok()?;
    Some(UNIX_EPOCH + Duration::from_millis(time.millis_since(Timestamp::from_millis(0))))
}
