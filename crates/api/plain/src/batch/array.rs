//! Splits an Indexed Job, so that it runs at several sites.
//!
//! A part is a hidden plain Job that is placed by itself. It is the user's Job with a small
//! `parallelism`, and its status begins with all indexes of other parts as completed. [`next`] does
//! for the parts what Kubernetes' controller does for pods.

mod part;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::jobs::{ArrayProgress, ArraySite};
use krake_model::keys::START_NOW;
use krake_model::keys::{ARRAY, SITE, SITES};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::peers::takes_turns;
use krake_workload::jobs::{JobSettings, JobView};
use krake_workload::shipped::has_ended;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use krake_workload::jobs::parts::{array_of, is_part};

pub use self::part::{Part, uid_prefix};
use super::dispatch::WAITING_OF_CLASS;
use super::{Placed, width};
use crate::reflect::annotate;

/// The milliseconds for which a part should run. Each new part costs its pods about a second, and a
/// long one keeps other namespaces from their share.
const PART_MS: u64 = 60_000;
/// A part gets one more pod for each so many that run. That bounds the number of parts.
const PODS_OF_WIDTH: u64 = 128;
/// The most parts that one step removes, and the most that it changes.
const CHANGED_MAX: usize = 32;

/// What the leader remembers of an array, in the annotation [`ARRAY`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Tally {
    /// The number of its parts so far.
    parts: u64,
    /// The failed pods of its ended parts.
    failed: u64,
    /// The indexes of its ended parts that have succeeded, by site.
    done: BTreeMap<String, u64>,
    /// The milliseconds that an index takes, as a moving average.
    millis: Option<u64>,
    /// Before this time, it gets no new part.
    rests: Option<Timestamp>,
    /// Whether it is still whole, and its site stops it so that it can be split.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stops: bool,
}

impl Tally {
    fn of(job: &Value) -> Self {
        let noted = job.view().annotation(ARRAY);
        noted
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    fn add(&mut self, part: &Part<'_>) {
        self.failed += part.count("failed");
        if let Some(site) = part.site() {
            *self.done.entry(site.to_owned()).or_default() += part.completed().len();
        }
        if let Some(millis) = part.millis_of_index() {
            self.millis = Some(self.millis.map_or(millis, |known| (3 * known + millis) / 4));
        }
    }
}

/// Whether a plain object is an Indexed Job of a user.
pub fn is_array(job: &Value) -> bool {
    job["kind"] == "Job" && job["spec"]["completionMode"] == "Indexed" && !is_part(job)
}

/// Whether a whole array is being stopped for a split.
pub fn is_stopping(job: &Value) -> bool {
    Tally::of(job).stops
}

/// The same array while it is being stopped for a split, or while it is not.
pub fn stopping(job: &Value, stops: bool) -> Value {
    let (mut new, tally) = (
        job.clone(),
        Tally {
            stops,
            ..Tally::default()
        },
    );
    annotate(
        &mut new,
        ARRAY,
        serde_json::to_string(&tally).ok().filter(|_| stops),
    );
    new
}

/// Whether an array ends sooner with `wanted` pods than with those that it `has`, even if these have
/// to start again.
pub fn gains(job: &Value, has: u64, wanted: u64) -> bool {
    let left = JobView::job(job)
        .and_then(JobView::completions_left)
        .unwrap_or(0);
    left.div_ceil(wanted.max(1)) < left.div_ceil(has.max(1))
}

/// Whether a Job was suspended, and has no pod any more.
pub fn is_stopped(job: &Value) -> bool {
    let has = |field: &str| job["status"][field].as_u64() > Some(0);
    (job["spec"]["suspend"] == true || is_stopping(job))
        && job.view().holds("Suspended")
        && !has("active")
        && !has("terminating")
}

/// Why an array that is placed by itself runs at one site. `services` are those of its namespace,
/// and `could_fit` says whether an empty site could run all its pods at once.
pub fn why_whole(job: &Value, services: &[Value], could_fit: bool) -> Option<&'static str> {
    let (spec, wanted) = (&job["spec"], JobSettings::of(job).split());
    let is_at_once = spec["completions"].as_u64() <= spec["parallelism"].as_u64() && could_fit;
    let is_managed = spec["managedBy"]
        .as_str()
        .is_some_and(|it| it != "kubernetes.io/job-controller");
    Some(if wanted == Some(false) {
        "it has `krake.dev/split: \"false\"`"
    } else if !takes_turns(job, services) {
        "its pods can call each other, through a `subdomain` or a Service"
    } else if is_managed || JobView::job(job).is_some_and(JobView::is_queued) {
        "Kueue or another controller manages it"
    } else if !part::has_short_name(job) {
        "its name is too long for the names of parts"
    } else if Placed::of(job) == Some(Placed::Alone) && job.view().has(ARRAY) && !is_stopping(job) {
        "no site has taken a part of it"
    } else if is_at_once && wanted.is_none() {
        "its pods all run at once, so they may need each other; `krake.dev/split: \"true\"` says that they do not"
    } else {
        return None;
    })
}

/// The same Job as one whose parts run. Its earlier failures keep counting.
pub fn split(job: &Value) -> Value {
    let (mut new, mut tally) = (job.clone(), Tally::default());
    tally.failed = job["status"]["failed"].as_u64().unwrap_or(0);
    if let Some(site) = job
        .view()
        .annotation(SITES)
        .filter(|all| !all.contains(','))
    {
        tally.done.insert(site.to_owned(), finished(job)[0].len());
    }
    Placed::Split.note(&mut new);
    annotate(&mut new, SITE, None);
    annotate(&mut new, ARRAY, serde_json::to_string(&tally).ok());
    new
}

/// The recorded indexes of a Job that have succeeded, and those that have failed permanently.
fn finished(job: &Value) -> [Indexes; 2] {
    ["completedIndexes", "failedIndexes"].map(|field| Indexes::of(&job["status"][field]))
}

/// The changes to an array and its parts. They have to be stored together.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The user's Job.
    pub job: Value,
    /// The parts that are new or have changed.
    pub written: Vec<Value>,
    /// The names of the parts that go.
    pub removed: Vec<String>,
}

/// The next step of an array that is split and has not ended. `parts` are all that are stored. It
/// gets no new part before `rests`.
pub fn next(job: &Value, parts: &[Part<'_>], rests: Option<Timestamp>, now: Timestamp) -> Step {
    let (mut tally, all) = (Tally::of(job), Indexes::all(job));
    tally.rests = rests.filter(|until| *until > now);
    let (mut gone, mut open): (Vec<_>, Vec<_>) = parts
        .iter()
        .partition(|part| part.is_over() || (&part.own & &all).is_empty());
    open.extend(gone.drain(CHANGED_MAX.min(gone.len())..));
    // The parts that have a site keep their pods.
    open.sort_by_key(|part| (!part.is_placed, part.number()));
    gone.iter().for_each(|part| tally.add(part));
    let mut step = Step {
        job: job.clone(),
        removed: gone.iter().map(|part| part.name().to_owned()).collect(),
        ..Step::default()
    };
    let has_begun = !tally.done.is_empty() || parts.iter().any(|part| part.site().is_some());
    if !has_begun && parts.iter().any(Part::is_refused) {
        // The whole Job may suit a site, or shows why it suits none.
        Placed::Alone.note(&mut step.job);
        return step;
    }
    let failed = tally.failed + open.iter().map(|part| part.count("failed")).sum::<u64>();
    status::write(&mut step.job, parts, (failed, open.is_empty()), now);
    let mut sites = Vec::from_iter(
        job.view()
            .annotation(SITES)
            .into_iter()
            .flat_map(|all| all.split(',')),
    );
    sites.extend(parts.iter().flat_map(Part::sites));
    sites.sort_unstable();
    sites.dedup();
    annotate(
        &mut step.job,
        SITES,
        (!sites.is_empty()).then(|| sites.join(",")),
    );
    if !has_ended(&step.job) {
        step.written = schedule(&step.job, &open, &mut tally);
    }
    annotate(&mut step.job, ARRAY, serde_json::to_string(&tally).ok());
    step
}

/// Gives the pods that an array may have to its open parts, and then to new ones.
fn schedule(job: &Value, open: &[&Part<'_>], tally: &mut Tally) -> Vec<Value> {
    let is_suspended = JobView::job(job).is_some_and(JobView::is_suspended_by_user);
    let most = if is_suspended { 0 } else { width::of(job) };
    let (mut left, mut written) = (most, Vec::new());
    for part in open
        .iter()
        .filter(|part| !part.is_over() && !part.is_suspended())
    {
        // The others go on without a part that waits for its site.
        let pods = part.pods().min(match part {
            _ if part.waits_for_site => most,
            _ if !part.is_placed && tally.rests.is_some() => 0,
            _ => left,
        });
        left -= if part.waits_for_site { 0 } else { pods };
        written.extend(part.following(job, pods, is_suspended));
    }
    // The pods of a suspended part may still run.
    if !written.is_empty() || tally.rests.is_some() || open.iter().any(|part| part.is_suspended()) {
        written.truncate(CHANGED_MAX);
        return written;
    }
    let [completed, failed] = finished(job);
    let taken = open
        .iter()
        .fold(&completed | &failed, |all, part| &all | &part.own);
    let mut free = &Indexes::all(job) - &taken;
    let placed = open.iter().filter(|part| part.is_placed);
    let (waiting, running) = (
        open.len() - placed.clone().count(),
        placed.map(|part| part.pods()).sum::<u64>(),
    );
    for _ in waiting..WAITING_OF_CLASS {
        let pods = (1 + running / PODS_OF_WIDTH).min(left).min(free.len());
        if pods == 0 {
            break;
        }
        left -= pods;
        // Parts get smaller towards the end, so that a slow site does not hold it up.
        let share = free.len() / (2 * (most - left));
        let rounds = tally.millis.map_or(1, |millis| PART_MS / millis.max(1));
        let own = free.first(pods * rounds.min(share).max(1));
        free = &free - &own;
        tally.parts += 1;
        written.push(part::new(job, tally.parts, &own, pods));
    }
    written
}

/// The deadline of an array that may wait, and the time that its remaining indexes need.
pub fn window(job: &Value) -> Option<(Timestamp, Duration)> {
    let timing = JobSettings::of(job)
        .timing()
        .filter(|_| !job.view().is_marked(START_NOW))?;
    let deadline = job
        .view()
        .created()?
        .plus_millis(timing.within.as_millis() as i64);
    let (all, [completed, failed]) = (Indexes::all(job), finished(job));
    let left = (&all - &(&completed | &failed)).len();
    let stated = timing
        .duration_in(timing.within, None)
        .mul_f64(left as f64 / all.len().max(1) as f64);
    let measured = Tally::of(job)
        .millis
        .unwrap_or(0)
        .saturating_mul(left.div_ceil(width::of(job).max(1)));
    Some((deadline, stated.max(Duration::from_millis(measured))))
}

/// Until when an array gets no new part, because it waits for better hours.
pub fn rests_until(job: &Value) -> Option<Timestamp> {
    Tally::of(job).rests
}

/// How far an array is. One that is not split has no `parts`.
pub fn progress(job: &Value, parts: &[Part<'_>], now: Timestamp) -> ArrayProgress {
    let (tally, total) = (Tally::of(job), Indexes::all(job).len());
    let count = |field: &str| job["status"][field].as_u64().unwrap_or(0);
    let (done, failed, running) = (count("succeeded"), finished(job)[1].len(), count("active"));
    let mut sites =
        BTreeMap::from_iter(tally.done.iter().map(|(site, done)| (&**site, (0, *done))));
    for (site, part) in parts.iter().filter_map(|part| Some((part.site()?, part))) {
        let (running, done) = sites.entry(site).or_default();
        (*running, *done) = (
            *running + part.count("active"),
            *done + part.completed().len(),
        );
    }
    sites.extend(
        job.view()
            .annotation(SITE)
            .map(|site| (site, (running, done))),
    );
    let left = total.saturating_sub(done + failed);
    let millis = match tally.millis.filter(|_| !parts.is_empty()) {
        Some(millis) => millis.saturating_mul(left).checked_div(running),
        None => status::time(job, "startTime").and_then(|start| {
            now.millis_since(start)
                .saturating_mul(left)
                .checked_div(done)
        }),
    };
    let site = |(site, (running, done)): (&str, _)| ArraySite {
        site: site.to_owned(),
        running,
        done,
    };
    ArrayProgress {
        total,
        done,
        failed,
        running,
        sites: sites.into_iter().map(site).collect(),
        ends: millis
            .filter(|_| running > 0 && job["spec"]["suspend"] != true)
            .map(|millis| now.plus_millis(millis.cast_signed())),
    }
}
