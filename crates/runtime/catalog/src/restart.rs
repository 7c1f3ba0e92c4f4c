//! The announcement of a node that is stopped in order, so that its applications wait for it.
//!
//! It is an annotation of the Node object. It names the
//! start of the node that it ends, so the first report of the next start makes it void.

use std::time::Duration;

use anyhow::Context as _;
use krake_consensus::Expect;
use krake_model::keys::STOPPED_BOOT;
use krake_model::{GroupId, NodeId};

use crate::catalog::Catalog;
use crate::kinds::views;
use crate::records;

/// The pause after a failed attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// Announces that the node of `site` ends its start number `boot` in order.
///
/// # Errors
/// When the catalog has not taken the announcement within `limit`.
pub async fn announce(
    catalog: &Catalog,
    site: &str,
    boot: u64,
    limit: Duration,
) -> anyhow::Result<()> {
    let attempts = async {
        while write(catalog, site, boot).await.is_err() {
            tokio::time::sleep(PAUSE).await;
        }
    };
    Ok(tokio::time::timeout(limit, attempts).await?)
}

async fn write(catalog: &Catalog, site: &str, boot: u64) -> anyhow::Result<()> {
    let key = records::object("nodes", "", site);
    let read = catalog.read(&key);
    let (mut object, entry) = read.context("the catalog has no Node object")?;
    object["metadata"]["annotations"][STOPPED_BOOT] = boot.to_string().into();
    let expect = Expect::Revision(entry.modified);
    let command = vec![key.put(&object, expect)];
    catalog.propose(GroupId::META, command).await?;
    Ok(())
}

/// The node of a Node object, and the last of its starts that it has ended in order.
pub fn announced(node: &views::Node) -> Option<(NodeId, u64)> {
    let boot = node.metadata.annotations.stopped_boot.parse();
    node.spec.node.zip(boot.ok())
}
