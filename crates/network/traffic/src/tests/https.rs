//! Which certificates gateways need, and what the status says of them.

use super::*;
use crate::https::Certificate;

fn with_acme() -> Directory {
    let mut directory = federation();
    for gateway in Arc::make_mut(&mut directory.gateways).values_mut() {
        let own = &mut gateway.announcement;
        (own.acme, own.dns) = (true, vec!["192.0.2.1:53".parse().unwrap()]);
        own.public.insert(Protocol::Tls, own.dns.clone());
    }
    directory
}

fn wanted(directory: &Directory, at: &str) -> Vec<String> {
    directory.routes(at, None).wanted(at).into_keys().collect()
}

#[test]
fn a_namespace_shares_a_wildcard_unless_that_covers_a_name_which_excludes_the_gateway() {
    let mut directory = with_acme();
    let hosts = json!({"hosts": ["www.example.org", "a.b.shop.apps.test"]});
    run(&mut directory, "web", &exposed("web", hosts), "paris");
    let plain = json!({"https": false, "hosts": ["plain.example.org"]});
    run(&mut directory, "plain", &exposed("plain", plain), "paris");
    let mut own = exposed("own", json!({"hosts": ["own.example.org"]}));
    let tls = json!({"service": "own", "protocol": "tls", "hosts": ["own.example.org"]});
    own["expose"].as_array_mut().unwrap().push(tls);
    run(&mut directory, "own", &own, "paris");
    grant(&mut directory);
    let all = ["*.shop.apps.test", "a.b.shop.apps.test", "www.example.org"];
    assert_eq!(wanted(&directory, "oslo"), all);
    assert_eq!(
        problems(&directory, "plain") + &problems(&directory, "own"),
        ""
    );

    let mut french = exposed("bank", json!({}));
    french["placement"] = json!({"require": ["country = FR"]});
    run(&mut directory, "bank", &french, "paris");
    assert_eq!(wanted(&directory, "paris"), all);
    assert_eq!(
        wanted(&directory, "oslo"),
        [all[1], "web.shop.apps.test", all[2]]
    );
}

#[test]
fn the_status_has_an_address_once_a_gateway_has_its_certificate_and_says_why_not() {
    let (mut off, mut directory) = (federation(), with_acme());
    run(&mut off, "web", &exposed("web", json!({})), "paris");
    assert_eq!(reach(&off, "web").findings.len(), 1);
    run(
        &mut off,
        "web",
        &exposed("web", json!({"redirect": true})),
        "paris",
    );
    assert!(problems(&off, "web").contains("has to set `gateway.acme`"));

    run(&mut directory, "web", &exposed("web", json!({})), "paris");
    assert!(problems(&directory, "web").ends_with("it is being ordered"));
    let mut say = |at: &str, valid, problem: Option<&str>| {
        let gateway = Arc::make_mut(&mut directory.gateways).get_mut(at).unwrap();
        let problem = problem.map(str::to_owned);
        let state = Certificate {
            valid,
            since: None,
            problem,
        };
        (gateway.announcement.certificates).insert("*.shop.apps.test".to_owned(), state);
        let mut reach = reach(&directory, "web");
        (reach.findings.pop().unwrap(), reach.addresses)
    };
    let (finding, addresses) = say("oslo", false, Some("it waits"));
    assert!(!finding.holds && finding.message.ends_with("web.shop.apps.test: it waits"));
    assert_eq!(addresses, ["web.shop.apps.test"]);
    let (finding, addresses) = say("paris", true, None);
    assert!(finding.holds && finding.message.contains("oslo has no certificate"));
    assert_eq!(
        addresses,
        ["web.shop.apps.test", "https://web.shop.apps.test"]
    );
}

#[test]
fn a_service_says_how_its_pods_are_called() {
    let (mut directory, mut spec) = (federation(), exposed("web", json!({})));
    let service = &mut spec["source"]["manifests"][0]["spec"];
    service["sessionAffinity"] = "ClientIP".into();
    service["ports"][0]["appProtocol"] = "kubernetes.io/h2c".into();
    run(&mut directory, "web", &spec, "paris");
    let to = |directory: &Directory| {
        directory
            .routes("oslo", None)
            .destinations
            .pop_first()
            .unwrap()
            .1
    };
    assert!(to(&directory).affinity && to(&directory).h2c.contains("paris"));
}
