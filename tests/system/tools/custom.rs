//! kubectl and both Helms work with custom kinds, and with kinds that the federation lacks.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::process::Output;

use krake_tests::custom::{definition, object};
use krake_tests::helm::Helm;
use krake_tests::{Site, Testnet, refused, succeeded};
use serde_json::{Value, json};

fn kubectl(node: &Site, line: &str) -> Output {
    node.kubectl(&Vec::from_iter(line.split(' ')))
}

/// Writes a chart whose files have these folders and objects, and returns its path.
fn chart(scratch: &Path, name: &str, files: &[(&str, Value)]) -> String {
    let chart = scratch.join(name);
    for (number, (folder, object)) in files.iter().enumerate() {
        std::fs::create_dir_all(chart.join(folder)).unwrap();
        let text = format!("{object:#}");
        std::fs::write(chart.join(format!("{folder}/{number}.yaml")), text).unwrap();
    }
    let about = format!("{{apiVersion: v2, name: {name}, version: 1.0.0}}");
    std::fs::write(chart.join("Chart.yaml"), about).unwrap();
    chart.display().to_string()
}

fn settings(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"set": "shop"}}})
}

#[test]
fn kubectl_works_with_custom_kinds_and_prunes() {
    let net = Testnet::small(&["--sites", "1"]);
    let node = &net.sites()[0];
    node.install_kind("Lever");
    succeeded(&node.kubectl_apply(&definition("Lever")));
    succeeded(&kubectl(
        node,
        "wait crd/levers.example.org --for condition=established",
    ));
    succeeded(&node.kubectl_apply(&object("Lever", "shop", 1)));
    node.reconcile_lever(1);
    let scratch = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| {
        let file = scratch.path().join(name);
        std::fs::write(&file, settings(name).to_string()).unwrap();
        format!("apply -f {} --prune -l set=shop", file.display())
    });
    for (line, says) in [
        ("wait lever/main --for condition=ready --timeout 60s", "met"),
        ("get lev", "True"),
        ("describe lever main", "dresden"),
        ("label lever main tier=gold", "labeled"),
        ("explain lever.spec.size", "How large it is."),
        ("api-resources --api-group example.org", "Lever"),
        ("get endpoints,rc,pv,storageclasses", "No resources found"),
        ("describe namespace default", "No LimitRange"),
        (&old, "configmap/old created"),
        (&new, "configmap/old pruned"),
        ("delete namespace shop --timeout 60s", "deleted"),
        ("delete crd levers.example.org", "deleted"),
    ] {
        let output = kubectl(node, &format!("-n shop {line}"));
        assert!(succeeded(&output).contains(says), "{line}: {output:?}");
    }
}

#[test]
fn charts_with_a_known_definition_install_and_those_of_operators_leave_nothing() {
    let net = Testnet::small(&["--sites", "1"]);
    let (node, scratch) = (&net.sites()[0], tempfile::tempdir().unwrap());
    for kind in ["Lever", "Gauge"] {
        succeeded(&node.kubectl_apply(&definition(kind)));
    }
    let definitions = || kubectl(node, "get crd -o json").stdout;
    let before = definitions();
    let created = net.krakectl(&["user", "create", "anna", "--role", "admin", "-n", "shop"]);
    let token = String::from_utf8(created.stdout).unwrap();
    let as_anna = format!("-n shop --kube-token {}", token.trim());
    let own = settings("{{ .Release.Name }}");
    let with = |name: &str, folder: &str, object: Value| {
        chart(
            scratch.path(),
            name,
            &[("templates", own.clone()), (folder, object)],
        )
    };
    let mut lever = definition("Lever");
    lever["spec"]["names"]["shortNames"] = json!(["other"]);
    let charts = [
        with("folder", "crds", lever.clone()),
        with("template", "templates", lever),
    ];
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "all"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": "shop"}]});
    let webhook = json!({"apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "check"}});
    let others = [
        (with("roles", "templates", binding), "rbac.namespaced=true"),
        (
            with("webhook", "templates", webhook),
            "software for a site's operator",
        ),
    ];
    let unknown = with("unknown", "templates", definition("Pump"));
    for helm in [Helm::Three, Helm::Four] {
        for user in [as_anna.as_str(), "-n shop"] {
            let run = |line: String| helm.run(node, &format!("{line} {user} --wait --timeout 30s"));
            for chart in &charts {
                for verb in ["install one", "install two", "upgrade one"] {
                    succeeded(&run(format!("{verb} {chart}")));
                }
                succeeded(&run("uninstall one two".to_owned()));
            }
            for (chart, says) in &others {
                refused(&run(format!("install one {chart}")), &[says]);
            }
        }
        let install = helm.run(node, &format!("install one {unknown} {as_anna}"));
        refused(&install, &["only an administrator"]);
    }
    assert_eq!(kubectl(node, "get cm,secrets -n shop -o name").stdout, b"");
    let deletion = format!(
        "delete crd gauges.example.org --timeout 30s --token {}",
        token.trim()
    );
    assert!(succeeded(&kubectl(node, &deletion)).contains("stays as it is"));
    assert_eq!(definitions(), before);
}
