//! This node's records in the catalog, kept in line with its configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use krake_access::identity::NodeApi;
use krake_config::drivers::Driver;
use krake_config::{BackendConfig, Config};
use krake_consensus::Expect;
use krake_driver::Inventory;
use krake_model::GroupId;
use krake_model::real_names::RealNames;
use krake_node_catalog::kinds::DECIDED;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::objects;
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::Agent;

/// The pause after a failed attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// Publishes this node's configuration, and the API kinds that its backends serve, whenever they
/// differ from the catalog. `level` is that of the data directory. Runs until the program ends.
pub async fn publish(
    federation: Federation,
    config: Config,
    agent: Agent,
    api: NodeApi,
    mut level: watch::Receiver<u32>,
) {
    let catalog = &federation.catalog;
    let mut changes = agent.capacity.changes();
    loop {
        changes.mark_unchanged();
        let served = agent.capacity.served();
        if catalog.catch_up(&[GroupId::META]).await.is_ok() {
            let marked = *level.borrow_and_update();
            match try_publish(&federation, &config, &served, &api, marked).await {
                Ok(()) => tokio::select! {
                    Ok(()) = changes.changed() => continue,
                    Ok(()) = level.changed() => continue,
                    else => return,
                },
                Err(error) => {
                    warn!(%error, "the catalog does not have this site's configuration yet");
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn try_publish(
    federation: &Federation,
    config: &Config,
    served: &BTreeMap<String, Inventory>,
    api: &NodeApi,
    level: u32,
) -> anyhow::Result<()> {
    let meta = GroupId::META;
    let catalog = &federation.catalog;
    let key = records::member_key(&federation.own);
    let (mut own, entry) = catalog
        .read(&key)
        .context("this node is not in the list of members")?;
    let site = config.site_record();
    if own.site.name != site.name {
        bail!(
            "site.name is `{}` in the configuration, but this node joined as `{}`; names cannot be changed",
            site.name,
            own.site.name
        );
    }
    let addresses = config.advertised();
    let mut operations = Vec::new();
    if own.site != site || own.addresses != addresses {
        own.site = site;
        own.addresses = addresses;
        let expect = Expect::Revision(entry.modified);
        operations.push(key.put(&own, expect));
    }
    let (new_site, new_node) = objects(&own);
    for (plural, new) in [("sites", new_site), ("nodes", new_node)] {
        let key = records::object(plural, "", &own.site.name);
        let Some((mut object, entry)) = catalog.read(&key) else {
            continue;
        };
        let mut spec = new["spec"].clone();
        if plural == "sites" {
            keep_decisions(&mut spec, &object["spec"]);
            let known = object.pointer("/spec/backends");
            let backends = backends(config, served, known);
            if known.is_some() || backends != json!({}) {
                spec["backends"] = backends;
            }
        } else {
            spec["api"] = json!(api);
            spec["level"] = level.into();
        }
        if object["spec"] == spec {
            continue;
        }
        object["spec"] = spec;
        let generation = object["metadata"]["generation"].as_u64().unwrap_or(0);
        object["metadata"]["generation"] = json!(generation + 1);
        let expect = Expect::Revision(entry.modified);
        operations.push(key.put(&object, expect));
    }
    if operations.is_empty() {
        return Ok(());
    }
    catalog.propose(meta, operations).await?;
    info!("the federation knows this site's new configuration");
    Ok(())
}

/// Keeps the fields that operators set through the API, such as `cordoned`.
fn keep_decisions(spec: &mut Value, known: &Value) {
    for field in DECIDED {
        if let Some(decided) = known.get(field) {
            spec[field] = decided.clone();
        }
    }
}

fn platform(backend: &BackendConfig, kinds: &Value) -> &'static str {
    let mut kinds = kinds.as_array().into_iter().flatten();
    match backend.driver {
        Driver::OpenStack(_) => "OpenStack",
        Driver::Vsphere(_) => "vSphere",
        Driver::Kubernetes(_) if kinds.any(|kind| kind == "route.openshift.io/v1/Route") => {
            "OpenShift"
        }
        Driver::Kubernetes(_) => "Kubernetes",
    }
}

/// The backends for the Site object, with their platforms, the API kinds that they serve, their
/// real names, their own labels, how long each may be silent, and the namespaces that may call the
/// site home. A backend that does not answer keeps the kinds and names that it had before (I11).
///
/// The namespaces are here because nodes that do not know them accept any field of a backend. They
/// refuse to cordon a site that has other unknown fields.
fn backends(config: &Config, served: &BTreeMap<String, Inventory>, known: Option<&Value>) -> Value {
    let record = |backend: &BackendConfig| {
        let name = &backend.name;
        let (kinds, real_names) = match served.get(name) {
            Some(inventory) => {
                let names = Some(&inventory.real_names).filter(|own| **own != RealNames::default());
                (json!(inventory.kinds), names.map(|names| json!(names)))
            }
            None => {
                let known = known?.get(name)?;
                (known.get("kinds")?.clone(), known.get("realNames").cloned())
            }
        };
        let mut record = json!({"platform": platform(backend, &kinds), "kinds": kinds});
        if let Some(real_names) = real_names {
            record["realNames"] = real_names;
        }
        if !backend.labels.is_empty() {
            record["labels"] = json!(backend.labels);
        }
        if let Some(lost_after) = backend.lost_after {
            record["lostAfter"] = humantime::format_duration(lost_after).to_string().into();
        }
        if let Some(namespaces) = &config.site.home_for {
            record["homeFor"] = json!(namespaces);
        }
        Some((name.clone(), record))
    };
    Value::Object(config.backends.iter().filter_map(record).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_backend_served_stays_known_while_it_does_not_answer() {
        let config: Config = toml::from_str("[[backends]]\nname = 'default'").unwrap();
        let mut inventory = Inventory {
            kinds: vec!["v1/Secret".to_owned()],
            ..Inventory::default()
        };
        let answers = BTreeMap::from([("default".to_owned(), inventory.clone())]);
        let known = backends(&config, &answers, None);
        assert_eq!(
            known,
            json!({"default": {"kinds": ["v1/Secret"], "platform": "Kubernetes"}})
        );
        let routes = json!(["route.openshift.io/v1/Route"]);
        assert_eq!(platform(&config.backends[0], &routes), "OpenShift");
        assert_eq!(backends(&config, &BTreeMap::new(), Some(&known)), known);
        let old = json!({"default": {"kinds": []}, "gone": {"kinds": ["v1/Secret"]}});
        assert_eq!(backends(&config, &answers, Some(&old)), known);
        let mut config = config;
        config.site.home_for = Some(vec!["team-a".to_owned()]);
        let known = backends(&config, &answers, Some(&old));
        assert_eq!(known["default"]["homeFor"], json!(["team-a"]));
        inventory.real_names = RealNames::all_but([]);
        let answers = BTreeMap::from([("default".to_owned(), inventory)]);
        let known = backends(&config, &answers, None);
        assert_eq!(known["default"]["realNames"]["enabled"], true);
        assert_eq!(backends(&config, &BTreeMap::new(), Some(&known)), known);
    }

    #[test]
    fn the_federation_knows_the_labels_of_a_cluster_and_how_long_it_may_be_silent() {
        let text = "[[backends]]\nname = 'default'\nlost_after = '10m'\nlabels = {arch = 'arm64'}";
        let config: Config = toml::from_str(text).unwrap();
        let answers = BTreeMap::from([("default".to_owned(), Inventory::default())]);
        let labels = json!({"arch": "arm64"});
        let expected = json!({"default": {"kinds": [], "platform": "Kubernetes", "labels": labels, "lostAfter": "10m"}});
        assert_eq!(backends(&config, &answers, None), expected);
    }

    #[test]
    fn a_node_that_starts_at_a_site_that_is_drained_leaves_it_so() {
        let mut spec = json!({"operator": "new", "cordoned": false});
        let known = json!({"operator": "old", "cordoned": true, "draining": true});
        keep_decisions(&mut spec, &known);
        let kept = json!({"operator": "new", "cordoned": true, "draining": true});
        assert_eq!(spec, kept);
    }
}
