//! A cluster that accepts connections, but does not answer.

use std::time::Instant;

use krake_tests::Testnet;
use krake_tests::apps::{app, deploy, runs_at};
use serde_json::json;

#[test]
fn the_time_in_which_a_call_to_a_cluster_hangs_counts_as_silence() {
    let net = Testnet::small(&["--sites", "3"]);
    let mut app = app("shop", "100m", "carbon");
    app["spec"]["failover"] = json!({"detectAfter": "12s"});
    deploy(&net, &app, "stockholm");
    let frozen = Instant::now();
    net.freeze_cluster("stockholm");
    runs_at(&net, "shop", "paris");
    let took = frozen.elapsed().as_secs_f64();
    // A call times out after 10 s. If the silence began only then, it would take more than 22 s.
    assert!((11.5..22.0).contains(&took), "{took} s");
    net.run(&["chaos", "kill", "stockholm", "--cluster-only"]);
}
