//! The ports that come and go with the routes: public TCP, and Services for the backend's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_traffic::routes::Routes;
use tokio_util::sync::DropGuard;

use crate::meters::Entrypoint;
use crate::slots::SHARE;
use crate::{Gateway, streams};

/// How many ports in use a gateway passes over when it looks for a free one.
const TRIES_MAX: usize = 100;

/// The open ports. Dropping a guard closes its port, and leaves its connections alone.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    public: BTreeMap<u16, DropGuard>,
    pods: BTreeMap<String, (u16, DropGuard)>,
    /// The ports of the last run, which the cluster still names.
    remembered: BTreeMap<String, u16>,
    /// The port that was given out last. A closed one is used again as late as possible.
    last: u16,
    /// Why a port is not open.
    pub(crate) problem: Option<String>,
}

impl Ports {
    pub(crate) fn remembering(remembered: BTreeMap<String, u16>) -> Self {
        let last = remembered.values().copied().max().unwrap_or_default();
        Self {
            remembered,
            last,
            ..Self::default()
        }
    }

    pub(crate) fn of_pods(&self) -> BTreeMap<String, u16> {
        self.pods
            .iter()
            .map(|(key, (port, _))| (key.clone(), *port))
            .collect()
    }

    /// Tries the ports again that could not be opened.
    pub(crate) fn retry(&mut self, gateway: &Arc<Gateway>) {
        if self.problem.is_some() {
            self.follow(gateway, &gateway.routes());
        }
    }

    pub(crate) fn follow(&mut self, gateway: &Arc<Gateway>, routes: &Routes) {
        self.problem = None;
        self.follow_public(gateway, routes);
        self.follow_pods(gateway, routes);
    }

    fn follow_public(&mut self, gateway: &Arc<Gateway>, routes: &Routes) {
        let Some(range) = &gateway.config.tcp else {
            return;
        };
        let wanted: BTreeSet<u16> = routes
            .hosts
            .values()
            .flatten()
            .filter_map(|way| way.port)
            .collect();
        self.public.retain(|port, _| wanted.contains(port));
        for port in wanted {
            if self.public.contains_key(&port) {
                continue;
            }
            let listener = match range.ports.contains(&port) {
                true => gateway.bind_tcp((range.address, port).into(), Entrypoint::Tcp),
                false => Err(std::io::Error::other(
                    "it is not among those of `gateway.tcp`",
                )),
            };
            match listener {
                Ok(listener) => {
                    let end = gateway.stop.child_token();
                    let serve = move |gateway, client| streams::serve_tcp(gateway, client, port);
                    gateway.accept(listener, Entrypoint::Tcp, end.clone(), serve);
                    self.public.insert(port, end.drop_guard());
                }
                Err(error) => {
                    self.problem = Some(format!("the public port {port} cannot be opened: {error}"))
                }
            }
        }
    }

    fn follow_pods(&mut self, gateway: &Arc<Gateway>, routes: &Routes) {
        let Some(range) = &gateway.config.pods else {
            return;
        };
        self.pods.retain(|key, _| routes.mirrored.contains_key(key));
        self.remembered
            .retain(|key, _| routes.mirrored.contains_key(key));
        let open = self.pods.values().map(|(port, _)| *port);
        let mut used: BTreeSet<u16> = open.chain(self.remembered.values().copied()).collect();
        let most = range.ports.len().min(gateway.slots.listeners);
        let namespace_of = |key: &String| key.split('/').next().unwrap_or_default().to_owned();
        let mut held = BTreeMap::<String, usize>::new();
        self.pods
            .keys()
            .for_each(|key| *held.entry(namespace_of(key)).or_default() += 1);
        for key in routes.mirrored.keys() {
            if self.pods.contains_key(key) {
                continue;
            }
            let before = self
                .remembered
                .remove(key)
                .filter(|port| range.ports.contains(port));
            let has = held.entry(namespace_of(key)).or_default();
            if before.is_none() && *has >= most.saturating_sub(used.len()) * SHARE {
                self.problem = Some(format!(
                    "the namespace of Service {key} has its share of the {most} ports that `gateway.pods` and the limit of open files allow"
                ));
                continue;
            }
            *has += 1;
            let (first, end) = (*range.ports.start(), *range.ports.end());
            let later = self.last.saturating_add(1).max(first)..=end;
            let free = later.chain(first..=end).filter(|port| !used.contains(port));
            let bind = |port| {
                Some((
                    port,
                    gateway
                        .bind_tcp((range.address, port).into(), Entrypoint::Pods)
                        .ok()?,
                ))
            };
            let Some((port, listener)) = before
                .into_iter()
                .chain(free)
                .take(TRIES_MAX)
                .find_map(bind)
            else {
                self.problem = Some(format!(
                    "no port of `gateway.pods` can be opened for Service {key}"
                ));
                continue;
            };
            if Some(port) != before {
                self.last = port;
            }
            used.insert(port);
            let (end, name) = (gateway.stop.child_token(), Arc::<str>::from(key.as_str()));
            let serve =
                move |gateway, client| streams::serve_pod(gateway, client, Arc::clone(&name));
            gateway.accept(listener, Entrypoint::Pods, end.clone(), serve);
            self.pods.insert(key.clone(), (port, end.drop_guard()));
        }
    }
}
