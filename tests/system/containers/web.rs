//! A real web server in real containers: Krake's main job, and the faults of the testnet.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Output};
use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_testnet::process::ProcessId;
use krake_tests::lab::Running;
use krake_tests::{Testnet, curl, program, refused, run_within, succeeded, wait_for};
use serde_json::json;

const SOON: Duration = Duration::from_secs(120);
pub(crate) const WEB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/busybox-web.yaml");
pub(crate) const BEST: &str = "stockholm";
pub(crate) const NEXT: &str = "paris";
/// The worst site, whose node the user asks.
pub(crate) const HOME: &str = "dresden";

fn testnet(net: &Testnet, arguments: &[&str]) -> Output {
    run_within(&mut net.command(arguments), SOON)
}

/// The page at a URL, for a client in the network of a site, or between the sites.
fn page(net: &Testnet, from: Option<&str>, url: &str) -> Option<String> {
    let mut client = net.command(&["exec"]);
    client.args(from).arg("--").arg(curl());
    let answer = run_within(client.args(["--fail", "--max-time", "2", url]), SOON);
    answer
        .status
        .success()
        .then(|| String::from_utf8(answer.stdout).unwrap())
}

/// The page at the `NodePort` of a site.
pub(crate) fn page_at(net: &Testnet, from: Option<&str>, site: &str) -> Option<String> {
    let address = net.site(site).address.unwrap();
    page(net, from, &format!("http://{address}:30080"))
}

fn answers_at(net: &Testnet, site: &str) {
    let page = wait_for(&format!("web answers at {site}"), SOON, || {
        page_at(net, None, site)
    });
    assert!(page.starts_with(&format!("{site} web-")), "{page}");
}

/// Waits until the only copy runs at this site.
fn runs_only_at(net: &Testnet, site: &str) {
    wait_for(&format!("web runs only at {site}"), SOON, || {
        let app = net.site(HOME).get(&["applications", "web"])?;
        let [copy] = &app["status"]["copies"].as_array()?[..] else {
            return None;
        };
        (copy["site"] == site && app["status"]["phase"] == "Running").then_some(())
    });
    answers_at(net, site);
}

/// `krakectl` on the machine, which only knows the node at home.
fn krakectl(net: &Testnet, line: &str) -> Command {
    let (home, mut krakectl) = (net.site(HOME), Command::new(program("krakectl")));
    krakectl.args(["--server", &home.api, "--token-file"]);
    krakectl.arg(&home.token_file).args(line.split(' '));
    krakectl
}

fn user(net: &Testnet, line: &str) -> String {
    succeeded(&run_within(&mut krakectl(net, line), SOON))
}

fn logs_a_shell_and_a_port_work_through_another_site(net: &Testnet) {
    assert!(user(net, "logs web").contains(&format!("started at {BEST}")));
    assert!(user(net, "exec web -- cat /www/index.html").contains(&format!("{BEST} web-")));
    // The pod finds its own Service by name.
    assert!(user(net, "exec web -- timeout 9 wget -qO- web").contains(&format!("{BEST} web-")));
    let forward = Running::start(&mut krakectl(net, "port-forward web :8080"));
    let mut client = Command::new(curl());
    client.args(["--fail", "--noproxy", "*", &forward.word("127.0.0.1:")]);
    assert!(succeeded(&run_within(&mut client, SOON)).contains(&format!("{BEST} web-")));
    let mut many = Command::new(curl());
    many.args([
        "--fail",
        "--noproxy",
        "*",
        "--parallel",
        "--parallel-immediate",
        "--parallel-max",
        "24",
    ]);
    many.arg(format!("{}/?[1-300]", forward.word("127.0.0.1:")));
    assert_eq!(
        succeeded(&run_within(&mut many, SOON))
            .matches(BEST)
            .count(),
        300
    );
}

fn the_logs_of_a_job_are_followed_from_its_start_to_its_end(net: &Testnet) {
    let container = |name: &str, script: &str| json!({"name": name, "image": IMAGE, "command": ["sh", "-c", script]});
    let pod = json!({"restartPolicy": "Never", "containers": [container("main", "echo finished")],
        "initContainers": [container("first", "echo preparing; until [ -e /tmp/go ]; do sleep 0.2; done")]});
    let mut app = krake_tests::apps::app("batch", "10m", "carbon");
    app["spec"]["source"]["manifests"] = json!([{"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "batch"}, "spec": {"template": {"spec": pod}}}]);
    succeeded(&net.site(HOME).apply(&app));
    wait_for("the Job has a pod", SOON, || {
        user(net, "get pods").contains("batch-").then_some(())
    });
    let mut first = Running::start(&mut krakectl(net, "logs -f batch -c first"));
    first.word("preparing");
    succeeded(&net.site(BEST).cluster(&[
        "exec",
        "-n",
        "krake-default",
        "job/batch",
        "-c",
        "first",
        "--",
        "sh",
        "-c",
        "(sleep 1; touch /tmp/go) >/dev/null 2>&1 &",
    ]));
    assert!(wait_for("the log ends", SOON, || first.child.try_wait().unwrap()).success());
    assert!(user(net, "logs -f batch").contains("finished"));
    user(net, "delete app batch --wait");
}

fn a_cluster_address_only_answers_in_its_site(net: &Testnet) {
    let service = net
        .site(BEST)
        .cluster_get(&["services", "web", "-n", "krake-default"])
        .unwrap();
    let url = format!("http://{}", service["spec"]["clusterIP"].as_str().unwrap());
    assert!(page(net, Some(BEST), &url).is_some());
    assert_eq!(page(net, None, &url), None);
    let guard = testnet(
        net,
        &[
            "exec",
            BEST,
            "--",
            "kubectl",
            "get",
            "pods",
            "-n",
            "krake-guard",
        ],
    );
    assert!(succeeded(&guard).contains("Running"));
    wait_for("the guard works", SOON, || {
        let leases = net
            .site(BEST)
            .cluster(&["get", "leases", "-A", "-o", "name"]);
        succeeded(&leases).contains("/krake-guard").then_some(())
    });
    assert_eq!(
        testnet(net, &["exec", "--", "sh", "-c", "exit 7"])
            .status
            .code(),
        Some(7)
    );
    refused(
        &testnet(net, &["exec", "stokholm", "--", "true"]),
        &["did you mean `stockholm`?"],
    );
}

/// Each fault ends before the application would fail over.
fn a_partition_and_a_pause_reach_the_containers(net: &Testnet) {
    net.run(&["chaos", "partition", &format!("{BEST}:{HOME}")]);
    assert_eq!(page_at(net, Some(HOME), BEST), None);
    assert!(page_at(net, Some(NEXT), BEST).is_some());
    net.run(&["chaos", "heal"]);
    wait_for("the partition has ended", SOON, || {
        page_at(net, Some(HOME), BEST)
    });
    net.run(&["chaos", "pause", BEST]);
    assert_eq!(page_at(net, None, BEST), None);
    net.run(&["chaos", "resume", BEST]);
    net.run(&["chaos", "kill", BEST, "--node-only"]);
    answers_at(net, BEST);
    net.run(&["chaos", "restart", BEST]);
    runs_only_at(net, BEST);
}

/// An archive with the clusters' own image under another name.
pub(crate) fn archive(net: &Testnet, name: &str) -> String {
    let file = net.directory().join("other.tar");
    let cluster = net.site(HOME).kubeconfig.parent().unwrap();
    let mut original = tar::Archive::new(std::fs::File::open(cluster.join("image.tar")).unwrap());
    let mut renamed = tar::Builder::new(std::fs::File::create(&file).unwrap());
    for entry in original.entries().unwrap() {
        let mut entry = entry.unwrap();
        let (mut header, mut content) = (entry.header().clone(), Vec::new());
        std::io::copy(&mut entry, &mut content).unwrap();
        if entry.path().unwrap().ends_with("manifest.json") {
            let text = String::from_utf8(content).unwrap();
            content = text
                .replace(krake_testnet::containers::IMAGE, name)
                .into_bytes();
        }
        header.set_size(content.len() as u64);
        header.set_cksum();
        renamed.append(&header, &content[..]).unwrap();
    }
    renamed.finish().unwrap();
    file.display().to_string()
}

/// Starts a pod from an imported image that appends a line to a file in its volume.
fn an_imported_image_writes_to_a_volume(net: &Testnet, site: &str) {
    let image = "example.org/other:2";
    refused(&testnet(net, &["import", WEB]), &["docker save"]);
    assert!(succeeded(&testnet(net, &["import", &archive(net, image)])).contains(image));
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "diary"}, "spec": {
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{"name": "diary", "image": image,
            "command": ["sh", "-c", "echo start >>/data/starts; chown -R 1000 /data; sleep inf"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
    for object in [claim, pod] {
        succeeded(&net.site(site).cluster_apply(&object));
    }
    volume_has(net, site, "start\n");
}

fn volume_has(net: &Testnet, site: &str, text: &str) {
    wait_for(&format!("the volume has {text:?}"), SOON, || {
        let read = net
            .site(site)
            .cluster(&["exec", "diary", "--", "cat", "/data/starts"]);
        (read.stdout == text.as_bytes()).then_some(())
    });
}

/// The user namespace of a process.
fn users_of(pid: u32) -> Option<u64> {
    Some(
        std::fs::metadata(format!("/proc/{pid}/ns/user"))
            .ok()?
            .ino(),
    )
}

fn down_leaves_no_process(net: &Testnet) {
    let users = users_of(net.site(HOME).kube_pids[0]);
    assert!(users.is_some() && users != users_of(std::process::id()));
    net.run(&["down"]);
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let left = entries
        .filter_map(|entry| ProcessId::of(entry.file_name().to_str()?.parse().ok()?))
        .filter(|process| process.is_alive() && users_of(process.pid) == users);
    assert_eq!(left.collect::<Vec<_>>(), []);
    refused(&testnet(net, &["exec", "--", "true"]), &["is not running"]);
}

#[test]
fn a_web_server_answers_at_the_best_site_after_a_move_and_after_a_failover() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "3"]);
    succeeded(&run_within(
        krakectl(&net, "apply --name web --wait -f").arg(WEB),
        SOON,
    ));
    runs_only_at(&net, BEST);
    assert_eq!(page_at(&net, None, NEXT), None);
    logs_a_shell_and_a_port_work_through_another_site(&net);
    the_logs_of_a_job_are_followed_from_its_start_to_its_end(&net);
    a_cluster_address_only_answers_in_its_site(&net);
    a_partition_and_a_pause_reach_the_containers(&net);
    an_imported_image_writes_to_a_volume(&net, NEXT);

    net.run(&["chaos", "metric", BEST, "carbon=1000", "price=0.9"]);
    runs_only_at(&net, NEXT);
    wait_for("the old copy is gone", SOON, || {
        page_at(&net, None, BEST).is_none().then_some(())
    });

    net.run(&["chaos", "kill", NEXT]);
    assert_eq!(page_at(&net, None, NEXT), None);
    answers_at(&net, HOME);

    net.run(&["chaos", "restart", NEXT]);
    volume_has(&net, NEXT, "start\nstart\n");
    down_leaves_no_process(&net);
}
