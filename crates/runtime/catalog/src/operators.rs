//! The setting that limits the socket of each node to its own site.

use std::path::Path;

use krake_consensus::{Expect, Operation};
use krake_model::NodeId;

use crate::catalog::Catalog;
use crate::{admin_token, records};

/// Whether operators are limited, as this node's replica says.
pub fn are_limited(catalog: &Catalog) -> bool {
    let record = catalog.read(&records::operators_limited());
    record.is_some_and(|(limited, _)| limited)
}

/// The site whose socket keeps all permissions while the others are limited: that of the founder.
pub fn trusted_site(catalog: &Catalog) -> Option<String> {
    let (node, _) = catalog.read(&records::trusted_operator())?;
    Some(catalog.read(&records::member_key(&node))?.0.site.name)
}

/// The operations that store the setting for all sockets.
pub fn set_limited(limited: bool) -> Vec<Operation> {
    vec![
        records::operators_limited().put(&limited, Expect::Any),
        records::trusted_operator().delete(Expect::Any),
    ]
}

/// The operations that store the setting of a new federation. By default, only the socket of its
/// founder has all permissions.
pub fn at_founding(limited: Option<bool>, founder: &NodeId) -> Vec<Operation> {
    let setting = records::operators_limited().put(&limited.unwrap_or(true), Expect::Absent);
    let trusted = records::trusted_operator().put(founder, Expect::Absent);
    limited
        .is_none()
        .then_some(trusted)
        .into_iter()
        .chain([setting])
        .collect()
}

/// The problem and its cure, if `file` gives the limited operator of `site` all rights.
pub fn finding(catalog: &Catalog, site: &str, file: &Path) -> Option<(String, String)> {
    let (hash, _) = catalog.read(&records::admin_hash())?;
    let is_limited = are_limited(catalog) && trusted_site(catalog).as_deref() != Some(site);
    let token = is_limited.then(|| std::fs::read_to_string(file).ok())??;
    admin_token::matches(token.trim(), &hash).then(|| {
        let file = file.display();
        (
            format!(
                "the admin token lies in {file} at {site}, whose operator has all permissions with it"
            ),
            "keep the token where only administrators can read it, and remove the file".to_owned(),
        )
    })
}
