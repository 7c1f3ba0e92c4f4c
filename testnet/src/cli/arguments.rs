//! Commands and flags of `krake-testnet`. Their doc comments are the help texts.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Parser, Subcommand};

use super::output::Output;
use crate::state::KubeKind;
use crate::{embedded, pod_proxy};

const AFTER_HELP: &str = "\
Examples:
  krake-testnet up --demo                       five sites and an app; Ctrl-C stops all
  krake-testnet up --demo --day                 five apps follow a day of carbon and prices
  krake-testnet up --sites 3 --detach           three sites in the background
  krake-testnet up --kube containers --demo     sites that run real containers
  krake-testnet exec -- curl 10.77.0.2:30080    a client between those sites
  krake-testnet chaos metric stockholm carbon=900
  krake-testnet chaos partition lisbon,paris:dresden,stockholm,warsaw
  krake-testnet down --purge                    stop everything and delete the data";

/// Run a whole Krake federation on this machine: real nodes, embedded or real Kubernetes, and
/// faults
#[derive(Debug, Parser)]
#[command(name = "krake-testnet", version, after_help = AFTER_HELP, max_term_width = 100)]
pub struct Arguments {
    /// Directory with the data and logs of the testnet
    #[arg(
        long,
        global = true,
        default_value = ".krake-testnet",
        value_name = "DIR"
    )]
    pub dir: PathBuf,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands of `krake-testnet`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a federation, or restart the stopped one in DIR with its data
    Up(UpArguments),
    /// Show sites, processes and faults
    Status {
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Stop the testnet and keep its data
    Down {
        /// Delete the directory with all data
        #[arg(long)]
        purge: bool,
    },
    /// Show the log of a site
    Logs(LogsArguments),
    /// Cause and end faults: crashes, pauses, partitions, changed metrics
    #[command(subcommand)]
    Chaos(Chaos),
    /// Run a command in the network of a site with containers, or between the sites
    ///
    /// The command has your files. In a site it reaches pods and Services, and kubectl uses the
    /// site's cluster. Between the sites it reaches their addresses, such as a NodePort.
    Exec {
        /// Name of the site [default: the network between the sites]
        site: Option<String>,
        /// The command and its arguments
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Import an image at sites with containers, which cannot pull any
    Import {
        /// A Docker or OCI archive, as from `docker save NAME:TAG`
        archive: PathBuf,
        /// Import it only at this site; repeatable [default: all]
        #[arg(long = "site", value_name = "SITE")]
        sites: Vec<String>,
    },
    /// Get the binaries of --kube real, if they are missing, and show their paths
    Assets {
        /// Print only the directory, as a value for KUBEBUILDER_ASSETS
        #[arg(long)]
        path: bool,
    },
    /// Print a shell completion script
    #[command(alias = "completions")]
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Run the embedded Kubernetes of one site in the foreground
    #[command(hide = true)]
    EmbeddedCluster(embedded::Options),
    /// Answer for the simulated pods of one site in the foreground
    #[command(hide = true)]
    PodProxy(pod_proxy::Options),
    /// Give the load balancers of one site their addresses in the foreground
    #[command(hide = true)]
    LoadBalancer(crate::load_balancer::Options),
    /// Play the day of a running testnet
    #[command(hide = true)]
    PlayDay,
    /// Add new namespaces to the certificate of a running testnet
    #[command(hide = true)]
    IssueCertificates,
    /// Pass on the connections or datagrams of the socket at the standard input
    #[command(hide = true)]
    Relay {
        /// The process with which the relay ends
        server: u32,
    },
}

/// Arguments of `up`.
#[derive(Debug, clap::Args)]
pub struct UpArguments {
    /// Number of sites [default: 5, or as many as DIR has]
    #[arg(long, value_name = "N")]
    pub sites: Option<usize>,
    /// Deploy the example application, and show where it runs and why
    #[arg(long)]
    pub demo: bool,
    /// Play a day of carbon intensity and prices: the built-in one, or a CSV file with the columns
    /// hour, site and one for each metric, as in examples/day.csv
    #[arg(long, value_name = "CSV")]
    pub day: Option<Option<PathBuf>>,
    /// Time in which the day is played
    #[arg(long, value_name = "TIME", default_value = "5m", requires = "day", value_parser = day_length)]
    pub day_length: Duration,
    /// Exit when the federation is up, and let it run in the background
    #[arg(long)]
    pub detach: bool,
    /// The Kubernetes of the sites [default: embedded, or as in DIR]
    #[arg(long, value_enum)]
    pub kube: Option<KubeKind>,
    /// With --kube containers: enforce network policies, with kube-router's firewall; this needs Go
    #[arg(long)]
    pub network_policies: bool,
    /// Give the last two sites OpenShift's kinds and a simulated vSphere; this needs Go
    #[arg(long)]
    pub mixed: bool,
    /// Give one more site a real OpenStack without a hypervisor; its first start takes minutes
    #[arg(long)]
    pub openstack: bool,
    /// Start no gateways; later starts in DIR keep this choice
    #[arg(long, overrides_with = "gateways")]
    pub no_gateways: bool,
    /// Start a gateway at every site; this is the default, unless DIR had --no-gateways
    #[arg(long)]
    pub gateways: bool,
    /// Let the gateway of this site only dial out, as behind NAT; repeatable [default: as in DIR]
    #[arg(long, value_name = "SITE")]
    pub dial_out: Vec<String>,
    /// Number of shards of the catalog; it cannot be changed later [default: 16]
    #[arg(long, value_name = "N")]
    pub shards: Option<u16>,
    /// Configuration of all nodes, such as defaults.detect_after=5s; repeatable (see krake-node
    /// config keys)
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub settings: Vec<(String, String)>,
    /// Delete the data when Ctrl-C stops the testnet
    #[arg(long, conflicts_with = "detach")]
    pub purge: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Output,
}

/// Arguments of `logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArguments {
    /// Name of the site
    pub site: String,
    /// Keep printing new lines until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Component whose log is shown: node, gateway, embedded, etcd, kube-apiserver, …
    #[arg(long, default_value = "node")]
    pub component: String,
    /// Number of lines to show from the end of the log
    #[arg(short = 'n', long, default_value_t = 200, value_name = "N")]
    pub lines: usize,
}

/// `chaos …`
#[derive(Debug, Subcommand)]
pub enum Chaos {
    /// Kill the node, the gateway and the cluster of a site, as a power failure would
    Kill {
        /// Name of the site
        site: String,
        /// Kill only the node; its cluster and gateway keep running
        #[arg(long)]
        node_only: bool,
        /// Kill only the cluster; its node and gateway keep running
        #[arg(long, conflicts_with = "node_only")]
        cluster_only: bool,
    },
    /// Start a killed site again, with its data
    Restart {
        /// Name of the site
        site: String,
    },
    /// Freeze a site: its processes exist, but do not answer
    Pause {
        /// Name of the site
        site: String,
    },
    /// Continue a paused site
    Resume {
        /// Name of the site
        site: String,
    },
    /// Cut the network between two groups of sites, in addition to existing partitions
    Partition {
        /// The two groups, such as lisbon,paris:dresden,stockholm
        #[arg(value_name = "SITES:SITES")]
        sides: Sides,
    },
    /// End all partitions
    Heal,
    /// Change metrics that a site reports, such as carbon=900
    Metric {
        /// Name of the site
        site: String,
        /// Metrics with their new values, in the units of the configuration
        #[arg(required = true, value_name = "NAME=VALUE")]
        changes: Vec<MetricChange>,
    },
}

/// The two groups of sites that a partition separates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sides {
    /// The sites of one group.
    pub one: Vec<String>,
    /// The sites of the other group.
    pub other: Vec<String>,
}

impl FromStr for Sides {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let example =
            "write two groups of sites with a colon between them, such as lisbon,paris:dresden";
        let Some((one, other)) = text.split_once(':') else {
            return Err(format!("there is no colon; {example}"));
        };
        if other.contains(':') {
            return Err(format!("there is more than one colon; {example}"));
        }
        let names = |side: &str| -> Result<Vec<String>, String> {
            let names: Vec<String> = side.split(',').map(|name| name.trim().to_owned()).collect();
            if names.iter().any(String::is_empty) {
                return Err(format!("a name is empty; {example}"));
            }
            Ok(names)
        };
        Ok(Self {
            one: names(one)?,
            other: names(other)?,
        })
    }
}

/// A new value of a metric.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricChange {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: f64,
}

impl FromStr for MetricChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((name, value)) = text.split_once('=') else {
            return Err("write NAME=VALUE, such as carbon=900".to_owned());
        };
        let number = value
            .trim()
            .parse()
            .map_err(|_| format!("`{value}` is not a number"))?;
        Ok(Self {
            name: name.trim().to_owned(),
            value: number,
        })
    }
}

fn day_length(text: &str) -> Result<Duration, String> {
    let length = humantime::parse_duration(text).ok();
    let length = length.filter(|length| (1..=24 * 60 * 60).contains(&length.as_secs()));
    length.ok_or_else(|| "write a time from 1s to 24h, such as 5m".to_owned())
}

fn setting(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if key.contains('.') || value.starts_with(['[', '{']) => Ok((key.to_owned(), value.to_owned())),
        _ => Err(
            "write SECTION.KEY=VALUE, such as defaults.detect_after=5s (krake-node config keys lists them)"
                .to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_commands_are_well_formed() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn sides_are_read_or_refused_with_an_example() {
        let sides: Sides = "lisbon,paris:dresden".parse().unwrap();
        assert_eq!(sides.one, ["lisbon", "paris"]);
        assert_eq!(sides.other, ["dresden"]);
        for bad in ["lisbon", "a:b:c", "a,:b", ":b", "a:"] {
            let error = bad.parse::<Sides>().unwrap_err();
            assert!(
                error.contains("such as lisbon,paris:dresden"),
                "{bad}: {error}"
            );
        }
    }

    #[test]
    fn metric_changes_are_read_or_refused() {
        let change: MetricChange = "carbon=12.5".parse().unwrap();
        assert_eq!((change.name.as_str(), change.value), ("carbon", 12.5));
        assert!(
            "carbon"
                .parse::<MetricChange>()
                .unwrap_err()
                .contains("NAME=VALUE")
        );
        assert!(
            "carbon=much"
                .parse::<MetricChange>()
                .unwrap_err()
                .contains("`much`")
        );
    }
}
