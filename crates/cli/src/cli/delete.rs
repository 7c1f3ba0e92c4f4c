//! `delete`.

mod stakes;

use krake_model::keys::KEEP_VOLUMES;
use krake_model::stakes::Emptying;
use serde_json::json;

use super::apply;
use super::args::{DeleteArgs, DryRun};
use super::exit::Exit;
use super::kinds;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use super::wait::{self, Goal, Target};
use crate::client::{Deletion, Resource};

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
    let dry_run = matches!(arguments.dry_run, Some(DryRun::Server | DryRun::Client));
    let how = Deletion {
        force: arguments.force,
        dry_run,
    };
    let leaving = match arguments.force {
        true => Emptying::Force,
        false => Emptying::Leave,
    };
    stakes::of_sites(session, &objects, leaving, dry_run).await?;
    if !dry_run && session.asks() {
        stakes::of_data(session, &objects, arguments.keep_volumes).await?;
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

fn add(failure: &mut Option<Failure>, more: Failure) {
    match failure {
        Some(failure) => failure.reports.extend(more.reports),
        None => *failure = Some(more),
    }
}
