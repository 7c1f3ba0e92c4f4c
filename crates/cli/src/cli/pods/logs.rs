//! `logs`: the logs of an application's pods, across moves and failovers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use krake_answers::failures::{INDEX_LABEL, failed_container};
use krake_model::Viewed as _;
use krake_model::condition::Reason;
use krake_workload::list;
use krake_workload::requests::is_sidecar;
use serde_json::Value;

use super::{Choice, Pod};
use crate::cli::args::duration;
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;

/// Time between two looks for new pods.
const LOOK: Duration = Duration::from_secs(2);
/// The most pods whose logs are followed.
const FOLLOWED_MAX: usize = 32;
/// A line that is longer than this, in bytes, is printed in parts.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// Arguments of `logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// The pods.
    #[command(flatten)]
    pub(crate) choice: Choice,
    /// The container [default: the first of each pod]
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Keep printing, also the logs of new pods when the application moves
    #[arg(short, long)]
    follow: bool,
    /// Only failed pods, and by default the container that has failed. Leaves out the indexes of a
    /// Job that have succeeded in another attempt
    #[arg(long, conflicts_with = "follow")]
    failed: bool,
    /// Only so many lines from the end of each log
    #[arg(long, value_name = "N")]
    tail: Option<u64>,
    /// Only lines that are not older than this, such as 5m
    #[arg(long, value_parser = duration, value_name = "TIME")]
    since: Option<Duration>,
    /// The log of the container before its last restart
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
    /// Print the time of each line
    #[arg(long)]
    timestamps: bool,
}

/// How far the log of a pod has been printed.
#[derive(Debug, Default)]
struct Position {
    /// The time of the last line.
    last: Option<Timestamp>,
    /// The error that was shown last.
    told: String,
    /// Whether the container had ended for good when its log was last read.
    is_final: bool,
}

impl LogsArgs {
    /// The state of the container, if it is one that runs before the others.
    fn init_state<'a>(&self, pod: &'a Pod) -> Option<&'a Value> {
        let mut statuses = list(&pod.0["status"], "initContainerStatuses").iter();
        statuses.find(|status| {
            self.container
                .as_ref()
                .is_some_and(|name| status["name"] == **name)
        })
    }

    /// Whether the container has a log.
    fn has_begun(&self, pod: &Pod) -> bool {
        self.init_state(pod)
            .map_or(pod.text("/status/phase") != "Pending", |status| {
                status["state"]["waiting"].is_null() || !status["lastState"]["terminated"].is_null()
            })
    }

    /// Whether the container will write no more.
    fn has_ended(&self, pod: &Pod) -> bool {
        let is_sidecar = |status: &Value| {
            list(&pod.0["spec"], "initContainers")
                .iter()
                .any(|one| one["name"] == status["name"] && is_sidecar(one))
        };
        matches!(pod.text("/status/phase"), "Succeeded" | "Failed")
            || self.init_state(pod).is_some_and(|status| {
                status["state"]["terminated"]["exitCode"] == 0 && !is_sidecar(status)
            })
    }

    /// Whether no further pods are to be expected, now that all of `pods` have ended.
    async fn is_over(&self, session: &Session, pods: &[Pod]) -> bool {
        let (namespace, app) = self.choice.names(session);
        let path = crate::client::Resource::applications().object(namespace, app);
        let is_narrow =
            self.choice.pod.is_some() || pods.iter().any(|pod| self.init_state(pod).is_some());
        let mut found = session.client.get(&path).await;
        if let Some(path) = self.choice.job_path(session).filter(|_| found.is_err()) {
            found = session.client.get(&path).await;
        }
        match found {
            Err(error) => error.is_not_found() && self.choice.release(session).await.is_none(),
            Ok(job) if job["kind"] == "Job" => krake_workload::shipped::has_ended(&job),
            Ok(_) if pods.is_empty() => false,
            Ok(app) => {
                let mut conditions = app.view().conditions().iter();
                let is_job = |pod: &Pod| pod.text("/metadata/ownerReferences/0/kind") == "Job";
                let has_failed = app["status"]["phase"] == "Degraded" && pods.iter().all(is_job);
                is_narrow || has_failed || conditions.any(|one| one["reason"] == Reason::Completed)
            }
        }
    }

    fn path(&self, pod: &Pod, last: Option<Timestamp>, is_new: bool) -> String {
        let failed = failed_container(&pod.0).filter(|_| self.failed);
        let failed = failed.and_then(|status| status["name"].as_str());
        let container = pod.container(self.container.as_deref().or(failed));
        let (follow, previous) = (self.follow, self.previous);
        let mut path = format!(
            "{}?container={container}&timestamps=true&follow={follow}&previous={previous}",
            pod.path("log")
        );
        match last {
            Some(last) => path.push_str(&format!("&sinceTime={last:.0}")),
            None if is_new => {}
            None => {
                path.extend(self.tail.map(|lines| format!("&tailLines={lines}")));
                path.extend(
                    self.since
                        .map(|time| format!("&sinceSeconds={}", time.as_secs().max(1))),
                );
            }
        }
        path
    }

    /// Prints the log of a pod from after `position` on.
    async fn print(
        &self,
        session: &Session,
        pod: &Pod,
        prefix: &str,
        position: &mut Position,
        is_new: bool,
    ) -> Outcome {
        let mut log = session
            .client
            .stream(&self.path(pod, position.last, is_new))
            .await?;
        let (mut rest, printed) = (Vec::new(), position.last);
        let mut print = |line: &[u8]| {
            let line = String::from_utf8_lossy(line);
            let (time, text) = line.split_once(' ').unwrap_or(("", &line));
            let (time, text) = time
                .parse()
                .map_or((None, &*line), |time| (Some(time), text));
            // A request names whole seconds, so some lines come again.
            if time.is_some() && time <= printed {
                return Ok(());
            }
            position.last = time.or(position.last);
            session.ui.log(&format!(
                "{prefix}{}",
                if self.timestamps { &line } else { text }
            ))
        };
        while let Some(part) = log.next().await? {
            for piece in part.split_inclusive(|byte| *byte == b'\n') {
                rest.extend_from_slice(piece);
                if piece.ends_with(b"\n") || rest.len() > LINE_BYTES_MAX {
                    print(&std::mem::take(&mut rest))?;
                }
            }
        }
        if rest.is_empty() {
            Ok(())
        } else {
            print(&rest)
        }
    }
}

/// Keeps the failed pods, except those of indexes that have succeeded in another attempt.
fn retain_failed(pods: &mut Vec<Pod>) {
    let index = |pod: &Pod| {
        let labels = ["job-name", INDEX_LABEL].map(|key| pod.0.view().label(key));
        Some(format!("{}/{}", labels[0]?, labels[1]?))
    };
    let has_phase = |pod: &Pod, phase: &str| pod.text("/status/phase") == phase;
    let succeeded = pods.iter().filter(|pod| has_phase(pod, "Succeeded"));
    let succeeded: BTreeSet<String> = succeeded.filter_map(index).collect();
    pods.retain(|pod| {
        has_phase(pod, "Failed") && index(pod).is_none_or(|index| !succeeded.contains(&index))
    });
}

/// Runs the command.
///
/// # Errors
/// When the application has no pods, a node refuses, or none answers.
pub async fn run(session: &Session, arguments: &LogsArgs) -> Outcome {
    let mut pods = arguments.choice.all(session).await?;
    if pods.is_empty() {
        return Err(arguments.choice.none(session, "such pod").await);
    }
    if arguments.failed {
        retain_failed(&mut pods);
        if pods.is_empty() {
            let problem = format!("{} has no failed pod", arguments.choice.app);
            let report = Report::new(Exit::NotFound, "no-pod", problem);
            return Err(report
                .help("leave out --failed to read its other pods")
                .into());
        }
    }
    let is_named = pods.len() > 1;
    let prefix = |pod: &Pod| {
        if is_named {
            format!("[{}] ", pod.name())
        } else {
            String::new()
        }
    };
    if arguments.follow {
        return follow(session, arguments, pods, prefix).await;
    }
    let mut result = Ok(());
    for pod in &pods {
        let printed = arguments
            .print(session, pod, &prefix(pod), &mut Position::default(), false)
            .await;
        // The old pod of a move or a failover may have ended since the list was read.
        let is_gone = printed
            .as_ref()
            .is_err_and(|failure| failure.exit == Exit::NotFound);
        if !is_gone || pod.name() == pods[0].name() {
            result = result.and(printed);
        }
    }
    result
}

async fn follow(
    session: &Session,
    arguments: &LogsArgs,
    mut pods: Vec<Pod>,
    prefix: impl Fn(&Pod) -> String,
) -> Outcome {
    let uid = |pod: &Pod| pod.text("/metadata/uid").to_owned();
    let first: Vec<String> = pods.iter().map(uid).collect();
    // By UID. `None` while the log is being printed.
    let mut positions = BTreeMap::<String, Option<Position>>::new();
    let mut printing = FuturesUnordered::new();
    loop {
        positions.retain(|known, position| {
            position.is_none() || pods.iter().any(|pod| uid(pod) == *known)
        });
        for pod in pods.iter().take(FOLLOWED_MAX) {
            let (is_new, is_known) = (
                !first.contains(&uid(pod)),
                positions.contains_key(&uid(pod)),
            );
            let is_final =
                |position: &Option<Position>| position.as_ref().is_some_and(|one| one.is_final);
            if positions.get(&uid(pod)).is_some_and(is_final) || !arguments.has_begun(pod) {
                continue;
            }
            if is_new && !is_known {
                let site = pod.text("/metadata/labels/krake.dev~1site");
                session
                    .ui
                    .note(&format!("following {} at {site}", pod.name()));
            }
            let Some(mut position) = positions
                .entry(uid(pod))
                .or_insert(Some(Position::default()))
                .take()
            else {
                continue;
            };
            let (pod, prefix) = (pod.clone(), prefix(pod));
            printing.push(async move {
                let ended = arguments
                    .print(session, &pod, &prefix, &mut position, is_new)
                    .await;
                let is_cut = ended
                    .as_ref()
                    .is_err_and(|failure| failure.exit == Exit::Unreachable);
                position.is_final = arguments.has_ended(&pod) && !is_cut;
                (pod, position, ended)
            });
        }
        let mut look = std::pin::pin!(async {
            tokio::time::sleep(LOOK).await;
            arguments.choice.all(session).await
        });
        let found = loop {
            let (pod, mut position, ended) = tokio::select! {
                found = &mut look => break found,
                Some(ended) = printing.next() => ended,
            };
            match ended {
                Err(failure) if matches!(failure.exit, Exit::Denied | Exit::BrokenPipe) => {
                    return Err(failure);
                }
                // The next look finds out whether the pod is still there.
                Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::NotFound) => {}
                Err(failure) => {
                    let why = failure
                        .reports
                        .first()
                        .map(|report| report.message.clone())
                        .unwrap_or_default();
                    if position.told != why {
                        session.ui.note(&format!("{}: {why}", pod.name()));
                        position.told = why;
                    }
                }
                Ok(()) => {}
            }
            positions.insert(uid(&pod), Some(position));
            if are_final(&pods, &positions) && arguments.is_over(session, &pods).await {
                return Ok(());
            }
        };
        pods = found?;
        if printing.is_empty()
            && are_final(&pods, &positions)
            && arguments.is_over(session, &pods).await
        {
            return Ok(());
        }
    }
}

/// Whether the whole logs of all pods that are followed have been printed.
fn are_final(pods: &[Pod], positions: &BTreeMap<String, Option<Position>>) -> bool {
    pods.iter().take(FOLLOWED_MAX).all(|pod| {
        let position = positions.get(pod.text("/metadata/uid"));
        position
            .and_then(Option::as_ref)
            .is_some_and(|position| position.is_final)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_attempt_of_an_index_that_has_succeeded_is_left_out() {
        let pods = [
            ("retried", Some("0"), "Failed"),
            ("done", Some("0"), "Succeeded"),
            ("broken", Some("1"), "Failed"),
            ("busy", Some("2"), "Running"),
            ("plain", None, "Failed"),
        ];
        let mut pods = Vec::from(pods.map(|(name, index, phase)| {
            let labels = json!({"job-name": "sweep", INDEX_LABEL: index});
            Pod(json!({"metadata": {"name": name, "labels": labels}, "status": {"phase": phase}}))
        }));
        retain_failed(&mut pods);
        assert!(pods.iter().map(Pod::name).eq(["broken", "plain"]));
    }
}
