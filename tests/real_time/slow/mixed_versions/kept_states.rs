//! Kept states in a cluster of the release and the current code.

use super::keyed_actors::Bank;
use super::replicas::{REPLICAS, Replicas, Version};

/// Upgrades all replicas, survives a crash, and rolls back. Deposits continue during each replacement.
fn upgrade_and_roll_back(replicas: Replicas, has_voters: bool) {
    let mut bank = Bank::start(replicas.with_json_state());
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
