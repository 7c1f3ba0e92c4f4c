//! Makes Event objects.

use krake_model::{AppKey, AppUid};
use krake_owner::status::EventDraft;
use serde_json::{Value, json};

/// An Event object about an application.
pub fn event(app: &AppKey, uid: AppUid, draft: &EventDraft, name: &str) -> Value {
    let time = crate::clock::now().to_seconds_string();
    json!({
        "apiVersion": "krake.dev/v1",
        "kind": "Event",
        "metadata": {
            "name": name,
            "namespace": app.namespace,
            "uid": uuid::Uuid::new_v4(),
            "creationTimestamp": time,
        },
        "involvedObject": {
            "apiVersion": "krake.dev/v1",
            "kind": "Application",
            "namespace": app.namespace,
            "name": app.name,
            "uid": uid,
        },
        "type": draft.reason.kind(),
        "reason": draft.reason,
        "message": draft.message,
        "source": {"component": "krake"},
        "reportingComponent": "krake",
        "reportingInstance": "",
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    })
}
