//! Decides when a certificate may be ordered, so that the gateways together keep to the limits of
//! Let's Encrypt. Pure. The gateway stores the ledger before each order.

use std::collections::BTreeMap;

use krake_model::Timestamp;
use krake_model::traffic::Protocol;
use krake_traffic::https::Wanted;
use krake_traffic::routes::{Announcement, Routes};
use serde::{Deserialize, Serialize};

pub(super) const HOUR: i64 = 3_600_000;
const WEEK: i64 = 7 * 24 * HOUR;
/// The certificates for one name in a week, if a domain may have 50.
const OF_NAME_MAX: usize = 5;
/// An account may place 300 orders in three hours. The rest is for renewals.
const ORDERS: (usize, i64) = (250, 3 * HOUR);
/// The pause after the first failed order of a name. Each further one is six times as long, so
/// that at most five fail in an hour.
const PAUSE: i64 = 10_000;
const PAUSE_MAX: i64 = 6 * HOUR;

/// What has happened to the orders for one name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Standing {
    /// When this CA issued its first certificate.
    pub(super) since: Option<Timestamp>,
    /// The failed orders since the last certificate.
    failures: u32,
    pub(super) not_before: Timestamp,
    pub(super) problem: Option<String>,
}

/// An order for a first certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Placed {
    at: Timestamp,
    name: String,
    namespace: String,
    /// Until it is known that the CA has issued nothing, the order counts for its domain.
    has_failed: bool,
    /// Another gateway had a certificate for the name, so the order is free for its domain.
    #[serde(default)]
    is_second: bool,
}

/// The orders of one gateway at one CA.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    pub(super) names: BTreeMap<String, Standing>,
    orders: Vec<Placed>,
}

/// The last two labels of a name. Its registered domain is that or a part of it.
fn domain_of(name: &str) -> &str {
    let dot = name.rmatch_indices('.').nth(1);
    dot.map_or(name, |(dot, _)| &name[dot + 1..])
}

/// Whether a namespace has less than half of what the others have left of `limit`.
fn has_room<'a>(placed: impl Iterator<Item = &'a Placed>, namespace: &str, limit: usize) -> bool {
    let (own, others): (Vec<_>, Vec<_>) = placed.partition(|one| one.namespace == namespace);
    own.len() < limit.saturating_sub(others.len()).div_ceil(2)
}

/// The federation, as far as it shares the limits.
pub(super) struct Sharing<'a> {
    pub(super) routes: &'a Routes,
    pub(super) is_linked: &'a dyn Fn(&str) -> bool,
    /// The new certificates that a domain may get in a week.
    pub(super) per_week: usize,
}

impl Sharing<'_> {
    fn others(&self) -> impl Iterator<Item = (&String, &Announcement)> {
        let all = self.routes.gateways.iter();
        all.filter(|(other, one)| one.acme && **other != self.routes.own)
    }

    /// Whether another gateway needs the hosts too, and orders before this one.
    fn comes_first(&self, other: &String, wanted: &Wanted) -> bool {
        let routes = self.routes;
        let ways = wanted
            .hosts
            .iter()
            .filter_map(|host| routes.hosts.get(host));
        let ways = ways.flatten().filter(|way| way.protocol == Protocol::Http);
        let mut destinations = ways.filter_map(|way| routes.destinations.get(&way.to));
        *other < routes.own
            && (self.is_linked)(other)
            && destinations.any(|to| !to.excluded.contains(other))
    }

    /// The other gateways that have got a certificate for a name in this week, or come first.
    fn ahead(&self, name: &str, wanted: &Wanted, now: Timestamp) -> usize {
        let ahead = self.others().filter(|(other, one)| {
            match one.certificates.get(name).and_then(|known| known.since) {
                Some(since) => now < since.plus_millis(WEEK),
                None => self.comes_first(other, wanted),
            }
        });
        ahead.count()
    }

    /// Whether another gateway has ordered a certificate for a name that is still valid. The CA then
    /// counts an order of any account as a renewal.
    pub(super) fn is_second(&self, name: &str) -> bool {
        let mut known = self
            .others()
            .filter_map(|(_, one)| one.certificates.get(name));
        known.any(|one| one.valid && one.since.is_some())
    }

    /// Whether another gateway is about to place the first order for a name.
    pub(super) fn awaits_first(&self, name: &str, wanted: &Wanted) -> bool {
        let orders = |(other, one): (&String, &Announcement)| {
            let known = one.certificates.get(name);
            self.comes_first(other, wanted)
                && known.is_none_or(|known| known.problem.is_none())
                && !wanted.hosts.iter().all(|host| one.certifies(host))
        };
        !self.is_second(name) && self.others().any(orders)
    }
}

impl Ledger {
    pub(super) fn is_renewal(&self, name: &str) -> bool {
        self.names.get(name).is_some_and(|one| one.since.is_some())
    }

    /// The limit for which an order has to wait. The CA does not count renewals.
    pub(super) fn obstacle(
        &self,
        (name, wanted): (&str, &Wanted),
        sharing: &Sharing<'_>,
        now: Timestamp,
    ) -> Option<String> {
        let within = |time| (self.orders.iter()).filter(move |one| now < one.at.plus_millis(time));
        let domain = domain_of(name);
        let issued = within(WEEK)
            .filter(|one| !one.has_failed && !one.is_second && domain_of(&one.name) == domain);
        // Operators turn ACME on one after the other, so the first must leave room.
        let gateways = sharing.routes.gateways.values();
        let gateways = gateways.filter(|one| one.acme || one.public.contains_key(&Protocol::Tls));
        let share = (sharing.per_week / gateways.count().max(1)).max(1);
        let of_name = OF_NAME_MAX.max(sharing.per_week / 10);
        Some(if self.is_renewal(name) {
            return None;
        } else if sharing.is_second(name) && sharing.ahead(name, wanted, now) >= of_name {
            format!(
                "it waits up to a week, because the CA issues {of_name} certificates a week for one name, and other gateways come first"
            )
        } else if !sharing.is_second(name) && !has_room(issued, &wanted.namespace, share) {
            format!(
                "it waits up to a week, because the namespace has had its share of the {share} new certificates a week that this gateway may order for {domain} (`gateway.acme_per_week`)"
            )
        } else if !has_room(within(ORDERS.1), &wanted.namespace, ORDERS.0) {
            "it waits up to three hours, because the namespace has had its share of the orders"
                .to_owned()
        } else {
            return None;
        })
    }

    /// Notes an order before it is placed. It counts as failed until it is known to be good.
    pub(super) fn begin(&mut self, name: &str, namespace: &str, is_second: bool, now: Timestamp) {
        if !self.is_renewal(name) {
            self.orders.push(Placed {
                at: now,
                name: name.to_owned(),
                namespace: namespace.to_owned(),
                has_failed: false,
                is_second,
            });
        }
        let standing = self.names.entry(name.to_owned()).or_default();
        let pause = PAUSE.saturating_mul(6_i64.saturating_pow(standing.failures));
        standing.not_before = now.plus_millis(pause.min(PAUSE_MAX));
        standing.failures += 1;
    }

    /// Notes that the last order has got a certificate of this lifetime.
    pub(super) fn succeed(&mut self, name: &str, lifetime: i64, now: Timestamp) {
        let standing = self.names.entry(name.to_owned()).or_default();
        *standing = Standing {
            since: standing.since.or(Some(now)),
            // Whatever a CA says, no certificate is renewed again and again.
            not_before: now.plus_millis((lifetime / 3).min(12 * HOUR)),
            ..Standing::default()
        };
    }

    /// Notes that the CA has issued nothing for the last order.
    pub(super) fn void(&mut self, name: &str) {
        let is_first = !self.is_renewal(name);
        if let Some(last) = self.orders.last_mut().filter(|_| is_first) {
            last.has_failed = true;
        }
    }

    /// Puts the next order of a name off, as the CA has asked.
    pub(super) fn put_off(&mut self, name: &str, until: Timestamp) {
        let standing = self.names.entry(name.to_owned()).or_default();
        standing.not_before = standing.not_before.max(until);
    }

    /// Forgets what no limit counts any more, except the standing of the names to `keep`.
    pub(super) fn prune(&mut self, keep: impl Fn(&str) -> bool, now: Timestamp) {
        let time = |one: &Placed| if one.has_failed { ORDERS.1 } else { WEEK };
        self.orders
            .retain(|one| now < one.at.plus_millis(time(one)));
        let counts = |one: &Standing| now < one.not_before.plus_millis(PAUSE_MAX);
        self.names.retain(|name, one| keep(name) || counts(one));
    }
}

#[cfg(test)]
mod tests {
    use krake_traffic::routes::{Destination, Way};

    use super::*;

    const START: Timestamp = Timestamp::from_millis(100 * WEEK);

    /// Six gateways, each of which orders whatever it may. Returns what the CA has issued.
    fn play(names: &[(String, String)], hours: i64) -> Vec<(i64, String, String)> {
        let mut routes = Routes::default();
        routes
            .destinations
            .insert("to".into(), Destination::default());
        routes.hosts.insert(
            "host".into(),
            vec![Way::new(Protocol::Http, None, "to".into())],
        );
        let (gateways, mut issued) = (["f", "e", "d", "c", "b", "a"], Vec::new());
        let acme = Announcement {
            acme: true,
            ..Announcement::default()
        };
        routes
            .gateways
            .extend(gateways.map(|name| (name.to_owned(), acme.clone())));
        let mut ledgers = gateways.map(|_| Ledger::default());
        for hour in 0..hours {
            let (now, mut next) = (START.plus_millis(hour * HOUR), routes.gateways.clone());
            for (own, ledger) in gateways.iter().zip(&mut ledgers) {
                // A restart changes nothing.
                *ledger = serde_json::from_value(serde_json::to_value(&*ledger).unwrap()).unwrap();
                ledger.prune(|_| true, now);
                routes.own = (*own).to_owned();
                let sharing = Sharing {
                    routes: &routes,
                    is_linked: &|_| true,
                    per_week: 50,
                };
                for (namespace, name) in names {
                    let wanted = Wanted {
                        namespace: namespace.clone(),
                        zone: None,
                        hosts: ["host".into()].into(),
                    };
                    if ledger.is_renewal(name) || sharing.awaits_first(name, &wanted) {
                        continue;
                    }
                    let known = &mut next.get_mut(*own).unwrap().certificates;
                    let known = known.entry(name.clone()).or_default();
                    known.problem = ledger.obstacle((name, &wanted), &sharing, now);
                    if known.problem.is_none() {
                        ledger.begin(name, namespace, sharing.is_second(name), now);
                        ledger.succeed(name, 2000 * HOUR, now);
                        (known.valid, known.since) = (true, Some(now));
                        issued.push((hour, namespace.clone(), name.clone()));
                    }
                }
            }
            routes.gateways = next;
        }
        issued
    }

    #[test]
    fn six_gateways_keep_to_the_weekly_limits_and_each_name_counts_once() {
        let greedy =
            (0..10).map(|at| ("greedy".to_owned(), format!("{at}.greedy.apps.example.org")));
        let others = (0..60).map(|at| (format!("n{at}"), format!("*.n{at}.apps.example.org")));
        let names = Vec::from_iter(greedy.chain(others));
        let issued = play(&names, 3 * 168);
        assert_eq!(issued.len(), names.len() * 6);
        let first = |name: &String| issued.iter().find(|one| one.2 == *name).unwrap().0;
        let firsts = Vec::from_iter(names.iter().map(|(_, name)| first(name)));
        let in_week = |begin: i64, at: &i64| (begin..begin + 168).contains(at);
        for (begin, _, name) in &issued {
            assert!(
                firsts.iter().filter(|at| in_week(*begin, at)).count() <= 50,
                "{begin}"
            );
            let own = issued
                .iter()
                .filter(|one| one.2 == *name && in_week(*begin, &one.0));
            assert!(own.count() <= 5, "{name}");
        }
        assert_eq!(firsts.iter().filter(|at| in_week(0, at)).count(), 48);
    }

    #[test]
    fn at_most_five_orders_of_a_name_fail_in_an_hour_also_if_it_comes_and_goes() {
        let (mut ledger, mut failed) = (Ledger::default(), Vec::new());
        for second in 0..48 * 3600 {
            let now = START.plus_millis(second * 1000);
            ledger.prune(|_| false, now);
            if ledger
                .names
                .get("a.org")
                .is_none_or(|one| one.not_before <= now)
            {
                ledger.begin("a.org", "shop", false, now);
                ledger.void("a.org");
                failed.push(second);
            }
        }
        assert_eq!(failed[..6], [0, 10, 70, 430, 2590, 15_550]);
        assert!(failed.windows(6).all(|six| six[5] - six[0] > 3600));
    }
}
