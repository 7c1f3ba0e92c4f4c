//! `krake-testnet status`, and the table of sites that `up` also prints.

use std::collections::BTreeMap;

use comfy_table::{CellAlignment, ContentArrangement, Table, TableStyle};
use serde_json::{Value, json};

use super::output::{Output, print, print_json};
use crate::GatewayAddresses;
use crate::client::NodeClient;
use crate::state::{Directory, SiteState, State, Technology, Wish};

/// The federation as one of its nodes sees it.
#[derive(Debug, Default)]
pub struct View {
    /// The site of that node; `None` if no node answers.
    pub by: Option<String>,
    sites: BTreeMap<String, Value>,
    apps: Vec<App>,
}

#[derive(Debug)]
struct App {
    name: String,
    site: String,
    ready: String,
    state: String,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl View {
    /// The view of the first node that answers.
    pub async fn of(directory: &Directory, state: &State) -> Self {
        for site in &state.sites {
            let name = &site.profile.name;
            if !site.node_alive() || site.wish == Wish::Paused {
                continue;
            }
            let Ok(client) = NodeClient::new(name, &directory.socket(name)) else {
                continue;
            };
            if let Ok(view) = Self::ask(name, &client).await {
                return view;
            }
        }
        Self::default()
    }

    async fn ask(by: &str, client: &NodeClient) -> anyhow::Result<Self> {
        let sites = client.get("/apis/krake.dev/v1/sites").await?;
        // Without a majority the applications cannot be read, but the sites can.
        let apps = client.get("/apis/krake.dev/v1/applications").await;
        Ok(Self::from_lists(by, &sites, &apps.unwrap_or_default()))
    }

    fn from_lists(by: &str, sites: &Value, apps: &Value) -> Self {
        let copies = items(apps).flat_map(|app| {
            let name = text(&app["metadata"]["name"]);
            let copies = app["status"]["copies"].as_array().into_iter().flatten();
            copies.map(move |copy| App {
                name: name.clone(),
                site: text(&copy["site"]),
                ready: text(&copy["ready"]),
                state: text(&copy["state"]),
            })
        });
        Self {
            by: Some(by.to_owned()),
            apps: copies.collect(),
            sites: items(sites)
                .map(|site| (text(&site["metadata"]["name"]), site["status"].clone()))
                .collect(),
        }
    }

    fn seen(&self, site: &str) -> String {
        self.sites
            .get(site)
            .map_or_else(|| "?".to_owned(), |status| text(&status["state"]))
    }

    fn apps_at(&self, site: &str) -> Vec<String> {
        let here = self.apps.iter().filter(|app| app.site == site);
        here.map(|app| format!("{} {} {}", app.name, app.ready, app.state.to_lowercase()))
            .collect()
    }

    fn free(&self, site: &str) -> String {
        let Some(status) = self.sites.get(site) else {
            return String::new();
        };
        let backend = &status["backends"]["default"];
        let memory = text(&backend["freeMemory"]);
        let gibibytes = memory
            .strip_suffix("Mi")
            .and_then(|number| number.parse::<u64>().ok())
            .map_or(memory.clone(), |mebibytes| {
                format!("{} Gi", mebibytes / 1024)
            });
        match text(&backend["freeCpu"]) {
            cpu if cpu.is_empty() => String::new(),
            cpu => format!("{cpu} cores, {gibibytes}"),
        }
    }
}

/// A word for the state of a site's processes.
fn doing(directory: &Directory, site: &SiteState) -> &'static str {
    let has_left = || directory.has_left(&site.profile.name);
    let cluster_runs = !site.cluster.is_empty() && site.cluster_alive().len() == site.cluster.len();
    match (site.wish, site.node_alive(), cluster_runs) {
        (Wish::Paused, _, _) => "paused",
        (_, true, true) if site.gateway_is_down() => "gateway down",
        (_, true, true) => "running",
        (Wish::Killed, false, _) => "killed",
        (Wish::NodeKilled, false, true) => "node killed",
        (Wish::ClusterKilled, true, false) => "cluster killed",
        (Wish::Stopped, false, _) => "stopped",
        (_, true, false) => "cluster died",
        (_, false, true) if has_left() => "left",
        (_, false, true) => "node died",
        (_, false, false) => "died",
    }
}

/// A table without borders, as wide as its contents.
pub fn plain_table() -> Table {
    let mut table = Table::new();
    table
        .load_style(TableStyle::new())
        .set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// The table of sites.
pub fn site_table(directory: &Directory, state: &State, view: &View) -> String {
    let mut table = plain_table();
    let header = [
        "SITE",
        "PLACE",
        "OPERATOR",
        "g CO2/kWh",
        "EUR/kWh",
        "PUE",
        "ERF",
        "FREE",
        "STATE",
        "APPS",
    ];
    let has_gateways = state.sites.iter().any(|site| site.gateway.is_some());
    let is_mixed = state
        .sites
        .iter()
        .any(|site| site.technology != Technology::Kubernetes);
    let header = header.into_iter().chain(is_mixed.then_some("BACKEND"));
    table.set_header(header.chain(has_gateways.then_some("GATEWAY")));
    for column in 3..=6 {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    for site in &state.sites {
        let profile = &site.profile;
        let name = &profile.name;
        let metric = |metric: &str, digits: usize| {
            let value = profile.metrics.get(metric);
            value.map_or_else(String::new, |value| format!("{value:.digits$}"))
        };
        let gateway = site
            .gateway
            .map(|_| match GatewayAddresses::of(site, state) {
                Some(addresses) => addresses.http.to_string(),
                None => "dials out".to_owned(),
            });
        let state = match (doing(directory, site), view.seen(name)) {
            ("running", seen) => seen,
            (doing, seen) => format!("{seen} ({doing})"),
        };
        let cut_off = if site.blocked.is_empty() {
            String::new()
        } else {
            let others: Vec<&str> = site.blocked.iter().map(String::as_str).collect();
            format!(", cut off from {}", others.join(" "))
        };
        let row = [
            name.clone(),
            format!("{} {}", profile.place, profile.country),
            profile.operator.clone(),
            metric("carbon", 0),
            metric("price", 3),
            metric("pue", 2),
            metric("erf", 2),
            view.free(name),
            format!("{state}{cut_off}"),
            view.apps_at(name).join(", "),
        ];
        let technology = is_mixed.then(|| site.technology.name().to_owned());
        table.add_row(row.into_iter().chain(technology).chain(gateway));
    }
    let lines = table.lines().map(|line| line.trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// Runs `status`.
pub async fn status(directory: &Directory, output: Output) -> anyhow::Result<()> {
    let state = directory.require()?;
    let view = View::of(directory, &state).await;
    if output == Output::Json {
        let listed = crate::sites(directory, &state);
        let sites = state.sites.iter().zip(listed).map(|(site, listed)| {
            let mut value = json!(listed);
            let name = &site.profile.name;
            value["state"] = doing(directory, site).into();
            value["seen"] = view.seen(name).into();
            value["cutOffFrom"] = json!(site.blocked);
            value["apps"] = json!(view.apps_at(name));
            value["metrics"] = json!(site.profile.metrics);
            value
        });
        return print_json(&json!({
            "dir": directory.path(),
            "kube": state.kube,
            "seenBy": view.by,
            "sites": sites.collect::<Vec<_>>(),
        }));
    }
    let alive = state.alive().len();
    print(&format!(
        "{} sites, {} Kubernetes, {alive} processes in {}{}\n",
        state.sites.len(),
        state.kube,
        directory.path().display(),
        match &view.by {
            Some(by) => format!("; view of {by}"),
            None => "; no node answers".to_owned(),
        }
    ));
    print(&site_table(directory, &state, &view));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_view_says_where_apps_are_and_what_is_free() {
        let sites = json!({"items": [{"metadata": {"name": "oslo"}, "status": {"state": "Alive",
            "backends": {"default": {"freeCpu": "47.5", "freeMemory": "2048Mi"}}}}]});
        let apps = json!({"items": [{"metadata": {"name": "shop"}, "status": {"copies": [
            {"site": "oslo", "ready": "2/2", "state": "Ready"}]}}]});
        let view = View::from_lists("oslo", &sites, &apps);
        assert_eq!(view.apps_at("oslo"), ["shop 2/2 ready"]);
        assert_eq!(view.free("oslo"), "47.5 cores, 2 Gi");
        assert_eq!(view.seen("oslo"), "Alive");
        assert_eq!(view.seen("paris"), "?");
        assert_eq!(view.free("paris"), "");
    }
}
