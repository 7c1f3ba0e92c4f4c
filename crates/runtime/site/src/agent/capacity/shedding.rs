//! Keeps the site within its power limit: refuses new work, stops Jobs, and asks applications to move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_agent::jobs::is_stoppable;
use krake_agent::power::{Tenant, Way, shed};
use krake_agent::queue::Resident;
use krake_driver::Workload;
use krake_model::application::CopyRole;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::transfer::Motive;
use krake_model::{AppKey, AppUid, Resources, Viewed as _};
use krake_placement::queue::Call;
use krake_workload::jobs::JobSettings;
use krake_workload::needs::needs_of;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Capacity;
use crate::agent::CopyKey;
use crate::agent::power::{JobDraw, id_of};

/// The time between two checks of the limit.
const INTERVAL: Duration = Duration::from_secs(1);
/// For this time after a call, an application counts as leaving.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// While no others can leave instead, those that have not moved are asked again so often.
const RETRY: Duration = Duration::from_secs(20);
/// The most applications that a finding names.
const NAMED_MAX: usize = 10;

/// What the last checks have done and found.
#[derive(Default)]
pub(super) struct Shed {
    /// When applications were asked first and last, since the site was within its limit.
    asked: BTreeMap<AppUid, (Instant, Instant)>,
    retried: Option<Instant>,
    /// The limit, and what stays although it is above that, with its watts.
    rest: Option<(f64, Vec<(String, f64)>)>,
}

/// Whether an application restarts here, returns after a failed move, or starts from its standby.
fn belongs(assign: &Assigned, is_here: impl Fn(&Target) -> bool) -> bool {
    let copies = assign
        .copies
        .iter()
        .filter(|copy| copy.role != CopyRole::Deleting);
    let transfers = assign.transfers.iter();
    let transfers =
        transfers.filter(|one| one.refresh.is_some() || one.motive == Some(Motive::Return));
    let copied = assign.carry_over.copied.iter();
    let old_volumes = copied.filter(|one| one.left.as_ref().is_some_and(|left| left.is_standby));
    (copies.map(|copy| &copy.target))
        .chain(assign.back.iter().chain(&assign.carry_over.data_at))
        .chain(transfers.map(|one| &one.to).chain(&assign.pending))
        .chain(old_volumes.map(|one| &one.from))
        .any(is_here)
}

fn name_of(app: &AppKey) -> String {
    app.job_subject()
        .map_or_else(|| app.to_string(), |job| format!("the {job}"))
}

/// Watts as a finding lists them. Small ones keep a decimal, so that the list adds up.
fn rounded(watts: f64) -> f64 {
    match watts < 10.0 {
        true => (watts * 10.0).round().max(1.0) / 10.0,
        false => watts.round(),
    }
}

impl Capacity {
    /// Whether the limit applies to a workload that asks for capacity.
    pub(super) fn is_new_work(&self, workload: &Workload) -> bool {
        let federation = &self.context.federation;
        let assigned = federation
            .catalog
            .assignments(&workload.app)
            .unwrap_or_default();
        let is_here = |target: &Target| target.node == federation.own;
        !(assigned.iter()).any(|(_, one, _)| one.uid == workload.uid && belongs(one, is_here))
    }

    /// Says why the limit keeps a workload from this site if some applications were gone.
    pub(super) fn power_objection(
        &self,
        workload: &Workload,
        needs: Resources,
    ) -> impl Fn(&[AppUid]) -> Option<String> + Send + use<> {
        let applies = self.power.limit().is_some() && self.is_new_work(workload);
        let objection = applies.then(|| self.power.objection(workload, &needs));
        move |gone| objection.as_ref()?(gone)
    }

    /// How a resident can leave. `None` if it is leaving.
    fn way_of(&self, resident: &Resident, asked: Option<Duration>) -> Option<Way> {
        let (federation, workload) = (&self.context.federation, &resident.workload);
        let (assign, _) = (federation.catalog)
            .assignment_at(&workload.app, federation.own)
            .ok()??;
        let is_active = assign.copy_at(federation.own)?.role == CopyRole::Active;
        (is_active && asked.is_none_or(|ago| ago >= ANSWER_TIME)).then_some(())?;
        let may_move = || {
            let is_held = federation.application(&workload.app, |stored| {
                let spec = &stored.application().ok()??["spec"];
                Some(spec["migration"]["enabled"] == false || spec["placement"]["pin"].is_object())
            });
            let is_stateless = needs_of(&workload.components).is_ok_and(|needs| !needs.has_data);
            asked.is_none() && !resident.is_batch && is_stateless && is_held == Some(false)
        };
        Some(match resident.preemptible {
            Some((priority, since)) => Way::Stops(priority, since),
            None if may_move() => Way::Moves,
            None => Way::Stays,
        })
    }

    /// The preemptible Jobs that stay with their namespace and have pods, with their manifests.
    fn stoppable<'a>(
        &self,
        residents: &'a BTreeMap<AppUid, Arc<Resident>>,
    ) -> BTreeMap<AppUid, (JobDraw, &'a Value)> {
        let all = self.power.job_draws().into_iter().filter_map(|(id, job)| {
            let mut manifests = residents.get(&job.uid)?.workload.components.iter();
            let manifest =
                manifests.find(|one| one.view().name() == job.name && is_stoppable(one))?;
            Some((id, (job, manifest)))
        });
        all.collect()
    }

    /// The calls to owners that bring the site down to its limit, and the Jobs that it stops itself.
    fn calls_for(&self, limit: f64) -> (Vec<(AppKey, Call)>, Vec<JobDraw>) {
        let mut draws = self.power.drawn();
        if draws.values().map(|one| one.watts).sum::<f64>() <= limit {
            *self.shed.lock() = Shed::default();
            return Default::default();
        }
        let Shed {
            mut asked,
            mut retried,
            ..
        } = std::mem::take(&mut *self.shed.lock());
        let residents = self
            .context
            .backends
            .iter()
            .flat_map(|one| self.residents(one));
        let residents = BTreeMap::from_iter(residents.map(|one| (one.workload.uid, one)));
        let jobs = self.stoppable(&residents);
        asked.retain(|uid, _| draws.contains_key(&Some(*uid)) || jobs.contains_key(uid));
        for (job, _) in jobs.values() {
            (draws.entry(Some(job.uid))).and_modify(|own| own.watts -= job.watts);
        }
        let tenants = residents.iter().filter_map(|(uid, one)| {
            Some(Tenant {
                uid: *uid,
                namespace: one.workload.app.namespace.clone(),
                watts: draws.get(&Some(*uid))?.watts,
                way: self.way_of(one, asked.get(uid).map(|(_, last)| last.elapsed()))?,
            })
        });
        let running = jobs.iter().filter(|(id, _)| !asked.contains_key(id));
        let running = running.map(|(id, (job, manifest))| Tenant {
            uid: *id,
            namespace: residents[&job.uid].workload.app.namespace.clone(),
            watts: job.watts,
            way: Way::Stops(JobSettings::of(manifest).priority().unwrap_or(0), job.since),
        });
        let tenants = Vec::from_iter(tenants.chain(running));
        let unowned = draws.get(&None).map_or(0.0, |draw| draw.watts);
        let (gone, mut calls) = (shed(limit - unowned, &tenants), Vec::new());
        let mut stops = Vec::new();
        for (id, (job, manifest)) in &jobs {
            let is_due = match asked.get(id) {
                Some((_, last)) => last.elapsed() >= ANSWER_TIME,
                None => gone.iter().any(|one| one.uid == *id),
            };
            if is_due {
                let now = Instant::now();
                if asked.insert(*id, (now, now)).is_none() {
                    self.power.note_stopped(job, manifest);
                }
                stops.push(job.clone());
            }
        }
        for one in &gone {
            let Some(assigned) = self.context.ledger.head(&one.uid) else {
                continue;
            };
            let now = Instant::now();
            asked.entry(one.uid).or_insert((now, now)).1 = now;
            self.power
                .note_leaver(&residents[&one.uid].workload, one.watts);
            calls.push(match one.way {
                Way::Stops(..) => (assigned.app, Call::Preempted(assigned.epoch)),
                Way::Moves | Way::Stays => (assigned.app, Call::Shed),
            });
        }
        let staying = tenants.iter().filter(|one| {
            !jobs.contains_key(&one.uid) && gone.iter().all(|gone| gone.uid != one.uid)
        });
        // Only its owner can stop a Job, and the site may be cut off from that.
        let unstopped = asked.iter().filter_map(|(uid, (first, _))| {
            let way = self.way_of(residents.get(uid)?, None)?;
            (matches!(way, Way::Stops(..)) && first.elapsed() >= RETRY).then_some(*uid)
        });
        let rest = BTreeSet::from_iter(staying.clone().map(|one| one.uid).chain(unstopped));
        let rest = rest.iter().map(|uid| {
            (
                name_of(&residents[uid].workload.app),
                draws[&Some(*uid)].watts,
            )
        });
        let mut rest =
            Vec::from_iter(rest.chain([("pods without an application".to_owned(), unowned)]));
        rest.retain(|(_, watts)| *watts > 0.01);
        rest.sort_by(|one, other| other.1.total_cmp(&one.1));
        let is_above = rest.iter().map(|(_, watts)| watts).sum::<f64>() > limit + 0.5;
        if is_above && retried.is_none_or(|at| at.elapsed() >= RETRY) {
            retried = Some(Instant::now());
            let again = staying.filter(|one| one.way == Way::Stays && asked.contains_key(&one.uid));
            calls.extend(again.map(|one| (residents[&one.uid].workload.app.clone(), Call::Shed)));
        }
        *self.shed.lock() = Shed {
            asked,
            retried,
            rest: is_above.then_some((limit, rest)),
        };
        (calls, stops)
    }

    async fn stop(self: Arc<Self>, (uid, backend): CopyKey, job: String, why: &'static str) {
        let Some(backend) = self.context.backend(&backend) else {
            return;
        };
        // A Job that has just started would otherwise start again at once, on its old reservation.
        backend.reservations.lock().release(&id_of(uid, &job));
        match backend.driver.stop_job(uid, &job, None).await {
            Ok(()) => info!(job, "stopped, because {why}"),
            Err(error) => warn!(job, %error, "a Job could not be stopped, although {why}"),
        }
    }

    /// Checks the limit until the process ends.
    pub(crate) async fn follow_limit(self: Arc<Self>) {
        loop {
            sleep(INTERVAL).await;
            let Some(limit) = self.power.limit() else {
                continue;
            };

            let (calls, stops) = self.calls_for(limit);
            let tasks = &self.context.federation.catalog.tasks;
            let stop = |key, job, why| {
                tasks.spawn_once("shedding::stop", Arc::clone(&self).stop(key, job, why));
            };
            for job in stops {
                let why = "the site is above its power limit";
                stop((job.uid, job.backend), job.name, why);
            }
            for (key, job) in self.power.displaced(limit) {
                self.send_back(&key, &job);
                stop(key, job, "it has got no pod, and others have its watts");
            }
            for (app, call) in calls {
                info!(%app, limit, "asked to leave, because the site is above its power limit");
                let capacity = Arc::clone(&self);
                let call = async move {
                    capacity.call(&app, call).await;
                };
                tasks.spawn_once("shedding::call", call);
            }
        }
    }

    /// What keeps the site above its limit, and what to do.
    pub(crate) fn power_finding(&self) -> Option<(String, String)> {
        let (limit, rest) = self.shed.lock().rest.clone()?;
        let (site, sum) = (
            &self.context.federation.site,
            rest.iter().map(|one| one.1).sum::<f64>(),
        );
        let shown = (limit * 10.0).round() / 10.0;
        let named = rest.iter().take(NAMED_MAX);
        let mut named =
            Vec::from_iter(named.map(|(name, watts)| format!("{name} ({} W)", rounded(*watts))));
        named.extend((rest.len() > NAMED_MAX).then(|| format!("{} more", rest.len() - NAMED_MAX)));
        Some((
            format!(
                "{site} draws {sum:.1} W, above its power limit of {shown} W. These neither stop nor move: {}",
                named.join(", ")
            ),
            "raise the limit, or ask their users to move or stop them; one without data also stays if no other site has capacity or power for it".to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_watts_keep_a_decimal() {
        let shown = [0.02, 0.14, 2.04, 40.2].map(|watts| rounded(watts).to_string());
        assert_eq!(shown, ["0.1", "0.1", "2", "40"]);
    }
}
