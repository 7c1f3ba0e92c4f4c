//! Two applications of a namespace have Services of one name.

use krake_model::Timestamp;

use super::*;

/// Runs an application that is older than all others, and has just got its Service `db`.
fn add_later(directory: &mut Directory, spec: &Value, at: &str) {
    let key = AppKey::new("shop", "ancient");
    let mut app = read(&key, spec, &[(at, Duty::Serves, CopyState::Ready)]);
    app.created = Timestamp::from_millis(-1);
    app.added.insert("db".to_owned(), Timestamp::from_millis(1));
    directory.set(&key, Some(app));
}

fn mirror_of_db(directory: &Directory, at: &str) -> Option<AppUid> {
    let mirrors = directory.mirrors(at, &Poll::default(), None);
    Some(mirrors.get(&("shop".to_owned(), "db".to_owned()))?.app)
}

#[test]
fn the_older_service_keeps_its_name_wherever_the_newer_one_runs() {
    let mut directory = federation();
    run(&mut directory, "front", &spec("front", "db"), "paris");
    run(&mut directory, "store", &exposed("db", json!({})), "oslo");
    let warnings = |directory: &Directory, name| {
        let key = AppKey::new("shop", name);
        directory.warnings(&key, read(&key, &spec("db", ""), &[]), &[])
    };
    for name in ["ancient", "front"] {
        assert!(warnings(&directory, name)[0].contains("store has an older Service"));
    }
    for (at, newer) in [
        ("paris", spec("db", "")),
        ("paris", spec("db", "db")),
        ("oslo", spec("db", "db")),
        ("rome", spec("db", "")),
        ("paris", exposed("db", json!({}))),
    ] {
        add_later(&mut directory, &newer, at);
        for site in ["paris", at].into_iter().filter(|site| *site != "rome") {
            assert_eq!(mirror_of_db(&directory, site), Some(uid("store")));
        }
        let routes = directory.routes("paris", None);
        assert_eq!(routes.mirrored["shop/db:80"], "shop/store/pods/db:80");
        assert!(
            routes.hosts["db.shop.apps.test"][0]
                .to
                .starts_with("shop/store/")
        );
        assert_eq!(
            reach(&directory, "front").tie.unwrap().neighbour,
            "application store"
        );
        assert_eq!(problems(&directory, "store"), "");
        assert!(warnings(&directory, "store").is_empty());
        assert!(problems(&directory, "ancient").contains("store has an older Service"));
    }
    assert!(problems(&directory, "ancient").contains("at paris, application store keeps"));
    directory.set(&AppKey::new("shop", "store"), None);
    assert_eq!(mirror_of_db(&directory, "paris"), Some(uid("ancient")));
}

#[test]
fn a_newer_service_keeps_its_own_clients_away_from_those_of_the_older_one() {
    let mut directory = federation();
    run(&mut directory, "store", &spec("db", ""), "oslo");
    run(&mut directory, "other", &spec("other", ""), "paris");
    for (newer, mirror) in [
        (spec("db", ""), Some(uid("store"))),
        (spec("db", "db"), None),
        (exposed("db", json!({})), None),
    ] {
        add_later(&mut directory, &newer, "paris");
        assert_eq!(mirror_of_db(&directory, "paris"), mirror);
    }
}
