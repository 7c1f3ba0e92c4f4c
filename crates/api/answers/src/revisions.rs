//! `/v1/revisions`: the revisions of an application, and the patches that undo a rollout.

use krake_workload::data::Claims;
use krake_workload::jobs::is_batch;
use serde::Deserialize;
use serde_json::{Value, json};

/// The history of an application.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Revisions {
    /// Oldest first. The last one is the Application's.
    pub revisions: Vec<Revision>,
}

/// One version of an application's manifests and overrides.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Revision {
    /// Counts from 1. Manifests that come back get a new number.
    pub number: u64,
    /// When it was written, in RFC 3339.
    pub created_at: String,
    /// The user that wrote it.
    pub changed_by: String,
    /// The application's annotation `kubernetes.io/change-cause`.
    pub change_cause: String,
    /// Whether it is the last one that was ready.
    pub last_ready: bool,
    /// Whether it was rolled back, or was failing when the next one replaced it.
    #[serde(default)]
    pub failed: bool,
    /// Whether it has Secrets that the user may not read. Their values are left out.
    pub hidden: bool,
    /// Its manifests.
    pub manifests: Vec<Value>,
    /// Its overrides.
    pub overrides: Vec<Value>,
    /// The entries of `spec.expose` that fit it.
    pub expose: Vec<Value>,
}

impl Revisions {
    /// The revision with this number. 0 is the one before the newest.
    ///
    /// # Errors
    /// The message for a revision that the history does not have.
    pub fn find(&self, number: u64) -> Result<&Revision, String> {
        let mut all = self.revisions.iter();
        match number {
            0 => (all.nth_back(1)).ok_or_else(|| "there is no earlier revision".to_owned()),
            _ => (all.find(|one| one.number == number))
                .ok_or_else(|| format!("the history has no revision {number}")),
        }
    }

    /// Whether the application has the manifests and overrides of this revision now.
    pub fn is_at(&self, revision: &Revision) -> bool {
        self.revisions.last().is_some_and(|newest| {
            newest.manifests == revision.manifests && newest.overrides == revision.overrides
        })
    }

    /// Whether this revision is the newest.
    pub fn is_newest(&self, revision: &Revision) -> bool {
        (self.revisions.last()).is_some_and(|newest| newest.number == revision.number)
    }
}

/// The two merge patches that take an application back to a revision, in their order.
#[derive(Debug)]
pub struct Undo {
    /// Restores the manifests, the overrides and what belongs to them. The policy stays.
    pub change: Value,
    /// Gives the changed fields back to their managers, whose next apply would otherwise be a
    /// conflict.
    pub managers: Value,
}

impl Undo {
    /// The patches that take the Application `app` back to `revision`.
    ///
    /// # Errors
    /// The message for a hidden revision. Its patch would replace Secrets by placeholders.
    pub fn new(app: &Value, revision: &Revision) -> Result<Self, String> {
        if revision.hidden {
            return Err(format!(
                "revision {} has Secrets, and you may not read those of this namespace",
                revision.number
            ));
        }
        let cause = Some(&revision.change_cause).filter(|cause| !cause.is_empty());
        let [overrides, expose] =
            [&revision.overrides, &revision.expose].map(|all| (!all.is_empty()).then_some(all));
        let mut undo = Self {
            change: json!({
                "metadata": {"annotations": {"kubernetes.io/change-cause": cause}},
                "spec": {
                    "source": {"manifests": revision.manifests},
                    "overrides": overrides,
                    "expose": expose,
                },
            }),
            managers: json!({"metadata": {"managedFields": app["metadata"]["managedFields"]}}),
        };
        // These keys are refused if the revision has nothing that they apply to.
        let claims = Claims::of(&revision.manifests);
        for (key, applies) in [
            ("jobs", revision.manifests.iter().any(is_batch)),
            ("volumes", claims.has_data() || !claims.custom.is_empty()),
        ] {
            if !applies && !app["spec"]["placement"][key].is_null() {
                undo.change["spec"]["placement"][key] = Value::Null;
            }
        }
        Ok(undo)
    }
}
