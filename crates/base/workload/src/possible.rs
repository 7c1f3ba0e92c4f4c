//! The objects that an application can become at any site.
//!
//! Checks of hosts, labels, Secrets, quotas and sizes read these, and not what a user has written.
//! A site can have any selection of the overrides, which are too many to list. But each value that
//! a site gets comes from a manifest or from one patch. So it is enough to look at each manifest,
//! and at what each patch alone makes of it. Hooks are manifests like all others.

use std::borrow::Cow;

use krake_model::several::{Bundle, Override};
use krake_model::{AppView, ApplicationSpec, Viewed as _};
use serde_json::Value;

use crate::history::History;
use crate::{list, patch};

/// The most bytes that the overrides of an application copy into its objects, for all sites
/// together. Each node spends time on each of these bytes.
pub const COPIED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The manifests and the overrides of one revision.
#[derive(Debug, Clone, Default)]
pub struct Content<'a> {
    manifests: &'a [Value],
    patches: Vec<&'a Value>,
    /// Whether objects come without a change of the overrides, as plain objects do.
    is_open: bool,
}

/// An object that a site can get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Possible<'a> {
    /// The field of the spec that it comes from.
    pub field: String,
    /// The manifest, if an override has changed it.
    pub original: Option<&'a Value>,
    /// The object.
    pub object: Cow<'a, Value>,
}

impl<'a> Content<'a> {
    /// The newest revision of an Application. Null has no objects.
    pub fn of(application: &'a Value) -> Self {
        let spec = &application["spec"];
        let overrides = list(spec, "overrides").iter();
        Self {
            manifests: AppView::of_spec(spec).manifests(),
            patches: overrides.map(|entry| &entry["patch"]).collect(),
            is_open: AppView::of_spec(spec).is_composed(),
        }
    }

    /// The revision in a spec.
    pub fn of_spec(spec: &'a ApplicationSpec) -> Self {
        Self {
            is_open: spec.source.namespace.is_some(),
            ..Self::new(&spec.source.manifests, &spec.overrides)
        }
    }

    /// These manifests with these overrides.
    pub fn new(manifests: &'a [Value], overrides: &'a [Override]) -> Self {
        Self {
            manifests,
            patches: overrides.iter().map(|entry| &entry.patch).collect(),
            is_open: false,
        }
    }

    /// The objects of the kinds that are wanted. The patch for a plain object also stands for
    /// itself, because that object can come at any time.
    pub fn objects(&self, is_wanted: fn(&str) -> bool) -> impl Iterator<Item = Possible<'a>> {
        let wanted = move |(_, one): &(usize, &Value)| one["kind"].as_str().is_some_and(is_wanted);
        let manifests = self.manifests.iter().enumerate().filter(wanted);
        let written = manifests.map(|(index, manifest)| Possible {
            field: format!("spec.source.manifests[{index}]"),
            original: None,
            object: Cow::Borrowed(manifest),
        });
        let patches = self.patches.iter().copied().enumerate().filter(wanted);
        written.chain(patches.flat_map(|(index, change)| {
            let meant = self.manifests.iter();
            let meant = meant.filter(move |manifest| patch::means(change, manifest));
            let patched = meant.map(move |manifest| {
                let mut object = manifest.clone();
                patch::apply(&mut object, change);
                (Some(manifest), Cow::Owned(object))
            });
            let alone = self.is_open.then_some((None, Cow::Borrowed(change)));
            patched
                .chain(alone)
                .map(move |(original, object)| Possible {
                    field: format!("spec.overrides[{index}].patch"),
                    original,
                    object,
                })
        }))
    }

    /// The bytes that the overrides copy into objects. See [`COPIED_BYTES_MAX`].
    pub fn copied_bytes(&self) -> usize {
        let copied = |change: &&Value| {
            let meant = self.manifests.iter();
            meant.filter(|one| patch::means(change, one)).count() * change.to_string().len()
        };
        self.patches.iter().map(copied).sum()
    }

    /// The most bytes that the objects can have at one site.
    pub fn bytes(&self) -> usize {
        let copied = self.copied_bytes();
        if copied > COPIED_BYTES_MAX {
            return copied;
        }
        let largest = |manifest: &Value| {
            let meant = self.patches.iter().copied();
            let meant = meant.filter(|change| patch::means(change, manifest));
            patch::largest(&Vec::from_iter([manifest].into_iter().chain(meant)))
        };
        self.manifests.iter().map(largest).sum()
    }
}

/// The earlier revisions that a failover or a rollback can start without a write of the Application.
pub fn earlier(application: &Value, history: impl FnOnce() -> Option<History>) -> Vec<Bundle> {
    let status = &application["status"];
    let is_settled = application.view().holds("Ready") && application.view().is_observed();
    // Plain objects go back only during a rollout in stages.
    let goes_back = !Content::of(application).is_open || status["rollout"].is_object();
    let ready = status["lastReady"]["revision"]
        .as_str()
        .filter(|_| goes_back);
    let Some((ready, history)) = ready
        .filter(|_| !is_settled)
        .and_then(|at| Some((at, history()?)))
    else {
        return Vec::new();
    };
    let newest = application.manifests();
    let revisions = history.revisions.iter().rev().skip(1);
    let bundles = revisions
        .filter(|one| one.digest == ready)
        .filter_map(|one| {
            Some(Bundle {
                manifests: history.manifests(one, newest)?,
                overrides: one.overrides.clone(),
                jobs_once: false,
            })
        });
    bundles.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::{Origin, digest_of};

    fn map(name: &str, data: &Value) -> Value {
        json!({"kind": "ConfigMap", "metadata": {"name": name}, "data": data})
    }

    fn app(manifests: &[Value], patches: &[Value]) -> Value {
        let overrides = patches.iter().map(|one| json!({"where": [], "patch": one}));
        json!({"spec": {"source": {"manifests": manifests}, "overrides": Value::from_iter(overrides)}})
    }

    #[test]
    fn each_patch_gives_another_object_and_waits_for_plain_ones() {
        let patch = json!({"kind": "ConfigMap", "data": {"k": "patched"}});
        let mut app = app(&[map("a", &json!({"k": "written"}))], &[patch]);
        let values = |app: &Value| {
            let content = Content::of(app);
            let objects = content.objects(|_| true);
            Vec::from_iter(objects.map(|one| format!("{} {}", one.field, one.object["data"]["k"])))
        };
        let patched = r#"spec.overrides[0].patch "patched""#;
        assert_eq!(
            values(&app),
            [r#"spec.source.manifests[0] "written""#, patched]
        );
        app["spec"]["source"] = json!({"namespace": {}});
        assert_eq!(values(&app), [patched]);
    }

    #[test]
    fn a_patch_counts_in_each_object_and_values_that_replace_each_other_count_once() {
        let manifests = ["a", "b", "c"].map(|name| map(name, &json!({})));
        let patch = |key: &str| json!({"kind": "ConfigMap", "data": {key: "x".repeat(1000)}});
        let kilobytes = |patches: &[Value]| Content::of(&app(&manifests, patches)).bytes() / 1000;
        assert_eq!(kilobytes(&[]), 0);
        assert_eq!(kilobytes(&[patch("k"), patch("k")]), 3);
        assert_eq!(kilobytes(&[patch("k"), patch("l")]), 6);
    }

    #[test]
    fn the_last_ready_revision_can_come_back_until_the_newest_one_is_ready() {
        let [old, new] = ["old", "new"].map(|name| [map(name, &json!({}))]);
        let [before, after] = [&old, &new]
            .map(|one| serde_json::from_value(json!({"source": {"manifests": one}})).unwrap());
        let mut history = History::begin(&old, Origin::default());
        history.push(&before, &after, Origin::default(), None);
        let mut app = app(&new, &[]);
        app["metadata"] = json!({"generation": 2});
        app["status"] = json!({"observedGeneration": 1, "lastReady": {"revision": digest_of(&old)},
            "conditions": [{"type": "Ready", "status": "True"}]});
        assert_eq!(earlier(&app, || Some(history.clone()))[0].manifests, old);
        app["status"]["observedGeneration"] = 2.into();
        assert_eq!(earlier(&app, || Some(history)), []);
    }
}
