//! What an application cannot get at a site: rights that lift its limits, and the driver's marks.

use anyhow::{Result, ensure};
use krake_driver::{Backend as _, Code, Copies as _};
use krake_k8s_driver::{PodRights, RightsPolicy};
use serde_json::{Value, json};

use super::support::{
    Site, UID_LABEL, apply, config_map, delete, deployment, epoch, eventually, observed, ready,
    refused,
};

const RBAC: &str = "rbac.authorization.k8s.io";

/// A Role that may do this with namespaces, its binding, and a Deployment.
fn with_right(verb: &str) -> Vec<Value> {
    let (version, metadata) = (format!("{RBAC}/v1"), json!({"name": "labels"}));
    vec![
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata,
            "rules": [{"apiGroups": [""], "resources": ["namespaces"], "verbs": [verb]}]}),
        json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": "labels"},
            "subjects": [{"kind": "ServiceAccount", "name": "default"}]}),
        deployment("web", 1, "x:1", "10m"),
    ]
}

fn path(site: &Site, plural: &str) -> String {
    format!(
        "/apis/{RBAC}/v1/namespaces/{}/{plural}/labels",
        site.place()
    )
}

pub(super) async fn a_forbidden_role_is_refused_also_in_a_new_version(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let words = ["Role `labels`", "patch namespaces"];
    let mut workload = site.app("shop", with_right("patch"));
    refused(backend.admit(&workload).await, Code::Forbidden, &words)?;
    workload.components = with_right("get");
    apply(&backend, &workload).await?;
    (workload.components, workload.epoch) = (with_right("patch"), epoch(2));
    refused(backend.admit(&workload).await, Code::Forbidden, &words)?;
    refused(backend.apply(&workload).await, Code::Forbidden, &words)?;
    ensure!(api.need(&path(&site, "roles")).await?["rules"][0]["verbs"] == json!(["get"]));
    delete(&backend, &workload).await
}

pub(super) async fn a_failover_starts_without_a_forbidden_role(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let mut workload = site.app("shop", with_right("patch"));
    workload.components[0]["metadata"]["annotations"] = json!({"helm.sh/hook": "pre-install"});
    backend.admit_failover(&workload).await?;
    for (backend, index) in [(backend, 1), (site.backend().await?, 2)] {
        workload.epoch = epoch(index);
        apply(&backend, &workload).await?;
        let warning = ready(&backend, workload.uid).await?.message;
        ensure!(warning.is_some_and(|text| text.contains("without refused rights")));
    }
    for plural in ["roles", "rolebindings"] {
        ensure!(api.get(&path(&site, plural)).await?.is_none(), "{plural}");
    }
    delete(&site.backend().await?, &workload).await
}

pub(super) async fn a_plain_role_that_is_forbidden_stops_no_other(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let mut workload = site.app("objects", with_right("patch"));
    for manifest in &mut workload.components {
        manifest["metadata"]["annotations"] = json!({"krake.dev/object": "u"});
    }
    // Only a copy that has to come here may lose its Role.
    refused(backend.admit(&workload).await, Code::Forbidden, &["labels"])?;
    backend.admit_failover(&workload).await?;
    apply(&backend, &workload).await?;
    let seen = ready(&backend, workload.uid).await?;
    for (kind, plural) in [("Role", "roles"), ("RoleBinding", "rolebindings")] {
        ensure!(seen.objects[&format!("{kind}/labels")].refusal.is_some());
        ensure!(api.get(&path(&site, plural)).await?.is_none(), "{plural}");
    }
    delete(&backend, &workload).await
}

pub(super) async fn a_forbidden_role_that_runs_is_named_and_stays(site: Site) -> Result<()> {
    let before = site.backend().await?.granting(RightsPolicy {
        level: PodRights::Any,
        ..RightsPolicy::default()
    });
    let mut workload = site.app("shop", with_right("patch"));
    apply(&before, &workload).await?;
    let (backend, api) = (site.backend().await?, site.api().await?);
    workload.components[2] = deployment("web", 1, "x:2", "10m");
    workload.epoch = epoch(2);
    backend.admit(&workload).await?;
    apply(&backend, &workload).await?;
    ensure!(ready(&backend, workload.uid).await?.message.is_none());
    api.need(&path(&site, "rolebindings")).await?;
    eventually("it is named", || async {
        let mut problems = backend.problems().await.into_iter();
        Ok(problems.find(|one| one.contains(&workload.app.to_string())))
    })
    .await?;

    let mut binding = with_right("patch").swap_remove(1);
    binding["metadata"]["name"] = "second".into();
    let other = site.app("other", vec![binding]);
    refused(backend.admit(&other).await, Code::Forbidden, &["second"])?;

    // The operator deletes the Role, and it does not come back.
    api.delete(&path(&site, "roles")).await?;
    apply(&backend, &workload).await?;
    observed(&backend, workload.uid, "it warns", |seen| {
        seen.message.is_some()
    })
    .await?;
    ensure!(api.get(&path(&site, "roles")).await?.is_none());
    delete(&backend, &workload).await
}

pub(super) async fn a_config_map_is_never_taken_for_a_ledger(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let maps = format!("/api/v1/namespaces/{}/configmaps", site.place());
    let mut workload = site.shop();
    let marks = json!({"krake.dev/ledger": "true", UID_LABEL: workload.uid});
    workload.components[1]["metadata"]["labels"] = marks.clone();
    workload.components[0]["spec"]["template"]["metadata"]["labels"][UID_LABEL] = "x".into();
    apply(&backend, &workload).await?;
    let settings = api.need(&format!("{maps}/settings")).await?;
    ensure!(settings["metadata"]["labels"] == json!({UID_LABEL: workload.uid}));
    let web = format!("/apis/apps/v1/namespaces/{}/deployments/web", site.place());
    let labels = async || {
        Ok::<_, anyhow::Error>(
            api.need(&web).await?["spec"]["template"]["metadata"]["labels"].take(),
        )
    };
    ensure!(labels().await? == json!({"app": "web"}));
    // An earlier version has applied the label. Its removal would restart the pods.
    let template = json!({"spec": {"template": workload.components[0]["spec"]["template"]}});
    api.merge(&web, &template).await?;
    apply(&backend, &workload).await?;
    ensure!(labels().await?[UID_LABEL] == "x");

    // One has the wrong name, and one speaks for another namespace.
    let other = site.app("other", Vec::new()).uid;
    for (name, uid, namespace) in [
        ("a".to_owned(), workload.uid, site.namespace()),
        (format!("krake-app-{other}"), other, "elsewhere".to_owned()),
    ] {
        let mut fake = config_map(&name, "");
        fake["metadata"]["labels"] = json!({"krake.dev/ledger": "true", UID_LABEL: uid});
        fake["data"] = json!({"app": json!({"namespace": namespace, "name": "x"}).to_string(),
            "epoch": json!(epoch(9)).to_string(), "objects": "[]"});
        api.create(&maps, &fake).await?;
    }
    let restarted = site.backend().await?;
    ensure!(ready(&restarted, workload.uid).await?.app == workload.app);
    ensure!(restarted.observe_one(other).await?.is_none());

    let mut next = workload.clone();
    next.components[1] = config_map(&format!("krake-app-{}", workload.uid), "");
    refused(restarted.apply(&next).await, Code::Forbidden, &["rename"])?;
    delete(&restarted, &workload).await
}
