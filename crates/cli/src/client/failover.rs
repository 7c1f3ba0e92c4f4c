//! Tries one node after another, and repeats a request where that is safe.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::transport::AttemptError;
use super::{Attempt, Client, ClientError, LogLevel, Refusal, Request, Response};

/// After this time without an answer, a repeatable request goes to another node even if the first
/// is alive: a node that is cut off from the others waits for a majority in vain.
const PATIENCE: Duration = Duration::from_secs(4);
/// Pause before all nodes are tried again, if none said how long to wait.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Size limit of a path. HTTP libraries accept up to 64 KiB; names are far shorter.
const PATH_BYTES_MAX: usize = 16 * 1024;

enum Round {
    Done(Response),
    Failed {
        tried: Vec<Attempt>,
        busy: Option<Refusal>,
        late: bool,
    },
}

impl Client {
    /// Makes the node after `index` the first to try, unless another clone has already moved on.
    pub(super) fn leave(&self, index: usize) {
        let next = (index + 1) % self.inner.servers.len();
        let _ =
            self.inner
                .current
                .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Remembers that the node `index` answered, after those in `tried` did not.
    pub(super) fn settle(&self, index: usize, tried: &[Attempt]) {
        self.inner.current.store(index, Ordering::Relaxed);
        if let Some(Attempt { address, reason }) = tried.first() {
            let instead = &self.server(index).address;
            self.log(LogLevel::Notice, || {
                format!("{address}: {reason}; trying {instead} instead")
            });
        }
    }

    /// Like [`Self::send`], but leaves `request` in the form in which it was sent last.
    pub(super) async fn deliver(&self, request: &mut Request) -> Result<Response, ClientError> {
        let deadline = Instant::now() + self.inner.timeout;
        let mut refused: Option<Refusal> = None;
        loop {
            let (tried, busy, late) = match self.round(request, deadline).await? {
                Round::Done(response) => return Ok(response),
                Round::Failed { tried, busy, late } => (tried, busy, late),
            };
            let Some(busy) = busy else {
                return Err(match refused {
                    // A refusal from an earlier round is more informative than a timeout.
                    Some(busy) if late => ClientError::Refused(Box::new(busy)),
                    _ if late => ClientError::Timeout { tried },
                    _ => ClientError::Unreachable { tried },
                });
            };
            let pause = busy.retry_after.map_or(ROUND_PAUSE, Duration::from_secs);
            if Instant::now() + pause >= deadline {
                return Err(ClientError::Refused(Box::new(busy)));
            }
            self.log(LogLevel::Debug, || {
                format!("all nodes are busy ({}), trying again", busy.message)
            });
            refused = Some(busy);
            tokio::time::sleep(pause).await;
        }
    }

    /// Tries every node once.
    async fn round(&self, request: &mut Request, deadline: Instant) -> Result<Round, ClientError> {
        if request.path.len() > PATH_BYTES_MAX {
            return Err(ClientError::PathTooLong {
                bytes: request.path.len(),
            });
        }
        let below = request.path.split_once("/namespaces/");
        if let Some((namespace, _)) = below.and_then(|(_, rest)| rest.split_once('/')) {
            self.check_namespace(namespace)?;
        }
        let first = self.current();
        let (mut tried, mut busy, mut late) = (Vec::new(), None, false);
        let (count, mut slow) = (self.inner.servers.len(), None);
        for step in 0..=count {
            // If all others are down, a node that has only been slow gets the rest of the time.
            let again = slow.filter(|_| busy.is_none() && !late);
            let Some(index) = (step < count).then_some((first + step) % count).or(again) else {
                break;
            };
            let (server, last) = (self.server(index), step + 1 >= count);
            let until = if request.repeatable && !last {
                deadline.min(Instant::now() + PATIENCE)
            } else {
                deadline
            };
            let reason = match self.attempt(server, request, until).await {
                Ok(response) => {
                    self.settle(index, &tried);
                    return Ok(Round::Done(response));
                }
                Err(AttemptError::Refused(refusal)) => {
                    // 429 means that the request was not started. So does 503 if it says when to
                    // retry.
                    let in_doubt = refusal.code == 503 && refusal.retry_after.is_none();
                    let is_busy = matches!(refusal.code, 429 | 503);
                    if !is_busy || (in_doubt && !request.repeatable) {
                        self.settle(index, &tried);
                        return Err(ClientError::Refused(refusal));
                    }
                    if in_doubt {
                        request.doubt();
                    }
                    let reason = refusal.message.clone();
                    busy = Some(*refusal);
                    reason
                }
                Err(AttemptError::Failed(failure)) if failure.sent && !request.repeatable => {
                    return Err(ClientError::Unknown {
                        address: server.address.clone(),
                        reason: failure.reason,
                    });
                }
                Err(AttemptError::Failed(failure)) => {
                    if failure.sent {
                        request.doubt();
                    }
                    late |= failure.late && Instant::now() >= deadline;
                    slow = slow.or(failure.late.then_some(index));
                    failure.reason
                }
            };
            self.log(LogLevel::Debug, || format!("{}: {reason}", server.address));
            tried.push(Attempt {
                address: server.address.clone(),
                reason,
            });
        }
        Ok(Round::Failed { tried, busy, late })
    }
}
