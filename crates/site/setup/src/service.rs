//! Starts the node with systemd, or says how to start it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::machine::Machine;

const UNIT: &str = "krake-node.service";

/// The test of sd_booted(3).
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.context("cannot run systemctl")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.trim());
    Ok(())
}

/// Whether systemd will run the node. It is an error if only the unit is missing.
pub(crate) fn is_usable(machine: &Machine) -> anyhow::Result<bool> {
    if !machine.is_system() || !has_systemd() {
        return Ok(false);
    }
    systemctl(&["cat", UNIT]).with_context(|| {
        format!(
            "systemd does not know {UNIT}: install the package, or copy the unit from the tar archive to /etc/systemd/system"
        )
    })?;
    Ok(true)
}

/// Returns when the node's API answers.
pub(crate) fn start() -> anyhow::Result<()> {
    systemctl(&["enable", "--now", UNIT])
}

/// How the operator starts the node.
pub(crate) fn advice(machine: &Machine, configuration: &Path) -> String {
    if !machine.is_system() {
        format!(
            "start the node: krake-node run --config {}",
            configuration.display()
        )
    } else if has_systemd() {
        "start the node: sudo systemctl enable --now krake-node".to_owned()
    } else {
        "start the node without systemd, which does not run here. Let your service manager do this at each boot:\n  \
         install -d -o krake -g krake /run/krake && runuser -u krake -- krake-node run"
            .to_owned()
    }
}
