//! Helpers for tests of several modules: values of every format, and a node that is alone.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use krake_config::Config;
use krake_consensus::Host;
use krake_gossip::{Network, NetworkConfig};
use krake_model::member::Location;
use krake_model::{Genesis, Member, NodeId, SiteRecord, Timestamp};

use crate::catalog::Catalog;
use crate::clock::now;
use crate::datadir::DataDir;
use crate::federation::Federation;
use crate::membership::{catalog_path, info_of, joining, owner_of};
use crate::rpc::client::NoTransport;
use crate::rpc_server::NodeHandler;
use crate::sealed::Seals;

/// The longest time that a test waits for something. Bookmarks are the slowest.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// A fixed time.
pub(crate) const NOON: Timestamp = Timestamp::from_millis(1_764_000_000_123);

/// A node's defaults for applications.
pub(crate) const DEFAULTS: krake_spec::Defaults = krake_spec::Defaults {
    detect_after: LIMIT,
    ready_timeout: LIMIT,
    overlap: LIMIT,
    reschedule_interval: LIMIT,
    hold_for: LIMIT,
    max_metric_age: LIMIT,
};

pub(crate) fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

pub(crate) fn genesis() -> Genesis {
    Genesis {
        name: "krake".to_owned(),
        founder: node(1),
        shard_count: 16,
        metrics: BTreeMap::new(),
        weights: BTreeMap::new(),
        nonce: [7; 16],
    }
}

/// The assignment of the exclusive application `team/db` to oslo, which has this node.
pub(crate) fn exclusive_at(node: NodeId) -> crate::records::Assigned {
    let target = serde_json::json!({"node": node, "site": "oslo", "backend": "default"});
    let assign = serde_json::json!({
        "uid": uuid::Uuid::from_u128(7), "app": krake_model::AppKey::new("team", "db"), "generation": 1,
        "copies": [{"target": target, "role": "active", "since": NOON}], "back": target,
        "lease": {"runMillis": 1, "stopMillis": 2, "number": 3},
    });
    serde_json::from_value(assign).unwrap()
}

/// A member with every field set.
pub(crate) fn member() -> Member {
    Member {
        node: node(2),
        replica: 3,
        site: SiteRecord {
            name: "oslo".to_owned(),
            operator: "uio".to_owned(),
            location: Location {
                place: "Oslo".to_owned(),
                country: "NO".to_owned(),
                grid_zone: "NO1".to_owned(),
                latitude: 59.5,
                longitude: 10.75,
            },
            labels: BTreeMap::from([("tier".to_owned(), "gold".to_owned())]),
        },
        addresses: vec!["/ip4/10.0.0.1/tcp/4001".to_owned()],
        joined_at: NOON,
    }
}

/// Founds a federation with the single site `oslo`.
pub(crate) async fn found(directory: &Path) {
    let mut config = Config::default();
    config.node.data_dir = directory.to_owned();
    config.site.name = "oslo".to_owned();
    config.federation.shards = 2;
    joining::init(&config).await.unwrap();
}

/// Starts the catalog of a site that founded a federation, for the `boot`-th time. Its groups have
/// no leader yet.
pub(crate) async fn open(directory: &Path, boot: u64) -> Federation {
    open_with_host(directory, boot).await.0
}

/// The same, with the host of its replicas.
pub(crate) async fn open_with_host(directory: &Path, boot: u64) -> (Federation, Host) {
    let data = DataDir::open_existing(directory).unwrap();
    let (stored, genesis) = data.require_membership().unwrap();
    let identity = data.identity(rand::random).unwrap();
    let network = NetworkConfig {
        secret_key: *identity.seed(),
        federation: genesis.federation_id().unwrap(),
        listen: Vec::new(),
        connections_max: 1,
    };
    let network = Network::start(network, Arc::<NodeHandler>::default());
    let owner = owner_of(&genesis, identity.node()).unwrap();
    let config = krake_consensus::Config::new(owner, 1, catalog_path(&data), boot);
    let host = Host::start(&config, Arc::new(NoTransport), now).unwrap();
    let members = stored.members.iter().map(|member| info_of(member, true));
    host.set_members(members.collect()).await;
    let federation = Federation {
        catalog: Catalog::new(host.clone(), genesis.shard_count),
        network: network.await.unwrap(),
        genesis: Arc::new(genesis),
        own: identity.node(),
        site: "oslo".into(),
        lost_after: Duration::from_secs(15),
        sites: Arc::default(),
        judged: Arc::default(),
        giving_votes: Arc::default(),
        traffic: Arc::default(),
        seals: Arc::new(Seals::open(directory, &identity.seed(), BTreeMap::new()).unwrap()),
    };
    (federation, host)
}

/// A node that founded a federation and leads all its groups. Its files are in `directory`.
pub(crate) async fn alone(directory: &Path) -> Federation {
    alone_with_host(directory).await.0
}

/// The same, with the host of its replicas.
pub(crate) async fn alone_with_host(directory: &Path) -> (Federation, Host) {
    let data = directory.join("data");
    found(&data).await;
    let (federation, host) = open_with_host(&data, 2).await;
    let groups = Catalog::all_groups(federation.genesis.shard_count);
    federation.catalog.catch_up(&groups).await.unwrap();
    (federation, host)
}

/// Calls `found` again and again until it returns something.
pub(crate) async fn until<T>(what: &str, mut found: impl AsyncFnMut() -> Option<T>) -> T {
    let waits = async {
        loop {
            if let Some(found) = found().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(LIMIT, waits).await;
    waited.unwrap_or_else(|_| panic!("still not: {what}"))
}
