//! Finds room for a write in a group that is filling up. See [`krake_node_catalog::shares`].

use bytes::Bytes;
use krake_consensus::{GROUP_BYTES_MAX, Operation, SUBMITTED_BYTES_MAX};
use krake_kube_api::{ApiError, Kind};
use krake_model::{AppKey, GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::put;
use krake_node_catalog::kinds::resource;
use krake_node_catalog::records::{self, Home, Key};
use krake_node_catalog::shares::{self, CROWDED};
use krake_node_catalog::turns::Turn;
use krake_workload::history::History;
use serde_json::Value;
use tokio::time::Instant;

use super::{CatalogStore, names, read_error};

/// A node makes the writes of a namespace that add more bytes one after the other. Otherwise many
/// at once would all find room in a group that only some of them fit into.
const LARGE_BYTES: usize = 16 * 1024;
/// A group counts as full this many bytes early, because other nodes write to it too.
const MARGIN: usize = 1024 * 1024;
/// The bytes by which the composer may grow an Application in a full group. Its manifests carry
/// counters, so they can grow when a plain object shrinks.
const COMPOSED_BYTES: usize = 2 * 1024;

/// The origin of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// A client of the API.
    Client,
    /// The composer. It passes on changes that were accepted already, so no share stops it.
    Composer,
}

/// How a write gets into its group.
pub(super) struct Fit {
    /// Whether it may use the part of the group that clients cannot fill.
    pub(super) uses_reserve: bool,
    /// The write of the application's history.
    pub(super) history: Option<Operation>,
    _turn: Option<Turn>,
}

fn forbidden(kind: &Kind, name: &str, why: &str) -> ApiError {
    let text = format!("{} {name:?} is forbidden: {why}", kind.plural);
    ApiError::forbidden(text).about(&kind.group, &kind.plural, name)
}

impl CatalogStore {
    /// Refuses a write beyond the share of its namespace, as far as this node knows. For dry runs.
    pub(crate) fn check_share(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &Value,
    ) -> Result<(), ApiError> {
        let (namespace, name) = names(object);
        let group = self.group(kind, namespace.as_deref(), &name);
        let refusal = shares::refusal(&self.catalog, group, &namespace.unwrap_or_default());
        let refusal = refusal.filter(|_| shares::grows(old, object));
        refusal.map_or(Ok(()), |why| Err(forbidden(kind, &name, &why)))
    }

    /// Decides how `object`, which is stored as `value`, gets into its group. A write that does not
    /// grow the object always does, if need be at the cost of earlier revisions.
    pub(super) async fn fit(
        &self,
        (kind, writer): (&Kind, Writer),
        (group, app): (GroupId, &AppKey),
        (object, value): (&Value, &Bytes),
        replaces: Option<Revision>,
        deadline: Instant,
    ) -> Result<Fit, ApiError> {
        let catalog = &self.catalog;
        let key = records::object_key(&resource(kind), &app.namespace, &app.name);
        let mut history = match replaces.filter(|_| resource(kind) == "applications") {
            Some(replaces) => self.history(app, object, replaces).await?,
            None => None,
        };
        let mut stored_history = history.as_ref().map(records::write::<History>);
        let written = value.len() + stored_history.as_ref().map_or(0, Bytes::len);
        let replaced = catalog.get(group, &key).map_or(0, |old| old.value.len());
        let is_large = written > replaced + LARGE_BYTES;
        let mut turn = None;
        if is_large {
            let queue = format!("{group}/{}", app.namespace);
            turn = Some(self.turns.take(queue, deadline).await.ok_or_else(|| {
                ApiError::unavailable("many large writes of this namespace wait; try again")
            })?);
        }
        // This replica may lack the namespace's last write.
        let is_near = group == GroupId::META || shares::size(catalog, group) > CROWDED / 2;
        if is_near && (is_large || replaces.is_some_and(|old| catalog.revision(group) < old)) {
            let read = catalog.catch_up(&[group]).await;
            read.map_err(|error| read_error(&error))?;
        }
        let size = shares::size(catalog, group);
        let refusal = shares::refusal(catalog, group, &app.namespace);
        let refusal = refusal.filter(|_| writer == Writer::Client);
        let mut uses_reserve = object.view().is_deleted();
        if refusal.is_some() || size + written + MARGIN > SUBMITTED_BYTES_MAX {
            let old = catalog.read(&Key::<Value>::new(Home::Group(group), &key));
            uses_reserve = match (writer, &old) {
                (Writer::Composer, _) => value.len() <= replaced + COMPOSED_BYTES,
                (Writer::Client, old) => !shares::grows(old.as_ref().map(|old| &old.0), object),
            };
            if let (Some(why), false) = (&refusal, uses_reserve) {
                return Err(forbidden(kind, &app.name, why));
            }
            if let (Some(history), true) = (&mut history, uses_reserve) {
                // The revision for failovers goes last, when half of the remaining room is used.
                let last = match refusal {
                    Some(_) => CROWDED.midpoint(SUBMITTED_BYTES_MAX),
                    None => SUBMITTED_BYTES_MAX.midpoint(GROUP_BYTES_MAX),
                };
                let ready = object["status"]["lastReady"]["revision"].as_str();
                history.prune(ready.filter(|_| size < last));
                stored_history = Some(records::write(history));
            }
        }
        let write = |value| {
            put(
                records::history_key(app),
                value,
                krake_consensus::Expect::Any,
            )
        };
        Ok(Fit {
            uses_reserve,
            history: stored_history.map(write),
            _turn: turn,
        })
    }
}
