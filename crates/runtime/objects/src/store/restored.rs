//! The objects of a sealed namespace that differ from its signed index, as after a restore.
//!
//! A holder cannot tell a restore from a member that replays old records. So such an object is an
//! error until an admin of the namespace accepts it.

use std::collections::BTreeSet;

use krake_consensus::{Expect, Operation, ProposeError};
use krake_kube_api::ApiError;
use krake_model::{AppKey, Viewed as _, plain};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::access::{ROLE_BINDINGS, ROLES};
use krake_node_catalog::records;
use krake_node_catalog::sealed::{Found, Holding, View, title_of};
use krake_plain::bundle;
use krake_seal::keys::Keys;
use krake_seal::recovery::{Difference, Restored, UNVERIFIED, accept_command};
use krake_seal::whole::{Tagged, Whole, of_application};

use super::sealed::{APPLICATIONS, is_signed, overtaken, place};
use super::{CatalogStore, read_error, write_error};

/// Says that the object with this key cannot be verified, and what to do.
pub(crate) fn why_unverified(key: &str) -> String {
    format!(
        "{} cannot be verified: the catalog lacks the version that the users of this sealed namespace wrote last, as after a restore, or a deletion by an administrator. {} lists all such objects, and accepts the catalog's state",
        title_of(key),
        accept_command(&records::object_names(key).0)
    )
}

pub(super) fn unverified(key: &str) -> ApiError {
    ApiError::new(409, UNVERIFIED, why_unverified(key))
}

/// An object that differs, with the version that the catalog has of it.
struct Deviation {
    key: String,
    shown: Difference,
    stored: Option<Tagged>,
}

/// The keys of all objects that the catalog or the signed index has under an application.
fn keys_of(catalog: &Catalog, whole: &Whole) -> BTreeSet<String> {
    let (app, mut keys) = (
        &whole.app,
        BTreeSet::from_iter(whole.objects.keys().cloned()),
    );
    keys.insert(records::object_key(APPLICATIONS, &app.namespace, &app.name));
    if app.name == plain::APP {
        let plurals = plain::KINDS
            .iter()
            .map(|kind| kind.plural)
            .chain([ROLES, ROLE_BINDINGS]);
        for plural in plurals.filter(|plural| is_signed(plural)) {
            let entries = catalog.list(
                catalog.group_of(app),
                &records::object_key(plural, &app.namespace, ""),
            );
            keys.extend(entries.into_iter().map(|(key, _)| key));
        }
    }
    keys
}

fn deviation(view: &View<'_>, key: &str) -> Option<Deviation> {
    let Found::Unsigned(entry) = view.find(key) else {
        return None;
    };
    let object = entry
        .as_ref()
        .and_then(|one| serde_json::from_slice(&one.value).ok());
    let stored =
        (view.held.keys.as_ref().zip(object)).and_then(|(keys, one)| Tagged::read(keys, key, one));
    let (whole, is_application) = (&view.whole, key.starts_with(records::APPLICATIONS));
    let was_deleted = is_application
        && whole
            .uid
            .is_some_and(|uid| whole.deletes(&of_application(uid)));
    let found = match &stored {
        None if entry.is_some() => Restored::Forged,
        None => Restored::Missing,
        // An earlier deletion of a claim must not delete the volume that has its name now.
        Some(one) if one.object.view().is_deleted() && !is_application => Restored::Missing,
        Some(_) if was_deleted || !whole.objects.contains_key(key) => Restored::Deleted,
        Some(_) => Restored::Earlier,
    };
    let stored = stored.filter(|_| found != Restored::Missing);
    let shown = Difference {
        object: title_of(key),
        found,
        tag: stored.iter().map(|one| &*one.tag).collect(),
        has_old_key: stored.iter().any(|one| one.has_old_key),
    };
    Some(Deviation {
        key: key.to_owned(),
        shown,
        stored,
    })
}

impl CatalogStore {
    fn deviations(&self, holding: &Holding, app: &AppKey, prefix: &str) -> Vec<Deviation> {
        holding.view(&self.catalog, app, |view| {
            let keys = keys_of(&self.catalog, &view.whole);
            let meant = keys.iter().filter(|key| key.starts_with(prefix));
            meant.filter_map(|key| deviation(view, key)).collect()
        })
    }

    fn applications(&self, holding: &Holding) -> Vec<AppKey> {
        let names = holding.names(&self.catalog).into_iter();
        names
            .map(|name| AppKey::new(&holding.namespace, name))
            .collect()
    }

    /// Fails if a list would mislead a client such as Helm. Earlier versions of Applications are
    /// listed, because users need their status after a restore.
    pub(super) async fn verify_list(
        &self,
        holding: &Holding,
        plural: &str,
        name: Option<&str>,
    ) -> Result<(), ApiError> {
        let (app, prefix) = place(plural, &holding.namespace, name.unwrap_or_default());
        let apps = match (plural, name) {
            _ if !is_signed(plural) => Vec::new(),
            (APPLICATIONS, None) => self.applications(holding),
            _ => vec![app],
        };
        for app in apps {
            for Deviation { key, stored, .. } in self.deviations(holding, &app, &prefix) {
                let is_listed =
                    plural == APPLICATIONS && stored.is_some_and(|one| !one.has_old_key);
                let place = (app.clone(), key);
                if !is_listed
                    && (name.is_none() || place.1 == prefix)
                    && let Found::Unsigned(_) = self.find_signed(holding, &place).await?
                {
                    return Err(unverified(&place.1));
                }
            }
        }
        Ok(())
    }

    /// Signs those of the `accepted` differences that still exist, and returns all others. The
    /// seal is not among them, so no token or holder comes back.
    ///
    /// # Errors
    /// When the catalog cannot be read or written.
    pub async fn accept_restored(
        &self,
        holding: &Holding,
        accepted: Option<&[Difference]>,
    ) -> Result<Vec<Difference>, ApiError> {
        let (catalog, mut left) = (&self.catalog, Vec::new());
        (catalog.catch_up(&catalog.shard_groups()).await).map_err(|error| read_error(&error))?;
        let is_accepted = |one: &Deviation| {
            one.shown.found != Restored::Forged
                && accepted.is_some_and(|all| all.contains(&one.shown))
        };
        for (index, app) in self.applications(holding).iter().enumerate() {
            let catch_up =
                async || (holding.catch_up(catalog, app).await).map_err(|error| read_error(&error));
            let change = |whole: &mut Whole, keys: &Keys| {
                let mut removals = Vec::new();
                for Deviation { key, stored, .. } in self
                    .deviations(holding, app, "")
                    .into_iter()
                    .filter(is_accepted)
                {
                    if let Some(stored) = stored {
                        let is_sent = bundle::is_sent(&stored.object);
                        let listed = whole.accept(keys, &key, stored, is_sent);
                        listed.ok_or_else(|| ApiError::internal("the object cannot be signed"))?;
                    } else {
                        whole.objects.remove(&key);
                        let entry = catalog.get(catalog.group_of(app), &key);
                        removals.extend(entry.map(|one| Operation::Delete {
                            key,
                            expect: Expect::Revision(one.modified),
                        }));
                    }
                }
                whole.accepted = Some(whole.number);
                Ok(removals)
            };
            let write = |mut operations: Vec<Operation>, whole| async move {
                operations.push(whole);
                match self
                    .propose(catalog.group_of(app), &app.name, operations, true)
                    .await
                {
                    Ok(revision) => Ok((revision, ())),
                    Err(ProposeError::Conflict { .. }) => Err(overtaken()),
                    Err(error) => Err(write_error(&error)),
                }
            };
            // One index is signed in any case, because that ends the holders' reports.
            if accepted.is_some()
                && (index == 0 || self.deviations(holding, app, "").iter().any(is_accepted))
            {
                catch_up().await?;
                self.with_whole((holding, app), change, write).await?;
                catch_up().await?;
            }
            left.extend(
                self.deviations(holding, app, "")
                    .into_iter()
                    .map(|one| one.shown),
            );
        }
        Ok(left)
    }
}
