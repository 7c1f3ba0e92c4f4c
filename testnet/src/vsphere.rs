//! A vCenter: VMware's simulator from govmomi, with the template `debian-12`. No guest runs, and
//! the simulator forgets its machines when it ends.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::bail;
use reqwest::Method;
use serde_json::Value;

use crate::packages;
use crate::process::{self, ProcessId};
use crate::progress::Progress;

const SOURCES: [(&str, &str); 5] = [
    ("go.mod", include_str!("../vsphere/go.mod")),
    ("go.sum", include_str!("../vsphere/go.sum")),
    ("main.go", include_str!("../vsphere/main.go")),
    ("control.go", include_str!("../vsphere/control.go")),
    ("disk.go", include_str!("../vsphere/disk.go")),
];
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// The simulator's program. The first call on a machine builds it, which takes about a minute.
fn program(progress: &Progress) -> anyhow::Result<PathBuf> {
    Ok(packages::go("vcsim", &SOURCES, &[("vcsim", ".")], progress)?.join("vcsim"))
}

/// Starts the simulator, and waits until it answers. Its certificate, password, identity and
/// machines are the same at each start in one directory.
///
/// # Errors
/// When it cannot be built, or does not start.
pub async fn start(
    directory: &Path,
    port: u16,
    progress: &Progress,
) -> anyhow::Result<Vec<(String, ProcessId)>> {
    let progress = progress.clone();
    let program = tokio::task::spawn_blocking(move || program(&progress)).await??;
    let (directory, file) = (std::path::absolute(directory)?, |name| directory.join(name));
    let datastores = directory.join("datastores");
    if datastores.exists() {
        std::fs::remove_dir_all(&datastores)?;
    }
    std::fs::create_dir_all(&datastores)?;
    if !file("password").exists() {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        process::write_private(&file("key.pem"), own.signing_key.serialize_pem().as_bytes())?;
        std::fs::write(file("cert.pem"), own.cert.pem())?;
        let password = uuid::Uuid::new_v4().to_string();
        process::write_private(&file("password"), password.as_bytes())?;
    }
    let (arguments, log) = (
        [directory.display().to_string(), port.to_string()],
        file("vcsim.log"),
    );
    let environment = [("TMPDIR", &*datastores.to_string_lossy())];
    let simulator = process::spawn_detached(&program, &arguments, &environment, &log)?;
    let begun = Instant::now();
    while let Err(error) = inventory(&directory, port).await {
        if !simulator.is_alive() || begun.elapsed() > TIME_LIMIT {
            process::kill_now(&[simulator]).await;
            bail!(
                "the vCenter simulator did not start: {error:#}\n{}",
                process::tail(&log, 10)
            );
        }
        tokio::time::sleep(process::look_among(1)).await;
    }
    Ok(vec![("vcsim".to_owned(), simulator)])
}

/// The entry of `[[backends]]` for the simulator, without `name`.
pub fn backend(directory: &Path, port: u16) -> toml::Table {
    let url = format!("https://127.0.0.1:{port}");
    let [password, ca] =
        ["password", "cert.pem"].map(|name| directory.join(name).display().to_string());
    toml::toml! {
        kind = "vsphere"
        url = url
        username = "krake"
        password_file = password
        ca_file = ca
        folder = "/DC0/vm/krake"
        resource_pool = "/DC0/host/DC0_C0/Resources"
        datastore = "/DC0/datastore/LocalDS_0"
        subnets = ["127.77.0.0/16", "127.78.0.0/16", "10.78.0.0/24"]
        cpu = 1024
        memory = "2Ti"
        images = { "debian-12" = "/DC0/vm/debian-12" }
    }
}

async fn request(
    directory: &Path,
    port: u16,
    method: Method,
    path: &str,
) -> anyhow::Result<reqwest::Response> {
    let certificate = reqwest::Certificate::from_pem(&std::fs::read(directory.join("cert.pem"))?)?;
    let client = reqwest::Client::builder().no_proxy().timeout(TIME_LIMIT);
    let client = client.tls_certs_only([certificate]).build()?;
    let request = client.request(method, format!("https://127.0.0.1:{port}/testnet/{path}"));
    Ok(request.send().await?.error_for_status()?)
}

/// What drivers have made: `machines` (each with `name`, `power`, its size and its guestinfo), and
/// the names of `folders` and `pools`. `marks` has the attribute of each folder, and `requests`
/// counts the calls of each method of the API.
///
/// # Errors
/// When the simulator does not answer.
pub async fn inventory(directory: &Path, port: u16) -> anyhow::Result<Value> {
    Ok(request(directory, port, Method::GET, "inventory")
        .await?
        .json()
        .await?)
}

/// Acts behind the drivers' backs. The actions are:
///
/// - `machine?name=PREFIX` powers machines off, and with `&destroy` removes them. With
///   `&runtime.powerState=`, `&runtime.connectionState=` or `&guest.ipAddress=` it sets only these.
/// - `erase?name=FOLDER` empties the mark's attribute of the folders with that name.
/// - `faults?…` replaces all faults: `delay=2s` (with `of=METHOD` for one method),
///   `page=OBJECTS`, `no-room=METHOD`, `no-host=METHOD` and `drop-sessions`. `clone-at=PERCENT`
///   holds clones there. `long-values` lifts the limit of 255 characters for an attribute.
///
/// # Errors
/// When the simulator does not answer.
pub async fn act(directory: &Path, port: u16, action: &str) -> anyhow::Result<()> {
    request(directory, port, Method::POST, action)
        .await
        .map(drop)
}
