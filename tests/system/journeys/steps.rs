//! The steps of teams and of operators. Only the seed decides which ones are drawn.

use krake_tests::Testnet;
use krake_tests::sealed::holders;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use crate::Dice;
use crate::rules::check_advice;
use crate::scene::items;
use crate::shell::Shell;
use crate::team::{HOLDERS, Job, QUOTA, Release, Team};

/// The sites with their countries. Users ask the first one, so it is never killed.
pub(crate) const SITES: [(&str, &str); 3] =
    [("dresden", "DE"), ("stockholm", "SE"), ("paris", "FR")];

#[derive(Clone, Copy)]
enum Step {
    Upgrade,
    Break,
    RollBack,
    Scale,
    Uninstall,
    Add(Job),
    Require,
    Move,
    /// It goes back to kept volumes. Without any, it leaves its own behind.
    Return,
}

/// The Jobs that follow a plain one in its file.
const BATCH: [Job; 6] = [
    Job::Swept,
    Job::Pod,
    Job::Tied,
    Job::Swept,
    Job::Pod,
    Job::Tied,
];

/// The steps of a team that has installed its release, with their weights.
const STEPS: [(Step, u32); 13] = [
    (Step::Upgrade, 3),
    (Step::Break, 2),
    (Step::RollBack, 2),
    (Step::Scale, 2),
    (Step::Uninstall, 2),
    (Step::Add(Job::Short), 1),
    (Step::Add(Job::Failing), 1),
    (Step::Add(Job::Long), 3),
    (Step::Add(Job::Large), 3),
    (Step::Add(Job::Huge), 2),
    (Step::Require, 2),
    (Step::Move, 1),
    (Step::Return, 3),
];

/// The faults that operators have caused.
#[derive(Default)]
pub(crate) struct Sites {
    pub(crate) dead: Option<&'static str>,
    pub(crate) drained: Option<&'static str>,
    /// Whether the last step may have changed a decision.
    pub(crate) has_changed: bool,
}

impl Sites {
    pub(crate) fn act(&mut self, dice: &mut Dice, shell: &Shell) {
        let (site, step) = (SITES[dice.random_range(1..3)].0, dice.random_range(0..6));
        self.has_changed = step < 4;
        match step {
            0..3 if self.dead.or(self.drained).is_some() => self.recover(shell),
            0 | 1 => {
                shell.must(&format!("krake-testnet chaos kill {site}"));
                self.dead = Some(site);
            }
            2 => {
                shell.must(&format!("krakectl site drain {site} --wait=false"));
                self.drained = Some(site);
            }
            3 if self.dead != Some(site) => {
                let carbon = [5, 900].choose(dice).unwrap();
                shell.must(&format!(
                    "krake-testnet chaos metric {site} carbon={carbon}"
                ));
            }
            _ => {}
        }
    }

    pub(crate) fn recover(&mut self, shell: &Shell) {
        let restart = self
            .dead
            .take()
            .map(|site| format!("krake-testnet chaos restart {site}"));
        let uncordon = self
            .drained
            .take()
            .map(|site| format!("krakectl site uncordon {site}"));
        for line in restart.into_iter().chain(uncordon) {
            shell.must(&line);
        }
    }
}

impl Team {
    /// A command line of a client in the team's namespace.
    pub(crate) fn line(&self, client: &str, arguments: &str) -> String {
        let namespace = &self.namespace;
        match client {
            "krakectl" => format!("krakectl -n {namespace} {arguments}"),
            _ => format!("{client} --kubeconfig {namespace}.yaml -n {namespace} {arguments}"),
        }
    }

    fn must(&self, shell: &Shell, client: &str, arguments: &str) {
        check_advice(self, shell, &shell.must(&self.line(client, arguments)));
    }

    pub(crate) fn prepare(&self, net: &Testnet, shell: &Shell) {
        let namespace = &self.namespace;
        if self.is_sealed {
            let to = holders(net, &HOLDERS);
            shell.must(&format!(
                "krakectl seal {namespace} --to {to} --recovery-file {namespace}.key"
            ));
        }
        self.must(
            shell,
            "krakectl",
            &format!("config kubeconfig >{namespace}.yaml"),
        );
        if self.has_quota {
            let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota",
                "metadata": {"namespace": namespace, "name": "cpu"}, "spec": {"hard": {"requests.cpu": QUOTA.to_string()}}});
            self.must(
                shell,
                "kubectl",
                &format!("create --validate=false -f - <<<'{quota}'"),
            );
        }
    }

    /// Installs or upgrades.
    fn deploy(&mut self, shell: &Shell, release: Release) {
        let mut manifests = self.manifests(&release);
        if self.uses_helm {
            let values = json!({"manifests": manifests});
            self.must(
                shell,
                "helm",
                &format!(
                    "upgrade --install web ./chart --disable-openapi-validation -f - <<<'{values}'"
                ),
            );
        } else {
            manifests.extend(release.jobs.iter().map(|(name, job)| job.manifest(name)));
            let mut app = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "web"}, "spec": self.policy(!release.jobs.is_empty())});
            app["spec"]["source"]["manifests"] = manifests.into();
            let plan = shell.ask(&self.line("krakectl", &format!("plan -o json -f - <<<'{app}'")));
            self.must(shell, "krakectl", &format!("apply -f - <<<'{app}'"));
            let plan: Value = serde_json::from_slice(&plan.stdout)
                .unwrap_or_else(|_| panic!("only `plan` refuses {}: {plan:?}", self.namespace));
            let decision = &plan["decisions"][0];
            // Only free capacity can change between the two commands.
            let is_certain = release.jobs.is_empty() && decision["outcome"] != "kept";
            self.memory.planned = decision["chosen"]["site"]
                .as_str()
                .filter(|_| is_certain)
                .map(str::to_owned);
        }
        self.previous = self.release.replace(release);
    }

    fn write_policy(&mut self, shell: &Shell) {
        if self.uses_helm {
            let mut flags = match self.country {
                Some(code) => format!("--require 'country = {code}'"),
                None => "--unset require".to_owned(),
            };
            for (more, applies) in [
                (
                    format!(" --sites {} --jobs once", self.sites),
                    self.sites > 1,
                ),
                (" --volumes each".into(), self.sites > 1 && self.has_volume),
                (" --standby 1m".into(), self.has_standby),
                (" --detect-after 15s".into(), true),
                (" --strategy surge".into(), !self.has_volume),
            ] {
                flags.extend(applies.then_some(more));
            }
            self.must(shell, "krakectl", &format!("set --weight carbon=1 {flags}"));
            if self.is_exposed {
                self.must(shell, "krakectl", "expose service/web --https=false");
            }
        } else {
            let previous = self.previous.take();
            self.deploy(shell, self.release.clone().unwrap());
            self.previous = previous;
        }
    }

    fn uninstall(&mut self, shell: &Shell) {
        if self.uses_helm {
            self.must(shell, "kubectl", "delete jobs,pods -l once");
            self.must(shell, "helm", "uninstall web --wait");
        } else {
            self.must(shell, "krakectl", "delete app web --keep-volumes --wait");
            self.pin = None;
        }
        (self.release, self.previous) = (None, None);
    }

    fn roll_back(&mut self, shell: &Shell, now: Release) {
        let mut earlier = self.previous.take().unwrap();
        if self.uses_helm {
            self.must(shell, "helm", "rollback web");
            earlier.jobs = now.jobs;
        } else {
            self.must(shell, "krakectl", "rollout undo web");
        }
        self.release = Some(earlier);
    }

    /// A move may be refused, such as to a site that is lost or not allowed.
    fn move_to(&mut self, shell: &Shell, site: &'static str, flag: &str) {
        let flag = if self.has_volume { flag } else { "" };
        let output = shell.run(&self.line(
            "krakectl",
            &format!("move {} --to {site} {flag}", self.app()),
        ));
        check_advice(self, shell, &String::from_utf8_lossy(&output.stderr));
        self.pin = output.status.success().then_some(site).or(self.pin);
    }

    fn go_back(&mut self, shell: &Shell, otherwise: &'static str) {
        let kept = shell.ask(&self.line("krakectl", "get volumes -o json"));
        let kept: Value = serde_json::from_slice(&kept.stdout).unwrap_or_default();
        let keeps = |site: &&str| {
            items(&kept["items"])
                .any(|one| one["spec"]["site"] == *site && one["spec"]["reason"] == "Moved")
        };
        match SITES.into_iter().map(|(site, _)| site).find(keeps) {
            Some(site) => self.move_to(shell, site, "--use-kept-volumes"),
            None => self.move_to(shell, otherwise, "--abandon-data"),
        }
    }

    /// Takes one step.
    pub(crate) fn act(&mut self, shell: &Shell) {
        self.steps += 1;
        self.memory.planned = None;
        let (step, _) = *STEPS.choose_weighted(&mut self.dice, |one| one.1).unwrap();
        let (site, country) = *SITES.choose(&mut self.dice).unwrap();
        let Some(mut release) = self.release.clone() else {
            self.deploy(
                shell,
                Release {
                    version: self.steps,
                    replicas: 1,
                    ..Release::default()
                },
            );
            // A reinstall does not repeat the policy.
            if self.steps == 1 && self.uses_helm {
                self.write_policy(shell);
            }
            return;
        };
        match step {
            Step::Uninstall => return self.uninstall(shell),
            Step::RollBack if self.previous.is_some() => return self.roll_back(shell, release),
            Step::Move if self.sites == 1 => return self.move_to(shell, site, "--abandon-data"),
            Step::Return if self.sites == 1 && self.has_volume => return self.go_back(shell, site),
            Step::Require => {
                self.country = self.country.xor(Some(country));
                return self.write_policy(shell);
            }
            Step::Add(job) => {
                let name = format!("{job:?}-{}", self.steps).to_lowercase();
                let known = release.jobs.len();
                release.jobs.push((name.clone(), job));
                if self.uses_helm {
                    let batch = BATCH
                        .into_iter()
                        .enumerate()
                        .filter(|_| matches!(job, Job::Short | Job::Large));
                    release
                        .jobs
                        .extend(batch.map(|(number, job)| (format!("{name}-{number}"), job)));
                    let new = release.jobs[known..]
                        .iter()
                        .map(|(name, job)| job.manifest(name));
                    let file =
                        json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(new)});
                    self.release = Some(release);
                    return self.must(
                        shell,
                        "kubectl",
                        &format!("create --validate=false -f - <<<'{file}'"),
                    );
                }
            }
            Step::Scale => release.replicas = (release.replicas + self.dice.random_range(1..3)) % 3,
            Step::Break => {
                let defects = [("ready-after", "1h"), ("fail", "CrashLoopBackOff")];
                (release.version, release.defect) =
                    (self.steps, defects.choose(&mut self.dice).copied());
            }
            Step::Upgrade | Step::RollBack | Step::Move | Step::Return => {
                (release.version, release.defect) = (self.steps, None)
            }
        }
        self.deploy(shell, release);
    }

    /// Ends the team's own fault, or installs again.
    pub(crate) fn repair(&mut self, shell: &Shell) {
        match self.release.clone() {
            Some(release) if release.defect.is_some() => self.deploy(
                shell,
                Release {
                    defect: None,
                    ..release
                },
            ),
            Some(_) => {}
            None => self.act(shell),
        }
        self.memory.planned = None;
    }

    pub(crate) fn leave(&mut self, shell: &Shell) {
        self.uninstall(shell);
        if self.uses_helm {
            self.must(
                shell,
                "kubectl",
                "delete application objects --ignore-not-found",
            );
        }
    }
}
