//! The test's seed determines the voter ids in a simulation, and nowhere else.

use actix_memberlist_raft::internal::testing::start_here;
use actix_memberlist_raft::{Raft, Rows};
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started};
use memberlist_tests::paused;

use crate::disk::Disk;
use crate::group::Group;

async fn ids(group: &Group) -> Vec<String> {
    group.settle().await.voters.into_iter().map(|voter| voter.id.unwrap()).collect()
}

#[test]
fn seed_determines_the_voter_ids() {
    let run = |seed| paused(async { ids(&Group::bootstrapped(seed, 3).await).await });

    let first = run(1);
    assert_eq!(first.len(), 3);
    assert_eq!(first, run(1));
    assert!(run(2).iter().all(|id| !first.contains(id)));
}

#[test]
fn restarted_node_gets_a_new_voter_id_for_a_new_file() {
    paused(async {
        let mut group = Group::bootstrapped(1, 3).await;
        let before = ids(&group).await;

        group.kill(0).await;
        group.disks[0] = Disk::default();
        group.restart(0).await;
        let is_new = |id: &String| !before.contains(id);
        group.until(|status| status.voters.iter().any(|voter| voter.id.as_ref().is_some_and(is_new))).await;
    });
}

mod real_time {
    use super::*;

    #[test]
    fn voter_id_ignores_the_seed_on_a_real_network() {
        let run = || {
            real(async {
                let node = started(local("a").rng_seed(1)).await;
                let raft = Raft::<Rows>::new(&node, ["a"]);
                let disk = Disk::default();
                let _voter = start_here(raft.voter("simulated"), move || disk.connect()).await.unwrap();
                raft.voters().status(WAIT_LIMIT).await.voters[0].id.clone().unwrap()
            })
        };
        assert_ne!(run(), run());
    }
}
