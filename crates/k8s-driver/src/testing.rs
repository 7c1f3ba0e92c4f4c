//! A cluster for tests that has objects but no controllers. Tests that need a real cluster's
//! behaviour belong to the contract suite.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krake_model::keys::UID_LABEL;
use krake_model::real_names::RealNames;
use krake_model::{AppKey, AppUid, Epoch, FederationId};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::ledger::{Ledger, ObjectRef};
use crate::{Config, PodSecurity};

/// The path of the namespace whose UID identifies a cluster.
pub(crate) const SYSTEM: &str = "/api/v1/namespaces/kube-system";

/// The UID of the application that tests use.
pub(crate) fn uid() -> AppUid {
    "00000000-0000-0000-0000-000000000007".parse().unwrap()
}

/// The path and content of a ledger for that application. `objects` lists its objects by
/// `apiVersion`, kind and name.
pub(crate) fn noted(objects: &[[&str; 3]]) -> (String, Value) {
    let object = |words: &[&str; 3]| {
        let [api_version, kind, name] = words.map(ToOwned::to_owned);
        ObjectRef {
            api_version,
            kind,
            name,
        }
    };
    let ledger = Ledger {
        with_data: [].into(),
        uid: uid(),
        app: AppKey::new("default", "shop"),
        epoch: Epoch::default(),
        namespace: "krake-default".to_owned(),
        objects: objects.iter().map(object).collect(),
        finished: Vec::new(),
        failed: Vec::new(),
        exclusive: false,
        release: None,
    };
    let name = Ledger::name(uid());
    let path = format!("/api/v1/namespaces/krake-default/configmaps/{name}");
    (path, ledger.to_config_map())
}

/// An object of that application.
pub(crate) fn made(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "krake-default", "uid": name,
        "labels": {UID_LABEL: uid().to_string()}}})
}

/// The configuration of a site that uses the cluster at `address`. Writes its kubeconfig to
/// `directory`.
pub(crate) fn config(directory: &Path, address: &str) -> Config {
    config_of(directory, address, &json!({}))
}

/// The same for a site whose kubeconfig has this `user`.
pub(crate) fn config_of(directory: &Path, address: &str, user: &Value) -> Config {
    let path = directory.join("kubeconfig");
    let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "x",
        "clusters": [{"name": "x", "cluster": {"server": format!("http://{address}")}}],
        "contexts": [{"name": "x", "context": {"cluster": "x", "user": "x"}}],
        "users": [{"name": "x", "user": user}]});
    std::fs::write(&path, kubeconfig.to_string()).unwrap();
    Config {
        federation: FederationId::from_bytes([7; 32]),
        site: "here".to_owned(),
        kubeconfig: Some(path),
        context: None,
        namespace_template: "krake-{namespace}".to_owned(),
        real_names: RealNames::default(),
        pod_security: PodSecurity::default(),
        cluster_scoped_kinds: Vec::new(),
        denied_kinds: Vec::new(),
        allowed_external_ips: Vec::new(),
        allowed_priority_classes: Vec::new(),
        allowed_device_classes: Vec::new(),
        reachable: Default::default(),
    }
}

/// An answer that a test wants instead of the usual one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fault {
    pub(crate) code: u16,
    /// Seconds that the cluster wants the client to wait.
    pub(crate) retry_after: Option<u32>,
    pub(crate) delay: Duration,
}

/// A cluster. Objects with finalizers stay when they are deleted.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    /// The objects by path.
    pub(crate) found: Mutex<BTreeMap<String, Value>>,
    /// The paths that were requested.
    pub(crate) asked: Mutex<Vec<String>>,
    /// What goes wrong, by path: the last one first.
    pub(crate) faults: Mutex<BTreeMap<String, Vec<Fault>>>,
    /// The only token that is accepted, if there is one.
    pub(crate) token: Mutex<Option<String>>,
    /// Whether it answers for all groups at once, as newer versions of Kubernetes do.
    pub(crate) is_new: AtomicBool,
}

impl Objects {
    /// Starts the server and returns its address.
    pub(crate) async fn serve(self: &Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let objects = Arc::clone(self);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&objects).converse(stream));
            }
        });
        address
    }

    /// Answers one request.
    async fn converse(self: Arc<Self>, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let (mut first, mut length) = (String::new(), 0);
        let (mut token, mut accepts_all) = (String::new(), false);
        stream.read_line(&mut first).await?;
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim().split_once(": ") else {
                break;
            };
            match name.to_lowercase().as_str() {
                "content-length" => length = value.parse().unwrap_or(0),
                "authorization" => token = value.replace("Bearer ", ""),
                "accept" => accepts_all = value.contains("as=APIGroupDiscoveryList"),
                _ => {}
            }
        }
        stream.read_exact(&mut vec![0; length]).await?;
        let mut words = first.split(' ');
        let (method, target) = (words.next(), words.next().unwrap_or_default());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if query.contains("watch=true") {
            // Tests need no changes from watches.
            return std::future::pending().await;
        }
        self.asked.lock().push(path.to_owned());
        let fault = self.faults.lock().get_mut(path).and_then(Vec::pop);
        let is_known = self.token.lock().as_ref().is_none_or(|one| *one == token);
        let answers_all = accepts_all && self.is_new.load(Ordering::Relaxed);
        let answer = match (&fault, method) {
            _ if !is_known => json!({"kind": "Status", "message": "Unauthorized", "code": 401}),
            // A proxy, and Kubernetes itself, answer such requests with plain text.
            (Some(fault), _) => json!({"code": fault.code}),
            (None, Some("DELETE")) => self.delete(path),
            (None, _) if answers_all && path == "/apis" => self.all_groups(),
            _ => self.get(path),
        };
        let code = answer["code"].as_u64().unwrap_or(200);
        let body = match &fault {
            Some(_) => "service unavailable".to_owned(),
            None => answer.to_string(),
        };
        let fault = fault.unwrap_or_default();
        tokio::time::sleep(fault.delay).await;
        let later = fault
            .retry_after
            .map(|seconds| format!("retry-after: {seconds}\r\n"));
        let head = format!(
            "HTTP/1.1 {code} x\r\ncontent-type: application/json\r\nconnection: close\r\n{}content-length: {}\r\n\r\n",
            later.unwrap_or_default(),
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).await?;
        stream.shutdown().await
    }

    /// The kinds of all groups but the core one. The extension API of `example.org` is down.
    fn all_groups(&self) -> Value {
        let deployments = json!({"resource": "deployments", "scope": "Namespaced",
            "responseKind": {"group": "apps", "version": "v1", "kind": "Deployment"},
            "subresources": [{"subresource": "status"}]});
        let version = |fresh: &str, resources: &[Value]| json!([{"version": "v1", "freshness": fresh, "resources": resources}]);
        json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "items": [
            {"metadata": {"name": "apps"}, "versions": version("Current", &[deployments])},
            {"metadata": {"name": "example.org"}, "versions": version("Stale", &[])},
        ]})
    }

    fn get(&self, path: &str) -> Value {
        let kinds = |names: &[(&str, &str)]| {
            let kind = |(plural, kind): &(&str, &str)| json!({"name": plural, "kind": kind, "singularName": "", "namespaced": true, "verbs": []});
            let resources: Vec<Value> = names.iter().map(kind).collect();
            json!({"kind": "APIResourceList", "groupVersion": "", "resources": resources})
        };
        let group = |name: &str| {
            let version = json!({"groupVersion": format!("{name}/v1"), "version": "v1"});
            json!({"name": name, "versions": [version]})
        };
        match path {
            "/api" => json!({"versions": ["v1"], "serverAddressByClientCIDRs": []}),
            "/apis" => json!({"groups": [group("apps"), group("example.org")]}),
            "/api/v1" => kinds(&[
                ("configmaps", "ConfigMap"),
                ("events", "Event"),
                ("namespaces", "Namespace"),
            ]),
            "/apis/apps/v1" => kinds(&[
                ("deployments", "Deployment"),
                ("statefulsets", "StatefulSet"),
                ("daemonsets", "DaemonSet"),
            ]),
            "/apis/example.org/v1" => kinds(&[("levers", "Lever")]),
            SYSTEM if !self.found.lock().contains_key(SYSTEM) => made("kube-system"),
            _ => self.find(path),
        }
    }

    /// Returns an object, or all objects of a kind in every namespace.
    fn find(&self, path: &str) -> Value {
        let objects = self.found.lock();
        if path.contains("/namespaces/") {
            let missing = json!({"kind": "Status", "status": "Failure", "message": "", "reason": "NotFound", "code": 404});
            return objects.get(path).cloned().unwrap_or(missing);
        }
        let (group, plural) = path.rsplit_once('/').unwrap_or_default();
        let is_meant =
            |path: &str| path.starts_with(group) && path.contains(&format!("/{plural}/"));
        let found = objects.iter().filter(|(path, _)| is_meant(path));
        let items: Vec<&Value> = found.map(|(_, object)| object).collect();
        json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items})
    }

    fn delete(&self, path: &str) -> Value {
        let mut objects = self.found.lock();
        match objects.get_mut(path) {
            Some(object) if object["metadata"]["finalizers"].is_array() => {
                object["metadata"]["deletionTimestamp"] = "2999-01-01T00:00:00Z".into();
                object.clone()
            }
            _ => {
                objects.remove(path);
                json!({"kind": "Status", "status": "Success"})
            }
        }
    }
}
