//! What Helm sees of the definitions that its releases do not own.
//!
//! Helm refuses to install a template that exists without the marks of its release. With `--wait`,
//! it then reads the object until it is ready, and after an uninstall until it is gone. So Helm
//! sees such a definition only while its user installs a release that has written it, and then with
//! the marks of the release that the user has asked about last. This node keeps that in memory.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use axum::extract::Request;
use http::{Uri, header};
use krake_kube_api::service::asked::Asked;
use krake_model::Viewed as _;
use krake_model::plain::app_of;
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::records;
use krake_node_objects::admission::releases::pending_action;
use parking_lot::Mutex;
use serde_json::Value;

/// Helm's annotation with the name of an object's release.
pub(super) const RELEASE_NAME: &str = "meta.helm.sh/release-name";
const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";
/// How long Helm waits for the files in `crds/`. It stores their release only afterwards.
const FIRST_TIME: Duration = Duration::from_secs(60);
/// The most writes, and the most users, that are remembered. The oldest are forgotten first.
const KEPT_MAX: usize = 4096;
/// The longest name of a release or a namespace.
const NAME_BYTES_MAX: usize = 63;

/// Whether Helm makes a request.
pub(in crate::api) fn is_helm(request: &Request) -> bool {
    let agent = request.headers().get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Helm/"))
}

#[derive(Clone, PartialEq, Eq)]
struct Release {
    namespace: String,
    name: String,
}

impl Release {
    fn new(namespace: &str, name: &str) -> Option<Self> {
        (namespace.len().max(name.len()) <= NAME_BYTES_MAX).then(|| Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

#[derive(Clone)]
struct Write {
    user: String,
    definition: String,
    release: Option<Release>,
    at: Instant,
}

/// What the Helm of each user does at this node.
pub(super) struct Runs {
    catalog: Catalog,
    /// Each user, with the release whose history it has read last.
    asked: Mutex<VecDeque<(String, Release)>>,
    writes: Mutex<VecDeque<Write>>,
}

/// Adds an entry in the place of those that it replaces.
fn keep<T>(all: &Mutex<VecDeque<T>>, new: T, is_same: impl Fn(&T, &T) -> bool) {
    let mut all = all.lock();
    all.retain(|old| !is_same(old, &new));
    all.truncate(KEPT_MAX - 1);
    all.push_front(new);
}

impl Runs {
    pub(super) fn new(catalog: Catalog) -> Self {
        Self {
            catalog,
            asked: Mutex::default(),
            writes: Mutex::default(),
        }
    }

    /// Notes the release that a request asks about. Each command begins with such a list of Secrets.
    pub(super) fn notice(&self, user: &str, asked: &Asked, uri: &Uri) {
        let release = || {
            let query: Vec<(String, String)> = serde_urlencoded::from_str(uri.query()?).ok()?;
            let (_, selector) = query.iter().find(|(key, _)| key == "labelSelector")?;
            let name = selector
                .split(',')
                .find_map(|term| term.strip_prefix("name="))?;
            Release::new(asked.namespace.as_deref()?, name)
        };
        if asked.resource == "secrets"
            && let Some(release) = release()
        {
            keep(&self.asked, (user.to_owned(), release), |old, new| {
                old.0 == new.0
            });
        }
    }

    fn last_asked(&self, user: &str) -> Option<Release> {
        let asked = self.asked.lock();
        Some(asked.iter().find(|(other, _)| other == user)?.1.clone())
    }

    /// Notes that a user's Helm has written a definition.
    pub(super) fn note(&self, user: &str, definition: &str, written: &Value) {
        let mark = |key: &str| written.view().annotation(key);
        let marks = mark(RELEASE_NAMESPACE).zip(mark(RELEASE_NAME));
        let release = marks.and_then(|(namespace, name)| Release::new(namespace, name));
        let write = Write {
            user: user.to_owned(),
            definition: definition.to_owned(),
            release: release.or_else(|| self.last_asked(user)),
            at: Instant::now(),
        };
        keep(&self.writes, write, |old, new| {
            (&old.user, &old.definition, &old.release) == (&new.user, &new.definition, &new.release)
        });
    }

    /// Whether Helm is installing, upgrading or rolling back the release of a write.
    fn is_pending(&self, write: &Write) -> bool {
        let newest = |Release { namespace, name }: &Release| {
            let begin = format!("sh.helm.release.v1.{name}.v");
            let prefix = records::object_key("secrets", namespace, &begin);
            let group = self.catalog.group_of(&app_of(namespace));
            let all = self.catalog.list(group, &prefix).into_iter();
            let (key, entry) = all.max_by_key(|(_, entry)| entry.created)?;
            catalog::parse::<Value>(&key, &entry)
        };
        let secret = write.release.as_ref().and_then(newest);
        secret.is_some_and(|secret| pending_action(&secret).is_some())
    }

    /// Whether a user's Helm may be waiting for a definition that it has written.
    fn waits(&self, user: &str, is_meant: impl Fn(&str) -> bool) -> bool {
        let own = |write: &&Write| write.user == user && is_meant(&write.definition);
        let writes = Vec::from_iter(self.writes.lock().iter().filter(own).cloned());
        (writes.iter()).any(|write| write.at.elapsed() < FIRST_TIME || self.is_pending(write))
    }

    /// Whether a user's Helm may be waiting for any definition. Otherwise its lists are empty.
    pub(super) fn writes_any(&self, user: &str) -> bool {
        self.waits(user, |_| true)
    }

    /// Forgets the finished writes of a user, whose Helm now waits for a definition to be gone.
    pub(super) fn forget(&self, user: &str) {
        let mut writes = self.writes.lock();
        writes.retain(|write| write.user != user || self.is_pending(write));
    }

    /// A definition as a user's Helm sees it, if at all.
    pub(super) fn show(&self, user: &str, name: &str, stored: &Value) -> Option<Value> {
        if !self.waits(user, |definition| definition == name) {
            return None;
        }
        let mut shown = stored.clone();
        if let Some(release) = self.last_asked(user) {
            let metadata = &mut shown["metadata"];
            metadata["labels"]["app.kubernetes.io/managed-by"] = "Helm".into();
            metadata["annotations"][RELEASE_NAME] = release.name.into();
            metadata["annotations"][RELEASE_NAMESPACE] = release.namespace.into();
            // Helm 3 sends no patch for an object that is as it should be.
            self.note(user, name, &shown);
        }
        Some(shown)
    }
}
