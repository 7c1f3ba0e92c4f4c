//! A sealed namespace with a Secret, a Deployment that uses it, and the token of a user.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use krake_tests::apps::{app, node};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

use super::SOON;

pub(super) const NAMESPACE: &str = "vault";
/// The value in the Secret when it was stored.
pub(super) const PASSWORD: &str = "written by the release";
const HOLDERS: [&str; 2] = ["dresden", "stockholm"];
/// The file with the user's token, in the testnet's directory.
const TOKEN: &str = "vault.token";
const SECRETS: &str = "/api/v1/namespaces/vault/secrets";

pub(super) fn add(net: &Testnet) {
    let (user, holders) = (User::at(node(net)), holders(net, &HOLDERS));
    for (flags, file) in [
        (&*format!("--to {holders}"), "vault.recovery"),
        ("--token bea --role edit", TOKEN),
    ] {
        let saved = user.save(&format!("seal {NAMESPACE} {flags}"), file);
        std::fs::copy(saved, net.directory().join(file)).unwrap();
    }
    user.kubeconfig(NAMESPACE);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "login"},
        "stringData": {"password": PASSWORD}});
    succeeded(&user.request(Method::POST, SECRETS, Some(&secret)));
    let mut safe = app("safe", "100m", "carbon")["spec"]["source"]["manifests"][0].take();
    safe["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"secretRef": {"name": "login"}}]);
    let deployments = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments");
    succeeded(&user.request(Method::POST, &deployments, Some(&safe)));
    cluster_has(net, PASSWORD);
}

/// The namespace's application, once its newest version runs.
pub(super) fn shown(net: &Testnet) -> Option<Value> {
    let app = node(net).get(&["applications", "objects", "-n", NAMESPACE])?;
    let (metadata, status) = (&app["metadata"], &app["status"]);
    let copy = &status["copies"][0];
    (status["phase"] == "Running" && status["observedGeneration"] == metadata["generation"])
        .then(|| json!([metadata["uid"], copy["site"], copy["state"], copy["ready"]]))
}

fn cluster_has(net: &Testnet, password: &str) {
    wait_for(
        &format!("a holder's cluster has `{password}`"),
        SOON,
        || {
            let read = |site| {
                net.site(site)
                    .cluster_get(&["secrets", "login", "-n", NAMESPACE])
            };
            let secret = HOLDERS.into_iter().find_map(read)?;
            (secret["data"]["password"] == STANDARD.encode(password)).then_some(())
        },
    );
}

/// Reads and changes the Secret with the stored token. The administrator cannot read it.
pub(super) fn user_changes_password(net: &Testnet, old: &str, new: &str) {
    let (user, path) = (User::at(node(net)), format!("{SECRETS}/login"));
    let (url, token) = (node(net).api_address(), net.directory().join(TOKEN));
    succeeded(&user.ctl(&format!("login {url} --token-file {}", token.display())));
    user.kubeconfig(NAMESPACE);
    let secret = succeeded(&user.request(Method::GET, &path, None));
    assert!(secret.contains(&STANDARD.encode(old)), "{secret}");
    cluster_has(net, old);
    for site in net.sites() {
        refused(&site.raw(&path), &["sealed"]);
    }
    let patch = json!({"data": {"password": STANDARD.encode(new)}});
    succeeded(&user.request(Method::PATCH, &path, Some(&patch)));
    cluster_has(net, new);
}
