//! Backups of kept states in a cluster of a release and the current code.

use super::keyed_actors::Bank;
use super::replicas::{Replicas, Version};

/// The only backup of a crashed replica's states is on the other version.
fn each_version_recovers_states_from_the_backups_of_the_other(release: &'static str) {
    let mut bank = Bank::start(Replicas::new(release).with_json_state());
    bank.replace(0, Version::Current);
    bank.replicas.leave(2);
    bank.check();
    for (victim, version) in [(1, Version::Released), (0, Version::Current)] {
        bank.replicas.kill(victim);
        bank.check();
        bank.replicas.start(victim, version);
        bank.check();
    }
}

since_0_1_4!(each_version_recovers_states_from_the_backups_of_the_other,);
