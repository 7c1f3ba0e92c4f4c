//! The placement decision: filters and scores the sites, chooses one, and records why.

pub(crate) mod preference;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{AppKey, ScoreStrategy};
use krake_model::decision::{
    Candidate, DECISION_BYTES_MAX, DecisionRecord, Filter, Outcome, Part, Rejection, Target, Term,
    Trigger, Verdict,
};
use krake_model::ids::AppUid;
use krake_model::report::TOO_OLD;
use krake_model::report::{Price, REACH, Reading, RoomReport};
use krake_model::resources::Resources;
use krake_model::several::Strict;
use krake_model::time::Timestamp;

use self::preference::{by_wishes, continues, explain, explain_move, is_drawn, mended, rank};
use crate::constraint::Constraint;
use crate::definitions::{Definitions, LOAD};
use crate::expose::Gateway;
use crate::price::{cost, weight};
use crate::spec::ResolvedPolicy;
use crate::wishes::Wish;
pub use krake_workload::jobs::JOB;
use krake_workload::machines::IMAGE_PREFIX;
use krake_workload::needs::Needs;

/// A site's backend as the deciding node sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct SiteState {
    /// The backend and its site.
    pub target: Target,
    /// The site's labels.
    pub labels: BTreeMap<String, String>,
    /// The site's metric values, with derived ones.
    pub metrics: BTreeMap<String, f64>,
    /// Values that are too old for a new application. They still count for one that runs here, so
    /// that it does not leave because a source has failed.
    pub old_metrics: BTreeMap<String, f64>,
    /// Where values come from that are not written in the site's configuration.
    pub readings: Arc<BTreeMap<String, Reading>>,
    /// CPU of all clusters of the site together. The metric `load` is the share of it that is in
    /// use.
    pub site_cpu_millis: u64,
    /// The backend's free capacity.
    pub free: Resources,
    /// The room of single machines, if the site reports it.
    pub room: Option<Arc<RoomReport>>,
    /// What it takes to get into the backend while it is full. Empty if the site does not say.
    pub prices: Arc<Vec<Price>>,
    /// Kinds that the backend's cluster serves, as `group/version/Kind`.
    pub kinds: Arc<BTreeSet<String>>,
    /// The backend's gateway.
    pub gateway: Gateway,
    /// Why the cluster cannot be used now. `None` if it can.
    pub unhealthy: Option<String>,
    /// The site has no backend at all, so nothing of the application is left there.
    pub runs_nothing: bool,
    /// The site's operator does not admit new applications.
    pub cordoned: bool,
    /// The disk of the site's node is full or does not respond, so the node does not learn of
    /// assignments.
    pub read_only: bool,
    /// The site is leaving the federation. Everything that runs there has to move.
    pub leaving: bool,
    /// The operator is emptying the site for a while. Applications move away, except those that
    /// would lose their data and those that have completed.
    pub draining: bool,
    /// The namespaces that may call the site home. `None` if all may.
    pub home_for: Option<Arc<BTreeSet<String>>>,
    /// The site counts as lost for this application.
    pub lost: bool,
    /// How long ago the site's report arrived. `None` if the site has never reported.
    pub report_age: Option<Duration>,
    /// Why the site recently refused this application or failed to run it.
    pub refusals: Vec<String>,
    /// The wishes that this application would break at the site.
    pub wishes: Vec<Wish>,
}

impl SiteState {
    /// A backend of which nothing is known yet.
    pub fn unreported(target: Target) -> Self {
        Self {
            target,
            labels: BTreeMap::new(),
            metrics: BTreeMap::new(),
            old_metrics: BTreeMap::new(),
            readings: Arc::default(),
            site_cpu_millis: 0,
            free: Resources::ZERO,
            room: None,
            prices: Arc::default(),
            kinds: Arc::default(),
            gateway: Gateway::None,
            unhealthy: None,
            runs_nothing: false,
            cordoned: false,
            read_only: false,
            leaving: false,
            draining: false,
            home_for: None,
            lost: false,
            report_age: None,
            refusals: Vec::new(),
            wishes: Vec::new(),
        }
    }

    /// Whether the cluster does not answer, so that its applications may or may not be running.
    pub const fn is_silent(&self) -> bool {
        self.unhealthy.is_some() && !self.runs_nothing
    }

    /// The metrics that count for an application that runs here.
    pub fn own_metrics(&self) -> Cow<'_, BTreeMap<String, f64>> {
        if self.old_metrics.is_empty() {
            return Cow::Borrowed(&self.metrics);
        }
        let mut metrics = self.old_metrics.clone();
        metrics.extend(self.metrics.clone());
        Cow::Owned(metrics)
    }
}

/// Everything that a decision depends on.
#[derive(Debug, Clone)]
pub struct Problem {
    /// The application's namespace and name.
    pub app: AppKey,
    /// The application's identity. `None` for a plan of an application that does not exist yet.
    pub uid: Option<AppUid>,
    /// The generation of the spec.
    pub generation: i64,
    /// What the application needs: the sum over its manifests, or more where an autoscaler has
    /// added pods.
    pub needs: Needs,
    /// How much more a changed spec needs than the version that runs now.
    pub growth: Resources,
    /// The application has completed where it is, and would start over at another site.
    pub has_ended: bool,
    /// All Jobs of the application have completed where it is.
    pub jobs_done: bool,
    /// The application's policy.
    pub policy: ResolvedPolicy,
    /// All sites, one entry for each backend.
    pub sites: Vec<SiteState>,
    /// Where the application runs now.
    pub current: Option<Target>,
    /// The definitions of the federation's metrics.
    pub definitions: Arc<Definitions>,
    /// The name of the deciding node's site.
    pub decided_by: String,
    /// Why the decision is made now.
    pub trigger: Trigger,
    /// The time, by the deciding node's clock.
    pub now: Timestamp,
    /// The site that was better at the previous decision, and since when another site has been.
    pub better_since: Option<(Target, Timestamp)>,
}

impl Problem {
    /// Whether a Job keeps the application from moving to a better site, where it would start over.
    pub(crate) fn has_pending_job(&self) -> bool {
        self.needs.once || !self.jobs_done && self.needs.kinds.contains(JOB)
    }
}

/// A decision, and what the next one needs to know about it.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The record of the decision, shortened to [`DECISION_BYTES_MAX`].
    pub record: DecisionRecord,
    /// All reasons against each site, in the order in which the record lists the sites. The record
    /// itself may be too small for all reasons.
    pub rejections: Vec<Vec<Rejection>>,
    /// Constraints that do not hold at the site where the application is kept. `None` if none is
    /// known to be broken, but the site does not report all metrics that the constraints need.
    pub broken: Option<Vec<String>>,
    /// The site that is better than the current one by more than the stickiness, and since when
    /// another site has been.
    pub better_since: Option<(Target, Timestamp)>,
}

pub(crate) struct Judged<'a> {
    pub(crate) site: &'a SiteState,
    pub(crate) candidate: Candidate,
    tie: [u8; 32],
}

/// Decides where an application runs.
///
/// A site's score is the weighted mean of its normalised metrics (0 worst, 1 best). A metric that
/// the site does not report counts as worst. The current site gets the stickiness on top; with
/// [`ScoreStrategy::Krake`], the stickiness counts as one more metric instead. Ties are broken by a
/// rendezvous hash of application and node (Thaler and Ravishankar 1998).
///
/// Sites that the policy calls home come before all others, whatever their scores. Sites that
/// break fewer wishes come next.
pub fn decide(problem: &Problem) -> Decision {
    let mut judged: Vec<Judged<'_>> = problem
        .sites
        .iter()
        .map(|site| judge(problem, site))
        .collect();
    judged.sort_by(order);
    let choice = choose(problem, &judged);
    for entry in &mut judged {
        if choice.chosen.as_ref() == Some(&entry.site.target) {
            entry.candidate.verdict = Verdict::Chosen;
        }
    }
    let rejections = judged.iter().map(|entry| &entry.candidate.rejections);
    let rejections = rejections.cloned().collect();
    let record = record_of(problem, &choice, judged);
    Decision {
        broken: broken(problem, &record),
        record,
        rejections,
        better_since: choice.better_since,
    }
}

/// The order of candidates: the best comes first.
pub(crate) fn order(a: &Judged<'_>, b: &Judged<'_>) -> Ordering {
    let score = |j: &Judged<'_>| j.candidate.score.unwrap_or(f64::NEG_INFINITY);
    let home = |j: &Judged<'_>| rank(j.candidate.home.filter(|_| j.candidate.score.is_some()));
    let wishes = |j: &Judged<'_>| {
        j.candidate
            .score
            .map_or(usize::MAX, |_| j.site.wishes.len())
    };
    home(a)
        .cmp(&home(b))
        .then_with(|| wishes(a).cmp(&wishes(b)))
        .then_with(|| score(b).total_cmp(&score(a)))
        .then_with(|| match (a.candidate.score, b.candidate.score) {
            (None, None) => Ordering::Equal,
            _ => b.tie.cmp(&a.tie),
        })
        .then_with(|| a.site.target.site.cmp(&b.site.target.site))
        .then_with(|| a.site.target.cmp(&b.site.target))
}

pub(crate) fn record_of(
    problem: &Problem,
    choice: &Choice,
    judged: Vec<Judged<'_>>,
) -> DecisionRecord {
    let mut record = DecisionRecord {
        id: String::new(),
        app: problem.app.clone(),
        uid: problem.uid,
        slot: None,
        generation: problem.generation,
        decided_at: problem.now,
        decided_by: problem.decided_by.clone(),
        trigger: problem.trigger,
        outcome: choice.outcome,
        chosen: choice.chosen.clone(),
        previous: problem.current.clone(),
        reason: choice.reason.clone(),
        weights: problem.policy.weights.clone(),
        stickiness: problem.policy.stickiness,
        needs: problem.needs.resources,
        required_kinds: problem.needs.kinds.iter().cloned().collect(),
        candidates: judged.into_iter().map(|entry| entry.candidate).collect(),
    };
    record.id = identify(&record);
    shorten(&mut record);
    record
}

/// The site's metrics as they would be if the application ran there.
///
/// A site's `load` includes the application only where it runs. Its share is added at all other
/// sites; otherwise two equal sites would each look better from the other one, and the application
/// would move back and forth permanently. Kubernetes' scheduler also counts a pod's requests in
/// this way (`NodeResourcesFit`, `LeastAllocated`).
///
/// The metrics are only copied for an application whose score or constraints depend on the load,
/// and where it runs with values that are old.
pub(crate) fn expected_metrics<'a>(
    problem: &Problem,
    site: &'a SiteState,
) -> Cow<'a, BTreeMap<String, f64>> {
    let current = problem.current.as_ref();
    if current == Some(&site.target) {
        return site.own_metrics();
    }
    if !depends_on_load(problem) {
        return Cow::Borrowed(&site.metrics);
    }
    let runs_there = current.is_some_and(|current| current.node == site.target.node);
    let load = site.metrics.get(LOAD).filter(|_| !runs_there);
    match load {
        Some(load) if site.site_cpu_millis > 0 => {
            let needed = problem.needs.resources.cpu_millis as f64;
            let load = load + needed / site.site_cpu_millis as f64;
            let mut metrics = site.metrics.clone();
            metrics.insert(LOAD.to_owned(), load);
            problem.definitions.derive_from_load(&mut metrics);
            Cow::Owned(metrics)
        }
        _ => Cow::Borrowed(&site.metrics),
    }
}

/// Whether the load of sites changes where the application runs.
pub(crate) fn depends_on_load(problem: &Problem) -> bool {
    let mut require = problem.policy.require.iter();
    weighs_load(problem) || require.any(|constraint| limits_load(problem, constraint))
}

/// Whether the load of sites changes their scores.
fn weighs_load(problem: &Problem) -> bool {
    let mut metrics = problem.policy.weights.keys();
    metrics.any(|metric| problem.definitions.depends_on_load(metric))
}

fn limits_load(problem: &Problem, constraint: &Constraint) -> bool {
    match constraint {
        Constraint::Metric { name, .. } => problem.definitions.depends_on_load(name),
        _ => false,
    }
}

pub(crate) fn judge<'a>(problem: &Problem, site: &'a SiteState) -> Judged<'a> {
    let is_current = problem.current.as_ref() == Some(&site.target);
    let metrics = expected_metrics(problem, site);
    let mut rejections = Vec::new();
    filter(
        problem,
        site,
        &metrics,
        is_current,
        &mut |filter, message| {
            rejections.push(Rejection {
                filter,
                message: message(),
            });
        },
    );
    let mut terms = Vec::new();
    let (mut sum, mut weight_sum) = (0.0, 0.0);
    for (metric, weight) in &problem.policy.weights {
        let raw = metrics.get(metric).copied();
        let normalized = match (raw, problem.definitions.get(metric)) {
            (Some(raw), Some(definition)) => definition.normalize(raw),
            _ => 0.0,
        };
        sum += weight * normalized;
        weight_sum += weight;
        terms.push(Term {
            metric: metric.clone(),
            raw,
            normalized,
            weight: *weight,
            parts: parts(problem, site, metric, &metrics),
        });
    }
    let mean = if weight_sum > 0.0 {
        sum / weight_sum
    } else {
        0.0
    };
    let stickiness = if is_current {
        bonus(&problem.policy, sum, weight_sum)
    } else {
        0.0
    };
    let suitable = rejections.is_empty();
    let is_full = |rejection: &Rejection| rejection.filter == Filter::Capacity;
    let needs = &problem.needs.resources;
    let price = || Some(cost(&site.prices, needs, REACH - 1)? / weight(needs));
    let is_only_full = !suitable && rejections.iter().all(is_full);
    let age = site.report_age.unwrap_or(Duration::MAX).as_millis();
    let candidate = Candidate {
        target: site.target.clone(),
        verdict: if suitable {
            Verdict::Suitable
        } else {
            Verdict::Filtered
        },
        score: suitable.then_some(mean + stickiness),
        stickiness,
        home: preference::home(problem, site),
        wishes: (site.wishes.iter().filter(|wish| !wish.is_strict))
            .map(|wish| wish.message.clone())
            .collect(),
        room_price: is_only_full.then(price).flatten(),
        terms,
        warnings: site
            .readings
            .iter()
            .filter(|(_, reading)| reading.problem.starts_with(TOO_OLD))
            .map(|(metric, reading)| {
                format!("{metric} from {}: {}", reading.source, reading.problem)
            })
            .take(3)
            .collect(),
        rejections,
        report_age_ms: u64::try_from(age).unwrap_or(u64::MAX),
        free: site.free,
    };
    Judged {
        site,
        candidate,
        tie: tie(problem, site),
    }
}

/// Where the value of a metric comes from: the values that a derived one was computed from, and the
/// source of each that is not written in the site's configuration.
fn parts(
    problem: &Problem,
    site: &SiteState,
    metric: &str,
    metrics: &BTreeMap<String, f64>,
) -> Vec<Part> {
    let part = |name: &str, value: f64, assumed: bool| {
        let reading = site.readings.get(name);
        Part {
            metric: name.to_owned(),
            value,
            assumed,
            source: reading.map(|reading| reading.source.clone()),
            measured_at: reading.and_then(|reading| reading.measured_at),
        }
    };
    if let Some(parts) = problem.definitions.parts(metric, metrics) {
        let parts = parts.iter();
        return parts
            .map(|(name, value, assumed)| part(name, *value, *assumed))
            .collect();
    }
    match metrics.get(metric) {
        Some(value) if site.readings.contains_key(metric) => vec![part(metric, *value, false)],
        _ => Vec::new(),
    }
}

/// What the stickiness adds to the score of the current site. `sum` is the weighted sum of its
/// metrics.
pub(crate) fn bonus(policy: &ResolvedPolicy, sum: f64, weight_sum: f64) -> f64 {
    let weight = policy.stickiness;
    match policy.strategy {
        ScoreStrategy::Krake if weight_sum > 0.0 => {
            (sum + weight) / (weight_sum + weight) - sum / weight_sum
        }
        ScoreStrategy::Krake | ScoreStrategy::Weighted => weight,
    }
}

/// The rendezvous hash that decides between sites with equal scores.
pub(crate) fn tie(problem: &Problem, site: &SiteState) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    match problem.uid {
        Some(uid) => hasher.update(uid.as_uuid().as_bytes()),
        None => hasher.update(problem.app.to_string().as_bytes()),
    };
    hasher.update(site.target.node.as_bytes());
    hasher.update(site.target.backend.as_bytes());
    *hasher.finalize().as_bytes()
}

/// Calls `reject` with each reason against a site. The message is only written if `reject` asks for
/// it.
///
/// The current site is not checked for whether it admits new applications, and only needs room for
/// what the application grows by.
pub(crate) fn filter(
    problem: &Problem,
    site: &SiteState,
    metrics: &BTreeMap<String, f64>,
    is_current: bool,
    reject: &mut dyn FnMut(Filter, &dyn Fn() -> String),
) {
    // Unsupported constraints come first: users are shown the first reason, and this one does not
    // go away by itself.
    let is_unsupported =
        |constraint: &&Constraint| matches!(constraint, Constraint::Unsupported(_));
    for constraint in problem.policy.require.iter().filter(is_unsupported) {
        reject(Filter::Label, &|| constraint.to_string());
    }
    for wish in site.wishes.iter().filter(|wish| wish.is_strict) {
        reject(Filter::Label, &|| wish.message.clone());
    }
    if let Some(why) = &site.unhealthy {
        reject(Filter::Lost, &|| {
            format!("its cluster does not answer: {why}")
        });
    } else if site.lost {
        reject(Filter::Lost, &|| "its node is unreachable".to_owned());
    }
    if site.leaving {
        reject(Filter::Cordoned, &|| {
            "it is leaving the federation".to_owned()
        });
    } else if site.draining {
        reject(Filter::Cordoned, &|| "it is being drained".to_owned());
    } else if site.cordoned && !is_current {
        reject(Filter::Cordoned, &|| {
            "its operator takes no new apps".to_owned()
        });
    }
    // A running application stays, but a new version of it would not reach this site.
    if site.read_only && (!is_current || problem.trigger == Trigger::SpecChanged) {
        reject(Filter::Lost, &|| {
            "its node takes no changes: its disk is full or does not respond".to_owned()
        });
    }
    match site.report_age {
        None => reject(Filter::Stale, &|| "it has not reported yet".to_owned()),
        Some(age) if age > problem.policy.max_metric_age => reject(Filter::Stale, &|| {
            format!(
                "its report is {} s old, at most {} s are allowed",
                age.as_secs(),
                problem.policy.max_metric_age.as_secs()
            )
        }),
        Some(_) => {}
    }
    for constraint in &problem.policy.require {
        if is_unsupported(&constraint) {
            continue;
        }
        if let Err(message) = constraint.check(&site.labels, metrics) {
            reject(filter_of(constraint, metrics), &|| message.clone());
        }
    }
    if !is_current && let Some(metric) = unknown_metric(problem, metrics) {
        reject(Filter::Stale, &|| {
            format!("it has no current value for {metric}, and the metric excludes such sites")
        });
    }
    let kinds = problem.needs.kinds.iter();
    let mut missing = kinds.filter(|kind| !site.kinds.contains(*kind)).peekable();
    if site.report_age.is_some() && missing.peek().is_some() {
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        reject(Filter::Kind, &|| kind_message(&missing));
    }
    if site.gateway < problem.policy.gateway {
        let lack = match site.gateway {
            Gateway::None => "it has no gateway",
            _ => "its gateway has no ingress controller",
        };
        reject(Filter::Kind, &|| format!("{lack}, which spec.expose needs"));
    }
    let (needs, subject) = if is_current {
        (&problem.growth, "its new version ")
    } else {
        (&problem.needs.resources, "")
    };
    if !needs.fits(&site.free) {
        reject(Filter::Capacity, &|| {
            format!("{subject}{}", capacity_message(needs, &site.free))
        });
    } else if !is_current {
        check_machines(&problem.needs, site, reject);
    }
    for reason in &site.refusals {
        reject(Filter::Refused, &|| reason.clone());
    }
}

/// A metric that the score needs, without which a site is not considered.
fn unknown_metric<'a>(problem: &'a Problem, metrics: &BTreeMap<String, f64>) -> Option<&'a String> {
    let mut needed = problem.policy.weights.keys();
    needed.find(|metric| {
        problem.definitions.excludes_unknown(metric) && !metrics.contains_key(*metric)
    })
}

/// Rejects a site none of whose machines can take the largest pod, or has a resource that pods
/// request.
fn check_machines(
    needs: &Needs,
    site: &SiteState,
    reject: &mut dyn FnMut(Filter, &dyn Fn() -> String),
) {
    let Some(room) = &site.room else {
        return;
    };
    if !needs.largest.fits(&room.largest) {
        reject(Filter::Capacity, &|| {
            let gap = capacity_message(&needs.largest, &room.largest);
            format!("no machine has room for its largest pod: {gap}")
        });
    }
    if let Some(name) = needs.others.iter().find(|name| !room.may_have(name)) {
        reject(Filter::Capacity, &|| format!("no machine has {name} free"));
    }
}

/// The filter under which a constraint excludes a site with these metrics.
fn filter_of(constraint: &Constraint, metrics: &BTreeMap<String, f64>) -> Filter {
    match constraint {
        Constraint::Label { .. } | Constraint::Unsupported(_) => Filter::Label,
        // The constraint may hold: a node that has just started, or whose cluster does not answer
        // for a moment, does not report all metrics.
        Constraint::Metric { name, .. } if !metrics.contains_key(name) => Filter::Stale,
        Constraint::Metric { .. } => Filter::Metric,
    }
}

/// The constraints that do not hold where the application is kept. See [`Decision::broken`].
fn broken(problem: &Problem, record: &DecisionRecord) -> Option<Vec<String>> {
    let kept = record.chosen.as_ref();
    let kept = kept.filter(|_| record.outcome == Outcome::Kept);
    let Some(site) = problem.sites.iter().find(|site| Some(&site.target) == kept) else {
        return Some(Vec::new());
    };
    let metrics = site.own_metrics();
    let fails = |constraint: &&Constraint| constraint.check(&site.labels, &metrics).is_err();
    let constraints = problem.policy.require.iter().filter(fails);
    let (unknown, broken): (Vec<_>, Vec<_>) =
        constraints.partition(|constraint| filter_of(constraint, &metrics) == Filter::Stale);
    let is_known = unknown.is_empty() || !broken.is_empty();
    is_known.then(|| broken.iter().map(ToString::to_string).collect())
}

/// What a backend lacks. Its images do not matter if it has no machines.
fn kind_message(missing: &[&str]) -> String {
    let images = missing
        .iter()
        .filter_map(|one| one.strip_prefix(IMAGE_PREFIX));
    let kinds = missing.iter().filter(|one| !one.starts_with(IMAGE_PREFIX));
    match Vec::from_iter(kinds.copied()).join(", ") {
        kinds if kinds.is_empty() => {
            format!("it has no image {}", Vec::from_iter(images).join(", "))
        }
        kinds => format!("its cluster does not serve {kinds}"),
    }
}

fn capacity_message(needs: &Resources, free: &Resources) -> String {
    let mut parts = Vec::new();
    if needs.cpu_millis > free.cpu_millis {
        parts.push(format!(
            "needs {}m CPU, {}m are free",
            needs.cpu_millis, free.cpu_millis
        ));
    }
    if needs.memory_bytes > free.memory_bytes {
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        parts.push(format!(
            "needs {} MiB of memory, {} MiB are free",
            mib(needs.memory_bytes),
            free.memory_bytes >> 20
        ));
    }
    if needs.pods > free.pods {
        parts.push(format!("needs {} pods, {} are free", needs.pods, free.pods));
    }
    parts.join("; ")
}

pub(crate) struct Choice {
    pub(crate) outcome: Outcome,
    pub(crate) chosen: Option<Target>,
    pub(crate) reason: String,
    pub(crate) better_since: Option<(Target, Timestamp)>,
}

fn choose(problem: &Problem, judged: &[Judged<'_>]) -> Choice {
    let best = judged.first().filter(|j| j.candidate.score.is_some());
    let own = judged
        .iter()
        .find(|j| problem.current.as_ref() == Some(&j.site.target));
    let stay = |reason: String, better_since| Choice {
        outcome: Outcome::Kept,
        chosen: problem.current.clone(),
        reason,
        better_since,
    };
    let Some(best) = best else {
        // A running copy stays as long as no other site fits.
        if let Some(own) = own.filter(|own| !own.site.lost) {
            let why = first_rejection(own);
            return stay(
                format!(
                    "{} stays although {why}: no other site fits",
                    own.site.target
                ),
                None,
            );
        }
        return Choice {
            outcome: Outcome::Unplaceable,
            chosen: None,
            reason: unplaceable(judged),
            better_since: None,
        };
    };
    let Some(current) = &problem.current else {
        return Choice {
            outcome: Outcome::Placed,
            chosen: Some(best.site.target.clone()),
            reason: explain(problem, judged, best_of(judged)),
            better_since: None,
        };
    };
    let moved = |reason: String| Choice {
        outcome: Outcome::Moved,
        chosen: Some(best.site.target.clone()),
        reason,
        better_since: None,
    };
    if best.site.target == *current {
        let next = judged.get(1).and_then(|j| Some((j, j.candidate.score?)));
        let reason = match (next, best.candidate.score) {
            (Some((next, score)), Some(own)) => format!(
                "{current} stays: {} is better by {:.3} at most, the stickiness is {}",
                next.site.target,
                (score - (own - best.candidate.stickiness)).max(0.0),
                stickiness_text(problem, Some(best))
            ),
            _ => format!("{current} stays: no other site fits"),
        };
        return stay(
            explain(problem, judged, by_wishes(judged).unwrap_or(reason)),
            None,
        );
    }
    if let Some(reason) = held_by_data(problem, current, own) {
        return stay(reason, None);
    }
    let leaves = own.is_some_and(|own| own.site.leaving);
    let is_done = problem.has_ended && problem.trigger != Trigger::SpecChanged && !leaves;
    if own.is_none_or(|own| own.site.lost && !is_done) {
        let what = match own {
            Some(own) if own.site.is_silent() => "the cluster of ",
            _ => "",
        };
        let why = format!("{what}{current} is lost");
        return moved(explain_move(problem, judged, &why));
    }
    if is_done {
        return stay(format!("{current} stays: it has completed"), None);
    }
    // The user's setting keeps an application from moving to a better site, not from leaving one
    // that cannot run it.
    let fails = own.is_some_and(|own| own.site.runs_nothing || !own.site.refusals.is_empty());
    if problem.policy.migration_enabled == Some(false) && !fails {
        return stay(
            format!("{current} stays: migration is disabled (spec.migration.enabled)"),
            None,
        );
    }
    timed(problem, current, own, best, judged, moved, stay)
}

/// Why the application stays with its data, whatever speaks for another site.
///
/// `None` if it has no data, if its user allows it to restart elsewhere with empty volumes, or if
/// its site will not come back or could not run it.
fn held_by_data(problem: &Problem, current: &Target, own: Option<&Judged<'_>>) -> Option<String> {
    let comes_back = |site: &SiteState| !site.leaving && !site.lost;
    let is_there = match own {
        Some(own) => comes_back(own.site) && own.site.refusals.is_empty(),
        // The operator may have renamed the backend.
        None => {
            let mut sites = problem.sites.iter();
            sites.any(|site| site.target.node == current.node && comes_back(site))
        }
    };
    if !is_there || !problem.needs.has_data || problem.policy.migration_enabled == Some(true) {
        return None;
    }
    let although = match own.map(first_rejection) {
        Some(why) if why.is_empty() => String::new(),
        Some(why) => format!(" although {why}"),
        None => " although its site no longer has this backend".to_owned(),
    };
    Some(format!(
        "{current} stays{although}: it has volumes, whose data cannot move with it; to restart it elsewhere with empty volumes, set `spec.migration.enabled: true`"
    ))
}

/// Whether the application's site breaks a hard condition, so that the application leaves at once.
///
/// Two conditions do not count. A missing kind: an API server that is starting does not know all of
/// its kinds. And a limit on the load: all applications with such a limit would leave together, for
/// the same emptier site.
fn is_driven_out(problem: &Problem, own: &Judged<'_>) -> bool {
    let site = own.site;
    let metrics = site.own_metrics();
    let breaks = |constraint: &Constraint| {
        let is_known = filter_of(constraint, &metrics) == Filter::Metric;
        !limits_load(problem, constraint)
            && is_known
            && constraint.check(&site.labels, &metrics).is_err()
    };
    let mut rejections = own.candidate.rejections.iter();
    rejections.any(|rejection| match rejection.filter {
        Filter::Stale | Filter::Lost | Filter::Kind => false,
        Filter::Metric => problem.policy.require.iter().any(breaks),
        Filter::Cordoned | Filter::Label | Filter::Capacity | Filter::Refused => true,
    })
}

/// Decides whether to move to a better site now or to wait.
///
/// The other site must stay better for a while, unless the user has just changed the spec or the
/// current site breaks a hard condition.
fn timed(
    problem: &Problem,
    current: &Target,
    own: Option<&Judged<'_>>,
    best: &Judged<'_>,
    judged: &[Judged<'_>],
    moved: impl Fn(String) -> Choice,
    stay: impl Fn(String, Option<(Target, Timestamp)>) -> Choice,
) -> Choice {
    let broken: Vec<&Rejection> = own
        .iter()
        .flat_map(|own| &own.candidate.rejections)
        .collect();
    let mended = mended(best, own);
    // An application follows its neighbour at once, because that one has waited already.
    let hard = own.is_some_and(|own| own.site.runs_nothing || is_driven_out(problem, own))
        || mended.is_some_and(|wish| wish.key == Strict::With);
    let why = match (broken.first(), mended) {
        (Some(rejection), _) => format!("{current}: {}", rejection.message),
        _ if is_drawn(best, own) => {
            format!("{} is home and has been able to take it", best.site.target)
        }
        (None, Some(wish)) => format!("{current} breaks a wish: {}", wish.message),
        (None, None) => format!(
            "{} is better than {current} by more than the stickiness {}",
            best.site.target,
            stickiness_text(problem, own)
        ),
    };
    if problem.has_pending_job() && broken.is_empty() && problem.policy.migration_enabled.is_none()
    {
        return stay(
            format!(
                "{current} stays: it has a Job, which would start over elsewhere; to allow that, set `spec.migration.enabled: true`"
            ),
            None,
        );
    }
    let since = problem
        .better_since
        .as_ref()
        .filter(|(before, _)| continues(best, before, judged))
        .map_or(problem.now, |(_, since)| *since);
    let lasted = problem.now.millis_since(since);
    let hold = hold(problem, own);
    if hard || problem.trigger == Trigger::SpecChanged || lasted >= hold {
        return moved(explain_move(problem, judged, &why));
    }
    let (lasted, hold) = (lasted / 1000, hold / 1000);
    let reason = if problem.trigger == Trigger::Plan {
        // Only the application's owner knows since when the other site has been better.
        format!("{why}; it moves when that has lasted for {hold} s")
    } else {
        format!("{why} for {lasted} s; it moves after {hold} s")
    };
    stay(reason, Some((best.site.target.clone(), since)))
}

/// By how much another site has to be better, for messages.
fn stickiness_text(problem: &Problem, own: Option<&Judged<'_>>) -> String {
    match (problem.policy.strategy, own) {
        (ScoreStrategy::Krake, Some(own)) => format!("{:.3}", own.candidate.stickiness),
        _ => problem.policy.stickiness.to_string(),
    }
}

/// For how many milliseconds another site has to be better before the application moves.
///
/// If the load matters, the time is up to twice as long, and differs between applications.
/// Otherwise all applications that see the same emptier site would move there at once, and later
/// back. The same holds for two applications that wish to be apart.
fn hold(problem: &Problem, own: Option<&Judged<'_>>) -> u64 {
    let hold = problem.policy.hold_for.as_millis() as u64;
    let is_for_load = |own: &&Judged<'_>| match own.candidate.score {
        Some(_) => {
            weighs_load(problem) || own.site.wishes.iter().any(|wish| wish.key == Strict::Apart)
        }
        // No site metric but the load lets the application wait here; all others make it leave at
        // once.
        None => {
            let mut rejections = own.candidate.rejections.iter();
            rejections.any(|rejection| rejection.filter == Filter::Metric)
        }
    };
    let spread = own.filter(is_for_load).map_or(0, |own| own.tie[0]);
    hold + hold * u64::from(spread) / 256
}

fn first_rejection(judged: &Judged<'_>) -> String {
    judged
        .candidate
        .rejections
        .first()
        .map_or_else(String::new, |rejection| rejection.message.clone())
}

fn best_of(judged: &[Judged<'_>]) -> String {
    if let Some(reason) = by_wishes(judged) {
        return reason;
    }
    let suitable: Vec<(&Judged<'_>, f64)> = judged
        .iter()
        .filter_map(|j| Some((j, j.candidate.score?)))
        .collect();
    match &suitable[..] {
        [] => "no site fits".to_owned(),
        [(only, score)] => format!(
            "{} is the only site that fits, of {} (score {score:.3})",
            only.site.target,
            judged.len()
        ),
        [(best, score), (next, second), ..] => format!(
            "{} scores best of {} sites that fit ({score:.3}; next is {} with {second:.3})",
            best.site.target,
            suitable.len(),
            next.site.target
        ),
    }
}

fn unplaceable(judged: &[Judged<'_>]) -> String {
    if judged.is_empty() {
        return "the federation has no sites".to_owned();
    }
    let parts: Vec<String> = judged
        .iter()
        .take(5)
        .map(|j| format!("{}: {}", j.site.target, first_rejection(j)))
        .collect();
    let more = judged.len().saturating_sub(5);
    let rest = if more > 0 {
        format!("; and {more} more")
    } else {
        String::new()
    };
    format!(
        "none of {} sites fits: {}{rest}",
        judged.len(),
        parts.join("; ")
    )
}

/// Computes the record's id from its content. The time of the decision and the age of reports do
/// not count, so that equal inputs give equal ids.
fn identify(record: &DecisionRecord) -> String {
    let mut bare = record.clone();
    bare.decided_at = Timestamp::from_millis(0);
    for candidate in &mut bare.candidates {
        candidate.report_age_ms = 0;
    }
    let json = serde_json::to_vec(&bare).unwrap_or_default();
    let hash = blake3::hash(&json).to_hex();
    format!("d-{}", &hash[..8])
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Shortens the record to [`DECISION_BYTES_MAX`].
///
/// First the worst candidates lose their terms and all but one rejection, then they are removed.
/// The chosen site always stays complete. Each candidate is measured on its own, because there may
/// be a thousand of them.
fn shorten(record: &mut DecisionRecord) {
    /// These candidates keep all details as long as the record has room.
    const BEST: usize = 10;
    let mut bytes = json_bytes(record);
    let chosen = record.chosen.as_ref();
    let worst = record.candidates.iter_mut().skip(BEST).rev();
    for candidate in worst.filter(|candidate| Some(&candidate.target) != chosen) {
        if bytes <= DECISION_BYTES_MAX {
            return;
        }
        bytes -= json_bytes(candidate);
        candidate.terms.clear();
        candidate.rejections.truncate(1);
        bytes += json_bytes(candidate);
    }
    let mut left = record.candidates.len();
    while bytes > DECISION_BYTES_MAX && left > 1 {
        left -= 1;
        if Some(&record.candidates[left].target) != chosen {
            // The comma after the candidate counts, too.
            bytes -= json_bytes(&record.candidates.remove(left)) + 1;
        }
    }
}

#[cfg(test)]
mod tests;
