//! `logs`, `exec` and `port-forward`. They name an application, and find its pods wherever it runs.

pub mod exec;
pub mod forward;
pub mod logs;
mod spdy;

use clap::Args;
use krake_model::Viewed as _;
use krake_model::command::Action;
use krake_model::plain::{APP, app_of, app_of_job};
use serde_json::Value;

use super::decision::names_jobs;
use super::exit::Exit;
use super::releases::Release;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use crate::client::{Resource, encode};

/// Time between two pings on a quiet connection, so that proxies do not close it.
const PING: std::time::Duration = std::time::Duration::from_secs(5);

/// The words with which users of kubectl name a workload, as in `deploy/web`.
const WORKLOADS: [&str; 7] = [
    "daemonset",
    "deploy",
    "deployment",
    "ds",
    "pod",
    "statefulset",
    "sts",
];

/// Which pods a command is for.
#[derive(Debug, Args)]
pub struct Choice {
    /// The application or Helm release, as NAME or NAMESPACE/NAME, or a Job, as job/NAME
    #[arg(value_name = "[NS/]APP")]
    pub(super) app: String,
    /// Only this pod of the application, from `krakectl get pods`
    #[arg(long, value_name = "NAME")]
    pod: Option<String>,
    /// Only pods at this site
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
}

/// A pod of the application.
#[derive(Debug, Clone)]
struct Pod(Value);

impl Pod {
    fn text(&self, pointer: &str) -> &str {
        self.0
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    fn name(&self) -> &str {
        self.0.view().name()
    }

    /// The path of a part of the pod, such as `log`.
    fn path(&self, part: &str) -> String {
        format!(
            "{}/{part}",
            pods().object(self.0.view().namespace(), self.name())
        )
    }

    /// The container that was named, or else the one that `kubectl` would take.
    fn container<'a>(&'a self, named: Option<&'a str>) -> String {
        let marked = self.text("/metadata/annotations/kubectl.kubernetes.io~1default-container");
        let first = self.text("/spec/containers/0/name");
        encode(named.unwrap_or(if marked.is_empty() { first } else { marked }))
    }

    /// Lower is better: pods that run, stay and are ready come first. One without an owner may have
    /// no shell.
    fn rank(&self) -> [bool; 4] {
        let is_ready = self.0.view().holds("Ready");
        let is_ending = self.0.view().is_deleted();
        [
            self.text("/status/phase") != "Running",
            is_ending,
            !is_ready,
            self.0["metadata"]["ownerReferences"].is_null(),
        ]
    }
}

fn pods() -> Resource {
    Resource::named("Pod", "pods", true)
}

impl Choice {
    fn names<'a>(&'a self, session: &'a Session) -> (&'a str, &'a str) {
        self.app
            .split_once('/')
            .unwrap_or((&session.namespace, &self.app))
    }

    /// The name after `job/`. An application in a namespace `job` has the same form.
    fn job(&self) -> Option<&str> {
        let (word, name) = self.app.split_once('/')?;
        names_jobs(word).then_some(name)
    }

    /// The path of the Job, if one is named.
    fn job_path(&self, session: &Session) -> Option<String> {
        let (namespace, name) = (encode(&session.namespace), encode(self.job()?));
        Some(format!("/apis/batch/v1/namespaces/{namespace}/jobs/{name}"))
    }

    async fn release(&self, session: &Session) -> Option<Release> {
        let (namespace, name) = self.names(session);
        Release::find(session, namespace, name).await
    }

    /// The chosen pods, best first.
    async fn all(&self, session: &Session) -> Outcome<Vec<Pod>> {
        let (namespace, app) = self.names(session);
        let selector = format!("krake.dev/app={app}");
        match (
            self.selected(session, namespace, &selector).await,
            self.job(),
        ) {
            (Ok(pods), _) if !pods.is_empty() => Ok(pods),
            (_, Some(job)) => {
                let selector = format!("job-name={job}");
                self.selected(session, &session.namespace, &selector).await
            }
            (Ok(_), None) if let Some(release) = self.release(session).await => {
                let selector = format!("krake.dev/app={APP}");
                let mut pods = self.selected(session, namespace, &selector).await?;
                pods.retain(|pod| release.has_pod(&pod.0));
                Ok(pods)
            }
            (pods, None) => pods,
        }
    }

    async fn selected(&self, session: &Session, namespace: &str, by: &str) -> Outcome<Vec<Pod>> {
        let site = self
            .site
            .as_ref()
            .map(|site| format!(",krake.dev/site={site}"));
        let selector = encode(&format!("{by}{}", site.unwrap_or_default()));
        let path = format!(
            "{}?labelSelector={selector}",
            pods().collection(Some(namespace))
        );
        let found = session
            .client
            .list(&path, false)
            .await?
            .items
            .into_iter()
            .map(Pod);
        let mut found: Vec<Pod> = found
            .filter(|pod| self.pod.as_ref().is_none_or(|name| name == pod.name()))
            .collect();
        found.sort_by_key(Pod::rank);
        Ok(found)
    }

    /// The error when there is no pod to use.
    async fn none(&self, session: &Session, what: &str) -> Failure {
        let (namespace, app) = self.names(session);
        let report = format!("{namespace}/{app} has no {what}");
        let report = Report::new(Exit::NotFound, "no-pod", report);
        let path = Resource::applications().object(namespace, app);
        match (session.client.get(&path).await, self.job_path(session)) {
            (Ok(_), _) => {}
            (Err(_), None) if self.release(session).await.is_some() => {
                let why = app_of(namespace).command(Action::Why);
                return report.help(format!("{why} says what it waits for")).into();
            }
            (Err(_), None) if WORKLOADS.contains(&namespace) => {
                let text = format!("there is no application {app} in the namespace {namespace}");
                let help = format!(
                    "name an application or a Helm release without `{namespace}/`, or use kubectl"
                );
                return Report::new(Exit::NotFound, "not-found", text)
                    .help(help)
                    .into();
            }
            (Err(error), None) => return error.into(),
            (Err(_), Some(path)) => {
                let why = app_of_job(&session.namespace, app).command(Action::Why);
                return match session.client.get(&path).await {
                    Ok(_) => report.help(format!("{why} says what it waits for")).into(),
                    Err(error) => error.into(),
                };
            }
        }
        let help = format!(
            "`krakectl get pods -n {namespace}` lists the pods, and {describe} says why it does not run",
            describe = krake_model::AppKey::new(namespace, app).command(Action::Describe)
        );
        report.help(help).into()
    }

    /// The best of the chosen pods that run.
    async fn running(&self, session: &Session) -> Outcome<Pod> {
        match self
            .all(session)
            .await?
            .into_iter()
            .find(|pod| !pod.rank()[0])
        {
            Some(pod) => Ok(pod),
            None => Err(self.none(session, "such pod that runs").await),
        }
    }
}

fn broken(error: impl std::fmt::Display) -> Failure {
    Report::new(
        Exit::Unreachable,
        "broken",
        format!("the connection to the pod broke: {error}"),
    )
    .into()
}
