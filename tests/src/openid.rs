//! A real OpenID provider, the package `oidc-provider`, and a person who logs in there.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::lab::Machine;
use crate::testnet::succeeded;

const FILES: [&str; 3] = ["package.json", "package-lock.json", "provider.js"];
/// The most pages between a link and the end of a login.
const PAGES_MAX: usize = 8;

/// Installs the provider in `directory`, and checks the types of its script. Returns the script.
pub fn install(directory: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("openid");
    for file in FILES {
        std::fs::copy(source.join(file), directory.join(file)).expect("the provider's files");
    }
    for arguments in [
        &["ci", "--ignore-scripts", "--no-audit", "--prefer-offline"][..],
        &["run", "check"],
    ] {
        let done = Command::new("npm")
            .args(arguments)
            .current_dir(directory)
            .output();
        succeeded(&done.expect("npm can be started: install Node.js"));
    }
    directory.join("provider.js")
}

fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    let tag = tag.split('>').next()?;
    tag.split(&format!(" {name}=\"")).nth(1)?.split('"').next()
}

/// Opens a link on a machine, and sends the form of each page as this user.
pub fn visit(machine: &Machine, authority: &Path, link: &str, user: &str) {
    let cookies = tempfile::NamedTempFile::new().expect("a file for cookies");
    let mut request = vec![link.to_owned()];
    for _ in 0..PAGES_MAX {
        let mut curl = machine.command("curl");
        curl.args(["--silent", "--show-error", "--location", "--fail-with-body"]);
        curl.arg("--cacert").arg(authority);
        curl.arg("--cookie").arg(cookies.path());
        curl.arg("--cookie-jar").arg(cookies.path());
        let page = succeeded(&curl.args(&request).output().expect("curl can be started"));
        let Some(form) = page.split("<form").nth(1) else {
            return;
        };
        let action = attribute(form, "action").expect("the form's address");
        request = vec![action.to_owned()];
        for input in form.split("<input").skip(1) {
            let name = attribute(input, "name").expect("the input's name");
            let value = attribute(input, "value").unwrap_or(user);
            request.extend(["--data-urlencode".to_owned(), format!("{name}={value}")]);
        }
    }
    panic!("the login at {link} does not end");
}
