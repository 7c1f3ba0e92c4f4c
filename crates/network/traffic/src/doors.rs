//! The routes from the senders of a transfer to its receivers.
//!
//! To a gateway, a receiver is a Service of the application that only the sending backend mirrors.

use krake_model::traffic::Wiring;
use krake_model::transfer::{Stage, Transfer};

use crate::claims::service_port;
use crate::directory::{Directory, gateway_name};
use crate::routes::{Destination, Local, Routes, TRANSFERS};

/// The way to one receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Door {
    name: String,
    /// The gateway of the sender.
    from: String,
    /// The gateway of the receiver.
    to: String,
}

/// The doors that these transfers need.
pub fn of(transfers: &[Transfer]) -> impl Iterator<Item = Door> {
    let open = transfers
        .iter()
        .filter(|one| !matches!(one.stage, Stage::Promoting | Stage::Committed));
    open.flat_map(|transfer| {
        transfer.parts().into_iter().map(|part| Door {
            name: Transfer::door(&transfer.id, part),
            from: gateway_name(&transfer.from.site, &transfer.from.backend),
            to: gateway_name(&transfer.to.site, &transfer.to.backend),
        })
    })
}

/// The key of a door in [`Routes::mirrored`].
pub fn port_key(namespace: &str, door: &str) -> String {
    service_port(namespace, door, 0)
}

impl Directory {
    /// Adds all doors. Gateways between the two ends need them, too, because they may relay.
    pub(crate) fn add_doors(
        &self,
        wiring: Option<&Wiring>,
        routes: &mut Routes,
        local: &mut Local,
    ) {
        for (namespace, apps) in &self.namespaces {
            for (name, app) in apps.iter() {
                for door in &app.doors {
                    let id = format!("{namespace}/{name}/{TRANSFERS}/{}", door.name);
                    if door.from == routes.own {
                        routes
                            .mirrored
                            .insert(port_key(namespace, &door.name), id.clone());
                    }
                    let key = (app.uid, door.name.clone(), 0);
                    let here = wiring.and_then(|wiring| wiring.endpoints.get(&key));
                    local
                        .endpoints
                        .extend(here.map(|here| (id.clone(), here.clone())));
                    let destination = Destination {
                        namespace: namespace.clone(),
                        app: name.clone(),
                        copies: vec![door.to.clone()],
                        ..Destination::default()
                    };
                    routes.destinations.insert(id, destination);
                }
            }
        }
    }
}
