//! Workflow tools from PyPI run their pipelines through a node, with real containers. `run.py` has
//! the cases and their expected results.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use krake_testnet::packages::{conda, once, output_of};
use krake_testnet::progress::Progress;
use krake_tests::{Site, Testnet, wait_for};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/system/workflows");
const CONDA: [&str; 2] = ["python=3.14.8", "uv=0.12.21"];
const INSTALL: &str = include_str!("install.sh");
const IMAGES: &str = include_str!("images.sh");
const FLOW: &str = include_str!("pipelines/prefect_flow.py");

/// Each test needs all cores.
static MACHINE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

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

/// A federation whose sites have the tools' images.
struct Lab {
    net: Testnet,
    tools: [PathBuf; 2],
}

impl Lab {
    fn up(sites: &str) -> Self {
        let (tools, net) = (tools(), Testnet::small(&["--kube=containers", sites]));
        let archive = images(&tools[1], &net.sites()[0]);
        std::thread::scope(|scope| {
            for site in net.sites() {
                scope.spawn(|| {
                    net.run(&["import", "--site", &site.name, &archive.to_string_lossy()])
                });
            }
        });
        Self { net, tools }
    }

    fn passes(&self, load: &str) -> bool {
        let (node, [python, tools]) = (&self.net.sites()[0], &self.tools);
        // Pods connect to the servers of some tools, so these run in the network of a site.
        let mut run = self.net.command(&["exec", &node.name, "--"]);
        run.args([python, &Path::new(HERE).join("run.py"), tools]);
        run.arg(load).args(std::env::var_os("KRAKE_CASE"));
        run.arg("--kubeconfig").arg(&node.api_kubeconfig);
        run.arg(format!("--address={}", node.address.unwrap()));
        run.stdin(Stdio::null()).status().unwrap().success()
    }
}

#[test]
fn each_tool_runs_its_pipeline_in_an_idle_federation_a_full_one_and_one_of_small_sites() {
    let _alone = MACHINE.lock();
    let lab = Lab::up("--sites=2");
    let failed = Vec::from_iter(
        ["idle", "wide", "full"]
            .into_iter()
            .filter(|load| !lab.passes(load)),
    );
    assert!(
        failed.is_empty(),
        "pipelines do not end as expected in these federations: {failed:?}; their logs are above"
    );
}

#[test]
fn snakemake_runs_200_tasks_although_their_site_is_killed() {
    let _alone = MACHINE.lock();
    let lab = Lab::up("--sites=3");
    std::thread::scope(|scope| {
        let sweep = scope.spawn(|| lab.passes("killed"));
        let site = lab.net.site("stockholm");
        wait_for(
            "the best site runs tasks, and has ended one",
            Duration::from_secs(600),
            || {
                assert!(!sweep.is_finished(), "Snakemake has ended early");
                let pods = site.cluster_get(&["pods", "-A"])?.to_string();
                ["Running", "Succeeded"]
                    .iter()
                    .all(|phase| pods.contains(&format!("\"phase\":\"{phase}\"")))
                    .then_some(())
            },
        );
        lab.net.run(&["chaos", "kill", &site.name]);
        assert!(sweep.join().unwrap(), "the log of Snakemake is above");
    });
}
