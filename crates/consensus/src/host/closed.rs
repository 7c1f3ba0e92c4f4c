//! Closed stamps, for reads of several groups. A stamp is the revision that a leader gives to a
//! command. Once a stamp is closed, a node has everything up to it, and no group will ever write
//! anything at or below it.
//!
//! The stamps of one group rise, but those of different groups are independent: a leader whose
//! clock is behind may commit a write below a revision that another group has already shown. So a
//! reader of several groups has their leaders *close* all stamps up to the one that it needs. This
//! happens on request only, so idle groups keep sleeping.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::backoff::Backoff;
use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Host, RETRY_PAUSE, RETRY_PAUSE_MAX};
use crate::command::ReadError;
use crate::engine::Input;
use crate::wire::{Call, CallReply};

/// A leader that does not answer within this time may be gone, so the node looks for another one.
const PATIENCE: Duration = Duration::from_secs(1);

impl Host {
    /// Closes all stamps up to `at`: waits until this node's replicas of `groups` have
    /// everything up to it, and no group can write anything below it any more. It is a read
    /// barrier, too.
    ///
    /// `at` must be a revision that exists. A client must not make it up, since all later revisions
    /// are above it.
    ///
    /// # Errors
    /// [`ReadError::Timeout`] names the first group that could not be closed.
    pub async fn close(
        &self,
        groups: &[GroupId],
        at: Revision,
        timeout: Duration,
    ) -> Result<(), ReadError> {
        let deadlines = groups.iter().map(|group| self.deadline(*group, timeout));
        let deadline = deadlines.min().unwrap_or_else(Instant::now);
        let mut open = groups.to_vec();
        let mut backoff = Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX);
        while let Some(first) = open.first().copied() {
            if self.is_read_only() {
                return Err(ReadError::DiskFull);
            }
            if self.has_ended() {
                return Err(ReadError::Stopped);
            }
            let round = self.close_once(&open, at, deadline);
            let Ok(closed) = tokio::time::timeout_at(deadline, round).await else {
                return Err(ReadError::Timeout { group: first });
            };
            open.retain(|group| !closed.contains(group));
            if let Some(first) = open.first() {
                let again = Instant::now() + backoff.next_pause();
                if again >= deadline {
                    return Err(ReadError::Timeout { group: *first });
                }
                tokio::time::sleep_until(again).await;
            }
        }
        Ok(())
    }

    /// Asks every leader once. Returns the groups that are closed and complete on this node.
    async fn close_once(
        &self,
        groups: &[GroupId],
        at: Revision,
        deadline: Instant,
    ) -> Vec<GroupId> {
        let mut led: BTreeMap<u64, Vec<GroupId>> = BTreeMap::new();
        for group in groups {
            if let Some(leader) = self.leader(*group) {
                led.entry(leader).or_default().push(*group);
            }
        }
        let asked = led.into_iter().map(|(leader, groups)| async move {
            let now = std::time::Instant::now();
            let closed = self.ask_close(leader, groups, at, deadline).await;
            let here = closed.into_iter().map(|(group, index)| async move {
                let (reply, mut applied) = oneshot::channel();
                self.input(Input::Applied(group, index, reply)).await;
                loop {
                    let until = deadline.min(Instant::now() + PATIENCE);
                    match tokio::time::timeout_at(until, &mut applied).await {
                        Ok(Ok(())) => {
                            self.has_closed(group, index, now);
                            return Some(group);
                        }
                        // A new leader may never reach this index.
                        Err(_) if until < deadline && self.leader(group) == Some(leader) => {}
                        Ok(Err(_)) | Err(_) => return None,
                    }
                }
            });
            futures::future::join_all(here).await
        });
        let answers = futures::future::join_all(asked).await;
        answers.into_iter().flatten().flatten().collect()
    }

    async fn ask_close(
        &self,
        leader: u64,
        groups: Vec<GroupId>,
        at: Revision,
        deadline: Instant,
    ) -> Vec<(GroupId, u64)> {
        let left = deadline.saturating_duration_since(Instant::now());
        // One second for the way, and one for the leader to ask a majority.
        let patience = left.min(2 * PATIENCE);
        if leader == self.shared.replica {
            return self.close_led(groups, at, patience).await;
        }
        let call = Call::Close {
            groups,
            at,
            patience: patience.as_millis() as u32,
        };
        match self.ask(leader, &call, patience).await {
            Some(CallReply::Closed(closed)) => closed,
            _ => Vec::new(),
        }
    }

    /// Closes those of the groups that this node leads. Returns them with the index up to which
    /// their logs have every revision up to `at`.
    pub(super) async fn close_led(
        &self,
        groups: Vec<GroupId>,
        at: Revision,
        patience: Duration,
    ) -> Vec<(GroupId, u64)> {
        let (mut asked, mut answers) = (Vec::new(), Vec::new());
        for group in groups {
            let (reply, answer) = oneshot::channel();
            asked.push((group, reply));
            answers.push(async move { Some((group, answer.await.ok()?)) });
        }
        self.input(Input::Close(at, asked)).await;
        let deadline = Instant::now() + patience;
        let answers = answers
            .into_iter()
            .map(|answer| tokio::time::timeout_at(deadline, answer));
        let answers = futures::future::join_all(answers).await;
        answers.into_iter().flatten().flatten().collect()
    }
}
