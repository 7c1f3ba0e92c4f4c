//! An undo is its user's own patch of the Application.

use super::plain::{core, deployment};
use super::rights::{binding, object};
use super::*;

const APP: &str = "/apis/krake.dev/v1/namespaces/own/applications/web";
const UNDO: &str = "/v1/revisions/own/web";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/own";

impl Node {
    async fn applies(&self, manifest: &Value) {
        let app = object(
            "Application",
            "web",
            &json!({"source": {"manifests": [manifest]}}),
        );
        let request = Request::patch(format!("{APP}?fieldManager=git"))
            .header(header::CONTENT_TYPE, "application/apply-patch+yaml");
        let answer = self.send(Way::Socket, request, &app).await;
        assert!(answer.status.is_success(), "{}", answer.text);
    }

    async fn with_revisions(manifests: &[Value]) -> Self {
        let node = Self::with_users().await;
        for manifest in manifests {
            node.applies(manifest).await;
        }
        node
    }

    async fn undoes(&self, user: char, revision: u64) -> Answered {
        let body = json!({"revision": revision});
        self.ask_as(user, "POST", UNDO, &body).await
    }

    /// Gives the user `n` one verb on the applications of `own`.
    async fn grants(&self, verb: &str) {
        let rule =
            json!({"apiGroups": ["krake.dev"], "resources": ["applications"], "verbs": [verb]});
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
            "metadata": {"name": verb}, "rules": [rule]});
        self.create(&format!("{RBAC}/roles"), &role).await;
        let mut binding = binding(verb, "n", verb, true);
        binding["roleRef"]["kind"] = "Role".into();
        self.create(&format!("{RBAC}/rolebindings"), &binding).await;
    }
}

fn replicas(app: &Answered) -> Value {
    assert_eq!(app.status, 200, "{}", app.text);
    app.json()["spec"]["source"]["manifests"][0]["spec"]["replicas"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_is_written_as_its_user_and_the_manifests_keep_their_manager() {
    let node = Node::with_revisions(&[deployment("web", 1), deployment("web", 2)]).await;
    let (dry_run, first) = (format!("{UNDO}?dryRun=All"), json!({"revision": 1}));
    assert_eq!(
        replicas(&node.ask_as('e', "POST", &dry_run, &first).await),
        1
    );
    assert_eq!(replicas(&node.undoes('e', 2).await), 2);
    node.undoes('e', 7)
        .await
        .is_problem(404, "krake::not-found");
    node.undoes('v', 1)
        .await
        .is_problem(403, "krake::forbidden");
    let outdated = json!({"revision": 1, "metadata": {"resourceVersion": "1"}});
    let answer = node.ask_as('e', "POST", UNDO, &outdated).await;
    answer.is_status(409, "Conflict");
    let before = node.get(APP).await;
    assert_eq!(replicas(&before), 2);

    let version = &before.json()["metadata"]["resourceVersion"];
    let previous = json!({"revision": 0, "metadata": {"resourceVersion": version}});
    assert_eq!(
        replicas(&node.ask_as('e', "POST", UNDO, &previous).await),
        1
    );
    let history = node.get(UNDO).await.json();
    let newest = history["revisions"].as_array().unwrap().last().unwrap();
    assert_eq!(
        (&newest["number"], &newest["changedBy"]),
        (&json!(3), &json!("e"))
    );
    node.applies(&deployment("web", 3)).await;

    node.shared.parts.trail.flush().await;
    for query in ["user=e", "verdict=refused&user=v"] {
        let records = node.get(&format!("/v1/audit?namespace=own&{query}")).await;
        let record = &records.json()["records"][0];
        let told = ["verb", "resource", "name"].map(|field| record[field].clone());
        assert_eq!(told, ["patch", "applications", "web"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_shows_no_history_and_no_secret_that_its_user_may_not_read() {
    let secret = core(
        "Secret",
        "db",
        "stringData",
        &json!({"password": "swordfish"}),
    );
    let node = Node::with_revisions(&[secret, deployment("web", 1), deployment("web", 2)]).await;
    node.grants("patch").await;
    until("the user may patch, but not get", async || {
        let answer = node.undoes('n', 2).await;
        answer.is_problem(403, "krake::forbidden");
        answer.text.contains("cannot get").then_some(())
    })
    .await;
    node.grants("get").await;
    node.until_answer(&node.token_of('n'), UNDO, 200).await;
    let hidden = node.undoes('n', 1).await;
    hidden.is_problem(403, "krake::forbidden");
    assert!(hidden.text.contains("has Secrets"), "{}", hidden.text);
    assert_eq!(replicas(&node.undoes('n', 2).await), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_stays_within_the_quota() {
    let node = Node::with_revisions(&[deployment("web", 5), deployment("web", 1)]).await;
    let quota = core(
        "ResourceQuota",
        "small",
        "spec",
        &json!({"hard": {"pods": "2"}}),
    );
    node.create("/api/v1/namespaces/own/resourcequotas", &quota)
        .await;
    let refused = node.undoes('e', 1).await;
    refused.is_status(403, "Forbidden");
    assert!(refused.text.contains("quota"), "{}", refused.text);
    assert_eq!(replicas(&node.get(APP).await), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_of_the_first_job_at_several_sites_removes_its_key() {
    let node = Node::with_revisions(&[deployment("web", 1)]).await;
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "sum"},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "sum"}]}}}});
    let patch = json!({"spec": {"placement": {"sites": 2, "jobs": "each"}, "source": {"manifests": [job]}}});
    let request = Request::patch(APP).header(header::CONTENT_TYPE, "application/merge-patch+json");
    let patched = node.send(Way::Socket, request, &patch).await;
    assert_eq!(patched.status, 200, "{}", patched.text);
    let undone = node.undoes('e', 1).await;
    assert_eq!(replicas(&undone), 1);
    assert_eq!(undone.json()["spec"]["placement"], json!({"sites": 2}));
}
