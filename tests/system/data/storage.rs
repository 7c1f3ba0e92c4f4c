//! A CSI driver's stand-in with Kubernetes' own snapshot controller, in a cluster with containers.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use krake_testnet::packages::{self, installed_or_conda, output_of};
use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use krake_tests::{Testnet, wait_for};
use serde_json::{Value, json};

use crate::{SOON, cluster};

const SOURCES: [(&str, &str); 4] = [
    ("go.mod", include_str!("storage/go.mod")),
    ("go.sum", include_str!("storage/go.sum")),
    ("main.go", include_str!("storage/main.go")),
    ("node.go", include_str!("storage/node.go")),
];
const SNAPSHOTTER: &str = "github.com/kubernetes-csi/external-snapshotter";
const DRIVER: &str = "storage.test.krake.dev";

/// Dropping it kills the process. What it has started in a cluster ends with that cluster.
pub(crate) struct Running(Child);

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// A script that runs as root beside a site's kubelet. `flags` are further ones for `nsenter`.
pub(crate) fn inside(net: &Testnet, site: &str, flags: &[&str], script: &str) -> Command {
    let state = Directory::new(net.directory()).unwrap().require().unwrap();
    let first = state.site(site).unwrap().cluster_alive()[0].pid.to_string();
    let path = "/run/krake:/run/kubernetes/usr/bin:/run/runtime/usr/bin:/usr/bin:/bin";
    let mut command = Command::new("nsenter");
    command.args(["--user", "--mount", "--pid", "--target", &first]);
    command.args(flags).args(["sh", "-ec", script]).env_clear();
    command.envs([("PATH", path), ("KUBECONFIG", "/run/site/kubeconfig")]);
    command
}

/// The directories with the binaries, and with the definitions of the snapshots' kinds.
pub(crate) fn programs() -> [PathBuf; 2] {
    let (controller, progress) = (
        format!("{SNAPSHOTTER}/v8/cmd/snapshot-controller"),
        Progress::default(),
    );
    let programs = [("storage", "."), ("snapshot-controller", &*controller)];
    let built = packages::go("storage", &SOURCES, &programs, &progress).unwrap();
    let mut go = Command::new(installed_or_conda("go", "go-nocgo", &progress).unwrap());
    go.args([
        "mod",
        "download",
        "-json",
        &format!("{SNAPSHOTTER}/client/v8"),
    ]);
    let module: Value = serde_json::from_str(&output_of(go.current_dir(&built)).unwrap()).unwrap();
    [
        built,
        PathBuf::from(module["Dir"].as_str().unwrap()).join("config/crd"),
    ]
}

/// Applies objects to a site's cluster.
pub(crate) fn apply(net: &Testnet, site: &str, objects: &[Value]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(&file, list.to_string()).unwrap();
    cluster(
        net,
        site,
        &format!("apply --validate=false -f {}", file.path().display()),
    );
}

/// Makes the stand-in the default storage of a site, with the snapshot class `snap`. It retains
/// volumes, so that a clone which is left behind shows.
pub(crate) fn install(net: &Testnet, site: &str) -> Running {
    let ([programs, kinds], directory) = (programs(), &net.site(site).kubeconfig);
    for kind in ["classes", "contents", "s"] {
        let file = kinds.join(format!("snapshot.storage.k8s.io_volumesnapshot{kind}.yaml"));
        cluster(
            net,
            site,
            &format!("create --validate=false -f {}", file.display()),
        );
    }
    cluster(net, site, "wait crd --all --for=condition=Established");
    let default = "storageclass.kubernetes.io/is-default-class";
    cluster(
        net,
        site,
        &format!("annotate storageclass standard {default}-"),
    );
    let storage = "storage.k8s.io/v1";
    apply(
        net,
        site,
        &[
            json!({"apiVersion": storage, "kind": "CSIDriver", "metadata": {"name": DRIVER},
            "spec": {"attachRequired": false, "fsGroupPolicy": "File"}}),
            json!({"apiVersion": storage, "kind": "StorageClass", "provisioner": DRIVER, "reclaimPolicy": "Retain",
            "metadata": {"name": "csi", "annotations": {default: "true"}}}),
            json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
            "metadata": {"name": "snap"}, "driver": DRIVER, "deletionPolicy": "Delete"}),
        ],
    );
    for name in ["storage", "snapshot-controller"] {
        std::fs::copy(programs.join(name), directory.with_file_name(name)).unwrap();
    }
    let script = "cd /run/site; kubectl proxy --port 18001 & ./snapshot-controller -kubeconfig kubeconfig & ./storage";
    let log = File::create(directory.with_file_name("logs/storage.log")).unwrap();
    let mut command = inside(net, site, &["--net"], script);
    let running = Running::start(command.stdout(log.try_clone().unwrap()).stderr(log));
    wait_for("the kubelet knows the driver", SOON, || {
        cluster(net, site, "get csinodes -o json")
            .contains(DRIVER)
            .then_some(())
    });
    running
}
