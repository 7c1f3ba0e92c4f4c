//! The setting that limits the socket of each node to its own site.

use std::path::Path;

use krake_consensus::{Expect, Operation};

use crate::catalog::{Catalog, put};
use crate::{admin_token, records};

/// Whether operators are limited, as this node's replica says.
pub fn are_limited(catalog: &Catalog) -> bool {
    let record = catalog.read(&records::operators_limited());
    record.is_some_and(|(limited, _)| limited)
}

/// The operation that stores the setting.
pub fn set_limited(limited: bool) -> Operation {
    let value = records::write(&limited);
    put(records::OPERATORS_LIMITED, value, Expect::Any)
}

/// The problem and its cure, if `file` gives the limited operator of `site` all rights.
pub fn finding(catalog: &Catalog, site: &str, file: &Path) -> Option<(String, String)> {
    let (hash, _) = catalog.read(&records::admin_hash())?;
    let token = are_limited(catalog).then(|| std::fs::read_to_string(file).ok())??;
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
