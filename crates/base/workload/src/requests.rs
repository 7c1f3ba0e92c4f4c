//! What a pod requests, as Kubernetes counts it.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::Resources;
use krake_model::resources::parse_quantity_millis;
use serde_json::Value;

use crate::{Unreadable, list, quoted};

/// Amounts by resource name: CPU in thousandths of a core, all others in whole units.
pub type Amounts = BTreeMap<Arc<str>, u64>;
/// Thousandths by resource name, as they are added up before they are rounded.
type Millis = BTreeMap<Arc<str>, u64>;

/// The name of the resource CPU.
pub const CPU: &str = "cpu";
/// The name of the resource memory.
pub const MEMORY: &str = "memory";
/// The resource that counts pods. Every pod requests one.
pub const PODS: &str = "pods";

fn millis(quantity: &Value) -> Result<u64, String> {
    let text = quantity
        .as_str()
        .map_or_else(|| quantity.to_string(), str::to_owned);
    parse_quantity_millis(&text).map_err(|_| {
        format!(
            "`{}` is not a quantity, such as 500m or 128Mi",
            quoted(text)
        )
    })
}

fn rounded(mut all: Millis) -> Amounts {
    for (_, amount) in all.iter_mut().filter(|(name, _)| &***name != CPU) {
        *amount = amount.div_ceil(1000);
    }
    all
}

/// Reads a list of quantities, such as what a machine offers. Leaves out what is no quantity.
pub fn amounts(quantities: Option<&Value>) -> Amounts {
    let all = quantities.and_then(Value::as_object).into_iter().flatten();
    let read =
        all.filter_map(|(name, quantity)| Some((name.as_str().into(), millis(quantity).ok()?)));
    rounded(read.collect())
}

fn combine(all: &mut Millis, more: &Millis, with: fn(u64, u64) -> u64) {
    for (name, amount) in more {
        let known = all.entry(Arc::clone(name)).or_default();
        *known = with(*known, *amount);
    }
}

/// Whether an init container keeps running beside the containers.
pub fn is_sidecar(container: &Value) -> bool {
    container["restartPolicy"] == "Always"
}

/// What reports add to the requests of a pod, so that no container runs for free. These are the
/// amounts that Kubernetes' scheduler assumes when it scores nodes.
pub fn assumed(spec: &Value) -> Resources {
    let sidecars = list(spec, "initContainers")
        .iter()
        .filter(|it| is_sidecar(it));
    let running = list(spec, "containers").iter().chain(sidecars);
    let lacking = |name: &str| {
        let has = |object: &Value| {
            let parts = ["requests", "limits"].map(|part| &object["resources"][part][name]);
            parts
                .iter()
                .any(|amount| millis(amount).is_ok_and(|it| it > 0))
        };
        running.clone().filter(|it| !has(spec) && !has(it)).count() as u64
    };
    Resources {
        cpu_millis: 100 * lacking(CPU),
        memory_bytes: (200 << 20) * lacking(MEMORY),
        pods: 0,
    }
}

/// The requests of one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requests {
    /// All amounts above zero, with 1 for [`PODS`].
    pub amounts: Amounts,
    /// Quantities that cannot be read, and count as zero. Their paths begin at the pod's spec.
    pub unreadable: Vec<Unreadable>,
}

impl Requests {
    /// Reads the `spec` of a pod. `status` is that of a running pod, or null.
    pub fn of(spec: &Value, status: &Value) -> Self {
        let mut requests = Self::default();
        let mut sum = requests.of_containers(spec, status);
        // Requests of the pod as a whole replace the sum of its containers. Its limits only count
        // for resources that no container requests.
        let is_huge = |name: &str| name.starts_with("hugepages-");
        let mut whole = requests.read(spec, "/resources/limits", &String::new);
        whole.retain(|name, _| is_huge(name) || !sum.contains_key(name));
        whole.extend(requests.read(spec, "/resources/requests", &String::new));
        whole.retain(|name, _| matches!(&**name, CPU | MEMORY) || is_huge(name));
        sum.extend(whole);
        let overhead = requests.read(spec, "/overhead", &String::new);
        combine(&mut sum, &overhead, u64::saturating_add);
        sum.retain(|_, amount| *amount > 0);
        requests.amounts = rounded(sum);
        requests.amounts.insert(PODS.into(), 1);
        requests
    }

    /// CPU, memory and the pod itself.
    pub fn resources(&self) -> Resources {
        let of = |name: &str| self.amounts.get(name).copied().unwrap_or(0);
        Resources {
            cpu_millis: of(CPU),
            memory_bytes: of(MEMORY),
            pods: of(PODS),
        }
    }

    /// Reads the quantities at a pointer. `path` names `object`.
    fn read(&mut self, object: &Value, pointer: &str, path: &dyn Fn() -> String) -> Millis {
        let all = object.pointer(pointer).and_then(Value::as_object);
        let mut read = Millis::new();
        for (name, quantity) in all.into_iter().flatten() {
            match millis(quantity) {
                Ok(amount) => drop(read.insert(name.as_str().into(), amount)),
                Err(message) => self.unreadable.push(Unreadable {
                    path: format!("{}{}.{name}", path(), pointer.replace('/', ".")),
                    message,
                }),
            }
        }
        read
    }

    /// Init containers run one after the other, before the others. Each needs its own request and
    /// those of the sidecars that started before it.
    fn of_containers(&mut self, spec: &Value, status: &Value) -> Millis {
        let (mut running, mut most) = (Millis::new(), Millis::new());
        for (field, statuses) in [
            ("initContainers", "initContainerStatuses"),
            ("containers", "containerStatuses"),
        ] {
            for (index, container) in list(spec, field).iter().enumerate() {
                let mut statuses = list(status, statuses).iter();
                let status = statuses.find(|status| status["name"] == container["name"]);
                let mut together =
                    self.of_container(container, status, &|| format!(".{field}[{index}]"));
                combine(&mut together, &running, u64::saturating_add);
                combine(&mut most, &together, u64::max);
                if field == "containers" || is_sidecar(container) {
                    running = together;
                }
            }
        }
        most
    }

    /// A limit without a request is also the request. While Kubernetes changes the resources of a
    /// running container, the larger of the old and the new amounts counts.
    fn of_container(
        &mut self,
        container: &Value,
        status: Option<&Value>,
        path: &dyn Fn() -> String,
    ) -> Millis {
        let mut requests = self.read(container, "/resources/limits", path);
        requests.extend(self.read(container, "/resources/requests", path));
        if let Some(status) = status.filter(|status| status["resources"].is_object()) {
            for old in ["/allocatedResources", "/resources/requests"] {
                combine(&mut requests, &self.read(status, old, path), u64::max);
            }
        }
        requests
    }
}

/// Why `wanted` of a device are too many, if the operator's `limit` leaves only `left`.
pub fn beyond_limit(name: &str, wanted: u64, left: u64, limit: u64) -> Option<String> {
    (wanted > left).then(|| match wanted > limit {
        true => format!("the site's operator allows only {limit} {name}, and it needs {wanted}"),
        false => format!(
            "the limit that the site's operator has set leaves only {left} {name} of the {wanted} that it needs"
        ),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn amounts(spec: &Value) -> Vec<(String, u64)> {
        let all = Requests::of(spec, &Value::Null).amounts;
        let all = all.into_iter().filter(|(name, _)| &**name != PODS);
        all.map(|(name, amount)| (name.to_string(), amount))
            .collect()
    }

    fn container(requests: &Value) -> Value {
        json!({"name": "c", "resources": {"requests": requests}})
    }

    #[test]
    fn requests_count_as_in_kubernetes() {
        let named = |name: &str, amount| (name.to_owned(), amount);
        let mut sidecar = container(&json!({"cpu": "1"}));
        sidecar["restartPolicy"] = "Always".into();
        for (spec, expected) in [
            (
                json!({"containers": [container(&json!({"cpu": 1, "nvidia.com/gpu": 2})),
                    {"resources": {"limits": {"cpu": "500m", "memory": "1Ki"}}}]}),
                vec![
                    named("cpu", 1500),
                    named("memory", 1024),
                    named("nvidia.com/gpu", 2),
                ],
            ),
            (
                json!({"containers": [container(&json!({"cpu": "1"}))],
                    "initContainers": [container(&json!({"cpu": "3"})), sidecar, container(&json!({"cpu": "1"}))]}),
                vec![named("cpu", 3000)],
            ),
            (
                json!({"containers": [container(&json!({"cpu": "1"}))],
                    "initContainers": [sidecar, container(&json!({"cpu": "3"}))], "overhead": {"cpu": "250m"}}),
                vec![named("cpu", 4250)],
            ),
            (
                json!({"containers": [container(&json!({"cpu": "1", "memory": "1"}))],
                    "resources": {"requests": {"cpu": "2", "example.org/x": "1"}, "limits": {"memory": "9", "cpu": "7"}}}),
                vec![named("cpu", 2000), named("memory", 1)],
            ),
            (
                json!({"containers": [{}], "resources": {"limits": {"memory": "9", "hugepages-2Mi": "2Mi"}}}),
                vec![named("hugepages-2Mi", 2 << 20), named("memory", 9)],
            ),
        ] {
            assert_eq!(amounts(&spec), expected, "{spec}");
        }
        let wrong = json!({"containers": [container(&json!({"cpu": "lots", "memory": 5}))]});
        let Requests {
            amounts,
            unreadable,
        } = Requests::of(&wrong, &Value::Null);
        assert_eq!(unreadable[0].path, ".containers[0].resources.requests.cpu");
        assert_eq!((amounts.get(CPU), amounts[MEMORY]), (None, 5));
    }

    #[test]
    fn a_container_that_is_being_resized_counts_with_the_larger_amount() {
        let spec = json!({"containers": [container(&json!({"cpu": "1"}))]});
        let status = json!({"containerStatuses": [{"name": "c", "allocatedResources": {"cpu": "4"}, "resources": {}}]});
        assert_eq!(Requests::of(&spec, &status).amounts[CPU], 4000);
    }
}
