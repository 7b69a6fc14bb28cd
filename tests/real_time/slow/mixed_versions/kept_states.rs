//! Kept states in a cluster of a release and the current code. Version 0.1.3 hands its states off as JSON instead.

use super::keyed_actors::Bank;
use super::replicas::{REPLICAS, Replicas, Version};

/// Upgrades all replicas, survives a crash, and rolls back.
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

fn states_survive_an_upgrade_and_its_rollback(release: &'static str) {
    upgrade_and_roll_back(Replicas::new(release), false);
}

fn fenced_states_survive_an_upgrade_and_its_rollback(release: &'static str) {
    upgrade_and_roll_back(Replicas::with_voters(release), true);
}

since_0_1_3!(states_survive_an_upgrade_and_its_rollback, fenced_states_survive_an_upgrade_and_its_rollback,);
