//! Roles and their bindings, with the meaning that they have in Kubernetes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::identity::Principal;
use crate::roles;

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
/// In a rule, it stands for everything.
pub const ALL: &str = "*";

/// Verbs that are allowed for some objects, or for some paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// Verbs such as get, list, watch, create, update, patch and delete.
    pub verbs: Vec<String>,
    /// API groups, such as `krake.dev`. The core group is the empty string.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// Kinds in the plural, such as `applications`, or parts of them, such as `pods/log`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Names of objects. Without any, the rule is for all objects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// Paths such as `/metrics` or `/v1/consensus*`. They count only in a ClusterRoleBinding.
    #[serde(
        default,
        rename = "nonResourceURLs",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub paths: Vec<String>,
}

/// The content of a Role or a ClusterRole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Role {
    /// What the role allows.
    #[serde(default)]
    pub rules: Vec<Rule>,
}

/// The content of a RoleBinding or a ClusterRoleBinding.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// The users and groups that have the role.
    #[serde(default)]
    pub subjects: Vec<Reference>,
    /// The Role or ClusterRole. It cannot be changed.
    pub role_ref: Reference,
}

/// A user, a group or a role.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Reference {
    /// `User` or `Group` for a subject, `Role` or `ClusterRole` for a role.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Always `rbac.authorization.k8s.io`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_group: Option<String>,
}

/// What a principal wants to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The verb.
    pub verb: String,
    /// The API group of the objects.
    pub group: String,
    /// The kind in the plural, with its subresource; or a path, which begins with `/`.
    pub resource: String,
    /// The namespace. Empty for all namespaces, and for kinds without one.
    pub namespace: String,
    /// The name of the object. Empty for all objects.
    pub name: String,
}

impl Wanted {
    /// A verb for all objects of a kind in all namespaces.
    pub fn new(verb: &str, group: &str, resource: &str) -> Self {
        Self {
            verb: verb.to_owned(),
            group: group.to_owned(),
            resource: resource.to_owned(),
            ..Self::default()
        }
    }

    /// Limits it to a namespace and a name. Both may be empty.
    #[must_use]
    pub fn of(self, namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..self
        }
    }

    fn is_path(&self) -> bool {
        self.resource.starts_with('/')
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { verb, resource, .. } = self;
        if self.is_path() {
            return write!(f, "{verb} path {resource:?}");
        }
        write!(
            f,
            "{verb} resource {resource:?} in API group {:?}",
            self.group
        )?;
        match self.namespace.as_str() {
            "" => f.write_str(" at the cluster scope"),
            namespace => write!(f, " in the namespace {namespace:?}"),
        }
    }
}

impl Rule {
    pub(crate) fn allows(&self, wanted: &Wanted) -> bool {
        let has = |list: &[String], word: &str| list.iter().any(|one| one == word || one == ALL);
        if !has(&self.verbs, &wanted.verb) {
            return false;
        }
        let resource = wanted.resource.as_str();
        if wanted.is_path() {
            return self.paths.iter().any(|path| match path.strip_suffix('*') {
                Some(prefix) => resource.starts_with(prefix),
                None => path == resource,
            });
        }
        let part = resource.split_once('/').map(|(_, part)| part);
        let has_part = |one: &String| part.is_some() && one.strip_prefix("*/") == part;
        has(&self.api_groups, &wanted.group)
            && (has(&self.resources, resource) || self.resources.iter().any(has_part))
            && (self.resource_names.is_empty()
                || !wanted.name.is_empty() && self.resource_names.contains(&wanted.name))
    }

    /// The number of single rights that the rule gives.
    pub fn size(&self) -> usize {
        let objects = self.api_groups.len().saturating_mul(self.resources.len());
        let objects = objects.saturating_mul(self.resource_names.len().max(1));
        let all = objects.saturating_add(self.paths.len());
        all.saturating_mul(self.verbs.len())
    }

    /// The single rights that the rule gives in a namespace.
    fn rights(&self, namespace: &str) -> Vec<Wanted> {
        let any = [String::new()];
        let names = match &self.resource_names[..] {
            [] => &any,
            names => names,
        };
        let mut rights = Vec::new();
        for verb in &self.verbs {
            for group in &self.api_groups {
                for resource in &self.resources {
                    let right =
                        |name: &String| Wanted::new(verb, group, resource).of(namespace, name);
                    rights.extend(names.iter().map(right));
                }
            }
            // `*` stands for the same paths as `/*`.
            let paths = self.paths.iter().filter(|_| namespace.is_empty());
            let paths = paths.map(|path| if path == ALL { "/*" } else { path });
            rights.extend(paths.map(|path| Wanted::new(verb, "", path)));
        }
        rights
    }
}

/// A role that a subject has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// The namespace in which it has the role. Empty for the whole federation.
    pub namespace: String,
    /// The name of the role.
    pub role: String,
}

type Granted = (Grant, Arc<[Rule]>);

/// All roles and bindings of a federation, indexed by user and group.
#[derive(Debug, Clone)]
pub struct Policy {
    /// By namespace and name. A ClusterRole has no namespace.
    roles: BTreeMap<(String, String), Arc<[Rule]>>,
    users: BTreeMap<String, Vec<Granted>>,
    groups: BTreeMap<String, Vec<Granted>>,
}

impl Policy {
    /// Takes roles with their namespace and name, and bindings with their namespace. A binding whose
    /// role does not exist gives no rights.
    pub fn new(
        roles: impl IntoIterator<Item = ((String, String), Role)>,
        bindings: impl IntoIterator<Item = (String, Binding)>,
    ) -> Self {
        Self::with_custom_kinds(&[], roles, bindings)
    }

    /// The same, where the roles of namespaces also cover these kinds, as `PLURAL.GROUP`.
    pub fn with_custom_kinds(
        kinds: &[String],
        roles: impl IntoIterator<Item = ((String, String), Role)>,
        bindings: impl IntoIterator<Item = (String, Binding)>,
    ) -> Self {
        let of_namespaces = roles::OF_NAMESPACES.map(|name| {
            let mut rules = roles::built_in(name).unwrap_or_default();
            rules.extend(roles::for_custom_kinds(name, kinds));
            ((String::new(), name.to_owned()), Role { rules })
        });
        let roles = roles.into_iter().chain(of_namespaces);
        let mut policy = Self {
            roles: roles.map(|(key, role)| (key, role.rules.into())).collect(),
            users: BTreeMap::new(),
            groups: BTreeMap::new(),
        };
        let everyone = (String::new(), roles::basic_binding());
        for (namespace, binding) in bindings.into_iter().chain([everyone]) {
            let Some(rules) = policy.role(&namespace, &binding.role_ref) else {
                continue;
            };
            let role = binding.role_ref.name;
            let grant = Grant { namespace, role };
            for subject in binding.subjects {
                let index = match subject.kind.as_str() {
                    "User" => &mut policy.users,
                    "Group" => &mut policy.groups,
                    _ => continue,
                };
                let granted = index.entry(subject.name).or_default();
                granted.push((grant.clone(), Arc::clone(&rules)));
            }
        }
        policy
    }

    /// The rules of the role that a binding in this namespace refers to.
    pub fn role(&self, namespace: &str, role: &Reference) -> Option<Arc<[Rule]>> {
        let stored = |namespace: &str| {
            let key = (namespace.to_owned(), role.name.clone());
            self.roles.get(&key).cloned()
        };
        match role.kind.as_str() {
            "ClusterRole" if roles::OF_NAMESPACES.contains(&role.name.as_str()) => stored(""),
            "ClusterRole" => roles::built_in(&role.name)
                .map(Arc::from)
                .or_else(|| stored("")),
            "Role" if !namespace.is_empty() => stored(namespace),
            _ => None,
        }
    }

    fn granted<'a>(&'a self, principal: &'a Principal) -> impl Iterator<Item = &'a Granted> {
        let groups = principal.groups.iter().map(|group| self.groups.get(group));
        let all = groups.chain([self.users.get(&principal.name)]);
        all.flatten().flatten()
    }

    /// Whether a stored binding gives a role to a principal.
    pub fn names(&self, principal: &Principal) -> bool {
        // The first one is that of everybody.
        self.granted(principal).nth(1).is_some()
    }

    /// The roles that a principal has, sorted.
    pub fn grants(&self, principal: &Principal) -> Vec<Grant> {
        let grants = self.granted(principal).map(|(grant, _)| grant.clone());
        let mut grants: Vec<Grant> = grants.collect();
        grants.sort();
        grants.dedup();
        grants
    }

    /// The users and groups that have a role in the whole federation.
    pub fn holders(&self, role: &str) -> Vec<&str> {
        let is_it = |(grant, _): &Granted| grant.namespace.is_empty() && grant.role == role;
        let all = self.users.iter().chain(&self.groups);
        let holding = all.filter(|(_, granted)| granted.iter().any(is_it));
        holding.map(|(name, _)| name.as_str()).collect()
    }

    /// The rules that count for a principal in a namespace.
    pub fn rules<'a>(
        &'a self,
        principal: &'a Principal,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Rule> {
        let granted = self.granted(principal);
        let here = granted.filter(move |(grant, _)| ["", namespace].contains(&&*grant.namespace));
        here.flat_map(|(_, rules)| rules.iter())
    }

    /// Whether a principal may do something.
    pub fn allows(&self, principal: &Principal, wanted: &Wanted) -> bool {
        let mut rules = self.rules(principal, &wanted.namespace);
        principal.unlimited || rules.any(|rule| rule.allows(wanted))
    }

    /// A right that these rules would give in a namespace, and that the principal lacks there. Users
    /// may only pass on rights that they have.
    pub fn lacks(&self, principal: &Principal, namespace: &str, rules: &[Rule]) -> Option<Wanted> {
        let mut rights = rules.iter().flat_map(|rule| rule.rights(namespace));
        rights.find(|right| !self.allows(principal, right))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn bound(namespace: &str, subject: &str, role: &str) -> (String, Binding) {
        let reference = |text: &str| {
            let (kind, name) = text.split_once('/').unwrap();
            json!({"kind": kind, "name": name})
        };
        let binding = json!({"subjects": [reference(subject)], "roleRef": reference(role)});
        (
            namespace.to_owned(),
            serde_json::from_value(binding).unwrap(),
        )
    }

    fn rules(rules: Value) -> Vec<Rule> {
        serde_json::from_value(rules).unwrap()
    }

    fn anna() -> Principal {
        Principal::user("anna".to_owned(), vec!["ops".to_owned()])
    }

    #[test]
    fn a_binding_counts_in_its_namespace_for_its_subjects() {
        let bindings = [
            bound("a", "User/anna", "ClusterRole/edit"),
            bound("b", "Group/ops", "ClusterRole/view"),
            bound("c", "Group/anna", "ClusterRole/edit"),
            bound("d", "User/anna", "Role/edit"),
            bound("e", "User/anna", "ClusterRole/federation-admin"),
        ];
        let policy = Policy::new([], bindings);
        let may = |verb, namespace| {
            let wanted = Wanted::new(verb, "krake.dev", "applications").of(namespace, "");
            policy.allows(&anna(), &wanted)
        };
        assert!(may("create", "a") && may("list", "b") && may("create", "e"));
        assert!(!may("create", "b") && !may("list", "c") && !may("list", "d") && !may("list", ""));
        assert!(!policy.allows(&anna(), &Wanted::new("get", "", "/v1/backup")));
    }

    #[test]
    fn names_parts_and_paths_match_as_in_kubernetes() {
        let role = Role {
            rules: rules(json!([
                {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["web", ""]},
                {"verbs": ["get"], "apiGroups": ["*"], "resources": ["*/log"]},
                {"verbs": ["get"], "nonResourceURLs": ["/metrics", "/v1/consensus*"]},
            ])),
        };
        let key = (String::new(), "own".to_owned());
        let policy = Policy::new([(key, role)], [bound("", "User/anna", "ClusterRole/own")]);
        let may = |verb, resource, name| {
            policy.allows(&anna(), &Wanted::new(verb, "", resource).of("a", name))
        };
        assert!(may("get", "pods", "web") && may("get", "pods/log", "db"));
        assert!(!may("get", "pods", "db") && !may("list", "pods", ""));
        assert!(!may("get", "pods/exec", "web"));
        assert!(may("get", "/metrics", "") && may("get", "/v1/consensus/peers", ""));
        assert!(!may("get", "/metrics/x", "") && !may("post", "/v1/consensus", ""));
    }

    #[test]
    fn users_pass_on_only_rights_that_they_have() {
        let policy = Policy::new([], [bound("a", "User/anna", "ClusterRole/admin")]);
        let lacks =
            |namespace, role| policy.lacks(&anna(), namespace, &roles::built_in(role).unwrap());
        for role in ["view", "edit", "admin"] {
            assert_eq!(lacks("a", role), None, "{role}");
            assert!(lacks("b", role).is_some() && lacks("", role).is_some());
        }
        assert_eq!(lacks("a", "federation-admin").unwrap().verb, ALL);
        let paths = rules(json!([{"verbs": ["get"], "nonResourceURLs": ["*"]}]));
        assert_eq!(policy.lacks(&anna(), "", &paths).unwrap().resource, "/*");
    }
}
