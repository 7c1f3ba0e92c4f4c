//! The bytes that movers of different versions exchange and store.

use super::*;
use crate::change::Change;
use crate::files::{Meta, RECORDS};
use crate::index::{Entry, Item, Kind, Stamp};
use crate::prefixes::{Answer, Block, Question};
use crate::sender::{Outcome, Step};
use crate::wire::{self, Holdings, Reply, Request};

#[track_caller]
fn assert_encodes<T>(value: T, golden: &str)
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut bytes = Vec::new();
    wire::write(&mut bytes, &value).unwrap();
    assert_eq!(hex::encode(&bytes), golden);
    assert_eq!(wire::read(&mut &bytes[..]).unwrap(), Some(value));
}

#[test]
fn the_changes_of_version_1_keep_their_bytes() {
    let (name, target, meta) = (|| "n".into(), || "t".into(), Meta::default);
    let changes = [
        Change::Enter(name()),
        Change::Leave(Meta {
            user: 1,
            group: 2,
            mode: 3,
            modified: (4, 5),
            attributes: vec![(name(), target())],
        }),
        Change::Remove(name()),
        Change::Open {
            name: name(),
            size: 6,
            is_new: true,
        },
        Change::Write {
            offset: 7,
            data: target(),
        },
        Change::Hole {
            offset: 8,
            length: 9,
        },
        Change::Close(meta()),
        Change::Symlink {
            name: name(),
            target: target(),
            meta: meta(),
        },
        Change::Fifo {
            name: name(),
            meta: meta(),
        },
        Change::Link {
            name: name(),
            target: target(),
        },
    ];
    assert_encodes(
        changes,
        "3d00000000016e01010203080501016e017402016e03016e0601040701740508090600000000000007016e017400000000000008016e00000000000009016e0174",
    );
}

#[test]
fn the_messages_of_version_1_keep_their_bytes() {
    let at = Timestamp::from_millis(1);
    let requests = [
        Request::Hello {
            volumes: vec!["v".into()],
            is_standby: true,
        },
        Request::Settle(None),
        Request::List,
        Request::Change(Change::Remove("n".into())),
        Request::Again {
            offset: 1,
            hash: [2; 16],
        },
        Request::End,
        Request::Prepare {
            at,
            growth: vec![3],
        },
        Request::Verify([4; 16]),
        Request::Finish(5),
    ];
    let kind = Kind::File {
        size: 1,
        content: crate::index::hash(b"x"),
    };
    let entry = Entry {
        path: "p".into(),
        kind,
        meta: Meta::default(),
        stamp: Stamp::default(),
        is_settled: true,
        hashes: 2,
    };
    let replies = [
        Reply::Done(Holdings {
            committed: None,
            finished: Some(1),
        }),
        Reply::Item(Item::Hashes(3, "h".into())),
        Reply::Item(Item::Entry(entry)),
        Reply::Has([4; 16]),
    ];
    let steps = [
        Step::Open,
        Step::Pass(Task::Final(1)),
        Step::Unspool,
        Step::Finish(2),
    ];
    assert_encodes(
        (requests, replies, steps, Outcome::default()),
        "7f00000000010176010100020302016e0401020202020202020202020202020202020506020103070404040404040404040404040404040408050000010101000301680101017001013ae7d805f6789a6402acb70ad4096a85000000000000000000000102020404040404040404040404040404040400020301050802000000000000",
    );
}

#[test]
fn the_comparison_of_prefixes_keeps_its_bytes() {
    let question = Question {
        position: 1,
        width: 2,
        prefixes: "ab".into(),
    };
    let answer = Answer {
        blocks: vec![Block::Same, Block::Other, Block::Hole],
        digest: [4; 16],
    };
    let requests = [Request::ListBriefly, Request::Compare(question)];
    assert_encodes(
        (requests, Reply::Compared(answer)),
        "1c000000090a0102026162040300010204040404040404040404040404040404",
    );
}

#[test]
fn the_state_of_version_1_opens_and_a_newer_one_is_refused() {
    let mut end = End::new(Role::Receive);
    let state =
        r#"{"version":1,"captures":{"committed":"1970-01-01T00:00:01Z"},"isApplying":false}"#;
    let file = end.volume.join(RECORDS).join("state");
    std::fs::create_dir(file.parent().unwrap()).unwrap();
    std::fs::write(&file, state).unwrap();
    end.restart();
    assert_eq!(
        common_capture(&[end.status()]),
        Some(Timestamp::from_millis(1000))
    );
    std::fs::write(&file, state.replace(":1,", ":2,")).unwrap();
    end.restart();
    assert!(says(&end.status(), "newer version"));
}
