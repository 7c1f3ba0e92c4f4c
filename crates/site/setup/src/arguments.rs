//! The flags of `setup`: one for each question. The doc comments are the help texts.

use std::path::PathBuf;

/// Arguments of `setup`.
#[derive(Debug, clap::Args)]
pub struct SetupArguments {
    /// Join a federation with this token from `krakectl token create`, or @FILE
    #[arg(long, value_name = "TOKEN", conflicts_with = "found")]
    pub(crate) join: Option<String>,
    /// Found a new federation with this name
    #[arg(long, value_name = "NAME")]
    pub(crate) found: Option<String>,
    /// With --found: whether all sites belong to one organisation. With yes, each node's socket has
    /// all permissions; with no, each is limited to its site [default: only the founder's has all]
    #[arg(long, value_name = "yes|no", conflicts_with = "join")]
    pub(crate) one_organisation: Option<String>,
    /// With --found: write the federation's recovery key to this file, or print it for `-`
    /// [default: a new file in the current directory]
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub(crate) recovery_file: Option<PathBuf>,
    /// Whether all users of this site trust each other. With yes, their pods reach other namespaces
    /// and the site's network [default: no]
    #[arg(long, value_name = "yes|no")]
    pub(crate) open: Option<String>,
    /// Name of the site: permanent, and unique in the federation
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Organisation that operates the site
    #[arg(long)]
    pub(crate) operator: Option<String>,
    /// City of the site
    #[arg(long)]
    pub(crate) place: Option<String>,
    /// Country of the site, such as NO
    #[arg(long)]
    pub(crate) country: Option<String>,
    /// Place on the map, in degrees north and east, such as 59.91,10.75
    #[arg(long, value_name = "LATITUDE,LONGITUDE", allow_hyphen_values = true)]
    pub(crate) coordinates: Option<String>,
    /// Zone of the electricity grid, such as NO1
    #[arg(long, value_name = "ZONE")]
    pub(crate) grid_zone: Option<String>,
    /// Service on the internet that gives the zone's carbon intensity and price: energy-charts,
    /// neso, electricity-maps, or none [with --yes or without a terminal: none]
    #[arg(long, value_name = "NAME")]
    pub(crate) grid_provider: Option<String>,
    /// File with the token for electricity-maps
    #[arg(long, value_name = "FILE", requires = "grid_provider")]
    pub(crate) grid_token_file: Option<String>,
    /// Where other sites reach this node, over TCP and UDP
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) address: Option<String>,
    /// What runs the applications: kubernetes, openstack, vsphere, or none
    #[arg(long, value_name = "KIND")]
    pub(crate) backend: Option<String>,
    /// Whether to back the catalog up to /var/backups/krake every night [with --yes or without a
    /// terminal: no]
    #[arg(long, value_name = "yes|no")]
    pub(crate) backup: Option<String>,
    /// Accept the proposal for each question that has no flag, and skip the confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Data directory, with --config [default: krake-data beside the configuration]
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Write another key to the configuration, such as metrics.carbon=28; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,

    /// Whether to run a gateway, so that applications reach each other across sites [default: no]
    #[arg(long, value_name = "yes|no", help_heading = "Gateway")]
    pub(crate) gateway: Option<String>,
    /// Where other gateways reach this one, over TCP [proposal: port 7445 at the node's address]
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        requires = "gateway",
        help_heading = "Gateway"
    )]
    pub(crate) gateway_address: Option<String>,
    /// Address of this machine that the backend's pods or machines reach
    #[arg(
        long,
        value_name = "IP",
        requires = "gateway",
        help_heading = "Gateway"
    )]
    pub(crate) gateway_pods: Option<String>,
    /// DNS zone under which the gateway serves applications to the public, such as apps.example.org
    #[arg(
        long,
        value_name = "ZONE",
        requires = "gateway",
        help_heading = "Gateway"
    )]
    pub(crate) public_zone: Option<String>,
    /// Where public clients reach the gateway [proposal: the gateway's address]
    #[arg(
        long,
        value_name = "HOST",
        requires = "public_zone",
        help_heading = "Gateway"
    )]
    pub(crate) public_address: Option<String>,

    /// Kubeconfig of an administrator, or of an account that has the node's permissions
    #[arg(long, value_name = "FILE", help_heading = "Kubernetes")]
    pub(crate) kubeconfig: Option<String>,
    /// Context in the kubeconfig, if it has several
    #[arg(long, help_heading = "Kubernetes")]
    pub(crate) context: Option<String>,
    /// Image of the guard, which the cluster must have or be able to pull, or `none`
    #[arg(long, value_name = "IMAGE", help_heading = "Kubernetes")]
    pub(crate) guard_image: Option<String>,
    /// Permissions that applications may give to their pods: strict (reading, events and Leases),
    /// baseline, or any [default: strict; with --open yes, baseline]
    #[arg(long, value_name = "LIST", help_heading = "Kubernetes")]
    pub(crate) pod_rights: Option<String>,
    /// Whether namespaces get their real names in the cluster, so that db.shop.svc.cluster.local
    /// resolves: yes, or no for krake-shop [proposal: yes; without --yes or a terminal: no]
    #[arg(long, value_name = "yes|no", help_heading = "Kubernetes")]
    pub(crate) real_names: Option<String>,
    /// VolumeSnapshotClass from which standbys are refreshed without a pause, or `none` [proposal:
    /// that of the default storage; without --yes or a terminal: none]
    #[arg(long, value_name = "NAME", help_heading = "Kubernetes")]
    pub(crate) snapshot_class: Option<String>,

    /// The clouds.yaml with the node's credentials
    #[arg(long, value_name = "FILE", help_heading = "OpenStack")]
    pub(crate) clouds_file: Option<String>,
    /// Entry of that file; empty if it has only one
    #[arg(long, help_heading = "OpenStack")]
    pub(crate) cloud: Option<String>,
    /// Network of the machines
    #[arg(long, help_heading = "OpenStack")]
    pub(crate) network: Option<String>,

    /// URL of the vCenter
    #[arg(long, help_heading = "vSphere")]
    pub(crate) url: Option<String>,
    /// Account of the node
    #[arg(long, help_heading = "vSphere")]
    pub(crate) username: Option<String>,
    /// File with its password
    #[arg(long, value_name = "FILE", help_heading = "vSphere")]
    pub(crate) password_file: Option<String>,
    /// File with the CA of the vCenter; empty for those of the system
    #[arg(long, value_name = "FILE", help_heading = "vSphere")]
    pub(crate) ca_file: Option<String>,
    /// Inventory path of the folder for machines
    #[arg(long, value_name = "PATH", help_heading = "vSphere")]
    pub(crate) folder: Option<String>,
    /// Inventory path of the resource pool
    #[arg(long, value_name = "PATH", help_heading = "vSphere")]
    pub(crate) resource_pool: Option<String>,
    /// Inventory path of the datastore
    #[arg(long, value_name = "PATH", help_heading = "vSphere")]
    pub(crate) datastore: Option<String>,
    /// Networks in which machines get their addresses, separated by commas
    #[arg(long, value_name = "CIDR", help_heading = "vSphere")]
    pub(crate) subnets: Option<String>,

    /// Images or templates by the names that manifests use, separated by commas
    #[arg(
        long,
        value_name = "NAME=IMAGE",
        help_heading = "OpenStack and vSphere"
    )]
    pub(crate) images: Option<String>,
}
