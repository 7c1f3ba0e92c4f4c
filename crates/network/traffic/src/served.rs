//! Whether clients reach the published Services of the copies at one backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use krake_model::served::{Served, ServedState};
use krake_model::traffic::Wiring;
use krake_model::{AppUid, Viewed as _};
use krake_spec::expose::{EXPOSE_MAX, Entrance};
use krake_workload::outage;
use krake_workload::services::{Service, ingress_backends};
use serde_json::Value;

use crate::directory::{App, Apps, Directory};
use crate::namespace::published;
use crate::offering::Offering;
use crate::routes::Poll;

/// A way from an entrance to pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Way {
    /// It has the state of the way without a ready pod.
    pub(crate) served: Served,
    /// The ports of its Service that clients use.
    ports: BTreeSet<u16>,
}

impl Way {
    /// The ready pods behind each of its ports that the backend knows.
    fn pods<'a>(
        &'a self,
        app: &'a App,
        wiring: &'a Wiring,
    ) -> impl Iterator<Item = &'a Vec<SocketAddr>> {
        self.ports.iter().filter_map(|port| {
            let service = self.served.service.clone()?;
            wiring.endpoints.get(&(app.uid, service, *port))
        })
    }

    /// Whether the gateway is let in wherever the ingress controller is. A policy may admit only
    /// the controller.
    fn is_open_behind_ingress(&self, copy: &Offering) -> bool {
        let service = (self.served.service.as_ref()).and_then(|name| copy.service(name));
        let is_open = |service: &Service| {
            let protecting = copy.policies.iter().filter(|one| one.protects(service));
            protecting.map(|one| one.admits_anyone).max() != Some(false)
        };
        self.served.ingress.is_some() && service.is_some_and(is_open)
    }

    /// The way that ends at the controller, if its Service belongs to another application.
    fn to_others(&self, apps: &Apps) -> Option<Self> {
        let name = (self.served.service.as_ref())
            .filter(|_| self.served.state == ServedState::NoService)?;
        let served = Served {
            ingress: self.served.ingress.clone(),
            ..Served::default()
        };
        let ports = BTreeSet::new();
        (apps.values().any(|app| app.offered.service(name).is_some()))
            .then_some(Self { served, ports })
    }
}

/// The ways from entrances to pods.
pub(crate) fn ways(entrances: &[Entrance], manifests: &[Value], services: &[Service]) -> Vec<Way> {
    let mut all = Vec::<Way>::new();
    for Entrance { name, port, .. } in entrances {
        let ingress = port.is_none().then(|| name.clone());
        let behind = match port {
            Some(port) => BTreeMap::from([(name.as_str(), BTreeSet::from([*port]))]),
            None => services_behind(name, manifests, services),
        };
        let none = behind.is_empty().then(|| (None, BTreeSet::new()));
        let behind = behind.into_iter().take(EXPOSE_MAX);
        for (service, ports) in behind.map(|(name, ports)| (Some(name), ports)).chain(none) {
            let state = service.map(|name| match ports.first() {
                None if services.iter().all(|one| one.name != name) => ServedState::NoService,
                None if outage::without_pods(manifests, name, None).fails() => {
                    ServedState::NoServicePort
                }
                first => outage::without_pods(manifests, name, first.copied()),
            });
            let served = Served {
                ingress: ingress.clone(),
                service: service.map(str::to_owned),
                port: *port,
                state: state.unwrap_or_default(),
                since: None,
            };
            let way = Way { served, ports };
            if !all.contains(&way) {
                all.push(way);
            }
        }
    }
    all
}

/// The Services that an Ingress leads to, and those of their ports that it names. Those whose pods
/// the manifests cannot know are left out.
fn services_behind<'a>(
    ingress: &str,
    manifests: &'a [Value],
    services: &[Service],
) -> BTreeMap<&'a str, BTreeSet<u16>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, name, port) in ingress_backends(manifests).filter(|(own, ..)| *own == ingress) {
        let service = services.iter().find(|it| it.name == name);
        let is_unknown = match service {
            Some(service) => service.pods.is_empty(),
            None => {
                let is_named = |one: &Value| one["kind"] == "Service" && one.view().name() == name;
                // Some controllers take an action from an annotation, in place of a Service.
                port["name"] == "use-annotation"
                    || (manifests.iter()).any(|one| is_named(one) || outage::is_operated(one))
            }
        };
        if is_unknown {
            continue;
        }
        let named = (service.iter().flat_map(|it| &it.ports))
            .filter(|(number, name)| port["number"] == *number || port["name"] == *name);
        (all.entry(name).or_default()).extend(named.map(|(number, _)| *number));
    }
    all
}

/// The pods behind the published Ingresses of a copy, for each port that the gateway can judge.
pub(crate) fn behind_ingresses<'a>(
    app: &'a App,
    copy: &'a Offering,
    wiring: &'a Wiring,
) -> impl Iterator<Item = Vec<SocketAddr>> {
    let open = (copy.ways.iter()).filter(|way| way.is_open_behind_ingress(copy));
    open.flat_map(|way| way.pods(app, wiring)).cloned()
}

/// What the gateway has found at some of these addresses.
fn probed(poll: &Poll, addresses: &[SocketAddr]) -> ServedState {
    let Some(all) = &poll.probed else {
        return ServedState::Unknown;
    };
    let tried = addresses.iter().filter_map(|at| all.get(at).copied());
    let best = tried.min_by_key(|state| state.fails());
    best.unwrap_or(ServedState::Untried)
}

/// The state of a way whose gateway runs, and gets clients.
fn state_of(
    way: &Way,
    (app, copy): (&App, &Offering),
    poll: &Poll,
    wiring: &Wiring,
) -> ServedState {
    let pods = Vec::from_iter(way.pods(app, wiring).flatten().copied());
    if way.served.service.is_some() && pods.is_empty() {
        // The manifest of a Service that is not applied yet says nothing.
        let is_applied = way.ports.is_empty() || way.pods(app, wiring).next().is_some();
        return match way.served.state {
            state if state.fails() && !is_applied => ServedState::NoReadyPod,
            state => state,
        };
    }
    if way.served.ingress.is_none() {
        return probed(poll, &pods);
    }
    let controllers = Vec::from_iter(poll.announcement.ingress.values().copied());
    match probed(poll, &controllers) {
        state if state.fails() || controllers.is_empty() => ServedState::NoController,
        ServedState::Connected if way.is_open_behind_ingress(copy) => match probed(poll, &pods) {
            // The cluster's operator may let only the controller in.
            ServedState::Unreachable => ServedState::Connected,
            state => state,
        },
        state => state,
    }
}

impl Directory {
    /// The state of each published way of the copies at the backend `own`. `gateway` has the last
    /// poll of its gateway and its wiring, unless that gateway is missing or has stopped. `unheard`
    /// are the gateways whose nodes are silent.
    pub fn served(
        &self,
        own: &str,
        gateway: Option<(&Poll, &Wiring)>,
        unheard: &BTreeSet<String>,
    ) -> BTreeMap<AppUid, Vec<Served>> {
        let (ports, mut all) = (self.public_ports(), BTreeMap::<_, Vec<Served>>::new());
        for (namespace, apps) in &self.namespaces {
            let is_exposed = |app: &App| app.copy_at(own).is_some_and(|it| !it.ways.is_empty());
            if !apps.values().any(|app| is_exposed(app)) {
                continue;
            }
            let is_trusted = (self.sealed.get(namespace)).is_none_or(|all| all.contains_key(own));
            for host in published(self, &ports, namespace, apps) {
                let (app, entrance) = (host.app, host.entrance);
                let public = self.public_gateways(app, entrance);
                // The condition `Exposed` explains a name that no gateway would serve.
                let is_published = host.port.is_ok() && !public.is_empty();
                let Some(copy) = app.copy_at(own).filter(|_| is_published) else {
                    continue;
                };
                let gets_clients = |poll: &Poll| {
                    public.iter().any(|(name, one)| {
                        let runs = !(one.is_silent || one.is_stopped || unheard.contains(*name));
                        let may_be_relayed = runs && !poll.linked.is_empty();
                        *name == own || poll.linked.contains(*name) || may_be_relayed
                    })
                };
                let known = all.entry(app.uid).or_default();
                for whole in &copy.ways {
                    let foreign = whole.to_others(apps);
                    let whole = foreign.as_ref().unwrap_or(whole);
                    let way = &whole.served;
                    let name = way.ingress.as_ref().or(way.service.as_ref());
                    if (name, way.port) != (Some(&entrance.name), entrance.port)
                        || known.iter().any(|one| one.is_same_way(way))
                    {
                        continue;
                    }
                    let state = match gateway.filter(|_| is_trusted) {
                        Some((poll, wiring)) if gets_clients(poll) => {
                            state_of(whole, (app, copy), poll, wiring)
                        }
                        _ if way.state == ServedState::Idle => ServedState::Idle,
                        Some(_) => ServedState::NoLink,
                        None => ServedState::NoGateway,
                    };
                    known.push(Served {
                        state,
                        ..way.clone()
                    });
                }
            }
        }
        all
    }
}
