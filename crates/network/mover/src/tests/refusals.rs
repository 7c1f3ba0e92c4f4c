//! What a receiver does with bad input.

use std::fs;

use bytes::Bytes;
use krake_model::transfer::Problem;
use rustix::io::Errno;

use super::trees::{assert_shows, describe};
use super::*;
use crate::change::Change::{self, *};
use crate::files::Meta;
use crate::link::{Link, Purpose};
use crate::wire::{self, Reply, Request};

/// Sends one pass through the volume `data`.
fn send(receiver: &End, changes: &[Change]) -> Result<(), Problem> {
    receiver.status();
    let mut link = Link::dial(
        receiver.mover().listen(),
        &SECRET,
        Purpose::Data,
        &Arc::default(),
    )
    .unwrap();
    let pass = [&[Enter("data".into())], changes, &[Leave(meta(receiver))]].concat();
    let requests = [Request::Settle(None), Request::List]
        .into_iter()
        .chain(pass.into_iter().map(Request::Change));
    requests
        .chain([Request::End])
        .for_each(|request| link.send(&request).unwrap());
    let mut open = 3;
    while open > 0 {
        match link.receive().unwrap() {
            Reply::Failed(problem) => return Err(problem),
            Reply::Done(_) => open -= 1,
            _ => {}
        }
    }
    Ok(())
}

fn meta(end: &End) -> Meta {
    Meta::of(&rustix::fs::stat(&end.volume).unwrap())
}

fn open(name: impl Into<Bytes>, size: u64) -> Change {
    Open {
        name: name.into(),
        size,
        is_new: false,
    }
}

#[test]
fn bad_names_sizes_and_attributes_are_refused() {
    let receiver = End::new(Role::Receive);
    let absolute = receiver.directory.path().join("file").display().to_string();
    let mut passes = Vec::new();
    for name in [
        "",
        ".",
        "..",
        "../file",
        &absolute,
        "..\0file",
        ".krake-standby",
        &"x".repeat(256),
    ] {
        let name = Bytes::from(name.to_owned());
        let link = Change::Link {
            name: "link".into(),
            target: name.clone(),
        };
        passes.extend(
            [
                Enter(name.clone()),
                Remove(name.clone()),
                open(name, 0),
                link,
            ]
            .map(|it| vec![it]),
        );
    }
    let attributes = vec![("security.capability".into(), Bytes::new())];
    for change in [
        Write {
            offset: 8,
            data: "abc".into(),
        },
        Write {
            offset: u64::MAX,
            data: "abc".into(),
        },
        Hole {
            offset: 0,
            length: u64::MAX,
        },
        Close(Meta {
            attributes,
            ..meta(&receiver)
        }),
        Close(Meta {
            user: u32::MAX,
            ..meta(&receiver)
        }),
    ] {
        passes.push(vec![open("file", 10), change]);
    }
    passes.push(vec![open("file", u64::MAX)]);
    passes.push(vec![Leave(meta(&receiver)), Remove("data".into())]);
    for pass in passes {
        let problem = send(&receiver, &pass).unwrap_err();
        assert!(
            problem.message.contains("refuses") && problem.is_permanent,
            "{pass:?}: {problem:?}"
        );
        assert_eq!(
            problem.message.contains("out of order"),
            matches!(pass[0], Leave(_))
        );
    }
    let other = send(&receiver, &[Leave(meta(&receiver)), Enter("other".into())]);
    assert!(other.unwrap_err().message.contains("no such volume"));
    assert!(
        wire::read::<Request>(&mut &[0xff; 8][..])
            .unwrap_err()
            .to_string()
            .contains("too long")
    );
}

#[test]
fn no_symbolic_link_is_followed() {
    let receiver = End::new(Role::Receive);
    let outside = receiver.directory.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "mine").unwrap();
    let (before, meta) = (describe(&outside), || meta(&receiver));
    let link = |target: &'static str| Symlink {
        name: "link".into(),
        target: target.into(),
        meta: meta(),
    };
    send(
        &receiver,
        &[
            link("../../outside"),
            Enter("link".into()),
            Remove("file".into()),
            Leave(meta()),
        ],
    )
    .unwrap();
    send(
        &receiver,
        &[link("../../outside/file"), open("link", 1), Close(meta())],
    )
    .unwrap();
    send(&receiver, &[link("../../outside"), Remove("link".into())]).unwrap();
    let through = Change::Link {
        name: "hard".into(),
        target: "link\0file".into(),
    };
    send(&receiver, &[link("../../outside"), through]).unwrap_err();
    assert_shows(&outside, &before);
}

#[test]
fn movers_with_different_secrets_do_not_talk() {
    let mut part = Part::new();
    part.complete(Task::Precopy);
    part.receiver.order.secret = [8; 32];
    part.receiver.until(|status| !status.is_done);
    assert!(
        !part
            .sender
            .until(|status| says(status, "another transfer"))
            .is_done
    );
}

#[test]
fn lack_of_room_or_rights_is_permanent_and_names_a_remedy() {
    for (number, remedy) in [(Errno::NOSPC, "more storage"), (Errno::PERM, "runAsUser")] {
        for error in [
            anyhow::Error::new(number),
            std::io::Error::from(number).into(),
        ] {
            let problem = crate::problem::of(&error.context("cannot write"));
            assert!(
                problem.is_permanent && problem.message.contains(remedy),
                "{problem:?}"
            );
        }
    }
}
