//! The fields that reach beyond a namespace, and that a site admits only if its operator does.
//!
//! `externalIPs` draws the traffic of all pods for an address, and a system priority class evicts
//! other pods. Devices that are requested by their DeviceClass pass every limit and quota. What
//! earlier releases have stored with these stays admitted.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_model::keys::EARLIER;
use serde_json::{Value, json};

use crate::history::History;
use crate::possible::Content;
use crate::title;

/// A restricted field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// An entry of `externalIPs`.
    ExternalIp,
    /// A `priorityClassName` that begins with `system-`.
    PriorityClass,
    /// A `deviceClassName`, or a resource that is named after a DeviceClass.
    DeviceClass,
}

/// Before the name of a DeviceClass, it makes a resource that containers can request.
const OF_CLASS: &str = "deviceclass.resource.kubernetes.io/";

/// A value of a restricted field in an object. Applications store its text.
#[derive(Clone, Copy, Debug)]
pub struct Use<'a> {
    /// The field.
    pub field: Field,
    /// The value.
    pub value: &'a str,
    object: &'a Value,
}

impl std::fmt::Display for Use<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let field = match self.field {
            Field::ExternalIp => "externalIPs",
            Field::PriorityClass => "priorityClassName",
            Field::DeviceClass => "the DeviceClass",
        };
        write!(
            f,
            "{field} {:.253} in {:.300}",
            self.value,
            title(self.object)
        )
    }
}

/// Whether a priority class is one of Kubernetes' own, which are above all others.
pub fn is_system_class(name: &str) -> bool {
    name.starts_with("system-")
}

/// The uses in an object. They count anywhere in a spec, because operators pass such fields on.
pub fn uses(object: &Value) -> Vec<Use<'_>> {
    let (mut left, mut found) = (vec![&object["spec"], &object["items"]], Vec::new());
    while let Some(one) = left.pop() {
        let mut add = |field, value| {
            found.push(Use {
                field,
                value,
                object,
            })
        };
        let addresses = one["externalIPs"].as_array().into_iter().flatten();
        (addresses.filter_map(Value::as_str)).for_each(|address| add(Field::ExternalIp, address));
        if let Some(class) = one["priorityClassName"]
            .as_str()
            .filter(|it| is_system_class(it))
        {
            add(Field::PriorityClass, class);
        }
        let resources = ["requests", "limits"].map(|part| one[part].as_object());
        let resources = resources.into_iter().flatten().flat_map(|all| all.keys());
        let classes = resources.filter_map(|name| name.strip_prefix(OF_CLASS));
        for class in BTreeSet::from_iter(classes.chain(one["deviceClassName"].as_str())) {
            add(Field::DeviceClass, class);
        }
        left.extend(one.as_object().into_iter().flat_map(|all| all.values()));
        left.extend(one.as_array().into_iter().flatten());
    }
    found
}

/// The uses that predate the restriction, in all revisions of a stored Application.
pub fn earlier(application: &Value, history: impl FnOnce() -> Option<History>) -> Vec<String> {
    if let Some(noted) = application.view().annotation(EARLIER) {
        return serde_json::from_str(noted).unwrap_or_default();
    }
    let mut all = uses_in(&Content::of(application));
    let newest = application.manifests();
    if let Some(history) = application.is_object().then(history).flatten() {
        for revision in &history.revisions {
            let manifests = history.manifests(revision, newest).unwrap_or_default();
            all.extend(uses_in(&Content::new(&manifests, &revision.overrides)));
        }
    }
    Vec::from_iter(all)
}

fn uses_in(content: &Content<'_>) -> BTreeSet<String> {
    let objects = content.objects(|_| true);
    objects
        .flat_map(|one| Vec::from_iter(uses(&one.object).iter().map(Use::to_string)))
        .collect()
}

/// Keeps a write of an Application from adding to its earlier uses. `old` may be null.
pub fn note_earlier(old: &Value, new: &mut Value, history: impl FnOnce() -> Option<History>) {
    let is_affected =
        |one: &Value| one.view().has(EARLIER) || !uses_in(&Content::of(one)).is_empty();
    if is_affected(old) || is_affected(new) {
        new["metadata"]["annotations"][EARLIER] = json!(earlier(old, history)).to_string().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_class_counts_as_a_resource_and_in_a_claim() {
        let limits = json!({"deviceclass.resource.kubernetes.io/gpu.nvidia.com": 1, "cpu": 1});
        let request = json!({"exactly": {"deviceClassName": "gpu.nvidia.com"}});
        for spec in [
            json!({"containers": [{"resources": {"limits": limits, "requests": limits}}]}),
            json!({"spec": {"devices": {"requests": [request]}}}),
        ] {
            let object = json!({"kind": "K", "metadata": {"name": "a"}, "spec": spec});
            let found = Vec::from_iter(uses(&object).iter().map(Use::to_string));
            assert_eq!(found, ["the DeviceClass gpu.nvidia.com in K/a"]);
        }
    }

    #[test]
    fn a_rollback_may_bring_back_a_use_from_the_history() {
        let app = |addresses: &[&str]| {
            let service = json!({"kind": "Service", "metadata": {"name": "a"}, "spec": {"externalIPs": addresses}});
            json!({"spec": {"source": {"manifests": [service]}}})
        };
        let (mut first, second, mut history) = (app(&["192.0.2.1"]), app(&[]), History::default());
        let [before, after] =
            [&first, &second].map(|one| serde_json::from_value(one["spec"].clone()).unwrap());
        history.push(&Default::default(), &before, Default::default(), None);
        history.push(&before, &after, Default::default(), None);
        note_earlier(&second, &mut first, || Some(history));
        assert_eq!(
            earlier(&first, || None),
            ["externalIPs 192.0.2.1 in Service/a"]
        );
    }

    #[test]
    fn a_write_keeps_the_earlier_uses_and_adds_none() {
        let app = |addresses: &[&str], class: &str| {
            let service = json!({"kind": "Service", "metadata": {"name": "a"}, "spec": {"externalIPs": addresses}});
            let pod = json!({"kind": "Pod", "metadata": {"name": "b"}, "spec": {"priorityClassName": class}});
            json!({"spec": {"source": {"manifests": [service, pod]}}})
        };
        let earlier = |app: &Value| earlier(app, || None);
        let written = |old: &Value, mut new: Value| {
            note_earlier(old, &mut new, || None);
            new
        };
        let stored = app(&["192.0.2.1"], "system-node-critical");
        let known = [
            "externalIPs 192.0.2.1 in Service/a",
            "priorityClassName system-node-critical in Pod/b",
        ];
        assert_eq!(earlier(&stored), known);
        let more = written(&stored, app(&["192.0.2.1", "192.0.2.2"], "high"));
        assert_eq!(earlier(&written(&more, app(&["192.0.2.2"], "high"))), known);
        for copied in [stored, more] {
            assert!(earlier(&written(&Value::Null, copied)).is_empty());
        }
        assert_eq!(written(&Value::Null, app(&[], "high")), app(&[], "high"));
    }
}
