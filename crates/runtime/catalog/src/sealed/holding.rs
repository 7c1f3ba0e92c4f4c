//! What a holder knows of one sealed namespace, and what it believes of the catalog.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use krake_consensus::{Entry, ReadError};
use krake_kube_api::store::set_revision;
use krake_model::{AppKey, AppUid, GroupId, NodeId, Revision};
use krake_seal::custody::Custody;
use krake_seal::keys::Keys;
use krake_seal::seal::{Revoked, Seal, Token};
use krake_seal::signed::{Purpose, Signed};
use krake_seal::whole::{Whole, signed_replicas};
use krake_workload::scalers::Scaler;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tracing::{info, warn};

use super::files::{self, AppFile, SealFile};
use super::{Own, recorded};
use crate::catalog::Catalog;
use crate::clock::now;
use crate::records;
use crate::turns::Turns;

/// How long `doctor` shows a refusal after it last happened.
const REPORTED_TIME: Duration = Duration::from_secs(3600);
/// The most refusals that a namespace shows.
const REPORTS_MAX: usize = 32;

/// Something that a holder has refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    /// An object that differs from the signed index, as `plural/name`.
    Object(String),
    Other(String),
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Object(names) => write!(
                f,
                "{names}, which the catalog does not have as its users wrote last"
            ),
            Self::Other(what) => f.write_str(what),
        }
    }
}

/// A seal as this node has it.
#[derive(Debug)]
pub struct Held {
    pub seal: Seal,
    /// `None` after this node was removed from the holders.
    pub keys: Option<Keys>,
    revoked: Revoked,
    /// When this process has taken it.
    pub(super) since: Option<Instant>,
}

impl Held {
    /// The token with this hash, unless it was revoked.
    pub fn token(&self, hash: &str) -> Option<&Token> {
        let token = self.seal.tokens().get(hash);
        token.filter(|_| self.keys.is_some() && !self.revoked.contains_key(hash))
    }
}

/// A whole, with the record that has it.
#[derive(Debug, Clone)]
pub(super) struct Known {
    pub(super) whole: Arc<Whole>,
    pub(super) signer: NodeId,
    pub(super) record: Bytes,
}

impl Known {
    pub(super) fn new(signed: &Signed, whole: Whole) -> Self {
        Self {
            whole: Arc::new(whole),
            signer: signed.signer,
            record: records::write(signed),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct App {
    /// The highest whole that this node's replica has had. No lower one counts again.
    pub(super) known: Option<Known>,
    /// This node's last write and its revision, until the replica has it.
    pub(super) ahead: Option<(Known, Revision)>,
    pub(super) is_unsaved: bool,
    custody: Custody,
}

impl App {
    pub(super) fn number(&self) -> u64 {
        self.known.as_ref().map_or(0, |known| known.whole.number)
    }
}

/// What the catalog has under the key of an object.
#[derive(Debug)]
pub enum Found {
    /// The object that the whole lists. Its values are sealed.
    Signed(Value),
    /// Nothing, and nothing is missing.
    Absent,
    /// Something else, or nothing although the whole needs it.
    Unsigned(Option<Entry>),
}

/// The whole of an application at one moment.
pub struct View<'a> {
    /// The signed index.
    pub whole: Arc<Whole>,
    /// The seal, with its keys.
    pub held: Arc<Held>,
    /// Its namespace.
    pub holding: &'a Holding,
    catalog: &'a Catalog,
}

impl View<'_> {
    /// Reads an object of the whole.
    pub fn find(&self, key: &str) -> Found {
        let group = self.catalog.group_of(&self.whole.app);
        let Some(entry) = self.catalog.get(group, key) else {
            return match self.whole.objects.get(key) {
                Some(listed) if listed.is_needed => Found::Unsigned(None),
                _ => Found::Absent,
            };
        };
        let object = serde_json::from_slice(&entry.value).ok();
        let signed = object.as_ref().and_then(signed_replicas);
        let believed = (object.zip(self.held.keys.as_ref()))
            .and_then(|(object, keys)| self.whole.believe(keys, key, object, false));
        match believed {
            Some(mut object) => {
                set_revision(&mut object, entry.modified.number());
                if let Some(signed) = signed.filter(|signed| object["spec"]["replicas"] != *signed)
                {
                    object["spec"]["replicas"] = self.scaled(&object).unwrap_or(signed).into();
                }
                Found::Signed(object)
            }
            None => Found::Unsigned(Some(entry)),
        }
    }

    /// The replicas that the leader shows for an autoscaler, within its signed limits.
    fn scaled(&self, object: &Value) -> Option<u64> {
        let scaler = self.signed(self.whole.scaler_of(object)?)?;
        let Scaler { least, most, .. } = Scaler::read(&scaler)?;
        Some(object["spec"]["replicas"].as_u64()?.max(least).min(most))
    }

    /// An object, if it is signed.
    pub fn signed(&self, key: &str) -> Option<Value> {
        match self.find(key) {
            Found::Signed(object) => Some(object),
            _ => None,
        }
    }

    /// The same for the Application.
    pub fn application(&self) -> Option<Value> {
        self.signed(&records::app_key(&self.whole.app))
    }
}

/// One sealed namespace at a holder.
#[derive(Debug)]
pub struct Holding {
    /// Its name.
    pub namespace: String,
    /// What all holdings share.
    pub own: Arc<Own>,
    place: PathBuf,
    held: RwLock<Arc<Held>>,
    pub(super) apps: Mutex<BTreeMap<String, App>>,
    /// The writes of each application.
    pub(super) turns: Turns,
    /// Held while a file is written.
    saving: tokio::sync::Mutex<()>,
    /// Held while a user's change of the seal is made.
    pub changing: tokio::sync::Mutex<()>,
    /// The keys of the unverified objects that have last kept the plain objects from their sites.
    pub blocking: Mutex<Vec<String>>,
    reports: Mutex<BTreeMap<Report, Instant>>,
}

impl Holding {
    fn new(
        own: &Arc<Own>,
        place: PathBuf,
        seal: Seal,
        file: SealFile,
        since: Option<Instant>,
    ) -> Self {
        Self {
            namespace: seal.namespace().to_owned(),
            held: RwLock::new(Arc::new(Held {
                keys: seal.keys(&own.signer),
                seal,
                revoked: file.revoked,
                since,
            })),
            own: Arc::clone(own),
            place,
            apps: Mutex::default(),
            turns: Turns::default(),
            saving: tokio::sync::Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            blocking: Mutex::default(),
            reports: Mutex::default(),
        }
    }

    pub(super) fn read(own: &Arc<Own>, place: PathBuf) -> anyhow::Result<Self> {
        let ((file, apps), damaged) = (files::read_all(&place)?, files::unusable(&place));
        let seal = Seal::read(file.seal.clone()).context(damaged.clone())?;
        let holding = Self::new(own, place, seal, file, None);
        for (name, AppFile { whole, custody }) in apps {
            let read = |signed: Signed| Some(Known::new(&signed, signed.read(Purpose::Whole)?));
            let known = whole.map(|signed| read(signed).context(damaged.clone()));
            let app = App {
                known: known.transpose()?,
                custody,
                ..App::default()
            };
            holding.apps.lock().insert(name, app);
        }
        Ok(holding)
    }

    pub(super) async fn create(
        own: &Arc<Own>,
        place: PathBuf,
        seal: Seal,
        custody: BTreeMap<String, Custody>,
    ) -> anyhow::Result<Self> {
        let file = SealFile {
            seal: seal.signed().clone(),
            revoked: BTreeMap::new(),
        };
        files::write_seal(&place, &file).await?;
        let holding = Self::new(own, place, seal, file, Some(Instant::now()));
        holding.recover(custody).await?;
        Ok(holding)
    }

    /// Takes the custodies of a mark that are newer than those in this node's files.
    pub async fn recover(&self, marked: BTreeMap<String, Custody>) -> anyhow::Result<()> {
        for (name, marked) in marked {
            self.apps.lock().entry(name.clone()).or_default();
            let take = |own: &mut Custody| {
                if *own == Custody::default()
                    || (marked.number, marked.serial) > (own.number, own.serial)
                {
                    *own = marked;
                }
            };
            self.save(&name, take).await?;
        }
        Ok(())
    }

    /// The present seal.
    pub fn held(&self) -> Arc<Held> {
        Arc::clone(&self.held.read())
    }

    /// Merges another version into the present seal. Returns whether this node trusts that version.
    pub async fn take(&self, other: &Seal, brought_by: Option<&NodeId>) -> anyhow::Result<bool> {
        let _saving = self.saving.lock().await;
        let old = self.held();
        if !old.seal.trusts(other, brought_by) {
            return Ok(false);
        }
        let seal = (old.seal).merged(other, &self.own.signer, &old.revoked, now(), rand::random());
        if seal.signed() == old.seal.signed() {
            return Ok(true);
        }
        let (tokens, mut revoked) = (old.seal.tokens().iter(), old.revoked.clone());
        let gone = tokens.filter(|(hash, _)| !seal.tokens().contains_key(*hash));
        revoked.extend(gone.map(|(hash, token)| (hash.clone(), token.expires_at)));
        revoked.retain(|_, end| now() < *end);
        let file = SealFile {
            seal: seal.signed().clone(),
            revoked,
        };
        files::write_seal(&self.place, &file).await?;
        if seal.holders() != old.seal.holders() {
            let (namespace, holders) = (&self.namespace, seal.holders());
            info!(namespace, ?holders, "a sealed namespace has other holders");
        }
        *self.held.write() = Arc::new(Held {
            keys: seal.keys(&self.own.signer),
            seal,
            revoked: file.revoked,
            since: Some(Instant::now()),
        });
        self.own.changed.send_replace(());
        Ok(true)
    }

    /// Merges the seal in this node's replica. Returns whether both have the same one.
    pub async fn follow(&self, catalog: &Catalog) -> bool {
        let recorded = recorded(catalog, &self.namespace);
        if recorded.as_ref() == Some(self.held().seal.signed()) {
            return true;
        }
        let Some(seal) = recorded.and_then(Seal::read) else {
            return false;
        };
        if let Err(error) = self.take(&seal, None).await {
            warn!(error = format!("{error:#}"), "a newer seal is not taken");
        }
        seal.signed() == self.held().seal.signed()
    }

    /// Takes the whole in a record if it is not lower than the known one, and `trusts` its signer.
    pub(super) fn learn(&self, name: &str, record: &Bytes, trusts: impl Fn(&NodeId) -> bool) {
        let is_known = |app: &App| app.known.as_ref().is_some_and(|one| one.record == *record);
        if self.apps.lock().get(name).is_some_and(is_known) {
            return;
        }
        let signed = serde_json::from_slice::<Signed>(record).ok();
        let Some(signed) = signed.filter(|signed| trusts(&signed.signer)) else {
            return;
        };
        let expected = (self.held().seal.id(), AppKey::new(&self.namespace, name));
        let whole = signed.read::<Whole>(Purpose::Whole);
        if let Some(whole) = whole.filter(|one| (one.seal, &one.app) == (expected.0, &expected.1)) {
            let mut apps = self.apps.lock();
            let app = apps.entry(name.to_owned()).or_default();
            if whole.number >= app.number() {
                if whole.accepted > Some(app.number()) {
                    self.reports.lock().clear();
                }
                (app.known, app.is_unsaved) = (Some(Known::new(&signed, whole)), true);
            }
        }
    }

    /// The highest whole of an application, and the entry that the replica has for it.
    pub(super) fn known(&self, catalog: &Catalog, app: &AppKey) -> (Option<Known>, Option<Entry>) {
        let entry = catalog.entry(&records::whole_key(app));
        if let Some(entry) = &entry {
            let held = self.held();
            self.learn(&app.name, &entry.value, |signer| held.seal.has(signer));
        }
        let apps = self.apps.lock();
        (apps.get(&app.name).and_then(|app| app.known.clone()), entry)
    }

    /// Reads records of an application together with the whole that they belong to.
    pub fn view<T>(&self, catalog: &Catalog, app: &AppKey, read: impl Fn(&View<'_>) -> T) -> T {
        let record = |entry: Option<Entry>| entry.map(|entry| entry.value);
        loop {
            let ((known, before), held) = (self.known(catalog, app), self.held());
            let empty = || Arc::new(Whole::empty(held.seal.id(), app.clone()));
            let whole = known.map_or_else(empty, |known| known.whole);
            let found = read(&View {
                whole,
                held,
                holding: self,
                catalog,
            });
            let after = catalog.entry(&records::whole_key(app));
            if record(before) == record(after) {
                return found;
            }
        }
    }

    /// Waits for the newest seal and whole. What does not match afterwards was not just late.
    pub async fn catch_up(&self, catalog: &Catalog, app: &AppKey) -> Result<(), ReadError> {
        let ahead = (self.apps.lock().get(&app.name)).and_then(|app| app.ahead.clone());
        let groups = [GroupId::META, catalog.group_of(app)];
        catalog.catch_up(&groups).await?;
        self.follow(catalog).await;
        self.known(catalog, app);
        if let (Some((written, at)), Some(app)) = (ahead, self.apps.lock().get_mut(&app.name)) {
            app.ahead.take_if(|(_, newest)| *newest == at);
            if written.whole.number > app.number() {
                (app.known, app.is_unsaved) = (Some(written), true);
            }
        }
        Ok(())
    }

    pub(super) fn app_of(&self, uid: AppUid) -> Option<AppKey> {
        let apps = self.apps.lock();
        let mut wholes = apps.values().filter_map(|app| app.known.as_ref());
        let found = wholes.find(|known| known.whole.uid == Some(uid));
        found.map(|known| known.whole.app.clone())
    }

    /// What this site knows about the data of an application.
    pub fn custody(&self, name: &str) -> Custody {
        let apps = self.apps.lock();
        (apps.get(name).map(|app| app.custody.clone())).unwrap_or_default()
    }

    /// The same for all applications that have had data here.
    pub fn custodies(&self) -> BTreeMap<String, Custody> {
        let apps = self.apps.lock();
        let all = apps
            .iter()
            .filter(|(_, app)| app.custody != Custody::default());
        all.map(|(name, app)| (name.clone(), app.custody.clone()))
            .collect()
    }

    /// Changes a custody. When this returns, the change and the highest whole are on disk.
    pub async fn save<T>(
        &self,
        name: &str,
        change: impl FnOnce(&mut Custody) -> T,
    ) -> anyhow::Result<T> {
        let _saving = self.saving.lock().await;
        let mut custody = self.custody(name);
        let result = change(&mut custody);
        custody.serial += u64::from(custody != self.custody(name));
        let known = match self.apps.lock().get(name) {
            Some(app) if app.is_unsaved || app.custody != custody => app.known.clone(),
            // An application without a whole has no data to speak of.
            _ => return Ok(result),
        };
        let whole = known
            .as_ref()
            .map(|one| records::read("a whole", &one.record));
        let file = AppFile {
            whole: whole.transpose()?,
            custody,
        };
        files::write_app(&self.place, name, &file).await?;
        if let Some(app) = self.apps.lock().get_mut(name) {
            let record = |known: &Option<Known>| known.as_ref().map(|one| one.record.clone());
            app.is_unsaved = record(&app.known) != record(&known);
            app.custody = file.custody;
        }
        Ok(result)
    }

    /// Notes a refusal for `doctor`, and logs it once. The text follows "has refused".
    pub fn report(&self, what: impl std::fmt::Display) {
        self.note(Report::Other, &what.to_string());
    }

    fn note(&self, kind: fn(String) -> Report, text: &str) {
        let what = kind(format!("{:.400}", krake_kube_api::error::escaped(text)));
        let mut reports = self.reports.lock();
        reports.retain(|_, at| at.elapsed() < REPORTED_TIME);
        if (reports.len() < REPORTS_MAX || reports.contains_key(&what))
            && reports.insert(what.clone(), Instant::now()).is_none()
        {
            warn!(
                "this site has refused in the sealed namespace {}: {what}",
                self.namespace
            );
        }
    }

    /// Reports that the catalog has an object that the whole does not list, or lacks one.
    pub fn report_object(&self, key: &str) {
        self.note(Report::Object, &title_of(key));
    }

    /// The recent refusals in one text.
    pub(super) fn reports(&self) -> Option<String> {
        let (mut objects, mut all) = (Vec::new(), Vec::new());
        for (report, _) in self
            .reports
            .lock()
            .iter()
            .filter(|(_, at)| at.elapsed() < REPORTED_TIME)
        {
            match report.clone() {
                Report::Object(name) => objects.push(name),
                Report::Other(what) => all.push(what),
            }
        }
        if !objects.is_empty() {
            all.insert(0, Report::Object(objects.join(", ")).to_string());
        }
        (!all.is_empty()).then(|| all.join("; "))
    }
}

/// The object with this key, as `plural/name`.
pub fn title_of(key: &str) -> String {
    let plural = records::plain_resource(key).map(|(_, plural)| plural);
    let plural = plural.or(key.split('/').next()).unwrap_or_default();
    format!("{plural}/{}", records::object_names(key).1)
}
