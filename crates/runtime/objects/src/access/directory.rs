//! Everything that decides about requests, read from the meta group at one moment.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use krake_access::identity::{IssuerSpec, Principal, UserSpec, operator_of};
use krake_access::rbac::{Binding, Policy, Role, Wanted};
use krake_access::roles::bindings_of_socket;
use krake_login::Vouched;
use krake_model::Timestamp;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::access::{
    CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ISSUERS, ROLE_BINDINGS, ROLES, USERS,
};
use krake_node_catalog::{custom, level, operators, records};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The keys that a directory depends on.
pub(super) const PREFIXES: [&str; 13] = [
    level::KEY,
    records::TRUSTED_OPERATOR,
    custom::PREFIX,
    records::ADMIN_HASH,
    records::OPERATORS_LIMITED,
    records::MEMBERS,
    "users/",
    "issuers/",
    "roles/",
    "clusterroles/",
    "rolebindings/",
    "clusterrolebindings/",
    records::ISSUER_KEYS,
];
/// The most ID tokens and certificates whose check is remembered.
const REMEMBERED_MAX: usize = 10_000;
/// How long such a check is remembered at most, in milliseconds.
const REMEMBERED_MILLIS: i64 = 60_000;

/// The users, issuers and rights of the federation.
#[derive(Debug)]
pub struct Directory {
    /// The roles and their bindings.
    pub policy: Policy,
    /// The issuers by name.
    pub issuers: BTreeMap<String, IssuerSpec>,
    /// Whether each socket has only the rights to its own site.
    limits_operators: bool,
    /// The operator whose socket has all rights nevertheless.
    trusted_operator: Option<String>,
    /// Whether a login needs a binding that names it.
    pub(super) needs_binding: bool,
    /// The users by the hashes of their tokens, with the end of each token.
    pub(super) tokens: HashMap<String, (Principal, Timestamp)>,
    pub(super) disabled: BTreeSet<String>,
    /// Checking a signature takes longer than answering most requests.
    vouched: Mutex<HashMap<blake3::Hash, Vouched>>,
}

#[derive(Deserialize)]
struct Object<T: Default> {
    #[serde(default)]
    spec: T,
}

/// The objects of a kind, with their namespace and name.
fn all<T: DeserializeOwned>(catalog: &Catalog, plural: &str) -> Vec<((String, String), T)> {
    let all = catalog.read_all(&records::objects(plural, "").view::<T>());
    let all = all.into_iter();
    all.map(|(key, object, _)| (records::object_names(&key), object))
        .collect()
}

impl Directory {
    /// Reads this node's replica.
    pub fn read(catalog: &Catalog) -> Self {
        let roles = [ROLES, CLUSTER_ROLES].map(|plural| all::<Role>(catalog, plural));
        let bindings =
            [ROLE_BINDINGS, CLUSTER_ROLE_BINDINGS].map(|one| all::<Binding>(catalog, one));
        let bindings = bindings.into_iter().flatten();
        let bindings = bindings.map(|((namespace, _), binding)| (namespace, binding));
        let limits_operators = operators::are_limited(catalog);
        let limited = catalog.members().into_iter().filter(|_| limits_operators);
        let of_sockets = limited.flat_map(|member| bindings_of_socket(&member.site.name));
        let bindings = bindings.chain(of_sockets.map(|binding| (String::new(), binding)));
        let issuers = all::<Object<IssuerSpec>>(catalog, ISSUERS).into_iter();
        let kinds = custom::definitions(catalog).into_iter();
        let kinds = Vec::from_iter(kinds.map(|(name, _)| name));
        let mut directory = Self {
            policy: Policy::with_custom_kinds(&kinds, roles.into_iter().flatten(), bindings),
            issuers: issuers
                .map(|((_, name), issuer)| (name, issuer.spec))
                .collect(),
            limits_operators,
            trusted_operator: operators::trusted_site(catalog).map(|site| operator_of(&site)),
            needs_binding: level::is_newest(catalog),
            tokens: HashMap::new(),
            disabled: BTreeSet::new(),
            vouched: Mutex::default(),
        };
        for ((_, name), Object { spec }) in all::<Object<UserSpec>>(catalog, USERS) {
            if spec.disabled == Some(true) {
                directory.disabled.insert(name.clone());
            }
            let principal = Principal::user(name, spec.groups);
            let tokens = spec.tokens.into_iter();
            let tokens = tokens.map(|token| (token.hash, (principal.clone(), token.expires_at)));
            directory.tokens.extend(tokens);
        }
        directory
    }

    /// Whether the socket of this operator has only the rights to its own site.
    pub fn limits(&self, operator: &str) -> bool {
        self.limits_operators && self.trusted_operator.as_deref() != Some(operator)
    }

    /// Whether a principal may do something.
    pub fn allows(&self, principal: &Principal, wanted: &Wanted) -> bool {
        !self.disabled.contains(&principal.name) && self.policy.allows(principal, wanted)
    }

    pub(super) fn recall(&self, key: &blake3::Hash, now: Timestamp) -> Option<Vouched> {
        let vouched = self.vouched.lock();
        vouched.get(key).filter(|known| now < known.until).cloned()
    }

    pub(super) fn remember(&self, key: blake3::Hash, mut new: Vouched, now: Timestamp) {
        new.until = new.until.min(now.plus_millis(REMEMBERED_MILLIS));
        let mut vouched = self.vouched.lock();
        if vouched.len() >= REMEMBERED_MAX {
            vouched.clear();
        }
        vouched.insert(key, new);
    }
}
