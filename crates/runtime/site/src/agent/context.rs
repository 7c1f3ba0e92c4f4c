//! What all parts of the agent share.

use std::sync::Arc;
use std::time::Duration;

use krake_agent::reports::Reports;
use krake_driver::Workload;
use krake_model::AppKey;
use krake_model::application::Assignment;
use krake_node_catalog::controller::Queue;
use krake_node_federation::federation::Federation;
use krake_workload::restricted;
use serde_json::Value;

use super::SiteBackend;
use crate::ledger::Ledger;

/// How often a caller checks whether an application is still being reconciled.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// Declares a part of the agent with its constructor: the parts that it uses, its settings, and its
/// state. That state is lost with the process, and rebuilt from catalog, ledger and backends.
macro_rules! part {
    ($(#[$doc:meta])* $public:vis struct $name:ident {
        uses { $($used:ident: $part:ty),* $(,)? }
        $(settings { $($(#[$about:meta])* $setting:ident: $value:ty,)* })?
        $(state { $($(#[$what:meta])* $seen:vis $field:ident: $kind:ty,)* })?
    }) => {
        $(#[$doc])*
        $public struct $name {
            $($used: Arc<$part>,)*
            $($($(#[$about])* $setting: $value,)*)?
            $($($(#[$what])* $seen $field: $kind,)*)?
        }

        impl $name {
            #[allow(clippy::too_many_arguments, reason = "each has a type of its own")]
            pub(super) fn new($($used: &Arc<$part>,)* $($($setting: $value,)*)?) -> Arc<Self> {
                Arc::new(Self {
                    $($used: Arc::clone($used),)*
                    $($($setting,)*)?
                    $($($field: Default::default(),)*)?
                })
            }
        }
    };
}
pub(super) use part;

pub(super) struct Context {
    pub(super) federation: Federation,
    pub(super) backends: Vec<Arc<SiteBackend>>,
    pub(super) ledger: Arc<Ledger>,
    /// The applications to reconcile.
    pub(super) queue: Queue<AppKey>,
}

impl Context {
    pub(super) fn backend(&self, name: &str) -> Option<&Arc<SiteBackend>> {
        self.backends.iter().find(|backend| backend.name == name)
    }

    /// Whether a namespace must run nothing at this site.
    pub(super) fn is_suspended(&self, namespace: &str) -> bool {
        (self.backends.iter()).any(|backend| backend.suspended.lock().contains_key(namespace))
    }

    pub(super) fn reports<'a>(&self, assignment: &'a Assignment) -> Reports<'a> {
        Reports {
            node: self.federation.own,
            assignment,
        }
    }

    /// The uses of restricted fields among these manifests that predate the restriction.
    pub(super) fn earlier_uses(&self, app: &AppKey, manifests: &[Value]) -> Vec<String> {
        if manifests.iter().all(|one| restricted::uses(one).is_empty()) {
            return Vec::new();
        }
        let stored = (self.federation).application(app, |one| {
            Some(restricted::earlier(one.application().ok()??, || {
                one.history().ok()?
            }))
        });
        stored.unwrap_or_default()
    }

    /// Waits until no such application is being reconciled.
    pub(super) async fn until_idle(&self, is_meant: impl Fn(&AppKey) -> bool + Copy) {
        while self.queue.is_busy(is_meant) {
            tokio::time::sleep(IDLE_PAUSE).await;
        }
    }
}

pub(super) fn workload_of(assignment: &Assignment) -> Workload {
    Workload {
        epoch: assignment.epoch,
        has_started: assignment.cluster.is_some(),
        ..Workload::new(
            assignment.uid,
            assignment.app.clone(),
            assignment.manifests.clone(),
        )
    }
}
