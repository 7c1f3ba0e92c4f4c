//! Whether this node is still a member, as the other members say.
//!
//! A member that was away when it was removed has not heard of it: the others refuse to speak with
//! it, except for this question.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_gossip::Network;
use krake_model::{GroupId, Member, NodeId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::{self, Departure};
use tracing::{debug, warn};

use crate::rpc::{self, JoinReply, Knock};

/// How long a member may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// Members that have to say that this node left, in a federation that has as many.
const WITNESSES: usize = 2;

/// Answers a node that asks whether it left.
pub fn reply(catalog: &Catalog, from: NodeId) -> JoinReply {
    let key = records::departed_key(&from);
    if let Some((departure, _)) = catalog.read(&key) {
        return JoinReply::Left(departure);
    }
    let member = catalog.get(GroupId::META, &records::member_key(&from));
    match member {
        Some(_) => JoinReply::NotLeft,
        None => JoinReply::Unknown,
    }
}

/// The answers of the other members. This node has left when `WITNESSES` of them say so and they
/// outnumber those that disagree: a single member may have old files, or lie.
#[derive(Debug, Default)]
pub struct Standing {
    said: BTreeMap<NodeId, Option<Departure>>,
    is_unknown: bool,
}

impl Standing {
    /// Asks one member. Returns the departure once enough of the `others` have confirmed it.
    pub async fn ask(
        &mut self,
        network: &Network,
        asked: &Member,
        others: usize,
    ) -> Option<Departure> {
        let said = ask_standing(network, asked).await?;
        let is_unknown = said == JoinReply::Unknown;
        self.is_unknown |= is_unknown;
        let said = match said {
            JoinReply::Left(departure) => Some(departure),
            _ => None,
        };
        let before = self.said.insert(asked.node, said.clone());
        if is_unknown && before.is_none() {
            warn!(
                by = asked.site.name,
                "a site does not know this node. Where the federation was restored from a backup, taken before this node joined, it cannot come back: stop it, move node.key, membership and catalog in its data directory away, and join with a new token (krakectl token create)"
            );
        }
        if let (Some(departure), None | Some(None)) = (said, before) {
            warn!(
                by = asked.site.name,
                left_at = %departure.left_at,
                "told that this node left the federation"
            );
        }
        self.verdict(others)
    }

    /// Whether any member answered that it does not know this node.
    pub const fn is_unknown(&self) -> bool {
        self.is_unknown
    }

    /// Forgets all answers, because the others speak with this node again.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    fn verdict(&self, others: usize) -> Option<Departure> {
        let said: Vec<&Departure> = self.said.values().flatten().collect();
        let otherwise = self.said.len() - said.len();
        let believed = said.len() >= others.clamp(1, WITNESSES) && said.len() > otherwise;
        believed.then(|| said.first().copied().cloned()).flatten()
    }
}

/// Asks one member whether this node left. `None`: there was no usable answer.
async fn ask_standing(network: &Network, member: &Member) -> Option<JoinReply> {
    let question = rpc::encode(&Knock::Standing).ok()?;
    let answer = network
        .join(member.node, &member.addresses, &question, ANSWER_TIME)
        .await;
    match answer.map(|bytes| rpc::decode::<JoinReply>(&bytes)) {
        Ok(Ok(said @ (JoinReply::Left(_) | JoinReply::NotLeft | JoinReply::Unknown))) => {
            return Some(said);
        }
        Ok(Ok(_)) => debug!(node = %member.node, "an answer to another question"),
        Ok(Err(error)) => debug!(node = %member.node, %error, "an answer that is not one"),
        Err(error) => debug!(node = %member.node, %error, "not asked whether we are a member"),
    }
    None
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;

    use super::*;

    #[test]
    fn one_member_alone_is_not_believed_nor_while_as_many_say_otherwise() {
        let left = || {
            Some(Departure {
                site: "oslo".to_owned(),
                left_at: Timestamp::from_millis(1),
                forced: false,
            })
        };
        let node = |number| NodeId::from_bytes([number; 32]);
        let said = |said: &[Option<Departure>]| Standing {
            said: (1..).map(node).zip(said.iter().cloned()).collect(),
            is_unknown: false,
        };
        assert_eq!(said(&[left()]).verdict(1), left(), "there is no other one");
        assert_eq!(said(&[left()]).verdict(4), None);
        assert_eq!(said(&[left(), left()]).verdict(4), left());
        assert_eq!(said(&[left(), left(), None, None]).verdict(4), None);
        assert_eq!(said(&[left(), left(), None, left()]).verdict(4), left());
        assert_eq!(said(&[None]).verdict(1), None);
    }
}
