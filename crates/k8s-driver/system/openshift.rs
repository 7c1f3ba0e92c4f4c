//! OpenShift, for a node without any right to namespaces. The test plays the router, the project
//! API and the controller of service accounts, and an admission policy plays a constraint.

use anyhow::{Context as _, Result, ensure};
use krake_conformance::{delete, drive, ready, workload};
use krake_driver::{Backend, Code, Phase};
use krake_testnet::progress::Progress;
use serde_json::{Value, json};

use crate::cluster::{Cluster, RBAC, beside, deployment, driver, name, until};

const PROJECTS: &str = "/apis/project.openshift.io/v1/projects";
const REQUESTS: &str = "/apis/project.openshift.io/v1/projectrequests";
const ROUTE: &str = "/apis/route.openshift.io/v1/namespaces/shift-default/routes/front";
const ACCOUNT: &str = "/api/v1/namespaces/shift-default/serviceaccounts/web";
const HOST: &str = "front.apps.openshift.test";
const REFUSAL: &str = r#"unable to validate against any security context constraint: [provider "anyuid": Forbidden: not usable by user or serviceaccount, provider restricted-v2: runAsUser: Invalid value: 0]"#;

pub async fn install(cluster: &Cluster) -> Result<()> {
    for _ in 0..2 {
        krake_testnet::openshift::install(&cluster.kubeconfig, &Progress::quiet()).await?;
    }
    for kind in ["Project", "ProjectRequest"] {
        cluster
            .define("project.openshift.io/v1", kind, "Cluster")
            .await?;
    }
    let policies = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let check = json!({"expression": "object.spec.?securityContext.?runAsUser.orValue(1) != 0", "message": REFUSAL, "reason": "Forbidden"});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [check]});
    cluster
        .create(
            &format!("{policies}ies"),
            json!({"metadata": {"name": "scc"}, "spec": spec}),
        )
        .await?;
    let spec = json!({"policyName": "scc", "validationActions": ["Deny"]});
    cluster
        .create(
            &format!("{policies}ybindings"),
            json!({"metadata": {"name": "scc"}, "spec": spec}),
        )
        .await
        .map(drop)
}

/// One round of the project API: a request becomes a namespace from the default template.
async fn serve_projects(cluster: &Cluster) -> Result<()> {
    for request in cluster.list(REQUESTS).await? {
        let name = name(&request);
        let annotations = json!({"openshift.io/description": request["description"], "openshift.io/sa.scc.uid-range": "1000680000/10000"});
        let metadata = json!({"name": name, "annotations": annotations});
        cluster
            .create("/api/v1/namespaces", json!({"metadata": metadata}))
            .await?;
        let admin = json!({"metadata": {"name": "admin"}, "roleRef": {"kind": "ClusterRole", "name": "admin"}});
        cluster
            .create(&format!("{RBAC}/namespaces/{name}/rolebindings"), admin)
            .await?;
        cluster.create(PROJECTS, json!({"apiVersion": request["apiVersion"], "kind": "Project", "metadata": metadata})).await?;
        cluster.delete(&format!("{REQUESTS}/{name}")).await?;
    }
    Ok(())
}

pub async fn run(cluster: &Cluster) -> Result<()> {
    let only_projects = |rules: &mut Vec<Value>| {
        rules.retain(|rule| rule["resources"] != json!(["namespaces"]));
        let rule = |plural: &str, verbs: Value| json!({"apiGroups": ["project.openshift.io"], "resources": [plural], "verbs": verbs});
        rules.extend([
            rule("projectrequests", json!(["create"])),
            rule("projects", json!(["get", "list", "delete"])),
        ]);
    };
    let driver = &driver("shift", &cluster.user("shift", only_projects).await?).await?;
    let test = async {
        until("the inventory", async || {
            Ok(Some(driver.inventory().await?))
        })
        .await?;
        constraints(driver).await.context("constraints")?;
        routes(cluster, driver).await.context("Routes")?;
        projects(cluster, driver).await.context("projects")
    };
    beside(async || serve_projects(cluster).await, test).await
}

async fn constraints(driver: &dyn Backend) -> Result<()> {
    let mut root = workload("root", vec![deployment("root", 1)]);
    root.components[0]["spec"]["template"]["spec"]["securityContext"] = json!({"runAsUser": 0});
    // The API server takes a moment to compile the policy.
    let refusal = until("it is refused", async || {
        Ok(driver.admit(&root).await.err())
    })
    .await?;
    let why = "no security context constraint allows them (provider restricted-v2: runAsUser: Invalid value: 0)";
    ensure!(
        refusal.code == Code::Forbidden && refusal.message.contains(why),
        "{refusal:?}"
    );
    root.components.push(json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "anyuid"}}));
    driver
        .admit(&root)
        .await
        .context("a binding may grant a constraint")
}

async fn routes(cluster: &Cluster, driver: &dyn Backend) -> Result<()> {
    let route = json!({"apiVersion": "route.openshift.io/v1", "kind": "Route", "metadata": {"name": "front"},
        "spec": {"host": "", "to": {"kind": "Service", "name": "web"}, "tls": {"termination": "edge"}}});
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "web"}, "imagePullSecrets": [{"name": "own"}]});
    let app = workload("web", vec![deployment("web", 1), route, account]);
    let says = |words: &'static str| {
        move |seen: &krake_driver::Observed| {
            seen.message.as_ref().is_some_and(|why| why.contains(words))
        }
    };
    driver.admit(&app).await?;
    drive(
        driver,
        &app,
        "it waits for a router",
        says("no router has admitted it"),
    )
    .await?;
    let verdict = async |status: &str| {
        let condition =
            json!({"type": "Admitted", "status": status, "reason": "HostAlreadyClaimed"});
        let entry = json!({"host": HOST, "routerName": "default", "conditions": [condition]});
        cluster
            .merge(
                &format!("{ROUTE}/status"),
                json!({"status": {"ingress": [entry]}}),
            )
            .await
    };
    verdict("False").await?;
    drive(
        driver,
        &app,
        "the router refuses it",
        says("HostAlreadyClaimed"),
    )
    .await?;

    let secret = json!({"name": "web-dockercfg-x7k2p"});
    let filled = json!({"metadata": {"annotations": {"openshift.io/internal-registry-pull-secret-ref": secret["name"]}},
        "secrets": [secret], "imagePullSecrets": [{"name": "own"}, secret]});
    cluster.merge(ACCOUNT, filled).await?;
    cluster.merge(ROUTE, json!({"metadata": {"annotations": {"openshift.io/host.generated": "true"}}, "spec": {"host": HOST}})).await?;
    verdict("True").await?;
    let seen = until("it is ready", async || {
        Ok(driver
            .observe_one(app.uid)
            .await?
            .filter(|seen| seen.phase == Phase::Ready))
    })
    .await?;
    ensure!(
        !seen.drifted && seen.services["web"] == [format!("{HOST}:443")],
        "{seen:?}"
    );
    let before = (cluster.get(ROUTE).await?, cluster.get(ACCOUNT).await?);
    ready(driver, &app).await?;
    ensure!(
        cluster.get(ROUTE).await?["spec"] == before.0["spec"],
        "the host was removed"
    );
    ensure!(cluster.get(ACCOUNT).await?["imagePullSecrets"] == before.1["imagePullSecrets"]);

    cluster
        .merge(ROUTE, json!({"spec": {"to": {"name": "other"}}}))
        .await?;
    until("a real change is drift", async || {
        Ok(driver
            .observe_one(app.uid)
            .await?
            .filter(|seen| seen.drifted))
    })
    .await?;
    delete(driver, &app).await
}

async fn projects(cluster: &Cluster, driver: &dyn Backend) -> Result<()> {
    ensure!(
        driver
            .isolation_gap()
            .await
            .is_some_and(|gap| gap.contains("requests OpenShift projects"))
    );
    let other = json!({"apiVersion": "project.openshift.io/v1", "kind": "Project", "metadata": {"name": "shift-team"}});
    cluster.create(PROJECTS, other).await?;
    let mut app = workload("web", vec![deployment("web", 1)]);
    app.app = krake_model::AppKey::new("team", "web");
    ensure!(
        driver
            .apply(&app)
            .await
            .is_err_and(|error| error.message.contains("Krake did not create it"))
    );
    until("only its own project is removed", async || {
        driver.collect_garbage().await?;
        let left = cluster.list(PROJECTS).await?;
        Ok(left.iter().map(name).eq(["shift-team"]).then_some(()))
    })
    .await
}
