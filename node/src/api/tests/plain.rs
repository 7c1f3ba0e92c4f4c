//! What the API accepts and refuses of plain objects.

use super::rights::object;
use super::*;

const CORE: &str = "/api/v1/namespaces/own";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/own/rolebindings";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/own/deployments";
const OWN_APPS: &str = "/apis/krake.dev/v1/namespaces/own/applications";

pub(super) fn core(kind: &str, name: &str, field: &str, value: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, field: value})
}

pub(super) fn deployment(name: &str, replicas: u32) -> Value {
    let labels = json!({"app": name});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "web"}]}}}})
}

impl Node {
    pub(super) async fn refuses(&self, method: Method, path: &str, body: &Value, says: &str) {
        let answer = self.ask(method, path, body).await;
        assert!(
            answer.status.is_client_error() && answer.text.contains(says),
            "{says}: {}",
            answer.text
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_is_refused_with_what_to_do() {
    let node = Node::with_users().await;
    let refuses = async |path: &str, body: &Value, says: &str| {
        node.refuses(Method::POST, path, body, says).await;
    };
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    refuses(classes, &json!({}), "belongs to a whole cluster").await;
    let mut typo = deployment("web", 1);
    typo["spec"]["replica"] = 2.into();
    let strict = format!("{DEPLOYMENTS}?fieldValidation=Strict");
    node.refuses(Method::POST, &strict, &typo, "spec.replica")
        .await;

    let (maps, half) = (
        format!("{CORE}/configmaps"),
        json!({"a": "x".repeat(400_000)}),
    );
    node.create(&maps, &core("ConfigMap", "one", "data", &half))
        .await;
    refuses(
        &maps,
        &core("ConfigMap", "two", "data", &half),
        "another namespace",
    )
    .await;
    let mut release = core("Secret", "release", "stringData", &half);
    release["type"] = "helm.sh/release.v1".into();
    node.create(&format!("{CORE}/secrets"), &release).await;

    let quota = core(
        "ResourceQuota",
        "small",
        "spec",
        &json!({"hard": {"pods": "3"}}),
    );
    node.create(&format!("{CORE}/resourcequotas"), &quota).await;
    node.create(DEPLOYMENTS, &deployment("web", 2)).await;
    refuses(DEPLOYMENTS, &deployment("more", 2), "exceeded quota").await;

    let account = json!({"kind": "ServiceAccount", "name": "web", "namespace": "own"});
    let mut binding = rights::binding("web", "n", "view", true);
    binding["subjects"]
        .as_array_mut()
        .unwrap()
        .push(account.clone());
    refuses(BINDINGS, &binding, "two bindings").await;
    binding["subjects"] = json!([account]);
    assert_eq!(
        node.ask_as('e', "POST", BINDINGS, &binding).await.status,
        403
    );
    assert_eq!(
        node.ask_as('a', "POST", BINDINGS, &binding).await.status,
        201
    );

    let source = json!({"source": {"namespace": {}, "manifests": [deployment("other", 1)]}});
    refuses(
        OWN_APPS,
        &object("Application", "all", &source),
        "must be `objects`",
    )
    .await;
    refuses(
        OWN_APPS,
        &object("Application", "objects", &source),
        "leave this field out",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_an_application_are_read_and_watched_but_not_written() {
    let node = Node::with_users().await;
    let app = |name: &str| {
        let spec = json!({"source": {"manifests": [deployment(name, 2)]}});
        object("Application", &format!("{name}-app"), &spec)
    };
    node.create(DEPLOYMENTS, &deployment("plain", 1)).await;
    let before = node.get(DEPLOYMENTS).await.json()["metadata"]["resourceVersion"].take();
    node.create(OWN_APPS, &app("derived")).await;

    let one = format!("{DEPLOYMENTS}/derived");
    assert_eq!(node.get(&one).await.json()["spec"]["replicas"], 2);
    let page = node.get(&format!("{DEPLOYMENTS}?limit=1")).await.json();
    assert_eq!(page["items"][0]["metadata"]["name"], "derived");
    let next = page["metadata"]["continue"].as_str().unwrap();
    let page = node
        .get(&format!("{DEPLOYMENTS}?limit=1&continue={next}"))
        .await;
    assert_eq!(page.json()["items"][0]["metadata"]["name"], "plain");
    let from = before.as_str().unwrap();
    let watch = format!("{DEPLOYMENTS}?watch=true&timeoutSeconds=1&resourceVersion={from}");
    until("the watch has the object", async || {
        node.get(&watch).await.text.contains("ADDED").then_some(())
    })
    .await;

    let (derived, named) = (deployment("derived", 3), "the Application derived-app");
    node.refuses(Method::POST, DEPLOYMENTS, &derived, named)
        .await;
    node.refuses(Method::PUT, &one, &derived, named).await;
    node.refuses(Method::DELETE, &one, &Value::Null, named)
        .await;
    node.refuses(Method::POST, OWN_APPS, &app("plain"), "is a plain object")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_viewer_finds_no_secret_in_the_application_or_its_history() {
    let node = Node::with_users().await;
    let parts = &node.shared.parts;
    krake_node_objects::plain::composer::start(
        &parts.federation,
        &parts.store,
        parts.defaults.clone(),
    );
    let secrets = format!("{CORE}/secrets");
    let secret = core("Secret", "db", "data", &json!({"password": "c3dvcmRmaXNo"}));
    node.create(&secrets, &secret).await;
    node.create(DEPLOYMENTS, &deployment("web", 1)).await;
    for path in [OWN_APPS, "/v1/revisions/own/objects", &secrets] {
        until(path, async || {
            let seen = node.ask_as('e', "GET", path, &Value::Null).await;
            seen.text.contains("c3dvcmRmaXNo").then_some(())
        })
        .await;
        let seen = node.ask_as('v', "GET", path, &Value::Null).await;
        assert!(!seen.text.contains("c3dvcmRmaXNo"), "{}", seen.text);
    }
    let application = format!("{OWN_APPS}/objects");
    node.refuses(
        Method::DELETE,
        &application,
        &Value::Null,
        "such as Secret/db",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_counts_the_pods_of_a_plain_object_at_all_its_sites() {
    let node = Node::with_users().await;
    let objects = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects"},
        "spec": {"source": {"namespace": {}}, "placement": {"sites": 2}}});
    node.create(OWN_APPS, &objects).await;
    let hard = json!({"hard": {"pods": "3"}});
    let quota = core("ResourceQuota", "small", "spec", &hard);
    node.create(&format!("{CORE}/resourcequotas"), &quota).await;
    let web = deployment("web", 2);
    node.refuses(Method::POST, DEPLOYMENTS, &web, "pods=4")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_counts_plain_objects_and_manifests_also_when_they_come_at_once() {
    let node = Node::with_users().await;
    let (quotas, maps) = (
        format!("{CORE}/resourcequotas"),
        format!("{CORE}/configmaps"),
    );
    let hard = json!({"configmaps": "3", "services.nodeports": "1", "resourcequotas": "1",
        "persistentvolumeclaims": "1"});
    let quota = |name| core("ResourceQuota", name, "spec", &json!({"hard": hard}));
    let mut scoped = quota("few");
    scoped["spec"]["scopes"] = json!(["BestEffort"]);
    node.refuses(Method::POST, &quotas, &scoped, "counts all pods")
        .await;
    node.create(&quotas, &quota("few")).await;
    node.refuses(Method::POST, &quotas, &quota("more"), "resourcequotas=1")
        .await;

    let map = |name: &str| core("ConfigMap", name, "data", &json!({}));
    let app = |name| {
        object(
            "Application",
            name,
            &json!({"source": {"manifests": [map(name)]}}),
        )
    };
    node.create(OWN_APPS, &app("first")).await;
    let all = ["a", "b", "c", "d", "e"].map(map);
    let writes = all.iter().map(|one| node.ask(Method::POST, &maps, one));
    let answers = futures::future::join_all(writes).await;
    let count = |status: u16| answers.iter().filter(|one| one.status == status).count();
    assert_eq!((count(201), count(403)), (2, 3));
    node.refuses(Method::POST, OWN_APPS, &app("second"), "exceeded quota")
        .await;
    node.refuses(
        Method::POST,
        &format!("{maps}?dryRun=All"),
        &map("f"),
        "uses 3 of 3",
    )
    .await;

    let services = format!("{CORE}/services");
    let service = |name, kind: &str| {
        core(
            "Service",
            name,
            "spec",
            &json!({"type": kind, "ports": [{"port": 80}]}),
        )
    };
    node.create(&services, &service("a", "NodePort")).await;
    node.create(&services, &service("b", "ClusterIP")).await;
    let (b, grown) = (format!("{services}/b"), service("b", "LoadBalancer"));
    node.refuses(Method::PUT, &b, &grown, "services.nodeports=1")
        .await;

    let claims = format!("{CORE}/persistentvolumeclaims");
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = |name| core("PersistentVolumeClaim", name, "spec", &spec);
    node.create(&claims, &claim("a")).await;
    node.refuses(
        Method::POST,
        &claims,
        &claim("b"),
        "persistentvolumeclaims=2",
    )
    .await;
    let shown = node.get(&format!("{quotas}/few")).await.json();
    assert_eq!(shown["status"]["used"], hard);
}
