//! Small commands: `site`, `token`, `config`, `version`, `init`, `completion` and `man`.

mod closing;
mod drain;

use std::io::Write;

use clap::CommandFactory;
use krake_model::Viewed as _;
use serde_json::{Map, Value, json};

use super::args::{Cli, ConfigCommand, Global, Goal, InitArgs, SiteCommand, TokenCommand};
use super::exit::Exit;
use super::format::Format;
use super::output::{Table, Ui, or_dash};
use super::report::{Failure, Outcome, Report};
use super::session::{self, Session};
use crate::client::{Request, Resource};
use crate::context::{Context, ContextFile};

/// Fields of a site's spec with the values to set.
type Wish = &'static [(&'static str, bool)];

const CORDONED: Wish = &[("cordoned", true)];
const DRAINED: Wish = &[("cordoned", true), ("draining", true)];
const USED: Wish = &[("cordoned", false), ("draining", false)];

/// `site …`.
///
/// # Errors
/// When a site does not exist or is not drained in time, or no node answers.
pub async fn site(session: &Session, command: &SiteCommand) -> Outcome {
    let (sites, wanted, done) = match command {
        SiteCommand::Cordon { sites } => (sites, CORDONED, "cordoned"),
        SiteCommand::Drain {
            empty: true,
            wait: false,
            ..
        } => {
            let text = "--empty has to wait for the drain: leave out --wait=false";
            return Err(Report::new(Exit::Usage, "usage", text).into());
        }
        SiteCommand::Drain { sites, .. } => (sites, DRAINED, "draining"),
        SiteCommand::Uncordon { sites } => (sites, USED, "uncordoned"),
        SiteCommand::Close { site, dry_run } => {
            return closing::close(session, site, *dry_run).await;
        }
        SiteCommand::Reopen { site } => return closing::reopen(session, site).await,
    };
    let resource = Resource::named("Site", "sites", false);
    let mut stakes = Vec::new();
    if let SiteCommand::Drain { dry_run, .. } = command {
        for name in sites {
            session.client.get(&resource.object("", name)).await?;
        }
        stakes = drain::announce(session, sites, *dry_run).await?;
        if *dry_run {
            let line = |name: &String| format!("{} draining (dry run)", resource.title(name));
            return session
                .ui
                .out(&Vec::from_iter(sites.iter().map(line)).join("\n"));
        }
    }
    for name in sites {
        let path = resource.object("", name);
        let site = session.client.get(&path).await?;
        let is_leaving = site.view().is_deleted();
        let is_kept = is_leaving && matches!(command, SiteCommand::Uncordon { .. });
        if is_kept {
            session.client.call_off_leaving(name).await?;
        }
        let changes: Map<String, Value> = wanted
            .iter()
            .filter(|(field, value)| (site["spec"][*field] == true) != *value)
            .map(|(field, value)| ((*field).to_owned(), json!(value)))
            .collect();
        let (already, stays) = match (is_kept, changes.is_empty()) {
            (true, _) => ("", ", and no longer leaves the federation"),
            (false, true) => ("already ", ""),
            (false, false) => ("", ""),
        };
        if !changes.is_empty() {
            session
                .client
                .merge(&path, &json!({"spec": changes}))
                .await?;
        }
        session
            .ui
            .out(&format!("{} {already}{done}{stays}", resource.title(name)))?;
    }
    match command {
        SiteCommand::Drain {
            wait: true,
            empty,
            timeout,
            ..
        } => drain::finish(session, &resource, (sites, stakes), *empty, *timeout).await,
        _ => Ok(()),
    }
}

/// `token …`.
///
/// # Errors
/// When an invitation does not exist, or no node answers.
pub async fn token(session: &Session, command: &TokenCommand) -> Outcome {
    match command {
        TokenCommand::Create { ttl, site, output } => {
            let token = session.client.create_token(*ttl, site.as_deref()).await?;
            if !output.is_table() {
                return session.ui.out(&output.print(&json!(token)));
            }
            session.ui.out(&token.token)?;
            let who = site
                .as_deref()
                .map_or_else(String::new, |site| format!(" as {site}"));
            session.ui.note(&format!(
                "one site can join{who} until {} (id {}): krake-node setup, or with a configuration krake-node join TOKEN",
                token.expires_at.to_seconds_string(),
                token.id
            ));
            Ok(())
        }
        TokenCommand::List { output } => {
            let tokens = session.client.tokens().await?;
            if !output.is_table() {
                return session.ui.out(&output.print(&json!({"tokens": tokens})));
            }
            if tokens.is_empty() {
                session
                    .ui
                    .note("no invitations; `krakectl token create` creates one");
                return Ok(());
            }
            let table = Table::of(&tokens)
                .column("ID", |token| &token.id)
                .column("STATE", |token| &token.state)
                .column("EXPIRES", |token| token.expires_at.to_seconds_string())
                .column("SITE", |token| or_dash(token.site.as_ref()))
                .column("MADE BY", |token| &token.issuer)
                .column("USED BY", |token| or_dash(token.used_by.as_ref()));
            session.ui.out(&table.to_string())
        }
        TokenCommand::Revoke { id } => {
            for id in id {
                session.client.revoke_token(id).await?;
                session.ui.out(&format!("token {id} revoked"))?;
            }
            Ok(())
        }
    }
}

/// `config …`.
///
/// # Errors
/// When the file cannot be read or written, or lacks the context.
pub fn config(global: &Global, ui: Ui, command: &ConfigCommand) -> Outcome {
    let path = session::config_path(global)?;
    let mut file = ContextFile::load(&path)?;
    match command {
        ConfigCommand::GetContexts { output } => {
            if *output == Format::Name {
                let names: Vec<&str> = file.contexts.keys().map(String::as_str).collect();
                return ui.out(&names.join("\n"));
            }
            if file.contexts.is_empty() {
                ui.note(&format!("no contexts in {}", path.display()));
                return Ok(());
            }
            let current = file.current_context.as_ref();
            let table = Table::of(&file.contexts)
                .column(
                    "CURRENT",
                    |(name, _)| if current == Some(name) { "*" } else { "" },
                )
                .column("NAME", |(name, _)| name)
                .column("SERVERS", |(_, context)| context.servers.join(","))
                .column("NAMESPACE", |(_, context)| {
                    context.namespace.as_deref().unwrap_or("default")
                })
                .column("TOKEN FILE", |(_, context)| {
                    or_dash(
                        context
                            .token_path(&path)
                            .as_ref()
                            .map(|file| file.display()),
                    )
                });
            ui.out(&table.to_string())
        }
        ConfigCommand::UseContext { name } => {
            file.select(Some(name), &path)?;
            file.current_context = Some(name.clone());
            file.save(&path)?;
            ui.out(&format!("switched to context {name}"))
        }
        ConfigCommand::CurrentContext => match &file.current_context {
            Some(name) => ui.out(name),
            None => Err(Report::new(
                Exit::NotFound,
                "no-context",
                format!("no current context is set in {}", path.display()),
            )
            .help("`krakectl config use-context NAME` sets it")
            .into()),
        },
        ConfigCommand::View => {
            ui.note(&format!("# {}", path.display()));
            ui.out(&toml::to_string(&file).unwrap_or_default())
        }
        ConfigCommand::SetContext { name, current } => {
            let new = !file.contexts.contains_key(name);
            if new && global.server.is_empty() {
                return Err(Report::new(
                    Exit::Usage,
                    "usage",
                    format!("the new context `{name}` needs an address"),
                )
                .help(format!(
                    "krakectl config set-context {name} --server http://127.0.0.1:7443 --token-file FILE"
                ))
                .into());
            }
            set_context(global, file.contexts.entry(name.clone()).or_default());
            if *current || file.current_context.is_none() {
                file.current_context = Some(name.clone());
            }
            file.save(&path)?;
            let word = if new { "created" } else { "changed" };
            ui.out(&format!("context {name} {word}"))
        }
        // These need a node or a provider.
        ConfigCommand::Kubeconfig { .. }
        | ConfigCommand::FluxSecret(_)
        | ConfigCommand::ArgocdSecret { .. }
        | ConfigCommand::Credential { .. } => Ok(()),
        ConfigCommand::DeleteContext { name } => {
            file.select(Some(name), &path)?;
            for stored in file
                .contexts
                .remove(name)
                .iter()
                .flat_map(Context::stored_by_login)
            {
                // It may be gone already.
                let _ = std::fs::remove_file(path.with_file_name(stored));
            }
            if file.current_context.as_ref() == Some(name) {
                file.current_context = None;
            }
            file.save(&path)?;
            ui.out(&format!("context {name} deleted"))
        }
    }
}

fn set_context(global: &Global, context: &mut Context) {
    if !global.server.is_empty() {
        context.servers.clone_from(&global.server);
    }
    if let Some(file) = &global.token_file {
        // A relative path on the command line is relative to the working directory, not to the
        // context file.
        let absolute = std::path::absolute(file).unwrap_or_else(|_| file.clone());
        context.token_file = Some(absolute);
    }
    if let Some(file) = &global.ca_file {
        context.ca_file = Some(std::path::absolute(file).unwrap_or_else(|_| file.clone()));
        context.tls_server_name = None;
    }
    if let Some(namespace) = &global.namespace {
        context.namespace = Some(namespace.clone());
    }
}

/// `version`.
///
/// # Errors
/// When no node answers.
pub async fn version(session: &Session) -> Outcome {
    let answer = session.client.send(&Request::get("/version")).await?;
    let version: Value = answer.json()?;
    let name = version.get("gitVersion").and_then(Value::as_str);
    let site = answer.served_by.as_deref().unwrap_or("?");
    session.ui.out(&format!(
        "node      {} (of {site}, at {})",
        name.unwrap_or("unknown"),
        answer.address
    ))
}

/// The example manifest that `init` writes.
pub fn example(arguments: &InitArgs) -> String {
    let weights = match arguments.goal {
        Goal::Green => "{carbon: 0.8, price: 0.1, latency: 0.1}",
        Goal::Cheap => "{price: 0.8, carbon: 0.1, latency: 0.1}",
        Goal::Fast => "{latency: 0.8, carbon: 0.1, price: 0.1}",
    };
    include_str!("example.yaml")
        .replace("NAME", &arguments.name)
        .replace("IMAGE", &arguments.image)
        .replace("REPLICAS", &arguments.replicas.to_string())
        .replace("WEIGHTS", weights)
}

/// `init`.
///
/// # Errors
/// When the file already exists, or cannot be written.
pub fn init(ui: Ui, arguments: &InitArgs) -> Outcome {
    let text = example(arguments);
    if arguments.directory.as_os_str() == "-" {
        return ui.out(&text);
    }
    let path = if arguments.directory.as_os_str() == "." {
        "app.yaml".into()
    } else {
        arguments.directory.join("app.yaml")
    };
    let mut options = std::fs::OpenOptions::new();
    options.write(true);
    if arguments.force {
        options.create(true).truncate(true);
    } else {
        options.create_new(true);
    }
    let written = std::fs::create_dir_all(&arguments.directory)
        .and_then(|()| options.open(&path))
        .and_then(|mut file| file.write_all(text.as_bytes()));
    if let Err(error) = written {
        let exists = error.kind() == std::io::ErrorKind::AlreadyExists;
        let report = if exists {
            Report::new(
                Exit::Conflict,
                "exists",
                format!("{} already exists", path.display()),
            )
            .help("overwrite it with --force, name another directory, or use `-` to print the manifest")
        } else {
            Report::new(
                Exit::Failed,
                "file",
                format!("cannot write {}", path.display()),
            )
            .note(error.to_string())
        };
        return Err(report.into());
    }
    ui.out(&format!("{} written", path.display()))?;
    ui.note(&format!("next: krakectl plan -f {}", path.display()));
    Ok(())
}

/// `completion SHELL`.
///
/// # Errors
/// When the output cannot be written.
pub fn completion(ui: Ui, shell: clap_complete::Shell) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "krakectl", &mut script);
    ui.out(&String::from_utf8_lossy(&script))
}

/// `man DIR`.
///
/// # Errors
/// When the pages cannot be written.
pub fn man(ui: Ui, directory: &std::path::Path) -> Outcome {
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory));
    written.map_err(|error| {
        let text = format!("cannot write manual pages to {}", directory.display());
        Failure::from(Report::new(Exit::Failed, "file", text).note(error.to_string()))
    })?;
    ui.out(&format!("manual pages written to {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{Wrap, check, load};

    #[test]
    fn the_example_is_a_good_manifest_for_every_goal() {
        for goal in [Goal::Green, Goal::Cheap, Goal::Fast] {
            let arguments = InitArgs {
                directory: "-".into(),
                name: "web".to_owned(),
                image: "example.org/a:1".to_owned(),
                replicas: 3,
                goal,
                force: false,
            };
            let source = load::Source {
                name: "app.yaml".to_owned(),
                text: example(&arguments).into(),
            };
            let mut documents = load::documents(vec![source], &Wrap::default()).unwrap();
            assert_eq!(check::check(&mut documents, "default", false), []);
            assert_eq!(documents[0].name(), "web");
            let manifests = &documents[0].object["spec"]["source"]["manifests"];
            assert_eq!(manifests[0]["spec"]["replicas"], 3);
        }
    }
}
