//! Samples the site's applications and metrics, and sends its records to the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_driver::PodTime;
use krake_model::Timestamp;
use krake_model::decision::Target;
use krake_model::metric::POWER_USED;
use krake_node_catalog::catalog::PATIENCE;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, SAVINGS_DAYS, SAVINGS_RUNS};
use krake_node_federation::datadir::DataDir;
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_savings::{Book, Day, Hour, Pod, Run, Size, Watts, site_of};
use krake_spec::Defaults;
use tokio::time::MissedTickBehavior;
use tracing::warn;

use super::moved::Past;
use super::outbox::Outbox;
use super::residents::{Payer, Surroundings, hash, stamp_of};
use super::stored::{day_key, days, group_of, run_key, runs, watts_of};
use crate::agent::{Agent, RunningJob, SiteBackend};

/// The pause before the catalog is asked again for its newest state.
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the accounts of this site.
#[derive(Debug)]
pub struct Accountant {
    /// The federation.
    pub federation: Federation,
    /// The site's agent, which knows what runs here.
    pub agent: Agent,
    /// Defaults for applications.
    pub defaults: Defaults,
    /// The site's watts.
    pub watts: Watts,
    /// The length of an hour.
    pub hour: Hour,
    /// The data directory.
    pub data: Arc<DataDir>,
}

struct Account {
    backend: Arc<SiteBackend>,
    target: Target,
    book: Book,
    /// The pods of Jobs that may have waited. The agent forgets such a Job at its end.
    waited: BTreeMap<u64, RunningJob>,
    /// Where the Job of each pod was before. The catalog is read once for a pod.
    pasts: BTreeMap<u64, Past>,
}

impl Accountant {
    /// Runs until the program ends.
    pub async fn run(self) {
        let outbox = Outbox::default();
        tokio::join!(self.account(&outbox), outbox.deliver(&self.federation));
    }

    async fn account(&self, outbox: &Outbox) {
        let (catalog, site) = (&self.federation.catalog, &self.federation.site);
        // The books continue from the stored records, so these must be the newest.
        while catalog.catch_up_once(PATIENCE).await.is_err() {
            tokio::time::sleep(RETRY).await;
        }
        let mut days = days(catalog);
        days.retain(|day| site_of(&day.place) == &**site);
        let accounted = days
            .iter()
            .filter_map(|day| day.spans.last())
            .map(|(_, to)| *to);
        if outbox
            .recover(&self.data, accounted.max().unwrap_or(0))
            .is_err()
        {
            warn!(
                "the file `accounts` in the data directory cannot be read, so `krakectl report` may lack pods that had ended before this start: check the disk"
            );
        }
        days.extend(outbox.list(SAVINGS_DAYS));
        let backends = self.agent.backends().iter();
        let mut accounts = Vec::from_iter(backends.map(|one| self.open(one, &days, outbox)));
        let mut watts = (watts_of(catalog, site) != self.watts).then_some(&self.watts);
        let pause = Duration::from_millis(self.hour.sampled_every().unsigned_abs());
        let mut ticks = tokio::time::interval(pause);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut sent, mut has_failed) = (None, false);
        loop {
            ticks.tick().await;
            let now = now().as_millis();
            self.sample(&mut accounts, now).await;
            if let Some(watts) = watts.take() {
                outbox.add([(
                    group_of(catalog, site),
                    records::savings_watts(site).into(),
                    records::write(watts),
                )]);
                outbox.send();
            }
            let has_day = self.save(&mut accounts, outbox);
            let failure = outbox.note(&self.data, now).await.err();
            if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                warn!(%error, "the site's accounts were not saved, so a restart may lose some minutes of `krakectl report`: check the disk");
            }
            has_failed = failure.is_some();
            // All sites write at the same times, so that a report ends at the same time for all.
            // The first day after a start goes at once: reports wait only for places that they know.
            let round = Some(now / self.hour.saved_every());
            if sent != round {
                outbox.send();
                sent = round.filter(|_| has_day || sent.is_some());
            }
        }
    }

    fn open(&self, backend: &Arc<SiteBackend>, days: &[Day], outbox: &Outbox) -> Account {
        let catalog = &self.federation.catalog;
        let target = Target {
            node: self.federation.own,
            site: self.federation.site.to_string(),
            backend: backend.name.clone(),
        };
        let place = target.to_string();
        let last = days.iter().filter(|day| day.place == place);
        let last = last.max_by_key(|day| day.spans.last().copied()).cloned();
        let mut open = BTreeMap::<String, Run>::new();
        let stored = runs(catalog, |_, _, at| at == place).into_iter();
        for run in stored.chain(outbox.list(SAVINGS_RUNS)) {
            open.insert(run_key(&run), run);
        }
        open.retain(|_, run| run.place == place && run.to.is_none());
        let open = open.into_values().collect();
        Account {
            backend: Arc::clone(backend),
            book: Book::new(&place, self.hour, self.watts.clone(), last, open),
            waited: BTreeMap::new(),
            pasts: BTreeMap::new(),
            target,
        }
    }

    async fn sample(&self, accounts: &mut [Account], now: i64) {
        for account in accounts {
            if account.backend.silent_since.lock().is_some() {
                account.book.skip();
            } else if let Ok(pods) = self.agent.power.pod_times(&account.backend).await {
                self.note(account, &pods, now);
            }
        }
    }

    fn note(&self, account: &mut Account, times: &[PodTime], now: i64) {
        let (moment, backend) = (self.federation.moment(), &account.backend.name);
        let state = moment
            .sites()
            .iter()
            .find(|site| site.target == account.target);
        let Some(state) = state.filter(|state| state.report_age.is_some()) else {
            return;
        };
        let place = &account.target.to_string();
        let surroundings = Surroundings {
            federation: &self.federation,
            defaults: &self.defaults,
            sites: moment.sites(),
            place,
        };
        let waited = times.iter().filter_map(|pod| {
            let job = || {
                self.agent
                    .jobs
                    .running_job(backend, pod.uid?, pod.job.as_ref()?)
            };
            Some((pod.id, account.waited.get(&pod.id).copied().or_else(job)?))
        });
        account.waited = waited.collect();
        let pasts = times.iter().filter_map(|pod| {
            let known = account.pasts.remove(&pod.id);
            Some((
                pod.id,
                known.or_else(|| Past::read(&self.federation, &pod.app))?,
            ))
        });
        account.pasts = pasts.collect();
        let seed = stamp_of(moment.sites());
        let assigned = self.agent.generations_at(backend).into_iter();
        let stamps = BTreeMap::from_iter(assigned.map(|(uid, generation, epoch)| {
            (uid, hash((seed, generation, epoch.term, epoch.index)))
        }));
        let payer = |pod: &PodTime| {
            let job = account.waited.get(&pod.id).copied();
            Payer::of(pod, job, account.pasts.get(&pod.id), self.hour)
        };
        let pods = times.iter().map(|pod| {
            let payer = payer(pod);
            Pod {
                id: pod.id,
                account: payer.account(pod, place),
                stamp: match payer {
                    // No assignment here tells of a change of the namespace's policy.
                    Payer::Pool(_) | Payer::Moved(..) => {
                        Some(hash((seed, now / self.hour.saved_every())))
                    }
                    Payer::App(uid) | Payer::Job(uid, _) => stamps.get(&uid).copied(),
                },
                size: Size::of_pod(
                    &pod.requests.saturating_add(&pod.assumed),
                    &pod.devices,
                    &pod.models,
                ),
                from: pod.from.as_millis(),
                to: pod.to.map(Timestamp::as_millis),
            }
        });
        let pods = Vec::from_iter(pods);
        let mut metrics = state.metrics.clone();
        let pue = moment.definitions().specs.get("pue");
        let pue = pue.and_then(|spec| spec.assumed).unwrap_or(1.0);
        metrics.entry("pue".to_owned()).or_insert(pue);
        // The power limit counts only what pods request.
        let running = times.iter().filter(|pod| pod.to.is_none());
        let sizes = running.map(|pod| Size::of_pod(&pod.requests, &pod.devices, &pod.models));
        let watts = sizes.fold(0.0, |sum, size| sum + self.watts.watts(&size));
        metrics.insert(POWER_USED.to_owned(), watts);
        let by_id = BTreeMap::from_iter(times.iter().map(|pod| (pod.id, pod)));
        account.book.sample(now, &metrics, &pods, |pod| {
            let pod = by_id[&pod.id];
            surroundings.describe(payer(pod), pod)
        });
    }

    /// Returns whether a day is among the new records.
    fn save(&self, accounts: &mut [Account], outbox: &Outbox) -> bool {
        let (catalog, mut has_day) = (&self.federation.catalog, false);
        for account in accounts {
            let changes = account.book.take_changes();
            has_day |= !changes.days.is_empty();
            let days = changes.days.iter().map(|day| {
                let key = day_key(&day.place, day.start).into();
                (group_of(catalog, &day.place), key, records::write(day))
            });
            let runs = changes.runs.iter();
            let runs = runs.map(|run| {
                (
                    catalog.group_of(&run.app),
                    run_key(run),
                    records::write(run),
                )
            });
            outbox.add(days.chain(runs));
        }
        has_day
    }
}
