//! Chromium, for system tests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use krake_testnet::packages::debian;
use krake_testnet::progress::Progress;

/// Gets Chromium. Returns its path, and the environment in which it finds libraries and fonts.
pub fn chromium(scratch: &Path) -> (PathBuf, BTreeMap<&'static str, String>) {
    let packages = ["chromium", "chromium-common", "fonts-dejavu-core"];
    let prefix = debian("chromium", &packages, &Progress::default()).expect("Chromium");
    // Debian's `chromium` is a script that works only where it is installed.
    let unpacked = prefix.0.join("usr/lib/chromium/chromium");
    let path = match unpacked.exists() {
        true => unpacked,
        false => prefix.program("chromium").expect("Chromium"),
    };
    let environment = prefix.environment();
    let environment = environment.map(|(name, value)| (name, value.into_string().expect("UTF-8")));
    let mut environment = BTreeMap::from(environment);
    let libraries = environment.get_mut("LD_LIBRARY_PATH").expect("libraries");
    let sound: Vec<String> = libraries
        .split(':')
        .map(|one| format!(":{one}/pulseaudio"))
        .collect();
    libraries.extend(sound);
    let fonts = format!(
        "<fontconfig><dir>{}/usr/share/fonts</dir><dir>/usr/share/fonts</dir><cachedir>{}/fonts</cachedir></fontconfig>",
        prefix.0.display(),
        scratch.display()
    );
    let file = scratch.join("fonts.conf");
    std::fs::write(&file, fonts).expect("the file can be written");
    environment.insert("FONTCONFIG_FILE", file.display().to_string());
    (path, environment)
}
