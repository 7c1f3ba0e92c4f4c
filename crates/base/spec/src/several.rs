//! Reads and checks the keys for several sites, for neighbours, for overrides and for rollouts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_model::application::{ApplicationSpec, FailoverMode, PlacementSpec};
use krake_model::several::{Bundle, JobsAt, Override, RolloutSpec, SITES_MAX, Strict};
use krake_workload::jobs::is_batch;
use krake_workload::needs::kind_of;
use krake_workload::pods::pods_of;
use krake_workload::possible::{COPIED_BYTES_MAX, Content};
use krake_workload::scalers::scalers;
use krake_workload::variant::is_divisible;
use krake_workload::{data::Claims, patch, title};
use serde_json::Value;

use crate::check::Check;
use crate::constraint::check_key;
use crate::definitions::Definitions;
use crate::home::Home;

/// The most applications in `with`, or in `apart`.
const NEIGHBOURS_MAX: usize = 10;
/// The most waves, labels of a spread, and entries of one `where`.
const ENTRIES_MAX: usize = 20;
/// The highest weight.
const WEIGHT_MAX: u64 = 1_000_000;

/// How many sites run an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sites {
    /// This many.
    Count(u32),
    /// Every site that is allowed.
    All,
}

/// What a spec says about an application's sites beyond the choice of a single one.
#[derive(Debug, Clone, PartialEq)]
pub struct Several {
    /// How many sites run it.
    pub sites: Sites,
    /// Whether its containers get the name of their site.
    pub names_site: bool,
    /// Whether its pods are divided between the sites.
    pub divides: bool,
    /// The weights by which they are divided. Names of sites come first.
    pub weights: Vec<(Home, u32)>,
    /// The least number of different values of labels.
    pub spread: BTreeMap<String, u32>,
    /// The applications that it follows.
    pub with: Vec<String>,
    /// The applications that it avoids.
    pub apart: Vec<String>,
    /// The keys that must hold.
    pub strict: BTreeSet<Strict>,
    /// The sites that each override means.
    pub overrides: Vec<Vec<Home>>,
    /// Whether a revision goes to the sites in stages. The plain objects of a namespace do so only
    /// at their user's word, because one broken object would take back the changes of all others.
    pub is_staged: bool,
    /// The waves of a rollout.
    pub waves: Vec<Home>,
    /// How long a wave must stay ready.
    pub ready_for: Duration,
    /// Whether no further wave starts.
    pub paused: bool,
    /// When the rollout was last resumed.
    pub resumed_at: Option<String>,
}

impl Several {
    /// Whether more than one site is asked for.
    pub fn is_many(&self) -> bool {
        self.sites != Sites::Count(1)
    }

    /// The applications in `with` and `apart`.
    pub fn neighbours(&self) -> impl Iterator<Item = &String> {
        self.with.iter().chain(&self.apart)
    }

    /// The applications that must not be at its sites.
    pub fn strictly_apart(&self) -> &[String] {
        match self.strict.contains(&Strict::Apart) {
            true => &self.apart,
            false => &[],
        }
    }
}

/// The content of a spec: everything whose change is rolled out in stages.
pub fn bundle_of(spec: &ApplicationSpec) -> Bundle {
    let jobs = spec.placement.as_ref().and_then(|placement| placement.jobs);
    Bundle {
        manifests: spec.source.manifests.clone(),
        overrides: spec.overrides.clone(),
        jobs_once: jobs != Some(JobsAt::Each)
            && spec
                .source
                .manifests
                .iter()
                .any(krake_workload::jobs::is_single),
    }
}

/// The sites that each override means. An entry that cannot be read means none.
pub fn sites_of(overrides: &[Override], definitions: &Definitions) -> Vec<Vec<Home>> {
    let parse = |text: &String| {
        Home::parse(text, definitions).unwrap_or_else(|_| Home::Site(String::new()))
    };
    let entries = overrides.iter();
    entries
        .map(|entry| entry.sites.iter().map(parse).collect())
        .collect()
}

/// The keys of `spec.placement` that this module reads, and whether each is set.
fn keys(placement: &PlacementSpec) -> [(&'static str, bool); 8] {
    [
        ("replicas", placement.replicas.is_some()),
        ("spread", !placement.spread.is_empty()),
        ("volumes", placement.volumes.is_some()),
        ("jobs", placement.jobs.is_some()),
        ("sites", placement.sites.is_some()),
        ("with", !placement.with.is_empty()),
        ("apart", !placement.apart.is_empty()),
        ("strict", !placement.strict.is_empty()),
    ]
}

/// Whether a user has described a rollout. `krakectl rollout` sets the other fields, and a later
/// manifest does not remove them.
fn has_stages(rollout: &RolloutSpec) -> bool {
    !rollout.waves.is_empty() || rollout.ready_for.is_some()
}

fn at(key: &str) -> String {
    format!("spec.placement.{key}")
}

impl Check {
    /// Reads the keys. `None` if the spec has none of them.
    pub(crate) fn several(
        &mut self,
        spec: &ApplicationSpec,
        definitions: &Definitions,
        overlap: Duration,
    ) -> Option<Several> {
        let none = PlacementSpec::default();
        let placement = spec.placement.as_ref().unwrap_or(&none);
        let is_set = keys(placement).iter().any(|(_, is_set)| *is_set);
        if !is_set && spec.overrides.is_empty() && spec.rollout.is_none() {
            return None;
        }
        let rollout = spec.rollout.clone().unwrap_or_default();
        let replicas = placement.replicas.as_ref();
        let errors = self.errors.len();
        let sites = self.sites(placement.sites.as_ref());
        let is_read = self.errors.len() == errors;
        let several = Several {
            sites,
            names_site: placement.sites.is_some() || !spec.overrides.is_empty(),
            divides: replicas.is_some_and(|word| word != "each"),
            weights: self.weights(replicas, definitions),
            spread: placement.spread.clone(),
            with: placement.with.clone(),
            apart: placement.apart.clone(),
            strict: placement.strict.iter().copied().collect(),
            overrides: self.overrides(spec, definitions),
            is_staged: spec.source.namespace.is_none()
                || has_stages(&rollout)
                || rollout.paused == Some(true),
            waves: self.entries("spec.rollout.waves", &rollout.waves, definitions),
            ready_for: self.duration("spec.rollout.readyFor", rollout.ready_for, overlap, 0),
            paused: rollout.paused == Some(true),
            resumed_at: rollout.resumed_at,
        };
        self.neighbours(&several);
        if several.is_many() {
            self.wishes(placement, &several);
            self.workload(spec, placement, &several);
        } else if is_read {
            let set = keys(placement)
                .into_iter()
                .take(4)
                .filter(|(_, is_set)| *is_set);
            let rollout = spec
                .rollout
                .as_ref()
                .filter(|one| has_stages(one))
                .map(|_| "spec.rollout".to_owned());
            for path in set.map(|(key, _)| at(key)).chain(rollout) {
                self.error(path, "has no effect at one site: leave it out, or set `placement.sites` to 2 or more");
            }
        }
        self.strict(&several);
        Some(several)
    }

    fn sites(&mut self, given: Option<&Value>) -> Sites {
        let Some(given) = given else {
            return Sites::Count(1);
        };
        match given.as_u64().and_then(|count| u32::try_from(count).ok()) {
            Some(count @ 1..=SITES_MAX) => Sites::Count(count),
            _ if given == "all" => Sites::All,
            _ => {
                let message =
                    format!("write a number from 1 to {SITES_MAX} without quotes, or `all`");
                self.error(at("sites"), message);
                Sites::Count(1)
            }
        }
    }

    fn weights(&mut self, given: Option<&Value>, definitions: &Definitions) -> Vec<(Home, u32)> {
        let entries = match given {
            Some(Value::Object(entries)) if (1..=SITES_MAX as usize).contains(&entries.len()) => {
                entries
            }
            Some(word) if word != "each" && word != "divide" => {
                self.error(at("replicas"), "write `each`, `divide`, or up to 100 weights, such as `{dresden: 3, \"country = FR\": 1}`. The number of pods is in the manifests");
                return Vec::new();
            }
            _ => return Vec::new(),
        };
        let mut weights = Vec::new();
        for (text, weight) in entries {
            let path = format!("spec.placement.replicas[{text}]");
            let weight = weight
                .as_u64()
                .filter(|weight| (1..=WEIGHT_MAX).contains(weight));
            match (Home::parse(text, definitions), weight) {
                (Ok(entry), Some(weight)) => weights.push((entry, weight as u32)),
                (Err(message), _) => self.error(path, message),
                (_, None) => self.error(path, format!(
                    "a weight is a whole number from 1 to {WEIGHT_MAX}; `require` excludes sites"
                )),
            }
        }
        weights.sort_by_key(|(entry, _)| matches!(entry, Home::Labels(_)));
        weights
    }

    fn entries(&mut self, path: &str, texts: &[String], definitions: &Definitions) -> Vec<Home> {
        if texts.len() > ENTRIES_MAX {
            self.error(
                path,
                format!("has at most {ENTRIES_MAX} entries, not {}", texts.len()),
            );
        }
        let mut entries = Vec::new();
        for (index, text) in texts.iter().take(ENTRIES_MAX).enumerate() {
            match Home::parse(text, definitions) {
                Ok(entry) => entries.push(entry),
                Err(message) => self.error(format!("{path}[{index}]"), message),
            }
        }
        entries
    }

    fn overrides(&mut self, spec: &ApplicationSpec, definitions: &Definitions) -> Vec<Vec<Home>> {
        if spec.overrides.len() > SITES_MAX as usize {
            self.error("spec.overrides", format!("has at most {SITES_MAX} entries"));
            return Vec::new();
        }
        let copied = Content::of_spec(spec).copied_bytes();
        if copied > COPIED_BYTES_MAX {
            self.error("spec.overrides", format!(
                "copy {copied} bytes into the objects, the limit is {COPIED_BYTES_MAX}: a patch without `metadata.name` goes into each object of its kind, so name the object"
            ));
            return Vec::new();
        }
        let patches = spec.overrides.iter().map(|entry| &entry.patch);
        let is_whole = spec.source.namespace.is_none();
        let checked = patch::check_all(&spec.source.manifests, patches, is_whole);
        for (index, (entry, checked)) in spec.overrides.iter().zip(checked).enumerate() {
            let path = format!("spec.overrides[{index}]");
            let sites = self.entries(&format!("{path}.where"), &entry.sites, definitions);
            let names = sites.iter().filter(|one| matches!(one, Home::Site(_)));
            if entry.sites.is_empty() {
                self.error(format!("{path}.where"), "must say which sites are meant, such as `[\"country = DE\"]`; values for all sites belong in the manifests");
            } else if names.count() > 1 {
                self.error(
                    format!("{path}.where"),
                    "all entries must hold, and no site has two names: write `site in (A, B)`",
                );
            }
            if let Err(message) = checked {
                self.error(format!("{path}.patch"), message);
            }
        }
        sites_of(&spec.overrides, definitions)
    }

    fn neighbours(&mut self, several: &Several) {
        let mut seen = BTreeSet::new();
        for (key, names) in [("with", &several.with), ("apart", &several.apart)] {
            if names.len() > NEIGHBOURS_MAX {
                self.error(
                    at(key),
                    format!("has at most {NEIGHBOURS_MAX} applications"),
                );
            }
            for (index, name) in names.iter().enumerate() {
                let path = format!("{}[{index}]", at(key));
                if !crate::home::is_site_name(name) {
                    self.error(
                        path,
                        "must be the name of an application in the same namespace",
                    );
                } else if !seen.insert(name) {
                    self.error(
                        path,
                        format!(
                            "names `{name}` a second time in `with` and `apart`: leave one out"
                        ),
                    );
                }
            }
        }
    }

    fn strict(&mut self, several: &Several) {
        for key in &several.strict {
            let lack = match key {
                Strict::Sites if !matches!(several.sites, Sites::Count(2..)) => {
                    "`sites` with a number from 2"
                }
                Strict::Replicas if several.weights.is_empty() => "weights in `replicas`",
                Strict::Spread if several.spread.is_empty() => "`spread`",
                Strict::With if several.with.is_empty() => "`with`",
                Strict::Apart if several.apart.is_empty() => "`apart`",
                _ => continue,
            };
            self.error(
                at("strict"),
                format!("has an entry that has no effect without {lack}"),
            );
        }
    }

    /// Refuses wishes that can never be met, or that choose nothing.
    fn wishes(&mut self, placement: &PlacementSpec, several: &Several) {
        if placement.pin.is_some() {
            self.error(at("pin"), "names one site, but the application runs at several: use `home` or `require`. `krakectl move NAMESPACE/APP --auto` removes the pin");
        }
        let Sites::Count(count) = several.sites else {
            let is_wish =
                |names: &[String], key| !names.is_empty() && !several.strict.contains(&key);
            for (key, is_set, advice) in [
                ("spread", !several.spread.is_empty(), "leave it out"),
                ("home", !placement.home.is_empty(), "use `require`"),
                (
                    "with",
                    is_wish(&several.with, Strict::With),
                    "add it to `strict`",
                ),
                (
                    "apart",
                    is_wish(&several.apart, Strict::Apart),
                    "add it to `strict`",
                ),
            ] {
                if is_set {
                    self.error(at(key), format!("has no effect with `sites: all`, which takes every allowed site: {advice}"));
                }
            }
            return;
        };
        if several.weights.len() > count as usize {
            self.error(
                at("replicas"),
                format!(
                    "has {} weights for {count} sites: raise `sites`, or leave weights out",
                    several.weights.len()
                ),
            );
        }
        if several.spread.len() > ENTRIES_MAX {
            self.error(at("spread"), format!("has at most {ENTRIES_MAX} labels"));
        }
        for (label, least) in &several.spread {
            let path = format!("spec.placement.spread[{label}]");
            if let Err(message) = check_key(label) {
                self.error(path, message);
            } else if *least < 2 {
                self.error(path, "has no effect below 2: raise it, or leave it out");
            } else if *least > count {
                self.error(path, format!("{count} sites cannot have {least} different values: raise `sites`, or lower this number"));
            }
        }
    }

    /// Refuses manifests that would do harm at several sites without their user's word.
    fn workload(&mut self, spec: &ApplicationSpec, placement: &PlacementSpec, several: &Several) {
        let manifests = &spec.source.manifests;
        if spec.failover.as_ref().and_then(|failover| failover.mode)
            == Some(FailoverMode::Exclusive)
        {
            self.error("spec.failover.mode", "`exclusive` means that it never runs twice, which excludes several sites: leave out one of them");
        }
        let claims = Claims::of(manifests);
        if let Some(machine) = claims.machines.first() {
            self.error(at("sites"), format!("the disk of {machine} is data, so it has one site: make an application for each site, or set `keep: false`"));
        } else if claims.has_data() && placement.volumes.is_none() {
            self.error(at("volumes"), "the application has volumes, and Krake does not copy data between sites. If each site has its own data, write `volumes: each`; otherwise use one site");
        }
        // The plain objects of a namespace come and go, so its keys may be set beforehand.
        let is_whole = spec.source.namespace.is_none();
        if is_whole && placement.volumes.is_some() && !claims.has_data() && claims.custom.is_empty()
        {
            self.error(at("volumes"), "has no effect without volumes: leave it out");
        }
        let has_pods = |one: &&Value| matches!(pods_of(one), Ok(Some(_)));
        let runs_more = manifests.iter().filter(has_pods).any(|one| !is_batch(one));
        match (manifests.iter().find(|one| is_batch(one)), placement.jobs) {
            (Some(job), None) => self.error(at("jobs"), format!(
                "say where {} runs: `jobs: once` at one of the sites, or `jobs: each` at all of them", title(job)
            )),
            (None, Some(_)) if is_whole => self.error(at("jobs"), "has no effect without a Job or CronJob: leave it out"),
(Some(_), Some(JobsAt::Once)) if is_whole && !runs_more => {
                self.error(at("jobs"), "with `once`, the other sites would run nothing: write `each`, or use one site");
            }
            _ => {}
        }
        if !several.divides {
            return;
        }
        let is_set = |one: &&Value| kind_of(one) == "apps/v1/StatefulSet";
        let why = if let Some(set) = manifests.iter().find(is_set) {
            format!(
                "cannot divide {}, whose pods have numbers and data of their own",
                title(set)
            )
        } else if let Some(scaler) = scalers(manifests).next() {
            format!(
                "cannot divide {}/{}, whose autoscaler sets the number of pods at each site",
                scaler.target.0, scaler.target.1
            )
        } else if is_whole && !manifests.iter().any(is_divisible) {
            "has no effect without a Deployment or ReplicaSet".to_owned()
        } else {
            return;
        };
        self.error(at("replicas"), format!("{why}: write `each`"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Defaults, resolve};

    fn errors(extra: &Value, kind: &str) -> String {
        let object = |kind: &str| {
            let group = if kind == "Job" { "batch" } else { "apps" };
            let claims = (kind == "StatefulSet").then(|| json!([{"metadata": {"name": "data"}}]));
            json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": "a"},
                "spec": {"template": {"spec": {"containers": []}}, "volumeClaimTemplates": claims}})
        };
        let mut spec = extra.clone();
        spec["source"] = json!({"manifests": [object("Deployment"), object(kind)]});
        let time = Duration::from_secs(10);
        let defaults = Defaults {
            detect_after: time,
            ready_timeout: time,
            overlap: time,
            reschedule_interval: time,
            hold_for: time,
            max_metric_age: time,
        };
        let spec = serde_json::from_value(spec).unwrap();
        let errors = resolve(&spec, "default", &Definitions::default(), &defaults).2;
        let lines = errors
            .iter()
            .map(|one| format!("{}: {}\n", one.path, one.message));
        lines.collect()
    }

    #[test]
    fn keys_without_effect_and_harmful_ones_are_refused() {
        let (plain, set) = ("ReplicaSet", "StatefulSet");
        for (placement, kind, why) in [
            (
                json!({"sites": 3, "spread": {"country": 2}, "strict": ["spread"]}),
                plain,
                "",
            ),
            (
                json!({"sites": "all", "replicas": {"dresden": 3, "country=FR": 1}}),
                plain,
                "",
            ),
            (json!({"sites": 2, "volumes": "each"}), set, ""),
            (json!({"sites": 2, "jobs": "once"}), "Job", ""),
            (json!({"with": ["db"], "apart": ["batch"]}), plain, ""),
            (json!({"sites": "3"}), plain, "sites: write a number"),
            (json!({"sites": 101}), plain, "sites: write a number"),
            (
                json!({"sites": 2, "replicas": 4}),
                plain,
                "replicas: write `each`",
            ),
            (
                json!({"sites": 2, "replicas": {"a": 0}}),
                plain,
                "[a]: a weight is",
            ),
            (
                json!({"spread": {"country": 2}}),
                plain,
                "spread: has no effect at one",
            ),
            (
                json!({"sites": 2, "spread": {"country": 3}}),
                plain,
                "cannot have 3",
            ),
            (
                json!({"sites": "all", "home": ["a"]}),
                plain,
                "home: has no effect",
            ),
            (
                json!({"sites": 2, "strict": ["with"]}),
                plain,
                "without `with`",
            ),
            (
                json!({"with": ["db"], "apart": ["db"]}),
                plain,
                "a second time",
            ),
            (
                json!({"sites": 2, "pin": {"site": "a"}}),
                plain,
                "pin: names one",
            ),
            (
                json!({"sites": 2, "volumes": "each"}),
                plain,
                "without volumes",
            ),
            (json!({"sites": 2, "jobs": "each"}), plain, "without a Job"),
            (json!({"sites": 2}), set, "`volumes: each`"),
            (
                json!({"sites": 2, "volumes": "each", "replicas": "divide"}),
                set,
                "cannot divide",
            ),
            (json!({"sites": 2}), "Job", "say where Job/a runs"),
        ] {
            let found = errors(&json!({"placement": placement}), kind);
            let count = usize::from(!why.is_empty());
            assert!(
                found.contains(why) && found.lines().count() == count,
                "{placement}: {found}"
            );
        }
        let exclusive = json!({"placement": {"sites": 2}, "failover": {"mode": "exclusive"}});
        assert!(errors(&exclusive, plain).contains("never runs twice"));
        assert!(errors(&json!({"rollout": {"readyFor": "1s"}}), plain).contains("has no effect"));
    }
}
