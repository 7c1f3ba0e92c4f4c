//! A team with its namespace: the features that it uses, and what it has last asked for.

use krake_tests::apps::{app, serving};
use krake_tests::custom;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::Dice;
use crate::rules::Memory;

/// The holders of each sealed namespace.
pub(crate) const HOLDERS: [&str; 2] = ["dresden", "stockholm"];

/// The Job that fills the volume of an Application. It is not marked to run only once.
pub(crate) const SEED: &str = "seed";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    Short,
    Failing,
    /// It outlasts the journey.
    Long,
    /// It is short, and too large for Stockholm.
    Large,
    /// It is short, and no site can run all its pods at once.
    Huge,
    /// It is short, and one of several in a file.
    Swept,
    /// The same, but it stays with its namespace.
    Tied,
    /// The same as a Pod.
    Pod,
}

/// The cores in a team's quota. One run of its CronJob counts for four of them.
pub(crate) const QUOTA: u64 = 36;

/// The part that a rollback takes back.
#[derive(Clone, Debug, Default)]
pub(crate) struct Release {
    pub(crate) version: usize,
    pub(crate) replicas: usize,
    /// The annotation that keeps its pods from becoming ready.
    pub(crate) defect: Option<(&'static str, &'static str)>,
    pub(crate) jobs: Vec<(String, Job)>,
}

pub(crate) struct Team {
    pub(crate) dice: Dice,
    pub(crate) namespace: String,
    pub(crate) uses_helm: bool,
    pub(crate) has_volume: bool,
    pub(crate) has_standby: bool,
    pub(crate) has_custom: bool,
    pub(crate) has_quota: bool,
    pub(crate) is_sealed: bool,
    pub(crate) is_exposed: bool,
    pub(crate) sites: usize,
    /// `None` while nothing is installed.
    pub(crate) release: Option<Release>,
    pub(crate) previous: Option<Release>,
    pub(crate) country: Option<&'static str>,
    pub(crate) pin: Option<&'static str>,
    /// The number of its steps, which names versions and Jobs.
    pub(crate) steps: usize,
    pub(crate) memory: Memory,
}

impl Job {
    pub(crate) fn manifest(self, name: &str) -> Value {
        let (pods, cpu) = match self {
            Self::Large => (7, "8"),
            Self::Huge => (13, "8"),
            Self::Swept | Self::Tied | Self::Pod => (1, "4"),
            _ => (1, "0"),
        };
        let mut marks =
            json!({"testnet.krake.dev/run-for": if self == Self::Long { "1h" } else { "100ms" }});
        if self == Self::Failing {
            marks["testnet.krake.dev/fail"] = "Error".into();
        }
        let container =
            json!({"name": "c", "image": "sum", "resources": {"requests": {"cpu": cpu}}});
        let pod = json!({"restartPolicy": "Never", "containers": [container]});
        let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "labels": {"once": "true"}, "annotations": {"krake.dev/run-once": "true"}},
            "spec": {"backoffLimit": 0, "parallelism": pods, "completions": pods, "template": {
                "metadata": {"annotations": marks}, "spec": pod}}});
        match self {
            Self::Pod => json!({"apiVersion": "v1", "kind": "Pod", "spec": pod,
                "metadata": {"name": name, "labels": {"once": "true"}, "annotations": marks}}),
            Self::Tied => krake_tests::jobs::tied(job),
            _ => job,
        }
    }
}

impl Team {
    pub(crate) fn draw(number: usize, dice: &mut Dice) -> Self {
        let [
            uses_helm,
            has_volume,
            several,
            standby,
            custom,
            is_sealed,
            is_exposed,
        ] = [0.6, 0.35, 0.2, 0.3, 0.2, 0.2, 0.6].map(|share| dice.random_bool(share));
        Self {
            dice: Dice::from_rng(dice),
            namespace: format!("team-{number}"),
            sites: 1 + usize::from(several),
            has_standby: standby && has_volume && !several,
            has_quota: uses_helm && !several && !is_sealed && number.is_multiple_of(2),
            has_custom: custom && !(is_sealed && uses_helm),
            uses_helm,
            has_volume,
            is_sealed,
            is_exposed,
            release: None,
            previous: None,
            country: None,
            pin: None,
            steps: 0,
            memory: Memory::default(),
        }
    }

    /// The name of its Application.
    pub(crate) const fn app(&self) -> &'static str {
        if self.uses_helm { "objects" } else { "web" }
    }

    /// The spec without its source.
    pub(crate) fn policy(&self, has_jobs: bool) -> Value {
        let require = Vec::from_iter(self.country.map(|code| format!("country = {code}")));
        let mut spec = json!({"placement": {"weights": {"carbon": 1}, "require": require}});
        if self.sites > 1 {
            let keys = [
                ("sites", json!(self.sites), true),
                ("volumes", json!("each"), self.has_volume),
                ("jobs", json!("once"), has_jobs),
            ];
            for (key, value, _) in keys.into_iter().filter(|key| key.2) {
                spec["placement"][key] = value;
            }
        }
        // Its Jobs allow no retry, and its web server stops before it moves.
        spec["failover"] = json!({"detectAfter": "15s"});
        if !self.has_volume {
            spec["migration"] = json!({"strategy": "surge"});
        }
        if self.has_standby {
            spec["standby"] = json!({"every": "1m"});
        }
        if self.is_exposed {
            spec["expose"] = json!([{"service": "web", "https": false}]);
        }
        spec
    }

    /// Its manifests without the Jobs of its steps. Only large Jobs request CPU, so that no team
    /// starves another.
    pub(crate) fn manifests(&self, release: &Release) -> Vec<Value> {
        let of = |app: Value| {
            app["spec"]["source"]["manifests"]
                .as_array()
                .unwrap()
                .clone()
        };
        let mut all = of(serving(app("web", "0", "")));
        let web = &mut all[0]["spec"];
        (web["replicas"], web["strategy"]) = (json!(release.replicas), json!({"type": "Recreate"}));
        web["template"]["spec"]["containers"][0]["image"] =
            format!("web:{}", release.version).into();
        if let Some((key, value)) = release.defect {
            web["template"]["metadata"]["annotations"] =
                json!({format!("testnet.krake.dev/{key}"): value});
        }
        if self.has_volume {
            let mut db = of(app("db", "0", "")).remove(0);
            (db["kind"], db["spec"]["serviceName"]) = (json!("StatefulSet"), json!("db"));
            db["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]);
            all.push(db);
        }
        if self.has_volume && self.sites == 1 && !self.uses_helm {
            let mut seed = Job::Short.manifest(SEED);
            seed["metadata"]["annotations"] = json!({});
            all.push(seed);
        }
        if self.has_quota {
            let run = json!({"spec": Job::Swept.manifest("")["spec"]});
            all.push(
                json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "backup"},
                "spec": {"schedule": "@every 10s", "jobTemplate": run}}),
            );
        }
        all.extend(
            self.has_custom
                .then(|| custom::object("Gauge", &self.namespace, 1)),
        );
        all
    }
}
