//! Cases by hand, and rounds from seeds in which a scheduler picks any machine that accepts a pod.

#[allow(
    unreachable_pub,
    reason = "the test against the real scheduler uses this file, too"
)]
mod generate;

use std::collections::BTreeMap;

use krake_driver::Survey as _;
use krake_model::AppUid;

use proptest::prelude::*;
use serde_json::{Value, json};

use self::generate::{Dice, Level, round};
use super::question::Question;
use super::*;

/// A cluster that owns what it has.
#[derive(Clone, Default)]
struct Owned {
    machines: BTreeMap<String, Machine>,
    pods: Pods,
    growth: Option<Growth>,
    devices: Devices,
}

impl Owned {
    fn new(nodes: &[Value], pods: &[Value]) -> Self {
        let mut cluster = Self::default();
        for node in nodes {
            let machine = Machine::read(&serde_json::from_value(node.clone()).unwrap());
            cluster.machines.insert(machine.name.clone(), machine);
        }
        for pod in pods {
            cluster.add(pod);
        }
        cluster
    }

    fn add(&mut self, pod: &Value) {
        let mut pod = pod.clone();
        if pod["metadata"]["namespace"].is_null() {
            pod["metadata"]["namespace"] = "n".into();
        }
        let name = format!("n/{}", pod["metadata"]["name"].as_str().unwrap());
        if let Some(pod) = Placed::read(&serde_json::from_value(pod).unwrap()) {
            self.pods.insert(name, pod);
        }
    }

    fn view(&self) -> ClusterState<'_> {
        ClusterState {
            machines: &self.machines,
            pods: &self.pods,
            growth: self.growth.as_ref(),
            devices: &self.devices,
        }
    }

    fn answer(&self, manifests: &[Value]) -> Result<(), String> {
        fits(&self.view(), &demand("x", manifests), &[]).map_err(|error| error.to_string())
    }

    /// The machines that accept a pod now.
    fn open(&self, pod: &Value) -> Vec<String> {
        let demand = demand("x", std::slice::from_ref(pod));
        let question = Question::new(&self.view(), &[], &demand, &[]);
        let found = find(&question, 0);
        if found.sure == 0 {
            // No pod exists that it must be near.
            return Vec::new();
        }
        let spots = question.spots.iter().zip(found.refusals);
        spots
            .filter(|(_, refusal)| refusal.is_none())
            .map(|(spot, _)| spot.machine.name.clone())
            .collect()
    }
}

fn demand(name: &str, manifests: &[Value]) -> Demand {
    Demand::read(name, "n", manifests, &Volumes::new()).unwrap()
}

fn node(name: &str, cpu: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": {
        "conditions": [{"type": "Ready", "status": "True"}],
        "allocatable": {"cpu": cpu, "memory": "64Gi", "pods": "110"}}})
}

fn pod_of(cpu: &str) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]})
}

fn set(name: &str, replicas: u64, pod: &Value) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "replicas": replicas, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}}})
}

fn running(name: &str, owner: &str, machine: &str, spec: &Value) -> Value {
    let mut spec = spec.clone();
    spec["nodeName"] = machine.into();
    json!({"metadata": {"name": name, "namespace": "n", "labels": {"app": owner}, "ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("{owner}-5d4"), "uid": "1"}]}, "spec": spec})
}

#[test]
fn a_reason_has_the_numbers() {
    let mut nodes: Vec<Value> = ["4", "6500m", "2", "1", "4"]
        .iter()
        .enumerate()
        .map(|(index, cpu)| node(&format!("m{index}"), cpu))
        .collect();
    let why = |nodes: &[Value], spec: Value| {
        Owned::new(nodes, &[])
            .answer(&[set("web", 1, &spec)])
            .unwrap_err()
    };
    assert_eq!(
        why(&nodes, pod_of("8")),
        "none of 5 machines has 8 CPU free; the largest gap is 6.5"
    );
    let gpu = json!({"containers": [{"resources": {"limits": {"nvidia.com/gpu": 1}}}]});
    assert_eq!(why(&nodes, gpu), "no machine has nvidia.com/gpu");
    let mut ssd = pod_of("1");
    ssd["nodeSelector"] = json!({"disk": "ssd"});
    assert_eq!(why(&nodes, ssd), "no machine has the label disk=ssd");
    for node in &mut nodes[1..4] {
        node["spec"]["taints"] =
            json!([{"key": "dedicated", "value": "db", "effect": "NoSchedule"}]);
    }
    assert_eq!(
        why(&nodes, pod_of("6")),
        "3 of 5 machines have a taint that it does not tolerate: dedicated=db; 2 of 5 machines do not have 6 CPU free; the largest gap is 4"
    );
    assert_eq!(why(&[], pod_of("6")), "the cluster has no machine");
}

fn with_gpus(count: u64) -> Value {
    json!({"containers": [{"resources": {"limits": {"nvidia.com/gpu": count}}}]})
}

#[test]
fn a_resource_that_a_device_class_names_fits_on_machines_without_it() {
    let mut cluster = Owned::new(&[node("a", "4")], &[]);
    cluster.devices.dynamic.insert("nvidia.com/gpu".into());
    assert_eq!(cluster.answer(&[set("web", 2, &with_gpus(1))]), Ok(()));
    assert!(summary(&cluster.view()).others["nvidia.com/gpu"] > 0);
}

#[test]
fn a_limit_of_devices_counts_only_the_pods_of_the_federation() {
    let mut machine = node("a", "4");
    machine["status"]["allocatable"]["nvidia.com/gpu"] = "8".into();
    let mut foreign = running("q", "foreign", "a", &with_gpus(2));
    foreign["metadata"]["namespace"] = "own".into();
    let mut cluster = Owned::new(
        &[machine],
        &[running("p", "old", "a", &with_gpus(1)), foreign],
    );
    cluster.devices.limits.insert("nvidia.com/gpu".into(), 3);
    cluster.devices.namespaces.insert("n".to_owned());
    assert_eq!(summary(&cluster.view()).others["nvidia.com/gpu"], 2);
    assert_eq!(cluster.answer(&[set("new", 2, &with_gpus(1))]), Ok(()));
    assert_eq!(cluster.answer(&[set("old", 3, &with_gpus(1))]), Ok(()));
    let why = cluster.answer(&[set("new", 3, &with_gpus(1))]).unwrap_err();
    assert!(
        why.ends_with("leaves only 2 nvidia.com/gpu of the 3 that it needs"),
        "{why}"
    );
    let why = cluster.answer(&[set("new", 1, &with_gpus(4))]).unwrap_err();
    assert!(
        why.ends_with("allows only 3 nvidia.com/gpu, and it needs 4"),
        "{why}"
    );
    let why = cluster
        .answer(&[job("wide", 4, &with_gpus(1))])
        .unwrap_err();
    assert!(why.ends_with(TOO_WIDE), "{why}");
}

fn job(name: &str, pods: u64, pod: &Value) -> Value {
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"parallelism": pods, "template": {"spec": pod}}})
}

#[test]
fn jobs_in_turn_fit_if_each_of_them_does() {
    let cluster = Owned::new(&[node("a", "7"), node("b", "5")], &[]);
    let fit = |jobs: &[Value], pods: u64| {
        let one = krake_model::Resources {
            cpu_millis: 4000,
            memory_bytes: 0,
            pods: 1,
        };
        let demand = demand("x", jobs).within(Some(one.times(pods)));
        fits(&cluster.view(), &demand, &[]).is_ok()
    };
    let sweep = Vec::from_iter((0..30).map(|at| job(&format!("j{at}"), 1, &pod_of("4"))));
    assert!(fit(&sweep, 1) && cluster.answer(&sweep).is_err());
    let wide = [job("wide", 3, &pod_of("4"))];
    assert!(fit(&wide, 1) && !fit(&wide, 3));
    let mut peer = pod_of("4");
    peer["subdomain"] = "peers".into();
    assert!(!fit(&[job("gang", 3, &peer)], 1));
    let gpu = json!({"containers": [{"resources": {"limits": {"nvidia.com/gpu": 1}}}]});
    assert!(!fit(&[job("gpu", 1, &gpu), sweep[0].clone()], 1));
}

#[test]
fn a_job_is_too_wide_only_if_the_end_of_other_jobs_would_not_help() {
    let is_too_wide = |kind: &str, pods| {
        let mut other = running("p", "other", "a", &pod_of("4"));
        other["metadata"]["ownerReferences"][0]["kind"] = kind.into();
        let cluster = Owned::new(&[node("a", "7"), node("b", "5")], &[other]);
        let why = cluster
            .answer(&[job("wide", pods, &pod_of("4"))])
            .unwrap_err();
        why.ends_with(TOO_WIDE)
    };
    assert!(!is_too_wide("Job", 2));
    assert!(is_too_wide("Job", 3) && is_too_wide("ReplicaSet", 2));
}

#[test]
fn equal_pods_fit_exactly_as_often_as_machines_have_room() {
    let cluster = Owned::new(&[node("a", "7"), node("b", "4"), node("c", "1")], &[]);
    let fits = |count| cluster.answer(&[set("web", count, &pod_of("2"))]);
    assert_eq!(fits(5), Ok(()));
    assert_eq!(
        fits(6).unwrap_err(),
        "only 5 of 6 pods of 2 CPU are sure to find a place; 1 of 3 machines does not have 2 CPU free; the largest gap is 1"
    );
}

#[test]
fn a_large_pod_needs_room_that_small_ones_cannot_take() {
    let cluster = |sizes: &[&str]| {
        let nodes = sizes.iter().enumerate();
        let nodes: Vec<Value> = nodes
            .map(|(index, cpu)| node(&format!("m{index}"), cpu))
            .collect();
        Owned::new(&nodes, &[])
    };
    let both = [set("small", 4, &pod_of("2")), set("large", 1, &pod_of("8"))];
    // Two small pods on each machine leave no room for the large one.
    assert!(cluster(&["8", "8"]).answer(&both).is_err());
    assert!(cluster(&["8", "8", "8", "8"]).answer(&both).is_err());
    assert_eq!(cluster(&["8"; 5]).answer(&both), Ok(()));
    assert_eq!(cluster(&["18"]).answer(&both), Ok(()));
}

#[test]
fn promised_room_is_not_given_away_and_running_pods_do_not_count_twice() {
    let web = set("web", 2, &pod_of("3"));
    let promised = [demand("n/web", std::slice::from_ref(&web))];
    let new = demand("n/new", &[set("new", 1, &pod_of("3"))]);
    let nodes = [node("a", "4"), node("b", "4"), node("c", "4")];
    let mut cluster = Owned::new(&nodes[..2], &[]);
    let answer = |cluster: &Owned, promised: &[Demand]| {
        fits(&cluster.view(), &new, promised).map_err(|error| error.to_string())
    };
    assert_eq!(answer(&cluster, &[]), Ok(()));
    let why = answer(&cluster, &promised).unwrap_err();
    assert!(why.contains("promised to"), "{why}");
    cluster = Owned::new(&nodes, &[]);
    assert_eq!(answer(&cluster, &promised), Ok(()));
    cluster.add(&running("web-1", "web", "a", &pod_of("3")));
    cluster.add(&running("web-2", "web", "b", &pod_of("3")));
    assert_eq!(answer(&cluster, &promised), Ok(()));
    // A promise that cannot be kept must not delay other applications.
    let huge = [demand("n/huge", &[set("huge", 1, &pod_of("30"))])];
    assert_eq!(answer(&cluster, &huge), Ok(()));
}

#[test]
fn promises_that_are_alike_are_looked_at_together() {
    let cluster = Owned::new(&[node("a", "4"), node("b", "4")], &[]);
    let promised = |count: usize, pod: &Value| -> Vec<Demand> {
        let one = |index| {
            let name = format!("n/web-{index}");
            demand(&name, &[set(&name[2..], 1, pod)])
        };
        (0..count).map(one).collect()
    };
    let new = demand("n/new", &[set("new", 1, &pod_of("500m"))]);
    let coming = |promised: &[Demand]| {
        let question = Question::new(&cluster.view(), &[], &new, promised);
        question
            .coming
            .iter()
            .map(|one| one.count)
            .collect::<Vec<_>>()
    };
    let mut all = promised(14, &pod_of("500m"));
    assert_eq!(coming(&all), [1, 14]);
    let answer = |promised: &[Demand]| fits(&cluster.view(), &new, promised);
    assert_eq!(answer(&all), Ok(()));
    all.extend(promised(16, &pod_of("500m")).split_off(14));
    assert!(answer(&all).is_err());
    // A rule of one pod may be about the others.
    let mut alone = pod_of("500m");
    let near = json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web-0"}}}]);
    alone["affinity"] =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": near}});
    let mut some = promised(3, &pod_of("500m"));
    some.push(demand("n/alone", &[set("alone", 1, &alone)]));
    assert_eq!(coming(&some), [1, 1, 2, 1]);
}

#[test]
fn what_runs_already_fits_and_a_larger_version_takes_the_place_of_the_old_one() {
    let mut cluster = Owned::new(&[node("a", "4")], &[]);
    cluster.add(&running("web-1", "web", "a", &pod_of("3")));
    for (replicas, cpu, fits) in [
        (1, "3", true),
        (1, "4", true),
        (1, "5", false),
        (2, "3", false),
    ] {
        let answer = cluster.answer(&[set("web", replicas, &pod_of(cpu))]);
        assert_eq!(answer.is_ok(), fits, "{replicas} of {cpu}: {answer:?}");
    }
}

#[test]
fn a_cluster_without_machines_takes_what_fits_on_a_new_one() {
    let mut cluster = Owned::new(&[], &[]);
    let growth =
        json!({"cpu": "32", "memory": "128Gi", "machine": {"cpu": "16", "memory": "64Gi"}});
    cluster.growth = Some(serde_json::from_value(growth).unwrap());
    let answer = |count, cpu| cluster.answer(&[set("web", count, &pod_of(cpu))]);
    assert_eq!(answer(2, "16"), Ok(()));
    assert!(answer(3, "16").is_err());
    let why = answer(1, "17").unwrap_err();
    assert!(why.contains("none of 2 machines has 17 CPU free"), "{why}");
}

#[test]
fn the_pods_of_every_kind_count() {
    let cluster = Owned::new(&[node("a", "4"), node("b", "4")], &[]);
    let template = json!({"metadata": {"labels": {"app": "x"}}, "spec": pod_of("3")});
    for (api, kind, spec, fits) in [
        (
            "apps/v1",
            "StatefulSet",
            json!({"replicas": 2, "template": template}),
            true,
        ),
        (
            "apps/v1",
            "StatefulSet",
            json!({"replicas": 3, "template": template}),
            false,
        ),
        (
            "apps/v1",
            "ReplicaSet",
            json!({"replicas": 3, "template": template}),
            false,
        ),
        (
            "v1",
            "ReplicationController",
            json!({"replicas": 3, "template": template}),
            false,
        ),
        ("apps/v1", "DaemonSet", json!({"template": template}), true),
        (
            "batch/v1",
            "Job",
            json!({"parallelism": 3, "template": template}),
            false,
        ),
        (
            "batch/v1",
            "Job",
            json!({"parallelism": 3, "completions": 2, "template": template}),
            true,
        ),
        (
            "batch/v1",
            "Job",
            json!({"parallelism": 3, "suspend": true, "template": template}),
            true,
        ),
        (
            "batch/v1",
            "CronJob",
            json!({"jobTemplate": {"spec": {"parallelism": 3, "template": template}}}),
            false,
        ),
        ("v1", "Pod", pod_of("5"), false),
        ("v1", "ConfigMap", json!({}), true),
    ] {
        let object =
            json!({"apiVersion": api, "kind": kind, "metadata": {"name": "x"}, "spec": spec});
        assert_eq!(cluster.answer(&[object]).is_ok(), fits, "{kind} {spec}");
    }
    let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": {
        "minReplicas": 3, "scaleTargetRef": {"kind": "Deployment", "name": "web"}}});
    let web = set("web", 1, &pod_of("3"));
    assert!(cluster.answer(&[web, scaler]).is_err());
    let mut gated = pod_of("30");
    gated["schedulingGates"] = json!([{"name": "quota"}]);
    assert_eq!(cluster.answer(&[set("web", 1, &gated)]), Ok(()));
}

#[test]
fn a_pod_goes_where_its_volume_is() {
    let mut nodes = [node("a", "4"), node("b", "2")];
    for (node, zone) in nodes.iter_mut().zip(["east", "west"]) {
        node["metadata"]["labels"]["topology.kubernetes.io/zone"] = zone.into();
    }
    let cluster = Owned::new(&nodes, &[]);
    let volume = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "west"}}});
    let volumes = Volumes::from([("data-db-0".to_owned(), Reach::read(&volume).unwrap())]);
    assert_eq!(Reach::read(&json!({"spec": {}})), None);
    let answer = |replicas: u64, cpu: &str| {
        let mut set = set("db", replicas, &pod_of(cpu));
        set["kind"] = "StatefulSet".into();
        set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
        let demand = Demand::read("x", "n", &[set], &volumes).unwrap();
        fits(&cluster.view(), &demand, &[]).map_err(|error| error.to_string())
    };
    assert_eq!(answer(1, "2"), Ok(()));
    let why = answer(1, "3").unwrap_err();
    assert!(
        why.contains("1 of 2 machines cannot reach its volume"),
        "{why}"
    );
    // The second pod has no volume yet. It may take the only place that the first one can have.
    assert!(answer(2, "2").is_err());
}

#[test]
fn an_application_fits_where_others_have_left() {
    let mut cluster = Owned::new(&[node("a", "4"), node("b", "4")], &[]);
    let sizes = [
        ("one", "a", "2"),
        ("two", "a", "2"),
        ("three", "b", "3"),
        ("four", "b", "1"),
    ];
    let uid = |number: usize| -> AppUid {
        let text = format!("00000000-0000-0000-0000-{number:012}");
        text.parse().unwrap()
    };
    let mut residents = BTreeMap::new();
    for (number, (name, machine, cpu)) in sizes.into_iter().enumerate() {
        cluster.add(&running(name, name, machine, &pod_of(cpu)));
        residents.insert(uid(number), demand(name, &[set(name, 1, &pod_of(cpu))]));
    }
    let new = |name: &str, cpu: &str| demand(name, &[set(name, 1, &pod_of(cpu))]);
    let mut snapshot = Snapshot::new(&cluster.view());
    snapshot.trials = vec![
        (new("new", "3"), vec![]),
        (new("new", "3"), vec![new("other", "1")]),
    ];
    snapshot.residents = residents;
    let mut answers = Vec::new();
    snapshot.look(&mut |fits| {
        for gone in [&[][..], &[0], &[0, 1], &[2], &[0, 3], &[2, 3]] {
            let gone: Vec<AppUid> = gone.iter().copied().map(uid).collect();
            answers.push((fits(0, &gone), fits(1, &gone)));
        }
    });
    let (no, yes) = (false, true);
    // Where only three cores are free, the other one may come first and take one of them.
    let expected = [
        (no, no),
        (no, no),
        (yes, yes),
        (yes, no),
        (no, no),
        (yes, yes),
    ];
    assert_eq!(answers, expected);
}

#[test]
fn the_room_of_a_deleted_application_counts_while_its_pods_end() {
    let deleted: AppUid = "00000000-0000-0000-0000-000000000001".parse().unwrap();
    for is_ending in [true, false] {
        let mut pod = running("old", "old", "a", &pod_of("3"));
        if is_ending {
            pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:30Z".into();
        }
        let mut snapshot = Snapshot::new(&Owned::new(&[node("a", "4")], &[pod]).view());
        snapshot.trials = vec![(demand("new", &[set("new", 1, &pod_of("3"))]), vec![])];
        let mut answers = None;
        snapshot.look(&mut |fits| answers = Some((fits(0, &[]), fits(0, &[deleted]))));
        assert_eq!(answers, Some((false, is_ending)));
    }
}

/// The pods that a controller makes from a manifest.
fn made(manifest: &Value, cluster: &Owned) -> Vec<Value> {
    let name = manifest["metadata"]["name"].as_str().unwrap();
    let spec = &manifest["spec"];
    let pod = |index: usize, spec: Value| {
        json!({"apiVersion": "v1", "kind": "Pod", "spec": spec, "metadata": {
            "name": format!("{name}-{index}"), "labels": manifest["spec"]["template"]["metadata"]["labels"]}})
    };
    match manifest["kind"].as_str().unwrap() {
        "Pod" => vec![manifest.clone()],
        "DaemonSet" => {
            let daemon = demand("x", std::slice::from_ref(manifest));
            let question = Question::new(&cluster.view(), &[], &daemon, &[]);
            let spots = question.spots.iter();
            let wanted = spots.filter(|spot| question.awaits(spot, &question.coming[0]));
            let named = wanted.enumerate().map(|(index, spot)| {
                let mut spec = spec["template"]["spec"].clone();
                let name = json!({"key": "metadata.name", "operator": "In", "values": [spot.machine.name]});
                let tolerations = spec["tolerations"].as_array().cloned().unwrap_or_default();
                let cordoned = json!({"key": "node.kubernetes.io/unschedulable", "operator": "Exists"});
                spec["tolerations"] = [tolerations, vec![cordoned]].concat().into();
                let required = "requiredDuringSchedulingIgnoredDuringExecution";
                spec["affinity"]["nodeAffinity"][required] =
                    json!({"nodeSelectorTerms": [{"matchFields": [name]}]});
                pod(index, spec)
            });
            named.collect()
        }
        _ => {
            let count = spec["replicas"].as_u64().unwrap() as usize;
            let spec = &spec["template"]["spec"];
            (0..count).map(|index| pod(index, spec.clone())).collect()
        }
    }
}

/// Places pods in any order on any machine that accepts them. Returns those that are left.
fn schedule(cluster: &mut Owned, mut pods: Vec<Value>, dice: &mut Dice) -> Vec<Value> {
    let mut passed = Vec::new();
    while !pods.is_empty() {
        let mut pod = pods.swap_remove(dice.below(pods.len()));
        let open = cluster.open(&pod);
        if open.is_empty() {
            passed.push(pod);
            continue;
        }
        pod["spec"]["nodeName"] = dice.one_of(&open).into();
        cluster.add(&pod);
        // The scheduler tries the others again after each change.
        pods.append(&mut passed);
    }
    passed
}

/// Checks a yes against so many `ways` to place the pods. Returns the answer, and whether all pods
/// found a place each time.
fn check(seed: u64, level: Level, ways: u64) -> (Result<(), String>, bool) {
    let round = round(seed, level, "r");
    let there = Owned::new(&round.nodes, &round.pods);
    let answer = there.answer(&round.manifests);
    let made = round
        .manifests
        .iter()
        .map(|manifest| made(manifest, &there));
    let made: Vec<Vec<Value>> = made.collect();
    // A DaemonSet that no machine wants runs nowhere, which counts as a no.
    let is_some = !made.iter().any(Vec::is_empty);
    let pods = made.concat();
    let is_placed = |way: u64| {
        let mut cluster = there.clone();
        let dice = &mut Dice::new(seed ^ (way << 32));
        let left = schedule(&mut cluster, pods.clone(), dice);
        assert!(
            left.is_empty() || answer.is_err(),
            "seed {seed}: it was to fit, but way {way} leaves {}",
            serde_json::to_string_pretty(&left).unwrap()
        );
        left.is_empty()
    };
    let always = (0..ways).all(is_placed) && is_some;
    (answer, always)
}

proptest! {
    // A seed has no smaller one that shows the same.
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_yes_holds_wherever_the_scheduler_places_the_pods(seed in any::<u64>()) {
        let _unused = check(seed, Level::Equal, 5);
        let _unused = check(seed, Level::Mixed, 5);
        let (answer, always) = check(seed, Level::Single, 5);
        prop_assert_eq!(answer.is_ok(), always);
    }

    #[test]
    fn sums_give_the_same_answer_as_a_look_at_each_pod(seed in any::<u64>()) {
        for level in [Level::Single, Level::Equal, Level::Mixed] {
            let round = round(seed, level, "r");
            let there = Owned::new(&round.nodes, &round.pods);
            let (first, others) = round.manifests.split_at(1);
            let (own, promised) = (demand("x", first), [demand("y", others)]);
            let each = Question::of_each_pod(&there.view(), &[], &own, &promised);
            prop_assert_eq!(fits(&there.view(), &own, &promised), answer(&each));
        }
    }
}

#[test]
fn a_no_is_seldom_too_careful() {
    for (level, most) in [(Level::Equal, 5), (Level::Mixed, 40)] {
        let rounds = (0..150).map(|seed| (seed, check(seed, level, 60)));
        let placed: Vec<_> = rounds.filter(|(_, (_, always))| *always).collect();
        let refused = placed.iter().filter_map(|(seed, (answer, _))| {
            let why = answer.as_ref().err()?;
            Some(format!("{seed}: {why}"))
        });
        let refused: Vec<String> = refused.collect();
        let share = 100 * refused.len() / placed.len();
        assert!(
            share <= most,
            "of {}:\n{}",
            placed.len(),
            refused.join("\n")
        );
    }
}

#[test]
fn a_promise_holds_while_later_pods_start_before_it() {
    let nodes = ["a", "b", "c", "d", "e"].map(|name| node(name, "9600m"));
    let large = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "large"},
        "spec": pod_of("8")});
    for seed in 0..1000 {
        let (mut dice, mut cluster) = (Dice::new(seed), Owned::new(&nodes, &[]));
        let mut promised = vec![demand("large", &[set("large", 1, &pod_of("8"))])];
        let mut coming = Vec::new();
        for number in 0..60 {
            let sizes = ["500m", "750m", "1", "2", "3", "4", "8"];
            let (name, pod) = (format!("app{number}"), pod_of(dice.one_of(&sizes)));
            let next = demand(&name, &[set(&name, 1, &pod)]);
            if fits(&cluster.view(), &next, &promised).is_ok() {
                promised.push(next);
                coming.push((name, pod));
            }
            while !coming.is_empty() && dice.once_in(3) {
                let (name, pod) = coming.remove(dice.below(coming.len()));
                let open = cluster.open(&set(&name, 1, &pod));
                assert!(!open.is_empty(), "seed {seed}: {name}");
                let machine = &dice.one_of(&open);
                cluster.add(&running(&name, &name, machine, &pod));
            }
            assert!(!cluster.open(&large).is_empty(), "seed {seed}");
        }
    }
}

#[test]
fn a_workload_is_counted_when_its_last_pod_is_known() {
    let (mut cluster, pod) = (Owned::new(&[node("a", "4")], &[]), pod_of("1"));
    let web = demand("web", &[set("web", 2, &pod)]);
    for name in ["first", "second"] {
        assert!(!has_all(&cluster.view(), &web));
        cluster.add(&running(name, "web", "a", &pod));
    }
    assert!(has_all(&cluster.view(), &web));
    let larger = demand("web", &[set("web", 2, &pod_of("2"))]);
    assert!(!has_all(&cluster.view(), &larger));
}
