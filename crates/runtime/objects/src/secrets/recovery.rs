//! Brings Secrets back with the recovery key of the federation.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use krake_answers::recovery::Recovered;
use krake_consensus::{Expect, ProposeError};
use krake_kube_api::ApiError;
use krake_model::AppKey;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_seal::keyring::Keyring;
use krake_seal::signed::Signer;
use krake_spec::residency::Residency;

use super::{constraints, recipients, recovery_key};
use crate::store::read_error;

/// How often a keyring is read again that a holder has written first.
const ATTEMPTS: usize = 5;

/// Gives the key of an application to its allowed sites. Returns the holders that are heard.
async fn pass_on(
    federation: &Federation,
    app: &AppKey,
    own: &Signer,
) -> anyhow::Result<Vec<String>> {
    let (catalog, key) = (&federation.catalog, records::keyring_key(app));
    let recovery = recovery_key(federation, &app.namespace).context("its namespace is sealed")?;
    for _ in 0..ATTEMPTS {
        let (mut ring, entry) = catalog.read(&key).context("its key cannot be read")?;
        let other = ring.recovery;
        ensure!(
            ring.open(app, own).is_some(),
            "its key is wrapped for another recovery key, {other}"
        );
        let residency = Residency::parse(constraints(catalog, app, None));
        let to = recipients(federation, app, &residency, recovery)?;
        // Without a new holder, the keyring stays as it is, so that the same key works next time.
        let is_useful = |next: &Keyring| !federation.heard(&next.holders).is_empty();
        if let Some(next) = ring.next(app, own, &to, rand::random()).filter(is_useful) {
            let (group, write) = (
                catalog.group_of(app),
                key.put(&next, Expect::Revision(entry.modified)),
            );
            match catalog.propose(group, vec![write]).await {
                Err(ProposeError::Conflict { .. }) => {
                    catalog.catch_up(&[group]).await?;
                    continue;
                }
                written => written?,
            };
            ring = next;
        }
        let heard = federation.heard(&ring.holders).into_iter();
        let heard = BTreeSet::from_iter(heard.map(|node| ring.holders[&node].clone()));
        ensure!(
            !heard.is_empty(),
            "no site that meets {residency} answers: let one join, or change the constraint with `krakectl set`, and repeat this command"
        );
        return Ok(Vec::from_iter(heard));
    }
    bail!("other nodes keep changing its key: repeat this command")
}

/// Gives each key that `recovery` opens to the allowed sites of its application.
///
/// # Errors
/// When the catalog is unavailable.
pub async fn recover(
    federation: &Federation,
    recovery: &Signer,
) -> Result<Vec<Recovered>, ApiError> {
    let (catalog, mut all) = (&federation.catalog, Vec::new());
    let is_current = catalog.catch_up(&Catalog::all_groups(catalog.shards)).await;
    is_current.map_err(|error| read_error(&error))?;
    let groups = catalog.shard_groups().into_iter();
    let keys = groups.flat_map(|group| catalog.list(group, records::KEYS));
    let mut apps = BTreeSet::from_iter(keys.filter_map(|(key, _)| records::app_of_key(&key)));
    apps.retain(|app| catalog.entry(&records::app_key(app)).is_some());
    for app in apps {
        let opens = |ring: Keyring| ring.open(&app, recovery).is_some();
        let is_readable = federation.lacks_holder(&app).is_none();
        if is_readable && !federation.keyring(&app).is_some_and(opens) {
            continue;
        }
        let result = pass_on(federation, &app, recovery).await;
        all.push(Recovered {
            application: app.to_string(),
            problem: result.as_ref().err().map(|error| format!("{error:#}")),
            holders: result.unwrap_or_default(),
        });
    }
    Ok(all)
}
