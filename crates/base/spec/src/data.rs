//! The keys of a spec that let Krake copy volumes: `migration.data`, `maxDowntime` and `standby`.

use std::time::Duration;

use krake_model::application::ApplicationSpec;
use krake_model::transfer::{DataMigration, StandbySpec};

use crate::check::Check;

/// The default of `standby.every`.
const EVERY: Duration = Duration::from_secs(300);
/// The default of `standby.maxLoss`, in intervals. One refresh can fail within it.
const LOSS_INTERVALS: u32 = 3;
/// The default of `standby.maxPause`.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// What happens to the volumes of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataPolicy {
    /// Whether they follow it. `None`: only at its user's command, and when their site leaves.
    pub migration: Option<DataMigration>,
    /// The application is not stopped while the last pass of a move would take longer.
    pub max_downtime: Option<Duration>,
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

impl Check {
    pub(crate) fn data(&mut self, spec: &ApplicationSpec) -> DataPolicy {
        let migration = spec.migration.clone().unwrap_or_default();
        DataPolicy {
            migration: migration.data,
            max_downtime: self.limit("spec.migration.maxDowntime", migration.max_downtime),
            standby: spec.standby.clone().map(|one| Box::new(self.standby(one))),
        }
    }

    fn standby(&mut self, spec: StandbySpec) -> Standby {
        let every = self.duration("spec.standby.every", spec.every, EVERY, 1);
        let max_loss = every * LOSS_INTERVALS;
        Standby {
            every,
            max_loss: self.duration("spec.standby.maxLoss", spec.max_loss, max_loss, 1),
            max_pause: self.duration("spec.standby.maxPause", spec.max_pause, MAX_PAUSE, 0),
            failover_after: self.limit("spec.standby.failoverAfter", spec.failover_after),
        }
    }

    /// A duration that has no default.
    fn limit(&mut self, path: &str, text: Option<String>) -> Option<Duration> {
        text.map(|text| self.duration(path, Some(text), Duration::MAX, 0))
    }
}
