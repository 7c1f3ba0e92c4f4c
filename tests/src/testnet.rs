//! A running testnet, and the commands that tests run on it.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use krake_catalog_client::Endpoint;
use krake_testnet::packages::installed_or_conda;
use krake_testnet::process::ProcessId;
use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::{Value, json};

/// The least time between two checks of a state that is waited for.
const LOOK: Duration = Duration::from_millis(50);
/// The most time between two such checks.
const LOOK_MAX: Duration = Duration::from_millis(400);
/// The most applications whose status a failing test shows.
const SHOWN_APPLICATIONS: usize = 6;
/// Time between two checks of a program that should end soon.
const LOOK_AT_PROGRAM: Duration = Duration::from_millis(10);

/// A site, as `krake-testnet up -o json` describes it.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub struct Site(krake_testnet::Site);

impl std::ops::Deref for Site {
    type Target = krake_testnet::Site;

    fn deref(&self) -> &krake_testnet::Site {
        &self.0
    }
}

#[derive(Debug, Deserialize)]
struct Up {
    dashboard: Option<String>,
    dir: PathBuf,
    sites: Vec<Site>,
}

impl Up {
    fn in_directory(
        directory: &Path,
        program: &Path,
        library: Option<&Path>,
        arguments: &[&str],
    ) -> Self {
        // Gateways double the processes, so only the tests that ask for them get them.
        let is_own = program.parent() == Some(programs()) && !arguments.contains(&"--no-gateways");
        let output = Command::new(program)
            .envs(library.map(|library| ("LD_PRELOAD", library)))
            .args(["up", "--detach", "-o", "json", "--dir"])
            .arg(directory)
            .args(is_own.then_some("--no-gateways"))
            .args(arguments)
            .output()
            .expect("krake-testnet can be started");
        assert!(
            output.status.success(),
            "the testnet does not start: {}",
            text(&output)
        );
        serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("`up -o json`: {error}: {}", text(&output)))
    }
}

/// Gives the servers of a stopped testnet other ports, and tells each node those of the others.
fn set_ports(directory: &Path, ports: &[u16]) {
    let directory = Directory::new(directory).expect("the directory");
    let changed = directory.update(|state| {
        for (site, ports) in state.sites.iter_mut().zip(ports.as_chunks::<3>().0) {
            (site.api_port, site.peer_port, site.cluster_port) = (ports[0], ports[1], ports[2]);
            let contact = format!("peers.contacts.{}", site.profile.name);
            let address = format!("127.0.0.1:{}", site.peer_port);
            state.settings.insert(contact, address);
        }
        Ok(())
    });
    changed.expect("the testnet's state can be changed");
}

/// Compiles a library that sets the clock to ten minutes after the last change of a file.
fn clock_after(scratch: &Path, file: &Path) -> PathBuf {
    let changed = file.metadata().and_then(|file| file.modified());
    let then = changed.expect("the file's time") + Duration::from_secs(600);
    let ahead = match then.elapsed() {
        Ok(passed) => format!("-{}", passed.as_secs()),
        Err(future) => future.duration().as_secs().to_string(),
    };
    // Tests share their environment, so the library has to bring its own offset.
    let offset = format!(r#"void set_offset(void) {{ setenv("CLOCK_AHEAD", "{ahead}", 1); }}"#);
    let clock = include_str!("clock_ahead.c");
    let text = format!("{clock}__attribute__((constructor)) static {offset}\n");
    let source = scratch.join("clock.c");
    std::fs::write(&source, text).expect("the file can be written");
    // An absolute path takes the place of a name in `src`.
    library(scratch, &source.to_string_lossy())
}

/// A federation on this machine. Dropping it stops everything.
#[derive(Debug)]
pub struct Testnet {
    program: PathBuf,
    library: Option<PathBuf>,
    up: Up,
    _scratch: tempfile::TempDir,
}

/// The directory of the programs that were built with the same profile as this test.
fn programs() -> &'static Path {
    static PROGRAMS: OnceLock<PathBuf> = OnceLock::new();
    PROGRAMS.get_or_init(|| {
        let own = std::env::current_exe().expect("the path of this program");
        let directory = krake_testnet::programs::profile_directory(&own);
        let directory = directory.expect("a directory").to_owned();
        let mut build = krake_testnet::programs::cargo();
        build
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .args(["build", "--quiet", "--locked"])
            .args(["--bin=krake-node", "--bin=krakectl", "--bin=krake-testnet"]);
        let profile = directory.file_name().and_then(std::ffi::OsStr::to_str);
        if let Some(profile) = profile.filter(|profile| *profile != "debug") {
            build.args(["--profile", profile]);
        }
        let built = build.status().expect("cargo can be started");
        assert!(built.success(), "the programs could not be built");
        directory
    })
}

/// The path of a built program.
pub fn program(name: &str) -> PathBuf {
    programs().join(name)
}

/// The path of curl, for system tests.
pub fn curl() -> PathBuf {
    installed_or_conda("curl", "curl", &Progress::default()).expect("curl")
}

/// Compiles `src/NAME.c` into a library that is preloaded into programs, see
/// [`Testnet::up_preloaded`].
pub fn library(scratch: &Path, name: &str) -> PathBuf {
    let library = scratch.join(name).with_extension("so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(name);
    let compiler = std::env::var_os("CC").unwrap_or_else(|| "cc".into());
    let built = Command::new(compiler)
        .args(["-std=gnu23", "-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source.with_extension("c"))
        .output()
        .expect("a C compiler can be started");
    succeeded(&built);
    library
}

/// The output of a program, which must have succeeded.
pub fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(output));
    text(output)
}

/// Asserts that a program failed, and that its output contains all of `says`.
pub fn refused(output: &Output, says: &[&str]) {
    let text = text(output);
    assert!(!output.status.success(), "{text}");
    for says in says {
        assert!(text.contains(says), "`{says}` is not in: {text}");
    }
}

/// The output of a program as text, for messages.
fn text(output: &Output) -> String {
    format!(
        "{}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

impl Testnet {
    /// Starts a federation with `krake-testnet up --detach -o json` and these arguments.
    pub fn up(arguments: &[&str]) -> Self {
        Self::up_from(programs(), arguments)
    }

    /// Like [`Self::up`], with two shards. Use it unless the test is about shards or their leaders.
    pub fn small(arguments: &[&str]) -> Self {
        Self::up(&[arguments, &["--shards=2"]].concat())
    }

    /// Like [`Self::up`], with the programs of another build in this directory.
    pub fn up_from(programs: &Path, arguments: &[&str]) -> Self {
        Self::start(&programs.join("krake-testnet"), None, arguments)
    }

    /// Like [`Self::up`], with this library preloaded into every program (ld.so(8), `LD_PRELOAD`).
    pub fn up_preloaded(library: &Path, arguments: &[&str]) -> Self {
        Self::start(&program("krake-testnet"), Some(library), arguments)
    }

    fn start(program: &Path, library: Option<&Path>, arguments: &[&str]) -> Self {
        let scratch = tempfile::tempdir().expect("a directory for the testnet");
        let directory = scratch.path().join("net");
        Self {
            program: program.to_owned(),
            library: library.map(Path::to_owned),
            up: Up::in_directory(&directory, program, library, arguments),
            _scratch: scratch,
        }
    }

    /// Starts the federation in a file that [`Self::store`] wrote.
    pub fn up_stored(file: &Path) -> Self {
        Self::open(file, false)
    }

    /// Like [`Self::up_stored`], but the clock of the testnet's processes continues from the time
    /// at which it was stored. The test and its clients keep the real time.
    pub fn up_stored_at_its_time(file: &Path) -> Self {
        Self::open(file, true)
    }

    /// Unpacks a stored testnet into `directory/net`.
    pub fn unpack(file: &Path, directory: &Path) {
        let (packed, mut archive) = (std::fs::read(file).expect("the file"), Vec::new());
        lzma_rs::xz_decompress(&mut &packed[..], &mut archive).expect("the file is compressed");
        let unpacked = tar::Archive::new(&archive[..]).unpack(directory);
        unpacked.expect("the file is an archive");
    }

    fn open(file: &Path, sets_clock: bool) -> Self {
        let scratch = tempfile::tempdir().expect("a directory for the testnet");
        Self::unpack(file, scratch.path());
        let directory = scratch.path().join("net");
        let program = program("krake-testnet");
        let library =
            sets_clock.then(|| clock_after(scratch.path(), &directory.join("state.json")));
        let stored = Directory::new(&directory).expect("the directory");
        let stored = stored.update(|state| {
            // The start gives the gateways new ports.
            state.sites.iter_mut().for_each(|site| site.gateway = None);
            Ok((state.sites.len(), state.gateways == Some(true)))
        });
        let (sites, has_gateways) = stored.expect("the stored testnet");
        let ports = krake_testnet::ports::allocate(&directory, 3 * sites).expect("free ports");
        set_ports(&directory, &ports);
        let gateways = has_gateways.then_some("--gateways");
        Self {
            up: Up::in_directory(
                &directory,
                &program,
                library.as_deref(),
                gateways.as_slice(),
            ),
            program,
            library,
            _scratch: scratch,
        }
    }

    /// Stops the testnet and starts it again with its data, and with these ports if there are any:
    /// three for each site.
    pub fn start_again(&mut self, ports: &[u16]) {
        self.run(&["down"]);
        set_ports(&self.up.dir, ports);
        self.up = Up::in_directory(&self.up.dir, &self.program, self.library.as_deref(), &[]);
    }

    /// Stops the testnet, and writes its directory to a file for [`Self::up_stored`].
    pub fn store(self, file: &Path) {
        self.run(&["down"]);
        let scratch = self.up.dir.parent().expect("a directory");
        // The catalog's files are mostly zeros, which need no room on disk.
        let mut tar = Command::new("tar");
        tar.args([
            "--exclude=*.log",
            "--sparse",
            "--hole-detection=raw",
            "-cJf",
        ])
        .args([file, Path::new("-C"), scratch, Path::new("net")])
        .env("XZ_OPT", "-9e");
        succeeded(&tar.output().expect("tar can be started"));
    }

    /// The directory of the testnet.
    pub fn directory(&self) -> &Path {
        &self.up.dir
    }

    /// The file with the federation's recovery key. For a stored federation of an older release,
    /// `upgrade finish` writes it.
    pub fn recovery_key_file(&self) -> PathBuf {
        let directory = krake_testnet::state::Directory::new(self.directory());
        directory.expect("an absolute path").recovery_key_file()
    }

    /// The link to the dashboard that `up` has printed.
    pub fn dashboard(&self) -> Option<&str> {
        self.up.dashboard.as_deref()
    }

    /// The sites of the testnet.
    pub fn sites(&self) -> &[Site] {
        &self.up.sites
    }

    /// The site with this name.
    pub fn site(&self, name: &str) -> &Site {
        let found = self.up.sites.iter().find(|site| site.name == name);
        found.unwrap_or_else(|| panic!("the testnet has no site {name}"))
    }

    /// A command for `krake-testnet` with `arguments` on this testnet.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .envs(self.library.iter().map(|library| ("LD_PRELOAD", library)))
            .arg("--dir")
            .arg(&self.up.dir)
            .args(arguments);
        command
    }

    /// Runs `krake-testnet` with `arguments` on this testnet. It must succeed.
    pub fn run(&self, arguments: &[&str]) {
        let output = self.command(arguments).output();
        let output = output.expect("krake-testnet can be started");
        assert!(
            output.status.success(),
            "krake-testnet {}: {}",
            arguments.join(" "),
            text(&output)
        );
    }

    /// Freezes the cluster of a site, so that calls to it hang. `chaos kill` ends that.
    pub fn freeze_cluster(&self, site: &str) {
        self.signal_cluster(site, Signal::SIGSTOP);
    }

    /// Lets a frozen cluster continue.
    pub fn thaw_cluster(&self, site: &str) {
        self.signal_cluster(site, Signal::SIGCONT);
    }

    /// Kills only the gateway of a site. `chaos restart` starts it again.
    pub fn kill_gateway(&self, site: &str) {
        let directory = Directory::new(&self.up.dir).expect("the directory");
        let state = directory.require().expect("the testnet's state");
        let process = state.site(site).expect("the site").gateway_process();
        assert!(process.expect("a gateway").signal(Signal::SIGKILL));
    }

    /// Restarts the gateway of a site as an upgrade does, and returns the old process.
    pub fn restart_gateway(&self, site: &str) -> krake_testnet::process::ProcessId {
        let directory = Directory::new(&self.up.dir).expect("the directory");
        let state = directory.require().expect("the testnet's state");
        let node = program("krake-node");
        let mut command = match state.host(site) {
            Some(host) => host.command(&node).expect("the testnet runs"),
            None => Command::new(node),
        };
        command.arg("--config").arg(directory.gateway_config(site));
        let limit = Duration::from_secs(90);
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| run_within(command.args(["gateway", "--restart"]), limit));
            wait_for("the next gateway is started", limit, || {
                let started = self.command(&["chaos", "restart", site]).output().ok()?;
                (started.status.success() || restart.is_finished()).then_some(())
            });
            succeeded(&restart.join().expect("the restart ends"));
        });
        let old = state.site(site).expect("the site").gateway_process();
        old.expect("a gateway")
    }

    fn signal_cluster(&self, site: &str, signal: Signal) {
        let directory = Directory::new(&self.up.dir).expect("the directory");
        let state = directory.require().expect("the testnet's state");
        for process in state.site(site).expect("the site").cluster_alive() {
            process.signal(signal);
        }
    }

    /// Runs `krakectl` with the testnet's context and `arguments`.
    pub fn krakectl(&self, arguments: &[&str]) -> Output {
        let servers: Vec<&str> = self.sites().iter().map(|site| site.api.as_str()).collect();
        Command::new(programs().join("krakectl"))
            .arg("--server")
            .arg(servers.join(","))
            .arg("--token-file")
            .arg(&self.sites()[0].token_file)
            .args(arguments)
            .env("KRAKE_RECOVERY_FILE", self.recovery_key_file())
            .output()
            .expect("krakectl can be started")
    }

    /// A line for each application, as the first node that answers sees it. Those that do not run
    /// come first.
    fn states(&self) -> String {
        let mut sites = self.up.sites.iter();
        let list = sites.find_map(|site| site.get(&["applications", "-A"]));
        let list = list.unwrap_or_default();
        let mut apps: Vec<&Value> = list["items"].as_array().into_iter().flatten().collect();
        apps.sort_by_key(|app| app["status"]["phase"] == "Running");
        let lines = apps.into_iter().take(SHOWN_APPLICATIONS).map(|app| {
            let (name, status) = (&app["metadata"]["name"], &app["status"]);
            let conditions = status["conditions"].as_array().into_iter().flatten();
            let messages: Value = conditions.map(|one| one["message"].clone()).collect();
            format!("{name} {} {messages} {}", status["phase"], status["copies"])
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Testnet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln_block("applications", &self.states());
            for site in &self.up.sites {
                let log = std::fs::read_to_string(&site.log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().rev().take(30).collect();
                let tail: Vec<&str> = lines.into_iter().rev().collect();
                eprintln_block(&format!("log of {}", site.name), &tail.join("\n"));
            }
        }
        let stopped = self.command(&["down", "--purge"]).output();
        if !std::thread::panicking() {
            let output = stopped.expect("krake-testnet can be started");
            assert!(
                output.status.success(),
                "the testnet does not stop: {}",
                text(&output)
            );
        }
    }
}

#[allow(clippy::print_stderr, reason = "a failing test shows the nodes' logs")]
pub(crate) fn eprintln_block(title: &str, text: &str) {
    eprintln!("--- {title}\n{text}");
}

impl Site {
    /// The admin token.
    pub fn token(&self) -> String {
        let text = std::fs::read_to_string(&self.token_file).expect("the token file");
        text.trim().to_owned()
    }

    /// Host and port of the node's API.
    pub fn api_address(&self) -> &str {
        self.api.trim_start_matches("http://")
    }

    /// The address of the node's catalog protocol.
    pub fn catalog_endpoint(&self) -> Endpoint {
        Endpoint::Tcp {
            address: self.api_address().to_owned(),
            token: self.token(),
        }
    }

    /// Runs `krake-node` with the site's configuration. It must end within `limit`.
    pub fn node(&self, arguments: &[&str], limit: Duration) -> Output {
        let site = self.data_dir.parent().expect("the site's directory");
        let mut node = Command::new(program("krake-node"));
        node.arg("--config")
            .arg(site.join("node.toml"))
            .args(arguments);
        run_within(&mut node, limit)
    }
}

/// Sends a signal to a process that must exist.
pub fn signal(pid: u32, signal: Signal) {
    let sent = ProcessId::of(pid).is_some_and(|process| process.signal(signal));
    assert!(sent, "there is no process {pid}");
}

/// An application that fits no site, so it only exists in the catalog.
pub fn unplaceable_app(name: &str) -> Value {
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"placement": {"require": ["site is nowhere"]}, "source": {"manifests": [
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {}},
        ]}},
    })
}

/// Runs a program that should end by itself. After `limit` it is killed, and the test fails.
pub fn run_within(command: &mut Command, limit: Duration) -> Output {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program can be started");
    let begun = Instant::now();
    while child.try_wait().expect("the program's state").is_none() {
        if begun.elapsed() > limit {
            child.kill().expect("the program can be killed");
            let said = text(&child.wait_with_output().expect("the program ends"));
            panic!("{command:?} does not end. It said:\n{said}");
        }
        std::thread::sleep(LOOK_AT_PROGRAM);
    }
    child.wait_with_output().expect("the program ends")
}

/// Calls `look` until it returns a value. After `limit` the test fails, and names `what`.
///
/// This polls. To wait for an object of a node, use [`Site::watch`].
pub fn wait_for<T>(what: &str, limit: Duration, look: impl FnMut() -> Option<T>) -> T {
    // A check that starts a program must leave the processor to what it waits for.
    wait_with(what, limit, look, |took| {
        std::thread::sleep((took * 4).clamp(LOOK, LOOK_MAX));
    })
}

/// Like [`wait_for`]. Between two checks, it calls `pause` with the duration of the last one.
pub(crate) fn wait_with<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Option<T>,
    pause: impl Fn(Duration),
) -> T {
    let start = Instant::now();
    loop {
        let begun = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        assert!(
            start.elapsed() < limit,
            "waited {} s for: {what}",
            limit.as_secs()
        );
        pause(begun.elapsed());
    }
}

/// Calls `ask` up to ten times a second while `work` runs, and asserts that no call has failed.
pub fn while_asking(ask: impl Fn() -> Result<(), String> + Sync, work: impl FnOnce()) {
    let (working, ended) = std::sync::mpsc::channel::<()>();
    let (ask, mut answers) = (&ask, Vec::new());
    std::thread::scope(|scope| {
        // Dropped also when the test fails, which ends the client.
        let _working = working;
        let answers = &mut answers;
        scope.spawn(move || {
            let (first, mut begun) = (Instant::now(), Instant::now());
            let pause = |begun: Instant| Duration::from_millis(100).saturating_sub(begun.elapsed());
            while ended.recv_timeout(pause(begun))
                == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                begun = Instant::now();
                answers.push(ask().map_err(|why| format!("after {:.1?}: {why}", first.elapsed())));
            }
        });
        work();
    });
    let failed: Vec<&String> = answers
        .iter()
        .filter_map(|answer| answer.as_ref().err())
        .collect();
    assert!(
        answers.len() > 10 && failed.is_empty(),
        "of {} calls, these failed: {failed:#?}",
        answers.len()
    );
}
