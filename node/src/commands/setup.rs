//! The node's part of `krake-node setup`. The crate `krake-setup` has the questions and the files.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use krake_config::Config;
use krake_model::{FederationId, NodeId};
use krake_node_federation::datadir::DataDir;
use krake_node_federation::membership::{joining, ports};
use krake_setup::Port;

/// The node of this program.
#[derive(Debug)]
pub struct ThisNode;

impl krake_setup::Node for ThisNode {
    fn invitation(&self, given: &str) -> anyhow::Result<(String, Option<String>)> {
        let token = joining::token_of(given)?.trim().to_owned();
        let (_, invitation) = joining::invitation_of(&token)?;
        Ok((token, invitation.site))
    }

    fn require_fresh(&self, data_directory: &Path) -> anyhow::Result<()> {
        Ok(DataDir::open(data_directory)?.require_fresh()?)
    }

    async fn found(
        &self,
        config: &Config,
        recovery_key: Option<NodeId>,
    ) -> anyhow::Result<PathBuf> {
        Ok(super::found(config, recovery_key).await?.token_file)
    }

    async fn try_ports(&self, token: &str, ports: &[Port]) -> anyhow::Result<(String, Vec<bool>)> {
        let ports = ports.iter().map(|port| ports::Port {
            listen: port.listen,
            told: port.told.clone(),
            is_udp: port.is_udp,
        });
        ports::try_from_outside(token, &Vec::from_iter(ports)).await
    }

    fn federation(&self, data_directory: &Path) -> anyhow::Result<FederationId> {
        let membership = DataDir::open(data_directory)?.membership()?;
        Ok(membership
            .context("the site is no member")?
            .1
            .federation_id()?)
    }

    async fn join(&self, config: &Config, token: &str) -> anyhow::Result<String> {
        super::join(config, token).await
    }
}
