//! The task of the movers in each stage, and the sum of their answers.

use krake_driver::BackendError;
use krake_model::transfer::{Problem, Progress, Stage, Transfer, TransferReport};
use krake_mover::control::{Status, Task};

/// What a mover has said. `None` while it starts.
pub(crate) type Answer = Result<Option<Status>, BackendError>;

/// The task in a stage, unless a receiver is promoted. `is_mounted`: a pod may write the volumes.
pub(crate) const fn task(transfer: &Transfer, is_mounted: bool) -> Task {
    match transfer.stage {
        _ if transfer.is_frozen() => Task::Wait,
        Stage::Standby | Stage::Fencing => Task::Refresh,
        Stage::Precopy if transfer.is_cold => Task::Wait,
        Stage::Precopy => Task::Precopy,
        Stage::Final if !is_mounted => Task::Final(transfer.stops),
        Stage::Stopping | Stage::Final | Stage::Promoting | Stage::Committed => Task::Wait,
    }
}

fn problem(error: &BackendError) -> Problem {
    Problem {
        message: error.message.clone(),
        is_permanent: !error.code.is_temporary(),
    }
}

/// Adds up the answers of all parts. With an `obstacle`, the site is not done whatever they say.
pub(crate) fn sum(id: &str, answers: &[Answer], obstacle: Option<BackendError>) -> TransferReport {
    let all = Vec::from_iter(answers.iter().map(|answer| match answer {
        Ok(status) => status.clone().unwrap_or_default(),
        Err(error) => Status {
            problem: Some(problem(error)),
            ..Status::default()
        },
    }));
    let parts = || all.iter().map(|status| status.progress);
    let total = |field: fn(Progress) -> u64| parts().map(field).fold(0, u64::saturating_add);
    let last_passes: Option<Vec<u64>> = parts().map(|one| one.last_pass_millis).collect();
    // A mover that does not run is often the cause of the others' problems.
    let errors = obstacle
        .iter()
        .chain(answers.iter().filter_map(|one| one.as_ref().err()));
    let problems = errors
        .map(problem)
        .chain(all.iter().filter_map(|one| one.problem.clone()));
    TransferReport {
        id: id.to_owned(),
        progress: Progress {
            passes: parts().map(|one| one.passes).min().unwrap_or(0),
            total_bytes: total(|one| one.total_bytes),
            done_bytes: total(|one| one.done_bytes),
            sent_bytes: total(|one| one.sent_bytes),
            bytes_per_second: total(|one| one.bytes_per_second),
            last_pass_millis: last_passes.and_then(|all| all.into_iter().max()),
            last_pause_millis: parts().filter_map(|one| one.last_pause_millis).max(),
        },
        alarm: all
            .iter()
            .filter_map(|one| one.alarm.clone())
            .reduce(|mut all, one| {
                all.claims.extend(one.claims);
                all
            }),
        is_done: obstacle.is_none() && !all.is_empty() && all.iter().all(|one| one.is_done),
        problem: problems.min_by_key(|problem| !problem.is_permanent),
        ..TransferReport::default()
    }
}
