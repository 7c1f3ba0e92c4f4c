//! Where a dependent really is, and the name under which users see it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::keys::{APP_LABEL, OBJECT, ORIGIN, SITE_LABEL};
use krake_model::{AppKey, NodeId, Viewed as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::pods::shown_names;

/// Objects of one namespace, by name.
pub(super) type Named = BTreeMap<String, Value>;

/// Where a dependent really is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    /// The node of its site.
    pub node: NodeId,
    /// Its site.
    pub site: String,
    /// Its backend.
    pub backend: String,
    /// Its name there.
    pub name: String,
}

impl Origin {
    /// The origin of a mirrored object. `None` if only the catalog has it.
    pub fn of(object: &Value) -> Option<Self> {
        serde_json::from_str(object.view().annotation(ORIGIN)?).ok()
    }

    /// The names under which users may see the object, from the shortest to the longest.
    pub fn names(&self) -> [String; 3] {
        shown_names(&self.name, &self.site, &self.backend)
    }
}

/// An object as users see it: in its namespace of the federation, with its application and site.
pub(super) fn shown(mut object: Value, app: &AppKey, origin: &Origin) -> Value {
    let metadata = &mut object["metadata"];
    // The version of a site's cluster means nothing at a node.
    metadata["resourceVersion"] = Value::Null;
    metadata["namespace"] = app.namespace.as_str().into();
    metadata["labels"][APP_LABEL] = app.name.as_str().into();
    metadata["labels"][SITE_LABEL] = origin.site.as_str().into();
    metadata["annotations"][ORIGIN] = json!(origin).to_string().into();
    object
}

/// Gives each origin the shortest name that no other one could have, and that is not `taken`.
fn unique(origins: BTreeSet<Origin>, taken: &Named) -> BTreeMap<Origin, String> {
    let mut wanted = BTreeMap::<String, usize>::new();
    for name in origins.iter().flat_map(Origin::names) {
        *wanted.entry(name).or_default() += 1;
    }
    let named = origins.into_iter().map(|origin| {
        let [first, second, last] = origin.names();
        let is_free = |name: &String| wanted[name] == 1 && !taken.contains_key(name);
        (
            origin,
            [first, second].into_iter().find(is_free).unwrap_or(last),
        )
    });
    named.collect()
}

/// Gives each object of a namespace a name that no other one has.
pub(super) fn named(objects: Vec<(Origin, Value)>, taken: &Named) -> Named {
    let names = unique(objects.iter().map(|one| one.0.clone()).collect(), taken);
    let named = objects.into_iter().map(|(origin, mut object)| {
        object["metadata"]["name"] = names[&origin].as_str().into();
        (names[&origin].clone(), object)
    });
    named.collect()
}

/// Lets pods call their Jobs by the names that these get when a CronJob runs at several sites.
/// `listed` has the UIDs of the Jobs in the catalog.
pub(super) fn name_jobs(pods: &mut [(Origin, Value)], listed: &BTreeSet<String>) {
    let job_of = |(origin, pod): &(Origin, Value)| {
        let owner = pod.view().owners().first()?;
        let name = owner["name"].as_str()?.to_owned();
        let is_mirrored = owner["kind"] == "Job" && !listed.contains(owner["uid"].as_str()?);
        is_mirrored.then(|| Origin {
            name,
            ..origin.clone()
        })
    };
    let names = unique(pods.iter().filter_map(job_of).collect(), &Named::new());
    for pod in pods {
        if let Some(job) = job_of(pod) {
            pod.1["metadata"]["ownerReferences"][0]["name"] = names[&job].as_str().into();
        }
    }
}

/// Adds an object of the catalog. If a site runs it as a pod, both are one pod, with the site's
/// spec.
pub(super) fn join(objects: &mut Named, mut stored: Value, is_behind: bool) {
    if let Some(Value::Object(all)) = stored.pointer_mut("/metadata/annotations") {
        // Its user may have copied this from a dependent.
        all.remove(ORIGIN);
    }
    let name = stored.view().name().to_owned();
    let is_it = |pod: &Value| {
        pod["kind"] == "Pod" && pod["metadata"]["annotations"][OBJECT] == stored.view().uid()
    };
    let namesakes = objects.range(name.clone()..);
    let mut namesakes = namesakes.take_while(|(other, _)| other.starts_with(&name));
    let found = namesakes.find(|(_, pod)| is_it(pod));
    let found = found.map(|(name, _)| name.clone());
    if let Some(running) = found.and_then(|name| objects.remove(&name)) {
        krake_plain::shown::pod(&mut stored, &running, is_behind);
    }
    objects.insert(name, stored);
}

#[cfg(test)]
mod tests {
    use krake_fixtures::node;

    use super::*;

    fn found(text: &str) -> (Origin, Value) {
        let [name, site, backend] = text.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{text}");
        };
        let origin = Origin {
            node: node(1),
            site: site.to_owned(),
            backend: backend.to_owned(),
            name: name.to_owned(),
        };
        let object = shown(json!({}), &AppKey::new("a", "shop"), &origin);
        assert_eq!(Origin::of(&object).as_ref(), Some(&origin));
        (origin, object)
    }

    #[test]
    fn objects_with_the_same_name_get_that_of_their_site() {
        let all = [
            "web-0 oslo x",
            "web-0 lund x",
            "web-0 lund y",
            "web-1 oslo x",
            "own oslo x",
        ];
        let taken = Named::from([("own".to_owned(), Value::Null)]);
        assert_eq!(
            Vec::from_iter(named(all.map(found).into(), &taken).into_keys()),
            [
                "own.oslo",
                "web-0.lund.x",
                "web-0.lund.y",
                "web-0.oslo",
                "web-1"
            ]
        );
    }

    #[test]
    fn a_pod_names_its_job_as_the_node_lists_it() {
        let mut pods = [
            ("a oslo x", "run"),
            ("b lund x", "run"),
            ("c oslo x", "own"),
            ("d lund x", "own"),
        ]
        .map(|(pod, job)| {
            let (origin, mut pod) = found(pod);
            pod["metadata"]["ownerReferences"] = json!([{"kind": "Job", "name": job, "uid": job}]);
            (origin, pod)
        });
        name_jobs(&mut pods, &["own".to_owned()].into());
        let names = pods.map(|(_, mut pod)| pod["metadata"]["ownerReferences"][0]["name"].take());
        assert_eq!(names, ["run.oslo", "run.lund", "own", "own"]);
    }

    #[test]
    fn an_object_of_the_catalog_cannot_pass_for_a_dependent() {
        let mut objects = Named::new();
        join(&mut objects, found("data oslo x").1, false);
        assert_eq!(objects.values().map(Origin::of).collect::<Vec<_>>(), [None]);
    }
}
