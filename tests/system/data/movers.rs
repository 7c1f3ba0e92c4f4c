//! Movers and sidecars where the storage, the users or the pods are not the usual ones.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

use krake_mover::control::{Order, Status, Task, User, token_digest};
use krake_tests::apps::{ctl, node};
use krake_tests::{Testnet, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::storage::{Running, apply, inside};
use crate::{App, FIRST, MACHINE, SOON, cluster, has_reason};

const SECOND: &str = "dresden";
const IMAGE: &str = "localhost/busybox:1";

fn run(net: &Testnet, flags: &[&str], script: &str) -> String {
    let output = run_within(&mut inside(net, FIRST, flags, script), SOON);
    succeeded(&output);
    String::from_utf8(output.stdout).unwrap()
}

fn ask(port: u16, order: &Order) -> Option<Status> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    writeln!(stream, "{}", json!(order)).ok()?;
    serde_json::from_str(&BufReader::new(stream).lines().next()?.ok()?).ok()
}

/// Two movers with the users that their pods get copy a directory with a private file.
fn owners_are_mapped(net: &Testnet) {
    let user = |user: u32, group: u32| format!("--reuid={user} --regid=0 --groups={group}");
    // Root without its capabilities for files is refused as on NFS with `root_squash`.
    let squashed = || "--bounding-set=-all,+setuid,+setgid".to_owned();
    for (case, [directory, file], movers, (id, group)) in [
        (
            "equal",
            ["1001:1001"; 2],
            [user(1001, 1001), user(1001, 1001)],
            (1001, 1001),
        ),
        (
            "subpath",
            ["0:1001", "1001:1001"],
            [user(1001, 1001), user(1001, 1001)],
            (1001, 1001),
        ),
        (
            "range",
            ["8200:8200"; 2],
            [user(8200, 8200), user(6500, 6500)],
            (6500, 6500),
        ),
        (
            "group",
            ["999:999"; 2],
            [user(999, 0), user(999, 0)],
            (999, 0),
        ),
        (
            "squash",
            ["1001:1001"; 2],
            [squashed(), squashed()],
            (1001, 1001),
        ),
    ] {
        let root = format!("/tmp/{case}");
        run(net, &[], &format!(
            "mkdir -p {root}; cd {root}; mkdir -p send/v/data receive/v; mkdir -m 777 scratch
            mkdir -m 700 send/v/lost+found receive/v/lost+found
            echo rows >send/v/data/rows; chown {file} send/v/data/rows; chmod 600 send/v/data/rows
            ln -s rows send/v/data/link; chown -h {file} send/v/data/link
            chown {directory} send/v/data; chown 0:{group} receive/v; chmod 2775 send/v/data receive/v"
        ));
        let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [send, receive, data] = ports.map(|one| one.local_addr().unwrap());
        let ends = [
            ("send", send, "127.0.0.1:0".to_owned()),
            ("receive", receive, data.to_string()),
        ];
        let _movers = Vec::from_iter(ends.iter().zip(movers).map(|((role, control, listen), who)| {
            Running::start(&mut inside(net, FIRST, &[], &format!(
                "cd {root}; setpriv {who} krake-node mover {role} --volumes {role} --scratch scratch --control {control} --listen {listen}"
            )))
        }));
        let order = Order {
            task: Task::Final(1),
            receiver: Some(data),
            user: Some(User {
                id,
                groups: vec![group],
            }),
            ..Order::default()
        };
        wait_for(
            &format!("the copy is complete in the case {case}"),
            SOON,
            || {
                let both = [ask(receive.port(), &order)?, ask(send.port(), &order)?];
                assert!(
                    both.iter()
                        .all(|one| one.problem.iter().all(|it| !it.is_permanent)),
                    "{case}: {both:?}"
                );
                both.iter().all(|one| one.is_done).then_some(())
            },
        );
        let script = format!("cd {root}/receive/v/data; echo more >>rows; touch new; cat link");
        let used = run(
            net,
            &[],
            &format!("setpriv {} sh -ec '{script}'", user(id, group)),
        );
        assert_eq!(used, "rows\nmore\n", "{case}");
    }
}

/// A proxy in the pod carries the request for a pause, as that of a service mesh does.
fn a_pause_spares_the_proxy(net: &Testnet) {
    let forward = ["nc", "-ll", "-p", "15006", "-e", "nc", "127.0.0.1", "17472"];
    let image = concat!("localhost/krake-node:", env!("CARGO_PKG_VERSION"));
    apply(
        net,
        FIRST,
        &[
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mesh"},
        "spec": {"shareProcessNamespace": true, "securityContext": {"runAsUser": 0}, "containers": [
            {"name": "app", "image": IMAGE},
            {"name": "proxy", "image": IMAGE, "command": forward},
            {"name": "pause", "image": image, "args": ["mover", "pause", "--token-digest", token_digest("t")]}]}}),
        ],
    );
    cluster(
        net,
        FIRST,
        "wait pod/mesh --for=condition=Ready --timeout=2m",
    );
    let address = cluster(net, FIRST, "get pod mesh -o jsonpath={.status.podIP}");
    let script = format!(
        r#"bash -c 'exec 3<>/dev/tcp/{address}/15006; echo "{{\"token\":\"t\",\"millis\":60000}}" >&3; read -t 20 -r answer <&3; echo $answer' || true"#
    );
    wait_for("the sidecar answers during the pause", SOON, || {
        (run(net, &["--net"], &script).trim() == r#"{"Ok":null}"#).then_some(())
    });
    cluster(net, FIRST, "delete pod mesh --wait=false");
}

/// An Application with one StatefulSet, which runs a script and has one volume.
fn keeper<'a>(
    net: &'a Testnet,
    name: &'a str,
    script: &str,
    change: impl FnOnce(&mut Value),
) -> App<'a> {
    let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    let mut set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
        "serviceName": name, "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": {"terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsUser": 1001, "runAsNonRoot": true, "fsGroup": 1001, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "app", "image": IMAGE, "command": ["sh", "-ec", script], "securityContext": context,
                "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "files"}]}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}}]}});
    change(&mut set["spec"]);
    succeeded(&node(net).apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"migration": {"readyTimeout": "5m"}, "failover": {"detectAfter": "5m"}, "source": {"manifests": [set]}}})));
    let app = App {
        net,
        namespace: "default",
        name,
    };
    app.runs_only_at(FIRST);
    app
}

fn a_volume_for_one_pod_moves_after_the_stop(net: &Testnet) {
    let app = keeper(net, "once", "echo start >>/data/log; sleep 9999", |set| {
        set["volumeClaimTemplates"][0]["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    });
    app.change(&json!({"standby": {}}));
    app.until("says that it has no standby", |status| {
        has_reason(status, "NoStandby") && status.to_string().contains("no standby is possible")
    });
    let line = format!("move once --to {SECOND} --copy-data --wait");
    refused(&ctl(net, &line), &["copyAfterStop"]);
    app.change(&json!({"migration": {"copyAfterStop": true}}));
    succeeded(&ctl(net, &line));
    app.runs_only_at(SECOND);
    wait_for("the pod has written the copy", SOON, || {
        let log = cluster(net, SECOND, "exec -n krake-default once-0 -- cat /data/log");
        (log.lines().count() == 2).then_some(())
    });
}

fn a_sidecar_that_breaks_its_pod_is_removed(net: &Testnet) {
    let script = "[ $$$$ = 1 ]; while sleep 0.1; do date >>/data/log; done";
    let app = keeper(net, "first", script, |_| {});
    let get = |object: &str, field: &str| {
        cluster(
            net,
            FIRST,
            &format!("get {object} -n krake-default -o jsonpath={{{field}}}"),
        )
    };
    app.change(&json!({"standby": {"every": "5s", "maxLoss": "1h"}}));
    wait_for("the pods get the sidecar", SOON, || {
        get("sts first", ".spec.template.metadata.annotations")
            .contains("17472")
            .then_some(())
    });
    app.until("runs without it, and says why", |status| {
        status["phase"] == "Running" && status.to_string().contains("the pod has failed with it")
    });
    assert_eq!(get("pod first-0", ".spec.containers[*].name"), "app");
    let level = get("pod first-0", ".spec.securityContext.seLinuxOptions.level");
    let senders = "pods -l krake.dev/transfer";
    assert!(level.starts_with("s0:c"), "{level}");
    assert!(get(senders, "..seLinuxOptions.level").contains(&level));
    for pods in ["pod first-0", senders] {
        assert!(get(pods, "..seLinuxChangePolicy").contains("Recursive"));
    }
    assert_eq!(get(senders, "..persistentVolumeClaim.readOnly"), "");
}

#[test]
fn movers_fit_other_users_a_mesh_a_volume_for_one_pod_and_an_image_that_must_be_first() {
    let _alone = MACHINE.lock();
    let restricted = "--set=backends.pod_security=restricted";
    let net = &Testnet::small(&["--kube=containers", "--sites=2", "--gateways", restricted]);
    // They mostly wait, so they run side by side.
    std::thread::scope(|scope| {
        scope.spawn(|| a_sidecar_that_breaks_its_pod_is_removed(net));
        scope.spawn(|| a_volume_for_one_pod_moves_after_the_stop(net));
        owners_are_mapped(net);
        a_pause_spares_the_proxy(net);
    });
}
