//! `namespace purge`: lists all that a namespace has, asks, and deletes it.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_model::loss::confirmation;
use krake_model::plain::APP;
use krake_model::{AppKey, Viewed as _};
use krake_workload::data::deletion::data_of;
use krake_workload::{list, title};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::namespaces;
use crate::cli::exit::Exit;
use crate::cli::output::cell;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::client::{ClientError, Deletion, Resource};

/// The pause between two rounds of deletions.
const INTERVAL: Duration = Duration::from_millis(500);
/// The most objects of an application that are named.
const NAMED_MAX: usize = 30;

/// The kinds in the order of their deletion. Users lose their permissions first, so that they add
/// nothing.
const KINDS: [(&str, &str); 6] = [
    ("RoleBinding", "rolebindings"),
    ("Role", "roles"),
    ("Application", "applications"),
    ("Volume", "volumes"),
    ("ResourceQuota", "resourcequotas"),
    ("LimitRange", "limitranges"),
];

/// All objects of these kinds in a namespace, and last the Namespace itself.
async fn contents(session: &Session, name: &str) -> Outcome<Vec<(Resource, Value)>> {
    let mut all = Vec::new();
    for (kind, plural) in KINDS {
        let resource = Resource::named(kind, plural, true);
        let found = session
            .client
            .list(&resource.collection(Some(name)), false)
            .await?;
        all.extend(found.items.into_iter().map(|it| (resource.clone(), it)));
    }
    match session.client.get(&namespaces().object("", name)).await {
        Ok(object) => all.push((namespaces(), object)),
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
    }
    Ok(all)
}

fn described((resource, object): &(Resource, Value)) -> Vec<String> {
    let (name, spec, status) = (object.view().name(), &object["spec"], &object["status"]);
    match resource.kind.as_str() {
        "Application" => {
            let sites = Vec::from_iter(list(status, "copies").iter().map(|it| cell(&it["site"])));
            let standby = status["standby"]["site"]
                .as_str()
                .map(|it| format!(", with a standby at {it}"));
            let sites = if sites.is_empty() {
                "no site".to_owned()
            } else {
                sites.join(", ")
            };
            let what = match object.app_view().is_composed() && name == APP {
                true => "the plain objects".to_owned(),
                false => resource.title(name),
            };
            let mut objects = Vec::from_iter(object.manifests().iter().take(NAMED_MAX).map(title));
            objects.extend((object.manifests().len() > NAMED_MAX).then(|| "and more".to_owned()));
            let head = format!(
                "{what} at {sites}{}: {}",
                standby.unwrap_or_default(),
                objects.join(", ")
            );
            let data = data_of(object)
                .into_iter()
                .map(|data| format!("  with the data of {}", data.name));
            [head].into_iter().chain(data).collect()
        }
        "Volume" => vec![format!(
            "the kept volume {name} at {} ({})",
            cell(&spec["site"]),
            cell(&spec["size"])
        )],
        _ => vec![resource.title(name)],
    }
}

/// Deletes an object, unless it goes with another one or is on its way.
async fn remove(
    session: &Session,
    namespace: &str,
    (resource, object): &(Resource, Value),
) -> Result<(), ClientError> {
    let name = object.view().name();
    let is_application = resource.kind == "Application";
    if let Some(patch) = confirmation(object).filter(|_| is_application) {
        // Its user has confirmed the loss of all data, including a standby that may be the only copy.
        session
            .client
            .merge(&resource.object(namespace, name), &patch)
            .await?;
    }
    let follows = is_application
        && (object.app_view().is_composed() || AppKey::new(namespace, name).is_job());
    if !follows && !object.view().is_deleted() {
        session
            .client
            .delete_object(resource, namespace, name, Deletion::default())
            .await?;
    }
    Ok(())
}

pub(super) async fn run(
    session: &Session,
    name: &str,
    dry_run: bool,
    timeout: Duration,
) -> Outcome {
    if name == "default" {
        let report = Report::new(
            Exit::Usage,
            "usage",
            "the namespace default cannot be deleted",
        );
        return Err(report
            .help("delete its objects with `krakectl delete` or kubectl")
            .into());
    }
    let mut left = contents(session, name).await?;
    if left.is_empty() {
        let report = Report::new(
            Exit::NotFound,
            "not-found",
            format!("there is no namespace {name}"),
        );
        return Err(report.help("`krakectl get namespaces` lists them").into());
    }
    let lines = Vec::from_iter(left.iter().flat_map(described)).join("\n  ");
    session
        .ui
        .out(&format!("the namespace {name} has:\n  {lines}"))?;
    if dry_run {
        return session
            .ui
            .out(&format!("namespace/{name} purged (dry run)"));
    }
    session
        .confirm_expressly("all of this is deleted with its data, which cannot be undone")
        .await?;
    let (deadline, mut told) = (Instant::now() + timeout, BTreeSet::new());
    while let Some(first) = left.first() {
        let mut obstacle = None;
        let is_ending = |(resource, object): &(Resource, Value)| {
            resource.kind == "Application" && !object.app_view().is_composed()
        };
        let waits = left.iter().any(is_ending);
        // The node refuses to delete the Namespace before its applications are gone.
        for found in left
            .iter()
            .filter(|(resource, _)| resource.namespaced || !waits)
        {
            match remove(session, name, found).await {
                Err(error) if error.is_not_found() => {}
                Err(error) if error.is_forbidden() && found.0.kind.starts_with("Role") => {
                    return Err(error.into());
                }
                Err(error) => drop(obstacle.get_or_insert(error.to_string())),
                Ok(()) => {}
            }
        }
        let waiting = first.0.title(first.1.view().name());
        if Instant::now() > deadline {
            let ready = krake_model::condition::ConditionType::Ready.of(&first.1);
            let why = obstacle.or_else(|| Some(cell(&ready?["message"])));
            let why = why.unwrap_or_else(|| "its site has not removed it yet".to_owned());
            let report = Report::new(
                Exit::TimedOut,
                "timeout",
                format!("{waiting} is still there: {why}"),
            );
            return Err(report
                .help("run the command again when that is solved")
                .into());
        }
        if first.1.view().is_deleted() && told.insert(waiting.clone()) {
            session.ui.note(&format!("waiting for {waiting}"));
        }
        sleep(INTERVAL).await;
        left = contents(session, name).await?;
    }
    session.ui.out(&format!("namespace/{name} purged"))
}
