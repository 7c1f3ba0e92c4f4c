//! The guarantees of several hosts together.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod support;

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, stream};
use krake_consensus::{
    Backup, BackupWriter, Command, Earlier, Expect, Host, MemberInfo, Operation, Part,
    ProposeError, ReadError, RequestId, TransferError,
};
use krake_model::ids::{FederationId, GroupId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use support::{Cluster, LIMIT, SMALL, formed, groups, members, node};

/// By now the leader is old enough to be moved for balance.
const JUDGED: Duration = Duration::from_secs(3);

fn put(key: &str, value: &str, expect: Expect) -> Command {
    Command::new(vec![Operation::Put {
        key: key.to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
        expect,
    }])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_vote_and_a_write_through_any_is_read_through_any() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    for (position, host) in hosts.iter().enumerate() {
        for group in groups() {
            let key = format!("key-{position}");
            host.propose(group, put(&key, "value", Expect::Absent), LIMIT)
                .await
                .unwrap();
            for reader in &hosts {
                reader.read_barrier(&[group], LIMIT).await.unwrap();
                assert_eq!(reader.get(group, &key).unwrap().value, "value");
            }
        }
    }
    let again = hosts[3]
        .propose(GroupId::META, put("key-0", "other", Expect::Absent), LIMIT)
        .await;
    assert!(
        matches!(again, Err(ProposeError::Conflict { .. })),
        "{again:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_leader_loses_nothing_and_writes_continue() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    let group = GroupId::of_shard(1);
    for index in 0..120 {
        hosts[1]
            .propose(group, put(&format!("k{index}"), "v", Expect::Absent), LIMIT)
            .await
            .unwrap();
    }
    let leader = hosts[1].status().borrow()[&group].leader.unwrap();
    cluster.kill(leader).await;
    let survivor = &hosts[if leader == 1 { 1 } else { 0 }];
    let request = RequestId::random();
    let mut command = put("after", "v", Expect::Absent);
    command.request = request;
    let first = survivor
        .propose(group, command.clone(), LIMIT)
        .await
        .unwrap();
    let repeated = survivor.propose(group, command, LIMIT).await.unwrap();
    assert_eq!(first, repeated);

    // The killed node returns with its files, catches up, and has every write.
    let back = cluster.start(leader);
    back.set_members(members(&[1, 2, 3, 4, 5])).await;
    back.read_barrier(&[group], LIMIT).await.unwrap();
    assert_eq!(back.list(group, "k").0.len(), 120);
    assert!(back.get(group, "after").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cut_off_can_neither_write_nor_read_linearizably() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    let group = GroupId::of_shard(0);
    let leader = hosts[0].status().borrow()[&group].leader.unwrap();
    cluster.net.cut.write().insert(node(leader));
    let cut = &hosts[leader as usize - 1];
    let short = Duration::from_millis(600);
    let write = cut
        .propose(group, put("x", "cut", Expect::Any), short)
        .await;
    assert!(
        matches!(write, Err(ProposeError::Timeout { .. })),
        "{write:?}"
    );
    assert!(cut.read_barrier(&[group], short).await.is_err());
    // When the group has had no leader for long, a read fails before its own timeout.
    let (long, end) = (Duration::from_secs(3), Instant::now() + LIMIT);
    loop {
        let begun = Instant::now();
        assert!(cut.read_barrier(&[group], long).await.is_err());
        if begun.elapsed() < long {
            break;
        }
        assert!(Instant::now() < end, "each read waits for its timeout");
    }

    let other = &hosts[(leader % 5) as usize];
    other
        .propose(group, put("x", "majority", Expect::Any), LIMIT)
        .await
        .unwrap();
    cluster.net.cut.write().clear();
    cut.read_barrier(&[group], LIMIT).await.unwrap();
    assert_eq!(cut.get(group, "x").unwrap().value, "majority");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_all_keeps_what_was_acknowledged_and_revisions_rise() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    let group = GroupId::META;
    let mut last = None;
    for index in 0..130 {
        last = Some(
            hosts[2]
                .propose(
                    group,
                    put("counter", &index.to_string(), Expect::Any),
                    LIMIT,
                )
                .await
                .unwrap(),
        );
    }
    for replica in 1..=5 {
        cluster.kill(replica).await;
    }
    drop(hosts);
    let all: Vec<u64> = (1..=5).collect();
    let hosts: Vec<Host> = all.iter().map(|id| cluster.start(*id)).collect();
    for host in &hosts {
        host.set_members(members(&all)).await;
    }
    hosts[4].read_barrier(&[group], LIMIT).await.unwrap();
    assert_eq!(hosts[4].get(group, "counter").unwrap().value, "129");
    let next = hosts[4]
        .propose(group, put("counter", "130", Expect::Any), LIMIT)
        .await
        .unwrap();
    assert!(next.revision > last.unwrap().revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_stop_hands_leadership_over() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    let leader = hosts[0].status().borrow()[&GroupId::META].leader.unwrap();
    let host = &hosts[leader as usize - 1];
    assert!(host.hand_over(LIMIT).await);
    let led = host.status().borrow().values().filter(|s| s.leads).count();
    assert_eq!(led, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_members_can_stop_when_it_was_cordoned_before() {
    let mut cluster = Cluster::new();
    let hosts = [cluster.start(1), cluster.start(2)];
    hosts[0].set_members(members(&[1])).await;
    hosts[0].bootstrap(groups()).await.unwrap();
    let tell = async |cordoned: u64| {
        for host in &hosts {
            let members = members(&[1, 2]).into_iter().map(|member| MemberInfo {
                cordoned: member.replica == cordoned,
                ..member
            });
            host.set_members(members.collect()).await;
        }
    };
    // As both know, while the other one follows.
    let votes_alone = |replica: u64| {
        let knows = |host: &Host| {
            let status = host.status();
            let status = status.borrow();
            groups().iter().all(|id| {
                status.get(id).is_some_and(|group| {
                    group.voters.iter().eq([&replica])
                        && group.learners.len() == 1
                        && group.leader == Some(replica)
                })
            })
        };
        hosts.iter().all(knows)
    };
    tell(0).await;
    support::until("the first one votes", || votes_alone(1)).await;
    assert!(!hosts[0].hand_over(LIMIT).await, "there is no other voter");
    tell(1).await;
    support::until("the other one votes", || votes_alone(2)).await;
    assert!(hosts[0].hand_over(LIMIT).await);
    cluster.kill(1).await;
    for group in groups() {
        let write = put("key", "value", Expect::Any);
        hosts[1].propose(group, write, LIMIT).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reluctant_member_leads_nothing_until_it_may_again() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 3).await;
    let led = |host: &Host| host.status().borrow().values().filter(|s| s.leads).count();
    let all = groups().len();
    let leader = hosts[0].status().borrow()[&GroupId::META].leader.unwrap();
    let host = &hosts[leader as usize - 1];
    host.set_reluctant(true).await;
    support::until("it leads nothing", || led(host) == 0).await;
    support::until("the others lead all", || {
        hosts.iter().map(led).sum::<usize>() == all
    })
    .await;
    let write = put("key", "value", Expect::Any);
    host.propose(GroupId::META, write, LIMIT).await.unwrap();
    assert_eq!(led(host), 0, "the others balance among themselves");
    host.set_reluctant(false).await;
    support::until("it gets its share", || led(host) > 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_sees_every_group_and_hands_leadership_over_through_any_node() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 5).await;
    let group = GroupId::of_shard(2);
    hosts[0]
        .propose(group, put("key", "value", Expect::Any), LIMIT)
        .await
        .unwrap();
    let status = hosts[0].status();
    let leader = status.borrow()[&group].leader.unwrap();
    let to = leader % 5 + 1;
    let asked = &hosts[(to % 5) as usize];
    assert!(asked.transfer(group, to, LIMIT).await.unwrap());
    assert_eq!(asked.status().borrow()[&group].leader, Some(to));

    let there = &hosts[to as usize - 1];
    let detail = async || {
        let details = there.details(LIMIT).await.unwrap().groups;
        assert_eq!(details.len(), groups().len());
        let mut details = details.into_iter();
        details.find(|d| d.status.group == group).unwrap()
    };
    let end = Instant::now() + LIMIT;
    let mut found = detail().await;
    while found.peers.len() < 4 {
        assert!(Instant::now() < end, "the others have not answered it");
        tokio::time::sleep(Duration::from_millis(10)).await;
        found = detail().await;
    }
    assert!(found.applied > 0 && found.commit <= found.last);
    assert!(there.counters().writes.seconds() > 0.0);

    let wrong = asked.transfer(group, 77, LIMIT).await;
    assert!(
        matches!(wrong, Err(TransferError::NotVoter { to: 77, .. })),
        "{wrong:?}"
    );
    let unknown = asked.transfer(GroupId::of_shard(9), to, LIMIT).await;
    assert!(
        matches!(unknown, Err(TransferError::UnknownGroup { .. })),
        "{unknown:?}"
    );
    let gone = to % 5 + 1;
    cluster.kill(gone).await;
    let silent = loop {
        let tried = there.transfer(group, gone, Duration::from_secs(1)).await;
        match tried {
            // Until the leader has missed it for an election timeout.
            Err(TransferError::Timeout { .. }) => {}
            other => break other,
        }
    };
    assert!(
        matches!(silent, Err(TransferError::Silent { .. })),
        "{silent:?}"
    );
    let details = there.details(LIMIT).await.unwrap();
    assert!(details.silent.contains(&gone), "{details:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_larger_than_a_frame_reaches_a_new_member_in_pieces_each_sent_once() {
    const PIECE: u64 = 256 * 1024;
    let mut cluster = Cluster::new();
    cluster.tick = Duration::from_millis(100);
    let mut hosts = formed(&mut cluster, 3).await;
    let group = GroupId::of_shard(1);
    let value = |number: u8| Bytes::from(vec![number; 1_000_000]);
    for number in 0..20 {
        let command = Command::new(vec![Operation::Put {
            key: format!("key-{number:02}"),
            value: value(number),
            expect: Expect::Absent,
        }]);
        hosts[0].propose(group, command, LIMIT).await.unwrap();
    }
    // It is lost in the middle, and found again.
    *cluster.net.cut_after.write() = Some((node(4), 10));
    hosts.push(cluster.start(4));
    for host in &hosts {
        host.set_members(members(&[1, 2, 3, 4])).await;
    }
    let net = cluster.net.clone();
    support::until("it is cut off", || net.cut.read().contains(&node(4))).await;
    let unknown = hosts[3].check_here(&[group]);
    assert_eq!(unknown, Err(ReadError::UnknownGroup { group }));
    assert_eq!(hosts[3].staleness(group).age, None);
    net.cut.write().clear();
    support::until("it has all", || hosts[3].list(group, "key-").0.len() == 20).await;
    assert_eq!(hosts[3].check_here(&[group]), Ok(()));
    support::until("it knows so", || hosts[3].staleness(group).age.is_some()).await;
    let sent: u64 = hosts
        .iter()
        .map(|host| host.counters().snapshot_pieces_sent.load(Ordering::Relaxed))
        .sum();
    let whole = 20_000_000_u64.div_ceil(PIECE);
    let lost_at_most = 4;
    assert!(
        (whole..=whole + lost_at_most).contains(&sent),
        "{sent} pieces, {whole} would do"
    );

    // Its files hold a group of this size, too.
    cluster.kill(4).await;
    hosts[3] = cluster.start(4);
    hosts[3].set_members(members(&[1, 2, 3, 4])).await;
    hosts[3].read_barrier(&[group], LIMIT).await.unwrap();
    for (number, (_, entry)) in hosts[3].list(group, "key-").0.into_iter().enumerate() {
        assert_eq!(entry.value, value(number as u8));
    }
    let mut writer = BackupWriter::default();
    let begun = writer.begin(FederationId::from_bytes([7; 32]), Timestamp::from_millis(1));
    let mut bytes = begun.unwrap().to_vec();
    let state = hosts[3].group_backup(group).unwrap().unwrap();
    bytes.extend_from_slice(&writer.group(group, state).unwrap());
    bytes.extend_from_slice(&writer.end().unwrap());
    assert_eq!(Backup::read(&bytes).unwrap().list(group, "key-").len(), 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_goes_to_where_writes_are_submitted_when_that_is_far() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 3).await;
    let group = GroupId::of_shard(0);
    let leader = hosts[0].leader(group).unwrap();
    let home = hosts.iter().find(|host| host.replica() != leader).unwrap();
    let submit = async || {
        let command = put("key", "value", Expect::Any);
        home.submit(group, command, LIMIT).await.unwrap();
    };
    for host in &hosts {
        let far = members(&[1, 2, 3]).into_iter().map(|member| MemberInfo {
            far: member.replica != host.replica(),
            ..member
        });
        host.set_members(far.collect()).await;
    }
    // Writes of the federation itself do not count, even over a time in which writes of clients
    // would.
    let judged = tokio::time::Instant::now() + JUDGED;
    while tokio::time::Instant::now() < judged {
        let command = put("own", "value", Expect::Any);
        home.propose(group, command, LIMIT).await.unwrap();
        assert_eq!(home.leader(group), Some(leader));
    }
    // The last entries of a busy group are under way to the others at any moment.
    let mut load = pin!(stream::repeat_with(submit).buffer_unordered(16));
    let deadline = tokio::time::Instant::now() + LIMIT;
    while home.leader(group) != Some(home.replica()) {
        assert!(
            tokio::time::Instant::now() < deadline,
            "it stays where it is"
        );
        load.next().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_closed_at_one_member_is_a_moment_of_all_groups() {
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 3).await;
    let shards: Vec<GroupId> = groups()
        .into_iter()
        .filter(|g| *g != GroupId::META)
        .collect();
    let mut last = Revision::NONE;
    for turn in 0..20 {
        let group = shards[turn % shards.len()];
        let command = put("key", &turn.to_string(), Expect::Any);
        let written = hosts[turn % 3]
            .propose(group, command, LIMIT)
            .await
            .unwrap();
        let reader = &hosts[(turn + 1) % 3];
        reader
            .close(&shards, written.revision, LIMIT)
            .await
            .unwrap();
        // Later writes have higher revisions, in every group and under every leader.
        assert!(written.revision > last, "{turn}");
        last = written.revision;
        let before = reader.list_at(group, Part::all("key"), last).await.unwrap();
        assert_eq!(before.entries[0].1.value, turn.to_string());
        let command = put("key", "later", Expect::Any);
        let later = hosts[turn % 3]
            .propose(group, command, LIMIT)
            .await
            .unwrap();
        assert!(later.revision > last);
        // One that changes nothing has a stamp, too.
        let check = Command::new(vec![Operation::Check {
            key: "none".to_owned(),
            expect: Expect::Absent,
        }]);
        let checked = hosts[turn % 3].propose(group, check, LIMIT).await.unwrap();
        assert!(checked.revision > later.revision);
        last = checked.revision;
        // The next turn writes to another group.
        reader.close(&shards, last, LIMIT).await.unwrap();
        let then = reader.list_at(group, Part::all("key"), written.revision);
        let then = tokio::time::timeout(LIMIT, then).await.unwrap().unwrap();
        assert_eq!(then, before, "as it was, with a later write there");
    }
}

/// After this many writes, the group does not remember an earlier command any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_may_have_been_forgotten_is_not_done_again_and_what_is_new_is_done_once() {
    const REMEMBERED: usize = 8192;
    let mut cluster = Cluster::new();
    cluster.tick = Duration::from_millis(100);
    let hosts = formed(&mut cluster, 3).await;
    let group = GroupId::of_shard(1);
    let leader = hosts[0].leader(group).unwrap();
    let (there, behind) = (
        &hosts[leader as usize - 1],
        &hosts[leader as usize % hosts.len()],
    );
    let first = put("first", "", Expect::Any);
    there.propose(group, first.clone(), LIMIT).await.unwrap();
    support::until("it has the first", || behind.get(group, "first").is_some()).await;
    let since = behind.revision(group);
    cluster.net.narrow.write().insert(node(behind.replica()));
    let value = "7".repeat(2 * SMALL);
    let others = (0..=REMEMBERED).map(|_| {
        let command = put("others", &value, Expect::Any);
        there.propose(group, command, LIMIT)
    });
    futures::future::try_join_all(others).await.unwrap();

    // A client may repeat it at any time.
    let before = there.get(group, "first");
    for asked in [false, true] {
        let earlier = Earlier { since, asked };
        let repeated = there
            .submit_since(group, first.clone(), earlier, LIMIT)
            .await;
        let newest = there.revision(group);
        assert_eq!(repeated, Err(ProposeError::Forgotten { group, newest }));
    }
    assert_eq!(there.get(group, "first"), before);
    // It names an old revision, and does not take the answer for a lost one.
    assert_eq!(behind.revision(group), since);
    let new = put("new", "", Expect::Any);
    let committed = behind.propose(group, new, LIMIT).await.unwrap();
    assert_eq!(
        there.get(group, "new").unwrap().modified,
        committed.revision
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_is_said_only_where_nothing_was_done() {
    const SHORT: Duration = Duration::from_millis(200);
    let mut cluster = Cluster::new();
    cluster.tick = Duration::from_millis(100);
    let hosts = formed(&mut cluster, 3).await;
    let group = GroupId::of_shard(0);
    let leader = hosts.iter().find(|host| host.leads(group)).unwrap();
    // Heartbeats reach the other nodes, but writes do not. So the leader stays and commits nothing.
    let others = hosts.iter().map(Host::replica);
    let others = others.filter(|id| *id != leader.replica());
    cluster.net.narrow.write().extend(others.map(node));
    let value = "7".repeat(2_000_000);
    let mut number = 0;
    let refused = loop {
        number += 1;
        let key = format!("key-{number}");
        let command = put(&key, &value, Expect::Any);
        match leader.submit(group, command, SHORT).await {
            Err(ProposeError::Busy { .. }) => break key,
            Err(ProposeError::Timeout { .. }) => assert!(number < 50, "it takes any amount"),
            other => panic!("{other:?}"),
        }
    };
    // Another node was asked before, and the command may have taken effect there.
    let earlier = Earlier {
        since: leader.revision(group),
        asked: true,
    };
    let command = put("asked", &value, Expect::Any);
    let repeated = leader.submit_since(group, command, earlier, SHORT).await;
    assert_eq!(repeated, Err(ProposeError::Timeout { group }));

    cluster.net.narrow.write().clear();
    let last = put("last", "", Expect::Any);
    leader.propose(group, last, LIMIT).await.unwrap();
    assert!(leader.get(group, "key-1").is_some(), "it was in doubt");
    assert!(leader.get(group, &refused).is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_leaves_no_replaced_value_at_any_node_however_late_it_comes() {
    const MARK: &str = "marked-password";
    let mut cluster = Cluster::new();
    let hosts = formed(&mut cluster, 3).await;
    let (group, other) = (GroupId::of_shard(0), GroupId::of_shard(1));
    let write = async |group, key: &str, value: &str| {
        let written = hosts[0].propose(group, put(key, value, Expect::Any), LIMIT);
        written.await.unwrap().revision
    };
    write(other, "kept", "value").await;
    // More than a segment, so that the value is in a snapshot and in files in reserve, too.
    let large = MARK.repeat(20_000);
    for _ in 0..70 {
        write(group, "secret", &large).await;
    }
    hosts[2].read_barrier(&[group], LIMIT).await.unwrap();
    cluster.kill(3).await;
    let before = write(group, "secret", "encrypted").await;
    assert!((1..=3).all(|replica| cluster.has_on_disk(replica, MARK)));
    let asked = write(group, krake_consensus::PURGE_KEY, "").await;

    let mut all = hosts[..2].to_vec();
    for replica in 1..=4 {
        // The third node returns, and the fourth is new.
        if replica > 2 {
            all.push(cluster.start(replica));
            for host in &all {
                host.set_members(members(&Vec::from_iter(1..=replica)))
                    .await;
            }
        }
        let host = &all[replica as usize - 1];
        support::until("it has purged", || host.purged(group) >= asked).await;
        assert!(!cluster.has_on_disk(replica, MARK), "replica {replica}");
        let (_, backup) = host.group_backup(group).unwrap().unwrap();
        let backup = String::from_utf8_lossy(&backup);
        assert!(backup.contains("encrypted") && !backup.contains(MARK));
    }
    assert!(hosts[0].follow(group, before).is_ok());

    cluster.kill(2).await;
    let back = cluster.start(2);
    assert_eq!(back.purged(group), asked);
    assert_eq!(back.get(group, "secret").unwrap().value, "encrypted");
    assert_eq!(back.get(other, "kept").unwrap().value, "value");
}
