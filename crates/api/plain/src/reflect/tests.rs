use std::collections::BTreeMap;

use krake_model::Timestamp;
use krake_model::application::CopyState::{self, Progressing, Ready, Unknown};
use krake_model::assignment::ObjectReport;
use krake_model::keys::{FINALIZER, REFUSED};
use krake_workload::shipped::{REVISION, manifest_of};
use krake_workload::title;
use serde_json::{Value, json};

use super::Standing::{self, Counts, StandsIn};
use super::{Changes, Namespace, SiteCopy};

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn reflect(objects: &[Value], copies: &[SiteCopy<'_>], now: Timestamp) -> Changes {
    let namespace = Namespace {
        objects,
        copies,
        ..Namespace::default()
    };
    super::reflect(namespace, now)
}

fn object(kind: &str, spec: &Value) -> Value {
    let version = if kind == "Job" { "batch/v1" } else { "v1" };
    json!({"apiVersion": version, "kind": kind, "spec": spec,
        "metadata": {"name": "web", "namespace": "shop", "uid": "u", "generation": 2}})
}

fn deployment(image: &str) -> Value {
    let template = json!({"metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"image": image}]}});
    let spec = json!({"replicas": 2, "selector": {"matchLabels": {"app": "web"}},
        "template": template});
    object("Deployment", &spec)
}

fn report(generation: i64, status: Value, spec: Value) -> ObjectReport {
    ObjectReport {
        uid: "u".to_owned(),
        generation,
        status,
        spec,
        ..ObjectReport::default()
    }
}

fn running(generation: i64, ready: u64) -> ObjectReport {
    let status = json!({"observedGeneration": 77, "replicas": 2, "updatedReplicas": 2,
        "readyReplicas": ready, "conditions": [{"type": "Available", "status": "True"}]});
    report(generation, status, json!({"replicas": 2}))
}

/// Stores the changes that follow from reports about the first object, and checks that nothing
/// else follows, and that sites get the same manifest unless a refusal has come or gone.
fn play(objects: &mut Vec<Value>, sites: &[(Standing, CopyState, ObjectReport)]) -> Changes {
    let reports = sites.iter();
    let reports: Vec<_> = reports
        .map(|(.., one)| BTreeMap::from([(title(&objects[0]), one.clone())]))
        .collect();
    let copies: Vec<_> = (sites.iter().zip(&reports))
        .map(|((standing, state, _), objects)| SiteCopy {
            site: "oslo",
            standing: *standing,
            state: *state,
            objects: Some(objects),
            has_newest: true,
        })
        .collect();
    let (changes, shipped) = (reflect(objects, &copies, NOW), manifest_of(&objects[0]));
    objects.retain(|one| changes.removed.iter().all(|gone| title(gone) != title(one)));
    for new in &changes.written {
        match objects.iter_mut().find(|old| title(old) == title(new)) {
            Some(old) => *old = new.clone(),
            None => objects.push(new.clone()),
        }
    }
    assert_eq!(reflect(objects, &copies, NOW).written, [] as [Value; 0]);
    if let Some(first) = objects.first() {
        assert_eq!(manifest_of(first)["spec"], shipped["spec"]);
    }
    changes
}

#[test]
fn a_generation_is_observed_when_all_live_copies_have_it_and_lost_ones_do_not_count() {
    let mut objects = vec![deployment("a")];
    let mut shown = |second: (CopyState, i64)| {
        let other = (Counts, second.0, running(second.1, 2));
        play(&mut objects, &[(Counts, Ready, running(2, 2)), other]);
        ["observedGeneration", "readyReplicas"].map(|key| objects[0]["status"][key].as_u64())
    };
    assert_eq!(shown((Ready, 1)), [None, Some(4)]);
    assert_eq!(shown((Ready, 2)), [Some(2), Some(4)]);
    assert_eq!(shown((Unknown, 2)), [Some(2), Some(2)]);
    play(&mut objects, &[(Counts, Unknown, running(2, 2))]);
    assert_eq!(objects[0]["status"]["readyReplicas"], 0);
    assert_eq!(objects[0]["status"]["conditions"][0]["status"], "False");
}

#[test]
fn all_counters_leave_out_a_lost_copy() {
    let cases = [
        (
            deployment("a"),
            &["replicas", "updatedReplicas", "availableReplicas"][..],
        ),
        (
            object("StatefulSet", &json!({})),
            &["replicas", "currentReplicas", "readyReplicas"],
        ),
        (
            object("DaemonSet", &json!({})),
            &[
                "desiredNumberScheduled",
                "updatedNumberScheduled",
                "numberAvailable",
            ],
        ),
        (
            object("HorizontalPodAutoscaler", &json!({})),
            &["currentReplicas", "desiredReplicas"],
        ),
        (
            object("PodDisruptionBudget", &json!({})),
            &["currentHealthy", "expectedPods", "disruptionsAllowed"],
        ),
    ];
    for (mut stored, counters) in cases {
        stored["spec"]["replicas"] = 6.into();
        let copy = |state, pods: u64| {
            let status = Value::from_iter(counters.iter().map(|key| (*key, pods)));
            (Counts, state, report(2, status, Value::Null))
        };
        let mut objects = vec![stored];
        play(
            &mut objects,
            &[copy(Ready, 4), copy(Unknown, 3), copy(Ready, 2)],
        );
        for key in counters {
            assert_eq!(objects[0]["status"][key], 6, "{}", objects[0]);
        }
    }
}

#[test]
fn a_move_shows_the_copy_that_serves_and_a_new_leader_waits_for_reports() {
    let mut objects = vec![deployment("a")];
    let new = (Counts, Progressing, running(2, 0));
    play(&mut objects, &[new, (StandsIn, Ready, running(2, 2))]);
    assert_eq!(objects[0]["status"]["readyReplicas"], 2);
    let unheard = SiteCopy {
        site: "oslo",
        standing: Counts,
        state: Ready,
        objects: None,
        has_newest: false,
    };
    assert_eq!(reflect(&objects, &[unheard], NOW), Changes::default());
}

#[test]
fn each_template_has_a_replica_set_and_one_that_comes_back_gets_a_new_number() {
    let mut objects = vec![deployment("a")];
    let sites = [(Counts, Ready, running(2, 2))];
    for image in ["a", "b", "a"] {
        objects[0]["spec"] = deployment(image)["spec"].take();
        play(&mut objects, &sites);
    }
    let sets = objects.iter().map(|one| {
        let revision = &one["metadata"]["annotations"][REVISION];
        json!([revision, one["status"]["readyReplicas"]])
    });
    assert_eq!(
        Value::from_iter(sets),
        json!([["3", 2], ["3", 2], ["2", 0]])
    );
    assert_eq!(reflect(&objects[1..], &[], NOW).removed.len(), 2);
}

#[test]
fn a_refusal_is_told_once_and_never_lets_a_move_lose_the_object() {
    let mut objects = vec![deployment("a")];
    let refused = ObjectReport {
        refusal: Some("no".to_owned()),
        ..running(1, 2)
    };
    let new = (Counts, Progressing, refused);
    let moving = [new.clone(), (StandsIn, Ready, running(2, 2))];
    let told = [&moving[..], &moving[..1], &moving[..1]]
        .map(|sites| play(&mut objects, sites).events.len());
    assert_eq!(told, [0, 1, 0]);
    let annotations = &objects[0]["metadata"]["annotations"];
    assert_eq!(annotations[REFUSED], "oslo refuses it: no");
    assert_eq!(objects[0]["status"]["conditions"][1]["type"], "Stalled");
    play(&mut objects, &[(Counts, Ready, running(2, 2))]);
    assert!(!objects[0].to_string().contains("refuse"), "{}", objects[0]);
}

#[test]
fn a_service_shows_the_address_and_ports_of_its_present_site() {
    let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30002}]);
    let mut objects = vec![object("Service", &json!({"ports": ports}))];
    for (address, port) in [("10.0.0.1", 31000), ("10.9.0.1", 32000)] {
        let spec = json!({"clusterIP": address,
            "ports": [{"port": 1, "nodePort": port}, {"port": 2, "nodePort": 30002}]});
        let site = (Counts, Ready, report(2, json!({}), spec.clone()));
        play(&mut objects, &[site]);
        assert_eq!(objects[0]["spec"], spec);
    }
}

#[test]
fn the_end_of_a_job_stays_until_its_time_is_over() {
    let mut objects = vec![object("Job", &json!({"ttlSecondsAfterFinished": 60}))];
    let done = json!({"conditions": [{"type": "Complete", "status": "True",
        "lastTransitionTime": NOW.to_seconds_string()}]});
    for status in [done.clone(), json!({"active": 1})] {
        let site = (Counts, Ready, report(2, status, Value::Null));
        assert_eq!(
            play(&mut objects, &[site]).again,
            Some(NOW.plus_millis(60_000))
        );
        assert_eq!(objects[0]["status"], done);
    }
    assert_eq!(
        reflect(&objects, &[], NOW.plus_millis(60_000)).removed,
        objects
    );
}

#[test]
fn a_deleted_claim_stays_while_a_live_site_has_it_or_may_get_it() {
    let mut claim = object("PersistentVolumeClaim", &json!({}));
    claim["metadata"]["deletionTimestamp"] = NOW.to_seconds_string().into();
    claim["metadata"]["finalizers"] = json!([FINALIZER]);
    let has_it = BTreeMap::from([(title(&claim), report(2, Value::Null, Value::Null))]);
    let (lacks_it, shipped) = (BTreeMap::new(), [manifest_of(&claim)]);
    let goes = |state, objects, has_newest, manifests| {
        let copy = SiteCopy {
            site: "oslo",
            standing: Counts,
            state,
            objects: Some(objects),
            has_newest,
        };
        let namespace = Namespace {
            objects: std::slice::from_ref(&claim),
            manifests,
            copies: &[copy],
            ..Namespace::default()
        };
        !super::reflect(namespace, NOW).removed.is_empty()
    };
    assert!(!goes(Ready, &has_it, true, &[]));
    assert!(!goes(Ready, &lacks_it, false, &[]));
    assert!(!goes(Ready, &lacks_it, true, &shipped));
    assert!(goes(Ready, &lacks_it, true, &[]));
    assert!(goes(Unknown, &has_it, true, &[]));
}

#[test]
fn finalizers_of_kubernetes_go_and_those_of_users_stay() {
    let deleted = |kind, finalizers: Value| {
        let mut object = object(kind, &json!({}));
        object["metadata"]["deletionTimestamp"] = NOW.to_seconds_string().into();
        object["metadata"]["finalizers"] = finalizers;
        reflect(&[object], &[], NOW)
    };
    let (claim, own) = ("PersistentVolumeClaim", "example.org/keep");
    let exported = deleted(claim, json!(["kubernetes.io/pvc-protection", FINALIZER]));
    assert_eq!(exported.removed.len(), 1);
    let cleanup = "service.kubernetes.io/load-balancer-cleanup";
    assert_eq!(deleted("Service", json!([cleanup])).removed.len(), 1);
    let held = deleted("Service", json!([cleanup, own]));
    assert_eq!(held.written[0]["metadata"]["finalizers"], json!([own]));
    assert_eq!(deleted(claim, json!([own, FINALIZER])), Changes::default());
}

#[test]
fn a_refused_role_and_a_version_for_which_no_site_has_room_get_a_warning() {
    let manifests = [object("Role", &Value::Null), deployment("a")].map(|one| manifest_of(&one));
    let full = json!({"verdict": "Filtered", "stickiness": 0, "terms": [], "reportAgeMs": 0,
        "target": {"node": krake_model::NodeId::from_bytes([1; 32]),
            "site": "oslo", "backend": "default"},
        "free": krake_model::Resources::default(),
        "rejections": [{"filter": "Capacity", "message": "too few cores"}]});
    let unsuitable = [serde_json::from_value(full).unwrap()];
    let warned = |generation| {
        let refused = ObjectReport {
            refusal: Some("no".to_owned()),
            ..report(0, Value::Null, Value::Null)
        };
        let reports = [refused, running(generation, 2)];
        let reports: BTreeMap<_, _> = manifests.iter().map(title).zip(reports).collect();
        let copy = SiteCopy {
            site: "oslo",
            standing: Counts,
            state: Ready,
            objects: Some(&reports),
            has_newest: true,
        };
        let namespace = Namespace {
            objects: &[],
            manifests: &manifests,
            copies: &[copy],
            unsuitable: &unsuitable,
            ..Namespace::default()
        };
        let all = super::reflect(namespace, NOW).warnings.into_iter();
        Vec::from_iter(all.map(|one| format!("{} {}", title(&one.object), one.message)))
    };
    assert_eq!(warned(2), ["Role/web oslo refuses it: no"]);
    let first = &warned(1)[0];
    assert!(first.starts_with("Deployment/web no site") && first.ends_with("oslo: too few cores"));
}

/// The first object after one site has reported on it.
fn shown(namespace: Namespace<'_>, report: ObjectReport) -> Value {
    let first = &namespace.objects[0];
    let name = format!("{}/web", krake_workload::custom::qualified_kind(first));
    let reports = BTreeMap::from([(name, report)]);
    let copy = SiteCopy {
        site: "oslo",
        standing: Counts,
        state: Ready,
        objects: Some(&reports),
        has_newest: true,
    };
    let copies = &[copy];
    let mut written = super::reflect(
        Namespace {
            copies,
            ..namespace
        },
        NOW,
    )
    .written
    .into_iter();
    written
        .find(|one| title(one) == title(first))
        .unwrap_or_else(|| first.clone())
}

#[test]
fn replicas_follow_keda_to_and_from_zero_and_zero_pauses_another_autoscaler() {
    let target = json!({"scaleTargetRef": {"kind": "Deployment", "name": "web"}});
    for (scaler, written, at_site, expected) in [
        ("ScaledObject", 2, 0, 0),
        ("ScaledObject", 0, 3, 3),
        ("HorizontalPodAutoscaler", 2, 0, 2),
        ("HorizontalPodAutoscaler", 0, 3, 0),
    ] {
        let mut objects = [deployment("web"), object(scaler, &target)];
        objects[0]["spec"]["replicas"] = written.into();
        let namespace = Namespace {
            objects: &objects,
            ..Namespace::default()
        };
        let shown = shown(
            namespace,
            report(2, json!({}), json!({"replicas": at_site})),
        );
        assert_eq!(shown["spec"]["replicas"], expected, "{scaler} {written}");
    }
}

#[test]
fn an_ingress_has_its_name_in_the_zone_while_it_is_published() {
    let mut objects = [object("Ingress", &json!({"rules": [{"host": "a.org"}]}))];
    let addresses = &["a.org", "api.shop.zone", "web.shop.zone"].map(str::to_owned);
    for (entry, expected) in [
        (json!({"ingress": "web"}), json!("web.shop.zone")),
        (
            json!({"service": "api", "hosts": ["a.org"]}),
            json!("api.shop.zone"),
        ),
        (json!({"service": "api"}), Value::Null),
    ] {
        let namespace = Namespace {
            objects: &objects,
            exposed: &[entry],
            addresses,
            ..Namespace::default()
        };
        objects[0] = shown(namespace, report(2, Value::Null, Value::Null));
        assert_eq!(
            objects[0]["status"]["loadBalancer"]["ingress"][0]["hostname"],
            expected
        );
    }
}

#[test]
fn a_route_has_only_the_status_of_its_present_site() {
    let mut objects = [object("HTTPRoute", &json!({}))];
    objects[0]["apiVersion"] = "gateway.networking.k8s.io/v1".into();
    let accepted = |generation: i64| json!({"parents": [{"conditions": [{"type": "Accepted", "observedGeneration": generation}]}]});
    for (at_site, expected) in [
        (accepted(1), accepted(2)),
        (Value::Null, json!({"parents": []})),
    ] {
        let namespace = Namespace {
            objects: &objects,
            ..Namespace::default()
        };
        objects[0] = shown(namespace, report(2, at_site, Value::Null));
        assert_eq!(objects[0]["status"], expected);
    }
}

#[test]
fn the_end_of_a_job_is_shown_exactly_when_the_owner_has_recorded_it() {
    let mut job = object("Job", &json!({}));
    job["status"] = json!({"active": 1});
    let manifests = [manifest_of(&job)];
    let (own, other) = ([krake_workload::digest(&manifests[0])], ["0a".to_owned()]);
    let done = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let has_it = BTreeMap::from([(title(&job), report(2, done, Value::Null))]);
    let lacks_it = BTreeMap::new();
    let end = |state, objects, ended: &[String], failed: &[String]| {
        let copy = SiteCopy {
            site: "oslo",
            standing: Counts,
            state,
            objects,
            has_newest: true,
        };
        let namespace = Namespace {
            objects: std::slice::from_ref(&job),
            manifests: &manifests,
            copies: &[copy],
            ended,
            failed,
            ..Namespace::default()
        };
        let written = super::reflect(namespace, NOW).written;
        written.first().unwrap_or(&job)["status"]["conditions"][0]["type"].clone()
    };
    // If the site died now, the Job would run again.
    assert_eq!(end(Ready, Some(&has_it), &other, &[]), Value::Null);
    assert_eq!(end(Ready, Some(&has_it), &own, &[]), "Complete");
    // The report was lost with the site and the last leader.
    assert_eq!(end(Unknown, None, &own, &[]), "Complete");
    assert_eq!(end(Ready, Some(&lacks_it), &own, &own), "Failed");
    assert_eq!(end(Ready, Some(&lacks_it), &other, &other), Value::Null);
    assert_eq!(end(Progressing, None, &own, &[]), Value::Null);
}

#[test]
fn a_budget_that_no_site_has_covers_no_pods() {
    for (least, desired) in [(json!(2), 2), (json!("50%"), 0)] {
        let mut objects = vec![object(
            "PodDisruptionBudget",
            &json!({"minAvailable": least}),
        )];
        play(&mut objects, &[]);
        let counts = [
            "observedGeneration",
            "desiredHealthy",
            "expectedPods",
            "disruptionsAllowed",
        ];
        assert_eq!(
            counts.map(|key| objects[0]["status"][key].clone()),
            [2, desired, 0, 0]
        );
        let status = json!({"observedGeneration": 1, "expectedPods": 3});
        play(
            &mut objects,
            &[(Counts, Ready, report(2, status, Value::Null))],
        );
        assert_eq!(
            objects[0]["status"],
            json!({"observedGeneration": 2, "expectedPods": 3})
        );
    }
}

#[test]
fn during_a_stuck_rollout_each_replica_set_wants_the_pods_that_it_has() {
    let mut objects = vec![deployment("a")];
    play(&mut objects, &[(Counts, Ready, running(2, 2))]);
    objects[0]["spec"] = deployment("broken")["spec"].take();
    objects[0]["spec"]["replicas"] = 10.into();
    let status =
        json!({"observedGeneration": 3, "replicas": 13, "updatedReplicas": 5, "readyReplicas": 8});
    play(
        &mut objects,
        &[(Counts, Ready, report(2, status, Value::Null))],
    );
    assert_eq!(
        [1, 2].map(|at| objects[at]["spec"]["replicas"].clone()),
        [8, 5]
    );
}

const INVALID: &str = r#"applying Job/web: Job.batch "web" is invalid: spec.x: wrong"#;

fn noted_job(note: &str) -> Value {
    let mut job = object("Job", &json!({}));
    job["metadata"]["annotations"] = json!({krake_model::keys::PLACED: note});
    job
}

#[test]
fn a_job_fails_only_if_each_of_its_sites_calls_it_invalid() {
    let webhook = format!("admission webhook \"a\" denied the request: {INVALID}");
    let ends = |job: Value, (state, refusal): (CopyState, &str)| {
        let reports = [INVALID, refusal].map(|refusal| {
            let refused = ObjectReport {
                refusal: Some(refusal.to_owned()),
                ..report(0, Value::Null, Value::Null)
            };
            BTreeMap::from([(title(&job), refused)])
        });
        let copies =
            [(Progressing, &reports[0]), (state, &reports[1])].map(|(state, objects)| SiteCopy {
                site: "oslo",
                standing: Counts,
                state,
                objects: Some(objects),
                has_newest: true,
            });
        let namespace = Namespace {
            manifests: &[manifest_of(&job)],
            objects: &[job],
            copies: &copies,

            ..Namespace::default()
        };
        let written = super::reflect(namespace, NOW).written;
        written.iter().any(krake_workload::shipped::has_ended)
    };
    for (other, fails) in [
        ((Progressing, INVALID), true),
        ((Unknown, INVALID), false),
        ((Progressing, &webhook), false),
        ((Progressing, "forbidden: exceeded quota: jobs"), false),
    ] {
        assert_eq!(ends(noted_job("hook"), other), fails, "{other:?}");
    }
    let mut preempted = noted_job("hook");
    preempted["status"]["startTime"] = NOW.to_seconds_string().into();
    assert!(!ends(preempted, (Progressing, INVALID)));
}

#[test]
fn an_invalid_job_that_stays_with_its_namespace_fails_and_leaves_the_manifests() {
    let job = noted_job("hook");
    let namespace = Namespace {
        manifests: &[manifest_of(&job)],
        objects: &[job],
        ..Namespace::default()
    };
    let refused = ObjectReport {
        refusal: Some(INVALID.to_owned()),
        ..report(0, Value::Null, Value::Null)
    };
    let job = shown(namespace, refused);
    let failed = super::status::condition(&job["status"], "Failed").unwrap();
    assert_eq!(
        failed["message"],
        "oslo refuses it as invalid: spec.x: wrong. Create a corrected Job"
    );
    assert!(!crate::bundle::is_sent(&job));
}
