//! Objects of Helm charts that are no part of an installed release: tests, and jobs that clean up
//! when the release is deleted. `helm template` writes them beside the others.

use krake_workload::hooks::{self, HOOK};

use super::load::Part;

/// Whether Helm would not create the object when it installs the chart.
fn is_for_later(part: &Part) -> bool {
    let metadata = part.node.get("metadata");
    let annotations = metadata.and_then(|metadata| metadata.get("annotations"));
    let events = annotations.and_then(|annotations| annotations.text(HOOK));
    events.is_some_and(hooks::is_for_later)
}

/// Removes such objects, unless there are no others. Returns what the user should know.
pub(super) fn leave_out(plain: &mut Vec<Part>) -> Option<String> {
    let count = plain.iter().filter(|part| is_for_later(part)).count();
    if count == 0 || count == plain.len() {
        return None;
    }
    plain.retain(|part| !is_for_later(part));
    let objects = if count == 1 {
        "object is"
    } else {
        "objects are"
    };
    Some(format!(
        "{count} {objects} left out: Helm does not install them with the chart ({HOOK}: test, pre-delete and the like)"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::load::{Source, documents};
    use super::super::wrap::Wrap;

    #[test]
    fn what_helm_does_not_install_is_left_out() {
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
