//! The kind of the site's backend, and the questions about a platform of virtual machines.

use anyhow::{Context as _, bail, ensure};
use krake_model::FederationId;
use toml::{Table, Value};

use crate::arguments::SetupArguments;
use crate::cluster::Cluster;
use crate::dialogue::{Dialogue, Question, yes_or_no};
use crate::files::Files;
use crate::machine::Machine;
use crate::site::{Draft, ask_openness};

/// Adds the backend to the draft. Returns the cluster, if it is one.
pub(crate) async fn ask(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    machine: &Machine,
    files: &Files<'_>,
    draft: &mut Draft,
) -> anyhow::Result<Option<Cluster>> {
    let text = "Backend: kubernetes, openstack, vsphere or none";
    let question = Question::new(text, "--backend", given.backend.as_deref());
    let kind = dialogue.ask(&question.proposing(Some("kubernetes")), |kind| match kind {
        "kubernetes" | "openstack" | "vsphere" | "none" => Ok(kind.to_owned()),
        _ => bail!("write kubernetes (also for OpenShift), openstack, vsphere or none"),
    })?;
    if kind != "none" {
        ask_openness(dialogue, given, draft)?;
    }
    let is_open = draft.config()?.site.open;
    match kind.as_str() {
        "none" => Ok(None),
        "kubernetes" => {
            let path = files.kubeconfig.display().to_string();
            let mut keys = Table::from_iter([("kubeconfig".to_owned(), path.into())]);
            let cluster = Cluster::ask(dialogue, given, files).await?;
            let rights = pod_rights(given, is_open)?;
            keys.extend(rights.map(|rights| ("pod_rights".to_owned(), rights.into())));
            if ask_real_names(dialogue, given)? {
                keys.insert("real_names".to_owned(), true.into());
            }
            let class = cluster.ask_snapshot_class(dialogue, given).await?;
            keys.extend(class.map(|class| ("snapshot_class".to_owned(), class.into())));
            draft.put("backends", vec![keys])?;
            Ok(Some(cluster))
        }
        platform => {
            let questions = async |dialogue: &mut Dialogue| {
                let entry = ask_platform(dialogue, (platform, is_open), given, machine)?;
                draft.put("backends", vec![entry])?;
                Ok(try_platform(draft, machine).await)
            };
            dialogue.repeat(questions).await.map(|()| None)
        }
    }
}

/// The file names the strict list, because a site that joins before level 6 would not get it.
fn pod_rights(given: &SetupArguments, is_open: bool) -> anyhow::Result<Option<&str>> {
    match given.pod_rights.as_deref() {
        None => Ok((!is_open).then_some("strict")),
        list @ Some("strict" | "baseline" | "any") => Ok(list),
        Some(_) => bail!("--pod-rights: write strict, baseline or any"),
    }
}

/// Proposes real names. A script that gives neither the flag nor `--yes` gets the default.
fn ask_real_names(dialogue: &mut Dialogue, given: &SetupArguments) -> anyhow::Result<bool> {
    if given.real_names.is_none() && !given.yes && !dialogue.is_interactive() {
        return Ok(false);
    }
    let text = "Real names for namespaces (shop, not krake-shop), as many charts need; users then choose names in this cluster";
    let question = Question::new(text, "--real-names", given.real_names.as_deref());
    dialogue.ask(&question.proposing(Some("yes")), yes_or_no)
}

/// A key of the backend, with its question.
type Key<'a> = (&'static str, Question<'a>);

fn openstack(given: &SetupArguments) -> Vec<Key<'_>> {
    let file = Question::new("clouds.yaml", "--clouds-file", given.clouds_file.as_deref());
    let cloud = Question::new(
        "Its entry, if it has several",
        "--cloud",
        given.cloud.as_deref(),
    );
    let network = Question::new(
        "Network of the machines",
        "--network",
        given.network.as_deref(),
    );
    let text = "Images, such as debian-12=Debian 12";
    vec![
        (
            "clouds_file",
            file.proposing(Some("/etc/openstack/clouds.yaml")),
        ),
        ("cloud", cloud.proposing(Some(""))),
        ("network", network),
        (
            "images",
            Question::new(text, "--images", given.images.as_deref()),
        ),
    ]
}

fn vsphere<'a>(given: &'a SetupArguments, is_open: bool) -> Vec<Key<'a>> {
    let ask = |text, flag, given: &'a Option<String>| Question::new(text, flag, given.as_deref());
    let ca = ask("File with the vCenter's CA", "--ca-file", &given.ca_file);
    let password = ask(
        "File with its password",
        "--password-file",
        &given.password_file,
    );
    let folder = ask("Folder, such as /dc1/vm/krake", "--folder", &given.folder);
    let text = "Resource pool, such as /dc1/host/cluster1/Resources/krake";
    let pool = ask(text, "--resource-pool", &given.resource_pool);
    let text = "Datastore, such as /dc1/datastore/ssd1";
    let datastore = ask(text, "--datastore", &given.datastore);
    let text = "Networks in which machines get their addresses, such as 10.20.0.0/16";
    let subnets = ask(text, "--subnets", &given.subnets);
    let subnets = (!is_open || given.subnets.is_some()).then_some(("subnets", subnets));
    let text = "Templates, such as debian-12=/dc1/vm/debian-12";
    let keys = [
        ("url", ask("URL of the vCenter", "--url", &given.url)),
        ("ca_file", ca.proposing(Some(""))),
        ("username", ask("Account", "--username", &given.username)),
        ("password_file", password),
        ("folder", folder),
        ("resource_pool", pool),
        ("datastore", datastore),
        ("images", ask(text, "--images", &given.images)),
    ];
    keys.into_iter().chain(subnets).collect()
}

fn images(answer: &str) -> anyhow::Result<Table> {
    let image = |pair: &str| {
        let (name, image) = pair.split_once('=')?;
        Some((name.trim().to_owned(), image.trim().into()))
    };
    let images: Option<Table> = answer.split(',').map(image).collect();
    images.context("write NAME=IMAGE, and commas between several")
}

fn ask_platform(
    dialogue: &mut Dialogue,
    (kind, is_open): (&str, bool),
    given: &SetupArguments,
    machine: &Machine,
) -> anyhow::Result<Table> {
    let keys = match kind {
        "openstack" => openstack(given),
        _ => vsphere(given, is_open),
    };
    let mut entry = Table::from_iter([("kind".to_owned(), kind.into())]);
    for (key, question) in keys {
        let value = dialogue.ask(&question, |answer| {
            Ok(match key {
                _ if answer.is_empty() => None,
                "images" => Some(Value::Table(images(answer)?)),
                "subnets" => Some(Vec::from_iter(answer.split(',').map(str::trim)).into()),
                _ if key.ends_with("_file") => Some(machine.readable(answer)?.into()),
                _ => Some(answer.into()),
            })
        })?;
        entry.extend(value.map(|value| (key.to_owned(), value)));
    }
    Ok(entry)
}

/// Logs in as the node would, and looks for all that the answers name.
async fn try_platform(draft: &Draft, machine: &Machine) -> anyhow::Result<()> {
    let config = draft.config()?;
    let _as_node = machine.act_as_node()?;
    for backend in &config.backends {
        let site = krake_machines::Site {
            // The site has no federation yet, and creates no machine here.
            federation: FederationId::from_bytes([0; 32]),
            name: config.site.name.clone(),
            backend: backend.name.clone(),
            namespaces: Vec::new(),
        };
        let driver = backend.driver.open(site, &config.site.location.country);
        let problems = driver.await?.problems().await;
        ensure!(
            problems.is_empty(),
            "the backend cannot be used: {}",
            problems.join("; ")
        );
    }
    Ok(())
}
