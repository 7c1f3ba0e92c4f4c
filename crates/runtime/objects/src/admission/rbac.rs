//! Checks of writes that depend on who writes, and of the objects that give rights.

use std::sync::Arc;

use krake_access::identity::{IssuerSpec, UserSpec, is_reserved};
use krake_access::rbac::{self, Binding, Policy, Role, Rule, Wanted};
use krake_access::{quota, roles, token};
use krake_kube_api::{ApiError, Cause, Kind};
use krake_login::{certificates, oidc};
use krake_model::GroupId;
use krake_model::ids::is_dns_label;
use krake_model::keys::{CHANGED_BY, CREATED_BY};
use krake_node_catalog::kinds::access::{
    CLUSTER_ROLES, ISSUERS, LIMIT_RANGES, QUOTAS, ROLES, USERS,
};
use krake_node_catalog::kinds::plain::OF_ROLES;
use krake_node_catalog::shares;
use krake_plain::rights::{ACCOUNT, is_for_accounts};
use krake_workload::{list, secrets};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Checks, Class, Mode, Write, forbid};
use crate::access::{Caller, Directory, sealed};

/// The largest size of such an object in bytes. Every node reads all of them after each change.
const OBJECT_BYTES_MAX: usize = 64 * 1024;
/// The most roles, bindings and quotas of a namespace, each. Its users must not fill the meta
/// group.
const OF_NAMESPACE_MAX: usize = 100;
/// The most single rights of a role.
const RIGHTS_MAX: usize = 2_000;

/// The right to read the Secrets in the applications of a namespace.
pub fn reading_secrets(namespace: &str) -> Wanted {
    Wanted::new("get", "", "secrets").of(namespace, "")
}

/// Checks the permissions that a write needs beyond the verb of its request.
pub(super) fn permissions(write: &Write<'_>) -> Result<(), ApiError> {
    // A plan changes nothing, and is made from the stored object as its caller may see it.
    let Some(caller) = Caller::current().filter(|_| write.mode != Mode::Plan) else {
        return Ok(());
    };
    // A server-side apply is a patch, also if it creates the object.
    if write.old.is_none() {
        let creating = Wanted::new("create", &write.kind.group, &write.kind.plural);
        caller.require(&creating.of(write.namespace(), write.name()))?;
    }
    match write.class() {
        // A client without this permission sees `(hidden)` for the values, and would write that back.
        Class::Application if write.old.is_some_and(secrets::has_secrets) => {
            caller.require(&reading_secrets(write.namespace()))
        }
        // These are decisions about limits, as a quota is.
        Class::Namespace
            if shares::is_exempt(write.object) && !shares::is_exempt(write.before())
                || super::tenancy::changes_standing(write) =>
        {
            caller.require(&Wanted::new("update", "", QUOTAS))
        }
        _ => Ok(()),
    }
}

fn read<T: DeserializeOwned + Default>(spec: &Value) -> Result<T, Cause> {
    let read = serde_json::from_value::<Option<T>>(spec.clone());
    let read = read.map_err(|error| Cause::new("spec", error.to_string()))?;
    Ok(read.unwrap_or_default())
}

fn check_user(name: &str, object: &Value) -> Result<(), Cause> {
    const RESERVED: &str = "must not begin with `system:` or `krake:`";
    let spec: UserSpec = read(&object["spec"])?;
    if is_reserved(name) {
        Err(Cause::new("metadata.name", RESERVED))
    } else if spec.groups.iter().any(|group| is_reserved(group)) {
        Err(Cause::new("spec.groups", RESERVED))
    } else if spec.tokens.iter().any(|one| !token::is_hash(&one.hash)) {
        let text = "must have hashes of tokens: `krakectl user token` makes one";
        Err(Cause::new("spec.tokens", text))
    } else {
        Ok(())
    }
}

fn check_issuer(object: &Value) -> Result<(), Cause> {
    let spec: IssuerSpec = read(&object["spec"])?;
    let readable = |field: &str, pem: &str| {
        let roots = certificates::roots(pem);
        roots.map(drop).map_err(|why| Cause::new(field, why))
    };
    match (&spec.oidc, &spec.client_certificate_authority) {
        (None, Some(pem)) => readable("spec.clientCertificateAuthority", pem),
        (Some(oidc), None) if !oidc::is_safe(&oidc.url) => {
            let text =
                "must be an https:// address, such as https://login.example.org/realms/staff";
            Err(Cause::new("spec.oidc.url", text))
        }
        (Some(oidc), None) if oidc.client_id.is_empty() => {
            Err(Cause::required("spec.oidc.clientId"))
        }
        (Some(oidc), None)
            if oidc
                .redirect_url
                .as_deref()
                .is_some_and(|url| !oidc::is_near(url)) =>
        {
            let text =
                "must be an address of the user's machine, such as http://localhost:8000/callback";
            Err(Cause::new("spec.oidc.redirectUrl", text))
        }
        (Some(oidc), None) => {
            let pem = oidc.certificate_authority.as_deref();
            pem.map_or(Ok(()), |pem| {
                readable("spec.oidc.certificateAuthority", pem)
            })
        }
        _ => Err(Cause::new(
            "spec",
            "must have either oidc or clientCertificateAuthority",
        )),
    }
}

fn check_role(namespace: &str, role: &Role) -> Result<(), Cause> {
    for (index, rule) in role.rules.iter().enumerate() {
        let objects = [&rule.api_groups, &rule.resources].map(|list| !list.is_empty());
        let problem = match (objects, rule.paths.is_empty()) {
            _ if rule.verbs.is_empty() => "must have verbs",
            ([true, true], true) => continue,
            ([false, false], false) if namespace.is_empty() => continue,
            _ => "must have apiGroups and resources, or only nonResourceURLs in a ClusterRole",
        };
        return Err(Cause::new(format!("rules[{index}]"), problem));
    }
    let rights = role
        .rules
        .iter()
        .map(Rule::size)
        .fold(0, usize::saturating_add);
    if rights > RIGHTS_MAX {
        let text = format!("must give at most {RIGHTS_MAX} single permissions: split the role");
        return Err(Cause::new("rules", text));
    }
    Ok(())
}

/// A binding gives rights either in the federation, or at the sites.
fn check_subjects(namespace: &str, binding: &Value) -> Result<(), Cause> {
    for (index, subject) in list(binding, "subjects").iter().enumerate() {
        let named = subject["namespace"].as_str().unwrap_or_default();
        let (field, text) = match subject["kind"].as_str() {
            Some("User" | "Group") => continue,
            Some(ACCOUNT) if namespace.is_empty() => {
                let text = format!("cannot be ServiceAccount here, because {OF_ROLES}");
                return Err(Cause::new(format!("subjects[{index}].kind"), text));
            }
            Some(ACCOUNT) if !is_for_accounts(binding) => (
                "kind",
                "cannot be ServiceAccount beside users or groups: these get permissions in the federation, and accounts at the sites. Write two bindings",
            ),
            Some(ACCOUNT) if !["", namespace].contains(&named) => (
                "namespace",
                "must be that of the binding, because other namespaces may run at other sites",
            ),
            Some(ACCOUNT) => continue,
            _ => ("kind", "must be User, Group or ServiceAccount"),
        };
        return Err(Cause::new(format!("subjects[{index}].{field}"), text));
    }
    Ok(())
}

fn check_binding(namespace: &str, object: &Value, old: Option<&Value>) -> Result<Binding, Cause> {
    let binding: Binding = serde_json::from_value(object.clone())
        .map_err(|error| Cause::new("roleRef", error.to_string()))?;
    let role = |object: &Value| ["kind", "name"].map(|field| object["roleRef"][field].clone());
    check_subjects(namespace, object)?;
    match binding.role_ref.kind.as_str() {
        _ if old.is_some_and(|old| role(old) != role(object)) => Err(Cause::new(
            "roleRef",
            "cannot be changed: delete the binding, and create it again",
        )),
        "ClusterRole" => Ok(binding),
        "Role" if !namespace.is_empty() => Ok(binding),
        _ => Err(Cause::new(
            "roleRef.kind",
            "must be ClusterRole, or Role in a RoleBinding",
        )),
    }
}

fn check_quota(object: &Value) -> Result<(), Cause> {
    let spec = &object["spec"];
    let selected = list(&spec["scopeSelector"], "matchExpressions");
    for (field, scopes) in [
        ("scopes", list(spec, "scopes")),
        ("scopeSelector", selected),
    ] {
        if !scopes.is_empty() {
            let why = "must be empty: a quota of the federation counts all pods of its namespace";
            return Err(Cause::new(format!("spec.{field}"), why));
        }
    }
    for (key, quantity) in object["spec"]["hard"].as_object().into_iter().flatten() {
        let problem = match quota::resource_of(key) {
            Some(resource) if quota::amount(resource, quantity).is_some() => continue,
            Some(_) => format!("{quantity} is not a quantity, such as 8, 500m or 64Gi"),
            None => format!(
                "is not counted by the federation: write requests.cpu, limits.memory, requests.storage, requests.nvidia.com/gpu or the like, pods, services, {}, or count/PLURAL.GROUP for a kind of plain objects",
                quota::APPLICATIONS
            ),
        };
        return Err(Cause::new(
            format!("spec.hard[{}]", key.escape_debug()),
            problem,
        ));
    }
    Ok(())
}

/// Notes in an application who has created it, and who has changed its spec last.
pub(super) fn sign(object: &mut Value, old: Option<&Value>, user: &str) {
    let is_changed = old.is_none_or(|old| old["spec"] != object["spec"]);
    for (annotation, is_new) in [(CREATED_BY, old.is_none()), (CHANGED_BY, is_changed)] {
        let kept = old.and_then(|old| old["metadata"]["annotations"].get(annotation).cloned());
        if let Some(user) = if is_new { Some(user.into()) } else { kept } {
            object["metadata"]["annotations"][annotation] = user;
        } else if let Some(Value::Object(all)) = object.pointer_mut("/metadata/annotations") {
            all.remove(annotation);
        }
    }
}

pub(super) fn built_in(kind: &Kind, name: &str) -> Result<(), ApiError> {
    match kind.plural == CLUSTER_ROLES && roles::built_in(name).is_some() {
        true => Err(ApiError::forbidden(format!(
            "the role {name} is built in and cannot be changed: create one with another name"
        ))),
        false => Ok(()),
    }
}

/// Checks the form of a user, an issuer, a role, a binding or a quota.
pub(super) fn schema(write: &mut Write<'_>) -> Result<(), ApiError> {
    let kind = write.kind;
    if write.object.to_string().len() > OBJECT_BYTES_MAX {
        let text = format!("a {} has at most {OBJECT_BYTES_MAX} bytes", kind.kind);
        return Err(ApiError::too_large(text));
    }
    if kind.plural == QUOTAS {
        // The status is computed, so one that a client sends back is no change.
        write.object["status"] = write.before()["status"].clone();
    }
    if kind.plural == LIMIT_RANGES {
        quota::ranges::complete(write.object);
    }
    built_in(kind, write.name())?;
    let (namespace, object) = (write.namespace(), &*write.object);
    let checked = match kind.plural.as_str() {
        _ if kind.namespaced && !is_dns_label(namespace) => Err(Cause::new(
            "metadata.namespace",
            "cannot be the name of a namespace",
        )),
        USERS => check_user(write.name(), object),
        ISSUERS => check_issuer(object),
        QUOTAS => check_quota(object),
        LIMIT_RANGES => {
            quota::ranges::fault(object).map_or(Ok(()), |(field, why)| Err(Cause::new(field, why)))
        }
        ROLES | CLUSTER_ROLES => read(object).and_then(|role| check_role(namespace, &role)),
        _ => check_binding(namespace, object, write.old).map(drop),
    };
    write.refuse(checked.err())
}

impl Checks {
    /// Checks that the caller passes on only rights that it has, unless `exempt` allows more.
    async fn check_escalation(
        &self,
        exempt: Wanted,
        rules: impl FnOnce(&Policy) -> Option<Arc<[Rule]>> + Send,
    ) -> Result<(), ApiError> {
        let Some(caller) = Caller::current().filter(|caller| !caller.may(&exempt)) else {
            return Ok(());
        };
        let directory;
        let (policy, namespace) = match caller.holding() {
            // Its Roles are checked when they are written.
            Some(_) if exempt.verb == "bind" && exempt.resource == ROLES => return Ok(()),
            Some(_) => (&*sealed::POLICY, sealed::OWN),
            None => {
                // The role may have been created a moment ago, at any node.
                self.catch_up(&[GroupId::META]).await?;
                directory = Directory::read(&self.federation.catalog);
                (&directory.policy, exempt.namespace.as_str())
            }
        };
        let why = match rules(policy) {
            None => format!("there is no role {:?}: create it first", exempt.name),
            Some(rules) => match policy.lacks(&caller.principal, namespace, &rules) {
                None => return Ok(()),
                Some(right) => format!(
                    "User {:?} cannot give a right that it does not have: {right}",
                    caller.principal.name
                ),
            },
        };
        Err(ApiError::forbidden(why))
    }

    pub(super) async fn access_contents(&self, write: &Write<'_>) -> Result<(), ApiError> {
        let (namespace, invalid) = (write.namespace(), |cause| write.invalid(cause));
        match write.kind.plural.as_str() {
            USERS | ISSUERS | LIMIT_RANGES => Ok(()),
            QUOTAS => self.require_counted_kinds(write).await,
            plural @ (ROLES | CLUSTER_ROLES) => {
                let role: Role = read(write.object).map_err(invalid)?;
                let exempt =
                    Wanted::new("escalate", rbac::GROUP, plural).of(namespace, write.name());
                self.check_escalation(exempt, |_| Some(role.rules.into()))
                    .await
            }
            _ => {
                let binding = check_binding(namespace, write.object, write.old);
                let role = binding.map_err(invalid)?.role_ref;
                let plural = if role.kind == "Role" {
                    ROLES
                } else {
                    CLUSTER_ROLES
                };
                let exempt = Wanted::new("bind", rbac::GROUP, plural).of(namespace, &role.name);
                self.check_escalation(exempt, |known| known.role(namespace, &role))
                    .await
            }
        }
    }

    pub(super) fn access_limits(&self, write: &Write<'_>) -> Result<(), ApiError> {
        let plural = &write.kind.plural;
        let prefix = format!("{plural}/{}/", write.namespace());
        let count = || self.catalog().list(GroupId::META, &prefix).len();
        if plural == QUOTAS && write.old.is_none() {
            forbid(self.store.quotas.refusal_of_quota(write.namespace()))?;
        }
        let is_full = write.kind.namespaced && write.old.is_none() && count() >= OF_NAMESPACE_MAX;
        forbid(is_full.then(|| format!("a namespace has at most {OF_NAMESPACE_MAX} {plural}")))
    }
}
