//! A real OpenID provider, the package `oidc-provider`, and a person who logs in there.

use std::path::{Path, PathBuf};

use crate::lab::Machine;
use crate::npm;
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
    let directory = npm::install("oidc-provider", &FILES);
    [npm::node(), directory.join("provider.js")]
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
