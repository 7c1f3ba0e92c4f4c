//! The revisions of an application: the versions that its manifests and overrides have had.
//!
//! Each manifest is stored once. Those of the newest revision are in the Application, and a
//! [`History`] has only the others. So an application that never changed needs no history.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::LastReady;
use krake_model::several::Override;
use krake_model::traffic::Expose;
use krake_model::{ApplicationSpec, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::digest;
use crate::services;

/// The most revisions that are kept, as in a Deployment.
pub const REVISIONS_MAX: usize = 10;
/// The most bytes of earlier revisions. Every node has them in memory.
const BYTES_MAX: usize = 512 * 1024;

/// The digest of a revision. The order of the manifests does not count.
pub fn digest_of(manifests: &[Value]) -> String {
    let digests: BTreeSet<String> = manifests.iter().map(digest).collect();
    digest(&digests.into_iter().collect())
}

/// The digest of the overrides of a revision.
pub fn overrides_digest(overrides: &[Override]) -> String {
    digest(&json!(overrides))
}

/// Names a revision by the digest of its manifests and, if that is known, by that of its overrides.
pub fn name_of(manifests: &str, overrides: Option<&str>) -> String {
    overrides.map_or_else(
        || manifests.to_owned(),
        |more| format!("{manifests}/{more}"),
    )
}

/// The name of the revision that was ready last.
pub fn name_of_ready(last: &LastReady) -> String {
    name_of(&last.revision, last.overrides.as_deref())
}

/// The two digests in the name of a revision.
pub fn digests_in(name: &str) -> (&str, Option<&str>) {
    name.split_once('/')
        .map_or((name, None), |(manifests, more)| (manifests, Some(more)))
}

/// Whether two names may mean the same revision. Overrides that are not known do not count.
pub fn is_same(one: &str, other: &str) -> bool {
    let (one, other) = (digests_in(one), digests_in(other));
    one.0 == other.0 && one.1.zip(other.1).is_none_or(|(one, other)| one == other)
}

fn find_in<'a>(revisions: &'a [Revision], name: &str) -> Option<&'a Revision> {
    let (manifests, overrides) = digests_in(name);
    revisions.iter().rfind(|one| {
        one.digest == manifests && overrides.is_none_or(|it| it == overrides_digest(&one.overrides))
    })
}

/// When and by which user a revision was written, as far as that is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Origin {
    /// The time, in RFC 3339.
    pub created_at: String,
    /// The user.
    pub changed_by: String,
    /// The application's annotation `kubernetes.io/change-cause`.
    pub change_cause: String,
}

/// One version of an application's manifests and overrides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Counts from 1. Manifests that come back get a new number.
    pub number: u64,
    /// See [`digest_of`]. Revisions that differ only in their overrides have the same.
    pub digest: String,
    /// The digests of its manifests, in their order.
    pub manifests: Vec<String>,
    /// Its overrides. Those of the newest revision are in the Application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<Override>,
    /// `spec.expose` at the time at which the next revision came.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expose: Vec<Expose>,
    /// When and by which user it was written.
    #[serde(flatten)]
    pub origin: Origin,
}

/// The last revisions of an application, oldest first. The last one is the Application's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The revisions.
    pub revisions: Vec<Revision>,
    /// The manifests that the newest revision does not have, by digest.
    manifests: BTreeMap<String, Value>,
    /// When the application got each Service that it did not begin with. This outlasts the
    /// revisions, because the older of two Services keeps their name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    services: BTreeMap<String, Timestamp>,
}

impl Revision {
    fn new(number: u64, manifests: &[Value], origin: Origin) -> Self {
        Self {
            number,
            digest: digest_of(manifests),
            manifests: manifests.iter().map(digest).collect(),
            overrides: Vec::new(),
            expose: Vec::new(),
            origin,
        }
    }
}

impl History {
    /// The history of an application that has only had these manifests.
    pub fn begin(manifests: &[Value], origin: Origin) -> Self {
        Self {
            revisions: vec![Revision::new(1, manifests, origin)],
            ..Self::default()
        }
    }

    /// When the application got each Service that it did not begin with. `newest` are the manifests
    /// of the Application.
    pub fn services_added(&self, newest: &[Value]) -> BTreeMap<String, Timestamp> {
        let earlier = self.manifests.iter();
        let earlier =
            earlier.filter_map(|(digest, one)| Some((digest.clone(), services::name_of(one)?)));
        let present = newest.iter();
        let present =
            present.filter_map(|one| services::name_of(one).map(|name| (digest(one), name)));
        let names: BTreeMap<String, String> = earlier.chain(present).collect();
        let of = |revision: &Revision| -> BTreeSet<&String> {
            let digests = revision.manifests.iter();
            digests.filter_map(|digest| names.get(digest)).collect()
        };
        // Earlier versions of Krake noted nothing, but their revisions still tell.
        let mut added = BTreeMap::new();
        for (before, after) in self.revisions.iter().zip(self.revisions.iter().skip(1)) {
            if let Ok(at) = serde_json::from_value(json!(after.origin.created_at)) {
                let new = &of(after) - &of(before);
                added.extend(new.into_iter().map(|name| (name.clone(), at)));
            }
        }
        added.extend(self.services.clone());
        let known: BTreeSet<&String> = names.values().collect();
        added.retain(|name, _| known.contains(name));
        added
    }

    /// Notes the Services that the manifests `after` add to `before`. Call it before
    /// [`Self::push`].
    pub fn note_services(&mut self, before: &[Value], after: &[Value], now: Timestamp) {
        self.services = self.services_added(before);
        let had: BTreeSet<String> = before.iter().filter_map(services::name_of).collect();
        let new = after.iter().filter_map(services::name_of);
        let new = new.filter(|name| !had.contains(name));
        self.services.extend(new.map(|name| (name, now)));
    }

    /// Notes that the spec `after` replaces `before`. The revision with the name `ready` outlasts
    /// all others, because failovers need it.
    pub fn push(
        &mut self,
        before: &ApplicationSpec,
        after: &ApplicationSpec,
        origin: Origin,
        ready: Option<&str>,
    ) {
        let number = self.revisions.last().map_or(1, |last| last.number + 1);
        let newest = Revision::new(number, &after.source.manifests, origin);
        if let Some(last) = self.revisions.last_mut() {
            (last.overrides, last.expose) = (before.overrides.clone(), before.expose.clone());
        }
        let replaced = before.source.manifests.iter();
        self.manifests
            .extend(replaced.map(|one| (digest(one), one.clone())));
        self.manifests
            .retain(|digest, _| !newest.manifests.contains(digest));
        self.revisions
            .retain(|one| (&one.digest, &one.overrides) != (&newest.digest, &after.overrides));
        let ready = ready.and_then(|ready| Some(find_in(&self.revisions, ready)?.number));
        while self.revisions.len() >= REVISIONS_MAX || self.collect() > BYTES_MAX {
            let mut revisions = self.revisions.iter();
            match revisions.position(|one| Some(one.number) != ready) {
                Some(oldest) => self.revisions.remove(oldest),
                None => break,
            };
        }
        self.revisions.push(newest);
    }

    /// Drops all earlier revisions but those with the digest `ready`.
    pub fn prune(&mut self, ready: Option<&str>) {
        let newest = self.revisions.last().map(|one| one.number);
        self.revisions
            .retain(|one| Some(one.number) == newest || Some(&*one.digest) == ready);
        self.collect();
    }

    /// Drops the manifests that no revision has. Returns the size of the rest.
    fn collect(&mut self) -> usize {
        let used: BTreeSet<&String> = self
            .revisions
            .iter()
            .flat_map(|one| &one.manifests)
            .collect();
        self.manifests.retain(|digest, _| used.contains(digest));
        let beside = (self.revisions.iter()).map(|one| json!([one.overrides, one.expose]));
        let sizes = self.manifests.values().map(|one| one.to_string().len());
        sizes.chain(beside.map(|one| one.to_string().len())).sum()
    }

    /// The last revision with a digest.
    pub fn find(&self, digest: &str) -> Option<&Revision> {
        self.revisions.iter().rfind(|one| one.digest == digest)
    }

    /// The last revision with a name, among those before the newest one.
    pub fn earlier(&self, name: &str) -> Option<&Revision> {
        find_in(self.revisions.split_last()?.1, name)
    }

    /// The manifests of a revision. `newest` are those of the Application.
    pub fn manifests(&self, revision: &Revision, newest: &[Value]) -> Option<Vec<Value>> {
        let newest: BTreeMap<String, &Value> =
            newest.iter().map(|one| (digest(one), one)).collect();
        let find = |digest: &String| self.manifests.get(digest).or(newest.get(digest).copied());
        revision
            .manifests
            .iter()
            .map(|digest| find(digest).cloned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(image: impl Into<Value>) -> Vec<Value> {
        vec![json!({"kind": "Service"}), json!({"image": image.into()})]
    }

    /// The history after these versions, of which the first was ready.
    fn after(versions: &[Vec<Value>]) -> History {
        let mut history = History::begin(&versions[0], Origin::default());
        let ready = digest_of(&versions[0]);
        for two in versions.windows(2) {
            let [before, after] = [&two[0], &two[1]].map(|manifests| {
                serde_json::from_value(json!({"source": {"manifests": manifests}})).unwrap()
            });
            history.push(&before, &after, Origin::default(), Some(&ready));
        }
        history
    }

    fn numbers(history: &History) -> Vec<u64> {
        history.revisions.iter().map(|one| one.number).collect()
    }

    #[test]
    fn each_manifest_is_stored_once_and_a_revision_that_returns_gets_a_new_number() {
        let history = after(&[1, 2, 3, 1].map(version));
        assert_eq!(numbers(&history), [2, 3, 4]);
        assert_eq!(history.manifests.len(), 2);
        for (revision, image) in history.revisions.iter().zip([2, 3, 1]) {
            assert_eq!(
                history.manifests(revision, &version(1)),
                Some(version(image))
            );
        }
    }

    #[test]
    fn old_revisions_go_first_except_the_ready_one() {
        let many: Vec<_> = (1..=14).map(version).collect();
        assert_eq!(numbers(&after(&many)), [1, 6, 7, 8, 9, 10, 11, 12, 13, 14]);
        let large = ["a", "b", "c", "d", "e"].map(|letter| version(letter.repeat(200_000)));
        let history = after(&large);
        assert_eq!(numbers(&history), [1, 4, 5]);
        assert_eq!(
            history.manifests(&history.revisions[0], &large[4]).as_ref(),
            Some(&large[0])
        );
    }

    #[test]
    fn other_overrides_make_a_revision_that_remembers_what_was_exposed() {
        let spec = |site: u32| -> ApplicationSpec {
            let spec = json!({"source": {"manifests": version(1)}, "expose": [{"port": site}],
                "overrides": [{"where": [format!("site-{site}")], "patch": {}}]});
            serde_json::from_value(spec).unwrap()
        };
        let mut history = History::begin(&version(1), Origin::default());
        let ready = digest_of(&version(1));
        for two in [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 5].windows(2) {
            history.push(
                &spec(two[0]),
                &spec(two[1]),
                Origin::default(),
                Some(&ready),
            );
        }
        assert_eq!(numbers(&history), [3, 4, 6, 7, 8, 9, 10, 11, 12, 13]);
        let oldest = history.revisions.remove(0);
        assert_eq!(
            (oldest.overrides, oldest.expose),
            (spec(3).overrides, spec(3).expose)
        );
    }

    #[test]
    fn the_ready_revision_outlasts_others_that_differ_only_in_their_overrides() {
        let spec = |site: u32| -> ApplicationSpec {
            let spec = json!({"source": {"manifests": version(1)},
                "overrides": [{"where": [format!("site-{site}")], "patch": {}}]});
            serde_json::from_value(spec).unwrap()
        };
        let mut history = History::begin(&version(1), Origin::default());
        let overrides = overrides_digest(&spec(0).overrides);
        let ready = name_of(&digest_of(&version(1)), Some(&overrides));
        for site in 0..12 {
            history.push(
                &spec(site),
                &spec(site + 1),
                Origin::default(),
                Some(&ready),
            );
        }
        assert_eq!(history.earlier(&ready).unwrap().number, 1);
    }

    #[test]
    fn the_age_of_a_service_outlasts_the_revisions() {
        let spec = |number: i64| -> ApplicationSpec {
            let service = |name| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "n": number});
            let names = ["web", "db", "cache"].into_iter().take(number as usize);
            let manifests = Vec::from_iter(names.map(service));
            serde_json::from_value(json!({"source": {"manifests": manifests}})).unwrap()
        };
        let at = |number: i64| Timestamp::from_millis(number * 1000);
        let mut history = History::begin(&spec(1).source.manifests, Origin::default());
        for number in 2..30 {
            let (before, after) = (spec(number - 1), spec(number));
            // The second revision is written by a node that notes nothing.
            if number > 2 {
                let [before, after] = [&before, &after].map(|one| &one.source.manifests);
                history.note_services(before, after, at(number));
            }
            let origin = Origin {
                created_at: at(number).to_seconds_string(),
                ..Origin::default()
            };
            history.push(&before, &after, origin, None);
        }
        let stored = json!(history);
        assert!(stored["services"]["db"].is_string(), "{stored}");
        let added = history.services_added(&spec(29).source.manifests);
        assert_eq!(
            Vec::from_iter(added),
            [("cache".to_owned(), at(3)), ("db".to_owned(), at(2))]
        );
    }

    #[test]
    fn a_history_is_this_text() {
        let text = serde_json::to_value(after(&[vec![json!(1)], vec![json!(2)]])).unwrap();
        let (one, two) = (digest(&json!(1)), digest(&json!(2)));
        assert_eq!(one, "d63bd9a826af91c1");
        let revision = |number: u64, manifest: &str| {
            json!({"number": number, "digest": digest(&json!([manifest])), "manifests": [manifest],
                "createdAt": "", "changedBy": "", "changeCause": ""})
        };
        let revisions = [revision(1, &one), revision(2, &two)];
        assert_eq!(text, json!({"revisions": revisions, "manifests": {one: 1}}));
    }
}
