//! An application that needs a machine which only the worst of six sites has, compared with one that
//! runs anywhere.

use std::sync::Arc;
use std::time::Instant;

use krake_tests::Testnet;
use kube::api::Api;
use serde_json::json;

use super::measure::{median, spread};
use super::{Times, active, application, applications, apply, client, follow, is_running, until};

/// The site with the most carbon.
const WORST: &str = "warsaw";
const ROUNDS: usize = 20;

pub async fn run() {
    let net = Testnet::up(&["--kube", "real", "--sites", "6"]);
    let node = client(&net.sites()[0].api_kubeconfig).await;
    let api = Api::namespaced_with(node.clone(), "default", &applications());
    let ready = Times::default();
    follow(node.clone(), applications(), is_running, Arc::clone(&ready));
    // No report tells of labels of machines, so each better site is asked first.
    let selectors = [
        json!({}),
        json!({"kubernetes.io/hostname": format!("{WORST}-1")}),
    ];
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (kind, selector) in selectors.iter().enumerate() {
            let name = format!("machine-{round}-{kind}");
            let mut app = application(&name, &json!({}));
            app["spec"]["placement"] = json!({"weights": {"carbon": 1.0}});
            let pod = &mut app["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"];
            pod["nodeSelector"] = selector.clone();
            let start = Instant::now();
            apply(&node, &applications(), &app).await;
            let end = until(&name, || ready.lock().unwrap().get(&name).copied()).await;
            times[kind].push((end - start).as_secs_f64());
            let is_at_worst = active(&api.get(&name).await.unwrap()) == WORST;
            assert_eq!(is_at_worst, kind == 1, "{name}");
        }
    }
    let [anywhere, one] = times;
    let ratio = median(one.clone()) / median(anywhere.clone());
    for (what, times) in [("runs anywhere", anywhere), ("needs one machine", one)] {
        let times = spread(times);
        println!("| {what}: submitted to ready, s p50 / p95 / p99 / max, n={ROUNDS} | {times} |");
    }
    println!("| ratio of the medians | {ratio:.2} |");
}
