//! What applications take of their namespace's quotas, and whether another one fits.

pub mod objects;
pub mod ranges;

use std::collections::{BTreeMap, BTreeSet};

use krake_model::AppOrigin;
use krake_model::Viewed as _;
use krake_model::plain::is_custom_group;
use krake_model::resources::{parse_quantity, parse_quantity_millis};
use krake_workload::jobs::{JobView, has_end, lingers};
use krake_workload::pods::all_pods;
use krake_workload::pods::pods_of;
use krake_workload::requests::{CPU, MEMORY, PODS, Requests};
use krake_workload::scalers::scalers_of;
use krake_workload::{custom, digest, is_custom, list, machines, title};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The resource that counts applications.
pub const APPLICATIONS: &str = "count/applications.krake.dev";
/// The beginning of the resources that count objects, such as `count/Certificate.cert-manager.io`.
/// A quota names a custom kind by its plural instead, which manifests lack.
pub const COUNT: &str = "count/";
/// The resource that counts the requests of claims.
pub const STORAGE: &str = "storage";
/// The resources that add up the limits of containers, each with the resource that they limit.
const LIMITS: [(&str, &str); 3] = [
    (CPU_LIMIT, CPU),
    (MEMORY_LIMIT, MEMORY),
    ("limits.ephemeral-storage", "ephemeral-storage"),
];
const CPU_LIMIT: &str = "limits.cpu";
const MEMORY_LIMIT: &str = "limits.memory";
/// How many objects that cannot be counted are named.
const WARNINGS_MAX: usize = 5;

/// Amounts by resource: millicores for `cpu`, and whole units for all others.
pub type Amounts = BTreeMap<String, u64>;

/// What an application takes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The requests of the most pods that it can have.
    pub amounts: Amounts,
    /// `cpu` or `memory`, if a container does not request it and so could take any amount. The same
    /// for their limits.
    pub unstated: BTreeSet<String>,
    /// For plain objects: the number of such pods by resource, and by a digest of their object's
    /// title and template. Each of these objects is changed on its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unstated_pods: BTreeMap<String, BTreeMap<String, u64>>,
    /// Whether it runs at all sites, so that it takes more when a site joins.
    #[serde(default)]
    pub is_everywhere: bool,
}

fn is_limit_or_count(resource: &str) -> bool {
    is_limit(resource) || objects::resource_of(resource).is_some()
}

impl Demand {
    /// The part whose change makes pods that do not state this resource new. Another ConfigMap does
    /// not.
    fn for_pods(&self, resource: &str) -> Self {
        let matters = |one: &String| one == resource || !is_limit_or_count(one);
        let mut part = self.clone();
        part.amounts.retain(|one, _| matters(one));
        part.unstated.retain(matters);
        part
    }
}

/// How often an Application runs its pods.
struct Copies<'a> {
    placement: &'a Value,
    /// The number of its sites. With `sites: all`, that is the number in its status.
    sites: u64,
}

impl<'a> Copies<'a> {
    fn of(application: &'a Value) -> Self {
        let placement = &application["spec"]["placement"];
        let shown = || {
            application
                .app_view()
                .ready_sites()?
                .split_once('/')?
                .1
                .parse()
                .ok()
        };
        let sites = match &placement["sites"] {
            Value::String(word) if word == "all" => shown(),
            number => number.as_u64(),
        };
        Self {
            placement,
            sites: sites.unwrap_or(1).max(1),
        }
    }

    /// The pods at all sites together, of an object that asks for `count`.
    fn pods(&self, manifest: &Value, count: u64) -> u64 {
        let replicas = &self.placement["replicas"];
        let is_divided = replicas == "divide" || replicas.is_object();
        match manifest["kind"].as_str().unwrap_or_default() {
            "Job" | "CronJob" if self.placement["jobs"] == "once" => count,
            // Each site gets one pod at least.
            "Deployment" | "ReplicaSet" | "ReplicationController" if is_divided && count > 0 => {
                count.max(self.sites)
            }
            _ => count.saturating_mul(self.sites),
        }
    }
}

/// The resource that a key of `spec.hard` limits. `None` if the federation does not count it.
pub fn resource_of(key: &str) -> Option<&str> {
    match key {
        CPU | MEMORY | PODS | APPLICATIONS | "ephemeral-storage" => Some(key),
        "count/pods" => Some(PODS),
        _ if counted_kind(key).is_some() || is_limit(key) => Some(key),
        _ if let Some(resource) = objects::resource_of(key) => Some(resource),
        _ => key.strip_prefix("requests.").filter(|name| {
            [CPU, MEMORY, STORAGE, "ephemeral-storage"].contains(name)
                || name.starts_with("hugepages-")
                || name.contains('/')
        }),
    }
}

fn is_limit(resource: &str) -> bool {
    LIMITS.iter().any(|(limit, _)| *limit == resource)
}

/// The custom kind whose objects a key of `spec.hard` counts, as `PLURAL.GROUP`.
pub fn counted_kind(key: &str) -> Option<&str> {
    let kind = key.strip_prefix(COUNT)?;
    is_custom_group(kind.split_once('.')?.1).then_some(kind)
}

/// Reads a quantity of a resource, which may be a number or a string.
pub fn amount(resource: &str, quantity: &Value) -> Option<u64> {
    let text = quantity
        .as_str()
        .map_or_else(|| quantity.to_string(), str::to_owned);
    match resource {
        CPU | CPU_LIMIT => parse_quantity_millis(&text).ok(),
        _ => parse_quantity(&text).ok(),
    }
}

/// Writes an amount as a quantity.
pub fn quantity(resource: &str, amount: u64) -> String {
    let units: &[(u64, &str)] = match resource {
        CPU | CPU_LIMIT => &[(1000, ""), (1, "m")],
        PODS | objects::CLAIMS => &[],
        _ if resource.contains('/') && !resource.ends_with("/requests.storage") => &[],
        _ => &[
            (1 << 40, "Ti"),
            (1 << 30, "Gi"),
            (1 << 20, "Mi"),
            (1 << 10, "Ki"),
        ],
    };
    let mut units = units
        .iter()
        .filter(|(size, _)| amount > 0 && amount.is_multiple_of(*size));
    let (size, unit) = units.next().unwrap_or(&(1, ""));
    format!("{}{unit}", amount / size)
}

/// Combines two amounts, resource by resource.
pub fn combine(all: &mut Amounts, more: &Amounts, with: fn(u64, u64) -> u64) {
    for (resource, amount) in more {
        let known = all.entry(resource.clone()).or_default();
        *known = with(*known, *amount);
    }
}

/// Whether the quota leaves out a Job of a namespace's Application, because its site could not run it.
pub fn is_uncounted(application: &Value, job: &Value) -> bool {
    let mut held = list(&application["status"], "jobs").iter();
    let is_it = |one: &Value| JobView::job(job).is_some_and(|job| one["name"] == job.label());
    held.any(|one| one["uncounted"] == true && is_it(one))
}

/// What an Application takes. An autoscaled object counts with the most pods that it can get, a
/// DaemonSet with those that it has at its site, a machine as a pod, and a completed Job not at
/// all. The pods of all its sites count.
pub fn demand(application: &Value) -> Demand {
    let manifests = application.manifests();
    let copies = Copies::of(application);
    let mut demand = Demand {
        is_everywhere: copies.placement["sites"] == "all",
        ..Demand::default()
    };
    let (status, completed) = (
        &application["status"],
        ["completedJobs", "failedJobs"]
            .map(|key| list(&application["status"], key))
            .concat(),
    );
    for manifest in manifests {
        if custom::group_of(manifest).is_some() {
            let resource = format!("{COUNT}{}", custom::qualified_kind(manifest));
            *demand.amounts.entry(resource).or_default() += 1;
        }
        // Plain objects are counted in the catalog, because sites do not get all of them.
        if !application.app_view().is_composed() {
            let counts = objects::counts(manifest);
            combine(&mut demand.amounts, &counts, u64::saturating_add);
        }
        for pods in all_pods(manifest).unwrap_or_default() {
            let scaled = scalers_of(manifest, manifests).map(|scaler| scaler.most);
            let daemons = status["daemonPods"][title(manifest)].as_u64();
            let count = copies.pods(manifest, scaled.chain(daemons).fold(pods.count, u64::max));
            let lacks = |resource: &&str| count > 0 && !states(&pods.template["spec"], resource);
            for resource in [CPU, MEMORY, CPU_LIMIT, MEMORY_LIMIT]
                .into_iter()
                .filter(lacks)
            {
                demand.unstated.insert(resource.to_owned());
                if application.app_view().is_composed() {
                    let all = demand.unstated_pods.entry(resource.to_owned()).or_default();
                    all.insert(digest(&json!([title(manifest), pods.template])), count);
                }
            }
            if !completed.is_empty()
                && completed.contains(&digest(manifest).into())
                && !lingers(manifest)
                || is_uncounted(application, manifest)
            {
                continue;
            }
            let each = Requests::of(&pods.template["spec"], &Value::Null)
                .amounts
                .into_iter();
            let mut each: Amounts = each.map(|(name, one)| (name.to_string(), one)).collect();
            each.extend(limits_of_pod(&pods.template["spec"]));
            each.values_mut()
                .for_each(|one| *one = one.saturating_mul(count));
            combine(&mut demand.amounts, &each, u64::saturating_add);
        }
    }
    for all in machines::all(manifests).map(|machine| machine.resources()) {
        let each = [
            (CPU, all.cpu_millis),
            (MEMORY, all.memory_bytes),
            (CPU_LIMIT, all.cpu_millis),
            (MEMORY_LIMIT, all.memory_bytes),
            (PODS, all.pods),
        ];
        let each =
            each.map(|(name, amount)| (name.to_owned(), amount.saturating_mul(copies.sites)));
        combine(&mut demand.amounts, &each.into(), u64::saturating_add);
    }
    demand.amounts.extend(storage(application, copies.sites));

    let count = u64::from(!matches!(
        application.app_view().origin(),
        AppOrigin::Job(_)
    ));
    demand.amounts.insert(APPLICATIONS.to_owned(), count);
    demand
}

/// The claims of an Application and their bytes, at all its sites and with their standbys.
fn storage(application: &Value, sites: u64) -> Amounts {
    let manifests = application.manifests();
    let mut amounts = objects::of_claims(manifests, |set| {
        let scaled = scalers_of(set, manifests).map(|scaler| scaler.most);
        scaled.fold(set["spec"]["replicas"].as_u64().unwrap_or(1), u64::max)
    });
    let times = sites.saturating_mul(1 + u64::from(application.app_view().has_standby()));
    (amounts.values_mut()).for_each(|one| *one = one.saturating_mul(times));
    amounts
}

/// The limits of a pod. They add up as requests do, so they are read as requests.
fn limits_of_pod(spec: &Value) -> Amounts {
    let limited = |one: &Value| json!({"requests": one["resources"]["limits"]});
    let containers = |key| {
        let each = |one| json!({"resources": limited(one), "restartPolicy": one["restartPolicy"]});
        Value::from_iter(list(spec, key).iter().map(each))
    };
    let spec = json!({"containers": containers("containers"), "resources": limited(spec),
        "initContainers": containers("initContainers"), "overhead": spec["overhead"]});
    let sums = Requests::of(&spec, &Value::Null).amounts.into_iter();
    let sums = sums.filter_map(|(name, sum)| {
        let (limit, _) = LIMITS.iter().find(|one| one.1 == &*name)?;
        Some(((*limit).to_owned(), sum))
    });
    sums.collect()
}

/// Whether a pod as a whole, or each of its containers, has a request or a limit for a resource.
/// For a resource such as `limits.cpu`, only a limit counts.
fn states(spec: &Value, resource: &str) -> bool {
    let (keys, resource) = match resource.strip_prefix("limits.") {
        Some(limited) => (&["limits"][..], limited),
        None => (&["requests", "limits"][..], resource),
    };
    let has = |one: &Value| {
        keys.iter()
            .any(|key| !one["resources"][key][resource].is_null())
    };
    let mut containers = list(spec, "initContainers")
        .iter()
        .chain(list(spec, "containers"));
    has(spec) || containers.all(has)
}

/// Warnings about the objects of an Application whose pods a quota cannot count beforehand.
pub fn uncounted(application: &Value) -> Vec<String> {
    let manifests = application.manifests().iter();
    let why = |manifest: &Value| match pods_of(manifest) {
        Ok(Some(pods)) if pods.everywhere => Some(format!(
            "{} has a pod on each machine of its site. The quota counts one until it runs, and then all of them",
            title(manifest)
        )),
        Ok(None)
            if manifest["apiVersion"].as_str().is_some_and(is_custom) && !has_end(manifest) =>
        {
            Some(format!(
                "the quota does not count pods that an operator creates for {}",
                title(manifest)
            ))
        }
        _ => None,
    };
    manifests.filter_map(why).take(WARNINGS_MAX).collect()
}

/// One entry of a quota's `spec.hard`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// The name of the ResourceQuota.
    pub quota: String,
    /// The key, such as `requests.cpu`.
    pub key: String,
    /// The resource, such as `cpu`.
    pub resource: String,
    /// The most that all applications of the namespace may take.
    pub most: u64,
}

/// The limits of a ResourceQuota.
pub fn limits(quota: &Value) -> Vec<Limit> {
    let hard = quota["spec"]["hard"].as_object().into_iter().flatten();
    let limit = |(key, quantity): (&String, &Value)| {
        let resource = resource_of(key)?;
        Some(Limit {
            quota: quota.view().try_name()?.to_owned(),
            key: key.clone(),
            resource: resource.to_owned(),
            most: amount(resource, quantity)?,
        })
    };
    hard.filter_map(limit).collect()
}

fn of(amounts: &Amounts, resource: &str) -> u64 {
    amounts.get(resource).copied().unwrap_or(0)
}

/// Whether a change lets an application take more of a resource with each site that joins.
fn escapes(resource: &str, old: &Demand, new: &Demand) -> bool {
    let before = if old.is_everywhere {
        of(&old.amounts, resource)
    } else {
        0
    };
    new.is_everywhere && !resource.starts_with(COUNT) && of(&new.amounts, resource) > before
}

/// Whether a change brings pods that do not request a resource. Plain objects that were there
/// before the quota must not keep the others from being corrected or deleted.
fn hides(resource: &str, old: &Demand, new: &Demand) -> bool {
    let Some(pods) = new.unstated_pods.get(resource) else {
        return new.unstated.contains(resource) && new.for_pods(resource) != old.for_pods(resource);
    };
    let before = old.unstated_pods.get(resource);
    pods.iter()
        .any(|(key, count)| before.and_then(|before| before.get(key)) < Some(count))
}

/// Whether an application takes more of a limited resource than before. Only then can it be
/// refused.
pub fn grows(limits: &[Limit], old: &Demand, new: &Demand) -> bool {
    limits.iter().any(|Limit { resource, .. }| {
        of(&new.amounts, resource) > of(&old.amounts, resource)
            || hides(resource, old, new)
            || escapes(resource, old, new)
    })
}

/// Why an application may not change from `old` to `new`, while all others take `others`.
pub fn refusal(limits: &[Limit], others: &Amounts, old: &Demand, new: &Demand) -> Option<String> {
    let exceeded = limits.iter().filter_map(|limit| {
        let Limit { quota, key, resource, most } = limit;
        if hides(resource, old, new) {
            let must = match is_limit(resource) {
                true => format!("have that limit: set resources.{resource}"),
                false => format!("request {resource}: set resources.requests.{resource}"),
            };
            return Some(format!(
                "failed quota: {quota}: it limits {key}, so every container must {must}"
            ));
        }
        if escapes(resource, old, new) {
            return Some(format!(
                "failed quota: {quota}: it limits {key}, and with `sites: all` each site that joins would take more: set spec.placement.sites to a number"
            ));
        }
        let (wanted, used) = (of(&new.amounts, resource), of(others, resource));
        let left = most.saturating_sub(used);
        (wanted > of(&old.amounts, resource) && wanted > left).then(|| {
            let [wanted, used, most, left] = [wanted, used, *most, left].map(|one| quantity(resource, one));
            format!("exceeded quota: {quota}: the application requests {key}={wanted}, the others use {used} of {most}, so {left} is left")
        })
    });
    let exceeded: Vec<String> = exceeded.collect();
    (!exceeded.is_empty()).then(|| exceeded.join("; "))
}

/// Why an object may not add `more` to the counts of a namespace that has `used`.
pub fn count_refusal(limits: &[Limit], used: &Amounts, more: &Amounts) -> Option<String> {
    limits.iter().find_map(|limit| {
        let Limit { quota, key, resource, most } = limit;
        let (wanted, used) = (of(more, resource), of(used, resource));
        (wanted > most.saturating_sub(used)).then(|| {
            format!("exceeded quota: {quota}: it adds {key}={wanted}, and the namespace uses {used} of {most}: delete some, or raise the quota")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(replicas: u64, pod: &Value) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"replicas": replicas, "template": {"spec": pod}}})
    }

    fn app(manifests: &[Value]) -> Demand {
        demand(&json!({"spec": {"source": {"manifests": manifests}}}))
    }

    fn cpu(cpu: &str) -> Value {
        json!({"resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn pods_count_as_in_kubernetes_and_autoscaled_ones_with_their_most() {
        let mut sidecar = cpu("100m");
        sidecar["restartPolicy"] = "Always".into();
        let gpu = json!({"resources": {"limits": {"nvidia.com/gpu": 2, "memory": "1Gi"}}});
        let pod = json!({"initContainers": [sidecar, cpu("1")], "containers": [cpu("500m"), gpu]});
        let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 5}});
        let counted = json!({APPLICATIONS: 1, "pods": 5, "cpu": 5500, "nvidia.com/gpu": 10, "memory": 5_u64 << 30,
            "limits.memory": 5_u64 << 30, "count/deployments.apps": 1, "count/replicasets.apps": 1,
            "count/horizontalpodautoscalers.autoscaling": 1});
        assert_eq!(json!(app(&[web(2, &pod), scaler]).amounts), counted);
        let whole = json!({"containers": [cpu("1")], "resources": {"requests": {"cpu": 3}}});
        assert_eq!(app(&[web(2, &whole)]).amounts["cpu"], 6000);
    }

    #[test]
    fn jobs_daemons_and_containers_count_as_in_kubernetes() {
        let of = |version: &str, kind: &str, containers: Value| {
            json!({"apiVersion": version, "kind": kind,
            "metadata": {"name": "x"}, "spec": {"template": {"spec": {"containers": containers}}}})
        };
        let job = of("batch/v1", "Job", json!([cpu("3")]));
        let daemons = of("apps/v1", "DaemonSet", json!([cpu("100m"), {}]));
        let mut app = json!({"spec": {"source": {"manifests": [job, daemons]}}});
        assert_eq!(demand(&app).amounts["cpu"], 3100);
        assert!(demand(&app).unstated.contains("cpu"));
        assert!(uncounted(&app)[0].starts_with("DaemonSet/x has a pod on each machine"));
        app["status"] = json!({"completedJobs": [digest(&job)], "daemonPods": {"DaemonSet/x": 5}});
        assert_eq!(demand(&app).amounts["cpu"], 500);
    }

    #[test]
    fn the_pods_of_all_sites_count_and_their_number_must_be_known() {
        let pod = json!({"containers": [cpu("1")]});
        let job =
            json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {"spec": pod}}});
        let at = |replicas, placement: Value| {
            let source = json!({"manifests": [web(replicas, &pod), job]});
            demand(
                &json!({"spec": {"source": source, "placement": placement}, "status": {"sites": "1/5"}}),
            )
        };
        for (replicas, placement, pods) in [
            (4, json!({"sites": 3, "jobs": "each"}), 12 + 3),
            (
                4,
                json!({"sites": 3, "replicas": "divide", "jobs": "once"}),
                4 + 1,
            ),
            (
                2,
                json!({"sites": 3, "replicas": {"oslo": 2}, "jobs": "once"}),
                3 + 1,
            ),
            (2, json!({"sites": "all", "jobs": "once"}), 10 + 1),
        ] {
            assert_eq!(at(replicas, placement).amounts["pods"], pods);
        }
        let limits = limits(&json!({"metadata": {"name": "team"}, "spec": {"hard": {"cpu": 99}}}));
        let (nine, all) = (at(1, json!({"sites": 9})), at(1, json!({"sites": "all"})));
        assert!(grows(&limits, &nine, &all) && !grows(&limits, &all, &all));
        let why = refusal(&limits, &Amounts::new(), &nine, &all).unwrap();
        assert!(
            why.ends_with("set spec.placement.sites to a number"),
            "{why}"
        );
    }

    #[test]
    fn plain_objects_without_requests_are_corrected_and_deleted_one_by_one() {
        let limits = limits(&json!({"metadata": {"name": "team"}, "spec": {"hard": {"cpu": 4}}}));
        let plain = |all: &[(&str, u64, &Value)]| {
            let manifests = all.iter().map(|(name, count, container)| {
                let mut one = web(*count, &json!({"containers": [container]}));
                one["metadata"]["name"] = (*name).into();
                one
            });
            let source = json!({"namespace": {}, "manifests": Value::from_iter(manifests)});
            demand(&json!({"spec": {"source": source}}))
        };
        let (none, other, some) = (&json!({}), &json!({"image": "x"}), &cpu("1"));
        let old = plain(&[("a", 2, none), ("b", 2, none)]);
        for (new, is_refused) in [
            (plain(&[("a", 2, some), ("b", 2, none)]), false),
            (plain(&[("b", 2, none)]), false),
            (plain(&[("a", 1, none), ("b", 2, none)]), false),
            (plain(&[("a", 3, none), ("b", 2, none)]), true),
            (plain(&[("a", 2, other), ("b", 2, none)]), true),
            (plain(&[("c", 2, none), ("b", 2, none)]), true),
        ] {
            let why = refusal(&limits, &Amounts::new(), &old, &new);
            assert_eq!(why.is_some(), is_refused, "{new:?}");
            assert!(!is_refused || grows(&limits, &old, &new));
        }
    }

    #[test]
    fn only_growth_is_refused_and_the_refusal_says_what_is_left() {
        let quota = json!({"metadata": {"name": "team"}, "spec": {"hard": {"requests.cpu": 4}}});
        let pods = |count| app(&[web(count, &json!({"containers": [cpu("500m")]}))]);
        let why = |others: u64, old: &Demand, new: &Demand| {
            let others = Amounts::from([("cpu".to_owned(), others)]);
            refusal(&limits(&quota), &others, old, new)
        };
        assert_eq!(why(2500, &Demand::default(), &pods(3)), None);
        assert_eq!(
            why(2500, &pods(3), &pods(4)).unwrap(),
            "exceeded quota: team: the application requests requests.cpu=2, the others use 2500m of 4, so 1500m is left"
        );
        assert_eq!(why(9000, &pods(4), &pods(3)), None);
        assert!(!grows(&limits(&quota), &pods(4), &pods(3)));
        let greedy = app(&[web(1, &json!({"containers": [{}]}))]);
        assert!(grows(&limits(&quota), &pods(4), &greedy));
        assert!(
            why(0, &pods(4), &greedy)
                .unwrap()
                .contains("must request cpu")
        );
        assert_eq!(why(0, &greedy, &greedy), None);
    }

    #[test]
    fn the_keys_of_kubernetes_are_known_unless_only_sites_could_count_them() {
        for (key, resource) in [
            ("secrets", Some("count/secrets")),
            ("count/jobs.batch", Some("count/jobs.batch")),
            ("services.nodeports", Some("count/services.nodeports")),
            ("count/persistentvolumeclaims", Some(objects::CLAIMS)),
            ("limits.cpu", Some(CPU_LIMIT)),
            ("count/events", None),
            ("count/controllerrevisions.apps", None),
            ("gold.storageclass.storage.k8s.io/pods", None),
        ] {
            assert_eq!(resource_of(key), resource, "{key}");
            assert!(resource.is_none_or(is_limit_or_count), "{key}");
        }
        assert!(
            ![CPU, PODS, STORAGE, APPLICATIONS]
                .into_iter()
                .any(is_limit_or_count)
        );
    }

    #[test]
    fn services_count_with_their_node_ports_and_claims_with_their_class() {
        let service = |kind: &str, allocates: bool| {
            json!({"apiVersion": "v1", "kind": "Service", "spec": {"type": kind,
                "allocateLoadBalancerNodePorts": allocates, "ports": [{}, {"nodePort": 30001}]}})
        };
        let claim = |class: &str| {
            json!({"metadata": {"name": class},
                "spec": {"storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}}})
        };
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {"replicas": 3, "volumeClaimTemplates": [claim("gold"), claim("tin")]}});
        let kinds = [
            ("ClusterIP", true),
            ("NodePort", true),
            ("LoadBalancer", false),
        ];
        let mut manifests = kinds
            .map(|(kind, allocates)| service(kind, allocates))
            .to_vec();
        manifests.push(set);
        let amounts = app(&manifests).amounts;
        for (key, used) in [
            ("services", "3"),
            ("services.nodeports", "3"),
            ("services.loadbalancers", "1"),
            ("persistentvolumeclaims", "6"),
            (
                "gold.storageclass.storage.k8s.io/persistentvolumeclaims",
                "3",
            ),
            ("gold.storageclass.storage.k8s.io/requests.storage", "3Gi"),
        ] {
            let resource = resource_of(key).unwrap();
            assert_eq!(quantity(resource, amounts[resource]), used, "{key}");
        }
    }

    #[test]
    fn a_quota_for_limits_needs_them_and_another_config_map_is_no_new_pod() {
        let quota =
            |key: &str| limits(&json!({"metadata": {"name": "a"}, "spec": {"hard": {key: 2}}}));
        let why = |key, old: &Demand, new: &Demand| refusal(&quota(key), &Amounts::new(), old, new);
        let limited =
            json!({"resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "750m"}}});
        let [requested, limited, neither] =
            [cpu("1"), limited, json!({})].map(|one| web(3, &json!({"containers": [one]})));
        let new = |one| why(CPU_LIMIT, &Demand::default(), &app(&[one])).unwrap();
        assert!(new(requested).ends_with("set resources.limits.cpu"));
        assert!(new(limited).contains("limits.cpu=2250m"));
        let both = [neither, json!({"apiVersion": "v1", "kind": "ConfigMap"})];
        assert_eq!(why(CPU, &app(&both[..1]), &app(&both)), None);
    }

    #[test]
    fn claims_count_for_each_pod_each_site_and_the_standby() {
        let claim = |size: &str| {
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"resources": {"requests": {"storage": size}}}})
        };
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {"replicas": 3, "volumeClaimTemplates": [claim("2Gi")]}});
        let with = |mut spec: Value| {
            spec["source"] = json!({"manifests": [claim("1Gi"), set]});
            demand(&json!({"spec": spec}))
        };
        assert_eq!(
            with(json!({"placement": {"sites": 3}})).amounts[STORAGE],
            21 << 30
        );
        let quota =
            json!({"metadata": {"name": "team"}, "spec": {"hard": {"requests.storage": "10Gi"}}});
        let (old, new) = (with(json!({})), with(json!({"standby": {}})));
        let why = refusal(&limits(&quota), &Amounts::new(), &old, &new).unwrap();
        assert!(why.contains("requests.storage=14Gi"), "{why}");
    }
}
