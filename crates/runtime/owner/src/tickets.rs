//! Sends the tickets of applications that wait for capacity, and takes the calls of sites.

use std::time::Duration;

use futures::future::BoxFuture;
use krake_model::decision::Target;
use krake_model::{AppKey, NodeId};
use krake_node_catalog::clock::steady_now;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use krake_owner::Memory;
use krake_placement::queue::{Call, Standing, Ticket};

use super::controller::Owner;
use super::questions::Note;

/// The tickets that an owner has on their way at once, apart from those of lost services.
pub(super) const OPEN_MAX: usize = 64;
/// How long a site may take for an answer. It tries a new ticket's manifests in its cluster.
const ANSWER_TIME: Duration = Duration::from_secs(5);

impl Owner {
    /// Sends a ticket. A renewal has no manifests.
    pub(super) fn send_ticket(
        &self,
        target: Target,
        mut ticket: Ticket,
        manifests: Option<Vec<u8>>,
    ) -> BoxFuture<'static, Note> {
        ticket.term = self.term_of(&ticket.app);
        let owner = self.clone();
        Box::pin(async move {
            let _turn = match ticket.rank.is_lost {
                true => None,
                false => owner.inner.tickets.acquire().await.ok(),
            };
            let standing = owner.standing(target.node, ticket.clone(), manifests).await;
            Box::new(move |memory: &mut Memory| {
                memory.ticket_answered(&target, &ticket, standing.as_ref(), steady_now());
            }) as Note
        })
    }

    async fn standing(
        &self,
        node: NodeId,
        ticket: Ticket,
        manifests: Option<Vec<u8>>,
    ) -> Option<Standing> {
        let federation = &self.inner.federation;
        if node == federation.own {
            let answer = self.inner.agent.capacity.take_ticket(ticket, manifests);
            return tokio::time::timeout(ANSWER_TIME, answer).await.ok();
        }
        let request = Request::Ticket(ticket, manifests);
        match ask_within(&federation.network, node, &request, ANSWER_TIME).await {
            Ok(Reply::Standing(standing)) => Some(standing),
            _ => None,
        }
    }

    /// Takes a call from the site of a node. Returns whether this node acts on it.
    pub fn called(&self, from: NodeId, app: &AppKey, call: &Call) -> bool {
        let memory = self.inner.apps.lock().known(app);
        let Some(memory) = memory.filter(|_| self.owns(app)) else {
            return false;
        };
        let acts = memory.lock().called(from, call, steady_now());
        self.enqueue([app.clone()]);
        acts
    }
}
