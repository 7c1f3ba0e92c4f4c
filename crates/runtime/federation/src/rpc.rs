//! Requests between nodes, apart from consensus: one request, one reply, encoded with bincode.
//!
//! JSON values travel as JSON bytes, because bincode cannot decode them.

pub mod client;

use std::collections::BTreeSet;

use krake_model::codec::{self, CodecError};
use krake_model::member::SignedInvitation;
use krake_model::revision::Revision;
use krake_model::{AppKey, AppUid, Member, NodeId, Resources, SiteRecord, Timestamp};
use krake_node_catalog::records::Departure;
use krake_owner::exchange::Displace;
use krake_placement::exchange::{Leaver, Stake};
use krake_placement::queue::{Call, Standing, Ticket};
use krake_placement::trade::Terms;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
/// The largest size of a request or a reply. An application has at most 512 KiB.
const BYTES_MAX: usize = 2 * 1024 * 1024;

/// A request between members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// To a site: reserve capacity for an application.
    Reserve(Reserve),
    /// To an owner: JSON of [`krake_node_catalog::records::CopyReport`]s.
    Copies(Vec<Vec<u8>>),
    /// Never sent. It keeps the numbers of the later variants.
    Unused2,
    /// The same.
    Unused3,
    /// To any member: do its groups know that this node gives its votes away? The answer is
    /// [`Reply::Noted`].
    GivesVotes(NodeId),
    /// To any member, from a member that lost its catalog: give out a new replica id that replaces
    /// this one. If several members get the request, or one gets it twice, still only one id is
    /// given out.
    Replace(u64),
    /// To any member: list the members. The answer is [`Reply::MembersOf`].
    MembersOf,
    /// To a site: would it reserve this capacity now? The answer is that to [`Request::Reserve`],
    /// but nothing is reserved.
    AskRoom(Reserve),
    /// To a site: reserve this capacity on these terms.
    Bid(Reserve, Terms),
    /// To a site: give up a reservation.
    Release(Release),
    /// To a site: what the total score loses if these copies leave it. The answer is
    /// [`Reply::Noted`].
    Stakes(Vec<(AppUid, Stake)>),
    /// To an owner: what would it cost if this copy left its site? The answer is [`Reply::Cost`].
    Displace(Displace),
    /// To the owner of the first application: it has to leave for the second one. The answer is
    /// [`Reply::Noted`].
    Leave(AppKey, AppKey),
    /// To the owner of the first application: it need not leave for the second one. The answer is
    /// [`Reply::Noted`].
    Stay(AppKey, AppKey),
    /// To a site: which of its backends have all these claims for the application? The answer is
    /// [`Reply::Backends`].
    FindClaims(AppKey, Vec<String>),
    /// To a site: what is wrong with its backends? The answer is [`Reply::Findings`].
    CheckBackends,
    /// To a site: what is wrong with its gateways? The answer is [`Reply::Findings`]. Only for
    /// members that have a gateway.
    CheckGateways,
    /// Like [`Request::Bid`], for an application that must not share the site with these others of
    /// its namespace.
    BidApart(Reserve, Terms, Vec<String>),
    /// To a node: which is the highest level that its program knows? The answer is
    /// [`Reply::NewestLevel`].
    NewestLevel,
    /// To a site: what have its gateways counted for this application? The answer is
    /// [`Reply::Traffic`].
    AskTraffic(AppKey),
    /// To a holder of a sealed namespace: the JSON of a question. The answer is [`Reply::Sealed`].
    Sealed(Vec<u8>),
    /// To a node: which members does it reach only through a relay? The answer is
    /// [`Reply::Relayed`].
    Relayed,
    /// To a site: take this ticket into a queue, or renew it. A new one has the manifests as JSON.
    /// The answer is [`Reply::Standing`]. [`Request::Release`] returns it.
    Ticket(Ticket, Option<Vec<u8>>),
    /// To the owner of an application, from a site's queue. [`Reply::Noted`] says whether the owner
    /// acts on it.
    Call(AppKey, Call),
    /// Like [`Request::Reserve`], for a Job that comes only for the site's demand for power.
    ForDemand(Reserve),
    /// To a node: who answers at the public addresses of the asking site's gateways? The answer is
    /// [`Reply::Doubts`].
    TryGateways,
    /// To a site: what would change if it closed all namespaces? The answer is [`Reply::Closing`].
    AskClosing,
    /// To a site: does it keep namespaces apart? The answer is [`Reply::Tenancy`].
    CheckTenancy,
    /// To a node, at level 6: has its disk readable Secrets of this application, after the purge
    /// that was asked for at this revision? The answer is [`Reply::Purge`].
    AskPurge(AppKey, Revision),
    /// To a holder of an application's key: the JSON of what to encrypt or decrypt. The answer is
    /// [`Reply::Secrets`].
    Secrets(Vec<u8>),
}

/// A reply between members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The site holds the capacity until its deadline.
    Reserved,
    /// The site refuses.
    Refused {
        /// The reason for people, with the numbers.
        reason: String,
    },
    /// The reports were noted. For each of them, this says whether the node owns the application.
    /// It also answers [`Request::GivesVotes`].
    Noted(Vec<bool>),
    /// Never sent. It keeps the numbers of the later variants.
    Unused3,
    /// The request could not be understood or handled.
    Error {
        /// Why.
        message: String,
    },
    /// The member has a new replica id.
    Readmitted {
        /// The id, which the meta group has never given out before.
        replica: u64,
        /// All members, the requesting one included.
        members: Vec<Member>,
    },
    /// No id was given out, because the member's replica id is this one and not the one that it
    /// named.
    Replica(u64),
    /// The members that this node knows, and the incarnation.
    MembersOf {
        /// The incarnation of its meta group. `None`: it has no state of that group yet.
        incarnation: Option<u32>,
        /// All members.
        members: Vec<Member>,
    },
    /// The site's policy does not admit the application.
    Forbidden {
        /// The reason, for people.
        reason: String,
    },
    /// The site holds the capacity until its deadline, but these copies are still in it.
    IfTheseLeave(Vec<Leaver>),
    /// The site is busy, or too many applications have moved to it lately.
    Later,
    /// What it costs if a copy leaves. `None` if it cannot leave.
    Cost(Option<f64>),
    /// Names of backends.
    Backends(Vec<String>),
    /// Problems, each with what to do.
    Findings(Vec<(String, String)>),
    /// The highest level that the program of the node knows.
    NewestLevel(u32),
    /// JSON of the agent's `usage::Counted` for each gateway, by its name.
    Traffic(Vec<u8>),
    /// The JSON of a holder's answer.
    Sealed(Vec<u8>),
    /// The members that the node reaches only through a relay.
    Relayed(BTreeSet<NodeId>),
    /// What has become of a ticket.
    Standing(Standing),
    /// Whether each problem is certain, the problem, and what to do.
    Doubts(Vec<(bool, String, String)>),
    /// The JSON of the site's `Closing`.
    Closing(Vec<u8>),
    /// Problems, each with what to do, and what is known of each cluster's NetworkPolicies.
    Tenancy(Vec<(String, String)>, Vec<(String, String)>),
    /// How far the purge is.
    Purge(Purge),
    /// The JSON of the encrypted or decrypted objects.
    Secrets(Vec<u8>),
}

/// How far a site is with removing the readable Secrets of an application from its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purge {
    /// Its data directory has none.
    Purged,
    /// Its node has not finished.
    Pending,
    /// Its catalog is purged, but it still has a copy of the application, with Secrets.
    HasCopy,
    /// Only these directories are left. They have earlier catalogs, which its operator must remove.
    SetAside(Vec<String>),
    /// It has not answered. Never sent.
    Silent,
}

/// A request for capacity at a site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reserve {
    /// The app's identity.
    pub uid: AppUid,
    /// `namespace/name`, for messages.
    pub app: (String, String),
    /// The backend.
    pub backend: String,
    /// The resources that the application needs.
    pub needs: Resources,
    /// The Raft term of the owner. The site refuses an owner with an older term than the last one.
    pub term: u64,
    /// The app's generation.
    pub generation: i64,
    /// The manifests as JSON, which the site's policy admits or refuses.
    pub manifests: Vec<u8>,
}

/// A reservation that is given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The application's identity.
    pub uid: AppUid,
    /// The backend.
    pub backend: String,
    /// Copies that could not leave. The site does not choose them again soon.
    pub stuck: Vec<AppUid>,
}

/// A request from a node that need not be a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Knock {
    /// The first offer of a node of the last release, which is always too low.
    Join(Box<JoinRequest>),
    /// Asks whether this node has left. A member that was away may not know.
    Standing,
    /// Asks to join, with a level that the node knows.
    JoinAt(Box<JoinRequest>, u32),
    /// Asks whether the ports of a node that is about to join can be reached. The answer is
    /// [`JoinReply::Ports`].
    TryPorts(Box<PortTrial>),
}

/// The ports that a member is asked to try.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PortTrial {
    /// An invitation that can still be used.
    pub invitation: SignedInvitation,
    /// Each port as `HOST:PORT`, and whether it is for UDP.
    pub ports: Vec<(String, bool)>,
    /// What the asking node says at these ports.
    pub word: [u8; 16],
}

/// The data that a joining node sends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The invitation.
    pub invitation: SignedInvitation,
    /// The joining node.
    pub node: NodeId,
    /// Its site.
    pub site: SiteRecord,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Signature by `node` over [`krake_model::member::join_proof_bytes`], in halves.
    pub proof: [[u8; 32]; 2],
}

/// The answer to a [`Knock`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The node is a member now.
    Admitted {
        /// The encoded genesis record.
        genesis: Vec<u8>,
        /// Its Raft replica id.
        replica: u64,
        /// All members, itself included.
        members: Vec<Member>,
    },
    /// The node may not join.
    Refused {
        /// A stable code, such as `krake::token-used`.
        code: String,
        /// The reason, for people.
        message: String,
    },
    /// The node left the federation.
    Left(Departure),
    /// The node has not left, as far as this member knows.
    NotLeft,
    /// This member does not know the node.
    Unknown,
    /// The member's site, and for each port whether it has heard the word there.
    Ports(String, Vec<bool>),
}

impl JoinRequest {
    /// The encoded site and addresses, which the proof covers.
    ///
    /// # Errors
    /// When the site cannot be encoded.
    pub fn site_bytes(site: &SiteRecord, addresses: &[String]) -> Result<Vec<u8>, CodecError> {
        codec::encode(VERSION, &(site, addresses))
    }
}

/// Encodes a message.
///
/// # Errors
/// When it is too large.
pub fn encode<T: Serialize>(message: &T) -> Result<bytes::Bytes, CodecError> {
    codec::encode(VERSION, message).map(bytes::Bytes::from)
}

/// Decodes a message.
///
/// # Errors
/// When it is damaged, of another version, or too large.
pub fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    codec::decode(VERSION, bytes, BYTES_MAX)
}

/// The time until which a token is accepted: two minutes after its expiry, because the clocks of
/// nodes differ.
pub const fn accepted_until(expires_at: Timestamp) -> Timestamp {
    expires_at.plus_millis(2 * 60 * 1000)
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use krake_model::decision::Target;
    use krake_placement::swap::{Swaps, Vacancy};
    use krake_placement::trade::{Newcomer, Origin};
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::testing::{NOON, member, node};

    fn is<T: Serialize + DeserializeOwned + PartialEq + Debug>(message: &T, bytes: &str) {
        assert_eq!(hex::encode(encode(message).unwrap()), bytes, "{message:?}");
        let read: T = decode(&hex::decode(bytes).unwrap()).unwrap();
        assert_eq!(read, *message);
    }

    /// Nodes of two versions work together, so messages must not change under their version.
    #[test]
    fn requests_between_members_and_their_replies_are_these_bytes() {
        let reserve = Reserve {
            uid: AppUid::new(uuid::Uuid::from_u128(7)),
            app: ("default".to_owned(), "shop".to_owned()),
            backend: "b".to_owned(),
            needs: Resources {
                cpu_millis: 1,
                memory_bytes: 2,
                pods: 3,
            },
            term: 4,
            generation: 5,
            manifests: b"[]".to_vec(),
        };
        let fields = concat!(
            "10000000000000000000000000000000000000000000000707000000000000006465666175",
            "6c74040000000000000073686f7001000000000000006201000000000000000200000000000000030000",
            "00000000000400000000000000050000000000000002000000000000005b5d"
        );
        let bytes = format!("0100000000{fields}");
        is(&Request::Reserve(reserve.clone()), &bytes);
        is(
            &Request::AskRoom(reserve.clone()),
            &format!("0107000000{fields}"),
        );
        let reserve_of_exchange = reserve;
        is(
            &Request::Copies(vec![b"{}".to_vec()]),
            "0101000000010000000000000002000000000000007b7d",
        );
        is(
            &Request::GivesVotes(node(2)),
            "01040000000202020202020202020202020202020202020202020202020202020202020202",
        );
        is(&Request::Replace(3), "01050000000300000000000000");
        is(&Request::MembersOf, "0106000000");

        requests_of_exchanges(&reserve_of_exchange, fields);

        is(&Reply::Reserved, "0100000000");
        let reason = "no".to_owned();
        is(&Reply::Refused { reason }, "010100000002000000000000006e6f");
        is(
            &Reply::Noted(vec![true, false]),
            "010200000002000000000000000100",
        );
        let message = "no".to_owned();
        is(&Reply::Error { message }, "010400000002000000000000006e6f");
        let readmitted = Reply::Readmitted {
            replica: 4,
            members: Vec::new(),
        };
        is(&readmitted, "010500000004000000000000000000000000000000");
        is(&Reply::Replica(4), "01060000000400000000000000");
        let members = Reply::MembersOf {
            incarnation: Some(5),
            members: Vec::new(),
        };
        is(&members, "010700000001050000000000000000000000");
    }

    #[test]
    fn a_question_to_a_holder_and_its_reply_are_these_bytes() {
        is(&Request::Sealed(vec![7]), "0114000000010000000000000007");
        is(&Reply::Sealed(vec![7]), "0110000000010000000000000007");
    }

    #[test]
    fn the_question_about_a_purge_and_its_replies_are_these_bytes() {
        is(
            &Request::AskPurge(AppKey::new("a", "b"), Revision::NONE),
            "011c0000000100000000000000610100000000000000620000000000000000",
        );
        let aside = Purge::SetAside(vec!["a".to_owned()]);
        for (purge, bytes) in [
            (Purge::Purged, "00000000"),
            (Purge::Pending, "01000000"),
            (Purge::HasCopy, "02000000"),
            (aside, "030000000100000000000000010000000000000061"),
        ] {
            is(&Reply::Purge(purge), &format!("0116000000{bytes}"));
        }
    }

    #[test]
    fn the_question_about_traffic_and_its_reply_are_these_bytes() {
        is(
            &Request::AskTraffic(AppKey::new("a", "shop")),
            "0113000000010000000000000061040000000000000073686f70",
        );
        is(
            &Reply::Traffic(b"{}".to_vec()),
            "010f00000002000000000000007b7d",
        );
    }

    #[test]
    fn tickets_and_calls_are_these_bytes() {
        use krake_model::Epoch;
        use krake_placement::queue::{Position, Prospect, Rank, Turn};

        let (uid, app) = (AppUid::new(uuid::Uuid::from_u128(7)), AppKey::new("a", "b"));
        let [uid_bytes, app_bytes] = [
            "100000000000000000000000000000000000000000000007",
            "010000000000000061010000000000000062",
        ];
        let ticket = Ticket {
            uid,
            app: app.clone(),
            backend: "c".to_owned(),
            generation: 5,
            term: 4,
            needs: Resources {
                cpu_millis: 1,
                memory_bytes: 2,
                pods: 3,
            },
            rank: Rank {
                is_lost: true,
                priority: -1,
                created: Timestamp::from_millis(6),
            },
            may_reserve: false,
        };
        let fields = concat!(
            "01000000000000006305000000000000000400000000000000",
            "010000000000000002000000000000000300000000000000",
            "01ffffffffffffffff060000000000000000"
        );
        is(
            &Request::Ticket(ticket, Some(b"[]".to_vec())),
            &format!("0116000000{uid_bytes}{app_bytes}{fields}0102000000000000005b5d"),
        );
        let backend = "c".to_owned();
        is(
            &Request::Call(app.clone(), Call::Granted { uid, backend }),
            &format!("0117000000{app_bytes}00000000{uid_bytes}010000000000000063"),
        );
        let epoch = Epoch {
            incarnation: 1,
            term: 2,
            index: 3,
        };
        is(
            &Request::Call(app, Call::Preempted(epoch)),
            &format!("0117000000{app_bytes}010000000100000002000000000000000300000000000000"),
        );
        let queued = |prospect, turn| {
            Standing::Queued(Position {
                ahead: 9,
                prospect,
                turn,
            })
        };
        for (standing, bytes) in [
            (
                queued(Prospect::Blocked, Turn::Behind),
                "00000000090000000100000000000000",
            ),
            (
                queued(Prospect::Later, Turn::Head),
                "00000000090000000200000001000000",
            ),
            (
                queued(Prospect::Preempt, Turn::Reserved),
                "00000000090000000300000002000000",
            ),
            (Standing::Unknown, "01000000"),
            (Standing::Busy, "02000000"),
            (Standing::Full, "03000000"),
            (Standing::Never, "04000000"),
            (Standing::Refused, "05000000"),
            (
                Standing::Forbidden("a".to_owned()),
                "06000000010000000000000061",
            ),
        ] {
            is(&Reply::Standing(standing), &format!("0112000000{bytes}"));
        }
    }

    fn requests_of_exchanges(reserve: &Reserve, fields: &str) {
        let uid = "100000000000000000000000000000000000000000000007";
        let target = Target {
            node: node(2),
            site: "o".to_owned(),
            backend: "b".to_owned(),
        };
        let terms = Terms {
            budget: Some(0.5),
            reach: 1,
            is_agreed: false,
            is_for_demand: false,
            is_voluntary: true,
            vacancy: Some(Vacancy::new(&target, 2.0)),
            after: Some(reserve.uid),
        };
        is(
            &Request::Bid(reserve.clone(), terms),
            &format!("0108000000{fields}01000000000000e03f010001013b5045bc000000000000004001{uid}"),
        );
        let release = Release {
            uid: reserve.uid,
            backend: "b".to_owned(),
            stuck: vec![reserve.uid],
        };
        is(
            &Request::Release(release),
            &format!("0109000000{uid}0100000000000000620100000000000000{uid}"),
        );
        let stake = Stake {
            weight: 2.0,
            losses: [None, Some(0.5)],
            swaps: Swaps::NONE,
        };
        is(
            &Request::Stakes(vec![(reserve.uid, stake)]),
            &format!("010a0000000100000000000000{uid}00000000000000400001000000000000e03f00000000"),
        );
        let (shop, blog) = (AppKey::new("a", "shop"), AppKey::new("a", "blog"));
        let (one, other) = (
            "010000000000000061040000000000000073686f70",
            "0100000000000000610400000000000000626c6f67",
        );
        let leaver = Leaver {
            app: shop.clone(),
            uid: reserve.uid,
            weight: 2.0,
        };
        let displace = Displace {
            app: shop.clone(),
            uid: reserve.uid,
            site: target.clone(),
            newcomer: Newcomer {
                app: blog.clone(),
                budget: 0.5,
                reach: 1,
                origin: Some(Origin {
                    leaver: leaver.clone(),
                    site: target,
                }),
            },
        };
        let site = concat!(
            "0202020202020202020202020202020202020202020202020202020202020202",
            "01000000000000006f010000000000000062"
        );
        is(
            &Request::Displace(displace),
            &format!(
                "010b000000{one}{uid}{site}{other}000000000000e03f0101{one}{uid}0000000000000040{site}"
            ),
        );
        is(
            &Request::Leave(shop.clone(), blog.clone()),
            &format!("010c000000{one}{other}"),
        );
        is(
            &Request::Stay(shop, blog),
            &format!("010d000000{one}{other}"),
        );
        is(
            &Reply::IfTheseLeave(vec![leaver]),
            &format!("01090000000100000000000000{one}{uid}0000000000000040"),
        );
        is(&Reply::Later, "010a000000");
        is(&Reply::Cost(None), "010b00000000");
    }

    #[test]
    fn requests_of_other_nodes_and_their_replies_are_these_bytes() {
        let Member {
            node,
            site,
            addresses,
            ..
        } = member();
        assert_eq!(
            hex::encode(JoinRequest::site_bytes(&site, &addresses).unwrap()),
            concat!(
                "0104000000000000006f736c6f030000000000000075696f04000000000000004f736c6f020000000000",
                "00004e4f03000000000000004e4f310000000000c04d4000000000008025400100000000000000040000",
                "0000000000746965720400000000000000676f6c64010000000000000016000000000000002f6970342f",
                "31302e302e302e312f7463702f34303031"
            )
        );
        let request = JoinRequest {
            invitation: SignedInvitation {
                payload: vec![9],
                signature: [[1; 32], [2; 32]],
            },
            node,
            site,
            addresses,
            proof: [[3; 32], [4; 32]],
        };
        is(
            &Knock::Join(Box::new(request)),
            concat!(
                "010000000001000000000000000901010101010101010101010101010101010101010101010101010101",
                "010101010202020202020202020202020202020202020202020202020202020202020202020202020202",
                "020202020202020202020202020202020202020202020202020204000000000000006f736c6f03000000",
                "0000000075696f04000000000000004f736c6f02000000000000004e4f03000000000000004e4f310000",
                "000000c04d40000000000080254001000000000000000400000000000000746965720400000000000000",
                "676f6c64010000000000000016000000000000002f6970342f31302e302e302e312f7463702f34303031",
                "030303030303030303030303030303030303030303030303030303030303030304040404040404040404",
                "04040404040404040404040404040404040404040404"
            ),
        );
        is(&Knock::Standing, "0101000000");

        let admitted = JoinReply::Admitted {
            genesis: vec![9],
            replica: 4,
            members: Vec::new(),
        };
        is(
            &admitted,
            "010000000001000000000000000904000000000000000000000000000000",
        );
        let refused = JoinReply::Refused {
            code: "krake::left".to_owned(),
            message: "no".to_owned(),
        };
        is(
            &refused,
            "01010000000b000000000000006b72616b653a3a6c65667402000000000000006e6f",
        );
        let departure = Departure {
            site: "oslo".to_owned(),
            left_at: NOON,
            forced: true,
        };
        is(
            &JoinReply::Left(departure),
            "010200000004000000000000006f736c6f7be897b69a01000001",
        );
        is(&JoinReply::NotLeft, "0103000000");
        is(&JoinReply::Unknown, "0104000000");
    }

    #[test]
    fn messages_survive_the_wire_and_garbage_does_not() {
        let request = Request::Reserve(Reserve {
            uid: AppUid::new(uuid::Uuid::from_u128(7)),
            app: ("default".into(), "shop".into()),
            backend: "default".into(),
            needs: Resources {
                cpu_millis: 1,
                memory_bytes: 2,
                pods: 3,
            },
            term: 4,
            generation: 5,
            manifests: b"[]".to_vec(),
        });
        let bytes = encode(&request).unwrap();
        assert_eq!(decode::<Request>(&bytes).unwrap(), request);
        assert!(decode::<Request>(&bytes[..bytes.len() - 1]).is_err());
        assert!(decode::<Reply>(b"\x01\xff\xff\xff\xff").is_err());
    }
}
