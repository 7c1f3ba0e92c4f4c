//! Keeps the requests that may compute for long from holding up those of other users.
//!
//! Such a request does not compute on the few threads that serve all requests. The requests of one
//! user also take turns, so that they leave cores for the others. A request that waits for the
//! catalog or for a site has no turn.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::OptionFuture;
use http_body::Body as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::guard::Admitted;
use super::limits::is_operating;
use super::{SIMULATE, savings};

/// The requests of one user compute on at most one of this many cores.
const CORES_FOR_EACH_TURN: usize = 4;
/// An administrator's write up to this size needs no turn. It takes less time than a change of
/// threads, and programs write thousands in a second.
const SMALL_BYTES: u64 = 4096;
/// The reads that compute.
const COMPUTED: [&str; 3] = ["/v1/why/", "/v1/revisions/", savings::PATH];
/// The requests of which a node works on one or two at a time.
const QUEUED: [&str; 2] = [SIMULATE, savings::PATH];

/// The turns of one user.
struct OfUser {
    computing: Semaphore,
    /// A user has one place in the queues of [`QUEUED`], so the next user waits for one request.
    queueing: Semaphore,
}

/// The turns of all users who have a request. Cheap to clone.
#[derive(Clone)]
pub(super) struct Turns {
    by_user: Arc<Mutex<HashMap<String, Weak<OfUser>>>>,
    at_once: usize,
}

impl Default for Turns {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            by_user: Arc::default(),
            at_once: cores.div_ceil(CORES_FOR_EACH_TURN),
        }
    }
}

impl Turns {
    fn of(&self, user: &str) -> Arc<OfUser> {
        let mut all = self.by_user.lock();
        all.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, turns| turns.strong_count() > 0);
            let new = Arc::new(OfUser {
                computing: Semaphore::new(self.at_once),
                queueing: Semaphore::new(1),
            });
            all.insert(user.to_owned(), Arc::downgrade(&new));
            new
        })
    }
}

impl OfUser {
    /// Does each step of `work` in a turn, while another thread takes over the runtime's tasks.
    async fn compute<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let turn = self.computing.acquire().await;
            let step = poll_fn(|context| {
                Poll::Ready(tokio::task::block_in_place(|| work.as_mut().poll(context)))
            });
            if let Poll::Ready(done) = step.await {
                return done;
            }
            drop(turn);
            // The work wakes this task when it can go on.
            futures::pending!();
        }
    }
}

fn may_be_slow(request: &Request, admitted: &Admitted) -> bool {
    let path = request.uri().path();
    if request.method().is_safe() {
        return COMPUTED.iter().any(|begin| path.starts_with(begin));
    }
    let size = request.body().size_hint().exact();
    let is_small_write = admitted
        .asked
        .as_ref()
        .is_some_and(|asked| !asked.is_dry_run)
        && size.is_some_and(|size| size <= SMALL_BYTES);
    !(is_operating(path) || is_small_write && admitted.caller.principal.unlimited)
}

/// Works on a request, in its user's turns if it may be slow.
pub(super) async fn take(State(turns): State<Turns>, request: Request, next: Next) -> Response {
    let admitted = request.extensions().get::<Arc<Admitted>>();
    let Some(admitted) = admitted.filter(|one| may_be_slow(&request, one)) else {
        return next.run(request).await;
    };
    let (own, path) = (turns.of(admitted.caller.share()), request.uri().path());
    let is_queued = QUEUED.iter().any(|begin| path.starts_with(begin));
    let _place = OptionFuture::from(is_queued.then(|| own.queueing.acquire())).await;
    own.compute(next.run(request)).await
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use krake_fixtures::LIMIT;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_work_of_one_user_takes_one_core_and_no_thread_of_the_others() {
        let turns = Turns {
            at_once: 1,
            ..Turns::default()
        };
        let (release, (begun, mut has_begun)) =
            (Arc::new(Barrier::new(2)), tokio::sync::mpsc::channel(2));
        let slow = [(); 2].map(|()| {
            let (ben, release, begun) = (turns.of("ben"), Arc::clone(&release), begun.clone());
            let work = async move {
                tokio::task::yield_now().await;
                begun.try_send(()).unwrap();
                release.wait();
            };
            tokio::spawn(async move { ben.compute(work).await })
        });
        for _ in &slow {
            has_begun.recv().await.unwrap();
            let anna = turns.of("anna");
            let other = tokio::spawn(async move { anna.compute(async {}).await });
            tokio::time::timeout(LIMIT, other).await.unwrap().unwrap();
            assert!(has_begun.is_empty());
            release.wait();
        }
        futures::future::try_join_all(slow).await.unwrap();
    }
}
