//! Helm releases. Their objects are among the plain objects of their namespace, and have the name of
//! the release in an annotation.

use krake_model::Viewed as _;
use krake_model::plain::APP;
use serde_json::Value;

use super::session::Session;
use crate::client::Resource;

const RELEASE_NAME: &str = "meta.helm.sh/release-name";

/// The objects of a release.
pub struct Release(Vec<Value>);

impl Release {
    /// Finds a release, unless an Application has its name.
    pub async fn find(session: &Session, namespace: &str, name: &str) -> Option<Self> {
        let get = async |name| {
            let path = Resource::applications().object(namespace, name);
            session.client.get(&path).await
        };
        get(name).await.err().filter(|error| error.is_not_found())?;
        let app = get(APP).await.ok()?;
        let all = app.manifests().iter();
        let own = all.filter(|one| one["metadata"]["annotations"][RELEASE_NAME] == name);
        Some(Self(own.cloned().collect())).filter(|release| !release.0.is_empty())
    }

    /// Like [`Self::find`], and tells the user that the answer is about more than the release.
    pub async fn stands_for_namespace(session: &Session, namespace: &str, name: &str) -> bool {
        let is_one = Self::find(session, namespace, name).await.is_some();
        if is_one {
            session.ui.note(&format!(
                "the Helm release {name} is placed with all plain objects of namespace {namespace}"
            ));
        }
        is_one
    }

    /// Whether a pod is one of its objects, or is selected by one of its workloads.
    pub fn has_pod(&self, pod: &Value) -> bool {
        let (name, labels) = (&pod["metadata"]["name"], &pod["metadata"]["labels"]);
        self.0.iter().any(|one| match one["kind"].as_str() {
            Some("Pod") => one.view().name() == *name,
            Some("Job") => one.view().name() == labels["job-name"],
            Some("Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet") => {
                let selector = one["spec"]["selector"]["matchLabels"].as_object();
                selector.is_some_and(|all| all.iter().all(|(key, value)| labels[key] == *value))
            }
            _ => false,
        })
    }
}
