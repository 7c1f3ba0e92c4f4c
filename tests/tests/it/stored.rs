//! Today's nodes open the data of earlier versions, and raise it to the level of the last release.
//!
//! `tests/stored/` has a federation of three sites for each such version, with everything that it
//! showed before it was stopped. The test sets the testnet's clock to that time, because tokens,
//! savings and the windows of Jobs expire.
//!
//! To store another version, add it to `versions!` below, and run this at its release commit:
//!
//! ```sh
//! KRAKE_STORE=/path/to/binaries:tests/stored/0.8.0.tar.xz \
//!     cargo test -p krake-tests --test it stored::make -- --ignored
//! ```
//!
//! That directory needs `krake-node`, `krake-testnet` and `krakectl` of the release. It must not be
//! the directory in which Cargo builds them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod batches;
mod content;
mod jobs;
mod make;
mod movers;
mod sealed;
mod shown;
mod standby;
mod work;

use std::path::Path;
use std::time::{Duration, Instant};

use krake_model::Timestamp;
use krake_node_catalog::level;
use krake_testnet::programs::ensure_programs;
use krake_testnet::progress::Progress;
use krake_tests::apps::ctl;
use krake_tests::{Testnet, succeeded};
use serde_json::Value;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stored");
const SOON: Duration = Duration::from_secs(60);
const SHARDS: u16 = 2;
/// The namespace with plain objects.
const PLAIN: &str = "plain";
/// The file with all that the old nodes showed, in the testnet's directory.
const SHOWN: &str = "shown.json";

/// Defines a test for each archive, and one that fails if an archive is not listed.
macro_rules! versions {
    ($($test:ident: $file:literal,)*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                opens_whole($file, |_| ()).await;
            }
        )*

        #[test]
        fn every_archive_has_a_test() {
            for entry in std::fs::read_dir(ARCHIVES).unwrap() {
                let name = entry.unwrap().file_name().into_string().unwrap();
                assert!([$($file),*].contains(&&*name), "add {name} to `versions!`");
            }
        }
    };
}

versions! {
    the_data_of_0_1_0_opens_whole: "0.1.0.tar.xz",
    the_data_of_0_4_0_opens_whole: "0.4.0.tar.xz",
    the_data_of_0_5_0_opens_whole: "0.5.0.tar.xz",
    the_data_of_0_6_0_opens_whole: "0.6.0.tar.xz",
    the_data_of_0_7_0_opens_whole: "0.7.0.tar.xz",
    the_data_of_0_8_0_opens_whole: "0.8.0.tar.xz",
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_0_8_0_stays_whole_when_the_upgrade_is_finished() {
    opens_whole("0.8.0.tar.xz", |net| {
        succeeded(&ctl(net, "status --wait"));
        let said = succeeded(&ctl(net, "upgrade finish"));
        let raised = format!("has level {} now", level::NEWEST);
        assert!(said.contains(&raised), "{said}");
    })
    .await;
}

/// The level of a stored federation, which each of its data directories names.
fn level_of(file: &Path) -> u32 {
    let (packed, mut archive) = (std::fs::read(file).unwrap(), Vec::new());
    lzma_rs::xz_decompress(&mut &packed[..], &mut archive).unwrap();
    let mut archive = tar::Archive::new(&archive[..]);
    let mut entries = archive.entries().unwrap().map(Result::unwrap);
    let version = entries.find(|entry| entry.path().unwrap().ends_with("data/VERSION"));
    let text = std::io::read_to_string(version.unwrap()).unwrap();
    text.trim().parse().unwrap()
}

#[test]
fn every_closed_level_has_a_stored_federation() {
    let files = std::fs::read_dir(ARCHIVES).unwrap();
    let stored = Vec::from_iter(files.map(|file| level_of(&file.unwrap().path())));
    for closed in level::FIRST..level::NEWEST {
        assert!(
            stored.contains(&closed),
            "store a federation of the last release with level {closed}"
        );
    }
}

/// Opens an archive, calls `meanwhile`, restarts the federation, and lets its work go on.
async fn opens_whole(file: &str, meanwhile: impl FnOnce(&Testnet)) {
    // Otherwise the testnet would do this, and note the time of the build with its shifted clock.
    ensure_programs(&Progress::default()).await.unwrap();
    let net = &Testnet::up_stored_at_its_time(&Path::new(ARCHIVES).join(file));
    for site in net.sites() {
        becomes("the level", &level::FLOOR.into(), || {
            let mut status: Value = serde_json::from_slice(&site.raw("/v1/status").stdout).ok()?;
            status["pause"].is_null().then(|| status["level"].take())
        });
    }
    let stored = std::fs::read(net.directory().join(SHOWN)).unwrap();
    let stored: Value = serde_json::from_slice(&stored).unwrap();
    is_as_stored(net, &stored).await;
    if stored.get("sealed").is_some() {
        sealed::user_changes_password(net, sealed::PASSWORD, "second");
    }
    meanwhile(net);
    // Unlike `start_again`, this keeps the gateways.
    net.run(&["down"]);
    net.run(&["up", "--detach"]);
    is_as_stored(net, &stored).await;
    if stored.get("sealed").is_some() {
        sealed::user_changes_password(net, "second", "third");
    }
    // This comes first, because its waiting Job soon gets all capacity that its site frees.
    if stored.get("batches").is_some() {
        batches::go_on(net);
    }
    if stored.get("jobs").is_some() {
        jobs::can_be_started(net);
    }
    if stored.get("work").is_some() {
        work::goes_on(net);
    }
    if let Some(stored) = stored.get("pods") {
        assert_eq!(shown::pods(net).unwrap()["services"], stored["services"]);
    }
    if let Some(stored) = stored.get("standby") {
        standby::can_be_used(net, stored);
    }
}

async fn is_as_stored(net: &Testnet, stored: &Value) {
    for site in net.sites() {
        let what = format!("the catalog at {}", site.name);
        becomes(&what, &stored["catalog"], || shown::catalog(site));
    }
    assert_eq!(shown::records(net).await, stored["records"]);
    // Version 0.1.0 has none.
    if let Some(settings) = stored.get("settings") {
        assert_eq!(shown::settings(net), *settings);
    }
    // Versions before 0.5.0 have none of this.
    if let Some(period) = stored["period"].as_str() {
        // The embedded clusters of earlier versions had no PersistentVolumes to rebind.
        let mut further = stored["further"].clone();
        for volume in further["volumes"].as_array_mut().unwrap() {
            volume[1]["canSetAside"] = volume[1]["bound"].clone();
        }
        // Their answers had no mark for a failed revision.
        for revision in further["revisions"]["revisions"].as_array_mut().unwrap() {
            revision["failed"] = false.into();
        }
        becomes("further", &further, || {
            let mut now = shown::further(net, period)?;
            if stored.get("work").is_some() && is_close(&now["savings"], &further["savings"]) {
                now["savings"] = further["savings"].clone();
            }
            Some(now)
        });
    }
    // The copy of the deleted application is removed at the site that was away.
    becomes("objects", &stored["objects"], || shown::objects(net));
    for (key, read) in shown::FEATURES {
        if let Some(stored) = stored.get(key) {
            becomes(key, stored, || read(net));
        }
    }
}

/// Whether no amount is below the stored one, or much above it. The sites of the last release
/// continue the account of their last hour, of which the stored period is a share. From now on, that
/// hour also counts the containers without requests.
fn is_close(amounts: &Value, stored: &Value) -> bool {
    stored.as_object().unwrap().iter().all(|(key, stored)| {
        let both = amounts[key].as_f64().zip(stored.as_f64());
        both.is_some_and(|(amount, stored)| (stored * 0.999..=stored * 1.25).contains(&amount))
    })
}

fn now() -> Timestamp {
    let passed = std::time::UNIX_EPOCH.elapsed().unwrap();
    Timestamp::from_millis(passed.as_millis().try_into().unwrap())
}

/// Waits until `read` returns the stored value. A failure shows both values.
fn becomes(what: &str, stored: &Value, read: impl Fn() -> Option<Value>) {
    let begun = Instant::now();
    loop {
        let now = read().unwrap_or_default();
        if now == *stored {
            return;
        }
        assert!(
            begun.elapsed() < SOON,
            "{what}: {now:#}\ninstead of {stored:#}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}
