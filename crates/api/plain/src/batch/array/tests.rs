use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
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

/// A catalog with one array, and sites that run one index of each part in a second.
struct World {
    job: Value,
    parts: BTreeMap<String, Value>,
    /// What the site of each part has finished, and may not have reported.
    at_sites: BTreeMap<String, Indexes>,
    runs: BTreeMap<u64, u32>,
    fails: Indexes,
    now: Timestamp,
}

impl World {
    fn new(more: &Value) -> Self {
        Self {
            job: split(&array(more)),
            parts: BTreeMap::new(),
            at_sites: BTreeMap::new(),
            runs: BTreeMap::new(),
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

    /// The leader keeps nothing in memory, so each step may be that of a new one.
    fn lead(&mut self) {
        let step = next(&self.job, &self.views(), None, self.now);
        self.parts.retain(|name, _| !step.removed.contains(name));
        self.job = step.job;
        for part in step.written {
            let (name, own) = (part.view().name(), Part::of(&part, &self.job).unwrap().own);
            if !self.parts.contains_key(name) {
                let others = self.views().into_iter().map(|other| other.own);
                let taken = finished(&self.job).into_iter().chain(others);
                assert!(
                    taken.into_iter().all(|one| (&one & &own).is_empty()),
                    "{own} again"
                );
                assert_eq!(finished(&part)[0], &Indexes::all(&self.job) - &own);
            }
            self.parts.insert(name.to_owned(), part);
        }
    }

    fn pods(&self) -> u64 {
        let running = self
            .views()
            .into_iter()
            .filter(|part| !part.is_suspended() && !part.is_over());
        running.map(|part| part.pods()).sum()
    }

    fn work(&mut self, random: &mut StdRng, [lost_report, lost_site]: [f64; 2]) {
        self.now = self.now.plus_millis(1000);
        let open = self.parts.iter_mut().filter(|(_, part)| !has_ended(part));
        for (name, part) in open.filter(|(_, part)| part["spec"]["suspend"] != true) {
            if random.random_bool(lost_site) {
                self.at_sites.remove(name);
            }
            let [completed, failed] = finished(part);
            let done = self
                .at_sites
                .entry(name.clone())
                .or_insert_with(|| &completed | &failed);
            let left = &Indexes::all(part) - done;
            for index in left.first(width::of(part)).iter() {
                *self.runs.entry(index).or_default() += 1;
                *done = &*done | &Indexes::read(&index.to_string());
            }
            if random.random_bool(lost_report) {
                continue;
            }
            let own = Indexes::read(part.view().annotation(krake_model::keys::PART).unwrap());
            let failed = &(&own & done) & &self.fails;
            part["metadata"]["annotations"][SITE] = "oslo".into();
            let start = part["status"]
                .get("startTime")
                .cloned()
                .unwrap_or(json!(self.now));
            part["status"] = json!({"completedIndexes": (&*done - &failed).to_string(), "active": 1,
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
    fn run(&mut self, seed: u64, faults: [f64; 2]) -> &str {
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..5000 {
            if !random.random_bool(faults[0]) {
                self.lead();
                assert!(
                    has_ended(&self.job) || self.pods() <= width::of(&self.job),
                    "seed {seed}"
                );
            }
            if has_ended(&self.job) {
                return self.job.view().conditions().last().unwrap()["reason"]
                    .as_str()
                    .unwrap();
            }
            self.work(&mut random, faults);
        }
        panic!("seed {seed} does not end: {}", self.job);
    }
}

#[test]
fn without_a_fault_each_index_runs_once_in_few_parts() {
    let mut world = World::new(&json!({"completions": 2000}));
    assert_eq!(world.run(0, [0.0; 2]), "CompletionsReached");
    assert_eq!(
        (world.runs.len(), world.runs.values().max()),
        (2000, Some(&1))
    );
    assert_eq!(world.job["status"]["completedIndexes"], "0-1999");
    assert!(Tally::of(&world.job).parts < 150 && world.parts.is_empty());
    assert_eq!(progress(&world.job, &[], world.now).sites[0].done, 2000);
}

#[test]
fn no_index_is_lost_or_assigned_again_with_lost_messages_and_sites() {
    for seed in 0..20 {
        let mut world = World::new(&json!({}));
        assert_eq!(world.run(seed, [0.3, 0.05]), "CompletionsReached");
        assert_eq!(world.runs.len(), 300, "seed {seed}");
    }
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
        assert_eq!(world.run(1, [0.0; 2]), reason);
        assert_eq!(world.runs.len() == 300, runs_all, "{reason}");
    }
    let mut world = World::new(&json!({}));
    world.lead();
    end(
        world.parts.values_mut().next().unwrap(),
        "Failed",
        "PodFailurePolicy",
    );
    assert_eq!(world.run(1, [0.0; 2]), "PodFailurePolicy");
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
