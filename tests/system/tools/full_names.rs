//! kubectl shows the warning about a full name that does not resolve.

use krake_tests::{Testnet, succeeded};
use serde_json::json;

#[test]
fn only_a_namespace_without_its_real_name_gets_a_warning() {
    let net = Testnet::small(&["--sites", "1"]);
    for (namespace, is_warned) in [("shop", false), ("default", true)] {
        // A name without `.svc` counts because the namespace has this Service.
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "db", "namespace": namespace},
            "spec": {"selector": {"app": "db"}, "ports": [{"port": 5432}]}});
        succeeded(&net.sites()[0].kubectl_apply(&service));
        let settings = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "settings", "namespace": namespace},
            "data": {"peer": format!("db.{namespace}")}});
        let said = succeeded(&net.sites()[0].kubectl_apply(&settings));
        let has_warning = said.contains("resolves only at sites");
        assert_eq!(has_warning, is_warned, "{namespace}: {said}");
    }
}
