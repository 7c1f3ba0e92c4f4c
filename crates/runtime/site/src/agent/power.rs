//! What the site's applications draw, against the limit and the demand of its operator.

mod held;
mod jobs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_agent::power::{Draw, Schedule, objection};
use krake_driver::{BackendError, PodTime, Workload};
use krake_model::assignment::ReportedState;
use krake_model::metric::{POWER_LIMIT, POWER_USED, POWER_WANTED};
use krake_model::{AppUid, Resources, Timestamp};
use krake_node_catalog::clock::now;
use krake_savings::{Size, Watts};
use krake_workload::jobs::{known_duration, runs_once};
use krake_workload::needs::needs_of;
use parking_lot::Mutex;
use serde_json::Value;

pub(super) use self::jobs::{JobDraw, id_of};
use super::SiteBackend;
use super::context::{Context, part};
use super::outbox::Outbox;

/// For how many milliseconds the site remembers what an application drew when it had to leave.
const REMEMBERED_MS: i64 = 24 * 3_600_000;

/// The watts of one pod by the manifests, those that it drew, and when they were measured.
type Excess = (f64, f64, Timestamp);

/// What the site's operator has set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Levers {
    /// The watts of requests.
    pub watts: Watts,
    /// Whether a limit can appear without a restart, because `[power]` names its metric.
    pub may_limit: bool,
    /// What the applications may draw.
    pub limit: Option<Schedule>,
    /// What they should draw.
    pub wanted: Option<Schedule>,
}

/// What each application draws. Pods that no application owns have no identity.
pub(super) type Draws = BTreeMap<Option<AppUid>, Draw>;

part! {
    /// The power of the site. It is measured only while the operator sets a limit or a demand.
    pub struct Power {
        uses { context: Context, outbox: Outbox }
        state {
            levers: Mutex<Levers>,
            /// What the pods of each backend draw.
            drawn: Mutex<BTreeMap<String, Draws>>,
            /// The part of that which the Jobs of Applications draw.
            jobs: Mutex<BTreeMap<AppUid, JobDraw>>,
            held: Mutex<held::Held>,
            /// The applications that were asked to leave. One whose pods draw more than its
            /// manifests say would otherwise return, and be asked again.
            excesses: Mutex<BTreeMap<AppUid, Excess>>,
            }
    }
}

fn end_of(start: Timestamp, duration: Option<Duration>) -> Option<Timestamp> {
    duration.map(|duration| start.plus_millis(duration.as_millis() as i64))
}

fn pods_in(manifests: &[Value]) -> f64 {
    needs_of(manifests)
        .unwrap_or_default()
        .resources
        .pods
        .max(1) as f64
}

fn total(draws: &Draws) -> f64 {
    draws.values().fold(0.0, |sum, one| sum + one.watts)
}

impl Levers {
    const fn is_set(&self) -> bool {
        self.limit.is_some() || self.wanted.is_some()
    }

    /// The watts of manifests, or of as many of their pods as `needs` has.
    fn watts_of(&self, manifests: &[Value], needs: Option<&Resources>) -> f64 {
        let whole = needs_of(manifests).unwrap_or_default().resources;
        let needs = needs.unwrap_or(&whole);
        let share = (needs.pods as f64 / whole.pods.max(1) as f64).min(1.0);
        self.watts
            .watts(&Size::of(needs, manifests).part(needs, share))
    }

    /// The mean watts of the pods of manifests.
    fn of_each_pod(&self, manifests: &[Value]) -> f64 {
        self.watts_of(manifests, None) / pods_in(manifests)
    }

    fn draw_of(&self, workload: &Workload, needs: &Resources) -> Draw {
        Draw {
            watts: self.watts_of(&workload.components, Some(needs)),
            until: end_of(now(), known_duration(&workload.components)),
        }
    }
}

impl Power {
    /// Takes the values of an earlier process, before any copy is applied.
    pub fn restore(&self, levers: Levers) {
        *self.levers.lock() = levers;
    }

    /// See [`Levers::may_limit`].
    pub(super) fn may_limit(&self) -> bool {
        self.levers.lock().may_limit
    }

    /// Takes the present values. Returns whether they have changed.
    pub async fn steer(&self, levers: Levers) -> bool {
        let before = self.levers.lock().clone();
        for backend in self
            .context
            .backends
            .iter()
            .filter(|_| levers.is_set() && !before.is_set())
        {
            self.measure_with(backend, &levers.watts).await;
        }
        let is_new = before != levers;
        *self.levers.lock() = levers;
        is_new
    }

    /// Reads what the pods of a backend draw. One that does not answer keeps its last numbers.
    pub(super) async fn measure(&self, backend: &SiteBackend) {
        let levers = self.levers.lock().clone();
        if levers.is_set() {
            self.measure_with(backend, &levers.watts).await;
        }
    }

    async fn measure_with(&self, backend: &SiteBackend, watts: &Watts) {
        let Ok(pods) = self.pod_times(backend).await else {
            return;
        };
        let before = self.drawn.lock().get(&backend.name).cloned();
        let (before, mut drawn) = (before.unwrap_or_default(), Draws::new());
        for pod in pods.iter().filter(|pod| pod.to.is_none()) {
            let until = || {
                let assigned = self
                    .context
                    .ledger
                    .get(&pod.uid.filter(|_| pod.job.is_some())?)?;
                end_of(pod.from, known_duration(&assigned.manifests))
            };
            let draw = drawn.entry(pod.uid).or_insert_with(|| Draw {
                watts: 0.0,
                until: before.get(&pod.uid).map_or_else(until, |known| known.until),
            });
            draw.watts += watts.watts(&Size::of_pod(&pod.requests, &pod.devices, &pod.models));
        }
        self.drawn.lock().insert(backend.name.clone(), drawn);
        self.note_jobs(backend, &pods, watts);
        self.held.lock().note_pods(&backend.name, &pods, watts);
    }

    /// The pods of a backend. On a backend of machines, each assigned application counts as one.
    ///
    /// # Errors
    /// When the backend cannot tell now.
    pub async fn pod_times(&self, backend: &SiteBackend) -> Result<Vec<PodTime>, BackendError> {
        if let Some(pods) = backend.driver.pod_times().await? {
            return Ok(pods);
        }
        let (catalog, own) = (
            &self.context.federation.catalog,
            self.context.federation.own,
        );
        let machines = self
            .context
            .ledger
            .at(&backend.name)
            .filter_map(|assigned| {
                let (assign, _) = catalog.assignment_at(&assigned.app, own).ok()??;
                let report = self
                    .outbox
                    .last(&(assigned.uid, backend.name.clone()), |one| {
                        (one.state, one.ready)
                    });
                (report != Some((ReportedState::Failed, 0))).then_some(())?;
                Some(PodTime {
                    models: BTreeMap::new(),
                    id: assigned.uid.as_uuid().as_u64_pair().1,
                    uid: Some(assigned.uid),
                    job: None,
                    requests: needs_of(&assigned.manifests).ok()?.resources,
                    assumed: Resources::ZERO,
                    devices: Vec::new(),
                    from: assign.copy_at(own)?.since,
                    to: None,
                    app: assigned.app,
                })
            });
        Ok(machines.collect())
    }

    /// What the pods of all applications draw.
    pub(super) fn drawn(&self) -> Draws {
        let mut all = Draws::new();
        for (uid, draw) in self.drawn.lock().values().flatten() {
            let sum = all.entry(*uid).or_insert(Draw {
                watts: 0.0,
                ..*draw
            });
            sum.watts += draw.watts;
        }
        all
    }

    /// The same with the promises, and with the next pods of running Jobs. Each pod counts once.
    /// What is `asked` counts like a promise.
    fn draws(&self, asked: Option<(&Workload, &Resources)>) -> Draws {
        let (levers, mut all) = (self.levers.lock().clone(), self.drawn());
        let mut at_least = |uid: AppUid, least: Draw| {
            let known = all.entry(Some(uid)).or_insert(least);
            known.watts = known.watts.max(least.watts);
        };
        let backends = self.context.backends.iter();
        let promised = Vec::from_iter(backends.flat_map(|one| one.reservations.lock().promised()));
        let promised = promised
            .iter()
            .map(|(workload, needs)| (&**workload, needs));
        let mut before = BTreeMap::new();
        for (workload, needs) in promised.chain(asked) {
            let draw = levers.draw_of(workload, needs);
            at_least(workload.uid, draw);
            if workload.part_of.is_some() {
                let whole = levers.watts_of(&workload.components, None);
                before.insert(workload.uid, whole - draw.watts);
            }
        }
        for (uid, watts) in self.with_all_pods(&before) {
            at_least(uid, Draw { watts, until: None });
        }
        all
    }

    /// The limit at present.
    pub(super) fn limit(&self) -> Option<f64> {
        Some(self.levers.lock().limit.as_ref()?.at(now()))
    }

    /// Whether others draw all that the operator wants.
    pub(super) fn is_demand_met(&self) -> bool {
        let wanted = self.levers.lock().wanted.as_ref().map(|one| one.at(now()));
        wanted.is_none_or(|wanted| total(&self.draws(None)) >= wanted)
    }

    /// Says why new work may not start if some applications were gone.
    pub(super) fn objection(
        &self,
        workload: &Workload,
        needs: &Resources,
    ) -> impl Fn(&[AppUid]) -> Option<String> + Send + use<> {
        let (levers, now) = (self.levers.lock().clone(), now());
        let known = levers.limit.clone().map(|limit| {
            let mut others = self.draws(Some((workload, needs)));
            others.remove(&Some(workload.uid));
            let mut new = levers.draw_of(workload, needs);
            let each = self.last_draw(workload.uid, || levers.of_each_pod(&workload.components));
            new.watts = new.watts.max(each * needs.pods as f64);
            (limit, others, new)
        });
        move |gone| {
            let (limit, others, new) = known.as_ref()?;
            let others = others
                .iter()
                .filter(|(uid, _)| uid.is_none_or(|uid| !gone.contains(&uid)));
            objection(
                limit,
                &Vec::from_iter(others.map(|(_, draw)| *draw)),
                *new,
                now,
            )
        }
    }

    /// What a waiting Job needs to start: one pod, if all of them would exceed the limit alone.
    pub(super) fn least_of(&self, workload: &Workload, needs: Resources) -> Resources {
        let Some(limit) = self.limit() else {
            return needs;
        };
        let watts = self
            .levers
            .lock()
            .watts_of(&workload.components, Some(&needs));
        let mut whole = needs_of(&workload.components).unwrap_or_default();
        if watts <= limit
            || workload.part_of.is_some()
            || !runs_once(&whole)
            || whole.turns.len() != 1
        {
            return needs;
        }
        whole.take_turns(|_| false);
        whole.resources
    }

    /// Notes what an application draws that has to leave.
    pub(super) fn note_leaver(&self, workload: &Workload, watts: f64) {
        let described = self.levers.lock().watts_of(&workload.components, None);
        if watts > described + 0.5 {
            let pods = pods_in(&workload.components);
            self.note_draw(workload.uid, described / pods, watts / pods);
        }
    }

    fn note_draw(&self, uid: AppUid, described: f64, watts: f64) {
        let (mut all, now) = (self.excesses.lock(), now());
        all.retain(|_, (.., at)| now < at.plus_millis(REMEMBERED_MS));
        all.insert(uid, (described, watts, now));
    }

    /// The watts that were noted. Zero if the manifests describe other watts by now.
    fn last_draw(&self, uid: AppUid, described: impl FnOnce() -> f64) -> f64 {
        let excess = self.excesses.lock().get(&uid).copied();
        let excess = excess.filter(|excess| (excess.0 - described()).abs() < 1e-6);
        excess.map_or(0.0, |excess| excess.1)
    }

    /// Whether the pods of a backend have been read since the start.
    fn is_measured(&self) -> bool {
        !self.drawn.lock().is_empty()
    }

    /// The metrics for the site's report. They count no promise, so an owner may ask for a demand
    /// that promises have met. The site refuses then.
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let levers = self.levers.lock().clone();
        let at = |schedule: &Option<Schedule>| Some(schedule.as_ref()?.at(now()));
        let is_known = levers.is_set() && self.is_measured();
        let all = [
            (POWER_USED, is_known.then(|| total(&self.drawn()))),
            (POWER_LIMIT, at(&levers.limit)),
            (POWER_WANTED, at(&levers.wanted)),
        ];
        let all = all.into_iter();
        all.filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect()
    }
}
