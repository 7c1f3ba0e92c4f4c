//! A federation that needs the machine for itself. Beside other tests, its nodes would get too
//! little CPU time, and leaders would change all the time.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

#[path = "../tests/support/mod.rs"]
mod support;

use krake_testnet::{Testnet, UpOptions};

use self::support::{left_behind, ready_at, until};

/// With more than twenty members, nodes exchange messages less often and most replicas have no
/// vote. The first members to join knew few of the others.
#[tokio::test(flavor = "multi_thread")]
async fn many_sites_on_one_machine_form_a_federation() {
    const SITES: usize = 21;
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("net");
    let mut options = UpOptions::new(&dir).sites(SITES).unwrap();
    options.shards = Some(4);
    options.demo = true;
    let testnet = Testnet::up(options).await.unwrap();
    let sites = testnet.sites().unwrap();
    assert_eq!(sites.len(), SITES);
    let last = testnet.client(&sites[SITES - 1].name).unwrap();
    let at = until("the last one sees the app", async || ready_at(&last).await).await;

    // A node without a vote can write and read like any other, also after a restart.
    let follower = sites.iter().rev().find(|site| site.name != at).unwrap();
    testnet.kill(&follower.name, true).await.unwrap();
    assert!(testnet.restart(&follower.name).await.unwrap());
    let client = testnet.client(&follower.name).unwrap();
    until("it has caught up", async || {
        ready_at(&client).await.filter(|site| *site == at)
    })
    .await;
    testnet.down().await.unwrap();
    assert_eq!(left_behind(&dir), Vec::<String>::new());
}
