//! The rules. They compare Krake's claims and the teams' steps with clusters and gateways.
//!
//! An error has to end before the next round. A panic is for what must never happen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use jiff::Timestamp;
use krake_tests::apps::node;
use serde_json::Value;

use crate::scene::{Scene, has, items};
use crate::shell::Shell;
use crate::steps::SITES;
use crate::team::{HOLDERS, Job, QUOTA, Release, SEED, Team};

/// What the rules remember of a team.
#[derive(Default)]
pub(crate) struct Memory {
    /// The site to which `plan` has sent its last step.
    pub(crate) planned: Option<String>,
    /// The volumes that have its newest data.
    volumes: BTreeSet<String>,
    /// The UID of the seed Job that has ended on each volume.
    seeded: BTreeMap<String, Value>,
    /// When a node first showed the end of each Job.
    ended: BTreeMap<String, Timestamp>,
    /// Where each long Job runs, with its UID. `None` once it had a reason to leave.
    running: BTreeMap<String, Option<(&'static str, Value)>>,
}

pub(crate) fn check(team: &mut Team, scene: &Scene<'_>, shell: &Shell) -> Result<()> {
    check_advice(team, shell, &scene.app(team)["status"].to_string());
    let Some(release) = &team.release.clone() else {
        ensure!(
            scene.real(team, "pods").is_empty(),
            "its pods outlast the uninstall"
        );
        return Ok(());
    };
    jobs_run_once(team, release, scene);
    volumes_are_seeded_once(team, scene);
    quota_holds(team, scene);
    batches_end(team, release, scene)?;
    data_is_the_newest(team, scene)?;
    health_is_true(team, release, scene)?;
    policy_holds(team, release, scene)?;
    serves_if_it_can(team, release, scene)
}

fn health<'a>(team: &Team, scene: &'a Scene<'_>) -> &'a str {
    scene.app(team)["status"]["health"]["state"]
        .as_str()
        .unwrap_or("progressing")
}

/// Whether `doctor` has a finding about the team that contains a text.
fn is_reported(team: &Team, scene: &Scene<'_>, text: &str) -> bool {
    let key = format!("{}/{}", team.namespace, team.app());
    items(&scene.findings).any(|one| {
        items(&one["applications"]).any(|app| *app == key) && one.to_string().contains(text)
    })
}

fn is_allowed(team: &Team, site: &str) -> bool {
    team.country
        .is_none_or(|country| SITES.contains(&(site, country)))
        && (!team.is_sealed || HOLDERS.contains(&site))
}

/// Whether neither its team nor an operator has anything against a site.
fn is_wanted(team: &Team, scene: &Scene<'_>, site: &str) -> bool {
    is_allowed(team, site)
        && team.pin.is_none_or(|pin| pin == site)
        && ![scene.sites.dead, scene.sites.drained].contains(&Some(site))
}

fn health_is_true(team: &Team, release: &Release, scene: &Scene<'_>) -> Result<()> {
    let (pods, state) = (scene.pods(team, "web"), health(team, scene));
    let is_wanted = release.replicas > 0;
    let has_site = SITES
        .iter()
        .any(|(site, _)| self::is_wanted(team, scene, site));
    ensure!(
        state != "progressing" || !is_wanted && !has_site,
        "it is still progressing"
    );
    if is_wanted && pods.is_empty() {
        let is_known = ["down", "unknown"].contains(&state) && is_reported(team, scene, "critical");
        ensure!(
            is_known,
            "it has no pod, and is {state}: {}",
            scene.findings
        );
    }
    // Clients may enter only at the gateways that its constraints allow.
    let mut running = SITES
        .iter()
        .filter(|(site, _)| scene.sites.dead != Some(site));
    let is_cut_off = team.is_exposed
        && !running.any(|(site, _)| is_allowed(team, site))
        && is_reported(team, scene, "no public gateway reaches the site");
    ensure!(
        state != "down" || pods.is_empty() || is_cut_off,
        "it is called down, and has pods"
    );
    ensure!(
        state != "unknown" || scene.sites.dead.is_some(),
        "it is unknown, and all sites run"
    );
    if state == "healthy" {
        let image = format!("web:{}", release.version);
        let is_newest = pods
            .iter()
            .all(|(_, pod)| pod["spec"]["containers"][0]["image"] == image);
        ensure!(
            is_newest && pods.len() == release.replicas * team.sites,
            "it is called healthy with {} pods for {release:?}",
            pods.len()
        );
        let gateways = SITES
            .iter()
            .filter(|(site, _)| is_allowed(team, site) && scene.sites.dead != Some(site));
        for (site, _) in gateways.filter(|_| team.is_exposed && is_wanted) {
            ensure!(
                scene.answers(team, site),
                "it is called healthy, and does not answer at {site}"
            );
        }
    }
    Ok(())
}

fn policy_holds(team: &Team, release: &Release, scene: &Scene<'_>) -> Result<()> {
    let pods = [scene.pods(team, "web"), scene.pods(team, "db")].concat();
    for (site, _) in &pods {
        ensure!(
            is_allowed(team, site) || is_reported(team, scene, "violates"),
            "it runs at {site} against its policy"
        );
    }
    // Embedded sites cannot hold a standby.
    ensure!(
        !team.has_standby || health(team, scene) != "healthy",
        "it has no standby, and is called healthy"
    );
    let planned = team
        .memory
        .planned
        .as_ref()
        .filter(|_| !scene.sites.has_changed && release.defect.is_none() && !pods.is_empty());
    ensure!(
        planned.is_none_or(|at| pods.iter().any(|(site, _)| site == at)),
        "`plan` has named {planned:?}"
    );
    Ok(())
}

fn serves_if_it_can(team: &Team, release: &Release, scene: &Scene<'_>) -> Result<()> {
    let mut sites = SITES.iter().map(|(site, _)| *site);
    let has_site = match team.has_volume {
        true => scene
            .sites
            .dead
            .or(scene.sites.drained)
            .or(team.country)
            .is_none(),
        false => sites.any(|site| is_wanted(team, scene, site)),
    };
    let may_lack_capacity = (release.jobs.iter()).any(|(name, job)| {
        matches!(job, Job::Large | Job::Huge) && !team.memory.ended.contains_key(name)
    });
    let may_leave = has_site
        && !may_lack_capacity
        && team.sites == 1
        && (release.defect.is_none() || release.jobs.is_empty());
    let stays = scene
        .real(team, "pods")
        .iter()
        .any(|(site, _)| scene.sites.drained == Some(site));
    ensure!(!(may_leave && stays), "it stays at the drained site");
    let can = has_site && !may_lack_capacity && release.defect.is_none() && release.replicas > 0;
    ensure!(
        !can || !scene.pods(team, "web").is_empty(),
        "a site could run it, and it has no pod"
    );
    Ok(())
}

fn data_is_the_newest(team: &mut Team, scene: &Scene<'_>) -> Result<()> {
    let (pods, app) = (scene.pods(team, "db"), scene.app(team));
    let claims = scene.real(team, "persistentvolumeclaims").into_iter();
    let used = claims.filter(|(site, claim)| {
        claim["metadata"]["name"] == "data-db-0" && pods.iter().any(|(at, _)| at == site)
    });
    let used = BTreeSet::from_iter(used.filter_map(|(site, claim)| {
        Some(format!("{site}/{}", claim["spec"]["volumeName"].as_str()?))
    }));
    let known = &mut team.memory.volumes;
    if (&*known | &used).len() <= team.sites {
        known.extend(used);
    } else {
        let is_told = has(app, "StartedWithoutData", "True")
            || has(app, "StartedFromKeptVolumes", "True")
            || has(app, "VolumesKept", "False");
        ensure!(is_told, "it runs on {used:?}, and its data is on {known:?}");
        if used.len() <= team.sites {
            *known = used;
        }
    }
    Ok(())
}

/// The seed Job does not run on a volume on which it has ended, however the team came back to that.
fn volumes_are_seeded_once(team: &mut Team, scene: &Scene<'_>) {
    let claims = scene.real(team, "persistentvolumeclaims");
    let mut seeds = scene.real(team, "jobs");
    seeds.retain(|(_, job)| job["metadata"]["name"] == SEED);
    for (site, job) in seeds {
        let used = claims.iter().find(|(at, claim)| {
            let metadata = &claim["metadata"];
            *at == site
                && metadata["name"] == "data-db-0"
                && metadata["labels"]["krake.dev/kept"].is_null()
        });
        let Some(volume) = used.and_then(|(_, claim)| claim["spec"]["volumeName"].as_str()) else {
            continue;
        };
        let (volume, uid) = (format!("{site}/{volume}"), &job["metadata"]["uid"]);
        assert!(
            team.memory.seeded.get(&volume).is_none_or(|one| one == uid),
            "{}: {SEED} runs again on {volume}",
            team.namespace
        );
        if has(job, "Complete", "True") {
            team.memory.seeded.insert(volume, uid.clone());
        }
    }
}

fn has_ended(work: &Value) -> bool {
    let is = |phase| work["status"]["phase"] == phase;
    has(work, "Complete", "True") || has(work, "Failed", "True") || is("Succeeded") || is("Failed")
}

/// The Jobs and Pods that may have pods at a site leave enough of the quota for a run of the CronJob.
fn quota_holds(team: &Team, scene: &Scene<'_>) {
    for (site, _) in SITES.into_iter().filter(|_| team.has_quota) {
        let all = [scene.real(team, "jobs"), scene.real(team, "once")].concat();
        let open = all
            .iter()
            .filter(|(at, one)| *at == site && !has_ended(one) && one["spec"]["suspend"] != true);
        let cores = open.map(|(_, one)| {
            let pod = one["spec"].get("template").unwrap_or(one);
            let each = pod["spec"]["containers"][0]["resources"]["requests"]["cpu"]
                .as_str()
                .unwrap();
            each.parse::<u64>().unwrap() * one["spec"]["parallelism"].as_u64().unwrap_or(1)
        });
        let cores: u64 = cores.sum();
        assert!(
            cores + 4 <= QUOTA,
            "{} takes {cores} cores at {site}",
            team.namespace
        );
    }
}

/// No Job of a batch starves while all sites are open to it.
fn batches_end(team: &Team, release: &Release, scene: &Scene<'_>) -> Result<()> {
    let is_open = team
        .country
        .or(team.pin)
        .or(scene.sites.dead)
        .or(scene.sites.drained)
        .is_none();
    for (name, _) in release
        .jobs
        .iter()
        .filter(|(_, job)| matches!(job, Job::Swept | Job::Tied | Job::Pod))
    {
        ensure!(
            !is_open || team.memory.ended.contains_key(name),
            "{name} has not ended"
        );
    }
    Ok(())
}

fn jobs_run_once(team: &mut Team, release: &Release, scene: &Scene<'_>) {
    let namespace = team.namespace.clone();
    for (name, job) in &release.jobs {
        let is_it = |one: &Value| {
            one["metadata"]["name"] == *name && one["metadata"]["namespace"] == namespace
        };
        let mut real = scene.real(team, if *job == Job::Pod { "once" } else { "jobs" });
        real.retain(|(_, one)| is_it(one));
        assert!(
            *job != Job::Pod || real.len() < 2,
            "{namespace}: {name} has started twice"
        );
        if items(&scene.jobs).any(|one| is_it(one) && has_ended(one)) {
            assert!(*job != Job::Long, "{namespace}: {name} is shown as ended");
            team.memory
                .ended
                .entry(name.clone())
                .or_insert_with(Timestamp::now);
        }
        // A rollout takes back the revision with a failed Job, and its user may try that again.
        let is_retried = *job == Job::Failing && team.sites > 1 && !team.uses_helm;
        for (site, one) in real.iter().filter(|_| !is_retried) {
            let created: Timestamp = one["metadata"]["creationTimestamp"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap();
            assert!(
                team.memory.ended.get(name).is_none_or(|end| created < *end),
                "{namespace}: {name} runs again at {site}"
            );
        }
        let real = Vec::from_iter(
            real.into_iter()
                .map(|(site, one)| (site, one["metadata"]["uid"].clone())),
        );
        if let Some(first) = real.first().filter(|_| *job == Job::Long) {
            team.memory
                .running
                .entry(name.clone())
                .or_insert(Some(first.clone()));
        }
        if let Some(Some(run)) = team.memory.running.get(name) {
            // A broken revision may be rolled back with its Jobs.
            if !is_wanted(team, scene, run.0) || release.defect.is_some() {
                team.memory.running.insert(name.clone(), None);
            } else {
                assert!(
                    real.contains(run),
                    "{namespace}: {name} was interrupted at {}",
                    run.0
                );
            }
        }
    }
}

/// Each command in a message about a team parses, and names the team's application.
pub(crate) fn check_advice(team: &Team, shell: &Shell, text: &str) {
    let commands = text
        .split("`krakectl ")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('`')?.0));
    for command in commands {
        let words = Vec::from_iter(command.split(' '));
        let is_general = ["doctor", "site", "help"].contains(&words[0])
            || words.contains(&"-A")
            || command.contains(" site");
        let is_named = words.contains(&&*format!("{}/{}", team.namespace, team.app()))
            || command.contains(&format!("-n {}", team.namespace));
        let is_refused = team.uses_helm && command.starts_with("rollout undo");
        assert!(
            shell.parses(command) && (is_general || is_named) && !is_refused,
            "{}: `krakectl {command}` is wrong in: {text}",
            team.namespace
        );
    }
}

/// The objects that are left after all teams have deleted everything, apart from kept volumes.
pub(crate) fn leftovers(scene: &Scene<'_>) -> Vec<String> {
    let mut left = Vec::from_iter(
        items(&scene.apps)
            .chain(items(&scene.findings))
            .map(Value::to_string),
    );
    let kept = node(scene.net).get(&["volumes", "-A"]).unwrap_or_default();
    for site in scene.net.sites() {
        for plural in [
            "pods",
            "deployments",
            "statefulsets",
            "jobs",
            "services",
            "gauges",
            "persistentvolumeclaims",
        ] {
            for one in items(&site.cluster_get(&[plural, "-A"]).unwrap()["items"]) {
                let [namespace, name] =
                    ["namespace", "name"].map(|key| one["metadata"][key].as_str().unwrap());
                let is_it = |volume: &Value| {
                    volume["metadata"]["namespace"] == namespace
                        && volume["spec"]["site"] == site.name
                        && volume["spec"].to_string().contains(name)
                };
                let is_kept =
                    plural == "persistentvolumeclaims" && items(&kept["items"]).any(is_it);
                if namespace.starts_with("team-") && !is_kept {
                    left.push(format!(
                        "{} still has {plural} {namespace}/{name}",
                        site.name
                    ));
                }
            }
        }
    }
    left
}
