//! The watts of single Jobs within an application.

use std::collections::BTreeMap;
use std::slice::from_ref;

use krake_agent::power::{Draw, Schedule, objection};
use krake_driver::{PodTime, TimedJob};
use krake_model::{AppUid, Timestamp, Viewed as _};
use krake_node_catalog::clock::now;
use krake_savings::{Size, Watts};
use krake_workload::jobs::{JobSettings, JobView, known_duration};
use krake_workload::pods::pods_of;
use parking_lot::MutexGuard;
use serde_json::Value;

use super::{Draws, Levers, Power, end_of};
use crate::agent::{SiteBackend, account_named};

/// For how many milliseconds a Job that was started counts without a pod. A volume may take long.
const SCHEDULED_WITHIN_MS: i64 = 30_000;

/// The application of a Job that was started, its draw, and the time.
pub(super) type Start = (AppUid, Draw, Timestamp);

/// What the pods of a Job draw that is not placed by itself.
#[derive(Clone, Debug)]
pub(crate) struct JobDraw {
    pub(crate) backend: String,
    /// Its application.
    pub(crate) uid: AppUid,
    pub(crate) name: String,
    pods: u32,
    pub(crate) watts: f64,
    /// When its oldest pod was scheduled.
    pub(crate) since: Timestamp,
}

/// The identity under which such a Job counts beside the applications.
fn id_of(uid: AppUid, name: &str) -> AppUid {
    account_named(&format!("{uid}/{name}"))
}

/// What a Job or a run of a CronJob draws if it starts at a time.
fn draw_from(levers: &Levers, manifest: &Value, start: Timestamp) -> Draw {
    let duration = JobSettings::of(manifest).duration().unwrap_or_default();
    Draw {
        watts: levers.watts_of(from_ref(manifest), None),
        until: end_of(start, duration),
    }
}

/// What the limit leaves to the waiting Jobs of a copy.
pub(crate) struct Budget<'a> {
    power: &'a Power,
    uid: AppUid,
    levers: Levers,
    limit: Schedule,
    draws: Vec<Draw>,
    _turn: MutexGuard<'a, ()>,
}

impl Budget<'_> {
    /// Whether the limit lets a Job start. If it `is_starting`, it takes its watts.
    pub(crate) fn allows(&mut self, job: &TimedJob, manifest: &Value, is_starting: bool) -> bool {
        let (power, id) = (self.power, id_of(self.uid, &job.name));
        let whole = draw_from(&self.levers, manifest, now());
        let count = pods_of(manifest).ok().flatten().map_or(1, |it| it.count);
        let each = whole.watts / count.max(1) as f64;
        let each = each.max(power.last_draw(id, || whole.watts));
        let new = Draw {
            watts: each * job.width.min(count) as f64,
            ..whole
        };
        let fits = power.is_measured() && objection(&self.limit, &self.draws, new, now()).is_none();
        if fits && is_starting {
            // A Job with fewer pods than it wants takes what is left.
            let watts = each * count as f64;
            self.draws.push(Draw { watts, ..whole });
            power.starts.lock().insert(id, (self.uid, new, now()));
        }
        fits
    }
}

impl Power {
    pub(super) fn note_jobs(&self, backend: &SiteBackend, pods: &[PodTime], watts: Watts) {
        let (mut all, mut starts) = (self.jobs.lock(), self.starts.lock());
        all.retain(|_, job| job.backend != backend.name);
        starts.retain(|_, (.., at)| now() < at.plus_millis(SCHEDULED_WITHIN_MS));
        for pod in pods {
            let Some((uid, name)) = pod.uid.zip(pod.job.as_ref()) else {
                continue;
            };
            let id = id_of(uid, name);
            let is_new = |start: &Start| pod.to.is_none_or(|to| to > start.2);
            if starts.get(&id).is_some_and(is_new) {
                starts.remove(&id);
            }
            if pod.to.is_some() || pod.app.is_job() {
                continue;
            }
            let job = all.entry(id).or_insert_with(|| JobDraw {
                backend: backend.name.clone(),
                uid,
                name: name.clone(),
                pods: 0,
                watts: 0.0,
                since: pod.from,
            });
            job.pods += 1;
            job.watts += watts.watts(&Size::of_pod(&pod.requests, &pod.devices));
            job.since = job.since.min(pod.from);
        }
    }

    /// What the pods draw, and the Jobs that were started and have no pod yet.
    pub(super) fn drawn_soon(&self) -> Draws {
        // A start ends only after its pods are measured, so it must be read first.
        let starts = Vec::from_iter(self.starts.lock().values().copied());
        let mut all = self.drawn();
        for (uid, new, _) in starts {
            let own = all.entry(Some(uid)).or_insert(Draw { watts: 0.0, ..new });
            own.watts += new.watts;
        }
        all
    }

    /// The Jobs that have pods and are not placed by themselves.
    pub(crate) fn job_draws(&self) -> BTreeMap<AppUid, JobDraw> {
        self.jobs.lock().clone()
    }

    /// Notes what each pod of a Job draws that is stopped. That may be more than its manifest says.
    pub(crate) fn note_stopped(&self, job: &JobDraw, manifest: &Value) {
        let described = self.levers.lock().watts_of(from_ref(manifest), None);
        self.note_draw(
            id_of(job.uid, &job.name),
            described,
            job.watts / f64::from(job.pods),
        );
    }

    /// The pods that the limit leaves a Job which has more than that.
    pub(crate) fn width_of(&self, uid: AppUid, manifests: &[Value]) -> Option<u64> {
        let levers = self.levers.lock().clone();
        let limit = levers.limit.as_ref()?;
        let watts = |one: &Value| levers.watts_of(from_ref(one), None);
        let wide = manifests.iter().filter_map(|one| {
            let pods = JobView::job(one)?.pods().ok()??;
            (pods.in_turn && pods.count > 1).then(|| (watts(one), pods.count, one))
        });
        let wide = Vec::from_iter(wide);
        let Some(&(whole, _, widest)) = wide.iter().max_by(|one, other| one.0.total_cmp(&other.0))
        else {
            self.narrowed.lock().remove(&uid);
            return None;
        };
        let limit = limit.lowest(now(), end_of(now(), known_duration(from_ref(widest))));
        let is_narrow = |job: &JobDraw| wide.iter().all(|one| one.2.view().name() != job.name);
        let jobs = self.job_draws().into_values();
        let jobs = jobs.filter(|job| job.uid == uid && is_narrow(job));
        let rest = jobs.fold(levers.without_jobs(manifests), |sum, job| sum + job.watts);
        let _turn = self.granting.lock();
        let mut others = self.draws();
        others.remove(&Some(uid));
        let left = match self.is_measured() {
            true => (limit - rest - others.values().map(|one| one.watts).sum::<f64>()).max(0.0),
            false => 0.0,
        };
        let mut narrowed = self.narrowed.lock();
        (whole > left + 0.5 || narrowed.contains_key(&uid)).then_some(())?;
        let each = wide.iter().map(|(whole, count, _)| whole / *count as f64);
        let (each, most) = (
            each.fold(0.0, f64::max),
            wide.iter().map(|one| one.1).max()?,
        );
        let pods = ((left / each) as u64).clamp(1, most);
        let grant = (rest + whole.min(pods as f64 * each), now());
        let known = narrowed.entry(uid).or_insert(grant);
        if grant.0 > known.0 {
            *known = grant;
        }
        Some(pods)
    }

    /// What the limit leaves beside other applications, and beside the objects of a copy that are
    /// `running`. These count even if their pods do not exist yet. `None` without a limit.
    pub(crate) fn budget<'a, 'b>(
        &'a self,
        uid: AppUid,
        running: impl Iterator<Item = &'b Value>,
    ) -> Option<Budget<'a>> {
        let levers = self.levers.lock().clone();
        let (limit, jobs) = (levers.limit.clone()?, self.job_draws());
        let mut draws = Vec::from_iter(running.map(|one| {
            let job = jobs.get(&id_of(uid, one.view().name()));
            draw_from(&levers, one, job.map_or_else(now, |job| job.since))
        }));
        let _turn = self.granting.lock();
        let measured = self
            .drawn_soon()
            .get(&Some(uid))
            .map_or(0.0, |own| own.watts);
        let described: f64 = draws.iter().map(|one| one.watts).sum();
        draws.push(Draw {
            watts: (measured - described).max(0.0),
            until: None,
        });
        // The promise to the application is for its Jobs, too.
        let others = self.draws().into_iter().filter(|one| one.0 != Some(uid));
        draws.extend(others.map(|(_, draw)| draw));
        Some(Budget {
            power: self,
            uid,
            levers,
            limit,
            draws,
            _turn,
        })
    }
}
