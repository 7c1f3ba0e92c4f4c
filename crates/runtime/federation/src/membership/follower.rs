//! Follows who the members are, and tells the network and the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_consensus::{Host, MemberInfo};
use krake_model::{GroupId, Member, NodeId};
use krake_node_catalog::kinds::views;
use krake_node_catalog::records::{self, Departure};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::standing::Standing;
use super::voters::{Presence, infos};
use super::{located, peers};
use crate::datadir::{DataDir, Membership};
use crate::federation::Federation;
use crate::rpc::client::ask;
use crate::rpc::{Reply, Request};

/// How often the state of the members is passed to the choice of voters.
const VOTERS_INTERVAL: Duration = Duration::from_secs(2);
/// How often this node asks another member for the list of members, while its own catalog lacks it.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
/// Every how many of these intervals it asks although its catalog has the list. Its leader may have
/// been replaced by members that this node does not know.
const ASKED_ANYWAY: usize = 30;
/// A node with files from before a restore stops only after it had no majority for this long.
const OUTDATED_AFTER: Duration = Duration::from_secs(30);

/// Merges the members known here with those `told` by the catalog or another member. A new replica
/// may lack some members that are known here. A member that left is removed, even if it was told.
fn merged(known: &[Member], told: Vec<Member>, left: &BTreeMap<NodeId, Departure>) -> Vec<Member> {
    let mut members = told;
    let untold = |member: &&Member| members.iter().all(|told| told.node != member.node);
    let untold: Vec<Member> = known.iter().filter(untold).cloned().collect();
    members.extend(untold);
    members.retain(|member| !left.contains_key(&member.node));
    members.sort_by_key(|member| member.node);
    members
}

/// The members that are new here: unknown ones, and those with a newer replica id. Replica ids only
/// rise, so an outdated list changes nothing.
fn news(known: &[Member], mut told: Vec<Member>) -> Vec<Member> {
    told.retain(|told| {
        let known = known.iter().find(|known| known.node == told.node);
        known.is_none_or(|known| known.replica < told.replica)
    });
    told
}

/// Keeps the network and the catalog up to date about the members.
#[derive(Debug)]
pub struct Follower {
    federation: Federation,
    host: Host,
    data: Arc<DataDir>,
    membership: Membership,
    /// Addresses by site name from the configuration (`peers.contacts`).
    contacts: BTreeMap<String, String>,
    presence: Presence,
    reluctant: bool,
    turn: usize,
    standing: Standing,
    left: watch::Sender<Option<Departure>>,
    outdated: watch::Sender<Option<&'static str>>,
}

impl Follower {
    /// Makes a follower. It begins with the members that were known when the node stopped.
    pub async fn start(
        federation: Federation,
        host: Host,
        data: Arc<DataDir>,
        membership: Membership,
        contacts: BTreeMap<String, String>,
    ) -> Self {
        let mut follower = Self {
            federation,
            host,
            data,
            membership,
            contacts,
            presence: Presence::default(),
            reluctant: false,
            turn: 0,
            standing: Standing::default(),
            left: watch::Sender::default(),
            outdated: watch::Sender::default(),
        };
        follower.tell_network().await;
        follower.tell_voters().await;
        follower
    }

    /// Gets a value when this node is no longer a member.
    pub fn left(&self) -> watch::Receiver<Option<Departure>> {
        self.left.subscribe()
    }

    /// Gets the reason when this node cannot take part because its files are too old.
    pub fn outdated(&self) -> watch::Receiver<Option<&'static str>> {
        self.outdated.subscribe()
    }

    async fn tell_network(&self) {
        let peers = peers(&located(&self.membership.members, &self.contacts));
        self.federation.network.set_members(peers).await;
    }

    async fn tell_voters(&mut self) {
        let federation = &self.federation;
        // Read in this order: one command removes a member from `giving` and adds it to
        // `departures`. The other way round, it could be missing in both.
        let giving = federation.catalog.giving_votes();
        let departures = federation.catalog.departures();
        let cordoned = federation.cordoned();
        let unheard = federation.network.unheard();
        let read_only = federation.read_only();
        let now = Instant::now();
        let members = &self.membership.members;
        let nodes = members.iter().map(|member| member.node);
        // The catalog of a node whose disk is full takes no part.
        let is_there = |node: &NodeId| !unheard.contains_key(node) && !read_only.contains(node);
        // A node that only others hear is not away, but it cannot follow groups that this node
        // leads.
        let connected = federation.network.connected().borrow().clone();
        let is_near = |node: &NodeId| *node == federation.own || connected.contains(node);
        let presence = &mut self.presence;
        presence.note(nodes.map(|node| (node, is_there(&node))), now);
        let rtts = federation.network.rtts();
        let infos = infos(members, &giving, &departures, &rtts, |member| {
            let is_near = is_near(&member.node);
            let member = presence.judge(member, now);
            MemberInfo {
                heard: member.heard && is_near,
                steady: member.steady && is_near,
                cordoned: cordoned.contains(&member.node),
                ..member
            }
        });
        self.host.set_members(infos).await;
        *federation.giving_votes.lock() = giving;
    }

    /// Follows until this node has left or the program ends. The members are stored in the data
    /// directory for the next start.
    pub async fn run(mut self) {
        let catalog = self.federation.catalog.clone();
        let mut batches = catalog.watch(&[
            "sites/",
            records::MEMBERS,
            records::LEAVING,
            records::DEPARTED,
        ]);
        let mut care = tokio::time::interval(VOTERS_INTERVAL);
        let mut catch_up = tokio::time::interval(CATCH_UP_INTERVAL);
        catch_up.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.follow_site().await;
        self.take(self.federation.catalog.members()).await;
        while self.left.borrow().is_none() {
            tokio::select! {
                round = batches.next() => {
                    let meta = round.iter().filter(|batch| batch.group == GroupId::META);
                    let touched = |prefix| meta.clone().any(|batch| batch.touches(prefix));
                    if touched("sites/") {
                        self.follow_site().await;
                    }
                    if touched(records::MEMBERS) || touched(records::DEPARTED) {
                        self.take(self.federation.catalog.members()).await;
                    }
                    if touched("sites/") || touched(records::LEAVING) {
                        self.tell_voters().await;
                    }
                }
                _ = care.tick() => self.tell_voters().await,
                _ = catch_up.tick() => self.catch_up().await,
            }
        }
    }

    async fn take(&mut self, told: Vec<Member>) {
        let departures = self.federation.catalog.departures();
        if let Some(departure) = departures.get(&self.federation.own) {
            self.left.send_replace(Some(departure.clone()));
            return;
        }
        let own = told
            .iter()
            .find(|member| member.node == self.federation.own);
        if own.is_some_and(|own| own.replica > self.membership.replica) {
            self.outdated.send_replace(Some(
                "this node was given another replica id since its files were written: they are an old copy",
            ));
            return;
        }
        let members = merged(&self.membership.members, told, &departures);
        if members == self.membership.members {
            return;
        }
        self.membership.members = members;
        self.tell_network().await;
        self.tell_voters().await;
        if let Err(error) = self.data.store_membership(&self.membership) {
            warn!(%error, "the members could not be noted");
        }
    }

    /// Hands over leadership while this site is cordoned, drained or leaving: its node may stop
    /// soon.
    async fn follow_site(&mut self) {
        let key = records::object("sites", "", &self.federation.site).view::<views::Site>();
        let Some((site, _)) = self.federation.catalog.read(&key) else {
            return;
        };
        let (leaves, cordoned) = (site.metadata.is_deleted(), site.spec.is_cordoned());
        let reluctant = cordoned || leaves;
        if reluctant != self.reluctant {
            self.reluctant = reluctant;
            info!(
                cordoned,
                leaves, "a site that is cordoned or leaves leads nothing that another one can lead"
            );
            self.host.set_reluctant(reluctant).await;
        }
    }

    /// Asks other members for what the catalog here may lack:
    /// - the list of members
    /// - whether this node is still a member, when no majority speaks with it, or when it is about
    ///   to be removed
    async fn catch_up(&mut self) {
        self.turn += 1;
        let own = self.federation.own;
        let about_to_go = self.federation.giving_votes.lock().contains(&own);
        let is_isolated = self.federation.opinions().is_isolated();
        if !is_isolated {
            self.standing.clear();
        }
        if is_isolated || about_to_go {
            let members = located(&self.membership.members, &self.contacts);
            let others = members.iter().filter(|member| member.node != own);
            let others: Vec<&Member> = others.collect();
            if let Some(asked) = others.get(self.turn % others.len().max(1)) {
                let network = &self.federation.network;
                // This site is known to be leaving, so the word of one member is enough.
                let count = match self.federation.is_leaving() {
                    true => 1,
                    false => others.len(),
                };
                let left = self.standing.ask(network, asked, count).await;
                if left.is_some() {
                    self.left.send_replace(left);
                    return;
                }
            }
        }
        let (turn, has_meta) = (self.turn, self.has_meta());
        if !has_meta || turn.is_multiple_of(ASKED_ANYWAY) {
            let turn = if has_meta { turn / ASKED_ANYWAY } else { turn };
            let told = self.ask_members(turn).await;
            self.take(told).await;
        }
    }

    /// Whether the catalog here has the list of members: the meta group has a leader, and no member
    /// that this node knows is missing in it.
    fn has_meta(&self) -> bool {
        let catalog = &self.federation.catalog;
        let status = catalog.status();
        let led = status
            .borrow()
            .get(&GroupId::META)
            .is_some_and(|group| group.leader.is_some());
        let members = catalog.members();
        let known = |member: &Member| members.iter().any(|told| told.node == member.node);
        led && self.membership.members.iter().all(known)
    }

    /// Whether another member's catalog has the same history as this node's.
    ///
    /// A node that missed a restore comes back with old replica ids, and with promises to others
    /// that the restored catalog does not have. The two must not work together.
    fn shares_history(&self, asked: NodeId, told: Option<u32>) -> bool {
        let catalog = &self.federation.catalog;
        let Some(told) = told.filter(|_| catalog.check_here(&[GroupId::META]).is_ok()) else {
            return true;
        };
        let own = catalog.incarnation(GroupId::META);
        if told == own {
            return true;
        }
        let known = self.membership.members.iter();
        let site = known.filter(|member| member.node == asked);
        let site = site.map(|member| member.site.name.as_str()).next();
        if told < own {
            warn!(
                site,
                "a site runs with a catalog from before the federation was restored: stop its node, and run `krake-node rejoin` there"
            );
        } else if self
            .host
            .vacant_for(GroupId::META)
            .is_none_or(|time| time < OUTDATED_AFTER)
        {
            warn!(
                site,
                "the federation was restored from a backup at another site while this one and others go on without it: decide which of the two is to go on, stop the nodes of the other one, and run `krake-node rejoin` there"
            );
        } else {
            self.outdated.send_replace(Some(
                "the federation was restored from a backup since this node's files were written",
            ));
        }
        false
    }

    /// Asks another member for members that are new here.
    ///
    /// A node that was away, or that joined just before others, may know none of the members that
    /// hold the catalog now. They cannot reach it either, because a node accepts connections of
    /// members only.
    async fn ask_members(&self, turn: usize) -> Vec<Member> {
        let network = &self.federation.network;
        let connected: Vec<NodeId> = network.connected().borrow().iter().copied().collect();
        let Some(asked) = connected.get(turn % connected.len().max(1)) else {
            return Vec::new();
        };
        match ask(network, *asked, &Request::MembersOf).await {
            Ok(Reply::MembersOf {
                incarnation,
                members,
            }) if self.shares_history(*asked, incarnation) => {
                news(&self.membership.members, members)
            }
            Ok(_) => Vec::new(),
            Err(error) => {
                debug!(%asked, error, "the members could not be asked for");
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_model::{SiteRecord, Timestamp};

    use super::*;

    fn member(number: u8) -> Member {
        Member {
            node: NodeId::from_bytes([number; 32]),
            replica: u64::from(number),
            site: SiteRecord::default(),
            addresses: Vec::new(),
            joined_at: Timestamp::from_millis(0),
        }
    }

    fn left(number: u8) -> BTreeMap<NodeId, Departure> {
        let departure = Departure {
            site: "oslo".to_owned(),
            left_at: Timestamp::from_millis(1),
            forced: false,
        };
        BTreeMap::from([(member(number).node, departure)])
    }

    #[test]
    fn who_left_is_a_member_no_more_whoever_says_so_and_who_is_not_told_of_is_one() {
        let known = [member(1), member(2), member(3)];
        assert_eq!(merged(&known, vec![member(1)], &BTreeMap::new()), known);
        let told = vec![member(1), member(3), member(4)];
        let members = merged(&known, told, &left(3));
        assert_eq!(members, [member(1), member(2), member(4)]);
    }

    #[test]
    fn a_site_is_looked_for_where_the_configuration_has_it_and_where_it_was() {
        let at = |address: &str| address.to_owned();
        let site = |name: &str, number| Member {
            site: SiteRecord {
                name: name.to_owned(),
                ..SiteRecord::default()
            },
            addresses: vec![at("192.0.2.1:7444")],
            ..member(number)
        };
        let members = [site("bergen", 1), site("oslo", 2)];
        let looked_for = |contact: &str| {
            let contacts = BTreeMap::from([(at("bergen"), at(contact))]);
            let located = located(&members, &contacts).into_iter();
            located.map(|member| member.addresses).collect::<Vec<_>>()
        };
        let [old, new] = [at("192.0.2.1:7444"), at("203.0.113.9:7444")];
        let found = looked_for(&new);
        assert_eq!(found, [vec![new, old.clone()], vec![old.clone()]]);
        // The site has published this address meanwhile.
        assert_eq!(looked_for(&old), [[old.clone()], [old]]);
    }

    #[test]
    fn who_came_back_under_another_replica_id_is_taken_for_it_whoever_tells() {
        let known = [member(1), member(2)];
        let again = Member {
            replica: 9,
            ..member(2)
        };
        let told = news(&known, vec![member(1), again.clone(), member(3)]);
        assert_eq!(told, [again.clone(), member(3)]);
        let members = merged(&known, told, &BTreeMap::new());
        assert_eq!(members, [member(1), again, member(3)]);
        assert_eq!(news(&members, known.to_vec()), []);
    }
}
