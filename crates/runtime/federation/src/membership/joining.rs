//! How a node becomes a member: it founds a federation, joins one, or returns without its catalog.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use krake_consensus::{Command, Expect, Host, Owner};
use krake_gossip::{Handler, Network, NetworkConfig, Peer};
use krake_model::member::{SignedInvitation, join_proof_bytes};
use krake_model::{Genesis, GroupId, Invitation, Member, NodeId, SiteRecord};
use krake_node_catalog::admin_token::new_token;
use krake_node_catalog::catalog::{Catalog, PATIENCE, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::{level, records};
use serde_json::json;
use tracing::{debug, warn};

use super::standing::Standing;
use super::{
    catalog_is_gone, catalog_path, failure_of, info_of, located, objects, owner_of, peers,
    put_catalog_aside, remove_unfinished,
};
use crate::datadir::{DataDir, Identity, Membership};
use crate::rpc::client::{NoTransport, ask_within};
use crate::rpc::{self, JoinReply, JoinRequest, Knock, Reply, Request};

/// A token that expired longer ago than this is refused here. The members decide about newer ones,
/// since this machine's clock may be wrong.
const CLOCK_WRONG_MS: i64 = 24 * 60 * 60 * 1000;
/// How long to wait for the answer of each contact.
const JOIN_TIME: Duration = Duration::from_secs(20);
/// How long a member that lost its catalog tries to get another replica id.
const READMIT_TIME: Duration = Duration::from_secs(60);
/// How long each asked member may take. It waits up to [`PATIENCE`] for the newest record, and then
/// writes a new one.
const READMIT_ANSWER_TIME: Duration = Duration::from_secs(15);
/// The pause between two requests for a replica id.
const READMIT_PAUSE: Duration = Duration::from_millis(500);

/// A site that is about to become a member.
#[derive(Debug)]
pub struct Newcomer {
    /// The data directory of its node.
    pub data_dir: PathBuf,
    /// What it says about itself.
    pub site: SiteRecord,
    /// The addresses at which members reach its node.
    pub addresses: Vec<String>,
}

/// The settings of a new federation.
#[derive(Debug)]
pub struct Founding {
    /// Its name.
    pub name: String,
    /// The number of its shards.
    pub shards: u16,
    /// Whether the sockets of operators are limited to their own sites.
    pub limit_operators: Option<bool>,
    /// The public half of its recovery key, whose private half the administrator has.
    pub recovery_key: Option<NodeId>,
}

/// The result of [`init`], for its user.
#[derive(Debug)]
pub struct Founded {
    /// The federation's id.
    pub federation: String,
    /// The file with the admin token.
    pub token_file: PathBuf,
}

/// Makes an empty catalog beside its final place. [`put_in_place`] moves it there.
fn prepare_catalog(data: &DataDir, owner: Owner) -> anyhow::Result<PathBuf> {
    let unfinished = catalog_path(data).with_extension("new");
    remove_unfinished(&unfinished)?;
    krake_consensus::create(&unfinished, owner)?;
    Ok(unfinished)
}

/// Moves a prepared catalog into place, in one step. An existing catalog is renamed, since it may
/// be all that is left of another federation.
fn put_in_place(data: &DataDir, prepared: &Path) -> anyhow::Result<PathBuf> {
    let path = catalog_path(data);
    if !catalog_is_gone(data) {
        let aside = put_catalog_aside(data)?;
        warn!(files = %aside.display(), "there was a catalog that belongs to no membership here: it was put aside");
    } else if path.exists() {
        std::fs::remove_dir(&path)?;
    }
    data.rename(prepared, &path)?;
    Ok(path)
}

fn member(newcomer: &Newcomer, identity: &Identity, replica: u64) -> Member {
    Member {
        node: identity.node(),
        replica,
        site: newcomer.site.clone(),
        addresses: newcomer.addresses.clone(),
        joined_at: now(),
    }
}

/// Founds a federation in a fresh data directory.
///
/// # Errors
/// When the directory is in use or belongs to a federation, or cannot be written.
pub async fn init(newcomer: &Newcomer, founding: Founding) -> anyhow::Result<Founded> {
    let data = DataDir::open(&newcomer.data_dir)?;
    data.require_fresh()?;
    data.forget_departure()?;
    let identity = data.identity(rand::random)?;
    let genesis = Genesis {
        name: founding.name,
        founder: identity.node(),
        shard_count: founding.shards,
        metrics: krake_model::metric::founding_definitions(),
        weights: krake_model::metric::founding_weights(),
        nonce: rand::random(),
    };
    let own = member(newcomer, &identity, 1);
    let (token, token_record) = new_token(Expect::Absent);
    let boot = data.next_boot()?;
    let owner = owner_of(&genesis, identity.node())?;
    let path = put_in_place(&data, &prepare_catalog(&data, owner)?)?;
    let host = Host::start(
        &krake_consensus::Config::new(owner, 1, path, boot),
        Arc::new(NoTransport),
        now,
    )?;
    host.set_members(vec![info_of(&own, true)]).await;
    host.bootstrap(Catalog::all_groups(genesis.shard_count))
        .await
        .map_err(|error| failure_of(&host, error))?;
    let (site, node) = objects(&own);
    let encoded = genesis.encode()?;
    let mut operations = vec![
        put(
            records::GENESIS,
            records::write(&json!(hex::encode(&encoded))),
            Expect::Absent,
        ),
        records::next_replica().put(&2_u64, Expect::Absent),
        token_record,
        level::key().put(&level::NEWEST, Expect::Absent),
        records::member_key(&own.node).put(&own, Expect::Absent),
        put(
            format!("sites/{}", own.site.name),
            records::write(&site),
            Expect::Absent,
        ),
        put(
            format!("nodes/{}", own.site.name),
            records::write(&node),
            Expect::Absent,
        ),
    ];
    operations.extend(crate::built_in::at_founding(&genesis));
    let recovery_key = founding.recovery_key.as_ref();
    operations.extend(recovery_key.map(|id| records::recovery_key().put(id, Expect::Absent)));
    operations.extend(krake_node_catalog::operators::at_founding(
        founding.limit_operators,
        &own.node,
    ));
    host.propose(GroupId::META, Command::new(operations), PATIENCE)
        .await
        .map_err(|error| failure_of(&host, error))?;
    host.stop().await;
    let token_file = data.store_admin_token(&token)?;
    data.set_level(level::NEWEST)?;
    // Last, because a data directory without this file belongs to no federation.
    data.store_membership(&Membership {
        genesis: encoded,
        replica: 1,
        members: vec![own],
    })?;
    Ok(Founded {
        federation: genesis.federation_id()?.to_string(),
        token_file,
    })
}

/// Refuses all requests while this node is joining.
pub struct Joining;

#[async_trait]
impl Handler for Joining {
    fn frame(&self, _from: NodeId, _bytes: &[u8]) {}

    async fn call(&self, _from: NodeId, _bytes: &[u8]) -> Result<Vec<u8>, String> {
        Err("this node is joining".to_owned())
    }

    async fn join(&self, _from: NodeId, _bytes: &[u8]) -> Result<Vec<u8>, String> {
        Err("this node is joining itself".to_owned())
    }
}

/// The contacts in the invitation's order. The node that made it comes first, since it ran then.
pub(super) fn contacts_of(invitation: &Invitation) -> Vec<Peer> {
    let mut contacts: Vec<Peer> = Vec::new();
    for (node, address) in invitation.contacts.iter().cloned() {
        match contacts.iter_mut().find(|known| known.node == node) {
            Some(known) => known.addresses.push(address),
            None => contacts.push(Peer {
                node,
                addresses: vec![address],
            }),
        }
    }
    contacts
}

/// The network of a node that is no member yet.
pub(super) async fn outside(
    invitation: &Invitation,
    secret_key: [u8; 32],
) -> anyhow::Result<Network> {
    let config = NetworkConfig {
        secret_key,
        federation: invitation.federation,
        listen: Vec::new(),
        connections_max: 16,
    };
    Ok(Network::start(config, Arc::new(Joining)).await?)
}

fn request_of(
    newcomer: &Newcomer,
    identity: &Identity,
    invitation: &Invitation,
    signed: SignedInvitation,
) -> anyhow::Result<Box<JoinRequest>> {
    let site = newcomer.site.clone();
    let addresses = newcomer.addresses.clone();
    let proof = identity.sign(&join_proof_bytes(
        &invitation.federation,
        &invitation.id,
        &JoinRequest::site_bytes(&site, &addresses)?,
    ));
    let mut halves = [[0_u8; 32]; 2];
    halves[0].copy_from_slice(&proof[..32]);
    halves[1].copy_from_slice(&proof[32..]);
    Ok(Box::new(JoinRequest {
        invitation: signed,
        node: identity.node(),
        site,
        addresses,
        proof: halves,
    }))
}

/// Size limit of a token file. A token has less than 1 KiB, but a wrong path may name any file.
const TOKEN_BYTES_MAX: u64 = 64 * 1024;

/// Reads a token argument: the token itself, or @FILE.
///
/// # Errors
/// When the file cannot be read.
pub fn token_of(given: &str) -> anyhow::Result<String> {
    match given.strip_prefix('@') {
        Some(path) => read_token(path)
            .map_err(|error| anyhow::anyhow!("cannot read the token from {path}: {error}")),
        None => Ok(given.to_owned()),
    }
}

fn read_token(path: &str) -> std::io::Result<String> {
    let mut text = String::new();
    let file = std::fs::File::open(path)?;
    std::io::Read::read_to_string(&mut std::io::Read::take(file, TOKEN_BYTES_MAX), &mut text)?;
    Ok(text)
}

/// Opens a token, unless it is damaged or has expired long ago.
pub fn invitation_of(token: &str) -> anyhow::Result<(SignedInvitation, Invitation)> {
    let signed: SignedInvitation = token.parse()?;
    let invitation = signed.open()?;
    if invitation.expires_at.plus_millis(CLOCK_WRONG_MS) < now() {
        bail!(
            "the token expired at {}, and by this machine's clock it is {}; ask for a new one (krakectl token create)",
            invitation.expires_at,
            now()
        );
    }
    Ok((signed, invitation))
}

/// The level to offer after `reply`, if there is another. A joining node offers the levels that it
/// knows, lowest first. A member refuses offers below the federation's level, so the accepted offer
/// is that level.
fn next_offer(offered: u32, newest: u32, reply: Option<&JoinReply>) -> Option<u32> {
    let is_too_low =
        matches!(reply, Some(JoinReply::Refused { code, .. }) if code == level::TOO_OLD);
    (is_too_low && offered < newest).then_some(offered + 1)
}

/// Joins the federation that an invitation is for; returns its name.
///
/// # Errors
/// When the token is damaged, expired, used or revoked, when no contact answers, or when the data
/// directory is in use or belongs to a federation.
pub async fn join(newcomer: &Newcomer, token: &str) -> anyhow::Result<String> {
    let (signed, invitation) = invitation_of(token)?;
    let data = DataDir::open(&newcomer.data_dir)?;
    data.require_fresh()?;
    data.forget_departure()?;
    let identity = data.identity(rand::random)?;
    // Before the token is used, so that a disk that cannot be written does not waste it.
    let owner = Owner {
        federation: invitation.federation,
        node: identity.node(),
    };
    let prepared = prepare_catalog(&data, owner)?;
    let network = outside(&invitation, *identity.seed()).await?;
    let request = request_of(newcomer, &identity, &invitation, signed)?;
    let mut failures = Vec::new();
    let mut contacts = contacts_of(&invitation);
    if let Some(first) = network.first_to_answer(&contacts, JOIN_TIME / 4).await {
        contacts[..=first].rotate_right(1);
    }
    for Peer { node, addresses } in &contacts {
        // A member that accepts the first offer is below the floor, and so this node waits for it.
        let mut offered = level::FLOOR - 1;
        let answer = loop {
            let knock = rpc::encode(&Knock::JoinAt(request.clone(), offered))?;
            let answer = network.join(*node, addresses, &knock, JOIN_TIME).await;
            let reply = answer
                .as_ref()
                .ok()
                .and_then(|bytes| rpc::decode(bytes).ok());
            match next_offer(offered, level::NEWEST, reply.as_ref()) {
                Some(next) => offered = next,
                None => break answer,
            }
        };
        match answer {
            Err(error) => failures.push(format!("{} ({error})", addresses.join(", "))),
            Ok(bytes) => match rpc::decode::<JoinReply>(&bytes)? {
                JoinReply::Refused { code, message }
                    if matches!(code.as_str(), "krake::unavailable" | "krake::busy") =>
                {
                    failures.push(format!("{} ({message})", addresses.join(", ")));
                }
                JoinReply::Refused { code, message } => bail!("{message} [{code}]"),
                JoinReply::Left(_)
                | JoinReply::NotLeft
                | JoinReply::Unknown
                | JoinReply::Ports(..) => {
                    failures.push(format!(
                        "{} (an answer to another question)",
                        addresses.join(", ")
                    ));
                }
                JoinReply::Admitted {
                    genesis,
                    replica,
                    mut members,
                } => {
                    let read = Genesis::decode(&genesis)?;
                    if read.federation_id()? != invitation.federation {
                        bail!(
                            "the node that answered belongs to another federation than the token"
                        );
                    }
                    // The answering node's replica may not have this member yet.
                    if !members.iter().any(|member| member.node == identity.node()) {
                        members.push(member(newcomer, &identity, replica));
                    }
                    put_in_place(&data, &prepared)?;
                    data.set_level(offered)?;
                    data.store_membership(&Membership {
                        genesis,
                        replica,
                        members,
                    })?;
                    return Ok(read.name);
                }
            },
        }
    }
    bail!(
        "no node of the federation answered: {}. Check that they run and can be reached from here",
        failures.join("; ")
    )
}

/// Makes an empty catalog for a new replica id. The id is stored first: an empty catalog under the
/// old id would vote again in terms in which the lost one has voted.
fn replace_catalog(data: &DataDir, owner: Owner, membership: &Membership) -> anyhow::Result<()> {
    if !catalog_is_gone(data) {
        bail!("the catalog is there again: start the node once more");
    }
    data.store_membership(membership)?;
    put_in_place(data, &prepare_catalog(data, owner)?)?;
    Ok(())
}

/// Gives a member that lost its catalog an empty one, under a new replica id from another member.
/// The leaders of the groups then send the contents.
///
/// # Errors
/// When no member gives out an id in time, or the new catalog cannot be written.
pub async fn readmit(
    network: &Network,
    data: &DataDir,
    owner: Owner,
    stored: Membership,
    contacts: &BTreeMap<String, String>,
) -> anyhow::Result<Membership> {
    let members = located(&stored.members, contacts);
    let others: Vec<&Member> = members
        .iter()
        .filter(|member| member.node != owner.node)
        .collect();
    if others.is_empty() {
        bail!(
            "there is no other member that has it: restore a backup with krake-node restore FILE"
        );
    }
    network.set_members(peers(&members)).await;
    let deadline = tokio::time::Instant::now() + READMIT_TIME;
    let mut last = None;
    let mut lost = stored.replica;
    let mut standing = Standing::default();
    let connected = network.connected();
    let mut times = BTreeMap::new();
    loop {
        // Connected members first: a request to a node that does not run takes long to fail.
        let rank = |other: &&&Member| {
            let times = times.get(&other.node).copied().unwrap_or(0);
            (times, !connected.borrow().contains(&other.node))
        };
        let Some(other) = others.iter().min_by_key(rank) else {
            break;
        };
        let asked = other.node;
        *times.entry(asked).or_insert(0) += 1;
        let request = Request::Replace(lost);
        match ask_within(network, asked, &request, READMIT_ANSWER_TIME).await {
            Ok(Reply::Readmitted { replica, members }) => {
                let membership = Membership {
                    genesis: stored.genesis,
                    replica,
                    members,
                };
                replace_catalog(data, owner, &membership)?;
                return Ok(membership);
            }
            // The member has another replica id than this node knows: an earlier answer was lost,
            // or the files here are old. That id may have been in use, so it is replaced, too.
            Ok(Reply::Replica(known)) => {
                lost = known;
                last = Some("its answers do not arrive".to_owned());
            }
            Ok(Reply::Error { message }) => last = Some(message),
            Ok(other) => last = Some(format!("an answer to another question: {other:?}")),
            Err(error) => debug!(%asked, error, "not readmitted here"),
        }
        let left = standing.ask(network, other, others.len()).await;
        if let Some(departure) = left {
            data.put_membership_aside(departure.left_at)?;
            // Returns the error that this node has left.
            data.require_membership()?;
        }
        if tokio::time::Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(READMIT_PAUSE).await;
    }
    if last.is_none() && standing.is_unknown() {
        bail!(
            "the federation does not know this node, which joined after the backup was taken from which it was restored: move node.key, membership and catalog in {} away, and join with a new token (krakectl token create)",
            data.path().display()
        );
    }
    let last = last.unwrap_or_else(|| "no member could be reached".to_owned());
    bail!(
        "no other member gave this node another replica id within {} s ({last}). Check that a quorum of them runs and can be reached from here; if the quorum is lost permanently, restore a backup with krake-node restore FILE",
        READMIT_TIME.as_secs()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_catalog_is_never_there_under_the_replica_id_that_was_lost() {
        let scratch = tempfile::tempdir().unwrap();
        let data = DataDir::open(scratch.path()).unwrap();
        let genesis = crate::testing::genesis();
        let membership = |replica| Membership {
            genesis: genesis.encode().unwrap(),
            replica,
            members: Vec::new(),
        };
        let owner = owner_of(&genesis, genesis.founder).unwrap();
        data.store_membership(&membership(3)).unwrap();
        // As if the node stopped before the catalog was made.
        let in_the_way = catalog_path(&data).with_extension("new");
        std::fs::write(&in_the_way, b"").unwrap();
        replace_catalog(&data, owner, &membership(4)).unwrap_err();
        assert!(crate::membership::catalog_is_gone(&data));
        assert_eq!(data.require_membership().unwrap().0.replica, 4);

        std::fs::remove_file(&in_the_way).unwrap();
        replace_catalog(&data, owner, &membership(5)).unwrap();
        assert!(!crate::membership::catalog_is_gone(&data));
        assert_eq!(data.require_membership().unwrap().0.replica, 5);

        // A catalog that is there again is not replaced.
        replace_catalog(&data, owner, &membership(6)).unwrap_err();
        assert_eq!(data.require_membership().unwrap().0.replica, 5);
    }

    #[test]
    fn a_catalog_without_a_membership_is_put_aside_and_not_removed() {
        let scratch = tempfile::tempdir().unwrap();
        let data = DataDir::open(scratch.path()).unwrap();
        let genesis = crate::testing::genesis();
        let owner = owner_of(&genesis, genesis.founder).unwrap();
        std::fs::create_dir(catalog_path(&data)).unwrap();
        std::fs::write(catalog_path(&data).join("all"), b"there is").unwrap();
        put_in_place(&data, &prepare_catalog(&data, owner).unwrap()).unwrap();
        let kept = std::fs::read_dir(scratch.path()).unwrap().flatten();
        let mut kept = kept.filter_map(|entry| std::fs::read(entry.path().join("all")).ok());
        assert_eq!(kept.next().unwrap(), b"there is");
    }

    #[test]
    fn a_newer_program_joins_at_the_level_of_the_federation() {
        let too_old = JoinReply::Refused {
            code: level::TOO_OLD.to_owned(),
            message: String::new(),
        };
        let last_offer = |level: u32, newest: u32| {
            let next = |offered: &u32| {
                next_offer(*offered, newest, (*offered < level).then_some(&too_old))
            };
            std::iter::successors(Some(level::FLOOR - 1), next).last()
        };
        for level in level::FLOOR - 1..=level::NEWEST {
            assert_eq!(last_offer(level, level::NEWEST), Some(level));
        }
        assert_eq!(
            last_offer(level::NEWEST + 1, level::NEWEST),
            Some(level::NEWEST)
        );
    }
}
