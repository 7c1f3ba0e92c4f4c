//! Tests the catalog's own protocol with real nodes.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use krake_catalog_client::protocol::{
    self, Ask, Freshness, PATH, REQUEST_BYTES_MAX, Refusal, Reply, Request, Response, UNASKED,
};
use krake_catalog_client::{CatalogClient, CatalogError, CatalogPool, Endpoint};
use krake_consensus::{Command, Expect, Operation, ProposeError};
use krake_model::GroupId;
use krake_tests::{Site, Testnet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

/// Time limit for everything in these tests, also on a busy machine.
const SOON: Duration = Duration::from_secs(30);
const LARGE: usize = 64 * 1024;

fn put(key: &str, value: impl Into<Bytes>, expect: Expect) -> Operation {
    Operation::Put {
        key: key.to_owned(),
        value: value.into(),
        expect,
    }
}

fn by_socket(site: &Site) -> Endpoint {
    Endpoint::Unix(site.data_dir.join("api.sock"))
}

async fn connect(endpoint: Endpoint) -> CatalogClient {
    CatalogClient::connect(&endpoint).await.unwrap()
}

async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(SOON, work).await;
    done.unwrap_or_else(|_| panic!("waited too long for: {what}"))
}

/// `count` keys that belong to one shard.
fn keys_of(group: GroupId, shards: u16, count: usize) -> Vec<String> {
    let keys = (0..).map(|number| format!("kv/test/page-{number:04}"));
    keys.filter(|key| protocol::group_of(key, shards) == Some(group))
        .take(count)
        .collect()
}

async fn reads_writes_and_watches(net: &Testnet) {
    let [first, second, third] = net.sites() else {
        panic!("three sites")
    };
    let (first, second) = (
        connect(first.catalog_endpoint()).await,
        connect(by_socket(second)).await,
    );
    let third = connect(third.catalog_endpoint()).await;
    let key = "kv/test/one";
    let group = first.group_of(key).unwrap();
    let mut watch = third.watch(group, key, None).await.unwrap();

    let made = Command::new(vec![put(key, "1", Expect::Absent)]);
    let committed = first.write(group, made.clone()).await.unwrap();
    let (entry, revision) = second
        .get(group, key, Freshness::Linearizable)
        .await
        .unwrap();
    let entry = entry.unwrap();
    assert_eq!(
        (&*entry.value, entry.modified),
        (&b"1"[..], committed.revision)
    );
    assert!(revision >= committed.revision);
    assert_eq!(
        second.write(group, made).await.unwrap(),
        committed,
        "repeated, applied once"
    );

    let again = Command::new(vec![put(key, "2", Expect::Absent)]);
    let refused = second.write(group, again).await.unwrap_err();
    let conflict = ProposeError::Conflict {
        key: key.to_owned(),
        actual: Some(committed.revision),
    };
    assert!(
        matches!(&refused, CatalogError::Refused(Refusal::Write(error)) if *error == conflict),
        "{refused}"
    );
    let newer = Command::new(vec![put(key, "2", Expect::Revision(committed.revision))]);
    let newer = second.write(group, newer).await.unwrap();
    for (committed, value) in [(committed, "1"), (newer, "2")] {
        let event = within("an event", watch.next()).await.unwrap();
        assert_eq!(event.revision, committed.revision);
        assert_eq!(event.changes[0].key, key);
        let entry = event.changes[0].entry.as_ref().unwrap();
        assert_eq!(entry.value, value);
    }
    // The acknowledged value is there.
    let stale = third.get_stale(group, key).await.unwrap();
    assert_eq!(stale.entry.unwrap().modified, newer.revision);
    assert!(stale.revision >= newer.revision && stale.index >= newer.index);
    assert!(stale.age.unwrap() < SOON, "{:?}", stale.age);
    // A watch can continue at another node from the revision that the first node reported.
    let after = Some(committed.revision);
    let mut elsewhere = first.watch(group, key, after).await.unwrap();
    let event = within("an event", elsewhere.next()).await.unwrap();
    assert_eq!(event.revision, newer.revision);
    // A client sees its own write at any node.
    let own = Freshness::AtLeast(newer.revision);
    for client in [&first, &second, &third] {
        let (entry, _) = client.get(group, key, own).await.unwrap();
        assert_eq!(entry.unwrap().value, "2");
    }
    let (none, _) = third
        .get(group, "kv/test/none", Freshness::Linearizable)
        .await
        .unwrap();
    assert_eq!(none, None);
    let genesis = third.get(GroupId::META, "genesis", Freshness::Linearizable);
    assert!(genesis.await.unwrap().0.is_some(), "any key may be read");
    // A read can require all writes that were made anywhere before it.
    let (other, stranger) = (0..)
        .map(|number| format!("kv/test/{number}"))
        .map(|key| (first.group_of(&key).unwrap(), key))
        .find(|(other, _)| *other != group)
        .unwrap();
    let command = Command::new(vec![put(&stranger, "x", Expect::Any)]);
    let newest = first.write(other, command).await.unwrap();
    let seen = Freshness::AtLeast(newest.revision);
    assert!(third.get(group, "kv/test/one", seen).await.is_ok());
}

/// Records whose keys begin with the same name are in the same shard, and can be written
/// atomically.
async fn records_of_one_name_are_written_together(net: &Testnet) {
    let (first, second) = (&net.sites()[0], &net.sites()[1]);
    let first = connect(first.catalog_endpoint()).await;
    let second = connect(second.catalog_endpoint()).await;
    let (prefix, keys) = (
        "kv/test/account/",
        ["kv/test/account/a", "kv/test/account/b"],
    );
    let group = first.group_of(keys[0]).unwrap();
    let both = keys.map(|key| put(key, "1", Expect::Absent));
    let made = first.write(group, Command::new(both.into())).await.unwrap();
    // The writes take effect together, or not at all.
    let half = vec![
        put(keys[0], "2", Expect::Present),
        put(keys[1], "2", Expect::Absent),
    ];
    let refused = first.write(group, Command::new(half)).await.unwrap_err();
    let conflict = matches!(&refused, CatalogError::Refused(Refusal::Write(ProposeError::Conflict { key, .. })) if key == keys[1]);
    assert!(conflict, "{refused}");
    let seen = Freshness::AtLeast(made.revision);
    second.get(group, keys[0], seen).await.unwrap();
    let stale = second.list_stale(group, prefix, 1).await.unwrap();
    assert!(stale.index >= made.index && stale.age.unwrap() < SOON);
    let rest = second.next_page(stale.page.more.unwrap(), 1).await.unwrap();
    let listed = stale.page.entries.into_iter().chain(rest.entries);
    let listed: Vec<_> = listed
        .map(|(key, entry)| (key, entry.modified, entry.value))
        .collect();
    assert_eq!(
        listed,
        keys.map(|key| (key.to_owned(), made.revision, Bytes::from_static(b"1")))
    );
}

/// A watch receives bookmarks for changes that it does not select, and an error if it starts too
/// far back.
async fn bookmarks_and_the_end_of_memory(net: &Testnet) {
    /// Together with the existing commands, this is more than a node remembers for all groups.
    const COMMANDS: usize = 600;
    /// Number of concurrent commands.
    const TOGETHER: usize = 100;
    let value = Bytes::from(vec![7; LARGE]);
    let client = connect(net.sites()[0].catalog_endpoint()).await;
    let key = "kv/test/much";
    let group = client.group_of(key).unwrap();
    let mut watch = client.watch(group, "kv/nothing/", None).await.unwrap();
    let command = || Command::new(vec![put(key, value.clone(), Expect::Any)]);
    let first = client.write(group, command()).await.unwrap();
    let bookmark = within("a bookmark", watch.next()).await.unwrap();
    assert!(bookmark.changes.is_empty() && bookmark.revision >= first.revision);
    for _ in 0..COMMANDS / TOGETHER {
        let writes = (0..TOGETHER).map(|_| client.write(group, command()));
        futures::future::try_join_all(writes).await.unwrap();
    }
    let late = client.watch(group, key, Some(first.revision)).await;
    let gone = late.unwrap_err();
    let compacted = matches!(&gone, CatalogError::Refused(Refusal::Compacted { oldest }) if *oldest > first.revision);
    assert!(compacted, "{gone}");
}

async fn lists_in_pages(net: &Testnet) {
    let client = connect(by_socket(&net.sites()[1])).await;
    let group = GroupId::of_shard(5);
    let keys = keys_of(group, client.shards(), 25);
    let puts = keys.iter().map(|key| put(key, "x", Expect::Any)).collect();
    let committed = client.write(group, Command::new(puts)).await.unwrap();
    let page = client
        .list(group, "kv/test/page-", 10, Freshness::Linearizable)
        .await
        .unwrap();
    assert_eq!(page.revision, committed.revision);
    let (mut read, mut more) = (page.entries, page.more);
    // A list does not include writes that were made after it began.
    let delete = Operation::Delete {
        key: keys[20].clone(),
        expect: Expect::Present,
    };
    client
        .write(group, Command::new(vec![delete]))
        .await
        .unwrap();
    let first = more.unwrap();
    while let Some(list) = more {
        let page = client.next_page(list, 10).await.unwrap();
        assert_eq!(page.revision, committed.revision);
        assert!(page.entries.len() == 10 || page.more.is_none());
        read.extend(page.entries);
        more = page.more;
    }
    let read: Vec<String> = read.into_iter().map(|(key, _)| key).collect();
    assert_eq!(read, keys);
    let gone = client.next_page(first, 10).await.unwrap_err();
    assert!(
        matches!(gone, CatalogError::Refused(Refusal::ListGone)),
        "{gone}"
    );
}

async fn refusals(net: &Testnet) {
    let site = &net.sites()[0];
    for token in ["", "wrong"] {
        let endpoint = Endpoint::Tcp {
            address: site.api_address().to_owned(),
            token: token.to_owned(),
        };
        let error = CatalogClient::connect(&endpoint).await.unwrap_err();
        let denied = matches!(&error, CatalogError::Denied { status, .. } if *status == 401);
        assert!(denied, "{error}");
    }
    let plain = reqwest::Client::new().get(format!("{}{PATH}", site.api));
    let plain = plain.bearer_auth(site.token()).send().await.unwrap();
    assert_eq!(plain.status().as_u16(), 426);
    assert_eq!(plain.headers()["upgrade"], protocol::UPGRADE);

    let client = connect(site.catalog_endpoint()).await;
    for key in ["applications/default/shop", "assign/default/shop", "kv/one"] {
        assert!(client.group_of(key).is_err());
        let command = Command::new(vec![put(key, "x", Expect::Any)]);
        let error = client
            .write(GroupId::of_shard(1), command)
            .await
            .unwrap_err();
        let refused = matches!(&error, CatalogError::Refused(Refusal::NotWritable { .. }));
        assert!(refused, "{error}");
    }
    let unknown = client.get(GroupId::of_shard(99), "kv/a/b", Freshness::Stale);
    let error = unknown.await.unwrap_err();
    let refused = matches!(&error, CatalogError::Refused(Refusal::UnknownGroup { .. }));
    assert!(refused, "{error}");

    // The client refuses requests that are so large that the node would close the connection.
    let large = vec![7; REQUEST_BYTES_MAX];
    let command = Command::new(vec![put("kv/a/b", large, Expect::Any)]);
    let group = client.group_of("kv/a/b").unwrap();
    let error = client.write(group, command).await.unwrap_err();
    assert!(matches!(&error, CatalogError::Encode(_)), "{error}");
    assert!(client.get(group, "kv/a/b", Freshness::Stale).await.is_ok());
}

/// Sends the upgrade request by hand, and reads the welcome message.
async fn begin(
    stream: &mut (impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin),
    token: &str,
) {
    let request = format!(
        "GET {PATH} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nConnection: Upgrade\r\nUpgrade: krake-catalog/2\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(
        head.starts_with(b"HTTP/1.1 101 "),
        "{}",
        String::from_utf8_lossy(&head)
    );
    let welcome = next(stream).await.unwrap();
    assert!(matches!(welcome.reply, Reply::Welcome { shards: 16, .. }));
}

async fn next(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> Option<Response> {
    let length = protocol::read_length(stream, protocol::REPLY_BYTES_MAX)
        .await
        .unwrap()?;
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    Some(protocol::decode(&bytes).unwrap())
}

async fn garbage(net: &Testnet) {
    let site = &net.sites()[0];
    let mut huge = u32::MAX.to_le_bytes().to_vec();
    huge.extend([7; 1000]);
    let mut other_version = 5_u32.to_le_bytes().to_vec();
    other_version.extend([9; 5]);
    let mut damaged = 12_u32.to_le_bytes().to_vec();
    damaged.extend([2; 12]);
    let mut zero = Vec::new();
    let request = Request {
        number: UNASKED,
        ask: Ask::Unwatch { watch: 1 },
    };
    protocol::write_frame(&mut zero, &request).unwrap();
    for (bytes, says) in [
        (huge, "a frame has 1 to"),
        (other_version, "record version 9 is not supported"),
        (damaged, "damaged"),
        (zero, "numbered from 1"),
    ] {
        let mut stream = TcpStream::connect(site.api_address()).await.unwrap();
        begin(&mut stream, &site.token()).await;
        stream.write_all(&bytes).await.unwrap();
        let answer = within("the reason", next(&mut stream)).await.unwrap();
        assert_eq!(answer.number, UNASKED);
        let Reply::Refused(refusal) = answer.reply else {
            panic!("{answer:?}")
        };
        assert!(refusal.to_string().contains(says), "{refusal}");
        assert!(within("the end", next(&mut stream)).await.is_none());
    }
    // The node still works.
    let client = connect(site.catalog_endpoint()).await;
    let group = client.group_of("kv/test/after").unwrap();
    let command = Command::new(vec![put("kv/test/after", "x", Expect::Any)]);
    client.write(group, command).await.unwrap();
}

/// A client that sends many requests and reads no answers is told that the node is busy. It
/// receives every answer later.
async fn too_much_at_once(net: &Testnet) {
    const REQUESTS: u64 = 700;
    const WATCHES: u64 = 64;
    const EVENTS: u64 = 40;
    let site = &net.sites()[2];
    let key = "kv/test/large";
    let client = connect(by_socket(site)).await;
    let group = client.group_of(key).unwrap();
    let command = Command::new(vec![put(key, vec![7; LARGE], Expect::Any)]);
    client.write(group, command).await.unwrap();

    let mut stream = UnixStream::connect(site.data_dir.join("api.sock"))
        .await
        .unwrap();
    begin(&mut stream, "").await;
    // Unread answers block all later ones.
    let mut bytes = Vec::new();
    let watched = "kv/test/event";
    let group_watched = client.group_of(watched).unwrap();
    for number in REQUESTS + 1..=REQUESTS + WATCHES {
        let ask = Ask::Watch {
            group: group_watched,
            prefix: watched.to_owned(),
            after: None,
        };
        protocol::write_frame(&mut bytes, &Request { number, ask }).unwrap();
    }
    stream.write_all(&bytes).await.unwrap();
    let mut events = 0;
    for _ in 0..WATCHES {
        let answer = within("a watch", next(&mut stream)).await.unwrap();
        assert!(matches!(answer.reply, Reply::Watching { .. }));
    }
    for _ in 0..EVENTS {
        let command = Command::new(vec![put(watched, "x", Expect::Any)]);
        client.write(group_watched, command).await.unwrap();
    }
    let mut bytes = Vec::new();
    for number in 1..=REQUESTS {
        let (key, freshness) = (key.to_owned(), Freshness::Linearizable);
        let ask = Ask::Get {
            group,
            key,
            freshness,
        };
        protocol::write_frame(&mut bytes, &Request { number, ask }).unwrap();
    }
    stream.write_all(&bytes).await.unwrap();
    let (mut values, mut busy) = (0, 0);
    let mut numbers = std::collections::BTreeSet::new();
    while values + busy < REQUESTS || events < WATCHES * EVENTS {
        let answer = within("an answer", next(&mut stream)).await.unwrap();
        if let Reply::Changes { changes, .. } = &answer.reply {
            events += changes.len() as u64;
            continue;
        }
        assert!(numbers.insert(answer.number));
        match answer.reply {
            Reply::Value { entry, .. } => {
                assert_eq!(entry.unwrap().value.len(), LARGE);
                values += 1;
            }
            Reply::Refused(Refusal::Busy { retry_after_ms }) => {
                assert!(retry_after_ms > 0);
                busy += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(values >= 256 && busy > 0, "{values} values, {busy} busy");
}

/// A node that hangs keeps its connections open, and does not answer.
async fn a_pool_goes_on_while_a_node_hangs(net: &Testnet) {
    let endpoints = net.sites().iter().map(Site::catalog_endpoint);
    let pool = CatalogPool::connect(endpoints.collect()).await.unwrap();
    let key = "kv/test/hangs";
    let group = pool.group_of(key).unwrap();
    let command = Command::new(vec![put(key, "begun", Expect::Any)]);
    let begun = pool.write(group, &command, SOON).await.unwrap();
    let mut watch = pool.watch(group, key, Some(begun.revision));
    let mut write = async |value: &str| {
        let command = Command::new(vec![put(key, value.to_owned(), Expect::Any)]);
        let committed = pool.write(group, &command, SOON).await.unwrap();
        // There may be bookmarks in between.
        while within("the event", watch.next()).await.unwrap().revision < committed.revision {}
    };
    for site in net.sites() {
        net.run(&["chaos", "pause", &site.name]);
        write("while one hangs").await;
        write("and again").await;
        let newest = Freshness::Linearizable;
        let listed = pool.list(group, key, newest, SOON).await.unwrap();
        let values = listed
            .entries
            .iter()
            .map(|(key, entry)| (&**key, &*entry.value));
        assert!(values.eq([(key, &b"and again"[..])]));
        net.run(&["chaos", "resume", &site.name]);
    }
}

/// The pool's last known revision of a group may be older than everything that the group remembers.
async fn a_pool_writes_after_others_wrote_much(net: &Testnet) {
    const REMEMBERED: usize = 8192;
    let endpoints = || net.sites().iter().map(Site::catalog_endpoint).collect();
    let pool = CatalogPool::connect(endpoints()).await.unwrap();
    let others = CatalogPool::connect(endpoints()).await.unwrap();
    let key = "kv/test/much";
    let group = pool.group_of(key).unwrap();
    let write = async |pool: &CatalogPool, value: String| {
        let command = Command::new(vec![put(key, value, Expect::Any)]);
        pool.write(group, &command, SOON).await.unwrap()
    };
    write(&pool, "before".to_owned()).await;
    futures::stream::iter(0..=REMEMBERED)
        .for_each_concurrent(100, async |number| {
            write(&others, number.to_string()).await;
        })
        .await;
    let last = write(&pool, "after".to_owned()).await;
    let (entry, _) = others
        .get(group, key, Freshness::Linearizable, SOON)
        .await
        .unwrap();
    let entry = entry.unwrap();
    assert_eq!(
        (&*entry.value, entry.modified),
        (&b"after"[..], last.revision)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_keep_records_in_the_catalog() {
    let net = Testnet::up(&["--sites", "3"]);
    reads_writes_and_watches(&net).await;
    records_of_one_name_are_written_together(&net).await;
    bookmarks_and_the_end_of_memory(&net).await;
    lists_in_pages(&net).await;
    refusals(&net).await;
    garbage(&net).await;
    too_much_at_once(&net).await;
    a_pool_writes_after_others_wrote_much(&net).await;
    a_pool_goes_on_while_a_node_hangs(&net).await;
}
