//! Finds the Secrets that every site can read, because the federation has no recovery key or an
//! older level, and those that no site can read now.

use std::collections::BTreeSet;

use krake_answers::doctor::{APPLICATIONS_MAX, Finding, Severity};
use krake_model::plain::app_of;
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::catalog::{Catalog, parse};
use krake_node_catalog::{level, records, sealed};
use krake_node_federation::federation::Federation;
use krake_spec::residency::Residency;
use krake_workload::secrets::has_secrets;
use serde_json::Value;

use crate::stored;

const SECRETS: &str = "secrets";

/// Why a federation encrypts nothing.
#[derive(Debug, Clone, Copy)]
pub enum Obstacle {
    /// The upgrade is not finished.
    Level,
    /// It has no recovery key.
    NoKey,
}

impl Obstacle {
    /// The obstacle in this node's replica, if there is one.
    pub fn of(catalog: &Catalog) -> Option<Self> {
        if !level::is_newest(catalog) {
            return Some(Self::Level);
        }
        let key = catalog.entry(&records::recovery_key());
        key.is_none().then_some(Self::NoKey)
    }

    const fn cause(self) -> &'static str {
        match self {
            Self::Level => "the federation's upgrade is not finished",
            Self::NoKey => "the federation has no recovery key",
        }
    }

    const fn help(self) -> &'static str {
        match self {
            Self::Level => {
                "an administrator has to upgrade all nodes, and run `krakectl upgrade finish`"
            }
            Self::NoKey => "an administrator has to run `krakectl recovery-key create FILE`",
        }
    }

    /// What an administrator should know while no application is affected.
    pub fn note(self) -> String {
        let (cause, help) = (self.cause(), self.help());
        format!("{cause}, so a constraint on country or operator would not encrypt Secrets: {help}")
    }

    /// The finding about the affected applications in the chosen namespaces.
    fn finding(self, catalog: &Catalog, is_chosen: &dyn Fn(&str) -> bool) -> Option<Finding> {
        let apps = affected(catalog, is_chosen);
        let whose = (!apps.is_empty()).then(|| counted(apps.len()))?;
        let problem = format!(
            "every site can read the Secrets of {whose} with a constraint on country or operator, because {}",
            self.cause()
        );
        Some(naming(Finding::new(problem, self.help()), &apps))
    }

    fn warning(self, app: &AppKey, residency: &Residency) -> String {
        let (cause, help) = (self.cause(), self.help());
        format!(
            "every site can read the Secrets of {app} in spite of {residency}, because {cause}: {help}"
        )
    }
}

/// The findings about the Secrets in the chosen namespaces.
pub fn findings(federation: &Federation, is_chosen: &dyn Fn(&str) -> bool) -> Vec<Finding> {
    let catalog = &federation.catalog;
    let readable = Obstacle::of(catalog).and_then(|it| it.finding(catalog, is_chosen));
    let groups = catalog.shard_groups().into_iter();
    let keys = groups.flat_map(|group| catalog.list(group, records::KEYS));
    let mut apps = BTreeSet::from_iter(keys.filter_map(|(key, _)| records::app_of_key(&key)));
    apps.retain(|app| {
        is_chosen(&app.namespace)
            && catalog.entry(&records::app_key(app)).is_some()
            && federation.lacks_holder(app).is_some()
    });
    let unreadable = (!apps.is_empty()).then(|| {
        let problem = format!(
            "the Secrets of {} cannot be read or changed, because no site with their key answers",
            counted(apps.len())
        );
        let help = "start the node of one of their allowed sites. If all are lost, allow another site with `krakectl set --require`, and let an administrator run `krakectl recovery-key use FILE`";
        naming(Finding::new(problem, help).rated(Severity::Critical), &apps)
    });
    readable.into_iter().chain(unreadable).collect()
}

fn counted(applications: usize) -> String {
    match applications {
        1 => "1 application".to_owned(),
        count => format!("{count} applications"),
    }
}

fn naming(finding: Finding, apps: &BTreeSet<AppKey>) -> Finding {
    let named = apps.iter().take(APPLICATIONS_MAX);
    named.fold(finding, |finding, app| finding.of(&app.to_string()))
}

/// The constraints that hold for the Secrets of an Application. A seal protects them by itself.
fn residency(catalog: &Catalog, namespace: &str, application: &Value) -> Option<Residency> {
    let residency = Residency::parse(super::constraints(
        catalog,
        &app_of(namespace),
        Some(application),
    ));
    (!residency.is_empty() && sealed::recorded(catalog, namespace).is_none()).then_some(residency)
}

/// The same for plain Secrets and Helm's releases, whose Application need not exist yet.
fn residency_of_plain(catalog: &Catalog, namespace: &str) -> Option<Residency> {
    let outline = stored::outline(catalog, namespace).unwrap_or_default();
    residency(catalog, namespace, &outline)
}

/// The constraints of an Application that has Secrets. A Job's own constraints change no key.
fn violated_by(catalog: &Catalog, application: &Value) -> Option<Residency> {
    let app = application.app_view().key();
    let has_plain = || {
        let prefix = records::object_key(SECRETS, &app.namespace, "");
        let first = catalog.next_key(catalog.group_of(&app), &prefix, None);
        app == app_of(&app.namespace) && first.is_some()
    };
    let has_any = !app.is_job() && (has_secrets(application) || has_plain());
    has_any.then(|| residency(catalog, &app.namespace, application))?
}

fn affected(catalog: &Catalog, is_chosen: &dyn Fn(&str) -> bool) -> BTreeSet<AppKey> {
    let mut apps = BTreeSet::new();
    for group in catalog.shard_groups() {
        for (key, entry) in catalog.list(group, records::APPLICATIONS) {
            let (namespace, name) = records::object_names(&key);
            let app = AppKey::new(&namespace, &name);
            if !app.is_job()
                && is_chosen(&namespace)
                && let Some(application) = parse::<Value>(&key, &entry)
                && violated_by(catalog, &application).is_some()
            {
                apps.insert(app);
            }
        }
        for namespace in catalog.namespaces_under(group, &records::kind_prefix(SECRETS)) {
            if is_chosen(&namespace) && residency_of_plain(catalog, &namespace).is_some() {
                apps.insert(app_of(&namespace));
            }
        }
    }
    apps
}

/// The warning for a write of an Application, of a new plain Secret, or of a Namespace.
pub(crate) fn warning(catalog: &Catalog, old: Option<&Value>, object: &Value) -> Option<String> {
    let (obstacle, view) = (Obstacle::of(catalog)?, object.view());
    let is_new =
        |pointer: &str| old.is_none_or(|old| old.pointer(pointer) != object.pointer(pointer));
    match (object["apiVersion"].as_str()?, object["kind"].as_str()?) {
        ("krake.dev/v1", "Application") if is_new("/spec") => {
            Some(obstacle.warning(&object.app_view().key(), &violated_by(catalog, object)?))
        }
        ("v1", "Secret") if old.is_none() => {
            let residency = residency_of_plain(catalog, view.namespace())?;
            Some(obstacle.warning(&app_of(view.namespace()), &residency))
        }
        ("v1", "Namespace") if old.is_some() && is_new("/metadata/annotations") => {
            let finding = obstacle.finding(catalog, &|namespace| namespace == view.name())?;
            Some(format!("{}: {}", finding.problem, finding.help))
        }
        _ => None,
    }
}
