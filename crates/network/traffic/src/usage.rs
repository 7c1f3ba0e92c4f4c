//! What a gateway has counted for an application.

use std::collections::BTreeMap;

use krake_model::Timestamp;
use serde::{Deserialize, Serialize};

/// The most applications that a gateway counts one by one.
pub const APPS_MAX: usize = 500;
/// The key under which it counts all further ones.
pub const OTHERS: &str = "_other/_other";
/// The upper bounds of [`Usage::times`], in milliseconds.
pub const TIME_BOUNDS: [u64; 7] = [5, 25, 100, 250, 1000, 2500, 10_000];
/// The minutes that [`Usage::recent`] covers.
pub const RECENT_MINUTES: u64 = 5;

/// The traffic of an application that has entered the federation at one gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    /// HTTP requests by the first digit of their status, from 1xx to 5xx.
    pub requests: [u64; 5],
    /// Connections that the gateway passes on as they are: TLS, TCP, and those of pods.
    pub connections: u64,
    /// Requests and connections that it could not serve, by their cause.
    pub errors: BTreeMap<String, u64>,
    /// Bytes from clients, without the heads of requests.
    pub received: u64,
    /// Bytes to clients, without the heads of answers.
    pub sent: u64,
    /// Requests by the time until their answer began: up to each of [`TIME_BOUNDS`], and longer.
    /// Each request is in one of them.
    pub times: [u64; TIME_BOUNDS.len() + 1],
    /// The sum of these times.
    pub micros: u64,
    /// The last [`RECENT_MINUTES`].
    pub recent: Recent,
    /// The last of the errors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<LastError>,
}

/// The traffic of the last minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Recent {
    /// HTTP requests.
    pub requests: u64,
    /// Other connections.
    pub connections: u64,
    /// Those of both that the gateway could not serve.
    pub errors: u64,
    /// Requests that the application itself has answered with 5xx.
    pub server_errors: u64,
}

/// A request or a connection that a gateway could not serve.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastError {
    /// When that was.
    pub at: Timestamp,
    /// The cause, for programs, such as `pod_refused`.
    pub cause: String,
    /// The cause, for people.
    pub message: String,
}
