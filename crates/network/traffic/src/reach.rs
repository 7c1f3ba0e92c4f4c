//! How each application is reached, and whether it reaches its neighbours.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::AppKey;
use krake_model::condition::ConditionType::{Exposed, Https, NeighboursReachable, ServicesOffered};
use krake_model::condition::{ConditionType, Reason};
use krake_spec::expose::Entrance;
use krake_workload::calls::Call;
use krake_workload::offers::PODS_MAX;

use crate::directory::{App, Apps, Directory, Gateway};
use crate::namespace::{Offer, Published, offers, published};

/// What the status and the placement of an application have to know about its traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Its public names.
    pub addresses: Vec<String>,
    /// Its conditions.
    pub findings: Vec<Finding>,
    /// The neighbours that it calls or is called by, from which a move must not cut it off.
    pub tie: Option<Tie>,
}

/// A condition without its times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// One of [`Finding::KINDS`].
    pub kind: ConditionType,
    /// Whether all is well.
    pub holds: bool,
    /// The reason, for programs.
    pub reason: Reason,
    /// The reason, for people.
    pub message: String,
}

/// The most problems that one condition names.
const PROBLEMS_MAX: usize = 5;

impl Finding {
    /// The types of the conditions about traffic.
    pub const KINDS: [ConditionType; 4] = [Exposed, Https, ServicesOffered, NeighboursReachable];

    pub(crate) fn failed(
        kind: ConditionType,
        reason: Reason,
        mut problems: Vec<String>,
    ) -> Option<Self> {
        problems.dedup();
        problems.truncate(PROBLEMS_MAX);
        let message = problems.join(". ");
        (!problems.is_empty()).then_some(Self {
            kind,
            holds: false,
            reason,
            message,
        })
    }

    pub(crate) fn good(kind: ConditionType, reason: Reason, message: String) -> Self {
        Self {
            kind,
            holds: true,
            reason,
            message,
        }
    }
}

/// The connections with neighbours that work now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tie {
    /// The backends at which all of them would work, by the names of their gateways.
    pub backends: BTreeSet<String>,
    /// The neighbour that allows the fewest, such as `application db` or `namespace shop`.
    pub neighbour: String,
}

impl Reach {
    pub(crate) fn tie_to(&mut self, neighbour: String, backends: BTreeSet<String>) {
        self.tie = Some(match self.tie.take() {
            Some(tie) if tie.backends.is_subset(&backends) => tie,
            Some(tie) => Tie {
                backends: &tie.backends & &backends,
                neighbour,
            },
            None => Tie {
                backends,
                neighbour,
            },
        });
    }
}

/// One warning for the problems that a call has at several sites.
pub(crate) fn of_sites(problems: Vec<String>) -> Option<String> {
    let count = problems.len();
    let first = problems.into_iter().next()?;
    Some(match count {
        1 => first,
        _ => format!("{first} (it cannot be reached from {count} of the sites)"),
    })
}

impl Directory {
    /// The reach of the applications of a namespace, by name. Those with an empty one are left out.
    pub fn reaches(&self, namespace: &str) -> BTreeMap<String, Reach> {
        let Some(apps) = self.namespaces.get(namespace) else {
            return BTreeMap::new();
        };
        let offers = offers(apps);
        let mut hosts = BTreeMap::<&str, Vec<Published<'_>>>::new();
        for host in published(self, &self.public_ports(), namespace, apps) {
            hosts.entry(host.name).or_default().push(host);
        }
        let mut all = BTreeMap::<String, Reach>::new();
        for (name, app) in apps.iter() {
            let mut reach = all.remove(name).unwrap_or_default();
            if !app.offered.entrances.is_empty() || !app.unfit.is_empty() {
                self.expose(
                    app,
                    self.yielded(name, apps, &offers),
                    hosts.get(&**name).map_or(&[], Vec::as_slice),
                    &mut reach,
                );
            }
            let withheld = self.withheld(name, app, &offers);
            reach
                .findings
                .extend(Finding::failed(ServicesOffered, Reason::Withheld, withheld));
            let (mut reached, mut problems) = self.tie_to_callees(namespace, app, &mut reach);
            let named = app
                .offered
                .named
                .iter()
                .filter_map(|host| offers.get(&**host));
            for (at, namesakes) in
                named.flat_map(|namesakes| app.active.iter().map(move |at| (at, namesakes)))
            {
                let offer = self.meant(namesakes, apps, at);
                if let Some(problem) =
                    self.obstacle(app, offer, at, self.called(Some(app), offer, at))
                {
                    problems.push(problem);
                    continue;
                }
                reached.push(match app.offered.hidden.contains(&offer.service.name) {
                    true => "the Service in a Secret".to_owned(),
                    false => offer.service.name.clone(),
                });
                let works =
                    |from: &str, to: Option<&str>| self.obstacle(app, offer, from, to).is_none();
                let from = self.backends_where(offer, at, |from| {
                    works(from, self.called(Some(app), offer, from))
                });
                let to = self.backends_where(offer, at, |to| works(at, Some(to)));
                if let Some((from, to)) = from.zip(to) {
                    reach.tie_to(format!("application {}", offer.name), from);
                    let other = all.entry(offer.name.to_owned()).or_default();
                    other.tie_to(format!("application {name}"), to);
                }
            }
            reached.dedup();
            let good = || {
                Finding::good(
                    NeighboursReachable,
                    Reason::Reachable,
                    format!("it can reach {}", reached.join(", ")),
                )
            };
            let reason = match !problems.is_empty() && self.is_cut_off(namespace, app, &offers) {
                true => Reason::CallExcluded,
                false => Reason::Unreachable,
            };
            let failed = Finding::failed(NeighboursReachable, reason, problems);
            reach
                .findings
                .extend(failed.or_else(|| (!reached.is_empty()).then(good)));
            if reach != Reach::default() {
                all.insert(name.clone(), reach);
            }
        }
        self.tie_to_callers(namespace, &mut all);
        all
    }

    /// Whether constraints keep a copy of an application from a Service that it names.
    fn is_cut_off(
        &self,
        namespace: &str,
        app: &App,
        offers: &BTreeMap<&str, Vec<Offer<'_>>>,
    ) -> bool {
        let named = app
            .offered
            .named
            .iter()
            .filter_map(|host| offers.get(&**host));
        let named = Vec::from_iter(named);
        app.active.iter().any(|at| {
            let mut meant = (named.iter())
                .map(|namesakes| self.meant(namesakes, &self.namespaces[namespace], at));
            meant.any(|offer| self.is_breach(app, offer, at))
                || self.has_breaching_call(namespace, app, at)
        })
    }

    /// Whether constraints keep `caller` at the backend `from` from each copy of a Service.
    pub(crate) fn is_breach(&self, caller: &App, offer: &Offer<'_>, from: &str) -> bool {
        let there = self.called(Some(caller), offer, from);
        self.breach((Some(caller), offer.app), from, there)
            .is_some()
    }

    /// The backends at which a call from the backend `at` would work after a move of one side.
    /// `None` if the Service runs nowhere.
    pub(crate) fn backends_where(
        &self,
        offer: &Offer<'_>,
        at: &str,
        works: impl Fn(&str) -> bool,
    ) -> Option<BTreeSet<String>> {
        let known = self.gateways.keys().chain(&offer.app.active);
        let backends = known.map(String::as_str).chain([at]);
        let allowed = backends.filter(|one| works(one)).map(str::to_owned);
        (!offer.app.active.is_empty()).then(|| allowed.collect())
    }

    /// Why Services or pods of an application are not offered, if its user may expect that they are.
    fn withheld(
        &self,
        name: &str,
        app: &App,
        offers: &BTreeMap<&str, Vec<Offer<'_>>>,
    ) -> Vec<String> {
        let services = app
            .offered
            .services
            .iter()
            .filter(|_| !self.gateways.is_empty());
        let own = services
            .flat_map(|service| &offers[&*service.name])
            .filter(|offer| offer.name == name);
        let explained = own.filter_map(|offer| {
            let service = offer.service;
            let Some(why) = &offer.withheld else {
                return service.pod_names.warning(&service.name);
            };
            (why.surprises() || !service.offer_to.is_empty()).then(|| {
                let (name, why) = (&service.name, why.explain());
                format!("Service {name} is not offered at other sites: {why}")
            })
        });
        explained.collect()
    }

    /// Whether the backend `at` has the first of `namesakes` instead of `offer`.
    fn is_replaced(&self, offer: &Offer<'_>, first: &Offer<'_>, apps: &Apps, at: &str) -> bool {
        let gateway = self.gateways.get(at);
        gateway.is_some_and(|one| one.announcement.pods.is_some())
            && offer.yields_to(first, apps, at)
    }

    /// The Service that a pod at a backend gets, of those that have one name.
    fn meant<'a, 'b>(&self, namesakes: &'a [Offer<'b>], apps: &Apps, at: &str) -> &'a Offer<'b> {
        let first = &namesakes[0];
        let here = namesakes.iter().find(|offer| {
            offer.app.active.iter().any(|there| there == at)
                && !self.is_replaced(offer, first, apps, at)
        });
        here.unwrap_or(first)
    }

    /// The problems of an application's exposed Services that a site lacks, because an older one
    /// has their name there.
    fn yielded(
        &self,
        name: &str,
        apps: &Apps,
        offers: &BTreeMap<&str, Vec<Offer<'_>>>,
    ) -> Vec<String> {
        let entrances = apps[name].offered.entrances.iter();
        let exposed = entrances.filter_map(|one| one.port.and(offers.get(&*one.name)));
        let problems = exposed.filter_map(|namesakes| {
            let (first, own) = (
                &namesakes[0],
                namesakes.iter().find(|one| one.name == name)?,
            );
            let at = (own.app.active.iter()).find(|at| self.is_replaced(own, first, apps, at))?;
            Some(format!(
                "at {at}, application {} keeps the name of Service {}: rename one of the two",
                first.name, own.service.name
            ))
        });
        problems.collect()
    }

    /// The gateways that may take the clients of an entrance, also those that are silent.
    pub(crate) fn public_gateways(
        &self,
        app: &App,
        entrance: &Entrance,
    ) -> Vec<(&String, &Gateway)> {
        let takes = |one: &Gateway| {
            let mut protocols = one.announcement.public.keys();
            // An Ingress needs only one of its two protocols.
            app.allows(one)
                && protocols.any(|it| *it == entrance.protocol || entrance.port.is_none())
        };
        self.gateways.iter().filter(|(_, one)| takes(one)).collect()
    }

    fn expose(
        &self,
        app: &App,
        mut problems: Vec<String>,
        hosts: &[Published<'_>],
        reach: &mut Reach,
    ) {
        let (mut seen, mut stopped) = (BTreeSet::new(), Vec::new());
        for entrance in &app.offered.entrances {
            let (name, protocol) = (&entrance.name, entrance.protocol);
            let public = self.public_gateways(app, entrance);
            if public.is_empty() {
                problems.push(format!("no gateway that its constraints allow takes public traffic for {name}: an operator has to set `gateway.{protocol}`"));
            } else if hosts.iter().all(|host| host.entrance != entrance) {
                problems.push(format!("{name} has no host name: give it `hosts`, or let an operator set `gateway.zone`"));
            } else if public.iter().all(|(_, one)| one.is_silent) {
                let at = public[0].0;
                stopped.push(format!(
                    "no public gateway for {name} runs, such as that of {at}"
                ));
            } else {
                let running = public.iter().filter(|(_, gateway)| !gateway.is_silent);
                let paths = running.flat_map(|(from, _)| {
                    let copies = app.active.iter();
                    copies.map(move |at| self.lacks_relay(from, at, |_, relay| app.allows(relay)))
                });
                stopped.extend(paths.min().flatten());
            }
        }
        let lacks_controller = |at: &&String| {
            let gateway = self.working(at);
            gateway.is_some_and(|one| one.announcement.ingress.is_empty())
        };
        let ingress = app.offered.entrances.iter().find(|one| one.port.is_none());
        if let Some((one, at)) = ingress.zip(app.active.iter().find(lacks_controller)) {
            problems.push(format!(
                "it runs at {at}, whose gateway has no ingress controller for {}",
                one.name
            ));
        }
        let cut_off = app.active.iter().find(|at| self.working(at).is_none());
        if let Some(at) = cut_off.filter(|_| problems.is_empty() && !hosts.is_empty()) {
            stopped.push(format!("it runs at {at}, which has no working gateway"));
        }
        problems.extend(app.unfit.iter().cloned());
        let mut unproven = Vec::new();
        for Published {
            host,
            port,
            is_unproven,
            ..
        } in hosts
        {
            let address = match port {
                Ok(Some(port)) => format!("{host}:{port}"),
                Ok(None) => host.clone(),
                Err(why) => {
                    let all = if *is_unproven {
                        &mut unproven
                    } else {
                        &mut problems
                    };
                    all.extend((!all.contains(why)).then(|| why.clone()));
                    continue;
                }
            };
            if seen.insert(address.clone()) {
                reach.addresses.push(address);
            }
        }
        let good = || {
            Finding::good(
                Exposed,
                Reason::Published,
                format!("gateways serve {}", reach.addresses.join(", ")),
            )
        };
        let reason = match stopped.is_empty() {
            true if problems.is_empty() => Reason::Unproven,
            true => Reason::NotPublished,
            false => Reason::NoGateway,
        };
        stopped.extend(problems.into_iter().chain(unproven));
        let finding = Finding::failed(Exposed, reason, stopped).unwrap_or_else(good);
        reach.findings.push(finding);
        self.certify(app, hosts, reach);
    }

    /// The backend of the copy that is the easiest to reach from the backend `from`.
    pub(crate) fn called<'a>(
        &self,
        caller: Option<&App>,
        offer: &Offer<'a>,
        from: &str,
    ) -> Option<&'a str> {
        let copies = offer.app.active.iter().map(String::as_str);
        let is_barred = |at| self.breach((caller, offer.app), from, Some(at)).is_some();
        copies.min_by_key(|at| (*at != from, is_barred(*at), self.working(at).is_none()))
    }

    /// Why `caller` at the backend `from` does not reach a Service at the backend `there`.
    fn obstacle(
        &self,
        caller: &App,
        offer: &Offer<'_>,
        from: &str,
        there: Option<&str>,
    ) -> Option<String> {
        let (service, app) = (&offer.service.name, offer.name);
        let why = if there == Some(from) {
            return None;
        } else if caller.offered.routed.contains(service) {
            "an Ingress leads only to Services at its own site".to_owned()
        } else {
            let named = caller.offered.named_pods.iter();
            let pods = named.filter(|call| call.service == *service);
            let gap = self.gap(offer, &Vec::from_iter(pods), from, there);
            gap.or_else(|| self.breach((Some(caller), offer.app), from, there))?
        };
        let call = match caller.offered.hidden.contains(service) {
            true => "one of its Secrets names a Service of another application".to_owned(),
            false => format!("its manifests name Service {service} of application {app}"),
        };
        Some(format!(
            "{call}, which cannot be reached from {from}: {why}"
        ))
    }

    /// Why gateways do not lead from the backend `from` to a Service at another backend `there`, or
    /// to these of its pods.
    pub(crate) fn gap(
        &self,
        offer: &Offer<'_>,
        pods: &[&Call],
        from: &str,
        there: Option<&str>,
    ) -> Option<String> {
        let (service, names) = (offer.service, &offer.service.pod_names);
        // A pod that cannot exist has no name at its own site either.
        let lacks_name = |call: &&&Call| {
            call.pod.iter().any(|pod| !names.offered.contains(pod))
                && (names.has_more || service.direct_ports.is_none())
        };
        let cut_off = there.filter(|at| self.working(at).is_none());
        match (&offer.withheld, self.working(from), cut_off) {
            (Some(why), ..) => Some(why.explain()),
            (None, None, _) => Some(format!("{from} has no gateway")),
            (None, Some(own), _) if own.announcement.pods.is_none() => Some(format!(
                "the gateway of {from} takes no connections of pods (`gateway.pods`)"
            )),
            (None, Some(_), Some(there)) => Some(format!("{there} has no gateway")),
            (None, Some(_), None) if pods.is_empty() => None,
            (None, Some(_), None) => match pods.iter().find(lacks_name) {
                Some(Call { pod, secret, .. }) => {
                    let hidden = secret.as_ref().map(|secret| format!("the pod in {secret}"));
                    let pod = hidden.or_else(|| Some(format!("pod {}", pod.as_ref()?)))?;
                    Some(format!(
                        "{pod} has no name at other sites, because only the first {PODS_MAX} pods of a headless Service have one"
                    ))
                }
                None => None,
            },
        }
    }

    /// What would not work if an application were stored like this. `backends` are those at which
    /// it may run.
    pub fn warnings(&self, key: &AppKey, mut app: App, backends: &[String]) -> Vec<String> {
        let uncertified = Vec::from_iter(self.uncertified(&key.namespace, &app));
        if app.offered.named.is_empty()
            && (app.offered.services.is_empty() || self.gateways.is_empty())
        {
            return uncertified;
        }
        app.succeed(self.get(key).map(|stored| &**stored));
        let mut next = self.clone();
        next.set(key, Some(app));
        let apps = &next.namespaces[&key.namespace];
        let offers = offers(apps);
        let named = apps[&key.name]
            .offered
            .named
            .iter()
            .filter_map(|host| offers.get(&**host));
        let unreached = named.filter_map(|namesakes| {
            let obstacles = backends.iter().filter_map(|at| {
                let offer = next.meant(namesakes, apps, at);
                let caller = &*apps[&key.name];
                next.obstacle(caller, offer, at, next.called(Some(caller), offer, at))
            });
            of_sites(obstacles.collect())
        });
        let mut warnings: Vec<String> = unreached.chain(uncertified).collect();
        warnings.extend(next.withheld(&key.name, &apps[&key.name], &offers));
        warnings.extend(next.portless(key));
        let callers = next.excluded_callers(key, backends);
        warnings.extend(callers.into_iter().take(PROBLEMS_MAX));
        warnings.extend(next.excluded_clients(&apps[&key.name], backends));
        warnings
    }
}
