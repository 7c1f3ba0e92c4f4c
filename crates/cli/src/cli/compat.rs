//! Commands and flags of earlier versions of Krake: some still work, others are refused with a
//! hint.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Value, json};

use super::apply;
use super::args::{
    ApplyArgs, Consistency, DeleteArgs, DryRun, Files, GetArgs, KubeApp, KubeAppFile, KubeCommand,
};
use super::exit::Exit;
use super::format::Format;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use super::{delete, get};
use crate::client::Resource;

/// Time limit of `--wait` in these commands, which have no `--timeout`.
const WAIT: std::time::Duration = std::time::Duration::from_secs(600);

/// The error for a command that no longer exists, with what replaces it.
pub fn reserved(what: &str) -> Report {
    let report = Report::new(
        Exit::Invalid,
        "not-here",
        format!("`krakectl {what}` no longer exists"),
    );
    if what.starts_with("kube cluster") {
        return report
            .note("a cluster belongs to a site now, and its credentials stay there")
            .help("to add a cluster, its operator sets the kubeconfig in the node's configuration and joins the federation: `krakectl token create`, then `krake-node join TOKEN`; `krakectl get sites` lists the sites");
    }
    if what.starts_with("kube app") {
        return report.help("failed applications are retried automatically; `krakectl describe app NAME` shows why one cannot run");
    }
    if what.starts_with("core") {
        return report.help("`krakectl user` manages users and their roles");
    }
    report.note("Krake does not create clusters and machines")
}

const RENDERED: &str = "render templates first: -f takes Kubernetes manifests";
const ATTEMPTS: &str = "leave it out: a site where the application failed is retried automatically, each time after twice as long";
const CONSTRAINTS: &str =
    "--remove-existing-constraints removes all constraints; repeat those to keep with -L and -M";

/// Flags of `kube app create` and `update` that no longer exist: name, letter, the most values they
/// take, and what replaces them.
const GONE: [(&str, Option<char>, usize, &str); 12] = [
    ("url", Some('u'), 1, RENDERED),
    ("inject", Some('i'), 99, RENDERED),
    (
        "cluster-resource-constraint",
        Some('R'),
        1,
        "leave it out: applications only run at clusters that have every kind in their manifests",
    ),
    (
        "auto-cluster-create",
        None,
        0,
        "Krake does not create clusters: a site brings its own, and joins with `krakectl token create`",
    ),
    (
        "hook-complete",
        None,
        0,
        "there are no hooks: run the work as a Job, and set `spec.ttlAfterFinished`",
    ),
    (
        "hook-shutdown",
        None,
        3,
        "there are no hooks: use a container's `preStop` and `terminationGracePeriodSeconds`",
    ),
    ("backoff", None, 1, ATTEMPTS),
    ("backoff_delay", None, 1, ATTEMPTS),
    ("backoff_limit", None, 1, ATTEMPTS),
    ("remove-existing-label-constraints", None, 0, CONSTRAINTS),
    ("remove-existing-metric-constraints", None, 0, CONSTRAINTS),
    ("remove-existing-resource-constraints", None, 0, CONSTRAINTS),
];

/// The flags of [`GONE`] that were given.
#[derive(Debug, Default)]
pub struct GoneFlags(Vec<&'static str>);

impl FromArgMatches for GoneFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let names = GONE.iter().map(|(name, ..)| *name);
        Ok(Self(names.filter(|name| is_given(matches, name)).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn is_given(matches: &ArgMatches, name: &str) -> bool {
    matches.value_source(name) == Some(clap::parser::ValueSource::CommandLine)
}

impl Args for GoneFlags {
    fn augment_args(command: Command) -> Command {
        GONE.iter()
            .fold(command, |command, (name, letter, most, _)| {
                let flag = Arg::new(*name).long(*name).short(*letter).hide(true);
                command.arg(if *most == 0 {
                    flag.action(ArgAction::SetTrue)
                } else {
                    let flag = flag.action(ArgAction::Append).num_args(1..=*most);
                    flag.allow_negative_numbers(true)
                })
            })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl GoneFlags {
    /// Refuses these flags.
    ///
    /// # Errors
    /// What replaces each flag.
    fn check(&self) -> Outcome {
        let reports = GONE.iter().filter(|(name, ..)| self.0.contains(name));
        let reports: Vec<Report> = reports
            .map(|(name, .., instead)| {
                let message = format!("`--{name}` no longer exists");
                Report::new(Exit::Invalid, "not-here", message).help(*instead)
            })
            .collect();
        if reports.is_empty() {
            Ok(())
        } else {
            Err(Failure::all(reports))
        }
    }
}

fn selection(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// The arguments of `get` for an earlier command.
pub(super) fn get_arguments(what: &[&str], all: bool, output: &Format) -> GetArgs {
    GetArgs {
        what: selection(what),
        all_namespaces: all,
        selector: None,
        field_selector: None,
        output: output.clone(),
        watch: false,
        consistency: Consistency::Strong,
        no_headers: false,
    }
}

/// The arguments of `delete` for an earlier command.
pub(super) fn delete_arguments(what: &[&str], wait: bool) -> DeleteArgs {
    DeleteArgs {
        keep_volumes: false,
        what: selection(what),
        filename: Vec::new(),
        recursive: false,
        ignore_not_found: false,
        force: false,
        grace_period: None,
        wait,
        timeout: WAIT,
        dry_run: None,
    }
}

/// Applies the flags that describe an application to `app`. Returns whether there were any.
fn change(app: &mut Value, arguments: &KubeAppFile) -> bool {
    if arguments.remove_existing_constraints
        && let Some(Value::Object(placement)) = app.pointer_mut("/spec/placement")
    {
        // An absent field would keep the value that another program has set.
        placement.insert("require".to_owned(), json!([]));
    }
    for (key, value) in &arguments.label {
        app["metadata"]["labels"][key] = value.as_str().into();
    }
    if arguments.enable_migration || arguments.disable_migration {
        app["spec"]["migration"]["enabled"] = arguments.enable_migration.into();
    }
    arguments.remove_existing_constraints
        || !arguments.label.is_empty()
        || arguments.enable_migration
        || arguments.disable_migration
}

async fn apply_file(session: &Session, arguments: &KubeAppFile, create: bool) -> Outcome {
    arguments.gone.check()?;
    if create && arguments.file.is_none() {
        let text = "name the manifests: --file FILE";
        return Err(Report::new(Exit::Usage, "usage", text).into());
    }
    let path = Resource::applications().object(&session.namespace, &arguments.name);
    let existing = match session.client.get(&path).await {
        Ok(existing) => Some(existing),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    let title = Resource::applications().title(&arguments.name);
    if create && existing.is_some() {
        return Err(Report::new(
            Exit::Conflict,
            "already-exists",
            format!("{title} already exists"),
        )
        .help(format!(
            "change it with `krakectl kube app update {}`",
            arguments.name
        ))
        .into());
    }
    if !create && existing.is_none() {
        return Err(
            Report::new(Exit::NotFound, "not-found", format!("there is no {title}"))
                .help(format!(
                    "create it with `krakectl kube app create {}`",
                    arguments.name
                ))
                .into(),
        );
    }
    let mut app = existing.unwrap_or_else(|| json!({"metadata": {}, "spec": {}}));
    let flags = change(&mut app, arguments);
    let constraints = arguments.cluster_label_constraint.iter();
    let constraints = constraints.chain(&arguments.cluster_metric_constraint);
    let arguments = ApplyArgs {
        files: Files {
            filename: arguments.file.iter().cloned().collect(),
            recursive: false,
            name: Some(arguments.name.clone()),
            require: constraints.cloned().collect(),
            weight: Vec::new(),
            onto: Some(app),
            strict: flags,
            observer_schema: arguments.observer_schema.clone(),
        },
        wait: arguments.wait.clone(),
        timeout: WAIT,
        dry_run: DryRun::None,
        force_conflicts: false,
        server_side: true,
        output: Format::Table,
    };
    apply::run(session, &arguments).await
}

/// `kube …`.
///
/// # Errors
/// Those of the command that replaces it.
pub async fn kube(session: &Session, command: &KubeCommand) -> Outcome {
    let app = match command {
        KubeCommand::Application(app) => app,
        KubeCommand::Cluster(rest) => {
            if matches!(rest.arguments.first().map(String::as_str), Some("list")) {
                let arguments = get_arguments(&["sites"], false, &Format::Wide);
                return get::run(session, &arguments).await;
            }
            let words = rest.arguments.first().map_or("", String::as_str);
            return Err(reserved(format!("kube cluster {words}").trim_end()).into());
        }
    };
    match app {
        KubeApp::Create(arguments) => apply_file(session, arguments, true).await,
        KubeApp::Update(arguments) => apply_file(session, arguments, false).await,
        KubeApp::Get { name, output } => {
            get::run(session, &get_arguments(&["apps", name], false, output)).await
        }
        KubeApp::List { all, output } => {
            get::run(session, &get_arguments(&["apps"], *all, output)).await
        }
        KubeApp::Retry(_) => Err(reserved("kube app retry").into()),
        KubeApp::Delete { name, wait } => {
            let wait = wait.as_deref() == Some("deleted");
            delete::run(session, &delete_arguments(&["app", name], wait)).await
        }
    }
}
