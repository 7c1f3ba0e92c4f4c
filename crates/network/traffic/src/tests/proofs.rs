//! Which namespace gets a host name, and when it redirects.

use super::*;
use crate::https::Certificate;
use crate::proofs::{Evidence, Found, Proof};

const HOST: &str = "www.example.org";

fn apart() -> Directory {
    let mut directory = federation();
    let tenants = Arc::make_mut(&mut directory.tenants);
    (tenants.are_apart, tenants.federation) = (true, "f00".to_owned());
    directory
}

fn expose(directory: &mut Directory, namespace: &str) {
    let spec = exposed("web", json!({"hosts": [HOST]}));
    run(directory, &format!("{namespace}/web"), &spec, "paris");
}

/// Records what follows from these records in DNS. Returns the namespace that is served.
fn look_up(directory: &mut Directory, aliases: &[&str], text: &str) -> Option<String> {
    let found = Found {
        aliases: aliases.iter().map(|it| (*it).to_owned()).collect(),
        texts: vec![text.to_owned()],
    };
    let wanting = directory.provable().remove(HOST).unwrap_or_default();
    let proof = directory.proof_of(HOST, &wanting, &found);
    Arc::make_mut(&mut directory.tenants).proofs =
        proof.map(|it| (HOST.to_owned(), it)).into_iter().collect();
    let routes = directory.routes("oslo", None);
    Some(
        routes.destinations[&routes.hosts.get(HOST)?[0].to]
            .namespace
            .clone(),
    )
}

#[test]
fn a_host_is_served_for_the_namespace_that_dns_names_and_stays_when_dns_fails() {
    let mut directory = apart();
    expose(&mut directory, "other");
    expose(&mut directory, "shop");
    grant(&mut directory);
    let advice = problems(&directory, "web");
    assert!(
        advice.contains("CNAME web.shop.apps.test.") && advice.contains("=shop.f00"),
        "{advice}"
    );
    for (aliases, text, served) in [
        (&[][..], "", None),
        (&["paris.apps.test", "web.shop.apps.test"], "", None),
        (
            &["web.shop.apps.test.evil.org"],
            "krake-namespace=shop.other",
            None,
        ),
        (&["cdn.example.net", "web.shop.apps.test"], "", Some("shop")),
        (&[], "", Some("shop")),
        (
            &["web.shop.apps.test"],
            "krake-namespace=other.f00",
            Some("shop"),
        ),
        (
            &["cdn.example.net"],
            "krake-namespace=other.f00",
            Some("other"),
        ),
    ] {
        assert_eq!(
            look_up(&mut directory, aliases, text).as_deref(),
            served,
            "{aliases:?} {text}"
        );
    }
}

#[test]
fn an_earlier_claim_is_served_until_another_namespace_has_a_proof() {
    let mut directory = federation();
    expose(&mut directory, "other");
    grant(&mut directory);
    directory.tenants = apart().tenants;
    expose(&mut directory, "shop");
    assert!(directory.differences(0).unused.is_empty());
    assert_eq!(look_up(&mut directory, &[], "").as_deref(), Some("other"));
    assert_eq!(
        look_up(&mut directory, &["web.shop.apps.test"], "").as_deref(),
        Some("shop")
    );
    assert_eq!(directory.differences(0).unused.len(), 1);
    assert!(directory.naming_refusal("other", "*.example.org").is_some());
}

#[test]
fn a_grant_proves_the_names_of_its_domain_until_it_is_taken_back() {
    let mut directory = apart();
    expose(&mut directory, "shop");
    for (domain, is_served) in [
        ("ample.org", false),
        ("example.org", true),
        (HOST, true),
        ("org.org", false),
    ] {
        Arc::make_mut(&mut directory.tenants).domains =
            [("shop".to_owned(), vec![domain.to_owned()])].into();
        assert_eq!(
            look_up(&mut directory, &[], "").is_some(),
            is_served,
            "{domain}"
        );
    }
}

#[test]
fn a_proof_is_this_text() {
    let proof = Proof {
        namespace: "shop".to_owned(),
        by: Evidence::Dns,
    };
    assert_eq!(json!(proof), json!({"namespace": "shop", "by": "dns"}));
    assert_eq!(json!(Evidence::Grant), "grant");
}

#[test]
fn a_name_redirects_once_it_has_its_certificate_unless_it_is_local_older_or_says_no() {
    let redirects = |entry: Value, host: &str, has_certificate: bool, is_older: bool| {
        let mut directory = apart();
        (Arc::make_mut(&mut directory.tenants).older).extend(is_older.then(|| "shop".to_owned()));
        let gateway = Arc::make_mut(&mut directory.gateways)
            .get_mut("oslo")
            .unwrap();
        let certificate = Certificate {
            valid: has_certificate,
            ..Certificate::default()
        };
        gateway
            .announcement
            .certificates
            .insert(host.to_owned(), certificate);
        run(&mut directory, "web", &exposed("web", entry), "paris");
        grant(&mut directory);
        directory.routes("oslo", None).hosts[host][0].redirect
    };
    let own = "web.shop.apps.test";
    assert!(redirects(json!({}), own, true, false));
    assert!(!redirects(json!({}), own, false, false));
    assert!(!redirects(json!({}), own, true, true));
    assert!(!redirects(json!({"redirect": false}), own, true, false));
    assert!(!redirects(json!({"https": false}), own, true, false));
    assert!(!redirects(
        json!({"hosts": ["a.localhost"]}),
        "a.localhost",
        true,
        false
    ));
}
