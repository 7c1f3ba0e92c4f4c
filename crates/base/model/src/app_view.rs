//! Reads an Application field by field. Another version may have written it, so a field that cannot
//! be read hides no other one.

use serde_json::Value;

use crate::AppKey;
use crate::application::{ApplicationStatus, CopyStatus, FailoverMode, LastReady, Pin};
use crate::jobs::JobStatus;
use crate::object::{Field, Viewed as _, field, items};
use crate::origin::DataOrigin;
use crate::time::Timestamp;
use crate::transfer::DataMigration;

/// Who has written the manifests of an Application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppOrigin {
    /// A user.
    Written,
    /// The federation, from the plain objects of its namespace.
    Namespace,
    /// The federation, from the plain Job with this name.
    Job(String),
}

/// An Application, or only its spec.
#[derive(Clone, Copy, Debug)]
pub struct AppView<'a> {
    object: &'a Value,
    spec: &'a Value,
}

/// Declares a reader for each path.
macro_rules! fields {
    ($($read:ident: $kind:ty = $part:ident $($key:literal)*;)*) => {$(
        #[doc = concat!("Its `", stringify!($part), $(".", $key,)* "`.")]
        #[allow(clippy::missing_errors_doc, reason = "`Field` describes them")]
        pub fn $read(self) -> Field<$kind> {
            field(&fields!(self, $part)$([$key])*)
        }
    )*};
    ($view:ident, spec) => { $view.spec };
    ($view:ident, status) => { $view.object["status"] };
}

impl<'a> AppView<'a> {
    pub(crate) const fn new(object: &'a Value, spec: &'a Value) -> Self {
        Self { object, spec }
    }

    /// Reads a spec. Its metadata and its status are absent.
    pub const fn of_spec(spec: &'a Value) -> Self {
        Self::new(&Value::Null, spec)
    }

    fields! {
        pin: Pin = spec "placement" "pin";

        migrates: bool = spec "migration" "enabled";
        data_migration: DataMigration = spec "migration" "data";
        failover_mode: FailoverMode = spec "failover" "mode";
        status: ApplicationStatus = status;

        jobs: Vec<JobStatus> = status "jobs";
        last_ready: LastReady = status "lastReady";
        data_origin: DataOrigin = status "origin";
        data_from: Timestamp = status "dataFrom";
        captured_at: Timestamp = status "standby" "capturedAt";
    }

    /// Its namespace and its name.
    pub fn key(self) -> AppKey {
        AppKey::new(self.object.view().namespace(), self.object.view().name())
    }

    /// Who has written its manifests. A user's Application may be called `objects`, if it is older
    /// than plain objects.
    pub fn origin(self) -> AppOrigin {
        match self.is_composed() {
            true => self
                .key()
                .job()
                .map_or(AppOrigin::Namespace, AppOrigin::Job),
            false => AppOrigin::Written,
        }
    }

    /// Whether the federation has written them.
    pub fn is_composed(self) -> bool {
        self.spec["source"]["namespace"].is_object()
    }

    /// Its copies.
    pub fn copies(self) -> impl Iterator<Item = CopyView<'a>> + Clone {
        items(&self.object["status"]["copies"]).iter().map(CopyView)
    }

    /// The copies that should run.
    pub fn active(self) -> impl Iterator<Item = CopyView<'a>> + Clone {
        self.copies().filter(|copy| copy.is_active())
    }

    /// Whether its spec asks for more than one site.
    pub fn is_at_several(self) -> bool {
        let sites = &self.spec["placement"]["sites"];
        !sites.is_null() && *sites != 1
    }

    /// Whether each of its sites runs all its Jobs.
    pub fn repeats_jobs(self) -> bool {
        self.is_at_several() && self.spec["placement"]["jobs"] == "each"
    }

    /// Its manifests.
    pub fn manifests(self) -> &'a [Value] {
        items(&self.spec["source"]["manifests"])
    }

    /// Whether its volumes outlast its deletion.
    pub fn keeps_volumes(self) -> bool {
        self.object.view().is_marked(crate::keys::KEEP_VOLUMES)
    }

    /// The Jobs that its user has told to stop waiting.
    pub fn start_now(self) -> &'a str {
        (self.object.view().annotation(crate::keys::START_NOW)).unwrap_or_default()
    }

    /// Whether it must never run at two sites.
    pub fn is_exclusive(self) -> bool {
        matches!(self.failover_mode(), Ok(Some(FailoverMode::Exclusive)))
    }

    /// Whether its spec names a site, even in a form that this version cannot read.
    pub fn is_pinned(self) -> bool {
        !matches!(self.pin(), Ok(None))
    }

    /// Whether its spec asks for a standby.
    pub fn has_standby(self) -> bool {
        self.spec["standby"].is_object()
    }

    /// Whether the refreshes of that standby are held, because its pods have crashed.
    pub fn has_crashed(self) -> bool {
        self.object["status"]["standby"]["hasCrashed"] == true
    }

    /// Whether it has data at its site.
    pub fn has_claims(self) -> bool {
        !self.object["status"]["claims"].is_null()
    }

    /// Its ready and its wanted sites, such as `2/3`, if it runs at several.
    pub fn ready_sites(self) -> Option<&'a str> {
        self.object["status"]["sites"].as_str()
    }

    /// Whether its user has paused its rollout.
    pub fn is_paused(self) -> bool {
        self.spec["rollout"]["paused"] == true
    }
}

/// A copy in the status of an Application.
#[derive(Clone, Copy, Debug)]
pub struct CopyView<'a>(&'a Value);

impl<'a> CopyView<'a> {
    /// The name of its site.
    pub fn site(self) -> &'a str {
        self.0["site"].as_str().unwrap_or_default()
    }

    /// Whether it should run.
    pub fn is_active(self) -> bool {
        self.0["role"] == "active"
    }

    /// Whether its site or its cluster does not answer.
    pub fn is_silent(self) -> bool {
        self.0["state"] == "Unknown"
    }

    /// All of its fields, if this version can read them.
    pub fn whole(self) -> Option<CopyStatus> {
        field(self.0).ok()?
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unreadable_field_is_not_absent_and_hides_no_other() {
        let app = json!({"spec": {"placement": {"pin": {"later": 1}}, "migration": {"enabled": true}},
            "status": {"copies": [{"role": "later"}, {"role": "active"}], "claims": ["data"]}});
        let app = app.app_view();
        assert!(app.pin().is_err() && app.is_pinned());
        assert_eq!((app.copies().count(), app.active().count()), (2, 1));
        assert_eq!(app.jobs().unwrap(), None);
        assert_eq!(app.migrates().unwrap(), Some(true));
        assert!(app.has_claims());
    }

    #[test]
    fn the_source_decides_the_origin_and_then_the_name() {
        for (name, source, origin) in [
            ("objects", json!({}), AppOrigin::Written),
            ("objects", json!({"namespace": {}}), AppOrigin::Namespace),
            (
                "job_a_b",
                json!({"namespace": {}}),
                AppOrigin::Job("a.b".into()),
            ),
        ] {
            let app = json!({"metadata": {"name": name}, "spec": {"source": source}});
            assert_eq!(app.app_view().origin(), origin);
        }
    }
}
