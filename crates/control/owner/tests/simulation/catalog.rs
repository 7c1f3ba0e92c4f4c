//! What the catalog has about each application.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_agent::orders::{Application, Records};
use krake_agent::volumes::{Disposal, Published};
use krake_model::assignment::Tombstone;
use krake_model::decision::Target;
use krake_model::several::Bundle;
use krake_model::volume::KeptReason;
use krake_model::{AppKey, AppUid, ApplicationSpec};
use krake_owner::slots::Slots;
use krake_owner::{RevisionSummary, StoredApp};
use krake_spec::definitions::Definitions;
use krake_spec::several::bundle_of;
use krake_spec::{Defaults, validate};
use krake_workload::history::{History, Origin};
use krake_workload::jobs::skipping::Finished;
use serde_json::{Value, json};

use crate::exchanges::CPU_MILLIS;
use crate::slots::PODS;
use crate::transfers::MAX_LOSS;
use crate::{Mistake, Simulation};

pub(crate) const DETECT_AFTER: Duration = Duration::from_secs(15);
/// The grace period of all pods.
pub(crate) const GRACE: Duration = Duration::from_secs(2);

/// The manifests of a version. An image that begins with `bad` never becomes ready.
pub(crate) fn manifests(image: &str, claim: Option<&str>) -> Vec<Value> {
    let mut pod = json!({"containers": [{"name": "main", "image": image}], "terminationGracePeriodSeconds": GRACE.as_secs()});
    if let Some(name) = claim {
        pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    }
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "main"},
        "spec": {"template": {"spec": pod}}});
    let claim = claim.map(|name| json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}}));
    [deployment].into_iter().chain(claim).collect()
}

#[derive(Clone)]
pub(crate) struct App {
    pub(crate) spec: ApplicationSpec,
    pub(crate) stored: StoredApp,
    pub(crate) history: History,
    pub(crate) volumes: Vec<Published>,
    /// Set when the application is gone, with its tombstone if it has one.
    pub(crate) end: Option<Vec<Tombstone>>,
    /// Its placement with several sites, if it ever has them.
    pub(crate) wishes: Option<Value>,
    /// Its slots, while it has several sites.
    pub(crate) slots: Option<Slots>,
    /// All bundles that its slots could name.
    pub(crate) bundles: BTreeMap<String, Arc<Bundle>>,
    pub(crate) is_sealed: bool,
    /// The indexes in the status of the part that it runs, while that part is stored.
    pub(crate) finished: Option<Finished>,
    mistake: Option<Mistake>,
}

impl App {
    /// One application of each way to move.
    pub(crate) fn all(mistake: Option<Mistake>) -> Vec<Self> {
        let policies = [
            ("web", false, json!({})),
            (
                "worker",
                false,
                json!({"migration": {"strategy": "recreate"}}),
            ),
            ("files", true, json!({})),
            (
                "cache",
                true,
                json!({"migration": {"enabled": true}, "failover": {"mode": "prompt"}}),
            ),
            (
                "db",
                true,
                json!({"migration": {"enabled": true}, "failover": {"mode": "exclusive"}}),
            ),
        ];
        let app =
            |((name, has_claim, spec), number)| Self::new(name, has_claim, spec, number, mistake);
        policies.into_iter().zip(1..).map(app).collect()
    }

    /// One application of each way to copy volumes.
    pub(crate) fn databases(mistake: Option<Mistake>) -> Vec<Self> {
        let (every, loss) = match mistake {
            Some(Mistake::NoMaxLoss) => ("60s", "1h".to_owned()),
            _ => ("10s", format!("{}s", MAX_LOSS.as_secs())),
        };
        let standby = json!({"every": every, "maxLoss": loss, "failoverAfter": "20s"});
        let policies = [
            ("files", json!({})),
            ("mail", json!({"migration": {"data": "copy"}})),
            ("wiki", json!({"standby": {"every": "30s"}})),
            (
                "db",
                json!({"migration": {"data": "copy"}, "failover": {"mode": "exclusive"}, "standby": standby}),
            ),
        ];
        let app = |((name, spec), number)| Self::new(name, true, spec, number, mistake);
        policies.into_iter().zip(1..).map(app).collect()
    }

    /// One application of each way to run at several sites.
    pub(crate) fn several() -> Vec<Self> {
        let wishes = [
            ("front", json!({"sites": 2, "spread": {"country": 2}})),
            ("edge", json!({"sites": "all"})),
            ("shop", json!({"sites": 2, "replicas": "divide"})),
            ("cache", json!({"sites": 2, "volumes": "each"})),
        ];
        let app = |((name, wishes), number): ((&str, Value), u128)| {
            let mut app = Self::new(name, wishes["volumes"] == "each", json!({}), number, None);
            let sites = wishes["sites"].clone();
            app.wishes = Some(wishes);
            app.set_sites(sites);
            app.derive();
            app
        };
        wishes.into_iter().zip(1..).map(app).collect()
    }

    /// Applications that nearly fill the sites. Only some of them care much about carbon.
    pub(crate) fn crowd() -> Vec<Self> {
        let app = |(carbon, number): (f64, u128)| {
            let mut app = Self::new(&format!("app{number}"), false, json!({}), number, None);
            let placement = json!({"weights": {"carbon": carbon, "price": 1.0}});
            app.edit(|spec| {
                let pod = &mut spec.source.manifests[0]["spec"]["template"]["spec"];
                pod["containers"][0]["resources"] =
                    json!({"requests": {"cpu": format!("{CPU_MILLIS}m")}});
                spec.placement = serde_json::from_value(placement).unwrap();
            });
            app
        };
        [0.05, 0.1, 0.1, 10.0, 10.0]
            .into_iter()
            .zip(1..)
            .map(app)
            .collect()
    }

    pub(crate) fn new(
        name: &str,
        has_claim: bool,
        mut spec: Value,
        number: u128,
        mistake: Option<Mistake>,
    ) -> Self {
        spec["source"] = json!({"manifests": manifests("first", has_claim.then_some(name))});
        spec["placement"] = json!({"weights": {"carbon": 1.0}});
        let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
        let (key, uid) = (
            AppKey::new("default", name),
            AppUid::new(uuid::Uuid::from_u128(number)),
        );
        Self {
            stored: resolve(key, uid, &spec, mistake),
            history: History::begin(&spec.source.manifests, Origin::default()),
            spec,
            volumes: Vec::new(),
            end: None,
            wishes: None,
            slots: None,
            bundles: BTreeMap::new(),
            is_sealed: false,
            finished: None,
            mistake,
        }
    }

    /// A user changes the spec.
    pub(crate) fn edit(&mut self, change: impl FnOnce(&mut ApplicationSpec)) {
        let before = self.spec.clone();
        change(&mut self.spec);
        if self.wishes.is_some() {
            self.spec.source.manifests[0]["spec"]["replicas"] = json!(PODS);
        }
        let (stored, after) = (&mut self.stored, &self.spec);
        if before.source != after.source {
            let ready = stored
                .status
                .last_ready
                .as_ref()
                .map(|last| &*last.revision);
            self.history.push(&before, after, Origin::default(), ready);
        }
        let next = resolve(stored.app.clone(), stored.uid, &self.spec, self.mistake);
        (stored.needs, stored.outline, stored.policy) = (next.needs, next.outline, next.policy);
        stored.generation += 1;
    }

    /// Derives what the owner reads of the history and the volumes.
    fn derive(&mut self) {
        let stored = &mut self.stored;
        if let Some((assign, _)) = &mut stored.assign {
            let past = &mut *assign.carry_over;
            match (self.mistake, &mut past.lineage, &stored.status.last_ready) {
                (Some(Mistake::NoCopyBack), ..) => past.copied = None,
                (Some(Mistake::RepeatsJobs), ..) => past.completed.clear(),
                (Some(Mistake::StartsLastReady), Some(lineage), Some(ready)) => {
                    lineage.assigned.clone_from(&ready.revision)
                }
                _ => {}
            }
        }
        let ready = stored
            .status
            .last_ready
            .as_ref()
            .filter(|last| last.revision != stored.outline.digest);
        let ready = ready.filter(|_| self.mistake != Some(Mistake::NoFallback));
        stored.earlier = ready.and_then(|last| {
            let revision = self.history.find(&last.revision)?;
            let manifests = self
                .history
                .manifests(revision, &self.spec.source.manifests)?;
            let mut spec = self.spec.clone();
            spec.source.manifests = manifests;
            let (bundle, definitions) = (bundle_of(&spec), Definitions::default());
            let earlier = RevisionSummary::earlier(revision.number, &bundle, false, &definitions);
            self.bundles
                .insert(earlier.bundle.clone(), Arc::new(bundle));
            Some(Arc::new(earlier))
        });
        let usable = self.volumes.iter().filter(|one| !one.is_deleted);
        stored.kept = usable.map(|one| one.spec.clone()).collect();
        self.derive_slots();
    }

    /// Whether it may return to the copy that an earlier node of a site has left.
    fn awaits(&self, site: &Target) -> bool {
        let assignments = self.assignments().into_iter();
        let mut last = assignments.filter_map(|(assign, _)| assign.last_place());
        last.any(|last| last.site == site.site && last.node != site.node)
    }

    /// What the agent of a node reads.
    pub(crate) fn records(&self, site: &Target) -> Records {
        let (stored, own) = (&self.stored, site.node);
        let disposal = if stored.keeps_volumes {
            Disposal::Keep(KeptReason::Deleted)
        } else {
            Disposal::Delete
        };
        let assignments = self.assignments().into_iter();
        let assign = assignments.min_by_key(|(assign, _)| assign.copy_at(own).is_none());
        let bundle = assign.and_then(|(assign, _)| assign.variant.as_ref()?.bundle.as_ref());
        let application = self.end.is_none().then(|| Application {
            uid: stored.uid,
            generation: stored.generation,
            spec: self.spec.clone(),
            unread: None,
            deletion: stored.deleting.then_some(disposal),
            has_claims: !stored.status.claims.is_empty(),
            origin: stored.status.origin.as_deref().cloned(),
            confirmed: stored.confirmed.clone(),
            jobs: stored.status.jobs.clone(),
            captured_at: stored
                .status
                .standby
                .as_ref()
                .and_then(|one| one.captured_at),
            start_now: String::new(),
            history: assign
                .and_then(|(one, _)| one.carry_over.fallback.as_ref())
                .map(|_| self.history.clone()),
            bundle: bundle.map(|digest| (*self.bundles[digest]).clone()),
        });
        let tombstones = self.end.clone().unwrap_or_default();
        Records {
            own,
            incarnation: 0,
            application,
            assign: assign.cloned(),
            tombstones,
            is_awaited: self.awaits(site),
        }
    }
}

pub(crate) fn resolve(
    key: AppKey,
    uid: AppUid,
    spec: &ApplicationSpec,
    mistake: Option<Mistake>,
) -> StoredApp {
    let seconds = Duration::from_secs;
    let defaults = Defaults {
        detect_after: DETECT_AFTER,
        ready_timeout: seconds(40),
        overlap: seconds(if mistake == Some(Mistake::NoOverlap) {
            0
        } else {
            15
        }),
        reschedule_interval: seconds(10),
        hold_for: seconds(10),
        max_metric_age: seconds(900),
    };
    let resolved = validate(spec, "default", &Definitions::default(), &defaults).unwrap();
    StoredApp::new(key, uid, spec, resolved)
}

impl Simulation {
    /// The committed state of an application.
    pub(crate) fn app(&self, app: usize) -> &App {
        self.catalog[app].last().unwrap()
    }

    /// Commits a change.
    pub(crate) fn commit(&mut self, app: usize, change: impl FnOnce(&mut App)) {
        let mut next = self.app(app).clone();
        change(&mut next);
        next.derive();
        self.catalog[app].push(next);
        self.owner.look_at(app);
    }
}
