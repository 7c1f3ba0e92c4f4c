//! Names and Services follow their applications, in a testnet with gateways and simulated pods.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use krake_tests::apps::{
    add_manifest, app, ctl, ctl_with, node, runs_only_at, says, serving_at, until,
};
use krake_tests::{Testnet, refused, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const SHOP: &str = "shop.default.localhost";

/// An application with a Service of its name, which runs at `site`.
fn serving(name: &str, site: &str) -> Value {
    serving_at(app(name, "100m", "carbon"), site)
}

pub(crate) fn page(at: SocketAddr, host: &str) -> String {
    let ask = || {
        let (mut stream, mut answer) = (TcpStream::connect(at)?, String::new());
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(
            format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes(),
        )?;
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    ask().unwrap_or_else(|error| error.to_string())
}

pub(crate) fn web(net: &Testnet, site: &str) -> SocketAddr {
    net.site(site).gateway.unwrap().http
}

pub(crate) fn answers(net: &Testnet, gateway: &str, host: &str, text: &str) {
    wait_for(&format!("{host} at {gateway} says `{text}`"), SOON, || {
        page(web(net, gateway), host).contains(text).then_some(())
    });
}

fn names_belong_to_their_namespace(net: &Testnet) {
    succeeded(&ctl(net, "namespace grant default example.org"));
    let mut shop = serving("shop", "stockholm");
    shop["spec"]["expose"] = json!([{"service": "shop", "hosts": ["www.example.org"]}, {"service": "shop", "protocol": "tcp"}]);
    succeeded(&ctl_with(net, "apply --wait", &shop));
    says(net, "shop", ", www.example.org");
    let addresses = says(net, "shop", ":190")["status"]["addresses"].take();
    assert_eq!([&addresses[0], &addresses[1]], [SHOP, "www.example.org"]);
    assert!(succeeded(&ctl(net, "get apps")).contains(SHOP));
    let port: u16 = addresses[2]
        .as_str()
        .unwrap()
        .rsplit_once(':')
        .unwrap()
        .1
        .parse()
        .unwrap();
    for site in ["dresden", "stockholm"] {
        answers(net, site, "www.example.org", "site stockholm");
        let at = (net.site(site).gateway.unwrap().tcp, port).into();
        wait_for("the port is open", SOON, || {
            page(at, "any").contains("site stockholm").then_some(())
        });
    }
    shop["metadata"]["namespace"] = "other".into();
    refused(
        &ctl_with(net, "apply", &shop),
        &["belongs to another namespace"],
    );
    shop["spec"]["expose"] = json!([{"service": "shop", "hosts": [SHOP]}]);
    refused(
        &ctl_with(net, "apply", &shop),
        &["in the federation's zone"],
    );
    shop["spec"]["expose"] = json!([{"service": "shpo"}]);
    refused(&ctl_with(net, "apply", &shop), &["no Service `shpo`"]);
}

fn moves_and_restarts_cost_no_request(net: &Testnet) {
    let ask = || {
        let pages = ["dresden", "stockholm"].map(|site| page(web(net, site), SHOP));
        pages
            .into_iter()
            .find(|page| !page.starts_with("HTTP/1.1 200"))
            .map_or(Ok(()), Err)
    };
    while_asking(ask, || {
        succeeded(&ctl(net, "move shop --to paris"));
        runs_only_at(net, "shop", "paris");
        answers(net, "stockholm", SHOP, "site paris");
        net.run(&["chaos", "kill", "paris", "--node-only"]);
        answers(net, "stockholm", SHOP, "site paris");
        net.run(&["chaos", "restart", "paris"]);
    });
}

fn a_service_keeps_its_address_while_its_application_comes_and_goes(net: &Testnet) {
    let find = |kind: &str, name: &str| node(net).cluster_get(&[kind, name, "-n", "krake-default"]);
    let state = |what: &str, is_own: bool| {
        wait_for(what, SOON, || {
            let service = find("services", "shop")?;
            let has_gateway = find("endpointslices", "shop-krake").is_some();
            (has_gateway != is_own && (service["spec"]["selector"]["app"] == "shop") == is_own)
                .then(|| service["metadata"]["uid"].clone())
        })
    };
    let mut front = serving("front", "dresden");
    front["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["containers"][0]["env"] =
        json!([{"name": "API", "value": "http://shop"}]);
    assert!(!succeeded(&ctl_with(net, "apply --wait", &front)).contains("cannot be reached"));
    says(net, "front", "it can reach shop");
    let first = state("the Service leads to the gateway", false);
    for (site, is_own) in [("dresden", true), ("stockholm", false)] {
        succeeded(&ctl(net, &format!("move shop --to {site}")));
        runs_only_at(net, "shop", site);
        assert_eq!(state("the Service follows", is_own), first);
    }

    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed"}, "spec": {"podSelector": {}}});
    add_manifest(&mut front, policy);
    for verb in ["plan", "apply"] {
        assert!(
            succeeded(&ctl_with(net, verb, &front))
                .contains("cannot be reached from dresden: NetworkPolicy closed"),
            "{verb}"
        );
    }
    says(net, "shop", "is not offered at other sites");
    wait_for("the mirror is gone", SOON, || {
        find("services", "shop").is_none().then_some(())
    });
    succeeded(&ctl(net, "delete app front"));
}

fn a_mirror_is_headless_if_its_service_is(net: &Testnet) {
    let find = |kind, name| {
        net.site("stockholm")
            .cluster_get(&[kind, name, "-n", "krake-default"])
    };
    for is_headless in [true, false] {
        let mut db = serving("db", "dresden");
        if is_headless {
            db["spec"]["source"]["manifests"][1]["spec"]["clusterIP"] = "None".into();
        }
        succeeded(&ctl_with(net, "apply --wait", &db));
        wait_for("the mirror has the type of the Service", SOON, || {
            let (service, slice) = (find("services", "db")?, find("endpointslices", "db-krake")?);
            let has_port_of_pods = slice["ports"][0]["port"] == 8080;
            ([service["spec"]["clusterIP"] == "None", has_port_of_pods] == [is_headless; 2])
                .then_some(())
        });
        succeeded(&ctl(net, "delete app db --wait"));
    }
}

fn a_lost_site_is_replaced(net: &Testnet) {
    let metrics = succeeded(&node(net).raw("/metrics"));
    assert!(
        metrics.contains("krake_gateway_links{backend=\"default\"} 2"),
        "{metrics}"
    );
    assert!(
        !metrics.contains("krake_gateway_sent_bytes_total{backend=\"default\",way=\"http\"} 0")
    );
    let checks = succeeded(&node(net).raw("/v1/checks"));
    assert!(!checks.contains("gateway"), "{checks}");
    net.run(&["chaos", "kill", "stockholm"]);
    until(net, "shop", "runs elsewhere", |app| {
        let mut copies = app["status"]["copies"].as_array().unwrap().iter();
        copies.any(|copy| copy["site"] != "stockholm" && copy["state"] == "Ready")
    });
    assert!(page(web(net, "dresden"), SHOP).contains("simulated"));
    succeeded(&ctl(net, "delete app shop --wait=false"));
    answers(net, "dresden", SHOP, " 404 ");
}

/// Waits until `db` at a site leads to the gateway, or to the pods with a label. Returns its UID.
fn db_leads_to(net: &Testnet, site: &str, pods: Option<&str>) -> Value {
    let find = |kind, name| {
        net.site(site)
            .cluster_get(&[kind, name, "-n", "krake-default"])
    };
    wait_for(&format!("db at {site} leads to {pods:?}"), SOON, || {
        let service = find("services", "db")?;
        let is_meant = service["spec"]["selector"]["app"].as_str() == pods
            && (pods.is_some() || find("endpointslices", "db-krake").is_some());
        is_meant.then(|| service["metadata"]["uid"].clone())
    })
}

#[test]
fn the_older_of_two_services_keeps_its_name_at_every_site() {
    let net = &Testnet::small(&["--sites", "3", "--gateways"]);
    let with_db = |name: &str, site: &str| {
        let mut app = serving(name, site);
        app["spec"]["source"]["manifests"][1]["metadata"]["name"] = "db".into();
        app
    };
    for (name, site) in [
        ("ancient", "paris"),
        ("db", "stockholm"),
        ("front", "dresden"),
    ] {
        succeeded(&ctl_with(net, "apply --wait", &serving(name, site)));
    }
    let sites = [
        ("dresden", None),
        ("paris", None),
        ("stockholm", Some("db")),
    ];
    let services = || sites.map(|(site, pods)| db_leads_to(net, site, pods));
    let (before, told) = (services(), "application db has an older Service");
    // The first one lands beside the client. The second one is older than `db`, but not its Service.
    for (name, site) in [("next", "dresden"), ("ancient", "paris")] {
        let said = succeeded(&ctl_with(net, "apply --wait", &with_db(name, site)));
        assert!(said.contains(told), "{said}");
        runs_only_at(net, name, site);
        says(net, name, told);
        assert_eq!(services(), before);
    }
    net.run(&["chaos", "kill", "paris", "--node-only"]);
    net.run(&["chaos", "restart", "paris"]);
    succeeded(&ctl(net, "move db --to paris"));
    runs_only_at(net, "db", "paris");
    assert_eq!(db_leads_to(net, "paris", Some("db")), before[1]);
    succeeded(&ctl(net, "delete app db --wait"));
    assert_eq!(db_leads_to(net, "dresden", Some("next")), before[0]);
    db_leads_to(net, "paris", None);
}

#[test]
fn a_restart_keeps_streams_and_doctor_notices_another_server_at_the_public_address() {
    let public = "--set=gateway.public_addresses=['127.0.9.9']";
    let net = &Testnet::small(&["--sites", "2", "--gateways", public]);
    let mut shop = serving("shop", "stockholm");
    shop["spec"]["expose"] = json!([{"service": "shop"}, {"service": "shop", "protocol": "tcp"}]);
    succeeded(&ctl_with(net, "apply --wait", &shop));
    let address = says(net, "shop", ":190")["status"]["addresses"][1].take();
    let (_, port) = address.as_str().unwrap().rsplit_once(':').unwrap();
    let at = (
        net.site("dresden").gateway.unwrap().tcp,
        port.parse().unwrap(),
    )
        .into();
    wait_for("the port is open", SOON, || {
        page(at, "any").contains("site stockholm").then_some(())
    });
    let mut open = TcpStream::connect(at).unwrap();
    open.write_all(b"GET / HTTP/1.1\r\n").unwrap();

    // The gateway has its port, but the clients' packets go elsewhere.
    let other = std::net::TcpListener::bind(("127.0.9.9", web(net, "dresden").port())).unwrap();
    std::thread::spawn(move || {
        for mut client in other.incoming().flatten() {
            let _ = client.read(&mut [0; 1024]);
            let _ = client.write_all(b"HTTP/1.1 404 Not Found\r\n\r\n404 page not found\n");
        }
    });

    let old = net.restart_gateway("dresden");
    for site in net.sites() {
        let checks = succeeded(&site.raw("/v1/checks"));
        assert!(!checks.contains("has no link"), "{checks}");
    }
    open.write_all(b"Host: any\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut answer = String::new();
    open.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("site stockholm"), "{answer}");
    drop(open);
    wait_for("the old gateway ends", SOON, || {
        (!old.is_alive()).then_some(())
    });
    for site in net.sites() {
        wait_for("doctor names the other server", SOON, || {
            let checks: Value = serde_json::from_slice(&site.raw("/v1/checks").stdout).ok()?;
            let findings = checks["findings"].to_string();
            findings
                .contains("another server answers with status 404")
                .then_some(())
        });
    }
}

#[test]
fn names_and_services_follow_their_applications() {
    let net = &Testnet::small(&["--sites", "3", "--gateways", "--dial-out", "paris"]);
    names_belong_to_their_namespace(net);
    moves_and_restarts_cost_no_request(net);
    a_service_keeps_its_address_while_its_application_comes_and_goes(net);
    a_mirror_is_headless_if_its_service_is(net);
    a_lost_site_is_replaced(net);
}
