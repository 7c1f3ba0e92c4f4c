//! Recognises plain Jobs that have come from another site. Each has an account of its own, so that
//! its moves and its first site count.

use krake_model::decision::Trigger;
use krake_model::keys::{SITE, SITES};
use krake_model::plain::app_of_job;
use krake_model::{AppKey, AppUid, Viewed as _};
use krake_node_catalog::kinds::views;
use krake_node_catalog::{catalog, level, records};
use krake_node_federation::federation::Federation;
use krake_node_objects::plain::jobs;
use krake_workload::jobs::parts::{array_of, is_part};
use serde_json::Value;

use crate::agent::account_named;

/// A plain Job that has run at another site before.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MovedJob {
    /// The same at all sites.
    pub(super) account: AppUid,
    /// The key under which its runs are stored. A part of an array has that of the array.
    pub(super) app: AppKey,
    /// The site at which it has run first.
    pub(super) first: String,
    /// Whether its last site was lost, or could not run it.
    pub(super) failover: bool,
}

/// Where the Job of a pod was before.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Past {
    /// It has had no other site, or the pod belongs to no Job that is placed by itself.
    OnlyHere,
    Elsewhere(MovedJob),
}

impl Past {
    /// Reads the catalog for a pod of this application. `None` if the answer is not known yet.
    pub(super) fn read(federation: &Federation, app: &AppKey) -> Option<Self> {
        let catalog = &federation.catalog;
        // The last release would show the runs of such a Job as another application.
        let label = app.job().filter(|_| level::is_newest(catalog));
        let stored = label.and_then(|label| {
            let key = jobs::key_of(&app.namespace, &label);
            catalog::parse::<Value>(&key, &catalog.get(catalog.group_of(app), &key)?)
        });
        let mut past = Self::of(&stored.unwrap_or_default(), app, &federation.site)?;
        if let Self::Elsewhere(moved) = &mut past {
            let placement = catalog.read(&records::placement_key(app).view::<views::Placement>());
            let decision = placement.and_then(|(placement, _)| placement.status.decision);
            let trigger = decision.map(|decision| decision.trigger);
            moved.failover = matches!(trigger, Some(Trigger::SiteLost | Trigger::SiteFailed));
        }
        Some(past)
    }

    fn of(job: &Value, app: &AppKey, site: &str) -> Option<Self> {
        let view = job.view();
        let noted = view.annotation(SITES).into_iter();
        let sites = Vec::from_iter(noted.flat_map(|sites| sites.split(',')));
        if sites.iter().all(|earlier| *earlier == site) {
            return Some(Self::OnlyHere);
        }
        // The Job has either left this pod behind, or its return is not noted yet.
        if sites.contains(&site) && view.annotation(SITE) != Some(site) {
            return None;
        }
        let array = array_of(view.name()).filter(|_| is_part(job));
        Some(Self::Elsewhere(MovedJob {
            account: account_named(view.uid()),
            app: array.map_or_else(|| app.clone(), |array| app_of_job(&app.namespace, array)),
            first: sites[0].to_owned(),
            failover: false,
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn past_at(site: &str, present: &str, all: &str) -> Option<Past> {
        let job = json!({"metadata": {"uid": "1", "annotations": {SITE: present, SITES: all}}});
        Past::of(&job, &app_of_job("lab", "train"), site)
    }

    #[test]
    fn a_job_has_one_account_of_its_own_from_its_second_site_on() {
        assert_eq!(past_at("oslo", "oslo", "oslo"), Some(Past::OnlyHere));
        let moved = past_at("lund", "oslo", "oslo");
        assert!(matches!(&moved, Some(Past::Elsewhere(job)) if job.first == "oslo"));
        assert_eq!(past_at("rome", "rome", "oslo,lund,rome"), moved);
        assert_eq!(past_at("oslo", "oslo", "oslo,lund"), moved);
    }

    #[test]
    fn a_pod_that_its_job_has_left_behind_is_no_move_back() {
        assert_eq!(past_at("oslo", "lund", "oslo,lund"), None);
    }
}
