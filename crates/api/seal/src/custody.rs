//! Which holder has the newest data of an application.
//!
//! The catalog says so too, but is not believed. So one holder at a time is the *keeper*, and each
//! has on its own disk whether it is. A keeper hands the data over when its last pass is done. Only
//! a user's word, or a standby that is young enough, makes a new keeper without the old one.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::application::{ApplicationSpec, PinVolumes};
use krake_model::transfer::{Stage, Transfer, TransferReport};
use krake_model::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// What a start from a standby may take beside the times in the spec: the end of the old copy's
/// lease, and an election.
const PROMOTION_TIME: Duration = Duration::from_secs(600);
/// The default of `standby.every`.
const EVERY: Duration = Duration::from_secs(300);
/// How many numbers a promotion skips. Hand-overs that the standby has missed may have used them.
const PROMOTION_GAP: u64 = 1 << 16;

/// What a holder tells another one about the data of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Standing {
    /// See [`Custody::number`].
    pub number: u64,
    /// Whether it is the keeper, as far as it knows.
    pub is_keeper: bool,
    /// Whether it has volumes of the application.
    pub has_data: bool,
    /// The claims that it has last sent.
    pub claims: BTreeSet<String>,
}

/// The volumes that a transfer has brought completely.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Received {
    transfer: String,
    claims: BTreeSet<String>,
    /// The time that a standby shows. `None` after a last pass.
    captured_at: Option<Timestamp>,
}

/// What a holder has on its disk about the data of one application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Custody {
    /// The highest number of a keeper that it knows. Each keeper has a higher one than the last.
    pub number: u64,
    /// The backend with the data, if this holder is the keeper.
    pub backend: Option<String>,
    /// The claims of the keeper, as it has last sent them.
    pub claims: BTreeSet<String>,
    /// The transfers that have begun a last pass from here since the last start.
    pub stopped: BTreeSet<String>,
    /// The transfer whose last pass from here is done, and its receiver.
    pub sent: Option<(String, NodeId)>,
    /// The transfer that may write here, and its sender.
    pub source: Option<(String, NodeId)>,
    received: Option<Received>,
    /// The transfer whose volumes this holder has last taken, as the keeper or only to keep them.
    pub taken: Option<String>,
    /// The `requestedAt` of the last pin whose word was carried out.
    spent: Option<String>,
    /// Set if this holder has lost its files, and no mark says whether its volumes are the newest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unsure: bool,
    /// Rises with each change, so that an old copy of the holder's files is recognised.
    pub serial: u64,
}

/// The volumes with which a copy starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Those that it had last.
    Own,
    /// Empty ones.
    Empty,
    /// The newest kept ones, whatever their age.
    Kept,
}

/// What a site asks before it starts a copy with volumes.
#[derive(Clone, Debug)]
pub struct Question<'a> {
    /// The backend.
    pub backend: &'a str,
    /// Its user's word: see [`Custody::word`].
    pub word: Option<PinVolumes>,
    /// The other places with their answers. `None`: it has not answered.
    pub others: &'a [(String, Option<Standing>)],
    /// Whether the manifests show that it has volumes. Otherwise only an operator may create some,
    /// and a holder that is silent does not stop a failover.
    pub is_certain: bool,
    /// Whether a holder was removed that may have had its data.
    pub is_orphaned: bool,
}

/// The highest number among answers.
pub fn highest(others: &[(String, Option<Standing>)]) -> u64 {
    let numbers = others.iter().filter_map(|(_, one)| one.as_ref());
    numbers.map(|one| one.number).max().unwrap_or(0)
}

/// The oldest that a standby may be when it starts without a user. `None`: it never does.
fn age_allowed(spec: &ApplicationSpec) -> Option<Duration> {
    let time = |text: &Option<String>| humantime::parse_duration(text.as_deref()?).ok();
    let standby = spec.standby.as_ref()?;
    let every = time(&standby.every).unwrap_or(EVERY);
    let loss = time(&standby.max_loss).unwrap_or(every.saturating_mul(3));
    let detection = spec.failover.as_ref();
    let detection = detection.and_then(|failover| time(&failover.detect_after));
    let all = [
        loss,
        time(&standby.failover_after)?,
        detection.unwrap_or_default().saturating_mul(2),
    ];
    Some(
        all.into_iter()
            .fold(PROMOTION_TIME, Duration::saturating_add),
    )
}

impl Custody {
    /// What the user's pin says about the volumes at this site, unless that was carried out.
    pub fn word(&self, spec: &ApplicationSpec, site: &str) -> Option<PinVolumes> {
        let pin = spec.placement.as_ref()?.pin.as_ref()?;
        let is_open = pin.site == site && self.spent.as_ref() != Some(&pin.requested_at);
        pin.volumes.filter(|_| is_open)
    }

    /// Notes that the word of the user's pin is carried out.
    pub fn spend(&mut self, spec: &ApplicationSpec) {
        let pin = spec.placement.as_ref().and_then(|one| one.pin.as_ref());
        self.spent = pin.map(|pin| pin.requested_at.clone());
    }

    /// Whether this holder is the keeper, with the data at this backend.
    pub fn keeps_at(&self, backend: &str) -> bool {
        self.backend.as_deref() == Some(backend)
    }

    /// Decides with which volumes a copy starts.
    ///
    /// # Errors
    /// Why it would start without data that may exist.
    pub fn start(&self, question: &Question<'_>) -> Result<Start, String> {
        let others = question.others;
        let has_no_newer = |(_, one): &(String, Option<Standing>)| {
            one.as_ref()
                .is_some_and(|one| !(one.is_keeper && one.has_data))
        };
        match question.word {
            Some(PinVolumes::Empty) => return Ok(Start::Empty),
            Some(PinVolumes::Kept) => return Ok(Start::Kept),
            _ if self.keeps_at(question.backend) && highest(others) <= self.number => {
                return Ok(Start::Own);
            }
            _ if self.is_unsure && others.iter().all(has_no_newer) => return Ok(Start::Own),
            _ => {}
        }
        let has_data = |one: &Option<Standing>| one.as_ref().is_some_and(|one| one.has_data);
        if let Some((place, _)) = others.iter().find(|(_, one)| has_data(one)) {
            return Err(format!("{place} has its data, and has not handed it over"));
        }
        match others.iter().find(|(_, one)| one.is_none()) {
            _ if !question.is_certain => Ok(Start::Empty),
            Some((place, _)) => Err(format!("{place} does not answer, and may have its data")),
            None if question.is_orphaned => Err("a removed holder may have its data".to_owned()),
            None => Ok(Start::Empty),
        }
    }

    /// Makes this holder the keeper, after the one with this number.
    pub fn keep(&mut self, backend: &str, after: u64) {
        self.number = self.number.max(after).saturating_add(1);
        self.backend = Some(backend.to_owned());
        (self.source, self.received, self.is_unsure) = (None, None, false);
    }

    /// Lets the sender of a transfer write here.
    ///
    /// # Errors
    /// Why its data is not the newest.
    pub fn admit(&mut self, transfer: &Transfer, sender: &Standing) -> Result<(), String> {
        let is_rival = self.backend.is_some() && sender.number == self.number;
        if !sender.is_keeper || sender.number < self.number || is_rival {
            return Err(format!("{} does not have the newest data", transfer.from));
        }
        (self.number, self.backend, self.is_unsure) = (sender.number, None, false);
        self.taken.take_if(|id| *id == transfer.id);
        self.source = Some((transfer.id.clone(), transfer.from.node));
        if !sender.claims.is_empty() {
            self.claims.clone_from(&sender.claims);
        }
        Ok(())
    }

    /// Lets the volumes that this holder has sent count as the standby of a transfer.
    ///
    /// # Errors
    /// When it has not sent them to that transfer's sender, or has had newer data since.
    pub fn admit_kept(&mut self, transfer: &Transfer) -> Result<(), String> {
        if self.sent.as_ref().map(|(_, to)| *to) != Some(transfer.from.node) {
            return Err(format!(
                "the kept volumes here are not those that {} got",
                transfer.from
            ));
        }
        self.source = Some((transfer.id.clone(), transfer.from.node));
        self.claims.clear();
        Ok(())
    }

    /// Whether a transfer names all claims of the keeper. A receiver drops the others.
    pub fn is_covered_by(&self, transfer: &Transfer) -> bool {
        (self.claims.iter()).all(|claim| transfer.volumes.contains_key(claim))
    }

    /// Notes what the sending side of a transfer has reported.
    pub fn note_sent(&mut self, transfer: &Transfer, report: &TransferReport) {
        if !report.volumes.is_empty() {
            self.claims = report.volumes.keys().cloned().collect();
        }
        if transfer.stage == Stage::Final && report.is_done && self.is_covered_by(transfer) {
            self.sent = Some((transfer.id.clone(), transfer.to.node));
        }
    }

    /// Forgets that volumes were complete, because a transfer in this stage may change them.
    pub fn doubt_received(&mut self, transfer: Option<&Transfer>) {
        self.received.take_if(|known| {
            transfer.is_none_or(|now| {
                let stage = match known.captured_at {
                    Some(_) => Stage::Promoting,
                    None => Stage::Final,
                };
                (&now.id, now.stage) != (&known.transfer, stage)
                    || !now.volumes.keys().eq(&known.claims)
            })
        });
    }

    /// Notes what the receiving side of a transfer has reported.
    pub fn note_received(&mut self, transfer: &Transfer, report: &TransferReport) {
        // A capture is newer than the volumes that this holder has sent.
        self.sent
            .take_if(|_| report.captured_at.is_some() && transfer.kept.is_none());
        let captured_at = match (transfer.stage, report.captured_at) {
            _ if !report.is_done => return,
            (Stage::Final, _) => None,
            (Stage::Promoting, Some(at)) => Some(at),
            _ => return,
        };
        self.received = Some(Received {
            transfer: transfer.id.clone(),
            claims: transfer.volumes.keys().cloned().collect(),
            captured_at,
        });
    }

    /// The volumes of a transfer and their sender, if all of them have arrived.
    fn complete(&self, transfer: &str) -> Option<(&Received, NodeId)> {
        let (received, (id, sender)) = self.received.as_ref().zip(self.source.as_ref())?;
        let has_all = received.transfer == transfer && received.claims.is_superset(&self.claims);
        (has_all && id == transfer).then_some((received, *sender))
    }

    /// Whether a transfer has brought a complete standby, and this holder is not the keeper.
    pub fn has_standby(&self, transfer: &str) -> bool {
        let complete = self.complete(transfer);
        self.backend.is_none() && complete.is_some_and(|(one, _)| one.captured_at.is_some())
    }

    /// Notes that a standby has become kept volumes. No later commit promotes it, because a user
    /// may have deleted them.
    pub fn retire_standby(&mut self, transfer: String) {
        if self.has_standby(&transfer) {
            (self.source, self.received, self.taken) = (None, None, Some(transfer));
        }
    }

    /// Checks that the volumes of a committed transfer may be used. Returns the keeper that has to
    /// hand them over, unless they are a standby.
    ///
    /// # Errors
    /// Why they are incomplete, or too old.
    pub fn commit(
        &self,
        transfer: &str,
        (spec, site): (&ApplicationSpec, &str),
        now: Timestamp,
    ) -> Result<Option<NodeId>, String> {
        let Some((received, sender)) = self.complete(transfer) else {
            return Err("this site has not received all of its volumes".to_owned());
        };
        let Some(at) = received.captured_at else {
            return Ok(Some(sender));
        };
        let age = Duration::from_millis(now.millis_since(at));
        if self.word(spec, site) == Some(PinVolumes::Standby) || Some(age) <= age_allowed(spec) {
            return Ok(None);
        }
        Err(format!(
            "its standby is from {}, and only --use-standby starts it",
            at.to_seconds_string()
        ))
    }

    /// Checks that a standby may start without confirmation. Returns the number for [`Self::keep`].
    ///
    /// # Errors
    /// When the keeper answers.
    pub fn promote(&self, others: &[(String, Option<Standing>)]) -> Result<u64, String> {
        let is_newer = |one: &Standing| one.is_keeper && one.has_data && one.number >= self.number;
        match others.iter().find(|(_, one)| one.iter().any(is_newer)) {
            Some((keeper, _)) => Err(format!(
                "{keeper} answers, and has newer data than the standby. --use-standby starts that anyway"
            )),
            None => {
                // The upper 32 bits order the keepers that users have chosen.
                let last = highest(others).max(self.number);
                let limit = last | u64::from(u32::MAX);
                Ok(last.saturating_add(PROMOTION_GAP).min(limit))
            }
        }
    }

    /// Gives the data to the receiver of a transfer. Returns the number of this keeper.
    ///
    /// # Errors
    /// When the last pass of that transfer is not done.
    pub fn hand_over(&mut self, transfer: &str, to: NodeId) -> Result<u64, String> {
        if self.sent != Some((transfer.to_owned(), to)) {
            return Err("it has not sent all of its data since the last start".to_owned());
        }
        self.backend = None;
        Ok(self.number)
    }
}
