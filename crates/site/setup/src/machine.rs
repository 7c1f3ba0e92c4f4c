//! The machine that will run the node: its user, its disk and its ports.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use krake_config::Config;
use krake_config::sources::SYSTEM_FILE;
use nix::sys::statvfs::statvfs;
use nix::unistd::{Gid, Uid, User, getgroups, setegid, seteuid, setgroups};

const USER: &str = "krake";
const SYSTEM_DATA: &str = "/var/lib/krake";
/// Where krakectl looks for the node of its machine.
pub(crate) const SYSTEM_SOCKET: &str = "/run/krake/api.sock";
/// The room that a node needs to start.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// A machine has one node of the system, which runs as the user `krake`. A node with another
/// configuration file belongs to the user who sets it up.
pub(crate) struct Machine {
    system_user: Option<User>,
    pub(crate) default_data_directory: PathBuf,
}

/// While it exists, the process has the rights of the node's user.
pub(crate) struct AsNode(Option<(Gid, Vec<Gid>)>);

impl Drop for AsNode {
    fn drop(&mut self) {
        if let Some((group, groups)) = &self.0 {
            // If this fails, the next step reports that it has no permission.
            let _ = seteuid(Uid::from_raw(0))
                .and_then(|()| setegid(*group))
                .and_then(|()| setgroups(groups));
        }
    }
}

impl Machine {
    pub(crate) fn of(configuration: &Path) -> anyhow::Result<Self> {
        if configuration != Path::new(SYSTEM_FILE) {
            return Ok(Self {
                system_user: None,
                default_data_directory: configuration.with_file_name("krake-data"),
            });
        }
        ensure!(
            Uid::effective().is_root(),
            "only root can write {SYSTEM_FILE}: run `sudo krake-node setup`, or set up a node of your own with --config FILE"
        );
        let user = User::from_name(USER)?.with_context(|| {
            format!(
                "there is no user {USER}: install the package, or run `useradd --system --home-dir {SYSTEM_DATA} --shell /usr/sbin/nologin {USER}`"
            )
        })?;
        Ok(Self {
            system_user: Some(user),
            default_data_directory: SYSTEM_DATA.into(),
        })
    }

    pub(crate) const fn is_system(&self) -> bool {
        self.system_user.is_some()
    }

    pub(crate) fn act_as_node(&self) -> anyhow::Result<AsNode> {
        let Some(user) = &self.system_user else {
            return Ok(AsNode(None));
        };
        let before = AsNode(Some((Gid::effective(), getgroups()?)));
        setgroups(&[user.gid])
            .and_then(|()| setegid(user.gid))
            .and_then(|()| seteuid(user.uid))
            .with_context(|| format!("cannot act as the user {USER}"))?;
        Ok(before)
    }

    pub(crate) fn give_to_node(&self, path: &Path) -> std::io::Result<()> {
        self.system_user.as_ref().map_or(Ok(()), |user| {
            std::os::unix::fs::lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
        })
    }

    /// The absolute path of a file that the node will be able to read.
    pub(crate) fn readable(&self, path: &str) -> anyhow::Result<String> {
        let path = std::path::absolute(path)?;
        let shown = path.display().to_string();
        let is_hidden = ["/home", "/root", "/tmp"].map(|hidden| path.starts_with(hidden));
        if self.is_system() && is_hidden.contains(&true) {
            bail!("the service cannot see {shown}: move it to /etc/krake");
        }
        let _as_node = self.act_as_node()?;
        match std::fs::File::open(&path) {
            Ok(_) => Ok(shown),
            Err(error) if self.is_system() && error.kind() == ErrorKind::PermissionDenied => {
                bail!("the user {USER} cannot read {shown}: `chown {USER}` it")
            }
            Err(error) => bail!("cannot read {shown}: {error}"),
        }
    }

    pub(crate) fn check_data_directory(&self, path: &Path) -> anyhow::Result<()> {
        let shown = path.display();
        ensure!(
            !self.is_system() || path == self.default_data_directory,
            "the service can only write to {SYSTEM_DATA}: mount the disk there instead of using {shown}"
        );
        ensure!(
            !has_membership(path),
            "the data directory {shown} already belongs to a federation, and nothing was changed. To run that site, put its configuration back. To set up a new one, move the directory away"
        );
        let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
        let disk = statvfs(existing).with_context(|| format!("cannot examine {shown}"))?;
        ensure!(
            disk.blocks_available().saturating_mul(disk.fragment_size()) >= FREE_BYTES_MIN,
            "the disk of {shown} is full: free {} MiB or more, and run krake-node setup again",
            FREE_BYTES_MIN >> 20
        );
        Ok(())
    }

    /// Files that are already there keep their owner.
    pub(crate) fn create_data_directory(&self, path: &Path) -> anyhow::Result<()> {
        let create = || {
            let mut builder = std::fs::DirBuilder::new();
            builder.recursive(true).mode(0o700).create(path)?;
            match std::fs::read_dir(path)?.next() {
                None => self.give_to_node(path),
                Some(_) => Ok(()),
            }
        };
        create().with_context(|| format!("cannot create {}", path.display()))
    }
}

fn has_membership(data_directory: &Path) -> bool {
    data_directory.join("membership").exists()
}

/// Whether the node of a configuration has founded or joined a federation.
pub(crate) fn is_member(config: &Config) -> bool {
    has_membership(&config.node.data_dir)
}

/// Checks that the node could listen for other nodes.
pub(crate) fn check_peer_ports(config: &Config) -> anyhow::Result<()> {
    for address in &config.peers.listen {
        let at: SocketAddr = address.parse()?;
        let bound = TcpListener::bind(at).and_then(|_| UdpSocket::bind(at));
        bound.map_err(|error| {
            anyhow!(
                "cannot listen at {at}: {error}. Stop the process that has the port (`ss -tulpn` names it), or give another port"
            )
        })?;
    }
    Ok(())
}

/// Checks that the node could serve its API.
pub(crate) fn check_api(config: &Config) -> anyhow::Result<()> {
    for address in &config.api.listen {
        TcpListener::bind(address).map_err(|error| {
            anyhow!(
                "the API cannot listen at {address}: {error}. Stop the process that has the port (`ss -tlpn` names it), or choose another one: --set 'api.listen=[\"127.0.0.1:PORT\"]'"
            )
        })?;
    }
    let socket = config.socket_path();
    std::os::unix::net::SocketAddr::from_pathname(&socket).map_err(|_| {
        anyhow!(
            "{} is too long for a socket: give a shorter --data-dir, or --set api.socket=PATH",
            socket.display()
        )
    })?;
    Ok(())
}
