//! Which gateway needs which certificate, which has it, and what that means for an application.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Timestamp;
use krake_model::condition::{ConditionType, Reason};
use krake_model::traffic::Protocol;
use krake_workload::hosts::wildcard_over;
use serde::{Deserialize, Serialize};

use crate::directory::{App, Directory};
use crate::namespace::Published;
use crate::reach::{Finding, Reach};
use crate::routes::{Announcement, Routes};

/// A gateway warns of a certificate's end this long before it, at the earliest.
const WARNING_MILLIS_MAX: i64 = 30 * 24 * 3_600_000;

/// What the federation knows of a gateway's certificate. A renewal does not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// Whether the gateway has one that is valid now.
    pub valid: bool,
    /// When it got the first one by ACME.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// Why it gets none, or no new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// When a certificate is valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Validity {
    /// The begin.
    pub from: Timestamp,
    /// The end.
    pub until: Timestamp,
}

impl Validity {
    /// Whether it should have been renewed: a quarter of its time is left, and at most 30 days.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        let (from, until) = (self.from.as_millis(), self.until.as_millis());
        until - now.as_millis() < ((until - from) / 4).min(WARNING_MILLIS_MAX)
    }
}

/// The entries that cover a host: its own, and that of the wildcard over it.
pub fn covering<'a, T>(all: &'a BTreeMap<String, T>, host: &str) -> impl Iterator<Item = &'a T> {
    let wildcard = wildcard_over(host).and_then(|wildcard| all.get(&wildcard));
    all.get(host).into_iter().chain(wildcard)
}

impl Announcement {
    /// Whether its operator has turned HTTPS on.
    pub fn ends_tls(&self) -> bool {
        self.acme || !self.certificates.is_empty()
    }

    /// Whether it has a valid certificate for a host.
    pub fn certifies(&self, host: &str) -> bool {
        covering(&self.certificates, host).any(|one| one.valid)
    }
}

/// A name for which a gateway needs a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The namespace that has it.
    pub namespace: String,
    /// The zone, if the gateways' own DNS answers for the name.
    pub zone: Option<String>,
    /// The hosts that it stands for.
    pub hosts: BTreeSet<String>,
}

impl Routes {
    /// The certificates that a gateway needs, by a host name or a wildcard.
    ///
    /// The names of a namespace in the zone share a wildcard, unless that would cover a name whose
    /// application excludes the gateway.
    pub fn wanted(&self, gateway: &str) -> BTreeMap<String, Wanted> {
        let ways =
            (self.hosts.iter()).flat_map(|(host, all)| all.iter().map(move |way| (host, way)));
        let ways =
            ways.filter_map(|(host, way)| Some((host, way, self.destinations.get(&way.to)?)));
        let (barred, allowed): (Vec<_>, Vec<_>) =
            ways.partition(|(.., to)| to.excluded.contains(gateway));
        let barred =
            BTreeSet::from_iter(barred.iter().filter_map(|(host, ..)| wildcard_over(host)));
        let has_dns = self.gateways.values().any(|one| !one.dns.is_empty());
        let mut all = BTreeMap::<String, Wanted>::new();
        for (host, _, to) in allowed.into_iter().filter(|(_, way, _)| way.https) {
            let is_in = |zone: &&String| host.ends_with(&format!(".{}.{zone}", to.namespace));
            let zone = self.zones.iter().find(is_in).filter(|_| has_dns);
            let shared = zone.map(|zone| format!("*.{}.{zone}", to.namespace));
            let shared = shared.filter(|one| wildcard_over(host).as_ref() == Some(one));
            let name = shared.filter(|one| !barred.contains(one));
            let wanted = all.entry(name.unwrap_or_else(|| host.clone())).or_default();
            (wanted.namespace, wanted.zone) = (to.namespace.clone(), zone.cloned());
            wanted.hosts.insert(host.clone());
        }
        all
    }
}

impl Directory {
    /// The warning for a name that wants HTTPS, if no gateway has a certificate or can order one.
    pub(crate) fn uncertified(&self, namespace: &str, app: &App) -> Option<String> {
        let able = self
            .gateways
            .values()
            .filter(|one| app.allows(one))
            .map(|one| &one.announcement);
        let is_on = able.clone().any(Announcement::ends_tls);
        let all = &app.offered.entrances;
        let passes_tls = |name: &String| {
            all.iter()
                .any(|one| one.protocol == Protocol::Tls && one.name == *name)
        };
        let mut wanting = all.iter().filter(|one| {
            one.protocol == Protocol::Http && one.https != Some(false) && !passes_tls(&one.name)
        });
        wanting.find_map(|entrance| {
let is_asked = entrance.redirect == Some(true) || entrance.https == Some(true);
let zones = self.zones().into_iter().filter(|_| is_asked);
let given = zones.map(|zone| format!("{}.{namespace}.{zone}", entrance.name));
let mut hosts = entrance.hosts.iter().filter(|_| is_asked || is_on).cloned().chain(given);
let host = hosts.find(|host| !able.clone().any(|one| one.acme || one.certifies(host)))?;
Some(format!("no gateway has a certificate for {host} yet, so HTTPS fails: an operator has to set `gateway.acme` or `gateway.certificates`"))
})
    }

    /// Adds the addresses with `https://` to the reach of an application, and the condition about
    /// them. There is none while neither an operator nor its user has asked for HTTPS.
    pub(crate) fn certify(&self, app: &App, hosts: &[Published<'_>], reach: &mut Reach) {
        let mut able = Vec::from_iter(self.gateways.iter());
        able.retain(|(_, one)| one.announcement.ends_tls());
        let is_on = !able.is_empty();
        able.retain(|(_, one)| !one.is_silent && app.allows(one));
        let (mut served, mut problems, mut gaps) = (Vec::new(), Vec::new(), Vec::new());
        for one in hosts.iter().filter(|one| one.port.is_ok()) {
            let (host, entrance) = (&one.host, one.entrance);
            if !one.wants_https() {
                if entrance.redirect == Some(true) && !one.has_tls {
                    problems.push(format!(
                        "{host} redirects to https://, but has `https: false` and no `tls` entry"
                    ));
                }
                continue;
            }
            if !(is_on || entrance.redirect == Some(true) || entrance.https == Some(true)) {
                continue;
            }
            let (having, lacking): (Vec<_>, Vec<_>) =
                (able.iter()).partition(|(_, gateway)| gateway.announcement.certifies(host));
            let why = lacking.iter().map(|(name, gateway)| {
                let own = &gateway.announcement;
                let problem =
                    covering(&own.certificates, host).find_map(|one| one.problem.as_deref());
                let usual = match own.acme {
                    true => "it is being ordered",
                    false => "the files of its operator do not cover the name",
                };
                let why = problem.unwrap_or(usual);
                (
                    !own.acme,
                    format!("the gateway of {name} has no certificate for {host}: {why}"),
                )
            });
            let why = why.min().map(|(_, why)| why);
            let address = format!("https://{host}");
            if having.is_empty() {
                problems.push(why.unwrap_or_else(|| "no gateway that its constraints allow terminates TLS: an operator has to set `gateway.acme` or `gateway.certificates`".to_owned()));
            } else if !served.contains(&address) {
                served.push(address);
                let stuck = having.iter().find_map(|(name, gateway)| {
                    let mut all = covering(&gateway.announcement.certificates, host);
                    let why = all.find_map(|one| one.problem.as_ref())?;
                    Some(format!(
                        "the gateway of {name} cannot renew the certificate for {host}: {why}"
                    ))
                });
                gaps.extend(stuck.or(why));
            }
        }
        let good = (!served.is_empty()).then(|| {
            let gap = gaps.first().map(|gap| format!("; {gap}"));
            let text = format!(
                "gateways serve {}{}",
                served.join(", "),
                gap.unwrap_or_default()
            );
            Finding::good(ConditionType::Https, Reason::Certified, text)
        });
        let finding =
            Finding::failed(ConditionType::Https, Reason::NoCertificate, problems).or(good);
        reach.findings.extend(finding);
        reach.addresses.extend(served);
    }
}
