//! Runs Helm's hooks: each one once for each version, in order. The ledger has the progress.

use std::sync::Arc;
use std::time::Instant;

use krake_driver::{BackendError, Code, Workload};
use krake_model::keys::RUN_ANNOTATION;
use krake_workload::hooks::{Chart, Event, Step, is_deleted_after};
use krake_workload::jobs::is_run_once;
use krake_workload::scalers::scalers_of;
use krake_workload::{data::CLAIM, digest};
use serde_json::{Value, json};

use super::objects::{DEFINITION, reference};
use super::{Inner, Known};
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef, Progress, Release};
use crate::readiness::{End, end_of, judge, runs_once};

/// The digest of a version, without the numbers of pods that a move has passed on.
fn version_of(manifests: &[Value]) -> String {
    let digests = manifests.iter().map(|manifest| {
        let mut own = manifest.clone();
        if scalers_of(manifest, manifests).next().is_some()
            && let Some(spec) = own.get_mut("spec").and_then(Value::as_object_mut)
        {
            spec.remove("replicas");
        }
        digest(&own)
    });
    digest(&digests.collect())
}

/// The release of a workload: the one in the ledger, or the next one.
pub(super) fn release(before: Option<&Known>, workload: &Workload) -> Option<Release> {
    let chart = Chart::of(&workload.components);
    let last = before.and_then(|known| known.ledger.release.as_ref());
    if chart.hooks.is_empty() && (last.is_none() || super::plain::is_plain(workload)) {
        return None;
    }
    let version = version_of(&workload.components);
    if let Some(same) = last.filter(|last| last.version == version) {
        let mut same = same.clone();
        // A removal that is called off may have deleted hooks that the pods need, such as Secrets.
        if same.progress == Progress::Done
            && before.is_some_and(|known| known.deleting_since.is_some())
        {
            (same.event, same.step, same.progress) = (Event::Install, 0, Progress::Next);
            (same.is_applied, same.is_resumed) = (false, true);
        }
        return Some(same);
    }
    let event = match last {
        None if before.is_none() => Event::Install,
        Some(last) if last.is_resumed => Event::Upgrade,
        Some(last) if last.event == Event::Install && !last.is_applied => Event::Install,
        Some(last) if last.event != Event::Upgrade && last.progress != Progress::Done => {
            Event::Completion
        }
        _ => Event::Upgrade,
    };
    // A stored ledger without a release has had its hooks with the other objects.
    let has_run =
        last.is_none() && before.is_some_and(|known| known.ledger.epoch == workload.epoch);
    Some(Release {
        number: last.map_or(1, |last| last.number + 1),
        version,
        event,
        is_resumed: workload.is_copied && before.is_none(),
        ended: last
            .filter(|_| event == Event::Install)
            .map_or_else(Vec::new, |last| last.ended.clone()),
        is_applied: has_run,
        step: if has_run { chart.steps(event).len() } else { 0 },
        progress: if has_run {
            Progress::Done
        } else {
            Progress::Next
        },
        hooks: chart
            .hooks
            .iter()
            .copied()
            .filter_map(ObjectRef::of)
            .collect(),
    })
}

/// Whether a release waits for a hook or has failed at one. It was checked before that.
pub(super) fn has_begun(release: &Release) -> bool {
    matches!(release.progress, Progress::Awaits(..) | Progress::Failed(_))
}

/// The hooks that a release has still to run.
pub(super) fn pending<'a>(release: Option<&Release>, chart: &Chart<'a>) -> Vec<&'a Value> {
    let steps = release
        .into_iter()
        .flat_map(|one| chart.steps(one.event).into_iter().skip(one.step));
    let mut hooks = Vec::new();
    for step in steps {
        if let Step::Run(_, hook) = step
            && !hooks.contains(&hook)
            && !release.is_some_and(|release| release.skips(hook))
        {
            hooks.push(hook);
        }
    }
    hooks
}

impl Release {
    fn skips(&self, hook: &Value) -> bool {
        ObjectRef::of(hook).is_some_and(|one| {
            self.ended.contains(&one) || self.is_resumed && runs_once(&one.api_version, &one.kind)
        })
    }

    fn run(&self) -> String {
        format!("{}/{}", self.number, self.step)
    }

    /// Whether the present step has created this object.
    pub(super) fn has_created(&self, object: &Value) -> bool {
        object["metadata"]["annotations"][RUN_ANNOTATION] == self.run()
    }
}

/// How a hook has ended, with the reason of a failure.
pub(super) fn outcome(object: &ObjectRef, value: &Value) -> Option<Result<(), String>> {
    let health = judge(&object.api_version, &object.kind, value);
    // A pod that restarts may still succeed.
    let has_failed =
        health.broken && (object.kind != "Pod" || value["status"]["phase"] == "Failed");
    match end_of(value) {
        Some(End::Good) => Some(Ok(())),
        end if end.is_some() || has_failed => Some(Err(health.message.unwrap_or_default())),
        _ => None,
    }
}

impl Inner {
    /// Takes the steps of the release before the plain objects are applied, or those after that.
    /// Returns whether they are done.
    pub(super) async fn run_hooks(
        &self,
        workload: &Workload,
        chart: &Chart<'_>,
        ledger: &mut Ledger,
        is_applied: bool,
    ) -> Result<bool, BackendError> {
        let Some(mut release) = ledger.release.clone() else {
            return Ok(true);
        };
        let steps = chart.steps(release.event);
        let plain = steps
            .iter()
            .position(|step| *step == Step::Apply)
            .unwrap_or_default();
        let end = if is_applied { steps.len() } else { plain };
        while release.step < end && !matches!(release.progress, Progress::Failed(_)) {
            let progress = match &steps[release.step] {
                Step::Run(event, hook) => {
                    self.run_hook(workload, (event, hook), &release, ledger)
                        .await?
                }
                Step::Delete(hooks) => {
                    for hook in hooks {
                        self.remove_one(ledger.uid, &reference(hook)?, &ledger.namespace)
                            .await?;
                    }
                    Progress::Next
                }
                Step::Apply => Progress::Next,
            };
            let goes_on = progress == Progress::Next;
            release.step += usize::from(goes_on);
            release.progress = progress;
            release.is_applied = release.step > plain;
            if release.step == steps.len() {
                release.progress = Progress::Done;
                // The hooks of other events take no share of a quota either.
                for hook in chart.hooks.iter().filter(|hook| !is_run_once(hook)) {
                    finish(ledger, hook)?;
                }
            }
            if ledger.release.as_ref() != Some(&release) {
                ledger.release = Some(release.clone());
                if let Some(entry) = self.known.lock().get_mut(&ledger.uid) {
                    (entry.ledger, entry.noted) = (ledger.clone(), false);
                    entry.begun_at = Some(Instant::now());
                }
                self.note(ledger, false).await?;
            }
            if !goes_on {
                break;
            }
        }
        if let (Progress::Failed(_), Some(Step::Run(_, hook))) =
            (&release.progress, steps.get(release.step))
            && is_deleted_after(hook, "hook-failed")
        {
            self.remove_one(ledger.uid, &reference(hook)?, &ledger.namespace)
                .await?;
        }
        Ok(release.step >= end)
    }

    /// Creates a hook, or finds out how far it is. [`Progress::Next`]: it has succeeded.
    async fn run_hook(
        &self,
        workload: &Workload,
        (event, hook): (&str, &Value),
        release: &Release,
        ledger: &mut Ledger,
    ) -> Result<Progress, BackendError> {
        let object = reference(hook)?;
        if release.skips(hook) {
            return finish(ledger, hook).map(|()| Progress::Next);
        }
        // An installation that a corrected version continues does not repeat what has succeeded.
        let is_once = is_run_once(hook)
            || (matches!(
                (event, release.event),
                ("pre-install", _) | ("post-install", Event::Completion)
            ) && !is_deleted_after(hook, "hook-succeeded"));
        if is_once && ledger.finished.contains(&(object.clone(), digest(hook))) {
            return Ok(Progress::Next);
        }
        let awaits = Progress::Awaits(event.to_owned(), object.clone());
        let (uid, namespace) = (ledger.uid, ledger.namespace.clone());
        let has_end = runs_once(&object.api_version, &object.kind);
        if has_end {
            let (resource, _) = self
                .cluster
                .resource(&object.api_version, &object.kind)
                .await?;
            self.cache.watch(&self.cluster.client, &resource);
            let api = self.api(&resource, Some(&namespace));
            let found = call(&object.to_string(), api.get_opt(&object.name)).await?;
            let ended = self
                .known
                .lock()
                .get(&uid)
                .and_then(|known| known.ended_hook.clone());
            let found = ended
                .filter(|ended| release.has_created(ended))
                .or(found.map(|found| Arc::new(json!(found))));
            match found.map(|found| {
                release
                    .has_created(&found)
                    .then(|| outcome(&object, &found))
            }) {
                Some(Some(Some(Ok(())))) => return finish(ledger, hook).map(|()| Progress::Next),
                Some(Some(Some(Err(why)))) => {
                    return Ok(Progress::Failed(format!("{object} ({event} hook): {why}")));
                }
                // It is that of an earlier step or version.
                Some(None) if !self.remove_one(uid, &object, &namespace).await? => {
                    return Ok(awaits);
                }
                _ => {}
            }
        }
        let mut marked = hook.clone();
        marked["metadata"]["annotations"][RUN_ANNOTATION] = release.run().into();
        match self.apply_one(workload, &marked, ledger).await {
            // Helm replaces a hook, and so gets around fields that cannot be changed.
            Err(error)
                if error.code == Code::Invalid
                    && !has_end
                    && error.message.contains("immutable")
                    && ![CLAIM, DEFINITION].contains(&object.kind.as_str()) =>
            {
                self.remove_one(uid, &object, &namespace).await?;
                Err(BackendError::new(
                    Code::Busy,
                    format!("{object} is being replaced by its new version"),
                ))
            }
            Err(error) => Err(error),
            Ok(_) if has_end => Ok(awaits),
            Ok(_) => {
                if object.kind == DEFINITION {
                    self.cluster.look_again();
                }
                Ok(Progress::Next)
            }
        }
    }
}

/// Notes that a hook with an end does not have to run any more.
fn finish(ledger: &mut Ledger, hook: &Value) -> Result<(), BackendError> {
    let object = reference(hook)?;
    if runs_once(&object.api_version, &object.kind) {
        ledger.finished.retain(|(noted, _)| *noted != object);
        ledger.finished.push((object, digest(hook)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use krake_workload::title;

    use super::*;
    use crate::movers::tests::order;
    use crate::testing::noted;

    fn chart() -> Workload {
        let hook = |version: &str, kind: &str, events: &str| {
            json!({"apiVersion": version, "kind": kind,
            "metadata": {"name": events, "annotations": {"helm.sh/hook": events}}})
        };
        order(vec![
            hook("v1", "Secret", "pre-install"),
            hook("batch/v1", "Job", "pre-install"),
            hook("batch/v1", "Job", "pre-upgrade"),
        ])
        .workload
    }

    fn known(release: Option<Release>) -> Known {
        Known::at_cluster(Ledger {
            release,
            ..Ledger::from_config_map(&noted(&[]).1).unwrap()
        })
    }

    fn to_run(before: Option<&Known>, workload: &Workload) -> Vec<String> {
        let hooks = pending(
            release(before, workload).as_ref(),
            &Chart::of(&workload.components),
        );
        hooks.into_iter().map(title).collect()
    }

    #[test]
    fn no_job_runs_on_copied_data_before_the_next_revision() {
        let mut workload = chart();
        assert_eq!(
            to_run(None, &workload),
            ["Secret/pre-install", "Job/pre-install"]
        );
        workload.is_copied = true;
        assert_eq!(to_run(None, &workload), ["Secret/pre-install"]);
        let stored = known(release(None, &workload)).ledger.to_config_map();
        let begun = Known::at_cluster(Ledger::from_config_map(&stored).unwrap());
        workload.is_copied = false;
        assert_eq!(to_run(Some(&begun), &workload), ["Secret/pre-install"]);
        workload.components[0]["data"] = json!({});
        assert_eq!(to_run(Some(&begun), &workload), ["Job/pre-upgrade"]);
    }

    #[test]
    fn a_removal_that_is_called_off_brings_back_the_hooks_that_are_no_jobs() {
        let workload = chart();
        let done = |one| Release {
            step: 3,
            progress: Progress::Done,
            ..one
        };
        let mut known = known(release(None, &workload).map(done));
        assert!(to_run(Some(&known), &workload).is_empty());
        known.deleting_since = Some(Instant::now());
        assert_eq!(to_run(Some(&known), &workload), ["Secret/pre-install"]);
    }
}
