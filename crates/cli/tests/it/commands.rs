//! Every command of `krakectl`, run as a user types it.

use krake_cli::context::{Context, ContextFile};
use serde_json::{Value, json};

use super::federation::{Federation, Krakectl, TOKEN, app};

/// Replaces the parts of the output that change from run to run.
fn stable(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for line in text.lines() {
        let age = |word: &str| {
            word.ends_with('s') && word.len() < 4 && word.starts_with(|c: char| c.is_ascii_digit())
        };
        let line: Vec<&str> = line
            .split(' ')
            .map(|word| if age(word) { "0s" } else { word })
            .collect();
        words.push(line.join(" "));
    }
    words.join("\n")
}

pub fn site(name: &str) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "Site", "metadata": {"name": name, "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"country": "DE"}},
        "spec": {"operator": "acme", "cordoned": false, "location": {"country": "DE", "place": name}},
        "status": {"state": "Alive", "metrics": {"carbon": 120.0, "price": 0.3}}})
}

#[test]
fn apply_get_describe_and_delete() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.write("shop.yaml", &app("shop"));
    let apply = |arguments: &[&str]| {
        let all: Vec<&str> = ["apply", "-f", "shop.yaml"]
            .iter()
            .chain(arguments)
            .copied()
            .collect();
        krakectl.run(&all).ok().stdout
    };
    assert_eq!(
        apply(&["--dry-run=client"]),
        "application.krake.dev/shop checked (client dry run)\n"
    );
    assert_eq!(
        apply(&["--dry-run"]),
        "application.krake.dev/shop created (server dry run)\n"
    );
    assert_eq!(federation.app("shop"), None);
    assert_eq!(
        apply(&["--server-side"]),
        "application.krake.dev/shop created\n"
    );
    assert_eq!(apply(&[]), "application.krake.dev/shop unchanged\n");
    krakectl.write("shop.yaml", &app("shop").replace("400", "300"));
    assert_eq!(apply(&["-o", "name"]), "application.krake.dev/shop\n");
    federation.set_status("shop", "Running", "2/2");

    let table = krakectl.run(&["get", "apps"]).ok();
    insta::assert_snapshot!("get-apps", stable(&table.stdout));
    let wide = krakectl.run(&["get", "app", "shop", "-o", "wide"]).ok();
    insta::assert_snapshot!("get-wide", stable(&wide.stdout));
    let all = krakectl.run(&["get", "apps", "-A", "--no-headers"]).ok();
    assert!(
        all.stdout.starts_with("default   shop   Running   2/2"),
        "{}",
        all.stdout
    );
    assert_eq!(
        krakectl
            .run(&["get", "apps", "-l", "team=web", "-o", "name"])
            .ok()
            .stdout,
        "application.krake.dev/shop\n"
    );
    assert_eq!(
        krakectl
            .run(&["get", "apps", "-l", "team=x", "-o", "name"])
            .ok()
            .stdout,
        ""
    );
    let none = krakectl.run(&["get", "apps", "-n", "other"]).ok();
    assert_eq!(
        none.stderr,
        "no applications in namespace other (use -A for all namespaces)\n"
    );
    let phase = krakectl
        .run(&["get", "app/shop", "-o", "jsonpath={.status.phase}"])
        .ok();
    assert_eq!(phase.stdout, "Running\n");
    let json: Value =
        serde_json::from_str(&krakectl.run(&["get", "app/shop", "-o", "json"]).ok().stdout)
            .unwrap();
    assert_eq!(
        json["spec"]["placement"]["require"],
        json!(["carbon <= 300"])
    );
    let list: Value =
        serde_json::from_str(&krakectl.run(&["get", "apps", "-o", "json"]).ok().stdout).unwrap();
    assert_eq!(list["items"][0]["kind"], "Application");

    // The output of `get` can be applied unchanged.
    let yaml = krakectl
        .run(&["get", "app", "shop", "-o", "yaml"])
        .ok()
        .stdout;
    let again = krakectl.feed(&["apply", "-f", "-"], &yaml).ok();
    assert_eq!(again.stdout, "application.krake.dev/shop unchanged\n");

    let described = krakectl.run(&["describe", "app", "shop"]).ok().stdout;
    for text in [
        "Name:            shop",
        "ConfigMap/shop",
        "dresden",
        "carbon <= 300",
    ] {
        assert!(described.contains(text), "{described}");
    }
    deletes_what_is_there(&federation, &krakectl);
}

fn deletes_what_is_there(federation: &Federation, krakectl: &Krakectl) {
    krakectl.run(&["get", "app", "none"]).failed(3, "not-found");
    krakectl
        .run(&["delete", "app", "none"])
        .failed(3, "not-found");
    krakectl
        .run(&["delete", "app", "none", "--ignore-not-found"])
        .ok();
    krakectl.run(&["get", "zebras"]).failed(3, "unknown-kind");
    krakectl
        .run(&["delete", "app", "shop", "--dry-run=server"])
        .ok();
    assert_eq!(
        federation.app("shop").unwrap()["metadata"].get("deletionTimestamp"),
        None
    );

    let child = krakectl.start(&["delete", "-f", "shop.yaml", "--wait", "--timeout", "60s"]);
    federation.until(|federation| {
        let app = federation.app("shop")?;
        app["metadata"].get("deletionTimestamp").cloned()
    });
    federation.finish_deletion("shop");
    let ended = super::federation::Ended::of(child).ok();
    assert_eq!(ended.stdout, "application.krake.dev/shop deleted\n");
    assert_eq!(federation.app("shop"), None);
}

#[test]
fn a_site_is_drained_when_nothing_runs_there_any_more() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    federation.put("sites", site("dresden"));
    federation.put("sites", site("paris"));
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    federation.set_status("shop", "Running", "2/2");

    let ended = krakectl.run(&["site", "drain", "paris"]).ok();
    let empty = "site.krake.dev/paris draining\nsite.krake.dev/paris drained\n";
    assert_eq!(ended.stdout, empty);
    let ended = krakectl.run(&["site", "drain", "dresden", "paris", "--timeout", "1s"]);
    let ended = ended.failed(7, "timeout");
    for text in [
        "1 still there: default/shop",
        "dresden is not drained after 1s",
        "default/shop: it is still there",
    ] {
        assert!(ended.stderr.contains(text), "{}", ended.stderr);
    }
    assert!(ended.stdout.contains("paris drained"), "{}", ended.stdout);
    let wished = |site: &str| {
        let path = "jsonpath={.spec.cordoned} {.spec.draining}";
        krakectl.run(&["get", "site", site, "-o", path]).ok().stdout
    };
    assert_eq!(wished("dresden"), "true true\n");
    let ended = krakectl.run(&["site", "drain", "dresden", "--wait=false"]);
    assert_eq!(
        ended.ok().stdout,
        "site.krake.dev/dresden already draining\n"
    );

    let child = krakectl.start(&["site", "drain", "dresden", "--wait", "--timeout", "60s"]);
    // A completed application does not block a drain; a missing second voter does.
    federation.set_status("shop", "Completed", "1/1");
    let ended = krakectl.run(&["site", "drain", "dresden", "--timeout", "1s"]);
    let ended = ended.failed(7, "timeout");
    let needed = "1 group of the catalog needs its vote";
    assert!(ended.stderr.contains(needed), "{}", ended.stderr);
    krakectl.run(&["site", "uncordon", "paris"]).ok();
    let ended = super::federation::Ended::of(child).ok();
    assert!(
        ended.stdout.ends_with("dresden drained\n"),
        "{}",
        ended.stdout
    );
    let ended = krakectl.run(&["site", "uncordon", "dresden"]).ok();
    assert_eq!(ended.stdout, "site.krake.dev/dresden uncordoned\n");
    assert_eq!(wished("dresden"), "false false\n");
}

#[test]
fn of_three_sites_one_is_drained_after_the_other() {
    let federation = Federation::new();
    let node = federation.node("lisbon");
    let krakectl = Krakectl::new(&[&node.address]);
    for name in ["dresden", "lisbon", "paris"] {
        federation.put("sites", site(name));
    }
    let draining = "site.krake.dev/dresden draining\nsite.krake.dev/paris draining\n";
    let drain = |sites: &[&str]| {
        let all = [&["site", "drain", "--timeout", "1s"][..], sites].concat();
        krakectl.run(&all)
    };
    let both = drain(&["dresden", "paris"]).failed(7, "timeout");
    assert_eq!(both.stdout, draining);
    // The site of another operator counts like any other.
    let one = drain(&["paris"]).failed(7, "timeout");
    let needed =
        "1 group of the catalog needs its vote: enough other sites must be alive and not drained";
    assert!(one.stderr.contains(needed), "{}", one.stderr);
    krakectl.run(&["site", "uncordon", "dresden"]).ok();
    let one = drain(&["paris"]).ok();
    assert!(one.stdout.ends_with("paris drained\n"), "{}", one.stdout);
}

#[test]
fn plain_manifests_become_one_application() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let plain = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n---\napiVersion: v1\nkind: List\nitems:\n- apiVersion: v1\n  kind: Service\n  metadata: {name: b}\n";
    let arguments = [
        "apply",
        "-f",
        "-",
        "--name",
        "web",
        "-L",
        "country = DE",
        "--weight",
        "carbon=1",
    ];
    let ended = krakectl.feed(&arguments, plain).ok();
    assert_eq!(ended.stdout, "application.krake.dev/web created\n");
    let stored = federation.app("web").unwrap();
    assert_eq!(stored["spec"]["source"]["manifests"][1]["kind"], "Service");
    assert_eq!(
        stored["spec"]["placement"],
        json!({"require": ["country = DE"], "weights": {"carbon": 1}})
    );
    // An error in one manifest is shown at its place.
    let ended = krakectl.feed(
        &["apply", "-f", "-", "--name", "web"],
        &plain.replace("{name: b}", "{name: B}"),
    );
    let ended = ended.failed(9, "invalid");
    assert!(ended.stderr.contains("<stdin>:10:20"), "{}", ended.stderr);
}

#[test]
fn somebody_elses_fields_are_a_conflict_until_forced() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    let client = krake_cli::Client::new([&node.address], Some(TOKEN.to_owned())).unwrap();
    let body = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "shop", "namespace": "default"},
        "spec": {"placement": {"stickiness": 0.5}}});
    let path = "/apis/krake.dev/v1/namespaces/default/applications/shop?fieldManager=bob";
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime
        .block_on(client.request(
            http::Method::PATCH,
            path,
            krake_cli::client::APPLY_PATCH,
            body.to_string(),
        ))
        .unwrap();
    let mine = app("shop").replace("  placement:\n", "  placement:\n    stickiness: 0.2\n");
    let ended = krakectl
        .feed(&["apply", "-f", "-"], &mine)
        .failed(4, "conflict");
    assert!(
        ended.stderr.contains("bob") && ended.stderr.contains("--force-conflicts"),
        "{}",
        ended.stderr
    );
    krakectl
        .feed(&["apply", "-f", "-", "--force-conflicts"], &mine)
        .ok();
    assert_eq!(
        federation.app("shop").unwrap()["spec"]["placement"]["stickiness"],
        0.2
    );
}

#[test]
fn wait_ends_when_the_state_is_reached_or_time_is_over() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    let ended = krakectl
        .run(&["wait", "app", "shop", "--timeout", "1s"])
        .failed(7, "timeout");
    assert!(
        ended.stderr.contains("not ready after 1s"),
        "{}",
        ended.stderr
    );
    federation.set_status("shop", "Unplaceable", "0/2");
    let ended = krakectl.feed(&["apply", "-f", "-", "--wait"], &app("shop"));
    let ended = ended.failed(8, "no-suitable-site");
    assert!(
        ended.stderr.contains("krakectl why default/shop"),
        "{}",
        ended.stderr
    );
    federation.set_status("shop", "Failed", "0/2");
    let ended = krakectl.feed(&["apply", "-f", "-", "--wait=running"], &app("shop"));
    let ended = ended.failed(1, "failed");
    assert!(
        ended.stderr.contains("as the test says"),
        "{}",
        ended.stderr
    );
    let child = krakectl.start(&["wait", "app/shop", "--for=ready", "--timeout", "60s"]);
    federation.set_status("shop", "Running", "2/2");
    let ended = super::federation::Ended::of(child).ok();
    assert_eq!(ended.stdout, "application.krake.dev/shop condition met\n");
    krakectl.run(&["wait", "app/shop", "--for=placed"]).ok();
    krakectl
        .run(&["wait", "app/shop", "--for=condition=Ready"])
        .ok();
    krakectl
        .run(&["wait", "app/shop", "--for=phase=running"])
        .ok();
    krakectl
        .run(&["wait", "app/shop", "--for=jsonpath={.status.phase}=Running"])
        .ok();
    let child = krakectl.start(&["wait", "app/new", "--for=create", "--timeout", "60s"]);
    krakectl
        .feed(&["-vv", "apply", "-f", "-"], &app("new"))
        .ok();
    super::federation::Ended::of(child).ok();
    krakectl.run(&["wait", "app/none", "--for=deleted"]).ok();
    krakectl
        .run(&["wait", "app/none", "--for=ready"])
        .failed(3, "not-found");
    krakectl
        .run(&["wait", "app/shop", "--for=redy"])
        .failed(2, "usage");
}

#[test]
fn plan_and_why_explain() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let plan = krakectl.feed(&["plan", "-f", "-"], &app("shop")).ok();
    insta::assert_snapshot!("plan", plan.stdout);
    let ended = krakectl.feed(&["plan", "-f", "-"], &app("huge"));
    assert_eq!(ended.code, 8, "{ended:?}");
    insta::assert_snapshot!("plan-unplaceable", ended.stdout);
    let json = krakectl
        .feed(&["plan", "-f", "-", "-o", "json"], &app("shop"))
        .ok();
    let json: Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!(
        json["decisions"][0]["candidates"][1]["rejections"][0]["filter"],
        "Metric"
    );
    assert_eq!(federation.app("shop"), None, "a plan changes nothing");

    let short = krakectl.run(&["why", "team/shop"]).ok().stdout;
    assert_eq!(short.lines().count(), 3, "{short}");
    let why = krakectl.run(&["why", "team/shop", "--details"]).ok();
    assert!(why.stdout.starts_with(&short));
    insta::assert_snapshot!("why", why.stdout);
    let why = krakectl.run(&["why", "settled", "--details"]).ok().stdout;
    let [stored, now] = [
        "runs at dresden\n  because   dresden has the best score",
        "Now, as dresden sees it: dresden stays: paris is no better",
    ];
    assert!(why.contains(stored) && why.contains(now), "{why}");
    let json: Value =
        serde_json::from_str(&krakectl.run(&["why", "shop", "-o", "json"]).ok().stdout).unwrap();
    assert_eq!(json["decision"]["app"]["namespace"], "default");
    for consistency in ["strong", "session", "local"] {
        let why = krakectl.run(&["why", "shop", "--details", "--consistency", consistency]);
        // The test's node returns the consistency level that it was asked for.
        let asked = format!("consistency={consistency}");
        assert!(why.ok().stdout.contains(&asked), "{asked}");
    }
    let session = ["--consistency", "session", "--resource-version", "7"];
    let why = krakectl
        .run(&[&["why", "shop", "--details"][..], &session].concat())
        .ok();
    let asked = "consistency=session&resourceVersion=7";
    assert!(why.stdout.contains(asked), "{}", why.stdout);
    krakectl.run(&["why", "missing"]).failed(3, "not-found");
}

#[test]
fn a_plan_says_whether_something_would_change() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let plan = |app: &str| krakectl.feed(&["plan", "-f", "-", "--exit-code"], app).code;
    assert_eq!(plan(&app("shop")), 10, "it would be placed");
    assert_eq!(plan(&app("settled")), 10, "it would be made");
    krakectl.feed(&["apply", "-f", "-"], &app("settled")).ok();
    assert_eq!(plan(&app("settled")), 0);
    assert_eq!(plan(&app("settled").replace("400", "300")), 10);
    assert_eq!(plan(&app("huge")), 8, "that no site fits says more");
}

#[test]
fn status_ends_with_one_when_a_site_is_lost() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.run(&["status"]).ok();
    krakectl.run(&["status", "--wait"]).ok();
    let lonely = federation.node("lonely");
    let krakectl = Krakectl::new(&[&lonely.address]);
    let ended = krakectl.run(&["status"]);
    assert_eq!(ended.code, 1, "{ended:?}");
    assert!(ended.stdout.contains("! paris is lost"), "{}", ended.stdout);
    krakectl
        .run(&["status", "--wait", "--timeout", "1s"])
        .failed(7, "timeout");
    let ended = krakectl.run(&["status", "-o", "json"]);
    assert_eq!(ended.code, 1);
    let json: Value = serde_json::from_str(&ended.stdout).unwrap();
    assert_eq!(json["servedBy"], "lonely");
}

#[test]
fn the_doctor_names_what_is_blocked_and_what_to_do() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let mut site = site("paris");
    site["status"]["backends"] = json!({"default": {"healthy": true}, "old": {"healthy": false}});
    federation.put("sites", site.clone());
    let well = krakectl.run(&["doctor"]).ok();
    assert_eq!(well.stdout, "as dresden sees it\n\nnothing is wrong\n");

    site["metadata"]["name"] = "lisbon".into();
    site["status"]["backends"] = json!({"default": {"healthy": false, "message": "it is down"}});
    federation.put("sites", site);
    let lonely = federation.node("lonely");
    let krakectl = Krakectl::new(&[&lonely.address]);
    let ill = krakectl.run(&["doctor"]);
    assert_eq!(ill.code, 1, "{ill:?}");
    let status = krakectl.run(&["status"]).stdout;
    let problems = ill.stdout.lines().filter(|line| line.starts_with('!'));
    problems.for_each(|problem| assert!(status.contains(problem), "{status}"));
    insta::assert_snapshot!("doctor", ill.stdout);
    let json = krakectl.run(&["doctor", "-o", "json"]);
    assert_eq!(json.code, 1, "{json:?}");
    let json: Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!(json["findings"][0]["problem"], "paris is lost");
}

#[test]
fn sites_are_cordoned_and_tokens_made() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    federation.put("sites", site("dresden"));
    federation.put("sites", site("paris"));
    let table = krakectl.run(&["get", "sites", "-o", "wide"]).ok();
    assert!(table.stdout.contains("acme"), "{}", table.stdout);
    let ended = krakectl.run(&["site", "cordon", "dresden", "paris"]).ok();
    assert_eq!(
        ended.stdout,
        "site.krake.dev/dresden cordoned\nsite.krake.dev/paris cordoned\n"
    );
    let again = krakectl.run(&["site", "cordon", "dresden"]).ok();
    assert_eq!(again.stdout, "site.krake.dev/dresden already cordoned\n");
    let cordoned = krakectl
        .run(&["get", "site", "paris", "-o", "jsonpath={.spec.cordoned}"])
        .ok();
    assert_eq!(cordoned.stdout, "true\n");
    krakectl.run(&["site", "uncordon", "paris"]).ok();
    krakectl
        .run(&["site", "cordon", "atlantis"])
        .failed(3, "not-found");
    let leaving = krakectl.run(&["delete", "site", "paris"]).ok();
    assert_eq!(leaving.stdout, "site.krake.dev/paris is leaving\n");
    let forced = "jsonpath={.metadata.annotations.krake\\.dev/forced}";
    let site = ["get", "site", "paris", "-o", forced];
    assert_eq!(krakectl.run(&site).ok().stdout.trim(), "");
    krakectl.run(&["delete", "site", "paris", "--force"]).ok();
    assert_eq!(krakectl.run(&site).ok().stdout.trim(), "true");

    let token = krakectl.run(&["token", "create", "--ttl", "2h"]).ok();
    assert_eq!(token.stdout, "krake-join-xyz\n");
    assert!(token.stderr.contains("krake-node join"), "{}", token.stderr);
    let json = krakectl
        .run(&["token", "create", "--ttl", "2h", "-o", "json"])
        .ok();
    assert_eq!(
        serde_json::from_str::<Value>(&json.stdout).unwrap()["token"],
        "krake-join-xyz"
    );
    let list = krakectl.run(&["token", "list"]).ok();
    assert!(list.stdout.contains("ab12   open"), "{}", list.stdout);
    krakectl.run(&["token", "revoke", "ab12"]).ok();
    krakectl
        .run(&["token", "revoke", "none"])
        .failed(3, "not-found");
    let version = krakectl.run(&["version"]).ok();
    assert!(
        version.stdout.contains("krake-test (of dresden"),
        "{}",
        version.stdout
    );
}

#[test]
fn a_site_that_leaves_stays_when_it_is_uncordoned() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    federation.put("sites", site("paris"));
    krakectl.run(&["delete", "site", "paris"]).ok();
    let uncordon = ["site", "uncordon", "paris"];
    let kept = "site.krake.dev/paris uncordoned, and no longer leaves the federation\n";
    assert_eq!(krakectl.run(&uncordon).ok().stdout, kept);
    let already = "site.krake.dev/paris already uncordoned\n";
    assert_eq!(krakectl.run(&uncordon).ok().stdout, already);
}

#[test]
fn a_site_is_deleted_without_a_question_only_where_one_may_be_asked_or_is_answered() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    federation.put("sites", site("paris"));
    let delete = ["delete", "site", "paris"];
    let unasked = [&delete[..], &["--no-input"]].concat();
    let refused = krakectl.run(&unasked).failed(12, "cancelled");
    assert!(refused.stderr.contains("--yes"), "{}", refused.stderr);
    assert!(!refused.stderr.contains("volumes"), "{}", refused.stderr);
    for (name, site) in [("db", "paris"), ("other", "dresden")] {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}});
        let copy = json!({"site": site, "role": "active"});
        let database = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": name, "namespace": "default", "uid": name},
            "spec": {"source": {"manifests": [claim]}}, "status": {"copies": [copy]}});
        federation.put("applications", database);
    }
    for forced in [&unasked[..], &[&unasked[..], &["--force"]].concat()] {
        let refused = krakectl.run(forced).failed(12, "cancelled");
        let lost = "without this data (default/db)";
        assert!(refused.stderr.contains(lost), "{}", refused.stderr);
    }
    let mut from_environment = krakectl.command(&unasked);
    let output = from_environment.env("KRAKE_YES", "1").output().unwrap();
    super::federation::Ended::from(output).ok();
    krakectl.run(&[&unasked[..], &["--yes"]].concat()).ok();
    // The test has no terminal, so there is no prompt.
    krakectl.run(&delete).ok();
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    krakectl.run(&["delete", "app", "shop", "--no-input"]).ok();
    krakectl.run(&["delete", "app", "shop", "--yes"]).ok();
}

#[test]
fn contexts_say_where_the_nodes_are() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[]);
    krakectl.write("admin.token", TOKEN);
    let path = krakectl.directory.path().join("krakectl.toml");
    let mut file = ContextFile::default();
    let context = Context {
        servers: vec![node.address.clone()],
        token_file: Some("admin.token".into()),
        namespace: Some("team".to_owned()),
        ..Context::default()
    };
    file.contexts.insert("testnet".to_owned(), context);
    file.save(&path).unwrap();
    let run = |arguments: &[&str]| {
        let mut command = krakectl.command(arguments);
        command.env_remove("KRAKE_TOKEN").env("KRAKE_CONFIG", &path);
        super::federation::Ended::from(command.output().unwrap())
    };
    run(&["config", "current-context"]).failed(3, "no-context");
    run(&["config", "use-context", "testnt"]).failed(3, "unknown-context");
    run(&["config", "use-context", "testnet"]).ok();
    let none = run(&["get", "apps"]).ok();
    assert!(none.stderr.contains("namespace team"), "{}", none.stderr);
    run(&["config", "set-context", "new"]).failed(2, "usage");
    run(&[
        "config",
        "set-context",
        "new",
        "--server",
        "http://127.0.0.1:1,unix:///a",
        "-n",
        "x",
    ])
    .ok();
    let contexts = run(&["config", "get-contexts"]).ok().stdout;
    assert!(
        contexts.contains("*         testnet   http://"),
        "{contexts}"
    );
    assert!(
        contexts.contains("          new       http://127.0.0.1:1,unix:///a   x"),
        "{contexts}"
    );
    assert!(
        run(&["config", "view"])
            .ok()
            .stdout
            .contains("[contexts.new]")
    );
    run(&["config", "delete-context", "new"]).ok();
    assert_eq!(
        run(&["config", "get-contexts", "-o", "name"]).ok().stdout,
        "testnet\n"
    );
    krakectl.write("krakectl.toml", "current_contxt = 'a'\n");
    run(&["get", "apps"]).failed(9, "context");
}

#[test]
fn alone_it_says_how_to_begin_until_a_federation_is_known() {
    let krakectl = Krakectl::new(&[]);
    let first = krakectl.run(&[]).ok();
    for step in ["krake-testnet up --demo", "krakectl init", "krakectl help"] {
        assert!(first.stdout.contains(step), "{}", first.stdout);
    }
    let known = Krakectl::new(&["http://127.0.0.1:1"]).run(&[]);
    assert_eq!((known.code, known.stdout.as_str()), (2, ""));
    let address = [
        "config",
        "set-context",
        "a",
        "--server",
        "http://127.0.0.1:1",
    ];
    krakectl.run(&address).ok();
    assert_eq!(krakectl.run(&[]).code, 2);
}

#[test]
fn what_needs_no_node_needs_none() {
    let krakectl = Krakectl::new(&[]);
    let ended = krakectl.run(&["init"]).ok();
    assert!(
        ended.stdout.contains("app.yaml written"),
        "{}",
        ended.stdout
    );
    krakectl.run(&["init"]).failed(4, "exists");
    krakectl.run(&["init", "--force"]).ok();
    krakectl
        .run(&["apply", "-f", "app.yaml", "--dry-run=client"])
        .ok();
    let bash = krakectl.run(&["completion", "bash"]).ok();
    assert!(bash.stdout.contains("_krakectl"), "{}", bash.stdout.len());
    assert_eq!(
        krakectl.run(&["--print-completion", "bash"]).ok().stdout,
        bash.stdout
    );
    krakectl.run(&["man", "man"]).ok();
    assert!(
        krakectl
            .directory
            .path()
            .join("man/krakectl-apply.1")
            .exists()
    );
    krakectl.run(&["version", "--client"]).ok();
    let codes = krakectl.run(&["help", "exit-codes"]).ok();
    insta::assert_snapshot!("exit-codes", codes.stdout);
    for topic in ["constraints", "output", "config", "apply"] {
        assert!(
            krakectl.run(&["help", topic]).ok().stdout.len() > 200,
            "{topic}"
        );
    }
    let token = krakectl.run(&["help", "token", "create"]).ok();
    assert!(token.stdout.contains("--ttl"), "{}", token.stdout);
    insta::assert_snapshot!("help-apply", krakectl.run(&["apply", "--help"]).ok().stdout);
}

#[test]
fn krakes_flags_say_what_they_said_or_what_to_do_instead() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.write(
        "cm.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n",
    );
    let kube = |arguments: &[&str]| krakectl.run(&[&["kube", "app"], arguments].concat());
    let create = ["create", "echo", "-f", "cm.yaml"];
    let flags = [
        "--disable-migration",
        "-l",
        "team=web",
        "-L",
        "country is DE",
    ];
    kube(&[&create[..], &flags].concat()).ok();
    let stored = federation.app("echo").unwrap();
    assert_eq!(stored["metadata"]["labels"], json!({"team": "web"}));
    assert_eq!(stored["spec"]["migration"], json!({"enabled": false}));

    kube(&["update", "echo", "--enable-migration", "--label", "a=b"]).ok();
    let changed = federation.app("echo").unwrap();
    let labels = json!({"team": "web", "a": "b"});
    assert_eq!(changed["metadata"]["labels"], labels);
    assert_eq!(changed["spec"]["migration"], json!({"enabled": true}));
    for kept in ["source", "placement"] {
        assert_eq!(changed["spec"][kept], stored["spec"][kept]);
    }
    kube(&["create", "other"]).failed(2, "usage");

    for gone in [
        &["--hook-complete"][..],
        &["--hook-shutdown", "30", "delete"],
        &["--backoff_limit", "-1"],
        &["-R", "crontabs.example.org"],
    ] {
        let ended = kube(&[&["update", "echo"], gone].concat()).failed(9, "not-here");
        assert!(ended.stderr.contains("help:"), "{}", ended.stderr);
    }
    kube(&["retry", "echo"]).failed(9, "not-here");

    let child = krakectl.start(&["kube", "app", "delete", "echo", "--wait"]);
    federation.until(|federation| {
        let app = federation.app("echo")?;
        app["metadata"].get("deletionTimestamp").cloned()
    });
    federation.finish_deletion("echo");
    super::federation::Ended::of(child).ok();
}

#[test]
fn krakes_names_still_work() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.write(
        "cm.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n",
    );
    let ended = krakectl
        .run(&[
            "kube",
            "app",
            "create",
            "echo",
            "-f",
            "cm.yaml",
            "-L",
            "location is DE",
            "-M",
            "load < 5",
        ])
        .ok();
    assert_eq!(ended.stdout, "application.krake.dev/echo created\n");
    let require = federation.app("echo").unwrap()["spec"]["placement"]["require"].clone();
    assert_eq!(require, json!(["location is DE", "load < 5"]));
    krakectl
        .run(&["kube", "app", "create", "echo", "-f", "cm.yaml"])
        .failed(4, "already-exists");
    krakectl
        .run(&[
            "kubernetes",
            "application",
            "update",
            "echo",
            "-f",
            "cm.yaml",
            "-M",
            "load < 4",
        ])
        .ok();
    let require = || federation.app("echo").unwrap()["spec"]["placement"]["require"].clone();
    assert_eq!(
        require(),
        json!(["location is DE", "load < 5", "load < 4"]),
        "what is not given stays"
    );
    let update = ["kube", "app", "update", "echo", "-f", "cm.yaml"];
    krakectl.run(&update).ok();
    assert_eq!(require().as_array().unwrap().len(), 3);
    let instead = ["-L", "location is SE", "--remove-existing-constraints"];
    krakectl.run(&[&update[..], &instead].concat()).ok();
    assert_eq!(require(), json!(["location is SE"]));
    krakectl.run(&["init", "--name", "whole"]).ok();
    krakectl
        .run(&["kube", "app", "create", "other", "-f", "app.yaml"])
        .failed(9, "not-plain");
    assert!(
        krakectl
            .run(&["kube", "app", "list", "-a"])
            .ok()
            .stdout
            .contains("echo")
    );
    assert!(
        krakectl
            .run(&["kube", "app", "get", "echo"])
            .ok()
            .stdout
            .contains("echo")
    );
    krakectl.run(&["kube", "app", "delete", "echo"]).ok();
    krakectl
        .run(&["kube", "cluster", "register", "-k", "x"])
        .failed(9, "not-here");
    krakectl
        .run(&["core", "role", "list"])
        .failed(9, "not-here");
}

#[test]
fn an_upgrade_is_not_finished_at_a_node_of_the_last_release() {
    let federation = Federation::new();
    let finish = axum::routing::post(async || axum::Json(json!({"level": 5, "before": 5})));
    let node = federation.serve("oslo", |router| router.route("/v1/upgrade/finish", finish));
    let ended = Krakectl::new(&[&node.address]).run(&["upgrade", "finish"]);
    assert!(
        ended.code != 0 && ended.stderr.contains("older krake-node"),
        "{ended:?}"
    );
}
