//! Finds out who a client is, if a trusted proxy stands before the gateway.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use ppp::{HeaderResult, PartialResult as _, v1, v2};

use crate::config::Config;
use crate::failure::Cause;
use crate::meters::Metered;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The largest size of a PROXY header.
const HEADER_BYTES_MAX: usize = 4096;

impl Config {
    pub(crate) fn trusts(&self, address: IpAddr) -> bool {
        let mut all = self.trusted_proxies.iter();
        all.any(|network| network.0.contains(&address))
    }
}

/// The source and the length of the PROXY header at the start of `bytes`. `None` if more of it has
/// to come. A proxy's own connection has no source.
fn parse(bytes: &[u8]) -> Result<Option<(Option<IpAddr>, usize)>, Cause> {
    match HeaderResult::parse(bytes) {
        HeaderResult::V1(Ok(header)) => {
            let source = match header.addresses {
                v1::Addresses::Tcp4(ends) => Some(ends.source_address.into()),
                v1::Addresses::Tcp6(ends) => Some(ends.source_address.into()),
                v1::Addresses::Unknown => None,
            };
            Ok(Some((source, header.header.len())))
        }
        HeaderResult::V2(Ok(header)) => {
            let source = match header.addresses {
                _ if header.command == v2::Command::Local => None,
                v2::Addresses::IPv4(ends) => Some(ends.source_address.into()),
                v2::Addresses::IPv6(ends) => Some(ends.source_address.into()),
                _ => None,
            };
            Ok(Some((source, header.len())))
        }
        // The library takes a line that ends within an address for a wrong one.
        HeaderResult::V1(_) if bytes.len() < HEADER_BYTES_MAX && !bytes.contains(&b'\n') => {
            Ok(None)
        }
        part @ HeaderResult::V2(_) if bytes.len() < HEADER_BYTES_MAX && part.is_incomplete() => {
            Ok(None)
        }
        _ => Err(Cause::BadProxyHeader),
    }
}

/// Reads the PROXY header, if the connection of a trusted proxy begins with one. Returns the
/// address of the client.
pub(crate) async fn client_of(
    config: &Config,
    stream: &mut Metered,
    peer: IpAddr,
) -> Result<IpAddr, Cause> {
    let has_header = config.trusts(peer)
        && (stream.begins_with(b"PROXY ").await || stream.begins_with(v2::PROTOCOL_PREFIX).await);
    if !has_header {
        return Ok(peer);
    }
    loop {
        if let Some((source, length)) = parse(&stream.ahead)? {
            stream.ahead.drain(..length);
            return Ok(source.unwrap_or(peer).to_canonical());
        }
        stream.look_ahead().await.ok_or(Cause::BadProxyHeader)?;
    }
}

/// The other end of an HTTP connection.
pub(crate) struct Origin {
    address: IpAddr,
    text: HeaderValue,
    is_trusted: bool,
}

fn text_of(addresses: &[IpAddr]) -> HeaderValue {
    let all = Vec::from_iter(addresses.iter().map(IpAddr::to_string));
    HeaderValue::try_from(all.join(", ")).unwrap_or(HeaderValue::from_static("unknown"))
}

/// Whether a field says where a request comes from. CGI reads `_` as `-`.
fn is_of_proxies(name: &HeaderName) -> bool {
    let text = name.as_str();
    let is_like = |like: &str| {
        let mut own = text
            .bytes()
            .map(|byte| if byte == b'_' { b'-' } else { byte });
        like.bytes().all(|byte| own.next() == Some(byte))
    };
    text == "forwarded" || is_like("x-forwarded-") || (text.len() == 9 && is_like("x-real-ip"))
}

impl Origin {
    pub(crate) fn new(config: &Config, address: IpAddr) -> Self {
        Self {
            address,
            text: text_of(&[address]),
            is_trusted: config.trusts(address),
        }
    }

    /// Whether a trusted proxy says that its client has used HTTPS.
    pub(crate) fn vouches_for_https(&self, fields: &HeaderMap) -> bool {
        let said = fields.get(FORWARDED_PROTO).filter(|_| self.is_trusted);
        let first = said.and_then(|list| list.to_str().ok()?.split(',').next());
        first.is_some_and(|scheme| ["https", "wss"].contains(&&*scheme.trim().to_ascii_lowercase()))
    }

    /// Writes the fields that tell a pod where a request comes from. Returns the client's address.
    pub(crate) fn declare(&self, config: &Config, fields: &mut HeaderMap, is_tls: bool) -> IpAddr {
        let mut client = self.address;
        if self.is_trusted {
            // Each proxy appends its client. What stands before the first stranger is made up.
            let lists = fields.get_all(FORWARDED_FOR).iter().rev();
            let named = lists.flat_map(|list| list.to_str().unwrap_or_default().rsplit(','));
            let read = |text: &str| {
                let with_port = || Some(text.trim().parse::<SocketAddr>().ok()?.ip());
                text.trim().parse::<IpAddr>().ok().or_else(with_port)
            };
            let mut chain = vec![client];
            for address in named.map_while(read) {
                client = address.to_canonical();
                chain.push(client);
                if !config.trusts(client) {
                    break;
                }
            }
            chain.reverse();
            fields.remove(header::FORWARDED);
            fields.insert(FORWARDED_FOR, text_of(&chain));
            fields.insert(REAL_IP, text_of(&[client]));
        } else {
            for name in Vec::from_iter(fields.keys().filter(|name| is_of_proxies(name)).cloned()) {
                fields.remove(name);
            }
            fields.insert(FORWARDED_FOR, self.text.clone());
            fields.insert(REAL_IP, self.text.clone());
        }
        let scheme = HeaderValue::from_static(if is_tls { "https" } else { "http" });
        fields.entry(FORWARDED_PROTO).or_insert(scheme);
        if let Some(host) = fields.get(header::HOST).cloned() {
            fields.entry(FORWARDED_HOST).or_insert(host);
        }
        client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_header_may_come_byte_by_byte() {
        let ends = [0x21, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 1, 0, 9, 0, 80];
        let (second, local) = (
            [v2::PROTOCOL_PREFIX, &ends].concat(),
            [v2::PROTOCOL_PREFIX, &[0x20, 0, 0, 0]].concat(),
        );
        for (header, source) in [
            (&b"PROXY TCP4 192.0.2.1 10.0.0.1 9 80\r\n"[..], "192.0.2.1"),
            (b"PROXY TCP6 2001:db8::1 ::1 9 80\r\n", "2001:db8::1"),
            (b"PROXY UNKNOWN\r\n", ""),
            (&second, "192.0.2.1"),
            (&local, ""),
        ] {
            for end in 6..header.len() {
                assert_eq!(parse(&header[..end]), Ok(None), "{header:?} {end}");
            }
            let followed = [header, b"\x16\x03\xff\r\n"].concat();
            assert_eq!(
                parse(&followed),
                Ok(Some((source.parse().ok(), header.len())))
            );
        }
        assert_eq!(parse(b"PROXY TCP4 no\r\n"), Err(Cause::BadProxyHeader));
    }

    proptest::proptest! {
        #[test]
        fn no_header_is_longer_than_its_bytes(rest: Vec<u8>, is_binary: bool) {
            let begin = if is_binary { v2::PROTOCOL_PREFIX } else { b"PROXY " };
            let bytes = [begin, &rest].concat();
            assert!(!matches!(parse(&bytes), Ok(Some((_, length))) if length > bytes.len()));
        }
    }
}
