//! Releases of an application whose state machine types differ: in a voter's file, between voters, and in calls.

use actix_memberlist_raft::internal::testing::start_here;
use actix_memberlist_raft::{Raft, RaftError, Role, StateMachine, Voter, VoterError};
use memberlist_tests::log::Log;
use memberlist_tests::{paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::disk::Disk;
use crate::group::{Group, TIMEOUT, assert_error_contains, name, problem};

/// Declares a release of the bank. Each argument is a type that a release may change.
macro_rules! release {
    ($name:ident, state: $state:ty, amount: $amount:ty, later: [$($later:ident($factor:ty))?],
     outcome: $outcome:ty, query: $query:ty, answer: $answer:ty) => {
        #[allow(dead_code, clippy::unnecessary_cast, reason = "each release uses some of its types")]
        mod $name {
            use super::*;

            #[derive(Default, Serialize, Deserialize)]
            pub struct Bank { balance: $state }

            #[derive(Serialize, Deserialize)]
            pub enum Command { Deposit { amount: $amount }, $($later($factor))? }

            #[derive(Debug, Serialize, Deserialize)]
            pub struct Outcome { total: $outcome }

            #[derive(Default, Serialize, Deserialize)]
            pub struct Query { offset: $query }

            #[derive(Debug, Serialize, Deserialize)]
            pub struct Answer { pub sum: $answer }

            impl StateMachine for Bank {
                const NAME: &'static str = "bank";
                type Command = Command;
                type Outcome = Outcome;
                type Query = Query;
                type Answer = Answer;

                fn apply(&mut self, command: Command) -> Outcome {
                    match command {
                        Command::Deposit { amount } => self.balance += amount as $state,
                        $(Command::$later(factor) => self.balance *= factor as $state,)?
                    }
                    Outcome { total: self.balance as $outcome }
                }

                fn query(&self, query: Query) -> Answer {
                    Answer { sum: self.balance as $answer + query.offset as $answer }
                }
            }
        }
    };
}

release!(first, state: u64, amount: u64, later: [], outcome: u64, query: u64, answer: u64);
release!(new_variant, state: u64, amount: u64, later: [Times(u64)], outcome: u64, query: u64, answer: u64);
release!(signed_variant, state: u64, amount: u64, later: [Times(i64)], outcome: u64, query: u64, answer: u64);
release!(signed_state, state: i64, amount: u64, later: [], outcome: u64, query: u64, answer: u64);
release!(signed_command, state: u64, amount: i64, later: [], outcome: u64, query: u64, answer: u64);
release!(signed_outcome, state: u64, amount: u64, later: [], outcome: i64, query: u64, answer: u64);
release!(signed_query, state: u64, amount: u64, later: [], outcome: u64, query: i64, answer: u64);
release!(signed_answer, state: u64, amount: u64, later: [], outcome: u64, query: u64, answer: i64);

type Bank = Group<first::Bank>;

/// The mismatch as reported by a node with the signed type, and by a node with the first release.
const READ_SIGNED: &str = "is written as u64 and read as i64";
const WRITTEN_SIGNED: &str = "is written as i64 and read as u64";

fn handle<S: StateMachine>(group: &Bank, i: usize) -> Raft<S> {
    Raft::new(&group.processes[i].node, &group.initial_voters)
}

async fn start<S: StateMachine>(group: &Bank, i: usize) -> Result<Voter, VoterError> {
    let disk = group.disks[i].clone();
    let voter = handle::<S>(group, i).voter("simulated").log_size(group.log_size);
    group.processes[i].program.run(start_here(voter, move || disk.connect())).await.unwrap()
}

/// Restarts a node with another release.
async fn deploy<S: StateMachine>(group: &mut Bank, i: usize) -> Result<(), VoterError> {
    group.kill(i).await;
    group.start_node(i, group.world.builder(i)).await;
    group.processes[i].voter = Some(start::<S>(group, i).await?);
    Ok(())
}

async fn deposit(group: &Bank, amount: u64) {
    group.client().write(&first::Command::Deposit { amount }, secs(60)).await.unwrap();
}

async fn balance(group: &Bank) -> u64 {
    group.client().read(&first::Query::default(), secs(60)).await.unwrap().sum
}

/// Returns a group whose voters have compacted their first entries into a snapshot.
async fn compacted(seed: u64, voters: usize) -> Bank {
    let mut group = Bank::new(seed, voters, 1).await;
    group.log_size = 2000;
    group.bootstrap().await;
    for _ in 0..20 {
        deposit(&group, 1).await;
    }
    group.until(|status| status.voters.iter().all(|voter| voter.log.unwrap().first > 0)).await;
    group
}

#[test]
fn voter_refuses_a_file_with_commands_of_an_incompatible_type() {
    paused(async {
        let mut group = Bank::bootstrapped(1, 1).await;
        deposit(&group, 101).await;
        assert_error_contains(
            deploy::<signed_command::Bank>(&mut group, 0).await,
            &format!("incompatible command type: `Deposit.amount` {READ_SIGNED}"),
        );
        deploy::<first::Bank>(&mut group, 0).await.unwrap();
        assert_eq!(balance(&group).await, 101);
    });
}

#[test]
fn voter_refuses_a_file_with_a_snapshot_of_an_incompatible_type() {
    paused(async {
        let mut group = compacted(2, 1).await;
        assert_error_contains(
            deploy::<signed_state::Bank>(&mut group, 0).await,
            &format!("incompatible state type: `balance` {READ_SIGNED}"),
        );
        deploy::<first::Bank>(&mut group, 0).await.unwrap();
        assert_eq!(balance(&group).await, 20);
    });
}

#[test]
fn type_may_change_while_the_file_holds_no_value_of_it() {
    paused(async {
        let mut group = Bank::bootstrapped(3, 1).await;
        deploy::<signed_command::Bank>(&mut group, 0).await.unwrap();
        deploy::<first::Bank>(&mut group, 0).await.unwrap();
        deposit(&group, 101).await;
        deploy::<signed_state::Bank>(&mut group, 0).await.unwrap();
        assert_eq!(balance(&group).await, 101);
        deploy::<signed_outcome::Bank>(&mut group, 0).await.unwrap();
        assert_eq!(balance(&group).await, 101);
    });
}

#[test]
fn new_last_variant_survives_a_rolling_upgrade() {
    paused(async {
        let mut group = compacted(4, 3).await;
        let upgraded = handle::<new_variant::Bank>(&group, 3);
        // The types are compatible, but the leader cannot read this one value yet.
        assert_error_contains(
            upgraded.write(&new_variant::Command::Times(2), TIMEOUT).await,
            "refused: not a valid raft::types::first::Command",
        );
        for i in 0..3 {
            deploy::<new_variant::Bank>(&mut group, i).await.unwrap();
            sleep(secs(5)).await;
            deposit(&group, 1).await;
            group.settle().await;
        }
        upgraded.write(&new_variant::Command::Times(2), secs(60)).await.unwrap();
        assert_eq!(balance(&group).await, 46);
    });
}

#[test]
fn rollback_keeps_the_description_of_a_variant_in_the_log() {
    paused(async {
        let mut group = Bank::bootstrapped(10, 1).await;
        deploy::<new_variant::Bank>(&mut group, 0).await.unwrap();
        let upgraded = handle::<new_variant::Bank>(&group, 1);
        upgraded.write(&new_variant::Command::Times(2), secs(60)).await.unwrap();
        deploy::<first::Bank>(&mut group, 0).await.unwrap();
        assert_error_contains(deploy::<signed_variant::Bank>(&mut group, 0).await, READ_SIGNED);
    });
}

#[test]
fn call_with_an_incompatible_type_is_refused_without_effect() {
    #[track_caller]
    fn assert_refused<T: std::fmt::Debug>(result: Result<T, RaftError>, part: &str, field: &str) {
        let expected =
            format!("{part} type of voter n000 is incompatible with this node's: `{field}` {READ_SIGNED}");
        assert!(matches!(&result, Err(RaftError::Refused(why)) if why.contains(&expected)), "{result:?}");
    }

    paused(async {
        let group = Bank::bootstrapped(5, 1).await;
        let bank = handle::<signed_command::Bank>(&group, 1);
        let written = bank.write(&signed_command::Command::Deposit { amount: 1 }, TIMEOUT).await;
        assert_refused(written, "command", "Deposit.amount");
        assert_eq!(bank.read(&Default::default(), TIMEOUT).await.unwrap().sum, 0);

        let bank = handle::<signed_outcome::Bank>(&group, 1);
        assert_refused(
            bank.write(&signed_outcome::Command::Deposit { amount: 1 }, TIMEOUT).await,
            "outcome",
            "total",
        );
        let bank = handle::<signed_query::Bank>(&group, 1);
        assert_refused(bank.read(&Default::default(), TIMEOUT).await, "query", "offset");
        let bank = handle::<signed_answer::Bank>(&group, 1);
        assert_refused(bank.read(&Default::default(), TIMEOUT).await, "answer", "sum");
        assert_eq!(balance(&group).await, 0);
    });
}

#[test]
fn voter_with_an_incompatible_command_type_gets_no_entries_and_no_votes() {
    Log::of(async |log| {
        let mut group = Bank::bootstrapped(6, 3).await;
        let [leader, _, odd] = group.roles().await;
        // The voter starts because its log contains no command yet.
        deploy::<signed_command::Bank>(&mut group, odd).await.unwrap();
        let before = group.until(|status| status.voters[odd].log.is_some()).await.voters[odd].log.unwrap();
        deposit(&group, 101).await;
        sleep(secs(60)).await;
        let status = group.status().await;
        assert_eq!(status.leader, Some(name(leader)));
        assert_eq!(status.voters[odd].log.unwrap().last, before.last);
        assert!(
            problem(&status, leader).contains(&format!("`Deposit.amount` {WRITTEN_SIGNED}")),
            "{status:?}"
        );
        assert!(problem(&status, odd).contains(&format!("`Deposit.amount` {READ_SIGNED}")), "{status:?}");
        assert_eq!(log.with(WRITTEN_SIGNED).len(), 1, "retries are not logged again");

        deploy::<first::Bank>(&mut group, odd).await.unwrap();
        group.settle().await;
        group.until(|status| status.voters.iter().all(|voter| voter.problem.is_none())).await;
    });
}

#[test]
fn leader_is_restarted_after_a_panic_in_a_replication_task() {
    Log::of(async |log| {
        let mut group = Bank::bootstrapped(7, 3).await;
        let [leader, _, odd] = group.roles().await;
        // The refusal is the only line that this crate logs from openraft's replication tasks.
        log.panic_at("not sending to a voter", usize::MAX);
        deploy::<signed_command::Bank>(&mut group, odd).await.unwrap();
        let status = group.until(|status| status.voters[leader].role == Role::Failed).await;
        assert_eq!(problem(&status, leader), "a task of the voter panicked: injected panic in the log");
        log.panic_at("", 0);
        deposit(&group, 1).await;
    });
}

#[test]
fn voter_with_an_incompatible_state_type_gets_no_snapshot() {
    paused(async {
        let mut group = compacted(8, 3).await;
        let [leader, _, odd] = group.roles().await;
        group.kill(odd).await;
        group.disks[odd] = Disk::default();
        deploy::<signed_state::Bank>(&mut group, odd).await.unwrap();
        let expected =
            format!("state type of voter {} is incompatible with this node's: `balance`", name(odd));
        group.until(|status| problem(status, leader).contains(&expected)).await;
        sleep(secs(30)).await;
        assert_eq!(group.status().await.voters[odd].log, None);
        assert_eq!(balance(&group).await, 20);
    });
}

#[test]
fn incompatible_voter_neither_bootstraps_nor_joins_a_group() {
    paused(async {
        let mut group = Bank::new(9, 2, 2).await;
        let odd = start::<signed_command::Bank>(&group, 0).await.unwrap();
        group.start_voter(1).await;
        sleep(secs(30)).await;
        let status = group.status().await;
        assert!(problem(&status, 0).contains(&format!("`Deposit.amount` {READ_SIGNED}")), "{status:?}");
        assert!(status.voters.iter().all(|voter| voter.log.is_none()), "{status:?}");
        odd.stop().await;
        group.start_voter(0).await;
        group.settle().await;

        let _spare = start::<signed_command::Bank>(&group, 2).await.unwrap();
        let added = group.client().voters().add(&name(2), TIMEOUT).await;
        assert_error_contains(added, &format!("`Deposit.amount` {WRITTEN_SIGNED}"));
    });
}

/// A string type that rejects every sample of the tracer.
#[derive(Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Iban(String);

impl TryFrom<String> for Iban {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with("DE") { Ok(Self(text)) } else { Err("no IBAN") }
    }
}

/// Declares a release of a bank whose command has a validated field, and that answers with the last command's text.
macro_rules! validating_release {
    ($name:ident { $($variants:tt)* }) => {
        #[allow(dead_code, reason = "each release uses some of its variants")]
        mod $name {
            use super::*;

            #[derive(Debug, Serialize, Deserialize)]
            pub enum Action { $($variants)* }

            #[derive(Default, Serialize, Deserialize)]
            pub struct Bank(String);

            #[derive(Serialize, Deserialize)]
            pub struct Command { pub iban: Iban, pub action: Action }

            impl StateMachine for Bank {
                const NAME: &'static str = "bank";
                type Command = Command;
                type Outcome = ();
                type Query = ();
                type Answer = String;

                fn apply(&mut self, command: Command) {
                    self.0 = format!("{:?}", command.action);
                }

                fn query(&self, (): ()) -> String {
                    self.0.clone()
                }
            }
        }
    };
}

validating_release!(paying { Pay(u32), #[serde(skip)] Local, Refund, Close });
validating_release!(replaced { Withdraw(u32), Refund, Close });
validating_release!(extended { #[serde(alias = "Pay")] Transfer(u64), Refund, Close, Reopen });

#[test]
fn command_that_would_be_misread_is_refused_and_a_compatible_change_opens_the_file() {
    paused(async {
        let mut group = Bank::bootstrapped(20, 1).await;
        deploy::<paying::Bank>(&mut group, 0).await.unwrap();
        let client = handle::<paying::Bank>(&group, 0);
        let command = |action| paying::Command { iban: Iban("DE1".to_owned()), action };
        client.write(&command(paying::Action::Pay(5)), secs(60)).await.unwrap();
        let after_skipped = client.write(&command(paying::Action::Refund), secs(60)).await;
        assert_error_contains(after_skipped, "the variant `Refund` is not read back as itself");

        assert_error_contains(
            deploy::<replaced::Bank>(&mut group, 0).await,
            "`action.Pay` is read as `action.Withdraw`",
        );
        deploy::<extended::Bank>(&mut group, 0).await.unwrap();
        assert_eq!(handle::<extended::Bank>(&group, 0).read(&(), secs(60)).await.unwrap(), "Transfer(5)");
    });
}

#[test]
fn state_that_would_be_misread_is_not_saved_in_a_snapshot() {
    #[derive(Default, Serialize, Deserialize)]
    enum Door {
        #[default]
        Open,
        #[serde(skip)]
        _Moving,
        Closed,
        Locked,
    }

    impl StateMachine for Door {
        const NAME: &'static str = "door";
        type Command = ();
        type Outcome = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, (): ()) {
            *self = Self::Closed;
        }

        fn query(&self, (): ()) {}
    }

    paused(async {
        let mut group = Group::<Door>::new(21, 1, 1).await;
        group.log_size = 2000;
        group.bootstrap().await;
        for _ in 0..20 {
            group.client().write(&(), TIMEOUT).await.unwrap();
        }
        let status = group.until(|status| status.voters[0].problem.is_some()).await;
        assert!(
            problem(&status, 0).contains("the variant `Closed` is not read back as itself"),
            "{status:?}"
        );
    });
}
