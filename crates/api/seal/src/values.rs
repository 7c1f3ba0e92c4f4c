//! The values of an object that are sealed. Each text is sealed by itself, so names and structure
//! stay, and overrides are merged as in the clear.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_workload::machines::{API_VERSION, MACHINE, STACK};
use krake_workload::secrets::means_secret;
use serde_json::Value;

use crate::keys::Keys;

/// The annotation in which `kubectl apply` keeps a copy of the whole object.
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The beginnings of the annotations that owners read.
pub(crate) const READ_BY_OWNERS: [&str; 3] =
    ["krake.dev/", "helm.sh/", "kubernetes.io/change-cause"];
/// The fields of a Secret that stay open. All others are sealed, because a typo can have any name.
const OF_SECRETS: [&str; 7] = [
    "apiVersion",
    "immutable",
    "items",
    "kind",
    "metadata",
    "status",
    "type",
];
/// The same for its metadata. Wrong indentation puts values there.
const OF_METADATA: [&str; 14] = [
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "labels",
    "managedFields",
    "name",
    "namespace",
    "ownerReferences",
    "resourceVersion",
    "uid",
];

/// Gets each value with the name of its field.
pub(crate) type Visitor<'a> = dyn FnMut(&str, &mut Value) + 'a;

pub(crate) fn fields(map: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    map.and_then(Value::as_object_mut).into_iter().flatten()
}

pub(crate) fn items(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}

fn leaves(field: &str, value: &mut Value, visit: &mut Visitor<'_>) {
    match value {
        Value::Null => {}
        Value::Object(all) => (all.iter_mut()).for_each(|(key, one)| leaves(key, one, visit)),
        Value::Array(all) => all.iter_mut().for_each(|one| leaves(field, one, visit)),
        _ => visit(field, value),
    }
}

/// Whether an annotation may follow from a Secret, and means nothing to a cluster. Charts put the
/// checksum of their Secrets on pods, with which guesses could be tested.
fn is_note(key: &str) -> bool {
    key == LAST_APPLIED || key.starts_with("checksum")
}

pub(crate) fn notes(value: &mut Value, visit: &mut Visitor<'_>) {
    match value {
        Value::Object(all) => {
            let own = all.get_mut("metadata");
            for (key, one) in fields(own.and_then(|own| own.get_mut("annotations"))) {
                if is_note(key) {
                    leaves(key, one, visit);
                }
            }
            let inner = all.iter_mut().filter(|(key, _)| *key != "status");
            inner.for_each(|(_, one)| notes(one, visit));
        }
        Value::Array(all) => all.iter_mut().for_each(|one| notes(one, visit)),
        _ => {}
    }
}

/// Tools keep copies of an object in its annotations.
fn annotations(object: &mut Value, visit: &mut Visitor<'_>) {
    for (key, one) in fields(object.pointer_mut("/metadata/annotations")) {
        if !is_note(key) && !READ_BY_OWNERS.iter().any(|open| key.starts_with(open)) {
            leaves(key, one, visit);
        }
    }
}

/// The values that a site needs in the clear.
pub(crate) fn secrets(object: &mut Value, visit: &mut Visitor<'_>) {
    items(object.get_mut("items")).for_each(|one| secrets(one, visit));
    // A patch need not name its `apiVersion`.
    let is_ours = object["apiVersion"].is_null() || object["apiVersion"] == API_VERSION;
    let (of_spec, is_application): (&[&str], bool) = match object["kind"].as_str() {
        _ if means_secret(object) => {
            annotations(object, visit);
            for (at, open) in [("", &OF_SECRETS[..]), ("/metadata", &OF_METADATA[..])] {
                let all = fields(object.pointer_mut(at));
                all.filter(|(key, _)| !open.contains(&key.as_str()))
                    .for_each(|(key, one)| leaves(key, one, visit));
            }
            return;
        }
        Some(MACHINE) if is_ours => (&["userData"], false),
        Some(STACK) if is_ours => (&["parameters", "template"], false),
        Some("Application") if is_ours => (&[], true),
        _ => return,
    };
    let all = fields(object.get_mut("spec"));
    all.filter(|(key, _)| of_spec.contains(&key.as_str()))
        .for_each(|(key, one)| leaves(key, one, visit));
    if is_application {
        annotations(object, visit);
        items(object.pointer_mut("/spec/source/manifests")).for_each(|one| secrets(one, visit));
        let patches = items(object.pointer_mut("/spec/overrides"));
        (patches.filter_map(|entry| entry.get_mut("patch"))).for_each(|one| secrets(one, visit));
    }
}

/// Whether a manifest has values that a site needs in the clear.
pub fn has_secrets(manifest: &Value) -> bool {
    let mut found = means_secret(manifest);
    secrets(&mut manifest.clone(), &mut |_, _| found = true);
    found
}

/// The names, labels and annotations of an object that every member reads, and that look like a
/// hash. If one follows from a Secret, guesses can be tested against it.
pub fn open_hashes(object: &Value) -> BTreeSet<String> {
    /// The hexadecimal digits of MD5.
    const DIGITS_MIN: usize = 32;
    let (mut open, mut found) = (object.clone(), BTreeSet::new());
    secrets(&mut open, &mut |_, value| *value = Value::Null);
    notes(&mut open, &mut |_, value| *value = Value::Null);
    let mut left = vec![&open];
    while let Some(one) = left.pop() {
        left.extend(one.as_object().into_iter().flat_map(|all| all.values()));
        left.extend(one.as_array().into_iter().flatten());
        for (field, word) in [("annotations", "annotation"), ("labels", "label")] {
            for (key, value) in one["metadata"][field].as_object().into_iter().flatten() {
                let is_named = ["hash", "checksum"]
                    .iter()
                    .any(|it| key.to_lowercase().contains(it));
                let mut runs = value
                    .as_str()
                    .into_iter()
                    .flat_map(|text| text.split(|c: char| !c.is_ascii_hexdigit()));
                if !key.starts_with(READ_BY_OWNERS[0])
                    && runs.any(|run| is_named || run.len() >= DIGITS_MIN)
                {
                    found.insert(format!("the {word} {key}"));
                }
            }
        }
        // Kustomize appends ten characters of this alphabet.
        let name = one.view().name();
        let end = name.rsplit_once('-').unwrap_or_default().1;
        if one["kind"] == "Secret"
            && end.len() == 10
            && end.chars().all(|c| "2456789bcdfghkmt".contains(c))
        {
            found.insert(format!("the name of the Secret {name}"));
        }
    }
    found
}

impl Keys {
    /// An object as the catalog gets it. `None` if the cipher fails.
    pub fn sealed(&self, mut object: Value) -> Option<Value> {
        let mut is_whole = true;
        let mut seal = |field: &str, value: &mut Value| match self.seal(field, value) {
            Some(text) => *value = text.into(),
            None => is_whole = false,
        };
        secrets(&mut object, &mut seal);
        notes(&mut object, &mut seal);
        is_whole.then_some(object)
    }

    fn opener(&self) -> impl FnMut(&str, &mut Value) {
        |_: &str, value: &mut Value| {
            if let Some(open) = self.open(value) {
                *value = open;
            }
        }
    }

    /// An object as its user has written it. Only for objects that a holder has signed.
    pub fn opened(&self, mut object: Value) -> Value {
        notes(&mut object, &mut self.opener());
        secrets(&mut object, &mut self.opener());
        object
    }

    /// Opens a signed manifest for a backend. Checksums stay sealed: they change with their value,
    /// and all members can list the pods that have them.
    pub fn open_for_site(&self, manifest: &mut Value) {
        secrets(manifest, &mut self.opener());
    }
}
