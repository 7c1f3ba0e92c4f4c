//! The configuration and the kubeconfig. They are prepared under other names, and renamed when the
//! site is a member.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use krake_config::Config;
use krake_config::sources::read_file;
use nix::fcntl::{Flock, FlockArg};

use crate::machine::{Machine, is_member};
use crate::service;

pub(crate) struct Files<'a> {
    pub(crate) configuration: PathBuf,
    pub(crate) kubeconfig: PathBuf,
    machine: &'a Machine,
}

fn prepared(path: &Path) -> PathBuf {
    path.with_added_extension("setup")
}

impl<'a> Files<'a> {
    pub(crate) fn of(configuration: &Path, machine: &'a Machine) -> Self {
        // Several nodes of one user may have their files in one directory.
        let kubeconfig = if machine.is_system() {
            configuration.with_file_name("kubeconfig")
        } else {
            configuration.with_extension("kubeconfig")
        };
        Self {
            configuration: configuration.to_owned(),
            kubeconfig,
            machine,
        }
    }

    fn directory(&self) -> &Path {
        self.configuration.parent().unwrap_or(Path::new("/"))
    }

    /// The configuration that an interrupted setup has prepared, unless there is another one now.
    pub(crate) fn unfinished(&self) -> Option<Config> {
        self.require_no_configuration().ok()?;
        Config::load(Some(&prepared(&self.configuration)), [], &[]).ok()
    }

    /// A file with only comments, as the package installs it, counts as absent.
    pub(crate) fn require_no_configuration(&self) -> anyhow::Result<()> {
        let path = &self.configuration;
        let shown = path.display();
        if matches!(path.try_exists(), Ok(false)) {
            return Ok(());
        }
        if read_file(path)?.is_empty() {
            // Renaming would replace a device such as /dev/null.
            ensure!(path.is_file(), "{shown} is not a regular file");
            return Ok(());
        }
        match Config::load(Some(path), [], &[]).ok().filter(is_member) {
            Some(config) => bail!(
                "site {} is already set up in {shown}, and nothing was changed. To change it, edit that file. If its node does not run, {}",
                config.site.name,
                service::advice(self.machine, path)
            ),
            None => bail!(
                "{shown} already has a configuration, and nothing was changed. To use it, run `krake-node init` or `krake-node join TOKEN`. To begin again, move it away"
            ),
        }
    }

    /// Refuses to replace a kubeconfig by another one: it may be the operator's only copy.
    pub(crate) fn require_no_kubeconfig(&self) -> anyhow::Result<()> {
        ensure!(
            !self.kubeconfig.exists(),
            "{} exists, and setup would replace it by the node's kubeconfig: move it away",
            self.kubeconfig.display()
        );
        Ok(())
    }

    /// Creates the directory, and keeps other setups out of it.
    pub(crate) fn lock(&self) -> anyhow::Result<Flock<File>> {
        let directory = self.directory();
        let shown = directory.display();
        let create = || {
            if !directory.exists() {
                std::fs::create_dir_all(directory)?;
                // The node's user must get in, whatever the umask is.
                std::fs::set_permissions(directory, Permissions::from_mode(0o755))?;
            }
            File::open(directory)
        };
        let opened = create().with_context(|| format!("cannot create {shown}"))?;
        Flock::lock(opened, FlockArg::LockExclusiveNonblock)
            .map_err(|_| anyhow!("another krake-node setup is writing to {shown}: wait for it"))
    }

    pub(crate) fn prepare_configuration(&self, text: &str) -> anyhow::Result<()> {
        self.prepare(&self.configuration, text, 0o640)
    }

    /// Returns the path that the kubeconfig has for now.
    pub(crate) fn prepare_kubeconfig(&self, text: &str) -> anyhow::Result<PathBuf> {
        self.prepare(&self.kubeconfig, text, 0o600)?;
        Ok(prepared(&self.kubeconfig))
    }

    fn prepare(&self, path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
        let write = || {
            let path = prepared(path);
            let mut options = OpenOptions::new();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(&path)?;
            self.machine.give_to_node(&path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            File::open(self.directory())?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes the prepared files. A file that stays is reported when it is prepared again.
    pub(crate) fn discard(&self) {
        for path in [&self.configuration, &self.kubeconfig] {
            let _ = std::fs::remove_file(prepared(path));
        }
    }

    /// The configuration comes last, because it marks the setup as finished.
    pub(crate) fn commit(&self) -> std::io::Result<()> {
        match std::fs::rename(prepared(&self.kubeconfig), &self.kubeconfig) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        std::fs::rename(prepared(&self.configuration), &self.configuration)?;
        File::open(self.directory())?.sync_all()
    }
}
