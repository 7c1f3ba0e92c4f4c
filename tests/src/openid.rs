//! A real OpenID provider, the package `oidc-provider`, and a person who logs in there.

use std::path::{Path, PathBuf};
use std::process::Command;

use krake_testnet::packages::{installed_or_conda, once, output_of};
use krake_testnet::progress::Progress;

use crate::lab::Machine;
use crate::testnet::{curl, succeeded};

const FILES: [(&str, &str); 3] = [
    ("package.json", include_str!("../openid/package.json")),
    (
        "package-lock.json",
        include_str!("../openid/package-lock.json"),
    ),
    ("provider.js", include_str!("../openid/provider.js")),
];
/// The most pages between a link and the end of a login.
const PAGES_MAX: usize = 8;

/// Gets the provider, and checks the types of its script. Returns Node.js and the script.
pub fn install() -> [PathBuf; 2] {
    let progress = Progress::default();
    let [node, npm] =
        ["node", "npm"].map(|name| installed_or_conda(name, "nodejs", &progress).expect("Node.js"));
    let install = |directory: &Path| {
        for (name, text) in FILES {
            std::fs::write(directory.join(name), text)?;
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::split_paths(&path).chain(node.parent().map(Path::to_owned));
        let path = std::env::join_paths(path)?;
        for line in ["ci --ignore-scripts --no-audit", "run check"] {
            let mut command = Command::new(&npm);
            output_of(
                command
                    .args(line.split(' '))
                    .current_dir(directory)
                    .env("PATH", &path),
            )?;
        }
        Ok(())
    };
    let directory = once(
        "oidc-provider",
        &FILES.map(|(_, text)| text),
        &progress,
        install,
    );
    [node, directory.expect("the provider").join("provider.js")]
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
        let mut curl = machine.command(curl());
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
