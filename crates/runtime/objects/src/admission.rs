//! Admission: one ordered list of checks for each write of an API object, whatever its kind.
//!
//! Writes, dry runs and plans all go through [`Checks::run`]. Each check matches on the [`Class`]
//! of the kind, so that a new class has to be decided on in all of them.

mod contents;
mod definitions;
pub mod deletion;
pub mod full_names;
mod ignored;
mod ingresses;
mod job_counts;
mod jobs;
mod labels;
mod metrics;
pub mod moves;
pub mod namespaces;
mod plain;
mod plain_limits;
mod policy;
pub mod rbac;
pub mod releases;
pub mod schema;
mod sealed;
pub mod several;
mod tenancy;
pub mod traffic;
pub mod transfers;
pub mod warnings;

use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use krake_kube_api::{Admission, ApiError, Cause, Hold, Kind, Registry};
use krake_kube_kinds::object::{name, text};
use krake_model::decision::Target;
use krake_model::kinds::{CRDS, descriptor};
use krake_model::plain::{is_custom_group, kind_of_plural};
use krake_model::{AppKey, GroupId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::{METRICS, PLACEMENT_DEFAULTS};
use krake_node_catalog::{frozen, records, volumes};
use krake_node_federation::federation::Federation;
use krake_spec::Defaults;
use krake_workload::data::Claims;
use krake_workload::hosts;
use krake_workload::restricted;
use serde_json::Value;

use self::schema::Rules;
use crate::access::Caller;
use crate::store::{CatalogStore, read_error};
use crate::stored;

/// The advice for a client that wants to create a site.
const SITES_JOIN: &str = "sites are made by joining: krakectl token create, then krake-node join";
/// The error for a client that writes a Volume.
const SITES_KEEP: &str =
    "volumes are written by the sites that keep them, and can only be read and deleted";
/// The error for a client that writes a status.
const STATUS_IS_OURS: &str = "the status is written by the federation only";

/// The kinds that have the same checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Application.
    Application,
    /// The built-in kinds of plain objects.
    Plain,
    /// Custom kinds. They may have the plural of any other kind.
    Custom,
    /// CustomResourceDefinition.
    Definition,
    /// Users, issuers, roles, bindings and quotas.
    Access,
    /// Namespace.
    Namespace,
    /// Site.
    Site,
    /// Metric.
    Metric,
    /// PlacementDefaults.
    PlacementDefaults,
    /// Volume.
    Volume,
    /// The kinds that clients only read.
    ReadOnly,
}

impl Class {
    /// The class of a kind.
    pub fn of(kind: &Kind) -> Self {
        match kind.plural.as_str() {
            _ if is_custom_group(&kind.group) => Self::Custom,
            "applications" => Self::Application,
            CRDS => Self::Definition,
            "namespaces" => Self::Namespace,
            "sites" => Self::Site,
            METRICS => Self::Metric,
            PLACEMENT_DEFAULTS => Self::PlacementDefaults,
            volumes::PLURAL => Self::Volume,
            plural if kind_of_plural(plural).is_some() => Self::Plain,
            plural if descriptor(plural).is_some_and(|kind| kind.is_for_access) => Self::Access,
            _ => Self::ReadOnly,
        }
    }
}

/// What becomes of a write that passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It is stored.
    Store,
    /// It is only answered.
    DryRun,
    /// A dry run that viewers may ask for too, and whose pin need not say yet what becomes of data.
    Plan,
}

/// An object that a client wants to write.
#[derive(Debug)]
pub struct Write<'a> {
    /// Its kind.
    pub kind: &'a Kind,
    /// The object that it replaces.
    pub old: Option<&'a Value>,
    /// The object. The checks complete it.
    pub object: &'a mut Value,
    /// What becomes of it.
    pub mode: Mode,
}

impl Write<'_> {
    fn class(&self) -> Class {
        Class::of(self.kind)
    }

    fn namespace(&self) -> &str {
        text(self.object, "/metadata/namespace")
    }

    fn name(&self) -> &str {
        name(self.object)
    }

    fn app(&self) -> AppKey {
        AppKey::new(self.namespace(), self.name())
    }

    /// The old object, or null.
    fn before(&self) -> &Value {
        self.old.unwrap_or(&Value::Null)
    }

    fn invalid(&self, cause: Cause) -> ApiError {
        ApiError::invalid(&self.kind.group, &self.kind.kind, self.name(), vec![cause])
    }

    /// Fails if there are such faults.
    fn refuse(&self, causes: impl IntoIterator<Item = Cause>) -> Result<(), ApiError> {
        let (kind, causes) = (self.kind, Vec::from_iter(causes));
        match causes.is_empty() {
            true => Ok(()),
            false => Err(ApiError::invalid(
                &kind.group,
                &kind.kind,
                self.name(),
                causes,
            )),
        }
    }
}

pub use self::job_counts::JobCounts;

/// Finds the backends that have the claims that an application only names.
pub type FindClaims = dyn Fn(AppKey, Claims) -> BoxFuture<'static, Vec<Target>> + Send + Sync;

/// The admission of one node.
pub struct Checks {
    /// The federation.
    pub federation: Federation,
    /// The store, which knows shares and quotas.
    pub store: Arc<CatalogStore>,
    /// The kinds that the API serves.
    pub registry: Arc<Registry>,
    /// This node's defaults.
    pub defaults: Defaults,
    /// Asks the sites for claims.
    pub find_claims: Box<FindClaims>,
    /// The Jobs of the namespaces that have just got one.
    pub job_counts: JobCounts,
}

impl Checks {
    /// Checks and completes a write.
    ///
    /// # Errors
    /// The refusal of the first check that it fails.
    pub async fn run(&self, mut write: Write<'_>) -> Result<(), ApiError> {
        rbac::permissions(&write)?;
        frozen::check(self.catalog(), write.kind, write.object).await?;
        self.schema(&mut write)?;
        self.tenancy(&mut write)?;
        self.contents(&mut write).await?;
        self.note_job(&mut write);
        self.quota(&write).await?;
        if write.mode != Mode::Store && matches!(write.class(), Class::Plain | Class::Custom) {
            crate::store::notes::hide(&write.kind.plural, write.object);
        }
        // This comes last, because it writes to the catalog.
        self.claim_hosts(&write).await
    }

    const fn catalog(&self) -> &Catalog {
        &self.federation.catalog
    }

    async fn catch_up(&self, groups: &[GroupId]) -> Result<(), ApiError> {
        let read = self.catalog().catch_up(groups).await;
        read.map_err(|error| read_error(&error))
    }

    /// Checks the form and the size of an object. The later checks rely on these limits.
    fn schema(&self, write: &mut Write<'_>) -> Result<(), ApiError> {
        use Class::*;
        let rules = Rules {
            definitions: self.federation.definitions(),
            defaults: &self.defaults,
        };
        match write.class() {
            Application => {
                let is_of_job = write.app().is_job();
                write.refuse(labels::faults(write.before(), write.object, is_of_job))?;
                let composed = plain::application(self.catalog(), write.old, write.object);
                write.refuse(composed.err())?;
                write.refuse(contents::new_encrypted(write.before(), write.object))?;
                rules.check(Application, write.old, write.object)
            }
            Plain | Custom => plain::schema(self.catalog(), write),
            Definition => definitions::schema(write),
            Access => rbac::schema(write),
            Volume => Err(ApiError::method_not_allowed(SITES_KEEP)),
            class @ (Namespace | Site | Metric | PlacementDefaults | ReadOnly) => {
                rules.check(class, write.old, write.object)
            }
        }
    }

    /// Checks what an object would do, beside all others in the federation.
    async fn contents(&self, write: &mut Write<'_>) -> Result<(), ApiError> {
        use Class::*;
        let has_quota = || self.store.quotas.apply_to(write.namespace());
        write.refuse(ignored::check(has_quota, write.old, write.object).err())?;
        write.refuse(sealed::fault(write))?;
        match write.class() {
            Application => {
                if let Some(caller) = Caller::current() {
                    rbac::sign(write.object, write.old, &caller.principal.name);
                }
                let (namespace, name) = plain::names(write.object);
                let key = records::history_key(&AppKey::new(namespace, name));
                let history = || Some(self.catalog().read(&key)?.0);
                restricted::note_earlier(write.old.unwrap_or(&Value::Null), write.object, history);
                write.refuse(moves::check(&self.federation, write).err())?;
                write.refuse(jobs::new_fault(write.before(), write.object))
            }
            Plain | Custom => self.plain_contents(write),
            Definition => self.definition_contents(write).await,
            Access => self.access_contents(write).await,
            Namespace | Site | Metric | PlacementDefaults | Volume | ReadOnly => Ok(()),
        }
    }

    /// Checks shares, quotas and limits. For a write that is stored, the store claims its share and
    /// the quota of an Application instead, so that concurrent writes keep them too.
    async fn quota(&self, write: &Write<'_>) -> Result<(), ApiError> {
        use Class::*;
        let is_dry = write.mode != Mode::Store;
        if is_dry {
            self.store
                .check_share(write.kind, write.old, write.object)?;
        }
        match write.class() {
            Application if is_dry => forbid(self.store.quotas.refusal(&write.app(), write.object)),
            Plain | Custom => {
                plain_limits::check(
                    self.catalog(),
                    (&self.store.quotas, &self.job_counts),
                    write,
                )
                .await
            }
            Definition => self.definition_limits(write.object),
            Access => self.access_limits(write),
            Application | Namespace | Site | Metric | PlacementDefaults | Volume | ReadOnly => {
                Ok(())
            }
        }
    }

    async fn claim_hosts(&self, write: &Write<'_>) -> Result<(), ApiError> {
        let federation = &self.federation;
        if write.class() == Class::Application {
            traffic::claim(federation, write, write.before(), write.object).await
        } else if hosts::is_routing(&write.kind.kind) {
            let settings = stored::settings(self.catalog(), write.namespace());
            let [before, after] = plain::as_applications(&settings, write);
            traffic::claim(federation, write, &before, &after).await
        } else {
            Ok(())
        }
    }
}

/// Fails if there is such a reason.
fn forbid(why: Option<String>) -> Result<(), ApiError> {
    why.map_or(Ok(()), |why| Err(ApiError::forbidden(why)))
}

#[async_trait]
impl Admission for Checks {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        subresource: &str,
        dry_run: bool,
    ) -> Result<(), ApiError> {
        forbid((subresource == "status").then(|| STATUS_IS_OURS.to_owned()))?;
        let mode = if dry_run { Mode::DryRun } else { Mode::Store };
        self.run(Write {
            kind,
            old,
            object,
            mode,
        })
        .await
    }

    async fn warnings(&self, kind: &Kind, old: Option<&Value>, object: &Value) -> Vec<Cause> {
        self.warn(kind, old, object).await
    }

    fn never(&self, kind: &Kind, verb: &str, subresource: &str) -> Option<String> {
        match (Class::of(kind), subresource, verb) {
            (_, "status", "patch" | "update") => Some(STATUS_IS_OURS.to_owned()),
            (Class::Volume, "", "create" | "patch" | "update") => Some(SITES_KEEP.to_owned()),
            (Class::Site, "", "create") => Some(SITES_JOIN.to_owned()),
            _ => None,
        }
    }

    async fn admit_delete(&self, kind: &Kind, object: &Value) -> Result<(), ApiError> {
        self.deletion(kind, object).await
    }

    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        self.held(Class::of(kind), object, options)
    }
}
