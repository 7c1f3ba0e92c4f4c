//! A new replica id for a member that lost its catalog.

use std::collections::BTreeSet;
use std::time::Duration;

use krake_consensus::{Expect, ProposeError};
use krake_model::{GroupId, Member, NodeId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::{self, NO_REPLICA};
use serde_json::json;
use tracing::info;

use crate::rpc::Reply;

/// Attempts to write one replacement. An attempt fails when another id is given out at that moment.
const ATTEMPTS_MAX: usize = 20;
/// How long to wait for the newest state of each group.
const FRESH_WITHIN: Duration = Duration::from_secs(3);

/// Answers a member that lost its catalog and needs another replica id than `lost`.
pub async fn reply(catalog: &Catalog, from: NodeId, lost: u64) -> Reply {
    let replaced = replace_replica(catalog, from, lost).await;
    replaced.unwrap_or_else(|message| Reply::Error { message })
}

/// Gives a member another replica id than `lost`. The old replica promised votes and entries that
/// are lost with its files, so a new catalog must not speak under its id.
///
/// Refused where a group needs the lost replica because the other voters are no majority: the group
/// could never be written again, even if the files came back.
///
/// Only the id named by the request is replaced. Several members may work on requests that the
/// asking node has given up; one of them gives out an id, and the others then return that id.
pub(super) async fn replace_replica(
    catalog: &Catalog,
    node: NodeId,
    lost: u64,
) -> Result<Reply, String> {
    let meta = GroupId::META;
    let fresh = || async {
        let barrier = catalog.catch_up(&[meta]).await;
        barrier.map_err(|error| error.to_string())
    };
    fresh().await?;
    for _ in 0..ATTEMPTS_MAX {
        let key = records::member_key(&node);
        let Some((member, entry)) = catalog.read(&key) else {
            return Err("this node is not a member; join with a token".to_owned());
        };
        let known = member.replica;
        if known != NO_REPLICA && lost != known {
            return Ok(Reply::Replica(known));
        }
        if let Some(group) = unknown_here(catalog) {
            return Err(format!(
                "this node does not know the voters of {group} yet; another one may"
            ));
        }
        if let Some(group) = in_need_of(catalog, known).await {
            return Err(format!(
                "{group}, and maybe others, cannot decide without the replica that this node lost. If another site has just rejoined, try again when it votes everywhere (krakectl consensus status). Otherwise put its files back; if they are lost or damaged, stop the node that says this, save its catalog with krake-node backup, restore that with krake-node restore, and then run krake-node rejoin on the others"
            ));
        }
        let Some((replica, counter)) = catalog.read(&records::next_replica()) else {
            return Err("the replica counter is missing".to_owned());
        };
        let member = Member { replica, ..member };
        let mut operations = vec![
            records::next_replica().put(&(replica + 1), Expect::Revision(counter.modified)),
            key.put(&member, Expect::Revision(entry.modified)),
        ];
        let node_key = records::object("nodes", "", &member.site.name);
        if let Some((mut object, entry)) = catalog.read(&node_key) {
            object["spec"]["replica"] = json!(replica);
            operations.push(node_key.put(&object, Expect::Revision(entry.modified)));
        }
        match catalog.propose(meta, operations).await {
            Ok(_) => {
                info!(site = member.site.name, %node, replica, "a member that lost its catalog was admitted again");
                fresh().await?;
                let members = catalog.members();
                return Ok(Reply::Readmitted { replica, members });
            }
            Err(ProposeError::Conflict { .. }) => fresh().await?,
            Err(error) => return Err(error.to_string()),
        }
    }
    Err("too many nodes join at once; try again".to_owned())
}

/// A group whose voters this node does not know yet.
fn unknown_here(catalog: &Catalog) -> Option<GroupId> {
    let status = catalog.status();
    let groups = status.borrow();
    let mut all = Catalog::all_groups(catalog.shards).into_iter();
    all.find(|group| {
        let known = groups.get(group);
        known.is_none_or(|known| known.voters.is_empty())
    })
}

/// A group whose other voters are no majority without this replica. Voters that are no longer
/// members do not count.
async fn in_need_of(catalog: &Catalog, replica: u64) -> Option<GroupId> {
    let groups = Catalog::all_groups(catalog.shards);
    // Voters cannot change in a group without a leader, so a barrier that fails there is no
    // problem: this node then knows the newest voters, or nearly so.
    let fresh = groups.iter().map(|group| {
        let group = std::slice::from_ref(group);
        catalog.catch_up_within(group, FRESH_WITHIN)
    });
    futures::future::join_all(fresh).await;
    needy(catalog, replica)
}

fn needy(catalog: &Catalog, replica: u64) -> Option<GroupId> {
    let members = catalog.members();
    let members: BTreeSet<u64> = members.iter().map(|member| member.replica).collect();
    let status = catalog.status();
    let groups = status.borrow();
    let needy = groups.values().find(|group| {
        let others = group.voters.iter().filter(|id| **id != replica);
        let living = others.filter(|id| members.contains(id)).count();
        group.voters.contains(&replica) && living * 2 <= group.voters.len()
    });
    needy.map(|group| group.group)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krake_consensus::{Command, Host, Owner};
    use krake_model::{FederationId, SiteRecord, Timestamp};
    use krake_node_catalog::catalog::PATIENCE;
    use krake_node_catalog::clock::now;

    use super::*;
    use crate::membership::info_of;
    use crate::rpc::client::NoTransport;

    fn member(node: u8, replica: u64) -> Member {
        Member {
            node: NodeId::from_bytes([node; 32]),
            replica,
            site: SiteRecord::default(),
            addresses: Vec::new(),
            joined_at: Timestamp::from_millis(0),
        }
    }

    /// A catalog with these members.
    async fn catalog(directory: &std::path::Path, members: &[Member], next: u64) -> Catalog {
        let owner = Owner {
            federation: FederationId::from_bytes([1; 32]),
            node: members[0].node,
        };
        let path = directory.join("catalog");
        krake_consensus::create(&path, owner).unwrap();
        let config = krake_consensus::Config::new(owner, members[0].replica, path, 1);
        let host = Host::start(&config, Arc::new(NoTransport), now).unwrap();
        host.set_members(vec![info_of(&members[0], true)]).await;
        host.bootstrap(vec![GroupId::META]).await.unwrap();
        let record = |member: &Member| {
            let key = records::member_key(&member.node);
            key.put(member, Expect::Absent)
        };
        let counter = records::next_replica().put(&next, Expect::Absent);
        let operations = members.iter().map(record).chain([counter]).collect();
        let command = Command::new(operations);
        host.propose(GroupId::META, command, PATIENCE)
            .await
            .unwrap();
        Catalog::new(host, 0)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_replica_is_replaced_once_however_many_members_are_asked() {
        let scratch = tempfile::tempdir().unwrap();
        let members = [member(1, 1), member(2, 3), member(3, NO_REPLICA)];
        let catalog = catalog(scratch.path(), &members, 4).await;
        let ask = |asker: usize, lost| replace_replica(&catalog, members[asker].node, lost);
        let given = |reply: &Result<Reply, String>| match reply {
            Ok(Reply::Readmitted { replica, .. }) => Some(*replica),
            _ => None,
        };
        let (one, other) = tokio::join!(ask(1, 3), ask(1, 3));
        let late = ask(1, 3).await;
        let replies = [one, other, late];
        assert_eq!(replies.iter().filter_map(given).collect::<Vec<_>>(), [4]);
        let told = replies
            .iter()
            .filter(|reply| **reply == Ok(Reply::Replica(4)));
        assert_eq!(told.count(), 2);
        // The new replica may be lost as well.
        assert_eq!(given(&ask(1, 4).await), Some(5));
        // After a restore a member has no replica id, whatever it had before.
        assert_eq!(given(&ask(2, 9).await), Some(6));
        assert_eq!(ask(2, 9).await, Ok(Reply::Replica(6)));
        let replicas: Vec<u64> = catalog.members().iter().map(|m| m.replica).collect();
        assert_eq!(replicas, [1, 5, 6]);
        // Without this replica the group would have no majority.
        assert!(ask(0, 1).await.unwrap_err().contains("backup"));
        catalog.stop().await;
    }
}
