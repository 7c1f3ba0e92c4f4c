use krake_model::several::{Override, Variant};
use krake_workload::hooks::Chart;
use krake_workload::shipped::manifest_of;
use krake_workload::variant::render;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

const V1: &str = "rbac.authorization.k8s.io/v1";
const OPENSHIFT: &str = "authorization.openshift.io/v1";
const FORBIDDEN: [&str; 19] = [
    "create endpointslices/restricted.discovery.k8s.io",
    "patch namespaces",
    "update namespaces",
    "create namespaces",
    "delete namespaces",
    "deletecollection namespaces",
    "* namespaces",
    "patch *",
    "patch namespaces.*",
    "* *.*",
    "update namespaces/status",
    "update namespaces/finalize",
    "patch */status",
    "escalate roles.rbac.authorization.k8s.io",
    "bind clusterroles.rbac.authorization.k8s.io",
    "* *.rbac.authorization.k8s.io",
    "impersonate users",
    "* serviceaccounts",
    "use securitycontextconstraints.security.openshift.io",
];
/// Rights of the strict list.
const MODEST: [&str; 6] = [
    "get namespaces",
    "list *.*",
    "watch secrets",
    "create events",
    "patch events.events.k8s.io",
    "* leases.coordination.k8s.io",
];
/// Rights that only the strict list lacks.
const USUAL: [&str; 6] = [
    "update configmaps",
    "* configmaps",
    "* *.apps",
    "patch */scale.*",
    "get pods/exec",
    "patch namespaces.example.org",
];

fn right(text: &str) -> Right {
    text.to_owned().try_into().unwrap()
}

fn rule(text: &str) -> Value {
    let Right([verb, group, resource]) = right(text);
    json!({"verbs": [verb], "apiGroups": [group], "resources": [resource]})
}

fn role(rules: &[Value]) -> Value {
    json!({"apiVersion": V1, "kind": "Role", "metadata": {"name": "r"}, "rules": rules})
}

fn binding(kind: &str, name: &str) -> Value {
    json!({"apiVersion": V1, "kind": "RoleBinding", "metadata": {"name": "b"},
        "roleRef": {"kind": kind, "name": name}})
}

fn at(level: PodRights) -> RightsPolicy {
    RightsPolicy {
        level,
        ..RightsPolicy::default()
    }
}

/// Whether `any`, `baseline` and `strict` admit these manifests.
fn admitted(manifests: &[Value]) -> [bool; 3] {
    let levels = [PodRights::Any, PodRights::Baseline, PodRights::Strict];
    levels.map(|level| at(level).refusals(manifests, &[]).is_empty())
}

#[test]
fn each_level_admits_its_rights() {
    for (rights, expected) in [
        (&FORBIDDEN[..], [true, false, false]),
        (&USUAL, [true, true, false]),
        (&MODEST, [true; 3]),
    ] {
        for right in rights {
            assert_eq!(admitted(&[role(&[rule(right)])]), expected, "{right}");
        }
    }
    for groups in [json!(null), json!([null])] {
        let rule = json!({"verbs": ["PATCH"], "apiGroups": groups, "resources": ["namespaces"]});
        assert_eq!(admitted(&[role(&[rule])]), [true, false, false]);
    }
    let mut of_cloud = role(&[rule("* *.*")]);
    of_cloud["apiVersion"] = "iam.example.org/v1".into();
    assert_eq!(admitted(&[of_cloud]), [true; 3]);
}

#[test]
fn a_binding_names_only_the_usual_cluster_roles() {
    for (name, expected) in [
        ("view", [true; 3]),
        ("edit", [true, true, false]),
        ("admin", [true, true, false]),
        ("krake", [true, false, false]),
    ] {
        assert_eq!(admitted(&[binding("ClusterRole", name)]), expected);
    }
    let mut everywhere = binding("ClusterRole", "edit");
    everywhere["kind"] = "ClusterRoleBinding".into();
    let mut disguised = binding("Role", "krake");
    disguised["apiVersion"] = OPENSHIFT.into();
    for one in [everywhere, disguised] {
        assert_eq!(admitted(&[one]), [true, false, false]);
    }
    // `cluster_scoped_kinds` decides whether an application may bring a ClusterRole.
    let mut own = role(&[rule("list pods")]);
    own["kind"] = "ClusterRole".into();
    let bound = binding("ClusterRole", "r");
    assert_eq!(admitted(&[own.clone(), bound.clone()]), [true; 3]);
    own["aggregationRule"] = json!({});
    assert_eq!(admitted(&[own, bound]), [true, false, false]);
}

#[test]
fn a_binding_is_refused_for_a_role_that_others_have_made() {
    let (policy, bound) = (RightsPolicy::default(), binding("Role", "r"));
    let [harmless, forbidden] = ["get pods", "patch namespaces"].map(|one| [role(&[rule(one)])]);
    assert!(policy.refusals([&bound], &harmless).is_empty());
    let refusals = policy.refusals([&bound, &harmless[0]], &forbidden);
    assert_eq!(
        Vec::from_iter(refusals.into_values()),
        [
            "RoleBinding `b` binds Role `r`, which has the right `patch namespaces`: this site refuses permissions with which a pod can change its own confinement (`pod_rights`)"
        ]
    );
}

#[test]
fn an_operator_allows_exactly_what_it_names() {
    let policy = RightsPolicy {
        level: PodRights::Strict,
        rights: vec![right("* configmaps"), right("patch namespaces")],
        cluster_roles: vec!["monitoring".to_owned()],
        ..RightsPolicy::default()
    };
    let admits = |manifest: Value| policy.refusals([&manifest], &[]).is_empty();
    let rights = [
        "update configmaps",
        "patch namespaces",
        "* namespaces",
        "patch *",
    ];
    let found = rights.map(|one| admits(role(&[rule(one)])));
    assert_eq!(found, [true, true, false, false]);
    assert!(admits(binding("ClusterRole", "monitoring")));
    assert!(Right::try_from("namespaces".to_owned()).is_err());
}

#[test]
fn a_long_rule_has_few_combinations() {
    let words: Vec<String> = (0..5000).map(|number| format!("w{number}")).collect();
    let rule = json!({"verbs": words, "apiGroups": words, "resources": words});
    assert_eq!(admitted(&[role(&[rule])]), [true, true, false]);
}

/// The manifests that a site gets of a Role with `rules` and its binding, in one way of delivery.
fn delivered(way: &str, version: &str, rules: &[Value], place: Index) -> Vec<Value> {
    let (mut role, mut overrides) = (role(rules), Vec::new());
    role["apiVersion"] = version.into();
    match way {
        "plain" => {
            role["metadata"]["uid"] = "u".into();
            role = manifest_of(&role);
        }
        "hook" => role["metadata"]["annotations"] = json!({"helm.sh/hook": "pre-install"}),
        "marked" => role["metadata"]["annotations"] = json!({"krake.dev/refused": "true"}),
        "list" => role = json!({"apiVersion": "v1", "kind": "List", "items": [role]}),
        "override" => overrides.push(Override {
            sites: Vec::new(),
            patch: json!({"kind": "Role", "rules": role["rules"].take()}),
        }),
        _ => {}
    }
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "r"}});
    let mut manifests = vec![settings, binding("Role", "r")];
    manifests.insert(place.index(3), role);
    let variant = Variant {
        overrides: (0..overrides.len()).collect(),
        ..Variant::default()
    };
    render(&manifests, &overrides, &variant, "oslo")
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_forbidden_right_is_refused_wherever_it_is(
        forbidden in select(&FORBIDDEN[..]),
        harmless in prop::collection::vec(select([MODEST, USUAL].concat()), 1..6),
        way in select(&["application", "plain", "hook", "marked", "list", "override"][..]),
        version in select(&[V1, "rbac.authorization.k8s.io/v1beta1", OPENSHIFT][..]),
        level in select(&[PodRights::Baseline, PodRights::Strict][..]),
        is_merged: bool,
        places: [Index; 3],
    ) {
        let refused = |level, rules: &[Value]| {
            let manifests = delivered(way, version, rules, places[0]);
            let refusals = at(level).refusals(Chart::of(&manifests).all(), &[]);
            let mut kinds = Vec::from_iter(refusals.into_keys().map(|object| object.kind));
            kinds.sort();
            kinds
        };
        let mut rules: Vec<Value> = harmless.into_iter().map(rule).collect();
        prop_assert!(refused(PodRights::Baseline, &rules).is_empty());
        let at = places[1].index(rules.len());
        if is_merged {
            for (key, word) in rule(forbidden).as_object().unwrap() {
                let words = rules[at][key].as_array_mut().unwrap();
                words.insert(places[2].index(2), word[0].clone());
            }
        } else {
            rules.insert(at, rule(forbidden));
        }
        prop_assert_eq!(refused(level, &rules), ["Role", "RoleBinding"]);
    }
}
