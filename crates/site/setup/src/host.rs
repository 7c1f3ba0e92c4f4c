//! The addresses and host names at which others reach this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{anyhow, ensure};
use krake_gateway::config::{addresses_of, is_host};

/// An IP address or a host name, which may be that of a router.
#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) text: String,
    /// Its present address. IPv4 is preferred.
    pub(crate) ip: IpAddr,
}

impl Host {
    /// Reads an answer without a port. A name must have an address.
    pub(crate) fn read(text: &str) -> anyhow::Result<Self> {
        let wrong = "write a host name or an IP address, such as oslo.example.org or 203.0.113.7";
        ensure!(is_host(text), wrong);
        let found = addresses_of(text).ok().and_then(|mut all| all.pop_first());
        let ip = found.ok_or_else(|| {
            anyhow!("{text} has no address: correct the name, or add its DNS record first")
        })?;
        ensure!(!ip.is_unspecified(), "others cannot reach {text}: {wrong}");
        let text = text.to_owned();
        Ok(Self { text, ip })
    }

    /// Reads `HOST` or `HOST:PORT`.
    pub(crate) fn with_port(answer: &str, default: u16) -> anyhow::Result<(Self, u16)> {
        let split = answer.rsplit_once(':');
        let Some((host, port)) = split.filter(|_| answer.parse::<IpAddr>().is_err()) else {
            return Ok((Self::read(answer)?, default));
        };
        let port = (port.parse())
            .map_err(|_| anyhow!("write HOST or HOST:PORT, such as oslo.example.org:{default}"))?;
        Ok((Self::read(host.trim_matches(['[', ']']))?, port))
    }

    /// `HOST:PORT`
    pub(crate) fn at(&self, port: u16) -> String {
        match self.text.contains(':') {
            true => format!("[{}]:{port}", self.text),
            false => format!("{}:{port}", self.text),
        }
    }
}

/// Where a program listens that others reach at `told`.
pub(crate) fn listening(told: IpAddr) -> IpAddr {
    match told {
        ip if ip.is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_listens_at_the_port_that_others_are_told() {
        for (answer, expected) in [
            ("203.0.113.7", "203.0.113.7:7444 0.0.0.0"),
            ("2001:db8::1", "[2001:db8::1]:7444 ::"),
            ("[2001:db8::1]:8000", "[2001:db8::1]:8000 ::"),
            ("127.0.0.1:8000", "127.0.0.1:8000 127.0.0.1"),
            ("localhost:8000", "localhost:8000 127.0.0.1"),
        ] {
            let (host, port) = Host::with_port(answer, 7444).unwrap();
            assert_eq!(
                format!("{} {}", host.at(port), listening(host.ip)),
                expected
            );
        }
        for wrong in [
            "",
            "203.0.113",
            "0.0.0.0",
            "https://oslo",
            "oslo:http",
            "a b",
        ] {
            assert!(Host::with_port(wrong, 7444).is_err(), "{wrong}");
        }
    }
}
