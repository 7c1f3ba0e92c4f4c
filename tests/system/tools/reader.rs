//! A reader of the manual, who types the commands of a page into one shell, in their order.

use std::collections::VecDeque;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krake_tests::helm::Helm;
use krake_tests::{kubectl, program, wait_for};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The limit for one command or one state, enough for a loaded machine.
const LIMIT: Duration = Duration::from_secs(180);

/// The text of a page, by its path in the repository.
pub(crate) fn page(path: &str) -> String {
    fs::read_to_string(Path::new(REPOSITORY).join(path)).expect("the page")
}

/// Joins lines into commands. A `for` loop is one command, and a backslash continues one.
pub(crate) fn commands<'a>(mut lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut commands = Vec::new();
    while let Some(line) = lines.next() {
        let mut command = line.to_owned();
        while line.starts_with("for ") && !command.contains("\ndone") || command.ends_with('\\') {
            command = format!(
                "{command}\n{}",
                lines.next().expect("the rest of the command")
            );
        }
        commands.push(command);
    }
    commands
}

/// A shell in a directory that looks like a built checkout. Dropping it stops what it has started.
pub(crate) struct Reader {
    shell: Child,
    /// The commands of the page that have not been run yet.
    left: VecDeque<String>,
    typed: usize,
    directory: tempfile::TempDir,
}

impl Reader {
    pub(crate) fn new(commands: Vec<String>) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let link = |original: &Path, name: &str| {
            let link = directory.path().join(name);
            fs::create_dir_all(link.parent().expect("a parent")).expect("a directory");
            symlink(original, link).expect("a link");
        };
        link(&Path::new(REPOSITORY).join("examples"), "examples");
        link(kubectl(), "bin/kubectl");
        link(&Helm::Four.program(), "bin/helm");
        for name in ["krake-node", "krakectl", "krake-testnet"] {
            link(&program(name), &format!("target/debug/{name}"));
            link(&program(name), &format!("target/production/{name}"));
        }
        let mut shell = Command::new("bash");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KRAKE_") {
                shell.env_remove(name);
            }
        }
        // The user's own contexts and caches stay out of the test.
        let own = [
            "KUBECONFIG",
            "KUBECACHEDIR",
            "XDG_CONFIG_HOME",
            "HELM_CACHE_HOME",
        ];
        let shell = shell
            .args(["-O", "expand_aliases"])
            .envs(own.map(|name| (name, directory.path().join(name))))
            .current_dir(&directory)
            .process_group(0)
            .stdin(Stdio::piped())
            .spawn()
            .expect("bash can be started");
        let mut reader = Self {
            shell,
            left: commands.into(),
            typed: 0,
            directory,
        };
        reader.aside(r#"export PATH="$PWD/bin:$PATH""#);
        reader
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Runs the page's commands before the next one that contains `part`, and returns that one.
    pub(crate) fn read_to(&mut self, part: &str) -> String {
        loop {
            let next = self.left.pop_front();
            let next = next.unwrap_or_else(|| panic!("no further command has `{part}`"));
            if next.contains(part) {
                return next;
            }
            self.aside(&next);
        }
    }

    /// Runs the page up to the command with `part`, which must succeed and print all of `says`.
    pub(crate) fn sees(&mut self, part: &str, says: &[&str]) {
        self.ends_with(part, 0, says);
    }

    /// Like [`Self::sees`], for any exit code.
    pub(crate) fn ends_with(&mut self, part: &str, code: u8, says: &[&str]) {
        let command = self.read_to(part);
        let (ended, said) = self.run(&command);
        let is_expected = ended == code && says.iter().all(|part| said.contains(part));
        assert!(
            is_expected,
            "{command}: expected {code} and {says:?}, got {ended}:\n{said}"
        );
    }

    /// Runs the page up to the watch with `part`, and ends that when a line has all of `words`.
    pub(crate) fn watches(&mut self, part: &str, words: &[&str]) {
        let command = self.read_to(part);
        self.aside(&format!("{command} &"));
        let output = self.file("out");
        wait_for(&format!("{words:?} from {command}"), LIMIT, || {
            let said = fs::read_to_string(&output).ok()?;
            let is_expected = |line: &str| words.iter().all(|word| line.contains(word));
            said.lines().any(is_expected).then_some(())
        });
        self.aside("kill $!; wait $! || true");
    }

    /// Repeats a command until its output is as `expected`, and returns its exit code.
    pub(crate) fn repeats(&mut self, command: &str, expected: impl Fn(&str) -> bool) -> u8 {
        wait_for(&format!("the expected output of {command}"), LIMIT, || {
            let (code, said) = self.run(command);
            expected(&said).then_some(code)
        })
    }

    /// Runs the rest of the page.
    pub(crate) fn finish(&mut self) {
        while let Some(command) = self.left.pop_front() {
            self.aside(&command);
        }
    }

    /// Runs a command without reading on. It must succeed.
    pub(crate) fn aside(&mut self, command: &str) -> String {
        let (code, said) = self.run(command);
        assert_eq!(code, 0, "{command}:\n{said}");
        said
    }

    fn run(&mut self, command: &str) -> (u8, String) {
        self.typed += 1;
        let (output, code) = (self.file("out"), self.file("code"));
        let input = self.shell.stdin.as_mut().expect("a pipe");
        let (to, code_to) = (output.display(), code.display());
        writeln!(
            input,
            "{{ {command}\n}} < /dev/null &> '{to}'; echo $? > '{code_to}'"
        )
        .expect("the shell reads");
        let ended = || fs::read_to_string(&code).ok()?.trim().parse().ok();
        let code = wait_for(&format!("the end of {command}"), LIMIT, ended);
        (code, fs::read_to_string(output).expect("the output"))
    }

    /// A file about the last command.
    fn file(&self, extension: &str) -> PathBuf {
        self.directory().join(format!("{}.{extension}", self.typed))
    }
}

impl Drop for Reader {
    #[allow(clippy::print_stderr, reason = "a failing test shows the last output")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let said = fs::read_to_string(self.file("out")).unwrap_or_default();
            eprintln!("--- output of the last command\n{said}");
        }
        if let Ok(group) = self.shell.id().try_into() {
            killpg(Pid::from_raw(group), Signal::SIGKILL).ok();
        }
        self.shell.wait().ok();
        // The processes of a testnet are not in the shell's group.
        let mut down = Command::new(program("krake-testnet"));
        down.args(["down", "--purge", "--dir"]);
        down.arg(self.directory().join(".krake-testnet"))
            .output()
            .ok();
    }
}
