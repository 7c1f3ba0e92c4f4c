//! The records that the node keeps in the catalog, and their keys.
//!
//! API objects (Application, Placement, Event and Volume in a shard; Site and Node in the meta
//! group) are stored as canonical JSON under `PLURAL/NAMESPACE/NAME`. Other records are:
//!
//! - `assign/…`: the sites that run an application. The epoch of this entry fences them. Slot N
//!   of an application at several sites has `/N` behind that key, unless N is 0.
//! - `coordination/…`, `slots/…/N` and `bundles/…/DIGEST`: the other records of such an
//!   application.
//! - `objects/GROUP/PLURAL/NAMESPACE/NAME`: plain objects, in the shard of their Application.
//! - `frozen/NAMESPACE`: an adoption or a release that is under way.
//! - `customresourcedefinitions/PLURAL.GROUP`, in the meta group: the custom kinds of plain objects.
//! - `revisions/…`: the earlier manifests and overrides of an application.
//! - `founding-defaults`, in the meta group: the defaults for applications that a deletion restores.
//! - `level`, in the meta group: the level of the federation.
//! - `tombs/UID`: copies of a deleted application at sites that are away.
//! - `restored`: the revisions that a restore from a backup has lost.
//! - `members/…` and `tokens/…`, in the meta group: members and invitations.
//! - `leaving/NODE`, in the meta group: what still keeps a member from leaving.
//! - `departed/NODE`, in the meta group: a member that left.
//! - `audit/TIME-…`, and `refused/TIME-…` in the meta group: the audit trail.
//! - `usage/NAMESPACE` and `fence/NAMESPACE`: claims on the quotas of a namespace.
//! - `removed/NAMESPACE/UID`: a plain object that was removed, until its dependents have followed.
//! - `issuer-keys/ISSUER`, in the meta group: the signing keys of an OpenID provider.
//! - `gateways/NODE/BACKEND`, in the meta group: the gateway of a backend.
//! - `claims/…`, in the meta group: the holders of public host names and ports.
//! - `proofs/HOST`, in the meta group: the namespace that has proven a host name.
//! - `closed-since`, in the meta group: namespaces and sites that were created before it are open.
//! - `seals/NAMESPACE`, in the meta group, and `wholes/…`: what the holders of a sealed namespace
//!   have signed. Its roles and bindings are in the shard of its plain objects.
//! - `keys/NAMESPACE/NAME`: the key of an application's Secrets, wrapped for its holders.
//! - `savings/…`: the history of energy, carbon and cost.

pub use krake_model::assignment::{
    Assigned, AssignedCopy, CopyReport, Lease, ReportedState, Tombstone,
};
mod key;

use std::fmt::Display;

use krake_model::ids::{AppUid, NodeId};
use krake_model::kinds::{Storage, descriptor};
use krake_model::metric::PlacementDefaultsSpec;
use krake_model::several::{Bundle, Coordination, SlotNumber, SlotRecord};
use krake_model::{AppKey, DecisionRecord, GroupId, Member, Revision, Timestamp, plain};
use krake_savings::Day;
use krake_seal::keyring::Keyring;
use krake_seal::signed::Signed;
use krake_traffic::proofs::Proof;
use krake_workload::history::History;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

pub use self::key::{Home, Key, Prefix};

/// The value of a record does not have the form that its key promises.
#[derive(Debug, Error)]
#[error("the catalog's record `{key}` cannot be read")]
pub struct RecordError {
    key: String,
    source: serde_json::Error,
}

/// Reads a record.
///
/// # Errors
/// When the bytes are not the JSON of a `T`.
pub fn read<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, RecordError> {
    serde_json::from_slice(bytes).map_err(|source| RecordError {
        key: key.to_owned(),
        source,
    })
}

/// Encodes a record as canonical JSON: its keys are sorted, as in `serde_json`'s map.
///
/// # Panics
/// Never: the record types serialise to JSON.
pub fn write<T: Serialize>(value: &T) -> bytes::Bytes {
    let value = serde_json::to_value(value).unwrap_or(Value::Null);
    bytes::Bytes::from(value.to_string())
}

/// The meta group's key of the genesis record.
pub const GENESIS: &str = "genesis";
/// The meta group's key of the first defaults for applications. Older federations lack it.
pub const FOUNDING_DEFAULTS: &str = "founding-defaults";
/// The meta group's key of the next replica id.
pub const NEXT_REPLICA: &str = "next-replica";
/// The replica id of a member that has none. After a restore from a backup, the files of the other
/// members belong to an earlier incarnation, and each of them asks for a new id when it comes back.
pub const NO_REPLICA: u64 = 0;
/// The meta group's key of the admin token's hash.
pub const ADMIN_HASH: &str = "admin-token";
/// The meta group's key that says whether each socket is limited to its site. Absent: no.
pub const OPERATORS_LIMITED: &str = "operators-limited";
/// The meta group's key of the node whose socket is not limited with the others.
pub const TRUSTED_OPERATOR: &str = "trusted-operator";
/// The meta group's key that an upgrade to level 6 has created. Newer federations lack it.
pub const CLOSED_SINCE: &str = "closed-since";
/// The meta group's key of the public half of the federation's recovery key.
pub const RECOVERY_KEY: &str = "recovery-key";
/// A shard's key that asks each node to remove from its disk what was replaced up to this write.
pub const PURGE: &str = krake_consensus::PURGE_KEY;
/// Prefix of the proofs of host names.
pub const PROOFS: &str = "proofs/";
/// Prefix of Application objects.
pub const APPLICATIONS: &str = "applications/";
/// Prefix of members.
pub const MEMBERS: &str = "members/";
/// Prefix of invitations.
pub const TOKENS: &str = "tokens/";
/// Prefix of assignments.
pub const ASSIGN: &str = "assign/";
/// Prefix of plain objects.
pub const OBJECTS: &str = "objects/";
/// Prefix of Volume objects.
pub const VOLUMES: &str = "volumes/";
/// Prefix of Placement objects.
pub const PLACEMENTS: &str = "placements/";
/// Prefix of their newest `status.copies`.
pub const COPIES: &str = "copies/";
/// Prefix of tombstones.
pub const TOMBS: &str = "tombs/";
/// Prefix of what keeps members from leaving.
pub const LEAVING: &str = "leaving/";
/// Prefix of members that left.
pub const DEPARTED: &str = "departed/";
/// Each group's key of the [`Gap`]s in its revisions.
pub const RESTORED: &str = "restored";
/// Prefix of the audit records of requests that were carried out.
pub const AUDIT: &str = "audit/";
/// Prefix of the audit records of refused requests.
pub const REFUSED: &str = "refused/";
/// Prefix of the usage records of namespaces.
pub const USAGE: &str = "usage/";
/// Prefix of the keys that settle claims on quotas.
pub const FENCE: &str = "fence/";
/// Prefix of the keys of OpenID providers.
pub const ISSUER_KEYS: &str = "issuer-keys/";
/// Prefix of gateways.
pub const GATEWAYS: &str = "gateways/";
/// Prefix of the claims to public host names and ports. The value of each is its holder.
pub const CLAIMS: &str = "claims/";
/// Prefix of the hourly values of sites, followed by `PLACE/DAY`.
pub const SAVINGS_DAYS: &str = "savings/days/";
/// Prefix of the times in which applications ran, followed by `NAMESPACE/NAME/START/PLACE`.
pub const SAVINGS_RUNS: &str = "savings/runs/";
/// Prefix of the watts of sites that have set any, followed by the site's name.
pub const SAVINGS_WATTS: &str = "savings/watts/";
/// Prefix of the keys of applications' Secrets.
pub const KEYS: &str = "keys/";
/// Prefix of the seals of namespaces.
pub const SEALS: &str = "seals/";
/// Prefix of the wholes of sealed applications.
pub const WHOLES: &str = "wholes/";

macro_rules! places {
    ($($name:ident: $place:ident<$record:ty> = $home:expr, $text:ident;)*) => {$(
        #[doc = concat!("The place and type of [`", stringify!($text), "`].")]
        pub fn $name() -> $place<$record> {
            $place::new($home, $text)
        }
    )*};
}

places! {
    admin_hash: Key<String> = Home::META, ADMIN_HASH;
    founding_defaults: Key<PlacementDefaultsSpec> = Home::META, FOUNDING_DEFAULTS;
    next_replica: Key<u64> = Home::META, NEXT_REPLICA;
    operators_limited: Key<bool> = Home::META, OPERATORS_LIMITED;
    trusted_operator: Key<NodeId> = Home::META, TRUSTED_OPERATOR;
    closed_since: Key<bool> = Home::META, CLOSED_SINCE;
    recovery_key: Key<NodeId> = Home::META, RECOVERY_KEY;
    proofs: Prefix<Proof> = Some(Home::META), PROOFS;
    claims: Prefix<String> = Some(Home::META), CLAIMS;
    departed: Prefix<Departure> = Some(Home::META), DEPARTED;
    leaving: Prefix<Leaving> = Some(Home::META), LEAVING;
    members: Prefix<Member> = Some(Home::META), MEMBERS;
    tokens: Prefix<TokenRecord> = Some(Home::META), TOKENS;
    assignments: Prefix<Assigned> = None, ASSIGN;
    savings_days: Prefix<Day> = None, SAVINGS_DAYS;
    tombstones: Prefix<Tombstone> = None, TOMBS;
}

/// The place of [`PURGE`] in a shard. Only its revision counts.
pub fn purge_key(group: GroupId) -> Key<bool> {
    Key::new(Home::Group(group), PURGE)
}

/// Key of the seal of a namespace.
pub fn seal_key(namespace: &str) -> Key<Signed> {
    Key::new(Home::META, format!("{SEALS}{namespace}"))
}

/// Key of the keyring of an application.
pub fn keyring_key(app: &AppKey) -> Key<Keyring> {
    of_app(KEYS, app, "")
}

/// Key of the whole of a sealed application.
pub fn whole_key(app: &AppKey) -> Key<Signed> {
    of_app(WHOLES, app, "")
}

/// Key of the proof of a host name.
pub fn proof_key(host: &str) -> Key<Proof> {
    proofs().key(Home::META, host)
}

/// Key of a backend's gateway.
pub fn gateway_key(node: &NodeId, backend: &str) -> Key<GatewayRecord> {
    Key::new(Home::META, format!("{GATEWAYS}{node}/{backend}"))
}

/// Key of a member.
pub fn member_key(node: &NodeId) -> Key<Member> {
    Key::new(Home::META, format!("{MEMBERS}{node}"))
}

/// Key of what keeps a member from leaving.
pub fn leaving_key(node: &NodeId) -> Key<Leaving> {
    Key::new(Home::META, format!("{LEAVING}{node}"))
}

/// Key of a member that left.
pub fn departed_key(node: &NodeId) -> Key<Departure> {
    Key::new(Home::META, format!("{DEPARTED}{node}"))
}

/// Key of an invitation.
pub fn token_key(id: &[u8; 16]) -> Key<TokenRecord> {
    Key::new(Home::META, format!("{TOKENS}{}", hex::encode(id)))
}

/// Prefix of all API objects of a kind. The plural of a custom kind has a dot and its group behind
/// it, here and in [`object_key`].
pub fn kind_prefix(plural: &str) -> String {
    if let Some((plural, group)) = plural.split_once('.') {
        return format!("{OBJECTS}{group}/{plural}/");
    }
    match plain::kind_of_plural(plural).map(|kind| kind.group) {
        Some("") => format!("{OBJECTS}core/{plural}/"),
        Some(group) => format!("{OBJECTS}{group}/{plural}/"),
        None => format!("{plural}/"),
    }
}

/// The watts with which a site accounts requests.
pub fn savings_watts(site: &str) -> Key<krake_savings::Watts> {
    Key::new(
        Home::App(AppKey::new("", site)),
        format!("{SAVINGS_WATTS}{site}"),
    )
}

/// Key of an API object. `namespace` is empty for cluster-scoped kinds. Without a name, it is the
/// prefix of the objects in the namespace.
pub fn object_key(plural: &str, namespace: &str, name: &str) -> String {
    let prefix = kind_prefix(plural);
    if namespace.is_empty() {
        format!("{prefix}{name}")
    } else {
        format!("{prefix}{namespace}/{name}")
    }
}

/// An API object. The roles and bindings of a sealed namespace are in another group.
pub fn object(plural: &str, namespace: &str, name: &str) -> Key<Value> {
    let home = objects(plural, namespace).home;
    let home = home.unwrap_or_else(|| Home::App(app_of(namespace, name)));
    Key::new(home, object_key(plural, namespace, name))
}

/// The API objects of a kind in a namespace, or in all if that is empty.
pub fn objects(plural: &str, namespace: &str) -> Prefix<Value> {
    let home = match descriptor(plural).map(|kind| kind.storage) {
        Some(Storage::Federation | Storage::Rights) => Some(Home::META),
        Some(Storage::Application) => None,
        Some(Storage::Plain) | None => {
            (!namespace.is_empty()).then(|| Home::App(plain::app_of(namespace)))
        }
    };
    Prefix::new(home, object_key(plural, namespace, ""))
}

/// The prefix of the records of removed plain objects. Their value is an empty object.
pub const REMOVED: &str = "removed/";

/// The key that says that a plain object was removed. It is in the shard of that object.
pub fn removed_key(namespace: &str, uid: &str) -> String {
    format!("{REMOVED}{namespace}/{uid}")
}

/// The API group and the plural of the plain object with this key.
pub fn plain_resource(key: &str) -> Option<(&str, &str)> {
    let mut parts = key.strip_prefix(OBJECTS)?.split('/');
    let (group, plural) = (parts.next()?, parts.next()?);
    Some((if group == "core" { "" } else { group }, plural))
}

/// Whether this is the key of a plain object that clients write.
pub fn is_written(key: &str) -> bool {
    plain_resource(key).is_some_and(|(group, plural)| {
        plain::is_custom_group(group)
            || plain::kind_of_plural(plural).is_some_and(|kind| kind.is_written)
    })
}

/// The namespace and the name of the API object with this key. Cluster-scoped kinds have an empty
/// namespace.
pub fn object_names(key: &str) -> (String, String) {
    let plain = key
        .strip_prefix(OBJECTS)
        .and_then(|key| key.split_once('/'));
    let key = plain.map_or(key, |(_group, rest)| rest);
    let (_, names) = key.split_once('/').unwrap_or_default();
    let (namespace, name) = names.split_once('/').unwrap_or(("", names));
    (namespace.to_owned(), name.to_owned())
}

/// Key of an app's assignment.
pub fn assign_key(app: &AppKey) -> Key<Assigned> {
    of_app(ASSIGN, app, "")
}

/// Key of the assignment of a slot.
pub fn slot_assign_key(app: &AppKey, slot: SlotNumber) -> Key<Assigned> {
    match slot {
        0 => assign_key(app),
        _ => of_app(ASSIGN, app, &format!("/{slot}")),
    }
}

/// Key of what the coordinator of an application's slots has decided.
pub fn coordination_key(app: &AppKey) -> Key<Coordination> {
    of_app("coordination/", app, "")
}

/// Key of the status and decision of a slot. Without a number, it is the prefix of all slots.
pub fn slot_key(app: &AppKey, number: impl Display) -> Key<SlotRecord> {
    of_app("slots/", app, &format!("/{number}"))
}

/// Key of a bundle. Without a digest, it is the prefix of all bundles of the application.
pub fn bundle_key(app: &AppKey, digest: &str) -> Key<Bundle> {
    of_app("bundles/", app, &format!("/{digest}"))
}

/// Key of a Placement object.
pub fn placement_key(app: &AppKey) -> Key<Value> {
    of_app(PLACEMENTS, app, "")
}

/// Key of the copies of an application, if they have changed since its Placement was written. Each
/// write of the Placement deletes this record.
pub fn copies_key(app: &AppKey) -> Key<Vec<krake_model::application::CopyStatus>> {
    of_app(COPIES, app, "")
}

fn of_app<T>(prefix: &str, app: &AppKey, suffix: &str) -> Key<T> {
    let AppKey { namespace, name } = app;
    Key::new(
        Home::App(app.clone()),
        format!("{prefix}{namespace}/{name}{suffix}"),
    )
}

/// The application to which the key of an object or an assignment in a shard belongs.
pub fn app_of_key(key: &str) -> Option<AppKey> {
    let mut parts = key.split('/').skip(1);
    Some(app_of(parts.next()?, parts.next()?))
}

/// Key of an Application object.
pub fn app_key(app: &AppKey) -> Key<Value> {
    of_app(APPLICATIONS, app, "")
}

/// Key of the history of an application's manifests.
pub fn history_key(app: &AppKey) -> Key<History> {
    of_app("revisions/", app, "")
}

/// Prefix of the events or volumes of an application. Their names begin with its name and a dot.
pub fn prefix_of(plural: &str, app: &AppKey) -> String {
    format!("{plural}/{}/{}.", app.namespace, app.name)
}

/// The application to which an object of a shard belongs.
pub fn app_of(namespace: &str, name: &str) -> AppKey {
    AppKey::new(namespace, name.split_once('.').map_or(name, |(app, _)| app))
}

/// Key of a deleted app's tombstone.
pub fn tomb_key(app: &AppKey, uid: &AppUid) -> Key<Tombstone> {
    Key::new(Home::App(app.clone()), format!("{TOMBS}{uid}"))
}

/// The group that holds an app and everything that belongs to it.
pub fn group_of(app: &AppKey, shard_count: u16) -> GroupId {
    GroupId::of_shard(app.shard(shard_count))
}

/// Revisions of a group that were lost when it was restored from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last revision of the backup.
    pub after: Revision,
    /// Since the restore, no group gives a lower revision than this.
    pub until: Revision,
}

/// `status` of a Placement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlacementStatus {
    /// The copies, as in the application's status. The record at [`copies_key`] may have newer ones.
    pub copies: Vec<krake_model::application::CopyStatus>,
    /// The decision that chose its current place.
    pub decision: Option<DecisionRecord>,
    /// Earlier decisions, newest first, at most [`HISTORY_MAX`].
    pub history: Vec<DecisionSummary>,
}

/// One line of a placement's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DecisionSummary {
    /// The decision's id.
    pub id: String,
    /// The time of the decision.
    pub decided_at: Timestamp,
    /// Its outcome.
    pub outcome: krake_model::decision::Outcome,
    /// The chosen site.
    pub chosen: Option<String>,
    /// The site before.
    pub previous: Option<String>,
    /// The reason, for people.
    pub reason: String,
}

/// Earlier decisions that a placement keeps. Each new decision writes the whole object again, and
/// every node has it in memory, so the list is short.
pub const HISTORY_MAX: usize = 10;

impl From<&DecisionRecord> for DecisionSummary {
    fn from(record: &DecisionRecord) -> Self {
        Self {
            id: record.id.clone(),
            decided_at: record.decided_at,
            outcome: record.outcome,
            chosen: record.chosen.as_ref().map(ToString::to_string),
            previous: record.previous.as_ref().map(ToString::to_string),
            reason: record.reason.clone(),
        }
    }
}

/// What keeps a member from leaving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Leaving {
    /// What it waits for, as text for people.
    pub waits: String,
    /// Whether it waits only for its votes, which other members get now.
    pub gives_votes: bool,
}

/// A member that left. Its node id never comes back: a site that joins again gets a new one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Departure {
    /// The name of its site. Another site may have this name by now.
    pub site: String,
    /// When it left, by the clock of the meta group's leader.
    pub left_at: Timestamp,
    /// Whether it may still have copies of applications.
    pub forced: bool,
}

/// A gateway in the meta group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayRecord {
    /// What it offers.
    pub announcement: krake_traffic::routes::Announcement,
    /// Whether its node has not heard from it for a long time.
    pub silent: bool,
    /// Whether it has missed its last polls. It may only be restarting.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The namespaces that its backend admits. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub admitted: Vec<String>,
    /// Whether its backend takes part in transfers, or why not. `None`: its node has not said so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfers: Option<Result<(), String>>,
}

/// An invitation in the meta group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenRecord {
    /// When it expires.
    pub expires_at: Timestamp,
    /// The only site name it admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The site whose node made it.
    pub issuer: String,
    /// Its state.
    pub state: TokenState,
    /// The node that used it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_by: Option<String>,
}

/// The state of an invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TokenState {
    /// It can be used once.
    Open,
    /// It was used.
    Used,
    /// It was revoked.
    Revoked,
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Debug;

    use krake_fixtures::{NOON, member, node};
    use krake_model::Epoch;
    use krake_model::application::{CopyRole, CopyState, CopyStatus};
    use krake_model::decision::{
        Candidate, Filter, Outcome, Rejection, Target, Term, Trigger, Verdict,
    };
    use krake_model::resources::Resources;
    use serde_json::json;

    use super::*;

    /// The next version must be able to read these records, too.
    fn is<T: Serialize + DeserializeOwned + PartialEq + Debug>(record: &T, text: &Value) {
        let text = text.to_string();
        assert_eq!(std::str::from_utf8(&write(record)).unwrap(), text);
        assert_eq!(read::<T>("a record", text.as_bytes()).unwrap(), *record);
    }

    const NODE: &str = "12D3KooW9xCm2jWjNVrwh51SWCQBMYdMyeU3NpT85QhLVkF6PcNM";
    const TIME: &str = "2025-11-24T16:00:00.123Z";
    const UID: &str = "00000000-0000-0000-0000-000000000007";

    fn app_text() -> Value {
        json!({"namespace": "default", "name": "shop"})
    }

    fn target_text() -> Value {
        json!({"node": NODE, "site": "oslo", "backend": "default"})
    }

    fn epoch_text() -> Value {
        json!({"incarnation": 1, "term": 2, "index": 3})
    }

    fn uid() -> AppUid {
        AppUid::new(uuid::Uuid::from_u128(7))
    }

    fn app() -> AppKey {
        AppKey::new("default", "shop")
    }

    fn target() -> Target {
        Target {
            node: node(2),
            site: "oslo".to_owned(),
            backend: "default".to_owned(),
        }
    }

    fn services() -> BTreeMap<String, Vec<String>> {
        BTreeMap::from([("web".to_owned(), vec!["203.0.113.7:80".to_owned()])])
    }

    const EPOCH: Epoch = Epoch {
        incarnation: 1,
        term: 2,
        index: 3,
    };

    #[test]
    fn keys_are_sorted_whatever_their_order_in_the_type() {
        let record = json!({"b": 1, "a": {"d": 2, "c": 3}});
        assert_eq!(&write(&record)[..], br#"{"a":{"c":3,"d":2},"b":1}"#);
    }

    #[test]
    fn members_and_invitations_are_this_text() {
        is(
            &member(),
            &json!({
                "node": NODE,
                "replica": 3,
                "site": {
                    "name": "oslo",
                    "operator": "uio",
                    "location": {
                        "place": "Oslo", "country": "NO", "gridZone": "NO1",
                        "latitude": 59.5, "longitude": 10.75,
                    },
                    "labels": {"tier": "gold"},
                },
                "addresses": ["/ip4/10.0.0.1/tcp/4001"],
                "joinedAt": TIME,
            }),
        );
        let token = TokenRecord {
            expires_at: NOON,
            site: Some("oslo".to_owned()),
            issuer: "bergen".to_owned(),
            state: TokenState::Used,
            used_by: Some("somebody".to_owned()),
        };
        is(
            &token,
            &json!({
                "expiresAt": TIME, "site": "oslo", "issuer": "bergen",
                "state": "used", "usedBy": "somebody",
            }),
        );
        let open = TokenRecord {
            site: None,
            state: TokenState::Open,
            used_by: None,
            ..token
        };
        is(
            &open,
            &json!({"expiresAt": TIME, "issuer": "bergen", "state": "open"}),
        );
        is(&TokenState::Revoked, &json!("revoked"));
        let leaving = Leaving {
            waits: "a copy".to_owned(),
            gives_votes: true,
        };
        is(&leaving, &json!({"waits": "a copy", "givesVotes": true}));
        let departure = Departure {
            site: "oslo".to_owned(),
            left_at: NOON,
            forced: false,
        };
        is(
            &departure,
            &json!({"site": "oslo", "leftAt": TIME, "forced": false}),
        );
    }

    #[test]
    fn gaps_after_a_restore_are_this_text() {
        let gap = Gap {
            after: Revision::from_number(5),
            until: Revision::from_number(9),
        };
        is(&vec![gap], &json!([{"after": 5, "until": 9}]));
    }

    #[test]
    fn assignments_and_tombstones_are_this_text() {
        let copy = AssignedCopy {
            target: target(),
            role: CopyRole::Outgoing,
            since: NOON,
        };
        let assign = Assigned {
            copies: vec![copy],
            pending: Some(target()),
            ..Assigned::empty(uid(), app(), 4)
        };
        is(
            &assign,
            &json!({
                "uid": UID, "app": app_text(), "generation": 4,
                "copies": [{"target": target_text(), "role": "outgoing", "since": TIME}],
                "pending": target_text(),
            }),
        );
        let settled = Assigned {
            copies: Vec::new(),
            pending: None,
            ..assign
        };
        is(
            &settled,
            &json!({"uid": UID, "app": app_text(), "generation": 4, "copies": []}),
        );
        let at_rest = json!({"uid": UID, "app": app_text(), "generation": 4, "copies": []});
        let mut moving = Assigned {
            from_silent: true,
            back: Some(target()),
            replicas: BTreeMap::from([("Deployment/web".to_owned(), 8)]),
            lease: Some(Lease {
                run_millis: 1,
                stop_millis: 2,
                number: 3,
                is_new: false,
            }),
            ..settled
        };
        let mut text = at_rest;
        text["fromSilent"] = true.into();
        text["back"] = target_text();
        text["replicas"] = json!({"Deployment/web": 8});
        text["lease"] = json!({"runMillis": 1, "stopMillis": 2, "number": 3});
        is(&moving, &text);
        moving.carry_over.data_at = Some(target());
        moving.carry_over.completed.insert("0a".to_owned());
        text["legacy"] = json!({"dataAt": target_text(), "completed": ["0a"]});
        is(&moving, &text);
        let tombstone = Tombstone {
            uid: uid(),
            app: app(),
            targets: vec![target()],
            deleted_at: NOON,
            deletes_volumes: false,
            data: None,
        };
        is(
            &tombstone,
            &json!({
                "uid": UID, "app": app_text(), "targets": [target_text()], "deletedAt": TIME,
            }),
        );
    }

    #[test]
    fn reports_of_copies_are_this_text() {
        let report = CopyReport {
            jobs: Vec::new(),
            transfer: None,
            uid: uid(),
            app: app(),
            node: node(2),
            backend: "default".to_owned(),
            epoch: EPOCH,
            state: ReportedState::Degraded,
            ready: 1,
            wanted: 2,
            namespace: Some("krake-default".to_owned()),
            message: None,
            cause: None,
            warnings: Vec::new(),
            served: Vec::new(),
            awaits_gateway: false,
            services: BTreeMap::new(),
            retry_elsewhere: true,
            works: false,
            has_data: false,
            waits: false,
            claims: BTreeSet::new(),
            volumes: BTreeMap::new(),
            origin: None,
            daemons: BTreeMap::new(),
            objects: BTreeMap::new(),
            completed: BTreeSet::new(),
            unready: Vec::new(),
            replicas: BTreeMap::new(),
            ended: BTreeSet::new(),
            rollouts: BTreeMap::new(),
            schedules: BTreeMap::new(),
            is_parked: false,
            awaits_hooks: false,
        };
        is(
            &report,
            &json!({
                "uid": UID, "app": app_text(), "node": NODE, "backend": "default",
                "epoch": epoch_text(), "state": "Degraded", "ready": 1, "wanted": 2,
                "namespace": "krake-default", "message": null, "retryElsewhere": true,
            }),
        );
        let reached = CopyReport {
            state: ReportedState::Ready,
            namespace: None,
            services: services(),
            replicas: BTreeMap::from([("Deployment/web".to_owned(), 2)]),
            retry_elsewhere: false,
            ..report
        };
        is(
            &reached,
            &json!({
                "uid": UID, "app": app_text(), "node": NODE, "backend": "default",
                "epoch": epoch_text(), "state": "Ready", "ready": 1, "wanted": 2,
                "namespace": null, "message": null, "retryElsewhere": false,
                "services": {"web": ["203.0.113.7:80"]}, "replicas": {"Deployment/web": 2},
            }),
        );
        let waits = CopyReport {
            state: ReportedState::Failed,
            services: BTreeMap::new(),
            replicas: BTreeMap::new(),
            waits: true,
            ..reached
        };
        is(
            &waits,
            &json!({
                "uid": UID, "app": app_text(), "node": NODE, "backend": "default",
                "epoch": epoch_text(), "state": "Failed", "ready": 1, "wanted": 2,
                "namespace": null, "message": null, "retryElsewhere": false, "waits": true,
            }),
        );
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "one record with all of its fields")]
    fn placements_are_this_text() {
        let resources = Resources {
            cpu_millis: 1,
            memory_bytes: 2,
            pods: 3,
        };
        let candidate = Candidate {
            demand: None,
            warnings: Vec::new(),
            target: target(),
            verdict: Verdict::Filtered,
            score: None,
            stickiness: 0.0,
            home: None,
            terms: vec![Term {
                expected: None,
                metric: "carbon".to_owned(),
                raw: Some(21.5),
                normalized: 0.5,
                weight: 0.25,
                parts: Vec::new(),
            }],
            rejections: vec![Rejection {
                filter: Filter::Capacity,
                message: "full".to_owned(),
            }],
            report_age_ms: 12,
            wishes: Vec::new(),
            room_price: None,
            free: resources,
        };
        let decision = DecisionRecord {
            id: "d-1".to_owned(),
            app: app(),
            uid: Some(uid()),
            slot: None,
            generation: 4,
            decided_at: NOON,
            decided_by: "bergen".to_owned(),
            trigger: Trigger::SiteLost,
            outcome: Outcome::Moved,
            chosen: Some(target()),
            previous: None,
            reason: "lost".to_owned(),
            basis: None,
            weights: BTreeMap::from([("carbon".to_owned(), 0.25)]),
            stickiness: 0.125,
            min_gains: [].into(),
            needs: resources,
            required_kinds: vec!["apps/v1/Deployment".to_owned()],
            candidates: vec![candidate],
            others: std::collections::BTreeMap::new(),
        };
        let copy = CopyStatus {
            site: "oslo".to_owned(),
            backend: "default".to_owned(),
            namespace: None,
            role: CopyRole::Active,
            state: CopyState::Ready,
            ready: "1/1".to_owned(),
            message: None,
            cause: None,
            warnings: Vec::new(),
            served: Vec::new(),
            services: BTreeMap::new(),
            since: NOON,
            epoch: EPOCH,
            slot: None,
        };
        let reached = CopyStatus {
            role: CopyRole::Outgoing,
            services: services(),
            ..copy.clone()
        };
        let status = PlacementStatus {
            copies: vec![copy, reached],
            history: vec![DecisionSummary::from(&decision)],
            decision: Some(decision),
        };
        is(
            &status,
            &json!({
                "copies": [{
                    "site": "oslo", "backend": "default", "role": "active", "state": "Ready",
                    "ready": "1/1", "since": TIME, "epoch": epoch_text(),
                }, {
                    "site": "oslo", "backend": "default", "role": "outgoing", "state": "Ready",
                    "ready": "1/1", "since": TIME, "epoch": epoch_text(),
                    "services": {"web": ["203.0.113.7:80"]},
                }],
                "history": [{
                    "id": "d-1", "decidedAt": TIME, "outcome": "Moved",
                    "chosen": "oslo", "previous": null, "reason": "lost",
                }],
                "decision": {
                    "id": "d-1", "app": app_text(), "uid": UID, "generation": 4,
                    "decidedAt": TIME, "decidedBy": "bergen",
                    "trigger": "SiteLost", "outcome": "Moved",
                    "chosen": target_text(), "previous": null, "reason": "lost",
                    "weights": {"carbon": 0.25}, "stickiness": 0.125,
                    "needs": {"cpuMillis": 1, "memoryBytes": 2, "pods": 3},
                    "requiredKinds": ["apps/v1/Deployment"],
                    "candidates": [{
                        "target": target_text(), "verdict": "Filtered",
                        "score": null, "stickiness": 0.0,
                        "terms": [
                            {"metric": "carbon", "raw": 21.5, "normalized": 0.5, "weight": 0.25},
                        ],
                        "rejections": [{"filter": "Capacity", "message": "full"}],
                        "reportAgeMs": 12,
                        "free": {"cpuMillis": 1, "memoryBytes": 2, "pods": 3},
                    }],
                },
            }),
        );
    }
}
