//! Keeps autoscalers beside the objects that they scale. A quota counts each application alone, so
//! it would miss the pods that the autoscaler of another one adds.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_workload::hooks::Chart;
use krake_workload::pods::spec_in;
use krake_workload::possible::Content;
use krake_workload::scalers::{Scaler, is_scaler};
use krake_workload::title;
use serde_json::Value;

/// What an application scales elsewhere, and what others could scale in it. Objects are written as
/// `kind/name` in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scaling {
    /// Its objects with pods.
    workloads: BTreeSet<String>,
    /// The targets of its autoscalers that it does not have.
    absent: BTreeSet<String>,
    /// Its autoscalers to which an override gives another target.
    redirected: BTreeSet<String>,
    /// Whether an absent target can still come, as a plain object can.
    is_open: bool,
}

impl Scaling {
    /// Reads an Application.
    pub fn of(application: &Value) -> Self {
        let app = application.app_view();
        // A hook may never be created, so an object of its name can be that of another application.
        let (manifests, content) = (app.manifests(), Content::of(application));
        let lasting = Chart::of(manifests).plain;
        let workloads = manifests.iter().filter(|one| spec_in(one).is_some());
        let mut scaling = Self {
            workloads: workloads.map(|one| title(one).to_lowercase()).collect(),
            is_open: app.is_composed(),
            ..Self::default()
        };
        for possible in content.objects(is_scaler) {
            let (object, target) = (&*possible.object, Scaler::read(&possible.object));
            match (possible.original, target) {
                (Some(original), target) => {
                    if Scaler::read(original).map(|one| one.target) != target.map(|one| one.target)
                    {
                        scaling.redirected.insert(title(object));
                    }
                }
                (None, Some(scaler)) if !lasting.iter().any(|one| scaler.scales(one)) => {
                    let (kind, name) = scaler.target;
                    scaling
                        .absent
                        .insert(format!("{kind}/{name}").to_lowercase());
                }
                (None, _) => {}
            }
        }
        scaling
    }

    /// Whether a change from `old` needs [`Scaling::refusal`].
    pub fn exceeds(&self, old: &Self) -> bool {
        !(self.workloads.is_subset(&old.workloads)
            && self.absent.is_subset(&old.absent)
            && self.redirected.is_subset(&old.redirected))
    }

    /// Why a quota could not count the pods after a change from `old`. `others` are the other
    /// applications of the namespace, by name.
    pub fn refusal<'a>(
        &self,
        old: &Self,
        mut others: impl Iterator<Item = (&'a String, &'a Self)>,
    ) -> Option<String> {
        if let Some(scaler) = self.redirected.difference(&old.redirected).next() {
            return Some(format!(
                "an override changes the scaleTargetRef of {scaler}: set it in the manifest"
            ));
        }
        let (absent, workloads) = (&self.absent - &old.absent, &self.workloads - &old.workloads);
        let advice = "put an autoscaler into the application that has its target";
        if let Some(target) = absent.first().filter(|_| !self.is_open) {
            return Some(format!(
                "an autoscaler scales {target}, which this application does not have: {advice}"
            ));
        }
        others.find_map(|(name, other)| {
            let scaled = absent.intersection(&other.workloads).next();
            let scaled = scaled.map(|target| {
                format!("an autoscaler scales {target} of the application {name}: {advice}")
            });
            scaled.or_else(|| {
                let target = workloads.intersection(&other.absent).next()?;
                Some(format!(
                    "an autoscaler of the application {name} scales {target}: {advice}"
                ))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn web(name: &str) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"template": {"spec": {"containers": []}}}})
    }

    fn scaler(target: &str) -> Value {
        json!({"kind": "HorizontalPodAutoscaler", "metadata": {"name": "scaler"},
            "spec": {"scaleTargetRef": {"kind": "Deployment", "name": target}, "maxReplicas": 20}})
    }

    fn app(manifests: &[Value]) -> Value {
        json!({"spec": {"source": {"manifests": manifests}}})
    }

    fn plain(manifests: &[Value]) -> Value {
        json!({"spec": {"source": {"namespace": {}, "manifests": manifests}}})
    }

    fn refusal(new: &Value, other: &Value) -> String {
        let (name, other) = ("other".to_owned(), Scaling::of(other));
        let (new, old) = (Scaling::of(new), Scaling::default());
        let why = new.refusal(&old, [(&name, &other)].into_iter());
        assert!(why.is_none() || new.exceeds(&old));
        assert_eq!(new.refusal(&new, [(&name, &other)].into_iter()), None);
        why.unwrap_or_default()
    }

    #[test]
    fn an_autoscaler_and_its_target_are_in_one_application_whichever_comes_first() {
        let (both, none) = ([web("a"), scaler("a")], &Value::Null);
        assert_eq!(refusal(&app(&both), &app(&both)), "");
        assert_eq!(refusal(&plain(&[scaler("a")]), none), "");
        assert!(refusal(&app(&[scaler("a")]), none).contains("does not have"));
        let (scaling, scaled) = (plain(&[scaler("a")]), app(&[web("a")]));
        assert!(refusal(&scaling, &scaled).contains("deployment/a of the application other"));
        assert!(refusal(&scaled, &scaling).contains("of the application other scales"));
    }

    #[test]
    fn neither_an_override_nor_a_hook_hides_the_target() {
        let mut redirected = app(&[web("a"), web("b"), scaler("a")]);
        redirected["spec"]["overrides"] = json!([{"patch": scaler("b")}]);
        assert!(refusal(&redirected, &Value::Null).contains("an override"));
        let mut hook = web("a");
        hook["metadata"]["annotations"] = json!({"helm.sh/hook": "test"});
        assert!(refusal(&app(&[hook, scaler("a")]), &Value::Null).contains("does not have"));
    }
}
