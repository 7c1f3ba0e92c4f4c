//! How many files and connections this process may have open.

use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use tracing::warn;

/// Connections of the API over TCP, and again over the Unix socket. They have to suffice for all
/// watches, the catalog's protocol, and requests.
const CONNECTIONS: rlim_t = 8192;
/// Each of the two gets at most this fraction of the open files. The other half is left for other
/// nodes, the catalog and backends.
const OPEN_FILES_EACH: rlim_t = 4;

/// Raises this process' limit of open files as far as the system allows, and returns it. Most
/// systems begin with 1,024, for old programs that fail with more.
pub fn raise() -> usize {
    let (now, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1024, 1024));
    let raised = setrlimit(Resource::RLIMIT_NOFILE, most, most);
    let raised =
        raised.inspect_err(|error| warn!(%error, "the limit of open files cannot be raised"));
    raised.map_or(now, |()| most) as usize
}

/// Raises the limit for a node, and warns if it is still low.
pub fn raise_limit() {
    let most = raise();
    if (most as rlim_t) < CONNECTIONS * OPEN_FILES_EACH {
        warn!(
            most,
            "this process may have few files and connections open, so the API takes fewer than it could: raise the limit (ulimit -Hn, LimitNOFILE=)"
        );
    }
}

/// The connections that the API may have over TCP, and again over the Unix socket.
pub(crate) fn api_connections() -> usize {
    let open = getrlimit(Resource::RLIMIT_NOFILE).map_or(CONNECTIONS, |(open, _)| open);
    (open / OPEN_FILES_EACH).min(CONNECTIONS) as usize
}
