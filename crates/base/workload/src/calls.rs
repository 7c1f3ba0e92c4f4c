//! Finds the names with dots by which manifests call Services and pods, such as `db.shop` and
//! `db-0.db-hl.shop.svc.cluster.local`.
//!
//! Only the text decides. If it mattered which namespaces exist, a warning would tell a user that.

use std::collections::BTreeSet;

use krake_model::ids::is_dns_label;
use serde_json::Value;

use crate::services::{NAMED_MAX, announcement, settings};

/// What a site puts before the name of a namespace that does not have its real name there.
pub const PREFIX: &str = "krake-";
/// Endings of names outside a cluster. With `.svc` after it, each is a namespace like any other.
const OUTSIDE: &str = "com net org edu gov mil int info biz xyz online site tech cloud aws goog \
    arpa local localdomain localhost internal intern lan corp home example invalid \
    ae ai ar at au be bg br by ca cc ch cl cn co cy cz de dk ee es eu fi fm fr gg gr hk hr hu id \
    ie il im in io ir is it jp kr li lt lu lv ly me mt mx my ng nl no nz ph pk pl pt ro rs ru se \
    sg sh si sk so th to tr tv tw ua uk us vn za";
/// The endings of keys whose whole value is an address.
const KEYS: [&str; 7] = [
    "addr", "address", "endpoint", "hosts", "server", "service", "url",
];

/// A Service or one of its pods that manifests name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call {
    /// The namespace in the federation.
    pub namespace: String,
    /// The name of the Service.
    pub service: String,
    /// The pod of a StatefulSet, if the name is that of one.
    pub pod: Option<String>,
    /// Whether the name has the namespace with [`PREFIX`].
    pub is_prefixed: bool,
    /// Whether the name may well mean something else, as `https://example.shop` does.
    pub is_doubtful: bool,
    /// The key and the Secret that have the name. Messages show this instead of the name.
    pub secret: Option<String>,
}

impl Call {
    fn new(pod: Option<&str>, service: &str, place: &str, is_doubtful: bool) -> Option<Self> {
        let is_of_cluster = place.starts_with("kube-")
            || place.starts_with("openshift")
            || (service, place) == ("kubernetes", "default");
        let unprefixed = place.strip_prefix(PREFIX);
        (is_dns_label(service) && is_dns_label(place) && !is_of_cluster).then(|| Self {
            namespace: unprefixed.unwrap_or(place).to_owned(),
            service: service.to_owned(),
            pod: pod.filter(|pod| has_ordinal(pod)).map(str::to_owned),
            is_prefixed: unprefixed.is_some(),
            is_doubtful,
            secret: None,
        })
    }
}

fn has_ordinal(label: &str) -> bool {
    let ordinal = label.rsplit_once('-').map(|(_, ordinal)| ordinal);
    is_dns_label(label) && ordinal.is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
}

/// The calls in the settings of manifests of `namespace`, and in Services of the type ExternalName.
pub fn calls(manifests: &[Value], namespace: &str) -> BTreeSet<Call> {
    let mut calls = BTreeSet::new();
    for manifest in manifests {
        settings(std::slice::from_ref(manifest), |key, text| {
            let secret = (manifest["kind"] == "Secret")
                .then(|| format!("key {key:.253} of {:.300}", crate::title(manifest)));
            find(key, text, namespace, secret.as_ref(), &mut calls);
        });
    }
    for service in manifests.iter().filter(|one| one["kind"] == "Service") {
        let name = service["spec"]["externalName"].as_str().unwrap_or_default();
        find("host", name, namespace, None, &mut calls);
    }
    calls
}

/// Adds the calls in `text`, which is the value of `key`. Files and settings have dots in their
/// names, too. So a name without `.svc` needs a port, a URL around it, or a word such as `host`.
fn find(
    key: &str,
    text: &str,
    namespace: &str,
    secret: Option<&String>,
    calls: &mut BTreeSet<Call>,
) {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let (mut before, mut at) = (key, 0);
    for piece in text.split_inclusive(|c| !is_part(c)) {
        let word = piece.trim_end_matches(|c| !is_part(c));
        let (ahead, behind) = (&text[..at], &text[at + word.len()..]);
        at += piece.len();
        if word.contains('.') && calls.len() < NAMED_MAX && !is_credential(ahead, behind) {
            let mut labels: Vec<&str> = word.trim_end_matches('.').split('.').collect();
            if ahead.ends_with(['$', '%', '}', ')']) {
                // A variable is a part of the first label.
                labels[0] = "";
            }
            let is_host = is_host(&announcement(before), ahead, behind);
            let is_public = ahead.ends_with("https://") || ahead.ends_with("mailto:");
            let found = read(&labels, namespace, is_host, is_public).into_iter();
            calls.extend(found.map(|call| Call {
                secret: secret.cloned(),
                ..call
            }));
        }
        // An option does not part a program from its host.
        if !word.is_empty() && (!word.starts_with('-') || word == "-h" || word.starts_with("--")) {
            before = word;
        }
    }
}

/// Whether the word between `ahead` and `behind` is the user of a URL.
fn is_credential(ahead: &str, behind: &str) -> bool {
    const PASSWORD_MAX: usize = 256;
    let mut rest = behind.chars().take(PASSWORD_MAX);
    ahead.ends_with("://")
        && rest.find(|c| c.is_whitespace() || "@/,;?\"".contains(*c)) == Some('@')
}

/// Whether the word between `ahead` and `behind` is used as a host. It follows the word `before`.
fn is_host(before: &str, ahead: &str, behind: &str) -> bool {
    let port = behind.strip_prefix(':');
    let has_path = behind.starts_with('/');
    port.is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()))
        || ahead.ends_with("://")
        || ahead.ends_with('@') && has_path
        || ["curl", "wget"].contains(&before) && has_path
        || ["-h", "nc", "nslookup"].contains(&before)
        || (before.ends_with("host") || before.ends_with("hostname")) && !behind.starts_with('(')
        || ahead.is_empty() && KEYS.iter().any(|sign| before.ends_with(sign))
}

/// What a name with these labels can mean to a pod of the namespace `own`.
fn read(labels: &[&str], own: &str, is_host: bool, is_public: bool) -> Vec<Call> {
    let svc = labels.iter().rposition(|label| *label == "svc");
    let is_full = |at: &usize| matches!(labels[at + 1..], [] | ["cluster", ..] | [.., "local"]);
    let is_outside = |label: &str| {
        OUTSIDE.split(' ').any(|one| one == label) || label.bytes().all(|c| c.is_ascii_digit())
    };
    let found = match (svc.filter(is_full).map(|at| &labels[..at]), labels) {
        (Some([.., pod, service, place]), _) => vec![Call::new(Some(pod), service, place, false)],
        (Some([service, place]), _) => vec![Call::new(None, service, place, false)],
        (None, [.., last]) if !is_host || is_outside(last) && *last != own => Vec::new(),
        (None, [pod, service]) if has_ordinal(pod) => vec![
            Call::new(Some(pod), service, own, true),
            Call::new(None, pod, service, true),
        ],
        (None, [service, place]) => vec![Call::new(None, service, place, is_public)],
        (None, [pod, service, place]) if has_ordinal(pod) => {
            vec![Call::new(Some(pod), service, place, is_public)]
        }
        _ => Vec::new(),
    };
    found.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(calls: BTreeSet<Call>) -> String {
        let show = |call: Call| {
            let pod = call.pod.map(|pod| pod + ".").unwrap_or_default();
            let doubt = if call.is_doubtful { "?" } else { "" };
            format!("{}/{pod}{}{doubt}", call.namespace, call.service)
        };
        Vec::from_iter(calls.into_iter().map(show)).join(" ")
    }

    #[test]
    fn services_and_pods_are_found_as_people_write_them() {
        for (key, text, expected) in [
            ("DB_HOST", "db.shop", "shop/db"),
            ("X", "db.kv:5432", "kv/db"),
            ("X", "postgres://anna:secret@db.shop/orders", "shop/db"),
            ("X", "db.shop.svc.cluster.local.", "shop/db"),
            ("X", "db.de.svc", "de/db"),
            ("X", "http://db.krake-shop", "shop/db"),
            ("", "psql -h db.shop -U anna", "shop/db"),
            ("", "wget -qO- store.shop/stock", "shop/store"),
            ("app.ini", "größe = 1\nhost = db.shop\n", "shop/db"),
            ("X", "db-0.hl.shop.svc.cluster.local", "shop/db-0.hl"),
            ("X", "db-0.hl.shop:5432", "shop/db-0.hl"),
            ("X", "$(POD).hl.shop.svc db-$i.hl.shop.svc", "shop/hl"),
            ("X", "db-0.hl:5432", "front/db-0.hl? hl/db-0?"),
            ("X", "https://example.shop", "shop/example?"),
        ] {
            let mut calls = BTreeSet::new();
            find(key, text, "front", None, &mut calls);
            assert_eq!(shown(calls), expected, "{text}");
        }
        let alias = json!({"kind": "Service", "spec": {"externalName": "db.shop.svc"}});
        assert_eq!(shown(calls(&[alias], "front")), "shop/db");
    }

    #[test]
    fn other_words_with_dots_are_no_calls() {
        for (key, text) in [
            ("API_URL", "http://example.org:8080 smtp.example.shop:25"),
            ("HOST", "heise.de"),
            ("HOST", "10.0.0.1:80 1.5:2 ."),
            ("SERVER_CONFIG", "app.yaml"),
            ("", "curl -o page.html; server.port=80; anna@example.shop"),
            ("X", "kubernetes.default.svc kube-dns.kube-system.svc"),
            ("X", "db.$(NAMESPACE).svc.cluster.local $name.shop.svc"),
            ("X", "https://index.eu1.svc.example.io"),
        ] {
            let mut calls = BTreeSet::new();
            find(key, text, "front", None, &mut calls);
            assert_eq!(shown(calls), "", "{text}");
        }
    }
}
