//! kubectl shows the warning about a full name that does not resolve.

use krake_tests::{Testnet, succeeded};
use serde_json::json;

#[test]
fn only_a_namespace_without_its_real_name_gets_a_warning() {
    let net = Testnet::up(&["--sites", "1"]);
    for (namespace, is_warned) in [("shop", false), ("default", true)] {
        let settings = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "settings", "namespace": namespace},
            "data": {"peer": format!("db.{namespace}.svc")}});
        let said = succeeded(&net.sites()[0].kubectl_apply(&settings));
        let has_warning = said.contains("resolves only at sites");
        assert_eq!(has_warning, is_warned, "{namespace}: {said}");
    }
}
