//! Reservations: capacity that a site has promised to owners, and that no pod uses yet.
//!
//! A site promises capacity only while all promises fit into what is free. So owners that decide at
//! the same time cannot overcommit it. A promise ends at its deadline, or when the pods of the
//! assignment count as used capacity.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::Workload;
use krake_model::{AppUid, Resources, Timestamp};
use krake_placement::exchange::Leaver;
use serde_json::Value;
use thiserror::Error;

/// The limit when the operator has set none.
pub const UNLIMITED: Resources = Resources {
    cpu_millis: u64::MAX,
    memory_bytes: u64::MAX,
    pods: u64::MAX,
};
/// How many applications may be about to start at once. Each question whether another one fits
/// looks at all of them.
const PROMISES_MAX: usize = 1000;
/// From this number on, applications that can wait are told to ask later. So the time of a capacity
/// check does not grow with a burst, and reservations do not expire in a backlog.
const BACKLOG_MAX: usize = 200;
/// How much memory their manifests may take together, roughly.
const BYTES_MAX: usize = 64 << 20;

/// How many applications may wait for others to leave. Each question whether another one fits looks
/// at each of them in turn.
const WAITING_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq)]
struct Promise {
    needs: Resources,
    term: u64,
    deadline: Option<Timestamp>,
    /// `None` when there are too many. Then only the sum counts.
    workload: Option<Arc<Workload>>,
    bytes: usize,
    /// The copies that still use the room. Their owners have been asked, or told, to move them.
    leavers: Vec<Leaver>,
    /// The owners have agreed.
    is_agreed: bool,
    /// The application has been assigned to this site since.
    is_assigned: bool,
}

/// A promise of room that others have to leave first.
#[derive(Clone, Debug)]
pub struct Waiting {
    /// The workload to which it is promised.
    pub workload: Arc<Workload>,
    /// The copies that leave.
    pub leavers: Vec<AppUid>,
}

/// The capacity of a backend in sums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// What no pod uses.
    pub free: Resources,
    /// The operator's limit for all of the federation's applications together.
    pub limit: Resources,
    /// What each of them takes of it.
    pub taken: BTreeMap<AppUid, Resources>,
}

/// The reservations of one backend.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    promises: BTreeMap<AppUid, Promise>,
}

/// Why a reservation is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReservationError {
    /// Not enough capacity is free.
    #[error("not enough is free: {} are left", shown(free))]
    NoCapacity {
        /// The free capacity without all promises.
        free: Resources,
    },
    /// The operator's limit leaves not enough.
    #[error(
        "the limit that the site's operator has set leaves only {}",
        shown(left)
    )]
    Limit {
        /// What it leaves.
        left: Resources,
    },
    /// Too many applications are about to start.
    #[error("too many applications are about to start here; it can be asked again in a moment")]
    Busy,
    /// An owner of a newer term has reserved capacity already.
    #[error("an owner of the newer term {term} has reserved already")]
    Stale {
        /// The newer term.
        term: u64,
    },
}

/// An amount for people, without the resources that have no limit.
pub fn shown(amount: &Resources) -> String {
    let parts = [
        (amount.cpu_millis, format!("{}m CPU", amount.cpu_millis)),
        (
            amount.memory_bytes,
            format!("{} MiB of memory", amount.memory_bytes >> 20),
        ),
        (amount.pods, format!("{} pods", amount.pods)),
    ];
    // What is left of no limit is a little less than that.
    let limited = parts.into_iter().filter(|(value, _)| *value < u64::MAX / 2);
    let limited: Vec<String> = limited.map(|(_, text)| text).collect();
    match limited.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => limited.concat(),
    }
}

/// Roughly the memory that a value takes.
pub(crate) fn size(value: &Value) -> usize {
    let inside: usize = match value {
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(size).sum(),
        Value::Object(fields) => {
            let fields = fields.iter();
            fields.map(|(key, value)| key.len() + size(value)).sum()
        }
        _ => 0,
    };
    inside + size_of::<Value>()
}

impl Promise {
    /// Whether others have to leave first.
    fn waits(&self) -> bool {
        !self.leavers.is_empty()
    }
}

impl Reservations {
    /// Reserves `needs` for a workload until `deadline`. A new reservation replaces the
    /// application's earlier one.
    ///
    /// # Errors
    /// When it does not fit, or when the owner's term is older than that of the last reservation.
    pub fn reserve(
        &mut self,
        workload: Arc<Workload>,
        term: u64,
        needs: Resources,
        room: &Room,
        deadline: Timestamp,
    ) -> Result<(), ReservationError> {
        let uid = workload.uid;
        if let Some(held) = self.promises.get(&uid)
            && held.term > term
        {
            return Err(ReservationError::Stale { term: held.term });
        }
        let free = room.free.saturating_sub(&self.held_for_others(Some(uid)));
        if !needs.fits(&free) {
            return Err(ReservationError::NoCapacity { free });
        }
        let left = self.left_of_limit(room, &[uid]);
        if !needs.fits(&left) {
            return Err(ReservationError::Limit { left });
        }
        let promise = self.promise(workload, term, needs, Some(deadline));
        if promise.workload.is_none() {
            return Err(ReservationError::Busy);
        }
        self.promises.insert(uid, promise);
        Ok(())
    }

    /// Reserves the room that `leavers` still use. [`Reservations::reserve`] completes it when they
    /// have left.
    ///
    /// # Errors
    /// When the owner's term is older than that of the last reservation, or there are too many.
    pub fn wait(
        &mut self,
        workload: Arc<Workload>,
        term: u64,
        needs: Resources,
        leavers: Vec<Leaver>,
        deadline: Timestamp,
    ) -> Result<(), ReservationError> {
        let uid = workload.uid;
        let before = self.promises.get(&uid);
        if let Some(held) = before.filter(|held| held.term > term) {
            return Err(ReservationError::Stale { term: held.term });
        }
        let is_agreed = before.is_some_and(|before| before.is_agreed);
        let mut promise = self.promise(workload, term, needs, Some(deadline));
        let others = self.promises.iter();
        let waiting = others.filter(|(other, promise)| **other != uid && promise.waits());
        if promise.workload.is_none() || waiting.count() >= WAITING_MAX {
            return Err(ReservationError::Busy);
        }
        promise.leavers = leavers;
        promise.is_agreed = is_agreed;
        self.promises.insert(uid, promise);
        Ok(())
    }

    /// Notes that the owners of the copies in the way have agreed. Returns whether that is new.
    pub fn agree(&mut self, uid: &AppUid) -> bool {
        let promise = self.promises.get_mut(uid);
        promise.is_some_and(|promise| !std::mem::replace(&mut promise.is_agreed, true))
    }

    /// Whether room is promised to an application.
    pub fn has(&self, uid: &AppUid) -> bool {
        self.promises.contains_key(uid)
    }

    /// The term of the owner to which room is promised for an application.
    pub fn term_of(&self, uid: &AppUid) -> Option<u64> {
        self.promises.get(uid).map(|promise| promise.term)
    }

    /// All workloads to which room is promised, with their needs.
    pub fn promised(&self) -> Vec<(Arc<Workload>, Resources)> {
        let all = self.promises.values();
        let all = all.filter_map(|promise| Some((promise.workload.clone()?, promise.needs)));
        all.collect()
    }

    /// Whether room is promised to an application of this name.
    pub fn is_promised_to(&self, app: &krake_model::AppKey) -> bool {
        let mut workloads = self
            .promises
            .values()
            .filter_map(|promise| promise.workload.as_ref());
        workloads.any(|workload| workload.app == *app)
    }

    /// The workload to which room is promised.
    pub fn workload(&self, uid: &AppUid) -> Option<Arc<Workload>> {
        self.promises.get(uid)?.workload.clone()
    }

    /// Whether so many applications are about to start that a further one should wait.
    pub fn has_backlog(&self) -> bool {
        self.promises.len() >= BACKLOG_MAX
    }

    /// The assigned applications that have pods, which may be scheduled by now.
    pub fn starting(&self) -> impl Iterator<Item = AppUid> {
        let all = self.promises.iter();
        let starting =
            all.filter(|(_, one)| one.is_assigned && one.needs.pods > 0 && one.workload.is_some());
        starting.map(|(uid, _)| *uid)
    }

    /// The copies that an application waits for.
    pub fn leavers(&self, uid: &AppUid) -> Vec<Leaver> {
        let promise = self.promises.get(uid);
        promise.map_or(Vec::new(), |promise| promise.leavers.clone())
    }

    /// The promises that wait until others have left, apart from this application.
    pub fn waiting_beside(&self, uid: AppUid) -> Vec<Waiting> {
        let others = self.promises.iter().filter(|(other, _)| **other != uid);
        let waiting = others.filter(|(_, promise)| promise.waits());
        let waiting = waiting.filter_map(|(_, promise)| {
            Some(Waiting {
                workload: promise.workload.clone()?,
                leavers: promise.leavers.iter().map(|leaver| leaver.uid).collect(),
            })
        });
        waiting.collect()
    }

    fn promise(
        &self,
        workload: Arc<Workload>,
        term: u64,
        needs: Resources,
        deadline: Option<Timestamp>,
    ) -> Promise {
        let others = self.promises.iter();
        let others = others.filter(|(uid, _)| **uid != workload.uid);
        let (count, held) = others.fold((0, 0), |(count, held), (_, promise)| {
            (count + 1, held + promise.bytes)
        });
        let bytes = workload.components.iter().map(size).sum();
        let is_kept = count < PROMISES_MAX && held + bytes <= BYTES_MAX;
        Promise {
            needs,
            term,
            deadline,
            workload: is_kept.then_some(workload),
            bytes: if is_kept { bytes } else { 0 },
            leavers: Vec::new(),
            is_agreed: false,
            is_assigned: false,
        }
    }

    /// Notes that a workload was assigned. The promise lasts until [`Reservations::applied`] sets
    /// its end.
    pub fn assigned(&mut self, workload: Arc<Workload>, needs: Resources) {
        let uid = workload.uid;
        let before = self.promises.get(&uid);
        let term = before.map_or(0, |promise| promise.term);
        let reserved = before.and_then(|promise| promise.workload.clone());
        // The driver has read the reserved one already.
        let reserved = reserved.filter(|reserved| reserved.components == workload.components);
        let mut promise = self.promise(reserved.unwrap_or(workload), term, needs, None);
        promise.is_assigned = true;
        self.promises.insert(uid, promise);
    }

    /// Notes that the site itself uses a promise. It ends at `by`, unless its pods count earlier.
    pub fn confirm(&mut self, uid: &AppUid, by: Timestamp) {
        if let Some(promise) = self.promises.get_mut(uid) {
            (promise.is_assigned, promise.deadline) = (true, Some(by));
        }
    }

    /// Notes that the assignment, or a part of it, was applied. The promise ends at `by`, when its
    /// pods count as used capacity. Later calls do not extend it.
    pub fn applied(&mut self, uid: &AppUid, by: Timestamp) {
        if let Some(promise) = self.promises.get_mut(uid) {
            promise.deadline.get_or_insert(by);
        }
    }

    /// Ends a promise, because the application's pods count as used capacity, or it is gone.
    pub fn release(&mut self, uid: &AppUid) {
        self.promises.remove(uid);
    }

    /// Drops expired promises.
    pub fn expire(&mut self, now: Timestamp) {
        self.promises
            .retain(|_, promise| promise.deadline.is_none_or(|deadline| deadline > now));
    }

    /// Drops the promises that `is_overtaken` says no owner will use, given the term of the owner
    /// that asked.
    pub fn drop_overtaken(&mut self, is_overtaken: impl Fn(&Workload, u64) -> bool) {
        self.promises.retain(|_, promise| {
            let workload = promise.workload.as_ref();
            !workload.is_some_and(|workload| is_overtaken(workload, promise.term))
        });
    }

    /// The workloads to which free room is promised, apart from this application.
    pub fn workloads_beside(&self, uid: AppUid) -> Vec<Arc<Workload>> {
        let others = self.promises.iter().filter(|(other, _)| **other != uid);
        let others = others.filter(|(_, promise)| !promise.waits());
        let workloads = others.filter_map(|(_, promise)| promise.workload.clone());
        workloads.collect()
    }

    /// The sum of all promises.
    pub fn held(&self) -> Resources {
        self.held_for_others(None)
    }

    fn held_for_others(&self, except: Option<AppUid>) -> Resources {
        self.promises
            .iter()
            .filter(|(uid, _)| Some(**uid) != except)
            .fold(Resources::ZERO, |sum, (_, promise)| {
                sum.saturating_add(&promise.needs)
            })
    }

    /// What the operator's limit leaves beside all applications but these. A promise and the pods
    /// that have come of it count once.
    pub fn left_of_limit(&self, room: &Room, except: &[AppUid]) -> Resources {
        if room.limit == UNLIMITED {
            return UNLIMITED;
        }
        let mut taken = room.taken.clone();
        for (uid, promise) in &self.promises {
            let known = taken.entry(*uid).or_insert(Resources::ZERO);
            *known = known.max(&promise.needs);
        }
        let others = taken.iter().filter(|(uid, _)| !except.contains(uid));
        let sum = others.fold(Resources::ZERO, |sum, (_, one)| sum.saturating_add(one));
        room.limit.saturating_sub(&sum)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn uid(n: u128) -> AppUid {
        AppUid::new(uuid::Uuid::from_u128(n))
    }

    fn workload(n: u128) -> Arc<Workload> {
        Arc::new(Workload::new(
            uid(n),
            krake_model::AppKey::new("default", format!("app-{n}")),
            Vec::new(),
        ))
    }

    fn cpu(millis: u64) -> Resources {
        Resources {
            cpu_millis: millis,
            memory_bytes: 0,
            pods: 0,
        }
    }

    fn free(millis: u64) -> Room {
        Room {
            free: cpu(millis),
            limit: UNLIMITED,
            taken: BTreeMap::new(),
        }
    }

    #[test]
    fn a_herd_cannot_overcommit_a_site() {
        let mut table = Reservations::default();
        let soon = Timestamp::from_millis(100);
        let mut reserve = |n| table.reserve(workload(n), 1, cpu(300), &free(1000), soon);
        let granted = (0..10).filter(|&n| reserve(n).is_ok()).count();
        assert_eq!(granted, 3);
        assert_eq!(table.held(), cpu(900));
        assert_eq!(table.workloads_beside(uid(0)).len(), 2);
        table.expire(Timestamp::from_millis(101));
        assert_eq!(table.held(), cpu(0));
    }

    #[test]
    fn an_assignment_holds_until_its_pods_count() {
        let mut table = Reservations::default();
        let at = Timestamp::from_millis;
        table
            .reserve(workload(1), 1, cpu(600), &free(1000), at(1))
            .unwrap();
        table.assigned(workload(1), cpu(600));
        table.expire(at(1000));
        assert_eq!(
            table.reserve(workload(2), 1, cpu(600), &free(1000), at(2000)),
            Err(ReservationError::NoCapacity { free: cpu(400) })
        );
        // Its pods never become ready.
        table.applied(&uid(1), at(1500));
        table.applied(&uid(1), at(9000));
        table.expire(at(1499));
        assert_eq!(table.held(), cpu(600));
        table.expire(at(1500));
        assert_eq!(table.held(), cpu(0));
    }

    #[test]
    fn room_that_others_still_use_is_promised_until_they_have_left() {
        let mut table = Reservations::default();
        let (soon, later) = (Timestamp::from_millis(100), Timestamp::from_millis(200));
        let leaver = Leaver {
            app: krake_model::AppKey::new("default", "old"),
            uid: uid(9),
            weight: 1.0,
        };
        let wait = |table: &mut Reservations, number, until| {
            let leavers = vec![leaver.clone()];
            table.wait(workload(number), 1, cpu(300), leavers, until)
        };
        wait(&mut table, 1, soon).unwrap();
        assert_eq!(table.workloads_beside(uid(0)).len(), 0);
        assert_eq!(table.waiting_beside(uid(0))[0].leavers, [uid(9)]);
        assert_eq!(table.waiting_beside(uid(1)).len(), 0);
        assert!(table.agree(&uid(1)) && !table.agree(&uid(1)));
        // Its owner asks again.
        wait(&mut table, 1, later).unwrap();
        assert!(!table.agree(&uid(1)));
        table.expire(soon);
        assert_eq!(table.leavers(&uid(1)), std::slice::from_ref(&leaver));
        let reserved = table.reserve(workload(1), 1, cpu(300), &free(300), later);
        assert_eq!(reserved, Ok(()));
        assert_eq!(table.leavers(&uid(1)), []);
        assert_eq!(table.workloads_beside(uid(0)).len(), 1);
        for number in 2..10 {
            wait(&mut table, number, later).unwrap();
        }
        assert_eq!(wait(&mut table, 10, later), Err(ReservationError::Busy));
    }

    #[test]
    fn an_owner_of_an_older_term_is_refused() {
        let mut table = Reservations::default();
        let soon = Timestamp::from_millis(100);
        let mut reserve = |term| table.reserve(workload(1), term, cpu(1), &free(10), soon);
        reserve(5).unwrap();
        assert_eq!(reserve(4), Err(ReservationError::Stale { term: 5 }));
    }

    #[test]
    fn the_limit_counts_each_application_once() {
        let mut table = Reservations::default();
        let soon = Timestamp::from_millis(100);
        let room = Room {
            limit: cpu(1000),
            taken: BTreeMap::from([(uid(1), cpu(400)), (uid(2), cpu(300))]),
            ..free(9000)
        };
        // Some pods of the second one run already.
        table.assigned(workload(2), cpu(400));
        let mut reserve = |n, millis| table.reserve(workload(n), 1, cpu(millis), &room, soon);
        let left = cpu(200);
        assert_eq!(reserve(3, 201), Err(ReservationError::Limit { left }));
        let left = Resources {
            cpu_millis: 200,
            ..UNLIMITED
        };
        let told = ReservationError::Limit { left }.to_string();
        assert!(told.ends_with("leaves only 200m CPU"), "{told}");
        assert_eq!(reserve(3, 200), Ok(()));
        // It only has to share with the others.
        assert_eq!(reserve(1, 400), Ok(()));
        let left = cpu(400);
        assert_eq!(reserve(1, 401), Err(ReservationError::Limit { left }));
    }

    #[test]
    fn only_so_many_applications_start_at_once() {
        let mut table = Reservations::default();
        let soon = Timestamp::from_millis(100);
        let large = |n| {
            let mut workload = Workload::clone(&workload(n));
            workload.components = vec![json!("x".repeat(BYTES_MAX / 2))];
            Arc::new(workload)
        };
        let mut reserve = |one| table.reserve(one, 1, cpu(1), &free(9000), soon);
        assert_eq!(reserve(large(1)), Ok(()));
        assert_eq!(reserve(large(1)), Ok(()));
        assert_eq!(reserve(large(2)), Err(ReservationError::Busy));
        for n in 2..=PROMISES_MAX as u128 {
            assert_eq!(reserve(workload(n)), Ok(()));
        }
        assert_eq!(reserve(workload(0)), Err(ReservationError::Busy));
        // What is assigned starts anyway.
        table.assigned(workload(0), cpu(1));
        assert_eq!(table.held(), cpu(PROMISES_MAX as u64 + 1));
        assert_eq!(table.workloads_beside(uid(0)).len(), PROMISES_MAX);
    }
}
