//! The keys of a spec that let Krake copy volumes: `migration.data`, `maxDowntime` and `standby`.

use std::time::Duration;

use krake_model::application::{ApplicationSpec, FailoverMode, MigrationStrategy};
use krake_model::transfer::{DataMigration, StandbySpec};
use krake_workload::data::{Claims, copying};

use crate::check::Check;

/// The default of `standby.every`.
const EVERY: Duration = Duration::from_secs(300);
/// The default of `standby.maxLoss`, in intervals. One refresh can fail within it.
const LOSS_INTERVALS: u32 = 3;
/// The default of `standby.maxPause`.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The largest `standby.maxPause`. Clients and probes give up on a pod that is paused for longer.
const PAUSE_LIMIT: Duration = Duration::from_secs(60);

/// What happens to the volumes of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataPolicy {
    /// Whether they follow it. `None`: only at its user's command, and when their site leaves.
    pub migration: Option<DataMigration>,
    /// The application is not stopped while the last pass of a move would take longer.
    pub max_downtime: Option<Duration>,
    /// Whether a move copies them only after the stop.
    pub is_cold: bool,
    /// Their copy at a second site.
    pub standby: Option<Box<Standby>>,
}

/// `spec.standby` with its defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standby {
    /// Time between two refreshes.
    pub every: Duration,
    /// How old it may be.
    pub max_loss: Duration,
    /// The longest pause of the pods.
    pub max_pause: Duration,
    /// How long the site must be silent before the application starts from it.
    pub failover_after: Option<Duration>,
}

impl DataPolicy {
    /// Whether only its user's word starts the application with empty volumes.
    pub fn guards(&self) -> bool {
        self.migration == Some(DataMigration::Copy) || self.standby.is_some()
    }
}

/// Whether a spec asks for more than one site.
pub fn has_several_sites(spec: &ApplicationSpec) -> bool {
    let sites = spec.placement.as_ref().and_then(|one| one.sites.as_ref());
    sites.is_some_and(|sites| *sites != 1)
}

impl Check {
    pub(crate) fn data(&mut self, spec: &ApplicationSpec) -> DataPolicy {
        let migration = spec.migration.clone().unwrap_or_default();
        let policy = DataPolicy {
            migration: migration.data,
            max_downtime: self.limit("spec.migration.maxDowntime", migration.max_downtime),
            is_cold: migration.copy_after_stop == Some(true),
            standby: spec.standby.clone().map(|one| Box::new(self.standby(one))),
        };
        self.contradictions(spec, &policy);
        if policy.guards() {
            let key = match policy.standby {
                Some(_) => "`standby`",
                None => "`migration.data: copy`",
            };
            self.empty_starts(spec, key);
            self.copyable(spec, key);
        }
        policy
    }

    /// Refuses keys that would have no effect.
    fn contradictions(&mut self, spec: &ApplicationSpec, policy: &DataPolicy) {
        let migration = spec.migration.clone().unwrap_or_default();
        let mode = spec.failover.as_ref().and_then(|failover| failover.mode);
        let follows = policy.migration == Some(DataMigration::Copy);
        if follows && migration.enabled == Some(false) {
            self.error("spec.migration.enabled", "`false` forbids the moves that `migration.data: copy` asks for: leave one of them out");
        }
        if follows && migration.strategy == Some(MigrationStrategy::Surge) {
            self.error("spec.migration.strategy", "`surge` runs two copies for a moment, but a move with data stops the old one first: leave it out");
        }
        let never_moves = policy.migration == Some(DataMigration::Never) || has_several_sites(spec);
        if never_moves && policy.max_downtime.is_some() {
            self.error(
                "spec.migration.maxDowntime",
                "has no effect with `migration.data: never`, or at several sites: leave it out",
            );
        }
        if policy.is_cold && policy.max_downtime.is_some() {
            self.error("spec.migration.maxDowntime", "cannot be kept with `migration.copyAfterStop`, because no pass before the stop predicts the downtime: leave one of them out");
        }
        if let Some(why) =
            copying::mounted_once(&spec.source.manifests).filter(|_| follows && !policy.is_cold)
        {
            self.error(
                "spec.migration.data",
                format!("{why}. Set that, or leave this field out"),
            );
        }
        let fails_over = policy.standby.as_ref().and_then(|one| one.failover_after);
        if fails_over.is_some() && mode != Some(FailoverMode::Exclusive) {
            self.error("spec.standby.failoverAfter", "needs `failover.mode: exclusive`, which stops the application at a site that is only cut off. Set that mode, or leave this field out");
        }
    }

    /// Refuses the settings that start an application with empty volumes, beside `key`.
    fn empty_starts(&mut self, spec: &ApplicationSpec, key: &str) {
        if spec.migration.as_ref().and_then(|one| one.enabled) == Some(true) {
            self.error("spec.migration.enabled", format!(
                "`true` lets the application move with empty volumes, which {key} excludes: leave it out"
            ));
        }
        if spec.failover.as_ref().and_then(|one| one.mode) == Some(FailoverMode::Prompt) {
            self.error("spec.failover.mode", format!(
                "`prompt` restarts the application with empty volumes, which {key} excludes: leave it out, or use `exclusive` with `standby.failoverAfter`"
            ));
        }
        if has_several_sites(spec) {
            self.error("spec.placement.sites", format!(
                "{key} works only at one site, because each of several sites has data of its own: leave one of them out"
            ));
        }
    }

    fn copyable(&mut self, spec: &ApplicationSpec, key: &str) {
        let claims = Claims::of(&spec.source.manifests);
        // Plain objects come one by one, so a pod may come before its claim.
        let is_whole = spec.source.namespace.is_none();
        for (index, manifest) in spec.source.manifests.iter().enumerate() {
            let named = || copying::only_named_in(manifest, &claims).filter(|_| is_whole);
            if let Some(why) = copying::obstacle_in(manifest).or_else(named) {
                self.error(
                    format!("spec.source.manifests[{index}]"),
                    format!("{why}. Change that, or leave {key} out of the Application"),
                );
            }
        }
    }

    fn standby(&mut self, spec: StandbySpec) -> Standby {
        let errors = self.errors.len();
        let every = self.duration("spec.standby.every", spec.every, EVERY, 1);
        let max_loss = self.duration(
            "spec.standby.maxLoss",
            spec.max_loss,
            every * LOSS_INTERVALS,
            1,
        );
        if max_loss <= every && self.errors.len() == errors {
            self.error("spec.standby.maxLoss", format!(
                "must be longer than `every` ({}), because the standby is that old before each refresh",
                humantime::format_duration(every)
            ));
        }
        let max_pause = self.limit("spec.standby.maxPause", spec.max_pause);
        if max_pause.is_some_and(|pause| pause > PAUSE_LIMIT && pause != Duration::MAX) {
            self.error(
                "spec.standby.maxPause",
                format!(
                    "must be at most {}s: paused pods answer neither clients nor probes",
                    PAUSE_LIMIT.as_secs()
                ),
            );
        }
        Standby {
            every,
            max_loss,
            max_pause: max_pause
                .filter(|pause| *pause <= PAUSE_LIMIT)
                .unwrap_or(MAX_PAUSE),
            failover_after: self.limit("spec.standby.failoverAfter", spec.failover_after),
        }
    }

    /// A duration that has no default. Zero is refused, because users read it as "no limit".
    fn limit(&mut self, path: &str, text: Option<String>) -> Option<Duration> {
        let limit = self.duration(path, Some(text?), Duration::MAX, 0);
        if limit < Duration::from_millis(1) {
            self.error(
                path,
                "must be at least 1ms: write for example 30s, or leave it out",
            );
        }
        Some(limit)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(mut spec: Value) -> (DataPolicy, String) {
        if spec["source"].is_null() {
            spec["source"] = json!({"manifests": []});
        }
        let mut check = Check { errors: Vec::new() };
        let policy = check.data(&serde_json::from_value(spec).unwrap());
        let paths = check
            .errors
            .iter()
            .map(|error| &error.path["spec.".len()..]);
        (policy, Vec::from_iter(paths).join(" "))
    }

    #[test]
    fn a_standby_may_miss_one_refresh_and_never_starts_by_itself_by_default() {
        let standby = read(json!({"standby": {"every": "1m"}})).0.standby.unwrap();
        assert_eq!(
            (standby.max_loss.as_secs(), standby.max_pause.as_secs()),
            (180, 5)
        );
        assert_eq!(standby.failover_after, None);
    }

    #[test]
    fn settings_that_lose_data_or_contradict_each_other_are_refused() {
        for (spec, refused) in [
            (
                json!({"migration": {"data": "copy", "enabled": true}}),
                "migration.enabled",
            ),
            (
                json!({"migration": {"data": "copy", "enabled": false}}),
                "migration.enabled",
            ),
            (
                json!({"migration": {"data": "copy", "strategy": "surge"}}),
                "migration.strategy",
            ),
            (
                json!({"migration": {"data": "never", "maxDowntime": "9s"}}),
                "migration.maxDowntime",
            ),
            (json!({"migration": {"data": "never", "enabled": true}}), ""),
            (
                json!({"migration": {"maxDowntime": "0s"}}),
                "migration.maxDowntime",
            ),
            (
                json!({"standby": {}, "migration": {"enabled": true}}),
                "migration.enabled",
            ),
            (json!({"standby": {}, "migration": {"enabled": false}}), ""),
            (
                json!({"standby": {}, "failover": {"mode": "prompt"}}),
                "failover.mode",
            ),
            (
                json!({"standby": {}, "placement": {"sites": "all"}}),
                "placement.sites",
            ),
            (json!({"standby": {}, "placement": {"sites": 1}}), ""),
            (
                json!({"standby": {"failoverAfter": "5m"}}),
                "standby.failoverAfter",
            ),
            (
                json!({"standby": {"failoverAfter": "5m"}, "failover": {"mode": "exclusive"}}),
                "",
            ),
            (json!({"standby": {"maxLoss": "5m"}}), "standby.maxLoss"),
            (
                json!({"standby": {"every": "often", "maxLoss": "1m"}}),
                "standby.every",
            ),
            (json!({"standby": {"maxPause": "61s"}}), "standby.maxPause"),
            (
                json!({"standby": {"maxPause": "short"}}),
                "standby.maxPause",
            ),
        ] {
            assert_eq!(read(spec.clone()).1, refused, "{spec}");
        }
    }

    #[test]
    fn volumes_must_be_copyable_but_a_plain_pod_may_come_before_its_claim() {
        let block = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {"volumeMode": "Block"}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [],
            "volumes": [{"persistentVolumeClaim": {"claimName": "rows"}}]}});
        let mut spec = json!({"source": {"manifests": [block, pod]}});
        assert_eq!(read(spec.clone()).1, "");
        spec["standby"] = json!({});
        assert_eq!(
            read(spec.clone()).1,
            "source.manifests[0] source.manifests[1]"
        );
        spec["source"]["namespace"] = json!({});
        assert_eq!(read(spec).1, "source.manifests[0]");
    }
}
