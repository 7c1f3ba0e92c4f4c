//! HTTPS with certificates from Pebble, which validates at the gateways' own DNS and HTTP ports.
//! The clients are curl, Chromium and grpc-go.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod programs;
mod resolver;
mod world;

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krake_tests::apps::{app, ctl, ctl_with, node, runs_only_at, serving_at, until};
use krake_tests::chromium::chromium;
use krake_tests::{curl, run_within, signal, succeeded, wait_for, while_asking};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::world::{World, gateways};

const SOON: Duration = Duration::from_secs(60);
/// Time limit for an order or a renewal, also if the first attempts fail.
const LATER: Duration = Duration::from_secs(150);
/// The fewest requests that the client sends during each disturbance.
const REQUESTS_MIN: usize = 24;

const SITES: [&str; 3] = ["dresden", "paris", "stockholm"];
/// The site at which a real gRPC server answers for all pods.
const GRPC_SITE: &str = "dresden";
const ZONE: &str = "apps.test";
const SHOP: &str = "shop.default.apps.test";
/// The shop's own host, which is an alias of [`SHOP`].
const OWN: &str = "www.example.org";
/// A host that does not lead to the gateways.
const STRAY: &str = "stray.example.org";

fn exposed(name: &str, site: &str, hosts: &[&str]) -> Value {
    let mut app = serving_at(app(name, "100m", "carbon"), site);
    app["spec"]["expose"] = json!([{"service": name, "hosts": hosts}]);
    app
}

/// The condition `Https` of an application, or null.
fn https(app: &Value) -> Value {
    let mut conditions = app["status"]["conditions"].as_array().into_iter().flatten();
    let found = conditions.find(|condition| condition["type"] == "Https");
    found.cloned().unwrap_or_default()
}

/// Waits until something holds of the certificate for `name` at all three gateways.
fn until_certificates(world: &World, name: &str, what: &str, holds: impl Fn(&Value) -> bool) {
    wait_for(&format!("{name} {what} at each gateway"), LATER, || {
        let report = gateways(node(&world.net))?;
        let items = report["items"].as_array()?.iter();
        let having = items.filter(|item| holds(&item["offers"]["certificates"][name]));
        (having.count() == SITES.len()).then_some(())
    });
}

fn curl_trusts_every_gateway(world: &World) {
    for name in [&*format!("*.default.{ZONE}"), OWN] {
        until_certificates(world, name, "is valid", |one| one["valid"] == true);
    }
    let addresses = json!([
        SHOP,
        OWN,
        format!("https://{SHOP}"),
        format!("https://{OWN}")
    ]);
    until(&world.net, "shop", "is certified", |app| {
        app["status"]["addresses"] == addresses && https(app)["reason"] == "Certified"
    });
    world.until_dns_names(SHOP, &SITES);
    for site in SITES {
        let (address, port) = (world.address(site), world.tls);
        for host in [SHOP, OWN] {
            wait_for(&format!("{host} answers at {site}"), SOON, || {
                world.page(host, address).ok()
            });
            let mut get = Command::new(curl());
            get.args(["-q", "-sS", "--fail", "--noproxy", "*", "--cacert"])
                .arg(&world.pebble.root)
                .args(["--resolve", &format!("{host}:{port}:{address}")])
                .args(["--write-out", "version %{http_version}."])
                .arg(format!("https://{host}:{port}/"));
            let said = succeeded(&run_within(&mut get, SOON));
            assert!(said.contains("at site stockholm"), "{said}");
            assert!(said.contains("version 2."), "{said}");
        }
    }
}

fn a_host_that_leads_elsewhere_gets_no_certificate(world: &World) {
    until_certificates(world, STRAY, "has a problem", |one| {
        one["valid"] != true && one["problem"].is_string()
    });
    until(&world.net, "stray", "says why it has no HTTPS", |app| {
        let condition = https(app);
        let message = condition["message"].as_str().unwrap_or_default();
        condition["reason"] == "NoCertificate"
            && message.contains(&format!("no certificate for {STRAY}: "))
            && !message.contains("it is being ordered")
    });
}

fn chromium_loads_the_page(world: &World, mut browser: Command) {
    // Chromium looks for this key in the chain that the server sends, which has no root.
    let file = std::fs::read(&world.pebble.intermediate).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(&file).unwrap();
    let issuer = pem.parse_x509().unwrap();
    let key = STANDARD.encode(digest(&SHA256, issuer.public_key().raw));
    let (home, address) = (world.scratch.path().join("browser"), world.address("paris"));
    browser
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--dump-dom"])
        .args(["--disable-dev-shm-usage", "--no-first-run", "--log-level=3"])
        .args(["--no-proxy-server", "--disable-background-networking"])
        .arg(format!("--user-data-dir={}", home.display()))
        .arg(format!("--ignore-certificate-errors-spki-list={key}"))
        .arg(format!(
            "--host-resolver-rules=MAP {OWN} {address}, MAP * ~NOTFOUND"
        ))
        .arg(format!("https://{OWN}:{}/", world.tls))
        .env("HOME", &home);
    let page = succeeded(&run_within(&mut browser, LATER));
    assert!(page.contains("This page is simulated: pod shop-"), "{page}");
}

fn grpc_reaches_a_server_at_another_site(world: &World) {
    runs_only_at(&world.net, "health", GRPC_SITE);
    let host = format!("health.default.{ZONE}");
    world.until_dns_names(&host, &SITES);
    let mut call = Command::new(programs::program("grpc"));
    let gateway = format!("{}:{}", world.address("paris"), world.tls);
    call.args(["call", &gateway, &host]).arg(&world.pebble.root);
    let said = succeeded(&run_within(&mut call, SOON));
    let expected =
        "unary: SERVING\nstream: SERVING\nunary: SERVING\nstream: NOT_SERVING\nerror: NotFound\n";
    assert!(said.contains(expected), "{said}");
}

/// Runs `work` while a client calls both hosts, in turn at the gateways of `sites` that DNS names.
fn without_a_failed_request(world: &World, sites: &[&str], work: impl FnOnce()) {
    let usable = Vec::from_iter(sites.iter().map(|site| world.address(site)));
    let requests = AtomicUsize::new(0);
    let ask = || {
        let turn = requests.fetch_add(1, Ordering::Relaxed);
        let host = [SHOP, OWN][turn % 2];
        let mut named = world.resolver.addresses(host);
        named.retain(|address| usable.contains(address));
        named.sort_unstable();
        // DNS leaves out a gateway whose certificate has ended, which would hide a late renewal.
        if named.len() < usable.len() {
            return Err(format!("DNS names only {named:?} for {host}"));
        }
        let page = world.page(host, named[turn / 2 % named.len()]);
        page.map(drop).map_err(|error| format!("{error:#}"))
    };
    while_asking(ask, || {
        work();
        wait_for("the client has sent enough requests", LATER, || {
            (requests.load(Ordering::Relaxed) > REQUESTS_MIN).then_some(())
        });
    });
}

/// The serial numbers of both hosts' certificates at the gateways of `sites`.
fn serials<'a>(world: &World, sites: &[&'a str]) -> Vec<(&'a str, &'static str, String)> {
    let mut all = Vec::new();
    for site in sites {
        for host in [SHOP, OWN] {
            let page = world.page(host, world.address(site)).unwrap();
            all.push((*site, host, page.serial));
        }
    }
    all
}

fn until_renewed(world: &World, before: Vec<(&str, &str, String)>) {
    for (site, host, serial) in before {
        wait_for(&format!("{site} renews {host}"), LATER, || {
            let page = world.page(host, world.address(site)).unwrap();
            (page.serial != serial).then_some(())
        });
    }
}

fn a_move_and_renewals_cost_no_request(world: &World) {
    without_a_failed_request(world, &SITES, || {
        let before = serials(world, &SITES);
        succeeded(&ctl(&world.net, "move shop --to paris"));
        runs_only_at(&world.net, "shop", "paris");
        for site in SITES {
            wait_for(&format!("the new copy answers at {site}"), SOON, || {
                let page = world.page(OWN, world.address(site)).unwrap();
                page.text.contains("at site paris").then_some(())
            });
        }
        until_renewed(world, before);
    });
}

fn a_gateway_that_restarts_needs_no_ca(world: &World) {
    let ca = world.pebble.running.child.id();
    signal(ca, Signal::SIGSTOP);
    world.restart_gateways(&["dresden"]);
    wait_for("the stored certificate is served", SOON, || {
        world.page(OWN, world.address("dresden")).ok()
    });
    signal(ca, Signal::SIGCONT);
    world.until_dns_names(SHOP, &SITES);
}

fn renewals_go_on_with_a_dead_gateway_and_no_majority(world: &World) {
    let others = ["dresden", "paris"];
    without_a_failed_request(world, &others, || {
        world.kill_gateway("stockholm");
        world.until_dns_names(SHOP, &others);
        for site in ["stockholm", "dresden"] {
            world.net.run(&["chaos", "kill", site, "--node-only"]);
        }
        until_renewed(world, serials(world, &others));
    });
}

#[test]
fn exposed_applications_get_https_and_keep_it() {
    // The first run on a machine downloads Chromium, which must not use up a certificate's time.
    let fonts = tempfile::tempdir().unwrap();
    let (path, environment) = chromium(fonts.path());
    let mut browser = Command::new(path);
    browser.envs(environment);

    let world = &World::start();
    succeeded(&ctl(&world.net, "namespace grant default example.org"));
    let mut health = exposed("health", GRPC_SITE, &[]);
    let service = &mut health["spec"]["source"]["manifests"][1];
    service["spec"]["ports"][0]["appProtocol"] = "kubernetes.io/h2c".into();
    let shop = exposed("shop", "stockholm", &[OWN]);
    for app in [health, shop, exposed("stray", "stockholm", &[STRAY])] {
        succeeded(&ctl_with(&world.net, "apply --wait", &app));
    }
    curl_trusts_every_gateway(world);
    a_host_that_leads_elsewhere_gets_no_certificate(world);
    grpc_reaches_a_server_at_another_site(world);
    a_move_and_renewals_cost_no_request(world);
    wait_for("the shop's description has its traffic", SOON, || {
        let said = succeeded(&ctl(&world.net, "describe app shop"));
        said.contains("Traffic:").then_some(())
    });
    a_gateway_that_restarts_needs_no_ca(world);
    renewals_go_on_with_a_dead_gateway_and_no_majority(world);
    // Chromium comes last, because its start takes the processor from the renewals.
    chromium_loads_the_page(world, browser);

    // Pebble logs the name of everything that it validates.
    let log = world.pebble.running.said();
    assert!(log.contains(OWN) && !log.contains(STRAY), "{log}");
}
