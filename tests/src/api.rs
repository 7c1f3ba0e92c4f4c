//! Requests to a site's node and cluster, without kubectl.

use std::cell::LazyCell;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Output};
use std::time::Duration;

use http::{Method, Request};
use kube::discovery::Scope;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{ANSWER_WITHIN, Changes, exchange, watch};
use crate::testnet::wait_with;
use crate::{Site, succeeded, wait_for};

/// Time limit for a deleted object to go.
const GONE_WITHIN: Duration = Duration::from_secs(60);

/// The API and the scope of the resources that tests ask for.
fn resource(plural: &str) -> (&'static str, Scope) {
    match plural {
        "applications" | "placements" | "events" | "volumes" => {
            ("/apis/krake.dev/v1", Scope::Namespaced)
        }
        "metrics" | "placementdefaults" | "nodes" | "sites" => {
            ("/apis/krake.dev/v1", Scope::Cluster)
        }
        "configmaps" | "persistentvolumeclaims" | "pods" | "resourcequotas" | "services" => {
            ("/api/v1", Scope::Namespaced)
        }
        "customresourcedefinitions" => ("/apis/apiextensions.k8s.io/v1", Scope::Cluster),
        "gauges" | "cronlevers" | "levers" => ("/apis/example.org/v1", Scope::Namespaced),
        "namespaces" | "persistentvolumes" => ("/api/v1", Scope::Cluster),
        "secrets" => ("/api/v1", Scope::Namespaced),
        "daemonsets" | "deployments" | "replicasets" | "statefulsets" => {
            ("/apis/apps/v1", Scope::Namespaced)
        }
        "endpointslices" => ("/apis/discovery.k8s.io/v1", Scope::Namespaced),
        "networkpolicies" => ("/apis/networking.k8s.io/v1", Scope::Namespaced),
        "poddisruptionbudgets" => ("/apis/policy/v1", Scope::Namespaced),
        "jobs" | "cronjobs" => ("/apis/batch/v1", Scope::Namespaced),
        "roles" | "rolebindings" => ("/apis/rbac.authorization.k8s.io/v1", Scope::Namespaced),
        "clusterroles" => ("/apis/rbac.authorization.k8s.io/v1", Scope::Cluster),
        other => panic!("add the resource {other} to this list"),
    }
}

/// The path for these arguments of `kubectl get`: a plural, a name, `-n`, `-A` and `-l`.
fn path(arguments: &[&str]) -> String {
    let (mut namespace, mut query) = ("/namespaces/default".to_owned(), String::new());
    let (mut words, mut arguments) = (Vec::new(), arguments.iter().copied());
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().expect("the value of a flag");
        match argument {
            "-A" => namespace.clear(),
            "-n" => namespace = format!("/namespaces/{}", value()),
            "-l" => query = format!("?labelSelector={}", value()),
            word => words.push(word),
        }
    }
    let (api, scope) = resource(words[0]);
    if scope == Scope::Cluster {
        namespace.clear();
    }
    format!("{api}{namespace}/{}{query}", words.join("/"))
}

/// The path of a watch for these arguments of `kubectl get`.
fn watch_path(arguments: &[&str]) -> String {
    let (list, only) = match arguments {
        [plural, name, flags @ ..] if !name.starts_with('-') => (
            path(&[&[*plural], flags].concat()),
            format!("&fieldSelector=metadata.name={name}"),
        ),
        _ => (path(arguments), String::new()),
    };
    let separator = if list.contains('?') { '&' } else { '?' };
    format!("{list}{separator}watch=true{only}")
}

/// Sends a request. The result looks like that of a program, for [`succeeded`] and
/// [`crate::refused`].
pub(crate) fn send(kubeconfig: &Path, method: Method, path: &str, body: Option<&Value>) -> Output {
    let media = match method {
        // Only a server-side apply has to name its manager.
        Method::PATCH if path.contains("fieldManager=") => "application/apply-patch+yaml",
        Method::PATCH if body.is_some_and(Value::is_array) => "application/json-patch+json",
        Method::PATCH => "application/merge-patch+json",
        _ => "application/json",
    };
    let mut request = Request::builder().method(method).uri(path);
    if body.is_some() {
        request = request.header("content-type", media);
    }
    let body = body.map(Value::to_string).unwrap_or_default();
    let request = request.body(body.into_bytes()).expect("a valid request");
    let (status, stdout, stderr) = match exchange(kubeconfig, request) {
        Ok(text) => (0, text, String::new()),
        Err(error) => (1 << 8, String::new(), format!("{error:#}")),
    };
    Output {
        status: ExitStatus::from_raw(status),
        stdout: stdout.into_bytes(),
        stderr: stderr.into_bytes(),
    }
}

fn json(output: &Output) -> Option<Value> {
    serde_json::from_slice(&output.stdout).ok()
}

impl Site {
    /// Reads a path of the site's cluster.
    pub fn cluster_raw(&self, path: &str) -> Output {
        send(&self.kubeconfig, Method::GET, path, None)
    }

    /// Like [`Site::request`], to the site's cluster.
    pub fn cluster_request(&self, method: Method, path: &str, body: Option<&Value>) -> Output {
        send(&self.kubeconfig, method, path, body)
    }

    /// Calls `note` with each event about these objects of the site's cluster, until the result is
    /// dropped. `note` must not block, because all requests share its thread.
    pub fn cluster_events(
        &self,
        arguments: &[&str],
        note: impl Fn(Value) + Send + Sync + 'static,
    ) -> AbortOnDropHandle<()> {
        watch(&self.kubeconfig, watch_path(arguments), move |line| {
            if let Ok(event) = serde_json::from_str(line) {
                note(event);
            }
        })
    }

    /// The node's answer to a GET request.
    pub fn raw(&self, path: &str) -> Output {
        send(&self.api_kubeconfig, Method::GET, path, None)
    }

    /// The node's answer to any request. A PATCH is a merge patch, or a JSON patch if it is a list.
    pub fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Output {
        send(&self.api_kubeconfig, method, path, body)
    }

    /// What `kubectl get` with these arguments reads from the node; `None` if it does not exist or
    /// the node is down.
    pub fn get(&self, arguments: &[&str]) -> Option<Value> {
        json(&self.raw(&path(arguments)))
    }

    /// Calls `look` with the result of [`Site::get`] now and after each change, until it returns a
    /// value. After `limit` the test fails, and names `what`.
    pub fn watch<T>(
        &self,
        arguments: &[&str],
        what: &str,
        limit: Duration,
        mut look: impl FnMut(Value) -> Option<T>,
    ) -> T {
        let look = || look(self.get(arguments)?);
        wait_with(what, limit, look, self.until_change(arguments))
    }

    /// A pause for [`wait_with`] that ends when these objects change.
    fn until_change(&self, arguments: &[&str]) -> impl Fn(Duration) {
        let changes = LazyCell::new(|| Changes::watch(&self.api_kubeconfig, watch_path(arguments)));
        move |_| changes.wait()
    }

    /// Like [`Site::get`], from the site's cluster.
    pub fn cluster_get(&self, arguments: &[&str]) -> Option<Value> {
        json(&send(&self.kubeconfig, Method::GET, &path(arguments), None))
    }

    /// Applies an object of Krake to the node, by server-side apply.
    pub fn apply(&self, object: &Value) -> Output {
        Self::apply_with(&self.api_kubeconfig, object)
    }

    /// Like [`Site::apply`], to the site's cluster.
    pub fn apply_in_cluster(&self, object: &Value) -> Output {
        Self::apply_with(&self.kubeconfig, object)
    }

    fn apply_with(kubeconfig: &Path, object: &Value) -> Output {
        let text = |pointer| object.pointer(pointer).and_then(Value::as_str);
        let plural = text("/kind").expect("a kind").to_lowercase() + "s";
        let name = text("/metadata/name").expect("a name");
        let namespace = text("/metadata/namespace").unwrap_or("default");
        let path = path(&[&plural, name, "-n", namespace]);
        let path = format!("{path}?fieldManager=kubectl&fieldValidation=Strict");
        send(kubeconfig, Method::PATCH, &path, Some(object))
    }

    /// Applies an object at a path of the site's cluster, by server-side apply, and returns it.
    pub fn cluster_put(&self, path: &str, object: &Value) -> Value {
        let path = format!("{path}?fieldManager=test&force=true");
        wait_for(&format!("{path} is applied"), ANSWER_WITHIN, || {
            json(&send(&self.kubeconfig, Method::PATCH, &path, Some(object)))
        })
    }

    /// Deletes the object at a path of the site's cluster, without waiting.
    pub fn delete_in_cluster(&self, path: &str) {
        let path = format!("{path}?propagationPolicy=Background");
        succeeded(&send(&self.kubeconfig, Method::DELETE, &path, None));
    }

    /// Deletes an object at the node as `kubectl delete --force` does, without waiting.
    pub fn force_delete(&self, arguments: &[&str]) -> Output {
        let path = format!("{}?gracePeriodSeconds=0", path(arguments));
        send(&self.api_kubeconfig, Method::DELETE, &path, None)
    }

    /// Deletes an object at the node, and waits until it is gone.
    pub fn delete(&self, arguments: &[&str]) {
        let path = path(arguments);
        succeeded(&send(&self.api_kubeconfig, Method::DELETE, &path, None));
        let is_gone = || {
            let error = String::from_utf8(self.raw(&path).stderr).ok()?;
            error.contains("NotFound").then_some(())
        };
        let what = format!("{path} is gone");
        wait_with(&what, GONE_WITHIN, is_gone, self.until_change(arguments));
    }
}
