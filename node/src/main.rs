//! The program `krake-node`, which runs at every site: its commands and flags, whose doc comments
//! are the help texts.

use std::io::IsTerminal as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::builder::FalseyValueParser;
use clap::{ArgAction, Args, CommandFactory as _, Parser, Subcommand};
use krake_config::sources::{SYSTEM_FILE, file_of, keys};
use krake_config::{Config, ConfigError, LogFormat};
use krake_metric_sources::config::SOURCE_KEYS;
use krake_node::adoption::Verb;
use krake_node::commands::adoption::{Wish, hand_over};
use krake_node::commands::backup::STREAM;
use krake_node::commands::guard::guard;
use krake_node::commands::leave::{Ask, Left, leave};
use krake_node::commands::restore::{Restored, restore};
use krake_node::commands::setup::ThisNode;
use krake_node::commands::{admin_token, backup, gateway, mover, rejoin, site_metrics, token_in};
use krake_node::datadir::DataDir;
use krake_node::membership::joining::{self, token_of};
use krake_setup::{SetupArguments, setup};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::format::debug_fn;

/// A node creates many short-lived JSON documents on several threads. With the system's allocator,
/// a busy node spends much of its time returning memory and requesting it again.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run the node of a site in a Krake federation
///
/// Every configuration key can be set in the configuration file, as an environment variable
/// (KRAKE_SITE__NAME) or as a flag (--site.name). Flags override variables, and variables override
/// the file. `krake-node config keys` lists all keys.
#[derive(Debug, Parser)]
#[command(name = "krake-node", version, subcommand_required = true)]
struct Arguments {
    /// Configuration file (TOML) [default: /etc/krake/node.toml, if it exists]
    #[arg(long, short, global = true, env = "KRAKE_NODE_CONFIG")]
    config: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Ask a few questions, then found or join a federation and start the node
    ///
    /// Run it as root. It writes /etc/krake/node.toml, gives the files to the user krake, and
    /// starts krake-node.service. With an administrator's kubeconfig, it creates the node's service
    /// account and the guard in the cluster. With another --config, it sets up a node of the
    /// calling user, and starts nothing.
    ///
    /// Each question has a flag. If the command fails or is interrupted, run it again.
    Setup(Box<SetupArguments>),
    /// Create a new federation with this site as its first member
    Init {
        /// Do nothing if the data directory belongs to a federation, or has left one
        #[arg(long)]
        once: bool,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Run the node until SIGTERM or SIGINT
    ///
    /// After SIGHUP (systemctl reload), the node reads its configuration again and applies changes
    /// of `metrics`, `metric_sources` and `grid`. All other keys need a restart.
    Run {
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Join a federation with a token from `krakectl token create`
    Join {
        /// The token, or @FILE to read it from a file
        token: String,
        /// Do nothing if the data directory belongs to a federation
        #[arg(long)]
        once: bool,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Remove this site from its federation, and stop its node
    ///
    /// The node must be running. First its applications move to other sites, then its votes; the
    /// command shows what remains. It first lists which volumes are copied to which site, and asks.
    /// An application whose volumes cannot be copied keeps running, and the site waits for it.
    ///
    /// The site continues to leave if this command is interrupted or the node restarts. `krakectl
    /// site uncordon NAME` cancels it; moves that have begun are completed.
    Leave(LeaveArguments),
    /// Give a namespace of the site's cluster to the federation, without restarting its pods
    ///
    /// Its objects and Helm's releases become plain objects, all of them or none. From then on,
    /// users change them through any node. All sites of the federation store its Secrets. The
    /// namespace is pinned to this site with `failover.mode: never`, and its claims are always kept.
    ///
    /// The node must be running. The command shows its plan and asks. If it is interrupted, run it
    /// again.
    Adopt(NamespaceArguments),
    /// Take a namespace out of the federation, and leave everything running in the site's cluster
    ///
    /// The cluster gets Helm's current releases, so that Helm works there. The namespace must run
    /// at this site only, and must not be moving. It need not have been adopted.
    ///
    /// The node must be running. The command names the addresses and mirrors that end, and asks.
    /// The release continues if this command is interrupted or the node restarts.
    Release(NamespaceArguments),
    /// Replace the admin token of the federation, and print the new one
    ///
    /// Use this when the old token was lost or exposed: it is no longer valid afterwards. The node
    /// must be running; any node of the federation will do.
    AdminToken {
        #[command(flatten)]
        login: Login,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Print the site's name and its node's id, which users need for `krakectl seal`
    Id {
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Set current metrics of the site, such as `carbon=412.5 price=0.11`, or `test` its sources
    ///
    /// `krake-node metrics test` asks every source of the site once, and prints the values
    /// and what is wrong. It changes nothing, and the node need not run.
    ///
    /// To set values, call this command regularly from the program that measures them, for example
    /// every few minutes. The units are those of the configuration. The values apply until the node
    /// restarts; then those in the configuration apply again.
    Metrics {
        /// Metrics to change, or `test`; then any configuration key as --KEY VALUE
        #[arg(
            value_name = "NAME=NUMBER",
            required = true,
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        given: Vec<String>,
    },
    /// Save the catalog of the whole federation to a file
    ///
    /// It is read through the running node, or from the files of a stopped one.
    Backup {
        /// File to create (mode 0600), or `-` for standard output. It contains all manifests, with
        /// their secrets
        file: PathBuf,
        /// Take FILE as a directory: name the backup after the time, and keep only this many
        /// backups with such names
        #[arg(long, value_name = "NUMBER")]
        keep: Option<NonZeroUsize>,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Restore the federation from backups, after a majority of its nodes is permanently lost
    ///
    /// Everything that was written after the backup is lost. If a node of the old federation may
    /// still be running, stop it first.
    ///
    /// Afterwards, only this node has the catalog. Run `krake-node rejoin` on each other node, and
    /// `krakectl delete site NAME --force` for each lost one. Every record gets a higher
    /// incarnation, so that all sites obey the restored catalog.
    ///
    /// The remaining nodes may have newer data than the last backup, and each may have data that
    /// the others lack. To use it: stop them all, run `krake-node backup` on each, move the
    /// directory `catalog` of this node away, and name all these files here. The newest state of
    /// each shard is restored.
    Restore {
        /// Files from `krake-node backup`, or `-` for standard input; then any configuration key as
        /// --KEY VALUE
        #[arg(
            value_name = "FILE",
            required = true,
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        given: Vec<String>,
    },
    /// Discard the node's catalog, and copy it from the other members at the next start
    ///
    /// Use this when the files are damaged, or after a restore on another node. The old files are
    /// kept in another directory. While a majority of the other nodes runs, do this on one node at
    /// a time; after a restore, on all of them.
    Rejoin {
        /// Invitation from `krakectl token create`, or @FILE to read it from a file; needed if the
        /// node that restored the federation has a new key or address
        #[arg(long, value_name = "TOKEN")]
        token: Option<String>,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Stop exclusive applications in a cluster while its site's node is silent
    ///
    /// Applications with `failover.mode: exclusive` start at another site only when they have
    /// certainly stopped at the old one. This program makes sure of that when the old site's
    /// node has failed. Run one for each cluster: see examples/guard.yaml.
    Guard {
        /// Kubeconfig of the cluster [default: the service account of the pod]
        #[arg(long)]
        kubeconfig: Option<PathBuf>,
        /// Context in the kubeconfig [default: its current one]
        #[arg(long, requires = "kubeconfig")]
        context: Option<String>,
        /// Serve /readyz at this address, for a readiness probe, such as 0.0.0.0:8080
        #[arg(long, value_name = "IP:PORT")]
        listen: Option<std::net::SocketAddr>,
    },
    /// Copy volumes between sites, from the pods that Krake starts for this
    ///
    /// Krake runs these commands itself, for a move with data and for a standby. They read no
    /// configuration.
    #[command(subcommand)]
    Mover(mover::MoverCommand),
    /// Carry the traffic of applications at one backend, until SIGTERM or SIGINT
    ///
    /// Run it on a machine that reaches the backend's pods. It reads `[gateway]` of the
    /// configuration, and gets its routes from the site's node. While the node does not answer, it
    /// uses the last ones.
    Gateway {
        /// Remove the stopped gateway from the federation. Exposed applications then leave its
        /// backend
        #[arg(long)]
        remove: bool,
        /// Any configuration key, as --KEY VALUE
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Show the configuration keys
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Write the manual pages to a directory
    Man {
        /// The directory
        directory: PathBuf,
    },
}

/// Arguments of `leave`.
#[derive(Debug, Args)]
struct LeaveArguments {
    /// Leave without waiting for the applications. Those that have not moved yet keep running here,
    /// outside the federation, which starts them elsewhere or lets them wait for their data
    #[arg(long)]
    force: bool,
    /// Return at once, and let the site leave in the background
    #[arg(long)]
    no_wait: bool,
    /// Skip the confirmation prompt, which appears if the site has volumes or standbys of
    /// applications
    #[arg(long, short, env = "KRAKE_YES", hide_env_values = true, action = ArgAction::SetTrue, value_parser = FalseyValueParser::new())]
    yes: bool,
    /// Any configuration key, as --KEY VALUE
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

#[derive(Debug, Args)]
struct Login {
    /// File with an administrator's token; needed if operators are limited to their sites
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl Login {
    fn token(&self) -> anyhow::Result<Option<String>> {
        self.token_file.as_deref().map(token_in).transpose()
    }
}

/// Arguments of `adopt` and `release`.
#[derive(Debug, Args)]
struct NamespaceArguments {
    /// The namespace
    namespace: String,
    /// The backend, if several of the site have this namespace
    #[arg(long, value_name = "NAME")]
    backend: Option<String>,
    #[command(flatten)]
    login: Login,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the change is committed, and let the node finish it in the background
    #[arg(long)]
    no_wait: bool,
    /// Skip the confirmation prompt
    #[arg(long, short, env = "KRAKE_YES", hide_env_values = true, action = ArgAction::SetTrue, value_parser = FalseyValueParser::new())]
    yes: bool,
    /// Any configuration key, as --KEY VALUE
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// List all configuration keys with their descriptions
    Keys,
}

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

fn start_log(config: &Config) {
    let filter = tracing_subscriber::EnvFilter::try_new(&config.node.log)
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

async fn init(config: &Config, once: bool) -> anyhow::Result<()> {
    if once && is_member(config)? {
        return Ok(());
    }
    if once && let Some(at) = DataDir::left_at(&config.node.data_dir)? {
        say(format_args!("this site left its federation at {at}"));
        return Ok(());
    }
    let founded = joining::init(config).await?;
    say(format_args!("federation {} created", founded.federation));
    say(format_args!(
        "admin token: {}",
        founded.token_file.display()
    ));
    say(format_args!("{START}"));
    Ok(())
}

async fn join(config: &Config, token: &str, once: bool) -> anyhow::Result<()> {
    // A member may no longer have the file with its token.
    if once && is_member(config)? {
        return Ok(());
    }
    let name = joining::join(config, token_of(token)?.trim()).await?;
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
        Command::Init { once, flags } => {
            runtime.block_on(init(&load(arguments.config, &flags)?, once))?;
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
            let id = krake_node::datadir::DataDir::node_id(&config.node.data_dir)?;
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
            let io = krake_node::run::io_runtime()?;
            let read = Box::new(move || load(arguments.config.clone(), &flags));
            let ran = runtime.block_on(krake_node::run::run(config, read, io.handle()));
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
        Command::Gateway { remove, flags } => {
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

fn main() -> ExitCode {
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
    if error.is::<ConfigError>() {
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
