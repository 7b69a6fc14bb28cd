//! Keyed actors and jobs in a cluster of the release and the current code.

use std::collections::BTreeSet;
use std::time::Duration;

use memberlist_tests::agents::name;
use serde_json::{Value, json};

use super::replicas::{REPLICAS, Replicas, Version};

/// Large enough that each host receives more concurrent requests than it answers directly, which exercises
/// both reply paths.
const ACCOUNTS: usize = 200;

/// Longer than a new replica waits before claiming a job that appears to be free. After this delay, a replica
/// that does not recognize the other version's claim would also be running the job.
const JOB_CLAIM_DELAY: Duration = Duration::from_millis(1500);

pub struct Bank {
    pub replicas: Replicas,
    /// The balance that each account must have.
    balance: u64,
    /// The latest fencing tokens of the accounts and of the job. The tokens are `None` without a lease store.
    account_terms: Vec<Option<u64>>,
    job_term: Option<u64>,
}

impl Bank {
    /// Starts three replicas of the release.
    pub fn start(mut replicas: Replicas) -> Self {
        for number in REPLICAS {
            replicas.start(number, Version::Released);
        }
        let mut bank = Self { replicas, balance: 0, account_terms: vec![None; ACCOUNTS], job_term: None };
        bank.check();
        bank
    }

    pub fn replace(&mut self, number: usize, version: Version) {
        self.deposit_during(number, |replicas| drop(replicas.leave(number)));
        self.deposit_during(number, |replicas| replicas.start(number, version));
    }

    /// Keeps depositing into every account until the slots have moved after a change of the replica `number`.
    fn deposit_during(&mut self, number: usize, change: impl FnOnce(&mut Replicas)) {
        let load = json!({ "command": "start_deposits", "accounts": ACCOUNTS });
        let rounds = self.replicas.under_load(number, load, |replicas| {
            change(replicas);
            replicas.wait_for_slots();
        });
        assert_ne!(rounds, 0);
        self.balance += rounds.as_u64().unwrap();
        self.check();
    }

    pub fn check(&mut self) {
        self.replicas.wait_for_slots();
        for number in self.replicas.running() {
            assert_eq!(self.deposit(number), self.names());
            self.check_refusals_to(number);
        }
        self.check_job();
        self.replicas.assert_all_messages_were_decoded();
    }

    fn names(&self) -> BTreeSet<String> {
        self.replicas.running().into_iter().map(name).collect()
    }

    /// Deposits into every account through one replica. The balances are correct only if all replicas agree
    /// on the placement and every move has preserved the state. Returns the hosts of the accounts.
    pub fn deposit(&mut self, number: usize) -> BTreeSet<String> {
        self.balance += 1;
        let receipts = self.replicas.call(number, json!({ "command": "deposit", "accounts": ACCOUNTS }));
        let receipts = receipts.as_array().unwrap();
        assert_eq!(receipts.len(), ACCOUNTS);
        for (receipt, term) in receipts.iter().zip(&mut self.account_terms) {
            assert_eq!(receipt["balance"], self.balance, "a deposit was lost or repeated: {receipt}");
            assert!(receipt["term"].as_u64() >= *term, "the term was {term:?} before {receipt}");
            *term = receipt["term"].as_u64();
        }
        receipts.iter().map(|receipt| receipt["host"].as_str().unwrap().to_owned()).collect()
    }

    fn check_refusals_to(&mut self, number: usize) {
        let hosts = self.replicas.call(number, json!({ "command": "ask_broken", "accounts": 30 }));
        assert_eq!(serde_json::from_value::<BTreeSet<String>>(hosts).unwrap(), self.names());
    }

    fn check_job(&mut self) {
        std::thread::sleep(JOB_CLAIM_DELAY);
        let is_running = |job: &&Value| job["is_running"] == true;
        let jobs = self.replicas.wait_until("the job runs on exactly one replica", "job", |jobs| {
            jobs.iter().filter(is_running).count() == 1
        });
        let term = jobs.iter().find(is_running).unwrap()["term"].as_u64();
        assert!(term >= self.job_term, "the term of the job was {:?} before {jobs:?}", self.job_term);
        self.job_term = term;
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn actors_without_a_state_resume_after_an_upgrade_and_a_rollback() {
    let mut replicas = Replicas::default();
    replicas.state = Some("resume");
    for number in REPLICAS {
        replicas.start(number, Version::Released);
    }
    replicas.wait_for_slots();
    replicas.call(0, json!({ "command": "deposit", "accounts": ACCOUNTS }));

    for version in [Version::Current, Version::Released] {
        for number in REPLICAS {
            replicas.leave(number);
            replicas.start(number, version);
            replicas.wait_for_slots();
            replicas.wait_until("each account has its actor", "account_stats", |all| {
                all.iter().filter_map(|stats| stats["keys"].as_u64()).sum::<u64>() == ACCOUNTS as u64
            });
        }
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn fenced_actors_and_a_job_survive_a_rolling_upgrade_of_their_raft_voters() {
    let mut bank = Bank::start(Replicas::with_voters());
    let first_terms = bank.account_terms.clone();
    let first_job_term = bank.job_term;
    assert!(first_job_term.is_some() && first_terms.iter().all(Option::is_some));
    for number in REPLICAS {
        bank.replicas.wait_for_voters();
        bank.replace(number, Version::Current);
    }
    // Each actor and the job have moved at least once, because each process was replaced.
    assert!(bank.account_terms.iter().zip(first_terms).all(|(last, first)| *last > first));
    assert!(bank.job_term > first_job_term);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn fencing_tokens_keep_growing_after_the_register_files_of_the_release_are_reopened() {
    let mut bank = Bank::start(Replicas::with_voters());
    // Moving actors raises the lease store's version above the value that a new, empty lease store would
    // reach.
    bank.replace(0, Version::Released);
    let last_terms = bank.account_terms.clone();
    let last_job_term = bank.job_term;
    for number in REPLICAS {
        bank.replicas.kill(number);
    }
    for number in REPLICAS {
        bank.replicas.start(number, Version::Current);
    }
    // The balances were only in memory.
    bank.balance = 0;
    bank.check();
    assert!(bank.account_terms.iter().zip(last_terms).all(|(term, last)| *term > last));
    assert!(bank.job_term > last_job_term);
}
