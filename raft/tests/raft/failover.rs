//! Failure of the leader, of a follower, and of a quorum.

use std::time::Duration;

use actix_memberlist::network::memory::Link;
use actix_memberlist_raft::{RaftError, Role};
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::{Instant, sleep, sleep_until};

use crate::group::{Group, assert_error_contains, name, problem, read, swap};

#[derive(Clone, Copy, Debug)]
enum End {
    Killed,
    Unplugged,
    Stopped,
    Leaves,
    StopsItsVoter,
}

/// Returns the longest gap between two commits of a continuously writing client while the leader goes down.
fn longest_gap(seed: u64, voters: usize, end: End) -> Duration {
    paused(async {
        let mut group: Group = Group::bootstrapped(seed, voters).await;
        let leader = group.leader().await;
        let client = group.client();

        let writer = spawn(async move {
            let start = Instant::now();
            let mut last_commit = start;
            let mut longest = Duration::ZERO;
            while last_commit < start + ms(600) {
                if swap(&client, "a", 7, "").await.is_ok() {
                    longest = longest.max(last_commit.elapsed());
                    last_commit = Instant::now();
                    sleep(ms(20)).await;
                }
                assert!(start.elapsed() < secs(60), "there is no new leader");
            }
            longest
        });

        sleep(ms(100 + seed * 37 % 100)).await;
        match end {
            End::Killed => group.kill(leader).await,
            End::Unplugged => group.world.network.unplug(addr(leader)),
            End::Stopped => group.set_stopped(leader, true),
            End::Leaves => {
                group.processes[leader].node.leave(secs(5)).await.unwrap();
            }
            End::StopsItsVoter => group.processes[leader].voter.take().unwrap().stop().await,
        }

        let longest = writer.await.unwrap();
        assert_ne!(group.leader().await, leader);
        longest
    })
}

fn assert_gaps(ends: &[End], limit: Duration) {
    for end in ends {
        let mut gaps = seeds(0..2).run(|seed| {
            let gap = longest_gap(seed, 3 + 2 * (seed as usize % 2), *end);
            assert!(gap < limit, "{end:?}: {gap:?}");
            gap
        });
        gaps.sort();
        println!("{end:?}: median {:?}, longest {:?}", gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    }
}

#[test]
fn writes_resume_within_two_seconds_of_leader_failure() {
    assert_gaps(&[End::Killed, End::Unplugged, End::Stopped], secs(2));
}

#[test]
fn graceful_stop_transfers_leadership_without_an_election_timeout() {
    assert_gaps(&[End::Leaves, End::StopsItsVoter], ms(500));
}

#[test]
fn follower_returning_from_a_partition_does_not_depose_the_leader() {
    paused(async {
        let group: Group = Group::bootstrapped(1, 3).await;
        let (before, [_, follower, _]) = (group.status().await, group.roles().await);
        group.world.network.unplug(addr(follower));
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        sleep(secs(10)).await;
        let status = group.status().await;
        assert_eq!((status.voters[follower].role, status.voters[follower].lag), (Role::Silent, Some(1)));
        assert_eq!(problem(&status, follower), "its member state is dead");
        group.world.network.plug_in(addr(follower));
        let after = group.settle().await;
        assert_eq!((after.leader, after.term), (before.leader, before.term));
    });
}

#[test]
fn partitioned_leader_serves_no_read_and_no_write() {
    paused(async {
        let group: Group = Group::bootstrapped(2, 3).await;
        let [leader, a, b] = group.roles().await;
        let stale = group.processes[leader].raft.clone();
        assert_eq!(swap(&stale, "a", 0, "old").await, Ok(true));
        group.world.network.unplug(addr(leader));
        sleep(secs(2)).await;
        assert_eq!(swap(&group.processes[a].raft, "a", 1, "new").await, Ok(true));
        assert_eq!(read(&group.processes[b].raft, "a").await, Ok((2, "new".into())));
        assert_error_contains(read(&stale, "a").await, "leader without a quorum");
        assert_error_contains(swap(&stale, "a", 1, "stale").await, "not executed");

        group.world.network.plug_in(addr(leader));
        sleep(secs(60)).await;
        assert_eq!(read(&stale, "a").await, Ok((2, "new".into())));
    });
}

#[test]
fn delayed_append_responses_do_not_confirm_a_read() {
    paused(async {
        let group: Group = Group::bootstrapped(4, 3).await;
        let ([leader, a, b], network) = (group.roles().await, &group.world.network);
        let stale = group.processes[leader].raft.clone();
        assert_eq!(swap(&stale, "a", 0, "old").await, Ok(true));
        let delay = |from, by| {
            network.set_link(addr(from), addr(leader), Link { latency: by..by, ..Link::default() });
        };
        group.settle().await;
        sleep(ms(50)).await;
        // A link replaces a connection that is silent for 1.5 s, so an acknowledgement arrives halfway.
        for follower in [a, b] {
            delay(follower, ms(1300));
            let id = group.processes[follower].node.view().local().id.clone();
            let peer = group.processes[leader].node.peer(&id).unwrap();
            drop(peer.send_bytes("".into()).unwrap());
        }
        sleep(ms(5)).await;
        // The first response commits the entry, and the leader then notifies the other follower.
        delay(a, ms(2500));
        delay(b, ms(2600));
        let writer = stale.clone();
        let write = spawn(async move { swap(&writer, "b", 0, "").await });
        sleep(ms(20)).await;
        for follower in [a, b] {
            network.set_link(
                addr(leader),
                addr(follower),
                Link { latency: secs(60)..secs(60), ..Link::default() },
            );
            delay(follower, secs(60));
        }
        let start = Instant::now();
        sleep(ms(1500)).await;
        assert_eq!(swap(&group.processes[a].raft, "a", 1, "new").await, Ok(true));
        sleep_until(start + ms(2400)).await;
        assert_error_contains(read(&stale, "a").await, "not executed");
        assert_eq!(write.await.unwrap(), Ok(true), "the delayed responses did not arrive");
    });
}

#[test]
fn leader_that_reaches_one_follower_of_four_lets_it_vote_for_another() {
    paused(async {
        let mut group: Group = Group::bootstrapped(5, 5).await;
        let leader = group.leader().await;
        group.kill((leader + 1) % 5).await;
        group.world.network.partition(&[addr(leader)], &[addr((leader + 2) % 5), addr((leader + 3) % 5)]);
        group.until(|status| status.leader.as_ref().is_some_and(|new| *new != name(leader))).await;
    });
}

#[test]
fn write_without_a_quorum_is_not_executed_and_reports_why() {
    paused(async {
        let mut group: Group = Group::bootstrapped(3, 3).await;
        let ([leader, a, b], client) = (group.roles().await, group.client());
        assert_eq!(swap(&client, "a", 0, "x").await, Ok(true));
        group.kill(a).await;
        group.processes[b].voter.take().unwrap().stop().await;
        sleep(secs(5)).await;
        let Err(RaftError::Unavailable(why)) = swap(&client, "a", 1, "y").await else {
            panic!("expected RaftError::Unavailable")
        };
        for (i, state) in
            [(leader, "leader without a quorum"), (a, "its member state is dead"), (b, "not running a voter")]
        {
            assert!(why.contains(&format!("{} ({state})", name(i))), "{why}");
        }
        assert_eq!(group.status().await.leader, None);
        group.restart(a).await;
        group.leader().await;
        assert_eq!(read(&client, "a").await, Ok((1, "x".into())));
    });
}

#[test]
fn committed_writes_survive_a_rolling_restart() {
    paused(async {
        let mut group: Group = Group::bootstrapped(6, 3).await;
        for i in 0..3 {
            assert_eq!(swap(&group.client(), "a", i as u64, "x").await, Ok(true));
            group.processes[i].node.leave(secs(5)).await.unwrap();
            group.kill(i).await;
            group.restart(i).await;
            group.settle().await;
        }
        assert_eq!(read(&group.client(), "a").await, Ok((3, "x".into())));
    });
}

#[test]
fn committed_write_survives_the_loss_of_the_leaders_machine() {
    paused(async {
        let mut group: Group = Group::bootstrapped(7, 3).await;
        let leader = group.leader().await;
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));

        group.world.network.unplug(addr(leader));
        group.kill(leader).await;
        sleep(secs(30)).await;
        assert_eq!(read(&group.client(), "a").await, Ok((1, "x".into())));
        assert_eq!(swap(&group.client(), "a", 1, "y").await, Ok(true));
    });
}
