//! The state of a unit, and what it needs. Pure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use krake_driver::{BackendError, Code, Observed, Phase};
use krake_workload::machines::why_not_checked;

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
    /// See [`krake_driver::Answered`].
    pub(crate) answered: Option<&'a BTreeSet<String>>,
}

/// Something that is built as a whole: one machine, or a stack.
#[derive(Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) name: String,
    pub(crate) part: &'a Part,
    pub(crate) instances: Vec<&'a Instance>,
    pub(crate) has_data: bool,
    /// Whether it is of an earlier version, and waits to be rebuilt or resized.
    is_outdated: bool,
    /// The port at which it has to answer, because it is new or resized.
    pub(crate) awaited_port: Option<u16>,
    /// Why it does not run, if waiting does not help.
    pub(crate) fault: Option<String>,
}

impl Piece<'_> {
    fn runs(&self, unit: &Unit) -> bool {
        let runs = |one: &&Instance| one.state.is_on() && one.address.is_some();
        let exists = match self.part.replicas {
            Some(_) => !self.instances.is_empty(),
            None => self.has_data || unit.progress == Progress::Done || !self.instances.is_empty(),
        };
        exists && self.fault.is_none() && self.instances.iter().all(runs)
    }

    fn is_ready(&self, unit: &Unit) -> bool {
        self.runs(unit) && self.awaited_port.is_none()
    }

    fn impairment(&self) -> Option<&str> {
        self.instances.iter().find_map(|one| one.state.impairment())
    }

    /// Why it is not ready, or why that is in doubt.
    fn trouble(&self) -> String {
        let mut states = self.instances.iter().map(|one| &one.state);
        let state = states.find(|state| **state != State::Running);
        let why = match (&self.fault, state) {
            (Some(fault), _) if self.has_data => {
                return format!(
                    "machine {} {fault}; it has data, so it is not rebuilt",
                    self.name
                );
            }
            (Some(why), _) | (None, Some(State::Impaired { why, .. })) => why.as_str(),
            (None, Some(State::Stopped)) => "is powered off",
            (None, None) if self.instances.iter().any(|one| one.address.is_none()) => {
                "has no address yet"
            }
            (None, None) if let Some(port) = self.awaited_port => {
                &format!("does not answer at port {port} yet")
            }
            (None, _) => "is starting",
        };
        format!("machine {} {why}", self.name)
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
            progress if (progress.is_working() || is_changing) && self.unchanged > DEADLINE => {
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
            let has_run = instances.iter().any(|one| one.state.is_on())
                || (part.replicas.is_none() && is_settled);
            // An outdated machine may be of a version whose disks were no data.
            let is_outdated = self.mark.outdated.contains_key(&name);
            let has_data =
                part.keeps_disk && ((has_run && !is_outdated) || self.mark.data.contains(&name));
            // One answer is enough for a stack, because its servers may differ.
            let is_silent = |answered: &BTreeSet<String>| {
                !instances.is_empty() && instances.iter().all(|one| !answered.contains(&one.id))
            };
            let awaited_port = part.checked_port().filter(|_| {
                self.mark.unchecked.contains(&name) && self.answered.is_some_and(is_silent)
            });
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
                is_outdated,
                awaited_port,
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

    /// The names of the pieces that have not been ready since they were built or resized.
    pub(crate) fn unchecked(self) -> BTreeSet<String> {
        let waiting = (self.pieces().into_iter()).filter(|piece| !piece.is_ready(self.unit));
        &BTreeSet::from_iter(waiting.map(|piece| piece.name)) & &self.mark.unchecked
    }

    /// Whether the backend may be building a stack. Heat stores a mark by an update, and an update
    /// cancels the work on nested stacks.
    pub(crate) fn builds_stack(self) -> bool {
        let has_stack = self.mark.parts.iter().any(|part| part.replicas.is_none());
        has_stack && self.unit.progress.is_working()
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
            .filter(|piece| is_due && !piece.has_data && piece.impairment().is_none());
        pieces
            .filter(|piece| piece.fault.is_some() || (has_failed && !piece.runs(self.unit)))
            .map(|piece| piece.name)
            .collect()
    }

    /// The outdated pieces whose turn has come. Those that are not ready lose nothing, so they go
    /// at once. A ready one goes only while all replicas of its manifest are known to be ready.
    pub(crate) fn due(self) -> BTreeSet<String> {
        let (pieces, mut due) = (self.pieces(), BTreeSet::new());
        let is_done = self.unit.progress == Progress::Done;
        let is_idle = is_done || self.failure().is_some();
        // A size that has failed for one machine is not tried on the next. It can be taken back.
        let may_change = |piece: &&Piece<'_>| {
            let is_on =
                piece.fault.is_none() && piece.instances.iter().any(|one| one.state.is_on());
            let is_next = is_done || (is_idle && self.mark.resized.contains(&piece.name));
            piece.is_outdated && (!piece.has_data || (is_on && is_next))
        };
        for replicas in pieces.chunk_by(|one, other| one.part.name == other.part.name) {
            let mut outdated = replicas.iter().filter(may_change);
            let is_sound =
                |piece: &Piece<'_>| piece.is_ready(self.unit) && piece.impairment().is_none();
            if is_idle && replicas.iter().all(is_sound) {
                due.extend(outdated.next().map(|piece| piece.name.clone()));
            } else {
                // One that cannot be seen may run.
                let down = outdated.filter(|piece| {
                    let is_down = !piece.is_ready(self.unit) && piece.impairment().is_none();
                    piece.part.replicas.is_none() || is_down
                });
                due.extend(down.map(|piece| piece.name.clone()));
            }
        }
        due
    }

    /// Whether the last build has to be continued or repeated.
    pub(crate) fn needs_build(self) -> bool {
        let is_sound = || {
            self.pieces()
                .iter()
                .all(|piece| !piece.has_data || piece.fault.is_none())
        };
        let retries = self.failure().is_some() && self.unchanged > RETRY_AFTER && is_sound();
        self.unit.progress == Progress::Incomplete
            || retries
            || !self.to_rebuild().is_empty()
            || !self.due().is_empty()
    }

    /// The machines that have to be started.
    pub(crate) fn stopped(self) -> impl Iterator<Item = &'a Instance> {
        let instances = self
            .unit
            .instances
            .iter()
            .filter(move |_| !self.unit.progress.is_working());
        instances.filter(|one| one.state == State::Stopped)
    }

    /// What a copy waits for, or else a warning. `waiting` is a piece that is not ready.
    fn reason(self, pieces: &[Piece<'_>], waiting: Option<&Piece<'_>>) -> Option<String> {
        let impaired = pieces.iter().find(|piece| piece.impairment().is_some());
        let faulty = waiting.filter(|piece| piece.fault.is_some());
        let trouble = match (faulty.or(impaired), &self.unit.progress) {
            (None, Progress::Advancing(text)) => Some(text.clone()),
            (piece, _) => piece.or(waiting).map(Piece::trouble),
        };
        let rollout = [(false, "rebuilt"), (true, "resized")].map(|(has_data, change)| {
            let waits = |piece: &&Piece<'_>| piece.is_outdated && piece.has_data == has_data;
            let count = pieces.iter().filter(waits).count();
            (count > 0).then(|| format!("machines that wait to be {change}: {count}"))
        });
        trouble
            .into_iter()
            .chain(rollout.into_iter().flatten())
            .reduce(|one, other| format!("{one}; {other}"))
    }

    pub(crate) fn observe(self) -> Observed {
        let (mark, pieces, failure) = (self.mark, self.pieces(), self.failure());
        let mut observed = Observed::new(mark.uid, mark.app.clone(), mark.epoch);
        observed.namespace.clone_from(&self.unit.name);
        observed.wanted = pieces.len() as u32;
        observed.ready = pieces
            .iter()
            .filter(|piece| piece.is_ready(self.unit))
            .count() as u32;
        observed
            .claims
            .extend(self.claim().map(|part| part.name.clone()));
        observed.has_data = !observed.claims.is_empty();
        let waiting = pieces
            .iter()
            .filter(|piece| !piece.is_ready(self.unit))
            .min_by_key(|piece| piece.fault.is_none());
        let reason = self.reason(&pieces, waiting);
        let is_damaged = waiting.is_some_and(|piece| piece.has_data && piece.fault.is_some());
        // A stack may have more to build than its machines.
        let awaits_stack = pieces
            .iter()
            .any(|piece| piece.part.replicas.is_none() && !mark.data.contains(&piece.name));
        let is_built = self.unit.progress == Progress::Done
            || (self.unit.progress.is_working() && !awaits_stack);
        (observed.phase, observed.message) = match failure.filter(|_| !is_damaged) {
            Some(failure) => {
                observed.homeless = failure.code.elsewhere() && !observed.has_data;
                (Phase::Degraded, Some(failure.message))
            }
            None if waiting.is_some_and(|piece| piece.fault.is_some()) => (Phase::Degraded, reason),
            // An answer counts once the mark has it, so that no restart can take it back.
            None if waiting.is_none()
                && is_built
                && mark.outdated.is_empty()
                && mark.unchecked.is_empty() =>
            {
                let have_ports = mark.parts.iter().all(|part| part.checked_port().is_some());
                let warning = why_not_checked(self.answered.is_some(), have_ports);
                observed.warnings.extend(warning.clone());
                (Phase::Ready, reason.or(warning.map(|one| one.message)))
            }
            None => (Phase::Progressing, reason),
        };
        observed.continues = self.unit.progress == Progress::Incomplete
            || !self.due().is_empty()
            || (self.unchecked() != mark.unchecked && self.unit.progress == Progress::Done)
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
    use std::collections::BTreeMap;

    use super::*;

    /// Three replicas that are all outdated, in these states.
    fn outdated(states: [State; 3], progress: Progress) -> (Unit, Mark) {
        let mark = r#"{"uid": "00000000-0000-0000-0000-000000000001",
            "app": {"namespace": "default", "name": "web"},
            "epoch": {"incarnation": 0, "term": 0, "index": 1},
            "parts": [{"name": "web", "replicas": 3, "keeps_disk": true, "disk": 1, "build": "new",
                "ports": []}],
            "outdated": {"web-0": "old", "web-1": "old", "web-2": "old"}}"#;
        let instances = states.into_iter().zip(0..).map(|(state, index)| Instance {
            name: format!("web-{index}"),
            part: "web".into(),
            id: index.to_string(),
            state,
            address: Some([10, 0, 0, index].into()),
            public_address: None,
            created: None,
        });
        let unit = Unit {
            name: "unit".into(),
            id: "1".into(),
            mark: None,
            progress,
            instances: instances.collect(),
        };
        (unit, Mark::read(mark).unwrap())
    }

    fn marked((unit, mark): &(Unit, Mark), unchanged: Duration) -> Marked<'_> {
        Marked {
            unit,
            mark,
            unchanged,
            answered: None,
        }
    }

    fn unreachable(is_on: bool) -> State {
        State::Impaired {
            is_on,
            why: "cannot be reached".into(),
        }
    }

    #[test]
    fn a_replica_that_runs_is_rebuilt_only_while_all_others_run() {
        use State::{Running, Stopped};
        let broken = State::Broken("no disk".into());
        for (states, progress, due) in [
            ([Running, Running, Running], Progress::Done, &["web-0"][..]),
            ([Running, Running, Running], Progress::Working, &[]),
            (
                [Running, broken, Stopped],
                Progress::Working,
                &["web-1", "web-2"],
            ),
            ([Running, Running, unreachable(true)], Progress::Done, &[]),
            ([Running, Running, unreachable(false)], Progress::Done, &[]),
        ] {
            let both = outdated(states, progress);
            let copy = marked(&both, Duration::ZERO);
            assert_eq!(Vec::from_iter(copy.due()), due, "{both:?}");
            let seen = copy.observe();
            assert_eq!(seen.continues, !due.is_empty());
            assert!(seen.phase != Phase::Ready && !seen.has_data, "{seen:?}");
        }
    }

    #[test]
    fn a_silent_machine_holds_up_the_others_and_is_never_rebuilt_for_that() {
        let failed = Progress::Failed(BackendError::new(Code::Busy, "no host"));
        let mut both = outdated([const { State::Running }; 3], failed);
        both.1.outdated.remove("web-0");
        both.1.unchecked.insert("web-0".into());
        (both.1.parts[0].ready_port, both.1.parts[0].keeps_disk) = (Some(80), false);
        let (none, first) = (BTreeSet::new(), BTreeSet::from(["0".to_owned()]));
        for (answered, is_ready) in [(Some(&none), false), (Some(&first), true), (None, true)] {
            let copy = Marked {
                answered,
                ..marked(&both, DEADLINE)
            };
            assert!(copy.to_rebuild().is_empty());
            assert_eq!(copy.unchecked().is_empty(), is_ready);
            assert_eq!(copy.due().contains("web-1"), is_ready);
        }
    }

    #[test]
    fn a_failed_resize_reaches_no_other_replica_and_can_be_taken_back() {
        let failed = Progress::Failed(BackendError::new(Code::NoCapacity, "no room"));
        let mut both = outdated([const { State::Running }; 3], failed);
        both.1.data = both.1.outdated.keys().cloned().collect();
        both.1.resized.insert("web-1".into());
        let due = |both: &(Unit, Mark)| Vec::from_iter(marked(both, Duration::ZERO).due());
        assert_eq!(due(&both), ["web-1"]);
        both.1.outdated.remove("web-1");
        assert!(due(&both).is_empty());
        // A guest that does not boot with its size has no address.
        (both.0.progress, both.0.instances[2].address) = (Progress::Done, None);
        assert_eq!(due(&both), ["web-2"]);
    }

    #[test]
    fn a_failure_rebuilds_no_machine_that_cannot_be_seen() {
        let failed = Progress::Failed(BackendError::new(Code::Busy, "no host"));
        let both = outdated(
            [State::Changing, unreachable(true), unreachable(false)],
            failed,
        );
        assert_eq!(
            Vec::from_iter(marked(&both, DEADLINE).to_rebuild()),
            ["web-0"]
        );
    }

    #[test]
    fn work_fails_only_when_its_progress_stands_still() {
        let states = [State::Changing, State::Running, State::Running];
        let both = outdated(states, Progress::Advancing("40%".into()));
        assert!(!marked(&both, DEADLINE).observe().homeless);
        assert!(marked(&both, DEADLINE * 2).observe().homeless);
    }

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
                ready_port: None,
                content: None,
                allow_from: Vec::new(),
                sources: None,
            }],
            data: BTreeSet::new(),
            outdated: BTreeMap::new(),
            resized: BTreeSet::new(),
            unchecked: BTreeSet::new(),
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
                answered: None,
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
