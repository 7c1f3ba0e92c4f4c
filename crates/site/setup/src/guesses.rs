//! What the machine tells about the site. These are only proposals.

use std::fs::File;
use std::path::PathBuf;

use krake_model::ids::is_dns_label;
use nix::unistd::User;

/// Where distributions of Kubernetes put the administrator's kubeconfig.
const KUBECONFIGS: [&str; 3] = [
    "/etc/rancher/k3s/k3s.yaml",
    "/etc/rancher/rke2/rke2.yaml",
    "/etc/kubernetes/admin.conf",
];

/// The machine's name, and its domain.
pub(crate) fn host() -> (Option<String>, Option<String>) {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    split_host(&name.trim().to_lowercase())
}

fn split_host(name: &str) -> (Option<String>, Option<String>) {
    let (host, domain) = name.split_once('.').unwrap_or((name, ""));
    (
        (is_dns_label(host) && host != "localhost").then(|| host.to_owned()),
        domain.contains('.').then(|| domain.to_owned()),
    )
}

/// The city and the country of the machine's time zone.
pub(crate) fn place() -> Option<(String, String)> {
    let zones = std::fs::read_to_string("/usr/share/zoneinfo/zone.tab").ok()?;
    place_of(jiff::tz::TimeZone::system().iana_name()?, &zones)
}

fn place_of(zone: &str, zones: &str) -> Option<(String, String)> {
    let mut lines = zones.lines();
    let line = lines.find(|line| line.split('\t').nth(2) == Some(zone))?;
    let city = zone.rsplit('/').next()?.replace('_', " ");
    Some((city, line.split('\t').next()?.to_owned()))
}

/// The kubeconfig that the operator probably uses, also under sudo.
pub(crate) fn kubeconfig() -> Option<String> {
    let named = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let caller = std::env::var("SUDO_USER").ok();
    let caller = caller.and_then(|name| User::from_name(&name).ok().flatten());
    let homes = [caller.map(|user| user.dir), std::env::home_dir()];
    let own = homes.into_iter().flatten();
    let mut all = std::env::split_paths(&named)
        .chain(own.map(|home| home.join(".kube/config")))
        .chain(KUBECONFIGS.map(PathBuf::from));
    let found = all.find(|path| File::open(path).is_ok())?;
    found.into_os_string().into_string().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_says_something_is_proposed() {
        let some = |text: &str| Some(text.to_owned());
        let whole = split_host("oslo.example.org");
        assert_eq!(whole, (some("oslo"), some("example.org")));
        assert_eq!(split_host("localhost.localdomain"), (None, None));
    }

    #[test]
    fn a_time_zone_names_a_city_and_its_country() {
        let zones = "# comment\nUS\t+404251-0740023\tAmerica/New_York\tEastern\n";
        let expected = ("New York".to_owned(), "US".to_owned());
        assert_eq!(place_of("America/New_York", zones), Some(expected));
        assert_eq!(place_of("UTC", zones), None);
    }
}
