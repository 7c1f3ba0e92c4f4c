//! Tells the backends which namespaces are closed or suspended, and says what is still open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_answers::closing::Closing;
use krake_driver::{BackendError, Enforcement, Tenancy};
use krake_node_catalog::clock::now;
use krake_node_catalog::{records, tenants};
use krake_node_federation::rpc::{Reply, Request};
use krake_traffic::routes::Announcement;
use krake_traffic::{Tenants, gateway_name};
use tracing::debug;

use super::SiteBackend;
use super::context::{Context, part};

/// How often a backend is confined without a change.
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a failure, and that in which changes gather.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);
/// The most namespaces that a finding names.
const NAMED_MAX: usize = 5;

part! {
    /// Keeps the namespaces at this site apart.
    pub struct Tenancies {
        uses { context: Context }
        settings {
            /// Whether the operator has chosen openness.
            is_open: bool,
        }
    }
}

/// What a backend has to know. `own` is the name of its gateway.
fn tenancy(
    tenants: &Tenants,
    (site, is_open): (&str, bool),
    (own, gateways): (&str, &BTreeMap<String, Announcement>),
) -> Tenancy {
    let closed_at = tenants.closed_at.get(site).copied();
    let own = gateways.get(own).cloned().unwrap_or_default();
    // The gateway of the last release does not name its ports.
    let ports = own.pod_ports.clone().unwrap_or(1024..=u16::MAX);
    let ports = std::iter::once(ports).chain(own.listeners().map(|(_, ports)| ports));
    let proofs = tenants.proofs.iter();
    Tenancy {
        closes: tenants.are_apart && !is_open,
        older: closed_at.map_or_else(|| tenants.older.clone(), |_| [].into()),
        closed_at,
        is_strict: tenants.are_apart
            && !is_open
            && (closed_at.is_some() || !tenants.older_sites.contains(site)),
        pod_security: tenants.pod_security.clone(),
        suspended: tenants.suspended.keys().cloned().collect(),
        gateway: ports.filter_map(|ports| Some((own.pods?, ports))).collect(),
        gateway_sources: own.sources.clone(),
        published: gateways
            .values()
            .flat_map(Announcement::listeners)
            .collect(),
        hosts: (proofs.map(|(host, proof)| (host.clone(), proof.namespace.clone()))).collect(),
    }
}

impl Tenancies {
    fn tenancy(&self, tenants: &Tenants, backend: &SiteBackend) -> Tenancy {
        let federation = &self.context.federation;
        let gateways = federation.gateways().into_iter();
        let gateways = gateways.map(|(name, (_, gateway))| (name, gateway.announcement));
        let own = gateway_name(&federation.site, &backend.name);
        tenancy(
            tenants,
            (&federation.site, self.is_open),
            (&own, &gateways.collect()),
        )
    }

    /// Tells a backend the present state. A namespace that is resumed counts as suspended until
    /// the backend has followed.
    pub(super) fn note(&self, backend: &SiteBackend) -> Tenants {
        let tenants = self.context.federation.tenants();
        backend.suspended.lock().extend(tenants.suspended.clone());
        (backend.driver).note_tenancy(Arc::new(self.tenancy(&tenants, backend)));
        tenants
    }

    pub(super) async fn follow(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let context = &self.context;
        let prefixes = [&tenants::PREFIXES[..], &[records::GATEWAYS]].concat();
        let mut changes = context.federation.catalog.watch(&prefixes);
        let (mut tenants, mut before) = (self.note(&backend), BTreeMap::new());
        loop {
            let confined = match tenants.are_apart || self.is_open {
                true => backend.driver.confine().await,
                false => Ok(()),
            };
            if let Err(error) = &confined {
                debug!(%error, "not all namespaces could be confined");
            }
            if before != tenants.suspended {
                backend.suspended.lock().clone_from(&tenants.suspended);
                for assignment in context.ledger.at(&backend.name) {
                    let namespace = &assignment.app.namespace;
                    if before.get(namespace) != tenants.suspended.get(namespace) {
                        backend.machine(assignment.uid, |machine| machine.restart());
                        context.queue.add(assignment.app.clone());
                    }
                }
                before.clone_from(&tenants.suspended);
            }
            tokio::time::sleep(PAUSE).await;
            let is_temporary = confined.is_err_and(|error| error.code.is_temporary());
            tokio::select! {
                _ = changes.next() => {
                    changes.skip();
                    tenants = self.note(&backend);
                }
                () = backend.driver.confinement_changed() => {}
                () = tokio::time::sleep(if is_temporary { RETRY_PAUSE } else { INTERVAL }) => {}
            }
        }
    }

    async fn closing(&self) -> Result<Closing, BackendError> {
        let federation = &self.context.federation;
        let (tenants, directory) = (federation.tenants(), federation.traffic.directory());
        let mut all = Closing {
            now: now(),
            is_open: self.is_open,
            ..Closing::default()
        };
        for backend in &self.context.backends {
            let own = backend.driver.closing().await?;
            let gateway = gateway_name(&federation.site, &backend.name);
            for (directory, namespace) in directory.iter().cycle().zip(&own.open) {
                (all.effects).extend(directory.unoffered_calls(namespace, &gateway));
            }
            all.namespaces.extend(own.open);
            all.namespaces.extend(self.tenancy(&tenants, backend).older);
            all.tightens_rights |= own.tightens_rights;
            all.effects.extend(own.effects);
        }
        Ok(all)
    }

    /// The finding while namespaces are open, although the operator has not chosen that.
    async fn left_open(&self) -> Option<(String, String)> {
        let site = &self.context.federation.site;
        let closing = self.closing().await.ok().filter(|it| !it.is_done())?;
        let mut named = Vec::from_iter(
            closing
                .namespaces
                .iter()
                .take(NAMED_MAX)
                .map(String::as_str),
        );
        named.extend((closing.namespaces.len() > NAMED_MAX).then_some("and others"));
        let problem = match named.join(", ") {
            named if named.is_empty() => {
                format!("pods at {site} may get more than the strict permissions")
            }
            named => format!(
                "at {site}, pods of these namespaces reach other namespaces and the site's network: {named}"
            ),
        };
        Some((
            problem,
            format!(
                "`krakectl site close {site}` lists what that affects, and closes them; if all users trust each other, set `site.open = true` there"
            ),
        ))
    }

    async fn check(&self) -> Reply {
        let federation = &self.context.federation;
        let (mut problems, mut known) = (Vec::new(), Vec::new());
        if self.is_open || !krake_node_catalog::level::is_newest(&federation.catalog) {
            return Reply::Tenancy(problems, known);
        }
        let mut backends = self.context.backends.clone();
        backends.retain(|backend| backend.inventory.lock().is_ok());
        if backends.len() == self.context.backends.len() {
            problems.extend(self.left_open().await);
        }
        for backend in backends {
            let place = gateway_name(&federation.site, &backend.name).replace("--", "/");
            match backend.driver.enforcement().await {
                Some(Enforcement::Ignored) => problems.push((
                    format!("the cluster of {place} does not enforce NetworkPolicies, so each pod there reaches all others and the site's network"),
                    "install a network plugin that does, such as Calico, Cilium or kube-router; if all users trust each other, set `site.open = true`".to_owned(),
                )),
                Some(Enforcement::Enforced) => known.push((place, "enforced, as a connection has shown".to_owned())),
                Some(Enforcement::Unknown(why)) => known.push((place, format!("not tried, because {why}"))),
                None => {}
            }
        }
        Reply::Tenancy(problems, known)
    }

    /// Answers [`Request::AskClosing`] or [`Request::CheckTenancy`].
    pub async fn answer(&self, request: &Request) -> Reply {
        if *request == Request::CheckTenancy {
            return self.check().await;
        }
        match self.closing().await {
            Ok(closing) => Reply::Closing(records::write(&closing).to_vec()),
            Err(error) => Reply::Error {
                message: error.message,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;

    use super::*;

    #[test]
    fn an_upgrade_closes_only_new_namespaces_until_the_operator_decides() {
        let mut tenants = Tenants {
            older: ["old".to_owned()].into(),
            older_sites: ["oslo".to_owned()].into(),
            ..Tenants::default()
        };
        let (earlier, later) = (Timestamp::from_millis(1), Timestamp::from_millis(9));
        // Whether a new, an old and two adopted namespaces are closed, and whether rights are strict.
        let state = |tenants: &Tenants, site, is_open| {
            let it = tenancy(tenants, (site, is_open), (site, &BTreeMap::new()));
            let all = [
                ("new", None),
                ("old", None),
                ("new", Some(earlier)),
                ("new", Some(later)),
            ];
            (all.map(|(name, at)| it.is_closed(name, at)), it.is_strict)
        };
        assert_eq!(state(&tenants, "oslo", false), ([false; 4], false));
        tenants.are_apart = true;
        assert_eq!(
            state(&tenants, "oslo", false),
            ([true, false, false, false], false)
        );
        assert_eq!(
            state(&tenants, "lund", false),
            ([true, false, false, false], true)
        );
        tenants
            .closed_at
            .insert("oslo".to_owned(), Timestamp::from_millis(5));
        assert_eq!(
            state(&tenants, "oslo", false),
            ([true, true, true, false], true)
        );
        assert_eq!(state(&tenants, "oslo", true), ([false; 4], false));
    }
}
