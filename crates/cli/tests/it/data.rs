//! Commands name the data that is at stake, and delete it only at the user's word.

use serde_json::{Value, json};

use super::commands::site;
use super::federation::{Federation, Krakectl};

fn claim() -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "rows"}})
}

fn machine() -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "box"},
        "spec": {"cpu": 1, "memory": "1Gi", "disk": "9Gi", "image": "debian-12"}})
}

/// An application that runs at paris.
pub fn running(name: &str, manifest: &Value) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default", "uid": name, "finalizers": ["example.org/test"]},
        "spec": {"source": {"manifests": [manifest]}},
        "status": {"phase": "Running", "copies": [{"site": "paris", "role": "active"}]}})
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn without_input_data_is_deleted_only_with_yes() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let run = |line: &str| krakectl.run(&words(line));
    federation.put("applications", running("db", &claim()));
    federation.put("applications", running("vm", &machine()));
    let volume = json!({"apiVersion": "krake.dev/v1", "kind": "Volume",
        "metadata": {"name": "old", "namespace": "default", "uid": "old"}, "spec": {}});
    federation.put("volumes", volume);
    krakectl.write("db.json", &running("db", &claim()).to_string());
    for (line, named) in [
        ("delete app db", "the claim rows of db: is deleted"),
        ("delete -f db.json", "the claim rows of db"),
        ("kube app delete db", "the claim rows of db"),
        ("delete app vm", "the disk box-0 of vm"),
        ("delete volume old", "the kept volume old"),
        ("delete volume old --keep-volumes", "the kept volume old"),
    ] {
        let refused = run(&format!("{line} --no-input")).failed(12, "cancelled");
        assert!(refused.stderr.contains(named), "{}", refused.stderr);
    }
    for name in ["db", "vm"] {
        assert!(federation.app(name).unwrap()["metadata"]["deletionTimestamp"].is_null());
    }
    run("delete volume none --no-input --ignore-not-found").ok();
    run("delete app db --no-input --dry-run").ok();
    run("delete app db --no-input --keep-volumes").ok();
    run("delete volume old --no-input --yes").ok();
    // A script without the flag is taken at its word.
    run("delete app vm").ok();
}

#[test]
fn deleting_a_site_first_lists_the_applications_with_data_there() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    federation.put("sites", site("paris"));
    let mut cache = running("cache", &claim());
    cache["spec"]["migration"] = json!({"enabled": true});
    let web = running("web", &json!({"apiVersion": "v1", "kind": "ConfigMap"}));
    for app in [running("db", &claim()), cache, web] {
        federation.put("applications", app);
    }
    for flags in [" --dry-run", "", " --force --yes"] {
        let said = krakectl
            .run(&words(&format!("delete site paris{flags}")))
            .ok()
            .stderr;
        let lines: Vec<&str> = said.lines().collect();
        assert!(
            lines[0].ends_with("with empty volumes (default/cache)"),
            "{said}"
        );
        assert!(
            lines[2].ends_with("without this data (default/db)"),
            "{said}"
        );
        assert!(!said.contains("default/web"), "{said}");
    }
}

#[test]
fn a_site_at_which_a_database_stays_is_not_called_drained() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let run = |line: &str| krakectl.run(&words(line));
    federation.put("sites", site("paris"));
    run("site drain paris --empty").ok();
    federation.put("applications", running("db", &claim()));
    let last = "site.krake.dev/paris is not empty; still there: default/db\n";
    for ended in [
        run("site drain paris").ok(),
        run("site drain paris --empty").failed(1, "not-empty"),
    ] {
        assert!(
            ended.stdout.ends_with(last) && !ended.stdout.contains("drained"),
            "{ended:?}"
        );
    }
    let doctor = run("doctor").stdout;
    assert!(doctor.contains("stop with it: default/db"), "{doctor}");
    run("site drain paris --empty --wait=false").failed(2, "usage");
}

#[test]
fn a_start_without_data_is_shown_and_confirmed() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let run = |line: &str| krakectl.run(&words(line));
    let mut db = running("db", &claim());
    db["status"]["conditions"] =
        json!([{"type": "StartedWithoutData", "status": "True", "message": "oslo had it"}]);
    db["status"]["losses"] = json!([{"id": "first"}]);
    federation.put("applications", db);
    federation.put("applications", running("whole", &claim()));
    for (line, text) in [
        ("get app db", "Running,StartedWithoutData"),
        (
            "describe app db",
            "has started without its data: oslo had it",
        ),
        ("doctor", "krakectl confirm default/db"),
        (
            "rollout status db --watch=false",
            "started without its data",
        ),
        ("confirm whole", "no loss of data"),
        ("confirm default/db", "confirmed"),
    ] {
        let ended = run(line);
        assert!(ended.stdout.contains(text), "{ended:?}");
    }
    assert_eq!(
        krake_model::loss::confirmed(&federation.app("db").unwrap()),
        ["first"]
    );
}

#[test]
fn mistakes_in_a_machine_are_named() {
    let federation = Federation::new();
    let node = federation.node("dresden");
    let krakectl = Krakectl::new(&[&node.address]);
    let apply =
        |manifest: &Value| krakectl.feed(&words("apply --name vm -f -"), &manifest.to_string());
    let mut machine = machine();
    machine["spec"]["userData"] = json!("#cloud-config password: hidden\n");
    let said = apply(&machine).ok().stderr;
    assert!(
        said.contains("userData: |") && !said.contains("hidden"),
        "{said}"
    );
    machine["kind"] = json!("VIRTUALMACHINE");
    let said = apply(&machine).failed(9, "unknown-kind").stderr;
    assert!(said.contains("did you mean `VirtualMachine`?"), "{said}");
    for (text, advice) in [
        ("heat_template_version: 2018-08-31\n", "kind: HeatStack"),
        ("#cloud-config\npassword: hidden\n", "spec.userData"),
    ] {
        for line in ["apply -f -", "plan --name vm -f -"] {
            let said = krakectl
                .feed(&words(line), text)
                .failed(9, "no-kind")
                .stderr;
            assert!(said.contains(advice) && !said.contains("hidden"), "{said}");
        }
    }
}
