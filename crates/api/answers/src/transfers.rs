//! Describes moves with data and standbys, in the same words for all commands and the dashboard.

use krake_model::condition::{ConditionType, Reason};
use krake_model::transfer::{Stage, StandbyStatus, TransferStatus};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::list;
use serde::Deserialize as _;
use serde_json::Value;

/// A number of bytes, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|(_, shift)| bytes >> shift > 0) {
        Some((unit, shift)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

/// A number of seconds in its two largest units, such as `3m20s`.
pub fn span(seconds: u64) -> String {
    let (large, small) = match seconds {
        0..60 => return format!("{seconds}s"),
        60..3600 => ((seconds / 60, 'm'), (seconds % 60, 's')),
        _ => ((seconds / 3600, 'h'), (seconds / 60 % 60, 'm')),
    };
    match small {
        (0, _) => format!("{}{}", large.0, large.1),
        _ => format!("{}{}{}{}", large.0, large.1, small.0, small.1),
    }
}

/// The move with data of an Application, if one is under way.
pub fn transfer_of(app: &Value) -> Option<TransferStatus> {
    TransferStatus::deserialize(app["status"].get("transfer")?).ok()
}

/// The standby of an Application.
pub fn standby_of(app: &Value) -> Option<StandbyStatus> {
    StandbyStatus::deserialize(app["status"].get("standby")?).ok()
}

fn unmet(app: &Value, kind: ConditionType) -> Option<&Value> {
    kind.of(app).filter(|one| one["status"] == "False")
}

/// The message of the condition `DataMoved`, if it has this reason for the newest spec.
fn unmoved(app: &Value, reason: Reason) -> Option<&str> {
    let condition = unmet(app, ConditionType::DataMoved).filter(|one| one["reason"] == reason)?;
    let observed = [condition, &app["status"]].map(|part| part["observedGeneration"].as_i64());
    let observed = observed[0].or(observed[1]).unwrap_or(i64::MAX);
    let is_current = Some(observed) >= app.view().generation();
    condition["message"].as_str().filter(|_| is_current)
}

/// Why the move with data of an Application was given up, or cannot begin.
pub fn failure(app: &Value) -> Option<&str> {
    unmoved(app, Reason::CopyFailed)
}

/// Why `migration.maxDowntime` keeps an Application from being stopped for its move.
pub fn too_slow(app: &Value) -> Option<&str> {
    unmoved(app, Reason::DowntimeTooLong)
}

/// Why the standby of an Application is missing, or about to be too old.
pub fn standby_trouble(app: &Value) -> Option<&str> {
    unmet(app, ConditionType::StandbyCurrent)?["message"].as_str()
}

/// The objects that are not ready, if none of them was ready before the last move either.
pub fn excused(app: &Value) -> Option<String> {
    let all = list(&app["status"], "unready")
        .iter()
        .filter(|one| one["state"] != "Running");
    let names: Option<Vec<&str>> = all
        .map(|one| one["name"].as_str().filter(|_| one["isExcused"] == true))
        .collect();
    names
        .filter(|names| !names.is_empty() && transfer_of(app).is_none())
        .map(|names| names.join(", "))
}

/// What a transfer does now, and what holds it up.
pub fn activity(transfer: &TransferStatus) -> String {
    let TransferStatus { from, to, .. } = transfer;
    let doing = match transfer.stage {
        Stage::Standby | Stage::Precopy => format!("copying its volumes from {from} to {to}"),
        Stage::Stopping => format!("stopping at {from}"),
        Stage::Final => format!("stopped, copying the rest to {to}"),
        Stage::Fencing => format!("waiting until it has stopped at {from}"),
        Stage::Promoting => format!("preparing its standby at {to}"),
        Stage::Committed => format!("its volumes are at {to}"),
    };
    match &transfer.message {
        Some(message) => format!("{doing} ({message})"),
        None => doing,
    }
}

/// The bytes, the rate, the time left and the expected downtime. Empty while nothing is copied.
pub fn numbers(transfer: &TransferStatus) -> String {
    let progress = &transfer.progress;
    if !matches!(transfer.stage, Stage::Precopy | Stage::Final) || progress.total_bytes == 0 {
        return String::new();
    }
    let (done, total) = (size(progress.done_bytes), size(progress.total_bytes));
    let pass = progress.passes.saturating_add(1);
    let mut parts = vec![format!("pass {pass}, {done} of {total}")];
    if let Some(left) = progress.seconds_left() {
        let rate = size(progress.bytes_per_second);
        parts.push(format!("{rate}/s, {} left", span(left)));
    }
    if let Some(millis) = progress.last_pass_millis {
        let time = span(millis.div_ceil(1000));
        parts.push(format!("expected downtime {time} plus its restart"));
    }
    parts.join(", ")
}

/// The activity and the numbers of a transfer.
pub fn line(transfer: &TransferStatus) -> String {
    match numbers(transfer).as_str() {
        "" => activity(transfer),
        numbers => format!("{}: {numbers}", activity(transfer)),
    }
}

/// The site, the size and the age of a standby.
fn standby_line(standby: &StandbyStatus, now: Timestamp) -> String {
    let Some(at) = standby.captured_at else {
        return format!("at {}, its first copy is not complete", standby.site);
    };
    let pause = standby
        .last_pause_millis
        .map(|millis| format!(", last pause {millis}ms"));
    let pause = pause.unwrap_or_default();
    format!(
        "at {}, {} from {}, {} old (maxLoss: {}){pause}",
        standby.site,
        size(standby.bytes),
        at.to_seconds_string(),
        span(now.millis_since(at) / 1000),
        span(standby.max_loss_seconds)
    )
}

/// The move, the standby and the origin of the data of an Application, each with a heading.
pub fn facts(app: &Value, now: Timestamp) -> Vec<(&'static str, String)> {
    let from = app.app_view().data_from().unwrap_or_default();
    let facts = [
        transfer_of(app).map(|one| ("move", line(&one))),
        standby_of(app).map(|one| ("standby", standby_line(&one, now))),
        from.map(|at| {
            (
                "data",
                format!(
                    "it has started from its standby of {}",
                    at.to_seconds_string()
                ),
            )
        }),
    ];
    facts.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_transfer_shows_only_the_numbers_that_are_known() {
        let shown = |progress: Value| {
            let transfer =
                json!({"from": "oslo", "to": "lund", "stage": "Precopy", "progress": progress});
            line(&transfer_of(&json!({"status": {"transfer": transfer}})).unwrap())
        };
        assert_eq!(shown(json!({})), "copying its volumes from oslo to lund");
        assert!(shown(json!({"totalBytes": 9})).ends_with(": pass 1, 0 B of 9 B"));
        assert_eq!(
            shown(
                json!({"passes": 1, "totalBytes": 3 << 29, "doneBytes": 1 << 29, "bytesPerSecond": 8 << 20, "lastPassMillis": 2100})
            ),
            "copying its volumes from oslo to lund: pass 2, 512.0 MiB of 1.5 GiB, 8.0 MiB/s, 2m8s left, expected downtime 3s plus its restart"
        );
        assert_eq!([0, 900, 3661].map(span), ["0s", "15m", "1h1m"]);
    }

    #[test]
    fn the_failure_of_an_earlier_request_does_not_count() {
        let failed = json!({"type": "DataMoved", "status": "False", "reason": "CopyFailed", "message": "no room"});
        let mut app = json!({"metadata": {"generation": 2}, "status": {"observedGeneration": 2, "conditions": [failed]}});
        assert_eq!((failure(&app), too_slow(&app)), (Some("no room"), None));
        app["metadata"]["generation"] = 3.into();
        assert_eq!(failure(&app), None);
    }
}
