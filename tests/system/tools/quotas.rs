//! Quotas and rights hold over the whole federation, whichever node is asked.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use reqwest::Method;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const APPS: &str = "/apis/krake.dev/v1/namespaces/team-a/applications";

fn app(name: &str, more: &[Value]) -> Value {
    let pod = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [
        {"name": "c", "image": "nginx", "resources": {"requests": {"cpu": "1"}}}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": pod}});
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": ([&[deployment], more].concat())}}})
}

/// Sends a request again while the node asks for that.
async fn send(site: &Site, token: &str, method: Method, path: &str, body: Value) -> (u16, String) {
    let http = reqwest::Client::builder()
        .tls_certs_only([])
        .no_proxy()
        .build()
        .unwrap();
    let asking = async {
        loop {
            let mut request = http.request(method.clone(), format!("{}{path}", site.api));
            if !body.is_null() {
                request = request.json(&body);
            }
            let answer = request.bearer_auth(token).send().await.unwrap();
            if !matches!(answer.status().as_u16(), 429 | 503) {
                return (answer.status().as_u16(), answer.text().await.unwrap());
            }
        }
    };
    tokio::time::timeout(SOON, asking).await.unwrap()
}

#[test]
fn a_quota_holds_exactly_when_all_nodes_accept_at_once_and_a_token_ends_everywhere() {
    let net = Testnet::up(&["--sites", "10", "--shards", "4"]);
    let (sites, runtime) = (net.sites(), tokio::runtime::Runtime::new().unwrap());
    let created = net.krakectl(&["user", "create", "anna", "--ttl", "1h"]);
    succeeded(&created);
    let token = String::from_utf8(created.stdout).unwrap().trim().to_owned();
    let ask =
        |site, method, path: &str, body| runtime.block_on(send(site, &token, method, path, body));
    let everywhere = |status: u16| {
        for site in sites {
            wait_for(&format!("{} answers {status}", site.name), SOON, || {
                (ask(site, Method::GET, APPS, Value::Null).0 == status).then_some(())
            });
        }
    };
    everywhere(403);
    let kubectl = |line: &str| sites[0].kubectl(&line.split(' ').collect::<Vec<_>>());
    succeeded(&kubectl(
        "create quota most -n team-a --hard requests.cpu=7",
    ));
    refused(
        &kubectl("create quota odd -n team-a --hard count/widgets.example.org=7"),
        &["is not counted"],
    );
    succeeded(&kubectl(
        "create role peek -n team-a --verb get --resource applications",
    ));
    succeeded(&kubectl(
        "create rolebinding anna -n team-a --clusterrole edit --user anna",
    ));
    everywhere(200);

    let names: Vec<String> = (0..40).map(|number| format!("app-{number}")).collect();
    let requests = names.iter().zip(sites.iter().cycle());
    let requests =
        requests.map(|(name, site)| send(site, &token, Method::POST, APPS, app(name, &[])));
    let answers = runtime.block_on(futures::future::join_all(requests));
    let accepted = names
        .iter()
        .zip(&answers)
        .filter(|(_, answer)| answer.0 == 201);
    let accepted: Vec<&String> = accepted.map(|(name, _)| name).collect();
    assert_eq!(accepted.len(), 7, "{answers:?}");
    for (status, text) in answers.iter().filter(|answer| answer.0 != 201) {
        assert!(
            *status == 403 && text.contains("use 7 of 7, so 0 is left"),
            "{text}"
        );
    }
    assert!(succeeded(&kubectl("get quota -n team-a")).contains("requests.cpu: 7/7"));

    for name in &accepted[..2] {
        succeeded(&kubectl(&format!("delete application {name} -n team-a")));
    }
    let scaled = |most: u32| {
        let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "web"}, "spec": {"maxReplicas": most,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
        ask(&sites[3], Method::POST, APPS, app("web", &[scaler])).0
    };
    assert_eq!([scaled(3), scaled(2)], [403, 201]);

    succeeded(&net.krakectl(&["user", "revoke", "anna"]));
    everywhere(401);
}

#[test]
fn krakectl_says_which_of_many_applications_a_quota_has_kept_out() {
    let net = Testnet::up(&["--sites", "1", "--shards", "4"]);
    let kubectl = |line: &str| net.sites()[0].kubectl(&line.split(' ').collect::<Vec<_>>());
    succeeded(&kubectl(
        "create quota most -n team-a --hard requests.cpu=30",
    ));
    let names: Vec<String> = (0..70).map(|number| format!("app-{number:02}")).collect();
    let items: Vec<Value> = names.iter().map(|name| app(name, &[])).collect();
    let file = net.directory().join("apps.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    std::fs::write(&file, list.to_string()).unwrap();
    let file = file.to_str().unwrap();
    let applied = net.krakectl(&["apply", "-n", "team-a", "-f", file, "-o", "name"]);
    refused(&applied, &["use 30 of 30", "not applied"]);

    let among = |text: &str| {
        let named = names.iter().filter(|name| text.contains(*name));
        named.cloned().collect::<Vec<String>>()
    };
    let stored = among(&succeeded(&kubectl("get applications -n team-a -o name")));
    assert_eq!(stored.len(), 30);
    let printed = String::from_utf8(applied.stdout).unwrap();
    let printed: Vec<&str> = printed
        .lines()
        .filter_map(|line| line.rsplit('/').next())
        .collect();
    assert_eq!(printed, stored);
    let told = String::from_utf8(applied.stderr).unwrap();
    let left = among(told.split_once("not applied").unwrap().1);
    assert_eq!(left.len(), 40, "{told}");
    assert!(left.iter().all(|name| !stored.contains(name)), "{told}");
}
