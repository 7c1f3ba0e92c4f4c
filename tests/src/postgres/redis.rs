//! The clients of a Redis at the `NodePort` 30379.

use std::process::Command;

use itertools::Itertools as _;
use krake_testnet::containers::Host;
use krake_testnet::packages::{Prefix, output_of};

use super::{ANSWER_WITHIN, Commit, Recorder, assert_among, hub, packages};
use crate::{Testnet, wait_for};

/// Runs redis-cli against the first site that answers. It keeps running after a failed request, so
/// its errors have to reach the reader of its answers.
const CONNECT: &str = r#"for host in $HOSTS; do
  [ "$(timeout 2 "$0" -h $host -p 30379 ping)" = PONG ] && exec "$0" -h $host -p 30379 "$@" 2>&1
done"#;

/// A Redis, at whichever site it runs.
#[derive(Debug)]
pub struct Redis {
    hub: Host,
    hosts: String,
    packages: Prefix,
}

impl Redis {
    /// The Redis of this testnet.
    pub fn of(net: &Testnet) -> Self {
        Self {
            hub: hub(net),
            hosts: net.sites().iter().filter_map(|site| site.address).join(" "),
            packages: packages(),
        }
    }

    fn client(&self) -> Command {
        let mut bash = self.hub.command("bash").expect("the testnet runs");
        bash.envs(self.packages.environment())
            .env("HOSTS", &self.hosts)
            .args(["-c", CONNECT])
            .arg(self.packages.program("redis-cli").expect("redis-cli"));
        bash
    }

    /// Repeats a command until it succeeds, and returns the answer.
    pub fn query(&self, line: &str) -> String {
        wait_for(&format!("Redis answers `{line}`"), ANSWER_WITHIN, || {
            output_of(self.client().arg("-e").args(line.split(' '))).ok()
        })
    }

    /// Starts the client that adds numbers to the set `commits`, and waits for its first commit.
    pub fn record(&self) -> Recorder {
        Recorder::start(self.client(), 0, |number| {
            format!("sadd commits {number}\n")
        })
    }

    /// Asserts that Redis has all these commits.
    pub fn assert_has(&self, commits: &[Commit]) {
        assert_among(&self.query("smembers commits"), commits);
    }
}
