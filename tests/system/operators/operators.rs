//! The three operators, as one process beside a site's cluster.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use krake_testnet::packages::{installed_or_conda, once, output_of};
use krake_testnet::process::tail;
use krake_testnet::progress::Progress;
use krake_tests::Site;

const SOURCES: [(&str, &str); 4] = [
    ("build.sh", include_str!("build.sh")),
    ("go.mod", include_str!("programs/go.mod")),
    ("go.sum", include_str!("programs/go.sum")),
    ("main.go", include_str!("programs/main.go")),
];
/// Lines of the operators' log that a failing test shows.
const LINES_SHOWN: usize = 20;

/// The directory with the binary `operators`, and with the manifests in `kinds` and `webhooks`.
pub(crate) fn built() -> PathBuf {
    let progress = Progress::default();
    let build = |into: &Path| {
        for (file, text) in SOURCES {
            std::fs::write(into.join(file), text)?;
        }
        let go = installed_or_conda("go", "go-nocgo", &progress)?;
        let mut bash = Command::new("bash");
        bash.arg("build.sh").arg(go).current_dir(into);
        output_of(bash.stdin(Stdio::null())).map(drop)
    };
    once(
        "operators",
        &SOURCES.map(|(_, text)| text),
        &progress,
        build,
    )
    .unwrap()
}

/// Dropping it kills the process.
pub(crate) struct Operators {
    process: Child,
    log: PathBuf,
}

impl Operators {
    /// Installs the kinds in the site's cluster, and waits until their webhooks answer.
    pub(crate) fn install(built: &Path, site: &Site) -> Self {
        let directory = site.kubeconfig.parent().unwrap();
        let log = directory.join("operators.log");
        let process = Command::new(built.join("operators"))
            .current_dir(built)
            .env("KUBECONFIG", &site.kubeconfig)
            // The webhooks' certificates go with the testnet.
            .env("TMPDIR", directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let mut operators = Self { process, log };
        let mut said = BufReader::new(operators.process.stdout.as_mut().unwrap()).lines();
        assert_eq!(said.next().transpose().unwrap().as_deref(), Some("ready"));
        operators
    }
}

impl Drop for Operators {
    #[allow(clippy::print_stderr, reason = "a failing test shows the log")]
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
        if std::thread::panicking() {
            eprintln!("--- log of the operators\n{}", tail(&self.log, LINES_SHOWN));
        }
    }
}
