//! The tickets of Jobs whose application is assigned to this site already. The site keeps them itself,
//! each under an identity of its own. [`krake_agent::jobs::Turns`] says which Jobs need one.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use krake_agent::jobs::{Turns, Way, Wish};
use krake_agent::queue::Waiter;
use krake_agent::reservations::shown;
use krake_driver::{Observed, Width, Workload};
use krake_model::application::Assignment;
use krake_model::plain::APP;
use krake_model::{AppUid, Resources};
use krake_placement::queue::{Standing, Ticket};
use krake_workload::jobs::JobView;
use krake_workload::jobs::peers::narrowed;
use krake_workload::needs::needs_of;
use krake_workload::{digest, title};
use serde_json::Value;
use tokio::time::Instant;
use tracing::debug;

use crate::agent::capacity::{COUNTED_WITHIN_MS, Capacity};
use crate::agent::power::id_of;
use crate::agent::{CopyKey, SiteBackend};
use krake_node_catalog::clock::now;

/// The most tickets of one copy, and of those that need the same. The others wait behind these.
const TICKETS_MAX: (usize, usize) = (64, 16);
/// How long it holds that a Job could never start.
const NEVER_FOR: Duration = Duration::from_secs(30);

/// What a site remembers of the Jobs of one copy, and of their tickets.
#[derive(Default)]
pub(crate) struct Tied {
    pub(crate) turns: Turns,
    /// Its namespace, and the number of its Jobs that run with precedence.
    first: (String, usize),
    tickets: BTreeSet<AppUid>,
    /// The Jobs that may still have a promise, with their manifests.
    started: BTreeMap<AppUid, Value>,
    /// Why a Job with so many pods could never start, and since when that is known.
    never: BTreeMap<(AppUid, u64), (Instant, String)>,
}

/// The answer to a [`Wish`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It may have so many pods now.
    Go(u64),
    /// The pods that it has got are not counted yet.
    Soon,
    /// It waits for this.
    Waits(&'static str),
    /// It waits for the power limit.
    Power,
    /// It could never start here, for this reason.
    Never(String),
}

impl Answer {
    /// The pods that a Job may have now.
    pub(crate) const fn pods(&self) -> Option<u64> {
        match self {
            Self::Go(pods) => Some(*pods),
            _ => None,
        }
    }
}

const QUEUED: Answer = Answer::Waits("its turn in the queue");
const SENT_BACK: Answer = Answer::Waits("another turn, because it got no pod in its last one");
const BEYOND_LIMIT: Answer = Answer::Waits("a device that the site's operator has limited");
/// The answer to a Job that needs more of its quota than is left.
pub(crate) const BEYOND_QUOTA: Answer = Answer::Waits("the quota of its namespace");

/// The ticket for a Job with so many pods.
fn waiter(assignment: &Assignment, wish: &Wish, pods: u64) -> Waiter {
    let needs = |job: &Value| {
        needs_of(std::slice::from_ref(job))
            .unwrap_or_default()
            .resources
    };
    let (job, uid) = (narrowed(&wish.job, pods), id_of(assignment.uid, &wish.name));
    let present = if wish.has > 0 {
        needs(&narrowed(&job, wish.has))
    } else {
        Resources::ZERO
    };
    let ticket = Ticket {
        uid,
        app: assignment.app.clone(),
        backend: assignment.backend.clone(),
        // Another Job of the application must not cost it its reservation.
        generation: BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(digest(&job))
            .cast_signed(),
        term: assignment.epoch.term,
        needs: needs(&job).saturating_sub(&present),
        rank: wish.rank,
        may_reserve: wish.has == 0 && !wish.is_sent_back,
    };
    let workload = Workload {
        part_of: Some(assignment.uid),
        ..Workload::new(uid, assignment.app.clone(), vec![job])
    };
    Waiter {
        ticket,
        workload: Arc::new(workload),
    }
}

fn key_of(assignment: &Assignment) -> CopyKey {
    (assignment.uid, assignment.backend.clone())
}

fn pods_of(workload: &Workload) -> u64 {
    workload
        .components
        .iter()
        .filter_map(JobView::in_queue)
        .map(JobView::width)
        .sum()
}

impl Capacity {
    /// Uses what the site remembers of a copy's Jobs. `None` if they need no turns.
    pub(crate) fn with_turns<T>(
        &self,
        assignment: &Assignment,
        using: impl FnOnce(Option<&mut Turns>) -> T,
    ) -> T {
        using(
            self.turns
                .lock()
                .get_mut(&key_of(assignment))
                .map(|tied| &mut tied.turns),
        )
    }

    fn with_tied<T>(&self, assignment: &Assignment, using: impl FnOnce(&mut Tied) -> T) -> T {
        using(self.turns.lock().entry(key_of(assignment)).or_default())
    }

    pub(in crate::agent::capacity) fn widths(&self, key: &CopyKey) -> BTreeMap<String, Width> {
        self.turns
            .lock()
            .get(key)
            .map(|tied| tied.turns.widths.clone())
            .unwrap_or_default()
    }

    /// Whether capacity is promised to such a Job.
    pub(super) fn is_tied(&self, backend: &SiteBackend, uid: &AppUid) -> bool {
        let promise = backend.reservations.lock().workload(uid);
        promise.is_some_and(|promise| promise.part_of.is_some())
    }

    /// Notes what a backend has of a copy, and ends the promises to its Jobs that have ended.
    pub(crate) fn note_copy(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        observed: Option<&Observed>,
    ) {
        let is_plain = assignment.app.name == APP;
        let has_jobs = is_plain
            || assignment
                .manifests
                .iter()
                .any(|one| JobView::in_queue(one).or(JobView::of(one)).is_some());
        if !has_jobs {
            return self.forget_copy(&key_of(assignment));
        }
        // A namespace fails over whatever the power limit says, but its Jobs obey that.
        let promise = backend.reservations.lock().workload(&assignment.uid);
        let promise = promise.filter(|_| !is_plain || self.power.limit().is_none());
        // The owner of any other application has reserved, even if a restart has lost the promise.
        let promise = promise.or_else(|| {
            let least = || Workload {
                at_once: Some(Resources::ZERO),
                ..Workload::new(
                    assignment.uid,
                    assignment.app.clone(),
                    assignment.manifests.clone(),
                )
            };
            (!is_plain && observed.is_none()).then(|| Arc::new(least()))
        });
        let (mut over, taken) = (Vec::new(), self.first_of_others(assignment));
        self.with_tied(
            assignment,
            |Tied {
                 turns,
                 started,
                 first,
                 ..
             }| {
                match observed {
                    Some(observed) => turns.observe(observed, promise.is_some()),
                    None => turns.arrive(promise.as_deref(), |job| self.power.could_take(job)),
                }
                turns.first_of_others = taken;
                *first = (
                    assignment.app.namespace.clone(),
                    turns.running_first(assignment),
                );
                let is_over = |_: &AppUid, job: &mut Value| {
                    turns.has_ended(job) || !assignment.manifests.contains(job)
                };
                over.extend(started.extract_if(.., is_over).map(|(uid, _)| uid));
            },
        );
        self.power.note_widths(assignment, observed, || {
            self.with_tied(assignment, |tied| tied.turns.held(assignment))
        });
        if !over.is_empty() {
            over.iter()
                .for_each(|uid| backend.reservations.lock().release(uid));
            backend.queue.wake.notify_one();
        }
    }

    /// How many Jobs of the other applications of a namespace run with precedence.
    fn first_of_others(&self, assignment: &Assignment) -> usize {
        if assignment.app.is_job() {
            return 0;
        }
        let all = self.turns.lock();
        let others = all.iter().filter(|(key, tied)| {
            key.0 != assignment.uid && tied.first.0 == assignment.app.namespace
        });
        others.map(|(_, tied)| tied.first.1).sum()
    }

    /// Puts a Job that is about to be suspended at the end of the queue.
    pub(in crate::agent::capacity) fn send_back(&self, key: &CopyKey, job: &str) {
        if let Some(tied) = self.turns.lock().get_mut(key) {
            tied.turns.send_back(job, now());
        }
    }

    /// Gives up the tickets of a copy.
    pub(crate) fn forget_copy(&self, key: &CopyKey) {
        self.power.forget_widths(key);
        let tied = self.turns.lock().remove(key);
        if let Some((tied, backend)) = tied.zip(self.context.backend(&key.1)) {
            backend.with_queue(|queue, promises| {
                tied.tickets
                    .iter()
                    .for_each(|uid| queue.remove(uid, promises));
                tied.started.keys().for_each(|uid| promises.release(uid));
            });
        }
    }

    /// Takes the capacity that the queue has reserved for a Job, or repeats the last answer.
    fn collect(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        wish: &Wish,
    ) -> Option<Answer> {
        let uid = id_of(assignment.uid, &wish.name);
        let pods = backend.with_queue(|queue, promises| {
            let promise = promises
                .workload(&uid)
                .filter(|_| !queue.is_preempting(&uid))?;
            if queue.is_called(&uid) {
                queue.served(&uid);
                promises.confirm(&uid, now().plus_millis(COUNTED_WITHIN_MS));
            }
            Some(pods_of(&promise))
        })?;
        self.with_tied(assignment, |tied| {
            // A run is no manifest, so its promise ends only when its pods are counted.
            if assignment.manifests.contains(&wish.job) {
                tied.started.insert(uid, wish.job.clone());
                tied.turns
                    .widths
                    .entry(title(&wish.job))
                    .or_insert(Width {
                        now: 0,
                        useful: u64::MAX,
                    })
                    .now = pods.max(wish.has);
            }
        });
        Some(if pods > wish.has {
            Answer::Go(pods.min(wish.wants))
        } else {
            Answer::Soon
        })
    }

    async fn fits_at_once(&self, backend: &SiteBackend, waiter: &Waiter) -> bool {
        let Waiter { ticket, workload } = waiter;
        self.limit_without(backend, ticket.uid, ticket.needs)(&[])
            && self.power_objection(workload, ticket.needs)(&[]).is_none()
            && self.fits_now(backend, waiter).await.unwrap_or(false)
    }

    /// The pods that a Job asks for next: as many as fit now, but at least one more.
    async fn next_width(&self, backend: &SiteBackend, assignment: &Assignment, wish: &Wish) -> u64 {
        let whole = (id_of(assignment.uid, &wish.name), wish.wants);
        // Without `completions`, a Job gets no further pod after its first success.
        let is_gang = wish.has == 0
            && wish.job["spec"]["completions"].is_null()
            && self.power.could_take(&wish.job)
            && !self.with_tied(assignment, |tied| tied.never.contains_key(&whole));
        if !wish.takes_turns || is_gang {
            return wish.wants;
        }
        // A full site is the usual case, and needs only one question.
        let (mut good, mut bad, mut next) = (wish.has + 1, wish.wants + 1, wish.has + 2);
        while good < next && next < bad {
            let fits = self
                .fits_at_once(backend, &waiter(assignment, wish, next))
                .await;
            *(if fits { &mut good } else { &mut bad }) = next;
            next = good.midpoint(bad);
        }
        good
    }

    /// Leaves or renews the ticket of a Job. Also returns whether the ticket is new.
    async fn queue_up(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        wish: &Wish,
    ) -> (Answer, bool) {
        let pods = self.next_width(backend, assignment, wish).await;
        let waiter = waiter(assignment, wish, pods);
        let Waiter { ticket, workload } = waiter.clone();
        let known = self.with_tied(assignment, |tied| {
            tied.never.get(&(ticket.uid, pods)).cloned()
        });
        if let Some((_, why)) = known {
            return (Answer::Never(why), false);
        }
        let standing = backend.queue.tickets.lock().renew(&ticket, now());
        let is_new = standing == Standing::Unknown;
        if is_new
            && self
                .enqueue(backend, waiter)
                .await
                .is_ok_and(|standing| standing == Standing::Never)
        {
            let why = match backend.driver.check_capacity(&workload, &[]).await {
                Err(error) if ticket.needs.fits(&self.limit) => error.message,
                _ => self.device_objection(backend, &workload, &ticket.needs)(&[]).unwrap_or_else(
                    || format!("the site's operator allows only {}", shown(&self.limit)),
                ),
            };
            self.with_tied(assignment, |tied| {
                tied.never
                    .insert((ticket.uid, pods), (Instant::now(), why.clone()))
            });
            let may_narrow = wish.takes_turns && pods > wish.has + 1;
            return (
                if may_narrow {
                    Answer::Soon
                } else {
                    Answer::Never(why)
                },
                false,
            );
        }
        let answer = if wish.is_sent_back {
            SENT_BACK
        } else if self.power_objection(&workload, ticket.needs)(&[]).is_some() {
            Answer::Power
        } else if self.device_objection(backend, &workload, &ticket.needs)(&[]).is_some() {
            BEYOND_LIMIT
        } else {
            QUEUED
        };
        (answer, is_new)
    }

    /// Starts the run of a CronJob whose capacity is counted in advance, if the power limit allows.
    fn count_in(&self, backend: &SiteBackend, assignment: &Assignment, wish: &Wish) -> Answer {
        let Waiter { ticket, workload } = waiter(assignment, wish, wish.wants);
        if self.power_objection(&workload, ticket.needs)(&[]).is_some() {
            return Answer::Power;
        } else if self.power.limit().is_some() {
            let mut promises = backend.reservations.lock();
            promises.assigned(workload, ticket.needs);
            promises.applied(&ticket.uid, now().plus_millis(COUNTED_WITHIN_MS));
        }
        Answer::Go(wish.wants)
    }

    /// Answers the wishes of a copy in their order, and gives up the tickets of all its other Jobs.
    /// `has_quota` is asked about each Job that could start here, before it keeps a ticket.
    pub(crate) async fn take_turns(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        wishes: &[&Wish],
        mut has_quota: impl FnMut(&Wish) -> bool + Send,
    ) -> Vec<Answer> {
        let (mut answers, mut tickets, mut has_new) = (Vec::new(), BTreeSet::new(), false);
        let mut alike = BTreeMap::<_, usize>::new();
        self.with_tied(assignment, |tied| {
            tied.never.retain(|_, (at, _)| at.elapsed() < NEVER_FOR)
        });
        for wish in wishes {
            let answer = match (&wish.way, self.collect(backend, assignment, wish)) {
                (_, Some(answer)) => answer,
                (Way::Free, None) => Answer::Go(wish.wants),
                (Way::Counted, None) => self.count_in(backend, assignment, wish),
                (Way::Queue | Way::Beside(..), None) => {
                    let needs = needs_of(std::slice::from_ref(&wish.job)).unwrap_or_default();
                    let class = alike
                        .entry((
                            needs.resources.cpu_millis,
                            needs.resources.memory_bytes,
                            needs.others,
                        ))
                        .or_default();
                    let (answer, is_new) =
                        match tickets.len() < TICKETS_MAX.0 && *class < TICKETS_MAX.1 {
                            true => self.queue_up(backend, assignment, wish).await,
                            false => {
                                answers.push(if has_quota(wish) {
                                    QUEUED
                                } else {
                                    BEYOND_QUOTA
                                });
                                continue;
                            }
                        };
                    let uid = id_of(assignment.uid, &wish.name);
                    if matches!(answer, Answer::Never(_)) {
                        answer
                    } else if has_quota(wish) {
                        tickets.insert(uid);
                        (*class, has_new) = (*class + 1, has_new || is_new);
                        answer
                    } else {
                        backend.with_queue(|queue, promises| queue.remove(&uid, promises));
                        BEYOND_QUOTA
                    }
                }
            };
            answers.push(answer);
        }
        let before = self.with_tied(assignment, |tied| {
            std::mem::replace(&mut tied.tickets, tickets.clone())
        });
        backend.with_queue(|queue, promises| {
            before
                .difference(&tickets)
                .for_each(|uid| queue.remove(uid, promises))
        });
        if has_new {
            // A run that has started by itself is stopped unless it has its turn at once.
            let _promising = backend.promising.lock().await;
            if let Err(error) = self.run_round(backend).await {
                debug!(backend = backend.name, %error, "the queue waits");
            }
            backend.queue.has_news.notify_one();
            let queued = wishes
                .iter()
                .zip(&mut answers)
                .filter(|(wish, _)| tickets.contains(&id_of(assignment.uid, &wish.name)));
            for (wish, answer) in queued {
                *answer = self
                    .collect(backend, assignment, wish)
                    .unwrap_or_else(|| answer.clone());
            }
        }
        answers
    }
}
