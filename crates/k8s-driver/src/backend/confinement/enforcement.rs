//! Finds out by a real connection whether the cluster enforces NetworkPolicies.
//!
//! One pod listens at two ports. Another one has a policy that allows only the first, dials both,
//! and tells the outcome by its exit code.

use std::sync::Arc;
use std::time::Duration;

use krake_driver::{BackendError, Code, Enforcement};
use krake_model::Viewed as _;
use krake_model::keys::SITE_LABEL;
use krake_mover::trial::{ALLOWED_PORT, IGNORED_CODE};
use krake_workload::list;
use kube::api::{DeleteParams, ListParams, PostParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backend::{Inner, PodSecurity};
use crate::cluster::{call, call_unless, write};
use crate::movers::pods::trouble_of;
use crate::movers::policies::POLICY;

const POD: (&str, &str) = ("v1", "Pod");
/// The label with the trial that an object belongs to.
const TRIAL: &str = "app.kubernetes.io/instance";
/// How long a trial may take. The cluster may have to pull the image.
const TRIAL_TIME: Duration = Duration::from_secs(120);
/// How long after the start of the first trial a caller waits for its outcome.
const WAIT_TIME: Duration = Duration::from_secs(20);
/// How long an outcome counts. A bad one ends sooner, because the operator may be fixing it.
const GOOD_AGE: Duration = Duration::from_secs(3600);
const BAD_AGE: Duration = Duration::from_secs(30);
const POLL_PAUSE: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Trials {
    /// When the trial under way has begun.
    begun: Mutex<Option<Instant>>,
    last: watch::Sender<Option<(Enforcement, Instant)>>,
}

fn unknown(why: impl Into<String>) -> BackendError {
    BackendError::new(Code::Unsupported, why)
}

fn pod(
    name: &str,
    labels: &Value,
    image: &str,
    (arguments, user): (&[&str], Option<u32>),
) -> Value {
    let amounts = json!({"cpu": "50m", "memory": "64Mi"});
    let command = [&["krake-node", "mover", "try-policy"], arguments].concat();
    let context = json!({"runAsNonRoot": true, "runAsUser": user, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}});
    json!({"apiVersion": POD.0, "kind": POD.1, "metadata": {"name": name, "labels": labels},
        "spec": {"restartPolicy": "Never", "activeDeadlineSeconds": TRIAL_TIME.as_secs(),
            "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "containers": [{"name": "trial", "image": image, "imagePullPolicy": "IfNotPresent",
                "command": command, "securityContext": context,
                "resources": {"requests": amounts, "limits": {"memory": "256Mi"}}}]}})
}

/// Whether a pod has no Kubernetes node or no image.
fn is_hopeless(pod: &Value) -> bool {
    let waits = &pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"];
    let mut conditions = list(&pod["status"], "conditions").iter();
    waits.as_str().is_some_and(|why| why.contains("Image"))
        || conditions.any(|it| it["reason"] == "Unschedulable")
}

impl Inner {
    /// The outcome of the last trial. A new one begins in the background if that is old.
    pub(in crate::backend) async fn enforcement(self: &Arc<Self>) -> Enforcement {
        let trials = &self.confinement.enforcement;
        let is_due = trials.last.borrow().as_ref().is_none_or(|(outcome, at)| {
            at.elapsed()
                > if *outcome == Enforcement::Enforced {
                    GOOD_AGE
                } else {
                    BAD_AGE
                }
        });
        let begun = is_due.then(|| {
            *trials.begun.lock().get_or_insert_with(|| {
                let inner = Arc::clone(self);
                tokio::spawn(async move {
                    let (outcome, trials) = (
                        inner.try_policy(None, TRIAL_TIME).await,
                        &inner.confinement.enforcement,
                    );
                    trials.last.send_replace(Some((outcome, Instant::now())));
                    trials.begun.lock().take();
                });
                Instant::now()
            })
        });
        let (mut last, until) = (
            trials.last.subscribe(),
            begun.unwrap_or_else(Instant::now) + WAIT_TIME,
        );
        let _ = timeout_at(until, last.wait_for(Option::is_some)).await;
        let last = trials.last.borrow().clone();
        last.map_or_else(
            || Enforcement::Unknown("its pods are still starting".to_owned()),
            |(outcome, _)| outcome,
        )
    }

    /// Runs a trial with an image of `krake-node`, by default that of movers.
    pub(in crate::backend) async fn try_policy(
        &self,
        image: Option<String>,
        time: Duration,
    ) -> Enforcement {
        let tried = async {
            let image = image.or(self.moving.lock().policy.image.clone());
            let image = match image {
                Some(image) => image,
                None => self.guard_image().await?.ok_or_else(|| {
                    unknown("the site has no image of krake-node; run the guard in the cluster, or set `mover_image`")
                })?,
            };
            let place = self.probes_namespace(PodSecurity::Restricted).await?;
            let outcome = self.run_trial(&place, &image, time).await;
            self.remove_trials(&place).await.and(outcome)
        };
        (tried.await).unwrap_or_else(|error| Enforcement::Unknown(error.message))
    }

    async fn run_trial(
        &self,
        place: &str,
        image: &str,
        time: Duration,
    ) -> Result<Enforcement, BackendError> {
        let until = Instant::now() + time;
        let id = format!(
            "krake-trial-{:.8}",
            uuid::Uuid::new_v4().simple().to_string()
        );
        let labels = json!({SITE_LABEL: self.config.site, TRIAL: id});
        let create = async |kind, object: Value| {
            let object =
                serde_json::from_value(object).map_err(|error| unknown(error.to_string()))?;
            let api = self.api_of(kind, Some(place)).await?;
            write(
                "starting a trial",
                api.create(&PostParams::default(), &object),
            )
            .await
            .map(drop)
        };
        let pods = json!({"matchLabels": labels});
        let rule = json!({"to": [{"podSelector": pods}], "ports": [{"port": ALLOWED_PORT}]});
        let spec = json!({"podSelector": pods, "policyTypes": ["Egress"], "egress": [rule]});
        create(
            POLICY,
            json!({"apiVersion": POLICY.0, "kind": POLICY.1,
            "metadata": {"name": id, "labels": labels}, "spec": spec}),
        )
        .await?;
        // OpenShift chooses the user itself.
        let user = self.project_api("Project").is_none().then_some(65534);
        let run = async |role: &str, arguments: &[&str], phases: &[&str]| {
            let (name, api) = (format!("{id}-{role}"), self.api_of(POD, Some(place)).await?);
            create(POD, pod(&name, &labels, image, (arguments, user))).await?;
            loop {
                let pod = json!(call("reading a pod of a trial", api.get(&name)).await?);
                if phases.iter().any(|phase| pod["status"]["phase"] == *phase) {
                    return Ok(pod);
                } else if Instant::now() > until || is_hopeless(&pod) {
                    let why = trouble_of(&pod).unwrap_or_else(|| "it gives no reason".to_owned());
                    return Err(unknown(format!(
                        "the cluster does not run the pod {place}/{name}: {why}"
                    )));
                }
                sleep(POLL_PAUSE).await;
            }
        };
        let server = run("server", &[], &["Running", "Succeeded", "Failed"]).await?;
        let status = &server["status"];
        if status["containerStatuses"][0]["containerID"]
            .as_str()
            .is_none_or(str::is_empty)
        {
            return Err(unknown("its pods are simulated"));
        }
        let address = status["podIP"].as_str().unwrap_or_default();
        let client = run("client", &[address], &["Succeeded", "Failed"]).await?;
        let ended = &client["status"]["containerStatuses"][0]["state"]["terminated"];
        match ended["exitCode"].as_u64() {
            Some(0) => Ok(Enforcement::Enforced),
            Some(code) if code == u64::from(IGNORED_CODE) => Ok(Enforcement::Ignored),
            _ => Err(unknown(format!(
                "two pods of the image {image} could not connect to each other; it must be of this version of krake-node"
            ))),
        }
    }

    /// Also removes those that an earlier process has left.
    async fn remove_trials(&self, place: &str) -> Result<(), BackendError> {
        let own =
            ListParams::default().labels(&format!("{TRIAL},{SITE_LABEL}={}", self.config.site));
        for kind in [POD, POLICY] {
            let api = self.api_of(kind, Some(place)).await?;
            for found in self.values(kind, Some(place), &own).await? {
                let params = DeleteParams::background();
                call_unless(
                    404,
                    "ending a trial",
                    api.delete(found.view().name(), &params),
                )
                .await?;
            }
        }
        Ok(())
    }
}
