//! The steps, what one cluster has after each, and where a federation is meant to differ.

use serde_json::{Value, json};

use super::cases::containers;

/// What a user does to a case.
pub(super) enum Action {
    /// Creates its objects.
    Install,
    /// Merges a spec into that of the object with this kind and name.
    Patch(&'static str, &'static str, Value),
    /// Deletes the pods whose names begin with this text.
    DeletePods(&'static str),
}

/// A case, an action on it, and the pods and runs that one cluster then has. A CronJob's runs
/// depend on the clock, so they are not stated.
pub(super) type Change = (&'static str, Action, &'static str);

/// When a step begins, relative to the scheduled times of the CronJob.
#[derive(Clone, Copy)]
pub(super) enum When {
    Now,
    /// Far from a scheduled time, so that a change reaches both legs on the same side of it.
    BetweenRuns,
    /// When a scheduled time has passed since the last change.
    AfterRun,
}

/// How the cases move that a better score has left behind.
#[derive(Clone, Copy)]
pub(super) enum Force {
    Drain,
    Pin,
}

/// Changes in both legs, and then a move of all cases to the other site.
pub(super) struct Round {
    pub name: &'static str,
    /// Each list of changes is complete before the next one begins.
    pub changes: Vec<(When, Vec<Change>)>,
    /// When the other site gets the better score.
    pub moves: When,
    /// The `migration.overlap` of the CronJob.
    pub overlap: &'static str,
    /// The cases that a held rollout keeps from moving for that score.
    pub held: &'static [&'static str],
    pub force: Force,
}

/// The cases that never move for a better score.
pub(super) const STAY: [&str; 5] = ["recreate", "ordered", "budget", "annotated", "endless"];
const HELD: &[&str] = &["paused", "canary", "on-delete", "daemon"];

/// A difference between the legs that is meant.
pub(super) struct Intended {
    pub case: &'static str,
    /// The round whose forced move causes it.
    pub from: &'static str,
    /// The fact that only the cluster has.
    pub in_cluster: &'static str,
}

pub(super) static INTENDED: [Intended; 1] = [
    // A Pod with `restartPolicy: Never` does not start twice, so it fails when its site is drained.
    Intended {
        case: "endless",
        from: "install",
        in_cluster: "endless 1×v1",
    },
];

fn deployment(name: &'static str, spec: Value) -> Action {
    Action::Patch("Deployment", name, spec)
}

fn set(name: &'static str, spec: Value) -> Action {
    Action::Patch("StatefulSet", name, spec)
}

fn suspend(kind: &'static str, name: &'static str, is_suspended: bool) -> Action {
    Action::Patch(kind, name, json!({"suspend": is_suspended}))
}

fn second_version() -> Value {
    json!({"template": {"spec": {"containers": containers(2)}}})
}

fn partition(first: u32) -> Value {
    json!({"updateStrategy": {"rollingUpdate": {"partition": first}}})
}

/// Both copies of the CronJob exist at a scheduled time, because they overlap for a minute.
#[rustfmt::skip]
fn install() -> Round {
    let installed = [
        ("paused", "web 2×v1"),
        ("recreate", "single 1×v1"),
        ("ordered", "leader-0 1×v1"),
        ("canary", "broker-0 1×v1, broker-1 1×v1, broker-2 1×v1"),
        ("on-delete", "store-0 1×v1, store-1 1×v1"),
        ("daemon", "agent all×v1"),
        ("jobs", "server 1×v1"),
        ("pods", "bare 1×v1, once ran 1×"),
        ("endless", "endless 1×v1"),
        ("budget", "server 1×v1"),
        ("annotated", "server 1×v1"),
        ("seeded", "seed ran 1×, server 1×v1"),
    ];
    let installed = installed.map(|(case, has)| (case, Action::Install, has));
    let cron = ("cron", Action::Install, "server 1×v1");
    let pause = ("paused", deployment("web", json!({"paused": true})), "web 2×v1");
    Round {
        name: "install",
        changes: vec![(When::Now, installed.into()), (When::BetweenRuns, vec![cron, pause])],
        moves: When::Now,
        overlap: "60s",
        held: &[],
        force: Force::Drain,
    }
}

/// The CronJob misses a run while it is suspended, and moves before it is resumed.
#[rustfmt::skip]
fn stage() -> Round {
    let mut canary = partition(2);
    canary["template"] = second_version()["template"].take();
    let changes = vec![
        ("cron", suspend("CronJob", "tick", true), "server 1×v1"),
        ("paused", deployment("web", second_version()), "web 2×v1"),
        ("recreate", deployment("single", second_version()), "single 1×v2"),
        ("ordered", set("leader", json!({"replicas": 2})), "leader-0 1×v1, leader-1 1×v1"),
        ("canary", set("broker", canary), "broker-0 1×v1, broker-1 1×v1, broker-2 1×v2"),
        ("on-delete", set("store", second_version()), "store-0 1×v1, store-1 1×v1"),
        ("daemon", Action::Patch("DaemonSet", "agent", second_version()), "agent all×v1"),
        ("jobs", suspend("Job", "tied", false), "server 1×v1, tied ran 1×"),
    ];
    Round {
        name: "stage",
        changes: vec![(When::BetweenRuns, changes)],
        moves: When::AfterRun,
        overlap: "6s",
        held: HELD,
        force: Force::Drain,
    }
}

#[rustfmt::skip]
fn scale() -> Round {
    let changes = vec![
        ("cron", suspend("CronJob", "tick", false), "server 1×v1"),
        ("paused", deployment("web", json!({"replicas": 3})), "web 3×v1"),
        ("recreate", deployment("single", json!({"replicas": 2})), "single 2×v2"),
        ("canary", set("broker", partition(1)), "broker-0 1×v1, broker-1 1×v2, broker-2 1×v2"),
        ("on-delete", Action::DeletePods("store-1"), "store-0 1×v1, store-1 1×v2"),
        ("jobs", suspend("Job", "alone", false), "alone ran 1×, server 1×v1, tied ran 1×"),
    ];
    Round {
        name: "scale",
        changes: vec![(When::BetweenRuns, changes)],
        moves: When::Now,
        overlap: "6s",
        held: HELD,
        force: Force::Pin,
    }
}

#[rustfmt::skip]
fn release() -> Round {
    let changes = vec![
        ("paused", deployment("web", json!({"paused": false})), "web 3×v2"),
        ("ordered", set("leader", json!({"replicas": 1})), "leader-0 1×v1"),
        ("canary", set("broker", partition(0)), "broker-0 1×v2, broker-1 1×v2, broker-2 1×v2"),
        ("on-delete", Action::DeletePods("store"), "store-0 1×v2, store-1 1×v2"),
        ("daemon", Action::DeletePods("agent"), "agent all×v2"),
    ];
    Round {
        name: "release",
        changes: vec![(When::Now, changes)],
        moves: When::Now,
        overlap: "6s",
        held: &[],
        force: Force::Drain,
    }
}

pub(super) fn rounds() -> [Round; 4] {
    [install(), stage(), scale(), release()]
}
