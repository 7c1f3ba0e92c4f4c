//! Invitations: a member makes them, and any member admits a new node that brings one.

use std::time::Duration;

use krake_consensus::{Expect, Operation, ProposeError};
use krake_model::ids::is_dns_label;
use krake_model::member::{SignedInvitation, join_proof_bytes};
use krake_model::{GroupId, Invitation, Member, NodeId, Revision, Timestamp};
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::level;
use krake_node_catalog::records::{self, TokenRecord, TokenState};
use tracing::info;

use super::objects;
use super::replacement::replace_replica;
use crate::datadir::Identity;
use crate::federation::Federation;
use crate::rpc::{JoinReply, JoinRequest, Reply, accepted_until};

/// Attempts to write one admission. An attempt fails when another node is admitted at that moment.
const ATTEMPTS_MAX: usize = 20;
/// Members that an invitation names as contacts. The limits keep tokens short.
const CONTACTS_MAX: usize = 4;
/// Addresses of each contact.
const ADDRESSES_MAX: usize = 3;

/// Why a node is not admitted: a stable code, and the reason for people.
type JoinError = (&'static str, String);

/// Answers a node that asks to join: admits it when its invitation is valid, and the highest
/// level that it `knows` is high enough.
pub async fn admit(
    federation: &Federation,
    from: NodeId,
    request: &JoinRequest,
    knows: u32,
) -> JoinReply {
    match try_admit(federation, from, request, knows).await {
        Ok(reply) => reply,
        Err((code, message)) => {
            // Every new node first offers a lower level than it knows.
            if code != level::TOO_OLD {
                info!(%from, code, message, "a node was not admitted");
            }
            JoinReply::Refused {
                code: code.to_owned(),
                message,
            }
        }
    }
}

async fn try_admit(
    federation: &Federation,
    from: NodeId,
    request: &JoinRequest,
    knows: u32,
) -> Result<JoinReply, JoinError> {
    let catalog = &federation.catalog;
    if let Some(why) = federation.pause.lock().clone() {
        return Err(("krake::level", why));
    }
    let own = federation
        .genesis
        .federation_id()
        .map_err(|error| ("krake::internal", error.to_string()))?;
    let invitation = request
        .invitation
        .open()
        .map_err(|error| ("krake::token-invalid", error.to_string()))?;
    if invitation.federation != own {
        return Err((
            "krake::other-federation",
            "the token is for another federation; ask a member of this one for a token (krakectl token create)"
                .to_owned(),
        ));
    }
    let signed = JoinRequest::site_bytes(&request.site, &request.addresses)
        .map(|site| join_proof_bytes(&own, &invitation.id, &site))
        .map_err(|error| ("krake::invalid", error.to_string()))?;
    let mut proof = [0_u8; 64];
    proof[..32].copy_from_slice(&request.proof[0]);
    proof[32..].copy_from_slice(&request.proof[1]);
    if request.node != from || !from.verify(&signed, &proof) {
        return Err((
            "krake::proof",
            "the request is not signed by the node that sent it".to_owned(),
        ));
    }
    check_site(request, None)?;
    catalog
        .catch_up(&[GroupId::META])
        .await
        .map_err(|error| ("krake::unavailable", error.to_string()))?;
    for _ in 0..ATTEMPTS_MAX {
        if let Some(reply) = admit_once(federation, request, &invitation, knows).await? {
            return Ok(reply);
        }
    }
    Err((
        "krake::busy",
        "too many nodes join at once; try again".to_owned(),
    ))
}

/// Refuses a key that has left the federation, and a site name that is in use.
fn check_new(
    federation: &Federation,
    request: &JoinRequest,
    site_key: &str,
) -> Result<(), JoinError> {
    let is_there = |key: &str| federation.catalog.get(GroupId::META, key).is_some();
    if is_there(&records::departed_key(&request.node)) {
        return Err((
            "krake::left",
            "the node with this key left the federation permanently; join with a data directory of its own, and so with another key"
                .to_owned(),
        ));
    }
    if is_there(site_key) {
        return Err((
            "krake::site-taken",
            format!(
                "the federation has a site `{0}` already; set another site.name. If this is that site with another key, and its old node is lost permanently, run krakectl delete site {0} --force elsewhere first",
                request.site.name
            ),
        ));
    }
    Ok(())
}

/// Refuses a program that does not know the level. Returns the check that the level has not
/// changed.
fn check_level(catalog: &Catalog, knows: u32) -> Result<Operation, JoinError> {
    let found = catalog.read(&level::key());
    if let Some((level, _)) = found.as_ref().filter(|(level, _)| *level > knows) {
        let message = format!(
            "the federation has level {level}, and this krake-node is too old for it; install the version that its members run"
        );
        return Err((level::TOO_OLD, message));
    }
    let expect = found.map_or(Expect::Absent, |(_, entry)| {
        Expect::Revision(entry.modified)
    });
    Ok(Operation::Check {
        key: level::KEY.to_owned(),
        expect,
    })
}

/// One attempt. `None` means that the catalog changed meanwhile: try again.
async fn admit_once(
    federation: &Federation,
    request: &JoinRequest,
    invitation: &Invitation,
    knows: u32,
) -> Result<Option<JoinReply>, JoinError> {
    let catalog = &federation.catalog;
    let meta = GroupId::META;
    let same_level = check_level(catalog, knows)?;
    let key = records::token_key(&invitation.id);
    let Some((token, token_entry)) = catalog.read(&key) else {
        return Err((
            "krake::token-unknown",
            "the token is not known here; ask for a new one (krakectl token create)".to_owned(),
        ));
    };
    // The record in the catalog decides, not the invitation: any key can sign an invitation.
    check_site(request, token.site.as_deref())?;
    let is_users = token.used_by.as_deref() == Some(request.node.to_string().as_str());
    if !is_users {
        check_token(&token)?;
    }
    let known = catalog.read(&records::member_key(&request.node));
    if let Some((member, _)) = known {
        check_same(&member, request)?;
        // The node did not get the answer, or lost its files afterwards. Only a node without files
        // asks, so the votes of its earlier replica are lost and it needs a new replica id.
        return admit_again(federation, request.node, member.replica)
            .await
            .map(Some);
    }
    if is_users {
        check_token(&token)?;
    }
    let site_key = records::object_key("sites", "", &request.site.name);
    check_new(federation, request, &site_key)?;
    let Some((replica, replica_entry)) = catalog.read(&records::next_replica()) else {
        return Err((
            "krake::internal",
            "the replica counter is missing".to_owned(),
        ));
    };
    let member = Member {
        node: request.node,
        replica,
        site: request.site.clone(),
        addresses: request.addresses.clone(),
        joined_at: now(),
    };
    let used = TokenRecord {
        state: TokenState::Used,
        used_by: Some(request.node.to_string()),
        ..token
    };
    let (site, node) = objects(&member);
    let operations = vec![
        same_level,
        key.put(&used, Expect::Revision(token_entry.modified)),
        records::next_replica().put(&(replica + 1), Expect::Revision(replica_entry.modified)),
        records::member_key(&request.node).put(&member, Expect::Absent),
        put(site_key, records::write(&site), Expect::Absent),
        put(
            format!("nodes/{}", member.site.name),
            records::write(&node),
            Expect::Absent,
        ),
    ];
    match catalog.propose(meta, operations).await {
        Ok(_) => {
            info!(site = member.site.name, node = %member.node, "a node was admitted");
            // After this barrier, this node's own replica has the new member, too.
            let _ = catalog.catch_up(&[meta]).await;
            Ok(Some(admitted(federation, replica)?))
        }
        Err(ProposeError::Conflict { .. }) => {
            let _ = catalog.catch_up(&[meta]).await;
            Ok(None)
        }
        Err(error) => Err(("krake::unavailable", error.to_string())),
    }
}

async fn admit_again(
    federation: &Federation,
    node: NodeId,
    lost: u64,
) -> Result<JoinReply, JoinError> {
    let unavailable = |message| ("krake::unavailable", message);
    let replaced = replace_replica(&federation.catalog, node, lost).await;
    match replaced.map_err(unavailable)? {
        Reply::Readmitted { replica, .. } | Reply::Replica(replica) => {
            admitted(federation, replica)
        }
        other => Err(unavailable(format!("{other:?}"))),
    }
}

fn admitted(federation: &Federation, replica: u64) -> Result<JoinReply, JoinError> {
    let genesis = federation
        .genesis
        .encode()
        .map_err(|error| ("krake::internal", error.to_string()))?;
    Ok(JoinReply::Admitted {
        genesis,
        replica,
        members: federation.catalog.members(),
    })
}

/// Refuses an invitation that could not admit a node now.
pub(super) fn require_open(
    federation: &Federation,
    signed: &SignedInvitation,
) -> Result<(), String> {
    let key = records::token_key(&signed.open().map_err(|error| error.to_string())?.id);
    let token = federation.catalog.read(&key);
    check_token(&token.ok_or("the token is not known here")?.0).map_err(|(_, why)| why)
}

fn check_token(token: &TokenRecord) -> Result<(), JoinError> {
    match token.state {
        TokenState::Used => Err((
            "krake::token-used",
            "the token was used already and each admits one node; ask for a new one (krakectl token create)".to_owned(),
        )),
        TokenState::Revoked => Err((
            "krake::token-revoked",
            "the token was revoked; ask for a new one (krakectl token create)".to_owned(),
        )),
        TokenState::Open if accepted_until(token.expires_at) < now() => Err((
            "krake::token-expired",
            format!(
                "the token expired at {}; ask for a new one (krakectl token create)",
                token.expires_at
            ),
        )),
        TokenState::Open => Ok(()),
    }
}

fn check_site(request: &JoinRequest, only: Option<&str>) -> Result<(), JoinError> {
    let name = &request.site.name;
    if !is_dns_label(name) {
        return Err(("krake::invalid", format!("`{name}` is not a site name")));
    }
    if let Some(only) = only
        && only != name
    {
        return Err((
            "krake::other-site",
            format!("the token is for the site `{only}`, this node's site.name is `{name}`"),
        ));
    }
    if request.addresses.is_empty() || request.addresses.len() > 16 {
        return Err(("krake::invalid", "a node has 1 to 16 addresses".to_owned()));
    }
    Ok(())
}

/// Refuses a known key with another site name. A site never changes its name, so that node is a
/// copy of the site's machine, and would take over its replica.
fn check_same(member: &Member, request: &JoinRequest) -> Result<(), JoinError> {
    let name = &member.site.name;
    if *name == request.site.name {
        return Ok(());
    }
    Err((
        "krake::key-taken",
        format!(
            "the key of this node is that of site `{name}`: remove node.key from the data directory and join again. When this is that site, set site.name to `{name}`"
        ),
    ))
}

/// Makes an invitation. Returns its token, its id, its expiry, and the revision at which the
/// catalog has it.
///
/// # Errors
/// When it cannot be written to the catalog.
pub async fn invite(
    federation: &Federation,
    identity: &Identity,
    lifetime: Duration,
    site: Option<String>,
) -> anyhow::Result<(String, String, Timestamp, Revision)> {
    let id: [u8; 16] = rand::random();
    let expires_at = now().plus_millis(i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX));
    // A node that has just started may not have the members yet, and a token without their
    // addresses is of no use.
    let catalog = &federation.catalog;
    catalog.catch_up(&[GroupId::META]).await?;
    let mut members = federation.catalog.members();
    // If this node can only dial out, those that it reaches directly can be dialled.
    let network = &federation.network;
    let direct = &*network.connected().borrow() - &network.relayed();
    members.sort_by_key(|member| {
        (
            member.node != federation.own,
            !direct.contains(&member.node),
        )
    });
    let contacts = members
        .iter()
        .take(CONTACTS_MAX)
        .flat_map(|member| {
            member
                .addresses
                .iter()
                .take(ADDRESSES_MAX)
                .map(|address| (member.node, address.clone()))
        })
        .collect();
    let invitation = Invitation {
        federation: federation.genesis.federation_id()?,
        id,
        expires_at,
        site: site.clone(),
        contacts,
        issuer: federation.own,
    };
    let signed = SignedInvitation::sign(&invitation, |bytes| identity.sign(bytes))?;
    let record = TokenRecord {
        expires_at,
        site,
        issuer: federation.site.to_string(),
        state: TokenState::Open,
        used_by: None,
    };
    let operations = vec![records::token_key(&id).put(&record, Expect::Absent)];
    let command = crate::audit::command(operations, &hex::encode(id));
    let committed = catalog.propose(GroupId::META, command).await?;
    let (token, id) = (signed.to_string(), hex::encode(id));
    Ok((token, id, expires_at, committed.revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_cannot_be_used_says_why_and_what_to_do() {
        let record = |state, expires_at| TokenRecord {
            expires_at,
            site: None,
            issuer: "dresden".to_owned(),
            state,
            used_by: None,
        };
        let later = now().plus_millis(1000);
        // Clocks may differ by what `accepted_until` adds.
        assert_eq!(check_token(&record(TokenState::Open, later)), Ok(()));
        assert_eq!(check_token(&record(TokenState::Open, now())), Ok(()));
        for (state, expires_at, code) in [
            (TokenState::Used, later, "krake::token-used"),
            (TokenState::Revoked, later, "krake::token-revoked"),
            (
                TokenState::Open,
                Timestamp::from_millis(1),
                "krake::token-expired",
            ),
        ] {
            let (found, message) = check_token(&record(state, expires_at)).unwrap_err();
            assert_eq!(found, code);
            assert!(message.contains("krakectl token create"), "{message}");
        }
    }
}
