//! Application-defined state machines, and failing voters.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist_raft::RowChange::CompareAndSwap;
use actix_memberlist_raft::internal::testing::start_here;
use actix_memberlist_raft::{Raft, RaftError, RaftLeaseStore, Role, Rows, StateMachine};
use memberlist_tests::{paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::disk::Disk;
use crate::group::{Group, TIMEOUT, assert_error_contains, problem, read, swap};

/// Whether the application has a bug that makes [`Step::Risky`] panic. Only one test uses this flag.
static HAS_BUG: AtomicBool = AtomicBool::new(true);

#[derive(Default, Serialize, Deserialize)]
struct Counter {
    sum: u64,
    /// A value that can be encoded but not decoded.
    note: Option<serde_json::Value>,
}

#[derive(Serialize, Deserialize)]
enum Step {
    Add(u64),
    Risky,
    Note(bool),
}

impl StateMachine for Counter {
    const NAME: &'static str = "counter";
    type Command = Step;
    type Outcome = u64;
    /// A divisor.
    type Query = u64;
    type Answer = Option<u64>;

    fn apply(&mut self, step: Step) -> u64 {
        match step {
            Step::Add(n) => self.sum += n,
            // `resume_unwind` skips the panic hook, which would print the panic.
            Step::Risky if HAS_BUG.load(Relaxed) => std::panic::resume_unwind(Box::new("a bug")),
            Step::Risky => self.sum += 100,
            Step::Note(is_set) => self.note = is_set.then(|| 1.into()),
        }
        self.sum
    }

    fn query(&self, divisor: u64) -> Option<u64> {
        self.sum.checked_div(divisor).or_else(|| std::panic::resume_unwind(Box::new("a bug")))
    }
}

/// The counter in an incompatible version of the application.
#[derive(Default, Serialize, Deserialize)]
struct IncompatibleCounter;

impl StateMachine for IncompatibleCounter {
    const NAME: &'static str = "counter";
    type Command = String;
    type Outcome = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: String) {}
    fn query(&self, (): ()) {}
}

#[test]
fn two_groups_on_the_same_nodes_keep_their_messages_and_snapshots_apart() {
    paused(async {
        let mut group: Group<Counter> = Group::new(1, 3, 1).await;
        group.log_size = 1000;
        group.bootstrap().await;
        let register = |group: &Group<Counter>, i: usize| {
            RaftLeaseStore::new(&group.processes[i].node, &group.initial_voters)
        };
        let start = async |group: &Group<Counter>, i: usize| {
            let disk = Disk::default();
            let voter =
                start_here(register(group, i).voter("simulated").log_size(1000), move || disk.connect());
            group.processes[i].program.run(voter).await.unwrap().unwrap()
        };
        let _voters = [start(&group, 0).await, start(&group, 1).await, start(&group, 2).await];
        let rows: Raft<Rows> = register(&group, 3);
        for n in 0..10 {
            assert_eq!(group.client().write(&Step::Add(2), TIMEOUT).await, Ok(2 * n + 2));
            assert_eq!(swap(&rows, "a", n, "x").await, Ok(true));
        }
        group.kill(0).await;
        group.disks[0] = Disk::default();
        sleep(secs(2)).await;
        group.restart(0).await;
        let _returned = start(&group, 0).await;
        sleep(secs(5)).await;
        for status in [group.settle().await, rows.voters().status(TIMEOUT).await] {
            assert!(
                status.voters[0].role == Role::Follower && status.voters[0].log.unwrap().first > 0,
                "{status:?}"
            );
        }
        assert_eq!(group.client().read(&1, TIMEOUT).await, Ok(Some(20)));
        assert_eq!(read(&rows, "a").await, Ok((10, "x".into())));
    });
}

#[test]
fn undecodable_command_and_panicking_query_are_refused_without_effect() {
    paused(async {
        let group: Group<Counter> = Group::bootstrapped(2, 3).await;
        let before = group.status().await;
        let incompatible = Raft::<IncompatibleCounter>::new(&group.processes[3].node, &group.initial_voters);
        assert_error_contains(
            incompatible.write(&"a secret".to_owned(), TIMEOUT).await,
            "is incompatible with this node's: `it` is written as an enum and read as text",
        );
        assert_error_contains(group.client().read(&0, TIMEOUT).await, "refused: the state machine panicked");
        assert_eq!(group.status().await, before);
    });
}

#[test]
fn voter_stops_at_a_panicking_command_until_the_bug_is_fixed() {
    paused(async {
        let group: Group<Counter> = Group::bootstrapped(3, 1).await;
        assert_eq!(group.client().write(&Step::Add(1), TIMEOUT).await, Ok(1));
        assert!(matches!(group.client().write(&Step::Risky, TIMEOUT).await, Err(RaftError::Unknown(_))));
        let status = group.until(|status| status.voters[0].role == Role::Failed).await;
        assert!(
            problem(&status, 0).starts_with("entry 3 cannot be applied: the state machine panicked"),
            "{status:?}"
        );
        assert_error_contains(group.client().read(&1, TIMEOUT).await, "not executed");
        HAS_BUG.store(false, Relaxed);
        group.settle().await;
        assert_eq!(group.client().read(&1, TIMEOUT).await, Ok(Some(101)));
    });
}

#[test]
fn log_is_kept_while_the_state_cannot_be_read_back() {
    paused(async {
        let mut group: Group<Counter> = Group::new(4, 1, 1).await;
        group.log_size = 2000;
        group.bootstrap().await;
        group.client().write(&Step::Note(true), TIMEOUT).await.unwrap();
        for _ in 0..20 {
            group.client().write(&Step::Add(1), TIMEOUT).await.unwrap();
        }
        let status = group.until(|status| status.voters[0].problem.is_some()).await;
        assert!(
            problem(&status, 0).starts_with("its log is growing because the state cannot be saved"),
            "{status:?}"
        );
        assert_eq!(status.voters[0].log.unwrap().first, 0);
        assert_eq!(group.client().write(&Step::Note(false), TIMEOUT).await, Ok(20));
        let status = group.until(|status| status.voters[0].log.unwrap().first > 0).await;
        assert_eq!(problem(&status, 0), "");
    });
}

#[test]
fn leader_with_a_full_disk_steps_down_and_recovers() {
    paused(async {
        let group: Group = Group::bootstrapped(5, 3).await;
        let (leader, client) = (group.leader().await, group.client());
        group.disks[leader].medium().is_full = true;
        assert!(matches!(swap(&client, "a", 0, "x").await, Ok(true) | Err(RaftError::Unknown(_))));
        assert_eq!(swap(&client, "b", 0, "y").await, Ok(true));
        for _ in 0..2 {
            let status = group.status().await;
            assert_eq!(status.voters[leader].role, Role::Failed);
            assert!(
                problem(&status, leader).starts_with("its file cannot be")
                    && problem(&status, leader).ends_with("no storage space"),
                "{status:?}"
            );
            sleep(secs(5)).await;
        }
        group.disks[leader].medium().is_full = false;
        group.settle().await;
    });
}

#[test]
fn full_register_rejects_growth_and_accepts_shrinking() {
    let (mut rows, value) = (Rows::default(), bytes::Bytes::from(vec![0; 500_000]));
    let taken = (0..)
        .take_while(|key| rows.apply(CompareAndSwap(format!("{key}"), 0, value.clone())) == Some(true))
        .count();
    assert_eq!(taken, (64 << 20) / 500_067);
    assert_eq!(rows.apply(CompareAndSwap("new".into(), 0, value.clone())), None);
    assert_eq!(rows.query("new".into()), (0, "".into()));
    assert_eq!(rows.apply(CompareAndSwap("0".into(), 1, "".into())), Some(true));
    assert_eq!(rows.apply(CompareAndSwap("new".into(), 0, value)), Some(true));
}

#[test]
fn number_of_a_row_is_raised_and_never_lowered() {
    paused(async {
        let group: Group = Group::bootstrapped(6, 1).await;
        let register = group.client();
        assert_eq!(swap(&register, "a", 0, "x").await, Ok(true));
        assert!(!register.raise("a", 1).await.unwrap());
        assert!(register.raise("a", 1000).await.unwrap());
        assert_eq!(read(&register, "a").await, Ok((1000, "".into())));
        assert!(register.raise("a", u64::MAX).await.unwrap());
        assert_eq!(swap(&register, "a", u64::MAX, "y").await, Ok(false));
    });
}
