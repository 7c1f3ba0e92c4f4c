//! A client of several nodes. It sends requests to the leader of their group, and to another node
//! if one fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Command, Committed, Entry, ProposeError};
use krake_model::GroupId;
use krake_model::backoff::Backoff;
use krake_model::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::{self, CatalogClient, Event, Watch};
use crate::connection::{CatalogError, Endpoint, closed};
use crate::protocol::{Ask, Freshness, Refusal, Reply};

/// The pauses before a request is tried at another node.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// How long one node may take before the next one is tried, which gets twice as long. The node may
/// hang or be unreachable from here, or the request may be large.
const ATTEMPT: Duration = Duration::from_secs(3);
/// How long a group's leader is avoided after its node has failed. The time doubles with each
/// further failure, up to 80 seconds. The node may be unreachable only from here, and stay the
/// leader permanently.
const AVOIDED: Duration = Duration::from_secs(5);
const AVOIDED_DOUBLINGS: u32 = 4;
/// The number of entries in one page of a list.
const PAGE_ENTRIES: u32 = 1000;
/// How many unfinished lists a node remembers for each connection.
const LISTS_MAX: usize = 4;
/// How long a node that did not answer may take for a simple request that always works.
const SIGN_OF_LIFE: Duration = Duration::from_secs(1);
/// After this much silence, the watch asks its node whether it still hears from the group's leader.
const QUIET: Duration = Duration::from_secs(10);

/// Entries as they were at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The revision of the list. A watch continues from here.
    pub revision: Revision,
    /// The entries, sorted by key.
    pub entries: Vec<(String, Entry)>,
}

/// Connections to several nodes of one federation. They are opened when they are needed, and again
/// after they were lost. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CatalogPool(Arc<Nodes>);

#[derive(Debug)]
struct Nodes {
    nodes: Vec<Node>,
    /// The position in `nodes` of each replica id.
    replicas: Mutex<BTreeMap<u64, usize>>,
    leaders: Mutex<BTreeMap<GroupId, u64>>,
    /// The highest revision of each group in any answer.
    revisions: Mutex<BTreeMap<GroupId, Revision>>,
    /// Recent failures of each node (by position), for one group or (`None`) for all requests. A
    /// success removes them.
    failures: Mutex<BTreeMap<(usize, Option<GroupId>), Failure>>,
    shards: u16,
}

/// Failed requests to a node.
#[derive(Debug, Clone, Copy)]
struct Failure {
    at: Instant,
    /// How many requests have failed in a row, besides the first one.
    times: u32,
}

impl Failure {
    /// Whether the node is still avoided, as long as there are others.
    fn counts(&self) -> bool {
        let avoided = AVOIDED * (1 << self.times.min(AVOIDED_DOUBLINGS));
        self.at.elapsed() < avoided
    }
}

impl Nodes {
    fn fail(&self, at: usize, group: Option<GroupId>) {
        let mut failures = self.failures.lock();
        let before = failures.get(&(at, group)).map(|failure| failure.times + 1);
        let failure = Failure {
            at: Instant::now(),
            times: before.unwrap_or(0),
        };
        failures.insert((at, group), failure);
    }

    /// Forgets the failures of a node that has answered.
    fn works(&self, at: usize, group: GroupId) {
        let mut failures = self.failures.lock();
        if !failures.is_empty() {
            failures.remove(&(at, None));
            failures.remove(&(at, Some(group)));
        }
    }

    fn note(&self, group: GroupId, revision: Revision) {
        let mut revisions = self.revisions.lock();
        let known = revisions.entry(group).or_default();
        *known = revision.max(*known);
    }
}

#[derive(Debug)]
struct Node {
    endpoint: Endpoint,
    /// The lock makes other requests wait while one of them connects.
    client: tokio::sync::Mutex<Option<CatalogClient>>,
    /// Permits for lists that are read in pages.
    lists: Semaphore,
}

impl CatalogPool {
    /// Connects to the first node that answers. The others are connected when they are needed.
    ///
    /// # Errors
    /// The error of the last node, when none of them can be used.
    pub async fn connect(endpoints: Vec<Endpoint>) -> Result<Self, CatalogError> {
        let nodes: Vec<Node> = endpoints
            .into_iter()
            .map(|endpoint| Node {
                endpoint,
                client: tokio::sync::Mutex::default(),
                lists: Semaphore::new(LISTS_MAX),
            })
            .collect();
        let mut last = CatalogError::Unexpected;
        let mut failures = BTreeMap::new();
        for (first, node) in nodes.iter().enumerate() {
            match CatalogClient::connect(&node.endpoint).await {
                Ok(client) => {
                    let (shards, replica) = (client.shards(), client.replica());
                    *node.client.lock().await = Some(client);
                    return Ok(Self(Arc::new(Nodes {
                        nodes,
                        replicas: Mutex::new(BTreeMap::from([(replica, first)])),
                        leaders: Mutex::default(),
                        revisions: Mutex::default(),
                        failures: Mutex::new(failures),
                        shards,
                    })));
                }
                Err(error) => last = error,
            }
            let (at, times) = (Instant::now(), 0);
            failures.insert((first, None), Failure { at, times });
        }
        Err(last)
    }

    /// The federation's number of shards.
    pub fn shards(&self) -> u16 {
        self.0.shards
    }

    /// The group of a key that clients may write.
    ///
    /// # Errors
    /// [`CatalogError::NotWritable`] for all other keys.
    pub fn group_of(&self, key: &str) -> Result<GroupId, CatalogError> {
        client::writable_group(key, self.0.shards)
    }

    /// Applies a command, at any node that accepts it, within `patience`.
    ///
    /// It may be sent several times, always with its request id, so that it takes effect only once.
    ///
    /// # Errors
    /// A conflict, or another refusal that would be the same at all nodes. Otherwise the last
    /// failure when the time is over; the command may still take effect then.
    ///
    /// [`ProposeError::Forgotten`] when an answer was lost and the group no longer remembers
    /// whether the command took effect. [`ProposeError::Busy`] when other clients write so much
    /// that the group could not remember it. Nothing was written then.
    pub async fn write(
        &self,
        group: GroupId,
        command: &Command,
        patience: Duration,
    ) -> Result<Committed, CatalogError> {
        let deadline = Instant::now() + patience;
        let left = || deadline.saturating_duration_since(Instant::now());
        let known = self.0.revisions.lock().get(&group).copied();
        let mut since = match known {
            Some(revision) => revision,
            None => self.get(group, "", Freshness::Stale, left()).await?.1,
        };
        loop {
            let ask = |asked| Ask::Write {
                group,
                command: command.clone(),
                since,
                asked,
            };
            let mut repeated = false;
            let again = || {
                repeated = true;
                ask(true)
            };
            let answer = self.ask(group, ask(false), again, left()).await;
            let newest = match answer {
                Err(CatalogError::Refused(Refusal::Write(ProposeError::Forgotten {
                    newest,
                    ..
                }))) if !repeated => newest,
                answer => return client::committed(answer?),
            };
            // Others have written much since this pool last heard from the group. The command was
            // not applied.
            since = newest.max(since);
            self.0.note(group, since);
            // Try again without a pause: after one, `newest` would be outdated again.
            if left().is_zero() {
                return Err(Refusal::Write(ProposeError::Busy { group }).into());
            }
        }
    }

    /// Reads a key. See [`CatalogClient::get`].
    ///
    /// # Errors
    /// The last failure when the time is over.
    pub async fn get(
        &self,
        group: GroupId,
        key: &str,
        freshness: Freshness,
        patience: Duration,
    ) -> Result<(Option<Entry>, Revision), CatalogError> {
        let ask = client::get(group, key, freshness);
        client::value(self.ask(group, ask.clone(), || ask, patience).await?)
    }

    /// Reads all keys that begin with `prefix`, sorted, as they were at one revision.
    /// [`Self::watch`] can continue from it.
    ///
    /// # Errors
    /// The last failure when the time is over.
    pub async fn list(
        &self,
        group: GroupId,
        prefix: &str,
        freshness: Freshness,
        patience: Duration,
    ) -> Result<Listed, CatalogError> {
        let deadline = Instant::now() + patience;
        let (mut backoff, mut attempt) = (BACKOFF, ATTEMPT);
        loop {
            let at = self.node_for(group);
            let found = self.list_at(at, group, (prefix, freshness), attempt);
            attempt = longer(attempt, patience);
            let failed = match timeout_at(deadline, found).await {
                Ok(Ok(found)) => {
                    self.0.works(at, group);
                    self.0.note(group, found.revision);
                    return Ok(found);
                }
                Ok(Err(error)) => error,
                Err(_) => late(),
            };
            if matches!(failed, CatalogError::Closed { .. }) {
                // Find out whether the whole node hangs, or only the group.
                tokio::spawn(self.clone().look(at, group));
            }
            if !self.passes_on(at, group, &failed) || Instant::now() + backoff.peek() >= deadline {
                return Err(failed);
            }
            sleep(backoff.next_pause()).await;
        }
    }

    /// Reads all pages of a list from one node, which remembers the list in between. Each page may
    /// take `page_time`.
    async fn list_at(
        &self,
        at: usize,
        group: GroupId,
        (prefix, freshness): (&str, Freshness),
        page_time: Duration,
    ) -> Result<Listed, CatalogError> {
        let place = async { self.0.nodes[at].lists.acquire().await.map_err(closed) };
        let _place = in_time(page_time, place).await?;
        let client = in_time(page_time, self.client(at)).await?;
        let first = client.list(group, prefix, PAGE_ENTRIES, freshness);
        let mut page = in_time(page_time, first).await?;
        let mut entries = page.entries;
        while let Some(more) = page.more {
            page = in_time(page_time, client.next_page(more, PAGE_ENTRIES)).await?;
            entries.append(&mut page.entries);
        }
        let revision = page.revision;
        Ok(Listed { revision, entries })
    }

    /// Follows the keys of a group that begin with `prefix`, after a revision or from now on. When
    /// a node is lost, the watch continues at another one.
    ///
    /// It starts with the first call of [`PoolWatch::next`].
    pub fn watch(&self, group: GroupId, prefix: &str, after: Option<Revision>) -> PoolWatch {
        PoolWatch {
            pool: self.clone(),
            group,
            prefix: prefix.to_owned(),
            last: after,
            watch: None,
            beginning: JoinSet::new(),
            node: self.node_for(group),
            refused: 0,
            quiet_at: Instant::now(),
            asked_at: None,
        }
    }

    /// Sends a request until there is an answer. Once a node may have received it, sends the
    /// request that `again` makes instead.
    async fn ask(
        &self,
        group: GroupId,
        mut ask: Ask,
        again: impl FnOnce() -> Ask,
        patience: Duration,
    ) -> Result<Reply, CatalogError> {
        let deadline = Instant::now() + patience;
        let (mut backoff, mut attempt, mut again) = (BACKOFF, ATTEMPT, Some(again));
        loop {
            let at = self.node_for(group);
            let until = deadline.min(Instant::now() + attempt);
            attempt = longer(attempt, patience);
            let failed = match timeout_at(until, self.ask_at(at, group, &ask)).await {
                Ok(Ok(answer)) => {
                    self.0.works(at, group);
                    return Ok(answer);
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    // Find out whether the whole node hangs, or only the group.
                    tokio::spawn(self.clone().look(at, group));
                    late()
                }
            };
            if !self.passes_on(at, group, &failed) || Instant::now() + backoff.peek() >= deadline {
                return Err(failed);
            }
            if was_asked(&failed)
                && let Some(again) = again.take()
            {
                ask = again();
            }
            sleep(backoff.next_pause()).await;
        }
    }

    /// Records that a node has failed. `false` if other nodes would fail in the same way.
    fn passes_on(&self, at: usize, group: GroupId, failed: &CatalogError) -> bool {
        if !passes(failed) {
            self.0.works(at, group);
            return false;
        }
        let is_well = matches!(
            failed,
            CatalogError::Refused(Refusal::Busy { .. } | Refusal::ListGone)
        );
        if !is_well {
            self.0.leaders.lock().remove(&group);
            self.0.fail(at, Some(group));
        }
        true
    }

    async fn ask_at(&self, at: usize, group: GroupId, ask: &Ask) -> Result<Reply, CatalogError> {
        let reply = self.client(at).await?.ask(ask).await?;
        let (leader, revision) = match &reply {
            Reply::Committed { leader, committed } => (*leader, committed.revision),
            Reply::Value {
                leader, revision, ..
            } => (*leader, *revision),
            Reply::Stale { revision, .. } => (None, *revision),
            _ => (None, Revision::NONE),
        };
        self.0.note(group, revision);
        if let Some(leader) = leader
            && self.is_to_find(group, leader)
        {
            // In the background: the reply need not wait for it.
            tokio::spawn(self.clone().find(leader));
        }
        Ok(reply)
    }

    async fn client(&self, at: usize) -> Result<CatalogClient, CatalogError> {
        let node = &self.0.nodes[at];
        let mut client = node.client.lock().await;
        if let Some(client) = client.as_ref().filter(|client| client.is_open()) {
            return Ok(client.clone());
        }
        let made = CatalogClient::connect(&node.endpoint).await;
        let made = made.inspect_err(|_| self.0.fail(at, None))?;
        self.0.replicas.lock().insert(made.replica(), at);
        *client = Some(made.clone());
        Ok(made)
    }

    /// Records the leader of a group. `true` if the leader's node is not known yet.
    fn is_to_find(&self, group: GroupId, leader: u64) -> bool {
        let known = self.0.leaders.lock().insert(group, leader);
        known != Some(leader) && !self.0.replicas.lock().contains_key(&leader)
    }

    /// Connects to nodes that were not used before, until one of them has this replica id.
    async fn find(self, leader: u64) {
        for at in 0..self.0.nodes.len() {
            let asked = self.0.replicas.lock().values().any(|known| *known == at);
            // A node that cannot be reached is not the one to find.
            if !asked && matches!(self.client(at).await, Ok(client) if client.replica() == leader) {
                return;
            }
        }
    }

    /// Finds out whether a node that did not answer responds to any request.
    async fn look(self, at: usize, group: GroupId) {
        let sign = async { self.client(at).await?.get_stale(group, "").await };
        // An error that the group does not exist is an answer, too.
        let answered = matches!(
            timeout(SIGN_OF_LIFE, sign).await,
            Ok(Ok(_) | Err(CatalogError::Refused(_)))
        );
        if !answered {
            self.0.fail(at, None);
        }
    }

    /// Chooses a node: the group's leader, unless it has failed recently. Otherwise a node that has
    /// never failed, or whose last failure is the oldest.
    fn node_for(&self, group: GroupId) -> usize {
        let leader = self.0.leaders.lock().get(&group).copied();
        let known = leader.and_then(|leader| self.0.replicas.lock().get(&leader).copied());
        let failures = self.0.failures.lock();
        let last = |at: &usize| {
            let of = |group| failures.get(&(*at, group)).copied();
            let both = [of(None), of(Some(group))];
            both.into_iter().flatten().max_by_key(|failure| failure.at)
        };
        let works = |at: &usize| last(at).is_none_or(|failure| !failure.counts());
        let others = || (0..self.0.nodes.len()).min_by_key(|at| last(at).map(|failure| failure.at));
        known.filter(works).or_else(others).unwrap_or(0)
    }
}

/// A watch of a group that continues at another node when one is lost.
#[derive(Debug)]
pub struct PoolWatch {
    pool: CatalogPool,
    group: GroupId,
    prefix: String,
    last: Option<Revision>,
    watch: Option<Watch>,
    /// A watch that is being started at `node`.
    beginning: JoinSet<Result<Watch, CatalogError>>,
    node: usize,
    /// How many nodes in a row have refused the watch, because they no longer keep the old changes
    /// or have no room for another watch.
    refused: usize,
    /// When the node is asked whether it hears from the group's leader, and when that question
    /// began. They are kept here because the caller may drop [`Self::next`] at any time.
    quiet_at: Instant,
    asked_at: Option<Instant>,
}

impl PoolWatch {
    /// The revision up to which all changes were reported. `None` before the first node has
    /// answered.
    pub const fn last(&self) -> Option<Revision> {
        self.last
    }

    /// Waits for the next event. Each event is returned once, in order.
    ///
    /// It waits as long as no node can be reached. The call may be dropped and repeated.
    ///
    /// # Errors
    /// [`Refusal::Compacted`] when no node has changes that old: list the keys, and watch from that
    /// revision. [`Refusal::TooManyWatches`] when no node accepts another watch of this client.
    /// Other errors that waiting does not solve.
    pub async fn next(&mut self) -> Result<Event, CatalogError> {
        let mut backoff = BACKOFF;
        loop {
            let failed = match self.try_next().await {
                Ok(event) => return Ok(event),
                Err(failed) => failed,
            };
            self.watch = None;
            let cannot = |refusal: &Refusal| {
                matches!(
                    refusal,
                    Refusal::Compacted { .. } | Refusal::TooManyWatches { .. }
                )
            };
            if matches!(&failed, CatalogError::Refused(refusal) if cannot(refusal)) {
                self.refused += 1;
                if self.refused >= self.pool.0.nodes.len() {
                    return Err(failed);
                }
            } else if !passes(&failed) {
                return Err(failed);
            }
            self.node = (self.node + 1) % self.pool.0.nodes.len();
            sleep(backoff.next_pause()).await;
        }
    }

    async fn try_next(&mut self) -> Result<Event, CatalogError> {
        if self.watch.is_none() {
            if self.beginning.is_empty() {
                let (pool, node, group) = (self.pool.clone(), self.node, self.group);
                let (prefix, last) = (self.prefix.clone(), self.last);
                self.beginning.spawn(async move {
                    let begin =
                        async { pool.client(node).await?.watch(group, &prefix, last).await };
                    let begun = timeout(ATTEMPT, begin).await;
                    begun.unwrap_or_else(|_| Err(late()))
                });
            }
            let begun = self.beginning.join_next().await;
            let watch = begun.and_then(Result::ok).ok_or_else(late)??;
            self.last = Some(watch.revision);
            self.refused = 0;
            self.watch = Some(watch);
            self.listen();
        }
        let Some(watch) = &mut self.watch else {
            return Err(CatalogError::Unexpected);
        };
        let event = loop {
            if let Ok(event) = timeout_at(self.quiet_at, watch.next()).await {
                break event?;
            }
            let asked_at = *self.asked_at.get_or_insert_with(Instant::now);
            let hears = hears(&self.pool, self.node, self.group);
            let heard = timeout_at(asked_at + ATTEMPT, hears).await;
            heard.map_err(|_| late())??;
            (self.quiet_at, self.asked_at) = (Instant::now() + QUIET, None);
        };
        self.last = Some(event.revision);
        self.listen();
        Ok(event)
    }

    fn listen(&mut self) {
        (self.quiet_at, self.asked_at) = (Instant::now() + QUIET, None);
    }
}

/// Checks whether a silent node still hears from the group's leader, and would report changes.
async fn hears(pool: &CatalogPool, node: usize, group: GroupId) -> Result<(), CatalogError> {
    let here = pool.client(node).await?.get_stale(group, "").await?;
    if here.age.is_some_and(|age| age < QUIET) {
        return Ok(());
    }
    let reason = format!("the node has not heard from the leader of {group} recently");
    Err(Refusal::Read { reason }.into())
}

/// How long the next node may take, for a request that may take `patience` in all.
fn longer(attempt: Duration, patience: Duration) -> Duration {
    attempt.saturating_mul(2).min(patience.max(ATTEMPT))
}

/// Limits the time for an answer.
async fn in_time<T>(
    limit: Duration,
    said: impl Future<Output = Result<T, CatalogError>>,
) -> Result<T, CatalogError> {
    timeout(limit, said).await.unwrap_or_else(|_| Err(late()))
}

fn late() -> CatalogError {
    CatalogError::Closed {
        reason: "the node did not answer in time".to_owned(),
    }
}

/// Whether the node may have received the request.
fn was_asked(error: &CatalogError) -> bool {
    !matches!(
        error,
        CatalogError::Connect(_)
            | CatalogError::Http(_)
            | CatalogError::Denied { .. }
            | CatalogError::Refused(Refusal::Busy { .. })
    )
}

/// Whether another node, or the same one later, may succeed.
fn passes(error: &CatalogError) -> bool {
    match error {
        CatalogError::Connect(_)
        | CatalogError::Http(_)
        | CatalogError::Closed { .. }
        | CatalogError::Unexpected => true,
        CatalogError::Denied { status, .. } => status.is_server_error() || *status == 429,
        CatalogError::Refused(refusal) => matches!(
            refusal,
            Refusal::Busy { .. }
                | Refusal::Read { .. }
                | Refusal::ListGone
                | Refusal::Write(
                    ProposeError::Timeout { .. } | ProposeError::DiskFull | ProposeError::Stopped
                )
        ),
        CatalogError::Encode(_) | CatalogError::NotWritable { .. } => false,
    }
}
