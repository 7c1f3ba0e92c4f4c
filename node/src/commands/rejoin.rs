//! `krake-node rejoin`: gives up this node's catalog and takes a new copy from the other members.

use std::path::PathBuf;

use anyhow::bail;
use krake_config::Config;
use krake_model::member::SignedInvitation;
use krake_model::{Member, NodeId, SiteRecord, Timestamp};
use krake_node_catalog::records::NO_REPLICA;
use krake_node_federation::datadir::DataDir;
use krake_node_federation::membership;

/// Renames the node's catalog. At its next start, the node gets a new replica id and a new copy
/// from the other members.
///
/// `token` is an invitation whose contacts are asked first. It is needed when the members that this
/// node knows have other keys now. Returns the new name of the catalog, or `None` when there was
/// none.
///
/// # Errors
/// When the node runs, is no member, or is the only one that has the catalog; when the token is for
/// another federation; or when the files cannot be renamed.
pub fn rejoin(config: &Config, token: Option<&str>) -> anyhow::Result<Option<PathBuf>> {
    let data = DataDir::open_existing(&config.node.data_dir)?;
    let (mut membership, genesis) = data.require_membership()?;
    let mut says_who = false;
    if let Some(token) = token {
        let invitation = token.parse::<SignedInvitation>()?.open()?;
        if invitation.federation != genesis.federation_id()? {
            bail!(
                "the token is for another federation than this node's, `{}`",
                genesis.name
            );
        }
        // A token that this node made itself proves nothing: it names the other members, too, but
        // they may have no catalog.
        says_who = invitation.issuer != data.identity(rand::random)?.node();
        for (node, address) in invitation.contacts.into_iter().rev() {
            let members = &mut membership.members;
            match members.iter_mut().find(|member| member.node == node) {
                Some(known) if known.addresses.contains(&address) => {}
                Some(known) => known.addresses.push(address),
                // The members tell the rest about it later.
                None => members.insert(0, stranger(node, address)),
            }
        }
        data.store_membership(&membership)?;
    }
    if membership.members.len() < 2 {
        anyhow::bail!(
            "this node is the only member: no other node has its catalog. If that is damaged, restore a backup with krake-node restore FILE"
        );
    }
    let catalog = membership::catalog_path(&data);
    if !catalog.exists() {
        return Ok(None);
    }
    // After a restore, only this node has a replica id, so only this node has the catalog.
    let own = data.identity(rand::random)?.node();
    let mut others = membership
        .members
        .iter()
        .filter(|member| member.node != own);
    if !says_who && others.all(|member| member.replica == NO_REPLICA) {
        bail!(
            "no other member has come back since this catalog was restored, so no other node has it: run krake-node rejoin on the others only. If it is damaged, restore the backup again with krake-node restore FILE. If the backup was restored at another site, too, and the federation should continue from there, pass a token that was made there (krakectl token create): krake-node rejoin --token @FILE"
        );
    }
    Ok(Some(membership::put_catalog_aside(&data)?))
}

/// A member whose key and address are known, and nothing else.
fn stranger(node: NodeId, address: String) -> Member {
    Member {
        node,
        replica: NO_REPLICA,
        site: SiteRecord::default(),
        addresses: vec![address],
        joined_at: Timestamp::default(),
    }
}
