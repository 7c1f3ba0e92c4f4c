//! Goals, verdicts and summaries, on objects without a node.

use serde_json::json;

use super::*;
use crate::cli::exit::Exit;
use crate::client::Resource;

fn target() -> Target {
    Target {
        resource: Resource::applications(),
        namespace: "default".to_owned(),
        name: "shop".to_owned(),
        uid: Some("u".to_owned()),
    }
}

fn app(generation: i64, observed: i64, ready: &str, phase: &str) -> Value {
    json!({"metadata": {"uid": "u", "generation": generation}, "status": {"observedGeneration": observed,
        "phase": phase, "conditions": [{"type": "Ready", "status": ready, "message": "1 of 2 pods"}],
        "copies": [{"site": "osl1", "ready": "1/2", "role": "active"}, {"site": "par1", "ready": "2/2", "role": "outgoing"}]}})
}

fn done(goal: &Goal, object: Option<&Value>) -> bool {
    matches!(judge(&target(), goal, object), Progress::Done)
}

#[test]
fn ready_is_of_the_newest_spec() {
    assert!(done(&Goal::Ready, Some(&app(2, 2, "True", "Running"))));
    assert!(!done(&Goal::Ready, Some(&app(2, 1, "True", "Running"))));
    assert!(done(&Goal::Ready, Some(&app(2, 2, "True", "Moving"))));
    assert!(!done(&Goal::Running, Some(&app(2, 2, "True", "Moving"))));
    assert!(done(&Goal::Running, Some(&app(2, 2, "True", "Running"))));
    assert!(!done(
        &Goal::Ready,
        Some(&app(2, 2, "False", "Progressing"))
    ));
    assert!(done(
        &Goal::Phase("running".to_owned()),
        Some(&app(1, 1, "True", "Running"))
    ));
}

#[test]
fn what_a_path_leads_to_and_that_it_is_there_can_be_waited_for() {
    let object = app(1, 1, "True", "Running");
    let done = |goal: &str, object: Option<&Value>| done(&goal.parse().unwrap(), object);
    assert!(done("jsonpath={.status.phase}=Running", Some(&object)));
    assert!(!done("jsonpath={.status.phase}=Moving", Some(&object)));
    assert!(done("jsonpath={.status.phase}", Some(&object)));
    assert!(!done("jsonpath={.status.decision}", Some(&object)));
    assert!(done("create", Some(&object)));
    assert!(matches!(
        judge(&target(), &Goal::Created, None),
        Progress::NotYet
    ));
}

#[test]
fn an_object_that_is_another_is_gone() {
    let mut other = app(1, 1, "True", "Running");
    other["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
    assert!(matches!(
        judge(&target(), &Goal::Deleted, Some(&other)),
        Progress::NotYet
    ));
    other["metadata"]["uid"] = "v".into();
    assert!(done(&Goal::Deleted, Some(&other)));
    assert!(done(&Goal::Deleted, None));
    assert!(
        matches!(judge(&target(), &Goal::Ready, None), Progress::Failed(f) if f.exit == Exit::NotFound)
    );
}

fn site(leaving: Option<&str>) -> Value {
    let mut site = json!({
        "metadata": {"uid": "u", "finalizers": ["krake.dev/member"]},
        "status": {"state": "Alive"},
    });
    if let Some(waits) = leaving {
        site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
        site["status"] = json!({"state": "Leaving", "leaving": waits});
    }
    site
}

fn site_target(uid: Option<&str>) -> Target {
    Target {
        resource: Resource {
            kind: "Site".to_owned(),
            ..Resource::applications()
        },
        uid: uid.map(ToOwned::to_owned),
        ..target()
    }
}

#[test]
fn a_site_whose_leaving_is_called_off_is_not_waited_for() {
    let failure = |target: &Target, site: &Value| match judge(target, &Goal::Deleted, Some(site)) {
        Progress::Failed(failure) => Some(failure),
        _ => None,
    };
    let deleted = site_target(Some("u"));
    assert!(failure(&deleted, &site(Some("still there"))).is_none());
    let called_off = failure(&deleted, &site(None)).unwrap();
    assert_eq!(called_off.exit, Exit::Failed);
    assert_eq!(called_off.reports[0].slug, "krake::called-off");
    // `wait` learns from the watch whether another client deletes the object.
    let mut awaited = site_target(None);
    awaited.note(&Goal::Deleted, &site(None));
    assert!(failure(&awaited, &site(None)).is_none());
    awaited.note(&Goal::Deleted, &site(Some("still there")));
    assert!(failure(&awaited, &site(Some("still there"))).is_none());
    assert!(failure(&awaited, &site(None)).is_some());
}

#[test]
fn what_a_site_that_leaves_waits_for_is_told() {
    let waits = "still there: 1 copy (default/shop); krakectl why APP tells where they could go";
    let site = site(Some(waits));
    assert_eq!(summary(&site), format!("Leaving  {waits}"));
    let minute = Duration::from_secs(60);
    let report = timed_out(&site_target(Some("u")), &Goal::Deleted, minute, Some(&site));
    assert!(report.notes[0].contains(waits), "{report:?}");
    assert_eq!(report.notes.len(), 1, "{report:?}");
}

#[test]
fn unplaceable_ends_the_wait_for_running_only() {
    let object = app(1, 1, "False", "Unplaceable");
    assert!(
        matches!(judge(&target(), &Goal::Running, Some(&object)), Progress::Failed(f) if f.exit == Exit::Unplaceable)
    );
    assert!(matches!(
        judge(&target(), &Goal::Ready, Some(&object)),
        Progress::NotYet
    ));
}

#[test]
fn what_runs_against_its_policy_is_no_success() {
    let mut object = app(1, 1, "True", "Running");
    let conditions = object["status"]["conditions"].as_array_mut().unwrap();
    conditions.push(json!({"type": "PolicyMet", "status": "False", "message": "carbon is 612"}));
    let Progress::Failed(failure) = judge(&target(), &Goal::Running, Some(&object)) else {
        panic!("it must fail");
    };
    assert_eq!(failure.exit, Exit::Unplaceable);
    assert_eq!(failure.reports[0].notes, ["carbon is 612"]);
    assert!(done(&Goal::Ready, Some(&object)));
    let mut moved = object.clone();
    moved["status"]["conditions"][1]["reason"] = "DataAtExcludedSite".into();
    assert!(done(&Goal::Running, Some(&moved)) && done(&Goal::Planned(1), Some(&moved)));
    object["status"]["conditions"][1]["status"] = "True".into();
    assert!(done(&Goal::Running, Some(&object)));
}

#[test]
fn the_summary_names_sites_and_reason() {
    assert_eq!(
        summary(&app(1, 1, "False", "Moving")),
        "Moving  1/2 at osl1, 2/2 at par1 (outgoing)  1 of 2 pods"
    );
}

#[test]
fn a_rollout_that_does_not_go_on_ends_the_wait() {
    for (state, slug) in [
        ("Paused", "krake::paused"),
        ("RolledBack", "krake::rolled-back"),
    ] {
        let mut object = app(1, 1, "False", "Running");
        object["status"]["conditions"][0]["reason"] = state.into();
        object["status"]["rollout"] = json!({"state": state});
        object["status"]["sites"] = "2/3".into();
        assert!(summary(&object).starts_with("Running  2/3 sites  1/2 at osl1"));
        let progress = judge(&target(), &Goal::Running, Some(&object));
        assert!(matches!(progress, Progress::Failed(f) if f.reports[0].slug == slug));
    }
}

#[test]
fn goals_are_read() {
    assert_eq!("Ready".parse::<Goal>().unwrap(), Goal::Ready);
    assert_eq!("delete".parse::<Goal>().unwrap(), Goal::Deleted);
    assert_eq!("create".parse::<Goal>().unwrap(), Goal::Created);
    let condition = "condition=Synced=False".parse::<Goal>().unwrap();
    assert!(
        matches!(condition, Goal::Condition { name, status } if name == "Synced" && status == "False")
    );
    assert_eq!(
        "redy".parse::<Goal>().unwrap_err().help,
        ["did you mean --for=ready?"]
    );
}
