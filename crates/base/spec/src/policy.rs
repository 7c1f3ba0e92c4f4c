//! An application's policy: its spec with the defaults filled in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_model::AppView;
use krake_model::application::{
    ApplicationSpec, FailoverMode, MigrationStrategy, Pin, ScoreStrategy,
};
use krake_model::metric::DEFAULT_STICKINESS;
use krake_workload::machines::is_machine;
use krake_workload::needs::{self, Needs};
use krake_workload::startup::time_to_start;
use serde_json::Value;

use crate::check::{Check, FieldError, check_weights, shortened};
use crate::constraint::Constraint;
use crate::data::DataPolicy;
use crate::definitions::Definitions;
use crate::expose::{self, Gateway};
use crate::home::Home;
use crate::place::Place;
use crate::several::Several;

/// A machine is cloned, boots and installs its packages before it answers.
const MACHINES_READY_TIME: Duration = Duration::from_secs(15 * 60);

/// The values that a node uses where a spec sets none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Defaults {
    /// How long a site must be silent before it counts as lost.
    pub detect_after: Duration,
    /// How long a new copy may take to become ready.
    pub ready_timeout: Duration,
    /// How long both copies of a move run after the new one has become ready.
    pub overlap: Duration,
    /// Time between two looks at all sites.
    pub reschedule_interval: Duration,
    /// How long another site must have been better before the application moves.
    pub hold_for: Duration,
    /// Sites with older reports are not considered.
    pub max_metric_age: Duration,
}

/// An application's policy with all defaults filled in.
#[derive(Debug, Clone, PartialEq)]
pub struct ResolvedPolicy {
    /// Constraints, all of which must hold.
    pub require: Vec<Constraint>,
    /// Where the application runs if it can, in order of preference.
    pub home: Vec<Home>,
    /// Where the application's users are.
    pub near: Vec<Place>,
    /// The site that the application's user has chosen.
    pub pin: Option<Box<Pin>>,
    /// How a site's score is computed.
    pub strategy: ScoreStrategy,
    /// The weight of each metric. None is negative, and at least one is above 0.
    pub weights: BTreeMap<String, f64>,
    /// Whether its user has written the weights.
    pub has_own_weights: bool,
    /// The bonus of the current site, 0 to 1. The strategy decides how it counts.
    pub stickiness: f64,
    /// Whether the minimum gains of the metrics decide the bonus. `stickiness` is its limit then.
    pub uses_min_gains: bool,
    /// Sites with older reports are not considered.
    pub max_metric_age: Duration,
    /// Time between two looks at all sites.
    pub reschedule_interval: Duration,
    /// How long another site must have been better before the application moves.
    pub hold_for: Duration,
    /// Whether the application may move to a better site. `None` means yes, unless it has volumes
    /// or a Job, which would start over there.
    pub migration_enabled: Option<bool>,
    /// Whether the new copy starts before the old one is deleted, or after.
    pub migration_strategy: MigrationStrategy,
    /// How long a new copy may take to become ready.
    pub ready_timeout: Duration,
    /// How long both copies of a move run after the new one has become ready.
    pub overlap: Duration,
    /// How long the application's site must be silent before it counts as lost.
    pub detect_after: Duration,
    /// Whether the application is then started at another site.
    pub failover_mode: FailoverMode,
    /// What happens to its volumes.
    pub data: DataPolicy,
    /// The gateway that its backend must have.
    pub gateway: Gateway,
    /// Its keys for several sites, neighbours and overrides, if it has any.
    pub several: Option<Arc<Several>>,
}

/// Whether an application waits for a lost site or is started elsewhere.
///
/// By default, an application with data waits, because its site may come back with the data. It
/// does not wait if its user allows it to move without the data (`migration.enabled: true`).
pub fn failover_mode(spec: &ApplicationSpec, needs: &Needs) -> FailoverMode {
    let asked = spec.failover.as_ref().and_then(|failover| failover.mode);
    let migration = spec.migration.as_ref();
    let may_leave = migration.and_then(|migration| migration.enabled) == Some(true);
    asked.unwrap_or(if needs.has_data && !may_leave {
        FailoverMode::Never
    } else {
        FailoverMode::Prompt
    })
}

/// Checks the spec of an application in `namespace`, and reports all errors, not only the first.
///
/// # Errors
/// Everything that is wrong, up to [`crate::ERRORS_MAX`].
pub fn validate(
    spec: &ApplicationSpec,
    namespace: &str,
    definitions: &Definitions,
    defaults: &Defaults,
) -> Result<(ResolvedPolicy, Needs), Vec<FieldError>> {
    // The other checks compare manifests with each other, which takes quadratic time.
    if spec.source.manifests.len() > crate::PLAIN_OBJECTS_MAX {
        let mut check = Check { errors: Vec::new() };
        check.manifests(&spec.source, namespace);
        return Err(shortened(check.errors));
    }
    let (policy, needs, errors) = resolve(spec, namespace, definitions, defaults);
    if errors.is_empty() {
        Ok((policy, needs))
    } else {
        Err(errors)
    }
}

/// Like [`validate`], but also returns a policy when the spec has errors, with defaults in place of
/// invalid values.
pub fn resolve(
    spec: &ApplicationSpec,
    namespace: &str,
    definitions: &Definitions,
    defaults: &Defaults,
) -> (ResolvedPolicy, Needs, Vec<FieldError>) {
    let mut check = Check { errors: Vec::new() };
    check.manifests(&spec.source, namespace);
    let needs = needs::needs_of(&spec.source.manifests).unwrap_or_else(|errors| {
        for (path, message) in errors {
            check.error(path, message);
        }
        Needs::default()
    });
    let placement = spec.placement.clone().unwrap_or_default();
    let reschedule = placement.reschedule.clone().unwrap_or_default();
    let migration = spec.migration.clone().unwrap_or_default();
    let failover = spec.failover.clone().unwrap_or_default();
    let stickiness = placement.stickiness.or(definitions.defaults.stickiness);
    let mut policy = ResolvedPolicy {
        require: check.require(&placement.require, definitions),
        home: check.home(&placement.home, definitions),
        near: check.near(&placement.near),
        pin: placement.pin.map(Box::new),
        strategy: placement.strategy.unwrap_or_default(),
        has_own_weights: placement.weights.is_some(),
        weights: match placement.weights {
            Some(weights) => {
                let wrong = check_weights("spec.placement.weights", &weights, definitions);
                check.errors.extend(wrong);
                weights
            }
            None => definitions.defaults.weights.clone(),
        },
        stickiness: match placement.stickiness {
            Some(stickiness) => check.stickiness(stickiness),
            None => stickiness.unwrap_or(DEFAULT_STICKINESS),
        },
        uses_min_gains: false,
        max_metric_age: check.duration(
            "spec.placement.maxMetricAge",
            placement.max_metric_age,
            defaults.max_metric_age,
            1,
        ),
        reschedule_interval: check.duration(
            "spec.placement.reschedule.interval",
            reschedule.interval,
            defaults.reschedule_interval,
            1,
        ),
        hold_for: check.duration(
            "spec.placement.reschedule.holdFor",
            reschedule.hold_for,
            defaults.hold_for,
            0,
        ),
        migration_enabled: migration.enabled,
        migration_strategy: check.strategy(spec, migration.strategy),
        ready_timeout: check.duration(
            "spec.migration.readyTimeout",
            migration.ready_timeout,
            default_ready_timeout(&spec.source.manifests, defaults.ready_timeout),
            1,
        ),
        overlap: check.duration(
            "spec.migration.overlap",
            migration.overlap,
            defaults.overlap,
            0,
        ),
        detect_after: check.duration(
            "spec.failover.detectAfter",
            failover.detect_after,
            defaults.detect_after,
            3,
        ),
        failover_mode: failover_mode(spec, &needs),
        data: check.data(spec),
        gateway: expose::needed(spec),
        several: None,
    };
    if stickiness.is_none() && policy.strategy == ScoreStrategy::Weighted {
        let weights = policy.weights.iter();
        let shares = weights.map(|(metric, weight)| weight * definitions.min_gain_share(metric));
        let limit = shares.sum::<f64>() / policy.weights.values().sum::<f64>();
        (policy.stickiness, policy.uses_min_gains) = (limit.max(0.0), true);
    }
    policy.several = check
        .several(spec, definitions, policy.overlap)
        .map(Arc::new);
    if policy.gateway == Gateway::Ingresses {
        // Clients stay at the old copy until the ingress controller has learnt of the new one.
        policy.overlap += expose::CONTROLLER_TIME;
    }
    check.ttl(spec, policy.several.as_deref());
    check.errors.extend(expose::errors(spec));
    (policy, needs, shortened(check.errors))
}

fn default_ready_timeout(manifests: &[Value], default: Duration) -> Duration {
    let stated = time_to_start(manifests, default);
    match manifests.iter().any(is_machine) {
        true => stated.max(MACHINES_READY_TIME),
        false => stated,
    }
}

/// The `migration.readyTimeout` of a stored spec, at a node with this default.
pub fn ready_timeout(spec: &Value, default: Duration) -> Duration {
    let own = spec["migration"]["readyTimeout"].as_str();
    own.and_then(|text| humantime::parse_duration(text).ok())
        .unwrap_or_else(|| default_ready_timeout(AppView::of_spec(spec).manifests(), default))
}
