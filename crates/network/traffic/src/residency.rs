//! Keeps the traffic of an application from the gateways that its constraints on country and
//! operator exclude.
//!
//! Each gateway on the path of a call can read it, so the constraints of the caller and of the
//! callee both count. An excluded site still ends calls while a copy has yet to leave it.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::AppKey;
use krake_spec::residency::Residency;

use crate::directory::{App, Directory, Gateway};
use crate::routes::Bounds;

impl Directory {
    /// The constraints on the traffic of an application. A Job's own ones only choose its site.
    fn residency<'a>(&'a self, app: &'a App) -> Option<&'a Residency> {
        let parent = app.parent.as_ref().and_then(|key| self.get(key));
        let residency = parent.map_or(&app.residency, |parent| &parent.residency);
        // Nodes and gateways of the last release would carry the calls anyway.
        (self.tenants.are_apart && !residency.is_empty()).then_some(residency)
    }

    /// Whether the constraints of an application exclude the gateway of this name.
    pub(crate) fn excludes(&self, app: &App, name: &str) -> bool {
        self.residency(app).is_some_and(|residency| {
            let gateway = self.gateways.get(name);
            gateway.is_some_and(|gateway| !residency.allows(&gateway.labels))
        })
    }

    /// Whether an application has a copy at a backend that it excludes.
    fn has_to_leave(&self, app: &App, at: &str) -> bool {
        app.backends.iter().any(|backend| backend == at) && self.excludes(app, at)
    }

    /// The bounds that the gateway `own` needs: see [`crate::routes::Routes::bounds`].
    pub(crate) fn bounds(&self, own: &str) -> BTreeMap<String, Bounds> {
        let mut all = BTreeMap::<String, Bounds>::new();
        for (namespace, apps) in &self.namespaces {
            for (name, app) in apps.iter() {
                let is_here = app.copy_at(own).is_some();
                let is_called =
                    !(app.offered.services.is_empty() && app.offered.entrances.is_empty());
                if self.residency(app).is_none() || !(is_here || is_called) {
                    continue;
                }
                let is_excluded = |at: &&String| self.excludes(app, at);
                let bounds = Bounds {
                    excluded: self.gateways.keys().filter(is_excluded).cloned().collect(),
                    leaving: app.backends.iter().filter(is_excluded).cloned().collect(),
                };
                if bounds.excluded.is_empty() {
                    continue;
                }
                if is_here {
                    let merged = all.entry(namespace.clone()).or_default();
                    merged.excluded.extend(bounds.excluded.iter().cloned());
                    merged.leaving.extend(bounds.leaving.iter().cloned());
                }
                all.insert(format!("{namespace}/{name}"), bounds);
            }
        }
        all
    }

    /// Why constraints keep a call from the backend `from` away from `callee` at `there`.
    pub(crate) fn breach(
        &self,
        (caller, callee): (Option<&App>, &App),
        from: &str,
        there: Option<&str>,
    ) -> Option<String> {
        let there = there.filter(|there| *there != from)?;
        let ends = || caller.into_iter().chain([callee]);
        let bars = |app: &App, at: &str| {
            self.excludes(app, at) && !ends().any(|end| self.has_to_leave(end, at))
        };
        if bars(callee, from) {
            Some(format!(
                "the Service's constraints on country or operator exclude {from}; give the caller the same constraints"
            ))
        } else if caller.is_some_and(|caller| bars(caller, there)) {
            Some(format!(
                "the caller's constraints on country or operator exclude {there}, where the Service runs; give its application the same constraints"
            ))
        } else {
            self.lacks_relay(from, there, |name, _| {
                !ends().any(|end| self.excludes(end, name))
            })
        }
    }

    /// Says that two gateways only dial out, and that `allows` rejects all that could relay.
    pub(crate) fn lacks_relay(
        &self,
        from: &str,
        there: &str,
        allows: impl Fn(&str, &Gateway) -> bool,
    ) -> Option<String> {
        let listens = |gateway: &Gateway| !gateway.announcement.links.is_empty();
        if from == there || listens(self.working(from)?) || listens(self.working(there)?) {
            return None;
        }
        let relays = self.gateways.iter().filter(|(_, it)| listens(it));
        let (allowed, excluded): (Vec<_>, Vec<_>) = relays.partition(|(name, it)| allows(name, it));
        (!excluded.is_empty() && allowed.iter().all(|(_, it)| it.is_silent)).then(|| {
            format!(
                "the gateways of {from} and {there} only dial out, and the constraints allow no running gateway to relay: the operator of an allowed site has to set `gateway.listen`"
            )
        })
    }

    /// The backends that a neighbour excludes whose Service an application names, each with that
    /// neighbour. `named` returns its hosts, while the directory does not have it yet.
    pub fn barred(
        &self,
        key: &AppKey,
        named: impl FnOnce() -> BTreeSet<String>,
    ) -> BTreeMap<String, String> {
        let apps = self.namespaces.get(&key.namespace);
        let mut callees = (apps.into_iter().flat_map(|apps| apps.iter()))
            .filter(|(name, app)| !app.residency.is_empty() && **name != key.name)
            .peekable();
        if callees.peek().is_none() {
            return BTreeMap::new();
        }
        let named = self
            .get(key)
            .map_or_else(named, |app| app.offered.named.clone());
        let mut all = BTreeMap::new();
        for (name, callee) in callees {
            if (callee.offered.services.iter()).any(|service| named.contains(&service.name)) {
                let excluded = self.gateways.keys().filter(|at| self.excludes(callee, at));
                all.extend(excluded.map(|at| (at.clone(), name.clone())));
            }
        }
        all
    }

    /// Warnings about the callers that the constraints of an application cut off, at whichever of
    /// `backends` it runs.
    pub(crate) fn excluded_callers(&self, key: &AppKey, backends: &[String]) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        let Some(app) = self.get(key).filter(|app| self.residency(app).is_some()) else {
            return all;
        };
        for (other, caller) in self.apps() {
            let is_neighbour = other.namespace == key.namespace;
            let calls = app.offered.services.iter().any(|service| {
                let mut foreign = caller.offered.calls.iter();
                match is_neighbour {
                    true => caller.offered.named.contains(&service.name),
                    false => {
                        service.offer_to.contains(&other.namespace)
                            && foreign.any(|call| {
                                call.namespace == key.namespace && call.service == service.name
                            })
                    }
                }
            });
            let refusal = |at: &String| {
                let breach = |there: &String| self.breach((Some(caller), app), at, Some(there));
                Some((at.clone(), backends.iter().map(breach).min()??))
            };
            if calls
                && other != *key
                && let Some((at, why)) = caller.active.iter().find_map(refusal)
            {
                let who = match is_neighbour {
                    true => format!("application {}", other.name),
                    false => format!("namespace {}", other.namespace),
                };
                all.insert(format!(
                    "{who} calls it from {at}, and gateways will refuse that: {why}"
                ));
            }
        }
        all
    }

    /// Warnings about the public entrances that the constraints of an application close, at
    /// whichever of `backends` it runs.
    pub(crate) fn excluded_clients(&self, app: &App, backends: &[String]) -> Vec<String> {
        let mut all = self.gateways.values();
        if !all.any(|gateway| !app.allows(gateway) && !gateway.announcement.public.is_empty())
            && self.residency(app).is_none()
        {
            return Vec::new();
        }
        let closed = app.offered.entrances.iter().filter_map(|entrance| {
            let public = self.public_gateways(app, entrance);
            let paths = public.iter().flat_map(|(from, _)| {
                let allows = |_: &str, relay: &Gateway| app.allows(relay);
                backends.iter().map(move |at| self.lacks_relay(from, at, allows))
            });
            let why = match public.is_empty() {
                true => format!(
                    "no gateway that its constraints allow takes public traffic: the operator of an allowed site has to set `gateway.{}`",
                    entrance.protocol
                ),
                false => paths.min()??,
            };
            Some(format!("clients will not reach {}, because {why}", entrance.name))
        });
        closed.collect()
    }
}
