//! Keeps clients from an ingress controller until it knows a new copy.
//!
//! A controller reads Ingresses and endpoints with a delay, and answers 404 or 503 meanwhile. No
//! object says when it has caught up.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use krake_model::Steady;
use krake_spec::expose::CONTROLLER_TIME;

use crate::routes::Local;

/// From when the controller here gets the clients of each destination.
#[derive(Debug, Default)]
pub struct Arrivals(Option<BTreeMap<String, Steady>>);

impl Arrivals {
    /// Removes the `controllers` from the destinations that are new here, so that gateways use
    /// another copy or wait. Returns whether it has removed any. At the first call nothing is new.
    pub fn hold_back(
        &mut self,
        local: &mut Local,
        controllers: &[SocketAddr],
        now: Steady,
    ) -> bool {
        let from = |id: &String| match &self.0 {
            Some(known) => *known.get(id).unwrap_or(&(now + CONTROLLER_TIME)),
            None => now,
        };
        let ingresses =
            (local.endpoints.iter()).filter(|(_, at)| at.iter().any(|at| controllers.contains(at)));
        let all: BTreeMap<String, Steady> =
            ingresses.map(|(id, _)| (id.clone(), from(id))).collect();
        let before = local.endpoints.len();
        local
            .endpoints
            .retain(|id, _| all.get(id).is_none_or(|from| *from <= now));
        self.0 = Some(all);
        local.endpoints.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ingress_that_has_just_arrived_waits() {
        let mut arrivals = Arrivals::default();
        let mut served = |millis, ids: &[&str]| {
            let mut local = Local::default();
            let at = |id: &str| SocketAddr::from(([10, 0, 0, u8::from(id == "b:80")], 80));
            local
                .endpoints
                .extend(ids.iter().map(|id| ((*id).to_owned(), vec![at(id)])));
            arrivals.hold_back(&mut local, &[at("")], Steady::default().plus_millis(millis));
            Vec::from_iter(local.endpoints.into_keys()).join(" ")
        };
        assert_eq!(served(0, &["a:http"]), "a:http");
        let all = ["a:http", "b:80", "b:tls"];
        assert_eq!(served(1000, &all), "a:http b:80");
        assert_eq!(served(4999, &all), "a:http b:80");
        assert_eq!(served(5000, &all), "a:http b:80 b:tls");
        assert_eq!(served(6000, &[]), "");
        assert_eq!(served(7000, &all), "b:80");
    }
}
