//! Node.js, and the packages that system tests run with it.

use std::path::{Path, PathBuf};
use std::process::Command;

use krake_testnet::packages::{installed_or_conda, once, output_of};
use krake_testnet::progress::Progress;

fn program(name: &str) -> PathBuf {
    installed_or_conda(name, "nodejs", &Progress::default()).expect("Node.js")
}

/// The path of Node.js.
pub fn node() -> PathBuf {
    program("node")
}

/// Writes the files of a package, gets its dependencies, and runs its script `check`. Returns its
/// directory, which is kept as long as the files stay the same.
pub fn install(name: &str, files: &[(&str, &str)]) -> PathBuf {
    let (node, npm) = (node(), program("npm"));
    let install = |directory: &Path| {
        for (name, text) in files {
            std::fs::write(directory.join(name), text)?;
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::split_paths(&path).chain(node.parent().map(Path::to_owned));
        let path = std::env::join_paths(path)?;
        for line in ["ci --ignore-scripts --no-audit", "run check"] {
            let mut command = Command::new(&npm);
            command.args(line.split(' ')).current_dir(directory);
            output_of(command.env("PATH", &path))?;
        }
        Ok(())
    };
    let texts: Vec<&str> = files.iter().map(|(_, text)| *text).collect();
    once(name, &texts, &Progress::default(), install).expect(name)
}
