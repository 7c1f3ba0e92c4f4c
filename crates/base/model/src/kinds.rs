//! One descriptor for each kind that the API serves, except custom ones. Storage, watches, the
//! built-in roles and the gate for upgrades all follow from it.

use std::sync::LazyLock;

use crate::plain;

/// The API group of the federation's own kinds.
pub const KRAKE: &str = "krake.dev";
/// The API group of roles and bindings.
pub const RBAC: &str = "rbac.authorization.k8s.io";
/// The API group of CustomResourceDefinitions.
pub const EXTENSIONS: &str = "apiextensions.k8s.io";
/// The plural of the kind CustomResourceDefinition.
pub const CRDS: &str = "customresourcedefinitions";

/// Where the objects of a kind are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// In the meta group. They belong to no namespace.
    Federation,
    /// In the meta group, although they belong to a namespace: one replica has everything that
    /// decides about a request.
    Rights,
    /// In the shard of the application with their name, or with their name up to a dot.
    Application,
    /// In the shard of the Application that runs the plain objects of their namespace.
    Plain,
}

/// The lowest built-in role that has a right. The roles of a namespace include the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Every user.
    Basic,
    /// The role `view`.
    View,
    /// The role `edit`.
    Edit,
    /// The role `admin`.
    Admin,
    /// Only administrators of the federation.
    FederationAdmin,
}

/// A kind of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// Its API group.
    pub group: &'static str,
    /// Its name in paths, roles and keys.
    pub plural: &'static str,
    /// Where its objects are.
    pub storage: Storage,
    /// The role that reads them.
    pub reader: Holder,
    /// The role that writes them, as far as the API allows that.
    pub writer: Holder,
    /// Whether it is about users, their permissions or their quotas.
    pub is_for_access: bool,
}

const fn kind(
    (group, plural): (&'static str, &'static str),
    storage: Storage,
    (reader, writer): (Holder, Holder),
) -> Descriptor {
    Descriptor {
        group,
        plural,
        storage,
        reader,
        writer,
        is_for_access: false,
    }
}

const fn access(kind: Descriptor) -> Descriptor {
    Descriptor {
        is_for_access: true,
        ..kind
    }
}

/// The API group in which newer clients read events.
pub const EVENTS: &str = "events.k8s.io";

/// All kinds.
pub static KINDS: LazyLock<Vec<Descriptor>> = LazyLock::new(|| {
    let plain = plain::KINDS.map(|one| {
        let holders = match (one.kind, one.is_written) {
            ("Secret", _) => (Holder::Edit, Holder::Edit),
            (_, true) => (Holder::View, Holder::Edit),
            (_, false) => (Holder::View, Holder::FederationAdmin),
        };
        kind((one.group, one.plural), Storage::Plain, holders)
    });
    OWN.into_iter().chain(plain).collect()
});

/// The kinds that are not those of plain objects.
#[rustfmt::skip]
const OWN: [Descriptor; 20] = {
    use Holder::{Admin, Basic, Edit, FederationAdmin as Top, View};
    use Storage::{Application, Federation, Rights};
    [
        kind((KRAKE, "applications"),       Application, (View, Edit)),
        kind((KRAKE, "placements"),         Application, (View, Top)),
        kind((KRAKE, "events"),             Application, (View, Top)),
        kind((KRAKE, "volumes"),            Application, (View, Edit)),
        kind((KRAKE, "sites"),              Federation,  (Basic, Top)),
        kind((KRAKE, "nodes"),              Federation,  (Basic, Top)),
        kind((KRAKE, "metrics"),            Federation,  (Basic, Top)),
        kind((KRAKE, "placementdefaults"),  Federation,  (Basic, Top)),
        access(kind((KRAKE, "users"),              Federation,  (Top, Top))),
        access(kind((KRAKE, "issuers"),            Federation,  (Top, Top))),
        kind(("", "events"),                Application, (View, Top)),
        kind((EVENTS, "events"),            Application, (View, Top)),
        kind(("", "namespaces"),            Federation,  (Top, Top)),
        access(kind(("", "resourcequotas"),        Rights,      (View, Top))),
        access(kind(("", "limitranges"),           Rights,      (View, Top))),
        access(kind((RBAC, "roles"),               Rights,      (Admin, Admin))),
        access(kind((RBAC, "rolebindings"),        Rights,      (Admin, Admin))),
        access(kind((RBAC, "clusterroles"),        Federation,  (Top, Top))),
        access(kind((RBAC, "clusterrolebindings"), Federation,  (Top, Top))),
        kind((EXTENSIONS, CRDS),            Federation,  (Basic, Top)),
    ]
};

/// The descriptor of a kind.
pub fn descriptor(plural: &str) -> Option<&'static Descriptor> {
    KINDS.iter().find(|kind| kind.plural == plural)
}

/// The plurals of the kinds that are stored in this way.
pub fn stored_as(storage: Storage) -> impl Iterator<Item = &'static str> + Clone {
    let kinds = KINDS.iter().filter(move |kind| kind.storage == storage);
    kinds.map(|kind| kind.plural)
}
