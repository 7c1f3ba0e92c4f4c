//! Moves without a standby.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::trees::{mutate, noise};
use super::*;
use crate::wire;

#[test]
fn a_tree_that_changes_during_the_passes_arrives_at_each_stop() {
    let (mut part, mut random) = (Part::new(), StdRng::seed_from_u64(1));
    for stop in 1..8 {
        part.receiver.begin(Task::Precopy);
        part.sender.begin(Task::Precopy);
        let write = || {
            mutate(&part.sender.volume, &mut random, 40);
            let status = part.sender.status();
            assert!(
                !status.problem.as_ref().is_some_and(|it| it.is_permanent),
                "{status:?}"
            );
            status
        };
        assert!(
            until(write, |status| status.is_done)
                .progress
                .last_pass_millis
                .is_some()
        );
        mutate(&part.sender.volume, &mut random, 20);
        part.complete(Task::Final(stop));
        part.assert_equal();
    }
}

#[test]
fn holes_stay_holes_and_sockets_and_lost_files_stay_behind() {
    let mut part = Part::new();
    let (from, to) = (part.sender.volume.clone(), part.receiver.volume.clone());
    let file = File::create(from.join("sparse")).unwrap();
    file.write_all_at(&noise(0, 8 << 20), 0).unwrap();
    fs::create_dir_all(from.join("lost+found/1")).unwrap();
    fs::create_dir_all(to.join("lost+found/2")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(from.join("socket")).unwrap();
    part.complete(Task::Precopy);
    file.set_len(0).unwrap();
    file.write_all_at(b"end", 5 << 30).unwrap();
    part.complete(Task::Final(1));
    let copy = to.join("sparse").metadata().unwrap();
    assert_eq!(copy.len(), (5 << 30) + 3);
    assert!(copy.blocks() * 512 < 4 << 20, "{copy:?}");
    assert_eq!(
        ["socket", "lost+found/1", "lost+found/2"].map(|name| to.join(name).exists()),
        [false, false, true]
    );
}

#[test]
fn an_interrupted_copy_goes_on_after_both_movers_have_restarted() {
    let mut part = Part::new();
    fs::write(part.sender.volume.join("large"), noise(0, 12 << 20)).unwrap();
    part.sender.order.bytes_per_second = Some(8 << 20);
    part.budget.store(10 << 20, SeqCst);
    part.sender.begin(Task::Precopy);
    let status = part
        .sender
        .until(|status| part.is_broken() && status.problem.is_some());
    assert!(!status.is_done && !status.problem.unwrap().is_permanent);
    assert_eq!(status.progress.total_bytes, 12 << 20);
    part.sender.restart();
    part.receiver.restart();
    let arrived = part.receiver.volume.join("large").metadata().unwrap().len();
    part.connect();
    let sent = part.complete(Task::Final(1)).progress.sent_bytes;
    assert!(
        arrived > 200_000 && arrived + sent < (12 << 20) + 100_000,
        "{arrived} and {sent}"
    );
    part.assert_equal();
}

#[test]
fn the_last_pass_counts_for_its_own_stop_at_both_ends() {
    let mut part = Part::new();
    let (from, to) = (
        part.sender.volume.join("file"),
        part.receiver.volume.join("file"),
    );
    fs::write(&from, "first").unwrap();
    part.sender.begin(Task::Final(1));
    assert!(
        !part
            .sender
            .until(|status| status.progress.passes > 0)
            .is_done
    );
    part.complete(Task::Final(1));
    part.receiver.restart();
    part.connect();
    part.complete(Task::Final(1));

    fs::write(&from, "second").unwrap();
    part.sender.restart();
    assert_eq!(part.sender.complete(Task::Final(1)).progress.passes, 0);
    assert!(!part.sender.begin(Task::Final(2)).is_done);
    part.sender
        .until(|status| says(status, "takes nothing more"));
    assert_eq!(fs::read(&to).unwrap(), b"first");
    assert!(!part.receiver.begin(Task::Final(2)).is_done);
    part.complete(Task::Final(2));
    part.assert_equal();
}

#[test]
fn a_copy_that_was_damaged_is_repaired_before_it_counts() {
    let mut part = Part::new();
    fs::write(part.sender.volume.join("file"), "right").unwrap();
    part.complete(Task::Precopy);
    let copy = File::options()
        .write(true)
        .open(part.receiver.volume.join("file"))
        .unwrap();
    let time = copy.metadata().unwrap().modified().unwrap();
    copy.write_all_at(b"wrong", 0).unwrap();
    copy.set_modified(time).unwrap();
    part.complete(Task::Final(1));
    part.assert_equal();
}

#[test]
fn each_end_can_limit_the_rate() {
    for limits in [(Some(1 << 20), None), (None, Some(1 << 20))] {
        let (mut part, began) = (Part::new(), Instant::now());
        (
            part.sender.order.bytes_per_second,
            part.receiver.order.bytes_per_second,
        ) = limits;
        fs::write(part.sender.volume.join("file"), noise(0, 1 << 20)).unwrap();
        part.complete(Task::Final(1));
        assert!(began.elapsed() > Duration::from_millis(900));
        part.assert_equal();
    }
}

#[test]
fn a_tree_that_cannot_be_copied_is_a_permanent_problem_of_the_precopy() {
    let mut part = Part::new();
    let deep = part
        .sender
        .volume
        .join("d/".repeat(crate::change::MAX_DEPTH));
    fs::create_dir_all(&deep).unwrap();
    part.sender.begin(Task::Precopy);
    let status = part.sender.until(|status| says(status, "directories deep"));
    assert!(status.problem.unwrap().is_permanent && !status.is_done);
    fs::remove_dir(deep).unwrap();
    part.complete(Task::Final(1));
    part.assert_equal();
}

#[test]
fn a_driver_gets_a_status_for_each_line() {
    let end = End::new(Role::Receive);
    let stream = TcpStream::connect(end.mover().control()).unwrap();
    for (task, is_done) in [(Task::Wait, true), (Task::Precopy, false)] {
        wire::write_line(
            &stream,
            &Order {
                task,
                ..Order::default()
            },
        )
        .unwrap();
        let status: Status = wire::read_line(&mut std::io::BufReader::new(&stream)).unwrap();
        assert_eq!(
            (status.is_done, status.captures.contains_key("data")),
            (is_done, true)
        );
    }
}
