//! One observation: what Krake claims, and what the clusters and gateways really have.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use krake_tests::Testnet;
use krake_tests::apps::node;
use serde_json::Value;

use crate::shell::Shell;
use crate::steps::{SITES, Sites};
use crate::team::Team;

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> + Clone {
    list.as_array().into_iter().flatten()
}

/// Whether an object has a condition with this status.
pub(crate) fn has(object: &Value, kind: &str, status: &str) -> bool {
    items(&object["status"]["conditions"]).any(|one| one["type"] == kind && one["status"] == status)
}

pub(crate) struct Scene<'a> {
    pub(crate) net: &'a Testnet,
    pub(crate) sites: &'a Sites,
    /// Krake's claims: Applications, Jobs with Pods that run once, and the findings of `doctor`.
    pub(crate) apps: Value,
    pub(crate) jobs: Value,
    pub(crate) findings: Value,
    clusters: BTreeMap<(&'static str, &'static str), Value>,
}

impl<'a> Scene<'a> {
    pub(crate) fn take(net: &'a Testnet, shell: &Shell, sites: &'a Sites) -> Option<Self> {
        let claimed = |plural| Some(node(net).get(&[plural, "-A"])?["items"].take());
        let mut doctor: Value =
            serde_json::from_slice(&shell.ask("krakectl doctor -o json").stdout).ok()?;
        let (apps, mut jobs, mut clusters) =
            (claimed("applications")?, claimed("jobs")?, BTreeMap::new());
        let pods = node(net).get(&["pods", "-A", "-l", "once"])?;
        jobs.as_array_mut()?.extend(items(&pods["items"]).cloned());
        for (site, _) in SITES
            .into_iter()
            .filter(|(site, _)| sites.dead != Some(site))
        {
            for (name, query) in [
                ("pods", &["pods", "-A", "-l", "app"][..]),
                ("once", &["pods", "-A", "-l", "once"]),
                ("jobs", &["jobs", "-A"]),
                ("persistentvolumeclaims", &["persistentvolumeclaims", "-A"]),
            ] {
                clusters.insert(
                    (name, site),
                    net.site(site).cluster_get(query)?["items"].take(),
                );
            }
        }
        Some(Self {
            net,
            sites,
            apps,
            jobs,
            findings: doctor["findings"].take(),
            clusters,
        })
    }

    pub(crate) fn app(&self, team: &Team) -> &Value {
        items(&self.apps)
            .find(|one| one["metadata"]["namespace"] == team.namespace)
            .unwrap_or(&Value::Null)
    }

    /// A team's objects in the clusters, with their sites.
    pub(crate) fn real(&self, team: &Team, plural: &str) -> Vec<(&'static str, &Value)> {
        let lists = self
            .clusters
            .iter()
            .filter(|((kind, _), _)| *kind == plural);
        let all = lists.flat_map(|((_, site), list)| items(list).map(|one| (*site, one)));
        all.filter(|(_, one)| one["metadata"]["namespace"] == team.namespace)
            .collect()
    }

    /// The ready pods of a workload.
    pub(crate) fn pods(&self, team: &Team, name: &str) -> Vec<(&'static str, &Value)> {
        let mut pods = self.real(team, "pods");
        pods.retain(|(_, pod)| {
            pod["metadata"]["labels"]["app"] == name && has(pod, "Ready", "True")
        });
        pods
    }

    /// Whether a team's public name answers at the gateway of a site.
    pub(crate) fn answers(&self, team: &Team, site: &str) -> bool {
        let ask = || {
            let (mut stream, mut page) = (
                TcpStream::connect(self.net.site(site).gateway.unwrap().http)?,
                String::new(),
            );
            stream.set_read_timeout(Some(Duration::from_secs(5)))?;
            write!(
                stream,
                "GET / HTTP/1.1\r\nHost: web.{}.localhost\r\nConnection: close\r\n\r\n",
                team.namespace
            )?;
            stream.read_to_string(&mut page).map(|_| page)
        };
        ask().is_ok_and(|page| page.starts_with("HTTP/1.1 200"))
    }
}
