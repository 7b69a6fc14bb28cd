//! The loss of the leader, of a follower and of the majority.

use std::time::Duration;

use actix_memberlist::network::memory::Link;
use actix_memberlist_raft::{RaftError, Role};
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::{Instant, sleep, sleep_until};

use crate::group::{Group, assert_says, name, problem, read, swap};

#[derive(Clone, Copy, Debug)]
enum End {
    Killed,
    Unplugged,
    Stopped,
    Leaves,
    StopsItsVoter,
}

/// The longest time between two commits of a client that writes without a pause while the leader ends.
fn longest_gap(seed: u64, voters: usize, end: End) -> Duration {
    paused(async {
        let mut group: Group = Group::founded(seed, voters).await;
        let (leader, client) = (group.leader().await, group.client());
        let writer = spawn(async move {
            let (start, mut last, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
            while last < start + ms(600) {
                if swap(&client, "a", 7, "").await.is_ok() {
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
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
            End::Leaves => drop(group.processes[leader].node.leave(secs(5)).await.unwrap()),
            End::StopsItsVoter => group.processes[leader].voter.take().unwrap().stop().await,
        }
        let longest = writer.await.unwrap();
        assert_ne!(group.leader().await, leader);
        longest
    })
}

fn assert_gaps(ends: &[End], limit: Duration) {
    for end in ends {
        let gaps = seeds("FAILOVER", 2).0.map(|seed| longest_gap(seed, 3 + 2 * (seed as usize % 2), *end));
        let mut gaps: Vec<_> = gaps.collect();
        gaps.sort();
        println!("{end:?}: median {:?}, longest {:?}", gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
        assert!(gaps[gaps.len() - 1] < limit, "{end:?}: {gaps:?}");
    }
}

#[test]
fn writes_go_on_within_two_seconds_of_the_leaders_failure() {
    assert_gaps(&[End::Killed, End::Unplugged, End::Stopped], secs(2));
}

#[test]
fn leader_that_ends_in_order_hands_over_without_an_election_timeout() {
    assert_gaps(&[End::Leaves, End::StopsItsVoter], ms(500));
}

#[test]
fn follower_that_returns_from_a_cut_deposes_nobody() {
    paused(async {
        let group: Group = Group::founded(1, 3).await;
        let (before, [_, follower, _]) = (group.status().await, group.roles().await);
        group.world.network.unplug(addr(follower));
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        sleep(secs(10)).await;
        let status = group.status().await;
        assert_eq!((status.voters[follower].role, status.voters[follower].lag), (Role::Silent, Some(1)));
        assert_eq!(problem(&status, follower), "the cluster holds it for dead");
        group.world.network.plug_in(addr(follower));
        let after = group.settle().await;
        assert_eq!((after.leader, after.term), (before.leader, before.term));
    });
}

#[test]
fn leader_that_is_cut_off_from_its_followers_answers_no_read() {
    paused(async {
        let group: Group = Group::founded(2, 3).await;
        let [leader, a, b] = group.roles().await;
        let stale = group.processes[leader].raft.clone();
        assert_eq!(swap(&stale, "a", 0, "old").await, Ok(true));
        group.world.network.unplug(addr(leader));
        sleep(secs(2)).await;
        assert_eq!(swap(&group.processes[a].raft, "a", 1, "new").await, Ok(true));
        assert_eq!(read(&group.processes[b].raft, "a").await, Ok((2, "new".into())));
        assert_says(read(&stale, "a").await, "it hears from no majority");
    });
}

#[test]
fn late_answers_to_old_entries_confirm_no_read() {
    paused(async {
        let group: Group = Group::founded(4, 3).await;
        let ([leader, a, b], network) = (group.roles().await, &group.world.network);
        let stale = group.processes[leader].raft.clone();
        assert_eq!(swap(&stale, "a", 0, "old").await, Ok(true));
        let delay = |from, by| {
            network.set_link(addr(from), addr(leader), Link { latency: by..by, ..Link::default() })
        };
        group.settle().await;
        sleep(ms(50)).await;
        // The first answer commits the entry, of which the leader then tells the other follower.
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
        assert_says(read(&stale, "a").await, "not done");
        assert_eq!(write.await.unwrap(), Ok(true), "the late answers have not come");
    });
}

#[test]
fn leader_that_reaches_one_follower_of_four_lets_it_vote_for_another() {
    paused(async {
        let mut group: Group = Group::founded(5, 5).await;
        let leader = group.leader().await;
        group.kill((leader + 1) % 5).await;
        group.world.network.partition(&[addr(leader)], &[addr((leader + 2) % 5), addr((leader + 3) % 5)]);
        group.until(|status| status.leader.as_ref().is_some_and(|new| *new != name(leader))).await;
    });
}

#[test]
fn without_a_majority_nothing_is_done_and_the_error_says_why() {
    paused(async {
        let mut group: Group = Group::founded(3, 3).await;
        let ([leader, a, b], client) = (group.roles().await, group.client());
        assert_eq!(swap(&client, "a", 0, "x").await, Ok(true));
        group.kill(a).await;
        group.processes[b].voter.take().unwrap().stop().await;
        sleep(secs(5)).await;
        let Err(RaftError::Unavailable(why)) = swap(&client, "a", 1, "y").await else { panic!("it is done") };
        for (i, state) in [
            (leader, "it hears from no majority"),
            (a, "the cluster holds it for dead"),
            (b, "it runs no voter"),
        ] {
            assert!(why.contains(&format!("{} ({state})", name(i))), "{why}");
        }
        assert_eq!(group.status().await.leader, None);
        group.restart(a).await;
        group.leader().await;
        assert_eq!(read(&client, "a").await, Ok((1, "x".into())));
    });
}
