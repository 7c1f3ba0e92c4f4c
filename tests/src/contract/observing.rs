//! What the driver reports about running applications.

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use krake_driver::{Backend as _, Copies as _, Phase, Volumes as _};
use krake_k8s_driver::KubernetesBackend;
use serde_json::{Value, json};

use super::support::{Site, WITHIN, apply, delete, deployment, epoch, eventually, observed, ready};

pub(super) async fn a_restarted_driver_sees_what_runs(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut workload = site.app("shop", vec![deployment("web", 1, "x:1", "10m")]);
    workload.epoch = epoch(9);
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    drop(backend);
    let backend = site.backend().await?;
    let seen = ready(&backend, workload.uid).await?;
    ensure!(
        seen.epoch == epoch(9) && seen.app == workload.app,
        "{seen:?}"
    );
    let all = backend.observe().await?;
    ensure!(all.iter().any(|seen| seen.uid == workload.uid), "{all:?}");
    delete(&backend, &workload).await
}

pub(super) async fn changes_are_told(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut changes = backend.watch();
    let workload = site.app("shop", vec![deployment("web", 1, "x:1", "10m")]);
    apply(&backend, &workload).await?;
    // This reads the state only when the driver reports a change, so an unreported change is a
    // failure.
    let wait = async {
        loop {
            match backend.observe_one(workload.uid).await? {
                Some(seen) if seen.phase == Phase::Ready => return anyhow::Ok(()),
                _ => {}
            }
            while changes.recv().await? != workload.uid {}
        }
    };
    tokio::time::timeout(WITHIN, wait)
        .await
        .context("no change was told")??;
    delete(&backend, &workload).await
}

pub(super) async fn where_services_can_be_reached_is_told(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let service = |name: &str, spec: Value| {
        let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        service["spec"]["ports"] = json!([{"port": 80}]);
        service
    };
    let services = vec![
        // With a class, the testnet's own controller leaves it alone.
        service(
            "balanced",
            json!({"type": "LoadBalancer", "loadBalancerClass": "example.org/own"}),
        ),
        service("at-nodes", json!({"type": "NodePort"})),
        service("inside", json!({"type": "ClusterIP"})),
        service("headless", json!({"clusterIP": "None"})),
    ];
    let workload = site.app("shop", services);
    apply(&backend, &workload).await?;
    let path = format!("/api/v1/namespaces/{place}/services");
    let at_nodes = api.need(&format!("{path}/at-nodes")).await?;
    let port = format!(":{}", at_nodes["spec"]["ports"][0]["nodePort"]);
    // Assigns an address, as the cluster's operator or cloud does.
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.7"}]}}});
    api.merge(&format!("{path}/balanced/status"), &status)
        .await?;
    let what = "its address is told";
    let seen = observed(&backend, workload.uid, what, |seen| {
        seen.services.contains_key("balanced") && seen.services.contains_key("at-nodes")
    })
    .await?;
    let told = &seen.services;
    ensure!(told["balanced"] == ["203.0.113.7:80"], "{told:?}");
    ensure!(told["at-nodes"].len() == 1 && told["at-nodes"][0].ends_with(&port));
    ensure!(told.len() == 2 && !seen.drifted, "{seen:?}");
    delete(&backend, &workload).await
}

pub(super) async fn the_inventory_counts_what_pods_request(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let inventory = backend.inventory().await?;
    ensure!(
        inventory.total.cpu_millis > 0 && inventory.total.memory_bytes > 0,
        "{inventory:?}"
    );
    ensure!(inventory.kinds.contains(&"apps/v1/Deployment".to_owned()));
    ensure!(inventory.kinds.contains(&"v1/ConfigMap".to_owned()));
    // Other cases also run pods, but none requests this much. The exception fits on no node, and
    // counts until the scheduler has said so.
    let workload = site.app("shop", vec![deployment("web", 2, "x:1", "1500m")]);
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    eventually("the room is taken", || async {
        let used = backend.inventory().await?;
        let taken = used.total.cpu_millis - used.free.cpu_millis;
        Ok((3000..6000).contains(&taken).then_some(()))
    })
    .await?;
    delete(&backend, &workload).await?;
    eventually("the room is free again", || async {
        let now = backend.inventory().await?;
        Ok((now.total.cpu_millis - now.free.cpu_millis < 3000).then_some(()))
    })
    .await
}

pub(super) async fn why_the_cluster_refuses_pods_is_told(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let pods = |restarts: &str| {
        json!({"metadata": {"labels": {"app": "x"}}, "spec": {"restartPolicy": restarts,
            "priorityClassName": "nowhere", "containers": [{"name": "main", "image": "x:1"}]}})
    };
    let set = json!({"selector": {"matchLabels": {"app": "x"}}, "template": pods("Always")});
    let mut apps = Vec::new();
    for (api, kind, spec) in [
        ("apps/v1", "Deployment", &set),
        ("apps/v1", "StatefulSet", &set),
        ("apps/v1", "DaemonSet", &set),
        ("batch/v1", "Job", &json!({"template": pods("Never")})),
    ] {
        let object =
            json!({"apiVersion": api, "kind": kind, "metadata": {"name": "x"}, "spec": spec});
        let workload = site.app(&kind.to_lowercase(), vec![object]);
        apply(&backend, &workload).await?;
        apps.push(workload);
    }
    for workload in &apps {
        let what = "the cluster's refusal is told";
        let seen = observed(&backend, workload.uid, what, |seen| seen.homeless).await?;
        let message = seen.message.as_deref().unwrap_or_default();
        ensure!(message.contains("no PriorityClass"), "{seen:?}");
        delete(&backend, workload).await?;
    }
    Ok(())
}

pub(super) async fn what_never_got_a_volume_has_no_data(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    // From now on, claims are watched.
    backend.inventory().await?;
    // Without a class, the cluster makes no volume.
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "",
        "resources": {"requests": {"storage": "1Gi"}}});
    let mut set = deployment("db", 1, "x:1", "10m");
    set["kind"] = "StatefulSet".into();
    set["spec"]["serviceName"] = "db".into();
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
    let workload = site.app("shop", vec![set]);
    apply(&backend, &workload).await?;
    // The embedded cluster has no storage classes, and a volume for every claim. On a real one,
    // the test must create the volume.
    let volumes = "/api/v1/persistentvolumes";
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    if api.get(classes).await?.is_some() {
        let claims = format!("/api/v1/namespaces/{place}/persistentvolumeclaims/data-db-0");
        eventually("it has a claim", || api.get(&claims)).await?;
        observed(&backend, workload.uid, "it has no data", |seen| {
            !seen.has_data
        })
        .await?;
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": place}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/nowhere"},
            "claimRef": {"namespace": place, "name": "data-db-0"}}});
        api.create(volumes, &volume).await?;
    }
    ready(&backend, workload.uid).await?;
    observed(&backend, workload.uid, "it has data", |seen| seen.has_data).await?;
    delete(&backend, &workload).await
}

pub(super) async fn a_claim_without_a_class_gets_a_volume(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let mut web = deployment("web", 1, "x:1", "10m");
    web["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let workload = site.app("shop", vec![claim, web]);
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    let path = format!("/api/v1/namespaces/{place}/persistentvolumeclaims/data");
    let claim = api.need(&path).await?;
    ensure!(claim["status"]["phase"] == "Bound", "{claim}");
    delete(&backend, &workload).await
}

pub(super) async fn a_paused_deployment_is_ready_only_with_its_pods(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut paused = deployment("paused", 1, "x:1", "10m");
    paused["spec"]["paused"] = true.into();
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "x:1"}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "import"},
        "spec": {"suspend": true, "template": template}});
    let mut workload = site.app("shop", vec![paused, job]);
    apply(&backend, &workload).await?;
    let seen = backend.observe_one(workload.uid).await?;
    ensure!(
        seen.as_ref().is_some_and(|seen| seen.phase != Phase::Ready),
        "{seen:?}"
    );
    for is_paused in [false, true] {
        workload.components[0]["spec"]["paused"] = is_paused.into();
        workload.epoch.index += 1;
        apply(&backend, &workload).await?;
        // The suspended Job is ready without a pod.
        let seen = ready(&backend, workload.uid).await?;
        ensure!((seen.ready, seen.wanted) == (1, 1), "{seen:?}");
    }
    delete(&backend, &workload).await
}

pub(super) async fn a_change_of_a_kept_claim_is_told_without_an_application(
    site: Site,
) -> Result<()> {
    // Under the usual name, the driver would know the applications of the other cases.
    let mut config = site.config();
    config.site = "empty".to_owned();
    let backend = KubernetesBackend::new(config).await?;
    let (api, place) = (site.api().await?, site.place());
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": place}});
    api.create("/api/v1/namespaces", &namespace).await?;
    let claims = format!("/api/v1/namespaces/{place}/persistentvolumeclaims");
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    api.create(&claims, &claim).await?;
    // This starts the watch. A change before its first list is not told, so each check makes one.
    backend.inventory().await?;
    eventually("a change is told", || async {
        let keeping = json!({"krake.dev/keeping": uuid::Uuid::new_v4().to_string()});
        let patch = json!({"metadata": {"annotations": keeping}});
        api.merge(&format!("{claims}/data"), &patch).await?;
        Ok(backend.claims_changed().now_or_never())
    })
    .await
}
