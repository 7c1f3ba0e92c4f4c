//! What a seal adds to a write.

use std::time::Instant;

use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, succeeded};
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};

use crate::measure::median;
use crate::{application, applications, client, resource};

const ROUNDS: usize = 6;
/// The objects of each kind in a namespace. Each round writes all of them.
const OBJECTS: usize = 25;

/// Milliseconds of a server-side apply, and the object's version after it.
pub async fn write(api: &Api<DynamicObject>, object: &Value) -> (f64, Option<String>) {
    let (name, start) = (object["metadata"]["name"].as_str().unwrap(), Instant::now());
    let params = PatchParams::apply("krake-bench");
    let written = api
        .patch(name, &params, &Patch::Apply(object))
        .await
        .unwrap();
    (
        start.elapsed().as_secs_f64() * 1e3,
        written.metadata.resource_version,
    )
}

pub async fn run() {
    let net = Testnet::up(&["--sites=3"]);
    let (site, user) = (net.site("paris"), User::at(net.site("paris")));
    succeeded(&user.ctl(&format!(
        "seal sealed --to {}",
        holders(&net, &["paris", "stockholm"])
    )));
    let open = user.save(&format!("config kubeconfig --server {}", site.api), "open");
    let clients = [
        (client(&open).await, "open"),
        (client(&user.kubeconfig("sealed")).await, "sealed"),
    ];
    for kind in [resource("", "v1", "Secret", "secrets"), applications()] {
        let (mut times, mut revisions) = ([Vec::new(), Vec::new()], 0);
        for number in 0..ROUNDS * OBJECTS {
            let name = format!("one-{}", number % OBJECTS);
            let mut object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
                "stringData": {"password": format!("{number:0>1000}")}});
            let is_secret = kind.kind == "Secret";
            if !is_secret {
                let secret = std::mem::replace(&mut object, application(&name, &json!({})));
                object["spec"]["source"]["manifests"] = json!([secret]);
                object["metadata"] = json!({"name": name});
                object["spec"]["source"]["manifests"][0]["metadata"]["name"] =
                    format!("of-{name}").into();
            }
            // Each goes first in turn, because a write leaves work behind.
            for side in [number % 2, 1 - number % 2] {
                let (client, namespace) = &clients[side];
                let api = Api::namespaced_with(client.clone(), namespace, &kind);
                let (time, version) = write(&api, &object).await;
                times[side].push(time);
                if is_secret && number % OBJECTS == 0 {
                    revisions += usize::from(write(&api, &object).await.1 != version);
                }
            }
        }
        let [open, sealed] = times.map(median);
        let (kind, ratio) = (&kind.kind, sealed / open);
        println!("| {kind} | {open:.1} ms | {sealed:.1} ms | {ratio:.2} |");
        assert_eq!(revisions, 0, "applying the same object has made a revision");
    }
}
