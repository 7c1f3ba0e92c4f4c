//! A page for each error code. The `type` of a problem points to it (RFC 9457, 3.1.1).

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

/// The path of the pages. Reading them needs no token.
pub(super) const PATH: &str = "/docs/problems/{slug}";

/// The meaning of each error and what to do, by its code without `krake::`.
const PAGES: &[(&str, &str)] = &[
    (
        "being-deleted",
        "The application is being deleted. Apply it again when krakectl wait --for=deleted has ended.",
    ),
    (
        "busy",
        "Too many nodes join the federation at the same moment. krake-node join tries again by itself.",
    ),
    (
        "cordoned",
        "The site is cordoned, drained or leaves, and leads nothing that another one can lead. krakectl site uncordon ends that, and cancels the leaving.",
    ),
    (
        "forbidden",
        "No role of the user allows this. kubectl auth can-i --list shows what they allow; an administrator of the namespace or of the federation can bind another one.",
    ),
    (
        "frozen",
        "A site's operator is adopting or releasing the namespace. Try again when that has ended.",
    ),
    (
        "internal",
        "The node could not do what it should be able to do. Please report it, with what the node's log says.",
    ),
    (
        "invalid",
        "The request asks for something that there is not. Its detail says what, and what there is.",
    ),
    (
        "invalid-application",
        "The application cannot be placed as it is written. The errors name each field that is wrong.",
    ),
    (
        "invalid-body",
        "The body of the request is not JSON or YAML, or has other fields than this path takes.",
    ),
    (
        "invalid-lifetime",
        "An invitation is to live for no time, or for longer than any may.",
    ),
    (
        "invalid-metrics",
        "A metric of the site is not one that the federation defines, or its value is so far from the range of the definition that it must be in another unit. None of them was changed.",
    ),
    (
        "invalid-name",
        "No site can have this name: it has 1 to 63 small letters, digits and hyphens.",
    ),
    (
        "key-taken",
        "Another site joined with this node's key: one of the two machines is a copy of the other. Remove node.key from the data directory and join again.",
    ),
    (
        "left",
        "The node with this key left the federation permanently. Join with a new data directory, and so with another key.",
    ),
    (
        "level",
        "The federation does not have the level that this needs, or cannot get it yet. Upgrade every node, and run krakectl upgrade finish while all of them answer.",
    ),
    (
        "method-not-allowed",
        "There is such a path, but not for this method. The header Allow names those that there are.",
    ),
    (
        "no-faults",
        "Only the nodes of a testnet take faults (testnet.fault_injection).",
    ),
    (
        "no-leader",
        "The group has no leader that could hand it over. krakectl consensus status says why.",
    ),
    (
        "not-a-voter",
        "Only a site that votes in a group can lead it. krakectl consensus status names them.",
    ),
    (
        "not-found",
        "There is no such thing, or no such path. Some paths are there on the node's Unix socket only.",
    ),
    (
        "other-federation",
        "The invitation is for another federation than the node's that was asked.",
    ),
    (
        "other-site",
        "The invitation is for a site of another name than this node's site.name.",
    ),
    (
        "proof",
        "A request to join is not signed by the node that sent it.",
    ),
    (
        "recovery-key",
        "The federation has another recovery key than the one that the request replaces. krakectl recovery-key shows its id.",
    ),
    (
        "seal",
        "The namespace cannot be sealed, or its seal cannot be changed in this way. Nothing was changed, and the detail says why. krakectl seal NAMESPACE shows its holders and tokens.",
    ),
    (
        "site-taken",
        "The federation has a site of this name. Set another site.name; when this is that site with a new key, first krakectl delete site NAME --force elsewhere.",
    ),
    (
        "timeout",
        "It was not done in time, and may be yet: look before you ask again.",
    ),
    (
        "token-expired",
        "The invitation is too old. Ask a member for a new one: krakectl token create.",
    ),
    (
        "token-invalid",
        "The invitation is damaged. Copy it again, whole.",
    ),
    (
        "token-revoked",
        "The invitation was taken back. Ask a member for a new one: krakectl token create.",
    ),
    (
        "token-unknown",
        "The federation does not know the invitation. Ask a member for a new one: krakectl token create.",
    ),
    (
        "token-used",
        "The invitation has let a node in, and each lets in one. Ask a member for a new one: krakectl token create.",
    ),
    (
        "too-large",
        "The request has more bytes, or more parts, than a node takes. Split it.",
    ),
    (
        "too-many-requests",
        "The node works on as many requests of this kind as it takes. Nothing was done: try again, or ask another node.",
    ),
    (
        "too-old",
        "The federation has a level that this krake-node does not know. Install the version that its members run.",
    ),
    (
        "too-slow",
        "The request did not end in time. Nothing was done: send it again.",
    ),
    (
        "unauthorized",
        "A token is needed, or the one that was sent is not the federation's: Authorization: Bearer TOKEN. The founder's data directory has admin.token; krake-node admin-token makes another one. The node's Unix socket needs none.",
    ),
    (
        "unavailable",
        "The node cannot do it now: usually, the voting sites have no quorum. With the header Retry-After nothing was done; without it, look before you ask again. krakectl consensus status says what is missing.",
    ),
    (
        "unknown-group",
        "There is no such group of the catalog: there are meta and the shards.",
    ),
    (
        "unknown-metric",
        "The federation does not define this metric. The detail names those that it does.",
    ),
    (
        "unknown-site",
        "The federation has no site of this name: krakectl get sites.",
    ),
    (
        "unreachable",
        "The site has not answered lately, and could not lead anything.",
    ),
];

/// The path of the page for a code such as `krake::not-found`, at any node.
pub(super) fn page_of(code: &str) -> String {
    PATH.replace("{slug}", code.trim_start_matches("krake::"))
}

/// One of the pages.
pub(super) async fn page(Path(slug): Path<String>) -> Response {
    match PAGES.iter().find(|(known, _)| *known == slug) {
        Some((_, text)) => format!("{slug}\n\n{text}\n").into_response(),
        None => (StatusCode::NOT_FOUND, "no error has this name\n").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Finds the codes (`krake::…`) in the sources under `directory`.
    fn codes(directory: &Path, found: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                codes(&path, found);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let names = text.split("krake::").skip(1).map(|rest| {
                let end = rest.find(|c: char| !c.is_ascii_lowercase() && c != '-');
                rest[..end.unwrap_or(rest.len())].to_owned()
            });
            found.extend(names.filter(|name| !name.is_empty()));
        }
    }

    #[test]
    fn every_error_has_a_page_and_every_page_an_error() {
        let mut found = BTreeSet::new();
        for sources in ["src", "../crates/runtime"] {
            codes(
                &Path::new(env!("CARGO_MANIFEST_DIR")).join(sources),
                &mut found,
            );
        }
        let pages: BTreeSet<String> = PAGES.iter().map(|(slug, _)| (*slug).to_owned()).collect();
        assert_eq!(found, pages);
        assert!(PAGES.is_sorted());
        assert_eq!(page_of("krake::not-found"), "/docs/problems/not-found");
    }
}
