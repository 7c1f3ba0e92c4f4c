//! Reads and rewrites the heads of requests and answers.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{Method, Uri, Version};

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// The host that a request is for. Makes the request name it only in its header.
pub(super) fn host_of(head: &mut Parts) -> Option<Authority> {
    if head.method == Method::CONNECT || head.headers.get_all(header::HOST).iter().count() > 1 {
        return None;
    }
    if let Some(authority) = head.uri.authority().cloned() {
        head.uri = head.uri.path_and_query()?.clone().into();
        (head.headers).insert(header::HOST, authority.as_str().parse().ok()?);
    }
    let host = head.headers.get(header::HOST)?.as_bytes();
    Authority::try_from(host)
        .ok()
        .filter(|_| !host.contains(&b'@'))
}

/// Removes the headers that are about one connection (RFC 9110, 7.6.1). Returns the protocol to
/// which the connection is upgraded.
pub(super) fn strip(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let named = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let named = named
        .flat_map(|list| list.split(','))
        .filter_map(|name| name.trim().parse().ok());
    let named: Vec<HeaderName> = named.collect();
    let upgrade = headers
        .remove(header::UPGRADE)
        .filter(|_| named.contains(&header::UPGRADE));
    // Without these, the message would be another one.
    let needed = [
        header::HOST,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
    ];
    for name in named
        .iter()
        .chain(&[header::CONNECTION, KEEP_ALIVE, PROXY_CONNECTION])
        .filter(|name| !needed.contains(name))
    {
        headers.remove(name);
    }
    upgrade
}

pub(super) fn upgrade_to(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Makes a client's request one of HTTP/1.1 from this gateway. Returns whether it asks for an
/// upgrade.
pub(super) fn pass_on(head: &mut Parts) -> bool {
    // After an upgrade to HTTP/2, the gateway would not see the hosts of further requests.
    let is_h2c = |protocol: &HeaderValue| {
        let text = protocol.as_bytes().to_ascii_lowercase();
        text.windows(3).any(|part| part == b"h2c")
    };
    let protocol = strip(&mut head.headers).filter(|protocol| !is_h2c(protocol));
    let is_upgrade = protocol.is_some();
    if let Some(protocol) = protocol {
        upgrade_to(&mut head.headers, protocol);
    }
    let via = match std::mem::replace(&mut head.version, Version::HTTP_11) {
        Version::HTTP_2 => {
            join_cookies(&mut head.headers);
            "2 krake"
        }
        Version::HTTP_10 => "1.0 krake",
        _ => "1.1 krake",
    };
    (head.headers).append(header::VIA, HeaderValue::from_static(via));
    is_upgrade
}

/// HTTP/2 has a field for each cookie, and HTTP/1 one for all (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all = Vec::from_iter(
        headers
            .get_all(header::COOKIE)
            .iter()
            .map(HeaderValue::as_bytes),
    );
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// Names the host where this version of HTTP has it.
pub(super) fn set_version(head: &mut Parts, version: Version) {
    if std::mem::replace(&mut head.version, version) == version {
        return;
    }
    if version != Version::HTTP_2 {
        return drop(host_of(head));
    }
    let mut parts = head.uri.clone().into_parts();
    let host = head.headers.remove(header::HOST);
    parts.authority = host.and_then(|host| host.as_bytes().try_into().ok());
    parts.scheme = Some(Scheme::HTTP);
    head.uri = Uri::from_parts(parts).unwrap_or_default();
}
