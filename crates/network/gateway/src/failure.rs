//! Why a gateway has not served a client.

use std::fmt::Display;
use std::io;

use serde::{Deserialize, Serialize};

macro_rules! causes {
    ($($cause:ident: $code:literal, $reason:literal, $status:literal, $text:literal;)*) => {
        /// The kind of a failure. It says nothing about sites or addresses, so anybody may learn it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub(crate) enum Cause {
            $($cause,)*
        }

        impl Cause {
            pub(crate) const ALL: &[Self] = &[$(Self::$cause,)*];

            pub(crate) const fn facts(self) -> Facts {
                match self {
                    $(Self::$cause => Facts { code: $code, reason: $reason, status: $status, text: $text },)*
                }
            }
        }
    };
}

/// How a cause is named and answered.
pub(crate) struct Facts {
    pub(crate) code: &'static str,
    /// The group of causes that it belongs to.
    pub(crate) reason: &'static str,
    pub(crate) status: u16,
    pub(crate) text: &'static str,
}

causes! {
    BadRequest: "bad_request", "bad_request", 400, "the request is not valid: it needs one Host header, and CONNECT is not served";
    BadProxyHeader: "bad_proxy_header", "bad_request", 400, "a trusted proxy has sent a PROXY header that is not valid";
    TlsHandshake: "tls_handshake", "bad_request", 400, "the TLS handshake has failed";
    UploadBroken: "upload_broken", "bad_request", 400, "the client has stopped sending the body of its request";
    UnknownHost: "unknown_host", "unknown_host", 404, "no application has this host name at this gateway";
    NoCertificate: "no_certificate", "unknown_host", 421, "this gateway has no certificate for the host name";
    Misdirected: "misdirected", "unknown_host", 421, "this host name needs a connection of its own";
    Forbidden: "forbidden", "forbidden", 403, "the client may not connect to this";
    Limit: "limit", "limit", 503, "the application has too many connections at this gateway";
    RemoteLimit: "remote_limit", "unavailable", 503, "the gateway at the application's site takes no more connections for it";
    Suspended: "suspended", "unavailable", 503, "the application is suspended";
    NoReadyPod: "no_ready_pod", "unavailable", 503, "no copy of the application has a ready pod";
    PodRefused: "pod_refused", "unavailable", 503, "a ready pod has refused the connection";
    PodUnreachable: "pod_unreachable", "unavailable", 503, "a ready pod cannot be reached";
    NoLink: "no_link", "unavailable", 503, "the gateway at the application's site cannot be reached";
    RemoteUnavailable: "remote_unavailable", "unavailable", 503, "the gateway at the application's site has reached no pod";
    PodClosed: "pod_closed", "broken", 502, "the connection to the pod has ended before the answer";
    BadAnswer: "bad_answer", "broken", 502, "the pod's answer is not valid HTTP";
    AnswerBroken: "answer_broken", "broken", 502, "the connection to the pod has ended during the answer";
    LinkLost: "link_lost", "broken", 502, "the link to the application's site has broken before the answer";
}

/// A cause, and what only the gateway's operator may read about it.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    pub(crate) detail: String,
}

impl From<Cause> for Failure {
    fn from(cause: Cause) -> Self {
        cause.with("")
    }
}

impl Cause {
    pub(crate) fn with(self, detail: impl Display) -> Failure {
        Failure {
            cause: self,
            detail: detail.to_string(),
        }
    }

    /// Why a pod could not be dialed.
    pub(crate) fn of_dial(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::PodRefused,
            _ => Self::PodUnreachable,
        }
    }
}
