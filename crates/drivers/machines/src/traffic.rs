//! The machines that the site's gateway may dial.

use std::net::SocketAddr;

use async_trait::async_trait;
use krake_driver::{Answered, BackendError, Traffic};
use krake_model::traffic::Wiring;

use crate::backend::Machines;
use crate::cache::Entry;
use crate::judge::Marked;
use crate::platform::Progress;

/// Adds the running machines of a copy. A new one is only checked until it has answered.
fn wire(copy: Marked<'_>, wiring: &mut Wiring) {
    for piece in copy.pieces() {
        let running = piece.instances.iter().filter(|one| one.state.is_on());
        let at = |port| {
            let all = running.clone();
            all.filter_map(move |one| Some((one.id.clone(), SocketAddr::new(one.address?, port))))
        };
        // Before its restart, a machine that is being resized would answer with its old size.
        let is_resizing = copy.mark.resized.contains(&piece.name)
            && !matches!(copy.unit.progress, Progress::Done | Progress::Failed(_));
        if copy.mark.unchecked.contains(&piece.name) && !is_resizing {
            (wiring.checks).extend(piece.part.checked_port().into_iter().flat_map(at));
        }
        for port in piece.part.ports.iter().filter(|port| !port.is_udp) {
            let key = (copy.mark.uid, piece.part.name.clone(), port.port);
            let ready = at(port.port).filter(|_| piece.awaited_port.is_none());
            (wiring.endpoints.entry(key).or_default()).extend(ready.map(|(_, address)| address));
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
        // A guest that reports an address of the gateway would publish the gateway's own machine.
        let own = self.tenancy.lock().gateway_sources.clone();
        for addresses in wiring.endpoints.values_mut() {
            addresses.retain(|at| !own.contains(&at.ip()));
        }
        wiring.checks.retain(|_, at| !own.contains(&at.ip()));
        Ok(wiring)
    }

    fn note_answers(&self, answered: Answered) {
        self.cache.note_answers(answered);
    }

    async fn wiring_changed(&self) {
        self.cache.rewired.notified().await;
    }
}
