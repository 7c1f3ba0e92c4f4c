//! The example's training pauses with real containers, and continues from its checkpoint.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_model::keys::{DURATION, FINISH_WITHIN};
use krake_testnet::containers::IMAGE;
use krake_tests::grid::Grid;
use krake_tests::{Testnet, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(240);
const EXAMPLE: &str = include_str!("../../../examples/training.yaml");
/// The clusters cannot pull the example's image, so this script stands in for its program. It
/// cannot end before it has been stopped.
const TRAIN: &str = r#"trap 'exit 143' TERM
test -s /code/train.py || exit 1
if [ -e /work/checkpoint ]; then echo "continuing after $(cat /work/checkpoint)"; exit; fi
echo "epoch 1" >/work/checkpoint; echo saved
sleep inf & wait"#;

#[test]
fn the_training_of_the_example_pauses_and_continues_from_its_checkpoint() {
    let grid = Grid::clean();
    let [source, hour, metrics] = &grid.arguments();
    let net = Testnet::up(&["--kube=containers", "--sites=1", source, hour, metrics]);
    let node = &net.sites()[0];
    let kubectl = |line: &str| node.kubectl(&Vec::from_iter(line.split(' ')));
    let logs = |text: &str| {
        wait_for(&format!("the log has {text:?}"), SOON, || {
            let log = kubectl("logs -l job-name=mnist").stdout;
            String::from_utf8_lossy(&log).contains(text).then_some(())
        });
    };

    let mut items: Vec<Value> = serde_saphyr::from_multiple(EXAMPLE).unwrap();
    let job = items.last_mut().unwrap();
    job["metadata"]["annotations"][FINISH_WITHIN] = "15m".into();
    job["metadata"]["annotations"][DURATION] = "2m".into();
    // The pause must not count as a failure.
    job["spec"]["backoffLimit"] = 0.into();
    let container = &mut job["spec"]["template"]["spec"]["containers"][0];
    (container["image"], container["command"]) = (IMAGE.into(), json!(["sh", "-c", TRAIN]));
    container["resources"] = json!({"requests": {"cpu": "100m"}});
    succeeded(&node.kubectl_apply(&json!({"apiVersion": "v1", "kind": "List", "items": items})));
    logs("saved");

    grid.publish(30);
    wait_for("it pauses without a pod", SOON, || {
        let (app, pods) = (
            node.get(&["applications", "objects"])?,
            node.get(&["pods"])?,
        );
        (app["status"]["jobs"][0]["pauses"] == 1 && list(&pods, "items").is_empty()).then_some(())
    });
    grid.publish(0);
    succeeded(&kubectl(
        "wait --for=condition=complete job/mnist --timeout=200s",
    ));
    logs("continuing after epoch 1");
}
