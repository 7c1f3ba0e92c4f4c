//! A node with the rights of `examples/cluster-role.yaml` passes on those of ordinary charts.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use krake_tests::apps::{add_manifest, app};
use krake_tests::{succeeded, wait_for};
use serde_json::{Value, json};

fn rule(group: &str, resources: &str, verbs: &str) -> Value {
    let [resources, verbs] = [resources, verbs].map(|words| Vec::from_iter(words.split(' ')));
    json!({"apiGroups": [group], "resources": resources, "verbs": verbs})
}

/// `ctl` runs krakectl in `directory`, for a federation of one such node.
pub(crate) fn are_granted(directory: &Path, ctl: impl Fn(&str) -> Output) {
    let apply = |name: &str, rules: &[Value], flags: &str| {
        let mut app = app(name, "10m", "latency");
        let (version, metadata) = ("rbac.authorization.k8s.io/v1", json!({"name": name}));
        let role =
            json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": rules});
        let binding = json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": "default"}]});
        add_manifest(&mut app, role);
        add_manifest(&mut app, binding);
        std::fs::write(directory.join("roles.json"), app.to_string()).unwrap();
        succeeded(&ctl(&format!("apply -f roles.json{flags}")));
    };
    let (read, write) = (
        "get list watch",
        "create update patch delete deletecollection",
    );
    let ordinary = [
        rule("coordination.k8s.io", "leases", &format!("{read} {write}")),
        rule("", "configmaps endpoints events pods/log", read),
        rule("", "configmaps endpoints events", write),
        rule(
            "",
            "pods pods/exec persistentvolumeclaims",
            &format!("{read} {write}"),
        ),
        rule("discovery.k8s.io", "endpointslices", read),
    ];
    apply("ordinary", &ordinary, " --wait --timeout 50s");
    apply("unusual", &[rule("example.org", "widgets", "get")], "");
    wait_for("the refusal has advice", Duration::from_secs(60), || {
        let said = succeeded(&ctl("get app unusual -o json"));
        (said.contains("widgets") && said.contains("The site's operator can")).then_some(())
    });
}
