//! The demo moves with its data, and a site that leaves hands over the volumes of a Helm chart.

use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::json;

use crate::{App, FIRST, MACHINE, SOON, cluster, has_reason};

const OTHER: &str = "dresden";
/// Each of them has a volume of its own, and so a pair of movers.
const WRITERS: [&str; 3] = ["deployment/files", "store-0", "store-1"];

fn the_demo_moves_with_its_notes(net: &Testnet) {
    let app = App {
        net,
        namespace: "default",
        name: "diary",
    };
    app.runs_only_at(FIRST);
    succeeded(&ctl(
        net,
        &format!("move diary --to {OTHER} --copy-data --wait"),
    ));
    let notes = wait_for("the diary shows its notes", SOON, || {
        let notes = String::from_utf8(ctl(net, "logs diary").stdout).ok();
        notes.filter(|notes| notes.contains(&format!("started at {OTHER}")))
    });
    assert!(notes.contains(&format!("started at {FIRST}")), "{notes}");
}

#[test]
fn a_site_that_leaves_hands_over_all_volumes_of_a_chart() {
    let _alone = MACHINE.lock();
    let net = &Testnet::up(&[
        "--kube=containers",
        "--sites=2",
        "--shards=2",
        "--gateways",
        "--demo",
    ]);
    the_demo_moves_with_its_notes(net);

    let app = App {
        net,
        namespace: "logs",
        name: "objects",
    };
    succeeded(
        &node(net).apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": app.name, "namespace": app.namespace},
        "spec": {"source": {"namespace": {}}, "placement": {"home": [FIRST]},
            "migration": {"readyTimeout": "5m"}, "standby": {"every": "3s", "maxLoss": "10m"}}})),
    );
    succeeded(&Helm::Four.run(
        node(net),
        "install logs tests/system/data/chart -n logs --wait",
    ));
    app.runs_only_at(FIRST);
    app.until("has a standby", |status| has_reason(status, "Refreshed"));
    app.until("shows the size of its standby", |status| {
        status["standby"]["bytes"].as_u64() > Some(0)
    });
    let logs_at = |site| {
        WRITERS.map(|pod| {
            cluster(
                net,
                site,
                &format!("exec -n logs {pod} -c writer -- cat /data/log"),
            )
        })
    };
    let before = logs_at(FIRST);

    refused(
        &net.site(FIRST).node(&["leave"], SOON),
        &["logs/objects", OTHER],
    );
    succeeded(&net.site(FIRST).node(&["leave", "--yes"], SOON));
    app.runs_only_at(OTHER);
    let last_words = format!("stopped at {FIRST}\nstarted at {OTHER}\n");
    for (before, after) in before.iter().zip(logs_at(OTHER)) {
        assert!(
            after.starts_with(before) && after.contains(&last_words),
            "{before}\nbecame\n{after}"
        );
    }
    let kept = cluster(net, FIRST, "get pvc,pods -n logs -o name");
    assert_eq!(
        kept.matches("persistentvolumeclaim/").count(),
        WRITERS.len(),
        "{kept}"
    );
    wait_for("no mover is left", SOON, || {
        let movers = [FIRST, OTHER]
            .map(|site| cluster(net, site, "get pods -A -l krake.dev/transfer -o name"));
        movers.concat().is_empty().then_some(())
    });
}
