//! An array that is half done, a Job that has paused, a Pod, and an object that this Pod owns.

use itertools::Itertools as _;
use krake_model::keys::{DURATION, FINISH_WITHIN, PART, RESUMABLE};
use krake_model::{Timestamp, Viewed as _};
use krake_tests::apps::node;
use krake_tests::jobs::{Runs, array, job, pod};
use krake_tests::{Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

use super::batches::LONG;
use super::content::settings;
use super::make::SHORT_HOUR;
use super::{SOON, jobs, now};

/// The namespace of the array and the Pod, and its only allowed site.
const SWEEP: (&str, &str) = ("sweep", "dresden");
/// The same for the paused Job. The other sites have a queue, which would end the pause.
pub(super) const NIGHT: (&str, &str) = ("night", "paris");
const INDEXES: u64 = 8;

fn allow_only(net: &Testnet, (namespace, site): (&str, &str)) {
    let placement = json!({"require": [format!("site is {site}")], "weights": {"heat_demand": 1}});
    let spec =
        json!({"source": {"namespace": {}}, "placement": placement, "failover": {"mode": "never"}});
    let app = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects", "namespace": namespace}, "spec": spec});
    succeeded(&node(net).apply(&app));
}

/// The pods of a Job that have this phase in its cluster.
fn pods(net: &Testnet, (namespace, site): (&str, &str), name: &str, phase: &str) -> Vec<Value> {
    let selector = format!("work%3D{name}");
    let all = (net.site(site)).cluster_get(&["pods", "-n", namespace, "-l", &selector]);
    let all = all.unwrap_or_default();
    let own = list(&all, "items").iter();
    (own.filter(|pod| pod["status"]["phase"] == phase).cloned()).collect()
}

/// Lets one running pod of a Job succeed.
fn end_a_pod(net: &Testnet, place: (&str, &str), name: &str) {
    let running = wait_for(&format!("a pod of {name} runs"), SOON, || {
        pods(net, place, name, "Running").into_iter().next()
    });
    let (namespace, own) = (place.0, running.view().name());
    let brief = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": own, "annotations": {"testnet.krake.dev/run-for": "1ms"}}});
    let path = format!("/api/v1/namespaces/{namespace}/pods/{own}");
    net.site(place.1).cluster_put(&path, &brief);
    wait_for(&format!("{own} succeeds"), SOON, || {
        let ended = pods(net, place, name, "Succeeded");
        (ended.iter().any(|pod| pod.view().name() == own)).then_some(())
    });
}

fn until(net: &Testnet, [plural, name, namespace]: [&str; 3], holds: impl Fn(&Value) -> bool) {
    let what = format!("{name} goes on");
    node(net).watch(&[plural, name, "-n", namespace], &what, SOON, |object| {
        holds(&object["status"]).then_some(())
    });
}

/// Starts the resumable Job in a good hour, and makes the next hours bad. It needs short hours,
/// because a Job runs for half an hour before a pause.
pub(super) fn pause_a_job(net: &Testnet) {
    allow_only(net, NIGHT);
    // The first plan should rest on the published hours, and not on a guess.
    wait_for("all nodes have the forecast", SOON, || {
        let mut seen = net.sites().iter().map(|one| one.get(&["sites", NIGHT.1]));
        let has = |site: Value| site["status"]["metrics"]["heat_demand"] == 4.0;
        seen.all(|site| site.is_some_and(has)).then_some(())
    });
    let mut job = job(NIGHT.0, "paused", 100, LONG);
    job["metadata"]["annotations"] =
        json!({RESUMABLE: "true", FINISH_WITHIN: "40h", DURATION: "40s"});
    succeeded(&node(net).apply(&job));
    until(net, ["jobs", "paused", NIGHT.0], |job| job["ready"] == 1);
    jobs::publish_forecast(net, SHORT_HOUR, 24);
    until(net, ["applications", "job_paused", NIGHT.0], |app| {
        app["jobs"][0]["pauses"] == 1
            && app["jobs"][0]["state"] == "Waiting"
            && app["jobs"][0]["guessed"] != true
    });
}

/// Adds the array, the Pod and its dependent, once the pause is planned in real hours.
pub(super) fn add(net: &Testnet) {
    let tomorrow = now().plus_millis(20 * 3_600_000);
    until(net, ["applications", "job_paused", NIGHT.0], |app| {
        let start = serde_json::from_value::<Timestamp>(app["jobs"][0]["start"].clone());
        start.is_ok_and(|start| start > tomorrow) && app["jobs"][0]["pauses"] == 1
    });
    allow_only(net, SWEEP);
    let mut worker = pod(SWEEP.0, "worker", 100, LONG);
    // The site would set a changed annotation back. Without it, the Pod runs until it gets one.
    worker["metadata"]["annotations"] = json!({});
    succeeded(&node(net).apply(&worker));
    until(net, ["pods", "worker", SWEEP.0], |pod| {
        pod["phase"] == "Running"
    });
    let owner = node(net).get(&["pods", "worker", "-n", SWEEP.0]).unwrap();
    let mut owned = settings("owned");
    owned["metadata"]["namespace"] = SWEEP.0.into();
    owned["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Pod",
        "name": "worker", "uid": owner["metadata"]["uid"]}]);
    succeeded(&node(net).apply(&owned));

    // An array that has been suspended is split, although one site could run it.
    let mut array = array(job(SWEEP.0, "array", 100, LONG), INDEXES as usize, 2);
    for (is_suspended, pods) in [(false, 2), (true, 0), (false, 2)] {
        array["spec"]["suspend"] = is_suspended.into();
        succeeded(&node(net).apply(&array));
        until(net, ["jobs", "array", SWEEP.0], |job| {
            job["active"].as_u64().unwrap_or(0) == pods
        });
        wait_for("only the parts have Applications", SOON, || {
            let whole = node(net).get(&["applications", "job_array", "-n", SWEEP.0]);
            (!is_suspended || whole.is_none()).then_some(())
        });
    }
    (0..INDEXES / 2).for_each(|_| end_a_pod(net, SWEEP, "array"));
    until(net, ["jobs", "array", SWEEP.0], |job| {
        job["succeeded"] == INDEXES / 2 && job["ready"] == 2
    });
    assert_eq!(list(&shown(net).unwrap(), "parts").len(), 2);
}

/// The progress of the array and its parts, the past of the paused Job, and the identities of all.
pub(super) fn shown(net: &Testnet) -> Option<Value> {
    let get = |arguments: &[&str]| node(net).get(&[arguments, &["-n", SWEEP.0]].concat());
    let progress = |job: &Value| {
        let (uid, status) = (&job["metadata"]["uid"], &job["status"]);
        json!([uid, status["completedIndexes"], status["active"]])
    };
    let parts = get(&["jobs", "-l", PART])?;
    let plan = node(net).get(&["applications", "job_paused", "-n", NIGHT.0])?;
    let plan = &plan["status"]["jobs"][0];
    let paused = (net.site(NIGHT.1)).cluster_get(&["jobs", "paused", "-n", NIGHT.0])?;
    let (worker, owned) = (get(&["pods", "worker"])?, get(&["configmaps", "owned"])?);
    Some(json!({
        "array": progress(&get(&["jobs", "array"])?),
        "parts": Value::from_iter(list(&parts, "items").iter().map(progress)),
        "plan": [plan["pauses"], plan["deadline"], plan["hours"][0]],
        "paused": paused["metadata"]["uid"],
        "worker": [worker["metadata"]["uid"], worker["status"]["phase"]],
        "owned": [owned["metadata"]["uid"], owned["metadata"]["ownerReferences"]],
    }))
}

/// Lets all work succeed, with one pod for each index and each Job, and deletes the owner.
pub(super) fn goes_on(net: &Testnet) {
    let runs = Runs::record(net);
    (INDEXES / 2..INDEXES).for_each(|_| end_a_pod(net, SWEEP, "array"));
    until(net, ["jobs", "array", SWEEP.0], |job| {
        job["completedIndexes"] == "0-7" && job["completionTime"].is_string()
    });

    // Without a forecast, it has resumed at the time that was planned when it paused.
    end_a_pod(net, NIGHT, "paused");
    until(net, ["jobs", "paused", NIGHT.0], |job| {
        job["succeeded"] == 1
    });

    end_a_pod(net, SWEEP, "worker");
    until(net, ["pods", "worker", SWEEP.0], |pod| {
        pod["phase"] == "Succeeded"
    });
    let is_own = |namespace: &str| [SWEEP.0, NIGHT.0].contains(&namespace);
    let all = runs.until(INDEXES as usize + 2, SOON, |run| is_own(&run.namespace));
    let all = all.iter().map(|run| (&*run.name, run.index)).sorted();
    let indexes = (0..INDEXES).map(|index| ("array", Some(index)));
    let once = indexes.chain([("paused", None), ("worker", None)]);
    assert_eq!(all.collect_vec(), once.collect_vec());

    let owned = || node(net).get(&["configmaps", "-n", SWEEP.0]);
    let has_owned = |all: Value| (list(&all, "items").iter()).any(|it| it.view().name() == "owned");
    assert!(owned().is_some_and(has_owned));
    node(net).delete(&["pods", "worker", "-n", SWEEP.0]);
    wait_for("the owned object goes", SOON, || {
        (!has_owned(owned()?)).then_some(())
    });
}
