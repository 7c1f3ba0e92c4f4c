//! The questions about a Kubernetes cluster, and its preparation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use krake_config::Config;
use krake_config::drivers::Driver;
use krake_driver::Enforcement;
use krake_k8s_driver::Installer;
use krake_model::FederationId;

use crate::arguments::SetupArguments;
use crate::dialogue::{Dialogue, Question};
use crate::files::Files;
use crate::guesses;
use crate::machine::Machine;

const IMAGE: &str = concat!("localhost/krake-node:", env!("CARGO_PKG_VERSION"));
/// How long the pods of a trial may take.
const TRIAL_TIME: Duration = Duration::from_secs(30);
/// How many missing rights an error names.
const RIGHTS_SHOWN: usize = 5;

const ACCOUNT_CURE: &str = "A proxy before the cluster, such as Rancher's, may refuse the tokens of service accounts. Give a --kubeconfig or --context whose server is the cluster's own API, or turn on JWT Authentication for the cluster in Rancher. If the token in the Secret krake/krake-node is no longer valid, delete that Secret";
const COPY_CURE: &str = "Give a kubeconfig that contains its credentials, or names only files that the node's user can read";

/// A cluster that has answered.
pub(crate) struct Cluster {
    installer: Installer,
    access: Access,
}

enum Access {
    /// The node gets an account of its own.
    Administrator { guard_image: Option<String> },
    /// The node gets a copy of the kubeconfig.
    Sufficient,
}

/// Returns the cluster, and whether the kubeconfig is an administrator's.
async fn connect(path: &Path, context: &str) -> anyhow::Result<(Installer, bool)> {
    let installer = Installer::new(path, context).await?;
    if installer.is_administrator().await? {
        return Ok((installer, true));
    }
    let missing = installer.missing_rights().await?;
    if !missing.is_empty() {
        bail!(
            "the user of {} is no administrator of {}, and lacks {} permissions that the node needs, such as: {}. Give an administrator's kubeconfig, or have the roles of cluster-role.yaml bound to this user",
            path.display(),
            installer.url(),
            missing.len(),
            missing[..missing.len().min(RIGHTS_SHOWN)].join(", ")
        );
    }
    Ok((installer, false))
}

fn ask_kubeconfig(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
) -> anyhow::Result<(PathBuf, String)> {
    let text = "Kubeconfig of the cluster's administrator";
    let question = Question::new(text, "--kubeconfig", given.kubeconfig.as_deref());
    let (path, names, current) =
        dialogue.ask(&question.proposing(guesses::kubeconfig()), |path| {
            let (names, current) = Installer::contexts(Path::new(path))?;
            ensure!(
                !names.is_empty(),
                "{path} has no context: is it a kubeconfig?"
            );
            Ok((PathBuf::from(path), names, current))
        })?;
    let only = (names.len() == 1).then(|| names[0].as_str());
    let listed = names.join(", ");
    let text = format!("Context ({listed})");
    let question = Question::new(&text, "--context", given.context.as_deref().or(only));
    let context = dialogue.ask(&question.proposing(current), |name| {
        let is_known = names.iter().any(|known| known == name);
        ensure!(is_known, "the kubeconfig has these contexts: {listed}");
        Ok(name.to_owned())
    })?;
    Ok((path, context))
}

impl Cluster {
    pub(crate) async fn ask(
        dialogue: &mut Dialogue,
        given: &SetupArguments,
        files: &Files<'_>,
    ) -> anyhow::Result<Self> {
        files.require_no_kubeconfig()?;
        let questions = async |dialogue: &mut Dialogue| {
            let (path, context) = ask_kubeconfig(dialogue, given)?;
            Ok(connect(&path, &context).await)
        };
        let (installer, is_administrator) = dialogue.repeat(questions).await?;
        let image = given.guard_image.as_deref();
        let access = if is_administrator {
            let text = "Image of the guard for exclusive applications, or `none`";
            let question = Question::new(text, "--guard-image", image).proposing(Some(IMAGE));
            let guard_image = dialogue.ask(&question, |image| {
                let is_name = !image.is_empty() && !image.contains(char::is_whitespace);
                ensure!(is_name, "write an image, such as {IMAGE}, or `none`");
                Ok((image != "none").then(|| image.to_owned()))
            })?;
            Access::Administrator { guard_image }
        } else {
            ensure!(
                image.is_none_or(|image| image == "none"),
                "--guard-image: only an administrator of the cluster can install the guard"
            );
            Access::Sufficient
        };
        Ok(Self { installer, access })
    }

    /// Proposes a snapshot class if the cluster has one. A script that gives neither the flag nor
    /// `--yes` gets none.
    pub(crate) async fn ask_snapshot_class(
        &self,
        dialogue: &mut Dialogue,
        given: &SetupArguments,
    ) -> anyhow::Result<Option<String>> {
        let found = self.installer.snapshot_classes().await;
        let (classes, flag) = (found.usable, given.snapshot_class.as_deref());
        for (name, why) in &found.torn {
            crate::dialogue::show(&format!("The snapshot class `{name}` {why}.\n"));
        }
        if found.torn.iter().any(|(name, _)| flag == Some(name)) {
            return Ok(None);
        }
        if flag.is_none() && (classes.is_empty() || !given.yes && !dialogue.is_interactive()) {
            return Ok(None);
        }
        let names = [&classes[..], &["none".to_owned()]].concat().join(", ");
        let text = format!("Snapshot class for standbys without a pause ({names})");
        let question =
            Question::new(&text, "--snapshot-class", flag).proposing(classes.first().cloned());
        dialogue.ask(&question, |name| {
            let is_known = name == "none" || classes.iter().any(|class| class == name);
            ensure!(
                is_known,
                "write one of: {names}. A class needs `deletionPolicy: Delete`"
            );
            Ok((name != "none").then(|| name.to_owned()))
        })
    }

    /// What [`Self::prepare`] will change in the cluster.
    pub(crate) fn changes(&self) -> Option<String> {
        let Access::Administrator { guard_image } = &self.access else {
            return None;
        };
        let guard = guard_image.as_ref().map_or("", |_| " and the guard");
        let url = self.installer.url();
        Some(format!(
            "create the node's service account{guard} in the cluster at {url}"
        ))
    }

    /// Returns the node's kubeconfig.
    pub(crate) async fn prepare(&self, say: fn(&str)) -> anyhow::Result<String> {
        let Access::Administrator { guard_image } = &self.access else {
            say("the node uses the given credentials; only an administrator can install the guard");
            return Ok(self.installer.kubeconfig());
        };
        let kubeconfig = self.installer.install(guard_image.as_deref()).await?;
        say("the cluster has the service account krake/krake-node");
        if let Some(image) = guard_image {
            say(&format!(
                "the cluster has the guard, which starts when the image {image} is loaded or pulled"
            ));
        }
        Ok(kubeconfig)
    }

    /// Says whether the cluster enforces NetworkPolicies. The trial uses the guard's image.
    pub(crate) async fn try_policies(
        &self,
        config: &Config,
        federation: FederationId,
        kubeconfig: PathBuf,
    ) -> String {
        let Some(Driver::Kubernetes(mut settings)) =
            config.backends.first().map(|it| it.driver.clone())
        else {
            return String::new();
        };
        settings.kubeconfig = Some(kubeconfig);
        let image = match &self.access {
            Access::Administrator { guard_image } => guard_image.clone(),
            Access::Sufficient => None,
        };
        let site = &config.site;
        let outcome = match settings
            .open(federation, &site.name, &site.location.country)
            .await
        {
            Ok(backend) => backend.try_policy(image, TRIAL_TIME).await,
            Err(error) => Enforcement::Unknown(error.message),
        };
        match outcome {
            Enforcement::Enforced => "the cluster enforces NetworkPolicies".to_owned(),
            Enforcement::Ignored => "warning: the cluster does not enforce NetworkPolicies, so each pod reaches all others and the site's network; install a network plugin that does, such as Calico, Cilium or kube-router".to_owned(),
            Enforcement::Unknown(why) => format!("NetworkPolicies were not tried, because {why}; `krakectl doctor` tries again"),
        }
    }

    /// Tries the kubeconfig that the node will get, as the node's user.
    pub(crate) async fn try_kubeconfig(
        &self,
        path: &Path,
        machine: &Machine,
    ) -> anyhow::Result<()> {
        let is_copy = matches!(self.access, Access::Sufficient);
        // A plugin needs the service's environment to run as the node's user.
        let _as_node = match is_copy && self.installer.has_plugin() {
            true => None,
            false => Some(machine.act_as_node()?),
        };
        let cure = match is_copy {
            true => COPY_CURE,
            false => ACCOUNT_CURE,
        };
        let url = self.installer.url();
        let tried = Installer::try_kubeconfig(path).await;
        tried.map_err(|error| {
            anyhow!("the node's kubeconfig does not work at {url}: {error}. {cure}")
        })
    }
}
