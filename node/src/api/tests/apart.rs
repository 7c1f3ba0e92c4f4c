//! What keeps the users of different namespaces apart, however their objects are delivered.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::plain::{core, deployment};
use super::rights::object;
use super::*;

const TAKEN: &str = "www.example.localhost";
const MARKER: &str = "not-for-viewers";

pub(super) fn apps(namespace: &str) -> String {
    format!("/apis/krake.dev/v1/namespaces/{namespace}/applications")
}

/// The path at which an object is created as a plain one, if its kind can be.
pub(super) fn plain_path(namespace: &str, manifest: &Value) -> Option<String> {
    let kind = krake_plain::derived::kind_of(manifest)?;
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    let version = manifest["apiVersion"].as_str()?;
    Some(format!(
        "/{root}/{version}/namespaces/{namespace}/{}",
        kind.plural
    ))
}

pub(super) fn app(name: &str, manifests: &[Value]) -> Value {
    object(
        "Application",
        name,
        &json!({"source": {"manifests": manifests}}),
    )
}

fn composed() -> Value {
    object(
        "Application",
        "objects",
        &json!({"source": {"namespace": {}}}),
    )
}

fn with_overrides(mut app: Value, patches: &[Value]) -> Value {
    let entries = patches
        .iter()
        .map(|patch| json!({"where": ["oslo"], "patch": patch}));
    app["spec"]["overrides"] = entries.collect();
    app
}

fn named(version: &str, kind: &str, spec: Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": "it"}, "spec": spec})
}

fn exposing(name: &str, entries: &[Vec<String>]) -> Value {
    let service = |at: usize| {
        let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
        core("Service", &format!("{name}{at}"), "spec", &spec)
    };
    let mut app = app(name, &Vec::from_iter((0..entries.len()).map(service)));
    let entry = |(at, hosts)| json!({"service": format!("{name}{at}"), "hosts": hosts});
    app["spec"]["expose"] = entries.iter().enumerate().map(entry).collect();
    app
}

/// The ways in which an object gets to a site.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    Manifest,
    Hook,
    Override,
    Update,
    Plain,
    OverrideThenPlain,
    PlainThenOverride,
}

impl Delivery {
    const ALL: [Self; 7] = [
        Self::Manifest,
        Self::Hook,
        Self::Override,
        Self::Update,
        Self::Plain,
        Self::OverrideThenPlain,
        Self::PlainThenOverride,
    ];

    /// The objects to create or replace, with their collections. An override or an update turns
    /// `harmless` into `wanted`.
    fn writes(
        self,
        namespace: &str,
        [harmless, mut wanted]: [Value; 2],
        rng: &mut StdRng,
    ) -> Vec<(String, Value)> {
        let among_others = |one: &Value, rng: &mut StdRng| {
            let other = |at| core("ConfigMap", &format!("c{at}"), "data", &json!({}));
            let mut all = Vec::from_iter((0..rng.random_range(1..4)).map(other));
            all.insert(rng.random_range(0..=all.len()), one.clone());
            app("app", &all)
        };
        let mut patch = wanted.clone();
        for (parent, field) in [("", "apiVersion"), ("/metadata", "name")] {
            let fields = patch.pointer_mut(parent).unwrap().as_object_mut().unwrap();
            fields.retain(|key, _| key != field || rng.random());
        }
        let (apps, plain) = (apps(namespace), plain_path(namespace, &wanted));
        let settings = (apps.clone(), with_overrides(composed(), &[patch.clone()]));
        match (self, plain) {
            (Self::Hook, _) => {
                wanted["metadata"]["annotations"]["helm.sh/hook"] = "pre-install".into();
                vec![(apps, among_others(&wanted, rng))]
            }
            (Self::Override, _) => {
                vec![(apps, with_overrides(among_others(&harmless, rng), &[patch]))]
            }
            (Self::Update, _) => Vec::from(
                [&harmless, &wanted, &harmless].map(|one| (apps.clone(), among_others(one, rng))),
            ),
            (Self::Plain, Some(path)) => vec![(path, wanted)],
            (Self::OverrideThenPlain, Some(path)) => vec![settings, (path, harmless)],
            (Self::PlainThenOverride, Some(path)) => vec![(path, harmless), settings],
            _ => vec![(apps, among_others(&wanted, rng))],
        }
    }
}

impl Node {
    /// Creates an object, or replaces the one of its name.
    pub(super) async fn write(&self, path: &str, object: &Value) -> Answered {
        let own = format!("{path}/{}", object["metadata"]["name"].as_str().unwrap());
        let stored = self.get(&own).await;
        if stored.status != 200 {
            return self.ask(Method::POST, path, object).await;
        }
        let mut object = object.clone();
        object["metadata"]["resourceVersion"] = stored.json()["metadata"]["resourceVersion"].take();
        self.ask(Method::PUT, &own, &object).await
    }

    /// The first refusal of these writes.
    async fn refusal_of(&self, writes: &[(String, Value)]) -> Option<String> {
        for (path, object) in writes {
            let answer = self.write(path, object).await;
            if !answer.status.is_success() {
                assert!(answer.status.is_client_error(), "{}", answer.text);
                return Some(answer.text);
            }
        }
        None
    }

    /// Waits until the composer has passed on the plain object of a namespace.
    async fn until_composed(&self, namespace: &str) {
        let path = format!("{}/objects", apps(namespace));
        let has_both = async || {
            let manifests = self.get(&path).await.json()["spec"]["source"]["manifests"].take();
            (manifests.as_array()?.len() > 1).then_some(())
        };
        until("the objects are composed", has_both).await;
    }

    pub(super) fn start_composer(&self) {
        let parts = &self.shared.parts;
        krake_node_objects::plain::composer::start(
            &parts.federation,
            &parts.store,
            parts.defaults.clone(),
        );
    }
}

/// An object that names a host, in one of the places for that.
fn naming(host: &str, place: usize) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress = |mut spec: Value| {
        spec["defaultBackend"] = backend.clone();
        named("networking.k8s.io/v1", "Ingress", spec)
    };
    let route = |spec| named("route.openshift.io/v1", "Route", spec);
    let (_, domain) = host.split_once('.').unwrap();
    match place {
        0 => ingress(json!({"rules": [{"host": "mine.test"}, {"host": host}]})),
        1 => ingress(json!({"tls": [{"hosts": [host]}]})),
        2 => ingress(json!({"rules": [{"host": format!("*.{domain}")}]})),
        3 => route(json!({"host": host.to_uppercase()})),
        4 => route(json!({"host": format!("any.{domain}"), "wildcardPolicy": "Subdomain"})),
        _ => named(
            "gateway.networking.k8s.io/v1",
            "HTTPRoute",
            json!({"hostnames": [host]}),
        ),
    }
}

/// A Secret with a text in one of the places where values end up.
fn secret(text: &str, place: usize) -> Value {
    let mut secret = core("Secret", "it", "stringData", &json!({"other": "x"}));
    let copy = json!({"kind": "Secret", "stringData": {"key": text}}).to_string();
    match place {
        0 => secret["stringData"]["key"] = text.into(),
        1 => secret["metadata"]["annotations"]["kapp.k14s.io/original"] = copy.into(),
        2 => secret["metadata"]["annotations"]["note"] = text.into(),
        3 => secret["stringdata"]["key"] = text.into(),
        4 => secret["stringData"]["key"] = json!([text]),
        _ => secret["data"] = text.into(),
    }
    secret
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forbidden_host_is_refused_in_any_place_and_any_way_of_delivery() {
    let node = Node::with_users().await;
    let holder = exposing("shop", &[vec![TAKEN.to_owned()]]);
    node.create(&apps("holder"), &holder).await;
    for seed in 0..100 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (way, place) = (*Delivery::ALL.choose(rng).unwrap(), rng.random_range(0..6));
        for (namespace, host) in [("free", "www.free.test"), ("taken", TAKEN)] {
            let objects = ["www.harmless.test", host].map(|host| naming(host, place));
            let writes = way.writes(&format!("{namespace}{seed}"), objects, rng);
            let refusal = node.refusal_of(&writes).await;
            let is_taken = refusal
                .as_ref()
                .map(|why| why.contains("belongs to another namespace"));
            assert_eq!(
                is_taken,
                (host == TAKEN).then_some(true),
                "{seed}: {writes:?}: {refusal:?}"
            );
        }
    }
    let own = naming(TAKEN, 2);
    node.create(&plain_path("holder", &own).unwrap(), &own)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_is_refused_or_hidden_in_any_place_and_any_way_of_delivery() {
    let node = Node::with_users().await;
    node.start_composer();
    let everywhere = rights::binding("everywhere", "v", "view", false);
    node.create(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        &everywhere,
    )
    .await;
    node.until_answer(&node.token_of('v'), &apps("any"), 200)
        .await;
    let mut stored = Vec::new();
    for seed in 0..100 {
        let (rng, namespace) = (&mut StdRng::seed_from_u64(seed), format!("n{seed}"));
        let (way, place) = (*Delivery::ALL.choose(rng).unwrap(), rng.random_range(0..6));
        let writes = way.writes(&namespace, [secret("x", 0), secret(MARKER, place)], rng);
        if let Some(why) = node.refusal_of(&writes).await {
            assert!(place >= 3, "{seed}: {why}");
            continue;
        }
        assert!(
            place < 4,
            "{seed}: a cluster would quote the value: {writes:?}"
        );
        let is_plain = writes.iter().any(|(path, _)| *path != apps(&namespace));
        if is_plain {
            let web = deployment("web", 1);
            node.create(&plain_path(&namespace, &web).unwrap(), &web)
                .await;
        }
        stored.push((namespace, is_plain));
    }
    let mut found = 0;
    for (namespace, is_plain) in &stored {
        if *is_plain {
            node.until_composed(namespace).await;
        }
        let name = if *is_plain { "objects" } else { "app" };
        for path in [apps(namespace), format!("/v1/revisions/{namespace}/{name}")] {
            found += usize::from(node.get(&path).await.text.contains(MARKER));
            let seen = node.ask_as('v', "GET", &path, &Value::Null).await;
            assert!(
                seen.status == 200 && !seen.text.contains(MARKER),
                "{path}: {}",
                seen.text
            );
        }
    }
    assert!(found > stored.len(), "an administrator sees the values");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_marks_of_krake_are_refused_in_any_way_of_delivery() {
    let node = Node::with_users().await;
    let (map, web) = (
        core("ConfigMap", "it", "data", &json!({})),
        deployment("it", 1),
    );
    let (mut ledger, mut marked) = (map.clone(), web.clone());
    ledger["metadata"]["labels"] = json!({"krake.dev/ledger": "true"});
    marked["spec"]["template"]["metadata"]["labels"]["krake.dev/app-uid"] = "other".into();
    let rng = &mut StdRng::seed_from_u64(0);
    for (at, way) in Delivery::ALL.into_iter().enumerate() {
        for (name, objects) in [("map", [&map, &ledger]), ("web", [&web, &marked])] {
            let writes = way.writes(&format!("{name}{at}"), objects.map(Value::clone), rng);
            let why = node.refusal_of(&writes).await.unwrap_or_default();
            assert!(why.contains("recognises its own objects"), "{way:?}: {why}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sizes_count_what_the_overrides_make_of_the_objects() {
    let node = Node::with_users().await;
    let map = |at: usize| core("ConfigMap", &format!("c{at}"), "data", &json!({}));
    let maps = |count| app("maps", &Vec::from_iter((0..count).map(map)));
    let patch = |bytes| json!({"kind": "ConfigMap", "data": {"k": "x".repeat(bytes)}});
    for (app, says) in [
        (
            with_overrides(maps(199), &[patch(400_000)]),
            "with their overrides",
        ),
        (
            with_overrides(maps(2), &[patch(300_000)]),
            "with their overrides",
        ),
        (
            with_overrides(composed(), &vec![patch(300_000); 2]),
            "the limit is 524288",
        ),
    ] {
        node.refuses(Method::POST, &apps("own"), &app, says).await;
    }
    node.create(&apps("own"), &with_overrides(composed(), &[patch(300_000)]))
        .await;
    let path = plain_path("own", &map(0)).unwrap();
    node.create(&path, &map(0)).await;
    node.create(&path, &map(1)).await;
    node.refuses(Method::POST, &path, &map(2), "bytes at a site")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_autoscaler_does_not_get_around_a_quota() {
    let node = Node::with_users().await;
    let scaler = |name: &str| {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": name});
        let spec = json!({"scaleTargetRef": target, "maxReplicas": 20});
        named("autoscaling/v2", "HorizontalPodAutoscaler", spec)
    };
    let scaling = app("scaler", &[scaler("a")]);
    node.create(&apps("free"), &scaling).await;
    let quota = core(
        "ResourceQuota",
        "small",
        "spec",
        &json!({"hard": {"pods": "4"}}),
    );
    node.create("/api/v1/namespaces/own/resourcequotas", &quota)
        .await;
    node.refuses(Method::POST, &apps("own"), &scaling, "has its target")
        .await;
    node.create(&apps("own"), &app("b", &[deployment("b", 1)]))
        .await;
    let path = plain_path("own", &scaler("b")).unwrap();
    node.refuses(Method::POST, &path, &scaler("b"), "of the application b")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_rollout_holds_the_quota_of_the_revision_that_runs() {
    let node = Node::with_users().await;
    let quota = core(
        "ResourceQuota",
        "small",
        "spec",
        &json!({"hard": {"pods": "4"}}),
    );
    node.create("/api/v1/namespaces/own/resourcequotas", &quota)
        .await;
    let (large, key) = ([deployment("a", 4)], AppKey::new("own", "a"));
    node.create(&apps("own"), &app("a", &large)).await;
    let catalog = &node.shared.parts.federation.catalog;
    let (group, key) = (catalog.group_of(&key), records::app_key(&key));
    let (mut stored, _) = node.record(group, &key).await;
    let revision = krake_workload::history::digest_of(&large);
    stored["status"] = json!({"lastReady": {"revision": revision, "site": "oslo"}});
    let command = vec![key.put(&stored, Expect::Any)];
    catalog.propose(group, command).await.unwrap();
    let mut small = app("a", &[deployment("a", 1)]);
    small["spec"]["rollout"] = json!({"paused": true});
    assert_eq!(node.write(&apps("own"), &small).await.status, 200);
    let other = app("b", &[deployment("b", 3)]);
    node.refuses(Method::POST, &apps("own"), &other, "the others use 4 of 4")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_most_hosts_of_an_application_are_all_claimed() {
    let node = Node::with_users().await;
    let hosts = |entry| Vec::from_iter((0..20).map(|at| format!("s{entry}h{at}.localhost")));
    let entries = Vec::from_iter((0..20).map(hosts));
    node.create(&apps("own"), &exposing("many", &entries)).await;
    let host = &node.shared.parts.federation.catalog;
    assert_eq!(host.list(GroupId::META, records::CLAIMS).len(), 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_who_may_write_a_namespace_cannot_remove_its_constraints() {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    const PATH: &str = "/api/v1/namespaces/own";
    let node = Node::with_users().await;
    let namespace = |annotations: Value| {
        json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": "own", "annotations": annotations}})
    };
    let german = json!({"krake.dev/require": "country = DE"});
    let answer = node
        .write("/api/v1/namespaces", &namespace(german.clone()))
        .await;
    assert!(answer.status.is_success(), "{}", answer.text);
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "namespaces"},
        "rules": [{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["*"]}]});
    node.create(&format!("{RBAC}/clusterroles"), &role).await;
    let binding = super::rights::binding("namespaces", "n", "namespaces", false);
    node.create(&format!("{RBAC}/clusterrolebindings"), &binding)
        .await;
    let stored = node
        .until_answer(&node.token_of('n'), PATH, 200)
        .await
        .json();
    let annotated = |annotations: Value| {
        let mut object = stored.clone();
        object["metadata"]["annotations"] = annotations;
        object
    };
    for (method, body) in [
        ("PUT", annotated(json!({}))),
        (
            "PUT",
            annotated(json!({"krake.dev/require": "country = FR"})),
        ),
        ("DELETE", Value::Null),
    ] {
        let answer = node.ask_as('n', method, PATH, &body).await;
        assert_eq!(answer.status, 403, "{}", answer.text);
        assert!(answer.text.contains("resourcequotas"), "{}", answer.text);
    }
    let answer = node.ask_as('n', "PUT", PATH, &annotated(german)).await;
    assert!(answer.status.is_success(), "{}", answer.text);
}
