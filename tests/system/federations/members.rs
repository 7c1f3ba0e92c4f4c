//! Members leave, are lost and removed, and join again while clients write. No write may be lost.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use krake_catalog_client::CatalogPool;
use krake_catalog_client::protocol::Freshness;
use krake_consensus::{Command, Expect, Operation};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

const SOON: Duration = Duration::from_secs(60);
/// Time limit for one operation of a client, including changes of the leader.
const PATIENCE: Duration = Duration::from_secs(20);
const WRITERS: usize = 4;
const APPS: [&str; 3] = ["shop", "blog", "wiki"];

fn node(site: &Site, arguments: &[&str]) -> Output {
    site.node(arguments, SOON)
}

fn app(name: &str) -> Value {
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"failover": {"detectAfter": "5s"}, "source": {"manifests": [
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"colour": "green"}},
        ]}},
    })
}

/// The site where an application runs, as `seen` knows it.
fn runs_at(seen: &Site, name: &str) -> Option<String> {
    let app = seen.get(&["applications", name])?;
    let copies = app["status"]["copies"].as_array()?;
    let active = copies.iter().find(|copy| copy["role"] == "active")?;
    let alone = copies.len() == 1 && active["state"] == "Ready";
    alone.then(|| active["site"].as_str().unwrap().to_owned())
}

fn is_there(site: &Site, name: &str) -> bool {
    let object = ["configmaps", name, "-n", "krake-default"];
    site.cluster_get(&object).is_some()
}

/// Writes to the keys of one writer. Returns the last acknowledged value of each.
async fn write(pool: CatalogPool, writer: usize, over: Arc<AtomicBool>, done: Arc<AtomicU64>) {
    let keys: Vec<String> = (0..8)
        .map(|key| format!("kv/test/{writer}-{key}"))
        .collect();
    let mut acknowledged = vec![0_u64; keys.len()];
    let mut tried = vec![0_u64; keys.len()];
    let mut turn = 0;
    let read = async |key: &String| {
        let group = pool.group_of(key).unwrap();
        let (entry, _) = pool
            .get(group, key, Freshness::Linearizable, SOON)
            .await
            .unwrap_or_else(|error| panic!("{key} cannot be read: {error}"));
        entry.map_or(0, |entry| {
            u64::from_le_bytes(entry.value[..].try_into().unwrap())
        })
    };
    while !over.load(Ordering::SeqCst) {
        let at = turn % keys.len();
        turn += 1;
        let value = tried[at] + 1;
        tried[at] = value;
        let group = pool.group_of(&keys[at]).unwrap();
        let command = Command::new(vec![Operation::Put {
            key: keys[at].clone(),
            value: Bytes::copy_from_slice(&value.to_le_bytes()),
            expect: Expect::Any,
        }]);
        if pool.write(group, &command, PATIENCE).await.is_ok() {
            acknowledged[at] = value;
            done.fetch_add(1, Ordering::SeqCst);
        }
        if turn % 5 == 0 {
            let found = read(&keys[at]).await;
            assert!(
                acknowledged[at] <= found && found <= tried[at],
                "{}: {} was acknowledged, {found} is there",
                keys[at],
                acknowledged[at]
            );
        }
    }
    for (at, key) in keys.iter().enumerate() {
        let found = read(key).await;
        assert!(
            acknowledged[at] <= found && found <= tried[at],
            "{key}: {} was acknowledged, {found} is there",
            acknowledged[at]
        );
    }
}

/// The members as `seen` knows them, if no group has a replica at any other node.
fn members(seen: &Site) -> Option<BTreeSet<String>> {
    let peers = seen.raw("/v1/consensus/peers");
    let peers: Value = serde_json::from_slice(&peers.stdout).ok()?;
    let name = |peer: &Value| peer["site"].as_str().unwrap().to_owned();
    let members: BTreeSet<String> = peers["peers"].as_array()?.iter().map(name).collect();
    let groups = seen.raw("/v1/consensus");
    let groups: Value = serde_json::from_slice(&groups.stdout).ok()?;
    let mut replicas = groups["groups"].as_array()?.iter().flat_map(|group| {
        let lists = [&group["voters"], &group["learners"]];
        lists.into_iter().filter_map(Value::as_array).flatten()
    });
    let known = replicas.all(|replica| members.contains(replica.as_str().unwrap()));
    known.then_some(members)
}

fn wait_for_members(seen: &Site, expected: &[&Site]) {
    let expected: BTreeSet<String> = expected.iter().map(|site| site.name.clone()).collect();
    wait_for("the members are those that there are", SOON, || {
        (members(seen)? == expected).then_some(())
    });
}

/// Changes an application through a node repeatedly, until the node accepts no more connections.
/// The node must answer every request that it has accepted, even when it is no longer a member and
/// gets no answers from others.
async fn write_until_it_stops(address: String, token: String) {
    for number in 0_u64.. {
        // The application's owner needs time for its own writes.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let change = json!({"metadata": {"annotations": {"number": number.to_string()}}});
        let change = change.to_string();
        // With `expect`, the node confirms that it has accepted the request before it works on it.
        let head = format!(
            "PATCH /apis/krake.dev/v1/namespaces/default/applications/shop HTTP/1.1\r\n\
             host: {address}\r\nauthorization: Bearer {token}\r\nexpect: 100-continue\r\n\
             content-type: application/merge-patch+json\r\ncontent-length: {}\r\n\r\n",
            change.len()
        );
        let Ok(mut stream) = TcpStream::connect(&address).await else {
            return;
        };
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let mut next_line = async || lines.next_line().await.ok().flatten().unwrap_or_default();
        let is_sent = writer.write_all(head.as_bytes()).await.is_ok();
        if !is_sent || next_line().await != "HTTP/1.1 100 Continue" {
            // The node may refuse a request that arrives during its shutdown.
            assert!(number > 0, "the node has not accepted the first request");
            continue;
        }
        writer.write_all(change.as_bytes()).await.unwrap();
        let [_, status] = [next_line().await, next_line().await];
        assert!(
            status.starts_with("HTTP/1.1 "),
            "request {number} got no answer"
        );
    }
}

/// Lets sites leave, be lost and join again, as members and clients see it. `net` has seven sites.
fn leave_and_join(net: &Testnet, goes_on: &dyn Fn(&str)) {
    let runtime = Handle::current();
    let [founder, second, third, fourth, fifth, more @ ..] = net.sites() else {
        panic!("five sites and more")
    };
    for name in APPS {
        succeeded(&fourth.apply(&app(name)));
    }
    for name in APPS {
        wait_for("the app runs", SOON, || runs_at(fourth, name));
    }
    for site in more {
        succeeded(&node(site, &["leave"]));
        goes_on("a site left");
    }
    // The founder leaves next: no other site depends on it. Its operator needs no one's consent.
    let asking: Vec<_> = (0..WRITERS)
        .map(|_| write_until_it_stops(founder.api_address().to_owned(), founder.token()))
        .map(|asking| runtime.spawn(asking))
        .collect();
    succeeded(&node(founder, &["leave"]));
    for asking in asking {
        runtime.block_on(asking).unwrap();
    }
    goes_on("the founder left");
    wait_for_members(second, &[second, third, fourth, fifth]);
    refused(&node(founder, &["run"]), &["left its federation"]);
    for name in APPS {
        let at = wait_for("the app runs", SOON, || runs_at(second, name));
        assert_ne!(at, founder.name);
        assert!(is_there(net.site(&at), name) && !is_there(founder, name));
    }

    // Another site is removed by a user of another node, through the API.
    let home = wait_for("the app runs", SOON, || runs_at(second, "shop"));
    let deleted = net.site(&home);
    let rest = [second, third, fourth, fifth];
    let seen = *rest.iter().find(|site| site.name != home).unwrap();
    seen.delete(&["sites", &home]);
    let rest: Vec<&Site> = rest.into_iter().filter(|site| site.name != home).collect();
    wait_for_members(seen, &rest);
    goes_on("a site was deleted");
    assert!(!is_there(deleted, "shop"));

    // One site is permanently lost. Its copies cannot be confirmed as deleted, so the site remains
    // until it is removed by force.
    let home = wait_for("the app runs", SOON, || runs_at(seen, "shop"));
    let seen = *rest.iter().find(|site| site.name != home).unwrap();
    net.run(&["chaos", "kill", &home, "--node-only"]);
    let delete = ["delete", "site", home.as_str()];
    succeeded(&net.krakectl(&delete));
    wait_for("the app runs elsewhere, and that is said", SOON, || {
        let site = seen.get(&["sites", &home])?;
        let waits = site["status"]["leaving"].as_str()?;
        let said = waits.contains("--force") && waits.contains("default/shop");
        let app = seen.get(&["applications", "shop"])?;
        let copies = app["status"]["copies"].as_array()?;
        let moved = copies
            .iter()
            .any(|copy| copy["role"] == "active" && copy["site"] != home.as_str());
        (said && moved && site["status"]["state"] == "Lost").then_some(())
    });
    succeeded(&net.krakectl(&[&delete[..], &["--force", "--wait"]].concat()));
    let rest: Vec<&Site> = rest.into_iter().filter(|site| site.name != home).collect();
    wait_for_members(seen, &rest);
    goes_on("a lost site was taken out");
    let lost = net.site(&home);
    assert!(
        is_there(lost, "shop"),
        "the lost site's copy could not be removed"
    );
    // Its node learns this when it returns, and reports it.
    let said = node(lost, &["run"]);
    assert!(succeeded(&said).contains("left the federation"));
    refused(&node(lost, &["run"]), &["krake-node join"]);

    // One more site leaves. The last one cannot leave.
    let [last, other] = rest[..] else {
        panic!("two sites")
    };
    succeeded(&node(other, &["leave"]));
    wait_for_members(last, &[last]);
    goes_on("one is left");
    refused(&node(last, &["leave"]), &["the last site cannot leave"]);
    for name in APPS {
        let at = wait_for("the app runs", SOON, || runs_at(last, name));
        assert_eq!(at, last.name);
    }

    // All sites join again with new identities, and clean up what they still had.
    let mut there = vec![last];
    for site in [lost, other, founder, deleted].into_iter().chain(more) {
        let token = net.krakectl(&["token", "create", "-o", "json"]);
        let token: Value = serde_json::from_slice(&token.stdout).unwrap();
        succeeded(&node(site, &["join", token["token"].as_str().unwrap()]));
        net.run(&["chaos", "restart", &site.name]);
        there.push(site);
        wait_for_members(site, &there);
        goes_on("a site joined again");
    }
    let at = wait_for("the app runs", SOON, || runs_at(lost, "shop"));
    wait_for("what it still had is gone or runs again", SOON, || {
        (is_there(lost, "shop") == (at == lost.name)).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_are_lost_and_join_again_while_clients_write() {
    let net = Arc::new(Testnet::up(&["--sites", "7"]));
    let endpoints = net.sites().iter().map(Site::catalog_endpoint);
    let pool = CatalogPool::connect(endpoints.collect()).await.unwrap();
    let (over, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (over, done) = (Arc::clone(&over), Arc::clone(&done));
            tokio::spawn(write(pool.clone(), writer, over, done))
        })
        .collect();
    let (changed, written) = (Arc::clone(&net), Arc::clone(&done));
    let changes = tokio::task::spawn_blocking(move || {
        let goes_on = |when: &str| {
            let before = written.load(Ordering::SeqCst);
            wait_for(&format!("writes after {when}"), SOON, || {
                (written.load(Ordering::SeqCst) > before + 20).then_some(())
            });
        };
        leave_and_join(&changed, &goes_on);
    });
    let changed = changes.await;
    over.store(true, Ordering::SeqCst);
    changed.unwrap();
    for writer in writers {
        writer.await.unwrap();
    }
    assert!(done.load(Ordering::SeqCst) > 500, "too little was written");
}
