//! A real OpenStack on loopback: Keystone, Placement, Glance, Nova with its fake hypervisor,
//! Neutron and Heat. Cinder is a mock. One Python program, `openstack/cloud.py`, runs all services.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use crate::packages::{self, Prefix, output_of};
use crate::ports;
use crate::process::{self, LOOK, ProcessId};
use crate::progress::Progress;

const CONDA: [&str; 3] = ["python=3.14.8", "uv=0.12.21", "rabbitmq-server=4.2.5"];
const REQUIREMENTS: &str = include_str!("openstack/requirements.txt");
const BIND_PORTS: &str = include_str!("openstack/bind_ports.py");
const SCRIPTS: [(&str, &str); 5] = [
    ("hypervisor.py", include_str!("openstack/hypervisor.py")),
    ("volumes.py", include_str!("openstack/volumes.py")),
    ("cloud.py", include_str!("openstack/cloud.py")),
    ("configure.py", include_str!("openstack/configure.py")),
    ("populate.py", include_str!("openstack/populate.py")),
];
const LISTENERS: [&str; 11] = [
    "keystone",
    "placement",
    "glance",
    "nova",
    "neutron",
    "heat",
    "cinder",
    "mariadb",
    "rabbitmq",
    "epmd",
    "erlang",
];
/// Time limit for a start, without the installation.
const START_TIME: Duration = Duration::from_secs(600);

/// The installed programs.
struct Programs {
    conda: Prefix,
    mariadb: Prefix,
    /// The virtual environment with OpenStack.
    python: PathBuf,
}

impl Programs {
    fn get(progress: &Progress) -> anyhow::Result<Self> {
        let conda = packages::conda("openstack-tools", &CONDA, progress)?;
        let mariadb = packages::debian("mariadb", &["mariadb-server"], progress)?;
        let pins = [&CONDA[..], &[REQUIREMENTS, BIND_PORTS]].concat();
        let python = packages::once("openstack", &pins, progress, |into| install(&conda, into))?;
        Ok(Self {
            conda,
            mariadb,
            python: python.join("venv"),
        })
    }

    /// Writes the scripts into a directory, and returns the command that runs them there.
    fn command(&self, directory: &Path, action: &str) -> anyhow::Result<Command> {
        for (name, text) in SCRIPTS {
            fs::write(directory.join(name), text)?;
        }
        let [(_, path), libraries] = self.mariadb.environment();
        let own = [self.python.join("bin"), self.conda.0.join("usr/bin")];
        let path = std::env::join_paths(own.into_iter().chain(std::env::split_paths(&path)))?;
        let mut command = Command::new(self.python.join("bin/python"));
        command.args(["cloud.py", action]).current_dir(directory);
        command.env("PATH", path).envs([libraries]).process_group(0);
        Ok(command)
    }

    /// The directory with the migrated, empty databases.
    fn databases(&self, progress: &Progress) -> anyhow::Result<PathBuf> {
        let migrate = |into: &Path| {
            let scratch = tempfile::tempdir_in(into)?;
            allocate_ports(scratch.path())?;
            output_of(&mut self.command(scratch.path(), "migrate")?)?;
            Ok(fs::rename(
                scratch.path().join("mariadb"),
                into.join("mariadb"),
            )?)
        };
        Ok(
            packages::once("openstack-databases", &[REQUIREMENTS], progress, migrate)?
                .join("mariadb"),
        )
    }
}

fn install(conda: &Prefix, into: &Path) -> anyhow::Result<()> {
    let (uv, venv) = (conda.program("uv")?, into.join("venv"));
    output_of(
        Command::new(&uv)
            .args(["venv", "--python"])
            .arg(conda.program("python")?)
            .arg(&venv),
    )?;
    let mut install = Command::new(&uv);
    install
        .args(["pip", "install", "--no-cache", "--python"])
        .arg(&venv);
    output_of(install.args(REQUIREMENTS.lines()))?;
    // Neutron finds its drivers only by the entry points of installed packages.
    let modules = venv.join("lib/python3.14/site-packages");
    let package = modules.join("bind_ports-1.dist-info");
    fs::create_dir(&package)?;
    fs::write(modules.join("bind_ports.py"), BIND_PORTS)?;
    fs::write(
        package.join("METADATA"),
        "Metadata-Version: 2.1\nName: bind-ports\nVersion: 1\n",
    )?;
    let entry = "[neutron.ml2.mechanism_drivers]\nbind_ports = bind_ports:BindPorts\n";
    Ok(fs::write(package.join("entry_points.txt"), entry)?)
}

/// Writes `ports.json`, and a `clouds.yaml` with the clouds `krake` and `admin`.
fn allocate_ports(directory: &Path) -> anyhow::Result<()> {
    let ports = ports::allocate(directory, LISTENERS.len())?;
    let ports: BTreeMap<&str, u16> = LISTENERS.into_iter().zip(ports).collect();
    let cloud = |name: &str| {
        json!({"region_name": "RegionOne", "auth": {
            "auth_url": format!("http://127.0.0.1:{}/v3", ports["keystone"]),
            "username": name, "password": "secret", "project_name": name,
            "user_domain_name": "Default", "project_domain_name": "Default"}})
    };
    let clouds = json!({"clouds": {"krake": cloud("krake"), "admin": cloud("admin")}});
    process::write_private(
        &directory.join("clouds.yaml"),
        format!("{clouds:#}\n").as_bytes(),
    )?;
    Ok(fs::write(
        directory.join("ports.json"),
        json!(ports).to_string(),
    )?)
}

/// Gets what is missing, and returns the command that runs OpenStack in a directory.
fn prepare(directory: &Path, progress: &Progress) -> anyhow::Result<Command> {
    let programs = Programs::get(progress)?;
    fs::create_dir_all(directory)?;
    if !directory.join("populated").exists() {
        // A first start that was interrupted may have left half of the users.
        let own = directory.join("mariadb");
        if own.exists() {
            fs::remove_dir_all(&own)?;
        }
        output_of(
            Command::new("cp")
                .arg("-R")
                .arg(programs.databases(progress)?)
                .arg(own),
        )?;
        allocate_ports(directory)?;
    }
    if directory.join("ready").exists() {
        fs::remove_file(directory.join("ready"))?;
    }
    programs.command(directory, "run")
}

/// Kills OpenStack if its start fails or is cancelled.
struct Starting(Vec<ProcessId>);

impl Drop for Starting {
    fn drop(&mut self) {
        process::kill_blocking(&self.0);
    }
}

/// Starts OpenStack in a directory of its own, with the data that the directory has, and waits
/// until it can start machines. All services end with the processes that are returned.
///
/// # Errors
/// When its programs cannot be installed, or a service does not start.
pub async fn start(
    directory: &Path,
    progress: &Progress,
) -> anyhow::Result<Vec<(String, ProcessId)>> {
    let (own, shown) = (std::path::absolute(directory)?, progress.clone());
    let command = tokio::task::spawn_blocking(move || prepare(&own, &shown)).await?;
    let command = command.context("cannot prepare OpenStack")?;
    progress.line("starting OpenStack, which takes a minute or two …");
    let log = directory.join("cloud.log");
    let cloud = process::detach(command, Stdio::null(), &log)?;
    let (mut starting, begun) = (Starting(vec![cloud]), tokio::time::Instant::now());
    while !directory.join("ready").exists() {
        ensure!(
            cloud.is_alive() && begun.elapsed() < START_TIME,
            "OpenStack did not start. The end of {}:\n{}",
            log.display(),
            process::tail(&log, 15)
        );
        tokio::time::sleep(LOOK).await;
    }
    starting.0.clear();
    Ok(vec![("openstack".to_owned(), cloud)])
}

/// The entry of `[[backends]]` for the OpenStack in a directory, without its `name`.
pub fn backend(directory: &Path) -> toml::Table {
    let clouds_file = directory.join("clouds.yaml").display().to_string();
    toml::toml! {
        kind = "openstack"
        clouds_file = clouds_file
        cloud = "krake"
        network = "private"
        heat_stack_namespaces = ["default"]
        images = { "debian-12" = "debian-12" }
    }
}
