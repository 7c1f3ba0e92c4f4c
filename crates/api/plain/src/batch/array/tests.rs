use serde_json::json;

use super::*;

fn array(more: &Value) -> Value {
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "a", "namespace": "lab", "uid": "01234567-89ab-cdef-0123-456789abcdef"},
        "spec": {"completionMode": "Indexed", "completions": 300, "parallelism": 10, "backoffLimit": 6,
            "template": {"spec": {"containers": [{"name": "c"}]}}}});
    for (key, value) in more.as_object().unwrap() {
        job["spec"][key] = value.clone();
    }
    Placed::Alone.note(&mut job);
    job
}

fn end(part: &mut Value, kind: &str, reason: &str) {
    part["status"]["conditions"] = json!([{"type": kind, "status": "True", "reason": reason}]);
    part["status"]["active"] = 0.into();
}

/// A catalog with one array, and a site that runs one index of each part in a second. The owner's
/// simulation has the faults.
struct World {
    job: Value,
    parts: BTreeMap<String, Value>,
    runs: Indexes,
    fails: Indexes,
    now: Timestamp,
}

impl World {
    fn new(more: &Value) -> Self {
        Self {
            job: split(&array(more)),
            parts: BTreeMap::new(),
            runs: Indexes::default(),
            fails: Indexes::default(),
            now: Timestamp::default(),
        }
    }

    fn views(&self) -> Vec<Part<'_>> {
        let view = |object| {
            let mut part = Part::of(object, &self.job).unwrap();
            part.is_placed = part.site().is_some();
            part
        };
        self.parts.values().map(view).collect()
    }

    fn lead(&mut self) {
        let step = next(&self.job, &self.views(), None, self.now);
        self.parts.retain(|name, _| !step.removed.contains(name));
        self.job = step.job;
        for part in step.written {
            self.parts.insert(part.view().name().to_owned(), part);
        }
    }

    fn pods(&self) -> u64 {
        let running = self
            .views()
            .into_iter()
            .filter(|part| !part.is_suspended() && !part.is_over());
        running.map(|part| part.pods()).sum()
    }

    fn work(&mut self) {
        self.now = self.now.plus_millis(1000);
        let open = self.parts.values_mut().filter(|part| !has_ended(part));
        for part in open.filter(|part| part["spec"]["suspend"] != true) {
            let [completed, failed] = finished(part);
            let left = &(&Indexes::all(part) - &completed) - &failed;
            let new = left.first(width::of(part));
            self.runs = &self.runs | &new;
            let done = &(&(&completed | &failed) | &new);
            let own = Indexes::read(part.view().annotation(krake_model::keys::PART).unwrap());
            let failed = &(&own & done) & &self.fails;
            part["metadata"]["annotations"][SITE] = "oslo".into();
            let start = part["status"]
                .get("startTime")
                .cloned()
                .unwrap_or(json!(self.now));
            part["status"] = json!({"completedIndexes": (done - &failed).to_string(), "active": 1,
                "failedIndexes": failed.to_string(), "failed": failed.len(), "startTime": start});
            if left.is_empty() && failed.is_empty() {
                part["status"]["completionTime"] = json!(self.now);
                end(part, "Complete", "CompletionsReached");
            } else if left.is_empty() {
                end(part, "Failed", "FailedIndexes");
            }
        }
    }

    /// Returns the reason of the array's last condition.
    fn run(&mut self) -> &str {
        for _ in 0..5000 {
            self.lead();
            if has_ended(&self.job) {
                return self.job.view().conditions().last().unwrap()["reason"]
                    .as_str()
                    .unwrap();
            }
            self.work();
        }
        panic!("it does not end: {}", self.job);
    }
}

#[test]
fn a_large_array_needs_few_parts() {
    let mut world = World::new(&json!({"completions": 2000}));
    assert_eq!(world.run(), "CompletionsReached");
    assert_eq!(world.job["status"]["completedIndexes"], "0-1999");
    assert!(Tally::of(&world.job).parts < 150 && world.parts.is_empty());
    assert_eq!(progress(&world.job, &[], world.now).sites[0].done, 2000);
}

#[test]
fn an_array_ends_by_the_rules_of_a_cluster() {
    let per_index = |most: Value| json!({"backoffLimitPerIndex": 0, "backoffLimit": 999, "maxFailedIndexes": most});
    let rule = |rule: Value| json!({"successPolicy": {"rules": [rule]}});
    for (more, fails, reason, runs_all) in [
        (per_index(Value::Null), "3,150", "FailedIndexes", true),
        (
            per_index(1.into()),
            "3,40",
            "MaxFailedIndexesExceeded",
            false,
        ),
        (json!({}), "20-26", "BackoffLimitExceeded", false),
        (
            rule(json!({"succeededCount": 30})),
            "",
            "SuccessPolicy",
            false,
        ),
        (
            rule(json!({"succeededIndexes": "0,50"})),
            "",
            "SuccessPolicy",
            false,
        ),
    ] {
        let mut world = World::new(&more);
        world.fails = Indexes::read(fails);
        assert_eq!(world.run(), reason);
        assert_eq!(world.runs.len() == 300, runs_all, "{reason}");
    }
    let mut world = World::new(&json!({}));
    world.lead();
    end(
        world.parts.values_mut().next().unwrap(),
        "Failed",
        "PodFailurePolicy",
    );
    assert_eq!(world.run(), "PodFailurePolicy");
}

#[test]
fn the_parts_follow_suspension_and_parallelism() {
    let mut world = World::new(&json!({}));
    for (field, value, pods) in [
        ("parallelism", json!(10), 10),
        ("parallelism", json!(3), 3),
        ("suspend", json!(true), 0),
        ("suspend", json!(false), 3),
        ("parallelism", json!(12), 12),
    ] {
        world.job["spec"][field] = value;
        world.lead();
        world.lead();
        assert_eq!(
            (world.pods(), world.job.view().holds("Suspended")),
            (pods, pods == 0)
        );
    }
}

#[test]
fn an_array_that_no_site_takes_in_parts_runs_whole_for_good() {
    let mut world = World::new(&json!({}));
    world.lead();
    let mut parts = world.views();
    parts[0].is_barred = true;
    let job = next(&world.job, &parts, None, world.now).job;
    assert_eq!(Placed::of(&job), Some(Placed::Alone));
    assert!(why_whole(&job, &[], true).is_some());
}

#[test]
fn only_pods_that_never_all_run_at_once_are_split_without_the_annotation() {
    let can_split = |more: Value, wanted: Option<&str>, could_fit| {
        let mut job = array(&more);
        annotate(
            &mut job,
            krake_model::keys::SPLIT,
            wanted.map(str::to_owned),
        );
        why_whole(&job, &[], could_fit).is_none()
    };
    let at_once = || json!({"parallelism": 300});
    assert!(can_split(json!({}), None, true) && !can_split(json!({}), Some("false"), true));
    assert!(!can_split(at_once(), None, true) && can_split(at_once(), None, false));
    assert!(can_split(at_once(), Some("true"), true));
    assert!(!can_split(
        json!({"template": {"spec": {"subdomain": "a"}}}),
        Some("true"),
        false
    ));
}
