//! Checks the writes of CustomResourceDefinitions, of their objects and of Helm's releases.
//!
//! The other checks know a kind by its plural alone, so no custom kind may reach them.

use std::sync::Arc;

use async_trait::async_trait;
use krake_access::quota::counted_kind;
use krake_access::rbac::Wanted;
use krake_kube_api::{Admission, ApiError, Cause, Hold, Kind, Registry};
use krake_kube_kinds::definitions;
use krake_kube_kinds::object::{name, text};
use krake_model::GroupId;
use krake_model::kinds::{CRDS, EXTENSIONS};
use krake_model::plain::is_custom_group;
use krake_workload::custom::{OPTIONAL, is_marked_optional};
use krake_workload::list;
use serde_json::{Value, json};

use super::Caller;
use super::admission::AccessAdmission;
use crate::admission::{STATUS_IS_OURS, ignored};
use crate::catalog::{Catalog, PATIENCE};
use crate::custom;
use crate::kinds::access::QUOTAS;
use crate::kinds::custom::served;
use crate::kinds::resource;
use crate::level::Feature;
use crate::plain::{admission as plain, releases};
use crate::store::read_error;

/// With this annotation set to `"true"`, an administrator says that the new spec of a definition
/// suits the objects that exist.
const COMPATIBLE: &str = "krake.dev/compatible";
/// The most bytes of a definition. It has to fit into one command.
const BYTES_MAX: usize = 1536 * 1024;
/// The most bytes of all definitions. They are in the meta group, and every node parses them.
const ALL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The most definitions. Each adds rules to the roles that requests are checked with.
const COUNT_MAX: usize = 500;

/// Adds the checks for custom kinds to all others.
#[derive(Debug)]
pub struct CustomAdmission {
    /// The other checks.
    pub inner: AccessAdmission,
    /// The kinds that the API serves.
    pub registry: Arc<Registry>,
}

/// The errors in a definition, and in its change.
fn faults(old: Option<&Value>, definition: &Value) -> Vec<Cause> {
    let mut causes = definitions::check(definition);
    if !is_custom_group(text(definition, "/spec/group")) {
        let why = "must be a domain, and not a group of Kubernetes or Krake";
        causes.push(Cause::new("spec.group", why));
    }
    let optional = definition["metadata"]["annotations"][OPTIONAL].as_str();
    if optional.is_some_and(|value| !matches!(value, "true" | "false")) {
        let field = format!("metadata.annotations[{OPTIONAL}]");
        causes.push(Cause::new(field, "must be \"true\" or \"false\""));
    }
    for (field, at) in [
        ("spec.scope", "/spec/scope"),
        ("spec.names.kind", "/spec/names/kind"),
    ] {
        if old.is_some_and(|old| text(old, at) != text(definition, at)) {
            let why = "cannot be changed: delete the definition, and create it again";
            causes.push(Cause::new(field, why));
        }
    }
    causes
}

/// Why a definition cannot get this spec while it has objects.
fn conflict_with_objects(old: &Value, new: &Value) -> Option<String> {
    let versions = |one: &Value| Vec::from_iter(served(one).into_iter().map(|kind| kind.version));
    let kept = versions(new);
    match versions(old).into_iter().find(|one| !kept.contains(one)) {
        Some(lost) => Some(format!("Delete them before you remove the version {lost}")),
        None if new["metadata"]["annotations"][COMPATIBLE] == "true" => None,
        None => Some(format!(
            "Delete them first. If the new definition suits them, say so with `kubectl annotate crd {} {COMPATIBLE}=true`, and apply it again",
            name(new)
        )),
    }
}

impl CustomAdmission {
    const fn catalog(&self) -> &Catalog {
        &self.inner.federation.catalog
    }

    async fn catch_up(&self, groups: &[GroupId]) -> Result<(), ApiError> {
        let read = self.catalog().host.read_barrier(groups, PATIENCE).await;
        read.map_err(|error| read_error(&error))
    }

    /// Refuses a write to a definition that has objects.
    async fn require_unused(&self, name: &str, advice: &str) -> Result<(), ApiError> {
        self.catch_up(&self.catalog().shard_groups()).await?;
        custom::example(self.catalog(), name).map_or(Ok(()), |example| {
            Err(ApiError::forbidden(format!(
                "the definition {name} has objects, such as {example}: `kubectl get {name} -A` lists them. {advice}"
            )))
        })
    }

    /// Checks that a definition fits beside the others.
    fn check_room(&self, definition: &Value) -> Result<(), ApiError> {
        let mut others = custom::definitions(self.catalog());
        others.retain(|(other, _)| other != name(definition));
        let bytes = definition.to_string().len();
        let all = bytes
            + others
                .iter()
                .map(|(_, entry)| entry.value.len())
                .sum::<usize>();
        if bytes > BYTES_MAX {
            return Err(ApiError::too_large(format!(
                "the definition has {bytes} bytes, the limit is {BYTES_MAX}: leave out its descriptions, or the versions that are not used"
            )));
        }
        if all > ALL_BYTES_MAX || others.len() >= COUNT_MAX {
            return Err(ApiError::forbidden(format!(
                "a federation has at most {COUNT_MAX} definitions with {ALL_BYTES_MAX} bytes together: delete those that have no objects"
            )));
        }
        let [group, kind] = ["/spec/group", "/spec/names/kind"].map(|at| text(definition, at));
        let is_namesake = |other: &&String| {
            other.ends_with(group)
                && custom::outline(self.catalog(), other)
                    .is_some_and(|one| one.qualified_kind() == format!("{kind}.{group}"))
        };
        let namesake = others.iter().map(|(other, _)| other).find(is_namesake);
        namesake.map_or(Ok(()), |other| {
            let text = format!("{other} defines the kind {kind} already: delete that one first");
            Err(ApiError::forbidden(text))
        })
    }

    async fn definition(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        // The level may have risen a moment ago.
        self.catch_up(&[GroupId::META]).await?;
        if !Feature::CustomResources.is_allowed(self.catalog()) {
            let needs = Feature::CustomResources.needs();
            return Err(ApiError::forbidden(format!("a {} {needs}", kind.kind)));
        }
        let causes = faults(old, new);
        if !causes.is_empty() {
            return Err(ApiError::invalid(
                &kind.group,
                &kind.kind,
                name(new),
                causes,
            ));
        }
        definitions::establish(new);
        self.check_room(new)?;
        let changed = old.filter(|old| old["spec"] != new["spec"]);
        let conflict = changed.and_then(|old| conflict_with_objects(old, new));
        if let (Some(_), Some(Value::Object(all))) =
            (changed, new.pointer_mut("/metadata/annotations"))
        {
            // The word of the administrator holds for one change.
            all.remove(COMPATIBLE);
        }
        match conflict {
            Some(advice) => self.require_unused(name(new), &advice).await,
            None => Ok(()),
        }
    }

    /// Refuses a new limit for a kind that is not defined: it would count nothing.
    async fn quota(&self, kind: &Kind, old: Option<&Value>, quota: &Value) -> Result<(), ApiError> {
        let keys = quota["spec"]["hard"]
            .as_object()
            .into_iter()
            .flat_map(|all| all.keys());
        let keys = keys.filter(|key| old.is_none_or(|old| old["spec"]["hard"][key].is_null()));
        let counted: Vec<_> = keys
            .filter_map(|key| Some((key, counted_kind(key)?)))
            .collect();
        for (key, counted) in counted {
            self.catch_up(&[GroupId::META]).await?;
            if custom::outline(self.catalog(), counted).is_none() {
                let why = "is not counted by the federation: `kubectl get crd` has no such kind";
                let cause = Cause::new(format!("spec.hard[{}]", key.escape_debug()), why);
                return Err(ApiError::invalid(
                    &kind.group,
                    &kind.kind,
                    name(quota),
                    vec![cause],
                ));
            }
        }
        Ok(())
    }

    fn release(&self, secret: &Value) -> Result<(), ApiError> {
        releases::check(&self.registry, secret, |name| {
            let creating = Wanted::new("create", EXTENSIONS, CRDS).of("", name);
            custom::outline(self.catalog(), name).is_some()
                || Caller::current().is_none_or(|caller| caller.may(&creating))
        })
    }
}

#[async_trait]
impl Admission for CustomAdmission {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        subresource: &str,
        dry_run: bool,
    ) -> Result<(), ApiError> {
        let all = &self.inner;
        if !is_custom_group(&kind.group) {
            all.admit(kind, old, object, subresource, dry_run).await?;
            return match kind.plural.as_str() {
                CRDS => self.definition(kind, old, object).await,
                QUOTAS => self.quota(kind, old, object).await,
                "secrets" if old.is_none() => self.release(object),
                _ => Ok(()),
            };
        }
        if subresource == "status" {
            return Err(ApiError::forbidden(STATUS_IS_OURS));
        }
        // A server-side apply is a patch, also if it creates the object.
        if let (Some(caller), None) = (Caller::current(), old) {
            let creating = Wanted::new("create", &kind.group, &kind.plural);
            caller.require(&creating.of(text(object, "/metadata/namespace"), name(object)))?;
        }
        let invalid = |cause| ApiError::invalid(&kind.group, &kind.kind, name(object), vec![cause]);
        ignored::check_custom_limits(old, object).map_err(invalid)?;
        if dry_run {
            all.store.check_share(kind, old, object)?;
        }
        let parts = (&all.federation, &all.inner.defaults, &*all.store.quotas);
        plain::admit(parts, kind, old, object, dry_run).await
    }

    async fn warnings(&self, kind: &Kind, old: Option<&Value>, object: &Value) -> Vec<Cause> {
        let warning = |text| Cause::new("spec", text);
        if is_custom_group(&kind.group) {
            let mut warnings = plain::warnings(&self.inner.federation, object);
            let known = custom::outline(self.catalog(), &resource(kind));
            let is_optional = known.is_some_and(|one| one.annotation(OPTIONAL) == Some("true"));
            if old.is_none() && !is_optional && !is_marked_optional(object) {
                let spec = json!({"source": {"manifests": [object]}});
                let application = json!({"metadata": object["metadata"], "spec": spec});
                let uncounted = self.inner.store.quotas.uncounted(&application);
                warnings.extend(uncounted.into_iter().map(warning));
            }
            return warnings;
        }
        if kind.plural == CRDS
            && definitions::needs_conversion(object)
            && list(&object["spec"], "versions").len() > 1
            && let [only] = &served(object)[..]
        {
            return vec![warning(format!(
                "{}: only {} is served, because the federation calls no conversion webhook",
                name(object),
                only.version
            ))];
        }
        self.inner.warnings(kind, old, object).await
    }

    fn never(&self, kind: &Kind, verb: &str, subresource: &str) -> Option<String> {
        match is_custom_group(&kind.group) && subresource.is_empty() {
            true => None,
            false => self.inner.never(kind, verb, subresource),
        }
    }

    async fn admit_delete(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        match kind.plural.as_str() {
            _ if is_custom_group(&kind.group) => Ok(()),
            CRDS => self.require_unused(name(object), "Delete them first").await,
            _ => self.inner.admit_delete(kind, object).await,
        }
    }

    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        match is_custom_group(&kind.group) {
            true => plain::hold(object, options),
            false => self.inner.hold(kind, object, options),
        }
    }
}
