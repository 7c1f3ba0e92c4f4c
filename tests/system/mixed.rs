//! A virtual machine beside a web front, in a federation of Kubernetes, OpenStack and vSphere.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use krake_testnet::{ports, process, vsphere};
use krake_tests::apps::{ctl, ctl_with, node, runs_at, runs_only_at, says};
use krake_tests::{Testnet, program, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/machine.yaml");
const LATER: Duration = Duration::from_secs(180);

const TEMPLATE: &str = "heat_template_version: 2018-08-31
resources:
  server:
    type: OS::Nova::Server
    properties:
      flavor: small
      image: debian-12
      user_data_format: RAW
      networks: [{network: private}]
";

/// A client with the token of the project, and the catalog of its services.
async fn log_in(directory: &Path) -> anyhow::Result<(reqwest::Client, Value)> {
    let clouds: Value = serde_json::from_slice(&std::fs::read(directory.join("clouds.yaml"))?)?;
    let auth = &clouds["clouds"]["krake"]["auth"];
    let client = || reqwest::Client::builder().tls_certs_only([]).no_proxy();
    let own = json!({"name": "krake", "domain": {"id": "default"}, "password": auth["password"]});
    let identity = json!({"methods": ["password"], "password": {"user": own}});
    let scope = json!({"project": {"name": "krake", "domain": {"id": "default"}}});
    let login = client().build()?.post(format!(
        "{}/auth/tokens",
        auth["auth_url"].as_str().unwrap()
    ));
    let login = login
        .json(&json!({"auth": {"identity": identity, "scope": scope}}))
        .send()
        .await?;
    let token = login.headers()["X-Subject-Token"].clone();
    let catalog = login.json::<Value>().await?["token"]["catalog"].take();
    let headers = [("X-Auth-Token".parse()?, token)].into_iter().collect();
    Ok((client().default_headers(headers).build()?, catalog))
}

/// The servers, stacks and security groups of the project, without the group that it always has.
async fn in_cloud(directory: &Path) -> anyhow::Result<Value> {
    let (http, catalog) = log_in(directory).await?;
    let mut found = json!({});
    for (service, path, key) in [
        ("nova", "servers/detail", "servers"),
        ("heat", "stacks", "stacks"),
        ("neutron", "v2.0/security-groups", "security_groups"),
    ] {
        let mut entries = catalog.as_array().unwrap().iter();
        let url = &entries.find(|one| one["name"] == service).unwrap()["endpoints"][0]["url"];
        let request = http.get(format!("{}/{path}", url.as_str().unwrap()));
        let answer = request.send().await?;
        found[key] = answer.json::<Value>().await?[key].take();
        found[key]
            .as_array_mut()
            .unwrap()
            .retain(|one| one["name"] != "default");
    }
    Ok(found)
}

/// What the OpenStack of Paris and the vSphere of Warsaw have, as they list it themselves.
fn at_backends(net: &Testnet) -> [Value; 2] {
    let directory = Directory::new(net.directory()).unwrap();
    let port = directory
        .require()
        .unwrap()
        .site("warsaw")
        .unwrap()
        .cluster_port;
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let cloud = in_cloud(&directory.cluster("paris")).await;
        let vcenter = vsphere::inventory(&directory.cluster("warsaw"), port).await;
        [cloud.unwrap(), vcenter.unwrap()]
    })
}

fn changed(net: &Testnet, pointer: &str, value: Value) -> Value {
    let mut spec = node(net).get(&["applications", "db"]).unwrap()["spec"].take();
    *spec.pointer_mut(pointer).unwrap() = value;
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "db"}, "spec": spec})
}

fn it_goes_to_the_greener_site_and_is_explained(net: &Testnet) {
    succeeded(&net.krakectl(&["apply", "-f", EXAMPLE, "--wait"]));
    runs_only_at(net, "db", "paris");
    runs_only_at(net, "front", "stockholm");
    let why = succeeded(&ctl(net, "why db --details"));
    assert!(
        why.contains("does not serve krake.dev/v1/VirtualMachine"),
        "{why}"
    );
    assert!(succeeded(&ctl(net, "get pods")).contains("db-0"));
    succeeded(&ctl(net, "logs db"));
    says(net, "front", "it can reach db");
    wait_for("the front's site has the Service", LATER, || {
        net.site("stockholm")
            .cluster_get(&["services", "db", "-n", "krake-default"])
    });
    let mut other = changed(net, "/source/manifests/0/spec/image", "plan9".into());
    refused(
        &ctl_with(net, "apply", &other),
        &["has data", "another image"],
    );
    other["metadata"]["name"] = "other".into();
    let plan = ctl_with(net, "plan", &other);
    assert!(
        String::from_utf8_lossy(&plan.stdout).contains("it has no image plan9"),
        "{plan:?}"
    );
    other["spec"]["failover"] = json!({"mode": "prompt"});
    refused(&ctl_with(net, "apply", &other), &["moves only by"]);
}

fn with_manifest(name: &str, manifest: &Value) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": [manifest]}}})
}

fn a_route_goes_to_openshift(net: &Testnet) {
    let route = json!({"apiVersion": "route.openshift.io/v1", "kind": "Route", "metadata": {"name": "web"},
        "spec": {"to": {"kind": "Service", "name": "web"}}});
    succeeded(&ctl_with(
        net,
        "apply --wait",
        &with_manifest("web", &route),
    ));
    runs_only_at(net, "web", "lisbon");
    says(net, "web", ".apps.openshift.test:80");
    succeeded(&ctl(net, "delete app web"));
}

fn a_quota_counts_machines(net: &Testnet) {
    let metadata = json!({"name": "most", "namespace": "small"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata,
        "spec": {"hard": {"requests.cpu": "3"}}});
    succeeded(&node(net).apply(&quota));
    let mut db = changed(net, "/source/manifests/0/spec/cpu", 4.into());
    db["metadata"]["namespace"] = "small".into();
    refused(&ctl_with(net, "apply", &db), &["quota", "requests.cpu"]);
}

fn a_stack_that_was_deleted_by_hand_is_reported(net: &Testnet) {
    let stack = json!({"apiVersion": "krake.dev/v1", "kind": "HeatStack", "metadata": {"name": "legacy"},
        "spec": {"needs": {"cpu": 1, "memory": "2Gi", "machines": 1}, "template": TEMPLATE}});
    succeeded(&ctl_with(
        net,
        "apply --wait",
        &with_manifest("legacy", &stack),
    ));
    runs_only_at(net, "legacy", "paris");
    assert!(succeeded(&ctl(net, "get pods")).contains("legacy"));
    let [cloud, _] = at_backends(net);
    let mut stacks = cloud["stacks"].as_array().unwrap().iter();
    let own = stacks.find(|one| one["stack_name"].as_str().unwrap().contains("legacy"));
    let url = own.unwrap()["links"][0]["href"].as_str().unwrap();
    let directory = Directory::new(net.directory()).unwrap().cluster("paris");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (http, _) = log_in(&directory).await.unwrap();
        http.delete(url)
            .send()
            .await
            .unwrap()
            .error_for_status()
            .unwrap();
    });
    says(net, "legacy", "its machines are missing at the backend");
    succeeded(&ctl(net, "delete app legacy --yes"));
}

fn it_waits_for_its_site_and_moves_at_its_users_word(net: &Testnet) {
    net.run(&["chaos", "kill", "paris"]);
    let waiting = says(
        net,
        "db",
        "the application waits for it: `krakectl move default/db",
    );
    assert_eq!(waiting["status"]["copies"].as_array().unwrap().len(), 1);
    refused(&ctl(net, "move db --to warsaw"), &["--abandon-data"]);
    let moved = ctl(net, "move db --to warsaw --abandon-data");
    succeeded(&moved);
    let warnings = String::from_utf8_lossy(&moved.stderr);
    assert!(warnings.contains("if paris is only cut off"));
    assert!(!warnings.contains("cannot take"), "{warnings}");
    runs_at(net, "db", "warsaw");
    net.run(&["chaos", "restart", "paris"]);
    runs_only_at(net, "db", "warsaw");
    let [cloud, vcenter] = at_backends(net);
    assert_eq!(cloud["servers"][0]["status"], "SHUTOFF", "{cloud}");
    assert_eq!(vcenter["machines"][0]["power"], "poweredOn", "{vcenter}");
}

fn it_is_resized_and_never_loses_disk(net: &Testnet) {
    let larger = changed(net, "/source/manifests/0/spec/cpu", 3.into());
    let plan = ctl_with(net, "plan", &larger);
    let told = String::from_utf8_lossy(&plan.stderr) + String::from_utf8_lossy(&plan.stdout);
    assert!(
        told.contains("the new size restarts VirtualMachine/db"),
        "{told}"
    );
    succeeded(&ctl_with(net, "apply --wait", &larger));
    assert_eq!(at_backends(net)[1]["machines"][0]["cpu"], 3);
    let smaller = changed(net, "/source/manifests/0/spec/disk", "1Gi".into());
    refused(&ctl_with(net, "apply", &smaller), &["cannot shrink"]);
}

fn a_machine_is_ready_when_it_answers(net: &Testnet) {
    let server = tokio::net::TcpSocket::new_v4().unwrap();
    server.bind("127.78.200.1:0".parse().unwrap()).unwrap();
    let port = server.local_addr().unwrap().port();
    let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "late"},
        "spec": {"cpu": 1, "memory": "1Gi", "disk": {"size": "1Gi", "keep": false}, "image": "debian-12",
            "ports": [22, port], "readyPort": port, "userData": "#cloud-config\n# krake-testnet: silent\n"}});
    let mut app = with_manifest("late", &machine);
    app["spec"]["placement"] = json!({"pin": {"site": "warsaw"}});
    succeeded(&ctl_with(net, "apply", &app));
    says(net, "late", &format!("does not answer at port {port} yet"));
    let directory = Directory::new(net.directory()).unwrap();
    let vcenter = directory
        .require()
        .unwrap()
        .site("warsaw")
        .unwrap()
        .cluster_port;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _listener = runtime.block_on(async {
        let action = "machine?name=late&guest.ipAddress=127.78.200.1";
        vsphere::act(&directory.cluster("warsaw"), vcenter, action)
            .await
            .unwrap();
        server.listen(8).unwrap()
    });
    runs_only_at(net, "late", "warsaw");
    succeeded(&ctl(net, "delete app late"));
}

fn nothing_is_left(net: &Testnet) {
    succeeded(&ctl(net, "delete app db front --yes"));
    let kept = wait_for("the machine is kept", LATER, || {
        let volumes = node(net).get(&["volumes"])?;
        Some(volumes["items"][0]["metadata"]["name"].as_str()?.to_owned())
    });
    succeeded(&ctl(net, &format!("delete volume {kept} --yes")));
    wait_for("the backends are empty", LATER, || {
        let all = at_backends(net);
        let lists = all.iter().flat_map(|one| one.as_object().unwrap().values());
        lists
            .filter_map(Value::as_array)
            .all(Vec::is_empty)
            .then_some(())
    });
}

#[test]
fn a_machine_with_data_changes_technology_only_at_its_users_word() {
    let net = Testnet::up(&["--mixed", "--openstack", "--gateways"]);
    it_goes_to_the_greener_site_and_is_explained(&net);
    a_route_goes_to_openshift(&net);
    a_quota_counts_machines(&net);
    a_stack_that_was_deleted_by_hand_is_reported(&net);
    it_waits_for_its_site_and_moves_at_its_users_word(&net);
    it_is_resized_and_never_loses_disk(&net);
    a_machine_is_ready_when_it_answers(&net);
    nothing_is_left(&net);
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_checks_its_answers_at_the_vcenter() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let port = ports::allocate(dir, 1).unwrap()[0];
    let started = vsphere::start(dir, port, &Progress::quiet()).await.unwrap();
    let backend = vsphere::backend(dir, port);
    let setup = |template: &str| {
        let mut command = Command::new(program("krake-node"));
        let line = "setup --config node.toml --found test --name oslo --backend vsphere --yes \
            --subnets 127.77.0.0/16 --address 127.0.0.1 --set api.listen=[] --set peers.listen=['127.0.0.1:0']";
        command.current_dir(dir).args(line.split_whitespace());
        for key in "url username password_file ca_file folder resource_pool datastore".split(' ') {
            command.arg(format!("--{}", key.replace('_', "-")));
            command.arg(backend[key].as_str().unwrap());
        }
        run_within(command.arg(format!("--images=debian-12={template}")), LATER)
    };
    let outputs = ["/DC0/vm/missing", "/DC0/vm/debian-12"].map(setup);
    let simulator: Vec<_> = started.into_iter().map(|(_, process)| process).collect();
    process::kill_now(&simulator).await;
    refused(&outputs[0], &["no VirtualMachine at /DC0/vm/missing"]);
    succeeded(&outputs[1]);
}
