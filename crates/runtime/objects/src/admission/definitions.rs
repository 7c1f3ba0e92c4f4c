//! Checks the writes of CustomResourceDefinitions, and of objects that name their kinds.

use krake_access::quota::counted_kind;
use krake_access::rbac::Wanted;
use krake_kube_api::{ApiError, Cause};
use krake_kube_kinds::definitions;
use krake_kube_kinds::object::{name, text};
use krake_model::keys::{COMPATIBLE, OPTIONAL};
use krake_model::kinds::{CRDS, EXTENSIONS};
use krake_model::plain::is_custom_group;
use krake_model::{GroupId, Viewed as _};
use krake_node_catalog::custom;
use krake_node_catalog::kinds::custom::served;
use krake_workload::list;
use serde_json::Value;

use super::{Checks, Write, releases};
use crate::access::Caller;

/// The most bytes of a definition. It has to fit into one command.
const BYTES_MAX: usize = 1536 * 1024;
/// The most bytes of all definitions. They are in the meta group, and every node parses them.
const ALL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The most definitions. Each adds rules to the roles that requests are checked with.
const COUNT_MAX: usize = 500;

/// The errors in a definition, and in its change.
fn faults(old: Option<&Value>, definition: &Value) -> Vec<Cause> {
    let mut causes = definitions::check(definition);
    if !is_custom_group(text(definition, "/spec/group")) {
        let why = "must be a domain, and not a group of Kubernetes or Krake";
        causes.push(Cause::new("spec.group", why));
    }
    let optional = definition.view().annotation(OPTIONAL);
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
        None if new.view().is_marked(COMPATIBLE) => None,
        None => Some(format!(
            "Delete them first. If the new definition suits them, say so with `kubectl annotate crd {} {COMPATIBLE}=true`, and apply it again",
            name(new)
        )),
    }
}

/// Checks and completes a definition.
pub(super) fn schema(write: &mut Write<'_>) -> Result<(), ApiError> {
    write.refuse(faults(write.old, write.object))?;
    definitions::establish(write.object);
    Ok(())
}

/// Warns of the versions of a definition that are not served.
pub(super) fn warning(definition: &Value) -> Option<String> {
    let is_cut = definitions::needs_conversion(definition)
        && list(&definition["spec"], "versions").len() > 1;
    match &served(definition)[..] {
        [only] if is_cut => Some(format!(
            "{}: only {} is served, because the federation calls no conversion webhook",
            name(definition),
            only.version
        )),
        _ => None,
    }
}

impl Checks {
    /// Refuses a write to a definition that has objects.
    pub(super) async fn require_unused(&self, name: &str, advice: &str) -> Result<(), ApiError> {
        self.catch_up(&self.catalog().shard_groups()).await?;
        custom::example(self.catalog(), name).map_or(Ok(()), |example| {
            Err(ApiError::forbidden(format!(
                "the definition {name} has objects, such as {example}: `kubectl get {name} -A` lists them. {advice}"
            )))
        })
    }

    /// Checks that a definition fits beside the others.
    pub(super) fn definition_limits(&self, definition: &Value) -> Result<(), ApiError> {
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

    pub(super) async fn definition_contents(&self, write: &mut Write<'_>) -> Result<(), ApiError> {
        let (old, new) = (write.old, &mut *write.object);
        let changed = old.filter(|old| old["spec"] != new["spec"]);
        let conflict = changed.and_then(|old| conflict_with_objects(old, new));
        if let (Some(_), Some(Value::Object(all))) =
            (changed, new.pointer_mut("/metadata/annotations"))
        {
            // The confirmation of the administrator holds for one change.
            all.remove(COMPATIBLE);
        }
        match conflict {
            Some(advice) => self.require_unused(name(new), &advice).await,
            None => Ok(()),
        }
    }

    /// Refuses a new limit for a kind that is not defined: it would count nothing.
    pub(super) async fn require_counted_kinds(&self, write: &Write<'_>) -> Result<(), ApiError> {
        let (old, quota) = (write.old, &*write.object);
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
                return Err(write.invalid(cause));
            }
        }
        Ok(())
    }

    /// Checks the kinds in a Secret that has a Helm release.
    pub(super) fn release(&self, secret: &Value) -> Result<(), ApiError> {
        releases::check(&self.registry, secret, |name| {
            let creating = Wanted::new("create", EXTENSIONS, CRDS).of("", name);
            custom::outline(self.catalog(), name).is_some()
                || Caller::current().is_none_or(|caller| caller.may(&creating))
        })
    }
}
