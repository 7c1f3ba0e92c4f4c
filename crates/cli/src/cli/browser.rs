//! Opens addresses in the user's browser.

use std::process::{Command, Stdio};

/// Starts `$BROWSER`, or else the desktop's browser. A failure is ignored, because it often shows
/// only later: callers also print the address.
pub fn open(url: &str) {
    let browser = std::env::var("BROWSER").unwrap_or_else(|_| "xdg-open".to_owned());
    let mut browser = Command::new(browser);
    browser.stdout(Stdio::null()).stderr(Stdio::null());
    let _ = browser.arg(url).spawn();
}
