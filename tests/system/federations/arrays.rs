//! One Indexed Job runs at several sites, and its user sees one Job.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::time::Duration;

use http::Method;
use itertools::Itertools as _;
use krake_model::keys::PART;
use krake_tests::apps::{ctl, node};
use krake_tests::jobs::{Runs, array, job, most_at_once};
use krake_tests::{Testnet, succeeded};
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::parts::is_part;
use krake_workload::list;
use serde_json::{Value, json};

use crate::batches::{LONG, SOON, explains, items, prints, until};

const BRIEF: Duration = Duration::from_millis(700);

/// Each site has two places.
fn small_sites() -> Testnet {
    Testnet::small(&["--sites=3", "--no-gateways", "--set=capacity.cpu=\"8\""])
}

fn of(completions: usize, parallelism: usize, time: Duration) -> Value {
    array(
        job("default", "array", 4000, time),
        completions,
        parallelism,
    )
}

fn status(net: &Testnet) -> Value {
    node(net).get(&["jobs", "array"]).unwrap_or_default()["status"].take()
}

fn until_condition(net: &Testnet, kind: &str) -> Value {
    let find = || {
        let status = status(net);
        let mut all = list(&status, "conditions").iter();
        all.find(|one| one["type"] == kind && one["status"] == "True")
            .cloned()
    };
    krake_tests::wait_for(&format!("the array is {kind}"), SOON, find)
}

fn pods(net: &Testnet, selector: &str) -> Vec<Value> {
    let path = format!("/api/v1/namespaces/default/pods?labelSelector={selector}");
    let listed: Value = serde_json::from_slice(&node(net).raw(&path).stdout).unwrap();
    list(&listed, "items").to_vec()
}

fn until_sites_are_empty(net: &Testnet) {
    until("no site has a pod or a Job", || {
        net.sites()
            .iter()
            .cartesian_product(["pods", "jobs"])
            .all(|(site, kind)| {
                let all = site.cluster_get(&[kind, "-n", "krake-default"]);
                all.is_some_and(|all| list(&all, "items").is_empty())
            })
    });
}

#[test]
fn an_array_uses_all_sites_runs_each_index_once_and_is_one_job() {
    let net = &small_sites();
    let runs = Runs::record(net);
    succeeded(&node(net).apply(&of(40, 5, BRIEF)));
    explains(net, "array", "of 40 done");
    assert_eq!(items(node(net), "jobs").len(), 1);
    until_condition(net, "Complete");
    let all = runs.until(40, SOON, |run| run.has_succeeded);
    assert_eq!(
        runs.all()
            .iter()
            .filter_map(|run| run.index)
            .sorted()
            .collect_vec(),
        (0..40).collect_vec()
    );
    assert_eq!(all.iter().map(|run| &run.site).unique().count(), 3);
    assert!(most_at_once(&all) <= 5, "{all:?}");
    let job = node(net).get(&["jobs", "array"]).unwrap();
    assert_eq!(
        [
            &job["status"]["completedIndexes"],
            &job["status"]["succeeded"]
        ],
        [&json!("0-39"), &json!(40)]
    );
    until("the table has its sites", || {
        succeeded(&ctl(net, "get jobs -o wide")).contains("dresden,paris,stockholm")
    });
    assert!(succeeded(&ctl(net, "describe job array")).contains("0-39"));

    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    net.run(&["chaos", "restart", "stockholm"]);
    let uid = job["metadata"]["uid"].as_str().unwrap();
    for selector in [
        "job-name%3Darray".to_owned(),
        format!("batch.kubernetes.io/controller-uid%3D{uid}"),
    ] {
        until("the Job has all its pods", || {
            pods(net, &selector).len() == 40
        });
    }
    let pod = &pods(net, "batch.kubernetes.io/job-completion-index%3D17")[0]["metadata"];
    assert_eq!(pod["ownerReferences"][0]["uid"], uid);
    let name = pod["name"].as_str().unwrap();
    succeeded(&node(net).raw(&format!("/api/v1/namespaces/default/pods/{name}/log")));
    node(net).delete(&["jobs", "array"]);
    until_sites_are_empty(net);
}

#[test]
fn a_lost_site_repeats_no_recorded_index() {
    let net = &small_sites();
    let runs = Runs::record(net);
    succeeded(&node(net).apply(&of(90, 6, BRIEF)));
    runs.until(6, SOON, |run| run.site == "stockholm" && run.has_succeeded);
    let recorded = Indexes::of(&status(net)["completedIndexes"]);
    net.run(&["chaos", "kill", "stockholm"]);
    until_condition(net, "Complete");
    let all = runs.all();
    assert_eq!(
        all.iter()
            .filter(|run| run.has_succeeded)
            .map(|run| run.index)
            .unique()
            .count(),
        90
    );
    let twice = all
        .iter()
        .filter_map(|run| run.index)
        .duplicates()
        .collect_vec();
    assert!(
        !recorded.is_empty() && twice.iter().all(|index| !recorded.contains(*index)),
        "{twice:?} in {recorded}"
    );
}

#[test]
fn an_array_obeys_its_quota_its_parallelism_and_its_suspension() {
    let net = &small_sites();
    let runs = Runs::record(net);
    let running = |count: usize| {
        until(&format!("{count} pods run"), || {
            runs.all().iter().filter(|run| run.end.is_none()).count() == count
                && status(net)["active"].as_u64().unwrap_or(0) == count as u64
        });
    };
    succeeded(&node(net).apply(&json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": "q"}, "spec": {"hard": {"requests.cpu": "20", "count/jobs.batch": "2"}}})));
    let mut job = of(20, 6, LONG);
    succeeded(&node(net).apply(&job));
    running(5);
    explains(net, "array", "for its quota");
    for (field, value, pods) in [
        ("parallelism", json!(3), 3),
        ("suspend", json!(true), 0),
        ("suspend", json!(false), 3),
        ("parallelism", json!(0), 0),
    ] {
        job["spec"][field] = value;
        succeeded(&node(net).apply(&job));
        running(pods);
    }
    explains(net, "array", "raise its `parallelism`");
    assert!(status(net)["failed"].is_null());
    // The parts do not count as Jobs.
    job["metadata"]["name"] = "other".into();
    job["spec"]["suspend"] = true.into();
    // A user cannot make a Job pass as a part.
    job["metadata"]["annotations"][PART] = "0".into();
    job["metadata"]["labels"][PART] = "a".into();
    job["spec"]["template"]["metadata"]["labels"][PART] = "a".into();
    succeeded(&node(net).apply(&job));
    until("both Jobs are listed", || {
        items(node(net), "jobs").len() == 2
    });
    assert!(!is_part(&node(net).get(&["jobs", "other"]).unwrap()));
    succeeded(&node(net).request(
        Method::DELETE,
        "/apis/batch/v1/namespaces/default/jobs",
        None,
    ));
    until_sites_are_empty(net);
}

#[test]
fn a_drain_a_policy_and_the_doctor_name_the_array_once() {
    let net = &small_sites();
    succeeded(&node(net).apply(&of(20, 8, LONG)));
    until("all sites are full", || status(net)["ready"] == 6);
    let said = |line: &str| {
        let output = ctl(net, line);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("array-"), "{text}");
        text
    };
    let drain = said("site drain paris --dry-run");
    assert_eq!(drain.matches("default/job_array:").count(), 1, "{drain}");
    let nowhere = said("set --require site=nowhere --dry-run");
    assert_eq!(
        nowhere.matches("no other site fits Job array").count(),
        1,
        "{nowhere}"
    );
    // The allowed site is only full, so the command waits.
    let set = said("set --require site=dresden --wait --timeout 1s");
    assert_eq!(
        set.matches("Job array keeps pods at paris, stockholm")
            .count(),
        1,
        "{set}"
    );
    assert!(set.contains("krake::timeout"), "{set}");
    prints(net, "doctor", "Job default/array violates a constraint");
    let doctor = said("doctor");
    assert!(!doctor.contains("more Job"), "{doctor}");
}

#[test]
fn failed_indexes_count_for_the_whole_array() {
    let net = &small_sites();
    let mut job = of(12, 6, BRIEF);
    job["spec"]["backoffLimitPerIndex"] = 0.into();
    job["spec"]["template"]["metadata"]["annotations"]["testnet.krake.dev/fail-indexes"] =
        "3,9".into();
    succeeded(&node(net).apply(&job));
    assert_eq!(until_condition(net, "Failed")["reason"], "FailedIndexes");
    let shown = status(net);
    assert_eq!(
        [&shown["completedIndexes"], &shown["failedIndexes"]],
        ["0-2,4-8,10,11", "3,9"]
    );
    explains(net, "array", "10 of 12 done, 2 failed failed 3, 9");
    explains(net, "array", "ended with exit code 1");
    let logs = succeeded(&ctl(net, "logs job/array --failed"));
    assert_eq!(logs.matches("[array-").count(), 2, "{logs}");
    let events = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DJob,involvedObject.name%3Darray";
    assert!(succeeded(&node(net).raw(events)).contains("FailedIndexes"));
    node(net).delete(&["jobs", "array"]);

    job["spec"]["maxFailedIndexes"] = 1.into();
    job["spec"]["ttlSecondsAfterFinished"] = 5.into();
    job["spec"]["completions"] = 500.into();
    succeeded(&node(net).apply(&job));
    assert_eq!(
        until_condition(net, "Failed")["reason"],
        "MaxFailedIndexesExceeded"
    );
    until("its time is over", || items(node(net), "jobs").is_empty());
    until_sites_are_empty(net);
}

#[test]
fn an_array_stays_whole_if_the_best_site_holds_it_or_its_pods_may_need_each_other() {
    let net = &small_sites();
    let runs = Runs::record(net);
    let mut forbidden = of(6, 4, BRIEF);
    forbidden["metadata"]["annotations"]["krake.dev/split"] = "false".into();
    for (job, why) in [
        (of(6, 2, BRIEF), "had the capacity"),
        (forbidden, "krake.dev/split"),
    ] {
        let before = runs.all().len();
        succeeded(&node(net).apply(&job));
        until_condition(net, "Complete");
        let sites = BTreeSet::from_iter(runs.all().into_iter().skip(before).map(|run| run.site));
        assert_eq!(sites.len(), 1);
        let said = succeeded(&ctl(net, "why job array"))
            .split_whitespace()
            .join(" ");
        assert!(said.contains(why), "{said}");
        node(net).delete(&["jobs", "array"]);
        until_sites_are_empty(net);
    }
}

#[test]
fn an_array_resumes_at_the_sites_that_are_free_then() {
    let net = &small_sites();
    let runs = Runs::record(net);
    let mut array = of(20, 2, LONG);
    succeeded(&node(net).apply(&array));
    // First it is whole, and then it has parts.
    for (round, country) in [(1, "SE"), (2, "FR")] {
        let site = runs
            .until(2 * round, SOON, |run| run.name == "array")
            .pop()
            .unwrap()
            .site;
        array["spec"]["suspend"] = true.into();
        succeeded(&node(net).apply(&array));
        let mut rival = krake_tests::jobs::widened(job("lab", &site, 4000, LONG), 2);
        rival["metadata"]["annotations"]["krake.dev/require"] =
            format!("country = {country}").into();
        succeeded(&node(net).apply(&rival));
        runs.until(2 * round, SOON, |run| run.namespace == "lab");
        until("the array has stopped", || status(net)["active"].is_null());
        array["spec"]["suspend"] = false.into();
        succeeded(&node(net).apply(&array));
    }
    assert_eq!(
        runs.until(6, SOON, |run| run.name == "array")[5].site,
        "dresden"
    );
}

#[test]
fn a_whole_array_is_split_when_its_parallelism_outgrows_its_site() {
    let net = &small_sites();
    let runs = Runs::record(net);
    let mut array = of(30, 1, Duration::from_secs(2));
    for (parallelism, sites) in [(1, 1), (2, 1), (6, 3)] {
        array["spec"]["parallelism"] = parallelism.into();
        succeeded(&node(net).apply(&array));
        until(&format!("{parallelism} pods have run at once"), || {
            most_at_once(&runs.all()) == parallelism && status(net)["succeeded"].as_u64() > Some(0)
        });
        assert_eq!(
            runs.all().iter().map(|run| &run.site).unique().count(),
            sites
        );
    }
    until_condition(net, "Complete");
    let done = runs.until(30, SOON, |run| run.has_succeeded);
    assert!(done.iter().map(|run| run.index).all_unique(), "{done:?}");
    assert!(status(net)["failed"].is_null());
}

#[test]
fn an_array_is_split_also_if_it_grows_before_its_first_pod() {
    let net = &small_sites();
    let runs = Runs::record(net);
    for first in [0, 1] {
        let (mut array, before) = (of(30, first, LONG), runs.all().len());
        succeeded(&node(net).apply(&array));
        // Without pods it surely has a site before it grows. With one, it grows on its way there.
        if first == 0 {
            until_condition(net, "Suspended");
        }
        array["spec"]["parallelism"] = 6.into();
        succeeded(&node(net).apply(&array));
        until("six pods run", || status(net)["ready"] == 6);
        let sites = runs.until(before + 6, SOON, |_| true).split_off(before);
        assert_eq!(sites.iter().map(|run| &run.site).unique().count(), 3);
        assert!(status(net)["failed"].is_null());
        node(net).delete(&["jobs", "array"]);
        until_sites_are_empty(net);
    }
}
