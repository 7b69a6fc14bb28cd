//! Backups of kept states in a cluster of the release and the current code.

use super::keyed_actors::Bank;
use super::replicas::{Replicas, Version};

/// The only backup of a crashed replica's states is on the other version.
#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn each_version_recovers_states_from_the_backups_of_the_other() {
    let mut bank = Bank::start(Replicas::default());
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
