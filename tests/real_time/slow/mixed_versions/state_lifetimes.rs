//! A deploy that introduces `keep_for`, and its rollback to a release in which `idle` ends a state.

use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use super::replicas::{REPLICAS, Replicas, Version, poll};

/// The `idle` of both versions. It is several times as long as one step of a deploy.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

const ACCOUNTS: usize = 60;

/// The first accounts, which are still read during the rollback.
const ACTIVE_ACCOUNTS: usize = 30;

fn balances(replicas: &mut Replicas, accounts: usize) -> Vec<u64> {
    let number = replicas.running()[0];
    let reply = replicas.call(number, json!({ "command": "balances", "accounts": accounts }));
    serde_json::from_value(reply).unwrap()
}

/// Replaces all replicas, and reads the first `accounts` after each step.
fn deploy(replicas: &mut Replicas, version: Version, accounts: usize) {
    for number in REPLICAS {
        replicas.leave(number);
        assert_eq!(balances(replicas, accounts), vec![1; accounts]);

        replicas.start(number, version);
        replicas.wait_for_slots();
        assert_eq!(balances(replicas, accounts), vec![1; accounts]);
    }
}

fn states_outlive_idle_after_an_upgrade_and_need_reads_after_its_rollback(release: &'static str) {
    let mut replicas = Replicas::new(release).with_json_state().with_idle_timeout(IDLE_TIMEOUT);
    for number in REPLICAS {
        replicas.start(number, Version::Released);
    }
    replicas.wait_for_slots();
    replicas.call(0, json!({ "command": "deposit", "accounts": ACCOUNTS }));

    deploy(&mut replicas, Version::Current, ACCOUNTS);
    sleep(IDLE_TIMEOUT + IDLE_TIMEOUT / 4);
    assert_eq!(balances(&mut replicas, ACTIVE_ACCOUNTS), [1; ACTIVE_ACCOUNTS]);

    // Every last change is now older than `idle`, so only the reads keep the active accounts alive.
    deploy(&mut replicas, Version::Released, ACTIVE_ACCOUNTS);
    let count_keys = || {
        assert_eq!(balances(&mut replicas, ACTIVE_ACCOUNTS), [1; ACTIVE_ACCOUNTS]);
        replicas.call_all("keys").iter().filter_map(Value::as_u64).sum::<u64>()
    };
    poll("the unread accounts have expired", count_keys, |keys| *keys == ACTIVE_ACCOUNTS as u64);
    assert_eq!(balances(&mut replicas, ACCOUNTS)[ACTIVE_ACCOUNTS..], [0; ACCOUNTS - ACTIVE_ACCOUNTS]);
}

tests_against!(v0_1_4, "0.1.4", states_outlive_idle_after_an_upgrade_and_need_reads_after_its_rollback,);
