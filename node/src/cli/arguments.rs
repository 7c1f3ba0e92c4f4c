//! The commands and flags of `krake-node`. Their doc comments are the help texts.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{ArgAction, Args, Parser, Subcommand};
use krake_setup::SetupArguments;

use crate::commands::{mover, token_in};

/// Run the node of a site in a Krake federation
///
/// Every configuration key can be set in the configuration file, as an environment variable
/// (KRAKE_SITE__NAME) or as a flag (--site.name). Flags override variables, and variables override
/// the file. `krake-node config keys` lists all keys.
#[derive(Debug, Parser)]
#[command(name = "krake-node", version, subcommand_required = true)]
pub(super) struct Arguments {
    /// Configuration file (TOML) [default: /etc/krake/node.toml, if it exists]
    #[arg(long, short, global = true, env = "KRAKE_NODE_CONFIG")]
    pub(super) config: Option<PathBuf>,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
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
    ///
    /// It writes the federation's recovery key to a new file in the current directory, or else
    /// prints it on the terminal. Keep that key offline. Without one, no Secrets are encrypted.
    Init {
        /// Write the recovery key to this file, or print it for `-`. With --once, there is no key
        /// without this flag
        #[arg(long, value_name = "FILE")]
        recovery_file: Option<PathBuf>,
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
    /// To set values, call this command regularly from the process that measures them, for example
    /// every few minutes. The units are those of the configuration. The values apply until the node
    /// restarts; then those in the configuration apply again. Without one there, a power limit stays.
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
    /// kept in another directory. While a quorum of the other nodes runs, do this on one node at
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
    /// certainly stopped at the old one. The guard makes sure of that when the old site's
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
        /// Restart the running gateway without closing its ports
        ///
        /// Run it as root. New connections wait for the new gateway, and open ones last for up to
        /// `gateway.drain_time`.
        /// If systemd does not run the gateway, start the new one yourself.
        #[arg(long, conflicts_with = "remove")]
        restart: bool,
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
pub(super) struct LeaveArguments {
    /// Leave without waiting for the applications. Those that have not moved yet keep running here,
    /// outside the federation, which starts them elsewhere or lets them wait for their data
    #[arg(long)]
    pub(super) force: bool,
    /// Say what would happen to the data at the site, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Return at once, and let the site leave in the background
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Skip the confirmation prompt, which appears if the site has volumes or standbys of
    /// applications
    #[arg(long, short, env = "KRAKE_YES", hide_env_values = true, action = ArgAction::SetTrue, value_parser = FalseyValueParser::new())]
    pub(super) yes: bool,
    /// Any configuration key, as --KEY VALUE
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) flags: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct Login {
    /// File with an administrator's token; needed if operators are limited to their sites
    #[arg(long, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
}

impl Login {
    pub(super) fn token(&self) -> anyhow::Result<Option<String>> {
        self.token_file.as_deref().map(token_in).transpose()
    }
}

/// Arguments of `adopt` and `release`.
#[derive(Debug, Args)]
pub(super) struct NamespaceArguments {
    /// The namespace
    pub(super) namespace: String,
    /// The backend, if several of the site have this namespace
    #[arg(long, value_name = "NAME")]
    pub(super) backend: Option<String>,
    #[command(flatten)]
    pub(super) login: Login,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Return as soon as the change is committed, and let the node finish it in the background
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Skip the confirmation prompt
    #[arg(long, short, env = "KRAKE_YES", hide_env_values = true, action = ArgAction::SetTrue, value_parser = FalseyValueParser::new())]
    pub(super) yes: bool,
    /// Any configuration key, as --KEY VALUE
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) flags: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// List all configuration keys with their descriptions
    Keys,
}
