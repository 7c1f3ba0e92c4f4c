//! Every namespace has the ServiceAccount `default`, and kubectl uses it as in a cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::{Testnet, succeeded, wait_for};

const PULL: &str = r#"patch serviceaccount default -p {"imagePullSecrets":[{"name":"registry"}]}"#;

#[test]
fn the_default_account_takes_a_pull_secret_and_goes_with_its_namespace() {
    let net = Testnet::small(&["--sites", "1"]);
    let site = &net.sites()[0];
    let run = |line: &str| {
        let words = Vec::from_iter(["-n", "shop"].into_iter().chain(line.split(' ')));
        let output = site.kubectl(&words);
        succeeded(&output);
        String::from_utf8(output.stdout).unwrap()
    };
    let secrets = || run("get serviceaccount default -o jsonpath={.imagePullSecrets[*].name}");
    run("create namespace shop");
    assert_eq!(run("get sa -o name"), "serviceaccount/default\n");
    assert!(run("get sa -A").contains("shop"));
    run("delete sa --all --timeout 30s");
    run(PULL);
    assert_eq!(secrets(), "registry");
    run("delete sa default --timeout 30s");
    assert_eq!(secrets(), "");

    run(PULL);
    run("create deployment web --image nginx:1");
    wait_for(
        "the site has the secret's name",
        Duration::from_secs(60),
        || {
            let accounts = site.cluster(&["get", "sa", "-A", "-o", "yaml"]);
            succeeded(&accounts)
                .contains("name: registry")
                .then_some(())
        },
    );
    run("delete deployment web");
    run("wait --for=delete application/objects --timeout 60s");
    assert_eq!(secrets(), "registry");
    run("delete namespace shop --timeout 60s");
    assert_eq!(secrets(), "");
}
