//! A cluster in which the release hands states off as JSON, and the current code keeps them with `keep_state`.

use super::keyed_actors::Bank;
use super::replicas::{REPLICAS, Replicas, Version};

/// Switches from `hand_over` to `keep_state`, survives a crash, and rolls back.
fn switch_to_kept_states_and_back(replicas: Replicas, has_voters: bool) {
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

fn states_survive_a_switch_to_keep_state_and_its_rollback(release: &'static str) {
    switch_to_kept_states_and_back(Replicas::new(release), false);
}

fn fenced_states_survive_a_switch_to_keep_state_and_its_rollback(release: &'static str) {
    switch_to_kept_states_and_back(Replicas::with_voters(release), true);
}

since_0_1_3!(
    states_survive_a_switch_to_keep_state_and_its_rollback,
    fenced_states_survive_a_switch_to_keep_state_and_its_rollback,
);
