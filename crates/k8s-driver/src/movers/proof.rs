//! Whether the data in the volumes has proven itself, so that it may replace the standby's capture.
//!
//! Files do not show damage, but the application does: it crashes, or does not become ready. So
//! after each start or crash, its containers have to stay ready for a while.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::keys::ARRIVED;
use krake_model::transfer::{Doubt, Evidence};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::list;
use serde::Deserialize as _;
use serde_json::Value;

use super::volumes::users;

/// For so many seconds a container has to stay ready, unless its `minReadySeconds` is longer.
pub(crate) const READY_SECONDS: u64 = 30;
/// A container counts as failing if it is not ready so many milliseconds after its start.
const UNREADY_MILLIS: u64 = 120_000;
/// The words of a command that only waits, apart from options and numbers.
const WAITING: &str =
    "sh bash exec while true : do done sleep infinity inf wait tail null trap exit TERM INT";

/// What the containers are judged against.
pub(crate) struct Trial {
    /// The standby's capture. It has all that happened before.
    pub(crate) captured_at: Timestamp,
    /// The claims under which a container has crashed, whatever has become of its pod.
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

/// The writers of a claim. A failing Job says nothing about the data, and neither does a pod that
/// is being deleted.
fn writers<'a>(pods: &'a [Value], claim: &str) -> Vec<Writer<'a>> {
    let mut all = Vec::new();
    for pod in users(pods, |one| one == claim) {
        let writes = |mount: &Value| {
            list(&pod["spec"], "volumes").iter().any(|volume| {
                let source = &volume["persistentVolumeClaim"];
                (&volume["name"], source["claimName"].as_str()) == (&mount["name"], Some(claim))
                    && source["readOnly"] != true
                    && mount["readOnly"] != true
            })
        };
        if pod.view().is_deleted() || pod["spec"]["restartPolicy"] != "Always" {
            continue;
        }
        for (field, statuses) in [
            ("initContainers", "initContainerStatuses"),
            ("containers", "containerStatuses"),
        ] {
            let specs = list(&pod["spec"], field).iter();
            for spec in specs.filter(|one| list(one, "volumeMounts").iter().any(writes)) {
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

    /// Whether it would notice damage. It does not if it only prepares the volume, or if its
    /// command only waits, as with a chart's `diagnosticMode`.
    fn reads_data(&self) -> bool {
        let line = list(self.spec, "command")
            .iter()
            .chain(list(self.spec, "args"));
        let words = line.flat_map(|part| part.as_str().unwrap_or_default().split([' ', ';', '&']));
        let mut words = words.map(|word| word.rsplit('/').next().unwrap_or_default().trim());
        let is_option = |word: &str| {
            word.chars()
                .next()
                .is_none_or(|it| "-0123456789".contains(it))
        };
        let waits = words.clone().any(|word| ["sleep", "tail"].contains(&word))
            && words.all(|word| is_option(word) || WAITING.split(' ').any(|one| one == word));
        !waits && !self.runs_once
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

    fn is_proven(&self, trial: &Trial) -> bool {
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
    fn evidence(&self, trial: &Trial) -> Option<(Evidence, Timestamp)> {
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
fn doubts(pods: &[Value], claim: &str, trial: &Trial) -> Vec<Doubt> {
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
            true => (Evidence::Failing, "a crash"),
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
        let what = match shown.0 {
            Evidence::Started => "has not been",
            Evidence::Crashed => "has crashed, and has not been",
            Evidence::Failing => "keeps failing, and has not been",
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

/// The strongest evidence against the data of these claims, with all claims that are in doubt.
pub(crate) fn judge(pods: &[Value], claims: &[&Value], trial: &Trial) -> Option<Doubt> {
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
    let all = Vec::from_iter(names.iter().flat_map(|claim| doubts(pods, claim, trial)));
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

    fn trial(is_suspect: bool) -> Trial {
        Trial {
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
