//! Each class of kind meets each check of admission, in a write, a dry run and a plan.

use krake_model::transfer::Stage;

use super::apart::{app, apps};
use super::plain::{core, deployment};
use super::rights::{binding, object};
use super::*;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const QUOTAS: &str = "/api/v1/namespaces/own/resourcequotas";
const OK: u16 = 200;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Check {
    None,
    Permissions,
    Freeze,
    Schema,
    Contents,
    Quota,
}

const CHECKS: [Check; 6] = [
    Check::None,
    Check::Permissions,
    Check::Freeze,
    Check::Schema,
    Check::Contents,
    Check::Quota,
];

/// The collection of each class, an object, and its answers in the order of [`CHECKS`].
fn table() -> Vec<(String, Value, [u16; 6])> {
    let krake = |plural| format!("/apis/krake.dev/v1/{plural}");
    let mut application = app("web", &[deployment("inner", 1)]);
    application["metadata"]["namespace"] = "own".into();
    application["spec"]["migration"] = json!({"overlap": "5s"});
    let metric = json!({"unit": "1", "min": 0, "max": 1, "direction": "lowerIsBetter"});
    let volume = json!({"site": "oslo", "claim": "data", "location": "own/data", "size": "1Gi",
        "reason": "Moved", "since": "2026-01-01T00:00:00Z", "canSetAside": true});
    let defaults = json!(krake_model::metric::PlacementDefaultsSpec::founding());
    let mut for_account = binding("pods", "web", "view", true);
    for_account["subjects"][0]["kind"] = "ServiceAccount".into();
    vec![
        (apps("own"), application, [OK, 403, 409, 422, 422, 403]),
        (
            "/apis/apps/v1/namespaces/own/deployments".into(),
            deployment("web", 1),
            [OK, 403, 409, 422, 422, 403],
        ),
        (
            custom::path("own", "levers"),
            custom::object("Lever", "web"),
            [OK, 403, 409, 422, 422, 403],
        ),
        (
            custom::CRDS.into(),
            custom::definition("knobs", "Knob"),
            [OK, 403, OK, 422, 422, OK],
        ),
        // Permissions stay changeable in a frozen namespace.
        (
            format!("{RBAC}/namespaces/own/rolebindings"),
            for_account,
            [OK, 403, OK, 422, 422, OK],
        ),
        (
            "/api/v1/namespaces".into(),
            core("Namespace", "own", "spec", &json!({})),
            [OK, 403, 409, 422, 422, OK],
        ),
        (
            krake("metrics"),
            object("Metric", "noise", &metric),
            [OK, 403, OK, 422, 422, OK],
        ),
        (
            krake("placementdefaults"),
            object("PlacementDefaults", "default", &defaults),
            [OK, 403, OK, 422, 422, OK],
        ),
        (
            krake("sites"),
            object("Site", "lund", &json!({})),
            [405, 403, 405, 405, 405, 405],
        ),
        (
            krake("namespaces/own/volumes"),
            object("Volume", "web", &volume),
            [405, 403, 409, 405, 405, 405],
        ),
    ]
}

/// Gives an object a fault that the OpenAPI schema of its kind lets pass, where there is one.
fn spoil(object: &mut Value) {
    match object["kind"].as_str().unwrap() {
        "Application" => {
            let secret = core("Secret", "pin", "stringData", &json!({"pin": 1234}));
            object["spec"]["source"]["manifests"][0] = secret;
        }
        "Deployment" => object["spec"]["selector"]["matchLabels"]["app"] = "other".into(),
        "Lever" => object["spec"]["size"] = "large".into(),
        "RoleBinding" => object["roleRef"]["kind"] = "Rule".into(),
        "Metric" => object["spec"]["min"] = 2.into(),
        _ => object["metadata"]["name"] = "a.b".into(),
    }
}

impl Node {
    async fn with_levers() -> Self {
        let node = Self::with_users().await;
        node.create(custom::CRDS, &custom::definition("levers", "Lever"))
            .await;
        node
    }

    async fn freeze(&self) {
        let federation = &self.shared.parts.federation;
        let freeze = json!({"stage": "copying", "place": "own", "apps": {}, "objects": {},
            "target": {"node": federation.own, "site": "oslo", "backend": "default"}});
        let (catalog, record) = (
            &federation.catalog,
            put("frozen/own", records::write(&freeze), Expect::Any),
        );
        let group = krake_node_catalog::frozen::group(catalog, "own");
        catalog.propose(group, vec![record]).await.unwrap();
    }

    async fn set_quota(&self, hard: Value) {
        self.create(
            QUOTAS,
            &core("ResourceQuota", "small", "spec", &json!({"hard": hard})),
        )
        .await;
    }

    /// Lets the user `n` patch everything, and create nothing.
    async fn allow_patches(&self) {
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "patch"},
            "rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["list", "patch"]}]});
        self.create(&format!("{RBAC}/clusterroles"), &role).await;
        self.create(
            &format!("{RBAC}/clusterrolebindings"),
            &binding("patch", "n", "patch", false),
        )
        .await;
        self.until_answer(&self.token_of('n'), QUOTAS, 200).await;
    }

    async fn plan_as(&self, user: char, application: &Value) -> Answered {
        self.ask_as(
            user,
            "POST",
            "/v1/plan",
            &json!({"applications": [application]}),
        )
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_class_of_kind_meets_each_check() {
    let mut wrong = Vec::new();
    for (column, check) in CHECKS.into_iter().enumerate() {
        let node = Node::with_levers().await;
        match check {
            Check::Permissions => node.allow_patches().await,
            Check::Freeze => node.freeze().await,
            Check::Quota => {
                node.set_quota(json!({"pods": "0", "count/levers.example.org": "0"}))
                    .await
            }
            Check::None | Check::Schema | Check::Contents => {}
        }
        let user = if check == Check::Permissions {
            'n'
        } else {
            'f'
        };
        for (path, mut object, expected) in table() {
            match check {
                Check::Schema => spoil(&mut object),
                Check::Contents => {
                    object["metadata"]["annotations"]["krake.dev/ignore-fields"] = "spec.*".into()
                }
                _ => {}
            }
            let mut answers = Vec::new();
            if object["kind"] == "Application" && check != Check::Permissions {
                answers.push(("plan", node.plan_as('v', &object).await));
            }
            for query in ["&dryRun=All", ""] {
                let name = object["metadata"]["name"].as_str().unwrap();
                let request = Request::patch(format!("{path}/{name}?fieldManager=test{query}"))
                    .header("content-type", "application/apply-patch+yaml")
                    .header("authorization", format!("Bearer {}", node.token_of(user)));
                answers.push((query, node.send(Way::Tcp, request, &object).await));
            }
            for (way, Answered { status, text, .. }) in answers {
                if expected[column]
                    != if status.is_success() {
                        OK
                    } else {
                        status.as_u16()
                    }
                {
                    wrong.push(format!("{check:?} {path} {way}: {status} {text:.400}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_custom_object_keeps_the_rules_for_quotas_and_outlasts_a_freeze() {
    let node = Node::with_levers().await;
    let (path, mut lever) = (custom::path("own", "levers"), custom::object("Lever", "a"));
    lever["metadata"]["annotations"]["krake.dev/ignore-fields"] = "spec.size".into();
    node.create(&path, &lever).await;
    node.set_quota(json!({"pods": "1"})).await;
    lever["metadata"]["name"] = "b".into();
    node.refuses(Method::POST, &path, &lever, "has a quota")
        .await;
    node.freeze().await;
    node.refuses(
        Method::DELETE,
        &format!("{path}/a"),
        &Value::Null,
        "cannot be changed now",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plan_of_a_viewer_does_not_confirm_a_guessed_secret() {
    let node = Node::with_users().await;
    let with = |password: &str| {
        let mut web = deployment("web", 1);
        web["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
            json!([{"secretRef": {"name": "web"}}]);
        let secret = core(
            "Secret",
            "web",
            "stringData",
            &json!({"password": password}),
        );
        let mut application = app("web", &[web, secret]);
        application["metadata"]["namespace"] = "own".into();
        application
    };
    node.create(&apps("own"), &with("right")).await;
    let warnings =
        async |password| node.plan_as('v', &with(password)).await.json()["warnings"].take();
    assert!(warnings("right").await.is_array());
    assert_eq!(warnings("right").await, warnings("wrong").await);
    assert_eq!(node.plan_as('n', &with("right")).await.status, 403);
    let mut labelled = with("right");
    labelled["metadata"]["labels"] = json!({"team": "a b"});
    node.plan_as('v', &labelled)
        .await
        .is_problem(422, "krake::invalid-application");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_volumes_with_the_only_data_cannot_be_deleted_before_the_confirmation() {
    let node = Node::with_users().await;
    let federation = &node.shared.parts.federation;
    let (app, uid) = (
        krake_model::AppKey::new("own", "db"),
        "00000000-0000-4000-8000-000000000001",
    );
    let (at, epoch) = ("2026-01-01T00:00:00Z", krake_model::Epoch::default());
    let site = json!({"node": federation.own, "site": "lund", "backend": "other"});
    let volume = json!({"spec": {"node": federation.own, "site": "lund", "backend": "other", "app": app, "uid": uid,
        "epoch": epoch, "claim": "data", "source": "StatefulSet/db", "reason": "Moved", "since": at,
        "id": "1", "location": "own/data", "size": "", "bound": true, "canSetAside": true}});
    for is_accepted in [false, true] {
        let left = json!({"at": at, "epoch": epoch, "claims": ["data"], "isStandby": true});
        let alarm = json!({"claims": ["data"], "capturedAt": at, "isAccepted": is_accepted});
        let assign = json!({"uid": uid, "app": app, "generation": 1, "copies": [],
            "legacy": {"copied": {"from": site, "to": site, "left": left}},
            "transfers": [{"id": "1", "from": site, "to": site, "stage": Stage::Standby, "alarm": alarm}]});
        let record =
            records::assign_key(&app).put(&serde_json::from_value(assign).unwrap(), Expect::Any);
        let catalog = &federation.catalog;
        catalog
            .propose(catalog.group_of(&app), vec![record])
            .await
            .unwrap();
        let refusal = krake_node_catalog::volumes::protection(catalog, &volume);
        assert_eq!(
            refusal.map(|why| why.contains("confirm own/db")),
            (!is_accepted).then_some(true)
        );
    }
}
