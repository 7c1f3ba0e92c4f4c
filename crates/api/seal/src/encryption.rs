//! Encrypts the secret values in the records of an application: the Application, its history, its
//! bundles and its plain Secrets. A *part* of a record is a manifest, a patch, or the plain Secret.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use krake_workload::encrypted::{Known, NOTE, Note, digests, is_encrypted};
use krake_workload::history::digest_of;
use krake_workload::secrets::{COPY_BYTES_MIN, has_secrets, is_secret};
use krake_workload::shipped::manifest_of;
use krake_workload::{digest, list};
use serde_json::{Value, json};

use crate::keys::{Keys, PREFIX};
use crate::values::{LAST_APPLIED, READ_BY_OWNERS, Visitor, fields, items, notes, secrets};

fn is_application(record: &Value) -> bool {
    record["kind"] == "Application"
}

/// The manifests of a record, and its lists of overrides. A plain Secret is its own manifest.
fn contents(record: &mut Value) -> (Vec<&mut Value>, Vec<&mut Value>) {
    if record["kind"] == "Secret" {
        return (vec![record], Vec::new());
    }
    let (mut manifests, mut overrides) = (Vec::new(), Vec::new());
    let mut left = vec![record];
    while let Some(next) = left.pop() {
        for (field, value) in fields(Some(next)) {
            match (field.as_str(), value) {
                ("manifests", Value::Array(all)) => manifests.extend(all),
                ("manifests", Value::Object(all)) => manifests.extend(all.values_mut()),
                ("overrides", value) => overrides.push(value),
                ("revisions", Value::Array(all)) => left.extend(all),
                ("spec" | "source", value) => left.push(value),
                _ => {}
            }
        }
    }
    manifests.retain(|manifest| is_secret(manifest));
    (manifests, overrides)
}

fn patches(overrides: &mut Value) -> impl Iterator<Item = &mut Value> {
    let all = items(Some(overrides)).filter_map(|entry| entry.get_mut("patch"));
    all.filter(|patch| is_secret(patch))
}

/// The parts of a record that can have secret values.
fn parts(record: &mut Value) -> Vec<&mut Value> {
    let (mut parts, overrides) = contents(record);
    parts.extend(overrides.into_iter().flat_map(patches));
    parts
}

/// Visits the secret values of a part. Checksums stay open: a change would restart pods.
fn visit(part: &mut Value, visit: &mut Visitor<'_>) {
    let note = part.as_object_mut().and_then(|all| all.remove(NOTE));
    secrets(part, visit);
    notes(part, &mut |field, value| {
        if field == LAST_APPLIED {
            visit(field, value);
        }
    });
    if let Some(note) = note {
        part[NOTE] = note;
    }
}

fn values(part: &mut Value) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    visit(part, &mut |field, value| {
        all.push((field.to_owned(), value.clone()))
    });
    all
}

fn is_sealed(value: &Value) -> bool {
    value.as_str().is_some_and(|text| text.starts_with(PREFIX))
}

/// The annotations in which tools keep a copy of an Application with its Secrets.
fn copies(record: &mut Value) -> Vec<(&String, &mut Value)> {
    let (is_application, has_secrets) = (is_application(record), has_secrets(record));
    let is_copy = |(key, value): &(&String, &mut Value)| {
        let text = value.as_str().unwrap_or_default();
        let is_long = text.len() >= COPY_BYTES_MIN;
        let mut signs = [r#""Secret""#, r#""userData""#].into_iter();
        is_application
            && !READ_BY_OWNERS.iter().any(|open| key.starts_with(open))
            && (is_sealed(value) || has_secrets && is_long || signs.any(|it| text.contains(it)))
    };
    Vec::from_iter(fields(record.pointer_mut("/metadata/annotations")).filter(is_copy))
}

/// The secret values of a record that are in the clear: those of each part, and each copy.
pub fn readable(record: &Value) -> Vec<Vec<(String, Value)>> {
    let mut record = record.clone();
    let open = parts(&mut record)
        .into_iter()
        .filter(|part| !is_encrypted(part));
    let mut all = Vec::from_iter(open.map(values).filter(|values| !values.is_empty()));
    let copies = copies(&mut record)
        .into_iter()
        .filter(|(_, copy)| !is_sealed(copy));
    all.extend(copies.map(|(key, copy)| vec![(key.clone(), copy.clone())]));
    all
}

/// The encrypted manifests and patches of an Application.
pub fn encrypted_parts(application: &Value) -> impl Iterator<Item = &Value> {
    let spec = &application["spec"];
    let patches = list(spec, "overrides").iter().map(|entry| &entry["patch"]);
    let all = list(&spec["source"], "manifests").iter().chain(patches);
    all.filter(|part| is_encrypted(part))
}

/// Whether an Application or a Secret has encrypted values.
pub fn has_encrypted(object: &Value) -> bool {
    let annotations = object["metadata"]["annotations"].as_object();
    let mut annotations = annotations.into_iter().flat_map(|all| all.values());
    is_encrypted(object)
        || is_application(object)
            && (encrypted_parts(object).next().is_some() || annotations.any(is_sealed))
}

/// Encrypts with the key of one application.
#[derive(Clone, Copy, Debug)]
pub struct Cipher<'a> {
    /// The keys.
    pub keys: &'a Keys,
    /// The name of the application.
    pub application: &'a str,
    /// The Services that values may name.
    pub known: &'a Known,
}

impl Keys {
    /// Opens one part. Returns whether all of its values could be opened.
    pub fn decrypt_part(&self, part: &mut Value) -> bool {
        let note = part.as_object_mut().and_then(|all| all.remove(NOTE));
        let mut is_whole = true;
        visit(part, &mut |_, value| match self.open(value) {
            Some(open) => *value = open,
            None => is_whole &= note.is_none() || !is_sealed(value),
        });
        is_whole
    }

    /// A record as its user has written it. `None` if another key has encrypted a part of it.
    pub fn decrypt(&self, mut record: Value) -> Option<Value> {
        for (_, copy) in copies(&mut record) {
            *copy = self.open(copy).unwrap_or_else(|| copy.take());
        }
        let is_whole = (parts(&mut record).into_iter()).all(|part| self.decrypt_part(part));
        is_whole.then_some(record)
    }
}

impl Cipher<'_> {
    fn encrypt_part(&self, part: &mut Value) -> Option<()> {
        let note = Note {
            key: self.application.to_owned(),
            services: self.known.services_in(part),
            ..Note::default()
        };
        let (mut count, mut is_whole) = (0, true);
        visit(
            part,
            &mut |field, value| match self.keys.seal(field, value) {
                Some(text) => (*value, count) = (text.into(), count + 1),
                None => is_whole = false,
            },
        );
        if count > 0 {
            part[NOTE] = json!(note);
        }
        is_whole.then_some(())
    }

    fn encrypt_copies(&self, record: &mut Value) -> Option<()> {
        for (key, copy) in copies(record)
            .into_iter()
            .filter(|(_, copy)| !is_sealed(copy))
        {
            *copy = self.keys.seal(key, copy)?.into();
        }
        Some(())
    }

    /// An object that a client writes, as the catalog gets it. Values that the `stored` records
    /// have keep their form, so that the write is no new revision by itself. `None` if the cipher
    /// fails.
    pub fn encrypt(&self, object: Value, stored: &[Value]) -> Option<Value> {
        // A client may send back what it has read while no holder answered.
        let mut object = self.keys.decrypt(object)?;
        let mut stored = stored.to_vec();
        let earlier = stored.iter_mut().flat_map(parts).map(|part| {
            let mut open = part.clone();
            self.keys.decrypt_part(&mut open);
            (values(&mut open), values(part), part.get(NOTE).cloned())
        });
        let earlier = Vec::from_iter(earlier);
        for (position, part) in parts(&mut object).into_iter().enumerate() {
            let wanted = values(part);
            let mut candidates = earlier.get(position).into_iter().chain(&earlier);
            let Some((_, forms, note)) = candidates.find(|(open, ..)| *open == wanted) else {
                self.encrypt_part(part)?;
                continue;
            };
            let mut forms = forms.iter().map(|(_, form)| form.clone());
            visit(part, &mut |_, value| {
                *value = forms.next().unwrap_or_default()
            });
            if let Some(note) = note {
                part[NOTE] = note.clone();
            }
        }
        self.encrypt_copies(&mut object)?;
        Some(object)
    }

    /// Encrypts what the stored records of one application have in the clear, without changing any
    /// digest. It also renews the names of Services. `None` if the cipher fails.
    pub fn convert(&self, records: &mut [Value]) -> Option<()> {
        let revisions = revisions(records);
        for record in records {
            self.encrypt_copies(record)?;
            let is_plain = record["kind"] == "Secret";
            let (manifests, overrides) = contents(record);
            for part in manifests {
                let digested = |part: &Value| match is_plain {
                    true => vec![manifest_of(part)],
                    false => vec![part.clone()],
                };
                self.convert_all(part, |part| vec![part], digested)?;
            }
            for list in overrides {
                // A bundle's digest has that of its manifests, and whether Jobs run once.
                let digested = |list: &Value| {
                    let bundles = revisions.iter().flat_map(|manifests| {
                        [false, true].map(|jobs_once| json!([manifests, list, jobs_once]))
                    });
                    Vec::from_iter(bundles.chain([list.clone()]))
                };
                self.convert_all(list, |list| patches(list).collect(), digested)?;
            }
        }
        Some(())
    }

    /// Converts the `parts` of `whole`. `digested` returns the values with `whole` in them, whose
    /// digests have to stay.
    fn convert_all(
        &self,
        whole: &mut Value,
        parts: fn(&mut Value) -> Vec<&mut Value>,
        digested: impl Fn(&Value) -> Vec<Value>,
    ) -> Option<()> {
        let (before, mut first) = (whole.clone(), None);
        for (position, part) in parts(whole).into_iter().enumerate() {
            if let Some(mut note) = Note::of(part) {
                let mut open = part.clone();
                if self.keys.decrypt_part(&mut open) {
                    note.services = self.known.services_in(&open);
                    part[NOTE] = json!(note);
                }
            } else {
                self.encrypt_part(part)?;
                first = first.or(is_encrypted(part).then_some(position));
            }
        }
        if let Some(first) = first {
            let pairs = digested(whole).into_iter().zip(digested(&before));
            let pairs = pairs.map(|(new, old)| (digests(&new).0, digest(&old)));
            let kept = Value::from_iter(pairs);
            parts(whole).swap_remove(first)[NOTE]["digests"] = kept;
        }
        Some(())
    }
}

/// The digests of the manifests of all revisions in these records.
fn revisions(records: &[Value]) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for record in records {
        let earlier = list(record, "revisions").iter();
        all.extend(earlier.filter_map(|revision| Some(revision["digest"].as_str()?.to_owned())));
        let own = [record, &record["spec"]["source"]].map(|holder| holder["manifests"].as_array());
        all.extend(own.into_iter().flatten().map(|own| digest_of(own)));
    }
    all
}
