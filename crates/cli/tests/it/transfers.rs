//! Commands start, show and call off moves with data, and show standbys.

use serde_json::{Value, json};

use super::commands::site;
use super::data::running;
use super::federation::{Ended, Federation, Krakectl, Lines, Node};

/// A federation with a database at paris.
struct Scene {
    krakectl: Krakectl,
    _node: Node,
    federation: Federation,
}

impl Scene {
    fn new() -> Self {
        let federation = Federation::new();
        let node = federation.node("dresden");
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "rows"}});
        let mut db = running("db", &claim);
        db["spec"]["migration"] = json!({"data": "copy"});
        federation.put("applications", db);
        federation.put("sites", site("paris"));
        Self {
            krakectl: Krakectl::new(&[&node.address]),
            _node: node,
            federation,
        }
    }

    fn run(&self, line: &str) -> Ended {
        self.krakectl.run(&Vec::from_iter(line.split(' ')))
    }

    /// Runs a command, and changes the status when it has printed `text`.
    fn run_until(&self, line: &str, text: &str, status: &Value) -> (Option<i32>, String) {
        let mut child = self.krakectl.start(&Vec::from_iter(line.split(' ')));
        let lines = Lines::of(child.stderr.take().unwrap());
        while !lines.next().contains(text) {}
        self.set(status);
        (child.wait().unwrap().code(), lines.rest().join("\n"))
    }

    fn set(&self, fields: &Value) {
        let mut db = self.federation.app("db").unwrap();
        for (name, value) in fields.as_object().unwrap() {
            db["status"][name] = value.clone();
        }
        self.federation.replace(db);
    }

    fn pin(&self) -> Value {
        let pin = &self.federation.app("db").unwrap()["spec"]["placement"]["pin"];
        json!([pin["site"], pin["volumes"]])
    }
}

fn copying(stage: &str) -> Value {
    let progress = json!({"totalBytes": 4096, "doneBytes": 1024, "bytesPerSecond": 1024, "lastPassMillis": 900});
    json!({"transfer": {"from": "paris", "to": "dresden", "stage": stage, "progress": progress}})
}

fn unmet(kind: &str, reason: &str) -> Value {
    json!({"conditions": [{"type": kind, "status": "False", "reason": reason, "message": "the cause"}]})
}

fn arrived() -> Value {
    json!({"transfer": null, "copies": [{"site": "dresden", "role": "active"}],
        "conditions": [{"type": "Ready", "status": "True"}]})
}

const NUMBERS: &str = "1.0 KiB of 4.0 KiB, 1.0 KiB/s, 3s left, expected downtime 1s";
const MOVE: &str = "move db --to dresden --copy-data --wait";

#[test]
fn a_move_shows_its_progress_until_it_fails_or_arrives() {
    let scene = Scene::new();
    scene.set(&unmet("DataMoved", "Copying"));
    assert!(
        scene
            .run("rollout status db --watch=false")
            .stdout
            .contains("the cause")
    );
    scene.set(&copying("Precopy"));
    assert!(scene.run("describe app db").ok().stdout.contains(NUMBERS));
    let (code, said) = scene.run_until(MOVE, NUMBERS, &unmet("DataMoved", "CopyFailed"));
    assert!(code == Some(1) && said.contains("the cause"), "{said}");
    assert_eq!(scene.pin(), json!(["dresden", "copy"]));
    scene.set(&unmet("DataMoved", "DowntimeTooLong"));
    assert_eq!(scene.run_until(MOVE, "maxDowntime", &arrived()).0, Some(0));
}

#[test]
fn a_move_is_called_off_only_before_its_commit() {
    let scene = Scene::new();
    scene.run("move db --cancel").failed(1, "no-move");
    for status in [json!({}), copying("Final")] {
        scene.run("move db --to dresden --copy-data").ok();
        scene.set(&status);
        scene.run("move db --cancel").ok();
        assert_eq!(scene.pin(), json!(["paris", null]));
    }
    scene.set(&copying("Committed"));
    let late = scene.run("move db --cancel").failed(1, "no-move");
    assert!(late.stderr.contains("--to paris --copy-data"), "{late:?}");
    for flags in [
        "--copy-data",
        "--cancel --to a",
        "--to a --copy-data --abandon-data",
    ] {
        assert_eq!(scene.run(&format!("move db {flags}")).code, 2, "{flags}");
    }
}

#[test]
fn a_drain_waits_for_data_that_follows_also_while_the_site_has_no_copy() {
    let scene = Scene::new();
    scene.set(&unmet("DataMoved", "CopyFailed"));
    let drain = "site drain paris --empty";
    assert_eq!(
        scene
            .run_until(drain, "default/db: the cause", &arrived())
            .0,
        Some(0)
    );
    scene.set(&copying("Final"));
    assert_eq!(scene.run_until(drain, NUMBERS, &arrived()).0, Some(0));
}

#[test]
fn a_standby_is_shown_with_its_age_and_used_with_a_warning() {
    let scene = Scene::new();
    scene.run("move db --use-standby").failed(1, "no-standby");
    let at = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(20);
    let standby = json!({"id": "1", "site": "dresden", "capturedAt": at.to_string(), "maxLossSeconds": 900, "bytes": 9});
    scene.set(&json!({"standby": standby, "dataFrom": "2026-01-01T00:00:00Z"}));
    scene.set(&unmet("StandbyCurrent", "Old"));
    for (line, warning) in [
        ("get app db -o wide", "Running,StandbyNotCurrent"),
        ("describe app db", "is not current: the cause"),
        ("doctor", "is not current: the cause"),
    ] {
        let said = scene.run(line).stdout;
        assert!(
            [warning, " 20h", "2026-01-01T00"]
                .iter()
                .all(|text| said.contains(text)),
            "{said}"
        );
    }
    scene
        .run("move db --use-standby --to oslo")
        .failed(2, "usage");
    scene
        .run("move db --use-standby --no-input")
        .failed(12, "cancelled");
    assert_eq!(scene.pin(), json!([null, null]));
    let used = scene.run("move db --use-standby").ok();
    assert!(used.stdout.contains(&at.to_string()[..19]), "{used:?}");
    assert!(used.stderr.contains("if paris is only cut off"), "{used:?}");
    assert_eq!(scene.pin(), json!(["dresden", "standby"]));
}

#[test]
fn the_last_of_two_sites_says_at_once_how_to_start_from_the_standby() {
    let scene = Scene::new();
    let standby = json!({"id": "1", "site": "dresden", "capturedAt": "2026-01-01T00:00:00Z", "maxLossSeconds": 900, "bytes": 9});
    scene.set(&json!({"standby": standby}));
    let node = scene.federation.node("isolated");
    let ended = Krakectl::new(&[&node.address]).run(&["move", "db", "--use-standby", "--wait"]);
    assert!(
        ended
            .stderr
            .contains("`krakectl delete site paris --force`"),
        "{ended:?}"
    );
    ended.failed(1, "no-move");
    assert_eq!(scene.pin(), json!([null, null]));
}
