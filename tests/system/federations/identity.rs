//! An object has one UID, one view and one order of versions, whichever verb has returned it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use http::Method;
use krake_tests::apps::node;
use krake_tests::jobs::job;
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const LONG: Duration = Duration::from_secs(3600);
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn send(site: &Site, method: Method, path: &str, body: Option<&Value>) -> Value {
    let answer = site.request(method, path, body);
    succeeded(&answer);
    serde_json::from_slice(&answer.stdout).unwrap()
}

fn items(site: &Site, path: &str) -> Vec<Value> {
    serde_json::from_value(send(site, Method::GET, path, None)["items"].take()).unwrap()
}

fn version(object: &Value) -> u64 {
    let text = object["metadata"]["resourceVersion"].as_str().unwrap();
    text.parse().unwrap()
}

/// The type and the name of each event after the version of an object or a list.
fn events(site: &Site, path: &str, after: &Value) -> Vec<(String, String)> {
    let path = format!(
        "{path}&watch=true&timeoutSeconds=1&resourceVersion={}",
        version(after)
    );
    let text = String::from_utf8(site.raw(&path).stdout).unwrap();
    let read = |line| {
        let event: Value = serde_json::from_str(line).unwrap();
        assert!(
            event["type"] != "ERROR" && version(&event["object"]) >= version(after),
            "{event}"
        );
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        (
            text(&event["type"]),
            text(&event["object"]["metadata"]["name"]),
        )
    };
    let mut all = Vec::from_iter(text.lines().map(read));
    all.dedup();
    all
}

/// Waits until a list and a get agree on a running object, and writes it back at another node.
fn write_back(net: &Testnet, all: &str, name: &str, runs: fn(&Value) -> bool) -> Value {
    let path = format!("{all}/{name}");
    wait_for("the listed object is written back", SOON, || {
        let mut listed = items(node(net), &format!("{all}?labelSelector=work%3D{name}")).pop()?;
        (runs(&listed) && listed == send(node(net), Method::GET, &path, None)).then_some(())?;
        for (site, method) in [(0, Method::PATCH), (1, Method::PUT)] {
            listed["metadata"]["annotations"]["by"] = method.as_str().into();
            let answer = net.sites()[site].request(method, &path, Some(&listed));
            if !answer.status.success() {
                // A new status may have come in between.
                refused(&answer, &["has been modified"]);
                return None;
            }
            listed = serde_json::from_slice(&answer.stdout).unwrap();
        }
        Some(listed)
    })
}

#[test]
fn a_version_of_any_verb_works_in_writes_and_watches() {
    let net = &Testnet::small(&["--sites=2", "--no-gateways"]);
    let here = node(net);
    let create = |all, object: &Value| send(here, Method::POST, all, Some(object));
    create(JOBS, &job("default", "old", 10, LONG));
    let created = create(JOBS, &job("default", "train", 10, LONG));
    let (uid, labels) = (
        &created["metadata"]["uid"],
        &created["spec"]["template"]["metadata"]["labels"],
    );
    assert_eq!(
        (&labels["controller-uid"], &labels["job-name"]),
        (uid, &json!("train"))
    );
    let pod = create(
        PODS,
        &json!({"metadata": {"name": "bare", "labels": {"work": "bare"}},
        "spec": {"containers": [{"name": "c", "image": "x"}]}}),
    );
    here.watch(&["jobs", "train"], "it runs", SOON, |job| {
        (job["status"]["ready"] == 1).then_some(())
    });

    let changed = |name: &str| [("MODIFIED".to_owned(), name.to_owned())];
    assert_eq!(
        events(
            here,
            &format!("{JOBS}?labelSelector=work%3Dtrain"),
            &created
        ),
        changed("train")
    );
    let written = write_back(net, JOBS, "train", |job| job["status"]["ready"] == 1);
    assert!(written["metadata"]["labels"]["krake.dev/site"].is_string());
    assert_eq!(written["metadata"]["generation"], 1);
    let written = write_back(net, PODS, "bare", |pod| pod["status"]["phase"] == "Running");
    assert!(written["spec"]["nodeName"].is_string() && version(&written) > version(&pod));
    assert_eq!(
        events(
            here,
            &format!("{PODS}?fieldSelector=metadata.name%3Dbare"),
            &pod
        ),
        changed("bare")
    );

    let mut copy = written;
    copy["metadata"]["name"] = "copy".into();
    copy["metadata"]["resourceVersion"].take();
    assert!(create(PODS, &copy)["spec"]["nodeName"].is_null());

    // The selector of the Job finds its pod, which takes a label.
    let selected = format!(
        "{PODS}?labelSelector=batch.kubernetes.io/controller-uid%3D{}",
        uid.as_str().unwrap()
    );
    let list = send(here, Method::GET, &selected, None);
    let [pod] = &list["items"].as_array().unwrap()[..] else {
        panic!("{list}")
    };
    let name = pod["metadata"]["name"].as_str().unwrap();
    let label = |key: &str| {
        let patch = json!({"metadata": {"labels": {key: "true"}}});
        here.request(Method::PATCH, &format!("{PODS}/{name}"), Some(&patch))
    };
    succeeded(&label("checked"));
    refused(&label("job-name"), &["finds the pod by this label"]);
    assert_eq!(events(here, &selected, &list), changed(name));
    assert_eq!(
        items(
            &net.sites()[1],
            &format!("{PODS}?labelSelector=checked%3Dtrue")
        )
        .len(),
        1
    );

    // No site has got a generated value.
    let app = here.get(&["applications", "job_train"]).unwrap();
    assert!(!app["spec"].to_string().contains("controller-uid"), "{app}");
}

#[test]
fn a_job_lists_one_pod_after_a_failover_and_keeps_its_events_after_its_end() {
    let net = &Testnet::small(&["--sites=3", "--no-gateways"]);
    let pods_of =
        |site, name: &str| items(site, &format!("{PODS}?labelSelector=job-name%3D{name}"));
    let site_of = |pod: &Value| {
        pod["metadata"]["labels"]["krake.dev/site"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for (name, time) in [("short", Duration::from_secs(1)), ("long", LONG)] {
        send(
            node(net),
            Method::POST,
            JOBS,
            Some(&job("default", name, 10, time)),
        );
    }
    let first = site_of(&wait_for("it has a pod", SOON, || {
        pods_of(node(net), "long").pop()
    }));
    let other = net.sites().iter().find(|site| site.name != first).unwrap();
    wait_for("the short one has left its site", SOON, || {
        let has_ended = other.get(&["jobs", "short"])?["status"]["succeeded"] == 1;
        (has_ended && other.get(&["applications", "job_short"]).is_none()).then_some(())
    });
    let kept = net.site(&site_of(&pods_of(other, "short")[0]));
    let job = kept
        .cluster_get(&["jobs", "short", "-n", "krake-default"])
        .unwrap();
    kept.cluster_put("/api/v1/namespaces/krake-default/events/short.1", &json!({"apiVersion": "v1", "kind": "Event", "reason": "Ended",
        "metadata": {"namespace": "krake-default", "name": "short.1"},
        "involvedObject": {"kind": "Job", "name": "short", "namespace": "krake-default", "uid": job["metadata"]["uid"]}}));
    let about = "fieldSelector=involvedObject.kind%3DJob,involvedObject.name%3Dshort";
    let events = items(other, &format!("/api/v1/namespaces/default/events?{about}"));
    assert!(
        events.iter().any(|event| event["reason"] == "Ended"),
        "{events:?}"
    );

    assert_eq!(pods_of(other, "long").len(), 1);
    net.run(&["chaos", "kill", &first]);
    wait_for("only the pod at the new site is listed", 2 * SOON, || {
        let pods = pods_of(other, "long");
        assert!(pods.len() < 2, "{pods:?}");
        pods.first().filter(|pod| site_of(pod) != first).map(drop)
    });
}
