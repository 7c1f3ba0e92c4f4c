//! Finds the application that each metered pod is accounted to.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use krake_driver::{BackendError, Code, PodTime};
use krake_model::plain::app_of;
use krake_model::{AppKey, AppUid, Timestamp};
use kube::api::{ListParams, ObjectMeta};
use tracing::debug;

use super::Inner;
use super::instances::labelled;
use crate::cluster::call;
use crate::ledger::Ledger;
use crate::meter::{Account, KEPT_MS, now};

/// For so many milliseconds, a pod without an application may still get one.
const PATIENCE_MS: i64 = 30_000;

/// The ledgers of the applications that have just gone, and when. Their pods may still be open.
#[derive(Default)]
pub(super) struct Departed(VecDeque<(Timestamp, Ledger)>);

impl Departed {
    pub(super) fn note(&mut self, ledger: Option<Ledger>) {
        let now = now();
        self.0.retain(|(at, _)| now < at.plus_millis(KEPT_MS));
        self.0.extend(ledger.map(|ledger| (now, ledger)));
    }
}

/// The applications of some namespaces of the cluster.
#[derive(Default)]
struct Owners {
    /// By the namespace in the cluster, and the identity.
    apps: BTreeMap<String, BTreeMap<AppUid, AppKey>>,
    /// By namespace, kind and name.
    objects: BTreeMap<[String; 3], AppUid>,
    /// Whether Krake has created a namespace, once that was asked.
    created: BTreeMap<String, bool>,
}

impl Owners {
    /// The application of a pod, if its name tells. That saves reading its owners.
    fn by_name(&self, place: &str, pod: &ObjectMeta) -> Option<AppUid> {
        let owner = pod.owner_references.iter().flatten().next()?;
        let find =
            |kind: &str, name: &str| self.objects.get(&[place, kind, name].map(String::from));
        let above = match owner.kind.as_str() {
            "ReplicaSet" => "Deployment",
            _ => "CronJob",
        };
        let above = || find(above, owner.name.rsplit_once('-')?.0);
        find(&owner.kind, &owner.name).or_else(above).copied()
    }
}

impl Inner {
    /// Looks at the ledgers of the applications that have just gone, and then at the present ones.
    fn each_ledger(&self, look: impl FnMut(&Ledger)) {
        let (known, departed) = (self.known.lock(), self.departed.lock());
        let ledgers = departed.0.iter().map(|(_, ledger)| ledger);
        ledgers
            .chain(known.values().map(|one| &one.ledger))
            .for_each(look);
    }

    fn owners_in(&self, places: &BTreeSet<&str>) -> Owners {
        let mut owners = Owners::default();
        for (uid, (app, place)) in self.jobs.ended_apps(|_, _, _| true) {
            owners.apps.entry(place).or_default().insert(uid, app);
        }
        self.each_ledger(|ledger| {
            if !places.contains(ledger.namespace.as_str()) {
                return;
            }
            let apps = owners.apps.entry(ledger.namespace.clone()).or_default();
            apps.insert(ledger.uid, ledger.app.clone());
            for object in &ledger.objects {
                let key = [&ledger.namespace, &object.kind, &object.name].map(String::clone);
                owners.objects.insert(key, ledger.uid);
            }
        });
        owners
    }

    async fn account_of(
        &self,
        pod: &ObjectMeta,
        owners: &mut Owners,
    ) -> Result<Option<Account>, BackendError> {
        let place = pod.namespace.as_deref().unwrap_or_default();
        let Some(apps) = owners.apps.get(place) else {
            let host = self.created.lock().get(place).map(|of| app_of(of));
            return Ok(host.map(|host| Account::Of(host, None)));
        };
        let uid = match owners.by_name(place, pod).or_else(|| labelled(pod)) {
            None => self.root_of(pod).await?.map(|(uid, _)| uid),
            named => named,
        };
        if let Some((uid, app)) = uid.and_then(|uid| apps.get_key_value(&uid)) {
            return Ok(Some(Account::Of(app.clone(), Some(*uid))));
        }
        let host = apps.values().next().map(|app| app_of(&app.namespace));
        if !owners.created.contains_key(place) {
            owners
                .created
                .insert(place.to_owned(), self.has_created(place).await?);
        }
        Ok(host
            .filter(|_| owners.created[place])
            .map(|host| Account::Of(host, None)))
    }

    /// Meters the pods that a namespace has before its first application, or after its last one.
    pub(super) async fn meter_pods_of(&self, place: &str) {
        let listed = async {
            let api = self.core("Pod", Some(place)).await?;
            call("listing pods", api.list(&ListParams::default())).await
        };
        match listed.await {
            Ok(pods) => self.capacity().meter_too(pods.items),
            Err(error) => debug!(place, %error, "its pods are accounted from their next change"),
        }
    }

    pub(super) async fn pod_times(&self) -> Result<Vec<PodTime>, BackendError> {
        self.load().await?;
        self.watch_jobs();
        let unread = || BackendError::new(Code::Busy, "the pods have not been read yet");
        let open = self.capacity().with_meter(|meter| {
            meter.forget(now());
            let open = meter
                .pods
                .iter()
                .filter_map(|(id, pod)| match &pod.account {
                    Account::Open(metadata, since) => Some((*id, metadata.clone(), *since)),
                    _ => None,
                });
            Vec::from_iter(open)
        });
        let (open, mut found) = (open.ok_or_else(unread)?, Vec::new());
        self.departed.lock().note(None);
        if !open.is_empty() {
            let places = open
                .iter()
                .filter_map(|(_, pod, _)| pod.namespace.as_deref());
            let mut owners = self.owners_in(&places.collect());
            for (id, pod, since) in &open {
                // The next call asks again if the cluster has not answered.
                let Ok(account) = self.account_of(pod, &mut owners).await else {
                    break;
                };
                let is_late = since.plus_millis(PATIENCE_MS) < now();
                let account = account.or(is_late.then_some(Account::Foreign));
                found.extend(account.map(|account| (*id, account)));
            }
        }
        let mut apps = BTreeSet::new();
        let mut namespaces = BTreeSet::from_iter(self.created.lock().values().cloned());
        self.each_ledger(|ledger| {
            apps.insert(ledger.uid);
            if !namespaces.contains(&ledger.app.namespace) {
                namespaces.insert(ledger.app.namespace.clone());
            }
        });
        let times = self.capacity().with_meter(|meter| {
            for (id, account) in found {
                meter.pods.entry(id).and_modify(|pod| pod.account = account);
            }
            // The pods of a released namespace keep running.
            for pod in meter.pods.values_mut().filter(|pod| pod.to.is_none()) {
                if let Account::Of(app, uid) = &pod.account
                    && !uid.map_or(namespaces.contains(&app.namespace), |uid| {
                        apps.contains(&uid)
                    })
                {
                    pod.account = Account::Foreign;
                }
            }
            let times = meter
                .pods
                .iter()
                .filter_map(|(id, pod)| match &pod.account {
                    Account::Of(app, uid) => Some(PodTime {
                        id: *id,
                        app: app.clone(),
                        uid: *uid,
                        job: pod.job.clone(),
                        requests: pod.requests,
                        assumed: pod.assumed,
                        devices: pod.devices.clone(),
                        models: pod.models.clone(),
                        from: pod.from,
                        to: pod.to,
                    }),
                    _ => None,
                });
            times.collect()
        });
        times.ok_or_else(unread)
    }
}
