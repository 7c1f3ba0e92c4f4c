//! Typed views of Sites, Nodes and Placements. [`krake_model::AppView`] reads Applications.
//!
//! A node of another version may have written an object. So a view skips unknown fields, and takes
//! the default for a value that it cannot read. Views cannot be written: a writer changes its own
//! part of the stored JSON, and all other fields stay.

use std::collections::{BTreeMap, BTreeSet};

use krake_access::identity::NodeApi;
use krake_model::real_names::RealNames;
use krake_model::{AppUid, NodeId, Timestamp};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::records::PlacementStatus;

/// Declares views. Each field has the name of its JSON field, which `kubectl explain` describes.
macro_rules! views {
    ($($(#[$doc:meta])* $name:ident { $($field:ident $(as $json:literal)?: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        #[allow(missing_docs, reason = "the schemas describe the fields")]
        pub struct $name {
            $(#[serde(deserialize_with = "or_default" $(, rename = $json)?)] pub $field: $kind,)*
        }
    )*};
}

fn or_default<'a, D: Deserializer<'a>, T: DeserializeOwned + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(of(&Value::deserialize(from)?))
}

/// The view of an object.
pub fn of<T: DeserializeOwned + Default>(object: &Value) -> T {
    T::deserialize(object).unwrap_or_default()
}

views! {
    /// The metadata of any object.
    Metadata {
        name: String,
        uid: Option<AppUid>,
        generation: Option<i64>,

        deletion_timestamp: Option<IgnoredAny>,
        annotations: Annotations,
    }
    /// The annotations that a node reads.
    Annotations {
        stopped_boot as "krake.dev/stopped-boot": String,
    }
    /// A Placement.
    Placement {
        metadata: Value,
        status: PlacementStatus,
    }
    /// A Site.
    Site {
        metadata: Metadata,
        spec: SiteSpec,
    }
    /// The spec of a Site.
    SiteSpec {
        node: Option<NodeId>,
        cordoned: bool,
        draining: bool,
        closed_at: Option<Timestamp>,
        backends: BTreeMap<String, Backend>,
    }
    /// A backend in the spec of a Site.
    Backend {
        kinds: BTreeSet<String>,
        labels: BTreeMap<String, String>,
        real_names: Option<RealNames>,
        lost_after: String,
        home_for: Option<BTreeSet<String>>,
    }
    /// A Node.
    Node {
        metadata: Metadata,
        spec: NodeSpec,
    }
    /// The spec of a Node.
    NodeSpec {
        site: String,
        node: Option<NodeId>,
        level: u32,
        api: Option<NodeApi>,
    }
}

impl Metadata {
    /// Whether the object is being deleted.
    pub const fn is_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

impl SiteSpec {
    /// Whether the site takes no new applications. Draining includes this.
    pub const fn is_cordoned(&self) -> bool {
        self.cordoned || self.draining
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_of_a_later_version_hides_no_other_field() {
        let read: Site = of(&json!({"spec": {"node": 1, "cordoned": true, "later": 1}}));
        assert!(read.spec.node.is_none() && read.spec.cordoned);
    }
}
