//! A site of the simulation: machines, copies, promises, and the answers to owners.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::ids::AppUid;
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use krake_placement::exchange::{Leaver, Price, Residents};
use krake_placement::pace::{Limit, Pace};
use krake_placement::trade::{Answer, Terms};

/// How long a promise holds before the owners have agreed.
const PROMISE_MS: i64 = 30_000;
/// How long a price list holds while nothing changes: copies that were busy are free again.
const LIST_MS: i64 = 20_000;
/// How long a site does not choose a copy again that could not leave.
const STUCK_MS: i64 = 60_000;
/// How long it holds while the copies leave that are in the way.
const AGREED_MS: i64 = 60_000;

/// Room on a machine that a copy uses or an owner was promised.
#[derive(Clone, Debug)]
struct Room {
    machine: usize,
    cpu_millis: u64,
    /// `None` while a copy runs there.
    until: Option<Timestamp>,
    /// Others have to leave first.
    waits: bool,
}

/// What a price list depends on.
type Inputs = (Residents, Vec<i64>);

/// A site.
#[derive(Clone, Debug)]
pub struct Site {
    /// What each machine has.
    pub machines: Vec<u64>,
    /// What the site knows of its copies.
    pub residents: Residents,
    /// How many applications may come of their own accord.
    pub limit: Limit,
    rooms: BTreeMap<AppUid, Room>,
    leaving: BTreeMap<AppUid, Vec<Leaver>>,
    /// Newcomers whose exchange is agreed.
    agreed: BTreeSet<AppUid>,
    arrivals: Pace,
    /// The last price list, what it was made from, and until when it holds.
    listed: Option<(Inputs, Vec<Price>, Timestamp)>,
}

impl Site {
    /// An empty site.
    pub fn new(machines: Vec<u64>, limit: Limit) -> Self {
        Self {
            machines,
            residents: Residents::default(),
            limit,
            rooms: BTreeMap::new(),
            leaving: BTreeMap::new(),
            arrivals: Pace::default(),
            listed: None,
            agreed: BTreeSet::new(),
        }
    }

    /// What is free on each machine if some copies were gone. Below 0 where room is promised that
    /// others still use.
    fn gaps(&self, gone: &[AppUid]) -> Vec<i64> {
        let mut gaps: Vec<i64> = self.machines.iter().map(|all| *all as i64).collect();
        for (uid, room) in &self.rooms {
            if !gone.contains(uid) {
                gaps[room.machine] -= room.cpu_millis as i64;
            }
        }
        gaps
    }

    /// The machine where a pod would go: Kubernetes prefers the one with the most free.
    fn machine_for(&self, needs: &Resources, gone: &[AppUid]) -> Option<usize> {
        let gaps = self.gaps(gone);
        let machine = (0..gaps.len()).rev().max_by_key(|machine| gaps[*machine])?;
        (gaps[machine] >= needs.cpu_millis as i64).then_some(machine)
    }

    /// The largest gap on a machine.
    pub fn largest_gap(&self) -> u64 {
        let gaps = self.gaps(&[]);
        gaps.into_iter().max().unwrap_or_default().max(0) as u64
    }

    /// Whether a machine has room for a newcomer that waits there: others have left.
    fn is_free(&self, waiting: &AppUid, machine: usize) -> bool {
        let used = (self.rooms.iter())
            .filter(|(uid, room)| room.machine == machine && (!room.waits || *uid == waiting));
        used.map(|(_, room)| room.cpu_millis).sum::<u64>() <= self.machines[machine]
    }

    /// Whether a copy of an application has started here, and is not gone.
    pub fn runs(&self, uid: &AppUid) -> bool {
        self.rooms.get(uid).is_some_and(|room| room.until.is_none())
    }

    fn expire(&mut self, now: Timestamp) {
        let lives = |until: Option<Timestamp>| until.is_none_or(|until| until > now);
        self.rooms.retain(|_, room| lives(room.until));
        let rooms = &self.rooms;
        self.leaving.retain(|uid, _| rooms.contains_key(uid));
        let leaving = &self.leaving;
        self.agreed.retain(|uid| leaving.contains_key(uid));
    }

    /// The price list of the site's report.
    pub fn prices(&mut self, sizes: &[Resources], now: Timestamp) -> Vec<Price> {
        self.expire(now);
        let state = (self.residents.clone(), self.gaps(&[]));
        let is_old = self
            .listed
            .as_ref()
            .is_none_or(|(listed, _, until)| *listed != state || *until <= now);
        if is_old {
            let fits = |needs: &Resources, gone: &[AppUid]| self.machine_for(needs, gone).is_some();
            let prices = self.residents.prices(sizes, now, fits);
            self.listed = Some((state, prices, now.plus_millis(LIST_MS)));
        }
        self.listed
            .as_ref()
            .map_or(Vec::new(), |(_, prices, _)| prices.clone())
    }

    /// An owner asks for room.
    pub fn reserve(
        &mut self,
        uid: AppUid,
        needs: &Resources,
        request: Terms,
        now: Timestamp,
    ) -> Answer {
        self.expire(now);
        let uid = &uid;
        let until = |millis| Some(now.plus_millis(millis));
        // A late request must not turn the capacity of a running copy into a promise.
        if self.runs(uid) {
            return Answer::Refused;
        }
        if let Some(room) = self.rooms.get(uid) {
            let machine = room.machine;
            let is_free = !room.waits || self.is_free(uid, machine);
            if let Some(room) = self.rooms.get_mut(uid) {
                let millis = if request.is_agreed {
                    AGREED_MS
                } else {
                    PROMISE_MS
                };
                room.until = room.until.max(until(millis));
                room.waits = !is_free;
            }
            if request.is_agreed && self.leaving.contains_key(uid) && self.agreed.insert(*uid) {
                self.arrivals.note(self.limit, now);
            }
            let leavers = self.leaving.get(uid).cloned().unwrap_or_default();
            let left = |leaver: &Leaver| {
                let room = self.rooms.get(&leaver.uid);
                room.is_none_or(|room| room.machine != machine)
            };
            return match is_free {
                true => Answer::Reserved,
                false if leavers.iter().all(left) => Answer::Refused,
                false => Answer::IfTheseLeave(leavers),
            };
        }
        if request.is_agreed {
            return Answer::Refused;
        }
        if request.is_voluntary && !self.arrivals.allows(self.limit, now) {
            return Answer::Later;
        }
        let Some(leavers) = self.in_the_way(needs, request, now) else {
            return Answer::Refused;
        };
        let gone: Vec<AppUid> = leavers.iter().map(|leaver| leaver.uid).collect();
        let machine = self.machine_for(needs, &gone).expect("it fits");
        self.residents.occupy(&gone, now.plus_millis(PROMISE_MS));
        let room = Room {
            machine,
            cpu_millis: needs.cpu_millis,
            until: until(PROMISE_MS),
            waits: !leavers.is_empty(),
        };
        self.rooms.insert(*uid, room);
        if leavers.is_empty() {
            if request.is_voluntary {
                self.arrivals.note(self.limit, now);
            }
            return Answer::Reserved;
        }
        self.leaving.insert(*uid, leavers.clone());
        Answer::IfTheseLeave(leavers)
    }

    /// The copies that have to leave before an application fits.
    fn in_the_way(&self, needs: &Resources, terms: Terms, now: Timestamp) -> Option<Vec<Leaver>> {
        let fits = |gone: &[AppUid]| self.machine_for(needs, gone).is_some();
        if fits(&[]) {
            return Some(Vec::new());
        }
        if let Some(after) = terms.after {
            let leaver = self.residents.leaver(&after).filter(|_| fits(&[after]))?;
            return Some(vec![leaver]);
        }
        let found = (self.residents).leaving(terms.ways(), terms.budget?, now, fits)?;
        Some(found.0)
    }

    /// A copy is to start. Returns whether its pod finds a machine.
    pub fn start(&mut self, uid: AppUid, needs: &Resources, now: Timestamp) -> bool {
        self.expire(now);
        self.leaving.remove(&uid);
        let promised = self.rooms.remove(&uid).filter(|room| !room.waits);
        let promised = promised.map(|room| room.machine);
        let machine = promised.or_else(|| self.machine_for(needs, &[]));
        let Some(machine) = machine else { return false };
        let room = Room {
            machine,
            cpu_millis: needs.cpu_millis,
            until: None,
            waits: false,
        };
        self.rooms.insert(uid, room);
        assert!(self.is_free(&uid, machine), "a promise is kept");
        true
    }

    /// An owner no longer needs a promise, or a copy is gone. Copies that were `stuck` are not
    /// chosen again for a while.
    pub fn release(&mut self, uid: &AppUid, stuck: &[AppUid], now: Timestamp) {
        let leavers = self.leaving.remove(uid).unwrap_or_default();
        let leavers = leavers.iter().map(|leaver| &leaver.uid);
        self.residents.occupy(leavers, now);
        self.residents.occupy(stuck, now.plus_millis(STUCK_MS));
        self.rooms.remove(uid);
    }

    /// Forgets what it knows of copies that are gone.
    pub fn forget_others(&mut self) {
        let runs = |uid: &AppUid| self.rooms.get(uid).is_some_and(|room| room.until.is_none());
        self.residents.retain(runs);
    }
}
