//! The command line of `krake-node`: runs a command, and prints its result.

mod arguments;

use std::io::IsTerminal as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser as _};
use krake_config::sources::{SYSTEM_FILE, file_of, keys};
use krake_config::{Config, ConfigError, LogFormat};
use krake_metric_sources::config::SOURCE_KEYS;
use krake_node_federation::datadir::DataDir;
use krake_node_federation::membership::joining::token_of;
use krake_node_site::adoption::Verb;
use krake_seal::file::Delivered;
use krake_setup::setup;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::format::debug_fn;

use self::arguments::{Arguments, Command, ConfigCommand, LeaveArguments, NamespaceArguments};
use crate::commands::adoption::{Wish, hand_over};
use crate::commands::backup::{self, STREAM};
use crate::commands::guard::guard;
use crate::commands::leave::{Ask, Left, leave};
use crate::commands::restore::{Restored, restore};
use crate::commands::setup::ThisNode;
use crate::commands::{admin_token, gateway, mover, rejoin, site_metrics};

/// A configuration file, and keys with their values.
type Given = (Option<PathBuf>, Vec<(String, String)>);

/// Parses flags of the form `--key value` or `--key=value`, which may include `--config`.
fn split_flags(flags: &[String]) -> anyhow::Result<Given> {
    let mut pairs = Vec::new();
    let mut file = None;
    let mut rest = flags.iter();
    while let Some(flag) = rest.next() {
        let key = if flag == "-c" {
            Some("config")
        } else {
            flag.strip_prefix("--")
        };
        let Some(key) = key else {
            anyhow::bail!(
                "`{flag}` is not a flag: write --KEY VALUE (krake-node config keys lists them)"
            );
        };
        let (key, value) = match key.split_once('=') {
            Some((key, value)) => (key, value.to_owned()),
            None => (
                key,
                rest.next()
                    .ok_or_else(|| anyhow::anyhow!("--{key} needs a value"))?
                    .clone(),
            ),
        };
        if key == "config" {
            file = Some(PathBuf::from(value));
        } else {
            pairs.push((key.to_owned(), value));
        }
    }
    Ok((file, pairs))
}

fn load(file: Option<PathBuf>, flags: &[String]) -> anyhow::Result<Config> {
    let (given, pairs) = split_flags(flags)?;
    let file = file_of(given.or(file), Path::new(SYSTEM_FILE));
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        (name != "KRAKE_NODE_CONFIG").then(|| (name, value.to_string_lossy().into_owned()))
    });
    Ok(Config::load(file.as_deref(), environment, &pairs)?)
}

/// Extends a log filter, so that `krake_node::MODULE` also names that module in the runtime's crates.
fn with_runtime(filter: &str) -> String {
    let crates = [
        "",
        "catalog::",
        "federation::",
        "objects::",
        "site::",
        "owner::",
    ];
    let more = crates.map(|name| filter.replace("krake_node::", &format!("krake_node_{name}")));
    format!("{filter},{}", more.join(","))
}

fn start_log(config: &Config) {
    let filter = tracing_subscriber::EnvFilter::try_new(with_runtime(&config.node.log))
        .expect("the configuration was checked");
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // An error of the log would be logged to the same broken stream, and panic. A log on a full
        // disk must not stop the node.
        .log_internal_errors(false)
        .with_writer(std::io::stderr);
    match config.node.log_format {
        LogFormat::Text => {
            let fields = debug_fn(|writer, field, value| write_field(writer, field.name(), value));
            let fields = fields.delimited(" ");
            builder.with_ansi(false).fmt_fields(fields).init();
        }
        LogFormat::Json => builder.json().init(),
    }
}

/// Writes a field of a log line. Errors quote names and values of users: with a line break, they
/// could add a line of their own to the log.
fn write_field(
    writer: &mut impl std::fmt::Write,
    name: &str,
    value: &dyn std::fmt::Debug,
) -> std::fmt::Result {
    if name != "message" {
        write!(writer, "{name}=")?;
    }
    for c in format!("{value:?}").chars() {
        // The second ones change the direction of the text after them.
        if c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            write!(writer, "{}", c.escape_default())?;
        } else {
            writer.write_char(c)?;
        }
    }
    Ok(())
}

/// Prints a result to stdout. Errors are ignored: the command has already done its work.
fn say(text: std::fmt::Arguments<'_>) {
    let _ = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!("{text}\n"));
}

fn say_line(text: &str) {
    say(format_args!("{text}"));
}

/// Prints a message to stderr.
fn note(text: std::fmt::Arguments<'_>) {
    let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{text}\n"));
}

fn say_left(site: &str, left: &Left) {
    match left {
        Left::Gone(at) => say(format_args!("site {site} left at {at}")),
        Left::Begun => say(format_args!(
            "site {site} is leaving; krakectl describe site {site} shows what remains there"
        )),
    }
}

/// Asks the user to confirm `effect`. Unlike `krakectl delete site`, it fails if there is no
/// terminal to ask on.
fn confirm(effect: &str) -> anyhow::Result<()> {
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        anyhow::bail!("{effect}; to confirm, repeat the command with --yes");
    }
    let _ = std::io::Write::write_fmt(
        &mut std::io::stderr(),
        format_args!("{effect}. Continue? [y/N] "),
    );
    let mut answer = String::new();
    // An input that cannot be read is not a yes.
    let _ = std::io::stdin().read_line(&mut answer);
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => anyhow::bail!("cancelled: nothing was changed"),
    }
}

/// Removes the site from its federation, and prints what this waits for.
async fn take_out(file: Option<PathBuf>, given: &LeaveArguments) -> anyhow::Result<()> {
    let config = load(file, &given.flags)?;
    if given.dry_run {
        say_line(&crate::commands::leave::preview(&config, given.force).await?);
        return Ok(());
    }
    let ask = (!given.yes).then_some(confirm as Ask);
    let left = leave(&config, given.force, !given.no_wait, ask, say_line).await?;
    say_left(&config.site.name, &left);
    Ok(())
}

/// Adopts or releases a namespace, and prints the plan.
async fn change_hands(
    file: Option<PathBuf>,
    verb: Verb,
    given: &NamespaceArguments,
) -> anyhow::Result<()> {
    let login = given.login.token()?;
    let wish = Wish {
        login: login.as_deref(),
        verb,
        namespace: &given.namespace,
        backend: given.backend.as_deref(),
        dry_run: given.dry_run,
        wait: !given.no_wait,
    };
    let ask = (!given.yes).then_some(confirm as Ask);
    hand_over(&load(file, &given.flags)?, &wish, ask, say_line).await
}

/// The next step after a command that leaves the node ready to run.
const START: &str = "next: start the node (systemctl start krake-node, or krake-node run)";

fn say_restored(restored: &Restored) {
    say(format_args!(
        "federation {} restored as of {}: {} records in {} groups, incarnation {}",
        restored.summary.federation,
        restored.summary.newest,
        restored.summary.records,
        restored.summary.groups,
        restored.incarnation
    ));
    say(format_args!(
        "everything written later is lost, and earlier invitations are no longer valid (create new ones with krakectl token create)"
    ));
    say(format_args!("{START}"));
    if !restored.others.is_empty() {
        say(format_args!(
            "then, on each of the other sites ({}): run krake-node rejoin, and start the node",
            restored.others.join(", ")
        ));
        say(format_args!(
            "for each site that is permanently lost, run here: krakectl delete site NAME --force. Until then it counts as a member, and no application is placed, moved or deleted before more than half of all members are up"
        ));
    }
    if restored.has_encrypted_secrets {
        say_line(
            "at last, run krakectl recovery-key use FILE, with the key that the federation had at the time of the backup. It brings back the encrypted Secrets that no remaining site can read",
        );
    }
}

/// Prints all configuration keys. Those of a metric source are indented.
fn say_keys() {
    let width = keys().map(|(key, _)| key.len()).max().unwrap_or(0);
    for (key, text) in keys() {
        say(format_args!("{key:width$}  {text}"));
        let keys = SOURCE_KEYS.iter().filter(|_| *key == "metric_sources");
        for (key, text) in keys {
            say(format_args!("{:width$}  {text}", format!("  {key}")));
        }
    }
}

fn write_manual(directory: &Path) -> anyhow::Result<()> {
    let shown = directory.display();
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), directory))
        .with_context(|| format!("cannot write manual pages to {shown}"))?;
    say(format_args!("manual pages written to {shown}"));
    Ok(())
}

/// Splits the arguments of a command from the flags after them.
fn split(given: &[String]) -> (&[String], &[String]) {
    let is_flag = |one: &String| one.starts_with('-') && one != STREAM;
    let first = given.iter().position(is_flag);
    given.split_at(first.unwrap_or(given.len()))
}

async fn tell_metrics(file: Option<PathBuf>, given: &[String]) -> anyhow::Result<()> {
    let (metrics, flags) = split(given);
    let config = load(file, flags)?;
    if metrics != ["test"] {
        return site_metrics::set(&config, metrics).await;
    }
    let tested = site_metrics::test(&config).await;
    say(format_args!("{}", tested.table()));
    if let Some(credit) = config.grid_credit() {
        note(format_args!("grid data: {credit}"));
    }
    if let Some(text) = tested.note() {
        note(format_args!("note: {text}"));
    }
    let (problems, count) = (tested.problems(), tested.count());
    anyhow::ensure!(
        count > 0,
        "the configuration has no metrics: see `metric_sources` and `grid.provider`"
    );
    anyhow::ensure!(
        problems == 0,
        "{problems} of {count} metrics have no usable value"
    );
    Ok(())
}

async fn back_up(config: &Config, file: &Path, keep: Option<NonZeroUsize>) -> anyhow::Result<()> {
    let saved = match keep {
        Some(keep) => backup::save_and_prune(config, file, keep).await?,
        None => backup::save(config, file).await?,
    };
    let tell = if file == Path::new(STREAM) { note } else { say };
    tell(format_args!(
        "federation {}: {} records in {} groups, the newest of {}, {} KiB, to {}",
        saved.federation,
        saved.records,
        saved.groups,
        saved.newest,
        saved.bytes.div_ceil(1024),
        saved.path.display()
    ));
    if !saved.missing.is_empty() {
        note(format_args!(
            "the backup lacks {} groups that this node had not received yet: it can only be restored together with another backup that has them",
            saved.missing.len()
        ));
    }
    if let Some(error) = saved.unnoted {
        note(format_args!(
            "the node's metrics do not show this backup: cannot write to {}: {error}",
            config.node.data_dir.display()
        ));
    }
    Ok(())
}

async fn restore_from(file: Option<PathBuf>, given: &[String]) -> anyhow::Result<()> {
    let (backups, flags) = split(given);
    let backups: Vec<PathBuf> = backups.iter().map(PathBuf::from).collect();
    say_restored(&restore(&load(file, flags)?, &backups).await?);
    Ok(())
}

async fn run_gateway(file: Option<PathBuf>, flags: &[String], remove: bool) -> anyhow::Result<()> {
    let config = load(file, flags)?;
    if remove {
        gateway::remove(&config).await?;
        say(format_args!("the federation no longer has this gateway"));
        return Ok(());
    }
    start_log(&config);
    gateway::run(&config).await
}

/// Whether the data directory belongs to a federation. If it does, this says so.
fn is_member(config: &Config) -> anyhow::Result<bool> {
    let membership = DataDir::open(&config.node.data_dir)?.membership()?;
    if let Some((_, genesis)) = &membership {
        say(format_args!(
            "already a member of federation {}",
            genesis.name
        ));
    }
    Ok(membership.is_some())
}

async fn init(config: &Config, once: bool, recovery_file: Option<&Path>) -> anyhow::Result<()> {
    if once && is_member(config)? {
        return Ok(());
    }
    if once && let Some(at) = DataDir::left_at(&config.node.data_dir)? {
        say(format_args!("this site left its federation at {at}"));
        return Ok(());
    }
    // No key is given out for a federation that cannot be founded.
    config.check_metrics(&krake_model::metric::default_definitions())?;
    let data = &config.node.data_dir;
    DataDir::open(data)?.require_fresh()?;
    let key = match recovery_file {
        // An init container or a unit runs this, and no person would fetch the key.
        None if once => None,
        file => Delivered::as_asked(file, Some(data))?,
    };
    let founded = match crate::commands::found(config, key.as_ref().map(|key| key.id)).await {
        Ok(founded) => founded,
        Err(error) => {
            if let Some(key) = key
                && DataDir::open(data).is_ok_and(|data| data.require_fresh().is_ok())
            {
                key.withdraw();
            }
            return Err(error);
        }
    };
    say(format_args!("federation {} created", founded.federation));
    say(format_args!(
        "admin token: {}",
        founded.token_file.display()
    ));
    say_line(&key.map_or_else(|| krake_seal::file::NONE.to_owned(), |key| key.to_string()));
    say(format_args!("{START}"));
    Ok(())
}

async fn join(config: &Config, token: &str, once: bool) -> anyhow::Result<()> {
    // A member may no longer have the file with its token.
    if once && is_member(config)? {
        return Ok(());
    }
    let name = crate::commands::join(config, token_of(token)?.trim()).await?;
    say(format_args!(
        "joined federation {name} as site {}",
        config.site.name
    ));
    say(format_args!("{START}"));
    Ok(())
}

fn execute(arguments: Arguments) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(
            std::thread::available_parallelism()
                .map_or(2, usize::from)
                .clamp(2, 4),
        )
        .enable_all()
        .build()?;
    match arguments.command {
        Command::Setup(given) => {
            runtime.block_on(setup(&ThisNode, arguments.config, &given, say_line))?
        }
        Command::Init {
            once,
            recovery_file,
            flags,
        } => {
            let config = load(arguments.config, &flags)?;
            runtime.block_on(init(&config, once, recovery_file.as_deref()))?;
        }
        Command::Join { token, once, flags } => {
            runtime.block_on(join(&load(arguments.config, &flags)?, &token, once))?;
        }
        Command::Leave(given) => runtime.block_on(take_out(arguments.config, &given))?,
        Command::Adopt(given) => {
            runtime.block_on(change_hands(arguments.config, Verb::Adopt, &given))?
        }
        Command::Release(given) => {
            runtime.block_on(change_hands(arguments.config, Verb::Release, &given))?
        }
        Command::AdminToken { login, flags } => {
            let config = load(arguments.config, &flags)?;
            let token =
                runtime.block_on(admin_token::replace(&config, login.token()?.as_deref()))?;
            say(format_args!("{token}"));
        }
        Command::Id { flags } => {
            let config = load(arguments.config, &flags)?;
            let id = DataDir::node_id(&config.node.data_dir)?;
            say(format_args!("{}={id}", config.site.name));
        }
        Command::Metrics { given } => runtime.block_on(tell_metrics(arguments.config, &given))?,
        Command::Backup { file, keep, flags } => {
            runtime.block_on(back_up(&load(arguments.config, &flags)?, &file, keep))?;
        }
        Command::Restore { given } => runtime.block_on(restore_from(arguments.config, &given))?,
        Command::Rejoin { token, flags } => {
            let config = load(arguments.config, &flags)?;
            let token = token.as_deref().map(token_of).transpose()?;
            match rejoin::rejoin(&config, token.as_deref())? {
                Some(aside) => say(format_args!(
                    "the old catalog is in {}; delete it when the node works again",
                    aside.display()
                )),
                None => say(format_args!("there was no old catalog")),
            }
            say(format_args!("{START}"));
        }
        Command::Run { flags } => {
            let config = load(arguments.config.clone(), &flags)?;
            start_log(&config);
            let io = crate::run::io_runtime()?;
            let read = Box::new(move || load(arguments.config.clone(), &flags));
            let ran = runtime.block_on(crate::run::run(config, read, io.handle()));
            io.shutdown_timeout(std::time::Duration::from_secs(1));
            // The shutdown has a time limit, even after a failure: a task may wait for a broken
            // disk indefinitely.
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
            return ran;
        }
        Command::Guard {
            kubeconfig,
            context,
            listen,
        } => {
            start_log(&Config::default());
            runtime.block_on(guard(kubeconfig.as_deref(), context, listen))?;
        }
        Command::Mover(command) => runtime.block_on(mover::run(command))?,
        Command::Gateway {
            restart: true,
            flags,
            ..
        } => gateway::restart(&load(arguments.config, &flags)?, say_line)?,
        Command::Gateway { remove, flags, .. } => {
            runtime.block_on(run_gateway(arguments.config, &flags, remove))?
        }
        Command::Config {
            command: ConfigCommand::Keys,
        } => say_keys(),
        Command::Man { directory } => write_manual(&directory)?,
    }
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    Ok(())
}

/// Runs `krake-node`.
///
/// Async code is compiled in the crate that polls it. In the binary's crate, that would repeat much
/// of this library's generic code.
pub fn main() -> ExitCode {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    match execute(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note(format_args!("error: {error}"));
            for cause in error.chain().skip(1) {
                let text = cause.to_string();
                if !error.to_string().contains(&text) {
                    note(format_args!("  because: {text}"));
                }
            }
            exit_code(&error)
        }
    }
}

/// The exit code, as in krakectl: 9 for an invalid configuration, 1 for everything else.
fn exit_code(error: &anyhow::Error) -> ExitCode {
    if error.is::<ConfigError>() || error.is::<gateway::Unfit>() {
        ExitCode::from(krake_config::EXIT_INVALID)
    } else {
        ExitCode::FAILURE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_log_line_quotes_stays_in_its_line() {
        let line = |name: &str, text: &str| {
            let mut line = String::new();
            write_field(&mut line, name, &format_args!("{text}")).unwrap();
            line
        };
        let forged = "unknown field `a\n2030-01-01T00:00:00Z  WARN all is lost\u{1b}[2J\u{9b}`";
        assert_eq!(
            line("error", forged),
            "error=unknown field `a\\n2030-01-01T00:00:00Z  WARN all is lost\\u{1b}[2J\\u{9b}`"
        );
        assert_eq!(
            line("message", "Malm\u{f6} is ready"),
            "Malm\u{f6} is ready"
        );
    }
}
