use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::application::CopyState;
use krake_model::traffic::{Protocol, Wiring};
use krake_model::{AppKey, AppUid};
use krake_spec::definitions::Definitions;
use serde_json::{Value, json};

use crate::routes::{Announcement, CALLS_FORMAT, Poll};
use crate::{App, Directory, Duty, Gateway, Located, Reach, Tenants, Version};

mod calls;
mod https;
mod namesakes;
mod pod_names;
mod proofs;
mod residency;
mod served;
mod versions;

/// `paris` and `oslo` have gateways.
fn federation() -> Directory {
    let gateway = |(site, country): (&str, &str)| {
        let at = vec!["192.0.2.1:80".parse().unwrap()];
        let announcement = Announcement {
            zone: Some("apps.test".to_owned()),
            public: BTreeMap::from([(Protocol::Http, at.clone()), (Protocol::Tcp, at)]),
            tcp_ports: Some(19_000..=19_003),
            pods: Some([10, 0, 0, 1].into()),
            format: Some(CALLS_FORMAT),
            ..Announcement::default()
        };
        let labels = BTreeMap::from([("country".to_owned(), country.to_owned())]);
        (
            site.to_owned(),
            Gateway {
                announcement,
                labels,
                ..Gateway::default()
            },
        )
    };
    let gateways = [("paris", "FR"), ("oslo", "NO")].map(gateway);
    Directory {
        gateways: Arc::new(gateways.into()),
        ..Directory::default()
    }
}

/// An application with one Service, whose settings name the host `calls`.
fn spec(service: &str, calls: &str) -> Value {
    json!({"source": {"manifests": [
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": service},
            "spec": {"selector": {"app": service}, "ports": [{"port": 80}]}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"host": calls}},
    ]}})
}

fn uid(name: &str) -> AppUid {
    format!("{:032x}", name.bytes().map(u32::from).sum::<u32>())
        .parse()
        .unwrap()
}

fn read(key: &AppKey, spec: &Value, copies: &[(&str, Duty, CopyState)]) -> App {
    let spec = serde_json::from_value(spec.clone()).unwrap();
    let located = |(at, duty, state): &(&str, _, _)| Located {
        gateway: (*at).to_owned(),
        duty: *duty,
        state: *state,
        slot: 0,
        version: Version::default(),
    };
    let copies: Vec<Located> = copies.iter().map(located).collect();
    App::new(
        (key, uid(&key.name), 1),
        Default::default(),
        &spec,
        (&Definitions::default(), &Tenants::default()),
    )
    .with_copies(&copies, |_| None)
}

fn run(directory: &mut Directory, name: &str, spec: &Value, at: &str) {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let key = AppKey::new(namespace, name);
    directory.set(
        &key,
        Some(read(&key, spec, &[(at, Duty::Serves, CopyState::Ready)])),
    );
}

fn reach(directory: &Directory, name: &str) -> Reach {
    directory.reaches("shop").remove(name).unwrap_or_default()
}

fn problems(directory: &Directory, name: &str) -> String {
    let findings = reach(directory, name).findings.into_iter();
    findings
        .filter(|one| !one.holds)
        .map(|one| one.message)
        .collect()
}

fn mirrored(directory: &Directory, at: &str) -> Vec<String> {
    directory
        .mirrors(at, &Poll::default(), None)
        .into_keys()
        .map(|(_, name)| name)
        .collect()
}

#[test]
fn new_connections_go_to_the_new_copy_when_it_is_ready_and_never_back_to_a_lost_one() {
    use CopyState::{Degraded, Progressing, Ready, Unknown};
    use Duty::{Drains, Ends, Serves};
    for (old, new, order) in [
        ((Drains, Ready), Progressing, "old new"),
        ((Drains, Ready), Ready, "new old"),
        ((Drains, Unknown), Progressing, "new old"),
        ((Ends, Ready), Progressing, "new"),
        ((Ends, Unknown), Progressing, "new old"),
        ((Ends, Unknown), Ready, "new"),
        ((Ends, Unknown), Degraded, "new"),
    ] {
        let copies = [("old", old.0, old.1), ("new", Serves, new)];
        let app = read(&AppKey::new("shop", "db"), &spec("db", ""), &copies);
        assert_eq!(app.serving.join(" "), order, "{copies:?}");
    }
}

#[test]
fn a_site_mirrors_the_services_of_the_neighbours_of_its_applications() {
    let mut directory = federation();
    run(&mut directory, "front", &spec("front", "db"), "paris");
    run(&mut directory, "db", &spec("db", ""), "oslo");
    run(&mut directory, "other/cache", &spec("cache", ""), "oslo");
    assert_eq!(mirrored(&directory, "paris"), ["db"]);
    assert_eq!(mirrored(&directory, "oslo"), ["front"]);
    assert_eq!(problems(&directory, "front"), "");
    assert_eq!(
        Vec::from_iter(reach(&directory, "db").tie.unwrap().backends),
        ["oslo", "paris"]
    );

    let pod = vec!["10.1.0.7:8080".parse().unwrap()];
    let mut wiring = Wiring::default();
    wiring
        .endpoints
        .insert((uid("db"), "db".to_owned(), 80), pod.clone());
    wiring
        .endpoints
        .insert((uid("cache"), "cache".to_owned(), 80), pod.clone());
    let routes = directory.routes("oslo", Some(&wiring));
    assert_eq!(
        routes.local.unwrap().endpoints,
        BTreeMap::from([("shop/db/pods/db:80".to_owned(), pod)])
    );
    assert_eq!(
        Vec::from_iter(routes.mirrored.values()),
        ["shop/front/pods/front:80"]
    );
}

#[test]
fn a_neighbour_that_cannot_be_reached_is_named_and_one_that_can_is_not_left() {
    let mut directory = federation();
    run(&mut directory, "db", &spec("db", ""), "rome");
    for (at, problem) in [
        ("paris", "from paris: rome has no gateway"),
        ("bern", "bern has no gateway"),
    ] {
        run(&mut directory, "front", &spec("front", "db"), at);
        assert!(problems(&directory, "front").contains(problem));
        assert_eq!(reach(&directory, "front").tie, None);
    }
    let key = AppKey::new("shop", "admin");
    let warnings = |at: &str| {
        directory.warnings(
            &key,
            read(&key, &spec("admin", "db"), &[]),
            &[at.to_owned()],
        )
    };
    assert!(warnings("paris")[0].contains("Service db of application db"));
    assert!(warnings("rome").is_empty());
    run(&mut directory, "front", &spec("front", "db"), "rome");
    assert_eq!(problems(&directory, "front"), "");
    assert!(
        ["front", "db"]
            .iter()
            .all(|name| Vec::from_iter(reach(&directory, name).tie.unwrap().backends) == ["rome"])
    );
}

#[test]
fn a_protected_or_ambiguous_service_is_offered_only_at_its_users_word() {
    let offering = |mut spec: Value| {
        spec["source"]["manifests"][0]["metadata"]["annotations"] =
            json!({"krake.dev/offer": "true"});
        spec
    };
    let mut directory = federation();
    run(&mut directory, "front", &spec("front", "db"), "paris");
    let mut protected = spec("db", "");
    protected["source"]["manifests"][1] = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "closed"}, "spec": {"podSelector": {"matchLabels": {"app": "db"}}}});
    run(&mut directory, "db", &protected, "oslo");
    assert!(mirrored(&directory, "paris").is_empty());
    assert!(
        ["db", "front"]
            .iter()
            .all(|name| problems(&directory, name).contains("NetworkPolicy closed"))
    );
    run(&mut directory, "db", &offering(protected), "oslo");
    assert_eq!(mirrored(&directory, "paris"), ["db"]);

    for (first, second, winner) in [
        (false, false, "db"),
        (false, true, "two"),
        (true, true, "db"),
    ] {
        for (name, offers) in [("db", first), ("two", second)] {
            run(
                &mut directory,
                name,
                &if offers {
                    offering(spec("db", ""))
                } else {
                    spec("db", "")
                },
                "oslo",
            );
        }
        let mirrors = directory.mirrors("paris", &Poll::default(), None);
        assert_eq!(
            mirrors.values().next().map(|mirror| mirror.app),
            Some(uid(winner))
        );
        let loser = if winner == "db" { "two" } else { "db" };
        assert!(problems(&directory, loser).contains(&format!("application {winner} has a")));
        assert_eq!(problems(&directory, winner), "");
    }
}

fn exposed(service: &str, mut entry: Value) -> Value {
    let mut spec = spec(service, "");
    entry["service"] = service.into();
    spec["expose"] = json!([entry]);
    spec
}

fn grant(directory: &mut Directory) {
    let missing = directory.differences(7).missing;
    Arc::make_mut(&mut directory.claims).extend(missing);
}

#[test]
fn a_host_name_belongs_to_one_namespace_until_that_lets_go() {
    let (mut directory, own) = (federation(), json!({"hosts": ["www.example.org"]}));
    let mut french = exposed("web", own.clone());
    french["placement"] = json!({"require": ["country = FR"]});
    run(&mut directory, "web", &french, "paris");
    grant(&mut directory);
    run(&mut directory, "evil/web", &exposed("web", own), "oslo");
    grant(&mut directory);
    assert_eq!(
        reach(&directory, "web").addresses,
        ["web.shop.apps.test", "www.example.org"]
    );
    let routes = directory.routes("oslo", None);
    let [way] = &routes.hosts["www.example.org"][..] else {
        panic!()
    };
    assert_eq!(way.to, "shop/web/www.example.org:http");
    assert_eq!(
        Vec::from_iter(&routes.destinations[&way.to].excluded),
        ["oslo"]
    );
    for host in [
        "www.example.org",
        "db.shop.apps.test",
        "paris.apps.test",
        "rome.apps.test",
        "apps.test",
    ] {
        assert!(directory.refusal("evil", host).is_some(), "{host}");
    }
    assert_eq!(directory.refusal("evil", "www.evil.apps.test"), None);
    let mut earlier = directory.clone();
    Arc::make_mut(&mut earlier.claims).insert("host/www.apps.test".to_owned(), "shop".to_owned());
    assert_eq!(earlier.refusal("shop", "www.apps.test"), None);
    directory.set(&AppKey::new("shop", "web"), None);
    assert_eq!(
        Vec::from_iter(directory.differences(0).unused),
        ["host/www.example.org"]
    );
}

#[test]
fn an_entry_that_cannot_be_served_is_reported() {
    let (mut directory, mut spec) = (federation(), exposed("web", json!({})));
    spec["source"]["manifests"][0]["spec"]["ports"] = json!([{"port": 80}, {"port": 9090}]);
    run(&mut directory, "objects", &spec, "paris");
    assert!(problems(&directory, "objects").contains("port: must be one of the TCP ports"));
    spec["source"]["manifests"][1] =
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "a"}});
    spec["expose"] = json!([{"ingress": "a"}]);
    run(&mut directory, "objects", &spec, "paris");
    assert!(problems(&directory, "objects").contains("has no ingress controller for a"));
}

#[test]
fn an_entry_keeps_its_port_and_its_host_while_its_service_is_uninstalled() {
    for entry in [
        json!({"protocol": "tcp"}),
        json!({"hosts": ["www.example.org"]}),
    ] {
        let (mut directory, mut spec) = (federation(), exposed("db", entry));
        run(&mut directory, "objects", &spec, "paris");
        grant(&mut directory);
        spec["source"] = json!({"namespace": {}});
        run(&mut directory, "objects", &spec, "paris");
        assert!(directory.differences(0).unused.is_empty());
        spec["expose"] = json!([]);
        run(&mut directory, "objects", &spec, "paris");
        assert_eq!(directory.differences(0).unused.len(), 1);
    }
}

#[test]
fn each_tcp_service_keeps_a_port_of_its_own_while_its_namespace_has_a_share() {
    let mut directory = federation();
    for name in ["c", "b", "a"] {
        run(
            &mut directory,
            name,
            &exposed(name, json!({"protocol": "tcp"})),
            "paris",
        );
        grant(&mut directory);
    }
    assert_eq!(reach(&directory, "c").addresses, ["c.shop.apps.test:19002"]);
    assert_eq!(reach(&directory, "b").addresses, ["b.shop.apps.test:19000"]);
    assert!(problems(&directory, "a").contains("has no port: namespace shop has its share"));
    let (key, tcp) = (
        AppKey::new("shop", "e"),
        exposed("e", json!({"protocol": "tcp"})),
    );
    let warnings = directory.warnings(&key, read(&key, &tcp, &[]), &[]);
    assert!(
        warnings[0].contains("e:80 gets no public port"),
        "{warnings:?}"
    );
    run(&mut directory, "other/e", &tcp, "paris");
    grant(&mut directory);
    assert_eq!(directory.reaches("other")["e"].addresses.len(), 1);
    // An earlier version has given the namespace more than its share.
    let free = (19_000..=19_003).map(|port| format!("port/{port}"));
    let free = Vec::from_iter(free.filter(|key| !directory.claims.contains_key(key)));
    Arc::make_mut(&mut directory.claims).insert(free[0].clone(), "shop/a:80".to_owned());
    assert_eq!(problems(&directory, "a"), "");
    assert!(directory.differences(0).unused.is_empty());
    run(
        &mut directory,
        "d",
        &exposed("d", json!({"protocol": "tls"})),
        "paris",
    );
    assert!(problems(&directory, "d").contains("gateway.tls"));
}

#[test]
fn an_exposed_application_says_that_its_site_has_no_gateway() {
    let mut directory = federation();
    run(&mut directory, "web", &exposed("web", json!({})), "rome");
    assert!(problems(&directory, "web").contains("rome, which has no working gateway"));
}

#[test]
fn an_ingress_gets_traffic_while_pods_are_ready_and_only_for_services_at_its_site() {
    let mut directory = federation();
    let paris = Arc::make_mut(&mut directory.gateways)
        .get_mut("paris")
        .unwrap();
    let controller = "10.96.0.9:80".parse().unwrap();
    paris
        .announcement
        .ingress
        .insert(Protocol::Http, controller);
    let mut door = spec("web", "");
    let paths = ["web", "db"].map(|name| json!({"backend": {"service": {"name": name}}}));
    door["source"]["manifests"][1] = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "door"},
        "spec": {"rules": [{"host": "www.example.org", "http": {"paths": paths}}]}});
    door["expose"] = json!([{"ingress": "door"}]);
    let key = AppKey::new("shop", "door");
    directory.set(
        &key,
        Some(read(
            &key,
            &door,
            &[("paris", Duty::Serves, CopyState::Progressing)],
        )),
    );
    assert!(directory.new_refusal("evil", "www.example.org").is_some());
    let mut wiring = Wiring::default();
    for (pods, expected) in [
        (Vec::new(), None),
        (vec![controller], Some(&vec![controller])),
    ] {
        wiring
            .endpoints
            .insert((uid("door"), "web".to_owned(), 80), pods);
        let local = directory.routes("paris", Some(&wiring)).local.unwrap();
        assert_eq!(
            local.endpoints.get("shop/door/door.shop.apps.test:http"),
            expected
        );
    }
    run(&mut directory, "db", &spec("db", ""), "oslo");
    assert!(
        problems(&directory, "door").contains("an Ingress leads only to Services at its own site")
    );
}

fn in_slots(name: &str, spec: &Value, copies: &[(u32, &str, Duty, CopyState)]) -> App {
    let located = |&(slot, at, duty, state): &(_, &str, _, _)| Located {
        gateway: at.to_owned(),
        duty,
        state,
        slot,
        version: Version::default(),
    };
    read(&AppKey::new("shop", name), spec, &[])
        .with_copies(&Vec::from_iter(copies.iter().map(located)), |_| None)
}

#[test]
fn the_best_copy_of_each_slot_shares_the_traffic() {
    use CopyState::{Pending, Progressing, Ready, Unknown};
    use Duty::{Drains, Ends, Serves};
    let copies = [
        (0, "updating", Serves, Progressing),
        (1, "leaving", Drains, Ready),
        (1, "starting", Serves, Pending),
        (2, "left", Drains, Ready),
        (2, "arrived", Serves, Ready),
        (3, "retiring", Drains, Ready),
        (4, "lost", Serves, Unknown),
        (5, "retired", Ends, Ready),
    ];
    let app = in_slots("db", &spec("db", ""), &copies);
    assert_eq!(
        app.having(|_| true).equals().join(" "),
        "leaving arrived updating"
    );
    assert_eq!(app.serving[3..].join(" "), "starting left retiring lost");
    assert_eq!(app.several.unwrap().ready, 2);
}

#[test]
fn neighbours_call_the_copy_at_their_site_while_it_has_a_ready_pod() {
    let mut directory = federation();
    let slots = [(0, "oslo"), (1, "paris"), (2, "rome")];
    let slots = slots.map(|(slot, at)| (slot, at, Duty::Serves, CopyState::Ready));
    for (name, calls) in [("db", ""), ("front", "db")] {
        let app = in_slots(name, &spec(name, calls), &slots);
        directory.set(&AppKey::new("shop", name), Some(app));
    }
    assert_eq!(
        reach(&directory, "front").findings[0].message,
        "it can reach db"
    );
    for pods in [vec!["10.1.0.7:80".parse().unwrap()], Vec::new()] {
        let (mut wiring, has_none) = (Wiring::default(), pods.is_empty());
        wiring
            .endpoints
            .insert((uid("db"), "db".to_owned(), 80), pods);
        let mirrors = directory.mirrors("paris", &Poll::default(), Some(&wiring));
        assert_eq!(
            mirrors[&("shop".to_owned(), "db".to_owned())].is_elsewhere,
            has_none
        );
    }
    run(&mut directory, "db", &spec("db", ""), "oslo");
    assert!(problems(&directory, "front").contains("from rome: rome has no gateway"));
}
