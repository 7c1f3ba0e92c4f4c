//! Constraints on country and operator hold for calls.

use krake_model::traffic::Source;

use super::*;

/// Also `berlin` and `bonn` have gateways. Only that of `paris` can be dialed.
fn with_germany() -> Directory {
    let mut directory = federation();
    let gateways = Arc::make_mut(&mut directory.gateways);
    for name in ["berlin", "bonn"] {
        let mut gateway = gateways["paris"].clone();
        gateway.labels.insert("country".into(), "DE".into());
        gateways.insert(name.to_owned(), gateway);
    }
    listen(&mut directory, "paris");
    Arc::make_mut(&mut directory.tenants).are_apart = true;
    directory
}

fn listen(directory: &mut Directory, name: &str) {
    let gateway = Arc::make_mut(&mut directory.gateways).get_mut(name);
    gateway.unwrap().announcement.links = vec!["192.0.2.1:7445".to_owned()];
}

fn german(mut spec: Value) -> Value {
    spec["placement"] = json!({"require": ["country = DE"]});
    spec
}

#[test]
fn a_call_needs_sites_and_a_relay_that_both_ends_allow() {
    let (front, db) = (spec("front", "db"), spec("db", ""));
    let (german_front, german_db) = (german(front.clone()), german(db.clone()));
    for (caller, from, callee, there, problem) in [
        (&front, "berlin", &db, "bonn", ""),
        (&front, "berlin", &german_db, "bonn", "only dial out"),
        (&german_front, "berlin", &db, "bonn", "only dial out"),
        (&front, "paris", &german_db, "bonn", "exclude paris;"),
        (&german_front, "bonn", &db, "paris", "exclude paris, where"),
        // These copies have yet to leave.
        (&german_front, "paris", &german_db, "bonn", ""),
        (&german_front, "bonn", &german_db, "paris", ""),
    ] {
        let mut directory = with_germany();
        run(&mut directory, "front", caller, from);
        run(&mut directory, "db", callee, there);
        let found = problems(&directory, "front");
        assert!(found.contains(problem), "{from} {there}: {found}");
        assert_eq!(found.is_empty(), problem.is_empty(), "{found}");
        let mut findings = reach(&directory, "front").findings.into_iter();
        let is_excluded =
            findings.any(|it| it.reason == krake_model::condition::Reason::CallExcluded);
        assert_eq!(is_excluded, !problem.is_empty(), "{found}");
        Arc::make_mut(&mut directory.tenants).are_apart = false;
        assert_eq!(problems(&directory, "front"), "");
        assert!(directory.routes(from, None).bounds.is_empty());
    }
}

#[test]
fn neither_a_move_nor_a_job_takes_a_caller_to_a_site_that_its_callee_excludes() {
    let mut directory = with_germany();
    listen(&mut directory, "bonn");
    run(&mut directory, "front", &spec("front", "db"), "berlin");
    run(&mut directory, "db", &german(spec("db", "")), "bonn");
    let tie = reach(&directory, "front").tie.unwrap();
    assert_eq!(Vec::from_iter(tie.backends), ["berlin", "bonn"]);
    let resolves = directory.resolves_for("shop");
    assert!(resolves("berlin") && !resolves("paris"));
}

#[test]
fn a_new_constraint_names_the_callers_that_it_cuts_off() {
    let mut directory = with_germany();
    run(&mut directory, "front", &spec("front", "db"), "paris");
    run(&mut directory, "db", &spec("db", ""), "bonn");
    let key = AppKey::new("shop", "db");
    let changed = read(&key, &german(spec("db", "")), &[]);
    let warnings = directory.warnings(&key, changed, &["bonn".to_owned()]);
    assert!(warnings[0].starts_with("application front calls it from paris"));
}

#[test]
fn a_new_constraint_says_that_it_excludes_the_only_relay_and_the_only_public_gateway() {
    let mut directory = with_germany();
    for name in ["berlin", "bonn"] {
        let gateway = Arc::make_mut(&mut directory.gateways).get_mut(name);
        gateway.unwrap().announcement.public.clear();
    }
    let mut db = spec("db", "");
    db["expose"] = json!([{"service": "db"}]);
    run(&mut directory, "front", &spec("front", "db"), "berlin");
    run(&mut directory, "db", &db, "bonn");
    let key = AppKey::new("shop", "db");
    let warnings = |spec| directory.warnings(&key, read(&key, spec, &[]), &["bonn".to_owned()]);
    assert_eq!(warnings(&db), [""; 0]);
    let constrained = german(db.clone());
    let said = warnings(&constrained).join("\n");
    assert!(
        said.contains("calls it from berlin") && said.contains("only dial out"),
        "{said}"
    );
    assert!(said.contains("clients will not reach db"), "{said}");
}

#[test]
fn a_gateway_gets_the_bounds_of_each_pod_and_none_for_movers() {
    let mut directory = with_germany();
    let front = german(spec("front", "db"));
    run(&mut directory, "front", &front, "bonn");
    run(&mut directory, "blog", &spec("blog", "db"), "bonn");
    run(&mut directory, "db", &spec("db", ""), "berlin");
    // A Job's own constraint only chooses its site.
    run(&mut directory, "objects", &spec("web", ""), "berlin");
    run(&mut directory, "job_sum", &german(spec("sum", "")), "bonn");
    let (mut wiring, pod) = (Wiring::default(), |last: u8| [10, 1, 0, last].into());
    let apps = [Some("front"), Some("blog"), Some("job_sum"), None];
    for (last, app) in (0..).zip(apps) {
        let source = Source {
            namespace: Some("shop".to_owned()),
            app: app.map(uid),
            is_moving: false,
        };
        wiring.sources.insert(pod(last), source);
    }
    let routes = directory.routes("bonn", Some(&wiring));
    let relays = |id, last| routes.ends(id, Some(pod(last))).may_relay("paris");
    let allowed = [0, 1, 2, 3].map(|last| relays("shop/db/pods/db:80", last));
    assert_eq!(allowed, [false, true, true, false]);
    assert!(!relays("shop/front/pods/front:80", 1));
    assert!(relays("shop/front/transfers/a", 0));
    assert_eq!(
        json!(routes.bounds["shop/front"]),
        json!({"excluded": ["oslo", "paris"]})
    );
}

#[test]
fn public_traffic_obeys_the_namespace_and_needs_an_allowed_relay() {
    let mut directory = with_germany();
    let constraints = &mut Arc::make_mut(&mut directory.tenants).constraints;
    constraints.insert("shop".to_owned(), vec!["country = DE".to_owned()]);
    let bonn = Arc::make_mut(&mut directory.gateways).get_mut("bonn");
    bonn.unwrap().announcement.public.clear();
    let (key, mut web) = (AppKey::new("shop", "web"), spec("web", ""));
    web["expose"] = json!([{"service": "web"}]);
    let copy = Located {
        gateway: "bonn".to_owned(),
        duty: Duty::Serves,
        state: CopyState::Ready,
        slot: 0,
        version: Version::default(),
    };
    let app = App::new(
        (&key, uid("web"), 1),
        Default::default(),
        &serde_json::from_value(web).unwrap(),
        (&Definitions::default(), &directory.tenants),
    );
    directory.set(&key, Some(app.with_copies(&[copy], |_| None)));
    assert!(problems(&directory, "web").contains("berlin and bonn only dial out"));
    let routes = directory.routes("paris", None);
    let public = routes.destinations.values().next().unwrap();
    assert!(public.excluded.contains("paris"));
    listen(&mut directory, "berlin");
    assert_eq!(problems(&directory, "web"), "");
}
