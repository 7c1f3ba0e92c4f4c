//! Answers of the DNS server.

use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use krake_model::traffic::Protocol;
use krake_traffic::routes::{Routes, Way};
use proptest::prelude::*;
use serde_json::json;

use crate::dns::Zone;

/// `shop` runs at `c`, and its constraints exclude `d`. `blog` is ready at `b` and `c`.
fn routes() -> Routes {
    let gateway = |number: u8| json!({"public": {"http": [format!("192.0.2.{number}:80"), format!("[2001:db8::{number}]:80")]}, "dns": [format!("192.0.2.{number}:53")]});
    let routes = json!({
        "own": "a", "zones": ["apps.test"],
        "gateways": {"a": gateway(1), "b": gateway(2), "c": gateway(3), "d": gateway(4)},
        "destinations": {"shop": {"copies": ["c"], "excluded": ["d"]},
            "blog": {"copies": ["b", "c", "d"], "several": {"equals": 3, "ready": 2}}},
        "hosts": {"shop.default.apps.test": [{"protocol": "http", "to": "shop"}],
            "blog.two.apps.test": [{"protocol": "http", "to": "blog"}]},
    });
    serde_json::from_value(routes).unwrap()
}

fn packet(name: &str, kind: RecordType) -> Vec<u8> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query.to_vec().unwrap()
}

/// `linked` has the gateways that are alive, nearest first.
fn answer(packet: &[u8], linked: &str, room: usize) -> Option<Vec<u8>> {
    Zone {
        routes: &routes(),
        board: &Default::default(),
        issuers: &["letsencrypt.org".to_owned()],
        round_trip: &|name| Some(Duration::from_millis(linked.find(name)? as u64)),
    }
    .answer(packet, |_| room)
}

#[test]
fn names_lead_to_gateways_that_are_alive_and_allowed_with_the_own_site_first() {
    use RecordType::{A, AAAA, AXFR, CAA, MX, NS, SRV};
    use ResponseCode::{NXDomain, NoError, Refused};
    let shop = "Shop.default.APPS.test.";
    for (name, kind, linked, code, data) in [
        (shop, A, "bcd", NoError, "192.0.2.3,192.0.2.1,192.0.2.2"),
        (shop, AAAA, "cd", NoError, "2001:db8::3,2001:db8::1"),
        // It is cut off itself.
        (shop, A, "", NoError, "192.0.2.3,192.0.2.1,192.0.2.2"),
        (
            "_http._tcp.shop.default.apps.test.",
            SRV,
            "c",
            NoError,
            "0 1 80 c.apps.test.,1 1 80 a.apps.test.",
        ),
        (
            "blog.two.apps.test.",
            A,
            "dcb",
            NoError,
            "192.0.2.3,192.0.2.2",
        ),
        ("blog.two.apps.test.", A, "bd", NoError, "192.0.2.2"),
        (
            "blog.two.apps.test.",
            A,
            "d",
            NoError,
            "192.0.2.1,192.0.2.4",
        ),
        ("b.apps.test.", A, "", NoError, "192.0.2.2"),
        (
            "apps.test.",
            NS,
            "",
            NoError,
            "a.apps.test.,b.apps.test.,c.apps.test.,d.apps.test.",
        ),
        (
            "apps.test.",
            CAA,
            "",
            NoError,
            r#"0 issue "letsencrypt.org""#,
        ),
        (shop, CAA, "", NoError, ""),
        (shop, MX, "", NoError, ""),
        ("default.apps.test.", A, "", NoError, ""),
        ("blog.default.apps.test.", A, "", NXDomain, ""),
        ("myapps.test.", A, "", Refused, ""),
        ("apps.test.", AXFR, "", Refused, ""),
    ] {
        let answer = Message::from_vec(&answer(&packet(name, kind), linked, 512).unwrap()).unwrap();
        let found: Vec<String> = answer
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect();
        assert_eq!(
            (answer.metadata.response_code, &*found.join(",")),
            (code, data),
            "{name} {kind}"
        );
        assert_eq!(answer.metadata.authoritative, code != Refused);
        assert_eq!(
            answer.authorities.len(),
            usize::from(data.is_empty() && code != Refused)
        );
        assert!(!answer.metadata.recursion_available);
    }
}

#[test]
fn no_client_is_sent_to_a_gateway_that_lacks_a_certificate_of_others() {
    let (shop, mut routes) = ("shop.default.apps.test", routes());
    let way = &mut routes.hosts.get_mut(shop).unwrap()[0];
    (way.https, way.aliases) = (true, vec!["www.example.org".to_owned()]);
    let tcp = Way::new(Protocol::Tcp, Some(22), "shop".to_owned());
    routes.hosts.get_mut(shop).unwrap().insert(0, tcp);
    for one in routes.gateways.values_mut() {
        one.public.insert(Protocol::Tcp, one.dns.clone());
    }
    let addresses = |routes: &Routes, linked: &str| {
        let zone = Zone {
            routes,
            board: &Default::default(),
            issuers: &[],
            round_trip: &|name| linked.contains(name).then_some(Duration::ZERO),
        };
        let answer = zone.answer(&packet(&format!("{shop}."), RecordType::A), |_| 512);
        let answer = Message::from_vec(&answer.unwrap()).unwrap();
        String::from_iter(
            answer
                .answers
                .iter()
                .filter_map(|one| one.data.to_string().pop()),
        )
    };
    assert_eq!(addresses(&routes, "bcd"), "312");
    for (gateway, name, left) in [
        ("a", "*.default.apps.test", "1"),
        ("b", shop, "12"),
        ("b", "www.example.org", "2"),
    ] {
        let all = &mut routes.gateways.get_mut(gateway).unwrap().certificates;
        all.entry(name.to_owned()).or_default().valid = true;
        assert_eq!(addresses(&routes, "bcd"), left);
    }
    assert_eq!(addresses(&routes, "cd"), "1");
}

#[test]
fn the_bit_for_dnssec_is_copied() {
    let mut query = Message::from_vec(&packet("apps.test.", RecordType::NS)).unwrap();
    query.edns.get_or_insert_default().set_dnssec_ok(true);
    let answer = answer(&query.to_vec().unwrap(), "", 512).unwrap();
    assert!(
        Message::from_vec(&answer)
            .unwrap()
            .edns
            .unwrap()
            .flags()
            .dnssec_ok
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn beyond_the_rate_no_packet_gets_a_larger_answer(damage in prop::collection::vec((2..40_usize, any::<u8>()), 0..4), length in 0..80_usize) {
        let mut packet = packet("shop.default.apps.test.", RecordType::A);
        for (at, byte) in damage {
            packet[at] = byte;
        }
        packet.truncate(length);
        if let Some(answer) = answer(&packet, "", 0) {
            prop_assert!(answer.len() <= packet.len() && packet[2] < 0x80);
            prop_assert_eq!(&answer[..2], &packet[..2]);
        }
    }
}
