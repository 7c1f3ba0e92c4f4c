//! Asks DNS for the records that prove a host name.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{RData, RecordType};
use krake_traffic::proofs::{Found, TXT_LABEL};
use tokio::time::timeout;
use tracing::debug;

/// How long the lookups of one host may take. A write may wait for them.
const LOOKUP_TIME: Duration = Duration::from_secs(4);
/// The longest chain of CNAMEs that is followed.
const ALIASES_MAX: usize = 8;

/// The resolver of a node.
#[derive(Debug, Default)]
pub struct Lookup {
    /// The server that its operator has named instead of those of the machine.
    pub server: OnceLock<SocketAddr>,
}

async fn records(resolver: &TokioResolver, name: &str, kind: RecordType) -> Vec<RData> {
    let found = resolver.lookup(format!("{name}."), kind).await;
    let found = found.inspect_err(|error| debug!(name, %kind, %error, "DNS has no such record"));
    let answers = found.iter().flat_map(|found| found.answers());
    answers.map(|record| record.data.clone()).collect()
}

impl Lookup {
    /// A new resolver has no cache, which would hide a record that was just added.
    fn resolver(&self) -> anyhow::Result<TokioResolver> {
        let Some(server) = self.server.get() else {
            return Ok(TokioResolver::builder_tokio()?.build()?);
        };
        let mut named = NameServerConfig::udp_and_tcp(server.ip());
        named
            .connections
            .iter_mut()
            .for_each(|it| it.port = server.port());
        let config = ResolverConfig::from_name_servers(vec![named]);
        Ok(TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).build()?)
    }

    /// What DNS has about a host, as far as it answers in time.
    pub async fn find(&self, host: &str) -> Found {
        let Found {
            mut aliases,
            mut texts,
        } = Found::default();
        let resolver = match self.resolver() {
            Ok(resolver) => resolver,
            Err(error) => {
                tracing::warn!(%error, "host names cannot be proven; set `node.resolver`");
                return Found::default();
            }
        };
        let follow = async {
            while aliases.len() < ALIASES_MAX {
                let last = aliases.last().map_or(host, String::as_str);
                let found = records(&resolver, last, RecordType::CNAME).await;
                let Some(RData::CNAME(next)) = found.first() else {
                    break;
                };
                aliases.push(next.to_ascii().trim_end_matches('.').to_lowercase());
            }
        };
        let read = async {
            for record in records(&resolver, &format!("{TXT_LABEL}{host}"), RecordType::TXT).await {
                if let RData::TXT(text) = record {
                    texts.push(text.to_string());
                }
            }
        };
        let _ = timeout(LOOKUP_TIME, futures::future::join(follow, read)).await;
        Found { aliases, texts }
    }
}
