//! Starts the sites of a federation, and waits until it is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::{try_join, try_join_all};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use super::{CONTEXT, DEMO, Testnet, UpOptions, is_ready};
use crate::certificates::ZoneCertificate;
use crate::client::NodeClient;
use crate::day::Day;
use crate::process::{LOOK, look_among, spawn_detached};
use crate::progress::Step;
use crate::site::READY_PER_SITE;
use crate::state::{KubeKind, SiteState, State};

/// The demo application with a volume.
const DIARY: &str = include_str!("../../../examples/diary.yaml");
/// Time limit for the federation to become complete.
const FORM_WITHIN: Duration = Duration::from_secs(180);
/// Time limit for the demo application to become ready.
const DEMO_WITHIN: Duration = Duration::from_secs(120);
/// The most clusters that start at the same time. On a small machine, more would only slow each
/// other down.
const STARTS_MAX: usize = 8;

/// The state that the starts of all sites share.
struct Parts<'a> {
    clusters: &'a Step,
    nodes: &'a Step,
    /// The site that has the admin token.
    founder: &'a str,
    /// The site that creates the federation, or through which the others join.
    first: &'a str,
    /// Sites that do not belong to a federation yet.
    newcomers: BTreeSet<String>,
    /// Whether the first site is ready, so that others can join.
    open: watch::Sender<bool>,
    /// Number of sites that have not joined yet, without the first one.
    absent: watch::Sender<usize>,
    starts: Semaphore,
}

/// The number of voters that a group can have. Three voters tolerate one failure, five tolerate
/// two.
const fn voters_of(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

impl Testnet {
    pub(super) async fn bring_up(
        mut self,
        options: &UpOptions,
        day: Option<&Day>,
    ) -> anyhow::Result<Self> {
        self.starter.get_kubernetes(&self.progress).await?;
        let state = &self.create_network()?;
        ZoneCertificate::ensure(&self.directory, state)?;
        for site in &state.sites {
            self.starter.write_files(site, state)?;
        }
        if let Some(day) = day {
            day.prepare(&self.directory)?;
        }
        self.write_contexts(state)?;
        self.start_sites(state).await?;
        let patience = FORM_WITHIN + READY_PER_SITE * state.site_count();
        let formed = tokio::time::timeout(patience, self.until_formed(state)).await;
        formed.map_err(|_| {
            anyhow::anyhow!(
                "the federation is not complete after {} s; see the logs in {}/sites/*/node.log",
                patience.as_secs(),
                self.directory.path().display()
            )
        })??;
        if self.zone_certificate(state).is_some() {
            self.start_issuer()?;
        }
        let has_gateways = state.sites.iter().any(|site| site.gateway.is_some());
        if has_gateways {
            self.until_linked(state).await?;
        }
        if options.demo {
            self.deploy_demo(has_gateways, options.companions).await?;
            if has_gateways {
                self.until_demo_answers(state).await?;
            }
        }
        if day.is_some() {
            self.start_day()?;
        }
        Ok(self)
    }

    fn start_issuer(&self) -> anyhow::Result<()> {
        let path = self.directory.path();
        let arguments = [
            "issue-certificates".to_owned(),
            format!("--dir={}", path.display()),
        ];
        let log = path.join("certificates.log");
        let issuer = spawn_detached(&self.programs().testnet, &arguments, &[], &log)?;
        self.directory.update(|state| {
            state.issuer = Some(issuer);
            Ok(())
        })
    }

    fn start_day(&self) -> anyhow::Result<()> {
        let directory = &self.directory;
        let place = format!("--dir={}", directory.path().display());
        let (program, arguments) = (&self.programs().testnet, ["play-day".to_owned(), place]);
        let player = spawn_detached(program, &arguments, &[], &directory.day_log())?;
        directory.update(|state| {
            state.day.get_or_insert_default().player = Some(player);
            Ok(())
        })
    }

    fn write_contexts(&self, state: &State) -> anyhow::Result<()> {
        use krake_cli::context::{Context as Entry, ContextFile};
        let founder = state.sites.first().context("a testnet without sites")?;
        let entry = |sites: &[SiteState]| Entry {
            servers: (sites.iter())
                .map(|site| format!("http://127.0.0.1:{}", site.api_port))
                .collect(),
            token_file: Some(self.directory.token(&founder.profile.name)),
            ..Entry::default()
        };
        // A site's own context asks only its node, which shows the minority side of a partition.
        let own = |site: &SiteState| (site.profile.name.clone(), entry(std::slice::from_ref(site)));
        // The user's own contexts stay: that of a sealed namespace may have its only token.
        let mut file = ContextFile::load(&self.directory.contexts())?;
        file.contexts.extend(state.sites.iter().map(own));
        (file.contexts).insert(CONTEXT.to_owned(), entry(&state.sites));
        file.current_context = Some(CONTEXT.to_owned());
        Ok(file.save(&self.directory.contexts())?)
    }

    /// Starts all sites at once. New sites wait for the first one, and start their nodes only after
    /// all have joined: on a small machine, running nodes would slow down the joins. The first site
    /// is the founder, or another one if the founder has left. Sites that have left join again.
    async fn start_sites(&self, state: &State) -> anyhow::Result<()> {
        let founder = &state.sites.first().context("no sites")?.profile.name;
        let mut all = state.sites.iter().map(|site| &site.profile.name);
        let first = all
            .find(|name| self.starter.is_member(name))
            .unwrap_or(founder);
        let names = state.sites.iter().map(|site| &site.profile.name);
        let newcomers: BTreeSet<String> = names
            .filter(|name| !self.starter.is_member(name))
            .cloned()
            .collect();
        let absent = newcomers.iter().filter(|name| *name != first).count();
        let parts = Parts {
            clusters: &self.progress.step("clusters", state.sites.len()),
            nodes: &self.progress.step("nodes", state.sites.len()),
            founder,
            first,
            newcomers,
            open: watch::Sender::new(false),
            absent: watch::Sender::new(absent),
            starts: Semaphore::new(STARTS_MAX),
        };
        let all = state.sites.iter().map(|site| self.start_site(site, &parts));
        try_join_all(all).await?;
        Ok(())
    }

    async fn start_site(&self, site: &SiteState, parts: &Parts<'_>) -> anyhow::Result<()> {
        let name = &site.profile.name;
        let starter = &self.starter;
        let is_first = name == parts.first;
        let is_newcomer = parts.newcomers.contains(name);
        let cluster = async {
            let _turn = parts.starts.acquire().await?;
            starter.start_cluster(site, &self.progress).await?;
            parts.clusters.advance();
            anyhow::Ok(())
        };
        let member = async {
            if is_newcomer && is_first {
                starter.init(name).await?;
            } else if is_newcomer {
                parts.open.subscribe().wait_for(|open| *open).await?;
                {
                    let _turn = parts.starts.acquire().await?;
                    starter.join(&starter.client(parts.first)?, name).await?;
                }
                parts.absent.send_modify(|absent| *absent -= 1);
                parts
                    .absent
                    .subscribe()
                    .wait_for(|absent| *absent == 0)
                    .await?;
            }
            Ok(())
        };
        try_join(cluster, member).await?;
        starter.write_api_kubeconfig(site, parts.founder)?;
        let process = {
            let _turn = parts.starts.acquire().await?;
            starter.start_node(site).await?
        };
        starter.start_gateway(site).await?;
        starter.node_ready(name, process).await?;
        parts.nodes.advance();
        if is_first {
            parts.open.send_replace(true);
        }
        Ok(())
    }

    /// Waits until every node sees every site alive and with a report, and every group has as many
    /// voters as it can have.
    async fn until_formed(&self, state: &State) -> anyhow::Result<()> {
        let count = state.sites.len();
        let views = self.progress.step("views agree", count);
        let all = state
            .sites
            .iter()
            .map(|site| self.until_sees_all(site, count, &views));
        let groups = usize::from(state.shards) + 1;
        let voters = self.progress.step("voters", groups);
        let voters = self.until_voters(state, groups, voters_of(count), &voters);
        tokio::select! {
            formed = try_join(try_join_all(all), voters) => formed.map(|_| ()),
            death = self.until_death() => Err(death),
        }
    }

    async fn until_sees_all(
        &self,
        site: &SiteState,
        count: usize,
        views: &Step,
    ) -> anyhow::Result<()> {
        let client = self.client(&site.profile.name)?;
        loop {
            if let Ok(list) = client.get("/apis/krake.dev/v1/sites").await
                && complete_sites(&list) == count
            {
                views.advance();
                return Ok(());
            }
            tokio::time::sleep(look_among(self.starter.site_count) * 2).await;
        }
    }

    /// Returns when one of the testnet's processes ends, with the error for it.
    pub(super) async fn until_death(&self) -> anyhow::Error {
        loop {
            if let Err(death) = self.check_alive() {
                return death;
            }
            tokio::time::sleep(LOOK * 5).await;
        }
    }

    async fn until_voters(
        &self,
        state: &State,
        groups: usize,
        voters: usize,
        step: &Step,
    ) -> anyhow::Result<()> {
        // A leader is ahead of the others. Its loss stops a group until they know of their votes.
        let clients = state
            .sites
            .iter()
            .map(|site| self.client(&site.profile.name))
            .collect::<anyhow::Result<Vec<_>>>()?;
        loop {
            let mut votes = BTreeMap::<String, usize>::new();
            for client in &clients {
                let status = client.get("/v1/status").await.unwrap_or_default();
                for group in grown_groups(&status, voters) {
                    *votes.entry(group).or_default() += 1;
                }
            }
            let grown = votes.values().filter(|count| **count >= voters).count();
            step.set(grown);
            if grown >= groups {
                return Ok(());
            }
            tokio::time::sleep(look_among(self.starter.site_count) * 2).await;
        }
    }

    fn check_alive(&self) -> anyhow::Result<()> {
        match self.unexpected_deaths()?.first() {
            None => Ok(()),
            Some(death) => bail!("{death}"),
        }
    }

    async fn deploy_demo(&self, is_exposed: bool, has_companions: bool) -> anyhow::Result<()> {
        let state = self.directory.require()?;
        let founder = state.sites.first().context("no sites")?;
        let client = self.client(&founder.profile.name)?;
        let mut demo: Value = serde_saphyr::from_str(DEMO)?;
        if state.kube == KubeKind::Containers {
            demo["spec"]["source"]["manifests"] = super::containers::demo_manifests()?;
        }
        if is_exposed {
            demo["spec"]["expose"] = json!([{"service": "shop", "port": 80}]);
        }
        self.deploy(&client, "shop", &demo).await?;
        // Sites with real containers do not have the image of the companions.
        if has_companions && state.kube != KubeKind::Containers {
            super::companions::deploy(&client).await?;
        }
        // Only real containers have data, and it moves only through gateways.
        if is_exposed && state.kube == KubeKind::Containers {
            self.deploy(&client, "diary", &serde_saphyr::from_str(DIARY)?)
                .await?;
        }
        Ok(())
    }

    /// Applies an application, and waits until it is ready.
    async fn deploy(&self, client: &NodeClient, name: &str, app: &Value) -> anyhow::Result<()> {
        let step = self.progress.step(&format!("demo app `{name}`"), 1);
        let path = format!("/apis/krake.dev/v1/namespaces/default/applications/{name}");
        let applied = client.apply(&path, &app.to_string()).await;
        applied.with_context(|| format!("the demo app `{name}` was not accepted"))?;
        let end = tokio::time::Instant::now() + DEMO_WITHIN;
        let mut last = Value::Null;
        while tokio::time::Instant::now() < end {
            if let Ok(app) = client.get(&path).await {
                if is_ready(&app) {
                    step.advance();
                    return Ok(());
                }
                last = app["status"].clone();
            }
            self.check_alive()?;
            tokio::time::sleep(LOOK).await;
        }
        bail!(
            "the demo app `{name}` is not ready after {} s; its status is {last}",
            DEMO_WITHIN.as_secs()
        )
    }
}

/// The number of sites in an API list that are alive (drained or not) and have reported a healthy
/// cluster.
fn complete_sites(list: &Value) -> usize {
    let complete = |site: &&Value| {
        matches!(site["status"]["state"].as_str(), Some("Alive" | "Draining"))
            && site["status"]["backends"]["default"]["healthy"] == true
            && site["status"]["backends"]["default"]["kinds"] != 0
    };
    list["items"]
        .as_array()
        .map_or(0, |items| items.iter().filter(complete).count())
}

/// The groups in a node's status that have a leader and `voters` voters, with that node
/// among them and no change under way.
fn grown_groups(status: &Value, voters: usize) -> Vec<String> {
    let groups = status["groups"].as_array().into_iter().flatten();
    groups
        .filter(|group| {
            let all = group["voters"].as_array().map_or(&[][..], Vec::as_slice);
            group["leader"].is_string()
                && group["changesVoters"] != true
                && all.len() == voters
                && all.contains(&status["servedBy"])
        })
        .filter_map(|group| group["group"].as_str().map(ToOwned::to_owned))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_complete_sites_and_grown_groups_count() {
        let site = |state: &str, healthy: bool| json!({"status": {"state": state, "backends": {"default": {"healthy": healthy}}}});
        let list = json!({"items": [site("Alive", true), site("Alive", false), site("Lost", true), site("Draining", true), {}]});
        assert_eq!(complete_sites(&list), 2);
        let status = json!({"servedBy": "b", "groups": [
            {"group": "meta", "leader": "a", "voters": ["a", "b", "c"]},
            {"group": "0", "leader": null, "voters": ["a", "b", "c"]},
            {"group": "1", "leader": "a", "voters": ["a"]},
            {"group": "2", "leader": "a", "voters": ["a", "b", "c"], "changesVoters": true},
            {"group": "3", "leader": "a", "voters": ["a", "c", "d"]},
        ]});
        assert_eq!(grown_groups(&status, 3), ["meta"]);
        assert_eq!(
            [voters_of(1), voters_of(2), voters_of(4), voters_of(100)],
            [1, 1, 3, 5]
        );
    }
}
