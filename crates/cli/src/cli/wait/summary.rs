//! Shows the state of an object while a command waits.

use krake_answers::traffic::address_of;
use krake_answers::transfers::{activity, too_slow, transfer_of};
use krake_model::Viewed as _;
use krake_model::condition::{ConditionType, Reason};
use krake_model::transfer::Stage;
use serde_json::Value;

use super::status::{is_current, text};

/// The most copies that a progress line names.
const COPIES_MAX: usize = 5;

/// The state of an object in one line.
pub fn summary(object: &Value) -> String {
    if !is_current(object, &Value::Null) {
        return "Pending  the new spec is not processed yet".to_owned();
    }
    let phase = match text(object, "/status/phase") {
        "" => text(object, "/status/state"),
        phase => phase,
    };
    let mut line = if phase.is_empty() { "Pending" } else { phase }.to_owned();
    let copies = object["status"]["copies"].as_array();
    let mut copies: Vec<&Value> = copies.into_iter().flatten().collect();
    let more = copies.len() > COPIES_MAX;
    if more {
        copies.sort_by_key(|copy| copy["state"] == "Ready");
        copies.truncate(COPIES_MAX);
    }
    if let Some(sites) = object.app_view().ready_sites() {
        line = format!("{line}  {sites} sites");
    }
    let copies: Vec<String> = copies
        .into_iter()
        .map(|copy| {
            let role = match text(copy, "/role") {
                "active" => String::new(),
                role => format!(" ({role})"),
            };
            let (site, ready) = (text(copy, "/site"), text(copy, "/ready"));
            format!("{ready} at {site}{role}").trim().to_owned()
        })
        .chain(more.then(|| "…".to_owned()))
        .collect();
    if !copies.is_empty() {
        line.push_str("  ");
        line.push_str(&copies.join(", "));
    }
    let message = ConditionType::Ready
        .of(object)
        .or_else(|| ConditionType::Placed.of(object))
        .filter(|condition| text(condition, "/status") != "True")
        .map(|condition| text(condition, "/message"))
        .unwrap_or_default();
    let address = if phase == "Running" {
        address_of(object).unwrap_or_default()
    } else {
        ""
    };
    let wishes = ConditionType::WishesMet
        .of(object)
        .filter(|wishes| phase == "Running" && wishes["status"] == "False");
    let wishes = wishes.map_or("", |wishes| text(wishes, "/message"));
    let standby = ConditionType::StandbyCurrent
        .of(object)
        .filter(|standby| phase == "Running" && standby["status"] == "False");
    let standby = standby.map_or("", |standby| text(standby, "/message"));
    let loss = ConditionType::StartedWithoutData
        .of(object)
        .map_or("", |_| "started without its data");
    let copying = ConditionType::DataMoved
        .of(object)
        .filter(|moved| moved["reason"] == Reason::Copying);
    let (message, transfer) = match transfer_of(object) {
        Some(one) if one.stage == Stage::Precopy => (message, activity(&one)),
        // The transfer is the reason why the application is not ready.
        Some(one) => ("", activity(&one)),
        None => (
            message,
            copying
                .map_or("", |waits| text(waits, "/message"))
                .to_owned(),
        ),
    };
    let slow = too_slow(object).map_or(
        "",
        |_| "it keeps running, because the last pass would exceed migration.maxDowntime",
    );
    // A site that leaves the federation says what it waits for.
    for message in [
        loss,
        address,
        message,
        wishes,
        standby,
        &transfer,
        slow,
        text(object, "/status/leaving"),
    ] {
        if let Some(first) = message.lines().next() {
            line.push_str("  ");
            line.push_str(first);
        }
    }
    line
}
