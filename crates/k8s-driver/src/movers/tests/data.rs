//! Volumes, claims and reports.

use krake_model::Epoch;
use krake_model::Timestamp;
use krake_model::keys::{
    CAPTURED, KEEPING_ANNOTATION, MOVER_LABEL, RECEIVED, TRANSFER, UID_LABEL, is_reserved,
};
use krake_model::transfer::{Progress, Shape};
use krake_mover::control::{Status, Task};

use super::*;
use crate::movers::claims::{Captured, keep_received, render};
use crate::movers::report::{sum, task};
use crate::movers::{Note, busy, refused};

fn kept(name: &str, source: &str, index: u64) -> Value {
    let epoch = Epoch {
        index,
        ..Epoch::default()
    };
    let note = json!({"app": AppKey::new("default", "shop"), "uid": uid(), "epoch": epoch,
        "claim": name, "source": source, "reason": "Moved", "since": "2030-01-01T00:00:00Z"});
    with(
        claim(name),
        "metadata.annotations",
        json!({KEEPING_ANNOTATION: note.to_string()}),
    )
}

#[test]
fn the_claims_of_one_pod_are_one_part_and_a_shared_claim_joins_none() {
    let parts = |mode: &str| {
        let files = with(claim("files"), "spec.accessModes.0", mode);
        let files = with(files, "metadata.labels", json!({UID_LABEL: uid()}));
        let order = order(vec![
            with(set(), "spec.template.spec.volumes", mounting("files")),
            files.clone(),
        ]);
        let all = shapes(&order, &[bound(), vec![files]].concat()).unwrap();
        Vec::from_iter(all.into_values().map(|shape| shape.part))
    };
    assert_eq!(
        parts("ReadWriteMany"),
        ["data-db-0", "data-db-1", "files", "data-db-0", "data-db-1"]
    );
    assert_eq!(parts("ReadWriteOnce"), ["data-db-0"; 5]);
}

#[test]
fn the_volumes_stay_the_same_when_claims_are_kept_or_lost_and_others_do_not_count() {
    let mut claims = bound();
    claims[0] = kept("data-db-0", "StatefulSet/db", 9);
    claims[1]["status"]["phase"] = "Lost".into();
    claims.extend([
        kept("data-db-2", "StatefulSet/db", 3),
        with(claim("data-db-3"), "status.phase", "Pending"),
        with(
            claim("data-db-4"),
            "metadata.labels",
            json!({TRANSFER: "x"}),
        ),
        with(claim("data-db-5"), "metadata.deletionTimestamp", "now"),
        claim("other"),
    ]);
    assert_eq!(
        shapes(&order(vec![set()]), &claims).unwrap(),
        database().transfer.volumes
    );
}

#[test]
fn volumes_that_cannot_be_copied_are_refused_with_the_reason() {
    let own = || claim("data-db-0");
    let custom =
        json!({"apiVersion": "example.org/v1", "kind": "Lever", "metadata": {"name": "a"}});
    for (manifest, claim, why) in [
        (
            set(),
            with(own(), "spec.volumeMode", "Block"),
            "block volume",
        ),
        (
            with(set(), "spec.template.spec.volumes", mounting("x")),
            own(),
            "do not create it",
        ),
        (custom, kept("a-1", "Lever/a", 1), "custom kind"),
    ] {
        let error = shapes(&order(vec![manifest]), &[claim]).unwrap_err();
        assert!(
            !error.code.is_temporary() && error.message.contains(why),
            "{error}"
        );
    }
}

#[test]
fn a_received_claim_starts_empty_at_the_senders_size_and_its_manifest_follows() {
    let mut manifest = with(claim("files"), "spec.dataSource.name", "snapshot");
    let fixed = with(claim("fixed"), "spec.volumeName", "nfs");
    let order = order(vec![set(), manifest.clone(), fixed]);
    let render = |name, bytes| {
        render(
            &order,
            name,
            &Shape {
                bytes,
                ..Shape::default()
            },
        )
    };
    let of_set = render("wal-db-7", 1).unwrap();
    assert_eq!(of_set["metadata"]["labels"], json!({"app": "db"}));
    assert_eq!(of_set["spec"], claim("wal")["spec"]);
    let grown = render("files", 1536 << 20).unwrap();
    assert_eq!(
        grown["spec"],
        with(claim("files"), "spec.resources.requests.storage", "1536Mi")["spec"]
    );
    keep_received(&mut manifest, &claim("files"));
    assert!(manifest["spec"]["dataSource"].is_object());
    keep_received(&mut manifest, &grown);
    assert_eq!(manifest["spec"], grown["spec"]);
    assert!(
        render("fixed", 1)
            .unwrap_err()
            .message
            .contains("overwrite")
    );
    assert!(render("other", 1).is_err());
}

#[test]
fn a_capture_is_lost_with_one_of_its_claims() {
    let note = r#"{"at":"1970-01-01T00:00:05Z","claims":{"wal-db-0":"wal-db-0"}}"#;
    let data = with(
        claim("data-db-0"),
        "metadata.annotations",
        json!({CAPTURED: note}),
    );
    let captured = Captured::read(&[&data]).unwrap();
    assert_eq!(captured.at, Timestamp::from_millis(5000));
    assert!(captured.is_intact(&database(), &[&data, &claim("wal-db-0")]));
    let successor = with(claim("wal-db-0"), "metadata.uid", "new");
    assert!(!captured.is_intact(&database(), &[&data, &successor]));
}

#[test]
fn the_marks_in_clusters_stay_readable_and_are_reserved() {
    let stored = json!({"app": {"namespace": "default", "name": "shop"}, "uid": uid(),
        "epoch": {"incarnation": 0, "term": 0, "index": 0}, "of": "data-db-0"});
    let note = Note::new(&database(), "data-db-0");
    assert_eq!(json!(note), stored);
    assert_eq!(serde_json::from_value::<Note>(stored).unwrap(), note);
    assert!(
        [TRANSFER, MOVER_LABEL, RECEIVED, CAPTURED]
            .into_iter()
            .all(is_reserved)
    );
}

#[test]
fn the_last_pass_waits_for_the_last_pod() {
    let transfer = Transfer {
        stage: Stage::Final,
        stops: 2,
        ..database().transfer
    };
    assert_eq!(task(&transfer, true), Task::Wait);
    assert_eq!(task(&transfer, false), Task::Final(2));
}

#[test]
fn a_site_is_done_when_all_parts_are_and_is_as_slow_as_the_slowest() {
    let progress = |passes, total_bytes, millis| Progress {
        passes,
        total_bytes,
        last_pass_millis: Some(millis),
        ..Progress::default()
    };
    let done = |progress| {
        Ok(Some(Status {
            is_done: true,
            progress,
            ..Status::default()
        }))
    };
    let both = [done(progress(2, 10, 700)), done(progress(5, 20, 100))];
    let report = sum("x", &both, None);
    assert_eq!(
        (report.is_done, report.progress),
        (true, progress(2, 30, 700))
    );
    let starting = sum("x", &[both[0].clone(), Ok(None)], None);
    assert_eq!(
        (starting.is_done, starting.progress.last_pass_millis),
        (false, None)
    );
    assert!(!sum("x", &[], None).is_done && !sum("x", &both, Some(busy("pod"))).is_done);
    let failed = sum("x", &[Err(busy("later")), Err(refused("never"))], None);
    assert!(failed.problem.unwrap().is_permanent);
}

#[test]
fn a_snapshot_serves_one_refresh_and_a_problem_outlasts_its_sender() {
    use std::time::{Duration, Instant};

    use crate::movers::snapshots::{Refreshes, clone_of};

    let snapshot = json!({"metadata": {"name": "s"}, "status": {"restoreSize": "2Gi"}});
    let clone = clone_of(&snapshot, &claim("data"));
    assert_eq!(clone["spec"]["resources"]["requests"]["storage"], "2Gi");

    let refresh = json!({"refresh": {"everyMillis": 60_000, "maxPauseMillis": 1}});
    let mut order: krake_mover::control::Order = serde_json::from_value(refresh).unwrap();
    let (mut all, begun) = (Refreshes::default(), Instant::now());
    let at = |seconds| begun + Duration::from_secs(seconds);
    let status = |status| serde_json::from_value(status).unwrap();
    let failed = status(json!({"problem": {"message": "lost", "isPermanent": true}}));
    assert!(all.is_due(&order, Duration::ZERO, at(0)));
    assert_eq!(
        [0, 61].map(|now| all.is_over(&failed, &order, at(now))),
        [false, true]
    );
    all.end(&order, Duration::from_secs(20), at(100));
    assert_eq!(
        [139, 140].map(|now| all.is_due(&order, Duration::ZERO, at(now))),
        [false, true]
    );
    order.starts = Some([krake_model::Timestamp::from_millis(5)].into());
    assert!(all.is_due(&order, Duration::ZERO, at(101)));
    assert!(!all.is_over(&status(json!({})), &order, at(150)));
    assert_eq!(all.status, Some(failed));
    assert!(all.is_over(&status(json!({"isDone": true})), &order, at(151)));
    assert_eq!(all.status.unwrap().problem, None);
}
