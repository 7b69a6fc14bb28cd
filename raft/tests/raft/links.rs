//! What Raft requires of the links: ordering, lanes, snapshot cancellation, pauses, address changes and
//! shutdown.

use std::num::NonZeroU64;

use actix_memberlist_raft::{MAX_COMMAND, RaftError, Role};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::moving_host::{Machine, anywhere, eth, host};
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::{Instant, sleep};

use crate::group::{Group, assert_error_contains, name, read, swap};

/// Returns a group and three indexes: the leader, a follower, and a killed follower that needs a multi-chunk
/// snapshot.
async fn with_a_follower_far_behind(seed: u64) -> (Group, [usize; 3]) {
    let mut group = Group::new(seed, 3, 1).await;
    group.log_size = 1000;
    group.bootstrap().await;
    let [leader, follower, behind] = group.roles().await;
    group.kill(behind).await;

    for key in 0..3 {
        assert_eq!(swap(&group.client(), &key.to_string(), 0, vec![key; 400_000]).await, Ok(true));
    }

    // Write until the log is twice as large as the state, so that the next snapshot contains all values.
    let mut number = 0;
    while group.status().await.voters[leader].log.unwrap().first < 6 {
        assert_eq!(swap(&group.client(), "filler", number, vec![0; 400_000]).await, Ok(true));
        number += 1;
        sleep(ms(500)).await;
    }
    (group, [leader, follower, behind])
}

/// Limits the traffic from node `from` to node `to` to `bytes` per second.
fn throttle(group: &Group, from: usize, to: usize, bytes: u64) {
    group.processes[from].node.faults().to(&addr(to)).unwrap().throttle(NonZeroU64::new(bytes).unwrap());
}

/// Asserts that the node `i` has the values, by making it the only voter.
async fn assert_has_the_values(group: &Group, i: usize) {
    for other in (0..3).filter(|other| *other != i) {
        group.client().voters().remove(&name(other), secs(10)).await.unwrap();
        sleep(secs(2)).await;
    }
    for key in 0..3 {
        assert!(read(&group.client(), &key.to_string()).await == Ok((1, vec![key; 400_000].into())));
    }
}

#[test]
fn heartbeats_do_not_wait_behind_a_snapshot() {
    paused(async {
        let (mut group, [leader, other, behind]) = with_a_follower_far_behind(1).await;
        let term = group.status().await.term;
        throttle(&group, leader, behind, 300_000);
        group.restart(behind).await;
        group.until(|status| status.voters[behind].role == Role::Follower).await;
        sleep(secs(1)).await;
        // From here on, every read needs a heartbeat response from the follower that is receiving the
        // snapshot.
        group.set_stopped(other, true);
        let mut reads = 0;
        while group.status().await.voters[behind].log.unwrap().first == 0 {
            assert_eq!(group.client().read(&"none".to_owned(), ms(300)).await, Ok((0, "".into())));
            reads += 1;
        }
        assert!(reads > 20, "the snapshot finished after only {reads} reads");
        group.set_stopped(other, false);
        assert_eq!(group.settle().await.term, term);
    });
}

#[test]
fn interrupted_snapshot_is_resent() {
    paused(async {
        let (mut group, [leader, other, behind]) = with_a_follower_far_behind(2).await;
        throttle(&group, leader, behind, 300_000);
        group.restart(behind).await;
        let is_still_behind =
            async |group: &Group| group.status().await.voters[behind].log.unwrap().first == 0;
        // Interrupt the transfer with a connection reset, a follower power cut, and a leader that pauses with
        // its connection open.
        sleep(secs(3)).await;
        group.world.network.reset_streams(addr(leader), addr(behind));
        sleep(secs(3)).await;
        assert!(is_still_behind(&group).await);
        group.kill(behind).await;
        group.restart(behind).await;
        sleep(secs(3)).await;
        assert!(is_still_behind(&group).await);
        group.set_stopped(leader, true);
        let since = Instant::now();
        group
            .until(|status| status.leader == Some(name(other)) && status.voters[behind].lag == Some(0))
            .await;
        assert!(since.elapsed() < secs(5), "the follower waited for the old leader's snapshot");
        group.set_stopped(leader, false);
        group.settle().await;
        // Restart the follower from its own disk.
        group.kill(behind).await;
        group.restart(behind).await;
        group.settle().await;
        assert_has_the_values(&group, behind).await;
    });
}

#[test]
fn snapshot_for_a_voter_that_is_removed_is_cancelled() {
    paused(async {
        let (mut group, [leader, _, behind]) = with_a_follower_far_behind(3).await;
        throttle(&group, leader, behind, 300_000);
        group.restart(behind).await;
        let received = |group: &Group| group.processes[behind].node.metrics().stream_bytes_received;
        sleep(secs(2)).await;
        group.client().voters().remove(&name(behind), secs(1)).await.unwrap();
        sleep(secs(1)).await;
        let before = received(&group);
        sleep(secs(10)).await;
        assert!(before > 100_000 && received(&group) < before + 20_000, "{before}, {}", received(&group));
    });
}

#[test]
fn follower_that_is_slower_than_the_writers_does_not_let_the_log_grow() {
    paused(async {
        let mut group: Group = Group::new(9, 3, 1).await;
        group.log_size = 100_000;
        group.bootstrap().await;
        let [leader, slow, _] = group.roles().await;
        throttle(&group, leader, slow, 50_000);
        for number in 0..120 {
            assert_eq!(swap(&group.client(), "a", number, vec![0; 10_000]).await, Ok(true));
            let log = group.status().await.voters[leader].log.unwrap();
            sleep(ms(40)).await;
            assert!(log.last - log.first < 60, "{log:?}");
        }
        group.settle().await;
    });
}

#[test]
fn large_and_small_commands_arrive_in_order_and_larger_ones_are_refused() {
    paused(async {
        let group: Group = Group::bootstrapped(4, 3).await;
        let (client, term) = (group.client(), group.status().await.term);
        let sizes = (0..40).map(|i| if i % 4 == 0 { MAX_COMMAND - 20 } else { i });
        let swaps = sizes.map(async |size| swap(&client, "a", 7, vec![0; size]).await);
        let start = Instant::now();
        assert!(join_all(swaps).await.iter().all(|swapped| *swapped == Ok(false)));
        assert_eq!(group.settle().await.term, term);
        // Out-of-order entries would be rejected and resent after a backoff.
        assert!(start.elapsed() < ms(500), "{:?}", start.elapsed());
        for node in group.processes.iter().map(|process| process.node.metrics()) {
            assert_eq!(node.dropped.get("handler_busy").copied().unwrap_or(0), 0);
        }
        assert_error_contains(swap(&client, "a", 0, vec![0; MAX_COMMAND]).await, "(max 524288)");
    });
}

#[test]
fn writes_beyond_the_leaders_capacity_all_succeed() {
    paused(async {
        let group: Group = Group::bootstrapped(5, 3).await;
        let client = group.client();
        let swaps = (0..1500).map(async |key| swap(&client, &key.to_string(), 0, "").await);
        assert!(join_all(swaps).await.iter().all(|swapped| *swapped == Ok(true)));
    });
}

#[test]
fn paused_follower_catches_up_when_it_is_resumed() {
    paused(async {
        let group: Group = Group::bootstrapped(6, 3).await;
        let ([leader, follower, _], term) = (group.roles().await, group.status().await.term);
        let faults = group.processes[leader].node.faults();
        // The first pause is shorter than an election timeout. The second is longer than the append and link
        // timeouts.
        for (number, length) in [(0, ms(300)), (1, secs(25))] {
            faults.pause(&addr(follower)).unwrap();
            assert_eq!(swap(&group.client(), "a", number, "x").await, Ok(true));
            sleep(length).await;
            assert_eq!(group.status().await.voters[follower].lag, Some(1));
            faults.resume(&addr(follower)).unwrap();
            let since = Instant::now();
            assert_eq!(group.settle().await.term, term);
            assert!(since.elapsed() < secs(2), "{:?} after a pause of {length:?}", since.elapsed());
        }
    });
}

#[test]
fn voters_are_found_at_new_addresses() {
    paused(async {
        let mut group: Group = Group::bootstrapped(7, 3).await;
        let (before, [_, restarted, moved]) = (group.status().await, group.roles().await);
        group.kill(restarted).await;
        group.start_node(restarted, group.world.renamed(20, &name(restarted))).await;
        group.start_voter(restarted).await;
        group.settle().await;

        group.kill(moved).await;
        let machine = Machine::new(&group.world, &[moved, 30], host(&[eth(moved)]));
        group
            .start_node(moved, group.world.builder(moved).bind_addr(anywhere()).network(machine.clone()))
            .await;
        group.start_voter(moved).await;
        group.settle().await;
        machine.moves(1, host(&[eth(30)]));
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        let after = group.settle().await;
        assert_eq!(group.processes[moved].node.view().local().addr, addr(30));
        assert!(before.voters.iter().zip(&after.voters).all(|(before, after)| before.id == after.id));
        assert_eq!(after.term, before.term);
    });
}

#[test]
fn calls_fail_when_their_node_stops() {
    paused(async {
        let group: Group = Group::bootstrapped(8, 3).await;
        let client = group.client();
        assert_eq!(swap(&client, "a", 0, "x").await, Ok(true));
        for i in 0..3 {
            group.set_stopped(i, true);
        }
        let (writer, reader) = (client.clone(), client.clone());
        let write = spawn(async move { swap(&writer, "a", 1, "y").await });
        let reading = spawn(async move { read(&reader, "a").await });
        sleep(secs(1)).await;
        let since = Instant::now();
        group.processes[3].node.shutdown().await;
        assert!(matches!(write.await.unwrap(), Err(RaftError::Unknown(_))));
        assert_error_contains(reading.await.unwrap(), "refused: this node has stopped");
        assert_error_contains(swap(&client, "a", 1, "y").await, "refused: this node has stopped");
        assert!(since.elapsed() < ms(200), "{:?}", since.elapsed());
    });
}
