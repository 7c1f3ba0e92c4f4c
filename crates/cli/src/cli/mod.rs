//! The program `krakectl`: its commands, their output and their exit codes.

mod applications;
mod apply;
mod args;
mod audit;
mod browser;
mod compat;
mod confirm;
mod consensus;
mod core_metrics;
mod dashboard;
mod decision;
mod delete;
mod describe;
mod doctor;
pub(crate) mod exit;
mod format;
mod get;
mod gitops;
mod kinds;
mod login;
mod manage;
mod moves;
mod namespace;
mod oidc;
mod operators;
mod output;
mod pins;
mod pods;
mod policy;
mod recovery_key;
#[cfg(test)]
mod reference;
mod releases;
pub(crate) mod report;
mod rollout;
pub(crate) mod savings;
mod seal;
mod session;
mod simulate;
mod stakes;
mod start;
mod status;
mod submit;
mod terminal;
mod topics;
mod upgrade;
mod user;
mod wait;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

use args::{Cli, Command, ConfigCommand, Reserved};
use exit::Exit;
use output::Ui;
use report::{Failure, Outcome, Report};
use session::Session;
use upgrade::UpgradeCommand;

/// Runs `krakectl` with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments = translate(std::env::args_os().collect());
    if arguments.len() < 2 && session::is_unused() {
        let ui = Ui::new(anstream::ColorChoice::Auto, false, false);
        let printed = ui.out(topics::FIRST_STEPS);
        return printed.map_or_else(|failure| failure.exit.into(), |()| Exit::Done.into());
    }
    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        // clap reports `--help` and `--version` as errors, too, with code 0.
        Err(error) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8);
            return match error.print() {
                Ok(()) => ExitCode::from(code),
                Err(_) => Exit::BrokenPipe.into(),
            };
        }
    };
    let ui = session::ui(&cli.global);
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let text = format!("krakectl cannot start: {error}");
            ui.report(&Report::new(Exit::Failed, "runtime", text));
            return Exit::Failed.into();
        }
    };
    let result = runtime.block_on(async {
        tokio::select! {
            result = run(&cli, ui) => result,
            _ = tokio::signal::ctrl_c() => {
                ui.note("interrupted; the federation still carries out what was sent");
                Err(Failure::silent(Exit::Interrupted))
            }
        }
    });
    // A thread that reads stdin cannot be stopped, so do not wait for it.
    runtime.shutdown_background();
    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            let (shown, more) = failure.shown();
            for report in &shown {
                ui.report(report);
            }
            if more > 0 {
                ui.note(&format!("and {more} more errors; fix these first"));
            }
            failure.exit.into()
        }
    }
}

/// Translates `--print-completion SHELL`, a flag of earlier versions.
fn translate(mut arguments: Vec<OsString>) -> Vec<OsString> {
    if let Some(flag) = arguments.get_mut(1)
        && flag == "--print-completion"
    {
        *flag = "completion".into();
    }
    arguments
}

/// Runs a command, and returns the exit code of one that has not failed.
async fn run(cli: &Cli, ui: Ui) -> Outcome<u8> {
    use rollout::RolloutCommand::{Resume, Undo};
    if let Some(done) = run_alone(cli, ui).await {
        return done.map(|()| 0);
    }
    let mut global = cli.global.clone();
    // Messages suggest these commands with NAMESPACE/NAME, and a sealed namespace has its own
    // context.
    let app = match &cli.command {
        Command::Move(moves::MoveArgs { app, .. })
        | Command::Confirm(confirm::ConfirmArgs { app })
        | Command::Set(policy::set::SetArgs { app, .. })
        | Command::Start(start::StartArgs { app, .. })
        | Command::Why(args::WhyArgs { app, .. }) => app,
        Command::Logs(logs) => &logs.choice.app,
        Command::Rollout(Undo { app, .. } | Resume { app }) => &app.words[0],
        _ => "",
    };
    let (namespace, _) = wait::split_name(app);
    let namespace = namespace.filter(|word| match cli.command {
        Command::Why(_) => krake_model::jobs::JobKind::of_word(word).is_none(),
        Command::Logs(_) => !decision::names_jobs(word),
        _ => true,
    });
    global.namespace = namespace.map(str::to_owned).or(global.namespace);
    let session = Session::new(&global, ui).await?;
    let work = async {
        match &cli.command {
            Command::Exec(arguments) => pods::exec::run(&session, arguments).await,
            command => run_at_node(&session, command).await.map(|()| 0),
        }
    };
    tokio::select! {
        done = work => done,
        never = session.keep_login() => never,
    }
}

/// Runs a command that needs no session. `None` for all others.
async fn run_alone(cli: &Cli, ui: Ui) -> Option<Outcome> {
    Some(match &cli.command {
        Command::Login(arguments) => login::run(&cli.global, ui, arguments).await,
        Command::Seal(arguments) => seal::run(&cli.global, ui, arguments).await,
        Command::Init(arguments) => manage::init(ui, arguments),
        Command::Config(
            ConfigCommand::Kubeconfig { .. }
            | ConfigCommand::FluxSecret(_)
            | ConfigCommand::ArgocdSecret { .. },
        ) => return None,
        Command::Config(ConfigCommand::Credential { file }) => {
            login::print_credential(ui, file).await
        }
        Command::Config(command) => manage::config(&cli.global, ui, command),
        Command::Completion { shell } => manage::completion(ui, *shell),
        Command::Help { topic } => topics::run(ui, topic),
        Command::Man { directory } => manage::man(ui, directory),
        Command::Version { client } => {
            let printed = ui.out(&format!("krakectl  {}", env!("CARGO_PKG_VERSION")));
            return (*client || printed.is_err()).then_some(printed);
        }
        Command::Simulate(arguments) if arguments.replay.is_alone() => {
            let (namespace, output) = (cli.global.namespace.as_deref(), &arguments.format.output);
            simulate::trace::run(ui, None, namespace, &arguments.replay, output).await
        }
        Command::Infra(rest) => refuse("infra", rest),
        Command::Os(rest) => refuse("os", rest),
        _ => return None,
    })
}

async fn run_at_node(session: &Session, command: &Command) -> Outcome {
    match command {
        Command::Logs(arguments) => pods::logs::run(session, arguments).await,
        Command::PortForward(arguments) => pods::forward::run(session, arguments).await,
        Command::User(command) => user::run(session, command).await,
        Command::Audit(arguments) => audit::run(session, arguments).await,
        Command::Report(arguments) => savings::run(session, arguments).await,
        Command::Config(ConfigCommand::Kubeconfig { shared_name }) => {
            login::kubeconfig(session, shared_name.as_deref()).await
        }
        Command::Config(ConfigCommand::FluxSecret(secret)) => secret.for_flux(session).await,
        Command::Config(ConfigCommand::ArgocdSecret { secret, namespaces }) => {
            secret.for_argo(session, namespaces).await
        }
        Command::Status(arguments) => status::run(session, arguments).await,
        Command::Doctor(arguments) => doctor::run(session, arguments).await,
        Command::Dashboard(arguments) => dashboard::run(session, arguments).await,
        Command::Plan(arguments) => decision::plan(session, arguments).await,
        Command::Simulate(arguments) => simulate::run(session, arguments).await,
        Command::Apply(arguments) => apply::run(session, arguments).await,
        Command::Why(arguments) => session.explaining(decision::why(session, arguments)).await,
        Command::Get(arguments) => session.explaining(get::run(session, arguments)).await,
        Command::Describe(arguments) => session.explaining(describe::run(session, arguments)).await,
        Command::Delete(arguments) => delete::run(session, arguments).await,
        Command::Move(arguments) => moves::run(session, arguments).await,
        Command::Set(arguments) => policy::set::run(session, arguments).await,
        Command::Expose(arguments) => policy::expose::run(session, arguments).await,
        Command::Confirm(arguments) => confirm::run(session, arguments).await,
        Command::Start(arguments) => start::run(session, arguments).await,
        Command::Rollout(command) => rollout::run(session, command).await,
        Command::Operators(command) => operators::run(session, command).await,
        Command::RecoveryKey(arguments) => recovery_key::run(session, arguments).await,
        Command::Upgrade(UpgradeCommand::Finish { recovery_file }) => {
            upgrade::finish(session, recovery_file.as_deref()).await
        }
        Command::Upgrade(UpgradeCommand::Defaults) => upgrade::defaults(session).await,
        Command::Wait(arguments) => wait::run(session, arguments).await,
        Command::Namespace(command) => namespace::run(session, command).await,
        Command::Site(command) => manage::site(session, command).await,
        Command::Consensus(command) => consensus::run(session, command).await,
        Command::Token(command) => manage::token(session, command).await,
        Command::Kube(command) => compat::kube(session, command).await,
        Command::Core(command) => core_metrics::run(session, command).await,
        Command::Version { .. } => manage::version(session).await,
        Command::Init(_)
        | Command::Login(_)
        | Command::Seal(_)
        | Command::Exec(_)
        | Command::Config(_)
        | Command::Completion { .. }
        | Command::Help { .. }
        | Command::Man { .. }
        | Command::Infra(_)
        | Command::Os(_) => Ok(()),
    }
}

fn refuse(name: &str, rest: &Reserved) -> Outcome {
    let first = rest.arguments.first().map_or("", String::as_str);
    Err(compat::reserved(format!("{name} {first}").trim_end()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_completion_flag_is_understood() {
        let old = ["krakectl", "--print-completion", "bash"].map(OsString::from);
        let cli = Cli::try_parse_from(translate(old.to_vec())).unwrap();
        assert!(matches!(cli.command, Command::Completion { .. }));
    }
}
