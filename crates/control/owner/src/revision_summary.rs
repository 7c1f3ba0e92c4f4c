//! A revision with its overrides, as the owner knows it for any number of sites.

use krake_model::Resources;
use krake_model::several::{Bundle, Variant};
use krake_placement::shares::Divisible;
use krake_spec::definitions::Definitions;
use krake_spec::home::Home;
use krake_spec::several::sites_of;
use krake_workload::history::{name_of, overrides_digest};
use krake_workload::jobs::is_single;
use krake_workload::needs::{Needs, needs_of};
use krake_workload::outline::Outline;
use krake_workload::pods::pods_of;
use krake_workload::requests::Requests;
use krake_workload::title;
use krake_workload::variant::{bundle_digest, is_divisible};
use serde_json::Value;

/// What the owner has to know of a revision. It is much smaller than the manifests.
#[derive(Clone, Debug, Default)]
pub struct RevisionSummary {
    /// The digest of its manifests and overrides as a [`Bundle`].
    pub bundle: String,
    /// Its number in the history, if it was read from there.
    pub(crate) number: u64,
    /// The digest of its overrides, if its name in the history needs it. An application at one site
    /// gets such a revision as a bundle, and any other one from the history.
    pub(crate) overrides_digest: Option<String>,
    pub(crate) outline: Outline,
    pub(crate) needs: Needs,
    /// What a site needs that does not run the Jobs, if they run once.
    pub(crate) without_jobs: Option<Needs>,
    pub(crate) divisible: Vec<Divisible>,
    /// The sites that each override means.
    pub(crate) overrides: Vec<Vec<Home>>,
}

impl RevisionSummary {
    /// Reads a bundle.
    pub fn of(bundle: &Bundle, definitions: &Definitions) -> Self {
        let manifests = &bundle.manifests;
        let without_jobs = || {
            let others: Vec<Value> = manifests
                .iter()
                .filter(|one| !is_single(one))
                .cloned()
                .collect();
            needs_of(&others).unwrap_or_default()
        };
        let divisible = manifests
            .iter()
            .filter(|one| is_divisible(one))
            .filter_map(|manifest| {
                let pods = pods_of(manifest).ok()??;
                Some(Divisible {
                    title: title(manifest),
                    pods: u32::try_from(pods.count).ok()?,
                    pod: Requests::of(&pods.template["spec"], &Value::Null).resources(),
                })
            });
        Self {
            bundle: bundle_digest(bundle),
            number: 0,
            overrides_digest: None,
            outline: Outline::of(manifests),
            needs: needs_of(manifests).unwrap_or_default(),
            without_jobs: bundle.jobs_once.then(without_jobs),
            divisible: divisible.collect(),
            overrides: sites_of(&bundle.overrides, definitions),
        }
    }

    /// Reads a revision of the history. `is_bundled`: it has to run with its own overrides.
    pub fn earlier(
        number: u64,
        bundle: &Bundle,
        is_bundled: bool,
        definitions: &Definitions,
    ) -> Self {
        Self {
            number,
            overrides_digest: is_bundled.then(|| overrides_digest(&bundle.overrides)),
            ..Self::of(bundle, definitions)
        }
    }

    /// Its name in the history.
    pub fn name(&self) -> String {
        name_of(&self.outline.digest, self.overrides_digest.as_deref())
    }

    /// What a variant of it needs.
    pub(crate) fn needs(&self, variant: &Variant) -> Needs {
        let without_jobs = self.without_jobs.as_ref().filter(|_| variant.without_jobs);
        let mut needs = without_jobs.unwrap_or(&self.needs).clone();
        for object in &self.divisible {
            if let Some(share) = variant.shares.get(&object.title) {
                let rest = needs
                    .resources
                    .saturating_sub(&object.pod.times(object.pods.into()));
                needs.resources = rest.saturating_add(&object.pod.times((*share).into()));
            }
        }
        needs
    }

    /// What the objects need that are not divided.
    pub(crate) fn fixed(&self) -> Resources {
        let shares = self
            .divisible
            .iter()
            .map(|object| (object.title.clone(), 0));
        let variant = Variant {
            shares: shares.collect(),
            ..Variant::default()
        };
        self.needs(&variant).resources
    }
}
