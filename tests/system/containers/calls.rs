//! A pod calls single pods of a StatefulSet in another namespace, at another site.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::apps::{add_manifest, ctl, ctl_with, node};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::json;

use crate::traffic::{SOON, server};

/// What the application `caller` of a namespace gets from port 8080 of a host.
fn call(net: &Testnet, namespace: &str, host: &str) -> String {
    let line = format!("exec caller -n {namespace} -- wget -qO- http://{host}:8080/cgi-bin/page");
    let output = ctl(net, &line);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn gets(net: &Testnet, namespace: &str, host: &str, text: &str) {
    wait_for(
        &format!("{host} says `{text}` to {namespace}"),
        SOON,
        || call(net, namespace, host).contains(text).then_some(()),
    );
}

/// Needs gateways at `dresden` and `stockholm`.
pub(crate) fn pods_have_their_names_for_offered_namespaces(net: &Testnet) {
    let mut db = server("db", "stockholm", "hostname");
    db["metadata"]["namespace"] = "kv".into();
    let manifests = &mut db["spec"]["source"]["manifests"];
    manifests[0]["kind"] = "StatefulSet".into();
    manifests[0]["spec"]["serviceName"] = "db".into();
    manifests[0]["spec"]["replicas"] = 2.into();
    manifests[1]["spec"]["clusterIP"] = "None".into();
    manifests[1]["metadata"]["annotations"] = json!({"krake.dev/offer-to": "invited"});
    succeeded(&ctl_with(net, "apply --wait", &db));
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "settings", "namespace": "uninvited"}, "data": {"DB_HOST": "db.kv"}});
    let said = succeeded(&node(net).kubectl_apply(&settings));
    assert!(said.contains("krake.dev/offer-to: \"uninvited\""), "{said}");
    let start = |namespace: &str| {
        let mut caller = server("caller", "dresden", "true");
        caller["metadata"]["namespace"] = namespace.into();
        succeeded(&ctl_with(net, "apply --wait", &caller));
    };
    let leads_to_its_pod = |namespace: &str, domain: &str| {
        for pod in ["db-0", "db-1"] {
            let host = format!("{pod}.{domain}");
            gets(net, namespace, &host, pod);
            for _ in 0..3 {
                let page = call(net, namespace, &host);
                assert_eq!(page, format!("db at stockholm\n{pod}\n"));
            }
        }
    };
    start("invited");
    leads_to_its_pod("invited", "db.kv.svc.cluster.local");
    gets(net, "invited", "db.kv", "db at stockholm");
    start("uninvited");
    gets(net, "uninvited", "db-0.db.kv", "reset");
    start("kv");
    leads_to_its_pod("kv", "db");

    // An autoscaler could add this pod, so its name is mirrored, but does not resolve.
    let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "db"}, "spec": {"minReplicas": 2, "maxReplicas": 3,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db"}}});
    add_manifest(&mut db, scaler);
    db["spec"]["source"]["manifests"][1]["metadata"]["annotations"] = json!({});
    succeeded(&ctl_with(net, "apply", &db));
    gets(net, "invited", "db-0.db.kv", "reset");
    wait_for("the site knows that the pod is missing", SOON, || {
        let slice =
            (net.site("dresden")).cluster_get(&["endpointslices", "db-krake", "-n", "kv"])?;
        (slice["endpoints"][3]["conditions"]["ready"] == false).then_some(())
    });
    gets(net, "kv", "db-2.db", "bad address");
    for (app, namespace) in [
        ("db", "kv"),
        ("caller", "kv"),
        ("caller", "invited"),
        ("caller", "uninvited"),
    ] {
        succeeded(&ctl(
            net,
            &format!("delete app {app} -n {namespace} --wait=false"),
        ));
    }
}
