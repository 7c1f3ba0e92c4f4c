//! The warning about a new Ingress has a command that publishes it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::Command;
use std::time::Duration;

use krake_tests::{Testnet, kubectl, run_within, succeeded, wait_for};

const SOON: Duration = Duration::from_secs(60);

#[test]
fn the_printed_commands_publish_two_ingresses() {
    let net = Testnet::small(&["--sites", "1"]);
    let site = &net.sites()[0];
    let run = |line: &str| succeeded(&site.kubectl(&Vec::from_iter(line.split(' '))));
    let ingress = |name: &str| {
        run(&format!(
            "create ingress {name} --rule {name}.example.org/*={name}:80"
        ))
    };
    // YAML would read the second name as `false`.
    let warnings = ["web", "no"].map(|name| {
        run(&format!("create deployment {name} --image nginx:1"));
        run(&format!("expose deployment {name} --port 80"));
        ingress(name)
    });
    run("rollout status deployment web --timeout 60s");
    for warning in warnings {
        let (_, arguments) = warning.split_once(": kubectl ").expect(&warning);
        let line = format!("\"$0\" {}", arguments.lines().next().unwrap());
        let mut shell = Command::new("sh");
        shell.args(["-c", &line]).arg(kubectl());
        succeeded(&run_within(
            shell.env("KUBECONFIG", &site.api_kubeconfig),
            SOON,
        ));
    }
    wait_for("both hosts are served", SOON, || {
        let addresses = site.get(&["applications", "objects"])?["status"]["addresses"].to_string();
        (addresses.contains("web.example.org") && addresses.contains("no.example.org"))
            .then_some(())
    });
    run("delete ingress web");
    assert!(!ingress("web").contains("Warning"));
}
