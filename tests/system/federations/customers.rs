//! A customer from the first day to the last, among strangers and with the default settings.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode};
use hickory_proto::rr::rdata::{CNAME, TXT};
use hickory_proto::rr::{Name, RData, Record};
use http::Method;
use krake_tests::apps::{add_manifest, app, ctl, ctl_with, node, serving_at};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use krake_workload::list;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::gateways::answers;

const SOON: Duration = Duration::from_secs(60);
const HOST: &str = "www.example.org";

type Records = Arc<Mutex<BTreeMap<String, RData>>>;

/// Starts a DNS server that has only these records.
fn dns() -> (SocketAddr, Records) {
    let (socket, records) = (UdpSocket::bind("127.0.0.1:0").unwrap(), Records::default());
    let started = (socket.local_addr().unwrap(), Arc::clone(&records));
    std::thread::spawn(move || {
        let mut packet = [0; 4096];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            let query = Message::from_vec(&packet[..length]).unwrap();
            let mut answer = Message::response(query.metadata.id, OpCode::Query);
            let question = query.queries[0].clone();
            let data = records.lock().get(&question.name.to_ascii()).cloned();
            let data = data.filter(|data| data.record_type() == question.query_type);
            answer.add_answers(data.map(|data| Record::from_rdata(question.name.clone(), 1, data)));
            answer.add_query(question);
            socket.send_to(&answer.to_vec().unwrap(), from).unwrap();
        }
    });
    started
}

fn web(namespace: &str, site: &str) -> Value {
    let mut web = serving_at(app("web", "100m", "carbon"), site);
    web["metadata"]["namespace"] = namespace.into();
    web
}

fn items(net: &Testnet, site: &str, arguments: &[&str]) -> Vec<Value> {
    list(&net.site(site).cluster_get(arguments).unwrap(), "items").to_vec()
}

fn is_closed(net: &Testnet, site: &str, place: &str) -> bool {
    let all = items(
        net,
        site,
        &["networkpolicies", "-n", place, "-l", "krake.dev/closing"],
    );
    !all.is_empty()
}

fn names_need_a_proof(net: &Testnet, records: &Records) {
    for (namespace, site) in [("thief", "stockholm"), ("shop", "dresden")] {
        succeeded(&ctl_with(net, "apply --wait", &web(namespace, site)));
        let said = succeeded(&ctl(
            net,
            &format!("expose svc/web -n {namespace} --host {HOST}"),
        ));
        assert!(
            said.contains(&format!("{HOST}. CNAME web.{namespace}.localhost.")),
            "{said}"
        );
        assert!(said.contains("waits for its proof"), "{said}");
    }
    answers(net, "dresden", HOST, "404");
    let alias = RData::CNAME(CNAME(Name::from_ascii("web.shop.localhost.").unwrap()));
    records.lock().insert(format!("{HOST}."), alias);
    answers(net, "stockholm", HOST, "site dresden");

    // The proof outlasts its record and its entry, also against an entry without a Service.
    records.lock().clear();
    for namespace in ["thief", "shop"] {
        succeeded(&ctl(
            net,
            &format!("expose svc/web -n {namespace} --remove"),
        ));
    }
    let attempt = ctl(net, &format!("expose svc/later -n thief --host {HOST}"));
    refused(&attempt, &["belongs to another namespace"]);
    let said = String::from_utf8(attempt.stderr).unwrap();
    let text = said
        .split('"')
        .find(|it| it.starts_with("krake-namespace="))
        .unwrap();
    let text = RData::TXT(TXT::try_new([text.as_bytes()].into_iter()).unwrap());
    records.lock().insert(format!("_krake.{HOST}."), text);
    succeeded(&ctl(net, &format!("expose svc/web -n thief --host {HOST}")));
    answers(net, "dresden", HOST, "site stockholm");

    succeeded(&ctl(net, "namespace grant shop example.net"));
    succeeded(&ctl(net, "expose svc/web -n shop --host a.example.net"));
    answers(net, "stockholm", "a.example.net", "site dresden");
}

fn defaults_and_labels_apply(net: &Testnet) {
    let object = |kind: &str, spec: Value| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "team", "namespace": "shop"}, "spec": spec});
    let post = |plural: &str, object: &Value| {
        node(net).request(
            Method::POST,
            &format!("/api/v1/namespaces/shop/{plural}"),
            Some(object),
        )
    };
    let pod = |resources: Value| {
        object(
            "Pod",
            json!({"containers": [{"name": "c", "image": "nginx", "resources": resources}]}),
        )
    };
    succeeded(&post(
        "resourcequotas",
        &object("ResourceQuota", json!({"hard": {"requests.cpu": "2"}})),
    ));
    refused(&post("pods", &pod(json!({}))), &["must request cpu"]);
    let entry = json!({"type": "Container", "defaultRequest": {"cpu": "50m"}, "max": {"cpu": "1"}});
    succeeded(&post(
        "limitranges",
        &object("LimitRange", json!({"limits": [entry]})),
    ));
    refused(
        &post("pods", &pod(json!({"limits": {"cpu": "1500m"}}))),
        &["at most cpu=1"],
    );
    assert!(succeeded(&post("pods", &pod(json!({})))).contains("50m"));

    let labels =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    succeeded(&node(net).request(Method::PATCH, "/api/v1/namespaces/thief", Some(&labels)));
    wait_for("the site enforces the level", SOON, || {
        let found = net
            .site("stockholm")
            .cluster_get(&["namespaces", "thief"])?;
        (found["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted")
            .then_some(())
    });
}

fn a_suspension_stops_all_and_keeps_the_data(net: &Testnet) {
    let pods =
        || ["dresden", "stockholm"].map(|site| items(net, site, &["pods", "-n", "shop"]).len());
    let crons_at = |site| items(net, site, &["cronjobs", "-n", "shop"]);
    let crons = || ["dresden", "stockholm"].map(crons_at).concat();
    let claims = || items(net, "dresden", &["persistentvolumeclaims", "-n", "shop"]).pop();
    let mut db = serving_at(app("db", "100m", "carbon"), "dresden");
    db["metadata"]["namespace"] = "shop".into();
    db["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    add_manifest(
        &mut db,
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}),
    );
    succeeded(&ctl_with(net, "apply --wait", &db));
    let runs = || {
        wait_for("three pods run", SOON, || {
            (pods().iter().sum::<usize>() == 3).then_some(())
        })
    };
    runs();
    let claim = claims().unwrap()["metadata"]["uid"].take();
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "nginx"}]});
    let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "bill"},
        "spec": {"schedule": "0 0 29 2 *", "jobTemplate": {"spec": {"template": {"spec": pod}}}}});
    let path = "/apis/batch/v1/namespaces/shop/cronjobs";
    succeeded(&node(net).request(Method::POST, path, Some(&cron)));
    wait_for("a site has the CronJob", SOON, || crons().pop());

    succeeded(&ctl(net, "namespace suspend shop --reason unpaid"));
    wait_for("all pods have stopped", SOON, || {
        (pods() == [0, 0]).then_some(())
    });
    answers(net, "stockholm", "a.example.net", "503");
    wait_for("why names the reason", SOON, || {
        succeeded(&ctl(net, "why db -n shop"))
            .contains("suspended (unpaid)")
            .then_some(())
    });
    db["metadata"]["name"] = "other".into();
    refused(&ctl_with(net, "apply", &db), &["is suspended"]);
    answers(net, "dresden", HOST, "site stockholm");
    let mark = crons()[0]["metadata"]["annotations"]["krake.dev/stopped"].clone();
    assert_eq!(mark, "skipping");
    succeeded(&node(net).request(Method::DELETE, &format!("{path}/bill"), None));
    wait_for("a deleted object goes", SOON, || {
        let is_listed = node(net).get(&["cronjobs", "bill", "-n", "shop"]).is_some();
        (!is_listed && crons().is_empty()).then_some(())
    });
    assert_eq!(pods(), [0, 0]);

    succeeded(&ctl(net, "namespace resume shop"));
    runs();
    answers(net, "stockholm", "a.example.net", "site dresden");
    assert_eq!(claims().unwrap()["metadata"]["uid"], claim);
}

#[test]
fn a_customer_proves_its_names_gets_defaults_is_suspended_and_is_removed() {
    let (server, records) = dns();
    let net = &Testnet::small(&[
        "--sites",
        "2",
        "--gateways",
        "--set",
        &format!("node.resolver=\"{server}\""),
    ]);
    succeeded(&ctl(net, "user create anna --role edit -n shop"));
    names_need_a_proof(net, &records);
    assert!(is_closed(net, "dresden", "shop"));
    defaults_and_labels_apply(net);
    a_suspension_stops_all_and_keeps_the_data(net);

    succeeded(&ctl(net, "delete app db -n shop --keep-volumes"));
    wait_for("the purge lists all", SOON, || {
        let listed = succeeded(&ctl(net, "namespace purge shop --dry-run"));
        let all = [
            "rolebinding",
            "application",
            "Pod/team",
            "kept volume",
            "limitrange",
        ];
        all.iter().all(|it| listed.contains(it)).then_some(())
    });
    succeeded(&ctl(net, "namespace suspend shop"));
    answers(net, "stockholm", "a.example.net", "503");
    refused(&ctl(net, "namespace purge shop"), &["--yes"]);
    succeeded(&ctl(net, "namespace purge shop --yes --timeout 90s"));
    refused(
        &ctl(net, "namespace purge shop --yes"),
        &["there is no namespace"],
    );
    for site in ["dresden", "stockholm"] {
        wait_for("the site has nothing left", SOON, || {
            net.site(site)
                .cluster_get(&["namespaces", "shop"])
                .is_none()
                .then_some(())
        });
    }
    answers(net, "dresden", HOST, "site stockholm");
}

#[test]
fn an_upgrade_closes_only_new_namespaces_until_the_operator_closes_the_others() {
    let net =
        &Testnet::up_stored(&Path::new(env!("CARGO_MANIFEST_DIR")).join("stored/0.8.0.tar.xz"));
    succeeded(&ctl(net, "status --wait"));
    let mut old = web("old", "paris");
    add_manifest(
        &mut old,
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"},
        "data": {"DB": "db.shared.svc.cluster.local"}}),
    );
    succeeded(&ctl_with(net, "apply --wait", &old));
    wait_for("the namespace has its object", SOON, || {
        node(net).get(&["namespaces", "old"])
    });
    refused(&ctl(net, "namespace suspend old"), &["upgrade finish"]);
    refused(&ctl(net, "site close paris --yes"), &["upgrade finish"]);
    let constraint = json!({"metadata": {"annotations": {"krake.dev/require": "eu = true"}}});
    let patched = node(net).request(Method::PATCH, "/api/v1/namespaces/old", Some(&constraint));
    refused(&patched, &["upgrade finish"]);
    succeeded(&ctl(net, "upgrade finish"));
    succeeded(&ctl_with(net, "apply --wait", &web("new", "paris")));
    let becomes = |expected: [bool; 2]| {
        wait_for("the namespaces are as expected", SOON, || {
            (["new", "old"].map(|place| is_closed(net, "paris", place)) == expected).then_some(())
        });
    };
    let has_finding = || {
        String::from_utf8(ctl(net, "doctor").stdout)
            .unwrap()
            .contains("site close paris")
    };
    becomes([true, false]);
    assert!(has_finding());
    let pod = || items(net, "paris", &["pods", "-n", "old"])[0]["metadata"]["uid"].clone();
    let before = pod();
    let said = succeeded(&ctl(net, "site close paris --yes"));
    assert!(said.contains("old/web: it calls db.shared"), "{said}");
    becomes([true, true]);
    wait_for("doctor is content with paris", SOON, || {
        (!has_finding()).then_some(())
    });
    succeeded(&ctl(net, "site reopen paris"));
    becomes([true, false]);
    assert_eq!(pod(), before);
}
