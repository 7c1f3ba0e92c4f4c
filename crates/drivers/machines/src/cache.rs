//! The units of a backend in memory. One loop keeps them up to date.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use krake_driver::{Answered, BackendError, Code, Observed};
use krake_model::AppUid;
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::Instant;

use crate::judge::Marked;
use crate::mark::Mark;
use crate::platform::{Platform, State, Unit};

/// How long a call waits for the first list.
const FIRST_TIME: Duration = Duration::from_secs(10);
/// The pause after a list has failed.
const FAILED_PAUSE: Duration = Duration::from_secs(2);
/// The shortest pause between two lists.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) unit: Unit,
    /// `None` if the unit has no mark, or one that this version cannot read.
    pub(crate) mark: Option<Mark>,
    changed_at: Instant,
    answered: Answered,
    /// How it was last announced. Deadlines pass without a change of the unit.
    observed: Option<Observed>,
}

impl Entry {
    pub(crate) fn marked(&self) -> Option<Marked<'_>> {
        Some(Marked {
            unit: &self.unit,
            mark: self.mark.as_ref()?,
            unchanged: self.changed_at.elapsed(),
            answered: self.answered.as_deref(),
        })
    }

    /// The unit, if it is a copy and not a kept volume.
    pub(crate) fn copy(&self) -> Option<Marked<'_>> {
        self.marked().filter(|marked| marked.mark.kept.is_none())
    }

    fn is_busy(&self) -> bool {
        let starts = |one: &crate::Instance| {
            one.state == State::Changing || (one.state == State::Running && one.address.is_none())
        };
        let is_recent = self.changed_at.elapsed() < crate::judge::DEADLINE;
        is_recent && (self.unit.progress.is_working() || self.unit.instances.iter().any(starts))
    }
}

#[derive(Debug, Default)]
struct Known {
    units: BTreeMap<String, Entry>,
    /// The outcome of the last list.
    listed: Option<Result<(), BackendError>>,
    /// When single units were read. A list that has begun before is older.
    read_at: BTreeMap<String, Instant>,
    answered: Answered,
}

pub(crate) struct Cache {
    pub(crate) platform: Arc<dyn Platform>,
    known: watch::Sender<Known>,
    pub(crate) changes: broadcast::Sender<AppUid>,
    /// Tells that machines have changed.
    pub(crate) rewired: Notify,
    /// The same, for the sources that their neighbours admit.
    pub(crate) readdressed: Notify,
    /// Tells that a unit has become busy.
    stirred: Arc<Notify>,
}

impl Cache {
    /// Starts the loop, which ends when the cache is dropped.
    pub(crate) fn follow(platform: Arc<dyn Platform>, prefix: String) -> Arc<Self> {
        let cache = Arc::new(Self {
            platform,
            known: watch::Sender::default(),
            changes: broadcast::channel(4096).0,
            rewired: Notify::new(),
            readdressed: Notify::new(),
            stirred: Arc::default(),
        });
        tokio::spawn(follow(Arc::downgrade(&cache), prefix));
        cache
    }

    fn put(&self, known: &mut Known, name: &str, unit: Option<Unit>) {
        let before = known.units.remove(name);
        let entry = unit.map(|unit| {
            let same = before.as_ref().filter(|before| before.unit == unit);
            let mut entry = same.cloned().unwrap_or_else(|| Entry {
                mark: unit.mark.as_deref().and_then(Mark::read),
                unit,
                changed_at: Instant::now(),
                answered: None,
                observed: None,
            });
            entry.answered.clone_from(&known.answered);
            entry.observed = entry.copy().map(Marked::observe);
            entry
        });
        let [old, new] = [&before, &entry]
            .map(|entry| entry.as_ref().map(|entry| (&entry.unit, &entry.observed)));
        if old != new {
            for mark in before
                .iter()
                .chain(&entry)
                .filter_map(|entry| entry.mark.as_ref())
            {
                // An error only means that there is no receiver.
                let _ = self.changes.send(mark.uid);
            }
            self.rewired.notify_one();
            self.readdressed.notify_one();
        }
        known
            .units
            .extend(entry.map(|entry| (name.to_owned(), entry)));
    }

    /// Judges all units again if the gateway has news.
    pub(crate) fn note_answers(&self, answered: Answered) {
        self.known.send_if_modified(|known| {
            if std::mem::replace(&mut known.answered, answered) == known.answered {
                return false;
            }
            for unit in Vec::from_iter(known.units.values().map(|entry| entry.unit.clone())) {
                self.put(known, &unit.name.clone(), Some(unit));
            }
            true
        });
    }

    /// Whether a gateway tries the ports of new machines.
    pub(crate) fn has_checker(&self) -> bool {
        self.known.borrow().answered.is_some()
    }

    /// Reads a unit again after it was changed.
    pub(crate) async fn refresh(&self, name: &str) -> Result<Option<Entry>, BackendError> {
        let unit = self.platform.read(name).await?;
        self.known.send_modify(|known| {
            self.put(known, name, unit);
            known.read_at.insert(name.to_owned(), Instant::now());
        });
        self.stirred.notify_one();
        Ok(self.known.borrow().units.get(name).cloned())
    }

    /// Counts a new attempt as a change, so that it gets its own time.
    pub(crate) fn restart_clock(&self, name: &str) {
        self.known.send_modify(|known| {
            known
                .units
                .entry(name.to_owned())
                .and_modify(|entry| entry.changed_at = Instant::now());
        });
    }

    /// Looks at all units.
    ///
    /// # Errors
    /// While the backend cannot be listed, so that it never looks empty.
    pub(crate) async fn look<T>(
        &self,
        look: impl FnOnce(&BTreeMap<String, Entry>) -> T,
    ) -> Result<T, BackendError> {
        let mut known = self.known.subscribe();
        let known =
            tokio::time::timeout(FIRST_TIME, known.wait_for(|known| known.listed.is_some())).await;
        let Ok(Ok(known)) = known else {
            return Err(BackendError::new(
                Code::Unreachable,
                "the backend has not listed its machines yet",
            ));
        };
        known
            .listed
            .clone()
            .unwrap_or(Ok(()))
            .map(|()| look(&known.units))
    }
}

async fn follow(cache: Weak<Cache>, prefix: String) {
    while let Some(own) = cache.upgrade() {
        let (platform, stirred, begun) = (
            Arc::clone(&own.platform),
            Arc::clone(&own.stirred),
            Instant::now(),
        );
        let listed = platform.list(&prefix).await;
        let has_failed = listed.is_err();
        own.known.send_modify(|known| {
            known.read_at.retain(|_, at| *at >= begun);
            known.listed = Some(match listed {
                Err(error) => Err(BackendError::new(Code::Unreachable, error.message)),
                Ok(units) => {
                    let mut all: BTreeMap<String, Option<Unit>> = known
                        .units
                        .keys()
                        .map(|name| (name.clone(), None))
                        .collect();
                    all.extend(
                        units
                            .into_iter()
                            .map(|unit| (unit.name.clone(), Some(unit))),
                    );
                    all.retain(|name, _| !known.read_at.contains_key(name));
                    all.into_iter()
                        .for_each(|(name, unit)| own.put(known, &name, unit));
                    Ok(())
                }
            });
        });
        let is_busy = own.known.borrow().units.values().any(Entry::is_busy);
        drop(own);
        tokio::time::sleep(if has_failed { FAILED_PAUSE } else { PAUSE }).await;
        if !has_failed {
            tokio::select! {
                () = platform.changed(is_busy) => {}
                () = stirred.notified(), if !is_busy => {}
            }
        }
    }
}
