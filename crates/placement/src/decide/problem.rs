//! What a decision depends on: the sites as the deciding node sees them, and the application.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::AppKey;
use krake_model::decision::{Target, Trigger};
use krake_model::ids::AppUid;
use krake_model::real_names::RealNames;
use krake_model::report::{Price, Reading, RoomReport};
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use krake_spec::ResolvedPolicy;
use krake_spec::definitions::Definitions;
use krake_spec::expose::Gateway;
use krake_spec::home::Home;
use krake_spec::outlook::Outlook;
use krake_spec::several::Several;
use krake_workload::needs::Needs;

use super::SharedMap;
use crate::wishes::Wish;

/// A site's backend as the deciding node sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct SiteState {
    /// The backend and its site.
    pub target: Target,
    /// The site's labels.
    pub labels: SharedMap<String>,
    /// The site's metric values, with derived ones.
    pub metrics: SharedMap<f64>,
    /// Values that are too old for a new application. They still count for one that runs here, so
    /// that it does not leave because a source has failed.
    pub old_metrics: BTreeMap<String, f64>,
    /// Where values come from that are not written in the site's configuration.
    pub readings: Arc<BTreeMap<String, Reading>>,
    /// What the site expects of the coming hours.
    pub outlook: Arc<Outlook>,
    /// CPU of all clusters of the site together. The metric `load` is the share of it that is in
    /// use.
    pub site_cpu_millis: u64,
    /// The backend's capacity in total.
    pub total: Resources,
    /// The backend's free capacity.
    pub free: Resources,
    /// The room of single machines, if the site reports it.
    pub room: Option<Arc<RoomReport>>,
    /// What it takes to get into the backend while it is full. Empty if the site does not say.
    pub prices: Arc<Vec<Price>>,
    /// Kinds that the backend's cluster serves, as `group/version/Kind`.
    pub kinds: Arc<BTreeSet<String>>,
    /// The namespaces that have their real name at the backend.
    pub real_names: Arc<RealNames>,
    /// The backend's gateway.
    pub gateway: Gateway,
    /// Why the backend can neither send nor receive volumes.
    pub no_transfers: Option<Arc<str>>,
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
    /// The site is above its power limit, and has asked this application to leave.
    pub sheds: bool,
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
            labels: SharedMap::default(),
            metrics: SharedMap::default(),
            old_metrics: BTreeMap::new(),
            readings: Arc::default(),
            outlook: Arc::default(),
            site_cpu_millis: 0,
            total: Resources::ZERO,
            free: Resources::ZERO,
            room: None,
            prices: Arc::default(),
            kinds: Arc::default(),
            real_names: Arc::default(),
            gateway: Gateway::None,
            no_transfers: Some("it has not reported yet".into()),
            unhealthy: None,
            runs_nothing: false,
            cordoned: false,
            read_only: false,
            leaving: false,
            draining: false,
            sheds: false,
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

    /// Whether an entry of a spec means this site.
    pub fn matches(&self, entry: &Home) -> bool {
        entry.is_at(&self.target.site, &self.labels)
    }

    /// The position of the first of an application's weights that means this site.
    pub fn weight_in(&self, several: &Several) -> Option<usize> {
        several
            .weights
            .iter()
            .position(|(entry, _)| self.matches(entry))
    }

    /// The metrics that count for an application that runs here.
    pub fn own_metrics(&self) -> Cow<'_, BTreeMap<String, f64>> {
        if self.old_metrics.is_empty() {
            return Cow::Borrowed(&self.metrics);
        }
        let mut metrics = self.old_metrics.clone();
        metrics.extend(BTreeMap::clone(&self.metrics));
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
    /// What its present copy does.
    pub activity: Activity,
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
    /// The owner's rules. The decision reads only their hold: the others are refusals of sites.
    pub restrictions: Restrictions,
}

/// What the present copy of an application does, as far as that matters to a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// Its pods can be replaced, or it has no copy.
    #[default]
    Serves,
    /// A Job or a run of a CronJob may be under way.
    RunsJobs,
    /// No pod runs, and its new spec has some. Its site has to fit like a new one.
    Idle,
    /// It has only Jobs. All have ended, and one has failed.
    Failed,
}

/// The rules by which the owner keeps an application from some sites.
#[derive(Clone, Debug, Default)]
pub struct Restrictions {
    /// Its data is at a site that leaves the federation.
    pub is_held: bool,
    /// Its newest revision has not been ready yet.
    pub is_unproven: bool,
    /// Names a claim that a move would leave behind.
    pub anchor: Option<String>,
    /// Why it does not move for a better score, and how its user allows that.
    pub hold: Option<String>,
}

impl Problem {
    /// Whether a move would cost the application neither data, nor work, nor a promise.
    pub(crate) fn loses_nothing(&self) -> bool {
        !self.needs.has_data
            && !self.has_pending_job()
            && self.activity != Activity::RunsJobs
            && self.restrictions.hold.is_none()
    }

    /// Whether a Job keeps the application from moving to a better site, where it would start over.
    pub(crate) fn has_pending_job(&self) -> bool {
        self.needs.once || !self.jobs_done && krake_workload::jobs::has_jobs(&self.needs)
    }
}
