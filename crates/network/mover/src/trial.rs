//! The two pods with which a site tries whether its cluster enforces NetworkPolicies.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The port that the client's policy allows.
pub const ALLOWED_PORT: u16 = 17_473;
/// The port that it forbids.
const FORBIDDEN_PORT: u16 = 17_474;
/// The exit code of a client that has reached both ports.
pub const IGNORED_CODE: u8 = 7;
/// How long a cluster may take to apply a policy to a new pod.
const SETTLING_TIME: Duration = Duration::from_secs(10);
const CONNECT_TIME: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(250);

/// Listens at both ports until the process ends.
///
/// # Errors
/// When a port cannot be opened.
pub fn listen() -> io::Result<()> {
    // The kernel completes connections without an `accept`. The forbidden port opens first, so a
    // client that has reached the other one knows that it is open.
    let open = |port: u16| {
        let any: [SocketAddr; 2] = [
            (Ipv6Addr::UNSPECIFIED, port).into(),
            (Ipv4Addr::UNSPECIFIED, port).into(),
        ];
        TcpListener::bind(&any[..])
    };
    let _open = (open(FORBIDDEN_PORT)?, open(ALLOWED_PORT)?);
    loop {
        std::thread::park();
    }
}

/// Dials both ports of a server. Returns the exit code: 0 if only the allowed one answers.
pub fn dial(server: IpAddr) -> u8 {
    let answers =
        |port: u16| TcpStream::connect_timeout(&(server, port).into(), CONNECT_TIME).is_ok();
    let (begun, mut code) = (Instant::now(), 1);
    while begun.elapsed() < SETTLING_TIME {
        if answers(ALLOWED_PORT) {
            // The second look rules out a network that has just failed altogether.
            if answers(FORBIDDEN_PORT) {
                code = IGNORED_CODE;
            } else if answers(ALLOWED_PORT) && !answers(FORBIDDEN_PORT) {
                return 0;
            }
        }
        std::thread::sleep(PAUSE);
    }
    code
}
