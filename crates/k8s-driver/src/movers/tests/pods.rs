//! Movers, sidecars and their NetworkPolicies.

use k8s_openapi::api::core::v1::Pod;

use super::*;
use crate::PodSecurity;
use crate::movers::pods::{Mover, trouble_of};
use crate::movers::security::Access;
use crate::movers::security::Confinement::{self, Baseline, Range, Restricted};
use crate::movers::templates::{self, Built};
use crate::movers::volumes::{neighbour, users};
use crate::movers::{policies, sidecar};

fn mover(order: &TransferOrder, confinement: Confinement) -> Mover<'_> {
    Mover {
        order,
        part: "data-db-0",
        neighbour: None,
        confinement,
        access: Access::default(),
        clone: None,
    }
}

fn rendered(mover: &Mover<'_>) -> Value {
    let pod = mover.render("node:1").unwrap();
    // The type drops every field that Kubernetes does not know.
    json!(serde_json::from_value::<Pod>(pod).unwrap())
}

fn running(pod: Value, machine: &str) -> Value {
    let containers = json!([{"name": "mover", "restartCount": 1, "state": {"running": {}}}]);
    with(
        with(pod, "spec.nodeName", machine),
        "status",
        json!({"phase": "Running", "containerStatuses": containers}),
    )
}

#[test]
fn a_sender_cannot_change_the_files_and_a_receiver_gets_the_pods_group() {
    let mut order = database();
    for (confinement, user) in [(Baseline, 0), (Restricted, 70)] {
        let spec = &rendered(&mover(&order, confinement))["spec"];
        assert_eq!(
            spec["volumes"][2]["persistentVolumeClaim"],
            json!({"claimName": "wal-db-0"})
        );
        assert_eq!(spec["containers"][0]["volumeMounts"][2]["readOnly"], true);
        assert!(spec["securityContext"]["fsGroup"].is_null());
        let context = &spec["containers"][0]["securityContext"];
        assert_eq!(context["runAsUser"], user);
        assert_eq!(context["capabilities"]["add"].is_array(), user == 0);
    }
    order.side = Side::Receives;
    assert_eq!(
        rendered(&mover(&order, Restricted))["spec"]["securityContext"]["fsGroup"],
        71
    );
}

#[test]
fn without_root_the_user_comes_from_the_manifest_or_the_namespace() {
    let mut order = database();
    order.workload.components = vec![with(
        set(),
        "spec.template.spec.securityContext",
        Value::Null,
    )];
    let error = mover(&order, Restricted).render("node:1").unwrap_err();
    assert!(error.message.contains("runAsUser"));
    let of = |metadata| Confinement::of(&json!({"metadata": metadata}), PodSecurity::Baseline);
    assert_eq!(
        of(json!({"labels": {"pod-security.kubernetes.io/enforce": "restricted"}})),
        Restricted
    );
    assert_eq!(
        of(json!({"annotations": {"openshift.io/sa.scc.uid-range": "5000/10"}})),
        Range(5000)
    );
    let pod = rendered(&mover(&order, Range(5000)));
    assert_eq!(
        pod["spec"]["containers"][0]["securityContext"]["runAsUser"],
        5000
    );
}

#[test]
fn receivers_keep_apart_as_the_pods_would_and_wait_for_no_other_pod() {
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let rule =
        |labels: &Value| json!([{"topologyKey": "zone", "labelSelector": {"matchLabels": labels}}]);
    let mut order = database();
    order.side = Side::Receives;
    let spec = &mut order.workload.components[0]["spec"]["template"]["spec"];
    spec["nodeSelector"] = json!({"disk": "fast"});
    spec["affinity"]["podAntiAffinity"][required] = rule(&json!({"app": "db"}));
    spec["affinity"]["podAffinity"][required] = rule(&json!({"app": "web"}));
    let pod = rendered(&mover(&order, Baseline));
    let (spec, labels) = (&pod["spec"], &pod["metadata"]["labels"]);
    assert_eq!(spec["nodeSelector"]["disk"], "fast");
    assert_eq!(spec["affinity"]["podAntiAffinity"][required], rule(labels));
    assert_eq!(spec["affinity"]["podAffinity"][required], json!([]));
    assert!(labels["app"].is_null() && labels[krake_model::keys::UID_LABEL].is_null());
}

#[test]
fn a_sender_follows_a_rescheduled_pod_and_stays_when_the_pod_ends() {
    let order = database();
    let sender = running(rendered(&mover(&order, Baseline)), "a");
    let on = |machine| running(json!({"spec": {"volumes": mounting("wal-db-0")}}), machine);
    let leaves = |pods: &[Value]| {
        let neighbour = neighbour(pods, &[&claim("wal-db-0")]);
        let mover = Mover {
            neighbour,
            ..mover(&order, Baseline)
        };
        mover.replaces(&sender, Some(&rendered(&mover)))
    };
    assert!(!leaves(&[on("a")]) && !leaves(&[]));
    let going = with(on("a"), "metadata.deletionTimestamp", "now");
    assert!(leaves(&[
        with(on("b"), "status.phase", "Pending"),
        going.clone()
    ]));
    let pods = [
        sender.clone(),
        with(on("a"), "status.phase", "Succeeded"),
        going,
    ];
    assert_eq!(users(&pods, |_| true), [&pods[2]]);
}

#[test]
fn a_new_image_waits_for_the_end_of_a_move_and_a_downtime_for_no_backoff() {
    let pod = running(rendered(&mover(&database(), Baseline)), "a");
    let replaces = |stage, pod: &Value, image| {
        let mut order = database();
        order.transfer.stage = stage;
        let mover = mover(&order, Baseline);
        mover.replaces(pod, mover.render(image).ok().as_ref())
    };
    assert!(!replaces(Stage::Standby, &pod, "node:1"));
    assert!(replaces(Stage::Standby, &pod, "node:2") && !replaces(Stage::Final, &pod, "node:2"));
    let crashed = with(
        pod.clone(),
        "status.containerStatuses.0.state",
        json!({"waiting": {"reason": "CrashLoopBackOff"}}),
    );
    assert!(trouble_of(&crashed).unwrap().contains("CrashLoopBackOff"));
    assert!(
        replaces(Stage::Final, &crashed, "node:1") && !replaces(Stage::Standby, &crashed, "node:1")
    );
    for (path, value) in [
        ("status.phase", json!("Failed")),
        ("spec.volumes", mounting("data-db-0")),
    ] {
        assert!(replaces(
            Stage::Precopy,
            &with(pod.clone(), path, value),
            "node:1"
        ));
    }
}

#[test]
fn only_pods_that_keep_running_and_write_get_the_sidecar() {
    assert!(sidecar::is_for(&set()));
    for (path, value) in [
        ("restartPolicy", json!("OnFailure")),
        ("hostPID", json!(true)),
        ("containers.0.volumeMounts.0.readOnly", json!(true)),
        ("containers.0.volumeMounts.0.name", json!("settings")),
    ] {
        assert!(
            !sidecar::is_for(&with(set(), &format!("spec.template.spec.{path}"), value)),
            "{path}"
        );
    }
}

#[test]
fn the_sidecar_comes_last_and_once_and_does_not_show_its_token() {
    let container = sidecar::render(&set(), "sesame", "node:1", Baseline).unwrap();
    let live = sidecar::added(&set(), container.clone()).unwrap();
    assert_eq!(sidecar::added(&live, container).unwrap(), live);
    assert!(!live.to_string().contains("sesame"));
    let template = &live["spec"]["template"];
    assert_eq!(template["spec"]["shareProcessNamespace"], true);
    assert_eq!(
        template["metadata"]["annotations"][sidecar::DEFAULT_CONTAINER],
        "postgres"
    );
    assert_eq!(sidecar::sole_neighbour(template), Some("postgres"));
    let outdated = [Some("sesame"), Some("other"), None]
        .map(|token| sidecar::is_outdated(&set(), token, &live));
    assert_eq!(outdated, [false, true, true]);
}

#[test]
fn the_sidecars_port_is_opened_only_for_pods_that_are_isolated_already() {
    let (order, set) = (database(), set());
    let selectors = |selector: Value, direction: &str| {
        let present = json!({"spec": {"podSelector": selector, "policyTypes": [direction]}});
        let all = policies::render(&order, &[present], &[&set["spec"]["template"]]);
        Vec::from_iter(
            all[1..]
                .iter()
                .map(|one| one["spec"]["podSelector"].clone()),
        )
    };
    assert_eq!(selectors(json!({}), "Ingress"), [json!({})]);
    assert!(selectors(json!({}), "Egress").is_empty());
    assert!(selectors(json!({"matchLabels": {"app": "web"}}), "Ingress").is_empty());
}

#[test]
fn a_sender_shares_a_writable_mount_only_if_that_changes_no_label_and_no_group() {
    let pod = |key: &str, value: Value| json!({"spec": {"securityContext": {key: value}, "containers": [{}]}});
    let [a, b] =
        ["s0:c1,c2", "s0:c3,c4"].map(|level| pod("seLinuxOptions", json!({"level": level})));
    let [first, other] = [5000, 7].map(|group| pod("fsGroup", group.into()));
    for (confinement, users, expected) in [
        (Baseline, vec![], (false, Some("s0:c3,c4"))),
        (Range(5000), vec![], (true, None)),
        (Baseline, vec![&a, &a], (false, Some("s0:c1,c2"))),
        (Baseline, vec![&a, &b], (true, None)),
        (Restricted, vec![&a, &first], (true, None)),
        (Range(5000), vec![&first], (false, None)),
        (Range(5000), vec![&other], (true, None)),
    ] {
        let order = database();
        let sender = rendered(&Mover {
            access: confinement.access(&users, &b),
            ..mover(&order, confinement)
        });
        let (spec, claim) = (
            &sender["spec"],
            &sender["spec"]["volumes"][1]["persistentVolumeClaim"],
        );
        let level = spec["containers"][0]["securityContext"]["seLinuxOptions"]["level"].as_str();
        assert_eq!((claim["readOnly"] == true, level), expected, "{users:?}");
    }
}

#[test]
fn the_sender_of_a_clone_never_makes_a_last_pass() {
    let mut order = order(vec![claim("data-db-0")]);
    order.transfer.volumes = shapes(
        &order,
        &[with(
            claim("data-db-0"),
            "metadata.labels",
            json!({krake_model::keys::UID_LABEL: uid()}),
        )],
    )
    .unwrap();
    order.transfer.stage = Stage::Final;
    let of_clone = Mover {
        clone: Some("clone"),
        ..mover(&order, Baseline)
    };
    let pod = running(rendered(&of_clone), "a");
    assert!(!of_clone.replaces(&pod, None) && mover(&order, Baseline).replaces(&pod, None));
}

#[test]
fn additions_to_a_template_wait_for_its_next_rollout() {
    let linkerd = "config.linkerd.io/skip-inbound-ports";
    let namespace = json!({"metadata": {"annotations": {linkerd: "5432"}}});
    let apply = |mut manifest: Value, live: &Value| {
        let (built, restarts) = Built::next(&manifest, live);
        templates::add_level(&mut manifest, "shop", live, (restarts, 37));
        templates::bypass_mesh(&mut manifest, &namespace, live, restarts);
        built.note(&mut manifest);
        manifest
    };
    let upgraded = apply(set(), &set());
    assert_eq!(apply(set(), &upgraded)["spec"], set()["spec"]);
    let next = with(set(), "spec.template.spec.containers.0.image", "pg:2");
    let rolled = apply(next.clone(), &upgraded);
    let template = &rolled["spec"]["template"];
    assert!(template["spec"]["securityContext"]["seLinuxOptions"]["level"].is_string());
    assert_eq!(
        template["spec"]["securityContext"]["seLinuxChangePolicy"],
        "Recursive"
    );
    let mut older = set();
    templates::add_level(&mut older, "shop", &Value::Null, (true, 32));
    assert!(!older.to_string().contains("seLinuxChangePolicy"));
    assert_eq!(template["metadata"]["annotations"][linkerd], "5432,17472");
    assert_eq!(apply(next.clone(), &rolled), rolled);
    assert_eq!(apply(next, &Value::Null), rolled);
    let own = with(
        set(),
        "spec.template.spec.securityContext.seLinuxOptions.level",
        "s0:c1,c2",
    );
    assert!(apply(own, &Value::Null).to_string().contains("s0:c1,c2"));
}

#[test]
fn the_sidecar_is_blamed_for_itself_and_during_its_trial() {
    let time = |second| jiff::Timestamp::from_second(second).unwrap();
    let state = |name: &str, reason: &str| match reason {
        "" => json!({"name": name, "restartCount": 0, "state": {"running": {}}}),
        _ => json!({"name": name, "state": {"waiting": {"reason": reason}},
            "restartCount": if reason.starts_with("Crash") { 3 } else { 0 }}),
    };
    let (crash, image) = ("CrashLoopBackOff", "ImagePullBackOff");
    for (own, other, is_trial, now, expected) in [
        ("", "", true, 19, "Open"),
        ("", "", true, 20, "Works"),
        (image, "", false, 44, "Open"),
        (image, "", false, 45, "cannot start"),
        (crash, "", false, 45, "cannot start"),
        (image, image, true, 45, "Open"),
        ("", crash, false, 45, "Open"),
        ("", crash, true, 45, "failed with it"),
        ("", "ContainerCreating", true, 599, "Open"),
        ("", "ContainerCreating", true, 600, "not become ready"),
    ] {
        let is_ready = if own.is_empty() && other.is_empty() {
            "True"
        } else {
            "False"
        };
        let pod = json!({"metadata": {"creationTimestamp": time(0).to_string()},
            "spec": {"containers": [{"name": "krake-pause"}]},
            "status": {"containerStatuses": [state("db", other), state("krake-pause", own)],
                "conditions": [{"type": "Ready", "status": is_ready, "lastTransitionTime": time(0).to_string()}]}});
        let verdict = format!("{:?}", sidecar::judge(&[pod], is_trial, time(now)));
        assert!(verdict.contains(expected), "{own} {other} {now}: {verdict}");
    }
}
