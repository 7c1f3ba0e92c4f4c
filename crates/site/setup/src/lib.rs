//! `krake-node setup`: from a few answers to a site that is a member of a federation.
//!
//! It first asks and checks, and changes nothing meanwhile. Then it prepares the cluster, writes
//! its files under other names, and founds or joins. The files get their names only after that, so
//! a configuration exists only for a member.

mod arguments;
mod backend;
mod cluster;
mod dialogue;
mod files;
mod gateway;
mod grid;
mod guesses;
mod host;
mod machine;
mod ports;
mod service;
mod site;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use krake_config::Config;
use krake_config::sources::SYSTEM_FILE;
use krake_model::{FederationId, NodeId};
use krake_seal::file::Delivered;

pub use self::arguments::SetupArguments;
use self::cluster::Cluster;
use self::dialogue::Dialogue;
use self::files::Files;
use self::machine::Machine;
pub use self::ports::Port;
use self::service::Extra;
use self::site::{Draft, Entry};

/// What the founder of a federation with limited operators has to know.
const LIMITED: &str = "each operator manages only its own site. For users, invitations and applications, give krakectl the admin token with --token-file; keep it outside the data directory.\nThis prevents mistakes and casual access: an operator can still read all that is not sealed on its disk, and write it with a modified binary";

/// The steps of a setup that only a node can do.
pub trait Node {
    /// Reads an invitation, given as a token or as `@FILE`. Returns the token, and the only site
    /// that it admits.
    ///
    /// # Errors
    /// When the invitation cannot be read or has expired.
    fn invitation(&self, given: &str) -> anyhow::Result<(String, Option<String>)>;

    /// Checks that a node can use the data directory.
    ///
    /// # Errors
    /// When it cannot be opened, or belongs to a federation.
    fn require_fresh(&self, data_directory: &Path) -> anyhow::Result<()>;

    /// Founds a federation, and returns the file with its admin token.
    fn found(
        &self,
        config: &Config,
        recovery_key: Option<NodeId>,
    ) -> impl Future<Output = anyhow::Result<PathBuf>>;

    /// Has a member try these ports from outside. Returns its site, and whether each port is open.
    fn try_ports(
        &self,
        token: &str,
        ports: &[Port],
    ) -> impl Future<Output = anyhow::Result<(String, Vec<bool>)>>;

    /// The federation that a data directory belongs to.
    ///
    /// # Errors
    /// When it cannot be read, or belongs to none.
    fn federation(&self, data_directory: &Path) -> anyhow::Result<FederationId>;

    /// Joins a federation, and returns its name.
    fn join(&self, config: &Config, token: &str) -> impl Future<Output = anyhow::Result<String>>;
}

/// Sets a site up, and writes its configuration to `file`. `say` prints the results.
///
/// # Errors
/// When an answer is missing or cannot be used, or a step fails. The command can then be repeated.
pub async fn setup(
    node: &impl Node,
    file: Option<PathBuf>,
    given: &SetupArguments,
    say: fn(&str),
) -> anyhow::Result<()> {
    let file = std::path::absolute(file.as_deref().unwrap_or(Path::new(SYSTEM_FILE)))?;
    let machine = Machine::of(&file)?;
    let files = Files::of(&file, &machine);
    let mut dialogue = Dialogue::new(given.yes);
    if let Some(config) = files.unfinished().filter(machine::is_member) {
        let name = &config.site.name;
        say(&format!(
            "an interrupted setup has made this machine the site {name}; finishing that one"
        ));
        let has_gateway =
            config.gateway.is_some() && gateway::is_wanted(&mut dialogue, given, true)?;
        let extras = service::ask_extras(&mut dialogue, given, &machine, has_gateway)?;
        return finish(&files, &machine, &config, &extras, say);
    }
    files.require_no_configuration()?;
    let has_service = service::is_usable(&machine)?;
    let mut draft = Draft::new(&machine, given)?;
    machine.check_data_directory(&draft.data_directory())?;

    let entry = site::ask_entry(node, &mut dialogue, given)?;
    if let Entry::Found(_) = entry {
        site::ask_organisation(&mut dialogue, given, &mut draft)?;
    }
    site::ask_site(&mut dialogue, given, &entry, &mut draft)?;
    grid::ask_zone(&mut dialogue, given, &mut draft)?;
    grid::ask_provider(&mut dialogue, given, &machine, &mut draft)?;
    site::ask_address(&mut dialogue, given, &mut draft)?;
    let cluster = backend::ask(&mut dialogue, given, &machine, &files, &mut draft).await?;
    let has_gateway = gateway::ask(&mut dialogue, given, &mut draft)?;
    let extras = service::ask_extras(&mut dialogue, given, &machine, has_gateway)?;
    let config = draft.config()?;
    ports::find_diversions(&config, say).await;
    if let Entry::Join { token, .. } = &entry {
        ports::try_from_outside(node, token, &config, say).await;
    }
    let started = has_service.then_some(&*extras);
    dialogue.confirm(&summary(&config, &entry, cluster.as_ref(), started))?;

    let _lock = files.lock()?;
    // Another setup may have ended while this one asked.
    files.require_no_configuration()?;
    let entered = enter(
        node,
        &files,
        &machine,
        &draft,
        (&entry, given.recovery_file.as_deref()),
        cluster.as_ref(),
        say,
    )
    .await;
    if let Err(error) = entered {
        if !machine::is_member(&config) {
            files.discard();
        }
        return Err(error.context(
            "the site is not set up; run krake-node setup again when the cause is removed",
        ));
    }
    if let Some(credit) = config.grid_credit() {
        say(&format!("grid data: {credit}"));
    }
    if let Some(text) = grid::lack(&config) {
        say(&text);
    }
    finish(&files, &machine, &config, &extras, say)
}

/// What will happen, for the operator's confirmation. `started` is `None` without systemd.
fn summary(
    config: &Config,
    entry: &Entry,
    cluster: Option<&Cluster>,
    started: Option<&[Extra]>,
) -> String {
    let name = &config.site.name;
    let mut steps = Vec::from_iter(cluster.and_then(Cluster::changes));
    steps.push(match entry {
        Entry::Found(federation) => format!("found the federation {federation} as site {name}"),
        Entry::Join { .. } => format!("join the federation as site {name}"),
    });
    steps.extend(config.grid.chosen().map(|provider| {
        let url = config.grid.url.as_deref().unwrap_or(provider.url);
        format!("let the node ask {url} for the data of its grid zone")
    }));
    if let Some(extras) = started {
        let units = extras.iter().map(|extra| extra.unit());
        let units = [service::UNIT].into_iter().chain(units);
        steps.extend(units.map(|unit| format!("enable and start {unit}")));
    }
    format!("\nSetup will now:\n  - {}", steps.join("\n  - "))
}

/// Does all steps up to the membership. Each of them can be repeated.
async fn enter(
    node: &impl Node,
    files: &Files<'_>,
    machine: &Machine,
    draft: &Draft,
    (entry, recovery_file): (&Entry, Option<&Path>),
    cluster: Option<&Cluster>,
    say: fn(&str),
) -> anyhow::Result<()> {
    let config = draft.config()?;
    files.discard();
    files.prepare_configuration(&draft.text()?)?;
    machine.create_data_directory(&config.node.data_dir)?;
    {
        let _as_node = machine.act_as_node()?;
        node.require_fresh(&config.node.data_dir)?;
    }
    let mut prepared = None;
    if let Some(cluster) = cluster {
        let kubeconfig = files.prepare_kubeconfig(&cluster.prepare(say).await?)?;
        cluster.try_kubeconfig(&kubeconfig, machine).await?;
        prepared = Some((cluster, kubeconfig));
    }
    match entry {
        Entry::Found(name) => found(node, machine, &config, name, recovery_file, say).await?,
        Entry::Join { token, .. } => {
            let _as_node = machine.act_as_node()?;
            say("joining …");
            let name = node.join(&config, token).await?;
            let site = &config.site.name;
            say(&format!("joined federation {name} as site {site}"));
        }
    }
    if let Some((cluster, kubeconfig)) = prepared.filter(|_| !config.site.open) {
        let _as_node = machine.act_as_node()?;
        let federation = node.federation(&config.node.data_dir)?;
        say("trying whether the cluster enforces NetworkPolicies …");
        say(&cluster.try_policies(&config, federation, kubeconfig).await);
    }
    Ok(())
}

async fn found(
    node: &impl Node,
    machine: &Machine,
    config: &Config,
    name: &str,
    recovery_file: Option<&Path>,
    say: fn(&str),
) -> anyhow::Result<()> {
    // The calling user writes the key, so that the node's user cannot read it.
    let key = Delivered::as_asked(recovery_file, Some(&config.node.data_dir))?;
    let founded = async {
        let _as_node = machine.act_as_node()?;
        node.found(config, key.as_ref().map(|key| key.id)).await
    };
    let token_file = match founded.await {
        Ok(token_file) => token_file,
        Err(error) => {
            if let Some(key) = key.filter(|_| !machine::is_member(config)) {
                key.withdraw();
            }
            return Err(error);
        }
    };
    say(&format!("federation {name} created"));
    say(&format!("admin token: {}", token_file.display()));
    say(&key.map_or_else(|| krake_seal::file::NONE.to_owned(), |key| key.to_string()));
    if config.federation.limit_operators == Some(true) {
        say(LIMITED);
    }
    Ok(())
}

fn finish(
    files: &Files<'_>,
    machine: &Machine,
    config: &Config,
    extras: &[Extra],
    say: fn(&str),
) -> anyhow::Result<()> {
    files.commit().context(
        "the site is a member, but its files are not in place; run krake-node setup again",
    )?;
    say(&format!("configuration: {}", files.configuration.display()));
    if let Some(records) = gateway::records(config).filter(|_| extras.contains(&Extra::Gateway)) {
        say(&records);
    }
    if service::is_usable(machine)? {
        service::start(extras, service::systemctl, say)
            .map_err(|error| anyhow!("site {} is set up, but {error}", config.site.name))?;
    } else {
        let file = &files.configuration;
        say(&format!("next: {}", service::advice(machine, file)));
        for extra in extras {
            say(&format!("next: {}", extra.advice(machine, file)));
        }
    }
    say(&if machine.is_system() {
        "then: sudo krakectl status --wait".to_owned()
    } else {
        let socket = config.socket_path();
        format!(
            "then: krakectl --server unix://{} status --wait",
            socket.display()
        )
    });
    Ok(())
}
