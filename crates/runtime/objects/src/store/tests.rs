//! The store of a node that is alone.

use axum::body::Body;
use futures::StreamExt as _;
use krake_consensus::{Command, Config, Host, MemberInfo, Owner};
use krake_fixtures::{LIMIT, until};
use krake_kube_api::store::{Read, revision_of};
use krake_kube_api::{AdmitAll, Event, EventKind, FieldValidation, Registry, Service, Waiting};
use krake_model::{FederationId, NodeId};
use krake_node_catalog::clock::now;
use krake_node_federation::rpc::client::NoTransport;
use serde_json::json;

use super::*;

const SHARDS: u16 = 4;
const ALL: Scope<'_> = Scope {
    namespace: None,
    name: None,
    after: None,
    most: None,
};

struct Plain;

impl Overlay for Plain {
    fn add(&self, _: &str, _: &mut Value) {}
}

/// Counts the objects that are read.
#[derive(Default)]
struct Counting(AtomicU64);

impl Overlay for Counting {
    fn add(&self, _: &str, _: &mut Value) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Node {
    host: Host,
    store: Arc<CatalogStore>,
    _directory: tempfile::TempDir,
}

/// With a catalog that has no group yet.
async fn empty() -> Node {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("catalog");
    let node = NodeId::from_bytes([2; 32]);
    let owner = Owner {
        federation: FederationId::from_bytes([1; 32]),
        node,
    };
    krake_consensus::create(&path, owner).unwrap();
    let host = Host::start(&Config::new(owner, 1, path, 1), Arc::new(NoTransport), now).unwrap();
    host.set_members(vec![MemberInfo {
        replica: 1,
        node,
        operator: String::new(),
        grid_zone: String::new(),
        country: String::new(),
        alive: true,
        heard: true,
        steady: true,
        leaving: false,
        cordoned: false,
        far: false,
    }])
    .await;
    let catalog = Catalog::new(host.clone(), SHARDS);
    Node {
        host,
        store: CatalogStore::new(catalog, Arc::new(Plain)),
        _directory: directory,
    }
}

async fn founded() -> Node {
    let node = empty().await;
    let groups = Catalog::all_groups(SHARDS);
    node.host.bootstrap(groups).await.unwrap();
    node
}

fn kind(plural: &str) -> Kind {
    let all = krake_node_catalog::kinds::all().into_iter();
    all.filter(|kind| kind.group == "krake.dev")
        .find(|kind| kind.plural == plural)
        .unwrap()
}

fn app(name: &str) -> Value {
    json!({"metadata": {"namespace": "default", "name": name}})
}

fn service(store: Arc<CatalogStore>) -> Arc<Service> {
    Arc::new(Service {
        registry: Arc::new(Registry::new(krake_node_catalog::kinds::all())),
        store,
        admission: Arc::new(AdmitAll),
        version: Value::Null,
        field_validation: FieldValidation::Strict,
        waiting: Waiting::default(),
    })
}

/// The answer to a list or a watch of all applications.
async fn ask(service: &Arc<Service>, query: &str) -> Body {
    let request = http::Request::get(format!("/apis/krake.dev/v1/applications?{query}"));
    let answer = service.handle(request.body(Body::empty()).unwrap()).await;
    assert_eq!(answer.status(), 200, "{query}");
    answer.into_body()
}

/// The events that a watch gets when it continues from `revision`.
fn told(events: &EventLog, revision: u64) -> Vec<Event> {
    let position = events.position_after(revision).unwrap();
    match events.read(position, usize::MAX) {
        Read::Events(events, _) => events,
        Read::Gone => panic!("gone"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_does_not_repeat_what_a_local_list_had() {
    let node = founded().await;
    let (store, apps) = (&node.store, kind("applications"));
    let names = ["a", "b", "c", "d"];
    for name in names {
        store.create(&apps, app(name)).await.unwrap();
    }
    // No client watches, and none has asked for the newest state.
    let listed = until("a list of all", async || {
        let listed = store.list(&apps, ALL, Freshness::Any).await.unwrap();
        (listed.items.len() == names.len()).then_some(listed)
    })
    .await;
    let events = store.events(&apps, ALL);
    let _watching = events.newest();
    let later = store.create(&apps, app("later")).await.unwrap();
    let told = until("the event of a later write", async || {
        let told = told(events, listed.revision);
        let last = told.last()?.revision;
        (last == revision_of(&later)).then_some(told)
    })
    .await;
    assert_eq!(told.len(), 1, "{told:?}");
    assert_eq!(told[0].object.value()["metadata"]["name"], "later");
    let names = ("default".to_owned(), "later".to_owned());
    assert_eq!(*told[0].names, names);
}

#[tokio::test]
async fn a_local_list_works_before_any_revision_is_closed() {
    let node = founded().await;
    let apps = kind("applications");
    for name in ["a", "b"] {
        node.store.create(&apps, app(name)).await.unwrap();
    }
    // As after a restart.
    let again = CatalogStore::new(node.store.catalog.clone(), Arc::new(Plain));
    let listed = again.list(&apps, ALL, Freshness::Any).await.unwrap();
    assert_eq!(listed.items.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_watch_can_continue_from_revisions_of_other_records() {
    let node = founded().await;
    let (store, apps) = (&node.store, kind("applications"));
    let one = Scope {
        namespace: Some("default"),
        name: Some("a"),
        ..ALL
    };
    let logs = [ALL, one].map(|scope| store.events(&apps, scope));
    let _watching = logs.map(EventLog::newest);
    // It is not an object of the API, so it causes no event.
    let put = Operation::Put {
        key: "kv/default/b".to_owned(),
        value: bytes::Bytes::new(),
        expect: Expect::Any,
    };
    let written = store
        .propose(GroupId::of_shard(0), "b", vec![put], false)
        .await
        .unwrap();
    for log in logs {
        until("it is known", async || {
            (log.known_at(log.end()) >= written.number()).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_is_cut_off_between_the_deletions_of_a_command_misses_none() {
    let node = founded().await;
    let (store, kind) = (&node.store, kind("events"));
    let names = ["shop.1", "shop.2", "shop.3"];
    let mut scope = ALL;
    (scope.namespace, scope.name) = (Some("default"), Some(names[0]));
    let group = store.group(&kind, scope.namespace, names[0]);
    for name in names {
        store.create(&kind, app(name)).await.unwrap();
    }
    let deletions = names.map(|name| Operation::Delete {
        key: records::object_key("events", "default", name),
        expect: Expect::Present,
    });
    let deletions = Command::new(deletions.into());
    let deleted = node.host.propose(group, deletions, LIMIT).await.unwrap();
    let deleted = deleted.revision.number();
    let log = store.events(&kind, scope);
    let told = until("all are gone", async || {
        let gone = told(log, 0)
            .into_iter()
            .filter(|event| event.kind == EventKind::Deleted && event.resource.0 == kind.group);
        let gone: Vec<u64> = gone
            .map(|event| revision_of(&event.object.value()))
            .collect();
        (gone.len() == names.len()).then_some(gone)
    })
    .await;
    assert_eq!(told, [deleted - 1, deleted - 1, deleted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_without_a_replica_here_are_unknown_and_not_absent() {
    let node = empty().await;
    let (store, apps) = (&node.store, kind("applications"));
    let read = store.get(&apps, Some("default"), "a", Freshness::Any).await;
    assert_eq!(read.unwrap_err().code, 503);
    let listed = store.list(&apps, ALL, Freshness::Any).await;
    assert_eq!(listed.unwrap_err().code, 503);
    node.host
        .bootstrap(Catalog::all_groups(SHARDS))
        .await
        .unwrap();
    let read = store.get(&apps, Some("default"), "a", Freshness::Any).await;
    assert_eq!(read.unwrap_err().code, 404);
    let listed = store.list(&apps, ALL, Freshness::Any).await;
    assert!(listed.unwrap().items.is_empty());
}

/// docs/reference/catalog-api.md promises this, and krakectl relies on it.
#[test]
fn only_a_write_that_did_nothing_may_be_repeated() {
    let group = GroupId::META;
    let conflict = ProposeError::Conflict {
        key: "key".to_owned(),
        actual: None,
    };
    let newest = Revision::NONE;
    for (error, code, is_repeatable) in [
        (conflict, 409, false),
        (ProposeError::Timeout { group }, 503, false),
        (ProposeError::TooLarge { bytes: 2, limit: 1 }, 413, false),
        (ProposeError::Invalid("empty".to_owned()), 400, false),
        (ProposeError::Full { group, limit: 1 }, 413, false),
        (ProposeError::UnknownGroup { group }, 503, true),
        (ProposeError::Stopped, 503, false),
        (ProposeError::DiskFull, 503, false),
        (ProposeError::Forgotten { group, newest }, 503, false),
        (ProposeError::Busy { group }, 503, true),
    ] {
        let told = write_error(&error);
        let told = (told.code, told.retry_after.is_some());
        assert_eq!(told, (code, is_repeatable), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_write_starts_from_the_first_before_the_replica_has_it() {
    let node = founded().await;
    let kind = kind("applications");
    let size = async |freshness| {
        let found = node.store.get(&kind, Some("default"), "a", freshness).await;
        found.unwrap()["spec"]["size"].clone()
    };
    let mut object = app("a");
    object["spec"] = json!({"size": 1});
    let created = node.store.create(&kind, object).await.unwrap();
    assert_eq!(size(Freshness::Any).await, 1);
    let group = node.store.group(&kind, Some("default"), "a");
    let key = || records::object_key("applications", "default", "a");
    let mut newer = created.as_ref().clone();
    newer["spec"]["size"] = json!(2);
    let newer = Arc::new(newer);
    for (revision, expected) in [(revision_of(&created), 1), (u64::MAX, 2)] {
        let revision = Revision::from_number(revision);
        let ahead = &node.store.ahead;
        ahead.written(&node.store.catalog, key(), 100, group, revision, &newer);
        assert_eq!(size(Freshness::Any).await, expected);
        assert_eq!(size(Freshness::Latest).await, 1);
    }
    node.host.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_read_only_when_the_client_takes_them() {
    const APPS: usize = 40;
    let node = founded().await;
    for number in 0..APPS {
        let mut object = app(&format!("app-{number:02}"));
        // Far more than connections read ahead.
        object["spec"] = "x".repeat(50_000).into();
        let apps = kind("applications");
        node.store.create(&apps, object).await.unwrap();
    }
    let read = Arc::<Counting>::default();
    let store = CatalogStore::new(node.store.catalog.clone(), Arc::clone(&read) as _);
    let service = service(store);
    let begin = async |query: &str| {
        let before = read.0.load(Ordering::Relaxed);
        let mut body = ask(&service, query).await.into_data_stream();
        let first = body.next().await.unwrap().unwrap();
        let now = read.0.load(Ordering::Relaxed) - before;
        assert!((1..APPS as u64 / 2).contains(&now), "{query}: {now}");
        (first, body)
    };
    let (first, mut rest) = begin("resourceVersion=0").await;
    let mut text = first.to_vec();
    while let Some(part) = rest.next().await {
        text.extend(part.unwrap());
    }
    let list: Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(list["items"].as_array().unwrap().len(), APPS);
    let (first, _) = begin("resourceVersion=0&watch=true").await;
    let event: Value = serde_json::from_slice(&first).unwrap();
    assert_eq!(event["type"], "ADDED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_objects_that_a_watch_has_read_are_kept_for_the_next() {
    // Twice as many as a log keeps.
    const APPS: usize = 40;
    let node = founded().await;
    let read = Arc::<Counting>::default();
    let store = CatalogStore::new(node.store.catalog.clone(), Arc::clone(&read) as _);
    let apps = kind("applications");
    store.create(&apps, app("first")).await.unwrap();
    let listed = store.list(&apps, ALL, Freshness::Latest).await.unwrap();
    for number in 0..APPS {
        let mut object = app(&format!("app-{number:02}"));
        object["spec"] = "x".repeat(50_000).into();
        store.create(&apps, object).await.unwrap();
    }
    let service = service(store);
    let query = format!("watch=true&resourceVersion={}", listed.revision);
    let mut reads = Vec::new();
    for _ in 0..2 {
        let before = read.0.load(Ordering::Relaxed);
        let mut events = ask(&service, &query).await.into_data_stream();
        for _ in 0..APPS {
            let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
            event.unwrap().unwrap();
        }
        reads.push(read.0.load(Ordering::Relaxed) - before);
    }
    assert_eq!(reads[0], APPS as u64);
    assert!((1..reads[0]).contains(&reads[1]), "{reads:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_damaged_objects_is_not_the_last_one() {
    let node = founded().await;
    let (store, apps) = (&node.store, kind("applications"));
    let damaged = Operation::Put {
        key: records::object_key("applications", "default", "a"),
        value: bytes::Bytes::from_static(b"?"),
        expect: Expect::Absent,
    };
    let group = store.group(&apps, Some("default"), "a");
    store
        .propose(group, "a", vec![damaged], false)
        .await
        .unwrap();
    store.create(&apps, app("b")).await.unwrap();
    let service = service(Arc::clone(store));
    let page = async |query: &str| -> Value {
        let body = ask(&service, &format!("limit=1{query}")).await;
        let text = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        serde_json::from_slice(&text).unwrap()
    };
    let first = page("").await;
    assert_eq!(first["items"], json!([]));
    let rest = first["metadata"]["continue"].as_str().unwrap();
    let last = page(&format!("&continue={rest}")).await;
    assert_eq!(last["items"][0]["metadata"]["name"], "b");
    assert!(last["metadata"].get("continue").is_none(), "{last}");
}
