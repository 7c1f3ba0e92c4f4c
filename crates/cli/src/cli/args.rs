//! Commands and flags of `krakectl`. Their doc comments are the help texts.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{ArgAction, Args, Parser, Subcommand, ValueEnum, ValueHint};

use super::audit::AuditArgs;
use super::compat::GoneFlags;
use super::core_metrics::CoreCommand;
use super::dashboard::DashboardArgs;
use super::format::{Format, nameless};
use super::login::LoginArgs;
use super::moves::MoveArgs;
use super::operators::OperatorsCommand;
use super::pods::exec::ExecArgs;
use super::pods::forward::ForwardArgs;
use super::pods::logs::LogsArgs;
use super::rollout::RolloutCommand;
use super::upgrade::UpgradeCommand;
use super::user::UserCommand;
use crate::client::with_query;

/// Topics and first steps, shown under the top-level help.
const AFTER_HELP: &str = "\
Topics: krakectl help exit-codes | constraints | output | config

First steps: krake-testnet up --demo; krakectl init; krakectl plan -f app.yaml;
             krakectl apply -f app.yaml --wait; krakectl why APP

With Helm:   krakectl config kubeconfig > krake.yaml; export KUBECONFIG=krake.yaml;
             helm install web CHART -n shop --create-namespace;
             krakectl expose service/web -n shop; krakectl set -n shop --sites 2";

/// Run applications on the best site of a Krake federation
#[derive(Debug, Parser)]
#[command(name = "krakectl", version, after_help = AFTER_HELP, disable_help_subcommand = true,
    max_term_width = 100)]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// Flags of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Addresses of nodes, tried in order: http[s]://HOST:PORT or unix:///PATH, separated by commas
    /// [default: from the context, else /run/krake/api.sock, else http://127.0.0.1:7443]
    #[arg(
        short,
        long,
        global = true,
        env = "KRAKE_SERVER",
        hide_env_values = true,
        value_delimiter = ',',
        value_name = "URL"
    )]
    pub server: Vec<String>,
    /// File with the API token (or set KRAKE_TOKEN to the token itself)
    #[arg(long, global = true, env = "KRAKE_TOKEN_FILE", hide_env_values = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub token_file: Option<PathBuf>,
    /// File with the certificates that may sign those of nodes [default: from the context, else
    /// the system's]
    #[arg(long, global = true, env = "KRAKE_CA_FILE", hide_env_values = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub ca_file: Option<PathBuf>,
    /// Context to use [default: the current context]
    #[arg(
        long,
        global = true,
        env = "KRAKE_CONTEXT",
        hide_env_values = true,
        value_name = "NAME"
    )]
    pub context: Option<String>,
    /// File with the contexts [default: $XDG_CONFIG_HOME/krake/krakectl.toml]
    #[arg(long, global = true, env = "KRAKE_CONFIG", hide_env_values = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    /// Namespace [default: from the context, else `default`]
    #[arg(
        short,
        long,
        global = true,
        env = "KRAKE_NAMESPACE",
        hide_env_values = true,
        value_name = "NS"
    )]
    pub namespace: Option<String>,
    /// Time limit for one request, including retries at other nodes
    #[arg(long, global = true, env = "KRAKE_TIMEOUT", hide_env_values = true, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub request_timeout: Duration,
    /// Log every request to stderr
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
    /// Print only data and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Skip the confirmation prompt of `delete`
    #[arg(short, long, global = true, env = "KRAKE_YES", hide_env_values = true, action = ArgAction::SetTrue, value_parser = FalseyValueParser::new())]
    pub yes: bool,
    /// Never prompt: fail if a confirmation is needed and --yes is missing
    #[arg(long, global = true)]
    pub no_input: bool,
    /// When to use colours
    #[arg(long, global = true, value_enum, default_value_t = Color::Auto, value_name = "WHEN")]
    pub color: Color,
}

/// When to use colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Color {
    /// On a terminal, unless `NO_COLOR` is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// The commands of `krakectl`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Log in to a federation at any of its nodes, and make it the current context
    Login(LoginArgs),
    /// Write a commented example Application
    Init(InitArgs),
    /// Show sites, groups and problems of the federation (exit code 1 if there is a problem)
    Status(StatusArgs),
    /// Show what is wrong and how to fix it (exit code 1 if something is)
    Doctor(TableOutput),
    /// Open the dashboard in a browser, logged in
    Dashboard(DashboardArgs),
    /// Show where applications would run and why, without changing anything
    Plan(PlanArgs),
    /// Show what would move if sites failed or their metrics changed, without changing anything
    Simulate(super::simulate::SimulateArgs),
    /// Apply manifests to the federation (server-side apply)
    ///
    /// All objects are checked first, and then applied in their order. More than 50 applications in
    /// a row are applied eight at a time.
    Apply(ApplyArgs),
    /// Publish a Service or an Ingress with HTTPS, and print its URL and DNS record
    ///
    /// Gateways forward its traffic to the sites where it runs, also during a move. They get the
    /// certificates if their operators have turned that on.
    Expose(super::policy::expose::ExposeArgs),
    /// Show or change where Helm releases and applications run: countries, sites, standby, failover
    ///
    /// Without a name, this is the policy of all Helm releases and other plain objects of the
    /// namespace. It can be set before the first install, and outlasts an uninstall. The command
    /// changes only what its flags name, and says what moves or restarts.
    Set(super::policy::set::SetArgs),
    /// Explain why an application or a Job runs where it runs, or what it waits for
    Why(WhyArgs),
    /// List objects: apps, pods, volumes, sites, placements, nodes, events, users, …
    Get(GetArgs),
    /// Show details and events of objects
    Describe(DescribeArgs),
    /// Delete objects by name, or those in manifests
    ///
    /// Deleting a site, a kept volume or an application with data needs a confirmation. On a
    /// terminal the command asks, and with --no-input it fails unless --yes is given. A script
    /// without a terminal and without --no-input is not asked.
    Delete(DeleteArgs),
    /// Move an application to a site now, and keep it there
    ///
    /// An application with volumes needs a flag that says with which data it starts there.
    /// --copy-data loses no write. --use-standby is for a lost site, and asks for a confirmation as
    /// `delete` does.
    Move(MoveArgs),
    /// Accept that an application has started without its data
    ///
    /// This ends its condition StartedWithoutData, and deletes no volume. To go back to the data
    /// instead, run `krakectl move APP --to SITE --use-kept-volumes`.
    ///
    /// It also lets refreshes overwrite a standby that is held after a crash or an emptied disk.
    Confirm(super::confirm::ConfirmArgs),
    /// Start the Jobs of an application now that wait for a better hour
    ///
    /// Later Jobs and later runs of a CronJob wait again.
    Start(super::start::StartArgs),
    /// Follow, pause or undo the rollout of an application, and list its revisions
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Wait until objects are ready, placed or deleted, or have a condition
    Wait(WaitArgs),
    /// Print the logs of an application's pods
    Logs(LogsArgs),
    /// Run a command in a pod of an application (exits with the command's code)
    Exec(ExecArgs),
    /// Forward local ports to a pod of an application
    PortForward(ForwardArgs),
    /// Manage users, their tokens and their roles
    #[command(subcommand)]
    User(UserCommand),
    /// Suspend, resume or remove a namespace, or grant it a domain
    #[command(subcommand, visible_alias = "ns")]
    Namespace(super::namespace::NamespaceCommand),
    /// Make a namespace trust only the sites that you name, or show its holders and tokens
    ///
    /// Only these holders read its Secrets and run its applications, and only its own tokens change
    /// it. It must be empty, and stays sealed. The first call makes the recovery key. A later one
    /// with --to adds and removes holders, and readmits those that have lost their files.
    Seal(super::seal::SealArgs),
    /// Show who wrote what, opened a shell, or was refused
    Audit(AuditArgs),
    /// Estimate the energy, carbon and cost of applications, and what placement has saved
    Report(super::savings::ReportArgs),
    /// Cordon, drain and uncordon sites
    #[command(subcommand)]
    Site(SiteCommand),
    /// Manage invitations for new sites
    #[command(subcommand)]
    Token(TokenCommand),
    /// Limit the operators of sites to their own site, or end that
    #[command(subcommand)]
    Operators(OperatorsCommand),
    /// Show, create or use the recovery key for encrypted Secrets
    ///
    /// Without this key, the federation encrypts no Secrets. Keep it offline. Without a subcommand,
    /// this shows whether there is one, and its public id. Only administrators may use it.
    RecoveryKey(super::recovery_key::RecoveryKeyArgs),
    /// Complete a rolling upgrade of the nodes
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Show the catalog's Raft groups, and move their leaders
    #[command(subcommand)]
    Consensus(ConsensusCommand),
    /// Show and change contexts: which federation to use
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print a shell completion script
    Completion {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Print the versions of krakectl and of the node
    Version {
        /// Print only the version of krakectl
        #[arg(long)]
        client: bool,
    },
    /// Print help for a command or a topic
    Help {
        /// A command, or one of the topics exit-codes, constraints, output, config
        topic: Vec<String>,
    },
    /// Write the manual pages to a directory
    #[command(hide = true)]
    Man {
        /// The directory
        directory: PathBuf,
    },
    /// Commands of earlier versions of Krake
    #[command(hide = true, visible_alias = "kubernetes", subcommand)]
    Kube(KubeCommand),
    /// Commands of earlier versions of Krake
    #[command(hide = true, subcommand)]
    Core(CoreCommand),
    /// Commands of earlier versions of Krake
    #[command(hide = true)]
    Infra(Reserved),
    /// Commands of earlier versions of Krake
    #[command(hide = true, alias = "openstack")]
    Os(Reserved),
}

/// The manifests that a command reads.
#[derive(Debug, Clone, Default, Args)]
pub struct Files {
    /// Manifest: a file, a directory (its .yaml, .yml and .json files), or - for stdin; repeatable
    #[arg(short, long = "filename", required = true, value_name = "FILE|DIR|-", value_hint = ValueHint::AnyPath)]
    pub filename: Vec<PathBuf>,
    /// Include subdirectories
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Wrap plain Kubernetes manifests in one Application with this name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// With --name: a placement constraint, such as 'country in (DE, SE)'; repeatable
    #[arg(short = 'L', long, requires = "name", value_name = "CONSTRAINT")]
    pub require: Vec<String>,
    /// With --name: weight of a metric, such as carbon=0.5; repeatable
    #[arg(long, requires = "name", value_name = "METRIC=WEIGHT", value_parser = weight)]
    pub weight: Vec<(String, f64)>,
    /// The existing Application: its manifests are replaced, and constraints are added to it.
    #[arg(skip)]
    pub onto: Option<serde_json::Value>,
    /// Whether to refuse a complete Application among the manifests. It is applied unchanged, so
    /// labels or constraints given on the command line would be lost.
    #[arg(skip)]
    pub strict: bool,
    /// A file with observer schemas of the Python Krake for the manifests.
    #[arg(skip)]
    pub observer_schema: Option<PathBuf>,
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Directory for app.yaml, or - to print the manifest
    #[arg(default_value = ".", value_hint = ValueHint::DirPath)]
    pub directory: PathBuf,
    /// Name of the application
    #[arg(long, default_value = "shop")]
    pub name: String,
    /// Container image
    #[arg(long, default_value = "ghcr.io/nginxinc/nginx-unprivileged:stable")]
    pub image: String,
    /// Number of replicas
    #[arg(long, default_value_t = 2)]
    pub replicas: u32,
    /// What matters most when a site is chosen
    #[arg(long, value_enum, default_value_t = Goal::Green)]
    pub goal: Goal,
    /// Overwrite an existing app.yaml
    #[arg(long)]
    pub force: bool,
}

/// What matters most to an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Goal {
    /// Lowest carbon intensity.
    Green,
    /// Lowest price.
    Cheap,
    /// Lowest latency.
    Fast,
}

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The output format.
    #[command(flatten)]
    pub output: TableOutput,
    /// Wait until there are no problems
    #[arg(long)]
    pub wait: bool,
    /// Time limit for --wait, such as 90s, 5m or 1h
    #[arg(long, default_value = "5m", value_parser = duration, requires = "wait", alias = "wait-duration", value_name = "TIME")]
    pub timeout: Duration,
}

/// The output format of a command that prints a table.
#[derive(Debug, Args)]
pub struct TableOutput {
    /// Output format
    #[arg(
        short,
        long,
        default_value = "table",
        env = "KRAKE_OUTPUT",
        hide_env_values = true,
        value_name = "table|json|yaml",
        value_parser = nameless
    )]
    pub output: Format,
}

impl std::ops::Deref for TableOutput {
    type Target = Format;

    fn deref(&self) -> &Format {
        &self.output
    }
}

/// `consensus …`
#[derive(Debug, Subcommand)]
pub enum ConsensusCommand {
    /// Show leader, term, log and voters of each group (exit code 1 if one lacks a leader or
    /// quorum)
    Status(TableOutput),
    /// Show what each member leads and votes in, and how far it is behind
    Peers(TableOutput),
    /// Move the leadership of a group to the node of another site, and wait until it has moved
    ///
    /// Any node accepts this command. Leaders are spread evenly: a node that leads two groups more
    /// than another voter hands one over again after some seconds.
    Transfer {
        /// `meta`, or a shard such as shard-3 or 3
        group: String,
        /// The site whose node takes over; it must be a voter of the group
        site: String,
    },
}

/// Arguments of `plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    /// The manifests.
    #[command(flatten)]
    pub files: Files,
    /// Exit with 10 if applying the manifests would change or move an application; needs `edit`
    #[arg(long)]
    pub exit_code: bool,
    /// The output format.
    #[command(flatten)]
    pub output: TableOutput,
}

/// Arguments of `apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// The manifests.
    #[command(flatten)]
    pub files: Files,
    /// Wait until the applications run (exit code 8 if no site fits)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "running", value_parser = ["running"], hide_possible_values = true, value_name = "running")]
    pub wait: Option<String>,
    /// Time limit for --wait, such as 90s, 5m or 1h
    #[arg(long, default_value = "5m", value_parser = duration, alias = "wait-timeout", value_name = "TIME")]
    pub timeout: Duration,
    /// Validate the manifests on the node (server) or locally (client), and change nothing
    #[arg(long, value_enum, num_args = 0..=1, default_value = "none", hide_default_value = true, default_missing_value = "server", require_equals = true, value_name = "server|client")]
    pub dry_run: DryRun,
    /// Overwrite fields that another field manager owns
    #[arg(long)]
    pub force_conflicts: bool,
    /// No effect: apply is always server-side. kubectl has this flag
    #[arg(long, hide = true)]
    pub server_side: bool,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "name|json|yaml")]
    pub output: Format,
}

/// Where a dry run checks the objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// No dry run.
    #[value(hide = true)]
    None,
    /// The node validates everything and changes nothing.
    Server,
    /// Only the checks that need no node.
    Client,
}

/// Arguments of `why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The application or Helm release, as NAME or NAMESPACE/NAME, or a kind such as `job` [default: the
    /// namespace's plain objects]
    #[arg(value_name = "[NS/]APP", default_value = krake_model::plain::APP, hide_default_value = true)]
    pub app: String,
    /// After `job`, `pod`, `jobset`, `rayjob` or `pytorchjob`: the name of that plain object
    #[arg(value_name = "JOB")]
    pub job: Option<String>,
    /// Also show the numbers of all sites, the copies and earlier decisions
    #[arg(long)]
    pub details: bool,
    /// How recent the answer must be [default: strong]
    #[arg(long, value_enum, value_name = "strong|session|local")]
    pub consistency: Option<WhyConsistency>,
    /// With --consistency session: the metadata.resourceVersion that the answer must include
    #[arg(long, value_name = "REVISION", requires = "consistency")]
    pub resource_version: Option<String>,
    /// The output format.
    #[command(flatten)]
    pub output: TableOutput,
}

/// How recent an explanation must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WhyConsistency {
    /// Includes every completed write; needs a quorum.
    Strong,
    /// Includes at least the write or read in --resource-version.
    Session,
    /// What the answering node has, and how old that is.
    Local,
}

impl WhyConsistency {
    /// The name of this level in the node's API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Strong => "strong",
            Self::Session => "session",
            Self::Local => "local",
        }
    }
}

/// How recent the objects must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// Includes every completed write; needs a quorum.
    Strong,
    /// What the answering node has, and how old that is.
    Local,
}

impl Consistency {
    /// Adds this level to the query of `path`.
    pub fn of(self, path: String) -> String {
        match self {
            Self::Strong => path,
            Self::Local => with_query(&path, "consistency=local"),
        }
    }
}

/// Arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Kind (apps, sites, placements, nodes, events), then names; or KIND/NAME
    #[arg(required = true, value_name = "KIND [NAME…]")]
    pub what: Vec<String>,
    /// List objects of all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,
    /// Filter by labels, such as team=web,tier!=dev
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// Filter by fields, such as metadata.name=shop
    #[arg(long, value_name = "SELECTOR")]
    pub field_selector: Option<String>,
    /// Output format: table, wide, json, yaml, name, jsonpath={.status.phase}
    #[arg(
        short,
        long,
        default_value = "table",
        env = "KRAKE_OUTPUT",
        hide_env_values = true,
        value_name = "FORMAT"
    )]
    pub output: Format,
    /// After listing, watch for changes
    #[arg(short, long, conflicts_with = "consistency")]
    pub watch: bool,
    /// How recent the objects must be
    #[arg(long, value_enum, default_value_t = Consistency::Strong, value_name = "strong|local")]
    pub consistency: Consistency,
    /// Omit the table headers
    #[arg(long)]
    pub no_headers: bool,
}

/// Arguments of `describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// Kind and names, or KIND/NAME; `app NAME` also takes a Helm release
    #[arg(required = true, value_name = "KIND NAME…")]
    pub what: Vec<String>,
    /// How recent the objects must be
    #[arg(long, value_enum, default_value_t = Consistency::Strong, value_name = "strong|local")]
    pub consistency: Consistency,
}

/// Arguments of `delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Kind and names, or KIND/NAME
    #[arg(
        value_name = "KIND NAME…",
        required_unless_present = "filename",
        conflicts_with = "filename"
    )]
    pub what: Vec<String>,
    /// Manifests whose objects are deleted: a file, a directory, or - for stdin; repeatable
    #[arg(short, long = "filename", value_name = "FILE|DIR|-", value_hint = ValueHint::AnyPath)]
    pub filename: Vec<PathBuf>,
    /// Include subdirectories
    #[arg(short = 'R', long, requires = "filename")]
    pub recursive: bool,
    /// Treat an object that does not exist as deleted
    #[arg(long)]
    pub ignore_not_found: bool,
    /// Remove a site without waiting for its applications to move, such as a permanently lost one;
    /// or a metric that applications use
    #[arg(long)]
    pub force: bool,
    /// Keep the volumes of the applications (see `krakectl get volumes`)
    #[arg(long)]
    pub keep_volumes: bool,
    /// No effect: kubectl has this flag, and the federation's messages name it
    #[arg(long, hide = true, allow_negative_numbers = true)]
    pub grace_period: Option<i64>,
    /// Wait until the objects are gone from every site
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, hide_possible_values = true, hide_default_value = true, value_name = "false")]
    pub wait: bool,
    /// Time limit for --wait, such as 90s, 5m or 1h
    #[arg(long, default_value = "5m", value_parser = duration, alias = "wait-timeout", value_name = "TIME")]
    pub timeout: Duration,
    /// Validate the request on the node, and delete nothing
    #[arg(long, num_args = 0..=1, default_missing_value = "server", require_equals = true, value_name = "server")]
    pub dry_run: Option<DryRun>,
}

/// Arguments of `wait`.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Kind and names, or KIND/NAME
    #[arg(required = true, value_name = "KIND NAME…")]
    pub what: Vec<String>,
    /// State to wait for: ready, placed, created, deleted, condition=NAME[=STATUS], phase=PHASE,
    /// jsonpath={.PATH}[=VALUE]
    #[arg(long = "for", default_value = "ready", value_name = "STATE")]
    pub state: String,
    /// Time limit, such as 90s, 5m or 1h
    #[arg(long, default_value = "5m", value_parser = duration, alias = "wait-timeout", value_name = "TIME")]
    pub timeout: Duration,
}

/// `site …`
#[derive(Debug, Subcommand)]
pub enum SiteCommand {
    /// Place no new applications on a site; those that run there stay
    ///
    /// Its node also hands over the groups that it leads, if another voter can lead them.
    Cordon {
        /// Names of the sites
        #[arg(required = true)]
        sites: Vec<String>,
    },
    /// Move the applications of a site elsewhere and cordon it, such as before maintenance
    ///
    /// The site remains a member and a voter. If there are only two sites, it hands its votes to
    /// the other one.
    ///
    /// An application stays if it fits nowhere else or must not migrate. One with volumes stays
    /// too, unless it has spec.migration.data: copy, which takes them along, or
    /// spec.migration.enabled: true, which restarts it elsewhere with empty ones. The last line
    /// says "drained" only if nothing stays, and otherwise names what does.
    ///
    /// The drain first names all data at the site. It waits until the applications are ready at
    /// their new sites, and the site's standbys exist elsewhere. It fails with exit code 1 if a
    /// standby there may be the only copy of its data.
    ///
    /// `krakectl site uncordon` ends the drain.
    Drain {
        /// Names of the sites
        #[arg(required = true)]
        sites: Vec<String>,
        /// Fail with exit code 1 if an application stays, such as before you power the site off
        #[arg(long)]
        empty: bool,
        /// Say what would happen to the applications and the data, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Wait until all that can move has moved, and the other sites have a quorum without it
        #[arg(long, num_args = 0..=1, default_value_t = true, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set, value_name = "true|false")]
        wait: bool,
        /// Time limit for --wait, such as 90s, 5m or 1h [default: 5m without progress of a copy]
        #[arg(long, value_parser = duration, alias = "wait-timeout", value_name = "TIME")]
        timeout: Option<Duration>,
    },
    /// Let a site take applications again; also cancels a drain, or that the site leaves
    Uncordon {
        /// Names of the sites
        #[arg(required = true)]
        sites: Vec<String>,
    },
    /// Close the older and the adopted namespaces at a site, as new ones are
    ///
    /// Their pods then reach no other namespace and no private network, and get only the strict
    /// permissions. The command first lists the known calls, Roles and ports that this affects, and
    /// asks. No pod restarts.
    Close {
        /// Name of the site
        site: String,
        /// List what it would affect, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Undo `site close`; namespaces that were closed from their start stay closed
    Reopen {
        /// Name of the site
        site: String,
    },
}

/// `token …`
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create an invitation for one new site, and print its token
    Create {
        /// How long the token is valid, such as 90s, 5m or 1h. Nodes accept it up to two minutes
        /// longer, because their clocks may differ
        #[arg(long, default_value = "1h", value_parser = duration, value_name = "TIME")]
        ttl: Duration,
        /// Admit only a site with this name
        #[arg(long, value_name = "NAME")]
        site: Option<String>,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "json|yaml", value_parser = nameless)]
        output: Format,
    },
    /// List invitations, without their secrets
    List {
        /// Output format
        #[arg(
            short,
            long,
            default_value = "table",
            env = "KRAKE_OUTPUT",
            hide_env_values = true,
            value_name = "table|json|yaml",
            value_parser = nameless
        )]
        output: Format,
    },
    /// Revoke invitations
    Revoke {
        /// IDs of the invitations, from `krakectl token list`
        #[arg(required = true)]
        id: Vec<String>,
    },
}

/// `config …`
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// List the contexts
    GetContexts {
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "table|name")]
        output: Format,
    },
    /// Set the current context
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Print the name of the current context
    CurrentContext,
    /// Print the context file
    View,
    /// Create or change a context from --server, --token-file and --namespace
    SetContext {
        /// Name of the context
        name: String,
        /// Make it the current context
        #[arg(long)]
        current: bool,
    },
    /// Print a kubeconfig for kubectl and k9s, with your credentials and a context for each node
    Kubeconfig {
        /// A DNS name with the addresses of all nodes. kubectl tries one after the other
        #[arg(long, value_name = "HOST:PORT")]
        shared_name: Option<String>,
    },
    /// Print the Secret with which Flux deploys to the federation, with your token
    ///
    /// Apply it beside the Kustomization or HelmRelease, and name it in spec.kubeConfig.secretRef.
    FluxSecret(super::gitops::SecretArgs),
    /// Print the cluster Secret with which Argo CD deploys to the federation, with your token
    ///
    /// Apply it in Argo CD's namespace. The token's user needs the role `admin` in each namespace.
    ArgocdSecret {
        /// The Secret.
        #[command(flatten)]
        secret: super::gitops::SecretArgs,
        /// The namespaces that it manages, separated by commas [default: the current one]
        #[arg(long, value_delimiter = ',', value_name = "NS")]
        namespaces: Vec<String>,
    },
    /// Print the token of a login for kubectl, and renew it if necessary
    #[command(hide = true)]
    Credential {
        /// The file of the login
        file: PathBuf,
    },
    /// Delete a context, and the credentials that `login` has stored for it
    DeleteContext {
        /// Name of the context
        name: String,
    },
}

/// `kube …`: commands of earlier versions of Krake that still work.
#[derive(Debug, Subcommand)]
pub enum KubeCommand {
    /// Manage applications
    #[command(alias = "app", subcommand)]
    Application(KubeApp),
    /// List clusters, which are sites now
    Cluster(Reserved),
}

/// `kube app …`
#[derive(Debug, Subcommand)]
pub enum KubeApp {
    /// Create an application from a file with manifests
    Create(KubeAppFile),
    /// Change an application
    Update(KubeAppFile),
    /// Show an application
    Get {
        /// Name of the application
        name: String,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
    },
    /// List applications
    List {
        /// List applications of all namespaces
        #[arg(short = 'a', visible_short_alias = 'A', long = "all")]
        all: bool,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
    },
    /// Delete an application
    Delete {
        /// Name of the application
        name: String,
        /// Wait until the application is gone from every site (deleted), or until its deletion
        /// began (deleting)
        #[arg(long, num_args = 0..=1, default_missing_value = "deleted", value_parser = ["deleting", "deleted"], value_name = "STATE")]
        wait: Option<String>,
    },
    /// Retry an application that failed
    #[command(hide = true)]
    Retry(Reserved),
}

/// Arguments of `kube app create` and `update`.
#[derive(Debug, Args)]
pub struct KubeAppFile {
    /// Name of the application
    pub name: String,
    /// File with Kubernetes manifests; optional with update, which then keeps the old ones
    #[arg(short, long, value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Observer schema: fields of the manifests that it lacks are set once, and then left to the
    /// cluster
    #[arg(short = 'O', long = "observer_schema_file", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub observer_schema: Option<PathBuf>,
    /// Label of the application; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = label)]
    pub label: Vec<(String, String)>,
    /// Let the application move to a better site
    #[arg(long, conflicts_with = "disable_migration")]
    pub enable_migration: bool,
    /// Keep the application at its site unless the site is lost
    #[arg(long)]
    pub disable_migration: bool,
    /// Label constraint; repeatable
    #[arg(short = 'L', long)]
    pub cluster_label_constraint: Vec<String>,
    /// Metric constraint; repeatable
    #[arg(short = 'M', long)]
    pub cluster_metric_constraint: Vec<String>,
    /// With update: replace the existing constraints instead of adding to them
    #[arg(long)]
    pub remove_existing_constraints: bool,
    /// Wait until the application runs
    #[arg(long, num_args = 0..=1, default_missing_value = "running")]
    pub wait: Option<String>,
    /// Flags of earlier versions that are refused with a hint.
    #[command(flatten)]
    pub gone: GoneFlags,
}

/// A command of earlier versions that is refused with a hint.
#[derive(Debug, Args)]
pub struct Reserved {
    /// Arguments, which are ignored
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

/// Reads a time such as `90s`, `5m` or `30d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = match text.parse::<u64>() {
        // kubectl takes a bare number as seconds, too.
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => humantime::parse_duration(text)
            .map_err(|error| format!("{error}; write a time such as 90s, 5m or 1h"))?,
    };
    if duration.is_zero() || duration > Duration::from_secs(365 * 86_400) {
        return Err("must be longer than 0 and at most a year".to_owned());
    }
    Ok(duration)
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| "write KEY=VALUE, such as team=web".to_owned())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `METRIC=WEIGHT`.
pub(super) fn weight(text: &str) -> Result<(String, f64), String> {
    let (metric, weight) = text
        .split_once('=')
        .ok_or_else(|| "write METRIC=WEIGHT, such as carbon=0.5".to_owned())?;
    let weight = f64::from_str(weight).map_err(|_| format!("`{weight}` is not a number"))?;
    Ok((metric.to_owned(), weight))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_top_level_help_reads_well() {
        insta::assert_snapshot!(Cli::command().render_help());
    }

    #[test]
    fn times_are_read() {
        assert_eq!(duration("90"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("5m"), Ok(Duration::from_secs(300)));
        assert!(duration("soon").is_err());
        assert!(duration("0s").is_err());
    }
}
