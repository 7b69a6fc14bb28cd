//! Changes of the key, of the label and from plaintext to encryption in a running cluster.

use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::cluster_keys::EncryptionMode;
use memberlist_tests::{World, addr, ms, paused, secs, seed};

use super::sealed_cluster::{agree, key, keys, rotate, sealed, unsealed, with_key};

/// Installs a key manually on all nodes.
fn install(world: &World, n: u8) {
    for node in &world.nodes {
        node.keyring()
            .expect("the node should have a keyring")
            .install(key(n))
            .expect("the keyring should have capacity");
    }
}

#[test]
fn a_running_cluster_changes_its_key() {
    paused(async {
        let world = sealed(4, 5).await;
        let report = rotate(&world.nodes[2], 9, secs(20)).await.expect("all members should apply the change");
        assert_eq!((report.step, report.members, report.acknowledged), ("remove", 5, 5));
        assert!(world.nodes.iter().all(|node| keys(node) == [key(9)]));
        assert!(agree(&world, 5).await);
    });
}

#[test]
fn concurrent_rotations_lock_out_no_member_and_can_be_retried() {
    paused(async {
        let world = sealed(14, 5).await;
        let rotate = async |i: usize, to| rotate(&world.nodes[i], to, secs(20)).await;
        // Start the second rotation simultaneously, and at various steps of the first.
        for pause in [0, 1, 2, 5, 20] {
            let later = async {
                tokio::time::sleep(ms(pause)).await;
                rotate(1, 3).await
            };
            let (one, other) = tokio::join!(rotate(0, 2), later);
            assert!(one.is_err() || other.is_err(), "{one:?} {other:?}");
            assert!(agree(&world, 5).await, "{pause} ms: {}", world.disagreements(5));
            tokio::time::sleep(secs(61)).await;
            assert!(agree(&world, 5).await, "{pause} ms: {}", world.disagreements(5));
            let again = rotate(2, 1).await.expect("all members should apply the change");
            assert_eq!(again.acknowledged, 5);
        }
    });
}

#[test]
fn a_running_cluster_changes_its_label() {
    paused(async {
        let world = sealed(5, 5).await;
        let report = world.nodes[1]
            .relabel_cluster("new", secs(20))
            .await
            .expect("all members should apply the change");
        assert_eq!((report.step, report.members, report.acknowledged), ("hear only", 5, 5));
        assert!(world.nodes.iter().all(|node| node.labels() == ("new".to_owned(), vec![])));
        assert!(agree(&world, 5).await);
    });
}

#[test]
fn a_running_cluster_goes_from_plaintext_to_encryption() {
    paused(async {
        let world = unsealed(6, 5).await;
        assert_eq!(world.nodes[3].sealing(), EncryptionMode::Off);
        let report =
            world.nodes[3].seal_cluster(secs(20)).await.expect("all members should apply the change");
        assert_eq!((report.step, report.members, report.acknowledged), ("require seals", 5, 5));
        assert!(world.nodes.iter().all(|node| node.sealing() == EncryptionMode::Required));
        let plain = || world.nodes.iter().map(|node| node.metrics().packets_unsealed).sum::<u64>();
        let before = plain();
        tokio::time::sleep(secs(30)).await;
        assert!(agree(&world, 5).await);
        assert_eq!(plain(), before);
    });
}

#[test]
fn joining_node_with_the_old_key_receives_the_new_key_during_rotation() {
    paused(async {
        let mut world = sealed(7, 3).await;
        rotate(&world.nodes[0], 2, secs(20)).await.expect("all members should apply the change");
        // As if the old key had not been removed everywhere yet.
        install(&world, 1);
        world.add(with_key(&world, 3, 1)).await;
        world.join_to(3, 1).await;
        assert!(agree(&world, 4).await, "{}", world.disagreements(4));
        let told = |w: &World| keys(&w.nodes[3])[0] == key(2) && w.nodes[1].metrics().handed_over == 1;
        assert!(world.wait_until(secs(10), told).await.is_some());
    });
}

#[test]
fn manually_installed_key_is_never_sent_under_another_key() {
    paused(async {
        let world = sealed(10, 3).await;
        install(&world, 2);
        // A node with the old key joins while both keys are accepted.
        for used in [false, true] {
            if used {
                for node in &world.nodes[..3] {
                    node.keyring()
                        .expect("the node should have a keyring")
                        .use_key(&key(2))
                        .expect("the key should be installed");
                }
            }
            let i = 3 + usize::from(used);
            let newcomer = with_key(&world, i, 1).start().await.expect("the node should start");
            newcomer.join(&[&seed(1)]).await.expect("the join should succeed");
            tokio::time::sleep(secs(5)).await;
            assert_eq!(keys(&newcomer), [key(1)]);
            newcomer.leave(secs(5)).await.expect("the node should be running");
            newcomer.shutdown().await;
        }
        assert!(world.nodes.iter().all(|node| node.metrics().handed_over == 0));
        let report = rotate(&world.nodes[0], 2, secs(20)).await.expect("all members should apply the change");
        assert_eq!(report.acknowledged, 3);
        assert!(world.nodes.iter().all(|node| keys(node) == [key(2)]));
        // Each peer received the requests to use the new key and to remove the old key, but no install
        // request.
        assert!(world.nodes[1..].iter().all(|node| node.metrics().orders == 2));
    });
}

#[test]
fn rotation_does_not_distribute_a_manually_installed_key() {
    paused(async {
        let mut world = sealed(12, 3).await;
        install(&world, 2);
        world.add(with_key(&world, 3, 1)).await;
        world.join_to(3, 1).await;
        assert!(agree(&world, 4).await, "{}", world.disagreements(4));
        let report = rotate(&world.nodes[0], 2, secs(5)).await.expect_err("one member lacks the key");
        assert_eq!((report.step, report.members, report.acknowledged), ("install", 4, 3));
        assert!(report.to_string().contains("installed manually"), "{report}");
        assert_eq!(keys(&world.nodes[3]), [key(1)]);
    });
}

#[test]
fn changes_accept_an_endless_timeout() {
    paused(async {
        let world = sealed(11, 3).await;
        let node = &world.nodes[1];
        assert_eq!(rotate(node, 2, Duration::MAX).await.unwrap().acknowledged, 3);
        assert_eq!(node.relabel_cluster("new", Duration::MAX).await.unwrap().acknowledged, 3);
        assert_eq!(node.seal_cluster(Duration::MAX).await.unwrap().acknowledged, 3);
    });
}

#[test]
fn repeating_a_completed_change_is_idempotent() {
    paused(async {
        let world = sealed(11, 3).await;
        let (node, within) = (&world.nodes[1], secs(20));
        let changes = async {
            for _ in 0..2 {
                rotate(node, 2, within).await.expect("all members should apply the change");
                node.relabel_cluster("new", within).await.expect("all members should apply the change");
                node.seal_cluster(within).await.expect("all members should apply the change");
            }
        };
        // No node may weaken its encryption mode during the repeat.
        let watch = async {
            for _ in 0_u64.. {
                assert!(world.nodes.iter().all(|node| node.sealing() == EncryptionMode::Required));
                tokio::time::sleep(ms(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = changes => {}
            () = watch => unreachable!("it does not end"),
        }
        assert!(agree(&world, 3).await);
    });
}

#[test]
fn failed_step_stops_the_change_and_names_the_member() {
    paused(async {
        let world = sealed(8, 4).await;
        world.network.partition(&[addr(3)], &[addr(0), addr(1), addr(2)]);
        let report = rotate(&world.nodes[0], 9, secs(8)).await.expect_err("one member is unreachable");
        assert_eq!((report.step, report.members, report.acknowledged), ("install", 4, 3));
        let names: Vec<_> = report.failed.keys().map(|id| id.name().to_owned()).collect();
        assert_eq!(names, [world.nodes[3].view().local().name()]);
        assert_eq!(keys(&world.nodes[3]), [key(1)]);
    });
}

#[test]
fn member_restarted_during_a_rotation_step_gets_the_new_key() {
    paused(async {
        let mut world = sealed(14, 4).await;
        let [leader, late, other, anew] = [0, 1, 2, 3].map(addr);
        world.network.partition(&[late], &[leader, other, anew]);
        let node = world.nodes[0].clone();
        let has_new = |node: &Cluster| keys(node).contains(&key(2));
        let restart = async {
            let both = |w: &World| has_new(&w.nodes[2]) && has_new(&w.nodes[3]);
            world.wait_until(secs(5), both).await.expect("reachable members should apply the change");
            // The leader does not learn immediately that a member has restarted without the new key.
            world.network.heal();
            world.network.partition(&[leader, late], &[other, anew]);
            world.kill(3).await;
            world.nodes[3] =
                with_key(&world, 3, 1).rng_seed(1000).start().await.expect("the node should start");
            world.nodes[3].join(&[&other.to_string()]).await.expect("the join should succeed");
            world
                .wait_until(secs(5), |w| has_new(&w.nodes[1]))
                .await
                .expect("the member should be reachable again");
            tokio::time::sleep(secs(1)).await;
            world.network.heal();
        };
        let (report, ()) = tokio::join!(rotate(&node, 2, secs(60)), restart);
        let report = report.unwrap_or_else(|report| panic!("{report}"));
        assert_eq!((report.members, report.acknowledged), (4, 4));
        assert!(agree(&world, 4).await, "{}", world.disagreements(4));
        assert!(world.nodes.iter().all(|node| keys(node) == [key(2)]));
    });
}
