//! A model of a cluster: pods that start slowly or fail, and claims with data.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_driver::{Claim, Observed, Phase, VolumeChange};
use krake_model::application::Assignment;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::volume::{Keeping, KeptVolume};
use krake_model::{AppUid, Steady};
use krake_workload::data::Claims;
use serde_json::Value;

use crate::arrays::Indexed;
use crate::catalog::GRACE;
use crate::contents::{Contents, JOB_TIME};
use crate::controllers::Controllers;
use crate::returns::Past;
use crate::transfers::Mover;

/// How long after a pod is ready its Service answers.
const NETWORK_TIME: Duration = Duration::from_secs(1);
/// How long a pod lives that crashes after it was ready.
const CRASH_TIME: Duration = Duration::from_secs(4);

/// What happens to pods that start in a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fate {
    #[default]
    Quick,
    Slow,
    Crash,
    NoImage,
}

pub(crate) struct Pod {
    image: String,
    pub(crate) ready: std::ops::Range<Steady>,
}

pub(crate) struct Copy {
    pub(crate) assignment: Assignment,
    /// The newest pod is the last one. An earlier one stays until that is ready.
    pub(crate) pods: Vec<Pod>,
    /// Its Jobs, and when they end.
    pub(crate) jobs: Vec<(Value, Steady)>,
    /// Its StatefulSet and its CronJob.
    pub(crate) controllers: Controllers,
    /// The part of an array, if it runs one instead of these pods and Jobs.
    pub(crate) part: Option<Indexed>,
    /// When its pods were told to end, because it is deleted or has no lease.
    pub(crate) stopped: Option<Steady>,
    /// When the guard stops it.
    pub(crate) guarded_until: Option<Steady>,
}

impl Copy {
    pub(crate) fn new(assignment: &Assignment) -> Self {
        Self {
            assignment: assignment.clone(),
            pods: Vec::new(),
            jobs: Vec::new(),
            controllers: Controllers::default(),
            part: None,
            stopped: None,
            guarded_until: None,
        }
    }

    pub(crate) fn runs(&self, now: Steady) -> bool {
        self.stopped.is_none_or(|at| now < at + GRACE)
    }

    pub(crate) fn serves(&self, now: Steady) -> bool {
        let serves = |pod: &Pod| pod.ready.contains(&now) && now >= pod.ready.start + NETWORK_TIME;
        self.stopped.is_none() && self.pods.iter().any(serves)
    }
}

pub(crate) struct Volume {
    pub(crate) id: String,
    pub(crate) uid: AppUid,
    pub(crate) name: String,
    /// The time of its last write.
    pub(crate) version: Steady,
    pub(crate) contents: Contents,
    pub(crate) keeping: Option<Keeping>,
    pub(crate) past: Past,
}

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) copies: BTreeMap<AppUid, Copy>,
    pub(crate) volumes: Vec<Volume>,
    /// The movers, by the id of their transfer.
    pub(crate) movers: BTreeMap<String, Mover>,
    /// The volumes that were deleted since the last check.
    pub(crate) deleted: Vec<Volume>,
    pub(crate) fate: Fate,
    pub(crate) can_set_aside: bool,
    pub(crate) ignores_ends: bool,
    /// When its API server stopped answering, and when it answers again.
    pub(crate) silent: std::ops::Range<Steady>,
}

impl Cluster {
    pub(crate) fn pass(&mut self, now: Steady) {
        self.crash_on_damage(now);
        for copy in self.copies.values_mut() {
            if copy.guarded_until.is_some_and(|until| now >= until) {
                copy.stopped.get_or_insert(now);
            }
            if copy.stopped.is_none() {
                copy.controllers.pass(now);
            }
            // As with `minReadySeconds`, a pod that crashes does not replace one that works.
            if copy.pods.last().is_some_and(|pod| {
                pod.ready.end == Steady::NEVER && now > pod.ready.start + NETWORK_TIME
            }) {
                copy.pods.drain(..copy.pods.len() - 1);
            }
        }
    }

    pub(crate) fn apply(&mut self, assignment: &Assignment, manifests: &[Value], now: Steady) {
        let uid = assignment.uid;
        let image = manifests[0]["spec"]["template"]["spec"]["containers"][0]["image"]
            .as_str()
            .unwrap();
        let new = || Copy::new(assignment);
        let ended = self.ended_jobs(uid, manifests);
        let copy = self.copies.entry(uid).or_insert_with(new);
        if copy.stopped.take().is_some() {
            copy.pods.clear();
        }
        copy.assignment = assignment.clone();
        copy.jobs.retain(|(job, _)| manifests.contains(job));
        let jobs = manifests.iter().filter(|job| job["kind"] == "Job");
        for job in jobs.filter(|job| !crate::power::is_limited(job)) {
            if copy.jobs.iter().all(|(known, _)| known != job) {
                let end = [now + JOB_TIME, Steady::default()][usize::from(ended.contains(job))];
                copy.jobs.push((job.clone(), end));
            }
        }
        match copy.pods.iter().position(|pod| pod.image == image) {
            Some(known) => copy.pods.truncate(known + 1),
            None => {
                let after = |seconds: u64| now + Duration::from_secs(seconds);
                let ready = match self.fate {
                    _ if image.starts_with("bad") => Steady::NEVER..Steady::NEVER,
                    Fate::NoImage => Steady::NEVER..Steady::NEVER,
                    Fate::Crash if copy.pods.is_empty() => after(2)..after(2) + CRASH_TIME,
                    Fate::Slow => after(25)..Steady::NEVER,
                    Fate::Quick | Fate::Crash => after(2)..Steady::NEVER,
                };
                copy.pods.push(Pod {
                    image: image.to_owned(),
                    ready,
                });
            }
        }
        let declared = Claims::of(manifests).declared;
        self.remove_claims(|volume| volume.uid == uid && !declared.contains(&volume.name));
        for name in declared {
            if !self.volumes.iter().any(|volume| volume.name == name) {
                let id = format!("{name}-{}", assignment.epoch.index);
                self.volumes.push(Volume {
                    id,
                    uid,
                    name,
                    version: Steady::default(),
                    contents: Contents::default(),
                    keeping: None,
                    past: Past::default(),
                });
            }
        }
    }

    /// Lets the pods that have failed start again, as after a repair of the cluster.
    pub(crate) fn repair(&mut self, now: Steady) {
        self.fate = Fate::Quick;
        let pods = self.copies.values_mut().flat_map(|copy| &mut copy.pods);
        for pod in pods.filter(|pod| !pod.image.starts_with("bad")) {
            pod.ready = pod.ready.start.min(now)..Steady::NEVER;
        }
    }

    fn remove_claims(&mut self, is_meant: impl Fn(&Volume) -> bool) {
        let removed = self
            .volumes
            .extract_if(.., |volume| volume.keeping.is_none() && is_meant(volume));
        self.deleted.extend(removed);
    }

    /// Returns whether the copy is gone.
    pub(crate) fn delete(&mut self, uid: AppUid, now: Steady) -> bool {
        self.remove_claims(|volume| volume.uid == uid);
        self.copies
            .retain(|of, copy| *of != uid || now < *copy.stopped.get_or_insert(now) + GRACE);
        !self.copies.contains_key(&uid)
    }

    pub(crate) fn observe(&self, uid: AppUid, now: Steady) -> Option<Observed> {
        let copy = self.copies.get(&uid)?;
        let empty = Observed::new(uid, copy.assignment.app.clone(), copy.assignment.epoch);
        if let Some(part) = &copy.part {
            return Some(part.observe(empty));
        }
        let is_ready = |pod: &Pod| copy.stopped.is_none() && pod.ready.contains(&now);
        let claims = self.claims(uid).into_iter().map(|claim| claim.name);
        let mut unready = copy.unready(now);
        unready.extend((!copy.pods.last().is_some_and(is_ready)).then(|| Unready {
            name: "Deployment/main".to_owned(),
            is_outdated: copy.pods.iter().any(is_ready),
            ..Unready::default()
        }));
        let ended = copy.jobs.iter().filter(|(_, end)| now >= *end);
        let mut observed = Observed {
            completed: ended.map(|(job, _)| krake_workload::digest(job)).collect(),
            works: unready.iter().all(|one| one.state == UnreadyState::Running),
            phase: if unready.is_empty() {
                Phase::Ready
            } else {
                Phase::Progressing
            },
            ready: copy.pods.iter().any(is_ready).into(),
            wanted: 1,
            unready,
            services: [("main".to_owned(), vec!["address".to_owned()])].into(),
            claims: claims.collect(),
            ..empty
        };
        copy.controllers.observe(now, &mut observed);
        Some(Observed {
            has_data: !observed.claims.is_empty(),
            ..observed
        })
    }

    /// The volume that a copy has mounted.
    pub(crate) fn mounted(&self, uid: AppUid) -> Option<&Volume> {
        let declared = Claims::of(&self.copies.get(&uid)?.assignment.manifests).declared;
        self.volumes
            .iter()
            .find(|volume| declared.contains(&volume.name))
    }

    pub(crate) fn claims(&self, uid: AppUid) -> Vec<Claim> {
        let own = self
            .volumes
            .iter()
            .filter(|volume| volume.uid == uid && volume.keeping.is_none());
        let claim = |volume: &Volume| Claim {
            name: volume.name.clone(),
            location: volume.name.clone(),
            origin: volume.past.origin.clone(),
            ..Claim::default()
        };
        own.map(claim).collect()
    }

    pub(crate) fn kept(&self) -> Vec<KeptVolume> {
        let kept = self.volumes.iter().filter_map(|volume| {
            Some(KeptVolume {
                keeping: volume.keeping.clone()?,
                id: volume.id.clone(),
                location: volume.name.clone(),
                size: String::new(),
                bound: true,
                can_set_aside: self.can_set_aside,
            })
        });
        kept.collect()
    }

    pub(crate) fn change(&mut self, change: VolumeChange) {
        let location = match &change {
            VolumeChange::Keep(location, _) => location,
            VolumeChange::Reuse(kept, _)
            | VolumeChange::SetAside(kept)
            | VolumeChange::Delete(kept) => &kept.location,
        };
        let index = self
            .volumes
            .iter()
            .position(|volume| volume.name == *location)
            .unwrap();
        let volume = &mut self.volumes[index];
        match change {
            VolumeChange::Keep(_, keeping) => volume.keeping = Some(keeping),
            VolumeChange::Reuse(kept, _) => {
                volume.past.reuse(kept.keeping.origin);
                (volume.name, volume.keeping) = (kept.keeping.claim, None)
            }
            VolumeChange::SetAside(_) => volume.name = format!("kept-{}", volume.id),
            VolumeChange::Delete(_) => self.deleted.push(self.volumes.remove(index)),
        }
    }
}
