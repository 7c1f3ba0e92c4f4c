//! A namespace that fills a group of the catalog, and the others in that group.

use krake_consensus::SUBMITTED_BYTES_MAX;
use krake_model::keys::EXEMPT;
use krake_node_catalog::shares::{self, CROWDED};

use super::apart::{app, apps, plain_path};
use super::plain::{core, deployment};
use super::*;

const BYTES: usize = 400_000;

fn map(name: &str, bytes: usize) -> Value {
    core("ConfigMap", name, "data", &json!({"k": "x".repeat(bytes)}))
}

impl Node {
    /// The shard of the plain objects of `small`, and names of applications of `large` in it.
    fn shard(&self) -> (GroupId, impl Iterator<Item = String>) {
        let catalog = &self.shared.parts.federation.catalog;
        let group = catalog.group_of(&AppKey::new("small", "objects"));
        let names = (0..).map(|number| format!("a{number}"));
        let is_there = move |name: &String| catalog.group_of(&AppKey::new("large", name)) == group;
        (group, names.filter(is_there))
    }

    /// Writes records of programs until a group has `bytes`.
    async fn fill(&self, group: GroupId, bytes: usize) {
        let catalog = &self.shared.parts.federation.catalog;
        while let lack @ 1.. = bytes.saturating_sub(shares::size(catalog, group)) {
            let value = vec![0; lack.min(1_000_000)].into();
            let command = vec![put(format!("kv/{lack}-{bytes}"), value, Expect::Any)];
            catalog.propose(group, command).await.unwrap();
            catalog.catch_up(&[group]).await.unwrap();
        }
    }

    async fn accepts(&self, path: &str, object: &Value) {
        let answer = self.write(path, object).await;
        assert!(answer.status.is_success(), "{}", answer.text);
    }

    async fn exempt(&self, namespace: &str) {
        let object = json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": namespace, "annotations": {EXEMPT: "true"}}});
        self.accepts("/api/v1/namespaces", &object).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_namespace_stops_growing_at_three_quarters_and_a_small_one_goes_on() {
    let node = Node::with_users().await;
    let ((group, names), path) = (node.shard(), apps("large"));
    let names = Vec::from_iter(names.take(12));
    let sized = |at: usize, bytes| app(&names[at], &[map(&names[at], bytes)]);
    node.fill(group, CROWDED - 4 * BYTES).await;
    let large = Vec::from_iter((0..10).map(|at| sized(at, BYTES)));
    let at_once = large.iter().map(|one| node.ask(Method::POST, &path, one));
    let answers = futures::future::join_all(at_once).await;
    let stored = Vec::from_iter((0..10).filter(|at| answers[*at].status == 201));
    assert_eq!(stored.len(), 4);
    for path in [path.clone(), format!("{path}?dryRun=All")] {
        node.refuses(Method::POST, &path, &sized(10, 1), "three quarters full")
            .await;
    }
    let own = map("own", 2000);
    node.create(&plain_path("small", &own).unwrap(), &own).await;
    let checks = node.get("/v1/checks").await.text;
    assert!(
        checks.contains("filling up") && checks.contains("namespace large has 1.5 MiB"),
        "{checks}"
    );

    assert_eq!(
        node.write(&path, &sized(stored[0], BYTES + 10))
            .await
            .status,
        403
    );
    node.accepts(&path, &sized(stored[0], BYTES - 10)).await;
    node.exempt("large").await;
    node.create(&path, &sized(10, BYTES)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_shard_takes_moves_and_shrinking_and_says_what_it_holds_back() {
    let node = Node::with_users().await;
    let ((group, mut names), path) = (node.shard(), apps("large"));
    let name = names.next().unwrap();
    node.create(&path, &app(&name, &[map("a", BYTES)])).await;
    for object in [deployment("web", 1), map("large", BYTES)] {
        node.create(&plain_path("small", &object).unwrap(), &object)
            .await;
    }
    node.fill(group, SUBMITTED_BYTES_MAX + 1).await;
    node.start_composer();
    let told = async || {
        let events = node.get("/api/v1/namespaces/small/events").await.text;
        (events.contains("HeldBack") && events.contains("the catalog is full")).then_some(())
    };
    until("an event says that the objects are held back", told).await;

    let more = app(&name, &[map("a", BYTES + 10)]);
    assert_eq!(node.write(&path, &more).await.status, 413);
    let mut less = app(&name, &[map("a", BYTES / 2)]);
    node.accepts(&path, &less).await;
    less["spec"]["placement"] =
        json!({"pin": {"site": "oslo", "requestedAt": "2026-01-01T00:00:00Z"}});
    node.accepts(&path, &less).await;
    let deleted = node
        .ask(Method::DELETE, &format!("{path}/{name}"), &Value::Null)
        .await;
    assert!(deleted.status.is_success(), "{}", deleted.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_has_one_mebibyte_of_the_meta_group() {
    let node = Node::with_users().await;
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/large/roles";
    let role = |number: usize, bytes: usize| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata":
            {"name": format!("r{number}"), "annotations": {"note": "x".repeat(bytes)}}})
    };
    for number in 0..18 {
        node.create(path, &role(number, 60_000)).await;
    }
    node.refuses(Method::POST, path, &role(18, 1), "meta group")
        .await;
    node.accepts(path, &role(0, 59_000)).await;
    node.exempt("large").await;
    node.create(path, &role(18, 1)).await;
}
