//! Whether a Job stays with its namespace, and when one that stays gets into its Application.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::FailoverMode;
use krake_model::keys::WITH_NAMESPACE;
use krake_model::{AppView, Resources, Viewed as _};
use krake_workload::custom::{group_of, is_optional, qualified_kind};
use krake_workload::data::{is_local, mounted_by, of_job_set};
use krake_workload::hooks::HOOK;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::JobSettings;
use krake_workload::jobs::JobView;
use krake_workload::jobs::has_end;
use krake_workload::jobs::lingers;
use krake_workload::jobs::peers::{is_concerned, selects};
use krake_workload::needs::has_data;
use krake_workload::needs::needs_of;
use krake_workload::pods::Pods;
use krake_workload::pods::all_pods;
use krake_workload::pods::spec_in;
use krake_workload::requests::Requests;
use krake_workload::shipped::{has_ended, manifest_of, origin};
use krake_workload::{list, title};
use serde_json::Value;

use super::child::active_site;
use super::{Placed, Tie, USED_BYTES_MAX, uses};
use crate::bundle;
use crate::compose::starts_namespace;

/// How many Jobs a quota may refuse before the rest is not tried. Each try reads all manifests.
const REFUSALS_MAX: usize = 3;

fn stays(tie: Tie, subject: impl Into<String>) -> Placed {
    Placed::Stays(tie, subject.into())
}

/// The note of a new Job, by its own content.
pub fn first(job: &Value) -> Placed {
    let (metadata, templates) = (&job["metadata"], all_pods(job).unwrap_or_default());
    let pods = || templates.iter().map(|pods| &pods.template["spec"]);
    let annotations = &metadata["annotations"];
    let mut owners = list(metadata, "ownerReferences").iter();
    if JobSettings::of(job).is_with_namespace() {
        stays(Tie::Annotation, WITH_NAMESPACE)
    } else if annotations[HOOK].is_string() {
        stays(Tie::Hook, "")
    } else if owners.any(|owner| owner["kind"] == "CronJob")
        || annotations["cronjob.kubernetes.io/instantiate"].is_string()
    {
        stays(Tie::CronJob, "")
    } else if JobView::live(JobKind::Pod, job).is_interactive() {
        stays(Tie::Stdin, "")
    } else if job["spec"]["clusterSelector"]
        .as_object()
        .is_some_and(|all| !all.is_empty())
    {
        stays(Tie::Cluster, "")
    } else if let Some(claim) = pods().flat_map(mounted_by).next() {
        stays(Tie::Claim, claim)
    } else if let Some((claim, _)) = of_job_set(job).next() {
        stays(Tie::Claim, &claim)
    } else if let Some(volume) = pods()
        .flat_map(|pod| list(pod, "volumes"))
        .find(|one| is_local(one))
    {
        stays(Tie::Storage, volume["name"].as_str().unwrap_or_default())
    } else if pods().any(|pod| {
        pod["nodeName"]
            .as_str()
            .is_some_and(|name| !name.is_empty())
    }) {
        stays(Tie::Node, "")
    } else {
        Placed::Undecided
    }
}

/// What a site has free, by its report.
#[derive(Clone, Debug, Default)]
pub struct Free {
    /// All Kubernetes nodes together.
    pub all: Resources,
    /// The most on one of them.
    pub largest: Resources,
    /// Other resources, such as GPUs.
    pub others: BTreeMap<String, u64>,
}

impl Free {
    /// Takes the capacity for a Job, if it is certain to be there.
    pub fn take(&mut self, job: &Value) -> bool {
        let (mut left, all) = (self.clone(), all_pods(job).unwrap_or_default());
        let fits = !all.is_empty() && all.iter().all(|pods| left.take_pods(pods));
        if fits {
            *self = left;
        }
        fits
    }

    fn take_pods(&mut self, pods: &Pods<'_>) -> bool {
        let pod = &pods.template["spec"];
        let (requests, count) = (Requests::of(pod, &Value::Null), pods.count.max(1));
        let each = requests.resources();
        let others = (requests.amounts.iter())
            .filter(|(name, _)| !["cpu", "memory", "pods"].contains(&&***name))
            .map(|(name, amount)| (name.to_string(), amount.saturating_mul(count)));
        let others = Vec::from_iter(others);
        // A report does not say which labels the Kubernetes nodes have.
        let is_picky = pod["nodeSelector"]
            .as_object()
            .is_some_and(|all| !all.is_empty())
            || !pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
                .is_null();
        let fits = !is_picky
            && each.fits(&self.largest)
            && each.times(count).fits(&self.all)
            && (others.iter()).all(|(name, amount)| self.others.get(name) >= Some(amount));
        if fits {
            self.all = self.all.saturating_sub(&each.times(count));
            for (name, amount) in others {
                self.others.entry(name).and_modify(|free| *free -= amount);
            }
        }
        fits
    }
}

/// The site of a namespace's other objects.
#[derive(Clone, Debug, Default)]
pub enum Home {
    /// It is still being chosen.
    #[default]
    Unknown,
    /// The Services of the namespace resolve at no other site.
    Only,
    /// They also resolve elsewhere.
    OneOfSeveral(Free),
}

/// What the choice needs to know of a namespace.
#[derive(Debug)]
pub struct Chooser<'a> {
    objects: BTreeMap<String, &'a Value>,
    bindings: Vec<&'a Value>,
    /// What keeps all Jobs with the namespace.
    common: Option<Placed>,
    services: Vec<&'a Value>,
    policies: Vec<&'a Value>,
    /// Whether an object has pods that run or are about to.
    has_pods: bool,
    home: Home,
}

impl<'a> Chooser<'a> {
    /// `objects` are the plain objects, `rights` the manifests of roles and bindings, and `spec` is
    /// that of the namespace's Application.
    pub fn new(objects: &'a [Value], rights: &'a [Value], spec: &Value, mut home: Home) -> Self {
        let sent = || objects.iter().filter(|one| bundle::is_sent(one));
        let of_kind = |kind: &'static str| sent().filter(move |one| qualified_kind(one) == kind);

        let policy = [
            (!list(spec, "overrides").is_empty(), "overrides"),
            (AppView::of_spec(spec).is_at_several(), "several sites"),
            (
                AppView::of_spec(spec).is_exclusive(),
                "the failover mode exclusive",
            ),
        ];
        let policy = policy.into_iter().find(|(has, _)| *has);
        let operated = || {
            sent().find(|one| {
                group_of(one).is_some() && !has_end(one) && !is_optional(&manifest_of(one))
            })
        };
        let common = (policy.map(|(_, what)| stays(Tie::Policy, what)))
            .or_else(|| Some(stays(Tie::Operated, title(operated()?))));
        let services = Vec::from_iter(of_kind("Service"));
        if !sent().any(|one| starts_namespace(&manifest_of(one))) {
            // The Services exist nowhere until this Job takes them along.
            home = Home::Only;
        } else if let Home::OneOfSeveral(free) = &mut home {
            for job in sent().filter(|job| !has_ended(job)) {
                if JobView::job(job).is_some_and(|job| !job.is_at_work()) {
                    free.take(job);
                }
            }
        }
        Self {
            objects: sent().map(|one| (title(one), one)).collect(),
            bindings: rights
                .iter()
                .filter(|one| one["kind"] == "RoleBinding")
                .collect(),
            common,
            services,
            policies: of_kind("NetworkPolicy").collect(),
            has_pods: sent()
                .any(|one| !JobKind::CronJob.is(one) && !has_ended(one) && spec_in(one).is_some()),
            home,
        }
    }

    /// The tie of a Job to one object.
    fn tie(&self, job: &Value) -> Option<Placed> {
        let templates = all_pods(job).unwrap_or_default();
        let binds = |binding: &&&Value| {
            let mut accounts = templates
                .iter()
                .map(|pods| uses::account(&pods.template["spec"]));
            accounts.any(|account| {
                list(binding, "subjects")
                    .iter()
                    .any(|one| one["name"] == account)
            })
        };
        if let Some(service) = self.services.iter().find(|service| selects(service, job)) {
            return Some(stays(Tie::Selected, title(service)));
        } else if let Some(policy) = self.policies.iter().find(|it| is_concerned(it, job)) {
            return Some(stays(Tie::Isolated, title(policy)));
        } else if let Some(binding) = self.bindings.iter().find(binds) {
            return Some(stays(Tie::Role, title(binding)));
        }
        let (find, mut bytes) = (|name: &str| self.objects.get(name).copied(), size(job));
        for (name, is_optional) in uses::of(job, find) {
            match find(&name) {
                Some(object) => bytes += size(object),
                None if is_optional => {}
                None => return Some(stays(Tie::Missing, name)),
            }
        }
        (bytes > USED_BYTES_MAX).then(|| stays(Tie::Large, (USED_BYTES_MAX / 1024).to_string()))
    }

    /// Chooses for one Job. Call it for the oldest first.
    pub fn choose(&mut self, job: &Value) -> Placed {
        let own = Some(first(job)).filter(|own| !own.is_apart());
        if let Some(tie) = own
            .or_else(|| self.common.clone())
            .or_else(|| self.tie(job))
        {
            return tie;
        }
        // Only a Job that is placed by itself gives way to others, or has constraints of its own.
        let settings = JobSettings::of(job);
        let prefers_home = !settings.is_preemptible() && settings.require().is_empty();
        let tie = match self.services.is_empty() {
            false => Tie::Services,
            // Workers call each other by address.
            true if self.has_pods && JobKind::Pod.is(job) && prefers_home => Tie::Pods,
            true => return Placed::Alone,
        };
        match &mut self.home {
            Home::Unknown => Placed::Undecided,
            Home::Only => stays(Tie::Unreachable, ""),
            Home::OneOfSeveral(free) => match prefers_home && free.take(job) {
                true => stays(tie, ""),
                false => Placed::Alone,
            },
        }
    }

    /// The choice for a Job that has waited too long for the site of its namespace.
    pub fn without_home(&self) -> Placed {
        match self.services.is_empty() {
            true => Placed::Alone,
            false => stays(Tie::Unreachable, ""),
        }
    }
}

/// Takes out the headless Services that select only the pods of one Job which is no part of its
/// namespace's Application. They go with that Job. `apart` reads these Jobs.
pub fn take_own_services(
    objects: &mut Vec<Value>,
    apart: impl FnOnce() -> Vec<Value>,
) -> Vec<Value> {
    let is_headless = |one: &&Value| one["kind"] == "Service" && one["spec"]["clusterIP"] == "None";
    let mut own = Vec::from_iter(objects.iter().filter(is_headless));
    own.retain(|service| !objects.iter().any(|one| selects(service, one)));
    let apart = if own.is_empty() { Vec::new() } else { apart() };
    let has_pods = objects
        .iter()
        .any(|one| all_pods(one).is_ok_and(|all| !all.is_empty()));
    // One whose Job is gone, or has not come yet, must not tie the namespace's other Jobs.
    let is_spare = |service: &Value| {
        let mut keys = service["spec"]["selector"]
            .as_object()
            .into_iter()
            .flatten();
        !has_pods && keys.any(|(key, _)| key.ends_with("job-name") || key.ends_with("jobset-name"))
    };
    own.retain(
        |service| match apart.iter().filter(|job| selects(service, job)).count() {
            0 => is_spare(service),
            jobs => jobs == 1,
        },
    );
    let own = BTreeSet::from_iter(own.into_iter().map(title));
    objects
        .extract_if(.., |one| {
            one["apiVersion"] == "v1" && own.contains(&title(one))
        })
        .collect()
}

fn size(object: &Value) -> usize {
    manifest_of(object).to_string().len()
}

/// Takes the open Jobs out of a namespace for which the owner has found no site, because one of them
/// may be the reason. They follow when the rest has a site. If only Jobs have pods, the smallest one
/// chooses that site. Returns whether some have to wait.
pub fn yield_to_others(objects: &mut Vec<Value>, application: &Value) -> bool {
    let spec = &application["spec"];
    // A site that is only cut off may still run the Jobs of an application that waits for it.
    let may_leave = || match AppView::of_spec(spec).failover_mode() {
        Ok(None) => {
            !has_data(application) || matches!(AppView::of_spec(spec).migrates(), Ok(Some(true)))
        }
        mode => !matches!(mode, Ok(Some(FailoverMode::Never))),
    };
    let is_homeless = active_site(application).is_none_or(|(_, answers)| !answers && may_leave());
    if !is_homeless || !spec["placement"]["sites"].is_null() {
        return false;
    }
    let is_open =
        |one: &Value| Placed::of(one).is_some() && bundle::is_sent(one) && !has_ended(one);
    let is_workload = |one: &Value| {
        JobView::job(one).is_none() && bundle::is_sent(one) && starts_namespace(&manifest_of(one))
    };
    let size = |job: &&Value| {
        let needs = needs_of(std::slice::from_ref(*job)).unwrap_or_default();
        (
            needs.others.len(),
            needs.largest.cpu_millis,
            needs.largest.memory_bytes,
        )
    };
    let smallest = objects.iter().filter(|one| is_open(one)).min_by_key(size);
    let first = smallest
        .filter(|_| !objects.iter().any(is_workload))
        .map(title);
    let count = objects.len();
    objects.retain(|one| !is_open(one) || Some(title(one)) == first);
    objects.len() < count
}

/// Leaves out the Jobs for which the namespace's Application has no capacity, so that they hold
/// back no other object. Jobs that have ended make way. Returns whether some have to wait.
///
/// `before` are its manifests now, `most` is the number that it may have, and `is_within_quota`
/// judges a list of manifests.
pub fn leave_out(
    objects: &mut Vec<Value>,
    before: &[Value],
    most: usize,
    is_within_quota: impl Fn(&[Value]) -> bool,
) -> bool {
    let sent = BTreeSet::from_iter(before.iter().filter_map(|one| Some(origin(one)?.0)));
    let uid = |one: &Value| one.view().uid().to_owned();
    let is_noted = |one: &Value| Placed::of(one).is_some() && bundle::is_sent(one);
    let is_new = |one: &Value| is_noted(one) && !sent.contains(&*uid(one));
    objects.retain(|one| !(is_new(one) && has_ended(one)));
    let mut new = Vec::from_iter(objects.iter().filter(|one| is_new(one)));
    let bytes = |all: &[Value]| all.iter().map(|one| one.to_string().len()).sum::<usize>();
    if !objects.iter().any(is_noted) {
        return false;
    }
    let all = bundle::of(&*objects, before);
    let is_full = all.len() > most || bytes(&all) > bundle::BYTES_MAX;
    if !is_full && (new.is_empty() || is_within_quota(&all)) {
        return false;
    }
    let yields = |one: &Value| is_full && is_noted(one) && has_ended(one) && !lingers(one);
    let mut manifests = bundle::of(
        objects.iter().filter(|one| !is_new(one) && !yields(one)),
        before,
    );
    let (mut used, mut refusals, mut left) = (bytes(&manifests), 0, BTreeSet::new());
    new.sort_by_key(|one| {
        (
            !JobSettings::of(one).is_hook(),
            one["metadata"]["creationTimestamp"].as_str(),
        )
    });
    for job in new {
        let has_room = manifests.len() < most && used + size(job) <= bundle::BYTES_MAX;
        if has_room && refusals < REFUSALS_MAX {
            manifests.push(manifest_of(job));
            if is_within_quota(&manifests) {
                used += size(job);
                continue;
            }
            manifests.pop();
            refusals += 1;
        }
        left.insert(uid(job));
    }
    objects.retain(|one| !yields(one) && !left.contains(&uid(one)));
    !left.is_empty()
}
