//! What users and holders exchange after a lost disk, or after a restore of the catalog.

use std::collections::BTreeMap;

use krake_model::NodeId;
use serde::{Deserialize, Serialize};

use crate::custody::Custody;
use crate::seal::{Holders, Seal};
use crate::signed::{Purpose, Signed, Signer};

/// The reason of the API's error about an object that cannot be verified.
pub const UNVERIFIED: &str = "Unverified";

/// What a holder notes in its own cluster, so that it outlasts the node's disk.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The seal.
    pub seal: Seal,
    /// What the holder has known about the data of each application.
    pub custody: BTreeMap<String, Custody>,
    /// The node that has written it.
    pub signer: NodeId,
}

#[derive(Serialize, Deserialize)]
struct MarkRecord {
    seal: Signed,
    custody: BTreeMap<String, Custody>,
}

impl Mark {
    /// The text that a backend stores.
    pub fn write(own: &Signer, seal: &Seal, custody: BTreeMap<String, Custody>) -> String {
        let seal = seal.signed().clone();
        serde_json::json!(Signed::new(
            own,
            Purpose::Mark,
            &MarkRecord { seal, custody }
        ))
        .to_string()
    }

    /// Reads that text, if a holder at this site has signed it.
    pub fn read(text: &str, site: &str) -> Option<Self> {
        let signed: Signed = serde_json::from_str(text).ok()?;
        let MarkRecord { seal, custody } = signed.read(Purpose::Mark)?;
        let signer = signed.signer;
        let seal = Seal::read(seal).filter(|seal| seal.has_had(site, &signer))?;
        Some(Self {
            seal,
            custody,
            signer,
        })
    }

    /// Whether a node that this seal has had at the site has written it.
    pub fn is_of(&self, site: &str, seal: &Seal) -> bool {
        seal.id() == self.seal.id() && seal.has_had(site, &self.signer)
    }

    /// Whether the node `from` may bring this seal back to the site. Any member can replay an
    /// earlier version, so only a holder can, or the recovery key with a later one.
    pub fn admits(&self, site: &str, seal: &Seal, from: &NodeId) -> bool {
        let is_later =
            seal.follows(&self.seal) && (seal.has(from) || seal.signed().signer == seal.id());
        self.is_of(site, seal) && (is_later || self.seal.has(from))
    }
}

/// What a site has of a sealed namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SiteState {
    /// It holds the seal, or could.
    Ready,
    /// It has lost its files. It has a mark, or nothing of the namespace.
    Lost,
    /// It has objects or volumes of this application, but neither the seal nor a mark.
    Occupied(String),
    /// It cannot be asked, for this reason.
    Unavailable(String),
}

/// A site's answer before it becomes a holder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Checked {
    /// What it has.
    pub state: SiteState,
    /// Why its NetworkPolicies would not keep other namespaces out.
    pub gaps: Vec<String>,
}

/// What a restored catalog has in place of an object that users have written last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Restored {
    /// An earlier version.
    Earlier,
    /// An object that users have deleted.
    Deleted,
    /// Nothing.
    Missing,
    /// Something that no holder has signed. It is never accepted.
    Forged,
}

/// An object in which the catalog differs from the signed index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    /// The object, as `plural/name`.
    pub object: String,
    /// What the catalog has.
    pub found: Restored,
    /// The tag of that version, so that a user accepts only what was listed.
    pub tag: String,
    /// Whether a removed holder knows the key of that tag.
    pub has_old_key: bool,
}

/// The command that accepts a restored catalog, in backticks.
pub fn accept_command(namespace: &str) -> String {
    format!("`krakectl seal {namespace} --accept`")
}

/// The command that lets a site hold the seal again, in backticks.
pub fn readmit_command(namespace: &str, mut holders: Holders, site: &str, node: NodeId) -> String {
    holders.remove(site);
    let key = if holders.is_empty() {
        " --recover KEY_FILE"
    } else {
        ""
    };
    let all = holders.into_keys().chain([format!("{site}={node}")]);
    format!(
        "`krakectl seal {namespace} --to {}{key}`",
        Vec::from_iter(all).join(",")
    )
}
