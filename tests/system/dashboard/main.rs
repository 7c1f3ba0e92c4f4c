//! The dashboard in Chromium, against a testnet and an OpenID provider. The tests themselves are
//! the files `*.spec.ts`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use krake_testnet::state::Directory;
use krake_tests::apps::ctl_with;
use krake_tests::chromium::chromium;
use krake_tests::lab::Running;
use krake_tests::{Testnet, npm, openid, program, succeeded, wait_for};
use serde_json::json;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!($name))),*] };
}

const FILES: &[(&str, &str)] = &files![
    "package.json",
    "package-lock.json",
    "tsconfig.json",
    "playwright.config.ts",
    "testnet.ts",
    "browser.ts",
    "actions.spec.ts",
    "data.spec.ts",
    "jobs.spec.ts",
    "login.spec.ts",
    "namespace.spec.ts",
    "pages.spec.ts",
    "stream.spec.ts",
    "trouble.spec.ts"
];

/// Starts the OpenID provider, and makes it the issuer `campus`.
fn provider(net: &Testnet, scratch: &Path) -> Running {
    let [node, script] = openid::install();
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(scratch.join("tls.crt"), own.cert.pem()).unwrap();
    std::fs::write(scratch.join("tls.key"), own.signing_key.serialize_pem()).unwrap();
    let address = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let mut command = Command::new(node);
    command.arg(script).current_dir(scratch);
    let port = address.port().to_string();
    let running = Running::start(command.args(["127.0.0.1", &port, "tls.crt", "tls.key"]));
    wait_for("the provider listens", Duration::from_secs(60), || {
        std::net::TcpStream::connect(address).ok()
    });
    let oidc = json!({"url": format!("https://{address}"), "clientId": "krake",
        "scopes": ["offline_access"], "parameters": {"prompt": "consent"},
        "certificateAuthority": own.cert.pem()});
    let issuer = json!({"apiVersion": "krake.dev/v1", "kind": "Issuer",
        "metadata": {"name": "campus"}, "spec": {"oidc": oidc}});
    succeeded(&ctl_with(net, "apply", &issuer));
    running
}

#[test]
fn the_dashboard_works_in_a_browser() {
    let scratch = tempfile::tempdir().unwrap();
    let specs = npm::install("dashboard-tests", FILES);
    let (chromium, environment) = chromium(scratch.path());
    let net = Testnet::up(&[
        "--sites",
        "3",
        "--demo",
        "--gateways",
        "--set",
        "testnet.hour=2s",
    ]);
    let link = format!("{}/ui/#ticket=", net.sites()[0].api);
    assert!(net.dashboard().unwrap().starts_with(&link));
    let provider = provider(&net, scratch.path());
    let directory = Directory::new(net.directory()).unwrap();
    let sites = net.sites().iter().map(
        |site| json!({"name": site.name, "api": site.api, "socket": directory.socket(&site.name)}),
    );
    let setup = json!({
        "directory": net.directory(),
        "scratch": scratch.path(),
        "sites": sites.collect::<Vec<_>>(),
        "krakectl": program("krakectl"),
        "testnet": program("krake-testnet"),
        "providerLog": provider.log(),
        "chromium": chromium,
        "environment": environment,
    });
    let status = Command::new(npm::node())
        .args(["node_modules/@playwright/test/cli.js", "test"])
        .args(
            std::env::var("KRAKE_SPECS")
                .iter()
                .flat_map(|only| ["--grep", only]),
        )
        .current_dir(&specs)
        .env("KRAKE_SETUP", setup.to_string())
        .status();
    assert!(
        status.unwrap().success(),
        "the output above names the tests that failed; {} has the details until the next run",
        specs.join("test-results").display()
    );
}
