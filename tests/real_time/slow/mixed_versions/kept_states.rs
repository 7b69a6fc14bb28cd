//! Kept states in a cluster of the release and the current code.

use serde_json::json;

use super::keyed_actors::Bank;
use super::replicas::{REPLICAS, Replicas, Version, poll};

/// Upgrades all replicas, survives a crash, and rolls back. Deposits continue during each replacement.
fn upgrade_and_roll_back(replicas: Replicas, has_voters: bool) {
    let mut bank = Bank::start(replicas);
    for version in [Version::Current, Version::Released] {
        for number in REPLICAS {
            if has_voters {
                bank.replicas.wait_for_voters();
            }
            bank.replace(number, version);
        }
        if version == Version::Current && !has_voters {
            bank.replicas.kill(0);
            bank.replicas.start(0, version);
            bank.check();
        }
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn states_survive_an_upgrade_and_its_rollback() {
    upgrade_and_roll_back(Replicas::default(), false);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn fenced_states_survive_an_upgrade_and_its_rollback() {
    upgrade_and_roll_back(Replicas::with_voters(), true);
}

/// Tries to upgrade replicas that use `hand_over`, and then follows the upgrade step.
fn upgrade_from_hand_over(mut replicas: Replicas, has_voters: bool) {
    replicas.state = Some("hand-over");
    let mut bank = Bank::start(replicas);
    bank.replicas.leave(0);

    for state in [None, Some("none")] {
        bank.replicas.state = state;
        bank.replicas.start(0, Version::Current);
        let read_stats = || bank.replicas.call(0, json!({ "command": "account_stats" }));
        let stats =
            poll("the new replica refuses the keys", read_stats, |stats| stats["cannot_read_states"] == true);
        assert_eq!(stats["is_ready"], false);

        bank.deposit(1);
        assert_eq!(bank.replicas.call(0, json!({ "command": "open_slots" })), 0);
        assert!(bank.replicas.leave(0).contains("a peer still uses `hand_over`"));
        bank.check();
    }

    bank.replicas.state = None;
    bank.replicas.start(0, Version::Released);
    bank.check();
    let upgrade = REPLICAS.map(|number| (number, Version::Current));
    for (number, version) in [(1, Version::Released), (2, Version::Released)].into_iter().chain(upgrade) {
        if has_voters {
            bank.replicas.wait_for_voters();
        }
        bank.replace(number, version);
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn upgrade_waits_until_hand_over_is_replaced() {
    upgrade_from_hand_over(Replicas::default(), false);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn fenced_upgrade_waits_until_hand_over_is_replaced() {
    upgrade_from_hand_over(Replicas::with_voters(), true);
}
