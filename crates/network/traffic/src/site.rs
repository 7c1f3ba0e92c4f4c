//! What one backend needs: the routes of its gateway, and the mirrors of Services.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use krake_model::AppKey;
use krake_model::traffic::{Mirror, MirrorPort, Mirrors, Protocol, Wiring, pod_name};
use krake_spec::expose::Entrance;
use krake_workload::services::Service;

use crate::claims::service_port;
use crate::directory::{App, Apps, Directory};
use crate::namespace::{Offer, Withheld, kept_at, offers, published};
use crate::offering::Offering;
use crate::pod_names::{has_pod, unready};
use crate::routes::{Destination, Local, Poll, Routes};
use crate::served::behind_ingresses;

/// An offered Service, and who needs its mirror at a backend.
struct Offered<'a> {
    offer: Offer<'a>,
    is_needed: bool,
    /// Whether other namespaces are among them.
    has_other_callers: bool,
}

/// Whether an application has a ready pod at a backend, behind one of its Services or behind any.
/// `None` if the backend knows no such Service.
fn has_pods(wiring: Option<&Wiring>, app: &App, service: Option<&str>) -> Option<bool> {
    let all = wiring?.endpoints.range((app.uid, String::new(), 0)..);
    let own = all.take_while(|((uid, ..), _)| *uid == app.uid);
    let meant = own.filter(|((_, name, _), _)| service.is_none_or(|service| service == name));
    meant.map(|(_, pods)| !pods.is_empty()).max()
}

/// The ports of the mirror of a Service, with their names. Those of several revisions may have the
/// same name or none, which Kubernetes refuses. If the backend has the Service, that one decides,
/// because an EndpointSlice finds its ports by their names.
fn mirrored_ports(wiring: Option<&Wiring>, app: &App, service: &Service) -> Vec<(u16, String)> {
    let mut ports = service.ports.clone();
    let clash = |ports: &[(u16, String)]| {
        let names: BTreeSet<&str> = ports.iter().map(|(_, name)| &**name).collect();
        ports.len() > 1 && (names.len() < ports.len() || names.contains(""))
    };
    let is_here = |(port, _): &(u16, String)| {
        wiring.is_some_and(|all| {
            (all.endpoints).contains_key(&(app.uid, service.name.clone(), *port))
        })
    };
    if clash(&ports) && ports.iter().any(is_here) {
        ports.retain(is_here);
    }
    if clash(&ports) {
        for (port, name) in &mut ports {
            *name = format!("krake-{port}");
        }
    }
    ports
}

/// Whether a copy has a port of a Service, and a pod below that.
fn serves(copy: &Offering, service: &str, port: u16, pod: Option<&String>) -> bool {
    let has_port = |one: &Service| one.ports.iter().any(|(own, _)| *own == port);
    copy.service(service).is_some_and(has_port) && pod.is_none_or(|pod| has_pod(copy, service, pod))
}

/// Whether the ingress controller of the backend `own` can serve an application.
fn has_ingress(wiring: Option<&Wiring>, app: &App, own: &str) -> bool {
    match has_pods(wiring, app, None) {
        Some(true) => true,
        // The controller would answer with an error, although another site can serve.
        Some(false) if app.several.is_some() => false,
        _ => app.proven.iter().any(|backend| backend == own),
    }
}

impl Directory {
    /// The Services of a namespace that another application may call, as the backend `own` sees them.
    fn offered<'a>(&self, namespace: &str, apps: &'a Apps, own: &str) -> Vec<Offered<'a>> {
        let is_here = |app: &App| app.backends.iter().any(|backend| backend == own);
        let here = apps.values().filter(|app| is_here(app)).count();
        let may_be_called = |service: &Service| apps.len() > 1 || !service.offer_to.is_empty();
        let mut services = apps.values().flat_map(|app| &app.offered.services);
        if !services.any(may_be_called) {
            return Vec::new();
        }
        let with_need = |namesakes: Vec<Offer<'a>>| {
            let is_kept = kept_at(&namesakes, apps, own).is_some();
            let offer = namesakes.into_iter().next()?;
            let has_neighbours = here > usize::from(is_here(offer.app));
            let has_other_callers = self.has_callers_at(namespace, offer.service, own);
            (offer.withheld.is_none() && may_be_called(offer.service)).then_some(Offered {
                offer,
                is_needed: !is_kept && (has_neighbours || has_other_callers),
                has_other_callers,
            })
        };
        offers(apps).into_values().filter_map(with_need).collect()
    }

    /// Whether the pods of the backend `own` should call a Service at another backend. `has_pods`
    /// says whether it has a ready pod here.
    fn leads_elsewhere(&self, app: &App, service: &str, own: &str, has_pods: Option<bool>) -> bool {
        let to = app.having(|copy| copy.service(service).is_some());
        let works = |at: &&String| *at != own && self.working(at).is_some();
        let mut others = to.equals().iter().filter(works);
        let leads = if to.equals().is_empty() {
            to.copies.first().iter().any(works)
        } else if to.equals().iter().any(|at| at == own) {
            has_pods == Some(false) && others.any(|at| app.proven.contains(at))
        } else {
            others.next().is_some()
        };
        leads && self.working(own).is_some()
    }

    /// Whether an application has a Service whose name an older one keeps.
    pub fn has_second_service(&self, app: &AppKey) -> bool {
        let Some(apps) = self.namespaces.get(&app.namespace) else {
            return false;
        };
        let mut all = offers(apps).into_values().flatten();
        all.any(|one| one.name == app.name && matches!(one.withheld, Some(Withheld::Taken(_))))
    }

    /// The Services that have to exist at the backend of the gateway `own`. `poll` has the ports
    /// that it has opened for them. `wiring` is that of its backend.
    pub fn mirrors(&self, own: &str, poll: &Poll, wiring: Option<&Wiring>) -> Mirrors {
        let gateway = self.gateways.get(own);
        let Some(address) = gateway.and_then(|gateway| gateway.announcement.pods) else {
            return Mirrors::new();
        };
        let mut mirrors = Mirrors::new();
        for (namespace, apps) in self.served_by(own) {
            let offered = self.offered(namespace, apps, own).into_iter();
            for needed in offered.filter(|one| one.is_needed) {
                let Offer { app, service, .. } = needed.offer;
                // A copy here decides which Services the backend has, and which ports.
                let here = app.copy_at(own).map(|copy| copy.service(&service.name));
                let Some(service) = here.unwrap_or(Some(service)) else {
                    continue;
                };
                let listed = mirrored_ports(wiring, app, service);
                let ports = |host: &str| {
                    let port = |(port, name): &(u16, String)| MirrorPort {
                        name: name.clone(),
                        port: service.direct_ports.as_ref().map_or(*port, |all| all[port]),
                        gateway: (poll.ports.get(&service_port(namespace, host, *port)))
                            .map(|port| SocketAddr::new(address, *port)),
                    };
                    let (all, mut seen) = (listed.iter().map(port), BTreeSet::new());
                    Vec::from_iter(all.filter(|one| seen.insert(one.port)))
                };
                let has_pods = has_pods(wiring, app, Some(&service.name));
                let mirror = Mirror {
                    app: app.uid,
                    is_outward: service.is_outward,
                    is_headless: service.direct_ports.is_some(),
                    has_other_callers: needed.has_other_callers,
                    ports: ports(&service.name),
                    pods: self.mirrored_pods((namespace, app, service), poll, ports),
                    is_elsewhere: self.leads_elsewhere(app, &service.name, own, has_pods),
                };
                mirrors.insert((namespace.clone(), service.name.clone()), mirror);
            }
        }
        mirrors
    }

    /// The routes of the gateway `own`, without their version. `wiring` is that of its backend.
    pub fn routes(&self, own: &str, wiring: Option<&Wiring>) -> Routes {
        let gateways = self.gateways.iter();
        let mut routes = Routes {
            own: own.to_owned(),
            zones: self.zones(),
            gateways: gateways
                .map(|(name, one)| (name.clone(), one.announcement.clone()))
                .collect(),
            sealed: (*self.sealed).clone(),
            bounds: self.bounds(own),
            ..Routes::default()
        };
        let announced = routes.gateways.get(own).cloned().unwrap_or_default();
        let (ports, mut local) = (self.public_ports(), Local::default());
        let endpoints = |app: &App, service: &str, port: u16| {
            let found = wiring?.endpoints.get(&(app.uid, service.to_owned(), port));
            found.cloned()
        };
        for (namespace, apps) in self.served_by(own) {
            let mut add = |(name, app): (&str, &App),
                           part: String,
                           to: Destination,
                           here: Option<Vec<SocketAddr>>| {
                let id = format!("{namespace}/{name}/{part}");
                let excluded = self
                    .gateways
                    .iter()
                    .filter(|(_, gateway)| !app.allows(gateway));
                let destination = Destination {
                    namespace: namespace.clone(),
                    app: name.to_owned(),
                    excluded: excluded.map(|(name, _)| name.clone()).collect(),
                    suspended: self.tenants.suspended.contains_key(namespace),
                    ..to
                };
                local.endpoints.extend(here.map(|here| (id.clone(), here)));
                routes.destinations.insert(id.clone(), destination);
                id
            };
            for host in published(self, &ports, namespace, apps) {
                let (Ok(port), app, entrance) = (&host.port, host.app, host.entrance) else {
                    continue;
                };
                let (port, protocol) = (*port, entrance.protocol);
                let part = match (protocol, entrance.port) {
                    (Protocol::Tcp, Some(port)) => format!("{}:{port}", entrance.name),
                    _ => format!("{}:{protocol}", host.host),
                };
                let serves = |one: &&Entrance| host.is_served_by(one);
                let ways = app
                    .copy_at(own)
                    .into_iter()
                    .flat_map(|copy| &copy.entrances);
                let here = ways.filter(serves).find_map(|one| match one.port {
                    Some(port) => endpoints(app, &one.name, port),
                    None => (announced.ingress.get(&protocol))
                        .filter(|_| has_ingress(wiring, app, own))
                        .map(|address| vec![*address]),
                });
                let to = add((host.name, app), part, host.destination(), here);
                let redirects = self.tenants.redirects(own, namespace);
                let way = host.way(port, to, redirects && announced.certifies(&host.host));
                let ways = routes.hosts.entry(host.host).or_default();
                if ways.iter().all(|known| known.to != way.to) {
                    ways.push(way);
                }
            }
            for Offered {
                offer, is_needed, ..
            } in self.offered(namespace, apps, own)
            {
                let (app, service) = (offer.app, offer.service);
                let unready = wiring.map(|all| unready((namespace, app, &service.name), own, all));
                local.unready.extend(unready.into_iter().flatten());
                let pods = service.pod_names.offered.iter().map(Some);
                for pod in [None].into_iter().chain(pods) {
                    let host = pod
                        .map_or_else(|| service.name.clone(), |pod| pod_name(pod, &service.name));
                    let is_mirrored = is_needed && announced.pods.is_some();
                    for (port, _) in &service.ports {
                        let to = Destination {
                            offered_to: service.offer_to.clone(),
                            affinity: service.has_affinity,
                            ..app.having(|copy| serves(copy, &service.name, *port, pod))
                        };
                        let part = format!("pods/{host}:{port}");
                        let id = add((offer.name, app), part, to, endpoints(app, &host, *port));
                        let key = is_mirrored.then(|| service_port(namespace, &host, *port));
                        routes.mirrored.extend(key.map(|key| (key, id)));
                    }
                }
            }
        }
        self.add_doors(wiring, &mut routes, &mut local);
        routes.local = wiring.map(|wiring| self.completed(local, wiring, &routes));
        routes
    }

    /// Adds the addresses that have to be tried, and the pods if they have anything to call.
    fn completed(&self, mut local: Local, wiring: &Wiring, routes: &Routes) -> Local {
        local.checks.clone_from(&wiring.checks);
        let public = routes.hosts.values().flatten().map(|way| &way.to);
        local.probed = (public.filter_map(|id| local.endpoints.get(id)).cloned()).collect();
        for app in self
            .served_by(&routes.own)
            .flat_map(|(_, apps)| apps.values())
        {
            let copy = app.copy_at(&routes.own).into_iter();
            (local.probed).extend(copy.flat_map(|copy| behind_ingresses(app, copy, wiring)));
        }
        if !routes.mirrored.is_empty() {
            self.add_callers(wiring, routes, &mut local);
        }
        local
    }

    /// Notes the namespace of each pod that may call, and its application where that matters.
    fn add_callers(&self, wiring: &Wiring, routes: &Routes, local: &mut Local) {
        let apps = self.namespaces.values().flat_map(|apps| apps.iter());
        let names: HashMap<_, _> = apps.map(|(name, app)| (app.uid, name)).collect();
        for (address, source) in &wiring.sources {
            let namespace = source.namespace.clone().unwrap_or_default();
            if let Some(name) = source.app.and_then(|uid| names.get(&uid)) {
                if source.is_moving {
                    local.moving.insert(*address, (*name).clone());
                }
                if routes.bounds.contains_key(&namespace) {
                    local.apps.insert(*address, format!("{namespace}/{name}"));
                }
            }
            local.pods.insert(*address, namespace);
        }
    }
}
