//! The Helm chart and the image, in clusters with real containers.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::conda;
use krake_testnet::progress::Progress;
use krake_tests::lab::{Lab, Machine};
use krake_tests::{curl, kubectl, program, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::{REPOSITORY, SOON, VERSION, released, stdout};

fn helm() -> PathBuf {
    let helm = conda("helm", &["kubernetes-helm=4.2.0"], &Progress::default());
    helm.and_then(|prefix| prefix.program("helm")).unwrap()
}

/// The operator of a cluster.
struct Site(Machine);

impl Site {
    fn command(&self, program: PathBuf, line: &str) -> Command {
        let mut command = self.0.command(program);
        command.env("KUBECONFIG", self.0.home.join("cluster/kubeconfig"));
        command.args(line.split_whitespace());
        command
    }

    fn kubectl(&self, line: &str) -> Command {
        self.command(kubectl().to_owned(), &format!("-n krake {line}"))
    }

    fn get(&self, line: &str) -> Value {
        serde_json::from_str(&stdout(&mut self.kubectl(&format!("get -o json {line}")))).unwrap()
    }

    /// Installs or upgrades the chart.
    fn helm(&self, flags: &str) {
        let mut helm = self.command(
            helm(),
            "upgrade --install --reset-then-reuse-values -n krake krake",
        );
        helm.arg(released("krake-chart-"))
            .args(flags.split_whitespace());
        stdout(helm.env_remove("XDG_CACHE_HOME"));
    }

    fn install(&self, flags: &str) {
        let name = &self.0.name;
        self.helm(&format!(
            "--set site.name={name},gateway.zone=apps.test {flags}"
        ));
    }

    /// Runs a program in the node's pod.
    fn exec(&self, line: &str) -> String {
        stdout(&mut self.kubectl(&format!("exec krake-0 -- {line}")))
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.home.join(name), text).unwrap();
    }

    /// Creates a namespace that admits only unprivileged pods, and a volume. The volumes that the
    /// cluster creates by itself can only be written by root.
    fn prepare(&self) {
        let directory = self.0.home.join("cluster/volume");
        std::fs::create_dir(&directory).unwrap();
        std::fs::set_permissions(directory, Permissions::from_mode(0o777)).unwrap();
        let class = self.get("storageclasses")["items"][0]["metadata"]["name"].take();
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "krake",
                "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}},
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "volume"},
                "spec": {"storageClassName": class, "capacity": {"storage": "4Gi"},
                    "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/run/site/volume"}}}]});
        self.write("objects.json", &objects.to_string());
        stdout(&mut self.kubectl("create -f objects.json"));
    }

    /// Waits until a node's pod other than `old` is ready, and returns its uid.
    fn ready_after(&self, old: &Value) -> Value {
        wait_for(
            &format!("the node of {} is ready", self.0.name),
            SOON,
            || {
                let pod = self.get("pods -l app=krake-node")["items"].get(0)?.clone();
                let mut containers = pod["status"]["containerStatuses"].as_array()?.iter();
                let uid = &pod["metadata"]["uid"];
                (uid != old && containers.all(|one| one["ready"] == true)).then(|| uid.clone())
            },
        )
    }

    /// Runs krakectl on the site's machine, outside the cluster.
    fn user(&self, line: &str) -> String {
        stdout(&mut self.command(program("krakectl"), line))
    }

    fn apply(&self, app: &Value) {
        self.write("app.json", &app.to_string());
        self.user("apply --wait -f app.json");
    }
}

impl Drop for Site {
    #[allow(
        clippy::print_stderr,
        reason = "a failing test shows the pods and their logs"
    )]
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for line in [
            "get pods,events",
            "logs krake-0 --all-containers --ignore-errors --tail=20",
        ] {
            let said = self.kubectl(line).output().unwrap().stdout;
            eprintln!(
                "--- {}: {line}\n{}",
                self.0.name,
                String::from_utf8_lossy(&said)
            );
        }
    }
}

/// A web server whose page is its site and the output of `script`. It prefers the site with the
/// lowest value of `metric`.
fn server(name: &str, metric: &str, script: &str) -> Value {
    let start = format!(
        "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\necho; echo {name} at %s; {script}\\n' $NODE >/www/cgi-bin/page; chmod +x /www/cgi-bin/page; trap exit TERM; httpd -f -p 8080 -h /www & wait"
    );
    let mut app = krake_tests::apps::app(name, "10m", metric);
    let manifests = app["spec"]["source"]["manifests"].as_array_mut().unwrap();
    manifests[0]["spec"]["template"]["spec"]["containers"] = json!([{
        "name": "main", "image": IMAGE, "command": ["sh", "-c", start],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]}]);
    manifests.push(
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}}),
    );
    app
}

fn federate([oslo, bergen, bodo]: &[Site; 3]) {
    // Helm reads whole numbers in a file as decimals, and decimals after --set as text.
    let values = "config: {federation: {shards: 2}, metrics: {carbon: 300, price: 0.5}}";
    oslo.write("values.yaml", values);
    oslo.install("--set init=true -f values.yaml --wait");
    let invitation = |site: &str| oslo.exec(&format!("krakectl token create --site {site}"));

    bodo.write("invitation", &invitation("bodo"));
    stdout(&mut bodo.kubectl("create secret generic welcome --from-file invitation"));
    bodo.install(
        "--set invitationSecret=welcome,config.metrics.carbon=300,config.metrics.price=0.01",
    );

    bergen.write("invitation", &invitation("narvik"));
    bergen.install(
        "--set-file invitation=invitation --set config.metrics.carbon=10,config.metrics.price=0.5",
    );
    wait_for(
        "the pod says that the invitation is for another site",
        SOON,
        || {
            let pods = bergen.get("pods -l app=krake-node");
            pods["items"][0]["status"]
                .to_string()
                .contains("narvik")
                .then_some(())
        },
    );
    bergen.write("invitation", &invitation("bergen"));
    bergen.helm("--set-file invitation=invitation");
    for site in [bodo, bergen] {
        site.ready_after(&Value::Null);
    }
}

fn log_in(site: &Site) {
    let token = site.exec("krakectl user create anna --role federation-admin");
    site.write("token", &token);
    let invitation = site.exec("krakectl user invitation");
    let login = &invitation[invitation.find("login https://").unwrap()..];
    site.user(&format!(
        "{} --token-file token",
        login.lines().next().unwrap()
    ));
}

/// Waits until a client gets the page through all three gateways.
fn the_page_comes_through(site: &Site) {
    let address = &site.0.address;
    let line =
        format!("-sS --max-time 5 -H Host:front.default.apps.test {address}:30480/cgi-bin/page");
    wait_for("the front shows the page of its store", SOON, || {
        let page = run_within(&mut site.command(curl(), &line), SOON).stdout;
        (page == b"front at bodo\nstore at bergen\n").then_some(())
    });
}

/// The copies of all applications with their epochs, and the uids of their pods.
fn copies(sites: &[Site; 3]) -> Vec<Value> {
    let apps: Value = serde_json::from_str(&sites[0].user("get apps -o json")).unwrap();
    let apps = apps["items"].as_array().unwrap().iter();
    let copies = apps.flat_map(|app| app["status"]["copies"].as_array().unwrap());
    let mut all: Vec<Value> = copies
        .map(|copy| json!([copy["site"], copy["epoch"]]))
        .collect();
    for site in sites {
        let pods = site.get("pods -n krake-default");
        let pods = pods["items"].as_array().unwrap().iter();
        all.extend(pods.map(|pod| pod["metadata"]["uid"].clone()));
    }
    all
}

#[test]
fn three_clusters_federate_and_neither_an_upgrade_nor_a_deleted_pod_moves_anything() {
    let names = [("oslo", 1), ("bergen", 2), ("bodo", 3)];
    let (image, mut lab) = (released("krake-image-"), Lab::new(&names));
    let machines = names.map(|(name, _)| lab.machine(name));
    lab.start_clusters(&machines.each_ref(), false);
    lab.import_image(&image);
    let sites = machines.map(Site);
    let [oslo, bergen, bodo] = &sites;
    sites.iter().for_each(Site::prepare);
    federate(&sites);
    log_in(oslo);
    oslo.user("status --wait");
    oslo.exec(&liveness_command());

    let mut front = server("front", "price", "wget -qO- http://store/cgi-bin/page 2>&1");
    front["spec"]["expose"] = json!([{"service": "front", "port": 80}]);
    oslo.apply(&server("store", "carbon", "true"));
    oslo.apply(&front);
    the_page_comes_through(oslo);
    // Only a site whose guard works takes this one. A slow restart would stop it, so it goes again.
    let mut alone = krake_tests::apps::app_with("alone", &json!({"pin": {"site": "oslo"}}));
    alone["spec"]["failover"] = json!({"mode": "exclusive"});
    oslo.apply(&alone);
    oslo.user("delete app alone --wait");

    let before = copies(&sites);
    assert_eq!(before.len(), 4, "{before:?}");
    let old = bergen.ready_after(&Value::Null);
    bergen.helm("--set site.labels.upgraded=yes");
    bergen.ready_after(&old);
    wait_for("the site has its new label", SOON, || {
        oslo.user("get site bergen -o json")
            .contains("upgraded")
            .then_some(())
    });
    stdout(&mut bodo.kubectl("delete secret welcome"));
    // A pod that has joined and one that has founded the federation start differently.
    for site in [bodo, oslo] {
        oslo.user("status --wait");
        let old = site.ready_after(&Value::Null);
        stdout(&mut site.kubectl("delete pod krake-0"));
        site.ready_after(&old);
    }
    oslo.user("status --wait");
    the_page_comes_through(oslo);
    assert_eq!(copies(&sites), before);
}

/// Renders the chart. Other flags may follow the values.
fn template(values: &str) -> std::process::Output {
    let mut helm = Command::new(helm());
    helm.arg("template").arg(released("krake-chart-"));
    run_within(helm.arg("--set").args(values.split(' ')), SOON)
}

/// The objects of a founding site with these further values and flags.
pub fn rendered(values: &str) -> Vec<Value> {
    let output = template(&format!("site.name=oslo,init=true,{values}"));
    succeeded(&output);
    serde_saphyr::from_multiple(&String::from_utf8(output.stdout).unwrap()).unwrap()
}

pub fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects.iter().filter(|one| one["kind"] == kind).collect()
}

/// The command of the node's liveness probe.
pub fn liveness_command() -> String {
    let objects = rendered("node.enabled=true");
    let node = &of_kind(&objects, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"][0];
    // The liveness probe only begins after this one, which must never give up.
    assert_eq!(node["startupProbe"]["failureThreshold"], i32::MAX);
    let words = node["livenessProbe"]["exec"]["command"].clone();
    let words: Vec<String> = serde_json::from_value(words).unwrap();
    words.join(" ")
}

#[test]
fn on_openshift_no_pod_names_a_user_or_a_group() {
    let ids = |values: &str| {
        let text = json!(rendered(values)).to_string();
        ["runAsUser", "runAsGroup", "fsGroup"].map(|key| text.contains(&format!("\"{key}\":")))
    };
    let openshift = "--api-versions security.openshift.io/v1";
    assert_eq!(ids(&format!("fixedUser=auto {openshift}")), [false; 3]);
    assert_eq!(ids(&format!("fixedUser=true {openshift}")), [true; 3]);
    assert_eq!(ids("fixedUser=auto"), [true; 3]);
    assert_eq!(ids("fixedUser=false"), [false; 3]);
}

#[test]
fn a_load_balancer_need_not_take_two_protocols() {
    let ports = |protocols: &str| -> Vec<String> {
        let objects = rendered(&format!(
            "address=lb.example.org,gateway.zone=apps.test,service.type=LoadBalancer,\
             service.loadBalancerClass=lb.test/a,service.protocols={protocols}"
        ));
        let describe = |service: &Value| {
            assert_eq!(service["spec"]["loadBalancerClass"], "lb.test/a");
            let all = service["spec"]["ports"].as_array().unwrap();
            let count = |name: &str| all.iter().filter(|port| port["protocol"] == name).count();
            let name = service["metadata"]["name"].as_str().unwrap();
            format!("{name}: {} TCP, {} UDP", count("TCP"), count("UDP"))
        };
        of_kind(&objects, "Service")
            .into_iter()
            .map(describe)
            .collect()
    };
    // The values of an earlier release lack the key.
    assert_eq!(ports("null"), ["krake: 6 TCP, 2 UDP"]);
    assert_eq!(ports("tcp"), ["krake: 6 TCP, 0 UDP"]);
    assert_eq!(
        ports("separate"),
        ["krake: 6 TCP, 0 UDP", "krake-udp: 0 TCP, 2 UDP"]
    );
}

#[test]
fn wrong_values_are_refused_by_name() {
    refused(&template("init=true"), &["site.name is not set"]);
    refused(
        &template("site.name=oslo"),
        &["init=true", "invitationSecret"],
    );
    for (values, says) in [
        ("invitation=abc", "exactly one"),
        ("site.name=Oslo", "/site/name"),
        ("adress=203.0.113.7", "adress"),
        ("address=example.org:7444", "/address"),
        ("ports.peers=70000", "/ports/peers"),
        ("service.type=LoadBalancer", "address is not set"),
        ("service.protocols=separate", "service.type=LoadBalancer"),
        ("service.loadBalancerClass=a", "service.type=LoadBalancer"),
        ("config.node.data_dir=/data", "remove config.node.data_dir"),
    ] {
        refused(
            &template(&format!("site.name=oslo,init=true,{values}")),
            &[says],
        );
    }
}

#[test]
fn no_autoscaler_evicts_the_node() {
    let objects = rendered("node.enabled=true");
    let pod = &of_kind(&objects, "StatefulSet")[0]["spec"]["template"]["metadata"]["annotations"];
    assert_eq!(
        pod["cluster-autoscaler.kubernetes.io/safe-to-evict"],
        "false"
    );
    assert_eq!(pod["karpenter.sh/do-not-disrupt"], "true");
}

#[test]
fn a_site_without_shells_and_guard_does_not_grant_their_rights() {
    let all = succeeded(&template("site.name=oslo,init=true"));
    let less = "site.name=oslo,init=true,backend.shells=false,guard.enabled=false";
    let less = succeeded(&template(less));
    for word in ["pods/exec", "krake-guard"] {
        assert!(all.contains(word) && !less.contains(word), "{word}");
    }
    assert!(less.contains("pods/log") && less.contains("endpointslices/restricted"));
}

#[test]
fn the_image_is_the_one_that_the_guards_example_names_and_is_not_root() {
    let mut archive = tar::Archive::new(File::open(released("krake-image-")).unwrap());
    let documents = archive.entries().unwrap().flatten();
    let documents: Vec<Value> = documents
        .filter_map(|file| serde_json::from_reader(file).ok())
        .collect();
    let field = |pointer: &str| {
        documents
            .iter()
            .find_map(|one| one.pointer(pointer))
            .unwrap()
    };
    assert_eq!(field("/config/User"), "65532:65532");
    let name = format!("localhost/krake-node:{VERSION}");
    assert_eq!(*field("/0/RepoTags/0"), name);
    let guard = std::fs::read_to_string(format!("{REPOSITORY}/examples/guard.yaml")).unwrap();
    assert!(
        guard.contains(&format!("image: {name}\n")),
        "write {name} into examples/guard.yaml"
    );
}
