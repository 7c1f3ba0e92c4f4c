//! A thousand applications at once, on a quiet and on a busy machine: where they land first, and
//! how many bytes they write to the catalog.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use krake_catalog_client::CatalogClient;
use krake_model::GroupId;
use krake_model::assignment::Assigned;
use krake_tests::Testnet;
use tokio::task::JoinSet;

use super::builds::{Build, Busy};
use super::rest::{application, submit};

const APPS: usize = 1000;
/// The two best of three sites, and how many applications belong there. The best one is full then.
const BEST: [(&str, usize); 2] = [("stockholm", 480), ("paris", APPS - 480)];

/// What was written to the shards.
#[derive(Default)]
struct Written {
    /// The bytes of keys and values, by the first part of the key.
    bytes: BTreeMap<String, usize>,
    /// The first site of each application.
    sites: BTreeMap<String, String>,
}

async fn record(net: &Testnet, written: &Arc<Mutex<Written>>) -> (CatalogClient, JoinSet<()>) {
    let client = CatalogClient::connect(&net.sites()[0].catalog_endpoint())
        .await
        .unwrap();
    let mut tasks = JoinSet::new();
    for shard in 0..client.shards() {
        let watch = client.watch(GroupId::of_shard(shard), "", None).await;
        let (mut watch, written) = (watch.unwrap(), Arc::clone(written));
        tasks.spawn(async move {
            loop {
                for change in watch.next().await.unwrap().changes {
                    let value = change.entry.map(|entry| entry.value).unwrap_or_default();
                    let (kind, _) = change.key.split_once('/').unwrap_or_default();
                    let mut written = written.lock().unwrap();
                    *written.bytes.entry(kind.to_owned()).or_default() +=
                        change.key.len() + value.len();
                    if kind == "assign" {
                        let assign: Assigned = serde_json::from_slice(&value).unwrap();
                        let site = || assign.copies[0].target.site.clone();
                        written.sites.entry(change.key).or_insert_with(site);
                    }
                }
            }
        });
    }
    (client, tasks)
}

pub async fn run(before: Option<&Path>) {
    for busy in [0, 10] {
        for build in Build::all(before) {
            let (net, written) = (build.up("3"), Arc::default());
            let (_client, mut watches) = record(&net, &written).await;
            let load = Busy::on_each_core(busy);
            let (_, took) = submit(&net, "default", (0..APPS).map(application).collect()).await;
            drop(load);
            assert!(watches.try_join_next().is_none(), "a watch has ended");
            let Written { bytes, sites } = &*written.lock().unwrap();
            let count = |site: &str| sites.values().filter(|at| *at == site).count();
            let right: usize = BEST.map(|(site, most)| count(site).min(most)).iter().sum();
            eprintln!("bytes by kind of record: {bytes:?}");
            println!(
                "| {APPS} applications, {busy} busy processes a core, {}: at a worse site (goal: 0); KB written for each (goal: 9); s until all run | {}; {:.1}; {took:.1} |",
                build.name,
                APPS - right,
                bytes.values().sum::<usize>() as f64 / APPS as f64 / 1000.0,
            );
        }
    }
}
