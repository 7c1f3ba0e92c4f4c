//! Whether the data in the volumes has proven itself, so that it may replace the standby's capture.
//!
//! Files do not show damage, but the application does: it crashes, or does not become ready. So
//! after each start or crash, its containers have to stay ready for a while. The same holds after
//! a Job has written to the data while they were not ready.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::keys::ARRIVED;
use krake_model::transfer::{Doubt, Evidence};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::data::{is_numbered, templates_of};
use krake_workload::jobs::JobKind;
use krake_workload::list;
use krake_workload::pods::spec_in;
use serde::Deserialize as _;
use serde_json::Value;

use super::pods::{has_ended, is_mover};
use super::volumes::users;

/// For so many seconds a container has to stay ready, unless its `minReadySeconds` is longer.
pub(crate) const READY_SECONDS: u64 = 30;
/// A container counts as failing if it is not ready so many milliseconds after its start.
const UNREADY_MILLIS: u64 = 120_000;
/// The words of a command that only waits, apart from options and numbers.
const WAITING: &str =
    "sh bash exec while true : do done sleep infinity inf wait tail null trap exit TERM INT";

/// When each workload was last seen to prove the data, by claim and name of the workload.
pub(crate) type Proofs = BTreeMap<String, BTreeMap<String, Timestamp>>;

/// What the containers are judged against.
pub(crate) struct Trial<'a> {
    /// The manifests of the application. They have the workloads without pods, too.
    pub(crate) manifests: &'a [Value],
    pub(crate) proofs: Proofs,
    /// Whether the application is not being stopped for a move, which waits for its Jobs.
    pub(crate) runs: bool,
    /// The standby's capture. It has all that happened before.
    pub(crate) captured_at: Timestamp,
    /// The claims under which a container has crashed or a Job has worked, whatever has become of
    /// their pods.
    pub(crate) suspects: BTreeSet<String>,
    /// See [`Doubt::crashed`].
    pub(crate) crashed: BTreeMap<String, String>,
    /// The claims whose pods have started, and have not proven the data before they were deleted.
    pub(crate) started: BTreeSet<String>,
    /// Whether the user has accepted these. They then only last while a pod writes them.
    pub(crate) is_accepted: bool,
    pub(crate) ready_seconds: u64,
    pub(crate) now: Timestamp,
}

/// A container of a long-running pod that may write a volume.
struct Writer<'a> {
    pod: &'a Value,
    spec: &'a Value,
    status: &'a Value,
    /// Whether it is an init container that has to end.
    runs_once: bool,
}

fn time(value: &Value) -> Option<Timestamp> {
    Timestamp::deserialize(value).ok()
}

/// Whether a container of a pod's spec may write a claim. `templates` are the names of the claim
/// templates that stand for it.
fn writes(spec: &Value, container: &Value, claim: &str, templates: &[&Value]) -> bool {
    let volumes = list(spec, "volumes").iter().filter(|volume| {
        let source = &volume["persistentVolumeClaim"];
        source["claimName"] == claim && source["readOnly"] != true
    });
    let names = volumes.map(|volume| &volume["name"]);
    let names = names.chain(templates.iter().copied());
    let mut mounts = list(container, "volumeMounts").iter();
    mounts
        .any(|mount| mount["readOnly"] != true && names.clone().any(|name| *name == mount["name"]))
}

/// Whether the command of a container only waits, as with a chart's `diagnosticMode`.
fn only_waits(container: &Value) -> bool {
    let line = list(container, "command")
        .iter()
        .chain(list(container, "args"));
    let words = line.flat_map(|part| part.as_str().unwrap_or_default().split([' ', ';', '&']));
    let mut words = words.map(|word| word.rsplit('/').next().unwrap_or_default().trim());
    let is_option = |word: &str| {
        word.chars()
            .next()
            .is_none_or(|it| "-0123456789".contains(it))
    };
    words.clone().any(|word| ["sleep", "tail"].contains(&word))
        && words.all(|word| is_option(word) || WAITING.split(' ').any(|one| one == word))
}

/// The writers of a claim. A Job cannot prove the data, and neither can a pod that is being deleted.
fn writers<'a>(pods: &'a [Value], claim: &str) -> Vec<Writer<'a>> {
    let mut all = Vec::new();
    for pod in users(pods, |one| one == claim) {
        if pod.view().is_deleted() || pod["spec"]["restartPolicy"] != "Always" {
            continue;
        }
        for (field, statuses) in [
            ("initContainers", "initContainerStatuses"),
            ("containers", "containerStatuses"),
        ] {
            let specs = list(&pod["spec"], field).iter();
            for spec in specs.filter(|container| writes(&pod["spec"], container, claim, &[])) {
                let mut statuses = list(&pod["status"], statuses).iter();
                let status = statuses.find(|one| one["name"] == spec["name"]);
                all.push(Writer {
                    pod,
                    spec,
                    status: status.unwrap_or(&Value::Null),
                    runs_once: field == "initContainers" && spec["restartPolicy"] != "Always",
                });
            }
        }
    }
    all
}

impl Writer<'_> {
    /// The name of its workload, which stays when the pod is replaced.
    fn workload(&self) -> &str {
        let metadata = &self.pod["metadata"];
        let owner = metadata["ownerReferences"][0]["name"].as_str();
        let name = owner.unwrap_or(self.pod.view().name());
        let hash = metadata["labels"]["pod-template-hash"].as_str();
        (hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-'))).unwrap_or(name)
    }

    /// See [`Doubt::crashed`].
    fn name(&self) -> String {
        match self.spec["name"].as_str().filter(|_| !self.runs_once) {
            Some(container) => format!("{}/{container}", self.workload()),
            None => self.workload().to_owned(),
        }
    }

    /// Whether it can prove the data after a crash of `name`.
    fn stands_for(&self, name: &str) -> bool {
        (name == self.workload() || name == self.name()) && self.reads_data()
    }

    /// Whether it would notice damage. It does not if it only prepares the volume, or only waits.
    fn reads_data(&self) -> bool {
        !only_waits(self.spec) && !self.runs_once
    }

    /// Since when all containers of its pod are ready, or since when they are not.
    fn since(&self, status: &str) -> Option<Timestamp> {
        let mut all = self.pod.view().conditions().iter();
        let found = all.find(|one| one["type"] == "ContainersReady" && one["status"] == status);
        time(&found?["lastTransitionTime"])
    }

    fn started_at(&self) -> Option<Timestamp> {
        time(&self.status["state"]["running"]["startedAt"])
    }

    fn is_proven(&self, trial: &Trial<'_>) -> bool {
        if self.runs_once {
            return self.status["state"]["terminated"]["exitCode"] == 0;
        }
        // Kubernetes has this time only for the whole pod, which another container may keep
        // unready.
        let ready = self
            .started_at()
            .map(|at| self.since("True").unwrap_or(at).max(at));
        self.status["ready"] == true
            && ready.is_some_and(|at| trial.now.millis_since(at) / 1000 >= trial.ready_seconds)
    }

    /// What it has shown since the capture, and when.
    fn evidence(&self, trial: &Trial<'_>) -> Option<(Evidence, Timestamp)> {
        // Kubernetes rounds its times down to a second.
        let is_new = |at: &Timestamp| at.plus_millis(999) >= trial.captured_at;
        let runs = ["state", "lastState"].map(|field| &self.status[field]["terminated"]);
        let last = |field: &str| runs.iter().filter_map(|run| time(&run[field])).max();
        let is_unready = self.status["ready"] != true && !self.runs_once;
        let unready = self
            .started_at()
            .and(self.since("False"))
            .filter(|_| is_unready);
        let changed = self.started_at().max(unready).filter(is_new);
        let ended = last("finishedAt").filter(|at| is_new(at) || self.started_at().is_none());
        let since = changed.max(ended)?;
        let is_late = is_unready && trial.now.millis_since(since) > UNREADY_MILLIS;
        let evidence = match ended {
            _ if is_late => Evidence::Failing,
            // The run that has ended had not proven itself either.
            Some(_) if last("startedAt").as_ref().is_some_and(is_new) => Evidence::Failing,
            Some(_) => Evidence::Crashed,
            None => Evidence::Started,
        };
        Some((evidence, since))
    }
}

/// What speaks against the data of one claim.
fn doubts(pods: &[Value], claim: &str, trial: &Trial<'_>) -> Vec<Doubt> {
    let (all, is_suspect) = (writers(pods, claim), trial.suspects.contains(claim));
    let crashed = trial.crashed.get(claim).map(String::as_str);
    let doubt = |(evidence, since), message, crashed: Option<&str>| Doubt {
        claims: [claim.to_owned()].into(),
        since,
        evidence,
        message,
        crashed: BTreeMap::from_iter(crashed.map(|name| (claim.to_owned(), name.to_owned()))),
    };
    // A shell for a repair, or a backup tool, is ready on any data.
    let may_prove = |one: &Writer<'_>| crashed.is_none_or(|name| one.stands_for(name));
    let has_started = trial.started.contains(claim);
    if !all.iter().any(may_prove) && (is_suspect || has_started) && !trial.is_accepted {
        let (evidence, event) = match is_suspect {
            true => (Evidence::Failing, "it was last written"),
            false => (Evidence::Started, "its last start"),
        };
        let who = crashed.map_or_else(|| "pod".to_owned(), |name| format!("container `{name}`"));
        let message = format!("no {who} has proven the data of claim `{claim}` since {event}");
        return vec![doubt((evidence, trial.captured_at), message, crashed)];
    }
    let unproven = all.iter().filter(|one| !one.is_proven(trial));
    let judged = unproven.filter_map(|one| {
        let earlier = is_suspect.then_some((Evidence::Crashed, trial.captured_at));
        let (own, started) = (one.evidence(trial), (Evidence::Started, trial.captured_at));
        let shown = own.max(earlier).or(has_started.then_some(started))?;
        let guilty = Some(one.name()).filter(|name| {
            own.is_some_and(|(evidence, _)| evidence > Evidence::Started)
                && all.iter().any(|writer| writer.stands_for(name))
        });
        let what = match own.map(|(evidence, _)| evidence) {
            None | Some(Evidence::Started) => "has not been",
            Some(Evidence::Crashed) => "has crashed, and has not been",
            Some(Evidence::Failing) => "keeps failing, and has not been",
        };
        let message = format!(
            "container `{}` of pod `{}` {what} ready for {} s",
            one.spec["name"].as_str().unwrap_or_default(),
            one.pod.view().name(),
            trial.ready_seconds
        );
        Some(doubt(shown, message, crashed.or(guilty.as_deref())))
    });
    judged.collect()
}

/// The workloads among the manifests whose data is in a claim, and whether each would notice
/// damage. A single Pod and a workload that only waits count only if there is no better one: they
/// may be shells for a repair.
fn workloads<'a>(manifests: &'a [Value], claim: &str) -> Vec<(&'a str, bool)> {
    let ranked = Vec::from_iter(manifests.iter().filter_map(|manifest| {
        let (_, spec) = spec_in(manifest)?;
        let restarts = spec["restartPolicy"]
            .as_str()
            .is_none_or(|it| it == "Always");
        let is_pod = manifest["kind"] == "Pod" && restarts;
        let templates = templates_of(manifest).zip(list(&manifest["spec"], "volumeClaimTemplates"));
        let templates = templates.filter(|(name, _)| is_numbered(claim, name));
        let templates =
            Vec::from_iter(templates.map(|(_, template)| &template["metadata"]["name"]));
        let containers = list(spec, "containers").iter();
        let writing = containers.filter(|container| writes(spec, container, claim, &templates));
        let reads = writing.map(|container| !only_waits(container)).max()?;
        (is_pod || manifest["apiVersion"] == "apps/v1")
            .then(|| ((!is_pod, reads), manifest.view().name()))
    }));
    let best = ranked.iter().map(|(rank, _)| *rank).max();
    let best = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best);
    best.map(|((_, reads), name)| (name, reads)).collect()
}

/// The writers that belong to a workload.
fn writers_of<'a>(pods: &'a [Value], claim: &str, workload: &str) -> Vec<Writer<'a>> {
    let mut all = writers(pods, claim);
    all.retain(|writer| writer.workload() == workload);
    all
}

/// Whether a pod has proven the data with all of its containers that are among these.
fn has_proven(writers: &[Writer<'_>], trial: &Trial<'_>) -> bool {
    let mut pods = writers.chunk_by(|writer, next| std::ptr::eq(writer.pod, next.pod));
    pods.any(|pod| pod.iter().all(|writer| writer.is_proven(trial)))
}

/// Notes the workloads that prove the data of these claims now.
pub(crate) fn note_proofs(pods: &[Value], claims: &[&Value], trial: &mut Trial<'_>) {
    let mut before = std::mem::take(&mut trial.proofs);
    for claim in claims.iter().map(|claim| claim.view().name()) {
        // After a confirmation, a claim whose workload was removed belongs to its Jobs.
        let own = before.remove(claim).filter(|_| !trial.is_accepted);
        let (mut own, present) = (own.unwrap_or_default(), workloads(trial.manifests, claim));
        own.retain(|name, _| {
            present.is_empty() || present.iter().any(|(workload, _)| workload == name)
        });
        for (name, _) in present {
            if has_proven(&writers_of(pods, claim, name), trial) {
                own.insert(name.to_owned(), trial.now);
            }
        }
        trial.proofs.insert(claim.to_owned(), own);
    }
}

/// From when until when a Job's pod, or a pod without an owner, could write a claim.
fn visit(pod: &Value, claim: &str, now: Timestamp) -> Option<(Timestamp, Timestamp)> {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let both = |object, fields: [&str; 2]| {
        let [first, second] = fields.map(|field| list(object, field));
        first.iter().chain(second)
    };
    let is_visitor =
        spec["restartPolicy"] != "Always" || list(&pod["metadata"], "ownerReferences").is_empty();
    let mut containers = both(spec, ["initContainers", "containers"]);
    if !is_visitor
        || is_mover(pod)
        || !containers.any(|container| writes(spec, container, claim, &[]))
    {
        return None;
    }
    let states = both(status, ["initContainerStatuses", "containerStatuses"]);
    let ends = states.filter_map(|status| time(&status["state"]["terminated"]["finishedAt"]));
    // It counts before its start, because a capture may end before the next reconciliation.
    let start = pod.view().created()?;
    let end = if has_ended(pod) {
        ends.max()
    } else {
        Some(now)
    };
    Some((start, end.unwrap_or(start)))
}

/// Whether a Job among the manifests may write the claim of a workload. Its pod may have come and
/// gone while the node was down.
pub(crate) fn has_maintenance(manifests: &[Value], claim: &str) -> bool {
    let jobs = manifests.iter().filter(|job| JobKind::of(job).is_some());
    let mut specs = jobs.filter_map(spec_in).map(|(_, spec)| spec);
    let may_write = |spec: &Value| {
        let mut containers = list(spec, "initContainers")
            .iter()
            .chain(list(spec, "containers"));
        containers.any(|container| writes(spec, container, claim, &[]))
    };
    specs.any(may_write) && !workloads(manifests, claim).is_empty()
}

/// The doubt about a claim that another pod has written while its workload was not ready, as in
/// maintenance on a stopped database. Only that workload can prove the data afterwards.
fn maintenance(pods: &[Value], claim: &str, trial: &Trial<'_>) -> Option<Doubt> {
    let (mut all, proofs) = (workloads(trial.manifests, claim), trial.proofs.get(claim));
    if all.is_empty() {
        all.extend(proofs?.keys().map(|name| (name.as_str(), true)));
    }
    let is_workload = |pod: &Value| all.iter().any(|(name, _)| *name == pod.view().name());
    all.iter().find_map(|&(workload, reads)| {
        let own = writers_of(pods, claim, workload);
        if !trial.runs || has_proven(&own, trial) {
            return None;
        }
        let ready_at = own.iter().filter_map(|writer| writer.since("True")).min();
        let proven_at = proofs.and_then(|all| all.get(workload)).copied();
        let (pod, since) = pods.iter().find_map(|pod| {
            let (start, end) = visit(pod, claim, trial.now).filter(|_| !is_workload(pod))?;
            // Kubernetes rounds its times down to a second.
            let is_new = end.plus_millis(999) >= trial.captured_at && Some(end) > proven_at;
            (is_new && ready_at.is_none_or(|at| start < at)).then_some((pod, start))
        })?;
        let prover = trial.crashed.get(claim).cloned();
        let prover = prover.or_else(|| reads.then(|| workload.to_owned()));
        Some(Doubt {
            claims: [claim.to_owned()].into(),
            since,
            evidence: match own.is_empty() {
                true => Evidence::Failing,
                false => Evidence::Crashed,
            },
            message: format!(
                "pod `{}` has mounted claim `{claim}` while `{workload}` was not ready, and `{workload}` has not been ready for {} s since",
                pod.view().name(),
                trial.ready_seconds
            ),
            crashed: BTreeMap::from_iter(prover.map(|name| (claim.to_owned(), name))),
        })
    })
}

/// The strongest evidence against the data of these claims, with all claims that are in doubt.
pub(crate) fn judge(pods: &[Value], claims: &[&Value], trial: &Trial<'_>) -> Option<Doubt> {
    // The capture has nothing of the claim of a new replica, unless a move has brought that here.
    let is_captured = |claim: &&&Value| {
        time(&claim["metadata"]["creationTimestamp"]) <= Some(trial.captured_at)
            || claim.view().has(ARRIVED)
    };
    let names = claims
        .iter()
        .filter(is_captured)
        .map(|one| one.view().name());
    let names = BTreeSet::from_iter(names.chain(trial.suspects.iter().map(String::as_str)));
    let all = Vec::from_iter(names.iter().flat_map(|claim| {
        let own = doubts(pods, claim, trial).into_iter();
        own.chain(maintenance(pods, claim, trial))
    }));
    let strongest = all.iter().max_by_key(|one| one.evidence)?.clone();
    Some(Doubt {
        crashed: all.iter().flat_map(|one| one.crashed.clone()).collect(),
        claims: all.into_iter().flat_map(|one| one.claims).collect(),
        ..strongest
    })
}

#[cfg(test)]
mod tests {
    use Evidence::{Crashed, Failing, Started};
    use serde_json::json;

    use super::*;

    const CAPTURED: i64 = 1000;
    const NOW: i64 = 1200;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_millis(second * 1000)
    }

    /// A pod whose database runs since a time, is ready or unready since another, and had a run.
    fn pod(started: Option<i64>, (is_ready, since): (bool, i64), run: Option<(i64, i64)>) -> Value {
        let run = run.map(|(from, to)| json!({"startedAt": at(from), "finishedAt": at(to)}));
        let running = started.map(|since| json!({"startedAt": at(since)}));
        json!({"metadata": {"name": "db-0"},
            "spec": {"restartPolicy": "Always",
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [{"name": "db", "volumeMounts": [{"name": "v"}]}]},
            "status": {"phase": "Running",
                "conditions": [{"type": "ContainersReady", "lastTransitionTime": at(since),
                    "status": if is_ready { "True" } else { "False" }}],
                "containerStatuses": [{"name": "db", "ready": is_ready,
                    "state": {"running": running}, "lastState": {"terminated": run}}]}})
    }

    fn claim(created: i64) -> Value {
        json!({"metadata": {"name": "data", "creationTimestamp": at(created)}})
    }

    fn trial(is_suspect: bool) -> Trial<'static> {
        Trial {
            manifests: &[],
            proofs: Proofs::new(),
            runs: true,
            captured_at: at(CAPTURED),
            suspects: is_suspect.then(|| "data".to_owned()).into_iter().collect(),
            crashed: BTreeMap::new(),
            started: BTreeSet::new(),
            is_accepted: false,
            ready_seconds: READY_SECONDS,
            now: at(NOW),
        }
    }

    fn verdict(pods: &[Value], created: i64, is_suspect: bool) -> Option<Evidence> {
        judge(pods, &[&claim(created)], &trial(is_suspect)).map(|doubt| doubt.evidence)
    }

    #[test]
    fn only_the_workload_that_has_crashed_can_prove_the_data() {
        let of = |workload: &str, hash: &str, mut pod: Value| {
            pod["metadata"]["ownerReferences"] = json!([{"name": format!("{workload}-{hash}")}]);
            pod["metadata"]["labels"] = json!({"pod-template-hash": hash});
            pod
        };
        let ready = || pod(Some(1100), (true, 1101), None);
        let crashing = of("db", "a1", pod(None, (false, 1190), Some((1180, 1190))));
        let pods = [of("shell", "b2", ready()), crashing];
        let trial = Trial {
            crashed: judge(&pods, &[&claim(0)], &trial(false)).unwrap().crashed,
            ..trial(true)
        };
        let doubt = judge(&pods[..1], &[&claim(0)], &trial).unwrap();
        assert!(
            doubt.message.starts_with("no container `db/db` has"),
            "{doubt:?}"
        );
        assert_eq!(doubt.crashed, trial.crashed);
        assert_eq!(
            judge(&[of("db", "c3", ready())], &[&claim(0)], &trial),
            None
        );
    }

    #[test]
    fn a_command_that_only_waits_proves_nothing_after_a_crash() {
        let with = |mut pod: Value, command: &Value| {
            pod["spec"]["containers"][0]["command"] = command.clone();
            [pod]
        };
        let verdict = |before: &Value, after: &Value| {
            let crashing = with(pod(None, (false, 1190), Some((1180, 1190))), before);
            let trial = Trial {
                crashed: judge(&crashing, &[&claim(0)], &trial(false))?.crashed,
                ..trial(true)
            };
            let [ready] = with(pod(Some(1100), (true, 1101), None), after);
            let mut sidecar = pod(Some(1100), (true, 1101), None);
            sidecar["spec"]["containers"][0]["name"] = "backup".into();
            sidecar["status"]["containerStatuses"][0]["name"] = "backup".into();
            let ready = [ready, sidecar];
            judge(&ready, &[&claim(0)], &trial).map(|doubt| doubt.evidence)
        };
        let database = json!(["sh", "-c", "sleep 5; exec postgres"]);
        for asleep in [
            json!(["/bin/sleep", "infinity"]),
            json!(["tail", "-f", "/dev/null"]),
            json!(["bash", "-c", "trap : TERM INT; sleep infinity & wait"]),
            json!(["sh", "-c", "while true; do sleep 30; done\n"]),
        ] {
            assert_eq!(verdict(&database, &asleep), Some(Failing), "{asleep}");
            assert_eq!(verdict(&asleep, &asleep), None, "{asleep}");
        }
        assert_eq!(verdict(&database, &database), None);
    }

    #[test]
    fn a_pod_that_is_deleted_before_it_is_ready_has_proven_nothing() {
        let trial = Trial {
            started: ["data".to_owned()].into(),
            ..trial(false)
        };
        let evidence = |pods: &[Value]| judge(pods, &[&claim(0)], &trial).map(|one| one.evidence);
        assert_eq!(evidence(&[]), Some(Started));
        assert_eq!(evidence(&[pod(None, (false, 1190), None)]), Some(Started));
        assert_eq!(evidence(&[pod(Some(1100), (true, 1101), None)]), None);
    }

    #[test]
    fn a_container_has_to_stay_ready_after_each_start() {
        for (started, ready, run, expected) in [
            (Some(1), (true, 2), None, None),
            (Some(1), (false, 1), None, None),
            (Some(1), (false, 1190), None, Some(Started)),
            (Some(1100), (true, 1171), None, Some(Started)),
            (Some(1100), (true, 1170), None, None),
            (Some(1070), (false, 1070), None, Some(Failing)),
            (None, (false, 1190), None, None),
            (None, (false, 1190), Some((1, 1190)), Some(Crashed)),
            (Some(1190), (true, 1191), Some((1, 1189)), Some(Crashed)),
            (Some(1100), (true, 1101), Some((1, 1099)), None),
            (Some(1190), (true, 1191), Some((1160, 1180)), Some(Failing)),
        ] {
            let found = verdict(&[pod(started, ready, run)], 0, false);
            assert_eq!(found, expected, "{started:?} {ready:?} {run:?}");
        }
    }

    #[test]
    fn jobs_readers_and_new_replicas_prove_nothing_against_the_data() {
        let crashing = pod(None, (false, 1190), Some((1180, 1190)));
        assert_eq!(
            verdict(std::slice::from_ref(&crashing), 0, false),
            Some(Failing)
        );
        assert_eq!(verdict(std::slice::from_ref(&crashing), 1100, false), None);
        let (mut job, mut reader) = (crashing.clone(), crashing);
        job["spec"]["restartPolicy"] = "OnFailure".into();
        reader["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = true.into();
        assert_eq!(verdict(&[job, reader], 0, false), None);
    }

    /// The workload of [`pod`], as a manifest of this kind.
    fn workload(kind: &str) -> Value {
        let spec = &pod(None, (false, 0), None)["spec"];
        let version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
        let mut manifest = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "db"},
            "spec": {"template": {"spec": spec}}});
        if kind == "Job" {
            manifest["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
        }
        manifest
    }

    fn owned(mut pod: Value) -> Value {
        pod["metadata"]["ownerReferences"] = json!([{"name": "db"}]);
        pod
    }

    /// The pod of a Job that writes the claim, and has failed at `end`.
    fn job(start: i64, end: Option<i64>) -> Value {
        let mut pod = pod(Some(start), (true, start), None);
        pod["metadata"] = json!({"name": "upgrade", "creationTimestamp": at(start)});
        pod["spec"]["restartPolicy"] = "Never".into();
        if let Some(end) = end {
            pod["status"] = json!({"phase": "Failed",
                "containerStatuses": [{"state": {"terminated": {"finishedAt": at(end)}}}]});
        }
        pod
    }

    #[test]
    fn a_job_puts_the_data_in_doubt_only_while_its_workload_is_not_ready() {
        let ready = |since| owned(pod(Some(since), (true, since), None));
        let (mut reader, mut shell) = (job(1050, None), job(1050, None));
        reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = true.into();
        shell["spec"]["restartPolicy"] = "Always".into();
        for (kind, pods, expected) in [
            ("Deployment", vec![], None),
            ("Deployment", vec![job(1050, None)], Some(Failing)),
            ("Deployment", vec![job(1050, Some(1060))], Some(Failing)),
            ("Deployment", vec![shell], Some(Failing)),
            ("Deployment", vec![reader], None),
            ("Deployment", vec![job(900, Some(950))], None),
            ("Deployment", vec![job(1050, None), ready(1)], None),
            (
                "Deployment",
                vec![job(1050, Some(1060)), ready(1190)],
                Some(Crashed),
            ),
            ("Deployment", vec![job(1050, Some(1060)), ready(1100)], None),
            (
                "Deployment",
                vec![job(1195, None), ready(1190)],
                Some(Started),
            ),
            ("Job", vec![job(1050, Some(1060))], None),
        ] {
            let trial = Trial {
                manifests: &[workload(kind)],
                ..trial(false)
            };
            let found = judge(&pods, &[&claim(0)], &trial);
            assert_eq!(found.map(|one| one.evidence), expected, "{kind} {pods:?}");
        }
    }

    #[test]
    fn the_doubt_outlasts_the_job_until_the_workload_of_the_claim_has_stayed_ready() {
        let mut set = workload("StatefulSet");
        set["spec"]["template"]["spec"]["volumes"].take();
        set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "v"}}]);
        assert_eq!(workloads(&[set.clone()], "v-db-0"), [("db", true)]);
        assert_eq!(workloads(&[set], "data"), []);
        let first = Trial {
            manifests: &[workload("Deployment")],
            ..trial(false)
        };
        let doubt = judge(&[job(1050, Some(1060))], &[&claim(0)], &first).unwrap();
        assert!(
            doubt
                .message
                .starts_with("pod `upgrade` has mounted claim `data` while `db`")
        );
        let later = Trial {
            suspects: doubt.claims,
            crashed: doubt.crashed,
            ..first
        };
        let evidence = |pods: &[Value]| judge(pods, &[&claim(0)], &later).map(|one| one.evidence);
        let ready = pod(Some(1100), (true, 1101), None);
        assert_eq!(evidence(&[]), Some(Failing));
        assert_eq!(evidence(std::slice::from_ref(&ready)), Some(Failing));
        assert_eq!(evidence(&[owned(ready)]), None);
    }

    #[test]
    fn a_job_that_a_new_process_has_not_seen_holds_the_capture_of_a_stopped_workload() {
        let both = [workload("Deployment"), workload("Job")];
        assert!(!has_maintenance(&both[..1], "data") && !has_maintenance(&both[1..], "data"));
        assert!(has_maintenance(&both, "data") && !has_maintenance(&both, "other"));
        let trial = Trial {
            manifests: &both,
            started: ["data".to_owned()].into(),
            ..trial(false)
        };
        assert!(judge(&[], &[&claim(0)], &trial).is_some());
        let ready = owned(pod(Some(1), (true, 2), None));
        assert_eq!(judge(&[ready], &[&claim(0)], &trial), None);
    }

    #[test]
    fn the_site_remembers_until_when_a_stopped_or_removed_workload_was_ready() {
        let (claims, manifests) = ([&claim(0)], [workload("Deployment")]);
        let mut trial = Trial {
            manifests: &manifests,
            now: at(1100),
            ..trial(false)
        };
        note_proofs(&[owned(pod(Some(1), (true, 2), None))], &claims, &mut trial);
        trial.now = at(NOW);
        for manifests in [&manifests[..], &[]] {
            trial.manifests = manifests;
            note_proofs(&[], &claims, &mut trial);
            assert_eq!(judge(&[job(1050, Some(1060))], &claims, &trial), None);
            assert!(judge(&[job(1150, Some(1160))], &claims, &trial).is_some());
        }
        trial.is_accepted = true;
        note_proofs(&[], &claims, &mut trial);
        assert_eq!(judge(&[job(1150, Some(1160))], &claims, &trial), None);
    }

    #[test]
    fn a_crash_outlasts_its_pod_until_another_one_has_stayed_ready() {
        assert_eq!(verdict(&[], 0, false), None);
        assert_eq!(verdict(&[], 0, true), Some(Failing));
        assert_eq!(
            verdict(&[pod(None, (false, 1190), None)], 0, true),
            Some(Crashed)
        );
        assert_eq!(
            verdict(&[pod(Some(1100), (true, 1101), None)], 0, true),
            None
        );
    }
}
