//! What the cases require of the addresses for a site's gateway.

use anyhow::{Result, ensure};
use krake_driver::Backend;
use krake_model::AppUid;

/// Checks that the gateway may dial exactly one address for a port of a service.
pub(crate) async fn has_one_endpoint(
    driver: &dyn Backend,
    uid: AppUid,
    service: &str,
    port: u16,
) -> Result<()> {
    ensure!(driver.wiring().await?.endpoints[&(uid, service.to_owned(), port)].len() == 1);
    Ok(())
}

/// Checks that the gateway has nothing to dial.
pub(crate) async fn has_no_endpoints(driver: &dyn Backend) -> Result<()> {
    ensure!(driver.wiring().await?.endpoints.is_empty());
    Ok(())
}
