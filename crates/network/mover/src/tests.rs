//! Movers in this process, on temporary directories and the loopback address.

mod emptied;
mod formats;
mod moves;
mod pauses;
mod refusals;
mod standbys;
mod trees;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant, UNIX_EPOCH};

use krake_model::Timestamp;
use krake_model::transfer::Refresh;
use tempfile::TempDir;

use crate::control::{FENCE, Order, Status, Task, common_capture};
use crate::server::Server;
use crate::{Mover, Places, Role};

const SECRET: [u8; 32] = [7; 32];

fn any_port() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

fn now() -> Timestamp {
    Timestamp::from_millis(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64)
}

/// In memory if possible, because a flush of a shared disk waits for all its other users.
fn directory() -> TempDir {
    let has_room =
        rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize > 1 << 28);
    let in_memory = has_room
        .then(|| tempfile::tempdir_in("/dev/shm").ok())
        .flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().unwrap())
}

#[track_caller]
fn until<T: std::fmt::Debug>(mut look: impl FnMut() -> T, holds: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        let seen = look();
        if holds(&seen) {
            return seen;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "still {seen:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn says(status: &Status, text: &str) -> bool {
    status
        .problem
        .as_ref()
        .is_some_and(|problem| problem.message.contains(text))
}

/// A mover with the volume `data`.
struct End {
    mover: Option<Mover>,
    role: Role,
    order: Order,
    volume: PathBuf,
    directory: TempDir,
}

impl End {
    fn new(role: Role) -> Self {
        let directory = directory();
        let volume = directory.path().join("volumes/data");
        std::fs::create_dir_all(&volume).unwrap();
        let order = Order {
            secret: SECRET,
            ..Order::default()
        };
        let mut end = Self {
            mover: None,
            role,
            order,
            volume,
            directory,
        };
        end.restart();
        end
    }

    fn restart(&mut self) {
        self.mover = None;
        let scratch = self.directory.path().to_owned();
        let places = Places {
            volumes: scratch.join("volumes"),
            scratch,
            control: any_port(),
            listen: any_port(),
        };
        self.mover = Some(Mover::start(self.role, &places).unwrap());
    }

    fn mover(&self) -> &Mover {
        self.mover.as_ref().unwrap()
    }

    fn status(&self) -> Status {
        self.mover().order(self.order.clone())
    }

    fn begin(&mut self, task: Task) -> Status {
        self.order.task = task;
        self.status()
    }

    #[track_caller]
    fn until(&self, holds: impl Fn(&Status) -> bool) -> Status {
        until(|| self.status(), holds)
    }

    #[track_caller]
    fn complete(&mut self, task: Task) -> Status {
        self.begin(task);
        self.until(|status| status.is_done)
    }
}

/// Two movers, and a relay that breaks when it has carried `budget` bytes to the receiver.
struct Part {
    sender: End,
    receiver: End,
    budget: Arc<AtomicI64>,
    relay: Option<Server>,
}

impl Part {
    fn new() -> Self {
        let (sender, receiver) = (End::new(Role::Send), End::new(Role::Receive));
        let mut part = Self {
            sender,
            receiver,
            budget: Arc::default(),
            relay: None,
        };
        part.connect();
        part
    }

    /// The first of them leads.
    fn standbys<const N: usize>() -> [Self; N] {
        let mut parts = [(); N].map(|()| Self::new());
        let followers = parts[1..].iter().map(|part| part.sender.mover().listen());
        parts[0].sender.order.followers = Some(followers.collect());
        for part in &mut parts {
            let refresh = Some(Refresh {
                every_millis: 50,
                max_pause_millis: 20_000,
            });
            (part.sender.order.refresh, part.receiver.order.refresh) = (refresh, refresh);
            part.receiver.begin(Task::Refresh);
        }
        parts
    }

    fn connect(&mut self) {
        self.budget = Arc::new(i64::MAX.into());
        let (to, budget) = (self.receiver.mover().listen(), Arc::clone(&self.budget));
        let relay = Server::start(any_port(), move |near| {
            let far = TcpStream::connect(to)?;
            far.set_nodelay(true)?;
            std::thread::scope(|scope| {
                scope.spawn(|| carry(&far, &near, &i64::MAX.into()));
                carry(&near, &far, &budget);
            });
            Ok(())
        });
        self.sender.order.receiver = Some(self.relay.insert(relay.unwrap()).address);
        self.receiver.status();
    }

    fn is_broken(&self) -> bool {
        self.budget.load(SeqCst) < 0
    }

    #[track_caller]
    fn complete(&mut self, task: Task) -> Status {
        self.receiver.begin(task);
        let status = self.sender.complete(task);
        self.receiver.complete(task);
        status
    }

    #[track_caller]
    fn assert_equal(&self) {
        trees::assert_shows(&self.receiver.volume, &trees::describe(&self.sender.volume));
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, budget: &AtomicI64) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer)
        && budget.fetch_sub(count as i64, SeqCst) >= count as i64
        && to.write_all(&buffer[..count]).is_ok()
    {}
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

fn capture_of(parts: &[Part]) -> Option<Timestamp> {
    common_capture(
        &parts
            .iter()
            .map(|part| part.receiver.status())
            .collect::<Vec<_>>(),
    )
}

fn begin_all(parts: &mut [Part], task: Task) {
    for part in parts.iter_mut().rev() {
        part.receiver.begin(task);
        part.sender.begin(task);
    }
}

/// Waits for a capture that has all writes so far.
#[track_caller]
fn capture(parts: &mut [Part]) {
    let since = now();
    begin_all(parts, Task::Refresh);
    until(
        || (capture_of(parts), parts[0].sender.status()),
        |(at, _)| *at > Some(since),
    );
}

/// Does what a driver does to start from the standby.
fn promote(parts: &mut [Part]) -> Timestamp {
    for part in &mut *parts {
        part.receiver.complete(FENCE);
    }
    let at = capture_of(parts).unwrap();
    for part in parts {
        part.receiver.order.captured_at = Some(at);
        part.receiver.complete(Task::Promote(at));
    }
    at
}
