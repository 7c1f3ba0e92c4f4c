//! The state of a unit, and what it needs. Pure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use krake_driver::{BackendError, Code, Observed, Phase};

use crate::mark::{Mark, Part};
use crate::platform::{Instance, Progress, State, Unit};

/// How long a backend may work on a unit without any change. Nova waits without end for a machine
/// whose host has died.
pub(crate) const DEADLINE: Duration = Duration::from_secs(600);
/// How long a unit that has failed stays as it is, before it is built again.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(60);

/// A unit with its mark.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Marked<'a> {
    pub(crate) unit: &'a Unit,
    pub(crate) mark: &'a Mark,
    /// The time since it has last changed.
    pub(crate) unchanged: Duration,
}

/// Something that is built as a whole: one machine, or a stack.
#[derive(Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) name: String,
    pub(crate) part: &'a Part,
    pub(crate) instances: Vec<&'a Instance>,
    pub(crate) has_data: bool,
    /// Why it does not run, if waiting does not help.
    pub(crate) fault: Option<String>,
}

impl Piece<'_> {
    fn runs(&self, unit: &Unit) -> bool {
        let runs = |one: &&Instance| one.state == State::Running && one.address.is_some();
        let exists = match self.part.replicas {
            Some(_) => !self.instances.is_empty(),
            None => self.has_data || unit.progress == Progress::Done || !self.instances.is_empty(),
        };
        exists && self.fault.is_none() && self.instances.iter().all(runs)
    }
}

impl<'a> Marked<'a> {
    /// Why the work on the unit has failed.
    pub(crate) fn failure(self) -> Option<BackendError> {
        let is_changing = self
            .unit
            .instances
            .iter()
            .any(|one| one.state == State::Changing);
        match &self.unit.progress {
            Progress::Failed(error) => Some(error.clone()),
            progress
                if (*progress == Progress::Working || is_changing) && self.unchanged > DEADLINE =>
            {
                let minutes = DEADLINE.as_secs() / 60;
                Some(BackendError::new(
                    Code::NoCapacity,
                    format!("the backend has made no progress for {minutes} minutes"),
                ))
            }
            _ => None,
        }
    }

    pub(crate) fn pieces(self) -> Vec<Piece<'a>> {
        let is_settled = self.unit.progress == Progress::Done;
        let mut pieces = Vec::new();
        for (part, name) in self
            .mark
            .parts
            .iter()
            .flat_map(|part| part.pieces().into_iter().map(move |name| (part, name)))
        {
            let is_own = |one: &&Instance| {
                one.part == part.name && (part.replicas.is_none() || one.name == name)
            };
            let instances: Vec<&Instance> = self.unit.instances.iter().filter(is_own).collect();
            // A machine that is powered on may have written. A stack may also have other disks.
            let has_run = instances.iter().any(|one| one.state == State::Running)
                || (part.replicas.is_none() && is_settled);
            let has_data = part.keeps_disk && (has_run || self.mark.data.contains(&name));
            let broken = instances.iter().find_map(|one| match &one.state {
                State::Broken(why) => Some(format!("is broken: {why}")),
                _ => None,
            });
            let is_missing =
                instances.is_empty() && part.replicas.is_some() && (is_settled || has_data);
            let fault = broken.or_else(|| is_missing.then(|| "is missing".to_owned()));
            pieces.push(Piece {
                name,
                part,
                instances,
                has_data,
                fault,
            });
        }
        pieces
    }

    /// The names of the pieces that have data.
    pub(crate) fn data(self) -> BTreeSet<String> {
        self.pieces()
            .into_iter()
            .filter(|piece| piece.has_data)
            .map(|piece| piece.name)
            .collect()
    }

    /// Whether the backend may be building a stack. Heat stores a mark by an update, and an update
    /// cancels the work on nested stacks.
    pub(crate) fn builds_stack(self) -> bool {
        let has_stack = self.mark.parts.iter().any(|part| part.replicas.is_none());
        has_stack && self.unit.progress == Progress::Working
    }

    /// The manifest by whose name the data of the whole unit is known.
    pub(crate) fn claim(self) -> Option<&'a Part> {
        self.pieces()
            .into_iter()
            .find(|piece| piece.has_data)
            .map(|piece| piece.part)
    }

    /// The pieces without data that have to be rebuilt now.
    pub(crate) fn to_rebuild(self) -> BTreeSet<String> {
        let has_failed = self.failure().is_some();
        let is_due = if has_failed {
            self.unchanged > RETRY_AFTER
        } else {
            self.unit.progress == Progress::Done
        };
        let pieces = self
            .pieces()
            .into_iter()
            .filter(|piece| is_due && !piece.has_data);
        pieces
            .filter(|piece| piece.fault.is_some() || (has_failed && !piece.runs(self.unit)))
            .map(|piece| piece.name)
            .collect()
    }

    /// Whether the last build has to be continued or repeated.
    pub(crate) fn needs_build(self) -> bool {
        let is_sound = || {
            self.pieces()
                .iter()
                .all(|piece| !piece.has_data || piece.fault.is_none())
        };
        let retries = self.failure().is_some() && self.unchanged > RETRY_AFTER && is_sound();
        self.unit.progress == Progress::Incomplete || retries || !self.to_rebuild().is_empty()
    }

    /// The machines that have to be started.
    pub(crate) fn stopped(self) -> impl Iterator<Item = &'a Instance> {
        let instances = self
            .unit
            .instances
            .iter()
            .filter(move |_| self.unit.progress != Progress::Working);
        instances.filter(|one| one.state == State::Stopped)
    }

    pub(crate) fn observe(self) -> Observed {
        let (mark, pieces, failure) = (self.mark, self.pieces(), self.failure());
        let mut observed = Observed::new(mark.uid, mark.app.clone(), mark.epoch);
        observed.namespace.clone_from(&self.unit.name);
        observed.wanted = pieces.len() as u32;
        observed.ready = pieces.iter().filter(|piece| piece.runs(self.unit)).count() as u32;
        observed
            .claims
            .extend(self.claim().map(|part| part.name.clone()));
        observed.has_data = !observed.claims.is_empty();
        let waiting = pieces
            .iter()
            .filter(|piece| !piece.runs(self.unit))
            .min_by_key(|piece| piece.fault.is_none());
        let reason = waiting.map(|piece| {
            let state = piece
                .instances
                .iter()
                .map(|one| &one.state)
                .find(|state| **state != State::Running);
            let why = match (&piece.fault, state) {
                (Some(fault), _) if piece.has_data => {
                    format!("{fault}; it has data, so it is not rebuilt")
                }
                (Some(fault), _) => fault.clone(),
                (None, Some(State::Stopped)) => "is powered off".to_owned(),
                (None, None) if !piece.instances.is_empty() => "has no address yet".to_owned(),
                (None, _) => "is starting".to_owned(),
            };
            format!("machine {} {why}", piece.name)
        });
        let is_damaged = waiting.is_some_and(|piece| piece.has_data && piece.fault.is_some());
        // A stack may have more to build than its machines.
        let awaits_stack = pieces
            .iter()
            .any(|piece| piece.part.replicas.is_none() && !mark.data.contains(&piece.name));
        let is_built = self.unit.progress == Progress::Done
            || (self.unit.progress == Progress::Working && !awaits_stack);
        (observed.phase, observed.message) = match failure.filter(|_| !is_damaged) {
            Some(failure) => {
                observed.homeless = failure.code.elsewhere() && !observed.has_data;
                (Phase::Degraded, Some(failure.message))
            }
            None if waiting.is_some_and(|piece| piece.fault.is_some()) => (Phase::Degraded, reason),
            None if waiting.is_none() && is_built => (Phase::Ready, None),
            None => (Phase::Progressing, reason),
        };
        observed.continues = self.unit.progress == Progress::Incomplete
            || (self.data() != mark.data && !self.builds_stack());
        observed.drifted = self.needs_build() || self.stopped().next().is_some();
        for piece in &pieces {
            let addresses = piece.instances.iter().filter_map(|one| one.public_address);
            let addresses = addresses.flat_map(|ip| {
                piece
                    .part
                    .ports
                    .iter()
                    .map(move |port| SocketAddr::new(ip, port.port).to_string())
            });
            for address in addresses.take(8) {
                observed
                    .services
                    .entry(piece.part.name.clone())
                    .or_default()
                    .push(address);
            }
        }
        observed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_is_marked_and_ready_only_after_it_is_built() {
        let mut mark = Mark {
            uid: "00000000-0000-0000-0000-000000000001".parse().unwrap(),
            app: krake_model::AppKey::new("default", "legacy"),
            epoch: krake_model::Epoch::default(),
            parts: vec![Part {
                name: "legacy".into(),
                replicas: None,
                keeps_disk: true,
                disk: 0,
                build: String::new(),
                ports: Vec::new(),
            }],
            data: BTreeSet::new(),
            kept: None,
            is_off: false,
            is_aside: false,
        };
        let seen = |mark: &Mark, progress| {
            let unit = Unit {
                name: "unit".into(),
                id: "1".into(),
                mark: None,
                progress,
                instances: vec![Instance {
                    name: "server".into(),
                    part: "legacy".into(),
                    id: "2".into(),
                    state: State::Running,
                    address: Some([10, 0, 0, 1].into()),
                    public_address: None,
                    created: None,
                }],
            };
            let marked = Marked {
                unit: &unit,
                mark,
                unchanged: Duration::ZERO,
            };
            let seen = marked.observe();
            (seen.phase, seen.has_data, seen.continues)
        };
        assert_eq!(
            seen(&mark, Progress::Working),
            (Phase::Progressing, true, false)
        );
        assert_eq!(seen(&mark, Progress::Done), (Phase::Ready, true, true));
        mark.data.insert("legacy".into());
        assert_eq!(seen(&mark, Progress::Working), (Phase::Ready, true, false));
    }
}
