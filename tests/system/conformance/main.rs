//! Kubernetes' own conformance tests, at a node of a federation with real containers.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
#![allow(clippy::print_stderr, reason = "a mismatch shows the test's log")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use krake_testnet::packages::{installed_or_conda, once, output_of};
use krake_testnet::process::tail;
use krake_testnet::progress::Progress;
use krake_tests::{Site, Testnet, kubectl};
use parking_lot::Mutex;

const EXPECTED: &str = include_str!("expected.txt");
const BUILD: &str = include_str!("build.sh");
const IMAGES: &str = include_str!("images.sh");
const SOURCES: [(&str, &str); 3] = [
    ("go.mod", include_str!("programs/go.mod")),
    ("go.sum", include_str!("programs/go.sum")),
    (
        "conformance_test.go",
        include_str!("programs/conformance_test.go"),
    ),
];
/// The result of a test that passes. Any other text is the reason for a failure.
const PASS: &str = "pass";
/// Tests that run at once. They mostly wait, so two cores are enough for these.
const AT_ONCE: usize = 10;
/// Time limit for a test that is expected to pass. Some wait for two runs of a CronJob.
const PASSES_WITHIN: &str = "300s";
/// Time limit for an intended failure. Many would wait for five minutes or more.
const FAILS_WITHIN: &str = "45s";
/// Lines of a log that a mismatch shows. They include the failed assertion.
const LINES_SHOWN: usize = 40;

/// The name and the expected result of each test.
fn expected() -> Vec<(&'static str, &'static str)> {
    let lines = EXPECTED.lines().filter(|line| !line.starts_with('#'));
    let case = |line: &'static str| line.split_once(" => ").expect("NAME => RESULT");
    lines.map(case).collect()
}

fn bash(script: &str, directory: &Path, arguments: &[PathBuf]) -> anyhow::Result<()> {
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"]).args(arguments);
    output_of(bash.current_dir(directory).stdin(Stdio::null())).map(drop)
}

/// The directory with `conformance.test` and `agnhost`.
fn programs() -> PathBuf {
    let progress = Progress::default();
    let build = |into: &Path| {
        for (file, text) in SOURCES {
            std::fs::write(into.join(file), text)?;
        }
        let go = installed_or_conda("go", "go-nocgo", &progress)?;
        bash(BUILD, into, &[go])
    };
    let pins = [&SOURCES.map(|(_, text)| text)[..], &[BUILD]].concat();
    once("conformance", &pins, &progress, build).unwrap()
}

/// The directory with `images.tar` and `registries.yaml`. The images extend the site's busybox.
fn images(programs: &Path, site: &Site) -> PathBuf {
    let busybox = site.kubeconfig.with_file_name("image.tar");
    let build = |into: &Path| bash(IMAGES, into, &[busybox, programs.join("agnhost")]);
    let pins = [SOURCES[0].1, IMAGES];
    once("conformance-images", &pins, &Progress::default(), build).unwrap()
}

/// A regular expression that matches this text.
fn escaped(text: &str) -> String {
    let escape = |letter: char| [letter.is_ascii_punctuation().then_some('\\'), Some(letter)];
    text.chars().flat_map(escape).flatten().collect()
}

struct Runner {
    programs: PathBuf,
    images: PathBuf,
    kubeconfig: PathBuf,
}

impl Runner {
    /// Runs a test in a process of its own, and returns whether it ends as expected.
    fn ends_as_expected(&self, name: &str, result: &str) -> bool {
        let (verdict, limit) = match result {
            PASS => ("SUCCESS! -- 1 Passed | 0 Failed", PASSES_WITHIN),
            _ => ("-- 0 Passed | 1 Failed", FAILS_WITHIN),
        };
        let scratch = tempfile::tempdir().unwrap();
        let log = scratch.path().join("log");
        let output = File::create(&log).unwrap();
        let mut test = Command::new(self.programs.join("conformance.test"));
        test.arg("--kubeconfig").arg(&self.kubeconfig);
        test.arg("--kubectl-path").arg(kubectl());
        test.args(["--provider=skeleton", "--e2e-verify-service-account=false"])
            .args(["--dump-logs-on-failure=false", "--ginkgo.no-color"])
            .args(["--ginkgo.silence-skips", "--ginkgo.grace-period=5s"])
            .args(["--ginkgo.timeout", limit, "--ginkgo.focus", &escaped(name)])
            .env("KUBE_TEST_REPO_LIST", self.images.join("registries.yaml"))
            .envs([("HOME", scratch.path()), ("TMPDIR", scratch.path())])
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        test.status().unwrap();
        // The exit status is also 0 if no test has this name, and 1 if the binary cannot start.
        let matches = String::from_utf8_lossy(&std::fs::read(&log).unwrap()).contains(verdict);
        if !matches {
            let end = tail(&log, LINES_SHOWN);
            eprintln!("--- {name}\nexpected: {result}\n{end}");
        }
        matches
    }
}

#[test]
fn each_conformance_test_passes_at_a_node_or_is_intended_to_fail() {
    let cases = krake_conformance::selected(&expected()).unwrap();
    let programs = programs();
    let net = Testnet::up(&["--kube=containers", "--sites=2", "--gateways"]);
    let node = &net.sites()[0];
    let runner = Runner {
        images: images(&programs, node),
        kubeconfig: node.api_kubeconfig.clone(),
        programs,
    };
    let archive = runner.images.join("images.tar");
    net.run(&["import", &archive.to_string_lossy()]);

    // These open a shell in a pod that their last step lets go, so they need an idle processor.
    let (racing, others) = cases
        .iter()
        .partition::<Vec<_>, _>(|(name, _)| name.contains("unhealthy"));
    let changed = Mutex::new(Vec::new());
    for part in [racing, others] {
        let waiting = Mutex::new(part.into_iter());
        let next = || waiting.lock().next();
        let work = || {
            while let Some((name, result)) = next() {
                if !runner.ends_as_expected(name, result) {
                    changed.lock().push(format!("{name} => {result}"));
                }
            }
        };
        std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    }
    let changed = changed.into_inner();
    assert!(
        changed.is_empty(),
        "{} of {} tests do not end as these lines of expected.txt say:\n{}",
        changed.len(),
        cases.len(),
        changed.join("\n")
    );
}
