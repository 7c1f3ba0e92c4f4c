//! Orders and renews the certificates that the routes ask for, one at a time.

mod client;
mod ledger;
mod names;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use instant_acme::{Account, Error, LetsEncrypt};
use krake_model::Timestamp;
use krake_traffic::https::{Certificate, Validity, Wanted, covering};
use krake_traffic::routes::{Poll, Routes};
use parking_lot::Mutex;
use tracing::{info, warn};

use self::client::{Client, is_problem};
use self::ledger::{HOUR, Ledger, Sharing};
use crate::certificates::{Certificates, Held};
use crate::config::Config;
use crate::keys::write_private;
use crate::{Gateway, now};

/// The file with the ledger, beside the certificates.
const LEDGER_FILE: &str = "orders.json";
/// The file with the account and its key.
const ACCOUNT_FILE: &str = "account.json";
/// The time between two looks for work.
const LOOK_TIME: Duration = Duration::from_secs(1);
/// The time after which the wanted names are worked out again for the same routes.
const FOLLOW_MILLIS: u64 = 10_000;
/// How long a gateway that starts waits for its links, which tell it who else orders.
const START_MILLIS: i64 = 2000;
/// The shortest and the longest pause before a name that waits, or a CA that does not answer, is
/// tried again.
const WAIT_MILLIS: (i64, i64) = (5000, 120_000);
/// The most names without a certificate that a gateway keeps track of, and those of one namespace.
const PENDING_MAX: (usize, usize) = (1000, 100);
/// The longest text about a problem, in characters. It goes into the catalog.
const PROBLEM_MAX: usize = 400;

/// A gateway's dealings with its CA.
pub(crate) struct Acme {
    client: Client,
    /// The URL of the CA.
    server: String,
    directory: PathBuf,
    ledger: Mutex<Ledger>,
    wanted: Mutex<Arc<BTreeMap<String, Wanted>>>,
    /// Why the gateway has no account, or does not reach the CA.
    problem: Mutex<Option<String>>,
}

fn read_json<T: serde::de::DeserializeOwned>(file: &Path) -> Option<T> {
    let damaged =
        |error: &_| warn!(file = %file.display(), %error, "the file is damaged, and is replaced");
    serde_json::from_slice(&std::fs::read(file).ok()?)
        .inspect_err(damaged)
        .ok()
}

/// The directory with the account, the ledger and the certificates of one CA.
fn directory_of(root: &Path, server: &str) -> PathBuf {
    root.join(&blake3::hash(server.as_bytes()).to_hex()[..8])
}

fn files_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}

fn read_certificate(file: PathBuf) -> Option<(String, Held)> {
    let name = file.file_name()?.to_str()?.strip_suffix(".pem")?;
    let held = Held::read(&std::fs::read(&file).unwrap_or_default());
    let damaged = |why: &_| warn!("{} {why}; the gateway orders another", file.display());
    Some((name.replace('_', "*"), held.inspect_err(damaged).ok()?))
}

impl Acme {
    /// Reads the ledger and the certificates below `root`. `None` if ACME is off.
    pub(crate) fn open(
        config: &Config,
        root: &Path,
        certificates: &Certificates,
    ) -> anyhow::Result<Option<Self>> {
        let Some(server) = config.acme_server() else {
            return Ok(None);
        };
        let directory = directory_of(root, server);
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        // The certificates of an earlier CA serve until this one has replaced them, if clients
        // trust it.
        let staging = directory_of(root, LetsEncrypt::Staging.url());
        let earlier = files_in(root).filter(|other| *other != directory && *other != staging);
        let earlier = earlier
            .flat_map(|other| files_in(&other))
            .filter_map(read_certificate);
        let earlier = earlier.filter(|(_, held)| held.is_valid(now()));
        let own = files_in(&directory).filter_map(read_certificate);
        certificates.ordered.write().extend(earlier.chain(own));
        Ok(Some(Self {
            client: Client::new(config)?,
            server: server.to_owned(),
            ledger: Mutex::new(read_json(&directory.join(LEDGER_FILE)).unwrap_or_default()),
            directory,
            wanted: Mutex::default(),
            problem: Mutex::default(),
        }))
    }

    fn file_of(&self, name: &str) -> PathBuf {
        self.directory
            .join(format!("{}.pem", name.replace('*', "_")))
    }

    fn store(&self) -> anyhow::Result<()> {
        let (file, bytes) = (
            self.directory.join(LEDGER_FILE),
            serde_json::to_vec(&*self.ledger.lock())?,
        );
        write_private(&file, &bytes).context("the gateway cannot write its data directory")
    }

    fn complain(&self, name: &str, problem: &str) {
        let problem = Some(String::from_iter(problem.chars().take(PROBLEM_MAX)));
        let mut ledger = self.ledger.lock();
        let known = &mut ledger.names.entry(name.to_owned()).or_default().problem;
        if std::mem::replace(known, problem.clone()) != problem {
            warn!(name, problem, "the gateway gets no certificate");
        }
    }

    /// Works out the names that need a certificate, and forgets the others once theirs have ended.
    fn follow(&self, routes: &Routes, certificates: &Certificates) {
        let (mut wanted, now) = (routes.wanted(&routes.own), now());
        let mut ordered = certificates.ordered.write();
        let ended = ordered.extract_if(.., |name, held| {
            !held.is_valid(now) && !wanted.contains_key(name)
        });
        let ended = Vec::from_iter(ended);
        let ordered = parking_lot::RwLockWriteGuard::downgrade(ordered);
        let (given, mut pending, mut all) = (certificates.given.read(), HashMap::new(), 0);
        wanted.retain(|name, one| {
            if one
                .hosts
                .iter()
                .all(|host| covering(&given, host).any(|held| held.is_valid(now)))
            {
                return false;
            } else if ordered.contains_key(name) {
                return true;
            }
            let own = pending.entry(one.namespace.clone()).or_insert(0);
            let fits = all < PENDING_MAX.0 && *own < PENDING_MAX.1;
            (all, *own) = (all + usize::from(fits), *own + 1);
            fits
        });
        let keep = |name: &str| wanted.contains_key(name) || ordered.contains_key(name);
        self.ledger.lock().prune(keep, now);
        drop((given, ordered));
        *self.wanted.lock() = Arc::new(wanted);
        for (name, _) in ended {
            let _ = std::fs::remove_file(self.file_of(&name));
        }
    }

    /// Adds the state of the orders to a poll.
    pub(crate) fn report(&self, certificates: &Certificates, poll: &mut Poll) {
        let (wanted, now) = (Arc::clone(&self.wanted.lock()), now());
        let (ordered, ledger) = (certificates.ordered.read(), self.ledger.lock());
        let problem = self.problem.lock().clone();
        let general = problem
            .as_ref()
            .map(|_| "the gateway cannot use its CA: an operator has to run `krakectl doctor`");
        poll.https_problems.extend(problem);
        let held = ordered.iter().filter(|(_, held)| held.is_valid(now));
        for name in wanted.keys().chain(held.map(|(name, _)| name)) {
            let (held, standing) = (
                ordered.get(name),
                ledger.names.get(name).cloned().unwrap_or_default(),
            );
            let valid = held.is_some_and(|held| held.is_valid(now));
            let problem = standing
                .problem
                .or(general.filter(|_| !valid).map(str::to_owned));
            let known = poll
                .announcement
                .certificates
                .entry(name.clone())
                .or_default();
            *known = Certificate {
                valid: valid || known.valid,
                since: standing.since,
                problem: problem.filter(|_| wanted.contains_key(name)),
            };
            // An expired certificate of a user's own host is that user's business.
            let is_needed = wanted
                .get(name)
                .is_some_and(|one| valid || one.zone.is_some());
            let needed = held.filter(|_| is_needed);
            poll.validities
                .extend(needed.map(|held| (name.clone(), held.validity)));
        }
    }
}

/// When something is tried again. The pause grows.
#[derive(Clone, Copy, Default)]
struct Retry {
    at: Timestamp,
    pause: i64,
}

impl Retry {
    fn put_off(&mut self) {
        self.pause = (self.pause * 2).clamp(WAIT_MILLIS.0, WAIT_MILLIS.1);
        self.at = now().plus_millis(self.pause);
    }
}

/// When a certificate is renewed: as its CA advises, or else after two thirds of its time.
fn renewal(validity: Validity, advised: Option<Timestamp>) -> Timestamp {
    let time = validity.until.as_millis() - validity.from.as_millis();
    let after = |percent: i64| validity.from.plus_millis(time / 100 * percent);
    advised.map_or(after(67), |advised| advised.min(after(70)))
}

/// The task that orders.
struct Orderer<'a> {
    gateway: &'a Gateway,
    acme: &'a Acme,
    account: Option<Account>,
    /// When the CA is tried again.
    retry: Retry,
    /// The name whose order has last found the CA unusable. While it pauses, nothing shows that the
    /// CA is back.
    unanswered: Option<String>,
    /// When the names that wait are checked again.
    waiting: HashMap<String, Retry>,
    /// When the CA wants each certificate renewed, and when it is asked again.
    advice: HashMap<String, (Option<Timestamp>, Timestamp)>,
}

/// Keeps the gateway's certificates in line with its routes.
pub(crate) async fn run(gateway: Arc<Gateway>) {
    let Some(acme) = &gateway.acme else { return };
    let mut orderer = Orderer {
        gateway: &gateway,
        acme,
        account: None,
        retry: Retry::default(),
        unanswered: None,
        waiting: HashMap::new(),
        advice: HashMap::new(),
    };
    orderer.retry.at = now().plus_millis(START_MILLIS);
    let mut followed = (gateway.routes(), Timestamp::default());
    loop {
        let routes = gateway.routes();
        let is_due =
            !Arc::ptr_eq(&routes, &followed.0) || now().millis_since(followed.1) >= FOLLOW_MILLIS;
        // Without routes, the gateway does not know which certificates it needs.
        if is_due && !routes.own.is_empty() {
            acme.follow(&routes, &gateway.certificates);
            followed = (Arc::clone(&routes), now());
        }
        let mut has_worked = false;
        if orderer.retry.at <= now() {
            match orderer.step(&routes).await {
                Ok(worked) => {
                    has_worked = worked;
                    if orderer.unanswered.is_none() {
                        (*acme.problem.lock(), orderer.retry) = (None, Retry::default());
                    }
                }
                Err(error) => {
                    let server = &acme.server;
                    let problem = format!("`gateway.acme`: {server} cannot be used: {error:#}");
                    warn!(problem, "the gateway orders no certificates");
                    *acme.problem.lock() = Some(problem);
                    orderer.retry.put_off();
                    orderer.retry.at = orderer.retry.at.max(acme.client.retry_after());
                }
            }
        }
        tokio::time::sleep(if has_worked {
            LOOK_TIME / 20
        } else {
            LOOK_TIME
        })
        .await;
    }
}

impl Orderer<'_> {
    fn held(&self, name: &str) -> Option<Held> {
        let is_renewal = self.acme.ledger.lock().is_renewal(name);
        let held = self.gateway.certificates.ordered.read().get(name).cloned();
        held.filter(|_| is_renewal)
    }

    /// The name that has waited longest for an order. Renewals come first, then the zone.
    fn due<'a>(&self, wanted: &'a BTreeMap<String, Wanted>) -> Option<(&'a str, &'a Wanted)> {
        let now = now();
        let times = wanted.iter().filter_map(|(name, one)| {
            let advised = self.advice.get(name).and_then(|(advised, _)| *advised);
            let renews = self.held(name).map(|held| renewal(held.validity, advised));
            let pause = self
                .acme
                .ledger
                .lock()
                .names
                .get(name)
                .map(|one| one.not_before);
            let waits = self.waiting.get(name).map(|retry| retry.at);
            let due = renews.max(pause).max(waits);
            (due <= Some(now))
                .then_some(((renews.is_none(), one.zone.is_none(), due), (&**name, one)))
        });
        times.min_by_key(|(order, _)| *order).map(|(_, due)| due)
    }

    /// Does one piece of work. Returns whether there was any, or why the CA cannot be used.
    async fn step(&mut self, routes: &Routes) -> anyhow::Result<bool> {
        let (gateway, acme) = (self.gateway, self.acme);
        let account = match self.account.clone() {
            Some(account) => account,
            None => {
                let file = acme.directory.join(ACCOUNT_FILE);
                let account = (acme.client.account(&gateway.config, &acme.server, &file)).await?;
                self.account.insert(account).clone()
            }
        };
        let wanted = Arc::clone(&acme.wanted.lock());
        self.waiting.retain(|name, _| wanted.contains_key(name));
        self.advice.retain(|name, _| wanted.contains_key(name));
        self.unanswered.take_if(|name| !wanted.contains_key(name));
        let Some(due @ (name, _)) = self.due(&wanted) else {
            return Ok(self.ask_advice(&account, &wanted).await);
        };
        let (obstacle, is_second) = {
            let sharing = Sharing {
                routes,
                is_linked: &|name| gateway.peers.is_linked(name),
                per_week: gateway.config.acme_per_week,
            };
            let ledger = acme.ledger.lock();
            let waited = self.waiting.get(name).map_or(0, |retry| retry.pause);
            if !ledger.is_renewal(name)
                && waited < WAIT_MILLIS.1
                && sharing.awaits_first(name, due.1)
            {
                self.waiting.entry(name.to_owned()).or_default().put_off();
                return Ok(true);
            }
            (
                ledger.obstacle(due, &sharing, now()),
                sharing.is_second(name),
            )
        };
        if let Some(why) = gateway.astray(routes, due).await.or(obstacle) {
            acme.complain(name, &why);
            self.waiting.entry(name.to_owned()).or_default().put_off();
            return Ok(true);
        }
        let ordered = self.order(&account, due, is_second).await;
        gateway.board.post(&gateway.routes(), None);
        self.unanswered = ordered.is_err().then(|| name.to_owned());
        if let Err(error) = ordered? {
            acme.complain(name, &format!("the order has failed: {error:#}"));
        }
        acme.store().map(|()| true)
    }

    async fn ask_advice(&mut self, account: &Account, wanted: &BTreeMap<String, Wanted>) -> bool {
        let is_old = |name: &&String| {
            self.advice
                .get(*name)
                .is_none_or(|(_, next)| *next <= now())
        };
        let mut old = wanted.keys().filter(is_old);
        let Some((name, held)) = old.find_map(|name| Some((name, self.held(name)?))) else {
            return false;
        };
        let advice = client::advice(account, &held.key.cert[0]).await;
        let pause = advice.map_or(i64::MAX, |(_, pause)| {
            i64::try_from(pause.as_millis()).unwrap_or(i64::MAX)
        });
        let next = now().plus_millis(pause.clamp(HOUR / 60, 6 * HOUR));
        self.advice
            .insert(name.clone(), (advice.map(|(at, _)| at), next));
        true
    }

    /// The outer error is about the CA, and the inner one about the name.
    async fn order(
        &mut self,
        account: &Account,
        due: (&str, &Wanted),
        is_second: bool,
    ) -> anyhow::Result<anyhow::Result<()>> {
        let ((name, wanted), gateway, acme) = (due, self.gateway, self.acme);
        let old = self.held(name);
        let before = acme.ledger.lock().clone();
        acme.ledger
            .lock()
            .begin(name, &wanted.namespace, is_second, now());
        if let Err(error) = acme.store() {
            *acme.ledger.lock() = before;
            return Err(error);
        }
        let (profile, old) = (
            gateway.config.acme_profile.as_deref(),
            old.as_ref().map(|old| &old.key.cert[0]),
        );
        let (issued, may_count) = match client::place(account, name, profile, old).await {
            Ok(mut order) => match client::validate(gateway, &mut order, due).await {
                Ok(()) => {
                    let issued = client::finish(&mut order, name).await;
                    // A request whose answer is lost may have got a certificate.
                    let is_refused =
                        |error: &anyhow::Error| error.downcast_ref().is_some_and(concerns_the_name);
                    let may_count = !issued.as_ref().is_err_and(is_refused);
                    (issued, may_count)
                }
                Err(error) => (Err(error), false),
            },
            Err(error) if concerns_the_name(&error) => (Err(error.into()), false),
            Err(error) => {
                *acme.ledger.lock() = before;
                // The next try is for another name, in case this one is the cause after all.
                (acme.ledger.lock()).put_off(
                    name,
                    now().plus_millis(self.retry.pause * 3 + WAIT_MILLIS.0 * 2),
                );
                if is_problem(&error, ":accountDoesNotExist") {
                    self.account = None;
                    std::fs::remove_file(acme.directory.join(ACCOUNT_FILE))?;
                }
                return Err(error.into());
            }
        };
        if !may_count {
            acme.ledger.lock().void(name);
        }
        acme.ledger.lock().put_off(name, acme.client.retry_after());
        Ok(issued.and_then(|pem| self.install(name, &pem)))
    }

    fn install(&mut self, name: &str, pem: &str) -> anyhow::Result<()> {
        let held = Held::read(pem.as_bytes()).map_err(|why| anyhow!("the CA's answer {why}"))?;
        let Validity { from, until } = held.validity;
        self.gateway
            .certificates
            .ordered
            .write()
            .insert(name.to_owned(), held);
        (self.acme.ledger.lock()).succeed(name, until.as_millis() - from.as_millis(), now());
        self.waiting.remove(name);
        self.advice.remove(name);
        info!(
            name,
            until = until.to_seconds_string(),
            "the gateway has a new certificate"
        );
        write_private(&self.acme.file_of(name), pem.as_bytes())
            .context("the gateway cannot store the certificate")
    }
}

/// Whether the CA has refused an order that it might have taken for another name.
fn concerns_the_name(error: &Error) -> bool {
    let general = [
        ":accountDoesNotExist",
        ":badNonce",
        ":invalidProfile",
        ":serverInternal",
    ];
    matches!(error, Error::Api(problem) if problem.status.is_none_or(|status| status < 500))
        && !general.iter().any(|kind| is_problem(error, kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_and_orders_outlast_a_restart_and_another_ca_but_those_of_staging_do_not() {
        let root = tempfile::tempdir().unwrap();
        let made = rcgen::generate_simple_self_signed(["*.a.test".to_owned()]).unwrap();
        let ca_file = root.path().join("ca.crt");
        std::fs::write(&ca_file, made.cert.pem()).unwrap();
        let open = |server: &str| {
            let config = Config {
                acme: Some(server.to_owned()),
                acme_ca_file: Some(ca_file.clone()),
                ..Config::default()
            };
            let certificates = Certificates::default();
            let acme = Acme::open(&config, root.path(), &certificates)
                .unwrap()
                .unwrap();
            let is_renewal = acme.ledger.lock().is_renewal("*.a.test");
            (acme, (certificates.of("x.a.test").is_some(), is_renewal))
        };
        let issue = |acme: Acme| {
            let pem = made.signing_key.serialize_pem() + &made.cert.pem();
            std::fs::write(acme.file_of("*.a.test"), pem).unwrap();
            acme.ledger.lock().succeed("*.a.test", HOUR, now());
            acme.store().unwrap();
        };
        issue(open("letsencrypt-staging").0);
        assert_eq!(open("letsencrypt-staging").1, (true, true));
        assert_eq!(open("letsencrypt").1, (false, false));
        issue(open("letsencrypt").0);
        assert_eq!(open("https://ca.test").1, (true, false));
        assert_eq!(open("letsencrypt").1, (true, true));
    }
}
