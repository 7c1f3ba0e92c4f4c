//! The names of one namespace: which Services are offered, and which host names lead where.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::Timestamp;
use krake_model::keys::OFFER;
use krake_model::traffic::Protocol;
use krake_spec::expose::Entrance;
use krake_workload::services::{Policy, Service};

use crate::claims::service_port;
use crate::directory::{App, Apps, Directory};
use crate::proofs::is_local;
use crate::routes::{Destination, Way};

/// A Service with its application.
pub(crate) struct Offer<'a> {
    pub(crate) name: &'a str,
    pub(crate) app: &'a App,
    pub(crate) service: &'a Service,
    /// Why other sites do not have it.
    pub(crate) withheld: Option<Withheld>,
}

impl Offer<'_> {
    fn age(&self) -> (Timestamp, &str) {
        (self.app.since(&self.service.name), self.name)
    }

    /// Whether it would lose clients of its own with its name, or its user keeps it at its site.
    fn has_own_clients(&self) -> bool {
        let (offered, name) = (&self.app.offered, &self.service.name);
        let is_exposed = |one: &Entrance| one.port.is_some() && one.name == *name;
        self.service.offer == Some(false)
            || self.service.is_outward
            || offered.named_own.contains(name)
            || offered.entrances.iter().any(is_exposed)
    }

    /// Whether the backend `at` gets the Service `first` of another application instead of this
    /// one. Only clients of its own keep the name for it, and only away from those of `first`.
    pub(crate) fn yields_to(&self, first: &Self, apps: &Apps, at: &str) -> bool {
        let calls = |(name, app): (&String, &Arc<App>)| {
            app.copy_at(at).is_some()
                && (name == first.name || app.offered.named.contains(&self.service.name))
        };
        first.withheld.is_none()
            && first.age() < self.age()
            && (!self.has_own_clients() || apps.iter().any(calls))
    }
}

/// The Service that the backend `at` has instead of the first of `namesakes`.
pub(crate) fn kept_at<'a, 'b>(
    namesakes: &'a [Offer<'b>],
    apps: &Apps,
    at: &str,
) -> Option<&'a Offer<'b>> {
    let (first, others) = namesakes.split_first()?;
    let mut here = others.iter().filter(|one| one.app.copy_at(at).is_some());
    here.find(|one| !one.yields_to(first, apps, at))
}

/// Why a Service is not offered at other sites.
pub(crate) enum Withheld {
    ByUser,
    NoPods,
    Protected(String),
    /// This application has an older Service of the name.
    Taken(String),
    /// This application has a newer Service of the name, to which the user has given it.
    Given(String),
}

impl Withheld {
    /// Whether the user may not expect it.
    pub(crate) const fn surprises(&self) -> bool {
        matches!(self, Self::Protected(_) | Self::Taken(_) | Self::Given(_))
    }

    pub(crate) fn explain(&self) -> String {
        let advice = format!("to offer it, annotate the Service with {OFFER}: \"true\"");
        match self {
            Self::ByUser => format!("it has the annotation {OFFER}: \"false\""),
            Self::NoPods => "it has no selector or no TCP port".to_owned(),
            Self::Protected(policy) => format!("NetworkPolicy {policy} protects it; {advice}"),
            Self::Taken(other) => format!(
                "application {other} has an older Service of this name, which keeps the name; rename one of the two"
            ),
            Self::Given(other) => format!(
                "application {other} has a Service of this name, too, which the annotation {OFFER} prefers; rename one of the two"
            ),
        }
    }
}

/// A host name of an entrance, with the public port for TCP, or the reason why it leads nowhere.
pub(crate) struct Published<'a> {
    pub(crate) name: &'a str,
    pub(crate) app: &'a App,
    pub(crate) entrance: &'a Entrance,
    pub(crate) host: String,
    /// Whether the host is the name of the entrance in a zone.
    is_given: bool,
    pub(crate) port: Result<Option<u16>, String>,
    /// Whether a `tls` entry has the host, which then takes its HTTPS.
    pub(crate) has_tls: bool,
    /// Whether it only waits for its proof.
    pub(crate) is_unproven: bool,
}

impl Published<'_> {
    /// The copies that serve it, and what their Services ask for.
    pub(crate) fn destination(&self) -> Destination {
        let serves = |one: &&Entrance| self.is_served_by(one);
        let mut to = (self.app).having(|copy| copy.entrances.iter().any(|one| serves(&one)));
        for at in &to.copies {
            let Some((service, port)) = self.app.copy_at(at).and_then(|copy| {
                let one = copy.entrances.iter().find(serves)?;
                copy.service(&one.name).zip(one.port)
            }) else {
                continue;
            };
            to.affinity |= service.has_affinity;
            if self.entrance.protocol == Protocol::Http && service.h2c_ports.contains(&port) {
                to.h2c.insert(at.clone());
            }
        }
        to
    }

    /// Its way to the destination of this id. `may_redirect` says whether the gateway has its
    /// certificate, and redirects by default.
    pub(crate) fn way(&self, port: Option<u16>, to: String, may_redirect: bool) -> Way {
        let usually = may_redirect && self.wants_https() && !is_local(&self.host);
        let has_aliases = self.is_given && self.entrance.https != Some(false);
        Way {
            https: self.wants_https(),
            redirect: self.entrance.redirect.unwrap_or(usually),
            aliases: Vec::from_iter(self.entrance.hosts.iter().filter(|_| has_aliases).cloned()),
            ..Way::new(self.entrance.protocol, port, to)
        }
    }

    /// Whether gateways should end TLS for it.
    pub(crate) fn wants_https(&self) -> bool {
        self.port.is_ok() && self.entrance.https != Some(false) && !self.has_tls
    }

    /// Whether an entrance of any copy takes the clients that come for this one. Those of TCP come
    /// to the public port of one port of a Service, and all others only by a name.
    pub(crate) fn is_served_by(&self, other: &Entrance) -> bool {
        let own = self.entrance;
        own.protocol == other.protocol
            && match own.protocol {
                Protocol::Tcp => (&own.name, own.port) == (&other.name, other.port),
                _ if self.is_given => own.name == other.name,
                _ => other.hosts.contains(&self.host),
            }
    }
}

/// The Services of a namespace by their name. The first of each list has the name.
pub(crate) fn offers(apps: &Apps) -> BTreeMap<&str, Vec<Offer<'_>>> {
    let policies: Vec<&Policy> = apps
        .values()
        .flat_map(|app| &app.offered.policies)
        .filter(|policy| !policy.admits_all_alike)
        .collect();
    let mut all = BTreeMap::<&str, Vec<Offer<'_>>>::new();
    for (name, app) in apps {
        for service in &app.offered.services {
            let withheld = match service.offer {
                _ if service.pods.is_empty() || service.ports.is_empty() => Some(Withheld::NoPods),
                Some(offer) => (!offer).then_some(Withheld::ByUser),
                // The user has said that pods elsewhere may call it.
                None if !service.offer_to.is_empty() => None,
                None => (policies.iter().find(|policy| policy.protects(service)))
                    .map(|policy| Withheld::Protected(policy.name.clone())),
            };
            let offer = Offer {
                name,
                app,
                service,
                withheld,
            };
            all.entry(&service.name).or_default().push(offer);
        }
    }
    for namesakes in all.values_mut().filter(|namesakes| namesakes.len() > 1) {
        // A user's yes beats silence, and silence beats a no. Among equals, the oldest one wins.
        let strength = |offer: &Offer<'_>| offer.service.offer.map_or(1, |yes| u8::from(yes) * 2);
        namesakes
            .sort_by(|a, b| (Reverse(strength(a)), a.age()).cmp(&(Reverse(strength(b)), b.age())));
        let Some((first, others)) = namesakes.split_first_mut() else {
            continue;
        };
        for offer in others {
            let is_newer = first.age() < offer.age();
            if offer.withheld.is_none() || is_newer && first.withheld.is_none() {
                let why = if is_newer {
                    Withheld::Taken
                } else {
                    Withheld::Given
                };
                offer.withheld = Some(why(first.name.to_owned()));
            }
        }
    }
    all
}

/// The host names of a namespace. `ports` has the public ports.
pub(crate) fn published<'a>(
    directory: &Directory,
    ports: &BTreeMap<&str, u16>,
    namespace: &str,
    apps: &'a Apps,
) -> Vec<Published<'a>> {
    let mut exposed: Vec<_> = apps
        .iter()
        .flat_map(|(name, app)| {
            let entrances = app.offered.entrances.iter();
            entrances.map(move |entrance| (name, app, entrance))
        })
        .collect();
    exposed.sort_by_key(|(name, app, entrance)| (app.since(&entrance.name), *name));
    let (zones, mut taken, mut all) = (directory.zones(), BTreeMap::new(), Vec::new());
    for (name, app, entrance) in exposed {
        let given = zones
            .iter()
            .map(|zone| format!("{}.{namespace}.{zone}", entrance.name));
        let own = entrance.hosts.iter().map(|host| (host.clone(), true));
        for (host, is_own) in given.map(|host| (host, false)).chain(own) {
            let is_free = is_own && directory.holder(&host).is_none();
            let is_unproven = is_free && directory.needs_proof(&host);
            let refusal = match is_own
                .then(|| directory.refusal(namespace, &host))
                .flatten()
            {
                None if is_unproven => {
                    let advice = directory.how_to_prove((namespace, &entrance.name), &host);
                    Some(format!(
                        "{host} is served as soon as it is proven: {advice}"
                    ))
                }
                None if is_free => Some(format!("{host} is not reserved yet")),
                refusal => refusal,
            };
            let holder = service_port(namespace, &entrance.name, entrance.port.unwrap_or(0));
            // The claim to a port does not tell two Services of one name apart.
            let contested = match entrance.protocol {
                Protocol::Tcp => holder.clone(),
                _ => host.clone(),
            };
            let first = *taken.entry((contested, entrance.protocol)).or_insert(name);
            let port = match (refusal, entrance.protocol) {
                (Some(refusal), _) => Err(refusal),
                _ if first != name => Err(format!("application {first} exposes {host} already")),
                (None, Protocol::Tcp) => match ports.get(&*holder) {
                    Some(port) => Ok(Some(*port)),
                    None => Err(format!(
                        "{host} has no port: {}",
                        directory.why_no_port(namespace)
                    )),
                },
                (None, _) => Ok(None),
            };
            all.push(Published {
                name,
                app,
                entrance,
                is_given: !entrance.hosts.contains(&host),
                host,
                port,
                has_tls: false,
                is_unproven,
            });
        }
    }
    for one in &mut all {
        one.has_tls = taken.contains_key(&(one.host.clone(), Protocol::Tls));
    }
    all
}
