//! What the other objects of a namespace add to the write of a plain object.

use krake_tests::Testnet;
use kube::api::Api;
use serde_json::json;

use crate::measure::median;
use crate::sealed::write;
use crate::{client, resource};

const SIZES: [usize; 2] = [10, 500];
const WRITES: usize = 500;

pub async fn run() {
    let net = Testnet::up(&["--sites=3"]);
    let client = client(&net.sites()[0].api_kubeconfig).await;
    let kind = resource("", "v1", "ConfigMap", "configmaps");
    let change = async |size: usize, number: usize| {
        let api = Api::namespaced_with(client.clone(), &format!("of-{size}"), &kind);
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("one-{}", number % size)},
            "data": {"value": format!("{number:0>500}")}});
        write(&api, &object).await.0
    };
    for size in SIZES {
        for number in 0..size {
            change(size, number).await;
        }
    }
    let mut times = [Vec::new(), Vec::new()];
    for number in WRITES..2 * WRITES {
        // Each goes first in turn, because a write leaves work behind.
        for side in [number % 2, 1 - number % 2] {
            times[side].push(change(SIZES[side], number).await);
        }
    }
    let [few, many] = times.map(median);
    println!(
        "| a write to a namespace with {SIZES:?} plain objects, ms; ratio (goal: 2) | {few:.1}, {many:.1}; {:.2} |",
        many / few
    );
}
