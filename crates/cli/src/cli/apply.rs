//! `apply`, and the reading of manifests that other commands share.

use futures::{StreamExt, TryStreamExt};
use krake_model::Viewed as _;
use krake_workload::machines::{MACHINE, STACK};
use serde_json::{Value, json};

use super::args::{ApplyArgs, DryRun, Files};
use super::core_metrics;
use super::exit::Exit;
use super::format::Format;
use super::kinds;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use super::stakes::tell_plan;
use super::submit::{CONCURRENT, Item, progress, submit};
use super::wait::{self, Goal, Target};
use crate::client::{Applied, ApplyOptions, ApplyOutcome, ClientError, Resource};
use crate::manifest::{Document, Wrap, check, krake, load, observer, with_place};

/// Reads and checks the manifests that `-f` names.
///
/// # Errors
/// Every error in the manifests. Nothing was sent.
pub fn read(files: &Files, namespace: &str, fixed: bool) -> Outcome<Vec<Document>> {
    let wrap = Wrap {
        name: files.name.clone(),
        require: files.require.clone(),
        weights: files.weight.clone(),
        onto: files.onto.clone(),
        strict: files.strict,
    };
    let sources = load::sources(&files.filename, files.recursive)?;
    let mut documents = load::documents(sources, &wrap)?;
    if let Some(file) = &files.observer_schema {
        observe(&mut documents, file)?;
    }
    let reports = check::check(&mut documents, namespace, fixed);
    if reports.is_empty() {
        Ok(documents)
    } else {
        Err(Failure::all(reports))
    }
}

/// Leaves the fields to the clusters that the observer schemas in a file lack.
fn observe(documents: &mut [Document], file: &std::path::Path) -> Outcome {
    let schemas = load::values(file)?;
    let invalid = |why| {
        Report::new(
            Exit::Invalid,
            "invalid",
            format!("{}: {why}", file.display()),
        )
    };
    for document in documents {
        if let Some(manifests) = document.manifests_mut() {
            let notes = observer::translate(manifests, &schemas).map_err(invalid)?;
            document.notes.extend(notes);
        }
    }
    Ok(())
}

/// Reads and checks the manifests of a command, and prints what the user should know of them.
///
/// # Errors
/// Those of [`read`].
pub async fn read_for(session: &Session, files: &Files) -> Outcome<Vec<Document>> {
    let files = files.clone();
    let (namespace, fixed) = (session.namespace.clone(), session.namespace_fixed);
    let documents = blocking(move || read(&files, &namespace, fixed)).await?;
    for document in &documents {
        session.client.check_namespace(document.namespace())?;
        for note in &document.notes {
            session.ui.note(note);
        }
    }
    Ok(documents)
}

/// Shows a node's refusal at the places in the manifest that it refers to.
pub fn explain(document: &Document, error: ClientError) -> Failure {
    let ClientError::Refused(refusal) = error else {
        return error.into();
    };
    let exit = Exit::of_status(refusal.code);
    let reports = if exit == Exit::Invalid {
        check::of_causes(document, &refusal.causes)
    } else {
        Vec::new()
    };
    if reports.is_empty() {
        let mut report = Report::from(*refusal);
        if report.exit == Exit::Invalid {
            report = document.point(report, "metadata.name", "in this object");
        }
        return report.into();
    }
    Failure { exit, reports }
}

/// The kind of each document.
///
/// # Errors
/// When a kind is not served, or cannot be applied.
pub async fn resources_of(session: &Session, documents: &[Document]) -> Outcome<Vec<Resource>> {
    if documents
        .iter()
        .all(|d| d.kind() == "Application" && d.text("/apiVersion") == "krake.dev/v1")
    {
        return Ok(vec![Resource::applications(); documents.len()]);
    }
    let served = session.client.resources().await?;
    documents
        .iter()
        .map(|document| {
            let api = document.text("/apiVersion");
            if api != "krake.dev/v1" {
                let report = Report::new(
                    Exit::Invalid,
                    "unknown-version",
                    format!("`{api}` is not served"),
                );
                return Err(document
                    .point(report, "apiVersion", "write krake.dev/v1")
                    .into());
            }
            kinds::find(&served, document.kind())
                .cloned()
                .map_err(|mut failure| {
                    failure.exit = Exit::Invalid;
                    for report in &mut failure.reports {
                        report.exit = Exit::Invalid;
                        report.snippet = document.snippet("kind", "");
                        report.help.push(format!(
                            "the manifests of an Application can also have a {MACHINE} or a {STACK}"
                        ));
                    }
                    failure
                })
        })
        .collect()
}

fn line(resource: &Resource, document: &Document, done: &str, dry_run: DryRun) -> String {
    let suffix = match dry_run {
        DryRun::None => "",
        DryRun::Server => " (server dry run)",
        DryRun::Client => " (client dry run)",
    };
    format!("{} {done}{suffix}", resource.title(document.name()))
}

const fn word(outcome: ApplyOutcome) -> &'static str {
    match outcome {
        ApplyOutcome::Created => "created",
        ApplyOutcome::Configured => "configured",
        ApplyOutcome::Unchanged => "unchanged",
    }
}

/// Fails if the object is being deleted: an applied change would be deleted with it.
fn stays(resource: &Resource, document: &Document, applied: Applied) -> Result<Applied, Failure> {
    if !applied.object.view().is_deleted() || resource.kind == "Site" {
        return Ok(applied);
    }
    let title = resource.title(document.name());
    let message = format!("{title} is being deleted, so the applied change would be lost");
    let wait = format!(
        "wait until it is deleted, then apply again: krakectl wait {title} -n {} --for=deleted",
        document.namespace()
    );
    Err(Report::new(Exit::Conflict, "being-deleted", message)
        .help(wait)
        .into())
}

/// Validates all documents on a node without changing anything, so that one invalid document keeps
/// the others from being applied.
///
/// # Errors
/// The errors of all documents.
pub async fn rehearse(
    session: &Session,
    work: &[(Resource, Document)],
    options: ApplyOptions,
) -> Outcome<Vec<Applied>> {
    let options = ApplyOptions {
        dry_run: true,
        ..options
    };
    let bar = progress(session.ui, "checked", work.len());
    let results: Vec<Result<Applied, Failure>> = futures::stream::iter(work)
        .map(|(resource, document)| async move {
            let client = &session.client;
            client
                .apply_object(resource, &document.object, options)
                .await
                .map_err(|error| explain(document, error))
                .and_then(|applied| stays(resource, document, applied))
        })
        .buffered(CONCURRENT)
        .inspect(|_| bar.count())
        .collect()
        .await;
    let (good, bad): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    if bad.is_empty() {
        return Ok(good.into_iter().filter_map(Result::ok).collect());
    }
    let failures: Vec<Failure> = bad.into_iter().filter_map(Result::err).collect();
    let exit = failures
        .first()
        .map_or(Exit::Failed, |failure| failure.exit);
    let mut reports: Vec<Report> = failures.into_iter().flat_map(|f| f.reports).collect();
    if let (Some(last), true) = (reports.last_mut(), work.len() > 1) {
        let total = work.len();
        last.help.push(format!(
            "nothing was applied: all {total} objects are checked first"
        ));
    }
    // An error that concerns every document (no token, no majority) is reported once.
    reports.dedup_by(|a, b| a.message == b.message && a.snippet.is_none());
    Err(Failure { exit, reports })
}

/// Runs the command.
///
/// # Errors
/// When a manifest is wrong, a node refuses it, or it is not ready in time.
pub async fn run(session: &Session, arguments: &ApplyArgs) -> Outcome {
    let documents = read_for(session, &arguments.files).await?;
    let (documents, sources) = krake::translate(documents, &session.namespace)?;
    apply(session, arguments, documents).await?;
    let is_offline = arguments.dry_run == DryRun::Client;
    core_metrics::show_sources(session, sources, is_offline, &arguments.output).await
}

async fn apply(session: &Session, arguments: &ApplyArgs, documents: Vec<Document>) -> Outcome {
    if arguments.dry_run == DryRun::Client {
        return dry(session, arguments, &documents);
    }
    let resources = resources_of(session, &documents).await?;
    let work: Vec<(Resource, Document)> = resources.into_iter().zip(documents).collect();
    let options = ApplyOptions {
        force: arguments.force_conflicts,
        dry_run: false,
    };
    if arguments.dry_run == DryRun::Server {
        let rehearsed = rehearse(session, &work, options).await?;
        let done: Vec<_> = work.iter().zip(&rehearsed).collect();
        plan(session, &done).await?;
        return print(session, arguments, work.len(), &done);
    }
    if work.len() > 1 {
        rehearse(session, &work, options).await?;
    }
    let (answers, failure) = submit(session.ui, &work, |(resource, document)| async move {
        let client = &session.client;
        let applied = client.apply_object(resource, &document.object, options);
        let applied = applied.await.map_err(|error| explain(document, error))?;
        stays(resource, document, applied)
    })
    .await;
    let all = work.iter().zip(&answers);
    let done: Vec<(&Item, &Applied)> = all
        .filter_map(|(item, answer)| Some((item, answer.as_ref()?)))
        .collect();
    print(session, arguments, work.len(), &done)?;
    if let Some(failure) = failure {
        return Err(half_done(&work, &answers, failure));
    }
    if arguments.wait.is_none() {
        return Ok(());
    }
    let targets = done
        .iter()
        .filter(|((resource, _), _)| resource.kind == "Application")
        .map(|((resource, document), applied)| Target {
            resource: resource.clone(),
            namespace: document.namespace().to_owned(),
            name: document.name().to_owned(),
            uid: uid(&applied.object),
        })
        .collect();
    wait::until(session, targets, &Goal::Running, arguments.timeout).await
}

/// Prints the node's plan for the applications of a dry run. Only the plan checks that they fit
/// into their quotas together.
async fn plan(session: &Session, rehearsed: &[(&Item, &Applied)]) -> Outcome {
    let (mut apps, mut known) = (Vec::new(), Vec::new());
    for ((resource, _), applied) in rehearsed {
        if resource.kind == "Application" {
            apps.push(applied.object.clone());
            known.extend(&applied.warnings);
        }
    }
    if apps.is_empty() {
        return Ok(());
    }
    match session.client.whole_plan(&apps).await {
        Ok(plan) => tell_plan(session, &plan, &known),
        Err(ClientError::Refused(refusal)) if refusal.code == 403 => {
            return Err(ClientError::Refused(refusal).into());
        }
        Err(error) => session.ui.note(&format!(
            "warning: it is not known what moves, and whether the quotas suffice for all: {error}"
        )),
    }
    Ok(())
}

fn uid(object: &Value) -> Option<String> {
    object.view().try_uid().map(str::to_owned)
}

/// Adds to a failure which objects were applied and which were not.
fn half_done(work: &[Item], answers: &[Option<Applied>], mut failure: Failure) -> Failure {
    const NAMES_MAX: usize = 100;
    if work.len() < 2 {
        return failure;
    }
    let names = |is_applied: bool| {
        let all = work.iter().zip(answers);
        let names: Vec<String> = all
            .filter(|(_, answer)| answer.is_some() == is_applied)
            .map(|((_, document), _)| format!("{}/{}", document.namespace(), document.name()))
            .collect();
        match names.len() {
            0 => "none".to_owned(),
            1..=NAMES_MAX => names.join(", "),
            all => format!(
                "{} and {} more",
                names[..NAMES_MAX].join(", "),
                all - NAMES_MAX
            ),
        }
    };
    if let Some(report) = failure.reports.last_mut() {
        report.notes.push(format!("applied: {}", names(true)));
        report.notes.push(format!("not applied: {}", names(false)));
        report.help.push(
            "fix the error and apply again: objects that are applied already do not change"
                .to_owned(),
        );
    }
    failure
}

/// Prints the objects that are `done`, of `total`.
fn print(
    session: &Session,
    arguments: &ApplyArgs,
    total: usize,
    done: &[(&Item, &Applied)],
) -> Outcome {
    for ((_, document), applied) in done {
        for warning in &applied.warnings {
            let warning = with_place(document, warning);
            session.ui.note(&format!("warning: {warning}"));
        }
    }
    let output = &arguments.output;
    match output {
        Format::Table | Format::Wide => {
            let lines: Vec<String> = done
                .iter()
                .map(|((resource, document), applied)| {
                    line(resource, document, word(applied.outcome), arguments.dry_run)
                })
                .collect();
            session.ui.out(&lines.join("\n"))
        }
        Format::Name => {
            let lines: Vec<String> = done
                .iter()
                .map(|((resource, document), _)| resource.title(document.name()))
                .collect();
            session.ui.out(&lines.join("\n"))
        }
        _ => {
            let objects: Vec<&Value> = done.iter().map(|(_, applied)| &applied.object).collect();
            let value = match objects[..] {
                [one] if total == 1 => one.clone(),
                _ => json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": objects}),
            };
            session.ui.out(&output.print(&value))
        }
    }
}

/// Prints the result of `--dry-run=client`.
fn dry(session: &Session, arguments: &ApplyArgs, documents: &[Document]) -> Outcome {
    if arguments.output.is_table() || arguments.output == Format::Name {
        let lines: Vec<String> = documents
            .iter()
            .map(|document| {
                let resource = Resource {
                    singular_name: document.kind().to_lowercase(),
                    ..Resource::applications()
                };
                line(&resource, document, "checked", DryRun::Client)
            })
            .collect();
        return session.ui.out(&lines.join("\n"));
    }
    for document in documents {
        session.ui.out(&arguments.output.print(&document.object))?;
    }
    Ok(())
}

/// Runs blocking work, such as reading stdin, on another thread, so that Ctrl-C still ends the
/// program.
///
/// # Errors
/// Those of `work`.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(Report::new(
            Exit::Failed,
            "bug",
            format!("reading the manifests failed: {error}"),
        )
        .into()),
    }
}

/// Reads which objects the manifests name, for `delete -f`.
///
/// # Errors
/// When one cannot be read.
pub async fn named(
    session: &Session,
    filename: Vec<std::path::PathBuf>,
    recursive: bool,
) -> Outcome<Vec<(Resource, String, String)>> {
    let mut documents = blocking(move || {
        let sources = load::sources(&filename, recursive)?;
        load::documents(sources, &Wrap::default())
    })
    .await?;
    let providers = krake::identify(&mut documents);
    if !providers.is_empty() {
        session.ui.note(&core_metrics::elsewhere(&providers));
    }
    let resources = resources_of(session, &documents).await?;
    futures::stream::iter(resources.into_iter().zip(documents))
        .map(|(resource, document)| {
            if let Some(report) = check::namespace_is_text(&document) {
                return Err(report.into());
            }
            if session.namespace_fixed
                && let Some(report) = check::elsewhere(&document, &session.namespace)
            {
                return Err(report.into());
            }
            let namespace = match document.namespace() {
                "" => session.namespace.clone(),
                namespace => namespace.to_owned(),
            };
            if document.name().is_empty() {
                let report = Report::new(
                    Exit::Invalid,
                    "no-name",
                    format!("the {} has no name", document.kind()),
                );
                return Err(document
                    .point(report, "metadata", "`metadata.name` is missing")
                    .into());
            }
            Ok((resource, namespace, document.name().to_owned()))
        })
        .try_collect()
        .await
}
