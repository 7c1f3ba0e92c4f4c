//! The order of a queue: lost services, then the namespace with the smallest dominant share
//! (Ghodsi et al. 2011), and within a namespace priority and age.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krake_model::{AppUid, Resources, Timestamp};
use krake_placement::queue::Ticket;
use krake_workload::pods::all_pods;
use krake_workload::requests::{Amounts, CPU, MEMORY, PODS, Requests};
use serde_json::Value;

use super::{Queue, State};

/// These sums, and the other resources that the pods of the manifests request, such as GPUs.
pub fn amounts_of(sums: &Resources, manifests: &[Value]) -> Amounts {
    let mut all = Amounts::new();
    for pods in manifests
        .iter()
        .flat_map(|one| all_pods(one).unwrap_or_default())
    {
        for (name, amount) in Requests::of(&pods.template["spec"], &Value::Null).amounts {
            let sum = all.entry(name).or_default();
            *sum = sum.saturating_add(amount.saturating_mul(pods.count));
        }
    }
    all.insert(CPU.into(), sums.cpu_millis);
    all.insert(MEMORY.into(), sums.memory_bytes);
    all.insert(PODS.into(), sums.pods);
    all.retain(|_, amount| *amount > 0);
    all
}

/// The capacity of a backend, and what each namespace has of it.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// What is neither used nor promised.
    pub free: Amounts,
    /// All that the backend offers to the federation.
    pub total: Amounts,
    /// What the applications of each namespace use, or have been promised.
    pub used: BTreeMap<String, Amounts>,
}

impl Usage {
    /// Adds to what a namespace has.
    pub fn count(&mut self, namespace: &str, amounts: &Amounts) {
        let used = self.used.entry(namespace.to_owned()).or_default();
        for (name, amount) in amounts {
            let sum = used.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Gives free capacity to a namespace.
    pub(super) fn take(&mut self, namespace: &str, amounts: &Amounts) {
        self.count(namespace, amounts);
        for (name, free) in &mut self.free {
            *free = free.saturating_sub(amounts.get(name).copied().unwrap_or(0));
        }
    }

    /// The largest part that a namespace has of any resource, in millionths.
    pub(super) fn share(&self, namespace: &str) -> u128 {
        let used = self.used.get(namespace).into_iter().flatten();
        let parts = used.filter_map(|(name, used)| {
            (u128::from(*used) * 1_000_000).checked_div(u128::from(*self.total.get(name)?))
        });
        parts.max().unwrap_or(0)
    }
}

/// Sorts the tickets of one namespace.
pub(super) fn place_in_namespace(ticket: &Ticket) -> impl Ord + '_ {
    let rank = ticket.rank;
    (
        !rank.is_lost,
        Reverse(rank.priority),
        rank.created,
        &ticket.app.name,
    )
}

/// Within a class, the namespace with the smallest share comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Jobs have been preempted for it.
    Preempting,
    Lost,
    /// Freed capacity is kept for it.
    Reserved,
    Other,
}

/// The waiting tickets of a queue. Their order changes as namespaces get capacity.
#[derive(Debug)]
pub(super) struct Order {
    pub(super) usage: Usage,
    /// The tickets of each namespace. The next one is the last.
    namespaces: BTreeMap<String, Vec<(Class, Timestamp, AppUid)>>,
}

impl Order {
    pub(super) fn of(queue: &Queue) -> Self {
        let waiting = queue.entries.values().filter_map(|entry| {
            let class = match entry.state {
                State::Called(_) | State::Unheard => return None,
                State::Preempting(..) => Class::Preempting,
                State::Waiting if entry.ticket().rank.is_lost => Class::Lost,
                State::Waiting if queue.reserved_for() == Some(entry.ticket().uid) => {
                    Class::Reserved
                }
                State::Waiting => Class::Other,
            };
            Some((class, entry.ticket()))
        });
        let mut waiting = Vec::from_iter(waiting);
        waiting.sort_by_key(|(class, ticket)| Reverse((*class, place_in_namespace(ticket))));
        let mut namespaces: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (class, ticket) in waiting {
            let tickets = namespaces.entry(ticket.app.namespace.clone()).or_default();
            tickets.push((class, ticket.rank.created, ticket.uid));
        }
        Self {
            usage: queue.usage.clone(),
            namespaces,
        }
    }

    /// Takes the next ticket. Priorities never count between namespaces.
    pub(super) fn pop(&mut self) -> Option<AppUid> {
        let next = self.namespaces.iter_mut().filter_map(|(name, tickets)| {
            let (class, created, _) = *tickets.last()?;
            Some(((class, self.usage.share(name), created), tickets))
        });
        let (_, tickets) = next.min_by_key(|(key, _)| *key)?;
        tickets.pop().map(|(.., uid)| uid)
    }
}
