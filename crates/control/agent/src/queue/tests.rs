use std::time::Duration;

use krake_model::Resources;
use krake_placement::queue::{CALL_MS, Rank};

use super::*;
use crate::reservations::{Room, UNLIMITED};

const RESERVE_AFTER: Duration = Duration::from_secs(300);

const fn cores(count: u64) -> Resources {
    Resources {
        cpu_millis: 1000 * count,
        memory_bytes: 0,
        pods: 0,
    }
}

/// A backend with one machine. Applications are named `namespace/name`.
#[derive(Default)]
struct Backend {
    queue: Queue,
    promises: Reservations,
    cores: u64,
    residents: Vec<Arc<Resident>>,
    tickets: BTreeMap<String, Ticket>,
    now: Timestamp,
}

impl Backend {
    fn with(cores: u64) -> Self {
        Self {
            cores,
            ..Self::default()
        }
    }

    /// A ticket that is younger than all before.
    fn ticket(&mut self, name: &str, count: u64) -> &mut Ticket {
        let (namespace, own) = name.split_once('/').unwrap();
        let number = self.tickets.len() + 1;
        let ticket = Ticket {
            uid: AppUid::new(uuid::Uuid::from_u128(number as u128)),
            app: AppKey::new(namespace, own),
            backend: "default".to_owned(),
            generation: 1,
            term: 1,
            needs: cores(count),
            rank: Rank {
                created: Timestamp::from_millis(number as i64),
                ..Rank::default()
            },
            may_reserve: true,
        };
        self.tickets.entry(name.to_owned()).or_insert(ticket)
    }

    fn waiter(&self, name: &str) -> Waiter {
        let ticket = self.tickets[name].clone();
        let workload = Arc::new(Workload::new(ticket.uid, ticket.app.clone(), Vec::new()));
        Waiter { ticket, workload }
    }

    fn add(&mut self, name: &str, count: u64, change: impl FnOnce(&mut Ticket)) -> Standing {
        change(self.ticket(name, count));
        let waiter = self.waiter(name);
        let prospect = self.weigh(&waiter.ticket).0;
        (self.queue).add(waiter, prospect, &mut self.promises, self.now)
    }

    fn wait(&mut self, name: &str, count: u64) -> Standing {
        self.add(name, count, |_| {})
    }

    /// Lets an application run. Names that begin with `web` are services, and those that begin
    /// with `spot` are preemptible.
    fn run(&mut self, name: &str, count: u64) {
        let Ticket { app, rank, .. } = self.ticket(name, count).clone();
        self.residents.push(Arc::new(Resident {
            workload: self.waiter(name).workload,
            amounts: amounts_of(&cores(count), &[]),
            is_batch: !app.name.starts_with("web"),
            preemptible: app.name.starts_with("spot").then_some((0, rank.created)),
        }));
    }

    fn end(&mut self, name: &str) {
        (self.residents).retain(|one| one.workload.app.to_string() != name);
    }

    fn free(&self, gone: &[AppUid]) -> u64 {
        let there = self
            .residents
            .iter()
            .filter(|it| !gone.contains(&it.workload.uid));
        1000 * self.cores - there.map(|it| it.amounts["cpu"]).sum::<u64>()
    }

    fn usage(&self) -> Usage {
        let mut usage = Usage {
            free: [("cpu".into(), self.free(&[]))].into(),
            total: amounts_of(&cores(self.cores), &[]),
            used: BTreeMap::new(),
        };
        for one in &self.residents {
            usage.count(&one.workload.app.namespace, &one.amounts);
        }
        usage
    }

    fn weigh(&self, ticket: &Ticket) -> (Prospect, Vec<Arc<Workload>>) {
        let fits = |_, gone: &[AppUid]| ticket.needs.cpu_millis <= self.free(gone);
        weigh(ticket, (&self.residents, &[]), &self.usage(), fits)
    }

    /// Runs a round. Returns the applications that are called, and those preempted with a `-`.
    fn round(&mut self) -> Vec<String> {
        let (usage, now) = (self.usage(), self.now);
        let mut round = (self.queue).begin(usage, RESERVE_AFTER, &mut self.promises, now);
        while let Some(step) = self.queue.next(&mut round, &self.promises) {
            match step {
                Step::Try(Waiter { ticket, workload }) => {
                    let room = Room {
                        free: cores(self.free(&[]) / 1000),
                        limit: UNLIMITED,
                        taken: BTreeMap::new(),
                    };
                    let until = now.plus_millis(CALL_MS);
                    let fit = match self
                        .promises
                        .reserve(workload, 1, ticket.needs, &room, until)
                    {
                        Ok(()) => Fit::Reserved,
                        Err(_) => Fit::Full,
                    };
                    (self.queue).tried(&mut round, &ticket.uid, fit, &mut self.promises, now);
                }
                Step::Weigh(Waiter { ticket, .. }) => {
                    let weighed = self.weigh(&ticket);
                    (self.queue).weighed(&ticket.uid, weighed, &mut self.promises, now);
                }
            }
        }
        let news = self.queue.take_news().into_iter().map(|news| match news {
            News::Granted(app, _) => app.to_string(),
            News::Preempted(app, _) => format!("-{app}"),
        });
        news.collect()
    }

    /// Lets time pass, while owners renew their tickets.
    fn pass(&mut self, time: Duration) {
        self.now = self.now.plus_millis(time.as_millis() as i64);
        for ticket in self.tickets.values() {
            self.queue.renew(ticket, self.now);
        }
    }

    fn position(&mut self, name: &str) -> Position {
        match self.queue.renew(&self.tickets[name], self.now) {
            Standing::Queued(position) => position,
            other => panic!("{other:?}"),
        }
    }
}

const NONE: [&str; 0] = [];

#[test]
fn a_lost_service_comes_first_then_the_smallest_share_then_priority_then_age() {
    let mut backend = Backend::with(12);
    backend.run("a/running", 3);
    backend.wait("a/old", 1);
    backend.add("a/urgent", 1, |it| it.rank.priority = 9);
    for name in ["b/1", "b/2", "b/3", "b/4"] {
        backend.wait(name, 1);
    }
    backend.add("c/web", 1, |it| it.rank.is_lost = true);
    let order = ["c/web", "b/1", "b/2", "b/3", "a/urgent", "b/4", "a/old"];
    assert_eq!(backend.round(), order);
}

#[test]
fn a_position_counts_the_tickets_of_other_namespaces_that_would_start_before() {
    let mut backend = Backend::with(4);
    backend.run("a/running", 4);
    for name in ["a/1", "a/2", "b/1", "b/2"] {
        backend.wait(name, 4);
    }
    assert_eq!(backend.round(), NONE);
    let ahead = ["b/1", "a/1", "b/2", "a/2"].map(|name| backend.position(name).ahead);
    assert_eq!(ahead, [0, 1, 2, 3]);
}

#[test]
fn the_scarcest_resource_of_a_namespace_is_its_share() {
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "spec": {"containers": [{"resources": {"requests": {"nvidia.com/gpu": 2}}}]}});
    let mut usage = Usage {
        total: [("cpu".into(), 100_000), ("nvidia.com/gpu".into(), 4)].into(),
        ..Usage::default()
    };
    usage.count("gpus", &amounts_of(&cores(1), &[pod]));
    usage.count("cores", &amounts_of(&cores(40), &[]));
    assert_eq!(
        [usage.share("gpus"), usage.share("cores")],
        [500_000, 400_000]
    );
}

/// A large Job has waited at the head of the queue for its time. Two of six cores are free.
fn reserving() -> Backend {
    let mut backend = Backend::with(6);
    backend.run("a/first", 4);
    backend.wait("a/large", 6);
    assert_eq!(backend.round(), NONE);
    backend.pass(RESERVE_AFTER);
    assert_eq!(backend.round(), NONE);
    assert_eq!(backend.position("a/large").turn, Turn::Reserved);
    backend
}

#[test]
fn small_jobs_backfill_until_the_large_one_has_waited_for_its_time() {
    let mut backend = Backend::with(6);
    backend.run("a/first", 4);
    backend.wait("a/large", 6);
    backend.wait("a/small", 2);
    assert_eq!(backend.round(), ["a/small"]);
    assert_eq!(backend.position("a/large").turn, Turn::Head);

    let mut backend = reserving();
    backend.wait("b/small", 2);
    assert_eq!(backend.round(), NONE);
    backend.end("a/first");
    assert_eq!(backend.round(), ["a/large"]);
}

#[test]
fn a_reservation_expires_and_the_next_one_lasts_longer() {
    let (mut backend, hour) = (reserving(), Duration::from_secs(3600));
    backend.wait("a/small", 2);
    backend.pass(hour);
    assert_eq!(backend.round(), ["a/small"]);
    backend.pass(RESERVE_AFTER);
    backend.round();
    backend.pass(hour);
    backend.round();
    assert_eq!(backend.position("a/large").turn, Turn::Reserved);
}

#[test]
fn a_reservation_ends_when_its_owner_takes_the_permission_or_falls_silent() {
    let mut backend = reserving();
    backend.wait("a/small", 2);
    backend.ticket("a/large", 6).may_reserve = false;
    backend.pass(Duration::ZERO);
    assert_eq!(backend.round(), ["a/small"]);

    let mut backend = reserving();
    backend.now = backend.now.plus_millis(TICKET_MS);
    backend.round();
    assert!(backend.queue.is_empty() && backend.queue.reserved_for().is_none());
}

#[test]
fn a_lost_service_and_a_higher_priority_pass_a_reservation() {
    let changes: [fn(&mut Ticket); 2] = [|it| it.rank.is_lost = true, |it| it.rank.priority = 1];
    for change in changes {
        let mut backend = reserving();
        backend.add("a/small", 2, change);
        assert_eq!(backend.round(), ["a/small"]);
    }
    let mut backend = reserving();
    backend.add("b/small", 2, |it| it.rank.priority = 1);
    assert_eq!(backend.round(), NONE);
}

#[test]
fn a_reservation_leaves_what_its_ticket_cannot_use() {
    let mut backend = reserving();
    let holder = backend.queue.entries.values_mut().next().unwrap();
    holder.amounts.insert("gpu".into(), 1);
    let amounts = |cpu, gpu| {
        let all = [("cpu".into(), cpu), ("gpu".into(), gpu)].into_iter();
        Amounts::from_iter(all.filter(|(_, amount)| *amount > 0))
    };
    let may_have = |wanted, free| backend.queue.may_overtake(&wanted, &free);
    assert!(may_have(amounts(2000, 0), amounts(8000, 0)));
    assert!(!may_have(amounts(2000, 0), amounts(7000, 0)));
    // It has enough in sum, and so waits for one machine to empty.
    assert!(!may_have(amounts(2000, 0), amounts(90_000, 1)));
}

#[test]
fn nothing_is_reserved_for_capacity_that_services_use() {
    let mut backend = Backend::with(6);
    backend.run("a/web", 2);
    backend.run("a/first", 2);
    backend.add("b/web", 6, |it| it.rank.is_lost = true);
    assert_eq!(backend.wait("b/huge", 7), Standing::Never);
    backend.wait("b/large", 4);
    backend.round();
    backend.pass(RESERVE_AFTER);
    backend.round();
    assert_eq!(backend.position("b/web").prospect, Prospect::Blocked);
    assert_eq!(backend.position("b/large").turn, Turn::Reserved);
}

#[test]
fn a_lost_service_gets_a_reservation_at_once() {
    let mut backend = Backend::with(6);
    backend.run("a/first", 4);
    backend.wait("a/small", 2);
    backend.add("b/web", 4, |it| it.rank.is_lost = true);
    assert_eq!(backend.round(), NONE);
    backend.end("a/first");
    assert_eq!(backend.round(), ["b/web", "a/small"]);
}

#[test]
fn only_as_many_preemptible_jobs_give_way_as_needed_and_the_youngest_first() {
    let full = || {
        let mut backend = Backend::with(8);
        for name in ["a/spot1", "a/spot2", "a/spot3", "a/firm"] {
            backend.run(name, 2);
        }
        backend
    };
    let mut backend = full();
    backend.add("b/web", 4, |it| it.rank.is_lost = true);
    assert_eq!(backend.round(), ["-a/spot3", "-a/spot2"]);
    backend.wait("c/small", 2);
    backend.end("a/spot3");
    assert_eq!(backend.round(), NONE);
    backend.pass(Duration::from_secs(1));
    assert_eq!(backend.round(), ["-a/spot3", "-a/spot2"], "told again");
    backend.end("a/spot2");
    assert_eq!(backend.round(), ["b/web"]);

    for (name, count, priority, may_reserve, expected) in [
        ("a/urgent", 2, 1, true, &["-a/spot3"][..]),
        ("a/urgent", 2, 1, false, &[]),
        ("a/urgent", 8, 1, true, &[]),
        ("a/equal", 2, 0, true, &[]),
        ("b/urgent", 2, 1, true, &[]),
    ] {
        let mut backend = full();
        backend.add(name, count, |it| {
            (it.rank.priority, it.may_reserve) = (priority, may_reserve);
        });
        assert_eq!(backend.round(), expected, "{name} {count} {may_reserve}");
    }
}

#[test]
fn a_call_that_is_not_taken_frees_the_capacity_for_the_next_ticket() {
    let mut backend = Backend::with(2);
    for name in ["a/1", "a/2", "a/3", "a/4"] {
        backend.wait(name, 2);
    }
    assert_eq!(backend.round(), ["a/1"]);
    (backend.queue).declined(&backend.tickets["a/1"].uid, &mut backend.promises);
    assert_eq!(backend.round(), ["a/2"]);
    (backend.queue).unheard(&backend.tickets["a/2"].uid, &mut backend.promises);
    assert_eq!(backend.round(), ["a/3"]);
    backend.pass(Duration::from_millis(CALL_MS as u64));
    assert_eq!(backend.round(), ["a/2"], "it has kept its place");
}

#[test]
fn a_full_queue_keeps_the_first_tickets_and_has_room_for_another_namespace() {
    let mut backend = Backend::with(1);
    for number in 0..NAMESPACE_LIMIT.0 {
        backend.wait(&format!("n0/{number}"), 1);
    }
    assert_eq!(backend.wait("n0/late", 1), Standing::Full);
    let urgent = backend.add("n0/urgent", 1, |it| it.rank.priority = 1);
    assert!(matches!(
        urgent,
        Standing::Queued(Position { ahead: 0, .. })
    ));
    assert_eq!(backend.queue.entries.len(), NAMESPACE_LIMIT.0);

    let entry = backend.queue.entries.values().next().unwrap().clone();
    for number in NAMESPACE_LIMIT.0..LIMIT.0 {
        let name = format!("n{}/{number}", number / NAMESPACE_LIMIT.0);
        let uid = backend.ticket(&name, 1).uid;
        let waiter = backend.waiter(&name);
        (backend.queue.entries).insert(
            uid,
            Entry {
                waiter,
                ..entry.clone()
            },
        );
    }
    assert!(matches!(backend.wait("new/1", 1), Standing::Queued(_)));
    assert_eq!(backend.queue.entries.len(), LIMIT.0);
}

#[test]
fn a_ticket_that_has_left_the_head_says_so() {
    let mut backend = Backend::with(4);
    backend.run("a/running", 4);
    backend.wait("a/large", 4);
    backend.round();
    assert_eq!(backend.position("a/large").turn, Turn::Head);
    backend.wait("b/large", 4);
    for _ in 0..2 {
        backend.pass(Duration::from_secs(20));
        backend.round();
    }
    let turns = ["a/large", "b/large"].map(|name| backend.position(name).turn);
    assert_eq!(turns, [Turn::Behind, Turn::Head]);
}

#[test]
fn a_queue_tells_whether_capacity_was_freed_since_its_round() {
    let mut backend = Backend::with(4);
    backend.run("a/running", 3);
    backend.wait("a/next", 2);
    backend.round();
    assert!(!backend.queue.has_gained(&backend.usage().free));
    backend.end("a/running");
    assert!(backend.queue.has_gained(&backend.usage().free));
}
