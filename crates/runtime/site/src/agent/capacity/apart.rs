//! Keeps applications apart that must not share a site.
//!
//! Their owners may lead different shards, and choose the same site at the same moment. Only that
//! site sees both requests.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::several::Strict;
use krake_model::{AppKey, ApplicationSpec};
use krake_node_federation::rpc::{Reply, Reserve};
use krake_placement::trade::Terms;
use tokio::time::Instant;

use super::Capacity;

/// How long a wish is kept for an application that has not arrived.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The applications at this site with `strict: [apart]`: those that they name, and since when.
pub(crate) type Apart = BTreeMap<AppKey, (Vec<String>, Instant)>;

impl Capacity {
    /// Answers an owner that asks for capacity at a site without these other applications.
    pub async fn bid_apart(&self, request: Reserve, terms: Terms, names: Vec<String>) -> Reply {
        self.note_apart(AppKey::new(&request.app.0, &request.app.1), names);
        self.bid(request, terms).await
    }

    /// Notes the applications that `app` must not share this site with.
    fn note_apart(&self, app: AppKey, names: Vec<String>) {
        let mut apart = self.apart.lock();
        match names.is_empty() {
            true => apart.remove(&app),
            false => apart.insert(app, (names, Instant::now())),
        };
    }

    /// The same, by the spec of an application that is assigned to this site.
    pub(crate) fn note_apart_of(&self, app: &AppKey, spec: &ApplicationSpec) {
        let placement = spec.placement.as_ref();
        let strict = placement.filter(|placement| placement.strict.contains(&Strict::Apart));
        self.note_apart(
            app.clone(),
            strict.map(|one| one.apart.clone()).unwrap_or_default(),
        );
    }

    /// Whether an application runs here, or has been promised room.
    fn has(&self, app: &AppKey) -> bool {
        let mut backends = self.context.backends.iter();
        self.context
            .ledger
            .of(app)
            .iter()
            .any(|assignment| !assignment.delete)
            || backends.any(|backend| backend.reservations.lock().is_promised_to(app))
    }

    /// Checks that no application is here that `app` avoids, or that avoids `app`.
    pub(crate) fn keep_apart(&self, app: &AppKey) -> Result<(), String> {
        let wishes = self.apart.lock().clone();
        for (wisher, (names, since)) in wishes {
            let others = if wisher == *app {
                names
            } else if since.elapsed() > KEPT_FOR && !self.has(&wisher) {
                self.note_apart(wisher, Vec::new());
                continue;
            } else if wisher.namespace == app.namespace && names.contains(&app.name) {
                vec![wisher.name.clone()]
            } else {
                continue;
            };
            if let Some(other) = others
                .iter()
                .find(|name| self.has(&AppKey::new(&app.namespace, *name)))
            {
                return Err(format!(
                    "it has {other}, and {} has `strict: [apart]`",
                    wisher.name
                ));
            }
        }
        Ok(())
    }
}
