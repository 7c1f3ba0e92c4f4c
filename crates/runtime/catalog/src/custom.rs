//! Reads what this node's replica has of custom kinds. A kind's name is that of its
//! CustomResourceDefinition: `PLURAL.GROUP`.

use krake_consensus::Entry;
use krake_model::GroupId;
use krake_model::kinds::CRDS;
use krake_model::plain::{KINDS, is_custom_group};
use serde::Deserialize;
use serde_json::Value;

use crate::catalog::Catalog;
use crate::kinds::views;
use crate::records::{self, OBJECTS};

/// Prefix of the definitions in the meta group.
pub const PREFIX: &str = "customresourcedefinitions/";

/// A definition without its schemas, which are most of its size.
#[derive(Deserialize)]
pub struct Outline {
    metadata: Value,
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    group: String,
    names: Names,
}

#[derive(Deserialize)]
struct Names {
    kind: String,
}

impl Outline {
    /// The value of an annotation.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata["annotations"][key].as_str()
    }

    /// `KIND.GROUP`.
    pub fn qualified_kind(&self) -> String {
        format!("{}.{}", self.spec.names.kind, self.spec.group)
    }
}

/// The definition with this name.
pub fn outline(catalog: &Catalog, name: &str) -> Option<Outline> {
    let key = records::object(CRDS, "", name);
    Some(catalog.read(&key.view())?.0)
}

/// All definitions, with their names.
pub fn definitions(catalog: &Catalog) -> Vec<(String, Entry)> {
    let all = catalog.list(GroupId::META, PREFIX).into_iter();
    all.map(|(key, entry)| (records::object_names(&key).1, entry))
        .collect()
}

/// The name of the custom kind of the object with this key.
pub fn kind_of_key(key: &str) -> Option<String> {
    let (group, plural) = records::plain_resource(key)?;
    is_custom_group(group).then(|| format!("{plural}.{group}"))
}

/// The custom kinds of which a shard has objects. This looks at the keys, so an object is also
/// found if it was written while its definition was being deleted (I11).
pub fn kinds_in(catalog: &Catalog, shard: GroupId) -> Vec<String> {
    let (mut found, mut after) = (Vec::new(), None);
    while let Some(key) = catalog.next_key(shard, OBJECTS, after.as_deref()) {
        found.extend(kind_of_key(&key));
        // `0` follows `/`, so all objects of the kind have lower keys.
        after = Some(format!(
            "{}0",
            Vec::from_iter(key.split('/').take(3)).join("/")
        ));
    }
    found
}

/// The plurals of all kinds of plain objects that a shard can have, for [`records::object_key`].
pub fn plain_plurals(catalog: &Catalog, shard: GroupId) -> Vec<String> {
    let built_in = KINDS.iter().map(|kind| kind.plural.to_owned());
    built_in.chain(kinds_in(catalog, shard)).collect()
}

/// One object of a kind, as `NAMESPACE/NAME`.
pub fn example(catalog: &Catalog, kind: &str) -> Option<String> {
    let prefix = records::kind_prefix(kind);
    let mut shards = catalog.shard_groups().into_iter();
    let key = shards.find_map(|shard| catalog.next_key(shard, &prefix, None))?;
    Some(key[prefix.len()..].to_owned())
}

/// The sites that serve these kinds, as pairs of `group/version/Kind` and a site's name.
pub fn serving(catalog: &Catalog, kinds: &[String]) -> Vec<(String, String)> {
    if kinds.is_empty() {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (key, site, _) in catalog.read_all(&records::objects("sites", "").view::<views::Site>()) {
        let served = site.spec.backends.values().flat_map(|one| &one.kinds);
        let wanted = served.filter_map(|served| kinds.iter().find(|kind| served == *kind));
        found.extend(wanted.map(|kind| (kind.clone(), records::object_names(&key).1)));
    }
    found
}
