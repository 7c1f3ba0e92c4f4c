//! Checks of writes that depend on who writes, and of the objects that give rights.

use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use krake_access::identity::{IssuerSpec, UserSpec, is_reserved};
use krake_access::rbac::{self, Binding, Policy, Role, Rule, Wanted};
use krake_access::{quota, roles, token};
use krake_consensus::Part;
use krake_kube_api::{Admission, ApiError, Cause, Hold, Kind};
use krake_login::{certificates, oidc};
use krake_model::decision::Target;
use krake_model::kinds::{Storage, descriptor, stored_as};
use krake_model::plain::{app_of, kind_of_plural};
use krake_model::{AppKey, GroupId};
use krake_plain::rights::{ACCOUNT, is_for_accounts};
use krake_workload::data::Claims;
use krake_workload::list;
use krake_workload::{secrets, shipped};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Caller, Directory, sealed};
use crate::admission::{KrakeAdmission, full_names, ignored, jobs, moves, traffic};
use crate::catalog::PATIENCE;
use crate::federation::Federation;
use crate::kinds::access::{CLUSTER_ROLES, ISSUERS, QUOTAS, ROLE_BINDINGS, ROLES, USERS};
use crate::kinds::plain::OF_ROLES;
use crate::kinds::{CHANGED_BY, CREATED_BY, manifests_of, spec_of};
use crate::plain::{admission as plain, ingresses, stored};
use crate::store::{CatalogStore, read_error};
use crate::{formats, frozen, level, shares, volumes};

/// The largest size of such an object in bytes. Every node reads all of them after each change.
const OBJECT_BYTES_MAX: usize = 64 * 1024;
/// The most roles, bindings and quotas of a namespace, each. Its users must not fill the meta
/// group.
const OF_NAMESPACE_MAX: usize = 100;
/// The most single rights of a role.
const RIGHTS_MAX: usize = 2_000;

/// Finds the backends that have the claims that an application only names.
pub type FindClaims = dyn Fn(AppKey, Claims) -> BoxFuture<'static, Vec<Target>> + Send + Sync;

/// Adds the checks of users and their rights to all others.
pub struct AccessAdmission {
    /// The other checks.
    pub inner: KrakeAdmission,
    /// The federation.
    pub federation: Federation,
    /// The store, which knows the quotas.
    pub store: Arc<CatalogStore>,
    /// Asks the sites for claims.
    pub find_claims: Arc<FindClaims>,
}

impl std::fmt::Debug for AccessAdmission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessAdmission").finish_non_exhaustive()
    }
}

/// The right to read the Secrets in the applications of a namespace.
pub fn reading_secrets(namespace: &str) -> Wanted {
    Wanted::new("get", "", "secrets").of(namespace, "")
}

fn names(object: &Value) -> (String, String) {
    let text = |field: &str| {
        object["metadata"][field]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    (text("namespace"), text("name"))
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

/// Whether a change of a user, a role or a binding gives no right that was not there.
fn takes_away(plural: &str, old: Option<&Value>, object: &Value) -> bool {
    /// Whether each entry of each list in `new` is within one of `old`.
    fn is_within(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Null, Value::Array(_)) => true,
            (Value::Array(new), old) => new.iter().all(|new| {
                old.as_array()
                    .is_some_and(|old| old.iter().any(|old| is_within(new, old)))
            }),
            (Value::Object(fields), Value::Object(_)) => {
                // A rule without names is for all objects.
                let is_for_all = |rule: &Value| list(rule, "resourceNames").is_empty();
                (!is_for_all(new) || is_for_all(old))
                    && fields.iter().all(|(key, new)| match key.as_str() {
                        "resourceNames" if is_for_all(old) => true,
                        "verbs" | "apiGroups" | "resources"
                            if list(old, key).contains(&"*".into()) =>
                        {
                            true
                        }
                        "expiresAt" => new.as_str() <= old[key].as_str(),
                        _ => is_within(new, &old[key]),
                    })
            }
            (new, old) => new == old,
        }
    }
    let old = old.unwrap_or(&Value::Null);
    let has_fewer = |pointer: &str| {
        let [new, old] = [object, old].map(|one| one.pointer(pointer).unwrap_or(&Value::Null));
        is_within(new, old)
    };
    let is_disabled = |user: &Value| user["spec"]["disabled"] == true;
    match plural {
        USERS => {
            (is_disabled(object) || (!old.is_null() && !is_disabled(old)))
                && has_fewer("/spec/tokens")
                && has_fewer("/spec/groups")
        }
        ISSUERS | QUOTAS => false,
        _ => !old.is_null() && has_fewer("/rules") && has_fewer("/subjects"),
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
        let text = format!("must give at most {RIGHTS_MAX} single rights: split the role");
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
                "cannot be ServiceAccount beside users or groups: these get rights in the federation, and accounts at the sites. Write two bindings",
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
    for (key, quantity) in object["spec"]["hard"].as_object().into_iter().flatten() {
        let problem = match quota::resource_of(key) {
            Some(resource) if quota::amount(resource, quantity).is_some() => continue,
            Some(_) => format!("{quantity} is not a quantity, such as 8, 500m or 64Gi"),
            None => format!(
                "is not counted by the federation: write requests.cpu, requests.memory, requests.storage, requests.nvidia.com/gpu or the like, pods, {}, or count/PLURAL.GROUP for a custom kind",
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
fn sign(object: &mut Value, old: Option<&Value>, user: &str) {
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

fn built_in(kind: &Kind, name: &str) -> Result<(), ApiError> {
    match kind.plural == CLUSTER_ROLES && roles::built_in(name).is_some() {
        true => Err(ApiError::forbidden(format!(
            "the role {name} is built in and cannot be changed: create one with another name"
        ))),
        false => Ok(()),
    }
}

impl AccessAdmission {
    async fn catch_up(&self) -> Result<(), ApiError> {
        let read = self
            .federation
            .catalog
            .host
            .read_barrier(&[GroupId::META], PATIENCE);
        read.await.map_err(|error| read_error(&error))
    }

    fn count(&self, plural: &str, namespace: &str) -> usize {
        let prefix = format!("{plural}/{namespace}/");
        let part = Part {
            most: 0,
            ..Part::all(&prefix)
        };
        self.federation
            .catalog
            .host
            .list_part(GroupId::META, part)
            .0
            .more
    }

    /// The plural of rights that a deleted namespace would leave to the next one of its name. Roles
    /// and the bindings of ServiceAccounts go with the plain objects.
    fn rights_left(&self, namespace: &str) -> Option<&'static str> {
        let catalog = &self.federation.catalog;
        let has_objects = stored::has_any(catalog, namespace);
        stored_as(Storage::Rights).find(|plural| {
            let all = catalog.read_all::<Value>(GroupId::META, &format!("{plural}/{namespace}/"));
            all.iter().any(|(_, object, _)| match *plural {
                ROLES if has_objects => false,
                ROLE_BINDINGS if has_objects => !is_for_accounts(object),
                _ => true,
            })
        })
    }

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
                self.catch_up().await?;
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

    async fn giving_rights(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        let (namespace, name) = names(object);
        let invalid = |cause| ApiError::invalid(&kind.group, &kind.kind, &name, vec![cause]);
        if !self.federation.all_read(formats::ACCESS) {
            self.catch_up().await?;
        }
        if !takes_away(&kind.plural, old, object)
            && let old @ [_, ..] = &self.federation.not_reading(formats::ACCESS)[..]
        {
            return Err(ApiError::forbidden(format!(
                "users, rights and quotas hold only when every node knows them, and these nodes are too old or have not started yet: {}",
                old.join(", ")
            )));
        }
        if object.to_string().len() > OBJECT_BYTES_MAX {
            return Err(ApiError::too_large(format!(
                "a {} has at most {OBJECT_BYTES_MAX} bytes",
                kind.kind
            )));
        }
        if kind.namespaced
            && old.is_none()
            && self.count(&kind.plural, &namespace) >= OF_NAMESPACE_MAX
        {
            let text = format!("a namespace has at most {OF_NAMESPACE_MAX} {}", kind.plural);
            return Err(ApiError::forbidden(text));
        }
        if kind.namespaced && !krake_model::ids::is_dns_label(&namespace) {
            return Err(invalid(Cause::new(
                "metadata.namespace",
                "cannot be the name of a namespace",
            )));
        }
        match kind.plural.as_str() {
            USERS => check_user(&name, object).map_err(invalid),
            ISSUERS => check_issuer(object).map_err(invalid),
            QUOTAS => {
                // The status is computed, so one that a client sends back is no change.
                object["status"] = old.map_or(Value::Null, |old| old["status"].clone());
                check_quota(object).map_err(invalid)
            }
            ROLES | CLUSTER_ROLES => {
                built_in(kind, &name)?;
                let role: Role = read(object).map_err(invalid)?;
                check_role(&namespace, &role).map_err(invalid)?;
                let exempt =
                    Wanted::new("escalate", rbac::GROUP, &kind.plural).of(&namespace, &name);
                self.check_escalation(exempt, |_| Some(role.rules.into()))
                    .await
            }
            _ => {
                let role = check_binding(&namespace, object, old)
                    .map_err(invalid)?
                    .role_ref;
                if is_for_accounts(object)
                    && !level::Feature::ServiceAccounts.is_allowed(&self.federation.catalog)
                {
                    let text = format!(
                        "a ServiceAccount {}",
                        level::Feature::ServiceAccounts.needs()
                    );
                    return Err(invalid(Cause::new("subjects", text)));
                }
                let plural = if role.kind == "Role" {
                    ROLES
                } else {
                    CLUSTER_ROLES
                };
                let exempt = Wanted::new("bind", rbac::GROUP, plural).of(&namespace, &role.name);
                self.check_escalation(exempt, |known| known.role(&namespace, &role))
                    .await
            }
        }
    }
}

#[async_trait]
impl Admission for AccessAdmission {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        subresource: &str,
        dry_run: bool,
    ) -> Result<(), ApiError> {
        let ((namespace, name), caller) = (names(object), Caller::current());
        // A server-side apply is a patch, also if it creates the object.
        if let (Some(caller), None) = (&caller, old) {
            caller
                .require(&Wanted::new("create", &kind.group, &kind.plural).of(&namespace, &name))?;
        }
        frozen::check(&self.federation.catalog, kind, object).await?;
        let invalid = |cause| ApiError::invalid(&kind.group, &kind.kind, &name, vec![cause]);
        if kind.plural == "applications" && subresource.is_empty() {
            // A client without this right sees `(hidden)` for the values, and would write that
            // back.
            if let (Some(caller), true) = (&caller, old.is_some_and(secrets::has_secrets)) {
                caller.require(&reading_secrets(&namespace))?;
            }
            plain::application(&self.federation.catalog, old, object).map_err(invalid)?;
        }
        self.inner
            .admit(kind, old, object, subresource, dry_run)
            .await?;
        moves::check_level(&self.federation, &kind.plural, object).map_err(invalid)?;
        let has_quota = || self.store.quotas.apply_to(&namespace);
        ignored::check(&self.federation.catalog, has_quota, old, object).map_err(invalid)?;
        if dry_run {
            self.store.check_share(kind, old, object)?;
        }
        match kind.plural.as_str() {
            "namespaces" if shares::is_exempt(object) && !old.is_some_and(shares::is_exempt) => {
                // An exemption is a decision about limits, as a quota is.
                let wanted = Wanted::new("update", "", QUOTAS);
                caller.map_or(Ok(()), |caller| caller.require(&wanted))
            }
            "applications" => {
                if let Some(caller) = caller.filter(|_| self.federation.has_access()) {
                    sign(object, old, &caller.principal.name);
                }
                let app = AppKey::new(namespace, &name);
                moves::check(&self.federation, &app, old, object).map_err(invalid)?;
                let change = (old.unwrap_or(&Value::Null), &*object);
                let fault = jobs::new_fault(&self.federation.catalog, change.0, change.1);
                fault.map_or(Ok(()), Err).map_err(invalid)?;
                let early = traffic::early_offer(&self.federation, change.0, change.1);
                early.map_or(Ok(()), Err).map_err(invalid)?;
                traffic::claim(&self.federation, &app.namespace, change, dry_run, invalid).await?;
                let refusal = dry_run.then(|| self.store.quotas.refusal(&app, object));
                refusal
                    .flatten()
                    .map_or(Ok(()), |why| Err(ApiError::forbidden(why)))
            }
            plural if kind_of_plural(plural).is_some() => {
                let parts = (&self.federation, &self.inner.defaults, &*self.store.quotas);
                plain::admit(parts, kind, old, object, dry_run).await
            }
            plural
                if descriptor(plural).is_some_and(|kind| kind.format == Some(formats::ACCESS)) =>
            {
                self.giving_rights(kind, old, object).await
            }
            _ => Ok(()),
        }
    }

    async fn warnings(&self, kind: &Kind, old: Option<&Value>, object: &Value) -> Vec<Cause> {
        if kind_of_plural(&kind.plural).is_some() {
            let mut warnings = plain::warnings(&self.federation, object);
            warnings.extend(traffic::of_object(&self.federation, object));
            warnings.extend(ingresses::unpublished(&self.federation, old, object).await);
            return warnings;
        }
        let mut warnings = self.inner.warnings(kind, old, object).await;
        if kind.plural == "applications" && old.is_none_or(|old| old["spec"] != object["spec"]) {
            let (namespace, name) = names(object);
            let app = AppKey::new(namespace, name);
            let mut about_traffic = traffic::warnings(&self.federation, &app, object);
            about_traffic.extend(crate::admission::several::warnings(
                &self.federation,
                &app,
                old,
                object,
            ));
            let lacking = || full_names::expected(&self.federation, &app, &spec_of(object).0);
            let about_names = full_names::warnings(
                &self.federation,
                &app.namespace,
                manifests_of(object),
                lacking,
            );
            let sites = (self.find_claims)(app.clone(), Claims::of(manifests_of(object))).await;
            let about_data = moves::warnings(
                old,
                object,
                &sites,
                &volumes::kept_in(&self.federation.catalog, &app.namespace),
            );
            warnings.extend(
                about_data
                    .into_iter()
                    .chain(about_traffic)
                    .chain(about_names)
                    .chain(traffic::awaited(object))
                    .chain(self.store.quotas.uncounted(object))
                    .map(|warning| Cause::new("spec", warning)),
            );
        }
        warnings
    }

    fn never(&self, kind: &Kind, verb: &str, subresource: &str) -> Option<String> {
        self.inner.never(kind, verb, subresource)
    }

    async fn admit_delete(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        let (catalog, (_, name)) = (&self.federation.catalog, names(object));
        if kind.plural == "namespaces" {
            // Its plain objects may have been written a moment ago.
            let groups = [catalog.group_of(&app_of(&name))];
            let read = catalog.host.read_barrier(&groups, PATIENCE).await;
            read.map_err(|error| read_error(&error))?;
        }
        frozen::check(catalog, kind, object).await?;
        self.inner.admit_delete(kind, object).await?;
        match kind.plural.as_str() {
            "applications" => return plain::check_deletion(catalog, object),
            plural if kind_of_plural(plural).is_some() => {
                return plain::check_not_derived(catalog, kind, object);
            }
            _ => {}
        }
        if kind.plural == "namespaces"
            && let Some(volume) = volumes::kept_in(catalog, &name)
                .next()
                .map(|one| one.name())
        {
            return Err(ApiError::forbidden(format!(
                "the namespace {name} has kept volumes, such as {volume}: `krakectl get volumes -n {name}` lists them, and deleting them deletes their data"
            )));
        }
        if kind.plural == "namespaces"
            && let Some(plural) = self.rights_left(&name)
        {
            return Err(ApiError::forbidden(format!(
                "the namespace {name} has {plural}: delete them first with `kubectl delete {} --all -n {name}`",
                Vec::from_iter(stored_as(Storage::Rights)).join(",")
            )));
        }
        built_in(kind, &name)
    }

    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        if kind_of_plural(&kind.plural).is_some() {
            return plain::hold(object, options);
        }
        let mut hold = self.inner.hold(kind, object, options)?;
        if kind.plural == "namespaces"
            && stored::has_any(&self.federation.catalog, &names(object).1)
        {
            hold.finalizers.push(shipped::FINALIZER.to_owned());
        }
        Ok(hold)
    }
}
