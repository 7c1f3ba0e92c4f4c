//! An event of `/v1/dashboard/events`, as the pages read it.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use krake_model::jobs::JobStatus;
use krake_model::member::Location;
use krake_model::several::RolloutStatus;
use krake_model::transfer::StandbyStatus;
use krake_model::{AppKey, Resources, Timestamp};
use krake_workload::data::deletion::Data;
use serde::Serialize;
use serde_json::Number;
use serde_json::value::{RawValue, to_raw_value};

use crate::doctor::Finding;

/// One event. It leaves out the parts that have not changed.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Update<'a> {
    /// Whether the page must forget all earlier events.
    pub(super) reset: bool,
    /// The node's clock.
    pub(super) now: Timestamp,
    /// The newest moves, newest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) moves: Option<Vec<RecentMove>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) findings: Option<Vec<Finding>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) jobs: Option<Vec<JobCounts>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<User>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) federation: Option<Federation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) metrics: Option<BTreeMap<String, Metric>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sites: Option<Vec<&'a Encoded<Site>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_sites: Vec<&'a String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) applications: Option<Vec<&'a Encoded<App>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_applications: Vec<&'a AppKey>,
    /// Milliseconds from each site to the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) round_trips: Option<BTreeMap<&'a String, &'a Encoded<RoundTrips>>>,
}

pub(super) type RoundTrips = BTreeMap<String, f64>;

/// The user of the stream, and where the page offers actions. `*` stands for every name.
#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct User {
    pub(super) name: String,
    /// The namespaces whose applications the user may change.
    pub(super) edit: BTreeSet<String>,
    /// The sites that the user may change.
    pub(super) sites: BTreeSet<String>,
    /// The namespaces whose applications the user may list.
    pub(super) list: BTreeSet<String>,
    /// Says which applications the user may list. Null if those are all.
    pub(super) limits: Option<String>,
}

/// The federation, as the node that serves the stream sees it.
#[derive(Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Federation {
    pub(super) name: String,
    pub(super) served_by: String,
    /// Whether that node has lost contact with most others.
    pub(super) isolated: bool,
    /// The number of the catalog's groups.
    pub(super) groups: usize,
    /// In how many of them each site votes.
    pub(super) votes: BTreeMap<String, usize>,
    /// How many of them each site leads.
    pub(super) leads: BTreeMap<String, usize>,
    /// The start and the end of the day that a testnet plays. Empty if it plays none.
    pub(super) played_day: Vec<Timestamp>,
}

/// The definition of a metric.
#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Metric {
    pub(super) unit: String,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) lower_is_better: bool,
}

/// A decision that moved an application to another site.
#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RecentMove {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) at: Timestamp,
    pub(super) reason: String,
}

/// How many plain Jobs of a namespace are at one site.
#[derive(Clone, Default, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct JobCounts {
    pub(super) namespace: String,
    /// Null for the Jobs that have no site yet, and for split ones.
    pub(super) site: Option<String>,
    /// Whether they are arrays whose parts are placed by themselves.
    pub(super) split: bool,
    pub(super) waiting: usize,
    pub(super) running: usize,
    pub(super) succeeded: usize,
    pub(super) failed: usize,
}

/// The row of a site.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Site {
    pub(super) name: String,
    pub(super) operator: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) location: Location,
    pub(super) state: String,
    pub(super) cordoned: bool,
    pub(super) draining: bool,
    /// When its newest report arrived.
    pub(super) heard_at: Option<Timestamp>,
    /// The version of its node.
    pub(super) version: Option<String>,
    pub(super) metrics: BTreeMap<String, Reading>,
    pub(super) backends: Vec<Backend>,
}

/// The value of a metric at a site.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Reading {
    pub(super) value: Option<Number>,
    pub(super) measured_at: Option<Timestamp>,
    pub(super) source: String,
    /// Why the source fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) problem: Option<String>,
    /// Its coming hours.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) forecast: Option<krake_model::forecast::Forecast>,
}

/// A backend of a site.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Backend {
    pub(super) name: String,
    /// Kubernetes, OpenShift, OpenStack or vSphere.
    pub(super) platform: Option<String>,
    pub(super) gateway: Option<SeenGateway>,
    pub(super) healthy: bool,
    pub(super) message: String,
    pub(super) total: Resources,
    pub(super) free: Resources,
    pub(super) reserved: Resources,
}

/// The gateway of a backend. Its certificates are only counted, because their names are those of
/// other users' applications.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SeenGateway {
    /// Whether it has stopped asking its node for routes.
    pub silent: bool,
    /// The number of certificates that it has or wants.
    pub certificates: usize,
    /// How many of these it lacks, or cannot renew.
    pub failing_certificates: usize,
    /// Its port for HTTP at a loopback address, as in a testnet.
    pub local_http_port: Option<u16>,
    /// The same for TLS.
    pub local_tls_port: Option<u16>,
}

/// The row of an application.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct App {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) created_at: String,
    pub(super) phase: String,
    pub(super) health: crate::health::Health,
    /// Why it lacks its data, until its user has confirmed that.
    pub(super) loss: Option<String>,
    /// The sites of its active copies.
    pub(super) sites: Vec<String>,
    /// Whether it is meant to run at several sites.
    pub(super) several: bool,
    pub(super) ready: Option<String>,
    pub(super) rollout: Option<RolloutStatus>,
    /// The preferences that are not met.
    pub(super) wishes: String,
    /// Why it is not ready.
    pub(super) message: String,
    pub(super) unready_since: Option<Timestamp>,
    pub(super) copies: Vec<AppCopy>,
    pub(super) addresses: Vec<String>,
    /// The site to which it is pinned.
    pub(super) pin: Option<String>,
    pub(super) data: Vec<Data>,
    pub(super) transfer: Option<AppTransfer>,
    /// Why its move with data has failed, or waits.
    pub(super) move_trouble: Option<String>,
    pub(super) standby: Option<StandbyStatus>,
    /// Why its standby is not current.
    pub(super) standby_trouble: Option<String>,
    /// The time of the standby from which it has started.
    pub(super) data_from: Option<Timestamp>,
    /// Its Jobs that may wait.
    pub(super) jobs: Vec<JobStatus>,
    /// Changes whenever its details do.
    pub(super) version: String,
}

/// A move with data in the row of an application.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AppTransfer {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) activity: String,
    pub(super) numbers: String,
    /// How far the present pass is.
    pub(super) percent: u64,
}

/// A copy in the row of an application.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AppCopy {
    pub(super) site: String,
    pub(super) role: String,
    pub(super) state: String,
    pub(super) slot: u64,
}

/// A row as JSON. It is encoded once for all streams, and takes less memory than its fields.
#[derive(Serialize)]
#[serde(transparent, bound = "")]
pub(crate) struct Encoded<T> {
    json: Box<RawValue>,
    #[serde(skip)]
    row: PhantomData<T>,
}

impl<T: Serialize> Encoded<T> {
    pub(super) fn new(row: &T) -> Self {
        Self {
            // Encoding fails only for a map whose keys are not text, and no row has one.
            json: to_raw_value(row).unwrap_or_default(),
            row: PhantomData,
        }
    }
}

impl<T> PartialEq for Encoded<T> {
    fn eq(&self, other: &Self) -> bool {
        self.json.get() == other.json.get()
    }
}

#[cfg(test)]
impl<T: schemars::JsonSchema> schemars::JsonSchema for Encoded<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        T::schema_name()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        generator.subschema_for::<T>()
    }
}
