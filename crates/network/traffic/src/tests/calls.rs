//! Applications call Services of other namespaces.

use krake_model::NodeId;
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::real_names::RealNames;

use super::*;

/// `paris` and `oslo` have gateways. They and `rome` have real names.
fn with_real_names() -> Directory {
    let real = ["paris", "oslo", "rome"].map(|at| (at.to_owned(), RealNames::all_but([]).into()));
    Directory {
        real_names: Arc::new(real.into()),
        ..federation()
    }
}

fn offered_to(callers: &str) -> Value {
    let mut spec = spec("db", "");
    spec["source"]["manifests"][0]["metadata"]["annotations"] =
        json!({"krake.dev/offer-to": callers});
    spec
}

/// `web` of the namespace `front` at `paris` calls `db` of `shop`, which runs at `oslo`.
fn calling() -> Directory {
    let mut directory = with_real_names();
    run(&mut directory, "store", &offered_to("front"), "oslo");
    run(
        &mut directory,
        "front/web",
        &spec("web", "db.shop"),
        "paris",
    );
    directory
}

fn of_caller(directory: &Directory) -> Reach {
    directory.reaches("front").remove("web").unwrap_or_default()
}

fn said(directory: &Directory) -> String {
    of_caller(directory).findings.remove(0).message
}

fn gateway<'a>(directory: &'a mut Directory, name: &str) -> &'a mut Gateway {
    let gateways = Arc::make_mut(&mut directory.gateways);
    gateways.get_mut(name).unwrap()
}

fn tie(reach: Reach) -> String {
    let tie = reach.tie.unwrap();
    let backends = Vec::from_iter(tie.backends).join(" ");
    format!("{}: {backends}", tie.neighbour)
}

#[test]
fn only_the_sites_of_named_namespaces_mirror_a_service() {
    let mut directory = calling();
    assert_eq!(said(&directory), "it can reach db.shop");
    let mirrors = directory.mirrors("paris", &Poll::default(), None);
    assert!(mirrors[&("shop".to_owned(), "db".to_owned())].has_other_callers);
    assert!(mirrored(&directory, "oslo").is_empty());
    let key = AppKey::new("front", "web");
    assert_eq!(directory.awaited_mirrors(&key, "paris").len(), 1);
    assert!(directory.awaited_mirrors(&key, "rome").is_empty());
    assert_eq!(Vec::from_iter(directory.partners("front")), ["shop"]);
    assert_eq!(Vec::from_iter(directory.partners("shop")), ["front"]);
    let routes = directory.routes("oslo", None);
    let is_found = |id| routes.destination(id).is_some();
    assert!(is_found("shop/store/pods/db:80@front") && !is_found("shop/store/pods/db:80@evil"));

    run(&mut directory, "store", &offered_to("reports"), "oslo");
    assert!(mirrored(&directory, "paris").is_empty());
    assert!(directory.routes("paris", None).mirrored.is_empty());
}

#[test]
fn a_caller_without_an_offer_learns_only_what_to_write_and_ties_nothing() {
    let mut directory = with_real_names();
    let web = spec("web", "db.shop");
    run(&mut directory, "front/web", &web, "paris");
    let manifests = web["source"]["manifests"].as_array().unwrap();
    let told = |directory: &Directory| {
        let warnings = directory.call_warnings("front", manifests, &[], |_, _| false);
        (of_caller(directory), warnings)
    };
    let alone = told(&directory);
    assert!(alone.1[0].contains("krake.dev/offer-to: \"front\". "));
    assert_eq!(alone.0.findings[0].message, alone.1[0]);
    for (spec, at) in [(spec("db", ""), "paris"), (offered_to("reports"), "rome")] {
        run(&mut directory, "store", &spec, at);
        assert_eq!(told(&directory), alone);
        assert_eq!(reach(&directory, "store"), Reach::default());
    }
    let coming = directory.call_warnings("front", manifests, &[], |_, _| true);
    assert!(coming.is_empty());
}

#[test]
fn neither_side_moves_to_where_the_call_would_fail() {
    let mut directory = calling();
    assert_eq!(tie(of_caller(&directory)), "namespace shop: oslo paris");
    let callee = |directory: &Directory| tie(reach(directory, "store"));
    assert_eq!(callee(&directory), "namespace front: oslo paris");
    run(&mut directory, "store", &offered_to("front"), "rome");
    assert!(said(&directory).ends_with("from paris: rome has no gateway"));
    assert!(!said(&directory).contains("store"));
    run(&mut directory, "front/web", &spec("web", "db.shop"), "rome");
    assert_eq!(tie(of_caller(&directory)), "namespace shop: rome");
    assert_eq!(callee(&directory), "namespace front: rome");
}

#[test]
fn a_site_that_cannot_carry_the_call_is_named() {
    let mut picky = calling();
    gateway(&mut picky, "paris").admitted = vec!["front".to_owned()];
    assert!(said(&picky).ends_with("paris does not admit namespace shop"));
    assert!(mirrored(&picky, "paris").is_empty());

    let mut prefixed = calling();
    Arc::make_mut(&mut prefixed.real_names).insert("paris".to_owned(), Arc::default());
    assert!(said(&prefixed).contains("write db.krake-shop"));
    assert_eq!(mirrored(&prefixed, "paris"), ["db"]);
    let web = spec("web", "db.krake-shop");
    run(&mut prefixed, "front/web", &web, "paris");
    assert_eq!(tie(of_caller(&prefixed)), "namespace shop: paris");
}

#[test]
fn an_offer_counts_despite_a_policy_and_not_for_a_copy_that_ends() {
    let (mut directory, mut protected) = (calling(), offered_to("front"));
    protected["source"]["manifests"][1] = json!({"apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy", "metadata": {"name": "closed"}, "spec": {"podSelector": {}}});
    run(&mut directory, "store", &protected, "oslo");
    assert_eq!(mirrored(&directory, "paris"), ["db"]);

    let key = AppKey::new("shop", "store");
    let target = Target {
        node: NodeId::from_bytes([1; 32]),
        site: "rome".to_owned(),
        backend: "default".to_owned(),
    };
    let assigned = Assigned::empty(uid("store"), key.clone(), 2);
    let lost = Located {
        gateway: "rome".to_owned(),
        duty: Duty::Ends,
        state: CopyState::Unknown,
        slot: 0,
        version: Version::of(&assigned, &target, Duty::Ends, Some("earlier")),
    };
    let new = Located {
        gateway: "oslo".to_owned(),
        duty: Duty::Serves,
        version: Version::default(),
        ..lost.clone()
    };
    let earlier = |_: &Version| Some((*read(&key, &protected, &[]).offered).clone());
    let app = read(&key, &spec("db", ""), &[]).with_copies(&[lost, new], earlier);
    directory.set(&key, Some(app));
    assert!(said(&directory).contains("no such Service is offered"));
}

#[test]
fn no_message_quotes_a_secret() {
    let told = |value: &str, at| {
        let (mut directory, mut web) = (with_real_names(), spec("web", ""));
        web["source"]["manifests"][1] =
            json!({"kind": "Secret", "metadata": {"name": "mq"}, "stringData": {"k": value}});
        run(&mut directory, "store", &offered_to("front"), at);
        run(&mut directory, "front/web", &web, "paris");
        of_caller(&directory)
    };
    assert!(told("amqp://anna.meier:pw@mq/", "oslo").findings.is_empty());
    for (value, at) in [
        ("blue.horse:77", "oslo"),
        ("db.shop:80", "oslo"),
        ("db.shop:80", "rome"),
        ("db.krake-shop:80", "oslo"),
    ] {
        let text = format!("{:?}", told(value, at));
        assert!(text.contains("key k of Secret/mq"), "{text}");
        assert!(
            ["blue", "horse", "db", "shop"]
                .iter()
                .all(|word| !text.contains(word)),
            "{text}"
        );
    }
}

#[test]
fn no_message_names_a_neighbour_that_only_a_secret_calls() {
    for (host, at) in [
        ("db:80", "oslo"),
        ("db:80", "rome"),
        ("db.front:80", "rome"),
    ] {
        let (mut directory, mut web) = (with_real_names(), spec("web", ""));
        web["source"]["manifests"][1] =
            json!({"kind": "Secret", "metadata": {"name": "mq"}, "stringData": {"host": host}});
        run(&mut directory, "front/store", &spec("db", ""), at);
        run(&mut directory, "front/web", &web, "paris");
        let text = format!("{:?}", of_caller(&directory));
        assert!(text.contains("Secret") && !text.contains("db"), "{text}");
    }
}
