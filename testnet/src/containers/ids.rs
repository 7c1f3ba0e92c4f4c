//! User namespaces with enough user ids for containers.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use nix::unistd::{User, getegid, geteuid};

use super::network::{enter, hold};
use crate::packages::{installed, output_of};
use crate::process::{self, ProcessId};

/// The ids that images use, up to the user `nobody`.
const COUNT: u32 = 65_536;
/// The first id of a namespace that root creates. The machine's root must not be its root:
/// Kubernetes would then change the machine's sysctls and cgroups.
const FIRST_FOR_ROOT: u32 = 2_000_000_000;

/// Which ids of the machine a user namespace gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mapping {
    /// Ids that no user has.
    Unused,
    /// The user as root, then the user's subordinate ids from these on.
    Subordinate { user: u32, group: u32 },
}

/// The start of a user's first range in `/etc/subuid` or `/etc/subgid` that is large enough.
fn first_subordinate(ranges: &str, names: &[&str]) -> Option<u32> {
    ranges.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        let (name, first, count) = (fields.next()?, fields.next()?, fields.next()?);
        let suffices = names.contains(&name) && count.parse::<u32>().ok()? >= COUNT;
        first.parse().ok().filter(|_| suffices)
    })
}

impl Mapping {
    /// The mapping that this user may have, or an error that says how to get one.
    pub(super) fn of_this_user() -> anyhow::Result<Self> {
        for program in ["bash", "findmnt", "mount", "nsenter", "setsid", "unshare"] {
            installed(program).with_context(|| {
                format!(
                    "containers need {program}: install the packages bash, mount and util-linux"
                )
            })?;
        }
        let uid = geteuid();
        if uid.is_root() {
            return Ok(Self::Unused);
        }
        if installed("newuidmap").and(installed("newgidmap")).is_none() {
            bail!(
                "containers without root need newuidmap and newgidmap: sudo apt-get install uidmap"
            );
        }
        let number = uid.to_string();
        let name = User::from_uid(uid)?.map_or_else(|| number.clone(), |user| user.name);
        let first = |file: &str| {
            let ranges = std::fs::read_to_string(file).unwrap_or_default();
            first_subordinate(&ranges, &[&name, &number]).with_context(|| {
                format!(
                    "containers without root need {COUNT} subordinate ids, and {file} has none for {name}. Add a range that no other user has, for example: sudo usermod --add-subuids 1000000-1065535 --add-subgids 1000000-1065535 {name}"
                )
            })
        };
        Ok(Self::Subordinate {
            user: first("/etc/subuid")?,
            group: first("/etc/subgid")?,
        })
    }

    fn apply(self, pid: u32) -> anyhow::Result<()> {
        let Self::Subordinate { user, group } = self else {
            for map in ["uid_map", "gid_map"] {
                let ids = format!("0 {FIRST_FOR_ROOT} {COUNT}");
                std::fs::write(format!("/proc/{pid}/{map}"), ids)?;
            }
            return Ok(());
        };
        for (program, own, first) in [
            ("newuidmap", geteuid().as_raw(), user),
            ("newgidmap", getegid().as_raw(), group),
        ] {
            let numbers = [pid, 0, own, 1, 1, first, COUNT].map(|number| number.to_string());
            output_of(Command::new(program).args(numbers))?;
        }
        Ok(())
    }
}

/// Creates a user namespace with a network of its own, and returns the process that holds them.
pub(super) fn create_namespace() -> anyhow::Result<ProcessId> {
    let mapping = Mapping::of_this_user()?;
    let holder = hold(Command::new("unshare").args(["--user", "--net"])).context(
        "cannot create a user namespace. The sysctl user.max_user_namespaces must be above 0, and on Ubuntu kernel.apparmor_restrict_unprivileged_userns must be 0",
    )?;
    let mapped = mapping.apply(holder.pid);
    if mapped.is_err() {
        process::kill_blocking(&[holder]);
    }
    mapped.context("cannot give the user namespace its ids")?;
    Ok(holder)
}

/// Gives a file to the root of the user namespace.
pub(super) fn hand_over(path: &Path) -> anyhow::Result<()> {
    let owner = geteuid().is_root().then_some(FIRST_FOR_ROOT);
    std::os::unix::fs::lchown(path, owner, owner)
        .with_context(|| format!("cannot change the owner of {}", path.display()))
}

/// Removes a directory with files of containers, whose owners are the user's subordinate ids.
///
/// # Errors
/// When there is no user namespace with these ids, or a file stays.
pub fn remove_all(directory: &Path) -> anyhow::Result<()> {
    if !directory.exists() || std::fs::remove_dir_all(directory).is_ok() {
        return Ok(());
    }
    let holder = create_namespace()?;
    let removed = output_of(enter(holder, "rm").args(["-rf", "--"]).arg(directory));
    process::kill_blocking(&[holder]);
    removed.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_if_it_is_the_users_and_large_enough() {
        let ranges = "ben:100000:65536\n\n# remark\nanna:200000:1000\n1001:300000:65536\n";
        assert_eq!(first_subordinate(ranges, &["anna", "1001"]), Some(300_000));
        assert_eq!(first_subordinate(ranges, &["ben", "1000"]), Some(100_000));
        assert_eq!(first_subordinate(ranges, &["anna", "1002"]), None);
    }
}
