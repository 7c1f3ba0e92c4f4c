//! `set` and `expose`: they change the policy of an application, which by default is the one with
//! the plain objects of the namespace. This file has the write that both share.

pub mod expose;
mod secrets;
pub mod set;
mod settings;

use std::time::{Duration, Instant};

use clap::Args;
use http::Method;
use krake_answers::effects::{Effect, effects, fits, of_costs};
use krake_model::AppView;
use krake_model::Viewed as _;
use krake_model::decision::DecisionRecord;
use krake_model::plain::APP;
use krake_model::stakes::{Costs, DisplacedJob};
use krake_workload::list;
use serde_json::{Value, json};

use super::args::{DryRun, duration};
use super::format::{Format, nameless};
use super::report::{Failure, Outcome};
use super::session::Session;
use super::wait::{Goal, Target};
use crate::client::{ClientError, FIELD_MANAGER, MERGE_PATCH, Request, Response};

/// How often a change is made anew after another write to the Application. Each status is one.
const ATTEMPTS: usize = 10;
/// How long a node may take to put new plain objects into their Application.
const COMPOSE_TIME: Duration = Duration::from_secs(3);
/// The flag for each field at which a node may refuse a policy.
const FLAGS: [(&str, &str); 4] = [
    ("placement.jobs", "--jobs once|each sets this field"),
    ("placement.volumes", "--volumes each sets this field"),
    (".port", "--port names the port of the Service"),
    (".protocol", "--protocol sets this field"),
];

/// The flags that `set` and `expose` share.
#[derive(Debug, Args)]
pub struct Common {
    /// Wait until the change has taken effect (exit code 8 if no site fits)
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Time limit for --wait, such as 90s, 5m or 1h
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "TIME")]
    timeout: Duration,
    /// Say what would happen, and change nothing; `client` does not validate the change
    #[arg(long, value_enum, num_args = 0..=1, default_value = "none", hide_default_value = true, default_missing_value = "server", require_equals = true, value_name = "server|client")]
    dry_run: DryRun,
    /// Output format; yaml prints the manifest of the policy, for Git
    #[arg(short, long, default_value = "table", value_name = "table|json|yaml", value_parser = nameless)]
    output: Format,
}

/// What a command has done.
struct Written {
    /// The Application afterwards.
    app: Value,
    is_changed: bool,
    /// What the change does to its placement.
    effects: Vec<(Effect, String)>,
    /// What has to be waited for until it has taken effect.
    goal: Goal,
    /// The running Jobs whose site the new policy excludes.
    jobs: Vec<DisplacedJob>,
}

/// The node's plan for a change.
#[derive(Default)]
struct Planned {
    decisions: Vec<DecisionRecord>,
    costs: Costs,
}

/// The application in a sentence.
fn subject(target: &Target) -> String {
    match target.name == APP {
        true => format!("namespace {}", target.namespace),
        false => format!("application {}", target.key()),
    }
}

/// The Application. That of plain objects need not exist yet.
async fn read(session: &Session, target: &Target) -> Outcome<Value> {
    match session.client.get(&target.path()).await {
        Err(error) if error.is_not_found() && target.name == APP => Ok(json!({
            "apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": APP, "namespace": target.namespace},
            "spec": {"source": {"namespace": {}}}})),
        Err(error) if error.is_not_found() => {
            let help = "for Helm releases and plain objects, leave the name out";
            Err(with_help(error, |_| vec![help]))
        }
        found => Ok(found?),
    }
}

/// Waits a moment if workloads have just been installed, so that the plan has them.
async fn await_manifests(session: &Session, target: &Target) -> Outcome {
    let is_empty = async || Outcome::Ok(read(session, target).await?.manifests().is_empty());
    if target.name != APP || !is_empty().await? {
        return Ok(());
    }
    let (mut has_workloads, begun) = (false, Instant::now());
    for plural in ["deployments", "statefulsets", "daemonsets"] {
        let path = format!(
            "/apis/apps/v1/namespaces/{}/{plural}?limit=1",
            target.namespace
        );
        let found = session.client.get(&path).await;
        has_workloads |= found.is_ok_and(|all| !list(&all, "items").is_empty());
    }
    while has_workloads && begun.elapsed() < COMPOSE_TIME && is_empty().await? {
        tokio::time::sleep(COMPOSE_TIME / 20).await;
    }
    Ok(())
}

fn with_help(error: ClientError, help: impl Fn(&ClientError) -> Vec<&'static str>) -> Failure {
    let lines = help(&error).into_iter().map(str::to_owned);
    let mut failure = Failure::from(error);
    if let Some(report) = failure.reports.last_mut() {
        report.help.extend(lines);
    }
    failure
}

fn flag_for(field: &str) -> Option<&'static str> {
    FLAGS.iter().find(|it| field.ends_with(it.0)).map(|it| it.1)
}

fn flags_for(error: &ClientError) -> Vec<&'static str> {
    let causes = error.refusal().into_iter().flat_map(|it| &it.causes);
    causes.filter_map(|cause| flag_for(&cause.field)).collect()
}

/// Whether an Application has pods that a command can wait for.
fn has_pods(app: &Value) -> bool {
    krake_workload::needs::needs_of(app.manifests()).is_ok_and(|it| it.resources.pods > 0)
}

/// The manifest that a user would keep. `krakectl move` sets the pin, and the node the manifests of
/// plain objects.
fn manifest(app: &Value) -> Value {
    let mut spec = app["spec"].clone();
    if AppView::of_spec(&spec).is_composed() {
        spec["source"] = json!({"namespace": {}});
    }
    settings::remove(&mut spec, &["placement", "pin"]);
    let metadata = &app["metadata"];
    json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": metadata["name"], "namespace": metadata["namespace"]}, "spec": spec})
}

/// The merge patch that turns one value into the other.
fn difference(old: &Value, new: &Value) -> Value {
    let (Some(before), Some(after)) = (old.as_object(), new.as_object()) else {
        return new.clone();
    };
    let keys = before.keys().chain(after.keys());
    let changed = keys.filter(|key| old[key] != new[key]);
    Value::from_iter(changed.map(|key| (key.clone(), difference(&old[key], &new[key]))))
}

/// Replaces the version `old`, and no other.
async fn send(
    session: &Session,
    target: &Target,
    [old, new]: [&Value; 2],
    is_dry_run: bool,
) -> Result<Response, ClientError> {
    let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
    let query = format!("fieldManager={FIELD_MANAGER}{dry_run}");
    let request = match old["metadata"].get("resourceVersion") {
        Some(version) => {
            let spec = difference(&old["spec"], &new["spec"]);
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": spec});
            let path = format!("{}?{query}", target.path());
            Request::write(Method::PATCH, path, MERGE_PATCH, patch.to_string())
        }
        None => {
            let all = target.resource.collection(Some(&target.namespace));
            let path = format!("{all}?{query}");
            Request::write(Method::POST, path, "application/json", new.to_string())
        }
    };
    session.client.send(&request.repeatable()).await
}

/// The node's decision for each site of the application, and what the change costs.
async fn plan(session: &Session, app: &Value) -> Result<Planned, ClientError> {
    let mut planned = manifest(app);
    if let Some(placement) = app["spec"].get("placement") {
        planned["spec"]["placement"] = placement.clone();
    }
    let plan = session.client.whole_plan(&[planned]).await?;
    let slots = Some(plan.slots.concat()).filter(|all| !all.is_empty());
    Ok(Planned {
        decisions: slots.unwrap_or(plan.decisions),
        costs: plan.costs.into_iter().next().unwrap_or_default(),
    })
}

impl Common {
    /// Changes the spec of an application, and prints the node's warnings. `edit` returns notes.
    /// `check` may refuse the changed Application because of its first decision.
    async fn write(
        &self,
        session: &Session,
        target: &Target,
        edit: impl Fn(&mut Value) -> Outcome<Vec<String>>,
        check: impl Fn(&Value, &DecisionRecord) -> Outcome,
    ) -> Outcome<Written> {
        session.client.check_namespace(&target.namespace)?;
        await_manifests(session, target).await?;
        let (mut attempt, mut planned, mut unknown) = (0, None, None);
        loop {
            attempt += 1;
            let old = read(session, target).await?;
            let mut app = old.clone();
            let mut notes = edit(&mut app["spec"])?;
            let is_changed = app != old;
            if is_changed && self.dry_run != DryRun::Client {
                if planned.is_none() {
                    let plan = plan(session, &app).await.unwrap_or_else(|error| {
                        let text = format!("warning: it is not known what moves: {error}");
                        unknown = Some((Effect::Warning, text));
                        Planned::default()
                    });
                    if let Some(first) = plan.decisions.first() {
                        check(&app, first)?;
                    }
                    for warning in of_costs(&plan.costs) {
                        session.ui.note(&format!("warning: {warning}"));
                    }
                    planned = Some(plan);
                }
                match send(
                    session,
                    target,
                    [&old, &app],
                    self.dry_run == DryRun::Server,
                )
                .await
                {
                    Ok(answer) => {
                        app = answer.json()?;
                        notes.extend(answer.warnings.iter().map(|it| format!("warning: {it}")));
                    }
                    Err(ClientError::Refused(it)) if it.code == 409 && attempt < ATTEMPTS => {
                        continue;
                    }
                    Err(error) => return Err(with_help(error, flags_for)),
                }
            }
            notes.iter().for_each(|note| session.ui.note(note));
            let Planned { decisions, costs } = planned.unwrap_or_default();
            let mut effects = effects(&app, &decisions);
            effects.extend(unknown.filter(|_| !app.manifests().is_empty()));
            let chosen = decisions.iter().filter(|it| it.chosen.is_some());
            let goal = match chosen.clone().count() {
                sites if sites > 0 && chosen.clone().all(fits) => Goal::Planned(sites),
                _ => Goal::Running,
            };
            return Ok(Written {
                effects,
                jobs: costs.jobs,
                app,
                is_changed,
                goal,
            });
        }
    }

    /// Prints the manifest if that is asked for, and otherwise `lines`.
    fn print(&self, session: &Session, app: &Value, lines: &[String]) -> Outcome {
        match self.output.is_table() {
            true => session.ui.out(&lines.join("\n")),
            false => session.ui.out(&self.output.print(&manifest(app))),
        }
    }

    const fn suffix(&self) -> &'static str {
        match self.dry_run {
            DryRun::None => "",
            DryRun::Server | DryRun::Client => " (dry run)",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_only_what_differs() {
        let old =
            json!({"source": {"manifests": [1]}, "placement": {"sites": 2, "require": ["a"]}});
        let new = json!({"source": {"manifests": [1]}, "placement": {"require": ["a", "b"]}, "standby": {}});
        let patch = json!({"placement": {"sites": null, "require": ["a", "b"]}, "standby": {}});
        assert_eq!(difference(&old, &new), patch);
    }

    #[test]
    fn the_manifest_for_git_has_neither_the_objects_nor_the_pin() {
        let app = json!({"metadata": {"name": "objects", "namespace": "shop", "uid": "1"}, "status": {},
            "spec": {"source": {"namespace": {}, "manifests": [{}]}, "standby": {},
                "placement": {"pin": {"site": "oslo"}}}});
        let kept = manifest(&app);
        assert_eq!(
            kept["spec"],
            json!({"source": {"namespace": {}}, "standby": {}})
        );
        assert_eq!(
            kept["metadata"],
            json!({"name": "objects", "namespace": "shop"})
        );
    }
}
