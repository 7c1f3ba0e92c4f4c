//! Which Roles and bindings a site admits. Pure.
//!
//! A Role among the manifests gives rights to pods in the site's cluster. With some of them, a pod
//! can lift the limits that the site's operator has set for it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_workload::list;
use krake_workload::shipped::is_shipped;
use serde::Deserialize;
use serde_json::Value;

use crate::ledger::ObjectRef;

const ALL: &str = "*";
const RBAC: &str = "rbac.authorization.k8s.io";
/// OpenShift serves the same objects in a group of its own, and once did in the core group.
const GROUPS: [&str; 3] = [RBAC, "authorization.openshift.io", ""];
const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "update", "patch", "delete", "deletecollection"];
/// The beginnings of the verbs that lead to further rights. Rules must not name them at all.
const ESCALATING: [&str; 3] = ["escalate", "bind", "impersonate"];

/// All combinations of some verbs, API groups and resources.
type Rights<'a> = [&'a [&'a str]; 3];

/// The rights with which a pod can change its own confinement.
const UNCONFINING: [Rights<'_>; 8] = [
    [WRITE, &["networking.k8s.io"], &["networkpolicies"]],
    [WRITE, &[""], &["resourcequotas"]],
    [
        WRITE,
        &[""],
        &[
            "namespaces",
            "namespaces/status",
            "namespaces/finalize",
            "namespaces/*",
        ],
    ],
    [WRITE, &["project.openshift.io"], &["projects"]],
    [
        &["create"],
        &["discovery.k8s.io"],
        &["endpointslices/restricted"],
    ],
    [&["escalate", "bind"], &GROUPS, &["roles", "clusterroles"]],
    [
        &["impersonate"],
        &["", "authentication.k8s.io", "user.openshift.io"],
        &["users", "groups", "serviceaccounts", "uids", "userextras"],
    ],
    [
        &["use"],
        &["security.openshift.io"],
        &["securitycontextconstraints"],
    ],
];
/// The rights of the strict list.
const STRICT: [Rights<'_>; 3] = [
    [READ, &[ALL], &[ALL]],
    [&[ALL], &["", "events.k8s.io"], &["events"]],
    [&[ALL], &["coordination.k8s.io"], &["leases"]],
];
/// With these, `get` does not read: it opens a connection.
const ENTERING: Rights<'_> = [
    &["get"],
    &[""],
    &[
        "pods/exec",
        "pods/attach",
        "pods/portforward",
        "pods/proxy",
        "services/proxy",
        "nodes/proxy",
    ],
];

/// Which permissions in the cluster applications may give to their pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodRights {
    /// All that the node has. A pod can then become root on the machines.
    Any,
    /// All but those with which a pod can change its own confinement.
    #[default]
    Baseline,
    /// Reading, events and Leases.
    Strict,
}

/// A right that the operator allows, written as `VERB RESOURCE[.GROUP]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Right([String; 3]);

impl TryFrom<String> for Right {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let lower = text.to_lowercase();
        let [verb, resource] = lower.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(format!(
                "`{}` is no right: write a verb and a resource, such as `update configmaps` or `patch deployments/scale.apps`",
                text.escape_debug()
            ));
        };
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        Ok(Self([verb, group, resource].map(str::to_owned)))
    }
}

/// What a site's operator admits of Roles and bindings.
#[derive(Debug, Clone, Default)]
pub struct RightsPolicy {
    /// The list to begin with.
    pub level: PodRights,
    /// Whether the operator has left the level to the site's tenancy.
    pub has_default_level: bool,
    /// Whether the namespace is closed. `edit` and `admin` could open it.
    pub is_closed: bool,
    /// Further rights that Roles may have.
    pub rights: Vec<Right>,
    /// Further ClusterRoles that bindings may name.
    pub cluster_roles: Vec<String>,
}

/// Objects that a site refuses, each with a reason that names it.
pub(crate) type Refusals = BTreeMap<ObjectRef, String>;

/// Whether a word of a rule includes another one, as Kubernetes matches them.
fn covers(word: &str, other: &str) -> bool {
    let part = word.strip_prefix('*').filter(|part| part.starts_with('/'));
    word == ALL || word == other || part.is_some_and(|part| other.ends_with(part))
}

/// Whether a right, which may have wildcards, includes one of `rights`.
fn touches(right: [&str; 3], rights: Rights<'_>) -> bool {
    let mut parts = right.into_iter().zip(rights);
    parts.all(|(word, others)| others.iter().any(|other| covers(word, other)))
}

/// Whether `rights` include all of a right.
fn is_within(right: [&str; 3], rights: Rights<'_>) -> bool {
    let mut parts = right.into_iter().zip(rights);
    parts.all(|(word, others)| others.iter().any(|other| covers(other, word)))
}

fn escalates(verb: &str) -> bool {
    ESCALATING.iter().any(|begin| verb.starts_with(begin))
}

/// Whether an object is a Role, a ClusterRole, or a binding of one.
pub(crate) fn is_about_rights(object: &ObjectRef) -> bool {
    let group = object.api_version.split_once('/').unwrap_or_default().0;
    let kinds = ["Role", "ClusterRole", "RoleBinding", "ClusterRoleBinding"];
    GROUPS.contains(&group) && kinds.contains(&object.kind.as_str())
}

/// The kind and the name of the role that a binding names.
pub(crate) fn role_of(binding: &Value) -> Option<(&'static str, &str)> {
    let (version, role) = (binding["apiVersion"].as_str()?, &binding["roleRef"]);
    // OpenShift's own kinds ignore `kind`: a reference without a namespace means a ClusterRole.
    let is_role = match version.starts_with(RBAC) {
        true => role["kind"] == "Role",
        false => role["namespace"].as_str().is_some_and(|it| !it.is_empty()),
    };
    let kind = if is_role { "Role" } else { "ClusterRole" };
    Some((kind, role["name"].as_str()?))
}

/// The Roles and bindings among manifests, also those in lists.
fn objects_in<'a>(manifests: impl IntoIterator<Item = &'a Value>) -> Vec<(ObjectRef, &'a Value)> {
    let (mut left, mut found) = (Vec::from_iter(manifests), Vec::new());
    while let Some(manifest) = left.pop() {
        left.extend(list(manifest, "items"));
        let object = ObjectRef::of(manifest).filter(is_about_rights);
        found.extend(object.map(|object| (object, manifest)));
    }
    found
}

impl RightsPolicy {
    /// The policy for one namespace. `is_strict` is the default of the site.
    pub(crate) fn under(&self, is_strict: bool, is_closed: bool) -> Self {
        Self {
            level: if self.has_default_level && is_strict {
                PodRights::Strict
            } else {
                self.level
            },
            is_closed,
            ..self.clone()
        }
    }

    /// The Roles and bindings among `manifests` that the site refuses. `others` are the Roles that
    /// the namespace has apart from the application: a binding may name one of them.
    pub(crate) fn refusals<'a>(
        &self,
        manifests: impl IntoIterator<Item = &'a Value>,
        others: &[Value],
    ) -> Refusals {
        if self.level == PodRights::Any {
            return Refusals::new();
        }
        let objects = objects_in(manifests);
        let mut roles = BTreeMap::<(&str, &str), Option<String>>::new();
        let mut refusals = Refusals::new();
        for (object, role) in objects.iter().filter(|(one, _)| one.kind.ends_with("Role")) {
            let why = self.against_role(role);
            refusals.extend(
                why.iter()
                    .map(|why| (object.clone(), format!("{object} {why}"))),
            );
            // A plain object stands alone, so its binding would also be applied without it.
            if object.kind == "Role" || !is_shipped(role) {
                let known = roles.entry((&object.kind, &object.name)).or_default();
                *known = known.take().or(why);
            }
        }
        for role in others {
            let name = role.view().name();
            let known = roles.entry(("Role", name)).or_default();
            *known = known.take().or_else(|| self.against_role(role));
        }
        for (object, binding) in objects
            .iter()
            .filter(|(one, _)| one.kind.ends_with("Binding"))
        {
            let Some((kind, name)) = role_of(binding) else {
                continue;
            };
            let why = match roles.get(&(kind, name)) {
                Some(why) => why.clone(),
                None if kind == "Role" || self.admits_cluster_role(object, name) => None,
                None => Some("this site does not admit (`allowed_cluster_roles`)".to_owned()),
            };
            let why = why.map(|why| format!("{object} binds {kind} `{name}`, which {why}"));
            refusals.extend(why.map(|why| (object.clone(), why)));
        }
        refusals
    }

    fn admits_cluster_role(&self, binding: &ObjectRef, name: &str) -> bool {
        // In all namespaces, `edit` could start pods in one without limits.
        let may_write =
            self.level != PodRights::Strict && !self.is_closed && binding.kind == "RoleBinding";
        name == "view"
            || (may_write && ["edit", "admin"].contains(&name))
            || self.cluster_roles.iter().any(|allowed| allowed == name)
    }

    /// Why a role is refused, as the rest of a sentence about it.
    fn against_role(&self, role: &Value) -> Option<String> {
        if !role["aggregationRule"].is_null() {
            return Some("collects the rules of other roles, which this site cannot check".into());
        }
        let mut rules = list(role, "rules").iter();
        rules.find_map(|rule| {
            let [verbs, groups, resources] = [0, 1, 2].map(|part| self.words(rule, part));
            let rights = verbs.iter().flat_map(|verb| {
                let resources = &resources;
                groups.iter().flat_map(move |group| {
                    let right = move |one| [verb, group, one].map(String::as_str);
                    resources.iter().map(right)
                })
            });
            rights
                .into_iter()
                .find_map(|right| self.against_right(right))
        })
    }

    fn against_right(&self, right: [&str; 3]) -> Option<String> {
        let [verb, group, resource] = right;
        let is_allowed = |Right(own): &Right| own.iter().zip(right).all(|(a, b)| covers(a, b));
        let why = if self.rights.iter().any(is_allowed) {
            return None;
        } else if escalates(verb) || UNCONFINING.iter().any(|all| touches(right, *all)) {
            "this site refuses permissions with which a pod can change its own confinement"
        } else if self.level == PodRights::Strict
            && (touches(right, ENTERING) || !STRICT.iter().any(|all| is_within(right, *all)))
        {
            "this site admits only reading, events and Leases"
        } else {
            return None;
        };
        let name = format!("{verb:.64} {resource:.64}.{group:.64}");
        let name = name.trim_end_matches('.').escape_debug();
        Some(format!("has the right `{name}`: {why} (`pod_rights`)"))
    }

    /// The verbs, groups or resources of a rule. Of words that the policy cannot tell apart, only
    /// one is returned: a long rule would otherwise have billions of combinations.
    fn words(&self, rule: &Value, part: usize) -> Vec<String> {
        let named = list(rule, ["verbs", "apiGroups", "resources"][part]);
        // Clusters read a null as the core group, and OpenShift reads no groups as all.
        let named = named.iter().map(|word| word.as_str().unwrap_or(ALL));
        let lacks_groups = part == 1 && list(rule, "apiGroups").is_empty();
        let lists = UNCONFINING.iter().chain(&STRICT).chain([&ENTERING]);
        let known = lists.flat_map(|rights| rights[part].iter().copied());
        let known = known.chain(self.rights.iter().map(|right| right.0[part].as_str()));
        let mut distinct = BTreeMap::new();
        for word in named.chain(lacks_groups.then_some(ALL)) {
            let word = word.to_lowercase();
            let matches = known
                .clone()
                .map(|it| (covers(it, &word), covers(&word, it)));
            let key = (Vec::from_iter(matches), escalates(&word));
            distinct.entry(key).or_insert(word);
        }
        distinct.into_values().collect()
    }
}
