//! The two legs, and a user's actions in each.

use http::Method;
use krake_model::Viewed as _;
use krake_tests::apps::node;
use krake_tests::{Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

use super::SOON;
use super::cases::{self, APPLICATION};
use super::script::Action;

/// Marks the namespaces that a user writes to the cluster of a site, where Krake leaves them alone.
const DIRECT: &str = "direct-";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Leg {
    Cluster,
    Federation,
}

/// The name of a case's Application.
pub(super) fn application(case: &str) -> &str {
    if case == APPLICATION { case } else { "objects" }
}

/// The path of the objects of a kind.
fn path(namespace: &str, kind: &str) -> String {
    let api = match kind {
        "Pod" | "Service" => "api/v1",
        "Job" | "CronJob" => "apis/batch/v1",
        "PodDisruptionBudget" => "apis/policy/v1",
        "Application" => "apis/krake.dev/v1",
        _ => "apis/apps/v1",
    };
    format!("/{api}/namespaces/{namespace}/{}s", kind.to_lowercase())
}

impl Leg {
    pub(super) const BOTH: [Self; 2] = [Self::Cluster, Self::Federation];

    /// The leg and the case of an object in a cluster.
    pub(super) fn of(object: &Value) -> (Self, &str) {
        let namespace = object["metadata"]["namespace"].as_str().unwrap();
        match namespace.strip_prefix(DIRECT) {
            Some(case) => (Self::Cluster, case),
            None => (Self::Federation, namespace),
        }
    }

    fn namespace(self, case: &str) -> String {
        match self {
            Self::Cluster => format!("{DIRECT}{case}"),
            Self::Federation => case.to_owned(),
        }
    }

    fn send(self, net: &Testnet, method: Method, path: &str, body: Option<&Value>) -> Value {
        let answer = match self {
            Self::Cluster => node(net).cluster_request(method, path, body),
            Self::Federation => node(net).request(method, path, body),
        };
        succeeded(&answer);
        serde_json::from_slice(&answer.stdout).unwrap()
    }

    pub(super) fn patch(self, net: &Testnet, [case, kind, name]: [&str; 3], spec: &Value) {
        let path = format!("{}/{name}", path(&self.namespace(case), kind));
        self.send(net, Method::PATCH, &path, Some(&json!({"spec": spec})));
    }

    pub(super) fn act(self, net: &Testnet, case: &str, action: &Action) {
        match action {
            Action::Install => self.install(net, case),
            Action::Patch(kind, name, spec) => self.patch(net, [case, kind, name], spec),
            Action::DeletePods(prefix) => {
                let pods = path(&self.namespace(case), "Pod");
                let all = self.send(net, Method::GET, &pods, None);
                let names = list(&all, "items").iter().map(|pod| pod.view().name());
                for name in names.filter(|name| name.starts_with(prefix)) {
                    self.send(net, Method::DELETE, &format!("{pods}/{name}"), None);
                }
            }
        }
    }

    fn install(self, net: &Testnet, case: &str) {
        let (_, mut objects) = cases::all().into_iter().find(|it| it.0 == case).unwrap();
        let namespace = self.namespace(case);
        if self == Self::Cluster {
            let object = json!({"metadata": {"name": namespace}});
            self.send(net, Method::POST, "/api/v1/namespaces", Some(&object));
            // A cluster refuses Pods before it has created this account.
            let account = format!("/api/v1/namespaces/{namespace}/serviceaccounts/default");
            wait_for("the namespace has its account", SOON, || {
                (node(net).cluster_raw(&account).status.success()).then_some(())
            });
        } else if case == APPLICATION {
            objects = vec![json!({"apiVersion": "krake.dev/v1", "kind": "Application",
                "metadata": {"name": case}, "spec": {"source": {"manifests": objects}}})];
        }
        for object in &objects {
            let path = path(&namespace, object["kind"].as_str().unwrap());
            self.send(net, Method::POST, &path, Some(object));
        }
    }
}
