//! `delete`.

use std::collections::BTreeSet;

use krake_model::AppKey;
use krake_model::volume::KEEP_VOLUMES;
use krake_workload::data::Claims;
use krake_workload::needs::with_volumes_at;
use serde::Deserialize;
use serde_json::{Value, json};

use super::apply;
use super::args::{DeleteArgs, DryRun};
use super::exit::Exit;
use super::kinds;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use super::wait::{self, Goal, Target};
use crate::client::{Deletion, Resource};

/// Applications that the question to the operator names.
const NAMED_MAX: usize = 20;

/// Runs the command.
///
/// # Errors
/// When an object does not exist, cannot be deleted, or is not gone in time.
pub async fn run(session: &Session, arguments: &DeleteArgs) -> Outcome {
    let objects: Vec<(Resource, String, String)> = if arguments.filename.is_empty() {
        kinds::select_named(session, &arguments.what)
            .await?
            .into_iter()
            .flat_map(|selection| {
                let resource = selection.resource;
                let namespace = session.namespace.clone();
                selection
                    .names
                    .into_iter()
                    .map(move |name| (resource.clone(), namespace.clone(), name))
            })
            .collect()
    } else {
        apply::named(session, arguments.filename.clone(), arguments.recursive).await?
    };
    let unforced = objects
        .iter()
        .find(|(resource, ..)| !matches!(&*resource.kind, "Site" | "Metric"));
    if let Some((resource, ..)) = unforced.filter(|_| arguments.force) {
        let text = format!(
            "--force only works for sites and metrics; {} is gone when every site has removed its copy",
            resource.kind
        );
        return Err(Report::new(Exit::Usage, "usage", text).into());
    }
    if arguments.keep_volumes {
        // An older node would accept the annotation, and delete the volumes.
        kinds::find(&session.client.resources().await?, "volumes").map_err(|_| {
            let text = "this node is too old to keep volumes, so nothing was deleted";
            Report::new(Exit::Failed, "too-old", text)
                .help("upgrade every node, then run `krakectl upgrade finish`")
        })?;
    }
    let dry_run = matches!(arguments.dry_run, Some(DryRun::Server | DryRun::Client));
    let how = Deletion {
        force: arguments.force,
        dry_run,
    };
    let sites = objects.iter().filter(|(kind, ..)| kind.kind == "Site");
    let sites: Vec<&str> = sites.map(|(.., name)| name.as_str()).collect();
    if !(dry_run || sites.is_empty()) {
        let mut effect = format!(
            "this permanently removes {} from the federation",
            sites.join(", ")
        );
        if session.asks() {
            effect.push_str(&data_loss(&with_volumes(session, &sites).await?));
        }
        session.confirm(&effect).await?;
    }
    if !dry_run && !arguments.keep_volumes && session.is_interactive() {
        confirm_data(session, &objects).await?;
    }
    let mut targets = Vec::new();
    let mut failure: Option<Failure> = None;
    for (resource, namespace, name) in objects {
        let deleted = async {
            if arguments.keep_volumes && resource.kind == "Application" && !dry_run {
                let patch = json!({"metadata": {"annotations": {KEEP_VOLUMES: "true"}}});
                session
                    .client
                    .merge(&resource.object(&namespace, &name), &patch)
                    .await?;
            }
            session
                .client
                .delete_object(&resource, &namespace, &name, how)
                .await
        };
        match deleted.await {
            Ok(uid) => {
                let suffix = if dry_run { " (server dry run)" } else { "" };
                let title = resource.title(&name);
                // A site's applications and votes move before it is gone; `--wait` waits for that.
                let word = if resource.kind == "Site" {
                    "is leaving"
                } else {
                    "deleted"
                };
                session.ui.out(&format!("{title} {word}{suffix}"))?;
                targets.push(Target {
                    resource,
                    namespace,
                    name,
                    uid: Some(uid),
                });
            }
            Err(error) if error.is_not_found() && arguments.ignore_not_found => {}
            // One failure does not keep the other objects from being deleted.
            Err(error) => add(&mut failure, error.into()),
        }
    }
    if arguments.wait && !dry_run {
        let waited = wait::until(session, targets, &Goal::Deleted, arguments.timeout).await;
        if let Err(more) = waited {
            add(&mut failure, more);
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Asks before data is deleted.
async fn confirm_data(session: &Session, objects: &[(Resource, String, String)]) -> Outcome {
    let mut lines = Vec::new();
    for (resource, namespace, name) in objects {
        if resource.kind == "Volume" {
            lines.push(format!("the kept volume {name}"));
        } else if resource.kind == "Application"
            && let Ok(app) = session.client.get(&resource.object(namespace, name)).await
        {
            let each = if app["status"]["sites"].is_null() {
                ""
            } else {
                ", at each of its sites"
            };
            lines.extend(
                own_claims(&app)
                    .into_iter()
                    .map(|claim| format!("the claim {claim} of {name}{each}")),
            );
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    let has_apps = objects
        .iter()
        .any(|(resource, ..)| resource.kind == "Application");
    let help = if has_apps {
        "Claims that Kubernetes or Helm would keep stay as kept volumes, and --keep-volumes keeps all"
    } else {
        "That cannot be undone"
    };
    session
        .confirm(&format!(
            "this deletes the data of\n  {}\n{help}",
            lines.join("\n  ")
        ))
        .await
}

/// The claims that an application has created, unless they outlast it.
fn own_claims(app: &Value) -> BTreeSet<String> {
    if app["metadata"]["annotations"][KEEP_VOLUMES] == "true" {
        return BTreeSet::new();
    }
    let manifests = app["spec"]["source"]["manifests"].as_array();
    let claims = Claims::of(manifests.map_or(&[], Vec::as_slice));
    let found: BTreeSet<String> =
        Deserialize::deserialize(&app["status"]["claims"]).unwrap_or_default();
    &(&found - &claims.named) | &claims.declared
}

/// Applications with volumes that run at one of the sites.
async fn with_volumes(session: &Session, sites: &[&str]) -> Outcome<Vec<AppKey>> {
    let path = Resource::applications().collection(None);
    let apps = session.client.list(&path, false).await?.items;
    let at = |app: &Value| {
        let mut sites = sites.iter();
        sites.find_map(|site| with_volumes_at(app, site))
    };
    Ok(apps.iter().filter_map(at).collect())
}

/// What the operator should know about these applications.
fn data_loss(apps: &[AppKey]) -> String {
    if apps.is_empty() {
        return String::new();
    }
    let names: Vec<String> = apps
        .iter()
        .take(NAMED_MAX)
        .map(ToString::to_string)
        .collect();
    let more = if apps.len() > NAMED_MAX { ", …" } else { "" };
    let names = names.join(", ");
    format!(". These applications restart elsewhere with empty volumes: {names}{more}")
}

fn add(failure: &mut Option<Failure>, more: Failure) {
    match failure {
        Some(failure) => failure.reports.extend(more.reports),
        None => *failure = Some(more),
    }
}
