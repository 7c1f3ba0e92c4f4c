//! fabric8, the Java client of Spark, Flink and Jenkins, gets the same results at a node as at a
//! site's cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::{installed_or_conda, once, output_of};
use krake_testnet::progress::Progress;
use krake_tests::apps::ctl;
use krake_tests::{Testnet, program, run_within, succeeded};

const CLIENT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/system/java/client/Client.java"
);
const POM: &str = include_str!("pom.xml");
const EXPECTED: &str = include_str!("expected.txt");

/// The directory with the client's libraries.
fn libraries(progress: &Progress) -> PathBuf {
    let fetch = |into: &Path| {
        std::fs::write(into.join("pom.xml"), POM)?;
        let mut maven = Command::new(installed_or_conda("mvn", "maven", progress)?);
        maven.args(["--batch-mode", "--quiet", "dependency:copy-dependencies"]);
        output_of(maven.current_dir(into)).map(drop)
    };
    let directory = once("fabric8", &[POM], progress, fetch).unwrap();
    directory.join("target/dependency")
}

#[test]
fn informers_waiting_edits_logs_shells_and_ports_work_as_at_a_cluster() {
    let progress = Progress::default();
    let java = installed_or_conda("java", "openjdk", &progress).unwrap();
    let libraries = libraries(&progress).join("*");
    let net = Testnet::small(&["--kube=containers", "--sites=2"]);
    // The pods of the federation run at the other site.
    let site = net.site("dresden");
    let token = ctl(&net, "user create dev --role edit -n default -q").stdout;
    let mut krakectl = Command::new(program("krakectl"));
    krakectl.args(["--server", &site.api, "config", "kubeconfig"]);
    krakectl.env("KRAKE_TOKEN", String::from_utf8(token).unwrap().trim());
    let printed = krakectl.output().unwrap();
    succeeded(&printed);
    let of_user = net.directory().join("dev.kubeconfig");
    std::fs::write(&of_user, printed.stdout).unwrap();
    for kubeconfig in [&site.kubeconfig, &of_user] {
        let mut client = Command::new(&java);
        client.arg("--class-path").arg(&libraries);
        client.args([CLIENT, IMAGE]).env("KUBECONFIG", kubeconfig);
        client.env("KUBERNETES_NAMESPACE", "default");
        // fabric8 takes the key of a client certificate for RSA, unless its header says otherwise.
        client.env("KUBERNETES_CERTS_CLIENT_KEY_ALGO", "EC");
        let output = run_within(&mut client, Duration::from_secs(600));
        succeeded(&output);
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(printed, EXPECTED, "with {}", kubeconfig.display());
    }
}
