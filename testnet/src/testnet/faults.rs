//! Faults in a running federation: crashes, pauses, partitions and changed metrics.

use std::collections::BTreeMap;

use krake_model::metric::{MetricDefinition, founding_definitions};
use std::time::Duration;

use anyhow::bail;
use futures::future::try_join_all;
use nix::sys::signal::Signal;

use super::Testnet;
use crate::kube::RealCluster;
use crate::process;
use crate::site::POWER;
use crate::state::{KubeKind, SiteState, State, Wish, unknown};

/// How long to wait until a restarted site is ready. It may stay unready while other sites are
/// down.
const READY_WITHIN: Duration = Duration::from_secs(20);

/// How long to wait for processes that were killed a moment ago and still exist.
const DYING: Duration = Duration::from_millis(500);

impl Testnet {
    /// Kills all processes of a site, as a power failure would, or only the node.
    ///
    /// # Errors
    /// When there is no such site, or none of its processes run.
    pub async fn kill(&self, site: &str, node_only: bool) -> anyhow::Result<()> {
        let processes = self.directory.update(|state| {
            let site = state.site_mut(site)?;
            let processes = if node_only {
                site.node
                    .into_iter()
                    .filter(|node| node.is_alive())
                    .collect()
            } else {
                site.alive()
            };
            if processes.is_empty() {
                return Err(does_not_run(site));
            }
            site.wish = match node_only {
                true if !site.cluster_alive().is_empty() => Wish::NodeKilled,
                _ => Wish::Killed,
            };
            Ok(processes)
        })?;
        process::kill_now(&processes).await;
        Ok(())
    }

    /// Kills the cluster of a site, and leaves its node and gateway running.
    ///
    /// # Errors
    /// When there is no such site, or its cluster does not run.
    pub async fn kill_cluster(&self, site: &str) -> anyhow::Result<()> {
        let processes = self.directory.update(|state| {
            let site = state.site_mut(site)?;
            if site.cluster_alive().is_empty() {
                let name = &site.profile.name;
                bail!("the cluster of {name} does not run; start it with chaos restart {name}");
            }
            site.wish = match site.wish {
                // Its node stays frozen until it is resumed.
                Wish::Paused => Wish::Paused,
                _ if site.node_alive() => Wish::ClusterKilled,
                _ => Wish::Killed,
            };
            // The guard runs in the cluster.
            let guard = site.guard.filter(|guard| guard.is_alive());
            Ok([site.cluster_alive(), Vec::from_iter(guard)].concat())
        })?;
        process::kill_now(&processes).await;
        Ok(())
    }

    /// Restarts a killed site, in the order cluster, node, gateway, and waits until the node
    /// answers. It then waits a while until the node is ready, and returns whether it is. A node is
    /// not ready while its groups have no majority, or their leaders are behind a partition.
    ///
    /// # Errors
    /// When there is no such site, or it is running, paused, or does not start.
    pub async fn restart(&self, site: &str) -> anyhow::Result<bool> {
        let state = self.directory.require()?;
        let before = state.site(site)?.clone();
        if before.wish == Wish::Paused {
            bail!("{site} is paused; continue it with chaos resume {site}");
        }
        let expected = match state.kube {
            _ if !before.technology.is_kubernetes() => 1,
            // With a gateway, one more process answers for the pods.
            KubeKind::Real => 6 + usize::from(before.gateway.is_some()),
            KubeKind::Embedded | KubeKind::Containers => 1,
        };
        let cluster_runs = before.cluster_alive().len() == expected;
        let needs_gateway = before.gateway_is_down() || self.starter.awaits_gateway(site);
        if cluster_runs
            && !needs_gateway
            && let Some(node) = before.node
            && !node.gone_within(DYING).await
        {
            bail!("{site} is already running");
        }
        self.starter.write_files(&before, &state)?;
        let started = async {
            if !cluster_runs {
                process::kill_now(&before.cluster_alive()).await;
                process::kill_now(before.guard.as_slice()).await;
                self.starter.start_cluster(&before, &self.progress).await?;
            } else if !before.guard.is_some_and(process::ProcessId::is_alive) {
                self.starter.start_guard(&before)?;
            }
            if !before.node_alive() {
                self.starter.start_node(&before).await?;
            }
            if needs_gateway {
                self.starter.start_gateway(&before).await?;
            }
            Ok(())
        };
        // From now on, the end of a process is unexpected, and is reported.
        let state = self.set_wish(site, Wish::Running, started).await?;
        let Some(process) = state.site(site)?.node else {
            return Ok(false);
        };
        let ready = self.starter.node_ready(site, process);
        match tokio::time::timeout(READY_WITHIN, ready).await {
            Ok(result) => result.map(|()| true),
            Err(_) => Ok(false),
        }
    }

    async fn set_wish(
        &self,
        site: &str,
        wish: Wish,
        action: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<State> {
        action.await?;
        self.directory.update(|state| {
            state.site_mut(site)?.wish = wish;
            Ok(state.clone())
        })
    }

    /// Freezes the processes of a site (SIGSTOP): they exist, but do not answer.
    ///
    /// # Errors
    /// When there is no such site, or none of its processes run.
    pub async fn pause(&self, site: &str) -> anyhow::Result<()> {
        self.directory.update(|state| {
            let site = state.site_mut(site)?;
            let processes = site.alive();
            if processes.is_empty() {
                return Err(does_not_run(site));
            }
            site.wish = Wish::Paused;
            process::signal_trees(&processes, Signal::SIGSTOP);
            Ok(())
        })
    }

    /// Continues a paused site.
    ///
    /// # Errors
    /// When there is no such site, or it is not paused.
    pub async fn resume(&self, site: &str) -> anyhow::Result<()> {
        let before = self.directory.require()?.site(site)?.clone();
        if before.wish != Wish::Paused {
            bail!("{site} is not paused");
        }
        process::signal_trees(&before.alive(), Signal::SIGCONT);
        if let Some(assets) = &self.starter.assets
            && before.technology.is_kubernetes()
        {
            let processes = before.cluster.iter();
            let processes = processes.map(|c| (c.name.clone(), c.process)).collect();
            let dir = self.directory.cluster(site);
            let mut cluster = RealCluster::adopt(assets, &dir, processes)?;
            cluster.resume().await?;
            self.starter.note_cluster(site, &cluster.detach())?;
        }
        let node_alive = before.node_alive();
        let after = if node_alive {
            Wish::Running
        } else {
            Wish::NodeKilled
        };
        self.set_wish(site, after, async {
            if node_alive {
                // Partitions may have changed during the pause.
                self.client(site)?.block(before.blocked.iter()).await?;
            }
            Ok(())
        })
        .await?;
        Ok(())
    }

    /// Cuts every site of `one` off from every site of `other`, in addition to existing partitions.
    ///
    /// # Errors
    /// When a site is unknown or on both sides, or a node does not accept its list.
    pub async fn partition(&self, one: &[String], other: &[String]) -> anyhow::Result<()> {
        let state = self.directory.update(|state| {
            for name in one.iter().chain(other) {
                state.site(name)?;
            }
            if let Some(both) = one.iter().find(|name| other.contains(name)) {
                bail!("{both} is on both sides; a site cannot be cut off from itself");
            }
            for (ours, theirs) in [(one, other), (other, one)] {
                for name in ours {
                    state.site_mut(name)?.blocked.extend(theirs.iter().cloned());
                }
            }
            Ok(state.clone())
        })?;
        self.send_blocks(&state).await
    }

    /// Ends all partitions.
    ///
    /// # Errors
    /// When a node does not accept its list.
    pub async fn heal(&self) -> anyhow::Result<()> {
        let state = self.directory.update(|state| {
            for site in &mut state.sites {
                site.blocked.clear();
            }
            Ok(state.clone())
        })?;
        self.send_blocks(&state).await
    }

    /// Sends each running node the sites from which it is cut off. The others get their list when
    /// they run again.
    async fn send_blocks(&self, state: &State) -> anyhow::Result<()> {
        self.cut_network(state)?;
        let running = state
            .sites
            .iter()
            .filter(|site| site.node_alive() && site.wish != Wish::Paused);
        let sent = running.map(|site| async {
            let client = self.client(&site.profile.name)?;
            client.block(site.blocked.iter()).await
        });
        try_join_all(sent).await?;
        Ok(())
    }

    /// Changes a metric of a site. The value also applies after its node restarts.
    ///
    /// # Errors
    /// When the site or the metric is unknown, the value is impossible, or the node does not
    /// answer.
    pub async fn metric(&self, site: &str, name: &str, value: f64) -> anyhow::Result<()> {
        let state = self.directory.update(|state| Ok(state.clone()))?;
        let changed = state.site(site)?;
        // A node that runs knows the metrics that operators have defined.
        let mut running = [changed].into_iter().chain(&state.sites);
        let asked = running.find(|one| one.node_alive() && one.wish != Wish::Paused);
        let definitions = match asked {
            Some(asked) => {
                let mut known = self
                    .client(&asked.profile.name)?
                    .get("/v1/metrics")
                    .await
                    .unwrap_or_default();
                serde_json::from_value(known["definitions"].take()).ok()
            }
            None => None,
        };
        check_metric(
            name,
            value,
            &definitions.unwrap_or_else(founding_definitions),
        )?;
        let state = self.directory.update(|state| {
            let metrics = &mut state.site_mut(site)?.profile.metrics;
            metrics.insert(name.to_owned(), value);
            Ok(state.clone())
        })?;
        let changed = state.site(site)?;
        self.starter.write_files(changed, &state)?;
        if changed.node_alive() && changed.wish != Wish::Paused {
            self.client(site)?.metric(name, value).await?;
        }
        Ok(())
    }
}

fn does_not_run(site: &SiteState) -> anyhow::Error {
    anyhow::anyhow!(
        "{} is not running; start it with chaos restart",
        site.profile.name
    )
}

fn check_metric(
    name: &str,
    value: f64,
    definitions: &BTreeMap<String, MetricDefinition>,
) -> anyhow::Result<()> {
    if POWER.contains(&name) {
        anyhow::ensure!(
            (0.0..f64::INFINITY).contains(&value),
            "{name} cannot be {value}: give its watts, from 0"
        );
        return Ok(());
    }
    let known: Vec<&str> = definitions
        .keys()
        .map(String::as_str)
        .chain(POWER)
        .collect();
    let Some(definition) = definitions.get(name) else {
        return Err(unknown("metric", name, &known));
    };
    if !value.is_finite() || (value < definition.min.min(0.0) && name != "price") {
        bail!(
            "{name} cannot be {value}: it is a number of {}, usually {} to {}",
            definition.unit,
            definition.min,
            definition.max
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_checked_before_they_are_set() {
        let check_metric = |name, value| check_metric(name, value, &founding_definitions());
        check_metric("carbon", 1200.0).unwrap();
        check_metric("pue", 1.2).unwrap();
        let text = check_metric("carbn", 1.0).unwrap_err().to_string();
        assert!(text.contains("did you mean `carbon`?"), "{text}");
        let text = check_metric("carbon", f64::NAN).unwrap_err().to_string();
        assert!(text.contains("usually 0 to 1000"), "{text}");
        check_metric("price", -0.4).unwrap();
        assert!(check_metric("carbon", -1.0).is_err());
    }
}
