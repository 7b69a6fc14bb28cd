//! Group bootstrap and membership changes.

use std::time::Duration;

use actix_memberlist::ReadinessCheck;
use actix_memberlist_raft::RowChange::CompareAndSwap;
use actix_memberlist_raft::{REGISTER, Raft, RaftError, Role, Status, Voters};
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::{ms, paused, secs};
use tokio::time::sleep;

use crate::disk::Disk;
use crate::group::{Group, TIMEOUT, assert_error_contains, name, problem, read, swap};

/// Returns the indexes of the nodes in the membership.
fn member_indexes(status: &Status) -> Vec<usize> {
    let member_indexes = status.voters.iter().filter(|voter| voter.lag.is_some());
    member_indexes.map(|voter| voter.name[1..].parse().unwrap()).collect()
}

/// Returns a group with three voters, one stored value, and spares starting at node 3.
pub async fn with_spares(seed: u64, spares: usize) -> Group {
    let mut group = Group::new(seed, 3, spares + 1).await;
    group.bootstrap().await;
    for i in 3..3 + spares {
        group.start_voter(i).await;
    }
    assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
    group
}

#[test]
fn calls_accept_an_endless_timeout() {
    const ENDLESS: Duration = Duration::MAX;
    paused(async {
        let group = with_spares(1, 2).await;
        let client = group.client();
        let command = CompareAndSwap("b".to_owned(), 0, "y".into());
        assert_eq!(client.write(&command, ENDLESS).await, Ok(Some(true)));
        assert_eq!(client.read(&"b".to_owned(), ENDLESS).await.unwrap().1, "y");

        let voters = Voters::find(&group.processes[5].node, REGISTER, ENDLESS).await.unwrap();
        voters.add(&name(3), ENDLESS).await.unwrap();
        voters.replace(&name(3), &name(4), ENDLESS).await.unwrap();
        voters.remove(&name(4), ENDLESS).await.unwrap();
        assert_eq!(member_indexes(&voters.status(ENDLESS).await), [0, 1, 2]);
    });
}

#[test]
fn group_bootstraps_once_all_initial_voters_run_and_agree() {
    paused(async {
        let mut group: Group = Group::new(1, 3, 1).await;
        group.start_voter(0).await;
        group.start_voter(1).await;
        assert_error_contains(
            read(&group.client(), "a").await,
            "waiting for n002 to bootstrap the group: not running a voter",
        );

        let node = group.processes[2].node.clone();
        group.processes[2].raft = Raft::new(&node, ["n002", "n003"]);
        group.start_voter(2).await;
        sleep(secs(2)).await;
        let status = group.status().await;
        assert_eq!(problem(&status, 0), "waiting for n002 to list the same voters: it lists n002, n003");
        assert!(status.voters.iter().all(|voter| voter.log.is_none()));

        group.processes[2].voter.take().unwrap().stop().await;
        group.processes[2].raft = Raft::new(&node, " n002, n000 ,n001,,n000".split(','));
        group.start_voter(2).await;
        assert_eq!(read(&group.client(), "a").await, Ok((0, "".into())));
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2]);
    });
}

#[test]
fn voter_that_has_lost_its_disk_returns_under_a_new_id() {
    paused(async {
        let mut group = with_spares(2, 0).await;
        // Wipe each disk in turn, so that none of the original files survives.
        for i in 0..3 {
            let before = group.settle().await;
            group.kill(i).await;
            group.disks[i] = Disk::default();
            group.restart(i).await;
            let after = group.settle().await;
            assert_eq!(member_indexes(&after), [0, 1, 2]);
            assert_ne!(after.voters[i].id, before.voters[i].id);
        }
        assert_eq!(read(&group.client(), "a").await, Ok((1, "x".into())));
    });
}

fn is_ready(group: &Group, i: usize) -> bool {
    ReadinessCheck::from(group.processes[i].voter.as_ref().unwrap()).passes()
}

async fn wait_until_ready(group: &Group, i: usize) {
    let ready = async {
        while !is_ready(group, i) {
            sleep(ms(1)).await;
        }
    };
    assert!(tokio::time::timeout(secs(120), ready).await.is_ok(), "voter {i} did not become ready");
}

#[test]
fn voter_is_not_ready_before_its_group_has_a_leader() {
    paused(async {
        let mut group: Group = Group::new(1, 3, 2).await;
        for i in [0, 1, 3] {
            group.start_voter(i).await;
        }
        sleep(secs(30)).await;
        assert_eq!([0, 1, 3].map(|i| is_ready(&group, i)), [false; 3]);

        group.start_voter(2).await;
        for i in 0..4 {
            wait_until_ready(&group, i).await;
        }
    });
}

#[test]
fn deploy_with_empty_disks_keeps_the_data_if_it_waits_only_for_readiness() {
    for seed in seeds(0..5) {
        paused(async {
            let mut group = with_spares(seed, 0).await;
            for i in 0..3 {
                group.kill(i).await;
                group.disks[i] = Disk::default();
                group.restart(i).await;
                assert!(!is_ready(&group, i));
                wait_until_ready(&group, i).await;
            }
            assert_eq!(read(&group.client(), "a").await, Ok((1, "x".into())), "seed {seed}");
        });
    }
}

#[test]
fn majority_with_lost_disks_neither_votes_nor_bootstraps_again() {
    paused(async {
        let mut group = with_spares(3, 0).await;
        let files = group.disks.clone();
        for i in 0..2 {
            group.kill(i).await;
        }
        for i in 0..2 {
            group.disks[i] = Disk::default();
            group.restart(i).await;
        }
        sleep(secs(10)).await;
        assert_error_contains(
            read(&group.client(), "a").await,
            "the group already exists, and n002 has its log",
        );
        assert_eq!(
            problem(&group.status().await, 0),
            "its file has a different voter id than the group expects"
        );

        // One of the disks turns out to have been merely unmounted.
        group.kill(0).await;
        group.disks[0] = files[0].clone();
        group.restart(0).await;
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2]);
        assert_eq!(read(&group.client(), "a").await, Ok((1, "x".into())));
        // The second disk returns too, after its voter has been replaced.
        group.kill(1).await;
        group.disks[1] = files[1].clone();
        group.restart(1).await;
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2]);
    });
}

#[test]
fn sole_initial_voter_with_a_lost_disk_rejoins_the_grown_group() {
    paused(async {
        let mut group: Group = Group::new(7, 1, 3).await;
        group.bootstrap().await;
        assert_eq!(swap(&group.client(), "a", 0, "x").await, Ok(true));
        for i in 1..3 {
            group.start_voter(i).await;
            group.client().voters().add(&name(i), TIMEOUT).await.unwrap();
        }
        group.settle().await;
        group.kill(0).await;
        group.disks[0] = Disk::default();
        group.restart(0).await;
        assert_eq!(read(&group.processes[0].raft, "a").await, Ok((1, "x".into())));
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2]);
    });
}

#[test]
fn all_voters_are_replaced_one_by_one_and_a_client_follows() {
    paused(async {
        let mut group = with_spares(4, 3).await;
        let (client, node) = (group.client(), group.processes[6].node.clone());
        for old in 0..3 {
            if old == 0 {
                group.kill(old).await;
            }
            let tool = Voters::find(&node, REGISTER, ms(100)).await.unwrap();
            tool.replace(&name(old), &name(old + 3), TIMEOUT).await.unwrap();
            sleep(secs(1)).await;
            assert_eq!(swap(&client, "a", old as u64 + 1, "y").await, Ok(true));
            let status = tool.status(ms(100)).await;
            assert_eq!(member_indexes(&status), [old + 1, old + 2, old + 3]);
            if old > 0 {
                assert_eq!((&status.voters[0].name, status.voters[0].role), (&name(old), Role::Spare));
                group.kill(old).await;
            }
        }
        assert_eq!(read(&client, "a").await, Ok((4, "y".into())));
        // One current voter name is enough.
        assert_eq!(read(&Raft::new(&node, ["n000", "n004"]), "a").await, Ok((4, "y".into())));
        assert!(Voters::find(&node, "another", ms(100)).await.is_none());
    });
}

#[test]
fn group_grows_to_five_and_shrinks_to_one() {
    paused(async {
        let group = with_spares(5, 2).await;
        let voters = group.client().voters().clone();
        for i in 3..5 {
            voters.add(&name(i), TIMEOUT).await.unwrap();
        }
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2, 3, 4]);
        for i in 0..4 {
            voters.remove(&name(i), TIMEOUT).await.unwrap();
            sleep(secs(2)).await;
        }
        assert_eq!(member_indexes(&group.settle().await), [4]);
        assert_error_contains(voters.remove("n004", TIMEOUT).await, "a group must have 1 to 7 voters");
        assert_eq!(swap(&group.client(), "a", 1, "y").await, Ok(true));
    });
}

#[test]
fn removed_leader_can_be_added_again_immediately() {
    paused(async {
        let group = with_spares(5, 0).await;
        let (leader, voters) = (name(group.leader().await), group.client().voters().clone());
        voters.remove(&leader, TIMEOUT).await.unwrap();
        voters.add(&leader, TIMEOUT).await.unwrap();
        assert_eq!(member_indexes(&group.settle().await), [0, 1, 2]);
    });
}

#[test]
fn change_that_cannot_work_is_refused_with_its_reason() {
    paused(async {
        let mut group = with_spares(6, 1).await;
        let ([_, a, b], voters) = (group.roles().await, group.client().voters().clone());
        assert_error_contains(voters.replace("n009", "n003", TIMEOUT).await, "refused: n009 is not a voter");
        assert_error_contains(voters.replace("n000", "n001", TIMEOUT).await, "n001 is already a voter");
        assert_error_contains(voters.add("n009", TIMEOUT).await, "not a member of the cluster");
        assert_error_contains(voters.add("n004", TIMEOUT).await, "not running a voter");

        let mut elsewhere: Group = Group::bootstrapped(7, 4).await;
        elsewhere.kill(3).await;
        group.processes[3].voter.take().unwrap().stop().await;
        group.disks[3] = elsewhere.disks[3].clone();
        group.start_voter(3).await;
        assert_error_contains(voters.add("n003", TIMEOUT).await, "its file belongs to another group");

        group.kill(a).await;
        sleep(secs(2)).await;
        assert_error_contains(
            voters.remove(&name(b), TIMEOUT).await,
            "only 1 of the 2 resulting voters are responding",
        );
        assert_eq!(member_indexes(&group.status().await), [0, 1, 2]);
    });
}

#[test]
fn replacement_of_the_leader_succeeds_if_its_successor_is_known_before_its_answer() {
    paused(async {
        let group = with_spares(1, 1).await;
        let ([leader, a, b], voters) = (group.roles().await, group.client().voters().clone());
        let (old, client) = (&group.processes[leader].node, &group.processes[4].node);
        old.faults().to(client).unwrap().stall();
        assert_eq!(voters.replace(&name(leader), "n003", TIMEOUT).await, Ok(()));
        old.faults().heal(client).unwrap();
        assert_eq!(member_indexes(&group.settle().await), [a.min(b), a.max(b), 3]);
    });
}

#[test]
fn change_whose_leader_dies_is_completed_or_undone() {
    let ends = seeds(0..8).run(|seed| {
        paused(async {
            let mut group = with_spares(seed, 1).await;
            let ([leader, old, other], voters) = (group.roles().await, group.client().voters().clone());
            let change = spawn(async move { voters.replace(&name(old), "n003", TIMEOUT).await });
            // A change takes about 60 ms, and the two joint consensus steps come at the end.
            sleep(ms(25 + seed * 5 % 46)).await;
            group.kill(leader).await;
            let result = change.await.unwrap();
            group.restart(leader).await;
            sleep(secs(4)).await;
            let member_indexes = member_indexes(&group.settle().await);
            let is_changed = member_indexes.contains(&3);
            let mut expected = [leader, other, if is_changed { 3 } else { old }];
            expected.sort();
            assert_eq!(member_indexes, expected);
            assert!(
                matches!(result, Err(RaftError::Unknown(_))) || result.is_ok() == is_changed,
                "{result:?}"
            );
            println!("{seed}: {result:?}, changed: {is_changed}");
            is_changed
        })
    });

    let has_both_ends = ends.contains(&true) && ends.contains(&false);
    assert!(ends.len() < 8 || has_both_ends, "the leader always died too early, or always too late");
}
