//! The stored record of a decision, with its id and within its size.

use krake_model::decision::{DECISION_BYTES_MAX, DecisionRecord};
use krake_model::time::Timestamp;

use super::{Choice, Judged, Problem, gains};

pub(crate) fn record_of(
    problem: &Problem,
    choice: &Choice,
    judged: Vec<Judged<'_>>,
) -> DecisionRecord {
    let mut record = DecisionRecord {
        id: String::new(),
        app: problem.app.clone(),
        uid: problem.uid,
        slot: None,
        generation: problem.generation,
        decided_at: problem.now,
        decided_by: problem.decided_by.clone(),
        trigger: problem.trigger,
        outcome: choice.outcome,
        chosen: choice.chosen.clone(),
        previous: problem.current.clone(),
        reason: choice.reason.clone(),
        weights: problem.policy.weights.clone(),
        stickiness: problem.policy.stickiness,
        min_gains: gains::minimums(problem),
        needs: problem.needs.resources,
        required_kinds: problem.needs.kinds.iter().cloned().collect(),
        candidates: judged.into_iter().map(|entry| entry.candidate).collect(),
    };
    record.id = identify(&record);
    shorten(&mut record);
    record
}

/// Computes the record's id from its content. The time of the decision and the age of reports do
/// not count, so that equal inputs give equal ids.
fn identify(record: &DecisionRecord) -> String {
    let mut bare = record.clone();
    bare.decided_at = Timestamp::from_millis(0);
    for candidate in &mut bare.candidates {
        candidate.report_age_ms = 0;
    }
    let json = serde_json::to_vec(&bare).unwrap_or_default();
    let hash = blake3::hash(&json).to_hex();
    format!("d-{}", &hash[..8])
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Shortens the record to [`DECISION_BYTES_MAX`].
///
/// First the worst candidates lose their terms and all but one rejection, then they are removed.
/// The chosen site always stays complete. Each candidate is measured on its own, because there may
/// be a thousand of them.
fn shorten(record: &mut DecisionRecord) {
    /// These candidates keep all details as long as the record has room.
    const BEST: usize = 10;
    let mut bytes = json_bytes(record);
    let chosen = record.chosen.as_ref();
    let worst = record.candidates.iter_mut().skip(BEST).rev();
    for candidate in worst.filter(|candidate| Some(&candidate.target) != chosen) {
        if bytes <= DECISION_BYTES_MAX {
            return;
        }
        bytes -= json_bytes(candidate);
        candidate.terms.clear();
        candidate.rejections.truncate(1);
        bytes += json_bytes(candidate);
    }
    let mut left = record.candidates.len();
    while bytes > DECISION_BYTES_MAX && left > 1 {
        left -= 1;
        if Some(&record.candidates[left].target) != chosen {
            // The comma after the candidate counts, too.
            bytes -= json_bytes(&record.candidates.remove(left)) + 1;
        }
    }
}
