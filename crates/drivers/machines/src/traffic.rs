//! The machines that the site's gateway may dial.

use std::net::SocketAddr;

use async_trait::async_trait;
use krake_driver::{BackendError, Traffic};
use krake_model::traffic::Wiring;

use crate::backend::Machines;
use crate::cache::Entry;
use crate::judge::Marked;

/// Adds the running machines of a copy.
fn wire(copy: Marked<'_>, wiring: &mut Wiring) {
    for part in &copy.mark.parts {
        let instances = copy
            .unit
            .instances
            .iter()
            .filter(|one| one.part == part.name && one.state.is_on());
        let addresses: Vec<_> = instances.filter_map(|one| one.address).collect();
        for port in part.ports.iter().filter(|port| !port.is_udp) {
            let endpoints = addresses
                .iter()
                .map(|address| SocketAddr::new(*address, port.port));
            wiring.endpoints.insert(
                (copy.mark.uid, part.name.clone(), port.port),
                endpoints.collect(),
            );
        }
    }
}

#[async_trait]
impl Traffic for Machines {
    async fn wiring(&self) -> Result<Wiring, BackendError> {
        let mut wiring = Wiring::default();
        self.cache
            .look(|units| {
                units
                    .values()
                    .filter_map(Entry::copy)
                    .for_each(|copy| wire(copy, &mut wiring))
            })
            .await?;
        Ok(wiring)
    }

    async fn wiring_changed(&self) {
        self.cache.rewired.notified().await;
    }
}
