use std::net::IpAddr;
use std::sync::Arc;

use krake_driver::Tenancy;
use proptest::prelude::*;

use super::*;
use crate::movers::placement::selects;

/// A destination: its address and port, and its namespace and `app` label if it is a pod.
type Target = (&'static str, u16, Option<(&'static str, &'static str)>);

const OWN: Target = ("10.244.0.5", 5432, Some(("shop", "db")));
const OFFERED: Target = ("10.244.0.6", 8080, Some(("bank", "api")));
const DNS: Target = ("10.244.0.2", 53, Some(("kube-system", "dns")));
const GATEWAY: Target = ("10.0.0.9", 11000, None);
const INTERNET: Target = ("192.0.2.1", 443, None);
const ALLOWED: [Target; 10] = [
    OWN,
    OFFERED,
    DNS,
    GATEWAY,
    INTERNET,
    ("2a00::1", 443, None),
    ("10.0.0.1", 6443, None),
    ("10.9.0.1", 80, None),
    ("172.20.1.1", 3306, None),
    ("10.244.0.8", 9090, Some(("tools", "any"))),
];
const FORBIDDEN: [Target; 14] = [
    ("10.244.0.6", 9999, Some(("bank", "api"))),
    ("10.244.0.7", 8080, Some(("bank", "db"))),
    ("10.244.0.2", 9153, Some(("kube-system", "dns"))),
    ("198.51.100.7", 80, Some(("bank", "public"))),
    ("2001:db8:1::7", 80, Some(("bank", "six"))),
    ("169.254.169.254", 80, None),
    ("fd00:ec2::254", 80, None),
    ("64:ff9b::10.0.0.9", 22, None),
    ("10.0.0.9", 22, None),
    ("10.0.0.1", 10250, None),
    ("203.0.113.4", 10250, None),
    ("203.0.114.1", 80, None),
    ("192.168.1.1", 80, None),
    ("100.100.100.200", 80, None),
];

fn allowance() -> Allowance {
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let mut ranges = Ranges {
        pods: ["10.244.0.0/24".parse().unwrap()].into(),
        services: vec!["203.0.114.0/24".parse().unwrap()],
        nodes: [ip("10.0.0.1"), ip("203.0.113.4")].into(),
        ..Ranges::default()
    };
    ranges.see(
        ["10.244.0.5", "198.51.100.3", "2001:db8:1::3"]
            .map(ip)
            .into_iter(),
    );
    let dns = json!({"metadata": {"namespace": "kube-system"}, "spec": {"clusterIPs": ["10.96.0.10"],
        "selector": {"app": "dns"}, "ports": [{"port": 53, "targetPort": 53}, {"port": 9153}]}});
    let api = json!({"endpoints": [{"addresses": ["10.0.0.1"]}], "ports": [{"port": 6443}]});
    let services = [
        resolvers(&[dns], &ranges.nodes),
        backends_of(&Value::Null, &[api]),
    ];
    let tenancy = Tenancy {
        gateway: vec![(ip("10.0.0.9"), 11000..=11999)],
        published: vec![(ip("10.9.0.1"), 80..=80)],
        ..Tenancy::default()
    };
    let reachable = Reachable {
        networks: vec!["172.20.0.0/16".parse().unwrap()],
        namespaces: vec!["tools".to_owned()],
        ..Reachable::default()
    };
    let common = Common::new((&ranges, services.concat()), (&tenancy, None), &reachable);
    let service = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}});
    let offer = Grant::of_pods("bank", &service, json!({"app": "api"})).unwrap();
    Allowance::new("shop", &[offer], Arc::new(common))
}

fn labelled(labels: Value) -> Value {
    json!({"metadata": {"labels": labels}})
}

/// Whether policies let a pod of `shop` with this `app` label connect over TCP.
fn reaches(policies: &[Value], app: &str, (address, port, pod): Target) -> bool {
    let address: IpAddr = address.parse().unwrap();
    let has = |text: &Value| {
        text.as_str()
            .unwrap()
            .parse::<IpNet>()
            .unwrap()
            .contains(&address)
    };
    let is_peer = |peer: &Value| match (&peer["ipBlock"], pod) {
        (Value::Null, Some((namespace, app))) => {
            let (namespaces, pods) = (&peer["namespaceSelector"], &peer["podSelector"]);
            (selects(namespaces, &labelled(json!({NAME: namespace})))
                || namespaces.is_null() && namespace == "shop")
                && (pods.is_null() || selects(pods, &labelled(json!({"app": app}))))
        }
        (Value::Null, None) => false,
        (block, _) => has(&block["cidr"]) && !list(block, "except").iter().any(has),
    };
    let is_port = |it: &Value| {
        let (first, last) = (it["port"].as_u64(), it["endPort"].as_u64());
        let range = first.unwrap_or(0)..=last.or(first).unwrap_or(65535);
        it["protocol"] != "UDP" && !it["port"].is_string() && range.contains(&port.into())
    };
    let any = |all: &[Value], test: &dyn Fn(&Value) -> bool| all.is_empty() || all.iter().any(test);
    let own = policies.iter().filter(|it| is_for_egress(it));
    let own = own.filter(|it| selects(&it["spec"]["podSelector"], &labelled(json!({"app": app}))));
    let mut rules = own.clone().flat_map(|it| list(&it["spec"], "egress"));
    own.count() == 0
        || rules.any(|it| any(list(it, "to"), &is_peer) && any(list(it, "ports"), &is_port))
}

fn of_web(egress: Value) -> Value {
    json!({"metadata": {}, "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "egress": egress}})
}

/// All policies of the namespace, after its user has written this one.
fn closed(mut policy: Value) -> Vec<Value> {
    let allowance = allowance();
    allowance.narrow(&mut policy).unwrap();
    [
        allowance.policies("oslo", std::slice::from_ref(&policy)).0,
        vec![policy],
    ]
    .concat()
}

#[test]
fn a_pod_reaches_only_the_allowance_also_under_a_policy_that_allows_all() {
    let everywhere = ["0.0.0.0/0", "::/0"].map(|all| json!({"ipBlock": {"cidr": all}}));
    for egress in [json!(null), json!([{}]), json!([{"to": everywhere}])] {
        let policies = closed(of_web(egress));
        for app in ["web", "other"] {
            for target in ALLOWED {
                assert!(reaches(&policies, app, target), "{target:?}");
            }
            for target in FORBIDDEN {
                assert!(!reaches(&policies, app, target), "{target:?}");
            }
        }
    }
}

#[test]
fn a_rule_that_the_site_forbids_as_a_whole_still_isolates_its_pods() {
    let written = of_web(
        json!([{"to": [{"ipBlock": {"cidr": "169.254.169.254/32"}}], "ports": [{"port": 80}]}]),
    );
    let mut policies = closed(written.clone());
    assert!(!reaches(&policies, "web", INTERNET) && reaches(&policies, "other", INTERNET));
    let own = policies.last_mut().unwrap();
    widen(own);
    assert_eq!(own["spec"]["egress"], written["spec"]["egress"]);
    assert!(!own.view().has(EGRESS));
}

#[test]
fn a_port_that_a_rule_names_leads_to_the_resolver_and_not_to_the_gateway() {
    let policies = closed(of_web(json!([{"ports": [{"port": "dns-tcp"}]}])));
    assert!(reaches(&policies, "web", DNS) && !reaches(&policies, "web", GATEWAY));
}

#[test]
fn a_rule_that_cannot_be_read_is_refused() {
    for (peer, why) in [
        (json!({"ipBlock": {"cidr": "10.0.0.1"}}), "is no network"),
        (json!({}), "either `ipBlock` or selectors"),
    ] {
        let error = allowance().narrow(&mut of_web(json!([{"to": [peer]}])));
        assert!(error.unwrap_err().contains(why));
    }
}

#[test]
fn fifty_charts_need_two_policies_each_and_a_riddle_gets_fewer_than_it_needs() {
    let chart =
        |n: u32| json!({"matchLabels": {"instance": format!("i{n}"), "name": "pg", "part": "db"}});
    let (rest, is_complete) = selectors::rest(Vec::from_iter((0..50).map(chart)).iter());
    assert_eq!((rest.len(), is_complete), (101, true));
    let pair = |n: u32| json!({"matchLabels": {format!("a{n}"): "x", format!("b{n}"): "x"}});
    assert!(!selectors::rest(Vec::from_iter((0..40).map(pair)).iter()).1);
}

fn selector() -> impl Strategy<Value = Value> {
    let operators = prop::sample::select(vec!["In", "NotIn", "Exists", "DoesNotExist"]);
    let values = prop::sample::subsequence(vec!["x", "y"], 1..=2);
    let term = ("[abc]", operators, values).prop_map(|(key, operator, values)| match operator {
        "In" | "NotIn" => json!({"key": key, "operator": operator, "values": values}),
        _ => json!({"key": key, "operator": operator}),
    });
    prop::collection::vec(term, 0..4).prop_map(|terms| json!({"matchExpressions": terms}))
}

fn users_rule() -> impl Strategy<Value = Value> {
    let peers = vec![
        json!({"podSelector": {}}),
        json!({"namespaceSelector": {}}),
        json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}}),
        json!({"namespaceSelector": {"matchLabels": {NAME: "bank"}}}),
        json!({"ipBlock": {"cidr": "10.0.0.0/8"}}),
        json!({"ipBlock": {"cidr": "169.254.0.0/16"}}),
        json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "192.0.2.0/24"]}}),
        json!({"ipBlock": {"cidr": "::/0"}}),
    ];
    let ports = vec![
        json!({"port": 53}),
        json!({"port": 80, "endPort": 9000}),
        json!({}),
    ];
    let both = (
        prop::sample::subsequence(peers, 0..3),
        prop::sample::subsequence(ports, 0..3),
    );
    both.prop_map(|(to, ports)| json!({"to": to, "ports": ports}))
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(7),
        ..ProptestConfig::with_cases(200)
    })]

    #[test]
    fn the_rest_has_exactly_the_pods_that_no_selector_has(
        others in prop::collection::vec(selector(), 0..4),
        labels in prop::collection::btree_map("[abc]", "[xyz]", 0..4),
    ) {
        let (pod, (rest, _)) = (labelled(json!(labels)), selectors::rest(others.iter()));
        let has = |all: &[Value]| all.iter().any(|selector| selects(selector, &pod));
        prop_assert_ne!(has(&rest), has(&others));
    }

    #[test]
    fn a_narrowed_policy_allows_what_both_user_and_site_allow(
        rules in prop::collection::vec(users_rule(), 1..3),
    ) {
        let written = [of_web(json!(rules))];
        let policies = closed(written[0].clone());
        for target in FORBIDDEN {
            prop_assert!(!reaches(&policies, "web", target), "{target:?}");
        }
        for target in ALLOWED {
            let (is, asked) = (reaches(&policies, "web", target), reaches(&written, "web", target));
            // A block with a part of the pods' addresses leads to no pod.
            let is_exact = target.2.is_none() || !written[0].to_string().contains("ipBlock");
            // One with all pods of one address family leads to both addresses of each.
            let has_family = written[0].to_string().contains("::/0");
            prop_assert!(is == asked || (asked || has_family) && !is_exact, "{target:?}");
        }
    }
}
