//! The pods and claims that controllers create at the sites are seen and changed at every node.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use http::Method;
use krake_tests::apps::{app, ctl, ctl_with, kept, node, ready_at, runs_only_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const PVC: &str = "persistentvolumeclaims";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

fn workload(kind: &str, name: &str) -> Value {
    let mut object = app(name, "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    object["kind"] = kind.into();
    object["apiVersion"] = if kind == "Job" { "batch/v1" } else { "apps/v1" }.into();
    let spec = object["spec"].as_object_mut().unwrap();
    spec.remove("replicas");
    if kind == "Job" {
        spec.remove("selector");
        spec["template"]["spec"]["restartPolicy"] = "Never".into();
    } else if kind == "StatefulSet" {
        object["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]);
    }
    object
}

fn items(net: &Testnet, arguments: &[&str]) -> Vec<Value> {
    let list = node(net).get(arguments).unwrap_or_default();
    list["items"].as_array().cloned().unwrap_or_default()
}

/// Waits until the node lists exactly these claims of a StatefulSet.
fn claims_are(net: &Testnet, set: &str, names: &[&str]) -> Vec<Value> {
    wait_for(&format!("the claims are {names:?}"), SOON, || {
        let claims = items(net, &[PVC, "-l", &format!("app={set}")]);
        let listed = claims.iter().map(|claim| &claim["metadata"]["name"]);
        listed.eq(names).then_some(claims)
    })
}

fn uid_at(net: &Testnet, site: &str, claim: &str) -> Option<Value> {
    let all = net.site(site).cluster_get(&[PVC, "-A"]).unwrap();
    let mut all = all["items"].as_array().unwrap().iter();
    let claim = all.find(|one| one["metadata"]["name"] == claim)?;
    Some(claim["metadata"]["uid"].clone())
}

/// The kinds above an object, as far as the node lists its owners under their names and UIDs.
fn owners(net: &Testnet, object: &Value) -> Option<String> {
    let Some(reference) = object.pointer("/metadata/ownerReferences/0") else {
        return Some(String::new());
    };
    let kind = reference["kind"].as_str()?;
    let plural = kind.to_lowercase() + "s";
    let owner = node(net).get(&[&plural, reference["name"].as_str()?])?;
    (owner["metadata"]["uid"] == reference["uid"]).then_some(())?;
    Some(format!("/{kind}{}", owners(net, &owner)?))
}

fn pods_are_under(net: &Testnet, name: &str, kinds: &str) {
    wait_for(
        &format!("the pods of {name} are under {kinds}"),
        SOON,
        || {
            let pods = items(net, &["pods", "-l", &format!("app={name}")]);
            let is_under = |pod| owners(net, pod).as_deref() == Some(kinds);
            (!pods.is_empty() && pods.iter().all(is_under)).then_some(())
        },
    );
}

fn pods_are_under_the_objects_that_the_node_lists(net: &Testnet) {
    for (kind, name, above) in [
        ("StatefulSet", "ledger", "/StatefulSet"),
        ("Deployment", "web", "/ReplicaSet/Deployment"),
        ("DaemonSet", "log", "/DaemonSet"),
        ("Job", "seed", "/Job"),
    ] {
        succeeded(&node(net).apply(&workload(kind, name)));
        pods_are_under(net, name, above);
    }
    succeeded(&ctl_with(
        net,
        "apply --wait",
        &app("shop", "10m", "carbon"),
    ));
    pods_are_under(net, "shop", "/Deployment/Application");
}

fn a_listed_job_can_be_written_back(net: &Testnet) {
    let path = "/apis/batch/v1/namespaces/default/jobs/seed";
    let listed = wait_for("the Job is replaced", SOON, || {
        let mut job = items(net, &["jobs"]).pop()?;
        job["metadata"]["labels"]["seen"] = "yes".into();
        let answer = node(net).request(Method::PUT, path, Some(&job));
        answer.status.success().then_some(job)
    });
    let again = node(net).request(Method::PUT, path, Some(&listed));
    refused(&again, &["has been modified"]);
}

fn a_claim_grows(net: &Testnet) {
    let patch = |query: &str, patch: Value| {
        let path = format!("{CLAIMS}/data-ledger-0{query}");
        node(net).request(Method::PATCH, &path, Some(&patch))
    };
    let size = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    claims_are(net, "ledger", &["data-ledger-0"]);
    assert!(succeeded(&patch("?dryRun=All", size("9Gi"))).contains("9Gi"));
    succeeded(&patch("", size("2Gi")));
    node(net).watch(
        &[PVC, "data-ledger-0"],
        "the claim has grown",
        SOON,
        |claim| (claim["status"]["capacity"]["storage"] == "2Gi").then_some(()),
    );
    refused(&patch("", size("1Gi")), &["less than previous"]);
    let mark = json!({"metadata": {"labels": {"krake.dev/kept": "Moved"}}});
    refused(&patch("", mark), &["only spec.resources.requests.storage"]);
    assert!(succeeded(&node(net).raw("/v1/audit")).contains("to 2Gi"));
}

fn a_kept_claim_is_deleted_and_the_next_installation_is_empty(net: &Testnet) {
    let first = claims_are(net, "ledger", &["data-ledger-0"]).remove(0);
    let site = first["metadata"]["labels"]["krake.dev/site"]
        .as_str()
        .unwrap();
    for object in [
        ["statefulsets", "ledger"],
        ["deployments", "web"],
        ["daemonsets", "log"],
        ["jobs", "seed"],
    ] {
        node(net).delete(&object);
    }
    succeeded(&ctl(net, "delete app shop --wait"));
    wait_for("only the volume is left", SOON, || {
        (items(net, &["applications"]).is_empty() && items(net, &["volumes"]).len() == 1)
            .then_some(())
    });
    for query in ["app%3Dledger&dryRun=All", "app%3Dother", "app%3Dledger"] {
        assert!(uid_at(net, site, "data-ledger-0").is_some());
        claims_are(net, "ledger", &["data-ledger-0"]);
        let path = format!("{CLAIMS}?labelSelector={query}");
        succeeded(&node(net).request(Method::DELETE, &path, None));
    }
    wait_for("the volume is gone", SOON, || {
        items(net, &["volumes"]).is_empty().then_some(())
    });
    succeeded(&node(net).apply(&workload("StatefulSet", "ledger")));
    let second = claims_are(net, "ledger", &["data-ledger-0"]).remove(0);
    assert_ne!(second["metadata"]["uid"], first["metadata"]["uid"]);
}

#[test]
fn plain_workloads_show_their_pods_and_claims() {
    let net = Testnet::small(&["--sites", "2"]);
    pods_are_under_the_objects_that_the_node_lists(&net);
    a_listed_job_can_be_written_back(&net);
    a_claim_grows(&net);
    a_kept_claim_is_deleted_and_the_next_installation_is_empty(&net);
}

fn database(name: &str) -> Value {
    let mut database = app(name, "10m", "carbon");
    database["spec"]["source"]["manifests"][0] = workload("StatefulSet", name);
    database
}

fn a_namesake_stays_and_so_does_a_claim_in_use(net: &Testnet) {
    let mut two = database("two");
    two["spec"]["placement"]["sites"] = 2.into();
    two["spec"]["placement"]["volumes"] = "each".into();
    succeeded(&ctl_with(net, "apply", &two));
    ready_at(net, "two", &["paris", "stockholm"]);
    let names = ["data-two-0.paris", "data-two-0.stockholm"];
    claims_are(net, "two", &names);
    let uids = || ["paris", "stockholm"].map(|site| uid_at(net, site, "data-two-0"));
    let before = uids();
    refused(&node(net).force_delete(&[PVC, "data-two-0"]), &names);
    let deleted = succeeded(&node(net).force_delete(&[PVC, names[0]]));
    assert!(deleted.contains("deletionTimestamp"), "{deleted}");
    claims_are(net, "two", &names);
    assert_eq!(uids(), before);
    succeeded(&node(net).force_delete(&["pods", "two-0.paris"]));
    let after = wait_for("the pod has a new claim", SOON, || {
        Some(uids()).filter(|now| now[0].is_some() && now[0] != before[0])
    });
    assert_eq!(after[1], before[1]);
}

fn the_data_that_a_move_has_left_is_no_claim(net: &Testnet) {
    succeeded(&ctl_with(net, "apply --wait", &database("one")));
    succeeded(&ctl(net, "move one --to paris --abandon-data --wait"));
    assert_eq!(kept(net, "one.stockholm.data-one-0")["reason"], "Moved");
    let claims = claims_are(net, "one", &["data-one-0"]);
    assert_eq!(claims[0]["metadata"]["labels"]["krake.dev/site"], "paris");
}

fn beside_a_silent_site_a_claim_needs_the_name_of_its_site(net: &Testnet) {
    net.run(&["chaos", "kill", "stockholm"]);
    let paris = net.site("paris");
    wait_for("the deletion is refused", SOON, || {
        let said = paris.force_delete(&[PVC, "data-one-0"]).stderr;
        let said = String::from_utf8(said).unwrap();
        said.contains("as data-one-0.paris").then_some(())
    });
    let claim = paris.get(&[PVC, "data-one-0.paris"]).unwrap();
    assert!(claim["metadata"]["deletionTimestamp"].is_null());
}

#[test]
fn a_deletion_reaches_only_the_claim_that_its_user_has_named() {
    let net = Testnet::small(&["--sites", "3"]);
    a_namesake_stays_and_so_does_a_claim_in_use(&net);
    the_data_that_a_move_has_left_is_no_claim(&net);
    beside_a_silent_site_a_claim_needs_the_name_of_its_site(&net);
}

#[test]
fn a_pod_that_another_pod_has_created_is_listed_also_after_a_move() {
    let net = Testnet::small(&["--sites", "3", "--set", "defaults.overlap=1s"]);
    let hub = workload("Deployment", "hub");
    succeeded(&node(&net).apply(&hub));
    runs_only_at(&net, "objects", "stockholm");
    let notebook = json!({"apiVersion": "v1", "kind": "Pod", "spec": hub["spec"]["template"]["spec"],
        "metadata": {"name": "notebook", "namespace": "krake-default"}});
    succeeded(&net.site("stockholm").apply_in_cluster(&notebook));
    let has_pods = |count: usize| {
        wait_for("the notebook runs, and is listed", SOON, || {
            let pods = items(&net, &["pods"]);
            let found = pods
                .iter()
                .find(|one| one["metadata"]["name"] == "notebook")?;
            (pods.len() == count && found["status"]["phase"] == "Running").then_some(())
        });
        succeeded(&node(&net).raw("/api/v1/namespaces/default/pods/notebook/log"));
    };
    has_pods(2);

    let set = ctl(&net, "set --require country=FR --wait");
    succeeded(&set);
    let warned = String::from_utf8(set.stderr).unwrap();
    assert!(warned.contains("such as notebook at stockholm"), "{warned}");
    runs_only_at(&net, "objects", "paris");
    has_pods(2);
    wait_for("doctor names it", SOON, || {
        let said = String::from_utf8(ctl(&net, "doctor").stdout).unwrap();
        said.contains("default has left stockholm").then_some(())
    });
    node(&net).delete(&["pods", "notebook"]);
    wait_for("it is gone at its site", SOON, || {
        let at_site = ["pods", "notebook", "-n", "krake-default"];
        net.site("stockholm")
            .cluster_get(&at_site)
            .is_none()
            .then_some(())
    });
}
