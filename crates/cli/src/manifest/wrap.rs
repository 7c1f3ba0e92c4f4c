//! Wraps plain Kubernetes manifests in one Application.

use krake_manifests::Namespaces;
use serde_json::{Value, json};

use super::load::{Document, Part};
use crate::cli::exit::Exit;
use crate::cli::report::{Failure, Report};

/// How to wrap plain Kubernetes manifests in one Application.
#[derive(Debug, Clone, Default)]
pub struct Wrap {
    /// Name of the Application. Without a name, plain manifests are an error.
    pub name: Option<String>,
    /// `spec.placement.require`.
    pub require: Vec<String>,
    /// `spec.placement.weights`.
    pub weights: Vec<(String, f64)>,
    /// The existing Application. Everything that is not given stays, including its manifests if
    /// there are no new ones; constraints are added to the existing ones.
    pub onto: Option<Value>,
    /// Whether to refuse a complete Application among the manifests: it is applied unchanged, so
    /// other options of the command would be lost.
    pub strict: bool,
}

impl Wrap {
    /// Whether some option would be lost, because the documents include complete Applications.
    pub(super) fn is_lost_on(&self, documents: &[Document]) -> bool {
        let is_named = |document: &Document| Some(document.name()) == self.name.as_deref();
        self.strict
            || !self.require.is_empty()
            || !self.weights.is_empty()
            || self.onto.is_some() && !documents.iter().any(is_named)
    }

    /// The Application with these manifests.
    pub(super) fn application(&self, name: &str, manifests: Vec<Value>) -> Value {
        let mut object = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name}, "spec": {}});
        if let Some(onto) = &self.onto {
            for field in ["labels", "annotations"] {
                if let Some(kept) = onto["metadata"].get(field) {
                    object["metadata"][field] = kept.clone();
                }
            }
            object["spec"] = onto["spec"].clone();
        }
        if !manifests.is_empty() {
            object["spec"]["source"] = json!({"manifests": manifests});
        }
        if !self.require.is_empty() {
            let had = object["spec"]["placement"]["require"].as_array();
            let mut require = had.cloned().unwrap_or_default();
            let new = |given: &&String| !require.iter().any(|had| had == *given);
            let given: Vec<&String> = self.require.iter().filter(new).collect();
            require.extend(given.into_iter().map(|given| json!(given)));
            object["spec"]["placement"]["require"] = require.into();
        }
        for (metric, weight) in &self.weights {
            object["spec"]["placement"]["weights"][metric] = (*weight).into();
        }
        object
    }
}

/// The error for manifests in several namespaces.
pub(super) fn several(plain: &[Part], namespaces: &Namespaces) -> Failure {
    let message = format!(
        "the manifests are in {} namespaces, an Application has one",
        namespaces.len()
    );
    let mut report = Report::new(Exit::Invalid, "several-namespaces", message);
    let mut labels = namespaces.iter().map(|(namespace, positions)| {
        let count = positions.len();
        let objects = if count == 1 { "object" } else { "objects" };
        (
            format!("{count} {objects} in `{namespace}`"),
            &plain[positions[0]],
        )
    });
    if let Some((label, part)) = labels.next() {
        report = report.at(part.snippet(part.node.place("metadata.namespace"), label));
    }
    for (label, _) in labels {
        report = report.note(label);
    }
    report
        .help("apply the manifests of each namespace as an Application of its own")
        .into()
}

#[cfg(test)]
mod tests {
    use super::super::load::{Source, documents};
    use super::super::with_place;
    use super::*;
    use crate::cli::report::Outcome;

    const TILL: &str = "apiVersion: v1
kind: Namespace
metadata: {name: bakery}
---
apiVersion: v1
kind: Service
metadata: {name: till, namespace: bakery}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: bakery}
data:
  url: http://till.bakery.svc.cluster.local
";

    fn wrapped(text: &str, name: Option<&str>) -> Outcome<Vec<Document>> {
        let source = Source {
            name: "till.yaml".to_owned(),
            text: text.into(),
        };
        let wrap = Wrap {
            name: name.map(str::to_owned),
            ..Wrap::default()
        };
        documents(vec![source], &wrap)
    }

    #[test]
    fn manifests_bring_their_namespace() {
        let read = wrapped(TILL, Some("till")).unwrap();
        assert_eq!(read[0].namespace(), "bakery");
        let manifests = read[0].object["spec"]["source"]["manifests"].as_array();
        let kinds: Vec<_> = manifests.unwrap().iter().map(|one| &one["kind"]).collect();
        assert_eq!(kinds, ["Service", "ConfigMap"]);
        assert!(
            read[0].notes[0].contains("Namespace"),
            "{:?}",
            read[0].notes
        );
        let warning = with_place(&read[0], "`till.bakery.svc.cluster.local` resolves only …");
        let place = "till.yaml:13:8: `till.bakery.svc.cluster.local`";
        assert!(warning.starts_with(place), "{warning}");
        assert_eq!(with_place(&read[0], "`oven` is off"), "`oven` is off");

        // Another Namespace object is not the application's own.
        let other = TILL.replace("{name: bakery}", "{name: brewery}");
        let read = wrapped(&other, Some("till")).unwrap();
        let manifests = read[0].object["spec"]["source"]["manifests"].as_array();
        assert_eq!(manifests.map(Vec::len), Some(3));
    }

    #[test]
    fn manifests_of_several_namespaces_are_one_error() {
        let text = TILL.replace("settings, namespace: bakery", "settings, namespace: oven");
        let failure = wrapped(&text, Some("till")).unwrap_err();
        let slugs: Vec<&str> = failure.reports.iter().map(|one| &*one.slug).collect();
        assert_eq!(slugs, ["krake::several-namespaces"]);
    }

    #[test]
    fn manifests_without_a_name_are_one_error_with_one_advice() {
        let failure = wrapped(TILL, None).unwrap_err();
        assert_eq!(failure.reports.len(), 1);
        let report = &failure.reports[0];
        assert_eq!(
            report.message,
            "these are 3 Kubernetes objects, and no Application"
        );
        assert_eq!(report.help.len(), 1);
        assert!(report.help[0].ends_with("--name till"), "{:?}", report.help);
    }

    #[test]
    fn objects_that_helm_does_not_install_are_left_out() {
        let object = |name: &str, hook: &str| {
            format!(
                "---\napiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  annotations: {{\"helm.sh/hook\": \"{hook}\"}}\n"
            )
        };
        let read = |text: String| {
            let source = Source {
                name: "chart.yaml".to_owned(),
                text: text.into(),
            };
            let wrap = Wrap {
                name: Some("shop".to_owned()),
                ..Wrap::default()
            };
            let read = documents(vec![source], &wrap).unwrap().remove(0);
            let manifests = read.object["spec"]["source"]["manifests"].as_array();
            (manifests.unwrap().len(), read.notes)
        };
        let wanted = object("migrate", "pre-install,pre-upgrade") + &object("seed", "post-install");
        assert_eq!(read(wanted.clone()), (2, Vec::new()));
        let chart = wanted + &object("check", "test") + &object("clean", "pre-delete, post-delete");
        let (count, notes) = read(chart);
        assert_eq!(count, 2);
        assert!(notes[0].starts_with("2 objects are left out"), "{notes:?}");
        // The user wants the tests themselves.
        assert_eq!(read(object("check", "test")), (1, Vec::new()));
    }
}
