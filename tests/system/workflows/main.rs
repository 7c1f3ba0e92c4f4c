//! Workflow tools from PyPI run their pipelines through a node, with real containers. `run.py` has
//! the cases and their expected results.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use krake_testnet::packages::{conda, once, output_of};
use krake_testnet::progress::Progress;
use krake_tests::{Site, Testnet};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/system/workflows");
const CONDA: [&str; 2] = ["python=3.11.17", "uv=0.12.21"];
const INSTALL: &str = include_str!("install.sh");
const IMAGES: &str = include_str!("images.sh");
const FLOW: &str = include_str!("pipelines/prefect_flow.py");

fn bash(script: &str, directory: &Path) -> Command {
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"]);
    bash.current_dir(directory).stdin(Stdio::null());
    bash
}

/// Python, and the directory with a virtual environment for each tool.
fn tools() -> [PathBuf; 2] {
    let progress = Progress::default();
    let python = conda("python", &CONDA, &progress).unwrap();
    let install =
        |into: &Path| output_of(bash(INSTALL, into).arg(into).envs(python.environment())).map(drop);
    let pins = [&CONDA[..], &[INSTALL]].concat();
    let tools = once("workflow-tools", &pins, &progress, install).unwrap();
    [python.program("python").unwrap(), tools]
}

/// The archive with the tools' images, which extend the site's busybox.
fn images(tools: &Path, site: &Site) -> PathBuf {
    let busybox = site.kubeconfig.with_file_name("image.tar");
    let flow = Path::new(HERE).join("pipelines/prefect_flow.py");
    let build =
        |into: &Path| output_of(bash(IMAGES, into).args([&busybox, tools, &flow])).map(drop);
    let pins = [&tools.to_string_lossy(), IMAGES, FLOW];
    let directory = once("workflow-images", &pins, &Progress::default(), build);
    directory.unwrap().join("images.tar")
}

#[test]
fn each_tool_runs_its_pipeline_in_an_idle_federation_a_full_one_and_one_of_small_sites() {
    let [python, tools] = tools();
    let net = Testnet::small(&["--kube=containers", "--sites=2"]);
    let node = &net.sites()[0];
    let archive = images(&tools, node);
    std::thread::scope(|scope| {
        for site in net.sites() {
            scope.spawn(|| net.run(&["import", "--site", &site.name, &archive.to_string_lossy()]));
        }
    });
    let passes = |load: &str| {
        // Pods connect to the servers of some tools, so these run in the network of a site.
        let mut run = net.command(&["exec", &node.name, "--"]);
        run.args([&python, &Path::new(HERE).join("run.py"), &tools]);
        run.arg(load).args(std::env::var_os("KRAKE_CASE"));
        run.arg("--kubeconfig").arg(&node.api_kubeconfig);
        run.arg(format!("--address={}", node.address.unwrap()));
        run.stdin(Stdio::null()).status().unwrap().success()
    };
    let failed = Vec::from_iter(
        ["idle", "wide", "full"]
            .into_iter()
            .filter(|load| !passes(load)),
    );
    assert!(
        failed.is_empty(),
        "pipelines do not end as expected in these federations: {failed:?}; their logs are above"
    );
}
