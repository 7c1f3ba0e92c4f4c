//! What administrators have set for a namespace: its LimitRanges, its quota of devices, its
//! constraints, and its suspension.

use std::collections::BTreeSet;

use krake_access::quota::ranges::Ranges;
use krake_kube_api::{ApiError, Cause};
use krake_model::Viewed as _;
use krake_model::keys::{DOMAINS, REQUIRE, SUSPENDED};
use krake_node_catalog::kinds::access::LIMIT_RANGES;
use krake_node_catalog::{level, records, tenants};
use krake_spec::constraint::{self, Constraint};
use krake_workload::jobs::{JobSettings, REQUIRE_MAX};
use krake_workload::possible::Content;
use krake_workload::restricted::{self, Field};
use krake_workload::{machines, title};
use serde_json::Value;

use super::{Checks, Class, Write, forbid, plain};
use crate::stored;

/// Whether a write of a Namespace changes what only administrators may.
pub(super) fn changes_standing(write: &Write<'_>) -> bool {
    let [old, new] = [write.before(), write.object].map(|it| it.view());
    [SUSPENDED, DOMAINS, REQUIRE]
        .iter()
        .any(|key| old.annotation(key) != new.annotation(key))
}

/// The feature of a write that the last release would misread.
fn newest_feature(write: &Write<'_>) -> Option<&'static str> {
    let (old, new) = (write.before(), &*write.object);
    let names_sources =
        |it: &Value| machines::all(it.manifests()).any(|it| !it.allow_from.is_empty());
    match write.class() {
        Class::Access if write.kind.plural == LIMIT_RANGES => Some("a LimitRange"),
        Class::Site if old["spec"]["closedAt"] != new["spec"]["closedAt"] => Some("closing a site"),
        Class::Namespace if changes_standing(write) => {
            Some("a suspension, a grant or a constraint of a namespace")
        }
        Class::Application if names_sources(new) => Some("`allowFrom`"),
        _ => None,
    }
}

impl Checks {
    fn ranges(&self, namespace: &str) -> Vec<Value> {
        let all = self
            .catalog()
            .read_all(&records::objects(LIMIT_RANGES, namespace));
        all.into_iter().map(|(_, range, _)| range).collect()
    }

    /// The fault in the constraints of a Namespace, if a write changes them.
    fn wrong_constraint(&self, write: &Write<'_>) -> Option<Cause> {
        let text = write.object.view().annotation(REQUIRE)?;
        (write.before().view().annotation(REQUIRE) != Some(text)).then_some(())?;
        let all = JobSettings::of(write.object).require();
        let definitions = self.federation.definitions();
        let wrong = |text: &&str| match constraint::parse(text, &definitions) {
            Ok(Constraint::Label { .. }) => None,
            Ok(_) => Some(format!(
                "`{text:.100}` names a metric, and a namespace takes only constraints on labels"
            )),
            Err(error) => Some(format!("`{text:.100}`: {error}")),
        };
        let why = match (1..=REQUIRE_MAX).contains(&all.len()) {
            true => all.iter().find_map(wrong)?,
            false => format!("must have 1 to {REQUIRE_MAX} constraints, such as `eu = true`"),
        };
        Some(Cause::new(format!("metadata.annotations[{REQUIRE}]"), why))
    }

    /// Checks a write against the settings of its namespace, and adds their defaults.
    pub(super) fn tenancy(&self, write: &mut Write<'_>) -> Result<(), ApiError> {
        let (catalog, namespace) = (self.catalog(), &write.namespace().to_owned());
        if !level::is_newest(catalog) {
            return forbid(newest_feature(write).map(|feature| {
                format!("{feature} needs level {} of the federation: upgrade all nodes, and run `krakectl upgrade finish`", level::NEWEST)
            }));
        }
        if write.class() == Class::Namespace {
            return write.refuse(self.wrong_constraint(write));
        }
        let is_workload = matches!(
            write.class(),
            Class::Application | Class::Plain | Class::Custom
        );
        if !is_workload
            || write
                .old
                .is_some_and(|old| old["spec"] == write.object["spec"])
        {
            return Ok(());
        }
        forbid(tenants::suspension_of(catalog, namespace).map(|why| {
            format!("{why}, so nothing can be added or changed: ask an administrator to resume it")
        }))?;
        let uses = restricted::uses(write.object).into_iter();
        let known = BTreeSet::from_iter(
            restricted::uses(write.before())
                .iter()
                .map(ToString::to_string),
        );
        let mut classes =
            uses.filter(|it| it.field == Field::DeviceClass && !known.contains(&it.to_string()));
        if let Some((class, key)) = classes
            .next()
            .and_then(|it| Some((it, self.store.quotas.device_limit(namespace)?)))
        {
            return forbid(Some(format!(
                "failed quota: it limits {key}, and cannot count {class}: request the device as that resource"
            )));
        }
        match self.ranges(namespace) {
            all if all.is_empty() => Ok(()),
            all => self.apply_ranges(Ranges(&all), write),
        }
    }

    fn apply_ranges(&self, ranges: Ranges<'_>, write: &mut Write<'_>) -> Result<(), ApiError> {
        let (catalog, namespace) = (self.catalog(), write.namespace());
        // Only its own users change what a sealed namespace runs.
        let adds = self.federation.seals.holders(catalog, namespace).is_none();
        let is_composed = write.object.app_view().is_composed();
        let applications = if write.class() == Class::Application {
            let before = write.old.map_or(&[][..], |old| old.manifests());
            let manifests = write
                .object
                .pointer_mut("/spec/source/manifests")
                .and_then(Value::as_array_mut);
            for manifest in manifests
                .into_iter()
                .flatten()
                .filter(|_| adds && !is_composed)
            {
                ranges.add_defaults(
                    before.iter().find(|it| title(it) == title(manifest)),
                    manifest,
                );
            }
            [write.before().clone(), write.object.clone()]
        } else {
            let settings = stored::settings(catalog, namespace);
            if adds {
                ranges.add_defaults(write.old, write.object);
            }
            plain::as_applications(&settings, write)
        };
        let [known, all] = applications.map(|application| {
            let content = Content::of(&application);
            // A patch that waits for its plain object is checked when that comes.
            let objects = content.objects(|_| true);
            let whole = objects
                .filter(|it| it.original.is_some() || !it.field.starts_with("spec.overrides"));
            BTreeSet::from_iter(whole.flat_map(|it| ranges.violations(&it.object)))
        });
        forbid(all.difference(&known).next().cloned())
    }
}

/// The warnings about the labels of a Namespace that no site gets.
pub(super) fn warnings(old: Option<&Value>, namespace: &Value) -> Vec<Cause> {
    let labels = namespace["metadata"]["labels"]
        .as_object()
        .into_iter()
        .flatten();
    let new = labels
        .filter(|(key, value)| old.is_none_or(|old| old["metadata"]["labels"][key] != **value));
    // The node adds the second one, and Helm the third.
    let is_usual = |key: &str| {
        [tenants::POD_SECURITY, "kubernetes.io/metadata.name", "name"].contains(&key)
            || key.starts_with("krake.dev/")
    };
    let keys = Vec::from_iter(
        new.map(|(key, _)| key.as_str())
            .filter(|key| !is_usual(key)),
    );
    let text = format!(
        "the sites do not get these labels, so no selector, sidecar or policy there sees them: {}",
        keys.join(", ")
    );
    Vec::from_iter((!keys.is_empty()).then(|| Cause::new("metadata.labels", text)))
}
