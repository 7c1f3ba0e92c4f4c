//! Follows the work of the objects of unknown operators, such as a workflow. A move for a better
//! score would make that work start over, and a new copy would repeat it after its end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use krake_driver::BackendError;
use krake_model::{AppUid, Viewed as _};
use krake_workload::jobs::operated::{Seen, Work, judge};
use kube::api::ListParams;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::Jobs;
use crate::backend::Inner;
use crate::ledger::ObjectRef;

/// How long work whose status says nothing may be between two pods.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// An object by its application and its title.
type Root = (AppUid, String);

/// What is known of an object.
#[derive(Debug, Clone)]
pub(super) struct Operated {
    /// Its UID and its version.
    of: (String, String),
    seen: Seen,
    work: Work,
    /// Since when its work is in this state.
    since: Instant,
    /// Whether it keeps its application from moving for a score.
    holds: bool,
}

/// An object in its cluster.
struct Found {
    root: Root,
    object: ObjectRef,
    place: String,
    live: Value,
    /// Whether the ledger has its end.
    has_ended: bool,
}

impl Found {
    fn identity(&self) -> (String, String) {
        let view = self.live.view();
        (view.uid().to_owned(), view.version().to_owned())
    }
}

impl Jobs {
    /// Whether an object of an application has such work under way.
    pub(crate) fn is_operated(&self, app: AppUid, object: &ObjectRef) -> bool {
        let holds = |all: &BTreeMap<Root, Operated>| {
            all.get(&(app, object.title()))
                .is_some_and(|work| work.holds)
        };
        object.is_unknown() && holds(&self.operated.lock())
    }
}

impl Inner {
    /// Looks at that work in all applications. With `only`, it looks at one whose objects have
    /// changed.
    pub(in crate::backend) async fn look_at_operators(
        &self,
        only: Option<AppUid>,
    ) -> Result<(), BackendError> {
        let found = self.unknown_objects(only);
        let before = {
            let mut all = self.jobs.operated.lock();
            let present = BTreeSet::from_iter(found.iter().map(|object| &object.root));
            all.retain(|root, _| present.contains(root) || only.is_some_and(|app| app != root.0));
            let known = |one: &Found| {
                all.get(&one.root)
                    .filter(|it| it.of.0 == one.live.view().uid())
            };
            Vec::from_iter(found.iter().map(|object| known(object).cloned()))
        };
        let is_same = |(one, known): (&Found, &Option<Operated>)| {
            known
                .as_ref()
                .is_some_and(|known| known.of == one.identity())
        };
        if found.is_empty() || only.is_some() && found.iter().zip(&before).all(is_same) {
            return Ok(());
        }
        let metered = self.metered_runs(&found).await?;
        let mut listed = BTreeMap::new();
        for (one, known) in found.iter().zip(before) {
            let mut seen = known.as_ref().map(|known| known.seen).unwrap_or_default();
            seen.has_run |= one.has_ended || metered.contains_key(&one.root);
            (seen.is_busy, seen.serves) = (metered.get(&one.root) == Some(&true), false);
            // The meter knows neither pending pods, nor the owners of those that keep running.
            let is_open = known
                .as_ref()
                .is_none_or(|known| match judge(&one.live, seen) {
                    Work::None => false,
                    Work::Running | Work::Quiet => !seen.is_busy,
                    Work::Ended => known.work != Work::Ended,
                });
            if is_open {
                if !listed.contains_key(&one.place) {
                    listed.insert(&one.place, self.listed_pods(&one.place).await?);
                }
                let pods = listed[&one.place].get(&one.root).copied();
                let pods: Seen = pods.unwrap_or_default();
                (seen.is_busy, seen.serves) = (pods.is_busy, pods.serves);
                seen.has_run |= pods.has_run;
                seen.has_served |= pods.serves;
            }
            self.note_work(one, seen, known.as_ref());
        }
        Ok(())
    }

    fn unknown_objects(&self, only: Option<AppUid>) -> Vec<Found> {
        let (known, mut found) = (self.known.lock(), Vec::new());
        let apps = match only {
            Some(app) => known.range(app..=app),
            None => known.range(..),
        };
        for ledger in apps.map(|(_, known)| &known.ledger) {
            for object in ledger.objects.iter().filter(|object| object.is_unknown()) {
                if let Some(live) = self.cache.get(ledger.uid, object, &ledger.namespace) {
                    let mut live = Value::clone(&live);
                    live["kind"] = json!(object.kind);
                    found.push(Found {
                        root: (ledger.uid, object.title()),
                        object: object.clone(),
                        place: ledger.namespace.clone(),
                        live,
                        has_ended: ledger.has_finished(object),
                    });
                }
            }
        }
        found
    }

    /// The objects that have lately had a pod with an end, and whether one still runs.
    async fn metered_runs(&self, found: &[Found]) -> Result<BTreeMap<Root, bool>, BackendError> {
        let places = BTreeSet::from_iter(found.iter().map(|object| Some(&object.place)));
        let pods = self.capacity().with_meter(|meter| {
            let pods = meter.pods.values().filter_map(|pod| {
                let owners = pod.runs_once.as_deref()?;
                let is_meant = places.contains(&owners.namespace.as_ref());
                is_meant.then(|| (owners.clone(), pod.to.is_none()))
            });
            Vec::from_iter(pods)
        });
        let mut roots = BTreeMap::new();
        for (pod, runs) in pods.unwrap_or_default() {
            if let Some(root) = self.root_of(&pod).await? {
                *roots.entry(root).or_default() |= runs;
            }
        }
        Ok(roots)
    }

    /// What the pods of a namespace show of the objects that own them.
    async fn listed_pods(&self, place: &str) -> Result<BTreeMap<Root, Seen>, BackendError> {
        let (all, mut roots) = (ListParams::default(), BTreeMap::<Root, Seen>::new());
        for pod in self.values(("v1", "Pod"), Some(place), &all).await? {
            let metadata = ObjectMeta::deserialize(&pod["metadata"]).unwrap_or_default();
            let Some(root) = self.root_of(&metadata).await? else {
                continue;
            };
            let ends = matches!(
                pod["spec"]["restartPolicy"].as_str(),
                Some("Never" | "OnFailure")
            );
            let runs = !matches!(
                pod["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            );
            let seen = roots.entry(root).or_default();
            seen.has_run |= ends;
            seen.is_busy |= ends && runs;
            seen.serves |= !ends && runs;
        }
        Ok(roots)
    }

    /// Stores the state of an object, with its end in the ledger, and announces a change.
    fn note_work(&self, found: &Found, seen: Seen, before: Option<&Operated>) {
        let work = judge(&found.live, seen);
        let same = before.filter(|before| before.work == work);
        let since = same.map_or_else(Instant::now, |before| before.since);
        let holds = work == Work::Running || work == Work::Quiet && since.elapsed() < QUIET_TIME;
        let mut has_changed = holds != before.is_some_and(|before| before.holds);
        let (app, has_ended) = (found.root.0, matches!(work, Work::Quiet | Work::Ended));
        if let Some(known) = self.known.lock().get_mut(&app)
            && has_ended != known.ledger.has_finished(&found.object)
            && !known.applying
            && let Some(digest) = known.manifests.get(&found.object)
        {
            let finished = &mut known.ledger.finished;
            finished.retain(|(object, _)| *object != found.object);
            finished.extend(has_ended.then(|| (found.object.clone(), digest.clone())));
            (known.has_run, known.noted, has_changed) = (true, false, true);
        }
        let operated = Operated {
            of: found.identity(),
            seen,
            work,
            since,
            holds,
        };
        self.jobs
            .operated
            .lock()
            .insert(found.root.clone(), operated);
        if has_changed {
            // An error only means that there is no receiver.
            let _ = self.changes.send(app);
        }
    }
}
