//! Applications that have started without their data, and how their users confirm that.

use std::collections::BTreeMap;

use crate::keys::{CONFIRMED_CAPTURE, CONFIRMED_LOSS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::decision::Target;
use crate::{Timestamp, Viewed as _};

/// One start of an application without its data: an entry of `status.losses`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Loss {
    /// Identifies it. No other loss of the application has the same id.
    pub id: String,
    /// The backend that had the data.
    pub data_at: Target,
    /// The backend at which the application began with empty volumes.
    pub empty_at: Target,
    /// The ids of the volumes that new ones have replaced at the same backend, by claim.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, String>,
}

/// The volumes with which an application was last seen: `status.data`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenData {
    /// The backend that has them.
    pub at: Target,
    /// Their ids, by claim.
    pub volumes: BTreeMap<String, String>,
}

/// The merge patch that confirms the losses and holds which an Application shows, and no later one.
/// `None` if it shows none.
pub fn confirmation(app: &Value) -> Option<Value> {
    /// How many earlier confirmations stay. A loss that follows from kept volumes needs its own.
    const EARLIER_MAX: usize = 16;
    let losses = app["status"]["losses"].as_array().into_iter().flatten();
    let mut ids: Vec<&str> = losses.filter_map(|loss| loss["id"].as_str()).collect();
    ids.extend(holds(app));
    ids.first()?;
    let earlier = confirmed(app);
    ids.extend(earlier.iter().take(EARLIER_MAX).map(String::as_str));
    Some(json!({"metadata": {"annotations": {CONFIRMED_LOSS: ids.join(",")}}}))
}

/// The ids of the holds with which the standby of an Application waits for proven data.
pub fn holds(app: &Value) -> Vec<&str> {
    let ids = app["status"]["standby"]["holds"].as_array().into_iter();
    ids.flatten().filter_map(Value::as_str).collect()
}

/// The capture that the user has named for the present pin of an Application.
pub fn confirmed_capture(app: &Value) -> Option<Timestamp> {
    let text = app.view().annotation(CONFIRMED_CAPTURE)?;
    let (capture, request) = text.split_once(' ')?;
    let is_current = app["spec"]["placement"]["pin"]["requestedAt"] == request;
    serde_json::from_value(capture.into())
        .ok()
        .filter(|_| is_current)
}

/// Says that these Jobs, each with its kind and name, do not run on empty volumes.
pub fn left_out(jobs: &[impl AsRef<str>]) -> String {
    /// The most Jobs that the text names.
    const NAMED_MAX: usize = 10;
    let mut names = Vec::from_iter(jobs.iter().take(NAMED_MAX).map(AsRef::as_ref)).join(", ");
    if jobs.len() > NAMED_MAX {
        names += &format!(" and {} more", jobs.len() - NAMED_MAX);
    }
    format!(
        "The empty start leaves out Jobs that have ended: {names}. Create them anew if the empty volumes need them"
    )
}

/// Whether the standby of an Application may have the only data.
pub fn looks_lost(app: &Value) -> bool {
    let mut conditions = app.view().conditions().iter();
    conditions.any(|one| one["reason"] == crate::condition::Reason::DataLooksLost)
}

/// The ids of the losses that the user of an Application has confirmed.
pub fn confirmed(app: &Value) -> Vec<String> {
    let ids = app.view().annotation(CONFIRMED_LOSS);
    let ids = ids.into_iter().flat_map(|ids| ids.split(','));
    ids.map(|id| id.trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_names_the_losses_that_are_shown() {
        assert_eq!(confirmation(&json!({"status": {}})), None);
        let app = json!({"status": {"losses": [{"id": "a"}, {"id": "b"}]}});
        assert_eq!(confirmed(&confirmation(&app).unwrap()), ["a", "b"]);
        let app = json!({"status": {"standby": {"holds": ["c"]}}});
        assert_eq!(confirmed(&confirmation(&app).unwrap()), ["c"]);
    }

    #[test]
    fn a_named_capture_counts_only_for_its_own_request() {
        let at = Timestamp::from_millis(1500);
        for (request, expected) in [("first", Some(at)), ("second", None)] {
            let app = json!({"metadata": {"annotations": {CONFIRMED_CAPTURE: format!("{at} first")}},
                "spec": {"placement": {"pin": {"requestedAt": request}}}});
            assert_eq!(confirmed_capture(&app), expected);
        }
    }
}
