//! Makes a stored federation with the binaries of a release.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use krake_catalog_client::{CatalogPool, protocol};
use krake_consensus::{Command, Expect, Operation};
use krake_model::{GroupId, Timestamp};
use krake_testnet::state::{Directory, State};
use krake_tests::apps::{node, runs_only_at, until};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use super::content::{self, app, settings};
use super::shown::{self, pool};
use super::{SHARDS, SHOWN, SOON, batches, jobs, now, sealed, standby, work};

/// Ports above the system's range for outgoing connections, so that no other test uses them. The
/// stored nodes try their old addresses, too. They listen on new ports, so tests can run in
/// parallel.
const PORTS: std::ops::Range<u16> = 65_501..65_510;
/// The same for the links between gateways.
const LINK_PORTS: std::ops::Range<u16> = 65_510..65_513;
/// The size of a log after which a group makes a snapshot is 8 MiB. This many values are larger.
const VALUES: usize = 160;
const VALUE_BYTES: usize = 60_000;
/// So many entries before a snapshot stay in the log. The large values must not be among them.
const KEPT: usize = 250;
/// The length of an hour at first.
pub(super) const SHORT_HOUR: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_secs(3600);
/// The setting with the source of the forecast.
const SOURCES: &str = "metric_sources";

/// Changes the testnet's state for its next start.
fn configure<T>(net: &Testnet, change: impl FnOnce(&mut State) -> T) {
    let directory = Directory::new(net.directory()).unwrap();
    directory.update(|state| Ok(change(state))).unwrap();
}

fn up(binaries: &Path) -> Testnet {
    let hour = SHORT_HOUR.as_secs();
    let settings = format!("--set testnet.hour={hour}s --set backends.mover_image=krake-node");
    // The testnet of 0.6.0 gives its gateways a certificate only with the demo, `shop`.
    let arguments = format!("--sites 3 --shards {SHARDS} --demo {settings}");
    let mut net = Testnet::up_from(binaries, &Vec::from_iter(arguments.split(' ')));
    node(&net).delete(&["applications", "shop"]);
    configure(&net, |state| {
        for (site, port) in state.sites.iter_mut().zip(LINK_PORTS) {
            site.gateway.as_mut().unwrap().link_port = port;
        }
    });
    net.start_again(&Vec::from_iter(PORTS));
    net
}

/// Waits until the sites have accounted some time, and returns the query for its report. They write
/// every five minutes, and a report leaves out the short hours before a restart.
fn account(net: &Testnet, since: Timestamp) -> String {
    let until = wait_for("some time is accounted", 12 * SOON, || {
        let report = net.sites()[0].raw(&format!("/v1/report?since={since}"));
        let report: Value = serde_json::from_slice(&report.stdout).ok()?;
        let has_energy = report["total"]["actual"]["energyKwh"].as_f64() > Some(0.0);
        let until = report["until"].as_str().filter(|_| has_energy);
        until.map(str::to_owned)
    });
    format!("since={since}&until={until}")
}

/// Restarts the testnet with short or real hours, and a forecast whose first hours are bad.
fn restart_with_forecast(net: &mut Testnet, hour: Duration, bad: i64) {
    let sources = jobs::publish_forecast(net, hour, bad);
    configure(net, |state| {
        state.settings.insert(SOURCES.to_owned(), sources);
        if hour == HOUR {
            state.settings.remove("testnet.hour");
        }
    });
    net.start_again(&[]);
}

async fn put(pool: &CatalogPool, key: &str, value: Bytes) {
    let group = pool.group_of(key).unwrap();
    let put = Operation::Put {
        key: key.to_owned(),
        value,
        expect: Expect::Any,
    };
    pool.write(group, &Command::new(vec![put]), SOON)
        .await
        .unwrap();
}

/// Writes records to every shard, and so much else that each of them makes a snapshot.
async fn fill(net: &Testnet) {
    let pool = pool(net).await;
    for number in 0..6 {
        let value = format!("value {number}");
        put(&pool, &format!("kv/stored/record-{number}"), value.into()).await;
    }
    for shard in 0..SHARDS {
        let mut keys = (0..).map(|number| format!("kv/filling/{number}"));
        let group = Some(GroupId::of_shard(shard));
        let key = keys
            .find(|key| protocol::group_of(key, SHARDS) == group)
            .unwrap();
        for _ in 0..VALUES {
            put(&pool, &key, vec![0; VALUE_BYTES].into()).await;
        }
        for _ in 0..KEPT {
            put(&pool, &key, Bytes::from_static(b"small")).await;
        }
    }
}

/// Deletes an application while its site is away, and returns all that the federation then shows.
async fn finish(net: &Testnet, period: &str) -> Value {
    let mut all = json!({"period": period, "objects": shown::objects(net).unwrap()});
    for (key, read) in shown::FEATURES {
        all[key] = wait_for(key, SOON, || read(net));
    }
    let objects = all["objects"].as_array_mut().unwrap();
    objects.retain(|object| object[0] != "paris" || object[2] == work::NIGHT.0);
    net.run(&["chaos", "kill", "paris"]);
    node(net).delete(&["applications", "leaves"]);
    all["catalog"] = wait_for("rest", SOON, || {
        let seen = shown::catalog(node(net))?;
        std::thread::sleep(Duration::from_secs(5));
        (shown::catalog(node(net))? == seen).then_some(seen)
    });
    all["records"] = shown::records(net).await;
    all["settings"] = shown::settings(net);
    all["further"] = shown::further(net, period).unwrap();
    assert!(all["further"]["savings"]["energyKwh"].as_f64() > Some(0.0));
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "makes a stored federation with the binaries of a release"]
async fn make() {
    let wanted = std::env::var("KRAKE_STORE").expect("KRAKE_STORE=DIRECTORY-OF-BINARIES:FILE");
    let (binaries, file) = wanted.split_once(':').unwrap();
    let mut net = up(Path::new(binaries));
    content::add_settings_and_a_lease(&net);
    restart_with_forecast(&mut net, SHORT_HOUR, 0);
    work::pause_a_job(&net);
    // Hours get their real length, so that no record expires in a test.
    restart_with_forecast(&mut net, HOUR, 24);
    let begun = now();
    for app in content::apps() {
        succeeded(&node(&net).apply(&app));
    }
    content::add_objects_slots_and_a_volume(&net);
    for name in ["web", "keeps", "once", "moves", "leaves", "exclusive"] {
        until(&net, name, "runs", |app| {
            app["status"]["phase"] == "Running"
        });
    }
    succeeded(&node(&net).apply(&app("moves", "stockholm", &[settings("moves")])));
    content::add_custom_kind(&net);
    content::add_defaults_and_https(&net);
    sealed::add(&net);
    fill(&net).await;
    runs_only_at(&net, "moves", "stockholm");

    standby::add(&net);
    jobs::add(&net);
    work::add(&net);
    batches::add(&net);
    let period = account(&net, begun);
    let all = finish(&net, &period).await;
    // Without the forecast, later nodes cannot compute the plans of the Jobs. They must read them.
    configure(&net, |state| state.settings.remove(SOURCES));
    std::fs::write(net.directory().join(SHOWN), format!("{all:#}")).unwrap();
    net.store(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file));
}
