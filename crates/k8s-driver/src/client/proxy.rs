//! Finds the proxy between a node and its cluster, as `kubectl` does.

use std::net::IpAddr;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

const SCHEMES: [&str; 4] = ["http", "https", "socks5", "socks5h"];

/// The proxy for a cluster at `server`. `named` is the `proxy-url` of its kubeconfig. Without it,
/// the variables of the environment count, except for a cluster on this machine.
///
/// # Errors
/// When the proxy cannot be used. The node must not go around it.
pub(crate) fn proxy_of(
    server: &Uri,
    named: Option<&str>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Intercept>, String> {
    let read = |name: &str| {
        let value = variable(name).or_else(|| variable(&name.to_lowercase()));
        value.filter(|value| !value.is_empty())
    };
    let (origin, proxy, excepted) = match named.filter(|named| !named.is_empty()) {
        Some(named) => ("proxy-url", Some(named.to_owned()), None),
        None if is_here(server) => return Ok(None),
        None => {
            let name = match server.scheme_str() {
                Some("http") => "HTTP_PROXY",
                _ => "HTTPS_PROXY",
            };
            (name, read(name), read("NO_PROXY"))
        }
    };
    let Some(proxy) = proxy else {
        return Ok(None);
    };
    let is_usable = match proxy.split_once("://") {
        Some((scheme, _)) => SCHEMES.contains(&scheme),
        None => true,
    };
    let all = Matcher::builder().all(proxy.clone());
    if !is_usable || all.build_lossy().intercept(server).is_none() {
        return Err(format!(
            "{origin} is `{proxy}`: write http://HOST:PORT, https://HOST:PORT or socks5://HOST:PORT"
        ));
    }
    let matcher = Matcher::builder().all(proxy);
    let matcher = matcher.no(excepted.unwrap_or_default()).build_lossy();
    Ok(matcher.intercept(server))
}

fn is_here(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse();
    host == "localhost" || address.is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_reached_through_the_proxy_that_kubectl_uses() {
        let environment = [
            ("HTTPS_PROXY", "http://proxy.example.org:3128"),
            ("no_proxy", "10.0.0.0/8,.internal"),
        ];
        let proxy = |server: &'static str, named: Option<&str>| {
            let variable = |name: &str| {
                let mut all = environment.iter().filter(|(one, _)| *one == name);
                all.next().map(|(_, value)| (*value).to_owned())
            };
            let found = proxy_of(&Uri::from_static(server), named, variable);
            found.map(|found| found.map(|found| found.uri().to_string()))
        };
        let general = Some("http://proxy.example.org:3128/".to_owned());
        for (server, named, expected) in [
            ("https://203.0.113.7:6443", None, &general),
            ("https://203.0.113.7:6443", Some(""), &general),
            ("https://10.1.2.3:6443", None, &None),
            ("https://api.internal:6443", None, &None),
            ("http://203.0.113.7:8080", None, &None),
            ("https://127.0.0.1:6443", None, &None),
            ("https://[::1]:6443", None, &None),
            ("https://localhost:6443", None, &None),
            (
                "https://10.1.2.3:6443",
                Some("socks5://127.0.0.1:1080"),
                &Some("socks5://127.0.0.1:1080/".to_owned()),
            ),
        ] {
            assert_eq!(proxy(server, named).as_ref(), Ok(expected), "{server}");
        }
        let error = proxy("https://10.1.2.3:6443", Some("ftp://10.0.0.1")).unwrap_err();
        assert!(error.starts_with("proxy-url is `ftp://10.0.0.1`: write http://"));
    }
}
