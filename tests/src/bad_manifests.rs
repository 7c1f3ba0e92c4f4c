//! Manifests that every client must get refused, and a check that they change nothing.

use serde_json::{Value, json};

use crate::{Site, Testnet, succeeded};

/// A valid application, from which the bad ones are made.
pub const GOOD: &str = "\
apiVersion: krake.dev/v1
kind: Application
metadata:
  name: bad
  namespace: default
spec:
  placement:
    require:
      - carbon <= 4000
  source:
    manifests:
      - apiVersion: v1
        kind: ConfigMap
        metadata: {name: settings}
        data: {key: value}
";

/// A bad manifest, with the errors of krakectl and of a node that receives it directly.
#[derive(Debug)]
pub struct Case {
    /// What is wrong with it.
    pub item: &'static str,
    /// The manifest.
    pub text: String,
    /// The code of krakectl's error.
    pub slug: &'static str,
    /// Parts of krakectl's message.
    pub says: &'static [&'static str],
    /// The HTTP status of the node's answer.
    pub status: u16,
    /// A part of the node's message.
    pub node_says: &'static str,
}

/// Manifests with wrong contents.
pub fn wrong_words() -> Vec<Case> {
    let with = |from: &str, to: &str| {
        assert!(GOOD.contains(from), "{from}");
        GOOD.replace(from, to)
    };
    vec![
        Case {
            item: "broken YAML",
            text: with("spec:", "spec: ["),
            slug: "yaml",
            says: &["bad.yaml:8:12", "nothing was sent"],
            status: 400,
            node_says: "not YAML: error: line 8",
        },
        Case {
            item: "an unknown field",
            text: with("require:", "requires:"),
            slug: "unknown-field",
            says: &["bad.yaml:8:5", "did you mean `require`?"],
            status: 400,
            node_says: "did you mean `require`?",
        },
        Case {
            item: "an unknown metric",
            text: with("carbon <=", "carbn <="),
            slug: "unknown-metric",
            says: &["bad.yaml:9:9", "Did you mean `carbon`?"],
            status: 422,
            node_says: "Did you mean `carbon`?",
        },
        Case {
            item: "a constraint that does not parse",
            text: with("carbon <= 4000", "country in (DE"),
            slug: "constraint",
            says: &[
                "- country in (DE\n    ·                       ▲\n",
                "expected `,` or `)`",
                "help: write `LABEL = X`",
            ],
            status: 422,
            node_says: "expected `,` or `)`\n  country in (DE\n                ^",
        },
        Case {
            item: "an application without kind",
            text: with("kind: Application\n", ""),
            slug: "no-kind",
            says: &["write `kind: Application`"],
            status: 400,
            node_says: "write `kind: Application`",
        },
        Case {
            item: "an application without name",
            text: with("  name: bad\n", ""),
            slug: "no-name",
            says: &["write `metadata: {name: shop}`"],
            status: 422,
            node_says: "metadata.name: Required value",
        },
        Case {
            item: "a manifest without kind",
            text: with("        kind: ConfigMap\n", ""),
            slug: "required",
            says: &["manifests[0].kind", "such as `kind: Deployment`"],
            status: 422,
            node_says: "manifests[0].kind: Required value",
        },
        Case {
            item: "a manifest without name",
            text: with("{name: settings}", "{}"),
            slug: "required",
            says: &[
                "manifests[0].metadata.name",
                "such as `metadata: {name: web}`",
            ],
            status: 422,
            node_says: "manifests[0].metadata.name: is required, such as",
        },
        Case {
            item: "a manifest with another namespace",
            text: with("{name: settings}", "{name: settings, namespace: other}"),
            slug: "other-namespace",
            says: &["bad.yaml:14:47", "leave it out"],
            status: 422,
            node_says: "leave it out",
        },
        Case {
            item: "a cluster-scoped object",
            text: with("kind: ConfigMap", "kind: Namespace"),
            slug: "cluster-scoped",
            says: &["belongs to a whole cluster", "Leave it out"],
            status: 422,
            node_says: "belongs to a whole cluster",
        },
    ]
}

/// The state that must not change: applications, members, and the objects at the sites.
pub fn state(net: &Testnet) -> Value {
    let items = |list: Value| list["items"].as_array().expect("a list").clone();
    let list = |kind: &str| {
        let output = net.krakectl(&["get", kind, "-A", "-o", "json"]);
        succeeded(&output);
        items(serde_json::from_slice(&output.stdout).expect("JSON"))
    };
    let sites = list("sites").into_iter();
    let sites = sites.map(|site| json!([site["metadata"]["name"], site["spec"]]));
    let config_maps = |site: &Site| -> Value {
        let all = site.cluster_get(&["configmaps", "-A"]);
        let all = items(all.expect("the cluster answers")).into_iter();
        all.map(|one| {
            json!([
                one["metadata"]["namespace"],
                one["metadata"]["name"],
                one["data"]
            ])
        })
        .collect()
    };
    json!({
        "applications": list("applications"),
        "sites": sites.collect::<Value>(),
        "clusters": net.sites().iter().map(config_maps).collect::<Value>(),
    })
}

/// Runs an attempt that must not change anything.
pub fn unchanged(net: &Testnet, item: &str, attempt: impl FnOnce()) {
    let before = state(net);
    attempt();
    assert_eq!(state(net), before, "{item} changed something");
}
