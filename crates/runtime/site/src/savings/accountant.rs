//! Samples the site's applications and metrics, and sends its records to the catalog.

use std::sync::Arc;
use std::time::Duration;

use krake_model::decision::Target;
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_savings::{Book, Hour, Watts};
use krake_spec::Defaults;
use tokio::time::MissedTickBehavior;

use super::outbox::Outbox;
use super::residents::{Surroundings, stamp_of};
use super::stored::{day_key, group_of, run_key, runs, watts_key, watts_of};
use crate::agent::{Agent, SiteBackend};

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
}

struct Account {
    backend: Arc<SiteBackend>,
    target: Target,
    book: Book,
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
        let groups = catalog.shard_groups();
        while catalog.catch_up(&groups).await.is_err() {
            tokio::time::sleep(RETRY).await;
        }
        let backends = self.agent.backends().iter();
        let mut accounts: Vec<Account> = backends.map(|backend| self.open(backend)).collect();
        let mut watts = (watts_of(catalog, site) != self.watts).then_some(self.watts);
        let pause = Duration::from_millis(self.hour.sampled_every().unsigned_abs());
        let mut ticks = tokio::time::interval(pause);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // All sites write at the same times, so that a report ends at the same time for all.
        let round = |time: i64| time / self.hour.saved_every();
        let mut saved = round(now().as_millis());
        loop {
            ticks.tick().await;
            let now = now().as_millis();
            self.sample(&mut accounts, now);
            if let Some(watts) = watts.take() {
                outbox.send([(
                    group_of(catalog, site),
                    watts_key(site).into(),
                    records::write(&watts),
                )]);
            }
            if std::mem::replace(&mut saved, round(now)) != round(now) {
                self.save(&mut accounts, outbox);
            }
        }
    }

    fn open(&self, backend: &Arc<SiteBackend>) -> Account {
        let catalog = &self.federation.catalog;
        let target = Target {
            node: self.federation.own,
            site: self.federation.site.to_string(),
            backend: backend.name.clone(),
        };
        let place = target.to_string();
        let today = day_key(&place, self.hour.day_of(now().as_millis()));
        let today = catalog.read(&today);
        let mut open = runs(catalog, |_, _, at| at == place);
        open.retain(|run| run.to.is_none());
        Account {
            backend: Arc::clone(backend),
            book: Book::new(
                &place,
                self.hour,
                self.watts,
                today.map(|(day, _)| day),
                open,
            ),
            target,
        }
    }

    fn sample(&self, accounts: &mut [Account], now: i64) {
        let moment = self.federation.moment();
        let surroundings = Surroundings {
            federation: &self.federation,
            defaults: &self.defaults,
            sites: moment.sites(),
        };
        let stamp = stamp_of(moment.sites());
        let pue = moment.definitions().specs.get("pue");
        let pue = pue.and_then(|spec| spec.assumed).unwrap_or(1.0);
        for Account {
            backend,
            target,
            book,
        } in accounts
        {
            let state = moment.sites().iter().find(|site| site.target == *target);
            let answers = backend.inventory.lock().is_ok();
            let Some(state) = state.filter(|state| answers && state.report_age.is_some()) else {
                book.skip();
                continue;
            };
            let mut metrics = state.metrics.clone();
            metrics.entry("pue".to_owned()).or_insert(pue);
            let mut stamps = self.agent.capacity.running(&backend.name, stamp);
            let jobs = self.agent.jobs.running_jobs(&backend.name);
            stamps.extend(jobs.keys().map(|uid| (*uid, stamp)));
            book.sample(now, &metrics, &stamps, |uid| match jobs.get(uid) {
                Some(job) => {
                    let (app, size) = self.agent.jobs.size_of_job(job)?;
                    surroundings.describe_job(&job.of, app, size, job.waited)
                }
                None => {
                    let (app, size) = self.agent.capacity.size_of(uid)?;
                    surroundings.describe(uid, app, size)
                }
            });
        }
    }

    fn save(&self, accounts: &mut [Account], outbox: &Outbox) {
        let catalog = &self.federation.catalog;
        for account in accounts {
            let changes = account.book.take_changes();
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
            outbox.send(days.chain(runs));
        }
    }
}
