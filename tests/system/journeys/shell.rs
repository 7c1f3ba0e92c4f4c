//! Runs the steps as command lines, so that a failure prints exactly what has run.

use std::collections::BTreeSet;
use std::process::{Command, Output};

use krake_tests::apps::node;
use krake_tests::helm::Helm;
use krake_tests::{Testnet, kubectl, program, succeeded};
use parking_lot::Mutex;

/// A chart that installs the manifests in its values.
const CHART: &str = r"mkdir -p chart/templates
echo '{apiVersion: v2, name: web, version: 1.0.0}' >chart/Chart.yaml
printf '{{range .Values.manifests}}\n---\n{{toYaml .}}\n{{end}}' >chart/templates/all.yaml";

pub(crate) struct Shell {
    home: tempfile::TempDir,
    parsed: Mutex<BTreeSet<String>>,
}

impl Shell {
    pub(crate) fn new(net: &Testnet) -> Self {
        let home = tempfile::tempdir().unwrap();
        for (name, target) in [
            ("helm", Helm::Four.program()),
            ("kubectl", kubectl().to_owned()),
            ("krakectl", program("krakectl")),
            ("krake-testnet", program("krake-testnet")),
            (".krake-testnet", net.directory().to_owned()),
        ] {
            std::os::unix::fs::symlink(target, home.path().join(name)).unwrap();
        }
        let shell = Self {
            home,
            parsed: Mutex::default(),
        };
        let (api, token) = (&node(net).api, node(net).token_file.display());
        shell.must(&format!(
            "krakectl config set-context all --server {api} --token-file {token}"
        ));
        shell.must(CHART);
        shell
    }

    /// Runs a command that is no step.
    pub(crate) fn ask(&self, line: &str) -> Output {
        let home = self.home.path();
        let mut bash = Command::new("timeout");
        bash.args(["150", "bash", "-c", line])
            .current_dir(home)
            .env(
                "PATH",
                format!("{}:{}", home.display(), std::env::var("PATH").unwrap()),
            )
            .env("KRAKE_CONFIG", home.join("krakectl.toml"))
            .envs([("HELM_CACHE_HOME", home), ("KUBECACHEDIR", home)]);
        bash.output().unwrap()
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        eprintln!("{line}");
        self.ask(line)
    }

    pub(crate) fn must(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "failed: {line:.100}: {output:?}");
        succeeded(&output)
    }

    /// Whether `krakectl` understands these arguments. No node gets the command.
    pub(crate) fn parses(&self, arguments: &str) -> bool {
        let line = format!("krakectl --config none --server unix://$PWD/none {arguments}");
        !self.parsed.lock().insert(arguments.to_owned()) || self.ask(&line).status.code() != Some(2)
    }
}
