//! Checks deletions, and says what they wait for.

use krake_access::rbac::Wanted;
use krake_kube_api::service::OF_COLLECTION;
use krake_kube_api::{ApiError, Hold, Kind};
use krake_kube_kinds::object::name;
use krake_model::Viewed as _;
use krake_model::command::Action;
use krake_model::keys::{FINALIZER, FORCED, MEMBER_FINALIZER};
use krake_model::kinds::{Storage, stored_as};
use krake_model::plain::{APP, app_of};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::access::{LIMIT_RANGES, QUOTAS, ROLE_BINDINGS, ROLES};
use krake_node_catalog::{records, tenants, volumes};
use krake_plain::garbage::{self, ORPHAN};
use krake_plain::rights::is_for_accounts;
use serde_json::Value;

use super::namespaces::takes_quotas;
use super::{Checks, Class, forbid, frozen, metrics, namespaces, plain, rbac, transfers};
use crate::access::Caller;
use crate::stored;

fn is_forced(options: &Value) -> bool {
    options["gracePeriodSeconds"] == 0
}

/// What the deletion of an object waits for, whatever else the catalog has.
///
/// # Errors
/// When the options would leave objects at the sites.
pub fn hold(class: Class, object: &Value, options: &Value) -> Result<Hold, ApiError> {
    let orphans = garbage::asks_to_orphan(options);
    match class {
        Class::Plain | Class::Custom => crate::plain::hold(object, options),
        Class::Application if orphans => Err(ApiError::forbidden(
            "an application cannot be deleted without its objects at the sites: leave `--cascade=orphan` out",
        )),
        Class::Volume
            if options[OF_COLLECTION] == true && object["spec"]["reason"] == "Unowned" =>
        {
            Err(ApiError::forbidden(format!(
                "no manifest has the claim of the volume {}, so it is deleted only by its name",
                name(object)
            )))
        }
        Class::Site => Ok(Hold {
            // Sites that joined with an older version do not have it.
            finalizers: vec![MEMBER_FINALIZER.to_owned()],
            annotations: Vec::from_iter(
                is_forced(options).then(|| (FORCED.to_owned(), "true".to_owned())),
            ),
            ..Hold::default()
        }),
        _ => Ok(Hold::default()),
    }
}

/// The name of an application in a namespace, other than those that run its plain objects.
fn application_in(catalog: &Catalog, namespace: &str) -> Option<String> {
    let prefix = format!("applications/{namespace}/");
    let groups = catalog.shard_groups().into_iter();
    let all = groups.flat_map(|group| catalog.list(group, &prefix));
    let names = all.map(|(key, _)| records::object_names(&key).1);
    let mut names = names.filter(|name| !name.starts_with(krake_model::plain::JOB_PREFIX));
    names.find(|name| name != APP || !stored::has_application(catalog, namespace))
}

impl Checks {
    pub(super) async fn deletion(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        let (catalog, name) = (self.catalog(), name(object));
        if Class::of(kind) == Class::Namespace {
            // Its plain objects may have been written or frozen a moment ago.
            self.catch_up(&[catalog.group_of(&app_of(name))]).await?;
        }
        frozen::check(catalog, kind, object).await?;
        match Class::of(kind) {
            Class::Application => {
                forbid(transfers::protection(object))?;
                plain::check_deletion(catalog, object)
            }
            Class::Plain => plain::check_not_derived(catalog, kind, object),
            Class::Definition => self.require_unused(name, "Delete them first").await,
            Class::Access => rbac::built_in(kind, name),
            Class::Namespace => {
                // Its users must not end a suspension or a constraint by creating it again.
                let is_restricted = tenants::suspension(object).is_some()
                    || object.view().has(krake_model::keys::REQUIRE);
                let caller = Caller::current().filter(|_| is_restricted);
                caller.map_or(Ok(()), |it| it.require(&Wanted::new("update", "", QUOTAS)))?;
                self.namespace_deletion(name)
            }
            Class::Site => forbid(self.federation.may_leave(name).err()),
            Class::Volume => forbid(volumes::protection(catalog, object)),
            Class::Custom | Class::Metric | Class::PlacementDefaults | Class::ReadOnly => Ok(()),
        }
    }

    fn namespace_deletion(&self, name: &str) -> Result<(), ApiError> {
        let catalog = self.catalog();
        namespaces::admit_delete(name, application_in(catalog, name).as_deref())?;
        if let Some(volume) = volumes::kept_in(catalog, name).next().map(|one| one.name()) {
            return Err(ApiError::forbidden(format!(
                "the namespace {name} has kept volumes, such as {volume}: {} lists them, and `krakectl namespace purge {name}` deletes it with their data",
                app_of(name).command(Action::Volumes)
            )));
        }
        forbid(self.rights_left(name).map(|plural| {
            format!(
                "the namespace {name} has {plural}: delete them first with `kubectl delete {plural} --all -n {name}`, or all at once with `krakectl namespace purge {name}`"
            )
        }))
    }

    /// The plural of rights that a deleted namespace would leave to the next one of its name. Roles
    /// and the bindings of ServiceAccounts go with the plain objects. Quotas go with the namespace
    /// if the caller may delete them.
    fn rights_left(&self, namespace: &str) -> Option<&'static str> {
        let catalog = &self.federation.catalog;
        let has_objects = stored::has_any(catalog, namespace);
        let deleting = Wanted::new("delete", "", QUOTAS).of(namespace, "");
        let quotas_go = takes_quotas(catalog, namespace)
            && Caller::current().is_none_or(|caller| caller.may(&deleting));
        stored_as(Storage::Rights).find(|plural| {
            let all = catalog.read_all(&records::objects(plural, namespace));
            all.iter().any(|(_, object, _)| match *plural {
                QUOTAS | LIMIT_RANGES => !quotas_go,
                ROLES if has_objects => false,
                ROLE_BINDINGS if has_objects => !is_for_accounts(object),
                _ => true,
            })
        })
    }

    /// Like [`hold`], with what depends on other objects.
    pub(super) fn held(
        &self,
        class: Class,
        object: &Value,
        options: &Value,
    ) -> Result<Hold, ApiError> {
        let mut hold = hold(class, object, options)?;
        if class == Class::Metric && !is_forced(options) {
            let users = |metric: &str| self.federation.users_of_metric(metric);
            metrics::admit_delete(object, &self.federation.definitions(), users)?;
        } else if class == Class::Namespace {
            let is_exported =
                krake_workload::list(&object["spec"], "finalizers").contains(&"kubernetes".into());
            let has = |plural| {
                !(self
                    .catalog()
                    .entries(&records::objects(plural, name(object))))
                .is_empty()
            };
            if stored::has_any(self.catalog(), name(object))
                || has(QUOTAS)
                || has(LIMIT_RANGES)
                || is_exported
            {
                hold.finalizers.push(FINALIZER.to_owned());
            }
        } else if matches!(class, Class::Plain | Class::Custom) && garbage::asks_to_orphan(options)
        {
            hold.finalizers.push(orphaning(object)?);
        }
        Ok(hold)
    }
}

/// The finalizer that keeps the dependents of a plain object.
fn orphaning(object: &Value) -> Result<String, ApiError> {
    if object.view().is_deleted() && !garbage::is_orphaning(object) {
        return Err(ApiError::forbidden(format!(
            "{} is already being deleted with its dependents: to keep one, remove its ownerReferences",
            krake_workload::title(object)
        )));
    }
    Ok(ORPHAN.to_owned())
}
