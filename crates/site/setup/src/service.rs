//! Starts the node, the gateway and the nightly backup with systemd, or says how to start them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};

use crate::arguments::SetupArguments;
use crate::dialogue::{Dialogue, Question, yes_or_no};
use crate::machine::Machine;

pub(crate) const UNIT: &str = "krake-node.service";
const BACKUPS: &str = "/var/backups/krake";

/// What runs beside the node if the operator wants it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extra {
    Gateway,
    Backup,
}

impl Extra {
    pub(crate) const fn unit(self) -> &'static str {
        match self {
            Self::Gateway => "krake-gateway.service",
            Self::Backup => "krake-backup.timer",
        }
    }

    /// How the operator starts it where systemd does not.
    pub(crate) fn advice(self, machine: &Machine, configuration: &Path) -> String {
        let file = configuration.display();
        match (self, machine.is_system()) {
            (Self::Gateway, false) => format!("start the gateway: krake-node gateway --config {file}"),
            (Self::Gateway, true) => "let your service manager run this as the user krake, with CAP_NET_BIND_SERVICE for ports below 1024:\n  krake-node gateway".to_owned(),
            (Self::Backup, false) => format!(
                "let cron run this every night: krake-node --config {file} backup --keep 14 DIRECTORY"
            ),
            (Self::Backup, true) => format!(
                "for nightly backups, run `install -d -o krake -g krake -m 700 {BACKUPS}`, and put this line into /etc/cron.d/krake:\n  \
                 17 2 * * * krake /usr/bin/krake-node backup --keep 14 {BACKUPS}"
            ),
        }
    }
}

/// Asks for the nightly backup, and returns all that runs beside the node. Only the flag or a typed
/// answer turns the backup on: `--yes` does not.
pub(crate) fn ask_extras(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    machine: &Machine,
    has_gateway: bool,
) -> anyhow::Result<Vec<Extra>> {
    let mut extras = Vec::from_iter(has_gateway.then_some(Extra::Gateway));
    if given.backup.is_some() || dialogue.is_interactive() && machine.is_system() {
        let text = format!("Back the catalog up to {BACKUPS} every night");
        let question = Question::new(&text, "--backup", given.backup.as_deref());
        let is_wanted = dialogue.ask(&question.proposing(Some("yes")), yes_or_no)?;
        extras.extend(is_wanted.then_some(Extra::Backup));
    }
    Ok(extras)
}

/// The test of sd_booted(3).
fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(crate) fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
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

/// Enables and starts the node, whose API then answers, and after it the extras. An error names
/// all units that are left, because a setup is not repeated for a member.
pub(crate) fn start(
    extras: &[Extra],
    systemctl: impl Fn(&[&str]) -> anyhow::Result<()>,
    mut say: impl FnMut(&str),
) -> anyhow::Result<()> {
    let mut units = vec![UNIT];
    for unit in extras.iter().map(|extra| extra.unit()) {
        match systemctl(&["cat", unit]) {
            Ok(()) => units.push(unit),
            Err(_) => say(&format!(
                "next: systemd does not know {unit}. Copy all units of the tar archive to /etc/systemd/system, and run `systemctl enable --now {unit}`"
            )),
        }
    }
    for (done, unit) in units.iter().enumerate() {
        if let Err(error) = systemctl(&["enable", "--now", unit]) {
            bail!(
                "{unit} does not start: {error}. `journalctl -u {unit}` says why; then run `systemctl enable --now {}`",
                units[done..].join(" ")
            );
        }
        say(&format!("{unit} runs"));
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Starts all units where one call of systemctl fails. Returns those enabled, and the output.
    fn start_all(failing: &str) -> (String, String) {
        let (enabled, mut said) = (RefCell::new(Vec::new()), String::new());
        let systemctl = |arguments: &[&str]| {
            let call = arguments.join(" ");
            ensure!(call != failing, "failed");
            let unit = call.strip_prefix("enable --now krake-");
            enabled.borrow_mut().extend(unit.map(str::to_owned));
            Ok(())
        };
        let extras = [Extra::Gateway, Extra::Backup];
        if let Err(error) = start(&extras, systemctl, |line| said += line) {
            said += &format!("error: {error}");
        }
        (enabled.take().join(" "), said)
    }

    #[test]
    fn the_extras_start_after_the_node() {
        assert_eq!(start_all("").0, "node.service gateway.service backup.timer");
    }

    #[test]
    fn a_missing_unit_is_named_and_stops_no_other() {
        let (enabled, said) = start_all("cat krake-backup.timer");
        assert_eq!(enabled, "node.service gateway.service");
        assert!(said.contains("does not know krake-backup.timer"), "{said}");
        assert!(!said.contains("error"), "{said}");
    }

    #[test]
    fn a_failure_names_all_units_that_are_left() {
        let (enabled, said) = start_all("enable --now krake-gateway.service");
        assert_eq!(enabled, "node.service");
        let cure = "enable --now krake-gateway.service krake-backup.timer`";
        assert!(said.contains("error: ") && said.ends_with(cure), "{said}");
    }
}
