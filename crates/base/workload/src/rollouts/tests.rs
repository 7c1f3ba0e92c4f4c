use super::*;
use crate::digest;

fn template(version: u64) -> Value {
    json!({"metadata": {"labels": {"app": "a"}},
        "spec": {"containers": [{"name": "c", "image": format!("a:{version}")}]}})
}

fn workload(kind: &str, version: u64, mut spec: Value, status: Value) -> Value {
    spec["template"] = template(version);
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec,
        "status": status})
}

/// The revisions 1 to 3, and a pod for each of these versions. A missing pod is 0.
fn history(versions: &[u64]) -> Owned {
    let revision = |version: u64| {
        let (name, mut template) = (format!("a-v{version}"), template(version));
        template["$patch"] = "replace".into();
        json!({"metadata": {"name": name, "labels": {REVISION_LABEL: name}}, "revision": version,
            "data": {"spec": {"template": template}}})
    };
    let pod = |(at, version): (usize, &u64)| {
        let labels = json!({REVISION_LABEL: format!("a-v{version}")});
        (*version > 0).then(|| json!({"metadata": {"name": format!("a-{at}"), "labels": labels}}))
    };
    Owned {
        revisions: (1..=3).map(revision).collect(),
        pods: versions.iter().enumerate().filter_map(pod).collect(),
    }
}

/// The image and the pods of each step that a new cluster takes towards the same manifest.
fn replayed(live: &Value, owned: &Owned) -> Vec<(String, Option<u64>)> {
    let rollout = HeldRollout {
        manifest: digest(live),
        ..read(live, owned)
    };
    let image = |(step, pods): (Value, _)| {
        let image = step.pointer("/spec/template/spec/containers/0/image");
        (image.unwrap().as_str().unwrap().to_owned(), pods)
    };
    steps(live, &rollout).into_iter().map(image).collect()
}

fn expected(steps: &[(u64, Option<u64>)]) -> Vec<(String, Option<u64>)> {
    let step = |(version, pods): &(u64, _)| (format!("a:{version}"), *pods);
    steps.iter().map(step).collect()
}

fn stateful_set(strategy: &Value) -> Value {
    let status = json!({"currentRevision": "a-v1", "updateRevision": "a-v3"});
    let spec = json!({"replicas": 3, "updateStrategy": strategy});
    workload("StatefulSet", 3, spec, status)
}

#[test]
fn each_pod_of_a_stateful_set_keeps_its_version() {
    let canary = stateful_set(&json!({"rollingUpdate": {"partition": 2}}));
    let staged = expected(&[(1, Some(0)), (1, Some(2)), (3, Some(3))]);
    assert_eq!(replayed(&canary, &history(&[1, 1, 3])), staged);
    assert_eq!(replayed(&canary, &history(&[0, 1, 0])), staged);
    // The partition was raised after pod 1 had the new version.
    assert_eq!(
        replayed(&canary, &history(&[1, 3, 3])),
        expected(&[(1, Some(0)), (1, Some(1)), (3, Some(3))])
    );
    let by_hand = stateful_set(&json!({"type": "OnDelete"}));
    assert_eq!(
        replayed(&by_hand, &history(&[3, 1, 2])),
        expected(&[(3, Some(1)), (1, Some(2)), (2, Some(3))])
    );
    assert_eq!(replayed(&by_hand, &history(&[3, 3, 3])), []);
}

#[test]
fn a_paused_deployment_gets_the_rolled_out_template_unless_its_data_is_newer() {
    let set = |version: u64, replicas: u64, has_claim: bool| {
        let mut template = template(version);
        template["metadata"]["labels"]["pod-template-hash"] = "x".into();
        if has_claim {
            template["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "c"}}]);
        }
        json!({"metadata": {"annotations": {REVISION: version.to_string()}},
            "spec": {"replicas": replicas, "template": template}})
    };
    let paused = workload("Deployment", 3, json!({"paused": true}), json!({}));
    for (replicas, has_claim, version) in [
        ([0, 2, 0], false, 2),
        ([1, 1, 0], false, 1),
        ([1, 1, 0], true, 2),
        ([0, 0, 2], false, 3),
        ([0, 0, 0], false, 3),
    ] {
        let sets = (1..)
            .zip(replicas)
            .map(|(at, pods)| set(at, pods, has_claim));
        let owned = Owned {
            revisions: sets.collect(),
            pods: Vec::new(),
        };
        assert_eq!(replayed(&paused, &owned), expected(&[(version, None)]));
    }
    assert_eq!(replayed(&paused, &Owned::default()), []);
}

#[test]
fn a_daemon_set_gets_the_oldest_template_of_its_pods() {
    let spec = json!({"updateStrategy": {"type": "OnDelete"}});
    let set = workload("DaemonSet", 3, spec, json!({}));
    assert_eq!(replayed(&set, &history(&[3, 2])), expected(&[(2, None)]));
    assert_eq!(replayed(&set, &history(&[3, 3])), []);
}

#[test]
fn a_change_after_the_record_is_held_too_and_a_release_is_not() {
    let by_hand = stateful_set(&json!({"type": "OnDelete"}));
    let rollout = HeldRollout {
        manifest: digest(&by_hand),
        ..read(&by_hand, &history(&[3, 3, 3]))
    };
    let mut next = by_hand;
    next["spec"]["template"] = template(4);
    assert_eq!(steps(&next, &rollout)[0].0["spec"]["template"], template(3));
    next["spec"]["updateStrategy"] = json!({});
    assert_eq!(steps(&next, &rollout), []);
}

#[test]
fn the_pods_of_a_replica_set_are_compared_with_its_template() {
    let set = workload("ReplicaSet", 2, json!({}), json!({}));
    for (version, differs) in [(1, true), (2, false)] {
        let mut pod = template(version);
        pod["spec"]["containers"][0]["env"] = json!([{"name": "INJECTED"}]);
        let owned = Owned {
            revisions: Vec::new(),
            pods: vec![pod],
        };
        assert_eq!(read(&set, &owned).differs, differs);
    }
}

#[test]
fn a_step_never_has_more_pods_than_wanted_and_deletes_no_claim() {
    let mut set = stateful_set(&json!({"rollingUpdate": {"partition": 2}}));
    set["spec"][RETENTION] = json!({"whenScaled": "Delete"});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
    start_step(&mut set, Some(3), 2);
    let spec = &set["spec"];
    assert_eq!(spec["replicas"], 2);
    assert_eq!(spec["updateStrategy"], json!({"type": "OnDelete"}));
    assert_eq!(spec[RETENTION]["whenScaled"], "Retain");
}
