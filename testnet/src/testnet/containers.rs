//! What only a testnet with containers has: its network, commands in it, and images.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::Testnet;
use crate::containers::{self, Host, Network, Tools, WEB_SERVER};
use crate::state::{State, Wish};

/// The manifests of the demo application: a web server whose image the clusters have, and the
/// Service `shop`, which gives it the same host name as in other testnets.
pub(super) fn demo_manifests() -> anyhow::Result<Value> {
    let mut manifests = serde_saphyr::from_multiple::<Value>(WEB_SERVER)?;
    manifests.push(json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
    }));
    Ok(manifests.into())
}

impl Testnet {
    /// Gives each site a host, if the sites have containers. Returns the state with them.
    pub(super) fn create_network(&self) -> anyhow::Result<State> {
        self.directory.update(|state| {
            if let Some(tools) = &self.starter.tools {
                state.network = Some(Network::of_hosts(
                    tools,
                    state.names().into_iter().zip(1..),
                )?);
            }
            Ok(state.clone())
        })
    }

    /// Makes the network lose the packets between sites that are cut off from each other.
    pub(super) fn cut_network(&self, state: &State) -> anyhow::Result<()> {
        for site in &state.sites {
            if let (Some(tools), Some(host)) = (&self.starter.tools, state.host(&site.profile.name))
            {
                let others: Vec<Host> = site
                    .blocked
                    .iter()
                    .filter_map(|name| state.host(name))
                    .collect();
                host.cut_off(tools, &others)?;
            }
        }
        Ok(())
    }

    /// The parts of a running testnet with containers.
    fn with_containers(&self) -> anyhow::Result<(&Tools, State)> {
        let state = self.directory.require()?;
        let tools = self.starter.tools.as_ref().with_context(|| {
            format!(
                "the sites of this testnet have no containers, but --kube {}: start one with krake-testnet up --kube containers, in another --dir or after down --purge",
                state.kube
            )
        })?;
        if state.alive().is_empty() {
            bail!("the testnet is not running; start it with krake-testnet up");
        }
        Ok((tools, state))
    }

    /// A command that runs in the network of a site, or else in that between the sites. It finds
    /// kubectl, which uses the site's cluster.
    ///
    /// # Errors
    /// When the testnet has no containers, or no such site.
    pub fn command(&self, site: Option<&str>, program: &OsStr) -> anyhow::Result<Command> {
        let (tools, state) = self.with_containers()?;
        let host = match site {
            Some(site) => state.host(&state.site(site)?.profile.name),
            None => state.network.as_ref().map(|network| network.hub),
        };
        let mut command = host
            .context("the testnet has no network")?
            .command(program)?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let kubectl = tools.kubernetes.program("kubectl")?;
        let path = std::env::split_paths(&path).chain(kubectl.parent().map(Path::to_owned));
        command
            .env("PATH", std::env::join_paths(path)?)
            .envs(site.map(|site| ("KUBECONFIG", self.directory.kubeconfig(site))));
        Ok(command)
    }

    /// Imports the images of an archive at these sites, or at all if none is named.
    ///
    /// # Errors
    /// When a site's cluster does not run, or the file is not an archive of images.
    pub fn import_image(&self, archive: &Path, sites: &[String]) -> anyhow::Result<()> {
        let (_, state) = self.with_containers()?;
        let mut names: Vec<&str> = sites.iter().map(String::as_str).collect();
        if names.is_empty() {
            names = state.names();
        }
        let mut clusters = Vec::new();
        for name in names {
            let site = state.site(name)?;
            match site.cluster_alive().first() {
                Some(first) if site.wish != Wish::Paused => clusters.push((name, *first)),
                _ => bail!(
                    "the cluster of {name} does not run: restart or resume it with krake-testnet chaos, or name other sites with --site"
                ),
            }
        }
        for (name, first) in clusters {
            let images = containers::import_image(first, archive)
                .with_context(|| format!("cannot import {} at {name}", archive.display()))?;
            self.progress
                .line(&format!("{name} has {}", images.join(", ")));
        }
        Ok(())
    }
}
